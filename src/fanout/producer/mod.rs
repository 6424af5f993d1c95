//! Accumulates the messages of one routed feed into batches and delivers them. The producer does no
//! I/O: the caller supplies messages, time and replies, and sends the requests.
//!
//! ```text
//! bind, route ─▶ add ─▶ close ─▶ next ⇄ answer ─▶ complete
//! ```
//!
//! A destination that fails, is refused or cannot be created keeps its messages in order, while the
//! other destinations continue.

pub(crate) mod exactly_once;
mod notices;
mod refresh;
pub(super) mod refused;
mod request;
mod snapshot;
mod tail_check;
#[cfg(test)]
mod tests;
mod topics;

use std::ops::Range;
use std::sync::Arc;

use self::exactly_once::ExactlyOnce;
pub use self::notices::Notice;
use self::notices::NoticeLog;
use self::refused::RefusedRows;
pub use self::refused::Written;
use self::request::confirmed_offset;
pub use self::request::{ProducerRequest, Token};
use self::snapshot::DestinationView;
pub use self::snapshot::{DestinationError, DestinationSnapshot, Latency, ProducerCounters};
use self::topics::{LookupCtx, TopicLookups, reset_idle_breaker};
use super::admission::{Disposition, Reason, disposition};
use super::destinations::{DestId, Destinations};
use super::failure::{Again, Failure};
use super::group::{Groups, Label};
use super::partition::PartitionRequest;
use super::queues::{PartitionQueues, QueueId, QueueOptions, SendBounds};
use super::route::{BoundRoute, Columns, KeyChoice, RouteError, Routed, Router, choose};
use super::transform::Scratch;
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, KeyEncoding};
use crate::iggy_wire::Reply;
use crate::iggy_wire::assemble::{Body, LeftOut};
use crate::iggy_wire::grants::Right;
use crate::status::outcomes::{MessageOutcome, Outcomes};
use crate::time::Millis;

/// The accumulator and sender of one feed.
#[derive(Debug)]
pub struct Producer {
    pub(super) plan: Arc<DeliveryPlan>,
    pub(super) table: Destinations,
    pub(crate) router: Router,
    pub(crate) outcomes: Outcomes,
    pub(super) refused: RefusedRows,
    pub(super) groups: Groups,
    pub(super) queues: PartitionQueues,
    lookups: TopicLookups,
    /// Set by the feed, which saves its state.
    pub(crate) once: Option<Box<ExactlyOnce>>,
    log: NoticeLog,
    pub(super) scratch: Scratch,
    acked_messages: u64,
    acked_bytes: u64,
}

impl Producer {
    pub(crate) fn with_plan(plan: Arc<DeliveryPlan>) -> Producer {
        let routing = &plan.routing;
        let admission = &routing.admission;
        let mut table = Destinations::new(admission.max_destinations, routing.breaker);
        let concurrent = admission.max_concurrent_destinations as usize;
        let max_bytes = plan.max_batch_bytes as usize;
        let options = QueueOptions {
            concurrent,
            retry_first: plan.retry_interval,
            retry_longest: plan.max_retry_interval,
            most_together: max_bytes,
            outside: disposition(admission, Reason::PartitionIdOutOfRange),
            by_id: routing.partition_key_encoding == KeyEncoding::PartitionId,
        };
        Producer {
            router: Router::with_plan(plan.clone(), &mut table),
            table,
            groups: Groups::new(max_bytes, concurrent == 1),
            queues: PartitionQueues::new(options),
            lookups: TopicLookups::new(plan.clone()),
            once: None,
            log: NoticeLog::default(),
            outcomes: Outcomes::default(),
            refused: RefusedRows::default(),
            scratch: Scratch::default(),
            acked_messages: 0,
            acked_bytes: 0,
            plan,
        }
    }

    /// Begins to look up or create every destination that the plan names.
    pub fn start(&mut self, now: Millis) {
        self.lookups.start(now, &self.table);
    }

    /// Whether the lookups of [`Producer::start`] have finished or timed out. A destination that is
    /// not ready is logged, and retried when a message is routed to it.
    pub fn is_warm(&mut self, now: Millis) -> bool {
        let (lookups, mut cx) = self.lookups(now);
        lookups.is_warm(&mut cx)
    }

    /// The route of a relation version: see [`Router::bind`].
    pub fn bind(
        &mut self,
        schema: &str,
        name: &str,
        columns: &[(&str, bool)],
    ) -> Result<BoundRoute, RouteError> {
        self.router.bind(&mut self.table, schema, name, columns)
    }

