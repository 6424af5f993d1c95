//! Sends closed batches: one FIFO queue per destination partition, each with at most one send
//! outstanding (I2). A *group* here is a message group: the part of a batch for one partition.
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

mod drain;
mod pending_batches;
mod place;
mod queue;
mod scheduler;
mod split;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use self::pending_batches::PendingBatches;
use self::place::{PartitionAssignCtx, PartitionAssigner};
use self::queue::{LastAck, MergedRecord, PartitionQueue, QueuedMessageGroup};
use self::scheduler::QueueScheduler;
use super::dead_letter::partition_of_letter;
use super::destinations::{DestId, Destinations};
use super::failure::{Again, Failure};
use super::group::{Content, GroupTarget, MessageGroup};
use super::partition::{NOWHERE, PartitionRequest};
use super::send_limit::{Resets, SendLimit};
use crate::fanout::admission::Disposition;
use crate::iggy_wire::frame::MAX_REQUEST;
use crate::iggy_wire::{BatchBuilder, Relay};
use crate::status::delivery::Reason;
use crate::time::Millis;

/// Identifies one partition queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueId(u32);

impl QueueId {
    /// The queue's number. Queues are numbered from 0 in the order of their first use.
    pub fn number(self) -> u32 {
        self.0
    }
}

/// A record that is ready to be sent to one destination partition.
#[derive(Clone, Debug)]
pub struct Send {
    /// The queue to which the reply belongs.
    pub lane: QueueId,
    /// The destination's entry in the destination table.
    pub dest: DestId,
    /// The partition to send to.
    pub partition: u32,
    /// The encoded messages.
    pub relay: Relay,
    /// Whether the destination has failed recently, so that the send should get a connection of its
    /// own.
    pub suspect: bool,
}

/// The result of a confirmed send.
#[derive(Debug)]
pub struct Acked {
    /// The destination's entry in the destination table.
    pub dest: DestId,
    /// The partition that took the messages.
    pub partition: u32,
    /// The number of messages confirmed.
    pub messages: u64,
    /// The size of the confirmed record, in bytes.
    pub bytes: u64,
    /// Set if the destination assigned an offset twice and so has lost acked messages: the lowest
    /// offset that was expected, and the one that it confirmed.
    pub lost_tail: Option<(u64, u64)>,
    /// Whether this ack closed the destination's circuit breaker.
    pub closed: bool,
    /// The record's buffer, for reuse.
    pub buffer: Option<Vec<u8>>,
}

/// A message that was taken out of its message group because its partition id is out of range.
#[derive(Debug)]
pub struct Outside {
    /// The intended destination.
    pub dest: DestId,
    /// A record that contains only this message.
    pub message: BatchBuilder,
    /// The sequence number of the message group that the message came from.
    message_group_sequence: u64,
    /// The number of the message's batch.
    batch_number: u64,
}

/// All partition queues of one feed.
#[derive(Debug)]
pub struct PartitionQueues {
    options: QueueOptions,
    pub(crate) send_bounds: SendBounds,
    partition_assigner: PartitionAssigner,
    scheduler: QueueScheduler,
    pending_batches: PendingBatches,
    next_batch_number: u64,
    last_message_group_sequence: u64,
    outstanding: usize,
    /// The number of outstanding sends to destinations that failed recently.
    sends_to_failing_destinations: usize,
    /// The number of the first batch such that no part of it, or of any later batch, has been sent
    /// yet.
    first_unsent_batch: u64,
    /// The value of `first_unsent_batch` before the latest send was prepared.
    previous_first_unsent_batch: u64,
    drain_deadline: Option<Millis>,
    send_size_limit: SendLimit,
    /// A log line that says that the size limit of sends has changed, and whether it is a warning.
    send_limit_log_line: Option<(bool, String)>,
}

impl PartitionQueues {
    /// An empty set of queues.
    pub fn new(options: QueueOptions) -> PartitionQueues {
        let merged = options.most_together;
        PartitionQueues {
            options,
            send_bounds: SendBounds { max_merged_bytes: merged, split_above_bytes: usize::MAX },
            partition_assigner: PartitionAssigner::default(),
            scheduler: QueueScheduler::new(options.by_id, options.concurrent == 1),
            pending_batches: PendingBatches::default(),
            next_batch_number: 0,
            last_message_group_sequence: 0,
            outstanding: 0,
            sends_to_failing_destinations: 0,
            first_unsent_batch: 0,
            previous_first_unsent_batch: 0,
            drain_deadline: None,
            send_size_limit: SendLimit::default(),
            send_limit_log_line: None,
        }
    }

