//! The commands that a source gives to a Postgres connection, and the events that the driver
//! answers with.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::batch::FeedId;
use crate::config::PostgresPlan;
use crate::pg_wire::query::Rows;
use crate::pg_wire::startup::{ServerInfo, StartupError};
use crate::pg_wire::{Notice, ServerError};

/// The most queries about tables that are outstanding on one connection.
pub(crate) const QUERIES_AT_ONCE: usize = 32;
/// The bit that marks the third slot of a feed.
const THIRD: u32 = 1 << 31;

/// A connection slot to a Postgres server. A slot is dialled again after it went down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PgConnId(pub u32);

impl PgConnId {
    /// The two slots of a feed: one for queries and one for replication.
    pub(crate) fn pair(feed: FeedId) -> [PgConnId; 2] {
        [PgConnId(feed.0 * 2), PgConnId(feed.0 * 2 + 1)]
    }

    /// A further slot of a feed, for the session that reads snapshots.
    pub(crate) fn third(feed: FeedId) -> PgConnId {
        PgConnId((feed.0 * 2) | THIRD)
    }

    /// The feed that owns the slot.
    pub(crate) fn feed(self) -> FeedId {
        FeedId((self.0 & !THIRD) / 2)
    }
}

/// A command for a connection to Postgres.
#[derive(Debug)]
pub enum PgCommand {
    /// Dial and log in → [`PgEvent::Up`] or [`PgEvent::Down`]. The slot is down. Each address is
    /// tried within the plan's `connect_timeout`.
    Connect {
        /// The server and the credentials.
        plan: Arc<PostgresPlan>,
        /// Open a replication connection.
        replication: bool,
    },
    /// A simple query → [`PgEvent::Answer`], or [`PgEvent::CopyStarted`] for START_REPLICATION.
    /// Several are answered in order; none may be asked while a copy runs.
    Query(String),
    /// In a copy: deliver one [`PgEvent::Chunk`]. Nothing is read from the socket without this.
    /// A second grant before the first is used replaces it.
    Read {
        /// Bytes of a chunk at most, unless a single message is larger.
        most: u32,
        /// Messages larger than this are not read: [`PgEvent::TooLarge`].
        largest: u32,
        /// How long the read may linger for more data ([`crate::ingest::postgres_cdc::backlog`]).
        patience: Duration,
    },
    /// After [`PgEvent::TooLarge`]: discard that message → [`PgEvent::Skipped`].
    Skip,
    /// In a copy: whole messages to send, in order, whether or not anything is read. Outside one:
    /// one extended query → [`PgEvent::Answer`]. If it executes a named portal, its description and
    /// rows come first, as in a copy, against grants. These may be given once all earlier queries
    /// are answered.
    Write(Vec<u8>),
    /// From now on a granted read that brings no byte for this long ends the connection as
    /// [`PgConnError::Silent`]; `None` waits for ever.
    Watch(Option<Duration>),
    /// Send Terminate if nothing is half written, and close without waiting → [`PgEvent::Down`].
    Close,
}

/// What happened on a connection to Postgres.
#[derive(Debug)]
pub enum PgEvent {
    /// Logged in and ready for a query.
    Up(Box<ServerInfo>),
    /// Dial or login failed, or the connection ended. This is the slot's last event, and pending
    /// queries get no answer.
    Down(PgConnError),
    /// The result of one [`PgCommand::Query`]: an entry per statement, or the server's error.
    Answer(Result<Vec<Rows>, ServerError>),
    /// Messages flow in both directions; [`PgCommand::Read`] gets them.
    CopyStarted,
    /// A notice of the server, at any time.
    Notice(Box<Notice>),
    /// Whole CopyData messages, or the description and rows of a named portal, headers
    /// included; uses up a grant.
    Chunk(Bytes),
    /// The copy has ended on both sides, and the connection accepts queries again. The error, if
    /// any, is why the server ended it.
    CopyEnded(Option<ServerError>),
    /// The next message exceeds the limit. This event uses up a grant, and the message is read once
    /// a later grant allows its size.
    TooLarge {
        /// Its size, header included.
        size: u32,
    },
    /// A message was discarded without being buffered; uses up a grant.
    Skipped {
        /// Its size, header included.
        size: u32,
        /// The beginning of its body, which names its table.
        head: Bytes,
    },
}

