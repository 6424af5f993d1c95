//! The FIFO queue of one destination partition, and the record that it is sending.

use std::collections::VecDeque;
use std::time::Duration;

use super::QueueOptions;
use crate::commit::policy::{exponential_delay, shorten_by_jitter};
use crate::fanout::destinations::DestId;
use crate::fanout::failure::Again;
use crate::fanout::group::Content;
use crate::fanout::partition::{NOWHERE, among};
use crate::fanout::send_limit::Resets;
use crate::iggy_wire::Relay;
use crate::time::Millis;

/// The bytes that are charged to the memory budget for the bookkeeping of each queued message
/// group.
const MESSAGE_GROUP_OVERHEAD_BYTES: usize = 256;
/// The first delay before a send is retried after a failure that is expected to pass soon
/// ([`Again::Soon`]). It doubles up to [`MAX_QUICK_RETRY_DELAY`].
const FIRST_QUICK_RETRY_DELAY: Duration = Duration::from_millis(50);
pub(super) const MAX_QUICK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A group of messages that waits in a partition queue.
#[derive(Debug)]
pub(super) struct QueuedMessageGroup {
    /// The message group's sequence number within the feed, which gives the order of sends. The
    /// parts of a split group share it.
    pub sequence_in_feed: u64,
    pub batch_number: u64,
    pub content: Content,
}

/// One or more message groups, merged into the record that is being sent or waits for its retry.
#[derive(Debug)]
pub(super) struct MergedRecord {
    pub first_sequence_in_feed: u64,
    /// The batch number of each merged message group.
    pub batch_numbers: Vec<u64>,
    /// The message count of each merged message group.
    pub message_counts: Vec<u32>,
    pub encoded_record: Relay,
    pub memory_bytes: usize,
}

/// The latest ack of a queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastAck {
    pub partition: u32,
    /// The offset that follows the last acked message.
    pub end_offset: u64,
}

#[derive(Debug)]
pub(super) struct PartitionQueue {
    pub dest: DestId,
    pub partition: u32,
    pub message_groups: VecDeque<QueuedMessageGroup>,
    pub record_being_sent: Option<MergedRecord>,
    pub has_outstanding_send: bool,
    /// Whether the destination had failed recently when the outstanding send began.
    pub sent_to_failing_destination: bool,
    pub retry_not_before: Millis,
    consecutive_failures: u32,
    /// The number of consecutive failures that were expected to pass soon ([`Again::Soon`]), and
    /// were therefore retried after a short delay.
    pub consecutive_quick_retries: u32,
    pub connection_resets: Resets,
    /// The partition of the latest send. It differs from `partition` if that one was removed from
    /// the topic, because the messages then go to one of the remaining partitions.
    pub last_sent_partition: u32,
    pub last_ack: Option<LastAck>,
    /// The queue's key in the scheduler's set of ready queues, if it is in that set.
    pub ready_set_key: Option<u64>,
    /// The queue's key in the scheduler's set of timers, if it waits for a retry.
    pub scheduled_wake_at: Option<Millis>,
}

impl QueuedMessageGroup {
    pub fn memory_bytes(&self) -> usize {
        MESSAGE_GROUP_OVERHEAD_BYTES
            + match &self.content {
                Content::Batch(batch) => batch.capacity(),
                Content::Stone(_) => 0,
            }
    }
}

impl MergedRecord {
    /// Removes the leading message groups whose batches were abandoned, because they may contain
    /// the message that the destination refuses. Returns `None` if no group remains.
    fn without_abandoned_batches(
        mut self,
        is_pending: impl Fn(u64) -> bool,
    ) -> Option<MergedRecord> {
        let abandoned = self.batch_numbers.iter().position(|batch| is_pending(*batch))?;
        let messages = self.message_counts.iter().take(abandoned).sum();
        if let Some(rest) = (messages > 0).then(|| self.encoded_record.behind(messages)).flatten() {
            self.encoded_record = rest;
            self.batch_numbers.drain(..abandoned);
            self.message_counts.drain(..abandoned);
        }
        Some(self)
    }
}

impl PartitionQueue {
    /// Keeps a failed send for its retry, without the message groups of abandoned batches. Returns
    /// the bytes that this frees.
    pub fn keep_for_retry(
        &mut self,
        merged: MergedRecord,
        is_pending: impl Fn(u64) -> bool,
    ) -> usize {
        let cost = merged.memory_bytes;
        if merged.batch_numbers.first().is_some_and(|batch| !is_pending(*batch)) {
            self.connection_resets = Resets::default();
        }
        self.record_being_sent = merged.without_abandoned_batches(is_pending);
        if self.record_being_sent.is_some() { 0 } else { cost }
    }

    /// Sets the earliest time for the retry of a failed send.
    pub fn schedule_retry(
        &mut self,
        now: Millis,
        again: Again,
        options: &QueueOptions,
        rng: &mut fastrand::Rng,
    ) {
        self.retry_not_before = match again {
            Again::Now => now,
            Again::Soon => {
                self.consecutive_quick_retries = self.consecutive_quick_retries.saturating_add(1);
                now + exponential_delay(
                    FIRST_QUICK_RETRY_DELAY,
                    MAX_QUICK_RETRY_DELAY,
                    self.consecutive_quick_retries - 1,
                )
            }
            Again::Looked | Again::Later => {
                self.consecutive_quick_retries = 0;
                self.consecutive_failures = self.consecutive_failures.saturating_add(1);
                let earlier_failures = self.consecutive_failures - 1;
                let wait =
                    exponential_delay(options.retry_first, options.retry_longest, earlier_failures);
                now + shorten_by_jitter(wait, rng)
            }
        };
    }