    /// Queues the message groups of a closed batch. Returns the batch's number, counted from 0.
    pub(crate) fn submit_batch(
        &mut self,
        now: Millis,
        destinations: &Destinations,
        groups: Vec<MessageGroup>,
    ) -> u64 {
        let batch = self.next_batch_number;
        self.next_batch_number += 1;
        for MessageGroup { dest, target, content } in groups {
            self.last_message_group_sequence += 1;
            let item = QueuedMessageGroup {
                sequence_in_feed: self.last_message_group_sequence,
                batch_number: batch,
                content,
            };
            let (placer, mut cx) = self.partition_assigner(now, destinations, dest);
            placer.assign_or_hold(&mut cx, item, target);
        }
        batch
    }

    /// Queues the message groups that waited for the lookup of a destination's topic.
    pub fn resolved(&mut self, now: Millis, destinations: &Destinations, dest: DestId) {
        self.refresh(now, destinations, dest);
    }

    /// Reschedules a destination's queues after its circuit breaker or its topic's metadata has
    /// changed.
    pub fn refresh(&mut self, now: Millis, destinations: &Destinations, dest: DestId) {
        let (placer, mut cx) = self.partition_assigner(now, destinations, dest);
        placer.assign_waiting(&mut cx);
        self.scheduler.reschedule_destination(now, destinations, dest);
    }

    /// Starts the next send that is due, and returns it.
    pub fn next(&mut self, now: Millis, destinations: &mut Destinations) -> Option<Send> {
        self.scheduler.handle_timeout(now, destinations);
        if self.outstanding >= self.options.concurrent {
            return None;
        }
        let allows_suspect =
            self.sends_to_failing_destinations < (self.options.concurrent / 2).max(1);
        let below = self.first_blocked_batch(now, destinations);
        let (sequence, id, _) = self.scheduler.ready_queues().find(|(_, _, queue)| {
            queue.oldest_batch_number().is_some_and(|batch| batch < below)
                && (allows_suspect || !destinations.at(queue.dest).is_suspect())
        })?;
        if self.is_ordered()
            && self.oldest_unacked_message_group().is_some_and(|(oldest, _)| oldest < sequence)
        {
            return None;
        }
        self.begin_send(now, destinations, id, below)
    }

    /// Handles the ack of a queue's outstanding send. Returns `None` if the queue has no such send.
    pub fn acked(
        &mut self,
        now: Millis,
        destinations: &mut Destinations,
        id: QueueId,
        base_offset: u64,
    ) -> Option<Acked> {
        let merged = self.end_send(id)?;
        let queue = self.scheduler.queue_mut(id)?;
        queue.reset_backoff();
        let messages = u64::from(merged.encoded_record.count());
        let dest = queue.dest;
        let partition = queue.last_sent_partition;
        let end_offset = base_offset.saturating_add(messages);
        let before = queue.last_ack.replace(LastAck { partition, end_offset });
        let before = before.filter(|last| last.partition == partition);
        let lost_tail = before
            .filter(|last| base_offset < last.end_offset)
            .map(|last| (last.end_offset, base_offset));
        let frame = send_request_len(destinations, dest, &merged);
        queue.connection_resets.handle_ack(frame);
        if let Some(notice) = self.send_size_limit.handle_ack(frame) {
            self.send_limit_log_line = Some(notice);
        }
        let closed = destinations.at_mut(dest).breaker.succeeded();
        self.pending_batches.release_bytes(merged.memory_bytes);
        for batch in merged.batch_numbers {
            self.pending_batches.finish_one_part(batch);
        }
        self.refresh(now, destinations, dest);
        let bytes = merged.encoded_record.len() as u64;
        let blob = merged.encoded_record.into_blob();
        let buffer = blob.is_unique().then(|| Vec::from(blob));
        Some(Acked { dest, partition, messages, bytes, lost_tail, closed, buffer })
    }

