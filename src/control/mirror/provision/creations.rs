//! Sends a provisioner's requests so that what they create gets upstream's
//! [numeric ids](crate::control::mirror::numeric_ids).
//!
//! ```text
//! CreateStream ─▶ arrived ─▶ list, create each stream once ─▶ queued ─▶ answered in order of ids
//! CreateTopic  ─▶ ready ─▶ create in order of ids
//! CreateGroup  ─▶ create the groups of clients ─▶ create the mark
//! ```
//! Every new topic first asks for its stream. Holding those answers back makes the provisioner ask
//! for the topics in the order of their ids, so that only true holes need placeholders.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use super::in_flight::MAX_CREATED_TOPICS;
use super::topic::{ProvisionStep, ProvisionedTopic};
use super::{Provisioner, Side};
use crate::config::TopicPlan;
use crate::control::mirror::numeric_ids::{Answer, CreationTurn, IdScope, ScopedName, copy_groups};
use crate::iggy_client::admin::{AdminError, ClusterAdmin};
use crate::iggy_wire::{Reply, Request};
use crate::status::reason;
use crate::time::Now;

/// The answer to a topic's request, or the failure that has kept the request from being sent.
pub(super) type TopicOutcome = (TopicPlan, Result<Answer, AdminError>);

pub(super) struct Creations<'a, A> {
    upstream: &'a A,
    destination: &'a A,
    arrived: RefCell<Vec<TopicPlan>>,
    /// The topics with the answers about their streams.
    queued: RefCell<Vec<(TopicPlan, Answer)>>,
    ready: RefCell<Vec<(TopicPlan, Request)>>,
    /// The turn, between two batches.
    turn: RefCell<Option<CreationTurn<'a, A>>>,
    is_batch_running: Cell<bool>,
    /// The scopes of all destinations. A killed daemon may have left placeholders in them, so each
    /// is among the `suspects` until it has been swept once.
    known_scopes: RefCell<BTreeSet<IdScope>>,
    suspects: RefCell<BTreeSet<IdScope>>,
}

impl<'a, A: ClusterAdmin> Creations<'a, A> {
    pub fn new(upstream: &'a A, destination: &'a A) -> Self {
        let (arrived, queued, ready, turn, is_batch_running, known_scopes, suspects) =
            Default::default();
        Creations {
            upstream,
            destination,
            arrived,
            queued,
            ready,
            turn,
            is_batch_running,
            known_scopes,
            suspects,
        }
    }

    /// Returns the work that sends a request, unless the request waits for a batch.
    pub fn submit(
        &self,
        topic: TopicPlan,
        side: Side,
        call: Request,
    ) -> Option<impl Future<Output = Vec<TopicOutcome>>> {
        match (side, &call) {
            (Side::Downstream, Request::CreateStream { .. }) => {
                self.arrived.borrow_mut().push(topic);
                None
            }
            (Side::Downstream, Request::CreateTopic { .. }) => {
                self.ready.borrow_mut().push((topic, call));
                None
            }
            _ => Some(async move {
                let outcome = self.send(&topic, side, &call).await;
                vec![(topic, outcome)]
            }),
        }
    }

    async fn send(
        &self,
        topic: &TopicPlan,
        side: Side,
        call: &Request,
    ) -> Result<Answer, AdminError> {
        if side == Side::Upstream {
            return Ok(self.upstream.attempt(call).await);
        }
        if matches!(call, Request::CreateGroup { .. }) && topic.is_one() {
            copy_groups(self.upstream, self.destination, &topic.upstream).await?;
        }
        let answer = self.destination.attempt(call).await;
        if matches!(answer, Ok(Reply::Topic(_))) {
            let mut known = self.known_scopes.borrow_mut();
            let new = scopes(topic).into_iter().filter(|scope| known.insert(scope.clone()));
            self.suspects.borrow_mut().extend(new);
        }
        Ok(answer)
    }

    /// Returns the work of the next batch, if one is due. Only one runs at a time.
    pub fn poll_batch(
        &self,
        now: Now,
        machine: &Provisioner,
    ) -> Option<impl Future<Output = Vec<TopicOutcome>> + use<'_, 'a, A>> {
        let has_turn = self.turn.borrow().is_some();
        let has_requests = !self.arrived.borrow().is_empty() || !self.ready.borrow().is_empty();
        let has_rest = has_turn || !self.suspects.borrow().is_empty();
        if self.is_batch_running.get() || !(has_requests || has_rest) {
            return None;
        }
        let expects_more = machine.has_unasked_creations(now);
        // A turn begins once all new topics have arrived, or an early one would need placeholders.
        if (expects_more && !has_requests) || (!has_turn && machine.is_examining_new_topics()) {
            return None;
        }
        self.is_batch_running.set(true);
        let is_paused = machine.paused.is_some();
        Some(async move {
            let outcomes = self.run_batch(expects_more, is_paused).await;
            self.is_batch_running.set(false);
            outcomes
        })
    }

