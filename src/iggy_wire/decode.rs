//! Decodes replies. A reply does not say what its body holds, so the client keeps an [`Expect`] for
//! every outstanding request, and decoding starts from that.
//!
//! ```text
//! result section  count:4 | count x { index:4 code:4 }        metadata operations
//! poll            partition:4 | current_offset:8 | count:4 | records
//! route           client:16 session:8 watermark:8 | name:4+n ip:4+n ports:8 role:1 status:1
//! send            count:4 | count x { stream:4 topic:4 partition:4 base_offset:8 }
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use iggy_binary_protocol::responses::messages::PollRoutingResponse;
use iggy_binary_protocol::responses::streams::get_stream::TopicHeader;
use iggy_binary_protocol::responses::streams::{GetStreamsResponse, StreamResponse};
use iggy_binary_protocol::responses::system::describe_options::DescribeOptionsResponse;
use iggy_binary_protocol::responses::system::get_cluster_metadata::{
    ClusterMetadataResponse, ClusterNodeResponse,
};
use iggy_binary_protocol::responses::topics::get_topic::GetTopicResponse;
use iggy_binary_protocol::responses::topics::get_topics::GetTopicsResponse;
use iggy_binary_protocol::responses::users::login_register::LoginRegisterResponse;
use iggy_binary_protocol::{WireDecode, WireError as ProtocolError, WireOptions};

use super::command::{
    Node, OptionInfo, PartitionInfo, Polled, Reply, Request, SendTo, StreamInfo, TopicInfo,
    TopicOption,
};
use super::dialect::Dialect;
use super::error::{ServerError, WireError};
use super::frame::{
    OP_CREATE_PARTITIONS, OP_CREATE_STREAM, OP_CREATE_TOPIC, OP_LOGOUT, OP_NON_REPLICATED,
    OP_PARTITIONS_CREATED, OP_SEND, OP_TOPIC_CREATED, ReplyHeader,
};
use super::layout::{Reader, wide};
use super::management::{
    self, OP_CREATE_GROUP, OP_CREATE_USER, OP_DELETE_GROUP, OP_DELETE_OFFSET, OP_DELETE_STREAM,
    OP_DELETE_TOPIC, OP_JOIN_GROUP, OP_LEAVE_GROUP, OP_SET_GRANTS, OP_STORE_OFFSET,
    OP_TOPIC_UPDATED, OP_UPDATE_RESOURCE, OP_UPDATE_TOPIC,
};
use super::options::value_text;
use super::users;
use super::v010::{self, Context};

/// What the reply to a request must look like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// The reply to a ping, which has an empty body.
    Ping,
    /// The list of the cluster's nodes.
    Cluster,
    /// The list of the topic options that the server knows.
    Options,
    /// The list of all streams.
    Streams,
    /// One stream, or an empty body if it does not exist.
    Stream,
    /// The list of a stream's topics.
    Topics,
    /// One topic, or an empty body if it does not exist.
    Topic,
    /// The result codes of the operation, followed by the new stream.
    StreamCreated,
    /// The result codes of the operation, followed by the new topic.
    TopicCreated,
    /// Only the result codes of the operation.
    PartitionsCreated,
    /// The records that a poll returns.
    Polled,
    /// The node that leads a partition.
    Primary,
    /// The offset at which the messages of a send were appended.
    Sent {
        /// The partition that the reply must confirm, unless the server was free to choose one.
        partition: Option<u32>,
    },
    /// The reply to a logout, which has an empty body.
    LoggedOut,
    /// Only the result codes of the managing operation with this byte.
    Done(u8),
    /// The list of a topic's consumer groups.
    Groups,
    /// A consumer's offset, or an empty body if it has none.
    StoredOffset,
    /// The records of a poll, of which only the first offset counts.
    FirstOffset,
    /// The list of all streams, of which only the ids count.
    StreamIds,
    /// The list of all streams, with their sizes.
    StreamTotals,
    /// The list of a stream's topics, of which only the ids count.
    TopicIds,
    /// The list of all users.
    Users,
    /// The user of the session.
    OwnUser,
    /// One user with the permissions, or an empty body if there is no such user.
    Grants,
    /// The access tokens of the session's user.
    Tokens,
    /// The statistics of the node.
    Stats,
}

