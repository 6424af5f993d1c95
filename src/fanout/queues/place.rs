//! Assigns each group of messages to the queue of its partition. A message group waits here until
//! its topic's partition count is known. After the count changes, it also waits until the groups
//! that were assigned under the old count have been sent, so that messages with the same key stay
//! in order.

use std::collections::VecDeque;

use hashbrown::HashMap;
use twox_hash::XxHash3_128;

use super::pending_batches::PendingBatches;
use super::queue::{PartitionQueue, QueuedMessageGroup};
use super::{Outside, QueueOptions, QueueScheduler};
use crate::fanout::admission::Disposition;
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::group::{Content, GroupTarget};
use crate::fanout::partition::{NOWHERE, PartitionRequest};
use crate::fanout::stamp::MessageStamp;
use crate::iggy_wire::BatchBuilder;
use crate::iggy_wire::assemble::copy_of;
use crate::time::Millis;

#[derive(Debug, Default)]
pub(super) struct PartitionAssigner {
    unassigned_by_destination: HashMap<DestId, VecDeque<(QueuedMessageGroup, GroupTarget)>>,
    /// For each destination, the partition count by which its message groups were last assigned to
    /// queues.
    last_used_partition_counts: HashMap<DestId, u32>,
    /// Messages with an out-of-range partition id, which the producer will drop or dead-letter.
    pub out_of_range_messages: Vec<Outside>,
    /// The number of messages with an out-of-range partition id that were held in a queue, until
    /// the producer takes the count.
    pub held_out_of_range_count: usize,
}

/// The destination whose message groups are being assigned to queues, and the state that this
/// changes.
pub(super) struct PartitionAssignCtx<'a> {
    pub now: Millis,
    pub dest: DestId,
    pub destinations: &'a Destinations,
    pub options: &'a QueueOptions,
    pub scheduler: &'a mut QueueScheduler,
    pub pending_batches: &'a mut PendingBatches,
}

impl PartitionAssigner {
    /// The message groups of a destination that are not assigned to a queue yet, oldest first.
    pub fn unassigned_for(&self, dest: DestId) -> impl Iterator<Item = &QueuedMessageGroup> {
        self.unassigned_by_destination.get(&dest).into_iter().flatten().map(|(item, _)| item)
    }

