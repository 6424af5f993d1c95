//! The heart of a shard: events in, commands out, nothing else. No clock, no socket, no file.
//!
//! ```text
//! events ─▶ connections, replies, saves ─▶ feeds take turns ─▶ lanes save ─▶ commands
//! ```
//!
//! Open [`Pipeline::step`] first. A feed takes a turn when something happened to it or its timer
//! is due; [`feed`] holds its state, [`resume`] and [`stream`] its two lives, [`search`] finds the
//! node to send to.

pub mod budget;
pub(crate) mod buffer_wait;
pub mod conns;
pub(crate) mod context;
pub(crate) mod feeds;
pub mod reserve;
mod source;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use self::budget::Budget;
use self::conns::{ConnOptions, Conns, Purpose, Side};
use self::feeds::{AnyFeed, Feeds};
use self::source::Source;
use super::event::{
    CaptureSpec, Command, ConnError, ConnId, Event, Failure, FeedSpec, FromControl, SaveError,
    Ticket, ToControl, Wake,
};
use super::snapshot::{CaptureSnapshot, FeedSnapshot};
use crate::batch::{FeedId, SourceKey};
use crate::commit::lane::Saved;
use crate::commit::policy::Backoff;
pub use crate::compat::paths::shard_pipeline::*;
use crate::config::{MirrorPlan, Partitions};
use crate::iggy_wire::Reply;
use crate::shard::mirror::feed::{Feed, Stage};
use crate::shard::mirror::replies::answer;
use crate::shard::mirror::watch::Watches;
use crate::shard::pipeline::context::Ctx;
pub use crate::shard::routed::RoutingBenchmark;
use crate::shard::routed::{Capture, feed_of};
use crate::statefile::{SourceState, format};
use crate::status::reason;
use crate::time::{Millis, Now};

/// Feeds that try again when bytes are given back: one ack makes room for a poll or two.
const STARVED_TRIES: usize = 8;
/// All try this often, whatever is given back: it may suit none of the first.
const RETRY_STARVED: Duration = Duration::from_millis(50);

/// What a pipeline is made with.
#[derive(Clone, Copy, Debug)]
pub struct PipelineConfig {
    /// Shard number, part of the state files' names.
    pub shard: u16,
    /// This shard's part of `max_buffered_bytes`.
    pub buffer_limit: u64,
    /// Of the jitter; equal seeds and events give equal commands.
    pub seed: u64,
}

/// A shard's decisions.
pub struct Pipeline {
    shard: u16,
    rng: fastrand::Rng,
    pub(super) budget: Budget,
    pub(super) conns: Conns,
    pub(super) feeds: Feeds,
    pub(super) sources: BTreeMap<SourceKey, Source>,
    pub(super) ready: VecDeque<FeedId>,
    /// Feeds that could not reserve, in the order of trying.
    starved: VecDeque<FeedId>,
    /// The same ones.
    in_line: HashSet<FeedId>,
    /// When all of them try again.
    retry_at: Option<Millis>,
    timers: BinaryHeap<Reverse<(Millis, FeedId)>>,
    pub(super) watches: Watches,
    /// Sources that rest by the operator's word.
    paused: BTreeSet<SourceKey>,
    /// When partitions that do not poll are looked at again.
    pub(super) look_at: Millis,
    pub(super) draining: bool,
    drained: bool,
}

impl Pipeline {
    /// An empty shard.
    pub fn new(config: PipelineConfig) -> Pipeline {
        Pipeline {
            shard: config.shard,
            rng: fastrand::Rng::with_seed(config.seed),
            budget: Budget::new(config.buffer_limit),
            conns: Conns::default(),
            feeds: Feeds::default(),
            sources: BTreeMap::new(),
            ready: VecDeque::new(),
            starved: VecDeque::new(),
            in_line: HashSet::new(),
            retry_at: None,
            timers: BinaryHeap::new(),
            watches: Watches::default(),
            paused: BTreeSet::new(),
            look_at: Millis(0),
            draining: false,
            drained: false,
        }
    }