/// What a login reply says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    /// The session id, which every later request carries in its header.
    pub session: u64,
    /// The server's build, for example `0.9.0`.
    pub server_version: String,
}

impl Expect {
    /// The replies to the requests that manage a cluster, for the fuzzer.
    #[cfg(any(test, feature = "fuzz"))]
    pub(super) const MANAGED: [Expect; 11] = [
        Expect::Done(OP_STORE_OFFSET),
        Expect::Groups,
        Expect::StoredOffset,
        Expect::FirstOffset,
        Expect::StreamIds,
        Expect::StreamTotals,
        Expect::TopicIds,
        Expect::Users,
        Expect::OwnUser,
        Expect::Grants,
        Expect::Tokens,
    ];

    /// The reply that this request expects.
    pub fn of(request: &Request) -> Expect {
        match request {
            Request::Ping => Expect::Ping,
            Request::ClusterMetadata => Expect::Cluster,
            Request::DescribeTopicOptions => Expect::Options,
            Request::Streams => Expect::Streams,
            Request::Stream { .. } => Expect::Stream,
            Request::Topics { .. } => Expect::Topics,
            Request::Topic { .. } => Expect::Topic,
            Request::CreateStream { .. } => Expect::StreamCreated,
            Request::CreateTopic { .. } => Expect::TopicCreated,
            Request::CreatePartitions { .. } => Expect::PartitionsCreated,
            Request::Poll { .. } => Expect::Polled,
            Request::Primary { .. } => Expect::Primary,
            Request::Send { to: SendTo::Partition(p), .. } => Expect::Sent { partition: Some(*p) },
            Request::Send { to: SendTo::Balanced, .. } => Expect::Sent { partition: None },
            Request::Logout => Expect::LoggedOut,
            Request::Groups { .. } => Expect::Groups,
            Request::CreateGroup { .. } => Expect::Done(OP_CREATE_GROUP),
            Request::DeleteGroup { .. } => Expect::Done(OP_DELETE_GROUP),
            Request::JoinGroup { .. } => Expect::Done(OP_JOIN_GROUP),
            Request::LeaveGroup { .. } => Expect::Done(OP_LEAVE_GROUP),
            Request::Offset { .. } => Expect::StoredOffset,
            Request::StoreOffset { offset: None, .. } => Expect::Done(OP_DELETE_OFFSET),
            Request::StoreOffset { .. } => Expect::Done(OP_STORE_OFFSET),
            Request::UpdateTopic { .. } => Expect::Done(OP_UPDATE_TOPIC),
            Request::FirstSince { .. } => Expect::FirstOffset,
            Request::PollSince { .. } => Expect::Polled,
            Request::StreamIds => Expect::StreamIds,
            Request::StreamTotals => Expect::StreamTotals,
            Request::TopicIds { .. } => Expect::TopicIds,
            Request::Users => Expect::Users,
            Request::OwnUser => Expect::OwnUser,
            Request::Grants { .. } => Expect::Grants,
            Request::Tokens => Expect::Tokens,
            Request::CreateUser { .. } => Expect::Done(OP_CREATE_USER),
            Request::SetGrants { .. } => Expect::Done(OP_SET_GRANTS),
            Request::DeleteStream { .. } => Expect::Done(OP_DELETE_STREAM),
            Request::DeleteTopic { .. } => Expect::Done(OP_DELETE_TOPIC),
            Request::Stats => Expect::Stats,
        }
    }

