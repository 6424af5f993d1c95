//! A host for one client at a time, over the core of a 0.10 cluster, on virtual time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::config::{ClusterPlan, Credentials, Settle};
use crate::iggy_client::client::{
    BodyAction, Client, ClientOptions, ClientOutput, SessionCache, SocketId, parse_handshake_header,
};
use crate::iggy_client::event::{ClientEvent, ConnId, Failure, Ticket};
use crate::iggy_client::wait::{ConnEvent, Waited};
use crate::iggy_wire::build::{Message, build_record};
use crate::iggy_wire::frame::HeaderBytes;
use crate::iggy_wire::session::Outgoing;
use crate::iggy_wire::{PollFrom, Reply, Request, SendTo};
use crate::loopback::core::{Core, Delivery, Effect, Inbound, ServerOptions};
use crate::loopback::{Fault, Scope, ServerVersion, Times};
use crate::net::error::{ConnFailure, Place};
use crate::time::Millis;

pub const TIMEOUT: Duration = Duration::from_secs(10);
pub const LIMIT: u32 = 1 << 20;
pub const NODES: [&str; 3] = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"];

/// Changes each reply on its way.
type Tamper = Box<dyn FnMut(&mut Vec<u8>)>;

struct Socket {
    address: Arc<str>,
    transport: u64,
    /// Until its handshake is accepted.
    give_up_at: Option<Millis>,
}

pub struct Rig {
    pub core: Core,
    pub plan: ClusterPlan,
    /// The node that listens at each address.
    pub listeners: BTreeMap<&'static str, usize>,
    pub now: Millis,
    /// Every frame that was written after a handshake.
    pub written: Vec<Vec<u8>>,
    pub tamper: Tamper,
    /// Frames are begun and never finished, as when the peer has stopped reading.
    pub is_clogged: bool,
    pub events: VecDeque<ClientEvent>,
    /// The answers to waits.
    pub waited: Vec<Waited>,
    client: Option<Client>,
    session_cache: SessionCache,
    rng: fastrand::Rng,
    sockets: BTreeMap<SocketId, Socket>,
    /// Replies by their time of arrival and their order, each with its transport.
    arriving: BTreeMap<(Millis, u64), (u64, Vec<u8>)>,
    counter: u64,
    has_room: bool,
}

impl Rig {
    /// Three nodes, of which the first is configured. No client is connected.
    pub fn new() -> Rig {
        let mut core = Core::new(ServerOptions::default());
        core.set_server_version(ServerVersion::V0_10);
        core.nodes().advertise(0, "10.0.0.1", 1);
        core.nodes().add("10.0.0.2", 1);
        core.nodes().add("10.0.0.3", 1);
        let plan = ClusterPlan {
            key: "west".into(),
            addresses: vec![NODES[0].into()],
            credentials: Credentials::Password { username: "iggy".into(), password: "iggy".into() },
            connect_timeout: Duration::from_secs(5),
            request_timeout: TIMEOUT,
            settle: Settle::always(Duration::from_secs(2)),
            allow_untested_server: false,
            access: Default::default(),
        };
        Rig {
            core,
            plan,
            listeners: NODES.into_iter().zip(0..).collect(),
            now: Millis(1),
            written: Vec::new(),
            tamper: Box::new(|_| ()),
            is_clogged: false,
            events: VecDeque::new(),
            waited: Vec::new(),
            client: None,
            session_cache: SessionCache::default(),
            rng: fastrand::Rng::with_seed(1),
            sockets: BTreeMap::new(),
            arriving: BTreeMap::new(),
            counter: 0,
            has_room: true,
        }
    }

    /// Connects, and creates the topic with three partitions, each led by another node.
    pub fn ready(mut self) -> Rig {
        self.connect().expect("a login");
        self.ask(&Request::CreateStream { stream: "s".into() }).expect("a stream");
        self.ask(&create_topic()).expect("a topic");
        self.core.nodes().spread_primaries(3);
        self
    }

    /// The server's version.
    pub fn connect(&mut self) -> Result<String, ConnFailure> {
        let mut rng = self.rng.fork();
        self.client = Some(Client::new(ClientOptions {
            conn: ConnId(0),
            cluster: Arc::new(self.plan.clone()),
            node: None,
            session_cache: self.session_cache.clone(),
            entropy: Box::new(move |bytes| rng.fill(bytes)),
        }));
        match self.next() {
            ClientEvent::ConnUp { server_version, .. } => Ok(server_version),
            ClientEvent::ConnDown { cause, .. } => Err(cause),
            other => panic!("{other:?}"),
        }
    }

