//! Tracks the upstream topics of a routed mirror. It chooses the next request, and passes each
//! reply on to [`lookups`] or [`polls`].
//!
//! The polls of all partitions run side by side. A topic's own lookup waits for its polls, and they
//! wait for it, because each must see what the other has found.

pub(super) mod looks;
mod lookups;
mod polls;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::advice::{problem_in, refusal};
use super::io::LinkAnswer;
use super::nodes::UpstreamNodes;
use super::partition::{PartitionReader, PollPlan};
use super::position::{Basis, MirrorPosition};
use super::topic::UpstreamTopic;
use super::window::{PlannedRequest, Purpose, QueuedAnswer};
use crate::batch::TopicName;
use crate::config::RoutedMirrorPlan;
use crate::iggy_wire::{Record, Reply, Request};
use crate::ingest::iggy::evidence::Evidence;
use crate::ingest::iggy::ledger::Accepted;
use crate::ingest::iggy::watcher::TopicChange;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::source::SourceError;
use crate::status::problem::Problem;
use crate::status::reason;
use crate::time::{Millis, UnixMicros};

/// The limit on an ordinary reply. A topic with a thousand partitions takes a tenth of it.
pub(super) const USUAL_REPLY: u64 = 1 << 20;

/// A request. A topic goes by its index in the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum UpstreamRequest {
    Roster,
    Lookup(usize),
    CreateStream(usize),
    CreateTopic(usize),
    Poll(usize, u32),
    /// A poll that looks for the position in another topic of the same name.
    Follow(usize),
}

impl UpstreamRequest {
    pub fn topic(self) -> Option<usize> {
        use UpstreamRequest::{CreateStream, CreateTopic, Follow, Lookup, Poll, Roster};
        match self {
            Roster => None,
            Lookup(topic)
            | CreateStream(topic)
            | CreateTopic(topic)
            | Poll(topic, _)
            | Follow(topic) => Some(topic),
        }
    }
}

/// The messages of one reply that are not appended yet.
pub(super) struct PolledPage {
    pub topic: usize,
    pub partition: u32,
    pub records: Accepted<VecDeque<Record>>,
    pub bytes: u64,
    /// The end of the log, according to that reply.
    pub end: u64,
}

/// What an answer leaves for the source to do.
pub(super) enum AnswerEffect {
    None,
    Page(PolledPage),
    /// The position has changed without a message, which every earlier position does too.
    Moved,
    /// The topic has its starting point, which must be saved before its first poll.
    Started,
}

/// What the current session knows. Each start of the source begins with a new one.
pub(super) struct UpstreamSession {
    plan: Arc<RoutedMirrorPlan>,
    topics: Vec<UpstreamTopic>,
    nodes: UpstreamNodes,
    /// The round-trip time to upstream, or `None` if it is short.
    pub long_round_trip: Option<Duration>,
    /// The requests that were due at the latest search. All get their turn before the next one.
    due: VecDeque<UpstreamRequest>,
    partition_count: usize,
    /// A position was found in another topic, so upstream is a copy of the one that was read.
    has_followed: bool,
}

impl UpstreamSession {
    pub fn new(plan: Arc<RoutedMirrorPlan>, position: &mut MirrorPosition) -> UpstreamSession {
        UpstreamSession::after(Vec::new(), plan, position)
    }

    /// The session that takes over the ledgers of the `former` topics.
    fn after(
        former: Vec<UpstreamTopic>,
        plan: Arc<RoutedMirrorPlan>,
        position: &mut MirrorPosition,
    ) -> UpstreamSession {
        let mut ledgers = former.into_iter().map(|topic| topic.ledgers);
        let topics = Vec::from_iter(plan.topics.iter().map(|topic| {
            let place = position.place(&topic.upstream);
            UpstreamTopic::at(place, position, ledgers.next().unwrap_or_default())
        }));
        UpstreamSession {
            plan,
            topics,
            nodes: UpstreamNodes::default(),
            long_round_trip: None,
            due: VecDeque::from([UpstreamRequest::Roster]),
            partition_count: 0,
            has_followed: false,
        }
    }

    pub fn restart(&mut self, position: &mut MirrorPosition) {
        let nodes = self.nodes.take_for_next_session();
        let next = Self::after(std::mem::take(&mut self.topics), self.plan.clone(), position);
        *self = UpstreamSession { nodes, ..next };
    }

    pub fn save_ledgers_with(&self, acked: &mut MirrorPosition) {
        let mut room = super::ledgers::MAX_SAVED_BYTES;
        for topic in &self.topics {
            topic.ledgers.save_with(&mut acked.topics[topic.place], &mut room);
        }
    }

