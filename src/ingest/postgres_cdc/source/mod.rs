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
mod encoder;
pub(crate) mod errors;
mod logical;
mod moved;
mod names;
mod progress;
mod reader;
mod replication;
mod sessions;
mod slot;
mod snapshots;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use self::encoder::RowEncoder;
use self::errors::StreamErrors;
use self::logical::LogicalMessages;
use self::names::NameCheck;
use self::progress::WalProgress;
use self::reader::{ReplicationReader, StreamReadError};
use self::replication::CaptureStream;
use self::sessions::{CaptureQuery, CaptureSessions};
use self::slot::SavedSlot;
use self::snapshots::TableSnapshots;
use super::confirm::Confirm;
use super::ids::RowIds;
use super::setup::{RowMoves, Session, Step, Watch, failover, of_notice};
use super::{Setup, SetupDone};
use crate::batch::FeedId;
use crate::config::{CaptureOptions, CapturePlan, ColumnRules, DeliveryPlan, Dialect, SourceMode};
use crate::ingest::io::{Action, SourceCtx, SourceEvent};
use crate::ingest::pg_io::{PgCommand, PgConnError, PgConnId, PgEvent};
use crate::ingest::postgres::columns::redact;
use crate::ingest::postgres::envelope::Debezium;
use crate::ingest::postgres::errors::refused;
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::relation::Domain;
use crate::ingest::source::{
    BatchId, Durable, Input, Polled, Source, SourceError, SourceStatus, Stop, Unsealed,
};
use crate::pg_wire::query::Rows;
use crate::pg_wire::{Lsn, ServerError};
use crate::sabotage::{self, Sabotage};
use crate::statefile::CaptureState;
use crate::statefile::guarded::GuardedTable;
use crate::statefile::routed::Checkpoint;
use crate::statefile::snapshots::Snapshots as SavedSnapshots;
use crate::status::advice::AdviceNames;
use crate::status::reason;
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
    plan: Arc<CapturePlan>,
    row_moves: Option<RowMoves>,
    phase: CapturePhase,
    capture: CaptureStream,
    /// The result of the last set-up.
    setup: Option<SetupDone>,
    domains: Vec<Domain>,
    /// The warnings and notes about the server that the last set-up logged, so that a reconnect
    /// does not log them again.
    logged_findings: Vec<Finding>,
    names: NameCheck,
}

impl PostgresCdc {
    /// Creates a stopped source. With `accept_gap`, it continues even if the server no longer has
    /// some changes, and records them as a gap.
    pub fn new(
        id: FeedId,
        plan: Arc<CapturePlan>,
        saved: Option<CaptureState>,
        accept_gap: bool,
    ) -> PostgresCdc {
        let mut capture = CaptureStream {
            sessions: CaptureSessions::new(id, plan.clone()),
            slot: SavedSlot::new(plan.clone(), saved, accept_gap),
            progress: WalProgress::default(),
            reader: ReplicationReader::new(&plan),
            encoder: RowEncoder::new(&plan),
            errors: StreamErrors::default(),
            snapshots: TableSnapshots::new(id, plan.clone()),
            shapes: Default::default(),
            must_seal: false,
        };
        capture.progress.rewind(capture.slot.position());
        let (row_moves, setup, domains, logged_findings, names) = Default::default();
        let phase = CapturePhase::Stopped;
        PostgresCdc { plan, row_moves, phase, capture, setup, domains, logged_findings, names }
    }

    /// Applies the setting `on_row_moved`, which says whether an UPDATE that moves a row to another
    /// destination or key also sends a DELETE to the old one.
    pub fn with_moves(mut self, row_moves: RowMoves) -> PostgresCdc {
        let captured = self.plan.operations;
        self.capture.encoder.deletes_moved_rows =
            row_moves.deletes_old() && captured.update && captured.delete;
        PostgresCdc { row_moves: Some(row_moves), ..self }
    }

    /// Applies the settings `envelope`, which chooses the payload format, and `message_prefixes`,
    /// which chooses the logical messages to deliver.
    pub fn use_formats(&mut self, delivery: &DeliveryPlan, prefixes: &[String]) {
        let CaptureStream { reader, encoder, .. } = &mut self.capture;
        match delivery.dialect {
            Dialect::Own => {}
            Dialect::Iggy => encoder.use_iggy_envelope(),
            Dialect::Debezium => encoder.use_debezium_envelope(Debezium::new(&self.plan)),
        }
        if !prefixes.is_empty() || delivery.dialect == Dialect::Debezium {
            reader.logical = Some(Box::new(LogicalMessages::new(prefixes, &delivery.by_prefix)));
        }
    }

