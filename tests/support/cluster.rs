//! Clusters to test against: a broker in this process, or a real server.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use iggy_binary_protocol::requests::partitions::DeletePartitionsRequest;
use iggy_binary_protocol::requests::segments::DeleteSegmentsRequest;
use iggy_binary_protocol::requests::streams::DeleteStreamRequest;
use iggy_binary_protocol::requests::topics::{DeleteTopicRequest, PurgeTopicRequest};
use iggy_binary_protocol::{WireEncode, WireIdentifier};
use tidegate::batch::TopicName;
use tidegate::iggy_wire::record::{self, build_record};
use tidegate::iggy_wire::{
    PollFrom, Reply, Request, SendTo, ServerError, TopicInfo, TopicOption, Verify,
};
use tidegate::loopback::{Control, Message, Server, ServerOptions, ServerVersion, StoredMessage};

use super::client::{Client, PATIENCE};
use super::{Gateway, Seen, eventually, skipped, when};

const DELETE_STREAM: u8 = 130;
const DELETE_TOPIC: u8 = 134;
const PURGE_TOPIC: u8 = 135;
const DELETE_PARTITIONS: u8 = 137;
const DELETE_SEGMENTS: u8 = 138;
/// Messages of one poll.
const POLL_COUNT: u32 = 1_000;
/// How long a server may take to empty partitions after it said that they are.
const PURGED: Duration = Duration::from_secs(2);
/// Time in which a real server applies what it answered with 57, if it ever does.
const SETTLE: Duration = Duration::from_secs(2);
/// A session that was idle for longer is replaced, because a server ends silent ones.
const SESSION_IDLE: Duration = Duration::from_secs(10);

/// The operations that tests need from a cluster, built-in or real.
pub trait Cluster: Send + Sync {
    /// `host:port`.
    fn address(&self) -> String;
    /// Faults and the inner log; `None` on a real server.
    fn control(&self) -> Option<&Control>;
    /// Creates the topic, and its stream if need be.
    fn create_topic(&self, topic: &TopicName, partitions: u32);
    /// Adds partitions.
    fn add_partitions(&self, topic: &TopicName, add: u32);
    /// Deletes the topic.
    fn delete_topic(&self, topic: &TopicName);
    /// Empties the topic; it stays the same topic.
    fn purge(&self, topic: &TopicName);
    /// Deletes the stream with its topics, if it is there.
    fn delete_stream(&self, stream: &str);
    /// The topic as clients see it.
    fn topic(&self, topic: &TopicName) -> Option<TopicInfo>;
    /// Appends one batch; the first offset comes back.
    fn append(&self, topic: &TopicName, partition: u32, messages: &[Message]) -> u64;
    /// Everything from this offset on.
    fn dump(&self, topic: &TopicName, partition: u32, from: u64) -> Vec<StoredMessage>;
    /// Offset of the next append; 0 as long as there is no such topic.
    fn end(&self, topic: &TopicName, partition: u32) -> u64;

    /// [`Cluster::create_topic`] with options as text.
    fn create_topic_with(&self, topic: &TopicName, partitions: u32, options: &[(&str, &str)]) {
        Real::at(self.address()).create(topic, partitions, options);
    }

    /// Creates a topic that acks only what is on disk, as a routed source requires by default.
    fn create_durable_topic(&self, topic: &TopicName, partitions: u32) {
        let server = Real::at(self.address());
        let reply = server.with_client(|client| client.ask(&Request::DescribeTopicOptions));
        let Ok(Reply::Options(known)) = reply.expect("an answer") else { panic!("no options") };
        if known.iter().any(|option| option.key == "durability") {
            server.create(topic, partitions, &[("durability", "persisted")]);
        } else {
            let substitute = [("messages_required_to_save", "1"), ("enforce_fsync", "true")];
            server.create(topic, partitions, &substitute);
        }
    }

    /// Removes the partition with the highest id.
    fn remove_last_partition(&self, topic: &TopicName) {
        let body = DeletePartitionsRequest {
            stream_id: named(&topic.stream),
            topic_id: named(&topic.topic),
            partitions_count: 1,
        };
        operate(connect(&self.address()), DELETE_PARTITIONS, &body).expect("a topic");
    }

