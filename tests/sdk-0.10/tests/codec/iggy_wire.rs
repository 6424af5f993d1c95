//! Stands where the codec's parent module does, and holds the tests.

#![allow(dead_code, reason = "Tidegate uses more of these files than the tests do")]

#[path = "../../../../src/iggy_wire/blob.rs"]
mod blob;
#[path = "../../../../src/iggy_wire/checksum.rs"]
mod checksum;
#[path = "../../../../src/iggy_wire/command.rs"]
mod command;
#[path = "../../../../src/iggy_wire/v010/header.rs"]
mod header;
#[path = "../../../../src/iggy_wire/layout.rs"]
mod layout;
#[path = "../../../../src/iggy_wire/options.rs"]
mod options;
#[path = "../../../../src/iggy_wire/v010/reply.rs"]
mod reply;
#[path = "../../../../src/iggy_wire/v010/request.rs"]
mod request;

// These stand for types that `command` only names.
mod decode {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct StreamTotals;
}

mod grants {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Grants;
}

mod management {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Consumer;

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct GroupInfo;
}

mod users {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Ids;

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct TokenInfo;

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct UserInfo;
}

mod record {
    #[derive(Clone, Debug)]
    pub struct Relay;
}

mod error {
    #[derive(Debug)]
    pub enum WireError {
        Truncated { what: &'static str, need: usize, have: usize },
        Invalid { what: &'static str, seen: String, expected: &'static str },
    }
}

use std::mem::offset_of;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use iggy_binary_protocol as sdk;
use sdk::requests::{messages, system, users as logins};
use sdk::responses::messages::{PartitionRouteResponse, PollMessagesResponseHeader};
use sdk::responses::streams::get_stream::TopicHeader;
use sdk::responses::system::get_cluster_metadata::{ClusterMetadataResponse, ClusterNodeResponse};
use sdk::responses::topics::get_topic::{GetTopicResponse, PartitionResponse};
use sdk::responses::topics::get_topics::GetTopicsResponse;
use sdk::responses::users::login_register::LoginRegisterResponse;
use sdk::{WireEncode, WireIdentifier, WireName, WireOptions, WirePollingStrategy, codes};
use serde_json::Value;

use self::request::{Fetch, FetchTarget, PollLimits};

const SECRET: [u8; 32] = *b"0123456789abcdefghijklmnopqrstuv";
const CONTEXT: sdk::PartitionContext =
    sdk::PartitionContext { incarnation: 11, owner_generation: 12, metadata_op: 13 };

fn name(text: &str) -> WireName {
    WireName::new(text).expect("a name")
}

fn named(text: &str) -> WireIdentifier {
    WireIdentifier::String(name(text))
}

fn prefixed() -> BytesMut {
    let mut buf = BytesMut::new();
    request::put_prefix(&mut buf, "tidegate", "1.2.3").expect("a prefix");
    buf
}

/// A file of vectors, where Cargo has unpacked its crate.
fn vectors(file: &str) -> Value {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args([
        "metadata",
        "--format-version",
        "1",
        "--locked",
        "--filter-platform",
        "host-tuple",
    ]);
    let output = cargo.current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let common = cases(&metadata["packages"]).find(|package| package["name"] == "iggy_common");
    let manifest = common.and_then(|it| it["manifest_path"].as_str()).expect("the crate");
    let path = Path::new(manifest).with_file_name("fixtures").join(file);
    serde_json::from_slice(&std::fs::read(path).expect("the vectors")).expect("JSON")
}

fn cases(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().filter(|list| !list.is_empty()).expect("a list with entries").iter()
}

fn hex(text: &Value) -> Bytes {
    let text = text.as_str().expect("hex");
    let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).expect("hex");
    (0..text.len()).step_by(2).map(byte).collect()
}

