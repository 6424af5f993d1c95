//! A mirror with `transforms` or `routing`. It has to decode its messages, so it runs as a routed
//! source and delivers at least once.
//!
//! ```text
//! due ─▶ credit ─▶ request ─▶ (worker) ─▶ answer ─▶ page ─▶ batch
//! ```
//!
//! One request is outstanding, and the worker only performs it ([`io`]). [`upstream`] chooses the
//! requests and applies the policies, [`partition`] interprets polls, and this file turns pages
//! into batches and keeps their [`position`].

mod advice;
mod follow;
pub(crate) mod io;
mod partition;
mod position;
#[cfg(test)]
mod tests;
mod upstream;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;

use twox_hash::{XxHash3_64, XxHash3_128};

use self::advice::describe_hole;
use self::io::{LinkAnswer, LinkRequest};
pub(super) use self::position::import;
use self::position::{FORMAT, MirrorPosition, PartitionCursor};
use self::upstream::{AnswerEffect, PolledPage, UpstreamRequest, UpstreamSession};
use super::history::fingerprint;
use super::io::{Action, SourceCtx, SourceEvent};
use super::source::{
    BatchId, CheckpointError, Durable, Input, Oversized, Polled, Source, SourceError, SourceStatus,
    Stop, Unsealed,
};
use super::worker_io::{WorkerEvent, WorkerRequest};
use crate::batch::TopicName;
use crate::config::{RoutedMirrorPlan, SourceMode};
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::stamp;
use crate::fanout::writer::SourceMessage;
use crate::iggy_wire::MessageView;
use crate::iggy_wire::assemble::LeftOut;
use crate::ingest::evidence::Evidence;
use crate::statefile::routed::Checkpoint;
use crate::status::reason;
use crate::time::Millis;

/// Where the next request is.
enum RequestStage {
    /// None is due.
    Idle,
    /// It has waited for a credit since this time.
    Wanted(UpstreamRequest, Millis),
    /// It was sent at this time.
    Requested(UpstreamRequest, Millis),
    /// An answer of up to this size is still awaited, and will not be used.
    Cancelled(u64),
    Received(PolledPage),
}

/// Whether the starting points that `initial_offset` gave are on disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Starts {
    Saved,
    Unsaved,
    Saving,
}

pub(crate) struct RoutedMirror {
    plan: Arc<RoutedMirrorPlan>,
    upstream: UpstreamSession,
    /// The route of each topic while the source runs.
    routes: Option<Vec<BoundRoute>>,
    stage: RequestStage,
    /// The worker may have a session.
    has_session: bool,
    /// The order of the nodes that the worker has not been told yet.
    unsent_dial_order: Option<Vec<Arc<str>>>,
    starts: Starts,
    /// Follows the last message that was appended.
    position: MirrorPosition,
    /// The position has moved since the last batch.
    has_moved: bool,
    /// The position at the end of each batch that is not acked.
    sealed: VecDeque<(BatchId, MirrorPosition)>,
    acked: MirrorPosition,
    /// The shown position of each batch that is acked and not on disk.
    unsaved: VecDeque<(BatchId, String)>,
    durable: String,
}

/// The lowest offset at which a checkpoint continues any partition.
pub(super) fn lowest_offset(saved: &Checkpoint) -> Option<u64> {
    let position: MirrorPosition = FORMAT.decode(saved).ok()?;
    let cursors = position.topics.iter().flat_map(|topic| topic.partitions.values());
    cursors.map(|cursor| cursor.next).min()
}

impl RoutedMirror {
    pub fn new(
        plan: Arc<RoutedMirrorPlan>,
        saved: Option<&Checkpoint>,
    ) -> Result<RoutedMirror, CheckpointError> {
        let saved = saved.map(|saved| FORMAT.decode(saved)).transpose()?;
        let mut position: MirrorPosition = saved.unwrap_or_default();
        Ok(RoutedMirror {
            upstream: UpstreamSession::new(plan.clone(), &mut position),
            plan,
            routes: None,
            stage: RequestStage::Idle,
            has_session: false,
            unsent_dial_order: None,
            starts: Starts::Saved,
            has_moved: false,
            sealed: VecDeque::new(),
            acked: position.clone(),
            unsaved: VecDeque::new(),
            durable: position.to_string(),
            position,
        })
    }

    /// Asks for a credit if a request is due. No message is read before its start is saved.
    fn proceed(&mut self, cx: &mut SourceCtx<'_>) {
        if self.routes.is_none() || !matches!(self.stage, RequestStage::Idle) {
            return;
        }
        let (at, step) = self.upstream.next();
        let is_due = at <= cx.now.mono;
        let is_lookup = is_due && !matches!(step, UpstreamRequest::Poll(..));
        match self.starts {
            Starts::Saving => {}
            Starts::Unsaved if !is_lookup => {
                self.starts = Starts::Saving;
                cx.request(Action::SaveNow);
            }
            _ if is_due => self.stage = RequestStage::Wanted(step, cx.now.mono),
            _ => cx.request(Action::Wake(at)),
        }
    }