    /// The operation byte of the request.
    pub(super) fn operation(self) -> u8 {
        match self {
            Expect::StreamCreated => OP_CREATE_STREAM,
            Expect::TopicCreated => OP_CREATE_TOPIC,
            Expect::PartitionsCreated => OP_CREATE_PARTITIONS,
            Expect::Sent { .. } => OP_SEND,
            Expect::LoggedOut => OP_LOGOUT,
            Expect::Done(operation) => operation,
            _ => OP_NON_REPLICATED,
        }
    }

    /// Whether a reply with this operation byte can be the answer. Some operations come back as
    /// the internal form that was committed, or unchanged when refused before that.
    pub fn answers(self, operation: u8) -> bool {
        match (self, operation) {
            (Expect::TopicCreated, OP_TOPIC_CREATED)
            | (Expect::PartitionsCreated, OP_PARTITIONS_CREATED)
            | (Expect::Done(OP_UPDATE_TOPIC), OP_UPDATE_RESOURCE | OP_TOPIC_UPDATED) => true,
            _ => operation == self.operation(),
        }
    }

    /// Decodes a reply. `context` is that of the request on 0.10, and `None` on 0.9.
    pub(crate) fn decode(
        self,
        context: Option<Context>,
        header: &ReplyHeader,
        body: Bytes,
    ) -> Result<Result<Reply, ServerError>, WireError> {
        match context {
            Some(context) => v010::decode(self, context, header, body),
            None => decode(self, header, body),
        }
    }

    pub(super) fn reply_to_poll(self, polled: Polled) -> Result<Reply, WireError> {
        Ok(match self {
            Expect::FirstOffset => Reply::Offset(management::first_offset(&polled)?),
            _ => Reply::Polled(polled),
        })
    }

    /// The request in words, for errors.
    pub fn name(self) -> &'static str {
        match self {
            Expect::Ping => "ping",
            Expect::Cluster => "cluster metadata",
            Expect::Options => "topic options",
            Expect::Streams | Expect::StreamIds | Expect::StreamTotals => "streams",
            Expect::Stream => "stream",
            Expect::Topics | Expect::TopicIds => "topics",
            Expect::Topic => "topic",
            Expect::StreamCreated => "create stream",
            Expect::TopicCreated => "create topic",
            Expect::PartitionsCreated => "create partitions",
            Expect::Polled => "poll",
            Expect::Primary => "partition primary",
            Expect::Sent { .. } => "send",
            Expect::LoggedOut => "logout",
            Expect::Done(OP_UPDATE_TOPIC) => "update topic",
            Expect::Done(OP_STORE_OFFSET | OP_DELETE_OFFSET) => "store consumer offset",
            Expect::Done(OP_CREATE_USER) => "create user",
            Expect::Done(OP_SET_GRANTS) => "update permissions",
            Expect::Done(OP_DELETE_STREAM) => "delete stream",
            Expect::Done(OP_DELETE_TOPIC) => "delete topic",
            Expect::Done(_) => "change consumer group",
            Expect::Groups => "consumer groups",
            Expect::StoredOffset => "consumer offset",
            Expect::FirstOffset => "poll by time",
            Expect::Tokens => "access tokens",
            Expect::Users => "users",
            Expect::Stats => "statistics",
            Expect::OwnUser | Expect::Grants => "user",
        }
    }
}

/// Decodes the reply to a request that expects `expect`. The inner error is a refusal by the
/// server, and the outer one a malformed reply.
pub fn decode(
    expect: Expect,
    header: &ReplyHeader,
    body: Bytes,
) -> Result<Result<Reply, ServerError>, WireError> {
    match outcome(header, body)? {
        Ok(payload) => decode_payload(expect, Dialect::V09, payload).map(Ok),
        Err(refused) => Ok(Err(refused)),
    }
}

