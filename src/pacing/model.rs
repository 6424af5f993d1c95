//! Runs the controller and the windows against a model of a link with a queue.
//!
//! The link passes packets in their order of arrival, at a fixed rate. Each request has a
//! connection whose TCP window bounds its packets on the way. The windows are as large as the link
//! and its buffer allow together, so without pacing the buffer is always full.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use super::{
    Direction, InFlightWindow, PacedTransfer, PathController, READ_AHEAD_POLL_BYTES, TcpRoundTrip,
};
use crate::batch::FeedId;
use crate::time::{Millis, Now, UnixMicros};

const SECOND: u64 = 1_000_000;
const MBIT: f64 = 125_000.0;
/// A mirror's default `max_batch_bytes`.
const LARGEST_REQUEST: u64 = 40 << 20;

/// The path and its users. Times are in microseconds, and rates in bytes per second.
#[derive(Clone, Copy, Debug)]
struct ModelPath {
    direction: Direction,
    rate: f64,
    round_trip: u64,
    partitions: u32,
    shards: u16,
    /// Random losses keep each TCP window at this size.
    lossy_window: Option<u64>,
    /// The time that the server needs for each request.
    service: u64,
    /// What a partition has for each request, if it has no backlog.
    trickle: Option<u64>,
}

#[derive(Debug)]
struct ModelRequest {
    feed: FeedId,
    unsent: u64,
    on_the_way: u64,
    /// What the latest packet has waited in the queue.
    queued: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ModelEvent {
    /// The sender may put packets of this request on the link.
    Ready {
        request: u64,
    },
    Arrived {
        request: u64,
        bytes: u64,
        queued: u64,
    },
    Acked {
        request: u64,
        bytes: u64,
    },
    Ended {
        request: u64,
    },
    Timer,
}

struct LinkModel {
    path: ModelPath,
    rng: fastrand::Rng,
    now: u64,
    events: BinaryHeap<Reverse<(u64, ModelEvent)>>,
    timer_at: u64,
    controller: PathController,
    windows: Vec<InFlightWindow>,
    requests: BTreeMap<u64, ModelRequest>,
    last_request: u64,
    /// The bytes of each request that have not arrived.
    missing: BTreeMap<u64, u64>,
    /// The requests in flight, by feed.
    busy: Vec<usize>,
    link_free_at: u64,
    measured: Measured,
}

#[derive(Clone, Debug, Default)]
struct Measured {
    bytes: u64,
    bytes_by_feed: BTreeMap<FeedId, u64>,
    /// The queueing delay that a neighbour's packet meets, summed over time.
    queue_area: f64,
    most_requests: usize,
}

/// The figures of a stretch of time.
#[derive(Debug)]
struct Figures {
    /// The part of the link's rate that was used.
    utilization: f64,
    /// The mean queueing delay in microseconds.
    queue: f64,
    most_requests: usize,
    feeds_served: usize,
}

impl ModelPath {
    fn new(direction: Direction, mbit: f64, millis: u64, partitions: u32) -> ModelPath {
        ModelPath {
            direction,
            rate: mbit * MBIT,
            round_trip: millis * 1000,
            partitions,
            shards: 2,
            lossy_window: None,
            service: 200,
            trickle: None,
        }
    }

    /// The microseconds that `bytes` occupy the link.
    fn time_of(&self, bytes: u64) -> u64 {
        (bytes as f64 / self.rate * 1e6) as u64
    }

    /// The longest queue that pacing may cause on average: half of a round trip, and what the
    /// smallest requests need on a thin link. A short path is allowed a fixed time.
    fn tolerated_queue(&self) -> f64 {
        let base = match (self.direction, self.partitions) {
            _ if self.round_trip < 5000 => 100_000,
            // Each of two partitions must send for a whole round trip to cover the other's wait.
            (Direction::Write, 2) => self.round_trip + 10_000,
            _ => self.round_trip / 2 + 10_000,
        };
        (base + 2 * self.time_of(super::MIN_REQUEST_BYTES)) as f64
    }
}

impl LinkModel {
    fn new(path: ModelPath, seed: u64) -> LinkModel {
        let controller = PathController::new(path.direction, path.shards);
        let window = |shard| InFlightWindow::new(controller.grant(Millis(0), shard));
        let mut model = LinkModel {
            path,
            rng: fastrand::Rng::with_seed(seed),
            now: SECOND,
            events: BinaryHeap::new(),
            timer_at: 0,
            windows: (0..path.shards).map(window).collect(),
            controller,
            requests: BTreeMap::new(),
            last_request: 0,
            missing: BTreeMap::new(),
            busy: vec![0; path.partitions as usize],
            link_free_at: 0,
            measured: Measured::default(),
        };
        (0..path.partitions).for_each(|feed| model.take_turn(FeedId(feed)));
        model.serve_windows();
        model
    }