    pub fn use_column_rules(&mut self, rules: Arc<ColumnRules>, saved: Vec<GuardedTable>) {
        self.capture.errors.hides_values = !rules.lists.is_empty();
        self.capture.encoder.use_column_rules(rules, saved);
    }

    pub fn use_imported_slot(&mut self) {
        self.capture.slot.is_imported = true;
    }

    pub fn use_slot_options(&mut self, options: &CaptureOptions) {
        self.capture.slot.is_failover = options.failover;
        self.capture.slot.lease = options.lease;
    }

    /// Restores the table snapshots that were queued or in progress at the last save.
    pub fn use_snapshots(&mut self, saved: SavedSnapshots, options: &CaptureOptions) {
        self.capture.snapshots.restore(saved, options);
    }

    fn stream_input(&self) -> Input {
        self.capture.reader.input(self.is_streaming() && self.names.checked_at.is_some())
    }

    fn is_streaming(&self) -> bool {
        matches!(self.phase, CapturePhase::Streaming)
    }

    /// Connects the sessions that are down, and begins set-up once both are up.
    fn dial(&mut self, cx: &mut SourceCtx<'_>) -> CaptureResult {
        if !matches!(self.phase, CapturePhase::Dialling) || !self.capture.sessions.dial(cx) {
            return Ok(());
        }
        let mut options = self.capture.slot.setup_options();
        let needs_text = self.capture.errors.needs_text || self.capture.snapshots.queue.has_work();
        options.binary = self.plan.binary && !needs_text;
        let setup = Setup::new(options).with_moves(self.row_moves.clone());
        let setup = setup.with_lease(self.capture.slot.lease);
        let encoder = &self.capture.encoder;
        let setup = setup.with_columns(encoder.rules.clone(), encoder.guarded());
        let setup = setup.with_imported_slot(self.capture.slot.is_imported);
        let setup = Box::new(setup.with_types(self.capture.encoder.debezium().is_some()));
        let from = self.capture.slot.position().end_lsn;
        self.phase = CapturePhase::SettingUp { setup, from, timer: None };
        cx.request(Action::Report(reason::SETTING_UP, String::new()));
        self.set_up(cx, Setup::begin)
    }

