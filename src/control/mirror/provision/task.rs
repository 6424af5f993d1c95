//! The control thread's task for one mirror: it performs the I/O of the provisioner.
//!
//! It first writes the state files of feeds that moved to another shard. Until that succeeds, the
//! source has no feeds.

mod shared_topics;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{self, Either};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::creations::{Creations, TopicOutcome};
use super::notice_log::log_notice;
use super::watched::WatchedReplies;
use super::{NewFeed, NextCall, Output, Provisioner, Sharing, Side};
use crate::batch::{FeedId, TopicName};
use crate::commit::policy::Backoff;
use crate::config::{MirrorPlan, TopicPlan};
use crate::control::group::partitions::{OwnedPartitions, PartitionChange, PartitionKey};
use crate::control::mirror::backlog::{self, Backlogs};
use crate::control::mirror::bandwidth::Bandwidth;
use crate::control::mirror::discovery::ListingResult;
use crate::control::mirror::feeds::MirrorFeeds;
use crate::control::mirror::links::ClusterLinks;
use crate::control::mirror::offsets::task::OffsetSync;
use crate::control::mirror::partition_search::PartitionSearch;
use crate::control::mirror::readiness::task::ReadinessWatch;
use crate::control::mirror::{held_topics, offsets, readiness, topic_watch};
use crate::control::saved::SavedSource;
use crate::control::{Control, FeedHome};
use crate::coordination::{Record, Unit};
use crate::iggy_client::admin::{AdminClient, ClusterAdmin, side_by_side, similar_topics};
use crate::ingest::iggy::evidence::Evidence;
use crate::ingest::iggy::watcher::TopicChange;
use crate::os::notify::{Latch, Notify};
use crate::shard::event::Input;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::mirror::idling::watch::MIN_END_REFRESH_INTERVAL;
use crate::shard::pipeline::source::save_failure_condition;
use crate::state_dir;
use crate::statefile::StateFile;
use crate::statefile::balanced_acks::SavedAcks;
use crate::statefile::control::ControlState;
use crate::statefile::held_topics::{HeldTopics, TopicHold};
use crate::status::failover::FailoverLoss;
use crate::status::losses::LedgerChange;
use crate::status::reason;
use crate::status::report::{ShardReport, SourceFinding};
use crate::time::{Millis, Now};

/// The most requests in flight that measure the lag. Each may fetch a message.
const PROBES_AT_ONCE: usize = 8;
const LOGOUT_GRACE: Duration = Duration::from_secs(2);
/// How long a task of an ending source waits for a reply. A reload waits for these tasks, and keeps
/// its other sources stopped meanwhile.
pub(in crate::control) const REPLY_GRACE: Duration = Duration::from_secs(1);

/// One mirror on the control thread.
pub(crate) struct MirrorTask {
    pub(crate) plan: Arc<MirrorPlan>,
    /// That of the configuration which started the source. A reload does not move it.
    pub(crate) placement: crate::control::placement::Placement,
    pub(crate) first_topic: usize,
    /// The acks and the ends of backlogs that the mirror's state files held at its start.
    pub(in crate::control) saved_acks: RefCell<Option<SavedAcks>>,
    machine: RefCell<Option<Provisioner>>,
    /// Why the source has no provisioner yet.
    findings: RefCell<Vec<SourceFinding>>,
    /// Why the control file cannot be written. The write is retried with every report of a shard.
    save_problem: RefCell<Option<SourceFinding>>,
    feeds: RefCell<MirrorFeeds>,
    /// The partitions of a shared source, and the highest generation of its files at its start.
    shared: Option<(RefCell<OwnedPartitions>, u64)>,
    /// Divides `max_bytes_per_second` among the shards.
    bandwidth: RefCell<Bandwidth>,
    /// When the latest listing began whose topics status shows.
    listed_at: Cell<Option<Millis>>,
    /// See [`Provisioner::majority_covered_at`]. It waits until status shows the new feeds.
    majority_covered_at: Cell<Option<Millis>>,
    pub(in crate::control) partition_search: RefCell<PartitionSearch>,
    /// The number of long polls that the shards were last allowed at each cluster.
    pub(in crate::control) long_poll_places: Cell<Option<usize>>,
    /// When [`MirrorTask::renew_topics`] last took effect.
    renewed_at: Cell<Option<Millis>>,
    pub(in crate::control) offsets: Option<OffsetSync>,
    pub(in crate::control) readiness: ReadinessWatch,
    /// The operator has paused the source. The provisioner may not exist yet.
    paused: Cell<bool>,
    /// The topics that a cutover has taken out, and the findings about them.
    held: RefCell<(HeldTopics, Vec<SourceFinding>)>,
    pub(in crate::control) watched_topics: RefCell<topic_watch::WatchedTopics>,
    backlogs: RefCell<Backlogs>,
    poked: Notify,
    /// Set when the daemon stops or a reload removes the source. Every task of the source then
    /// returns, and writes no file and sends nothing to a shard any more.
    pub(crate) ending: Latch,
}

