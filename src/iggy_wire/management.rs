//! Requests about consumer groups, offsets, topic options and users, in both dialects.
//!
//! [`Request`] and [`Reply`] are released and cannot grow, so [`Call`] and [`Answer`] extend them.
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

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use iggy_binary_protocol::requests::system::OPTIONS_SCOPE_TOPIC;
use iggy_binary_protocol::{KIND_CONSUMER, KIND_CONSUMER_GROUP, WirePollingStrategy, codes};

use super::blob::BATCH_HEADER_LEN;
use super::command::{Node, Polled, Reply, Request, TopicOption};
use super::decode::{self, Expect, StreamTotals, outcome};
use super::dialect::Dialect;
use super::encode::{
    self, Envelope, Outgoing, UnfinishedRequest, buffer_with_blank_header, command_code,
    encode_topic_options,
};
use super::error::{ServerError, WireError};
use super::frame::{OP_NON_REPLICATED, ReplyHeader};
use super::grants::{Grants, Query};
use super::layout::{Reader, put_consumer, put_name, put_short};
use super::users::{self, Ids, UserInfo};
use super::v010::{self, Context, PollLimits, Stamps};
use crate::time::UnixMicros;

const OP_DELETE_STREAM: u8 = 130;
const OP_UPDATE_TOPIC: u8 = 133;
const OP_DELETE_TOPIC: u8 = 134;
const OP_CREATE_GROUP: u8 = 139;
const OP_DELETE_GROUP: u8 = 140;
const OP_SET_GRANTS: u8 = 145;
const OP_JOIN_GROUP: u8 = 148;
const OP_LEAVE_GROUP: u8 = 149;
const OP_STORE_OFFSET: u8 = 161;
const OP_DELETE_OFFSET: u8 = 162;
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
pub(crate) enum Consumer {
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

/// One request. A variant that names no answer gets [`Answer::Done`].
#[derive(Clone, Debug)]
pub(crate) enum Call {
    /// → [`Answer::Plain`].
    Plain(Request),
    /// → [`Answer::Groups`]. A missing topic has no groups, or is refused as not found.
    Groups { stream: Arc<str>, topic: Arc<str> },
    /// "Exists" is 5004.
    CreateGroup { stream: Arc<str>, topic: Arc<str>, group: Arc<str> },
    /// Removes the group's offsets too.
    DeleteGroup { stream: Arc<str>, topic: Arc<str>, group: Arc<str> },
    /// The membership lasts as long as the session.
    JoinGroup { stream: Arc<str>, topic: Arc<str>, group: Arc<str> },
    /// "Not a member" is 5006.
    LeaveGroup { stream: Arc<str>, topic: Arc<str>, group: Arc<str> },
    /// → [`Answer::Offset`]: the last message that the consumer has processed. Needs no membership.
    Offset { stream: Arc<str>, topic: Arc<str>, consumer: Consumer, partition: u32 },
    /// In a group, only the member that owns the partition may store, and only the offset of a
    /// message that has been appended (4100). `None` deletes the offset.
    StoreOffset {
        stream: Arc<str>,
        topic: Arc<str>,
        consumer: Consumer,
        partition: u32,
        offset: Option<u64>,
    },
    /// Changes these options and no others.
    UpdateTopic { stream: Arc<str>, topic: Arc<str>, options: Vec<TopicOption> },
    /// → [`Answer::Offset`]: the first message that was appended at or after `time`.
    FirstSince { stream: Arc<str>, topic: Arc<str>, partition: u32, time: UnixMicros },
    /// → [`Reply::Polled`]: up to `count` messages, from the first that was appended at or after
    /// `time`.
    PollSince { stream: Arc<str>, topic: Arc<str>, partition: u32, time: UnixMicros, count: u32 },
    /// → [`Answer::Ids`].
    StreamIds,
    /// → [`Answer::StreamTotals`].
    StreamTotals,
    /// → [`Answer::Ids`].
    TopicIds { stream: Arc<str> },
    /// → [`Answer::Users`].
    Users,
    /// → [`Answer::UserId`]: the user of this session.
    OwnUser,
    /// → [`Answer::Grants`]. A missing user has none.
    Grants { user: Arc<str> },
    /// Replaces all permissions of the user.
    SetGrants { user: Arc<str>, grants: Grants },
    /// Only a benchmark deletes a stream, and only one that it has created.
    DeleteStream { stream: Arc<str> },
    /// Only a benchmark and `tidegate prune` delete a topic.
    DeleteTopic { stream: Arc<str>, topic: Arc<str> },
    /// → [`Answer::QueryBody`]: the statistics of the node.
    Stats,
}

/// The answer to a [`Call`] that the server accepted.
#[derive(Clone, Debug)]
pub enum Answer {
    Plain(Reply),
    Done,
    Groups(Vec<GroupInfo>),
    Offset(Option<u64>),
    Ids(Ids),
    StreamTotals(BTreeMap<Arc<str>, StreamTotals>),
    Users(Vec<UserInfo>),
    UserId(u32),
    Grants(Grants),
    /// The undecoded body of the reply to a [`Query`].
    QueryBody(Bytes),
}

impl Answer {
    /// The reply to a plain request. Any other answer counts as [`Reply::Done`].
    pub fn into_reply(self) -> Reply {
        if let Answer::Plain(reply) = self { reply } else { Reply::Done }
    }
}

/// A consumer group of one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupInfo {
    pub name: String,
    pub members: u32,
    /// The server keeps [`Consumer::External`] offsets too.
    pub may_be_external: bool,
}