/// Decodes what follows the result codes. `v010::decode` takes the other replies of its dialect.
pub(super) fn decode_payload(
    expect: Expect,
    dialect: Dialect,
    body: Bytes,
) -> Result<Reply, WireError> {
    Ok(match expect {
        Expect::Ping
        | Expect::StreamCreated
        | Expect::PartitionsCreated
        | Expect::LoggedOut
        | Expect::Done(_) => Reply::Done,
        Expect::Cluster => Reply::Cluster(cluster(&body)?),
        Expect::Options => Reply::Options(options(&body)?),
        Expect::Streams => Reply::Streams(streams(&body)?),
        Expect::Stream if body.is_empty() => Reply::Stream(None),
        Expect::Stream => {
            let (stream, _) = StreamResponse::decode(&body).map_err(cold("stream"))?;
            Reply::Stream(Some(stream_info(stream)))
        }
        Expect::Topics if body.is_empty() => Reply::Topics(Vec::new()),
        Expect::Topics => Reply::Topics(topics(&body)?),
        Expect::Topic if body.is_empty() => Reply::Topic(None),
        Expect::Topic | Expect::TopicCreated => Reply::Topic(Some(topic(&body)?)),
        Expect::Polled | Expect::FirstOffset => expect.reply_to_poll(polled(body)?)?,
        Expect::Primary => Reply::Primary(primary(&body)?),
        Expect::Sent { partition } => Reply::Sent { base_offset: sent(&body, partition)? },
        Expect::Groups => management::groups(dialect, &body)?,
        Expect::StoredOffset => management::stored_offset(&body)?,
        Expect::StreamIds => Reply::Ids(users::stream_ids(dialect, &body)?),
        Expect::StreamTotals => management::stream_totals(dialect, &body)?,
        Expect::TopicIds => Reply::Ids(users::topic_ids(dialect, &body)?),
        Expect::Users => Reply::Users(users::users(dialect, &body)?),
        Expect::OwnUser => Reply::UserId(users::own_id(&body)?),
        Expect::Grants => Reply::Grants(users::grants(&body)?),
        Expect::Tokens => Reply::Tokens(users::tokens(&body)?),
        Expect::Stats => Reply::QueryBody(body),
    })
}

/// For the fuzzer: takes `body` for each reply of server 0.10 and for each reply about groups, and
/// returns the records in it.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn decode_all_0_10(
    expectations: &[Expect],
    header: &ReplyHeader,
    body: &Bytes,
) -> Vec<Polled> {
    use super::v010::reply;
    let _ = (reply::bound(body), reply::route(body), super::grants::Grants::decode(body));
    for expect in expectations {
        let _ = v010::decode(*expect, Context::default(), header, body.clone());
    }
    for expected in Expect::MANAGED {
        let _ = [None, Some(Context::default())]
            .map(|context| expected.decode(context, header, body.clone()));
    }
    let sections = reply::sections(body).into_iter().flatten().map(|section| section.polled);
    sections.chain(reply::polled(body).map(|(_, polled)| polled)).collect()
}

/// Decodes the reply to a login. `Ok(Err(None))` is an empty body, which is a permanent refusal.
pub fn decode_login(
    header: &ReplyHeader,
    body: Bytes,
) -> Result<Result<Login, Option<ServerError>>, WireError> {
    if header.status == 0 && body.is_empty() {
        return Ok(Err(None));
    }
    let body = match outcome(header, body)? {
        Ok(body) => body,
        Err(refused) => return Ok(Err(Some(refused))),
    };
    let (login, _) = LoginRegisterResponse::decode(&body).map_err(cold("login reply"))?;
    if login.session == 0 {
        let what = "session of a login reply";
        let seen = "0".to_owned();
        return Err(WireError::Invalid { what, seen, expected: "a session id" });
    }
    Ok(Ok(Login { session: login.session, server_version: login.server_version.to_string() }))
}

