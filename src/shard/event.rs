//! The inputs and outputs of a shard's pipeline, and the ids and errors that they carry.
//!
//! The pipeline makes decisions and does no I/O. It emits an `Output` for each thing that it wants
//! done, the driver does it, and the result returns as an `Input`. Commands of the control thread
//! arrive as inputs too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::{FeedId, SourceKey};
use crate::config::{MirrorPlan, PostgresPlan, TopicPlan};
use crate::iggy_wire::dialect::{Dialect, Protocol};
use crate::iggy_wire::run::Scanned;
use crate::iggy_wire::{Reply, Request};
pub use crate::ingest::pg_io::{PgCommand, PgConnError, PgConnId, PgEvent, TlsFault};
use crate::ingest::postgres::row::Spill;
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::pacing::{Grant, PathKey};
use crate::shard::admin_command::{Abandon, SnapshotOrder};
use crate::shard::cluster::view::ClusterView;
use crate::shard::mailbox::ShardMessage;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::mirror::idling::watch::IdleEvent;
use crate::shard::pipeline::leaving::RemovedSource;
use crate::shard::routed::RoutedFeedSpec;
use crate::shard::wait::{ConnEvent, WaitCommand};
use crate::statefile::FeedState;
pub use crate::statefile::store::SaveError;
use crate::status::reason::{self, Reason};
use crate::time::Millis;

/// Something that the pipeline has to react to. Inputs are handled in the order of their arrival.
#[derive(Debug)]
#[allow(private_interfaces, reason = "the benchmarks use only the variants of a connection")]
pub enum Input {
    /// A connection to Iggy has been dialled and has logged in.
    ConnUp { conn: ConnId, server_version: String, place: Place },
    /// The dial or the login failed, or the connection ended. Every request that was outstanding
    /// on it has already been answered with a failure.
    ConnDown { conn: ConnId, cause: ConnFailure },
    /// The result of one [`Output::Request`].
    Replied {
        ticket: Ticket,
        result: Result<Reply, Failure>,
        /// For a large poll reply, the checksum verification that the driver did while the bytes
        /// arrived (see [`Output::ScanPolls`]). Without it, the feed verifies the reply itself.
        scan: Option<Box<Scanned>>,
    },
    /// Other news from a connection to Iggy, such as a measured round trip.
    Conn(ConnEvent),
    /// The result of one [`Output::Persist`].
    Persisted { source: SourceKey, generation: u64, result: Result<(), SaveError> },
    /// Something has happened on a connection to Postgres.
    Pg { conn: PgConnId, event: PgEvent },
    /// The result of one [`Output::Spill`]: the bytes that were read, or none for a write.
    Spilled { feed: FeedId, result: Result<Vec<u8>, String> },
    /// A worker thread has news for its source. The worker starts first, so this may arrive before
    /// the feed has been added.
    Worker(FeedId, WorkerEvent),

    // The control thread sends the remaining variants.
    /// The entries of a mirror's state file on this shard, sent before any of its feeds is added.
    /// Every save includes them, so that a partition without a running feed keeps its position.
    Carry { plan: Arc<MirrorPlan>, generation: u64, entries: Vec<FeedState> },
    /// Drop the entries of this topic that have no running feed, because the group discards them.
    ForgetTopic(SourceKey, Box<TopicPlan>),
    /// Start this mirror feed.
    AddFeed(Box<FeedSpec>),
    /// Start this routed source. After a removal, the spec must come from the latest state file.
    AddRouted(Box<RoutedFeedSpec>),
    /// Give up the batches that a Postgres capture cannot deliver, as an operator has asked.
    /// [`ShardMessage::CommandAnswered`] reports the result with the same `order`.
    Abandon { feed: FeedId, order: u64, range: Abandon },
    /// Start or cancel the copy of a table, as an operator has asked.
    Snapshot(SnapshotOrder),
    /// The reply to [`ShardMessage::EnsureDestination`]: the creation time of the destination
    /// topic, or the reason why it could not be created.
    DestinationReady { feed: FeedId, result: Result<u64, String> },
    /// The destination topic was deleted or replaced. Stop sending until it has been looked up
    /// again, and reply with [`ShardMessage::DestinationReleased`].
    ReleaseDestination { feed: FeedId },
    /// The destination topic was deleted or replaced, so look it up before the next send.
    /// `created_at` is the creation time of the current topic, or 0 if there is none.
    DestinationChanged { feed: FeedId, created_at: u64 },
    /// The feed now holds the daemon's one oversize permit, and may read a message that is larger
    /// than the shard's buffer budget.
    OversizePermitGranted { feed: FeedId },
    /// Any other message for one mirror feed, such as a changed rate limit.
    Mirror(FeedId, MirrorEvent),
    /// News about the idle partitions of this mirror. It goes to the *watches*, which check a topic
    /// for new messages once for all its idle partitions.
    Idle(SourceKey, IdleEvent),
    /// The new view of the cluster with this key. `None` withdraws the view.
    ClusterView(Arc<str>, Option<Box<ClusterView>>),
    /// A connection has reached this cluster after an outage, so the others need not wait for the
    /// end of their back-off.
    ClusterReached(Arc<str>),
    /// How many bytes this shard may now have in flight to or from one cluster.
    Grant(Box<(PathKey, Grant)>),
    /// An operator has paused or resumed a source. At start-up, a pause precedes the feeds.
    Pause { source: SourceKey, paused: bool },
    /// Restart every feed of the source from its saved position, including stopped feeds.
    Restart { source: SourceKey },
    /// Drain this source for at most this long, then forget it. No other input for the source may
    /// follow until the pipeline has emitted [`Output::Removed`].
    Remove(SourceKey, Duration),
    /// Drain this feed, drop it, and reply with [`ShardMessage::Released`]. Its entry stays in the
    /// state file, and a later feed of the same partition or replication slot continues from it.
    Release(FeedId),
    /// The daemon's lease has expired for these sources. Close their connections to Iggy, and keep
    /// them closed until the next `Fence`. The driver passes this before the other inputs, so that
    /// none of them causes a send.
    Fence(BTreeSet<SourceKey>),
    /// Let every feed finish its sends and save, then reply with [`ShardMessage::Drained`].
    Drain,
}

