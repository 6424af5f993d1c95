//! The WAL positions between reading and committing: which batch ends where, what is durable, and
//! what the server was told (I1).

use std::collections::VecDeque;

use crate::ingest::postgres::row::TxHead;
use crate::ingest::postgres_cdc::confirm::{Confirm, ConfirmOptions};
use crate::ingest::postgres_cdc::{Position, SetupDone};
use crate::ingest::source::BatchId;
use crate::pg_wire::Lsn;
use crate::sabotage::{self, Sabotage};
use crate::time::Millis;

/// A sealed batch that is not acked.
struct Sealed {
    id: BatchId,
    end: Position,
    /// The last transaction with rows in the batch begins here or later.
    last_start: Lsn,
    messages: u64,
    transactions: u64,
}

/// How far an abandon command reaches.
pub(super) enum Abandonable {
    /// Up to this batch, which ends with the transaction that ends at this LSN.
    Through(BatchId, Lsn),
    /// All batches, and the unread rest of the transaction with this final LSN.
    Unfinished(Lsn),
}

/// The positions of one source.
#[derive(Default)]
pub(super) struct Progress {
    /// Decides the status updates while a stream is open.
    pub confirm: Option<Confirm>,
    /// The last flush LSN of the previous stream.
    confirmed: Lsn,
    /// The end of the last complete transaction that was read.
    received: Lsn,
    /// The server's end of WAL as last reported, and never below what was read.
    wal_end: Lsn,
    config_hash: u64,
    sealed: VecDeque<Sealed>,
    /// The end of the last sealed batch, and the transactions that ended since.
    read_until: Position,
    transactions: u64,
    /// The end of the transaction before the last one with rows.
    last_start: Lsn,
}

impl Progress {
    /// Forgets everything that was read after `acked`.
    pub fn rewind(&mut self, acked: Position) {
        self.discard(acked);
        (self.received, self.wal_end, self.last_start) =
            (acked.end_lsn, acked.end_lsn, acked.end_lsn);
    }

    /// Forgets the sealed batches. The next one starts at `position`.
    pub fn discard(&mut self, position: Position) {
        self.sealed.clear();
        (self.read_until, self.transactions) = (position, 0);
    }

    pub fn received(&self) -> Lsn {
        self.received
    }

    pub fn wal_end(&self) -> Lsn {
        self.wal_end
    }

    /// Where a new stream continues.
    pub fn read_until(&self) -> Position {
        self.read_until
    }

    /// The flush LSN that the server was last told.
    pub fn confirmed(&self) -> Lsn {
        self.confirm.as_ref().map_or(self.confirmed, Confirm::told)
    }

    /// The number of sealed batches that are not acked.
    pub fn pending(&self) -> usize {
        self.sealed.len()
    }

    /// The position that identifies the oldest of them to an operator.
    pub fn oldest_pending(&self) -> Option<Lsn> {
        let end = self.sealed.front()?.end;
        Some(end.unfinished.map_or(end.end_lsn, |unfinished| unfinished.final_lsn))
    }

    /// Messages of batches that a log which ends at `end` does not contain whole.
    pub fn messages_beyond(&self, end: Lsn) -> u64 {
        let beyond = self.sealed.iter().filter(|batch| !batch.end.lies_before(end));
        beyond.map(|batch| batch.messages).sum()
    }

    pub fn open_stream(
        &mut self,
        now: Millis,
        setup: &SetupDone,
        durable: Lsn,
        lease: Option<std::time::Duration>,
    ) {
        (self.wal_end, self.config_hash) = (setup.wal_end.max(self.received), setup.config_hash);
        let timeout = setup.wal_sender_timeout.into_iter().chain(lease).min();
        let mut confirm = Confirm::new(ConfirmOptions::new(timeout), durable, now);
        confirm.ended(self.received);
        self.confirm = Some(confirm);
    }

    pub fn close_stream(&mut self) {
        (self.confirmed, self.confirm) = (self.confirmed(), None);
    }

    pub fn observe_wal_end(&mut self, wal_end: Lsn) {
        self.wal_end = self.wal_end.max(wal_end);
    }

