//! Reads the replication stream. Only one read is in flight, and the next starts when all rows of
//! the previous one have been appended.
//!
//! A large transaction that the server streamed before its commit waits in a spill file. At the
//! commit it is *replayed*: its changes are read back from that file and decoded, again one read at
//! a time.

use std::time::Duration;

use bytes::Bytes;

use super::encoder::RowEncoder;
use super::logical::LogicalMessageRouter;
use super::snapshots::TableSnapshots;
use crate::config::CaptureSettings;
use crate::fanout::writer::BatchWriter;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::pg_session::{READ_BYTES, ReadBuffer};
use crate::ingest::postgres::envelope::DebeziumEventWriter;
use crate::ingest::postgres::row::{Item, Op, Spill};
use crate::ingest::postgres_cdc::backlog::Backlog;
use crate::ingest::postgres_cdc::stream::StreamSettings;
use crate::ingest::postgres_cdc::{Position, SetupDone, Stream, StreamError};
use crate::ingest::source::{Input, Polled, SourceError};
use crate::pg_wire::frame::Messages;
use crate::pg_wire::query::Rows;
use crate::pg_wire::{Lsn, replication};
use crate::time::Millis;

/// The bytes of uncommitted transactions that may stay in memory. Anything more is written to spill
/// files.
const MAX_UNCOMMITTED_MEMORY_BYTES: usize = 1 << 20;
/// The message type byte of CopyData in the Postgres protocol.
const COPY_DATA_TAG: u8 = b'd';
/// What status shows while the query for rolled-back subtransactions is unanswered.
const AWAITS_SUBXID_QUERY_TEXT: &str = "the database has not answered the query for rolled-back \
    subtransactions: check that it accepts and answers ordinary connections";

/// An event in the replication stream, other than a row, that the source has to handle.
pub(super) enum NonRowEvent {
    /// A transaction has ended. `has_rows` says whether the batch under construction has rows of
    /// it.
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
pub(super) enum StreamReadError {
    Stream(StreamError),
    Row(SourceError),
}

/// What the source has to do next to make progress on the replication stream.
pub(super) enum ReaderStep {
    /// There is nothing more to read now; return this value from `poll`.
    Yield(Polled),
    /// Run this query for rolled-back subtransactions on the query session, and pass its result to
    /// [`ReplicationReader::handle_aborted_subxids`].
    Query(String),
    /// The reader has handled one item of a transaction that was buffered until its commit, or one
    /// logical message. The source must handle the resulting event, if there is one.
    Replayed(Option<NonRowEvent>),
    /// Pass this chunk of received messages to [`ReplicationReader::read`], and put its unread rest
    /// back into the buffer.
    Chunk(Bytes),
}

/// Decodes the replication stream from its read buffer and its spill files.
pub(super) struct ReplicationReader {
    pub stream_decoder: Stream,
    lag_estimator: Backlog,
    /// Set if every message must be inspected before it is decoded, which `message_prefixes` and
    /// the Debezium envelope require.
    pub logical_message_router: Option<Box<LogicalMessageRouter>>,
    pub read_buffer: ReadBuffer,
    /// The number of unfinished operations on spill files.
    pending_spill_operations: u32,
    /// The bytes that the unfinished operations on spill files write, which stay in memory until
    /// all have finished.
    pending_spill_bytes: u64,
    /// A read from a spill file that is postponed until there is memory for it.
    deferred_spill_read: Option<Spill>,
    /// The time since which a buffered transaction, which has now committed, has been waiting for
    /// the list of its rolled-back subtransactions.
    subtransaction_query_since: Option<Millis>,
}

impl ReplicationReader {
    /// Creates a reader that expects values in text format, until
    /// [`ReplicationReader::restart_at_position`] says otherwise.
    pub fn new(plan: &CaptureSettings) -> ReplicationReader {
        let options = StreamSettings {
            decoder: plan.decoder,
            tables: plan.tables.clone(),
            operations: plan.operations,
            snake_case_columns: plan.snake_case_columns,
            config_hash: 0,
            binary: false,
            facts: Vec::new(),
            spool_memory: MAX_UNCOMMITTED_MEMORY_BYTES,
        };
        ReplicationReader {
            stream_decoder: Stream::new(options, Position::default()),
            lag_estimator: Backlog::default(),
            logical_message_router: None,
            read_buffer: ReadBuffer::default(),
            pending_spill_operations: 0,
            pending_spill_bytes: 0,
            deferred_spill_read: None,
            subtransaction_query_since: None,
        }
    }

