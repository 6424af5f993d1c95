//! Tracks WAL positions from reading to committing: where each batch ends, and which LSN the server
//! has been told that it may forget. That LSN never passes what is acked and saved (invariant I1).

use std::collections::VecDeque;

use crate::ingest::postgres::row::TxHead;
use crate::ingest::postgres_cdc::confirm::{Confirm, ConfirmOptions};
use crate::ingest::postgres_cdc::{Position, SetupDone};
use crate::ingest::source::BatchId;
use crate::pg_wire::Lsn;
use crate::sabotage::Sabotage;
use crate::time::Millis;

/// A batch that is sealed but not acked yet, with the WAL position at its end.
struct UnackedBatch {
    id: BatchId,
    end_position: Position,
    /// A lower bound on the start of the last transaction that has rows in the batch.
    last_transaction_start: Lsn,
    message_count: u64,
    ended_transaction_count: u64,
}

/// Which undelivered batches an operator's abandon command gives up.
pub(super) enum AbandonExtent {
    /// The command covers all batches through this one, whose last transaction ends at this LSN.
    Through(BatchId, Lsn),
    /// The command covers all batches, and also the unread rest of the transaction with this commit
    /// LSN.
    Unfinished(Lsn),
}

/// The WAL positions that a capture has read, sealed and confirmed.
#[derive(Default)]
pub(super) struct WalProgress {
    /// Decides when to send Postgres a standby status update, and with which LSN. It is `None`
    /// unless a replication stream is open.
    pub status_updates: Option<Confirm>,
    /// The last flush LSN that was reported to the server on the previous replication stream.
    reported_flush_lsn: Lsn,
    /// The end of the last complete transaction that was read.
    last_received_commit_end: Lsn,
    /// The end of the server's WAL as it was last reported. It is never below what has been read.
    server_wal_end: Lsn,
    config_hash: u64,
    unacked_batches: VecDeque<UnackedBatch>,
    /// The position at the end of the last sealed batch.
    last_sealed_position: Position,
    /// The number of transactions that have ended since the last batch was sealed.
    commits_since_last_batch: u64,
    /// The end of the transaction that precedes the latest one with captured rows.
    last_transaction_start: Lsn,
}

impl WalProgress {
    /// Forgets everything that was read after `acked`.
    pub fn rewind_to_acked(&mut self, acked: Position) {
        self.discard_unacked_batches(acked);
        self.last_received_commit_end = acked.end_lsn;
        self.server_wal_end = acked.end_lsn;
        self.last_transaction_start = acked.end_lsn;
    }

    /// Forgets the sealed batches. The next one starts at `position`.
    pub fn discard_unacked_batches(&mut self, position: Position) {
        self.unacked_batches.clear();
        self.last_sealed_position = position;
        self.commits_since_last_batch = 0;
    }

    pub fn last_received_commit_end(&self) -> Lsn {
        self.last_received_commit_end
    }

    pub fn server_wal_end(&self) -> Lsn {
        self.server_wal_end
    }

    /// The position after the last sealed batch, from which a new replication stream continues.
    pub fn last_sealed_position(&self) -> Position {
        self.last_sealed_position
    }

    /// The flush LSN that the server was last told.
    pub fn reported_flush_lsn(&self) -> Lsn {
        self.status_updates.as_ref().map_or(self.reported_flush_lsn, Confirm::told)
    }

    /// The number of sealed batches that are not acked.
    pub fn unacked_batch_count(&self) -> usize {
        self.unacked_batches.len()
    }

    /// The LSN by which status and the abandon command identify the oldest unacked batch.
    pub fn oldest_unacked_lsn(&self) -> Option<Lsn> {
        let end = self.unacked_batches.front()?.end_position;
        Some(end.unfinished.map_or(end.end_lsn, |unfinished| unfinished.final_lsn))
    }

    /// The number of messages in unacked batches that reach beyond the WAL position `end`.
    pub fn unacked_messages_beyond(&self, end: Lsn) -> u64 {
        let beyond =
            self.unacked_batches.iter().filter(|batch| !batch.end_position.lies_before(end));
        beyond.map(|batch| batch.message_count).sum()
    }

    pub fn start_status_updates(
        &mut self,
        now: Millis,
        setup: &SetupDone,
        durable: Lsn,
        lease: Option<std::time::Duration>,
    ) {
        self.server_wal_end = setup.wal_end.max(self.last_received_commit_end);
        self.config_hash = setup.config_hash;
        let timeout = setup.wal_sender_timeout.into_iter().chain(lease).min();
        let mut confirm = Confirm::new(ConfirmOptions::new(timeout), durable, now);
        confirm.ended(self.last_received_commit_end);
        self.status_updates = Some(confirm);
    }

    pub fn stop_status_updates(&mut self) {
        self.reported_flush_lsn = self.reported_flush_lsn();
        self.status_updates = None;
    }

    pub fn observe_wal_end(&mut self, wal_end: Lsn) {
        self.server_wal_end = self.server_wal_end.max(wal_end);
    }

