//! One process: its shards, each a real pipeline, its control thread and its connections.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::batch::{FeedId, SourceKey, TopicName};
use crate::config::Config;
use crate::iggy_wire::{Request, SendTo};
use crate::ingest::postgres_cdc::Spill;
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::shard::event::{Command, Event, Failure, FromControl, ToControl};
use crate::shard::pipeline::{Pipeline, PipelineConfig};
use crate::shard::snapshot::FeedSnapshot;

use crate::sim::agenda::{Due, NewSource, Owner};
use crate::sim::control::{Control, tell};
use crate::sim::faults::Fault;
use crate::sim::invariants;
use crate::sim::memory::Memory;
use crate::sim::policies::{self, Policies};
use crate::sim::poll::Table;
use crate::sim::removal::{Again, Remover};
use crate::sim::wire::Wires;
use crate::sim::world::World;

/// Commands of one turn at most: what a shard does at once has a bound (I5).
const MOST_COMMANDS: usize = 4096;

pub struct Shard {
    pub pipeline: Pipeline,
    /// Whether the shard took a turn in this step.
    pub has_turned: bool,
    pub memory: Memory,
    events: Vec<Event>,
    /// The current feed of each routed source.
    routed: BTreeMap<SourceKey, FeedId>,
    worker_events: Vec<(FeedId, WorkerEvent)>,
    remover: Remover,
    wake: u64,
    /// When the control thread gets its next snapshot.
    report_at: u64,
    spills: BTreeMap<(FeedId, u32), Vec<u8>>,
}

pub struct Daemon {
    pub plan: Arc<Config>,
    pub shards: Vec<Shard>,
    pub control: Control,
    pub wires: Wires,
    /// For the sync of consumer offsets, which takes them.
    pub offset_events: Vec<Event>,
    /// What sources have sent to their workers. The model of each worker takes its own.
    pub worker_requests: Vec<WorkerRequest>,
}

impl Daemon {
    /// Starts from what the disk holds; `tight`: what a shard may buffer, if not the usual.
    pub fn start(world: &mut World, plan: Arc<Config>, shards: u16, tight: Option<u64>) -> Daemon {
        let shard = |number| {
            let seed = world.rng.u64(..);
            let buffer_limit = tight.unwrap_or(plan.daemon.max_buffered_bytes / u64::from(shards));
            let config = PipelineConfig { shard: number, buffer_limit, seed };
            let (events, spills) = (Vec::new(), BTreeMap::new());
            Shard {
                pipeline: Pipeline::new(config),
                has_turned: false,
                memory: Memory::default(),
                events,
                routed: BTreeMap::new(),
                worker_events: Vec::new(),
                remover: Remover::default(),
                wake: 0,
                report_at: 0,
                spills,
            }
        };
        let all = (0..shards).map(shard).collect();
        let control = Control::start(world, &plan, shards);
        Daemon {
            plan,
            shards: all,
            control,
            wires: Wires::default(),
            offset_events: Vec::new(),
            worker_requests: Vec::new(),
        }
    }

    /// Kills the process. Its sent requests are still in flight.
    pub fn die(mut self, world: &mut World) {
        self.wires.die(world);
        world.agenda.forget_the_daemon();
        world.postgres.daemon_died(&mut world.agenda);
        world.table.iter_mut().for_each(Table::daemon_died);
        world.disk.close_all();
    }

    /// Asks for an orderly stop.
    pub fn drain(&mut self, world: &mut World) {
        self.control.is_draining = true;
        for shard in 0..self.shards.len() {
            tell(world, u16::try_from(shard).expect("few shards"), FromControl::Drain);
        }
    }

    /// Gives a worker's event to a source at its next turn. False if the source is not added yet.
    pub fn send_from_worker(&mut self, source: &str, event: WorkerEvent) -> bool {
        let Some(shard) = self.shards.iter_mut().find(|it| it.routed.contains_key(source)) else {
            return false;
        };
        shard.worker_events.push((shard.routed[source], event));
        shard.wake = 0;
        true
    }

