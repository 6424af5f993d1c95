//! One destination partition's FIFO and what is on its way from it.

use std::collections::VecDeque;

use crate::fanout::destinations::DestId;
use crate::fanout::group::{Content, Target};
use crate::fanout::partition::{NOWHERE, among};
use crate::iggy_wire::Relay;
use crate::time::Millis;

/// What a queued group costs besides its messages, bytes.
pub(super) const GROUP_COST: usize = 256;

/// A group in a queue.
#[derive(Debug)]
pub(super) struct Item {
    /// Counts up over all groups; the parts of one that was split share it.
    pub(super) order: u64,
    pub(super) batch: u64,
    pub(super) content: Content,
}

/// A group whose topic is not known yet.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) item: Item,
    pub(super) target: Target,
}

impl Waiting {
    /// It was chosen among more partitions than these.
    pub(super) fn is_beyond(&self, count: u32) -> bool {
        let is_beyond = |partition: u32| partition >= count && partition != NOWHERE;
        matches!(self.target, Target::Partition(partition) if is_beyond(partition))
    }
}

/// What is on its way, or was and goes again.
#[derive(Debug)]
pub(super) struct Sealed {
    pub(super) order: u64,
    /// The batch of each group in it,
    pub(super) batches: Vec<u64>,
    /// and its messages.
    counts: Vec<u32>,
    pub(super) relay: Relay,
    pub(super) cost: usize,
}

/// One lane.
#[derive(Debug)]
pub(super) struct Queue {
    pub(super) dest: DestId,
    pub(super) partition: u32,
    pub(super) queue: VecDeque<Item>,
    pub(super) sealed: Option<Sealed>,
    pub(super) outstanding: bool,
    /// Its destination had failed when it was sent.
    pub(super) suspect: bool,
    pub(super) not_before: Millis,
    pub(super) failures: u32,
    pub(super) pauses: u32,
    /// Behind the last confirmed message.
    pub(super) confirmed_end: Option<u64>,
    /// Its place among the ready ones.
    pub(super) ready: Option<u64>,
    pub(super) timer: Option<Millis>,
}

impl Item {
    /// Bytes it takes.
    pub(super) fn cost(&self) -> usize {
        GROUP_COST
            + match &self.content {
                Content::Batch(batch) => batch.capacity(),
                Content::Stone(_) => 0,
            }
    }
}

impl Sealed {
    /// Without the groups in front whose batches are not owed any more: the message that the
    /// destination does not take may be among them. `None` if nothing is left.
    fn owed(mut self, is_owed: impl Fn(u64) -> bool) -> Option<Sealed> {
        let gone = self.batches.iter().position(|batch| is_owed(*batch))?;
        let messages = self.counts.iter().take(gone).sum();
        if let Some(rest) = (messages > 0).then(|| self.relay.behind(messages)).flatten() {
            self.relay = rest;
            self.batches.drain(..gone);
            self.counts.drain(..gone);
        }
        Some(self)
    }
}

impl Queue {
    /// What is still owed of a send that is not out goes next. Gives the bytes that are let go.
    pub(super) fn put_back(&mut self, sealed: Sealed, is_owed: impl Fn(u64) -> bool) -> usize {
        let cost = sealed.cost;
        self.sealed = sealed.owed(is_owed);
        if self.sealed.is_some() { 0 } else { cost }
    }

    pub(super) fn new(dest: DestId, partition: u32) -> Queue {
        Queue {
            dest,
            partition,
            queue: VecDeque::new(),
            sealed: None,
            outstanding: false,
            suspect: false,
            not_before: Millis(0),
            failures: 0,
            pauses: 0,
            confirmed_end: None,
            ready: None,
            timer: None,
        }
    }

    /// The order of what goes next, unless that cannot be sent.
    pub(super) fn next_order(&self) -> Option<u64> {
        if let Some(sealed) = &self.sealed {
            return Some(sealed.order);
        }
        let item = self.queue.front()?;
        matches!(item.content, Content::Batch(_)).then_some(item.order)
    }

    /// The order of what comes first in it.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.next_order().or_else(|| Some(self.queue.front()?.order))
    }

    /// The batch of what comes first in it.
    pub(super) fn next_batch(&self) -> Option<u64> {
        match &self.sealed {
            Some(sealed) => sealed.batches.first().copied(),
            None => self.queue.front().map(|item| item.batch),
        }
    }

    /// Something of it is on its way or can be sent.
    pub(super) fn moves(&self) -> bool {
        self.outstanding || self.next_order().is_some()
    }

    /// The same where the topic has so many partitions and keys are hashed.
    pub(super) fn moves_among(&self, count: u32) -> bool {
        self.outstanding || self.next_order().is_some() && self.target(count, false).is_some()
    }

    /// Nothing is in it.
    pub(super) fn is_empty(&self) -> bool {
        !self.outstanding && self.sealed.is_none() && self.queue.is_empty()
    }

    /// What waits first, if nothing is sealed.
    pub(super) fn head(&self) -> Option<&Content> {
        self.queue.front().filter(|_| self.sealed.is_none()).map(|item| &item.content)
    }

    /// The partition to send to among so many: where keys are hashed, those of a partition that
    /// is gone go on together.
    pub(super) fn target(&self, count: u32, by_id: bool) -> Option<u32> {
        if self.partition < count {
            return Some(self.partition);
        }
        (!by_id && self.partition != NOWHERE).then(|| among(self.partition, count))
    }

    /// What goes next: as sealed before, or the head of the queue with what fits behind it.
    /// `ordered`: with nothing that came after another lane's; `below`: the first batch that stays.
    pub(super) fn seal(&mut self, most: usize, ordered: bool, below: u64) -> Option<&Sealed> {
        if self.sealed.is_none() {
            let mut cost = self.queue.front()?.cost();
            let first =
                self.queue.pop_front_if(|item| matches!(item.content, Content::Batch(_)))?;
            let (order, mut batches) = (first.order, vec![first.batch]);
            let Content::Batch(mut together) = first.content else { return None };
            let (mut last, mut counts) = (order, vec![together.count()]);
            while let Some(Item { content: Content::Batch(next), batch, order }) =
                self.queue.front()
                && *batch < below
                && (!ordered || *order <= last + 1)
                && together.append(next, most)
            {
                last = *order;
                batches.push(*batch);
                counts.push(next.count());
                cost += self.queue.pop_front()?.cost();
            }
            let relay = together.seal()?;
            self.sealed = Some(Sealed { order, batches, counts, relay, cost });
        }
        self.sealed.as_ref()
    }
}