    fn send(&mut self, cx: &mut SourceCtx<'_>, step: UpstreamRequest) {
        if let Some(nodes) = self.unsent_dial_order.take() {
            cx.request(Action::Worker(WorkerRequest::Link(Box::new(LinkRequest::Prefer(nodes)))));
        }
        let request = self.upstream.request(step, &self.position);
        cx.request(Action::Worker(WorkerRequest::Link(Box::new(request))));
        (self.stage, self.has_session) = (RequestStage::Requested(step, cx.now.mono), true);
    }

    fn handle_answer(
        &mut self,
        cx: &mut SourceCtx<'_>,
        answer: LinkAnswer,
    ) -> Result<(), SourceError> {
        let stage = std::mem::replace(&mut self.stage, RequestStage::Idle);
        let RequestStage::Requested(step, at) = stage else { return Ok(()) };
        match self.upstream.handle_answer(cx, &mut self.position, (step, at), answer)? {
            AnswerEffect::Page(page) => self.stage = RequestStage::Received(page),
            AnswerEffect::Moved => self.has_moved = true,
            AnswerEffect::Started(place) => {
                let earlier = self.sealed.iter_mut().map(|(_, position)| position);
                for position in earlier.chain([&mut self.acked]) {
                    position.topics[place] = self.position.topics[place].clone();
                }
                self.starts = Starts::Unsaved;
            }
            AnswerEffect::None => {}
        }
        if let Some((reason, detail)) = self.upstream.obstacle(cx.now.mono) {
            cx.request(Action::Report(reason, detail));
        } else if matches!(step, UpstreamRequest::Poll(..)) {
            cx.request(Action::Report(reason::RUNNING, String::new()));
            if !self.has_moved && self.sealed.is_empty() {
                cx.request(Action::Moved);
            }
        }
        Ok(())
    }

    /// Drops what is read and not appended. The position still points to it.
    fn drop_input(&mut self) {
        self.stage = match self.stage {
            RequestStage::Requested(step, _) => RequestStage::Cancelled(self.upstream.limit(step)),
            RequestStage::Cancelled(bytes) => RequestStage::Cancelled(bytes),
            _ => RequestStage::Idle,
        };
    }

    fn lag(&self) -> Option<(u64, Millis)> {
        let (unread, as_of) = self.upstream.lag(&self.position)?;
        Some((unread.saturating_add(self.position.read - self.acked.read), as_of))
    }
}

impl Source for RoutedMirror {
    fn mode(&self) -> SourceMode {
        SourceMode::Polling { destructive: false }
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        self.drop_input();
        self.upstream.restart(&mut self.position);
        let routes = self.plan.topics.iter().map(|topic| match self.plan.keeps_topics {
            true => cx.batch.bind_to_named_destination(&topic.downstream, None),
            false => cx.batch.bind_tableless_route(),
        });
        self.routes = Some(routes.collect());
        if self.starts == Starts::Saving {
            self.starts = Starts::Unsaved;
        }
        self.proceed(cx);
        Ok(())
    }

    fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError> {
        match (event, &self.stage) {
            (SourceEvent::Credit { .. }, &RequestStage::Wanted(step, _)) => self.send(cx, step),
            (SourceEvent::Worker(WorkerEvent::Link(answer)), _) => {
                self.handle_answer(cx, *answer)?;
            }
            (SourceEvent::Saved, _) => {
                self.starts = Starts::Saved;
                if self.unsaved.is_empty() {
                    self.durable = self.acked.to_string();
                }
            }
            _ => {}
        }
        self.proceed(cx);
        Ok(())
    }