/// Checks a reply for a refusal: first the header's `status`, then the result codes at the start of
/// the body, if the operation has them. Returns the rest of the body.
pub fn outcome(header: &ReplyHeader, body: Bytes) -> Result<Result<Bytes, ServerError>, WireError> {
    if header.status != 0 {
        return Ok(Err(ServerError { code: header.status }));
    }
    if !has_result_section(header.operation) {
        return Ok(Ok(body));
    }
    let mut section = Reader::new(&body);
    let entries = section.u32("result section")?;
    if entries == 0 {
        let payload = body.slice_ref(section.rest());
        return Ok(Ok(payload));
    }
    section.u32("result section entry")?;
    let code = section.u32("result section entry")?;
    if code == 0 {
        return Err(WireError::Invalid {
            what: "result section entry",
            seen: "code 0".to_owned(),
            expected: "an error code",
        });
    }
    Ok(Err(ServerError { code }))
}

/// Whether the reply's body starts with result codes. That holds for a login, for changes of
/// metadata, and for writes of consumer offsets.
fn has_result_section(operation: u8) -> bool {
    matches!(operation, 1 | 64..=68 | 72..=74 | 128..=150 | 161 | 162)
}

fn polled(body: Bytes) -> Result<Polled, WireError> {
    let mut head = Reader::new(&body);
    let partition = head.u32("poll reply partition")?;
    let current_offset = head.u64("poll reply current offset")?;
    let count = head.u32("poll reply count")?;
    let records = body.slice_ref(head.rest());
    Polled { partition, current_offset, count, records }.checked()
}

fn sent(body: &[u8], partition: Option<u32>) -> Result<Option<u64>, WireError> {
    if body.is_empty() {
        return Ok(None);
    }
    let mut rest = Reader::new(body);
    let count = rest.u32("confirmation count")?;
    let need = wide(count).saturating_mul(20);
    if rest.rest().len() != need {
        let have = rest.rest().len();
        return Err(WireError::Truncated { what: "send confirmations", need, have });
    }
    let mut seen = None;
    for _ in 0..count {
        rest.array::<8>("confirmed stream and topic")?;
        let confirmed = rest.u32("confirmed partition")?;
        let base_offset = rest.u64("confirmed offset")?;
        if partition.is_none_or(|asked| asked == confirmed) {
            return Ok(Some(base_offset));
        }
        seen = Some(confirmed);
    }
    match seen {
        None => Ok(None),
        Some(confirmed) => Err(WireError::Invalid {
            what: "send confirmation",
            seen: format!("partition {confirmed}"),
            expected: "the partition the send named",
        }),
    }
}

/// The most nodes of a cluster, which bounds the connections to it. The server has no known limit,
/// and real clusters have a handful.
pub const MOST_NODES: usize = 64;

fn cluster(body: &[u8]) -> Result<Vec<Node>, WireError> {
    let (cluster, _) = ClusterMetadataResponse::decode(body).map_err(cold("cluster metadata"))?;
    check_node_count(cluster.nodes.len())?;
    Ok(cluster.nodes.into_iter().map(node).collect())
}

pub(super) fn check_node_count(nodes: usize) -> Result<(), WireError> {
    if nodes > MOST_NODES {
        let what = "cluster metadata";
        let seen = format!("{nodes} nodes");
        return Err(WireError::Invalid { what, seen, expected: "at most 64 nodes" });
    }
    Ok(())
}

pub(super) fn primary(body: &[u8]) -> Result<Node, WireError> {
    let (route, _) = PollRoutingResponse::decode(body).map_err(cold("partition primary"))?;
    Ok(node(route.primary))
}

fn node(node: ClusterNodeResponse) -> Node {
    Node {
        name: node.name,
        ip: node.ip,
        tcp_port: node.tcp_port,
        leader: node.role == 0,
        healthy: node.status == 0,
    }
}

fn options(body: &[u8]) -> Result<Vec<OptionInfo>, WireError> {
    let (options, _) = DescribeOptionsResponse::decode(body).map_err(cold("topic options"))?;
    Ok(options.entries.into_iter().map(|o| OptionInfo { key: o.key.to_string() }).collect())
}

