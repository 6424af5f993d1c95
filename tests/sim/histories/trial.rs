//! One mirror of one topic, with its daemon, its destination and its operator. The [`Oracle`]
//! checks it whenever time passes.

use std::collections::BTreeMap;

use crate::batch::SourceKey;
use crate::sim::story::advice_of;
use crate::statefile::control::ControlState;
use crate::status::losses::LossKind;
use crate::status::{Status, reason};

use crate::sim::disk::Backup;
use crate::sim::faults::GRACE;
use crate::sim::histories::engine::{Engine, Report, reset_as_advised};
use crate::sim::histories::nodes::HeadlessNode;
use crate::sim::histories::oracle::Oracle;
use crate::sim::histories::upstream::{Producer, TOPIC, serial_of};
use crate::sim::run::Sim;
use crate::sim::scenario::{EAST, Layout, Policy, Scenario, WEST};
use crate::sim::sightings::{SAVE_TIME, Sightings};

/// The longest time between two checks, in milliseconds.
const CHECK_INTERVAL: u64 = 200;
/// The time in which a mirror must catch up or stop, apart from `reset_grace`, in milliseconds.
const PATIENCE: u64 = 90_000;
/// How long an operator waits for an orderly stop, in milliseconds.
const DRAIN_TIME: u64 = 3000;
/// A report is followed by the save of its position within this many microseconds.
const SAVE_DELAY: u64 = 1_000_000;

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub engine: Engine,
    /// Its lowest bit gives upstream Iggy 0.10, which has no purge.
    pub seed: u64,
    pub policy: Policy,
    /// Upstream has three nodes instead of one.
    pub is_cluster: bool,
    pub starts_at_latest: bool,
    /// The mirror discovers its topic. Only a plain one can.
    pub has_patterns: bool,
    /// Upstream is far, and batches are small.
    pub is_far: bool,
    /// In milliseconds.
    pub reset_grace: u64,
}

impl Setup {
    /// A single server of Iggy 0.9, and the policy with which the engine continues by itself.
    pub fn new(engine: Engine) -> Setup {
        Setup {
            engine,
            seed: 0,
            policy: if engine == Engine::Plain { Policy::Follow } else { Policy::GoOn },
            is_cluster: false,
            starts_at_latest: false,
            has_patterns: false,
            is_far: false,
            reset_grace: GRACE,
        }
    }

    fn scenario(&self) -> Scenario {
        let mut scenario = Scenario::plain(self.policy, false, String::new());
        scenario.is_routed = self.engine == Engine::Routed;
        scenario.starts_at_latest = self.starts_at_latest;
        scenario.has_patterns = self.has_patterns;
        scenario.is_standby = self.has_patterns;
        scenario.is_far = self.is_far;
        scenario.reset_grace = self.reset_grace;
        if self.is_cluster {
            scenario.layouts[EAST] = Layout::THREE_NAMED;
        }
        scenario
    }
}

/// The state directory at an earlier time.
pub struct StateBackup {
    files: Backup,
    controls: BTreeMap<SourceKey, ControlState>,
    /// [`Trial::trims`] at that time.
    trims: u32,
    /// That time, in microseconds.
    taken_at: u64,
}

pub struct Trial {
    pub setup: Setup,
    pub sim: Sim,
    pub oracle: Oracle,
    pub producer: Producer,
    pub headless_node: Option<HeadlessNode>,
    /// How often retention has removed messages.
    pub trims: u32,
    /// How often the mirror was shown another log although its own had not ended.
    pub disguises: usize,
    /// How often the operator has continued the source.
    pub commands: usize,
    /// Since when the mirror has been able to ask a healthy upstream, in microseconds.
    watching_since: u64,
    /// When the daemon was last started, in microseconds.
    started_at: u64,
    /// The destination's offsets below this one are checked.
    checked_end: u64,
    /// The status that the story has told last.
    told_status: Option<(Status, &'static str)>,
}

impl Trial {
    /// A world with an empty topic, in which no daemon runs yet.
    pub fn new(setup: Setup) -> Trial {
        let mut sim = Sim::with_scenario(setup.seed, setup.scenario());
        sim.world.story.tell(|| format!("{setup:?}"));
        // The oracle of this module replaces the one that knows only a partition's first log.
        sim.lines.iter_mut().for_each(|line| line.upstream_changed());
        sim.world.sightings = Sightings::of(TOPIC);
        let now = sim.world.agenda.wall();
        let mut oracle = Oracle::new(setup.reset_grace * 1000, now);
        oracle.repeats.copies_any_log = setup.policy == Policy::GoOn;
        Trial {
            setup,
            sim,
            oracle,
            producer: Producer::default(),
            headless_node: None,
            trims: 0,
            disguises: 0,
            commands: 0,
            watching_since: now,
            started_at: now,
            checked_end: 0,
            told_status: None,
        }
    }

