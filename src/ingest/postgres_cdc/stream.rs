//! From replication messages to rows: one pure machine per replication connection.
//!
//! Transactions arrive whole and in commit order. With `streaming = on` they may also arrive in
//! blocks before the commit; those wait in the [`Spool`] and yield the same items at the commit.
//! test_decoding reports the commit LSN only at the end, so its lines are spooled too.
//!
//! Messages out of protocol order are refused. Rows are numbered before any filter, and a repeated
//! transaction yields nothing. Relation messages in a streamed block are spooled with its rows and
//! take effect at the commit.

mod lines;
mod logical;
mod oversized;

pub(crate) use self::logical::Place;
use super::StreamError;
use super::filter::{Filter, Numbered};
use super::lineage::Claims;
use super::position::Position;
use super::spill::{Replay, ReplayStep, Spool};
use super::test_decoding::{Lines, TableFact};
use crate::batch::KnownTable;
use crate::config::{Decoder, Operations, Tables};
use crate::ingest::postgres::relation::{Domain, Relations};
use crate::ingest::postgres::row::{Item, Op, Row, Spill, TxHead};
use crate::ingest::{Mode, Source};
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{self, Message, OldKind, RelationIds, Tuple};
use crate::pg_wire::query::Rows;
use crate::pg_wire::replication::{self, Replication};
pub use crate::status::slot::StreamCounters;

/// Microseconds from the Unix epoch to 2000-01-01, from which Postgres counts.
pub const POSTGRES_EPOCH_US: i64 = 946_684_800_000_000;

/// The options of a stream.
#[derive(Clone, Debug)]
pub struct StreamOptions {
    /// Output plugin of the slot.
    pub decoder: Decoder,
    /// The tables to capture.
    pub tables: Tables,
    /// The operations to capture.
    pub operations: Operations,
    /// Column names in snake case.
    pub snake_case_columns: bool,
    /// Values come in binary form.
    pub binary: bool,
    /// [`super::position::config_hash`] of this connection.
    pub config_hash: u64,
    /// The table facts from set-up. test_decoding describes only the columns in a line, and
    /// pgoutput does not mark the primary key under REPLICA IDENTITY FULL.
    pub facts: Vec<TableFact>,
    /// Bytes of open transactions that may stay in memory.
    pub spool_memory: usize,
}

/// The state machine of one replication stream.
#[derive(Debug)]
pub struct Stream {
    options: StreamOptions,
    position: Position,
    relations: Relations,
    spool: Spool,
    lines: Lines,
    inside: Inside,
    replay: Option<Replay>,
    /// Tables of a TRUNCATE whose events are still to come, the next one last.
    truncated: Vec<u32>,
    counters: StreamCounters,
    commit_time_us: Option<i64>,
}

#[derive(Clone, Copy, Debug)]
enum Inside {
    /// No transaction is half received.
    Nothing,
    /// A committed transaction is arriving or being replayed.
    Transaction(OpenTx),
    /// A streamed block of an uncommitted transaction.
    Piece { xid: u32 },
    /// The lines of a transaction whose commit LSN is not known yet.
    Lines { xid: u32 },
}

#[derive(Clone, Copy, Debug)]
struct OpenTx {
    head: TxHead,
    end_lsn: Lsn,
    /// Whether the whole transaction was already delivered.
    repeat: bool,
    /// The number of rows and logical messages already delivered, less the messages met again.
    done: u64,
    /// Number of the next row.
    ordinal: u64,
    /// The logical messages with a listed prefix so far.
    messages: u64,
}

