//! Encodes requests. A request becomes one small buffer of exactly its size. A send also refers to
//! the message frames of its record, so the driver needs one vectored write and copies no payload.
//!
//! ```text
//! poll  header | consumer 01 01 04 id:4 | stream | topic | 01 partition:4
//!              | strategy:1 value:8 | count:4 | auto_commit 00
//! route header | the body of a poll, with auto_commit 01, which stores nothing here
//! send  header | length:4 | stream | topic | partitioning | count:4 | batch header:256 ‖ frames
//! names         02 length:1 utf-8          partitioning  01 00 or 02 04 partition:4
//! ```
//!
//! `length` counts from the stream through the count. A request that changes metadata carries a
//! checksum of its body, so that the server notices if a request number is reused with another
//! body. Sends and reads carry none, because it would cost one more pass over the bytes.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use iggy_binary_protocol::requests::{partitions, streams, system, topics, users};
use iggy_binary_protocol::{
    ClientVersionInfo, IGGY_PROTOCOL_VERSION, WireEncode, WireIdentifier, WireName, WireOptions,
    WirePollingStrategy, codes,
};
use twox_hash::XxHash3_64;

use super::blob::BATCH_HEADER_LEN;
use super::build::encode_typed;
use super::command::{PollFrom, Request, SendTo, TopicOption};
use super::decode::Expect;
use super::dialect::Dialect;
use super::error::WireError;
use super::frame::{
    HEADER_LEN, MAX_REQUEST, OP_CREATE_PARTITIONS, OP_CREATE_STREAM, OP_CREATE_TOPIC, OP_LOGOUT,
    OP_NON_REPLICATED, OP_REGISTER, OP_SEND, RequestHeader,
};
use super::layout::{bad_length, put_consumer, put_name};
use super::management;
use super::record::{Relay, encode_header};
use crate::secret::{Secret, wiped};
use crate::time::UnixMicros;

/// The consumer id that every poll request carries. The server never stores an offset under it,
/// because our polls say where to start and never auto-commit. Another consumer may therefore use
/// the same id.
pub const POLL_CONSUMER_ID: u32 = 1;

/// What this client calls itself at login.
pub const SDK_NAME: &str = "tidegate";

/// How a connection logs in. `Debug` never shows the secret.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// User and password.
    Password {
        /// User name, 1 to 255 bytes.
        username: String,
        /// Password, at most 255 bytes.
        password: Secret,
    },
    /// Personal access token, at most 255 bytes.
    Token(Secret),
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Credentials::Password { username, .. } => {
                write!(f, "password of {username:?} (hidden)")
            }
            Credentials::Token(_) => f.write_str("token (hidden)"),
        }
    }
}

/// A request ready for one vectored write: `head`, then `tail`, then `more`.
#[derive(Clone)]
pub struct Outgoing {
    /// The request's header and body. For a send, it is everything up to and including the batch
    /// header.
    pub head: Bytes,
    /// The message frames of a send. They share the record's buffer, so they are not copied.
    pub tail: Option<Bytes>,
    /// Further message frames of a send, if its batch was merged from several buffers.
    pub more: Vec<Bytes>,
}

/// The fields of a request's header that identify the client, its session and the request's number.
/// They are the same for every kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The id that the client chose at its login.
    pub client: u128,
    /// The session id from the reply to the login, or 0 in the login itself.
    pub session: u64,
    /// The request's number, which its reply repeats. It is 0 in a login.
    pub number: u64,
}

impl fmt::Debug for Outgoing {
    // The bytes are not printed, because a login request contains the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Outgoing({} bytes)", self.len())
    }
}

impl Outgoing {
    /// Length of the whole frame.
    #[expect(clippy::len_without_is_empty, reason = "a frame is never shorter than its header")]
    pub fn len(&self) -> usize {
        self.parts().map(Bytes::len).fold(0, usize::saturating_add)
    }

    /// Iterates over the buffers that make up the request, in order.
    pub fn parts(&self) -> impl Iterator<Item = &Bytes> {
        [&self.head].into_iter().chain(&self.tail).chain(&self.more)
    }

    /// Returns the same request in a buffer that is overwritten with zeros when it is dropped.
    pub(super) fn zeroed_on_drop(self) -> Outgoing {
        Outgoing { head: wiped(self.head.into()), ..self }
    }
}

/// Encodes `request` for server 0.9.
pub fn encode(request: &Request, envelope: Envelope) -> Result<Outgoing, WireError> {
    encode_request_body(request, Dialect::V09)?.finish_with_body_checksum(envelope)
}

