//! Knows up to which time every partition of a mirror's topics has a feed. The messages of a
//! partition without one are in no lag, so this time limits what status can promise.
//!
//! The provisioner looks for new partitions only every `discovery_interval`. In between, the
//! watcher shows that no topic has changed its number of partitions.

use std::time::Duration;

use crate::time::Millis;

#[derive(Debug, Default)]
pub(crate) struct PartitionSearch {
    /// When the provisioner's latest lookups began whose partitions status shows.
    found_at: Option<Millis>,
    /// When the watcher last saw a partition that has no feed.
    unfound_at: Option<Millis>,
    /// The latest time at which the watcher has seen no partition that was not found.
    watched_at: Option<Millis>,
}

impl PartitionSearch {
    pub fn handle_found(&mut self, at: Option<Millis>) {
        self.found_at = at.or(self.found_at);
    }

    pub fn handle_unfound(&mut self, now: Millis) {
        self.unfound_at = Some(now);
    }

    /// Records that the watcher has reported every change that is older than `age`.
    pub fn handle_watched(&mut self, now: Millis, age: Duration) {
        if self.found_at > self.unfound_at {
            self.watched_at = self.watched_at.max(Some(now.before(age)));
        }
    }

    pub fn found_at(&self) -> Option<Millis> {
        self.found_at
    }

    /// Every partition that existed at this time has a feed.
    pub fn complete_at(&self) -> Option<Millis> {
        self.found_at.max(self.watched_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watcher_counts_only_while_the_provisioner_knows_its_partitions() {
        let mut search = PartitionSearch::default();
        search.handle_found(Some(Millis(1_000)));
        search.handle_watched(Millis(2_100), Duration::from_millis(100));
        search.handle_unfound(Millis(2_200));
        search.handle_watched(Millis(9_000), Duration::ZERO);
        assert_eq!(search.complete_at(), Some(Millis(2_000)));

        search.handle_found(Some(Millis(9_500)));
        search.handle_watched(Millis(10_000), Duration::ZERO);
        assert_eq!(search.complete_at(), Some(Millis(10_000)));
    }
}
