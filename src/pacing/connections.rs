//! Decides over how many connections a backlog is read from a distant cluster.
//!
//! Each connection carries one range (a read-ahead poll of `READ_AHEAD_POLL_BYTES`) at a time, so
//! the number normally follows from the bandwidth-delay product. That number is too low if packet
//! loss keeps each TCP window far smaller than a range. The symptom is that requests take several
//! round trips although the link has no queue. This module then runs a *trial* with twice the
//! connections. It keeps them only if the rate rises, because a saturated link that drops packets
//! instead of queueing them shows the same symptom.

use std::time::Duration;

use super::RANGE_BYTES;
use crate::time::Millis;

/// The minimum number of connections. While some requests wait for their round trip, the others
/// keep the link busy. With fewer connections, each reply would be a burst that a small buffer on
/// the path cannot hold.
const FEWEST: usize = 6;
/// No configuration allows a shard more connections than this.
const MOST_PER_SHARD: usize = 256;
/// Enough connections are opened to carry the bytes of this many round trips at the measured rate,
/// so that the rate has room to grow.
const ROUND_TRIPS_PER_RANGE: f64 = 3.0;
/// Replaces `ROUND_TRIPS_IN_FLIGHT` during startup, while the rate grows quickly. Connections are
/// then opened further in advance, because their logins take seconds.
const ROUND_TRIPS_AT_START: f64 = 6.0;
/// A trial lasts for this time or for `TRIAL_ROUND_TRIPS` round trips, whichever is longer. New
/// connections need that long to log in and to grow their TCP windows.
const TRIAL: Duration = Duration::from_millis(1500);
const TRIAL_ROUND_TRIPS: u32 = 16;
/// A trial succeeds if doubling the connections raises the rate by at least this factor.
const GAIN: f64 = 1.15;
/// If doubling the connections has not raised the rate, it is not tried again for this long.
const HOLD: Duration = Duration::from_secs(30);

/// The measurements of one controller round that determine the number of connections.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathLoad {
    /// The measured throughput in bytes per second.
    pub rate: f64,
    pub round_trip: Duration,
    /// Whether a recent round has measured queueing delay.
    pub has_queue: bool,
    /// Whether the requests that the budget limits take about two round trips or more.
    pub has_slow_requests: bool,
    /// Whether the controller is in its startup phase, so the path's capacity is not known yet.
    pub is_starting: bool,
    pub shards: usize,
}

/// Chooses the number of connections. It measures the rate in periods, and at the end of each may
/// double the number as a trial, which it undoes if the rate does not rise.
#[derive(Debug, Default)]
pub(super) struct ConnectionCount {
    /// The number of connections that the bandwidth-delay product requires.
    for_bytes: usize,
    /// The number of connections that trials have found useful to make up for packet loss.
    for_losses: usize,
    /// The moving average of the rate, in bytes per second.
    rate: f64,
    period_ends_at: Millis,
    rate_before_period: f64,
    /// Whether queueing delay was seen during the current period.
    had_queue: bool,
    /// Whether requests took about two round trips or more in any round of the current period.
    had_slow_requests: bool,
    /// The values from before the current trial of twice as many connections, or `None` if no trial
    /// is running.
    before_trial: Option<Baseline>,
    /// No trial starts before this time, because the previous one has failed.
    held_until: Millis,
}

/// The state before a trial. The trial is judged against the earlier rate, and a failure restores
/// the earlier number of connections.
#[derive(Clone, Copy, Debug)]
struct Baseline {
    for_losses: usize,
    rate: f64,
}

impl ConnectionCount {
    /// The number of connections for all shards together.
    pub fn total(&self) -> usize {
        self.for_bytes.max(self.for_losses).max(FEWEST)
    }

    pub fn handle_round(&mut self, now: Millis, load: PathLoad) {
        self.rate = self.rate.midpoint(load.rate);
        let useful = self.rate.max(load.rate) * load.round_trip.as_secs_f64();
        let is_open = load.is_starting && !load.has_queue;
        let round_trips = if is_open { ROUND_TRIPS_AT_START } else { ROUND_TRIPS_PER_RANGE };
        let for_bytes = (useful * round_trips / RANGE_BYTES as f64) as usize;
        // The number rises at once but falls slowly, because the rate of one round is noisy, and
        // replacing a closed connection costs a login.
        self.for_bytes = for_bytes.max(self.for_bytes.saturating_sub(1 + self.for_bytes / 16));
        self.had_queue |= load.has_queue;
        self.had_slow_requests |= load.has_slow_requests;
        if now < self.period_ends_at {
            return;
        }
        if self.period_ends_at != Millis(0) {
            self.end_period(now, load.shards);
        }
        self.period_ends_at = now + TRIAL.max(load.round_trip * TRIAL_ROUND_TRIPS);
        self.rate_before_period = self.rate;
        self.had_queue = false;
        self.had_slow_requests = false;
    }

    /// Undoes a failed trial, gives up connections that are no longer needed, or starts a trial.
    fn end_period(&mut self, now: Millis, shards: usize) {
        let trial = self.before_trial.take();
        let failed = trial.filter(|before| self.rate < before.rate * GAIN);
        // No trial starts while the rate is still doubling. TCP's windows are growing then, so the
        // trial would appear to succeed even if the new connections were useless.
        let is_rising = trial.is_none() && self.rate > self.rate_before_period * 2.0;
        if let Some(before) = failed {
            self.for_losses = before.for_losses;
            self.held_until = now + HOLD;
        } else if self.had_queue || !self.had_slow_requests {
            self.for_losses = self.for_losses.saturating_sub(1 + self.for_losses / 8);
        } else if now >= self.held_until && !is_rising {
            self.before_trial = Some(Baseline { for_losses: self.for_losses, rate: self.rate });
            self.for_losses = (2 * self.total()).min(MOST_PER_SHARD * shards);
        }
    }
}
