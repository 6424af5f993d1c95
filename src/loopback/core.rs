//! The logic of the broker, without sockets or a clock: it tracks connections and sessions, handles
//! requests, and applies the injected faults.
//!
//! `handle` takes one decoded request and the current time. It returns what to write, when to write
//! it, and whether to close the connection. The caller must pass the requests of one connection in
//! the order in which they were read.

use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use iggy_binary_protocol::{EvictionReason, Operation, WireName, WirePollingStrategy};
use iggy_binary_protocol::{codes, lookup_command};

use super::answer::{Answer, Call, INVALID_COMMAND, INVALID_FORMAT, UNAUTHENTICATED, local_status};
use super::catalog::{Slots, Stream, Topic};
use super::faults::{Fault, FaultTable, Op, Stage, Subject};
use super::frame::Frame;
use super::inbound::Action;
pub use super::inbound::Inbound;
use super::log::Log;
use super::messages::{LateSend, Target, corrupt_reply};
use super::nodes::Nodes;
use super::replicas::Replica;
use super::session::{Connection, Session};
use super::v0_8::OldBehaviour;
use super::v0_10::{self, Context, Read};
use super::version::ServerVersion;
use crate::iggy_wire::grants::Grants;

/// How long a reply waits so that later ones overtake it.
const REORDER_DELAY: Duration = Duration::from_millis(2);

/// Requests with higher codes are counted under this one.
const LAST_COUNTED_CODE: u32 = 4095;

/// Which server line the broker answers like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flavour {
    /// 0.9.0-edge.5: no durability keys, silence for invalid batches.
    Edge5,
    /// 0.9.0: durability keys, routing queries.
    Release,
}

/// What a broker is started with.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// User names and passwords; the first has id 0.
    pub users: Vec<(String, String)>,
    /// Personal access tokens accepted from the start.
    pub tokens: Vec<String>,
    /// Version string of the login reply.
    pub version: String,
    /// Server line.
    pub flavour: Flavour,
    /// Where a segment is sealed unless the topic says otherwise.
    pub segment_bytes: u64,
    /// Bytes after which a topic without `max_topic_size` drops its oldest segments.
    pub max_topic_bytes: u64,
    /// Status for an invalid batch; `None` is silence.
    pub invalid_batch_status: Option<u32>,
    /// Messages get offsets and are forgotten.
    pub discard: bool,
    /// Cluster id stamped on committed replies.
    pub cluster: u128,
    /// The address to listen on and to advertise. With port 0 a server picks a free one.
    pub address: SocketAddr,
}

/// The next action of the TCP front.
#[derive(Debug)]
pub enum Effect {
    /// Write a frame.
    Reply(Frame, Delivery),
    /// Close the connection.
    Close,
    /// Close the connection and append after a delay.
    LateAppend(Duration, LateSend),
}

/// How a frame goes out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// At once.
    Now,
    /// After a delay.
    After(Duration),
    /// When released.
    Hold,
    /// In pieces with pauses.
    Trickle(usize, Duration),
    /// This many bytes, then close.
    Cut(usize),
}

/// The broker's state.
#[derive(Debug)]
pub struct Core {
    pub(super) settings: ServerOptions,
    pub(super) nodes: Nodes,
    pub(super) streams: Slots<Stream>,
    /// By node. A node without an entry follows the cluster.
    pub(super) replicas: BTreeMap<usize, Replica>,
    pub(super) tokens: Slots<(String, u64)>,
    /// By user id. A user without an entry may do everything.
    pub(super) grants: HashMap<u32, Grants>,
    /// The creation time of each user that was added after the start, by name.
    pub(super) user_created_at: HashMap<String, u64>,
    pub(super) commit: u64,
    pub(super) faults: FaultTable,
    pub(super) starting_until: u64,
    /// When the port was last opened again, or 0.
    pub(super) restarted_at: u64,
    pub(super) connections: HashMap<u64, Connection>,
    last_connection: u64,
    /// The sessions of 0.9.
    pub(super) sessions: HashMap<u128, Session>,
    version: ServerVersion,
    pub(super) v0_10: v0_10::State,
    pub(super) v0_8: OldBehaviour,
    /// Requests by operation and code.
    requests: BTreeMap<(u8, u32), u64>,
    pub(super) misnumbered: u64,
    /// A password was checked since the front last took this.
    pub(super) has_hashed: bool,
}

