//! Sends closed batches: one FIFO queue per destination partition, each with at most one send
//! outstanding (I2).
//!
//! ```text
//! submit ─▶ placer (topic not known yet) ─▶ queue: [head][ ][ ] ─▶ outstanding ─▶ acked
//!                                             └──◀── same ids ◀── failed ◀─┘
//! ```
//!
//! * A failed send is retried with the same ids, and no later group of its queue overtakes it.
//! * At most `concurrent` sends are outstanding. The oldest head goes first, so no queue starves.
//!   Destinations with recent failures get at most half of those sends.
//! * With `concurrent = 1`, no group overtakes the oldest one, even if that one is blocked.
//! * Small groups are merged into one send and large ones split, within the current size limits.
//! * Groups placed by an old partition count are sent before any is placed by the new count.
//! * A batch is complete when none of its groups remains ([`PartitionQueues::complete`]).

mod ledger;
mod options;
mod place;
mod queue;
mod scheduler;
mod split;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Range;

use self::ledger::Ledger;
pub use self::options::QueueOptions;
pub(crate) use self::options::SendBounds;
use self::place::{PlaceCtx, Placer};
use self::queue::{Confirmed, Item, Queue, Sealed};
use self::scheduler::Scheduler;
use super::admission::Reason;
use super::destinations::{DestId, Destinations};
use super::failure::{Again, Failure};
use super::group::{Content, Group, Target};
use super::partition::{NOWHERE, PartitionRequest};
use super::send_limit::{Resets, SendLimit};
use crate::iggy_wire::frame::MAX_REQUEST;
use crate::iggy_wire::{BatchBuilder, Relay};
use crate::time::Millis;

/// Identifies one partition queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueId(u32);

impl QueueId {
    /// Queues are numbered from 0 in the order of their first use.
    pub fn number(self) -> u32 {
        self.0
    }
}

/// A record to send.
#[derive(Clone, Debug)]
pub struct Send {
    /// The queue that expects the reply.
    pub lane: QueueId,
    /// The destination.
    pub dest: DestId,
    /// The partition.
    pub partition: u32,
    /// The record.
    pub relay: Relay,
    /// The destination has failed recently.
    pub suspect: bool,
}

/// The result of a confirmed send.
#[derive(Debug)]
pub struct Acked {
    /// The destination.
    pub dest: DestId,
    /// The partition.
    pub partition: u32,
    /// The number of messages confirmed.
    pub messages: u64,
    /// The size of their record.
    pub bytes: u64,
    /// The lowest expected offset and the confirmed one, if the destination reused an offset.
    pub lost_tail: Option<(u64, u64)>,
    /// The ack closed the circuit breaker.
    pub closed: bool,
    /// The record's buffer, for reuse.
    pub buffer: Option<Vec<u8>>,
}

/// A partition's offsets jumped ahead across a lost connection, as they do after a crash.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Jump {
    pub queue: QueueId,
    pub dest: DestId,
    pub partition: u32,
    /// The offset of the last message that was acked before the jump.
    pub last_acked: u64,
    pub acked_at: Millis,
    /// The offset that was confirmed next.
    pub next: u64,
}

/// A message that was taken out of its group because its partition id is out of range.
#[derive(Debug)]
pub struct Outside {
    /// The intended destination.
    pub dest: DestId,
    /// A batch of only this message.
    pub message: BatchBuilder,
    /// The order and the batch of its group.
    order: u64,
    batch: u64,
}

/// All partition queues of one feed.
#[derive(Debug)]
pub struct PartitionQueues {
    options: QueueOptions,
    pub(crate) bounds: SendBounds,
    placer: Placer,
    scheduler: Scheduler,
    ledger: Ledger,
    next_batch: u64,
    last_order: u64,
    outstanding: usize,
    /// Outstanding sends to destinations with recent failures.
    suspects: usize,
    /// No part of this batch or a later one has been sent.
    first_unsent: u64,
    drain_until: Option<Millis>,
    limit: SendLimit,
    /// A change of the limit for the log, and whether it is a warning.
    limit_notice: Option<(bool, String)>,
    disconnects: u64,
    /// The jump that the latest ack has shown.
    jump: Option<Jump>,
}

