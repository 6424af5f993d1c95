//! The order in which feeds get room in a window.

use std::collections::{BTreeSet, VecDeque};

use super::is_bulk;
use crate::batch::FeedId;

/// The feeds that wait for room in the window. Feeds with a small request alternate with feeds that
/// copy a backlog, so a new message does not wait for every backlog, and neither kind can starve
/// the other.
#[derive(Debug, Default)]
pub(super) struct FeedQueue {
    with_small_request: VecDeque<FeedId>,
    with_bulk_request: VecDeque<FeedId>,
    queued_feeds: BTreeSet<FeedId>,
    /// Whether the feed that was served last had a small request.
    was_last_served_small: bool,
}

impl FeedQueue {
    pub fn len(&self) -> usize {
        self.queued_feeds.len()
    }

    pub fn is_empty(&self) -> bool {
        self.queued_feeds.is_empty()
    }

    pub fn contains(&self, feed: FeedId) -> bool {
        self.queued_feeds.contains(&feed)
    }

    pub fn push(&mut self, feed: FeedId, wanted_bytes: u64) {
        let line = if is_bulk(wanted_bytes) {
            &mut self.with_bulk_request
        } else {
            &mut self.with_small_request
        };
        if self.queued_feeds.insert(feed) {
            line.push_back(feed);
        }
    }

    pub fn pop(&mut self) -> Option<FeedId> {
        self.was_last_served_small = !self.with_small_request.is_empty()
            && (!self.was_last_served_small || self.with_bulk_request.is_empty());
        let line = if self.was_last_served_small {
            &mut self.with_small_request
        } else {
            &mut self.with_bulk_request
        };
        line.pop_front().inspect(|feed| _ = self.queued_feeds.remove(feed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_requests_that_always_return_starve_neither_each_other_nor_a_backlog() {
        let mut queue = FeedQueue::default();
        let wanted = |feed: FeedId| if feed.0 == 0 { 1_000_000 } else { 100 };
        (0..4).map(FeedId).for_each(|feed| queue.push(feed, wanted(feed)));
        let turns =
            std::iter::from_fn(|| queue.pop().inspect(|feed| queue.push(*feed, wanted(*feed))));
        assert_eq!(turns.take(6).map(|feed| feed.0).collect::<Vec<_>>(), [1, 0, 2, 0, 3, 0]);
    }
}
