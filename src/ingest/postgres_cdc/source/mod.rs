//! Implements [`PostgresCdc`], the [`Source`] that captures one logical replication slot.
//!
//! ```text
//! Stopped ─▶ Dialling ─▶ SettingUp ─▶ Saving ─▶ Starting ─▶ Streaming ─▶ Draining
//! ```
//!
//! This file connects the two Postgres sessions, runs set-up (the checks of the server and the
//! replication slot) and starts the replication stream. [`replication`] runs the open stream.
//! Batches that were already sealed are still delivered after a session is lost, and the next
//! stream continues after them.

pub(crate) mod benchmark;
mod copies;
mod encoder;
pub(crate) mod errors;
mod logical;
mod moved;
mod names;
mod primary_keys;
mod progress;
mod reader;
mod replication;
pub(crate) mod row_headers;
mod sessions;
mod slot;
mod snapshots;
#[cfg(test)]
mod tests;
mod truncates;

use std::sync::Arc;

use self::encoder::RowEncoder;
use self::errors::StreamErrorClassifier;
use self::logical::LogicalMessageRouter;
use self::names::TableNameCheck;
use self::progress::WalProgress;
use self::reader::{ReplicationReader, StreamReadError};
use self::replication::CaptureStream;
use self::sessions::{CaptureQueryPurpose, CaptureSessions};
use self::slot::SavedReplicationSlot;
use self::snapshots::TableSnapshots;
use super::confirm::Confirm;
use super::ids::RowIds;
use super::setup::{
    QueryRequest, RowMoves, Session, SetupSettings, Step, UnseenColumns, Watch, failover,
    of_skipped_changes,
};
use super::{Setup, SetupDone};
use crate::batch::FeedId;
use crate::config::{CaptureSettings, ColumnRules, DeliveryPlan, Dialect, SourceMode, TableName};
use crate::ingest::io::{Action, SourceCtx, SourceEvent};
use crate::ingest::pg_io::{PgCommand, PgConnError, PgConnId, PgEvent};
use crate::ingest::postgres::columns::redact;
use crate::ingest::postgres::envelope::DebeziumEventWriter;
use crate::ingest::postgres::errors::refused;
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::relation::Domain;
use crate::ingest::reset::ForgottenPosition;
use crate::ingest::source::{BatchId, Durable, Input, Polled, Source, SourceError, Stop, Unsealed};
use crate::pg_wire::query::Rows;
use crate::pg_wire::{Lsn, ServerError};
use crate::sabotage::Sabotage;
use crate::statefile::CaptureState;
use crate::statefile::guarded::GuardedTable;
use crate::statefile::routed::Checkpoint;
use crate::statefile::snapshots::Snapshots as SavedSnapshots;
use crate::status::advice::AdviceNames;
use crate::status::reason;
use crate::status::report::SourceStatus;
use crate::status::slot::SlotStatus;
use crate::status::snapshots::SnapshotRequest;
use crate::time::Millis;

type CaptureResult = Result<(), SourceError>;
type QueryResult = Result<Vec<Rows>, ServerError>;
/// A deadline during set-up, with the method of [`Setup`] to call if no answer arrives before it.
type SetupTimer = (Millis, fn(&mut Setup) -> Step);

enum CapturePhase {
    Stopped,
    Dialling,
    SettingUp {
        setup: Box<Setup>,
        /// The acked position when set-up began.
        from: Lsn,
        timer: Option<SetupTimer>,
        /// The query that creates the slot, while the claim on that slot is being saved.
        held_query: Option<QueryRequest>,
    },
    /// Set-up has finished. Its result is being saved, which must happen before anything is read.
    Saving,
    /// START_REPLICATION has been sent, and the server has not answered yet.
    Starting,
    Streaming,
    /// The daemon is stopping. No more changes are read, but status updates are still sent.
    Draining,
}

/// Captures the changes of one database.
pub(crate) struct PostgresCdc {
    plan: Arc<CaptureSettings>,
    row_move_policy: Option<RowMoves>,
    phase: CapturePhase,
    capture_stream: CaptureStream,
    /// The result of the last set-up.
    last_setup_result: Option<SetupDone>,
    domain_types: Vec<Domain>,
    /// The warnings and notes about the server that the last set-up logged, so that a reconnect
    /// does not log them again.
    logged_findings: Vec<Finding>,
    table_name_check: TableNameCheck,
    /// The entries of `tables` that set-up has waited for, because they did not exist.
    awaited_tables: Vec<TableName>,
}