/// Something that the pipeline wants done. The driver performs outputs in order.
#[derive(Debug)]
#[allow(private_interfaces, reason = "the benchmarks use only the variants of a connection")]
pub enum Output {
    /// Dial the cluster and log in, which ends in [`Input::ConnUp`] or [`Input::ConnDown`].
    /// Without a `node` (`host:port`), the configured addresses are tried in order.
    Connect { conn: ConnId, cluster: Arc<str>, node: Option<Arc<str>> },
    /// Reset the connection at once. Its outstanding requests fail with [`Failure::Lost`], and
    /// [`Input::ConnDown`] follows.
    Close { conn: ConnId },
    /// Send one request, which ends in one [`Input::Replied`] with the same ticket.
    Request {
        conn: ConnId,
        ticket: Ticket,
        request: Request,
        /// The largest reply to accept, in bytes. A larger one fails the request with
        /// [`Failure::TooLarge`] and closes the connection, unless it can be skipped.
        reply_limit: u32,
        /// Without a reply for this long, the request fails with [`Failure::TimedOut`].
        timeout: Duration,
    },
    /// Start or cancel a long poll, which the server answers when new messages arrive.
    Wait(ConnId, WaitCommand),
    /// From now on, verify the large poll replies of this connection while they arrive, when their
    /// bytes are still in the CPU's cache. This only saves time.
    ScanPolls(ConnId),
    /// From now on, read past a reply that exceeds its limit, if it has at most a few MB and does
    /// not answer a send. Its request still fails, but the others on the connection are not lost.
    SkipOversizeReplies(ConnId),
    /// Let this connection stay silent for so long before it is pinged.
    IdlePing(ConnId, Duration),
    /// Write `image` as the source's state file on this shard, which ends in [`Input::Persisted`].
    /// A source has at most one save outstanding, and its generations only grow (I4).
    Persist { source: SourceKey, generation: u64, image: Vec<u8> },
    /// Perform an operation on a connection to Postgres.
    Pg { conn: PgConnId, command: PgCommand },
    /// Write, read or delete the file that holds a large transaction until its commit. Each
    /// operation ends in one [`Input::Spilled`], in order.
    Spill { feed: FeedId, op: Spill },
    /// Pass a request to the worker thread of this feed's source.
    Worker(FeedId, WorkerRequest),
    /// The pipeline has forgotten a source. The driver closes the source's connections to Postgres,
    /// and then tells the control thread.
    Removed(RemovedSource),
    /// Pass a message to the control thread.
    ToControl(ShardMessage),
}

impl Input {
    /// The input that reports the result of a request.
    pub fn replied(ticket: Ticket, result: Result<Reply, Failure>) -> Input {
        Input::Replied { ticket, result, scan: None }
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
    /// We closed the connection with [`Output::Close`].
    #[error("closed")]
    Closed,
}

impl ConnFailure {
    /// The failure for a server that accepts only the protocols from `oldest` to `newest`.
    pub fn unknown_protocol(address: &str, oldest: Protocol, newest: Protocol) -> ConnFailure {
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
                | ConnFailure::Login { .. }
                | ConnFailure::UnknownProtocol { .. }
                | ConnFailure::UntestedServer { .. }
        )
    }

    pub fn is_tls(&self) -> bool {
        matches!(self, ConnFailure::Tls { .. })
    }

    /// Whether the connection ended without our closing it.
    pub fn is_unintended_close(&self) -> bool {
        !matches!(self, ConnFailure::Closed | ConnFailure::TooLarge { .. })
    }

    /// Whether the attempt failed before the server could answer a login.
    pub fn is_dial_failure(&self) -> bool {
        matches!(
            self,
            ConnFailure::Resolve { .. } | ConnFailure::Dial { .. } | ConnFailure::Tls { .. }
        )
    }

    /// The reason that status shows. `unreachable` stands for every cause without its own reason.
    pub fn status_reason(&self, unreachable: Reason) -> Reason {
        match self {
            ConnFailure::Tls { .. } => reason::CLUSTER_TLS_FAILED,
            ConnFailure::Login { .. } => reason::LOGIN_REFUSED,
            ConnFailure::UnknownProtocol { .. } => reason::UNKNOWN_PROTOCOL,
            ConnFailure::UntestedServer { .. } => reason::UNTESTED_SERVER,
            _ => unreachable,
        }
    }
}

/// A mirror feed as the control thread hands it to its shard.
#[derive(Clone, Debug)]
pub struct FeedSpec {
    /// The feed's id, which is unique in this process.
    pub id: FeedId,
    /// The feed's source.
    pub plan: Arc<MirrorPlan>,
    /// The feed's topic, as an index into `plan.topics`.
    pub topic: usize,
    /// The id of the partition, which is the same upstream and in the destination.
    pub partition: u32,
    /// The feed's newest entry in the state files, or `None` at its first start.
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

/// When the pipeline wants to run again if no event comes first.
pub type Wake = Option<Millis>;
