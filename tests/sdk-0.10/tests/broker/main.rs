//! The official SDK for server 0.10, unmodified, against `tidegate loopback`.

#![allow(clippy::disallowed_methods, reason = "tests own their processes, sockets and clock")]

mod loopback;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use iggy::prelude::*;
use iggy_binary_protocol::batch::decode_batch_slice;
use iggy_binary_protocol::requests::messages::PollMessagesRequest;
use iggy_binary_protocol::{
    Operation, WireConsumer, WireEncode, WireIdentifier, WirePollingStrategy, codes,
};
use loopback::{Loopback, Proxy};

const STREAM: &str = "orders";
const TOPIC: &str = "events";

fn id(name: &str) -> Identifier {
    Identifier::named(name).expect("a valid name")
}

fn consumer() -> Consumer {
    Consumer::new(id("audit"))
}

async fn connected(address: &str) -> IggyClient {
    let builder = IggyClient::builder().with_tcp().with_server_address(address.to_owned());
    let client = builder.build().expect("a client");
    client.connect().await.expect("a connection");
    client
}

async fn logged_in(address: &str) -> IggyClient {
    let client = IggyClient::from_connection_string(&format!("iggy+tcp://iggy:iggy@{address}"));
    let client = client.expect("a client");
    client.connect().await.expect("a session");
    client
}

/// A client that has created the topic.
async fn with_topic(address: &str, partitions: u32) -> IggyClient {
    let client = logged_in(address).await;
    client.create_stream(STREAM, &Default::default()).await.expect("a new stream");
    create_topic(&client, partitions).await;
    client
}

async fn create_topic(client: &IggyClient, partitions: u32) {
    let options = TopicCreateOptions { partitions_count: Some(partitions), ..Default::default() };
    client.create_topic(&id(STREAM), TOPIC, &options).await.expect("a new topic");
}

/// Messages of 100 bytes that begin with their numbers.
fn messages(numbers: std::ops::Range<u64>) -> Vec<IggyMessage> {
    let payload = |number| Bytes::from(format!("{number:<100}"));
    let message = |number| IggyMessage::builder().payload(payload(number)).build();
    numbers.map(|number| message(number).expect("a message")).collect()
}

/// The numbers in the payloads, which must equal the offsets.
fn numbers(polled: &PolledMessages) -> Vec<u64> {
    let number = |message: &IggyMessage| {
        let text = std::str::from_utf8(&message.payload).expect("text");
        assert_eq!(text.trim().parse(), Ok(message.header.offset));
        message.header.offset
    };
    polled.messages.iter().map(number).collect()
}

/// Sends to a partition and returns the confirmed offset.
async fn send(client: &IggyClient, partition: u32, numbers: std::ops::Range<u64>) -> u64 {
    let to = Partitioning::partition_id(partition);
    let mut messages = messages(numbers);
    let sent = client.send_messages(&id(STREAM), &id(TOPIC), &to, &mut messages).await;
    let sent = sent.expect("a confirmation").confirmations;
    assert_eq!((sent.len(), sent[0].partition_id), (1, partition));
    sent[0].base_offset
}

async fn poll(client: &IggyClient, partition: u32, from: u64, options: PollOptions) -> Vec<u64> {
    let stream = id(STREAM);
    let topic = id(TOPIC);
    let from = PollingStrategy::offset(from);
    let polled =
        client.poll_messages(&stream, &topic, partition, &consumer(), &from, options).await;
    numbers(&polled.expect("messages"))
}

fn at_once(count: u32) -> PollOptions {
    PollOptions { count, ..PollOptions::wait(Duration::ZERO.into()) }
}

