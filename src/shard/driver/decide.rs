//! What the loop of a shard calls, so that a test double can stand in for the pipeline.

use std::collections::BTreeSet;

use crate::batch::{FeedId, SourceKey};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::shard::admin_command::SnapshotOrder;
use crate::shard::event::{Command, ConnId, Event, Wake};
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::pipeline::Pipeline;
use crate::shard::pipeline::leaving::Removed;
use crate::shard::routed::RoutedSpec;
use crate::shard::snapshot::{CaptureSnapshot, FeedMaps, FeedSnapshot, LagTimes, RoutedSnapshot};
use crate::shard::wait::{ConnEvent, WaitCommand};
use crate::time::{Millis, Now};

/// The decision logic of a shard: the pipeline, or a test double.
#[expect(private_interfaces, reason = "only the pipeline overrides the hidden methods")]
pub trait Decide {
    /// See [`Pipeline::step`].
    fn step(&mut self, now: Now, events: &mut Vec<Event>, out: &mut Vec<Command>) -> Wake;
    /// Every feed as status shows it.
    fn snapshot(&self, now: Now) -> Vec<FeedSnapshot>;
    /// Bytes reserved or buffered, and the bound.
    fn buffered(&self) -> (u64, u64);
    /// State saves that succeeded and failed.
    fn saves(&self) -> (u64, u64);
    /// Every Postgres capture as status shows it.
    fn captures(&self, _now: Now) -> Vec<CaptureSnapshot> {
        Vec::new()
    }
    /// Every routed source as status shows it.
    #[doc(hidden)]
    fn routed(&self, now: Now) -> Vec<RoutedSnapshot> {
        self.captures(now).into_iter().map(RoutedSnapshot::from).collect()
    }
    /// The offset map of each mirror feed.
    #[doc(hidden)]
    fn offset_maps(&self) -> FeedMaps {
        FeedMaps::new()
    }
    /// The time up to which the lag of each source counts everything upstream.
    #[doc(hidden)]
    fn lag_times(&self, _now: Now) -> LagTimes {
        LagTimes::default()
    }
    /// See [`Pipeline::add_routed`].
    #[doc(hidden)]
    fn add_routed(&mut self, _now: Now, _spec: RoutedSpec) {}
    /// See [`Pipeline::remove_source`].
    #[doc(hidden)]
    fn remove_source(&mut self, _: SourceKey, _: Millis) {}
    /// See [`Pipeline::take_removed`].
    #[doc(hidden)]
    fn take_removed(&mut self) -> Vec<Removed> {
        Vec::new()
    }
    /// See [`Pipeline::remove_feed`].
    #[doc(hidden)]
    fn remove_feed(&mut self, _: FeedId) {}
    /// The feeds of [`Pipeline::remove_feed`] that the last step has dropped.
    #[doc(hidden)]
    fn take_released(&mut self) -> Vec<FeedId> {
        Vec::new()
    }
    /// Closes the connections of these sources to Iggy, and keeps them closed until the next call.
    #[doc(hidden)]
    fn fence(&mut self, _: BTreeSet<SourceKey>, _: &mut Vec<Command>) {}
    /// See [`Pipeline::handle_worker`].
    #[doc(hidden)]
    fn handle_worker(&mut self, _: Now, _: FeedId, _: WorkerEvent, _: &mut Vec<Command>) {}
    /// See [`Pipeline::handle_mirror`].
    #[doc(hidden)]
    fn handle_mirror(&mut self, _: FeedId, _: MirrorEvent) {}
    /// Takes an operator's request for a table's snapshot before a step.
    #[doc(hidden)]
    fn handle_snapshot(&mut self, _: Now, _: SnapshotOrder, _: &mut Vec<Command>) {}
    /// See [`Pipeline::handle_conn`].
    #[doc(hidden)]
    fn handle_conn(&mut self, _: Now, _: ConnEvent) {}
    /// See [`Pipeline::take_wait_commands`].
    #[doc(hidden)]
    fn take_wait_commands(&mut self) -> Vec<(ConnId, WaitCommand)> {
        Vec::new()
    }
    /// See [`Pipeline::take_worker_requests`].
    #[doc(hidden)]
    fn take_worker_requests(&mut self) -> Vec<(FeedId, WorkerRequest)> {
        Vec::new()
    }
}

#[expect(private_interfaces, reason = "see the trait")]
impl Decide for Pipeline {
    fn step(&mut self, now: Now, events: &mut Vec<Event>, out: &mut Vec<Command>) -> Wake {
        Pipeline::step(self, now, events, out)
    }
    fn snapshot(&self, now: Now) -> Vec<FeedSnapshot> {
        Pipeline::snapshot(self, now)
    }
    fn buffered(&self) -> (u64, u64) {
        Pipeline::buffered(self)
    }
    fn saves(&self) -> (u64, u64) {
        Pipeline::saves(self)
    }
    fn captures(&self, now: Now) -> Vec<CaptureSnapshot> {
        Pipeline::captures(self, now)
    }
    fn routed(&self, now: Now) -> Vec<RoutedSnapshot> {
        Pipeline::routed(self, now)
    }
    fn offset_maps(&self) -> FeedMaps {
        self.feeds.offset_maps()
    }
    fn lag_times(&self, now: Now) -> LagTimes {
        self.feeds.lag_times(now)
    }
    fn add_routed(&mut self, now: Now, spec: RoutedSpec) {
        Pipeline::add_routed(self, now, spec);
    }
    fn remove_source(&mut self, source: SourceKey, deadline: Millis) {
        Pipeline::remove_source(self, source, deadline);
    }
    fn take_removed(&mut self) -> Vec<Removed> {
        Pipeline::take_removed(self)
    }
    fn remove_feed(&mut self, id: FeedId) {
        Pipeline::remove_feed(self, id);
    }
    fn take_released(&mut self) -> Vec<FeedId> {
        std::mem::take(&mut self.leaving.released)
    }
    fn fence(&mut self, sources: BTreeSet<SourceKey>, out: &mut Vec<Command>) {
        self.conns.fence(sources, out);
    }
    fn handle_worker(&mut self, now: Now, id: FeedId, event: WorkerEvent, out: &mut Vec<Command>) {
        Pipeline::handle_worker(self, now, id, event, out);
    }
    fn handle_mirror(&mut self, id: FeedId, event: MirrorEvent) {
        Pipeline::handle_mirror(self, id, event);
    }
    fn handle_snapshot(&mut self, now: Now, order: SnapshotOrder, out: &mut Vec<Command>) {
        self.with_routed(now, order.feed, out, |feed, ctx| feed.handle_snapshot(ctx, order));
    }
    fn handle_conn(&mut self, now: Now, event: ConnEvent) {
        Pipeline::handle_conn(self, now, event);
    }
    fn take_wait_commands(&mut self) -> Vec<(ConnId, WaitCommand)> {
        Pipeline::take_wait_commands(self)
    }
    fn take_worker_requests(&mut self) -> Vec<(FeedId, WorkerRequest)> {
        Pipeline::take_worker_requests(self)
    }
}