impl Default for ServerOptions {
    fn default() -> ServerOptions {
        ServerOptions {
            users: vec![("iggy".to_owned(), "iggy".to_owned())],
            tokens: Vec::new(),
            version: "0.9.0".to_owned(),
            flavour: Flavour::Release,
            segment_bytes: 1 << 30,
            max_topic_bytes: u64::MAX,
            invalid_batch_status: None,
            discard: false,
            cluster: 0x7469_6465_6761_7465,
            address: (Ipv4Addr::LOCALHOST, 0).into(),
        }
    }
}

pub(super) const REGISTER: u8 = Operation::Register as u8;
pub(super) const NON_REPLICATED: u8 = Operation::NonReplicated as u8;
pub(super) const LOGOUT: u8 = Operation::Logout as u8;
pub(super) const SEND: u8 = Operation::SendMessages as u8;
pub(super) const STORE_OFFSET: u8 = Operation::StoreConsumerOffset as u8;
pub(super) const DELETE_OFFSET: u8 = Operation::DeleteConsumerOffset as u8;
pub(super) const POLL: u32 = codes::POLL_MESSAGES_CODE;
pub(super) const POLL_ON_PRIMARY: u32 = codes::POLL_MESSAGES_ON_PRIMARY_CODE;
pub(super) const PING: u32 = codes::PING_CODE;

impl Core {
    /// An empty broker.
    pub fn new(settings: ServerOptions) -> Core {
        let mut tokens = Slots::default();
        for (number, token) in settings.tokens.iter().enumerate() {
            let name = WireName::new(format!("configured-{number}")).expect("a short name");
            tokens.insert(name, (token.clone(), u64::MAX));
        }
        Core {
            nodes: Nodes::single(settings.address.ip().to_string(), settings.address.port()),
            settings,
            streams: Slots::default(),
            replicas: BTreeMap::new(),
            tokens,
            grants: HashMap::new(),
            user_created_at: HashMap::new(),
            commit: 0,
            faults: FaultTable::default(),
            starting_until: 0,
            restarted_at: 0,
            connections: HashMap::new(),
            last_connection: 0,
            sessions: HashMap::new(),
            version: ServerVersion::default(),
            v0_10: v0_10::State::default(),
            v0_8: OldBehaviour::default(),
            requests: BTreeMap::new(),
            misnumbered: 0,
            has_hashed: false,
        }
    }

    /// Speaks the protocol of this release from now on. Every session ends; the data stays.
    pub fn set_server_version(&mut self, version: ServerVersion) {
        if version == self.version {
            return;
        }
        self.evict_all(EvictionReason::NoSession);
        self.expire_sessions();
        if self.settings.version == self.version.release() {
            self.settings.version = version.release();
        }
        self.version = version;
        let revision = self.next_revision();
        self.topics_mut().for_each(|topic| topic.incarnate(revision));
    }

    /// Commits a change to the catalogue that no request made. Only 0.10 shows revisions.
    pub(super) fn next_revision(&mut self) -> u64 {
        self.commit += u64::from(self.speaks_0_10());
        if self.speaks_0_10() { self.commit } else { 0 }
    }

    /// The release whose protocol the broker speaks.
    pub fn server_version(&self) -> ServerVersion {
        self.version
    }

    pub(super) fn speaks_0_10(&self) -> bool {
        self.version == ServerVersion::V0_10
    }

    /// How many requests with this command code arrived, refused ones included. Sends are 101,
    /// logouts 39 and logins of either form 40.
    pub fn requests(&self, code: u32) -> u64 {
        let operation = match code {
            codes::LOGIN_REGISTER_CODE => Some(Operation::Register),
            codes::LOGOUT_USER_CODE => Some(Operation::Logout),
            _ => lookup_command(code).and_then(|command| command.operation),
        };
        let key = operation.map_or((NON_REPLICATED, code), |operation| (operation as u8, 0));
        self.requests.get(&key).copied().unwrap_or(0)
    }

    /// Appended batches whose offset deltas do not count from 0. A server accepts them too, and
    /// they damage its log, so a test should require that there are none.
    pub fn misnumbered_batches(&self) -> u64 {
        self.misnumbered
    }

