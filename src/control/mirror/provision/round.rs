//! Decides the next step of a topic's *round* from the reply to its current step. A round looks up
//! the topic on both clusters and creates what is missing, and is repeated periodically.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::checks::{CheckOutcome, Checks};
use super::link::ClusterReachability;
use super::records::ControlRecords;
use super::sharing::Sharing;
use super::topic::{ProvisionStep, ProvisionedTopic};
use super::typos::TopicTypos;
use super::{Notice, Output, Side, options};
use crate::config::{MirrorPlan, OnDestinationLost, OnMissingUpstream, Partitions, TopicPlan};
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_wire::error::READ_ONLY_REASON;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::v08::CreationTime;
use crate::iggy_wire::{Reply, ServerError, TopicInfo};
use crate::ingest::iggy::evidence::Evidence;
use crate::net::error::ConnFailure;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::mirror::history::describe_reversed;
use crate::shard::mirror::stop::destination_lost_reason;
use crate::status::reason::{self, Reason};
use crate::time::Now;

/// The state that the rounds of all topics share.
pub(super) struct ProvisionRounds {
    pub plan: Arc<MirrorPlan>,
    rng: fastrand::Rng,
    /// Indexed by [`Side`].
    pub links: [ClusterReachability; 2],
    /// The topic options that the destination supports, once queried.
    pub catalogue: Option<BTreeSet<String>>,
    logged_options: BTreeSet<String>,
    /// What a majority of upstream's nodes has shown.
    pub evidence: Evidence,
    pub outputs: Vec<Output>,
    pub records: ControlRecords,
    pub typos: TopicTypos,
    pub checks: Checks,
    /// `None` unless other daemons provision the source too.
    pub sharing: Option<Sharing>,
    /// See [`super::Provisioner::take_events`].
    pub events: Vec<((usize, u32), MirrorEvent)>,
}

impl ProvisionRounds {
    pub fn new(plan: Arc<MirrorPlan>, records: ControlRecords, seed: u64) -> ProvisionRounds {
        let links =
            [Side::Upstream, Side::Downstream].map(|side| ClusterReachability::new(&plan, side));
        ProvisionRounds {
            checks: Checks::new(plan.clone()),
            plan,
            rng: fastrand::Rng::with_seed(seed),
            links,
            catalogue: None,
            logged_options: BTreeSet::new(),
            evidence: Evidence::default(),
            outputs: Vec::new(),
            records,
            typos: TopicTypos::default(),
            sharing: None,
            events: Vec::new(),
        }
    }

    pub fn link(&self, side: Side) -> &ClusterReachability {
        &self.links[side as usize]
    }

    /// Sends an event to each feed of the topic.
    pub fn tell_feeds(&mut self, topic: &ProvisionedTopic, event: &MirrorEvent) {
        self.events.extend(topic.added.iter().map(|id| ((topic.index, *id), event.clone())));
    }

    /// See [`Checks::is_skipped`].
    pub fn is_skipped(&self, name: &TopicPlan) -> bool {
        self.checks.is_skipped(name)
    }

    /// Takes the answer to the topic's step, or with `is_roster` to the roster query before it.
    pub fn handle_answer(
        &mut self,
        now: Now,
        topic: &mut ProvisionedTopic,
        is_roster: bool,
        answer: Result<Reply, CallError>,
    ) {
        let side = topic.step.side() as usize;
        let link = &mut self.links[side];
        let reply = match answer {
            Ok(reply) => Ok(reply),
            Err(CallError::Failed(failure)) => Err(failure),
            Err(CallError::Unreachable(error)) => return self.unreachable(now, topic, &error),
        };
        link.handle_contact();
        let silent = link.silent;
        let is_lost = matches!(reply, Err(Failure::Lost));
        match reply {
            reply if is_roster => {
                let reply = reply;
                if let Err(detail) = link.handle_roster(reply) {
                    self.retry(now, topic, silent, detail);
                }
            }
            answer if topic.step.is_check() => {
                match self.checks.handle_answer(now, topic, &mut self.records, (answer, silent)) {
                    Some(outcome) => self.follow(now, topic, outcome),
                    None => self.check(now, topic),
                }
            }
            Ok(answer) => self.replied(now, topic, answer),
            Err(Failure::Refused(code)) => self.refused(now, topic, ServerError { code }),
            Err(failure) => {
                let detail = topic.describe(failure.to_string());
                self.unknown(now, topic, silent, detail);
            }
        }
        self.outputs.extend(self.checks.notices.drain(..).map(Output::Notice));
        if is_lost {
            // The next connection may lead to another server.
            self.links[side].several = None;
        }
    }

