//! The queue of the feeds, mirror and routed, that could not reserve memory for their next read.
//!
//! Each waiting feed has a *claim*: the bytes that it needs. A feed outside the queue must leave
//! room for all claims, and a feed in the queue must leave room for the first one. Freed memory
//! therefore accumulates for the feed that has waited longest, while a small read that fits beside
//! that claim can still proceed. A feed keeps its place only if it renews its claim in every turn.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use crate::batch::FeedId;
use crate::shard::event::Wake;
use crate::time::Millis;

/// How often every waiting feed gets a turn. When memory is freed, only the first few feeds in the
/// queue retry, although a later one may need less than they do.
const RETRY_ALL_WAITERS_INTERVAL: Duration = Duration::from_millis(50);

/// When memory is freed, the waiting feeds retry their reservations in order, until this many have
/// failed.
const MAX_WAITERS_TRIED_IN_VAIN: usize = 8;

/// The bytes that a feed waits for, split into those from its own share and those from the common
/// pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MemoryClaim {
    pub bytes_from_own_share: u64,
    pub bytes_from_pool: u64,
}

#[derive(Debug, Default)]
pub(super) struct FairMemoryQueue {
    /// The waiting feeds and the bytes that each needs, keyed by a number that gives their order in
    /// the queue.
    claims: BTreeMap<u64, (FeedId, MemoryClaim)>,
    queue_number_by_feed: HashMap<FeedId, u64>,
    last_queue_number: u64,
    total_claimed: MemoryClaim,
    current_turn: CurrentTurn,
    /// Memory has been freed, and the waiting feeds have not retried their reservations since.
    has_freed_memory: bool,
    /// While the waiting feeds retry after memory was freed: the place in the queue of the latest
    /// feed that has retried, and how many feeds could not use the memory.
    waiter_retry_progress: Option<(u64, usize)>,
    retry_all_waiters_at: Wake,
}

/// What the queue records about the feed whose turn it is.
#[derive(Debug, Default)]
struct CurrentTurn {
    claimed_by_earlier_feeds: MemoryClaim,
    claim: Option<MemoryClaim>,
    has_obtained_memory: bool,
}

impl FairMemoryQueue {
    pub fn is_empty(&self) -> bool {
        self.claims.is_empty()
    }

    pub fn handle_memory_freed(&mut self) {
        self.has_freed_memory = true;
    }

    /// The next feed that gets a turn because memory was freed.
    #[inline]
    pub fn next_waiter_to_retry(&mut self) -> Option<FeedId> {
        let (after, refusals) = match self.waiter_retry_progress.take() {
            Some((position, before)) => {
                (position, before + usize::from(self.claims.contains_key(&position)))
            }
            None if !self.is_empty() && std::mem::take(&mut self.has_freed_memory) => (0, 0),
            None => return None,
        };
        let next =
            self.claims.range(after + 1..).next().filter(|_| refusals < MAX_WAITERS_TRIED_IN_VAIN);
        let (position, (feed, _)) = next?;
        self.waiter_retry_progress = Some((*position, refusals));
        Some(*feed)
    }

    #[inline]
    pub fn begin_turn(&mut self, feed: FeedId) {
        if !self.is_empty() {
            self.current_turn = CurrentTurn {
                claimed_by_earlier_feeds: self.claims_ahead_of(feed),
                ..CurrentTurn::default()
            };
        }
    }

    /// The bytes that the current feed must leave free, because waiting feeds have claimed them.
    pub fn claimed_by_earlier_feeds(&self) -> MemoryClaim {
        self.current_turn.claimed_by_earlier_feeds
    }

    /// Records that the current feed has obtained memory. If it has to wait again, it joins the end
    /// of the queue.
    pub fn record_memory_obtained(&mut self) {
        self.current_turn.has_obtained_memory = true;
    }

    /// Records that the feed whose turn it is needs these bytes.
    pub fn record_claim(&mut self, claim: MemoryClaim) {
        self.current_turn.claim = Some(claim);
    }