    /// The routing columns of each table, which the source saves with its position.
    pub fn routed(&self) -> impl Iterator<Item = (&(String, String), Vec<String>)> {
        self.router.routed()
    }

    /// Restores the saved result of [`Producer::routed`].
    pub fn remember(&mut self, tables: impl IntoIterator<Item = ((String, String), Vec<String>)>) {
        self.router.remember(tables);
    }

    /// See [`Router::forget`].
    pub(crate) fn forget(&mut self, schema: &str) {
        self.router.forget(schema);
    }

    /// Routes a row. The caller then adds it, unless it is dropped.
    pub fn route(&mut self, bound: &BoundRoute, row: &impl Columns) -> Routed {
        self.router.route(&mut self.table, bound, row)
    }

    /// See [`Router::settled`].
    #[inline(always)]
    pub fn settled(&self, bound: &BoundRoute, row: &impl Columns) -> Option<(DestId, u32)> {
        self.router.settled(&self.table, bound, row)
    }

    /// See [`Router::unreadable`].
    pub(super) fn unreadable(&mut self) -> Option<DestId> {
        self.router.unreadable(&mut self.table)
    }

    /// The partition for a message without a key.
    pub fn any_partition(&self, dest: DestId) -> KeyChoice {
        let record = self.table.at(dest);
        choose(PartitionRequest::Balanced, record.partitions(), record.turn)
    }

    /// Adds a message to the open batch. An error comes from `body`.
    #[inline(always)] // per row, like `Groups::add`
    pub fn add<E>(&mut self, label: Label, body: impl Body<E>) -> Result<Written, E> {
        match self.groups.add(label, self.table.at(label.dest).most_record, body) {
            Ok(()) => Ok(Written::Added),
            Err(LeftOut::TooLarge(size)) => Ok(self.refuse(label.dest, label.choice, size)),
            Err(LeftOut::Declined(why)) => Err(why),
        }
    }

    /// Applies the admission policy to a message of at least `size` bytes that fits no frame.
    #[cold]
    pub fn refuse(&mut self, dest: DestId, choice: KeyChoice, size: usize) -> Written {
        let most_record = self.table.at(dest).most_record;
        self.router.reject(Reason::TooLarge);
        let record = self.table.at_mut(dest);
        // The error must describe the first held row, which status names.
        if record.kept.is_empty() {
            record.set_error(&format!("a message of {size} bytes, a frame takes {most_record}"));
        }
        match disposition(&self.plan.routing.admission, Reason::TooLarge) {
            Disposition::Drop => Written::Dropped,
            Disposition::Keep => {
                self.groups.stone(dest, choice, Reason::TooLarge);
                Written::Held(dest)
            }
            Disposition::DeadLetter => match self.router.dead_letter() {
                Some(dest) => Written::DeadLetter(dest, size),
                None => Written::Dropped,
            },
        }
    }

    /// Counts a message that is too large to be routed. Returns the policy for it, with the
    /// destination of its dead letter if it gets one.
    pub(crate) fn refuse_unrouted(&mut self) -> (Disposition, Option<DestId>) {
        self.router.reject(Reason::TooLarge);
        let disposition = disposition(&self.plan.routing.admission, Reason::TooLarge);
        (disposition, self.router.dead_letter().filter(|_| disposition == Disposition::DeadLetter))
    }

    /// The number of messages in the open batch.
    pub fn open_messages(&self) -> u64 {
        self.groups.messages()
    }

    /// The size of the open batch.
    #[inline]
    pub fn open_bytes(&self) -> usize {
        self.groups.bytes()
    }

    /// The open batch should be closed.
    pub fn is_full(&self) -> bool {
        self.groups.is_full()
    }

    /// Closes the batch, which may be empty: returns its number, counted from 0.
    pub fn close(&mut self, now: Millis) -> u64 {
        let groups = self.groups.close();
        let mut touched: Vec<DestId> = groups.iter().map(|group| group.dest).collect();
        touched.sort();
        touched.dedup();
        let batch = self.queues.submit(now, &self.table, groups);
        for dest in touched {
            self.table.mark_used(dest);
            let record = self.table.at_mut(dest);
            record.turn = record.turn.wrapping_add(1);
            if record.is_live() && record.facts.is_none() {
                self.lookups.request(dest);
            }
        }
        self.apply_changes(now);
        self.settle_outside(now);
        batch
    }

