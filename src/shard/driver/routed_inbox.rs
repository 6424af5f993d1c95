//! The commands since the shard's last turn that the released `Event` cannot carry: new routed
//! feeds, the events of their workers, requests for snapshots, a few events for mirror feeds, and
//! the changes of a reload or of the group.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::fence::Fence;
use super::shard::Decide;
use crate::batch::{FeedId, SourceKey};
use crate::config::ClusterPlan;
use crate::ingest::worker_io::WorkerEvent;
use crate::shard::admin_command::SnapshotOrder;
use crate::shard::event::Command;
use crate::shard::mailbox::{SharedSave, WorkerHandle};
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::routed::RoutedSpec;
use crate::statefile::store::SaveError;
use crate::time::Now;

#[derive(Default)]
pub(super) struct RoutedInbox {
    pub mirror: Vec<(FeedId, MirrorEvent)>,
    pub snapshots: Vec<SnapshotOrder>,
    pub removals: Vec<(SourceKey, Duration)>,
    pub clusters: Vec<(Arc<str>, Option<Arc<ClusterPlan>>)>,
    pub releases: Vec<FeedId>,
    pub shared: Vec<(SharedSave, Result<(), SaveError>)>,
    pub fence: Fence,
    added: Vec<RoutedSpec>,
    /// Feeds are added in the order of their ids.
    last_added: Option<FeedId>,
    events: Vec<(FeedId, WorkerEvent)>,
    /// A worker starts before its feed is added, so its first events may have to wait.
    early: Vec<(FeedId, WorkerEvent)>,
    workers: HashMap<FeedId, WorkerHandle>,
}

impl RoutedInbox {
    pub fn add(&mut self, spec: RoutedSpec, worker: Option<WorkerHandle>) {
        self.workers.extend(worker.map(|worker| (spec.id, worker)));
        self.events.extend(self.early.extract_if(.., |(feed, _)| *feed == spec.id));
        self.last_added = Some(spec.id);
        self.added.push(spec);
    }

    pub fn push(&mut self, feed: FeedId, event: WorkerEvent) {
        match self.workers.contains_key(&feed) {
            true => self.events.push((feed, event)),
            // The feed has been removed.
            false if Some(feed) <= self.last_added => {}
            false => self.early.push((feed, event)),
        }
    }

    /// Ends the workers of removed feeds.
    pub fn remove_workers(&mut self, feeds: &[FeedId]) {
        self.workers.retain(|feed, _| !feeds.contains(feed));
    }

    pub fn adds_or_removes(&self) -> bool {
        !self.added.is_empty() || self.removes()
    }

    pub fn removes(&self) -> bool {
        !self.removals.is_empty() || !self.releases.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        !self.adds_or_removes()
            && self.events.is_empty()
            && self.mirror.is_empty()
            && self.snapshots.is_empty()
            && self.shared.is_empty()
            && !self.fence.is_renewed()
    }

    /// Hands everything that has arrived to the decisions, before their step.
    pub fn deliver(&mut self, now: Now, decide: &mut impl Decide, out: &mut Vec<Command>) {
        self.mirror.drain(..).for_each(|(feed, event)| decide.handle_mirror(feed, event));
        self.added.drain(..).for_each(|spec| decide.add_routed(now, spec));
        self.snapshots.drain(..).for_each(|order| decide.handle_snapshot(now, order, out));
        self.releases.drain(..).for_each(|feed| decide.remove_feed(feed));
        for (source, timeout) in self.removals.drain(..) {
            decide.remove_source(source, now.mono + timeout);
        }
        for (feed, event) in self.events.drain(..) {
            decide.handle_worker(now, feed, event, out);
        }
    }

    /// Passes the requests of the last step to the workers.
    pub fn flush(&self, decide: &mut impl Decide) {
        for (feed, request) in decide.take_worker_requests() {
            self.workers.get(&feed).expect("only a source with a worker sends to one")(request);
        }
    }
}
