//! Consumer groups that commit upstream during faults, and the daemon's sync of their offsets.
//!
//! Only the seeds of this file's test have consumer groups, so that the events of all other seeds
//! are unaffected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::control::mirror::offsets::{Copies, OffsetSyncRounds, Rules, SyncScope};
use crate::iggy_client::admin::testing::{QueuedAdmin, QueuedCall, run_until_stalled};
use crate::iggy_client::event::{CallError, ConnId, Failure, Ticket};
use crate::iggy_wire::Request;
use crate::loopback::ServerVersion;
use crate::shard::event::Input;
use crate::status::report::FeedReport;
use crate::time::Now;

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

/// What the task shares with its round.
struct Shared {
    rounds: OffsetSyncRounds,
    copies: RefCell<Copies>,
    clusters: [QueuedAdmin; 2],
    is_cancelled: Cell<bool>,
    now: Cell<Now>,
}

/// The task's connection to one cluster.
#[derive(Default)]
struct Connection {
    is_up: bool,
    is_dialling: bool,
    /// It is closed once its calls have ended, and the next one goes to the leader.
    wants_leader: bool,
    unsent: Vec<QueuedCall>,
}

/// The daemon's task, which ends with the process.
pub struct Task {
    shared: Rc<Shared>,
    round: Option<Pin<Box<dyn Future<Output = ()>>>>,
    connections: [Connection; 2],
    /// Each with its cluster.
    in_flight: BTreeMap<Ticket, (usize, QueuedCall)>,
    last_ticket: u64,
    sleeps: Vec<(u64, oneshot::Sender<()>)>,
    round_at: u64,
    report_at: u64,
}

impl Task {
    /// With `follows`, the task rewinds and deletes groups as upstream does.
    pub fn new(follows: bool) -> Task {
        let shared = Rc::new(Shared {
            rounds: OffsetSyncRounds::new(Rules { follows, ..Rules::default() }),
            copies: RefCell::default(),
            clusters: ["east", "west"].map(QueuedAdmin::new),
            is_cancelled: Cell::new(false),
            now: Cell::default(),
        });
        let (round, connections, in_flight, last_ticket, sleeps, round_at, report_at) =
            Default::default();
        Task { shared, round, connections, in_flight, last_ticket, sleeps, round_at, report_at }
    }

    pub fn wake(&self) -> u64 {
        match self.round {
            Some(_) => self.sleeps.iter().map(|(until, _)| *until).min().unwrap_or(u64::MAX),
            None => self.round_at,
        }
    }

    pub fn turn(&mut self, world: &mut World, daemon: &mut Daemon) {
        let now = world.agenda.clock();
        let shared = self.shared.clone();
        if now.mono.0 >= self.report_at {
            self.report_at = now.mono.0 + REPORT_MS;
            // Topics and partitions come and go.
            shared.copies.take();
            for shard in &daemon.shards {
                for feed in shard.pipeline.feed_reports(now) {
                    shared.copies.borrow_mut().handle_feed(&feed);
                }
            }
        }
        for event in std::mem::take(&mut daemon.offset_events) {
            self.handle_event(world, event);
        }
        self.sleeps.retain(|(until, _)| *until > now.mono.0);
        shared.now.set(now);
        shared.is_cancelled.set(daemon.control.is_draining || world.paused.contains(SOURCE));
        if self.round.is_none() && self.round_at <= now.mono.0 {
            self.round_at = now.mono.0 + REPORT_MS;
            if !shared.is_cancelled.get() && !shared.copies.borrow().is_empty() {
                self.round = Some(Box::pin(round(shared.clone())));
            }
        }
        if self.round.take_if(|round| run_until_stalled(round.as_mut()).is_some()).is_some() {
            self.round_at = (now.mono + INTERVAL).0;
        }
        for (side, cluster) in shared.clusters.iter().enumerate() {
            let sleeps = cluster.take_sleeps().into_iter();
            self.sleeps.extend(sleeps.map(|(time, alarm)| ((now.mono + time).0, alarm)));
            if cluster.take_close() {
                daemon.wires.close(world, Owner::Offsets, ConnId(side as u32));
            }
            self.connections[side].unsent.extend(cluster.take_calls());
            self.send(world, daemon, side);
        }
    }

