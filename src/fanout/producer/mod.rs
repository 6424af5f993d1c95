//! The way out of one capture feed: from a row to acked batches. Pure; the caller brings rows,
//! time, the answers of the destination cluster, and takes the requests to send.
//!
//! ```text
//! bind, route ─▶ add ─▶ close ─▶ next ⇄ answer ─▶ complete
//! ```
//!
//! Topics are looked up or made when a batch for them is closed (A5), those that the plan names
//! at the start. A destination that fails, is refused or cannot be made keeps what is meant for
//! it in order; the others go on.

mod snapshot;
#[cfg(test)]
mod tests;
mod topics;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

pub use self::snapshot::{
    DestinationError, DestinationSnapshot, Latency, Notice, ProducerCounters,
};
use super::admission::{Disposition, Reason, dead_letter_headers, disposition};
use super::breaker::Permit;
use super::destinations::{DestId, Destinations};
use super::ensure::Recipe;
use super::failure::{Again, Failure};
use super::group::{Groups, Label};
use super::partition::PartitionRequest;
use super::queues::{Outside, PartitionQueues, QueueId, QueueOptions};
use super::route::{BoundRoute, Columns, KeyChoice, RouteError, Routed, Router, choose};
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, KeyEncoding};
use crate::iggy_wire::assemble::{Body, LeftOut, copy_of};
use crate::iggy_wire::{BatchBuilder, Reply, Request, SendTo};
use crate::time::Millis;

/// Comes back with the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Token {
    /// A destination's look-up or creation.
    Ensure(DestId),
    /// A send.
    Send(QueueId),
}

/// A request to make.
#[derive(Clone, Debug)]
pub struct ProducerRequest {
    /// Whose answer it is.
    pub token: Token,
    /// What.
    pub request: Request,
    /// Its destination failed lately: a silence would cost what shares the connection.
    pub suspect: bool,
}

/// What came of a row that was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// It is in the batch.
    Added,
    /// It fits no frame and is kept: the partition of this destination stops here.
    Held(DestId),
    /// It fits no frame and was dropped.
    Dropped,
    /// It fits no frame, with so many bytes or more: a letter about it goes to this destination.
    DeadLetter(DestId, usize),
}

/// A destination to look at.
#[derive(Clone, Copy, Debug, Default)]
struct Wanted {
    not_before: Millis,
    failures: u32,
    asked: bool,
}

/// The way out of one feed.
#[derive(Debug)]
pub struct Producer {
    plan: Arc<DeliveryPlan>,
    table: Destinations,
    router: Router,
    groups: Groups,
    lanes: PartitionQueues,
    catalogue: Option<BTreeSet<String>>,
    wanted: BTreeMap<DestId, Wanted>,
    warm_until: Option<Millis>,
    notices: Vec<Notice>,
    told: BTreeSet<String>,
    created: Latency,
    routed: u64,
    routed_bytes: u64,
    lost_tails: BTreeMap<DestId, Millis>,
    /// Topics whose identity is news, and whether they were seen for the first time.
    met: Vec<(DestId, bool)>,
}

impl Producer {
    /// Nothing is known yet.
    pub(crate) fn with_plan(plan: Arc<DeliveryPlan>) -> Producer {
        let routing = &plan.routing;
        let admission = &routing.admission;
        let whole = |number: u32| usize::try_from(number).unwrap_or(usize::MAX);
        let mut table = Destinations::new(admission.max_destinations, routing.breaker);
        let concurrent = whole(admission.max_concurrent_destinations);
        let most_bytes = whole(plan.max_batch_bytes);
        let settings = QueueOptions {
            concurrent,
            retry_first: plan.retry_interval,
            retry_longest: plan.max_retry_interval,
            most_together: most_bytes,
            outside: disposition(admission, Reason::PartitionIdOutOfRange),
            by_id: routing.partition_key_encoding == KeyEncoding::PartitionId,
        };
        Producer {
            router: Router::with_plan(plan.clone(), &mut table),
            table,
            groups: Groups::new(most_bytes, concurrent == 1),
            lanes: PartitionQueues::new(settings),
            catalogue: None,
            wanted: BTreeMap::new(),
            warm_until: None,
            notices: Vec::new(),
            told: BTreeSet::new(),
            created: Latency::default(),
            routed: 0,
            routed_bytes: 0,
            lost_tails: BTreeMap::new(),
            met: Vec::new(),
            plan,
        }
    }

