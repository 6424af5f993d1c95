//! Computes the budget of one path from the shards' reports, by the rule in [`super`].
//!
//! ```text
//! shard:    InFlightWindow ──TransferReport──▶ PathController    :control thread
//!           admits requests ◀─────Grant─────── computes the budget
//! ```
//!
//! A reader that is alone on its path connects the two directly, in `lanes`. Sizes and rates
//! are counted in Iggy's frames, so a gateway that compresses them only makes the path appear
//! faster. Times of the type `f64` are in seconds. A constant that names no source is fixed by a
//! test in `model`.

use std::ops::Range;
use std::time::Duration;

use super::connections::{BusyPeriod, ConnectionCount};
use super::sample::TransferReport;
use super::shares::ShardShares;
use super::{
    Direction, Grant, MIN_RATE_PERIOD, MIN_REQUEST_BYTES, POLLS_PER_CONNECTION, REQUESTS_PER_BUDGET,
};
use crate::status::bottleneck::LONG_PATH;
use crate::time::Millis;

/// The gain while packets wait in a queue. BBR's is 2. Ours is a little lower, so that the queue
/// stays shorter than one round trip although the highest rate overstates the link.
const FULL_LINK_GAIN: f64 = 1.8;
/// The gain while no packets wait, so that further bytes wait only in the sender's socket. A
/// connection is idle for one round trip after each request, and TCP raises its rate only if it is
/// busy for several.
const FREE_LINK_GAIN: f64 = 4.0;
/// The weight of a new sample in the moving average of the queue, as for TCP's RTTVAR (RFC 6298).
const QUEUE_SAMPLE_WEIGHT: f64 = 0.25;
/// The part of the time for which the link may be idle because all requests await their replies.
const TOLERATED_IDLE_FRACTION: f64 = 0.05;
/// The gain has fallen to [`FULL_LINK_GAIN`] when packets wait for this part of a round trip. From
/// half of that on, the link counts as full.
const FULL_QUEUE_ROUND_TRIPS: f64 = 0.5;
/// The least round trip that is assumed for a path below [`LONG_PATH`]. Requests wait inside the
/// server there, which works more efficiently with large ones.
const SHORT_PATH_ROUND_TRIP: f64 = 0.05;
/// The least budget of a path that is not saturated. It has room for the polls of some hundred
/// partitions that have caught up.
const UNSATURATED_FLOOR_BYTES: u64 = 256 << 10;
/// The round trip is measured again after this time, as in BBR (`MinRTTFilterLen`).
const ROUND_TRIP_LIFETIME: Duration = Duration::from_secs(10);
/// The same for a round trip near TCP's minimum, where a drain will probably find nothing new.
const MINIMAL_ROUND_TRIP_LIFETIME: Duration = Duration::from_secs(30);
/// Requests must have been held back for this long before a long path counts as saturated or is
/// drained. A burst of live traffic is over by then, and both measures would only prolong it.
const MIN_BACKLOG_DURATION: Duration = Duration::from_millis(1500);
/// The longest time by which the gain may extend the latency of a request beyond two round trips.
const MAX_EXTRA_LATENCY: f64 = 4.0;

/// The highest delivery rate of the current period and the previous one. Only the time in which the
/// path holds requests back counts towards a period, so a quiet topic does not make it expire.
#[derive(Debug, Default)]
struct HighestRate {
    current: f64,
    previous: f64,
    period_age: Duration,
    aged_at: Millis,
}

impl HighestRate {
    fn get(&self) -> f64 {
        self.current.max(self.previous)
    }

    fn scale(&mut self, factor: f64) {
        self.current *= factor;
        self.previous *= factor;
    }

    fn add(&mut self, rate: f64) {
        self.current = self.current.max(rate);
    }

    /// Records that the path has held requests back for the `duration` until now.
    fn age(&mut self, now: Millis, duration: Duration, period: Duration) {
        self.period_age += duration.min(now.since(std::mem::replace(&mut self.aged_at, now)));
        if self.period_age >= period {
            self.previous = if self.period_age < 2 * period { self.current } else { 0.0 };
            self.current = 0.0;
            self.period_age = Duration::ZERO;
        }
    }
}