impl PostgresCdc {
    /// Creates a stopped source. With `accept_gap`, it continues even if the server no longer has
    /// some changes, and records them as a gap.
    pub fn new(
        id: FeedId,
        plan: Arc<CaptureSettings>,
        saved: Option<CaptureState>,
        accept_gap: bool,
    ) -> PostgresCdc {
        let mut capture = CaptureStream {
            sessions: CaptureSessions::new(id, plan.clone()),
            saved_slot_state: SavedReplicationSlot::new(plan.clone(), saved, accept_gap),
            wal_progress: WalProgress::default(),
            reader: ReplicationReader::new(&plan),
            encoder: RowEncoder::new(&plan),
            error_classifier: StreamErrorClassifier::default(),
            snapshots: TableSnapshots::new(id, plan.clone()),
            table_definition_check: Default::default(),
            primary_keys: Default::default(),
            must_seal_batch: false,
        };
        capture.wal_progress.rewind_to_acked(capture.saved_slot_state.acked_position());
        let (row_moves, setup, domains, logged_findings, names) = Default::default();
        let phase = CapturePhase::Stopped;
        PostgresCdc {
            plan,
            row_move_policy: row_moves,
            phase,
            capture_stream: capture,
            last_setup_result: setup,
            domain_types: domains,
            logged_findings,
            table_name_check: names,
            awaited_tables: Vec::new(),
        }
    }

    /// Applies the setting `on_row_moved`, which says whether an UPDATE that moves a row to another
    /// destination or key also sends a DELETE to the old one.
    pub fn with_row_move_policy(mut self, row_moves: RowMoves) -> PostgresCdc {
        let captured = self.plan.operations;
        self.capture_stream.encoder.deletes_moved_rows =
            row_moves.deletes_old() && captured.update && captured.delete;
        self.capture_stream.encoder.schema_routes.unseen_columns =
            Some(UnseenColumns::new(row_moves.clone()));
        PostgresCdc { row_move_policy: Some(row_moves), ..self }
    }

    /// Applies the settings `envelope`, which chooses the payload format, and `message_prefixes`,
    /// which chooses the logical messages to deliver.
    pub fn use_envelope_and_prefixes(&mut self, delivery: &DeliveryPlan, prefixes: &[String]) {
        let CaptureStream { reader, encoder, primary_keys, .. } = &mut self.capture_stream;
        encoder.use_change_options(delivery);
        match delivery.dialect {
            Dialect::Own => {}
            Dialect::Iggy => encoder.use_iggy_envelope(),
            Dialect::Debezium => {
                encoder.use_debezium_envelope(DebeziumEventWriter::new(&self.plan))
            }
        }
        primary_keys.is_enabled = encoder.reads_row_keys();
        if !prefixes.is_empty() || delivery.dialect == Dialect::Debezium {
            reader.logical_message_router =
                Some(Box::new(LogicalMessageRouter::new(prefixes, &delivery.by_prefix)));
        }
    }

    pub fn use_column_rules(&mut self, rules: Arc<ColumnRules>, saved: Vec<GuardedTable>) {
        self.capture_stream.error_classifier.must_redact_values = !rules.lists.is_empty();
        self.capture_stream.encoder.use_column_rules(rules, saved);
    }

    pub fn use_imported_slot(&mut self) {
        self.capture_stream.saved_slot_state.is_from_iggy_connector = true;
    }

    pub fn use_slot_options(&mut self, has_row_headers: bool) {
        self.capture_stream.saved_slot_state.copies.use_options(&self.plan, has_row_headers);
    }

    /// Restores the table snapshots that were queued or in progress at the last save.
    pub fn restore_snapshots(&mut self, saved: SavedSnapshots) {
        self.capture_stream.snapshots.restore(saved, &self.plan);
    }

    fn replication_input_state(&self) -> Input {
        self.capture_stream
            .reader
            .input_state(self.is_streaming() && self.table_name_check.last_verified_lsn.is_some())
    }

    fn is_streaming(&self) -> bool {
        matches!(self.phase, CapturePhase::Streaming)
    }

