//! Decides how long a resume must see the same end of the destination's log before it acts on it.
//!
//! A poll can show a wrong end for a while. A server that is starting answers as if the log were
//! empty, and one that is still removing a deleted topic answers from that topic (see
//! [`PartitionInfo::is_empty_and_newer_than`]). An end is therefore accepted at once only if it
//! agrees with the acks and with the topic lookup.

use std::ops::ControlFlow::Continue;
use std::time::Duration;

use crate::iggy_wire::PartitionInfo;
use crate::shard::mirror::parts::{Flow, report_and_recheck};
use crate::status::reason;
use crate::time::Millis;

/// What the feed knows of the destination, apart from the lookup and the poll.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpectedEnd {
    /// The offset up to which the destination has acked messages.
    pub acked: u64,
    /// Whether an empty log may only mean that the server is starting.
    pub may_be_starting: bool,
    /// Whether a send without a reply may still be appended.
    pub has_lost_send: bool,
    /// Whether the feed knows of no send that could have made the log longer.
    pub has_stopped_cleanly: bool,
    /// Whether a short log may only mean that the node awaits a new leader.
    pub is_electing: bool,
    pub reset_grace: Duration,
    pub settle: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct DestinationEndCheck {
    /// The partition's message count at the latest lookup.
    message_count: u64,
    /// Whether the latest lookup has shown reliably that the partition ends at offset 0.
    is_unwritten: bool,
    /// While the end is in doubt: since when, and at which offset.
    doubted_since_and_offset: Option<(Millis, u64)>,
}

impl DestinationEndCheck {
    pub fn handle_lookup(&mut self, row: Option<&PartitionInfo>, may_counts_lag: bool) {
        self.message_count = row.map_or(0, |row| row.messages_count);
        self.is_unwritten = !may_counts_lag && row.is_some_and(|row| row.end() == 0);
    }

    pub fn is_in_doubt(&self) -> bool {
        self.doubted_since_and_offset.is_some()
    }

    /// Forgets for how long an end has been in doubt.
    pub fn restart(&mut self) {
        self.doubted_since_and_offset = None;
    }

    /// Continues if the polled `end` can be believed, and otherwise makes the feed resume again.
    pub fn confirm(&mut self, now: Millis, end: u64, expected: ExpectedEnd) -> Flow {
        let Some(wait) = self.required_wait(end, expected) else { return Continue(()) };
        self.doubted_since_and_offset.take_if(|(_, at)| *at != end);
        let (since, _) = *self.doubted_since_and_offset.get_or_insert((now, end));
        if now.since(since) >= wait {
            return Continue(());
        }
        if end > 0 && self.is_unwritten {
            let detail =
                format!("the destination ends at offset {end}, but the topic reports no messages");
            return report_and_recheck(reason::DESTINATION_REMOVING, detail);
        }
        let detail = format!(
            "the destination ends at offset {end}, but it acked messages up to {}; the topic \
             reports {} messages",
            expected.acked, self.message_count
        );
        report_and_recheck(reason::DESTINATION_NOT_READY, detail)
    }

    /// How long polls must keep showing the end offset `end` before the feed accepts it, or `None`
    /// if it is accepted at once. The wait is `reset_grace` if the server may be starting or
    /// removing a deleted topic. It is only the settle time if the log is merely shorter than what
    /// was acked, or if an unanswered send may still arrive in an empty log.
    fn required_wait(&self, end: u64, expected: ExpectedEnd) -> Option<Duration> {
        let is_empty = end == 0;
        let contradicts_lookup = if is_empty { self.message_count > 0 } else { self.is_unwritten };
        let may_grow = expected.is_electing || (is_empty && expected.may_be_starting);
        // A former leader may show a tail that the cluster has lost, until the election removes it.
        let may_shrink = expected.is_electing && expected.has_stopped_cleanly;
        if contradicts_lookup
            || (end < expected.acked && may_grow)
            || (end > expected.acked && may_shrink)
        {
            return Some(expected.reset_grace);
        }
        (end < expected.acked || (is_empty && expected.has_lost_send)).then_some(expected.settle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_that_contradicts_the_lookup_or_the_acks_must_last() {
        // The lookup's count, whether it may lag, the acked end, the polled end, and the wait.
        for case @ (count, may_lag, acked, end, seconds) in [
            (0_u64, false, 0, 0, 0),
            (9, false, 9, 9, 0),
            (5, false, 5, 9, 0),
            (5, false, 9, 5, 2),
            (0, false, 9, 0, 60),
            (9, false, 0, 0, 60),
            (0, false, 0, 9, 60),
            (0, true, 9, 9, 0),
        ] {
            let current_offset = count.saturating_sub(1);
            let row = PartitionInfo { id: 0, created_at: 1, current_offset, messages_count: count };
            let expected = ExpectedEnd {
                is_electing: false,
                acked,
                may_be_starting: true,
                has_lost_send: false,
                has_stopped_cleanly: false,
                reset_grace: Duration::from_secs(60),
                settle: Duration::from_secs(2),
            };
            let mut check = DestinationEndCheck::default();
            check.handle_lookup(Some(&row), may_lag);
            let believed_after = (0..100)
                .find(|second| check.confirm(Millis(second * 1000), end, expected).is_continue());
            assert_eq!(believed_after, Some(seconds), "{case:?}");
        }
    }
}
