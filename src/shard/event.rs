//! What goes into and out of a shard's pipeline, and the messages between a shard and the control
//! thread.
//!
//! The driver performs each [`Command`] and reports its result as exactly one [`Event`]. It makes
//! no decisions. Each step of the pipeline receives the time as [`crate::time::Now`]. The private
//! `Input` and `Output` wrap these two, and take every new variant.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::{FeedId, SourceKey};
use crate::config::{CapturePlan, MirrorPlan};
use crate::iggy_wire::dialect::{Dialect, Protocol};
use crate::iggy_wire::run::Scanned;
use crate::iggy_wire::{Reply, Request};
pub use crate::ingest::pg_io::{PgCommand, PgConnError, PgConnId, PgEvent, TlsFault};
use crate::ingest::postgres::row::Spill;
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::pacing::{Grant, PathKey, TransferReport};
use crate::shard::admin_command::{Abandon, Answer, SnapshotOrder};
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::mirror::watch::IdleEvent;
use crate::shard::pipeline::leaving::Removed;
use crate::shard::routed::RoutedSpec;
use crate::shard::wait::{ConnEvent, WaitCommand};
pub use crate::statefile::store::SaveError;
use crate::statefile::{CaptureState, FeedState};
use crate::status::reason::{self, Reason};
use crate::time::Millis;

/// Everything that reaches the pipeline, in the order of arrival.
pub(crate) enum Input {
    Event(Event),
    Conn(ConnEvent),
    /// Precedes the reply to a poll that was verified while it arrived.
    Scanned(Box<Scanned>),
    /// Run this routed source. After a removal, the spec must come from the latest state file.
    AddRouted(Box<RoutedSpec>),
    /// It may precede its feed, because the worker starts first.
    Worker(FeedId, WorkerEvent),
    Mirror(FeedId, MirrorEvent),
    /// For the watches of this mirror's idle partitions.
    Idle(SourceKey, IdleEvent),
    Snapshot(SnapshotOrder),
    /// The shard's new part of a path's budget.
    Grant(Box<(PathKey, Grant)>),
    /// Drain this source for at most this long, then forget it. Nothing for it may follow until
    /// [`Output::Removed`].
    Remove(SourceKey, Duration),
    /// Drain this feed, then drop it → [`Output::Released`]. Its entry stays in the state file, and
    /// a new feed of its partition or slot continues from that.
    Release(FeedId),
    /// Close the connections of these sources to Iggy, and keep them closed until the next fence.
    /// It comes first in its step.
    Fence(BTreeSet<SourceKey>),
}

/// Everything that leaves the pipeline, in the order in which it is to be performed.
pub(crate) enum Output {
    Command(Command),
    Wait(ConnId, WaitCommand),
    /// From now on, verify this connection's long poll replies while they arrive →
    /// [`Input::Scanned`]. It only saves time: a feed scans a reply that comes without one.
    Scan(ConnId),
    /// This connection may stay silent for so long before it is pinged.
    IdlePing(ConnId, Duration),
    Worker(FeedId, WorkerRequest),
    /// For the controller of a path, which may answer with [`Input::Grant`].
    Transfers(Box<(PathKey, TransferReport)>),
    /// The source may now start again from its files.
    Removed(Removed),
    /// The feed is gone, and its last save has ended.
    Released(FeedId),
}

impl Input {
    pub fn control(message: FromControl) -> Input {
        Input::Event(Event::Control(message))
    }
}

impl From<Command> for Output {
    fn from(command: Command) -> Output {
        Output::Command(command)
    }
}

impl Output {
    pub fn control(message: ToControl) -> Output {
        Output::Command(Command::Control(message))
    }
}

/// A connection slot of one shard, numbered by the pipeline. A slot is dialled again after it goes
/// down, and never has two sockets at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u32);

/// Identifies one request. Tickets are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The remote end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// `host:port` as it was dialled.
    pub address: Arc<str>,
    /// Address and port of the peer, as the socket knows them.
    pub peer: Arc<str>,
}

