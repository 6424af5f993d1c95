//! Assigns groups to partition queues. A group waits here until its topic's partition count is
//! known. After the count changes, it also waits for the groups that were placed by the old count.

use std::collections::VecDeque;

use hashbrown::HashMap;

use super::ledger::Ledger;
use super::queue::{Item, Queue};
use super::{Outside, QueueOptions, Scheduler};
use crate::fanout::admission::Disposition;
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::group::{Content, Target};
use crate::fanout::partition::{NOWHERE, PartitionRequest};
use crate::iggy_wire::BatchBuilder;
use crate::time::Millis;

#[derive(Debug, Default)]
pub(super) struct Placer {
    unplaced: HashMap<DestId, VecDeque<(Item, Target)>>,
    /// The partition count that each destination's groups were last placed by.
    counts: HashMap<DestId, u32>,
    /// Output: messages with an out-of-range partition id, to drop or to dead-letter.
    pub outside: Vec<Outside>,
    /// Output: the number of such messages that wait in a queue instead.
    pub kept_outside: usize,
}

/// The destination whose groups are being placed, and the state that receives them.
pub(super) struct PlaceCtx<'a> {
    pub now: Millis,
    pub dest: DestId,
    pub table: &'a Destinations,
    pub options: &'a QueueOptions,
    pub scheduler: &'a mut Scheduler,
    pub ledger: &'a mut Ledger,
}

impl Placer {
    /// The unplaced groups of a destination, oldest first.
    pub fn of(&self, dest: DestId) -> impl Iterator<Item = &Item> {
        self.unplaced.get(&dest).into_iter().flatten().map(|(item, _)| item)
    }

    /// The oldest unplaced group of each destination, in no particular order.
    pub fn heads(&self) -> impl Iterator<Item = (DestId, &Item)> {
        self.unplaced.iter().filter_map(|(dest, groups)| Some((*dest, &groups.front()?.0)))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&Item) -> bool) {
        for groups in self.unplaced.values_mut() {
            groups.retain(|(item, _)| keep(item));
        }
    }

    /// Takes a new group. It is placed at once if the topic is unchanged and no group waits.
    pub fn add(&mut self, cx: &mut PlaceCtx<'_>, item: Item, target: Target) {
        cx.ledger.add(&item);
        if let Some(count) = cx.table.at(cx.dest).live_partitions()
            && self.counts.get(&cx.dest) == Some(&count)
            && !self.unplaced.contains_key(&cx.dest)
            && !cx.scheduler.resized.contains(&cx.dest)
            && !is_beyond(&target, count)
        {
            return self.place(cx, count, item, target);
        }
        let groups = self.unplaced.entry(cx.dest).or_default();
        let at = groups.partition_point(|(other, _)| other.order <= item.order);
        groups.insert(at, (item, target));
        self.place_waiting(cx);
    }

    /// Places the waiting groups that may be placed now.
    pub fn place_waiting(&mut self, cx: &mut PlaceCtx<'_>) {
        let (dest, is_hashed) = (cx.dest, !cx.options.by_id);
        let Some(count) = cx.table.at(dest).live_partitions() else { return };
        if self.counts.insert(dest, count).is_some_and(|before| before != count) && is_hashed {
            self.handle_resize(cx, count);
        }
        loop {
            if cx.scheduler.resized.contains(&dest) {
                if cx.scheduler.of(dest).any(|queue| queue.is_active_among(count)) {
                    return;
                }
                if cx.scheduler.of(dest).all(Queue::is_empty) {
                    cx.scheduler.resized.remove(&dest);
                }
            }
            let Some((item, target)) = self.unplaced.get_mut(&dest).and_then(VecDeque::pop_front)
            else {
                self.unplaced.remove(&dest);
                return;
            };
            if is_hashed && is_beyond(&target, count) {
                cx.scheduler.resized.insert(dest);
            }
            self.place(cx, count, item, target);
        }
    }

    /// Queues the groups whose partition was chosen by the old count, so that they are sent first.
    fn handle_resize(&mut self, cx: &mut PlaceCtx<'_>, count: u32) {
        let is_chosen = |(_, target): &mut (Item, Target)| matches!(target, Target::Partition(_));
        while let Some((item, target)) =
            self.unplaced.get_mut(&cx.dest).and_then(|groups| groups.pop_front_if(is_chosen))
        {
            self.place(cx, count, item, target);
        }
        if !cx.scheduler.of(cx.dest).all(Queue::is_empty) {
            cx.scheduler.resized.insert(cx.dest);
        }
    }

    /// Queues a group for a topic of `count` partitions, split by partition if necessary.
    fn place(&mut self, cx: &mut PlaceCtx<'_>, count: u32, item: Item, target: Target) {
        let requests = match target {
            Target::Partition(partition) => return cx.push(partition, item),
            Target::Later(requests) => requests,
        };
        let turn = cx.table.at(cx.dest).turn;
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
        let Item { order, batch, .. } = item;
        cx.ledger.release(item.cost());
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
                cx.ledger.hold(batch);
                self.outside.push(Outside { dest: cx.dest, message: part, order, batch });
            }
        }
        for (partition, part) in parts {
            let item = Item { order, batch, content: Content::Batch(part) };
            cx.ledger.add(&item);
            cx.push(partition, item);
        }
        cx.ledger.finish(batch);
    }
}

impl PlaceCtx<'_> {
    fn push(&mut self, partition: u32, item: Item) {
        self.scheduler.push(self.now, self.table, (self.dest, partition), item);
    }
}

/// Whether the partition was chosen when the topic had more than `count` partitions.
fn is_beyond(target: &Target, count: u32) -> bool {
    matches!(target, Target::Partition(id) if *id >= count && *id != NOWHERE)
}
