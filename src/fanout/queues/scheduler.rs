//! Owns the partition queues, and tracks which of them can send now and which after a pause.

use std::collections::BTreeSet;

use hashbrown::HashMap;

use super::QueueId;
use super::queue::{PartitionQueue, QueuedMessageGroup};
use crate::fanout::breaker::Permit;
use crate::fanout::destinations::{DestId, Destinations};
use crate::time::Millis;

#[derive(Debug, Default)]
pub(super) struct QueueScheduler {
    /// Whether messages name their partition by id. If so, a queue waits when its partition is
    /// removed, instead of sending to another.
    is_partitioned_by_id: bool,
    /// Whether messages are sent in the order of their rows even across destinations
    /// (`max_concurrent_destinations = 1`).
    keeps_global_order: bool,
    queues: Vec<PartitionQueue>,
    queue_by_partition: HashMap<(DestId, u32), QueueId>,
    queues_by_destination: HashMap<DestId, Vec<QueueId>>,
    /// The queues that can send now, sorted by the sequence number of their first message group.
    ready_queues: BTreeSet<(u64, QueueId)>,
    wake_timers: BTreeSet<(Millis, QueueId)>,
    /// The destinations whose queues still hold message groups that were assigned by an earlier
    /// partition count.
    pub resized_destinations: BTreeSet<DestId>,
}

impl QueueScheduler {
    pub fn new(by_id: bool, is_ordered: bool) -> QueueScheduler {
        QueueScheduler {
            is_partitioned_by_id: by_id,
            keeps_global_order: is_ordered,
            ..QueueScheduler::default()
        }
    }

    /// Every queue, indexed by [`QueueId::number`].
    pub fn all_queues(&self) -> &[PartitionQueue] {
        &self.queues
    }