    /// A mirror that has copied `count` messages, and is idle.
    pub fn with_copy(setup: Setup, count: usize) -> Trial {
        let mut trial = Trial::new(setup);
        trial.begin();
        trial.write(count);
        trial.run_for(2 * GRACE);
        assert_eq!(trial.oracle.backlog().count(), 0, "{:?}", trial.report());
        trial
    }

    pub fn tell(&self, event: &str) {
        self.sim.world.story.tell(|| event.to_owned());
    }

    pub fn report(&self) -> Option<Report> {
        self.setup.engine.report(&self.sim)
    }

    pub fn is_stopped(&self) -> bool {
        self.report().is_some_and(|report| report.is_stopped())
    }

    /// The number of messages that are reported as certainly lost, and of those only suspected.
    pub fn reported_losses(&self) -> (u64, u64) {
        let sum = |is_suspected| {
            let losses = self.sim.world.losses.losses.iter();
            let chosen = losses.filter(|it| (it.kind == LossKind::Suspected) == is_suspected);
            chosen.map(|it| it.count).sum()
        };
        (sum(false), sum(true))
    }

    /// Starts the daemon for the first time, and returns as soon as it has saved its start.
    pub fn begin(&mut self) {
        self.oracle.handle_first_listing(self.setup.starts_at_latest);
        self.start();
        let has_begun = |trial: &Trial| {
            trial
                .report()
                .is_some_and(|it| it.lag.is_some() && it.condition.status == Status::Running)
        };
        assert!(self.run_until(PATIENCE, has_begun), "the mirror never runs: {:?}", self.report());
        self.run_for(CHECK_INTERVAL);
    }

    /// Starts the daemon for the first time, and gives it a second to save its start. It cannot
    /// begin to copy.
    pub fn begin_without_destination(&mut self) {
        self.oracle.handle_first_listing(self.setup.starts_at_latest);
        self.stop_destination();
        self.start();
        self.run_for(1000);
    }

    /// Starts the daemon unless it runs.
    pub fn start(&mut self) {
        if self.sim.daemon.is_none() {
            self.sim.start();
            self.started_at = self.sim.world.agenda.wall();
            self.interrupt_watching();
        }
    }

    pub fn kill(&mut self) {
        if self.sim.daemon.is_none() {
            return;
        }
        let now = self.sim.world.agenda.wall();
        let mut losses = self.sim.world.losses.losses.iter();
        self.oracle.repeats.may_overcount |= losses.any(|loss| loss.last_at + SAVE_DELAY > now);
        self.allow_unsaved_sends();
        self.sim.world.sightings.forget_since(now - SAVE_TIME);
        self.sim.kill();
    }

    /// Stops the daemon in order, so that it must save all that it has seen. It is killed if that
    /// takes too long.
    pub fn stop(&mut self) {
        self.allow_unsaved_sends();
        let Some(daemon) = &mut self.sim.daemon else { return };
        let asked_at = self.sim.world.agenda.wall();
        daemon.drain(&mut self.sim.world);
        self.tell("the daemon is asked to stop");
        for _ in 0..DRAIN_TIME / 10 {
            if self.sim.daemon.as_ref().is_some_and(|daemon| daemon.control.is_drained()) {
                self.sim.world.sightings.forget_since(asked_at);
                self.sim.world.sightings.handle_interruption(asked_at);
                return self.sim.kill();
            }
            self.sim.run_for(10);
        }
        self.sim.world.sightings.forget_since(asked_at - SAVE_TIME);
        self.kill();
    }

