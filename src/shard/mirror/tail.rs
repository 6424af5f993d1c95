//! The step of resume that finds the destination's last message, and a hole that the map lacks.
//!
//! After a crash a server may report an end whose messages it has lost, so the last message that is
//! stored decides. Its next append then skips offsets. A feed saves each hole before it sends
//! again, so only the last record can follow a hole that is not in the map.
//!
//! A partition without any message was trimmed, and continues at the end that it reports. If its
//! next append skips offsets instead, a crash may have emptied it. The copies then count as lost,
//! unless the topic's retention explains their absence.

use super::parts::{Flow, Parts, hold, records_of};
use crate::iggy_wire::{PollFrom, Polled, Record};
use crate::ingest::history::{end_of_empty_reply, end_of_last_poll};
use crate::ingest::holes::{LastBelow, is_first_after_crash};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::Purpose;
use crate::status::reason;

#[derive(Clone, Copy, Debug)]
pub(super) struct Tail {
    /// The offset after the last message.
    pub end: u64,
    pub hole: Option<Hole>,
}

/// The last record begins at offset `to`, above the known end, and no message is right below it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Hole {
    /// The older messages end at offset `from`.
    Between { from: u64, to: u64 },
    /// There is no older message, and the feed has sent none since the known end.
    First { to: u64 },
    /// There is no older message, although copies were acked and the topic has no retention.
    Lost { to: u64 },
    /// There is no older message, but retention may have removed copies that no save has counted.
    Possible { to: u64 },
}

impl Hole {
    /// Where the partition's messages begin, if none is before the hole.
    pub fn first_message(self) -> Option<u64> {
        match self {
            Hole::Between { .. } => None,
            Hole::First { to } | Hole::Lost { to } | Hole::Possible { to } => Some(to),
        }
    }
}

/// What the feed knows before it reads the tail.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expected {
    /// The end that belongs to the position; `None` for a new copy.
    pub end: Option<u64>,
    /// Every ack is counted in `end`, which a loaded position cannot promise.
    pub is_current: bool,
    /// Retention can have removed messages.
    pub has_retention: bool,
}

#[derive(Debug)]
pub(super) struct TailSearch {
    expected: Expected,
    end: u64,
    /// Where the last record begins, once it is known.
    base: Option<u64>,
    search: LastBelow,
    /// Where the record begins that the search has found last.
    found: Option<u64>,
}

impl TailSearch {
    /// Takes the poll of the last message.
    pub fn new(polled: &Polled, expected: Expected) -> Flow<TailSearch> {
        let records = records_of(polled)?;
        let end = end_of_last_poll(polled, &records);
        let limit = if records.is_empty() { end } else { 0 };
        let search = LastBelow::new(limit, expected.end.unwrap_or(0));
        let found = records.last().map(Record::base_offset);
        Ok(TailSearch { expected, end, base: None, search, found })
    }

    /// The end as the server reports it, until the first [`TailSearch::advance`].
    pub fn end(&self) -> u64 {
        self.end
    }

    pub fn handle_reply(&mut self, polled: &Polled) -> Flow {
        let (records, end) = (records_of(polled)?, end_of_empty_reply(polled));
        if end < self.end {
            let detail = format!("the destination ended at offset {}, and now at {end}", self.end);
            return hold(reason::DESTINATION_NOT_READY, detail);
        }
        match self.search.handle_reply(records.first().map(Record::first_offset)) {
            Ok(true) => self.found = records.first().map(Record::base_offset),
            Ok(false) => {}
            Err(detail) => return hold(reason::DESTINATION_NOT_READY, detail),
        }
        Ok(())
    }

    /// Sends the next poll, or returns the result.
    pub fn advance(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> Option<Tail> {
        let known = self.expected.end.unwrap_or(u64::MAX);
        if self.base.is_none() && self.search.probe().is_none() {
            self.end = self.search.end().unwrap_or(self.end);
            self.base = self.found.filter(|base| *base > known);
            self.search = LastBelow::new(self.base.unwrap_or(0), known);
        }
        if let Some(offset) = self.search.probe() {
            parts.poll(ctx, Purpose::Tail, PollFrom::Offset(offset), 1);
            return None;
        }
        let Expected { is_current, has_retention, .. } = self.expected;
        let lacks_copies = !has_retention && parts.ledger.has_copies();
        let hole = self.base.and_then(|to| match self.search.end() {
            Some(from) => (from < to).then_some(Hole::Between { from, to }),
            None if lacks_copies && (is_current || is_first_after_crash(to)) => {
                Some(Hole::Lost { to })
            }
            // Retention has removed the sole message.
            None if to == 1 && parts.ledger.sole_message().is_some() => None,
            None if is_current || (known == 0 && is_first_after_crash(to)) => {
                Some(Hole::First { to })
            }
            None => Some(Hole::Possible { to }),
        });
        Some(Tail { end: self.end, hole })
    }
}
