//! Runs one seed: writers and faults for a while, then recovery and the final checks.

use std::sync::Arc;

use crate::batch::SourceKey;
use crate::config::Config;
use crate::status::report::FeedReport;

use crate::sim::agenda::Due;
use crate::sim::births::Births;
use crate::sim::capture::Captures;
use crate::sim::claims::Claims;
use crate::sim::coverage::{Coverage, Met, Reach, State};
use crate::sim::crash::skips_offsets;
use crate::sim::daemon::{Daemon, Shard};
use crate::sim::faults::{self, Fault};
use crate::sim::file::{self, Logs};
use crate::sim::nodes::has_node_faults;
use crate::sim::offsets::{Consumers, Task};
use crate::sim::policies::Policies;
use crate::sim::random::Generator;
use crate::sim::scenario::{Policy, Scenario, Topic, is_far};
use crate::sim::shadow::{Line, lines};
use crate::sim::webhooks::Senders;
use crate::sim::wire::StagedSends;
use crate::sim::world::World;
use crate::sim::{exactly_once, invariants, oracle, poll, workload};

/// The turns of the daemon's shards before all faults are cleared.
const TURNS: std::ops::Range<u64> = 1500..3000;
/// Things that the world does in that time, at most.
const MOST_ACTS: u32 = 400;
/// Virtual time within which everything must come to rest, milliseconds.
const PATIENCE: u64 = 600_000;
/// The further time within which outstanding requests must end, in milliseconds.
const LETTING_GO: u64 = 10_000;

/// Steps without any time in between, at most (I5).
const MOST_AT_ONCE: u32 = 5000;
/// Two damaged replies within this many milliseconds may concern one message, which then counts as
/// bad.
const VERDICT: u64 = 30_000;

/// What a seed did.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// Turns of a shard, with the invariants checked after each.
    pub steps: u64,
    pub faults: u64,
    /// As the world counted them.
    pub lists: u64,
    pub slots: u64,
    pub staged_sends: StagedSends,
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
    pub births: Option<Births>,
    pub captures: Captures,
    pub figures: Figures,
    pub claims: Claims,
    pub crashes_often: bool,
    scenario: Scenario,
    generator: Option<Generator>,
    senders: Option<Senders>,
    plan: Arc<Config>,
    logs: Option<Logs>,
    pub consumers: Option<Consumers>,
    /// When a poll was damaged last.
    damaged_at: Option<u64>,
    /// Steps since time passed.
    at_once: u32,
}

/// Runs a seed; panics where something is wrong.
pub fn run(seed: u64, is_told: bool) -> Figures {
    play(Sim::new(seed, is_told))
}

/// The same with consumer groups, whose offsets the daemon syncs.
pub fn run_with_consumers(seed: u64, is_told: bool) {
    let mut sim = Sim { consumers: Some(Consumers::new(seed)), ..Sim::new(seed, is_told) };
    // The model of the sync's connections stays with one node.
    sim.scenario.has_node_faults = false;
    play(sim);
}

/// The same with bursts of messages for a distant destination, whose connections limit each send.
pub fn run_with_narrow_windows(seed: u64) -> StagedSends {
    let mut sim = Sim::new(seed, std::env::var_os("STORY").is_some());
    sim.scenario.is_far = !sim.scenario.is_tight;
    sim.plan = sim.scenario.plan(sim.scenario.policy);
    let west = &mut sim.world.clusters[crate::sim::scenario::WEST];
    west.latency = 30;
    west.has_narrow_windows = true;
    play(sim).staged_sends
}

fn play(mut sim: Sim) -> Figures {
    sim.start();
    sim.await_first_listing();
    sim.strike_early();
    let turns = sim.rng.u64(TURNS);
    for _ in 0..MOST_ACTS {
        if sim.figures.steps >= turns {
            break;
        }
        sim.act();
        sim.consumers.iter_mut().for_each(|it| it.act(&mut sim.world, &sim.topics, &sim.lines));
        let pause = [0, 5, 5, 50, 400, 3000][sim.rng.usize(0..6)];
        let pause = sim.rng.u64(0..=pause);
        sim.run_for(pause);
    }
    sim.rest();
    sim.rest_consumers();
    let World { lists, slots, staged_sends, .. } = sim.world;
    Figures { lists, slots, staged_sends, ..sim.figures }
}

