//! One seed: writers and faults for a while, then everything works again and is judged at rest.

use std::sync::Arc;

use tidegate::config::Plan;
use tidegate::shard::snapshot::{CaptureSnapshot, FeedSnapshot};

use crate::agenda::Due;
use crate::capture::Captures;
use crate::coverage::{Coverage, State};
use crate::daemon::Daemon;
use crate::faults::{self, Fault};
use crate::invariants;
use crate::oracle;
use crate::scenario::{Policy, Scenario, Topic};
use crate::shadow::{Line, lines};
use crate::workload;
use crate::world::{Place, World};

/// Turns of the daemon's shards before everything is mended.
const TURNS: std::ops::Range<u64> = 1500..3000;
/// Things that the world does in that time, at most.
const MOST_ACTS: u32 = 400;
/// Virtual time within which everything must come to rest, milliseconds.
const PATIENCE: u64 = 600_000;

/// Steps without any time in between, at most (I5).
const MOST_AT_ONCE: u32 = 5000;
/// Two damaged replies within this time may be about one message, which then is at fault, ms.
const VERDICT: u64 = 30_000;

/// What a seed did.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// Turns of a shard, with the invariants checked after each.
    pub steps: u64,
    pub faults: u64,
    pub coverage: Coverage,
    /// Of everything that happened, in its order.
    pub digest: u64,
}

pub struct Sim {
    pub rng: fastrand::Rng,
    pub world: World,
    pub daemon: Option<Daemon>,
    pub topics: Vec<Topic>,
    pub lines: Vec<Line>,
    pub captures: Captures,
    pub figures: Figures,
    scenario: Scenario,
    plan: Arc<Plan>,
    /// When a poll was damaged last.
    damaged_at: Option<u64>,
    /// Steps since time passed.
    at_once: u32,
}

/// Runs a seed; panics where something is wrong.
pub fn run(seed: u64, is_told: bool) -> Figures {
    let mut sim = Sim::new(seed, is_told);
    sim.start();
    sim.strike_early();
    let turns = sim.rng.u64(TURNS);
    for _ in 0..MOST_ACTS {
        if sim.figures.steps >= turns {
            break;
        }
        sim.act();
        let pause = [0, 5, 5, 50, 400, 3000][sim.rng.usize(0..6)];
        let pause = sim.rng.u64(0..=pause);
        sim.run_for(pause);
    }
    sim.rest();
    sim.figures
}

impl Sim {
    fn new(seed: u64, is_told: bool) -> Sim {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (captures, sources) = Captures::new(&mut rng);
        let scenario = Scenario::new(&mut rng, sources);
        let clusters = scenario.clusters(&mut rng);
        let plan = scenario.plan(scenario.policy);
        let world = World::new(rng.u64(..), clusters, is_told);
        let (topics, lines) = (scenario.topics.clone(), lines(&scenario.topics));
        let figures = Figures::default();
        Sim {
            rng,
            world,
            daemon: None,
            topics,
            lines,
            captures,
            figures,
            scenario,
            plan,
            damaged_at: None,
            at_once: 0,
        }
    }

    /// Starts the daemon with any number of shards.
    pub fn start(&mut self) {
        let shards = self.rng.u16(1..4);
        self.world.story.tell(|| format!("the daemon starts with {shards} shards"));
        self.daemon = Some(Daemon::start(&mut self.world, self.plan.clone(), shards));
    }

    /// The process is gone at once.
    pub fn kill(&mut self) {
        if let Some(daemon) = self.daemon.take() {
            self.world.story.tell(|| "the daemon is gone".into());
            daemon.die(&mut self.world);
        }
    }

    /// Something befalls a daemon that has hardly begun.
    fn strike_early(&mut self) {
        let fault = Fault::ALL[self.rng.usize(0..Fault::ALL.len())];
        if self.rng.u8(0..3) > 0 || fault.needs_a_daemon() {
            return;
        }
        let pause = self.rng.u64(0..4);
        self.run_for(pause);
        self.strike(fault);
    }

    fn act(&mut self) {
        match self.rng.u8(0..100) {
            0..=14 => {
                let fault = Fault::ALL[self.rng.usize(0..Fault::ALL.len())];
                self.strike(fault);
            }
            15..=19 => self.mend(),
            20..=29 => self.captures.write(&mut self.world),
            _ => {
                let line = self.rng.usize(0..self.lines.len());
                let count = self.rng.u64(1..20);
                self.write(line, count);
            }
        }
    }

