//! Bounds the bytes that the polls of one client have requested and not yet received.
//!
//! One number, the budget, decides how large a poll is, how many are in flight, and how many
//! connections carry them. A poll that is larger than the budget goes alone.
//!
//! The budget grows while it is in use and replies take about as long as on an idle path. It
//! shrinks when they take much longer, because further bytes would only wait in a queue.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};

/// The bytes of a reply besides its messages: the headers of the frame and of one record.
const REPLY_OVERHEAD: u64 = 528;
/// The budget is spent in about this many polls, so that the link stays busy between two replies.
const POLLS_PER_BUDGET: u64 = 4;
/// The largest reply that is worth asking for.
const MAX_POLL_BYTES: u64 = 4 << 20;
/// The bytes in flight that one connection carries with the kernel's default buffers.
const LANE_BYTES: u64 = 2 << 20;
/// The most connections to one node. Each costs a login.
const MAX_LANES: usize = 8;
/// A link of 256 kbit/s carries the first budget in two seconds.
const FIRST_BUDGET: u64 = 64 << 10;
const MIN_BUDGET: u64 = 16 << 10;
const MAX_BUDGET: u64 = 64 << 20;
/// A reply is late after twice the least latency plus this time.
const TOLERATED_DELAY: Duration = Duration::from_millis(50);

pub(super) struct PollWindow {
    budget: Cell<u64>,
    least_latency: Cell<Duration>,
    /// The expected bytes of the polls in flight on each connection.
    lanes: RefCell<[u64; MAX_LANES]>,
    /// Held by the poll that is admitted next, so that polls keep their order.
    turn: Semaphore,
    freed: Notify,
}

/// A poll's share of the budget, until it is dropped.
pub(super) struct AdmittedPoll<'a> {
    window: &'a PollWindow,
    lane: usize,
    bytes: u64,
    /// At least half of the budget was in use when the poll began.
    is_limited: bool,
}

impl PollWindow {
    pub fn new() -> PollWindow {
        PollWindow {
            budget: Cell::new(FIRST_BUDGET),
            least_latency: Cell::new(Duration::MAX),
            lanes: RefCell::default(),
            turn: Semaphore::new(1),
            freed: Notify::new(),
        }
    }

    /// The size that the messages of one reply should have.
    pub fn poll_bytes(&self) -> u64 {
        (self.budget.get() / POLLS_PER_BUDGET).min(MAX_POLL_BYTES)
    }

    /// Waits until the budget has room for a reply with this many bytes of messages.
    pub async fn admit(&self, message_bytes: u64) -> AdmittedPoll<'_> {
        let bytes = message_bytes + REPLY_OVERHEAD;
        let _turn = self.turn.acquire().await;
        while self.in_flight() > 0 && self.in_flight() + bytes > self.budget.get() {
            self.freed.notified().await;
        }
        let mut lanes = self.lanes.borrow_mut();
        let with_room = lanes.iter().position(|load| *load < LANE_BYTES);
        let least_loaded = || (0..MAX_LANES).min_by_key(|lane| lanes[*lane]);
        let lane = with_room.or_else(least_loaded).unwrap_or(0);
        lanes[lane] += bytes;
        let is_limited = 2 * lanes.iter().sum::<u64>() >= self.budget.get();
        AdmittedPoll { window: self, lane, bytes, is_limited }
    }

    fn in_flight(&self) -> u64 {
        self.lanes.borrow().iter().sum()
    }
}

impl AdmittedPoll<'_> {
    /// The connection that the poll is sent on.
    pub fn lane(&self) -> usize {
        self.lane
    }

    /// A reply with this many bytes of messages has arrived, `latency` after the poll was sent.
    pub fn handle_reply(self, message_bytes: u64, latency: Duration) {
        let PollWindow { budget, least_latency, .. } = self.window;
        let bytes = message_bytes + REPLY_OVERHEAD;
        least_latency.set(least_latency.get().min(latency));
        if latency > 2 * least_latency.get() + TOLERATED_DELAY {
            budget.set(budget.get().saturating_sub(bytes / 2).max(MIN_BUDGET));
        } else if self.is_limited {
            budget.set((budget.get() + 2 * bytes).min(MAX_BUDGET));
        }
    }
}

impl Drop for AdmittedPoll<'_> {
    fn drop(&mut self) {
        self.window.lanes.borrow_mut()[self.lane] -= self.bytes;
        self.window.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::pin::pin;

    use super::*;
    use crate::admin_client::testing::run_until_stalled;

    /// Polls a backlog over a link with a round trip of 80 ms. Returns the bytes in flight at the
    /// end, and the longest latency in seconds.
    fn read_backlog(bytes_per_second: f64) -> (u64, f64) {
        let window = PollWindow::new();
        let mut polls = VecDeque::new();
        let [mut now, mut busy_until, mut longest] = [0.0_f64; 3];
        run_until_stalled(pin!(window.admit(0)))
            .unwrap()
            .handle_reply(0, Duration::from_millis(80));
        for _ in 0..500 {
            while let Some(poll) = run_until_stalled(pin!(window.admit(window.poll_bytes()))) {
                busy_until = busy_until.max(now + 0.08) + poll.bytes as f64 / bytes_per_second;
                polls.push_back((poll, now, busy_until));
            }
            let (poll, sent_at, arrives_at) = polls.pop_front().unwrap();
            now = arrives_at;
            longest = longest.max(now - sent_at);
            let bytes = poll.bytes - REPLY_OVERHEAD;
            poll.handle_reply(bytes, Duration::from_secs_f64(now - sent_at));
        }
        (window.in_flight(), longest)
    }

    #[test]
    fn the_bytes_in_flight_fill_the_link_and_do_not_flood_it() {
        for rate in [32e3, 250e3, 12.5e6, 125e6] {
            let (in_flight, longest) = read_backlog(rate);
            let wanted = rate * 0.04..rate * 0.5 + MIN_BUDGET as f64;
            assert!(wanted.contains(&(in_flight as f64)), "{in_flight} bytes at {rate}");
            assert!(longest < 2.5, "{longest} s at {rate}");
        }
    }
}