    /// Schedules the periodic lookups of the known topics.
    pub(crate) fn handle_timeout(&mut self, now: Millis) {
        self.lookups.refresh.handle_timeout(now, &self.table);
    }

    /// See [`PartitionQueues::handle_outage`].
    pub(crate) fn handle_outage(&mut self) {
        self.queues.handle_outage();
    }

    /// A connection to the destination was lost, perhaps in a crash of the server.
    pub(crate) fn handle_disconnect(&mut self) {
        self.queues.handle_disconnect();
        self.once.iter_mut().for_each(|once| once.handle_disconnect());
    }

    /// The queue whose partition the outstanding poll reads.
    pub(crate) fn polled_queue(&self) -> Option<QueueId> {
        self.lookups.refresh.checked_queue()
    }

    /// The limit that was found for the size of sends, for status.
    pub(crate) fn send_limit(&self, now: Millis) -> Option<String> {
        self.queues.send_limit().detail(now)
    }

    /// See [`PartitionQueues::refused_message`].
    pub(crate) fn refused_message(&self) -> Option<String> {
        self.queues.refused_message(&self.table)
    }

    /// The next request that is due. Call this only when a connection is available.
    pub fn next(&mut self, now: Millis) -> Option<ProducerRequest> {
        self.settle_outside(now);
        let Producer { lookups, table, queues, log, once, .. } = self;
        let cx = &mut LookupCtx { now, table, queues, log };
        lookups.poll_request(cx).or_else(|| match once {
            Some(once) => once.poll_request(cx, &mut lookups.refresh),
            None => Some(ProducerRequest::of_send(cx.queues.next(now, cx.table)?, cx.table)),
        })
    }

    /// Handles the reply to a request from [`Producer::next`].
    pub fn answer(
        &mut self,
        now: Millis,
        token: Token,
        answer: Result<Reply, Failure>,
        rng: &mut fastrand::Rng,
    ) {
        let Producer { lookups, table, queues, log, once, .. } = self;
        let (cx, tokens) = (&mut LookupCtx { now, table, queues, log }, &mut lookups.refresh);
        if once.as_mut().is_some_and(|once| once.handle_reply(cx, tokens, token, &answer)) {
            return;
        }
        match token {
            Token::Ensure(dest) => {
                let (lookups, mut cx) = self.lookups(now);
                if lookups.handle_reply(&mut cx, dest, answer, rng) {
                    self.groups.split(dest);
                    self.settle_outside(now);
                    reset_idle_breaker(&mut self.table, &self.queues, dest);
                }
                self.apply_changes(now);
            }
            Token::Send(queue) => match confirmed_offset(answer) {
                Ok(offset) => self.handle_ack(now, queue, offset),
                Err(failure) => self.handle_send_failure(now, queue, &failure, rng),
            },
        }
    }

    /// Every batch below this number is acked, dropped or abandoned.
    pub fn complete(&self) -> u64 {
        self.queues.complete()
    }

    /// See [`PartitionQueues::delivered_below`].
    pub(crate) fn delivered_below(&self, dest: DestId) -> u64 {
        self.queues.delivered_below(dest)
    }

    /// Batches closed so far: the number of the next one.
    pub fn batches(&self) -> u64 {
        self.queues.batches()
    }

    /// Whether any of these batches is incomplete.
    pub fn holds(&self, batches: Range<u64>) -> bool {
        self.queues.holds(batches)
    }

    /// A topic and its creation time in µs, which together identify the cluster. The topic is that
    /// of the queue with this number, or else any that was found.
    pub fn identity(&self, queue: Option<u32>) -> Option<(TopicName, u64)> {
        let of = |dest| {
            let record = self.table.at(dest);
            record.created_at.map(|created_at| (record.topic.clone(), created_at))
        };
        match queue.and_then(|queue| self.queues.dest(queue)) {
            Some(dest) => of(dest),
            None => self.table.all().find_map(|(dest, _)| of(dest)),
        }
    }

    /// Messages that were acked, and the bytes of their records.
    pub fn acked_so_far(&self) -> (u64, u64) {
        (self.acked_messages, self.acked_bytes)
    }

    /// Bytes held by the open batch, the queues and the outstanding sends.
    pub fn bytes(&self) -> usize {
        self.groups.room() + self.queues.bytes()
    }

    /// Bytes of messages that are not acked.
    pub fn pending_bytes(&self) -> usize {
        self.groups.bytes() + self.queues.bytes()
    }

