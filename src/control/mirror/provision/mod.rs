//! The provisioner of one source finds its topics, creates and grows what is missing, and decides
//! which feeds run. It is pure: replies go in and requests come out.
//!
//! ```text
//! look up upstream ─▶ look up destination ─▶ enough partitions ─▶ feeds, look again later
//!   │ missing: wait, create or fail   │ missing: options ─▶ stream ─▶ topic ─▶ look up again
//!   └─────────────────────────────────┴ too few: add the difference ─▶ look up again
//! ```
//! Topics run side by side, each with one request at a time. A lookup follows every creation, after
//! the settle time if the outcome is unknown. Adding partitions is not idempotent, so it is never
//! done twice within the settle time: the lookup in between may be stale. Partitions with a saved
//! position get their feeds before any lookup, so that no save of their shard can lose them. If
//! their destination is absent, only a feed's request creates it again ([`Provisioner::ensure`]).
//! The upstream lookups of new topics come first, because they fix where each copy starts.
//! The first round of a discovered topic precedes the periodic rounds of the others.

mod checks;
mod creations;
pub(crate) mod deleted;
mod departures;
mod endings;
mod in_flight;
mod leftover;
mod link;
mod listed;
mod loop_guard;
pub(crate) mod mark;
mod notice_log;
mod option_sync;
pub mod options;
mod output;
pub(crate) mod preview;
mod records;
mod renames;
mod round;
mod sharing;
mod start_time;
pub(in crate::control) mod task;
#[cfg(test)]
mod tests;
mod topic;
mod typos;
mod uncopied;
mod watched;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use self::deleted::DeletedTopics;
use self::endings::Endings;
use self::in_flight::{TopicRequest, TopicRequests};
pub use self::output::{NewFeed, Notice, Output, Side};
pub(crate) use self::output::{NextCall, Unstarted};
pub(crate) use self::records::ControlRecords;
use self::round::ProvisionRounds;
pub(crate) use self::sharing::Sharing;
#[cfg(test)]
pub(crate) use self::tests::{next_request, plan as sample_plan};
use self::topic::{ProvisionStep, ProvisionedTopic};
use self::uncopied::UncopiedLogs;
use self::watched::{WatchedReplies, has_same_counts};
use super::discovery::{Destinations, Discovery};
use crate::batch::{FeedId, TopicName};
use crate::commit::policy::Backoff;
use crate::config::selection::Selection;
use crate::config::{MirrorPlan, OnDestinationLost, TopicPlan};
use crate::control::placement::discovered_number;
use crate::iggy_client::event::CallError;
use crate::iggy_wire::{Reply, Request};
use crate::ingest::iggy::evidence::Evidence;
use crate::ingest::iggy::ledger::Ledger;
use crate::sabotage::Sabotage;
use crate::shard::event::FeedSpec;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::mirror::history::describe_deleted;
use crate::statefile::FeedState;
use crate::statefile::control::ControlState;
use crate::statefile::held_topics::HeldTopics;
use crate::status::report::{FeedReport, SourceFinding};
use crate::status::{Condition, Status, condition, reason};
use crate::time::{Millis, Now, UnixMicros};

/// Schedules the rounds of one source's topics.
pub struct Provisioner {
    /// The plan without its topics.
    plan: MirrorPlan,
    /// The topics by index: those of the plan, then the discovered ones.
    names: Vec<TopicPlan>,
    topics: BTreeMap<TopicPlan, ProvisionedTopic>,
    discovery: Option<Discovery>,
    /// The discovered topics whose first round has not ended.
    fresh: VecDeque<TopicPlan>,
    deleted: DeletedTopics,
    endings: Endings,
    /// The former name and the creation time of each renamed topic that awaits its next lookup.
    unproven_renames: Vec<(TopicPlan, u64)>,
    /// The indexes of forgotten topics, which new ones take over.
    free_indexes: Vec<usize>,
    rounds: ProvisionRounds,
    /// The due topics with their due times, the oldest last. One scan serves many requests.
    due: Vec<(Millis, TopicPlan)>,
    /// The topics without feeds that upstream has not answered for yet.
    unseen: VecDeque<TopicPlan>,
    in_flight: TopicRequests,
    watched: WatchedReplies,
    /// Set while the operator has paused the source.
    paused: Option<Condition>,
    /// Whether that pause is a cutover, after which upstream's messages are not to be copied.
    is_cut_over: bool,
}

