//! Decides over how many connections a backlog is read from a distant cluster.
//!
//! Each connection carries two ranges (read-ahead polls of `READ_AHEAD_POLL_BYTES`) at a time, so
//! the number normally follows from the budget. That number is too low if packet loss keeps each
//! TCP window far smaller than a range. The symptom is that requests take several round trips
//! although the link has no queue. This module then runs a *trial* with twice the connections. It
//! keeps them only if the rate rises, because a full link that drops packets instead of queueing
//! them shows the same symptom.

use std::time::Duration;

use super::{
    POLLS_PER_CONNECTION, RARE_PROBE_INTERVAL, READ_AHEAD_POLL_BYTES, REQUESTS_PER_BUDGET,
};
use crate::time::Millis;

const MIN_CONNECTIONS: usize = REQUESTS_PER_BUDGET / POLLS_PER_CONNECTION;
/// A trial succeeds if it raises the rate by this factor, which is BBR's test for a full pipe.
const MIN_TRIAL_SPEEDUP: f64 = 1.25;

/// Chooses the number of connections. It compares the rate from period to period, and at the end of
/// each may double the number as a trial, which it undoes if the rate does not rise.
#[derive(Debug, Default)]
pub(super) struct ConnectionCount {
    count: usize,
    is_on_trial: bool,
    period_ends_at: Millis,
    rate_before_period: f64,
    /// After a failed trial, no other starts before this time while the rate stays as high as it
    /// was in that trial.
    no_trial_until: Millis,
    rate_in_failed_trial: f64,
}

impl ConnectionCount {
    /// The number of connections for all shards together.
    pub fn total(&self) -> usize {
        self.count.max(MIN_CONNECTIONS)
    }

    /// Adds the connections that `budget` needs. The number does not fall with the budget, because
    /// packet loss lowers the budget just when more connections are needed.
    ///
    /// While the rate is rising on a link where it `may_grow`, twice as many are opened, because a
    /// new connection needs about ten round trips to log in and to grow its window.
    pub fn handle_budget(&mut self, budget: u64, rate: f64, may_grow: bool) {
        let needed = (budget / READ_AHEAD_POLL_BYTES) as usize / POLLS_PER_CONNECTION;
        let in_advance = if may_grow && self.is_rising(rate) { needed } else { 0 };
        self.count = self.total().max(needed + in_advance);
    }

    /// Whether the rate has more than doubled in the current period, as in TCP's slow start.
    fn is_rising(&self, rate: f64) -> bool {
        rate > 2.0 * self.rate_before_period
    }

    /// Once per `period`, judges a trial, starts one, or gives up some connections. `is_tcp_slow`
    /// means that requests are slow although the link has no queue.
    pub fn handle_rate(&mut self, now: Millis, rate: f64, is_tcp_slow: bool, period: Duration) {
        if now < self.period_ends_at {
            return;
        }
        self.period_ends_at = now + period;
        let was_on_trial = std::mem::take(&mut self.is_on_trial);
        // While TCP's windows still double the rate, a trial would appear to succeed even if the
        // new connections were useless.
        let is_starting = !was_on_trial && self.is_rising(rate);
        let speedup = rate / std::mem::replace(&mut self.rate_before_period, rate);
        // New connections are fast until their first lost packets, so an early trial often fails
        // because something else is the limit. Its result is void once the rate has fallen.
        let may_try =
            now >= self.no_trial_until || rate * MIN_TRIAL_SPEEDUP < self.rate_in_failed_trial;
        if was_on_trial && speedup < MIN_TRIAL_SPEEDUP {
            self.count /= 2;
            self.no_trial_until = now + RARE_PROBE_INTERVAL;
            self.rate_in_failed_trial = rate;
        } else if !is_tcp_slow {
            self.count -= self.count / MIN_CONNECTIONS;
        } else if may_try && !is_starting {
            self.count = self.total().saturating_mul(2);
            self.is_on_trial = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_that_does_not_help_is_undone_and_repeated_after_half_a_minute() {
        let mut connections = ConnectionCount::default();
        let period = Duration::from_secs(2);
        let trial_seconds = (0..80).filter(|second| {
            connections.handle_rate(Millis(second * 1000), 1e6, true, period);
            connections.total() != MIN_CONNECTIONS
        });
        assert_eq!(Vec::from_iter(trial_seconds), [2, 3, 34, 35, 66, 67]);
    }

    #[test]
    fn a_failed_trial_is_repeated_as_soon_as_the_rate_has_fallen() {
        let mut connections = ConnectionCount::default();
        let trial_seconds = (0..40).filter(|second| {
            let rate = if *second < 10 { 1e6 } else { 0.7e6 };
            connections.handle_rate(Millis(second * 1000), rate, true, Duration::from_secs(2));
            connections.total() != MIN_CONNECTIONS
        });
        assert_eq!(Vec::from_iter(trial_seconds), [2, 3, 10, 11]);
    }
}
