//! Reads the replication stream: one read at a time, and the next only when the last is appended.
//!
//! A streamed transaction that waited in a spill file is read back piece by piece in the same way.

use std::time::Duration;

use bytes::Bytes;

use super::encoder::RowEncoder;
use super::logical::LogicalMessages;
use super::snapshots::Snapshots;
use crate::config::CapturePlan;
use crate::fanout::writer::BatchWriter;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::pg_session::{READ_BYTES, ReadBuffer};
use crate::ingest::postgres::envelope::Debezium;
use crate::ingest::postgres::row::{Item, Op, Spill};
use crate::ingest::postgres_cdc::backlog::Backlog;
use crate::ingest::postgres_cdc::{Position, SetupDone, Stream, StreamError, StreamOptions};
use crate::ingest::source::{Input, Polled, SourceError};
use crate::pg_wire::frame::Messages;
use crate::pg_wire::query::Rows;
use crate::pg_wire::{Lsn, replication};
use crate::time::Millis;

/// Bytes of uncommitted transactions that stay in memory before they are spilled.
const SPOOL_MEMORY: usize = 1 << 20;
/// The tag of CopyData.
const COPY_DATA: u8 = b'd';
/// The status detail while the commit log query is unanswered.
const AWAITS_COMMIT_LOG: &str = "the database has not answered the query for rolled-back \
    subtransactions: check that it accepts and answers ordinary connections";

/// An item of the stream that the source has to act on.
pub(super) enum Signal {
    /// `has_rows`: rows of the transaction are in the batch under construction.
    Commit {
        final_lsn: Lsn,
        end_lsn: Lsn,
        has_rows: bool,
    },
    Keepalive {
        wal_end: Lsn,
        reply_requested: bool,
    },
    Spill(Spill),
    /// A row was too large to read.
    Oversized,
}

/// Why reading cannot continue.
pub(super) enum ReadError {
    Stream(StreamError),
    Row(SourceError),
}

/// What the reader has to do next.
pub(super) enum Next {
    /// Return this from `poll`.
    Yield(Polled),
    /// Run this commit log query on the query session, then call [`Reader::handle_commit_log`].
    Query(String),
    /// One item of a replayed transaction, or one logical message, was handled.
    Replayed(Option<Signal>),
    /// Work through this chunk with [`Reader::read`], then put the rest back into the buffer.
    Chunk(Bytes),
}

/// The stream with its buffered input.
pub(super) struct Reader {
    pub stream: Stream,
    backlog: Backlog,
    /// Set if each message of the server is inspected: for listed prefixes, and for Debezium.
    pub logical: Option<Box<LogicalMessages>>,
    pub buffer: ReadBuffer,
    /// Unfinished operations on spill files, and the bytes that they write.
    spilling: (u32, u64),
    /// A read of a spill file that waits for memory.
    deferred: Option<Spill>,
    /// Since when a transaction waits to learn which sub-transactions were rolled back.
    commit_log_since: Option<Millis>,
}

impl Reader {
    /// A reader that expects text values, until [`Reader::restart`] says otherwise.
    pub fn new(plan: &CapturePlan) -> Reader {
        let options = StreamOptions {
            decoder: plan.decoder,
            tables: plan.tables.clone(),
            operations: plan.operations,
            snake_case_columns: plan.snake_case_columns,
            config_hash: 0,
            binary: false,
            facts: Vec::new(),
            spool_memory: SPOOL_MEMORY,
        };
        Reader {
            stream: Stream::new(options, Position::default()),
            backlog: Backlog::default(),
            logical: None,
            buffer: ReadBuffer::default(),
            spilling: (0, 0),
            deferred: None,
            commit_log_since: None,
        }
    }

    /// The session has ended, so nothing that was requested from it arrives.
    pub fn reset(&mut self) {
        (self.buffer, self.deferred, self.commit_log_since) = (ReadBuffer::default(), None, None);
    }

    /// Continues at `position`, and drops the transactions that wait for their commit.
    pub fn restart(&mut self, cx: &mut SourceCtx<'_>, position: Position, setup: &SetupDone) {
        self.reset();
        let facts = setup.facts.clone();
        for xid in self.stream.restart(position, setup.config_hash, setup.binary, facts) {
            self.spill(cx, Spill::Drop { xid });
        }
    }

