//! How long the way to the destination and back is, told by the times of asking and hearing, and
//! how much went there.
//!
//! The least time counts that anything took since the connection is up: what a request waits behind
//! others, and how long its bytes take, says nothing about the way. Questions of a resume come
//! before every send, so there is always a figure. The clock counts milliseconds: a way below one
//! shows as 0 or as 1, so that only from 2 on it is known to be long.

use std::time::Duration;

use crate::shard::pipeline::conns::Purpose;
use crate::time::Millis;

/// From here on a round trip is long (M16).
pub const FAR: Duration = Duration::from_millis(2);

/// What is known of the way to the destination.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RttEstimator {
    asked: Option<(Purpose, Millis)>,
    least: Option<Duration>,
    asked_upstream: Option<(Purpose, Millis)>,
    /// Sends that were acked since this start.
    pub sends: u64,
    /// Upstream records that they carried, whole or in part.
    pub records: u64,
}

impl RttEstimator {
    /// A request goes out.
    pub(crate) fn asked(&mut self, purpose: Purpose, now: Millis) {
        if is_there(purpose) {
            self.asked = Some((purpose, now));
        } else if matches!(purpose, Purpose::UpstreamTopic | Purpose::Locate | Purpose::Poll) {
            self.asked_upstream = Some((purpose, now));
        }
    }

    /// It was answered. Gives whether that shows the way which it took to be short.
    pub(crate) fn heard(&mut self, purpose: Purpose, now: Millis) -> bool {
        let Some((_, at)) = self.asked.take_if(|(asked, _)| *asked == purpose) else {
            let asked = self.asked_upstream.take_if(|(asked, _)| *asked == purpose);
            return asked.is_some_and(|(_, at)| now.since(at) < FAR);
        };
        let took = now.since(at);
        self.least = Some(self.least.map_or(took, |least| least.min(took)));
        took < FAR
    }

    /// A send was taken, with so many records.
    pub(crate) fn acked(&mut self, records: u32) {
        self.sends += 1;
        self.records += u64::from(records);
    }

    /// The connection is gone; the next one may lead elsewhere.
    pub(crate) fn forget(&mut self) {
        (self.asked, self.least) = (None, None);
    }

    /// The shortest since the connection is up.
    pub(crate) fn least(&self) -> Option<Duration> {
        self.least
    }

    /// Long enough that bytes count less than sends.
    pub(crate) fn is_far(&self) -> bool {
        self.least.is_some_and(|least| least >= FAR)
    }
}

/// What the destination is asked by the connection that sends too, one at a time.
fn is_there(purpose: Purpose) -> bool {
    matches!(
        purpose,
        Purpose::DownstreamTopic | Purpose::Tail | Purpose::CompareDownstream | Purpose::Send
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_time_counts_and_one_tick_of_the_clock_is_near() {
        let mut trip = RttEstimator::default();
        assert!(!trip.is_far(), "nothing is known");
        for (purpose, from, to, far) in [
            (Purpose::Tail, 100, 105, true),
            (Purpose::Send, 200, 290, true),
            (Purpose::Send, 300, 302, true),
            (Purpose::Send, 400, 401, false),
            (Purpose::Send, 450, 450, false),
            (Purpose::Send, 500, 900, false),
        ] {
            trip.asked(purpose, Millis(from));
            trip.heard(purpose, Millis(to));
            assert_eq!(trip.is_far(), far, "{from}");
        }
        assert_eq!(trip.least(), Some(Duration::ZERO));
    }

    #[test]
    fn only_an_answer_to_what_was_asked_counts() {
        let mut trip = RttEstimator::default();
        trip.asked(Purpose::Tail, Millis(10));
        trip.asked(Purpose::Poll, Millis(20));
        trip.heard(Purpose::Poll, Millis(20));
        assert_eq!(trip.least(), None, "upstream is another way");
        trip.asked(Purpose::Send, Millis(30));
        trip.heard(Purpose::Tail, Millis(31));
        assert_eq!(trip.least(), None, "an answer that came late");
        trip.heard(Purpose::Send, Millis(39));
        assert_eq!(trip.least(), Some(Duration::from_millis(9)));
        trip.acked(7);
        trip.forget();
        assert_eq!((trip.least(), trip.sends, trip.records), (None, 1, 7));
    }
}
