//! The simulated daemon's connections to Iggy. They run the product's own [`Client`], and pass its
//! frames to the built-in broker through the agenda instead of sockets. Like a server, a socket
//! keeps a frame until its last byte arrives, and drops it when it ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::config::ClusterPlan;
use crate::iggy_client::client::{
    BodyAction, Client, ClientOptions, ClientOutput, MAX_SKIPPED_REPLY_BYTES, SessionCache,
    SocketId, parse_handshake_header,
};
use crate::iggy_client::event::{ConnId, Failure, Ticket};
use crate::iggy_client::wait::{ConnEvent, WaitCommand};
use crate::iggy_wire::dialect::Dialect;
use crate::iggy_wire::frame::{HeaderBytes, OP_SEND};
use crate::iggy_wire::session::Outgoing;
use crate::iggy_wire::{Reply, Request, SendTo};
use crate::loopback::core::{Delivery as How, Effect};
use crate::loopback::frame::Frame;
use crate::net::error::{ConnFailure, Place};
use crate::shard::event::Input;
use crate::sim::agenda::{Due as Agendum, Owner};
use crate::sim::cluster::{self, Cluster, inbound};
use crate::sim::scenario::EAST;
use crate::sim::sightings::Tap;
use crate::sim::world::World;
use crate::time::Millis;

/// On a connection, by its number.
#[derive(Debug)]
pub enum Due {
    Frame {
        link: u64,
        socket: SocketId,
        frame: Frame,
        /// The watched log from which it was answered.
        log: Option<usize>,
    },
    /// The client's timeout may be due.
    Timer { link: u64 },
    /// A socket that is not open by now never will be.
    Dial { link: u64, socket: SocketId, address: Arc<str>, why: &'static str },
}

struct Sending {
    /// Stream, topic and partition, unless the server picks it.
    to: Option<(Arc<str>, Arc<str>, u32)>,
    /// What the send refers to, and a copy of it: the buffer is not to change meanwhile (I3).
    parts: Vec<Bytes>,
    copy: Vec<u8>,
}

/// How many sends were staged, and how many of them were completed.
#[derive(Clone, Copy, Debug, Default)]
pub struct StagedSends {
    pub staged: u64,
    pub completed: u64,
}

/// The send that a shard stages on a connection.
#[derive(Default)]
enum Staged {
    #[default]
    None,
    Announced,
    Send(Ticket, Box<Request>),
}

struct Socket {
    node: usize,
    address: Arc<str>,
    transport: u64,
    /// Its handshake was accepted.
    is_open: bool,
    /// The start of a frame whose rest has not been written.
    half_sent: Option<Outgoing>,
}

struct Link {
    number: u64,
    owner: Owner,
    conn: ConnId,
    cluster: usize,
    plan: Arc<ClusterPlan>,
    client: Client,
    /// `None` while a dial is about to be refused.
    sockets: BTreeMap<SocketId, Option<Socket>>,
    /// The complete sends that have no answer yet.
    sends: BTreeMap<Ticket, Sending>,
    staged: Staged,
    /// The earliest [`Due::Timer`] on the agenda.
    timer_at: Option<Millis>,
    tap: Tap,
}

/// Every connection of one process.
#[derive(Default)]
pub struct Wires {
    links: BTreeMap<u64, Link>,
    session_caches: Vec<((Owner, usize), SessionCache)>,
    last: u64,
    /// By cluster, the nodes that are dialled before the configured ones.
    pub dial_orders: BTreeMap<usize, Vec<Arc<str>>>,
}

impl Wires {
    /// Some connection leads there.
    pub fn reach(&self, cluster: usize) -> bool {
        self.links.values().any(|link| link.cluster == cluster && link.connected().count() > 0)
    }