    async fn run_batch(&self, expects_more: bool, is_paused: bool) -> Vec<TopicOutcome> {
        let mut turn = match self.turn.take() {
            Some(turn) => turn,
            None => CreationTurn::begin(self.upstream, self.destination).await,
        };
        let mut arrived = self.arrived.take();
        if is_paused {
            // The provisioner does not go on with these topics, and begins anew after the pause.
            self.queued.borrow_mut().extend(arrived.drain(..).map(|it| (it, Ok(Reply::Done))));
        }
        let mut outcomes = self.create(&mut turn, arrived, self.ready.take()).await;
        let is_last = !expects_more && self.queued.borrow().is_empty();
        if !expects_more {
            let mut queued = self.queued.borrow_mut();
            let count = queued.len().min(MAX_CREATED_TOPICS);
            outcomes.extend(queued.drain(..count).map(|(topic, answer)| (topic, Ok(answer))));
        }
        self.turn.replace(Some(turn));
        if is_last {
            // The last topics get their feeds afterwards, so a complete copy has no placeholders.
            self.end_turn().await;
        }
        outcomes
    }

    /// Creates the streams of the topics that have `arrived` and queues those, and creates the
    /// topics that are `ready`.
    async fn create(
        &self,
        turn: &mut CreationTurn<'a, A>,
        arrived: Vec<TopicPlan>,
        ready: Vec<(TopicPlan, Request)>,
    ) -> Vec<TopicOutcome> {
        let unlisted =
            ready.iter().map(|(it, _)| topic_key(it).0).filter(|it| !turn.has_listed(it));
        let to_list = arrived.iter().flat_map(scopes).chain(unlisted).collect();
        if let Err(error) = turn.list(to_list).await {
            let topics = arrived.into_iter().chain(ready.into_iter().map(|(topic, _)| topic));
            return topics.map(|topic| (topic, Err(error.clone()))).collect();
        }
        let streams = arrived.iter().map(stream_key).map(|it| (it.clone(), it.0.creation(it.1)));
        let topics = ready.iter().map(|(topic, call)| (topic_key(topic), call.clone()));
        let answers = turn.create(&BTreeMap::from_iter(streams.chain(topics))).await;
        let mut queued = self.queued.borrow_mut();
        for topic in arrived {
            let answer = answers[&stream_key(&topic)].clone();
            queued.push((topic, answer));
        }
        queued.sort_by_cached_key(|(topic, _)| turn.rank(&topic_key(topic)));
        let outcome = |(topic, _)| {
            let answer = answers[&topic_key(&topic)].clone();
            (topic, Ok(answer))
        };
        ready.into_iter().map(outcome).collect()
    }

    /// Deletes the placeholders. After a failure, the next lookup of a destination repeats that.
    pub async fn end_turn(&self) {
        if let Some(turn) = self.turn.take()
            && turn.end(self.suspects.take()).await.is_err()
        {
            self.known_scopes.take();
        }
    }
}

fn stream_key(topic: &TopicPlan) -> ScopedName {
    (IdScope::Streams, topic.downstream.stream.clone())
}

fn topic_key(topic: &TopicPlan) -> ScopedName {
    (IdScope::Topics(topic.downstream.stream.clone()), topic.downstream.topic.clone())
}

fn scopes(topic: &TopicPlan) -> [IdScope; 2] {
    [IdScope::Streams, topic_key(topic).0]
}

impl Provisioner {
    /// Whether a topic is about to ask for its creation. It is not while the requests that wait
    /// here fill all places.
    fn has_unasked_creations(&self, now: Now) -> bool {
        let is_unasked = |topic: &ProvisionedTopic| {
            topic.step == ProvisionStep::CreateTopic && self.ready_at(topic) <= now.mono
        };
        self.paused.is_none() && !self.in_flight.is_full() && self.topics.values().any(is_unasked)
    }

    /// Whether a request is in flight after which a topic may ask for its stream.
    fn is_examining_new_topics(&self) -> bool {
        self.topics.values().any(|topic| {
            topic.added.is_empty()
                && self.in_flight.has(topic)
                && !topic.step.changes_something()
                && !topic.is_missing
                && !self.rounds.is_skipped(&topic.name)
        })
    }

    /// Ends the round of a topic whose request was not sent, because the ids could not be listed.
    pub(super) fn handle_unsent(&mut self, now: Now, key: &TopicPlan, error: &AdminError) {
        let Some(topic) = self.topics.get_mut(key) else { return };
        self.in_flight.remove(topic);
        let detail = topic.describe(error);
        self.rounds.retry(now, topic, reason::NOT_ACCEPTED, detail);
    }
}
