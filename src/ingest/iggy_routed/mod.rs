//! A mirror with `transforms` or `routing`. It has to decode its messages, so it runs as a routed
//! source and delivers at least once.
//!
//! ```text
//! due ─▶ credit ─▶ request ─▶ (worker) ─▶ answer ─▶ page ─▶ batch
//! ```
//!
//! The requests run side by side within a [`window`], and the worker only performs them ([`io`]).
//! Their answers are used one after the other, each when the page before it has been appended.
//! [`watch`] finds the partitions that have grown, [`upstream`] chooses the other requests and
//! applies the [`policy`], [`partition`] interprets polls, and this file turns pages into batches
//! and keeps their [`position`]. The [`ledgers`] count what was seen and not read, also while the
//! source does not read ([`upstream::looks`]).

mod advice;
mod follow;
pub(crate) mod io;
mod ledgers;
mod nodes;
mod partition;
mod policy;
mod position;
mod read_ahead;
mod schedule;
#[cfg(test)]
mod tests;
mod topic;
mod upstream;
mod watch;
mod window;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;

use twox_hash::{XxHash3_64, XxHash3_128};

use self::advice::describe_hole;
use self::io::{LinkAnswer, LinkRequest};
pub(super) use self::position::import;
pub(crate) use self::position::rewound;
use self::position::{MirrorPosition, ReplyFacts};
use self::read_ahead::ReadAhead;
use self::upstream::looks::{LOOK_TICKET, Looks};
use self::upstream::{AnswerEffect, PolledPage, UpstreamRequest, UpstreamSession};
use self::watch::UpstreamWatch;
use self::window::{PlannedRequest, Purpose, QueuedAnswer, RequestWindow};
use super::iggy::fingerprint::fingerprint;
use super::io::{Action, SourceCtx, SourceEvent};
use super::source::{
    BatchId, CheckpointError, Durable, Input, Oversized, Polled, Source, SourceError, Stop,
    Unsealed,
};
use super::worker_io::{WorkerEvent, WorkerRequest};
use crate::batch::TopicName;
use crate::config::{RoutedMirrorPlan, SourceMode};
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::stamp;
use crate::fanout::writer::{MessageOrigin, SourceMessage};
use crate::iggy_wire::MessageView;
use crate::iggy_wire::assemble::LeftOut;
use crate::ingest::iggy::evidence::Evidence;
use crate::pacing::Delivery;
use crate::statefile::routed::Checkpoint;
use crate::status::reason;
use crate::status::report::SourceStatus;
use crate::time::{Millis, Now};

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
    watch: UpstreamWatch,
    looks: Looks,
    /// The watcher takes turns with the other requests, so that neither can starve.
    has_watched_last: bool,
    /// The request that waits for a credit.
    wanted: Option<PlannedRequest>,
    window: RequestWindow,
    page: Option<PolledPage>,
    /// Set while a request is too large for the free memory, and until its messages are appended.
    /// It runs alone, so that it can use the oversize permit.
    oversized_since: Option<Millis>,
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
    let position = MirrorPosition::decode(saved).ok()?;
    let cursors = position.topics.iter().flat_map(|topic| topic.cursors().values());
    cursors.map(|cursor| cursor.next).min()
}

