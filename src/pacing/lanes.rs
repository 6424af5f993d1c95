//! Paces the polls of a reader that is alone on its path, such as `verify` or a routed mirror, and
//! says over how many connections, or *lanes*, it should spread them.
//!
//! The budget determines how large a poll is, how many polls are in flight, and how many lanes
//! carry them. A poll that is larger than the whole budget is sent when no other is in flight.

use super::{
    Delivery, Direction, InFlightWindow, POLLS_PER_CONNECTION, PacedTransfer, PathController,
    is_bulk,
};
use crate::batch::FeedId;
use crate::time::{Millis, Now};

/// The bytes that a reply contains in addition to its messages: the headers of the frame and of one
/// record.
const REPLY_OVERHEAD: u64 = 528;
/// [`InFlightWindow`] shares its budget among feeds. The reader keeps its own queue of polls, so
/// they all count as a single feed.
const ONLY_FEED: FeedId = FeedId(0);
/// [`PacedLanes::least_poll_bytes`] is what the path delivers in this time, up to this size.
const FLOOR_SECONDS: f64 = 1.0;
const MAX_FLOOR_BYTES: u64 = 2 << 20;

#[derive(Debug)]
pub(crate) struct PacedLanes {
    controller: PathController,
    window: InFlightWindow,
    max_lanes: usize,
}

impl PacedLanes {
    pub fn new(max_lanes: usize) -> PacedLanes {
        let controller = PathController::new(1, Direction::Read);
        let window = InFlightWindow::new(controller.grant(Millis(0), 0));
        PacedLanes { controller, window, max_lanes }
    }

    pub fn is_path_long(&self) -> bool {
        self.window.grant().is_path_long()
    }

    /// One connection fills a short path, so further ones would only cost their logins.
    fn lane_count(&self) -> usize {
        let wanted = if self.is_path_long() { self.window.grant().max_read_connections } else { 1 };
        wanted.min(self.max_lanes)
    }

    /// How many bytes one poll should ask for, if the reader could make `side_by_side` at once.
    pub fn poll_bytes(&mut self, side_by_side: usize) -> u64 {
        self.window.max_request_bytes(side_by_side.min(self.lane_count() * POLLS_PER_CONNECTION))
    }

    /// The size below which a reader of a whole log should not make its polls, whatever the budget.
    ///
    /// A slow server nearby looks like a long path, but takes much the same time for a poll of any
    /// size. Smaller polls would lower its rate, and that would shrink them again. The floor
    /// follows the rate because a proxy nearby may hide a thin link.
    pub fn least_poll_bytes(&self) -> u64 {
        let rate = self.controller.nearby_rate().unwrap_or(0.0);
        MAX_FLOOR_BYTES.min((rate * FLOOR_SECONDS) as u64)
    }

    /// Whether the budget has room for a reply with this many bytes of messages. If not, it may
    /// have room when a poll has ended, or at [`PacedLanes::poll_timeout`].
    pub fn has_room(&mut self, now: Now, message_bytes: u64) -> bool {
        self.window.pop_admitted_feed(now);
        self.window.admit_or_enqueue(ONLY_FEED, message_bytes + REPLY_OVERHEAD)
    }

    pub fn poll_timeout(&self) -> Option<Millis> {
        self.window.poll_timeout()
    }

    /// The number of lanes among which a poll may choose. A small one gets only the first, because
    /// it is not worth the login that a further connection needs.
    pub fn lanes_for(&self, message_bytes: u64) -> usize {
        if is_bulk(message_bytes) { self.lane_count() } else { 1 }
    }

    /// Counts a poll as in flight. Its `number` must be greater than that of every earlier one.
    pub fn begin_poll(&mut self, now: Now, number: u64, message_bytes: u64) {
        let bytes = message_bytes + REPLY_OVERHEAD;
        let allowed_bytes = self.poll_bytes(usize::MAX);
        let transfer = PacedTransfer { feed: ONLY_FEED, bytes, allowed_bytes };
        self.window.begin_request(now, number, transfer);
    }