    /// Records the end of a transaction. `has_rows` says whether it has rows in the batch under
    /// construction. Returns whether it also has rows in an earlier batch.
    pub fn handle_commit(&mut self, end_lsn: Lsn, has_rows: bool) -> bool {
        let spans_batches = self.last_sealed_position.unfinished.is_some();
        if has_rows || spans_batches {
            self.last_transaction_start = self.last_received_commit_end;
        }
        self.last_received_commit_end = self.last_received_commit_end.max(end_lsn);
        self.observe_wal_end(end_lsn);
        self.commits_since_last_batch += 1;
        if let Some(confirm) = &mut self.status_updates {
            confirm.ended(end_lsn);
        }
        spans_batches
    }

    /// Whether a transaction has ended since the last batch was sealed.
    pub fn has_commit_since_last_batch(&self) -> bool {
        self.last_sealed_position.end_lsn < self.last_received_commit_end
    }

    /// Records the position at the end of a sealed batch. `last` is the batch's last row if that
    /// row's transaction has not ended yet.
    pub fn record_sealed_batch(&mut self, id: BatchId, last: Option<(TxHead, u64)>, messages: u64) {
        let end = match last {
            Some((tx, _)) if Sabotage::LsnPerRow.is_on() => Position::at(Lsn(tx.final_lsn.0 + 1)),
            Some((tx, ordinal)) => {
                tx.position_after(self.last_received_commit_end, ordinal, self.config_hash)
            }
            // The batch has only rows of a table snapshot. Keep the previous position, which may be
            // inside a transaction.
            None if self.last_received_commit_end <= self.last_sealed_position.end_lsn => {
                self.last_sealed_position
            }
            None => Position::at(self.last_received_commit_end),
        };
        self.observe_wal_end(last.map_or(Lsn::INVALID, |(tx, _)| tx.final_lsn));
        let last_transaction_start = self.last_transaction_start;
        let transactions = std::mem::take(&mut self.commits_since_last_batch);
        self.last_sealed_position = end;
        self.unacked_batches.push_back(UnackedBatch {
            id,
            end_position: end,
            last_transaction_start,
            message_count: messages,
            ended_transaction_count: transactions,
        });
    }

    /// Removes the oldest batch if its number is less than `below`. Returns its end position and
    /// the number of transactions that ended in it.
    pub fn pop_acked_batch(&mut self, below: BatchId) -> Option<(Position, u64)> {
        let batch = self.unacked_batches.pop_front_if(|batch| batch.id < below)?;
        Some((batch.end_position, batch.ended_transaction_count))
    }

    /// Moves the positions forward to `to`, after a keepalive has shown that no transaction ends
    /// before it. A position inside the next transaction keeps its count of that transaction's
    /// rows.
    pub fn advance_to_keepalive_lsn(&mut self, to: Lsn) {
        self.last_received_commit_end = self.last_received_commit_end.max(to);
        let sealed = self.unacked_batches.iter_mut().map(|batch| &mut batch.end_position);
        sealed.chain([&mut self.last_sealed_position]).for_each(|end| end.skip_to(to));
    }

    /// Validates an abandon command and returns its extent. It always ends with a whole
    /// transaction: the one that contains `through`, or else the last one that was read.
    pub fn abandon_extent(
        &self,
        oldest: Lsn,
        through: Option<Lsn>,
    ) -> Result<AbandonExtent, String> {
        let stuck = self
            .oldest_unacked_lsn()
            .ok_or("no batch is pending: every row that was read is acked")?;
        if stuck != oldest {
            return Err(format!("the stuck position is {stuck}, not {oldest} any more"));
        }
        let mut whole =
            self.unacked_batches.iter().filter(|batch| batch.end_position.unfinished.is_none());
        let found = match through {
            Some(lsn) => whole.find(|batch| batch.end_position.end_lsn >= lsn),
            None => whole.next_back(),
        };
        let Some(UnackedBatch { id, end_position: end, last_transaction_start, .. }) = found else {
            let open = self.unacked_batches.back().and_then(|batch| batch.end_position.unfinished);
            let open = open.filter(|open| through.is_none_or(|lsn| lsn <= open.final_lsn));
            let open =
                open.ok_or("the transaction that holds that position has not been read yet")?;
            return Ok(AbandonExtent::Unfinished(open.final_lsn));
        };
        match through.filter(|lsn| lsn <= last_transaction_start) {
            Some(through) => Err(format!(
                "the transaction at {through} shares a batch with later transactions, and can be \
                 abandoned only with them: the earliest LSN to abandon through is {}",
                end.end_lsn
            )),
            None => Ok(AbandonExtent::Through(*id, end.end_lsn)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_on_their_way_keep_their_count_and_their_position_follows_a_keepalive() {
        let mut progress = WalProgress::default();
        progress.rewind_to_acked(Position::at(Lsn(200)));
        let tx = TxHead { xid: 7, final_lsn: Lsn(400), commit_time_us: 0 };
        progress.record_sealed_batch(0, Some((tx, 9)), 10);
        progress.advance_to_keepalive_lsn(Lsn(300));
        let expected = tx.position_after(Lsn(300), 9, 0);
        let oldest = progress.pop_acked_batch(1);
        assert_eq!(oldest, Some((expected, 0)), "300 may be told, nothing may be below it");
        assert_eq!(progress.last_sealed_position(), expected, "a new stream repeats none of them");
    }
}