    /// Passes an input to the set-up state machine, and performs the step that it returns.
    fn set_up(
        &mut self,
        cx: &mut SourceCtx<'_>,
        input: impl FnOnce(&mut Setup) -> Step,
    ) -> CaptureResult {
        let CapturePhase::SettingUp { setup, from, timer } = &mut self.phase else { return Ok(()) };
        *timer = None;
        match input(setup) {
            Step::Ask(query) => {
                let session = match query.on {
                    Session::Query => &mut self.capture.sessions.query,
                    Session::Replication => &mut self.capture.sessions.replication,
                };
                session.query(cx, CaptureQuery::Setup, query.sql);
                *timer = query.within.map(|within| (cx.now.mono + within, Setup::overdue as _));
            }
            Step::Wait { after, why } => {
                cx.request(Action::Report(reason::CAPTURE_WAITING, why));
                *timer = Some((cx.now.mono + after, Setup::waited));
            }
            Step::Pending { why } => cx.request(Action::Report(reason::CAPTURE_WAITING, why)),
            Step::Ready(mut done) => {
                if let Some(logical) = &self.capture.reader.logical {
                    done.config_hash = logical.config_hash(done.config_hash);
                }
                if let Some(debezium) = self.capture.encoder.debezium() {
                    setup.types().for_each(|(oid, name)| debezium.learn_type(oid, name));
                }
                let from = *from;
                self.domains = setup.domains();
                let tables = setup.take_table_columns();
                let must_save = self.capture.learn_tables(tables, done.wal_end, from);
                return self.finish_setup(cx, *done, from, must_save);
            }
            Step::Refused(refusal) => return Err(refused(*refusal.0)),
            // Set-up returns this step only for `tidegate check`, never for a running source.
            Step::Checked(_) => {}
        }
        Ok(())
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
            let fix = AdviceNames::of(&self.plan.key).with("slot", &self.plan.slot).fill(&note.fix);
            let text = format!("{}: {}", note.code, Finding { fix, ..note.clone() });
            cx.request(Action::Log { is_warning: note.level > Level::Info, text });
        }
        // If the server's WAL history has changed, the LSN of the transaction being abandoned could
        // belong to another transaction, so cancel the operator's abandon command.
        if self
            .capture
            .encoder
            .abandoned_transaction
            .is_some_and(|lsn| !self.capture.slot.has_same_wal_at(&done, from, lsn))
        {
            self.capture
                .cancel_abandon(cx, "the server's WAL history differs from the one that was read");
        }
        let CaptureStream { slot, progress, encoder, snapshots, .. } = &mut self.capture;
        let (pending, continues) = (progress.pending(), slot.continues(&done, from));
        let had_new_tables = !encoder.new_tables.is_empty();
        slot.add_tables(&mut encoder.new_tables);
        let must_save = slot.reconcile(cx, progress, &done, from)? || had_new_tables || save;
        if !continues {
            snapshots.queue.start_over();
        } else if progress.pending() < pending {
            snapshots.rewind(cx);
        }
        let mut system_id = done.system_id;
        if sabotage::is(Sabotage::AckedResentAnew) && progress.pending() > 0 {
            slot.discard(cx, progress);
            system_id += 1;
        }
        encoder.set_ids(RowIds::new(system_id, done.timelines.clone()));
        self.setup = Some(done);
        self.phase = CapturePhase::Saving;
        match must_save {
            true => cx.request(Action::SaveNow),
            false => self.start_replication(cx),
        }
        Ok(())
    }

    fn start_replication(&mut self, cx: &mut SourceCtx<'_>) {
        if let (CapturePhase::Saving, Some(setup)) = (&self.phase, &self.setup) {
            let sql = setup.start_sql.clone();
            self.capture.sessions.replication.query(cx, CaptureQuery::StartReplication, sql);
            self.phase = CapturePhase::Starting;
        }
    }

    fn open_stream(&mut self, cx: &mut SourceCtx<'_>) {
        let (CapturePhase::Starting, Some(setup)) = (&self.phase, &self.setup) else { return };
        let CaptureStream { sessions, slot, progress, reader, snapshots, .. } = &mut self.capture;
        snapshots.open_stream(setup);
        let position = progress.read_until();
        reader.restart(cx, position, setup);
        reader.stream.learn_domains(&self.domains);
        reader.stream.remember(&slot.entry.tables);
        self.names.checked_at = Some(position.end_lsn);
        // test_decoding would not reveal that a table was renamed while the source was stopped, so
        // verify the table names before reading.
        if slot.uses_test_decoding() && !slot.entry.tables.is_empty() {
            self.names.checked_at = None;
            sessions.monitor_now(cx.now.mono);
        }
        progress.open_stream(cx.now.mono, setup, slot.durable(), slot.lease);
        let silence = setup.wal_sender_timeout.map(|timeout| timeout * 2);
        sessions.replication.command(cx, PgCommand::Watch(silence));
        self.phase = CapturePhase::Streaming;
        cx.request(Action::Report(reason::RUNNING, String::new()));
        cx.info(format!("streaming from slot {:?} at {}", slot.entry.slot, position.end_lsn));
    }

    fn handle_pg(
        &mut self,
        cx: &mut SourceCtx<'_>,
        conn: PgConnId,
        event: PgEvent,
    ) -> CaptureResult {
        let event = redact::event(&self.capture.encoder.rules, event);
        let is_streaming = self.is_streaming();
        let capture = &mut self.capture;
        if capture.snapshots.owns(conn) {
            let links = (&mut capture.sessions.query, &mut capture.encoder);
            return capture.snapshots.handle_pg(cx, event, links);
        }
        let (session, is_query) = capture.sessions.of(conn);
        match event {
            PgEvent::Down(cause) => {
                session.handle_down();
                return self.handle_down(cx, is_query, &cause);
            }
            _ if session.is_closed() => {}
            PgEvent::Up(server) => {
                session.handle_up(server);
                if is_query {
                    capture.progress.confirm.iter_mut().for_each(Confirm::server_runs);
                    // Query the replication slot at once. Whatever closed the previous session,
                    // such as an idle timeout, might close this one before the next periodic query.
                    capture.sessions.monitor_now(cx.now.mono);
                }
                return self.dial(cx);
            }
            PgEvent::Answer(answer) => {
                let Some(query) = session.answered() else { return Ok(()) };
                let from = if is_query { Session::Query } else { Session::Replication };
                return self.handle_answer(cx, query, from, answer);
            }
            PgEvent::CopyStarted => {
                session.answered();
                self.open_stream(cx);
            }
            PgEvent::Notice(notice) if failover::is_wait_notice(&notice) => {
                if capture.slot.awaited_standby.is_none() {
                    capture.sessions.monitor_now(cx.now.mono);
                }
            }
            PgEvent::Notice(notice) => {
                cx.warn(format!("notice from the server: {notice}"));
                return of_notice(&self.plan.slot, &notice).map(refused).map_or(Ok(()), Err);
            }
            PgEvent::Chunk(chunk) => capture.reader.buffer.handle_chunk(chunk),
            PgEvent::TooLarge { size } => capture.reader.buffer.handle_too_large(cx.now.mono, size),
            PgEvent::Skipped { size, head } if is_streaming => {
                let CaptureStream { reader, encoder, snapshots, .. } = capture;
                let read = reader.handle_skipped(&mut cx.batch, encoder, snapshots, &head, size);
                let signal = read.map_err(|error| capture.fail(error))?;
                return capture.handle_signal(cx, signal);
            }
            PgEvent::Skipped { .. } => {}
            PgEvent::CopyEnded(Some(error)) => return Err(capture.stream_error(&error)),
            PgEvent::CopyEnded(None) => {
                let detail = "the server ended the stream; it may be shutting down".to_owned();
                return Err(SourceError::Retry(reason::UPSTREAM_ENDED_STREAM, detail));
            }
        }
        Ok(())
    }

    fn handle_answer(
        &mut self,
        cx: &mut SourceCtx<'_>,
        query: CaptureQuery,
        from: Session,
        answer: QueryResult,
    ) -> CaptureResult {
        match query {
            CaptureQuery::Setup => self.set_up(cx, |setup| setup.answer(from, answer)),
            CaptureQuery::StartReplication => {
                answer.map(drop).map_err(|error| self.capture.stream_error(&error))
            }
            CaptureQuery::Slot => {
                if let (true, Ok(rows)) = (self.is_streaming(), &answer) {
                    self.capture.slot.review_standbys(cx, failover::awaited_standby(rows));
                }
                let slot = answer.ok().and_then(|rows| Watch::read(&rows).ok().flatten());
                slot.iter().for_each(|slot| self.capture.progress.observe_wal_end(slot.wal_end));
                self.capture.sessions.handle_slot(cx, slot);
                Ok(())
            }
            _ if !self.is_streaming() => Ok(()),
            CaptureQuery::TableNames => self.names.handle_answer(cx, &mut self.capture, answer),
            CaptureQuery::Shape => self.capture.shapes.handle_answer(answer),
            CaptureQuery::Tables => {
                self.capture.snapshots.handle_tables(cx, answer);
                Ok(())
            }
            CaptureQuery::Watermark(chunk) => {
                self.capture.snapshots.handle_watermark(cx, chunk, answer);
                Ok(())
            }
            CaptureQuery::CommitLog => {
                let rows = answer.map_err(|error| {
                    refused(Finding::of_error("querying rolled-back subtransactions", &error))
                })?;
                let result = self.capture.reader.handle_commit_log(&rows);
                result.map_err(|error| self.capture.fail(StreamReadError::Stream(error)))
            }
        }
    }

    fn handle_down(
        &mut self,
        cx: &mut SourceCtx<'_>,
        is_query: bool,
        cause: &PgConnError,
    ) -> CaptureResult {
        let capture = &mut self.capture;
        match (&self.phase, cause.server()) {
            _ if *cause == PgConnError::Closed => return self.dial(cx),
            // Losing the query session does not interrupt the replication stream.
            (CapturePhase::Streaming | CapturePhase::Draining, error) if is_query => {
                if capture.reader.awaits_commit_log() {
                    cx.request(Action::CountError(cause.to_string()));
                }
                // Reconnect soon. If the server accepts the new session, it is not shutting down.
                capture.sessions.monitor_soon(cx.now.mono);
                if let (Some(confirm), Some(error)) = (&mut capture.progress.confirm, error)
                    && matches!(error.code.as_str(), "57P01" | "57P02" | "57P03")
                {
                    confirm.server_stops(cx.now.mono);
                }
            }
            (CapturePhase::Stopped, _) if cx.is_idle => {
                capture.sessions.handle_monitor_error(cx, cause)
            }
            (CapturePhase::Stopped | CapturePhase::Draining, _) => {}
            (CapturePhase::Streaming, Some(error)) => return Err(capture.stream_error(error)),
            _ => return Err(capture.slot.disconnected(cause)),
        }
        Ok(())
    }
}

