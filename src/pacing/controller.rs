//! Adjusts the budget (the limit on the bytes in flight) of one path, from the shards' reports.
//!
//! This is delay-based congestion control, and it works in *rounds*. A round ends when enough of
//! the requests that began in it have been answered. Their queueing delay, which is their delay
//! beyond that of an empty path, decides the next budget:
//!
//! * Without queueing delay the budget grows, provided that it has limited a request. An idle topic
//!   or a slow producer therefore neither raises nor lowers it.
//! * With a delay above the target the budget shrinks, but normally not below what the measured
//!   rate needs: the bandwidth-delay product plus one request.
//!
//! Packet loss is not used as a signal. A long link loses some packets at random, and TCP already
//! reacts to them.

use std::time::Duration;

use super::base_delay::{BaseDelay, MAX_REQUEST_ROUND_TRIPS, POLL_QUEUE_RTT_FRACTION};
use super::connections::{ConnectionCount, PathLoad};
use super::sample::{TransferReport, TransferSample};
use super::shares::{ShardShare, ShardShares};
use super::{Direction, Grant, MIN_REQUEST_BYTES};
use crate::status::bottleneck::LONG_PATH;
use crate::time::Millis;

/// The initial budget. It is small enough that a link of 256 kbit/s carries it in two seconds.
const INITIAL_BUDGET_BYTES: u64 = 4 * MIN_REQUEST_BYTES;
/// The factor by which the budget grows in each round until the first queue appears. A round takes
/// two round trips, so the budget doubles per round trip, as in TCP's slow start.
const STARTUP_GROWTH_FACTOR: f64 = 4.0;
/// The factors by which the budget grows after startup, in the first, second and later consecutive
/// rounds without a queue. The first factors are small, because the queue of a saturated link also
/// runs empty now and then.
const BUDGET_GROWTH_FACTORS: [f64; 5] = [1.0, 1.1, 1.25, 1.5, 2.0];
/// A budget for polls may grow quickly up to this multiple of the bandwidth-delay product (BDP),
/// and beyond it by at most [`SLOW_GROWTH_FACTOR`] per round. TCP's windows limit the rate at that
/// point, and a budget far ahead of them would flood the link once they have grown.
const POLL_BUDGET_BDP_MULTIPLE: f64 = 1.9;
/// A budget for sends may grow quickly up to this multiple of the bandwidth-delay product. It is
/// larger than for polls, because TCP's BBR congestion control paces the packets of each send over
/// time.
const SEND_BUDGET_BDP_MULTIPLE: f64 = 3.45;
/// The growth factor per round for a budget that already exceeds what the measured rate justifies.
const SLOW_GROWTH_FACTOR: f64 = 1.05;
/// During startup, the budget may grow to this multiple of the bytes in flight, as long as each
/// round raises the rate and no queue has appeared.
const RISING_RATE_GROWTH_FACTOR: f64 = 1.6;
/// The factor by which a budget for polls shrinks per round if more bytes are in flight than the
/// rate justifies, and a queue was seen recently. The current round's delay is not enough to go by:
/// a poll is sent when its connection has just run empty, so it can miss the queue that the other
/// connections cause.
const BUDGET_DECLINE_FACTOR: f64 = 0.93;
/// While latency is moderate, the queueing delay cuts a budget for sends by no more than this
/// factor per round. The delay may come from TCP's BBR congestion control, which briefly sends
/// faster to test for more bandwidth.
const MIN_SEND_BUDGET_FACTOR: f64 = 0.85;
/// If the first requests pass with almost no added delay, the link is fast, and the budget jumps to
/// this size instead of growing round by round.
const FAST_START_BUDGET: f64 = (768 << 10) as f64;
/// The added delay, in seconds, up to which the budget jumps to the whole `FAST_START_BUDGET`. With
/// a longer delay, the jump shrinks with the square of that delay.
const FAST_START_MAX_DELAY_SECS: f64 = 0.004;
/// An upper bound that only keeps the budget finite. No daemon has this much memory for requests.
const MAX_BUDGET_BYTES: f64 = (1_u64 << 40) as f64;
/// The budget is divided into at most this many requests, or into one per connection if that is
/// more. Further feeds wait for their turn, so that requests do not become inefficiently small.
const MAX_SMALL_REQUESTS: usize = 8;
/// A request of this size is always efficient, so a large budget may be divided into any number of
/// such requests.
const EFFICIENT_REQUEST_BYTES: u64 = 1 << 20;
/// The minimum duration of a round, which bounds the work of the control thread. It does not apply
/// while the budget is growing during startup.
const MIN_ROUND_DURATION: Duration = Duration::from_millis(20);
/// After a round has found the path saturated, it counts as saturated for this time or for
/// `SATURATED_LATENCY_MULTIPLE` times the mean latency of a request, whichever is longer.
const MIN_SATURATED_TIME: Duration = Duration::from_secs(3);
const SATURATED_LATENCY_MULTIPLE: f64 = 6.0;
/// After a round has measured queueing delay, the path counts as having a recent queue this long.
const RECENT_QUEUE_PERIOD: Duration = Duration::from_secs(6);
/// On a long path with a recent queue, a shard staggers its requests over this many round trips.
/// Requests that began together would also end together, and leave the link idle.
const STAGGER_ROUND_TRIPS: f64 = 1.3;
/// A reply below this size may arrive in one burst even over a saturated link, so its timing does
/// not tell whether the link or the server is the bottleneck.
const MIN_STREAMED_REPLY_BYTES: f64 = (256 << 10) as f64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PacingPhase {
    /// The budget grows quickly, until a queue persists for two rounds or the path is drained.
    Startup,
    /// The budget is adjusted to keep the queueing delay near its target.
    Steady,
    /// The budget is lowered to `bytes` for one round, so that the queue empties and the base delay
    /// (the delay of an empty path) can be measured again.
    Drain { bytes: u64 },
}