    /// For each destination, its oldest message group that is not assigned to a queue yet. The
    /// destinations come in no particular order.
    pub fn oldest_per_destination(&self) -> impl Iterator<Item = (DestId, &QueuedMessageGroup)> {
        self.unassigned_by_destination
            .iter()
            .filter_map(|(dest, groups)| Some((*dest, &groups.front()?.0)))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&QueuedMessageGroup) -> bool) {
        for groups in self.unassigned_by_destination.values_mut() {
            groups.retain(|(item, _)| keep(item));
        }
    }

    /// Takes a new message group. It goes to its queue at once if the topic's partition count is
    /// known and unchanged, and no earlier group waits.
    pub fn assign_or_hold(
        &mut self,
        cx: &mut PartitionAssignCtx<'_>,
        item: QueuedMessageGroup,
        target: GroupTarget,
    ) {
        cx.pending_batches.add_message_group(&item);
        if let Some(count) = cx.destinations.at(cx.dest).admitted_partition_count()
            && self.last_used_partition_counts.get(&cx.dest) == Some(&count)
            && !self.unassigned_by_destination.contains_key(&cx.dest)
            && !cx.scheduler.resized_destinations.contains(&cx.dest)
            && !is_removed_partition(&target, count)
        {
            return self.assign_to_partition_queues(cx, count, item, target);
        }
        let groups = self.unassigned_by_destination.entry(cx.dest).or_default();
        let at =
            groups.partition_point(|(other, _)| other.sequence_in_feed <= item.sequence_in_feed);
        groups.insert(at, (item, target));
        self.assign_waiting(cx);
    }

    /// Moves a destination's waiting message groups to their queues, as far as their order allows.
    pub fn assign_waiting(&mut self, cx: &mut PartitionAssignCtx<'_>) {
        let dest = cx.dest;
        let is_hashed = !cx.options.by_id;
        let Some(count) = cx.destinations.at(dest).admitted_partition_count() else { return };
        if self.last_used_partition_counts.insert(dest, count).is_some_and(|before| before != count)
            && is_hashed
        {
            self.handle_partition_count_change(cx, count);
        }
        loop {
            if cx.scheduler.resized_destinations.contains(&dest) {
                if cx
                    .scheduler
                    .queues_of_destination(dest)
                    .any(|queue| queue.is_active_with_partitions(count))
                {
                    return;
                }
                if cx.scheduler.queues_of_destination(dest).all(PartitionQueue::is_empty) {
                    cx.scheduler.resized_destinations.remove(&dest);
                }
            }
            let Some((item, target)) =
                self.unassigned_by_destination.get_mut(&dest).and_then(VecDeque::pop_front)
            else {
                self.unassigned_by_destination.remove(&dest);
                return;
            };
            if is_hashed && is_removed_partition(&target, count) {
                cx.scheduler.resized_destinations.insert(dest);
            }
            self.assign_to_partition_queues(cx, count, item, target);
        }
    }

    /// Handles a change of the partition count. The message groups whose partition was chosen by
    /// the old count are queued now, so that they are sent before any others.
    fn handle_partition_count_change(&mut self, cx: &mut PartitionAssignCtx<'_>, count: u32) {
        let is_chosen = |(_, target): &mut (QueuedMessageGroup, GroupTarget)| {
            matches!(target, GroupTarget::Partition(_))
        };
        while let Some((item, target)) = self
            .unassigned_by_destination
            .get_mut(&cx.dest)
            .and_then(|groups| groups.pop_front_if(is_chosen))
        {
            self.assign_to_partition_queues(cx, count, item, target);
        }
        if !cx.scheduler.queues_of_destination(cx.dest).all(PartitionQueue::is_empty) {
            cx.scheduler.resized_destinations.insert(cx.dest);
        }
    }

    /// Queues a message group for a topic of `count` partitions, split by partition if necessary.
    fn assign_to_partition_queues(
        &mut self,
        cx: &mut PartitionAssignCtx<'_>,
        count: u32,
        item: QueuedMessageGroup,
        target: GroupTarget,
    ) {
        let requests = match target {
            GroupTarget::Partition(partition) => {
                return cx.push_to_partition_queue(partition, item);
            }
            GroupTarget::Later(requests) => requests,
            GroupTarget::EveryPartition => return cx.copy_to_every_partition(count, item),
        };
        let turn = cx.destinations.at(cx.dest).turn;
        let partitions = requests.iter().map(|request| request.resolve_partition(count, turn));
        let keeps_outside = cx.options.outside == Disposition::Keep;
        if keeps_outside {
            self.held_out_of_range_count += partitions.clone().filter(|id| *id >= count).count();
        }
        let first = requests.first().unwrap_or(&PartitionRequest::Balanced);
        let is_uniform = requests.iter().all(|request| request == first);
        let first = first.resolve_partition(count, turn);
        let whole = match &item.content {
            Content::Batch(whole) if !(is_uniform && (first < count || keeps_outside)) => whole,
            _ => return cx.push_to_partition_queue(first, item),
        };
        let QueuedMessageGroup { sequence_in_feed: sequence, batch_number: batch, .. } = item;
        cx.pending_batches.release_bytes(item.memory_bytes());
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
                cx.pending_batches.add_undelivered_part(batch);
                self.out_of_range_messages.push(Outside {
                    dest: cx.dest,
                    message: part,
                    message_group_sequence: sequence,
                    batch_number: batch,
                });
            }
        }
        for (partition, part) in parts {
            let item = QueuedMessageGroup {
                sequence_in_feed: sequence,
                batch_number: batch,
                content: Content::Batch(part),
            };
            cx.pending_batches.add_message_group(&item);
            cx.push_to_partition_queue(partition, item);
        }
        cx.pending_batches.finish_one_part(batch);
    }
}

impl PartitionAssignCtx<'_> {
    /// Queues a copy of the message group for each of the topic's `count` partitions. The id and
    /// the stamp of a copy are mixed with its place, or consumers and `exactly_once` would take it
    /// for a duplicate of another copy. This formula for the id must never change.
    #[cold]
    fn copy_to_every_partition(&mut self, count: u32, item: QueuedMessageGroup) {
        let Content::Batch(original) = &item.content else {
            return self.push_to_partition_queue(0, item);
        };
        let QueuedMessageGroup { sequence_in_feed, batch_number, .. } = item;
        let topic = self.destinations.at(self.dest).topic.clone();
        for partition in 0..count {
            let place = format!("{}\0{}\0{partition}", topic.stream, topic.topic);
            let place = XxHash3_128::oneshot(place.as_bytes());
            let mut copy = BatchBuilder::default();
            for message in original.messages() {
                let mut headers = message.user_headers().to_vec();
                if let Some(stamp) = MessageStamp::read(&headers) {
                    let position = stamp.position.mixed(place);
                    MessageStamp { position, ..stamp }.write(&mut headers, 0);
                }
                let id = (message.id() ^ place).max(1);
                let body = copy_of(message.payload(), &headers);
                let added = copy.add(id, message.origin_timestamp(), usize::MAX, body);
                assert!(added.is_ok(), "a copy is as large as its original");
            }
            let content = Content::Batch(copy);
            let copy = QueuedMessageGroup { sequence_in_feed, batch_number, content };
            self.pending_batches.add_message_group(&copy);
            self.push_to_partition_queue(partition, copy);
        }
        self.pending_batches.release_bytes(item.memory_bytes());
        self.pending_batches.finish_one_part(batch_number);
    }

    fn push_to_partition_queue(&mut self, partition: u32, item: QueuedMessageGroup) {
        self.scheduler.push_message_group(self.now, self.destinations, self.dest, partition, item);
    }
}

/// Whether the target is a partition that was removed when the topic shrank to `count` partitions.
fn is_removed_partition(target: &GroupTarget, count: u32) -> bool {
    matches!(target, GroupTarget::Partition(id) if *id >= count && *id != NOWHERE)
}