    /// Schedules the retry of a failed send. Returns the destination, and whether the failure
    /// opened its breaker.
    pub fn failed(
        &mut self,
        now: Millis,
        destinations: &mut Destinations,
        id: QueueId,
        failure: &Failure,
        rng: &mut fastrand::Rng,
    ) -> Option<(DestId, bool)> {
        let merged = self.end_send(id)?;
        let queue = self.scheduler.queue_mut(id)?;
        let dest = queue.dest;
        let mut again = failure.again();
        if *failure == Failure::Lost {
            let frame = send_request_len(destinations, dest, &merged);
            queue.connection_resets.handle_reset(frame, merged.encoded_record.count());
            self.send_size_limit.handle_reset(now, frame, &queue.connection_resets);
            // If the server closes the connection on this message, retry slowly, because each
            // attempt also fails the other sends on that connection.
            again = queue.connection_resets.refused_message().map_or(again, |_| Again::Later);
        }
        queue.schedule_retry(now, again, &self.options, rng);
        let released = queue.keep_for_retry(merged, |batch| self.pending_batches.contains(batch));
        self.pending_batches.release_bytes(released);
        let opened = destinations.at_mut(dest).breaker.handle_failure(now, failure.counts());
        self.refresh(now, destinations, dest);
        Some((dest, opened))
    }

    /// The batch and the message count of each message group in a queue's outstanding send.
    pub(crate) fn outstanding_batch_counts(&self, id: QueueId) -> Vec<(u64, u32)> {
        let merged = self.scheduler.all_queues()[id.0 as usize].record_being_sent.iter();
        merged
            .flat_map(|merged| {
                merged.batch_numbers.iter().copied().zip(merged.message_counts.iter().copied())
            })
            .collect()
    }

    /// Puts the latest send, which was prepared but not transmitted, back into its queue. The
    /// messages whose flag in `is_delivered` is set are left out and count as delivered, because
    /// `exactly_once` has found them at the destination.
    pub(crate) fn requeue_undelivered(
        &mut self,
        now: Millis,
        destinations: &mut Destinations,
        id: QueueId,
        is_delivered: &[bool],
    ) {
        let merged = self.end_send(id);
        let (Some(merged), Some(queue)) = (merged, self.scheduler.queue_mut(id)) else { return };
        self.first_unsent_batch = self.previous_first_unsent_batch;
        let dest = queue.dest;
        split::requeue_without_delivered(
            queue,
            &mut self.pending_batches,
            merged,
            is_delivered,
            now,
            &mut destinations.at_mut(dest).breaker,
        );
        self.refresh(now, destinations, dest);
    }

    /// Handles an outage of the destination. The outage explains the lost connections, so they no
    /// longer count as evidence that the sends exceeded the server's frame limit.
    pub(crate) fn handle_outage(&mut self) {
        self.send_size_limit.handle_outage();
        self.scheduler.iter_mut().for_each(|queue| queue.connection_resets = Resets::default());
    }

    /// The id of the first message in a queue's outstanding send.
    pub(crate) fn first_outstanding_id(&self, id: QueueId) -> Option<u128> {
        let queue = self.scheduler.all_queues().get(id.0 as usize)?;
        queue.record_being_sent.as_ref()?.encoded_record.first_id()
    }

    pub(crate) fn send_size_limit(&self) -> &SendLimit {
        &self.send_size_limit
    }

    pub(crate) fn take_send_limit_log_line(&mut self) -> Option<(bool, String)> {
        self.send_limit_log_line.take()
    }

    /// Describes, for status, a message that cannot be delivered because the destination closes the
    /// connection whenever it is sent.
    pub(crate) fn describe_refused_message(&self, destinations: &Destinations) -> Option<String> {
        self.scheduler.all_queues().iter().find_map(|queue| {
            let frame = queue.connection_resets.refused_message()?;
            let id = queue.record_being_sent.as_ref()?.encoded_record.first_id()?;
            let topic = &destinations.at(queue.dest).topic;
            let partition = queue.partition;
            Some(format!(
                "the destination closes the connection on the message with id {id} for partition \
                 {partition} of {topic:#}, which needs a frame of {frame} bytes"
            ))
        })
    }

    /// Whether all queued message groups of a destination were assigned to partitions by the
    /// topic's current partition count.
    pub(crate) fn uses_current_partition_count(&self, dest: DestId) -> bool {
        self.partition_assigner.unassigned_for(dest).next().is_none()
            && !self.scheduler.resized_destinations.contains(&dest)
    }

