//! Holds the ledgers of the logs that no feed would report as lost: those that have no feed
//! on this daemon, and those that have taken the name of a retired topic.
//!
//! A ledger moves to the partition's feed when that is made. Until the feed has an entry in a state
//! file, its ledger is still saved from here. In a group, the other members drop theirs when etcd
//! shows a position. If that lies below the end which they have seen, the log may have been purged
//! just before the feed began, so they wait for another lookup.

use std::collections::{BTreeMap, BTreeSet};

use twox_hash::XxHash3_64;

use super::records::ControlRecords;
use crate::config::TopicPlan;
use crate::iggy_wire::TopicInfo;
use crate::ingest::iggy::ledger::{Ledger, LogLoss, LossCause};
use crate::shard::mirror::event::MirrorEvent;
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
    /// The latest bytes of the ledgers that have moved to feeds without a position.
    of_feeds: BTreeMap<u32, Vec<u8>>,
    /// Whether a pause or the destination keeps the copy from beginning.
    pub is_held_up: bool,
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
        Some(UncopiedLogs { topic_created_at, ledgers, ..UncopiedLogs::default() })
    }

    pub fn to_save(&self) -> TopicLedgers {
        let unread = self.ledgers.iter().filter(|(_, ledger)| ledger.has_later_log());
        let own = unread.map(|(id, ledger)| (*id, ledger.encode(UnixMicros(0))));
        let ledgers = self.of_feeds.clone().into_iter().chain(own).collect();
        TopicLedgers { created_at: self.topic_created_at, ledgers }
    }

    /// The next partition of this lookup whose head must be polled. A copy that begins at once
    /// needs none.
    pub fn poll_head(&mut self, info: &TopicInfo) -> Option<u32> {
        let mut rows = info.partitions.iter().filter(|_| self.is_held_up);
        let due = rows.find(|row| {
            let ledger = self.ledgers.get_mut(&row.id);
            ledger.is_some_and(|it| it.balance().later_waiting > 0 && it.poll_head(row))
        });
        due.map(|row| row.id)
    }

    pub fn is_empty(&self) -> bool {
        !self.ledgers.values().any(Ledger::has_later_log)
    }

    /// Forgets all but the ledgers of feeds, which go on sending theirs.
    pub fn forget_own(&mut self) {
        let of_feeds = std::mem::take(&mut self.of_feeds);
        let topic_created_at = if of_feeds.is_empty() { 0 } else { self.topic_created_at };
        *self = UncopiedLogs { of_feeds, topic_created_at, ..UncopiedLogs::default() };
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

    /// Moves the ledger of a partition to its feed.
    pub fn hand_over(&mut self, partition: u32) -> Option<MirrorEvent> {
        let bytes = self.ledgers.remove(&partition)?.encode(UnixMicros(0));
        self.of_feeds.insert(partition, bytes.clone());
        Some(MirrorEvent::Ledger(bytes))
    }

    /// Takes the latest bytes of a feed's ledger, unless that has come from a state file.
    pub fn handle_feed_ledger(&mut self, partition: u32, bytes: Vec<u8>) {
        self.of_feeds.entry(partition).and_modify(|known| *known = bytes);
    }

    /// Records that a feed saves its ledger itself. Returns whether that is news.
    pub fn handle_saved_by_feed(&mut self, partition: u32) -> bool {
        self.of_feeds.remove(&partition).is_some()
    }

    /// Takes the ledger back from a feed that was dropped before it had a position.
    pub fn take_back(&mut self, partition: u32) {
        let ledger = self.of_feeds.remove(&partition).and_then(|bytes| Ledger::decode(&bytes));
        self.ledgers.extend(ledger.map(|ledger| (partition, ledger)));
    }

    /// Takes the losses of all ledgers, and joins those of one ending.
    pub fn take_endings(&mut self) -> Vec<EndedBacklog> {
        let mut endings = BTreeMap::new();
        for (&partition, ledger) in &mut self.ledgers {
            for loss in ledger.take_losses(|_| true) {
                let is_of_partition = !loss.may_be_renamed() && !loss.cause.is_purge();
                let key = (loss.topic, loss.cause, is_of_partition.then_some(partition));
                let ending = endings.entry(key).or_insert_with(|| EndedBacklog {
                    partition,
                    first: loss,
                    counts: BTreeMap::new(),
                    ends: BTreeMap::new(),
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