    /// Deletes the sealed segments, as retention does, and waits until `left` messages remain.
    /// A server ignores this for a lone segment that ends at offset 0; see [`Cluster::expire`].
    fn trim(&self, topic: &TopicName, partition_id: u32, left: u64) {
        let stream_id = named(&topic.stream);
        let topic_id = named(&topic.topic);
        let body = DeleteSegmentsRequest { stream_id, topic_id, partition_id, segments_count: 100 };
        // A server seals a segment after it has acked the append that filled it.
        eventually(PATIENCE, "the deletion of the segments", || {
            let delete = || operate(connect(&self.address()), DELETE_SEGMENTS, &body);
            insist(|_| false, delete).expect("a partition");
            when(self.topic(topic)?.partition(partition_id)?.messages_count == left)
        });
    }

    /// Waits until the topic's `message_expiry`, of at most a minute, has emptied a partition whose
    /// segments are all sealed. The built-in broker has no cleaner, so it is told to drop them.
    fn expire(&self, topic: &TopicName, partition: u32) {
        if let Some(control) = self.control() {
            let dropped = control.delete_segments(&topic.stream, &topic.topic, partition, u32::MAX);
            dropped.expect("a partition");
        }
        // By default, the cleaner of a real server runs once a minute.
        eventually(Duration::from_secs(180), "the expiry of the messages", || {
            when(self.topic(topic)?.partition(partition)?.messages_count == 0)
        });
    }

    /// Everything from this offset on, as the oracle sees it.
    fn seen(&self, topic: &TopicName, partition: u32, from: u64) -> Vec<Seen> {
        let messages = self.dump(topic, partition, from);
        let seen = |m: &StoredMessage| {
            Seen::new(m.offset, m.id, m.origin_timestamp, &m.payload, &m.user_headers)
        };
        messages.iter().map(seen).collect()
    }

    /// Ends of the first `partitions` partitions, added up.
    fn total(&self, topic: &TopicName, partitions: u32) -> u64 {
        (0..partitions).map(|partition| self.end(topic, partition)).sum()
    }
}

/// Upstream and destination.
#[derive(Clone)]
pub struct Pair {
    pub up: Arc<dyn Cluster>,
    pub down: Arc<dyn Cluster>,
}

/// A pair of built-in brokers with their fault switches.
pub struct Loopbacks {
    pub pair: Pair,
    pub up: Control,
    pub down: Control,
    /// Every node of the destination; `down` is the first.
    pub nodes: Vec<Control>,
}

/// The releases that the built-in brokers stand in for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Versions {
    pub up: ServerVersion,
    pub down: ServerVersion,
}

impl Versions {
    /// As `TIDEGATE_TEST_DIALECTS` names them.
    pub fn chosen() -> Versions {
        let text = std::env::var("TIDEGATE_TEST_DIALECTS").ok().filter(|text| !text.is_empty());
        let Some(text) = text else { return Versions::default() };
        let version = |name| <ServerVersion as clap::ValueEnum>::from_str(name, false).ok();
        let both = text.split_once(',').and_then(|(up, down)| version(up).zip(version(down)));
        let (up, down) = both.expect("TIDEGATE_TEST_DIALECTS names two releases, as in 0.10,0.9");
        Versions { up, down }
    }
}

impl Pair {
    /// Real servers where the environment names them, else built-in brokers.
    pub fn start() -> Pair {
        match real_servers() {
            Some((up, down)) => Pair { up: Arc::new(Real::at(up)), down: Arc::new(Real::at(down)) },
            None => {
                let Versions { up, down } = Versions::chosen();
                Pair { up: Arc::new(Loopback::start(up)), down: Arc::new(Loopback::start(down)) }
            }
        }
    }

    /// The same with an upstream that always has fault switches.
    pub fn with_built_in_upstream() -> Pair {
        Pair { up: Arc::new(Loopback::start(Versions::chosen().up)), ..Pair::start() }
    }
}

impl Loopbacks {
    /// Built-in brokers for a test that needs faults; `None`, with the reason printed, where
    /// real servers are asked for.
    pub fn start(test: &str) -> Option<Loopbacks> {
        Loopbacks::with_nodes(test, 1)
    }

