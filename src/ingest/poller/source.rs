//! The `Source` implementation that polls a server in any [dialect](super::dialect). It schedules
//! the requests, and appends the new rows to the feed's batches.
//!
//! One request is outstanding at a time, and `max_reply_bytes` of memory are reserved for its
//! reply. If a request fails, the feed retries it with its usual back-off.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use twox_hash::XxHash3_128;

use super::audit::Audit;
use super::checkpoint::Saved;
use super::dialect::{BadRow, Page, Row, Span, shown};
use super::io::Answer;
use super::pager::Pager;
use super::pager_of;
use super::scan::Scan;
use crate::config::{PollerPlan, SourceMode};
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::writer::{PayloadDefect, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::ingest::cursor::Cursor;
use crate::ingest::io::{Action, SourceCtx, SourceEvent};
use crate::ingest::source::{
    BatchId, CheckpointError, Durable, Input, Oversized, Polled, Source, SourceError, Stop,
    Unsealed,
};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::statefile::routed::Checkpoint;
use crate::status::outcomes::MessageOutcome;
use crate::status::report::SourceStatus;
use crate::time::{Millis, Timestamp};

/// Rows of one poll. Dropped messages do not fill the batch, so bytes alone are no bound.
const MAX_POLL: usize = 1024;
/// The next pass that reads rows again waits this many times as long as the last one did so.
const REST_PER_WORK: u32 = 4;

/// Where the next page is.
pub(super) enum Stage {
    /// It is requested at this time.
    Due(Millis),
    /// It has waited for a credit since this time.
    Wanted(Millis),
    /// It was requested at this time.
    Requested(Millis, Span),
    /// A count was requested in its place.
    Counting,
    /// The answer to the last request is still awaited, and will not be used.
    Cancelled,
    /// It was requested up to this time.
    Received(Page, Timestamp),
}

/// One run of requests that ends at the newest row.
#[derive(Default)]
struct Pass {
    /// When it last asked for the rows at the settled place. `None` if it only continues the last.
    began_at: Option<Millis>,
    /// Most rows of its last page were sent before.
    is_rereading: bool,
    /// The time that the requests for such pages took.
    rereading: Duration,
}

pub(super) struct Poller {
    plan: Arc<PollerPlan>,
    pager: Pager,
    pub(super) scan: Scan,
    /// Keeps the ids of two sources apart.
    salt: u128,
    /// Set while the source runs.
    route: Option<BoundRoute>,
    pub(super) stage: Stage,
    /// `None` between two passes.
    pass: Option<Pass>,
    /// Earlier passes ask only for newer rows.
    reread_at: Millis,
    audit: Audit,
    /// The time of the newest row that was appended.
    newest: Option<Timestamp>,
    /// That time at the end of each batch that is not on disk.
    unsaved: VecDeque<(BatchId, Option<Timestamp>)>,
    /// The acked checkpoint, without its cursor.
    acked: Saved,
    acked_below: BatchId,
    durable: Option<Timestamp>,
    /// The last pass from the settled place has read all that upstream held at this time.
    complete_at: Option<Millis>,
    /// Rows may be left, because a pass has found some or has failed since.
    is_behind: bool,
}

impl Poller {
    pub fn new(
        key: &str,
        plan: &Arc<PollerPlan>,
        saved: Option<&Checkpoint>,
    ) -> Result<Poller, CheckpointError> {
        let mut acked = Saved::open(plan, saved)?;
        Ok(Poller {
            plan: plan.clone(),
            pager: pager_of(plan, acked.imported),
            scan: Scan::new(Cursor::restore(std::mem::take(&mut acked.cursor)), plan.look_back),
            salt: XxHash3_128::oneshot(key.as_bytes()),
            route: None,
            stage: Stage::Due(Millis(0)),
            pass: None,
            reread_at: Millis(0),
            audit: Audit::default(),
            newest: acked.newest,
            unsaved: VecDeque::new(),
            durable: acked.newest,
            acked,
            acked_below: 0,
            complete_at: None,
            is_behind: true,
        })
    }

    /// Sends the request that a credit covers.
    fn request(&mut self, cx: &mut SourceCtx<'_>) {
        let now = cx.now.mono;
        if let Some(query) = self.audit.query.take() {
            self.stage = Stage::Counting;
            return cx.request(Action::Worker(WorkerRequest::Poller(query)));
        }
        if self.pass.is_none() && self.reread_at <= now {
            self.scan.go_back();
        }
        let pass = self.pass.get_or_insert_default();
        pass.began_at = self.scan.is_at_settled().then_some(now).or(pass.began_at);
        let until = i128::from(cx.now.wall.0) * 1_000 - self.plan.lag.as_nanos().cast_signed();
        let until = Timestamp(until.clamp(i64::MIN.into(), i64::MAX.into()) as i64);
        let is_rereading = pass.is_rereading || self.scan.is_at_settled();
        let known = if is_rereading { self.scan.cursor.journal_len() } else { 0 };
        let size = self.plan.batch_size as usize + known;
        let span = self.pager.span(self.scan.after().cloned(), until, size);
        cx.request(Action::Worker(WorkerRequest::Poller(self.pager.dialect.query(&span))));
        self.stage = Stage::Requested(now, span);
    }

    fn handle_answer(&mut self, cx: &mut SourceCtx<'_>, answer: Answer) -> Result<(), SourceError> {
        let now = cx.now.mono;
        let (asked_at, span) = match std::mem::replace(&mut self.stage, Stage::Due(now)) {
            Stage::Requested(asked_at, span) => (asked_at, span),
            Stage::Counting => {
                self.stage = Stage::Due(now + self.plan.interval);
                self.audit.handle_answer(cx, &mut self.scan.cursor, &*self.pager.dialect, answer);
                return Ok(());
            }
            _ => return Ok(()),
        };
        let page = self.pager.handle_answer(&span, answer, &|row| self.scan.is_sent(row));
        let Some(page) = page.inspect_err(|_| self.is_behind = true)? else { return Ok(()) };
        if let Some(pass) = &mut self.pass {
            let known = page.rows.iter().filter(|row| row.payload.is_none()).count();
            pass.is_rereading = known * 2 > page.rows.len();
            pass.rereading += now.since(asked_at) * u32::from(pass.is_rereading);
        }
        if page.has_new_rows() {
            self.is_behind = true;
        } else if self.scan.cursor.is_acked() {
            cx.request(Action::Moved);
        }
        self.audit.report(cx);
        self.scan.begin(&page, span.until);
        self.stage = Stage::Received(page, span.until);
        self.finish_page(now);
        Ok(())
    }

    /// Schedules the next request if this page is used up, or if the journal has no room for it.
    fn finish_page(&mut self, now: Millis) {
        let Stage::Received(page, until) = &self.stage else { return };
        let is_due = match page.rows.front() {
            // An ack may free room.
            Some(row) if self.scan.has_room(row) || !self.scan.cursor.is_acked() => return,
            Some(row) => self.scan.handle_overflow(row.entry.value, *until),
            None => {
                self.scan.end(page);
                page.has_more || self.finish_pass(now)
            }
        };
        self.stage = Stage::Due(if is_due { now } else { now + self.plan.interval });
    }

    /// Returns whether a count follows.
    fn finish_pass(&mut self, now: Millis) -> bool {
        self.is_behind = false;
        let Some(Pass { began_at: Some(began_at), rereading, .. }) = self.pass.take() else {
            return false;
        };
        self.complete_at = began_at.0.checked_sub(self.plan.lag.as_millis() as u64).map(Millis);
        self.reread_at = now + rereading * REST_PER_WORK;
        // A count of aggregates would not find a late point.
        if self.plan.look_back.is_some() {
            self.audit.prepare(now, &mut self.scan.cursor, &*self.pager.dialect);
        }
        self.audit.query.is_some()
    }

    /// Asks for a credit if the next page is due.
    fn proceed(&mut self, now: Millis) {
        if self.route.is_some() && matches!(self.stage, Stage::Due(at) if at <= now) {
            self.stage = Stage::Wanted(now);
        }
    }

    /// Drops what is read and not appended. The next pass begins at the settled place.
    fn drop_input(&mut self) {
        self.pass = None;
        self.audit.query = None;
        self.reread_at = Millis(0);
        self.is_behind = true;
        self.stage = match self.stage {
            Stage::Requested(..) | Stage::Counting | Stage::Cancelled => Stage::Cancelled,
            _ => Stage::Due(Millis(0)),
        };
    }
}

impl Source for Poller {
    fn mode(&self) -> SourceMode {
        SourceMode::Polling { destructive: false }
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        self.route = Some(cx.batch.bind_tableless_route());
        self.proceed(cx.now.mono);
        Ok(())
    }

    fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError> {
        match event {
            SourceEvent::Credit { .. } if matches!(self.stage, Stage::Wanted(_)) => {
                self.request(cx);
            }
            SourceEvent::Worker(WorkerEvent::Poller(answer)) => self.handle_answer(cx, answer)?,
            _ => {}
        }
        self.proceed(cx.now.mono);
        Ok(())
    }

    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        self.proceed(cx.now.mono);
        let (Some(route), Stage::Received(page, _), false) =
            (&self.route, &mut self.stage, cx.batch.must_wait_for_acks())
        else {
            return Ok(Polled::Idle);
        };
        for _ in 0..MAX_POLL {
            if cx.batch.should_yield() {
                break;
            }
            let Some(row) = page.rows.pop_front_if(|row| self.scan.has_room(row)) else { break };
            let Row { id, entry, closes, payload } = row;
            let is_new = payload.is_some();
            if let Some(payload) = payload {
                let time = Timestamp(entry.value);
                let id = (id ^ self.salt).max(1);
                append_row(
                    cx,
                    route,
                    Found { id, read_at: cx.now.wall.0, time, payload: &[] },
                    payload,
                )?;
                self.newest = self.newest.max(Some(time));
            }
            self.scan.advance(entry, closes, is_new);
        }
        if page.rows.front().is_some_and(|row| self.scan.has_room(row)) {
            return Ok(Polled::More);
        }
        self.finish_page(cx.now.mono);
        self.proceed(cx.now.mono);
        Ok(Polled::Idle)
    }

    fn handle_timeout(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        if let (Some(_), Stage::Due(at)) = (&self.route, &self.stage) {
            cx.request(Action::Wake(*at));
        }
        self.proceed(cx.now.mono);
        Ok(())
    }

    fn stop(&mut self, _: &mut SourceCtx<'_>, _: Stop) {
        self.route = None;
        self.drop_input();
    }

    /// A reply counts as oversized, so that it can use the shard's slot if the pool has no room.
    fn input(&self) -> Input {
        let bytes = self.plan.max_reply_bytes;
        let input = Input::default();
        let announced = |since| Oversized::Announced { size: bytes as u32, since };
        let input = match &self.stage {
            Stage::Due(_) => input,
            Stage::Wanted(at) => Input { wanted: Some(bytes), oversized: announced(*at), ..input },
            Stage::Requested(..) | Stage::Counting | Stage::Cancelled => {
                Input { reading: Some(bytes), oversized: announced(Millis(0)), ..input }
            }
            Stage::Received(page, _) => {
                Input { held: page.bytes, oversized: Oversized::Received(page.bytes), ..input }
            }
        };
        Input { uses_credits: true, ..input }
    }

    fn unsealed(&self) -> Unsealed {
        Unsealed { moves_position: self.scan.cursor.has_moved(), ..Unsealed::default() }
    }

    fn sealed(&mut self, id: BatchId, _: u64) {
        self.scan.cursor.seal(id);
        self.unsaved.push_back((id, self.newest));
    }

    fn acked(&mut self, below: BatchId) {
        self.scan.cursor.ack(below);
        self.acked_below = below;
        if let Some((_, newest)) = self.unsaved.iter().rfind(|(id, _)| *id < below) {
            self.acked.newest = *newest;
        }
    }

    fn checkpoint(&mut self) -> Checkpoint {
        let scope = self.acked.scope.clone();
        let cursor = self.scan.cursor.save();
        Saved { scope, cursor, ..self.acked }.encode(&self.plan)
    }

    fn commit(&mut self, cx: &mut SourceCtx<'_>, durable: Durable) {
        while let Some((_, newest)) =
            self.unsaved.pop_front_if(|(id, _)| *id < durable.covers_batches_below())
        {
            self.durable = newest;
        }
        cx.request(Action::Committed(Ok(())));
    }

    fn rewind(&mut self, _: &mut SourceCtx<'_>) {
        self.drop_input();
        self.scan.cursor.rewind();
        self.unsaved.retain(|(id, _)| *id < self.acked_below);
        self.newest = self.acked.newest;
    }

    fn lag_as_of(&self) -> Option<Millis> {
        self.complete_at.filter(|_| !self.is_behind && self.scan.cursor.is_acked())
    }

    fn status(&self, _: Millis) -> SourceStatus {
        let position = shown(self.acked.newest);
        let durable_position = shown(self.durable);
        SourceStatus { position, durable_position, ..SourceStatus::default() }
    }
}

