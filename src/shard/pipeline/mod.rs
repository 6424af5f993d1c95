//! The scheduler of a shard. It takes inputs, lets the feeds that they concern run, and returns the
//! outputs of those feeds. It has no clock, socket or file, so the simulator runs it unchanged.
//!
//! ```text
//! inputs ─▶ connections, replies, saves ─▶ feeds take turns ─▶ lanes save ─▶ outputs
//! ```
//!
//! Start reading at `Pipeline::advance`, which performs one *step*. A *turn* is one call in which a
//! feed may start requests. A feed gets a turn after each input that concerns it, and when its
//! timer is due. A *lane* collects the positions of all feeds of one source into one save.

pub mod budget;
pub(crate) mod buffer_wait;
pub mod conns;
pub(crate) mod context;
mod fair_queue;
pub(crate) mod feeds;
pub(crate) mod leaving;
pub(crate) mod paths;
pub mod reserve;
pub(crate) mod source;
pub(crate) mod waiter;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use self::budget::Budget;
use self::conns::Conns;
use self::feeds::{AnyFeed, Feeds, ScheduledFeed};
use self::leaving::Removals;
use self::paths::PacedPaths;
use self::source::ShardSource;
use self::waiter::Purpose;
use super::event::{
    ConnFailure, ConnId, Failure, FeedSpec, Input, Output, Place, SaveError, Ticket, Wake,
};
use super::mailbox::ShardMessage;
use super::snapshot::{FeedSnapshot, RoutedSnapshot};
use super::wait::ConnEvent;
use crate::batch::{FeedId, SourceKey};
use crate::commit::lane::Saved;
#[doc(hidden, no_inline)]
#[deprecated]
pub use crate::compat::paths::shard_pipeline::*;
use crate::config::{MirrorPlan, Partitions};
use crate::fanout::producer::Token;
use crate::iggy_wire::Reply;
use crate::iggy_wire::management::Answer;
use crate::iggy_wire::run::Scanned;
use crate::ingest::io::SourceEvent;
use crate::ingest::worker_io::WorkerEvent;
use crate::shard::mirror::bottleneck::Usage;
use crate::shard::mirror::feed::Feed;
use crate::shard::mirror::watch::{WatchCtx, Watches, loan_for};
use crate::shard::pipeline::context::Ctx;
use crate::shard::routed::{RoutedFeed, RoutedSpec};
use crate::status::bottleneck::Bottleneck;
use crate::time::{Millis, Now};

/// The settings of a pipeline.
#[derive(Clone, Copy, Debug)]
pub struct PipelineConfig {
    /// The shard's number, which is part of the names of its state files.
    pub shard: u16,
    /// This shard's part of `max_buffered_bytes`.
    pub buffer_limit: u64,
    /// The seed for the random part of retry delays. With the same seed and the same inputs, the
    /// pipeline produces the same outputs.
    pub seed: u64,
}

/// The decision logic of a shard.
pub struct Pipeline {
    shard: u16,
    rng: fastrand::Rng,
    budget: Budget,
    conns: Conns,
    pub(crate) feeds: Feeds,
    sources: BTreeMap<SourceKey, ShardSource>,
    /// The feeds that get a turn in this step.
    ready: VecDeque<FeedId>,
    timers: Timers,
    watches: Watches,
    /// The sources that the operator has paused.
    paused: BTreeSet<SourceKey>,
    leaving: Removals,
    /// The daemon is stopping, so every feed finishes its sends and saves.
    draining: bool,
    /// The end of the drain has been reported to the control thread.
    drained: bool,
}

impl Pipeline {
    /// Creates a pipeline without feeds.
    pub fn new(config: PipelineConfig) -> Pipeline {
        Pipeline {
            shard: config.shard,
            rng: fastrand::Rng::with_seed(config.seed),
            budget: Budget::new(config.buffer_limit),
            conns: Conns::default(),
            feeds: Feeds::default(),
            sources: BTreeMap::new(),
            ready: VecDeque::new(),
            timers: Timers::default(),
            watches: Watches::default(),
            paused: BTreeSet::new(),
            leaving: Removals::default(),
            draining: false,
            drained: false,
        }
    }