    /// Whether the destination has failed the send twice, or once with a long pause before the
    /// retry. A lost connection or leader does not count.
    pub fn has_lasting_failure(&self, options: &QueueOptions) -> bool {
        match self.consecutive_failures {
            0 => false,
            1 => options.retry_first > MAX_QUICK_RETRY_DELAY,
            _ => true,
        }
    }

    pub fn reset_backoff(&mut self) {
        self.consecutive_failures = 0;
        self.consecutive_quick_retries = 0;
        self.retry_not_before = Millis(0);
    }

    pub fn new(dest: DestId, partition: u32) -> PartitionQueue {
        PartitionQueue {
            dest,
            partition,
            message_groups: VecDeque::new(),
            record_being_sent: None,
            has_outstanding_send: false,
            sent_to_failing_destination: false,
            retry_not_before: Millis(0),
            consecutive_failures: 0,
            consecutive_quick_retries: 0,
            connection_resets: Resets::default(),
            last_sent_partition: partition,
            last_ack: None,
            ready_set_key: None,
            scheduled_wake_at: None,
        }
    }

    /// The sequence number of the first message group. It is `None` if the queue is empty or is
    /// blocked by a message that cannot be sent.
    pub fn next_sendable_sequence(&self) -> Option<u64> {
        if let Some(merged) = &self.record_being_sent {
            return Some(merged.first_sequence_in_feed);
        }
        let item = self.message_groups.front()?;
        matches!(item.content, Content::Batch(_)).then_some(item.sequence_in_feed)
    }

    /// The sequence number of the first message group, even if that stands for a message that
    /// cannot be sent.
    pub fn oldest_sequence(&self) -> Option<u64> {
        self.next_sendable_sequence()
            .or_else(|| Some(self.message_groups.front()?.sequence_in_feed))
    }

    /// The batch number of the first message group.
    pub fn oldest_batch_number(&self) -> Option<u64> {
        match &self.record_being_sent {
            Some(merged) => merged.batch_numbers.first().copied(),
            None => self.message_groups.front().map(|item| item.batch_number),
        }
    }

    /// Whether the queue has a send outstanding, or a message group that can be sent.
    pub fn is_sending_or_sendable(&self) -> bool {
        self.has_outstanding_send || self.next_sendable_sequence().is_some()
    }

    /// Like [`PartitionQueue::is_sending_or_sendable`], but a waiting message group counts only if
    /// it has a partition to go to in a topic of `count` partitions.
    pub fn is_active_with_partitions(&self, count: u32) -> bool {
        self.has_outstanding_send
            || self.next_sendable_sequence().is_some()
                && self.target_partition(count, false).is_some()
    }

    pub fn is_empty(&self) -> bool {
        !self.has_outstanding_send
            && self.record_being_sent.is_none()
            && self.message_groups.is_empty()
    }

    /// The content of the first queued message group, or `None` if a merged record precedes it.
    pub fn first_queued_content(&self) -> Option<&Content> {
        self.message_groups
            .front()
            .filter(|_| self.record_being_sent.is_none())
            .map(|item| &item.content)
    }

    /// The partition to send to, in a topic of `count` partitions. If the queue's own partition was
    /// removed, its messages move to one of the remaining ones, unless they chose it `by_id`.
    pub fn target_partition(&self, count: u32, by_id: bool) -> Option<u32> {
        if self.partition < count {
            return Some(self.partition);
        }
        (!by_id && self.partition != NOWHERE).then(|| among(self.partition, count))
    }

    /// The length that a record of `len` bytes reaches with the queued message groups that fit into
    /// `max_bytes`. A buffer that grew step by step would take up to twice as much memory.
    fn merged_len(&self, mut len: usize, max_bytes: usize) -> usize {
        for group in &self.message_groups {
            let Content::Batch(next) = &group.content else { break };
            let merged = len + next.frames_len();
            if merged > max_bytes {
                break;
            }
            len = merged;
        }
        len
    }

    /// Returns the record to send. That is the one that awaits its retry, or else the first message
    /// group merged with the following ones, up to `max_bytes`. Groups of batch `below` or later
    /// stay queued. If `ordered`, only groups with consecutive sequence numbers are merged.
    pub fn prepare_next_record(
        &mut self,
        max_bytes: usize,
        ordered: bool,
        below: u64,
    ) -> Option<&MergedRecord> {
        if self.record_being_sent.is_none() {
            let mut cost = self.message_groups.front()?.memory_bytes();
            let first = self
                .message_groups
                .pop_front_if(|item| matches!(item.content, Content::Batch(_)))?;
            let sequence = first.sequence_in_feed;
            let mut batches = vec![first.batch_number];
            let Content::Batch(mut record) = first.content else { return None };
            if !ordered {
                record.reserve(self.merged_len(record.record_len(), max_bytes));
            }
            let mut last = sequence;
            let mut counts = vec![record.count()];
            while let Some(QueuedMessageGroup {
                content: Content::Batch(next),
                batch_number: batch,
                sequence_in_feed: sequence,
            }) = self.message_groups.front()
                && *batch < below
                && (!ordered || *sequence <= last + 1)
                && record.append(next, max_bytes)
            {
                last = *sequence;
                batches.push(*batch);
                counts.push(next.count());
                cost += self.message_groups.pop_front()?.memory_bytes();
            }
            let relay = record.seal()?;
            self.record_being_sent = Some(MergedRecord {
                first_sequence_in_feed: sequence,
                batch_numbers: batches,
                message_counts: counts,
                encoded_record: relay,
                memory_bytes: cost,
            });
        }
        self.record_being_sent.as_ref()
    }
}