impl Sim {
    fn new(seed: u64, is_told: bool) -> Sim {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (captures, mut sources) = Captures::new(&mut rng);
        let generator = Generator::of(seed);
        sources.extend(generator.iter().map(|it| &*it.config));
        let logs = Logs::of(seed);
        sources.extend(logs.iter().map(|it| &*it.config));
        let senders = Senders::of(seed);
        sources.extend(senders.iter().map(|it| &*it.config));
        let table = poll::Table::of(seed);
        sources.extend(table.iter().map(|it| &*it.config));
        let mut scenario = Scenario::new(&mut rng, exactly_once::configure(seed, sources));
        let births = Births::of(seed).filter(|_| !scenario.is_tight);
        scenario.has_patterns = births.is_some();
        scenario.is_far = is_far(seed) && !scenario.is_tight;
        if has_node_faults(seed) {
            scenario.draw_nodes(seed);
        }
        let mut clusters = scenario.clusters(&mut rng, seed);
        if seed % 9 == 4 {
            clusters[crate::sim::scenario::WEST].send_limit = 20_000;
        }
        let plan = scenario.plan(scenario.policy);
        let policies = Policies::of(seed, scenario.is_tight);
        let exactly_once = exactly_once::is_on(seed).then(Default::default);
        let world =
            World { table, policies, exactly_once, ..World::new(rng.u64(..), clusters, is_told) };
        let topics = scenario.topics.clone();
        let lines = lines(&scenario.topics);
        let figures = Figures::default();
        Sim {
            rng,
            world,
            daemon: None,
            topics,
            lines,
            births,
            captures,
            figures,
            claims: Claims::default(),
            crashes_often: skips_offsets(seed),
            scenario,
            generator,
            senders,
            plan,
            logs,
            consumers: None,
            damaged_at: None,
            at_once: 0,
        }
    }

    /// A world with nothing but this scenario, for a test that strikes its own faults. The
    /// variable `STORY` prints what happens.
    pub fn with_scenario(seed: u64, scenario: Scenario) -> Sim {
        let mut rng = fastrand::Rng::with_seed(seed);
        let clusters = scenario.clusters(&mut rng, seed);
        Sim {
            world: World::new(rng.u64(..), clusters, std::env::var_os("STORY").is_some()),
            topics: scenario.topics.clone(),
            lines: lines(&scenario.topics),
            plan: scenario.plan(scenario.policy),
            scenario,
            captures: Captures::default(),
            births: None,
            generator: None,
            senders: None,
            logs: None,
            ..Sim::new(seed, false)
        }
    }

    /// Starts the daemon with any number of shards.
    pub fn start(&mut self) {
        let shards = self.rng.u16(1..4);
        self.world.story.tell(|| format!("the daemon starts with {shards} shards"));
        let tight = self.scenario.tight_part(shards, self.plan.routed.len());
        self.daemon = Some(Daemon::start(&mut self.world, self.plan.clone(), shards, tight));
        let follows = self.scenario.policy == Policy::Follow;
        self.consumers.iter_mut().for_each(|it| it.task = Task::new(follows));
        self.claims = Claims::default();
    }

    /// The process is gone at once.
    pub fn kill(&mut self) {
        if let Some(daemon) = self.daemon.take() {
            self.world.story.tell(|| "the daemon is gone".into());
            daemon.die(&mut self.world);
            self.logs.iter_mut().for_each(Logs::reboot);
        }
    }

    /// Applies a fault just after the daemon has started or been paused.
    fn strike_early(&mut self) {
        let fault = self.any_fault();
        if self.rng.u8(0..3) > 0 || fault.needs_a_daemon() {
            return;
        }
        let pause = self.rng.u64(0..4);
        self.run_for(pause);
        self.strike(fault);
    }