    /// Creates a pipeline whose bytes in flight the control thread limits. `shards` is the number
    /// of shards that share each limit.
    pub(crate) fn paced(config: PipelineConfig, shards: u16) -> Pipeline {
        let mut pipeline = Pipeline::new(config);
        pipeline.conns.paths = PacedPaths::paced(shards);
        pipeline
    }

    /// One step: takes every input, runs the feeds concerned and starts the saves that are due.
    /// Returns when the next step is needed if no input comes first.
    pub(crate) fn advance(
        &mut self,
        now: Now,
        inputs: impl Iterator<Item = Input>,
        out: &mut Vec<Output>,
    ) -> Wake {
        inputs.for_each(|input| self.handle_input(now, input, out));
        self.timers.handle_timeout(now.mono, &mut self.feeds, &mut self.ready);
        self.budget.fair_queue.handle_timeout(now.mono, &mut self.ready);
        self.leaving.begin_step(now.mono, &mut self.sources, &mut self.conns, &mut self.ready, out);
        self.take_turns(now, out);
        while let Some(id) =
            self.leaving.next_droppable_feed(&mut self.feeds, &mut self.sources, &self.conns)
        {
            self.drop_feed(now, id, out);
            self.take_turns(now, out);
        }
        let memory_retry = self.budget.fair_queue.poll_timeout(now.mono);
        let watch = self.with_watches(now, out, Watches::turn);
        let leaving =
            self.leaving.end_step(&mut self.sources, &mut self.conns, &mut self.paused, out);
        let saves = self.start_due_saves(now, out);
        self.finish_drain(out);
        let dials = if self.draining { None } else { self.conns.dial_due(now.mono, out) };
        let timer = self.timers.poll_timeout();
        let queue_retry = self.budget.wait_queue.wake_at();
        let paced = self.conns.paths.end_step(now.mono, out);
        [watch, leaving, saves, dials, timer, memory_retry, queue_retry, paced]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the status of every mirror feed.
    pub fn snapshot(&self, now: Now) -> Vec<FeedSnapshot> {
        let status = |feed: &Feed| {
            let mut status = feed.snapshot(now, &self.conns);
            let source = self.sources.get(&status.source)?;
            if !feed.is_ended() {
                status.condition = source.condition(status.condition, now);
            }
            Some(status)
        };
        self.feeds.mirrors().filter_map(status).collect()
    }

    /// Returns the status of every routed feed.
    pub(crate) fn routed(&self, now: Now) -> Vec<RoutedSnapshot> {
        let status = |feed: &RoutedFeed| {
            let mut status = feed.snapshot(now);
            if let Some(source) = self.sources.get(&status.source).filter(|_| !feed.has_stopped()) {
                status.condition = source.condition(status.condition, now);
            }
            status
        };
        self.feeds.routed_ids().filter_map(|id| self.feeds.routed(id)).map(status).collect()
    }

    /// Samples what each mirror is waiting for, and returns the bottleneck of each mirror that has
    /// one.
    pub(crate) fn bottlenecks(&mut self, now: Now, usage: &Usage) -> Vec<(SourceKey, Bottleneck)> {
        let Pipeline { sources, feeds, conns, .. } = self;
        let diagnose = |(key, source): (&SourceKey, &mut ShardSource)| {
            Some((key.clone(), source.diagnose(now.mono, key, feeds, conns, usage)?))
        };
        sources.iter_mut().filter_map(diagnose).collect()
    }

    /// Returns the buffer bytes that are in use or reserved, and the shard's limit for them.
    pub fn buffered(&self) -> (u64, u64) {
        (self.budget.held(), self.budget.limit())
    }

    /// Returns how many bytes of the [`reserve`] for lookups are in use, and how many requests wait
    /// for it.
    pub fn reserve(&self) -> (u64, usize) {
        (self.budget.reserve.lent(), self.budget.reserve.waiting())
    }

    /// Returns the numbers of successful and of failed saves of state files.
    pub fn saves(&self) -> (u64, u64) {
        let lanes = self.sources.values().map(|source| source.lane.totals());
        lanes.fold(self.leaving.saves, |sum, lane| (sum.0 + lane.0, sum.1 + lane.1))
    }

    fn handle_input(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::ConnUp { conn, place, .. } => self.handle_conn_up(conn, place, out),
            Input::ConnDown { conn, cause } => self.handle_conn_down(now, conn, &cause, out),
            Input::Replied { ticket, result, scan } => {
                self.handle_reply(now, ticket, result.map(Answer::into_reply), scan, out);
            }
            Input::Conn(event) => self.handle_conn_event(now, event, out),
            Input::Persisted { source, generation, result } => {
                self.handle_save_result(now, &source, generation, result, out);
            }
            Input::Pg { conn, event } => self.with_routed(now, conn.feed(), out, |feed, ctx| {
                feed.handle_event(ctx, SourceEvent::Pg(conn, event));
            }),
            Input::Spilled { feed, result } => self.with_routed(now, feed, out, |feed, ctx| {
                feed.handle_event(ctx, SourceEvent::Spilled(result));
            }),
            Input::Worker(id, event) => self.handle_worker(now, id, event, out),
            Input::Carry { plan, generation, entries } => {
                self.source(&plan, generation).carry_entries(entries);
            }
            Input::AddFeed(spec) => self.add_feed(now, *spec, out),
            Input::AddRouted(spec) => self.add_routed(now, *spec, out),
            Input::AddCapture(spec) => self.add_routed(now, RoutedSpec::from(*spec), out),
            Input::Abandon { feed, order, range } => {
                self.with_routed(now, feed, out, |feed, ctx| {
                    feed.handle_abandon(ctx, order, range);
                })
            }
            Input::Snapshot(order) => {
                self.with_routed(now, order.feed, out, |feed, ctx| feed.handle_snapshot(ctx, order))
            }
            Input::DestinationReady { feed, result } => {
                self.with_mirror(now, feed, out, |feed, ctx| {
                    feed.handle_recreated(ctx, result.err())
                })
            }
            Input::ReleaseDestination { feed } => {
                self.with_mirror(now, feed, out, |feed, ctx| feed.release_destination(ctx));
            }
            Input::DestinationChanged { feed, created_at } => {
                self.with_mirror(now, feed, out, |feed, ctx| {
                    feed.handle_destination_seen(ctx, created_at);
                });
            }
            Input::OversizePermitGranted { feed } => self.handle_oversize_permit(now, feed, out),
            Input::Mirror(id, event) => {
                self.feeds.handle_mirror(id, event);
                self.ready.push_back(id);
            }
            Input::Idle(source, event) => {
                self.with_watches(now, out, |watches, cx| watches.handle_event(cx, source, event));
            }
            Input::Grant(grant) => self.conns.paths.handle_grant(&grant.0, grant.1),
            Input::Pause { source, paused } => self.set_paused(source, paused),
            Input::Restart { source } => self.restart_source(now, &source, out),
            Input::Remove(source, timeout) => self.remove_source(source, now.mono + timeout),
            Input::Release(id) => {
                self.leaving.add_feed(id);
                self.ready.push_back(id);
            }
            Input::Fence(sources) => self.conns.fence(sources, out),
            Input::Drain => {
                self.draining = true;
                self.ready.extend(self.feeds.ids());
            }
        }
    }

