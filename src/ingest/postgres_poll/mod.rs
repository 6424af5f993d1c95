//! `kind = "postgres_poll"`: reads tables page by page, in the order of a tracking column.
//!
//! The cursor follows the rule in [`super::cursor`]. Each pass begins with a [`probe`], for which
//! [`tracking`] and the [`watermark`] say what is settled. A [`rewind`] moves the cursor back, as
//! does the [`reuse`] of ids. The cursor outlasts an [`upgrade`] of the server.
//!
//! One session serves the tables in turn. A *round* has one request each of several tables, which
//! share a round trip. A [`table`] decides its next request from its [`catalog`] entry, its
//! [`scan`] and its [`progress`], and writes it with [`sql`]. The [`encoder`] turns rows into
//! messages. The [`committer`] deletes or marks them when they are no longer [`unacked`]. Each
//! request carries its own [`settings`], and a page that meets back-pressure ends in a [`stall`].
//! A table with one of the [`risks`] is not read.

mod audit;
pub(crate) mod catalog;
pub(crate) mod check;
pub(crate) mod columns;
mod committer;
mod encoder;
mod history;
pub(crate) mod import;
mod key;
mod origin;
mod probe;
mod progress;
pub(crate) mod reset;
mod reuse;
mod rewind;
mod risks;
mod scan;
pub(crate) mod settings;
pub(crate) mod sql;
mod stall;
mod standby;
mod table;
#[cfg(test)]
mod tests;
mod tracking;
mod unacked;
mod upgrade;
mod watermark;

use std::sync::Arc;

use bytes::Buf;

use self::committer::Committer;
use self::progress::{MAX_JOURNAL_BYTES, SavedTable};
use self::settings::SessionSettings;
use self::stall::Stall;
use self::table::{PolledTableState, TableRequest};
use super::io::{Action, SourceCtx, SourceEvent};
use super::pg_io::{PgConnError, PgConnId, PgEvent};
use super::pg_session::{READ_BYTES, ReadBuffer, Session};
use super::postgres::columns::redact;
use super::postgres::errors::disconnected;
use super::postgres::finding::{Finding, Level};
use super::source::{
    BatchId, CheckpointError, Durable, Input, Polled, Source, SourceError, Stop, Unsealed,
};
use crate::batch::FeedId;
use crate::config::{MAX_POLLED_TABLES, PollPlan, SourceMode, TableName};
use crate::fanout::destinations::DestId;
use crate::pg_wire::frame::{HEADER, Messages};
use crate::pg_wire::query::Rows;
use crate::pg_wire::{ServerError, data_row};
use crate::statefile::routed::Checkpoint;
use crate::status::problem::Problem;
use crate::status::report::SourceStatus;
use crate::status::{Status, reason};
use crate::time::Millis;

/// Bytes of the position text, as the state file limits it.
const MAX_POSITION_TEXT: usize = 1024;
/// The SQLSTATE with which `idle_session_timeout` ends a session.
const IDLE_SESSION: &str = "57P05";

/// What a query of the reading session is for, with the index of its table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PollQuery {
    Settings,
    Describe(usize),
    Prepare(usize),
    Probe(usize),
    Count(usize),
    Reuse(usize),
    Upgrade(usize),
    Page(usize),
}

/// The source.
pub(crate) struct PostgresPoll {
    plan: Arc<PollPlan>,
    tables: Vec<PolledTableState>,
    /// Positions of tables that are no longer listed, so that they resume when listed again.
    unlisted: Vec<SavedTable>,
    session: Session<PollQuery>,
    settings: SessionSettings,
    buffer: ReadBuffer,
    stall: Stall,
    committer: Committer,
    /// The table that is asked first for the next request.
    next_table: usize,
    /// The table with which the latest round began.
    first_of_round: usize,
    is_started: bool,
    is_closed: bool,
    /// The condition that status shows.
    reported: Option<Problem>,
    /// The last finding about routing columns, which is logged when it changes.
    misrouting: Option<Finding>,
    /// The same for header columns.
    absent_header: Option<Finding>,
}

