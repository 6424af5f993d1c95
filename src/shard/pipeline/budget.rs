//! The buffer memory of a shard, and how it is divided among the feeds.
//!
//! A feed reserves the largest reply that it will accept before it polls. When the reply arrives,
//! the reservation shrinks to the reply's real size, and it is released when the destination has
//! acked the reply's last message. The memory has four parts:
//!
//! ```text
//! shares    FEED_SHARE for each feed, so that every feed can always read
//! pool      the rest of the limit, for any feed whose destination accepts sends
//! reserve   SHARD_RESERVE for the replies to lookups; see the module `reserve`
//! oversize  beyond the limit: one large message, for the feed with the daemon's oversize permit
//! ```
//!
//! A request in flight keeps its bytes until it has ended, because its reply can still arrive.
//! Feeds that find no room wait in the [`FairMemoryQueue`], and later requests leave room for them.

use std::collections::VecDeque;

use super::buffer_wait::BufferWaitQueue;
use super::fair_queue::{FairMemoryQueue, MemoryClaim};
use super::reserve::Reserve;
use crate::config::budget::{self, FEED_SHARE, OVERSIZE_PERMIT_BYTES, SHARD_RESERVE};

/// The memory accounting of one shard.
#[derive(Debug)]
pub struct Budget {
    limit: u64,
    feed_count: u64,
    /// The size of the common pool, which is what remains after every feed's guaranteed share.
    pool_bytes: u64,
    /// The bytes that feeds hold beyond their shares, and so have taken from the pool.
    bytes_taken_from_pool: u64,
    /// The bytes that all feeds hold for polls, from their shares and from the pool.
    poll_bytes: u64,
    /// The bytes that are counted for an oversize permit: zero or [`OVERSIZE_PERMIT_BYTES`].
    oversize_bytes: u64,
    /// The part of the pool that is reserved for the replies to long polls.
    long_poll_bytes: u64,
    has_freed_memory: bool,
    /// The memory for the replies to lookups, which polls can never take.
    pub reserve: Reserve,
    /// The feeds that could make a small poll, but wait until they can make a large one.
    pub(super) large_poll_queue: BufferWaitQueue,
    /// The feeds that have no room for any poll.
    pub(super) fair_queue: FairMemoryQueue,
}

/// The bytes that one feed holds for its polls.
#[derive(Debug, Default)]
pub struct Reservation {
    /// The bytes for the reply to the poll in flight.
    bytes_for_pending_poll: u64,
    /// For each buffered reply, the offset after its last message and its size in bytes.
    buffered_replies: VecDeque<(u64, u64)>,
    buffered_bytes: u64,
    /// The bytes for polls that read ahead, whether they are in flight or have arrived.
    read_ahead_bytes: u64,
    /// While the feed holds the oversize permit: the most of its bytes that the permit covers.
    oversize_permit_bytes: Option<u64>,
    counted_in_budget: BytesCountedInBudget,
}

/// What one feed's reservation contributed to the totals of the [`Budget`] at its last update.
#[derive(Clone, Copy, Debug, Default)]
struct BytesCountedInBudget {
    poll_bytes: u64,
    bytes_taken_from_pool: u64,
    oversize_permit_bytes: u64,
}

impl Budget {
    /// Creates a budget of `limit` bytes. That is this shard's part of `max_buffered_bytes`, and
    /// includes the reserve.
    pub fn new(limit: u64) -> Budget {
        Budget {
            limit,
            feed_count: 0,
            pool_bytes: budget::common_pool(limit, 0),
            bytes_taken_from_pool: 0,
            poll_bytes: 0,
            oversize_bytes: 0,
            long_poll_bytes: 0,
            has_freed_memory: false,
            reserve: Reserve::default(),
            large_poll_queue: BufferWaitQueue::default(),
            fair_queue: FairMemoryQueue::default(),
        }
    }

    /// Takes the guaranteed share of one more feed out of the common pool.
    pub fn add_feed(&mut self) {
        self.feed_count += 1;
        self.pool_bytes = budget::common_pool(self.limit, self.feed_count);
    }

    /// Returns the share of a removed feed to the common pool. The feed must hold no memory.
    pub(crate) fn remove_feed(&mut self) {
        self.feed_count -= 1;
        self.pool_bytes = budget::common_pool(self.limit, self.feed_count);
        self.has_freed_memory = true;
    }

