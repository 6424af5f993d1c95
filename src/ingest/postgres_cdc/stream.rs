//! Turns replication messages into rows. There is one state machine for each replication
//! connection, and it does no I/O.
//!
//! Transactions arrive whole and in commit order. With `streaming = on`, a large one may also
//! arrive in blocks before its commit. Those blocks are *spooled*: they wait in the [`Spool`], a
//! buffer in memory and on disk. At the commit they are *replayed*, that is, read back and decoded.
//! test_decoding reports the commit LSN only at the end of a transaction, so its lines are spooled
//! too.
//!
//! A message out of protocol order is an error. Rows get their ordinal, the index in their
//! transaction, before any filter applies, and a transaction that was already delivered yields
//! nothing. A Relation message in a streamed block is spooled with its rows, and takes effect at
//! the commit.

mod lines;

use std::ops::Range;

use super::StreamError;
use super::filter::{Numbered, RowFilter};
use super::position::Position;
use super::spill::{Replay, ReplayStep, Spool};
use super::test_decoding::Lines;
use crate::batch::KnownTable;
use crate::config::{Decoder, Operations, TableSelection};
use crate::ingest::postgres::catalog::{Claims, TableFact};
use crate::ingest::postgres::relation::{Domain, Relations};
use crate::ingest::postgres::row::{Item, Op, Row, Spill, TxHead};
use crate::pg_wire::pgoutput::{self, LogicalMessageHeader, Message, OldKind, RelationIds, Tuple};
use crate::pg_wire::query::Rows;
use crate::pg_wire::replication::{self, Replication};
use crate::pg_wire::{Lsn, test_decoding};
pub use crate::status::slot::StreamCounters;

/// Microseconds from the Unix epoch to 2000-01-01, from which Postgres counts.
pub const POSTGRES_EPOCH_US: i64 = 946_684_800_000_000;

/// The options for decoding a replication stream.
#[derive(Clone, Debug)]
pub struct StreamSettings {
    /// The output plugin of the replication slot.
    pub decoder: Decoder,
    /// The tables to capture.
    pub tables: TableSelection,
    /// The operations to capture.
    pub operations: Operations,
    /// Whether column names are converted to snake case.
    pub snake_case_columns: bool,
    /// Whether the server sends values in binary format.
    pub binary: bool,
    /// The hash of the settings that decide how the rows of a transaction are numbered
    /// ([`super::position::config_hash`]). A saved position inside a transaction is valid only with
    /// the same hash.
    pub config_hash: u64,
    /// The table definitions that set-up read from the catalog. They are needed because
    /// test_decoding describes only the columns in a line, and pgoutput does not mark the primary
    /// key under REPLICA IDENTITY FULL.
    pub facts: Vec<TableFact>,
    /// The bytes of uncommitted transactions that may stay in memory before they are spilled to
    /// disk.
    pub spool_memory: usize,
}

/// The state machine of one replication stream.
#[derive(Debug)]
pub struct Stream {
    options: StreamSettings,
    start_position: Position,
    relations: Relations,
    uncommitted_changes: Spool,
    test_decoding_parser: Lines,
    phase: StreamPhase,
    buffered_commit_reader: Option<Replay>,
    /// The tables of a TRUNCATE whose events have not been returned yet, in reverse order.
    pending_truncated_tables: Vec<u32>,
    counters: StreamCounters,
    commit_time_us: Option<i64>,
}

#[derive(Clone, Copy, Debug)]
enum StreamPhase {
    /// The stream is between transactions.
    BetweenTransactions,
    /// A committed transaction is arriving, or is being read back from the buffer in which it
    /// waited for its commit.
    Transaction(OpenTransaction),
    /// A streamed block of an uncommitted transaction is arriving.
    StreamedBlock { xid: u32 },
    /// test_decoding's lines are arriving for a transaction whose commit LSN is not known yet.
    Lines { xid: u32 },
}

