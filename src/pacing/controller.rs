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

use super::base_delay::{BaseDelay, LONGEST_ROUND_TRIPS, QUEUE_PART};
use super::connections::{ConnectionCount, PathLoad};
use super::sample::{TransferReport, TransferSample};
use super::shares::{ShardShare, ShardShares};
use super::{Direction, Grant, SMALLEST_REQUEST};
use crate::status::bottleneck::LONG_PATH;
use crate::time::Millis;

/// The initial budget. It is small enough that a link of 256 kbit/s carries it in two seconds.
const FIRST_BUDGET: u64 = 4 * SMALLEST_REQUEST;
/// The factor by which the budget grows in each round until the first queue appears. A round takes
/// two round trips, so the budget doubles per round trip, as in TCP's slow start.
const STARTUP_GROWTH: f64 = 4.0;
/// The factors by which the budget grows after startup, in the first, second and later consecutive
/// rounds without a queue. The first factors are small, because the queue of a saturated link also
/// runs empty now and then.
const GROWTH: [f64; 5] = [1.0, 1.1, 1.25, 1.5, 2.0];
/// A budget for polls may grow quickly up to this multiple of the bandwidth-delay product (BDP),
/// and beyond it by at most [`SLOW_GROWTH`] per round. TCP's windows limit the rate at that point,
/// and a budget far ahead of them would flood the link once they have grown.
const FAST_READ_ROUND_TRIPS: f64 = 1.9;
/// A budget for sends may grow quickly up to this multiple of the bandwidth-delay product. It is
/// larger than for polls, because TCP's BBR congestion control paces the packets of each send over
/// time.
const FAST_WRITE_ROUND_TRIPS: f64 = 3.45;
/// The growth factor per round for a budget that already exceeds what the measured rate justifies.
const SLOW_GROWTH: f64 = 1.05;
/// During startup, the budget may grow to this multiple of the bytes in flight, as long as each
/// round raises the rate and no queue has appeared.
const RISING_GROWTH: f64 = 1.6;
/// The factor by which a budget for polls shrinks per round if more bytes are in flight than the
/// rate justifies, and a queue was seen recently. The current round's delay is not enough to go by:
/// a poll is sent when its connection has just run empty, so it can miss the queue that the other
/// connections cause.
const SLOW_DECLINE: f64 = 0.93;
/// While latency is moderate, the queueing delay cuts a budget for sends by no more than this
/// factor per round. The delay may come from TCP's BBR congestion control, which briefly sends
/// faster to test for more bandwidth.
const GENTLE_CUT: f64 = 0.85;
/// If the first requests pass with almost no added delay, the link is fast, and the budget jumps to
/// this size instead of growing round by round.
const FAST_START_BUDGET: f64 = (768 << 10) as f64;
/// The added delay, in seconds, up to which the budget jumps to the whole `FAST_START_BUDGET`. With
/// a longer delay, the jump shrinks with the square of that delay.
const LEAST_BURST_DELAY: f64 = 0.004;
/// An upper bound that only keeps the budget finite. No daemon has this much memory for requests.
const LARGEST_BUDGET: f64 = (1_u64 << 40) as f64;
/// The budget is divided into at most this many requests, or into one per connection if that is
/// more. Further feeds wait for their turn, so that requests do not become inefficiently small.
const MOST_SMALL_REQUESTS: usize = 8;
/// A request of this size is always efficient, so a large budget may be divided into any number of
/// such requests.
const EFFICIENT_BYTES: u64 = 1 << 20;
/// The minimum duration of a round, which bounds the work of the control thread. It does not apply
/// while the budget is growing during startup.
const SHORTEST_ROUND: Duration = Duration::from_millis(20);
/// After a round has found the path saturated, it counts as saturated for this time or for
/// `SATURATED_LATENCY_MULTIPLE` times the mean latency of a request, whichever is longer.
const FULL_FOR: Duration = Duration::from_secs(3);
const FULL_FOR_REQUESTS: f64 = 6.0;
/// After a round has measured queueing delay, the path counts as having a recent queue this long.
const QUEUE_MEMORY: Duration = Duration::from_secs(6);
/// On a long path with a recent queue, a shard staggers its requests over this many round trips.
/// Requests that began together would also end together, and leave the link idle.
const SPREAD_ROUND_TRIPS: f64 = 1.3;
/// A reply below this size may arrive in one burst even over a saturated link, so its timing does
/// not tell whether the link or the server is the bottleneck.
const STREAMED_BYTES: f64 = (256 << 10) as f64;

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
    sample: TransferSample,
    finished: TransferSample,
    /// The bytes in flight on all shards.
    in_flight: f64,
    /// The queueing delay of this round.
    queue: f64,
    /// The smaller of the queueing delays of this round and the previous one. A round has only a
    /// few requests, so a single long delay may be an outlier.
    lasting_queue: f64,
}