    /// The time of the next timer.
    pub fn wake(&self) -> u64 {
        let shards = self.shards.iter().map(|shard| match shard.events.is_empty() {
            true => shard.wake,
            false => 0,
        });
        shards.chain([self.control.wake()]).min().unwrap_or(u64::MAX)
    }

    /// Handles a due event of the daemon.
    pub fn happen(&mut self, world: &mut World, due: Due) {
        match due {
            Due::News(Owner::Shard(shard), event) => {
                if let Event::Replied { ticket, result } = &event {
                    world.blame.answered((shard, *ticket), result);
                }
                self.shards[usize::from(shard)].events.push(event);
            }
            Due::News(Owner::Control(source), event) => {
                let (shards, clock) = (&self.shards, world.agenda.clock());
                let feeds = || shards.iter().flat_map(|s| s.pipeline.snapshot(clock)).collect();
                self.control.take(world, &mut self.wires, (source, event), feeds);
            }
            Due::News(Owner::Offsets, event) => self.offset_events.push(event),
            Due::AddRouted(shard, source) => {
                self.shards[usize::from(shard)].add_routed(world, source);
            }
            Due::Conn(shard, event) => {
                let shard = &mut self.shards[usize::from(shard)];
                shard.pipeline.handle_conn(world.agenda.clock(), event);
                shard.wake = 0;
            }
            Due::Mirror(shard, feed, event) => {
                let shard = &mut self.shards[usize::from(shard)];
                shard.pipeline.handle_mirror(feed, event);
                shard.wake = 0;
            }
            Due::Wire(due) => self.wires.happen(world, due),
            Due::Disk(save) => match world.disk.happen(&mut world.agenda, &mut world.rng, save) {
                Some(("sync", file)) => world.struck.push((Fault::SyncFails, file)),
                Some((_, file)) => world.struck.push((Fault::FileFails, file)),
                None => {}
            },
            Due::Cluster(_) | Due::Postgres(_) => unreachable!("not the daemon's"),
        }
    }

    /// Steps every part that has work, and returns the number of shards that ran.
    pub fn turn(&mut self, world: &mut World) -> u64 {
        let clock = world.agenda.clock();
        self.control.turn(world, &mut self.wires);
        let mut turns = 0;
        for number in 0..self.shards.len() {
            let shard = &mut self.shards[number];
            shard.has_turned = !shard.events.is_empty() || shard.wake <= clock.mono.0;
            if !shard.has_turned {
                continue;
            }
            turns += 1;
            let mut out = Vec::new();
            shard.remover.now = clock.mono;
            shard.events.iter().for_each(|event| shard.memory.event(event));
            shard.remover.before_step(&mut shard.pipeline, &shard.events, &mut world.rng);
            world.policies.iter().for_each(|it| it.introduce(&mut shard.pipeline, &shard.events));
            for (feed, event) in shard.worker_events.drain(..) {
                shard.pipeline.handle_worker(clock, feed, event, &mut out);
            }
            let wake = shard.pipeline.step(clock, &mut shard.events, &mut out);
            let requests = shard.pipeline.take_worker_requests();
            self.worker_requests.extend(requests.into_iter().map(|(_, request)| request));
            if clock.mono.0 >= shard.report_at {
                shard.report_at = clock.mono.0 + 250;
                self.control.handle_feeds(world, &shard.pipeline.snapshot(clock));
            }
            let again = shard.remover.after_step(&shard.pipeline, clock);
            shard.wake = wake.map_or(u64::MAX, |at| at.0.max(clock.mono.0 + 1));
            match again.filter(|_| !self.control.is_draining) {
                Some(Again::Mirror(message)) => shard.events.push(Event::Control(message)),
                Some(Again::Routed(source)) => shard.add_routed(world, source),
                None => {}
            }
            let own = u16::try_from(number).expect("few shards");
            let reloaded = shard.remover.reload(&mut shard.pipeline, own, world);
            shard.events.extend(reloaded.into_iter().filter(|_| !self.control.is_draining));
            assert!(out.len() <= MOST_COMMANDS, "I5: {} commands in one turn", out.len());
            out.iter().for_each(|command| shard.memory.command(command));
            let (waits, number) = (shard.pipeline.take_wait_commands(), own);
            for command in out {
                self.perform(world, number, command);
            }
            for (conn, command) in waits {
                self.wires.wait(world, (number, conn), command);
            }
        }
        turns
    }