/// The records of a plain poll (100) of partition 0.
async fn records(client: &IggyClient, from: u64, count: u32) -> Bytes {
    let named = |name| WireIdentifier::named(name).expect("a valid name");
    let request = PollMessagesRequest {
        consumer: WireConsumer::consumer(named("audit")),
        stream_id: named(STREAM),
        topic_id: named(TOPIC),
        partition_id: Some(0),
        strategy: WirePollingStrategy::offset(from),
        count,
        auto_commit: false,
    };
    let reply = client.send_binary_request(codes::POLL_MESSAGES_CODE, request.to_bytes()).await;
    let reply = reply.expect("a reply");
    let polled = PolledMessages::from_bytes(reply.clone(), &PollingStrategy::offset(from));
    let expected: Vec<_> = (from..from + u64::from(count)).collect();
    assert_eq!(numbers(&polled.expect("messages")), expected);
    reply.slice(40..)
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), waiting).await.expect(what);
}

#[tokio::test]
async fn a_login_needs_the_password_and_a_logout_ends_it() {
    let broker = Loopback::start("0.10", 1);
    let refused = connected(&broker.address).await.login_user("iggy", "wrong-password").await;
    assert_eq!(refused.err(), Some(IggyError::InvalidCredentials));
    let client = connected(&broker.address).await;
    client.login_user("iggy", "iggy").await.expect("a session");
    client.ping().await.expect("a pong");
    assert_eq!(client.get_stats().await.expect("numbers").iggy_server_version, "0.10.0");
    let user = client.get_user(&id("iggy")).await.expect("a reply").expect("the user");
    assert!(user.permissions.is_some_and(|granted| granted.global.manage_streams));
    let forever = PersonalAccessTokenExpiry::NeverExpire;
    let token = client.create_personal_access_token("mirror", forever).await.expect("a token");
    client.logout_user().await.expect("an end");
    assert!(client.get_streams().await.is_err());
    let other = connected(&broker.address).await;
    other.login_with_personal_access_token(&token.token).await.expect("a session");
}

#[tokio::test]
async fn a_broker_of_0_9_names_its_protocol() {
    let broker = Loopback::start("0.9", 1);
    let refused = connected(&broker.address).await.login_user("iggy", "iggy").await;
    let expected = IggyError::IncompatibleProtocolVersion(0x3002, 0x2C00, 0x2C00);
    assert_eq!(format!("{:?}", refused.err()), format!("{:?}", Some(expected)));
}

#[tokio::test]
async fn streams_topics_and_options_are_understood() {
    let broker = Loopback::start("0.10", 1);
    let client = with_topic(&broker.address, 2).await;
    let (stream, topic) = (id(STREAM), id(TOPIC));
    assert_eq!(
        client.create_stream(STREAM, &Default::default()).await.err().map(|error| error.as_code()),
        Some(1012)
    );
    client.create_partitions(&stream, &topic, 1).await.expect("a partition");
    send(&client, 2, 0..3).await;
    let found = client.get_topic(&stream, &topic).await.expect("a reply").expect("the topic");
    let counts: Vec<_> = found.partitions.iter().map(|it| it.messages_count).collect();
    assert_eq!(counts, [0, 0, 3]);
    let found = client.get_stream(&stream).await.expect("a reply").expect("the stream");
    assert_eq!((found.messages_count, found.topics[0].name.as_str()), (3, TOPIC));
    assert_eq!(client.get_streams().await.expect("streams").len(), 1);
    assert_eq!(client.get_topics(&stream).await.expect("topics")[0].partitions_count, 3);
    assert!(client.get_topic(&stream, &id("missing")).await.expect("a reply").is_none());

    let catalogue = client.describe_options(OptionsScope::Topic).await.expect("a catalogue");
    let updatable = catalogue.iter().filter(|it| it.updatable).map(|it| it.key.as_str());
    assert_eq!(updatable.collect::<Vec<_>>(), ["name", "message_expiry", "max_topic_size"]);
    let with = |key: &str, value: &str| TopicCreateOptions {
        raw: BTreeMap::from([(key.to_owned(), value.to_owned())]),
        ..Default::default()
    };
    let refused = client.create_topic(&stream, "wide", &with("replication_factor", "2")).await;
    assert_eq!(refused.err().map(|error| error.as_code()), Some(2018));
    let fixed = with("partition_resize_policy", "fixed");
    client.create_topic(&stream, "fixed", &fixed).await.expect("a topic");
    let refused = client.create_partitions(&stream, &id("fixed"), 1).await;
    assert_eq!(refused.err().map(|error| error.as_code()), Some(2023));
}

