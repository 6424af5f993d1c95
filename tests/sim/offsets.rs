//! Consumer groups that commit upstream during faults, and the daemon's sync of their offsets.
//!
//! Only the seeds of this file's test have groups, so all others keep their stories.

use std::time::Duration;

use crate::control::offsets::{Copies, Next, Rounds};
use crate::control::provision::Side;
use crate::iggy_wire::management::Call;
use crate::loopback::ServerVersion;
use crate::shard::event::{ConnId, Event, Failure, RequestError};
use crate::shard::snapshot::FeedSnapshot;

use crate::sim::agenda::Owner;
use crate::sim::daemon::Daemon;
use crate::sim::scenario::{EAST, Topic, WEST};
use crate::sim::shadow::Line;
use crate::sim::workload::{FOREIGN, number};
use crate::sim::world::World;
use crate::sim::{oracle, run, seeds};

const SOURCE: &str = "mirror";
const INTERVAL: Duration = Duration::from_millis(300);
/// The time between two reports of the shards.
const REPORT_MS: u64 = 250;
/// Consumes only upstream.
const MOVED: &str = "moved";
/// Consumes at the destination too, at times as a member.
const BOTH: &str = "both";
const CONSUMER: u64 = u64::MAX;
const SEEDS: u64 = 48;

/// The daemon's task, which ends with the process.
pub struct Task {
    rounds: Rounds,
    copies: Copies,
    is_up: [bool; 2],
    wants_leader: [bool; 2],
    asked: Option<(Side, Call)>,
    wake_at: u64,
    report_at: u64,
}

impl Task {
    pub fn new() -> Task {
        let (copies, is_up, wants_leader, asked, wake_at, report_at) = Default::default();
        let rounds = Rounds::new(INTERVAL, Default::default());
        Task { rounds, copies, is_up, wants_leader, asked, wake_at, report_at }
    }

    pub fn wake(&self) -> u64 {
        if self.asked.is_some() { u64::MAX } else { self.wake_at }
    }

    pub fn turn(&mut self, world: &mut World, daemon: &mut Daemon) {
        let now = world.agenda.clock();
        if now.mono.0 >= self.report_at {
            self.report_at = now.mono.0 + REPORT_MS;
            for shard in &daemon.shards {
                let mut maps = shard.pipeline.feeds.offset_maps();
                for feed in shard.pipeline.snapshot(now) {
                    self.copies.handle_feed(&feed, maps.remove(&feed.id));
                }
            }
        }
        for event in std::mem::take(&mut daemon.offset_events) {
            self.handle_event(world, daemon, event);
        }
        if self.wake() > now.mono.0 {
            return;
        }
        let rests = daemon.control.is_draining || world.paused.contains(SOURCE);
        match self.rounds.poll_next(now, &self.copies, rests) {
            Next::Call(side, call) => {
                self.asked = Some((side, call));
                self.send(world, daemon);
            }
            Next::Sleep(time) => self.wake_at = (now.mono + time).0,
            Next::Disconnect => daemon.wires.close(world, Owner::Offsets, ConnId(WEST as u32)),
            Next::Done => self.wake_at = now.mono.0 + REPORT_MS,
        }
    }

    fn send(&mut self, world: &mut World, daemon: &mut Daemon) {
        let Some((side, call)) = &self.asked else { return };
        let (side, plan) = (*side as usize, daemon.plan.mirrors[0].clone());
        let (to, cluster) = ((Owner::Offsets, ConnId(side as u32)), [&plan.from, &plan.to][side]);
        if self.is_up[side] {
            return daemon.wires.call(world, to, call, cluster.request_timeout);
        }
        let wants_leader = std::mem::take(&mut self.wants_leader[side]);
        let leader = wants_leader.then(|| world.clusters[side].nodes[0].address.clone());
        daemon.wires.connect(world, to, (side, cluster), leader.as_deref());
    }