    pub fn input(&self, may_read: bool) -> Input {
        let buffered = self.stream.spooled().0 + self.stream.returning().0;
        let may_read = may_read && !self.is_replay_waiting() && !self.stream.has_more();
        let input = self.buffer.input(may_read);
        Input {
            held: input.held + buffered as u64 + self.spilling.1,
            is_spilling: self.spilling.0 > 0,
            blocked: self.commit_log_since.map(|since| (since, AWAITS_COMMIT_LOG)),
            ..input
        }
    }

    /// Extra linger while the rows are old anyway.
    pub fn linger(&self) -> Duration {
        self.stream.commit_time_us().map_or(Duration::ZERO, |time| self.backlog.patience(time))
    }

    /// Refuses a row of which only the `head` was read.
    pub fn handle_skipped(
        &mut self,
        batch: &mut BatchWriter<'_>,
        (encoder, snapshots): (&mut RowEncoder, &mut Snapshots),
        (head, size): (&[u8], u32),
    ) -> Result<Option<Signal>, ReadError> {
        self.buffer = ReadBuffer::default();
        if let Some(logical) = &mut self.logical
            && let Some(listed) = logical.find(head)
        {
            return logical.append(batch, (&mut self.stream, encoder), listed, Some(size));
        }
        let item = self.stream.skipped(head, size).map_err(ReadError::Stream)?;
        snapshots.record(&item);
        encode(batch, encoder, item)
    }

    pub fn spill(&mut self, cx: &mut SourceCtx<'_>, op: Spill) {
        self.spilling.0 += 1;
        if let Spill::Append { bytes, .. } = &op {
            self.spilling.1 += bytes.len() as u64;
        }
        cx.request(Action::Spill(op));
    }

    /// An operation on a spill file has ended, and has read `bytes` for the current stream.
    pub fn handle_spilled(&mut self, bytes: &[u8]) -> Result<(), StreamError> {
        self.spilling = match self.spilling {
            (0 | 1, _) => (0, 0),
            (count, written) => (count - 1, written),
        };
        if bytes.is_empty() || !self.stream.has_more() {
            Ok(())
        } else {
            self.stream.spilled(bytes)
        }
    }

    pub fn awaits_commit_log(&self) -> bool {
        self.commit_log_since.is_some()
    }

    pub fn handle_commit_log(&mut self, rows: &[Rows]) -> Result<(), StreamError> {
        self.commit_log_since = None;
        self.stream.answer(rows)
    }

    /// Takes one message from a chunk. It is delivered if its prefix is listed, and otherwise
    /// returned as a chunk of its own.
    #[cold]
    #[inline(never)]
    fn inspect(
        &mut self,
        batch: &mut BatchWriter<'_>,
        encoder: &mut RowEncoder,
        mut chunk: Bytes,
    ) -> Result<Next, ReadError> {
        let mut messages = Messages::new(&chunk);
        let Some((_, body)) = messages.find(|(tag, _)| *tag == COPY_DATA) else {
            return Ok(Next::Replayed(None));
        };
        self.buffer.put_back(chunk.slice_ref(messages.rest()));
        if let Some(logical) = &mut self.logical
            && let Some(listed) = logical.find(body)
        {
            replication::sent_at(body).into_iter().for_each(|at| self.backlog.sent(at));
            let signal = logical.append(batch, (&mut self.stream, encoder), listed, None);
            return signal.map(Next::Replayed);
        }
        if let Some(debezium) = encoder.debezium() {
            debezium.observe(body);
        }
        let length = chunk.len() - messages.rest().len();
        chunk.truncate(length);
        Ok(Next::Chunk(chunk))
    }

