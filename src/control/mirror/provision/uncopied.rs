//! Holds the ledgers of the logs that no feed would report as lost: those in which no feed has a
//! position, and those that have taken the name of a retired topic.
//!
//! A partition's ledger is dropped when its feed has a position. If the copy was held up, or the
//! feed has seen fewer messages than that ledger, the log may have been purged just before the feed
//! began. The ledger then stays until another lookup and a poll of the head have shown whether that
//! is so.

use std::collections::{BTreeMap, BTreeSet};

use twox_hash::XxHash3_64;

use super::records::ControlRecords;
use crate::config::TopicPlan;
use crate::ingest::iggy::ledger::{Balance, Ledger, LogLoss, LossCause};
use crate::statefile::control::TopicLedgers;
use crate::status::losses::Loss;
use crate::time::UnixMicros;

/// The ledgers under one upstream name, by partition.
#[derive(Debug, Default)]
pub(super) struct UncopiedLogs {
    pub ledgers: BTreeMap<u32, Ledger>,
    /// The creation time of the topic in the latest lookup.
    pub topic_created_at: u64,
    /// The creation time of each topic and the id of each partition in which a log has ended.
    ended: BTreeSet<(u64, u32)>,
    /// The partitions whose head is polled once more, because their feeds have a position.
    awaits_head: BTreeSet<u32>,
    /// Whether a pause or the destination keeps the copy from beginning.
    pub is_held_up: bool,
    /// Whether that has happened while a log had a backlog.
    was_held_up: bool,
    /// How many endings wait for their report.
    pub unreported_endings: usize,
    /// How many purges have been seen.
    purges: u64,
}

/// The messages that one ending has taken.
#[derive(Debug)]
pub(super) struct EndedBacklog {
    /// The lowest partition and its loss, whose cause the others share.
    pub partition: u32,
    pub first: LogLoss,
    /// The number of messages, by partition.
    pub counts: BTreeMap<u32, u64>,
    /// The end offsets of those logs that the topic had when it was first seen under this name.
    pub ends: BTreeMap<u32, u64>,
    /// Whether the partition has another log now, and the copy of the ended logs was held up. A
    /// feed that has begun meanwhile has then most likely begun in the next log.
    pub was_held_up: bool,
    earlier_purges: u64,
}

impl UncopiedLogs {
    /// Continues with what [`UncopiedLogs::to_save`] has returned before a restart.
    pub fn restored(records: &ControlRecords, name: &TopicPlan) -> Option<UncopiedLogs> {
        let (topic_created_at, ledgers) = match records.state().ledgers(&name.upstream) {
            Some(TopicLedgers { created_at, ledgers }) => {
                let decoded =
                    ledgers.iter().filter_map(|(id, it)| Some((*id, Ledger::decode(it)?)));
                (*created_at, decoded.collect())
            }
            None => ledgers_of_known_ends(records, name)?,
        };
        let was_held_up = !ledgers.is_empty();
        Some(UncopiedLogs { topic_created_at, ledgers, was_held_up, ..UncopiedLogs::default() })
    }

    pub fn to_save(&self) -> TopicLedgers {
        let unread = self.ledgers.iter().filter(|(_, ledger)| ledger.has_later_log());
        let ledgers = unread.map(|(id, ledger)| (*id, ledger.encode(UnixMicros(0)))).collect();
        TopicLedgers { created_at: self.topic_created_at, ledgers }
    }

    /// The next partition whose head must be polled. A copy that begins at once needs none.
    pub fn poll_head(&mut self) -> Option<u32> {
        let due = self.ledgers.iter_mut().find_map(|(id, ledger)| {
            let Balance { later_end, later_waiting, .. } = ledger.balance();
            let is_wanted = later_waiting > 0 && (self.is_held_up || self.was_held_up);
            (is_wanted && ledger.poll_head(later_end)).then_some(*id)
        });
        self.was_held_up = due.is_some() || (self.was_held_up && !self.ledgers.is_empty());
        due
    }

    pub fn is_empty(&self) -> bool {
        !self.ledgers.values().any(Ledger::has_later_log)
    }

    /// Takes an end offset from status. After an ending, it may be that of the former log.
    pub fn record_shown_end(&mut self, partition: u32, end: u64) {
        if let Some(ledger) = self.ledgers.get_mut(&partition).filter(|_| self.ended.is_empty()) {
            ledger.observe_end(end);
        }
    }

    /// Whether the log of this partition is known to have gone beyond this end offset, or may have
    /// followed another one.
    pub fn exceeds(&self, partition: u32, end: u64) -> bool {
        let ledger = self.ledgers.get(&partition);
        ledger.is_some_and(|ledger| ledger.balance().later_end > end || ledger.is_in_doubt())
    }

