//! The upstream topic of a feed, as lookups show it: which topic has the name, and whether it still
//! has the partition.
//!
//! Topics that a pattern matches come and go, so a missing one is no fault if all its known
//! messages were copied. Discovery says when such a topic counts as deleted. For any other, and for
//! a partition, the [`Judge`] does.

use std::time::Duration;

use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::ingest::iggy::log_identity::{Ending, Judge, KnownLog, Observation, Observer, Verdict};
use crate::shard::event::FeedSpec;
use crate::time::{Millis, UnixMicros};

/// What the control thread's discovery has said of the topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Discovery {
    /// The topic is named in `include`, so discovery says nothing.
    NotInvolved,
    /// It matches a wildcard in `include`.
    Listed,
    /// Upstream's listings have lacked it for `reset_grace`.
    Deleted,
    /// It has nothing left to report, and status no longer shows the feed.
    Retired,
}

#[derive(Debug)]
pub(crate) struct UpstreamTopic {
    /// The topic that has the name according to the latest lookup that was believed.
    known: KnownLog,
    judge: Judge,
    /// The partition as a lookup has last shown it.
    row: Option<PartitionInfo>,
    retention_may_have_removed: bool,
    discovery: Discovery,
    reset_grace: Duration,
    discovery_interval: Duration,
    /// When the feed has requested its latest lookup, and the latest one that was answered.
    asked_at: Millis,
    shown_at: Millis,
    /// When a lookup has last confirmed the removal of the partition. An outage does not clear it.
    removal_confirmed_at: Option<Millis>,
}

impl UpstreamTopic {
    pub fn new(spec: &FeedSpec) -> UpstreamTopic {
        let saved = spec.saved.as_ref().map_or(0, |entry| entry.upstream_created_at);
        let topic_created_at = spec.upstream_created_at.max(saved);
        UpstreamTopic {
            known: KnownLog { topic_created_at, partition: spec.partition, ..KnownLog::default() },
            judge: Judge::default(),
            row: None,
            retention_may_have_removed: true,
            discovery: Discovery::NotInvolved,
            reset_grace: spec.plan.reset_grace,
            discovery_interval: spec.plan.discovery_interval,
            asked_at: Millis(0),
            shown_at: Millis(0),
            removal_confirmed_at: None,
        }
    }

    pub fn created_at(&self) -> u64 {
        self.known.topic_created_at
    }

    pub fn row(&self) -> Option<PartitionInfo> {
        self.row
    }

    pub fn retention_may_have_removed(&self) -> bool {
        self.retention_may_have_removed
    }

    /// Whether the latest lookup has shown a partition that ends at `end` and has no message left.
    pub fn is_emptied_up_to(&self, end: u64) -> bool {
        self.row.is_some_and(|row| row.messages_count == 0 && row.end() == end)
    }

    pub fn handle_lookup_sent(&mut self, now: Millis) {
        self.asked_at = now;
    }

    /// Returns the verdict on a lookup. Another topic stays in doubt until [`Self::accept`].
    pub fn judge(&mut self, info: Option<&TopicInfo>, by: &Observer<'_>, now: Millis) -> Verdict {
        let verdict = self.judge.observe(&self.known, &Observation::Lookup(info), by, now);
        self.shown_at = self.asked_at;
        self.removal_confirmed_at = match self.missing() {
            Some((Ending::PartitionRemoved, _)) if self.is_missing_for_grace(self.shown_at) => {
                Some(self.shown_at)
            }
            Some((Ending::PartitionRemoved, _)) => self.removal_confirmed_at,
            _ => None,
        };
        verdict
    }

    /// Takes the topic of a lookup as the one that has the name.
    pub fn accept(&mut self, info: &TopicInfo, by: &Observer<'_>, now: Millis) {
        if std::mem::replace(&mut self.known.topic_created_at, info.created_at) != info.created_at {
            // The new topic may lack the partition.
            self.judge(Some(info), by, now);
        }
        self.row = info.partition(self.known.partition).copied().or(self.row);
    }

    pub fn note_retention(&mut self, info: &TopicInfo, now: UnixMicros) {
        self.retention_may_have_removed = info.may_have_removed_any(now);
    }

