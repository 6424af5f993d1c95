//! A stop that the feed cannot be sure to find again, because retention removes its evidence.
//!
//! An ordinary resume lets the saved delta decide when nothing is left to compare. After one of
//! these stops it needs proof, and without proof the stop and its policy apply again.

use super::parts::Parts;
use crate::statefile::control::Doubt;
use crate::status::reason::{self, Reason};

/// Marks the detail of a divergence with a loss. A saved stop keeps its detail, but not its advice.
const ACKED_LOST: &str = "; acked messages are gone: ";

#[derive(Clone, Debug)]
pub(super) struct OpenStop {
    pub doubt: Doubt,
    pub detail: String,
    /// The operator has restarted the source since. A start of the daemon does not count.
    pub is_restarted: bool,
}

/// The doubt that a stop with this reason code and advice leaves. Every other stop follows from
/// identities, end offsets or the next message, which the next resume reads again.
pub(crate) fn doubt_of(code: &str, advice: &str) -> Option<Doubt> {
    let doubts = [
        (reason::DIVERGED, Doubt::Diverged),
        (reason::ACKED_LOST, Doubt::Diverged),
        (reason::DESTINATION_LOST, Doubt::DestinationLost),
        (reason::HISTORY_LOST, Doubt::HistoryLost),
    ];
    doubts.into_iter().find(|(it, _)| (it.code, it.advice) == (code, advice)).map(|it| it.1)
}

/// Adds to the detail of a divergence that the destination ends below `known`, if it does.
pub(super) fn with_loss(detail: String, end: u64, known: u64) -> String {
    if end >= known || detail.contains(ACKED_LOST) {
        return detail;
    }
    format!("{detail}{ACKED_LOST}the destination ends at offset {end}, expected {known}")
}

/// The reason of a divergence with this detail.
pub(crate) fn divergence_reason(detail: &str) -> Reason {
    if detail.contains(ACKED_LOST) { reason::ACKED_LOST } else { reason::DIVERGED }
}

impl OpenStop {
    pub fn new(doubt: Doubt, detail: String) -> OpenStop {
        OpenStop { doubt, detail, is_restarted: false }
    }

    /// The destination is empty and ends at 0, although the copy ended at `known`.
    pub fn purged(parts: &Parts, known: u64) -> OpenStop {
        let (name, partition) = (&parts.topic.downstream, parts.partition);
        let or_expired =
            if known == 1 { ", or retention removed the partition's only message" } else { "" };
        let detail = format!(
            "destination {name} was purged or lost everything{or_expired}: the copy of partition \
             {partition} ended at offset {known} and is empty now"
        );
        OpenStop::new(Doubt::DestinationLost, detail)
    }

    /// The destination has skipped to offset `first`, and has no older message.
    pub fn crashed(parts: &Parts, known: u64, first: u64) -> OpenStop {
        let (name, partition) = (&parts.topic.downstream, parts.partition);
        let detail = format!(
            "destination {name} crashed and may have lost everything{ACKED_LOST}the copy of \
             partition {partition} ended at offset {known}, and no message is below offset {first}"
        );
        OpenStop::new(Doubt::DestinationLost, detail)
    }

    /// Whether the feed may copy again after a comparison that found no difference. Retention may
    /// have left nothing to compare, so each kind of stop needs evidence:
    ///
    /// * `has_match`: upstream has the destination's last messages, and they are equal.
    /// * `is_at_end`: the destination ends at the offset that belongs to the saved position.
    /// * `is_proven`: the destination's last message has the saved fingerprint, or nothing has been
    ///   copied yet.
    pub fn is_over(&self, has_match: bool, is_at_end: bool, is_proven: bool) -> bool {
        match self.doubt {
            Doubt::HistoryLost => has_match,
            // A foreign message in the place of a lost copy leaves the end where it was.
            Doubt::Diverged => has_match || (is_at_end && (is_proven || self.is_restarted)),
            Doubt::DestinationLost => has_match || is_at_end,
        }
    }
}
