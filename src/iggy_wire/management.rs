//! Requests about consumer groups, their offsets and topic options, in both dialects.
//!
//! [`Request`] and [`Reply`] are released and cannot grow, so [`Call`] and [`Answer`] extend them.
//!
//! ```text
//! groups        stream | topic            → { id:4 partitions:4 members:4 name:1+n } to the end
//! get offset    02 group | stream | topic | 01 partition:4  → partition:4 current:8 stored:8
//! store offset  the same | offset:8 | ack 01
//! update, 0.9   stream | topic | name:1+n | options
//! update, 0.10  scope 01 | stream | topic | resets 00 | options
//! ```

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use iggy_binary_protocol::requests::system::OPTIONS_SCOPE_TOPIC;
use iggy_binary_protocol::{KIND_CONSUMER_GROUP, WirePollingStrategy, codes};

use super::blob::BATCH_HEADER_LEN;
use super::command::{Node, Polled, Reply, Request, TopicOption};
use super::decode::{self, Expect, outcome};
use super::dialect::Dialect;
use super::encode::{self, Draft, Envelope, Outgoing, command_code, head, topic_options};
use super::error::{ServerError, WireError};
use super::frame::{OP_NON_REPLICATED, ReplyHeader};
use super::grants::Query;
use super::layout::{Reader, put_name, put_short};
use super::v010::{self, Context, PollLimits, Stamps};
use crate::time::UnixMicros;

const OP_UPDATE_TOPIC: u8 = 133;
const OP_CREATE_GROUP: u8 = 139;
const OP_DELETE_GROUP: u8 = 140;
const OP_JOIN_GROUP: u8 = 148;
const OP_LEAVE_GROUP: u8 = 149;
const OP_STORE_OFFSET: u8 = 161;
/// The operation byte that changes options on 0.10.
pub(crate) const OP_UPDATE_RESOURCE: u8 = 150;
/// The operation byte in replies to [`OP_UPDATE_RESOURCE`] for a topic.
pub(crate) const OP_TOPIC_UPDATED: u8 = 73;
/// A stored offset is confirmed when a quorum has it.
const ACK_QUORUM: u8 = 1;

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
    /// → [`Answer::Offset`]: the last message that the group has processed. Needs no membership.
    GroupOffset { stream: Arc<str>, topic: Arc<str>, group: Arc<str>, partition: u32 },
    /// Only the member that owns the partition may store, and only the offset of a message that
    /// has been appended (4100).
    StoreGroupOffset {
        stream: Arc<str>,
        topic: Arc<str>,
        group: Arc<str>,
        partition: u32,
        offset: u64,
    },
    /// Changes these options and no others.
    UpdateTopic { stream: Arc<str>, topic: Arc<str>, options: Vec<TopicOption> },
    /// → [`Answer::Offset`]: the first message that was appended at or after `time`.
    FirstSince { stream: Arc<str>, topic: Arc<str>, partition: u32, time: UnixMicros },
}

/// The answer to a [`Call`] that the server accepted.
#[derive(Clone, Debug)]
pub(crate) enum Answer {
    Plain(Reply),
    Done,
    Groups(Vec<GroupInfo>),
    Offset(Option<u64>),
}

