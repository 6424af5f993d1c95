//! Runs the open replication stream: appends its rows, follows its transactions, and sends the
//! status updates that let the server release WAL.
//!
//! An operator's abandon command always covers whole transactions. If the end of the last one has
//! not been read yet, its remaining rows are skipped as they arrive. The position moves only at its
//! end, so a crash before that forgets the command.

use bytes::Bytes;

use super::encoder::RowEncoder;
use super::errors::StreamErrorClassifier;
use super::primary_keys::PrimaryKeyLookup;
use super::progress::{AbandonExtent, WalProgress};
use super::reader::{NonRowEvent, ReaderStep, ReplicationReader, StreamReadError};
use super::sessions::{CaptureQueryPurpose, CaptureSessions};
use super::slot::SavedReplicationSlot;
use super::snapshots::TableSnapshots;
use crate::config::TableName;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::pg_io::PgCommand;
use crate::ingest::postgres::errors::change_lsn;
use crate::ingest::postgres::relation::RelationError;
use crate::ingest::postgres_cdc::columns::guard::TableColumns;
use crate::ingest::postgres_cdc::columns::shapes::Shapes;
use crate::ingest::postgres_cdc::confirm::{Confirm, Status, Verdict};
use crate::ingest::postgres_cdc::migrations::SentRows;
use crate::ingest::postgres_cdc::setup::fixes::SkipTarget;
use crate::ingest::postgres_cdc::stream::POSTGRES_EPOCH_US;
use crate::ingest::postgres_cdc::{Position, StreamError};
use crate::ingest::source::{Polled, SourceError};
use crate::pg_wire::frame::Messages;
use crate::pg_wire::replication::{copy_done, status_update};
use crate::pg_wire::{Lsn, ServerError};
use crate::sabotage::Sabotage;
use crate::status::reason;

/// A row is *held* if its destination topic may not be used until an operator decides. Its batch is
/// normally sealed at the end of its transaction, so that the operator can abandon that transaction
/// without later ones. This stops when this many batches are unacked.
const MAX_BATCHES_FOR_HELD_ROWS: usize = 1024;

/// Everything that a capture needs while its replication stream is open.
pub(super) struct CaptureStream {
    pub sessions: CaptureSessions,
    pub saved_slot_state: SavedReplicationSlot,
    pub wal_progress: WalProgress,
    pub reader: ReplicationReader,
    pub encoder: RowEncoder,
    pub error_classifier: StreamErrorClassifier,
    pub snapshots: TableSnapshots,
    pub primary_keys: PrimaryKeyLookup,
    pub table_definition_check: Shapes,
    /// Whether the open batch must be sealed before the next row is appended.
    pub must_seal_batch: bool,
}

impl CaptureStream {
    /// Records the table definitions that set-up read at the WAL position `as_of`. Returns whether
    /// the column information in the checkpoint has changed.
    pub fn record_table_definitions(
        &mut self,
        tables: Vec<TableColumns>,
        as_of: Lsn,
        acked: Lsn,
    ) -> bool {
        self.table_definition_check = Shapes::new(&tables);
        self.snapshots.learn_tables(&self.encoder.column_rules, &tables);
        self.encoder.record_table_definitions(tables, as_of, acked)
    }

    /// Classifies the error with which the server refused START_REPLICATION or ended the stream.
    pub fn classify_server_error(&mut self, error: &ServerError) -> SourceError {
        let change = error.0.where_.as_deref().and_then(change_lsn);
        let change = change.filter(|_| !self.saved_slot_state.uses_test_decoding());
        let skip =
            SkipTarget::narrowest(self.reader.stream_decoder.lsn_after_open_transaction(), change);
        self.error_classifier.classify_server_error(
            &self.saved_slot_state.capture_state.slot,
            error,
            self.wal_progress.last_received_commit_end(),
            skip,
        )
    }