impl PartitionQueues {
    /// An empty set of queues.
    pub fn new(options: QueueOptions) -> PartitionQueues {
        let merged = options.most_together;
        PartitionQueues {
            options,
            bounds: SendBounds { merged, split: usize::MAX, window_factor: 1 },
            placer: Placer::default(),
            scheduler: Scheduler::new(options.by_id, options.concurrent == 1),
            ledger: Ledger::default(),
            next_batch: 0,
            last_order: 0,
            outstanding: 0,
            suspects: 0,
            first_unsent: 0,
            drain_until: None,
            limit: SendLimit::default(),
            limit_notice: None,
            disconnects: 0,
            jump: None,
        }
    }

    /// Takes the groups of a fully admitted batch. Returns the batch's number, counted from 0.
    pub fn submit(&mut self, now: Millis, table: &Destinations, groups: Vec<Group>) -> u64 {
        let batch = self.next_batch;
        self.next_batch += 1;
        for Group { dest, target, content } in groups {
            self.last_order += 1;
            let item = Item { order: self.last_order, batch, content };
            let (placer, mut cx) = self.placer(now, table, dest);
            placer.add(&mut cx, item, target);
        }
        batch
    }

    /// Queues the groups that waited for the lookup of a destination's topic.
    pub fn resolved(&mut self, now: Millis, table: &Destinations, dest: DestId) {
        self.refresh(now, table, dest);
    }

    /// Reschedules a destination's queues after a change to its breaker or its topic.
    pub fn refresh(&mut self, now: Millis, table: &Destinations, dest: DestId) {
        let (placer, mut cx) = self.placer(now, table, dest);
        placer.place_waiting(&mut cx);
        self.scheduler.schedule_dest(now, table, dest);
    }

    /// The next send that is due.
    pub fn next(&mut self, now: Millis, table: &mut Destinations) -> Option<Send> {
        self.scheduler.handle_timeout(now, table);
        if self.outstanding >= self.options.concurrent {
            return None;
        }
        let allows_suspect = self.suspects < (self.options.concurrent / 2).max(1);
        let below = self.first_unsendable(now);
        let (order, id, _) = self.scheduler.ready().find(|(_, _, queue)| {
            queue.next_batch().is_some_and(|batch| batch < below)
                && (allows_suspect || !table.at(queue.dest).is_suspect())
        })?;
        if self.is_ordered() && self.oldest().is_some_and(|(oldest, _)| oldest < order) {
            return None;
        }
        self.begin_send(now, table, id, below)
    }

    /// Handles the confirmation of a send. `None` if the queue has no send outstanding.
    pub fn acked(
        &mut self,
        now: Millis,
        table: &mut Destinations,
        id: QueueId,
        base_offset: u64,
    ) -> Option<Acked> {
        let sealed = self.end_send(id)?;
        let queue = self.scheduler.queue_mut(id)?;
        queue.reset_backoff();
        let messages = u64::from(sealed.relay.count());
        let (dest, partition, disconnects) = (queue.dest, queue.sent_to, self.disconnects);
        let end = base_offset.saturating_add(messages);
        let before = queue.confirmed.replace(Confirmed { partition, end, at: now, disconnects });
        let before = before.filter(|it| it.partition == partition);
        let lost_tail = before.filter(|it| base_offset < it.end).map(|it| (it.end, base_offset));
        // Without a lost connection there was no crash, and another producer took the offsets.
        if let Some(it) = before.filter(|it| base_offset > it.end && it.disconnects < disconnects) {
            let (last_acked, acked_at, next) = (it.end - 1, it.at, base_offset);
            self.jump = Some(Jump { queue: id, dest, partition, last_acked, acked_at, next });
        }
        let frame = frame_len(table, dest, &sealed);
        queue.resets.handle_ack(frame);
        if let Some(notice) = self.limit.handle_ack(frame) {
            self.limit_notice = Some(notice);
        }
        let closed = table.at_mut(dest).breaker.succeeded();
        self.ledger.release(sealed.cost);
        for batch in sealed.batches {
            self.ledger.finish(batch);
        }
        self.refresh(now, table, dest);
        let bytes = sealed.relay.len() as u64;
        let blob = sealed.relay.into_blob();
        let buffer = blob.is_unique().then(|| Vec::from(blob));
        Some(Acked { dest, partition, messages, bytes, lost_tail, closed, buffer })
    }