#[test]
fn logins_and_binds_are_those_of_the_sdk() {
    let version_info = || sdk::ClientVersionInfo {
        protocol_version: sdk::IGGY_PROTOCOL_VERSION,
        sdk_name: name("tidegate"),
        sdk_version: name("1.2.3"),
    };
    let secret = || logins::login_register::BindSecret::new(Box::new(SECRET));
    let mut password = prefixed();
    let mut token = prefixed();
    let mut bind = prefixed();
    request::put_login(&mut password, &SECRET, Some("user"), "word").expect("a login");
    request::put_login(&mut token, &SECRET, None, "token").expect("a login");
    request::put_bind(&mut bind, &SECRET, (7 << 70, 8), 9);
    let theirs = logins::LoginRegisterRequest {
        version_info: version_info(),
        bind_secret: secret(),
        username: name("user"),
        password: "word".into(),
        client_context: None,
    };
    assert_eq!(password, theirs.to_bytes());
    let theirs = logins::LoginRegisterWithPatRequest {
        version_info: version_info(),
        bind_secret: secret(),
        token: "token".into(),
        client_context: None,
    };
    assert_eq!(token, theirs.to_bytes());
    let identity =
        system::SessionIdentity { client_id: 7 << 70, session: 8, metadata_watermark: 9 };
    let theirs = system::BindSessionRequest {
        version_info: version_info(),
        identity,
        bind_secret: secret(),
    };
    assert_eq!(bind, theirs.to_bytes());
    let bound = LoginRegisterResponse {
        user_id: 1,
        session: 8,
        server_protocol_version: sdk::IGGY_PROTOCOL_VERSION,
        server_version: name("0.10.0"),
    };
    assert_eq!(reply::bound(&bound.to_bytes()).expect("a reply"), (8, "0.10.0".into()));
}

#[test]
fn codes_and_header_fields_are_those_of_the_sdk() {
    assert_eq!(request::BIND_CODE, codes::BIND_SESSION_CODE);
    assert_eq!(request::ROUTE_CODE, codes::GET_PARTITION_ROUTE_CODE);
    assert_eq!(request::POLL_CODE, codes::POLL_MESSAGES_DEFERRED_CODE);
    assert_eq!(request::CANCEL_CODE, codes::CANCEL_DEFERRED_REQUEST_CODE);
    assert_eq!(request::FETCH_CODE, codes::FETCH_MESSAGES_CODE);
    let (mut ours, mut theirs) = ([0; 256], [0; 256]);
    header::Context { incarnation: 11, metadata_op: 13 }.write(&mut ours);
    theirs[offset_of!(sdk::RequestHeader, partition_incarnation)] = 11;
    theirs[offset_of!(sdk::RequestHeader, minimum_metadata_op)] = 13;
    assert_eq!(ours, theirs);
    let mut reply = [0; 256];
    reply[offset_of!(sdk::ReplyHeader, partition_incarnation)] = 11;
    assert_eq!(header::Mark::of(&reply), None);
    reply[offset_of!(sdk::ReplyHeader, reserved)] = 1;
    assert_eq!(header::Mark::of(&reply), Some(header::Mark { incarnation: 11 }));
    reply[offset_of!(sdk::ReplyHeader, status)] = 57;
    assert_eq!(header::Mark::of(&reply), None);
}

#[test]
fn reads_are_those_of_the_sdk_and_stay_within_its_limits() {
    let mut route = BytesMut::new();
    request::put_route(&mut route, "s", "t", 3).expect("a query");
    let stream_id = named("s");
    let topic_id = named("t");
    let theirs = messages::GetPartitionRouteRequest { stream_id, topic_id, partition_id: 3 };
    assert_eq!(route, theirs.to_bytes());
    // Wait and timeout in seconds, and the byte limit: as asked, and as sent.
    for (asked, sent) in [
        ((5, 10, 4096), (5, 10, 4096)),
        ((0, 0, 0), (0, 1, 344)),
        ((900, 900, u32::MAX), (600, 630, u32::MAX)),
    ] {
        let [wait, timeout] = [asked.0, asked.1].map(Duration::from_secs);
        let limits = PollLimits { wait, timeout, max_bytes: asked.2 };
        let target = FetchTarget { partition: 3, offset: 41, max_bytes: asked.2, incarnation: 11 };
        let (stream, topic) = ("s".into(), "t".into());
        let fetch = Fetch { stream, topic, limits, count: 9, targets: vec![target] };
        let mut ours = BytesMut::new();
        request::put_fetch(&mut ours, 1, &fetch).expect("a fetch");
        let theirs = messages::FetchMessagesRequest {
            consumer: sdk::WireConsumer::consumer(WireIdentifier::numeric(1)),
            stream_id: named("s"),
            topic_id: named("t"),
            wait_us: sent.0 * 1_000_000,
            request_timeout_us: sent.1 * 1_000_000,
            min_count: 1,
            count: 9,
            max_bytes: sent.2,
            auto_commit: false,
            targets: vec![messages::FetchMessagesTarget {
                partition_id: 3,
                strategy: WirePollingStrategy::offset(41),
                max_bytes: sent.2,
                incarnation: 11,
                owner_generation: 0,
            }],
        };
        theirs.validate().expect("a fetch that a server accepts");
        assert_eq!(ours, theirs.to_bytes());
    }
}