impl MirrorTask {
    pub(crate) fn new(
        plan: Arc<MirrorPlan>,
        (placement, first_topic): (crate::control::placement::Placement, usize),
    ) -> MirrorTask {
        MirrorTask {
            offsets: OffsetSync::new(&plan),
            readiness: ReadinessWatch::default(),
            plan,
            bandwidth: RefCell::default(),
            placement,
            first_topic,
            saved_acks: RefCell::default(),
            machine: RefCell::default(),
            findings: RefCell::default(),
            save_problem: RefCell::default(),
            feeds: RefCell::default(),
            shared: None,
            listed_at: Cell::new(None),
            majority_covered_at: Cell::new(None),
            partition_search: RefCell::default(),
            long_poll_places: Cell::new(None),
            renewed_at: Cell::new(None),
            paused: Cell::new(false),
            held: RefCell::default(),
            watched_topics: RefCell::default(),
            backlogs: RefCell::default(),
            poked: Notify::default(),
            ending: Latch::default(),
        }
    }

    /// Runs only the partitions that the group assigns to this daemon.
    pub(in crate::control) fn shared(self, generation: u64) -> MirrorTask {
        MirrorTask { shared: Some((RefCell::default(), generation)), ..self }
    }

    /// Whether a pause or a cutover holds this upstream topic, or with `None` any topic.
    pub(in crate::control) fn is_held(&self, topic: Option<&TopicName>) -> bool {
        let held = &self.held.borrow().0;
        self.paused.get() || topic.map_or(!held.is_empty(), |topic| held.of(topic).is_some())
    }

    /// Makes every task of the source return.
    pub(crate) fn end(&self) {
        self.ending.set();
        self.poke();
    }

    /// Wakes the source's task.
    pub(crate) fn poke(&self) {
        self.poked.notify();
    }

    /// Hands an event to the provisioner, if it exists yet, and wakes the source's task.
    pub(crate) fn update(&self, event: impl FnOnce(&mut Provisioner)) {
        if let Some(machine) = self.machine.borrow_mut().as_mut() {
            event(machine);
        }
        self.poke();
    }

    pub(crate) fn set_paused(&self, now: Now, paused: bool) {
        self.paused.set(paused);
        self.update(|provisioner| provisioner.rest(now, paused));
    }

    /// Stops copying these topics, and copies the others.
    pub(in crate::control) fn hold_topics(&self, control: &Control, held: HeldTopics) {
        let now = control.clock.now();
        let old = self.held.borrow().0.clone();
        if held == old {
            return;
        }
        self.update(|machine| {
            machine.hold(now, &held);
            for (topic, (shard, id)) in self.feeds.borrow().all() {
                let name = &machine.name(topic).upstream;
                if held.of(name) != old.of(name) {
                    control.shards.send(shard, Input::Mirror(id, MirrorEvent::Hold(held.of(name))));
                }
            }
        });
        let findings = held_topics::findings(&self.plan.key, &held, now);
        self.held.replace((held, findings));
    }

    /// Takes the feeds of the topics that were cut over out of a report, where a finding stands for
    /// them. Returns the partitions whose offsets are not to be synced, because their topics are
    /// held or deleted.
    fn hide_cut_over(&self, status: &mut ShardReport) -> Vec<(TopicPlan, u32)> {
        let held = self.held.borrow();
        let mut partitions = Vec::new();
        status.feeds.retain(|feed| {
            let hold = held.0.of(&feed.upstream);
            let is_deleted = feed.condition.reason == reason::UPSTREAM_DELETED.code;
            if feed.source != self.plan.key || (hold.is_none() && !is_deleted) {
                return true;
            }
            let (upstream, downstream) = (feed.upstream.clone(), feed.downstream.clone());
            partitions.push((TopicPlan { upstream, downstream }, feed.partition));
            self.feeds.borrow_mut().handle_report(feed.id);
            hold != Some(TopicHold::CutOver)
        });
        partitions
    }

    pub(in crate::control) fn is_paused(&self) -> bool {
        self.paused.get()
    }

    pub(in crate::control) fn feed_count(&self) -> usize {
        self.feeds.borrow().count()
    }