    /// Schedules the retry of a failed send. Returns the destination, and whether the failure
    /// opened its breaker.
    pub fn failed(
        &mut self,
        now: Millis,
        table: &mut Destinations,
        id: QueueId,
        failure: &Failure,
        rng: &mut fastrand::Rng,
    ) -> Option<(DestId, bool)> {
        let sealed = self.end_send(id)?;
        let queue = self.scheduler.queue_mut(id)?;
        let dest = queue.dest;
        let mut again = failure.again();
        if *failure == Failure::Lost {
            let frame = frame_len(table, dest, &sealed);
            queue.resets.handle_reset(frame, sealed.relay.count());
            self.limit.handle_reset(now, frame, &queue.resets);
            // Each attempt also resets the sends that share the connection.
            again = queue.resets.refused_message().map_or(again, |_| Again::Later);
        }
        queue.back_off(now, again, &self.options, rng);
        let released = queue.put_back(sealed, |batch| self.ledger.contains(batch));
        self.ledger.release(released);
        let opened = table.at_mut(dest).breaker.handle_failure(now, failure.counts());
        self.refresh(now, table, dest);
        Some((dest, opened))
    }

    /// The batch and the message count of each group in a queue's outstanding send.
    pub(crate) fn parts(&self, id: QueueId) -> Vec<(u64, u32)> {
        let sealed = self.scheduler.all()[id.0 as usize].sealed.iter();
        sealed.flat_map(|it| it.batches.iter().copied().zip(it.counts.iter().copied())).collect()
    }

    /// Takes back a send that was not made. The messages that `has` marks count as delivered.
    pub(crate) fn take_back(
        &mut self,
        now: Millis,
        table: &mut Destinations,
        id: QueueId,
        has: &[bool],
    ) {
        let sealed = self.end_send(id);
        let (Some(sealed), Some(queue)) = (sealed, self.scheduler.queue_mut(id)) else { return };
        let dest = queue.dest;
        split::omit(queue, &mut self.ledger, sealed, has, (now, &mut table.at_mut(dest).breaker));
        self.refresh(now, table, dest);
    }

    /// The destination accepts no connections, so the size of the lost sends was not at fault.
    pub(crate) fn handle_outage(&mut self) {
        self.limit.handle_outage();
        self.scheduler.iter_mut().for_each(|queue| queue.resets = Resets::default());
    }

    pub(crate) fn handle_disconnect(&mut self) {
        self.disconnects += 1;
    }

    pub(crate) fn take_jump(&mut self) -> Option<Jump> {
        self.jump.take()
    }

    pub(crate) fn send_limit(&self) -> &SendLimit {
        &self.limit
    }

    pub(crate) fn take_limit_notice(&mut self) -> Option<(bool, String)> {
        self.limit_notice.take()
    }

    /// Describes a message on which the destination closes the connection, if there is one.
    pub(crate) fn refused_message(&self, table: &Destinations) -> Option<String> {
        self.scheduler.all().iter().find_map(|queue| {
            let frame = queue.resets.refused_message()?;
            let id = queue.sealed.as_ref()?.relay.first_id()?;
            let (topic, partition) = (&table.at(queue.dest).topic, queue.partition);
            Some(format!(
                "the destination closes the connection on the message with id {id} for partition \
                 {partition} of {topic}, which needs a frame of {frame} bytes"
            ))
        })
    }

