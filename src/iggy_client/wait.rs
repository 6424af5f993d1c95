//! The types for long polls, and the news that a connection to Iggy reports apart from replies.
//!
//! A [`Wait`] is a long poll: a server of version 0.10 holds it until a partition has new messages.
//! An idle mirror therefore does not need to poll again and again.

use std::time::Duration;

use super::event::{ConnId, Failure, Ticket};
use crate::batch::TopicName;
use crate::iggy_wire::Polled;
use crate::net::error::ConnFailure;
use crate::pacing::TcpRoundTrip;

/// What the server of a connection can do beyond plain requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Capabilities {
    /// The server supports long polls ([`Wait`]).
    pub can_wait: bool,
    /// The server shortens a poll's reply to fit the reply limit. The limit is exceeded only if the
    /// first message alone is larger.
    pub limits_bytes: bool,
    /// The client sends each poll to the partition's primary, which may be another node than the
    /// one that answers topic lookups.
    pub polls_primaries: bool,
    /// A send may be written without its last byte, and completed later.
    pub can_stage: bool,
    /// The most messages that a poll returns, if there is such a limit.
    pub max_poll_messages: Option<u32>,
}

/// Identifies one wait of a shard. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WaitId(pub u64);

/// A long poll at one node. The server answers it as soon as one of the partitions has a message at
/// or after the given offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wait {
    pub id: WaitId,
    pub topic: TopicName,
    /// The id of the node that is expected to be the primary of all partitions.
    pub primary: u8,
    /// Distinct partitions, each with its offset. The server looks at earlier ones first.
    pub targets: Vec<(u32, u64)>,
    pub limit: WaitLimit,
    /// If no message arrives for this long, the server sends an empty answer.
    pub duration: Duration,
}

/// How many bytes of messages a long poll asks for. The server sends the first message even if it
/// is larger, and the client then discards it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitLimit {
    /// The reply may bring this many bytes in all. The caller has reserved memory for them.
    Keep(u32),
    /// The reply only serves as a notification. This many bytes of each partition are discarded.
    Discard(u32),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaitCommand {
    /// Starts a long poll. It ends with one [`ConnEvent::Waited`], unless it is cancelled.
    Start(Wait),
    Cancel(WaitId),
}

/// What the answer to a wait shows of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// The server has sent this many bytes of new messages, which are `kept` if they fit the limit.
    Messages {
        bytes: u32,
        kept: Option<Polled>,
    },
    /// No message was returned. The offset is that of the last message, or 0 without any.
    CurrentOffset(u64),
    /// The partition had no message at or after the requested offset when the wait began.
    Idle,
    Refused(u32),
    /// No request was sent, because the node with this id is the partition's primary.
    OtherPrimary(u8),
}

/// The result of a long poll, by partition id. The server may leave out any partition, even one
/// that has messages.
pub(crate) type Waited = Result<Vec<(u32, Finding)>, Failure>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConnEvent {
    /// What the server supports. This arrives just before the connection's `ConnUp`.
    Capable(ConnId, Capabilities),
    Waited(WaitId, Waited),
    /// Why the primary of a partition cannot be reached. This arrives just before the refusal of
    /// the send or the poll with this ticket.
    NoPrimary(Ticket, ConnFailure),
    /// The round-trip time that TCP has measured. This arrives just before a large reply, or the
    /// reply to a large request.
    RoundTrip(ConnId, TcpRoundTrip),
    /// The connection's window, and not the link, has limited the send whose ack follows.
    WindowLimit(ConnId),
}
