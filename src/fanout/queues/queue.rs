//! The FIFO queue of one destination partition, and the record that it is sending.

use std::collections::VecDeque;
use std::time::Duration;

use super::QueueOptions;
use crate::commit::policy::{doubled, jittered};
use crate::fanout::destinations::DestId;
use crate::fanout::failure::Again;
use crate::fanout::group::Content;
use crate::fanout::partition::{NOWHERE, among};
use crate::fanout::send_limit::Resets;
use crate::iggy_wire::Relay;
use crate::time::Millis;

/// The bytes that are charged to the memory budget for the bookkeeping of each queued message
/// group.
const GROUP_COST: usize = 256;
/// The first delay before a send is retried after a failure that is expected to pass soon
/// ([`Again::Soon`]). It doubles up to [`SOON_LONGEST`].
const SOON_FIRST: Duration = Duration::from_millis(50);
pub(super) const SOON_LONGEST: Duration = Duration::from_secs(1);

/// A group of messages that waits in a partition queue.
#[derive(Debug)]
pub(super) struct QueuedGroup {
    /// The message group's sequence number within the feed, which gives the order of sends. The
    /// parts of a split group share it.
    pub sequence: u64,
    pub batch: u64,
    pub content: Content,
}

/// One or more message groups, merged into the record that is being sent or waits for its retry.
#[derive(Debug)]
pub(super) struct MergedRecord {
    pub sequence: u64,
    /// The batch number of each merged message group.
    pub batches: Vec<u64>,
    /// The message count of each merged message group.
    pub counts: Vec<u32>,
    pub relay: Relay,
    pub cost: usize,
}

/// The latest ack of a queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastAck {
    pub partition: u32,
    /// The offset that follows the last acked message.
    pub end: u64,
    pub at: Millis,
    /// The number of connections that the feed had lost at the time of the ack.
    pub disconnects: u64,
}

#[derive(Debug)]
pub(super) struct PartitionQueue {
    pub dest: DestId,
    pub partition: u32,
    pub items: VecDeque<QueuedGroup>,
    pub merged: Option<MergedRecord>,
    pub outstanding: bool,
    /// Whether the destination had failed recently when the outstanding send began.
    pub suspect: bool,
    pub not_before: Millis,
    failures: u32,
    /// The number of consecutive failures that were expected to pass soon ([`Again::Soon`]), and
    /// were therefore retried after a short delay.
    pub quick_retries: u32,
    pub resets: Resets,
    /// The partition of the latest send. It differs from `partition` if that one was removed from
    /// the topic, because the messages then go to one of the remaining partitions.
    pub last_sent_partition: u32,
    pub last_ack: Option<LastAck>,
    /// The queue's key in the scheduler's set of ready queues, if it is in that set.
    pub ready: Option<u64>,
    /// The queue's key in the scheduler's set of timers, if it waits for a retry.
    pub timer: Option<Millis>,
}

impl QueuedGroup {
    pub fn cost(&self) -> usize {
        GROUP_COST
            + match &self.content {
                Content::Batch(batch) => batch.capacity(),
                Content::Stone(_) => 0,
            }
    }
}

impl MergedRecord {
    /// Removes the leading message groups whose batches were abandoned, because they may contain
    /// the message that the destination refuses. Returns `None` if no group remains.
    fn without_abandoned(mut self, is_pending: impl Fn(u64) -> bool) -> Option<MergedRecord> {
        let abandoned = self.batches.iter().position(|batch| is_pending(*batch))?;
        let messages = self.counts.iter().take(abandoned).sum();
        if let Some(rest) = (messages > 0).then(|| self.relay.behind(messages)).flatten() {
            self.relay = rest;
            self.batches.drain(..abandoned);
            self.counts.drain(..abandoned);
        }
        Some(self)
    }
}

impl PartitionQueue {
    /// Keeps a failed send for its retry, without the message groups of abandoned batches. Returns
    /// the bytes that this frees.
    pub fn put_back(&mut self, merged: MergedRecord, is_pending: impl Fn(u64) -> bool) -> usize {
        let cost = merged.cost;
        if merged.batches.first().is_some_and(|batch| !is_pending(*batch)) {
            self.resets = Resets::default();
        }
        self.merged = merged.without_abandoned(is_pending);
        if self.merged.is_some() { 0 } else { cost }
    }