    pub fn set_paused(&mut self, is_paused: bool) {
        let source: SourceKey = "mirror".into();
        if self.sim.world.paused.contains(&source) != is_paused {
            self.tell(if is_paused { "the source is paused" } else { "the source is resumed" });
            self.sim.pause(&source, is_paused);
        }
    }

    /// Does what a cutover does: it waits while a ledger owes messages, and then pauses the source.
    /// The caller may undo that with [`Trial::set_paused`].
    pub fn cut_over(&mut self) {
        self.tell("the operator cuts over");
        self.start();
        self.start_destination();
        self.set_paused(false);
        self.await_balance();
        self.set_paused(true);
    }

    /// Gives the daemon the time to judge what it has seen, and checks its losses.
    pub fn await_balance(&mut self) {
        let is_balanced = |trial: &Trial| {
            trial.oracle.is_balanced(&trial.sim.world.sightings, &trial.sim.world.losses)
        };
        self.run_until(PATIENCE + self.setup.reset_grace, is_balanced);
        self.oracle.check_balance(&self.sim.world.sightings, &self.sim.world.losses);
    }

    /// A routed mirror sends again what it has not seen acked, and forgets what it has not saved.
    fn allow_unsaved_sends(&mut self) {
        if self.setup.engine == Engine::Routed && self.report().is_some_and(|it| !it.is_saved) {
            self.oracle.repeats.may_repeat = true;
            self.oracle.repeats.may_overcount = true;
        }
    }

    pub fn is_destination_up(&self) -> bool {
        self.sim.world.clusters[WEST].nodes[0].up
    }

    pub fn stop_destination(&mut self) {
        self.tell("the destination is away");
        self.allow_unsaved_sends();
        self.sim.away(WEST);
    }

    pub fn start_destination(&mut self) {
        if !self.is_destination_up() {
            self.tell("the destination is back");
            self.sim.world.clusters[WEST].nodes[0].up = true;
        }
    }

    pub fn back_up_state(&self) -> StateBackup {
        self.tell("the state directory is backed up");
        let world = &self.sim.world;
        StateBackup {
            files: world.disk.back_up(),
            controls: world.controls.clone(),
            trims: self.trims,
            taken_at: world.agenda.wall(),
        }
    }

    /// Kills the daemon, and puts the backup in place. The reported losses stay known.
    pub fn restore_state(&mut self, backup: StateBackup) {
        self.kill();
        self.tell("the state directory is restored");
        self.sim.world.disk.restore_backup(backup.files);
        self.sim.world.controls = backup.controls;
        self.disguises += 1;
        self.oracle.has_restored_state = true;
        // What only the discarded state had seen lies between two looks of the restored one.
        self.sim.world.sightings.forget_since(backup.taken_at - SAVE_TIME);
        // A plain mirror recognizes its later copies, unless retention has left nothing to compare.
        let is_blind = self.setup.engine == Engine::Routed || self.trims > backup.trims;
        let has_reported = !self.sim.world.losses.losses.is_empty();
        let repeats = &mut self.oracle.repeats;
        repeats.has_false_new_log = true;
        repeats.may_repeat |= is_blind;
        repeats.may_overcount |= is_blind || has_reported;
        for line in &mut self.sim.lines {
            line.excuses.insert(reason::NONEMPTY_DESTINATION.code);
        }
    }

    /// The operator continues the stopped source: a plain mirror by the policy `"restart"`, and a
    /// routed one by the command in its advice.
    pub fn follow_advice(&mut self) {
        let report = self.report().expect("a stopped source");
        self.tell("the operator follows the advice");
        self.commands += 1;
        self.oracle.repeats.copies_any_log = true;
        self.kill();
        match self.setup.engine {
            Engine::Plain => {
                self.setup.policy = Policy::GoOn;
                self.sim.obey();
            }
            Engine::Routed => {
                reset_as_advised(&mut self.sim.world.disk, &advice_of(&report.condition));
                self.sim.start();
            }
        }
        self.interrupt_watching();
    }