    /// A number that changes whenever a feed is added or removed.
    pub(in crate::control) fn feeds_version(&self) -> u64 {
        self.feeds.borrow().version()
    }

    /// Whether a change shows a partition that the provisioner has not found yet.
    pub(in crate::control) fn shows_unfound_partition(&self, change: &TopicChange) -> bool {
        let machine = self.machine.borrow();
        let known = machine.as_ref().zip(change.new_partition_count);
        known.is_some_and(|(machine, count)| machine.has_unfound_partitions(&change.topic, count))
    }

    /// Lets the watcher pass a reply on to the provisioner, if that exists yet.
    pub(in crate::control) fn with_watched_replies(
        &self,
        update: impl FnOnce(&mut WatchedReplies),
    ) {
        if let Some(machine) = self.machine.borrow_mut().as_mut() {
            update(machine.watched_replies());
        }
    }

    /// The upstream topics that have a feed on this daemon.
    pub(in crate::control) fn upstream_topics(&self) -> BTreeSet<TopicName> {
        let machine = self.machine.borrow();
        let feeds = self.feeds.borrow();
        let name = |(topic, _)| Some(machine.as_ref()?.name(topic).upstream.clone());
        feeds.all().filter(|(_, (_, id))| !feeds.is_retired(*id)).filter_map(name).collect()
    }

    /// Looks for new topics and partitions now, unless this call has done so within `max_age`.
    pub(in crate::control) fn renew_topics(&self, now: Now, max_age: Duration) {
        let max_age = max_age.max(MIN_END_REFRESH_INTERVAL);
        if self.renewed_at.get().is_none_or(|at| now.mono.since(at) >= max_age) {
            self.renewed_at.set(Some(now.mono));
            self.update(|provisioner| provisioner.hurry_all(now));
        }
    }

    pub(in crate::control) fn cut_over_topics(&self) -> Vec<TopicName> {
        self.held.borrow().0.cut_over().cloned().collect()
    }

    /// Whether a pattern matches an upstream stream without topics.
    pub(in crate::control) fn has_empty_streams(&self) -> bool {
        self.machine.borrow().as_ref().is_some_and(Provisioner::has_empty_streams)
    }

    pub(crate) fn findings(&self) -> Vec<SourceFinding> {
        let mut findings = self.findings.borrow().clone();
        findings.extend(self.machine.borrow().iter().flat_map(Provisioner::findings));
        findings.extend_from_slice(&self.held.borrow().1);
        findings.extend(self.save_problem.borrow().clone());
        findings.extend(self.offsets.as_ref().and_then(|it| it.finding(&self.plan.key)));
        findings
    }

    /// The index of the topic of a feed of this source.
    pub(in crate::control) fn topic_of(&self, feed: FeedId) -> Option<usize> {
        self.feeds.borrow().topic_of(feed)
    }

    /// Takes the ledger of a feed that has no position. The next report of a shard saves it.
    pub(in crate::control) fn handle_feed_ledger(&self, feed: FeedId, ledger: Vec<u8>) {
        let place = self.feeds.borrow().place_of(feed);
        if let Some((machine, place)) = self.machine.borrow_mut().as_mut().zip(place) {
            machine.handle_feed_ledger(place, ledger);
        }
    }

    /// Saves what the feeds of a shard have sent before they ended, because no report may follow.
    pub(in crate::control) fn handle_ended_feeds(&self, control: &Control) {
        self.machine.borrow_mut().iter_mut().for_each(|it| self.save_records(control, it));
    }

    /// The provisioner has found a partition.
    fn handle_found(
        &self,
        control: &Control,
        machine: &mut Provisioner,
        feed: NewFeed,
        generation: u64,
    ) {
        let name = machine.name(feed.topic).clone();
        if let Some((partitions, _)) = &self.shared {
            machine.set_local(feed.topic, feed.partition, false);
            return partitions.borrow_mut().handle_found(name, feed);
        }
        let recalled = machine.records().recall(&name, feed.partition);
        let acks = self.saved_acks.borrow().clone();
        self.add_feed(control, machine, (feed, recalled, acks), generation);
    }

    /// This member owns the partition. [`MirrorTask::start_claimed`] follows.
    pub(in crate::control) fn handle_claimed(&self, partition: PartitionKey, record: Box<Record>) {
        if let Some((partitions, _)) = &self.shared {
            partitions.borrow_mut().handle_claimed(partition, record);
        }
    }

    /// Gives a feed to each owned partition that the provisioner has found.
    pub(in crate::control) fn start_claimed(&self, control: &Control) {
        if let Some(machine) = self.machine.borrow_mut().as_mut().filter(|_| !self.ending.is_set())
        {
            self.follow_claims(control, machine);
        }
    }