/// What the reply to a [`Call`] must look like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    Plain(Expect),
    /// The result section of this operation.
    Done(u8),
    Groups,
    StoredOffset,
    FirstOffset,
    StreamIds,
    StreamTotals,
    TopicIds,
    Users,
    OwnUser,
    Grants,
    Stats,
}

impl From<Request> for Call {
    fn from(request: Request) -> Call {
        Call::Plain(request)
    }
}

impl Call {
    /// Whether the server answers without replicating anything.
    pub fn is_read(&self) -> bool {
        match self {
            Call::Plain(request) => command_code(request) != 0,
            _ => !matches!(self.expected(), Expected::Done(_)),
        }
    }

    pub fn expected(&self) -> Expected {
        match self {
            Call::Plain(request) => Expected::Plain(Expect::of(request)),
            Call::Groups { .. } => Expected::Groups,
            Call::CreateGroup { .. } => Expected::Done(OP_CREATE_GROUP),
            Call::DeleteGroup { .. } => Expected::Done(OP_DELETE_GROUP),
            Call::JoinGroup { .. } => Expected::Done(OP_JOIN_GROUP),
            Call::LeaveGroup { .. } => Expected::Done(OP_LEAVE_GROUP),
            Call::Offset { .. } => Expected::StoredOffset,
            Call::StoreOffset { offset: None, .. } => Expected::Done(OP_DELETE_OFFSET),
            Call::StoreOffset { .. } => Expected::Done(OP_STORE_OFFSET),
            Call::UpdateTopic { .. } => Expected::Done(OP_UPDATE_TOPIC),
            Call::FirstSince { .. } => Expected::FirstOffset,
            Call::PollSince { .. } => Expected::Plain(Expect::Polled),
            Call::StreamIds => Expected::StreamIds,
            Call::StreamTotals => Expected::StreamTotals,
            Call::TopicIds { .. } => Expected::TopicIds,
            Call::Users => Expected::Users,
            Call::OwnUser => Expected::OwnUser,
            Call::Grants { .. } => Expected::Grants,
            Call::SetGrants { .. } => Expected::Done(OP_SET_GRANTS),
            Call::DeleteStream { .. } => Expected::Done(OP_DELETE_STREAM),
            Call::DeleteTopic { .. } => Expected::Done(OP_DELETE_TOPIC),
            Call::Stats => Expected::Stats,
        }
    }

    /// The query for the node of a 0.9 cluster that takes this call, if it stores an offset.
    pub fn route_query(&self) -> Option<Query> {
        let Call::StoreOffset { stream, topic, consumer, partition, .. } = self else {
            return None;
        };
        let mut key = BytesMut::new();
        put_offset_key(&mut key, (stream, topic), consumer, *partition).ok()?;
        Some(Query::OffsetRoute(key.freeze()))
    }

    /// The frame for server 0.9.
    pub fn encode(&self, envelope: Envelope) -> Result<Outgoing, WireError> {
        self.draft(Dialect::V09)?.finish_with_body_checksum(envelope)
    }

    /// The frame for server 0.10. `limits` apply to a poll.
    pub fn encode_0_10(&self, stamps: Stamps, limits: PollLimits) -> Result<Outgoing, WireError> {
        match self {
            Call::Plain(request) => v010::encode(request, stamps, limits),
            Call::PollSince { .. } => v010::seal_poll(self.draft(Dialect::V010)?, stamps, limits),
            _ => v010::seal(self.draft(Dialect::V010)?, stamps),
        }
    }