    fn replied(&mut self, now: Now, topic: &mut ProvisionedTopic, reply: Reply) {
        match (topic.step, reply) {
            (ProvisionStep::FindUpstream, Reply::Topic(Some(info))) => {
                self.upstream(now, topic, &info)
            }
            (ProvisionStep::FindUpstream, Reply::Topic(None)) => self.upstream_missing(now, topic),
            (ProvisionStep::FindDownstream, Reply::Topic(Some(info))) => {
                self.downstream(now, topic, &info)
            }
            (ProvisionStep::FindDownstream, Reply::Topic(None)) => {
                self.downstream_missing(now, topic)
            }
            (ProvisionStep::AskOptions, Reply::Options(options)) => {
                self.catalogue = Some(options.into_iter().map(|option| option.key).collect());
                topic.go(ProvisionStep::CreateStream, now.mono);
            }
            (step, _) if step.changes_something() => self.changed(now, topic),
            _ => {
                let detail = topic.describe("a reply of another kind");
                self.retry(now, topic, reason::NOT_ACCEPTED, detail);
            }
        }
    }

    /// A creation or growth is done, by this request or by an earlier one.
    fn changed(&mut self, now: Now, topic: &mut ProvisionedTopic) {
        if matches!(topic.step, ProvisionStep::Grow { .. }) {
            topic.grow_at = now.mono + self.link(Side::Downstream).settle();
        }
        let next = match topic.step {
            ProvisionStep::CreateUpstreamStream => ProvisionStep::CreateUpstreamTopic,
            ProvisionStep::CreateStream => ProvisionStep::CreateTopic,
            step => {
                topic.changed = true;
                self.log_change(topic);
                step.look_up()
            }
        };
        // A new copy keeps its turn, so that its mark follows at once.
        let is_unmarked = topic.step == ProvisionStep::CreateTopic;
        topic.go(next, if is_unmarked { topic.due } else { now.mono });
    }

    pub fn upstream(&mut self, now: Now, topic: &mut ProvisionedTopic, info: &TopicInfo) {
        if let Some(seen_at) = self.records.take_replaced(&topic.name, info.created_at)
            && topic.added.is_empty()
        {
            topic.forget_first_sight(seen_at);
            let name = &topic.name.upstream;
            let text = format!("upstream topic {name} was replaced before anything was copied");
            self.outputs.push(Output::Notice(Notice::Unusual(text)));
        }
        self.typos.handle_found(&topic.name.upstream);
        for row in topic.upstream.iter().flat_map(|known| &known.partitions) {
            if self.plan.follows_history()
                && info.partition(row.id).is_none_or(|it| it.created_at != row.created_at)
            {
                self.events.push(((topic.index, row.id), MirrorEvent::PartitionChanged));
            }
        }
        topic.found_upstream(info);
        topic.round_at = now.mono;
        self.records.check_recovery(topic, info.created_at);
        if !self.is_skipped(&topic.name) {
            self.records.handle_found(topic, info, now.wall);
        }
        self.checks.handle_upstream(now, topic, info);
        self.check(now, topic);
    }

    /// Runs the checks that follow a lookup.
    fn check(&mut self, now: Now, topic: &mut ProvisionedTopic) {
        let outcome = self.checks.poll(now, topic, &mut self.records);
        self.follow(now, topic, outcome);
    }

    fn follow(&mut self, now: Now, topic: &mut ProvisionedTopic, outcome: CheckOutcome) {
        match outcome {
            CheckOutcome::Ask(step) => topic.step = step,
            CheckOutcome::Pass => match topic.destination.take() {
                Some((info, is_old)) => self.supply(now, topic, &info, is_old),
                None => {
                    self.share_start(&topic.name);
                    topic.go(ProvisionStep::FindDownstream, now.mono);
                }
            },
            CheckOutcome::Wait(until, reason, detail) => {
                self.answer_feeds(topic, Err(&detail));
                topic.backoff.reset();
                topic.go(ProvisionStep::FindUpstream, until);
                topic.condition.update((reason, detail).into(), now);
            }
            CheckOutcome::Retry(reason, detail) => self.retry(now, topic, reason, detail),
            CheckOutcome::Echo(detail) => {
                self.tell_feeds(topic, &MirrorEvent::LoopDetected(detail.clone()));
                self.answer_feeds(topic, Err(&detail));
                topic.end(reason::ECHO, detail, now);
            }
        }
    }

    fn share_start(&mut self, name: &TopicPlan) {
        self.sharing.iter_mut().for_each(|sharing| sharing.fixed.push(name.clone()));
    }

