//! What the control thread and a shard send to each other through their mailboxes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use super::event::Input;
use super::mirror::idling::topic_proof::TopicProof;
use super::pipeline::leaving::RemovedSource;
use super::routed::RoutedFeedSpec;
use crate::batch::{FeedId, SourceKey, TopicName};
use crate::config::ClusterPlan;
use crate::ingest::worker_io::WorkerRequest;
use crate::pacing::{PathKey, TransferReport};
use crate::statefile::store::SaveError;
use crate::status::admin_command::Answer;
use crate::status::losses::LedgerChange;
use crate::status::report::ShardReport;

/// Hands a source's request to its worker thread. The function must neither block nor lock, because
/// a shard calls it.
pub(crate) type WorkerHandle = Box<dyn Fn(WorkerRequest) + Send>;

/// What the control thread or a worker sends to a shard. The driver queues an `Input` for the
/// pipeline, and handles the other variants itself.
pub(crate) enum ShardCommand {
    Input(Input),
    /// Like [`Input::AddRouted`], together with the handle of the source's worker thread if it has
    /// one.
    AddRouted(Box<RoutedFeedSpec>, Option<WorkerHandle>),
    /// Replace the settings of a cluster, or forget it with `None`. No source of the shard may be
    /// using the cluster.
    Cluster(Arc<str>, Option<Arc<ClusterPlan>>),
    /// The sources whose state is in etcd, and the time until which they may send.
    Lease(Arc<BTreeSet<SourceKey>>, Instant),
    /// The reply to [`ShardMessage::Save`]. Unless it is an error, the shard writes its local
    /// file.
    Shared(SharedSave, Result<(), SaveError>),
    /// Close every connection and end the thread.
    Stop,
}

impl From<Input> for ShardCommand {
    fn from(input: Input) -> ShardCommand {
        ShardCommand::Input(input)
    }
}

/// What a shard sends to the control thread.
#[derive(Debug)]
pub(crate) enum ShardMessage {
    /// A mirror feed's destination topic is missing, and its policy is to create it again. The
    /// control thread replies with [`Input::DestinationReady`].
    EnsureDestination { feed: FeedId },
    /// The reply to [`Input::ReleaseDestination`]. The feed's earlier sends may still reach the
    /// server until the cluster's `settle` time has passed.
    DestinationReleased {
        feed: FeedId,
        /// The creation time of the topic in which the feed has a position, if it has one.
        began_in: Option<u64>,
    },
    /// The encoded ledger of a mirror feed that has no position yet, for the control file.
    SaveLedger { feed: FeedId, ledger: Vec<u8> },
    /// The feed's next message needs more memory than this shard's budget. The control thread
    /// replies with [`Input::OversizePermitGranted`] when no other feed holds the permit.
    OversizePermitWanted { feed: FeedId },
    /// The feed returns the oversize permit, or withdraws its request for it.
    OversizePermitReleased { feed: FeedId },
    /// A feed's node lacks the first messages of this partition, and no majority confirms that.
    CompareStarts { cluster: Arc<str>, topic: TopicName, partition: u32 },
    /// A connection whose dials had failed has logged in at this cluster. The control thread passes
    /// the news on with [`Input::ClusterReached`].
    ClusterReached(Arc<str>),
    /// A line for the log. It is a warning if `unusual` is set.
    Note { source: SourceKey, unusual: bool, text: String },
    /// The result of an operator's command: of [`Input::Abandon`] or of [`Input::Snapshot`].
    CommandAnswered { order: u64, answer: Answer },
    /// The reply to [`Input::Drain`]: every feed has saved its position or has given up trying.
    Drained,
    /// The shard's status report. It is dropped if the mailbox is full, because the next one
    /// replaces it.
    Status(Box<ShardReport>),
    /// Measurements of recent transfers to or from one cluster. The control thread may reply with
    /// [`Input::Grant`].
    Transfers(Box<(PathKey, TransferReport)>),
    /// Idle feeds of a mirror have made these proofs, which the control thread sends to all shards.
    Proven(SourceKey, Arc<[TopicProof]>),
    /// The reply to [`Input::Remove`]: the source has no feed, connection or save left on the
    /// shard.
    Removed(RemovedSource),
    /// A feed has found a loss, which must be durable before the source's next save.
    Loss(SourceKey, Box<LedgerChange>),
    /// A source wants to save its state. That must first reach etcd if the source runs in a group,
    /// and must wait for the losses that were reported before it.
    Save(SharedSave),
    /// The reply to [`Input::Release`]: the feed has been dropped, and its last save has ended.
    Released(FeedId),
    /// The thread has ended, with the error if it failed.
    Ended(Result<(), String>),
}

/// The content of a state file that the shard may write only when the control thread says so.
#[derive(Debug)]
pub(crate) struct SharedSave {
    pub source: SourceKey,
    pub generation: u64,
    pub image: Vec<u8>,
}