impl RoutedMirror {
    pub fn new(
        plan: Arc<RoutedMirrorPlan>,
        saved: Option<&Checkpoint>,
    ) -> Result<RoutedMirror, CheckpointError> {
        let saved = saved.map(MirrorPosition::decode).transpose()?;
        let mut position: MirrorPosition = saved.unwrap_or_default();
        Ok(RoutedMirror {
            upstream: UpstreamSession::new(plan.clone(), &mut position),
            watch: UpstreamWatch::new(plan.poll_interval),
            window: RequestWindow::new(plan.max_upstream_connections),
            plan,
            looks: Looks::default(),
            routes: None,
            has_watched_last: false,
            wanted: None,
            page: None,
            oversized_since: None,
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

    fn has_input(&self) -> bool {
        !self.window.is_empty() || self.page.is_some()
    }

    /// The next request that is due. Only if there is none, a backlog is read ahead.
    fn plan_request(&mut self, now: Millis, room: u64) -> Option<PlannedRequest> {
        let next = self.watch.plan(now).filter(|_| !self.has_watched_last).or_else(|| {
            let (step, due) = self.upstream.next_due(now, self.starts == Starts::Saved)?;
            let target = self.window.poll_bytes(due, room);
            let mut request = self.upstream.plan(step, &self.position, target);
            self.window.read_ahead.fit_poll(step, &mut request);
            Some(request)
        });
        next.or_else(|| self.watch.plan(now)).or_else(|| self.window.plan_range(room))
    }

    fn send_wanted(&mut self, cx: &mut SourceCtx<'_>) {
        let Some(request) = self.wanted.take() else { return };
        match request.purpose {
            Purpose::Upstream(_) => self.upstream.handle_sent(),
            Purpose::Watch(_) | Purpose::Summary => self.watch.handle_sent(),
            Purpose::Range(_) => {}
        }
        self.has_watched_last = matches!(request.purpose, Purpose::Watch(_) | Purpose::Summary);
        match self.window.send(cx.now, request) {
            Some(call) => self.call_worker(cx, call),
            None => cx.request(Action::Wake(cx.now.mono)),
        }
    }

    fn call_worker(&mut self, cx: &mut SourceCtx<'_>, call: LinkRequest) {
        for request in
            self.unsent_dial_order.take().map(LinkRequest::Prefer).into_iter().chain([call])
        {
            cx.request(Action::Worker(WorkerRequest::Link(Box::new(request))));
        }
        self.has_session = true;
    }

    /// Whether the source is paused or has stopped, or waits for room for its messages.
    fn is_held_up(&self, cx: &SourceCtx<'_>) -> bool {
        cx.is_idle || self.page.is_some() || self.wanted.is_some()
    }

    fn handle_answer(
        &mut self,
        now: Now,
        ticket: u64,
        reply: (LinkAnswer, Delivery),
    ) -> Result<(), SourceError> {
        let Some((purpose, asked_at)) = self.window.end_request(now, ticket, &reply) else {
            return Ok(());
        };
        let now = now.mono;
        self.upstream.long_round_trip = self.window.long_round_trip();
        if let Purpose::Upstream(request) | Purpose::Range(request) = purpose {
            self.upstream.count_arrival(request, &reply.0);
        }
        match (purpose, reply.0) {
            (Purpose::Upstream(request), answer) => {
                self.window.queue_answer(QueuedAnswer { request, asked_at, answer })
            }
            (_, LinkAnswer::Failed(reason, detail)) => {
                return Err(SourceError::Retry(reason, detail));
            }
            (Purpose::Range(request), answer) => {
                let answer = QueuedAnswer { request, asked_at, answer };
                self.window.read_ahead.handle_answer(ticket, answer)
            }
            (Purpose::Summary, answer) => self.watch.handle_summary(asked_at, answer),
            (Purpose::Watch(request), answer) => {
                for change in self.watch.handle_answer(now, &request, answer) {
                    self.upstream.handle_change(now, &self.position, &change);
                    self.looks.hurry(now);
                }
            }
        }
        Ok(())
    }

    /// Uses the queued answers up to the next one that has messages.
    fn use_answers(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        while self.page.is_none()
            && let Some(queued) = self.window.take_answer()
        {
            self.use_answer(cx, queued)?;
        }
        if self.starts == Starts::Unsaved
            && self.routes.is_some()
            && self.upstream.has_looked_up_all()
        {
            self.starts = Starts::Saving;
            cx.request(Action::SaveNow);
        }
        Ok(())
    }

    fn use_answer(
        &mut self,
        cx: &mut SourceCtx<'_>,
        queued: QueuedAnswer,
    ) -> Result<(), SourceError> {
        let step = queued.request;
        let is_too_large = matches!(queued.answer, LinkAnswer::TooLarge(_));
        self.looks.put_off(cx.now.mono);
        let effect = self.upstream.handle_answer(cx, (&mut self.position, &self.acked), queued)?;
        if !is_too_large && !matches!(effect, AnswerEffect::Page(_)) {
            // The ranges may belong to a log that has ended.
            self.window.read_ahead.retain(|poll| match poll {
                UpstreamRequest::Poll(topic, id) => {
                    poll != step && self.upstream.has_reader(topic, id)
                }
                _ => false,
            });
        }
        match effect {
            AnswerEffect::Page(page) => self.page = Some(page),
            AnswerEffect::Moved => {
                self.share_moves(step);
                self.has_moved = true;
            }
            AnswerEffect::Started => {
                self.share_moves(step);
                self.starts = Starts::Unsaved;
            }
            AnswerEffect::None => {}
        }
        if matches!(step, UpstreamRequest::Lookup(_)) && self.upstream.has_looked_up_all() {
            self.watch.watch(&self.plan.topics, self.upstream.partition_count());
        }
        if let Some(problem) = self.upstream.obstacle(cx.now.mono) {
            cx.request(Action::ReportProblem(problem));
        } else if matches!(step, UpstreamRequest::Poll(..)) {
            cx.request(Action::Report(reason::RUNNING, String::new()));
            if !self.has_moved && self.sealed.is_empty() {
                cx.request(Action::Moved);
            }
        }
        Ok(())
    }

    /// Repeats in all earlier positions what the answer to `request` has changed.
    fn share_moves(&mut self, request: UpstreamRequest) {
        let Some(place) = request.topic().map(|topic| self.upstream.place(topic)) else { return };
        let only = if let UpstreamRequest::Poll(_, id) = request { Some(id) } else { None };
        let earlier = self.sealed.iter_mut().map(|(_, position)| position);
        for position in earlier.chain([&mut self.acked]) {
            position.topics[place].adopt_moves(&self.position.topics[place], only);
        }
    }

    /// Drops what is read and not appended. The position still points to it.
    fn drop_input(&mut self) {
        self.wanted = None;
        self.page = None;
        self.window.cancel_all();
        self.watch = UpstreamWatch::new(self.plan.poll_interval);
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
        Ok(())
    }

    fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError> {
        match event {
            SourceEvent::Credit { .. } => self.send_wanted(cx),
            SourceEvent::Worker(WorkerEvent::Link(LOOK_TICKET, answer)) => {
                let with_page = self.page.as_ref().map(|page| page.topic);
                let positions = (&self.position, &self.acked);
                self.looks.handle_answer(cx, &mut self.upstream, positions, answer.0, with_page);
            }
            SourceEvent::Worker(WorkerEvent::Link(ticket, answer)) => {
                self.handle_answer(cx.now, ticket, *answer)?
            }
            SourceEvent::Saved => {
                self.starts = Starts::Saved;
                if self.unsaved.is_empty() {
                    self.durable = self.acked.to_string();
                }
            }
            _ => {}
        }
        self.use_answers(cx)
    }

    /// A page is bounded, so dropped messages cannot keep this running.
    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        let (Some(routes), Some(page), false) =
            (&self.routes, &mut self.page, cx.batch.must_wait_for_acks())
        else {
            return Ok(Polled::Idle);
        };
        let topic = &self.plan.topics[page.topic].upstream;
        let partition = page.partition;
        let place = self.upstream.place(page.topic);
        let key = partition.to_string();
        while let Some(record) = page.records.pop_front_if(|_| !cx.batch.should_yield()) {
            let cursor = self.position.cursor(place, partition);
            let next = cursor.next;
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
            let reply = ReplyFacts { appended_at: record.appended_at().0, end: page.end };
            let Some(cursor) = last.map(|last| cursor.advanced(&last, reply)) else { continue };
            self.position.topics[place].advance(partition, &page.records, cursor);
            self.has_moved = true;
            if let Some(rest) = record.from_offset(cursor.next) {
                page.records.push_front(rest);
            }
        }
        self.page.take_if(|page| page.records.is_empty());
        self.use_answers(cx)?;
        Ok(if self.page.is_some() { Polled::More } else { Polled::Idle })
    }

    /// No message is read before its start is saved.
    fn plan_read(&mut self, now: Now, room: u64) {
        let oversized_since = self.oversized_since.take().filter(|_| self.wanted.is_some());
        self.wanted = None;
        if self.routes.is_none() {
            return;
        }
        let Some(request) = self.plan_request(now.mono, room) else { return };
        if !self.window.is_path_free(now, &request) {
            return;
        }
        if self.window.fits_memory(&request, room, self.has_input()) {
            self.wanted = Some(request);
        } else if !self.has_input() && self.window.queued_bytes() > 0 {
            // The ranges hold the memory that the poll before them needs.
            self.window.read_ahead = ReadAhead::default();
            self.plan_read(now, room);
        } else if !self.has_input() {
            self.wanted = Some(request);
            self.oversized_since = oversized_since.or(Some(now.mono));
        }
    }

    fn handle_timeout(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        if self.is_held_up(cx) {
            if let Some(call) = self.looks.poll_call(cx.now.mono, &self.upstream) {
                self.call_worker(cx, call);
            }
            self.looks.due_at().into_iter().for_each(|at| cx.request(Action::Wake(at)));
        }
        // A request that is due already waits for an answer, an ack or memory.
        if self.routes.is_some() {
            let now = cx.now.mono;
            let times = [
                self.upstream.poll_timeout(now),
                self.watch.poll_timeout(),
                self.window.poll_timeout(),
            ];
            times.into_iter().filter(|at| *at > now).for_each(|at| cx.request(Action::Wake(at)));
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

    fn input(&self) -> Input {
        let wanted = self.wanted.as_ref().map(|request| request.limit);
        let reading = Some(self.window.reserved_bytes()).filter(|bytes| *bytes > 0);
        let held = self.window.queued_bytes() + self.page.as_ref().map_or(0, |page| page.bytes);
        let oversized = match (self.oversized_since, wanted.or(reading)) {
            (Some(since), Some(size)) => Oversized::Announced { size: size as u32, since },
            (Some(_), None) if held > 0 => Oversized::Received(held),
            _ => Oversized::None,
        };
        let reads_side_by_side = self.oversized_since.is_none() || !self.has_input();
        Input {
            uses_credits: true,
            reads_side_by_side,
            held,
            wanted,
            reading,
            oversized,
            ..Input::default()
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
        let mut saved = self.acked.clone();
        self.upstream.save_ledgers_with(&mut saved);
        saved.checkpoint()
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
        self.position = self.acked.clone();
        self.has_moved = false;
        self.upstream.restart(&mut self.position);
    }

    fn upstream_cluster(&self) -> Option<&str> {
        Some(&self.plan.from.key)
    }

    fn handle_evidence(&mut self, evidence: Evidence, nodes: Vec<Arc<str>>) {
        if self.upstream.handle_evidence(evidence, nodes.first()) {
            self.window.read_ahead = ReadAhead::default();
        }
        self.unsent_dial_order = Some(nodes);
    }

    fn lag_as_of(&self) -> Option<Millis> {
        self.lag().map(|(_, as_of)| as_of).filter(|at| self.upstream.is_of_node_in_use(*at))
    }

    fn status(&self, _: Millis) -> SourceStatus {
        let position = self.acked.to_string();
        let durable_position = self.durable.clone();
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
        let seed = names.iter().fold(0, hash);
        let view = &self.view;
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

    fn origin(&self) -> MessageOrigin<'_> {
        MessageOrigin::Topic { stream: &self.topic.stream, topic: self.topic.topic.as_bytes() }
    }

    fn describe(&self) -> String {
        format!("offset {} of {} partition {}", self.view.offset, self.topic, self.key)
    }
}