    /// One turn: takes every event, lets the feeds concerned act, starts what saves are due.
    /// Returns when the next turn is needed if no event comes first.
    pub fn step(&mut self, now: Now, events: &mut Vec<Event>, out: &mut Vec<Command>) -> Wake {
        for event in events.drain(..) {
            self.take(now, event, out);
        }
        while let Some(&Reverse((at, feed))) = self.timers.peek() {
            if at > now.mono {
                break;
            }
            self.timers.pop();
            if let Some(scheduled) = self.feeds.scheduled(feed) {
                scheduled.timer.take_if(|timer| *timer <= at);
            }
            self.ready.push_back(feed);
        }
        if self.retry_at.take_if(|at| *at <= now.mono).is_some() {
            self.retry_starved(usize::MAX);
        }
        self.take_turns(now, out);
        if !self.starved.is_empty() {
            self.retry_at.get_or_insert(now.mono + RETRY_STARVED);
        }
        let watch = self.watch(now, out);
        let look = self.look(now, out);
        let saves = self.save(now, out);
        self.finish_drain(out);
        let dials = if self.draining { None } else { self.conns.dial(now.mono, out) };
        let timer = self.timers.peek().map(|Reverse((at, _))| *at);
        let crowd = self.budget.crowd.wake_at();
        [watch, look, saves, dials, timer, crowd, self.retry_at].into_iter().flatten().min()
    }

    /// Every feed as status shows it.
    pub fn snapshot(&self, now: Now) -> Vec<FeedSnapshot> {
        let shown = |feed: &Feed| {
            let source = self.sources.get(&feed.spec.plan.key)?;
            let mut shown = feed.snapshot(now, &self.conns);
            if !feed.is_ended() {
                shown.condition = source.condition(shown.condition, now);
            }
            Some(shown)
        };
        self.feeds.mirrors().filter_map(shown).collect()
    }

    /// Every capture as status shows it.
    pub fn captures(&self, now: Now) -> Vec<CaptureSnapshot> {
        let shown = |capture: &Capture| {
            let mut shown = capture.snapshot(now);
            let source = self.sources.get(&capture.spec.plan.key);
            if let Some(source) = source.filter(|_| !capture.has_stopped()) {
                shown.condition = source.condition(shown.condition, now);
            }
            shown
        };
        self.feeds.routed_ids().filter_map(|id| self.feeds.routed(id)).map(shown).collect()
    }

    /// Bytes reserved, buffered or lent, and the bound.
    pub fn buffered(&self) -> (u64, u64) {
        (self.budget.held(), self.budget.limit())
    }

    /// Bytes of the fixed reserve that are lent, and how many wait for some.
    pub fn reserve(&self) -> (u64, usize) {
        (self.budget.reserve.lent(), self.budget.reserve.waiting())
    }

    /// State saves that succeeded and failed.
    pub fn saves(&self) -> (u64, u64) {
        self.sources
            .values()
            .map(|source| source.lane.totals())
            .fold((0, 0), |sum, lane| (sum.0 + lane.0, sum.1 + lane.1))
    }

    fn take(&mut self, now: Now, event: Event, out: &mut Vec<Command>) {
        match event {
            Event::ConnUp { conn, place, .. } => {
                self.conns.up(conn, place);
                self.conns.close_unwanted(conn, out);
                let slot = self.conns.slot(conn);
                self.ready.extend(slot.feeds.iter().chain(&slot.visitors).copied());
            }
            Event::ConnDown { conn, cause } => self.connection_down(now, conn, cause, out),
            Event::Replied { ticket, result } => self.replied(now, ticket, result, out),
            Event::Pg { conn, event } => {
                self.with_capture(now, feed_of(conn), out, |feed, ctx| {
                    feed.postgres(ctx, conn, event)
                });
            }
            Event::Spilled { feed, result } => {
                self.with_capture(now, feed, out, |capture, ctx| capture.spilled(ctx, result));
            }
            Event::Persisted { source, generation, result } => {
                self.persisted(now, &source, generation, result, out);
            }
            Event::Control(message) => self.control(now, message, out),
        }
    }