    fn draft(&self, dialect: Dialect) -> Result<UnfinishedRequest, WireError> {
        let mut body = buffer_with_blank_header(0);
        let code = match self {
            Call::Plain(request) => return encode::encode_request_body(request),
            Call::Groups { stream, topic } => {
                put_topic(&mut body, stream, topic)?;
                codes::GET_CONSUMER_GROUPS_CODE
            }
            Call::CreateGroup { stream, topic, group } => {
                put_topic(&mut body, stream, topic)?;
                put_short(&mut body, "group name", group, 1)?;
                0
            }
            Call::DeleteGroup { stream, topic, group }
            | Call::JoinGroup { stream, topic, group }
            | Call::LeaveGroup { stream, topic, group } => {
                put_topic(&mut body, stream, topic)?;
                put_name(&mut body, "group name", group)?;
                0
            }
            Call::Offset { stream, topic, consumer, partition } => {
                put_offset_key(&mut body, (stream, topic), consumer, *partition)?;
                codes::GET_CONSUMER_OFFSET_CODE
            }
            Call::StoreOffset { stream, topic, consumer, partition, offset } => {
                put_offset_key(&mut body, (stream, topic), consumer, *partition)?;
                offset.iter().for_each(|offset| body.put_u64_le(*offset));
                body.put_u8(ACK_QUORUM);
                0
            }
            Call::UpdateTopic { stream, topic, options } => {
                return update(dialect, (stream, topic), options);
            }
            Call::FirstSince { stream, topic, partition, time }
            | Call::PollSince { stream, topic, partition, time, .. } => {
                let count = if let Call::PollSince { count, .. } = self { *count } else { 1 };
                let from = (WirePollingStrategy::timestamp(0).kind, time.0);
                let encode = encode::encode_poll_with_strategy;
                body = encode(stream, topic, *partition, from, count, false)?;
                codes::POLL_MESSAGES_CODE
            }
            Call::StreamIds | Call::StreamTotals => codes::GET_STREAMS_CODE,
            Call::TopicIds { stream } => {
                put_name(&mut body, "stream name", stream)?;
                codes::GET_TOPICS_CODE
            }
            Call::DeleteStream { stream } => {
                put_name(&mut body, "stream name", stream)?;
                0
            }
            Call::DeleteTopic { stream, topic } => {
                put_topic(&mut body, stream, topic)?;
                0
            }
            Call::Stats => codes::GET_STATS_CODE,
            Call::Users => codes::GET_USERS_CODE,
            Call::OwnUser => codes::GET_ME_CODE,
            Call::Grants { user } => {
                put_name(&mut body, "user name", user)?;
                codes::GET_USER_CODE
            }
            Call::SetGrants { user, grants } => {
                put_name(&mut body, "user name", user)?;
                grants.encode(&mut body);
                0
            }
        };
        Ok(UnfinishedRequest::new(self.expected().operation(), code, body))
    }
}