    fn clock(&self) -> Now {
        Now { mono: Millis(self.now / 1000), wall: UnixMicros(self.now) }
    }

    fn schedule(&mut self, at: u64, event: ModelEvent) {
        self.events.push(Reverse((at, event)));
    }

    fn shard_of(&self, feed: FeedId) -> usize {
        feed.0 as usize % self.windows.len()
    }

    /// A feed has one send in flight. It has several polls if its shard has spare connections.
    fn take_turn(&mut self, feed: FeedId) {
        let (shard, now) = (self.shard_of(feed), self.clock());
        let feeds = (self.path.partitions as usize - shard).div_ceil(self.windows.len());
        let connections = self.windows[shard].grant().max_read_connections.min(32);
        let reads_ahead = self.path.direction == Direction::Read
            && self.path.round_trip >= 5000
            && self.path.trickle.is_none();
        let (side_by_side, largest) = match reads_ahead && connections > feeds.min(4) {
            true => (connections, READ_AHEAD_POLL_BYTES),
            false => (1, LARGEST_REQUEST),
        };
        let wanted = self.path.trickle.unwrap_or(largest);
        while self.busy[feed.0 as usize] < side_by_side.div_ceil(feeds)
            && self.windows[shard].admit_or_enqueue(feed, wanted)
        {
            let allowance = self.windows[shard].max_request_bytes(side_by_side);
            let bytes = allowance.min(wanted);
            self.last_request += 1;
            let request = self.last_request;
            self.windows[shard].begin_request(
                now,
                request,
                PacedTransfer { feed, bytes, allowed_bytes: allowance },
            );
            self.busy[feed.0 as usize] += 1;
            self.missing.insert(request, bytes);
            let state = ModelRequest { feed, unsent: bytes, on_the_way: 0, queued: 0 };
            self.requests.insert(request, state);
            self.measured.most_requests = self.measured.most_requests.max(self.requests.len());
            let before = match self.path.direction {
                Direction::Read => self.path.round_trip / 2 + self.server_time(),
                Direction::Write => 0,
            };
            self.schedule(self.now + before, ModelEvent::Ready { request });
        }
    }

    fn server_time(&mut self) -> u64 {
        self.path.service + self.rng.u64(..500)
    }

    /// Puts as many packets of a request on the link as its TCP window allows.
    fn transmit(&mut self, number: u64) {
        let path = self.path;
        let buffer = (2 * path.round_trip).max(300_000);
        let capacity = (path.rate * (path.round_trip + buffer) as f64 / 1e6) as u64;
        let window = path.lossy_window.unwrap_or(capacity / self.missing.len().max(1) as u64);
        let packet = (window / 8).clamp(1500, (path.rate / 500.0).max(1500.0) as u64);
        while let Some(request) = self.requests.get_mut(&number)
            && request.unsent > 0
            && request.on_the_way < window.max(1)
        {
            let bytes = request.unsent.min(packet);
            request.unsent -= bytes;
            request.on_the_way += bytes;
            let queued = self.link_free_at.saturating_sub(self.now);
            self.link_free_at = self.now + queued + path.time_of(bytes);
            let arrival = self.link_free_at + path.round_trip / 2;
            self.schedule(arrival, ModelEvent::Arrived { request: number, bytes, queued });
        }
    }