    fn follow_claims(&self, control: &Control, machine: &mut Provisioner) {
        let (Some((partitions, generation)), now) = (&self.shared, control.clock.now()) else {
            return;
        };
        let changes =
            partitions.borrow_mut().take_changed(|name| machine.deleted.is_forgotten(name));
        for change in changes {
            let (name, partition) = match change {
                PartitionChange::Start(name, feed, record) => {
                    let Record { control: shared, file } = *record;
                    let partition = feed.partition;
                    let acks = file.and_then(|file| SavedAcks::of_entries(&file.opaque_entries));
                    let shared = shared.without_superseded(feed.saved.as_slice());
                    let recalled = machine.records().adopt(&name, partition, &shared);
                    machine.set_local(feed.topic, partition, true);
                    feed.saved.iter().for_each(|entry| machine.handle_shared_entry(&name, entry));
                    self.add_feed(control, machine, (*feed, recalled, acks), *generation);
                    (name, partition)
                }
                PartitionChange::LookUp((name, partition)) => {
                    machine.hurry(now, &name);
                    self.poke();
                    (name, partition)
                }
            };
            machine
                .sharing()
                .iter_mut()
                .for_each(|it| it.handle_claimed(now.mono, &name, partition));
        }
    }

    /// Gives a partition up. Returns whether it has a feed, which drains first.
    pub(in crate::control) fn release(&self, control: &Control, partition: &PartitionKey) -> bool {
        let (name, number) = partition;
        self.update(|machine| {
            machine.sharing().iter_mut().for_each(|it| it.handle_released(name, *number))
        });
        let topic = self.shared.as_ref().and_then(|(it, _)| it.borrow_mut().release(partition));
        let feed = topic.and_then(|topic| self.feeds.borrow().get((topic, *number)));
        feed.inspect(|(shard, id)| control.shards.send(*shard, Input::Release(*id))).is_some()
    }

    /// The shard has dropped a feed that was released or forgotten. Returns its unit.
    pub(in crate::control) fn handle_released(&self, now: Now, feed: FeedId) -> Option<Unit> {
        let (topic, partition) = self.feeds.borrow_mut().remove(feed)?;
        let mut machine = self.machine.borrow_mut();
        let machine = machine.as_mut()?;
        machine.handle_dropped(now, topic, partition);
        self.poke();
        let name = machine.name(topic).clone();
        self.offsets.iter().for_each(|offsets| offsets.handle_released(&name, partition));
        Some(Unit::of_topic(&self.plan.key, (name.upstream, name.downstream), Some(partition)))
    }

    /// Hands a new feed to its shard, after its part of the control file.
    fn add_feed(
        &self,
        control: &Control,
        machine: &mut Provisioner,
        (feed, recalled, acks): (NewFeed, Option<MirrorEvent>, Option<SavedAcks>),
        generation: u64,
    ) {
        let number = machine.topic_number(&feed, self.first_topic);
        let shard = self.placement.shard(number, feed.partition);
        let id = control.register_feed(FeedHome { shard });
        self.feeds.borrow_mut().insert((feed.topic, feed.partition), shard, id);
        let lasting = machine.lasting_events(feed.topic);
        let hold = self.held.borrow().0.of(&machine.name(feed.topic).upstream);
        let hold = hold.is_some().then_some(MirrorEvent::Hold(hold));
        let ledger = machine.hand_over(&feed);
        let spec = machine.spec(feed, id, generation);
        let acks = acks.map(MirrorEvent::SavedAcks);
        for event in [recalled, acks, ledger, hold].into_iter().flatten().chain(lasting) {
            control.shards.send(shard, Input::Mirror(id, event));
        }
        control.send(shard, Input::AddFeed(Box::new(spec)));
    }

    fn send_events(&self, control: &Control, machine: &mut Provisioner) {
        for (key, event) in machine.take_events() {
            if let Some((shard, id)) = self.feeds.borrow_mut().address(key, &event) {
                control.shards.send(shard, Input::Mirror(id, event));
            }
        }
        let forgotten = machine.sharing().iter_mut().flat_map(|it| it.forgotten.drain(..));
        for name in forgotten {
            control
                .shards
                .broadcast(|| Input::ForgetTopic(self.plan.key.clone(), Box::new(name.clone())));
        }
    }

    fn to_feeds(&self, control: &Control, topic: usize, message: impl Fn(FeedId) -> Input) {
        for (shard, id) in self.feeds.borrow().of_topic(topic) {
            control.send(shard, message(id));
        }
    }