impl Provisioner {
    /// `saved` has the newest entry of every feed of this source, from all its files. Each one
    /// whose topic is in the plan gets its feed at once.
    pub(crate) fn new(
        now: Now,
        plan: Arc<MirrorPlan>,
        saved: &[FeedState],
        control: &ControlState,
        seed: u64,
    ) -> Provisioner {
        let records = ControlRecords::new(control, saved, &plan, now.wall);
        let mut provisioner = Provisioner {
            plan: MirrorPlan { topics: Vec::new(), ..MirrorPlan::clone(&plan) },
            names: Vec::new(),
            topics: BTreeMap::new(),
            discovery: None,
            fresh: VecDeque::new(),
            deleted: DeletedTopics::default(),
            endings: Endings::default(),
            unproven_renames: Vec::new(),
            free_indexes: Vec::new(),
            rounds: ProvisionRounds::new(plan.clone(), records, seed),
            due: Vec::new(),
            unseen: VecDeque::new(),
            in_flight: TopicRequests::default(),
            watched: WatchedReplies::new(plan.idle_pace, plan.discovery_interval),
            paused: None,
            is_cut_over: false,
        };
        provisioner.add_topics(now, &plan.topics, saved, false);
        provisioner
    }

    /// Follows the patterns of `selection` from now on, and resumes the saved topics that they
    /// match. `saved` is that of [`Provisioner::new`].
    pub(crate) fn discover(
        &mut self,
        now: Now,
        selection: &Selection,
        saved: &[FeedState],
        destinations: &mut Destinations,
        seed: u64,
    ) {
        let plan = Arc::new(MirrorPlan { topics: self.names.clone(), ..self.plan.clone() });
        let Some(mut discovery) = Discovery::new(now, plan, selection, seed) else { return };
        let control = self.rounds.records.state();
        let resumed = discovery.resume(saved, control, destinations);
        for name in &resumed {
            let retired_at = control.retired_at(&name.upstream);
            retired_at.into_iter().for_each(|at| self.deleted.resume(name, UnixMicros(at)));
        }
        self.add_topics(now, &resumed, saved, true);
        self.discovery = Some(discovery);
    }

    /// Adds topics, and the feeds of their entries in `saved`.
    fn add_topics(&mut self, now: Now, names: &[TopicPlan], saved: &[FeedState], discovered: bool) {
        let backoff = Backoff::new(self.plan.retry_interval, self.plan.max_retry_interval);
        let mut new = BTreeMap::new();
        for name in names {
            let index = self.free_indexes.pop().unwrap_or(self.names.len());
            let topic = ProvisionedTopic::new(name.clone(), index, backoff.clone(), now);
            new.insert(name.clone(), topic);
            match self.names.get_mut(index) {
                Some(free) => *free = name.clone(),
                None => self.names.push(name.clone()),
            }
        }
        let name = |entry: &FeedState| TopicPlan {
            upstream: entry.upstream.clone(),
            downstream: entry.downstream.clone(),
        };
        for entry in saved {
            new.entry(name(entry)).and_modify(|topic| topic.resume(entry));
        }
        let records = &self.rounds.records;
        let first_listing = records.first_listing().filter(|_| discovered);
        for topic in new.values_mut() {
            topic.is_discovered = discovered;
            if let Some(start) = records.start_of(&topic.name) {
                topic.recall(start);
            }
            if let Some(mut uncopied) = UncopiedLogs::restored(records, &topic.name) {
                // The state file of a feed has a newer ledger, unless the feed is dormant.
                let is_dormant = self.deleted.has_dormant_feeds(&topic.name);
                uncopied.ledgers.retain(|id, _| is_dormant || !topic.positioned.contains(id));
                topic.bearers.insert(uncopied.topic_created_at);
                topic.uncopied = uncopied;
            }
            topic.missing_at = topic.missing_at.into_iter().chain(first_listing).min();
        }
        let unseen = names.iter().filter(|name| new[*name].added.is_empty());
        let mut unseen: Vec<_> = unseen.cloned().collect();
        unseen.sort_by_cached_key(|name| !records.may_be_former_destination(name));
        self.fresh.extend(unseen.iter().filter(|_| discovered).cloned());
        self.unseen.extend(unseen);
        self.rounds.outputs.extend(saved.iter().filter_map(|entry| {
            let (up, down) = (entry.upstream_created_at, entry.downstream_created_at);
            Some(new.get(&name(entry))?.add(entry.partition, Some(entry.clone()), up, down))
        }));
        self.topics.extend(new);
        self.watched.set_topic_count(self.topics.len() - self.deleted.len());
    }