    /// Takes the messages whose partition id is out of range. Each keeps its batch incomplete until
    /// it is passed to [`PartitionQueues::settle_outside`].
    pub fn take_outside(&mut self) -> Vec<Outside> {
        std::mem::take(&mut self.partition_assigner.out_of_range_messages)
    }

    /// The number of messages with an out-of-range partition id that were held in a queue since the
    /// last call.
    pub fn take_kept_outside(&mut self) -> usize {
        std::mem::take(&mut self.partition_assigner.held_out_of_range_count)
    }

    /// Finishes a message from [`PartitionQueues::take_outside`]. It is dropped, or replaced by the
    /// dead letter `instead`.
    pub fn settle_outside(
        &mut self,
        now: Millis,
        destinations: &Destinations,
        &Outside { message_group_sequence: sequence, batch_number: batch, .. }: &Outside,
        instead: Option<(DestId, BatchBuilder)>,
    ) {
        if let Some((dest, message)) = instead.filter(|_| self.pending_batches.contains(batch)) {
            let item = QueuedMessageGroup {
                sequence_in_feed: sequence,
                batch_number: batch,
                content: Content::Batch(message),
            };
            let (placer, mut cx) = self.partition_assigner(now, destinations, dest);
            let request = partition_of_letter(PartitionRequest::Id(NOWHERE));
            placer.assign_or_hold(&mut cx, item, GroupTarget::Later(vec![request]));
        }
        self.pending_batches.finish_one_part(batch);
    }

    /// The number of the oldest incomplete batch. Every batch below it is completely delivered.
    pub fn complete(&self) -> u64 {
        self.pending_batches.oldest_batch_number().unwrap_or(self.next_batch_number)
    }

    /// The batch number below which all messages for this destination are delivered.
    pub fn delivered_below(&self, dest: DestId) -> u64 {
        let queued = self
            .scheduler
            .queues_of_destination(dest)
            .filter_map(PartitionQueue::oldest_batch_number);
        let unplaced =
            self.partition_assigner.unassigned_for(dest).next().map(|item| item.batch_number);
        let outside = self
            .partition_assigner
            .out_of_range_messages
            .iter()
            .map(|message| message.batch_number);
        queued.chain(unplaced).chain(outside).fold(self.next_batch_number, u64::min)
    }

    /// The number of batches submitted, which is also the number of the next batch.
    pub fn batches(&self) -> u64 {
        self.next_batch_number
    }

    /// Whether any of these batches is incomplete.
    pub fn holds(&self, batches: Range<u64>) -> bool {
        self.pending_batches.contains_any(batches)
    }

    /// The destination of the queue with this [`QueueId::number`].
    pub fn dest(&self, number: u32) -> Option<DestId> {
        self.scheduler.all_queues().get(number as usize).map(|queue| queue.dest)
    }

    /// The number of batches with a send outstanding.
    pub fn in_flight(&self) -> usize {
        let sending = self.scheduler.all_queues().iter().filter(|queue| queue.has_outstanding_send);
        let batches = sending
            .flat_map(|queue| &queue.record_being_sent)
            .flat_map(|merged| &merged.batch_numbers);
        batches.collect::<BTreeSet<_>>().len()
    }

    /// The number of queues that could send now, counted up to `most`.
    pub(crate) fn ready_queue_count(&self, most: usize) -> usize {
        let free = self.options.concurrent.saturating_sub(self.outstanding);
        self.scheduler.ready_queues().take(most.min(free)).count()
    }

    /// The number of outstanding sends.
    pub fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// The bytes that the queued and outstanding message groups occupy, including bookkeeping.
    pub fn bytes(&self) -> usize {
        self.pending_batches.charged_bytes()
    }

    /// Whether every submitted batch is complete.
    pub fn is_empty(&self) -> bool {
        self.pending_batches.oldest_batch_number().is_none()
    }

    /// The time at which a retry delay ends, and [`PartitionQueues::next`] should be called again.
    pub fn wake_at(&self) -> Option<Millis> {
        self.scheduler.next_timeout()
    }

    /// Whether a message group of this destination waits to be sent or is outstanding.
    pub fn waits_for(&self, dest: DestId) -> bool {
        self.partition_assigner.unassigned_for(dest).next().is_some()
            || self
                .scheduler
                .queues_of_destination(dest)
                .any(PartitionQueue::is_sending_or_sendable)
    }