impl Source for PostgresCdc {
    fn mode(&self) -> SourceMode {
        self.plan.mode()
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> CaptureResult {
        self.capture.slot.load_routes(cx.batch.producer());
        self.phase = CapturePhase::Dialling;
        self.dial(cx)
    }

    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        if self.is_streaming() { self.capture.poll(cx) } else { Ok(Polled::Idle) }
    }

    fn handle_event(&mut self, cx: &mut SourceCtx<'_>, event: SourceEvent) -> CaptureResult {
        match event {
            SourceEvent::Pg(conn, event) => return self.handle_pg(cx, conn, event),
            SourceEvent::Worker(_) => {}
            SourceEvent::Saved => self.start_replication(cx),
            SourceEvent::Credit { linger } => {
                let stream = self.stream_input();
                if !self.capture.snapshots.take_credit(cx, &stream) {
                    let read = self.capture.reader.buffer.handle_credit(linger);
                    self.capture.sessions.replication.command(cx, read);
                }
            }
            SourceEvent::Spilled(result) => {
                // Ignore the result if the replication stream that requested this operation on a
                // spill file has already ended.
                let result = if self.is_streaming() { result } else { Ok(Vec::new()) };
                let replayed = self.capture.reader.handle_spilled(result.as_deref().unwrap_or(&[]));
                result.map_err(|why| SourceError::Retry(reason::SPILL_FAILED, why))?;
                replayed.map_err(|error| self.capture.fail(StreamReadError::Stream(error)))?;
            }
        }
        Ok(())
    }