    /// Begins to look up or make every destination that the plan names.
    pub fn start(&mut self, now: Millis) {
        self.warm_until = Some(now + self.plan.routing.startup_prewarm_deadline);
        for name in self.plan.clone().routing.literals() {
            if let Some(dest) = self.table.find(name.stream.as_bytes(), name.topic.as_bytes()) {
                self.wanted.entry(dest).or_default();
            }
        }
    }

    /// The destinations that the plan names were all looked at, or their time is over: what did
    /// not work is told, and tried again when something is sent there.
    pub fn is_warm(&mut self, now: Millis) -> bool {
        let Some(until) = self.warm_until else { return true };
        if !self.wanted.is_empty() && now < until {
            return false;
        }
        self.warm_until = None;
        for dest in self.wanted.keys().copied().collect::<Vec<_>>() {
            let record = self.table.at(dest);
            let why = record.last_error.as_deref().unwrap_or("no answer yet");
            let text = format!("{} was not ready in time: {why}", record.topic);
            self.notices.push(Notice::Unusual(text));
            if !self.lanes.waits_for(dest) && !self.wanted[&dest].asked {
                self.wanted.remove(&dest);
                self.start_over(dest);
            }
        }
        true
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

    /// The routing columns of each table: what is known from before is told by
    /// [`Producer::remember`], what is known now is to be saved with the position.
    pub fn routed(&self) -> impl Iterator<Item = (&(String, String), Vec<String>)> {
        self.router.routed()
    }

    /// See [`Producer::routed`].
    pub fn remember(&mut self, tables: impl IntoIterator<Item = ((String, String), Vec<String>)>) {
        self.router.remember(tables);
    }

    /// Where a row goes. What is not dropped is then added.
    pub fn route(&mut self, bound: &BoundRoute, row: &impl Columns) -> Routed {
        self.router.route(&mut self.table, bound, row)
    }

    /// See [`Router::settled`].
    #[inline(always)]
    pub fn settled(&self, bound: &BoundRoute, row: &impl Columns) -> Option<(DestId, u32)> {
        self.router.settled(&self.table, bound, row)
    }

    /// Where a message without a key goes.
    pub fn any_partition(&self, dest: DestId) -> KeyChoice {
        let record = self.table.at(dest);
        choose(PartitionRequest::Balanced, record.partitions(), record.turn)
    }

    /// Adds a message to the batch under construction; an error is that of its `body`.
    #[inline(always)] // like that of the groups
    pub fn add<E>(&mut self, label: Label, body: impl Body<E>) -> Result<Written, E> {
        match self.groups.add(label, self.table.at(label.dest).most_record, body) {
            Ok(()) => Ok(Written::Added),
            Err(LeftOut::TooLarge(size)) => Ok(self.refuse(label.dest, label.choice, size)),
            Err(LeftOut::Declined(why)) => Err(why),
        }
    }

    /// The user headers of a dead letter: why it is one, and where its row was meant to go.
    pub fn dead_letter_headers(
        &self,
        bound: &BoundRoute,
        row: &impl Columns,
        reason: Reason,
    ) -> Vec<u8> {
        let (stream, topic) = self.router.meant(bound, row);
        let mut headers = Vec::new();
        dead_letter_headers(&mut headers, reason, stream, topic);
        headers
    }

    /// Instead of [`Producer::add`]: the message would have this many bytes or more.
    #[cold]
    pub fn refuse(&mut self, dest: DestId, choice: KeyChoice, size: usize) -> Written {
        let most_record = self.table.at(dest).most_record;
        self.router.reject(Reason::TooLarge);
        let record = self.table.at_mut(dest);
        // What is said is about the row that is named.
        if record.kept.is_empty() {
            let error = format!("a message of {size} bytes, a frame takes {most_record}");
            record.last_error = Some(error.into());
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

    /// Messages in the batch under construction.
    pub fn open_messages(&self) -> u64 {
        self.groups.messages()
    }

    /// Bytes of them.
    #[inline]
    pub fn open_bytes(&self) -> usize {
        self.groups.bytes()
    }

    /// The batch under construction should be closed.
    pub fn is_full(&self) -> bool {
        self.groups.is_full()
    }

    /// Closes the batch, which may be empty: returns its number, counted from 0.
    pub fn close(&mut self, now: Millis) -> u64 {
        let groups = self.groups.close();
        let mut touched: Vec<DestId> = groups.iter().map(|group| group.dest).collect();
        touched.sort();
        touched.dedup();
        let batch = self.lanes.submit(now, &self.table, groups);
        for dest in touched {
            let record = self.table.at_mut(dest);
            record.turn = record.turn.wrapping_add(1);
            if record.is_live() && record.facts.is_none() {
                self.wanted.entry(dest).or_default();
            }
        }
        self.settle_outside(now);
        batch
    }

    /// The next request, if there is one to make now. To be called only with a connection.
    pub fn next(&mut self, now: Millis) -> Option<ProducerRequest> {
        self.settle_outside(now);
        self.next_ensure(now).or_else(|| {
            let send = self.lanes.next(now, &mut self.table)?;
            let topic = &self.table.at(send.dest).topic;
            let request = Request::Send {
                stream: topic.stream.clone(),
                topic: topic.topic.clone(),
                to: SendTo::Partition(send.partition),
                record: send.relay,
            };
            Some(ProducerRequest { token: Token::Send(send.lane), request, suspect: send.suspect })
        })
    }

    /// The end of a request of [`Producer::next`].
    pub fn answer(
        &mut self,
        now: Millis,
        token: Token,
        answer: Result<Reply, Failure>,
        rng: &mut fastrand::Rng,
    ) {
        match (token, answer) {
            (Token::Ensure(dest), answer) => self.ensured(now, dest, answer, rng),
            (Token::Send(lane), Ok(Reply::Sent { base_offset: Some(offset) })) => {
                self.acked(now, lane, offset);
            }
            (Token::Send(lane), Ok(Reply::Sent { base_offset: None })) => {
                let failure = Failure::Malformed("an empty confirmation".to_owned());
                self.failed(now, lane, &failure, rng);
            }
            (Token::Send(lane), Ok(_)) => {
                let failure = Failure::Malformed("another kind of reply".to_owned());
                self.failed(now, lane, &failure, rng);
            }
            (Token::Send(lane), Err(failure)) => self.failed(now, lane, &failure, rng),
        }
    }

    /// Every batch below this number is acked, dropped or given up (A8).
    pub fn complete(&self) -> u64 {
        self.lanes.complete()
    }

    /// Batches closed so far: the number of the next one.
    pub fn batches(&self) -> u64 {
        self.lanes.batches()
    }

    /// Whether something of these batches is held.
    pub fn holds(&self, batches: Range<u64>) -> bool {
        self.lanes.holds(batches)
    }

    /// A topic that was seen, and when it was created, µs: the one this lane sends to if it is
    /// named, else any. Who shows the same is of the same cluster.
    pub fn identity(&self, lane: Option<u32>) -> Option<(TopicName, u64)> {
        let of = |dest| {
            let record = self.table.at(dest);
            record.created_at.map(|created_at| (record.topic.clone(), created_at))
        };
        match lane.and_then(|lane| self.lanes.dest(lane)) {
            Some(dest) => of(dest),
            None => self.table.all().find_map(|(dest, _)| of(dest)),
        }
    }

    /// Messages that were acked, and the bytes of their records.
    pub fn acked_so_far(&self) -> (u64, u64) {
        (self.routed, self.routed_bytes)
    }

    /// Bytes held: the batch under construction, what waits and what is on its way.
    pub fn bytes(&self) -> usize {
        self.groups.room() + self.lanes.bytes()
    }

    /// Bytes of messages that are not acked.
    pub fn pending_bytes(&self) -> usize {
        self.groups.bytes() + self.lanes.bytes()
    }

    /// Says which row of the batch under construction a destination keeps until somebody decides:
    /// the first one is remembered.
    pub fn name_kept(&mut self, dest: DestId, row: impl FnOnce() -> String) {
        self.forget_kept(dest);
        let (batch, kept) = (self.lanes.batches(), &mut self.table.at_mut(dest).kept);
        if kept.back().is_none_or(|(last, _)| *last != batch) {
            kept.push_back((batch, row().into()));
        }
    }

    /// Forgets the names of rows that wait no longer.
    fn forget_kept(&mut self, dest: DestId) {
        let complete = self.lanes.complete();
        let kept = &mut self.table.at_mut(dest).kept;
        while kept.pop_front_if(|(batch, _)| *batch < complete).is_some() {}
    }

    /// Lets go of buffers that hold nothing.
    pub fn trim(&mut self) {
        self.groups.trim();
    }

    /// Batches with a send outstanding (C2).
    pub fn in_flight(&self) -> usize {
        self.lanes.in_flight()
    }

    /// `max_in_flight_batches` batches have a send outstanding.
    pub(crate) fn is_window_full(&self) -> bool {
        self.in_flight() >= self.plan.max_in_flight_batches as usize
    }

    /// Requests outstanding.
    pub fn outstanding(&self) -> usize {
        self.lanes.outstanding() + self.wanted.values().filter(|wanted| wanted.asked).count()
    }

    /// Nothing is held.
    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty() && self.groups.is_empty()
    }

    /// A destination that could take messages has none to take. None could where rows keep their
    /// order across destinations and wait.
    pub fn has_idle(&self) -> bool {
        if self.lanes.is_ordered() && !self.lanes.is_empty() {
            return false;
        }
        let letters = self.router.dead_letter();
        self.table.all().any(|(dest, record)| {
            let takes = record.is_live() && record.facts.is_some() && !record.breaker.is_open();
            takes && Some(dest) != letters && !self.lanes.owes(&self.table, dest)
        })
    }

    /// When [`Producer::next`] may find something that it does not find now.
    pub fn wake_at(&self) -> Option<Millis> {
        let waiting =
            self.wanted.iter().filter(|(_, wanted)| !wanted.asked && !self.lanes.is_draining());
        let waiting = waiting.map(|(dest, wanted)| {
            match self.table.at(*dest).breaker.permit(wanted.not_before) {
                Permit::At(until) => until,
                _ => wanted.not_before,
            }
        });
        waiting.min().into_iter().chain(self.lanes.wake_at()).chain(self.warm_until).min()
    }

    /// Does no more than finish the batches that are begun: see [`PartitionQueues::drain`].
    pub fn drain(&mut self, until: Millis) {
        self.lanes.drain(until);
    }

    /// See [`PartitionQueues::is_half_done`].
    pub fn is_half_done(&self) -> bool {
        self.lanes.is_half_done()
    }

    /// Gives up every batch up to this number, what is under construction not among them.
    pub fn abandon(&mut self, now: Millis, through: u64) {
        self.lanes.abandon(now, &self.table, through);
        for dest in self.table.all().map(|(dest, _)| dest).collect::<Vec<_>>() {
            self.start_over(dest);
            self.forget_kept(dest);
        }
    }

    fn acked(&mut self, now: Millis, lane: QueueId, offset: u64) {
        let Some(acked) = self.lanes.acked(now, &mut self.table, lane, offset) else { return };
        self.routed += acked.messages;
        self.routed_bytes += acked.bytes;
        let record = self.table.at_mut(acked.dest);
        record.counters.messages += acked.messages;
        record.counters.bytes += acked.bytes;
        record.counters.sends += 1;
        if let Some((expected, confirmed)) = acked.lost_tail {
            record.counters.lost_tails += 1;
            let topic = &record.topic;
            let text = format!(
                "partition {} of {topic} gave out offset {confirmed}, at least {expected} was \
                 expected: it lost its tail",
                acked.partition
            );
            record.last_error = Some(text.clone().into());
            self.lost_tails.insert(acked.dest, now);
            self.notices.push(Notice::Unusual(text));
        }
        if acked.closed {
            let topic = &self.table.at(acked.dest).topic;
            self.notices.push(Notice::Done(format!("{topic} takes messages again")));
        }
        if let Some(buffer) = acked.buffer {
            self.groups.recycle(buffer);
        }
    }

    fn failed(&mut self, now: Millis, lane: QueueId, failure: &Failure, rng: &mut fastrand::Rng) {
        let Some((dest, opened)) = self.lanes.failed(now, &mut self.table, lane, failure, rng)
        else {
            return;
        };
        let record = self.table.at_mut(dest);
        // Lost connections are counted where they are made.
        if *failure != Failure::Lost {
            record.counters.errors += 1;
            record.last_error = Some(failure.to_string().into());
        }
        if failure.again() == Again::Looked {
            record.facts = None;
            self.groups.split(dest);
            self.wanted.entry(dest).or_default();
            self.lanes.refresh(now, &self.table, dest);
        }
        self.breaker_moved(now, dest, opened, &failure.to_string());
        self.start_over(dest);
    }

    fn breaker_moved(&mut self, now: Millis, dest: DestId, opened: bool, why: &str) {
        if opened {
            let (topic, cool_down) =
                (&self.table.at(dest).topic, self.plan.routing.breaker.cool_down);
            let text = format!("{topic} is left alone for {cool_down:?}: {why}");
            self.notices.push(Notice::Unusual(text));
        }
        self.lanes.refresh(now, &self.table, dest);
    }

    /// An open breaker with nothing behind it would never be probed: what comes next is a try.
    fn start_over(&mut self, dest: DestId) {
        if !self.lanes.waits_for(dest) {
            self.table.at_mut(dest).breaker.succeeded();
        }
    }

    /// Messages whose id turned out to be outside their topic.
    fn settle_outside(&mut self, now: Millis) {
        for _ in 0..self.lanes.take_kept_outside() {
            self.router.reject(Reason::PartitionIdOutOfRange);
        }
        for outside in self.lanes.take_outside() {
            let Outside { dest, message, .. } = &outside;
            self.router.reject(Reason::PartitionIdOutOfRange);
            let letters = self.router.dead_letter();
            let is_letter =
                disposition(&self.plan.routing.admission, Reason::PartitionIdOutOfRange)
                    == Disposition::DeadLetter;
            let instead = letters
                .filter(|_| is_letter)
                .map(|letters| (letters, dead_letter(message, &self.table.at(*dest).topic)));
            let letters = instead.as_ref().map(|(letters, _)| *letters);
            self.lanes.settle_outside(now, &self.table, &outside, instead);
            if let Some(letters) = letters.filter(|dest| self.table.at(*dest).facts.is_none()) {
                self.wanted.entry(letters).or_default();
            }
        }
    }

    /// Says something once.
    pub fn tell(&mut self, text: String) {
        if self.told.len() < MOST_TOLD && self.told.insert(text.clone()) {
            self.notices.push(Notice::Remark(text));
        }
    }
}

/// Sentences remembered as said.
const MOST_TOLD: usize = 4096;

fn recipe<'a>(
    plan: &'a DeliveryPlan,
    topic: &'a TopicName,
    catalogue: Option<&'a BTreeSet<String>>,
) -> Recipe<'a> {
    let defaults = &plan.routing.topic_defaults;
    Recipe { topic, defaults, auto_create: plan.auto_create, catalogue }
}

/// A message again, with the headers of a dead letter.
fn dead_letter(message: &BatchBuilder, topic: &TopicName) -> BatchBuilder {
    let mut letter = BatchBuilder::default();
    for message in message.messages() {
        let mut headers = message.user_headers().to_vec();
        let (stream, topic) = (topic.stream.as_bytes(), topic.topic.as_bytes());
        dead_letter_headers(&mut headers, Reason::PartitionIdOutOfRange, stream, topic);
        // A message that was in a batch is short enough.
        let _ = letter.add(
            message.id(),
            message.origin_timestamp(),
            usize::MAX,
            copy_of(message.payload(), &headers),
        );
    }
    letter
}
