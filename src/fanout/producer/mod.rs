//! Accumulates the messages of one routed feed into batches and delivers them. The producer does no
//! I/O: the caller supplies messages, time and replies, and sends the requests.
//!
//! ```text
//! bind, route ─▶ add ─▶ close ─▶ next ⇄ answer ─▶ complete
//! ```
//!
//! A destination that fails, is refused or cannot be created keeps its messages in order, while the
//! other destinations continue.

mod acked_tails;
pub(crate) mod exactly_once;
mod notices;
mod places;
mod refresh;
pub(super) mod refused;
pub(crate) mod report;
mod request;
mod tail_check;
#[cfg(test)]
mod tests;
mod topics;
mod window;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use self::acked_tails::{AckedTail, AckedTails, TopicPartition};
pub(crate) use self::acked_tails::{SavedTail, TAIL_CHECK_TOKEN};
use self::exactly_once::ExactlyOnce;
pub use self::notices::Notice;
use self::notices::{MessageLoss, NoticeLog};
use self::places::{Places, Presence};
use self::refused::RefusedRows;
pub use self::refused::Written;
use self::report::DestinationView;
pub(crate) use self::report::{DeliveryObstacle, DeliveryProblem};
use self::request::confirmed_offset;
pub use self::request::{ProducerRequest, Token};
pub(crate) use self::topics::FOLLOWER_PATIENCE;
use self::topics::{LookupCtx, TopicLookups, close_breaker_if_idle};
use self::window::SendWindow;
use super::admission::{Disposition, LetterContent, disposition, disposition_of_unsendable};
use super::destinations::{DestId, Destinations};
use super::failure::{Again, Failure};
use super::group::{Groups, Label};
use super::partition::PartitionRequest;
use super::queues::{PartitionQueues, QueueId, QueueOptions, SendBounds};
use super::route::{BoundRoute, Columns, KeyChoice, RouteError, Router, choose};
use super::transform::TransformBuffers;
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, KeyEncoding, RequireDurable};
use crate::iggy_wire::assemble::{Body, LeftOut};
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::{Reply, TopicInfo};
use crate::status::delivery::{DestinationReport, ProducerCounters, Reason};
use crate::status::outcomes::{MessageOutcome, Outcomes};
use crate::time::{Millis, Now};

/// Collects the messages of one feed into batches, and decides which request to send next.
#[derive(Debug)]
pub struct Producer {
    pub(super) plan: Arc<DeliveryPlan>,
    pub(super) destinations: Destinations,
    pub(crate) router: Router,
    pub(crate) outcomes: Outcomes,
    pub(super) refused_rows: RefusedRows,
    pub(super) open_batch: Groups,
    pub(super) queues: PartitionQueues,
    places: Places,
    topic_lookups: TopicLookups,
    acked_tails: AckedTails,
    /// The state of `exactly_once`, if it is enabled. The feed creates and saves it.
    pub(crate) exactly_once: Option<Box<ExactlyOnce>>,
    notice_log: NoticeLog,
    pub(super) transform_buffers: TransformBuffers,
    /// The topics that the source used before this start, if a TRUNCATE may have to reach them.
    pub(super) earlier_topics: Vec<TopicName>,
    send_window: SendWindow,
    acked_messages: u64,
    acked_bytes: u64,
}

impl Producer {
    pub(crate) fn new(plan: Arc<DeliveryPlan>) -> Producer {
        let routing = &plan.routing;
        let admission = &routing.admission;
        let mut destinations = Destinations::new(admission.max_destinations, routing.breaker);
        let concurrent = admission.max_concurrent_destinations as usize;
        let max_bytes = plan.max_batch_bytes as usize;
        let max_grown_bytes =
            if plan.has_fixed_window { max_bytes } else { plan.max_send_bytes as usize };
        let options = QueueOptions {
            concurrent,
            retry_first: plan.retry_interval,
            retry_longest: plan.max_retry_interval,
            most_together: max_bytes,
            outside: disposition(admission, Reason::PartitionIdOutOfRange),
            by_id: routing.partition_key_encoding == KeyEncoding::PartitionId,
        };
        Producer {
            router: Router::new(plan.clone(), &mut destinations),
            places: Places::new(&destinations),
            destinations,
            open_batch: Groups::new(max_bytes, concurrent == 1).growing_to(max_grown_bytes),
            queues: PartitionQueues::new(options),
            topic_lookups: TopicLookups::new(plan.clone()),
            acked_tails: AckedTails::default(),
            exactly_once: None,
            notice_log: NoticeLog::default(),
            outcomes: Outcomes::default(),
            refused_rows: RefusedRows::default(),
            transform_buffers: TransformBuffers::default(),
            earlier_topics: Vec::new(),
            send_window: SendWindow::default(),
            acked_messages: 0,
            acked_bytes: 0,
            plan,
        }
    }

