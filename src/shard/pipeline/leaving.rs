//! Decides when the feeds and sources that are being removed from a shard can be dropped.
//!
//! A source that is removed drains as it does when the daemon stops: its feeds finish their sends
//! and save. If that is not done by the deadline, its connections are closed and a failed save is
//! not retried. The outcome of a send in flight is then unknown, and the next start recovers from
//! that as it does after a crash.
//!
//! A save in flight is always awaited, because it could otherwise overwrite a file that the source
//! writes after it has been added again (I4).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::conns::Conns;
use super::feeds::{Feeds, ScheduledFeed};
use super::source::ShardSource;
use crate::batch::{FeedId, SourceKey};
use crate::shard::event::{Output, Wake};
use crate::shard::message::ShardMessage;
use crate::time::Millis;

type SourcesByKey = BTreeMap<SourceKey, ShardSource>;

/// Reports that the pipeline has dropped a source, which will write no further state file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RemovedSource {
    pub source: SourceKey,
    pub feeds: Vec<FeedId>,
    /// Whether the source finished its sends and its last save before the deadline.
    pub was_drained_in_time: bool,
}

/// The feeds and sources that are being removed.
#[derive(Default)]
pub(crate) struct PendingRemovals {
    /// The feeds that are draining. Once a feed has stopped, the value is the generation of the
    /// save that it waits for.
    awaited_save_by_feed: BTreeMap<FeedId, Option<u64>>,
    sources: BTreeMap<SourceKey, SourceRemoval>,
    /// The feeds that are removed while their source stays.
    feeds_removed_singly: BTreeSet<FeedId>,
    /// The numbers of successful and of failed saves of removed sources, so that the shard's
    /// counters never go down.
    pub saves_ok_and_failed: (u64, u64),
}

/// The removal of one source.
struct SourceRemoval {
    deadline: Millis,
    is_overdue: bool,
    feeds: Vec<FeedId>,
}

impl SourceRemoval {
    /// Whether to give up saving: the latest save has failed, no other is in flight, and the
    /// deadline has passed.
    fn should_give_up_saving(&self, source: &ShardSource) -> bool {
        self.is_overdue && source.commit_lane.failing() && source.commit_lane.due_at().is_some()
    }
}

impl PendingRemovals {
    pub fn add_feed(&mut self, id: FeedId) {
        self.awaited_save_by_feed.insert(id, None);
        self.feeds_removed_singly.insert(id);
    }

    pub fn add_source(&mut self, key: SourceKey, deadline: Millis) {
        self.sources.insert(key, SourceRemoval { deadline, is_overdue: false, feeds: Vec::new() });
    }

    pub fn contains(&self, id: FeedId) -> bool {
        self.awaited_save_by_feed.contains_key(&id)
    }

    /// Tells the control thread that a feed is gone, unless it was removed together with its
    /// source.
    pub(super) fn report_feed_dropped(&mut self, id: FeedId, out: &mut Vec<Output>) {
        out.extend(
            self.feeds_removed_singly.take(&id).map(ShardMessage::Released).map(Output::ToControl),
        );
    }

    /// Starts to drain the feeds of the sources that are being removed. Closes a source's
    /// connections once its deadline has passed.
    pub(super) fn drain_removed_sources(
        &mut self,
        now: Millis,
        sources: &mut SourcesByKey,
        conns: &mut Conns,
        ready: &mut VecDeque<FeedId>,
        out: &mut Vec<Output>,
    ) {
        for (key, removal) in &mut self.sources {
            let Some(source) = sources.get_mut(key) else { continue };
            source.commit_lane.set_interval(Duration::ZERO);
            for &id in &source.feeds {
                if self.awaited_save_by_feed.insert(id, None).is_none() {
                    removal.feeds.push(id);
                    ready.push_back(id);
                }
            }
            removal.is_overdue |= now >= removal.deadline;
            if removal.is_overdue {
                conns.close_source(key, out);
            }
        }
    }

    /// Returns a feed that can be dropped: it has stopped, and none of its requests is in flight.
    /// If its source stays, its final position must also be on disk.
    pub(super) fn next_droppable_feed(
        &mut self,
        feeds: &mut Feeds,
        sources: &mut SourcesByKey,
        conns: &Conns,
    ) -> Option<FeedId> {
        let id = self.awaited_save_by_feed.iter_mut().find_map(|(&id, generation)| {
            let ScheduledFeed { feed, source: key, .. } = feeds.scheduled_feed_mut(id)?;
            let source = sources.get_mut(key)?;
            let removal = self.sources.get(key);
            let is_over = feed.can_be_dropped()
                || removal.is_some_and(|removal| removal.should_give_up_saving(source));
            if !is_over || conns.has_request_of(id) {
                return None;
            }
            let lane = &mut source.commit_lane;
            let is_saved = removal.is_some() || {
                let generation = *generation.get_or_insert_with(|| lane.barrier());
                lane.reached(generation)
            };
            is_saved.then_some(id)
        })?;
        self.awaited_save_by_feed.remove(&id);
        Some(id)
    }

    /// Drops the sources that have no feed, save or connection left. Returns the next deadline.
    pub(super) fn drop_finished_sources(
        &mut self,
        sources: &mut SourcesByKey,
        conns: &mut Conns,
        paused: &mut BTreeSet<SourceKey>,
        out: &mut Vec<Output>,
    ) -> Wake {
        if self.sources.is_empty() {
            return None;
        }
        let is_over = |key: &SourceKey, removal: &mut SourceRemoval| {
            let Some(source) = sources.get(key) else { return true };
            let is_saved = source.commit_lane.is_quiet() || removal.should_give_up_saving(source);
            source.feeds.is_empty() && conns.close_source(key, out) && is_saved
        };
        let over: Vec<_> = self.sources.extract_if(.., is_over).collect();
        for (key, SourceRemoval { is_overdue, feeds, .. }) in over {
            let (saves, failures) =
                sources.remove(&key).map_or((0, 0), |source| source.commit_lane.totals());
            self.saves_ok_and_failed =
                (self.saves_ok_and_failed.0 + saves, self.saves_ok_and_failed.1 + failures);
            conns.forget_source(&key);
            // If the source is added again, the control thread says again whether it is paused.
            paused.remove(&key);
            out.push(Output::Removed(RemovedSource {
                source: key,
                feeds,
                was_drained_in_time: !is_overdue,
            }));
        }
        self.sources
            .values()
            .filter(|removal| !removal.is_overdue)
            .map(|removal| removal.deadline)
            .min()
    }
}

#[cfg(test)]
mod tests;
