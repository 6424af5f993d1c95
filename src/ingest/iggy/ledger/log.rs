//! A ledger's entry for one log, and the losses that follow from it.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::MAX_ITEMS;
use super::landmarks::Landmarks;
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::ingest::iggy::holes::{is_first_after_crash, may_span_hole};
use crate::ingest::iggy::log_identity::{Ending, Judge, KnownLog, Observation, Observer, Verdict};
use crate::time::Millis;

/// The reason of a suspected loss.
pub(crate) const POSSIBLE_GAP: &str = "possible_gap";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Log {
    /// The creation time of the topic, and that of the partition once a lookup has shown it.
    pub topic: u64,
    pub partition: Option<u64>,
    /// The offsets below this one precede the start of the copy, or are recorded as lost.
    pub owed_from: u64,
    /// The highest end that a reply has shown. A purge keeps the creation times, so an end from a
    /// lookup may already be that of the next log.
    pub seen: u64,
    /// The highest end that was probably this log's: it came with one of its messages, or a later
    /// lookup has raised `seen` beyond it.
    pub earlier: u64,
    /// The highest end that was certainly this log's.
    pub proven: u64,
    pub ending: Option<LossCause>,
    pub is_closed: bool,
    pub landmarks: Option<Landmarks>,
    /// The log has no message below this offset.
    pub start: u64,
    /// The highest end at which one node has shown the log without a message.
    pub emptied_at: u64,
    /// The offsets that were reported as expired before a reader came to them.
    pub reported: Range<u64>,
    /// The ends at the times when upstream went out of sight. The messages below them have existed,
    /// even if a crash has left a hole in their place.
    pub ends_before_outages: Vec<u64>,
    /// The offsets that the log had when it was last probed, and when it will be probed anyway.
    #[serde(skip)]
    pub probed: Range<u64>,
    #[serde(skip)]
    pub probe_again_at: Option<Millis>,
    /// An end that no lookup has to reach yet.
    #[serde(skip)]
    pub shown: u64,
    /// The end in a reply that was tied to this log, if the log has been longer.
    #[serde(skip)]
    pub short_end: Option<u64>,
    #[serde(skip)]
    pub judge: Judge,
}

/// Why upstream no longer has some messages. The order of the variants is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum LossCause {
    Deleted,
    /// A newer topic has taken the name.
    Replaced,
    /// An older topic has taken the name, as when the address leads to another cluster.
    Displaced,
    Removed,
    /// The partition was removed and added again.
    AddedAgain,
    /// The log has become shorter.
    Shortened,
    /// A poll has shown the messages of another log.
    Rewritten,
    /// The log goes on, but has lost messages above the position.
    Cut,
    Expired,
}

/// The offsets of one log that were owed, and will never be copied. If it has none, the log has
/// ended while upstream was out of sight, and the size of the loss is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogLoss {
    /// The creation times of the topic and of the partition.
    pub topic: u64,
    pub partition: Option<u64>,
    pub cause: LossCause,
    pub first: u64,
    /// The loss of the offsets from this one on is only suspected.
    pub certain_end: u64,
    pub end: u64,
    #[serde(skip)]
    pub found_at: Millis,
}

impl Log {
    pub fn new(topic: u64, owed_from: u64, end: u64) -> Log {
        Log { topic, owed_from, seen: end, earlier: end, ..Log::default() }
    }

    /// An empty log in the same partition.
    pub fn successor(&self) -> Log {
        Log { partition: self.partition, ..Log::new(self.topic, 0, 0) }
    }

    pub fn is_in_partition_of(&self, other: &Log) -> bool {
        !self.is_newer_than(other) && !other.is_newer_than(self)
    }

    pub fn known(&self, partition: u32) -> KnownLog {
        KnownLog {
            topic_created_at: self.topic,
            partition,
            partition_created_at: self.partition,
            end: self.seen,
            ..KnownLog::default()
        }
    }

    pub fn judge_lookup(
        &mut self,
        partition: u32,
        info: Option<&TopicInfo>,
        by: &Observer<'_>,
        now: Millis,
    ) -> Verdict {
        self.judge.observe(&self.known(partition), &Observation::Lookup(info), by, now)
    }

    pub fn highest_end(&self) -> u64 {
        self.seen.max(self.shown).max(self.earlier)
    }

    /// The end of the log, or 0 if none of its messages is owed.
    pub fn owed_end(&self) -> u64 {
        if self.seen > self.owed_from { self.seen } else { 0 }
    }

    /// Whether the topic or the partition was created after that of the `other` log.
    pub fn is_newer_than(&self, other: &Log) -> bool {
        (self.topic, self.partition) > (other.topic, other.partition.or(self.partition))
    }

    /// Takes the partition from a lookup of this log.
    pub fn enter(&mut self, row: &PartitionInfo) {
        if self.seen == 0 && is_first_after_crash(row.start()) {
            self.owed_from = self.owed_from.max(row.start());
        }
        // A hole may show a crash that no connection has.
        if row.start() > self.seen && may_span_hole(self.seen..row.end()) {
            self.record_end_before_outage(self.owed_from);
        }
        self.partition = Some(row.created_at);
        if row.end() > self.seen {
            self.earlier = self.earlier.max(std::mem::replace(&mut self.seen, row.end()));
        }
        // No poll can confirm the end of a log that has no message left.
        if row.messages_count == 0 {
            self.earlier = self.earlier.max(self.seen);
            self.emptied_at = self.emptied_at.max(row.end());
        }
    }