impl RoundOutcome {
    /// The throughput in bytes per second. By Little's law, it equals the bytes in flight divided
    /// by their latency.
    fn rate(&self) -> f64 {
        self.in_flight / self.finished.latency().max(self.sample.latency())
    }

    /// Whether enough bytes were in flight to say anything about the path's capacity.
    fn is_bulk(&self) -> bool {
        self.sample.was_limited || self.in_flight >= FIRST_BUDGET as f64
    }

    /// How many requests were in flight at once.
    fn requests(&self) -> f64 {
        self.in_flight / self.sample.size()
    }
}

/// Computes the budget for one direction of the path to one cluster, and each shard's grant.
#[derive(Debug)]
pub(crate) struct PathController {
    direction: Direction,
    budget: f64,
    phase: PacingPhase,
    round: u32,
    /// The round does not end before this time.
    round_lasts_until: Millis,
    /// The measurements of the requests that began in the current round.
    sample: TransferSample,
    /// The measurements of all requests that ended in the current round, whenever they began.
    finished: TransferSample,
    /// The throughput in the previous round, in bytes per second.
    rate: f64,
    /// The mean latency in the previous round.
    latency: Duration,
    /// The queueing delay in the previous round, in seconds.
    queue: f64,
    /// The number of consecutive rounds in which the budget limited requests and no queue formed.
    calm_rounds: usize,
    base: BaseDelay,
    connections: ConnectionCount,
    shares: ShardShares,
    /// Until this time, the path counts as having a recent queue, which makes the budget grow more
    /// cautiously.
    queue_seen_until: Millis,
    /// Until this time, grants say that the path is saturated.
    full_until: Millis,
    /// Until this time, grants say that the network link is the cause of the saturation.
    link_full_until: Millis,
}

impl PathController {
    pub fn new(direction: Direction, shards: u16) -> PathController {
        PathController {
            direction,
            budget: FIRST_BUDGET as f64,
            phase: PacingPhase::Startup,
            round: 0,
            round_lasts_until: Millis(0),
            sample: TransferSample::default(),
            finished: TransferSample::default(),
            rate: 0.0,
            latency: Duration::ZERO,
            queue: 0.0,
            calm_rounds: 0,
            base: BaseDelay::new(direction),
            connections: ConnectionCount::default(),
            shares: ShardShares::new(shards),
            queue_seen_until: Millis(0),
            full_until: Millis(0),
            link_full_until: Millis(0),
        }
    }

    /// The budget that applies in the current round, which is lowered during a drain.
    fn current_budget(&self) -> u64 {
        match self.phase {
            PacingPhase::Drain { bytes } => bytes,
            PacingPhase::Startup | PacingPhase::Steady => self.budget as u64,
        }
    }

    /// Returns the current share of the budget for `shard`, with the rules for using it.
    pub fn grant(&self, now: Millis, shard: u16) -> Grant {
        let budget = self.current_budget();
        let ShardShare { parts, turn } = self.shares.share(budget, shard);
        let connections = self.connections.total();
        let readers = match self.shares.busy_shards() {
            0 => self.shares.shards(),
            busy => busy,
        };
        let requests = connections.max(MOST_SMALL_REQUESTS) as u64;
        let report_interval = match self.phase {
            PacingPhase::Startup => Duration::ZERO,
            PacingPhase::Steady | PacingPhase::Drain { .. } => SHORTEST_ROUND / 2,
        };
        let is_long = self.base.round_trip() >= LONG_PATH;
        let spread = match is_long && now < self.queue_seen_until {
            true => self.base.round_trip().mul_f64(SPREAD_ROUND_TRIPS),
            false => Duration::ZERO,
        };
        Grant {
            round: self.round,
            bytes: budget / parts as u64,
            turn,
            efficient_request: (budget / requests).clamp(SMALLEST_REQUEST, EFFICIENT_BYTES),
            spread,
            connections: (connections / readers).max(1),
            overdue_after: 2 * self.base.longest_latency(),
            report_interval,
            is_long,
            is_full: now < self.full_until,
            is_link_full: now < self.link_full_until,
        }
    }

