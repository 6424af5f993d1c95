//! Makes the polls of one admin client wait for [`PacedLanes`], so that a command such as `verify`
//! fills a fast link but does not flood a slow one.

use std::cell::{Cell, RefCell};

use tokio::sync::{Notify, Semaphore};

use crate::os::clock::Clock;
use crate::pacing::{Delivery, PacedLanes};

/// The upper limit on the recommended size of a poll, however large the budget is.
const MAX_POLL_BYTES: u64 = 4 << 20;
/// Replaces [`MAX_POLL_BYTES`] on a short path, where larger replies would only leave the CPU
/// caches before they are used. Much smaller polls are slower too, because a server walks through a
/// large record for each poll that begins within it.
const MAX_NEARBY_POLL_BYTES: u64 = 2 << 20;
/// The maximum number of connections (lanes) to one node. It is small because each needs a login.
const MAX_LANES: usize = 8;

pub(super) struct PollWindow {
    clock: Clock,
    lanes: RefCell<PacedLanes>,
    /// For each lane, the expected size of the replies to the polls that are in flight on it.
    bytes_by_lane: RefCell<[u64; MAX_LANES]>,
    last_number: Cell<u64>,
    /// The poll that is next in line holds this semaphore while it waits for room, so that polls
    /// are admitted in the order of their arrival.
    turn: Semaphore,
    freed: Notify,
}

/// A poll's reservation in the budget. Dropping it releases the reservation.
pub(super) struct AdmittedPoll<'a> {
    polls: &'a PollWindow,
    number: u64,
    lane: usize,
    message_bytes: u64,
    delivery: Option<Delivery>,
}

impl PollWindow {
    pub fn new() -> PollWindow {
        PollWindow {
            clock: Clock::start(),
            lanes: RefCell::new(PacedLanes::new(MAX_LANES)),
            bytes_by_lane: RefCell::default(),
            last_number: Cell::new(0),
            turn: Semaphore::new(1),
            freed: Notify::new(),
        }
    }

    /// How many bytes of messages one poll should ask for under the current budget.
    pub fn poll_bytes(&self) -> u64 {
        let mut lanes = self.lanes.borrow_mut();
        let most = if lanes.is_path_long() { MAX_POLL_BYTES } else { MAX_NEARBY_POLL_BYTES };
        lanes.poll_bytes(usize::MAX).max(lanes.least_poll_bytes()).min(most)
    }

    /// Waits until the budget has room for a reply with this many bytes of messages.
    pub async fn admit(&self, message_bytes: u64) -> AdmittedPoll<'_> {
        let _turn = self.turn.acquire().await;
        while !self.lanes.borrow_mut().has_room(self.clock.now(), message_bytes) {
            let retry_at = self.lanes.borrow().poll_timeout();
            match retry_at.map(|at| self.clock.until(at)) {
                Some(wait) => _ = monoio::time::timeout(wait, self.freed.notified()).await,
                None => self.freed.notified().await,
            }
        }
        let number = self.last_number.replace(self.last_number.get() + 1);
        let mut lanes = self.lanes.borrow_mut();
        let mut loads = self.bytes_by_lane.borrow_mut();
        let lane = (0..lanes.lanes_for(message_bytes)).min_by_key(|it| loads[*it]).unwrap_or(0);
        loads[lane] += message_bytes;
        lanes.begin_poll(self.clock.now(), number, message_bytes);
        AdmittedPoll { polls: self, number, lane, message_bytes, delivery: None }
    }
}

impl AdmittedPoll<'_> {
    /// The index of the connection on which the poll must be sent.
    pub fn lane(&self) -> usize {
        self.lane
    }

    /// Records that the reply has arrived, and releases the reservation.
    pub fn handle_reply(mut self, delivery: Delivery) {
        self.delivery = Some(delivery);
    }
}

impl Drop for AdmittedPoll<'_> {
    fn drop(&mut self) {
        self.polls.bytes_by_lane.borrow_mut()[self.lane] -= self.message_bytes;
        self.polls.lanes.borrow_mut().end_poll(self.polls.clock.now(), self.number, self.delivery);
        self.polls.freed.notify_one();
    }
}