impl Stream {
    /// A connection that starts at `position`.
    pub fn new(options: StreamOptions, position: Position) -> Stream {
        let mut relations = Relations::new(options.tables.clone(), options.snake_case_columns);
        relations.restart(described(options.decoder, &options.facts));
        Stream {
            relations,
            spool: Spool::new(options.spool_memory),
            lines: Lines::new(&options.facts),
            options,
            position,
            inside: Inside::Nothing,
            replay: None,
            truncated: Vec::new(),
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
        let mut files = self.spool.clear();
        if let Some(replay) = self.replay.take().filter(Replay::has_file) {
            files.push(replay.xid());
        }
        self.relations.restart(described(self.options.decoder, &facts));
        self.options.facts = facts;
        self.lines = Lines::new(&self.options.facts);
        self.options.config_hash = config_hash;
        self.options.binary = binary;
        self.position = position;
        self.inside = Inside::Nothing;
        self.truncated.clear();
        files
    }

    /// Sets the captured tables ([`super::lineage`]). Call it for each connection and when tables
    /// are added.
    pub fn remember(&mut self, known: &[KnownTable]) {
        let has_oids = self.options.decoder == Decoder::PgOutput;
        self.relations.owe(Claims::new(known, &self.options.facts, has_oids));
    }

    /// The domains that set-up found, for each connection. test_decoding sends only their names.
    pub(crate) fn learn_domains(&mut self, domains: &[Domain]) {
        self.relations.learn_domains(domains);
    }

    /// The table of the latest Relation message, until the caller takes it.
    #[inline]
    pub(crate) fn described(&mut self) -> &mut Option<u32> {
        &mut self.relations.described
    }

    /// The position just past the committed transaction that is half received.
    pub(crate) fn behind_open(&self) -> Option<Lsn> {
        let Inside::Transaction(tx) = &self.inside else { return None };
        let is_start_of_commit = self.options.decoder == Decoder::PgOutput;
        Some(Lsn(tx.head.final_lsn.0.saturating_add(u64::from(is_start_of_commit))))
    }

    /// Whether no transaction is half received: see [`super::confirm::Confirm::keepalive`].
    pub fn is_between(&self) -> bool {
        matches!(self.inside, Inside::Nothing) && !self.has_more()
    }

    /// Whether [`Stream::more`] has an item before the next message.
    #[inline]
    pub fn has_more(&self) -> bool {
        self.replay.is_some() || !self.truncated.is_empty()
    }

    /// The counters, summed over all connections.
    pub fn counters(&self) -> StreamCounters {
        self.counters
    }

    /// The commit time of the last transaction, if it is committed; see [`TxHead::commit_time_us`].
    pub fn commit_time_us(&self) -> Option<i64> {
        self.commit_time_us
    }

    /// Bytes of open transactions in memory, and their number.
    pub fn spooled(&self) -> (usize, usize) {
        (self.spool.in_memory(), self.spool.len())
    }

    /// For the transaction being replayed: its bytes in memory, and those read but not consumed.
    pub fn returning(&self) -> (usize, usize) {
        self.replay.as_ref().map_or((0, 0), |replay| (replay.in_memory(), replay.left()))
    }

    /// The fast path for an insert into a captured table, the most common message. For anything
    /// else it returns `None` without side effects, and the caller uses [`Stream::message`].
    #[inline(always)] // the row is made where it is used, and moved about in no enum
    pub fn inserted<'a>(&mut self, body: &'a [u8]) -> Option<Row<'_, 'a>> {
        let has_more = self.has_more();
        let Inside::Transaction(tx) = &mut self.inside else { return None };
        let (relation, new) = pgoutput::plain_insert(replication::change(body)?)?;
        let relation = self.relations.get(relation)?;
        let is_wanted = self.options.operations.insert && relation.captured;
        let is_done = tx.repeat || tx.ordinal < tx.done;
        if has_more || !is_wanted || is_done || new.len() != relation.columns.len() {
            return None;
        }
        let ordinal = tx.ordinal;
        tx.ordinal += 1;
        Some(Row { relation, op: Op::Insert, new: Some(new), old: None, tx: tx.head, ordinal })
    }