    pub fn write(&mut self, line: usize, count: u64) {
        let size = [count, 1, 3][self.rng.usize(0..3)];
        let Line { topic, partition, next, .. } = self.lines[line];
        let name = &self.topics[topic].name;
        self.world.story.tell(|| format!("{count} messages to {name}/{partition} from {next} on"));
        workload::write(&mut self.world, &self.topics, &mut self.lines[line], count, size);
    }

    /// Everything that lasts is over.
    fn mend(&mut self) {
        self.world.story.tell(|| "all is mended".into());
        faults::mend(&mut self.world);
        self.pause(false);
        self.captures.heal(&mut self.world);
    }

    pub fn pause(&mut self, paused: bool) {
        let key = self.plan.sources[0].key.clone();
        match &mut self.daemon {
            Some(daemon) => daemon.control.pause(&mut self.world, &key, paused),
            None if paused => drop(self.world.paused.insert(key)),
            None => drop(self.world.paused.remove(&key)),
        }
    }

    /// Counts a fault against what those were doing that it is about.
    pub fn note(&mut self, fault: Fault, place: Option<&Place>) {
        self.world.story.tell(|| format!("{fault:?}"));
        self.figures.faults += 1;
        if fault == Fault::PollDamaged {
            let now = self.world.agenda.now();
            let before = self.damaged_at.replace(now);
            if before.is_some_and(|before| now - before < VERDICT) {
                self.lines.iter_mut().for_each(Line::damaged_twice);
            }
        }
        let Some(daemon) = &self.daemon else {
            return self.figures.coverage.hit(fault, State::Down);
        };
        let clock = self.world.agenda.clock();
        for pipeline in daemon.shards.iter().map(|shard| &shard.pipeline) {
            let is_there = |feed: &FeedSnapshot| {
                place.is_none_or(|(stream, topic, partition)| {
                    let name = &feed.upstream;
                    *name.stream == **stream
                        && *name.topic == **topic
                        && feed.partition == *partition
                })
            };
            for feed in pipeline.snapshot(clock).iter().filter(|feed| is_there(feed)) {
                if !fault.is_of_a_database() {
                    let state = State::of(&feed.condition, feed.lag_messages > 0);
                    self.figures.coverage.hit(fault, state);
                }
            }
            // A capture writes to a stream of its own name.
            let is_there = |capture: &CaptureSnapshot| {
                place.is_none_or(|(stream, ..)| *capture.source == **stream)
            };
            for capture in pipeline.captures(clock).iter().filter(|capture| is_there(capture)) {
                let is_busy = capture.pending_batches > 0 || capture.lag_bytes > 0;
                self.figures.coverage.hit(fault, State::of(&capture.condition, is_busy));
            }
        }
    }

    pub fn run_for(&mut self, millis: u64) {
        let end = self.world.agenda.now() + millis;
        while self.step(end) {}
    }

    /// Lets the next thing happen unless that is later than `end`.
    fn step(&mut self, end: u64) -> bool {
        let wake = self.daemon.as_ref().map_or(u64::MAX, Daemon::wake);
        let next = self.world.agenda.next_at().unwrap_or(u64::MAX).min(wake);
        if next > end {
            self.world.pass_to(end);
            return false;
        }
        self.at_once = if next > self.world.agenda.now() { 0 } else { self.at_once + 1 };
        assert!(self.at_once < MOST_AT_ONCE, "I5: it never ends at {next} ms");
        self.world.pass_to(next);
        while let Some(due) = self.world.agenda.take() {
            if self.at_once > MOST_AT_ONCE - 12 {
                let due = format!("{due:?}").chars().take(200).collect::<String>();
                self.world.story.tell(|| format!("without end: {due}"));
            }
            match (&mut self.daemon, due) {
                (_, due @ (Due::Cluster(_) | Due::Postgres(_))) => self.world.happen(due),
                (Some(daemon), due) => daemon.happen(&mut self.world, due),
                (None, due) => unreachable!("{due:?} without a daemon"),
            }
            // What comes together may be seen together, or one by one.
            if self.world.rng.bool() {
                break;
            }
        }
        let Some(daemon) = &mut self.daemon else { return true };
        let turns = daemon.turn(&mut self.world);
        self.figures.steps += turns;
        let seen =
            [self.figures.digest, self.world.agenda.now(), turns, self.world.agenda.len() as u64];
        self.figures.digest = seen.iter().fold(0, |sum: u64, n| (sum ^ n).wrapping_mul(PRIME));
        self.world.story.look(daemon, self.world.agenda.clock());
        invariants::check(&self.world, daemon, &self.topics, &self.lines);
        self.captures.check(&mut self.world);
        for (fault, place) in std::mem::take(&mut self.world.struck) {
            self.note(fault, place.as_ref());
        }
        true
    }

