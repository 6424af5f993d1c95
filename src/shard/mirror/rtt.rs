//! Measures how long a feed's requests take. The times decide the size of its polls and sends, and
//! give the round-trip time to the destination that status shows.
//!
//! That round-trip time is the minimum since the connection came up, because longer times include
//! queueing and transfer. A sample always exists, since the queries of a resume precede every send.

use std::time::Duration;

use crate::fanout::send_size::SendSize;
use crate::shard::pipeline::waiter::Purpose;
use crate::time::Now;

/// A connection with a shorter round trip than this counts as near. Its feeds can use the shard's
/// buffers one after the other without leaving the network idle.
const NEAR: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RttEstimator {
    /// The request that is being timed at the destination, and when it went out.
    downstream: Option<(Purpose, Now)>,
    upstream: Option<(Purpose, Now)>,
    /// How long the request took whose reply is being handled.
    latest_duration: Option<Duration>,
    min_round_trip: Option<Duration>,
    pub poll_size: SendSize,
    pub send_size: SendSize,
    /// Whether the latest send was kept to one message in order to measure the network delay.
    pub is_send_probe: bool,
    /// Whether the latest poll was kept to one message in order to measure the network delay.
    pub is_poll_probe: bool,
    /// The number of sends that were acked since this feed was created.
    pub sends: u64,
    /// The number of upstream records that the acked sends carried, whole or in part.
    pub records: u64,
}

impl RttEstimator {
    /// Starts timing a request. A kind of request is timed only if a feed never has two of them in
    /// flight on the same side, so that the reply can be matched to it.
    pub fn handle_request(&mut self, purpose: Purpose, now: Now) {
        use Purpose::{
            CompareDownstream, DownstreamTopic, Locate, Poll, Send, Tail, UpstreamTopic,
        };
        match purpose {
            DownstreamTopic | Tail | CompareDownstream | Send => {
                self.downstream = Some((purpose, now))
            }
            UpstreamTopic | Locate | Poll => self.upstream = Some((purpose, now)),
            _ => {}
        }
    }

    /// Returns whether the reply shows that the round trip of its connection is short.
    pub fn handle_reply(&mut self, purpose: Purpose, now: Now) -> bool {
        let is_timed = |(timed, _): &mut (Purpose, Now)| *timed == purpose;
        let downstream = self.downstream.take_if(is_timed);
        if let Some((_, at)) = downstream {
            let took = now.mono.since(at.mono);
            self.min_round_trip = Some(self.min_round_trip.map_or(took, |least| least.min(took)));
        }
        let timed = downstream.or_else(|| self.upstream.take_if(is_timed));
        self.latest_duration = timed.map(|(_, at)| now.since(at));
        timed.is_some_and(|(_, at)| now.mono.since(at.mono) < NEAR)
    }

    /// Adjusts the size of polls after a reply of `bytes`. Call [`RttEstimator::handle_reply`]
    /// first.
    pub fn handle_poll(&mut self, bytes: u64) {
        if let Some(took) = self.latest_duration.take() {
            self.poll_size.handle_reply(bytes, took, self.is_poll_probe);
        }
    }

    /// Counts an acked send, and adjusts the size of sends. Call [`RttEstimator::handle_reply`]
    /// first.
    pub fn handle_ack(&mut self, records: u32, bytes: u64) {
        self.sends += 1;
        self.records += u64::from(records);
        if let Some(took) = self.latest_duration.take() {
            self.send_size.handle_reply(bytes, took, self.is_send_probe);
        }
    }

    /// Forgets the round-trip time, because the next connection may lead to another node. The size
    /// of sends is kept: a server's frame limit is recognized only when the same size causes
    /// several resets.
    pub fn forget_round_trip(&mut self) {
        self.downstream = None;
        self.min_round_trip = None;
    }

    pub fn min_round_trip(&self) -> Option<Duration> {
        self.min_round_trip
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fanout::send_size::LEAST;
    use crate::time::{Millis, UnixMicros};

    fn at(millis: u64) -> Now {
        Now { mono: Millis(millis), wall: UnixMicros(millis * 1_000) }
    }

    #[test]
    fn the_least_time_counts_and_one_tick_of_the_clock_is_near() {
        let mut rtt = RttEstimator::default();
        for (purpose, from, to, is_near, least) in [
            (Purpose::Tail, 100, 105, false, 5),
            (Purpose::Send, 200, 290, false, 5),
            (Purpose::Send, 300, 302, false, 2),
            (Purpose::Send, 400, 401, true, 1),
            (Purpose::Send, 450, 450, true, 0),
            (Purpose::Send, 500, 900, false, 0),
        ] {
            rtt.handle_request(purpose, at(from));
            assert_eq!(rtt.handle_reply(purpose, at(to)), is_near, "{from}");
            assert_eq!(rtt.min_round_trip(), Some(Duration::from_millis(least)), "{from}");
        }
    }

    #[test]
    fn only_an_answer_to_what_was_asked_counts() {
        let mut rtt = RttEstimator::default();
        rtt.handle_request(Purpose::Tail, at(10));
        rtt.handle_request(Purpose::Poll, at(20));
        rtt.handle_reply(Purpose::Poll, at(20));
        assert_eq!(rtt.min_round_trip(), None, "upstream is another way");
        rtt.handle_request(Purpose::Send, at(30));
        rtt.handle_reply(Purpose::Tail, at(31));
        assert_eq!(rtt.min_round_trip(), None, "an answer that came late");
        rtt.handle_reply(Purpose::Send, at(39));
        assert_eq!(rtt.min_round_trip(), Some(Duration::from_millis(9)));
        rtt.handle_ack(7, 100);
        rtt.forget_round_trip();
        assert_eq!((rtt.min_round_trip(), rtt.sends, rtt.records), (None, 1, 7));
    }

    #[test]
    fn slow_acks_enlarge_the_sends_although_queries_are_fast() {
        let mut rtt = RttEstimator::default();
        rtt.handle_request(Purpose::Tail, at(0));
        rtt.handle_reply(Purpose::Tail, at(0));
        for (bytes, from, to) in [(100, 10, 20), (LEAST, 20, 31)] {
            rtt.handle_request(Purpose::Send, at(from));
            rtt.handle_reply(Purpose::Send, at(to));
            rtt.handle_ack(1, bytes);
        }
        assert!(rtt.send_size.bytes() > 4 * LEAST, "{rtt:?}");
        assert_eq!(rtt.poll_size.bytes(), LEAST, "upstream is another way");
    }
}
