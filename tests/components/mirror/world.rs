//! A world on virtual time: the pure pipeline, the wire session and two broker cores, without a
//! socket, a file or a clock. The harness performs what the driver would.

mod control;
mod turns;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::{FeedId, OffsetMap};
use crate::config::budget::{OVERSIZE_PERMIT_BYTES, SHARD_RESERVE};
use crate::config::{ClusterPlan, MirrorPlan, TopicPlan};
use crate::iggy_client::event::{ConnId, Failure, Ticket};
use crate::iggy_wire::session::{Credentials, Delivery, Session};
use crate::iggy_wire::{PollFrom, Reply, Request, SendTo, Verify, build, record};
use crate::loopback::core::{Core, Delivery as How, Effect, Inbound, ServerOptions};
use crate::loopback::frame::{Frame, RequestHead};
use crate::loopback::log::Log;
use crate::net::error::{ConnFailure, Place};
use crate::shard::event::{FeedSpec, Input, Output};
use crate::shard::message::ShardMessage;
use crate::shard::pipeline::paths::Pacing;
use crate::shard::pipeline::{Pipeline, PipelineConfig};
use crate::statefile::store::SaveError;
use crate::statefile::{FeedState, format};
use crate::status::report::FeedReport;
use crate::time::{Millis, Now, UnixMicros};
use bytes::Bytes;

use self::control::Control;
use crate::components::heap;

/// Wall time at virtual 0.
const EPOCH: u64 = 1_700_000_000_000_000;
/// The shard's part of `max_buffered_bytes`, where a test does not say another one.
const LIMIT: u64 = 64 << 20;

/// A broker and whether it can be reached, as a whole and node by node.
pub struct Broker {
    pub core: Core,
    pub up: bool,
    addresses: Vec<Arc<str>>,
    node_up: Vec<bool>,
}

struct Link {
    session: Session,
    /// It leads to the upstream broker, whatever it was dialled for.
    upstream: bool,
    node: usize,
    /// As it was dialled.
    address: Arc<str>,
    transport: u64,
    tickets: BTreeMap<u64, Asked>,
    /// A send that timed out: the connection is ending and may still write it.
    dying: Option<Vec<Bytes>>,
}

/// A request without a reply.
struct Asked {
    ticket: Ticket,
    limit: u32,
    /// Whether it asks for a topic or for the nodes. The budget does not count these replies.
    is_lookup: bool,
    /// What a send holds in memory until it is answered; `None` for a read.
    sends: Option<Vec<Bytes>>,
}

/// The bytes in memory, counted independently of the pipeline.
#[derive(Clone, Copy, Debug, Default)]
pub struct Memory {
    /// What the outstanding reads may still bring.
    pub asked: u64,
    /// Bodies of replies that somebody still refers to.
    pub replies: u64,
    /// Sends that share no buffer with a reply.
    pub copies: u64,
}

impl Memory {
    pub fn total(self) -> u64 {
        self.asked + self.replies + self.copies
    }
}

enum Due {
    Frame { conn: ConnId, transport: u64, frame: Frame },
    Expired { conn: ConnId, transport: u64, number: u64 },
    Dead { conn: ConnId, transport: u64 },
    Late { upstream: bool, late: crate::loopback::LateSend },
    Save { source: Arc<str>, generation: u64, image: Vec<u8>, error: Option<SaveError> },
    Input(Input),
}

/// Counts of the pipeline's queries about nodes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Questions {
    pub rosters: u64,
    pub primaries: u64,
    /// Lookups of single topics. Lists are not counted.
    pub topics: u64,
}