/// The measurements of one finished round. Sizes are in bytes, and times are in seconds.
#[derive(Clone, Copy, Debug)]
struct RoundOutcome {
    begun_in_round: TransferSample,
    ended_in_round: TransferSample,
    /// The bytes in flight on all shards.
    bytes_in_flight: f64,
    /// The queueing delay of this round.
    queue_delay_secs: f64,
    /// The smaller of the queueing delays of this round and the previous one. A round has only a
    /// few requests, so a single long delay may be an outlier.
    lasting_queue_delay_secs: f64,
}

impl RoundOutcome {
    /// The throughput in bytes per second. By Little's law, it equals the bytes in flight divided
    /// by their latency.
    fn bytes_per_second(&self) -> f64 {
        self.bytes_in_flight
            / self.ended_in_round.mean_latency_secs().max(self.begun_in_round.mean_latency_secs())
    }

    /// Whether enough bytes were in flight to say anything about the path's capacity.
    fn has_significant_load(&self) -> bool {
        self.begun_in_round.was_limited_by_budget
            || self.bytes_in_flight >= INITIAL_BUDGET_BYTES as f64
    }

    /// How many requests were in flight at once.
    fn concurrent_requests(&self) -> f64 {
        self.bytes_in_flight / self.begun_in_round.mean_request_bytes()
    }
}

/// Computes the budget for one direction of the path to one cluster, and each shard's grant.
#[derive(Debug)]
pub(crate) struct PathController {
    direction: Direction,
    budget_bytes: f64,
    phase: PacingPhase,
    round_number: u32,
    /// The round does not end before this time.
    earliest_round_end: Millis,
    /// The measurements of the requests that began in the current round.
    begun_in_round: TransferSample,
    /// The measurements of all requests that ended in the current round, whenever they began.
    ended_in_round: TransferSample,
    /// The throughput in the previous round, in bytes per second.
    last_bytes_per_second: f64,
    /// The mean latency in the previous round.
    last_mean_latency: Duration,
    /// The queueing delay in the previous round, in seconds.
    last_queue_delay_secs: f64,
    /// The number of consecutive rounds in which the budget limited requests and no queue formed.
    rounds_without_queue: usize,
    base_delay: BaseDelay,
    connections: ConnectionCount,
    shares: ShardShares,
    /// Until this time, the path counts as having a recent queue, which makes the budget grow more
    /// cautiously.
    has_recent_queue_until: Millis,
    /// Until this time, grants say that the path is saturated.
    saturated_until: Millis,
    /// Until this time, grants say that the network link is the cause of the saturation.
    link_saturated_until: Millis,
}

