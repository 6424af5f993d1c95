//! A small part of a shard's buffer memory that polls can never take. It is lent for the replies to
//! topic lookups, and to the requests with which a mirror finds its position after a restart. Those
//! requests therefore proceed even when polls have filled the rest of the budget.
//!
//! ```text
//! borrow ─┬─ it fits and nobody waits ─▶ lent ─▶ given back ─▶ lent to the first in line
//!         └─ else ─▶ the end of the line ──────────────────────▲  as long as it fits
//! ```
//!
//! A *loan* is an allocation of bytes from this reserve. Loans are granted in the order of the
//! requests, even if a later one would fit sooner, so that no feed starves. Returned bytes go to
//! the waiting feeds at once, so no wake-up can be lost. A feed has at most one loan for each
//! [`Use`].
//!
//! To avoid a deadlock, the holder of a loan may wait for replies, but never for another loan.

use std::collections::{BTreeMap, HashMap};

use crate::batch::FeedId;
use crate::config::budget::SHARD_RESERVE;

/// The kind of request for whose reply a feed allocates memory from the reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Use {
    /// The replies to a mirror feed's own queries, such as for a topic's end offset, while it
    /// resumes or while it copies.
    Question,
    /// A topic lookup for idle partitions.
    Watch,
    /// The list of a stream's topics, which replaces many lookups for idle partitions.
    List,
    /// A topic lookup for the lag of partitions that do not poll.
    Look,
}

/// The memory that a shard keeps for the replies to lookups: the current allocations, and the queue
/// of the requests that wait for one.
#[derive(Debug, Default)]
pub struct Reserve {
    allocated_bytes: u64,
    allocations: HashMap<(FeedId, Use), ReserveAllocation>,
    waiting_requests: BTreeMap<u64, (FeedId, Use)>,
    last_queue_number: u64,
    feeds_to_wake: Vec<FeedId>,
}

#[derive(Clone, Copy, Debug)]
struct ReserveAllocation {
    bytes: u64,
    /// The request's number in the queue while it waits, or `None` once the bytes are allocated.
    queue_number_if_waiting: Option<u64>,
}

impl Reserve {
    /// The bytes that feeds have allocated from the reserve, which never exceed [`SHARD_RESERVE`].
    pub fn lent(&self) -> u64 {
        self.allocated_bytes
    }

    /// The number of requests that wait for memory from the reserve.
    pub fn waiting(&self) -> usize {
        self.waiting_requests.len()
    }

    /// Requests `bytes` from the reserve, and returns whether they are allocated. If not, the feed
    /// joins the queue or keeps its place there, and [`Reserve::take_granted`] returns the feed
    /// when its turn has come.
    pub fn borrow(&mut self, feed: FeedId, purpose: Use, bytes: u64) -> bool {
        assert!(bytes <= SHARD_RESERVE, "{bytes} bytes for {purpose:?} can never be lent");
        match self.allocations.get(&(feed, purpose)) {
            Some(loan) if loan.bytes == bytes => return loan.queue_number_if_waiting.is_none(),
            Some(_) => self.give_back(feed, purpose),
            None => {}
        }
        if self.waiting_requests.is_empty() && self.fits(bytes) {
            self.allocate(feed, purpose, bytes);
            return true;
        }
        self.last_queue_number += 1;
        self.waiting_requests.insert(self.last_queue_number, (feed, purpose));
        self.allocations.insert(
            (feed, purpose),
            ReserveAllocation { bytes, queue_number_if_waiting: Some(self.last_queue_number) },
        );
        false
    }

    /// Borrows `bytes` only if they are free and nobody waits, for a request that can be skipped.
    /// Returns false otherwise, and also if the feed already holds or awaits memory for this
    /// purpose.
    pub fn borrow_now(&mut self, feed: FeedId, purpose: Use, bytes: u64) -> bool {
        let is_free = self.waiting_requests.is_empty() && self.fits(bytes);
        if !is_free || self.allocations.contains_key(&(feed, purpose)) {
            return false;
        }
        self.allocate(feed, purpose, bytes);
        true
    }