/// Encodes the body of `request`, and leaves the header empty because it differs between the server
/// versions.
pub(super) fn encode_request_body(
    request: &Request,
    dialect: Dialect,
) -> Result<UnfinishedRequest, WireError> {
    let Some((operation_code, header_and_body)) = encode_head(request)? else {
        return management::encode_body(request, dialect);
    };
    let (message_frames, further_message_frames) = match request {
        Request::Send { record, .. } => (Some(record.blob().clone()), record.more().to_vec()),
        _ => (None, Vec::new()),
    };
    Ok(UnfinishedRequest {
        operation_code,
        command_code: command_code(request),
        header_and_body,
        message_frames,
        further_message_frames,
    })
}

/// The operation, and everything before the message frames. `None` for a request of `management`.
fn encode_head(request: &Request) -> Result<Option<(u8, BytesMut)>, WireError> {
    Ok(Some(match request {
        Request::Ping | Request::ClusterMetadata | Request::Streams => {
            (OP_NON_REPLICATED, buffer_with_blank_header(0))
        }
        Request::DescribeTopicOptions => {
            let scope = system::describe_options::OPTIONS_SCOPE_TOPIC;
            let body = system::DescribeOptionsRequest { scope };
            (OP_NON_REPLICATED, encode_with_iggy_codec(&body))
        }
        Request::Stream { stream } => {
            let body = streams::GetStreamRequest { stream_id: stream_identifier(stream)? };
            (OP_NON_REPLICATED, encode_with_iggy_codec(&body))
        }
        Request::Topics { stream } => {
            let body = topics::GetTopicsRequest { stream_id: stream_identifier(stream)? };
            (OP_NON_REPLICATED, encode_with_iggy_codec(&body))
        }
        Request::Topic { stream, topic } => {
            let stream_id = stream_identifier(stream)?;
            let body = topics::GetTopicRequest { stream_id, topic_id: topic_identifier(topic)? };
            (OP_NON_REPLICATED, encode_with_iggy_codec(&body))
        }
        Request::CreateStream { stream } => {
            let body = streams::CreateStreamRequest {
                name: checked_wire_name("stream name", stream)?,
                options: WireOptions::empty(),
            };
            (OP_CREATE_STREAM, encode_with_iggy_codec(&body))
        }
        Request::CreateTopic { stream, topic, partitions, options } => {
            let body = topics::CreateTopicRequest {
                stream_id: stream_identifier(stream)?,
                partitions_count: *partitions,
                name: checked_wire_name("topic name", topic)?,
                options: encode_topic_options(options)?,
            };
            (OP_CREATE_TOPIC, encode_with_iggy_codec(&body))
        }
        Request::CreatePartitions { stream, topic, add } => {
            let body = partitions::CreatePartitionsRequest {
                stream_id: stream_identifier(stream)?,
                topic_id: topic_identifier(topic)?,
                partitions_count: *add,
            };
            (OP_CREATE_PARTITIONS, encode_with_iggy_codec(&body))
        }
        Request::Poll { stream, topic, partition, from, count } => {
            (OP_NON_REPLICATED, encode_poll(stream, topic, *partition, *from, *count, false)?)
        }
        Request::FirstSince { stream, topic, partition, time } => {
            (OP_NON_REPLICATED, encode_poll_since(stream, topic, *partition, *time, 1)?)
        }
        Request::PollSince { stream, topic, partition, time, count } => {
            (OP_NON_REPLICATED, encode_poll_since(stream, topic, *partition, *time, *count)?)
        }
        Request::Primary { stream, topic, partition } => {
            (OP_NON_REPLICATED, encode_poll(stream, topic, *partition, PollFrom::Last, 1, true)?)
        }
        Request::Send { stream, topic, to, record } => {
            (OP_SEND, encode_send_head(stream, topic, *to, record)?)
        }
        Request::Logout => (OP_LOGOUT, buffer_with_blank_header(0)),
        _ => return Ok(None),
    }))
}

/// Encodes a login. Its buffer is overwritten with zeros when it is dropped.
pub fn encode_login(credentials: &Credentials, client: u128) -> Result<Outgoing, WireError> {
    let version_info = ClientVersionInfo {
        protocol_version: IGGY_PROTOCOL_VERSION,
        sdk_name: checked_wire_name("client name", SDK_NAME)?,
        sdk_version: checked_wire_name("client version", env!("CARGO_PKG_VERSION"))?,
    };
    let head = match credentials {
        Credentials::Password { username, password } => {
            encode_with_iggy_codec(&users::LoginRegisterRequest {
                version_info,
                username: checked_wire_name("user name", username)?,
                password: checked_secret_text("password", password.expose())?.into(),
                client_context: None,
            })
        }
        Credentials::Token(token) => encode_with_iggy_codec(&users::LoginRegisterWithPatRequest {
            version_info,
            token: checked_secret_text("personal access token", token.expose())?.into(),
            client_context: None,
        }),
    };
    let envelope = Envelope { client, session: 0, number: 0 };
    UnfinishedRequest::new(OP_REGISTER, 0, head)
        .finish_with_body_checksum(envelope)
        .map(Outgoing::zeroed_on_drop)
}