    /// The bytes that are reserved for polls, buffered, or allocated for the replies to lookups. An
    /// oversize permit can take this above the limit.
    pub fn held(&self) -> u64 {
        self.poll_bytes + self.oversize_bytes + self.reserve.lent()
    }

    /// The size of the budget, in bytes.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Whether memory has been released since the previous call, so that waiting feeds should
    /// retry.
    pub fn take_freed(&mut self) -> bool {
        std::mem::take(&mut self.has_freed_memory)
    }

    /// The bytes that a feed could reserve now.
    ///
    /// `is_destination_moving` means that the feed's destination has acked recently, or has no send
    /// outstanding. A feed whose destination is stuck gets only its own share, so that it cannot
    /// exhaust the common pool.
    pub fn available(&self, reservation: &Reservation, is_destination_moving: bool) -> u64 {
        let share = FEED_SHARE.saturating_sub(reservation.bytes_within_limit());
        let ahead = self.fair_queue.claimed_by_earlier_feeds();
        let left =
            self.pool_bytes.saturating_sub(self.bytes_taken_from_pool + ahead.bytes_from_pool);
        let bytes = if is_destination_moving { share + left } else { share };
        // The shares may add up to more than the limit, if a feed was added while the pool was in
        // use or if there are very many feeds. Then a feed has to wait even for its share.
        bytes
            .min(self.max_poll_bytes().saturating_sub(self.poll_bytes + ahead.bytes_from_own_share))
    }

    /// Puts the current feed in the queue for memory, because it could not reserve `bytes`.
    pub(crate) fn enqueue_for_memory(&mut self, reservation: &Reservation, bytes: u64) {
        let share = bytes.min(FEED_SHARE.saturating_sub(reservation.bytes_within_limit()));
        self.fair_queue.record_claim(MemoryClaim {
            bytes_from_own_share: share,
            bytes_from_pool: bytes - share,
        });
    }

    /// Whether any feed waits for memory.
    pub(crate) fn has_feeds_awaiting_memory(&self) -> bool {
        !self.fair_queue.is_empty()
    }

    /// The bytes that every feed can hold at once without keeping another from reading.
    pub(crate) fn fair_bytes_per_feed(&self) -> u64 {
        budget::shares(self.limit, self.feed_count) / self.feed_count.max(1)
    }

    /// The most bytes that one feed can ever reserve without the oversize permit.
    pub fn ceiling(&self) -> u64 {
        FEED_SHARE + self.pool_bytes
    }

    /// Reserves `bytes` for a poll, and returns false if they are not available. Unless
    /// `is_destination_moving` says that its destination accepts sends, the feed may use only its
    /// own share.
    pub fn reserve(
        &mut self,
        reservation: &mut Reservation,
        bytes: u64,
        is_destination_moving: bool,
    ) -> bool {
        if bytes > self.available(reservation, is_destination_moving) {
            return false;
        }
        reservation.bytes_for_pending_poll += bytes;
        self.fair_queue.record_memory_obtained();
        self.update_totals(reservation);
        true
    }

    /// Replaces the reservation for a poll by the real size of its reply. Those `bytes` stay
    /// reserved until everything below the upstream offset `until` is acked.
    pub fn arrived(&mut self, reservation: &mut Reservation, bytes: u64, until: u64) {
        reservation.bytes_for_pending_poll = 0;
        if bytes > 0 {
            reservation.buffered_replies.push_back((until, bytes));
            reservation.buffered_bytes += bytes;
        }
        self.update_totals(reservation);
    }

    /// Whether a feed may reserve `bytes` to read ahead. Reading ahead is optional, so it yields to
    /// waiting feeds and leaves an eighth of the pool to ordinary polls.
    pub(crate) fn has_room_to_read_ahead(&self, reservation: &Reservation, bytes: u64) -> bool {
        !self.has_feeds_awaiting_memory()
            && bytes + self.pool_bytes / 8 <= self.available(reservation, true)
    }

    /// Reserves `bytes` to read ahead. The caller must have checked
    /// [`Budget::has_room_to_read_ahead`].
    pub(crate) fn reserve_read_ahead(&mut self, reservation: &mut Reservation, bytes: u64) {
        reservation.read_ahead_bytes += bytes;
        self.update_totals(reservation);
    }

    pub(crate) fn release_read_ahead(&mut self, reservation: &mut Reservation, bytes: u64) {
        reservation.read_ahead_bytes -= bytes;
        self.update_totals(reservation);
    }