    /// Whether a send to this destination is outstanding, or queued for a partition that exists.
    pub fn owes(&self, destinations: &Destinations, dest: DestId) -> bool {
        let count = destinations.at(dest).partitions().unwrap_or(0);
        self.scheduler.queues_of_destination(dest).any(|queue| {
            let has_target = queue.target_partition(count, self.options.by_id).is_some();
            queue.has_outstanding_send || queue.next_sendable_sequence().is_some() && has_target
        })
    }

    /// The number of message groups queued or outstanding for a destination, and their bytes.
    pub fn held_for(&self, dest: DestId) -> (u64, u64) {
        let queued = self.scheduler.queues_of_destination(dest).flat_map(|queue| {
            queue
                .record_being_sent
                .iter()
                .map(|merged| merged.memory_bytes)
                .chain(queue.message_groups.iter().map(QueuedMessageGroup::memory_bytes))
        });
        let costs = self
            .partition_assigner
            .unassigned_for(dest)
            .map(QueuedMessageGroup::memory_bytes)
            .chain(queued);
        costs.fold((0, 0), |(groups, bytes), cost| (groups + 1, bytes + cost as u64))
    }

    /// A destination that the oldest batch waits for. The choice among several is deterministic.
    pub fn pinned_by(&self) -> Option<DestId> {
        let batch = self.pending_batches.oldest_batch_number()?;
        if self.is_ordered() {
            return self.oldest_unacked_message_group().map(|(_, dest)| dest);
        }
        let holds = |queue: &&PartitionQueue| {
            queue
                .record_being_sent
                .as_ref()
                .is_some_and(|merged| merged.batch_numbers.contains(&batch))
                || queue.message_groups.iter().any(|item| item.batch_number == batch)
        };
        let unplaced = self
            .partition_assigner
            .oldest_per_destination()
            .filter(|(_, item)| item.batch_number == batch);
        let unplaced = unplaced.map(|(dest, _)| dest).min();
        unplaced.or_else(|| Some(self.scheduler.all_queues().iter().find(holds)?.dest))
    }

    /// Why a queue of this destination is blocked, if no retry can unblock it.
    pub fn stuck(&self, destinations: &Destinations, dest: DestId) -> Option<Reason> {
        let count = destinations.at(dest).partitions().unwrap_or(NOWHERE);
        self.scheduler.queues_of_destination(dest).find_map(|queue| {
            match queue.first_queued_content()? {
                Content::Stone(reason) => Some(*reason),
                Content::Batch(_)
                    if queue.target_partition(count, self.options.by_id).is_some() =>
                {
                    None
                }
                Content::Batch(_) => Some(Reason::PartitionIdOutOfRange),
            }
        })
    }

    /// Gives up delivering every batch up to and including the number `through`. A send that is
    /// already outstanding may still reach the destination.
    pub fn abandon(&mut self, now: Millis, destinations: &Destinations, through: u64) {
        self.pending_batches.abandon_through(through);
        let mut released = 0;
        let mut keep = |item: &QueuedMessageGroup| {
            released += if item.batch_number > through { 0 } else { item.memory_bytes() };
            item.batch_number > through
        };
        self.partition_assigner.retain(&mut keep);
        for queue in self.scheduler.iter_mut() {
            queue.message_groups.retain(&mut keep);
            if let Some(merged) = queue.record_being_sent.take_if(|_| !queue.has_outstanding_send) {
                self.pending_batches
                    .release_bytes(queue.keep_for_retry(merged, |batch| batch > through));
            }
        }
        self.pending_batches.release_bytes(released);
        self.scheduler.reschedule_all_queues(now, destinations);
        for dest in self.scheduler.resized_destinations.clone() {
            self.refresh(now, destinations, dest);
        }
    }

    /// Forgets the confirmed offsets of a recreated topic, whose offsets start again.
    pub fn forget_offsets(&mut self, dest: DestId) {
        for queue in self.scheduler.iter_mut().filter(|queue| queue.dest == dest) {
            queue.last_ack = None;
        }
    }

    /// Whether message groups are sent in the order of their rows even across destinations
    /// (`max_concurrent_destinations = 1`).
    pub fn is_ordered(&self) -> bool {
        self.options.concurrent == 1
    }

