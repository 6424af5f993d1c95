//! Adjusts the budget of one path.
//!
//! The controller works in rounds. A round ends when enough of the requests that began in it have
//! been answered, and the queueing delay that they met decides the next budget:
//!
//! * Without a queue the budget grows, provided that it has limited a request. An idle topic or a
//!   slow producer therefore neither raises nor lowers it.
//! * With a queue above the target it shrinks, but never below what the measured rate needs: the
//!   bytes of one round trip, plus one request.
//!
//! Lost packets are no signal. A long link loses some at random, and TCP reacts to them already.

use std::time::Duration;

use super::base_delay::{BaseDelay, LONGEST_ROUND_TRIPS, QUEUE_PART};
use super::connections::{ConnectionCount, PathLoad};
use super::sample::{TransferReport, TransferSample};
use super::shares::{ShardShare, ShardShares};
use super::{Direction, Grant, SMALLEST_REQUEST};
use crate::status::bottleneck::LONG_PATH;
use crate::time::Millis;

/// The first budget. A link of 256 kbit/s carries it in two seconds.
const FIRST_BUDGET: u64 = 4 * SMALLEST_REQUEST;
/// The growth in each round until the first queue appears. A round takes two round trips, so this
/// is the pace of TCP's slow start.
const STARTUP_GROWTH: f64 = 4.0;
/// The growth in the first, second, … consecutive round without a queue. It begins gently, because
/// the queue of a full link also runs empty now and then.
const GROWTH: [f64; 5] = [1.0, 1.1, 1.25, 1.5, 2.0];
/// Beyond this many round trips at the measured rate, the budget grows by [`SLOW_GROWTH`] at most.
/// TCP's windows are the limit then, and a budget far ahead of them would flood the link later.
/// Sends need more, because BBR spreads each of them over time.
const FAST_READ_ROUND_TRIPS: f64 = 1.9;
const FAST_WRITE_ROUND_TRIPS: f64 = 3.45;
const SLOW_GROWTH: f64 = 1.05;
/// During the start, the budget may be this many times the bytes in flight, as long as each round
/// raises the rate and no queue has appeared.
const RISING_GROWTH: f64 = 1.6;
/// The factor for such a budget of polls, while the link has a queue now and then. A poll is sent
/// when its connection has just run empty, so it can miss the queue that the others keep.
const SLOW_DECLINE: f64 = 0.93;
/// The least factor for a budget of sends. BBR's own probes lengthen the queue for a moment.
const GENTLE_CUT: f64 = 0.85;
/// If the first requests pass without any delay of their own, the link is fast, and the budget
/// jumps to this size. The delay counts as at least the given seconds.
const FAST_START_BUDGET: f64 = (768 << 10) as f64;
const LEAST_BURST_DELAY: f64 = 0.004;
/// No daemon has this much memory for requests.
const LARGEST_BUDGET: f64 = (1_u64 << 40) as f64;
/// Feeds take turns rather than divide the budget into more requests than this, or than there are
/// connections. A request of [`EFFICIENT_BYTES`] is large enough in any case.
const MOST_SMALL_REQUESTS: usize = 8;
const EFFICIENT_BYTES: u64 = 1 << 20;
/// The least length of a round, which bounds the work of the control thread.
const SHORTEST_ROUND: Duration = Duration::from_millis(20);
/// A path counts as full for this long after a round that has shown it, or for this many requests.
const FULL_FOR: Duration = Duration::from_secs(3);
const FULL_FOR_REQUESTS: f64 = 6.0;
/// A queue counts as recent for this long.
const QUEUE_MEMORY: Duration = Duration::from_secs(6);
/// Over a long link with a recent queue, a budget is spread over this many round trips.
const SPREAD_ROUND_TRIPS: f64 = 1.3;
/// A smaller reply may arrive in one piece even over a full link.
const STREAMED_BYTES: f64 = (256 << 10) as f64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PacingPhase {
    Startup,
    Steady,
    /// The budget is `bytes` until the queue is surely empty. See [`BaseDelay`].
    Drain {
        bytes: u64,
    },
}

/// What the requests of one round have shown, in bytes and seconds.
#[derive(Clone, Copy, Debug)]
struct RoundOutcome {
    sample: TransferSample,
    finished: TransferSample,
    /// The bytes in flight on all shards.
    in_flight: f64,
    queue: f64,
    /// The lesser of the queues of this round and the previous one. A round has only a few
    /// requests, so a single long delay may be an accident.
    lasting_queue: f64,
}

impl RoundOutcome {
    /// Bytes per second, by Little's law.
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

#[derive(Debug)]
pub(crate) struct PathController {
    direction: Direction,
    budget: f64,
    phase: PacingPhase,
    round: u32,
    /// The round does not end before this time.
    round_lasts_until: Millis,
    sample: TransferSample,
    /// See [`TransferReport::finished`].
    finished: TransferSample,
    /// The rate in the previous round.
    rate: f64,
    /// The mean latency in the previous round.
    latency: Duration,
    /// The queueing delay in the previous round, in seconds.
    queue: f64,
    /// Consecutive rounds in which the budget was the limit and no queue formed.
    calm_rounds: usize,
    base: BaseDelay,
    connections: ConnectionCount,
    shares: ShardShares,
    /// Some round has met a queue within the time before this one.
    queue_seen_until: Millis,
    full_until: Millis,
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