    /// Whether the copy was held up, and may have begun since.
    pub fn has_been_released(&self) -> bool {
        self.was_held_up && !self.is_held_up
    }

    /// Whether the copy of this partition was held up, so that its log may have been replaced since
    /// the latest look.
    pub fn is_unconfirmed(&self, partition: u32) -> bool {
        self.was_held_up && self.ledgers.contains_key(&partition)
    }

    /// After a lookup, leaves the logs of the `positioned` partitions to their feeds, unless they
    /// are in doubt or their heads are yet to be compared.
    pub fn hand_over_settled(&mut self, positioned: &BTreeSet<u32>) {
        self.ledgers.retain(|id, ledger| {
            if !positioned.contains(id) || ledger.is_in_doubt() {
                return true;
            }
            ledger.restart_grace_periods();
            self.was_held_up && self.awaits_head.insert(*id)
        });
    }

    /// Records that the head of this partition has been compared.
    pub fn handle_head(&mut self, partition: u32) {
        if self.awaits_head.contains(&partition) {
            self.hand_over(partition);
        }
    }

    /// Leaves the log of this partition to its feed.
    pub fn hand_over(&mut self, partition: u32) {
        self.ledgers.remove(&partition);
        self.awaits_head.remove(&partition);
    }

    /// Takes the losses of all ledgers, and joins those of one ending.
    pub fn take_endings(&mut self) -> Vec<EndedBacklog> {
        let mut endings = BTreeMap::new();
        for (&partition, ledger) in &mut self.ledgers {
            for loss in ledger.take_losses(|_| true) {
                let is_of_partition = !loss.may_be_renamed() && !loss.cause.is_purge();
                let has_next_log = loss.cause.is_purge() || loss.cause == LossCause::AddedAgain;
                let key = (loss.topic, loss.cause, is_of_partition.then_some(partition));
                let ending = endings.entry(key).or_insert_with(|| EndedBacklog {
                    partition,
                    first: loss,
                    counts: BTreeMap::new(),
                    ends: BTreeMap::new(),
                    was_held_up: self.was_held_up && has_next_log,
                    earlier_purges: self.purges,
                });
                *ending.counts.entry(partition).or_default() += loss.count();
                ending.first = if loss.is_certain() { ending.first } else { loss };
                if self.ended.insert((loss.topic, partition)) {
                    ending.ends.insert(partition, loss.end);
                }
            }
        }
        self.purges += u64::from(endings.keys().any(|(_, cause, _)| cause.is_purge()));
        if let Some(&(topic, _, _)) = endings.keys().next() {
            self.ended
                .retain(|(created_at, _)| [topic, self.topic_created_at].contains(created_at));
        }
        endings.into_values().collect()
    }
}

/// The creation time of the topic whose start is saved, and the ledgers of the backlogs that a
/// release up to 0.8.0 has saved with it.
fn ledgers_of_known_ends(
    records: &ControlRecords,
    name: &TopicPlan,
) -> Option<(u64, BTreeMap<u32, Ledger>)> {
    let fixed = records.start_of(name)?;
    let (found, _) = fixed.found.unwrap_or_default();
    let known = records.state().known_ends(&name.upstream).filter(|(it, _)| *it == found);
    let ledgers = known
        .into_iter()
        .flat_map(|(_, ends)| ends)
        .map(|(&id, &end)| (id, Ledger::unread(id, found, fixed.offsets.get(&id).copied(), end)));
    Some((found, ledgers.collect()))
}

impl EndedBacklog {
    /// The [`Loss::shared_id`], which is the same on every member that has seen this ending.
    pub fn shared_id(&self, name: &TopicPlan) -> u64 {
        let part = match self.first.cause {
            LossCause::Removed | LossCause::AddedAgain => {
                format!("partition {} {}", self.partition, self.first.partition.unwrap_or(0))
            }
            cause if cause.is_purge() => format!("purge {}", self.earlier_purges),
            _ => "topic".to_owned(),
        };
        let text = format!("{part} {} {} {}", self.first.topic, name.upstream, name.downstream);
        XxHash3_64::oneshot(text.as_bytes())
    }

    /// The loss of `count` messages, for the topic's `name` or for a former one as its `subject`.
    pub fn loss(&self, name: &TopicPlan, subject: &TopicPlan, count: u64, now: UnixMicros) -> Loss {
        let TopicPlan { upstream, downstream } = name;
        let event = self.first.cause.describe(self.partition);
        let topic = match subject == name {
            true => upstream.to_string(),
            false => format!("{}, renamed to {upstream},", subject.upstream),
        };
        let cause =
            format!("upstream topic {topic} {event} before its copy to {downstream} had begun");
        Loss::new(self.first.reason(), &subject.upstream.to_string(), count, &cause, now)
    }
}