    /// Discards the buffered input and the pending requests, after the session has ended.
    pub fn discard_buffered_input(&mut self) {
        self.read_buffer = ReadBuffer::default();
        self.deferred_spill_read = None;
        self.subtransaction_query_since = None;
    }

    /// Prepares for a new replication stream that starts at `position`. Uncommitted transactions
    /// are dropped, because the server sends them again.
    pub fn restart_at_position(
        &mut self,
        cx: &mut SourceCtx<'_>,
        position: Position,
        setup: &SetupDone,
    ) {
        self.discard_buffered_input();
        let facts = setup.facts.clone();
        for xid in self.stream_decoder.restart(position, setup.config_hash, setup.binary, facts) {
            self.request_spill_operation(cx, Spill::Drop { xid });
        }
    }

    pub fn input_state(&self, may_read: bool) -> Input {
        let buffered = self.stream_decoder.spooled().0 + self.stream_decoder.returning().0;
        let may_read =
            may_read && !self.is_waiting_for_spill_file() && !self.stream_decoder.has_more();
        let input = self.read_buffer.input(may_read);
        Input {
            held: input.held + buffered as u64 + self.pending_spill_bytes,
            is_spilling: self.pending_spill_operations > 0,
            blocked: self.subtransaction_query_since.map(|since| (since, AWAITS_SUBXID_QUERY_TEXT)),
            ..input
        }
    }

    /// The extra linger time for the open batch. While the capture lags, the rows are old anyway,
    /// so larger batches are worth the delay.
    pub fn extra_linger_time(&self) -> Duration {
        self.stream_decoder
            .commit_time_us()
            .map_or(Duration::ZERO, |time| self.lag_estimator.patience(time))
    }

    /// Handles a message of `size` bytes that was too large to read, of which only the `head` is
    /// available. Its row is refused.
    pub fn handle_oversized_message(
        &mut self,
        batch: &mut BatchWriter<'_>,
        encoder: &mut RowEncoder,
        snapshots: &mut TableSnapshots,
        head: &[u8],
        size: u32,
    ) -> Result<Option<NonRowEvent>, StreamReadError> {
        self.read_buffer = ReadBuffer::default();
        if let Some(logical) = &mut self.logical_message_router
            && let Some(listed) = logical.parse_if_configured(head)
        {
            return logical.append(batch, &mut self.stream_decoder, encoder, &listed, Some(size));
        }
        let item = self.stream_decoder.skipped(head, size).map_err(StreamReadError::Stream)?;
        snapshots.record(&item);
        append_row_or_return_event(batch, encoder, item)
    }

    pub fn request_spill_operation(&mut self, cx: &mut SourceCtx<'_>, op: Spill) {
        self.pending_spill_operations += 1;
        if let Spill::Append { bytes, .. } = &op {
            self.pending_spill_bytes += bytes.len() as u64;
        }
        cx.request(Action::Spill(op));
    }

    /// Handles the completion of an operation on a spill file. `bytes` is what it read, or empty
    /// for other operations and for a stream that has ended.
    pub fn handle_spill_completion(&mut self, bytes: &[u8]) -> Result<(), StreamError> {
        self.pending_spill_operations = self.pending_spill_operations.saturating_sub(1);
        if self.pending_spill_operations == 0 {
            self.pending_spill_bytes = 0;
        }
        if bytes.is_empty() || !self.stream_decoder.has_more() {
            Ok(())
        } else {
            self.stream_decoder.spilled(bytes)
        }
    }

