//! The inputs and outputs of a shard's pipeline.
//!
//! The pipeline makes decisions and does no I/O. It emits an `Output` for each thing that it wants
//! done, the driver does it, and the result returns as an `Input`. Commands of the control thread
//! arrive as inputs too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::{FeedId, SourceKey};
use crate::config::{MirrorPlan, TopicPlan};
use crate::iggy_client::cluster::view::ClusterView;
use crate::iggy_client::event::{ClientEvent, ConnId, Failure, Ticket};
use crate::iggy_client::wait::{ConnEvent, WaitCommand};
use crate::iggy_wire::run::Scanned;
use crate::iggy_wire::{Reply, Request};
use crate::ingest::pg_io::{PgCommand, PgConnId, PgEvent};
use crate::ingest::postgres::row::Spill;
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::net::error::{ConnFailure, Place};
use crate::pacing::{Grant, PathKey};
use crate::shard::message::ShardMessage;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::mirror::idling::watch::IdleEvent;
use crate::shard::pipeline::leaving::RemovedSource;
use crate::shard::routed::RoutedFeedSpec;
use crate::statefile::FeedState;
use crate::statefile::store::SaveError;
use crate::status::admin_command::{Abandon, SnapshotOrder};
use crate::time::Millis;

/// Something that the pipeline has to react to. Inputs are handled in the order of their arrival.
#[derive(Debug)]
#[allow(missing_docs, private_interfaces, reason = "only a benchmark sees this type")]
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
#[allow(missing_docs, private_interfaces, reason = "only a benchmark sees this type")]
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
    /// Withhold the last byte of the send that follows on this connection, so that the server
    /// cannot execute it. No other request may follow before [`Output::CompleteSend`].
    StageNextSend(ConnId),
    /// Write the byte that was withheld.
    CompleteSend(ConnId),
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

impl From<ClientEvent> for Input {
    fn from(event: ClientEvent) -> Input {
        match event {
            ClientEvent::ConnUp { conn, server_version, place } => {
                Input::ConnUp { conn, server_version, place }
            }
            ClientEvent::ConnDown { conn, cause } => Input::ConnDown { conn, cause },
            ClientEvent::Replied { ticket, result, scan } => {
                Input::Replied { ticket, result, scan }
            }
            ClientEvent::Conn(event) => Input::Conn(event),
        }
    }
}

impl From<(PgConnId, PgEvent)> for Input {
    fn from((conn, event): (PgConnId, PgEvent)) -> Input {
        Input::Pg { conn, event }
    }
}

impl Input {
    /// The input that reports the result of a request.
    pub fn replied(ticket: Ticket, result: Result<Reply, Failure>) -> Input {
        Input::Replied { ticket, result, scan: None }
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