    /// A peer connected to the first node; the answer is its transport id.
    pub fn connect(&mut self, peer: String) -> u64 {
        self.connect_to(0, peer)
    }

    /// A peer connected to this node.
    pub fn connect_to(&mut self, node: usize, peer: String) -> u64 {
        self.last_connection += 1;
        self.connections
            .insert(self.last_connection, Connection { node, peer, bound: None, parent: None });
        self.last_connection
    }

    /// The nodes of the cluster this broker plays.
    pub fn nodes(&mut self) -> &mut Nodes {
        &mut self.nodes
    }

    /// The node a connection is to.
    pub(super) fn node_of(&self, connection: u64) -> usize {
        self.connections.get(&connection).map_or(0, |connection| connection.node)
    }

    /// The connection is gone. On 0.9 its session and its group memberships end.
    pub fn disconnect(&mut self, connection: u64) {
        self.unbind(connection);
        self.connections.remove(&connection);
    }

    /// Handles one request and returns its effects.
    pub fn handle(&mut self, connection: u64, inbound: Inbound, now: u64) -> Vec<Effect> {
        match self.nodes.count() {
            1 => self.handle_request(connection, inbound, now),
            _ => self.handle_at_node(connection, inbound, now),
        }
    }

    pub(super) fn handle_request(
        &mut self,
        connection: u64,
        mut inbound: Inbound,
        now: u64,
    ) -> Vec<Effect> {
        let head = inbound.head;
        let is_0_10 = self.speaks_0_10();
        let context = if is_0_10 { inbound.context } else { Context::default() };
        let call = Call { connection, head, context, now };
        let code = if head.operation == NON_REPLICATED { head.code } else { 0 };
        *self.requests.entry((head.operation, code.min(LAST_COUNTED_CODE))).or_default() += 1;
        let refusal = if is_0_10 { self.gate_0_10(&call) } else { self.gate(&call, &inbound) };
        if let Some(answer) = refusal {
            let mut frame = self.frame(&call, answer);
            frame.iter_mut().for_each(|frame| frame.answers_send = inbound.is_send());
            return frame.map(|frame| Effect::Reply(frame, Delivery::Now)).into_iter().collect();
        }
        let op = inbound.op();
        let target = match &inbound.action {
            Action::Send(send) => self.route_send(send),
            Action::Poll(Some(poll)) => self.route_poll(poll),
            _ => Err(INVALID_COMMAND),
        };
        if let Ok(target) = target {
            self.count_arrival(op, target);
        }
        let subject = match &mut inbound.action {
            Action::Read(Some(read)) if is_0_10 => self.route_read(&call, read),
            _ => target.ok(),
        };
        let place = self.place_for_faults(subject);
        self.act(&call, inbound.action, target, &call.subject(op, place.as_ref()))
    }

    /// The faults to come and the faults applied.
    pub fn faults(&mut self) -> &mut FaultTable {
        &mut self.faults
    }

    /// The log of a partition, for whoever plays retention, a lost tail or a reset.
    pub fn log(&mut self, stream: &str, topic: &str, partition: u32) -> Option<&mut Log> {
        let target = self.target(stream, topic, partition)?;
        self.v0_10.wake(target);
        Some(&mut self.partition_mut(target)?.log)
    }

    /// Sets the `message_expiry` that a topic reports, in microseconds. It removes nothing.
    pub fn set_message_expiry(&mut self, stream: &str, topic: &str, micros: u64) {
        let stream = self.streams.named_mut(stream);
        if let Some(topic) = stream.and_then(|stream| stream.topics.named_mut(topic)) {
            topic.options.set_message_expiry(micros);
        }
    }

    /// Removes a topic; false when there is none.
    pub fn forget_topic(&mut self, stream: &str, topic: &str) -> bool {
        self.take_topic(stream, topic).is_some()
    }

    /// Takes a topic out, for [`Core::put_topic`].
    pub fn take_topic(&mut self, stream: &str, topic: &str) -> Option<Topic> {
        self.v0_10.wake_all();
        let topics = &mut self.streams.named_mut(stream)?.topics;
        let taken = topics.remove(topics.id_of(topic)?);
        self.drop_stale_grants();
        taken
    }