#[derive(Clone, Copy, Debug)]
struct OpenTransaction {
    header: TxHead,
    commit_end_lsn: Lsn,
    /// Whether the whole transaction was already delivered.
    is_fully_delivered: bool,
    /// The number of this transaction's rows and logical messages that were delivered before a
    /// restart. A row whose ordinal is below it is skipped. Logical messages have no ordinal, so
    /// each one that is skipped decreases this number instead.
    delivered_before_restart: u64,
    /// The ordinal of the next row in the transaction, counted from 0.
    next_row_ordinal: u64,
    /// The number of logical messages with a configured prefix that the transaction has had so far.
    logical_message_count: u64,
}

impl Stream {
    /// Creates the state for a connection that starts at `position`.
    pub fn new(options: StreamSettings, position: Position) -> Stream {
        let mut relations = Relations::new(options.tables.clone(), options.snake_case_columns);
        relations.restart(definitions_matchable_by_oid(options.decoder, &options.facts));
        Stream {
            relations,
            uncommitted_changes: Spool::new(options.spool_memory),
            test_decoding_parser: Lines::new(&options.facts),
            options,
            start_position: position,
            phase: StreamPhase::BetweenTransactions,
            buffered_commit_reader: None,
            pending_truncated_tables: Vec::new(),
            counters: StreamCounters::default(),
            commit_time_us: None,
        }
    }

    /// Resets for a new connection with the results of set-up. Forgets partial transactions and
    /// relation descriptions, and returns the transactions whose spill files must be deleted.
    pub fn restart(
        &mut self,
        position: Position,
        config_hash: u64,
        binary: bool,
        facts: Vec<TableFact>,
    ) -> Vec<u32> {
        let mut files = self.uncommitted_changes.clear();
        if let Some(replay) = self.buffered_commit_reader.take().filter(Replay::has_file) {
            files.push(replay.xid());
        }
        self.relations.restart(definitions_matchable_by_oid(self.options.decoder, &facts));
        self.options.facts = facts;
        self.test_decoding_parser = Lines::new(&self.options.facts);
        self.options.config_hash = config_hash;
        self.options.binary = binary;
        self.start_position = position;
        self.phase = StreamPhase::BetweenTransactions;
        self.pending_truncated_tables.clear();
        files
    }

    /// Sets the tables that are known to be captured, so that renames are detected
    /// ([`super::lineage`]). Call it for each connection, and when tables are added.
    pub fn remember(&mut self, known: &[KnownTable]) {
        let has_oids = self.options.decoder == Decoder::PgOutput;
        self.relations.owe(Claims::new(known, &self.options.facts, has_oids));
    }

    /// Sets the domain types that set-up found, because test_decoding sends only their names. Call
    /// it for each connection.
    pub(crate) fn record_domain_types(&mut self, domains: &[Domain]) {
        self.relations.learn_domains(domains);
    }

    /// The OID of the table in the latest Relation message, until the caller takes it.
    #[inline]
    pub(crate) fn last_described_table_oid(&mut self) -> &mut Option<u32> {
        &mut self.relations.described
    }

    /// The descriptions of the tables, and the id of the transaction that is being read, if any.
    pub(crate) fn relations_and_xid(&mut self) -> (&mut Relations, Option<u32>) {
        let StreamPhase::Transaction(tx) = &self.phase else { return (&mut self.relations, None) };
        (&mut self.relations, Some(tx.header.xid))
    }

    /// The commit LSN and the ordinal of the next row, if a transaction is being read.
    pub(crate) fn next_row_place(&self) -> Option<(Lsn, u64)> {
        let StreamPhase::Transaction(tx) = &self.phase else { return None };
        Some((tx.header.final_lsn, tx.next_row_ordinal))
    }

    /// An LSN just past the commit of the transaction that is partly received. Advancing the
    /// replication slot to it skips exactly that transaction.
    pub(crate) fn lsn_after_open_transaction(&self) -> Option<Lsn> {
        let StreamPhase::Transaction(tx) = &self.phase else { return None };
        let is_start_of_commit = self.options.decoder == Decoder::PgOutput;
        Some(Lsn(tx.header.final_lsn.0.saturating_add(u64::from(is_start_of_commit))))
    }

    /// Whether the stream is between transactions, which is the only time at which a keepalive may
    /// move the position ([`super::confirm::Confirm::keepalive`]).
    pub fn is_between(&self) -> bool {
        matches!(self.phase, StreamPhase::BetweenTransactions) && !self.has_more()
    }

