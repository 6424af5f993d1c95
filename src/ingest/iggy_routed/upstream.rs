//! Tracks the upstream topics of a routed mirror. It chooses the next request, and applies each
//! reply to the position according to the source's configured policies.
//!
//! The polls of all partitions run side by side. A topic's own lookup waits for its polls, and they
//! wait for it, because each must see what the other has found.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::advice::{describe_hole, problem_in, refusal, report};
use super::follow::{Follow, FollowProgress};
use super::io::LinkAnswer;
use super::nodes::UpstreamNodes;
use super::partition::{PartitionReader, PollOutcome, PollPlan, PollReply};
use super::policy::{apply_on_history_changed, apply_on_offset_expired};
use super::position::{Basis, MirrorPosition, PartitionCursor, TopicPosition};
use super::schedule::ShownEnd;
use super::topic::UpstreamTopic;
use super::window::{PlannedRequest, Purpose, QueuedAnswer};
use crate::batch::TopicName;
use crate::config::{OnMissingUpstream, RoutedMirrorPlan};
use crate::iggy_wire::v08::CreationTime;
use crate::iggy_wire::{Polled, Record, Reply, Request, ServerError, TopicInfo, Verify};
use crate::ingest::iggy::evidence::Evidence;
use crate::ingest::iggy::fingerprint::is_from_deleted_topic;
use crate::ingest::iggy::log_identity::{Ending, KnownLog, Observation, Probe, ShownLog, Verdict};
use crate::ingest::iggy::watcher::TopicChange;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::source::SourceError;
use crate::status::problem::Problem;
use crate::status::reason;
use crate::time::{Millis, UnixMicros};

/// The limit on an ordinary reply. A topic with a thousand partitions takes a tenth of it.
pub(super) const USUAL_REPLY: u64 = 1 << 20;
/// The partitions of one source, whose checkpoint must fit a state file.
const MAX_PARTITIONS: usize = 16_384;

/// The idle partitions take turns, one for each `poll_interval`, to prove that their logs have not
/// been replaced. A round lasts at least this many intervals, and at most this time.
const MIN_IDLE_INTERVALS: usize = 10;
const MAX_IDLE_PAUSE: Duration = Duration::from_secs(5);

/// A round of thousands of partitions lasts longer, so that it leaves room for the other polls.
const MIN_IDLE_POLL_SPACING: Duration = Duration::from_micros(1500);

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
    fn topic(self) -> Option<usize> {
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
    pub records: VecDeque<Record>,
    pub bytes: u64,
    /// The end of the log, according to that reply.
    pub end: u64,
}

/// What an answer leaves for the source to do.
pub(super) enum AnswerEffect {
    None,
    Page(PolledPage),
    /// The position has changed without a message.
    Moved,
    /// The topic at this place has its starting point, which every earlier position takes too.
    Started(usize),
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
        let places = plan.topics.iter().map(|topic| position.place(&topic.upstream));
        let topics = places.map(UpstreamTopic::at).collect();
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
        *self = UpstreamSession { nodes, ..UpstreamSession::new(self.plan.clone(), position) };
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