    /// The same with a destination of several nodes, the first of which leads.
    pub fn with_nodes(test: &str, count: usize) -> Option<Loopbacks> {
        Loopbacks::of(test, Versions::chosen(), count)
    }

    /// The same for a test about certain releases, whichever the environment names.
    pub fn of(test: &str, versions: Versions, count: usize) -> Option<Loopbacks> {
        if real_servers().is_some() {
            skipped(test, "it needs fault switches, which real servers do not have");
            return None;
        }
        let servers = Server::start_cluster(ServerOptions::default(), count);
        let servers = servers.expect("built-in brokers");
        let nodes: Vec<Control> = servers.iter().map(Server::control).collect();
        nodes[0].set_server_version(versions.down);
        let down = Loopback { control: nodes[0].clone(), _servers: servers };
        let up = Loopback::start(versions.up);
        if count > 1 {
            Gateway::advertise(nodes.iter().chain([&up.control]).map(Control::address));
        }
        let up_control = up.control.clone();
        let down_control = down.control.clone();
        let pair = Pair { up: Arc::new(up), down: Arc::new(down) };
        Some(Loopbacks { pair, up: up_control, down: down_control, nodes })
    }
}

/// The addresses of the real upstream and destination, if the environment names them.
pub fn real_servers() -> Option<(String, String)> {
    let address = |name| std::env::var(name).ok().filter(|address| !address.is_empty());
    Some((address("TIDEGATE_TEST_IGGY_UP")?, address("TIDEGATE_TEST_IGGY_DOWN")?))
}

/// A broker in this process, of one node or more.
struct Loopback {
    control: Control,
    _servers: Vec<Server>,
}

impl Loopback {
    fn start(version: ServerVersion) -> Loopback {
        let server = Server::start(ServerOptions::default()).expect("a built-in broker");
        let server = server.with_version(version);
        Loopback { control: server.control(), _servers: vec![server] }
    }
}

impl Cluster for Loopback {
    fn address(&self) -> String {
        self.control.address().to_string()
    }

    fn control(&self) -> Option<&Control> {
        Some(&self.control)
    }

    fn create_topic(&self, topic: &TopicName, partitions: u32) {
        let created = self.control.create_topic(&topic.stream, &topic.topic, partitions);
        assert!(created, "{topic} exists");
    }

    fn add_partitions(&self, topic: &TopicName, add: u32) {
        self.control.add_partitions(&topic.stream, &topic.topic, add).expect("a topic");
    }

    fn delete_topic(&self, topic: &TopicName) {
        self.control.delete_topic(&topic.stream, &topic.topic).expect("a topic");
    }

    fn purge(&self, topic: &TopicName) {
        self.control.purge(&topic.stream, &topic.topic).expect("a topic");
    }

    fn delete_stream(&self, stream: &str) {
        delete_stream(&self.address(), stream);
    }

    fn topic(&self, topic: &TopicName) -> Option<TopicInfo> {
        describe(&mut connect(&self.address()), topic)
    }

    fn append(&self, topic: &TopicName, partition: u32, messages: &[Message]) -> u64 {
        let appended = self.control.append(&topic.stream, &topic.topic, partition, messages);
        appended.expect("a partition")
    }

    fn dump(&self, topic: &TopicName, partition: u32, from: u64) -> Vec<StoredMessage> {
        let found = self.control.dump(&topic.stream, &topic.topic, partition, from, u32::MAX);
        found.unwrap_or_default()
    }

    fn end(&self, topic: &TopicName, partition: u32) -> u64 {
        self.control.end(&topic.stream, &topic.topic, partition).unwrap_or(0)
    }
}

/// A server that somebody else runs.
struct Real {
    address: String,
    /// Where other clients connect: the same address, or that of a relay.
    front: String,
    /// The kept session and its latest use, because a login costs a server much CPU time.
    session: Mutex<Option<(Client, Instant)>>,
}

impl Real {
    fn at(address: String) -> Real {
        Real { front: address.clone(), address, session: Mutex::default() }
    }

    fn client(&self) -> Client {
        connect(&self.address)
    }

