//! Measures how long a feed's requests take. The times decide the size of its polls and sends, and
//! give the round-trip time to the destination that status shows.
//!
//! That round-trip time is the minimum since the connection came up, because longer times include
//! queueing and transfer. A sample always exists, since the queries of a resume precede every send.

use std::time::Duration;

use crate::fanout::send_size::SendSize;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::time::Now;

/// A connection with a shorter round trip than this counts as near. Its feeds can use the shard's
/// buffers one after the other without leaving the network idle.
const MAX_NEAR_ROUND_TRIP: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RttEstimator {
    /// The request that is being timed at the destination, and when it went out.
    timed_destination_request: Option<(RequestPurpose, Now)>,
    timed_upstream_request: Option<(RequestPurpose, Now)>,
    /// How long the request took whose reply is being handled.
    latest_duration: Option<Duration>,
    min_round_trip: Option<Duration>,
    pub poll_size: SendSize,
    pub send_size: SendSize,
    /// Whether the latest send was kept to one message in order to measure the network delay.
    pub send_measures_delay: bool,
    /// Whether the latest poll was kept to one message in order to measure the network delay.
    pub poll_measures_delay: bool,
    /// The number of sends that were acked since this feed was created.
    pub acked_send_count: u64,
    /// The number of upstream records that the acked sends carried, whole or in part.
    pub acked_record_count: u64,
}

impl RttEstimator {
    /// Starts timing a request. A kind of request is timed only if a feed never has two of them in
    /// flight on the same side, so that the reply can be matched to it.
    pub fn handle_request(&mut self, purpose: RequestPurpose, now: Now) {
        use RequestPurpose::{
            CompareDownstream, DownstreamTopic, Locate, Poll, Send, Tail, UpstreamTopic,
        };
        match purpose {
            DownstreamTopic | Tail | CompareDownstream | Send => {
                self.timed_destination_request = Some((purpose, now))
            }
            UpstreamTopic | Locate | Poll => self.timed_upstream_request = Some((purpose, now)),
            _ => {}
        }
    }

    /// Returns whether the reply shows that the round trip of its connection is short.
    pub fn handle_reply(&mut self, purpose: RequestPurpose, now: Now) -> bool {
        let is_timed = |(timed, _): &mut (RequestPurpose, Now)| *timed == purpose;
        let downstream = self.timed_destination_request.take_if(is_timed);
        if let Some((_, at)) = downstream {
            let took = now.mono.since(at.mono);
            self.min_round_trip = Some(self.min_round_trip.map_or(took, |least| least.min(took)));
        }
        let timed = downstream.or_else(|| self.timed_upstream_request.take_if(is_timed));
        self.latest_duration = timed.map(|(_, at)| now.since(at));
        timed.is_some_and(|(_, at)| now.mono.since(at.mono) < MAX_NEAR_ROUND_TRIP)
    }

    /// Adjusts the size of polls after a reply of `bytes`. Call [`RttEstimator::handle_reply`]
    /// first.
    pub fn handle_poll(&mut self, bytes: u64) {
        if let Some(took) = self.latest_duration.take() {
            self.poll_size.handle_reply(bytes, took, self.poll_measures_delay);
        }
    }

    /// Counts an acked send, and adjusts the size of sends. Call [`RttEstimator::handle_reply`]
    /// first.
    pub fn handle_ack(&mut self, records: u32, bytes: u64) {
        self.acked_send_count += 1;
        self.acked_record_count += u64::from(records);
        if let Some(took) = self.latest_duration.take() {
            self.send_size.handle_reply(bytes, took, self.send_measures_delay);
        }
    }

    /// Forgets the round-trip time, because the next connection may lead to another node. The size
    /// of sends is kept: a server's frame limit is recognized only when the same size causes
    /// several resets.
    pub fn forget_round_trip(&mut self) {
        self.timed_destination_request = None;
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
            (RequestPurpose::Tail, 100, 105, false, 5),
            (RequestPurpose::Send, 200, 290, false, 5),
            (RequestPurpose::Send, 300, 302, false, 2),
            (RequestPurpose::Send, 400, 401, true, 1),
            (RequestPurpose::Send, 450, 450, true, 0),
            (RequestPurpose::Send, 500, 900, false, 0),
        ] {
            rtt.handle_request(purpose, at(from));
            assert_eq!(rtt.handle_reply(purpose, at(to)), is_near, "{from}");
            assert_eq!(rtt.min_round_trip(), Some(Duration::from_millis(least)), "{from}");
        }
    }

    #[test]
    fn only_an_answer_to_what_was_asked_counts() {
        let mut rtt = RttEstimator::default();
        rtt.handle_request(RequestPurpose::Tail, at(10));
        rtt.handle_request(RequestPurpose::Poll, at(20));
        rtt.handle_reply(RequestPurpose::Poll, at(20));
        assert_eq!(rtt.min_round_trip(), None, "upstream is another way");
        rtt.handle_request(RequestPurpose::Send, at(30));
        rtt.handle_reply(RequestPurpose::Tail, at(31));
        assert_eq!(rtt.min_round_trip(), None, "an answer that came late");
        rtt.handle_reply(RequestPurpose::Send, at(39));
        assert_eq!(rtt.min_round_trip(), Some(Duration::from_millis(9)));
        rtt.handle_ack(7, 100);
        rtt.forget_round_trip();
        assert_eq!(
            (rtt.min_round_trip(), rtt.acked_send_count, rtt.acked_record_count),
            (None, 1, 7)
        );
    }

    #[test]
    fn slow_acks_enlarge_the_sends_although_queries_are_fast() {
        let mut rtt = RttEstimator::default();
        rtt.handle_request(RequestPurpose::Tail, at(0));
        rtt.handle_reply(RequestPurpose::Tail, at(0));
        for (bytes, from, to) in [(100, 10, 20), (LEAST, 20, 31)] {
            rtt.handle_request(RequestPurpose::Send, at(from));
            rtt.handle_reply(RequestPurpose::Send, at(to));
            rtt.handle_ack(1, bytes);
        }
        assert!(rtt.send_size.bytes() > 4 * LEAST, "{rtt:?}");
        assert_eq!(rtt.poll_size.bytes(), LEAST, "upstream is another way");
    }
}