    #[inline]
    pub fn end_turn(&mut self, feed: FeedId) {
        if !self.is_empty() || self.current_turn.claim.is_some() {
            self.has_freed_memory |= self.apply_turn_outcome(feed);
        }
    }

    pub fn handle_timeout(&mut self, now: Millis, ready: &mut VecDeque<FeedId>) {
        if self.retry_all_waiters_at.take_if(|at| *at <= now).is_some() {
            ready.extend(self.claims.values().map(|(feed, _)| *feed));
        }
    }

    /// The time at which every waiting feed gets a turn, whether or not memory was freed.
    pub fn poll_timeout(&mut self, now: Millis) -> Wake {
        if !self.is_empty() {
            self.retry_all_waiters_at.get_or_insert(now + RETRY_ALL_WAITERS_INTERVAL);
        }
        self.retry_all_waiters_at
    }

    fn claims_ahead_of(&self, feed: FeedId) -> MemoryClaim {
        match self.claims.first_key_value() {
            Some((_, (first, _))) if *first == feed => MemoryClaim::default(),
            Some((_, (_, claim))) if self.queue_number_by_feed.contains_key(&feed) => *claim,
            _ => self.total_claimed,
        }
    }

    /// Applies the outcome of the feed's turn to the queue. Returns whether the feed has left its
    /// place in the queue, which may make room for others.
    fn apply_turn_outcome(&mut self, feed: FeedId) -> bool {
        let CurrentTurn { claim, has_obtained_memory: was_served, .. } =
            std::mem::take(&mut self.current_turn);
        let before = self.queue_number_by_feed.remove(&feed);
        if let Some((_, old)) = before.and_then(|position| self.claims.remove(&position)) {
            self.total_claimed.bytes_from_own_share -= old.bytes_from_own_share;
            self.total_claimed.bytes_from_pool -= old.bytes_from_pool;
        }
        let Some(claim) = claim else { return before.is_some() };
        let position = before.filter(|_| !was_served).unwrap_or(self.last_queue_number + 1);
        self.last_queue_number = self.last_queue_number.max(position);
        self.queue_number_by_feed.insert(feed, position);
        self.claims.insert(position, (feed, claim));
        self.total_claimed.bytes_from_own_share += claim.bytes_from_own_share;
        self.total_claimed.bytes_from_pool += claim.bytes_from_pool;
        before.is_some_and(|before| before != position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One turn in which the feed claims `pool` bytes, or nothing. Returns what it had to leave.
    fn turn(queue: &mut FairMemoryQueue, feed: u32, is_served: bool, pool: Option<u64>) -> u64 {
        queue.begin_turn(FeedId(feed));
        let ahead = queue.claimed_by_earlier_feeds().bytes_from_pool;
        if is_served {
            queue.record_memory_obtained();
        }
        pool.into_iter().for_each(|pool| {
            queue.record_claim(MemoryClaim { bytes_from_own_share: 0, bytes_from_pool: pool })
        });
        queue.end_turn(FeedId(feed));
        ahead
    }

    #[test]
    fn newcomers_yield_to_all_claims_and_waiting_feeds_to_the_first() {
        let queue = &mut FairMemoryQueue::default();
        assert_eq!(turn(queue, 1, false, Some(100)), 0);
        assert_eq!(turn(queue, 2, false, Some(20)), 100);
        assert_eq!(turn(queue, 3, false, Some(3)), 120);
        assert_eq!(turn(queue, 3, false, Some(3)), 100);
        assert_eq!(turn(queue, 1, true, Some(50)), 0);
        assert_eq!(turn(queue, 1, false, Some(50)), 20, "a feed that was served is last");
        assert_eq!(turn(queue, 2, false, None), 0);
        assert_eq!(turn(queue, 4, false, None), 53, "a claim that is not renewed is gone");
    }
}
