//! Handles test_decoding lines. A transaction's lines are buffered until its COMMIT line gives the
//! commit LSN.

use super::{Item, RowFilter, Stream, StreamError, StreamPhase, TxHead};
use crate::ingest::postgres_cdc::test_decoding::commit_time;
use crate::pg_wire::Lsn;
use crate::pg_wire::test_decoding::{self, Line};

impl Stream {
    /// Handles one line of test_decoding's output.
    #[inline(never)]
    pub(super) fn handle_test_decoding_line<'a>(
        &mut self,
        start: Lsn,
        data: &'a [u8],
    ) -> Result<Item<'_, 'a>, StreamError> {
        let line = |error| StreamError::Line { start, error };
        match (self.phase, data.first()) {
            // Buffer a change without parsing it. It is parsed once, when the transaction commits.
            (StreamPhase::Lines { xid }, Some(b't')) => {
                let append = self.uncommitted_changes.append(xid, data)?;
                return Ok(append.map_or(Item::Nothing, Item::Spill));
            }
            (StreamPhase::Lines { xid }, Some(b'C')) => {
                if let Line::Commit { xid: seen } = test_decoding::parse(data).map_err(line)? {
                    if seen.is_some_and(|seen| seen != xid) {
                        return Err(
                            self.out_of_order_error("another transaction's commit", "its own")
                        );
                    }
                    let commit_time_us =
                        commit_time(data).ok_or(StreamError::NoCommitTime { start })?;
                    self.phase = StreamPhase::BetweenTransactions;
                    self.begin_transaction(
                        TxHead { xid, final_lsn: start, commit_time_us },
                        start,
                    )?;
                    self.buffered_commit_reader = Some(self.uncommitted_changes.take(xid));
                    return Ok(Item::Nothing);
                }
            }
            _ => {}
        }
        match test_decoding::parse(data).map_err(line)? {
            Line::Begin { xid } => {
                self.expect_between_transactions("the begin of a transaction")?;
                let xid = xid.ok_or(StreamError::NoXid { start })?;
                self.uncommitted_changes.begin(xid)?;
                self.phase = StreamPhase::Lines { xid };
            }
            Line::Message { .. } => self.counters.logical_messages += 1,
            Line::TwoPhase { gid, .. } => {
                let mut name = Vec::new();
                gid.write(&mut name);
                let gid = String::from_utf8_lossy(&name).into_owned();
                return Err(StreamError::TwoPhase { gid, start });
            }
            _ => return Err(self.out_of_order_error("a line", "a message type that is valid here")),
        }
        Ok(Item::Nothing)
    }

    /// Parses a test_decoding line that was buffered until its transaction committed.
    pub(super) fn decode_buffered_line(
        &mut self,
        range: std::ops::Range<usize>,
    ) -> Result<Item<'_, '_>, StreamError> {
        let StreamPhase::Transaction(tx) = &mut self.phase else { return Ok(Item::Nothing) };
        let Some(replay) = &mut self.buffered_commit_reader else { return Ok(Item::Nothing) };
        let data = replay.bytes().get(range).unwrap_or_default();
        let start = tx.header.final_lsn;
        let line = |error| StreamError::Line { start, error };
        match test_decoding::parse(data).map_err(line)? {
            Line::Change(change) => {
                let number = tx.assign_row_ordinal(&mut self.counters);
                let known = self.test_decoding_parser.learn(&mut self.relations, &change, start)?;
                if number.is_none() || !known.captured {
                    self.counters.filtered_rows += u64::from(number.is_some());
                    return Ok(Item::Nothing);
                }
                let (new, old) = self.test_decoding_parser.tuples(&change, &known, start)?;
                // The tuples are a copy, so the memory of the line can be freed before the message
                // is written.
                replay.release();
                let filter = RowFilter { options: &self.options, counters: &mut self.counters };
                filter.row(&self.relations, number, known.oid, known.op, new, old)
            }
            Line::Truncate { tables, .. } => {
                for (schema, table) in tables.iter() {
                    let oid =
                        self.test_decoding_parser.table(&mut self.relations, schema, table)?;
                    self.pending_truncated_tables.push(oid);
                }
                self.pending_truncated_tables.reverse();
                Ok(Item::Nothing)
            }
            _ => Err(self.out_of_order_error("a line", "a change inside a transaction")),
        }
    }
}