/// The least latency of a request, and the drains that measure it again.
#[derive(Debug, Default)]
struct RoundTrip {
    least: Option<f64>,
    /// Whether TCP has measured a round trip below [`LONG_PATH`].
    is_near: bool,
    measured_at: Millis,
    /// The highest rate since the round trip was last measured, or shown to be long enough.
    highest_rate: f64,
    drain_count: u32,
    /// Set during a drain, to the time at which the path is expected to be empty.
    drain: Option<Millis>,
}

impl RoundTrip {
    /// The round trip, or `None` if the path is short or has not been measured. A busy server does
    /// not make a path long, unless it is slower than what is assumed for a short one.
    fn if_long(&self) -> Option<f64> {
        let shortest = if self.is_near { SHORT_PATH_ROUND_TRIP } else { LONG_PATH.as_secs_f64() };
        self.least.filter(|least| *least >= shortest)
    }

    fn drain_number(&self) -> Option<u32> {
        self.drain.map(|_| self.drain_count)
    }

    /// Takes the latency of a report. Only the first one and the end of a drain can raise the round
    /// trip. Other reports count with their mean, so that jitter is part of the result.
    fn handle_report(&mut self, now: Millis, report: &TransferReport) {
        let began_when_empty = |latency| self.drain.is_some_and(|at| at + secs(latency) <= now);
        let measured = match report.drained_latency {
            Some((number, latency)) if number == self.drain_count && began_when_empty(latency) => {
                Some(latency)
            }
            _ => report.min_latency.filter(|_| self.least.is_none()),
        };
        if measured.is_some() {
            self.least = measured;
            self.measured_at = now;
            self.drain = None;
            self.highest_rate = 0.0;
        }
        if report.tcp_min_round_trip.bytes > 0 {
            self.is_near = secs(report.tcp_min_round_trip.get()) < LONG_PATH;
        }
        self.least = self.least.map(|least| least.min(report.latency.get()));
    }

    /// Begins a drain if the round trip has expired. A rate that has halved also ends its validity:
    /// if the real round trip has grown, the old one would shrink the budget again and again.
    fn drain_if_outdated(&mut self, now: Millis, lifetime: Duration, rate: f64, empty_at: Millis) {
        self.highest_rate = self.highest_rate.max(rate);
        let is_outdated = now >= self.measured_at + lifetime || rate < self.highest_rate / 2.0;
        if is_outdated && self.drain.is_none() {
            self.drain = Some(empty_at);
            self.drain_count = self.drain_count.wrapping_add(1);
        }
    }
}

/// Computes the budget for one direction of the path to one cluster, and each shard's grant.
#[derive(Debug)]
pub(crate) struct PathController {
    direction: Direction,
    rate: HighestRate,
    round_trip: RoundTrip,
    shares: ShardShares,
    connections: ConnectionCount,
    /// The start of the current [`BusyPeriod`], and the bytes that have been delivered in it.
    busy_period: (Millis, u64),
    /// The latest period in which requests were held back without a break.
    held_back: Range<Millis>,
    /// Until this time requests count as waiting for the link or for the server.
    saturated_until: Millis,
    /// Until this time TCP's packets count as queued.
    link_saturated_until: Millis,
    /// The average queueing delay, from 0 for none to 1 for [`FULL_QUEUE_ROUND_TRIPS`] or more.
    link_load: f64,
}

impl PathController {
    pub fn new(shards: u16, direction: Direction) -> PathController {
        PathController {
            direction,
            rate: HighestRate::default(),
            round_trip: RoundTrip::default(),
            shares: ShardShares::new(shards),
            connections: ConnectionCount::default(),
            busy_period: (Millis(0), 0),
            held_back: Millis(0)..Millis(0),
            saturated_until: Millis(0),
            link_saturated_until: Millis(0),
            link_load: 0.0,
        }
    }

    /// The highest rate in bytes per second, if TCP's own round trip shows a short path.
    pub(super) fn nearby_rate(&self) -> Option<f64> {
        self.round_trip.is_near.then(|| self.rate.get())
    }

    fn round_trip_secs(&self) -> f64 {
        self.round_trip.if_long().unwrap_or(SHORT_PATH_ROUND_TRIP)
    }