pub struct World {
    pub now: u64,
    pub up: Broker,
    pub down: Broker,
    pub disk: BTreeMap<Arc<str>, Vec<u8>>,
    /// Errors that the next saves end with.
    pub save_errors: Vec<SaveError>,
    /// How long a save takes, milliseconds.
    pub save_takes: u64,
    /// How long a reply takes, milliseconds; 0 for less than one.
    pub latency: u64,
    /// The destination never takes, nor answers, a send with these bytes in it.
    pub poison: Option<&'static [u8]>,
    /// A request above this size ends its connection to the destination.
    pub frame_limit: usize,
    /// Another producer writes to the destination, so its end offset does not reflect the copy.
    pub foreign: bool,
    /// Upstream answers every poll without a message, whatever it has.
    pub withholds: bool,
    /// How every list of topics ends.
    pub lists_fail: Option<Failure>,
    pub plan: Arc<MirrorPlan>,
    pub to_control: Vec<ShardMessage>,
    /// Grants a request for the large slot at once if the slot is free.
    pub grant_large_slot: bool,
    pub large_wanted: Vec<FeedId>,
    /// The requests for the large slot so far.
    pub wishes: u64,
    /// Addresses that the destination's nodes may advertise and that lead to the upstream broker.
    pub strange: Vec<Arc<str>>,
    /// Second addresses of nodes of the destination.
    pub aliases: Vec<(Arc<str>, usize)>,
    large_held: Option<FeedId>,
    pipeline: Pipeline,
    control: Control,
    feeds: Vec<(usize, u32)>,
    links: BTreeMap<ConnId, Link>,
    due: BTreeMap<(u64, u64), Due>,
    order: u64,
    events: Vec<Input>,
    wake: u64,
    seed: u64,
    polled: u64,
    /// This shard's part of `max_buffered_bytes`; takes effect with the next start.
    pub limit: u64,
    pub memory: Memory,
    /// Most at any moment: lent from the reserve, waiting for it.
    pub most_lent: u64,
    pub most_waiting: usize,
    /// The bytes that [`World::write`] adds to the last message of each batch.
    pub padding: usize,
    asked: Questions,
    /// Replies that wait for a release.
    held: Vec<(ConnId, u64, Frame)>,
    /// Most in sends that timed out on a connection that is not down yet.
    pub most_dying: usize,
}

impl World {
    pub fn new(plan: MirrorPlan) -> World {
        heap::watch_nothing();
        let broker = |cluster: &ClusterPlan| Broker {
            core: Core::new(ServerOptions::default()),
            up: true,
            addresses: vec![cluster.addresses[0].as_str().into()],
            node_up: vec![true],
        };
        World {
            now: 0,
            up: broker(&plan.from),
            down: broker(&plan.to),
            disk: BTreeMap::new(),
            save_errors: Vec::new(),
            save_takes: 2,
            latency: 1,
            poison: None,
            frame_limit: usize::MAX,
            foreign: false,
            withholds: false,
            lists_fail: None,
            plan: Arc::new(plan),
            to_control: Vec::new(),
            grant_large_slot: false,
            large_wanted: Vec::new(),
            wishes: 0,
            strange: Vec::new(),
            aliases: Vec::new(),
            large_held: None,
            pipeline: pipeline(1, LIMIT),
            control: Control::new(),
            feeds: Vec::new(),
            links: BTreeMap::new(),
            due: BTreeMap::new(),
            order: 0,
            events: Vec::new(),
            wake: 0,
            seed: 1,
            polled: 0,
            limit: LIMIT,
            most_lent: 0,
            most_waiting: 0,
            padding: 0,
            most_dying: 0,
            memory: Memory::default(),
            asked: Questions::default(),
            held: Vec::new(),
        }
    }

    /// Makes the destination a cluster of `count` nodes at `10.0.0.n:1`, the first of which leads.
    pub fn cluster(&mut self, count: usize) {
        let address = |node: usize| format!("10.0.0.{}", node + 1);
        let nodes = self.down.core.nodes();
        nodes.advertise(0, &address(0), 1);
        for node in 1..count {
            nodes.add(&address(node), 1);
        }
        self.down.addresses =
            (0..count).map(|node| format!("{}:1", address(node)).into()).collect();
        self.down.node_up = vec![true; count];
    }

    /// Node `node` of the destination can be reached, or its connections end and it cannot.
    pub fn reach_node(&mut self, node: usize, up: bool) {
        self.down.node_up[node] = up;
        if !up {
            self.hurry_survey();
        }
        let is_there = |link: &Link| !up && !link.upstream && link.node == node;
        let lost: Vec<ConnId> =
            self.links.iter().filter(|(_, l)| is_there(l)).map(|(c, _)| *c).collect();
        for conn in lost {
            self.drop_link(conn, ConnFailure::Lost("cut".into()), Failure::Lost, None);
        }
    }

    /// Nodes of the destination that are connected to, each as often as it is.
    pub fn connected_nodes(&self) -> Vec<usize> {
        let mut nodes: Vec<usize> =
            self.links.values().filter(|link| !link.upstream).map(|link| link.node).collect();
        nodes.sort_unstable();
        nodes
    }

    /// Creates a topic on one side and returns its creation time.
    pub fn create(&mut self, upstream: bool, stream: &str, topic: &str, partitions: u32) -> u64 {
        let (stream, topic): (Arc<str>, Arc<str>) = (stream.into(), topic.into());
        self.ask(upstream, Request::CreateStream { stream: stream.clone() }).ok();
        let create = Request::CreateTopic {
            stream: stream.clone(),
            topic: topic.clone(),
            partitions,
            options: Vec::new(),
        };
        self.ask(upstream, create).expect("create topic");
        self.now += 1;
        self.created_at(upstream, &stream, &topic)
    }