    /// The sequence number and destination of the oldest unacked message group, whether or not it
    /// can be sent.
    fn oldest_unacked_message_group(&self) -> Option<(u64, DestId)> {
        let unplaced = self
            .partition_assigner
            .oldest_per_destination()
            .map(|(dest, item)| (item.sequence_in_feed, dest));
        let queues = self.scheduler.all_queues().iter();
        queues
            .filter_map(|queue| Some((queue.oldest_sequence()?, queue.dest)))
            .chain(unplaced)
            .min()
    }

    fn partition_assigner<'a>(
        &'a mut self,
        now: Millis,
        destinations: &'a Destinations,
        dest: DestId,
    ) -> (&'a mut PartitionAssigner, PartitionAssignCtx<'a>) {
        let PartitionQueues {
            partition_assigner: placer, options, scheduler, pending_batches, ..
        } = self;
        (
            placer,
            PartitionAssignCtx { now, dest, destinations, options, scheduler, pending_batches },
        )
    }

    fn begin_send(
        &mut self,
        now: Millis,
        destinations: &mut Destinations,
        id: QueueId,
        below: u64,
    ) -> Option<Send> {
        let ordered = self.is_ordered();
        let queue = self.scheduler.queue_mut(id)?;
        let dest = queue.dest;
        let entry = destinations.at_mut(queue.dest);
        let partition = queue.target_partition(entry.partitions()?, self.options.by_id)?;
        let most = entry.most_record - (MAX_REQUEST - self.send_size_limit.poll(now));
        let most = if split::has_large_message(queue) {
            most
        } else {
            most.min(self.send_bounds.split_above_bytes)
        };
        if most < entry.most_record {
            split::split_head_to_fit(queue, &mut self.pending_batches, most);
        }
        let max_bytes = self.send_bounds.max_merged_bytes.min(most);
        let merged = queue.prepare_next_record(max_bytes, ordered, below)?;
        self.previous_first_unsent_batch = self.first_unsent_batch;
        self.first_unsent_batch =
            merged.batch_numbers.iter().map(|n| n + 1).fold(self.first_unsent_batch, u64::max);
        let relay = merged.encoded_record.clone();
        let suspect = entry.is_suspect();
        queue.has_outstanding_send = true;
        queue.sent_to_failing_destination = suspect;
        queue.last_sent_partition = partition;
        self.outstanding += 1;
        self.sends_to_failing_destinations += usize::from(suspect);
        let suspect = suspect || queue.connection_resets.refused_message().is_some();
        if entry.breaker.begin_request(now) || self.scheduler.resized_destinations.contains(&dest) {
            self.refresh(now, destinations, dest);
        } else {
            self.scheduler.reschedule_queue(now, destinations, id);
        }
        Some(Send { lane: id, dest, partition, relay, suspect })
    }

    /// Marks a queue's outstanding send as finished, successfully or not, and takes its record.
    fn end_send(&mut self, id: QueueId) -> Option<MergedRecord> {
        let queue = self.scheduler.queue_mut(id).filter(|queue| queue.has_outstanding_send)?;
        queue.has_outstanding_send = false;
        self.outstanding -= 1;
        self.sends_to_failing_destinations -= usize::from(queue.sent_to_failing_destination);
        queue.record_being_sent.take()
    }
}

/// The size of the frame that carries a record to this destination.
fn send_request_len(destinations: &Destinations, dest: DestId, merged: &MergedRecord) -> usize {
    MAX_REQUEST - destinations.at(dest).most_record + merged.encoded_record.len()
}

/// The limits and policies of the queues.
#[derive(Clone, Copy, Debug)]
pub struct QueueOptions {
    /// The maximum number of outstanding sends.
    pub concurrent: usize,
    /// The delay before the first retry of a failed send.
    pub retry_first: Duration,
    /// The longest delay between two retries.
    pub retry_longest: Duration,
    /// The initial limit, in bytes, up to which queued message groups are merged into one send.
    pub most_together: usize,
    /// The policy for a message whose partition id is out of range.
    pub outside: Disposition,
    /// Whether messages name their partition by id. If so, a queue waits when its partition
    /// disappears, instead of sending to another.
    pub by_id: bool,
}

/// The size limits of sends, which adapt to the measured ack times.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendBounds {
    /// Queued message groups are merged into one send of up to this many bytes.
    pub max_merged_bytes: usize,
    /// A message group of more than this many bytes is split into several sends.
    pub split_above_bytes: usize,
}