    /// The listed and discovered topics, without skipped copies and those that upstream has
    /// deleted.
    #[cfg(test)]
    pub(crate) fn topics(&self) -> impl Iterator<Item = &TopicPlan> {
        self.topics.keys().filter(|it| !self.rounds.is_skipped(it) && !self.deleted.contains(it))
    }

    /// The topics to be copied in which upstream has shown partitions that have no feeds.
    pub(crate) fn unstarted(&self) -> impl Iterator<Item = Unstarted<'_>> {
        let is_current = self.rounds.link(Side::Upstream).condition.is_none();
        self.topics.values().filter_map(move |topic| {
            let index = topic.index;
            let name = &topic.name.upstream;
            if let Some(info) = self.deleted.successor(topic) {
                let rows = info.partitions.iter().filter(|row| !topic.remote.contains(&row.id));
                let starts =
                    rows.map(|row| (row.id, Some(row.end().saturating_sub(row.messages_count))));
                return Some(Unstarted { index, name, info, starts: starts.collect(), is_current });
            }
            let info = topic.upstream.as_ref().filter(|info| {
                topic.added.len() < info.partitions.len()
                    && !topic.is_held
                    && !self.rounds.is_skipped(&topic.name)
                    && !self.deleted.contains(&topic.name)
            })?;
            let fixed = self.rounds.records.start_of(&topic.name);
            let ids = info.partitions.iter().map(|row| row.id);
            let ids = ids.filter(|id| !topic.added.contains(id));
            let starts = ids.map(|id| (id, fixed.and_then(|it| it.offsets.get(&id).copied())));
            Some(Unstarted { index, name, info, starts: starts.collect(), is_current })
        })
    }

    /// Whether upstream has yet to answer for a topic without feeds.
    pub(crate) fn has_unseen(&self) -> bool {
        !self.unseen.is_empty()
    }

    /// Whether a lookup is in flight that fixes where a copy starts.
    pub(crate) fn awaits_first_sights(&self) -> bool {
        self.in_flight.has_first_sights()
    }

    /// The number of a feed's topic for its placement, given that of the plan's first topic.
    pub(crate) fn topic_number(&self, feed: &NewFeed, first_topic: usize) -> usize {
        let name = &self.names[feed.topic];
        match self.topics[name].is_discovered {
            true => discovered_number(&name.upstream),
            false => first_topic + feed.topic,
        }
    }

    /// The spec for a feed's shard. Its plan has no topic but the feed's own.
    pub(crate) fn spec(&self, feed: NewFeed, id: FeedId, generation: u64) -> FeedSpec {
        let plan = MirrorPlan { topics: vec![self.names[feed.topic].clone()], ..self.plan.clone() };
        NewFeed { topic: 0, ..feed }.spec(id, Arc::new(plan), generation)
    }

    /// The time up to which every partition of the running and the awaited topics has a feed. If
    /// all topics are deleted, only a listing can find a partition.
    pub(crate) fn partitions_found_at(&self) -> Option<Millis> {
        if self.deleted.len() == self.topics.len() {
            return self.listed_at();
        }
        let is_current = |topic: &&ProvisionedTopic| {
            let is_running = topic.condition.status == Status::Running && !topic.is_held;
            (is_running && !self.deleted.contains(&topic.name)) || topic.is_awaited()
        };
        self.topics.values().filter(is_current).filter_map(|topic| topic.found_at).min()
    }

    /// The number of listed topics that upstream does not have yet.
    pub(crate) fn awaited_topic_count(&self) -> usize {
        self.topics.values().filter(|topic| topic.is_awaited()).count()
    }

    /// Whether a topic that is copied from `upstream` has feeds for fewer than `count` partitions.
    pub(crate) fn has_unfound_partitions(&self, upstream: &TopicName, count: u32) -> bool {
        let mut copies = copies_of(&self.topics, upstream);
        copies.any(|topic| {
            !topic.is_held
                && !self.rounds.is_skipped(&topic.name)
                && topic.added.len() < count as usize
        })
    }

    /// Takes the latest comparison of upstream's nodes.
    pub(crate) fn set_evidence(&mut self, evidence: Evidence) {
        self.discovery.iter_mut().for_each(|discovery| discovery.evidence = evidence.clone());
        self.rounds.evidence = evidence;
    }

    /// The last time at which a majority of upstream's nodes had no partition for this mirror that
    /// has not been found.
    pub(crate) fn majority_covered_at(
        &self,
        is_left_out: impl Fn(&TopicName) -> bool,
    ) -> Option<Millis> {
        let majority = self.rounds.evidence.majority()?;
        let mut covered_at = majority.as_of?;
        for (name, topic) in majority.topics.iter().filter(|(name, _)| !is_left_out(name)) {
            let is_unlisted = self.discovery.as_ref().is_some_and(|it| it.has_overlooked(name));
            let copies = copies_of(&self.topics, name)
                .filter(|copy| !copy.is_held && !self.rounds.is_skipped(&copy.name));
            let found = if is_unlisted { Some(0) } else { copies.map(|it| it.added.len()).min() };
            if let Some(unfound) = found.and_then(|count| topic.partitions.get(count))
                && !Sabotage::UnfoundPartitionIgnored.is_on()
            {
                covered_at = covered_at.min(unfound.absent_at?);
            }
        }
        Some(covered_at)
    }

    /// When the latest listing began, once each of its topics has feeds or a finding.
    pub(crate) fn listed_at(&self) -> Option<Millis> {
        let listed_at = self.discovery.as_ref()?.listed_at()?;
        if !self.fresh.is_empty() || self.deleted.may_hide_messages() {
            return None;
        }
        let held = self.rounds.checks.held_as_of();
        Some(held.map_or(listed_at, |held| held.min(listed_at)))
    }

    /// When the oldest of the new, empty topics was found whose copies are yet to be created.
    pub(crate) fn pending_topics_since(&self) -> Option<UnixMicros> {
        self.rounds.checks.held_since()
    }

    pub(crate) fn has_empty_streams(&self) -> bool {
        self.discovery.as_ref().is_some_and(Discovery::has_empty_streams)
    }

    /// What the control file holds. It must be saved before the next request to the destination.
    pub(crate) fn records(&mut self) -> &mut ControlRecords {
        &mut self.rounds.records
    }

    /// To be set before the first request, if the source is shared.
    pub(crate) fn sharing(&mut self) -> &mut Option<Sharing> {
        &mut self.rounds.sharing
    }

    pub(crate) fn name(&self, topic: usize) -> &TopicPlan {
        &self.names[topic]
    }

    /// Records whether a partition that was added has its feed on this daemon.
    pub(crate) fn set_local(&mut self, topic: usize, partition: u32, is_local: bool) {
        if let Some((topic, _)) = self.topic(topic) {
            _ = if is_local {
                topic.remote.remove(&partition)
            } else {
                topic.remote.insert(partition)
            };
        }
    }

    /// What the feeds of a topic have been told for good. A feed that starts later needs it too.
    pub(crate) fn lasting_events(&self, topic: usize) -> impl Iterator<Item = MirrorEvent> + use<> {
        let ProvisionedTopic { condition, checks, is_discovered, bearers, .. } =
            &self.topics[&self.names[topic]];
        let other_mirror = checks.other_mirror.clone().map(Some).map(MirrorEvent::OtherMirror);
        let loop_detail = (condition.reason == reason::ECHO.code).then(|| condition.detail.clone());
        let deleted = self
            .deleted
            .has_dormant_feeds(&self.names[topic])
            .then_some(MirrorEvent::UpstreamDeleted(true));
        let discovered = is_discovered.then_some(MirrorEvent::Discovered);
        let events =
            [loop_detail.map(MirrorEvent::LoopDetected), discovered, deleted, other_mirror];
        bearers.events().into_iter().chain(events.into_iter().flatten())
    }

    /// Looks for a topic or its new partitions now, because another member has found them.
    pub(crate) fn hurry(&mut self, now: Now, name: &TopicPlan) {
        self.watched.renew(now);
        match self.topics.get_mut(name) {
            Some(topic) if topic.condition.status == Status::Running => {
                topic.due = topic.due.min(now.mono);
            }
            Some(_) => {}
            None => self.discovery.iter_mut().for_each(|discovery| discovery.hurry(now)),
        }
    }

    /// Looks for new topics, and for new partitions of every running topic, now.
    pub(crate) fn hurry_all(&mut self, now: Now) {
        self.watched.renew(now);
        self.discovery.iter_mut().for_each(|discovery| discovery.hurry(now));
        let topics = self.topics.values_mut();
        for topic in topics.filter(|topic| topic.condition.status == Status::Running) {
            topic.due = topic.due.min(now.mono);
        }
    }

    pub(crate) fn typos(&mut self) -> &mut typos::TopicTypos {
        &mut self.rounds.typos
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.rounds.events.is_empty()
    }

    /// What the latest replies mean for feeds, by topic index and partition.
    pub(crate) fn take_events(&mut self) -> Vec<((usize, u32), MirrorEvent)> {
        std::mem::take(&mut self.rounds.events)
    }

    /// The outputs since the last call.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.rounds.outputs)
    }

    /// The messages of a feed's partition that upstream holds and the copy has dropped.
    fn dropped_messages(&self, feed: &FeedReport) -> u64 {
        let name =
            TopicPlan { upstream: feed.upstream.clone(), downstream: feed.downstream.clone() };
        self.topics.get(&name).map_or(0, |topic| topic.checks.trimmed.dropped(feed))
    }

    /// The problems that keep a connection or a topic from running.
    pub fn findings(&self) -> Vec<SourceFinding> {
        let source = &self.plan.key;
        let finding = |topic, condition: &Condition| SourceFinding {
            source: source.clone(),
            topic,
            condition: condition.clone(),
        };
        let is_reported = |topic: &&ProvisionedTopic| match self.paused {
            _ if topic.is_held => false,
            // A paused topic that has feeds is reported by them.
            Some(_) => topic.added.is_empty(),
            // So is a deleted one.
            None if self.deleted.contains(&topic.name) => topic.added.is_empty(),
            None => topic.condition.status != Status::Running,
        };
        let mut topics: Vec<_> = self.topics.values().filter(is_reported).collect();
        topics.sort_unstable_by_key(|topic| topic.index);
        let topics = topics.into_iter().map(|topic| {
            let condition = self.paused.as_ref();
            let name = &topic.name.upstream;
            let mut found = finding(Some(name.clone()), condition.unwrap_or(&topic.condition));
            if condition.is_none() {
                found.condition.detail += &self.rounds.typos.suggestion(name);
            }
            found
        });
        let links = self.rounds.links.iter().filter(|_| self.paused.is_none());
        let links = links.filter_map(|link| Some(finding(None, link.condition.as_ref()?)));
        let mut findings: Vec<_> = links.chain(topics).collect();
        findings.extend(self.rounds.checks.findings());
        match (&self.discovery, &self.paused) {
            (Some(discovery), None) => {
                let is_new = |_: &&Condition| self.rounds.link(Side::Upstream).condition.is_none();
                findings.extend(discovery.failure().filter(is_new).map(|it| finding(None, it)));
                findings.extend_from_slice(discovery.findings());
            }
            (_, Some(paused)) if self.topics.len() == self.deleted.len() => {
                findings.push(finding(None, paused))
            }
            _ => {}
        }
        if let Some((name, since)) = self.only_retired_units().filter(|_| findings.is_empty()) {
            let now = Now { mono: Millis(0), wall: since };
            let deleted = condition(reason::UPSTREAM_DELETED, describe_deleted(name), now);
            findings.push(finding(Some(name.clone()), self.paused.as_ref().unwrap_or(&deleted)));
        }
        findings
    }

    /// A retired topic with a feed on this daemon, if all its feeds are retired. A member of a
    /// group would then have nothing to show, and would appear to be starting.
    fn only_retired_units(&self) -> Option<(&TopicName, UnixMicros)> {
        let is_unit =
            |it: &&ProvisionedTopic| it.remote.len() < it.added.len() && !it.is_retired_in_etcd;
        let mut local = self.topics.values().filter(is_unit);
        let first = local.next()?;
        let since = self.deleted.retired_at(&first.name)?;
        local
            .all(|it| self.deleted.has_no_rounds(&it.name))
            .then_some((&first.name.upstream, since))
    }

    /// Pauses or resumes the source. While it is paused, it only looks at upstream, to fix an
    /// `initial_offset` and to count uncopied logs. Afterwards every round begins again.
    pub fn rest(&mut self, now: Now, paused: bool) {
        match (paused, &self.paused) {
            (true, None) => self.paused = Some(condition(reason::PAUSED, String::new(), now)),
            (false, Some(_)) => {
                self.paused = None;
                self.look_again(now, |step| step != ProvisionStep::Ended);
            }
            _ => {}
        }
    }

    /// Makes no request for these topics, and reports nothing about them.
    pub(crate) fn hold(&mut self, now: Now, held: &HeldTopics) {
        let is_held = |name: &TopicPlan| held.of(&name.upstream).is_some();
        for (name, topic) in &mut self.topics {
            topic.set_held(now.mono, is_held(name), self.in_flight.has(topic));
        }
        [&mut self.unseen, &mut self.fresh].into_iter().for_each(|it| it.retain(|it| !is_held(it)));
    }

    /// The clusters that a request has reached after an outage, since the previous call.
    pub(crate) fn take_reached_clusters(&mut self) -> impl Iterator<Item = Arc<str>> {
        self.rounds.links.iter_mut().filter_map(|link| link.take_ended_outage())
    }

    /// Tries a cluster at once, because another connection has reached it after an outage.
    pub(crate) fn handle_cluster_reached(&mut self, now: Now, cluster: &str) {
        self.rounds.links.iter_mut().for_each(|link| link.handle_cluster_reached(now, cluster));
        let failing = self.discovery.as_mut().filter(|discovery| discovery.failure().is_some());
        if let Some(discovery) = failing.filter(|_| *self.plan.from.key == *cluster) {
            discovery.hurry(now);
        }
    }

    /// Restarts the source, including the topics that have failed.
    pub fn begin_again(&mut self, now: Now) {
        self.rounds.links.iter_mut().for_each(|link| link.retry_at = now.mono);
        self.discovery.iter_mut().for_each(|discovery| discovery.hurry(now));
        self.look_again(now, |_| true);
    }

    /// Starts a new round for these topics, except those with a request in flight.
    fn look_again(&mut self, now: Now, of: impl Fn(ProvisionStep) -> bool) {
        self.watched.renew(now);
        for topic in self.topics.values_mut() {
            if !self.in_flight.has(topic) && of(topic.step) {
                topic.begin_again(now.mono);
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
            topic.go(ProvisionStep::FindUpstream, now.mono);
        }
    }

    /// The topic at this index, and whether a request or a change of it is under way.
    /// Such a round ends in a lookup of the destination anyway.
    fn topic(&mut self, index: usize) -> Option<(&mut ProvisionedTopic, bool)> {
        let topic = self.topics.get_mut(self.names.get(index)?)?;
        let is_busy = self.in_flight.has(topic) || topic.step.changes_something();
        Some((topic, is_busy))
    }

    /// Whether this answer shows fewer partitions than there are feeds. If so, call
    /// [`Provisioner::copied`] first.
    pub(crate) fn answer_lacks_partitions(
        &self,
        topic: &TopicPlan,
        answer: &Result<Reply, CallError>,
    ) -> bool {
        matches!(answer, Ok(reply) if self.shows_too_few(topic, reply))
    }

    fn shows_too_few(&self, topic: &TopicPlan, reply: &Reply) -> bool {
        let topic = &self.topics[topic];
        let Reply::Topic(found) = reply else { return false };
        let count = found.as_ref().map_or(0, |info| info.partitions_count);
        topic.step == ProvisionStep::FindDownstream && topic.added.range(count..).count() > 0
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
        let round = self.plan.discovery_interval;
        let Some((topic, is_busy)) = self.topic(topic) else { return };
        topic.release(feed, began_in);
        if !topic.is_released() {
            return;
        }
        // Their sends may arrive until then and must not reach the new topic.
        topic.create_at = now.mono + settle;
        if !topic.remote.is_empty() {
            // The other members of the group notice the loss at their next lookup.
            topic.create_at = topic.create_at + round;
        }
        if !is_busy {
            topic.go(ProvisionStep::FindUpstream, topic.create_at);
        }
    }

    /// The next request, or the time to sleep until. It may be called while requests are in flight,
    /// and then returns one for another topic.
    pub(crate) fn next_call(&mut self, now: Now) -> NextCall {
        let wake_at = self.listing_due();
        loop {
            match self.next_topic(now.mono) {
                Ok((key, _)) if self.use_watched_lookup(now, &key) => {}
                Ok((key, request)) => return self.ask(key, request),
                Err(until) => {
                    return match self.poll_sweep(now.mono) {
                        Ok(key) => self.ask(key, TopicRequest::default()),
                        Err(sweep_at) => NextCall::Sleep(until.min(wake_at).min(sweep_at)),
                    };
                }
            }
        }
    }

    /// Begins a periodic round with what the watcher knows, or leaves it out for a silent topic.
    /// Returns false if the round needs a lookup of its own.
    fn use_watched_lookup(&mut self, now: Now, key: &TopicPlan) -> bool {
        let topic = self.topics.get_mut(key).expect("a topic of this source");
        // A topic without feeds may be waiting for its first message, or for its start.
        let is_settled = !topic.added.is_empty() || self.rounds.is_skipped(key);
        let is_settled = is_settled && self.unproven_renames.is_empty() && !topic.needs_own_lookup;
        let known = topic.upstream.as_ref().filter(|_| is_settled && topic.awaits_periodic_round());
        let Some(known) = known.filter(|_| !self.deleted.has_dormant_feeds(key)) else {
            return false;
        };
        let watched = self.watched.current_lookup(now, (&key.upstream, known), topic.round_at);
        let Some((valid_at, info)) = watched else { return false };
        if has_same_counts(info, known) && now.mono < topic.round_at + self.watched.silent_pause() {
            topic.found_at = topic.found_at.map(|at| at.max(valid_at.mono));
            topic.due = now.mono + self.plan.discovery_interval;
        } else {
            let info = info.clone();
            self.rounds.upstream(now, topic, &info);
            topic.watched_at = Some(valid_at.mono);
        }
        true
    }

    /// When the topic's next request may be made.
    fn ready_at(&self, topic: &ProvisionedTopic) -> Millis {
        if self.deleted.retired_at(&topic.name).is_some()
            && !topic.is_held
            && !self.in_flight.has(topic)
        {
            // Until upstream has been listed, the topic may be back.
            let is_listed = self.discovery.as_ref().is_some_and(|it| it.listed_at().is_some());
            return if is_listed { topic.copy_check_at } else { Millis::NEVER };
        }
        let has_no_rounds = topic.is_held || self.deleted.has_no_rounds(&topic.name);
        if topic.step == ProvisionStep::Ended || has_no_rounds || self.in_flight.has(topic) {
            return Millis::NEVER;
        }
        topic.due.max(topic.quiet_until).max(self.rounds.link(topic.step.side()).retry_at)
    }

    /// The topic whose turn it is, or the time to sleep until.
    fn next_topic(&mut self, now: Millis) -> Result<(TopicPlan, TopicRequest), Millis> {
        if self.in_flight.is_full() {
            return Err(Millis::NEVER);
        }
        let is_idle = |key: &&TopicPlan| !self.in_flight.has(&self.topics[*key]);
        let unseen = self.unseen.iter().find(is_idle).map(|key| &self.topics[key]);
        // The first message does not move while the source is paused.
        let may_wait = self.paused.is_some() && self.rounds.records.starts_at_earliest();
        let unseen = unseen.filter(|topic| topic.step == ProvisionStep::FindUpstream && !may_wait);
        if let Some(topic) = unseen.filter(|topic| self.ready_at(topic) <= now) {
            let request = TopicRequest { is_first_sight: true, ..TopicRequest::default() };
            return Ok((topic.name.clone(), request));
        }
        if self.paused.is_some() || self.in_flight.has_first_sights() {
            return Err(unseen.map_or(Millis::NEVER, |topic| self.ready_at(topic)));
        }
        let is_starting = |key: &TopicPlan| self.topics[key].condition.status == Status::Starting;
        while self.fresh.pop_front_if(|key| !is_starting(key)).is_some() {}
        let fresh = self.fresh.iter().filter(is_idle).find(|key| is_starting(key));
        let fresh = fresh.filter(|key| self.ready_at(&self.topics[*key]) <= now).cloned();
        let (key, due_at) = match fresh {
            Some(key) => (key, None),
            None => self.longest_due(now).map(|(at, key)| (key, Some(at)))?,
        };
        let partitions = self.in_flight.room_for(&self.topics[&key]).ok_or(Millis::NEVER)?;
        Ok((key, TopicRequest { due_at, partitions, ..TopicRequest::default() }))
    }

    /// The topic that has been due for longest, or the time at which the next one is.
    fn longest_due(&mut self, now: Millis) -> Result<(Millis, TopicPlan), Millis> {
        while self.due.last().is_some_and(|(was, key)| self.ready_at(&self.topics[key]) > *was) {
            self.due.pop();
        }
        if self.due.is_empty() {
            let all = self.topics.values().map(|topic| (self.ready_at(topic), topic));
            let mut due: Vec<_> = all.filter(|(at, _)| *at <= now).collect();
            due.sort_unstable_by_key(|(at, topic)| Reverse((*at, topic.index)));
            self.due = due.into_iter().map(|(at, topic)| (at, topic.name.clone())).collect();
        }
        let next = || {
            self.topics.values().map(|topic| self.ready_at(topic)).min().unwrap_or(Millis::NEVER)
        };
        self.due.last().cloned().ok_or_else(next)
    }

    fn ask(&mut self, key: TopicPlan, request: TopicRequest) -> NextCall {
        let topic = self.topics.get_mut(&key).expect("a topic of this source");
        let is_retired = self.deleted.retired_at(&key).is_some();
        if is_retired {
            topic.step = ProvisionStep::FindDownstream;
        } else if topic.step == ProvisionStep::CreateTopic && self.rounds.catalogue.is_none() {
            // Another topic has lost the connection since the options were asked for.
            topic.step = ProvisionStep::AskOptions;
        } else if topic.step == ProvisionStep::FindUpstream {
            topic.needs_own_lookup = false;
            topic.uncopied.ledgers.values_mut().for_each(Ledger::handle_lookup_sent);
        }
        let side = topic.step.side();
        // The settle time must be known before a change, and before feeds that wait for one.
        let needs_settle = side == Side::Downstream || topic.step.changes_something();
        let is_roster = needs_settle && !is_retired && self.rounds.link(side).several.is_none();
        let roster = is_roster.then_some(Request::ClusterMetadata);
        let call = roster.unwrap_or_else(|| topic.call(self.rounds.catalogue.as_ref()));
        self.in_flight.insert(topic, TopicRequest { is_roster, ..request });
        NextCall::Ask { topic: key, side, call }
    }

    /// Handles the result of a call that [`Provisioner::next_call`] returned for this topic.
    pub(crate) fn handle_answer(
        &mut self,
        now: Now,
        key: &TopicPlan,
        answer: Result<Reply, CallError>,
    ) {
        let Some(topic) = self.topics.get_mut(key) else { return };
        let Some(request) = self.in_flight.remove(topic) else { return };
        let is_upstream = topic.step == ProvisionStep::FindUpstream;
        let place = self.unseen.iter().position(|unseen| is_upstream && unseen == key);
        let unseen = place.and_then(|place| self.unseen.remove(place));
        // A topic whose lookup fails waits behind the others.
        let is_answered = matches!(answer, Ok(Reply::Topic(_)));
        self.unseen.extend(unseen.filter(|_| !is_answered));
        let lookup = match &answer {
            Ok(Reply::Topic(info)) => Some(info.as_ref()),
            _ => None,
        };
        let copy = lookup.filter(|_| topic.step == ProvisionStep::FindDownstream);
        if self.deleted.has_no_rounds(key) {
            return self.deleted.handle_copy_check(now, topic, copy, &mut self.rounds);
        }
        if let Some(copy) = copy
            && self.deleted.predecessor(key).is_some()
        {
            let goes_on = self.deleted.handle_destination(now, topic, copy, &mut self.rounds);
            if self.rounds.sharing.is_some() && self.deleted.predecessor(key).is_none() {
                // The group learns of the decision after the next listing.
                self.discovery.iter_mut().for_each(|discovery| discovery.hurry(now));
            }
            if !goes_on {
                return;
            }
        }
        if let (ProvisionStep::PollHead { partition }, Ok(Reply::Polled(polled))) =
            (topic.step, &answer)
        {
            self.count_head(now, key, partition, polled);
        }
        if let Some(info) = lookup.filter(|_| is_upstream) {
            self.compare_lookup(now, key, info);
            self.count_lookup(now, key, info);
            if let Some(info) = info {
                self.prove_rename(info.created_at, Some(info));
            }
        }
        let Some(topic) = self.topics.get_mut(key) else { return };
        self.rounds.handle_answer(now, topic, request.is_roster, answer);
        let is_held_up = self.is_held_up();
        let Some(topic) = self.topics.get_mut(key) else { return };
        self.rounds.records.handle_topic(topic);
        if let Some(start) = self.rounds.records.start_of(key) {
            for (partition, ledger) in &mut topic.uncopied.ledgers {
                start.offsets.get(partition).inspect(|it| ledger.fix_start(**it));
            }
        }
        self.rounds.records.save_backlogs(topic, is_held_up);
        self.endings.continue_sweep(topic);
        if topic.is_awaited() || (topic.is_discovered && topic.is_missing) {
            // The loss in a failover counts from this lookup.
            topic.due = topic.due.min(now.mono + self.plan.discovery_interval);
        }
        // The topic keeps its turn, unless the answer has made it due later.
        self.due.extend(request.due_at.map(|at| (at, key.clone())));
    }
}

/// The topics that are copied from `upstream`.
fn copies_of<'a>(
    topics: &'a BTreeMap<TopicPlan, ProvisionedTopic>,
    upstream: &'a TopicName,
) -> impl Iterator<Item = &'a ProvisionedTopic> {
    let first = TopicPlan { upstream: upstream.clone(), downstream: TopicName::new("", "") };
    let later = topics.range(first..).map(|(_, topic)| topic);
    later.take_while(move |topic| topic.name.upstream == *upstream)
}