    fn handle_node_count(&mut self, cx: &mut SourceCtx<'_>, count: usize) {
        self.nodes.handle_roster(count);
        if self.nodes.may_lag() {
            cx.request(Action::CompareNodes(self.plan.from.key.clone()));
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

    /// Schedules a partition's next poll after a reply that has shown the end of its log.
    fn schedule_poll(&mut self, now: Millis, topic: usize, id: u32, shown: ShownEnd) {
        let interval = self.plan.poll_interval;
        // An Iggy 0.10 node without a replica shows the partition as empty, also to the watcher.
        let row = self.topics[topic].rows.get(id as usize);
        let is_hidden = shown.cursor > 0 && row.is_some_and(|row| row.end() == 0);
        let turns = if is_hidden { 1 } else { self.partition_count.max(MIN_IDLE_INTERVALS) };
        let longest = MAX_IDLE_PAUSE.max(MIN_IDLE_POLL_SPACING * turns as u32);
        let idle_pause = interval.saturating_mul(turns as u32).min(longest).max(interval);
        let round_trip = self.long_round_trip;
        self.partition(topic, id).schedule.handle_end(now, shown, round_trip, idle_pause);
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
                let awaits_start = matches!(cursor.basis, Basis::Since(_));
                let end =
                    if awaits_start { end } else { end.max(evidence.end(name, created_at, id)) };
                // The messages of a log that is too short may all be new.
                let is_short = end < cursor.next && cursor.basis != Basis::Configured;
                if is_short || partition.is_contradicted() {
                    return None;
                }
                lag = lag.saturating_add(end.saturating_sub(cursor.next));
                as_of = as_of.min(evidence.date_end(name, created_at, at)?);
            }
        }
        (lag > 0 || evidence.is_current()).then_some((lag, as_of))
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
        position: &mut MirrorPosition,
        QueuedAnswer { request: step, asked_at, answer }: QueuedAnswer,
    ) -> Result<AnswerEffect, SourceError> {
        use UpstreamRequest::{CreateStream, CreateTopic, Follow, Lookup, Poll, Roster};
        if let Poll(topic, id) = step {
            self.partition(topic, id).end_poll();
        } else {
            self.set_asking(step, false);
        }
        match (step, answer) {
            (_, LinkAnswer::Failed(reason, detail)) => {
                return Err(SourceError::Retry(reason, detail));
            }
            (Follow(topic), answer) => return self.handle_followed(cx, position, topic, answer),
            (Roster, LinkAnswer::Reply(Reply::Cluster(nodes))) if !nodes.is_empty() => {
                self.handle_node_count(cx, nodes.len());
            }
            (Roster, LinkAnswer::Refused(error)) if error.is_passing() => {
                return Err(SourceError::Retry(reason::UPSTREAM_UNREACHABLE, error.to_string()));
            }
            (Roster, _) => self.handle_node_count(cx, self.plan.from.addresses.len()),
            // The stream may exist. After any other refusal the topic is refused too.
            (CreateStream(topic), _) => {
                self.topics[topic].creation = Some(CreateTopic(topic));
            }
            (CreateTopic(topic), LinkAnswer::Refused(error)) => {
                self.handle_refused_creation(cx.now.mono, topic, error);
            }
            (CreateTopic(topic), _) => self.topics[topic].creation = None,
            (Lookup(topic), LinkAnswer::Reply(Reply::Topic(info))) => {
                return self.handle_lookup(cx, position, topic, info.as_ref());
            }
            (Poll(topic, id), LinkAnswer::Polled(polled, conn)) => {
                return self.handle_polled(cx, position, (topic, id, asked_at), &polled, conn);
            }
            (Poll(topic, id), LinkAnswer::Offset(Some(offset))) => {
                self.topics[topic].start_at_found_offset(position, id, offset);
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

    fn handle_refused_creation(&mut self, now: Millis, topic: usize, error: ServerError) {
        let why = format!("upstream topic {} could not be created: {error}", self.name(topic));
        let topic = &mut self.topics[topic];
        topic.creation = None;
        topic.absence = Some(why);
        topic.lookup_at = now + self.plan.discovery_interval;
    }

    /// Records that a partition has had no message since its start time.
    fn await_start_time(&mut self, now: Millis, (topic, id): (usize, u32), asked_at: Millis) {
        let partition = self.partition(topic, id);
        partition.end = Some((0, asked_at));
        partition.short_since = None;
        self.schedule_poll(now, topic, id, ShownEnd { new_records: 0, cursor: 0, end: u64::MAX });
    }

    /// Searches for the position if `info` shows another topic than the one that was read. Returns
    /// `None` if it does not, or if nothing shows that topic to be a copy.
    fn follow(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &mut TopicPosition,
        index: usize,
        info: &TopicInfo,
    ) -> Option<AnswerEffect> {
        let is_other = saved.created_at.is_some_and(|known| known != info.created_at);
        let has_failed = self.topics[index].no_copy.is_some_and(|(at, _)| at == info.created_at);
        if !is_other || has_failed {
            return None;
        }
        let follow = Follow::new(saved, info.created_at);
        let now = cx.now.mono;
        let is_open = |topic: &UpstreamTopic| topic.follow.is_some() || !topic.is_looked_up;
        // Without a message to look for, the source's other topics decide.
        let (follow, due) = match follow.poll() {
            Some(_) => (Some(follow), now),
            None if self.has_followed => return Some(self.carry_over(cx, saved, index, follow)),
            None if self.topics.iter().any(is_open) => (None, now + self.plan.retry_interval),
            None => return None,
        };
        let why = format!(
            "upstream topic {} is not the one that was read; the position is searched for there",
            self.name(index)
        );
        let topic = &mut self.topics[index];
        topic.follow = follow;
        topic.lookup_at = due;
        topic.absence = Some(why);
        topic.partitions.clear();
        Some(AnswerEffect::None)
    }

    fn handle_followed(
        &mut self,
        cx: &mut SourceCtx<'_>,
        position: &mut MirrorPosition,
        index: usize,
        answer: LinkAnswer,
    ) -> Result<AnswerEffect, SourceError> {
        let topic = &mut self.topics[index];
        topic.lookup_at = cx.now.mono;
        let Some(mut follow) = topic.follow.take() else { return Ok(AnswerEffect::None) };
        let progress = match answer {
            LinkAnswer::Polled(polled, _) => follow.handle_reply(&polled, &topic.rows),
            LinkAnswer::TooLarge(size) => follow.handle_too_large(size.into()),
            LinkAnswer::Refused(error) if !error.is_not_found() => {
                return Err(refusal(self.name(index), error));
            }
            _ => FollowProgress::Missing(follow.poll().map_or(0, |(partition, ..)| partition)),
        };
        match progress {
            FollowProgress::Searching => topic.follow = Some(follow),
            FollowProgress::Missing(partition) => {
                topic.no_copy = Some((follow.created_at, partition))
            }
            FollowProgress::Found => {
                let saved = &mut position.topics[topic.place];
                return Ok(self.carry_over(cx, saved, index, follow));
            }
        }
        Ok(AnswerEffect::None)
    }

    /// Continues in the topic that was searched, after another lookup.
    fn carry_over(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &mut TopicPosition,
        index: usize,
        Follow { created_at, found, .. }: Follow,
    ) -> AnswerEffect {
        cx.warn(format!(
            "{} is now the topic created at {}; it is read from after the last message that was \
             read before",
            self.name(index),
            CreationTime(created_at)
        ));
        saved.created_at = Some(created_at);
        saved.partitions = found;
        self.has_followed = true;
        self.topics[index].partitions.clear();
        self.topics[index].lookup_at = cx.now.mono;
        AnswerEffect::Moved
    }

    fn handle_lookup(
        &mut self,
        cx: &mut SourceCtx<'_>,
        position: &mut MirrorPosition,
        index: usize,
        info: Option<&TopicInfo>,
    ) -> Result<AnswerEffect, SourceError> {
        let name = self.name(index).clone();
        let place = self.place(index);
        self.topics[index].record_lookup(info, cx.now.mono + self.plan.discovery_interval);
        let saved = &mut position.topics[place];
        if let Some(effect) = info.and_then(|info| self.follow(cx, saved, index, info)) {
            return Ok(effect);
        }
        let by = self.nodes.observer(&self.plan, index);
        let doubt = self.topics[index].doubt(saved, info, &by, cx.now.mono);
        let is_absent = self.nodes.evidence().date_absence(&name, 0, cx.now.mono).is_some();
        let absence = match info {
            None if is_absent && self.plan.on_missing_upstream == OnMissingUpstream::Fail => {
                let detail = format!("upstream topic {name} does not exist");
                return Err(SourceError::BadMessage(reason::ROUTED_MISSING_UPSTREAM, detail));
            }
            None => Some("does not exist"),
            Some(info) if info.partitions.is_empty() => Some("has no partition"),
            Some(_) => doubt,
        };
        self.topics[index].absence = absence.map(|why| format!("upstream topic {name} {why}"));
        // A topic that was read before is missing because somebody has deleted it.
        let is_new = info.is_none() && saved.created_at.is_none();
        if is_new && self.plan.on_missing_upstream == OnMissingUpstream::Create {
            let topic = &mut self.topics[index];
            topic.creation = Some(UpstreamRequest::CreateStream(index));
            topic.lookup_at = cx.now.mono;
        }
        let mut effect = AnswerEffect::None;
        if !saved.is_started {
            saved.start(&self.plan, info);
            effect = AnswerEffect::Started(place);
        }
        let Some(info) = info.filter(|_| absence.is_none()) else {
            self.topics[index].partitions.clear();
            return Ok(effect);
        };
        if saved.created_at != Some(info.created_at) {
            if let Some(known) = saved.created_at {
                let detail = self.describe_other(index, info.created_at, known);
                let problem = problem_in(&name, None, reason::HISTORY_CHANGED, detail);
                let unread = saved.partitions.values().map(|cursor| cursor.backlog()).sum();
                apply_on_history_changed(&self.plan, cx, problem, unread)?;
                saved.partitions.clear();
                self.topics[index].partitions.clear();
            }
            saved.created_at = Some(info.created_at);
            effect = AnswerEffect::Moved;
        }
        self.adopt_partitions(cx, saved, index, info)?;
        let has_new_witness =
            saved.note_emptied_logs(info, &self.nodes.observer(&self.plan, index));
        Ok(if has_new_witness && matches!(effect, AnswerEffect::None) {
            AnswerEffect::Moved
        } else {
            effect
        })
    }

    /// Gives each partition of a lookup a reader, and drops the readers of removed partitions.
    fn adopt_partitions(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &TopicPosition,
        index: usize,
        info: &TopicInfo,
    ) -> Result<(), SourceError> {
        let name = self.name(index).clone();
        let count = info.partitions.len();
        let by = self.nodes.observer(&self.plan, index);
        let topic = &mut self.topics[index];
        let is_removal_believed = topic.show_lookup_to_readers(info, &by, cx.now.mono);
        if count < topic.partitions.len() {
            if !is_removal_believed {
                // This node may not have learned of the latest partitions yet.
                return Ok(());
            }
            let unread =
                saved.partitions.range(count as u32..).map(|(_, it)| it.backlog()).sum::<u64>();
            let text = format!("{name} has {count} partitions left; unread messages are lost");
            report(cx, ("partition_removed", unread.max(1)), text);
        }
        topic.partitions.resize_with(count, PartitionReader::default);
        topic.partitions.iter_mut().for_each(|partition| partition.handle_lookup(info));
        topic.has_retention = info.may_have_removed_any(cx.now.wall);
        self.partition_count = self.topics.iter().map(|it| it.partitions.len()).sum();
        if self.partition_count > MAX_PARTITIONS {
            let detail = format!("more than {MAX_PARTITIONS} partitions; split the source");
            return Err(SourceError::BadMessage(reason::UPSTREAM_UNSUITED, detail));
        }
        Ok(())
    }

    fn handle_polled(
        &mut self,
        cx: &mut SourceCtx<'_>,
        position: &mut MirrorPosition,
        (topic, id, asked_at): (usize, u32, Millis),
        polled: &Polled,
        connection: Option<u64>,
    ) -> Result<AnswerEffect, SourceError> {
        let place = self.place(topic);
        let has_retention = self.topics[topic].has_retention;
        let cursor = position.cursor(place, id);
        let has_first_messages = cursor.next == 0 && polled.count > 0;
        self.nodes.handle_reply(connection);
        if self.waits_for_removal(cx, (topic, id), cursor, polled)
            || self.waits_for_majority(cx, (topic, id), has_first_messages)
        {
            return Ok(AnswerEffect::None);
        }
        let verify = if self.plan.verify_checksums { Verify::Full } else { Verify::FramingOnly };
        let records = match polled.scan(verify) {
            Ok(records) => records,
            // The messages before the bad one are delivered first.
            Err(_) if self.partition(topic, id).handle_damaged(cursor) => {
                return Ok(AnswerEffect::None);
            }
            Err(error) => {
                let detail = self.about(topic, id, &error.to_string());
                return Err(SourceError::BadMessage(reason::ROUTED_BAD_RECORD, detail));
            }
        };
        let partition = self.partition(topic, id);
        let reply = PollReply { polled, records, connection, asked_at };
        let outcome = partition.handle_reply(cursor, reply, has_retention);
        if matches!(outcome, PollOutcome::Records(_) | PollOutcome::CaughtUp) {
            partition.measure(polled);
            partition.clear_doubt();
        }
        if !matches!(
            outcome,
            PollOutcome::Doubtful(_) | PollOutcome::Again | PollOutcome::OverlapAlone
        ) {
            partition.short_since = None;
        }
        let end = partition.end.map_or(0, |(end, _)| end);
        if let Some(shown) = partition.handle_outcome(cursor, &outcome) {
            self.schedule_poll(cx.now.mono, topic, id, shown);
        }
        if let PollOutcome::Records(records) = outcome {
            let records = records.into();
            let bytes = polled.body_len();
            return Ok(AnswerEffect::Page(PolledPage {
                topic,
                partition: id,
                records,
                bytes,
                end,
            }));
        }
        let is_gap = matches!(outcome, PollOutcome::Expired(_));
        let Some(moved) = self.apply_policy(cx, (topic, id), position, outcome)? else {
            return Ok(AnswerEffect::None);
        };
        if is_gap {
            position.expired = position.expired.saturating_add(moved.next - cursor.next);
        }
        position.topics[place].partitions.insert(id, moved);
        Ok(AnswerEffect::Moved)
    }

    /// Where the cursor moves after a reply without usable messages.
    fn apply_policy(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (topic, id): (usize, u32),
        position: &MirrorPosition,
        outcome: PollOutcome,
    ) -> Result<Option<PartitionCursor>, SourceError> {
        let cursor = position.cursor(self.place(topic), id);
        let next = cursor.next;
        let created_at = position.topics[self.place(topic)].created_at.unwrap_or(0);
        let known = self.partition(topic, id).known_log(cursor, created_at, id);
        if let PollOutcome::Begins(start)
        | PollOutcome::Expired(start)
        | PollOutcome::Vanished(start) = outcome
            && !self.nodes.observer(&self.plan, topic).confirms_start(&known, start)
        {
            self.request_comparison(cx, topic, id);
            self.partition(topic, id).doubt_start();
            self.wait(cx.now.mono, topic, id);
            return Ok(None);
        }
        match outcome {
            PollOutcome::Records(_)
            | PollOutcome::CaughtUp
            | PollOutcome::Again
            | PollOutcome::OverlapAlone => Ok(None),
            PollOutcome::NeedsLookup => {
                self.look_up_now(cx.now.mono, topic);
                Ok(None)
            }
            PollOutcome::Anchored(cursor) => Ok(Some(cursor)),
            PollOutcome::Begins(offset) => Ok(Some(PartitionCursor::at_log_start(offset))),
            PollOutcome::Hole(offset) => {
                cx.warn(self.about(topic, id, &describe_hole(next, offset)));
                Ok(Some(PartitionCursor::reached(offset)))
            }
            PollOutcome::Expired(earliest) => {
                let end = self.partition(topic, id).end.map_or(0, |(end, _)| end);
                let subject = format!("{} partition {id}", self.name(topic));
                apply_on_offset_expired(&self.plan, cx, &subject, next, earliest..end).map(Some)
            }
            PollOutcome::Vanished(_) if cursor.basis == Basis::Earliest => Ok(None),
            PollOutcome::Vanished(end) => {
                let why =
                    format!("the log ends at {end}, but has no message from offset {next} on");
                report(cx, (reason::OFFSET_EXPIRED.code, 1), self.about(topic, id, &why));
                Ok(None)
            }
            PollOutcome::Wrong(why) => {
                Err(SourceError::Retry(reason::UPSTREAM_PROTOCOL, self.about(topic, id, &why)))
            }
            PollOutcome::Doubtful(shown) => self.judge(cx, topic, cursor, &known, shown),
        }
    }

    /// Shows a reply to the partition's judge, and returns where the cursor moves.
    fn judge(
        &mut self,
        cx: &mut SourceCtx<'_>,
        topic: usize,
        cursor: PartitionCursor,
        known: &KnownLog,
        shown: ShownLog,
    ) -> Result<Option<PartitionCursor>, SourceError> {
        let id = known.partition;
        let now = cx.now.mono;
        let by = self.nodes.observer(&self.plan, topic);
        let reader = &mut self.topics[topic].partitions[id as usize];
        let has_differed = shown.first.is_some() && !reader.is_probing();
        match reader.judge(known, &Observation::Poll(shown), &by, now) {
            // This node has kept what the others have trimmed, so its message becomes the anchor.
            Verdict::Continue if has_differed => {
                return Ok(Some(PartitionCursor::reached(cursor.next)));
            }
            Verdict::Doubted(doubt) if doubt.probe() == Some(Probe::Lookup) => {
                self.look_up_now(now, topic)
            }
            Verdict::Continue | Verdict::Doubted(_) => self.wait(now, topic, id),
            Verdict::Ended(ending) => {
                return self.end_log(cx, topic, cursor, known, (ending, shown)).map(Some);
            }
        }
        Ok(None)
    }

    /// Handles the verdict that a partition has another log. Returns the cursor in that one.
    fn end_log(
        &mut self,
        cx: &mut SourceCtx<'_>,
        topic: usize,
        cursor: PartitionCursor,
        known: &KnownLog,
        (ending, shown): (Ending, ShownLog),
    ) -> Result<PartitionCursor, SourceError> {
        let id = known.partition;
        let detail = self.about(topic, id, &ending.describe(known, &shown));
        let unread = std::mem::take(self.partition(topic, id)).backlog(cursor);
        self.nodes.handle_ending();
        if cursor.next == 0 {
            // No policy applies, because the next log is read from the same offset.
            let text = format!("{detail}; {unread} messages were purged before they were read");
            report(cx, (reason::ROUTED_HISTORY_LOST.code, unread), text);
        } else {
            let problem =
                problem_in(self.name(topic), Some(id), reason::ROUTED_HISTORY_LOST, detail);
            apply_on_history_changed(&self.plan, cx, problem, unread)?;
        }
        self.look_up_now(cx.now.mono, topic);
        Ok(PartitionCursor::default())
    }

    /// Has the topic looked up before any further poll.
    fn look_up_now(&mut self, now: Millis, topic: usize) {
        self.topics[topic].lookup_at = self.topics[topic].lookup_at.min(now);
    }

    /// Returns whether a reply must be dropped, because its node may have missed a purge. Nothing
    /// else ties the first messages of a partition to its present log.
    fn waits_for_majority(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (topic, id): (usize, u32),
        is_first: bool,
    ) -> bool {
        let has_left_node = std::mem::take(&mut self.partition(topic, id).has_left_node);
        let is_doubted = is_first && self.nodes.doubts_first_messages(&self.plan, topic);
        if is_doubted && self.nodes.may_have_reached_ended_log() {
            self.request_comparison(cx, topic, id);
        }
        if is_doubted {
            self.wait(cx.now.mono, topic, id);
        }
        is_doubted || (is_first && has_left_node)
    }

    /// Has the nodes compared soon, including the starts of this partition.
    fn request_comparison(&self, cx: &mut SourceCtx<'_>, topic: usize, partition: u32) {
        let cluster = self.plan.from.key.clone();
        cx.request(Action::CompareStarts { cluster, topic: self.name(topic).clone(), partition });
    }

    /// Delays the partition's next poll if this one was answered from a deleted topic, and returns
    /// whether it did.
    ///
    /// In a cluster the wait ends after `reset_grace`, because the suspicion may be false there. A
    /// node without a replica can report the partition as empty for ever, and clock skew can make
    /// its messages seem older than the partition.
    fn waits_for_removal(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (topic, id): (usize, u32),
        cursor: PartitionCursor,
        polled: &Polled,
    ) -> bool {
        // Once a message has been read, each poll checks by itself that the log is still the same.
        let row = self.topics[topic].rows.get(id as usize).filter(|_| !cursor.has_message());
        if !row.is_some_and(|row| is_from_deleted_topic(polled, row)) {
            self.partition(topic, id).deleted_topic_seen_since = None;
            return false;
        }
        let now = cx.now.mono;
        let since = *self.partition(topic, id).deleted_topic_seen_since.get_or_insert(now);
        if now.since(since) < self.plan.reset_grace || !self.nodes.may_lag() {
            self.wait(now, topic, id);
            return true;
        }
        if polled.count > 0 {
            let why = "messages that are older than the partition are read after reset_grace; \
                       they belong to a deleted topic unless the clocks of the nodes differ";
            cx.warn(self.about(topic, id, why));
        }
        false
    }

    /// Delays a partition whose log is in doubt. The topic is looked up first, because it may have
    /// been replaced.
    fn wait(&mut self, now: Millis, topic: usize, id: u32) {
        let pause = self.plan.retry_interval;
        self.topics[topic].lookup_at = self.topics[topic].lookup_at.min(now + pause);
        let partition = self.partition(topic, id);
        partition.schedule.back_off_until(now + pause);
        partition.short_since.get_or_insert(now);
    }

    fn partition(&mut self, topic: usize, id: u32) -> &mut PartitionReader {
        &mut self.topics[topic].partitions[id as usize]
    }

    fn name(&self, topic: usize) -> &TopicName {
        &self.plan.topics[topic].upstream
    }

    fn describe_other(&self, topic: usize, seen: u64, known: u64) -> String {
        let lacks = self.topics[topic].no_copy.map(|(_, id)| {
            format!("; partition {id} does not hold the last message that was read")
        });
        let name = self.name(topic);
        let seen = CreationTime(seen);
        let known = CreationTime(known);
        let lacks = lacks.unwrap_or_default();
        format!("{name} was created at {seen}, the one that was read at {known}{lacks}")
    }

    fn about(&self, topic: usize, id: u32, what: &str) -> String {
        format!("{} partition {id}: {what}", self.name(topic))
    }
}