    pub fn client(&mut self) -> &mut Client {
        self.client.as_mut().expect("a client")
    }

    pub fn start(&mut self, request: &Request, limit: u32) -> Ticket {
        self.counter += 1;
        let ticket = Ticket(self.counter);
        let now = self.now;
        self.client().send_call(now, ticket, request.clone(), limit, TIMEOUT);
        ticket
    }

    pub fn ask(&mut self, request: &Request) -> Result<Reply, Failure> {
        self.start(request, LIMIT);
        self.replied()
    }

    /// The confirmed offset of one message.
    pub fn send(&mut self, partition: u32) -> Result<u64, Failure> {
        self.start(&send(SendTo::Partition(partition), 10), LIMIT);
        self.confirmed()
    }

    pub fn confirmed(&mut self) -> Result<u64, Failure> {
        self.replied().map(|reply| match reply {
            Reply::Sent { base_offset: Some(offset) } => offset,
            other => panic!("{other:?}"),
        })
    }

    pub fn replied(&mut self) -> Result<Reply, Failure> {
        self.answered()
    }

    pub fn answered(&mut self) -> Result<Reply, Failure> {
        match self.next() {
            ClientEvent::Replied { result, .. } => result,
            other => panic!("{other:?}"),
        }
    }

    pub fn down(&mut self) -> ConnFailure {
        match self.next() {
            ClientEvent::ConnDown { cause, .. } => cause,
            other => panic!("{other:?}"),
        }
    }

    pub fn close(&mut self) {
        let now = self.now;
        self.client().close(now);
    }

    pub fn fault(&mut self, fault: Fault, scope: Scope, times: u32) {
        self.core.faults().set(fault, scope, Times::Next(times));
    }

    pub fn stored(&mut self, partition: u32) -> u64 {
        self.core.log("s", "t", partition).expect("a partition").messages()
    }