    fn handle_worker(&mut self, now: Now, id: FeedId, event: WorkerEvent, out: &mut Vec<Output>) {
        if Some(id) > self.feeds.last_routed {
            return self.feeds.early_worker_events.push((id, event));
        }
        // Several events in a row from one worker need only one turn of the feed.
        self.ready.pop_back_if(|last| *last == id);
        let event = SourceEvent::Worker(event);
        self.with_routed(now, id, out, |feed, ctx| feed.handle_event(ctx, event));
    }

    fn handle_conn_up(&mut self, conn: ConnId, place: Place, out: &mut Vec<Output>) {
        self.conns.up(conn, place);
        self.conns.close_if_unwanted(conn, out);
        let slot = self.conns.slot(conn);
        let pace = self.watches.pace_of(slot.source());
        out.extend(pace.map(|pace| Output::IdlePing(conn, pace.ping())));
        self.ready.extend(slot.feeds.iter().chain(&slot.visitors).copied());
    }

    fn handle_conn_down(
        &mut self,
        now: Now,
        conn: ConnId,
        cause: &ConnFailure,
        out: &mut Vec<Output>,
    ) {
        self.conns.handle_down(conn, cause.clone(), now.mono, &mut self.rng);
        for id in self.conns.slot(conn).feeds.clone() {
            self.deliver(now, id, out, |feed, ctx| feed.handle_conn_down(ctx, conn, cause));
        }
        self.ready.extend(self.conns.slot(conn).visitors.iter().copied());
    }