    /// Whether [`Stream::more`] has further items, which must be taken before the next message.
    #[inline]
    pub fn has_more(&self) -> bool {
        self.buffered_commit_reader.is_some() || !self.pending_truncated_tables.is_empty()
    }

    /// The stream's counters, summed over all of its connections.
    pub fn counters(&self) -> StreamCounters {
        self.counters
    }

    /// The commit time of the latest transaction in microseconds since the Unix epoch, or `None` if
    /// that transaction is uncommitted.
    pub fn commit_time_us(&self) -> Option<i64> {
        self.commit_time_us
    }

    /// The bytes of uncommitted transactions that are in memory, and the number of those
    /// transactions.
    pub fn spooled(&self) -> (usize, usize) {
        (self.uncommitted_changes.in_memory(), self.uncommitted_changes.len())
    }

    /// The bytes in memory of the committed transaction that is being read back from its buffer,
    /// and how many of them are not decoded yet.
    pub fn returning(&self) -> (usize, usize) {
        self.buffered_commit_reader
            .as_ref()
            .map_or((0, 0), |replay| (replay.in_memory(), replay.left()))
    }

    /// The fast path for an insert into a captured table, the most common message. For anything
    /// else it returns `None` without side effects, and the caller uses [`Stream::message`].
    #[inline(always)] // Inlining builds the row in the caller, so that it is not copied.
    pub fn inserted<'a>(&mut self, body: &'a [u8]) -> Option<Row<'_, 'a>> {
        let has_more = self.has_more();
        let StreamPhase::Transaction(tx) = &mut self.phase else { return None };
        let (relation, new) = pgoutput::plain_insert(replication::change(body)?)?;
        let relation = self.relations.get(relation)?;
        let is_wanted = self.options.operations.insert && relation.captured;
        let is_done = tx.is_fully_delivered || tx.next_row_ordinal < tx.delivered_before_restart;
        if has_more || !is_wanted || is_done || new.len() != relation.columns.len() {
            return None;
        }
        let ordinal = tx.next_row_ordinal;
        tx.next_row_ordinal += 1;
        Some(Row { relation, op: Op::Insert, new: Some(new), old: None, tx: tx.header, ordinal })
    }

    /// Decodes one CopyData message of the server. Afterwards, call [`Stream::more`] as long as
    /// [`Stream::has_more`] is true.
    #[inline(never)]
    pub fn message<'a>(&mut self, body: &'a [u8]) -> Result<Item<'_, 'a>, StreamError> {
        match replication::parse(body)? {
            Replication::Keepalive { wal_end, reply_requested, .. } => {
                Ok(Item::Keepalive { wal_end, reply_requested })
            }
            Replication::Data { .. } if self.has_more() => {
                Err(self.out_of_order_error("a message", "the rest of the previous message"))
            }
            Replication::Data { start, data, .. } => match self.options.decoder {
                Decoder::PgOutput => self.decode_pgoutput(start, data),
                Decoder::TestDecoding => self.handle_test_decoding_line(start, data),
            },
        }
    }

    /// The query that finds the rolled-back subtransactions of a buffered transaction that has just
    /// committed, if that query is needed. Pass its result to [`Stream::answer`] before calling
    /// [`Stream::more`], which would otherwise return rolled-back rows.
    pub fn question(&self) -> Option<String> {
        let StreamPhase::Transaction(tx) = &self.phase else { return None };
        self.buffered_commit_reader.as_ref()?.question(tx.header.final_lsn)
    }

    /// Takes the result of the query from [`Stream::question`].
    pub fn answer(&mut self, answer: &[Rows]) -> Result<(), StreamError> {
        let Some(replay) = &mut self.buffered_commit_reader else { return Ok(()) };
        let xid = replay.xid();
        let subxid = |row: &Vec<Option<String>>| row.first()?.as_ref()?.parse().ok();
        let aborted = answer.first().and_then(|rows| rows.rows.iter().map(subxid).collect());
        match aborted.filter(|aborted: &Vec<u32>| !aborted.contains(&xid)) {
            Some(aborted) => Ok(replay.answer(&aborted)?),
            None => Err(self.out_of_order_error(
                "a list of aborted subtransactions",
                "a list from the server that sends the stream",
            )),
        }
    }

    /// The next item of a TRUNCATE of several tables, or of a transaction that was buffered until
    /// its commit. Returns `None` after the last one.
    pub fn more(&mut self) -> Result<Option<Item<'_, '_>>, StreamError> {
        if let Some(relation) = self.pending_truncated_tables.pop() {
            let number = self.assign_row_ordinal()?;
            return self.filter_and_build_row(number, relation, Op::Truncate, None, None).map(Some);
        }
        let Some(replay) = &mut self.buffered_commit_reader else { return Ok(None) };
        let step = replay.step()?;
        if !matches!(step, ReplayStep::Message(_)) {
            self.test_decoding_parser.release();
        }
        match step {
            ReplayStep::Read(read) => Ok(Some(Item::Spill(read))),
            ReplayStep::Message(range) => match self.options.decoder {
                _ if replay.bytes().get(range.start) == Some(&OVERSIZED_CHANGE_TAG) => {
                    self.decode_buffered_oversized(range).map(Some)
                }
                Decoder::PgOutput => self.decode_buffered_message(range).map(Some),
                Decoder::TestDecoding => self.decode_buffered_line(range).map(Some),
            },
            ReplayStep::End if replay.has_file() => {
                let xid = replay.xid();
                replay.forget_file();
                Ok(Some(Item::Spill(Spill::Drop { xid })))
            }
            ReplayStep::End => {
                self.buffered_commit_reader = None;
                self.end_transaction().map(Some)
            }
        }
    }

    /// Takes the bytes that a [`Spill::Read`] has read from a spill file.
    pub fn spilled(&mut self, bytes: &[u8]) -> Result<(), StreamError> {
        match &mut self.buffered_commit_reader {
            Some(replay) => Ok(replay.chunk(bytes)?),
            None => {
                Err(self.out_of_order_error("a chunk of a spill file", "no transaction to replay"))
            }
        }
    }

    fn decode_pgoutput<'a>(
        &mut self,
        start: Lsn,
        data: &'a [u8],
    ) -> Result<Item<'_, 'a>, StreamError> {
        if let StreamPhase::StreamedBlock { xid } = self.phase {
            return self.buffer_streamed_message(start, xid, data);
        }
        // A logical message that arrives here is only counted. It is not decoded, because its
        // prefix need not be UTF-8.
        if data.first() == Some(&b'M') {
            self.counters.logical_messages += 1;
            return Ok(Item::Nothing);
        }
        match decode_pgoutput_message(start, data, false)? {
            Message::Insert { relation, new, .. } => {
                let number = self.assign_row_ordinal()?;
                self.filter_and_build_row(number, relation, Op::Insert, Some(new), None)
            }
            Message::Update { relation, old, new, .. } => {
                let number = self.assign_row_ordinal()?;
                self.filter_and_build_row(number, relation, Op::Update, Some(new), old)
            }
            Message::Delete { relation, kind, old, .. } => {
                let number = self.assign_row_ordinal()?;
                self.filter_and_build_row(number, relation, Op::Delete, None, Some((kind, old)))
            }
            Message::Begin { final_lsn, commit_time, xid } => {
                let commit_time_us = commit_time.saturating_add(POSTGRES_EPOCH_US);
                self.begin_transaction(TxHead { xid, final_lsn, commit_time_us }, Lsn::INVALID)
            }
            Message::Commit { commit_lsn, end_lsn, .. } => {
                self.handle_commit_message(commit_lsn, end_lsn)
            }
            other => self.handle_rare_message(start, other),
        }
    }

    /// Handles the infrequent messages, which occur at most once per transaction or table.
    #[inline(never)]
    fn handle_rare_message<'a>(
        &mut self,
        start: Lsn,
        message: Message<'_>,
    ) -> Result<Item<'_, 'a>, StreamError> {
        match message {
            Message::Relation { relation, .. } => {
                self.relations.learn(&relation, self.options.binary)?
            }
            Message::Truncate { relations, .. } => self.queue_truncated_tables(relations)?,
            Message::Type { id, namespace, name, .. } => {
                self.relations.learn_type(id, namespace, name)?
            }
            Message::Origin { .. } => {}
            Message::StreamStart { xid, .. } => {
                self.expect_between_transactions("a block of a streamed transaction")?;
                self.uncommitted_changes.begin(xid)?;
                self.phase = StreamPhase::StreamedBlock { xid };
                self.commit_time_us = None;
            }
            Message::StreamCommit { xid, commit_lsn, end_lsn, commit_time } => {
                let commit_time_us = commit_time.saturating_add(POSTGRES_EPOCH_US);
                let head = TxHead { xid, final_lsn: commit_lsn, commit_time_us };
                self.begin_transaction(head, end_lsn)?;
                self.buffered_commit_reader = Some(self.uncommitted_changes.take(xid));
            }
            Message::StreamAbort { xid, subxid, .. } => {
                self.expect_between_transactions("the abort of a transaction")?;
                if let Some(drop) = self.uncommitted_changes.abort(xid, subxid)? {
                    return Ok(Item::Spill(drop));
                }
            }
            Message::BeginPrepare(prepared)
            | Message::Prepare(prepared)
            | Message::CommitPrepared(prepared)
            | Message::RollbackPrepared { prepared, .. }
            | Message::StreamPrepare(prepared) => {
                return Err(StreamError::TwoPhase { gid: prepared.gid.to_owned(), start });
            }
            _ => {
                return Err(
                    self.out_of_order_error("a message", "a message type that is valid here")
                );
            }
        }
        Ok(Item::Nothing)
    }

    /// Buffers a message that arrives between Stream Start and Stream Stop. It is decoded only when
    /// its transaction commits.
    fn buffer_streamed_message<'a>(
        &mut self,
        start: Lsn,
        xid: u32,
        data: &[u8],
    ) -> Result<Item<'_, 'a>, StreamError> {
        match data.first() {
            Some(b'I' | b'U' | b'D' | b'T' | b'R') => {
                self.uncommitted_changes.meet(xid, data);
                let append = self.uncommitted_changes.append(xid, data)?;
                return Ok(append.map_or(Item::Nothing, Item::Spill));
            }
            Some(b'E') => {
                decode_pgoutput_message(start, data, true)?;
                self.phase = StreamPhase::BetweenTransactions;
            }
            Some(b'M') => self.counters.logical_messages += 1,
            Some(b'Y') => {
                return self
                    .handle_rare_message(start, decode_pgoutput_message(start, data, true)?);
            }
            Some(b'O') => {}
            _ => {
                return Err(
                    self.out_of_order_error("a message", "a change inside a streamed block")
                );
            }
        }
        Ok(Item::Nothing)
    }

    /// Decodes a pgoutput message that was buffered until its transaction committed.
    fn decode_buffered_message(
        &mut self,
        range: Range<usize>,
    ) -> Result<Item<'_, '_>, StreamError> {
        let StreamPhase::Transaction(tx) = &mut self.phase else { return Ok(Item::Nothing) };
        let Some(replay) = &self.buffered_commit_reader else { return Ok(Item::Nothing) };
        let data = replay.bytes().get(range).unwrap_or_default();
        let (xid, relation, op, new, old) =
            match decode_pgoutput_message(tx.header.final_lsn, data, true)? {
                Message::Insert { xid, relation, new } => {
                    (xid, relation, Op::Insert, Some(new), None)
                }
                Message::Update { xid, relation, old, new } => {
                    (xid, relation, Op::Update, Some(new), old)
                }
                Message::Delete { xid, relation, kind, old } => {
                    (xid, relation, Op::Delete, None, Some((kind, old)))
                }
                Message::Truncate { xid, relations, .. } => {
                    if !xid.is_some_and(|xid| replay.is_aborted(xid)) {
                        self.pending_truncated_tables.extend(relations);
                        self.pending_truncated_tables.reverse();
                    }
                    return Ok(Item::Nothing);
                }
                // Apply a Relation message even from an aborted subtransaction, because the server
                // does not send an unchanged description again.
                Message::Relation { relation, .. } => {
                    self.relations.learn(&relation, self.options.binary)?;
                    return Ok(Item::Nothing);
                }
                _ => {
                    return Err(
                        self.out_of_order_error("a message", "a change inside a streamed block")
                    );
                }
            };
        if xid.is_some_and(|xid| replay.is_aborted(xid)) {
            return Ok(Item::Nothing);
        }
        let number = tx.assign_row_ordinal(&mut self.counters);
        let filter = RowFilter { options: &self.options, counters: &mut self.counters };
        filter.row(&self.relations, number, relation, op, new, old)
    }

    fn begin_transaction<'a>(
        &mut self,
        head: TxHead,
        end_lsn: Lsn,
    ) -> Result<Item<'_, 'a>, StreamError> {
        self.expect_between_transactions("the begin of a transaction")?;
        let is_delivered = match self.options.decoder {
            Decoder::PgOutput => self.start_position.is_repeat(head.final_lsn),
            // With test_decoding, the final LSN is the end of the commit record and not its start.
            Decoder::TestDecoding => head.final_lsn <= self.start_position.end_lsn,
        };
        self.commit_time_us = Some(head.commit_time_us);
        let hash = self.options.config_hash;
        let already_delivered = self.start_position.rows_done(head.final_lsn, head.xid, hash);
        let tx = OpenTransaction {
            header: head,
            commit_end_lsn: end_lsn,
            is_fully_delivered: is_delivered,
            delivered_before_restart: already_delivered,
            next_row_ordinal: 0,
            logical_message_count: 0,
        };
        self.phase = StreamPhase::Transaction(tx);
        Ok(Item::Nothing)
    }

    fn handle_commit_message<'a>(
        &mut self,
        commit_lsn: Lsn,
        end_lsn: Lsn,
    ) -> Result<Item<'_, 'a>, StreamError> {
        let StreamPhase::Transaction(tx) = &mut self.phase else {
            return Err(self.out_of_order_error("the end of a transaction", "its begin"));
        };
        if tx.header.final_lsn != commit_lsn {
            let begun = tx.header.final_lsn;
            let ended = commit_lsn;
            return Err(StreamError::OtherCommit { begun, ended });
        }
        tx.commit_end_lsn = end_lsn;
        self.end_transaction()
    }

    fn end_transaction<'a>(&mut self) -> Result<Item<'_, 'a>, StreamError> {
        let StreamPhase::Transaction(tx) = self.phase else {
            return Err(self.out_of_order_error("the end of a transaction", "its begin"));
        };
        self.phase = StreamPhase::BetweenTransactions;
        if tx.is_fully_delivered {
            self.counters.repeated_transactions += 1;
            return Ok(Item::Nothing);
        }
        self.counters.transactions += 1;
        Ok(Item::TransactionEnd { end_lsn: tx.commit_end_lsn, final_lsn: tx.header.final_lsn })
    }

    fn queue_truncated_tables(&mut self, relations: RelationIds<'_>) -> Result<(), StreamError> {
        if !matches!(self.phase, StreamPhase::Transaction(_)) {
            return Err(self.out_of_order_error("a change", "the begin of its transaction"));
        }
        self.pending_truncated_tables.extend(relations);
        self.pending_truncated_tables.reverse();
        Ok(())
    }

    /// Assigns the next ordinal in the transaction. Returns `None` if the row with that ordinal was
    /// already delivered.
    #[inline]
    fn assign_row_ordinal(&mut self) -> Result<Option<Numbered>, StreamError> {
        match &mut self.phase {
            StreamPhase::Transaction(tx) => Ok(tx.assign_row_ordinal(&mut self.counters)),
            _ => Err(self.out_of_order_error("a change", "the begin of its transaction")),
        }
    }

    #[inline(always)]
    fn filter_and_build_row<'a>(
        &mut self,
        number: Option<Numbered>,
        relation: u32,
        op: Op,
        new: Option<Tuple<'a>>,
        old: Option<(OldKind, Tuple<'a>)>,
    ) -> Result<Item<'_, 'a>, StreamError> {
        let filter = RowFilter { options: &self.options, counters: &mut self.counters };
        filter.row(&self.relations, number, relation, op, new, old)
    }

    fn expect_between_transactions(&self, seen: &'static str) -> Result<(), StreamError> {
        match self.phase {
            StreamPhase::BetweenTransactions => Ok(()),
            _ => Err(self.out_of_order_error(seen, "the end of the transaction before it")),
        }
    }

    #[cold]
    fn out_of_order_error(&self, seen: &'static str, expected: &'static str) -> StreamError {
        let during = match self.phase {
            StreamPhase::BetweenTransactions => "between transactions",
            StreamPhase::Transaction(_) => "inside a transaction",
            StreamPhase::StreamedBlock { .. } => "inside a block of a streamed transaction",
            StreamPhase::Lines { .. } => "inside a test_decoding transaction",
        };
        StreamError::Misplaced { seen, during, expected }
    }
}