    /// The network ends the sockets to this address.
    pub fn cut(&mut self, address: &str) {
        let there = self.sockets.iter().filter(|(_, socket)| *socket.address == *address);
        for id in there.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end(id, ConnFailure::Lost("cut".into()));
        }
    }

    pub fn next(&mut self) -> ClientEvent {
        let limit = self.now + TIMEOUT * 10;
        while self.events.is_empty() {
            assert!(self.now < limit, "no event");
            self.step(limit);
        }
        self.events.pop_front().expect("an event")
    }

    pub fn pass(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.step(until);
        }
    }

    /// Performs the outputs, or else moves on to the next thing that is due.
    fn step(&mut self, limit: Millis) {
        for (transport, effect) in self.core.poll_effects(self.now.0 * 1000) {
            self.take(transport, effect);
        }
        if let Some(output) = self.client().poll_output() {
            return self.perform(output);
        }
        let arrival = self.arriving.first_key_value().map(|((at, _), _)| *at);
        let timeout = self.client().poll_timeout();
        let dial = self.sockets.iter().filter_map(|(id, it)| Some((it.give_up_at?, *id))).min();
        let parked = self.core.next_deadline().map(|micros| Millis(micros.div_ceil(1000)));
        let times = [arrival, timeout, parked, dial.map(|(at, _)| at)];
        let now = times.into_iter().flatten().fold(limit, Millis::min).max(self.now);
        self.now = now;
        if arrival.is_some_and(|at| at <= now) {
            let (_, (transport, frame)) = self.arriving.pop_first().expect("a frame");
            self.arrive(transport, frame);
        } else if timeout.is_some_and(|at| at <= now) {
            self.client().handle_timeout(now);
        } else if let Some((_, id)) = dial.filter(|(at, _)| *at <= now) {
            self.end(id, unreachable("no login"));
        }
    }

    fn perform(&mut self, output: ClientOutput) {
        let now = self.now;
        match output {
            ClientOutput::Open { socket, address } => {
                let Some(&node) = self.listeners.get(&*address) else {
                    return self.client().handle_closed(now, socket, unreachable(&address));
                };
                let transport = self.core.connect_to(node, String::new());
                let give_up_at = Some(now + self.plan.connect_timeout);
                self.sockets.insert(socket, Socket { address, transport, give_up_at });
                let credentials = self.plan.credentials.clone();
                match self.client().encode_handshake(socket, &credentials) {
                    Ok(frame) => drop(self.submit(socket, &frame)),
                    Err(cause) => self.end(socket, cause),
                }
            }
            // Later frames wait behind the first.
            ClientOutput::Write { .. } if self.is_clogged && !self.has_room => {}
            ClientOutput::Write { socket, number, .. } if self.is_clogged => {
                self.has_room = false;
                self.client().handle_written(now, socket, number, false);
            }
            ClientOutput::Write { socket, number, frame } => {
                self.client().handle_written(now, socket, number, true);
                let bytes = self.submit(socket, &frame);
                self.written.push(bytes);
            }
            ClientOutput::Reset { socket } => self.end(socket, ConnFailure::Closed),
            ClientOutput::Event(event) => self.events.push_back(event),
            ClientOutput::ConnEvent(ConnEvent::Waited(_, waited)) => self.waited.push(waited),
            _ => {}
        }
    }

    fn submit(&mut self, socket: SocketId, frame: &Outgoing) -> Vec<u8> {
        let bytes: Vec<u8> = frame.parts().flatten().copied().collect();
        let (header, body) = bytes.split_first_chunk().expect("a header");
        if let Some(transport) = self.sockets.get(&socket).map(|socket| socket.transport) {
            let inbound = Inbound::read(header, body.to_vec());
            for effect in self.core.handle(transport, inbound, self.now.0 * 1000) {
                self.take(transport, effect);
            }
        }
        bytes
    }

    fn take(&mut self, transport: u64, effect: Effect) {
        let (frame, delay) = match effect {
            Effect::Reply(frame, Delivery::Now) => (frame, Duration::from_millis(1)),
            Effect::Reply(frame, Delivery::After(delay)) => (frame, delay),
            other => panic!("{other:?}"),
        };
        self.counter += 1;
        self.arriving.insert((self.now + delay, self.counter), (transport, frame.to_vec()));
    }

    fn arrive(&mut self, transport: u64, mut frame: Vec<u8>) {
        let found = self.sockets.iter_mut().find(|(_, socket)| socket.transport == transport);
        let Some((&id, socket)) = found else { return };
        (self.tamper)(&mut frame);
        let body = Bytes::from(frame.split_off(256));
        let header: HeaderBytes = frame.try_into().expect("a header");
        let client = self.client.as_mut().expect("a client");
        let now = self.now;
        if socket.give_up_at.is_none() {
            if let BodyAction::Read(_) | BodyAction::Start { .. } =
                client.handle_header(now, id, &header)
            {
                client.handle_body(now, id, body);
            }
            return;
        }
        let address = socket.address.clone();
        let header = parse_handshake_header(&address, &header);
        match header.and_then(|(header, _)| client.handle_handshake(id, header, body)) {
            Ok(true) => {
                socket.give_up_at = None;
                client.handle_opened(now, id, Place { peer: address.clone(), address });
            }
            Ok(false) => {}
            Err(cause) => self.end(id, cause),
        }
    }

    fn end(&mut self, id: SocketId, cause: ConnFailure) {
        if let Some(socket) = self.sockets.remove(&id) {
            self.core.disconnect(socket.transport);
            let now = self.now;
            self.client().handle_closed(now, id, cause);
        }
    }
}

fn unreachable(address: &str) -> ConnFailure {
    ConnFailure::Dial { address: address.into(), why: "refused".into() }
}

pub fn create_topic() -> Request {
    Request::CreateTopic { stream: "s".into(), topic: "t".into(), partitions: 3, options: vec![] }
}

/// One message with a payload of `len` bytes.
pub fn send(to: SendTo, len: usize) -> Request {
    let message = Message { id: 1, origin_timestamp: 1, payload: &vec![7; len], user_headers: &[] };
    let record = build_record(&[message]).expect("a record");
    Request::Send { stream: "s".into(), topic: "t".into(), to, record }
}

pub fn poll(partition: u32) -> Request {
    let (stream, topic) = ("s".into(), "t".into());
    Request::Poll { stream, topic, partition, from: PollFrom::Offset(0), count: 100 }
}