#[tokio::test]
async fn polls_are_cut_by_count_and_by_bytes() {
    let broker = Loopback::start("0.10", 1);
    let client = with_topic(&broker.address, 1).await;
    assert_eq!((send(&client, 0, 0..5).await, send(&client, 0, 5..9).await), (0, 5));
    assert_eq!(poll(&client, 0, 3, at_once(4)).await, [3, 4, 5, 6]);
    let plain = records(&client, 2, 2).await;
    assert_eq!(decode_batch_slice(&plain).expect("a sound record").header.producer, None);
    let two = 40 + 256 + 2 * 148;
    for (max_bytes, expected) in [(two, &[1, 2][..]), (two - 1, &[1]), (344, &[1])] {
        assert_eq!(poll(&client, 0, 1, PollOptions { max_bytes, ..at_once(9) }).await, expected);
    }
}

#[tokio::test]
async fn a_deferred_poll_waits_for_its_messages_or_its_deadline() {
    let broker = Loopback::start("0.10", 1);
    let proxy = Proxy::start(&broker);
    let writer = with_topic(&broker.address, 1).await;
    let reader = logged_in(&proxy.address).await;
    let patient = PollOptions { min_count: 3, ..PollOptions::wait(Duration::from_secs(30).into()) };
    let write = async {
        until("a deferred poll", || proxy.reads(codes::POLL_MESSAGES_DEFERRED_CODE) == 1).await;
        send(&writer, 0, 0..2).await;
        send(&writer, 0, 2..4).await;
    };
    assert_eq!(tokio::join!(poll(&reader, 0, 0, patient), write).0, [0, 1, 2, 3]);
    assert!(
        poll(&reader, 0, 4, PollOptions::wait(Duration::from_millis(20).into())).await.is_empty()
    );
    assert_eq!(proxy.reads(codes::POLL_MESSAGES_DEFERRED_CODE), 2);
}

#[tokio::test]
async fn a_send_whose_reply_is_cut_is_repeated_on_the_bound_session_and_appended_once() {
    let broker = Loopback::start("0.10", 1);
    let proxy = Proxy::start(&broker);
    let client = with_topic(&proxy.address, 1).await;
    send(&client, 0, 0..2).await;
    let binds = proxy.reads(codes::BIND_SESSION_CODE);
    proxy.cut_at_next_send_reply();
    assert_eq!(send(&client, 0, 2..4).await, 2);
    assert_eq!(poll(&client, 0, 0, at_once(9)).await, [0, 1, 2, 3]);
    assert!(proxy.reads(codes::BIND_SESSION_CODE) > binds);
    assert_eq!(proxy.requests(Operation::Register).len(), 1);
    let sends = proxy.requests(Operation::SendMessages);
    assert!(sends.len() == 3 && sends[1] == sends[2], "the same frame is sent again");
}

#[tokio::test]
async fn producer_sections_are_checked_stored_and_served() {
    let broker = Loopback::start("0.10", 1);
    let client = with_topic(&broker.address, 1).await;
    let producer = client.producer(STREAM, TOPIC).expect("valid names");
    let producer = producer.partitioning(Partitioning::partition_id(0)).idempotent().build();
    producer.init().await.expect("a producer id");
    producer.send(messages(0..3)).await.expect("a confirmation");
    producer.send(messages(3..8)).await.expect("a confirmation");
    for (from, count, sequence) in [(0, 3, 0), (3, 5, 3), (4, 2, 3)] {
        let records = records(&client, from, count).await;
        let header = decode_batch_slice(&records).expect("a sound record").header;
        assert_eq!(header.producer.map(|it| it.base_sequence()), Some(sequence));
    }
}

