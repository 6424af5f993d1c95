//! Turns the changes of a mirror feed's gap counters into changes of its source's ledger of losses.
//!
//! Every gap passes through those counters, so no code that records one can forget to report it.
//! The gaps with which a feed starts were reported by an earlier run, or by the command that
//! recorded them.

use crate::statefile::FeedState;
use crate::status::losses::{LedgerChange, Loss, partition_subject};
use crate::time::UnixMicros;

/// The counters of a feed's gaps, as far as they have been reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct GapReporter {
    gaps: u64,
    messages: u64,
}

impl GapReporter {
    pub fn new(entry: &FeedState) -> GapReporter {
        GapReporter { gaps: entry.counters.gaps, messages: entry.counters.gap_messages }
    }

    /// Leaves this many messages of a new gap out, because another report has counted them.
    pub fn leave_out(&mut self, messages: u64) {
        self.gaps += u64::from(messages > 0);
        self.messages += messages;
    }

    /// Returns what has changed in the gaps of `entry` since the last call.
    pub fn poll_change(&mut self, entry: &FeedState, now: UnixMicros) -> Option<LedgerChange> {
        let before = std::mem::replace(self, GapReporter::new(entry));
        if before == *self {
            return None;
        }
        let count = self.messages.abs_diff(before.messages);
        Some(match self.messages < before.messages || self.gaps < before.gaps {
            true => LedgerChange::Retract(loss_of_last_gap(entry, count, now)),
            false => LedgerChange::Record(loss_of_last_gap(entry, count.max(1), now)),
        })
    }
}

/// The loss of `count` messages in the latest gap of `entry`. The gap records of an earlier topic
/// do not describe it.
pub(crate) fn loss_of_last_gap(entry: &FeedState, count: u64, now: UnixMicros) -> Loss {
    let subject = partition_subject(&entry.upstream, entry.partition);
    let gap = entry.gaps.last().filter(|gap| gap.found_at >= entry.upstream_created_at);
    let range = gap.map(|gap| format!("offsets {} to {}", gap.first, gap.last));
    let range = range.as_deref().unwrap_or("some messages");
    let cause = format!("{range} of the upstream partition are not in {}", entry.downstream);
    Loss::new("gap", &subject, count, &cause, now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{Gap, TopicName};
    use crate::status::losses::LossLedger;

    #[test]
    fn only_new_gaps_are_reported_and_an_undone_skip_is_retracted() {
        let mut entry = FeedState::fresh(TopicName::new("s", "t"), TopicName::new("copy", "t"), 3);
        entry.record_gap(Gap { first: 0, last: 9, found_at: 1 }, 10);
        let mut reporter = GapReporter::new(&entry);
        let old = entry.clone();
        let now = UnixMicros(2);
        assert_eq!(reporter.poll_change(&entry, now), None);

        let mut ledger = LossLedger::default();
        entry.record_gap(Gap { first: 20, last: 21, found_at: 2 }, 2);
        ledger.apply(&reporter.poll_change(&entry, now).unwrap());
        let cause = "offsets 20 to 21 of the upstream partition are not in copy/t";
        let expected = Loss { number: 1, ..Loss::new("gap", "s/t partition 3", 2, cause, now) };
        assert_eq!(ledger.losses, [expected]);
        assert_eq!(reporter.poll_change(&entry, now), None);

        ledger.apply(&reporter.poll_change(&old, now).unwrap());
        assert!(ledger.losses.is_empty());
    }
}