    /// Dials; the answer is an event.
    pub fn connect(
        &mut self,
        world: &mut World,
        (owner, conn): (Owner, ConnId),
        (cluster, plan): (usize, &ClusterPlan),
        wanted: Option<&str>,
    ) {
        let known = self.session_caches.iter().find(|(of, _)| *of == (owner, cluster));
        let session_cache =
            known.map(|(_, session_cache)| session_cache.clone()).unwrap_or_else(|| {
                self.session_caches.push(((owner, cluster), SessionCache::default()));
                self.session_caches[self.session_caches.len() - 1].1.clone()
            });
        let addresses = self.addresses_to_dial(cluster, plan);
        let plan = Arc::new(ClusterPlan { addresses, ..plan.clone() });
        let mut rng = world.rng.fork();
        let entropy = Box::new(move |bytes: &mut [u8]| rng.fill(bytes));
        let node = wanted.map(Arc::from);
        let client = Client::new(ClientOptions {
            conn,
            cluster: plan.clone(),
            node,
            session_cache,
            entropy,
        });
        self.last += 1;
        let number = self.last;
        let (sockets, sends, staged, timer_at, tap) = Default::default();
        let link = Link {
            number,
            owner,
            conn,
            cluster,
            plan,
            client,
            sockets,
            sends,
            staged,
            timer_at,
            tap,
        };
        self.links.insert(number, link);
        self.drive(world, number, |_, _| ());
    }

    fn addresses_to_dial(&self, cluster: usize, plan: &ClusterPlan) -> Vec<String> {
        let known = self.dial_orders.get(&cluster).into_iter().flatten();
        let known: Vec<String> = known.map(ToString::to_string).collect();
        let others = plan.addresses.iter().filter(|address| !known.contains(address));
        known.iter().chain(others).cloned().collect()
    }

    /// Closes a connection at the daemon's command.
    pub fn close(&mut self, world: &mut World, owner: Owner, conn: ConnId) {
        if let Some(number) = self.find(owner, conn) {
            self.drive(world, number, |link, world| link.client.close(now(world)));
        }
    }

    /// Sends a request; the answer is an event.
    pub fn request(
        &mut self,
        world: &mut World,
        (owner, conn): (Owner, ConnId),
        (ticket, request): (Ticket, &Request),
        limit: u32,
        timeout: Duration,
    ) {
        let Some(number) = self.find(owner, conn) else {
            let lost = Input::replied(ticket, Err(Failure::Lost));
            return world.agenda.later(0, Agendum::News(owner, lost));
        };
        if self.is_staging(owner, conn) {
            world.staged_sends.staged += 1;
            let link = self.links.get_mut(&number).expect("it was found");
            link.staged = Staged::Send(ticket, Box::new(request.clone()));
        } else {
            self.record_send(world, number, ticket, request);
        }
        self.drive(world, number, |link, world| {
            link.client.send_call(now(world), ticket, request.clone(), limit, timeout);
        });
    }

    /// Records a send that a server can now execute.
    fn record_send(&mut self, world: &World, number: u64, ticket: Ticket, request: &Request) {
        let sending = Sending::of(request);
        let to = sending.as_ref().map(|sending| &sending.to);
        if let Some(to) = to.filter(|to| to.is_some() && !world.has_balanced_mirror) {
            let mut others = self.links.values().flat_map(|link| link.sends.values());
            assert!(others.all(|other| other.to != *to), "I2: two sends to {to:?} at once");
        }
        let link = self.links.get_mut(&number).expect("a connection");
        link.sends.extend(sending.map(|sending| (ticket, sending)));
    }

    pub fn stage_next_send(&mut self, world: &mut World, owner: Owner, conn: ConnId) {
        if let Some(number) = self.find(owner, conn) {
            self.drive(world, number, |link, world| {
                link.staged = Staged::Announced;
                link.client.stage_next_send(now(world));
            });
        }
    }

    /// Whether the next request on this connection is a staged send.
    pub fn is_staging(&self, owner: Owner, conn: ConnId) -> bool {
        let link = self.find(owner, conn).map(|number| &self.links[&number]);
        link.is_some_and(|link| matches!(link.staged, Staged::Announced))
    }