impl PostgresPoll {
    pub fn new(
        feed: FeedId,
        plan: Arc<PollPlan>,
        saved: Option<&Checkpoint>,
    ) -> Result<PostgresPoll, CheckpointError> {
        let mut saved: Vec<SavedTable> =
            saved.map(progress::decode).transpose()?.unwrap_or_default();
        let table = |name: &TableName| {
            let index = saved.iter().position(|table| table.name == name.to_string());
            let entry = index.map(|index| saved.remove(index)).unwrap_or_default();
            PolledTableState::new(plan.clone(), name.clone(), entry)
        };
        let tables: Vec<PolledTableState> = plan.tables.iter().map(table).collect();
        saved.truncate(MAX_POLLED_TABLES.saturating_sub(tables.len()));
        // A table that is no longer listed keeps only its position, which leaves the checkpoint's
        // room to the listed ones. If it is listed again, it may repeat rows but loses none.
        for table in &mut saved {
            table.cursor.clear_journal();
            table.versions.clear();
        }
        let [reading, committing] = PgConnId::pair(feed);
        Ok(PostgresPoll {
            plan,
            tables,
            unlisted: saved,
            session: Session::new(reading),
            settings: SessionSettings::default(),
            buffer: ReadBuffer::default(),
            stall: Stall::default(),
            committer: Committer::new(committing),
            next_table: 0,
            first_of_round: 0,
            is_started: false,
            is_closed: false,
            reported: None,
            misrouting: None,
            absent_header: None,
        })
    }

    /// Sends the requests of the next tables that have one, if the session is free.
    fn begin_round(&mut self, cx: &mut SourceCtx<'_>) {
        if !self.session.is_up() || self.session.outstanding().is_some() || self.stall.awaits_credit
        {
            return;
        }
        let count = self.tables.len();
        let first = self.next_table;
        let mut used: usize = self.tables.iter().map(|table| table.progress.journal_len()).sum();
        for index in (0..count).map(|n| (first + n) % count) {
            let journal_len = self.tables[index].progress.journal_len();
            // Journals that were saved with fewer tables can exceed their share.
            let room = MAX_JOURNAL_BYTES.saturating_sub(used) + journal_len;
            let journal_limit = room.clamp(1, MAX_JOURNAL_BYTES / count);
            let has_backlog = self.tables[index].has_backlog();
            if !self.send_request(cx, index, journal_limit) {
                continue;
            }
            used += journal_limit.saturating_sub(journal_len);
            self.next_table = index + 1;
            let sent = self.session.unanswered().len();
            if sent == 1 {
                self.first_of_round = index;
            }
            // The pages of a round share one limit on their wait, so it has only one full page.
            if has_backlog || sent == self.settings.requests_at_once() {
                return;
            }
        }
        let due = self.tables.iter().map(|table| table.due_at).filter(|at| *at > cx.now.mono);
        due.min().into_iter().for_each(|at| cx.request(Action::Wake(at)));
    }

    /// Sends the next request of a table. Returns whether it had one.
    fn send_request(&mut self, cx: &mut SourceCtx<'_>, index: usize, journal_limit: usize) -> bool {
        let Some(request) = self.tables[index].poll_request(cx.now, journal_limit) else {
            return false;
        };
        let (purpose, messages) = match request {
            TableRequest::Describe(sql) => {
                self.session.query(cx, PollQuery::Describe(index), self.settings.simple(&sql));
                return true;
            }
            TableRequest::Probe(_) | TableRequest::Page(_) if !self.check_columns(cx, index) => {
                return false;
            }
            TableRequest::Probe(_) if !self.check_routing(cx, index) => return false,
            TableRequest::Prepare(it) => (PollQuery::Prepare(index), it),
            TableRequest::Probe(it) => (PollQuery::Probe(index), it),
            TableRequest::Page(it) => (PollQuery::Page(index), it),
            TableRequest::Count(it) => (PollQuery::Count(index), it),
            TableRequest::Reuse(it) => (PollQuery::Reuse(index), it),
            TableRequest::Upgrade(it) => (PollQuery::Upgrade(index), it),
        };
        self.session.extended_query(cx, purpose, self.settings.extended(&messages));
        true
    }

    /// Checks the names in the rules for columns. Returns whether this table may be read.
    fn check_columns(&mut self, cx: &mut SourceCtx<'_>, index: usize) -> bool {
        if self.plan.columns.is_empty() {
            return true;
        }
        if self.tables.iter().any(|table| table.columns.is_none() && table.error.is_none()) {
            return false;
        }
        let known = self.tables.iter().filter_map(|it| Some((&it.name, it.columns.as_deref()?)));
        let known: Vec<_> = known.collect();
        let findings = columns::findings(&self.plan, &known, Some(&self.tables[index].name));
        if let Some(refusal) = findings.iter().find(|it| it.level == Level::Refusal) {
            self.tables[index].handle_finding(cx, refusal);
            return false;
        }
        let warning = findings.into_iter().next();
        if warning != self.absent_header {
            warning.iter().for_each(|finding| table::log(cx, finding));
            self.absent_header = warning;
        }
        true
    }

