//! Waiting at the server for new messages, and what else a connection reports about its server.

use std::time::Duration;

use super::event::{ConnFailure, ConnId, Failure, Ticket};
use crate::batch::TopicName;
use crate::pacing::TcpRoundTrip;

/// What the server of a connection can do beyond plain requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Capabilities {
    /// It takes a [`Wait`].
    pub can_wait: bool,
    /// It cuts a poll's reply at the reply limit. Only a single message exceeds the limit.
    pub limits_bytes: bool,
    /// Polls go to each partition's primary, which may be another node than answers lookups.
    pub polls_primaries: bool,
}

/// Identifies one wait of a shard. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WaitId(pub u64);

/// A request that is answered once any of the partitions has a message at or after its offset.
/// It returns no messages, so it needs no buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wait {
    pub id: WaitId,
    pub topic: TopicName,
    /// Distinct partitions, each with its offset. The server looks at earlier ones first.
    pub targets: Vec<(u32, u64)>,
    /// After this long it is answered without messages.
    pub duration: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaitCommand {
    /// Ends with one [`ConnEvent::Waited`], unless it is cancelled.
    Start(Wait),
    Cancel(WaitId),
}

/// What the answer to a wait shows of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    Messages,
    /// No message was returned. The offset is that of the last message, or 0 without any.
    CurrentOffset(u64),
    /// It had no message at or after its offset when the wait began.
    Idle,
    Refused(u32),
}

/// The findings by partition. Any partition may be left out, also one with messages.
pub(crate) type Waited = Result<Vec<(u32, Finding)>, Failure>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConnEvent {
    /// Precedes the connection's `ConnUp`.
    Capable(ConnId, Capabilities),
    Waited(WaitId, Waited),
    /// Precedes the refusal of a send or a poll whose partition's primary cannot be reached.
    NoPrimary(Ticket, ConnFailure),
    /// The header of a long reply has arrived.
    ReplyBegun(Ticket),
    /// Precedes a reply on a connection that has just carried a long request.
    RoundTrip(ConnId, TcpRoundTrip),
}
