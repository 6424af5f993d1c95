//! The simulated control thread. It reads the state files, provisions topics, places feeds and
//! grants the oversize permit. The decisions are the product's own code, and this file connects
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use crate::batch::{FeedId, SourceKey, TopicName};
use crate::config::{ClusterPlan, Config, MirrorPlan, TopicPlan};
use crate::control::mirror::discovery::{Destinations, ListingResult};
use crate::control::mirror::feeds::MirrorFeeds;
use crate::control::mirror::provision::{NewFeed, NextCall, Output, Provisioner, Side};
use crate::control::oversize_permit::OversizePermit;
use crate::control::placement::{Placement, first_routed, first_topics};
use crate::control::saved::{SavedSource, mirror_start, routed_start};
use crate::iggy_client::admin::testing::{QueuedAdmin, QueuedCall, run_until_stalled};
use crate::iggy_client::cluster::view::ClusterView;
use crate::iggy_client::event::{CallError, ConnId, Failure, Ticket};
use crate::iggy_wire::{Reply, Request};
use crate::net::error::Place;
use crate::shard::event::Input;
use crate::shard::message::ShardMessage;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::pipeline::Pipeline;
use crate::statefile::balanced_acks::SavedAcks;
use crate::statefile::{StateFile, StateFiles};
use crate::status::losses::LedgerChange;
use crate::status::report::FeedReport;
use crate::time::{Millis, Now};

use crate::sim::agenda::{Due, NewSource, Owner};
use crate::sim::wire::Wires;
use crate::sim::world::World;

/// A call, and who waits for its answer.
enum Asked {
    Topic(TopicPlan, Request),
    Listing(QueuedCall),
}

