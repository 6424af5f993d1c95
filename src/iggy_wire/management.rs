//! Requests about consumer groups, offsets, topic options and users, in both dialects.
//!
//! ```text
//! groups        stream | topic            → { id:4 partitions:4 members:4 name:1+n } to the end
//! get offset    kind:1 name | stream | topic | 01 partition:4  → partition:4 current:8 stored:8
//! store offset  the same | offset:8 | ack 01
//! delete offset the same | ack 01
//! set grants    user | 01 | permissions:4+n
//! update, 0.9   stream | topic | name:1+n | options
//! update, 0.10  scope 01 | stream | topic | resets 00 | options
//! ```

use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use iggy_binary_protocol::requests::system::OPTIONS_SCOPE_TOPIC;
use iggy_binary_protocol::{KIND_CONSUMER, KIND_CONSUMER_GROUP, codes};

use super::blob::BATCH_HEADER_LEN;
use super::command::{Node, Polled, Reply, Request, TopicOption};
use super::decode::{self, Expect, StreamTotals};
use super::dialect::Dialect;
use super::encode::{UnfinishedRequest, buffer_with_blank_header, encode_topic_options};
use super::error::WireError;
use super::grants::{Grants, Query};
use super::layout::{Reader, put_consumer, put_name, put_short};
use super::v010;

pub(super) const OP_DELETE_STREAM: u8 = 130;
pub(super) const OP_UPDATE_TOPIC: u8 = 133;
pub(super) const OP_DELETE_TOPIC: u8 = 134;
pub(super) const OP_CREATE_GROUP: u8 = 139;
pub(super) const OP_DELETE_GROUP: u8 = 140;
pub(super) const OP_CREATE_USER: u8 = 141;
pub(super) const OP_SET_GRANTS: u8 = 145;
pub(super) const OP_JOIN_GROUP: u8 = 148;
pub(super) const OP_LEAVE_GROUP: u8 = 149;
pub(super) const OP_STORE_OFFSET: u8 = 161;
pub(super) const OP_DELETE_OFFSET: u8 = 162;
/// The operation byte that changes options on 0.10.
pub(crate) const OP_UPDATE_RESOURCE: u8 = 150;
/// The operation byte in replies to [`OP_UPDATE_RESOURCE`] for a topic.
pub(crate) const OP_TOPIC_UPDATED: u8 = 73;
/// A stored offset is confirmed when a quorum has it.
const ACK_QUORUM: u8 = 1;

/// The consumer kind of a group that is managed outside Iggy.
pub(crate) const KIND_EXTERNAL_GROUP: u8 = 3;

/// The owner of a stored offset.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the members have the names that Iggy gives them")]
pub enum Consumer {
    Group(Arc<str>),
    /// Only on 0.10: a group's second set of offsets, which the Kafka gateway uses. Such an offset
    /// names the next message, and is stored without a membership or a check.
    External(Arc<str>),
    /// A consumer outside any group.
    Named(Arc<str>),
    Numbered(u32),
}

impl Consumer {
    pub fn name(&self) -> Arc<str> {
        match self {
            Consumer::Group(name) | Consumer::External(name) | Consumer::Named(name) => {
                name.clone()
            }
            Consumer::Numbered(id) => id.to_string().into(),
        }
    }

    /// The consumer, or the external side of its group.
    pub fn of_kind(&self, is_external: bool) -> Consumer {
        if is_external { Consumer::External(self.name()) } else { self.clone() }
    }
}

impl fmt::Display for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Consumer::Group(name) | Consumer::External(name) => write!(f, "group {name:?}"),
            Consumer::Named(name) => write!(f, "consumer {name:?}"),
            Consumer::Numbered(id) => write!(f, "consumer {id}"),
        }
    }
}

/// A consumer group of one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the members have the names that Iggy gives them")]
pub struct GroupInfo {
    pub id: u32,
    pub name: String,
    pub members: u32,
    /// The server keeps [`Consumer::External`] offsets too.
    pub may_be_external: bool,
}

