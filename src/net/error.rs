//! The remote end of a connection, and why a connection to Iggy has failed.

use std::sync::Arc;
use std::time::Duration;

use crate::iggy_wire::dialect::{Dialect, Protocol};
use crate::status::reason::{self, Reason};

/// The remote end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// `host:port` as it was dialled.
    pub address: Arc<str>,
    /// Address and port of the peer, as the socket knows them.
    pub peer: Arc<str>,
}

/// Why a connection to Iggy could not be made, or has ended. `address` is the node's `host:port`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnFailure {
    #[error("{address} does not resolve: {why}")]
    Resolve { address: String, why: String },
    /// Nothing accepted the connection in time.
    #[error("{address} cannot be reached: {why}")]
    Dial { address: String, why: String },
    /// TLS failed in a way that the operator has to correct, such as an untrusted certificate.
    #[error("{address} cannot be reached: TLS: {why}")]
    Tls { address: String, why: String },
    /// No connection was made, because it would have exposed the credentials.
    #[error("{address} is not dialled: {why}")]
    ClearText { address: String, why: String },
    /// The password is wrong, the token unknown or the user inactive. A retry will not help.
    #[error("{address} refused the login: {why}")]
    Login { address: String, why: String },
    /// The server accepts only protocol versions that this program does not speak.
    #[error("{address} refused the login: it speaks protocol {versions}")]
    UnknownProtocol { address: String, versions: String },
    /// The server's version is outside the range that this program was tested with.
    #[error(
        "{address} runs version {seen}, expected 0.9.x with protocol 0.11.0 or 0.10.x with \
         protocol 0.12.2; set allow_untested_server = true on the cluster to accept it"
    )]
    UntestedServer { address: String, seen: String },
    /// The server ended the session, with this reason code.
    #[error("evicted by the server, reason {0}")]
    Evicted(u8),
    /// The server sent bytes that do not follow the protocol.
    #[error("protocol violation: {0}")]
    Protocol(String),
    /// The server answered neither a request nor the ping that followed it.
    #[error("no answer for {0:?}")]
    Silent(Duration),
    /// A reply was larger than the memory that was reserved for it.
    #[error("a reply of {size} bytes exceeds the {limit} bytes reserved for it")]
    TooLarge { size: u32, limit: u32 },
    /// The peer or the network closed the connection.
    #[error("connection lost: {0}")]
    Lost(String),
    /// We have closed the connection.
    #[error("closed")]
    Closed,
}

impl ConnFailure {
    /// The failure for a server that accepts only the protocols from `oldest` to `newest`.
    pub(crate) fn unknown_protocol(
        address: &str,
        oldest: Protocol,
        newest: Protocol,
    ) -> ConnFailure {
        let theirs =
            if oldest == newest { newest.to_string() } else { format!("{oldest} to {newest}") };
        let old = Dialect::V09.protocol();
        let new = Dialect::V010.protocol();
        let versions = format!(
            "{theirs}, and this Tidegate speaks {old} (server 0.9) and {new} (server 0.10)"
        );
        ConnFailure::UnknownProtocol { address: address.into(), versions }
    }

    /// Whether the server was reached, and will refuse again until somebody changes a setting.
    pub fn is_permanent_refusal(&self) -> bool {
        matches!(
            self,
            ConnFailure::Tls { .. }
                | ConnFailure::ClearText { .. }
                | ConnFailure::Login { .. }
                | ConnFailure::UnknownProtocol { .. }
                | ConnFailure::UntestedServer { .. }
        )
    }

    /// Whether TLS has failed, or is missing where the credentials need it.
    pub fn is_tls(&self) -> bool {
        matches!(self, ConnFailure::Tls { .. } | ConnFailure::ClearText { .. })
    }

    /// Whether the connection ended without our closing it.
    pub fn is_unintended_close(&self) -> bool {
        !matches!(self, ConnFailure::Closed | ConnFailure::TooLarge { .. })
    }

    /// For how long the server had not answered when the connection ended.
    pub(crate) fn silence(&self) -> Duration {
        if let ConnFailure::Silent(duration) = self { *duration } else { Duration::ZERO }
    }

    /// Whether the attempt failed before the server could answer a login.
    pub fn is_dial_failure(&self) -> bool {
        matches!(self, ConnFailure::Resolve { .. } | ConnFailure::Dial { .. }) || self.is_tls()
    }

    /// The reason that status shows. `unreachable` stands for every cause without its own reason.
    pub(crate) fn status_reason(&self, unreachable: Reason) -> Reason {
        match self {
            ConnFailure::Tls { .. } | ConnFailure::ClearText { .. } => reason::CLUSTER_TLS_FAILED,
            ConnFailure::Login { .. } => reason::LOGIN_REFUSED,
            ConnFailure::UnknownProtocol { .. } => reason::UNKNOWN_PROTOCOL,
            ConnFailure::UntestedServer { .. } => reason::UNTESTED_SERVER,
            _ => unreachable,
        }
    }
}
