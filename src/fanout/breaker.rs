//! The circuit breaker of one destination. It opens after `failure_threshold` consecutive failures,
//! and allows one probe after `cool_down`. Timeouts count as failures. A lost connection or leader
//! does not, because that would open every destination's breaker at once.

use crate::config::BreakerPlan;
use crate::time::Millis;

/// The circuit breaker of one destination.
#[derive(Clone, Debug)]
pub struct Breaker {
    plan: BreakerPlan,
    failures: u32,
    state: BreakerState,
    trips: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BreakerState {
    Closed,
    Open {
        until: Millis,
    },
    /// The probe is outstanding.
    Probing,
}

/// Whether a request may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permit {
    /// A request may be sent now.
    Yes,
    /// Yes, as the only probe.
    Probe,
    /// Not before this time.
    At(Millis),
    /// Not before the probe is answered.
    Wait,
}

impl Breaker {
    /// Creates a closed breaker.
    pub fn new(plan: BreakerPlan) -> Breaker {
        Breaker { plan, failures: 0, state: BreakerState::Closed, trips: 0 }
    }

    /// Whether a request may be sent now.
    pub fn permit(&self, now: Millis) -> Permit {
        match self.state {
            BreakerState::Closed => Permit::Yes,
            BreakerState::Open { until } if now < until => Permit::At(until),
            BreakerState::Open { .. } => Permit::Probe,
            BreakerState::Probing => Permit::Wait,
        }
    }

    /// Records that the request allowed by [`Permit::Probe`] was sent.
    pub fn probe(&mut self) {
        if matches!(self.state, BreakerState::Open { .. }) {
            self.state = BreakerState::Probing;
        }
    }

    /// Records a success. Returns whether it closed the breaker.
    pub fn succeeded(&mut self) -> bool {
        let was_open = self.is_open();
        self.failures = 0;
        self.state = BreakerState::Closed;
        was_open
    }

    /// Records a failure. Returns whether it opened the breaker, or reopened it after a probe.
    pub fn failed(&mut self, now: Millis) -> bool {
        self.failures = self.failures.saturating_add(1);
        let opens = match self.state {
            BreakerState::Closed => self.failures >= self.plan.failure_threshold,
            BreakerState::Probing => true,
            // This is the reply to a request that was sent before the breaker opened.
            BreakerState::Open { .. } => return false,
        };
        if opens {
            self.trips += u64::from(self.state == BreakerState::Closed);
            self.state = BreakerState::Open { until: now + self.plan.cool_down };
        }
        opens
    }

    /// Records an inconclusive result. If it was the probe's, another probe may be sent.
    pub fn undecided(&mut self, now: Millis) {
        if self.state == BreakerState::Probing {
            self.state = BreakerState::Open { until: now };
        }
    }

    /// Records the start of a request. Returns whether it is the probe.
    pub(crate) fn begin_request(&mut self, now: Millis) -> bool {
        let is_probe = self.permit(now) == Permit::Probe;
        if is_probe {
            self.probe();
        }
        is_probe
    }

    /// [`Breaker::failed`] if the failure `counts`, else [`Breaker::undecided`].
    pub(crate) fn handle_failure(&mut self, now: Millis, counts: bool) -> bool {
        if !counts {
            self.undecided(now);
        }
        counts && self.failed(now)
    }

    /// Open, or being probed.
    pub fn is_open(&self) -> bool {
        self.state != BreakerState::Closed
    }

    /// Failures in a row.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// How often the breaker has opened.
    pub fn trips(&self) -> u64 {
        self.trips
    }

    /// The label in status.
    pub fn as_str(&self) -> &'static str {
        match self.state {
            BreakerState::Closed => "closed",
            BreakerState::Open { .. } => "open",
            BreakerState::Probing => "half_open",
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn breaker() -> Breaker {
        let cool_down = Duration::from_secs(30);
        Breaker::new(BreakerPlan { failure_threshold: 3, cool_down })
    }

    #[test]
    fn failures_in_a_row_open_it_and_one_probe_closes_it() {
        let mut breaker = breaker();
        assert!(!breaker.failed(Millis(0)) && !breaker.failed(Millis(1)));
        assert!(!breaker.succeeded(), "a success between them starts over");
        assert!(!breaker.failed(Millis(2)) && !breaker.failed(Millis(3)));
        assert_eq!(breaker.permit(Millis(3)), Permit::Yes);
        assert!(breaker.failed(Millis(4)));
        assert_eq!(breaker.as_str(), "open");
        assert_eq!(breaker.permit(Millis(30_003)), Permit::At(Millis(30_004)));
        assert_eq!(breaker.permit(Millis(30_004)), Permit::Probe);
        breaker.probe();
        assert_eq!((breaker.permit(Millis(99_999)), breaker.as_str()), (Permit::Wait, "half_open"));
        assert!(breaker.succeeded());
        assert_eq!((breaker.permit(Millis(30_005)), breaker.failures()), (Permit::Yes, 0));
        assert_eq!(breaker.trips(), 1);
    }

    #[test]
    fn a_failed_probe_cools_down_again() {
        let mut breaker = breaker();
        for _ in 0..3 {
            breaker.failed(Millis(0));
        }
        breaker.probe();
        assert!(breaker.failed(Millis(40_000)));
        assert_eq!(breaker.permit(Millis(69_999)), Permit::At(Millis(70_000)));
        assert_eq!(breaker.trips(), 1, "it never closed in between");
    }

    #[test]
    fn late_failures_do_not_prolong_the_rest() {
        let mut breaker = breaker();
        for _ in 0..3 {
            breaker.failed(Millis(0));
        }
        assert!(!breaker.failed(Millis(20_000)));
        assert_eq!(breaker.permit(Millis(30_000)), Permit::Probe);
    }

    #[test]
    fn a_probe_that_said_nothing_may_be_repeated_at_once() {
        let mut breaker = breaker();
        for _ in 0..3 {
            breaker.failed(Millis(0));
        }
        breaker.probe();
        breaker.undecided(Millis(31_000));
        assert_eq!(breaker.permit(Millis(31_000)), Permit::Probe);
        breaker.undecided(Millis(31_000));
        let mut closed = Breaker::new(breaker.plan);
        closed.undecided(Millis(0));
        assert_eq!(closed.permit(Millis(0)), Permit::Yes);
    }
}