impl OpenTransaction {
    #[inline]
    fn assign_row_ordinal(&mut self, counters: &mut StreamCounters) -> Option<Numbered> {
        let ordinal = self.next_row_ordinal;
        self.next_row_ordinal += 1;
        if self.is_fully_delivered {
            return None;
        }
        if ordinal < self.delivered_before_restart {
            counters.repeated_rows += 1;
            return None;
        }
        Some(Numbered { tx: self.header, ordinal })
    }
}

#[inline(always)]
fn decode_pgoutput_message(
    start: Lsn,
    data: &[u8],
    is_streamed: bool,
) -> Result<Message<'_>, StreamError> {
    pgoutput::decode(data, is_streamed).map_err(|error| StreamError::Decode { start, error })
}

/// The table definitions that can be matched to the stream's relations by OID. With test_decoding
/// there are none, because its lines have no OIDs, and the relation ids are generated locally.
fn definitions_matchable_by_oid(decoder: Decoder, facts: &[TableFact]) -> &[TableFact] {
    if decoder == Decoder::PgOutput { facts } else { &[] }
}

/// Where in the replication stream an undelivered logical message lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogicalMessageLocation {
    /// The message is in this transaction, after the row with this ordinal. `u64::MAX` means before
    /// the first row.
    After(TxHead, u64),
    /// The message is not transactional, and lies between transactions.
    Alone,
}