/// An operation that the pipeline requests from the driver.
#[derive(Debug)]
pub enum Command {
    /// Dial the cluster and log in → [`Event::ConnUp`] or [`Event::ConnDown`]. Bounded by the
    /// cluster's `connect_timeout`.
    Connect {
        /// Slot to fill; it is down.
        conn: ConnId,
        /// Key in `[clusters]`.
        cluster: Arc<str>,
        /// `host:port` of the node to reach; `None`: the configured addresses in order.
        node: Option<Arc<str>>,
    },
    /// Close the socket at once (`SO_LINGER` 0). Outstanding requests end as
    /// [`Failure::Lost`], then [`Event::ConnDown`] follows.
    Close {
        /// Slot to close; it is up.
        conn: ConnId,
    },
    /// Send one request → [`Event::Replied`]. Requests of a connection are written in order.
    Request {
        /// Slot to use; it is up.
        conn: ConnId,
        /// Returned with the reply.
        ticket: Ticket,
        /// The request.
        request: Request,
        /// The largest reply frame to read, in bytes. A larger one causes [`Failure::TooLarge`] and
        /// closes the connection.
        reply_limit: u32,
        /// After this long without a reply, the request fails with [`Failure::TimedOut`]. The
        /// driver then pings the server (reads) or closes the connection (sends).
        timeout: Duration,
    },
    /// Save this image as the source's file on this shard → [`Event::Persisted`]. At most one
    /// per source is outstanding.
    Persist {
        /// The source that owns the file.
        source: SourceKey,
        /// Higher than any earlier generation (I4).
        generation: u64,
        /// Encoded file, see [`crate::statefile::format`].
        image: Vec<u8>,
    },
    /// An operation on a Postgres connection.
    Pg {
        /// Slot.
        conn: PgConnId,
        /// The operation.
        command: PgCommand,
    },
    /// An operation on a spill file → [`Event::Spilled`], in order.
    Spill {
        /// The feed that owns the file.
        feed: FeedId,
        /// The operation.
        op: Spill,
    },
    /// A message to the control thread.
    Control(ToControl),
}

/// What the driver reports to the pipeline.
#[derive(Debug)]
pub enum Event {
    /// Logged in.
    ConnUp {
        /// Slot.
        conn: ConnId,
        /// Version string of the server.
        server_version: String,
        /// The server's address.
        place: Place,
    },
    /// Dial or login failed, or the connection ended. Every outstanding request was answered
    /// with a failure before this.
    ConnDown {
        /// Slot.
        conn: ConnId,
        /// The cause.
        cause: ConnError,
    },
    /// The result of one [`Command::Request`].
    Replied {
        /// The request's ticket.
        ticket: Ticket,
        /// The reply or the failure.
        result: Result<Reply, Failure>,
    },
    /// The result of one [`Command::Persist`].
    Persisted {
        /// The source that owns the file.
        source: SourceKey,
        /// The generation of the save.
        generation: u64,
        /// Whether the file is on disk.
        result: Result<(), SaveError>,
    },
    /// An event on a Postgres connection.
    Pg {
        /// Slot.
        conn: PgConnId,
        /// The event.
        event: PgEvent,
    },
    /// The result of one [`Command::Spill`].
    Spilled {
        /// The feed that owns the file.
        feed: FeedId,
        /// The bytes read (empty for other operations), or the error text.
        result: Result<Vec<u8>, String>,
    },
    /// A message from the control thread.
    Control(FromControl),
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The server refused with this code (`status`, result section).
    #[error("{}", crate::iggy_wire::ServerError { code: *.0 })]
    Refused(u32),
    /// No reply in time. For a send: outcome unknown.
    #[error("no answer in time")]
    TimedOut,
    /// The connection ended first. For a send: outcome unknown.
    #[error("the connection was lost")]
    Lost,
    /// The reply is larger than `reply_limit`; the connection is being closed.
    #[error("a reply of {size} bytes is too large")]
    TooLarge {
        /// Frame size announced, bytes.
        size: u32,
    },
    /// The reply does not decode; the connection is being closed.
    #[error("{0}")]
    Malformed(String),
}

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
    /// Closed by [`Command::Close`].
    #[error("closed")]
    Closed,
}