    /// Records that the log has no message below `start`, and that none of those is owed any more.
    pub fn raise_start(&mut self, start: u64) {
        self.start = self.start.max(start);
        self.owed_from = self.owed_from.max(start);
    }

    /// Returns how many of the offsets that a reader has `passed` were reported before. A reader
    /// that passes them again has gone back to repair the destination, so they count only once.
    pub fn take_reported(&mut self, passed: Range<u64>) -> u64 {
        let Range { start, end } = self.reported;
        self.reported.start = start.max(passed.end.min(end));
        self.reported.start.saturating_sub(start.max(passed.start))
    }

    /// The owed offsets from `first` on that a log lacks which begins at `start`. Those that a
    /// crash has skipped never had a message.
    pub fn missing_head(&self, first: u64, start: u64) -> Range<u64> {
        let end = if is_first_after_crash(start) { self.end_before_hole(start) } else { start };
        first.max(self.owed_from)..end
    }

    /// The highest end below a hole that ends at `to`. The offsets up to it had messages.
    pub fn end_before_hole(&self, to: u64) -> u64 {
        let ends = self.ends_before_outages.iter().copied();
        ends.chain(self.ending.map(|_| self.seen)).filter(|end| *end <= to).max().unwrap_or(0)
    }

    /// Remembers the present end, and forgets the earlier ones below `position`.
    pub fn record_end_before_outage(&mut self, position: u64) {
        self.ends_before_outages.retain(|end| (position..self.seen).contains(end));
        self.ends_before_outages.truncate(MAX_ITEMS - 1);
        self.ends_before_outages.push(self.seen);
    }

    /// Takes an end that is certainly this log's.
    pub fn continue_to(&mut self, end: u64) {
        self.seen = self.seen.max(end);
        self.earlier = self.earlier.max(end);
        // A higher end came from a node with another log, unless a known message is missing now.
        if self.landmarks.is_none_or(|known| known.last.offset < end) {
            self.earlier = self.earlier.min(self.seen);
        }
        self.short_end = (end < self.seen).then_some(end);
        self.proven = end;
        self.ending = None;
        self.is_closed = false;
    }

    /// Forgets that the log has gone beyond `end`.
    pub fn limit_to(&mut self, end: u64) {
        self.seen = self.seen.min(end);
        self.shown = self.shown.min(end);
        self.earlier = self.earlier.min(end);
        self.proven = self.proven.min(end);
    }

    pub fn unknown_loss(&self, cause: LossCause, found_at: Millis) -> LogLoss {
        let Log { topic, partition, .. } = *self;
        LogLoss { topic, partition, cause, first: 0, certain_end: 0, end: 0, found_at }
    }

    /// The suspected loss of these offsets, unless there are none.
    pub fn loss(&self, cause: LossCause, offsets: Range<u64>, now: Millis) -> Option<LogLoss> {
        let Range { start: first, end } = offsets;
        let loss = LogLoss { first, certain_end: first, end, ..self.unknown_loss(cause, now) };
        (first < end).then_some(loss)
    }
}

impl From<Ending> for LossCause {
    fn from(ending: Ending) -> LossCause {
        match ending {
            Ending::Deleted => LossCause::Deleted,
            Ending::Replaced => LossCause::Replaced,
            Ending::OlderTopic(_) => LossCause::Displaced,
            Ending::PartitionRemoved => LossCause::Removed,
            Ending::PartitionReplaced => LossCause::AddedAgain,
            Ending::EndFell => LossCause::Shortened,
            Ending::Rewritten(_) => LossCause::Rewritten,
        }
    }
}

impl LossCause {
    /// Whether the whole topic has left its name.
    pub fn is_departure(self) -> bool {
        matches!(self, LossCause::Deleted | LossCause::Replaced | LossCause::Displaced)
    }

    /// Whether the partition has stayed, so that its lookups go on with the next log.
    pub fn is_purge(self) -> bool {
        matches!(self, LossCause::Shortened | LossCause::Rewritten)
    }

    /// Completes a sentence about the topic or its `partition`.
    pub fn describe(self, partition: u32) -> String {
        match self {
            LossCause::Deleted => "was deleted".to_owned(),
            LossCause::Replaced | LossCause::Displaced => "was replaced".to_owned(),
            LossCause::Removed | LossCause::AddedAgain => format!("lost partition {partition}"),
            LossCause::Shortened | LossCause::Rewritten => "was purged or lost its tail".to_owned(),
            LossCause::Cut => "lost its tail in a crash or a restore".to_owned(),
            LossCause::Expired => "lost messages to retention".to_owned(),
        }
    }
}

impl LogLoss {
    pub fn offsets(&self) -> Range<u64> {
        self.first..self.end
    }

    pub fn count(&self) -> u64 {
        self.end.saturating_sub(self.first)
    }

    pub fn is_certain(&self) -> bool {
        self.count() > 0 && self.certain_end == self.end
    }

    /// Whether the topic may still exist under another name.
    pub fn may_be_renamed(&self) -> bool {
        self.cause.is_departure()
    }

    /// The reason under which the loss is reported.
    pub fn reason(&self) -> &'static str {
        if self.is_certain() { "gap" } else { POSSIBLE_GAP }
    }

    /// Describes the loss in this `partition`, for the operator.
    pub fn describe(&self, partition: u32) -> String {
        let event = self.cause.describe(partition);
        match self.count() {
            0 => format!("the upstream topic {event} while the mirror could not see it"),
            count => format!("the upstream topic {event} with a backlog of {count} messages"),
        }
    }
}