    pub fn staged_send(&self, owner: Owner, conn: ConnId) -> Option<&Request> {
        match &self.links[&self.find(owner, conn)?].staged {
            Staged::Send(_, request) => Some(request),
            Staged::None | Staged::Announced => None,
        }
    }

    pub fn complete_send(&mut self, world: &mut World, owner: Owner, conn: ConnId) {
        let Some(number) = self.find(owner, conn) else { return };
        let link = self.links.get_mut(&number).expect("it was found");
        if let Staged::Send(ticket, request) = std::mem::take(&mut link.staged) {
            world.staged_sends.completed += 1;
            self.record_send(world, number, ticket, &request);
        }
        self.drive(world, number, |link, _| link.client.complete_send());
    }

    /// Starts or cancels a wait of a shard.
    pub fn wait(&mut self, world: &mut World, (shard, conn): (u16, ConnId), command: WaitCommand) {
        match (self.find(Owner::Shard(shard), conn), command) {
            (Some(number), command) => {
                self.drive(world, number, |link, world| {
                    link.tap.handle_wait(&world.sightings, &command);
                    link.client.handle_long_poll_command(now(world), command)
                });
            }
            (None, WaitCommand::Start(wait)) => {
                let lost = ConnEvent::Waited(wait.id, Err(Failure::Lost));
                world.agenda.later(0, Agendum::Conn(shard, lost));
            }
            (None, WaitCommand::Cancel(_)) => {}
        }
    }

    pub fn skip_oversize_replies(&mut self, world: &mut World, owner: Owner, conn: ConnId) {
        if let Some(number) = self.find(owner, conn) {
            self.drive(world, number, |link, _| {
                link.client.skip_oversize_replies(MAX_SKIPPED_REPLY_BYTES)
            });
        }
    }

    /// Sends a call. Its answer is an event.
    pub fn ask(
        &mut self,
        world: &mut World,
        (owner, conn): (Owner, ConnId),
        (ticket, call): (Ticket, Request),
        limit: u32,
        timeout: Duration,
    ) {
        let Some(number) = self.find(owner, conn) else {
            let lost = Input::replied(ticket, Err(Failure::Lost));
            return world.agenda.later(0, Agendum::News(owner, lost));
        };
        self.drive(world, number, |link, world| {
            link.tap.handle_request(&world.sightings, ticket, &call);
            link.client.send_call(now(world), ticket, call, limit, timeout);
        });
    }

    /// Takes what a cluster does on its transports without a request. A mute one loses it.
    pub fn deliver(&mut self, world: &mut World, cluster: usize, effects: Vec<(u64, Effect)>) {
        for (transport, effect) in effects {
            let mut links = self.links.values().filter(|link| link.cluster == cluster);
            let found = links.find_map(|link| {
                let (socket, _) = link.connected().find(|(_, it)| it.transport == transport)?;
                Some((link.number, socket))
            });
            if let Some((number, socket)) = found.filter(|_| !world.clusters[cluster].mute) {
                self.drive(world, number, |link, world| link.apply(world, socket, vec![effect]));
            }
        }
    }

    pub fn happen(&mut self, world: &mut World, due: Due) {
        match due {
            Due::Frame { link, socket, frame, log } => self.drive(world, link, |link, world| {
                link.tap.log = log;
                link.arrive(world, socket, &frame);
            }),
            Due::Timer { link } => self.drive(world, link, |link, world| {
                if link.timer_at.take_if(|at| *at <= now(world)).is_some() {
                    link.client.handle_timeout(now(world));
                }
            }),
            Due::Dial { link, socket, address, why } => self.drive(world, link, |link, world| {
                if !matches!(link.sockets.get(&socket), Some(Some(Socket { is_open: true, .. }))) {
                    let address = address.to_string();
                    let why = why.to_owned();
                    link.end(world, socket, ConnFailure::Dial { address, why });
                }
            }),
        }
    }