    /// The gain times the round trip, which is how long a request takes if the budget is used up
    /// and the path delivers at its highest rate.
    fn target_latency_secs(&self, now: Millis) -> f64 {
        let gain = FREE_LINK_GAIN - (FREE_LINK_GAIN - FULL_LINK_GAIN) * self.link_load;
        // A request leaves the link idle for 1/gain of its lifetime, so `slots` requests all do so
        // for (1/gain)^slots of the time. That needs a gain of 20 for one, and of 4.5 for two.
        let gain = match self.shares.request_slots(now) {
            0 => gain,
            slots => gain.max(TOLERATED_IDLE_FRACTION.powf(-1.0 / slots as f64)),
        };
        let round_trip = self.round_trip_secs();
        (gain * round_trip).min(2.0 * round_trip + MAX_EXTRA_LATENCY)
    }

    fn budget(&self, now: Millis) -> u64 {
        let is_saturated = now < self.saturated_until;
        let floor = if is_saturated { 2 * MIN_REQUEST_BYTES } else { UNSATURATED_FLOOR_BYTES };
        floor.max((self.rate.get() * self.target_latency_secs(now)) as u64 + self.arrived_bytes())
    }

    /// Extra budget for replies that are partly received. A poll counts in full until its last byte
    /// arrives, although on average only half of its reply is still outstanding. On a slow link,
    /// that error is a large part of the bandwidth-delay product, and would leave the link idle.
    fn arrived_bytes(&self) -> u64 {
        let halves = REQUESTS_PER_BUDGET as u64 * MIN_REQUEST_BYTES / 2;
        match self.direction {
            Direction::Read => halves.min((self.rate.get() * self.delay_secs()) as u64),
            Direction::Write => 0,
        }
    }

    /// The budget, or during a drain the part of it for one request. That leaves no queue, and does
    /// not wait for the last request, which packet loss may have delayed for seconds.
    fn usable_budget(&self, now: Millis) -> u64 {
        let parts = if self.round_trip.drain.is_some() { REQUESTS_PER_BUDGET } else { 1 };
        self.budget(now) / parts as u64
    }

    fn rate_period(&self, now: Millis) -> Duration {
        MIN_RATE_PERIOD.max(secs(2.0 * self.target_latency_secs(now)))
    }

    /// Returns the current share of the budget for `shard`, with the rules for using it.
    pub fn grant(&self, now: Millis, shard: u16) -> Grant {
        let budget = self.usable_budget(now);
        let divisor = self.shares.budget_divisor(now, shard);
        let connections = self.connections.total(self.budget(now));
        // On a full link, requests begin at the rate of the link. On a free one they begin faster,
        // so that the rate can grow.
        let stagger_round_trips = 1.0 + (FULL_LINK_GAIN - 1.0) * self.link_load;
        Grant {
            max_bytes_in_flight: (budget / divisor as u64).max(MIN_REQUEST_BYTES),
            permit: self.shares.permit(now, shard, budget),
            efficient_request_bytes: (budget / (connections * POLLS_PER_CONNECTION) as u64)
                .max(MIN_REQUEST_BYTES),
            stagger_period: secs(self.round_trip.if_long().unwrap_or(0.0) * stagger_round_trips),
            drain_number: self.round_trip.drain_number(),
            // Before the first report, the feeds' own connections may still be logging in.
            max_read_connections: match self.round_trip.least {
                Some(_) => (connections / self.shares.connection_divisor(now, shard)).max(1),
                None => 1,
            },
            request_overdue_after: 2 * self.rate_period(now),
            is_path_saturated: self.round_trip.drain.is_some() || now < self.saturated_until,
            is_link_saturated: now < self.link_saturated_until,
        }
    }

    /// Takes a shard's report, which may change the [`PathController::grant`] of any shard.
    pub fn handle_report(&mut self, now: Millis, shard: u16, report: TransferReport) {
        let patience = 2 * self.rate_period(now) + secs(report.latency.get());
        self.shares.handle_report(now, shard, &report, patience);
        if report.latency.bytes > 0 {
            self.handle_measurements(now, &report, now + patience);
        }
        self.shares.give_permits(now, self.usable_budget(now));
    }

