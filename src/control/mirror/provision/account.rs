//! Counts the known messages of the logs that no feed would report as lost: those in which no feed
//! has a position, and those that have taken the name of a retired topic.
//!
//! A log leaves the account when its feed has a position. If the feed has seen fewer messages than
//! the account, the log may have been purged just before the feed began. It then stays until
//! another lookup has shown whether that is so.
//!
//! However such a log ends, [`Account::close`] takes its backlog out of the account. Only lookups
//! are compared, so a purge goes unnoticed if the log has regained its length by the next one.

use std::collections::{BTreeMap, BTreeSet};

use twox_hash::XxHash3_64;

use crate::config::TopicPlan;
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::ingest::iggy::log_identity::{Ending, Judge, KnownLog, Observation, Observer, Verdict};
use crate::statefile::control::{ControlState, TopicStart};
use crate::status::losses::{Loss, LossKind};
use crate::time::{Millis, UnixMicros};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LossCause {
    Deleted,
    /// Another topic has taken the name.
    Replaced,
    /// The log has become shorter.
    Purged,
    /// The partition with this id and creation time is gone.
    Removed(u32, u64),
}

/// Where the backlog of a log begins when it enters an account.
#[derive(Clone, Copy, Debug)]
pub(super) enum BacklogStart {
    /// At the start that follows from `initial_offset`.
    Configured,
    FirstMessage,
    /// At the log's present end, because a feed has accounted for the log before.
    End,
}

#[derive(Debug)]
struct UncopiedLog {
    /// It is 0 until a lookup has shown the partition of a saved account.
    partition_created_at: u64,
    /// The first offset to copy, once that is fixed.
    start: Option<u64>,
    /// The end offset at the latest lookup.
    end: u64,
    /// The end offset that status has shown since.
    shown_end: u64,
    judge: Judge,
}

/// The uncopied logs under one upstream name.
#[derive(Debug, Default)]
pub(super) struct Account {
    topic_created_at: u64,
    /// The creation time of the newest topic that has had the name before this one.
    newest_predecessor: u64,
    logs: BTreeMap<u32, UncopiedLog>,
    /// The partitions of this topic in which a log has ended.
    ended_partitions: BTreeSet<u32>,
    /// Whether a log has ended. Every later one is copied from its first message.
    has_had_ending: bool,
    /// How many purges of this topic have been seen.
    purges: u64,
}

/// The messages that one ending has taken.
#[derive(Debug)]
pub(super) struct EndedBacklog {
    pub topic_created_at: u64,
    pub cause: LossCause,
    /// The number of messages, by partition.
    pub counts: BTreeMap<u32, u64>,
    /// The end offsets of those logs that the topic had when it was first seen under this name.
    pub ends: BTreeMap<u32, u64>,
    earlier_purges: u64,
    /// Whether the topic may live on elsewhere. That is so if it or its successor is older than an
    /// earlier topic of the name, as when the address leads to another cluster for a while.
    may_return: bool,
}

impl Account {
    /// Continues with what [`Account::ends_to_save`] has returned before a restart.
    pub fn restored(control: &ControlState, name: &TopicPlan, fixed: &TopicStart) -> Account {
        let topic_created_at = fixed.found.map_or(0, |(created_at, _)| created_at);
        let log = |(id, &end): (&u32, &u64)| {
            let start = fixed.offsets.get(id).copied();
            (*id, UncopiedLog::new(0, start, end))
        };
        let ends = control.known_ends(&name.upstream, topic_created_at);
        Account {
            topic_created_at,
            logs: ends.into_iter().flatten().map(log).collect(),
            ..Account::default()
        }
    }

    /// The end offsets of the logs that have a backlog.
    pub fn ends_to_save(&self) -> BTreeMap<u32, u64> {
        let behind = self.logs.iter().filter(|(_, log)| log.backlog() > 0);
        behind.map(|(id, log)| (*id, log.end)).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.logs.is_empty()
    }