    /// Sets the earliest time for the retry of a failed send.
    pub fn back_off(
        &mut self,
        now: Millis,
        again: Again,
        options: &QueueOptions,
        rng: &mut fastrand::Rng,
    ) {
        self.not_before = match again {
            Again::Now => now,
            Again::Soon => {
                self.quick_retries = self.quick_retries.saturating_add(1);
                now + doubled(SOON_FIRST, SOON_LONGEST, self.quick_retries - 1)
            }
            Again::Looked | Again::Later => {
                self.quick_retries = 0;
                self.failures = self.failures.saturating_add(1);
                let wait = doubled(options.retry_first, options.retry_longest, self.failures - 1);
                now + jittered(wait, rng)
            }
        };
    }

    pub fn reset_backoff(&mut self) {
        self.failures = 0;
        self.quick_retries = 0;
        self.not_before = Millis(0);
    }

    pub fn new(dest: DestId, partition: u32) -> PartitionQueue {
        PartitionQueue {
            dest,
            partition,
            items: VecDeque::new(),
            merged: None,
            outstanding: false,
            suspect: false,
            not_before: Millis(0),
            failures: 0,
            quick_retries: 0,
            resets: Resets::default(),
            last_sent_partition: partition,
            last_ack: None,
            ready: None,
            timer: None,
        }
    }

    /// The sequence number of the first message group. It is `None` if the queue is empty or is
    /// blocked by a message that cannot be sent.
    pub fn next_sequence(&self) -> Option<u64> {
        if let Some(merged) = &self.merged {
            return Some(merged.sequence);
        }
        let item = self.items.front()?;
        matches!(item.content, Content::Batch(_)).then_some(item.sequence)
    }

    /// The sequence number of the first message group, even if that stands for a message that
    /// cannot be sent.
    pub fn oldest(&self) -> Option<u64> {
        self.next_sequence().or_else(|| Some(self.items.front()?.sequence))
    }

    /// The batch number of the first message group.
    pub fn next_batch(&self) -> Option<u64> {
        match &self.merged {
            Some(merged) => merged.batches.first().copied(),
            None => self.items.front().map(|item| item.batch),
        }
    }

    /// Whether the queue has a send outstanding, or a message group that can be sent.
    pub fn is_active(&self) -> bool {
        self.outstanding || self.next_sequence().is_some()
    }

    /// Like [`PartitionQueue::is_active`], but a waiting message group counts only if it has a
    /// partition to go to in a topic of `count` partitions.
    pub fn is_active_among(&self, count: u32) -> bool {
        self.outstanding || self.next_sequence().is_some() && self.target(count, false).is_some()
    }

    pub fn is_empty(&self) -> bool {
        !self.outstanding && self.merged.is_none() && self.items.is_empty()
    }

    /// The content of the first queued message group, or `None` if a merged record precedes it.
    pub fn head(&self) -> Option<&Content> {
        self.items.front().filter(|_| self.merged.is_none()).map(|item| &item.content)
    }

    /// The partition to send to, in a topic of `count` partitions. If the queue's own partition was
    /// removed, its messages move to one of the remaining ones, unless they chose it `by_id`.
    pub fn target(&self, count: u32, by_id: bool) -> Option<u32> {
        if self.partition < count {
            return Some(self.partition);
        }
        (!by_id && self.partition != NOWHERE).then(|| among(self.partition, count))
    }

    /// Returns the record to send. That is the one that awaits its retry, or else the first message
    /// group merged with the following ones, up to `max_bytes`. Groups of batch `below` or later
    /// stay queued. If `ordered`, only groups with consecutive sequence numbers are merged.
    pub fn next_record(
        &mut self,
        max_bytes: usize,
        ordered: bool,
        below: u64,
    ) -> Option<&MergedRecord> {
        if self.merged.is_none() {
            let mut cost = self.items.front()?.cost();
            let first =
                self.items.pop_front_if(|item| matches!(item.content, Content::Batch(_)))?;
            let (sequence, mut batches) = (first.sequence, vec![first.batch]);
            let Content::Batch(mut record) = first.content else { return None };
            let (mut last, mut counts) = (sequence, vec![record.count()]);
            while let Some(QueuedGroup { content: Content::Batch(next), batch, sequence }) =
                self.items.front()
                && *batch < below
                && (!ordered || *sequence <= last + 1)
                && record.append(next, max_bytes)
            {
                last = *sequence;
                batches.push(*batch);
                counts.push(next.count());
                cost += self.items.pop_front()?.cost();
            }
            let relay = record.seal()?;
            self.merged = Some(MergedRecord { sequence, batches, counts, relay, cost });
        }
        self.merged.as_ref()
    }
}