    /// A page is bounded, so dropped messages cannot keep this running.
    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        self.proceed(cx);
        let (Some(routes), RequestStage::Received(page), false) =
            (&self.routes, &mut self.stage, cx.batch.must_wait_for_acks())
        else {
            return Ok(Polled::Idle);
        };
        let (topic, partition) = (&self.plan.topics[page.topic].upstream, page.partition);
        let (place, key) = (self.upstream.place(page.topic), partition.to_string());
        while let Some(record) = page.records.pop_front_if(|_| !cx.batch.should_yield()) {
            let next = self.position.cursor(place, partition).next;
            if record.first_offset() > next {
                let hole = describe_hole(next, record.first_offset());
                cx.warn(format!("{topic} partition {partition}: {hole}"));
            }
            let mut last = None;
            for view in record.messages() {
                let Ok(()) = cx
                    .batch
                    .append(&routes[page.topic], UpstreamMessage { topic, key: &key, view });
                self.position.read += 1;
                last = Some(view);
                if cx.batch.should_yield() {
                    break;
                }
            }
            let Some(cursor) = last.as_ref().map(PartitionCursor::after) else { continue };
            self.position.topics[place].partitions.insert(partition, cursor);
            self.has_moved = true;
            if let Some(rest) = record.from_offset(cursor.next) {
                page.records.push_front(rest);
            }
        }
        if !page.records.is_empty() {
            return Ok(Polled::More);
        }
        self.stage = RequestStage::Idle;
        self.proceed(cx);
        Ok(Polled::Idle)
    }

    fn handle_timeout(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        let was_idle = matches!(self.stage, RequestStage::Idle);
        self.proceed(cx);
        if was_idle && matches!(self.stage, RequestStage::Wanted(..)) {
            cx.request(Action::Wake(cx.now.mono));
        }
        Ok(())
    }

    fn stop(&mut self, cx: &mut SourceCtx<'_>, _: Stop) {
        self.routes = None;
        self.drop_input();
        if std::mem::take(&mut self.has_session) {
            cx.request(Action::Worker(WorkerRequest::Link(Box::new(LinkRequest::Close))));
        }
    }

    /// A reply counts as oversized, so that it can use the shard's slot if the pool has no room.
    fn input(&self) -> Input {
        let input = Input { uses_credits: true, ..Input::default() };
        let announced = |bytes: u64, since| Oversized::Announced { size: bytes as u32, since };
        let reading =
            |bytes| Input { reading: Some(bytes), oversized: announced(bytes, Millis(0)), ..input };
        match self.stage {
            RequestStage::Idle => input,
            RequestStage::Wanted(step, since) => {
                let bytes = self.upstream.limit(step);
                Input { wanted: Some(bytes), oversized: announced(bytes, since), ..input }
            }
            RequestStage::Requested(step, _) => reading(self.upstream.limit(step)),
            RequestStage::Cancelled(bytes) => reading(bytes),
            RequestStage::Received(PolledPage { bytes, .. }) => {
                Input { held: bytes, oversized: Oversized::Received(bytes), ..input }
            }
        }
    }

    fn unsealed(&self) -> Unsealed {
        Unsealed { moves_position: self.has_moved, ..Unsealed::default() }
    }

    fn sealed(&mut self, id: BatchId, _: u64) {
        self.sealed.push_back((id, self.position.clone()));
        self.has_moved = false;
    }

    fn acked(&mut self, below: BatchId) {
        while let Some((id, position)) = self.sealed.pop_front_if(|(id, _)| *id < below) {
            self.unsaved.push_back((id, position.to_string()));
            self.acked = position;
        }
    }

    fn checkpoint(&mut self) -> Checkpoint {
        self.acked.checkpoint()
    }

    fn commit(&mut self, cx: &mut SourceCtx<'_>, durable: Durable) {
        while let Some((_, shown)) =
            self.unsaved.pop_front_if(|(id, _)| *id < durable.covers_batches_below())
        {
            self.durable = shown;
        }
        cx.request(Action::Committed(Ok(())));
    }

    fn rewind(&mut self, _: &mut SourceCtx<'_>) {
        self.drop_input();
        self.sealed.clear();
        (self.position, self.has_moved) = (self.acked.clone(), false);
        self.upstream.restart(&mut self.position);
    }

    fn upstream_cluster(&self) -> Option<&str> {
        Some(&self.plan.from.key)
    }

    fn handle_evidence(&mut self, evidence: Evidence, nodes: Vec<Arc<str>>) {
        self.upstream.evidence = evidence;
        self.unsent_dial_order = Some(nodes);
    }

    fn lag_as_of(&self) -> Option<Millis> {
        self.lag().map(|(_, as_of)| as_of)
    }

    fn status(&self, _: Millis) -> SourceStatus {
        let (position, durable_position) = (self.acked.to_string(), self.durable.clone());
        let lag_messages = self.lag().map(|(messages, _)| messages);
        SourceStatus { position, durable_position, lag_messages, ..SourceStatus::default() }
    }
}

/// An upstream message. Its one column is the number of its partition, which is its key.
struct UpstreamMessage<'a> {
    topic: &'a TopicName,
    key: &'a str,
    view: MessageView<'a>,
}

impl Columns for UpstreamMessage<'_> {
    fn text(&self, _: usize) -> Option<&[u8]> {
        Some(self.key.as_bytes())
    }
}

impl SourceMessage for UpstreamMessage<'_> {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (self.view.id, self.view.origin_timestamp)
    }

    /// Upstream ids may be 0 or repeat, and a purge or a crash gives offsets out again.
    fn position(&mut self) -> stamp::MessagePosition {
        let names = [&*self.topic.stream, &*self.topic.topic, self.key];
        let hash = |seed, name: &&str| XxHash3_64::oneshot_with_seed(seed, name.as_bytes());
        let (seed, view) = (names.iter().fold(0, hash), &self.view);
        let fields = [view.offset, view.origin_timestamp, fingerprint(view).hash];
        let fields = fields.map(u64::to_le_bytes);
        let place = XxHash3_128::oneshot_with_seed(seed, fields.as_flattened());
        stamp::MessagePosition::stable(place ^ view.id)
    }

    fn has_opaque_headers(&self) -> bool {
        !stamp::can_follow(self.view.user_headers)
    }

    fn payload(&self) -> Option<&[u8]> {
        Some(self.view.payload)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend_from_slice(self.view.payload);
        Ok(())
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.view.user_headers);
    }

    fn describe(&self) -> String {
        format!("offset {} of {} partition {}", self.view.offset, self.topic, self.key)
    }
}