    pub fn topic_created_at(&self) -> u64 {
        self.topic_created_at
    }

    /// Whether every ending that a lookup shows can be believed. No policy follows from these
    /// endings, so it suffices that they are likely. A server that is starting may lack a whole
    /// topic, though.
    pub fn believes(&mut self, info: Option<&TopicInfo>, by: &Observer<'_>, now: Millis) -> bool {
        let mut is_believed = true;
        for (&id, log) in &mut self.logs {
            let known = log.known(self.topic_created_at, id);
            let verdict = log.judge.observe(&known, &Observation::Lookup(info), by, now);
            is_believed &= match verdict {
                Verdict::Doubted(doubt) => doubt.is_likely && doubt.ending != Ending::Deleted,
                Verdict::Continue | Verdict::Ended(_) => true,
            };
        }
        is_believed
    }

    /// The partitions whose logs a lookup no longer shows, by the way in which they have ended.
    fn endings(&self, info: Option<&TopicInfo>) -> BTreeMap<LossCause, BTreeSet<u32>> {
        let mut endings: BTreeMap<LossCause, BTreeSet<u32>> = BTreeMap::new();
        for (&id, log) in &self.logs {
            let cause =
                match log.known(self.topic_created_at, id).compare(&Observation::Lookup(info)) {
                    None => continue,
                    Some(Ending::Deleted) => LossCause::Deleted,
                    Some(Ending::Replaced | Ending::OlderTopic(_)) => LossCause::Replaced,
                    Some(Ending::EndFell | Ending::Rewritten(_)) => LossCause::Purged,
                    Some(Ending::PartitionRemoved | Ending::PartitionReplaced) => {
                        LossCause::Removed(id, log.partition_created_at)
                    }
                };
            endings.entry(cause).or_default().insert(id);
        }
        endings
    }

    /// Takes out the logs that a lookup no longer shows, and returns their backlogs.
    pub fn close(&mut self, info: Option<&TopicInfo>) -> Vec<EndedBacklog> {
        let mut ended = Vec::new();
        let has_older_topic = self.topic_created_at < self.newest_predecessor
            || info.is_some_and(|info| info.created_at < self.topic_created_at);
        for (cause, partitions) in self.endings(info) {
            let logs: Vec<_> = self.logs.extract_if(.., |id, _| partitions.contains(id)).collect();
            let counts = logs.iter().map(|(id, log)| (*id, log.backlog())).collect();
            let first_logs = logs.iter().filter(|(id, _)| self.ended_partitions.insert(*id));
            let ends = first_logs.map(|(id, log)| (*id, log.known_end())).collect();
            ended.push(EndedBacklog {
                topic_created_at: self.topic_created_at,
                cause,
                counts,
                ends,
                earlier_purges: self.purges,
                may_return: cause == LossCause::Replaced && has_older_topic,
            });
            self.has_had_ending = true;
            self.purges += u64::from(cause == LossCause::Purged);
        }
        ended
    }

