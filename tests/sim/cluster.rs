//! The simulated Iggy clusters. Each runs the built-in broker's logic, with its injectable faults,
//! on virtual time.

use std::sync::Arc;

use bytes::Bytes;

use crate::iggy_wire::decode::outcome;
use crate::iggy_wire::encode::{Credentials, Envelope, Outgoing, encode, encode_login};
use crate::iggy_wire::frame::{HEADER_LEN, ServerHeader};
use crate::iggy_wire::v010::{self, PollLimits, Stamps};
use crate::iggy_wire::{MessageView, Relay, Request, Verify, record};
use crate::loopback::core::{Core, Effect, Inbound, ServerOptions};
use crate::loopback::log::{Log, VerifiedBatch};
use crate::loopback::{LateSend, ServerVersion};

/// Inside a cluster.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are late sends")]
pub enum Due {
    /// A send of a connection that is gone is appended now.
    Late { cluster: usize, late: LateSend },
    /// The held sends are committed.
    Release { cluster: usize },
}

impl Due {
    pub fn is_at(&self, place: usize) -> bool {
        let (Due::Late { cluster, .. } | Due::Release { cluster }) = self;
        *cluster == place
    }
}

pub struct Node {
    /// `host:port`, as configured or advertised.
    pub address: Arc<str>,
    pub up: bool,
    /// Whether it hides its last messages while it is a follower.
    pub lags: bool,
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
    /// Whether the window of its connection limits every send.
    pub has_narrow_windows: bool,
    administrators: u128,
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
        let mut core = Core::new(ServerOptions::default());
        for (number, address) in addresses.iter().enumerate() {
            let (host, port) = address.rsplit_once(':').expect("host:port");
            let port = port.parse().expect("a port");
            match number {
                0 => core.nodes().advertise(0, host, port),
                _ => drop(core.nodes().add(host, port)),
            }
        }
        let node = |address: &&str| Node { address: (*address).into(), up: true, lags: false };
        let nodes = addresses.iter().map(node).collect();
        Cluster {
            key: key.into(),
            core,
            nodes,
            mute: false,
            latency: 1,
            routes: false,
            send_limit: usize::MAX,
            has_narrow_windows: false,
            administrators: 0,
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
        let next = log.next();
        let records = log.read(from, u32::MAX).pieces.concat().into();
        for record in record::scan(&records, Verify::FramingOnly).expect("sound records") {
            let messages = record.messages().filter(|message| message.offset >= from);
            messages.for_each(|message| take(message.id, message.payload));
        }
        next
    }

    /// Requests of an administrator, on a connection of their own, answered at once.
    pub fn administer(&mut self, now: u64, requests: &[Request]) {
        let faults = std::mem::take(self.core.faults());
        let node = self.core.nodes().leader();
        let transport = self.core.connect_to(node, "administrator".into());
        let version = self.core.server_version();
        let mut exchange = |frame: Outgoing| {
            let effects = self.core.handle(transport, inbound(&frame), now);
            let Some(Effect::Reply(frame, _)) = effects.into_iter().next() else {
                panic!("an administrator meets a fault");
            };
            let bytes = Bytes::from(frame.to_vec());
            let header = ServerHeader::of(bytes.first_chunk().expect("a header"));
            let Ok(ServerHeader::Reply(header)) = header else { panic!("{header:?}") };
            outcome(&header, bytes.slice(HEADER_LEN..)).expect("a reply").ok()
        };
        // A session of 0.10 cannot be opened twice.
        self.administrators += 1;
        let mut envelope = Envelope { client: self.administrators << 70, session: 0, number: 0 };
        let stamps = |envelope: Envelope| Stamps { stamp: 1, ..envelope.into() };
        let login = match version {
            ServerVersion::V0_9 => encode_login(&credentials(), envelope.client),
            _ => v010::encode_login(&credentials(), &[7; 32], stamps(envelope)),
        };
        let login = exchange(login.expect("a frame")).expect("a login");
        envelope.session = v010::reply::bound(&login).expect("a session").0;
        for request in requests.iter().chain([&Request::Logout]) {
            envelope.number += 1;
            let (wait, timeout, max_bytes) = Default::default();
            let frame = match version {
                ServerVersion::V0_9 => encode(request, envelope),
                _ => {
                    v010::encode(request, stamps(envelope), PollLimits { wait, timeout, max_bytes })
                }
            };
            exchange(frame.expect("a frame"));
        }
        self.core.disconnect(transport);
        *self.core.faults() = faults;
    }
}

pub fn credentials() -> Credentials {
    Credentials::Password { username: "iggy".into(), password: "iggy".into() }
}

/// A request as the broker's front would hand it in.
pub fn inbound(outgoing: &Outgoing) -> Inbound {
    let mut parts = outgoing.parts();
    let first = parts.next().expect("a header");
    let header: [u8; 256] = first[..256].try_into().expect("a header");
    let mut body = first[256..].to_vec();
    parts.for_each(|part| body.extend_from_slice(part));
    Inbound::read(&header, body)
}
