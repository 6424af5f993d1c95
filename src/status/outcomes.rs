//! Counts the messages that did not reach their destination as configured, with the last cause.
//!
//! A source records with `SourceCtx::record`, the fan-out in its producer, and a webhook listener
//! in `status::requests`. Status, the log, metrics and the alerts then need no further code.
//! The feed also passes each loss on to the source's [`LossLedger`].

use super::losses::{Loss, LossLedger};
use crate::batch::escape_unprintable;
use crate::config::rules::Cause;
use crate::time::UnixMicros;

/// The longest cause, before its escapes.
const MAX_CAUSE_CHARS: usize = 400;
/// The causes that an entry formats in one second. A filter may drop millions of messages.
const CAUSES_PER_SECOND: u32 = 256;

/// What happened to a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MessageOutcome {
    /// It was accepted or seen upstream, and can no longer be delivered.
    Lost,
    /// Its sender got an error.
    Refused,
    /// A configured policy discarded it.
    Dropped,
    DeadLettered,
    /// A transform could not read it and left it unchanged, or a rule could not and let it pass.
    Unreadable,
    /// No rule gave it a destination: it went to the default, or is held.
    Unmatched,
}

impl MessageOutcome {
    pub const ALL: [MessageOutcome; 6] = [
        MessageOutcome::Lost,
        MessageOutcome::Refused,
        MessageOutcome::Dropped,
        MessageOutcome::DeadLettered,
        MessageOutcome::Unreadable,
        MessageOutcome::Unmatched,
    ];

    /// The label in status and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            MessageOutcome::Lost => "lost",
            MessageOutcome::Refused => "refused",
            MessageOutcome::Dropped => "dropped",
            MessageOutcome::DeadLettered => "dead_lettered",
            MessageOutcome::Unreadable => "unreadable",
            MessageOutcome::Unmatched => "unmatched",
        }
    }
}

/// The messages with one outcome and one reason.
#[derive(Clone, Debug)]
pub(crate) struct OutcomeCount {
    pub outcome: MessageOutcome,
    pub reason: &'static str,
    /// A loss of unknown size and a refused request each count as one.
    pub count: u64,
    /// One bounded line of printable text.
    pub last_cause: String,
    pub last_at: UnixMicros,
    /// The causes that were formatted in the second of `last_at`.
    formatted: u32,
}

impl OutcomeCount {
    /// A template of [`super::advice`], or empty if the cause says all that is known.
    pub fn advice(&self) -> &'static str {
        match (self.outcome, self.reason) {
            (_, "too_large") => "<raise-size-limit>",
            (MessageOutcome::DeadLettered, "unreadable") => "",
            (MessageOutcome::DeadLettered, "set_aside") => {
                "to deliver these messages, give them a topic in \
                 [[sources.<source>.routing.rules]] and <reload>, then run `tidegate \
                 dead-letters replay --config <config> --source <source>`<after-replay>"
            }
            (MessageOutcome::DeadLettered, "invalid_name" | "numeric_name") => {
                "no allowlist admits such a name, so give these messages a topic in \
                 [[sources.<source>.routing.rules]] and <reload>, then run `tidegate \
                 dead-letters replay --config <config> --source <source>`<after-replay>"
            }
            (MessageOutcome::DeadLettered, "invalid_payload" | "without_payload") => {
                "no configuration makes a message of such a row, so correct its producer; \
                 `tidegate dead-letters list --config <config> --source <source>` shows the rows"
            }
            (MessageOutcome::DeadLettered, _) => {
                "admit or reroute these messages and <reload>, then run `tidegate dead-letters \
                 replay --config <config> --source <source>`<after-replay>"
            }
            (MessageOutcome::Dropped, "unknown") => {
                "to deliver further such messages, add their destination to allowlist in \
                 [sources.<source>.routing.admission], and <reload>"
            }
            (_, "http_401") => "give the sender the credential that [sources.<source>] expects",
            (_, "http_413") => {
                "send smaller requests, or raise max_body_bytes in [sources.<source>] and <reload>"
            }
            _ => "",
        }
    }
}

/// The entries of one source, worst outcome first. Reasons are literals, which bounds them (I5).
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcomes {
    entries: Vec<OutcomeCount>,
    /// The losses that the feed has yet to report to the control thread.
    new_losses: LossLedger,
    /// The messages that each written rule has matched, by its index. A rule that drops a message
    /// does what was asked, so that message has no entry.
    rule_counts: Vec<u64>,
    /// The messages that each written rule could not read, by its index and by the cause.
    undecided_counts: Vec<[u64; Cause::ALL.len()]>,
    now: UnixMicros,
    began_at: Option<UnixMicros>,
}

impl Outcomes {
    /// Dates the records that follow.
    pub fn set_time(&mut self, now: UnixMicros) {
        self.now = now;
        self.began_at.get_or_insert(now);
    }

    /// The time from which the counts run.
    pub fn counting_since(&self) -> Option<UnixMicros> {
        self.began_at
    }

    /// No entries, at the same time.
    pub fn empty(&self) -> Outcomes {
        Outcomes { now: self.now, ..Outcomes::default() }
    }