    fn created_at(&mut self, upstream: bool, stream: &str, topic: &str) -> u64 {
        let get = Request::Topic { stream: stream.into(), topic: topic.into() };
        match self.ask(upstream, get) {
            Ok(Reply::Topic(Some(info))) => info.created_at,
            _ => 0,
        }
    }

    /// Appends `count` messages in one batch to a partition; payload = number from `from`.
    pub fn write(&mut self, upstream: bool, partition: u32, from: u64, count: u64) {
        let topic = &self.plan.topics[0];
        let name = if upstream { topic.upstream.clone() } else { topic.downstream.clone() };
        let mut payloads = Vec::from_iter((from..from + count).map(|n| format!("message {n}")));
        payloads.last_mut().into_iter().for_each(|last| *last += &" ".repeat(self.padding));
        let messages: Vec<build::Message<'_>> = (from..)
            .zip(&payloads)
            .map(|(n, payload)| build::Message {
                id: u128::from(n % 7),
                origin_timestamp: EPOCH + n,
                payload: payload.as_bytes(),
                user_headers: &[],
            })
            .collect();
        let send = Request::Send {
            stream: name.stream,
            topic: name.topic,
            to: SendTo::Partition(partition),
            record: build::build_record(&messages).expect("record"),
        };
        self.ask(upstream, send).expect("send");
    }

    /// Appends one batch per size to a partition of the first topic.
    pub fn write_sized(&mut self, upstream: bool, partition: u32, sizes: &[usize]) {
        let name = self.plan.topics[0].upstream.clone();
        for (n, size) in sizes.iter().enumerate() {
            let payload = vec![b'a' + u8::try_from(n).unwrap(); *size];
            let message = build::Message { payload: &payload, ..Default::default() };
            let send = Request::Send {
                stream: name.stream.clone(),
                topic: name.topic.clone(),
                to: SendTo::Partition(partition),
                record: build::build_record(&[message]).expect("record"),
            };
            self.ask(upstream, send).expect("send");
        }
    }

    /// Appends one batch with a message per size to a partition of the first topic.
    pub fn write_batch(&mut self, upstream: bool, partition: u32, sizes: &[usize]) {
        let name = self.plan.topics[0].upstream.clone();
        let payload = vec![b'x'; sizes.iter().copied().max().unwrap_or(0)];
        let message =
            |size: &usize| build::Message { payload: &payload[..*size], ..Default::default() };
        let messages: Vec<build::Message<'_>> = sizes.iter().map(message).collect();
        let send = Request::Send {
            stream: name.stream,
            topic: name.topic,
            to: SendTo::Partition(partition),
            record: build::build_record(&messages).expect("record"),
        };
        self.ask(upstream, send).expect("send");
    }

    /// Bytes lent from the reserve, and how many wait for some.
    pub fn reserve(&self) -> (u64, usize) {
        self.pipeline.reserve()
    }

    /// Polls the upstream has answered on the first partitions of the topic.
    pub fn polls(&self, partitions: u32) -> u64 {
        let _ = partitions;
        self.polled
    }

    /// Questions about nodes so far.
    pub fn asked(&self) -> Questions {
        self.asked
    }

    /// A message from the control thread.
    pub fn tell(&mut self, message: Input) {
        self.events.push(message);
    }