    fn handle_event(&mut self, world: &mut World, daemon: &mut Daemon, event: Event) {
        let ending = match event {
            Event::ConnUp { conn, .. } => {
                self.is_up[conn.0 as usize] = true;
                return self.send(world, daemon);
            }
            Event::ConnDown { conn, .. } if self.is_up[conn.0 as usize] => {
                self.is_up[conn.0 as usize] = false;
                return;
            }
            Event::ConnDown { cause, .. } => Err(RequestError::Unreachable(cause)),
            Event::Replied { result, .. } => {
                result.map(|_| daemon.wires.take_answer()).map_err(RequestError::Failed)
            }
            other => panic!("the offset sync hears {other:?}"),
        };
        let (side, call) = self.asked.take().expect("a call");
        world.story.tell(|| format!("offsets: {side:?} {call:?}: {ending:?}"));
        if matches!(ending, Err(RequestError::Failed(Failure::Refused(58))))
            && !matches!(call, Call::StoreOffset { .. })
        {
            self.wants_leader[side as usize] = true;
            daemon.wires.close(world, Owner::Offsets, ConnId(side as u32));
        }
        self.rounds.handle_ending(ending);
    }
}

/// The consumers, and what is known about their offsets.
pub struct Consumers {
    rng: fastrand::Rng,
    /// Starts anew with each daemon.
    pub task: Task,
    /// By line: the greatest number of a message that [`MOVED`] has processed.
    processed: Vec<Option<u64>>,
    /// By line: the offsets of both groups at the destination when the step began.
    before: Vec<[Option<u64>; 2]>,
}

fn names<'a>(topics: &'a [Topic], line: &Line, group: &'a str) -> (&'a str, &'a str, &'a str) {
    let name = &topics[line.topic].name;
    (&name.stream, &name.topic, group)
}

/// The numbers of the messages that a group has processed on one side, and of those it has not.
fn split(world: &mut World, side: usize, names: (&str, &str, &str), line: &Line) -> [Vec<u64>; 2] {
    let stored = world.clusters[side].core.group_offset(names, line.partition);
    let found = world.clusters[side].read((names.0, names.1), line.partition);
    [true, false].map(|is_read| {
        let part = found.iter().filter(|it| (Some(it.offset) <= stored) == is_read);
        part.filter(|it| it.payload != FOREIGN).map(number).collect()
    })
}

impl Consumers {
    pub fn new(seed: u64) -> Consumers {
        let rng = fastrand::Rng::with_seed(!seed);
        Consumers { rng, task: Task::new(), processed: Vec::new(), before: Vec::new() }
    }

    /// A consumer processes some messages of one partition.
    pub fn act(&mut self, world: &mut World, topics: &[Topic], lines: &[Line]) {
        self.observe(world, topics, lines);
        let at = self.rng.usize(..lines.len());
        let (side, group) = [(EAST, MOVED), (EAST, BOTH), (WEST, BOTH)][self.rng.usize(..3)];
        let (names, partition) = (names(topics, &lines[at], group), lines[at].partition);
        let cluster = &mut world.clusters[side];
        let Some((_, members)) = cluster.core.group(names) else { return };
        if side == WEST && !members.leave(CONSUMER) {
            members.join(CONSUMER);
        }
        // While the daemon is a member, the partition may be its own.
        if members.members.iter().any(|member| *member != CONSUMER) {
            return;
        }
        let stored = cluster.core.group_offset(names, partition);
        let mut unread = cluster.read((names.0, names.1), partition);
        unread.retain(|found| Some(found.offset) > stored);
        let Some(last) = self.rng.choice(&unread) else { return };
        cluster.core.set_group_offset(names, partition, Some(last.offset));
        world.story.tell(|| format!("{names:?} on {side} stores {} in {partition}", last.offset));
        if group == MOVED {
            self.processed[at] = self.processed[at].max(Some(number(last)));
        }
    }

    /// Before a step. A server that has lost messages moves the offsets above them back.
    pub fn observe(&mut self, world: &mut World, topics: &[Topic], lines: &[Line]) {
        self.processed.resize(lines.len(), None);
        self.before.resize(lines.len(), [None; 2]);
        for (line, before) in lines.iter().zip(&mut self.before) {
            for side in [EAST, WEST] {
                *before = [MOVED, BOTH].map(|group| {
                    let (names, core) =
                        (names(topics, line, group), &mut world.clusters[side].core);
                    let stored = core.group_offset(names, line.partition)?;
                    let end = core.log(names.0, names.1, line.partition)?.stored_end();
                    let kept = end.checked_sub(1).min(Some(stored));
                    core.set_group_offset(names, line.partition, kept);
                    kept
                });
            }
        }
    }