    /// Checks that the routed and the hidden columns exist. Returns whether this table may be read.
    fn check_routing(&mut self, cx: &mut SourceCtx<'_>, index: usize) -> bool {
        let columns = self.tables.iter().filter_map(|table| table.columns.as_ref()).flatten();
        let Some(finding) = catalog::absent_column(&self.plan, columns) else {
            self.misrouting = None;
            return true;
        };
        if self.tables.iter().all(|table| table.columns.is_some() || table.error.is_some()) {
            if self.misrouting.as_ref() != Some(&finding) {
                table::log(cx, &finding);
            }
            self.tables[index].handle_finding(cx, &finding);
            self.misrouting = Some(finding);
        }
        false
    }

    fn handle_answer(&mut self, cx: &mut SourceCtx<'_>, answer: Result<Vec<Rows>, ServerError>) {
        if self.paging().is_some() {
            self.buffer = ReadBuffer::default();
            // The server may keep a later page open while the earlier ones wait.
            if !self.session.unanswered().skip(1).any(|it| matches!(it, PollQuery::Page(_))) {
                self.stall = Stall::default();
            }
        }
        match (self.session.answered(), answer.map(settings::results)) {
            (None, _) => {}
            (Some(PollQuery::Settings), answer) => match SessionSettings::new(answer) {
                Ok(settings) => self.settings = settings,
                Err(error) => cx.warn(format!("session settings: {error}")),
            },
            (
                Some(
                    PollQuery::Describe(n)
                    | PollQuery::Prepare(n)
                    | PollQuery::Probe(n)
                    | PollQuery::Reuse(n)
                    | PollQuery::Upgrade(n)
                    | PollQuery::Page(n),
                ),
                Err(error),
            ) => {
                let finding = check::query_failed(&self.tables[n].name, &error);
                self.tables[n].handle_finding(cx, &finding);
            }
            (Some(PollQuery::Count(n)), answer) => self.tables[n].handle_count(cx, answer),
            (Some(PollQuery::Describe(n)), Ok(rows)) => {
                self.tables[n].handle_description(cx, &rows, &mut self.unlisted);
            }
            (Some(PollQuery::Reuse(n)), Ok(rows)) => self.tables[n].handle_reuse(cx, &rows),
            (Some(PollQuery::Upgrade(n)), Ok(rows)) => self.tables[n].handle_upgrade(cx, &rows),
            (Some(PollQuery::Prepare(n)), Ok(rows)) => self.tables[n].handle_prepared(cx, &rows),
            (Some(PollQuery::Probe(n)), Ok(rows)) => {
                self.tables[n].handle_probe(cx, &rows);
                // An idle source has no ack that would end a series of failures.
                if cx.batch.producer().is_empty() {
                    cx.request(Action::Moved);
                }
            }
            (Some(PollQuery::Page(n)), Ok(_)) => self.tables[n].handle_page_end(cx),
        }
    }

    fn handle_reading(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: PgEvent,
    ) -> Result<(), SourceError> {
        match event {
            PgEvent::Down(cause) => {
                let was_closed = self.session.is_closed() || cause == PgConnError::Closed;
                self.session.handle_down();
                if cause.server().is_some_and(|error| error.code == IDLE_SESSION) {
                    self.restart_tables();
                    return Ok(());
                }
                return if was_closed { Ok(()) } else { Err(disconnected(&cause)) };
            }
            _ if self.session.is_closed() => {}
            PgEvent::Up(server) => {
                self.session.query(cx, PollQuery::Settings, SessionSettings::query(&server));
                self.session.handle_up(server);
            }
            PgEvent::Answer(answer) => self.handle_answer(cx, answer),
            PgEvent::Chunk(chunk) => self.buffer.handle_chunk(chunk),
            PgEvent::TooLarge { size } => self.buffer.handle_too_large(cx.now.mono, size),
            PgEvent::Skipped { size, head } => {
                self.buffer = ReadBuffer::default();
                if let Some(index) = self.paging() {
                    self.tables[index].handle_row(&mut cx.batch, &head, Some(size))?;
                }
            }
            PgEvent::Notice(_) | PgEvent::CopyStarted | PgEvent::CopyEnded(_) => {}
        }
        Ok(())
    }