    /// Everything works again, and an operator reads what the feeds say: all must be copied.
    fn rest(&mut self) {
        self.mend();
        if self.daemon.is_none() {
            self.start();
        }
        let end = self.world.agenda.now() + PATIENCE;
        loop {
            let feeds = self.feeds();
            let is_copied = oracle::is_at_rest(&mut self.world, &self.topics, &self.lines, &feeds);
            let daemon = self.daemon.as_ref().expect("it runs");
            if is_copied && self.captures.is_at_rest(&self.world, daemon) {
                break;
            }
            self.operate();
            assert!(self.world.agenda.now() < end, "never at rest: {} {feeds:#?}", self.captures());
            if feeds.iter().any(oracle::can_be_helped) {
                self.obey();
            }
            self.run_for(200);
        }
        let feeds = self.feeds();
        for line in &self.lines {
            oracle::judge(&mut self.world, &self.topics, line, &feeds);
        }
        let daemon = self.daemon.as_ref().expect("it runs");
        invariants::check_rest(daemon);
        self.captures.judge(&mut self.world, daemon);
    }

    fn captures(&self) -> String {
        let describe = |daemon| self.captures.describe(&self.world, daemon);
        self.daemon.as_ref().map(describe).unwrap_or_default()
    }

    fn operate(&mut self) {
        if let Some(daemon) = &mut self.daemon {
            self.captures.operate(&mut self.world, daemon);
        }
        if self.captures.accepts_gap() {
            self.kill();
            self.world.accept_gap = true;
            self.start();
            self.world.accept_gap = false;
        }
    }

    /// Does what the advice of a stopped feed says: sets its policy to go on, and restarts.
    fn obey(&mut self) {
        self.scenario.policy = Policy::GoOn;
        self.plan = self.scenario.plan(Policy::GoOn);
        self.kill();
        self.start();
    }

    fn feeds(&self) -> Vec<FeedSnapshot> {
        self.daemon.as_ref().map(|daemon| daemon.feeds(&self.world)).unwrap_or_default()
    }

    /// The process or the machine dies, things go on happening, and it starts again.
    pub fn crash(&mut self, fault: Fault) {
        self.kill();
        if fault == Fault::PowerLost {
            self.world.disk.lose_power(&mut self.rng);
        }
        self.world.disk.assert_promises();
        self.meanwhile();
        if fault == Fault::StateDamaged
            && let Some((file, good)) = self.world.disk.damage(&mut self.rng)
        {
            self.start();
            let daemon = self.daemon.as_ref().expect("it was started");
            assert!(!daemon.control.broken.is_empty(), "S2: started in spite of a damaged {file}");
            let pause = self.rng.u64(0..2000);
            self.run_for(pause);
            self.kill();
            self.world.disk.restore(&file, &good);
        }
        self.start();
        self.strike_early();
    }

    /// Drains, for as long as an operator waits, and starts again.
    pub fn stop_in_order(&mut self) {
        let Some(daemon) = &mut self.daemon else { return };
        daemon.drain(&mut self.world);
        for _ in 0..self.rng.u32(1..100) {
            if self.daemon.as_ref().is_some_and(|daemon| daemon.control.is_drained()) {
                break;
            }
            self.run_for(30);
        }
        self.kill();
        self.meanwhile();
        self.start();
    }

    /// What happens while no daemon runs.
    fn meanwhile(&mut self) {
        for _ in 0..self.rng.u32(0..4) {
            let pause = self.rng.u64(0..1000);
            self.run_for(pause);
            match self.rng.bool() {
                true => {
                    let fault = Fault::ALL[self.rng.usize(0..Fault::ALL.len())];
                    if !fault.needs_a_daemon() {
                        self.strike(fault);
                    }
                }
                false => {
                    let (line, count) = (self.rng.usize(0..self.lines.len()), self.rng.u64(1..20));
                    self.write(line, count);
                }
            }
        }
    }
}

const PRIME: u64 = 0x100_0000_01b3;
