//! Estimates the *base delay* of a path: how long a request takes while none of our own bytes wait
//! in a queue. The controller treats any delay beyond it as queueing delay.
//!
//! The minimum time that was seen is only an upper bound. It also becomes outdated when the route
//! changes, or when another user of the link keeps its queue filled. The controller therefore
//! *drains* the path now and then, like the ProbeRTT phase of BBR: it lowers the budget for one
//! round, so that the queue empties, and measures again.

use std::time::Duration;

use super::Direction;
use super::sample::{TransferSample, min_known_duration};
use crate::status::bottleneck::LONG_PATH;
use crate::time::Millis;

/// The target queueing delay on a long path, as a fraction of its round-trip time. The target is
/// not zero, because without any queue the link would be idle whenever a request is a little late.
pub(super) const POLL_QUEUE_RTT_FRACTION: f64 = 0.1;
/// The lower limit of the target queueing delay on a long path.
const MIN_TARGET_QUEUE_DELAY: Duration = Duration::from_millis(5);
/// Replaces `POLL_QUEUE_RTT_FRACTION` for sends. It is larger because the delay of a send is
/// measured at its end, when its own bytes have lengthened the queue.
const SEND_QUEUE_RTT_FRACTION: f64 = 0.4;
/// The target queueing delay on a short path. It is generous, because there the queue is usually
/// inside the server, which works more efficiently with large requests.
const SHORT_PATH_QUEUE_DELAY: Duration = Duration::from_millis(50);
/// The time that the transfer of one request's bytes may take. On a distant path it is extended to
/// `MAX_REQUEST_ROUND_TRIPS` round trips, but at most to six times this value.
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(1);
/// A request that lasts this many round trips gains little from being larger. A partition has one
/// send in flight, so the link is idle for one round trip after each send, which is then about 5 %
/// of the time.
pub(super) const MAX_REQUEST_ROUND_TRIPS: u32 = 20;
/// While the path is saturated, the budget is lowered this often for one round, so that the queue
/// empties and the base delay can be measured again.
const QUEUE_DRAIN_INTERVAL: Duration = Duration::from_secs(30);
/// If a drain has measured a longer base delay than before, the path is drained again after this
/// time, because the measurement may have been an outlier.
const DELAY_RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The budget is lowered for one round, to empty the queue and measure the base delay again, after
/// this many consecutive congested rounds. A delay that persists although the budget shrinks may
/// not be caused by our own traffic.
const MAX_CONGESTED_ROUNDS: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct BaseDelay {
    /// The target queueing delay as a fraction of the round-trip time. It depends on the direction.
    queue_rtt_fraction: f64,
    /// The minimum round-trip time of a single packet since the latest drain.
    round_trip: Option<Duration>,
    /// The latency of the fastest request, which includes the server's disk and replicas.
    min_latency: Option<Duration>,
    /// The time of the latest drain, or of the first sample.
    measured_at: Option<Millis>,
    /// Whether the latest drain measured a delay above the previous base delay plus the target.
    has_delay_risen: bool,
    /// Consecutive rounds that have reduced the budget because of a long delay.
    congested_rounds: u32,
}

impl BaseDelay {
    pub fn new(direction: Direction) -> BaseDelay {
        let queue_part = match direction {
            Direction::Read => POLL_QUEUE_RTT_FRACTION,
            Direction::Write => SEND_QUEUE_RTT_FRACTION,
        };
        BaseDelay { queue_rtt_fraction: queue_part, ..BaseDelay::default() }
    }

    pub fn round_trip(&self) -> Duration {
        self.round_trip.or(self.min_latency).unwrap_or_default()
    }

    /// The part of a request's latency that does not depend on its size: one round trip plus the
    /// server's processing time.
    ///
    /// The delay of a poll already includes both. The delay of a send comes from TCP, so it omits
    /// the server's time and includes the queue that the send itself causes. For sends, this method
    /// therefore adds the server's time to the kernel's minimum round-trip time.
    pub fn fixed_latency(&self, sample: &TransferSample) -> Duration {
        let server_time = self.min_latency.unwrap_or_default().saturating_sub(self.round_trip());
        sample.kernel_round_trip.map_or(self.round_trip(), |least| least + server_time)
    }

    /// The queueing delay that the controller aims at.
    pub fn target_queue_delay(&self) -> Duration {
        match self.round_trip() {
            short if short < LONG_PATH => SHORT_PATH_QUEUE_DELAY,
            long => long.mul_f64(self.queue_rtt_fraction).max(MIN_TARGET_QUEUE_DELAY),
        }
    }

    /// The latency above which requests are too large, whether or not a queue is visible. A proxy
    /// on the way, for example, hides the queue from our kernel.
    pub fn max_allowed_latency(&self) -> Duration {
        let round_trips = self.round_trip.unwrap_or_default() * MAX_REQUEST_ROUND_TRIPS;
        self.min_latency.unwrap_or_default()
            + round_trips.clamp(MAX_TRANSFER_TIME, 6 * MAX_TRANSFER_TIME)
    }

    /// Updates the minimums with the sample of a round that was not a drain, and returns the
    /// queueing delay of that round.
    pub fn handle_round(&mut self, now: Millis, sample: &TransferSample) -> Duration {
        self.measured_at.get_or_insert(now);
        let delay = self.delay_of(sample);
        self.round_trip = min_known_duration(self.round_trip, delay);
        self.min_latency = min_known_duration(self.min_latency, sample.min_latency);
        delay.unwrap_or_default().saturating_sub(self.round_trip())
    }

    fn delay_of(&self, sample: &TransferSample) -> Option<Duration> {
        sample.delay_common_to_requests(2 * self.target_queue_delay())
    }

    /// Notes whether the round has cut the budget because of a long delay.
    pub fn note_congestion(&mut self, is_congested: bool) {
        self.congested_rounds = if is_congested { self.congested_rounds + 1 } else { 0 };
    }

    /// Whether the next round should lower the budget, so that the queue on the path empties and
    /// the base delay can be measured again.
    pub fn needs_queue_drain(&self, now: Millis, is_full: bool) -> bool {
        let age = now.since(self.measured_at.unwrap_or(now));
        self.congested_rounds >= MAX_CONGESTED_ROUNDS
            || (is_full && age >= QUEUE_DRAIN_INTERVAL)
            || (self.has_delay_risen && age >= DELAY_RECHECK_INTERVAL)
    }

    /// Replaces the minimums with the sample of a round that has drained the path. This is the only
    /// way in which the base delay can rise.
    pub fn handle_queue_drained(&mut self, now: Millis, sample: &TransferSample) {
        let expected = self.round_trip() + self.target_queue_delay();
        let delay = self.delay_of(sample);
        *self = BaseDelay {
            queue_rtt_fraction: self.queue_rtt_fraction,
            round_trip: delay.or(self.round_trip),
            min_latency: sample.min_latency,
            measured_at: Some(now),
            has_delay_risen: delay.is_some_and(|delay| delay > expected),
            congested_rounds: 0,
        };
    }
}