/// Gives a logical message its position in the stream, so that a restart neither loses nor repeats
/// it.
///
/// A transactional message counts in the position like a row, but takes no row number, so the ids
/// of rows do not depend on `message_prefixes`.
///
/// A non-transactional message carries the end of its WAL record, and the server skips it if the
/// record *starts* below the start position. Its LSN is therefore a position like the end of a
/// transaction: a restart there omits this message and sends the next.
impl Stream {
    /// Locates a logical message with a configured prefix, which is not passed to
    /// [`Stream::message`]. Returns `None` if it was already delivered.
    pub(crate) fn locate_logical_message(
        &mut self,
        head: &LogicalMessageHeader<'_>,
    ) -> Result<Option<LogicalMessageLocation>, StreamError> {
        match (&mut self.phase, head.is_transactional) {
            (StreamPhase::Transaction(tx), true) => {
                tx.logical_message_count += 1;
                if tx.next_row_ordinal < tx.delivered_before_restart {
                    tx.delivered_before_restart -= 1;
                    return Ok(None);
                }
                Ok((!tx.is_fully_delivered).then_some(LogicalMessageLocation::After(
                    tx.header,
                    tx.next_row_ordinal.wrapping_sub(1),
                )))
            }
            (StreamPhase::BetweenTransactions, false)
                if head.lsn <= self.start_position.end_lsn =>
            {
                Ok(None)
            }
            (StreamPhase::BetweenTransactions, false) => {
                self.commit_time_us = None;
                Ok(Some(LogicalMessageLocation::Alone))
            }
            _ => {
                Err(self
                    .out_of_order_error("a logical message", "a message type that is valid here"))
            }
        }
    }

