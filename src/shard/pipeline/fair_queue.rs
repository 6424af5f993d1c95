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
const RETRY_ALL_INTERVAL: Duration = Duration::from_millis(50);

/// When memory is freed, the waiting feeds retry their reservations in order, until this many have
/// failed.
const MAX_REFUSED_OFFERS: usize = 8;

/// The bytes that a feed waits for, split into those from its own share and those from the common
/// pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MemoryClaim {
    pub share: u64,
    pub pool: u64,
}

#[derive(Debug, Default)]
pub(super) struct FairQueue {
    /// The waiting feeds and the bytes that each needs, keyed by a number that gives their order in
    /// the queue.
    claims: BTreeMap<u64, (FeedId, MemoryClaim)>,
    positions: HashMap<FeedId, u64>,
    last_position: u64,
    total: MemoryClaim,
    turn: CurrentTurn,
    /// Memory has been freed, and the waiting feeds have not retried their reservations since.
    has_freed: bool,
    /// While the waiting feeds retry after memory was freed: the queue number of the latest feed
    /// that got a turn, and how many feeds could not use the memory.
    offer: Option<(u64, usize)>,
    retry_at: Wake,
}

/// What the queue records about the feed whose turn it is.
#[derive(Debug, Default)]
struct CurrentTurn {
    ahead: MemoryClaim,
    claim: Option<MemoryClaim>,
    was_served: bool,
}

impl FairQueue {
    pub fn is_empty(&self) -> bool {
        self.claims.is_empty()
    }

    pub fn handle_freed(&mut self) {
        self.has_freed = true;
    }

    /// The next feed that gets a turn because memory was freed.
    #[inline]
    pub fn poll_offer(&mut self) -> Option<FeedId> {
        let (after, refusals) = match self.offer.take() {
            Some((position, before)) => {
                (position, before + usize::from(self.claims.contains_key(&position)))
            }
            None if !self.is_empty() && std::mem::take(&mut self.has_freed) => (0, 0),
            None => return None,
        };
        let next = self.claims.range(after + 1..).next().filter(|_| refusals < MAX_REFUSED_OFFERS);
        let (position, (feed, _)) = next?;
        self.offer = Some((*position, refusals));
        Some(*feed)
    }

    #[inline]
    pub fn begin_turn(&mut self, feed: FeedId) {
        if !self.is_empty() {
            self.turn = CurrentTurn { ahead: self.claims_ahead_of(feed), ..CurrentTurn::default() };
        }
    }

    /// The bytes that the current feed must leave free, because waiting feeds have claimed them.
    pub fn ahead(&self) -> MemoryClaim {
        self.turn.ahead
    }

    /// Records that the current feed has obtained memory. If it has to wait again, it joins the end
    /// of the queue.
    pub fn served(&mut self) {
        self.turn.was_served = true;
    }

    /// Records that the feed whose turn it is needs these bytes.
    pub fn wait(&mut self, claim: MemoryClaim) {
        self.turn.claim = Some(claim);
    }

    #[inline]
    pub fn end_turn(&mut self, feed: FeedId) {
        if !self.is_empty() || self.turn.claim.is_some() {
            self.has_freed |= self.update(feed);
        }
    }

    pub fn handle_timeout(&mut self, now: Millis, ready: &mut VecDeque<FeedId>) {
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            ready.extend(self.claims.values().map(|(feed, _)| *feed));
        }
    }

    /// The time at which every waiting feed gets a turn, whether or not memory was freed.
    pub fn poll_timeout(&mut self, now: Millis) -> Wake {
        if !self.is_empty() {
            self.retry_at.get_or_insert(now + RETRY_ALL_INTERVAL);
        }
        self.retry_at
    }

    fn claims_ahead_of(&self, feed: FeedId) -> MemoryClaim {
        match self.claims.first_key_value() {
            Some((_, (first, _))) if *first == feed => MemoryClaim::default(),
            Some((_, (_, claim))) if self.positions.contains_key(&feed) => *claim,
            _ => self.total,
        }
    }

    /// Applies the outcome of the feed's turn to the queue. Returns whether the feed has left its
    /// place in the queue, which may make room for others.
    fn update(&mut self, feed: FeedId) -> bool {
        let CurrentTurn { claim, was_served, .. } = std::mem::take(&mut self.turn);
        let before = self.positions.remove(&feed);
        if let Some((_, old)) = before.and_then(|position| self.claims.remove(&position)) {
            self.total.share -= old.share;
            self.total.pool -= old.pool;
        }
        let Some(claim) = claim else { return before.is_some() };
        let position = before.filter(|_| !was_served).unwrap_or(self.last_position + 1);
        self.last_position = self.last_position.max(position);
        self.positions.insert(feed, position);
        self.claims.insert(position, (feed, claim));
        self.total.share += claim.share;
        self.total.pool += claim.pool;
        before.is_some_and(|before| before != position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One turn in which the feed claims `pool` bytes, or nothing. Returns what it had to leave.
    fn turn(queue: &mut FairQueue, feed: u32, is_served: bool, pool: Option<u64>) -> u64 {
        queue.begin_turn(FeedId(feed));
        let ahead = queue.ahead().pool;
        if is_served {
            queue.served();
        }
        pool.into_iter().for_each(|pool| queue.wait(MemoryClaim { share: 0, pool }));
        queue.end_turn(FeedId(feed));
        ahead
    }

    #[test]
    fn newcomers_yield_to_all_claims_and_waiting_feeds_to_the_first() {
        let queue = &mut FairQueue::default();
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