    fn with_client<T>(&self, work: impl FnOnce(&mut Client) -> T) -> T {
        let mut session = self.session.lock().expect("a session");
        let kept = session.take().filter(|(_, used_at)| used_at.elapsed() < SESSION_IDLE);
        let mut client = kept.map_or_else(|| self.client(), |(client, _)| client);
        let result = work(&mut client);
        *session = Some((client, Instant::now()));
        result
    }

    fn poll(
        client: &mut Client,
        topic: &TopicName,
        partition: u32,
        from: PollFrom,
        count: u32,
    ) -> Option<Vec<StoredMessage>> {
        let (stream, topic) = (topic.stream.clone(), topic.topic.clone());
        let poll = Request::Poll { stream, topic, partition, from, count };
        match client.ask(&poll).expect("an answer") {
            Ok(Reply::Polled(polled)) => {
                let records = polled.scan(Verify::Full).expect("whole records");
                let messages = records.iter().flat_map(record::Record::messages);
                let stored = messages.map(|message| StoredMessage {
                    offset: message.offset,
                    id: message.id,
                    origin_timestamp: message.origin_timestamp,
                    payload: message.payload.to_vec().into(),
                    user_headers: message.user_headers.to_vec().into(),
                });
                Some(stored.collect())
            }
            Ok(other) => panic!("poll: {other:?}"),
            Err(error) if error.is_not_found() => None,
            Err(error) => panic!("poll: {error}"),
        }
    }
}

impl Real {
    fn create(&self, topic: &TopicName, partitions: u32, options: &[(&str, &str)]) {
        let stream = topic.stream.clone();
        let create = Request::CreateStream { stream: stream.clone() };
        let created = insist(ServerError::is_exists, || self.change(&create));
        assert!(created.map_or_else(|error| error.is_exists(), |()| true), "{created:?}");
        let option =
            |&(key, value): &(&str, &str)| TopicOption { key: key.into(), value: value.into() };
        let options = options.iter().map(option).collect();
        let create =
            Request::CreateTopic { stream, topic: topic.topic.clone(), partitions, options };
        insist(ServerError::is_exists, || self.change(&create)).expect("a new topic");
    }

    fn change(&self, request: &Request) -> Result<(), ServerError> {
        self.with_client(|client| client.ask(request)).expect("an answer").map(drop)
    }
}

impl Cluster for Real {
    fn address(&self) -> String {
        self.front.clone()
    }

    fn control(&self) -> Option<&Control> {
        None
    }

    fn create_topic(&self, topic: &TopicName, partitions: u32) {
        self.create(topic, partitions, &[]);
    }

    fn add_partitions(&self, topic: &TopicName, add: u32) {
        let count = || self.topic(topic).expect("a topic").partitions_count;
        let before = count();
        let (stream, topic) = (topic.stream.clone(), topic.topic.clone());
        let request = Request::CreatePartitions { stream, topic, add };
        // The request is not idempotent, so an unknown outcome is checked before a retry.
        let grow = || match self.change(&request) {
            Err(error) if error.is_unknown_outcome() => {
                std::thread::sleep(SETTLE);
                if count() > before { Ok(()) } else { Err(error) }
            }
            known => known,
        };
        insist(|_| false, grow).expect("more partitions");
    }

    fn delete_topic(&self, topic: &TopicName) {
        let stream_id = named(&topic.stream);
        let topic_id = named(&topic.topic);
        let body = DeleteTopicRequest { stream_id, topic_id };
        let gone = || operate(self.client(), DELETE_TOPIC, &body);
        insist(ServerError::is_not_found, gone).expect("a topic");
    }

    fn purge(&self, topic: &TopicName) {
        let stream_id = named(&topic.stream);
        let topic_id = named(&topic.topic);
        let body = PurgeTopicRequest { stream_id, topic_id };
        let purge = || operate(self.client(), PURGE_TOPIC, &body);
        insist(|_| false, purge).expect("a topic");
        // It answers before the partitions are empty: what is written at once would go as well.
        std::thread::sleep(PURGED);
    }

    fn delete_stream(&self, stream: &str) {
        delete_stream(&self.address, stream);
    }

    fn topic(&self, topic: &TopicName) -> Option<TopicInfo> {
        self.with_client(|client| describe(client, topic))
    }

