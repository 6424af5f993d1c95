//! One process: its shards, each a real pipeline, its control thread and its connections.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::batch::{FeedId, SourceKey, TopicName};
use crate::config::Config;
use crate::control::paths::PathControllers;
use crate::iggy_client::cluster::view::ClusterView;
use crate::iggy_client::event::{ConnId, Failure};
use crate::iggy_wire::{Request, SendTo};
use crate::ingest::postgres::row::Spill;
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::os::queue::EventQueue;
use crate::shard::event::{Input, Output};
use crate::shard::message::ShardMessage;
use crate::shard::pipeline::paths::Pacing;
use crate::shard::pipeline::{Pipeline, PipelineConfig};
use crate::status::report::FeedReport;

use crate::sim::agenda::{Due, NewSource, Owner};
use crate::sim::control::{Control, tell};
use crate::sim::faults::Fault;
use crate::sim::invariants;
use crate::sim::link::LinkWorker;
use crate::sim::memory::Memory;
use crate::sim::policies::{self, Policies};
use crate::sim::poll::Table;
use crate::sim::removal::{Again, Remover};
use crate::sim::scenario::{EAST, WEST};
use crate::sim::surveys::SurveyTask;
use crate::sim::wire::Wires;
use crate::sim::world::World;

/// Outputs of one turn at most: what a shard does at once has a bound (I5).
const MOST_OUTPUTS: usize = 4096;

pub struct Shard {
    pub pipeline: Pipeline,
    /// Whether the shard took a turn in this step.
    pub has_turned: bool,
    pub memory: Memory,
    /// The driver's own queue, and the only way into the pipeline.
    queue: EventQueue<Input>,
    /// The current feed of each routed source.
    routed: BTreeMap<SourceKey, FeedId>,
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
    paths: PathControllers,
    pub wires: Wires,
    /// By cluster, once a connection has shown several nodes.
    pub surveys: BTreeMap<usize, SurveyTask>,
    /// The worker of the routed mirror, once it has had a request.
    pub link: Option<LinkWorker>,
    /// For the sync of consumer offsets, which takes them.
    pub offset_events: Vec<Input>,
    /// What sources have sent to their workers. The model of each worker takes its own.
    pub worker_requests: Vec<WorkerRequest>,
}

impl Daemon {
    /// Starts from what the disk holds; `tight`: what a shard may buffer, if not the usual.
    pub fn start(world: &mut World, plan: Arc<Config>, shards: u16, tight: Option<u64>) -> Daemon {
        let shard = |number| {
            let seed = world.rng.u64(..);
            let buffer_limit = tight.unwrap_or(plan.daemon.max_buffered_bytes / u64::from(shards));
            let pacing = Pacing::SharedBy(shards);
            let config = PipelineConfig { shard: number, buffer_limit, seed, pacing };
            Shard {
                pipeline: Pipeline::new(config),
                has_turned: false,
                memory: Memory::default(),
                queue: EventQueue::default(),
                routed: BTreeMap::new(),
                remover: Remover::default(),
                wake: 0,
                report_at: 0,
                spills: BTreeMap::new(),
            }
        };
        let all = (0..shards).map(shard).collect();
        let control = Control::start(world, &plan, shards);
        Daemon {
            plan,
            shards: all,
            control,
            paths: PathControllers::new(shards),
            wires: Wires::default(),
            surveys: BTreeMap::new(),
            link: None,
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
            tell(world, u16::try_from(shard).expect("few shards"), Input::Drain);
        }
    }

    /// Gives a worker's event to a source at its next turn. False if the source is not added yet.
    pub fn send_from_worker(&mut self, source: &str, event: WorkerEvent) -> bool {
        let Some(shard) = self.shards.iter().find(|it| it.routed.contains_key(source)) else {
            return false;
        };
        shard.queue.push_input(Input::Worker(shard.routed[source], event));
        true
    }

    /// The time of the next timer.
    pub fn wake(&self) -> u64 {
        let shards = self.shards.iter().map(|shard| match shard.queue.has_inputs() {
            true => 0,
            false => shard.wake,
        });
        let surveys = self.surveys.values().map(|survey| survey.wake);
        shards.chain(surveys).chain([self.control.wake()]).min().unwrap_or(u64::MAX)
    }

