//! Times the requests of a feed. From the times follow the sizes of its polls and sends, and the
//! round trip to the destination that status shows.
//!
//! The round trip is the minimum since the connection came up, because queueing and transfer time
//! say nothing about the path. Resume queries precede every send, so a sample always exists.

use std::time::Duration;

use crate::fanout::send_size::SendSize;
use crate::shard::pipeline::waiter::Purpose;
use crate::time::Now;

/// Feeds with a shorter round trip can take turns at the buffers without leaving the path idle.
const NEAR: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RttEstimator {
    /// The request that is being timed at the destination, and when it went out.
    downstream: Option<(Purpose, Now)>,
    upstream: Option<(Purpose, Now)>,
    /// The time of the reply that is being handled.
    took: Option<Duration>,
    least: Option<Duration>,
    pub poll_size: SendSize,
    pub send_size: SendSize,
    /// The latest send was a probe.
    pub is_probing: bool,
    /// The latest poll was one.
    pub is_poll_probe: bool,
    /// Sends that were acked since the daemon started.
    pub sends: u64,
    /// Upstream records that those sends carried, whole or in part.
    pub records: u64,
}

impl RttEstimator {
    /// Times the kinds of request that a feed has at most one of in flight on each side.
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
            self.least = Some(self.least.map_or(took, |least| least.min(took)));
        }
        let timed = downstream.or_else(|| self.upstream.take_if(is_timed));
        self.took = timed.map(|(_, at)| now.since(at));
        timed.is_some_and(|(_, at)| now.mono.since(at.mono) < NEAR)
    }

    /// The reply was to a poll, and had this many bytes.
    pub fn handle_poll(&mut self, bytes: u64) {
        if let Some(took) = self.took.take() {
            self.poll_size.handle_reply(bytes, took, self.is_poll_probe);
        }
    }

    /// The reply was the ack of a send.
    pub fn handle_ack(&mut self, records: u32, bytes: u64) {
        self.sends += 1;
        self.records += u64::from(records);
        if let Some(took) = self.took.take() {
            self.send_size.handle_reply(bytes, took, self.is_probing);
        }
    }

    /// The connection to the destination has ended, and the next one may lead elsewhere. The size
    /// of sends stays, because a frame limit shows only if the same size is reset several times.
    pub fn forget(&mut self) {
        (self.downstream, self.least) = (None, None);
    }

    pub fn least(&self) -> Option<Duration> {
        self.least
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
            assert_eq!(rtt.least(), Some(Duration::from_millis(least)), "{from}");
        }
    }

    #[test]
    fn only_an_answer_to_what_was_asked_counts() {
        let mut rtt = RttEstimator::default();
        rtt.handle_request(Purpose::Tail, at(10));
        rtt.handle_request(Purpose::Poll, at(20));
        rtt.handle_reply(Purpose::Poll, at(20));
        assert_eq!(rtt.least(), None, "upstream is another way");
        rtt.handle_request(Purpose::Send, at(30));
        rtt.handle_reply(Purpose::Tail, at(31));
        assert_eq!(rtt.least(), None, "an answer that came late");
        rtt.handle_reply(Purpose::Send, at(39));
        assert_eq!(rtt.least(), Some(Duration::from_millis(9)));
        rtt.handle_ack(7, 100);
        rtt.forget();
        assert_eq!((rtt.least(), rtt.sends, rtt.records), (None, 1, 7));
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