#[test]
fn polls_and_fetch_replies_are_those_of_the_vectors() {
    let vectors = vectors("deferred_polling.json");
    for case in cases(&vectors["deferred_polls"]) {
        let number = |key: &str| case["request"][key].as_u64().expect("a number");
        let [wait, timeout] =
            ["wait_us", "request_timeout_us"].map(number).map(Duration::from_micros);
        let limits = PollLimits { wait, timeout, max_bytes: number("max_bytes") as u32 };
        let mut ours = BytesMut::new();
        request::put_poll_limits(&mut ours, &limits);
        assert!(hex(&case["body_hex"]).ends_with(&ours) && ours.len() == 24, "{}", case["case"]);
    }
    for case in cases(&vectors["fetch_replies"]) {
        let ours = reply::sections(&hex(&case["body_hex"])).expect("sections");
        let theirs = case["sections"].as_array().expect("sections");
        assert_eq!(ours.len(), theirs.len());
        for (ours, theirs) in ours.iter().zip(theirs) {
            assert_eq!(ours.status, theirs["status"]);
            assert_eq!(ours.incarnation, theirs["context"]["incarnation"]);
            assert_eq!(ours.next_offset, theirs["next_offset"]);
            assert_eq!(ours.polled.partition, theirs["partition_id"]);
            assert_eq!(ours.polled.current_offset, theirs["current_offset"]);
            assert_eq!(ours.polled.count, theirs["messages_count"]);
            assert_eq!(ours.polled.records.len(), theirs["records_len"]);
        }
    }
    for case in cases(&vectors["refused"]["fetch_replies"]) {
        assert!(reply::sections(&hex(&case["body_hex"])).is_err(), "{}", case["case"]);
    }
}

#[test]
fn streams_topics_and_options_are_those_of_the_vectors() {
    let vectors = vectors("resource_options.json");
    assert_eq!(request::PROTOCOL, vectors["constants"]["protocol_version"]["packed"]);
    for case in cases(&vectors["stream_responses"]) {
        let body = hex(&case["response_hex"]);
        let theirs = &case["expected"];
        let ours = reply::stream(&body).expect("a stream");
        assert!(ours.name == theirs["name"] && ours.created_at == theirs["created_at"]);
        assert_eq!(reply::streams(&body.repeat(2)).expect("streams"), [ours.clone(), ours]);
    }
    for case in cases(&vectors["topic_responses"]) {
        let ours = reply::topic(&hex(&case["response_hex"])).expect("a topic");
        let theirs = &case["expected"];
        assert!(ours.name == theirs["name"] && ours.messages_count == theirs["messages_count"]);
        assert_eq!(ours.message_expiry.to_string(), theirs["message_expiry"]);
        assert_eq!(ours.max_size.to_string(), theirs["max_topic_size"]);
        assert_eq!(ours.compression == 2, theirs["compression_algorithm"] == "gzip");
        assert_eq!(Some(ours.options.len()), theirs["options"].as_object().map(|all| all.len()));
        for option in ours.options {
            assert_eq!(option.value, theirs["options"][&option.key]["value"]);
        }
    }
    let topic = cases(&vectors["describe_options"]).find(|case| case["scope"] == "topic");
    let topic = topic.expect("the catalogue of topics");
    let ours = reply::catalogue(&hex(&topic["response_hex"])).expect("a catalogue");
    let theirs = cases(&topic["entries"]).map(|entry| entry["key"].as_str().expect("a key"));
    assert!(ours.iter().map(|it| it.key.as_str()).eq(theirs.filter(|key| *key != "name")));
}