    /// Continues a replay, which comes before the rest of the chunk, or else returns the chunk.
    pub fn next(
        &mut self,
        cx: &mut SourceCtx<'_>,
        encoder: &mut RowEncoder,
        watcher: Option<&mut Snapshots>,
    ) -> Result<Next, ReadError> {
        if self.deferred.is_some() {
            // A message that is half replayed continues once no ack can make room for it, because
            // nothing else frees its memory.
            let is_half_read = self.stream.returning().1 >= READ_BYTES as usize / 2;
            let must_continue = is_half_read && cx.batch.producer().in_flight() == 0;
            let is_full = cx.batch.is_blocked() || cx.batch.producer().is_window_full();
            if let Some(op) = self.deferred.take_if(|_| must_continue || !is_full) {
                self.spill(cx, op);
            }
        }
        if !self.stream.has_more() {
            let chunk = self.buffer.take(cx.batch.is_blocked());
            return match chunk {
                None => Ok(Next::Yield(Polled::Idle)),
                Some(chunk) if self.logical.is_none() => Ok(Next::Chunk(chunk)),
                Some(chunk) => self.inspect(&mut cx.batch, encoder, chunk),
            };
        }
        if self.is_replay_waiting() {
            return Ok(Next::Yield(Polled::Idle));
        }
        if let Some(sql) = self.stream.question() {
            self.commit_log_since.get_or_insert(cx.now.mono);
            return Ok(Next::Query(sql));
        }
        let Some(item) = self.stream.more().map_err(ReadError::Stream)? else {
            let polled = if self.stream.has_more() { Polled::Idle } else { Polled::More };
            return Ok(Next::Yield(polled));
        };
        if let Some(snapshots) = watcher {
            snapshots.record(&item);
        }
        Ok(Next::Replayed(match encode(&mut cx.batch, encoder, item)? {
            Some(Signal::Spill(op @ Spill::Read { .. })) => {
                self.deferred = Some(op);
                None
            }
            signal => signal,
        }))
    }

    /// Appends inserted rows until the batch says to yield, or handles one other message.
    pub fn read(
        &mut self,
        batch: &mut BatchWriter<'_>,
        encoder: &mut RowEncoder,
        messages: &mut Messages<'_>,
    ) -> Result<Option<Signal>, ReadError> {
        for (_, body) in messages.by_ref().filter(|(tag, _)| *tag == COPY_DATA) {
            if let Some(at) = replication::sent_at(body) {
                self.backlog.sent(at);
            }
            let Some(row) = self.stream.inserted(body) else {
                return encode(
                    batch,
                    encoder,
                    self.stream.message(body).map_err(ReadError::Stream)?,
                );
            };
            encoder.append(batch, &row, None).map_err(ReadError::Row)?;
            if batch.should_yield() {
                break;
            }
        }
        Ok(None)
    }

    /// Instead of [`Reader::read`] during a snapshot: handles one message, and records its change.
    #[inline(never)]
    pub fn read_watched(
        &mut self,
        batch: &mut BatchWriter<'_>,
        (encoder, snapshots): (&mut RowEncoder, &mut Snapshots),
        messages: &mut Messages<'_>,
    ) -> Result<Option<Signal>, ReadError> {
        let Some((_, body)) = messages.find(|(tag, _)| *tag == COPY_DATA) else { return Ok(None) };
        if let Some(at) = replication::sent_at(body) {
            self.backlog.sent(at);
        }
        let item = self.stream.message(body).map_err(ReadError::Stream)?;
        snapshots.record(&item);
        encode(batch, encoder, item)
    }

    fn is_replay_waiting(&self) -> bool {
        self.spilling.0 > 0 || self.deferred.is_some()
    }
}

/// Appends the item if it is a row, and returns it otherwise.
#[inline(never)]
fn encode(
    batch: &mut BatchWriter<'_>,
    encoder: &mut RowEncoder,
    item: Item<'_, '_>,
) -> Result<Option<Signal>, ReadError> {
    Ok(match item {
        Item::Row(row)
            if row.op == Op::Update
                && encoder.debezium().is_some()
                && Debezium::changes_key(&row) =>
        {
            encoder.replace_key(batch, &row).map(|()| None).map_err(ReadError::Row)?
        }
        Item::Row(row) => {
            if encoder.deletes_old && row.op == Op::Update {
                encoder.delete_old(batch, &row).map_err(ReadError::Row)?;
            }
            encoder.append(batch, &row, None).map(|()| None).map_err(ReadError::Row)?
        }
        Item::TooLarge { row, size } => {
            encoder.append(batch, &row, Some(size)).map_err(ReadError::Row)?;
            Some(Signal::Oversized)
        }
        Item::TransactionEnd { end_lsn, final_lsn, .. } => {
            Some(Signal::Commit { final_lsn, end_lsn, has_rows: encoder.last.take().is_some() })
        }
        Item::Keepalive { wal_end, reply_requested } => {
            Some(Signal::Keepalive { wal_end, reply_requested })
        }
        Item::Spill(op) => Some(Signal::Spill(op)),
        Item::Nothing => None,
    })
}