    fn upstream_missing(&mut self, now: Now, topic: &mut ProvisionedTopic) {
        let detail = format!("upstream topic {} does not exist", topic.name.upstream);
        topic.missing_at.get_or_insert(now.wall);
        topic.is_missing = true;
        topic.found_at = Some(now.mono);
        self.checks.handle_missing(&topic.name);
        let created = std::mem::take(&mut topic.changed);
        // An upstream topic that was already mirrored is never recreated, because its history is
        // gone.
        let is_new = topic.added.is_empty();
        if is_new {
            self.records.handle_missing(&topic.name, now.wall);
            self.share_start(&topic.name);
        }
        let is_absent = self.evidence.date_absence(&topic.name.upstream, 0, now.mono).is_some();
        match self.plan.on_missing_upstream {
            // A discovered topic is missing only because somebody has deleted it.
            _ if topic.is_discovered => self.retry(now, topic, reason::UPSTREAM_DELETED, detail),
            OnMissingUpstream::Create if is_new && !created => {
                topic.go(ProvisionStep::CreateUpstreamStream, now.mono);
            }
            OnMissingUpstream::Fail if is_new && is_absent => {
                self.typos.handle_missing(&topic.name.upstream);
                topic.end(reason::MISSING_UPSTREAM, detail, now);
            }
            OnMissingUpstream::Wait if is_new => {
                self.typos.handle_missing(&topic.name.upstream);
                self.retry(now, topic, reason::WAITING_UPSTREAM, detail);
            }
            _ if is_new => self.retry(now, topic, reason::WAITING_UPSTREAM, detail),
            _ => self.retry(now, topic, reason::TOPIC_GONE, detail),
        }
    }

    /// Decides whether an absent destination is created, awaited or reported as lost.
    fn downstream_missing(&mut self, now: Now, topic: &mut ProvisionedTopic) {
        let detail = format!("destination topic {} does not exist", topic.name.downstream);
        if topic.is_reversed() {
            return self.retry_reversed(now, topic);
        }
        if topic.changed {
            let detail = format!("{detail} right after it was created");
            return self.retry(now, topic, reason::WAITING_DESTINATION, detail);
        }
        if topic.is_untouched() {
            topic.downstream_created_at = 0;
        } else if topic.ensuring.is_empty() {
            if topic.becomes_absent() {
                // An idle feed would not notice before its next message.
                self.outputs.push(Output::LookAgain { topic: topic.index, created_at: 0 });
            }
            let reason = match self.plan.on_destination_lost {
                OnDestinationLost::Fail => destination_lost_reason(&self.plan),
                OnDestinationLost::Refill => reason::WAITING_DESTINATION,
            };
            return self.retry(now, topic, reason, detail);
        }
        if !topic.may_create(now.mono) {
            if !topic.is_released() {
                self.outputs.push(Output::Release { topic: topic.index });
                topic.create_at = now.mono + self.plan.max_retry_interval;
            }
            topic.go(ProvisionStep::FindUpstream, topic.create_at);
            let detail = format!("{detail}; waiting for the sends in flight to that topic to end");
            topic.condition.update((reason::WAITING_DESTINATION, detail).into(), now);
        } else if self.plan.auto_create {
            let is_known = self.catalogue.is_some();
            let step =
                if is_known { ProvisionStep::CreateStream } else { ProvisionStep::AskOptions };
            topic.go(step, now.mono);
        } else {
            self.retry(now, topic, reason::WAITING_DESTINATION, detail);
        }
    }