    /// Notes that the mirror may not have reached a healthy upstream until now.
    pub fn interrupt_watching(&mut self) {
        self.watching_since = self.sim.world.agenda.wall();
    }

    pub fn run_for(&mut self, millis: u64) {
        self.run_until(millis, |_| false);
    }

    /// Runs for at most `millis`, and returns whether the `goal` was reached.
    pub fn run_until(&mut self, millis: u64, goal: impl Fn(&Trial) -> bool) -> bool {
        let end = self.sim.world.agenda.now() + millis;
        loop {
            self.sim.run_for(CHECK_INTERVAL.min(end - self.sim.world.agenda.now()));
            self.check();
            let is_reached = goal(self);
            if is_reached || self.sim.world.agenda.now() == end {
                return is_reached;
            }
        }
    }

    fn check(&mut self) {
        let west = &mut self.sim.world.clusters[WEST];
        self.checked_end =
            west.read_from(self.setup.engine.copy(), 0, self.checked_end, |_, payload| {
                let serial = serial_of(payload).expect("a message of another cluster is copied");
                self.oracle.handle_copy(serial);
            });
        self.oracle.check_certain_losses(&self.sim.world.losses);
        let report = self.report();
        let is_stopped = report.as_ref().is_some_and(Report::is_stopped);
        if let Some(report) = &report {
            self.tell_status(report);
            let world = &self.sim.world;
            self.oracle.check_lag(&world.sightings, &world.losses, report, self.started_at);
            let has_cause =
                self.oracle.ended_logs() + self.disguises > 0 || self.oracle.other_losses > 0;
            assert!(has_cause || !is_stopped, "a stop without a cause: {:?}", report.condition);
        }
        let east = &self.sim.world.clusters[EAST];
        let is_healthy = east.failed_nodes().is_empty() && east.nodes.iter().all(|node| node.up);
        if self.sim.daemon.is_none() || !is_healthy {
            self.interrupt_watching();
        }
        let world = &self.sim.world;
        let watching = self.watching_since..world.agenda.wall();
        self.oracle.check_watching(&world.sightings, &world.losses, report.as_ref(), watching);
    }

    /// The simulator's own story has the status of plain mirrors only.
    fn tell_status(&mut self, Report { condition, lag, .. }: &Report) {
        let status = (condition.status, condition.reason);
        if self.setup.engine == Engine::Routed && self.told_status.replace(status) != Some(status) {
            self.tell(&format!("    mirror: {status:?} {} (lag {lag:?})", condition.detail));
        }
    }

    /// Ends the outages, and lets the mirror catch up with a few more messages. The equation must
    /// then hold, and nothing may wait unless the source has stopped. Failed nodes stay failed.
    pub fn settle(&mut self) {
        self.start_destination();
        self.start();
        self.set_paused(false);
        self.write(3);
        let is_done = |trial: &Trial| trial.oracle.backlog().next().is_none() || trial.is_stopped();
        self.run_until(PATIENCE + self.setup.reset_grace, is_done);
        self.run_for(2 * GRACE);
        // A saved stop is shown at once, but the policy may end it.
        self.run_until(PATIENCE + self.setup.reset_grace, is_done);
        self.await_balance();
        let is_at_rest = |trial: &Trial| {
            trial.report().is_some_and(|report| report.lag == Some(0) || report.is_stopped())
        };
        self.run_until(PATIENCE + self.setup.reset_grace, is_at_rest);
        if !self.is_stopped() {
            self.oracle.check_caught_up(self.report().as_ref());
        }
    }

    /// Settles, with an operator who follows the advice of each stop. No cause may need two
    /// commands.
    pub fn finish(&mut self) {
        self.settle();
        // The policy `"restart"` has no remedy for the stops that it leaves.
        while self.is_stopped() && self.setup.policy != Policy::GoOn {
            let causes = self.oracle.ended_logs() + self.disguises;
            assert!(self.commands < causes, "a second command is needed: {:?}", self.report());
            self.follow_advice();
            self.settle();
        }
    }
}