    /// Saves the stops in a shard's report, which is published only afterwards. The lag of a source
    /// with patterns leaves out the topics that were created since its latest listing.
    pub(in crate::control) fn handle_status(&self, control: &Control, status: &mut ShardReport) {
        let mut machine = self.machine.borrow_mut();
        let Some(machine) = machine.as_mut() else { return };
        let held = self.hide_cut_over(status);
        let now = control.clock.now();
        let mut backlogs = self.backlogs.borrow_mut();
        let mut unstarted = backlogs.handle_unstarted(now, machine.unstarted());
        for &(topic, partition, end) in backlogs.unstarted_ends() {
            machine.handle_shown_end(topic, partition, end);
        }
        if backlogs.handle_status(now, &self.plan.key, status) {
            self.poke();
        }
        let mut feeds = self.feeds.borrow_mut();
        let listing_due = machine.listing_due();
        for feed in status.feeds.iter().filter(|feed| feed.source == self.plan.key) {
            machine.records().handle_feed(feed);
            feeds.handle_report(feed.id);
            if let Some(topic) = feeds.topic_of(feed.id) {
                machine.handle_feed(now, topic, feed);
            }
            if let Some(group) = control.group.as_ref().filter(|_| self.shared.is_some()) {
                let key = ((feed.upstream.clone(), feed.downstream.clone()), Some(feed.partition));
                let stop = machine.records().state().stops.get(&key);
                group.set_stop(&Unit::of_topic(&self.plan.key, key.0, key.1), stop);
            }
        }
        unstarted.is_partial |= machine.has_unseen() || !feeds.are_reported();
        unstarted.is_unconfirmed = !self.check_against_majority(control, machine, &feeds, status);
        if self.has_copies_at_minority(control, status) {
            unstarted.has_copies_at_minority = true;
            status.add_discovery_time(&self.plan.key, None, control.clock.now());
        }
        unstarted.pending_since = machine.pending_topics_since();
        unstarted.awaited_topics = machine.awaited_topic_count();
        unstarted.retired_partitions = self.retired_unit_count(control, machine, &feeds);
        status.unstarted.insert(self.plan.key.clone(), (now.mono, unstarted));
        self.save_records(control, machine);
        if let Some(offsets) = &self.offsets {
            offsets.handle_status(&self.plan.key, status);
            held.iter().for_each(|(topic, partition)| offsets.handle_released(topic, *partition));
        }
        let offsets = self.offsets.as_ref().map(OffsetSync::checked);
        let readiness = self.readiness.status(&self.plan, offsets);
        status.offsets.readiness.extend(readiness.map(|it| (self.plan.key.clone(), now.mono, it)));
        if !self.ending.is_set() {
            self.bandwidth.borrow_mut().answer_report(control, &self.plan, status);
            topic_watch::divide_long_poll_places(control, self);
        }
        if machine.has_events() || machine.listing_due() < listing_due {
            self.poke();
        }
        self.date_report(control.clock.now(), machine, &feeds, status);
    }

    /// Dates a shard's report by the latest searches for new partitions and topics.
    fn date_report(
        &self,
        now: Now,
        machine: &Provisioner,
        feeds: &MirrorFeeds,
        status: &mut ShardReport,
    ) {
        let mut search = self.partition_search.borrow_mut();
        search.handle_found(machine.partitions_found_at().filter(|_| feeds.are_reported()));
        if self.plan.idle_pace.delays_discovery() {
            // A partition that was added minutes ago may have no feed yet, and so no lag.
            status
                .lag_times
                .add(self.plan.key.clone(), search.found_at().map(|at| now.wall_time_of(at).0));
        }
        if feeds.count() > 0 {
            // The watcher does not cover a topic that does not exist yet.
            let is_watched = machine.awaited_topic_count() == 0;
            let complete_at = if is_watched { search.complete_at() } else { search.found_at() };
            let own = status.feeds.iter().filter(|feed| feed.source == self.plan.key);
            let messages: u64 = own.map(|feed| machine.dropped_messages(feed)).sum();
            let loss = complete_at.map(|at| FailoverLoss { messages, ..FailoverLoss::since(at) });
            status.losses.push((self.plan.key.clone(), loss));
        }
        if !self.plan.selection.patterns.is_empty() {
            let latest = machine.listed_at().filter(|_| feeds.are_reported());
            self.listed_at.set(latest.or(self.listed_at.get()));
            status.add_discovery_time(&self.plan.key, self.listed_at.get(), now);
        }
    }