    /// Takes these `rows` of a lookup, which [`Account::close`] must have seen.
    pub fn update<'a>(
        &mut self,
        topic_created_at: u64,
        rows: impl Iterator<Item = &'a PartitionInfo>,
        from: BacklogStart,
    ) {
        let previous = std::mem::replace(&mut self.topic_created_at, topic_created_at);
        if previous != topic_created_at {
            self.newest_predecessor = self.newest_predecessor.max(previous);
            self.purges = 0;
            self.ended_partitions.clear();
        }
        for row in rows {
            let end = row.end();
            let start = match (self.logs.get(&row.id), from) {
                (Some(known), _) => known.start,
                (None, BacklogStart::End) => Some(end),
                (None, BacklogStart::Configured) if !self.has_had_ending => None,
                (None, _) => Some(row.start()),
            };
            self.logs.insert(row.id, UncopiedLog::new(row.created_at, start, end));
        }
    }

    /// Takes the starts that the provisioner has fixed.
    pub fn set_starts(&mut self, fixed: &TopicStart) {
        for (id, log) in &mut self.logs {
            log.start = log.start.or(fixed.offsets.get(id).copied());
        }
    }

    /// Takes an end offset from status. After an ending, it may be that of the former log.
    pub fn record_shown_end(&mut self, partition: u32, end: u64) {
        if let Some(log) = self.logs.get_mut(&partition).filter(|_| !self.has_had_ending) {
            log.shown_end = log.shown_end.max(end);
        }
    }

    /// Prepares for a lookup that begins now. It is newer than every end that status has shown, so
    /// a lower end in its reply means a purge.
    pub fn expect_shown_ends(&mut self) {
        for log in self.logs.values_mut() {
            log.end = log.known_end();
        }
    }

    /// Whether the log of this partition is known to have gone beyond this end offset.
    pub fn exceeds(&self, partition: u32, end: u64) -> bool {
        self.logs.get(&partition).is_some_and(|log| log.known_end() > end)
    }

    /// Leaves the log of this partition to its feed.
    pub fn hand_over(&mut self, partition: u32) {
        self.logs.remove(&partition);
    }
}

impl UncopiedLog {
    fn new(partition_created_at: u64, start: Option<u64>, end: u64) -> UncopiedLog {
        UncopiedLog { partition_created_at, start, end, shown_end: 0, judge: Judge::default() }
    }

    fn known(&self, topic_created_at: u64, partition: u32) -> KnownLog {
        let partition_created_at = Some(self.partition_created_at).filter(|time| *time > 0);
        KnownLog {
            topic_created_at,
            partition,
            partition_created_at,
            end: self.end,
            ..KnownLog::default()
        }
    }

    fn known_end(&self) -> u64 {
        self.end.max(self.shown_end)
    }

    fn backlog(&self) -> u64 {
        self.start.map_or(0, |start| self.known_end().saturating_sub(start))
    }
}

impl EndedBacklog {
    /// Whether the topic may still exist under another name.
    pub fn may_be_renamed(&self) -> bool {
        matches!(self.cause, LossCause::Deleted | LossCause::Replaced)
    }

    /// The [`Loss::shared_id`], which is the same on every member that has seen this ending.
    pub fn shared_id(&self, name: &TopicPlan) -> u64 {
        let part = match self.cause {
            LossCause::Deleted | LossCause::Replaced => "topic".to_owned(),
            LossCause::Purged => format!("purge {}", self.earlier_purges),
            LossCause::Removed(id, created_at) => format!("partition {id} {created_at}"),
        };
        let text =
            format!("{part} {} {} {}", self.topic_created_at, name.upstream, name.downstream);
        XxHash3_64::oneshot(text.as_bytes())
    }

    /// The loss of `count` messages, for the topic's `name` or for a former one as its `subject`.
    /// No poll has confirmed a purge, so that is only suspected, like a topic that may return.
    pub fn loss(&self, name: &TopicPlan, subject: &TopicPlan, count: u64, now: UnixMicros) -> Loss {
        let TopicPlan { upstream, downstream } = name;
        let event = match self.cause {
            LossCause::Deleted => "was deleted".to_owned(),
            LossCause::Replaced => "was replaced".to_owned(),
            LossCause::Purged => "was purged or lost its tail".to_owned(),
            LossCause::Removed(id, _) => format!("lost partition {id}"),
        };
        let (kind, reason) = match self.cause == LossCause::Purged || self.may_return {
            true => (LossKind::Suspected, "possible_gap"),
            false => (LossKind::Skipped, "gap"),
        };
        let topic = match subject == name {
            true => upstream.to_string(),
            false => format!("{}, renamed to {upstream},", subject.upstream),
        };
        let cause =
            format!("upstream topic {topic} {event} before its copy to {downstream} had begun");
        Loss { kind, ..Loss::new(reason, &subject.upstream.to_string(), count, &cause, now) }
    }
}