    pub fn awaits_aborted_subxids(&self) -> bool {
        self.subtransaction_query_since.is_some()
    }

    pub fn handle_aborted_subxids(&mut self, rows: &[Rows]) -> Result<(), StreamError> {
        self.subtransaction_query_since = None;
        self.stream_decoder.answer(rows)
    }

    /// Takes the first message from a chunk. A logical message with a prefix in `message_prefixes`
    /// is appended here. Any other message is returned as a chunk of its own.
    #[cold]
    #[inline(never)]
    fn inspect_next_message(
        &mut self,
        batch: &mut BatchWriter<'_>,
        encoder: &mut RowEncoder,
        mut chunk: Bytes,
    ) -> Result<ReaderStep, StreamReadError> {
        let mut messages = Messages::new(&chunk);
        let Some((_, body)) = messages.find(|(tag, _)| *tag == COPY_DATA_TAG) else {
            return Ok(ReaderStep::Replayed(None));
        };
        self.read_buffer.put_back(chunk.slice_ref(messages.rest()));
        if let Some(logical) = &mut self.logical_message_router
            && let Some(listed) = logical.parse_if_configured(body)
        {
            replication::sent_at(body).into_iter().for_each(|at| self.lag_estimator.sent(at));
            let signal = logical.append(batch, &mut self.stream_decoder, encoder, &listed, None);
            return signal.map(ReaderStep::Replayed);
        }
        if let Some(debezium) = encoder.debezium_writer() {
            debezium.note_lsn_and_type(body);
        }
        let length = chunk.len() - messages.rest().len();
        chunk.truncate(length);
        Ok(ReaderStep::Chunk(chunk))
    }

    /// Decides what to read next. A committed transaction whose changes were buffered in memory or
    /// in a spill file comes first, because it precedes the bytes in the read buffer. Otherwise
    /// this returns the next chunk of the read buffer.
    pub fn next_step(
        &mut self,
        cx: &mut SourceCtx<'_>,
        encoder: &mut RowEncoder,
        watcher: Option<&mut TableSnapshots>,
    ) -> Result<ReaderStep, StreamReadError> {
        if self.deferred_spill_read.is_some() {
            // If a large message is partly read back from the spill file and no ack is pending,
            // continue even though the batch has no room. Only finishing the message frees its
            // memory.
            let is_half_read = self.stream_decoder.returning().1 >= READ_BYTES as usize / 2;
            let must_continue = is_half_read && cx.batch.producer().in_flight() == 0;
            let is_full =
                cx.batch.must_wait_for_acks() || cx.batch.producer().is_send_window_full();
            if let Some(op) = self.deferred_spill_read.take_if(|_| must_continue || !is_full) {
                self.request_spill_operation(cx, op);
            }
        }
        if !self.stream_decoder.has_more() {
            let chunk = self.read_buffer.take(cx.batch.must_wait_for_acks());
            return match chunk {
                None => Ok(ReaderStep::Yield(Polled::Idle)),
                Some(chunk) if self.logical_message_router.is_none() => {
                    Ok(ReaderStep::Chunk(chunk))
                }
                Some(chunk) => self.inspect_next_message(&mut cx.batch, encoder, chunk),
            };
        }
        if self.is_waiting_for_spill_file() {
            return Ok(ReaderStep::Yield(Polled::Idle));
        }
        if let Some(sql) = self.stream_decoder.question() {
            self.subtransaction_query_since.get_or_insert(cx.now.mono);
            return Ok(ReaderStep::Query(sql));
        }
        let Some(item) = self.stream_decoder.more().map_err(StreamReadError::Stream)? else {
            let polled = if self.stream_decoder.has_more() { Polled::Idle } else { Polled::More };
            return Ok(ReaderStep::Yield(polled));
        };
        if let Some(snapshots) = watcher {
            snapshots.record(&item);
        }
        Ok(ReaderStep::Replayed(match append_row_or_return_event(&mut cx.batch, encoder, item)? {
            Some(NonRowEvent::Spill(op @ Spill::Read { .. })) => {
                self.deferred_spill_read = Some(op);
                None
            }
            signal => signal,
        }))
    }