    /// Whether the groups of a destination were all placed by its current partition count.
    pub(crate) fn is_placed(&self, dest: DestId) -> bool {
        self.placer.of(dest).next().is_none() && !self.scheduler.resized.contains(&dest)
    }

    /// Messages whose partition id is out of range. Each keeps its batch incomplete until it is
    /// passed to [`PartitionQueues::settle_outside`].
    pub fn take_outside(&mut self) -> Vec<Outside> {
        std::mem::take(&mut self.placer.outside)
    }

    /// The number of such messages that were kept in a queue instead, since the last call.
    pub fn take_kept_outside(&mut self) -> usize {
        std::mem::take(&mut self.placer.kept_outside)
    }

    /// Drops a message of [`PartitionQueues::take_outside`], or queues `instead` in its place.
    pub fn settle_outside(
        &mut self,
        now: Millis,
        table: &Destinations,
        &Outside { order, batch, .. }: &Outside,
        instead: Option<(DestId, BatchBuilder)>,
    ) {
        if let Some((dest, message)) = instead.filter(|_| self.ledger.contains(batch)) {
            let item = Item { order, batch, content: Content::Batch(message) };
            let (placer, mut cx) = self.placer(now, table, dest);
            placer.add(&mut cx, item, Target::Later(vec![PartitionRequest::Balanced]));
        }
        self.ledger.finish(batch);
    }

    /// Every batch below this number is complete.
    pub fn complete(&self) -> u64 {
        self.ledger.oldest().unwrap_or(self.next_batch)
    }

    /// Every batch below this number has delivered its groups for this destination.
    pub fn delivered_below(&self, dest: DestId) -> u64 {
        let queued = self.scheduler.of(dest).filter_map(Queue::next_batch);
        let unplaced = self.placer.of(dest).next().map(|item| item.batch);
        let outside = self.placer.outside.iter().map(|message| message.batch);
        queued.chain(unplaced).chain(outside).fold(self.next_batch, u64::min)
    }

    /// The number of batches submitted, which is also the number of the next batch.
    pub fn batches(&self) -> u64 {
        self.next_batch
    }

    /// Whether any of these batches is incomplete.
    pub fn holds(&self, batches: Range<u64>) -> bool {
        self.ledger.contains_any(batches)
    }

    /// The destination of the queue with this [`QueueId::number`].
    pub fn dest(&self, number: u32) -> Option<DestId> {
        self.scheduler.all().get(number as usize).map(|queue| queue.dest)
    }

    /// The number of batches with a send outstanding.
    pub fn in_flight(&self) -> usize {
        let sending = self.scheduler.all().iter().filter(|queue| queue.outstanding);
        let batches = sending.flat_map(|queue| &queue.sealed).flat_map(|sealed| &sealed.batches);
        batches.collect::<BTreeSet<_>>().len()
    }

    /// The number of queues that could send now, counted up to `most`.
    pub(crate) fn ready_queues(&self, most: usize) -> usize {
        let free = self.options.concurrent.saturating_sub(self.outstanding);
        self.scheduler.ready().take(most.min(free)).count()
    }

    /// The number of outstanding sends.
    pub fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// Bytes held, overhead included.
    pub fn bytes(&self) -> usize {
        self.ledger.bytes()
    }

    /// Every batch is complete.
    pub fn is_empty(&self) -> bool {
        self.ledger.oldest().is_none()
    }

    /// When a pause ends and [`PartitionQueues::next`] should be called again.
    pub fn wake_at(&self) -> Option<Millis> {
        self.scheduler.next_timeout().filter(|_| !self.is_draining())
    }

    /// Whether a group of this destination waits to be sent or is outstanding.
    pub fn waits_for(&self, dest: DestId) -> bool {
        self.placer.of(dest).next().is_some() || self.scheduler.of(dest).any(Queue::is_active)
    }

