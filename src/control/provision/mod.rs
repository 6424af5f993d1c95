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
//! The upstream lookups of new topics come first, because they fix where each copy starts.

mod link;
pub(crate) mod mark;
pub mod options;
mod output;
mod records;
mod round;
#[cfg(test)]
mod tests;
mod topic;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

pub use self::output::{NewFeed, Next, Notice, Output, Side};
pub(crate) use self::records::Records;
use self::round::Rounds;
#[cfg(test)]
pub(crate) use self::tests::plan as sample_plan;
use self::topic::{Step, Topic};
use crate::batch::FeedId;
use crate::commit::policy::Backoff;
use crate::config::{InitialOffset, MirrorPlan, OnDestinationLost, TopicPlan};
use crate::iggy_wire::{Reply, Request};
use crate::shard::event::RequestError;
use crate::shard::snapshot::SourceFinding;
use crate::statefile::FeedState;
use crate::statefile::control::ControlState;
use crate::status::{Condition, Status, condition, reason};
use crate::time::{Millis, Now};

/// Schedules the rounds of one source's topics, one request at a time.
pub struct Provisioner {
    plan: Arc<MirrorPlan>,
    topics: BTreeMap<TopicPlan, Topic>,
    rounds: Rounds,
    /// The due topics with their due times, the oldest last. One scan serves many requests.
    due: Vec<(Millis, TopicPlan)>,
    /// The topics without feeds that upstream has not answered for yet.
    unseen: VecDeque<TopicPlan>,
    /// The topic with a request in flight.
    asked: Option<TopicPlan>,
    /// That request is the roster query, not the topic's step.
    asks_nodes: bool,
    /// Set while the operator has paused the source.
    paused: Option<Condition>,
}

impl Provisioner {
    /// `saved`: newest entry of every feed of this source, from all its files. Each one whose topic
    /// is in the plan gets its feed at once.
    pub fn new(now: Now, plan: Arc<MirrorPlan>, saved: &[FeedState], seed: u64) -> Provisioner {
        Provisioner::restore(now, plan, saved, &ControlState::default(), seed)
    }

    /// The same with the source's control file.
    pub(crate) fn restore(
        now: Now,
        plan: Arc<MirrorPlan>,
        saved: &[FeedState],
        control: &ControlState,
        seed: u64,
    ) -> Provisioner {
        let backoff = Backoff::new(plan.retry_interval, plan.max_retry_interval);
        let mut topics = BTreeMap::new();
        for (index, name) in plan.topics.iter().enumerate() {
            topics.insert(name.clone(), Topic::new(name.clone(), index, backoff.clone(), now));
        }
        let name = |entry: &FeedState| TopicPlan {
            upstream: entry.upstream.clone(),
            downstream: entry.downstream.clone(),
        };
        for entry in saved {
            topics.entry(name(entry)).and_modify(|topic| topic.resume(entry));
        }
        let records = Records::new(control, saved, plan.initial_offset);
        for topic in topics.values_mut() {
            records.start_of(&topic.name).into_iter().for_each(|start| topic.recall(start));
        }
        let unseen = plan.topics.iter().filter(|name| topics[*name].added.is_empty());
        let unseen = unseen.cloned().collect();
        let mut rounds = Rounds::new(plan.clone(), records, seed);
        rounds.outputs.extend(saved.iter().filter_map(|entry| {
            let (up, down) = (entry.upstream_created_at, entry.downstream_created_at);
            Some(topics.get(&name(entry))?.add(entry.partition, Some(entry.clone()), up, down))
        }));
        let (due, asked, asks_nodes, paused) = Default::default();
        Provisioner { plan, topics, rounds, due, unseen, asked, asks_nodes, paused }
    }

    /// What the control file holds. It must be saved before the next request to the destination.
    pub(crate) fn records(&mut self) -> &mut Records {
        &mut self.rounds.records
    }

    /// The topic index and partition of the feeds whose destination the last reply showed empty.
    pub(crate) fn take_empty(&mut self) -> Vec<(usize, u32)> {
        std::mem::take(&mut self.rounds.empty)
    }