    /// Connects the sessions that are down, and begins set-up once both are up.
    fn connect_and_begin_setup(&mut self, cx: &mut SourceCtx<'_>) -> CaptureResult {
        if !matches!(self.phase, CapturePhase::Dialling)
            || !self.capture_stream.sessions.connect_missing_sessions(cx)
        {
            return Ok(());
        }
        let needs_types = self.capture_stream.encoder.debezium_writer().is_some();
        let stream = &self.capture_stream;
        let (slot, encoder) = (&stream.saved_slot_state, &stream.encoder);
        let needs_text =
            stream.error_classifier.needs_text_format || stream.snapshots.queue.has_work();
        let routed = cx.batch.producer().routed();
        let former_routing_columns = routed.flat_map(|(_, columns)| columns).collect();
        let setup = Setup::new(SetupSettings {
            former_routing_columns,
            binary: self.plan.binary && !needs_text,
            moves: self.row_move_policy.clone(),
            snapshot_exclude: stream.snapshots.excluded.clone(),
            is_imported: slot.is_from_iggy_connector,
            needs_types,
            forgotten_system_id: slot.forgotten_system_id(),
            ..slot.setup_options()
        });
        let setup = setup.with_awaited(self.awaited_tables.clone());
        let history = encoder.column_history_to_save();
        let setup = Box::new(setup.with_columns(encoder.column_rules.clone(), history));
        let from = slot.acked_position().end_lsn;
        self.phase = CapturePhase::SettingUp { setup, from, timer: None, held_query: None };
        cx.request(Action::Report(reason::SETTING_UP, String::new()));
        self.advance_setup(cx, Setup::begin)
    }

    /// Passes an input to the set-up state machine, and performs the step that it returns.
    fn advance_setup(
        &mut self,
        cx: &mut SourceCtx<'_>,
        input: impl FnOnce(&mut Setup) -> Step,
    ) -> CaptureResult {
        let CapturePhase::SettingUp { setup, from, timer, held_query } = &mut self.phase else {
            return Ok(());
        };
        *timer = None;
        match input(setup) {
            Step::Ask(query) => {
                let slot = &mut self.capture_stream.saved_slot_state;
                match setup.server_of_new_slot().filter(|_| slot.needs_claim()) {
                    Some((system_id, timeline)) => {
                        slot.claim(system_id, timeline);
                        *held_query = Some(query);
                        cx.request(Action::SaveNow);
                    }
                    None => self.send_setup_query(cx, query),
                }
            }
            Step::Wait { after, why } => {
                cx.request(Action::Report(reason::CAPTURE_WAITING, why));
                *timer = Some((cx.now.mono + after, Setup::waited));
            }
            Step::Pending { why } => cx.request(Action::Report(reason::CAPTURE_WAITING, why)),
            Step::Ready(mut done) => {
                if let Some(logical) = &self.capture_stream.reader.logical_message_router {
                    done.config_hash = logical.mix_into_config_hash(done.config_hash);
                }
                if let Some(debezium) = self.capture_stream.encoder.debezium_writer() {
                    setup.types().for_each(|(oid, name)| debezium.record_type_name(oid, name));
                }
                // The column history from before a reset has no meaning in another cluster.
                let CaptureStream { saved_slot_state, encoder, .. } = &mut self.capture_stream;
                if saved_slot_state.forgotten_system_id().is_some_and(|id| id != done.system_id) {
                    encoder.use_column_rules(encoder.column_rules.clone(), Vec::new());
                }
                if let Some(unseen) = &mut encoder.schema_routes.unseen_columns {
                    unseen.see(setup.column_names());
                }
                let from = *from;
                self.awaited_tables.clear();
                for table in setup.joined_tables() {
                    self.capture_stream.snapshots.request_earlier_rows(cx, table);
                }
                self.domain_types = setup.domains();
                let tables = setup.take_table_columns();
                let must_save =
                    self.capture_stream.record_table_definitions(tables, done.wal_end, from);
                return self.finish_setup(cx, *done, from, must_save);
            }
            Step::Refused(finding) => {
                self.awaited_tables = setup.take_awaited();
                if self.capture_stream.saved_slot_state.withdraw_claim(&finding) {
                    cx.request(Action::SaveNow);
                }
                return Err(refused(*finding));
            }
            // Set-up returns this step only for `tidegate check`, never for a running source.
            Step::Checked(_) => {}
        }
        Ok(())
    }

    fn send_setup_query(&mut self, cx: &mut SourceCtx<'_>, query: QueryRequest) {
        let CapturePhase::SettingUp { timer, .. } = &mut self.phase else { return };
        let session = match query.on {
            Session::Query => &mut self.capture_stream.sessions.query_session,
            Session::Replication => &mut self.capture_stream.sessions.replication_session,
        };
        session.query(cx, CaptureQueryPurpose::Setup, query.sql);
        *timer = query.within.map(|within| (cx.now.mono + within, Setup::overdue as _));
    }