    /// Begins to look up or create every destination that the plan names.
    pub fn start(&mut self, now: Millis) {
        self.topic_lookups.start_configured_lookups(now, &self.destinations);
    }

    /// Whether the lookups that [`Producer::start`] began have finished or timed out. A destination
    /// that is not ready by then is logged, and looked up again when a message is routed to it.
    pub fn is_warm(&mut self, now: Millis) -> bool {
        let (lookups, mut cx) = self.topic_lookups(now);
        lookups.poll_startup_lookups_done(&mut cx)
    }

    /// Computes the route for the rows of one version of a table. `columns` has each column's name
    /// and whether it is part of the key.
    pub fn bind(
        &mut self,
        schema: &str,
        name: &str,
        columns: &[(&str, bool)],
    ) -> Result<BoundRoute, RouteError> {
        self.router.bind(&mut self.destinations, schema, name, columns)
    }

    /// For each table, the names of the columns that choose its rows' stream, topic or partition.
    /// The source saves them with its position, to notice if one disappears.
    pub fn routed(&self) -> impl Iterator<Item = (&(String, String), Vec<String>)> {
        self.router.routed()
    }

    /// Restores the routing columns that were saved from [`Producer::routed`].
    pub fn remember(&mut self, tables: impl IntoIterator<Item = ((String, String), Vec<String>)>) {
        self.router.remember(tables);
    }

    /// Forgets which routing columns the tables of this schema have had, so that it is no error if
    /// a table lacks one later.
    pub(crate) fn forget_routing_columns(&mut self, schema: &str) {
        self.router.forget_routing_columns(schema);
    }

    /// The fast path of routing. It returns the row's destination and partition if the destination
    /// is admitted, looked up and healthy. On `None`, the caller must use [`Router::admit`].
    #[inline(always)]
    pub fn settled(&self, bound: &BoundRoute, row: &impl Columns) -> Option<(DestId, u32)> {
        self.router.settled(&self.destinations, bound, row)
    }

    /// The partition for a message without a key.
    pub fn any_partition(&self, dest: DestId) -> KeyChoice {
        let entry = self.destinations.at(dest);
        choose(PartitionRequest::Balanced, entry.partitions(), entry.turn)
    }

    /// Adds a message to the open batch. `body` writes its payload and headers, and is the only
    /// source of an error.
    #[inline(always)] // per row, like `Groups::add`
    pub fn add<E>(&mut self, label: Label, body: impl Body<E>) -> Result<Written, E> {
        match self.open_batch.add(label, self.destinations.at(label.dest).most_record, body) {
            Ok(()) => Ok(Written::Added),
            Err(LeftOut::TooLarge(size)) => Ok(self.refuse(label.dest, label.choice, size)),
            Err(LeftOut::Declined(why)) => Err(why),
        }
    }

