//! Remembers why a feed stopped with an error, until a resume finds evidence that the cause is
//! gone.
//!
//! When retention has left no messages to compare, an ordinary resume trusts the saved offset map.
//! That would be wrong after the feed has seen a divergence or a loss, because retention may have
//! removed only the evidence. Without proof, the feed therefore applies the stop's policy again.

use super::copy_state::CopyState;
use super::parts::{FeedConfig, Flow, fail_with_cause};
use crate::config::{MirrorPlan, Partitions};
use crate::statefile::control::{Divergence, StopCause};
use crate::status::reason::{self, Reason};

#[derive(Clone, Debug)]
pub(crate) struct UnresolvedStop {
    pub cause: StopCause,
    pub detail: String,
    /// Whether the operator has used the `restart` command since the stop. A restart of the daemon
    /// does not count.
    pub was_restarted_by_operator: bool,
}

/// Stops the feed because its destination differs from the copy.
pub(crate) fn fail_diverged<T>(
    config: &FeedConfig,
    divergence: Divergence,
    detail: String,
) -> Flow<T> {
    let reason = divergence_reason(divergence, config.is_balanced());
    fail_with_cause(StopCause::Diverged(divergence), reason, detail)
}

/// Stops the feed because the logs differ. That is a loss if the destination's `end` is below the
/// offset up to which it had acknowledged messages.
pub(crate) fn fail_different_logs<T>(copy: &CopyState<'_>, detail: String, end: u64) -> Flow<T> {
    let expected_end = copy.checkpoint.expected_destination_end().unwrap_or(0);
    if end >= expected_end {
        return fail_diverged(copy.config, Divergence::OtherMessages, detail);
    }
    let extent = format!("the destination ends at offset {end}, expected {expected_end}");
    fail_diverged(copy.config, Divergence::AckedLost, with_lost_extent(&detail, &extent))
}

fn with_lost_extent(detail: &str, extent: &str) -> String {
    format!("{detail}; acked messages are gone: {extent}")
}

pub(crate) fn divergence_reason(divergence: Divergence, is_balanced: bool) -> Reason {
    match divergence {
        Divergence::OtherMessages => reason::DIVERGED,
        Divergence::AckedLost => reason::ACKED_LOST,
        Divergence::Unreadable if is_balanced => reason::UNREADABLE_BALANCED_COPY,
        Divergence::Unreadable => reason::UNREADABLE_COPY,
    }
}

pub(crate) fn destination_lost_reason(plan: &MirrorPlan) -> Reason {
    let is_balanced = plan.partitions == Partitions::Balanced;
    if is_balanced { reason::BALANCED_COPY_LOST } else { reason::DESTINATION_LOST }
}

impl UnresolvedStop {
    pub fn new(cause: StopCause, detail: String) -> UnresolvedStop {
        UnresolvedStop { cause, detail, was_restarted_by_operator: false }
    }

    /// The stop for a destination partition that ends at offset 0, although the copy ended at
    /// `expected_end`.
    pub fn for_purged_destination(config: &FeedConfig, expected_end: u64) -> UnresolvedStop {
        let name = &config.topic.downstream;
        let partition = config.partition;
        let or_expired = if expected_end == 1 {
            ", or retention removed the partition's only message"
        } else {
            ""
        };
        let detail = format!(
            "destination {name} was purged or lost everything{or_expired}: the copy of partition \
             {partition} ended at offset {expected_end} and is empty now"
        );
        UnresolvedStop::new(StopCause::DestinationLost, detail)
    }

    /// The stop for a destination partition whose oldest message is at offset `first`, above the
    /// end `expected_end` of the copy. A crash can leave a partition so.
    pub fn for_crashed_destination(
        config: &FeedConfig,
        expected_end: u64,
        first: u64,
    ) -> UnresolvedStop {
        let name = &config.topic.downstream;
        let partition = config.partition;
        let detail = format!("destination {name} crashed and may have lost everything");
        let extent = format!(
            "the copy of partition {partition} ended at offset {expected_end}, and no message is \
             below offset {first}"
        );
        UnresolvedStop::new(StopCause::DestinationLost, with_lost_extent(&detail, &extent))
    }

    /// Whether this is a divergence that the last messages of a destination that ends at `end`
    /// cannot show to be gone. A longer destination may hold another writer's messages before them.
    /// One that could not return older copies still returns the newest from memory.
    pub fn needs_operator(&self, end: u64, expected_end: u64) -> bool {
        let StopCause::Diverged(divergence) = self.cause else { return false };
        !self.was_restarted_by_operator
            && (end > expected_end || divergence == Divergence::Unreadable)
    }

    /// Whether the feed may copy again after a comparison that found no difference. Retention may
    /// have left nothing to compare, so each kind of stop needs evidence:
    ///
    /// * `has_match`: upstream has the destination's last messages, and they are equal.
    /// * `is_at_end`: the destination ends at the offset that belongs to the saved position.
    /// * `is_proven`: the destination's last message has the saved fingerprint, or nothing has been
    ///   copied yet.
    pub fn is_resolved_by(&self, has_match: bool, is_at_end: bool, is_proven: bool) -> bool {
        match self.cause {
            StopCause::HistoryLost => has_match,
            // The right end offset alone proves nothing, because another producer's message may
            // have taken the place of a lost copy.
            StopCause::Diverged(_) => {
                has_match || (is_at_end && (is_proven || self.was_restarted_by_operator))
            }
            // A send that follows a purge may happen to end where the lost copy ended.
            StopCause::DestinationLost => has_match || (is_at_end && is_proven),
        }
    }
}