    /// Whether this is a deadline of a connection that has ended. The driver drops those with it.
    pub fn has_outlived(&self, due: &Agendum) -> bool {
        matches!(due, Agendum::Wire(Due::Timer { link } | Due::Dial { link, .. })
            if !self.links.contains_key(link))
    }

    /// Cuts every socket that leads to this cluster, or to this node of it.
    pub fn cut(&mut self, world: &mut World, cluster: usize, node: Option<usize>) {
        let mut lost = Vec::new();
        for link in self.links.values().filter(|link| link.cluster == cluster) {
            let there = link.connected().filter(|(_, it)| node.is_none_or(|node| it.node == node));
            lost.extend(there.map(|(socket, _)| (link.number, socket)));
        }
        for (number, socket) in lost {
            let cause = ConnFailure::Lost("cut".into());
            self.drive(world, number, |link, world| link.end(world, socket, cause));
        }
    }

    /// The process is gone: its sockets are reset.
    pub fn die(&mut self, world: &mut World) {
        for link in std::mem::take(&mut self.links).into_values() {
            let core = &mut world.clusters[link.cluster].core;
            link.connected().for_each(|(_, socket)| core.disconnect(socket.transport));
        }
    }

    /// Whether a send on this connection reaches a node that takes it.
    pub fn leads(&self, world: &mut World, owner: Owner, conn: ConnId) -> bool {
        self.find(owner, conn).map(|number| &self.links[&number]).is_some_and(|link| {
            let primary = world.clusters[link.cluster].core.nodes().primary();
            link.client.dialect() == Dialect::V010
                || link.connected().any(|(_, socket)| Some(socket.node) == primary)
        })
    }

    /// Whether this connection has a socket to a node that does not follow its cluster.
    pub fn reaches_failed_node(&self, world: &World, owner: Owner, conn: ConnId) -> bool {
        self.find(owner, conn).map(|number| &self.links[&number]).is_some_and(|link| {
            let failed = world.clusters[link.cluster].failed_nodes();
            link.connected().any(|(_, socket)| failed.contains(&socket.node))
        })
    }

    fn find(&self, owner: Owner, conn: ConnId) -> Option<u64> {
        let is_it = |link: &&Link| link.owner == owner && link.conn == conn;
        self.links.values().find(is_it).map(|link| link.number)
    }

    /// Acts on a connection that has not ended, and performs what its client asks for.
    fn drive(&mut self, world: &mut World, number: u64, act: impl FnOnce(&mut Link, &mut World)) {
        let Some(link) = self.links.get_mut(&number) else { return };
        act(link, world);
        while let Some(output) = link.client.poll_output() {
            link.perform(world, output);
        }
        let due = link.client.poll_timeout();
        if let Some(at) = due.filter(|at| link.timer_at.is_none_or(|set| *at < set)) {
            link.timer_at = Some(at);
            world.agenda.later(millis(at - now(world)), Agendum::Wire(Due::Timer { link: number }));
        }
        if link.client.has_ended() {
            self.links.remove(&number);
        }
    }
}

impl Link {
    fn connected(&self) -> impl Iterator<Item = (SocketId, &Socket)> {
        self.sockets.iter().filter_map(|(id, socket)| Some((*id, socket.as_ref()?)))
    }

