//! Assigns each group of messages to the queue of its partition. A message group waits here until
//! its topic's partition count is known. After the count changes, it also waits until the groups
//! that were assigned under the old count have been sent, so that messages with the same key stay
//! in order.

use std::collections::VecDeque;

use hashbrown::HashMap;

use super::pending_batches::PendingBatches;
use super::queue::{PartitionQueue, QueuedGroup};
use super::{Outside, QueueOptions, QueueScheduler};
use crate::fanout::admission::Disposition;
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::group::{Content, Target};
use crate::fanout::partition::{NOWHERE, PartitionRequest};
use crate::iggy_wire::BatchBuilder;
use crate::time::Millis;

#[derive(Debug, Default)]
pub(super) struct GroupPlacer {
    unplaced: HashMap<DestId, VecDeque<(QueuedGroup, Target)>>,
    /// For each destination, the partition count by which its message groups were last assigned to
    /// queues.
    partition_counts: HashMap<DestId, u32>,
    /// Messages with an out-of-range partition id, which the producer will drop or dead-letter.
    pub outside: Vec<Outside>,
    /// The number of messages with an out-of-range partition id that were held in a queue, until
    /// the producer takes the count.
    pub kept_outside: usize,
}

/// The destination whose message groups are being assigned to queues, and the state that this
/// changes.
pub(super) struct PlaceCtx<'a> {
    pub now: Millis,
    pub dest: DestId,
    pub destinations: &'a Destinations,
    pub options: &'a QueueOptions,
    pub scheduler: &'a mut QueueScheduler,
    pub pending_batches: &'a mut PendingBatches,
}

impl GroupPlacer {
    /// The message groups of a destination that are not assigned to a queue yet, oldest first.
    pub fn of(&self, dest: DestId) -> impl Iterator<Item = &QueuedGroup> {
        self.unplaced.get(&dest).into_iter().flatten().map(|(item, _)| item)
    }

    /// For each destination, its oldest message group that is not assigned to a queue yet. The
    /// destinations come in no particular order.
    pub fn heads(&self) -> impl Iterator<Item = (DestId, &QueuedGroup)> {
        self.unplaced.iter().filter_map(|(dest, groups)| Some((*dest, &groups.front()?.0)))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&QueuedGroup) -> bool) {
        for groups in self.unplaced.values_mut() {
            groups.retain(|(item, _)| keep(item));
        }
    }

    /// Takes a new message group. It goes to its queue at once if the topic's partition count is
    /// known and unchanged, and no earlier group waits.
    pub fn add(&mut self, cx: &mut PlaceCtx<'_>, item: QueuedGroup, target: Target) {
        cx.pending_batches.add(&item);
        if let Some(count) = cx.destinations.at(cx.dest).live_partitions()
            && self.partition_counts.get(&cx.dest) == Some(&count)
            && !self.unplaced.contains_key(&cx.dest)
            && !cx.scheduler.resized.contains(&cx.dest)
            && !is_removed_partition(&target, count)
        {
            return self.place(cx, count, item, target);
        }
        let groups = self.unplaced.entry(cx.dest).or_default();
        let at = groups.partition_point(|(other, _)| other.sequence <= item.sequence);
        groups.insert(at, (item, target));
        self.place_waiting(cx);
    }

    /// Moves a destination's waiting message groups to their queues, as far as their order allows.
    pub fn place_waiting(&mut self, cx: &mut PlaceCtx<'_>) {
        let (dest, is_hashed) = (cx.dest, !cx.options.by_id);
        let Some(count) = cx.destinations.at(dest).live_partitions() else { return };
        if self.partition_counts.insert(dest, count).is_some_and(|before| before != count)
            && is_hashed
        {
            self.handle_resize(cx, count);
        }
        loop {
            if cx.scheduler.resized.contains(&dest) {
                if cx.scheduler.of(dest).any(|queue| queue.is_active_among(count)) {
                    return;
                }
                if cx.scheduler.of(dest).all(PartitionQueue::is_empty) {
                    cx.scheduler.resized.remove(&dest);
                }
            }
            let Some((item, target)) = self.unplaced.get_mut(&dest).and_then(VecDeque::pop_front)
            else {
                self.unplaced.remove(&dest);
                return;
            };
            if is_hashed && is_removed_partition(&target, count) {
                cx.scheduler.resized.insert(dest);
            }
            self.place(cx, count, item, target);
        }
    }

    /// Handles a change of the partition count. The message groups whose partition was chosen by
    /// the old count are queued now, so that they are sent before any others.
    fn handle_resize(&mut self, cx: &mut PlaceCtx<'_>, count: u32) {
        let is_chosen =
            |(_, target): &mut (QueuedGroup, Target)| matches!(target, Target::Partition(_));
        while let Some((item, target)) =
            self.unplaced.get_mut(&cx.dest).and_then(|groups| groups.pop_front_if(is_chosen))
        {
            self.place(cx, count, item, target);
        }
        if !cx.scheduler.of(cx.dest).all(PartitionQueue::is_empty) {
            cx.scheduler.resized.insert(cx.dest);
        }
    }

    /// Queues a message group for a topic of `count` partitions, split by partition if necessary.
    fn place(&mut self, cx: &mut PlaceCtx<'_>, count: u32, item: QueuedGroup, target: Target) {
        let requests = match target {
            Target::Partition(partition) => return cx.push(partition, item),
            Target::Later(requests) => requests,
        };
        let turn = cx.destinations.at(cx.dest).turn;
        let partitions = requests.iter().map(|request| request.partition(count, turn));
        let keeps_outside = cx.options.outside == Disposition::Keep;
        if keeps_outside {
            self.kept_outside += partitions.clone().filter(|id| *id >= count).count();
        }
        let first = requests.first().unwrap_or(&PartitionRequest::Balanced);
        let is_uniform = requests.iter().all(|request| request == first);
        let first = first.partition(count, turn);
        let whole = match &item.content {
            Content::Batch(whole) if !(is_uniform && (first < count || keeps_outside)) => whole,
            _ => return cx.push(first, item),
        };
        let QueuedGroup { sequence, batch, .. } = item;
        cx.pending_batches.release(item.cost());
        let mut parts: Vec<(u32, BatchBuilder)> = Vec::new();
        for (message, partition) in whole.messages().zip(partitions) {
            if let Some((_, part)) = parts.iter_mut().find(|(other, _)| *other == partition) {
                part.push(message);
                continue;
            }
            let mut part = BatchBuilder::default();
            part.push(message);
            if partition < count || keeps_outside {
                parts.push((partition, part));
            } else {
                cx.pending_batches.hold(batch);
                self.outside.push(Outside { dest: cx.dest, message: part, sequence, batch });
            }
        }
        for (partition, part) in parts {
            let item = QueuedGroup { sequence, batch, content: Content::Batch(part) };
            cx.pending_batches.add(&item);
            cx.push(partition, item);
        }
        cx.pending_batches.finish(batch);
    }
}

impl PlaceCtx<'_> {
    fn push(&mut self, partition: u32, item: QueuedGroup) {
        self.scheduler.push(self.now, self.destinations, self.dest, partition, item);
    }
}

/// Whether the target is a partition that was removed when the topic shrank to `count` partitions.
fn is_removed_partition(target: &Target, count: u32) -> bool {
    matches!(target, Target::Partition(id) if *id >= count && *id != NOWHERE)
}