    /// Describes a row of the open batch that is held for an operator. Only the first row of each
    /// batch and destination is recorded.
    pub fn name_kept(&mut self, dest: DestId, row: impl FnOnce() -> String) {
        self.forget_kept(dest);
        let (batch, kept) = (self.queues.batches(), &mut self.table.at_mut(dest).kept);
        if kept.back().is_none_or(|(last, _)| *last != batch) {
            kept.push_back((batch, row().into()));
        }
    }

    /// Forgets the descriptions of rows that are no longer held.
    fn forget_kept(&mut self, dest: DestId) {
        let complete = self.queues.complete();
        let kept = &mut self.table.at_mut(dest).kept;
        while kept.pop_front_if(|(batch, _)| *batch < complete).is_some() {}
    }

    /// Releases spare buffers.
    pub fn trim(&mut self) {
        self.groups.trim();
    }

    /// The number of batches with a send outstanding.
    pub fn in_flight(&self) -> usize {
        self.queues.in_flight()
    }

    pub(crate) fn set_bounds(&mut self, bounds: SendBounds) {
        self.queues.bounds = bounds;
    }

    /// See [`PartitionQueues::ready_queues`].
    pub(crate) fn ready_queues(&self, most: usize) -> usize {
        self.queues.ready_queues(most)
    }

    /// How many batches may have a send outstanding.
    pub(crate) fn window(&self) -> usize {
        self.plan.max_in_flight_batches as usize * self.queues.bounds.window_factor
    }

    pub(crate) fn is_window_full(&self) -> bool {
        self.in_flight() >= self.window()
    }

    /// Requests outstanding.
    pub fn outstanding(&self) -> usize {
        self.queues.outstanding() + self.lookups.outstanding()
    }