    /// Whether a send to this destination is outstanding, or queued for a partition that exists.
    pub fn owes(&self, table: &Destinations, dest: DestId) -> bool {
        let count = table.at(dest).partitions().unwrap_or(0);
        self.scheduler.of(dest).any(|queue| {
            let has_target = queue.target(count, self.options.by_id).is_some();
            queue.outstanding || queue.next_order().is_some() && has_target
        })
    }

    /// The number of groups queued or outstanding for a destination, and their bytes.
    pub fn held_for(&self, dest: DestId) -> (u64, u64) {
        let queued = self.scheduler.of(dest).flat_map(|queue| {
            queue.sealed.iter().map(|sealed| sealed.cost).chain(queue.items.iter().map(Item::cost))
        });
        let costs = self.placer.of(dest).map(Item::cost).chain(queued);
        costs.fold((0, 0), |(groups, bytes), cost| (groups + 1, bytes + cost as u64))
    }

    /// A destination that the oldest batch waits for. The choice among several is deterministic.
    pub fn pinned_by(&self) -> Option<DestId> {
        let batch = self.ledger.oldest()?;
        if self.is_ordered() {
            return self.oldest().map(|(_, dest)| dest);
        }
        let holds = |queue: &&Queue| {
            queue.sealed.as_ref().is_some_and(|sealed| sealed.batches.contains(&batch))
                || queue.items.iter().any(|item| item.batch == batch)
        };
        let unplaced = self.placer.heads().filter(|(_, item)| item.batch == batch);
        let unplaced = unplaced.map(|(dest, _)| dest).min();
        unplaced.or_else(|| Some(self.scheduler.all().iter().find(holds)?.dest))
    }

    /// Why a queue of this destination is blocked, if no retry can unblock it.
    pub fn stuck(&self, table: &Destinations, dest: DestId) -> Option<Reason> {
        let count = table.at(dest).partitions().unwrap_or(NOWHERE);
        self.scheduler.of(dest).find_map(|queue| match queue.head()? {
            Content::Stone(reason) => Some(*reason),
            Content::Batch(_) if queue.target(count, self.options.by_id).is_some() => None,
            Content::Batch(_) => Some(Reason::PartitionIdOutOfRange),
        })
    }

    /// Abandons every batch up to and including `through`. An outstanding send may still arrive.
    pub fn abandon(&mut self, now: Millis, table: &Destinations, through: u64) {
        self.ledger.abandon(through);
        let mut released = 0;
        let mut keep = |item: &Item| {
            released += if item.batch > through { 0 } else { item.cost() };
            item.batch > through
        };
        self.placer.retain(&mut keep);
        for queue in self.scheduler.iter_mut() {
            queue.items.retain(&mut keep);
            if let Some(sealed) = queue.sealed.take_if(|_| !queue.outstanding) {
                self.ledger.release(queue.put_back(sealed, |batch| batch > through));
            }
        }
        self.ledger.release(released);
        self.scheduler.schedule_all(now, table);
        for dest in self.scheduler.resized.clone() {
            self.refresh(now, table, dest);
        }
    }

    /// Forgets the confirmed offsets of a recreated topic, whose offsets start again.
    pub fn forget_offsets(&mut self, dest: DestId) {
        for queue in self.scheduler.iter_mut().filter(|queue| queue.dest == dest) {
            queue.confirmed = None;
        }
    }

    /// Groups are sent in the order of their rows, across destinations.
    pub fn is_ordered(&self) -> bool {
        self.options.concurrent == 1
    }

    /// Begins an orderly stop; no send starts from `until` on. Only the first call has an effect.
    ///
    /// The position passes whole batches only, so the acked part of an incomplete batch is repeated
    /// at the next start. Partly sent batches are therefore finished. No other batch is begun, and
    /// no failed send is retried.
    pub fn drain(&mut self, until: Millis) {
        self.drain_until.get_or_insert(until);
    }

    /// An orderly stop has begun.
    pub fn is_draining(&self) -> bool {
        self.drain_until.is_some()
    }