impl PathController {
    pub fn new(direction: Direction, shards: u16) -> PathController {
        PathController {
            direction,
            budget_bytes: INITIAL_BUDGET_BYTES as f64,
            phase: PacingPhase::Startup,
            round_number: 0,
            earliest_round_end: Millis(0),
            begun_in_round: TransferSample::default(),
            ended_in_round: TransferSample::default(),
            last_bytes_per_second: 0.0,
            last_mean_latency: Duration::ZERO,
            last_queue_delay_secs: 0.0,
            rounds_without_queue: 0,
            base_delay: BaseDelay::new(direction),
            connections: ConnectionCount::default(),
            shares: ShardShares::new(shards),
            has_recent_queue_until: Millis(0),
            saturated_until: Millis(0),
            link_saturated_until: Millis(0),
        }
    }

    /// The budget that applies in the current round, which is lowered during a drain.
    fn current_budget(&self) -> u64 {
        match self.phase {
            PacingPhase::Drain { bytes } => bytes,
            PacingPhase::Startup | PacingPhase::Steady => self.budget_bytes as u64,
        }
    }

    /// Returns the current share of the budget for `shard`, with the rules for using it.
    pub fn grant(&self, now: Millis, shard: u16) -> Grant {
        let budget = self.current_budget();
        let ShardShare { budget_divisor: parts, request_permit_number: turn } =
            self.shares.share_of_shard(budget, shard);
        let connections = self.connections.total();
        let readers = match self.shares.busy_shard_count() {
            0 => self.shares.shards(),
            busy => busy,
        };
        let requests = connections.max(MAX_SMALL_REQUESTS) as u64;
        let report_interval = match self.phase {
            PacingPhase::Startup => Duration::ZERO,
            PacingPhase::Steady | PacingPhase::Drain { .. } => MIN_ROUND_DURATION / 2,
        };
        let is_long = self.base_delay.round_trip() >= LONG_PATH;
        let spread = match is_long && now < self.has_recent_queue_until {
            true => self.base_delay.round_trip().mul_f64(STAGGER_ROUND_TRIPS),
            false => Duration::ZERO,
        };
        Grant {
            round_number: self.round_number,
            max_bytes_in_flight: budget / parts as u64,
            request_permit_number: turn,
            efficient_request_bytes: (budget / requests)
                .clamp(MIN_REQUEST_BYTES, EFFICIENT_REQUEST_BYTES),
            stagger_period: spread,
            max_read_connections: (connections / readers).max(1),
            request_overdue_after: 2 * self.base_delay.max_allowed_latency(),
            report_interval,
            has_long_round_trip: is_long,
            is_path_saturated: now < self.saturated_until,
            is_link_saturated: now < self.link_saturated_until,
        }
    }

    /// Adds a shard's report to the current round, and ends the round once half of the bytes in
    /// flight have been measured. Returns whether every shard needs a new
    /// [`PathController::grant`].
    pub fn handle_report(&mut self, now: Millis, shard: u16, report: TransferReport) -> bool {
        let has_joined = self.shares.handle_report(now, shard, &report);
        let patience = self.base_delay.max_allowed_latency() + self.last_mean_latency;
        let has_left = self.shares.forget_silent_shards(now, patience);
        self.ended_in_round += report.ended_since_report;
        if report.round_number == self.round_number {
            self.begun_in_round += report.begun_in_round;
        }
        let in_flight = self.shares.total_bytes_in_flight(self.current_budget()).max(1.0);
        let ends_round =
            self.begun_in_round.bytes >= in_flight / 2.0 && now >= self.earliest_round_end;
        if ends_round {
            self.end_round(now, in_flight);
        }
        let has_new_turns = self.shares.give_request_permits(self.current_budget());
        has_joined || has_left || ends_round || has_new_turns
    }

