//! Decides over how many connections a backlog is read from a distant cluster.
//!
//! The number follows from the measured rate, because each connection carries one range. That
//! suffices unless losses keep the TCP windows far below the size of a range. The link then has no
//! queue although requests take several round trips, and more connections are tried. They stay only
//! if they raise the rate, because a link that drops its excess without queueing looks the same.

use std::time::Duration;

use super::RANGE_BYTES;
use crate::time::Millis;

/// While some requests wait for their round trip, the others keep the link busy. With fewer
/// connections, each reply is a burst that a small buffer on the path cannot hold.
const FEWEST: usize = 6;
/// No configuration allows a shard more connections than this.
const MOST_PER_SHARD: usize = 256;
/// There are connections for the bytes of this many round trips, so that the rate can grow.
/// During the start they are opened further ahead, because their logins take seconds.
const ROUND_TRIPS_PER_RANGE: f64 = 3.0;
const ROUND_TRIPS_AT_START: f64 = 6.0;
/// New connections need this long to log in and to open their windows, or this many round trips.
const TRIAL: Duration = Duration::from_millis(1500);
const TRIAL_ROUND_TRIPS: u32 = 16;
/// Twice the connections must raise the rate by this factor.
const GAIN: f64 = 1.15;
/// The pause after a trial without that gain.
const HOLD: Duration = Duration::from_secs(30);

/// What one round of the controller has shown.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathLoad {
    /// Bytes per second.
    pub rate: f64,
    pub round_trip: Duration,
    /// The link has a queue.
    pub has_queue: bool,
    /// Requests of the largest allowed size take about two round trips or more.
    pub has_slow_requests: bool,
    /// The rate has not met its limit yet.
    pub is_starting: bool,
    pub shards: usize,
}

#[derive(Debug, Default)]
pub(super) struct ConnectionCount {
    /// The number that the bytes in flight need.
    for_bytes: usize,
    /// The number that trials have found.
    for_losses: usize,
    /// The smoothed rate.
    rate: f64,
    period_ends_at: Millis,
    rate_before_period: f64,
    /// What the rounds of the current period have shown.
    had_queue: bool,
    had_slow_requests: bool,
    /// Set during a trial.
    before_trial: Option<Baseline>,
    held_until: Millis,
}

#[derive(Clone, Copy, Debug)]
struct Baseline {
    for_losses: usize,
    rate: f64,
}

impl ConnectionCount {
    /// The connections of all shards together.
    pub fn total(&self) -> usize {
        self.for_bytes.max(self.for_losses).max(FEWEST)
    }

    pub fn handle_round(&mut self, now: Millis, load: PathLoad) {
        self.rate = self.rate.midpoint(load.rate);
        let useful = self.rate.max(load.rate) * load.round_trip.as_secs_f64();
        let is_open = load.is_starting && !load.has_queue;
        let round_trips = if is_open { ROUND_TRIPS_AT_START } else { ROUND_TRIPS_PER_RANGE };
        let for_bytes = (useful * round_trips / RANGE_BYTES as f64) as usize;
        // The rate of one round is noisy, and a connection that has been given up costs a login.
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

    fn end_period(&mut self, now: Millis, shards: usize) {
        let trial = self.before_trial.take();
        let failed = trial.filter(|before| self.rate < before.rate * GAIN);
        // While TCP's windows are still opening, the rate would rise without a trial too.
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