    fn handle_conn_event(&mut self, now: Now, event: ConnEvent, out: &mut Vec<Output>) {
        match event {
            ConnEvent::Capable(conn, capabilities) => {
                self.conns.set_capabilities(conn, capabilities)
            }
            ConnEvent::NoPrimary(ticket, cause) => self.conns.handle_no_primary(ticket, cause),
            ConnEvent::ReplyBegun(ticket) => self.conns.handle_reply_begun(now, ticket),
            ConnEvent::RoundTrip(conn, time) => self.conns.set_round_trip(conn, time),
            ConnEvent::Waited(id, waited) => {
                self.with_watches(now, out, |watches, cx| watches.handle_waited(cx, id, waited));
            }
        }
    }

    /// Passes the oversize permit to a feed, or returns it if the feed has been removed meanwhile.
    fn handle_oversize_permit(&mut self, now: Now, feed: FeedId, out: &mut Vec<Output>) {
        if self.feeds.get(feed).is_none() {
            out.push(Output::ToControl(ShardMessage::OversizePermitReleased { feed }));
        }
        self.deliver(now, feed, out, AnyFeed::handle_oversize_permit);
    }

    fn set_paused(&mut self, source: SourceKey, is_paused: bool) {
        self.ready.extend(self.feeds_of(&source));
        if is_paused {
            self.paused.insert(source);
        } else {
            self.paused.remove(&source);
        }
    }

    /// Starts to drain a source. It is dropped when it has saved, or soon after the deadline.
    fn remove_source(&mut self, source: SourceKey, deadline: Millis) {
        self.watches.remove_source(&source);
        self.leaving.add_source(source, deadline);
    }

    fn restart_source(&mut self, now: Now, source: &SourceKey, out: &mut Vec<Output>) {
        for feed in self.feeds_of(source) {
            self.deliver(now, feed, out, AnyFeed::handle_restart);
        }
    }

    fn feeds_of(&self, source: &SourceKey) -> Vec<FeedId> {
        self.sources.get(source).map(|source| source.feeds.clone()).unwrap_or_default()
    }

    fn add_feed(&mut self, now: Now, mut spec: FeedSpec, out: &mut Vec<Output>) {
        let id = spec.id;
        let key = spec.plan.key.clone();
        self.source(&spec.plan, spec.generation).reclaim(&mut spec);
        self.insert(now, id, key, out, |ctx| AnyFeed::Mirror(Box::new(Feed::new(spec, ctx))));
    }

    fn add_routed(&mut self, now: Now, mut spec: RoutedSpec, out: &mut Vec<Output>) {
        let id = spec.id;
        let key = spec.plan.key.clone();
        // A routed source saves as often as the disk allows, because upstream can only forget what
        // is saved.
        let new = || ShardSource::new(Duration::ZERO, spec.generation);
        let source = self.sources.entry(key.clone()).or_insert_with(new);
        source.carried_routed = std::mem::take(&mut spec.carried);
        self.insert(now, id, key, out, |ctx| AnyFeed::Routed(Box::new(RoutedFeed::new(spec, ctx))));
        for (id, event) in std::mem::take(&mut self.feeds.early_worker_events) {
            self.handle_worker(now, id, event, out);
        }
    }

