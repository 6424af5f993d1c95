//! Random histories: writers, named faults, cut connections, kills and lost tails in any order. At
//! the end all faults clear, and the oracle requires equal logs. The memory accounting is audited
//! at every turn. `TIDEGATE_SEED=n` replays one history.

use std::time::Duration;

use crate::config::{MirrorPlan, OnDestinationLost, OnHistoryChanged};
use crate::loopback::faults::Op;
use crate::loopback::{Fault, Scope, Times};
use crate::shard::event::Input;
use crate::statefile::store::SaveError;
use crate::status::Status;

use super::nodes::{NODES, plan_to};
use super::world::World;
use super::{plan, world_with};

/// The usual partition count. Some histories have more than the reserve can compare at once.
const FEW: u32 = 3;
const MANY: u32 = 20;
const MANY_EVERY: u64 = 20;

/// Additional kinds of events in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Beside {
    Nothing,
    /// The destination is a cluster of several nodes, which lag and lead.
    Nodes,
    /// Retention takes what is old, on either side, copied or not.
    Retention,
    /// The upstream topic is purged or made anew, and copied anew behind what there is.
    Histories,
}

/// What was written to an upstream partition.
#[derive(Clone, Copy, Debug, Default)]
struct Written {
    /// Where its log ends.
    end: u64,
    /// Number of the first message of its history.
    first: u64,
}

impl Written {
    fn write(&mut self, w: &mut World, partition: u32, count: u64) {
        w.write(true, partition, self.first + self.end, count);
        self.end += count;
    }

    /// Another history begins, with numbers of its own.
    fn forget(&mut self) {
        *self = Written { end: 0, first: self.first + 100_000 };
    }
}

struct Story {
    seed: u64,
    rng: fastrand::Rng,
    beside: Beside,
    written: Vec<Written>,
    told: Vec<String>,
}

fn scope(rng: &mut fastrand::Rng, op: Op, partitions: u32) -> Scope {
    let any = Scope { op, ..Scope::any() };
    if rng.bool() { any.partition(rng.u32(0..partitions)) } else { any }
}

/// Prints the events that led to a failure.
impl Drop for Story {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("seed {}:\n{}", self.seed, self.told.join("\n"));
        }
    }
}

impl Story {
    fn partitions(&self) -> u32 {
        u32::try_from(self.written.len()).unwrap()
    }