    /// Dates the report by the partitions that a majority of upstream's nodes has, and that the
    /// node in use may not show. Returns whether the mirror is known to have found them all.
    fn check_against_majority(
        &self,
        control: &Control,
        machine: &mut Provisioner,
        feeds: &MirrorFeeds,
        status: &mut ShardReport,
    ) -> bool {
        let evidence = control.clusters.evidence(&self.plan.from.key);
        machine.set_evidence(evidence.clone());
        if let Evidence::OneNode = evidence {
            return true;
        }
        let covered_at = machine.majority_covered_at(|topic| self.is_held(Some(topic)));
        if feeds.are_reported() {
            self.majority_covered_at.set(covered_at);
        }
        let now = control.clock.now();
        status.add_discovery_time(&self.plan.key, self.majority_covered_at.get(), now);
        evidence.majority().is_some_and(|it| it.is_current && it.as_of == covered_at)
    }

    /// Whether a feed takes messages for copied that a majority of the destination lacks. An idle
    /// feed at a former leader finds that out only some seconds later.
    fn has_copies_at_minority(&self, control: &Control, status: &ShardReport) -> bool {
        let Some(view) = control.clusters.view(&self.plan.to.key) else { return false };
        let mut feeds = status.feeds.iter().filter(|feed| feed.source == self.plan.key);
        feeds.any(|feed| {
            feed.downstream_node.as_ref().is_some_and(|it| view.has_surplus(it, &feed.downstream))
        })
    }

    fn save_records(&self, control: &Control, machine: &mut Provisioner) {
        if self.shared.is_some() {
            // Starts and stops are in the records of their units.
            return machine.records().handle_saved();
        }
        let Some(state) = machine.records().unsaved() else { return };
        let mut problem = self.save_problem.borrow_mut();
        match state_dir::write_control(&control.state_dir.access(), &self.plan.key, state) {
            Ok(()) => {
                machine.records().handle_saved();
                *problem = None;
            }
            Err(error) => {
                let condition = save_failure_condition(&error, control.clock.now());
                let source = self.plan.key.clone();
                problem.get_or_insert(SourceFinding { source, topic: None, condition });
            }
        }
    }

    pub(crate) fn set_findings(&self, findings: Vec<SourceFinding>) {
        self.findings.replace(findings);
    }
}

/// Runs the source until it is ending.
pub(crate) async fn run(
    control: Rc<Control>,
    source: Rc<MirrorTask>,
    saved: SavedSource,
    file: ControlState,
) {
    for state in &saved.moved {
        if !write_moved(&control, &source, state).await {
            return;
        }
    }
    if source.ending.is_set() {
        return;
    }
    source.set_findings(Vec::new());
    // Each shard's file must keep these entries, also before their feeds start.
    for (shard, entries) in &saved.carried {
        let plan = source.plan.clone();
        let entries = entries.clone();
        let generation = saved.generation;
        control.send(*shard, Input::Carry { plan, generation, entries });
    }
    let now = control.clock.now();
    let plan = source.plan.clone();
    let seed = fastrand::u64(..);
    let mut machine = Provisioner::new(now, plan, &saved.feeds, &file, seed);
    let selection = &source.plan.selection;
    machine.discover(now, selection, &saved.feeds, &mut control.destinations.borrow_mut(), seed);
    machine.rest(now, source.paused.get());
    machine.hold(now, &source.held.borrow().0);
    *machine.sharing() = source.shared.is_some().then(Sharing::default);
    machine.set_evidence(control.clusters.evidence(&source.plan.from.key));
    source.machine.replace(Some(machine));
    topic_watch::announce_pace(&control, &source);
    let links = [Side::Upstream, Side::Downstream]
        .map(|side| control.links.acquire(&source.plan, side, &control.resolver));
    topic_watch::start(&control, &source.plan, &links[0]);
    run_tasks(&control, &source, &links, saved.generation).await;
    future::join_all(links.iter().map(|it| control.links.release(it))).await;
}

/// Runs everything of the source that makes requests, until the source is ending.
async fn run_tasks(
    control: &Control,
    source: &MirrorTask,
    links: &[Rc<ClusterLinks>; 2],
    generation: u64,
) {
    let [upstream, destination] = links;
    let has_stepped = Notify::default();
    let provision = provision(control, source, links, generation, &has_stepped);
    let measure = measure_backlogs(control, source, upstream, &has_stepped);
    // The first requests go to upstream, and the login to the destination need not wait for them.
    // A member of a group, or a source that is paused or cut over, may have nothing to copy.
    let log_in = async {
        if control.group.is_none() && !source.is_held(None) {
            source.ending.within(Duration::ZERO, destination.main.link().connect_early()).await;
        }
    };
    let count = count_upstream_nodes(control, source, upstream.main.share());
    let main = source.ending.within(REPLY_GRACE, future::join4(count, provision, measure, log_in));
    let clients = || links.each_ref().map(|it| it.background.share());
    let offsets = Box::pin(offsets::task::run(control, source, clients()));
    let readiness = Box::pin(readiness::task::run(control, source, clients()));
    future::join3(main, offsets, readiness).await;
}

