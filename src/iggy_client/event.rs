//! What a connection to Iggy reports to its user, and the ids and errors in those reports.

use super::wait::ConnEvent;
use crate::iggy_wire::Reply;
use crate::iggy_wire::run::Scanned;
use crate::net::error::{ConnFailure, Place};

/// Something that has happened on a connection.
#[derive(Debug)]
pub(crate) enum ClientEvent {
    /// The connection has been dialled and has logged in.
    ConnUp { conn: ConnId, server_version: String, place: Place },
    /// The dial or the login failed, or the connection ended. Every request that was outstanding
    /// on it has already been answered with a failure.
    ConnDown { conn: ConnId, cause: ConnFailure },
    /// The result of one request. A large poll reply may have been verified while it arrived.
    Replied { ticket: Ticket, result: Result<Reply, Failure>, scan: Option<Box<Scanned>> },
    /// Other news, such as a measured round trip.
    Conn(ConnEvent),
}

impl ClientEvent {
    pub fn replied(ticket: Ticket, result: Result<Reply, Failure>) -> ClientEvent {
        ClientEvent::Replied { ticket, result, scan: None }
    }
}

/// A connection slot of one shard, numbered by the pipeline. A slot is dialled again after it goes
/// down, and never has two sockets at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u32);

/// Identifies one request. Tickets are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The server refused the request with this error code.
    #[error("{}", crate::iggy_wire::ServerError { code: *.0 })]
    Refused(u32),
    /// No reply arrived in time. A send may or may not have been appended.
    #[error("no answer in time")]
    TimedOut,
    /// The connection ended before the reply arrived. A send may or may not have been appended.
    #[error("the connection was lost")]
    Lost,
    /// The reply is larger than `reply_limit`. The connection is being closed, unless it was told
    /// to skip such replies.
    #[error("a reply of {size} bytes is too large")]
    TooLarge {
        /// The size that the reply's header announced, in bytes.
        size: u32,
    },
    /// The reply cannot be decoded, so the connection is being closed.
    #[error("{0}")]
    Malformed(String),
}

/// Why a request that dials its own connection has no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallError {
    /// No connection could be made, so the request was not sent.
    Unreachable(ConnFailure),
    /// The request was sent and failed.
    Failed(Failure),
}
