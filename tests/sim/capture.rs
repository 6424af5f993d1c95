//! Captures in the simulator: the application's writes, the operator's actions, and the expected
//! results.

mod operator;
mod oracle;
mod policy;

use crate::loopback::Crash;
use crate::status::report::RoutedReport;
use crate::status::slot::SlotStatus;
use crate::status::{Condition, Status};

use self::operator::Operator;
use self::oracle::Expected;
use self::policy::Policy;
use crate::sim::coverage::Reach;
use crate::sim::daemon::Daemon;
use crate::sim::faults::Fault;
use crate::sim::postgres::{Change, Op, TABLES};
use crate::sim::world::World;

/// Every capture of a seed, and what is expected of it.
#[derive(Default)]
pub struct Captures {
    all: Vec<Capture>,
    operator: Operator,
    /// Transactions that the application has not ended.
    open: Vec<usize>,
}

struct Capture {
    policy: Policy,
    expected: Expected,
}

impl Captures {
    /// The captures of a seed, with their part of the configuration: `[sources.…]` tables.
    pub fn new(rng: &mut fastrand::Rng) -> (Captures, String) {
        let policies = (0..[1, 1, 2, 0][rng.usize(0..4)]).map(|number| Policy::new(rng, number));
        let all: Vec<Capture> =
            policies.map(|policy| Capture { policy, expected: Expected::default() }).collect();
        let text = all.iter().map(|capture| capture.policy.text()).collect();
        (Captures { all, ..Captures::default() }, text)
    }

    /// Performs one action of the application.
    pub fn write(&mut self, world: &mut World) {
        if self.all.is_empty() {
            return;
        }
        match world.rng.u8(0..20) {
            0 => world.postgres.checkpoint(),
            1..=2 => world.postgres.log.noise(0x100),
            3 if self.open.len() < 3 => {
                let transaction = world.postgres.log.begin();
                self.open.push(transaction);
            }
            4..=9 if !self.open.is_empty() => self.go_on(world),
            _ => {
                let transaction = world.postgres.log.begin();
                change(world, transaction, 6);
                self.commit(world, transaction);
            }
        }
        let World { postgres, agenda, .. } = world;
        postgres.wake(agenda);
    }

    /// Continues or ends an open transaction.
    fn go_on(&mut self, world: &mut World) {
        let at = world.rng.usize(0..self.open.len());
        let transaction = self.open[at];
        match world.rng.u8(0..8) {
            0..=4 => return change(world, transaction, 40),
            5 => world.postgres.log.abort(transaction),
            _ => self.commit(world, transaction),
        }
        self.open.swap_remove(at);
    }

    fn commit(&mut self, world: &mut World, transaction: usize) {
        // The server may have restarted meanwhile.
        if !world.postgres.log.is_open(transaction) {
            return;
        }
        let now = world.agenda.now();
        world.postgres.log.commit(transaction, now);
        for capture in &mut self.all {
            capture.expected.committed(&capture.policy, &world.postgres, transaction);
        }
    }

    /// Checked after every step.
    pub fn check(&mut self, world: &mut World) {
        if !std::mem::take(&mut world.postgres.has_told) {
            return;
        }
        for Capture { policy, expected } in &mut self.all {
            let Some(slot) = world.postgres.slots.get(&policy.slot) else { continue };
            let told = slot.told;
            expected.check(policy, world, told);
        }
    }

    /// Clears all faults.
    pub fn heal(&mut self, world: &mut World) {
        for transaction in std::mem::take(&mut self.open) {
            self.commit(world, transaction);
        }
        let World { postgres, agenda, .. } = world;
        postgres.be_another(agenda, false);
        postgres.wake(agenda);
    }

    /// Lets the operator inspect the captures and act on them.
    pub fn operate(&mut self, world: &mut World, daemon: &mut Daemon) {
        let shown = shown(world, daemon);
        shown.iter().for_each(|capture| breakers(world, capture));
        self.operator.act(world, daemon, &shown);
    }

    /// The destination crashes, and every partition of the captures skips offsets.
    pub fn crash(&mut self, world: &mut World, crash: Crash) {
        for Capture { policy, expected } in &mut self.all {
            expected.crash(policy, world, crash);
        }
    }

    /// The daemon is to be started again with `--accept-gap`.
    pub fn accepts_gap(&mut self) -> bool {
        std::mem::take(&mut self.operator.accepts_gap)
    }

