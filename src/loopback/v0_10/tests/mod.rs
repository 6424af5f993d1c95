//! Tests the rules of server 0.10 against the broker's core, with a simulated clock. The byte
//! layouts are checked separately, in `tests/sdk-0.10/`.

mod reads;
mod replicas;
mod server;
mod sessions;
mod writes;

use bytes::{Buf, BufMut};
use iggy_binary_protocol::{Operation, WireEncode, WireIdentifier};

use super::{BIND, PROTOCOL, ROUTE};
use crate::loopback::catalog::{Slots, Stream, Topic};
use crate::loopback::core::{Core, Effect, Inbound, ServerOptions};
use crate::loopback::frame::RequestHead;
use crate::loopback::testing::{STREAM, TOPIC, login_body, name, request_frame, send_body};
use crate::loopback::{Fault, Scope, ServerVersion, Times};

const SECOND: u64 = 1_000_000;
/// Bytes of the version in front of a login.
const VERSION: usize = 11;

/// Two nodes and a topic with three partitions.
struct Cluster {
    core: Core,
    now: u64,
}

#[derive(Clone, Copy)]
struct Client {
    connection: u64,
    id: u128,
    session: u64,
    incarnation: u64,
    minimum_op: u64,
}

#[derive(Clone, Debug, PartialEq)]
struct Reply(Vec<u8>);

impl Reply {
    fn number(&self, at: usize) -> u64 {
        (&self.0[at..]).get_u64_le()
    }

    fn status(&self) -> u32 {
        assert_eq!(self.eviction(), None);
        (&self.0[216..]).get_u32_le()
    }

    fn eviction(&self) -> Option<u8> {
        (self.0[60] == 13).then_some(self.0[255])
    }

    fn is_committed(&self) -> bool {
        self.0[220] == 1
    }

    fn body(&self) -> &[u8] {
        &self.0[256..]
    }

    /// The confirmed offset, or the status.
    fn confirmed(&self) -> Result<u64, u32> {
        assert_eq!(self.is_committed(), self.status() == 0);
        if self.status() == 0 { Ok(self.number(256 + 16)) } else { Err(self.status()) }
    }
}

fn reply_of(effect: Effect) -> Reply {
    let Effect::Reply(frame, _) = effect else { panic!("no reply: {effect:?}") };
    Reply(frame.to_vec())
}

fn names() -> Vec<u8> {
    [STREAM, TOPIC].map(|it| WireIdentifier::String(name(it)).to_bytes()).concat()
}

fn login(protocol: u32, secret: u8) -> Vec<u8> {
    let old = login_body();
    [&protocol.to_le_bytes(), &old[4..VERSION], &[secret; 32], &old[VERSION..]].concat()
}

impl Client {
    fn frame(&self, operation: Operation, code: u32, request: u64, body: &[u8]) -> Vec<u8> {
        let stamped = operation != Operation::NonReplicated && !operation.is_partition();
        let head = RequestHead {
            client: self.id,
            checksum: if stamped { 7 } else { 0 },
            request,
            operation: operation as u8,
            session: self.session,
            code,
        };
        let mut frame = request_frame(&head, body);
        frame[200..208].copy_from_slice(&self.incarnation.to_le_bytes());
        frame[216..224].copy_from_slice(&self.minimum_op.to_le_bytes());
        frame
    }
}

impl Cluster {
    fn new() -> Cluster {
        let mut core = Core::new(ServerOptions::default());
        core.set_server_version(ServerVersion::V0_10);
        core.nodes().add("127.0.0.1", 1);
        let options = iggy_binary_protocol::WireOptions::empty();
        let stream = Stream { created_at: 1, options, topics: Slots::default() };
        core.streams.insert(name(STREAM), stream);
        let mut cluster = Cluster { core, now: SECOND };
        cluster.create_topic();
        cluster
    }

    fn create_topic(&mut self) {
        self.core.forget_topic(STREAM, TOPIC);
        assert!(self.core.put_topic(STREAM, TOPIC, Topic::new(1, 3, Default::default())));
    }

    fn fault_once(&mut self, fault: Fault, scope: Scope) {
        self.core.faults().set(fault, scope, Times::Next(1));
    }

    fn connect(&mut self, node: usize, id: u128) -> Client {
        let connection = self.core.connect_to(node, "peer".to_owned());
        Client { connection, id, session: 0, incarnation: 0, minimum_op: 0 }
    }

    /// A client of node 0 that has logged in and knows the incarnation.
    fn client(&mut self, id: u128) -> Client {
        let client = self.connect(0, id);
        let session = self.register(client, 1).number(256 + 8);
        let client = Client { session, ..client };
        Client { incarnation: self.route(client, 0).number(256), ..client }
    }

    /// Another connection of the same session.
    fn bound(&mut self, client: Client, node: usize) -> Client {
        let other = Client { connection: self.connect(node, client.id).connection, ..client };
        assert_eq!(self.bind(other, 0, 1).status(), 0);
        other
    }

    fn effects(&mut self, client: Client, frame: &[u8]) -> Vec<Effect> {
        let (header, body) = frame.split_first_chunk().expect("a header");
        self.core.handle(client.connection, Inbound::read(header, body.to_vec()), self.now)
    }

    fn exchange(&mut self, client: Client, frame: &[u8]) -> Option<Reply> {
        self.effects(client, frame).pop().map(reply_of)
    }

    fn ask(&mut self, client: Client, code: u32, request: u64, body: &[u8]) -> Option<Reply> {
        self.exchange(client, &client.frame(Operation::NonReplicated, code, request, body))
    }

    fn write(&mut self, client: Client, operation: Operation, request: u64, body: &[u8]) -> Reply {
        self.exchange(client, &client.frame(operation, 0, request, body)).expect("a reply")
    }

    fn register(&mut self, client: Client, secret: u8) -> Reply {
        self.write(client, Operation::Register, 0, &login(PROTOCOL, secret))
    }

    fn bind(&mut self, client: Client, watermark: u64, secret: u8) -> Reply {
        let mut body = login(PROTOCOL, 0)[..VERSION].to_vec();
        body.put_u128_le(client.id);
        body.put_u64_le(client.session);
        body.put_u64_le(watermark);
        body.put_bytes(secret, 32);
        self.ask(client, BIND, 0, &body).expect("a reply")
    }

    fn route(&mut self, client: Client, partition: u32) -> Reply {
        let body = [names(), partition.to_le_bytes().to_vec()].concat();
        self.ask(client, ROUTE, 1, &body).expect("a reply")
    }

    fn send(
        &mut self,
        client: Client,
        request: u64,
        partition: u32,
        count: u32,
    ) -> Result<u64, u32> {
        let body = send_body(partition, 1, count);
        self.write(client, Operation::SendMessages, request, &body).confirmed()
    }

    /// Moves the clock and returns the replies that are due.
    fn after(&mut self, micros: u64) -> Vec<Reply> {
        self.now += micros;
        self.core.poll_effects(self.now).into_iter().map(|(_, effect)| reply_of(effect)).collect()
    }

    fn end(&mut self) -> u64 {
        self.core.log(STREAM, TOPIC, 0).expect("a partition").next()
    }
}
