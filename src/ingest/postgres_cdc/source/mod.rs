//! [`PostgresCdc`], the [`Source`] for one logical replication slot.
//!
//! ```text
//! Stopped ─▶ Dialling ─▶ SettingUp ─▶ Saving ─▶ Starting ─▶ Streaming ─▶ Draining
//! ```
//! This file follows the sessions from the connect to the open stream, which [`replication`] runs.
//! Sealed batches outlive a lost session, and the next stream continues after them.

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
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use self::encoder::RowEncoder;
use self::errors::StreamErrors;
use self::logical::LogicalMessages;
use self::names::NameCheck;
use self::progress::Progress;
use self::reader::{ReadError, Reader};
use self::replication::Replication;
use self::sessions::{Query, Sessions};
use self::slot::Slot;
use self::snapshots::Snapshots;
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
use crate::status::snapshots::SnapshotRequest;
use crate::time::Millis;

type Outcome = Result<(), SourceError>;
type Answer = Result<Vec<Rows>, ServerError>;
/// When to call which method of a set-up, if no answer comes first.
type SetupTimer = (Millis, fn(&mut Setup) -> Step);

enum Phase {
    Stopped,
    Dialling,
    SettingUp {
        setup: Box<Setup>,
        /// The acked position when set-up began.
        from: Lsn,
        timer: Option<SetupTimer>,
    },
    /// The result of set-up is saved before anything is read.
    Saving,
    /// START_REPLICATION is outstanding.
    Starting,
    Streaming,
    /// Nothing is read, and status updates continue.
    Draining,
}

/// Captures the changes of one database.
pub(crate) struct PostgresCdc {
    plan: Arc<CapturePlan>,
    moves: Option<RowMoves>,
    phase: Phase,
    inner: Replication,
    /// The result of the last set-up.
    setup: Option<SetupDone>,
    domains: Vec<Domain>,
    /// The findings of the last set-up, which a reconnect does not log again.
    logged: Vec<Finding>,
    names: NameCheck,
}

impl PostgresCdc {
    /// `accept_gap`: continue after changes that the server no longer has, and record the gap.
    pub fn new(
        id: FeedId,
        plan: Arc<CapturePlan>,
        saved: Option<CaptureState>,
        accept_gap: bool,
    ) -> PostgresCdc {
        let mut inner = Replication {
            sessions: Sessions::new(id, plan.clone()),
            slot: Slot::new(plan.clone(), saved, accept_gap),
            progress: Progress::default(),
            reader: Reader::new(&plan),
            encoder: RowEncoder::new(&plan),
            errors: StreamErrors::default(),
            snapshots: Snapshots::new(id, plan.clone()),
            shapes: Default::default(),
            must_seal: false,
        };
        inner.progress.rewind(inner.slot.position());
        let (moves, setup, domains, logged, names) = Default::default();
        let phase = Phase::Stopped;
        PostgresCdc { plan, moves, phase, inner, setup, domains, logged, names }
    }

    /// Applies `on_row_moved`.
    pub fn with_moves(mut self, moves: RowMoves) -> PostgresCdc {
        let captured = self.plan.operations;
        self.inner.encoder.deletes_old = moves.deletes_old() && captured.update && captured.delete;
        PostgresCdc { moves: Some(moves), ..self }
    }

    /// Applies `envelope` and `message_prefixes`.
    pub fn use_formats(&mut self, delivery: &DeliveryPlan, prefixes: &[String]) {
        let Replication { reader, encoder, .. } = &mut self.inner;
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
        self.inner.errors.hides_values = !rules.lists.is_empty();
        self.inner.encoder.use_column_rules(rules, saved);
    }

    pub fn use_imported_slot(&mut self) {
        self.inner.slot.is_imported = true;
    }

    pub fn use_slot_options(&mut self, options: &CaptureOptions) {
        (self.inner.slot.is_failover, self.inner.slot.lease) = (options.failover, options.lease);
    }

    /// Continues the `saved` snapshots.
    pub fn use_snapshots(&mut self, saved: SavedSnapshots, options: &CaptureOptions) {
        self.inner.snapshots.restore(saved, options);
    }

    fn stream_input(&self) -> Input {
        self.inner.reader.input(self.is_streaming() && self.names.checked_at.is_some())
    }