    fn insert(
        &mut self,
        now: Now,
        id: FeedId,
        key: SourceKey,
        out: &mut Vec<Output>,
        create: impl FnOnce(&mut Ctx<'_>) -> AnyFeed,
    ) {
        let Some(source) = self.sources.get_mut(&key) else { return };
        source.feeds.push(id);
        self.budget.add_feed();
        let mut ctx = source.ctx(now, out, &mut self.conns, &mut self.budget, &mut self.rng);
        self.feeds.insert(id, key, create(&mut ctx));
        self.ready.push_back(id);
    }

    /// Removes a feed that has ended. Timers and wait queues may still hold its id, which is
    /// harmless: they skip unknown ids.
    fn drop_feed(&mut self, now: Now, id: FeedId, out: &mut Vec<Output>) {
        self.budget.remove_feed();
        self.call_feed(now, id, out, AnyFeed::release);
        self.conns.remove_feed(id, out);
        self.watches.remove_feed(id);
        // If the feed was still waiting for the oversize permit, this withdraws its request.
        out.push(Output::ToControl(ShardMessage::OversizePermitReleased { feed: id }));
        self.leaving.handle_dropped(id, out);
        let Some(ScheduledFeed { feed, source, .. }) = self.feeds.remove(id) else { return };
        self.sources.entry(source).and_modify(|source| source.carry(id, feed));
    }

    /// The state that the feeds of this mirror share, which is created at the first call.
    fn source(&mut self, plan: &Arc<MirrorPlan>, generation: u64) -> &mut ShardSource {
        let is_balanced = plan.partitions == Partitions::Balanced;
        let interval = if is_balanced { Duration::ZERO } else { plan.state_interval };
        self.sources
            .entry(plan.key.clone())
            .or_insert_with(|| ShardSource::new(interval, generation))
    }

    /// Hands a reply to the feed that made the request, or to the *watch* that made it to check a
    /// topic's idle partitions for new messages.
    fn handle_reply(
        &mut self,
        now: Now,
        ticket: Ticket,
        result: Result<Reply, Failure>,
        scan: Option<Box<Scanned>>,
        out: &mut Vec<Output>,
    ) {
        if self.conns.handle_ping_reply(now, ticket, result.is_ok()) {
            return;
        }
        let Some((conn, waiter)) = self.conns.take_waiter(ticket) else { return };
        self.conns.end_transfer(now, conn, ticket, result.is_ok());
        let mut deliver_to_producer = |token, result: Result<Reply, Failure>| {
            if result.is_ok() {
                self.conns.proven(conn);
            }
            self.with_routed(now, waiter.feed, out, |feed, ctx| {
                feed.handle_reply(ctx, conn, token, result);
            });
        };
        match waiter.purpose {
            Purpose::RoutedSend(queue) => deliver_to_producer(Token::Send(queue), result),
            Purpose::RoutedTopic(topic) => deliver_to_producer(Token::Ensure(topic), result),
            Purpose::VerifyNode => self.with_routed(now, waiter.feed, out, |feed, ctx| {
                feed.handle_probe(ctx, conn, result);
            }),
            Purpose::Roster | Purpose::UpstreamRoster => {
                self.with_mirror(now, waiter.feed, out, |feed, ctx| {
                    feed.handle_reply(ctx, conn, waiter, None)
                });
                // The connection asks for the list of nodes only once, so any of its feeds may be
                // waiting for this reply.
                let failure = self.conns.handle_roster(conn, result).err();
                for id in self.conns.slot(conn).feeds.clone() {
                    self.with_mirror(now, id, out, |feed, ctx| {
                        failure.iter().for_each(|why| feed.handle_roster_failure(ctx, conn, why));
                    });
                }
            }
            Purpose::Watch | Purpose::ListTopics | Purpose::InactiveLookup => {
                self.budget.reserve.give_back(waiter.feed, loan_for(waiter.purpose));
                self.wake_waiting();
                self.with_watches(now, out, |watches, cx| watches.handle_reply(cx, waiter, result));
            }
            _ => self.with_mirror(now, waiter.feed, out, |feed, ctx| {
                ctx.reply_scan = scan;
                feed.handle_reply(ctx, conn, waiter, Some(result));
            }),
        }
    }

    fn with_watches<T>(
        &mut self,
        now: Now,
        out: &mut Vec<Output>,
        action: impl FnOnce(&mut Watches, &mut WatchCtx<'_>) -> T,
    ) -> T {
        let Pipeline { watches, feeds, conns, budget: Budget { reserve, .. }, ready, .. } = self;
        let now = now.mono;
        let draining = self.draining;
        action(watches, &mut WatchCtx { now, feeds, conns, reserve, ready, out, draining })
    }

    /// Handles the end of a save. After a success, each feed learns which position is on disk.
    fn handle_save_result(
        &mut self,
        now: Now,
        key: &SourceKey,
        generation: u64,
        result: Result<(), SaveError>,
        out: &mut Vec<Output>,
    ) {
        let Some(source) = self.sources.get_mut(key) else { return };
        let is_ok = result.is_ok();
        source.save_error = result.err();
        let saved = source.lane.finished(now.mono, generation, is_ok, &mut self.rng);
        let feeds = source.feeds.clone();
        self.ready.extend(feeds.iter().copied());
        if let Some(save_error) = source.save_error.clone() {
            for feed in feeds {
                self.with_routed(now, feed, out, |feed, ctx| {
                    feed.handle_save_error(ctx, &save_error)
                });
            }
        }
        let Saved::Durable(positions) = saved else { return };
        for (id, position) in positions {
            self.deliver(now, id, out, |feed, ctx| feed.handle_saved(ctx, position));
        }
    }

    /// Calls `action` if the feed is a mirror feed, and queues the feed for a turn.
    fn with_mirror(
        &mut self,
        now: Now,
        id: FeedId,
        out: &mut Vec<Output>,
        action: impl FnOnce(&mut Feed, &mut Ctx<'_>),
    ) {
        self.deliver(now, id, out, |feed, ctx| {
            if let AnyFeed::Mirror(feed) = feed {
                action(feed, ctx);
            }
        });
    }

    /// Calls `action` if the feed is a routed feed, and queues the feed for a turn.
    fn with_routed(
        &mut self,
        now: Now,
        id: FeedId,
        out: &mut Vec<Output>,
        action: impl FnOnce(&mut RoutedFeed, &mut Ctx<'_>),
    ) {
        self.deliver(now, id, out, |feed, ctx| {
            if let AnyFeed::Routed(feed) = feed {
                action(feed, ctx);
            }
        });
    }

    /// Hands an event to a feed and queues the feed for a turn.
    fn deliver(
        &mut self,
        now: Now,
        id: FeedId,
        out: &mut Vec<Output>,
        action: impl FnOnce(&mut AnyFeed, &mut Ctx<'_>),
    ) {
        self.call_feed(now, id, out, action);
        self.ready.push_back(id);
    }

    /// Calls a feed with the shard's resources. Every call into an existing feed passes through
    /// here. Returns the time at which the feed wants its next turn.
    fn call_feed(
        &mut self,
        now: Now,
        id: FeedId,
        out: &mut Vec<Output>,
        action: impl FnOnce(&mut AnyFeed, &mut Ctx<'_>),
    ) -> Wake {
        let scheduled = self.feeds.scheduled(id)?;
        let source = self.sources.get_mut(&scheduled.source)?;
        let mut ctx = source.ctx(now, out, &mut self.conns, &mut self.budget, &mut self.rng);
        ctx.draining = scheduled.draining;
        ctx.paused = scheduled.paused;
        action(&mut scheduled.feed, &mut ctx);
        let wake_at = ctx.wake_at;
        self.wake_waiting();
        wake_at
    }

    /// Queues the feeds for which memory has become available.
    fn wake_waiting(&mut self) {
        self.ready.extend(self.budget.reserve.take_granted());
        if self.budget.take_freed() {
            self.budget.fair_queue.handle_freed();
            self.ready.extend(self.feeds.routed_ids());
        }
    }

    /// Gives a turn to every feed that is ready.
    ///
    /// Feeds that have been waiting for buffer memory go first, and again whenever the others have
    /// had their turns, so that they get memory that was just freed. Feeds that wait for pacing go
    /// last, because no other feed can take the room that is kept for them.
    fn take_turns(&mut self, now: Now, out: &mut Vec<Output>) {
        self.serve_wait_queue(now, out);
        while let Some(feed) = self.ready.pop_front().or_else(|| self.conns.paths.poll_turn(now)) {
            self.turn(now, feed, out);
            if self.ready.is_empty() {
                self.serve_wait_queue(now, out);
            }
        }
    }

    /// Gives turns to the feeds that wait for memory: first to those that cannot read at all, then
    /// to those that wait until they can make one large poll.
    fn serve_wait_queue(&mut self, now: Now, out: &mut Vec<Output>) {
        while let Some(id) = self.budget.fair_queue.poll_offer() {
            self.turn(now, id, out);
        }
        while let Some(id) = self.budget.wait_queue.front() {
            self.turn(now, id, out);
            let wait = self.feeds.mirror(id).map(Feed::buffer_wait);
            if !self.budget.wait_queue.advance(now.mono, wait) {
                return;
            }
        }
    }

    fn turn(&mut self, now: Now, id: FeedId, out: &mut Vec<Output>) {
        let Some(scheduled) = self.feeds.scheduled(id) else { return };
        scheduled.draining = self.draining || self.leaving.contains(id);
        scheduled.paused = self.paused.contains(&scheduled.source);
        self.budget.fair_queue.begin_turn(id);
        let mut wake_at = self.call_feed(now, id, out, AnyFeed::turn);
        self.budget.fair_queue.end_turn(id);
        let Some(scheduled) = self.feeds.scheduled(id) else { return };
        if let AnyFeed::Mirror(feed) = &mut scheduled.feed
            && !feed.buffer_wait().is_starved()
        {
            wake_at =
                self.watches.watch_if_quiet(now.mono, &self.conns, feed.watched()).or(wake_at);
        }
        self.timers.set(now.mono, id, scheduled, wake_at);
    }

    /// Starts the saves that are due, and returns when the next one will be.
    fn start_due_saves(&mut self, now: Now, out: &mut Vec<Output>) -> Wake {
        let mut next: Wake = None;
        for (key, source) in &mut self.sources {
            source.save_if_due(now, key, self.shard, &mut self.feeds, out);
            next = [next, source.lane.due_at()].into_iter().flatten().min();
        }
        next
    }

    /// Tells the control thread, once, that every feed has ended and no save is left.
    fn finish_drain(&mut self, out: &mut Vec<Output>) {
        let quiet = || self.sources.values().all(|source| source.lane.is_quiet());
        if self.draining && !self.drained && self.feeds.all_ended() && quiet() {
            self.drained = true;
            out.push(Output::ToControl(ShardMessage::Drained));
        }
    }
}

/// The times at which the feeds want a turn, earliest first.
#[derive(Default)]
struct Timers(BinaryHeap<Reverse<(Millis, FeedId)>>);

impl Timers {
    /// Schedules a turn for the feed at `wake`, but at least a millisecond from now. Does nothing
    /// if an earlier turn is already scheduled.
    fn set(&mut self, now: Millis, id: FeedId, feed: &mut ScheduledFeed, wake: Wake) {
        let at = wake.unwrap_or(Millis::NEVER).max(Millis(now.0 + 1));
        if at < feed.timer.unwrap_or(Millis::NEVER) {
            feed.timer = Some(at);
            self.0.push(Reverse((at, id)));
        }
    }

    fn poll_timeout(&self) -> Wake {
        self.0.peek().map(|Reverse((at, _))| *at)
    }

    /// Adds the feeds that are due to `ready`.
    fn handle_timeout(&mut self, now: Millis, feeds: &mut Feeds, ready: &mut VecDeque<FeedId>) {
        while let Some(&Reverse((at, id))) = self.0.peek().filter(|next| next.0.0 <= now) {
            self.0.pop();
            if let Some(feed) = feeds.scheduled(id) {
                feed.timer.take_if(|timer| *timer <= at);
            }
            ready.push_back(id);
        }
    }
}

#[cfg(test)]
impl Pipeline {
    pub(crate) fn routed_feed(&self, id: FeedId) -> Option<&RoutedFeed> {
        self.feeds.routed(id)
    }

    pub(crate) fn routed_feed_mut(&mut self, id: FeedId) -> Option<&mut RoutedFeed> {
        let AnyFeed::Routed(feed) = &mut self.feeds.scheduled(id)?.feed else { return None };
        Some(feed)
    }

    pub(crate) fn carried_routed(&self, source: &str) -> &[crate::statefile::routed::RoutedState] {
        &self.sources[source].carried_routed
    }

    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    pub(crate) fn lane_mut(&mut self, source: &str) -> Option<&mut crate::commit::lane::Lane> {
        self.sources.get_mut(source).map(|source| &mut source.lane)
    }
}
