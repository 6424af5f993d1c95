//! Limits the bytes that the polls of one admin client have in flight, so that a command such as
//! `verify` fills a fast link but does not flood a slow one. It uses the same controller as the
//! daemon's feeds ([`crate::pacing`]).
//!
//! The controller's budget determines how large a poll is, how many polls are in flight, and how
//! many connections carry them. A poll that is larger than the whole budget is sent when no other
//! is in flight.

use std::cell::RefCell;

use tokio::sync::{Notify, Semaphore};

use crate::batch::FeedId;
use crate::pacing::{
    Delivery, Direction, InFlightWindow, POLLS_PER_CONNECTION, PacedTransfer, PathController,
    is_bulk,
};
use crate::shard::driver::clock::Clock;

/// The bytes that a reply contains in addition to its messages: the headers of the frame and of one
/// record.
const REPLY_OVERHEAD: u64 = 528;
/// The upper limit on the recommended size of a poll, however large the budget is.
const MAX_POLL_BYTES: u64 = 4 << 20;
/// Replaces [`MAX_POLL_BYTES`] on a short path, where larger replies would only leave the CPU
/// caches before they are used. Much smaller polls are slower too, because a server walks through a
/// large record for each poll that begins within it.
const MAX_NEARBY_POLL_BYTES: u64 = 2 << 20;
/// The maximum number of connections (lanes) to one node. It is small because each needs a login.
const MAX_LANES: usize = 8;
/// `InFlightWindow` shares its budget among feeds. The polls here wait in their own queue, so they
/// are all presented to it as a single feed.
const ONLY_FEED: FeedId = FeedId(0);

pub(super) struct PollWindow {
    clock: Clock,
    paced: RefCell<PacedPolls>,
    /// The poll that is next in line holds this semaphore while it waits for room, so that polls
    /// are admitted in the order of their arrival.
    turn: Semaphore,
    freed: Notify,
}

struct PacedPolls {
    controller: PathController,
    window: InFlightWindow,
    last_number: u64,
    /// For each connection, the expected size of the replies to the polls that are in flight on it.
    lanes: [u64; MAX_LANES],
}

/// A poll's reservation in the budget. Dropping it releases the reservation.
pub(super) struct AdmittedPoll<'a> {
    polls: &'a PollWindow,
    number: u64,
    lane: usize,
    bytes: u64,
    delivery: Option<Delivery>,
}

impl PollWindow {
    pub fn new() -> PollWindow {
        let clock = Clock::start();
        let controller = PathController::new(1, Direction::Read);
        let window = InFlightWindow::new(controller.grant(clock.now().mono, 0));
        let paced = PacedPolls { controller, window, last_number: 0, lanes: [0; MAX_LANES] };
        PollWindow {
            clock,
            paced: RefCell::new(paced),
            turn: Semaphore::new(1),
            freed: Notify::new(),
        }
    }

    /// How many bytes of messages one poll should ask for under the current budget.
    pub fn poll_bytes(&self) -> u64 {
        let mut paced = self.paced.borrow_mut();
        let is_long = paced.window.grant().is_path_long();
        paced.allowance().min(if is_long { MAX_POLL_BYTES } else { MAX_NEARBY_POLL_BYTES })
    }

    /// Waits until the budget has room for a reply with this many bytes of messages.
    pub async fn admit(&self, message_bytes: u64) -> AdmittedPoll<'_> {
        let _turn = self.turn.acquire().await;
        loop {
            if let Some(admitted) = self.try_admit(message_bytes + REPLY_OVERHEAD) {
                return admitted;
            }
            let retry_at = self.paced.borrow().window.poll_timeout();
            match retry_at.map(|at| self.clock.until(at)) {
                Some(wait) => _ = monoio::time::timeout(wait, self.freed.notified()).await,
                None => self.freed.notified().await,
            }
        }
    }

    fn try_admit(&self, bytes: u64) -> Option<AdmittedPoll<'_>> {
        let now = self.clock.now();
        let mut paced = self.paced.borrow_mut();
        paced.window.pop_admitted_feed(now);
        if !paced.window.admit_or_enqueue(ONLY_FEED, bytes) {
            return None;
        }
        let lane = paced.lane_for(bytes);
        paced.lanes[lane] += bytes;
        paced.last_number += 1;
        let number = paced.last_number;
        let transfer = PacedTransfer { feed: ONLY_FEED, bytes, allowed_bytes: paced.allowance() };
        paced.window.begin_request(now, number, transfer);
        Some(AdmittedPoll { polls: self, number, lane, bytes, delivery: None })
    }
}

impl PacedPolls {
    /// One connection fills a short path, so further ones would only cost their logins.
    fn connections(&self) -> usize {
        let grant = self.window.grant();
        if grant.is_path_long() { grant.max_read_connections.min(MAX_LANES) } else { 1 }
    }

    fn allowance(&mut self) -> u64 {
        self.window.max_request_bytes(self.connections() * POLLS_PER_CONNECTION)
    }

    /// Chooses the least loaded connection for a poll. A small poll always uses the first
    /// connection, because it is not worth the login that a further connection needs.
    fn lane_for(&self, bytes: u64) -> usize {
        let lanes = if is_bulk(bytes) { self.connections() } else { 1 };
        (0..lanes).min_by_key(|lane| self.lanes[*lane]).unwrap_or(0)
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
        let now = self.polls.clock.now();
        let PacedPolls { controller, window, lanes, .. } = &mut *self.polls.paced.borrow_mut();
        lanes[self.lane] -= self.bytes;
        window.end_request(now, self.number, self.delivery);
        if let Some(report) = window.poll_report(now.mono) {
            controller.handle_report(now.mono, 0, report);
            window.handle_grant(controller.grant(now.mono, 0));
        }
        self.polls.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::pacing::Grant;

    /// A window with the first budget, on a path that has been measured. The stagger period is too
    /// short to delay a poll.
    fn window(is_long: bool) -> PollWindow {
        let polls = PollWindow::new();
        let mut paced = polls.paced.borrow_mut();
        let grant = Grant {
            stagger_period: Duration::from_micros(is_long.into()),
            max_read_connections: 4,
            ..*paced.window.grant()
        };
        paced.window.handle_grant(grant);
        drop(paced);
        polls
    }

    #[test]
    fn only_a_long_path_spreads_the_polls_over_four_connections() {
        for (is_long, expected) in [(true, &[0, 1, 2, 3, 0, 1, 2, 3][..]), (false, &[0, 0])] {
            let polls = window(is_long);
            let admitted =
                Vec::from_iter(std::iter::from_fn(|| polls.try_admit(polls.poll_bytes())));
            assert_eq!(Vec::from_iter(admitted.iter().map(AdmittedPoll::lane)), expected);
        }
    }

    #[test]
    fn a_large_poll_goes_alone_and_small_ones_use_the_first_connection() {
        let polls = window(true);
        let large = polls.try_admit(10 << 20).expect("an empty window has room");
        assert!(polls.try_admit(100).is_none());
        drop(large);
        let small = [polls.try_admit(100), polls.try_admit(100)];
        assert_eq!(small.map(|poll| poll.map(|poll| poll.lane())), [Some(0), Some(0)]);

        let large = polls.try_admit(10 << 20);
        assert!(large.is_some(), "a poll that gave up waiting holds no place");
    }
}