    /// Takes the step that has waited for a save: the creation of the slot, or the stream's start.
    fn handle_saved(&mut self, cx: &mut SourceCtx<'_>) {
        let CapturePhase::SettingUp { held_query, .. } = &mut self.phase else {
            return self.start_replication(cx);
        };
        if let Some(query) = held_query.take() {
            self.send_setup_query(cx, query);
        }
    }

    fn finish_setup(
        &mut self,
        cx: &mut SourceCtx<'_>,
        done: SetupDone,
        from: Lsn,
        save: bool,
    ) -> CaptureResult {
        let logged_findings = std::mem::replace(&mut self.logged_findings, done.notes.clone());
        for note in done.notes.iter().filter(|note| !logged_findings.contains(note)) {
            let names = AdviceNames::of(&self.plan.key).with("slot", &self.plan.slot);
            let fix = names.fill(&note.fix.to_string()).into();
            let text = format!("{}: {}", note.code, Finding { fix, ..note.clone() });
            cx.request(Action::Log { is_warning: note.level > Level::Info, text });
        }
        // If the server's WAL history has changed, the LSN of the transaction being abandoned could
        // belong to another transaction, so cancel the operator's abandon command.
        if self.capture_stream.encoder.abandoned_commit_lsn.is_some_and(|lsn| {
            !self.capture_stream.saved_slot_state.has_same_wal_at(&done, from, lsn)
        }) {
            self.capture_stream
                .cancel_abandon(cx, "the server's WAL history differs from the one that was read");
        }
        let CaptureStream {
            saved_slot_state: slot,
            wal_progress: progress,
            encoder,
            snapshots,
            ..
        } = &mut self.capture_stream;
        let pending = progress.unacked_batch_count();
        let continues = slot.continues_without_break(&done, from);
        let had_new_tables = !encoder.unsaved_new_tables.is_empty();
        slot.add_known_tables(&mut encoder.unsaved_new_tables);
        let must_save =
            slot.apply_setup_result(cx, progress, &done, from)? || had_new_tables || save;
        if !continues {
            snapshots.queue.start_over();
        } else if progress.unacked_batch_count() < pending {
            snapshots.rewind(cx);
        }
        let mut system_id = done.system_id;
        if Sabotage::AckedResentAnew.is_on() && progress.unacked_batch_count() > 0 {
            slot.discard_unacked_batches(cx, progress);
            system_id += 1;
        }
        *encoder.ids() = RowIds::new(system_id, done.timelines.clone());
        self.last_setup_result = Some(done);
        self.phase = CapturePhase::Saving;
        match must_save {
            true => cx.request(Action::SaveNow),
            false => self.start_replication(cx),
        }
        Ok(())
    }

    fn start_replication(&mut self, cx: &mut SourceCtx<'_>) {
        if let (CapturePhase::Saving, Some(setup)) = (&self.phase, &self.last_setup_result) {
            let sql = setup.start_sql.clone();
            self.capture_stream.sessions.replication_session.query(
                cx,
                CaptureQueryPurpose::StartReplication,
                sql,
            );
            self.phase = CapturePhase::Starting;
        }
    }

    fn begin_streaming(&mut self, cx: &mut SourceCtx<'_>) {
        let (CapturePhase::Starting, Some(setup)) = (&self.phase, &self.last_setup_result) else {
            return;
        };
        let CaptureStream {
            sessions,
            saved_slot_state: slot,
            wal_progress: progress,
            reader,
            snapshots,
            ..
        } = &mut self.capture_stream;
        snapshots.open_stream(setup);
        let position = progress.last_sealed_position();
        reader.restart_at_position(cx, position, setup);
        reader.stream_decoder.record_domain_types(&self.domain_types);
        reader.stream_decoder.remember(&slot.capture_state.tables);
        self.table_name_check.last_verified_lsn = Some(position.end_lsn);
        // test_decoding would not reveal that a table was renamed while the source was stopped, so
        // verify the table names before reading.
        if slot.uses_test_decoding() && !slot.capture_state.tables.is_empty() {
            self.table_name_check.last_verified_lsn = None;
            sessions.schedule_slot_query_now(cx.now.mono);
        }
        let lease = self.plan.lease;
        progress.start_status_updates(cx.now.mono, setup, slot.durable_lsn(), lease);
        let silence = setup.wal_sender_timeout.map(|timeout| timeout * 2);
        sessions.replication_session.command(cx, PgCommand::Watch(silence));
        self.phase = CapturePhase::Streaming;
        cx.request(Action::ReportProblem(slot.streaming_condition()));
        cx.info(format!(
            "streaming from slot {:?} at {}",
            slot.capture_state.slot, position.end_lsn
        ));
    }