    /// Updates the estimates. If the path is saturated, it counts as such until `valid_until`.
    fn handle_measurements(&mut self, now: Millis, report: &TransferReport, valid_until: Millis) {
        let earlier_round_trip = self.round_trip_secs();
        let period = self.rate_period(now);
        self.round_trip.handle_report(now, report);
        let round_trip = self.round_trip_secs();
        let latency = report.latency.get();
        // A longer round trip may come from a link that has become slower. It must not be
        // multiplied by the earlier rate, so the budget grows only once a new rate is measured.
        self.rate.scale((earlier_round_trip / round_trip).min(1.0));

        // A quiet topic, or a slow disk on the other side of the mirror, delivers less than the
        // path could. Such a sample may raise the highest rate, but never lets it expire.
        let is_slow = latency > 2.0 * round_trip;
        let is_held_back = report.was_limited_by_budget
            || (is_slow && report.delivered_meanwhile.get() >= UNSATURATED_FLOOR_BYTES as f64);
        if is_held_back {
            self.rate.age(now, secs(latency), period);
        }
        self.rate.add(self.shares.bytes_per_second(now));
        self.busy_period.1 += report.latency.bytes;
        if !is_held_back {
            return;
        }

        if let Some(load) = self.link_load_of(report) {
            self.link_load += (load - self.link_load) * QUEUE_SAMPLE_WEIGHT;
        }
        let has_queue = self.link_load > 0.5;
        if has_queue {
            self.link_saturated_until = valid_until;
        }
        let rate = self.rate.get();
        let is_burst = self.extend_held_back(now, latency) < MIN_BACKLOG_DURATION;
        self.measure_connections(now, is_burst);
        if is_burst && self.round_trip.if_long().is_some() {
            return;
        }
        if has_queue || is_slow {
            self.saturated_until = valid_until;
        }
        // A shard waits for its own requests to end. If the shards must take turns during the
        // drain, the first to do so would still meet the bytes of the others.
        let part = self.budget(now) / REQUESTS_PER_BUDGET as u64;
        let wait = if self.shares.must_take_turns(now, part) { latency } else { 0.0 };
        if report.min_latency.is_some_and(|least| least < self.target_latency_secs(now)) {
            // Requests that are this fast do not shrink the budget. If the rate falls all the
            // same, as when packet loss narrows TCP's windows, a drain would not raise it.
            self.round_trip.highest_rate = rate;
        }
        let lifetime = self.round_trip_lifetime(report);
        self.round_trip.drain_if_outdated(now, lifetime, rate, now + secs(wait));
    }

    /// Ends the current [`BusyPeriod`] if it is long enough. A pause or a drain spoils it.
    fn measure_connections(&mut self, now: Millis, is_burst: bool) {
        let (began_at, bytes) = self.busy_period;
        if began_at >= self.held_back.start && self.round_trip.drain.is_none() {
            if is_burst || now.since(began_at) < self.rate_period(now) {
                return;
            }
            self.connections.handle_period(BusyPeriod {
                bytes_per_second: bytes as f64 / now.since(began_at).as_secs_f64(),
                open_connections: self.shares.open_connections(now),
                has_queue: now < self.link_saturated_until,
            });
        }
        self.busy_period = (now, 0);
    }

    /// Records that requests with this `latency` were held back. Returns for how long that has gone
    /// on. Reports count as unbroken within two latencies, since a single request gives only one.
    fn extend_held_back(&mut self, now: Millis, latency: f64) -> Duration {
        if now.since(self.held_back.end) > secs(2.0 * latency) {
            self.held_back.start = Millis(now.0.saturating_sub((latency * 1000.0) as u64));
        }
        self.held_back.end = now;
        now.since(self.held_back.start)
    }

    /// The time after which the path is drained to measure its round trip again. If the estimate is
    /// close to TCP's minimum, other traffic has not inflated it, so polls are drained less often.
    /// Sends keep the usual interval, because fewer drains lowered their throughput in the model.
    fn round_trip_lifetime(&self, report: &TransferReport) -> Duration {
        let excess = self.delay_secs() / report.tcp_min_round_trip.get() - 1.0;
        let is_minimal =
            report.tcp_min_round_trip.bytes > 0 && excess < FULL_QUEUE_ROUND_TRIPS / 2.0;
        match self.direction {
            Direction::Read if is_minimal => MINIMAL_ROUND_TRIP_LIFETIME,
            _ => ROUND_TRIP_LIFETIME,
        }
    }