/// A consumer group of one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupInfo {
    pub name: String,
    pub members: u32,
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
            Call::GroupOffset { .. } => Expected::StoredOffset,
            Call::StoreGroupOffset { .. } => Expected::Done(OP_STORE_OFFSET),
            Call::UpdateTopic { .. } => Expected::Done(OP_UPDATE_TOPIC),
            Call::FirstSince { .. } => Expected::FirstOffset,
        }
    }

    /// The query for the node of a 0.9 cluster that takes this call, if it stores an offset.
    pub fn route_query(&self) -> Option<Query> {
        let Call::StoreGroupOffset { stream, topic, group, partition, .. } = self else {
            return None;
        };
        let mut key = BytesMut::new();
        put_offset_key(&mut key, (stream, topic), group, *partition).ok()?;
        Some(Query::OffsetRoute(key.freeze()))
    }

    /// The frame for server 0.9.
    pub fn encode(&self, envelope: Envelope) -> Result<Outgoing, WireError> {
        self.draft(Dialect::V09)?.seal_with_checksum(envelope)
    }

    /// The frame for server 0.10. `limits` apply to a poll.
    pub fn encode_0_10(&self, stamps: Stamps, limits: PollLimits) -> Result<Outgoing, WireError> {
        match self {
            Call::Plain(request) => v010::encode(request, stamps, limits),
            _ => v010::seal(self.draft(Dialect::V010)?, stamps),
        }
    }

    fn draft(&self, dialect: Dialect) -> Result<Draft, WireError> {
        let mut body = head(0);
        let code = match self {
            Call::Plain(request) => return encode::draft(request),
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
            Call::GroupOffset { stream, topic, group, partition } => {
                put_offset_key(&mut body, (stream, topic), group, *partition)?;
                codes::GET_CONSUMER_OFFSET_CODE
            }
            Call::StoreGroupOffset { stream, topic, group, partition, offset } => {
                put_offset_key(&mut body, (stream, topic), group, *partition)?;
                body.put_u64_le(*offset);
                body.put_u8(ACK_QUORUM);
                0
            }
            Call::UpdateTopic { stream, topic, options } => {
                return update(dialect, (stream, topic), options);
            }
            Call::FirstSince { stream, topic, partition, time } => {
                let from = (WirePollingStrategy::timestamp(0).kind, time.0);
                body = encode::poll_at(stream, topic, *partition, from, 1, false)?;
                codes::POLL_MESSAGES_CODE
            }
        };
        Ok(Draft::new(self.expected().operation(), code, body))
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
    group: &str,
    partition: u32,
) -> Result<(), WireError> {
    body.put_u8(KIND_CONSUMER_GROUP);
    put_name(body, "group name", group)?;
    put_topic(body, stream, topic)?;
    body.put_u8(1);
    body.put_u32_le(partition);
    Ok(())
}

fn update(
    dialect: Dialect,
    (stream, topic): (&Arc<str>, &Arc<str>),
    options: &[TopicOption],
) -> Result<Draft, WireError> {
    let mut body = head(0);
    let operation = match dialect {
        Dialect::V09 => {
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
    body.put_slice(topic_options(options)?.as_bytes());
    Ok(Draft::new(operation, 0, body))
}

impl From<Expect> for Expected {
    fn from(expect: Expect) -> Expected {
        Expected::Plain(expect)
    }
}

impl Expected {
    /// The kinds of reply that [`Expect`] does not have.
    pub const MANAGED: [Expected; 4] = [
        Expected::Done(OP_STORE_OFFSET),
        Expected::Groups,
        Expected::StoredOffset,
        Expected::FirstOffset,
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
            Expected::Done(OP_STORE_OFFSET) => "store consumer offset",
            Expected::Done(_) => "change consumer group",
            Expected::Groups => "consumer groups",
            Expected::StoredOffset => "consumer offset",
            Expected::FirstOffset => "poll by time",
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
        let read: fn(&[u8]) -> Result<Answer, WireError> = match self {
            Expected::Plain(expect) => return Ok(plain(expect, body)?.map(Answer::Plain)),
            Expected::FirstOffset => {
                return Ok(match plain(Expect::Polled, body)? {
                    Ok(Reply::Polled(polled)) => Ok(Answer::Offset(first_offset(&polled)?)),
                    other => other.map(Answer::Plain),
                });
            }
            Expected::Done(_) => |_| Ok(Answer::Done),
            Expected::Groups => groups,
            Expected::StoredOffset => stored_offset,
        };
        match outcome(header, body)? {
            Ok(payload) => read(&payload).map(Ok),
            Err(refused) => Ok(Err(refused)),
        }
    }
}

fn groups(payload: &[u8]) -> Result<Answer, WireError> {
    let (mut rest, mut groups) = (Reader::new(payload), Vec::new());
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
        groups.push(GroupInfo { name: text.to_owned(), members });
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