impl Asked {
    fn call(&self) -> &Request {
        match self {
            Asked::Topic(_, call) | Asked::Listing(QueuedCall { call, .. }) => call,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Line {
    Down,
    Dialling,
    Up,
}

/// One mirror.
struct Source {
    plan: Arc<MirrorPlan>,
    first_topic: usize,
    /// Files of feeds that moved, to be written before anything else.
    moved: Vec<StateFile>,
    saved: SavedSource,
    saved_acks: Option<SavedAcks>,
    machine: Option<Provisioner>,
    lines: [Line; 2],
    /// The last node has refused a change or left a call unanswered: the next one is the leader.
    wants_leader: [bool; 2],
    /// By side, the node of the latest connection.
    places: [Option<Place>; 2],
    /// By side, whether the connection leads to another node than the view has in use.
    is_outdated: [bool; 2],
    /// The upstream partitions that have got a feed.
    found: BTreeSet<(TopicName, u32)>,
    /// By side, the calls that wait for a connection.
    unsent: [Vec<Asked>; 2],
    /// Each with its side.
    in_flight: BTreeMap<Ticket, (usize, Asked)>,
    last_ticket: u64,
    /// Upstream, as the listing sees it.
    lister: Rc<QueuedAdmin>,
    listing: Option<Pin<Box<dyn Future<Output = ListingResult>>>>,
    wake: u64,
    feeds: MirrorFeeds,
    forgotten: BTreeSet<FeedId>,
}

impl Source {
    /// Starts or continues the listing, and returns it once it has ended. Its pauses take no time.
    fn advance_listing(&mut self, now: Now) -> Option<ListingResult> {
        if let Some(listing) = self.machine.as_mut()?.poll_listing(now) {
            let lister = self.lister.clone();
            self.listing = Some(Box::pin(async move { listing.refresh(&*lister).await }));
        }
        loop {
            if let Some(listed) = run_until_stalled(self.listing.as_mut()?.as_mut()) {
                self.listing = None;
                return Some(listed);
            }
            let calls = self.lister.take_calls().into_iter();
            self.unsent[Side::Upstream as usize].extend(calls.map(Asked::Listing));
            if self.lister.take_sleeps().is_empty() {
                return None;
            }
        }
    }

    fn handle_answer(
        &mut self,
        world: &mut World,
        asked: Asked,
        answer: Result<Reply, CallError>,
        feeds: &impl Fn() -> Vec<FeedReport>,
    ) {
        if let Err(trouble) = &answer {
            world.story.tell(|| format!("the control thread's {:?}: {trouble:?}", asked.call()));
        }
        match (asked, &mut self.machine) {
            (Asked::Listing(queued), _) => queued.answer(answer),
            (Asked::Topic(topic, _), Some(machine)) => {
                if machine.answer_lacks_partitions(&topic, &answer) {
                    machine.copied(self.feeds.copied(feeds().iter()));
                }
                machine.handle_answer(world.agenda.clock(), &topic, answer);
            }
            (Asked::Topic(..), None) => {}
        }
    }

    fn save_records(&mut self, world: &mut World) {
        let Some(records) = self.machine.as_mut().map(Provisioner::records) else { return };
        if let Some(state) = records.unsaved().filter(|_| !world.disk.full) {
            world.controls.insert(self.plan.key.clone(), state.clone());
            records.handle_saved();
        }
    }
}

pub struct Control {
    shards: u16,
    placement: Placement,
    sources: Vec<Source>,
    destinations: Destinations,
    /// The shard of each feed.
    homes: Vec<u16>,
    large: OversizePermit,
    /// Sources whose state cannot be read.
    pub broken: Vec<SourceKey>,
    drained: u16,
    pub is_draining: bool,
}

impl Control {
    pub fn start(world: &mut World, plan: &Config, shards: u16) -> Control {
        let found = world.disk.settle();
        let large = OversizePermit::default();
        let mut control = Control {
            shards,
            placement: Placement::of(plan, shards),
            sources: Vec::new(),
            destinations: Destinations::new(plan, &found),
            homes: Vec::new(),
            large,
            broken: Vec::new(),
            drained: 0,
            is_draining: false,
        };
        for (mirror, first_topic) in plan.mirrors.iter().zip(first_topics(plan)) {
            control.recall_pause(world, &mirror.key);
            let now = world.agenda.clock().wall;
            let start = mirror_start(mirror, first_topic, &found, control.placement, now);
            let saved = start.unwrap_or_else(|_| {
                control.broken.push(mirror.key.clone());
                SavedSource::default()
            });
            control.sources.push(Source {
                plan: mirror.clone(),
                first_topic,
                moved: saved.moved.clone(),
                saved,
                saved_acks: SavedAcks::read(&found, &mirror.key),
                machine: None,
                lines: [Line::Down; 2],
                wants_leader: [false; 2],
                places: [None, None],
                is_outdated: [false; 2],
                found: BTreeSet::new(),
                unsent: Default::default(),
                in_flight: BTreeMap::new(),
                last_ticket: 0,
                lister: Rc::new(QueuedAdmin::new(&mirror.from.key)),
                listing: None,
                wake: u64::MAX,
                feeds: MirrorFeeds::default(),
                forgotten: BTreeSet::new(),
            });
            control.begin(world, control.sources.len() - 1);
        }
        control.start_routed(world, plan, &found);
        control
    }

    fn start_routed(&mut self, world: &mut World, plan: &Config, found: &StateFiles) {
        for (number, source) in (first_routed(plan)..).zip(&plan.routed) {
            self.recall_pause(world, &source.delivery.key);
            let Ok(saved) = routed_start(source, found) else {
                self.broken.push(source.delivery.key.clone());
                continue;
            };
            let shard = self.placement.shard(number, 0);
            let id = self.add_home(shard);
            let (spec, _) = saved.open(id, source, world.accept_gap).expect("its own checkpoint");
            let spec = Box::new(spec);
            let plan = source.clone();
            let accept_gap = world.accept_gap;
            world.agenda.later(0, Due::AddRouted(shard, NewSource { spec, plan, accept_gap }));
        }
    }

    /// Writes the files of moved feeds, then starts the feeds.
    fn begin(&mut self, world: &mut World, index: usize) {
        let source = &mut self.sources[index];
        if self.broken.contains(&source.plan.key) {
            return;
        }
        if let Some(state) = source.moved.first() {
            let file = (state.source.clone(), state.shard, state.generation);
            let image = SavedAcks::file(source.saved_acks.as_ref(), state.clone()).encode();
            return world.disk.save(&mut world.agenda, Owner::Control(index), file, image);
        }
        for (shard, entries) in &source.saved.carried {
            let plan = source.plan.clone();
            let generation = source.saved.generation;
            let carry = Input::Carry { plan, generation, entries: entries.clone() };
            tell(world, *shard, carry);
        }
        let now = world.agenda.clock();
        let seed = world.rng.u64(..);
        let file = world.controls.get(&source.plan.key).cloned().unwrap_or_default();
        let plan = source.plan.clone();
        let mut machine = Provisioner::new(now, plan, &source.saved.feeds, &file, seed);
        let known = &source.saved.feeds;
        machine.discover(now, &source.plan.selection, known, &mut self.destinations, seed);
        if world.paused.contains(&source.plan.key) {
            machine.rest(now, true);
        }
        source.machine = Some(machine);
        source.wake = 0;
    }

    fn recall_pause(&mut self, world: &mut World, source: &SourceKey) {
        if world.paused.contains(source) {
            self.tell_pause(world, source, true);
        }
    }

    /// Records an operator's pause or resume, then applies it.
    pub fn pause(&mut self, world: &mut World, source: &SourceKey, paused: bool) {
        match paused {
            true => drop(world.paused.insert(source.clone())),
            false => drop(world.paused.remove(source)),
        }
        self.tell_pause(world, source, paused);
    }

    fn tell_pause(&mut self, world: &mut World, source: &SourceKey, paused: bool) {
        for shard in 0..self.shards {
            tell(world, shard, Input::Pause { source: source.clone(), paused });
        }
        let now = world.agenda.clock();
        for mirror in self.sources.iter_mut().filter(|mirror| mirror.plan.key == *source) {
            mirror.machine.iter_mut().for_each(|machine| machine.rest(now, paused));
            mirror.wake = 0;
        }
    }

    /// An operator wants the source to begin again.
    pub fn restart(&mut self, world: &mut World, source: &SourceKey) {
        for shard in 0..self.shards {
            tell(world, shard, Input::Restart { source: source.clone() });
        }
        let now = world.agenda.clock();
        for mirror in self.sources.iter_mut().filter(|mirror| mirror.plan.key == *source) {
            mirror.machine.iter_mut().for_each(|machine| machine.begin_again(now));
            mirror.wake = 0;
        }
    }

    /// The time of the next timer.
    pub fn wake(&self) -> u64 {
        if self.is_draining {
            return u64::MAX;
        }
        self.sources.iter().map(|source| source.wake).min().unwrap_or(u64::MAX)
    }

    pub fn is_drained(&self) -> bool {
        self.drained == self.shards
    }

    /// Whether a mirror has a connection on which it can count upstream's nodes.
    pub fn reaches_upstream(&self) -> bool {
        self.sources.iter().any(|source| source.lines[Side::Upstream as usize] == Line::Up)
    }

    /// Takes a new view of the cluster on one side of the mirrors.
    pub fn handle_view(&mut self, side: usize, view: &ClusterView) {
        for source in &mut self.sources {
            let known = view.node_in_use().zip(source.places[side].as_ref());
            source.is_outdated[side] |= known.is_some_and(|(node, place)| !node.is_at(place));
            if let Some(machine) = &mut source.machine
                && side == Side::Upstream as usize
            {
                machine.set_evidence(view.evidence.clone());
                source.wake = 0;
            }
        }
    }

    /// See [`Provisioner::majority_covered_at`].
    pub fn majority_covered_at(&self) -> Option<Millis> {
        self.sources.first()?.machine.as_ref()?.majority_covered_at(|_| false)
    }

    /// Whether the mirror has made a feed for this upstream partition.
    pub fn has_found(&self, topic: &TopicName, partition: u32) -> bool {
        self.sources[0].found.contains(&(topic.clone(), partition))
    }

    /// A snapshot of a shard.
    pub fn handle_feeds(&mut self, world: &mut World, shard: &Pipeline) {
        let now = world.agenda.clock();
        let feeds = shard.feed_reports(now);
        for source in &mut self.sources {
            let Some(machine) = &mut source.machine else { continue };
            let listing_due = machine.listing_due();
            for feed in feeds.iter().filter(|feed| feed.source == source.plan.key) {
                machine.records().handle_feed(feed);
                if let Some(topic) = source.feeds.topic_of(feed.id) {
                    machine.handle_feed(now, topic, feed);
                }
            }
            let has_news = machine.has_events() || machine.listing_due() < listing_due;
            source.wake = if has_news { 0 } else { source.wake };
            source.save_records(world);
        }
    }

    /// Returns false unless the feed was dropped because its topic is forgotten.
    pub fn handle_dropped(&mut self, now: Now, feed: FeedId) -> bool {
        let Some(source) = self.sources.iter_mut().find(|it| it.forgotten.contains(&feed)) else {
            return false;
        };
        let ((topic, partition), machine) =
            source.feeds.remove(feed).zip(source.machine.as_mut()).expect("a feed");
        machine.handle_dropped(now, topic, partition);
        source.wake = 0;
        true
    }

    /// Handles a message from a shard.
    pub fn letter(&mut self, world: &mut World, shard: u16, letter: ShardMessage) {
        let now = world.agenda.clock();
        match letter {
            ShardMessage::EnsureDestination { feed } => {
                self.with_machine(feed, |machine, topic| machine.ensure(now, topic, feed));
            }
            ShardMessage::DestinationReleased { feed, began_in } => {
                self.with_machine(feed, |machine, topic| {
                    machine.released(now, topic, feed, began_in)
                });
            }
            ShardMessage::SaveLedger { feed, ledger } => {
                for source in &mut self.sources {
                    let Some(place) = source.feeds.place_of(feed) else { continue };
                    source.machine.as_mut().expect("a feed").handle_feed_ledger(place, ledger);
                    return source.save_records(world);
                }
            }
            ShardMessage::OversizePermitWanted { feed } => {
                let next = self.large.wanted(shard, feed);
                grant(world, next);
            }
            ShardMessage::OversizePermitReleased { feed } => {
                let next = self.large.released(shard, feed);
                grant(world, next);
            }
            ShardMessage::Loss(source, change) => {
                world.story.tell(|| format!("{source}: {change:?}"));
                world.losses.apply(&change);
            }
            ShardMessage::Drained => self.drained += 1,
            ShardMessage::Note { source, text, .. } => {
                world.exactly_once.iter_mut().for_each(|it| it.handle_note(&source, &text));
                world.story.tell(|| format!("{source}: {text}"))
            }
            ShardMessage::CommandAnswered { order, answer } => {
                world.story.tell(|| format!("order {order}: {answer:?}"));
                world.answers.push((order, answer));
            }
            other => panic!("the control thread hears {other:?}"),
        }
    }

    fn with_machine(&mut self, feed: FeedId, act: impl FnOnce(&mut Provisioner, usize)) {
        let home = self.sources.iter_mut().find_map(|it| Some((it.feeds.topic_of(feed)?, it)));
        let Some((topic, source)) = home else { return };
        source.wake = 0;
        if let Some(machine) = &mut source.machine {
            act(machine, topic);
        }
    }

    /// Handles an event of the control thread's own connections and saves.
    pub fn take(
        &mut self,
        world: &mut World,
        wires: &mut Wires,
        (index, event): (usize, Input),
        feeds: impl Fn() -> Vec<FeedReport>,
    ) {
        let source = &mut self.sources[index];
        match event {
            Input::Persisted { result, .. } => {
                if result.is_ok() {
                    source.moved.remove(0);
                }
                return self.begin(world, index);
            }
            Input::ConnUp { conn, place, .. } => {
                source.lines[conn.0 as usize] = Line::Up;
                source.places[conn.0 as usize] = Some(place);
            }
            Input::ConnDown { conn, cause } => {
                let side = conn.0 as usize;
                if std::mem::replace(&mut source.lines[side], Line::Down) == Line::Dialling {
                    for asked in std::mem::take(&mut source.unsent[side]) {
                        let error = CallError::Unreachable(cause.clone());
                        source.handle_answer(world, asked, Err(error), &feeds);
                    }
                }
            }
            Input::Replied { ticket, result, .. } => {
                let (side, asked) = source.in_flight.remove(&ticket).expect("a call");
                let has_peers = world.clusters[side].nodes.len() > 1;
                source.wants_leader[side] |= matches!(result, Err(Failure::Refused(58)))
                    || (has_peers && matches!(result, Err(Failure::TimedOut)));
                source.handle_answer(world, asked, result.map_err(CallError::Failed), &feeds);
            }
            other => panic!("the control thread hears {other:?}"),
        }
        source.wake = 0;
        self.send(world, wires, index);
    }

    /// Does what is due.
    pub fn turn(&mut self, world: &mut World, wires: &mut Wires) {
        let now = world.agenda.clock();
        for index in 0..self.sources.len() {
            let source = &mut self.sources[index];
            if self.is_draining || source.wake > now.mono.0 {
                continue;
            }
            let listed = source.advance_listing(now);
            let Some(machine) = &mut source.machine else {
                source.wake = u64::MAX;
                continue;
            };
            let losses = listed.map(|it| machine.handle_listed(now, it, &mut self.destinations));
            for loss in losses.into_iter().flatten() {
                world.losses.apply(&LedgerChange::Record(loss));
            }
            source.wake = loop {
                match machine.next_call(now) {
                    NextCall::Ask { topic, side, call } => {
                        source.unsent[side as usize].push(Asked::Topic(topic, call));
                    }
                    NextCall::Sleep(Millis(until)) => break until,
                }
            };
            for loss in machine.take_losses(now) {
                world.story.tell(|| format!("{}: {loss:?}", source.plan.key));
                world.losses.apply(&LedgerChange::Record(loss));
            }
            let outputs = machine.take_outputs();
            for (key, event) in machine.take_events() {
                if let Some((shard, id)) = source.feeds.address(key, &event) {
                    source.forgotten.extend((event == MirrorEvent::Forget).then_some(id));
                    world.agenda.later(0, Due::Mirror(shard, id, event));
                }
            }
            source.save_records(world);
            for output in outputs {
                self.carry_out(world, index, output);
            }
            self.send(world, wires, index);
        }
    }

    fn carry_out(&mut self, world: &mut World, index: usize, output: Output) {
        match output {
            Output::Add(feed) => self.add_feed(world, index, *feed),
            Output::Ready { feed, result } => {
                let shard = self.homes[feed.0 as usize];
                tell(world, shard, Input::DestinationReady { feed, result });
            }
            Output::Release { topic } => {
                self.to_feeds(world, (index, topic), |feed| Input::ReleaseDestination { feed });
            }
            Output::LookAgain { topic, created_at } => {
                self.to_feeds(world, (index, topic), |feed| Input::DestinationChanged {
                    feed,
                    created_at,
                });
            }
            Output::Notice(notice) => world.story.tell(|| format!("{notice:?}")),
        }
    }

    fn to_feeds(
        &self,
        world: &mut World,
        (source, topic): (usize, usize),
        message: impl Fn(FeedId) -> Input,
    ) {
        // In the order of their ids.
        let mut feeds: Vec<_> = self.sources[source].feeds.of_topic(topic).collect();
        feeds.sort_unstable_by_key(|(_, id)| *id);
        feeds.into_iter().for_each(|(shard, id)| tell(world, shard, message(id)));
    }

    fn add_home(&mut self, shard: u16) -> FeedId {
        self.homes.push(shard);
        FeedId(u32::try_from(self.homes.len() - 1).expect("few feeds"))
    }

    fn add_feed(&mut self, world: &mut World, index: usize, feed: NewFeed) {
        let source = &self.sources[index];
        let machine = source.machine.as_ref().expect("it added the feed");
        let number = machine.topic_number(&feed, source.first_topic);
        let shard = self.placement.shard(number, feed.partition);
        let id = self.add_home(shard);
        let source = &mut self.sources[index];
        source.feeds.insert((feed.topic, feed.partition), shard, id);
        let machine = source.machine.as_mut().expect("it added the feed");
        let lasting = machine.lasting_events(feed.topic);
        let ledger = machine.hand_over(&feed);
        let spec = machine.spec(feed, id, source.saved.generation);
        let recalled = machine.records().recall(&spec.plan.topics[0], spec.partition);
        source.found.insert((spec.plan.topics[spec.topic].upstream.clone(), spec.partition));
        let acks = source.saved_acks.clone().map(MirrorEvent::SavedAcks);
        for event in [recalled, acks, ledger].into_iter().flatten().chain(lasting) {
            world.agenda.later(0, Due::Mirror(shard, id, event));
        }
        tell(world, shard, Input::AddFeed(Box::new(spec)));
    }

    /// Sends the waiting calls, over a new connection if there is none. A connection that has to
    /// make way for one to another node is closed once its calls have ended.
    fn send(&mut self, world: &mut World, wires: &mut Wires, index: usize) {
        let source = &mut self.sources[index];
        for side in 0..2 {
            let cluster: &ClusterPlan = [&source.plan.from, &source.plan.to][side];
            let to = (Owner::Control(index), ConnId(side as u32));
            match source.lines[side] {
                Line::Up if source.wants_leader[side] || source.is_outdated[side] => {
                    if source.in_flight.values().all(|(of, _)| *of != side) {
                        wires.close(world, to.0, to.1);
                    }
                }
                Line::Up => {
                    for asked in source.unsent[side].drain(..) {
                        source.last_ticket += 1;
                        let ticket = Ticket(source.last_ticket);
                        let call = (ticket, asked.call().clone());
                        wires.ask(world, to, call, u32::MAX, cluster.request_timeout);
                        source.in_flight.insert(ticket, (side, asked));
                    }
                }
                Line::Down if !source.unsent[side].is_empty() => {
                    source.lines[side] = Line::Dialling;
                    let number = world.cluster(&cluster.key);
                    let wants_leader = std::mem::take(&mut source.wants_leader[side]);
                    source.is_outdated[side] = false;
                    let leader = world.clusters[number].core.nodes().leader();
                    let leader =
                        wants_leader.then(|| world.clusters[number].nodes[leader].address.clone());
                    wires.connect(world, to, (number, cluster), leader.as_deref());
                }
                Line::Down | Line::Dialling => {}
            }
        }
    }
}

/// Sends a message to a shard.
pub fn tell(world: &mut World, shard: u16, letter: Input) {
    world.agenda.later(0, Due::News(Owner::Shard(shard), letter));
}

fn grant(world: &mut World, next: Option<(u16, FeedId)>) {
    if let Some((shard, feed)) = next {
        tell(world, shard, Input::OversizePermitGranted { feed });
    }
}