    fn handle_arrival(&mut self, number: u64, bytes: u64, queued: u64) {
        let request = self.requests.get_mut(&number).unwrap();
        request.queued = queued;
        let feed = request.feed;
        self.measured.bytes += bytes;
        *self.measured.bytes_by_feed.entry(feed).or_default() += bytes;
        let way_back = self.now + self.path.round_trip / 2;
        self.schedule(way_back, ModelEvent::Acked { request: number, bytes });
        let end = match self.path.direction {
            Direction::Read => {
                let (shard, now) = (self.shard_of(feed), self.clock());
                self.windows[shard].handle_first_byte(now, number);
                self.now
            }
            Direction::Write => way_back + self.server_time(),
        };
        let missing = self.missing.get_mut(&number).unwrap();
        *missing -= bytes;
        if *missing == 0 {
            self.missing.remove(&number);
            self.schedule(end, ModelEvent::Ended { request: number });
        }
    }

    fn handle_end(&mut self, number: u64) {
        let request = self.requests.remove(&number).unwrap();
        let (shard, now) = (self.shard_of(request.feed), self.clock());
        if self.path.direction == Direction::Write {
            let least = Duration::from_micros(self.path.round_trip);
            let smoothed = least + Duration::from_micros(request.queued);
            self.windows[shard]
                .handle_round_trip(number, TcpRoundTrip { smoothed, minimum: least });
        }
        self.windows[shard].end_request(now, number, true);
        self.busy[request.feed.0 as usize] -= 1;
        self.take_turn(request.feed);
        self.serve_windows();
    }

    /// Does what the pipelines and the control thread do after each event.
    fn serve_windows(&mut self) {
        let now = self.clock();
        let mut has_new_grants = true;
        while std::mem::take(&mut has_new_grants) {
            for shard in 0..self.path.shards {
                while let Some(feed) = self.windows[usize::from(shard)].pop_admitted_feed(now) {
                    self.take_turn(feed);
                }
                if let Some(report) = self.windows[usize::from(shard)].poll_report(now.mono) {
                    has_new_grants |= self.controller.handle_report(now.mono, shard, report);
                }
            }
            for (shard, window) in (0..).zip(&mut self.windows).filter(|_| has_new_grants) {
                window.handle_grant(self.controller.grant(now.mono, shard));
            }
        }
        let timeouts = self.windows.iter().filter_map(InFlightWindow::poll_timeout);
        if let Some(at) = timeouts.min().map(|at| at.0 * 1000)
            && (at < self.timer_at || self.timer_at <= self.now)
        {
            self.timer_at = at;
            self.schedule(at, ModelEvent::Timer);
        }
    }

    fn run(&mut self, seconds: u64) -> Figures {
        let end = self.now + seconds * SECOND;
        self.measured = Measured::default();
        while let Some(&Reverse((at, event))) = self.events.peek().filter(|next| next.0.0 <= end) {
            self.events.pop();
            let [before, after] = [self.now, at].map(|at| self.link_free_at.saturating_sub(at));
            self.measured.queue_area += ((before - after) * (before + after)) as f64 / 2.0;
            self.now = at;
            match event {
                ModelEvent::Ready { request } => self.transmit(request),
                ModelEvent::Arrived { request, bytes, queued } => {
                    self.handle_arrival(request, bytes, queued);
                }
                ModelEvent::Acked { request, bytes } => {
                    self.requests.entry(request).and_modify(|state| state.on_the_way -= bytes);
                    self.transmit(request);
                }
                ModelEvent::Ended { request } => self.handle_end(request),
                ModelEvent::Timer => self.serve_windows(),
            }
        }
        Figures {
            utilization: self.measured.bytes as f64 / self.path.rate / seconds as f64,
            queue: self.measured.queue_area / (seconds * SECOND) as f64,
            most_requests: self.measured.most_requests,
            feeds_served: self.measured.bytes_by_feed.len(),
        }
    }