    /// Appends rows until the batch must be sealed or the input is used up.
    pub fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        let polled = self.append_available_rows(cx);
        self.snapshots.reach(self.wal_progress.last_received_commit_end());
        match polled {
            Ok(Polled::Idle) if self.can_truncate(cx) => Ok(Polled::More),
            polled => polled,
        }
    }

    fn can_truncate(&self, cx: &mut SourceCtx<'_>) -> bool {
        self.snapshots.can_truncate()
            && self.encoder.abandoned_commit_lsn.is_none()
            && !cx.batch.must_wait_for_acks()
    }

    /// Takes the tables that the replication stream and a snapshot have described since the last
    /// call.
    fn handle_described_tables(&mut self) {
        let stream = &mut self.reader.stream_decoder;
        let described = stream.last_described_table_oid().take();
        let place = stream.next_row_place();
        for oid in described.into_iter().chain(self.snapshots.begun.take()) {
            self.table_definition_check.handle_described(oid);
        }
        if let Some((oid, place)) = described.zip(place)
            && let (relations, Some(xid)) = stream.relations_and_xid()
            && let Some(relation) = relations.get(oid)
        {
            self.encoder.note_sent_rows(relation, SentRows::Announced { oid, xid, place });
        }
    }

    fn append_available_rows(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        let is_snapshot_running = self.snapshots.is_watching();
        loop {
            if std::mem::take(&mut self.must_seal_batch) {
                return Ok(Polled::Seal);
            }
            if cx.batch.should_yield() {
                return Ok(Polled::More);
            }
            if self.can_truncate(cx) {
                self.handle_sent_rows(cx);
                let migrations = &mut self.saved_slot_state.copies.migrations;
                self.snapshots.append_truncate(cx, &mut self.encoder, migrations)?;
                continue;
            }
            self.handle_described_tables();
            if let Some(sql) = self.table_definition_check.question() {
                self.sessions.query_session.query_once(cx, CaptureQueryPurpose::Shape, sql);
                return Ok(Polled::Idle);
            }
            if let Some(sql) = self.primary_keys.question(&mut self.reader.stream_decoder) {
                self.sessions.query_session.query_once(cx, CaptureQueryPurpose::PrimaryKey, sql);
                return Ok(Polled::Idle);
            }
            if is_snapshot_running && self.snapshots.append(cx, &mut self.encoder)? {
                continue;
            }
            let watcher = is_snapshot_running.then_some(&mut self.snapshots);
            let next = self.reader.next_step(cx, &mut self.encoder, watcher);
            match next.map_err(|error| self.classify_read_error(error))? {
                ReaderStep::Yield(polled) => return Ok(polled),
                ReaderStep::Query(sql) => {
                    // If the query session is down, the periodic check of the replication slot
                    // reconnects it, and this query is sent then.
                    self.sessions.query_session.query_once(cx, CaptureQueryPurpose::CommitLog, sql);
                    return Ok(Polled::Idle);
                }
                ReaderStep::Replayed(signal) => self.handle_non_row_event(cx, signal)?,
                ReaderStep::Chunk(chunk) if is_snapshot_running => {
                    self.read_chunk::<true>(cx, &chunk)?
                }
                ReaderStep::Chunk(chunk) => self.read_chunk::<false>(cx, &chunk)?,
            }
        }
    }

    fn read_chunk<const IS_SNAPSHOT_RUNNING: bool>(
        &mut self,
        cx: &mut SourceCtx<'_>,
        chunk: &Bytes,
    ) -> Result<(), SourceError> {
        let mut messages = Messages::new(chunk);
        while messages.has_next() {
            let CaptureStream { reader, encoder, snapshots, .. } = self;
            let read = match IS_SNAPSHOT_RUNNING {
                true => {
                    reader.read_during_snapshot(&mut cx.batch, encoder, snapshots, &mut messages)
                }
                false => reader.read(&mut cx.batch, encoder, &mut messages),
            };
            match read {
                Ok(None) => {}
                Ok(signal) => self.handle_non_row_event(cx, signal)?,
                Err(error) => return Err(self.classify_read_error(error)),
            }
            let stream = &mut self.reader.stream_decoder;
            let must_pause = stream.has_more() || stream.last_described_table_oid().is_some();
            if self.must_seal_batch || cx.batch.should_yield() || must_pause {
                self.reader.read_buffer.put_back(chunk.slice_ref(messages.rest()));
                break;
            }
        }
        Ok(())
    }

    pub fn handle_non_row_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        signal: Option<NonRowEvent>,
    ) -> Result<(), SourceError> {
        match signal {
            Some(NonRowEvent::Commit { final_lsn, end_lsn, has_rows }) => {
                let spans_batches = self.wal_progress.handle_commit(end_lsn, has_rows);
                if self
                    .encoder
                    .abandoned_commit_lsn
                    .take_if(|skipped| final_lsn >= *skipped)
                    .is_some()
                {
                    self.finish_abandon(cx, end_lsn);
                }
                // End the batch after a transaction that spans batches, or that has a row whose
                // topic may not be used yet. An operator can then abandon it without the
                // transactions that follow.
                let is_held = self.encoder.take_has_held_row();
                self.must_seal_batch = spans_batches
                    || is_held
                        && self.wal_progress.unacked_batch_count() < MAX_BATCHES_FOR_HELD_ROWS;
            }
            Some(NonRowEvent::Keepalive { wal_end, reply_requested }) => {
                self.wal_progress.observe_wal_end(wal_end);
                let now = cx.now.mono;
                let is_between = self.is_between_transactions();
                if is_between {
                    self.snapshots.reach(wal_end);
                }
                if let Some(confirm) = &mut self.wal_progress.status_updates {
                    let verdict = confirm.keepalive(now, wal_end, reply_requested, is_between);
                    self.perform_status_decision(cx, verdict)?;
                }
            }
            Some(NonRowEvent::Spill(op)) => self.reader.request_spill_operation(cx, op),
            // Seal the batch after an oversized row. Its transaction then spans batches, so its
            // commit ends a batch too.
            Some(NonRowEvent::Oversized) => self.must_seal_batch = true,
            None => {}
        }
        Ok(())
    }

    #[cold]
    pub fn classify_read_error(&mut self, error: StreamReadError) -> SourceError {
        match error {
            StreamReadError::Row(error) => error,
            StreamReadError::Stream(error) => {
                if let StreamError::Relation(RelationError::Renamed { oid, table, was, lsn }) =
                    &error
                {
                    self.saved_slot_state.add_known_tables(&mut self.encoder.unsaved_new_tables);
                    if let Some(retry) =
                        self.saved_slot_state.retry_if_table_left_schema(*oid, was, table, *lsn)
                    {
                        return retry;
                    }
                    let (schema, name) = table.split_once('.').unwrap_or_default();
                    let now = TableName { schema: schema.into(), name: name.into() };
                    let problem = self.saved_slot_state.mark_renamed_out_of_config(
                        *oid,
                        &now,
                        &error.to_string(),
                    );
                    return SourceError::of(SourceError::BadMessage, problem);
                }
                let skip = SkipTarget::narrowest(
                    self.reader.stream_decoder.lsn_after_open_transaction(),
                    None,
                );
                self.error_classifier.classify_decoding_error(
                    &error,
                    self.wal_progress.last_received_commit_end(),
                    skip,
                )
            }
        }
    }

    /// Passes on what the appended messages say about the copies of their tables. This follows
    /// every call that can append a message, because it must happen before the message is sent.
    #[inline]
    pub fn handle_sent_rows(&mut self, cx: &mut SourceCtx<'_>) {
        for (table, sent) in self.encoder.sent_rows.drain(..) {
            self.saved_slot_state.copies.handle_sent(cx, &table, sent, &mut self.snapshots);
        }
    }

    /// Sends Postgres a standby status update if one is due, and sets the timer for the next.
    pub fn handle_timeout(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        let Some(verdict) = self.status_update_state().map(|confirm| confirm.tick(cx.now.mono))
        else {
            return Ok(());
        };
        self.perform_status_decision(cx, verdict)?;
        cx.actions
            .extend(self.status_update_state().map(|confirm| Action::Wake(confirm.wake_at())));
        Ok(())
    }

    /// Continues the table snapshots. Whenever the replication slot is queried, it also queries
    /// which tables need a snapshot.
    pub fn run_snapshots(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        let query = &mut self.sessions.query_session;
        if query.outstanding() == Some(&CaptureQueryPurpose::Slot)
            && let Some(sql) = self.snapshots.tables_sql()
        {
            query.query_once(cx, CaptureQueryPurpose::Tables, sql);
        }
        if self.encoder.abandoned_commit_lsn.is_some() {
            return Ok(());
        }
        let copies = &mut self.saved_slot_state.copies;
        copies.examine_partitions(cx, query, &mut self.snapshots);
        self.snapshots.continue_repairs(cx, query, &mut copies.migrations);
        self.snapshots.handle_timeout(cx, query)
    }

    /// Lets the server release WAL up to the durable position.
    pub fn commit(&mut self, cx: &mut SourceCtx<'_>) {
        self.saved_slot_state.mark_durable();
        let durable = self.saved_slot_state.durable_lsn();
        match self.status_update_state().map(|confirm| confirm.durable(cx.now.mono, durable)) {
            // If the server is shutting down, nothing is done here. `handle_timeout` gets the same
            // decision at the end of this turn, and closes the session.
            None | Some(Verdict::CloseForShutdown { .. }) => {}
            Some(verdict) => drop(self.perform_status_decision(cx, verdict)),
        }
    }

    /// Sends the final status update and ends the replication stream.
    pub fn end_replication_stream(&mut self, cx: &mut SourceCtx<'_>) {
        if self.wal_progress.status_updates.is_some() {
            let flushed = self.saved_slot_state.durable_lsn();
            self.send_status_update(
                cx,
                Status {
                    written: self.wal_progress.last_received_commit_end().max(flushed),
                    flushed,
                },
            );
            self.sessions.replication_session.command(cx, PgCommand::Write(copy_done().to_vec()));
        }
    }

    /// Handles an operator's abandon command: gives up the pending batches through the end of a
    /// transaction, and records them as a gap.
    pub fn abandon_unacked_batches(
        &mut self,
        cx: &mut SourceCtx<'_>,
        oldest: Lsn,
        through: Option<Lsn>,
    ) -> Result<(), String> {
        match self.wal_progress.abandon_extent(oldest, through)? {
            AbandonExtent::Through(batch, end) => {
                if Sabotage::StaleWatermarkAfterAbandon.is_on() {
                    while self.wal_progress.pop_acked_batch(batch + 1).is_some() {}
                }
                self.snapshots.abandon(cx, batch);
                cx.request(Action::Abandon(batch));
                self.record_abandoned_gap(cx, end);
            }
            AbandonExtent::Unfinished(final_lsn) => {
                self.wal_progress.discard_unacked_batches(self.saved_slot_state.acked_position());
                self.snapshots.rewind(cx);
                self.encoder.abandoned_commit_lsn = Some(final_lsn);
                cx.request(Action::Discard);
            }
        }
        Ok(())
    }

    /// Fails an abandon command that is still waiting for the end of its transaction. That
    /// transaction will be read again.
    pub fn cancel_abandon(&mut self, cx: &mut SourceCtx<'_>, why: &str) {
        if self.encoder.abandoned_commit_lsn.take().is_some() {
            self.wal_progress.rewind_to_acked(self.saved_slot_state.acked_position());
            cx.request(Action::Abandoned(Err(why.into())));
        }
    }

    #[cold]
    fn finish_abandon(&mut self, cx: &mut SourceCtx<'_>, end: Lsn) {
        self.wal_progress.discard_unacked_batches(Position::at(end));
        self.record_abandoned_gap(cx, end);
        self.saved_slot_state.set_acked_position(Position::at(end));
        cx.request(Action::Moved);
    }

    fn record_abandoned_gap(&mut self, cx: &mut SourceCtx<'_>, end: Lsn) {
        let first = self.saved_slot_state.acked_position().end_lsn;
        let why = "given up by the operator".into();
        // Add the gap to the checkpoint without counting it as a loss, because the feed counts the
        // loss when it answers the operator's command.
        self.saved_slot_state.add_gap_to_checkpoint(cx, first, end, why);
        self.saved_slot_state.copies.handle_gap(|_| true);
        cx.request(Action::Abandoned(Ok(format!(
            "abandoned the unacked rows from {first} to {end}"
        ))));
    }

    fn is_between_transactions(&self) -> bool {
        self.reader.stream_decoder.is_between() || Sabotage::KeepaliveInTransaction.is_on()
    }

    /// The state machine that decides the standby status updates, if a replication stream is open.
    /// It is first told whether a transaction is partly received.
    fn status_update_state(&mut self) -> Option<&mut Confirm> {
        let is_inside = !self.is_between_transactions();
        let confirm = self.wal_progress.status_updates.as_mut()?;
        confirm.set_inside(is_inside);
        Some(confirm)
    }

    fn perform_status_decision(
        &mut self,
        cx: &mut SourceCtx<'_>,
        verdict: Verdict,
    ) -> Result<(), SourceError> {
        match verdict {
            Verdict::Nothing => {}
            Verdict::Send(status) => self.send_status_update(cx, status),
            Verdict::Advance { to, status } => {
                self.wal_progress.advance_to_keepalive_lsn(to);
                let mut position = self.saved_slot_state.acked_position();
                position.skip_to(to);
                self.saved_slot_state.set_acked_position(position);
                cx.actions.extend([Action::Save, Action::Moved]);
                status.into_iter().for_each(|status| self.send_status_update(cx, status));
            }
            Verdict::CloseForShutdown { unconfirmed } => {
                let detail = format!(
                    "the server's shutdown waits for the changes after {} ({unconfirmed} bytes of \
                     WAL read so far), which cannot be delivered now; the capture closed its \
                     connection so that the server can stop",
                    self.saved_slot_state.durable_lsn()
                );
                cx.warn(detail.clone());
                return Err(SourceError::Retry(reason::UPSTREAM_STOPPING, detail));
            }
        }
        Ok(())
    }

    fn send_status_update(&mut self, cx: &mut SourceCtx<'_>, Status { written, flushed }: Status) {
        let now = i64::try_from(cx.now.wall.0).unwrap_or(i64::MAX) - POSTGRES_EPOCH_US;
        let asks = self
            .wal_progress
            .status_updates
            .as_mut()
            .is_some_and(|confirm| confirm.asks(cx.now.mono));
        let frame = status_update(written, flushed, flushed, now, asks);
        self.sessions.replication_session.command(cx, PgCommand::Write(frame));
    }
}