    /// Since when lookups show a topic that is older than the accepted one.
    pub fn older_topic_since(&self) -> Option<Millis> {
        let (ending, since) = self.judge.finding()?;
        matches!(ending, Ending::OlderTopic(_)).then_some(since)
    }

    /// Begins the grace period again, because the feed could not see upstream.
    pub fn handle_outage(&mut self) {
        self.judge.clear();
    }

    pub fn handle_discovered(&mut self) {
        self.discovery = self.discovery.max(Discovery::Listed);
    }

    /// Takes discovery's word that the topic was deleted, or with `false` that it has returned.
    pub fn handle_deleted(&mut self, is_deleted: bool) {
        let deleted = self.discovery.max(Discovery::Deleted);
        self.discovery = if is_deleted { deleted } else { Discovery::Listed };
        self.judge.clear();
        self.removal_confirmed_at = None;
    }

    pub fn retire(&mut self) {
        self.discovery = Discovery::Retired;
    }

    pub fn is_discovered(&self) -> bool {
        self.discovery >= Discovery::Listed
    }

    /// Whether discovery counts the topic as deleted.
    pub fn is_deleted(&self) -> bool {
        self.discovery >= Discovery::Deleted
    }

    pub fn is_retired(&self) -> bool {
        self.discovery == Discovery::Retired
    }

    /// How long discovery may take to report that a topic has changed its name.
    pub fn rename_delay(&self) -> Duration {
        let may_hear = self.discovery == Discovery::Listed;
        if may_hear { 2 * self.discovery_interval } else { Duration::ZERO }
    }

    /// Whether the topic or the partition is missing, and since when.
    fn missing(&self) -> Option<(Ending, Millis)> {
        let finding = self.judge.finding();
        finding.filter(|(ending, _)| matches!(ending, Ending::Deleted | Ending::PartitionRemoved))
    }

    /// Whether the partition counts as gone, because it was removed or its topic was deleted.
    pub fn is_gone(&self, by: &Observer<'_>, now: Millis) -> bool {
        let is_proven = || matches!(self.judge.verdict(&self.known, by, now), Verdict::Ended(_));
        self.is_deleted() || (self.missing().is_some() && is_proven())
    }

    /// Whether upstream has lacked the partition for `reset_grace`.
    pub fn is_missing_for_grace(&self, now: Millis) -> bool {
        let has_lasted = |(_, since): (Ending, Millis)| now.since(since) >= self.reset_grace;
        self.is_deleted() || self.missing().is_some_and(has_lasted)
    }

    /// If the topic has fewer partitions than before, returns when a lookup has last shown that.
    pub fn partition_missing_at(&self) -> Option<Millis> {
        let (ending, _) = self.missing().filter(|_| !self.is_deleted())?;
        (ending == Ending::PartitionRemoved).then_some(self.shown_at)
    }

    pub fn removal_confirmed_at(&self) -> Option<Millis> {
        self.removal_confirmed_at
    }

    /// Whether the missing topic is one of a pattern, so that its deletion needs no operator.
    pub fn is_routinely_missing(&self) -> bool {
        // Discovery needs one listing before `reset_grace` and one after it, which may be slow. If
        // it takes longer, its node still lists the topic, and the feed's node is at fault.
        let timeout = self.reset_grace + 4 * self.discovery_interval;
        let awaits_discovery = |(ending, since): (Ending, Millis)| {
            ending == Ending::Deleted && self.shown_at.since(since) < timeout
        };
        self.is_deleted() || (self.is_discovered() && self.missing().is_some_and(awaits_discovery))
    }

    /// The time up to which upstream is taken to have had no such partition, and so no new message.
    pub fn absent_at(&self) -> Option<Millis> {
        if self.is_deleted() {
            return Some(Millis::NEVER);
        }
        let is_confirmed = match self.missing()? {
            (Ending::Deleted, _) if self.is_discovered() => self.is_routinely_missing(),
            _ => self.is_missing_for_grace(self.shown_at),
        };
        is_confirmed.then_some(self.shown_at)
    }
}
