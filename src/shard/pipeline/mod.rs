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
pub(crate) mod clusters;
pub mod conns;
pub(crate) mod context;
mod fair_queue;
pub(crate) mod feeds;
pub(crate) mod gap_reporter;
pub(crate) mod leaving;
pub(crate) mod lookups;
pub(crate) mod paths;
pub mod reserve;
pub(crate) mod source;
pub(crate) mod waiter;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use self::budget::Budget;
use self::clusters::KnownClusters;
use self::conns::{Conns, Slot};
use self::feeds::{AnyFeed, Feeds, ScheduledFeed};
use self::leaving::PendingRemovals;
use self::lookups::SharedTopicLookup;
use self::paths::Pacing;
use self::source::ShardSource;
use self::waiter::{RequestOrigin, RequestPurpose};
use super::event::{FeedSpec, Input, Output, Wake};
use super::message::ShardMessage;
use crate::batch::{FeedId, SourceKey};
use crate::commit::lane::Saved;
use crate::config::{MirrorPlan, Partitions, TopicPlan};
use crate::fanout::producer::Token;
use crate::iggy_client::cluster::view::{ClusterView, NodeHealth};
use crate::iggy_client::event::{ConnId, Failure, Ticket};
use crate::iggy_client::wait::ConnEvent;
use crate::iggy_wire::Reply;
use crate::iggy_wire::run::Scanned;
use crate::ingest::io::SourceEvent;
use crate::ingest::worker_io::WorkerEvent;
use crate::net::error::{ConnFailure, Place};
use crate::shard::mirror::copying::bottleneck::ShardResourceUsage;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::mirror::feed::Feed;
use crate::shard::mirror::idling::watch::{IdleMonitorCtx, IdleTopicMonitors, reserve_use_for};
use crate::shard::pipeline::context::Ctx;
use crate::shard::routed::{RoutedFeed, RoutedFeedSpec};
use crate::statefile::store::SaveError;
use crate::status::bottleneck::Bottleneck;
use crate::status::report::{FeedReport, LagTimes, RoutedReport, ShardReport};
use crate::status::{Status, reason};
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
    /// Whether the shard limits its bytes in flight, and how many shards share that limit.
    pub pacing: Pacing,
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
    ready_feeds: VecDeque<FeedId>,
    timers: FeedTimers,
    idle_topic_watches: IdleTopicMonitors,
    /// The sources that the operator has paused.
    paused_sources: BTreeSet<SourceKey>,
    pending_removals: PendingRemovals,
    /// The daemon is stopping, so every feed finishes its sends and saves.
    draining: bool,
    /// The end of the drain has been reported to the control thread.
    has_reported_drained: bool,
}

impl Pipeline {
    /// Creates a pipeline without feeds.
    pub fn new(config: PipelineConfig) -> Pipeline {
        Pipeline {
            shard: config.shard,
            rng: fastrand::Rng::with_seed(config.seed),
            budget: Budget::new(config.buffer_limit),
            conns: Conns::new(config.pacing),
            feeds: Feeds::default(),
            sources: BTreeMap::new(),
            ready_feeds: VecDeque::new(),
            timers: FeedTimers::default(),
            idle_topic_watches: IdleTopicMonitors::default(),
            paused_sources: BTreeSet::new(),
            pending_removals: PendingRemovals::default(),
            draining: false,
            has_reported_drained: false,
        }
    }

    /// One step: takes every input, runs the feeds concerned and starts the saves that are due.
    /// Returns when the next step is needed if no input comes first.
    pub fn advance(
        &mut self,
        now: Now,
        inputs: impl Iterator<Item = Input>,
        out: &mut Vec<Output>,
    ) -> Wake {
        inputs.for_each(|input| self.handle_input(now, input, out));
        self.timers.handle_timeout(now.mono, &mut self.feeds, &mut self.ready_feeds);
        self.budget.fair_queue.handle_timeout(now.mono, &mut self.ready_feeds);
        self.pending_removals.drain_removed_sources(
            now.mono,
            &mut self.sources,
            &mut self.conns,
            &mut self.ready_feeds,
            out,
        );
        self.run_ready_feeds(now, out);
        while let Some(id) = self.pending_removals.next_droppable_feed(
            &mut self.feeds,
            &mut self.sources,
            &self.conns,
        ) {
            self.drop_feed(now, id, out);
            self.run_ready_feeds(now, out);
        }
        self.conns.send_due_lookups(out);
        let memory_retry = self.budget.fair_queue.poll_timeout(now.mono);
        let watch = self.with_idle_topic_watches(now, out, IdleTopicMonitors::turn);
        let leaving = self.pending_removals.drop_finished_sources(
            &mut self.sources,
            &mut self.conns,
            &mut self.paused_sources,
            out,
        );
        let saves = self.start_due_saves(now, out);
        self.report_if_drained(out);
        let may_dial = |key: &SourceKey| !self.draining || self.feeds.is_finishing_batches(key);
        let dials = self.conns.dial_due_slots(now.mono, may_dial, out);
        let timer = self.timers.poll_timeout();
        let queue_retry = self.budget.large_poll_queue.wake_at();
        let paced = self.conns.paced_paths.send_due_reports(now.mono, out);
        [watch, leaving, saves, dials, timer, memory_retry, queue_retry, paced]
            .into_iter()
            .flatten()
            .min()
    }

