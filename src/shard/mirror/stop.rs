//! A stop that the feed cannot be sure to find again, because retention removes its evidence.
//!
//! An ordinary resume lets the saved delta decide when nothing is left to compare. After one of
//! these stops it needs proof, and without proof the stop and its policy apply again.

use super::parts::Parts;
use crate::statefile::control::StopCause;
use crate::statefile::markers::{is_acked_loss, mark_acked_loss};
use crate::status::reason::{self, Reason};

#[derive(Clone, Debug)]
pub(super) struct OpenStop {
    pub cause: StopCause,
    pub detail: String,
    /// The operator has restarted the source since. A start of the daemon does not count.
    pub is_restarted: bool,
}

/// Marks the detail of a divergence as a loss if the destination's `end` is below `known`, the
/// offset up to which it had acknowledged messages.
pub(super) fn with_loss(detail: String, end: u64, known: u64) -> String {
    if end >= known {
        return detail;
    }
    mark_acked_loss(detail, &format!("the destination ends at offset {end}, expected {known}"))
}

/// Chooses the advice for a divergence, which differs if acknowledged messages were lost.
pub(crate) fn divergence_reason(detail: &str) -> Reason {
    if is_acked_loss(detail) { reason::ACKED_LOST } else { reason::DIVERGED }
}

impl OpenStop {
    pub fn new(cause: StopCause, detail: String) -> OpenStop {
        OpenStop { cause, detail, is_restarted: false }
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
        OpenStop::new(StopCause::DestinationLost, detail)
    }

    /// The destination has skipped to offset `first`, and has no older message.
    pub fn crashed(parts: &Parts, known: u64, first: u64) -> OpenStop {
        let (name, partition) = (&parts.topic.downstream, parts.partition);
        let detail = format!("destination {name} crashed and may have lost everything");
        let extent = format!(
            "the copy of partition {partition} ended at offset {known}, and no message is below \
             offset {first}"
        );
        OpenStop::new(StopCause::DestinationLost, mark_acked_loss(detail, &extent))
    }

    /// Whether the feed may copy again after a comparison that found no difference. Retention may
    /// have left nothing to compare, so each kind of stop needs evidence:
    ///
    /// * `has_match`: upstream has the destination's last messages, and they are equal.
    /// * `is_at_end`: the destination ends at the offset that belongs to the saved position.
    /// * `is_proven`: the destination's last message has the saved fingerprint, or nothing has been
    ///   copied yet.
    pub fn is_over(&self, has_match: bool, is_at_end: bool, is_proven: bool) -> bool {
        match self.cause {
            StopCause::HistoryLost => has_match,
            // A foreign message in the place of a lost copy leaves the end where it was.
            StopCause::Diverged => has_match || (is_at_end && (is_proven || self.is_restarted)),
            StopCause::DestinationLost => has_match || is_at_end,
        }
    }
}