    /// The round trip without the time for a small request's own bytes, which is most of it on a
    /// slow link.
    fn delay_secs(&self) -> f64 {
        self.round_trip_secs() - MIN_REQUEST_BYTES as f64 / self.rate.get()
    }

    /// The queueing delay that TCP has measured, on the scale of [`PathController::link_load`].
    fn link_load_of(&self, report: &TransferReport) -> Option<f64> {
        let least = report.tcp_min_round_trip.get().max(LONG_PATH.as_secs_f64());
        let queue = report.tcp_round_trip.get() / least.max(self.delay_secs()) - 1.0;
        (report.tcp_round_trip.bytes > 0).then(|| (queue / FULL_QUEUE_ROUND_TRIPS).clamp(0.0, 1.0))
    }
}

fn secs(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A report of requests that took 100 ms each.
    fn report(bytes_per_second: f64, was_limited_by_budget: bool) -> TransferReport {
        let mut report = TransferReport { was_limited_by_budget, ..TransferReport::default() };
        report.latency.add(0.1, MIN_REQUEST_BYTES);
        report.min_latency = Some(0.1);
        report.delivered_meanwhile.add(bytes_per_second * 0.1, MIN_REQUEST_BYTES);
        report
    }

    #[test]
    fn the_only_busy_shard_gets_all_connections_although_the_budget_does_not_limit_it() {
        let mut controller = PathController::new(32, Direction::Read);
        assert_eq!(controller.grant(Millis(0), 7).max_read_connections, 1);
        controller.handle_report(Millis(0), 7, report(0.2e6, false));
        assert_eq!(controller.grant(Millis(0), 7).max_read_connections, 4);
    }

    #[test]
    fn a_burst_neither_drains_nor_saturates_the_path_but_a_backlog_does() {
        let mut controller = PathController::new(1, Direction::Read);
        controller.handle_report(Millis(0), 0, report(1e6, false));
        let mut slow = TransferReport { was_limited_by_budget: true, ..TransferReport::default() };
        slow.latency.add(0.25, MIN_REQUEST_BYTES);
        let mut hold_back = |millis: Range<u64>| {
            let times = millis.clone().step_by(100).map(Millis);
            times.for_each(|now| controller.handle_report(now, 0, slow));
            let grant = controller.grant(Millis(millis.end), 0);
            (grant.is_path_saturated, grant.drain_number.is_some())
        };
        assert_eq!(hold_back(20_000..21_000), (false, false));
        assert_eq!(hold_back(22_000..23_000), (false, false));
        assert_eq!(hold_back(23_000..23_500), (true, true));
    }

    #[test]
    fn polls_are_drained_less_often_if_the_round_trip_is_the_least_that_tcp_has_seen() {
        for (direction, tcp_minimum, expected_second) in
            [(Direction::Read, 0.09, 30), (Direction::Read, 0.04, 10), (Direction::Write, 0.09, 10)]
        {
            let mut controller = PathController::new(1, direction);
            let mut report = report(1e6, true);
            report.tcp_min_round_trip.add(tcp_minimum, MIN_REQUEST_BYTES);
            let drained_at = (0..60_000).step_by(100).map(Millis).find(|now| {
                controller.handle_report(*now, 0, report);
                controller.grant(*now, 0).drain_number.is_some()
            });
            assert_eq!(drained_at, Some(Millis(expected_second * 1000)), "{direction:?}");
        }
    }

    #[test]
    fn the_highest_rate_outlasts_an_idle_hour_but_not_a_slower_link() {
        let mut controller = PathController::new(2, Direction::Read);
        controller.handle_report(Millis(0), 0, report(10e6, true));
        controller.handle_report(Millis(3_600_000), 0, report(1e6, true));
        assert!(controller.rate.get() > 9.9e6, "{controller:?}");

        // The live traffic of another shard must not keep the old rate alive.
        for now in (3_600_100..3_603_000).step_by(100).map(Millis) {
            controller.handle_report(now, 0, report(1e6, true));
            controller.handle_report(now, 1, report(0.2e6, false));
        }
        assert!(controller.rate.get() < 1.3e6, "{controller:?}");
    }
}