    /// Part of a batch that the position has not passed was sent.
    pub fn is_half_done(&self) -> bool {
        self.complete() < self.first_unsent
    }

    /// A partly sent batch waits for this destination's topic, and the drain has time left.
    pub fn drain_needs(&self, now: Millis, dest: DestId) -> bool {
        self.drain_until.is_some_and(|until| now < until)
            && self.placer.of(dest).next().is_some_and(|first| first.batch < self.first_unsent)
    }

    /// Only batches below this number may be sent. A drain stops at the first batch that it cannot
    /// complete, because any further send would be repeated at the next start.
    fn first_unsendable(&self, now: Millis) -> u64 {
        let Some(until) = self.drain_until else { return u64::MAX };
        if now >= until {
            return 0;
        }
        let idle = self.scheduler.all().iter().filter(|queue| !queue.outstanding);
        let stuck = idle.filter(|queue| queue.sealed.is_some() || queue.ready.is_none());
        let unplaced = self.placer.heads().map(|(_, item)| item.batch);
        stuck.filter_map(Queue::next_batch).chain(unplaced).fold(self.first_unsent, u64::min)
    }

    /// The order and destination of the oldest unacked group, sendable or not.
    fn oldest(&self) -> Option<(u64, DestId)> {
        let unplaced = self.placer.heads().map(|(dest, item)| (item.order, dest));
        let queues = self.scheduler.all().iter();
        queues.filter_map(|queue| Some((queue.oldest()?, queue.dest))).chain(unplaced).min()
    }

    fn placer<'a>(
        &'a mut self,
        now: Millis,
        table: &'a Destinations,
        dest: DestId,
    ) -> (&'a mut Placer, PlaceCtx<'a>) {
        let PartitionQueues { placer, options, scheduler, ledger, .. } = self;
        (placer, PlaceCtx { now, dest, table, options, scheduler, ledger })
    }

    fn begin_send(
        &mut self,
        now: Millis,
        table: &mut Destinations,
        id: QueueId,
        below: u64,
    ) -> Option<Send> {
        let ordered = self.is_ordered();
        let queue = self.scheduler.queue_mut(id)?;
        let (dest, record) = (queue.dest, table.at_mut(queue.dest));
        let partition = queue.target(record.partitions()?, self.options.by_id)?;
        let most = record.most_record - (MAX_REQUEST - self.limit.poll(now));
        let most = if split::has_large_message(queue) { most } else { most.min(self.bounds.split) };
        if most < record.most_record {
            split::fit_head(queue, &mut self.ledger, most);
        }
        let sealed = queue.seal(self.bounds.merged.min(most), ordered, below)?;
        self.first_unsent = sealed.batches.iter().map(|n| n + 1).fold(self.first_unsent, u64::max);
        let (relay, suspect) = (sealed.relay.clone(), record.is_suspect());
        (queue.outstanding, queue.suspect, queue.sent_to) = (true, suspect, partition);
        self.outstanding += 1;
        self.suspects += usize::from(suspect);
        let suspect = suspect || queue.resets.refused_message().is_some();
        if record.breaker.begin_request(now) || self.scheduler.resized.contains(&dest) {
            self.refresh(now, table, dest);
        } else {
            self.scheduler.schedule(now, table, id);
        }
        Some(Send { lane: id, dest, partition, relay, suspect })
    }

    /// Takes the record of a queue's outstanding send, confirmed or not.
    fn end_send(&mut self, id: QueueId) -> Option<Sealed> {
        let queue = self.scheduler.queue_mut(id).filter(|queue| queue.outstanding)?;
        queue.outstanding = false;
        self.outstanding -= 1;
        self.suspects -= usize::from(queue.suspect);
        queue.sealed.take()
    }
}

/// The size of the frame that carries a record to this destination.
fn frame_len(table: &Destinations, dest: DestId, sealed: &Sealed) -> usize {
    MAX_REQUEST - table.at(dest).most_record + sealed.relay.len()
}