    /// No message is held.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.groups.is_empty()
    }

    /// Whether a healthy destination has no messages to send. Always false while rows wait in
    /// ordered mode, because no new row could overtake them.
    pub fn has_idle(&self) -> bool {
        if self.queues.is_ordered() && !self.queues.is_empty() {
            return false;
        }
        let dead_letter = self.router.dead_letter();
        self.table.all().any(|(dest, record)| {
            let takes = record.is_live() && record.facts.is_some() && !record.breaker.is_open();
            takes && Some(dest) != dead_letter && !self.queues.owes(&self.table, dest)
        })
    }

    /// When a pause ends and [`Producer::next`] should be called again.
    pub fn wake_at(&self) -> Option<Millis> {
        let lookups = self.lookups.next_timeout(&self.table, self.queues.is_draining());
        lookups.into_iter().chain(self.queues.wake_at()).min()
    }

    /// Finishes only the partly sent batches: see [`PartitionQueues::drain`].
    pub fn drain(&mut self, until: Millis) {
        self.queues.drain(until);
    }

    /// See [`PartitionQueues::is_half_done`].
    pub fn is_half_done(&self) -> bool {
        self.queues.is_half_done()
    }

    /// Abandons every closed batch up to and including `through`.
    pub fn abandon(&mut self, now: Millis, through: u64) {
        self.queues.abandon(now, &self.table, through);
        for dest in self.table.all().map(|(dest, _)| dest).collect::<Vec<_>>() {
            reset_idle_breaker(&mut self.table, &self.queues, dest);
            self.forget_kept(dest);
        }
    }

    /// Passes `saved` the creation time of each topic that is new or recreated. `saved` returns the
    /// time that was known before this start. Returns whether any of the two differed.
    pub fn compare_topics(
        &mut self,
        now: Millis,
        saved: impl FnMut(&TopicName, u64) -> Option<u64>,
    ) -> bool {
        let (lookups, mut cx) = self.lookups(now);
        lookups.compare(&mut cx, saved)
    }

    /// See [`super::ensure::Ensure::creates_stream`].
    pub(crate) fn creates_stream(&self, dest: DestId) -> bool {
        self.table.at(dest).ensure.creates_stream()
    }

    /// The state of every destination.
    pub fn destinations(&self) -> Vec<DestinationSnapshot> {
        DestinationView::all(&self.table, &self.queues).map(DestinationView::snapshot).collect()
    }

    /// Totals for metrics.
    pub fn counters(&self) -> ProducerCounters {
        let records = || self.table.all().map(|(_, record)| record);
        ProducerCounters {
            routed: self.acked_messages,
            destinations: self.table.live(),
            circuits_open: records().map(|record| u32::from(record.breaker.is_open())).sum(),
            rejected: *self.router.counters(),
            created: self.lookups.creation_latency().clone(),
            lost_tails: records().map(|record| record.counters.lost_tails).sum(),
        }
    }

    /// The problems that hold messages, with the destination of the oldest batch first. A lost tail
    /// is reported for `degraded_after`.
    pub fn troubles(&self, now: Millis) -> Vec<DestinationError> {
        let (pinned, mut errors) = (self.queues.pinned_by(), Vec::new());
        for view in DestinationView::all(&self.table, &self.queues) {
            let lost_at = self.log.lost_tail_at(view.dest);
            let lost = lost_at.is_some_and(|at| now.since(at) < self.plan.degraded_after);
            let Some(error) = view.error(lost) else { continue };
            errors.insert(if pinned == Some(view.dest) { 0 } else { errors.len() }, error);
        }
        errors
    }

    /// Whether the latest error of `topic` is a request for which the user lacks a grant.
    pub(crate) fn is_denied(&self, topic: &TopicName) -> bool {
        self.table.all().any(|(_, record)| record.is_denied() && record.topic == *topic)
    }

    /// The destination that the oldest incomplete batch waits for.
    pub fn pinned_by(&self) -> Option<&TopicName> {
        self.queues.pinned_by().map(|dest| &self.table.at(dest).topic)
    }

    /// Logs a remark, unless the same text was logged before.
    pub fn tell(&mut self, text: String) {
        self.log.remark_once(text);
    }

    /// The notices logged since the last call.
    pub fn take_notices(&mut self) -> Vec<Notice> {
        self.log.take()
    }

    fn handle_ack(&mut self, now: Millis, queue: QueueId, offset: u64) {
        let Some(acked) = self.queues.acked(now, &mut self.table, queue, offset) else { return };
        self.acked_messages += acked.messages;
        self.acked_bytes += acked.bytes;
        let record = self.table.at_mut(acked.dest);
        record.counters.messages += acked.messages;
        record.counters.bytes += acked.bytes;
        record.counters.sends += 1;
        if let Some((expected, confirmed)) = acked.lost_tail {
            let topic = &record.topic;
            let text = format!(
                "partition {} of {topic} gave out offset {confirmed}, at least {expected} was \
                 expected: it lost its tail",
                acked.partition
            );
            let lost = expected.saturating_sub(confirmed).max(1);
            self.outcomes
                .record((MessageOutcome::Lost, "destination_lost_tail"), lost, || text.clone());
            self.log.lost_tail(now, acked.dest, record, text);
        }
        self.lookups.refresh.schedule_check(self.queues.take_jump());
        if acked.closed {
            let topic = &self.table.at(acked.dest).topic;
            self.log.push(Notice::Done(format!("{topic} takes messages again")));
        }
        if let Some((is_warning, text)) = self.queues.take_limit_notice() {
            self.log.push(if is_warning { Notice::Remark(text) } else { Notice::Done(text) });
        }
        if let Some(buffer) = acked.buffer {
            self.groups.recycle(buffer);
        }
    }

    fn handle_send_failure(
        &mut self,
        now: Millis,
        queue: QueueId,
        failure: &Failure,
        rng: &mut fastrand::Rng,
    ) {
        let Some((dest, opened)) = self.queues.failed(now, &mut self.table, queue, failure, rng)
        else {
            return;
        };
        let record = self.table.at_mut(dest);
        // Lost connections are counted by the connection pool.
        if *failure != Failure::Lost {
            let text = failure.describe(Right::Send, &record.topic);
            record.count_failure(&text, failure.is_denied());
        }
        if failure.again() == Again::Looked {
            record.facts = None;
            self.groups.split(dest);
            self.lookups.request(dest);
            self.queues.refresh(now, &self.table, dest);
        }
        if opened {
            self.log.breaker_opened(&self.table.at(dest).topic, &self.plan, failure);
        }
        self.queues.refresh(now, &self.table, dest);
        reset_idle_breaker(&mut self.table, &self.queues, dest);
    }

    fn settle_outside(&mut self, now: Millis) {
        refused::settle_outside(self, now);
    }

    /// Adopts new partition counts between two batches, so that no batch is placed by two counts.
    fn apply_changes(&mut self, now: Millis) {
        if self.lookups.refresh.has_changes() && self.groups.is_empty() {
            let (lookups, mut cx) = self.lookups(now);
            lookups.apply_changes(&mut cx);
        }
    }

    fn lookups(&mut self, now: Millis) -> (&mut TopicLookups, LookupCtx<'_>) {
        let Producer { lookups, table, queues, log, .. } = self;
        (lookups, LookupCtx { now, table, queues, log })
    }
}