    /// The outputs since the last call.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.rounds.outputs)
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
        let mut topics: Vec<_> = self.topics.values().filter(is_reported).collect();
        topics.sort_unstable_by_key(|topic| topic.index);
        let topics = topics.into_iter().map(|topic| {
            let condition = self.paused.as_ref().unwrap_or(&topic.condition);
            finding(Some(topic.name.upstream.clone()), condition)
        });
        let links = self.rounds.links.iter().filter(|_| self.paused.is_none());
        let links = links.filter_map(|link| Some(finding(None, link.condition.as_ref()?)));
        links.chain(topics).collect()
    }

    /// Pauses or resumes the source. While it is paused, the only request is the lookup that fixes
    /// an `initial_offset`. Afterwards every topic starts again from its lookups.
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
        self.rounds.links.iter_mut().for_each(|link| link.retry_at = now.mono);
        self.look_again(now, |_| true);
    }

    /// Starts a new round for these topics, except the one with a request in flight.
    fn look_again(&mut self, now: Now, of: impl Fn(Step) -> bool) {
        for topic in self.topics.values_mut() {
            if self.asked.as_ref() != Some(&topic.name) && of(topic.step) {
                topic.changed = false;
                topic.backoff.reset();
                topic.go(Step::FindUpstream, now.mono);
            }
        }
    }

    /// Handles a feed whose destination is absent and whose policy is to refill it.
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
            self.rounds.outputs.push(Output::Ready { feed, result: Err(why.into()) });
            return;
        }
        let Some((topic, is_busy)) = self.topic(topic) else { return };
        topic.ensuring.push(feed);
        if !is_busy {
            topic.go(Step::FindUpstream, now.mono);
        }
    }

    /// The topic at this index of the plan, and whether a request or a change of it is under way.
    /// Such a round ends in a lookup of the destination anyway.
    fn topic(&mut self, index: usize) -> Option<(&mut Topic, bool)> {
        let topic = self.topics.get_mut(self.plan.topics.get(index)?)?;
        let is_busy = self.asked.as_ref() == Some(&topic.name) || topic.step.changes_something();
        Some((topic, is_busy))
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
            if let Some((topic, _)) = self.topic(topic) {
                topic.copied.insert(partition);
            }
        }
    }

    /// A feed has released a destination that is gone. `began_in` is the creation time of the topic
    /// in which it has a position.
    pub fn released(&mut self, now: Now, topic: usize, feed: FeedId, began_in: Option<u64>) {
        let settle = self.rounds.link(Side::Downstream).settle();
        let Some((topic, is_busy)) = self.topic(topic) else { return };
        topic.release(feed, began_in);
        if !topic.is_released() {
            return;
        }
        // Their sends may arrive until then and must not reach the new topic.
        topic.create_at = now.mono + settle;
        if !is_busy {
            topic.go(Step::FindUpstream, topic.create_at);
        }
    }

    /// The next request, or the time to sleep until. Must not be called while a request is
    /// outstanding.
    pub fn next(&mut self, now: Now) -> Next {
        let at = |topic: &Topic| match topic.step {
            Step::Ended => Millis(u64::MAX),
            step => topic.due.max(topic.quiet_until).max(self.rounds.link(step.side()).retry_at),
        };
        let unseen = self.unseen.front().map(|key| &self.topics[key]);
        // The first message does not move while the source is paused.
        let may_wait = self.paused.is_some() && self.plan.initial_offset == InitialOffset::Earliest;
        let unseen = unseen.filter(|topic| topic.step == Step::FindUpstream && !may_wait);
        if let Some(topic) = unseen.filter(|topic| at(topic) <= now.mono) {
            (self.asked, self.asks_nodes) = (Some(topic.name.clone()), false);
            return Next::Ask { side: Side::Upstream, request: topic.request(None) };
        }
        if self.paused.is_some() {
            return Next::Sleep(unseen.map_or(Millis(u64::MAX), at));
        }
        let has_moved = |(was, key): &mut (Millis, TopicPlan)| at(&self.topics[&*key]) > *was;
        while self.due.pop_if(has_moved).is_some() {}
        if self.due.is_empty() {
            let due = self.topics.values().filter(|topic| at(topic) <= now.mono);
            self.due.extend(due.map(|topic| (at(topic), topic.name.clone())));
            self.due.sort_by_cached_key(|(at, key)| Reverse((*at, self.topics[key].index)));
        }
        let Some((_, key)) = self.due.last() else {
            return Next::Sleep(self.topics.values().map(at).min().unwrap_or(Millis(u64::MAX)));
        };
        let topic = &self.topics[key];
        let side = topic.step.side();
        // The settle time must be known before a change, and before feeds that wait for one.
        let needs_settle = side == Side::Downstream || topic.step.changes_something();
        self.asks_nodes = needs_settle && self.rounds.link(side).several.is_none();
        let roster = self.asks_nodes.then_some(Request::ClusterMetadata);
        let request = roster.unwrap_or_else(|| topic.request(self.rounds.catalogue.as_ref()));
        self.asked = Some(key.clone());
        Next::Ask { side, request }
    }

    /// Handles the result of the request that [`Provisioner::next`] returned.
    pub fn answer(&mut self, now: Now, answer: Result<Reply, RequestError>) {
        if let Some(topic) = self.asked.take().and_then(|key| self.topics.get_mut(&key)) {
            let is_upstream = topic.step == Step::FindUpstream;
            let place = self.unseen.iter().position(|key| is_upstream && *key == topic.name);
            let unseen = place.and_then(|place| self.unseen.remove(place));
            // A topic whose lookup fails waits behind the others.
            self.unseen.extend(unseen.filter(|_| !matches!(answer, Ok(Reply::Topic(_)))));
            self.rounds.empty.clear();
            self.rounds.handle_answer(now, topic, self.asks_nodes, answer);
            self.rounds.records.handle_topic(topic);
        }
    }
}