    fn act(&mut self) {
        self.change_topics();
        if self.scenario.has_node_faults && self.rng.u8(0..8) == 0 {
            self.strike_any_node();
        }
        match self.rng.u8(0..100) {
            0..=14 => {
                let fault = self.any_fault();
                self.strike(fault);
                if fault == Fault::Paused {
                    self.strike_early();
                }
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
        // With bad messages, so many would exceed the gap records that a feed keeps.
        let is_burst = self.scenario.is_far && count > 15 && self.world.policies.is_none();
        let count = if is_burst { count * 10 } else { count };
        let size = [count, 1, 3][self.rng.usize(0..3)];
        let Line { topic, partition, next, .. } = self.lines[line];
        if self.births.as_ref().is_some_and(|it| it.is_deleted(topic)) {
            return;
        }
        let name = &self.topics[topic].name;
        self.world.story.tell(|| format!("{count} messages to {name}/{partition} from {next} on"));
        let is_large = self.scenario.is_tight && self.rng.u8(0..4) == 0;
        let line = &mut self.lines[line];
        workload::write(&mut self.world, &self.topics, line, (count, size), is_large);
    }

    /// Clears all lasting faults.
    pub fn mend(&mut self) {
        self.world.story.tell(|| "all is mended".into());
        faults::mend(&mut self.world);
        self.sources().iter().for_each(|key| self.pause(key, false));
        self.captures.heal(&mut self.world);
    }

    /// Keys of all sources.
    pub fn sources(&self) -> Vec<SourceKey> {
        self.plan.sources().map(|(key, _)| key.clone()).collect()
    }

    pub fn pause(&mut self, key: &SourceKey, paused: bool) {
        match &mut self.daemon {
            Some(daemon) => daemon.control.pause(&mut self.world, key, paused),
            None if paused => drop(self.world.paused.insert(key.clone())),
            None => drop(self.world.paused.remove(key)),
        }
    }

    /// What every feed is doing; `None` without a daemon.
    pub fn met(&self) -> Option<Vec<Met>> {
        let clock = self.world.agenda.clock();
        let mut met = Vec::new();
        for (shard, Shard { pipeline, .. }) in (0..).zip(&self.daemon.as_ref()?.shards) {
            for feed in pipeline.feed_reports(clock) {
                let state = State::of(&feed.condition, feed.lag_messages > 0);
                let partition = Some((feed.upstream, feed.partition));
                met.push(Met { source: feed.source, shard, partition, state });
            }
            for feed in pipeline.routed_reports(clock) {
                let lags = feed.status.slot.is_some_and(|slot| slot.lag_bytes > 0);
                let state = State::of(&feed.condition, feed.pending_batches > 0 || lags);
                met.push(Met { source: feed.source, shard, partition: None, state });
            }
        }
        Some(met)
    }

    /// Counts an effective fault against the states of the feeds that it affected.
    pub fn note(&mut self, fault: Fault, reach: &Reach, met: Option<Vec<Met>>) {
        self.figures.faults += 1;
        self.figures.coverage.hit(fault, reach, met.as_deref());
        if let (Fault::PollElsewhere, Reach::Partition(name, partition)) = (fault, reach) {
            let lines = self.lines.iter_mut().filter(|line| line.partition == *partition);
            lines.filter(|line| self.topics[line.topic].name == *name).for_each(Line::blurred);
        }
        if fault == Fault::PollDamaged {
            let now = self.world.agenda.now();
            let before = self.damaged_at.replace(now);
            if before.is_some_and(|before| now - before < VERDICT) {
                self.lines.iter_mut().for_each(Line::damaged_twice);
            }
        }
    }

    pub fn run_for(&mut self, millis: u64) {
        let end = self.world.agenda.now() + millis;
        while self.step(end) {}
    }

    /// Lets the next thing happen unless that is later than `end`.
    fn step(&mut self, end: u64) -> bool {
        let later = self.answer_later();
        let mut wake = self.daemon.as_ref().map_or(u64::MAX, Daemon::wake).min(later);
        if let Some(consumers) = &mut self.consumers {
            consumers.observe(&mut self.world, &self.topics, &self.lines);
            wake = self.daemon.as_ref().map_or(wake, |_| wake.min(consumers.task.wake()));
        }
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
        self.senders.iter_mut().for_each(|it| it.turn(&mut self.world, daemon));
        if let Some(consumers) = &mut self.consumers {
            consumers.task.turn(&mut self.world, daemon);
            consumers.check(&mut self.world, &self.topics, &self.lines);
        }
        self.figures.steps += turns;
        self.logs.iter_mut().for_each(|it| it.turn(&mut self.world, daemon));
        let seen =
            [self.figures.digest, self.world.agenda.now(), turns, self.world.agenda.len() as u64];
        self.figures.digest = seen.iter().fold(0, |sum: u64, n| (sum ^ n).wrapping_mul(PRIME));
        self.world.story.look(daemon, self.world.agenda.clock());
        invariants::check(&self.world, daemon, &self.topics, &self.lines);
        self.claims.check(&mut self.world, daemon, &self.topics, &self.lines);
        self.captures.check(&mut self.world);
        poll::check(&mut self.world);
        self.generator.iter_mut().for_each(|it| it.check(&mut self.world));
        for (fault, reach) in std::mem::take(&mut self.world.struck) {
            self.world.story.tell(|| format!("{fault:?}"));
            self.note(fault, &reach, self.met());
        }
        true
    }

    /// Clears all faults and lets an operator follow the feeds' advice. Everything must then be
    /// copied.
    fn rest(&mut self) {
        self.mend();
        self.undelete();
        if self.daemon.is_none() {
            self.start();
        }
        let end = self.world.agenda.now() + PATIENCE;
        let mut started_at = self.world.agenda.now();
        loop {
            let feeds = self.feeds();
            let is_copied = oracle::is_at_rest(&mut self.world, &self.topics, &self.lines, &feeds);
            let is_copied = is_copied && self.logs.iter().all(Logs::is_at_rest);
            let is_copied = is_copied && poll::is_at_rest(&mut self.world);
            let daemon = self.daemon.as_ref().expect("it runs");
            let is_generated = self.generator.iter().all(|it| it.is_at_rest(&self.world, daemon));
            let is_generated = is_generated && self.senders.iter().all(Senders::is_at_rest);
            if is_copied && is_generated && self.captures.is_at_rest(&self.world, daemon) {
                break;
            }
            self.operate();
            assert!(self.world.agenda.now() < end, "never at rest: {} {feeds:#?}", self.captures());
            if feeds.iter().any(oracle::can_be_helped) || self.has_unheard_loss(&feeds, started_at)
            {
                started_at = self.world.agenda.now();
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
        self.generator.iter().for_each(|it| it.judge(&mut self.world));
        self.senders.iter_mut().for_each(|it| it.judge(&mut self.world));
        exactly_once::judge(&mut self.world, file::KEY, file::TOPIC, 1);
        exactly_once::judge(&mut self.world, poll::KEY, poll::TOPIC, 1);
        let end = self.world.agenda.now() + LETTING_GO;
        for shard in 0..daemon.shards.len() {
            while let Some(daemon) = &self.daemon
                && let bytes @ 1.. = invariants::held_for_nobody(&self.world, &daemon.shards[shard])
            {
                assert!(self.step(end), "shard {shard} keeps {bytes} bytes at rest");
            }
        }
        self.await_renewed_lag();
    }

    /// Every consumer group must come to its exact place at the destination.
    fn rest_consumers(&mut self) {
        self.consumers.iter().for_each(|it| it.stop(&mut self.world, &self.topics, &self.lines));
        let end = self.world.agenda.now() + PATIENCE / 4;
        while let Some(consumers) = &self.consumers
            && let feeds = self.feeds()
            && let Some(why) =
                consumers.inexact(&mut self.world, (&self.topics, &self.lines), &feeds)
        {
            assert!(self.world.agenda.now() < end, "{why}");
            self.run_for(500);
        }
    }

    /// A feed had stopped before its destination was lost, so only the topic's finding says that.
    fn has_unheard_loss(&self, feeds: &[FeedReport], since: u64) -> bool {
        let is_lost = |feed: &FeedReport| self.world.replaced.contains_key(&feed.downstream);
        self.world.agenda.now() > since + PATIENCE / 10
            && feeds.iter().any(|feed| oracle::is_beyond_help(feed) && is_lost(feed))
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

    /// Follows the advice of a stopped feed: sets its policy to continue, and restarts.
    pub fn obey(&mut self) {
        self.restart_with(Policy::GoOn);
    }

    pub fn restart_with(&mut self, policy: Policy) {
        self.scenario.policy = policy;
        self.plan = self.scenario.plan(policy);
        self.kill();
        self.start();
    }

    pub fn feeds(&self) -> Vec<FeedReport> {
        self.daemon.as_ref().map(|daemon| daemon.feeds(&self.world)).unwrap_or_default()
    }

    /// The process or the machine dies, things go on happening, and it starts again. False if
    /// there was no file to damage.
    pub fn crash(&mut self, fault: Fault) -> bool {
        let mut acted = fault != Fault::StateDamaged;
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
            assert!(!daemon.control.broken.is_empty(), "started in spite of a damaged {file}");
            let pause = self.rng.u64(0..2000);
            self.run_for(pause);
            self.kill();
            self.world.disk.restore(&file, &good);
            acted = true;
        }
        self.start();
        self.strike_early();
        acted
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
            self.change_topics();
            match self.rng.bool() {
                true => {
                    let fault = self.any_fault();
                    if !fault.needs_a_daemon() {
                        self.strike(fault);
                    }
                }
                false => {
                    let line = self.rng.usize(0..self.lines.len());
                    let count = self.rng.u64(1..20);
                    self.write(line, count);
                }
            }
        }
    }
}

const PRIME: u64 = 0x100_0000_01b3;

#[test]
fn a_fault_that_does_nothing_is_not_counted() {
    let mut sims = (0..).map(|seed| Sim::new(seed, false));
    let has_single_nodes = |sim: &Sim| sim.world.clusters.iter().all(|it| it.nodes.len() == 1);
    let mut sim = sims.find(has_single_nodes).expect("there is no end of seeds");
    use Fault::*;
    for fault in [LeaderMoves, NodeLags, UpstreamRetention, DestinationAnew, SlotLost, SyncFails] {
        sim.strike(fault);
        assert_eq!(sim.figures.faults, 0, "{fault:?}");
    }
}