    fn control(&mut self, now: Now, message: FromControl, out: &mut Vec<Command>) {
        match message {
            FromControl::Carry { plan, generation, entries } => {
                self.source(&plan, generation).carried = entries;
            }
            FromControl::AddFeed(spec) => self.add_feed(now, *spec),
            FromControl::AddCapture(spec) => self.add_capture(now, *spec, out),
            FromControl::Abandon { feed, order, range } => {
                self.with_capture(now, feed, out, |capture, ctx| {
                    capture.abandon(ctx, order, range);
                });
            }
            FromControl::DestinationReady { feed, result } => {
                self.with_feed(now, feed, out, |feed, ctx| match result {
                    _ if !matches!(feed.stage, Stage::Ensuring) => {}
                    Ok(_) => feed.restart_resume(ctx),
                    Err(why) => feed.hold(ctx, reason::WAITING_DESTINATION, why),
                });
            }
            FromControl::ReleaseDestination { feed } => {
                self.with_feed(now, feed, out, |feed, ctx| feed.release_destination(ctx));
            }
            FromControl::LookAgain { feed, created_at } => {
                self.with_feed(now, feed, out, |feed, ctx| {
                    feed.destination_replaced(ctx, created_at)
                });
            }
            FromControl::LargeSlotGranted { feed } => {
                if self.feeds.get(feed).is_none() {
                    out.push(Command::Control(ToControl::LargeSlotReleased { feed }));
                }
                self.deliver(now, feed, out, AnyFeed::handle_large_slot);
            }
            FromControl::Pause { source, paused } => {
                self.ready.extend(self.feeds_of(&source));
                if paused {
                    self.paused.insert(source);
                } else {
                    self.paused.remove(&source);
                }
            }
            FromControl::Restart { source } => {
                for feed in self.feeds_of(&source) {
                    self.deliver(now, feed, out, AnyFeed::handle_restart);
                }
            }
            FromControl::Drain => {
                self.draining = true;
                self.ready.extend(self.feeds.ids());
            }
        }
    }

    fn feeds_of(&self, source: &SourceKey) -> Vec<FeedId> {
        self.sources.get(source).map(|source| source.feeds.clone()).unwrap_or_default()
    }

    fn add_feed(&mut self, now: Now, spec: FeedSpec) {
        let (id, plan) = (spec.id, spec.plan.clone());
        let backoff = || Backoff::new(plan.retry_interval, plan.max_retry_interval);
        let mut assign = |side, cluster| {
            let wish = ConnOptions { feed: id, source: &plan.key, side, cluster, node: None };
            self.conns.assign(wish, now.mono, backoff())
        };
        let up = assign(Side::Upstream, &plan.from);
        let down = assign(Side::Downstream, &plan.to);
        let source = self.source(&plan, spec.generation);
        source.feeds.push(id);
        let (topic, partition) = (&plan.topics[spec.topic], spec.partition);
        source.carried.retain(|entry| {
            let names = (&entry.upstream, &entry.downstream, entry.partition);
            names != (&topic.upstream, &topic.downstream, partition)
        });
        self.budget.add_feed();
        let feed = Box::new(Feed::new(spec, up, down, now));
        self.feeds.insert(id, plan.key.clone(), AnyFeed::Mirror(feed));
        self.ready.push_back(id);
    }

    fn add_capture(&mut self, now: Now, spec: CaptureSpec, out: &mut Vec<Command>) {
        let (id, key) = (spec.id, spec.plan.key.clone());
        // No interval beyond the lane's own pace: Postgres keeps its WAL until a position is saved.
        let source = self.sources.entry(key.clone()).or_insert_with(|| Source {
            carried_captures: spec.carried.clone(),
            ..Source::new(Duration::ZERO, spec.generation)
        });
        source.feeds.push(id);
        self.budget.add_feed();
        let mut ctx = source.ctx(now, out, &mut self.conns, &mut self.budget, &mut self.rng);
        let feed = Box::new(Capture::new(spec, &mut ctx));
        self.feeds.insert(id, key, AnyFeed::Routed(feed));
        self.ready.push_back(id);
    }

    fn source(&mut self, plan: &Arc<MirrorPlan>, generation: u64) -> &mut Source {
        let interval = match plan.partitions {
            Partitions::Preserve => plan.state_interval,
            Partitions::Balanced => Duration::ZERO,
        };
        self.sources.entry(plan.key.clone()).or_insert_with(|| Source::new(interval, generation))
    }

    fn connection_down(
        &mut self,
        now: Now,
        conn: ConnId,
        cause: ConnError,
        out: &mut Vec<Command>,
    ) {
        self.conns.down(conn, cause.clone(), now.mono, &mut self.rng);
        for feed in self.conns.slot(conn).feeds.clone() {
            self.deliver(now, feed, out, |feed, ctx| feed.handle_conn_down(ctx, conn, &cause));
        }
        self.ready.extend(self.conns.slot(conn).visitors.iter().copied());
    }