    fn append(&self, topic: &TopicName, partition: u32, messages: &[Message]) -> u64 {
        let parts: Vec<_> = messages
            .iter()
            .map(|message| record::Message {
                id: message.id,
                origin_timestamp: message.origin_timestamp,
                payload: &message.payload,
                user_headers: &message.user_headers,
            })
            .collect();
        let send = Request::Send {
            stream: topic.stream.clone(),
            topic: topic.topic.clone(),
            to: SendTo::Partition(partition),
            record: build_record(&parts).expect("one batch"),
        };
        let sent = || self.with_client(|client| client.ask(&send)).expect("an answer");
        // A partition that was just created may not accept a send yet.
        let accepted =
            || Some(sent()).filter(|it| !it.as_ref().is_err_and(|it| it.is_not_accepted()));
        match eventually(PATIENCE, "an accepted send", accepted) {
            Ok(Reply::Sent { base_offset: Some(offset) }) => offset,
            other => panic!("send: {other:?}"),
        }
    }

    fn dump(&self, topic: &TopicName, partition: u32, from: u64) -> Vec<StoredMessage> {
        let mut all = Vec::new();
        let mut next = from;
        self.with_client(|client| {
            loop {
                let from = PollFrom::Offset(next);
                let found = Real::poll(client, topic, partition, from, POLL_COUNT);
                let Some(last) = found.as_ref().and_then(|found| found.last()) else { return };
                next = last.offset + 1;
                all.extend(found.into_iter().flatten());
            }
        });
        all
    }

    fn end(&self, topic: &TopicName, partition: u32) -> u64 {
        let last =
            self.with_client(|client| Real::poll(client, topic, partition, PollFrom::Last, 1));
        last.and_then(|found| found.last().map(|message| message.offset + 1)).unwrap_or(0)
    }
}

/// Repeats a change until its outcome is known: a busy server answers 57 or 58. `done` tells the
/// error that means that an earlier try was applied.
fn insist(
    done: impl Fn(ServerError) -> bool,
    mut change: impl FnMut() -> Result<(), ServerError>,
) -> Result<(), ServerError> {
    let mut tries = 0;
    loop {
        match change() {
            Err(error) if tries > 0 && done(error) => return Ok(()),
            Err(error) if error.is_unknown_outcome() || error.is_not_accepted() => {
                tries += 1;
                assert!(tries < 100, "{error} a hundred times");
                std::thread::sleep(Duration::from_millis(100));
            }
            known => return known,
        }
    }
}

fn connect(address: &str) -> Client {
    Client::connect(address).unwrap_or_else(|error| panic!("{address}: {error}"))
}

fn operate(client: Client, operation: u8, body: &impl WireEncode) -> Result<(), ServerError> {
    client.operate(operation, body).expect("an answer").map(drop)
}

fn named(name: &str) -> WireIdentifier {
    WireIdentifier::named(name).expect("a valid name")
}

fn delete_stream(address: &str, stream: &str) {
    let request = DeleteStreamRequest { stream_id: named(stream) };
    let gone = || match Client::connect(address) {
        Ok(client) => operate(client, DELETE_STREAM, &request),
        // Nobody there: nothing to delete.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        Err(error) => panic!("{address}: {error}"),
    };
    match insist(ServerError::is_not_found, gone) {
        Ok(()) => {}
        Err(error) if error.is_not_found() => {}
        Err(error) => panic!("delete stream {stream}: {error}"),
    }
}

fn describe(client: &mut Client, topic: &TopicName) -> Option<TopicInfo> {
    let (stream, topic) = (topic.stream.clone(), topic.topic.clone());
    match client.ask(&Request::Topic { stream, topic }).expect("an answer") {
        Ok(Reply::Topic(info)) => info,
        Err(error) if error.is_not_found() => None,
        other => panic!("get topic: {other:?}"),
    }
}

/// Accesses a server over TCP only, as for a real one, even if it runs in this process.
pub fn over_the_wire(address: &str) -> impl Cluster + use<> {
    Real::at(address.to_owned())
}

/// A real server that other clients reach at `front`. The test's own requests go to it directly.
pub(super) fn behind(front: SocketAddr, server: &dyn Cluster) -> Arc<dyn Cluster> {
    Arc::new(Real { front: front.to_string(), ..Real::at(server.address()) })
}