/// How the text of a [`ConnError::Dial`] begins where TLS is the cause.
const TLS_FAULT: &str = "TLS: ";
/// How the text of a [`ConnError::Login`] begins where the protocol version is the cause.
const OTHER_PROTOCOL: &str = "it speaks protocol ";

impl ConnError {
    /// The server accepts only protocols that this program does not speak.
    pub(crate) fn unknown_protocol(address: &str, oldest: Protocol, newest: Protocol) -> ConnError {
        let theirs =
            if oldest == newest { newest.to_string() } else { format!("{oldest} to {newest}") };
        let (old, new) = (Dialect::V09.protocol(), Dialect::V010.protocol());
        let why = format!(
            "{OTHER_PROTOCOL}{theirs}, and this Tidegate speaks {old} (server 0.9) and {new} \
             (server 0.10)"
        );
        ConnError::Login { address: address.into(), why }
    }

    /// Whether it is a [`ConnError::unknown_protocol`].
    pub(crate) fn is_unknown_protocol(&self) -> bool {
        matches!(self, ConnError::Login { why, .. } if why.starts_with(OTHER_PROTOCOL))
    }

    /// Whether the server was reached and will refuse again until somebody changes something.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self, ConnError::Login { .. } | ConnError::UntestedServer { .. }) || self.is_tls()
    }

    /// TLS failed in a way that the operator has to correct.
    pub(crate) fn tls(address: &str, why: &str) -> ConnError {
        ConnError::Dial { address: address.into(), why: format!("{TLS_FAULT}{why}") }
    }

    /// Whether it is a [`ConnError::tls`].
    pub(crate) fn is_tls(&self) -> bool {
        matches!(self, ConnError::Dial { why, .. } if why.starts_with(TLS_FAULT))
    }

    /// Whether the connection ended without our closing it.
    pub(crate) fn is_fault(&self) -> bool {
        !matches!(self, ConnError::Closed | ConnError::TooLarge { .. })
    }

    /// Whether the server accepts no connections at all.
    pub(crate) fn is_dial_failure(&self) -> bool {
        matches!(self, ConnError::Dial { .. } | ConnError::Resolve { .. })
    }

    /// The status reason. `unreachable` stands for every cause without a reason of its own.
    pub(crate) fn reason(&self, unreachable: Reason) -> Reason {
        match self {
            _ if self.is_unknown_protocol() => reason::UNKNOWN_PROTOCOL,
            ConnError::Login { .. } => reason::LOGIN_REFUSED,
            ConnError::UntestedServer { .. } => reason::UNTESTED_SERVER,
            _ if self.is_tls() => reason::CLUSTER_TLS_FAILED,
            _ => unreachable,
        }
    }
}

