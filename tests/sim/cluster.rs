//! Iggy clusters: the loopback broker's core with its named faults, on virtual time.

use std::sync::Arc;

use crate::iggy_wire::session::{Credentials, Session};
use crate::iggy_wire::{MessageView, Relay, Reply, Request, Verify, record};
use crate::loopback::LateSend;
use crate::loopback::core::{Core, Delivery, Effect, Inbound, Settings};
use crate::loopback::frame::RequestHead;
use crate::loopback::log::{Log, VerifiedBatch};

/// Inside a cluster.
#[derive(Debug)]
pub enum Due {
    /// A send of a connection that is gone is appended now.
    Late { cluster: usize, late: LateSend },
}

impl Due {
    pub fn is_at(&self, place: usize) -> bool {
        let Due::Late { cluster, .. } = self;
        *cluster == place
    }
}

pub struct Node {
    /// `host:port`, as configured or advertised.
    pub address: Arc<str>,
    pub up: bool,
}

pub struct Cluster {
    /// Key in `[clusters]`.
    pub key: Arc<str>,
    pub core: Core,
    pub nodes: Vec<Node>,
    /// Whether the cluster accepts connections without answering.
    pub mute: bool,
    /// From a request to its reply, milliseconds.
    pub latency: u64,
    /// Whether the nodes report the leader of a partition.
    pub routes: bool,
    /// A send of several messages in more bytes than this ends its connection.
    pub send_limit: usize,
}

/// A message as a reader finds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub offset: u64,
    pub id: u128,
    pub origin_timestamp: u64,
    pub payload: Vec<u8>,
    pub headers: Vec<u8>,
}

impl Cluster {
    /// With as many nodes as addresses; the first one leads.
    pub fn new(key: &str, addresses: &[&str]) -> Cluster {
        let mut core = Core::new(Settings::default());
        for (number, address) in addresses.iter().enumerate() {
            let (host, port) = address.rsplit_once(':').expect("host:port");
            let port = port.parse().expect("a port");
            match number {
                0 => core.nodes().advertise(0, host, port),
                _ => drop(core.nodes().add(host, port)),
            }
        }
        let node = |address: &&str| Node { address: (*address).into(), up: true };
        let nodes = addresses.iter().map(node).collect();
        Cluster {
            key: key.into(),
            core,
            nodes,
            mute: false,
            latency: 1,
            routes: false,
            send_limit: usize::MAX,
        }
    }

    /// Appends directly, as the application's producer would.
    pub fn append(
        &mut self,
        (stream, topic): (&str, &str),
        partition: u32,
        batch: &Relay,
        now: u64,
    ) {
        let buffer = batch.stored(partition, 0, 0).to_vec();
        let batch = VerifiedBatch::check(buffer, 0).expect("a sound batch");
        let log = self.core.log(stream, topic, partition).expect("a partition");
        log.append(batch, partition, now, 1 << 30);
    }

    pub fn log(&mut self, (stream, topic): (&str, &str), partition: u32) -> Option<&mut Log> {
        self.core.log(stream, topic, partition)
    }

    /// Reads every message of a partition directly.
    pub fn read(&mut self, topic: (&str, &str), partition: u32) -> Vec<Found> {
        let Some(log) = self.log(topic, partition) else { return Vec::new() };
        let records = log.read(0, u32::MAX).pieces.concat().into();
        let found = |message: MessageView<'_>| Found {
            offset: message.offset,
            id: message.id,
            origin_timestamp: message.origin_timestamp,
            payload: message.payload.to_vec(),
            headers: message.user_headers.to_vec(),
        };
        let records = record::scan(&records, Verify::Full).expect("sound records");
        records.iter().flat_map(|record| record.messages().map(found).collect::<Vec<_>>()).collect()
    }

    /// Ids and payloads from this offset on; gives the next one.
    pub fn read_from(
        &mut self,
        topic: (&str, &str),
        partition: u32,
        from: u64,
        mut take: impl FnMut(u128, &[u8]),
    ) -> u64 {
        let Some(log) = self.log(topic, partition).filter(|log| log.next() > from) else {
            return from;
        };
        let (next, records) = (log.next(), log.read(from, u32::MAX).pieces.concat().into());
        for record in record::scan(&records, Verify::FramingOnly).expect("sound records") {
            let messages = record.messages().filter(|message| message.offset >= from);
            messages.for_each(|message| take(message.id, message.payload));
        }
        next
    }

    /// Requests of an administrator, on a connection of their own, answered at once.
    pub fn administer(&mut self, now: u64, requests: &[Request]) -> Vec<Result<Reply, u32>> {
        let faults = std::mem::take(self.core.faults());
        let node = self.core.nodes().primary().unwrap_or(0);
        let transport = self.core.connect_to(node, "administrator".into());
        let mut session = Session::new(77 << 70, 77, credentials());
        let login = session.login().expect("a login");
        self.exchange(transport, &mut session, &login, now);
        let mut answers = Vec::new();
        for request in requests {
            let (_, outgoing) = session.request(request).expect("a request");
            answers.push(self.exchange(transport, &mut session, &outgoing, now));
        }
        self.core.disconnect(transport);
        *self.core.faults() = faults;
        answers.into_iter().map(|answer| answer.expect("an answer")).collect()
    }

    fn exchange(
        &mut self,
        transport: u64,
        session: &mut Session,
        outgoing: &crate::iggy_wire::session::Outgoing,
        now: u64,
    ) -> Option<Result<Reply, u32>> {
        use crate::iggy_wire::session::Delivery as Means;
        let effects = self.core.handle(transport, inbound(outgoing), now);
        let Some(Effect::Reply(frame, Delivery::Now)) = effects.into_iter().next() else {
            panic!("an administrator meets a fault");
        };
        let bytes = frame.to_vec();
        let header: [u8; 256] = bytes[..256].try_into().expect("a header");
        let incoming = session.on_header(&header).expect("a header");
        match session.on_reply(&incoming, bytes[256..].to_vec().into()).expect("a reply") {
            Means::Reply { result, .. } => Some(result.map_err(|error| error.code)),
            _ => None,
        }
    }
}

pub fn credentials() -> Credentials {
    Credentials::Password { username: "iggy".into(), password: "iggy".into() }
}

/// A request as the broker's front would hand it in.
pub fn inbound(outgoing: &crate::iggy_wire::session::Outgoing) -> Inbound {
    let mut parts = outgoing.parts();
    let first = parts.next().expect("a header");
    let header: [u8; 256] = first[..256].try_into().expect("a header");
    let mut body = first[256..].to_vec();
    parts.for_each(|part| body.extend_from_slice(part));
    Inbound::decode(RequestHead::read(&header), body)
}