    fn step(&mut self, w: &mut World) {
        let partitions = self.partitions();
        let rng = &mut self.rng;
        let pick = rng.u32(0..if self.beside == Beside::Nothing { 20 } else { 26 });
        let told = match pick {
            20.. if self.beside == Beside::Nodes => node_event(rng, w),
            20.. if self.beside == Beside::Histories => another_history(rng, w, &mut self.written),
            20.. => retention(rng, w, partitions),
            0..=5 => {
                let partition = rng.u32(0..partitions);
                let count = rng.u64(1..60);
                // In one record, or in many that may be merged.
                let size = [count, 1, rng.u64(1..10)][rng.usize(0..3)];
                let mut left = count;
                while left > 0 {
                    self.written[partition as usize].write(w, partition, size.min(left));
                    left -= size.min(left);
                }
                format!("write {count} to {partition}, {size} a record")
            }
            6 => {
                let fault = match rng.u32(0..7) {
                    0 => Fault::DropReply,
                    1 => Fault::DropRequest,
                    2 => Fault::EmptyConfirmation,
                    3 => Fault::Reject { code: 57, applied: rng.bool() },
                    4 => Fault::Reject { code: 58, applied: false },
                    5 => Fault::Slow(Duration::from_millis(rng.u64(1..12_000))),
                    _ => Fault::LateAppend { after: Duration::from_millis(rng.u64(1..1900)) },
                };
                // Two of a kind: three unanswered sends of one record are a verdict, not a fault.
                w.down.core.faults().clear_all();
                w.down.core.faults().set(
                    fault,
                    scope(rng, Op::Send, partitions),
                    Times::Next(rng.u32(1..3)),
                );
                format!("destination: {fault:?}")
            }
            7 => {
                let fault = match rng.u32(0..7) {
                    0 => Fault::DropReply,
                    1 => Fault::StrayReply,
                    2 => Fault::CorruptRecord { offset: rng.u64(0..200) },
                    3 => Fault::WrongRange { from: rng.u64(0..200) },
                    4 => Fault::CutMidFrame { after: 100 },
                    5 => Fault::Reject { code: 58, applied: false },
                    _ => Fault::Slow(Duration::from_millis(rng.u64(1..12_000))),
                };
                w.up.core.faults().clear_all();
                w.up.core.faults().set(fault, scope(rng, Op::Poll, partitions), Times::Next(1));
                format!("upstream: {fault:?}")
            }
            8 => {
                w.cut(true, rng.bool());
                "cut upstream".into()
            }
            9 => {
                w.cut(false, rng.bool());
                "cut destination".into()
            }
            10 => {
                w.up.up = true;
                w.down.up = true;
                "both reachable".into()
            }
            11 => {
                let until = w.wall() + rng.u64(0..20_000_000);
                // Behind a gap a copy may begin in an empty log: one that starts looks like one
                // that never took the first send.
                let upstream = rng.bool() || self.beside == Beside::Retention;
                let broker = if upstream { &mut w.up } else { &mut w.down };
                broker.core.starting_until(until);
                w.cut(upstream, true);
                format!("restart, starting until {until}, upstream {upstream}")
            }
            // Nobody can send an old history again.
            12 if self.beside != Beside::Histories => {
                let partition = rng.u32(0..partitions);
                let lost = rng.u64(1..30);
                // A crash also ends what was still on its way in.
                w.forget_late();
                w.down.core.log("orders", "events", partition).unwrap().lose_tail(lost);
                w.cut(false, true);
                format!("destination lost {lost} of {partition}")
            }
            13 if rng.bool() => {
                w.save_takes = [1, 50, 700, 5000][rng.usize(0..4)];
                format!("a save takes {} ms", w.save_takes)
            }
            13 => {
                let eio = SaveError::Io { step: "rename", path: "x".into(), why: "EIO".into() };
                w.save_errors = vec![eio; rng.usize(1..3)];
                "saves fail".into()
            }
            14 => {
                w.kill();
                w.run(Duration::from_millis(rng.u64(0..3000)));
                w.start(partitions);
                "kill".into()
            }
            15 => {
                w.drain();
                w.run(Duration::from_millis(rng.u64(0..3000)));
                w.kill();
                w.start(partitions);
                "drain and restart".into()
            }
            16 => {
                let fault = Fault::Slow(Duration::from_millis(rng.u64(1..3000)));
                let upstream = rng.bool();
                let core = if upstream { &mut w.up.core } else { &mut w.down.core };
                core.faults().clear_all();
                core.faults().set(fault, scope(rng, Op::Poll, partitions), Times::Next(60));
                format!("polls: {fault:?}, upstream {upstream}")
            }
            17 => {
                let paused = rng.bool();
                w.tell(Input::Pause { source: "test".into(), paused });
                format!("paused: {paused}")
            }
            18 => short_pause(rng, w, &mut self.written),
            _ => "wait".into(),
        };
        self.told.push(format!("{} ms: {told}", w.now));
        let pause = match self.rng.u32(0..4) {
            0 => self.rng.u64(0..5),
            1 => self.rng.u64(0..100),
            2 => self.rng.u64(0..2000),
            _ => self.rng.u64(0..20_000),
        };
        w.run(Duration::from_millis(pause));
    }
}

/// A pause that may end before the sends under way are answered, with more behind them.
fn short_pause(rng: &mut fastrand::Rng, w: &mut World, written: &mut [Written]) -> String {
    let slow = Fault::Slow(Duration::from_millis(rng.u64(1..200)));
    w.down.core.faults().clear_all();
    w.down.core.faults().set(slow, Scope::sends(), Times::Next(8));
    for _ in 0..rng.u32(1..4) {
        let partition = rng.usize(0..written.len());
        let count = rng.u64(1..20);
        written[partition].write(w, u32::try_from(partition).unwrap(), count);
        w.run(Duration::from_millis(rng.u64(0..60)));
    }
    let pause = |paused| Input::Pause { source: "test".into(), paused };
    w.tell(pause(true));
    w.run(Duration::from_millis(rng.u64(0..100)));
    w.tell(pause(false));
    format!("short pause, destination: {slow:?}")
}

/// Retention takes the beginning of a log, or all of it.
fn retention(rng: &mut fastrand::Rng, w: &mut World, partitions: u32) -> String {
    let upstream = rng.bool();
    let partition = rng.u32(0..partitions);
    let core = if upstream { &mut w.up.core } else { &mut w.down.core };
    let log = core.log("orders", "events", partition).unwrap();
    let end = log.next();
    // An empty log says the same as one that lost its only message.
    if end < 2 {
        return "too little for retention".into();
    }
    let mut from = if rng.bool() { end } else { rng.u64(0..end) };
    if !upstream {
        // What was written a moment ago is too young to go.
        let feed = w.feed(partition);
        from = from.min(feed.durable_position.saturating_add_signed(feed.delta));
    }
    let core = if upstream { &mut w.up.core } else { &mut w.down.core };
    core.set_message_expiry("orders", "events", 1);
    let log = core.log("orders", "events", partition).unwrap();
    log.retain_from(from);
    format!("retention from {from} of {partition}, upstream {upstream}")
}

