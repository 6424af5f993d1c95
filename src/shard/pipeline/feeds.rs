//! The table of a shard's feeds. [`AnyFeed`] lets the scheduler treat mirror feeds and routed feeds
//! alike.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use super::clusters::KnownClusters;
use super::context::Ctx;
use super::gap_reporter::GapReporter;
use crate::batch::{FeedId, SourceKey};
use crate::iggy_client::event::ConnId;
use crate::ingest::worker_io::WorkerEvent;
use crate::net::error::ConnFailure;
use crate::shard::event::Output;
use crate::shard::message::ShardMessage;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::mirror::feed::Feed;
use crate::shard::mirror::report::FeedReporter;
use crate::shard::routed::RoutedFeed;
use crate::statefile::FeedState;
use crate::statefile::routed::RoutedState;
use crate::status::losses::LedgerChange;
use crate::status::report::LagTimes;
use crate::time::{Millis, Now};

/// A mirror feed or a routed feed.
pub(crate) enum AnyFeed {
    Mirror(Box<Feed>),
    Routed(Box<RoutedFeed>),
}

impl AnyFeed {
    pub fn turn(&mut self, ctx: &mut Ctx<'_>) {
        match self {
            AnyFeed::Mirror(feed) => feed.turn(ctx),
            AnyFeed::Routed(feed) => feed.turn(ctx),
        }
    }

    pub fn is_ended(&self) -> bool {
        match self {
            AnyFeed::Mirror(feed) => feed.is_ended(),
            AnyFeed::Routed(feed) => feed.is_ended(),
        }
    }

    /// Whether the feed has ended and can be dropped after [`AnyFeed::release_resources`].
    pub fn can_be_dropped(&self) -> bool {
        match self {
            AnyFeed::Mirror(feed) => feed.has_ended_and_freed_memory(),
            AnyFeed::Routed(feed) => feed.is_ended(),
        }
    }

    /// Releases what an ended feed still holds.
    pub fn release_resources(&mut self, ctx: &mut Ctx<'_>) {
        match self {
            AnyFeed::Mirror(feed) => feed.release_resources(ctx),
            AnyFeed::Routed(feed) => feed.release_resources(ctx),
        }
    }

    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, cause: &ConnFailure) {
        match self {
            AnyFeed::Mirror(feed) => feed.handle_conn_down(ctx, conn, cause),
            AnyFeed::Routed(feed) => feed.handle_conn_down(ctx, conn, cause),
        }
    }

    pub fn handle_oversize_permit(&mut self, ctx: &mut Ctx<'_>) {
        match self {
            AnyFeed::Mirror(feed) => feed.handle_oversize_permit(ctx),
            AnyFeed::Routed(feed) => feed.handle_oversize_permit(ctx),
        }
    }

    pub fn handle_restart(&mut self, ctx: &mut Ctx<'_>) {
        match self {
            AnyFeed::Mirror(feed) => feed.handle_restart(ctx),
            AnyFeed::Routed(feed) => feed.handle_restart(ctx),
        }
    }

    /// Tells the feed that a save starts. Returns the position that the save will make durable, if
    /// the feed has a position yet.
    pub fn begin_save(&mut self, now: Millis) -> Option<u64> {
        match self {
            AnyFeed::Mirror(feed) => feed.entry().map(|entry| entry.position),
            AnyFeed::Routed(feed) => feed.begin_save(now),
        }
    }

    /// Adds the feed's entry to a state file, if the feed has a position yet.
    pub fn append_state_entry(
        &mut self,
        mirrors: &mut Vec<FeedState>,
        routed: &mut Vec<RoutedState>,
    ) {
        match self {
            AnyFeed::Mirror(feed) => mirrors.extend(feed.entry().cloned()),
            AnyFeed::Routed(feed) => {
                let own_entry = feed.state_file_entry();
                let tails_entry = own_entry.as_ref().and_then(|entry| feed.tails_entry(entry));
                routed.extend(own_entry);
                routed.extend(feed.begin_offsets_save());
                routed.extend(tails_entry);
            }
        }
    }

    /// Tells the feed that a save is on disk. `position` is what [`AnyFeed::begin_save`] returned
    /// for that save.
    pub fn handle_saved(&mut self, ctx: &mut Ctx<'_>, position: u64) {
        match self {
            AnyFeed::Mirror(feed) => feed.handle_saved(position),
            AnyFeed::Routed(feed) => feed.handle_saved(ctx),
        }
    }
}