    fn is_streaming(&self) -> bool {
        matches!(self.phase, Phase::Streaming)
    }

    /// Dials what is down, and begins set-up once both sessions are up.
    fn dial(&mut self, cx: &mut SourceCtx<'_>) -> Outcome {
        if !matches!(self.phase, Phase::Dialling) || !self.inner.sessions.dial(cx) {
            return Ok(());
        }
        let mut options = self.inner.slot.setup_options();
        let needs_text = self.inner.errors.needs_text || self.inner.snapshots.queue.has_work();
        options.binary = self.plan.binary && !needs_text;
        let setup = Setup::new(options).with_moves(self.moves.clone());
        let setup = setup.with_lease(self.inner.slot.lease);
        let encoder = &self.inner.encoder;
        let setup = setup.with_columns(encoder.rules.clone(), encoder.guarded());
        let setup = setup.with_imported_slot(self.inner.slot.is_imported);
        let setup = Box::new(setup.with_types(self.inner.encoder.debezium().is_some()));
        let from = self.inner.slot.position().end_lsn;
        self.phase = Phase::SettingUp { setup, from, timer: None };
        cx.request(Action::Report(reason::SETTING_UP, String::new()));
        self.set_up(cx, Setup::begin)
    }

    /// Gives set-up an input, and performs the step that it returns.
    fn set_up(
        &mut self,
        cx: &mut SourceCtx<'_>,
        input: impl FnOnce(&mut Setup) -> Step,
    ) -> Outcome {
        let Phase::SettingUp { setup, from, timer } = &mut self.phase else { return Ok(()) };
        *timer = None;
        match input(setup) {
            Step::Ask(query) => {
                let session = match query.on {
                    Session::Query => &mut self.inner.sessions.query,
                    Session::Replication => &mut self.inner.sessions.replication,
                };
                session.query(cx, Query::Setup, query.sql);
                *timer = query.within.map(|within| (cx.now.mono + within, Setup::overdue as _));
            }
            Step::Wait { after, why } => {
                cx.request(Action::Report(reason::CAPTURE_WAITING, why));
                *timer = Some((cx.now.mono + after, Setup::waited));
            }
            Step::Pending { why } => cx.request(Action::Report(reason::CAPTURE_WAITING, why)),
            Step::Ready(mut done) => {
                if let Some(logical) = &self.inner.reader.logical {
                    done.config_hash = logical.config_hash(done.config_hash);
                }
                if let Some(debezium) = self.inner.encoder.debezium() {
                    setup.types().for_each(|(oid, name)| debezium.learn_type(oid, name));
                }
                let from = *from;
                self.domains = setup.domains();
                let tables = setup.take_table_columns();
                let must_save = self.inner.learn_tables(tables, done.wal_end, from);
                return self.finish_setup(cx, *done, from, must_save);
            }
            Step::Refused(refusal) => return Err(refused(*refusal.0)),
            // Only `tidegate check` ends this way.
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
    ) -> Outcome {
        let logged = std::mem::replace(&mut self.logged, done.notes.clone());
        for note in done.notes.iter().filter(|note| !logged.contains(note)) {
            let fix = AdviceNames::of(&self.plan.key).with("slot", &self.plan.slot).fill(&note.fix);
            let text = format!("{}: {}", note.code, Finding { fix, ..note.clone() });
            cx.request(Action::Log { is_warning: note.level > Level::Info, text });
        }
        // On another log, the LSN of the abandoned transaction would name other rows.
        if self.inner.encoder.skipped.is_some_and(|lsn| !self.inner.slot.has_lsn(&done, from, lsn))
        {
            self.inner
                .cancel_skipping(cx, "the server's WAL history differs from the one that was read");
        }
        let Replication { slot, progress, encoder, snapshots, .. } = &mut self.inner;
        let (pending, continues) = (progress.pending(), slot.continues(&done, from));
        let had_new_tables = !encoder.new_tables.is_empty();
        slot.add_tables(&mut encoder.new_tables);
        let must_save = slot.reconcile(cx, progress, (&done, from))? || had_new_tables || save;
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
        self.phase = Phase::Saving;
        match must_save {
            true => cx.request(Action::SaveNow),
            false => self.start_replication(cx),
        }
        Ok(())
    }

    fn start_replication(&mut self, cx: &mut SourceCtx<'_>) {
        if let (Phase::Saving, Some(setup)) = (&self.phase, &self.setup) {
            let sql = setup.start_sql.clone();
            self.inner.sessions.replication.query(cx, Query::StartReplication, sql);
            self.phase = Phase::Starting;
        }
    }

    fn open_stream(&mut self, cx: &mut SourceCtx<'_>) {
        let (Phase::Starting, Some(setup)) = (&self.phase, &self.setup) else { return };
        let Replication { sessions, slot, progress, reader, snapshots, .. } = &mut self.inner;
        snapshots.open_stream(setup);
        let position = progress.read_until();
        reader.restart(cx, position, setup);
        reader.stream.learn_domains(&self.domains);
        reader.stream.remember(&slot.entry.tables);
        self.names.checked_at = Some(position.end_lsn);
        // The lines of test_decoding would not reveal a rename that happened while nobody read.
        if slot.reads_lines() && !slot.entry.tables.is_empty() {
            self.names.checked_at = None;
            sessions.monitor_now(cx.now.mono);
        }
        progress.open_stream(cx.now.mono, setup, slot.durable(), slot.lease);
        let silence = setup.wal_sender_timeout.map(|timeout| timeout * 2);
        sessions.replication.command(cx, PgCommand::Watch(silence));
        self.phase = Phase::Streaming;
        cx.request(Action::Report(reason::RUNNING, String::new()));
        cx.info(format!("streaming from slot {:?} at {}", slot.entry.slot, position.end_lsn));
    }

    fn handle_pg(&mut self, cx: &mut SourceCtx<'_>, conn: PgConnId, event: PgEvent) -> Outcome {
        let event = redact::event(&self.inner.encoder.rules, event);
        let is_streaming = self.is_streaming();
        let inner = &mut self.inner;
        if inner.snapshots.owns(conn) {
            let links = (&mut inner.sessions.query, &mut inner.encoder);
            return inner.snapshots.handle_pg(cx, event, links);
        }
        let (session, is_query) = inner.sessions.of(conn);
        match event {
            PgEvent::Down(cause) => {
                session.handle_down();
                return self.handle_down(cx, is_query, &cause);
            }
            _ if session.is_closed() => {}
            PgEvent::Up(server) => {
                session.handle_up(server);
                if is_query {
                    inner.progress.confirm.iter_mut().for_each(Confirm::server_runs);
                    // Whatever ended the last session may also end an idle one.
                    inner.sessions.monitor_now(cx.now.mono);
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
                if inner.slot.awaited_standby.is_none() {
                    inner.sessions.monitor_now(cx.now.mono);
                }
            }
            PgEvent::Notice(notice) => {
                cx.warn(format!("notice from the server: {notice}"));
                return of_notice(&self.plan.slot, &notice).map(refused).map_or(Ok(()), Err);
            }
            PgEvent::Chunk(chunk) => inner.reader.buffer.handle_chunk(chunk),
            PgEvent::TooLarge { size } => inner.reader.buffer.handle_too_large(cx.now.mono, size),
            PgEvent::Skipped { size, head } if is_streaming => {
                let sinks = (&mut inner.encoder, &mut inner.snapshots);
                let read = inner.reader.handle_skipped(&mut cx.batch, sinks, (&head, size));
                let signal = read.map_err(|error| inner.fail(error))?;
                return inner.handle_signal(cx, signal);
            }
            PgEvent::Skipped { .. } => {}
            PgEvent::CopyEnded(Some(error)) => return Err(inner.stream_error(&error)),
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
        query: Query,
        from: Session,
        answer: Answer,
    ) -> Outcome {
        match query {
            Query::Setup => self.set_up(cx, |setup| setup.answer(from, answer)),
            Query::StartReplication => answer.map(drop).map_err(|it| self.inner.stream_error(&it)),
            Query::Slot => {
                if let (true, Ok(rows)) = (self.is_streaming(), &answer) {
                    self.inner.slot.review_standbys(cx, failover::awaited_standby(rows));
                }
                let slot = answer.ok().and_then(|rows| Watch::read(&rows).ok().flatten());
                slot.iter().for_each(|slot| self.inner.progress.observe_wal_end(slot.wal_end));
                self.inner.sessions.handle_slot(cx, slot);
                Ok(())
            }
            _ if !self.is_streaming() => Ok(()),
            Query::TableNames => self.names.handle_answer(cx, &mut self.inner, answer),
            Query::Shape => self.inner.shapes.handle_answer(answer),
            Query::Tables => {
                self.inner.snapshots.handle_tables(cx, answer);
                Ok(())
            }
            Query::Watermark(chunk) => {
                self.inner.snapshots.handle_watermark(cx, chunk, answer);
                Ok(())
            }
            Query::CommitLog => {
                let rows = answer.map_err(|error| {
                    refused(Finding::of_error("querying rolled-back subtransactions", &error))
                })?;
                let result = self.inner.reader.handle_commit_log(&rows);
                result.map_err(|error| self.inner.fail(ReadError::Stream(error)))
            }
        }
    }

    fn handle_down(
        &mut self,
        cx: &mut SourceCtx<'_>,
        is_query: bool,
        cause: &PgConnError,
    ) -> Outcome {
        let inner = &mut self.inner;
        match (&self.phase, cause.server()) {
            _ if *cause == PgConnError::Closed => return self.dial(cx),
            // The stream continues without the query session.
            (Phase::Streaming | Phase::Draining, error) if is_query => {
                if inner.reader.awaits_commit_log() {
                    cx.request(Action::CountError(cause.to_string()));
                }
                // A server that accepts the next session is not shutting down.
                inner.sessions.monitor_soon(cx.now.mono);
                if let (Some(confirm), Some(error)) = (&mut inner.progress.confirm, error)
                    && matches!(error.code.as_str(), "57P01" | "57P02" | "57P03")
                {
                    confirm.server_stops(cx.now.mono);
                }
            }
            (Phase::Stopped, _) if cx.is_idle => inner.sessions.handle_monitor_error(cx, cause),
            (Phase::Stopped | Phase::Draining, _) => {}
            (Phase::Streaming, Some(error)) => return Err(inner.stream_error(error)),
            _ => return Err(inner.slot.disconnected(cause)),
        }
        Ok(())
    }
}

impl Source for PostgresCdc {
    fn mode(&self) -> SourceMode {
        self.plan.mode()
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Outcome {
        self.inner.slot.load_routes(cx.batch.producer());
        self.phase = Phase::Dialling;
        self.dial(cx)
    }

    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        if self.is_streaming() { self.inner.poll(cx) } else { Ok(Polled::Idle) }
    }

    fn handle_event(&mut self, cx: &mut SourceCtx<'_>, event: SourceEvent) -> Outcome {
        match event {
            SourceEvent::Pg(conn, event) => return self.handle_pg(cx, conn, event),
            SourceEvent::Worker(_) => {}
            SourceEvent::Saved => self.start_replication(cx),
            SourceEvent::Credit { linger } => {
                let stream = self.stream_input();
                if !self.inner.snapshots.take_credit(cx, &stream) {
                    let read = self.inner.reader.buffer.handle_credit(linger);
                    self.inner.sessions.replication.command(cx, read);
                }
            }
            SourceEvent::Spilled(result) => {
                // The stream that requested the operation may have ended since.
                let result = if self.is_streaming() { result } else { Ok(Vec::new()) };
                let replayed = self.inner.reader.handle_spilled(result.as_deref().unwrap_or(&[]));
                result.map_err(|why| SourceError::Retry(reason::SPILL_FAILED, why))?;
                replayed.map_err(|error| self.inner.fail(ReadError::Stream(error)))?;
            }
        }
        Ok(())
    }

    fn handle_timeout(&mut self, cx: &mut SourceCtx<'_>) -> Outcome {
        // A save follows a turn, so it has the routing columns of every row that it covers.
        if std::mem::take(&mut self.inner.encoder.has_new_routes) {
            self.inner.slot.store_routes(cx.batch.producer());
        }
        match self.phase {
            Phase::SettingUp { timer: Some((at, due)), .. } if at <= cx.now.mono => {
                self.set_up(cx, due)?;
            }
            Phase::Streaming | Phase::Draining => self.inner.handle_timeout(cx)?,
            _ => {}
        }
        if let Phase::SettingUp { timer: Some((at, _)), .. } = self.phase {
            cx.request(Action::Wake(at));
        }
        if self.is_streaming() || cx.is_idle {
            let slot = &self.inner.slot;
            self.inner.sessions.monitor(cx, || slot.catalog_sql());
        }
        if self.is_streaming() { self.inner.run_snapshots(cx) } else { Ok(()) }
    }

    fn unsealed(&self) -> Unsealed {
        let Replication { progress, reader, encoder, snapshots, .. } = &self.inner;
        let has_moved =
            encoder.last.is_some() || progress.has_unsealed() || snapshots.queue.has_moved();
        Unsealed {
            moves_position: has_moved && encoder.skipped.is_none(),
            event_time: reader.stream.commit_time_us().map(|time| time.try_into().unwrap_or(0)),
            linger: reader.linger(),
        }
    }

    fn input(&self) -> Input {
        self.inner.snapshots.input(self.stream_input())
    }

    fn sealed(&mut self, id: BatchId, messages: u64) {
        let Replication { progress, reader, encoder, .. } = &mut self.inner;
        let last = encoder.last.take().and_then(|last| reader.stream.with_messages(last));
        progress.seal(id, last, messages);
        self.inner.snapshots.queue.sealed(id);
    }

    fn acked(&mut self, below: BatchId) {
        while let Some((end, transactions)) = self.inner.progress.pop_acked(below) {
            self.inner.slot.entry.counters.transactions += transactions;
            self.inner.slot.set_position(end);
        }
        self.inner.snapshots.queue.acked(below);
    }

    fn checkpoint(&mut self) -> Checkpoint {
        self.inner.slot.add_tables(&mut self.inner.encoder.new_tables);
        let snapshots = self.inner.snapshots.queue.checkpoint();
        let guarded = self.inner.encoder.guarded();
        Checkpoint::Slot(Box::new(self.inner.slot.checkpoint()), snapshots, guarded)
    }

    /// Keepalives move the position without a batch, so this commits the latest checkpoint. That is
    /// the durable one, because this commit never fails and so runs right after its save.
    fn commit(&mut self, cx: &mut SourceCtx<'_>, _: Durable) {
        self.inner.commit(cx);
        cx.request(Action::Committed(Ok(())));
    }

    fn rewind(&mut self, cx: &mut SourceCtx<'_>) {
        let inner = &mut self.inner;
        inner.cancel_skipping(cx, "the source begins again from its saved position");
        inner.encoder.last = None;
        inner.snapshots.rewind(cx);
        inner.progress.rewind(inner.slot.position());
        if let Some(setup) = &self.setup {
            inner.reader.restart(cx, inner.slot.position(), setup);
        }
    }

    fn stop(&mut self, cx: &mut SourceCtx<'_>, why: Stop) {
        let cause = match why {
            Stop::Drain | Stop::Close => "the daemon is stopping",
            Stop::Fail => "the source stopped",
            Stop::Suspend => "the session with the database ended before the transaction's end",
        };
        self.inner.cancel_skipping(cx, cause);
        self.inner.snapshots.close_stream(cx);
        match why {
            Stop::Drain => return self.phase = Phase::Draining,
            Stop::Close => self.inner.close(cx),
            Stop::Suspend | Stop::Fail => {}
        }
        self.phase = Phase::Stopped;
        self.inner.sessions.close(cx);
        self.inner.reader.reset();
        self.inner.progress.close_stream();
    }

    fn abandon(
        &mut self,
        cx: &mut SourceCtx<'_>,
        oldest: u64,
        through: Option<u64>,
    ) -> Result<(), String> {
        self.inner.abandon(cx, Lsn(oldest), through.map(Lsn))
    }

    fn snapshot(&mut self, cx: &mut SourceCtx<'_>, request: SnapshotRequest) -> Result<(), String> {
        self.inner.snapshots.request(cx, request)
    }

    fn lag_as_of(&self) -> Option<Millis> {
        // Otherwise a capture could appear caught up before its snapshots appear in status.
        self.inner.sessions.wal_end_as_of.filter(|_| !self.inner.snapshots.queue.awaits_tables())
    }

    fn status(&self, now: Millis) -> SourceStatus {
        status::of(&self.inner, now)
    }
}