    /// Puts a topic back as it was; false when there is no such stream.
    pub fn put_topic(&mut self, stream: &str, topic: &str, mut content: Topic) -> bool {
        content.incarnate(self.next_revision());
        let stream = self.streams.named_mut(stream);
        let (Some(stream), Ok(name)) = (stream, WireName::new(topic)) else { return false };
        stream.topics.insert(name, content).is_some()
    }

    /// Until then polls find every partition empty, as those of a starting server do.
    pub fn starting_until(&mut self, until: u64) {
        self.starting_until = until;
        self.v0_10.wake_all();
    }

    /// Ends every session with an eviction, as a server does on its own account.
    pub fn evict_all(&mut self, reason: EvictionReason) -> Vec<(u64, Frame)> {
        let mut connections: Vec<_> = self.connections.keys().copied().collect();
        connections.sort_unstable();
        let evict = |connection| {
            let client = self.bound(connection)?.client;
            self.evict(connection, reason);
            Some((connection, self.eviction(client, reason)))
        };
        connections.into_iter().filter_map(evict).collect()
    }

    /// The request stage, the work, and what the later stages make of it.
    fn act(
        &mut self,
        call: &Call,
        mut action: Action,
        target: Result<Target, u32>,
        subject: &Subject<'_>,
    ) -> Vec<Effect> {
        if let Some(refusal) = self.unauthorized(call, &action, target.ok()) {
            return self.deliver(call, refusal, subject);
        }
        if let Some(answer) = self.uncommitted_write(call, target.ok()) {
            return self.deliver(call, answer, subject);
        }
        let mut rejected = None;
        match self.faults.take(Stage::Request, subject, |_| true) {
            Some(Fault::DropRequest) => return Vec::new(),
            Some(Fault::Reject { code, applied }) => {
                rejected = Some(code);
                if !applied {
                    let answer = self.committed_refusal(call, code);
                    let answer =
                        answer.unwrap_or_else(|| self.rejection(call.head.operation, code));
                    return self.deliver(call, answer, subject);
                }
            }
            Some(Fault::Evict(reason)) => {
                let frame = self.frame(call, Answer::Evict(reason));
                self.evict(call.connection, reason);
                return frame.map(|f| Effect::Reply(f, Delivery::Now)).into_iter().collect();
            }
            Some(Fault::LateAppend { after }) => {
                let late = target.ok().and_then(|target| self.late(call, action, target));
                let late = late.map(|late| Effect::LateAppend(after, late));
                return vec![late.unwrap_or(Effect::Close)];
            }
            Some(Fault::WrongRange { from }) => {
                if let Action::Poll(Some(poll)) = &mut action
                    && poll.strategy.kind == WirePollingStrategy::offset(from).kind
                {
                    poll.strategy = WirePollingStrategy::offset(from);
                } else if let Action::Read(Some(read)) = &mut action {
                    read.parts.iter_mut().for_each(|part| part.redirect(from));
                }
            }
            _ => {}
        }
        let answer = match action {
            Action::Send(send) => self.send(call, *send, target).unwrap_or_else(Answer::Denied),
            Action::Poll(poll) => self.poll(call, poll, target).unwrap_or_else(local_status),
            Action::Read(read) => {
                // A rejected read has its one reply, so it must not be parked as well.
                let wait = |read: &Read| if rejected.is_some() { 0 } else { read.wait };
                let read = read.filter(|_| self.speaks_0_10());
                let read = read.map(|read| Read { wait: wait(&read), ..*read });
                self.read(call, read).unwrap_or_else(local_status)
            }
            Action::Other(body) if self.speaks_0_10() => self.other_0_10(call, &body),
            Action::Other(body) => self.other(call, &body),
        };
        let answer = rejected.map_or(answer, |code| self.rejection(call.head.operation, code));
        self.deliver(call, answer, subject)
    }

    /// The result and delivery stages of a request that was answered after its arrival.
    pub(super) fn deliver_later(
        &mut self,
        call: &Call,
        op: Op,
        target: Option<Target>,
        answer: Answer,
        effects: &mut Vec<(u64, Effect)>,
    ) {
        if self.connections.contains_key(&call.connection) {
            let place = self.place_for_faults(target);
            let delivered = self.deliver(call, answer, &call.subject(op, place.as_ref()));
            effects.extend(delivered.into_iter().map(|effect| (call.connection, effect)));
        }
    }