    fn replied(
        &mut self,
        now: Now,
        ticket: Ticket,
        result: Result<Reply, Failure>,
        out: &mut Vec<Command>,
    ) {
        let Some((conn, waiter)) = self.conns.answered(ticket) else { return };
        match waiter.purpose {
            Purpose::Capture(token) => {
                if result.is_ok() {
                    self.conns.proven(conn);
                }
                return self.with_capture(now, waiter.feed, out, |capture, ctx| {
                    capture.replied(ctx, conn, token, result);
                });
            }
            Purpose::Roster | Purpose::UpstreamRoster => {
                self.with_feed(now, waiter.feed, out, |feed, ctx| {
                    feed.request_ended(ctx, waiter.purpose);
                    feed.let_go(ctx);
                });
                return self.rostered(now, conn, result, out);
            }
            Purpose::Vet => {
                return self.with_capture(now, waiter.feed, out, |capture, ctx| {
                    capture.vetted(ctx, conn, result);
                });
            }
            Purpose::Watch => return self.watched(now, waiter.feed, result),
            Purpose::List => return self.listed(now, waiter.feed, result),
            Purpose::Look => return self.looked(now, waiter.feed, result),
            _ => {}
        }
        self.with_feed(now, waiter.feed, out, |feed, ctx| {
            feed.request_ended(ctx, waiter.purpose);
            if feed.round == waiter.round && !feed.is_ended() {
                answer(feed, ctx, conn, waiter.purpose, result);
            }
            feed.let_go(ctx);
        });
    }

    fn persisted(
        &mut self,
        now: Now,
        key: &SourceKey,
        generation: u64,
        result: Result<(), SaveError>,
        out: &mut Vec<Command>,
    ) {
        let Some(source) = self.sources.get_mut(key) else { return };
        let good = result.is_ok();
        source.problem = result.err();
        let saved = source.lane.finished(now.mono, generation, good, &mut self.rng);
        let feeds = source.feeds.clone();
        self.ready.extend(feeds.iter().copied());
        if let Some(problem) = source.problem.clone() {
            for feed in feeds {
                self.with_capture(now, feed, out, |capture, _| capture.save_failed(&problem));
            }
        }
        let Saved::Durable(positions) = saved else { return };
        for (id, position) in positions {
            self.deliver(now, id, out, |feed, ctx| feed.handle_saved(ctx, position));
        }
    }