/// From the control thread to a shard.
#[derive(Debug)]
pub enum FromControl {
    /// The entries of a source's state file on this shard, sent before any feed is added. Every
    /// save includes an entry until its feed runs here. An entry whose topic has left the plan is
    /// kept until the next start.
    Carry {
        /// The source.
        plan: Arc<MirrorPlan>,
        /// Highest generation found in the source's files, see [`FeedSpec::generation`].
        generation: u64,
        /// The entries.
        entries: Vec<FeedState>,
    },
    /// Start this mirror feed.
    AddFeed(Box<FeedSpec>),
    /// Start this capture.
    AddCapture(Box<CaptureSpec>),
    /// Abandon the batches that a capture cannot deliver, and reply [`ToControl::Abandoned`].
    Abandon {
        /// The capture.
        feed: FeedId,
        /// Returned with the reply.
        order: u64,
        /// The batches to abandon.
        range: Abandon,
    },
    /// The reply to [`ToControl::EnsureDestination`].
    DestinationReady {
        /// The feed that made the request.
        feed: FeedId,
        /// Creation time of the destination topic, or why there is none.
        result: Result<u64, String>,
    },
    /// The destination topic was deleted or replaced. Stop sending until it has been looked up
    /// again, and reply [`ToControl::DestinationReleased`].
    ReleaseDestination {
        /// Which feed.
        feed: FeedId,
    },
    /// The destination topic was deleted or replaced. Look it up before the next send.
    LookAgain {
        /// Which feed.
        feed: FeedId,
        /// The creation time of the current topic, or 0 if there is none.
        created_at: u64,
    },
    /// The feed may use the daemon-wide slot for one oversized message.
    LargeSlotGranted {
        /// The feed that made the request.
        feed: FeedId,
    },
    /// An operator paused or resumed a source. At the start, a pause precedes the source's feeds.
    Pause {
        /// Which source.
        source: SourceKey,
        /// True to pause, false to resume.
        paused: bool,
    },
    /// Restart every feed of the source from its saved position, including stopped feeds.
    Restart {
        /// Which source.
        source: SourceKey,
    },
    /// Drain to the barrier, save, and reply [`ToControl::Drained`].
    Drain,
}

/// From a shard to the control thread.
#[derive(Debug)]
pub enum ToControl {
    /// The destination topic is missing, and the policy is to create it again.
    EnsureDestination {
        /// Which feed.
        feed: FeedId,
    },
    /// The feed's earlier sends may reach the server until `settle` has passed, but no later.
    DestinationReleased {
        /// Which feed.
        feed: FeedId,
        /// The creation time of the topic that the feed has a position in, if any.
        began_in: Option<u64>,
    },
    /// A message needs more memory than this shard's share.
    LargeSlotWanted {
        /// Which feed.
        feed: FeedId,
    },
    /// The slot is free again.
    LargeSlotReleased {
        /// Which feed.
        feed: FeedId,
    },
    /// A log message.
    Note {
        /// The source that it concerns.
        source: SourceKey,
        /// An operator should investigate.
        unusual: bool,
        /// The message.
        text: String,
    },
    /// The reply to [`FromControl::Abandon`], or to a request for a snapshot.
    Abandoned {
        /// The id of the admin command.
        order: u64,
        /// The abandoned batches, or the reason for the refusal.
        answer: Answer,
    },
    /// Every feed of this shard has saved its position or abandoned the attempt.
    Drained,
}

/// A mirror feed as the control thread hands it to its shard.
#[derive(Clone, Debug)]
pub struct FeedSpec {
    /// Unique in this process.
    pub id: FeedId,
    /// The feed's source.
    pub plan: Arc<MirrorPlan>,
    /// Index into `plan.topics`.
    pub topic: usize,
    /// Partition on both sides.
    pub partition: u32,
    /// Newest saved entry, or `None` at its first start.
    pub saved: Option<FeedState>,
    /// The upstream topic's partition count when this source first started it. A partition that was
    /// added later starts at its first message, regardless of `initial_offset`.
    pub first_count: u32,
    /// The highest generation in the source's files. Saves continue above it (I4).
    pub generation: u64,
    /// Creation time of the upstream topic as the control thread saw it.
    pub upstream_created_at: u64,
    /// Creation time of the destination topic that the control thread found or created.
    pub downstream_created_at: u64,
}

/// A capture as the control thread hands it to its shard.
#[derive(Clone, Debug)]
pub struct CaptureSpec {
    /// Unique in this process, among feeds too.
    pub id: FeedId,
    /// The capture's source.
    pub plan: Arc<CapturePlan>,
    /// Newest saved entry of its slot, or `None` at its first start.
    pub saved: Option<CaptureState>,
    /// The entries of slots that the source used before. Every save includes them.
    pub carried: Vec<CaptureState>,
    /// The highest generation in the source's files. Saves continue above it (I4).
    pub generation: u64,
    /// Resume after changes that the server no longer has, and record the gap.
    pub accept_gap: bool,
}

/// When the pipeline wants to run again if no event comes first.
pub type Wake = Option<Millis>;