    /// Fills in the part of a status report that the driver does not know.
    pub(crate) fn report(
        &mut self,
        now: Now,
        usage: &ShardResourceUsage,
        status: &mut ShardReport,
    ) {
        let shard = &mut status.figures;
        (shard.buffered, shard.buffer_limit) = self.buffered();
        (shard.saves, shard.save_failures) = self.saves();
        status.feeds = self.feed_reports(now);
        status.routed = self.routed_reports(now);
        status.lag_times = self.lag_times(now);
        status.clusters_awaiting_views = self.clusters().awaiting_views();
        status.bottlenecks = self.bottlenecks(now, usage);
    }

    /// Returns the status of every mirror feed.
    pub(crate) fn feed_reports(&self, now: Now) -> Vec<FeedReport> {
        let status = |feed: &Feed| {
            let mut status = feed.reporter().report(now, &self.conns, &self.idle_topic_watches);
            let source = self.sources.get(&status.source)?;
            if !feed.is_ended() {
                let saving_since = source.commit_lane.saving_since();
                let stalled =
                    source::stalled_save_condition(saving_since, feed.degraded_after(), now);
                // Any other condition says more, and a group or a cutover may act on it.
                let may_replace = status.condition.status == Status::Running
                    || status.condition.reason == reason::STALLED.code;
                let own = stalled.filter(|_| may_replace).unwrap_or(status.condition);
                status.condition = source.status_condition(own, now);
            }
            Some(status)
        };
        self.feeds.mirrors().filter(|feed| !feed.is_retired()).filter_map(status).collect()
    }

    pub(crate) fn lag_times(&self, now: Now) -> LagTimes {
        self.feeds.lag_times(now, self.clusters())
    }

    pub(crate) fn clusters(&self) -> &KnownClusters {
        &self.conns.clusters
    }

    /// Returns the status of every routed feed.
    pub(crate) fn routed_reports(&self, now: Now) -> Vec<RoutedReport> {
        let status = |feed: &RoutedFeed| {
            let mut status = feed.status_report(now);
            if let Some(source) =
                self.sources.get(&status.source).filter(|_| !feed.has_stopped_polling())
            {
                status.condition = source.status_condition(status.condition, now);
            }
            status
        };
        self.feeds.routed_ids().filter_map(|id| self.feeds.routed(id)).map(status).collect()
    }

    /// Samples what each mirror is waiting for, and returns the bottleneck of each mirror that has
    /// one.
    pub(crate) fn bottlenecks(
        &mut self,
        now: Now,
        usage: &ShardResourceUsage,
    ) -> Vec<(SourceKey, Bottleneck)> {
        let Pipeline { sources, feeds, conns, .. } = self;
        let diagnose = |(key, source): (&SourceKey, &mut ShardSource)| {
            Some((key.clone(), source.diagnose_bottleneck(now.mono, key, feeds, conns, usage)?))
        };
        sources.iter_mut().filter_map(diagnose).collect()
    }

    /// Returns the buffer bytes that are in use or reserved, and the shard's limit for them.
    pub fn buffered(&self) -> (u64, u64) {
        (self.budget.held(), self.budget.limit())
    }

    /// Returns how many bytes of the [`reserve`] for lookups are in use, and how many requests wait
    /// for it.
    #[cfg(test)]
    pub(crate) fn reserve(&self) -> (u64, usize) {
        (self.budget.reserve.lent(), self.budget.reserve.waiting())
    }