    /// A reply that was read ahead has become the feed's next reply. Its `bytes` stay reserved
    /// until everything below the upstream offset `until` is acked.
    pub(crate) fn buffer_read_ahead_reply(
        &mut self,
        reservation: &mut Reservation,
        bytes: u64,
        until: u64,
    ) {
        reservation.buffered_replies.push_back((until, bytes));
        reservation.buffered_bytes += bytes;
        self.release_read_ahead(reservation, bytes);
    }

    /// Reserves `bytes` of the pool for the reply to a long poll, and returns false if they are not
    /// available. Long polls hold their memory while nothing happens, so they yield to waiting
    /// feeds and never take more than a quarter of the pool.
    pub(crate) fn reserve_long_poll(&mut self, bytes: u64) -> bool {
        let has_room = !self.has_feeds_awaiting_memory()
            && self.long_poll_bytes + bytes <= self.pool_bytes / 4
            && self.bytes_taken_from_pool + bytes <= self.pool_bytes
            && self.poll_bytes + bytes <= self.max_poll_bytes();
        if has_room {
            self.long_poll_bytes += bytes;
            self.bytes_taken_from_pool += bytes;
            self.poll_bytes += bytes;
        }
        has_room
    }

    pub(crate) fn release_long_poll(&mut self, bytes: u64) {
        assert!(bytes <= self.long_poll_bytes, "long polls do not hold {bytes} bytes of {self:?}");
        self.long_poll_bytes -= bytes;
        self.bytes_taken_from_pool -= bytes;
        self.poll_bytes -= bytes;
        self.has_freed_memory |= bytes > 0;
    }

    /// Releases the replies whose messages all lie below `position`, up to which the destination
    /// has acked.
    pub fn acked(&mut self, reservation: &mut Reservation, position: u64) {
        while reservation.buffered_replies.front().is_some_and(|(until, _)| *until <= position) {
            let (_, bytes) = reservation.buffered_replies.pop_front().unwrap_or_default();
            reservation.buffered_bytes -= bytes;
        }
        self.update_totals(reservation);
    }

    /// Sets the reservation of a routed feed to what the feed really holds.
    ///
    /// The feed buffers `bytes`, of which `large` belong to the message that the oversize permit
    /// covers. A read in flight can bring `asked` more. Encoding can make a row larger than what
    /// was reserved for it. The feed is then charged at most the whole pool, and the other feeds
    /// have only their shares until the row is sent.
    pub fn keep(&mut self, reservation: &mut Reservation, asked: u64, bytes: u64, large: u64) {
        let large = if reservation.oversize_permit_bytes.is_some() {
            large.min(bytes).min(OVERSIZE_PERMIT_BYTES)
        } else {
            0
        };
        reservation.oversize_permit_bytes = reservation.oversize_permit_bytes.map(|_| large);
        reservation.buffered_replies.clear();
        reservation.bytes_for_pending_poll = asked.min(reservation.bytes_for_pending_poll);
        let others = self.poll_bytes.saturating_sub(reservation.counted_in_budget.poll_bytes);
        let drawn_by_others = self
            .bytes_taken_from_pool
            .saturating_sub(reservation.counted_in_budget.bytes_taken_from_pool);
        let room = self.ceiling().saturating_sub(drawn_by_others).max(FEED_SHARE);
        let room = room.min(self.max_poll_bytes().saturating_sub(others));
        let room = room.saturating_sub(reservation.bytes_for_pending_poll);
        reservation.buffered_bytes = large + (bytes - large).min(room);
        self.update_totals(reservation);
    }

    /// Releases all bytes of a feed that has dropped its buffers.
    pub fn release(&mut self, reservation: &mut Reservation) {
        reservation.bytes_for_pending_poll = 0;
        reservation.read_ahead_bytes = 0;
        reservation.buffered_replies.clear();
        reservation.buffered_bytes = 0;
        self.update_totals(reservation);
    }

    /// Records that a feed holds the oversize permit, or with `None` that it has returned it.
    /// `part` is the most of the feed's bytes that the permit covers, and `u64::MAX` covers all.
    pub fn hold_slot(&mut self, reservation: &mut Reservation, part: Option<u64>) {
        reservation.oversize_permit_bytes = part;
        self.update_totals(reservation);
    }

    fn max_poll_bytes(&self) -> u64 {
        self.limit.saturating_sub(SHARD_RESERVE)
    }

