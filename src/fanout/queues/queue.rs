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

/// Bookkeeping overhead of a queued group, in bytes.
const GROUP_COST: usize = 256;
/// The first and the longest pause after [`Again::Soon`].
const SOON_FIRST: Duration = Duration::from_millis(50);
pub(super) const SOON_LONGEST: Duration = Duration::from_secs(1);

/// A group in a queue.
#[derive(Debug)]
pub(super) struct Item {
    /// Increases from group to group. The parts of a split group share it.
    pub order: u64,
    pub batch: u64,
    pub content: Content,
}

/// Groups merged into one record, which is outstanding or waits for its retry.
#[derive(Debug)]
pub(super) struct Sealed {
    pub order: u64,
    /// The batch number of each group.
    pub batches: Vec<u64>,
    /// The message count of each group.
    pub counts: Vec<u32>,
    pub relay: Relay,
    pub cost: usize,
}

/// The latest ack of a queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Confirmed {
    pub partition: u32,
    /// The offset after its last message.
    pub end: u64,
    pub at: Millis,
    /// How many connections the feed had lost by then.
    pub disconnects: u64,
}

#[derive(Debug)]
pub(super) struct Queue {
    pub dest: DestId,
    pub partition: u32,
    pub items: VecDeque<Item>,
    pub sealed: Option<Sealed>,
    pub outstanding: bool,
    /// The destination had recent failures when the outstanding send began.
    pub suspect: bool,
    pub not_before: Millis,
    failures: u32,
    /// Consecutive [`Again::Soon`] failures.
    pub pauses: u32,
    pub resets: Resets,
    /// The partition of the latest send: see [`Queue::target`].
    pub sent_to: u32,
    pub confirmed: Option<Confirmed>,
    /// The queue's keys in the scheduler's ready set and timer set.
    pub ready: Option<u64>,
    pub timer: Option<Millis>,
}

impl Item {
    pub fn cost(&self) -> usize {
        GROUP_COST
            + match &self.content {
                Content::Batch(batch) => batch.capacity(),
                Content::Stone(_) => 0,
            }
    }
}

impl Sealed {
    /// Removes the leading groups of abandoned batches, because the message that the destination
    /// refuses may be among them. `None` if no group remains.
    fn without_abandoned(mut self, is_pending: impl Fn(u64) -> bool) -> Option<Sealed> {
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

impl Queue {
    /// Keeps the pending part of an unconfirmed send for a retry. Returns the bytes released.
    pub fn put_back(&mut self, sealed: Sealed, is_pending: impl Fn(u64) -> bool) -> usize {
        let cost = sealed.cost;
        if sealed.batches.first().is_some_and(|batch| !is_pending(*batch)) {
            self.resets = Resets::default();
        }
        self.sealed = sealed.without_abandoned(is_pending);
        if self.sealed.is_some() { 0 } else { cost }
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
                self.pauses = self.pauses.saturating_add(1);
                now + doubled(SOON_FIRST, SOON_LONGEST, self.pauses - 1)
            }
            Again::Looked | Again::Later => {
                (self.pauses, self.failures) = (0, self.failures.saturating_add(1));
                let wait = doubled(options.retry_first, options.retry_longest, self.failures - 1);
                now + jittered(wait, rng)
            }
        };
    }

    pub fn reset_backoff(&mut self) {
        (self.failures, self.pauses, self.not_before) = (0, 0, Millis(0));
    }

    pub fn new(dest: DestId, partition: u32) -> Queue {
        Queue {
            dest,
            partition,
            items: VecDeque::new(),
            sealed: None,
            outstanding: false,
            suspect: false,
            not_before: Millis(0),
            failures: 0,
            pauses: 0,
            resets: Resets::default(),
            sent_to: partition,
            confirmed: None,
            ready: None,
            timer: None,
        }
    }

    /// The order of the first group, if that group can be sent.
    pub fn next_order(&self) -> Option<u64> {
        if let Some(sealed) = &self.sealed {
            return Some(sealed.order);
        }
        let item = self.items.front()?;
        matches!(item.content, Content::Batch(_)).then_some(item.order)
    }

    /// The order of the first group, even if it is a blocker.
    pub fn oldest(&self) -> Option<u64> {
        self.next_order().or_else(|| Some(self.items.front()?.order))
    }

    /// The batch of the first group.
    pub fn next_batch(&self) -> Option<u64> {
        match &self.sealed {
            Some(sealed) => sealed.batches.first().copied(),
            None => self.items.front().map(|item| item.batch),
        }
    }

    /// A send is outstanding or possible.
    pub fn is_active(&self) -> bool {
        self.outstanding || self.next_order().is_some()
    }

    /// The same for a topic of `count` partitions with hashed keys.
    pub fn is_active_among(&self, count: u32) -> bool {
        self.outstanding || self.next_order().is_some() && self.target(count, false).is_some()
    }

    pub fn is_empty(&self) -> bool {
        !self.outstanding && self.sealed.is_none() && self.items.is_empty()
    }

    /// The first queued group, unless a sealed record precedes it.
    pub fn head(&self) -> Option<&Content> {
        self.items.front().filter(|_| self.sealed.is_none()).map(|item| &item.content)
    }

    /// The partition to send to among `count`. With hashed keys, all messages of a removed
    /// partition move to the same remaining one.
    pub fn target(&self, count: u32, by_id: bool) -> Option<u32> {
        if self.partition < count {
            return Some(self.partition);
        }
        (!by_id && self.partition != NOWHERE).then(|| among(self.partition, count))
    }

    /// The record to send: the retry, or the first group merged with those that fit after it.
    /// Batches from `below` on stay queued. If `ordered`, only consecutive groups are merged.
    pub fn seal(&mut self, max_bytes: usize, ordered: bool, below: u64) -> Option<&Sealed> {
        if self.sealed.is_none() {
            let mut cost = self.items.front()?.cost();
            let first =
                self.items.pop_front_if(|item| matches!(item.content, Content::Batch(_)))?;
            let (order, mut batches) = (first.order, vec![first.batch]);
            let Content::Batch(mut record) = first.content else { return None };
            let (mut last, mut counts) = (order, vec![record.count()]);
            while let Some(Item { content: Content::Batch(next), batch, order }) =
                self.items.front()
                && *batch < below
                && (!ordered || *order <= last + 1)
                && record.append(next, max_bytes)
            {
                last = *order;
                batches.push(*batch);
                counts.push(next.count());
                cost += self.items.pop_front()?.cost();
            }
            let relay = record.seal()?;
            self.sealed = Some(Sealed { order, batches, counts, relay, cost });
        }
        self.sealed.as_ref()
    }
}