    /// The queue with this id. After changing it, the caller must call
    /// [`QueueScheduler::reschedule_queue`].
    pub fn queue_mut(&mut self, id: QueueId) -> Option<&mut PartitionQueue> {
        self.queues.get_mut(id.0 as usize)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut PartitionQueue> {
        self.queues.iter_mut()
    }

    pub fn queues_of_destination(&self, dest: DestId) -> impl Iterator<Item = &PartitionQueue> {
        self.queues_by_destination
            .get(&dest)
            .into_iter()
            .flatten()
            .map(|id| &self.queues[id.0 as usize])
    }

    /// The queues that can send now, oldest first, each with the sequence number of its first
    /// message group.
    pub fn ready_queues(&self) -> impl Iterator<Item = (u64, QueueId, &PartitionQueue)> {
        self.ready_queues.iter().map(|&(sequence, id)| (sequence, id, &self.queues[id.0 as usize]))
    }

    pub fn next_timeout(&self) -> Option<Millis> {
        self.wake_timers.first().map(|(at, _)| *at)
    }

    pub fn handle_timeout(&mut self, now: Millis, destinations: &Destinations) {
        while let Some(&(_, id)) = self.wake_timers.first().filter(|(at, _)| *at <= now) {
            self.reschedule_queue(now, destinations, id);
        }
    }

    /// Adds a message group to the queue of a destination partition, which is created on first use.
    pub fn push_message_group(
        &mut self,
        now: Millis,
        destinations: &Destinations,
        dest: DestId,
        partition: u32,
        item: QueuedMessageGroup,
    ) {
        let id = *self.queue_by_partition.entry((dest, partition)).or_insert_with(|| {
            let id = QueueId(u32::try_from(self.queues.len()).unwrap_or(u32::MAX));
            self.queues.push(PartitionQueue::new(dest, partition));
            self.queues_by_destination.entry(dest).or_default().push(id);
            id
        });
        // The message group usually belongs at the end of the queue. The exception is the dead
        // letter of a message whose partition does not exist: it is created later, and is sorted in
        // by the sequence number of the original message.
        let items = &mut self.queues[id.0 as usize].message_groups;
        items.insert(
            items.partition_point(|other| other.sequence_in_feed <= item.sequence_in_feed),
            item,
        );
        self.reschedule_queue(now, destinations, id);
    }

    pub fn reschedule_destination(
        &mut self,
        now: Millis,
        destinations: &Destinations,
        dest: DestId,
    ) {
        let mut at = 0;
        while let Some(&id) = self.queues_by_destination.get(&dest).and_then(|ids| ids.get(at)) {
            self.reschedule_queue(now, destinations, id);
            at += 1;
        }
    }

    pub fn reschedule_all_queues(&mut self, now: Millis, destinations: &Destinations) {
        for id in (0..).map(QueueId).take(self.queues.len()) {
            self.reschedule_queue(now, destinations, id);
        }
    }

    /// Decides when a queue sends next. The queue is marked as ready, gets a timer for its retry,
    /// or is left to wait for an event such as an ack or a topic lookup.
    pub fn reschedule_queue(&mut self, now: Millis, destinations: &Destinations, id: QueueId) {
        let next_send =
            self.next_send_time_and_sequence(now, destinations, &self.queues[id.0 as usize]);
        let queue = &mut self.queues[id.0 as usize];
        if let Some(sequence) = queue.ready_set_key.take() {
            self.ready_queues.remove(&(sequence, id));
        }
        if let Some(at) = queue.scheduled_wake_at.take() {
            self.wake_timers.remove(&(at, id));
        }
        let Some((at, sequence)) = next_send else { return };
        if at <= now {
            queue.ready_set_key = Some(sequence);
            self.ready_queues.insert((sequence, id));
        } else {
            queue.scheduled_wake_at = Some(at);
            self.wake_timers.insert((at, id));
        }
    }

    /// The earliest time at which a queue can send, and the sequence number of its first message
    /// group. Returns `None` if it must wait for an event.
    fn next_send_time_and_sequence(
        &self,
        now: Millis,
        destinations: &Destinations,
        queue: &PartitionQueue,
    ) -> Option<(Millis, u64)> {
        let entry = destinations.at(queue.dest);
        let sequence = queue
            .next_sendable_sequence()
            .filter(|_| !queue.has_outstanding_send && !entry.is_held_by_exactly_once)?;
        let count = entry.admitted_partition_count()?;
        if queue.target_partition(count, self.is_partitioned_by_id).is_none()
            || self.must_wait_for_other_queue(queue, count)
        {
            return None;
        }
        let at = match entry.breaker.permit(now) {
            Permit::Yes => queue.retry_not_before,
            // The circuit breaker allows one trial request. Wait for the retry delay anyway,
            // because the server's refusal was a temporary one, and an earlier trial would get the
            // same reply.
            Permit::Probe if queue.consecutive_quick_retries > 0 => queue.retry_not_before,
            Permit::Probe => now,
            Permit::At(until) => until,
            Permit::Wait => return None,
        };
        Some((at, sequence))
    }

    /// Whether a queue must wait for another one. After a topic shrinks to `count` partitions, two
    /// queues can send to the same partition. One then waits while the other has a send
    /// outstanding, or holds the older messages of a removed partition.
    fn must_wait_for_other_queue(&self, queue: &PartitionQueue, count: u32) -> bool {
        // When order is kept across destinations, only the oldest message group is sent, so waiting
        // for a newer one would deadlock.
        if !self.resized_destinations.contains(&queue.dest) || self.keeps_global_order {
            return false;
        }
        let target = queue.target_partition(count, self.is_partitioned_by_id);
        self.queues_of_destination(queue.dest).any(|other| {
            let goes_first = queue.partition < count && other.is_active_with_partitions(count);
            other.partition != queue.partition
                && other.target_partition(count, self.is_partitioned_by_id) == target
                && (other.has_outstanding_send || goes_first)
        })
    }
}