    /// Every mirror feed that runs.
    pub fn feeds(&self, world: &World) -> Vec<FeedSnapshot> {
        let clock = world.agenda.clock();
        self.shards.iter().flat_map(|shard| shard.pipeline.snapshot(clock)).collect()
    }

    fn perform(&mut self, world: &mut World, shard: u16, command: Command) {
        let owner = Owner::Shard(shard);
        match &command {
            Command::Request { request: Request::Topics { .. }, .. } => world.lists += 1,
            Command::Control(ToControl::LargeSlotWanted { .. }) => world.slots += 1,
            _ => {}
        }
        match command {
            Command::Connect { conn, cluster, node } => {
                let plan = self.plan.clone();
                let number = world.cluster(&cluster);
                let cluster = &plan.clusters[&cluster];
                self.wires.connect(world, (owner, conn), (number, cluster), node.as_deref());
            }
            Command::Close { conn } => self.wires.close(world, owner, conn),
            Command::Request { ticket, request, .. }
                if world.policies.is_some() && Policies::refuses(&request) =>
            {
                let result = Err(Failure::Refused(policies::REFUSAL));
                world.agenda.later(0, Due::News(owner, Event::Replied { ticket, result }));
            }
            Command::Request { conn, ticket, request, reply_limit, timeout } => {
                // Another node refuses the send, and the end is read again.
                if self.wires.leads(world, owner, conn) {
                    self.check_send(world, shard, &request);
                }
                world.blame.asked((shard, ticket), &request);
                let (to, what) = ((owner, conn), (ticket, &request));
                self.wires.request(world, to, what, reply_limit, timeout);
            }
            Command::Persist { source, generation, image } => {
                let file = (source, shard, generation);
                world.disk.save(&mut world.agenda, owner, file, image);
            }
            Command::Pg { conn, command } => {
                let (agenda, client) = (&mut world.agenda, (shard, conn));
                match world.table.as_mut().filter(|table| table.serves(client, &command)) {
                    Some(table) => table.command(agenda, client, command),
                    None => world.postgres.command(agenda, client, command),
                }
            }
            Command::Spill { feed, op } => {
                let result = self.shards[usize::from(shard)].spill(feed, op);
                let spilled = Event::Spilled { feed, result: Ok(result) };
                world.agenda.later(1, Due::News(owner, spilled));
            }
            Command::Control(letter) => self.control.letter(world, shard, letter),
        }
    }
}

impl Daemon {
    fn check_send(&self, world: &mut World, shard: u16, request: &Request) {
        let Request::Send { stream, topic, to: SendTo::Partition(partition), record } = request
        else {
            return;
        };
        let is_it = |name: &TopicName| name.stream == *stream && name.topic == *topic;
        let mut mirrors = self.plan.mirrors.iter();
        let mirror = mirrors.find(|plan| plan.topics.iter().any(|t| is_it(&t.downstream)));
        if let Some(mirror) = mirror {
            let to = (&**stream, &**topic, *partition);
            invariants::check_send(world, (&mirror.key, shard), to, record.first_offset());
        }
    }
}

impl Shard {
    fn add_routed(&mut self, world: &World, source: NewSource) {
        self.remover.note_routed(&source);
        self.routed.insert(source.plan.delivery.key.clone(), source.spec.id);
        self.pipeline.add_routed(world.agenda.clock(), *source.spec);
        self.wake = 0;
    }

    fn spill(&mut self, feed: FeedId, op: Spill) -> Vec<u8> {
        match op {
            Spill::Append { xid, offset, bytes } => {
                let file = self.spills.entry((feed, xid)).or_default();
                file.truncate(usize::try_from(offset).expect("a small file"));
                file.extend(bytes);
                Vec::new()
            }
            Spill::Read { xid, offset, length } => {
                let offset = usize::try_from(offset).expect("a small file");
                self.spills[&(feed, xid)][offset..offset + length].to_vec()
            }
            Spill::Drop { xid } => {
                self.spills.remove(&(feed, xid));
                Vec::new()
            }
        }
    }
}
