//! The released errors of a connection to Iggy, and the methods that return or take them.
//!
//! [`ConnError`] has no variant for a TLS failure or an unknown protocol. It reports them as `Dial`
//! and `Login`, with a fixed start of the text. A program may pass such an error from a connection
//! on to a pipeline, so the conversion back restores the variant from that start. The daemon itself
//! never converts an error back.

use std::time::Duration;

use crate::iggy_wire::{Reply, Request};
use crate::shard::driver::link::Link;
use crate::shard::event::{CallError, ConnFailure, ConnId, Failure};
use crate::shard::pipeline::conns::Conns;
use crate::time::Millis;

/// The start of `why` in a [`ConnError::Dial`] that stands for [`ConnFailure::Tls`].
const TLS_MARK: &str = "TLS: ";
/// The start of `why` in a [`ConnError::Login`] that stands for [`ConnFailure::UnknownProtocol`].
const PROTOCOL_MARK: &str = "it speaks protocol ";

/// Why a request that dials its own connection has no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// No connection: the request was not sent.
    Unreachable(ConnError),
    /// The request was sent and failed.
    Failed(Failure),
}

/// Why a connection is down.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnError {
    /// The name does not resolve.
    #[error("{address} does not resolve: {why}")]
    Resolve {
        /// `host:port` as configured.
        address: String,
        /// The resolver's error text.
        why: String,
    },
    /// Nothing accepted the connection.
    #[error("{address} cannot be reached: {why}")]
    Dial {
        /// `host:port` as configured.
        address: String,
        /// The operating system's error text.
        why: String,
    },
    /// A wrong password, unknown token or inactive user. A retry will not help.
    #[error("{address} refused the login: {why}")]
    Login {
        /// `host:port` as configured.
        address: String,
        /// The server's reason.
        why: String,
    },
    /// A server version this program was not tested with.
    #[error(
        "{address} runs version {seen}, expected 0.9.x with protocol 0.11.0 or 0.10.x with \
         protocol 0.12.2; set allow_untested_server = true on the cluster to accept it"
    )]
    /// The server's version is outside the tested range.
    UntestedServer {
        /// `host:port` as configured.
        address: String,
        /// Version string.
        seen: String,
    },
    /// The server ended the session.
    #[error("evicted by the server, reason {0}")]
    Evicted(u8),
    /// Bytes that do not follow the protocol.
    #[error("protocol violation: {0}")]
    Protocol(String),
    /// A request and the ping after it went unanswered.
    #[error("no answer for {0:?}")]
    Silent(Duration),
    /// A reply was larger than its reservation.
    #[error("a reply of {size} bytes exceeds the {limit} bytes reserved for it")]
    TooLarge {
        /// Frame size announced, bytes.
        size: u32,
        /// What was reserved, bytes.
        limit: u32,
    },
    /// Closed by the peer or the network.
    #[error("connection lost: {0}")]
    Lost(String),
    /// Closed by [`Command::Close`](crate::shard::event::Command::Close).
    #[error("closed")]
    Closed,
}

impl From<ConnFailure> for ConnError {
    fn from(value: ConnFailure) -> ConnError {
        match value {
            ConnFailure::Resolve { address, why } => ConnError::Resolve { address, why },
            ConnFailure::Dial { address, why } => ConnError::Dial { address, why },
            ConnFailure::Login { address, why } => ConnError::Login { address, why },
            ConnFailure::UntestedServer { address, seen } => {
                ConnError::UntestedServer { address, seen }
            }
            ConnFailure::Evicted(reason) => ConnError::Evicted(reason),
            ConnFailure::Protocol(why) => ConnError::Protocol(why),
            ConnFailure::Silent(time) => ConnError::Silent(time),
            ConnFailure::TooLarge { size, limit } => ConnError::TooLarge { size, limit },
            ConnFailure::Lost(why) => ConnError::Lost(why),
            ConnFailure::Closed => ConnError::Closed,
            ConnFailure::Tls { address, why } => {
                ConnError::Dial { address, why: format!("{TLS_MARK}{why}") }
            }
            ConnFailure::UnknownProtocol { address, versions } => {
                ConnError::Login { address, why: format!("{PROTOCOL_MARK}{versions}") }
            }
        }
    }
}

impl From<ConnError> for ConnFailure {
    fn from(value: ConnError) -> ConnFailure {
        match value {
            ConnError::Dial { address, why } => match why.strip_prefix(TLS_MARK) {
                Some(why) => ConnFailure::Tls { address, why: why.into() },
                None => ConnFailure::Dial { address, why },
            },
            ConnError::Login { address, why } => match why.strip_prefix(PROTOCOL_MARK) {
                Some(rest) => ConnFailure::UnknownProtocol { address, versions: rest.into() },
                None => ConnFailure::Login { address, why },
            },
            ConnError::Resolve { address, why } => ConnFailure::Resolve { address, why },
            ConnError::UntestedServer { address, seen } => {
                ConnFailure::UntestedServer { address, seen }
            }
            ConnError::Evicted(reason) => ConnFailure::Evicted(reason),
            ConnError::Protocol(why) => ConnFailure::Protocol(why),
            ConnError::Silent(time) => ConnFailure::Silent(time),
            ConnError::TooLarge { size, limit } => ConnFailure::TooLarge { size, limit },
            ConnError::Lost(why) => ConnFailure::Lost(why),
            ConnError::Closed => ConnFailure::Closed,
        }
    }
}

impl From<CallError> for RequestError {
    fn from(value: CallError) -> RequestError {
        match value {
            CallError::Unreachable(cause) => RequestError::Unreachable(cause.into()),
            CallError::Failed(failure) => RequestError::Failed(failure),
        }
    }
}

impl From<RequestError> for CallError {
    fn from(value: RequestError) -> CallError {
        match value {
            RequestError::Unreachable(cause) => CallError::Unreachable(cause.into()),
            RequestError::Failed(failure) => CallError::Failed(failure),
        }
    }
}

impl Link {
    /// Sends one request, over a new connection if there is none.
    pub async fn ask(&mut self, request: &Request) -> Result<Reply, RequestError> {
        Ok(self.request(request).await?)
    }

    /// Like `ask`, with another reply limit.
    pub async fn ask_within(
        &mut self,
        request: &Request,
        limit: u32,
    ) -> Result<Reply, RequestError> {
        Ok(self.request_within(request, limit).await?)
    }
}

impl Conns {
    /// A slot went down. It is dialled again at once only if we closed a working connection.
    pub fn down(&mut self, conn: ConnId, cause: ConnError, now: Millis, rng: &mut fastrand::Rng) {
        self.handle_down(conn, cause.into(), now, rng);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_keeps_its_text_and_its_variant_through_the_released_error() {
        let address = || "west:8090".to_owned();
        let why = || "no".to_owned();
        for failure in [
            ConnFailure::Resolve { address: address(), why: why() },
            ConnFailure::Dial { address: address(), why: why() },
            ConnFailure::Tls { address: address(), why: why() },
            ConnFailure::Login { address: address(), why: why() },
            ConnFailure::UnknownProtocol { address: address(), versions: why() },
            ConnFailure::UntestedServer { address: address(), seen: why() },
            ConnFailure::Evicted(1),
            ConnFailure::Protocol(why()),
            ConnFailure::Silent(Duration::from_secs(1)),
            ConnFailure::TooLarge { size: 2, limit: 1 },
            ConnFailure::Lost(why()),
            ConnFailure::Closed,
        ] {
            let released = ConnError::from(failure.clone());
            assert_eq!(released.to_string(), failure.to_string());
            assert_eq!(ConnFailure::from(released), failure);
        }
    }
}