    fn handle_timeout(&mut self, cx: &mut SourceCtx<'_>) -> CaptureResult {
        // Copy new routing columns into the checkpoint at the end of every turn. A save always
        // follows a turn, so it has the routing columns of all rows that it covers.
        if std::mem::take(&mut self.capture.encoder.has_new_routes) {
            self.capture.slot.store_routes(cx.batch.producer());
        }
        match self.phase {
            CapturePhase::SettingUp { timer: Some((at, due)), .. } if at <= cx.now.mono => {
                self.set_up(cx, due)?;
            }
            CapturePhase::Streaming | CapturePhase::Draining => self.capture.handle_timeout(cx)?,
            _ => {}
        }
        if let CapturePhase::SettingUp { timer: Some((at, _)), .. } = self.phase {
            cx.request(Action::Wake(at));
        }
        if self.is_streaming() || cx.is_idle {
            let slot = &self.capture.slot;
            self.capture.sessions.monitor(cx, || slot.catalog_sql());
        }
        if self.is_streaming() { self.capture.run_snapshots(cx) } else { Ok(()) }
    }

    fn unsealed(&self) -> Unsealed {
        let CaptureStream { progress, reader, encoder, snapshots, .. } = &self.capture;
        let has_moved =
            encoder.last_row.is_some() || progress.has_unsealed() || snapshots.queue.has_moved();
        Unsealed {
            moves_position: has_moved && encoder.abandoned_transaction.is_none(),
            event_time: reader.stream.commit_time_us().map(|time| time.try_into().unwrap_or(0)),
            linger: reader.linger(),
        }
    }

    fn input(&self) -> Input {
        self.capture.snapshots.input(self.stream_input())
    }

    fn sealed(&mut self, id: BatchId, messages: u64) {
        let CaptureStream { progress, reader, encoder, .. } = &mut self.capture;
        let last = encoder
            .last_row
            .take()
            .and_then(|(tx, row)| reader.stream.index_with_messages(tx, row));
        progress.seal(id, last, messages);
        self.capture.snapshots.queue.sealed(id);
    }

    fn acked(&mut self, below: BatchId) {
        while let Some((end, transactions)) = self.capture.progress.pop_acked(below) {
            self.capture.slot.entry.counters.transactions += transactions;
            self.capture.slot.set_position(end);
        }
        self.capture.snapshots.queue.acked(below);
    }