    /// Adds a shard's report to the current round, and ends the round once half of the bytes in
    /// flight have been measured. Returns whether every shard needs a new
    /// [`PathController::grant`].
    pub fn handle_report(&mut self, now: Millis, shard: u16, report: TransferReport) -> bool {
        let has_joined = self.shares.handle_report(now, shard, &report);
        let patience = self.base.longest_latency() + self.latency;
        let has_left = self.shares.forget_silent_shards(now, patience);
        self.finished += report.finished;
        if report.round == self.round {
            self.sample += report.sample;
        }
        let in_flight = self.shares.in_flight(self.current_budget()).max(1.0);
        let ends_round = self.sample.bytes >= in_flight / 2.0 && now >= self.round_lasts_until;
        if ends_round {
            self.end_round(now, in_flight);
        }
        let has_new_turns = self.shares.give_turns(self.current_budget());
        has_joined || has_left || ends_round || has_new_turns
    }

    /// Computes the next budget and the number of connections from the round's measurements, and
    /// decides whether the next round drains the path.
    fn end_round(&mut self, now: Millis, in_flight: f64) {
        let sample = std::mem::take(&mut self.sample);
        let finished = std::mem::take(&mut self.finished);
        self.round = self.round.wrapping_add(1);
        if let PacingPhase::Drain { .. } = self.phase {
            self.base.handle_drain(now, &sample);
            self.phase = PacingPhase::Steady;
            return;
        }
        self.latency = Duration::from_secs_f64(sample.latency());
        let queue = self.base.handle_round(now, &sample).as_secs_f64();
        let lasting_queue = std::mem::replace(&mut self.queue, queue).min(queue);
        let outcome = RoundOutcome { sample, finished, in_flight, queue, lasting_queue };
        let target = self.base.target_queue().as_secs_f64();
        let has_queue = queue > target / 2.0;
        if has_queue {
            self.queue_seen_until = now + QUEUE_MEMORY;
        }
        if lasting_queue > target && outcome.is_bulk() {
            self.phase = PacingPhase::Steady;
        }
        let is_calm = !has_queue || (self.phase == PacingPhase::Startup && queue < 2.0 * target);
        self.calm_rounds = if sample.was_limited && is_calm { self.calm_rounds + 1 } else { 0 };
        self.detect_full_path(now, &outcome, lasting_queue > target / 2.0);
        let budget = self.next_budget(now, &outcome);
        let is_cut_for_queue = lasting_queue > 2.0 * target && budget < 0.95 * self.budget;
        self.base.note_congestion(is_cut_for_queue || self.latency > self.base.longest_latency());
        self.rate = outcome.rate();
        self.budget = budget.clamp(SMALLEST_REQUEST as f64, LARGEST_BUDGET);

        let round_trip = self.base.round_trip();
        let load = PathLoad {
            rate: outcome.rate(),
            round_trip,
            has_queue: now < self.queue_seen_until,
            has_slow_requests: sample.was_limited && self.latency > round_trip.mul_f64(1.7),
            is_starting: self.phase == PacingPhase::Startup,
            shards: self.shares.shards(),
        };
        if self.direction == Direction::Read {
            self.connections.handle_round(now, load);
        }
        if outcome.is_bulk() && self.base.needs_drain(now, now < self.full_until) {
            // A drain lowers the budget to a fraction of the bandwidth-delay product. Sends need a
            // smaller fraction, because their measured round trip includes the queue that their own
            // bytes form.
            let part = if self.direction == Direction::Write { 0.125 } else { 0.5 };
            let bytes = (part * outcome.rate() * round_trip.as_secs_f64()).min(self.budget);
            let bytes = (bytes as u64).max(SMALLEST_REQUEST);
            self.phase = PacingPhase::Drain { bytes };
            self.round_lasts_until = now + (self.latency + round_trip);
        } else if self.phase == PacingPhase::Steady || !sample.was_limited {
            self.round_lasts_until = now + SHORTEST_ROUND;
        }
    }

    /// Records whether the path is saturated, and whether the link or the server is the bottleneck.
    fn detect_full_path(&mut self, now: Millis, outcome: &RoundOutcome, has_queue: bool) {
        let sample = &outcome.sample;
        let is_slow = self.latency > self.base.longest_latency().mul_f64(0.75);
        if !outcome.is_bulk() || !(has_queue || is_slow) {
            return;
        }
        self.full_until = now + FULL_FOR.max(self.latency.mul_f64(FULL_FOR_REQUESTS));
        // TCP measures the delay of a send, so a queue that a send meets is in the network. The
        // delay of a poll also includes the server's time, so it needs another test: the replies of
        // a busy server arrive in short bursts, whereas on a saturated link some reply is arriving
        // nearly all the time.
        let is_streaming = sample.transfer_time() * outcome.requests() >= sample.latency() / 2.0;
        let is_unclear = sample.size() < STREAMED_BYTES && self.base.round_trip() >= LONG_PATH;
        if has_queue && (self.direction == Direction::Write || is_streaming || is_unclear) {
            self.link_full_until = self.full_until;
        }
    }