    /// After a step: no offset has moved back, or past a message that was not processed.
    pub fn check(&self, world: &mut World, topics: &[Topic], lines: &[Line]) {
        for ((line, before), processed) in lines.iter().zip(&self.before).zip(&self.processed) {
            let core = &world.clusters[WEST].core;
            let now =
                [MOVED, BOTH].map(|it| core.group_offset(names(topics, line, it), line.partition));
            assert!(now[0] >= before[0] && now[1] >= before[1], "{line:?}: {before:?} to {now:?}");
            if now[0] != before[0] && line.repeats == 0 {
                let [read, _] = split(world, WEST, names(topics, line, MOVED), line);
                assert!(read.last().copied() <= *processed, "{line:?}: {read:?} are passed");
            }
        }
    }

    /// The consumers stop. On 0.9 the metadata leader becomes the primary, because this host has
    /// no second connection to attach to the session, as the daemon's `Link` has.
    pub fn stop(&self, world: &mut World, topics: &[Topic], lines: &[Line]) {
        let core = &mut world.clusters[WEST].core;
        for line in lines {
            if let Some((_, group)) = core.group(names(topics, line, BOTH)) {
                group.leave(CONSUMER);
            }
        }
        if core.server_version() == ServerVersion::V0_9 {
            core.nodes().set_primary(Some(0));
        }
    }

    /// Describes a partition in which [`MOVED`] would miss or repeat a message after its move.
    pub fn inexact(
        &self,
        world: &mut World,
        (topics, lines): (&[Topic], &[Line]),
        feeds: &[FeedSnapshot],
    ) -> Option<String> {
        lines.iter().zip(&self.processed).find_map(|(line, processed)| {
            let (name, names) = (&topics[line.topic].name, names(topics, line, MOVED));
            let is_it = |it: &&FeedSnapshot| it.upstream == *name && it.partition == line.partition;
            let feed = feeds.iter().find(is_it)?;
            if oracle::is_beyond_help(feed)
                || world.shared.contains(&(name.clone(), line.partition))
                || world.clusters[EAST].core.group_members(names).is_none()
            {
                return None;
            }
            let ([_, mut due], [read, unread]) =
                (split(world, EAST, names, line), split(world, WEST, names, line));
            // The oracle judges whether the mirror was right to skip a message.
            if world.policies.is_some() {
                due.retain(|number| read.contains(number) || unread.contains(number));
            }
            let is_exact = unread.ends_with(&due)
                && (line.repeats > 0 || unread.first().is_none_or(|it| Some(*it) > *processed));
            let is_left = world.clusters[WEST].core.group_members(names) == Some(0);
            let is_expired = line.has_expiry && due.ends_with(&unread);
            (!(is_exact || is_expired) || !is_left)
                .then(|| format!("{line:?}: {due:?} are due, and it has {read:?} | {unread:?}"))
        })
    }
}

#[test]
fn offsets_are_never_rewound_never_ahead_and_exact_at_rest() {
    if let Some(seed) = seeds::variable("SEED") {
        run::run_with_consumers(seed, true);
        return;
    }
    let count = seeds::variable("SEEDS").unwrap_or(SEEDS);
    let has_passed =
        |seed| std::panic::catch_unwind(|| run::run_with_consumers(seed as u64, false)).is_ok();
    let passed = seeds::on_all_cores(usize::try_from(count).expect("few seeds"), has_passed);
    let failed: Vec<_> =
        (0..).zip(passed).filter(|(_, ok)| !ok).map(|(seed, _): (u64, _)| seed).collect();
    assert!(
        failed.is_empty(),
        "seeds {failed:?}; replay one: SEED=n cargo test --lib sim::offsets"
    );
}