    /// The hot loop: appends consecutive inserted rows until `BatchWriter::should_yield` asks it to
    /// stop. If a message is not such an insert, it handles that message and returns.
    pub fn read(
        &mut self,
        batch: &mut BatchWriter<'_>,
        encoder: &mut RowEncoder,
        messages: &mut Messages<'_>,
    ) -> Result<Option<NonRowEvent>, StreamReadError> {
        for (_, body) in messages.by_ref().filter(|(tag, _)| *tag == COPY_DATA_TAG) {
            if let Some(at) = replication::sent_at(body) {
                self.lag_estimator.sent(at);
            }
            let Some(row) = self.stream_decoder.inserted(body) else {
                return append_row_or_return_event(
                    batch,
                    encoder,
                    self.stream_decoder.message(body).map_err(StreamReadError::Stream)?,
                );
            };
            encoder.append(batch, &row, None).map_err(StreamReadError::Row)?;
            if batch.should_yield() {
                break;
            }
        }
        Ok(None)
    }

    /// Replaces [`ReplicationReader::read`] while a table snapshot runs. It handles one message,
    /// and reports its change to the snapshot, which must not overwrite newer rows.
    #[inline(never)]
    pub fn read_during_snapshot(
        &mut self,
        batch: &mut BatchWriter<'_>,
        encoder: &mut RowEncoder,
        snapshots: &mut TableSnapshots,
        messages: &mut Messages<'_>,
    ) -> Result<Option<NonRowEvent>, StreamReadError> {
        let Some((_, body)) = messages.find(|(tag, _)| *tag == COPY_DATA_TAG) else {
            return Ok(None);
        };
        if let Some(at) = replication::sent_at(body) {
            self.lag_estimator.sent(at);
        }
        let item = self.stream_decoder.message(body).map_err(StreamReadError::Stream)?;
        snapshots.record(&item);
        append_row_or_return_event(batch, encoder, item)
    }

    fn is_waiting_for_spill_file(&self) -> bool {
        self.pending_spill_operations > 0 || self.deferred_spill_read.is_some()
    }
}

/// Appends the item to the batch if it is a row. Other items, such as a commit or a keepalive, are
/// returned for the source to handle.
#[inline(never)]
fn append_row_or_return_event(
    batch: &mut BatchWriter<'_>,
    encoder: &mut RowEncoder,
    item: Item<'_, '_>,
) -> Result<Option<NonRowEvent>, StreamReadError> {
    Ok(match item {
        Item::Row(row)
            if row.op == Op::Update
                && encoder.debezium_writer().is_some()
                && DebeziumEventWriter::changes_primary_key(&row) =>
        {
            encoder
                .append_primary_key_change(batch, &row)
                .map(|()| None)
                .map_err(StreamReadError::Row)?
        }
        Item::Row(row) if row.op == Op::Truncate && encoder.truncates_every_partition => {
            encoder.append_truncate_everywhere(batch, &row).map_err(StreamReadError::Row)?;
            None
        }
        Item::Row(row) => {
            if encoder.deletes_moved_rows && row.op == Op::Update {
                encoder.delete_if_row_moved(batch, &row).map_err(StreamReadError::Row)?;
            }
            encoder.append(batch, &row, None).map(|()| None).map_err(StreamReadError::Row)?
        }
        Item::TooLarge { row, size } => {
            encoder.append(batch, &row, Some(size)).map_err(StreamReadError::Row)?;
            Some(NonRowEvent::Oversized)
        }
        Item::TransactionEnd { end_lsn, final_lsn, .. } => Some(NonRowEvent::Commit {
            final_lsn,
            end_lsn,
            has_rows: encoder.appender.last_appended_row.take().is_some(),
        }),
        Item::Keepalive { wal_end, reply_requested } => {
            Some(NonRowEvent::Keepalive { wal_end, reply_requested })
        }
        Item::Spill(op) => Some(NonRowEvent::Spill(op)),
        Item::Nothing => None,
    })
}