    /// Every message of a partition: offset and payload.
    pub fn read(&mut self, upstream: bool, partition: u32) -> Vec<(u64, String)> {
        let topic = &self.plan.topics[0];
        let name = if upstream { topic.upstream.clone() } else { topic.downstream.clone() };
        let poll = Request::Poll {
            stream: name.stream,
            topic: name.topic,
            partition,
            from: PollFrom::First,
            count: 1_000_000,
        };
        let Ok(Reply::Polled(polled)) = self.ask(upstream, poll) else { return Vec::new() };
        let records = record::scan(&polled.records, Verify::Full).expect("sound records");
        let text = |m: crate::iggy_wire::MessageView<'_>| {
            (m.offset, String::from_utf8_lossy(m.payload).into_owned())
        };
        records.iter().flat_map(|r| r.messages().map(text).collect::<Vec<_>>()).collect()
    }

    /// Sends one request from a separate client, and returns its reply.
    pub fn ask(&mut self, upstream: bool, request: Request) -> Result<Reply, u32> {
        let core = if upstream { &mut self.up.core } else { &mut self.down.core };
        let node = core.nodes().primary().unwrap_or(0);
        self.ask_node(upstream, node, &request).map_err(|failure| match failure {
            Failure::Refused(code) => code,
            other => panic!("no answer to {request:?}: {other:?}"),
        })
    }

    fn ask_node(&mut self, upstream: bool, node: usize, ask: &Request) -> Result<Reply, Failure> {
        let now = self.wall();
        let core = if upstream { &mut self.up.core } else { &mut self.down.core };
        let transport = core.connect_to(node, "bystander".into());
        let mut session = Session::new(u128::from(self.seed) << 70, 77, iggy());
        self.seed += 1;
        let login = session.login().expect("login");
        let reply = exchange(core, transport, &frame_of(&login), now).expect("login answer");
        deliver(&mut session, &reply);
        let (_, outgoing) = session.request(ask).expect("request");
        let reply = exchange(core, transport, &frame_of(&outgoing), now);
        let answer = reply.map(|reply| deliver(&mut session, &reply));
        core.disconnect(transport);
        match answer {
            Some(Delivery::Reply { result, .. }) => result.map_err(|it| Failure::Refused(it.code)),
            _ => Err(Failure::Lost),
        }
    }

    /// The node of one side that listens at `address`.
    fn node_at(&self, upstream: bool, address: &str) -> Option<usize> {
        let broker = if upstream { &self.up } else { &self.down };
        let alias = self.aliases.iter().find(|(alias, _)| !upstream && **alias == *address);
        let node = broker.addresses.iter().position(|it| **it == *address);
        node.or(alias.map(|(_, node)| *node))
    }

    /// Starts feeds for the partitions of the first topic, from what is on disk.
    pub fn start(&mut self, partitions: u32) {
        self.start_with(partitions, false);
    }

    pub fn start_with(&mut self, partitions: u32, late: bool) {
        let topic = self.plan.topics[0].clone();
        let up = self.created_at(true, &topic.upstream.stream, &topic.upstream.topic);
        let down = self.created_at(false, &topic.downstream.stream, &topic.downstream.topic);
        let saved = self.saved();
        let generation = saved.as_ref().map_or(0, |state| state.generation);
        for partition in 0..partitions {
            let entry = |state: &crate::statefile::StateFile| -> Option<FeedState> {
                state.feeds.iter().find(|feed| feed.partition == partition).cloned()
            };
            self.feeds.push((0, partition));
            let spec = FeedSpec {
                id: FeedId(partition),
                plan: self.plan.clone(),
                topic: 0,
                partition,
                saved: saved.as_ref().and_then(entry),
                first_count: if late { 0 } else { partitions },
                generation,
                upstream_created_at: up,
                downstream_created_at: down,
            };
            self.events.push(Input::AddFeed(Box::new(spec)));
        }
    }

    /// Creates every topic of the plan with one partition, and starts a feed for each.
    pub fn start_topics(&mut self) {
        for topic in 0..self.plan.topics.len() {
            let TopicPlan { upstream, downstream } = self.plan.topics[topic].clone();
            let up = self.create(true, &upstream.stream, &upstream.topic, 1);
            let down = self.create(false, &downstream.stream, &downstream.topic, 1);
            self.feeds.push((topic, 0));
            let spec = FeedSpec {
                id: FeedId(u32::try_from(topic).unwrap()),
                plan: self.plan.clone(),
                topic,
                partition: 0,
                saved: None,
                first_count: 1,
                generation: 0,
                upstream_created_at: up,
                downstream_created_at: down,
            };
            self.events.push(Input::AddFeed(Box::new(spec)));
        }
    }

    /// What the state file holds.
    pub fn saved(&self) -> Option<crate::statefile::StateFile> {
        let image = self.disk.get(&self.plan.key)?;
        Some(format::decode(image, "test.0.state").expect("state file"))
    }

    /// The process dies: connections are reset, nothing else happens.
    pub fn kill(&mut self) {
        self.large_wanted = Vec::new();
        self.large_held = None;
        self.seed += 1;
        self.pipeline = pipeline(self.seed, self.limit);
        self.control = Control::new();
        for (_, link) in std::mem::take(&mut self.links) {
            let core = if link.upstream { &mut self.up.core } else { &mut self.down.core };
            core.disconnect(link.transport);
        }
        self.due.retain(|_, due| matches!(due, Due::Late { .. }));
        self.events.clear();
        self.feeds.clear();
    }

    /// Cuts every connection to one side; `up` says whether it can be dialled again.
    pub fn cut(&mut self, upstream: bool, up: bool) {
        let broker = if upstream { &mut self.up } else { &mut self.down };
        broker.up = up;
        let lost: Vec<ConnId> = self
            .links
            .iter()
            .filter(|(_, link)| link.upstream == upstream)
            .map(|(conn, _)| *conn)
            .collect();
        for conn in lost {
            self.drop_link(conn, ConnFailure::Lost("cut".into()), Failure::Lost, None);
        }
    }

    /// A reply is being held back.
    pub fn holds_replies(&self) -> bool {
        !self.held.is_empty()
    }

    /// Replies that were held back arrive.
    pub fn release_replies(&mut self) {
        for (conn, transport, frame) in std::mem::take(&mut self.held) {
            self.later(0, Due::Frame { conn, transport, frame });
        }
    }

    /// Appends that were still to come never come.
    pub fn forget_late(&mut self) {
        self.due.retain(|_, due| !matches!(due, Due::Late { .. }));
    }

    /// Asks for an orderly stop.
    pub fn drain(&mut self) {
        self.events.push(Input::Drain);
    }

    /// True once the pipeline said it is drained.
    pub fn is_drained(&self) -> bool {
        self.to_control.iter().any(|message| matches!(message, ShardMessage::Drained))
    }

    /// Lets time pass.
    pub fn run(&mut self, time: Duration) {
        let end = self.now + u64::try_from(time.as_millis()).unwrap();
        self.run_until(end, |_| false);
    }

    /// Lets time pass until something is so; panics after a virtual minute or two.
    pub fn until(&mut self, what: &str, done: impl FnMut(&mut World) -> bool) {
        let end = self.now + 300_000;
        assert!(self.run_until(end, done), "never: {what}\n{:#?}", self.feeds());
    }

    pub fn feeds(&self) -> Vec<FeedReport> {
        self.pipeline.feed_reports(self.clock())
    }

    pub fn feed(&self, partition: u32) -> FeedReport {
        self.feeds().into_iter().find(|feed| feed.partition == partition).expect("feed")
    }

    /// Both sides hold the same texts in the same order, partition by partition.
    pub fn assert_equal(&mut self, partitions: u32) {
        for partition in 0..partitions {
            let texts = |side: Vec<(u64, String)>| -> Vec<String> {
                side.into_iter().map(|(_, text)| text).collect()
            };
            let (up, down) = (self.read(true, partition), self.read(false, partition));
            assert_eq!(texts(up), texts(down), "partition {partition}");
        }
    }

    fn later(&mut self, millis: u64, due: Due) {
        self.order += 1;
        self.due.insert((self.now + millis, self.order), due);
    }

    fn clock(&self) -> Now {
        Now { mono: Millis(self.now), wall: UnixMicros(self.wall()) }
    }

    /// Wall time, microseconds.
    pub fn wall(&self) -> u64 {
        EPOCH + self.now * 1000
    }
}