    /// The budget that holds in the current round.
    fn current_budget(&self) -> u64 {
        match self.phase {
            PacingPhase::Drain { bytes } => bytes,
            PacingPhase::Startup | PacingPhase::Steady => self.budget as u64,
        }
    }

    /// A shard's part of the budget.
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

    /// Takes a shard's report. Returns whether every shard needs a new [`PathController::grant`].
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
            // The round trip of a send includes the queue that its own bytes form.
            let part = if self.direction == Direction::Write { 0.125 } else { 0.5 };
            let bytes = (part * outcome.rate() * round_trip.as_secs_f64()).min(self.budget);
            let bytes = (bytes as u64).max(SMALLEST_REQUEST);
            self.phase = PacingPhase::Drain { bytes };
            self.round_lasts_until = now + (self.latency + round_trip);
        } else if self.phase == PacingPhase::Steady || !sample.was_limited {
            self.round_lasts_until = now + SHORTEST_ROUND;
        }
    }

    fn detect_full_path(&mut self, now: Millis, outcome: &RoundOutcome, has_queue: bool) {
        let sample = &outcome.sample;
        let is_slow = self.latency > self.base.longest_latency().mul_f64(0.75);
        if !outcome.is_bulk() || !(has_queue || is_slow) {
            return;
        }
        self.full_until = now + FULL_FOR.max(self.latency.mul_f64(FULL_FOR_REQUESTS));
        // The delay of a send is measured by TCP, so its queue is in the network. The delay of a
        // poll includes the server's time. But a busy server's replies arrive in short bursts,
        // whereas some reply is arriving over a full link nearly all the time.
        let is_streaming = sample.transfer_time() * outcome.requests() >= sample.latency() / 2.0;
        let is_unclear = sample.size() < STREAMED_BYTES && self.base.round_trip() >= LONG_PATH;
        if has_queue && (self.direction == Direction::Write || is_streaming || is_unclear) {
            self.link_full_until = self.full_until;
        }
    }

    /// The most that the measured rate justifies as the next budget.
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
            // A budget that is not used up, as at the end of a backlog, is not the queue's cause.
            (Direction::Read, true) => 1.0,
            _ => SLOW_GROWTH,
        };
        justified.max(self.budget * factor)
    }

    /// The budget that the link surely bears, judged by how long it delays one small burst.
    fn fast_start(&self, outcome: &RoundOutcome) -> f64 {
        let burst_delay = match self.direction {
            Direction::Read => outcome.sample.latency() - self.base.round_trip().as_secs_f64(),
            Direction::Write => outcome.queue,
        };
        let is_measured = outcome.sample.size() >= SMALLEST_REQUEST as f64 / 2.0;
        let part = LEAST_BURST_DELAY / burst_delay.max(LEAST_BURST_DELAY);
        if is_measured { FAST_START_BUDGET * part * part } else { 0.0 }
    }

    fn next_budget(&self, now: Millis, outcome: &RoundOutcome) -> f64 {
        let RoundOutcome { sample, in_flight, queue, lasting_queue, .. } = *outcome;
        let round_trip = self.base.round_trip().as_secs_f64();
        let target = self.base.target_queue().as_secs_f64();
        // A change of the budget by some part changes the latency, and with it the queue, by the
        // same part. Half of that correction is made in one round, because the queue is noisy.
        let correction = 1.0 + (target - queue) / sample.latency().max(target) / 2.0;
        // A request that is alone gains little once it lasts for many round trips.
        let fixed_latency = self.base.fixed_latency(&sample).as_secs_f64();
        let long_enough = fixed_latency * f64::from(LONGEST_ROUND_TRIPS);
        let request = sample.size().min(outcome.rate() * long_enough);
        let needed = outcome.rate() * fixed_latency * (1.0 + QUEUE_PART) + request;
        let factor = match (self.phase, self.calm_rounds) {
            (PacingPhase::Startup, 1..) => STARTUP_GROWTH,
            (_, rounds @ 1..) => correction.max(GROWTH[rounds.min(GROWTH.len()) - 1]),
            // A queue cannot outgrow its buffer, so a long one understates the excess.
            _ if lasting_queue > 2.0 * target => {
                let by_queue = ((round_trip + target) / (round_trip + lasting_queue)).powi(2);
                by_queue.min((needed / in_flight).sqrt())
            }
            _ if lasting_queue > target => correction.min((needed / in_flight).powf(0.25)),
            _ if queue > target => correction.max(0.95),
            _ => correction,
        };
        // A poll that is alone never meets a queue, because the only queue is its own reply.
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
            budget = if outcome.is_bulk() { budget.min(self.budget) } else { self.budget };
        }
        let headroom = self.base.longest_latency().as_secs_f64() / sample.latency();
        if headroom < 1.0 && outcome.is_bulk() {
            budget.min(in_flight * headroom)
        } else {
            budget.min(self.budget * headroom.max(1.0))
        }
    }
}
