//! Decides over how many connections a backlog is read from a distant cluster.
//!
//! Each connection carries one range (a read-ahead poll of `READ_AHEAD_POLL_BYTES`) at a time, so
//! the number normally follows from the bandwidth-delay product. That number is too low if packet
//! loss keeps each TCP window far smaller than a range. The symptom is that requests take several
//! round trips although the link has no queue. This module then runs a *trial* with twice the
//! connections. It keeps them only if the rate rises, because a saturated link that drops packets
//! instead of queueing them shows the same symptom.

use std::time::Duration;

use super::READ_AHEAD_POLL_BYTES;
use crate::time::Millis;

/// The minimum number of connections. While some requests wait for their round trip, the others
/// keep the link busy. With fewer connections, each reply would be a burst that a small buffer on
/// the path cannot hold.
const MIN_CONNECTIONS: usize = 6;
/// No configuration allows a shard more connections than this.
const MAX_CONNS_PER_SHARD: usize = 256;
/// Enough connections are opened to carry the bytes of this many round trips at the measured rate,
/// so that the rate has room to grow.
const ROUND_TRIPS_IN_FLIGHT: f64 = 3.0;
/// Replaces `ROUND_TRIPS_IN_FLIGHT` during startup, while the rate grows quickly. Connections are
/// then opened further in advance, because their logins take seconds.
const STARTUP_ROUND_TRIPS_IN_FLIGHT: f64 = 6.0;
/// A trial lasts for this time or for `TRIAL_ROUND_TRIPS` round trips, whichever is longer. New
/// connections need that long to log in and to grow their TCP windows.
const MIN_TRIAL_DURATION: Duration = Duration::from_millis(1500);
const TRIAL_ROUND_TRIPS: u32 = 16;
/// A trial succeeds if doubling the connections raises the rate by at least this factor.
const MIN_TRIAL_SPEEDUP: f64 = 1.15;
/// If doubling the connections has not raised the rate, it is not tried again for this long.
const PAUSE_AFTER_FAILED_TRIAL: Duration = Duration::from_secs(30);

/// The measurements of one controller round that determine the number of connections.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathLoad {
    /// The measured throughput in bytes per second.
    pub bytes_per_second: f64,
    pub round_trip: Duration,
    /// Whether a recent round has measured queueing delay.
    pub has_queue_delay: bool,
    /// Whether the requests that the budget limits take about two round trips or more.
    pub has_slow_requests: bool,
    /// Whether the controller is in its startup phase, so the path's capacity is not known yet.
    pub is_in_startup: bool,
    pub shard_count: usize,
}

/// Chooses the number of connections. It measures the rate in periods, and at the end of each may
/// double the number as a trial, which it undoes if the rate does not rise.
#[derive(Debug, Default)]
pub(super) struct ConnectionCount {
    /// The number of connections that the bandwidth-delay product requires.
    needed_for_bandwidth: usize,
    /// The number of connections that trials have found useful to make up for packet loss.
    needed_for_packet_loss: usize,
    /// The moving average of the rate, in bytes per second.
    bytes_per_second: f64,
    trial_period_ends_at: Millis,
    rate_before_period: f64,
    /// Whether queueing delay was seen during the current period.
    had_queue_delay: bool,
    /// Whether requests took about two round trips or more in any round of the current period.
    had_slow_requests: bool,
    /// The values from before the current trial of twice as many connections, or `None` if no trial
    /// is running.
    before_trial: Option<StateBeforeTrial>,
    /// No trial starts before this time, because the previous one has failed.
    no_trial_until: Millis,
}

/// The state before a trial. The trial is judged against the earlier rate, and a failure restores
/// the earlier number of connections.
#[derive(Clone, Copy, Debug)]
struct StateBeforeTrial {
    needed_for_packet_loss: usize,
    bytes_per_second: f64,
}

impl ConnectionCount {
    /// The number of connections for all shards together.
    pub fn total(&self) -> usize {
        self.needed_for_bandwidth.max(self.needed_for_packet_loss).max(MIN_CONNECTIONS)
    }

    pub fn handle_round(&mut self, now: Millis, load: PathLoad) {
        self.bytes_per_second = self.bytes_per_second.midpoint(load.bytes_per_second);
        let useful =
            self.bytes_per_second.max(load.bytes_per_second) * load.round_trip.as_secs_f64();
        let is_open = load.is_in_startup && !load.has_queue_delay;
        let round_trips =
            if is_open { STARTUP_ROUND_TRIPS_IN_FLIGHT } else { ROUND_TRIPS_IN_FLIGHT };
        let for_bytes = (useful * round_trips / READ_AHEAD_POLL_BYTES as f64) as usize;
        // The number rises at once but falls slowly, because the rate of one round is noisy, and
        // replacing a closed connection costs a login.
        self.needed_for_bandwidth = for_bytes
            .max(self.needed_for_bandwidth.saturating_sub(1 + self.needed_for_bandwidth / 16));
        self.had_queue_delay |= load.has_queue_delay;
        self.had_slow_requests |= load.has_slow_requests;
        if now < self.trial_period_ends_at {
            return;
        }
        if self.trial_period_ends_at != Millis(0) {
            self.end_trial_period(now, load.shard_count);
        }
        self.trial_period_ends_at =
            now + MIN_TRIAL_DURATION.max(load.round_trip * TRIAL_ROUND_TRIPS);
        self.rate_before_period = self.bytes_per_second;
        self.had_queue_delay = false;
        self.had_slow_requests = false;
    }

    /// Undoes a failed trial, gives up connections that are no longer needed, or starts a trial.
    fn end_trial_period(&mut self, now: Millis, shards: usize) {
        let trial = self.before_trial.take();
        let failed = trial
            .filter(|before| self.bytes_per_second < before.bytes_per_second * MIN_TRIAL_SPEEDUP);
        // No trial starts while the rate is still doubling. TCP's windows are growing then, so the
        // trial would appear to succeed even if the new connections were useless.
        let is_rising = trial.is_none() && self.bytes_per_second > self.rate_before_period * 2.0;
        if let Some(before) = failed {
            self.needed_for_packet_loss = before.needed_for_packet_loss;
            self.no_trial_until = now + PAUSE_AFTER_FAILED_TRIAL;
        } else if self.had_queue_delay || !self.had_slow_requests {
            self.needed_for_packet_loss =
                self.needed_for_packet_loss.saturating_sub(1 + self.needed_for_packet_loss / 8);
        } else if now >= self.no_trial_until && !is_rising {
            self.before_trial = Some(StateBeforeTrial {
                needed_for_packet_loss: self.needed_for_packet_loss,
                bytes_per_second: self.bytes_per_second,
            });
            self.needed_for_packet_loss = (2 * self.total()).min(MAX_CONNS_PER_SHARD * shards);
        }
    }
}
