//! One upstream topic of a routed mirror: what its lookups have shown, and when the next is due.

use std::time::Duration;

use super::follow::Follow;
use super::ledgers::TopicLedgers;
use super::partition::PartitionReader;
use super::position::{Basis, MirrorPosition, TopicPosition};
use super::upstream::UpstreamRequest;
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::ingest::iggy::ledger::{LossCause, Passing};
use crate::ingest::iggy::log_identity::{Judge, KnownLog, Observation, Observer, Verdict};
use crate::time::{Millis, UnixMicros};

/// The time between two lookups of a topic that waits for the comparison of the nodes.
const DOUBTED_LOOKUP_PAUSE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct UpstreamTopic {
    /// The index in the position.
    pub place: usize,
    pub lookup_at: Millis,
    /// Whether the request that was due at `lookup_at` awaits its answer.
    pub is_asking: bool,
    /// The step that is due at `lookup_at` in place of the lookup, while the topic is created.
    pub creation: Option<UpstreamRequest>,
    /// Empty while the topic is not there.
    pub partitions: Vec<PartitionReader>,
    /// Why it is not, once it was looked up.
    pub absence: Option<String>,
    /// The partitions as the latest lookup has shown them.
    pub rows: Vec<PartitionInfo>,
    pub has_retention: bool,
    pub is_looked_up: bool,
    /// The search that is due at `lookup_at` in place of the lookup.
    pub follow: Option<Follow>,
    /// The creation time of a topic that lacks the last message read, and that partition.
    pub no_copy: Option<(u64, u32)>,
    /// The doubt whether the name still belongs to the topic that was read.
    judge: Judge,
    pub ledgers: TopicLedgers,
    /// When the ledgers last had a look. The answers to earlier requests must not contradict it.
    pub looked_at: Millis,
}

impl UpstreamTopic {
    /// The topic at this place of the position, when a session begins.
    pub fn at(place: usize, position: &mut MirrorPosition, mut ledgers: TopicLedgers) -> Self {
        ledgers.begin_session(&mut position.topics[place]);
        UpstreamTopic { place, ledgers, ..UpstreamTopic::default() }
    }

    pub fn may_poll(&self, now: Millis) -> bool {
        !self.is_asking && now < self.lookup_at
    }

    /// The topic's own request, if it is due and none of its polls is in flight.
    pub fn due_request(&self, now: Millis, index: usize) -> Option<UpstreamRequest> {
        let is_due = !self.is_asking
            && now >= self.lookup_at
            && !self.partitions.iter().any(|it| it.schedule.is_polling());
        let follow = self.follow.as_ref().map(|_| UpstreamRequest::Follow(index));
        is_due.then(|| follow.or(self.creation).unwrap_or(UpstreamRequest::Lookup(index)))
    }

    pub fn record_lookup(&mut self, info: Option<&TopicInfo>, next_lookup_at: Millis) {
        self.rows = info.map(|info| info.partitions.clone()).unwrap_or_default();
        self.is_looked_up = true;
        self.lookup_at = next_lookup_at;
    }

    /// Places a cursor at the `offset` that was found for its start time. A partition that is newer
    /// than that time is read whole instead, because a deleted topic may have given the answer.
    pub fn start_at_found_offset(
        &mut self,
        saved: &mut TopicPosition,
        id: u32,
        offset: u64,
        now: Millis,
    ) {
        match (saved.cursor(id).basis, self.rows.get(id as usize)) {
            (Basis::Since(time), Some(row)) if row.is_empty_and_newer_than(UnixMicros(time)) => {
                saved.restart(id, Basis::Earliest)
            }
            _ => {
                let step = self.ledgers.get(saved, id).pass(offset, Passing::Start, now);
                saved.pass(id, &step, Basis::Reached)
            }
        }
    }

    /// Whether a lookup shows another topic or partition in place of one that was read.
    pub fn has_other_partition(&self, saved: &TopicPosition, info: &TopicInfo) -> bool {
        saved.created_at != Some(info.created_at)
            || info.partitions.iter().any(|row| self.is_added_again(row))
    }

    /// Whether a look after `asked_at` has shown that the log of this partition has ended.
    pub fn has_ended_since(&self, id: u32, asked_at: Millis) -> bool {
        asked_at < self.looked_at && self.ledgers.balance(id).ending.is_some()
    }

    pub fn is_added_again(&self, row: &PartitionInfo) -> bool {
        self.ledgers.balance(row.id).ending == Some(LossCause::AddedAgain)
    }

    /// Says why the topic of a lookup cannot be believed yet, if that is so.
    pub fn doubt(
        &mut self,
        saved: &TopicPosition,
        info: Option<&TopicInfo>,
        by: &Observer<'_>,
        now: Millis,
    ) -> Option<&'static str> {
        let Some(topic_created_at) = saved.created_at else {
            // After a reset, a node that lags would tie the position to the old topic again.
            let is_doubted = saved.is_started && by.may_show_replaced_topic(info?.created_at);
            if is_doubted {
                self.lookup_at = self.lookup_at.min(now + DOUBTED_LOOKUP_PAUSE);
            }
            return is_doubted.then_some("is not confirmed by the other nodes yet");
        };
        let known = KnownLog { topic_created_at, ..KnownLog::default() };
        let verdict = self.judge.observe(&known, &Observation::Lookup(info), by, now);
        matches!(verdict, Verdict::Doubted(_))
            .then_some("is older than the one that was read; the node may lag")
    }

    /// Shows a lookup of the topic that is read to the judge of each partition. Returns whether the
    /// partitions that it lacks count as removed.
    pub fn show_lookup_to_readers(
        &mut self,
        info: &TopicInfo,
        by: &Observer<'_>,
        now: Millis,
    ) -> bool {
        let mut is_believed = true;
        for (partition, reader) in (0..).zip(&mut self.partitions) {
            let known =
                KnownLog { topic_created_at: info.created_at, partition, ..KnownLog::default() };
            let verdict = reader.judge(&known, &Observation::Lookup(Some(info)), by, now);
            is_believed &= verdict == Verdict::Continue || verdict.likely_ending().is_some();
        }
        is_believed
    }
}
