//! The provisioner of one source finds its topics, creates and grows what is missing, and decides
//! which feeds run. It is pure: replies go in and requests come out.
//!
//! ```text
//! look up upstream ─▶ look up destination ─▶ enough partitions ─▶ feeds, look again later
//!   │ missing: wait, create or fail   │ missing: options ─▶ stream ─▶ topic ─▶ look up again
//!   └─────────────────────────────────┴ too few: add the difference ─▶ look up again
//! ```
//! One request is in flight at a time. A lookup follows every creation, after the settle time if
//! the outcome is unknown. Adding partitions is not idempotent, so it is never done twice within
//! the settle time: the lookup in between may be stale. Partitions with a saved position get their
//! feeds before any lookup, so that no save of their shard can lose them. If their destination is
//! absent, it is created again only when a feed requests that ([`Provisioner::ensure`]).

mod absent;
mod nodes;
pub mod options;
mod output;
#[cfg(test)]
mod tests;
mod topic;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use self::nodes::silent;
pub use self::output::{NewFeed, Next, Notice, Output, Side};
#[cfg(test)]
pub(crate) use self::tests::plan as sample_plan;
use self::topic::{Link, Step, Topic, Topics, describe_failure};
use crate::batch::FeedId;
use crate::commit::policy::Backoff;
use crate::config::{
    ClusterPlan, MirrorPlan, OnDestinationLost, OnMissingUpstream, Partitions, TopicPlan,
};
use crate::iggy_wire::{Reply, Request, ServerError, TopicInfo};
use crate::shard::event::{ConnError, Failure, RequestError};
use crate::shard::snapshot::SourceFinding;
use crate::statefile::FeedState;
use crate::status::reason::{self, Reason};
use crate::status::{Condition, Status, condition};
use crate::time::{Millis, Now};

/// Look-ups, creations and feeds of one source.
pub struct Provisioner {
    plan: Arc<MirrorPlan>,
    rng: fastrand::Rng,
    topics: Topics,
    /// The due topics with their due times, the oldest last. One scan serves many requests.
    due: Vec<(Millis, TopicPlan)>,
    links: [Link; 2],
    /// The topic options that the destination supports, once queried.
    catalogue: Option<BTreeSet<String>>,
    logged_options: BTreeSet<String>,
    asked: Option<TopicPlan>,
    /// The request in flight is the roster query, not the topic's step.
    asks_nodes: bool,
    /// Set while the operator has paused the source.
    paused: Option<Condition>,
    outputs: Vec<Output>,
}

impl Provisioner {
    /// `saved`: newest entry of every feed of this source, from all its files.
    pub fn new(now: Now, plan: Arc<MirrorPlan>, saved: &[FeedState], seed: u64) -> Provisioner {
        let backoff = Backoff::new(plan.retry_interval, plan.max_retry_interval);
        let topics = Topics::new(&plan.topics, &backoff, now);
        let links = [Link::new(backoff.clone()), Link::new(backoff)];
        let mut provisioner = Provisioner {
            rng: fastrand::Rng::with_seed(seed),
            topics,
            due: Vec::new(),
            links,
            catalogue: None,
            logged_options: BTreeSet::new(),
            asked: None,
            asks_nodes: false,
            paused: None,
            outputs: Vec::new(),
            plan,
        };
        provisioner.resume(saved);
        provisioner
    }

    /// The outputs since the last call.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// The problems that keep a connection or a topic from running.
    pub fn findings(&self) -> Vec<SourceFinding> {
        let source = &self.plan.key;
        let finding = |topic, condition: &Condition| SourceFinding {
            source: source.clone(),
            topic,
            condition: condition.clone(),
        };
        let is_reported = |topic: &&Topic| match self.paused {
            // A paused topic that has feeds is reported by them.
            Some(_) => topic.added.is_empty(),
            None => topic.condition.status != Status::Running,
        };
        let mut topics: Vec<_> = self.topics.iter().filter(is_reported).collect();
        topics.sort_unstable_by_key(|topic| topic.index);
        let topics = topics.into_iter().map(|topic| {
            let condition = self.paused.as_ref().unwrap_or(&topic.condition);
            finding(Some(topic.name.upstream.clone()), condition)
        });
        let links = self.links.iter().filter(|_| self.paused.is_none());
        let links = links.filter_map(|link| Some(finding(None, link.condition.as_ref()?)));
        links.chain(topics).collect()
    }