    /// The upper limit for the next budget. It is a multiple of the bandwidth-delay product, but a
    /// budget that is already above that multiple changes only gradually.
    fn ceiling(&self, now: Millis, outcome: &RoundOutcome) -> f64 {
        let round_trip = self.base.fixed_latency(&outcome.sample) + self.base.target_queue();
        let has_met_queue = now < self.queue_seen_until;
        let round_trips = match self.direction {
            Direction::Read => FAST_READ_ROUND_TRIPS,
            Direction::Write => FAST_WRITE_ROUND_TRIPS,
        };
        let justified = round_trips * outcome.rate() * round_trip.as_secs_f64();
        let is_rising = self.phase == PacingPhase::Startup && outcome.rate() > 1.1 * self.rate;
        let factor = match (self.direction, has_met_queue) {
            (_, false) if is_rising => {
                (RISING_GROWTH * outcome.in_flight / self.budget).max(SLOW_GROWTH)
            }
            (Direction::Read, true) if outcome.in_flight > justified => SLOW_DECLINE,
            // The bytes in flight are within what the rate justifies, as at the end of a backlog.
            // The budget did not cause the queue then, so it need not shrink.
            (Direction::Read, true) => 1.0,
            _ => SLOW_GROWTH,
        };
        justified.max(self.budget * factor)
    }

    /// Returns a budget that the link can safely carry during startup, judged by how much it has
    /// delayed the first small burst of requests. Returns zero if they were too small to tell.
    fn fast_start(&self, outcome: &RoundOutcome) -> f64 {
        let burst_delay = match self.direction {
            Direction::Read => outcome.sample.latency() - self.base.round_trip().as_secs_f64(),
            Direction::Write => outcome.queue,
        };
        let is_measured = outcome.sample.size() >= SMALLEST_REQUEST as f64 / 2.0;
        let part = LEAST_BURST_DELAY / burst_delay.max(LEAST_BURST_DELAY);
        if is_measured { FAST_START_BUDGET * part * part } else { 0.0 }
    }

    /// Computes the budget for the next round from the queueing delay and the rate of this one.
    fn next_budget(&self, now: Millis, outcome: &RoundOutcome) -> f64 {
        let RoundOutcome { sample, in_flight, queue, lasting_queue, .. } = *outcome;
        let round_trip = self.base.round_trip().as_secs_f64();
        let target = self.base.target_queue().as_secs_f64();
        // Changing the budget by some percentage changes the latency by the same percentage, and
        // the difference is all queueing delay. Each round makes only half of the change that would
        // reach the target, because the measured delay is noisy.
        let correction = 1.0 + (target - queue) / sample.latency().max(target) / 2.0;
        // The measured rate needs the bandwidth-delay product, a small queue and one more request.
        // The size of that request is capped, because a single request gains little throughput once
        // it lasts for many round trips.
        let fixed_latency = self.base.fixed_latency(&sample).as_secs_f64();
        let long_enough = fixed_latency * f64::from(LONGEST_ROUND_TRIPS);
        let request = sample.size().min(outcome.rate() * long_enough);
        let needed = outcome.rate() * fixed_latency * (1.0 + QUEUE_PART) + request;
        let factor = match (self.phase, self.calm_rounds) {
            (PacingPhase::Startup, 1..) => STARTUP_GROWTH,
            (_, rounds @ 1..) => correction.max(GROWTH[rounds.min(GROWTH.len()) - 1]),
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
        let is_lone_poll = self.direction == Direction::Read && outcome.requests() < 1.5;
        let factor = match is_lone_poll {
            true => factor.min(long_enough.max(target) / sample.transfer_time().max(1e-6)),
            false => factor,
        };
        let is_moderate = sample.latency() < 4.0 * fixed_latency;
        let factor = match self.direction {
            Direction::Write if is_moderate => factor.max(GENTLE_CUT),
            Direction::Read | Direction::Write => factor,
        };
        let mut budget = (self.budget * factor).min(self.ceiling(now, outcome)).max(needed);
        if self.phase == PacingPhase::Startup {
            budget = budget.max(self.fast_start(outcome));
        }
        if !sample.was_limited {
            // A budget that has limited no request must not grow, since nothing shows that the path
            // could carry more.
            budget = if outcome.is_bulk() { budget.min(self.budget) } else { self.budget };
        }
        // Whatever the queueing delay says, keep the latency of requests below its upper limit.
        let headroom = self.base.longest_latency().as_secs_f64() / sample.latency();
        if headroom < 1.0 && outcome.is_bulk() {
            budget.min(in_flight * headroom)
        } else {
            budget.min(self.budget * headroom.max(1.0))
        }
    }
}