    /// Updates the shard's totals after a change of one feed's reservation, and checks the limits.
    fn update_totals(&mut self, reservation: &mut Reservation) {
        let before = reservation.counted_in_budget;
        let now = reservation.bytes_to_count_in_budget();
        assert!(
            before.poll_bytes <= self.poll_bytes
                && before.bytes_taken_from_pool <= self.bytes_taken_from_pool
                && before.oversize_permit_bytes <= self.oversize_bytes,
            "the reservation {before:?} of a feed is not in {self:?}"
        );
        self.poll_bytes = self.poll_bytes - before.poll_bytes + now.poll_bytes;
        self.bytes_taken_from_pool =
            self.bytes_taken_from_pool - before.bytes_taken_from_pool + now.bytes_taken_from_pool;
        self.oversize_bytes =
            self.oversize_bytes - before.oversize_permit_bytes + now.oversize_permit_bytes;
        self.has_freed_memory |= now.poll_bytes < before.poll_bytes;
        reservation.counted_in_budget = now;
        assert!(
            self.poll_bytes <= self.max_poll_bytes(),
            "polls hold {} of {} bytes",
            self.poll_bytes,
            self.max_poll_bytes()
        );
        assert!(
            self.oversize_bytes <= OVERSIZE_PERMIT_BYTES,
            "the oversize permit covers {} bytes",
            self.oversize_bytes
        );
    }
}

impl Reservation {
    /// The bytes that are reserved for the outstanding poll.
    pub(crate) fn pending_poll_bytes(&self) -> u64 {
        self.bytes_for_pending_poll
    }

    /// All bytes that the feed has reserved or buffered.
    pub fn total(&self) -> u64 {
        self.bytes_for_pending_poll + self.buffered_bytes + self.read_ahead_bytes
    }

    /// The number of buffered replies that still have unacked messages.
    pub fn replies(&self) -> usize {
        self.buffered_replies.len()
    }

    fn bytes_to_count_in_budget(&self) -> BytesCountedInBudget {
        let poll_bytes = self.bytes_within_limit();
        let oversize = if self.oversize_permit_bytes.is_some() { OVERSIZE_PERMIT_BYTES } else { 0 };
        BytesCountedInBudget {
            poll_bytes,
            bytes_taken_from_pool: poll_bytes.saturating_sub(FEED_SHARE),
            oversize_permit_bytes: oversize,
        }
    }