/// The length of the request that sends a record of `record_len` bytes. No server accepts a request
/// above [`MAX_REQUEST`], so [`encode`] refuses it.
pub fn send_frame_len(stream: &str, topic: &str, to: SendTo, record_len: usize) -> usize {
    [HEADER_LEN, 4, send_metadata_len(stream, topic, to), record_len]
        .into_iter()
        .fold(0, usize::saturating_add)
}

impl Request {
    /// Whether the server answers without replicating anything.
    pub fn is_read(&self) -> bool {
        Expect::of(self).operation() == OP_NON_REPLICATED
    }
}

/// The command code in the header of a read. It is 0 for a write, which the header's operation byte
/// identifies.
fn command_code(request: &Request) -> u32 {
    match request {
        Request::Ping => codes::PING_CODE,
        Request::ClusterMetadata => codes::GET_CLUSTER_METADATA_CODE,
        Request::DescribeTopicOptions => codes::DESCRIBE_OPTIONS_CODE,
        Request::Streams => codes::GET_STREAMS_CODE,
        Request::Stream { .. } => codes::GET_STREAM_CODE,
        Request::Topics { .. } => codes::GET_TOPICS_CODE,
        Request::Topic { .. } => codes::GET_TOPIC_CODE,
        Request::Poll { .. } | Request::FirstSince { .. } | Request::PollSince { .. } => {
            codes::POLL_MESSAGES_CODE
        }
        Request::Primary { .. } => codes::GET_POLL_ROUTING_CODE,
        _ => 0,
    }
}

fn encode_poll_since(
    stream: &str,
    topic: &str,
    partition: u32,
    time: UnixMicros,
    count: u32,
) -> Result<BytesMut, WireError> {
    let from = (WirePollingStrategy::timestamp(0).kind, time.0);
    encode_poll_with_strategy(stream, topic, partition, from, count, false)
}

fn encode_poll(
    stream: &str,
    topic: &str,
    partition: u32,
    from: PollFrom,
    count: u32,
    auto_commit: bool,
) -> Result<BytesMut, WireError> {
    let strategy = match from {
        PollFrom::Offset(offset) => (1, offset),
        PollFrom::First => (3, 0),
        PollFrom::Last => (4, 0),
    };
    encode_poll_with_strategy(stream, topic, partition, strategy, count, auto_commit)
}

/// Encodes a poll whose starting point is given as the protocol's strategy code and its value.
pub(super) fn encode_poll_with_strategy(
    stream: &str,
    topic: &str,
    partition: u32,
    (kind, value): (u8, u64),
    count: u32,
    auto_commit: bool,
) -> Result<BytesMut, WireError> {
    let mut buf = buffer_with_blank_header(
        stream_and_topic_names_len(stream, topic).saturating_add(7 + 5 + 9 + 4 + 1),
    );
    put_consumer(&mut buf, POLL_CONSUMER_ID);
    put_name(&mut buf, "stream name", stream)?;
    put_name(&mut buf, "topic name", topic)?;
    buf.put_u8(1);
    buf.put_u32_le(partition);
    buf.put_u8(kind);
    buf.put_u64_le(value);
    buf.put_u32_le(count);
    buf.put_u8(auto_commit.into());
    Ok(buf)
}

fn encode_send_head(
    stream: &str,
    topic: &str,
    to: SendTo,
    record: &Relay,
) -> Result<BytesMut, WireError> {
    let metadata = send_metadata_len(stream, topic, to);
    let mut buf = buffer_with_blank_header(metadata.saturating_add(4 + BATCH_HEADER_LEN));
    buf.put_u32_le(u32::try_from(metadata).unwrap_or(u32::MAX));
    put_name(&mut buf, "stream name", stream)?;
    put_name(&mut buf, "topic name", topic)?;
    match to {
        SendTo::Partition(partition) => {
            buf.put_slice(&[2, 4]);
            buf.put_u32_le(partition);
        }
        SendTo::Balanced => buf.put_slice(&[1, 0]),
    }
    buf.put_u32_le(record.count());
    buf.put_slice(&record.header());
    Ok(buf)
}

/// Allocates a request's buffer, with a zeroed header and room for `body` bytes after it.
pub(super) fn buffer_with_blank_header(body: usize) -> BytesMut {
    let mut buf = BytesMut::with_capacity(HEADER_LEN.saturating_add(body));
    buf.put_bytes(0, HEADER_LEN);
    buf
}