    /// Only faults need the names.
    fn place_for_faults(&self, target: Option<Target>) -> Option<(String, String, u32)> {
        self.place(target.filter(|_| !self.faults.is_empty())?)
    }

    /// The result and delivery stages.
    fn deliver(&mut self, call: &Call, answer: Answer, subject: &Subject<'_>) -> Vec<Effect> {
        let Some(mut frame) = self.frame(call, answer) else { return Vec::new() };
        frame.answers_send = subject.op == Op::Send;
        let odd_read = call.head.operation == NON_REPLICATED && call.head.request % 2 == 1;
        let reordered = odd_read && self.speaks_0_10() && self.v0_10.reorders_reads();
        let usual = if reordered { Delivery::After(REORDER_DELAY) } else { Delivery::Now };
        if self.faults.is_empty() {
            return vec![Effect::Reply(frame, usual)];
        }
        let mut effects = Vec::new();
        let fits = |fault: &Fault| match *fault {
            Fault::CorruptRecord { .. } | Fault::CorruptChecksum => {
                corrupt_reply(&frame, fault).is_some()
            }
            Fault::EmptyConfirmation => frame.is_ok(),
            _ => true,
        };
        match self.faults.take(Stage::Result, subject, fits) {
            Some(Fault::EmptyConfirmation) => {
                let empty = Answer::Partition { op: 0, commit: 0, status: 0, body: Vec::new() };
                frame.pieces = self.frame(call, empty).unwrap_or_default().pieces;
            }
            Some(fault @ (Fault::CorruptRecord { .. } | Fault::CorruptChecksum)) => {
                frame = corrupt_reply(&frame, &fault).unwrap_or(frame);
            }
            Some(Fault::StrayReply) => {
                effects.push(Effect::Reply(self.stray(call, &frame), Delivery::Now));
            }
            _ => {}
        }
        let delivery = match self.faults.take(Stage::Delivery, subject, |_| true) {
            Some(Fault::DropReply) => return effects,
            Some(Fault::HoldReply) => Delivery::Hold,
            Some(Fault::Slow(delay)) => Delivery::After(delay),
            Some(Fault::SlowReply { piece, every }) => Delivery::Trickle(piece.max(1), every),
            Some(Fault::CutMidFrame { after }) => Delivery::Cut(after),
            _ => usual,
        };
        effects.push(Effect::Reply(frame, delivery));
        effects
    }

    /// Refusals that precede any lookup. `None` lets the request through.
    fn gate(&self, call: &Call, inbound: &Inbound) -> Option<Answer> {
        let head = &call.head;
        let known = Operation::is_known_code(head.operation) && head.operation != 0;
        if head.client == 0 || !known || (head.request == 0 && head.operation != REGISTER) {
            return Some(Answer::Silence);
        }
        if (Operation::INTERNAL_START..Operation::METADATA_START).contains(&head.operation) {
            return Some(Answer::Evict(EvictionReason::InvalidRequestOperation));
        }
        let local = head.operation == NON_REPLICATED;
        if head.operation == REGISTER || (local && head.code == PING) {
            return None;
        }
        match self.bound(call.connection) {
            None if local => Some(Answer::Denied(UNAUTHENTICATED)),
            None if head.session == 0 => Some(Answer::Silence),
            None => Some(Answer::Evict(EvictionReason::NoSession)),
            Some(_) if !local && head.session == 0 => Some(Answer::Silence),
            Some(_) if !inbound.stamp_matches => Some(Answer::Denied(INVALID_FORMAT)),
            Some(_) => None,
        }
    }

    fn other(&mut self, call: &Call, body: &[u8]) -> Answer {
        match call.head.operation {
            REGISTER => self.login(call, body),
            LOGOUT => self.logout(call),
            NON_REPLICATED => self.query(call, body),
            STORE_OFFSET => self.store_offset(call, body).unwrap_or_else(Answer::Denied),
            DELETE_OFFSET => self.delete_offset(call, body).unwrap_or_else(Answer::Denied),
            _ => self.metadata_in_session(call, body),
        }
    }
}