    /// A transaction is complete; `has_rows` in the batch under construction. Returns whether it
    /// has rows in an earlier batch.
    pub fn handle_commit(&mut self, end_lsn: Lsn, has_rows: bool) -> bool {
        let spans = self.read_until.unfinished.is_some();
        if has_rows || spans {
            self.last_start = self.received;
        }
        self.received = self.received.max(end_lsn);
        self.observe_wal_end(end_lsn);
        self.transactions += 1;
        if let Some(confirm) = &mut self.confirm {
            confirm.ended(end_lsn);
        }
        spans
    }

    /// A transaction has ended since the last batch.
    pub fn has_unsealed(&self) -> bool {
        self.read_until.end_lsn < self.received
    }

    /// Records a batch. `last` is its last row, unless that row's transaction has ended.
    pub fn seal(&mut self, id: BatchId, last: Option<(TxHead, u64)>, messages: u64) {
        let end = match last {
            Some((tx, _)) if sabotage::is(Sabotage::LsnPerRow) => {
                Position::at(Lsn(tx.final_lsn.0 + 1))
            }
            Some((tx, ordinal)) => tx.position_after(self.received, ordinal, self.config_hash),
            // Rows of a snapshot alone, which may stand inside a transaction.
            None if self.received <= self.read_until.end_lsn => self.read_until,
            None => Position::at(self.received),
        };
        self.observe_wal_end(last.map_or(Lsn::INVALID, |(tx, _)| tx.final_lsn));
        let (last_start, transactions) = (self.last_start, std::mem::take(&mut self.transactions));
        self.read_until = end;
        self.sealed.push_back(Sealed { id, end, last_start, messages, transactions });
    }

    /// Removes the oldest batch if it is below this one. Returns its end and its transactions.
    pub fn pop_acked(&mut self, below: BatchId) -> Option<(Position, u64)> {
        let batch = self.sealed.pop_front_if(|batch| batch.id < below)?;
        Some((batch.end, batch.transactions))
    }

    /// A keepalive shows that no transaction ends between the last one and `to`. Rows of the next
    /// transaction may be sealed already, and keep their count.
    pub fn skip_to(&mut self, to: Lsn) {
        self.received = self.received.max(to);
        let sealed = self.sealed.iter_mut().map(|batch| &mut batch.end);
        sealed.chain([&mut self.read_until]).for_each(|end| end.skip_to(to));
    }

    /// Checks an abandon command. It ends with a whole transaction: the one that holds `through`,
    /// or the last one that was read.
    pub fn abandonable(&self, oldest: Lsn, through: Option<Lsn>) -> Result<Abandonable, String> {
        let stuck =
            self.oldest_pending().ok_or("no batch is pending: every row that was read is acked")?;
        if stuck != oldest {
            return Err(format!("the stuck position is {stuck}, not {oldest} any more"));
        }
        let mut whole = self.sealed.iter().filter(|batch| batch.end.unfinished.is_none());
        let found = match through {
            Some(lsn) => whole.find(|batch| batch.end.end_lsn >= lsn),
            None => whole.next_back(),
        };
        let Some(Sealed { id, end, last_start, .. }) = found else {
            let open = self.sealed.back().and_then(|batch| batch.end.unfinished);
            let open = open.filter(|open| through.is_none_or(|lsn| lsn <= open.final_lsn));
            let open =
                open.ok_or("the transaction that holds that position has not been read yet")?;
            return Ok(Abandonable::Unfinished(open.final_lsn));
        };
        match through.filter(|lsn| lsn <= last_start) {
            Some(through) => Err(format!(
                "the transaction at {through} shares a batch with later transactions, and can be \
                 abandoned only with them: the earliest LSN to abandon through is {}",
                end.end_lsn
            )),
            None => Ok(Abandonable::Through(*id, end.end_lsn)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_on_their_way_keep_their_count_and_their_position_follows_a_keepalive() {
        let mut progress = Progress::default();
        progress.rewind(Position::at(Lsn(200)));
        let tx = TxHead { xid: 7, final_lsn: Lsn(400), commit_time_us: 0 };
        progress.seal(0, Some((tx, 9)), 10);
        progress.skip_to(Lsn(300));
        let expected = tx.position_after(Lsn(300), 9, 0);
        let oldest = progress.pop_acked(1);
        assert_eq!(oldest, Some((expected, 0)), "300 may be told, nothing may be below it");
        assert_eq!(progress.read_until(), expected, "a new stream repeats none of them");
    }
}