    /// Pauses or resumes the source. No request is made while it is paused, and afterwards every
    /// topic starts again from its lookups.
    pub fn rest(&mut self, now: Now, paused: bool) {
        match (paused, &self.paused) {
            (true, None) => self.paused = Some(condition(reason::PAUSED, String::new(), now)),
            (false, Some(_)) => {
                self.paused = None;
                self.look_again(now, |step| step != Step::Ended);
            }
            _ => {}
        }
    }

    /// Restarts the source, including the topics that have failed.
    pub fn begin_again(&mut self, now: Now) {
        self.links.iter_mut().for_each(|link| link.retry_at = now.mono);
        self.look_again(now, |_| true);
    }

    /// Starts a new round for these topics, except the one with a request in flight.
    fn look_again(&mut self, now: Now, of: impl Fn(Step) -> bool) {
        for topic in self.topics.iter_mut() {
            if self.asked.as_ref() != Some(&topic.name) && of(topic.step) {
                topic.changed = false;
                topic.backoff.reset();
                topic.go(Step::FindUpstream, now);
            }
        }
    }

    /// A feed found its destination absent and its policy is to fill it again.
    pub fn ensure(&mut self, now: Now, topic: usize, feed: FeedId) {
        let plan = &self.plan;
        let refusal = if plan.on_destination_lost != OnDestinationLost::Refill {
            Some("on_destination_lost is not \"refill\"")
        } else if !plan.auto_create {
            Some("auto_create = false: the topic has to be created by hand")
        } else {
            None
        };
        if let Some(why) = refusal {
            self.outputs.push(Output::Ready { feed, result: Err(why.into()) });
            return;
        }
        if let Some(topic) = self.topics.at(&self.plan, topic) {
            let is_asked = self.asked.as_ref() == Some(&topic.name);
            topic.ensuring.push(feed);
            // A round under way ends in a look-up of the destination anyway.
            if !is_asked && !topic.step.changes_something() {
                topic.step = Step::FindUpstream;
                topic.due = now.mono;
            }
        }
    }

    /// Whether this reply shows fewer partitions than there are feeds. If so, call
    /// [`Provisioner::copied`] first.
    pub fn lacks_partitions(&self, answer: &Result<Reply, RequestError>) -> bool {
        let Some(topic) = self.asked.as_ref().map(|key| &self.topics[key]) else { return false };
        let Ok(Reply::Topic(found)) = answer else { return false };
        let count = found.as_ref().map_or(0, |info| info.partitions_count);
        topic.step == Step::FindDownstream && topic.added.range(count..).count() > 0
    }

    /// Records the topic index and partition of each feed that has copied messages.
    pub fn copied(&mut self, feeds: impl IntoIterator<Item = (usize, u32)>) {
        for (topic, partition) in feeds {
            if let Some(topic) = self.topics.at(&self.plan, topic) {
                topic.copied.insert(partition);
            }
        }
    }

    /// A feed has released a destination that is gone. `began_in` is the creation time of the topic
    /// in which it has a position.
    pub fn released(&mut self, now: Now, topic: usize, feed: FeedId, began_in: Option<u64>) {
        let settle = self.settle(Side::Downstream);
        let Some(topic) = self.topics.at(&self.plan, topic) else { return };
        let is_asked = self.asked.as_ref() == Some(&topic.name);
        topic.release(feed, began_in);
        if !topic.is_released() {
            return;
        }
        // Their sends may arrive until then and must not reach the new topic.
        topic.create_at = now.mono + settle;
        if !is_asked && !topic.step.changes_something() {
            topic.step = Step::FindUpstream;
            topic.due = topic.create_at;
        }
    }