    /// Computes the next budget and the number of connections from the round's measurements, and
    /// decides whether the next round drains the path.
    fn end_round(&mut self, now: Millis, in_flight: f64) {
        let sample = std::mem::take(&mut self.begun_in_round);
        let finished = std::mem::take(&mut self.ended_in_round);
        self.round_number = self.round_number.wrapping_add(1);
        if let PacingPhase::Drain { .. } = self.phase {
            self.base_delay.handle_queue_drained(now, &sample);
            self.phase = PacingPhase::Steady;
            return;
        }
        self.last_mean_latency = Duration::from_secs_f64(sample.mean_latency_secs());
        let queue = self.base_delay.handle_round(now, &sample).as_secs_f64();
        let lasting_queue = std::mem::replace(&mut self.last_queue_delay_secs, queue).min(queue);
        let outcome = RoundOutcome {
            begun_in_round: sample,
            ended_in_round: finished,
            bytes_in_flight: in_flight,
            queue_delay_secs: queue,
            lasting_queue_delay_secs: lasting_queue,
        };
        let target = self.base_delay.target_queue_delay().as_secs_f64();
        let has_queue = queue > target / 2.0;
        if has_queue {
            self.has_recent_queue_until = now + RECENT_QUEUE_PERIOD;
        }
        if lasting_queue > target && outcome.has_significant_load() {
            self.phase = PacingPhase::Steady;
        }
        let is_calm = !has_queue || (self.phase == PacingPhase::Startup && queue < 2.0 * target);
        self.rounds_without_queue =
            if sample.was_limited_by_budget && is_calm { self.rounds_without_queue + 1 } else { 0 };
        self.detect_saturation(now, &outcome, lasting_queue > target / 2.0);
        let budget = self.next_budget(now, &outcome);
        let is_cut_for_queue = lasting_queue > 2.0 * target && budget < 0.95 * self.budget_bytes;
        self.base_delay.note_congestion(
            is_cut_for_queue || self.last_mean_latency > self.base_delay.max_allowed_latency(),
        );
        self.last_bytes_per_second = outcome.bytes_per_second();
        self.budget_bytes = budget.clamp(MIN_REQUEST_BYTES as f64, MAX_BUDGET_BYTES);

        let round_trip = self.base_delay.round_trip();
        let load = PathLoad {
            bytes_per_second: outcome.bytes_per_second(),
            round_trip,
            has_queue_delay: now < self.has_recent_queue_until,
            has_slow_requests: sample.was_limited_by_budget
                && self.last_mean_latency > round_trip.mul_f64(1.7),
            is_in_startup: self.phase == PacingPhase::Startup,
            shard_count: self.shares.shards(),
        };
        if self.direction == Direction::Read {
            self.connections.handle_round(now, load);
        }
        if outcome.has_significant_load()
            && self.base_delay.needs_queue_drain(now, now < self.saturated_until)
        {
            // A drain lowers the budget to a fraction of the bandwidth-delay product. Sends need a
            // smaller fraction, because their measured round trip includes the queue that their own
            // bytes form.
            let part = if self.direction == Direction::Write { 0.125 } else { 0.5 };
            let bytes = (part * outcome.bytes_per_second() * round_trip.as_secs_f64())
                .min(self.budget_bytes);
            let bytes = (bytes as u64).max(MIN_REQUEST_BYTES);
            self.phase = PacingPhase::Drain { bytes };
            self.earliest_round_end = now + (self.last_mean_latency + round_trip);
        } else if self.phase == PacingPhase::Steady || !sample.was_limited_by_budget {
            self.earliest_round_end = now + MIN_ROUND_DURATION;
        }
    }

