//! Records how far a mirror has copied each partition, and translates a consumer's upstream offset
//! to the destination.

use std::collections::BTreeMap;

use crate::batch::{OffsetMap, target};
use crate::config::TopicPlan;
use crate::statefile::FeedState;
use crate::status::Status;
use crate::status::report::{FeedMap, FeedReport};

/// The copied partitions of one mirror.
#[derive(Debug, Default)]
pub(crate) struct Copies(BTreeMap<TopicPlan, BTreeMap<u32, Option<CopiedPartition>>>);

/// One partition at one moment. Everything below `position` is acked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CopiedPartition {
    pub epoch: u64,
    pub position: u64,
    pub map: OffsetMap,
    /// The creation times of the upstream and the destination topic.
    pub created_at: (u64, u64),
}

/// Where a consumer belongs at the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Translated {
    /// The offset to store. `None`: the consumer begins with the destination's first message.
    Exact(Option<u64>),
    /// The consumer is ahead of the copy, and this is the copy's last offset.
    Capped(Option<u64>),
    /// The map begins at this upstream offset, and the consumer is before it.
    Unmapped(u64),
}

impl CopiedPartition {
    /// The offsets from `next` up to the position, without the gaps and holes, which have their own
    /// report.
    pub fn offsets_from(&self, next: u64) -> u64 {
        let start = self.map.pieces().first().map_or(0, |it| it.from_upstream).min(self.position);
        let copied = self.map.shared(self.position);
        let copied = copied.map(|it| (it.upstream + it.len).saturating_sub(next).min(it.len));
        copied.fold(start.saturating_sub(next), u64::saturating_add)
    }

    /// The destination offset at which upstream's present log begins, if the map reaches so far.
    pub fn log_start(&self) -> Option<u64> {
        self.map.pieces().first().filter(|piece| piece.from_upstream == 0).map(target)
    }

    /// Translates the offset of the last message that a consumer has processed, if any.
    pub fn translate(&self, stored: Option<u64>) -> Translated {
        let wanted = stored.map_or(0, |offset| offset.saturating_add(1));
        let next = wanted.min(self.position);
        let pieces = self.map.pieces();
        // The destination's messages below the map may be copies that the consumer has not read:
        // from before a rebuild or a reset, by another program, or under dropped pieces.
        if let Some(first) = pieces.first().filter(|it| next < it.from_upstream && target(it) > 0) {
            let unmapped = Translated::Unmapped(first.from_upstream);
            return stored.map_or(Translated::Exact(None), |_| unmapped);
        }
        let after_gap = || pieces.iter().find(|piece| piece.from_upstream > next).map(target);
        let offset = self.map.downstream(next).or_else(after_gap).and_then(|it| it.checked_sub(1));
        if wanted > next { Translated::Capped(offset) } else { Translated::Exact(offset) }
    }
}

impl Copies {
    /// From the newest saved entry of each feed.
    pub fn saved<'a>(entries: impl IntoIterator<Item = &'a FeedState>) -> Copies {
        let mut copies = Copies::default();
        for entry in entries {
            let (upstream, downstream) = (entry.upstream.clone(), entry.downstream.clone());
            let created_at = (entry.upstream_created_at, entry.downstream_created_at);
            let epoch = entry.epoch;
            let position = entry.position;
            let map = entry.map();
            let copied = CopiedPartition { epoch, position, map, created_at };
            copies.set(TopicPlan { upstream, downstream }, entry.partition, Some(copied));
        }
        copies
    }

    /// Takes a feed's report. Only a running feed has confirmed that its map fits both logs.
    ///
    /// The acked position is as safe as the durable one: every change of the map is saved before
    /// the next send, so a restart finds each acked message at the same offset.
    pub fn handle_feed(&mut self, feed: &FeedReport) {
        let map = feed.offset_map.clone();
        let epoch = feed.epoch;
        let position = feed.position;
        let copied = map.filter(|_| feed.condition.status == Status::Running).map(
            |FeedMap { map, created_at, .. }| CopiedPartition { epoch, position, map, created_at },
        );
        let (upstream, downstream) = (feed.upstream.clone(), feed.downstream.clone());
        self.set(TopicPlan { upstream, downstream }, feed.partition, copied);
    }

    pub(super) fn set(
        &mut self,
        topic: TopicPlan,
        partition: u32,
        copied: Option<CopiedPartition>,
    ) {
        self.0.entry(topic).or_default().insert(partition, copied);
    }

    /// Keeps these topics and no others, even if nothing of them is copied yet.
    pub fn restrict_to(&mut self, topics: &[TopicPlan]) {
        let mut before = std::mem::take(&mut self.0);
        self.0.extend(topics.iter().map(|it| (it.clone(), before.remove(it).unwrap_or_default())));
    }

    /// Another member copies the partition from now on.
    pub fn remove(&mut self, topic: &TopicPlan, partition: u32) {
        self.0.entry(topic.clone()).or_default().remove(&partition);
        if self.0[topic].is_empty() {
            self.0.remove(topic);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn topics(&self) -> impl Iterator<Item = &TopicPlan> {
        self.0.keys()
    }

    /// A partition whose map cannot be relied on now has `None`.
    pub(super) fn partitions(&self, topic: &TopicPlan) -> Vec<(u32, Option<CopiedPartition>)> {
        let partitions = self.0.get(topic).into_iter().flatten();
        partitions.map(|(id, copied)| (*id, copied.clone())).collect()
    }

    pub(super) fn contains(&self, topic: &TopicPlan, partition: u32) -> bool {
        self.0.get(topic).is_some_and(|partitions| partitions.contains_key(&partition))
    }

    /// Whether what was translated in `epoch` still holds.
    pub(super) fn is_current(&self, topic: &TopicPlan, partition: u32, epoch: u64) -> bool {
        self.in_epoch(topic, partition, epoch).is_some()
    }

    /// The partition as it is now, unless it has left `epoch` or cannot be relied on.
    pub(super) fn in_epoch(
        &self,
        topic: &TopicPlan,
        partition: u32,
        epoch: u64,
    ) -> Option<&CopiedPartition> {
        self.0.get(topic)?.get(&partition)?.as_ref().filter(|copied| copied.epoch == epoch)
    }
}