    /// Applies the admission policy to a message of at least `size` bytes that exceeds the frame
    /// limit.
    #[cold]
    pub fn refuse(&mut self, dest: DestId, choice: KeyChoice, size: usize) -> Written {
        let most_record = self.destinations.at(dest).most_record;
        self.router.reject(Reason::TooLarge);
        let entry = self.destinations.at_mut(dest);
        // Status shows the first row that is held for this destination together with the latest
        // error. If a row is held already, keep the error that belongs to it.
        if entry.kept.is_empty() {
            entry
                .set_last_error(&format!("a message of {size} bytes, a frame takes {most_record}"));
        }
        match disposition_of_unsendable(&self.plan, LetterContent::KeyOnly) {
            Disposition::Drop => Written::Dropped,
            Disposition::Keep => {
                self.open_batch.stone(dest, choice, Reason::TooLarge);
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
    pub(crate) fn refuse_oversized_unrouted(&mut self) -> (Disposition, Option<DestId>) {
        self.router.reject(Reason::TooLarge);
        let disposition = disposition_of_unsendable(&self.plan, LetterContent::KeyOnly);
        (disposition, self.router.dead_letter().filter(|_| disposition == Disposition::DeadLetter))
    }

    /// The number of messages in the open batch.
    pub fn open_messages(&self) -> u64 {
        self.open_batch.messages()
    }

    /// The size of the open batch, in bytes.
    #[inline]
    pub fn open_bytes(&self) -> usize {
        self.open_batch.bytes()
    }

    /// Whether the open batch has reached `max_batch_bytes` and should be closed.
    pub fn is_full(&self) -> bool {
        self.open_batch.is_full()
    }

    /// Closes the open batch, which may be empty, and queues its message groups. Returns its
    /// number, counted from 0.
    pub fn close(&mut self, now: Millis) -> u64 {
        let groups = self.open_batch.close_batch();
        let mut touched: Vec<DestId> = groups.iter().map(|group| group.dest).collect();
        touched.sort();
        touched.dedup();
        let batch = self.queues.submit_batch(now, &self.destinations, groups);
        for dest in touched {
            self.destinations.count_toward_limit(dest);
            let entry = self.destinations.at_mut(dest);
            entry.turn = entry.turn.wrapping_add(1);
            self.places.handle_message(dest, entry);
            if entry.is_live() && entry.facts.is_none() {
                self.topic_lookups.schedule_lookup(dest);
            }
        }
        self.apply_partition_count_changes(now);
        self.handle_out_of_range_messages(now);
        self.reassign_places(now);
        batch
    }

    /// Schedules the periodic lookups of the known topics, and with them the postponed checks for
    /// lost messages.
    pub(crate) fn handle_timeout(&mut self, now: Millis) {
        if self.topic_lookups.periodic_refresh.handle_timeout(now, &self.destinations) {
            self.acked_tails.resume_postponed_checks();
            self.schedule_probes();
        }
        self.reassign_places(now);
    }

    /// Handles an outage of the destination cluster. The outage explains the lost connections, so
    /// they no longer count as evidence that the sends were too large.
    pub(crate) fn handle_outage(&mut self) {
        self.queues.handle_outage();
    }

    /// Records that a connection to the destination was lost, which may mean that the server
    /// crashed.
    pub(crate) fn handle_disconnect(&mut self) {
        self.acked_tails.handle_interruption();
        self.topic_lookups.seen_since_disconnect.clear();
        self.exactly_once.iter_mut().for_each(|exactly_once| exactly_once.handle_disconnect());
    }

    /// The queue of the partition that is being polled to check for lost messages, if any.
    pub(crate) fn queue_under_tail_check(&self) -> Option<QueueId> {
        self.acked_tails.tail_under_check()?.queue
    }

    /// Tells the creation of topics whether the destination has several nodes.
    pub(crate) fn set_has_followers(&mut self, has_followers: bool) {
        self.topic_lookups.has_followers = has_followers;
    }

    /// Keeps a check for lost messages from taking a lagging follower for a loss.
    pub(crate) fn allow_for_followers(&mut self, has_followers: impl FnOnce() -> bool) {
        self.acked_tails.allow_for_followers(has_followers);
    }

    /// The size of the send that the outstanding check for lost messages looks for, or 0.
    pub(crate) fn bytes_under_tail_check(&self) -> u64 {
        self.acked_tails.tail_under_check().map_or(0, |tail| tail.send_bytes)
    }

    /// The last ack of each partition, for the state file.
    pub(crate) fn tails_to_save(&self, now: Now, includes_durable_topics: bool) -> Vec<SavedTail> {
        self.acked_tails.to_saved(now, includes_durable_topics)
    }

    /// Schedules a check that the destination still has what it acked in an earlier run. `topics`
    /// has the creation time of each topic of that run.
    pub(crate) fn restore_tails(
        &mut self,
        now: Now,
        saved: &[SavedTail],
        topics: &BTreeMap<TopicName, u64>,
    ) {
        self.acked_tails.restore(now, saved, topics);
        if self.plan.has_tables {
            self.earlier_topics = topics.keys().cloned().collect();
        }
    }

    /// The destinations that ack messages before they are on disk, unless the operator has accepted
    /// that with `require_durable = "off"`.
    pub(crate) fn topics_acking_from_memory(&self) -> Vec<TopicName> {
        let is_wanted = self.plan.require_durable != RequireDurable::Off;
        let entries = self.destinations.all().map(|(_, entry)| entry);
        let volatile = entries.filter(|entry| is_wanted && entry.acks_from_memory());
        volatile.map(|entry| entry.topic.clone()).collect()
    }

    /// Describes, for status, the reduced size limit of sends, if the destination has closed
    /// connections on larger ones.
    pub(crate) fn describe_send_limit(&self, now: Millis) -> Option<String> {
        self.queues.send_size_limit().detail(now)
    }

    /// Describes, for status, a message that cannot be delivered because the destination closes the
    /// connection whenever it is sent.
    pub(crate) fn describe_refused_message(&self) -> Option<String> {
        self.queues.describe_refused_message(&self.destinations)
    }

    /// The next request that is due. Call this only when a connection is available.
    pub fn next(&mut self, now: Millis) -> Option<ProducerRequest> {
        self.handle_out_of_range_messages(now);
        if !self.queues.is_draining()
            && let Some(request) = self.acked_tails.poll_request().or_else(|| self.poll_probe())
        {
            return Some(request);
        }
        let Producer { topic_lookups, destinations, queues, notice_log, exactly_once, .. } = self;
        let cx = &mut LookupCtx { now, destinations, queues, notice_log };
        topic_lookups.poll_request(cx).or_else(|| match exactly_once {
            Some(exactly_once) => {
                let request = exactly_once.poll_request(cx, &mut topic_lookups.periodic_refresh);
                for dest in exactly_once.take_destinations_with_skips() {
                    topic_lookups.handle_delivery(dest, cx.destinations.at_mut(dest));
                }
                request
            }
            None => Some(ProducerRequest::from_send(
                cx.queues.next(now, cx.destinations)?,
                cx.destinations,
            )),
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
        if token == TAIL_CHECK_TOKEN {
            if let Some(loss) = self.acked_tails.handle_reply(now, answer, &mut self.notice_log) {
                self.notice_log.record_message_loss(now, &mut self.destinations, loss);
            }
            return;
        }
        if self.handle_probe(now, token, &answer) {
            return self.reassign_places(now);
        }
        if let (Token::Ensure(dest), Ok(Reply::Topic(info))) = (token, &answer) {
            self.handle_lookup(now, dest, info.as_ref());
        }
        let Producer { topic_lookups, destinations, queues, notice_log, exactly_once, .. } = self;
        let cx = &mut LookupCtx { now, destinations, queues, notice_log };
        let tokens = &mut topic_lookups.periodic_refresh;
        if exactly_once
            .as_mut()
            .is_some_and(|exactly_once| exactly_once.handle_reply(cx, tokens, token, &answer))
        {
            return;
        }
        match token {
            Token::Ensure(dest) => {
                let (lookups, mut cx) = self.topic_lookups(now);
                if lookups.handle_reply(&mut cx, dest, answer, rng) {
                    self.open_batch.split(dest);
                    self.handle_out_of_range_messages(now);
                    close_breaker_if_idle(&mut self.destinations, &self.queues, dest);
                }
                self.apply_partition_count_changes(now);
                self.reassign_places(now);
            }
            Token::Send(queue) => match confirmed_offset(answer) {
                Ok(offset) => self.handle_ack(now, queue, offset),
                Err(failure) => self.handle_send_failure(now, queue, &failure, rng),
            },
        }
    }

    /// The number of the oldest incomplete batch. Every batch below it is acked, dropped or
    /// abandoned.
    pub fn complete(&self) -> u64 {
        self.queues.complete()
    }

    /// The batch number below which all messages for this destination are delivered.
    pub(crate) fn first_undelivered_batch(&self, dest: DestId) -> u64 {
        self.queues.delivered_below(dest)
    }

    /// Whether `require_durable` refuses this destination's topic.
    pub(crate) fn refuses_as_volatile(&self, dest: DestId) -> bool {
        self.destinations.get(dest).is_some_and(|entry| entry.is_volatile)
    }

    /// The number of batches closed so far, which is also the number of the open batch.
    pub fn batches(&self) -> u64 {
        self.queues.batches()
    }

    /// Whether any of these batches is incomplete.
    pub fn holds(&self, batches: Range<u64>) -> bool {
        self.queues.holds(batches)
    }

    /// A topic and its creation time in microseconds, which together identify the destination
    /// cluster. The topic is that of the queue with this number, or else any topic that has been
    /// looked up.
    pub fn identity(&self, queue: Option<u32>) -> Option<(TopicName, u64)> {
        let of = |dest| {
            let entry = self.destinations.at(dest);
            entry.created_at.map(|created_at| (entry.topic.clone(), created_at))
        };
        match queue.and_then(|queue| self.queues.dest(queue)) {
            Some(dest) => of(dest),
            None => self.destinations.all().find_map(|(dest, _)| of(dest)),
        }
    }

    /// The number of messages acked so far, and the size of their records in bytes.
    pub fn acked_so_far(&self) -> (u64, u64) {
        (self.acked_messages, self.acked_bytes)
    }

    /// Bytes held by the open batch, the queues and the outstanding sends.
    pub fn bytes(&self) -> usize {
        self.open_batch.room() + self.queues.bytes()
    }

    /// The bytes of all messages that are not acked yet.
    pub fn pending_bytes(&self) -> usize {
        self.open_batch.bytes() + self.queues.bytes()
    }

    /// Keeps the description of a row in the open batch that is held for an operator, so that
    /// status can name it. Only the first such row of each batch and destination is kept.
    pub fn name_kept(&mut self, dest: DestId, row: impl FnOnce() -> String) {
        self.forget_released_rows(dest);
        let batch = self.queues.batches();
        let kept = &mut self.destinations.at_mut(dest).kept;
        if kept.back().is_none_or(|(last, _)| *last != batch) {
            kept.push_back((batch, row().into()));
        }
    }

    /// Forgets the descriptions of rows that are no longer held.
    fn forget_released_rows(&mut self, dest: DestId) {
        let complete = self.queues.complete();
        let kept = &mut self.destinations.at_mut(dest).kept;
        while kept.pop_front_if(|(batch, _)| *batch < complete).is_some() {}
    }

    /// Releases spare buffers.
    pub fn trim(&mut self) {
        self.open_batch.trim();
    }

    /// The number of batches with a send outstanding.
    pub fn in_flight(&self) -> usize {
        self.queues.in_flight()
    }

    pub(crate) fn set_send_bounds(&mut self, bounds: SendBounds) {
        self.queues.send_bounds = bounds;
    }

    /// The number of queues that could send now, counted up to `most`.
    pub(crate) fn ready_queue_count(&self, most: usize) -> usize {
        self.queues.ready_queue_count(most)
    }

    /// Adapts the send window to the feed's free memory, unless the configuration fixes it.
    pub(crate) fn update_send_window(&mut self, now: Millis, free_bytes: u64) {
        if !self.plan.has_fixed_window {
            self.send_window.update(now, self.pending_bytes() as u64, free_bytes);
        }
    }

    /// Whether the most batches have a send outstanding.
    pub(crate) fn is_send_window_full(&self) -> bool {
        !self.send_window.is_wide() && self.in_flight() >= self.plan.max_in_flight_batches as usize
    }

    /// Whether the most bytes wait for their acks.
    pub(crate) fn has_filled_send_window(&self) -> bool {
        !self.send_window.is_wide() && self.pending_bytes() as u64 >= self.plan.window_bytes()
    }

    /// How many batches keep the destination busy. In a wide window they count only by their
    /// bytes, because any number of them may be sent.
    pub(crate) fn busy_batches(&self) -> usize {
        match self.queues.outstanding() {
            0 => 0,
            _ if !self.send_window.is_wide() => self.in_flight(),
            _ => self.queues.bytes().div_ceil(self.plan.max_batch_bytes as usize),
        }
    }

    /// The number of sends and topic lookups that await a reply.
    pub fn outstanding(&self) -> usize {
        self.queues.outstanding() + self.topic_lookups.outstanding_count()
    }

    /// Whether the producer holds no message, open or queued.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.open_batch.is_empty()
    }

    /// Whether some healthy destination has nothing to send, so that new rows could still be
    /// delivered. With `max_concurrent_destinations = 1` it is false while any row waits, because
    /// no new row could overtake that one.
    pub fn has_idle(&self) -> bool {
        if self.queues.is_ordered() && !self.queues.is_empty() {
            return false;
        }
        let dead_letter = self.router.dead_letter();
        self.destinations.all().any(|(dest, entry)| {
            let takes = entry.is_live() && entry.facts.is_some() && !entry.breaker.is_open();
            takes && Some(dest) != dead_letter && !self.queues.owes(&self.destinations, dest)
        })
    }

    /// The time at which a retry delay ends, and [`Producer::next`] should be called again.
    pub fn wake_at(&self) -> Option<Millis> {
        let lookups = self.topic_lookups.next_timeout(&self.destinations, &self.queues);
        lookups.into_iter().chain(self.queues.wake_at()).chain(self.places.next_timeout()).min()
    }

    /// Begins an orderly stop. Batches that are partly sent are finished, because a restart would
    /// repeat their acked part. No other batch is begun, and no send starts from `until` on.
    pub fn drain(&mut self, until: Millis) {
        self.queues.drain(until);
    }

    /// Whether an orderly stop has a batch left that it can finish. The batch may be waiting for a
    /// topic, a retry or a connection, with no request outstanding.
    pub(crate) fn has_batches_to_finish(&self, now: Millis) -> bool {
        self.queues.has_batches_to_finish(now, &self.destinations)
    }

    /// Whether a batch has begun to be sent, but is not fully acked. A restart reads that whole
    /// batch again, so the messages that have already arrived would be duplicated.
    pub fn is_half_done(&self) -> bool {
        self.queues.is_half_done()
    }

    /// Whether a restart may repeat messages even after an orderly stop. The source's position
    /// stays before a held message, while later ones for other destinations are delivered.
    pub(crate) fn restart_may_repeat(&self) -> bool {
        let can_overtake = self.is_half_done() || !self.queues.is_ordered();
        // A request is answered when it is delivered, and is not read again.
        if self.exactly_once.is_some() || self.plan.has_forms || !can_overtake {
            return false;
        }
        let mut views = DestinationView::for_all_destinations(&self.destinations, &self.queues);
        !self.queues.is_empty() && views.any(|view| view.obstacle().is_some())
    }

    /// Gives up delivering every closed batch up to and including the number `through`, and
    /// discards their queued messages.
    pub fn abandon(&mut self, now: Millis, through: u64) {
        self.queues.abandon(now, &self.destinations, through);
        for dest in self.destinations.all().map(|(dest, _)| dest).collect::<Vec<_>>() {
            close_breaker_if_idle(&mut self.destinations, &self.queues, dest);
            self.forget_released_rows(dest);
        }
    }

    /// Detects topics that were recreated while the daemon was stopped. `saved` has the creation
    /// times in the state file. Returns whether a save is needed, because those have changed or
    /// because a saved ack has been purged.
    pub(crate) fn update_saved_topics(
        &mut self,
        now: Millis,
        saved: &mut BTreeMap<TopicName, u64>,
    ) -> bool {
        let (lookups, mut cx) = self.topic_lookups(now);
        let has_differed = lookups.detect_recreated_topics(&mut cx, saved);
        std::mem::take(&mut self.acked_tails.needs_save) || has_differed
    }

    /// The topics that the next [`Producer::update_saved_topics`] compares, with their creation
    /// times.
    pub(crate) fn unchecked_topics(&self) -> Vec<(TopicName, u64)> {
        let entries = self.topic_lookups.unchecked_topics().map(|dest| self.destinations.at(dest));
        entries.filter_map(|entry| Some((entry.topic.clone(), entry.created_at?))).collect()
    }

    /// Whether the latest request for this destination creates its stream.
    pub(crate) fn is_creating_stream(&self, dest: DestId) -> bool {
        self.destinations.at(dest).ensure.creates_stream()
    }

    /// The state of every destination.
    pub fn destinations(&self) -> Vec<DestinationReport> {
        DestinationView::for_all_destinations(&self.destinations, &self.queues)
            .map(DestinationView::status_report)
            .collect()
    }

    /// Totals for metrics.
    pub fn counters(&self) -> ProducerCounters {
        let records = || self.destinations.all().map(|(_, entry)| entry);
        ProducerCounters {
            routed: self.acked_messages,
            destinations: self.destinations.live(),
            circuits_open: records().map(|entry| u32::from(entry.breaker.is_open())).sum(),
            rejected: *self.router.counters(),
            created: self.topic_lookups.topic_creation_latency().clone(),
            lost_tails: self.notice_log.loss_count,
        }
    }

    /// The problems that hold messages up, starting with the destination of the oldest batch. A
    /// loss of acked messages precedes them for the duration of `degraded_after`.
    pub(crate) fn delivery_problems(&self, now: Millis) -> Vec<DeliveryProblem> {
        let pinned = self.queues.pinned_by();
        let mut errors = Vec::new();
        for view in DestinationView::for_all_destinations(&self.destinations, &self.queues) {
            let Some(error) = view.problem_for_status() else { continue };
            errors.insert(if pinned == Some(view.dest) { 0 } else { errors.len() }, error);
        }
        let losses = self.notice_log.latest_losses.iter();
        let recent = losses.filter(|(_, (at, _))| now.since(*at) < self.plan.degraded_after);
        let recent = recent.map(|(topic, (_, text))| DeliveryProblem {
            obstacle: DeliveryObstacle::LostTail,
            topic: topic.clone(),
            detail: text.clone(),
        });
        recent.chain(errors).chain(self.acked_tails.missing_messages(now)).collect()
    }

    /// Whether the latest error of `topic` means that the Iggy user lacks a permission.
    pub(crate) fn is_permission_denied(&self, topic: &TopicName) -> bool {
        self.destinations
            .all()
            .any(|(_, entry)| entry.is_permission_denied() && entry.topic == *topic)
    }

    /// The destination that the oldest incomplete batch waits for.
    pub fn pinned_by(&self) -> Option<&TopicName> {
        self.queues.pinned_by().map(|dest| &self.destinations.at(dest).topic)
    }

    /// Logs a warning for the operator, unless the same text was logged before.
    pub fn tell(&mut self, text: String) {
        self.notice_log.log_remark_once(text);
    }

    /// The notices logged since the last call. A loss among them is added to the outcomes.
    pub fn take_notices(&mut self) -> Vec<Notice> {
        while let Some(MessageLoss { messages, text, .. }) = self.notice_log.uncounted_losses.pop()
        {
            self.outcomes.record((MessageOutcome::Lost, MessageLoss::REASON), messages, || text);
        }
        self.notice_log.take_pending()
    }

    /// Compares the result of a lookup, whatever its purpose, with what the topic has acked. If the
    /// known topic is gone, its acks and its metadata are forgotten.
    fn handle_lookup(&mut self, now: Millis, dest: DestId, info: Option<&TopicInfo>) {
        let topic = &self.destinations.at(dest).topic;
        let has_new_acks = info.is_some_and(|it| self.acked_tails.handle_lookup(now, topic, it));
        let found = info.map(|info| info.created_at);
        let (lookups, mut cx) = self.topic_lookups(now);
        let is_gone = lookups.handle_creation_time(&mut cx, dest, found, has_new_acks);
        let presence = match (found, is_gone) {
            (Some(_), _) => Presence::Found,
            (None, true) => Presence::Deleted,
            (None, false) => Presence::Missing,
        };
        self.handle_presence(now, dest, presence);
        if !is_gone {
            return;
        }
        self.acked_tails.forget_deleted_topic(&self.destinations.at(dest).topic, found);
        self.queues.forget_offsets(dest);
        // The lookup would create a missing topic, which only a message may cause.
        if found.is_some() || self.queues.waits_for(dest) {
            self.topic_lookups.schedule_lookup(dest);
        }
        self.forget_metadata(now, dest);
    }

    /// Holds the messages of a destination until its topic has been looked up again.
    fn forget_metadata(&mut self, now: Millis, dest: DestId) {
        self.destinations.at_mut(dest).facts = None;
        self.open_batch.split(dest);
        self.queues.refresh(now, &self.destinations, dest);
    }

    fn handle_ack(&mut self, now: Millis, queue: QueueId, offset: u64) {
        let first_id = self.queues.first_outstanding_id(queue).unwrap_or(0);
        let Some(acked) = self.queues.acked(now, &mut self.destinations, queue, offset) else {
            return;
        };
        self.acked_messages += acked.messages;
        self.acked_bytes += acked.bytes;
        self.send_window.handle_ack(now, acked.bytes);
        let entry = self.destinations.at_mut(acked.dest);
        entry.counters.messages += acked.messages;
        entry.counters.bytes += acked.bytes;
        entry.counters.sends += 1;
        self.topic_lookups.handle_delivery(acked.dest, entry);
        let place = TopicPartition { topic: entry.topic.clone(), partition: acked.partition };
        let tail = AckedTail {
            topic_created_at: entry.created_at.unwrap_or(0),
            first_offset: offset,
            first_id,
            last_offset: offset.saturating_add(acked.messages.saturating_sub(1)),
            send_bytes: acked.bytes,
            queue: Some(queue),
            acked_at: now,
            earlier_age: Duration::ZERO,
            acks_from_memory: entry.acks_from_memory(),
            interruptions: self.acked_tails.interruptions,
            interruptions_when_seen: self.acked_tails.interruptions,
        };
        let expected_offset = acked.lost_tail.map(|(expected, _)| expected);
        let loss = self.acked_tails.handle_ack(place, tail, expected_offset, &mut self.notice_log);
        if let Some(loss) = loss {
            self.notice_log.record_message_loss(now, &mut self.destinations, loss);
        }
        if std::mem::take(&mut self.acked_tails.needs_lookup) {
            self.topic_lookups.periodic_refresh.look_up_now(acked.dest);
        }
        if acked.closed {
            let topic = &self.destinations.at(acked.dest).topic;
            self.notice_log.push(Notice::Done(format!("{topic:#} takes messages again")));
        }
        if let Some((is_warning, text)) = self.queues.take_send_limit_log_line() {
            self.notice_log.push(if is_warning {
                Notice::Remark(text)
            } else {
                Notice::Done(text)
            });
        }
        if let Some(buffer) = acked.buffer {
            self.open_batch.recycle(buffer);
        }
    }

    fn handle_send_failure(
        &mut self,
        now: Millis,
        queue: QueueId,
        failure: &Failure,
        rng: &mut fastrand::Rng,
    ) {
        let Some((dest, opened)) =
            self.queues.failed(now, &mut self.destinations, queue, failure, rng)
        else {
            return;
        };
        let entry = self.destinations.at_mut(dest);
        // A lost connection is counted once by the feed, and not for each send on it.
        if *failure != Failure::Lost {
            let text = failure.describe(Right::Send, &entry.topic);
            entry.count_failure(&text, failure.is_denied());
        }
        if failure.again() == Again::Looked {
            self.topic_lookups.schedule_lookup(dest);
            self.forget_metadata(now, dest);
        }
        if opened {
            let topic = &self.destinations.at(dest).topic;
            self.notice_log.log_breaker_opened(topic, &self.plan, failure);
        }
        self.queues.refresh(now, &self.destinations, dest);
        close_breaker_if_idle(&mut self.destinations, &self.queues, dest);
    }

    fn handle_out_of_range_messages(&mut self, now: Millis) {
        refused::handle_out_of_range_messages(self, now);
    }

    /// Adopts changed partition counts. It does so only while the open batch is empty, so that no
    /// batch is partitioned by two different counts.
    fn apply_partition_count_changes(&mut self, now: Millis) {
        if self.topic_lookups.periodic_refresh.has_resized_topics() && self.open_batch.is_empty() {
            let (lookups, mut cx) = self.topic_lookups(now);
            lookups.apply_partition_count_changes(&mut cx);
        }
    }

    fn topic_lookups(&mut self, now: Millis) -> (&mut TopicLookups, LookupCtx<'_>) {
        let Producer { topic_lookups: lookups, destinations, queues, notice_log: log, .. } = self;
        (lookups, LookupCtx { now, destinations, queues, notice_log: log })
    }
}