fn streams(body: &[u8]) -> Result<Vec<StreamInfo>, WireError> {
    let (list, _) = GetStreamsResponse::decode(body).map_err(cold("stream list"))?;
    Ok(list.streams.into_iter().map(stream_info).collect())
}

/// The counters of a stream, which [`StreamInfo`] has no place for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the members have the names that Iggy gives them")]
pub struct StreamTotals {
    pub created_at: u64,
    pub topics: u32,
    pub messages: u64,
    pub bytes: u64,
}

/// The counters in a 0.9 server's list of streams, by name.
pub(crate) fn stream_totals(body: &[u8]) -> Result<BTreeMap<Arc<str>, StreamTotals>, WireError> {
    let (list, _) = GetStreamsResponse::decode(body).map_err(cold("stream list"))?;
    let entry = |stream: StreamResponse| {
        let totals = StreamTotals {
            created_at: stream.created_at,
            topics: stream.topics_count,
            messages: stream.messages_count,
            bytes: stream.size_bytes,
        };
        (stream.name.as_str().into(), totals)
    };
    Ok(list.streams.into_iter().map(entry).collect())
}

fn topics(body: &[u8]) -> Result<Vec<TopicInfo>, WireError> {
    let (list, _) = GetTopicsResponse::decode(body).map_err(cold("topic list"))?;
    Ok(list.topics.into_iter().map(topic_info).collect())
}

fn topic(body: &[u8]) -> Result<TopicInfo, WireError> {
    let (reply, _) = GetTopicResponse::decode(body).map_err(cold("topic"))?;
    let options = option_texts(&reply.topic.options);
    let options = options.chain(option_texts(&reply.topic.derived_options)).collect();
    let mut info = TopicInfo { options, ..topic_info(reply.topic) };
    info.partitions = reply
        .partitions
        .into_iter()
        .map(|p| PartitionInfo {
            id: p.id,
            created_at: p.created_at,
            current_offset: p.current_offset,
            messages_count: p.messages_count,
        })
        .collect();
    Ok(info)
}

fn stream_info(stream: StreamResponse) -> StreamInfo {
    StreamInfo {
        name: stream.name.to_string(),
        created_at: stream.created_at,
        topics: stream.topics_count,
    }
}

fn topic_info(topic: TopicHeader) -> TopicInfo {
    TopicInfo {
        name: topic.name.to_string(),
        created_at: topic.created_at,
        partitions_count: topic.partitions_count,
        message_expiry: topic.message_expiry,
        compression: topic.compression_algorithm,
        max_size: topic.max_topic_size,
        size: topic.size_bytes,
        messages_count: topic.messages_count,
        options: Vec::new(),
        partitions: Vec::new(),
    }
}

fn option_texts(options: &WireOptions) -> impl Iterator<Item = TopicOption> {
    options.iter().map(|entry| TopicOption {
        key: String::from_utf8_lossy(entry.key).into_owned(),
        value: value_text(entry.value_kind.0, entry.value),
    })
}

/// Converts an error of the protocol crate.
fn cold(what: &'static str) -> impl Fn(ProtocolError) -> WireError {
    move |error| match error {
        ProtocolError::UnexpectedEof { need, have, .. } => {
            WireError::Truncated { what, need, have }
        }
        other => WireError::Invalid { what, seen: other.to_string(), expected: "its layout" },
    }
}

#[cfg(test)]
mod tests {
    use iggy_binary_protocol::requests::system::AttachConsumerSessionRequest;
    use iggy_binary_protocol::{WireEncode, WireName, encode_user_headers};

    use super::*;

    fn header(operation: u8) -> ReplyHeader {
        ReplyHeader { operation, ..ReplyHeader::default() }
    }

    fn block(entries: &[(u8, &[u8], u8, &[u8])]) -> WireOptions {
        let mut buf = bytes::BytesMut::new();
        encode_user_headers(entries, &mut buf);
        WireOptions::from_bytes(buf.freeze()).unwrap()
    }