    fn send(&mut self, world: &mut World, daemon: &mut Daemon, side: usize) {
        let plan = daemon.plan.mirrors[0].clone();
        let connection = &mut self.connections[side];
        let to = (Owner::Offsets, ConnId(side as u32));
        let cluster = [&plan.from, &plan.to][side];
        if connection.is_up && connection.wants_leader {
            if self.in_flight.values().all(|(of, _)| *of != side) {
                daemon.wires.close(world, to.0, to.1);
            }
        } else if connection.is_up {
            for queued in connection.unsent.drain(..) {
                self.last_ticket += 1;
                let ticket = Ticket(self.last_ticket);
                let call = (ticket, queued.call.clone());
                daemon.wires.ask(world, to, call, 1 << 20, cluster.request_timeout);
                self.in_flight.insert(ticket, (side, queued));
            }
        } else if !connection.is_dialling && !connection.unsent.is_empty() {
            connection.is_dialling = true;
            let wants_leader = std::mem::take(&mut connection.wants_leader);
            let leader = wants_leader.then(|| world.clusters[side].nodes[0].address.clone());
            daemon.wires.connect(world, to, (side, cluster), leader.as_deref());
        }
    }

    fn handle_event(&mut self, world: &mut World, event: Input) {
        match event {
            Input::ConnUp { conn, .. } => {
                let connection = &mut self.connections[conn.0 as usize];
                connection.is_up = true;
                connection.is_dialling = false;
            }
            Input::ConnDown { conn, cause } => {
                let connection = &mut self.connections[conn.0 as usize];
                connection.is_up = false;
                if std::mem::take(&mut connection.is_dialling) {
                    for queued in connection.unsent.drain(..) {
                        queued.answer(Err(CallError::Unreachable(cause.clone())));
                    }
                }
            }
            Input::Replied { ticket, result: answer, .. } => {
                let (side, queued) = self.in_flight.remove(&ticket).expect("a call");
                world.story.tell(|| format!("offsets: {side} {:?}: {answer:?}", queued.call));
                self.connections[side].wants_leader |= matches!(answer, Err(Failure::Refused(58)))
                    && !matches!(queued.call, Request::StoreOffset { .. });
                queued.answer(answer.map_err(CallError::Failed));
            }
            other => panic!("the offset sync hears {other:?}"),
        }
    }
}

async fn round(shared: Rc<Shared>) {
    let Shared { rounds, copies, clusters: [upstream, destination], is_cancelled, now } = &*shared;
    let scope = SyncScope { upstream, destination, copies, is_cancelled: &|| is_cancelled.get() };
    rounds.run(&scope, || now.get()).await;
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
        Consumers { rng, task: Task::new(false), processed: Vec::new(), before: Vec::new() }
    }

    /// A consumer processes some messages of one partition.
    pub fn act(&mut self, world: &mut World, topics: &[Topic], lines: &[Line]) {
        self.observe(world, topics, lines);
        let at = self.rng.usize(..lines.len());
        let (side, group) = [(EAST, MOVED), (EAST, BOTH), (WEST, BOTH)][self.rng.usize(..3)];
        let names = names(topics, &lines[at], group);
        let partition = lines[at].partition;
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
                    let names = names(topics, line, group);
                    let core = &mut world.clusters[side].core;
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
        feeds: &[FeedReport],
    ) -> Option<String> {
        lines.iter().zip(&self.processed).find_map(|(line, processed)| {
            let name = &topics[line.topic].name;
            let names = names(topics, line, MOVED);
            let is_it = |it: &&FeedReport| it.upstream == *name && it.partition == line.partition;
            let feed = feeds.iter().find(is_it)?;
            if oracle::is_beyond_help(feed)
                || world.shared.contains(&(name.clone(), line.partition))
                || world.clusters[EAST].core.group_members(names).is_none()
            {
                return None;
            }
            let [_, mut due] = split(world, EAST, names, line);
            let [read, unread] = split(world, WEST, names, line);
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