    /// Applies a fault to the database or its connections; `None` if it had no effect.
    pub fn strike(&mut self, world: &mut World, fault: Fault) -> Option<Reach> {
        // The loss of a slot is undetectable without a saved position.
        let is_known = |capture: &Capture| world.disk.capture(&capture.policy.slot).is_some();
        let is_known = self.all.iter().all(is_known);
        let World { postgres, agenda, .. } = world;
        let of = |slot: String| Reach::Source(slot.into());
        let acted = match fault {
            Fault::DatabaseStops => postgres.stop(agenda),
            Fault::DatabaseDies => postgres.crash(agenda),
            Fault::SessionLost => postgres.lose_one(agenda),
            Fault::SessionMute => postgres.cut_one(agenda),
            Fault::SessionEnded => postgres.terminate_one(agenda),
            Fault::SlotTaken => postgres.take_slots(agenda),
            _ if !is_known => false,
            Fault::DatabaseAnother => postgres.be_another(agenda, true),
            Fault::SlotLost => return postgres.lose_slot(agenda).map(of),
            Fault::SlotDropped => return postgres.drop_slot().map(of),
            Fault::DatabasePromoted => {
                let fork = postgres.promote(agenda);
                self.all.iter_mut().for_each(|capture| capture.expected.forget_behind(fork));
                true
            }
            _ => unreachable!("{fault:?} is not about databases"),
        };
        (acted && !self.all.is_empty()).then_some(Reach::Captures)
    }

    /// Whether every written row is at its destination and the system is idle.
    pub fn is_at_rest(&self, world: &World, daemon: &Daemon) -> bool {
        let shown = shown(world, daemon);
        let is_done = |Capture { policy, expected }: &Capture| {
            let found = shown.iter().find(|capture| *capture.source == *policy.slot);
            let Some(found) = found else { return false };
            let last = expected.last_end();
            found.condition.status == Status::Running
                && found.pending_batches == 0
                && durable_lsn(found) >= last
        };
        self.all.iter().all(is_done)
    }

    /// Describes each capture in one line.
    pub fn describe(&self, world: &World, daemon: &Daemon) -> String {
        let line = |shown: RoutedReport| {
            let capture = self.all.iter().find(|capture| *capture.policy.slot == *shown.source);
            let wanted = capture.map_or(0, |capture| capture.expected.last_end());
            let position = durable_lsn(&shown);
            let source = shown.source;
            let pending = shown.pending_batches;
            let Condition { status, reason, detail, .. } = shown.condition;
            format!(
                "{source} {status:?} {reason} {detail:?} at {position:x} of {wanted:x}, \
                 {pending} pending, held by {:?}; ",
                shown.held_by
            )
        };
        shown(world, daemon).into_iter().map(line).collect()
    }

    /// Runs the final checks.
    pub fn judge(&mut self, world: &mut World, daemon: &Daemon) {
        let shown = shown(world, daemon);
        for Capture { policy, expected } in &mut self.all {
            let found = shown.iter().find(|capture| *capture.source == *policy.slot);
            expected.judge(policy, world, found.expect("it is at rest"));
        }
    }
}

fn shown(world: &World, daemon: &Daemon) -> Vec<RoutedReport> {
    let clock = world.agenda.clock();
    let routed = daemon.shards.iter().flat_map(|shard| shard.pipeline.routed_reports(clock));
    routed.filter(|report| report.status.slot.is_some()).collect()
}

fn slot(capture: &RoutedReport) -> &SlotStatus {
    capture.status.slot.as_ref().expect("a capture")
}

/// A breaker may open only for its own destination's failures.
fn breakers(world: &World, shown: &RoutedReport) {
    for destination in shown.destinations.iter().filter(|destination| destination.trips > 0) {
        let is_blamed = world.blame.is_blamed(&destination.topic);
        assert!(is_blamed, "a breaker opened without a failure of its own: {destination:?}");
    }
}

/// Up to `most` changes of a transaction.
fn change(world: &mut World, transaction: usize, most: u64) {
    let World { rng, postgres, .. } = world;
    if !postgres.log.is_open(transaction) {
        return;
    }
    let undone = rng.u8(0..8) == 0;
    let changes: Vec<Change> = (0..rng.u64(1..=most))
        .map(|_| {
            let table = rng.usize(0..TABLES.len());
            let op = match rng.u8(0..20) {
                0 => Op::Truncate(Some(rng.usize(0..TABLES.len())).filter(|other| *other != table)),
                1..=3 => Op::Delete,
                4..=6 => Op::Update(None),
                7 => Op::Update(Some(rng.u32(0..50))),
                _ => Op::Insert,
            };
            let key = rng.u32(0..50);
            let kind = rng.u8(0..4);
            let mark = postgres.log.mark();
            let filler = if rng.u8(0..16) == 0 { rng.u32(0..600) } else { 0 };
            Change { table, op, key, kind, mark, filler, undone }
        })
        .collect();
    postgres.log.change(transaction, &changes);
}

fn durable_lsn(report: &RoutedReport) -> u64 {
    report.status.durable_position.parse::<crate::pg_wire::Lsn>().expect("an LSN").0
}