    fn topic_row(name: &str) -> TopicHeader {
        TopicHeader {
            id: 4,
            created_at: 1_700_000_000_000_000,
            partitions_count: 3,
            message_expiry: u64::MAX,
            compression_algorithm: 2,
            max_topic_size: 5,
            size_bytes: 6,
            messages_count: 7,
            name: WireName::new(name).unwrap(),
            options: block(&[(2, b"durability", 2, b"persisted")]),
            derived_options: block(&[(2, b"segment_size", 12, &1_048_576u64.to_le_bytes())]),
        }
    }

    #[test]
    fn a_topic_list_keeps_what_identifies_each_topic() {
        let rows = vec![topic_row("one"), topic_row("two")];
        let body = GetTopicsResponse { topics: rows }.to_bytes();
        let reply = decode(Expect::Topics, &header(OP_NON_REPLICATED), body).unwrap().unwrap();
        let Reply::Topics(topics) = reply else { panic!("{reply:?}") };
        let names: Vec<_> = topics.iter().map(|t| t.name.as_str()).collect();
        assert_eq!(names, ["one", "two"]);
        assert_eq!(
            topics[1],
            TopicInfo {
                name: "two".into(),
                created_at: 1_700_000_000_000_000,
                partitions_count: 3,
                message_expiry: u64::MAX,
                compression: 2,
                max_size: 5,
                size: 6,
                messages_count: 7,
                options: Vec::new(),
                partitions: Vec::new(),
            }
        );
        for empty in [Bytes::new(), Bytes::from_static(&[0; 4])] {
            let reply = decode(Expect::Topics, &header(OP_NON_REPLICATED), empty).unwrap().unwrap();
            assert!(matches!(reply, Reply::Topics(topics) if topics.is_empty()));
        }
    }

    #[test]
    fn option_values_of_every_kind_have_a_text() {
        for (kind, value, text) in [
            (2u8, &b"none"[..], "none"),
            (3, &[1], "true"),
            (3, &[0], "false"),
            (4, &[0xff], "-1"),
            (5, &[0xfe, 0xff], "-2"),
            (6, &(-3i32).to_le_bytes(), "-3"),
            (7, &i64::MIN.to_le_bytes(), "-9223372036854775808"),
            (8, &(-5i128).to_le_bytes(), "-5"),
            (9, &[200], "200"),
            (10, &[0, 1], "256"),
            (11, &7u32.to_le_bytes(), "7"),
            (12, &u64::MAX.to_le_bytes(), "18446744073709551615"),
            (13, &9u128.to_le_bytes(), "9"),
            (14, &1.5f32.to_le_bytes(), "1.5"),
            (15, &(-0.25f64).to_le_bytes(), "-0.25"),
            (1, &[0xab, 0x0c], "ab0c"),
            (2, &[0xff], "ff"),
            (12, &[1, 2], "0102"),
            (99, &[7], "07"),
        ] {
            assert_eq!(value_text(kind, value), text, "kind {kind}");
        }
    }

    #[test]
    fn the_confirmation_of_the_named_partition_counts() {
        let row = |partition: u32, offset: u64| {
            [&[0; 8][..], &partition.to_le_bytes(), &offset.to_le_bytes()].concat()
        };
        let body = [&2u32.to_le_bytes()[..], &row(1, 10), &row(2, 20)].concat();
        assert_eq!(sent(&body, Some(2)), Ok(Some(20)));
        assert_eq!(sent(&body, None), Ok(Some(10)));
        assert!(sent(&body, Some(3)).unwrap_err().to_string().contains("partition"));
    }