    fn downstream(&mut self, now: Now, topic: &mut ProvisionedTopic, info: &TopicInfo) {
        let name = topic.name.downstream.clone();
        let is_old = std::mem::take(&mut topic.changed) || now.mono < topic.grow_at;
        topic.released.clear();
        if CreationTime(info.created_at).is_stand_in() {
            let detail = format!("destination topic {name}: {READ_ONLY_REASON}");
            return self.retry(now, topic, reason::READ_ONLY_SERVER, detail);
        }
        if topic.name.is_one() && topic.is_upstream(info) {
            let detail = format!(
                "{name} would be copied onto itself: the topics of both clusters were created at \
                 the same microsecond"
            );
            return topic.end(reason::ONTO_ITSELF, detail, now);
        }
        if topic.is_reversed() {
            return self.retry_reversed(now, topic);
        }
        let fails_on_loss = self.plan.on_destination_lost == OnDestinationLost::Fail;
        if topic.is_another(info.created_at) {
            let created_at = info.created_at;
            self.outputs.push(Output::LookAgain { topic: topic.index, created_at });
            if !topic.has_begun && fails_on_loss {
                // The feeds then report which topic they began in, if any.
                self.outputs.push(Output::Release { topic: topic.index });
            }
        }
        let is_balanced = self.plan.partitions == Partitions::Balanced;
        if fails_on_loss
            && let Some(detail) =
                topic.lost(info, !is_old && !is_balanced, self.plan.follows_history())
        {
            let reason = destination_lost_reason(&self.plan);
            return self.retry(now, topic, reason, detail);
        }
        // An idle feed would not notice a purge before its next message.
        if info.created_at == topic.downstream_created_at {
            let empty: Vec<u32> = match is_balanced {
                true if info.is_unwritten() => topic.added.iter().copied().collect(),
                true => Vec::new(),
                false => {
                    info.partitions.iter().filter(|it| it.end() == 0).map(|it| it.id).collect()
                }
            };
            let event =
                |id| ((topic.index, id), MirrorEvent::DestinationEmpty(info.partitions_count));
            self.events.extend(empty.into_iter().map(event));
            let ends = info.partitions.iter().fold(0, |sum, row| row.end().saturating_add(sum));
            let has_shrunk =
                (1..std::mem::replace(&mut topic.destination_ends, ends)).contains(&ends);
            if is_balanced {
                self.tell_feeds(topic, &MirrorEvent::DestinationPartitions(info.partitions_count));
            }
            if is_balanced && has_shrunk {
                self.tell_feeds(topic, &MirrorEvent::DestinationShrunk);
            }
            // An idle feed would not notice either what a former owner has appended late.
            let rows = info.partitions.iter().filter(|_| self.sharing.is_some() && !is_balanced);
            let rows = rows.filter(|row| !topic.remote.contains(&row.id));
            let ends =
                rows.map(|row| ((topic.index, row.id), MirrorEvent::DestinationEnd(row.end())));
            self.events.extend(ends);
        }
        self.checks.handle_destination(now, topic, info);
        topic.destination = Some((info.clone(), is_old));
        self.check(now, topic);
    }

    /// Starts the feeds, once the destination has enough partitions.
    fn supply(&mut self, now: Now, topic: &mut ProvisionedTopic, info: &TopicInfo, is_old: bool) {
        let name = topic.name.downstream.clone();
        let is_balanced = self.plan.partitions == Partitions::Balanced;
        let wanted = topic.upstream.as_ref().map_or(0, |info| info.partitions_count);
        let have = info.partitions_count;
        if have >= wanted || is_balanced {
            return self.found(now, topic, info.created_at, wanted);
        }
        let detail =
            format!("destination topic {name} has {have} partitions, upstream has {wanted}");
        if !self.plan.auto_create {
            self.found(now, topic, info.created_at, have);
            topic.condition.update((reason::WAITING_DESTINATION, detail).into(), now);
        } else if is_old || !self.may_grow(now, &topic.name) {
            self.retry(now, topic, reason::PARTITIONS_PENDING, detail);
        } else {
            topic.go(ProvisionStep::Grow { add: wanted - have }, now.mono);
        }
    }

    fn may_grow(&self, now: Now, name: &TopicPlan) -> bool {
        let settle = self.link(Side::Downstream).settle();
        self.sharing.as_ref().is_none_or(|sharing| sharing.may_grow(now.mono, name, settle))
    }

    /// Both topics exist. Adds feeds for the first `partitions` partitions and ends the round.
    fn found(&mut self, now: Now, topic: &mut ProvisionedTopic, created_at: u64, partitions: u32) {
        let upstream_created_at = topic.upstream.as_ref().map_or(0, |info| info.created_at);
        let other_mirror = topic.checks.loop_guard.other_mirror(&topic.name.upstream);
        if topic.checks.other_mirror != other_mirror {
            self.tell_feeds(topic, &MirrorEvent::OtherMirror(other_mirror.clone()));
            topic.checks.other_mirror = other_mirror;
        }
        for partition in 0..partitions {
            if topic.added.insert(partition) {
                self.outputs.push(topic.add(partition, None, upstream_created_at, created_at));
            }
        }
        let rows = topic.upstream.iter().flat_map(|info| &info.partitions);
        let rows = rows.filter(|row| self.plan.follows_history() && row.id < partitions);
        topic.supplied.extend(rows.map(|row| (row.id, row.created_at)));
        self.answer_feeds(topic, Ok(created_at));
        topic.downstream_created_at = created_at;
        topic.found_at = topic.watched_at.or(Some(now.mono));
        topic.backoff.reset();
        topic.go(ProvisionStep::FindUpstream, now.mono + self.plan.discovery_interval);
        topic.condition.update((reason::RUNNING, String::new()).into(), now);
    }