#[tokio::test]
async fn a_reader_fetches_many_partitions_at_once() {
    let broker = Loopback::start("0.10", 1);
    let proxy = Proxy::start(&broker);
    let writer = with_topic(&broker.address, 4).await;
    let client = logged_in(&proxy.address).await;
    send(&writer, 1, 0..3).await;
    send(&writer, 3, 0..2).await;
    let reader = client.reader(&id(STREAM), &id(TOPIC), &consumer()).partitions(0..4);
    let mut reader = reader.start(PollingStrategy::offset(0)).build().await.expect("a reader");
    let mut seen = BTreeMap::new();
    for round in 0..3 {
        if round == 2 {
            send(&writer, 0, 0..1).await;
        }
        let batch = reader.next().await.expect("a batch");
        seen.insert(batch.partition_id, numbers(&batch));
    }
    assert_eq!(seen, BTreeMap::from([(0, vec![0]), (1, vec![0, 1, 2]), (3, vec![0, 1])]));
    assert!(proxy.reads(codes::FETCH_MESSAGES_CODE) > 0);
    reader.close().await.expect("an end");
}

#[tokio::test]
async fn each_partition_is_served_by_its_own_primary() {
    let broker = Loopback::start("0.10", 3);
    let client = with_topic(&broker.address, 3).await;
    let roster = client.get_cluster_metadata().await.expect("a roster");
    assert_eq!(roster.nodes.iter().map(|node| node.replica_id).collect::<Vec<_>>(), [3, 0, 29]);
    let (stream, topic) = (id(STREAM), id(TOPIC));
    for partition in 0..3 {
        assert_eq!(send(&client, partition, 0..2).await, 0);
        assert_eq!(poll(&client, partition, 0, at_once(9)).await, [0, 1]);
        let consumer = consumer();
        let partition = Some(partition);
        client
            .store_consumer_offset(&consumer, &stream, &topic, partition, 1)
            .await
            .expect("stored");
        let stored = client.get_consumer_offset(&consumer, &stream, &topic, partition).await;
        assert_eq!(stored.expect("a reply").map(|it| it.stored_offset), Some(1));
    }
    client.logout_user().await.expect("an end");
}

#[tokio::test]
async fn a_group_offset_needs_the_member_on_the_partitions_primary() {
    let broker = Loopback::start("0.10", 2);
    let client = with_topic(&broker.address, 2).await;
    let stream = id(STREAM);
    let topic = id(TOPIC);
    let group = Consumer::group(id("billing"));
    send(&client, 1, 0..4).await;
    client.create_consumer_group(&stream, &topic, "billing").await.expect("a group");
    client.join_consumer_group(&stream, &topic, &group.id).await.expect("a membership");
    client.store_consumer_offset(&group, &stream, &topic, Some(1), 2).await.expect("stored");
    let stranger = logged_in(&broker.address).await;
    let stored = stranger.get_consumer_offset(&group, &stream, &topic, Some(1)).await;
    assert_eq!(stored.expect("a reply").map(|it| it.stored_offset), Some(2));
    let refused = stranger.store_consumer_offset(&group, &stream, &topic, Some(1), 3).await;
    assert_eq!(refused.err().map(|error| error.as_code()), Some(5009));
}

#[tokio::test]
async fn a_position_in_a_deleted_topic_is_refused_in_its_successor() {
    let broker = Loopback::start("0.10", 1);
    let client = with_topic(&broker.address, 1).await;
    let stream = id(STREAM);
    let topic = id(TOPIC);
    let first = PollingStrategy::first();
    send(&client, 0, 0..2).await;
    let polled = client.poll_messages(&stream, &topic, 0, &consumer(), &first, at_once(1)).await;
    let next = polled.expect("a message").continuation();
    client.delete_topic(&stream, &topic).await.expect("a deletion");
    create_topic(&client, 1).await;
    let refused = client.poll_messages(&stream, &topic, 0, &consumer(), &next, at_once(1)).await;
    assert_eq!(refused.err().map(|error| error.as_code()), Some(87));
}
