//! Calculates over how many connections a backlog is read from a distant cluster:
//! **connections = bytes that should be in flight ÷ bytes that one connection carries**.
//!
//! A connection carries at most two ranges (read-ahead polls of `READ_AHEAD_POLL_BYTES`) at a time.
//! Packet loss can keep its TCP window far smaller, so its load is also measured whenever the rate
//! has changed on a link without a queue. Twice the present bytes should then be in flight, as in
//! TCP's slow start. While the rate stays as it is, the number sinks: on a link that is simply
//! full to the minimum, and otherwise until the rate falls.

use super::{POLLS_PER_CONNECTION, READ_AHEAD_POLL_BYTES, REQUESTS_PER_BUDGET};

const MIN_CONNECTIONS: usize = REQUESTS_PER_BUDGET / POLLS_PER_CONNECTION;
/// A rate has changed if it differs by this factor, which is BBR's test for a full pipe.
const RATE_CHANGE: f64 = 1.25;
/// The factor by which the number sinks in each period. TCP widens the windows of the remaining
/// connections only slowly, so a larger step would lower the rate of a full link.
const DECAY: f64 = 0.9;

/// A second or more in which the path has held requests back, and was not drained.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BusyPeriod {
    /// The mean rate. The highest one would count a burst as a change.
    pub bytes_per_second: f64,
    pub open_connections: usize,
    /// Whether packets wait in a queue, so that no further connection can raise the rate.
    pub has_queue: bool,
}

#[derive(Debug, Default)]
pub(super) struct ConnectionCount {
    /// The path's rate at the latest measurement.
    measured_rate: f64,
    previous: BusyPeriod,
    wanted: f64,
}

impl ConnectionCount {
    /// The number of connections for all shards together.
    pub fn total(&self, budget: u64) -> usize {
        let for_ranges = (budget / READ_AHEAD_POLL_BYTES) as usize / POLLS_PER_CONNECTION;
        for_ranges.max(self.wanted.round() as usize).max(MIN_CONNECTIONS)
    }

    pub fn handle_period(&mut self, period: BusyPeriod) {
        let previous = std::mem::replace(&mut self.previous, period);
        // A dip of a single period says nothing about the connections.
        let rate = period.bytes_per_second.max(previous.bytes_per_second);
        let open = period.open_connections as f64;
        let has_changed = rate.max(self.measured_rate) > RATE_CHANGE * rate.min(self.measured_rate);
        if period.has_queue {
            self.measured_rate = self.measured_rate.max(rate);
            self.wanted = self.wanted.min(open) * DECAY;
        } else if has_changed {
            self.measured_rate = rate;
            self.wanted = 2.0 * open;
        } else if period.open_connections <= previous.open_connections {
            // No connection has logged in lately, so all have had the time to show their effect.
            self.wanted *= DECAY;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the connections in each period, on a path that has this rate for a number of them.
    fn counts(mut open: usize, periods: usize, rate: impl Fn(usize) -> f64) -> Vec<usize> {
        let mut connections = ConnectionCount::default();
        let each_period = (0..periods).map(|_| {
            let bytes_per_second = rate(open);
            let period = BusyPeriod { bytes_per_second, open_connections: open, has_queue: false };
            connections.handle_period(period);
            std::mem::replace(&mut open, connections.total(0).min(64))
        });
        each_period.collect()
    }

    #[test]
    fn narrow_windows_double_the_connections_that_are_really_open() {
        let counts = counts(8, 200, |open| open as f64);
        assert_eq!(counts[..5], [8, 16, 32, 64, 64]);
        assert!(counts[5..].iter().all(|count| *count > 40), "{counts:?}");
    }

    #[test]
    fn a_full_link_without_a_queue_soon_returns_to_the_minimum() {
        let counts = counts(4, 100, |_| 1e6);
        assert_eq!(counts[..3], [4, 8, 8]);
        assert!(counts[8..].iter().all(|count| *count == 4), "{counts:?}");
    }
}