/// A feed with the scheduler's state for it.
pub(super) struct ScheduledFeed {
    pub feed: AnyFeed,
    pub source: SourceKey,
    /// The earliest timer that is queued for the feed.
    pub next_turn_at: Option<Millis>,
    /// Whether the feed was told to drain at its latest turn. An event that the feed handles before
    /// its next turn sees this value, not a newer one.
    pub draining: bool,
    /// Whether the feed's source was paused at its latest turn. An event that the feed handles
    /// before its next turn sees this value, not a newer one.
    pub paused: bool,
    gap_reporter: GapReporter,
}

impl ScheduledFeed {
    /// Reports what the feed has lost during a call. The report precedes the save of any position
    /// that the call has changed.
    pub fn report_losses(&mut self, now: Now, out: &mut Vec<Output>) {
        let report = |change| Output::ToControl(ShardMessage::Loss(self.source.clone(), change));
        match &mut self.feed {
            AnyFeed::Mirror(feed) => {
                self.gap_reporter.leave_out(feed.take_reported_gap_messages());
                let mut change =
                    feed.entry().and_then(|it| self.gap_reporter.poll_change(it, now.wall));
                if let Some(LedgerChange::Record(loss)) = &mut change
                    && let Some(cause) = feed.take_gap_cause()
                {
                    loss.last_cause = format!("{}, because {cause}", loss.last_cause);
                }
                let others = feed.take_unreported_losses().into_iter().map(LedgerChange::Record);
                out.extend(change.into_iter().chain(others).map(Box::new).map(report));
            }
            AnyFeed::Routed(feed) => {
                let changes = feed.take_new_losses().into_iter().map(LedgerChange::Record);
                out.extend(changes.map(Box::new).map(report));
            }
        }
    }
}

/// All feeds of a shard, by id.
#[derive(Default)]
pub(crate) struct Feeds {
    by_id: BTreeMap<FeedId, ScheduledFeed>,
    /// The ids of the routed feeds. They all get a turn whenever memory is freed, which happens at
    /// every ack, so finding them must not require a scan of `all`.
    routed: BTreeSet<FeedId>,
    /// Events that arrived before their mirror feed was added. Only the first of each variant is
    /// kept.
    early_mirror_events: BTreeMap<FeedId, Vec<MirrorEvent>>,
    /// The highest id of a routed feed so far. They are added in the order of their ids, so a
    /// higher id belongs to a feed that is yet to come.
    pub(super) highest_routed_id: Option<FeedId>,
    /// Events of worker threads that arrived before their feed was added. The list is bounded,
    /// because each worker limits its unanswered events.
    pub(super) early_worker_events: Vec<(FeedId, WorkerEvent)>,
}

impl Feeds {
    pub(super) fn insert(&mut self, id: FeedId, source: SourceKey, feed: AnyFeed) {
        if matches!(feed, AnyFeed::Routed(_)) {
            self.routed.insert(id);
            self.highest_routed_id = self.highest_routed_id.max(Some(id));
        }
        let gap_reporter = match &feed {
            AnyFeed::Mirror(feed) => feed.entry().map(GapReporter::new).unwrap_or_default(),
            AnyFeed::Routed(_) => GapReporter::default(),
        };
        let next_turn_at = None;
        let draining = false;
        let paused = false;
        let scheduled =
            ScheduledFeed { feed, source, next_turn_at, draining, paused, gap_reporter };
        self.by_id.insert(id, scheduled);
        for event in self.early_mirror_events.remove(&id).unwrap_or_default() {
            self.handle_mirror_event(id, event);
        }
    }