    /// One CopyData message of the server. Then [`Stream::more`] while [`Stream::has_more`].
    #[inline(never)]
    pub fn message<'a>(&mut self, body: &'a [u8]) -> Result<Item<'_, 'a>, StreamError> {
        match replication::parse(body)? {
            Replication::Keepalive { wal_end, reply_requested, .. } => {
                Ok(Item::Keepalive { wal_end, reply_requested })
            }
            Replication::Data { .. } if self.has_more() => {
                Err(self.misplaced("a message", "the rest of the previous message"))
            }
            Replication::Data { start, data, .. } => match self.options.decoder {
                Decoder::PgOutput => self.pgoutput(start, data),
                Decoder::TestDecoding => self.line(start, data),
            },
        }
    }

    /// A query that must be answered before [`Stream::more`], which would otherwise return
    /// rolled-back rows.
    pub fn question(&self) -> Option<String> {
        let Inside::Transaction(tx) = &self.inside else { return None };
        self.replay.as_ref()?.question(tx.head.final_lsn)
    }

    /// The answer to [`Stream::question`].
    pub fn answer(&mut self, answer: &[Rows]) -> Result<(), StreamError> {
        let Some(replay) = &mut self.replay else { return Ok(()) };
        let xid = replay.xid();
        let subxid = |row: &Vec<Option<String>>| row.first()?.as_ref()?.parse().ok();
        let aborted = answer.first().and_then(|rows| rows.rows.iter().map(subxid).collect());
        match aborted.filter(|aborted: &Vec<u32>| !aborted.contains(&xid)) {
            Some(aborted) => Ok(replay.answer(&aborted)?),
            None => Err(self.misplaced(
                "a list of aborted subtransactions",
                "a list from the server that sends the stream",
            )),
        }
    }

    /// The next item of a message that yields several; `None` after the last one.
    pub fn more(&mut self) -> Result<Option<Item<'_, '_>>, StreamError> {
        if let Some(relation) = self.truncated.pop() {
            let number = self.number()?;
            return self.row(number, relation, Op::Truncate, None, None).map(Some);
        }
        let Some(replay) = &mut self.replay else { return Ok(None) };
        let step = replay.step()?;
        if !matches!(step, ReplayStep::Message(_)) {
            self.lines.release();
        }
        match step {
            ReplayStep::Read(read) => Ok(Some(Item::Spill(read))),
            ReplayStep::Message(range) => match self.options.decoder {
                _ if replay.bytes().get(range.start) == Some(&oversized::MARK) => {
                    self.replayed_head(range).map(Some)
                }
                Decoder::PgOutput => self.replayed(range).map(Some),
                Decoder::TestDecoding => self.replayed_line(range).map(Some),
            },
            ReplayStep::End if replay.has_file() => {
                let xid = replay.xid();
                replay.forget_file();
                Ok(Some(Item::Spill(Spill::Drop { xid })))
            }
            ReplayStep::End => {
                self.replay = None;
                self.commit().map(Some)
            }
        }
    }

    /// The bytes that [`Spill::Read`] asked for.
    pub fn spilled(&mut self, bytes: &[u8]) -> Result<(), StreamError> {
        match &mut self.replay {
            Some(replay) => Ok(replay.chunk(bytes)?),
            None => Err(self.misplaced("a chunk of a spill file", "no transaction to replay")),
        }
    }

    fn pgoutput<'a>(&mut self, start: Lsn, data: &'a [u8]) -> Result<Item<'_, 'a>, StreamError> {
        if let Inside::Piece { xid } = self.inside {
            return self.piece(start, xid, data);
        }
        // A logical message is only counted, so its prefix need not be UTF-8.
        if data.first() == Some(&b'M') {
            self.counters.logical_messages += 1;
            return Ok(Item::Nothing);
        }
        match decode(start, data, false)? {
            Message::Insert { relation, new, .. } => {
                let number = self.number()?;
                self.row(number, relation, Op::Insert, Some(new), None)
            }
            Message::Update { relation, old, new, .. } => {
                let number = self.number()?;
                self.row(number, relation, Op::Update, Some(new), old)
            }
            Message::Delete { relation, kind, old, .. } => {
                let number = self.number()?;
                self.row(number, relation, Op::Delete, None, Some((kind, old)))
            }
            Message::Begin { final_lsn, commit_time, xid } => {
                let commit_time_us = commit_time.saturating_add(POSTGRES_EPOCH_US);
                self.begin(TxHead { xid, final_lsn, commit_time_us }, Lsn::INVALID)
            }
            Message::Commit { commit_lsn, end_lsn, .. } => self.commit_at(commit_lsn, end_lsn),
            other => self.rare(start, other),
        }
    }

    /// Handles the infrequent messages, which occur at most once per transaction or table.
    #[inline(never)]
    fn rare<'a>(&mut self, start: Lsn, message: Message<'_>) -> Result<Item<'_, 'a>, StreamError> {
        match message {
            Message::Relation { relation, .. } => {
                self.relations.learn(&relation, self.options.binary)?
            }
            Message::Truncate { relations, .. } => self.truncate(relations)?,
            Message::Type { id, namespace, name, .. } => {
                self.relations.learn_type(id, namespace, name)?
            }
            Message::Origin { .. } => {}
            Message::StreamStart { xid, .. } => {
                self.between("a block of a streamed transaction")?;
                self.spool.begin(xid)?;
                (self.inside, self.commit_time_us) = (Inside::Piece { xid }, None);
            }
            Message::StreamCommit { xid, commit_lsn, end_lsn, commit_time } => {
                let commit_time_us = commit_time.saturating_add(POSTGRES_EPOCH_US);
                let head = TxHead { xid, final_lsn: commit_lsn, commit_time_us };
                self.begin(head, end_lsn)?;
                self.replay = Some(self.spool.take(xid));
            }
            Message::StreamAbort { xid, subxid, .. } => {
                self.between("the abort of a transaction")?;
                if let Some(drop) = self.spool.abort(xid, subxid)? {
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
            _ => return Err(self.misplaced("a message", "a message type that is valid here")),
        }
        Ok(Item::Nothing)
    }

    /// Spools a message between Stream Start and Stream Stop unchanged, to be decoded at the
    /// commit.
    fn piece<'a>(
        &mut self,
        start: Lsn,
        xid: u32,
        data: &[u8],
    ) -> Result<Item<'_, 'a>, StreamError> {
        match data.first() {
            Some(b'I' | b'U' | b'D' | b'T' | b'R') => {
                self.spool.meet(xid, data);
                let append = self.spool.append(xid, data)?;
                return Ok(append.map_or(Item::Nothing, Item::Spill));
            }
            Some(b'E') => {
                decode(start, data, true)?;
                self.inside = Inside::Nothing;
            }
            Some(b'M') => self.counters.logical_messages += 1,
            Some(b'Y') => return self.rare(start, decode(start, data, true)?),
            Some(b'O') => {}
            _ => return Err(self.misplaced("a message", "a change inside a streamed block")),
        }
        Ok(Item::Nothing)
    }

    /// Handles a spooled message.
    fn replayed(&mut self, range: std::ops::Range<usize>) -> Result<Item<'_, '_>, StreamError> {
        let Inside::Transaction(tx) = &mut self.inside else { return Ok(Item::Nothing) };
        let Some(replay) = &self.replay else { return Ok(Item::Nothing) };
        let data = replay.bytes().get(range).unwrap_or_default();
        let (xid, relation, op, new, old) = match decode(tx.head.final_lsn, data, true)? {
            Message::Insert { xid, relation, new } => (xid, relation, Op::Insert, Some(new), None),
            Message::Update { xid, relation, old, new } => {
                (xid, relation, Op::Update, Some(new), old)
            }
            Message::Delete { xid, relation, kind, old } => {
                (xid, relation, Op::Delete, None, Some((kind, old)))
            }
            Message::Truncate { xid, relations, .. } => {
                if !xid.is_some_and(|xid| replay.is_aborted(xid)) {
                    self.truncated.extend(relations);
                    self.truncated.reverse();
                }
                return Ok(Item::Nothing);
            }
            // This applies even in an aborted sub-transaction, because the server does not repeat
            // an unchanged description.
            Message::Relation { relation, .. } => {
                self.relations.learn(&relation, self.options.binary)?;
                return Ok(Item::Nothing);
            }
            _ => return Err(self.misplaced("a message", "a change inside a streamed block")),
        };
        if xid.is_some_and(|xid| replay.is_aborted(xid)) {
            return Ok(Item::Nothing);
        }
        let number = tx.next(&mut self.counters);
        let filter = Filter { options: &self.options, counters: &mut self.counters };
        filter.row(&self.relations, number, relation, op, new, old)
    }

    fn begin<'a>(&mut self, head: TxHead, end_lsn: Lsn) -> Result<Item<'_, 'a>, StreamError> {
        self.between("the begin of a transaction")?;
        let repeat = match self.options.decoder {
            Decoder::PgOutput => self.position.is_repeat(head.final_lsn),
            // Its final LSN is the end of the commit record.
            Decoder::TestDecoding => head.final_lsn <= self.position.end_lsn,
        };
        self.commit_time_us = Some(head.commit_time_us);
        let hash = self.options.config_hash;
        let done = self.position.rows_done(head.final_lsn, head.xid, hash);
        let tx = OpenTx { head, end_lsn, repeat, done, ordinal: 0, messages: 0 };
        self.inside = Inside::Transaction(tx);
        Ok(Item::Nothing)
    }

    fn commit_at<'a>(
        &mut self,
        commit_lsn: Lsn,
        end_lsn: Lsn,
    ) -> Result<Item<'_, 'a>, StreamError> {
        let Inside::Transaction(tx) = &mut self.inside else {
            return Err(self.misplaced("the end of a transaction", "its begin"));
        };
        if tx.head.final_lsn != commit_lsn {
            let (begun, ended) = (tx.head.final_lsn, commit_lsn);
            return Err(StreamError::OtherCommit { begun, ended });
        }
        tx.end_lsn = end_lsn;
        self.commit()
    }

    fn commit<'a>(&mut self) -> Result<Item<'_, 'a>, StreamError> {
        let Inside::Transaction(tx) = self.inside else {
            return Err(self.misplaced("the end of a transaction", "its begin"));
        };
        self.inside = Inside::Nothing;
        if tx.repeat {
            self.counters.repeated_transactions += 1;
            return Ok(Item::Nothing);
        }
        self.counters.transactions += 1;
        Ok(Item::TransactionEnd {
            end_lsn: tx.end_lsn,
            final_lsn: tx.head.final_lsn,
            commit_time_us: tx.head.commit_time_us,
        })
    }

    fn truncate(&mut self, relations: RelationIds<'_>) -> Result<(), StreamError> {
        if !matches!(self.inside, Inside::Transaction(_)) {
            return Err(self.misplaced("a change", "the begin of its transaction"));
        }
        self.truncated.extend(relations);
        self.truncated.reverse();
        Ok(())
    }

    /// The number of the next row; `None` if that row was already delivered.
    #[inline]
    fn number(&mut self) -> Result<Option<Numbered>, StreamError> {
        match &mut self.inside {
            Inside::Transaction(tx) => Ok(tx.next(&mut self.counters)),
            _ => Err(self.misplaced("a change", "the begin of its transaction")),
        }
    }

    #[inline(always)]
    fn row<'a>(
        &mut self,
        number: Option<Numbered>,
        relation: u32,
        op: Op,
        new: Option<Tuple<'a>>,
        old: Option<(OldKind, Tuple<'a>)>,
    ) -> Result<Item<'_, 'a>, StreamError> {
        let filter = Filter { options: &self.options, counters: &mut self.counters };
        filter.row(&self.relations, number, relation, op, new, old)
    }

    fn between(&self, seen: &'static str) -> Result<(), StreamError> {
        match self.inside {
            Inside::Nothing => Ok(()),
            _ => Err(self.misplaced(seen, "the end of the transaction before it")),
        }
    }

    #[cold]
    fn misplaced(&self, seen: &'static str, expected: &'static str) -> StreamError {
        let during = match self.inside {
            Inside::Nothing => "between transactions",
            Inside::Transaction(_) => "inside a transaction",
            Inside::Piece { .. } => "inside a block of a streamed transaction",
            Inside::Lines { .. } => "inside a test_decoding transaction",
        };
        StreamError::Misplaced { seen, during, expected }
    }
}

impl Source for Stream {
    fn mode(&self) -> Mode {
        Mode::Cdc
    }

    fn position(&self) -> u64 {
        self.position.end_lsn.0
    }
}

impl OpenTx {
    #[inline]
    fn next(&mut self, counters: &mut StreamCounters) -> Option<Numbered> {
        let ordinal = self.ordinal;
        self.ordinal += 1;
        if self.repeat {
            return None;
        }
        if ordinal < self.done {
            counters.repeated_rows += 1;
            return None;
        }
        Some(Numbered { tx: self.head, ordinal })
    }
}

#[inline(always)]
fn decode(start: Lsn, data: &[u8], is_streamed: bool) -> Result<Message<'_>, StreamError> {
    pgoutput::decode(data, is_streamed).map_err(|error| StreamError::Decode { start, error })
}

/// The facts whose OIDs match the stream's relations. With test_decoding there are none, because
/// its relation numbers are synthetic.
fn described(decoder: Decoder, facts: &[TableFact]) -> &[TableFact] {
    if decoder == Decoder::PgOutput { facts } else { &[] }
}

#[cfg(test)]
mod tests;