    /// Returns whether another node is read from now on.
    pub fn handle_evidence(&mut self, evidence: Evidence, node_in_use: Option<&Arc<str>>) -> bool {
        let has_moved = self.nodes.handle_evidence(evidence, node_in_use);
        if has_moved {
            for reader in self.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
                reader.clear_doubt();
                reader.has_left_node = true;
            }
            // An emptied log gets its witness only from a lookup that a majority can confirm.
            self.topics.iter_mut().for_each(|topic| topic.lookup_at = Millis(0));
        }
        has_moved
    }

    fn handle_roster(
        &mut self,
        cx: &mut SourceCtx<'_>,
        answer: LinkAnswer,
    ) -> Result<(), SourceError> {
        self.nodes.handle_roster(match answer {
            LinkAnswer::Reply(Reply::Cluster(nodes)) if !nodes.is_empty() => nodes.len(),
            LinkAnswer::Refused(error) if error.is_passing() => {
                return Err(SourceError::Retry(reason::UPSTREAM_UNREACHABLE, error.to_string()));
            }
            _ => self.plan.from.addresses.len(),
        });
        if self.nodes.may_lag() {
            cx.request(Action::CompareNodes(self.plan.from.key.clone()));
        }
        Ok(())
    }

    /// Whether all messages are acked that were read from the partitions which `request` concerns.
    fn is_acked(
        &self,
        request: UpstreamRequest,
        position: &MirrorPosition,
        acked: &MirrorPosition,
    ) -> bool {
        let Some(place) = request.topic().map(|topic| self.place(topic)) else { return true };
        let is_acked = |id: &u32| position.cursor(place, *id).next == acked.cursor(place, *id).next;
        match request {
            UpstreamRequest::Poll(_, id) => is_acked(&id),
            _ => position.topics[place].cursors().keys().all(is_acked),
        }
    }

    pub fn place(&self, topic: usize) -> usize {
        self.topics[topic].place
    }

    pub fn has_reader(&self, topic: usize, partition: u32) -> bool {
        (partition as usize) < self.topics[topic].partitions.len()
    }

    pub fn partition_count(&self) -> usize {
        self.partition_count
    }

    pub fn has_looked_up_all(&self) -> bool {
        self.topics.iter().all(|topic| topic.is_looked_up)
    }

    /// The next time after `now` at which a request becomes due.
    pub fn poll_timeout(&self, now: Millis) -> Millis {
        let partitions = self.topics.iter().flat_map(|topic| &topic.partitions);
        let polls = partitions.map(|partition| partition.schedule.due_at());
        let lookups = self.topics.iter().map(|topic| topic.lookup_at);
        polls.chain(lookups).filter(|at| *at > now).min().unwrap_or(Millis::NEVER)
    }

    /// The next request that is due, and the number of all that are. It stays due until
    /// [`UpstreamSession::handle_sent`].
    pub fn next_due(
        &mut self,
        now: Millis,
        allows_polls: bool,
    ) -> Option<(UpstreamRequest, usize)> {
        let is_put_off = |request: &mut UpstreamRequest| match *request {
            UpstreamRequest::Poll(topic, _) => !allows_polls || !self.topics[topic].may_poll(now),
            _ => false,
        };
        while self.due.pop_front_if(is_put_off).is_some() {}
        if self.due.is_empty() && self.nodes.has_roster() {
            for (index, topic) in self.topics.iter().enumerate() {
                self.due.extend(topic.due_request(now, index));
                if allows_polls && topic.may_poll(now) {
                    let partitions = (0..).zip(&topic.partitions);
                    let due = partitions.filter(|(_, it)| it.schedule.due_at() <= now);
                    self.due.extend(due.map(|(id, _)| UpstreamRequest::Poll(index, id)));
                }
            }
        }
        let next = *self.due.front()?;
        if let UpstreamRequest::Poll(topic, id) = next {
            self.partition(topic, id).schedule.prepare_poll();
        }
        Some((next, self.due.len()))
    }

    pub fn handle_sent(&mut self) {
        match self.due.pop_front() {
            Some(UpstreamRequest::Poll(topic, id)) => {
                self.partition(topic, id).schedule.handle_sent()
            }
            Some(request) => self.set_asking(request, true),
            None => {}
        }
    }

    fn set_asking(&mut self, request: UpstreamRequest, is_asking: bool) {
        if let Some(topic) = request.topic() {
            self.topics[topic].is_asking = is_asking;
        }
    }

    /// Makes the call for a request. A poll is to bring at most about `target` bytes.
    pub fn plan(
        &self,
        step: UpstreamRequest,
        position: &MirrorPosition,
        target: u64,
    ) -> PlannedRequest {
        let planned = |call, limit| PlannedRequest::new(Purpose::Upstream(step), call, limit);
        let ask = |request| planned(request, USUAL_REPLY);
        let Some(index) = step.topic() else { return ask(Request::ClusterMetadata) };
        let TopicName { stream, topic } = self.name(index).clone();
        let partition = match step {
            UpstreamRequest::Poll(_, partition) => partition,
            UpstreamRequest::CreateStream(_) => return ask(Request::CreateStream { stream }),
            UpstreamRequest::CreateTopic(_) => {
                let options = Vec::new();
                return ask(Request::CreateTopic { stream, topic, partitions: 1, options });
            }
            UpstreamRequest::Roster | UpstreamRequest::Lookup(_) | UpstreamRequest::Follow(_) => {
                if let Some(follow) = &self.topics[index].follow
                    && let Some((partition, from, count)) = follow.poll()
                {
                    let poll = Request::Poll { stream, topic, partition, from, count };
                    let request = planned(poll, follow.limit());
                    return PlannedRequest { expected_bytes: follow.limit() / 2, ..request };
                }
                return ask(Request::Topic { stream, topic });
            }
        };
        let reader = &self.topics[index].partitions[partition as usize];
        let cursor = reader.read_to.unwrap_or(position.cursor(self.place(index), partition));
        if let Basis::Since(time) = cursor.basis {
            let time = UnixMicros(time);
            return planned(Request::FirstSince { stream, topic, partition, time }, USUAL_REPLY);
        }
        let PollPlan { from, count, limit, expected_bytes, backlog } = reader.plan(cursor, target);
        let call = match reader.poll_start_time(cursor) {
            Some(time) => Request::PollSince { stream, topic, partition, time, count },
            None => Request::Poll { stream, topic, partition, from, count },
        };
        PlannedRequest { expected_bytes, backlog, ..planned(call, limit) }
    }

    /// Makes the partitions that a watcher names due. A topic that seems to be another one is
    /// looked up first.
    pub fn handle_change(&mut self, now: Millis, position: &MirrorPosition, change: &TopicChange) {
        let index = self.plan.topics.iter().position(|it| it.upstream == change.topic);
        let Some(topic) = index.map(|index| &mut self.topics[index]) else { return };
        let is_resized =
            change.new_partition_count.is_some_and(|count| count as usize != topic.rows.len());
        if is_resized || change.created_at != position.topics[topic.place].created_at {
            topic.lookup_at = topic.lookup_at.min(now);
        }
        for (id, reader) in (0..).zip(&mut topic.partitions) {
            let Some(hint) = change.hint_for(id) else { continue };
            if hint.end.is_none() || hint.end > reader.end.map(|(end, _)| end) {
                reader.schedule.handle_hint(hint, position.cursor(topic.place, id).next);
            }
        }
    }

    /// The offsets from `position` to the ends, and the time up to which they count every message.
    pub fn lag(&self, position: &MirrorPosition) -> Option<(u64, Millis)> {
        let mut lag = 0_u64;
        let mut as_of = Millis::NEVER;
        let evidence = self.nodes.evidence();
        for (index, topic) in self.topics.iter().enumerate() {
            let name = self.name(index);
            let created_at = position.topics[topic.place].created_at?;
            topic.partitions.first()?;
            // The node that is read may not have learned of a further partition.
            evidence.date_absence(name, topic.partitions.len() as u32, as_of)?;
            for (id, partition) in (0..).zip(&topic.partitions) {
                let (end, at) = partition.end?;
                let cursor = position.cursor(topic.place, id);
                let balance = topic.ledgers.balance(id);
                let seen = balance.end.max(evidence.end(name, created_at, id));
                // The messages of a log that is too short may all be new.
                let is_short = end < cursor.next && cursor.basis != Basis::Configured;
                let has_other_log = balance.ending.is_some() || balance.later_end > 0;
                if is_short || partition.is_contradicted() || has_other_log {
                    return None;
                }
                let end = if cursor.awaits_time() { end } else { end.max(seen) };
                lag = lag.saturating_add(end.saturating_sub(cursor.next));
                as_of = as_of.min(evidence.date_end(name, created_at, at)?);
            }
        }
        (lag > 0 || evidence.is_current()).then_some((lag, as_of))
    }

    /// Whether the node in use has confirmed the lag that has this date.
    pub fn is_of_node_in_use(&self, date: Millis) -> bool {
        self.nodes.evidence().is_of_node_in_use(date)
    }

    /// The first topic or partition that is waited for.
    pub fn obstacle(&self, now: Millis) -> Option<Problem> {
        self.topics.iter().enumerate().find_map(|(index, topic)| {
            if let Some(absence) = &topic.absence {
                return Some((reason::WAITING_UPSTREAM, absence.clone()).into());
            }
            let mut partitions = topic.partitions.iter().enumerate();
            let (id, since) = partitions.find_map(|(id, it)| Some((id, it.short_since?)))?;
            if topic.partitions[id].deleted_topic_seen_since.is_some() {
                let detail = self.about(index, id as u32, "the polled log is not its own");
                return Some((reason::UPSTREAM_REMOVING, detail).into());
            }
            let name = self.name(index);
            let detail = format!("{name} partition {id} has no conclusive reply for the position");
            if now.since(since) < self.plan.reset_grace {
                return Some((reason::WAITING_UPSTREAM, detail).into());
            }
            Some(problem_in(name, None, reason::ROUTED_UPSTREAM_BEHIND, detail))
        })
    }

    /// Takes an answer. The messages of all earlier ones must have been appended.
    pub fn handle_answer(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (position, acked): (&mut MirrorPosition, &MirrorPosition),
        QueuedAnswer { request: step, asked_at, answer }: QueuedAnswer,
    ) -> Result<AnswerEffect, SourceError> {
        use UpstreamRequest::{CreateStream, CreateTopic, Follow, Lookup, Poll, Roster};
        if let Poll(topic, id) = step {
            self.partition(topic, id).end_poll();
        } else {
            self.set_asking(step, false);
        }
        let is_acked = self.is_acked(step, position, acked);
        match (step, answer) {
            (_, LinkAnswer::Failed(reason, detail)) => {
                return Err(SourceError::Retry(reason, detail));
            }
            (Follow(topic), answer) => return self.handle_followed(cx, position, topic, answer),
            (Roster, answer) => self.handle_roster(cx, answer)?,
            // The stream may exist. After any other refusal the topic is refused too.
            (CreateStream(topic), _) => {
                self.topics[topic].creation = Some(CreateTopic(topic));
            }
            (CreateTopic(topic), LinkAnswer::Refused(error)) => {
                self.handle_refused_creation(cx.now.mono, topic, error);
            }
            (CreateTopic(topic), _) => self.topics[topic].creation = None,
            // A later look has overtaken these answers. Their requests stay due.
            (Lookup(topic), _) if asked_at < self.topics[topic].looked_at => {}
            (Poll(topic, id), answer) if self.topics[topic].has_ended_since(id, asked_at) => {
                self.count_late_answer(cx, position, (topic, id), answer)
            }
            (Lookup(topic), LinkAnswer::Reply(Reply::Topic(info))) => {
                return self.handle_lookup(cx, position, topic, info.as_ref(), is_acked);
            }
            (Poll(topic, id), LinkAnswer::Polled(polled, conn)) => {
                let poll = (topic, id, asked_at);
                return self.handle_polled(cx, position, poll, (&polled, conn), is_acked);
            }
            (Poll(topic, id), LinkAnswer::Offset(Some(offset))) => {
                let saved = &mut position.topics[self.place(topic)];
                self.topics[topic].start_at_found_offset(saved, id, offset, cx.now.mono);
                return Ok(AnswerEffect::Moved);
            }
            (Poll(topic, id), LinkAnswer::Offset(None)) => {
                self.await_start_time(cx.now.mono, (topic, id), asked_at);
            }
            (Poll(topic, id), LinkAnswer::TooLarge(size)) => {
                let cursor = position.cursor(self.place(topic), id);
                if !self.partition(topic, id).handle_too_large(cursor, size.into()) {
                    let why = format!("a message of {size} bytes exceeds every frame");
                    let detail = self.about(topic, id, &why);
                    return Err(SourceError::BadMessage(reason::ROUTED_BAD_RECORD, detail));
                }
            }
            (Poll(topic, id), LinkAnswer::Refused(error)) if error.is_not_found() => {
                self.wait(cx.now.mono, topic, id);
            }
            (Lookup(topic) | Poll(topic, _), LinkAnswer::Refused(error)) => {
                return Err(refusal(self.name(topic), error));
            }
            (Lookup(topic) | Poll(topic, _), _) => {
                let detail = format!("{}: the reply does not fit the request", self.name(topic));
                return Err(SourceError::Retry(reason::UPSTREAM_PROTOCOL, detail));
            }
        }
        Ok(AnswerEffect::None)
    }

    fn partition(&mut self, topic: usize, id: u32) -> &mut PartitionReader {
        &mut self.topics[topic].partitions[id as usize]
    }

    fn name(&self, topic: usize) -> &TopicName {
        &self.plan.topics[topic].upstream
    }

    fn about(&self, topic: usize, id: u32, what: &str) -> String {
        format!("{} partition {id}: {what}", self.name(topic))
    }
}