/// Why a connection to Postgres is down. Never holds a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PgConnError {
    /// The name does not resolve.
    #[error("{address} does not resolve: {why}")]
    Resolve {
        /// As configured.
        address: String,
        /// The resolver's error.
        why: String,
    },
    /// The connection was not accepted, or the login timed out.
    #[error("{address} cannot be reached: {why}")]
    Dial {
        /// As configured.
        address: String,
        /// The kernel's error.
        why: String,
    },
    /// The TLS handshake failed.
    #[error("TLS to {address}: {fault}: {why}")]
    Tls {
        /// As configured.
        address: String,
        /// Which kind.
        fault: TlsFault,
        /// What was seen.
        why: String,
    },
    /// The server refused the session with an SQLSTATE, or the client did because the server
    /// requests something that the configuration forbids, fails to authenticate itself, or is not
    /// Postgres. [`StartupError::advice`] gives the fix.
    #[error("login to {address}: {error}")]
    Login {
        /// As configured.
        address: String,
        /// The cause, with the server's message if it sent one.
        error: StartupError,
    },
    /// The server does not match `target_session_attrs`. Another host may.
    #[error("{address} {why}")]
    Unsuitable {
        /// As configured.
        address: String,
        /// The actual and the required kind of server.
        why: &'static str,
    },
    /// Bytes that do not follow the protocol, or commands that do not.
    #[error("protocol violation: {0}")]
    Protocol(String),
    /// The server ended the session with an error.
    #[error("ended by the server: {0}")]
    Ended(ServerError),
    /// No byte arrived for this long, although keepalives were expected.
    #[error("nothing heard from the server for {0:?}")]
    Silent(Duration),
    /// Closed by the peer or the network.
    #[error("connection lost: {0}")]
    Lost(String),
    /// Closed by [`PgCommand::Close`].
    #[error("closed")]
    Closed,
}

impl PgConnError {
    /// True if trying again with the same configuration and the same server cannot help: a wrong
    /// password or role, no such database, a certificate or a method that is not acceptable.
    pub fn is_final(&self) -> bool {
        match self {
            PgConnError::Login { error, .. } => !error.is_passing(),
            PgConnError::Tls { fault, .. } => *fault != TlsFault::Handshake,
            _ => false,
        }
    }

    /// The server's error message, if it sent one.
    pub fn server(&self) -> Option<&ServerError> {
        match self {
            PgConnError::Ended(error)
            | PgConnError::Login { error: StartupError::Refused { error, .. }, .. } => Some(error),
            _ => None,
        }
    }
}

/// The kind of a TLS failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFault {
    /// `sslmode` requires TLS, and the server does not support it.
    NotOffered,
    /// A local certificate or key is unusable.
    Setup,
    /// The certificate is signed by an authority that is not trusted.
    WrongAuthority,
    /// The certificate is for another host.
    WrongName,
    /// The certificate is not valid at this time.
    WrongTime,
    /// The certificate is invalid for another reason.
    BadCertificate,
    /// The server aborted the handshake, for example because a client certificate is missing.
    RefusedByServer,
    /// The handshake failed for another reason.
    Handshake,
}

impl std::fmt::Display for TlsFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            TlsFault::NotOffered => "the server does not offer it",
            TlsFault::Setup => "cannot be set up",
            TlsFault::WrongAuthority => "certificate of an authority that is not trusted",
            TlsFault::WrongName => "certificate of another host",
            TlsFault::WrongTime => "certificate not valid at this time",
            TlsFault::BadCertificate => "certificate refused",
            TlsFault::RefusedByServer => "refused by the server",
            TlsFault::Handshake => "handshake failed",
        })
    }
}