    fn handle_postgres_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        conn: PgConnId,
        event: PgEvent,
    ) -> CaptureResult {
        let event = redact::redact_event(&self.capture_stream.encoder.column_rules, event);
        let is_streaming = self.is_streaming();
        let capture = &mut self.capture_stream;
        if capture.snapshots.owns(conn) {
            let links = (&mut capture.sessions.query_session, &mut capture.encoder);
            return capture.snapshots.handle_pg(cx, event, links);
        }
        let (session, is_query) = capture.sessions.session_of_connection(conn);
        match event {
            PgEvent::Down(cause) => {
                session.handle_down();
                return self.handle_session_lost(cx, is_query, &cause);
            }
            _ if session.is_closed() => {}
            PgEvent::Up(server) => {
                session.handle_up(server);
                if is_query {
                    capture.wal_progress.status_updates.iter_mut().for_each(Confirm::server_runs);
                    // Query the replication slot at once. Whatever closed the previous session,
                    // such as an idle timeout, might close this one before the next periodic query.
                    capture.sessions.schedule_slot_query_now(cx.now.mono);
                }
                return self.connect_and_begin_setup(cx);
            }
            PgEvent::Answer(answer) => {
                let Some(query) = session.answered() else { return Ok(()) };
                let from = if is_query { Session::Query } else { Session::Replication };
                return self.handle_query_result(cx, query, from, answer);
            }
            PgEvent::CopyStarted => {
                session.answered();
                self.begin_streaming(cx);
            }
            PgEvent::Notice(notice) if failover::is_wait_notice(&notice) => {
                if capture.saved_slot_state.awaited_standby.is_none() {
                    capture.sessions.schedule_slot_query_now(cx.now.mono);
                }
            }
            PgEvent::Notice(notice) => {
                cx.warn(format!("notice from the server: {notice}"));
                return of_skipped_changes(&self.plan.slot, &notice)
                    .map(refused)
                    .map_or(Ok(()), Err);
            }
            PgEvent::Chunk(chunk) => capture.reader.read_buffer.handle_chunk(chunk),
            PgEvent::TooLarge { size } => {
                capture.reader.read_buffer.handle_too_large(cx.now.mono, size)
            }
            PgEvent::Skipped { size, head } if is_streaming => {
                let CaptureStream { reader, encoder, snapshots, .. } = capture;
                let read =
                    reader.handle_oversized_message(&mut cx.batch, encoder, snapshots, &head, size);
                let signal = read.map_err(|error| capture.classify_read_error(error))?;
                return capture.handle_non_row_event(cx, signal);
            }
            PgEvent::Skipped { .. } => {}
            PgEvent::CopyEnded(Some(error)) => return Err(capture.classify_server_error(&error)),
            PgEvent::CopyEnded(None) => {
                let detail = "the server ended the stream; it may be shutting down".to_owned();
                return Err(SourceError::Retry(reason::UPSTREAM_ENDED_STREAM, detail));
            }
        }
        Ok(())
    }

    fn handle_query_result(
        &mut self,
        cx: &mut SourceCtx<'_>,
        query: CaptureQueryPurpose,
        from: Session,
        answer: QueryResult,
    ) -> CaptureResult {
        match query {
            CaptureQueryPurpose::Setup => {
                self.advance_setup(cx, |setup| setup.answer(from, answer))
            }
            CaptureQueryPurpose::StartReplication => {
                answer.map(drop).map_err(|error| self.capture_stream.classify_server_error(&error))
            }
            CaptureQueryPurpose::Slot => {
                if let (true, Ok(rows)) = (self.is_streaming(), &answer) {
                    self.capture_stream
                        .saved_slot_state
                        .update_awaited_standby(cx, failover::awaited_standby(rows));
                }
                let slot = answer.ok().and_then(|rows| Watch::read(&rows).ok().flatten());
                slot.iter().for_each(|slot| {
                    self.capture_stream.wal_progress.observe_wal_end(slot.wal_end)
                });
                self.capture_stream.sessions.handle_replication_slot_status(cx, slot);
                Ok(())
            }
            _ if !self.is_streaming() => Ok(()),
            CaptureQueryPurpose::TableNames => {
                self.table_name_check.handle_catalog_result(cx, &mut self.capture_stream, answer)
            }
            CaptureQueryPurpose::Shape => {
                self.capture_stream.table_definition_check.handle_answer(answer)
            }
            CaptureQueryPurpose::PrimaryKey => {
                let CaptureStream { primary_keys, reader, .. } = &mut self.capture_stream;
                primary_keys.handle_answer(&mut reader.stream_decoder, answer)
            }
            CaptureQueryPurpose::Tables => {
                self.capture_stream.snapshots.handle_tables(cx, answer);
                Ok(())
            }
            CaptureQueryPurpose::Watermark(chunk) => {
                self.capture_stream.snapshots.handle_watermark(cx, chunk, answer);
                Ok(())
            }
            CaptureQueryPurpose::TruncateWatermark => {
                let CaptureStream { snapshots, saved_slot_state: slot, .. } =
                    &mut self.capture_stream;
                snapshots.truncates.handle_watermark(cx, answer, &mut slot.copies.migrations);
                Ok(())
            }
            CaptureQueryPurpose::Survivor(oid) => {
                let CaptureStream { snapshots, saved_slot_state: slot, .. } =
                    &mut self.capture_stream;
                slot.copies.handle_survivor(cx, oid, &answer, snapshots);
                Ok(())
            }
            CaptureQueryPurpose::CommitLog => {
                let rows = answer.map_err(|error| {
                    refused(Finding::of_error("querying rolled-back subtransactions", &error))
                })?;
                let result = self.capture_stream.reader.handle_aborted_subxids(&rows);
                result.map_err(|error| {
                    self.capture_stream.classify_read_error(StreamReadError::Stream(error))
                })
            }
        }
    }

    fn handle_session_lost(
        &mut self,
        cx: &mut SourceCtx<'_>,
        is_query: bool,
        cause: &PgConnError,
    ) -> CaptureResult {
        let capture = &mut self.capture_stream;
        match (&self.phase, cause.server()) {
            _ if *cause == PgConnError::Closed => return self.connect_and_begin_setup(cx),
            // Losing the query session does not interrupt the replication stream.
            (CapturePhase::Streaming | CapturePhase::Draining, error) if is_query => {
                if capture.reader.awaits_aborted_subxids() {
                    cx.request(Action::CountError(cause.to_string()));
                }
                // Reconnect soon. If the server accepts the new session, it is not shutting down.
                capture.sessions.schedule_slot_query_soon(cx.now.mono);
                if let (Some(confirm), Some(error)) =
                    (&mut capture.wal_progress.status_updates, error)
                    && matches!(error.code.as_str(), "57P01" | "57P02" | "57P03")
                {
                    confirm.server_stops(cx.now.mono);
                }
            }
            (CapturePhase::Stopped, _) if cx.is_idle => {
                capture.sessions.handle_slot_monitor_error(cx, cause)
            }
            (CapturePhase::Stopped | CapturePhase::Draining, _) => {}
            (CapturePhase::Streaming, Some(error)) => {
                return Err(capture.classify_server_error(error));
            }
            _ => return Err(capture.saved_slot_state.classify_connection_error(cause)),
        }
        Ok(())
    }
}