    /// Ends a poll, which has no `delivery` if it has failed.
    pub fn end_poll(&mut self, now: Now, number: u64, delivery: Option<Delivery>) {
        self.window.end_request(now, number, delivery);
        if let Some(report) = self.window.poll_report(now.mono) {
            self.controller.handle_report(now.mono, 0, report);
            self.window.handle_grant(self.controller.grant(now.mono, 0));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::time::Duration;

    use super::*;
    use crate::pacing::{Grant, TcpRoundTrip};
    use crate::time::UnixMicros;

    const NOW: Now = Now { mono: Millis(0), wall: UnixMicros(0) };

    /// Lanes with the first budget, on a path that has been measured. The stagger period is too
    /// short to delay a poll.
    fn measured(is_long: bool) -> PacedLanes {
        let mut lanes = PacedLanes::new(8);
        let stagger_period = Duration::from_micros(is_long.into());
        let grant = Grant { stagger_period, max_read_connections: 4, ..*lanes.window.grant() };
        lanes.window.handle_grant(grant);
        lanes
    }

    /// Returns the number of lanes for the poll, if there is room for it.
    fn try_poll(lanes: &mut PacedLanes, number: u64, bytes: u64) -> Option<usize> {
        let count = lanes.has_room(NOW, bytes).then(|| lanes.lanes_for(bytes))?;
        lanes.begin_poll(NOW, number, bytes);
        Some(count)
    }

    #[test]
    fn only_a_long_path_spreads_the_polls_over_four_connections() {
        for (is_long, expected) in [(true, &[4; 8][..]), (false, &[1; 2])] {
            let mut lanes = measured(is_long);
            let used = (0..).map_while(|number| {
                let bytes = lanes.poll_bytes(usize::MAX);
                try_poll(&mut lanes, number, bytes)
            });
            assert_eq!(Vec::from_iter(used), expected);
        }
    }

    /// Reads for a minute from a server that answers one poll at a time, and needs `millis` for the
    /// bytes of each. Returns the mean size of a poll.
    fn mean_poll_bytes(tcp_round_trip: Duration, millis: impl Fn(u64) -> u64) -> u64 {
        let at = |millis| Now { mono: Millis(millis), wall: UnixMicros(millis * 1000) };
        let tcp_round_trip =
            Some(TcpRoundTrip { smoothed: tcp_round_trip, minimum: tcp_round_trip });
        let mut lanes = PacedLanes::new(8);
        let mut replies = VecDeque::new();
        let mut sizes = Vec::new();
        for now in 0..60_000 {
            if let Some((_, number)) = replies.pop_front_if(|(due, _)| *due <= now) {
                let delivery = Delivery { tcp_round_trip, ..Delivery::default() };
                lanes.end_poll(at(now), number, Some(delivery));
            }
            let bytes = lanes.poll_bytes(usize::MAX).max(lanes.least_poll_bytes()).min(4 << 20);
            if lanes.has_room(at(now), bytes) {
                lanes.begin_poll(at(now), now, bytes);
                let start = replies.back().map_or(now, |(due, _)| *due);
                replies.push_back((start + millis(bytes), now));
                sizes.push(bytes);
            }
        }
        sizes.iter().sum::<u64>() / sizes.len() as u64
    }

    #[test]
    fn polls_stay_large_for_a_slow_server_nearby_but_not_for_a_thin_link_behind_a_proxy() {
        let near = Duration::from_micros(100);
        for millis in [30, 100, 400] {
            let mean = mean_poll_bytes(near, |_| millis);
            assert!(mean > 1 << 20, "{mean} bytes at {millis} ms");
        }
        let mean = mean_poll_bytes(near, |bytes| bytes / 100);
        assert!(mean < 150_000, "{mean} bytes at 100 kB/s");
    }

    #[test]
    fn a_large_poll_goes_alone_and_small_ones_use_the_first_connection() {
        let mut lanes = measured(true);
        assert_eq!(try_poll(&mut lanes, 1, 10 << 20), Some(4));
        assert_eq!(try_poll(&mut lanes, 2, 100), None);
        lanes.end_poll(NOW, 1, None);
        assert_eq!([2, 3].map(|number| try_poll(&mut lanes, number, 100)), [Some(1); 2]);

        let large = try_poll(&mut lanes, 4, 10 << 20);
        assert!(large.is_some(), "a poll that gave up waiting holds no place");
    }
}