    /// Frees the bytes that the feed has allocated for this purpose, or withdraws its request for
    /// them. It does nothing if the feed has neither.
    pub fn give_back(&mut self, feed: FeedId, purpose: Use) {
        let Some(loan) = self.allocations.remove(&(feed, purpose)) else { return };
        match loan.queue_number_if_waiting {
            Some(position) => {
                self.waiting_requests.remove(&position);
            }
            None => {
                assert!(
                    loan.bytes <= self.allocated_bytes,
                    "{} bytes come back for {purpose:?}, {} are lent",
                    loan.bytes,
                    self.allocated_bytes
                );
                self.allocated_bytes -= loan.bytes;
            }
        }
        self.allocate_to_waiters();
    }

    /// Returns the waiting feeds that have obtained their memory since the previous call.
    pub fn take_granted(&mut self) -> std::vec::Drain<'_, FeedId> {
        self.feeds_to_wake.drain(..)
    }

    fn fits(&self, bytes: u64) -> bool {
        bytes <= SHARD_RESERVE - self.allocated_bytes
    }

    fn allocate(&mut self, feed: FeedId, purpose: Use, bytes: u64) {
        self.allocated_bytes += bytes;
        assert!(
            self.allocated_bytes <= SHARD_RESERVE,
            "{} bytes of a reserve of {SHARD_RESERVE} are lent",
            self.allocated_bytes
        );
        self.allocations
            .insert((feed, purpose), ReserveAllocation { bytes, queue_number_if_waiting: None });
    }

    /// Allocates memory to the requests at the front of the queue, as long as they fit.
    fn allocate_to_waiters(&mut self) {
        while let Some((_, &(feed, purpose))) = self.waiting_requests.first_key_value() {
            let Some(loan) = self.allocations.get(&(feed, purpose)).copied() else { return };
            if !self.fits(loan.bytes) {
                return;
            }
            self.waiting_requests.pop_first();
            self.allocate(feed, purpose, loan.bytes);
            self.feeds_to_wake.push(feed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn granted(reserve: &mut Reserve) -> Vec<u32> {
        reserve.take_granted().map(|feed| feed.0).collect()
    }

    /// Checks the invariants of the accounting.
    fn audit(reserve: &Reserve) {
        let lent =
            reserve.allocations.values().filter(|loan| loan.queue_number_if_waiting.is_none());
        assert_eq!(lent.map(|loan| loan.bytes).sum::<u64>(), reserve.allocated_bytes);
        assert!(reserve.allocated_bytes <= SHARD_RESERVE);
        let mut waiting = 0;
        for (key, loan) in &reserve.allocations {
            if let Some(position) = loan.queue_number_if_waiting {
                assert_eq!(reserve.waiting_requests.get(&position), Some(key));
                waiting += 1;
            }
        }
        assert_eq!(waiting, reserve.waiting_requests.len());
        if let Some((_, first)) = reserve.waiting_requests.first_key_value() {
            assert!(!reserve.fits(reserve.allocations[first].bytes), "the first waits for nothing");
        }
    }

    #[test]
    fn those_that_wait_are_served_in_the_order_of_asking() {
        let mut reserve = Reserve::default();
        let lent = |n: u32| n < 8;
        for n in 0..20 {
            assert_eq!(reserve.borrow(FeedId(n), Use::Question, MIB), lent(n), "{n}");
        }
        assert_eq!((reserve.lent(), reserve.waiting()), (8 * MIB, 12));
        for n in 0..12 {
            reserve.give_back(FeedId(n), Use::Question);
            audit(&reserve);
            assert_eq!(granted(&mut reserve), [n + 8]);
            assert!(reserve.borrow(FeedId(n + 8), Use::Question, MIB), "asked again, it is there");
        }
        (12..20).for_each(|n| reserve.give_back(FeedId(n), Use::Question));
        assert_eq!((reserve.lent(), reserve.waiting()), (0, 0));
        assert!(reserve.allocations.is_empty());
    }

    #[test]
    fn a_small_wish_never_passes_a_large_one() {
        let mut reserve = Reserve::default();
        assert!(reserve.borrow(FeedId(1), Use::Question, 5 * MIB));
        assert!(!reserve.borrow(FeedId(2), Use::Look, 4 * MIB));
        assert!(!reserve.borrow(FeedId(3), Use::Question, 1));
        assert!(!reserve.borrow_now(FeedId(4), Use::Watch, 1), "what cannot wait does not pass");
        reserve.give_back(FeedId(1), Use::Question);
        assert_eq!(granted(&mut reserve), [2, 3]);
        audit(&reserve);
    }

    #[test]
    fn asking_again_keeps_the_place_and_gains_nothing() {
        let mut reserve = Reserve::default();
        assert!(reserve.borrow(FeedId(0), Use::Question, 8 * MIB));
        for _ in 0..3 {
            assert!(!reserve.borrow(FeedId(1), Use::Question, MIB));
            assert!(!reserve.borrow(FeedId(2), Use::Question, 8 * MIB));
            assert!(reserve.borrow(FeedId(0), Use::Question, 8 * MIB));
        }
        assert_eq!((reserve.lent(), reserve.waiting()), (8 * MIB, 2));
        reserve.give_back(FeedId(0), Use::Question);
        assert_eq!(granted(&mut reserve), [1]);
        audit(&reserve);
    }

    #[test]
    fn leaving_the_front_lets_the_next_in() {
        let mut reserve = Reserve::default();
        assert!(reserve.borrow(FeedId(0), Use::Question, 7 * MIB));
        assert!(!reserve.borrow(FeedId(1), Use::Look, 2 * MIB));
        assert!(!reserve.borrow(FeedId(2), Use::Question, MIB));
        reserve.give_back(FeedId(1), Use::Look);
        assert_eq!(granted(&mut reserve), [2]);
        assert_eq!(reserve.lent(), 8 * MIB);
        audit(&reserve);
        reserve.give_back(FeedId(1), Use::Look);
        assert_eq!(reserve.lent(), 8 * MIB, "nothing to give back");
    }

    #[test]
    fn uses_of_one_feed_are_counted_apart() {
        let mut reserve = Reserve::default();
        let uses = [Use::Question, Use::Watch, Use::Look];
        assert!(reserve.borrow(FeedId(0), uses[0], MIB));
        assert!(reserve.borrow_now(FeedId(0), uses[1], MIB));
        assert!(reserve.borrow_now(FeedId(0), uses[2], MIB));
        assert!(!reserve.borrow_now(FeedId(0), uses[2], MIB), "one look at a time");
        assert_eq!(reserve.lent(), 3 * MIB);
        uses.iter().for_each(|purpose| reserve.give_back(FeedId(0), *purpose));
        assert_eq!(reserve.lent(), 0);
    }

    #[test]
    #[should_panic(expected = "can never be lent")]
    fn more_than_the_reserve_is_never_waited_for() {
        Reserve::default().borrow(FeedId(0), Use::Question, SHARD_RESERVE + 1);
    }

    #[test]
    fn any_order_of_asking_and_giving_back_keeps_the_books() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut reserve = Reserve::default();
            for _ in 0..400 {
                let feed = FeedId(rng.u32(0..12));
                let purpose = [Use::Question, Use::Look, Use::Watch][rng.usize(0..3)];
                match rng.u32(0..4) {
                    0 | 1 if purpose == Use::Watch => {
                        reserve.borrow_now(feed, purpose, rng.u64(1..3 * MIB));
                    }
                    0 | 1 => {
                        reserve.borrow(feed, purpose, rng.u64(1..=SHARD_RESERVE));
                    }
                    _ => reserve.give_back(feed, purpose),
                }
                audit(&reserve);
            }
            for feed in (0..12).map(FeedId) {
                for purpose in [Use::Question, Use::Look, Use::Watch] {
                    reserve.give_back(feed, purpose);
                }
            }
            assert_eq!((reserve.lent(), reserve.waiting()), (0, 0), "seed {seed}");
        }
    }
}