    #[test]
    fn an_error_is_found_by_status_first_and_then_in_the_section() {
        let rejected = Bytes::from([&[1, 0, 0, 0, 0, 0, 0, 0][..], &58u32.to_le_bytes()].concat());
        let both = ReplyHeader { status: 5, ..header(OP_CREATE_STREAM) };
        let code = |outcome: Result<Result<Bytes, ServerError>, WireError>| {
            outcome.unwrap().unwrap_err().code
        };
        assert_eq!(code(outcome(&both, rejected.clone())), 5);
        for operation in [1, 64, 65, 68, 128, 138, 149, 161, 162] {
            assert_eq!(code(outcome(&header(operation), rejected.clone())), 58);
        }
        for operation in [2, 3, 160] {
            assert_eq!(outcome(&header(operation), rejected.clone()), Ok(Ok(rejected.clone())));
        }
        let zero = Bytes::from_static(&[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert!(outcome(&header(OP_CREATE_STREAM), zero).is_err(), "a rejection without a code");
    }

    #[test]
    fn a_route_names_the_primary_and_a_cut_one_is_refused() {
        let primary = ClusterNodeResponse {
            name: "node-2".to_owned(),
            ip: "10.0.0.3".to_owned(),
            tcp_port: 8090,
            quic_port: 1,
            http_port: 2,
            websocket_port: 3,
            role: 1,
            status: 0,
        };
        let consumer_session =
            AttachConsumerSessionRequest { client_id: 9, session: 7, metadata_watermark: 5 };
        let body = PollRoutingResponse { consumer_session, primary }.to_bytes();
        let reply = decode(Expect::Primary, &header(OP_NON_REPLICATED), body.clone());
        let Reply::Primary(node) = reply.unwrap().unwrap() else { panic!("another reply") };
        let named = (node.name.as_str(), node.ip.as_str(), node.tcp_port, node.leader);
        assert_eq!(named, ("node-2", "10.0.0.3", 8090, false));
        for end in 0..body.len() {
            let cut = decode(Expect::Primary, &header(OP_NON_REPLICATED), body.slice(..end));
            assert!(cut.is_err(), "cut at {end}");
        }
    }

    #[test]
    fn a_cluster_of_more_nodes_than_any_has_is_refused() {
        let node = |n: usize| ClusterNodeResponse {
            name: format!("node-{n}"),
            ip: "10.0.0.3".to_owned(),
            tcp_port: 8090,
            quic_port: 1,
            http_port: 2,
            websocket_port: 3,
            role: 1,
            status: 0,
        };
        let roster = |count: usize| {
            let nodes = (0..count).map(node).collect();
            let body = ClusterMetadataResponse { name: "c".to_owned(), nodes }.to_bytes();
            decode(Expect::Cluster, &header(OP_NON_REPLICATED), body)
        };
        let Reply::Cluster(most) = roster(MOST_NODES).unwrap().unwrap() else { panic!("another") };
        assert_eq!(most.len(), MOST_NODES);
        let refused = roster(MOST_NODES + 1).unwrap_err();
        assert!(refused.to_string().contains("saw 65 nodes, expected at most 64"), "{refused}");
    }

    #[test]
    fn a_server_without_routes_is_told_apart_from_one_that_refuses() {
        let unknown = ReplyHeader { status: 3, ..header(OP_NON_REPLICATED) };
        let refused = decode(Expect::Primary, &unknown, Bytes::new()).unwrap().unwrap_err();
        assert!(refused.is_unsupported());
        let busy = ReplyHeader { status: 58, ..header(OP_NON_REPLICATED) };
        let refused = decode(Expect::Primary, &busy, Bytes::new()).unwrap().unwrap_err();
        assert!(!refused.is_unsupported() && refused.is_not_accepted());
    }

    #[test]
    fn a_poll_reply_with_a_count_and_no_records_is_refused() {
        let body = |count: u32, records: &[u8]| {
            Bytes::from([&[0; 12][..], &count.to_le_bytes(), records].concat())
        };
        assert!(polled(body(1, b"")).is_err());
        assert!(polled(body(0, b"x")).is_err());
        assert_eq!(polled(body(0, b"")).unwrap().records, Bytes::new());
        assert_eq!(polled(body(1, b"x")).unwrap().count, 1);
    }
}