    pub(super) fn handle_mirror_event(&mut self, id: FeedId, event: MirrorEvent) {
        if let Some(feed) = self.mirror_mut(id) {
            return feed.handle_event(event);
        }
        let early_mirror_events = self.early_mirror_events.entry(id).or_default();
        let is_repeated = |earlier: &MirrorEvent| match event {
            MirrorEvent::Renamed(_) => *earlier == event,
            _ => discriminant(earlier) == discriminant(&event),
        };
        if !early_mirror_events.iter().any(is_repeated) {
            early_mirror_events.push(event);
        }
    }

    pub(super) fn remove(&mut self, id: FeedId) -> Option<ScheduledFeed> {
        self.routed.remove(&id);
        self.by_id.remove(&id)
    }

    pub(super) fn scheduled_feed_mut(&mut self, id: FeedId) -> Option<&mut ScheduledFeed> {
        self.by_id.get_mut(&id)
    }

    pub fn get(&self, id: FeedId) -> Option<&AnyFeed> {
        self.by_id.get(&id).map(|scheduled| &scheduled.feed)
    }

    /// The ids of all feeds: first the mirror feeds, then the routed ones.
    pub fn ids(&self) -> impl Iterator<Item = FeedId> {
        self.by_id.keys().copied().filter(|id| !self.routed.contains(id)).chain(self.routed_ids())
    }

    pub fn routed_ids(&self) -> impl Iterator<Item = FeedId> {
        self.routed.iter().copied()
    }

    /// The reports of the mirror feeds that status shows.
    pub fn reports(&self) -> impl Iterator<Item = FeedReporter<'_>> {
        self.mirrors().filter(|feed| !feed.is_retired()).map(Feed::reporter)
    }

    pub fn lag_times(&self, now: Now, clusters: &KnownClusters) -> LagTimes {
        let routed = self
            .routed_ids()
            .filter_map(|id| self.routed(id))
            .map(RoutedFeed::source_key_and_lag_time);
        let mut times = LagTimes::default();
        let mirrors = self.reports().map(|feed| feed.source_and_lag_confirmed_at(clusters));
        for (source, at) in mirrors.chain(routed) {
            times.add(source.clone(), at.map(|at| now.wall_time_of(at).0));
        }
        times
    }

    pub fn all_ended(&self) -> bool {
        self.by_id.values().all(|scheduled| scheduled.feed.is_ended())
    }

    /// Whether a routed feed of this source is finishing its batches before it stops.
    pub fn is_finishing_batches(&self, source: &SourceKey) -> bool {
        let mut routed = self.routed.iter().filter_map(|id| self.by_id.get(id));
        routed.any(|scheduled| match &scheduled.feed {
            AnyFeed::Routed(feed) => scheduled.source == *source && feed.is_finishing_batches(),
            AnyFeed::Mirror(_) => false,
        })
    }

    pub fn has_mirrors(&self) -> bool {
        self.by_id.len() > self.routed.len()
    }

    pub fn mirrors(&self) -> impl Iterator<Item = &Feed> {
        self.by_id.values().filter_map(|scheduled| match &scheduled.feed {
            AnyFeed::Mirror(feed) => Some(&**feed),
            AnyFeed::Routed(_) => None,
        })
    }

    pub fn mirrors_mut(&mut self) -> impl Iterator<Item = &mut Feed> {
        self.by_id.values_mut().filter_map(|scheduled| match &mut scheduled.feed {
            AnyFeed::Mirror(feed) => Some(&mut **feed),
            AnyFeed::Routed(_) => None,
        })
    }

    pub fn mirror(&self, id: FeedId) -> Option<&Feed> {
        let AnyFeed::Mirror(feed) = self.get(id)? else { return None };
        Some(feed)
    }

    pub fn mirror_mut(&mut self, id: FeedId) -> Option<&mut Feed> {
        let AnyFeed::Mirror(feed) = &mut self.scheduled_feed_mut(id)?.feed else { return None };
        Some(feed)
    }

    pub fn routed(&self, id: FeedId) -> Option<&RoutedFeed> {
        let AnyFeed::Routed(feed) = self.get(id)? else { return None };
        Some(feed)
    }
}