#[test]
fn routes_rosters_and_polls_of_the_sdk_decode() {
    let incarnation = 11;
    let metadata_op = 13;
    let view = 2;
    let route = PartitionRouteResponse {
        incarnation,
        metadata_op,
        view,
        partitions_count: 5,
        primary_replica: 7,
    };
    let expected = reply::Route { incarnation, metadata_op, view, partitions: 5, primary: 7 };
    assert_eq!(reply::route(&route.to_bytes()).expect("a route"), expected);
    let node = ClusterNodeResponse {
        replica_id: 7,
        name: "n".into(),
        ip: "10.0.0.1".into(),
        tcp_port: 8090,
        quic_port: 2,
        http_port: 3,
        websocket_port: 4,
        role: 1,
        status: 0,
    };
    let roster = ClusterMetadataResponse { name: "c".into(), nodes: vec![node; 2] };
    let name = "n".into();
    let ip = "10.0.0.1".into();
    let node = command::Node { name, ip, tcp_port: 8090, leader: false, healthy: true };
    let expected = vec![reply::Replica { id: 7, node }; 2];
    assert_eq!(reply::roster(&roster.to_bytes()).expect("a roster"), expected);
    let head = PollMessagesResponseHeader {
        partition_id: 3,
        current_offset: 41,
        messages_count: 1,
        context: CONTEXT,
    };
    let body = Bytes::from([&head.to_le_bytes()[..], b"records"].concat());
    let records = Bytes::from_static(b"records");
    let expected = command::Polled { partition: 3, current_offset: 41, count: 1, records };
    assert_eq!(reply::polled(&body).expect("a reply"), (11, expected));
}

#[test]
fn partition_rows_of_the_sdk_decode() {
    let topic = TopicHeader {
        id: 1,
        created_at: 2,
        partitions_count: 2,
        size_bytes: 3,
        messages_count: 4,
        name: name("t"),
        options: WireOptions::empty(),
        derived_options: WireOptions::empty(),
    };
    let row = |id| PartitionResponse {
        id,
        created_at: 5,
        segments_count: 6,
        current_offset: 7,
        size_bytes: 8,
        messages_count: 9,
        context: CONTEXT,
        members: vec![3, 0, 29],
        in_sync_members: vec![3],
    };
    let list = GetTopicsResponse { topics: vec![topic.clone(); 2] };
    assert_eq!(reply::topics(&list.to_bytes()).expect("topics").len(), 2);
    let theirs = GetTopicResponse { topic, partitions: vec![row(0), row(1)] };
    let row =
        |id| command::PartitionInfo { id, created_at: 5, current_offset: 7, messages_count: 9 };
    assert_eq!(reply::topic(&theirs.to_bytes()).expect("a topic").partitions, [row(0), row(1)]);
}

#[test]
fn a_producer_section_is_hashed_as_the_sdk_does_and_not_sent_on() {
    let frames = [[9; 8].as_slice(), &[0; 40]].concat().repeat(40);
    let mut theirs = sdk::batch::BatchHeader::new(3, 17, 256 + frames.len() as u64, 40);
    theirs.producer = sdk::batch::BatchProducer::new(0x0102_0304_0506_0708, 0x0a0b, 0x0c0d_0e0f);
    let mut bytes = [0; 256];
    theirs.encode_into(&mut bytes);
    let ours = blob::BatchHeader::read(&bytes);
    let mut sum = blob::BatchChecksum::new(&ours);
    let producer = blob::BatchHeader::producer(&bytes).expect("well formed").expect("present");
    sum.add_all(&frames);
    assert_eq!(sum.finish(&ours, Some(producer)), theirs.checksum_for_blob(&frames));
    assert_eq!(sdk::batch::BatchHeader::decode(&ours.bytes()).expect("a header").producer, None);
    for at in [52, 53, 66, 72, 255] {
        let mut damaged = bytes;
        damaged[at] = 2;
        assert_eq!(blob::BatchHeader::producer(&damaged).err(), Some(at));
    }
}
