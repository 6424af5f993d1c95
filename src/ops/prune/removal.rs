//! Deletes the removable copies, each soon after its last examination.
//!
//! An examination takes several round trips, so a few copies are examined side by side. They are
//! deleted one at a time, so that no deletion waits at the server while its examination ages.
#![allow(clippy::disallowed_methods, reason = "an operator's command, no shard runs")]

use std::cell::Cell;
use std::time::Instant;

use super::examine::{Candidate, ExaminedCopy, PruneVerdict};
use super::renames::LiveTopic;
use super::retry::with_retries;
use crate::iggy_client::admin::{AdminError, side_by_side};
use crate::ops::clusters::MirrorClusters;

/// About as many deletions fit into the time for which an examination is valid.
const EXAMINED_TOGETHER: usize = 8;

/// Gives each removable copy its final verdict. Stops at the first failure.
pub(super) async fn remove_copies(
    both: &MirrorClusters,
    live: &[LiveTopic],
    copies: &mut [ExaminedCopy],
) -> Result<(), String> {
    let is_removable = |copy: &ExaminedCopy| copy.verdict == PruneVerdict::Removable;
    while copies.iter().any(is_removable) {
        let group = copies.iter_mut().filter(|it| is_removable(it)).take(EXAMINED_TOGETHER);
        let group = Vec::from_iter(group);
        let candidates = group.iter().map(|copy| &copy.candidate);
        let deadlines = side_by_side(candidates, async |it| removable_until(both, live, it).await);
        let deadlines = deadlines.await;
        for (place, (copy, deadline)) in group.into_iter().zip(deadlines).enumerate() {
            let is_cleared = deadline.is_some_and(|deadline| Instant::now() <= deadline);
            // The first copy is always settled, so the loop ends. The others join the next group.
            if is_cleared || place == 0 {
                let verdict = remove(both, live, &copy.candidate, is_cleared).await;
                let name = &copy.candidate.copy;
                copy.verdict = verdict.map_err(|error| format!("deleting {name}: {error}"))?;
            }
        }
    }
    Ok(())
}

/// Examines a copy, and returns until when it may be deleted, if at all. The result stays valid for
/// as long as the examination has taken.
async fn removable_until(
    both: &MirrorClusters,
    live: &[LiveTopic],
    candidate: &Candidate,
) -> Option<Instant> {
    let began_at = Instant::now();
    let examined = candidate.examine(both, live).await.ok()??;
    (examined.verdict == PruneVerdict::Removable).then(|| Instant::now() + began_at.elapsed())
}

/// Examines the copy before each attempt to delete it, except the first if it `is_cleared`.
async fn remove(
    both: &MirrorClusters,
    live: &[LiveTopic],
    candidate: &Candidate,
    is_cleared: bool,
) -> Result<PruneVerdict, AdminError> {
    let is_cleared = Cell::new(is_cleared);
    let attempt = async || match is_cleared.take() {
        true => candidate.delete(both).await,
        false => candidate.remove(both, live).await,
    };
    with_retries([&both.up, &both.down], attempt).await
}