/// The log of a partition is purged, or the topic is made anew.
fn another_history(rng: &mut fastrand::Rng, w: &mut World, written: &mut [Written]) -> String {
    let partitions = u32::try_from(written.len()).unwrap();
    if rng.bool() {
        let partition = rng.u32(0..partitions);
        // Until a copied message is saved, only upstream's log can show after a kill that the
        // copies are not another writer's. Without that log, the feed stops with `diverged`.
        let copies = i64::try_from(w.read(false, partition).len()).unwrap();
        let feed = w.feeds().into_iter().find(|feed| feed.partition == partition);
        if feed.is_none_or(|feed| feed.durable_position == 0 && copies > feed.delta) {
            return "too early for a purge".into();
        }
        w.up.core.log("orders", "events", partition).unwrap().clear();
        written[partition as usize].forget();
        // A log that another one replaces between two polls looks like the same one.
        w.cut(true, w.up.up);
        return format!("partition {partition} is purged");
    }
    w.up.core.forget_topic("orders", "events");
    w.create(true, "orders", "events", partitions);
    written.iter_mut().for_each(Written::forget);
    w.cut(true, w.up.up);
    "the upstream topic is made anew".into()
}

/// What is left of a copy is in order and whole, but for what gap records name.
fn explains_every_hole(w: &mut World, partition: u32, written: u64) -> Result<(), String> {
    let number = |text: &str| text.split(' ').nth(1).and_then(|n| n.parse::<u64>().ok()).unwrap();
    let down: Vec<u64> = w.read(false, partition).iter().map(|m| number(&m.1)).collect();
    let gaps = w.feed(partition).gaps;
    let is_gap = |n: &u64| gaps.iter().any(|gap| (gap.first..=gap.last).contains(n));
    // Behind the last one only a gap leads to the end.
    let ends = down.iter().copied().chain([written]);
    for (before, after) in down.iter().zip(ends.skip(1)) {
        if after <= *before {
            return Err(format!("{after} stands behind {before}"));
        }
        if let Some(lost) = (before + 1..after).find(|n| !is_gap(n)) {
            return Err(format!("{lost} is in no gap record: {gaps:?}"));
        }
    }
    Ok(())
}

/// Something that happens to the nodes of the destination.
fn node_event(rng: &mut fastrand::Rng, w: &mut World) -> String {
    let node = rng.usize(0..NODES);
    match rng.u32(0..6) {
        0 | 1 => {
            w.down.core.nodes().set_primary(Some(node));
            format!("node {node} leads")
        }
        2 => {
            let lag = rng.u64(0..40);
            w.down.core.nodes().set_lag(node, lag);
            format!("node {node} lags by {lag}")
        }
        3 => {
            let up = rng.bool();
            w.reach_node(node, up);
            format!("node {node} reachable: {up}")
        }
        4 => {
            let known = rng.bool();
            w.down.core.nodes().set_routes(known);
            format!("routes known: {known}")
        }
        _ => {
            let named = rng.bool().then(|| rng.usize(0..NODES));
            w.down.core.nodes().set_named(node, named);
            format!("node {node} names {named:?}")
        }
    }
}

/// A destination of several nodes, of which the plan names some.
fn cluster_world(seed: u64) -> World {
    let named: [&[usize]; 4] = [&[0], &[0, 1, 2], &[1, 2], &[2, 0, 1]];
    let plan = plan_to(named[usize::try_from(seed % 4).unwrap()]);
    // A destination that loses everything while the mirror is down looks purged.
    let plan = MirrorPlan { on_destination_lost: OnDestinationLost::Refill, ..plan };
    let mut w = World::new(MirrorPlan { state_interval: Duration::from_millis(500), ..plan });
    w.cluster(NODES);
    w.create(true, "orders", "events", FEW);
    w.create(false, "orders", "events", FEW);
    w.down.core.nodes().set_routes(seed.is_multiple_of(3));
    w
}

