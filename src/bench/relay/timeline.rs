//! Derives the rates of one run of `bench relay` from the times at which its acks were seen.
//!
//! Across a link the time counts from the copier's launch. A copier may have read many messages
//! before its first ack, so a rate that counted from there could exceed that of the link. Without a
//! link a run takes about a second, and counts from the first ack so that logins do not weigh in.

use std::time::Duration;

/// The part of a run across a link that is reported as its start.
const START: Duration = Duration::from_secs(4);
/// A run counts as stalled if it has had no ack for this long when it ends. A shorter silence is
/// normal, because a send may still be in flight.
const STALL: Duration = Duration::from_secs(3);

/// A number of acked messages, and the time that they took.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct AckCount {
    pub messages: u64,
    pub elapsed: Duration,
}

/// The two parts of a run across a link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct RunPhases {
    /// The messages that were acked within [`START`].
    pub start_messages: u64,
    /// Messages per second from the last of those acks on. `None` if no ack followed.
    pub steady_rate: Option<f64>,
}

/// The acks that the figures of a run depend on. All times count from the copier's launch.
#[derive(Debug, Default)]
pub(super) struct AckTimeline {
    has_link: bool,
    first: Option<AckCount>,
    last_of_start: AckCount,
    last: AckCount,
}

impl AckCount {
    fn since(self, earlier: AckCount) -> AckCount {
        AckCount {
            messages: self.messages - earlier.messages,
            elapsed: self.elapsed.saturating_sub(earlier.elapsed).max(Duration::from_micros(1)),
        }
    }
}

impl AckTimeline {
    pub fn new(has_link: bool) -> AckTimeline {
        AckTimeline { has_link, ..AckTimeline::default() }
    }

    /// Records that the destination had this many messages at this time.
    pub fn record(&mut self, messages: u64, elapsed: Duration) {
        if messages <= self.last.messages {
            return;
        }
        self.last = AckCount { messages, elapsed };
        self.first.get_or_insert(self.last);
        if elapsed <= START {
            self.last_of_start = self.last;
        }
    }

    /// Records the end of the run. The run is normally timed up to its last ack. If it has stalled,
    /// it is timed up to its end instead, so that the stall lowers the reported rate.
    pub fn end(&mut self, elapsed: Duration) {
        if elapsed >= self.last.elapsed + STALL {
            self.last.elapsed = elapsed;
        }
    }

    pub fn messages(&self) -> u64 {
        self.last.messages
    }

    /// Whether the run has been timed for `limit`. A run without an ack has no rate, so it goes on.
    pub fn has_lasted(&self, limit: Duration, elapsed: Duration) -> bool {
        self.first.is_some_and(|first| {
            elapsed >= if self.has_link { limit } else { first.elapsed + limit }
        })
    }

    /// The messages and the time that give the rate of the run. If all messages arrived between two
    /// checks, they count from the launch even without a link.
    pub fn timed(&self) -> AckCount {
        let first = self.first.filter(|first| !self.has_link && *first != self.last);
        self.last.since(first.unwrap_or_default())
    }

    /// Returns `None` without a link.
    pub fn phases(&self) -> Option<RunPhases> {
        let AckCount { messages, elapsed } = self.last.since(self.last_of_start);
        let steady_rate = (messages > 0).then(|| messages as f64 / elapsed.as_secs_f64());
        let start_messages = self.last_of_start.messages;
        self.has_link.then_some(RunPhases { start_messages, steady_rate })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each ack is a number of messages and a time in seconds.
    fn timeline(has_link: bool, acks: &[(u64, u64)]) -> AckTimeline {
        let mut timeline = AckTimeline::new(has_link);
        for &(messages, seconds) in acks {
            timeline.record(messages, Duration::from_secs(seconds));
        }
        timeline
    }

    fn count(messages: u64, seconds: u64) -> AckCount {
        AckCount { messages, elapsed: Duration::from_secs(seconds) }
    }

    #[test]
    fn a_run_counts_from_its_launch_only_across_a_link() {
        let acks = [(0, 1), (400, 2), (500, 4), (2_100, 20), (2_100, 21)];
        assert_eq!(timeline(true, &acks).timed(), count(2_100, 20));
        assert_eq!(timeline(false, &acks).timed(), count(1_700, 18));
        assert_eq!(timeline(false, &acks[..2]).timed(), count(400, 2));
    }

    #[test]
    fn a_stall_at_the_end_of_a_run_lowers_its_rate() {
        for (end, timed) in [(3, 2), (20, 20)] {
            let mut timeline = timeline(true, &[(400, 2)]);
            timeline.end(Duration::from_secs(end));
            assert_eq!(timeline.timed(), count(400, timed));
        }
    }

    #[test]
    fn the_start_is_apart_from_the_steady_rate() {
        let phases = |start_messages, steady_rate| Some(RunPhases { start_messages, steady_rate });
        let acks = [(400, 2), (500, 4), (600, 5), (2_100, 20)];
        assert_eq!(timeline(true, &acks).phases(), phases(500, Some(100.0)));
        assert_eq!(timeline(true, &acks[..2]).phases(), phases(500, None));
        assert_eq!(timeline(true, &acks[2..]).phases(), phases(0, Some(105.0)));
        assert_eq!(timeline(false, &acks).phases(), None);
    }

    #[test]
    fn a_limit_counts_as_the_rate_does_and_needs_an_ack() {
        let [limit, later] = [20, 22].map(Duration::from_secs);
        assert!(timeline(true, &[(1, 2)]).has_lasted(limit, limit));
        assert!(!timeline(false, &[(1, 2)]).has_lasted(limit, limit));
        assert!(timeline(false, &[(1, 2)]).has_lasted(limit, later));
        assert!(!timeline(true, &[(0, 2)]).has_lasted(limit, later));
    }
}
