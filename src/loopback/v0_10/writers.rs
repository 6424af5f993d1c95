//! The deduplication state of one partition on server 0.10. It remembers the recent request numbers
//! of each session and the recent batches of each producer, so that a retry gets the original reply
//! and is not appended twice.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::{OUTCOME_UNKNOWN, REQUEST_TOO_OLD};
use crate::loopback::nodes::NOT_ACCEPTED;
use crate::loopback::producer::Producer;

const OUT_OF_SEQUENCE: u32 = 92;
const PRODUCER_FENCED: u32 = 93;
const UNKNOWN_PRODUCER: u32 = 94;

const MAX_PRODUCERS: usize = 4096;
/// Batches of a producer that are recognized when they come again.
const KEPT_BATCHES: usize = 5;

/// A write by its session's client id and its request number.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteId {
    pub client: u128,
    pub request: u64,
}

/// The reply to a committed write.
#[derive(Clone, Debug)]
pub(super) struct Receipt {
    pub operation: u8,
    pub op: u64,
    pub body: Bytes,
    /// The end of the log after the write.
    pub end: u64,
}

#[derive(Clone, Debug, Default)]
pub(in crate::loopback) struct Writers {
    sessions: BTreeMap<u128, Numbers>,
    producers: BTreeMap<u64, History>,
    in_flight: Vec<InFlight>,
}

/// The request numbers that a session has used.
#[derive(Clone, Debug)]
struct Numbers {
    highest: u64,
    /// Bit `n` is set if `highest - n` was committed.
    used: u128,
    latest: (u64, Receipt),
}

#[derive(Clone, Debug, Default)]
struct History {
    epoch: u16,
    batches: VecDeque<Appended>,
}

#[derive(Clone, Copy, Debug)]
struct Appended {
    sequence: u32,
    count: u32,
    offset: u64,
}

/// A write that was admitted and is not committed.
#[derive(Clone, Debug)]
struct InFlight {
    id: WriteId,
    producer: Option<(Producer, u32)>,
    /// Dead once the write was committed or lost.
    alive: Weak<()>,
}

impl Writers {
    /// The rules for request numbers. `Some` is the reply to repeat; `None` admits the write.
    pub(super) fn check_number(&mut self, id: WriteId) -> Result<Option<&Receipt>, u32> {
        self.in_flight.retain(|write| write.alive.strong_count() > 0);
        if let Some(write) = self.in_flight.iter().find(|write| write.id.client == id.client) {
            let same = write.id.request == id.request;
            return Err(if same { OUTCOME_UNKNOWN } else { NOT_ACCEPTED });
        }
        let Some(numbers) = self.sessions.get(&id.client) else { return Ok(None) };
        match numbers.highest.checked_sub(id.request) {
            _ if numbers.latest.0 == id.request => Ok(Some(&numbers.latest.1)),
            Some(below) if below >= 128 || (numbers.used >> below) & 1 == 1 => Err(REQUEST_TOO_OLD),
            _ => Ok(None),
        }
    }

    /// Whether the table of writing sessions has room for this one, once ended ones are retired.
    pub(super) fn has_room(
        &mut self,
        client: u128,
        limit: usize,
        is_open: impl Fn(u128) -> bool,
    ) -> bool {
        if self.sessions.len() < limit || self.sessions.contains_key(&client) {
            return true;
        }
        self.sessions.retain(|&client, _| is_open(client));
        self.sessions.len() < limit
    }

    /// The rules for producers. `Some` is the offset of a batch that was appended before.
    /// `uncommitted` is the status for a repeat of a batch in flight.
    pub(super) fn check_producer(
        &self,
        producer: Producer,
        count: u32,
        uncommitted: u32,
    ) -> Result<Option<u64>, u32> {
        let in_flight = self.in_flight.iter().filter(|write| write.alive.strong_count() > 0);
        let mut in_flight = in_flight.filter_map(|write| write.producer);
        if let Some(batch) = in_flight.find(|(other, _)| other.id == producer.id) {
            return Err(if batch == (producer, count) { uncommitted } else { NOT_ACCEPTED });
        }
        let first = |refusal| if producer.sequence == 0 { Ok(None) } else { Err(refusal) };
        let Some(history) = self.producers.get(&producer.id) else {
            return first(UNKNOWN_PRODUCER);
        };
        if producer.epoch < history.epoch {
            return Err(PRODUCER_FENCED);
        }
        if producer.epoch > history.epoch {
            return first(OUT_OF_SEQUENCE);
        }
        let same = |batch: &&Appended| (batch.sequence, batch.count) == (producer.sequence, count);
        if let Some(batch) = history.batches.iter().find(same) {
            return Ok(Some(batch.offset));
        }
        let next = history.batches.back().map_or(0, |last| {
            Producer { sequence: last.sequence, ..producer }.sequence_after(last.count)
        });
        if producer.sequence == next { Ok(None) } else { Err(OUT_OF_SEQUENCE) }
    }

    /// Marks a write as in flight until the returned value is dropped.
    pub(super) fn begin(&mut self, id: WriteId, producer: Option<(Producer, u32)>) -> Arc<()> {
        let alive = Arc::new(());
        self.in_flight.push(InFlight { id, producer, alive: Arc::downgrade(&alive) });
        alive
    }

    pub(super) fn record_reply(&mut self, id: WriteId, receipt: Receipt) {
        let known = self.sessions.get(&id.client);
        let (before, used) = known.map_or((0, 0), |numbers| (numbers.highest, numbers.used));
        let highest = before.max(id.request);
        let shifted = |bits: u128, by: u64| if by < 128 { bits << by } else { 0 };
        let used = shifted(used, highest - before) | shifted(1, highest - id.request);
        self.sessions.insert(id.client, Numbers { highest, used, latest: (id.request, receipt) });
    }

    /// A full table forgets the producer that wrote longest ago.
    pub(in crate::loopback) fn record_batch(
        &mut self,
        producer: Producer,
        count: u32,
        offset: u64,
    ) {
        if self.producers.len() == MAX_PRODUCERS && !self.producers.contains_key(&producer.id) {
            let last_offset = |history: &History| history.batches.back().map(|last| last.offset);
            let oldest = self.producers.values().map(last_offset).min().flatten();
            self.producers.retain(|_, history| last_offset(history) != oldest);
        }
        let history = self.producers.entry(producer.id).or_default();
        if std::mem::replace(&mut history.epoch, producer.epoch) != producer.epoch {
            history.batches.clear();
        }
        if history.batches.len() == KEPT_BATCHES {
            history.batches.pop_front();
        }
        history.batches.push_back(Appended { sequence: producer.sequence, count, offset });
    }

    pub(in crate::loopback) fn forget_producers(&mut self) {
        self.producers.clear();
    }

    /// The log lost its messages from `end` on, and with them what was recorded about them.
    pub(in crate::loopback) fn truncate(&mut self, end: u64) {
        self.sessions.retain(|_, numbers| numbers.latest.1.end <= end);
        self.producers.retain(|_, history| {
            history.batches.retain(|batch| batch.offset + u64::from(batch.count) <= end);
            !history.batches.is_empty()
        });
    }
}
