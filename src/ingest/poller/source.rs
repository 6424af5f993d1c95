//! The source that polls a server in any [`Dialect`].
//!
//! One request is outstanding, and `max_reply_bytes` are reserved for it. A failed request is
//! retried by the feed, with its back-off.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;

use twox_hash::XxHash3_128;

use super::dialect::{Bounds, Dialect, Page, Row, body_of};
use super::io::Answer;
use crate::config::{PollerPlan, SourceMode};
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::writer::Message;
use crate::iggy_wire::assemble::LeftOut;
use crate::ingest::io::{Action, SourceCtx, SourceEvent};
use crate::ingest::source::{
    BatchId, CheckpointError, Durable, Input, Oversized, Polled, Source, SourceError, SourceStatus,
    Stop, Unsealed,
};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::statefile::routed::Checkpoint;
use crate::status::reason;
use crate::time::{Millis, Timestamp};

/// Rows of one poll. Dropped messages do not fill the batch, so bytes alone are no bound.
const MAX_POLL: usize = 1024;

/// Where the next page is.
enum Stage<K> {
    /// It is requested at this time.
    Due(Millis),
    /// It has waited for a credit since this time.
    Wanted(Millis),
    /// It was requested at this time.
    Requested(Millis, Bounds),
    /// The answer to the last request is still awaited, and will not be used.
    Cancelled,
    Received(Page<K>),
}

pub(super) struct Poller<D: Dialect> {
    plan: Arc<PollerPlan>,
    dialect: D,
    /// Keeps the ids of two sources apart.
    salt: u128,
    /// Set while the source runs.
    route: Option<BoundRoute>,
    stage: Stage<D::Key>,
    /// The rows to ask for: `batch_size`, or fewer after a reply that was too large.
    size: u32,
    /// Follows the last row that was appended.
    cursor: D::Cursor,
    /// The cursor has moved since the last batch.
    has_moved: bool,
    /// The cursor at the end of each batch that is not acked.
    sealed: VecDeque<(BatchId, D::Cursor)>,
    acked: D::Cursor,
    /// The shown position of each batch that is acked and not on disk.
    unsaved: VecDeque<(BatchId, String)>,
    durable: String,
    /// The last page ended with all that upstream held at this time.
    complete_at: Option<Millis>,
}

impl<D: Dialect> Poller<D> {
    pub fn new(
        key: &str,
        plan: &Arc<PollerPlan>,
        dialect: D,
        saved: Option<&Checkpoint>,
    ) -> Result<Poller<D>, CheckpointError> {
        let saved = saved.map(|saved| D::FORMAT.decode(saved)).transpose()?;
        let cursor: D::Cursor = saved.unwrap_or_default();
        Ok(Poller {
            plan: plan.clone(),
            dialect,
            salt: XxHash3_128::oneshot(key.as_bytes()),
            route: None,
            stage: Stage::Due(Millis(0)),
            size: plan.batch_size,
            has_moved: false,
            sealed: VecDeque::new(),
            acked: cursor.clone(),
            unsaved: VecDeque::new(),
            durable: cursor.to_string(),
            cursor,
            complete_at: None,
        })
    }

    /// Sends the request that a credit covers.
    fn request(&mut self, cx: &mut SourceCtx<'_>) {
        let until = i128::from(cx.now.wall.0) * 1_000 - self.plan.lag.as_nanos().cast_signed();
        let until = Timestamp(until.try_into().unwrap_or(i64::MAX));
        let bounds = Bounds { size: self.size, until, bytes: self.plan.max_reply_bytes };
        cx.request(Action::Worker(WorkerRequest::Poller(self.dialect.query(&self.cursor, bounds))));
        self.stage = Stage::Requested(cx.now.mono, bounds);
    }

    fn handle_answer(&mut self, cx: &mut SourceCtx<'_>, answer: Answer) -> Result<(), SourceError> {
        let stage = std::mem::replace(&mut self.stage, Stage::Due(cx.now.mono));
        let Stage::Requested(asked_at, bounds) = stage else { return Ok(()) };
        self.complete_at = None;
        let Some(body) = body_of::<D>(answer)? else {
            if self.size == 1 {
                return Err(too_large(bounds, &self.cursor));
            }
            self.size /= 2;
            return Ok(());
        };
        let page = self.dialect.page(&mut self.cursor, bounds, &body)?;
        if body.len() as u64 <= bounds.bytes / 2 {
            self.size = (self.size * 2).min(self.plan.batch_size);
        }
        let as_of = asked_at.0.checked_sub(self.plan.lag.as_millis() as u64);
        self.complete_at = as_of.filter(|_| !page.has_more).map(Millis);
        if page.rows.is_empty() && self.is_delivered() {
            cx.request(Action::Moved);
        }
        cx.request(Action::Report(reason::RUNNING, String::new()));
        self.stage = Stage::Received(page);
        self.finish_page(cx.now.mono);
        Ok(())
    }