impl Source for PostgresCdc {
    fn mode(&self) -> SourceMode {
        SourceMode::Cdc
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> CaptureResult {
        self.capture_stream.saved_slot_state.load_routing_columns(cx.batch.producer());
        self.phase = CapturePhase::Dialling;
        self.connect_and_begin_setup(cx)
    }

    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        let polled =
            if self.is_streaming() { self.capture_stream.poll(cx) } else { Ok(Polled::Idle) };
        self.capture_stream.handle_sent_rows(cx);
        polled
    }

    fn handle_event(&mut self, cx: &mut SourceCtx<'_>, event: SourceEvent) -> CaptureResult {
        match event {
            SourceEvent::Pg(conn, event) => {
                let result = self.handle_postgres_event(cx, conn, event);
                self.capture_stream.handle_sent_rows(cx);
                return result;
            }
            SourceEvent::Worker(_) => {}
            SourceEvent::Saved => self.handle_saved(cx),
            SourceEvent::Credit { linger } => {
                let stream = self.replication_input_state();
                if !self.capture_stream.snapshots.take_credit(cx, &stream) {
                    let read = self.capture_stream.reader.read_buffer.handle_credit(linger);
                    self.capture_stream.sessions.replication_session.command(cx, read);
                }
            }
            SourceEvent::Spilled(result) => {
                // Ignore the result if the replication stream that requested this operation on a
                // spill file has already ended.
                let result = if self.is_streaming() { result } else { Ok(Vec::new()) };
                let replayed = self
                    .capture_stream
                    .reader
                    .handle_spill_completion(result.as_deref().unwrap_or(&[]));
                result.map_err(|why| SourceError::Retry(reason::SPILL_FAILED, why))?;
                replayed.map_err(|error| {
                    self.capture_stream.classify_read_error(StreamReadError::Stream(error))
                })?;
            }
        }
        Ok(())
    }