    fn checkpoint(&mut self) -> Checkpoint {
        self.capture.slot.add_tables(&mut self.capture.encoder.new_tables);
        let snapshots = self.capture.snapshots.queue.checkpoint();
        let guarded = self.capture.encoder.guarded();
        Checkpoint::Slot(Box::new(self.capture.slot.checkpoint()), snapshots, guarded)
    }

    /// Confirms the latest checkpoint to the server. The batch number in [`Durable`] is not used,
    /// because keepalives move the position without a batch. The latest checkpoint is always the
    /// saved one here, since this commit never fails and so runs right after its save.
    fn commit(&mut self, cx: &mut SourceCtx<'_>, _: Durable) {
        self.capture.commit(cx);
        cx.request(Action::Committed(Ok(())));
    }

    fn rewind(&mut self, cx: &mut SourceCtx<'_>) {
        let capture = &mut self.capture;
        capture.cancel_abandon(cx, "the source begins again from its saved position");
        capture.encoder.last_row = None;
        capture.snapshots.rewind(cx);
        capture.progress.rewind(capture.slot.position());
        if let Some(setup) = &self.setup {
            capture.reader.restart(cx, capture.slot.position(), setup);
        }
    }

    fn stop(&mut self, cx: &mut SourceCtx<'_>, why: Stop) {
        let cause = match why {
            Stop::Drain | Stop::Close => "the daemon is stopping",
            Stop::Fail => "the source stopped",
            Stop::Suspend => "the session with the database ended before the transaction's end",
        };
        self.capture.cancel_abandon(cx, cause);
        self.capture.snapshots.close_stream(cx);
        match why {
            Stop::Drain => return self.phase = CapturePhase::Draining,
            Stop::Close => self.capture.close(cx),
            Stop::Suspend | Stop::Fail => {}
        }
        self.phase = CapturePhase::Stopped;
        self.capture.sessions.close(cx);
        self.capture.reader.reset();
        self.capture.progress.close_stream();
    }

    fn abandon(
        &mut self,
        cx: &mut SourceCtx<'_>,
        oldest: u64,
        through: Option<u64>,
    ) -> Result<(), String> {
        self.capture.abandon(cx, Lsn(oldest), through.map(Lsn))
    }

    fn snapshot(&mut self, cx: &mut SourceCtx<'_>, request: SnapshotRequest) -> Result<(), String> {
        self.capture.snapshots.request(cx, request)
    }

    fn lag_as_of(&self) -> Option<Millis> {
        // Report no lag until the tables that need a snapshot are known. Otherwise the capture
        // could seem caught up before its snapshots have begun.
        self.capture
            .sessions
            .wal_end_as_of
            .filter(|_| !self.capture.snapshots.queue.awaits_tables())
    }

    fn status(&self, now: Millis) -> SourceStatus {
        status_of(&self.capture, now)
    }
}

/// Collects a capture's positions and counters for status and metrics.
fn status_of(capture: &CaptureStream, now: Millis) -> SourceStatus {
    let CaptureStream { sessions, slot, progress, reader, encoder, .. } = capture;
    let entry = &slot.entry;
    let figures = SlotStatus {
        slot: entry.slot.as_str().into(),
        database: entry.database.as_str().into(),
        position: entry.end_lsn,
        position_rows: entry.unfinished.map_or(0, |unfinished| unfinished.ordinal),
        durable_position: slot.durable().0,
        received: progress.received().0,
        confirmed: progress.confirmed().0,
        upstream_end: progress.wal_end().0,
        lag_bytes: progress.wal_end().0.saturating_sub(entry.end_lsn),
        oldest_pending: progress.oldest_pending().map(|lsn| lsn.0),
        wal: sessions.slot(now),
        wal_headroom: sessions.headroom(now),
        stream: reader.stream.counters(),
        without_payload: encoder.without_payload,
        odd_values: encoder.odd_values(),
        gaps: entry.gaps.clone(),
        transactions: entry.counters.transactions,
        gap_count: entry.counters.gaps,
        snapshots: capture.snapshots.status(now),
    };
    let (position, durable_position) = (Lsn(entry.end_lsn).to_string(), slot.durable().to_string());
    SourceStatus {
        position,
        durable_position,
        slot: Some(figures),
        can_abandon: true,
        ..SourceStatus::default()
    }
}