    /// The next request, or how long there is none. Not to be called with one outstanding.
    pub fn next(&mut self, now: Now) -> Next {
        if self.paused.is_some() {
            return Next::Sleep(Millis(u64::MAX));
        }
        let at = |topic: &Topic| match topic.step {
            Step::Ended => Millis(u64::MAX),
            step => topic.ready_at().max(self.links[step.side() as usize].retry_at),
        };
        let has_moved = |(was, key): &mut (Millis, TopicPlan)| at(&self.topics[key]) > *was;
        while self.due.pop_if(has_moved).is_some() {}
        if self.due.is_empty() {
            let due = self.topics.iter().filter(|topic| at(topic) <= now.mono);
            self.due.extend(due.map(|topic| (at(topic), topic.name.clone())));
            self.due.sort_by_cached_key(|(at, key)| Reverse((*at, self.topics[key].index)));
        }
        let Some((_, key)) = self.due.last() else {
            return Next::Sleep(self.topics.iter().map(at).min().unwrap_or(Millis(u64::MAX)));
        };
        let step = self.topics[key].step;
        self.asks_nodes = self.needs_nodes(step);
        let asks = self.asks_nodes.then_some(Request::ClusterMetadata);
        let request = asks.unwrap_or_else(|| self.topics[key].request(self.catalogue.as_ref()));
        self.asked = Some(key.clone());
        Next::Ask { side: step.side(), request }
    }

    /// The end of the request that [`Provisioner::next`] returned.
    pub fn answer(&mut self, now: Now, answer: Result<Reply, RequestError>) {
        let Some(key) = &self.asked.take() else { return };
        let step = self.topics[key].step;
        let is_lost = matches!(
            answer,
            Err(RequestError::Unreachable(_) | RequestError::Failed(Failure::Lost))
        );
        if !matches!(answer, Err(RequestError::Unreachable(_))) {
            let link = &mut self.links[step.side() as usize];
            link.backoff.reset();
            link.condition = None;
        }
        if std::mem::take(&mut self.asks_nodes) {
            self.nodes(now, key, step.side(), answer);
        } else {
            self.ended(now, key, step, answer);
        }
        if is_lost {
            // The next connection may lead to another server.
            self.links[step.side() as usize].several = None;
        }
    }

    fn ended(
        &mut self,
        now: Now,
        key: &TopicPlan,
        step: Step,
        answer: Result<Reply, RequestError>,
    ) {
        match answer {
            Ok(reply) => self.replied(now, key, step, reply),
            Err(RequestError::Unreachable(error)) => {
                self.unreachable(now, key, step.side(), &error)
            }
            Err(RequestError::Failed(Failure::Refused(code))) => self.refused(now, key, step, code),
            Err(RequestError::Failed(failure)) => {
                let detail = format!("{}: {}", step.describe(key), describe_failure(&failure));
                self.unknown(now, key, step, silent(step.side()), detail);
            }
        }
    }

    /// Adds a feed for every saved entry whose topic is in the plan.
    fn resume(&mut self, saved: &[FeedState]) {
        let name = |entry: &FeedState| TopicPlan {
            upstream: entry.upstream.clone(),
            downstream: entry.downstream.clone(),
        };
        for entry in saved {
            self.topics.find(&name(entry)).into_iter().for_each(|topic| topic.resume(entry));
        }
        for entry in saved {
            let Some(topic) = self.topics.find(&name(entry)) else { continue };
            self.outputs.push(Output::Add(Box::new(NewFeed {
                topic: topic.index,
                partition: entry.partition,
                saved: Some(entry.clone()),
                first_count: topic.first_count(),
                upstream_created_at: entry.upstream_created_at,
                downstream_created_at: entry.downstream_created_at,
            })));
        }
    }

    fn replied(&mut self, now: Now, key: &TopicPlan, step: Step, reply: Reply) {
        match (step, reply) {
            (Step::FindUpstream, Reply::Topic(Some(info))) => {
                let topic = &mut self.topics[key];
                topic.started(&info);
                topic.upstream = Some(info);
                topic.changed = false;
                topic.go(Step::FindDownstream, now);
            }
            (Step::FindUpstream, Reply::Topic(None)) => self.upstream_missing(now, key),
            (Step::FindDownstream, Reply::Topic(found)) => self.downstream(now, key, found),
            (Step::AskOptions, Reply::Options(options)) => {
                self.catalogue = Some(options.into_iter().map(|option| option.key).collect());
                self.topics[key].go(Step::CreateStream, now);
            }
            (step, reply) if step.changes_something() => {
                drop(reply);
                self.changed(now, key, step);
            }
            (step, _) => {
                let detail = format!("{}: a reply of another kind", step.describe(key));
                self.retry(now, key, reason::NOT_ACCEPTED, detail);
            }
        }
    }