    /// Converts a row's ordinal into its index among both the rows and the logical messages of its
    /// transaction, which is what a position counts.
    pub(crate) fn index_among_rows_and_messages(
        &self,
        head: TxHead,
        row: u64,
    ) -> Option<(TxHead, u64)> {
        let messages = match self.phase {
            StreamPhase::Transaction(tx) if tx.header == head => tx.logical_message_count,
            _ => 0,
        };
        Some((head, (row.wrapping_add(1) + messages).checked_sub(1)?))
    }
}

/// The byte that marks the first bytes of an oversized change in the buffer of uncommitted changes.
/// No other buffered message starts with it.
const OVERSIZED_CHANGE_TAG: u8 = b'!';

/// Handles changes that are too large for an Iggy message. Only their head, the first bytes, is
/// read. It names the table and the operation, which is enough to count and filter them like any
/// row, and to refuse those that are captured.
///
/// The head of an uncommitted change is buffered until its commit, in the format `'!' size:4 head`.
impl Stream {
    /// Replaces [`Stream::message`] for a CopyData message of `size` bytes, of which only the
    /// `head` was read.
    pub fn skipped<'a>(&mut self, head: &[u8], size: u32) -> Result<Item<'_, 'a>, StreamError> {
        let Replication::Data { start, data, .. } = replication::parse(head)? else {
            return Err(self.not_a_change_error());
        };
        match (self.options.decoder, data.first(), self.phase) {
            (Decoder::PgOutput, Some(b'M'), _) | (Decoder::TestDecoding, Some(b'm'), _) => {
                self.counters.logical_messages += 1;
                Ok(Item::Nothing)
            }
            (_, _, StreamPhase::StreamedBlock { xid } | StreamPhase::Lines { xid }) => {
                if self.options.decoder == Decoder::PgOutput {
                    self.uncommitted_changes.meet(xid, data);
                }
                let marked = [&[OVERSIZED_CHANGE_TAG][..], &size.to_le_bytes(), data].concat();
                Ok(self
                    .uncommitted_changes
                    .append(xid, &marked)?
                    .map_or(Item::Nothing, Item::Spill))
            }
            _ => self.handle_oversized_change(start, data, size),
        }
    }

    /// Decodes the first bytes of an oversized change, which were buffered until its transaction
    /// committed.
    fn decode_buffered_oversized<'a>(
        &mut self,
        range: Range<usize>,
    ) -> Result<Item<'_, 'a>, StreamError> {
        let marked =
            self.buffered_commit_reader.as_ref().and_then(|replay| replay.bytes().get(range));
        let marked = marked.unwrap_or_default().to_vec();
        match (self.phase, marked.split_first_chunk::<5>()) {
            (StreamPhase::Transaction(tx), Some(([_, size @ ..], head))) => {
                self.handle_oversized_change(tx.header.final_lsn, head, u32::from_le_bytes(*size))
            }
            _ => Err(self.not_a_change_error()),
        }
    }

    fn handle_oversized_change<'a>(
        &mut self,
        start: Lsn,
        head: &[u8],
        size: u32,
    ) -> Result<Item<'_, 'a>, StreamError> {
        let Some((relation, op)) = self.oversized_table_and_op(start, head)? else {
            return Ok(Item::Nothing);
        };
        let number = self.assign_row_ordinal()?;
        Ok(match self.filter_and_build_row(number, relation, op, None, None)? {
            Item::Row(row) => Item::TooLarge { row, size },
            nothing => nothing,
        })
    }

    /// The table's OID and the operation of an oversized change, or `None` if its subtransaction
    /// was aborted.
    fn oversized_table_and_op(
        &mut self,
        start: Lsn,
        head: &[u8],
    ) -> Result<Option<(u32, Op)>, StreamError> {
        if self.options.decoder == Decoder::TestDecoding {
            let change = test_decoding::change_head(head);
            let change = change.map_err(|error| StreamError::Line { start, error })?;
            let known = self.test_decoding_parser.learn(&mut self.relations, &change, start)?;
            return Ok(Some((known.oid, known.op)));
        }
        let op = match head.first() {
            Some(b'I') => Op::Insert,
            Some(b'U') => Op::Update,
            Some(b'D') => Op::Delete,
            _ => return Err(self.not_a_change_error()),
        };
        let replay = self.buffered_commit_reader.as_ref();
        let read = pgoutput::change_head(head, replay.is_some());
        let (xid, relation) = read.map_err(|error| StreamError::Decode { start, error })?;
        let is_aborted = replay.zip(xid).is_some_and(|(replay, xid)| replay.is_aborted(xid));
        Ok((!is_aborted).then_some((relation, op)))
    }

    fn not_a_change_error(&self) -> StreamError {
        self.out_of_order_error("a message too large to be read", "a changed row")
    }
}

#[cfg(test)]
mod tests;