impl Request {
    /// The query for the node of a 0.9 cluster that takes this call, if it stores an offset.
    pub(crate) fn route_query(&self) -> Option<Query> {
        let Request::StoreOffset { stream, topic, consumer, partition, .. } = self else {
            return None;
        };
        let mut key = BytesMut::new();
        put_offset_key(&mut key, (stream, topic), consumer, *partition).ok()?;
        Some(Query::OffsetRoute(key.freeze()))
    }
}

/// Encodes the body of a request that `encode::encode_request_body` passes on.
pub(super) fn encode_body(
    request: &Request,
    dialect: Dialect,
) -> Result<UnfinishedRequest, WireError> {
    let mut body = buffer_with_blank_header(0);
    let code = match request {
        Request::Groups { stream, topic } => {
            put_topic(&mut body, stream, topic)?;
            codes::GET_CONSUMER_GROUPS_CODE
        }
        Request::CreateGroup { stream, topic, group } => {
            put_topic(&mut body, stream, topic)?;
            put_short(&mut body, "group name", group, 1)?;
            0
        }
        Request::DeleteGroup { stream, topic, group }
        | Request::JoinGroup { stream, topic, group }
        | Request::LeaveGroup { stream, topic, group } => {
            put_topic(&mut body, stream, topic)?;
            put_name(&mut body, "group name", group)?;
            0
        }
        Request::Offset { stream, topic, consumer, partition } => {
            put_offset_key(&mut body, (stream, topic), consumer, *partition)?;
            codes::GET_CONSUMER_OFFSET_CODE
        }
        Request::StoreOffset { stream, topic, consumer, partition, offset } => {
            put_offset_key(&mut body, (stream, topic), consumer, *partition)?;
            offset.iter().for_each(|offset| body.put_u64_le(*offset));
            body.put_u8(ACK_QUORUM);
            0
        }
        Request::UpdateTopic { stream, topic, options } => {
            return update(dialect, (stream, topic), options);
        }
        Request::StreamIds | Request::StreamTotals => codes::GET_STREAMS_CODE,
        Request::TopicIds { stream } => {
            put_name(&mut body, "stream name", stream)?;
            codes::GET_TOPICS_CODE
        }
        Request::DeleteStream { stream } => {
            put_name(&mut body, "stream name", stream)?;
            0
        }
        Request::DeleteTopic { stream, topic } => {
            put_topic(&mut body, stream, topic)?;
            0
        }
        Request::Stats => codes::GET_STATS_CODE,
        Request::Users => codes::GET_USERS_CODE,
        Request::OwnUser => codes::GET_ME_CODE,
        Request::Grants { user } => {
            put_name(&mut body, "user name", user)?;
            codes::GET_USER_CODE
        }
        Request::Tokens => codes::GET_PERSONAL_ACCESS_TOKENS_CODE,
        Request::CreateUser { user, password } => {
            put_new_user(&mut body, user, password.expose())?;
            0
        }
        Request::SetGrants { user, grants } => {
            put_name(&mut body, "user name", user)?;
            grants.encode(&mut body);
            0
        }
        _ => return Err(not_managing(request)),
    };
    Ok(UnfinishedRequest::new(Expect::of(request).operation(), code, body))
}

/// Decodes the reply to [`Request::route_query`]: the primary, and the query that attaches a
/// connection there to the session that asked.
pub(crate) fn offset_route(body: &[u8]) -> Result<(Node, Query), WireError> {
    let session = Reader::new(body).bytes(32, "session of a route")?;
    Ok((decode::primary(body)?, Query::Attach(Bytes::copy_from_slice(session))))
}

fn not_managing(request: &Request) -> WireError {
    let seen = Expect::of(request).name().to_owned();
    WireError::Invalid { what: "request", seen, expected: "a managing one" }
}

fn put_new_user(body: &mut BytesMut, user: &str, password: &str) -> Result<(), WireError> {
    put_short(body, "user name", user, 1)?;
    put_short(body, "password", password, 1)?;
    body.put_u8(super::users::ACTIVE);
    Grants(None).encode(body);
    Ok(())
}

fn put_topic(body: &mut BytesMut, stream: &str, topic: &str) -> Result<(), WireError> {
    put_name(body, "stream name", stream)?;
    put_name(body, "topic name", topic)
}