    /// A creation or growth is done, by us or by somebody before us.
    fn changed(&mut self, now: Now, key: &TopicPlan, step: Step) {
        let next = match step {
            Step::CreateUpstreamStream => Step::CreateUpstreamTopic,
            Step::CreateStream => Step::CreateTopic,
            other => other.look_up(),
        };
        if matches!(step, Step::CreateUpstreamTopic | Step::CreateTopic | Step::Grow { .. }) {
            self.topics[key].changed = true;
            self.log_change(key, step);
        }
        if matches!(step, Step::Grow { .. }) {
            self.topics[key].grow_at = now.mono + self.settle(Side::Downstream);
        }
        self.topics[key].go(next, now);
    }

    fn upstream_missing(&mut self, now: Now, key: &TopicPlan) {
        let name = &key.upstream;
        let detail = format!("upstream topic {name} does not exist");
        let topic = &mut self.topics[key];
        topic.missing_at.get_or_insert(now.wall);
        let created = std::mem::take(&mut topic.changed);
        // A topic that was copied from is never created again: its history is gone.
        let policy = match self.plan.on_missing_upstream {
            _ if !topic.added.is_empty() => OnMissingUpstream::Wait,
            OnMissingUpstream::Create if created => OnMissingUpstream::Wait,
            policy => policy,
        };
        match policy {
            OnMissingUpstream::Wait => self.retry(now, key, reason::WAITING_UPSTREAM, detail),
            OnMissingUpstream::Create => topic.go(Step::CreateUpstreamStream, now),
            OnMissingUpstream::Fail => {
                topic.step = Step::Ended;
                topic.report(reason::MISSING_UPSTREAM, detail, now);
            }
        }
    }

    fn downstream(&mut self, now: Now, key: &TopicPlan, found: Option<TopicInfo>) {
        let name = &key.downstream;
        let topic = &mut self.topics[key];
        let changed = std::mem::take(&mut topic.changed);
        let Some(info) = found else {
            return self.absent(now, key, changed);
        };
        topic.released.clear();
        if key.is_one() && topic.is_upstream(&info) {
            let detail = format!(
                "{name} would be copied onto itself: the topics of both clusters were created at \
                 the same microsecond"
            );
            topic.step = Step::Ended;
            return topic.report(reason::ONTO_ITSELF, detail, now);
        }
        if topic.is_another(info.created_at) {
            let created_at = info.created_at;
            self.outputs.push(Output::LookAgain { topic: topic.index, created_at });
            if !topic.has_begun && self.plan.on_destination_lost == OnDestinationLost::Fail {
                // The feeds then report which topic they began in, if any.
                self.outputs.push(Output::Release { topic: topic.index });
            }
        }
        let is_old = changed || now.mono < topic.grow_at;
        let counts = !is_old && self.plan.partitions == Partitions::Preserve;
        if self.plan.on_destination_lost == OnDestinationLost::Fail
            && let Some(detail) = topic.lost(name, &info, counts)
        {
            return self.retry(now, key, reason::DESTINATION_LOST, detail);
        }
        let wanted = topic.upstream.as_ref().map_or(0, |info| info.partitions_count);
        let short = wanted.saturating_sub(info.partitions_count);
        if short == 0 || self.plan.partitions == Partitions::Balanced {
            return self.found(now, key, &info, wanted);
        }
        let have = info.partitions_count;
        let detail =
            format!("destination topic {name} has {have} partitions, upstream has {wanted}");
        if !self.plan.auto_create {
            self.found(now, key, &info, have);
            self.topics[key].report(reason::WAITING_DESTINATION, detail, now);
        } else if is_old {
            self.retry(now, key, reason::WAITING_DESTINATION, detail);
        } else {
            topic.go(Step::Grow { add: short }, now);
        }
    }

    /// Both topics exist. Adds feeds for the first `partitions` partitions and ends the round.
    fn found(&mut self, now: Now, key: &TopicPlan, info: &TopicInfo, partitions: u32) {
        let topic = &mut self.topics[key];
        let upstream_created_at = topic.upstream.as_ref().map_or(0, |info| info.created_at);
        let first_count = topic.first_count();
        for partition in 0..partitions {
            if topic.added.insert(partition) {
                self.outputs.push(Output::Add(Box::new(NewFeed {
                    topic: topic.index,
                    partition,
                    saved: None,
                    first_count,
                    upstream_created_at,
                    downstream_created_at: info.created_at,
                })));
            }
        }
        for feed in topic.ensuring.drain(..) {
            self.outputs.push(Output::Ready { feed, result: Ok(info.created_at) });
        }
        topic.downstream_created_at = info.created_at;
        topic.backoff.reset();
        topic.step = Step::FindUpstream;
        topic.due = now.mono + self.plan.discovery_interval;
        topic.report(reason::RUNNING, String::new(), now);
    }