/// Finds out whether upstream has several nodes. The feeds ask too, but a node that shows no topic
/// leads to no feed. Only the first attempt dials, so that it precedes the provisioner's requests.
async fn count_upstream_nodes(control: &Control, source: &MirrorTask, upstream: AdminClient) {
    let mut may_dial = control.group.is_none() && !source.is_held(None);
    while !source.ending.is_set() {
        if (std::mem::take(&mut may_dial) || upstream.link().is_connected())
            && let Ok(nodes) = upstream.nodes().await
        {
            if nodes.are_several() && !source.ending.is_set() {
                control.clusters.handle_several_nodes(upstream.key());
                source.update(|it| it.set_evidence(control.clusters.evidence(upstream.key())));
                control.changed();
            }
            return;
        }
        source.ending.wait(source.plan.retry_interval).await;
    }
}

/// The end of something that the provisioner has asked for.
enum Completion {
    Answered(Vec<TopicOutcome>),
    Listed(Box<ListingResult>),
    /// The existing topic with the nearest name, by missing topic.
    Similar(BTreeMap<TopicName, TopicName>),
}

/// Makes the provisioner's requests side by side, until the source is ending. `links` is indexed by
/// [`Side`].
async fn provision(
    control: &Control,
    source: &MirrorTask,
    links: &[Rc<ClusterLinks>; 2],
    generation: u64,
    has_stepped: &Notify,
) {
    let [upstream, destination] = links;
    let creations = Creations::new(&upstream.main, &destination.main);
    let mut in_flight = FuturesUnordered::new();
    // A step after the end could add a feed to a shard that has removed the source.
    while !source.ending.is_set() {
        let until = {
            let mut machine = source.machine.borrow_mut();
            let machine = machine.as_mut().expect("the task has made its provisioner");
            let now = control.clock.now();
            machine.is_cut_over = control.commands.is_cut_over(&source.plan.key);
            machine.share_listings(upstream.is_shared().then(|| upstream.listings.clone()));
            if let Some(listing) = machine.poll_listing(now) {
                let listed = listing.refresh_and_identify(&upstream.main, fastrand::u64(..));
                in_flight.push(listed.map(Box::new).map(Completion::Listed).boxed_local());
            }
            let missing = machine.typos().take_unasked();
            if !missing.is_empty() {
                let similar = async move { similar_topics(&upstream.main, &missing).await };
                in_flight.push(similar.map(Completion::Similar).boxed_local());
            }
            let mut asks_destination = false;
            let until = loop {
                match machine.next_call(now) {
                    NextCall::Sleep(until) => break until,
                    NextCall::Ask { topic, side, call } => {
                        asks_destination |= side == Side::Downstream;
                        let ask = creations.submit(topic, side, call);
                        in_flight.extend(ask.map(|it| it.map(Completion::Answered).boxed_local()));
                    }
                }
            };
            let batch = creations.poll_batch(now, machine);
            in_flight.extend(batch.map(|it| it.map(Completion::Answered).boxed_local()));
            // The records must be on disk before a request goes to the destination. Until then the
            // save waits for the pending upstream lookups, so that one write covers all of them.
            let is_due = asks_destination || !machine.awaits_first_sights();
            if is_due && machine.records().is_urgent() && source.save_problem.borrow().is_none() {
                source.save_records(control, machine);
            }
            carry_out(control, source, machine, generation);
            until
        };
        has_stepped.notify();
        let longest = Duration::from_secs(3600);
        let poked = pin!(source.poked.wait(control.clock.until(until).min(longest)));
        let mut completion = None;
        if in_flight.is_empty() {
            poked.await;
        } else if let Either::Left((first, _)) = future::select(in_flight.next(), poked).await {
            completion = first;
        }
        while let Some(done) = completion.filter(|_| !source.ending.is_set()) {
            complete(control, source, done);
            completion = in_flight.next().now_or_never().flatten();
        }
    }
    has_stepped.notify();
    // A change that is in flight gets its reply, so that it does not take effect after a reload.
    while in_flight.next().await.is_some() {}
    creations.end_turn().await;
}