    fn handle_timeout(&mut self, cx: &mut SourceCtx<'_>) -> CaptureResult {
        // Copy new routing columns into the checkpoint at the end of every turn. A save always
        // follows a turn, so it has the routing columns of all rows that it covers.
        if std::mem::take(&mut self.capture_stream.encoder.has_new_routes) {
            self.capture_stream.saved_slot_state.store_routing_columns(cx.batch.producer());
        }
        match self.phase {
            CapturePhase::SettingUp { timer: Some((at, due)), .. } if at <= cx.now.mono => {
                self.advance_setup(cx, due)?;
            }
            CapturePhase::Streaming | CapturePhase::Draining => {
                self.capture_stream.handle_timeout(cx)?
            }
            _ => {}
        }
        if let CapturePhase::SettingUp { timer: Some((at, _)), .. } = self.phase {
            cx.request(Action::Wake(at));
        }
        if self.is_streaming() || cx.is_idle {
            let slot = &self.capture_stream.saved_slot_state;
            self.capture_stream.sessions.query_slot_if_due(cx, || slot.catalog_sql());
        }
        if !self.is_streaming() {
            return Ok(());
        }
        self.table_name_check.query_for_snapshots(cx, &mut self.capture_stream);
        self.capture_stream.run_snapshots(cx)
    }

    fn unsealed(&self) -> Unsealed {
        let CaptureStream { wal_progress: progress, reader, encoder, snapshots, .. } =
            &self.capture_stream;
        let has_moved = encoder.appender.last_appended_row.is_some()
            || progress.has_commit_since_last_batch()
            || snapshots.queue.has_moved()
            || snapshots.truncates.awaits_seal();
        Unsealed {
            moves_position: has_moved && encoder.abandoned_commit_lsn.is_none(),
            event_time: reader
                .stream_decoder
                .commit_time_us()
                .map(|time| time.try_into().unwrap_or(0)),
            linger: reader.extra_linger_time(),
        }
    }

    fn input(&self) -> Input {
        self.capture_stream.snapshots.input(self.replication_input_state())
    }

    fn sealed(&mut self, id: BatchId, messages: u64) {
        let CaptureStream { wal_progress: progress, reader, encoder, .. } =
            &mut self.capture_stream;
        let last = encoder
            .appender
            .last_appended_row
            .take()
            .and_then(|(tx, row)| reader.stream_decoder.index_among_rows_and_messages(tx, row));
        progress.record_sealed_batch(id, last, messages);
        self.capture_stream.snapshots.queue.sealed(id);
        self.capture_stream.snapshots.truncates.sealed(id);
    }

    fn acked(&mut self, below: BatchId) {
        while let Some((end, transactions)) =
            self.capture_stream.wal_progress.pop_acked_batch(below)
        {
            self.capture_stream.saved_slot_state.capture_state.counters.transactions +=
                transactions;
            self.capture_stream.saved_slot_state.set_acked_position(end);
        }
        let CaptureStream { saved_slot_state: slot, snapshots, .. } = &mut self.capture_stream;
        slot.copies.acked(below, snapshots);
    }

    fn follow_reset(&mut self, position: &ForgottenPosition) {
        let CaptureStream { saved_slot_state, encoder, .. } = &mut self.capture_stream;
        if let ForgottenPosition::Slot { guarded, .. } = position {
            encoder.use_column_rules(encoder.column_rules.clone(), guarded.clone());
        }
        saved_slot_state.forgotten_position = Some(position.clone());
    }

    fn checkpoint(&mut self) -> Checkpoint {
        self.capture_stream
            .saved_slot_state
            .add_known_tables(&mut self.capture_stream.encoder.unsaved_new_tables);
        let snapshots = self.capture_stream.snapshots.queue.checkpoint();
        let guarded = self.capture_stream.encoder.column_history_to_save();
        let slot = Box::new(self.capture_stream.saved_slot_state.checkpoint());
        Checkpoint::Slot(slot, snapshots, guarded)
    }