    /// [`Pipeline::deliver`] for an event that only a mirror feed takes.
    pub(super) fn with_feed(
        &mut self,
        now: Now,
        id: FeedId,
        out: &mut Vec<Command>,
        act: impl FnOnce(&mut Feed, &mut Ctx<'_>),
    ) {
        self.deliver(now, id, out, |feed, ctx| {
            if let AnyFeed::Mirror(feed) = feed {
                act(feed, ctx);
            }
        });
    }

    /// [`Pipeline::deliver`] for an event that only a routed feed takes.
    fn with_capture(
        &mut self,
        now: Now,
        id: FeedId,
        out: &mut Vec<Command>,
        act: impl FnOnce(&mut Capture, &mut Ctx<'_>),
    ) {
        self.deliver(now, id, out, |feed, ctx| {
            if let AnyFeed::Routed(feed) = feed {
                act(feed, ctx);
            }
        });
    }

    /// Hands an event to a feed and queues the feed for a turn.
    fn deliver(
        &mut self,
        now: Now,
        id: FeedId,
        out: &mut Vec<Command>,
        act: impl FnOnce(&mut AnyFeed, &mut Ctx<'_>),
    ) {
        self.act(now, id, out, act);
        self.ready.push_back(id);
    }

    /// The one place that calls into a feed. Returns when the feed wants its next turn.
    fn act(
        &mut self,
        now: Now,
        id: FeedId,
        out: &mut Vec<Command>,
        act: impl FnOnce(&mut AnyFeed, &mut Ctx<'_>),
    ) -> Wake {
        let scheduled = self.feeds.scheduled(id)?;
        let source = self.sources.get_mut(&scheduled.source)?;
        let mut ctx = source.ctx(now, out, &mut self.conns, &mut self.budget, &mut self.rng);
        (ctx.draining, ctx.paused) = (scheduled.draining, scheduled.paused);
        act(&mut scheduled.feed, &mut ctx);
        let wake_at = ctx.wake_at;
        self.wake_waiting();
        wake_at
    }

    /// Feeds that there is room for now.
    pub(super) fn wake_waiting(&mut self) {
        self.ready.extend(self.budget.reserve.take_granted());
        if self.budget.take_freed() {
            self.retry_starved(STARVED_TRIES);
            self.ready.extend(self.feeds.routed_ids());
        }
    }

    /// So many of the feeds that could not reserve try again.
    fn retry_starved(&mut self, most: usize) {
        let most = most.min(self.starved.len());
        for id in self.starved.drain(..most) {
            self.in_line.remove(&id);
            self.ready.push_back(id);
        }
    }

    /// Runs the ready feeds. Buffer memory goes to the wait queue first, also what a turn frees.
    fn take_turns(&mut self, now: Now, out: &mut Vec<Command>) {
        self.serve_wait_queue(now, out);
        while let Some(feed) = self.ready.pop_front() {
            self.turn(now, feed, out);
            if self.ready.is_empty() {
                self.serve_wait_queue(now, out);
            }
        }
    }

    /// Runs the feeds in the buffer wait queue, up to the first one that keeps waiting.
    fn serve_wait_queue(&mut self, now: Now, out: &mut Vec<Command>) {
        while let Some(id) = self.budget.crowd.front() {
            self.turn(now, id, out);
            let since = self.feeds.mirror(id).and_then(|feed| feed.crowded_since);
            if !self.budget.crowd.advance(now.mono, since) {
                return;
            }
        }
    }

    fn turn(&mut self, now: Now, id: FeedId, out: &mut Vec<Command>) {
        let Some(scheduled) = self.feeds.scheduled(id) else { return };
        scheduled.draining = self.draining;
        scheduled.paused = self.paused.contains(&scheduled.source);
        let mut wake_at = self.act(now, id, out, AnyFeed::turn);
        let Some(scheduled) = self.feeds.scheduled(id) else { return };
        if let AnyFeed::Mirror(feed) = &mut scheduled.feed {
            if feed.starved && self.in_line.insert(id) {
                self.starved.push_back(id);
            }
            if feed.is_quiet() {
                self.watches.watch(&feed.spec.plan.key, feed.spec.topic, id);
                wake_at = Some(feed.sleep());
            }
        }
        if let Some(at) = wake_at.map(|at| at.max(Millis(now.mono.0 + 1)))
            && scheduled.timer.is_none_or(|queued| at < queued)
        {
            scheduled.timer = Some(at);
            self.timers.push(Reverse((at, id)));
        }
    }

    fn save(&mut self, now: Now, out: &mut Vec<Command>) -> Wake {
        let mut next: Wake = None;
        for (key, source) in &mut self.sources {
            let position =
                |id: &FeedId| Some((*id, self.feeds.scheduled(*id)?.feed.begin_save(now.mono)?));
            let positions = || source.feeds.iter().filter_map(position).collect();
            if let Some(generation) = source.lane.start(now.mono, positions) {
                let mut state = SourceState {
                    source: key.clone(),
                    shard: self.shard,
                    generation,
                    saved_at: now.wall.0,
                    feeds: Vec::new(),
                    captures: Vec::new(),
                };
                for feed in source.feeds.iter().filter_map(|id| self.feeds.get(*id)) {
                    feed.write_entry(&mut state);
                }
                state.feeds.extend_from_slice(&source.carried);
                state.captures.extend_from_slice(&source.carried_captures);
                let image = format::encode(&state);
                out.push(Command::Persist { source: key.clone(), generation, image });
            }
            next = [next, source.lane.due_at()].into_iter().flatten().min();
        }
        next
    }

    fn finish_drain(&mut self, out: &mut Vec<Command>) {
        let quiet = || self.sources.values().all(|source| source.lane.is_quiet());
        if self.draining && !self.drained && self.feeds.all_ended() && quiet() {
            self.drained = true;
            out.push(Command::Control(ToControl::Drained));
        }
    }
}

#[cfg(test)]
impl Pipeline {
    pub(super) fn capture_mut(&mut self, id: FeedId) -> Option<&mut Capture> {
        let AnyFeed::Routed(feed) = &mut self.feeds.scheduled(id)?.feed else { return None };
        Some(feed)
    }
}