fn put_offset_key(
    body: &mut BytesMut,
    (stream, topic): (&Arc<str>, &Arc<str>),
    consumer: &Consumer,
    partition: u32,
) -> Result<(), WireError> {
    let mut named = |kind, name: &str| {
        body.put_u8(kind);
        put_name(body, "consumer name", name)
    };
    match consumer {
        Consumer::Group(name) => named(KIND_CONSUMER_GROUP, name)?,
        Consumer::External(name) => named(KIND_EXTERNAL_GROUP, name)?,
        Consumer::Named(name) => named(KIND_CONSUMER, name)?,
        Consumer::Numbered(id) => put_consumer(body, *id),
    }
    put_topic(body, stream, topic)?;
    body.put_u8(1);
    body.put_u32_le(partition);
    Ok(())
}

fn update(
    dialect: Dialect,
    (stream, topic): (&Arc<str>, &Arc<str>),
    options: &[TopicOption],
) -> Result<UnfinishedRequest, WireError> {
    let mut body = buffer_with_blank_header(0);
    let operation = match dialect {
        Dialect::V07 | Dialect::V08 | Dialect::V09 => {
            put_topic(&mut body, stream, topic)?;
            put_short(&mut body, "topic name", topic, 1)?;
            OP_UPDATE_TOPIC
        }
        Dialect::V010 => {
            body.put_u8(OPTIONS_SCOPE_TOPIC);
            put_topic(&mut body, stream, topic)?;
            body.put_u8(0);
            OP_UPDATE_RESOURCE
        }
    };
    body.put_slice(encode_topic_options(options)?.as_bytes());
    Ok(UnfinishedRequest::new(operation, 0, body))
}

pub(super) fn stream_totals(dialect: Dialect, body: &[u8]) -> Result<Reply, WireError> {
    if dialect == Dialect::V09 {
        return decode::stream_totals(body).map(Reply::StreamTotals);
    }
    let streams = v010::reply::stream_heads(body)?.into_iter().map(|head| {
        let totals = StreamTotals {
            created_at: head.created_at,
            topics: head.partitions_count,
            messages: head.messages_count,
            bytes: head.size,
        };
        (head.name.into(), totals)
    });
    Ok(Reply::StreamTotals(streams.collect()))
}

pub(super) fn groups(dialect: Dialect, payload: &[u8]) -> Result<Reply, WireError> {
    let mut rest = Reader::new(payload);
    let mut groups = Vec::new();
    while !rest.rest().is_empty() {
        let id = rest.u32("group id")?;
        rest.u32("group partition count")?;
        let members = rest.u32("group member count")?;
        let name = rest.short("group name")?;
        let text = std::str::from_utf8(name).ok().filter(|text| !text.is_empty());
        let text = text.ok_or_else(|| WireError::Invalid {
            what: "group name",
            seen: format!("\"{}\"", name.escape_ascii()),
            expected: "1 to 255 bytes of UTF-8",
        })?;
        let may_be_external = dialect == Dialect::V010;
        groups.push(GroupInfo { id, name: text.to_owned(), members, may_be_external });
    }
    Ok(Reply::Groups(groups))
}

pub(super) fn stored_offset(payload: &[u8]) -> Result<Reply, WireError> {
    if payload.is_empty() {
        return Ok(Reply::Offset(None));
    }
    let mut rest = Reader::new(payload);
    rest.array::<12>("partition and its current offset")?;
    Ok(Reply::Offset(Some(rest.u64("stored offset")?)))
}

/// A record that the server has cut keeps its base offset, so the first frame's delta counts.
pub(super) fn first_offset(polled: &Polled) -> Result<Option<u64>, WireError> {
    if polled.count == 0 {
        return Ok(None);
    }
    let mut rest = Reader::new(&polled.records);
    let mut header = Reader::new(rest.bytes(BATCH_HEADER_LEN, "batch header")?);
    header.u64("batch partition")?;
    let base = header.u64("batch base offset")?;
    rest.array::<24>("message checksum and id")?;
    Ok(Some(base.saturating_add(rest.u32("message offset delta")?.into())))
}

#[cfg(test)]
mod tests;