    /// Schedules the next page if this one is used up.
    fn finish_page(&mut self, now: Millis) {
        if let Stage::Received(page) = &self.stage
            && page.rows.is_empty()
        {
            self.stage = Stage::Due(if page.has_more { now } else { now + self.plan.interval });
        }
    }

    /// Asks for a credit if the next page is due.
    fn proceed(&mut self, now: Millis) {
        if self.route.is_some() && matches!(self.stage, Stage::Due(at) if at <= now) {
            self.stage = Stage::Wanted(now);
        }
    }

    /// Every row that was appended is acked.
    fn is_delivered(&self) -> bool {
        !self.has_moved && self.sealed.is_empty()
    }

    /// Drops what is read and not appended. The cursor still points to it.
    fn drop_input(&mut self) {
        self.complete_at = None;
        self.stage = match self.stage {
            Stage::Requested(..) | Stage::Cancelled => Stage::Cancelled,
            _ => Stage::Due(Millis(0)),
        };
    }
}

impl<D: Dialect> Source for Poller<D> {
    fn mode(&self) -> SourceMode {
        SourceMode::Polling { destructive: false }
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        self.route = Some(cx.batch.bind_fixed());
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
        let (Some(route), Stage::Received(page), false) =
            (&self.route, &mut self.stage, cx.batch.is_blocked())
        else {
            return Ok(Polled::Idle);
        };
        for _ in 0..MAX_POLL {
            if cx.batch.should_yield() {
                break;
            }
            let Some(Row { key, id, time, payload }) = page.rows.pop_front() else { break };
            let payload = payload.map_err(|(reason, why)| SourceError::BadMessage(reason, why))?;
            let (id, read_at) = ((id ^ self.salt).max(1), cx.now.wall.0);
            let message = Found { id, read_at, time, payload: &payload };
            if payload.is_empty() {
                let row = message.describe();
                cx.request(Action::CountError(format!("{row} has an empty payload: skipped")));
            } else {
                let Ok(()) = cx.batch.append(route, message);
            }
            self.dialect.advance(&mut self.cursor, key);
            self.has_moved = true;
        }
        if !page.rows.is_empty() {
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
        let (bytes, input) = (self.plan.max_reply_bytes, Input::default());
        let announced = |since| Oversized::Announced { size: bytes as u32, since };
        let input = match &self.stage {
            Stage::Due(_) => input,
            Stage::Wanted(at) => Input { wanted: Some(bytes), oversized: announced(*at), ..input },
            Stage::Requested(..) | Stage::Cancelled => {
                Input { reading: Some(bytes), oversized: announced(Millis(0)), ..input }
            }
            Stage::Received(page) => {
                Input { held: page.bytes, oversized: Oversized::Received(page.bytes), ..input }
            }
        };
        Input { uses_credits: true, ..input }
    }

    fn unsealed(&self) -> Unsealed {
        Unsealed { moves_position: self.has_moved, ..Unsealed::default() }
    }

    fn sealed(&mut self, id: BatchId, _: u64) {
        self.sealed.push_back((id, self.cursor.clone()));
        self.has_moved = false;
    }

    fn acked(&mut self, below: BatchId) {
        while let Some((id, cursor)) = self.sealed.pop_front_if(|(id, _)| *id < below) {
            self.unsaved.push_back((id, cursor.to_string()));
            self.acked = cursor;
        }
    }

    fn checkpoint(&mut self) -> Checkpoint {
        D::FORMAT.encode(&self.acked, self.acked.to_string())
    }

    fn commit(&mut self, cx: &mut SourceCtx<'_>, durable: Durable) {
        while let Some((_, shown)) = self.unsaved.pop_front_if(|(id, _)| *id < durable.below()) {
            self.durable = shown;
        }
        cx.request(Action::Committed(Ok(())));
    }

    fn rewind(&mut self, _: &mut SourceCtx<'_>) {
        self.drop_input();
        self.sealed.clear();
        (self.cursor, self.has_moved) = (self.acked.clone(), false);
    }

    fn lag_as_of(&self) -> Option<Millis> {
        let has_rows = matches!(self.stage, Stage::Received(_));
        self.complete_at.filter(|_| self.is_delivered() && !has_rows)
    }

    fn status(&self, _: Millis) -> SourceStatus {
        let (position, durable_position) = (self.acked.to_string(), self.durable.clone());
        SourceStatus { position, durable_position, ..SourceStatus::default() }
    }
}

/// The stop when the reply for a single row exceeds the limit.
pub(super) fn too_large(bounds: Bounds, cursor: &impl Display) -> SourceError {
    let detail = format!(
        "the reply for one row after position {cursor} exceeds max_reply_bytes = {}",
        bounds.bytes
    );
    SourceError::BadMessage(reason::REPLY_TOO_LARGE, detail)
}

/// One row as a message.
struct Found<'a> {
    id: u128,
    read_at: u64,
    time: Option<Timestamp>,
    payload: &'a [u8],
}

impl Columns for Found<'_> {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}

impl Message for Found<'_> {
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

    fn describe(&self) -> String {
        self.time.map_or_else(|| "a row".to_owned(), |time| format!("a row at {time}"))
    }
}