    fn refused(&mut self, now: Now, topic: &mut ProvisionedTopic, error: ServerError) {
        let is_change = topic.step.changes_something();
        if is_change && (error.is_exists() || error.is_already_applied()) {
            return self.changed(now, topic);
        }
        // The stream may exist: the server checks the grant first.
        if topic.step.creates_stream() && error.is_unauthorized() {
            topic.is_stream_denied = true;
            return self.changed(now, topic);
        }
        if topic.step == ProvisionStep::AskOptions && error.is_unsupported() {
            return self.replied(now, topic, Reply::Options(Vec::new()));
        }
        let lacks_stream = topic.is_stream_denied && is_change && error.is_not_found();
        if lacks_stream || error.is_unauthorized() {
            let right = if lacks_stream { Right::CreateStream } else { topic.step.right() };
            let name = topic.subject();
            let detail = topic.describe(right.lacking(&name.stream, &name.topic));
            return self.retry(now, topic, reason::UNAUTHORIZED, detail);
        }
        let detail = topic.describe(error);
        if error.is_unknown_outcome() {
            self.unknown(now, topic, reason::NOT_ACCEPTED, detail);
        } else if error.code == ServerError::READ_ONLY {
            self.retry(now, topic, reason::READ_ONLY_SERVER, detail);
        } else if is_change && !error.is_passing() {
            self.retry(now, topic, reason::CREATE_REFUSED, detail);
        } else {
            self.retry(now, topic, reason::NOT_ACCEPTED, detail);
        }
    }

    /// The outcome of a change is unknown, so the settle time passes before the lookup.
    fn unknown(&mut self, now: Now, topic: &mut ProvisionedTopic, reason: Reason, detail: String) {
        if topic.step.changes_something() {
            topic.quiet_until = now.mono + self.link(topic.step.side()).settle();
            topic.grow_at = topic.quiet_until;
        }
        self.retry(now, topic, reason, detail);
    }

    /// The round has failed. It starts again from the lookups after a back-off.
    pub fn retry(
        &mut self,
        now: Now,
        topic: &mut ProvisionedTopic,
        reason: Reason,
        detail: String,
    ) {
        self.answer_feeds(topic, Err(&detail));
        topic.changed = false;
        let due = now.mono + topic.backoff.failed(&mut self.rng);
        topic.go(ProvisionStep::FindUpstream, due);
        topic.condition.update((reason, detail).into(), now);
    }

    fn retry_reversed(&mut self, now: Now, topic: &mut ProvisionedTopic) {
        let detail = describe_reversed(&topic.name.upstream);
        self.retry(now, topic, reason::REVERSED, detail);
    }

    fn unreachable(&mut self, now: Now, topic: &mut ProvisionedTopic, error: &ConnFailure) {
        let side = topic.step.side();
        self.links[side as usize].handle_unreachable(now, error, &mut self.rng);
        if side == Side::Downstream {
            // The next connection may lead to another server.
            self.catalogue = None;
        }
        self.answer_feeds(topic, Err(&error.to_string()));
        topic.step = topic.step.look_up();
    }

    /// Answers the feeds that have requested the destination.
    fn answer_feeds(&mut self, topic: &mut ProvisionedTopic, result: Result<u64, &str>) {
        let ready = |feed| Output::Ready { feed, result: result.map_err(str::to_owned) };
        self.outputs.extend(topic.ensuring.drain(..).map(ready));
    }

    fn log_change(&mut self, topic: &ProvisionedTopic) {
        let TopicPlan { upstream, downstream } = &topic.name;
        let notice = match topic.step {
            ProvisionStep::CreateUpstreamTopic => Notice::Unusual(format!(
                "upstream topic {upstream} was missing and is created with one partition \
                 (on_missing_upstream = \"create\")"
            )),
            ProvisionStep::Grow { add } => {
                Notice::Done(format!("destination topic {downstream} is grown by {add} partitions"))
            }
            _ => {
                let count = topic.upstream.as_ref().map_or(1, |info| info.partitions_count);
                Notice::Done(format!(
                    "destination topic {downstream} is created with {count} partitions"
                ))
            }
        };
        self.outputs.push(Output::Notice(notice));
        let (ProvisionStep::CreateTopic, Some(info), Some(known)) =
            (topic.step, &topic.upstream, &self.catalogue)
        else {
            return;
        };
        for key in options::options_for(info, known).1 {
            if self.logged_options.insert(key.to_owned()) {
                let text = format!(
                    "topic option {key} of {upstream} is left out: cluster {} does not know it",
                    self.plan.to.key
                );
                self.outputs.push(Output::Notice(Notice::Unusual(text)));
            }
        }
    }
}
