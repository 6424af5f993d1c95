//! Holds the latest status: the control thread writes it, and requests read it.
//!
//! [`StatusCache::update`] derives an [`Overview`] and swaps it in; a reader clones one `Arc` and
//! renders without a lock. The pure [`Aggregator`] does the derivation, and the status cache adds
//! the lock and clock.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::derive::Aggregator;
use super::member_report::member_report;
use super::overview::{DaemonFacts, DiskWait, Overview, wall_clock};
use crate::status::group::GroupStatus;
use crate::status::member_report::MemberReport;
use crate::status::report::{ShardReport, SourceFinding};
use crate::time::{Millis, Now};

/// The shared handle. Clones refer to the same status cache.
#[derive(Clone, Debug)]
pub struct StatusCache {
    started: Instant,
    state: Arc<Mutex<CacheContent>>,
}

#[derive(Debug)]
struct CacheContent {
    aggregator: Aggregator,
    view: Arc<Overview>,
}

impl StatusCache {
    /// An empty status cache: every source is `Starting`, every shard has [`super::STUCK_AFTER`] to
    /// report. `started` is the zero of the shards' monotonic clock, or else the present.
    pub(crate) fn new(info: DaemonFacts, started: Option<Instant>) -> StatusCache {
        let mut aggregator = Aggregator::new(info);
        let now = Now { mono: Millis(0), wall: wall_clock() };
        let view = Arc::new(aggregator.derive(now, Vec::new(), Vec::new()));
        StatusCache {
            started: started.unwrap_or_else(Instant::now),
            state: Arc::new(Mutex::new(CacheContent { aggregator, view })),
        }
    }

    /// Publishes a new view. `shards` holds the latest snapshot of every shard that has reported,
    /// changed or not, and `findings` holds all current findings.
    pub(crate) fn update(&self, shards: Vec<ShardReport>, findings: Vec<SourceFinding>) {
        let now = self.now();
        let mut state = self.lock();
        let disk_wait = state.view.disk_wait.clone();
        let view = state.aggregator.derive(now, shards, findings);
        state.view = Arc::new(Overview { disk_wait, ..view });
    }

    /// Changes the current view too, because the control thread may be the one that waits.
    pub(crate) fn set_disk_wait(&self, wait: Option<DiskWait>) {
        let mut state = self.lock();
        if state.view.disk_wait != wait {
            Arc::make_mut(&mut state.view).disk_wait = wait;
        }
    }

    /// The next view shows this group.
    pub(crate) fn set_group(&self, group: Arc<GroupStatus>) {
        self.lock().aggregator.set_group(group);
    }

    /// Makes this member's report of the latest view.
    pub(crate) fn reporter(&self) -> Box<dyn Fn() -> Option<(MemberReport, bool)>> {
        let cache = self.clone();
        Box::new(move || member_report(&cache.overview(), cache.now()))
    }

    /// The next view lists the sources of `info`.
    pub(crate) fn reconfigure(&self, info: DaemonFacts) {
        self.lock().aggregator.reconfigure(info);
    }

    /// The latest view.
    pub(crate) fn overview(&self) -> Arc<Overview> {
        self.lock().view.clone()
    }

    /// Reads the clocks against which views are evaluated.
    pub fn now(&self) -> Now {
        let mono = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        Now { mono: Millis(mono), wall: wall_clock() }
    }

    /// Ignores lock poisoning: a view is replaced whole, so a panic cannot leave a partial update.
    fn lock(&self) -> MutexGuard<'_, CacheContent> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{at, info, running, shard};
    use super::*;
    use crate::admin::overview::Overview;

    #[test]
    fn a_shard_that_never_reports_has_a_grace_and_no_more() {
        let cache = StatusCache::new(info(2, &[]), None);
        let view = cache.overview();
        assert!(view.shards.iter().all(|shard| shard.is_live(at(5).mono)));
        assert!(view.shards.iter().all(|shard| !shard.is_live(at(6).mono)));
    }

    #[test]
    fn clones_of_a_board_show_what_any_of_them_published() {
        let cache = StatusCache::new(info(1, &["orders"]), None);
        let before = cache.overview();
        cache.clone().update(vec![shard(0, 1, vec![running("orders", 0, 7)])], Vec::new());
        let messages = |view: &Overview| view.sources.first().map(|source| source.totals.messages);
        assert_eq!(messages(&cache.overview()), Some(7));
        assert_eq!(messages(&before), Some(0), "a view once taken does not change");
    }
}