/// Returns how many waited for the reserve at most.
fn live(seed: u64, beside: Beside) -> usize {
    let nodes = beside == Beside::Nodes;
    let many = !nodes && seed % MANY_EVERY == MANY_EVERY - 1;
    let partitions = if many { MANY } else { FEW };
    let plan = MirrorPlan {
        state_interval: Duration::from_millis(500),
        on_history_changed: OnHistoryChanged::Restart,
        on_destination_lost: OnDestinationLost::Refill,
        ..plan()
    };
    let mut w = if nodes { cluster_world(seed) } else { world_with(plan, partitions) };
    // A resume borrows memory by the size of the last message, and must sometimes wait for it.
    w.padding = if many { 50_000 } else { 0 };
    let rng = fastrand::Rng::with_seed(seed);
    let mut story = Story {
        seed,
        rng,
        beside,
        written: vec![Written::default(); partitions as usize],
        told: Vec::new(),
    };
    w.latency = [1, 0, 1, 40][usize::try_from(seed / 3 % 4).unwrap()];
    if many {
        (0..).zip(&mut story.written).for_each(|(id, written)| written.write(&mut w, id, 2));
    }
    w.start(partitions);
    for _ in 0..story.rng.u32(5..60) {
        story.step(&mut w);
    }
    w.up.core.faults().clear_all();
    w.down.core.faults().clear_all();
    w.up.up = true;
    w.down.up = true;
    w.tell(Input::Pause { source: "test".into(), paused: false });
    w.up.core.starting_until(0);
    w.down.core.starting_until(0);
    if nodes {
        // One follower goes on lagging. Messages that a majority lacks for good are a lost tail.
        let primary = w.down.core.nodes().primary().expect("a primary");
        w.down.core.nodes().set_lag((primary + 1) % NODES, 0);
        for node in 0..NODES {
            w.reach_node(node, true);
            w.down.core.nodes().set_named(node, None);
        }
    }
    let end = w.now + 600_000;
    let done = |w: &World| {
        w.feeds().iter().all(|feed| {
            let written = story.written[feed.partition as usize].end;
            // An empty log says the same as one that lost its only message.
            let is_there = feed.position == written || (written == 0 && feed.position == 1);
            is_there && feed.condition.status == Status::Running
        })
    };
    while !done(&w) && w.now < end {
        w.run(Duration::from_millis(500));
    }
    assert!(done(&w), "not copied\n{:#?}", w.feeds());
    for partition in 0..partitions {
        if beside == Beside::Retention {
            let written = story.written[partition as usize].end;
            let explained = explains_every_hole(&mut w, partition, written);
            assert_eq!(explained, Ok(()), "partition {partition}");
            continue;
        }
        let text = |side: Vec<(u64, String)>| side.into_iter().map(|m| m.1).collect::<Vec<_>>();
        let (up, mut down) = (text(w.read(true, partition)), text(w.read(false, partition)));
        if beside == Beside::Histories {
            // What was copied of former ones stands before it.
            down.drain(..down.len().saturating_sub(up.len()));
        }
        assert!(
            up == down,
            "partition {partition} differs, {} and {} messages\n{:#?}",
            up.len(),
            down.len(),
            w.feed(partition)
        );
    }
    // A poll for a copied message may have met a fault that delays its reply by 12 s.
    for _ in 0..12_100 {
        if w.reserve() == (0, 0) {
            return w.most_waiting;
        }
        w.run(Duration::from_millis(1));
    }
    panic!("{:?} stays lent", w.reserve());
}

fn live_all(most: u64, beside: Beside) {
    if let Ok(seed) = std::env::var("TIDEGATE_SEED") {
        live(seed.parse().expect("a number"), beside);
        return;
    }
    let seeds: u64 =
        std::env::var("TIDEGATE_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(most);
    let waited = (0..seeds).map(|seed| live(seed, beside)).filter(|waiting| *waiting > 0).count();
    let least = if beside == Beside::Nodes { 0 } else { seeds / (2 * MANY_EVERY) };
    assert!(waited as u64 >= least, "feeds waited in {waited} of {seeds} histories");
}

#[test]
fn random_histories_end_in_equal_logs() {
    live_all(400, Beside::Nothing);
}

#[test]
fn random_histories_of_a_cluster_end_in_equal_logs() {
    live_all(200, Beside::Nodes);
}

#[test]
fn random_histories_under_retention_leave_no_hole_without_a_record() {
    live_all(200, Beside::Retention);
}

#[test]
fn random_histories_that_follow_each_other_are_copied_one_behind_the_other() {
    live_all(150, Beside::Histories);
}