    /// Handles a due event of the daemon.
    pub fn happen(&mut self, world: &mut World, due: Due) {
        match due {
            Due::News(Owner::Shard(shard), event) => {
                if let Input::Replied { ticket, result, .. } = &event {
                    world.blame.answered((shard, *ticket), result);
                }
                self.shards[usize::from(shard)].push(world, event);
            }
            Due::News(Owner::Control(source), event) => {
                let shards = &self.shards;
                let clock = world.agenda.clock();
                let feeds = || shards.iter().flat_map(|s| s.pipeline.feed_reports(clock)).collect();
                self.control.take(world, &mut self.wires, (source, event), feeds);
            }
            Due::News(Owner::Offsets, event) => self.offset_events.push(event),
            Due::News(Owner::Survey(cluster), event) => {
                self.surveys.get_mut(&cluster).expect("a survey").handle_event(event);
            }
            Due::News(Owner::Link, event) => {
                self.link.as_mut().expect("a worker").handle_event(world, &mut self.wires, event);
            }
            Due::AddRouted(shard, source) => self.shards[usize::from(shard)].add_routed(source),
            Due::Conn(shard, event) => {
                self.shards[usize::from(shard)].push(world, Input::Conn(event))
            }
            Due::Mirror(shard, feed, event) => {
                self.shards[usize::from(shard)].push(world, Input::Mirror(feed, event));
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
        self.compare_nodes(world);
        self.control.turn(world, &mut self.wires);
        let mut turns = 0;
        for number in 0..self.shards.len() {
            let shard = &mut self.shards[number];
            shard.has_turned = shard.queue.has_inputs() || shard.wake <= clock.mono.0;
            if !shard.has_turned {
                continue;
            }
            turns += 1;
            let mut inputs = Vec::new();
            let mut out = Vec::new();
            shard.queue.take_inputs(&mut inputs);
            inputs.iter().for_each(|input| shard.memory.input(input));
            shard.remover.before_step(&mut inputs, &mut world.rng);
            let wake = shard.pipeline.advance(clock, inputs.into_iter(), &mut out);
            if clock.mono.0 >= shard.report_at {
                shard.report_at = clock.mono.0 + 250;
                self.control.handle_feeds(world, &shard.pipeline);
            }
            shard.wake = wake.map_or(u64::MAX, |at| at.0.max(clock.mono.0 + 1));
            assert!(out.len() <= MOST_OUTPUTS, "I5: {} outputs in one turn", out.len());
            for output in out {
                self.perform(world, u16::try_from(number).expect("few shards"), output);
            }
        }
        turns
    }

    /// Starts and continues the surveys, and publishes their views.
    fn compare_nodes(&mut self, world: &mut World) {
        for cluster in 0..world.clusters.len() {
            if let Some(survey) = self.surveys.get_mut(&cluster) {
                if survey.turn(world, &mut self.wires) {
                    if cluster == WEST {
                        survey.set_routed_topics(
                            self.shards.iter().flat_map(|it| it.routed_topics(world)),
                        );
                    }
                    let view = survey.view().clone();
                    self.publish(world, cluster, &view);
                }
            } else if self.has_seen_several_nodes(world, cluster) {
                let survey = SurveyTask::new(world, &self.plan, cluster);
                self.control.handle_view(cluster, survey.view());
                self.surveys.insert(cluster, survey);
            }
        }
    }

    fn has_seen_several_nodes(&self, world: &World, cluster: usize) -> bool {
        let key = &world.clusters[cluster].key;
        let awaits_view = |shard: &Shard| shard.pipeline.clusters().awaiting_views().contains(key);
        let is_counted = cluster == EAST && self.control.reaches_upstream();
        world.clusters[cluster].nodes.len() > 1
            && (is_counted || self.shards.iter().any(awaits_view))
    }

    fn publish(&mut self, world: &World, cluster: usize, view: &ClusterView) {
        self.wires.dial_orders.insert(cluster, view.dial_order());
        self.control.handle_view(cluster, view);
        for shard in &self.shards {
            let view = Box::new(view.clone());
            shard.push(world, Input::ClusterView(world.clusters[cluster].key.clone(), Some(view)));
        }
    }

    /// Every mirror feed that runs.
    pub fn feeds(&self, world: &World) -> Vec<FeedReport> {
        let clock = world.agenda.clock();
        self.shards.iter().flat_map(|shard| shard.pipeline.feed_reports(clock)).collect()
    }

    fn perform(&mut self, world: &mut World, number: u16, output: Output) {
        let shard = &mut self.shards[usize::from(number)];
        shard.memory.output(&output);
        match output {
            Output::Wait(conn, command) => self.wires.wait(world, (number, conn), command),
            Output::SkipOversizeReplies(conn) => {
                self.wires.skip_oversize_replies(world, Owner::Shard(number), conn)
            }
            Output::ScanPolls(_) | Output::IdlePing(..) => {}
            Output::ToControl(ShardMessage::Transfers(transfers)) => {
                let (path, report) = *transfers;
                let now = world.agenda.clock().mono;
                let grants = self.paths.handle_report(now, number, &path, report);
                for (shard, grant) in grants {
                    self.shards[usize::from(shard)].push(world, grant);
                }
            }
            Output::Worker(feed, WorkerRequest::Link(request)) => {
                let link =
                    self.link.get_or_insert_with(|| LinkWorker::new(&self.plan, number, feed));
                link.handle_request(world, &mut self.wires, *request);
            }
            Output::ToControl(ShardMessage::CompareStarts { cluster, topic, partition }) => {
                if let Some(task) = self.surveys.get_mut(&world.cluster(&cluster)) {
                    task.compare_starts(topic, partition);
                }
            }
            Output::ToControl(ShardMessage::ClusterReached(cluster)) => {
                for shard in &self.shards {
                    shard.push(world, Input::ClusterReached(cluster.clone()));
                }
            }
            Output::Worker(_, request) => self.worker_requests.push(request),
            Output::Removed(removed) => {
                let again = shard.remover.reload(removed, number, world).into_iter();
                again.filter(|_| !self.control.is_draining).for_each(|it| shard.push(world, it));
            }
            Output::ToControl(ShardMessage::Released(feed)) => {
                if self.control.handle_dropped(world.agenda.clock(), feed) {
                    return shard.remover.forget(feed);
                }
                let again = shard.remover.released(feed, &shard.pipeline, world.agenda.clock());
                match again.filter(|_| !self.control.is_draining) {
                    Some(Again::Mirror(message)) => shard.push(world, message),
                    Some(Again::Routed(source)) => shard.add_routed(source),
                    None => {}
                }
            }
            other => self.execute(world, number, other),
        }
    }

    fn execute(&mut self, world: &mut World, shard: u16, command: Output) {
        let owner = Owner::Shard(shard);
        match &command {
            Output::Request { request: Request::Topics { .. }, .. } => world.lists += 1,
            Output::ToControl(ShardMessage::OversizePermitWanted { .. }) => world.slots += 1,
            _ => {}
        }
        match command {
            Output::Connect { conn, cluster, node } => {
                let plan = self.plan.clone();
                let number = world.cluster(&cluster);
                let cluster = &plan.clusters[&cluster];
                self.wires.connect(world, (owner, conn), (number, cluster), node.as_deref());
            }
            Output::Close { conn } => self.wires.close(world, owner, conn),
            Output::Request { ticket, request, .. }
                if world.policies.is_some() && Policies::refuses(&request) =>
            {
                let result = Err(Failure::Refused(policies::REFUSAL));
                world.agenda.later(0, Due::News(owner, Input::replied(ticket, result)));
            }
            Output::Request { conn, ticket, request, reply_limit, timeout } => {
                if !self.wires.is_staging(owner, conn) {
                    self.check_send(world, (shard, conn), &request);
                }
                world.blame.asked((shard, ticket), &request);
                let to = (owner, conn);
                let what = (ticket, &request);
                self.wires.request(world, to, what, reply_limit, timeout);
            }
            Output::StageNextSend(conn) => self.wires.stage_next_send(world, owner, conn),
            Output::CompleteSend(conn) => {
                if let Some(send) = self.wires.staged_send(owner, conn) {
                    self.check_send(world, (shard, conn), send);
                }
                self.wires.complete_send(world, owner, conn);
            }
            Output::Persist { source, generation, image } => {
                let file = (source, shard, generation);
                world.disk.save(&mut world.agenda, owner, file, image);
            }
            Output::Pg { conn, command } => {
                let agenda = &mut world.agenda;
                let client = (shard, conn);
                match world.table.as_mut().filter(|table| table.serves(client, &command)) {
                    Some(table) => table.command(agenda, client, command),
                    None => world.postgres.command(agenda, client, command),
                }
            }
            Output::Spill { feed, op } => {
                let result = self.shards[usize::from(shard)].spill(feed, op);
                let spilled = Input::Spilled { feed, result: Ok(result) };
                world.agenda.later(1, Due::News(owner, spilled));
            }
            Output::ToControl(letter) => self.control.letter(world, shard, letter),
            other => unreachable!("`perform` handles {other:?}"),
        }
    }
}

impl Daemon {
    fn check_send(&self, world: &mut World, (shard, conn): (u16, ConnId), request: &Request) {
        // Another node refuses the send, and the end is read again.
        if !self.wires.leads(world, Owner::Shard(shard), conn) {
            return;
        }
        let may_be_misled = self.wires.reaches_failed_node(world, Owner::Shard(shard), conn);
        let Request::Send { stream, topic, to: SendTo::Partition(partition), record } = request
        else {
            return;
        };
        let is_it = |name: &TopicName| name.stream == *stream && name.topic == *topic;
        let mut mirrors = self.plan.mirrors.iter();
        let mirror = mirrors.find(|plan| plan.topics.iter().any(|t| is_it(&t.downstream)));
        if let Some(mirror) = mirror.filter(|_| !world.has_balanced_mirror) {
            let to = (&**stream, &**topic, *partition);
            invariants::check_send(
                world,
                (&mirror.key, shard),
                to,
                record.first_offset(),
                may_be_misled,
            );
        }
    }
}

impl Shard {
    /// The existing topics that routed sources send to.
    fn routed_topics(&self, world: &World) -> Vec<TopicName> {
        let feeds = self.pipeline.routed_reports(world.agenda.clock());
        let all = feeds.iter().flat_map(|feed| &feed.destinations);
        all.filter(|it| it.partitions.is_some()).map(|it| it.topic.clone()).collect()
    }

    fn push(&self, world: &World, mut input: Input) {
        let before = world.policies.as_ref().and_then(|it| it.apply(&mut input));
        before.into_iter().chain([input]).for_each(|input| self.queue.push_input(input));
    }

    fn add_routed(&mut self, source: NewSource) {
        self.remover.note_routed(&source);
        self.routed.insert(source.plan.delivery.key.clone(), source.spec.id);
        self.queue.push_input(Input::AddRouted(source.spec));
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