    /// Counts messages. `cause` may quote a sender, but no credential, secret path or payload.
    pub fn record(
        &mut self,
        (outcome, reason): (MessageOutcome, &'static str),
        count: u64,
        cause: impl FnOnce() -> String,
    ) {
        let now = self.now;
        let entry = self.entry(outcome, reason);
        if entry.last_at.0 / 1_000_000 != now.0 / 1_000_000 {
            entry.formatted = 0;
        }
        entry.count = entry.count.saturating_add(count);
        entry.last_at = now;
        if entry.formatted < CAUSES_PER_SECOND {
            entry.formatted += 1;
            entry.last_cause = excerpt(&cause());
        }
        if outcome == MessageOutcome::Lost {
            let loss = Loss::new(reason, "", count, &entry.last_cause, now);
            self.new_losses.record(loss);
        }
    }

    /// Counts a message for the written rule with this index.
    #[inline]
    pub fn count_rule(&mut self, index: usize) {
        self.add_to_rule(index, 1);
    }

    #[inline]
    fn add_to_rule(&mut self, index: usize, count: u64) {
        if index >= self.rule_counts.len() {
            self.rule_counts.resize(index + 1, 0);
        }
        self.rule_counts[index] += count;
    }

    /// The messages that the written rule with this index has matched.
    pub fn of_rule(&self, index: usize) -> u64 {
        self.rule_counts.get(index).copied().unwrap_or(0)
    }

    /// Counts a message that the written rule with this index could not read.
    pub fn count_undecided(&mut self, index: usize, cause: Cause) {
        self.undecided_counts_of(index)[cause as usize] += 1;
    }

    fn undecided_counts_of(&mut self, index: usize) -> &mut [u64; Cause::ALL.len()] {
        if index >= self.undecided_counts.len() {
            self.undecided_counts.resize(index + 1, [0; Cause::ALL.len()]);
        }
        &mut self.undecided_counts[index]
    }

    /// Each cause for which the written rule with this index was undecided, and how often.
    pub fn undecided_of_rule(&self, index: usize) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.undecided_counts.get(index).copied().unwrap_or_default();
        Cause::ALL.map(Cause::as_str).into_iter().zip(counts).filter(|(_, count)| *count > 0)
    }

    /// Notes that an unknown number of messages, perhaps none, may have been lost.
    pub fn suspect_loss(&mut self, reason: &'static str, cause: &str) {
        self.new_losses.record(Loss::suspected(reason, cause, self.now));
    }

    /// The losses since the last call.
    pub fn take_new_losses(&mut self) -> Vec<Loss> {
        std::mem::take(&mut self.new_losses.losses)
    }

    /// Adds the counts of `other`. The later cause wins.
    pub fn merge(&mut self, other: Outcomes) {
        for (index, count) in other.rule_counts.into_iter().enumerate() {
            self.add_to_rule(index, count);
        }
        for (index, counts) in other.undecided_counts.into_iter().enumerate() {
            for (sum, count) in self.undecided_counts_of(index).iter_mut().zip(counts) {
                *sum += count;
            }
        }
        for new in other.entries {
            let entry = self.entry(new.outcome, new.reason);
            entry.count = entry.count.saturating_add(new.count);
            if new.last_at.0 >= entry.last_at.0 {
                entry.last_at = new.last_at;
                entry.last_cause = new.last_cause;
            }
        }
    }

    pub fn entries(&self) -> &[OutcomeCount] {
        &self.entries
    }

    pub fn count(&self, outcome: MessageOutcome) -> u64 {
        let entries = self.entries.iter().filter(|entry| entry.outcome == outcome);
        entries.map(|entry| entry.count).fold(0, u64::saturating_add)
    }

    fn entry(&mut self, outcome: MessageOutcome, reason: &'static str) -> &mut OutcomeCount {
        let found =
            self.entries.binary_search_by_key(&(outcome, reason), |it| (it.outcome, it.reason));
        let index = found.unwrap_or_else(|index| {
            let (count, last_cause, last_at, formatted) = Default::default();
            let entry = OutcomeCount { outcome, reason, count, last_cause, last_at, formatted };
            self.entries.insert(index, entry);
            index
        });
        &mut self.entries[index]
    }
}

/// The beginning of `text`, with its unprintable characters escaped.
pub(crate) fn excerpt(text: &str) -> String {
    match text.char_indices().nth(MAX_CAUSE_CHARS) {
        Some((end, _)) => escape_unprintable(&text[..end]) + "…",
        None => escape_unprintable(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DROPPED: (MessageOutcome, &str) = (MessageOutcome::Dropped, "denylist");

    #[test]
    fn a_cause_is_one_bounded_printable_line() {
        let mut outcomes = Outcomes::default();
        outcomes.record(DROPPED, 1, || format!("\x1b[2J\n\u{202e}{}", "é".repeat(10_000)));
        let expected = format!(r"\u{{1b}}[2J\n\u{{202e}}{}…", "é".repeat(MAX_CAUSE_CHARS - 6));
        assert_eq!(outcomes.entries()[0].last_cause, expected);
    }

    #[test]
    fn a_flood_is_counted_exactly_and_described_again_in_the_next_second() {
        let mut outcomes = Outcomes::default();
        (1..=1000).for_each(|n| outcomes.record(DROPPED, 1, || n.to_string()));
        assert_eq!(outcomes.entries()[0].last_cause, CAUSES_PER_SECOND.to_string());
        outcomes.set_time(UnixMicros(1_000_000));
        outcomes.record(DROPPED, 2, || "later".into());
        let mut earlier = Outcomes::default();
        earlier.record(DROPPED, 5, || "earlier".into());
        earlier.record((MessageOutcome::Lost, "gap"), 7, || "gone".into());
        outcomes.merge(earlier);
        let shown: Vec<_> =
            outcomes.entries().iter().map(|it| (it.count, &*it.last_cause)).collect();
        assert_eq!(shown, [(7, "gone"), (1007, "later")]);
    }
}