    /// Returns the numbers of successful and of failed saves of state files.
    pub fn saves(&self) -> (u64, u64) {
        let lanes = self.sources.values().map(|source| source.commit_lane.totals());
        lanes.fold(self.pending_removals.saves_ok_and_failed, |sum, lane| {
            (sum.0 + lane.0, sum.1 + lane.1)
        })
    }

    fn handle_input(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::ConnUp { conn, place, .. } => self.handle_conn_up(conn, place, out),
            Input::ConnDown { conn, cause } => self.handle_conn_down(now, conn, &cause, out),
            Input::Replied { ticket, result, scan } => {
                self.handle_reply(now, ticket, result, scan, out);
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
            Input::Worker(id, event) => self.handle_worker_event(now, id, event, out),
            Input::Carry { plan, generation, entries } => {
                self.find_or_add_mirror_source(&plan, generation)
                    .keep_entries_without_feed(entries);
            }
            Input::ForgetTopic(key, topic) => self.forget_topic(key, &topic),
            Input::AddFeed(spec) => self.add_feed(now, *spec, out),
            Input::AddRouted(spec) => self.add_routed(now, *spec, out),
            Input::Abandon { feed, order, range } => {
                self.with_routed(now, feed, out, |feed, ctx| {
                    feed.handle_abandon_command(ctx, order, range);
                })
            }
            Input::Snapshot(order) => self.with_routed(now, order.feed, out, |feed, ctx| {
                feed.handle_snapshot_command(ctx, order)
            }),
            Input::DestinationReady { feed, result } => {
                self.with_mirror(now, feed, out, |feed, ctx| {
                    feed.handle_destination_recreated(ctx, result.err())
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
            Input::Mirror(id, event) => self.handle_mirror_event(id, event),
            Input::Idle(key, event) => self.with_idle_topic_watches(now, out, |watches, cx| {
                watches.handle_event(cx, key, event)
            }),
            Input::ClusterView(cluster, view) => {
                self.handle_view(now, &cluster, view.map(|it| *it), out)
            }
            Input::ClusterReached(cluster) => self.conns.end_backoffs(&cluster),
            Input::Grant(grant) => self.conns.paced_paths.handle_grant(&grant.0, grant.1),
            Input::Pause { source, paused } => self.set_paused(source, paused),
            Input::Restart { source } => self.restart_source(now, &source, out),
            Input::Remove(source, timeout) => self.remove_source(source, now.mono + timeout),
            Input::Release(id) => self.release_feed(id),
            Input::Fence(sources) => self.conns.set_sources_without_lease(sources, out),
            Input::Drain => {
                self.draining = true;
                self.ready_feeds.extend(self.feeds.ids());
            }
        }
    }

    fn handle_view(
        &mut self,
        now: Now,
        cluster: &Arc<str>,
        view: Option<ClusterView>,
        out: &mut Vec<Output>,
    ) {
        if let Some(view) = &view {
            self.conns.follow_view(cluster, view, out);
        }
        let mut nodes = view.iter().flat_map(|view| &view.nodes);
        let has_node_behind = nodes.any(|node| matches!(node.health, NodeHealth::Behind(_)));
        self.conns.clusters.set_view(cluster, view);
        if has_node_behind {
            for id in self.feeds.ids().collect::<Vec<_>>() {
                self.with_mirror(now, id, out, Feed::handle_cluster_view);
            }
        }
        for id in self.feeds.routed_ids().collect::<Vec<_>>() {
            self.with_routed(now, id, out, |feed, ctx| feed.handle_cluster_view(ctx));
        }
    }

    fn release_feed(&mut self, id: FeedId) {
        self.pending_removals.add_feed(id);
        self.ready_feeds.push_back(id);
    }

    fn forget_topic(&mut self, key: SourceKey, topic: &TopicPlan) {
        self.sources.entry(key).and_modify(|source| source.forget_topic(topic));
    }

    fn handle_mirror_event(&mut self, id: FeedId, event: MirrorEvent) {
        if event == MirrorEvent::Forget {
            self.pending_removals.add_feed(id);
        }
        self.feeds.handle_mirror_event(id, event);
        self.ready_feeds.push_back(id);
    }

    fn handle_worker_event(
        &mut self,
        now: Now,
        id: FeedId,
        event: WorkerEvent,
        out: &mut Vec<Output>,
    ) {
        if Some(id) > self.feeds.highest_routed_id {
            return self.feeds.early_worker_events.push((id, event));
        }
        // Several events in a row from one worker need only one turn of the feed.
        self.ready_feeds.pop_back_if(|last| *last == id);
        let event = SourceEvent::Worker(event);
        self.with_routed(now, id, out, |feed, ctx| feed.handle_event(ctx, event));
    }

    fn handle_conn_up(&mut self, conn: ConnId, place: Place, out: &mut Vec<Output>) {
        let Slot { cluster, has_failed_dial, .. } = self.conns.slot(conn);
        if *has_failed_dial {
            out.push(Output::ToControl(ShardMessage::ClusterReached(cluster.key.clone())));
        }
        self.conns.up(conn, place);
        self.conns.close_if_unwanted(conn, out);
        let slot = self.conns.slot(conn);
        let pace = self.idle_topic_watches.idle_check_intervals(slot.source());
        out.extend(pace.map(|pace| Output::IdlePing(conn, pace.ping())));
        let first_feed = self.sources.get(slot.source()).and_then(|source| source.feeds.first());
        if first_feed.is_some_and(|id| self.feeds.mirror(*id).is_some()) {
            out.push(Output::SkipOversizeReplies(conn));
        }
        self.ready_feeds.extend(slot.feeds.iter().chain(&slot.visitors).copied());
    }

    fn handle_conn_down(
        &mut self,
        now: Now,
        conn: ConnId,
        cause: &ConnFailure,
        out: &mut Vec<Output>,
    ) {
        let unsent_lookups = self.conns.topic_lookups.take_unsent(conn);
        self.deliver_lookup(now, conn, unsent_lookups, Err(Failure::Lost), out);
        self.conns.handle_down(conn, cause.clone(), now.mono, &mut self.rng);
        for id in self.conns.slot(conn).feeds.clone() {
            self.call_feed_and_queue_turn(now, id, out, |feed, ctx| {
                feed.handle_conn_down(ctx, conn, cause)
            });
        }
        self.ready_feeds.extend(self.conns.slot(conn).visitors.iter().copied());
    }

    fn handle_conn_event(&mut self, now: Now, event: ConnEvent, out: &mut Vec<Output>) {
        match event {
            ConnEvent::Capable(conn, capabilities) => {
                self.conns.set_capabilities(conn, capabilities)
            }
            ConnEvent::NoPrimary(ticket, cause) => {
                self.conns.handle_unreachable_primary(ticket, cause)
            }
            ConnEvent::RoundTrip(conn, time) => self.conns.set_round_trip(conn, time),
            ConnEvent::WindowLimit(conn) => self.conns.handle_window_limit(conn),
            ConnEvent::Waited(id, waited) => {
                self.with_idle_topic_watches(now, out, |watches, cx| {
                    watches.long_polls.handle_reply(cx, id, waited)
                });
            }
        }
    }

    /// Passes the oversize permit to a feed, or returns it if the feed has been removed meanwhile.
    fn handle_oversize_permit(&mut self, now: Now, feed: FeedId, out: &mut Vec<Output>) {
        if self.feeds.get(feed).is_none() {
            out.push(Output::ToControl(ShardMessage::OversizePermitReleased { feed }));
        }
        self.call_feed_and_queue_turn(now, feed, out, AnyFeed::handle_oversize_permit);
    }

    fn set_paused(&mut self, source: SourceKey, is_paused: bool) {
        self.ready_feeds.extend(self.feeds_of(&source));
        if is_paused {
            self.paused_sources.insert(source);
        } else {
            self.paused_sources.remove(&source);
        }
    }

    /// Starts to drain a source. It is dropped when it has saved, or soon after the deadline.
    fn remove_source(&mut self, source: SourceKey, deadline: Millis) {
        self.idle_topic_watches.remove_source(&source);
        self.pending_removals.add_source(source, deadline);
    }

    fn restart_source(&mut self, now: Now, source: &SourceKey, out: &mut Vec<Output>) {
        for feed in self.feeds_of(source) {
            self.call_feed_and_queue_turn(now, feed, out, AnyFeed::handle_restart);
        }
    }

    fn feeds_of(&self, source: &SourceKey) -> Vec<FeedId> {
        self.sources.get(source).map(|source| source.feeds.clone()).unwrap_or_default()
    }

    fn add_feed(&mut self, now: Now, mut spec: FeedSpec, out: &mut Vec<Output>) {
        let id = spec.id;
        let key = spec.plan.key.clone();
        let kept = self
            .find_or_add_mirror_source(&spec.plan, spec.generation)
            .move_kept_entry_to_spec(&mut spec);
        self.insert_feed(now, id, key, out, |ctx| AnyFeed::Mirror(Box::new(Feed::new(spec, ctx))));
        if let Some(feed) = self.feeds.mirror_mut(id) {
            if let Some((acks, log)) = kept {
                feed.restore(acks, log);
            }
            self.idle_topic_watches.add_feed(&feed.as_idle_feed_view());
        }
    }

    fn add_routed(&mut self, now: Now, mut spec: RoutedFeedSpec, out: &mut Vec<Output>) {
        let id = spec.id;
        let key = spec.plan.key.clone();
        // A routed source saves as often as the disk allows, because upstream can only forget what
        // is saved.
        let new = || ShardSource::new(Duration::ZERO, spec.state_file_generation);
        let source = self.sources.entry(key.clone()).or_insert_with(new);
        source.routed_entries_without_feed = std::mem::take(&mut spec.entries_of_earlier_configs);
        self.insert_feed(now, id, key, out, |ctx| {
            AnyFeed::Routed(Box::new(RoutedFeed::new(spec, ctx)))
        });
        for (id, event) in std::mem::take(&mut self.feeds.early_worker_events) {
            self.handle_worker_event(now, id, event, out);
        }
    }

    fn insert_feed(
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
        let mut ctx =
            source.feed_context(now, out, &mut self.conns, &mut self.budget, &mut self.rng);
        self.feeds.insert(id, key, create(&mut ctx));
        self.ready_feeds.push_back(id);
    }

    /// Removes a feed that has ended. Timers and wait queues may still hold its id, which is
    /// harmless: they skip unknown ids.
    fn drop_feed(&mut self, now: Now, id: FeedId, out: &mut Vec<Output>) {
        self.budget.remove_feed();
        self.call_feed(now, id, out, AnyFeed::release_resources);
        self.conns.remove_feed(id, out);
        self.idle_topic_watches.remove_feed(id);
        // If the feed was still waiting for the oversize permit, this withdraws its request.
        out.push(Output::ToControl(ShardMessage::OversizePermitReleased { feed: id }));
        self.pending_removals.report_feed_dropped(id, out);
        let Some(ScheduledFeed { feed, source, .. }) = self.feeds.remove(id) else { return };
        self.sources
            .entry(source)
            .and_modify(|source| source.keep_removed_feed_entries(now, id, feed));
    }

    /// The state that the feeds of this mirror share, which is created at the first call.
    fn find_or_add_mirror_source(
        &mut self,
        plan: &Arc<MirrorPlan>,
        generation: u64,
    ) -> &mut ShardSource {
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
        let Some((conn, waiter)) = self.conns.take_pending_request(ticket) else { return };
        if let Some(recipients) = self.conns.topic_lookups.end(ticket) {
            return self.deliver_lookup(now, conn, recipients, result, out);
        }
        self.conns.end_paced_transfer(now, conn, ticket, &result);
        let mut deliver_to_producer = |token, result: Result<Reply, Failure>| {
            if result.is_ok() {
                self.conns.proven(conn);
            }
            self.with_routed(now, waiter.feed, out, |feed, ctx| {
                feed.handle_reply(ctx, conn, token, result);
            });
        };
        match waiter.purpose {
            RequestPurpose::RoutedSend(queue) => deliver_to_producer(Token::Send(queue), result),
            RequestPurpose::RoutedTopic(topic) => deliver_to_producer(Token::Ensure(topic), result),
            RequestPurpose::VerifyNode => self.with_routed(now, waiter.feed, out, |feed, ctx| {
                feed.handle_node_identity_reply(ctx, conn, result);
            }),
            RequestPurpose::Roster | RequestPurpose::UpstreamRoster => {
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
            RequestPurpose::Watch | RequestPurpose::ListTopics | RequestPurpose::InactiveLookup => {
                self.budget.reserve.give_back(waiter.feed, reserve_use_for(waiter.purpose));
                self.wake_memory_waiters();
                self.with_idle_topic_watches(now, out, |watches, cx| {
                    watches.handle_reply(cx, waiter, result)
                });
            }
            _ => self.with_mirror(now, waiter.feed, out, |feed, ctx| {
                ctx.reply_verification = scan;
                feed.handle_reply(ctx, conn, waiter, Some(result));
            }),
        }
    }

    /// Hands the end of a topic lookup to all the feeds that share it.
    fn deliver_lookup(
        &mut self,
        now: Now,
        conn: ConnId,
        recipients: Vec<RequestOrigin>,
        result: Result<Reply, Failure>,
        out: &mut Vec<Output>,
    ) {
        let lookup = result.and_then(|reply| match reply {
            Reply::Topic(info) => Ok(SharedTopicLookup::new(info)),
            _ => Err(Failure::Malformed("unexpected reply type".into())),
        });
        for waiter in recipients {
            self.with_mirror(now, waiter.feed, out, |feed, ctx| match &lookup {
                Ok(lookup) => feed.handle_lookup(ctx, conn, waiter, lookup),
                Err(why) => feed.handle_reply(ctx, conn, waiter, Some(Err(why.clone()))),
            });
        }
    }

    fn with_idle_topic_watches<T>(
        &mut self,
        now: Now,
        out: &mut Vec<Output>,
        action: impl FnOnce(&mut IdleTopicMonitors, &mut IdleMonitorCtx<'_>) -> T,
    ) -> T {
        let Pipeline {
            idle_topic_watches: watches, feeds, conns, budget, ready_feeds: ready, ..
        } = self;
        let Now { mono: now, wall } = now;
        let draining = self.draining;
        action(
            watches,
            &mut IdleMonitorCtx {
                now,
                wall,
                feeds,
                conns,
                budget,
                ready_feeds: ready,
                out,
                draining,
            },
        )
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
        let saved = source.commit_lane.finished(now.mono, generation, is_ok, &mut self.rng);
        let feeds = source.feeds.clone();
        self.ready_feeds.extend(feeds.iter().copied());
        if let Some(save_error) = source.save_error.clone() {
            for feed in feeds {
                self.with_routed(now, feed, out, |feed, ctx| {
                    feed.handle_save_error(ctx, &save_error)
                });
            }
        }
        let Saved::Durable(positions) = saved else { return };
        for (id, position) in positions {
            self.call_feed_and_queue_turn(now, id, out, |feed, ctx| {
                feed.handle_saved(ctx, position)
            });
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
        self.call_feed_and_queue_turn(now, id, out, |feed, ctx| {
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
        self.call_feed_and_queue_turn(now, id, out, |feed, ctx| {
            if let AnyFeed::Routed(feed) = feed {
                action(feed, ctx);
            }
        });
    }

    /// Hands an event to a feed and queues the feed for a turn.
    fn call_feed_and_queue_turn(
        &mut self,
        now: Now,
        id: FeedId,
        out: &mut Vec<Output>,
        action: impl FnOnce(&mut AnyFeed, &mut Ctx<'_>),
    ) {
        self.call_feed(now, id, out, action);
        self.ready_feeds.push_back(id);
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
        let scheduled = self.feeds.scheduled_feed_mut(id)?;
        let source = self.sources.get_mut(&scheduled.source)?;
        let mut ctx =
            source.feed_context(now, out, &mut self.conns, &mut self.budget, &mut self.rng);
        ctx.draining = scheduled.draining;
        ctx.paused = scheduled.paused;
        action(&mut scheduled.feed, &mut ctx);
        let wake_at = ctx.next_turn_at;
        scheduled.report_losses(now, out);
        self.wake_memory_waiters();
        wake_at
    }

    /// Queues the feeds for which memory has become available.
    fn wake_memory_waiters(&mut self) {
        self.ready_feeds.extend(self.budget.reserve.take_granted());
        if self.budget.take_freed() {
            self.budget.fair_queue.handle_memory_freed();
            self.ready_feeds.extend(self.feeds.routed_ids());
        }
    }

    /// Gives a turn to every feed that is ready.
    ///
    /// Feeds that have been waiting for buffer memory go first, and again whenever the others have
    /// had their turns, so that they get memory that was just freed. Feeds that wait for pacing go
    /// last, because no other feed can take the room that is kept for them.
    fn run_ready_feeds(&mut self, now: Now, out: &mut Vec<Output>) {
        self.run_memory_waiters(now, out);
        while let Some(feed) =
            self.ready_feeds.pop_front().or_else(|| self.conns.paced_paths.pop_admitted_feed(now))
        {
            self.run_feed_turn(now, feed, out);
            if self.ready_feeds.is_empty() {
                self.run_memory_waiters(now, out);
            }
        }
    }

    /// Gives turns to the feeds that wait for memory: first to those that cannot read at all, then
    /// to those that wait until they can make one large poll.
    fn run_memory_waiters(&mut self, now: Now, out: &mut Vec<Output>) {
        while let Some(id) = self.budget.fair_queue.next_waiter_to_retry() {
            self.run_feed_turn(now, id, out);
        }
        while let Some(id) = self.budget.large_poll_queue.front() {
            self.run_feed_turn(now, id, out);
            let wait = self.feeds.mirror(id).map(Feed::buffer_wait);
            if !self.budget.large_poll_queue.advance_past_first_feed(now.mono, wait) {
                return;
            }
        }
    }

    fn run_feed_turn(&mut self, now: Now, id: FeedId, out: &mut Vec<Output>) {
        let Some(scheduled) = self.feeds.scheduled_feed_mut(id) else { return };
        scheduled.draining = self.draining || self.pending_removals.contains(id);
        scheduled.paused = self.paused_sources.contains(&scheduled.source);
        self.budget.fair_queue.begin_turn(id);
        let mut wake_at = self.call_feed(now, id, out, AnyFeed::turn);
        self.budget.fair_queue.end_turn(id);
        let Some(scheduled) = self.feeds.scheduled_feed_mut(id) else { return };
        if let AnyFeed::Mirror(feed) = &mut scheduled.feed
            && !feed.buffer_wait().has_no_room_to_poll()
        {
            let view = feed.as_idle_feed_view();
            let idle_until =
                self.idle_topic_watches.monitor_feed_if_idle(now.mono, &mut self.conns, view, out);
            // An idle feed sleeps until its topic has news, or until it must read a copy back.
            let own = if idle_until.is_some() { feed.read_back_due(now.mono) } else { wake_at };
            wake_at = [idle_until, own].into_iter().flatten().min();
        }
        self.timers.set(now.mono, id, scheduled, wake_at);
    }

    /// Starts the saves that are due, and returns when the next one will be.
    fn start_due_saves(&mut self, now: Now, out: &mut Vec<Output>) -> Wake {
        let mut next: Wake = None;
        for (key, source) in &mut self.sources {
            source.save_if_due(now, key, self.shard, &mut self.feeds, out);
            next = [next, source.commit_lane.due_at()].into_iter().flatten().min();
        }
        next
    }

    /// Tells the control thread, once, that every feed has ended and no save is left.
    fn report_if_drained(&mut self, out: &mut Vec<Output>) {
        let quiet = || self.sources.values().all(|source| source.commit_lane.is_quiet());
        if self.draining && !self.has_reported_drained && self.feeds.all_ended() && quiet() {
            self.has_reported_drained = true;
            out.push(Output::ToControl(ShardMessage::Drained));
        }
    }
}

/// The times at which the feeds want a turn, earliest first.
#[derive(Default)]
struct FeedTimers(BinaryHeap<Reverse<(Millis, FeedId)>>);

impl FeedTimers {
    /// Schedules a turn for the feed at `wake`, but at least a millisecond from now. Does nothing
    /// if an earlier turn is already scheduled.
    fn set(&mut self, now: Millis, id: FeedId, feed: &mut ScheduledFeed, wake: Wake) {
        let at = wake.unwrap_or(Millis::NEVER).max(Millis(now.0 + 1));
        if at < feed.next_turn_at.unwrap_or(Millis::NEVER) {
            feed.next_turn_at = Some(at);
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
            if let Some(feed) = feeds.scheduled_feed_mut(id) {
                feed.next_turn_at.take_if(|timer| *timer <= at);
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
        let AnyFeed::Routed(feed) = &mut self.feeds.scheduled_feed_mut(id)?.feed else {
            return None;
        };
        Some(feed)
    }

    pub(crate) fn carried_routed(&self, source: &str) -> &[crate::statefile::routed::RoutedState] {
        &self.sources[source].routed_entries_without_feed
    }

    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    pub(crate) fn lane_mut(&mut self, source: &str) -> Option<&mut crate::commit::lane::Lane> {
        self.sources.get_mut(source).map(|source| &mut source.commit_lane)
    }
}