/// Makes the requests that measure the lag.
async fn measure_backlogs(
    control: &Control,
    source: &MirrorTask,
    upstream: &ClusterLinks,
    has_stepped: &Notify,
) {
    let measure = async |_| {
        while !source.ending.is_set()
            && backlog::measure(&source.backlogs, upstream, control.clock.now().mono).await
        {
        }
    };
    while !source.ending.is_set() {
        side_by_side(0..PROBES_AT_ONCE, &measure).await;
        has_stepped.notified().await;
    }
}

fn complete(control: &Control, source: &MirrorTask, completion: Completion) {
    let mut machine = source.machine.borrow_mut();
    let Some(machine) = machine.as_mut() else { return };
    let now = control.clock.now();
    match completion {
        Completion::Answered(outcomes) => {
            for (topic, outcome) in outcomes {
                let answer = match outcome {
                    Ok(answer) => answer,
                    Err(error) => {
                        machine.handle_unsent(now, &topic, &error);
                        continue;
                    }
                };
                if machine.answer_lacks_partitions(&topic, &answer) {
                    let statuses = control.shards.statuses();
                    let feeds = statuses.iter().flat_map(|status| &status.feeds);
                    machine.copied(source.feeds.borrow().copied(feeds));
                }
                source.read_shared_positions(control, machine, &topic);
                machine.handle_answer(now, &topic, answer);
            }
        }
        Completion::Similar(found) => machine.typos().handle_similar(found),
        Completion::Listed(listed) => {
            source.read_shared_topics(control, machine);
            let losses =
                machine.handle_listed(now, *listed, &mut control.destinations.borrow_mut());
            for loss in losses {
                control.handle_loss(&source.plan.key, LedgerChange::Record(loss));
            }
            // The listing may have added a held topic.
            machine.hold(now, &source.held.borrow().0);
            source.write_shared_topics(control, machine);
        }
    }
}

/// Waits, for at most [`LOGOUT_GRACE`], until the tasks of a drained daemon have logged out.
pub(crate) async fn await_logouts(control: &Control) {
    let deadline = control.clock.now().mono + LOGOUT_GRACE;
    let is_pending = || {
        control.clusters.have_tasks()
            || control.waiting_letters.have_tasks()
            || control.links.have_sessions()
    };
    while is_pending() && control.clock.now().mono < deadline {
        monoio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Performs the provisioner's outputs.
fn carry_out(control: &Control, source: &MirrorTask, machine: &mut Provisioner, generation: u64) {
    source.send_events(control, machine);
    for loss in machine.take_losses(control.clock.now()) {
        control.handle_loss(&source.plan.key, LedgerChange::Record(loss));
    }
    for cluster in machine.take_reached_clusters() {
        control.clusters.handle_reached(cluster);
        control.wake.notify();
    }
    let outputs = machine.take_outputs();
    // Other changes of the findings appear with the next regular publication.
    if !outputs.is_empty() {
        control.changed();
    }
    for output in outputs {
        match output {
            Output::Add(feed) => source.handle_found(control, machine, *feed, generation),
            Output::Ready { feed, result } => {
                if let Some(FeedHome { shard }) = control.home(feed) {
                    control.send(shard, Input::DestinationReady { feed, result });
                }
            }
            Output::Release { topic } => {
                source.to_feeds(control, topic, |feed| Input::ReleaseDestination { feed });
            }
            Output::LookAgain { topic, created_at } => {
                source.to_feeds(control, topic, |feed| Input::DestinationChanged {
                    feed,
                    created_at,
                });
            }
            Output::Notice(notice) => log_notice(&source.plan.key, notice),
        }
    }
    source.share_starts(control, machine);
    source.follow_claims(control, machine);
}

/// Writes the file of moved feeds, retrying until it is durable. Returns false if the source ends
/// first.
async fn write_moved(control: &Control, source: &MirrorTask, state: &StateFile) -> bool {
    let mut backoff = Backoff::new(source.plan.retry_interval, source.plan.max_retry_interval);
    let mut rng = fastrand::Rng::new();
    while !source.ending.is_set() {
        let image = SavedAcks::file(source.saved_acks.borrow().as_ref(), state.clone()).encode();
        let save = control.state_dir.begin(&source.plan.key, state.shard, image);
        let Err(error) = state_dir::save(&control.state_dir, save, &control.faults).await else {
            return true;
        };
        let condition = save_failure_condition(&error, control.clock.now());
        let key = source.plan.key.clone();
        source.set_findings(vec![SourceFinding { source: key, topic: None, condition }]);
        control.changed();
        source.ending.wait(backoff.failed(&mut rng)).await;
    }
    false
}