    /// Describes what is wrong with the next `seconds`, on a link that can be filled.
    fn fault_within(&mut self, seconds: u64) -> Option<String> {
        let (figures, path) = (self.run(seconds), self.path);
        // A partition that sends alone must fill the link with one large request at a time. Its
        // queue is then up to TCP's congestion control.
        let is_alone = path.direction == Direction::Write && path.partitions == 1;
        let is_flooded = figures.queue > path.tolerated_queue() && !is_alone;
        let per_request = (path.time_of(LARGEST_REQUEST) * u64::from(path.partitions)) as f64;
        let reachable = match path.direction {
            Direction::Write => per_request / (per_request + path.round_trip as f64),
            Direction::Read => 1.0,
        };
        // A thin link has room for only two requests, and idles if they happen to end together.
        let wanted = if path.rate < MBIT { 0.8 } else { 0.88 };
        let is_idle = figures.utilization < wanted * reachable;
        (is_flooded || is_idle).then(|| format!("{path:?}: {figures:?}"))
    }
}

fn assert_no_faults(faults: impl Iterator<Item = String>) {
    let faults: Vec<String> = faults.collect();
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}

/// A path from the whole range that pacing must hold for.
fn random_path(rng: &mut fastrand::Rng) -> ModelPath {
    let direction = if rng.bool() { Direction::Read } else { Direction::Write };
    let mbit = 0.256 * 4000_f64.powf(rng.f64());
    let millis = 300_f64.powf(rng.f64()).round() as u64;
    let partitions = [1, 2, 4, 16, 100, 1000][rng.usize(..6)];
    let shards = [1, 2, 8, 32][rng.usize(..4)];
    ModelPath { shards, ..ModelPath::new(direction, mbit, millis, partitions) }
}

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("SEEDS").ok().and_then(|count| count.parse().ok()).unwrap_or(60)
}

#[test]
fn any_link_is_filled_and_its_queue_stays_short() {
    assert_no_faults(seeds().filter_map(|seed| {
        let mut model = LinkModel::new(random_path(&mut fastrand::Rng::with_seed(seed)), seed);
        model.run(40);
        model.fault_within(60).map(|fault| format!("seed {seed}: {fault}"))
    }));
}

#[test]
fn the_budget_follows_a_rate_or_a_route_that_changes() {
    assert_no_faults(seeds().filter_map(|seed| {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut model = LinkModel::new(random_path(&mut rng), seed);
        model.run(20);
        let before = model.path;
        match rng.u8(..3) {
            0 => model.path.rate = (before.rate / 20.0).max(0.256 * MBIT),
            1 => model.path.rate = (before.rate * 20.0).min(1000.0 * MBIT),
            _ => model.path.round_trip = random_path(&mut rng).round_trip,
        }
        model.run(60);
        model.fault_within(40).map(|fault| format!("seed {seed}, after {before:?}: {fault}"))
    }));
}

#[test]
fn a_link_between_regions_is_full_within_seconds_over_few_connections() {
    for direction in [Direction::Read, Direction::Write] {
        let mut model = LinkModel::new(ModelPath::new(direction, 100.0, 80, 4), 1);
        model.run(2);
        let figures = model.run(28);
        assert!(figures.utilization > 0.97 && figures.queue < 36_000.0, "{figures:?}");
        assert!(figures.most_requests <= 8 && figures.feeds_served == 4, "{figures:?}");
        assert!(model.controller.grant(model.clock().mono, 0).is_link_saturated);
    }
}

#[test]
fn random_losses_lead_to_more_connections_and_not_to_a_smaller_budget() {
    for window in [100_000, 1_000_000] {
        let path = ModelPath::new(Direction::Read, 10_000.0, 80, 1);
        let mut model = LinkModel::new(ModelPath { lossy_window: Some(window), ..path }, 2);
        model.run(10);
        let one_connection = window as f64 / 0.08 / path.rate;
        let figures = model.run(5);
        assert!(figures.utilization > 20.0 * one_connection, "{window}: {figures:?}");
        assert!(!model.controller.grant(model.clock().mono, 0).is_link_saturated);
    }
}

#[test]
fn a_slow_disk_or_a_quiet_topic_is_not_taken_for_a_slow_link() {
    for direction in [Direction::Read, Direction::Write] {
        let path = ModelPath::new(direction, 100.0, 80, 4);
        let slow_disk = ModelPath { service: SECOND / 3, ..path };
        for interlude in [slow_disk, ModelPath { trickle: Some(500), ..path }] {
            let mut model = LinkModel::new(path, 3);
            model.run(10);
            model.path = interlude;
            model.run(90);
            let figures = model.run(30);
            assert!(interlude.trickle.is_some() || figures.utilization > 0.1, "{figures:?}");
            model.path = path;
            model.run(45);
            assert_eq!(model.fault_within(10), None, "after {interlude:?}");
        }
    }
}

#[test]
fn every_partition_gets_its_turn_on_a_thin_link() {
    let mut model = LinkModel::new(ModelPath::new(Direction::Write, 2.0, 40, 1000), 4);
    assert_eq!(model.run(120).feeds_served, 1000);
}