    /// Records whether the path is saturated, and whether the link or the server is the bottleneck.
    fn detect_saturation(&mut self, now: Millis, outcome: &RoundOutcome, has_queue: bool) {
        let sample = &outcome.begun_in_round;
        let is_slow = self.last_mean_latency > self.base_delay.max_allowed_latency().mul_f64(0.75);
        if !outcome.has_significant_load() || !(has_queue || is_slow) {
            return;
        }
        self.saturated_until = now
            + MIN_SATURATED_TIME.max(self.last_mean_latency.mul_f64(SATURATED_LATENCY_MULTIPLE));
        // TCP measures the delay of a send, so a queue that a send meets is in the network. The
        // delay of a poll also includes the server's time, so it needs another test: the replies of
        // a busy server arrive in short bursts, whereas on a saturated link some reply is arriving
        // nearly all the time.
        let is_streaming = sample.mean_transfer_secs() * outcome.concurrent_requests()
            >= sample.mean_latency_secs() / 2.0;
        let is_unclear = sample.mean_request_bytes() < MIN_STREAMED_REPLY_BYTES
            && self.base_delay.round_trip() >= LONG_PATH;
        if has_queue && (self.direction == Direction::Write || is_streaming || is_unclear) {
            self.link_saturated_until = self.saturated_until;
        }
    }

    /// The upper limit for the next budget. It is a multiple of the bandwidth-delay product, but a
    /// budget that is already above that multiple changes only gradually.
    fn max_next_budget(&self, now: Millis, outcome: &RoundOutcome) -> f64 {
        let round_trip = self.base_delay.fixed_latency(&outcome.begun_in_round)
            + self.base_delay.target_queue_delay();
        let has_met_queue = now < self.has_recent_queue_until;
        let round_trips = match self.direction {
            Direction::Read => POLL_BUDGET_BDP_MULTIPLE,
            Direction::Write => SEND_BUDGET_BDP_MULTIPLE,
        };
        let justified = round_trips * outcome.bytes_per_second() * round_trip.as_secs_f64();
        let is_rising = self.phase == PacingPhase::Startup
            && outcome.bytes_per_second() > 1.1 * self.last_bytes_per_second;
        let factor = match (self.direction, has_met_queue) {
            (_, false) if is_rising => (RISING_RATE_GROWTH_FACTOR * outcome.bytes_in_flight
                / self.budget_bytes)
                .max(SLOW_GROWTH_FACTOR),
            (Direction::Read, true) if outcome.bytes_in_flight > justified => BUDGET_DECLINE_FACTOR,
            // The bytes in flight are within what the rate justifies, as at the end of a backlog.
            // The budget did not cause the queue then, so it need not shrink.
            (Direction::Read, true) => 1.0,
            _ => SLOW_GROWTH_FACTOR,
        };
        justified.max(self.budget_bytes * factor)
    }

    /// Returns a budget that the link can safely carry during startup, judged by how much it has
    /// delayed the first small burst of requests. Returns zero if they were too small to tell.
    fn fast_start_budget(&self, outcome: &RoundOutcome) -> f64 {
        let burst_delay = match self.direction {
            Direction::Read => {
                outcome.begun_in_round.mean_latency_secs()
                    - self.base_delay.round_trip().as_secs_f64()
            }
            Direction::Write => outcome.queue_delay_secs,
        };
        let is_measured =
            outcome.begun_in_round.mean_request_bytes() >= MIN_REQUEST_BYTES as f64 / 2.0;
        let part = FAST_START_MAX_DELAY_SECS / burst_delay.max(FAST_START_MAX_DELAY_SECS);
        if is_measured { FAST_START_BUDGET * part * part } else { 0.0 }
    }