/// Appends a row with its payload. A row that has none may become a dead letter.
fn append_row(
    cx: &mut SourceCtx<'_>,
    route: &BoundRoute,
    row: Found<'_>,
    payload: Result<Vec<u8>, BadRow>,
) -> Result<(), SourceError> {
    match payload {
        Ok(payload) if payload.is_empty() => {
            let text = format!("{} has an empty payload: skipped", row.describe());
            if !cx.batch.dead_letter_defective(route, row, PayloadDefect::Missing) {
                cx.record((MessageOutcome::Dropped, "empty_payload"), 1, &text);
                cx.request(Action::CountError(text));
            }
        }
        Ok(payload) => {
            let Ok(()) = cx.batch.append(route, Found { payload: &payload, ..row });
        }
        Err(mut bad) => {
            let defect = bad.defect.take();
            if !defect.is_some_and(|defect| cx.batch.dead_letter_defective(route, row, defect)) {
                return Err(bad.into());
            }
        }
    }
    Ok(())
}

/// One row as a message.
struct Found<'a> {
    id: u128,
    read_at: u64,
    time: Timestamp,
    payload: &'a [u8],
}

impl Columns for Found<'_> {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}

impl SourceMessage for Found<'_> {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (self.id, self.read_at)
    }

    fn payload(&self) -> Option<&[u8]> {
        Some(self.payload)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend_from_slice(self.payload);
        Ok(())
    }

    fn key(&self) -> Vec<u8> {
        format!("{{\"time\":\"{}\"}}", self.time).into_bytes()
    }

    fn describe(&self) -> String {
        format!("a row at {}", self.time)
    }
}
