//! Changes that are too large for an Iggy message. Only their head is read, which names the table
//! and operation. That is enough to count and filter them like any row, and to refuse captured
//! ones.
//!
//! Before its commit a head waits in the spool, as `'!' size:4 head`.

use std::ops::Range;

use super::{Inside, Item, Op, Stream, StreamError};
use crate::config::Decoder;
use crate::pg_wire::replication::{self, Replication};
use crate::pg_wire::{Lsn, pgoutput, test_decoding};

/// The first byte of a spooled head. No other spooled message starts with it.
pub(super) const MARK: u8 = b'!';

impl Stream {
    /// Instead of [`Stream::message`]: the beginning of a CopyData message of `size` bytes.
    pub fn skipped<'a>(&mut self, head: &[u8], size: u32) -> Result<Item<'_, 'a>, StreamError> {
        let Replication::Data { start, data, .. } = replication::parse(head)? else {
            return Err(self.no_change());
        };
        match (self.options.decoder, data.first(), self.inside) {
            (Decoder::PgOutput, Some(b'M'), _) | (Decoder::TestDecoding, Some(b'm'), _) => {
                self.counters.logical_messages += 1;
                Ok(Item::Nothing)
            }
            (_, _, Inside::Piece { xid } | Inside::Lines { xid }) => {
                if self.options.decoder == Decoder::PgOutput {
                    self.spool.meet(xid, data);
                }
                let marked = [&[MARK][..], &size.to_le_bytes(), data].concat();
                Ok(self.spool.append(xid, &marked)?.map_or(Item::Nothing, Item::Spill))
            }
            _ => self.head(start, data, size),
        }
    }

    /// Handles a spooled head.
    pub(super) fn replayed_head<'a>(
        &mut self,
        range: Range<usize>,
    ) -> Result<Item<'_, 'a>, StreamError> {
        let marked = self.replay.as_ref().and_then(|replay| replay.bytes().get(range));
        let marked = marked.unwrap_or_default().to_vec();
        match (self.inside, marked.split_first_chunk::<5>()) {
            (Inside::Transaction(tx), Some(([_, size @ ..], head))) => {
                self.head(tx.head.final_lsn, head, u32::from_le_bytes(*size))
            }
            _ => Err(self.no_change()),
        }
    }

    fn head<'a>(
        &mut self,
        start: Lsn,
        head: &[u8],
        size: u32,
    ) -> Result<Item<'_, 'a>, StreamError> {
        let Some((relation, op)) = self.whose(start, head)? else { return Ok(Item::Nothing) };
        let number = self.number()?;
        Ok(match self.row(number, relation, op, None, None)? {
            Item::Row(row) => Item::TooLarge { row, size },
            nothing => nothing,
        })
    }

    /// Table and operation; `None` if its sub-transaction was aborted.
    fn whose(&mut self, start: Lsn, head: &[u8]) -> Result<Option<(u32, Op)>, StreamError> {
        if self.options.decoder == Decoder::TestDecoding {
            let change = test_decoding::change_head(head);
            let change = change.map_err(|error| StreamError::Line { start, error })?;
            let known = self.lines.learn(&mut self.relations, &change, start)?;
            return Ok(Some((known.oid, known.op)));
        }
        let op = match head.first() {
            Some(b'I') => Op::Insert,
            Some(b'U') => Op::Update,
            Some(b'D') => Op::Delete,
            _ => return Err(self.no_change()),
        };
        let replay = self.replay.as_ref();
        let read = pgoutput::change_head(head, replay.is_some());
        let (xid, relation) = read.map_err(|error| StreamError::Decode { start, error })?;
        let is_aborted = replay.zip(xid).is_some_and(|(replay, xid)| replay.is_aborted(xid));
        Ok((!is_aborted).then_some((relation, op)))
    }

    fn no_change(&self) -> StreamError {
        self.misplaced("a message too large to be read", "a changed row")
    }
}
