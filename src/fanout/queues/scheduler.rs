//! Owns the partition queues, and tracks which of them can send now and which after a pause.

use std::collections::BTreeSet;

use hashbrown::HashMap;

use super::QueueId;
use super::queue::{Item, Queue};
use crate::fanout::breaker::Permit;
use crate::fanout::destinations::{DestId, Destinations};
use crate::time::Millis;

#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// See [`super::QueueOptions::by_id`].
    by_id: bool,
    /// See [`super::PartitionQueues::is_ordered`].
    is_ordered: bool,
    queues: Vec<Queue>,
    by_partition: HashMap<(DestId, u32), QueueId>,
    by_dest: HashMap<DestId, Vec<QueueId>>,
    /// Queues that can send now, by the order of their first group.
    ready: BTreeSet<(u64, QueueId)>,
    timers: BTreeSet<(Millis, QueueId)>,
    /// Destinations whose queues hold groups that were placed by another partition count.
    pub resized: BTreeSet<DestId>,
}

impl Scheduler {
    pub fn new(by_id: bool, is_ordered: bool) -> Scheduler {
        Scheduler { by_id, is_ordered, ..Scheduler::default() }
    }

    /// Every queue, indexed by [`QueueId::number`].
    pub fn all(&self) -> &[Queue] {
        &self.queues
    }

    /// After a change, the caller must [`Scheduler::schedule`] the queue.
    pub fn queue_mut(&mut self, id: QueueId) -> Option<&mut Queue> {
        self.queues.get_mut(id.0 as usize)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Queue> {
        self.queues.iter_mut()
    }

    pub fn of(&self, dest: DestId) -> impl Iterator<Item = &Queue> {
        self.by_dest.get(&dest).into_iter().flatten().map(|id| &self.queues[id.0 as usize])
    }

    /// The queues that can send now, oldest first, each with the order of its first group.
    pub fn ready(&self) -> impl Iterator<Item = (u64, QueueId, &Queue)> {
        self.ready.iter().map(|&(order, id)| (order, id, &self.queues[id.0 as usize]))
    }

    pub fn next_timeout(&self) -> Option<Millis> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub fn handle_timeout(&mut self, now: Millis, table: &Destinations) {
        while let Some(&(_, id)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.schedule(now, table, id);
        }
    }

    /// Adds a group to the queue of a destination partition, which is created on first use.
    pub fn push(&mut self, now: Millis, table: &Destinations, to: (DestId, u32), item: Item) {
        let id = *self.by_partition.entry(to).or_insert_with(|| {
            let id = QueueId(u32::try_from(self.queues.len()).unwrap_or(u32::MAX));
            self.queues.push(Queue::new(to.0, to.1));
            self.by_dest.entry(to.0).or_default().push(id);
            id
        });
        // The group is the newest, unless it is a dead letter that was found late.
        let items = &mut self.queues[id.0 as usize].items;
        items.insert(items.partition_point(|other| other.order <= item.order), item);
        self.schedule(now, table, id);
    }

    pub fn schedule_dest(&mut self, now: Millis, table: &Destinations, dest: DestId) {
        let mut at = 0;
        while let Some(&id) = self.by_dest.get(&dest).and_then(|ids| ids.get(at)) {
            self.schedule(now, table, id);
            at += 1;
        }
    }

    pub fn schedule_all(&mut self, now: Millis, table: &Destinations) {
        for id in (0..).map(QueueId).take(self.queues.len()) {
            self.schedule(now, table, id);
        }
    }

    /// Marks a queue as ready, sets its timer, or leaves it to wait for an event.
    pub fn schedule(&mut self, now: Millis, table: &Destinations, id: QueueId) {
        let next_send = self.next_send(now, table, &self.queues[id.0 as usize]);
        let queue = &mut self.queues[id.0 as usize];
        if let Some(order) = queue.ready.take() {
            self.ready.remove(&(order, id));
        }
        if let Some(at) = queue.timer.take() {
            self.timers.remove(&(at, id));
        }
        let Some((at, order)) = next_send else { return };
        if at <= now {
            queue.ready = Some(order);
            self.ready.insert((order, id));
        } else {
            queue.timer = Some(at);
            self.timers.insert((at, id));
        }
    }

    /// When a queue can send, and the order of its first group.
    fn next_send(&self, now: Millis, table: &Destinations, queue: &Queue) -> Option<(Millis, u64)> {
        let record = table.at(queue.dest);
        let order = queue.next_order().filter(|_| !queue.outstanding && !record.is_held)?;
        let count = record.live_partitions()?;
        if queue.target(count, self.by_id).is_none() || self.must_yield(queue, count) {
            return None;
        }
        let at = match record.breaker.permit(now) {
            Permit::Yes => queue.not_before,
            // The server asked for a short pause, and an earlier probe would get the same reply.
            Permit::Probe if queue.pauses > 0 => queue.not_before,
            Permit::Probe => now,
            Permit::At(until) => until,
            Permit::Wait => return None,
        };
        Some((at, order))
    }

    /// After a topic shrinks to `count` partitions, two queues can share a target partition. A
    /// queue then waits for the other if that has a send outstanding or its partition is gone.
    fn must_yield(&self, queue: &Queue, count: u32) -> bool {
        // In ordered mode only the oldest group is sent, so waiting for a newer one would deadlock.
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