fn encode_with_iggy_codec(body: &impl WireEncode) -> BytesMut {
    let mut buf = buffer_with_blank_header(body.encoded_size());
    body.encode(&mut buf);
    buf
}

/// A request whose body is encoded, and whose header is still filled with zeros.
pub(super) struct UnfinishedRequest {
    operation_code: u8,
    pub command_code: u32,
    pub header_and_body: BytesMut,
    message_frames: Option<Bytes>,
    further_message_frames: Vec<Bytes>,
}

impl UnfinishedRequest {
    pub fn new(operation: u8, code: u32, head: BytesMut) -> UnfinishedRequest {
        UnfinishedRequest {
            operation_code: operation,
            command_code: code,
            header_and_body: head,
            message_frames: None,
            further_message_frames: Vec::new(),
        }
    }

    pub fn finish_with_body_checksum(self, envelope: Envelope) -> Result<Outgoing, WireError> {
        let checksum = match self.operation_code {
            OP_NON_REPLICATED | OP_SEND => 0,
            _ => XxHash3_64::oneshot(self.header_and_body.get(HEADER_LEN..).unwrap_or_default()),
        };
        self.finish_header(envelope, checksum.into())
    }

    /// Fills in the header, now that the length is known.
    pub fn finish_header(
        self,
        envelope: Envelope,
        request_checksum: u128,
    ) -> Result<Outgoing, WireError> {
        let UnfinishedRequest {
            operation_code: operation,
            command_code: code,
            header_and_body: mut head,
            message_frames: tail,
            further_message_frames: more,
        } = self;
        let rest = Outgoing { head: Bytes::new(), tail, more };
        let length = head.len().saturating_add(rest.len());
        let size = u32::try_from(length).ok().filter(|_| length <= MAX_REQUEST);
        let size =
            size.ok_or_else(|| bad_length("request frame", length, "at most 67108864 bytes"))?;
        let Envelope { client, session, number: request } = envelope;
        let header =
            RequestHeader { size, client, request_checksum, request, operation, session, code };
        if let Some(bytes) = head.first_chunk_mut::<HEADER_LEN>() {
            header.encode_into(bytes);
        }
        Ok(Outgoing { head: head.freeze(), ..rest })
    }
}

/// The length of a send's fields from the stream name through the message count.
fn send_metadata_len(stream: &str, topic: &str, to: SendTo) -> usize {
    let to_len = match to {
        SendTo::Partition(_) => 6,
        SendTo::Balanced => 2,
    };
    stream_and_topic_names_len(stream, topic).saturating_add(to_len + 4)
}

fn stream_and_topic_names_len(stream: &str, topic: &str) -> usize {
    4usize.saturating_add(stream.len()).saturating_add(topic.len())
}

fn checked_wire_name(what: &'static str, text: &str) -> Result<WireName, WireError> {
    WireName::new(text).map_err(|_| bad_length(what, text.len(), "1 to 255 bytes"))
}

fn stream_identifier(stream: &str) -> Result<WireIdentifier, WireError> {
    Ok(WireIdentifier::String(checked_wire_name("stream name", stream)?))
}

fn topic_identifier(topic: &str) -> Result<WireIdentifier, WireError> {
    Ok(WireIdentifier::String(checked_wire_name("topic name", topic)?))
}

fn checked_secret_text(what: &'static str, text: &str) -> Result<String, WireError> {
    match u8::try_from(text.len()) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err(bad_length(what, text.len(), "at most 255 bytes")),
    }
}

/// The topic options that are sent as 64-bit numbers. If they were sent as text, the server would
/// require a unit for some of them, such as a duration for `message_expiry`.
const U64_TOPIC_OPTIONS: [&str; 4] =
    ["message_expiry", "max_topic_size", "segment_size", "size_of_messages_required_to_save"];
const VALUE_KIND_UINT64: u8 = 12;

pub(super) fn encode_topic_options(options: &[TopicOption]) -> Result<WireOptions, WireError> {
    let mut block = Vec::new();
    for option in options {
        if U64_TOPIC_OPTIONS.contains(&option.key.as_str())
            && let Ok(number) = option.value.parse::<u64>()
        {
            encode_typed(&mut block, &option.key, VALUE_KIND_UINT64, &number.to_le_bytes());
        } else if !encode_header(&mut block, &option.key, &option.value) {
            let seen = option.key.len().max(option.value.len());
            return Err(bad_length("topic option key or value", seen, "1 to 255 bytes each"));
        }
    }
    WireOptions::from_bytes(Bytes::from(block)).map_err(|why| WireError::Invalid {
        what: "topic options",
        seen: why.to_string(),
        expected: "distinct keys, at most 1024 and 100000 bytes",
    })
}