    /// Confirms the latest checkpoint to the server. The batch number in [`Durable`] is not used,
    /// because keepalives move the position without a batch. The latest checkpoint is always the
    /// saved one here, since this commit never fails and so runs right after its save.
    fn commit(&mut self, cx: &mut SourceCtx<'_>, _: Durable) {
        self.capture_stream.commit(cx);
        cx.request(Action::Committed(Ok(())));
    }

    fn rewind(&mut self, cx: &mut SourceCtx<'_>) {
        let capture = &mut self.capture_stream;
        capture.cancel_abandon(cx, "the source begins again from its saved position");
        capture.encoder.appender.last_appended_row = None;
        capture.snapshots.rewind(cx);
        if capture.wal_progress.unacked_batch_count() > 0 {
            capture.saved_slot_state.expect_repeats();
        }
        capture.wal_progress.rewind_to_acked(capture.saved_slot_state.acked_position());
        if let Some(setup) = &self.last_setup_result {
            let acked = capture.saved_slot_state.acked_position();
            capture.reader.restart_at_position(cx, acked, setup);
        }
    }

    fn stop(&mut self, cx: &mut SourceCtx<'_>, why: Stop) {
        let cause = match why {
            Stop::Drain | Stop::Close => "the daemon is stopping",
            Stop::Fail => "the source stopped",
            Stop::Suspend => "the session with the database ended before the transaction's end",
        };
        self.capture_stream.cancel_abandon(cx, cause);
        self.capture_stream.snapshots.close_stream(cx);
        match why {
            Stop::Drain => return self.phase = CapturePhase::Draining,
            Stop::Close => self.capture_stream.end_replication_stream(cx),
            Stop::Suspend | Stop::Fail => {}
        }
        self.phase = CapturePhase::Stopped;
        self.capture_stream.sessions.close(cx);
        self.capture_stream.reader.discard_buffered_input();
        self.capture_stream.wal_progress.stop_status_updates();
    }

    fn abandon(
        &mut self,
        cx: &mut SourceCtx<'_>,
        oldest: u64,
        through: Option<u64>,
    ) -> Result<(), String> {
        self.capture_stream.abandon_unacked_batches(cx, Lsn(oldest), through.map(Lsn))
    }

    fn snapshot(&mut self, cx: &mut SourceCtx<'_>, request: SnapshotRequest) -> Result<(), String> {
        let CaptureStream { saved_slot_state: slot, snapshots, .. } = &mut self.capture_stream;
        slot.copies.request(cx, request, snapshots)
    }

    fn may_repeat(&self) -> bool {
        self.capture_stream.saved_slot_state.may_repeat()
    }

    fn lag_as_of(&self) -> Option<Millis> {
        // Report no lag until the tables that need a snapshot are known. Otherwise the capture
        // could seem caught up before its snapshots have begun.
        self.capture_stream
            .sessions
            .wal_end_queried_at
            .filter(|_| !self.capture_stream.snapshots.queue.awaits_tables())
    }

    fn status(&self, now: Millis) -> SourceStatus {
        capture_status(&self.capture_stream, now)
    }
}

/// Collects a capture's positions and counters for status and metrics.
fn capture_status(capture: &CaptureStream, now: Millis) -> SourceStatus {
    let CaptureStream {
        sessions,
        saved_slot_state: slot,
        wal_progress: progress,
        reader,
        encoder,
        ..
    } = capture;
    let entry = &slot.capture_state;
    let figures = SlotStatus {
        slot: entry.slot.as_str().into(),
        database: entry.database.as_str().into(),
        position_rows: entry.unfinished.map_or(0, |unfinished| unfinished.ordinal),
        received: progress.last_received_commit_end().0,
        confirmed: progress.reported_flush_lsn().0,
        upstream_end: progress.server_wal_end().0,
        lag_bytes: progress.server_wal_end().0.saturating_sub(entry.end_lsn),
        oldest_pending: progress.oldest_unacked_lsn().map(|lsn| lsn.0),
        wal: sessions.latest_slot_status(now),
        wal_headroom: sessions.slot_invalidation_estimate(now),
        stream: reader.stream_decoder.counters(),
        without_payload: encoder.appender.rows_without_payload,
        odd_values: encoder.malformed_value_count(),
        gaps: entry.gaps.clone(),
        transactions: entry.counters.transactions,
        gap_count: entry.counters.gaps,
        snapshots: capture.snapshots.status(now),
    };
    let position = Lsn(entry.end_lsn).to_string();
    let durable_position = slot.durable_lsn().to_string();
    SourceStatus {
        position,
        durable_position,
        slot: Some(figures),
        can_abandon: true,
        ..SourceStatus::default()
    }
}
