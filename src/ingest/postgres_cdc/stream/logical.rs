//! The place of a delivered logical message in the stream.
//!
//! A transactional message counts in the position like a row, but takes no row number, so the ids
//! of rows do not depend on `message_prefixes`.
//!
//! A non-transactional message carries the end of its WAL record, and the server skips it if the
//! record *starts* below the start position. Its LSN is therefore a position like the end of a
//! transaction: a restart there omits this message and sends the next.

use super::{Inside, Stream, StreamError, TxHead};
use crate::pg_wire::pgoutput::LogicalHead;

/// The place of a message that is not acked yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// In this transaction, after the row with this number: `u64::MAX` before the first row.
    After(TxHead, u64),
    /// Between transactions.
    Alone,
}

impl Stream {
    /// Instead of [`Stream::message`], for a listed prefix. `None`: it was already delivered.
    pub(crate) fn place(&mut self, head: &LogicalHead<'_>) -> Result<Option<Place>, StreamError> {
        match (&mut self.inside, head.is_transactional) {
            (Inside::Transaction(tx), true) => {
                tx.messages += 1;
                if tx.ordinal < tx.done {
                    tx.done -= 1;
                    return Ok(None);
                }
                Ok((!tx.repeat).then_some(Place::After(tx.head, tx.ordinal.wrapping_sub(1))))
            }
            (Inside::Nothing, false) if head.lsn <= self.position.end_lsn => Ok(None),
            (Inside::Nothing, false) => {
                self.commit_time_us = None;
                Ok(Some(Place::Alone))
            }
            _ => Err(self.misplaced("a logical message", "a message type that is valid here")),
        }
    }

    /// Turns the number of the last row that was appended, or the one in [`Place::After`], into
    /// its index among the rows and messages of its transaction.
    pub(crate) fn with_messages(&self, (head, row): (TxHead, u64)) -> Option<(TxHead, u64)> {
        let messages = match self.inside {
            Inside::Transaction(tx) if tx.head == head => tx.messages,
            _ => 0,
        };
        Some((head, (row.wrapping_add(1) + messages).checked_sub(1)?))
    }
}