    /// The feed's bytes that count against the shard's limit, because no oversize permit covers
    /// them.
    fn bytes_within_limit(&self) -> u64 {
        self.total().saturating_sub(self.oversize_permit_bytes.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::FeedId;
    use crate::shard::pipeline::reserve::Use;

    const MIB: u64 = 1024 * 1024;

    #[test]
    fn a_reservation_ends_with_its_read_and_what_became_of_it_never_passes_the_books() {
        let mut budget = Budget::new(16 * MIB);
        budget.add_feed();
        let mut reservation = Reservation::default();
        for _ in 0..1_000 {
            assert!(budget.reserve(&mut reservation, FEED_SHARE, true));
            budget.keep(&mut reservation, FEED_SHARE, 10, 0);
            assert_eq!(budget.held(), FEED_SHARE + 10, "the read is under way");
            budget.keep(&mut reservation, 0, MIB, 0);
            assert_eq!(budget.held(), MIB, "it brought what became a MiB");
            budget.keep(&mut reservation, 0, 0, 0);
        }
        budget.keep(&mut reservation, 0, 20 * MIB, 0);
        assert_eq!(budget.available(&reservation, true), 0);
        budget.keep(&mut reservation, 0, MIB, 0);
        assert_eq!(budget.available(&reservation, true), 7 * MIB);
    }

    #[test]
    fn what_passes_the_limit_takes_no_share_of_another() {
        let mut budget = Budget::new(16 * MIB);
        let mut large = Reservation::default();
        let mut other = Reservation::default();
        budget.add_feed();
        budget.add_feed();
        budget.keep(&mut large, 0, 30 * MIB, 0);
        assert_eq!(budget.available(&large, true), 0);
        assert!(budget.reserve(&mut other, FEED_SHARE, true));
        assert_eq!(budget.available(&other, true), 0);
    }

    #[test]
    fn a_share_is_booked_also_where_others_hold_more_than_the_pool_has_become() {
        let mut budget = Budget::new(16 * MIB);
        let mut stuck = Reservation::default();
        let mut capture = Reservation::default();
        budget.add_feed();
        budget.add_feed();
        assert!(budget.reserve(&mut stuck, budget.ceiling(), true));
        budget.add_feed();
        budget.keep(&mut capture, 0, MIB, 0);
        assert_eq!(budget.available(&capture, true), 0);
    }

    #[test]
    fn a_stalled_feed_keeps_only_its_share() {
        let mut budget = Budget::new(64 * MIB);
        let mut one = Reservation::default();
        let two = Reservation::default();
        budget.add_feed();
        budget.add_feed();
        assert!(budget.reserve(&mut one, 8 * MIB, true));
        budget.arrived(&mut one, 6 * MIB, 100);
        assert_eq!(budget.available(&one, false), 0);
        assert!(!budget.reserve(&mut one, 1, false));
        assert_eq!(budget.available(&two, false), FEED_SHARE);
        assert_eq!(budget.held(), 6 * MIB);
        budget.acked(&mut one, 99);
        assert_eq!(one.replies(), 1);
        budget.acked(&mut one, 100);
        assert_eq!((budget.held(), one.total()), (0, 0));
        assert_eq!(budget.available(&one, true), budget.ceiling());
    }

    #[test]
    fn long_polls_take_at_most_a_quarter_of_the_pool_and_only_what_is_free() {
        let mut budget = Budget::new(SHARD_RESERVE + FEED_SHARE + 8 * MIB);
        budget.add_feed();
        let mut feed = Reservation::default();
        assert!(budget.reserve_long_poll(2 * MIB) && !budget.reserve_long_poll(1));
        assert_eq!((budget.held(), budget.available(&feed, true)), (2 * MIB, FEED_SHARE + 6 * MIB));
        budget.release_long_poll(2 * MIB);
        assert!(budget.reserve(&mut feed, budget.ceiling(), true) && !budget.reserve_long_poll(1));
    }

    #[test]
    fn the_pool_is_never_overdrawn() {
        let mut budget = Budget::new(16 * MIB);
        let mut feeds: Vec<Reservation> = (0..4).map(|_| Reservation::default()).collect();
        feeds.iter().for_each(|_| budget.add_feed());
        let mut granted = 0;
        for feed in &mut feeds {
            while budget.reserve(feed, MIB, true) {
                granted += MIB;
            }
        }
        assert!(granted <= 16 * MIB - SHARD_RESERVE, "{granted}");
        assert!(granted >= 7 * MIB, "{granted}");
        for feed in &mut feeds {
            budget.release(feed);
        }
        assert_eq!(budget.held(), 0);
    }

    #[test]
    fn polls_leave_the_reserve_alone_and_it_leaves_them_alone() {
        let mut budget = Budget::new(SHARD_RESERVE + FEED_SHARE + 2 * MIB);
        budget.add_feed();
        let mut feed = Reservation::default();
        let all = budget.available(&feed, true);
        assert_eq!(all, FEED_SHARE + 2 * MIB);
        assert!(budget.reserve.borrow(FeedId(9), Use::Question, SHARD_RESERVE));
        assert_eq!(budget.available(&feed, true), all);
        assert!(budget.reserve(&mut feed, all, true));
        assert_eq!(budget.held(), budget.limit());
        assert!(!budget.reserve(&mut feed, 1, true));
        budget.reserve.give_back(FeedId(9), Use::Question);
        assert!(!budget.take_freed(), "polls got nothing back");
        assert!(!budget.reserve(&mut feed, 1, true));
        budget.arrived(&mut feed, MIB, 1);
        assert!(budget.take_freed() && !budget.take_freed());
    }

    #[test]
    fn a_feed_that_came_late_waits_for_a_share_that_is_drawn() {
        let mut budget = Budget::new(SHARD_RESERVE + 4 * FEED_SHARE);
        budget.add_feed();
        let mut early = Reservation::default();
        let mut late = Reservation::default();
        assert!(budget.reserve(&mut early, 4 * FEED_SHARE, true));
        budget.add_feed();
        assert_eq!(budget.available(&late, true), 0);
        budget.arrived(&mut early, 3 * FEED_SHARE, 7);
        assert!(budget.reserve(&mut late, FEED_SHARE, false));
        assert_eq!(budget.held(), budget.limit() - SHARD_RESERVE);
        budget.acked(&mut early, 7);
        assert_eq!(budget.available(&early, true), 3 * FEED_SHARE);
    }

    #[test]
    fn more_feeds_than_shares_take_turns_within_the_limit() {
        let mut budget = Budget::new(SHARD_RESERVE + FEED_SHARE);
        let mut one = Reservation::default();
        let mut two = Reservation::default();
        budget.add_feed();
        budget.add_feed();
        assert!(budget.reserve(&mut one, FEED_SHARE, false));
        assert!(!budget.reserve(&mut two, 1, true));
        budget.release(&mut one);
        assert!(budget.reserve(&mut two, FEED_SHARE, false));
    }

    #[test]
    fn freed_memory_is_kept_for_the_feed_that_waits_and_shares_stay_usable() {
        let mut budget = Budget::new(16 * MIB);
        let mut busy = Reservation::default();
        let mut large = Reservation::default();
        budget.add_feed();
        budget.add_feed();
        let all = budget.ceiling();
        assert!(budget.reserve(&mut busy, all, true));
        budget.fair_queue.begin_turn(FeedId(1));
        budget.enqueue_for_memory(&large, all);
        budget.fair_queue.end_turn(FeedId(1));
        budget.release(&mut busy);
        budget.fair_queue.begin_turn(FeedId(0));
        assert_eq!(budget.available(&busy, true), FEED_SHARE);
        budget.fair_queue.end_turn(FeedId(0));
        budget.fair_queue.begin_turn(FeedId(1));
        assert!(budget.reserve(&mut large, all, true));
        budget.fair_queue.end_turn(FeedId(1));
        assert!(!budget.has_feeds_awaiting_memory());
    }

    #[test]
    fn the_slot_is_counted_apart_and_takes_nothing_from_the_others() {
        let mut budget = Budget::new(16 * MIB);
        budget.add_feed();
        budget.add_feed();
        let mut large = Reservation::default();
        let other = Reservation::default();
        let all = budget.available(&other, true);
        budget.hold_slot(&mut large, Some(u64::MAX));
        assert_eq!(budget.held(), OVERSIZE_PERMIT_BYTES);
        budget.arrived(&mut large, 60 * MIB, 5);
        assert_eq!((budget.held(), budget.available(&other, true)), (OVERSIZE_PERMIT_BYTES, all));
        budget.acked(&mut large, 5);
        budget.hold_slot(&mut large, None);
        assert_eq!((budget.held(), large.total()), (0, 0));
    }

    #[test]
    fn what_is_read_beside_the_message_in_the_slot_is_drawn_as_ever() {
        let mut budget = Budget::new(16 * MIB);
        budget.add_feed();
        budget.add_feed();
        let mut reservation = Reservation::default();
        budget.hold_slot(&mut reservation, Some(0));
        budget.keep(&mut reservation, 0, 20 * MIB, 20 * MIB);
        assert_eq!((budget.held(), reservation.total()), (OVERSIZE_PERMIT_BYTES, 20 * MIB));
        let mut plain = 0;
        while budget.reserve(&mut reservation, FEED_SHARE, false) {
            plain += FEED_SHARE;
            budget.keep(&mut reservation, 0, 20 * MIB + plain, 20 * MIB);
        }
        assert_eq!(plain, FEED_SHARE, "a share, as without the slot");
        while budget.reserve(&mut reservation, FEED_SHARE, true) {
            plain += FEED_SHARE;
            budget.keep(&mut reservation, 0, 20 * MIB + plain, 20 * MIB);
        }
        assert_eq!(plain, budget.ceiling());
        assert!(budget.held() <= budget.limit() + OVERSIZE_PERMIT_BYTES);
        // The large message is acked and the rest is not, so the slot can be released.
        budget.keep(&mut reservation, 0, plain, 0);
        budget.hold_slot(&mut reservation, None);
        assert_eq!(budget.held(), plain);
        let mut other = Reservation::default();
        budget.hold_slot(&mut other, Some(0));
        assert_eq!(budget.held(), plain + OVERSIZE_PERMIT_BYTES);
    }

    #[test]
    #[should_panic(expected = "the oversize permit covers")]
    fn two_holders_of_the_oversize_permit_are_a_bug() {
        let mut budget = Budget::new(16 * MIB);
        budget.hold_slot(&mut Reservation::default(), Some(0));
        budget.hold_slot(&mut Reservation::default(), Some(0));
    }
}