    fn perform(&mut self, world: &mut World, output: ClientOutput) {
        match output {
            ClientOutput::Open { socket, address } => self.open(world, socket, address),
            ClientOutput::Write { socket, number, frame } => {
                self.client.handle_written(now(world), socket, number, true);
                if let Some(frame) = self.assemble(socket, frame) {
                    self.submit(world, socket, &frame);
                }
            }
            ClientOutput::Reset { socket } => self.end(world, socket, ConnFailure::Closed),
            ClientOutput::Event(event) => {
                let event = Input::from(event);
                if let Input::Replied { result: Ok(Reply::Sent { .. }), .. } = &event
                    && world.clusters[self.cluster].has_narrow_windows
                {
                    self.perform(world, ClientOutput::ConnEvent(ConnEvent::WindowLimit(self.conn)));
                }
                if let Input::Replied { ticket, result, .. } = &event {
                    let now = world.agenda.wall();
                    self.tap.handle_reply(&mut world.sightings, now, *ticket, result.as_ref().ok());
                    self.sends.remove(ticket).inspect(Sending::assert_unchanged);
                }
                world.agenda.later(0, Agendum::News(self.owner, event));
            }
            ClientOutput::ConnEvent(event) => {
                if let ConnEvent::Waited(id, result) = &event {
                    self.tap.handle_waited(&mut world.sightings, world.agenda.wall(), *id, result);
                }
                if let Owner::Shard(shard) = self.owner {
                    world.agenda.later(0, Agendum::Conn(shard, event));
                }
            }
            ClientOutput::Stray { .. } | ClientOutput::NodeUnreachable(_) => {}
        }
    }

    fn open(&mut self, world: &mut World, id: SocketId, address: Arc<str>) {
        let target = &mut world.clusters[self.cluster];
        let node = target.nodes.iter().position(|node| node.up && node.address == address);
        let socket = node.map(|node| {
            let transport = target.core.connect_to(node, String::new());
            Socket { node, address: address.clone(), transport, is_open: false, half_sent: None }
        });
        self.sockets.insert(id, socket);
        let (after, why) =
            node.map_or((1, "refused"), |_| (millis(self.plan.connect_timeout), "no login"));
        let dial = Due::Dial { link: self.number, socket: id, address, why };
        world.agenda.later(after, Agendum::Wire(dial));
        if node.is_some() {
            match self.client.encode_handshake(id, &self.plan.credentials) {
                Ok(login) => self.submit(world, id, &login),
                Err(cause) => self.end(world, id, cause),
            }
        }
    }

    /// Adds written bytes to what the socket has received, and returns the frame once it is whole.
    fn assemble(&mut self, socket: SocketId, bytes: Outgoing) -> Option<Outgoing> {
        let half_sent = &mut self.sockets.get_mut(&socket)?.as_mut()?.half_sent;
        let frame = match half_sent.take() {
            Some(mut start) => {
                start.more.extend(bytes.parts().cloned());
                start
            }
            None => bytes,
        };
        let size = u32::from_le_bytes(*frame.head[48..].first_chunk().expect("a header")) as usize;
        if frame.len() < size {
            *half_sent = Some(frame);
            return None;
        }
        assert_eq!(frame.len(), size, "other bytes have followed a half-sent frame");
        assert!(!matches!(self.staged, Staged::Send(..)), "I2: a staged send has arrived whole");
        Some(frame)
    }

    fn submit(&mut self, world: &mut World, socket: SocketId, outgoing: &Outgoing) {
        let Some(Some(Socket { transport, .. })) = self.sockets.get(&socket) else { return };
        let Cluster { mute, send_limit, .. } = world.clusters[self.cluster];
        if exceeds(outgoing, send_limit) {
            return self.end(world, socket, ConnFailure::Lost("frame too large".into()));
        }
        if !mute {
            let frame = inbound(outgoing);
            let effects =
                world.at_core(self.cluster, |core, now| core.handle(*transport, frame, now));
            self.apply(world, socket, effects);
        }
    }