fn pipeline(seed: u64, buffer_limit: u64) -> Pipeline {
    Pipeline::new(PipelineConfig { shard: 0, buffer_limit, seed, pacing: Pacing::SharedBy(1) })
}

fn iggy() -> Credentials {
    Credentials::Password { username: "iggy".into(), password: "iggy".into() }
}

fn frame_of(outgoing: &crate::iggy_wire::session::Outgoing) -> Vec<u8> {
    // This file is compiled without optimization, so a copy byte by byte would take minutes.
    let mut frame = Vec::new();
    outgoing.parts().for_each(|part| frame.extend_from_slice(part));
    frame
}

fn inbound(bytes: &[u8]) -> Inbound {
    let header: [u8; 256] = bytes[..256].try_into().unwrap();
    Inbound::decode(RequestHead::read(&header), bytes[256..].to_vec())
}

fn exchange(core: &mut Core, transport: u64, bytes: &[u8], now: u64) -> Option<Vec<u8>> {
    core.handle(transport, inbound(bytes), now).into_iter().find_map(|effect| match effect {
        Effect::Reply(frame, _) => Some(frame.to_vec()),
        _ => None,
    })
}

fn deliver(session: &mut Session, bytes: &[u8]) -> Delivery {
    let header: [u8; 256] = bytes[..256].try_into().unwrap();
    let incoming = session.on_header(&header).expect("header");
    session.on_reply(&incoming, Bytes::copy_from_slice(&bytes[256..])).expect("reply")
}