    fn refused(&mut self, now: Now, key: &TopicPlan, step: Step, code: u32) {
        let error = ServerError { code };
        if step.changes_something() && (error.is_exists() || error.is_already_applied()) {
            return self.changed(now, key, step);
        }
        if step == Step::AskOptions && error.is_unsupported() {
            self.catalogue = Some(BTreeSet::new());
            return self.topics[key].go(Step::CreateStream, now);
        }
        let detail = format!("{}: {error}", step.describe(key));
        if error.is_unknown_outcome() {
            return self.unknown(now, key, step, reason::NOT_ACCEPTED, detail);
        }
        let reason = if error.is_unauthorized() {
            reason::UNAUTHORIZED
        } else if error.is_not_accepted() || error.is_unauthenticated() {
            reason::NOT_ACCEPTED
        } else if step.changes_something() {
            reason::CREATE_REFUSED
        } else {
            reason::NOT_ACCEPTED
        };
        self.retry(now, key, reason, detail);
    }

    /// The outcome of a change is unknown, so the settle time passes before the lookup.
    fn unknown(&mut self, now: Now, key: &TopicPlan, step: Step, reason: Reason, detail: String) {
        self.retry(now, key, reason, detail);
        if step.changes_something() {
            let settle = self.settle(step.side());
            let topic = &mut self.topics[key];
            topic.quiet_until = now.mono + settle;
            topic.grow_at = topic.quiet_until;
        }
    }

    /// The round failed: it starts again later, from the look-ups.
    fn retry(&mut self, now: Now, key: &TopicPlan, reason: Reason, detail: String) {
        let topic = &mut self.topics[key];
        for feed in topic.ensuring.drain(..) {
            self.outputs.push(Output::Ready { feed, result: Err(detail.clone()) });
        }
        topic.changed = false;
        topic.step = Step::FindUpstream;
        topic.due = now.mono + topic.backoff.failed(&mut self.rng);
        topic.report(reason, detail, now);
    }

    fn unreachable(&mut self, now: Now, key: &TopicPlan, side: Side, error: &ConnError) {
        let reason = match error {
            ConnError::Login { .. } => reason::LOGIN_REFUSED,
            ConnError::UntestedServer { .. } => reason::UNTESTED_SERVER,
            _ => silent(side),
        };
        let detail = error.to_string();
        let link = &mut self.links[side as usize];
        link.retry_at = now.mono + link.backoff.failed(&mut self.rng);
        link.report(reason, detail.clone(), now);
        if side == Side::Downstream {
            // It may come back as another server.
            self.catalogue = None;
        }
        let topic = &mut self.topics[key];
        for feed in topic.ensuring.drain(..) {
            self.outputs.push(Output::Ready { feed, result: Err(detail.clone()) });
        }
        if topic.step != Step::FindUpstream {
            topic.step = topic.step.look_up();
        }
    }

    fn log_change(&mut self, key: &TopicPlan, step: Step) {
        let TopicPlan { upstream, downstream } = key;
        let here = &self.topics[key];
        let notice = match step {
            Step::CreateUpstreamTopic => Notice::Unusual(format!(
                "upstream topic {upstream} was missing and is created with one partition \
                 (on_missing_upstream = \"create\")"
            )),
            Step::Grow { add } => {
                Notice::Done(format!("destination topic {downstream} is grown by {add} partitions"))
            }
            _ => {
                let count = here.upstream.as_ref().map_or(1, |info| info.partitions_count);
                Notice::Done(format!(
                    "destination topic {downstream} is created with {count} partitions"
                ))
            }
        };
        self.outputs.push(Output::Notice(notice));
        let (Step::CreateTopic, Some(info), Some(known)) = (step, &here.upstream, &self.catalogue)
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

    fn cluster(&self, side: Side) -> &ClusterPlan {
        match side {
            Side::Upstream => &self.plan.from,
            Side::Downstream => &self.plan.to,
        }
    }
}