    fn apply(&mut self, world: &mut World, socket: SocketId, effects: Vec<Effect>) {
        let link = self.number;
        let cluster = self.cluster;
        let latency = world.clusters[cluster].latency;
        let log = self.watched_log(world, socket);
        let arrives = |frame| Agendum::Wire(Due::Frame { link, socket, frame, log });
        for effect in effects {
            match effect {
                Effect::Reply(frame, How::Now | How::Trickle(..)) => {
                    world.agenda.later(latency, arrives(frame));
                }
                Effect::Reply(frame, How::After(delay)) => {
                    world.agenda.later(latency + millis(delay), arrives(frame));
                }
                Effect::Reply(_, How::Hold) => {}
                Effect::Reply(_, How::Cut(_)) | Effect::Close => {
                    return self.end(world, socket, ConnFailure::Lost("closed by peer".into()));
                }
                Effect::LateAppend(after, late) => {
                    let late = cluster::Due::Late { cluster, late };
                    world.agenda.later(millis(after), Agendum::Cluster(late));
                    return self.end(world, socket, ConnFailure::Lost("closed by peer".into()));
                }
            }
        }
    }

    /// The watched log that this socket shows, if its replies reach a mirror.
    fn watched_log(&self, world: &World, socket: SocketId) -> Option<usize> {
        let is_mirror = matches!(self.owner, Owner::Shard(_) | Owner::Control(_) | Owner::Link);
        if self.cluster != EAST || !is_mirror {
            return None;
        }
        let node = self.sockets.get(&socket)?.as_ref()?.node;
        world.sightings.log_at(&world.clusters[EAST], node)
    }

    fn arrive(&mut self, world: &mut World, id: SocketId, frame: &Frame) {
        let Some(Some(socket)) = self.sockets.get_mut(&id) else { return };
        let mut head = frame.to_vec();
        // Of its own, as the driver reads it: the pipeline may write into it.
        let body = Bytes::from(head.split_off(256));
        let header: HeaderBytes = head.try_into().expect("a header");
        if socket.is_open {
            let wanted = self.client.handle_header(now(world), id, &header);
            if let BodyAction::Read(read) | BodyAction::Start { read, .. } = wanted {
                let mut body = body;
                body.truncate(read);
                self.client.handle_body(now(world), id, body);
            }
            return;
        }
        let address = socket.address.clone();
        let (header, _) = parse_handshake_header(&address, &header).expect("a header");
        match self.client.handle_handshake(id, header, body) {
            Ok(true) => {
                socket.is_open = true;
                self.client.handle_opened(now(world), id, Place { peer: address.clone(), address });
            }
            Ok(false) => {}
            Err(cause) => self.end(world, id, cause),
        }
    }

    fn end(&mut self, world: &mut World, id: SocketId, cause: ConnFailure) {
        let Some(socket) = self.sockets.remove(&id) else { return };
        if let Some(socket) = socket {
            world.clusters[self.cluster].core.disconnect(socket.transport);
        }
        self.client.handle_closed(now(world), id, cause);
    }
}

fn now(world: &World) -> Millis {
    Millis(world.agenda.now())
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).expect("a short time")
}

/// Whether the frame sends several messages in a record of more than `limit` bytes.
fn exceeds(frame: &Outgoing, limit: usize) -> bool {
    let batch_header = frame.head.last_chunk::<256>().filter(|_| frame.head[176] == OP_SEND);
    batch_header.is_some_and(|header| {
        header[48..52] != 1_u32.to_le_bytes() && frame.len() - frame.head.len() + 256 > limit
    })
}

impl Sending {
    fn of(request: &Request) -> Option<Sending> {
        let Request::Send { stream, topic, to, record } = request else { return None };
        let to = match to {
            SendTo::Partition(partition) => Some((stream.clone(), topic.clone(), *partition)),
            SendTo::Balanced => None,
        };
        let parts: Vec<Bytes> = [record.blob()].into_iter().chain(record.more()).cloned().collect();
        Some(Sending { to, copy: parts.concat(), parts })
    }

    fn assert_unchanged(&self) {
        let mut rest = &self.copy[..];
        let is_same = self.parts.iter().all(|part| {
            let (now, behind) = rest.split_at(part.len());
            rest = behind;
            now == part
        });
        assert!(is_same, "I3: the buffer of a send changed before its answer");
    }
}