    /// Prepares for a new session, which may lead to another server.
    fn restart_tables(&mut self) {
        self.buffer.discard();
        self.tables.iter_mut().for_each(PolledTableState::restart);
    }

    /// Ends the session, and with it the query, of a page that has waited too long for credits.
    fn watch_page(&mut self, cx: &mut SourceCtx<'_>) {
        let is_waiting = self.paging().is_some() && self.buffer.is_waiting();
        match self.stall.deadline(cx.now.mono, is_waiting) {
            None => {}
            Some(at) if at > cx.now.mono => cx.request(Action::Wake(at)),
            Some(_) => {
                self.stall.give_up();
                // Otherwise the same tables could use up the time of every round.
                self.next_table = self.first_of_round + 1;
                self.session.close(cx);
                self.restart_tables();
            }
        }
    }

    /// The table whose page is being read.
    fn paging(&self) -> Option<usize> {
        let PollQuery::Page(index) = self.session.outstanding()? else { return None };
        self.session.is_up().then_some(*index)
    }

    /// Follows the acks and the failures of each destination, which the barrier does not show.
    fn follow_destinations(&mut self, cx: &mut SourceCtx<'_>) {
        if !self.plan.is_destructive() || self.is_closed {
            return;
        }
        for table in &mut self.tables {
            if table.take_acked(|dest| cx.batch.first_undelivered_batch(dest)) {
                cx.request(Action::Save);
            }
            table.unacked.defer_failing(|dest| cx.batch.is_destination_failing(dest));
        }
    }

    /// Shows the worst condition of any table, once every table was described or has failed.
    fn report(&mut self, cx: &mut SourceCtx<'_>) {
        let is_known = |table: &PolledTableState| table.layout.is_some() || table.error.is_some();
        if !self.session.is_up() || !self.tables.iter().all(is_known) {
            return;
        }
        let conditions = self.tables.iter().filter_map(|table| table.condition(cx.now.mono));
        let worst = conditions.min_by_key(|problem| problem.reason.status == Status::Running);
        let condition = worst.unwrap_or_else(|| (reason::RUNNING, String::new()).into());
        if self.reported.as_ref() != Some(&condition) {
            self.reported = Some(condition.clone());
            cx.request(Action::ReportProblem(condition));
        }
    }

    /// The acked and the durable positions of all tables as text.
    fn positions(&self) -> [String; 2] {
        let all: Vec<_> =
            self.tables.iter().map(|it| (it.place(), it.progress.describe())).collect();
        [0, 1].map(|which| {
            let parts = all.iter().map(|(name, texts)| format!("{name} {}", texts[which]));
            position_text(&parts.collect::<Vec<_>>())
        })
    }
}

fn position_text(tables: &[String]) -> String {
    let mut text = tables.join("; ").replace(char::is_control, "?");
    text.truncate(text.floor_char_boundary(MAX_POSITION_TEXT));
    text
}

