//! Channels between the control thread and the shards.
//!
//! A mailbox is a bounded queue and a socket that wakes the receiver. The sender never blocks: if
//! the queue is full, the sender gets the message back and keeps it for its next turn (I5, I6).
//!
//! The sender writes one byte to the socket unless a byte is already pending, so a burst of
//! messages costs one wake-up. The receiver clears that flag *before* it empties the queue. A
//! message that arrives in between therefore wakes it again.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};

use super::admin_command::Answer;
use super::event::Input;
use super::mirror::idling::topic_proof::TopicProof;
use super::pipeline::leaving::RemovedSource;
use super::routed::RoutedFeedSpec;
use super::snapshot::ShardReport;
use crate::batch::{FeedId, SourceKey, TopicName};
use crate::config::ClusterPlan;
use crate::ingest::worker_io::WorkerRequest;
use crate::pacing::{PathKey, TransferReport};
use crate::statefile::store::SaveError;
use crate::status::losses::LedgerChange;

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

/// The sending end; clones send to the same mailbox.
#[derive(Debug)]
pub struct ChannelSender<T> {
    messages: Sender<T>,
    waker: Arc<Waker>,
}

/// The receiving end. The wake-up socket is separate, because a runtime waits on it.
#[derive(Debug)]
pub struct Inbox<T> {
    messages: Receiver<T>,
    waker: Arc<Waker>,
}

/// Wakes the receiver of a mailbox.
#[derive(Debug)]
pub struct Waker {
    pending: AtomicBool,
    writer: UnixStream,
}

/// Creates a mailbox for `capacity` messages: sender, receiver, and the socket that becomes
/// readable on a wake-up.
pub fn mailbox<T>(capacity: usize) -> io::Result<(ChannelSender<T>, Inbox<T>, UnixStream)> {
    let (writer, reader) = UnixStream::pair()?;
    writer.set_nonblocking(true)?;
    let waker = Arc::new(Waker { pending: AtomicBool::new(false), writer });
    let (sender, receiver) = bounded(capacity);
    let inbox = Inbox { messages: receiver, waker: waker.clone() };
    Ok((ChannelSender { messages: sender, waker }, inbox, reader))
}

impl<T> ChannelSender<T> {
    /// Queues a message and wakes the receiver; returns the message if the queue is full or closed.
    pub fn send(&self, message: T) -> Result<(), T> {
        match self.messages.try_send(message) {
            Ok(()) => {
                self.waker.wake();
                Ok(())
            }
            Err(TrySendError::Full(message) | TrySendError::Disconnected(message)) => Err(message),
        }
    }
}

impl<T> Clone for ChannelSender<T> {
    fn clone(&self) -> ChannelSender<T> {
        ChannelSender { messages: self.messages.clone(), waker: self.waker.clone() }
    }
}

impl<T> Inbox<T> {
    /// Allows the next message to wake the receiver again. Call this after each wake-up, before
    /// [`Inbox::take`].
    pub fn clear_bell(&self) {
        self.waker.clear();
    }

    /// The next message, if there is one.
    pub fn take(&self) -> Option<T> {
        self.messages.try_recv().ok()
    }
}

impl Waker {
    /// At most one byte is pending, so the socket buffer cannot fill.
    fn wake(&self) {
        if !self.pending.swap(true, Ordering::SeqCst) {
            // A closed socket means that the reader is gone; its messages no longer matter.
            let _ = (&self.writer).write(&[1]);
        }
    }

    fn clear(&self) {
        self.pending.store(false, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a mailbox connects threads")]
    use std::io::Read;

    use super::*;

    #[test]
    fn a_full_mailbox_gives_the_letter_back() {
        let (sender, inbox, _heard) = mailbox(1).expect("sockets");
        assert_eq!(sender.send(1), Ok(()));
        assert_eq!(sender.send(2), Err(2));
        assert_eq!(inbox.take(), Some(1));
        assert_eq!(sender.send(2), Ok(()));
    }

    #[test]
    fn a_burst_rings_once_and_a_later_letter_rings_again() {
        let (sender, inbox, mut reader) = mailbox(100).expect("sockets");
        for message in 0..100 {
            sender.send(message).expect("room");
        }
        reader.set_nonblocking(true).expect("a socket");
        let mut bytes = [0; 16];
        assert_eq!(reader.read(&mut bytes).expect("one wake"), 1);
        inbox.clear_bell();
        assert_eq!(std::iter::from_fn(|| inbox.take()).count(), 100);
        sender.send(100).expect("room");
        assert_eq!(reader.read(&mut bytes).expect("another wake"), 1);
    }

    #[test]
    fn no_letter_is_missed_by_a_reader_that_only_wakes_on_the_bell() {
        let (sender, inbox, mut reader) = mailbox::<u32>(16).expect("sockets");
        let writer = std::thread::spawn(move || {
            for message in 0..20_000 {
                while sender.send(message).is_err() {
                    std::thread::yield_now();
                }
            }
        });
        let mut next = 0;
        while next < 20_000 {
            assert_ne!(reader.read(&mut [0; 16]).expect("the writer lives"), 0);
            inbox.clear_bell();
            while let Some(message) = inbox.take() {
                assert_eq!(message, next);
                next += 1;
            }
        }
        writer.join().expect("the writer ends");
    }
}
