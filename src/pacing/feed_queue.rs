//! The order in which feeds get room in a window.

use std::collections::{BTreeSet, VecDeque};

use super::{MIN_REQUEST_BYTES, is_bulk};
use crate::batch::FeedId;

/// The feeds that wait for room in the window. Small requests go first until they add up to
/// [`MIN_REQUEST_BYTES`], and then one feed that copies a backlog has its turn. New messages
/// therefore do not wait for every backlog, and neither kind can starve the other.
#[derive(Debug, Default)]
pub(super) struct FeedQueue {
    /// Each feed with the bytes that it wants.
    with_small_request: VecDeque<(FeedId, u64)>,
    with_bulk_request: VecDeque<FeedId>,
    queued_feeds: BTreeSet<FeedId>,
    /// The bytes of the small requests that were served since the latest bulk request.
    small_bytes_served: u64,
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
        if !self.queued_feeds.insert(feed) {
            return;
        }
        match is_bulk(wanted_bytes) {
            true => self.with_bulk_request.push_back(feed),
            false => self.with_small_request.push_back((feed, wanted_bytes)),
        }
    }

    pub fn pop(&mut self) -> Option<FeedId> {
        let is_bulk_due =
            self.small_bytes_served >= MIN_REQUEST_BYTES && !self.with_bulk_request.is_empty();
        let feed = match self.with_small_request.pop_front_if(|_| !is_bulk_due) {
            Some((feed, bytes)) => {
                // Small requests that had no competitor must not put the next one behind a backlog.
                self.small_bytes_served +=
                    if self.with_bulk_request.is_empty() { 0 } else { bytes.max(1) };
                feed
            }
            None => {
                self.small_bytes_served = 0;
                self.with_bulk_request.pop_front()?
            }
        };
        self.queued_feeds.remove(&feed);
        Some(feed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_requests_that_always_return_starve_neither_each_other_nor_a_backlog() {
        let mut queue = FeedQueue::default();
        let wanted = |feed: FeedId| if feed.0 == 0 { 1_000_000 } else { 4_096 };
        (0..4).map(FeedId).for_each(|feed| queue.push(feed, wanted(feed)));
        let turns =
            std::iter::from_fn(|| queue.pop().inspect(|feed| queue.push(*feed, wanted(*feed))));
        assert_eq!(
            turns.take(10).map(|feed| feed.0).collect::<Vec<_>>(),
            [1, 2, 3, 1, 0, 2, 3, 1, 2, 0]
        );
    }
}
