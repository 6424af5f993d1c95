//! The round-trip time to the destination, and counts of the sends that went there.
//!
//! The estimate is the minimum since the connection came up, because queueing and transfer time
//! say nothing about the path. Resume queries precede every send, so a sample always exists. The
//! clock counts milliseconds and shows a shorter time as 0 or 1, so only 2 ms is known to be long.

use std::time::Duration;

use crate::shard::pipeline::conns::Purpose;
use crate::time::Millis;

/// The shortest round trip that counts as long.
const FAR: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RttEstimator {
    /// The request that is being timed at the destination, and when it went out.
    downstream: Option<(Purpose, Millis)>,
    upstream: Option<(Purpose, Millis)>,
    least: Option<Duration>,
    /// Sends that were acked since the daemon started.
    pub sends: u64,
    /// Upstream records that those sends carried, whole or in part.
    pub records: u64,
}

impl RttEstimator {
    /// Times the kinds of request that a feed has at most one of in flight on each side.
    pub fn handle_request(&mut self, purpose: Purpose, now: Millis) {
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
    pub fn handle_reply(&mut self, purpose: Purpose, now: Millis) -> bool {
        let Some((_, at)) = self.downstream.take_if(|(timed, _)| *timed == purpose) else {
            let timed = self.upstream.take_if(|(timed, _)| *timed == purpose);
            return timed.is_some_and(|(_, at)| now.since(at) < FAR);
        };
        let took = now.since(at);
        self.least = Some(self.least.map_or(took, |least| least.min(took)));
        took < FAR
    }

    pub fn handle_ack(&mut self, records: u32) {
        self.sends += 1;
        self.records += u64::from(records);
    }

    /// The connection has ended, and the next one may lead elsewhere.
    pub fn forget(&mut self) {
        (self.downstream, self.least) = (None, None);
    }

    pub fn least(&self) -> Option<Duration> {
        self.least
    }

    /// Whether the number of sends limits the rate more than their size does.
    pub fn is_far(&self) -> bool {
        self.least.is_some_and(|least| least >= FAR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_time_counts_and_one_tick_of_the_clock_is_near() {
        let mut rtt = RttEstimator::default();
        assert!(!rtt.is_far(), "nothing is known");
        for (purpose, from, to, far) in [
            (Purpose::Tail, 100, 105, true),
            (Purpose::Send, 200, 290, true),
            (Purpose::Send, 300, 302, true),
            (Purpose::Send, 400, 401, false),
            (Purpose::Send, 450, 450, false),
            (Purpose::Send, 500, 900, false),
        ] {
            rtt.handle_request(purpose, Millis(from));
            rtt.handle_reply(purpose, Millis(to));
            assert_eq!(rtt.is_far(), far, "{from}");
        }
        assert_eq!(rtt.least(), Some(Duration::ZERO));
    }

    #[test]
    fn only_an_answer_to_what_was_asked_counts() {
        let mut rtt = RttEstimator::default();
        rtt.handle_request(Purpose::Tail, Millis(10));
        rtt.handle_request(Purpose::Poll, Millis(20));
        rtt.handle_reply(Purpose::Poll, Millis(20));
        assert_eq!(rtt.least(), None, "upstream is another way");
        rtt.handle_request(Purpose::Send, Millis(30));
        rtt.handle_reply(Purpose::Tail, Millis(31));
        assert_eq!(rtt.least(), None, "an answer that came late");
        rtt.handle_reply(Purpose::Send, Millis(39));
        assert_eq!(rtt.least(), Some(Duration::from_millis(9)));
        rtt.handle_ack(7);
        rtt.forget();
        assert_eq!((rtt.least(), rtt.sends, rtt.records), (None, 1, 7));
    }
}