    /// Computes the budget for the next round from the queueing delay and the rate of this one.
    fn next_budget(&self, now: Millis, outcome: &RoundOutcome) -> f64 {
        let RoundOutcome {
            begun_in_round: sample,
            bytes_in_flight: in_flight,
            queue_delay_secs: queue,
            lasting_queue_delay_secs: lasting_queue,
            ..
        } = *outcome;
        let round_trip = self.base_delay.round_trip().as_secs_f64();
        let target = self.base_delay.target_queue_delay().as_secs_f64();
        // Changing the budget by some percentage changes the latency by the same percentage, and
        // the difference is all queueing delay. Each round makes only half of the change that would
        // reach the target, because the measured delay is noisy.
        let correction = 1.0 + (target - queue) / sample.mean_latency_secs().max(target) / 2.0;
        // The measured rate needs the bandwidth-delay product, a small queue and one more request.
        // The size of that request is capped, because a single request gains little throughput once
        // it lasts for many round trips.
        let fixed_latency = self.base_delay.fixed_latency(&sample).as_secs_f64();
        let long_enough = fixed_latency * f64::from(MAX_REQUEST_ROUND_TRIPS);
        let request = sample.mean_request_bytes().min(outcome.bytes_per_second() * long_enough);
        let needed =
            outcome.bytes_per_second() * fixed_latency * (1.0 + POLL_QUEUE_RTT_FRACTION) + request;
        let factor = match (self.phase, self.rounds_without_queue) {
            (PacingPhase::Startup, 1..) => STARTUP_GROWTH_FACTOR,
            (_, rounds @ 1..) => {
                correction.max(BUDGET_GROWTH_FACTORS[rounds.min(BUDGET_GROWTH_FACTORS.len()) - 1])
            }
            // A queue cannot grow beyond the buffer that holds it, so a long delay understates how
            // far the budget is too large. The ratio is squared to cut the budget faster.
            _ if lasting_queue > 2.0 * target => {
                let by_queue = ((round_trip + target) / (round_trip + lasting_queue)).powi(2);
                by_queue.min((needed / in_flight).sqrt())
            }
            _ if lasting_queue > target => correction.min((needed / in_flight).powf(0.25)),
            _ if queue > target => correction.max(0.95),
            _ => correction,
        };
        // A single poll in flight never measures a queue, because the only queue is its own reply.
        // Its transfer time limits the budget instead.
        let is_lone_poll = self.direction == Direction::Read && outcome.concurrent_requests() < 1.5;
        let factor = match is_lone_poll {
            true => factor.min(long_enough.max(target) / sample.mean_transfer_secs().max(1e-6)),
            false => factor,
        };
        let is_moderate = sample.mean_latency_secs() < 4.0 * fixed_latency;
        let factor = match self.direction {
            Direction::Write if is_moderate => factor.max(MIN_SEND_BUDGET_FACTOR),
            Direction::Read | Direction::Write => factor,
        };
        let mut budget =
            (self.budget_bytes * factor).min(self.max_next_budget(now, outcome)).max(needed);
        if self.phase == PacingPhase::Startup {
            budget = budget.max(self.fast_start_budget(outcome));
        }
        if !sample.was_limited_by_budget {
            // A budget that has limited no request must not grow, since nothing shows that the path
            // could carry more.
            budget = if outcome.has_significant_load() {
                budget.min(self.budget_bytes)
            } else {
                self.budget_bytes
            };
        }
        self.limit_by_latency(budget, outcome)
    }

    /// Reduces `budget` so that the latency of requests stays below its upper limit, whatever the
    /// queueing delay says.
    fn limit_by_latency(&self, budget: f64, outcome: &RoundOutcome) -> f64 {
        let latency = outcome.begun_in_round.mean_latency_secs();
        let headroom = self.base_delay.max_allowed_latency().as_secs_f64() / latency;
        if headroom < 1.0 && outcome.has_significant_load() {
            budget.min(outcome.bytes_in_flight * headroom)
        } else {
            budget.min(self.budget_bytes * headroom.max(1.0))
        }
    }
}