impl Source for PostgresPoll {
    fn mode(&self) -> SourceMode {
        SourceMode::Polling { destructive: self.plan.is_destructive() }
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        self.is_started = true;
        self.is_closed = false;
        self.reported = None;
        self.tables.iter_mut().for_each(PolledTableState::restart);
        // The commit that follows this save repeats the deletes of the saved checkpoint.
        if self.tables.iter().any(|table| table.progress.committable().is_some()) {
            cx.request(Action::SaveNow);
        }
        Ok(())
    }

    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        let Some(index) = self.paging() else { return Ok(Polled::Idle) };
        let Some(mut chunk) = self.buffer.take(cx.batch.must_wait_for_acks()) else {
            return Ok(Polled::Idle);
        };
        // A chunk above the size of a read is a single message.
        if chunk.len() > READ_BYTES as usize && chunk.first() == Some(&data_row::ROW) {
            chunk.advance(HEADER);
            self.tables[index].handle_large_row(&mut cx.batch, chunk)?;
            return Ok(Polled::More);
        }
        let table = &mut self.tables[index];
        let mut messages = Messages::new(&chunk);
        for (tag, body) in messages.by_ref() {
            match tag {
                data_row::ROW => table.handle_row(&mut cx.batch, body, None)?,
                _ => table.handle_fields(cx, body)?,
            }
            if cx.batch.should_yield() {
                break;
            }
        }
        self.buffer.put_back(chunk.slice_ref(messages.rest()));
        Ok(Polled::More)
    }

    fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError> {
        match event {
            SourceEvent::Pg(conn, event) if conn == self.session.conn => {
                self.handle_reading(cx, redact::redact_event(&self.plan.columns, event))?;
            }
            SourceEvent::Pg(_, event) => {
                let event = redact::redact_event(&self.plan.columns, event);
                self.committer.handle_event(cx, &mut self.tables, event);
            }
            SourceEvent::Credit { .. } if self.stall.awaits_credit => {
                self.buffer = ReadBuffer::default();
                self.stall.awaits_credit = false;
            }
            SourceEvent::Credit { linger } => {
                self.session.command(cx, self.buffer.handle_credit(linger));
            }
            _ => return Ok(()),
        }
        self.committer.advance(cx, (&self.plan, &self.settings), &self.tables, self.is_started);
        self.follow_destinations(cx);
        self.begin_round(cx);
        Ok(())
    }

    fn handle_timeout(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        self.follow_destinations(cx);
        if self.is_started {
            self.watch_page(cx);
            self.session.dial(cx, &self.plan.postgres, false);
            let was_paging = self.paging().is_some();
            self.begin_round(cx);
            // The credit for a page comes with the next turn.
            if self.paging().is_some() && !was_paging {
                cx.request(Action::Wake(cx.now.mono));
            }
            self.report(cx);
        }
        Ok(())
    }

    fn stop(&mut self, cx: &mut SourceCtx<'_>, why: Stop) {
        self.is_started = false;
        self.is_closed = why == Stop::Close;
        (self.buffer, self.stall) = Default::default();
        self.session.close(cx);
        match why {
            Stop::Drain => {
                self.committer.advance(cx, (&self.plan, &self.settings), &self.tables, false)
            }
            _ => self.committer.stop(cx),
        }
    }

    fn input(&self) -> Input {
        self.buffer.input(self.paging().is_some() || self.stall.awaits_credit)
    }

    fn unsealed(&self) -> Unsealed {
        let moves_position = self.tables.iter().any(|table| table.progress.cursor.has_moved());
        Unsealed { moves_position, ..Unsealed::default() }
    }

    fn sealed(&mut self, id: BatchId, messages: u64) {
        if messages > 0 {
            self.stall.handle_messages();
        }
        self.tables.iter_mut().for_each(|table| table.progress.cursor.seal(id));
    }

    fn acked(&mut self, below: BatchId) {
        for table in &mut self.tables {
            table.progress.cursor.ack(below);
            table.take_acked(|_| below);
        }
    }

    fn covered(&self, acked: BatchId, dest: DestId) -> BatchId {
        let oldest = self.tables.iter().filter_map(|table| table.unacked.oldest(dest)).min();
        if self.plan.is_destructive() { oldest.unwrap_or(BatchId::MAX) } else { acked }
    }

    fn checkpoint(&mut self) -> Checkpoint {
        let listed = self.tables.iter_mut().map(|it| it.progress.save(it.name.to_string()));
        let saved: Vec<SavedTable> = listed.chain(self.unlisted.iter().cloned()).collect();
        let [position, _] = self.positions();
        progress::encode(&saved, position)
    }

    fn saved(&mut self) {
        self.tables.iter_mut().for_each(|table| table.progress.handle_saved());
    }

    fn commit(&mut self, cx: &mut SourceCtx<'_>, _: Durable) {
        if self.is_closed {
            return cx.request(Action::Committed(Err("the daemon is stopping".into())));
        }
        self.committer.begin();
        self.committer.advance(cx, (&self.plan, &self.settings), &self.tables, self.is_started);
    }

    fn rewind(&mut self, cx: &mut SourceCtx<'_>) {
        self.follow_destinations(cx);
        for table in &mut self.tables {
            table.progress.cursor.rewind();
            table.unacked.clear();
        }
    }

    /// The source counts no unread rows, so only a lag of zero has a time.
    fn lag_as_of(&self) -> Option<Millis> {
        self.tables.iter().map(PolledTableState::caught_up_at).min().flatten()
    }

    fn status(&self, _: Millis) -> SourceStatus {
        let [position, durable_position] = self.positions();
        SourceStatus { position, durable_position, ..SourceStatus::default() }
    }
}