/// Decodes the reply to [`Call::route_query`]: the primary, and the query that attaches a
/// connection there to the session that asked.
pub(crate) fn offset_route(body: &[u8]) -> Result<(Node, Query), WireError> {
    let session = Reader::new(body).bytes(32, "session of a route")?;
    Ok((decode::primary(body)?, Query::Attach(Bytes::copy_from_slice(session))))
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

impl From<Expect> for Expected {
    fn from(expect: Expect) -> Expected {
        Expected::Plain(expect)
    }
}

fn stream_totals(dialect: Dialect, body: &[u8]) -> Result<Answer, WireError> {
    if dialect == Dialect::V09 {
        return decode::stream_totals(body).map(Answer::StreamTotals);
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
    Ok(Answer::StreamTotals(streams.collect()))
}

impl Expected {
    /// The kinds of reply that are decoded, and that [`Expect`] does not have.
    pub const MANAGED: [Expected; 10] = [
        Expected::Done(OP_STORE_OFFSET),
        Expected::Groups,
        Expected::StoredOffset,
        Expected::FirstOffset,
        Expected::StreamIds,
        Expected::StreamTotals,
        Expected::TopicIds,
        Expected::Users,
        Expected::OwnUser,
        Expected::Grants,
    ];

    /// Whether a reply with this operation byte can be the answer.
    pub fn answers(self, operation: u8) -> bool {
        match (self, operation) {
            (Expected::Plain(expect), _) => expect.answers(operation),
            (Expected::Done(OP_UPDATE_TOPIC), OP_UPDATE_RESOURCE | OP_TOPIC_UPDATED) => true,
            _ => operation == self.operation(),
        }
    }

    fn operation(self) -> u8 {
        if let Expected::Done(operation) = self { operation } else { OP_NON_REPLICATED }
    }

    /// The request in words, for errors.
    pub fn name(self) -> &'static str {
        match self {
            Expected::Plain(expect) => expect.name(),
            Expected::Done(OP_UPDATE_TOPIC) => "update topic",
            Expected::Done(OP_STORE_OFFSET | OP_DELETE_OFFSET) => "store consumer offset",
            Expected::Done(OP_SET_GRANTS) => "update permissions",
            Expected::Done(OP_DELETE_STREAM) => "delete stream",
            Expected::Done(OP_DELETE_TOPIC) => "delete topic",
            Expected::Done(_) => "change consumer group",
            Expected::Groups => "consumer groups",
            Expected::StoredOffset => "consumer offset",
            Expected::FirstOffset => "poll by time",
            Expected::StreamIds | Expected::StreamTotals => "streams",
            Expected::TopicIds => "topics",
            Expected::Users => "users",
            Expected::Stats => "statistics",
            Expected::OwnUser | Expected::Grants => "user",
        }
    }

    /// Decodes a reply. `context` is that of the request on 0.10, and `None` on 0.9.
    pub fn decode(
        self,
        context: Option<Context>,
        header: &ReplyHeader,
        body: Bytes,
    ) -> Result<Result<Answer, ServerError>, WireError> {
        let plain = |expect, body| match context {
            Some(context) => v010::decode(expect, context, header, body),
            None => decode::decode(expect, header, body),
        };
        let read: fn(Dialect, &[u8]) -> Result<Answer, WireError> = match self {
            Expected::Plain(expect) => return Ok(plain(expect, body)?.map(Answer::Plain)),
            Expected::FirstOffset => {
                return Ok(match plain(Expect::Polled, body)? {
                    Ok(Reply::Polled(polled)) => Ok(Answer::Offset(first_offset(&polled)?)),
                    other => other.map(Answer::Plain),
                });
            }
            Expected::Done(_) => |_, _| Ok(Answer::Done),
            Expected::Groups => groups,
            Expected::Stats => |_, body| Ok(Answer::QueryBody(Bytes::copy_from_slice(body))),
            Expected::StreamTotals => stream_totals,
            Expected::StoredOffset => |_, body| stored_offset(body),
            Expected::StreamIds => |dialect, it| users::stream_ids(dialect, it).map(Answer::Ids),
            Expected::TopicIds => |dialect, it| users::topic_ids(dialect, it).map(Answer::Ids),
            Expected::Users => |dialect, it| users::users(dialect, it).map(Answer::Users),
            Expected::OwnUser => |_, body| users::own_id(body).map(Answer::UserId),
            Expected::Grants => |_, body| users::grants(body).map(Answer::Grants),
        };
        let dialect = if context.is_some() { Dialect::V010 } else { Dialect::V09 };
        match outcome(header, body)? {
            Ok(payload) => read(dialect, &payload).map(Ok),
            Err(refused) => Ok(Err(refused)),
        }
    }
}

fn groups(dialect: Dialect, payload: &[u8]) -> Result<Answer, WireError> {
    let mut rest = Reader::new(payload);
    let mut groups = Vec::new();
    while !rest.rest().is_empty() {
        rest.array::<8>("group id and partition count")?;
        let members = rest.u32("group member count")?;
        let name = rest.short("group name")?;
        let text = std::str::from_utf8(name).ok().filter(|text| !text.is_empty());
        let text = text.ok_or_else(|| WireError::Invalid {
            what: "group name",
            seen: format!("\"{}\"", name.escape_ascii()),
            expected: "1 to 255 bytes of UTF-8",
        })?;
        let may_be_external = dialect == Dialect::V010;
        groups.push(GroupInfo { name: text.to_owned(), members, may_be_external });
    }
    Ok(Answer::Groups(groups))
}

fn stored_offset(payload: &[u8]) -> Result<Answer, WireError> {
    if payload.is_empty() {
        return Ok(Answer::Offset(None));
    }
    let mut rest = Reader::new(payload);
    rest.array::<12>("partition and its current offset")?;
    Ok(Answer::Offset(Some(rest.u64("stored offset")?)))
}

/// A record that the server has cut keeps its base offset, so the first frame's delta counts.
fn first_offset(polled: &Polled) -> Result<Option<u64>, WireError> {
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
