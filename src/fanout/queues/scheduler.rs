//! Owns the partition queues, and tracks which of them can send now and which after a pause.

use std::collections::BTreeSet;

use hashbrown::HashMap;

use super::QueueId;
use super::queue::{PartitionQueue, QueuedGroup};
use crate::fanout::breaker::Permit;
use crate::fanout::destinations::{DestId, Destinations};
use crate::time::Millis;

#[derive(Debug, Default)]
pub(super) struct QueueScheduler {
    /// Whether messages name their partition by id. If so, a queue waits when its partition is
    /// removed, instead of sending to another.
    by_id: bool,
    /// Whether messages are sent in the order of their rows even across destinations
    /// (`max_concurrent_destinations = 1`).
    is_ordered: bool,
    queues: Vec<PartitionQueue>,
    by_partition: HashMap<(DestId, u32), QueueId>,
    by_dest: HashMap<DestId, Vec<QueueId>>,
    /// The queues that can send now, sorted by the sequence number of their first message group.
    ready: BTreeSet<(u64, QueueId)>,
    timers: BTreeSet<(Millis, QueueId)>,
    /// The destinations whose queues still hold message groups that were assigned by an earlier
    /// partition count.
    pub resized: BTreeSet<DestId>,
}

impl QueueScheduler {
    pub fn new(by_id: bool, is_ordered: bool) -> QueueScheduler {
        QueueScheduler { by_id, is_ordered, ..QueueScheduler::default() }
    }

    /// Every queue, indexed by [`QueueId::number`].
    pub fn all(&self) -> &[PartitionQueue] {
        &self.queues
    }

    /// The queue with this id. After changing it, the caller must call
    /// [`QueueScheduler::schedule`].
    pub fn queue_mut(&mut self, id: QueueId) -> Option<&mut PartitionQueue> {
        self.queues.get_mut(id.0 as usize)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut PartitionQueue> {
        self.queues.iter_mut()
    }

    pub fn of(&self, dest: DestId) -> impl Iterator<Item = &PartitionQueue> {
        self.by_dest.get(&dest).into_iter().flatten().map(|id| &self.queues[id.0 as usize])
    }

    /// The queues that can send now, oldest first, each with the sequence number of its first
    /// message group.
    pub fn ready(&self) -> impl Iterator<Item = (u64, QueueId, &PartitionQueue)> {
        self.ready.iter().map(|&(sequence, id)| (sequence, id, &self.queues[id.0 as usize]))
    }

    pub fn next_timeout(&self) -> Option<Millis> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub fn handle_timeout(&mut self, now: Millis, destinations: &Destinations) {
        while let Some(&(_, id)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.schedule(now, destinations, id);
        }
    }

    /// Adds a message group to the queue of a destination partition, which is created on first use.
    pub fn push(
        &mut self,
        now: Millis,
        destinations: &Destinations,
        dest: DestId,
        partition: u32,
        item: QueuedGroup,
    ) {
        let id = *self.by_partition.entry((dest, partition)).or_insert_with(|| {
            let id = QueueId(u32::try_from(self.queues.len()).unwrap_or(u32::MAX));
            self.queues.push(PartitionQueue::new(dest, partition));
            self.by_dest.entry(dest).or_default().push(id);
            id
        });
        // The message group usually belongs at the end of the queue. The exception is the dead
        // letter of a message whose partition does not exist: it is created later, and is sorted in
        // by the sequence number of the original message.
        let items = &mut self.queues[id.0 as usize].items;
        items.insert(items.partition_point(|other| other.sequence <= item.sequence), item);
        self.schedule(now, destinations, id);
    }

    pub fn schedule_dest(&mut self, now: Millis, destinations: &Destinations, dest: DestId) {
        let mut at = 0;
        while let Some(&id) = self.by_dest.get(&dest).and_then(|ids| ids.get(at)) {
            self.schedule(now, destinations, id);
            at += 1;
        }
    }

    pub fn schedule_all(&mut self, now: Millis, destinations: &Destinations) {
        for id in (0..).map(QueueId).take(self.queues.len()) {
            self.schedule(now, destinations, id);
        }
    }

    /// Decides when a queue sends next. The queue is marked as ready, gets a timer for its retry,
    /// or is left to wait for an event such as an ack or a topic lookup.
    pub fn schedule(&mut self, now: Millis, destinations: &Destinations, id: QueueId) {
        let next_send = self.next_send(now, destinations, &self.queues[id.0 as usize]);
        let queue = &mut self.queues[id.0 as usize];
        if let Some(sequence) = queue.ready.take() {
            self.ready.remove(&(sequence, id));
        }
        if let Some(at) = queue.timer.take() {
            self.timers.remove(&(at, id));
        }
        let Some((at, sequence)) = next_send else { return };
        if at <= now {
            queue.ready = Some(sequence);
            self.ready.insert((sequence, id));
        } else {
            queue.timer = Some(at);
            self.timers.insert((at, id));
        }
    }

    /// The earliest time at which a queue can send, and the sequence number of its first message
    /// group. Returns `None` if it must wait for an event.
    fn next_send(
        &self,
        now: Millis,
        destinations: &Destinations,
        queue: &PartitionQueue,
    ) -> Option<(Millis, u64)> {
        let entry = destinations.at(queue.dest);
        let sequence = queue.next_sequence().filter(|_| !queue.outstanding && !entry.is_held)?;
        let count = entry.live_partitions()?;
        if queue.target(count, self.by_id).is_none() || self.must_wait_for_sibling(queue, count) {
            return None;
        }
        let at = match entry.breaker.permit(now) {
            Permit::Yes => queue.not_before,
            // The circuit breaker allows one trial request. Wait for the retry delay anyway,
            // because the server's refusal was a temporary one, and an earlier trial would get the
            // same reply.
            Permit::Probe if queue.quick_retries > 0 => queue.not_before,
            Permit::Probe => now,
            Permit::At(until) => until,
            Permit::Wait => return None,
        };
        Some((at, sequence))
    }

    /// Whether a queue must wait for another one. After a topic shrinks to `count` partitions, two
    /// queues can send to the same partition. One then waits while the other has a send
    /// outstanding, or holds the older messages of a removed partition.
    fn must_wait_for_sibling(&self, queue: &PartitionQueue, count: u32) -> bool {
        // When order is kept across destinations, only the oldest message group is sent, so waiting
        // for a newer one would deadlock.
        if !self.resized.contains(&queue.dest) || self.is_ordered {
            return false;
        }
        let target = queue.target(count, self.by_id);
        self.of(queue.dest).any(|other| {
            let goes_first = queue.partition < count && other.is_active_among(count);
            other.partition != queue.partition
                && other.target(count, self.by_id) == target
                && (other.outstanding || goes_first)
        })
    }
}
