//! The contract between a source and the routed feed that runs it.
//!
//! ```text
//! start ─▶ poll ─▶ sealed ─▶ acked ─▶ checkpoint ─▶ (the lane saves) ─▶ commit
//! ```
//!
//! The feed knows batch numbers and never sees a position. Each source keeps its own queue from
//! batch number to position. A source does no I/O: it requests it through [`SourceCtx`].

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::io::{SourceCtx, SourceEvent};
use super::reset::ForgottenPosition;
pub(crate) use crate::commit::barrier::{BatchId, Durable};
use crate::config::SourceMode;
use crate::fanout::destinations::DestId;
use crate::ingest::iggy::evidence::Evidence;
use crate::statefile::DecodeError;
use crate::statefile::routed::{Checkpoint, OpaqueCheckpoint, SLOT_KIND};
use crate::status::problem::Problem;
use crate::status::reason::Reason;
use crate::status::report::SourceStatus;
use crate::status::snapshots::SnapshotRequest;
use crate::status::template::AdviceTemplate;
use crate::time::{Millis, Now};

/// The largest input that a source may request at once: one message that fills an Iggy frame.
pub(crate) const MAX_INPUT: u64 = 64 * 1024 * 1024 + 64 * 1024;

/// An upstream whose messages are routed to Iggy topics.
pub(crate) trait Source: Any + Send {
    /// Fixed by code, before the first commit. Selects the policy for a failing [`Source::commit`].
    fn mode(&self) -> SourceMode;

    /// Connects and continues after the last sealed batch. Called again after each stop.
    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError>;

    /// Appends the messages that have arrived to `cx.batch`, until it says to yield.
    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError>;

    /// The `messages` appended since the last call form batch `id`.
    fn sealed(&mut self, id: BatchId, messages: u64);

    /// Every batch below this one is delivered.
    fn acked(&mut self, below: BatchId);

    /// The state to restart from, which covers the acked batches and no message that is not acked.
    fn checkpoint(&mut self) -> Checkpoint;

    /// The batch below which the checkpoint covers the messages of a destination, so that a restart
    /// does not read them again. For `exactly_once`.
    fn covered(&self, acked: BatchId, _: DestId) -> BatchId {
        acked
    }

    /// Called before the first start if a reset has forgotten `position`. A source needs this if
    /// only its upstream can tell what the start skips.
    fn follow_reset(&mut self, _: &ForgottenPosition) {}

    /// The last checkpoint is on disk. A source needs this if it saves more than whole batches.
    fn saved(&mut self) {}

    /// A checkpoint is on disk, so upstream may forget the batches that `durable` names. The source
    /// answers with [`Action::Committed`](super::io::Action::Committed), at once or when its I/O
    /// has ended. The call is repeated after a failure or a stop, so it must be idempotent. It also
    /// reaches a stopped source, which answers with an error if it needs a session.
    ///
    /// A crash can fall between the save and this call, and batch numbers restart at 0. A source
    /// that deletes upstream data therefore keeps the pending deletes in its checkpoint, and
    /// repeats them in [`Source::start`].
    fn commit(&mut self, cx: &mut SourceCtx<'_>, durable: Durable);

    /// Every batch that is not acked was discarded: the source goes back to the acked position.
    fn rewind(&mut self, cx: &mut SourceCtx<'_>);

    /// The source's position, for operators.
    fn status(&self, now: Millis) -> SourceStatus;

    /// The lag in the status counts everything that upstream held at this time. `None` for a source
    /// that does not measure its lag, or has not yet.
    fn lag_as_of(&self) -> Option<Millis> {
        None
    }

    /// The key of the Iggy cluster that the source reads, if it reads one.
    fn upstream_cluster(&self) -> Option<&str> {
        None
    }

    /// Takes the latest comparison of that cluster's nodes, and those to read from, the best first.
    fn handle_evidence(&mut self, _evidence: Evidence, _nodes: Vec<Arc<str>>) {}

    /// Chooses [`Input::wanted`], given that `room` bytes of memory are free. This is called only
    /// with [`Input::reads_side_by_side`], and then before each credit.
    fn plan_read(&mut self, _now: Now, _room: u64) {}

    /// Takes the result of an operation that was requested through `cx`.
    fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError>;

    /// Runs timers and keepalives at the end of every turn, also under back-pressure and after a
    /// stop.
    fn handle_timeout(&mut self, _: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        Ok(())
    }

    /// The feed stops polling. The source ends its sessions, except for [`Stop::Drain`].
    fn stop(&mut self, _: &mut SourceCtx<'_>, _: Stop) {}

    /// What the source knows about the batch under construction.
    fn unsealed(&self) -> Unsealed;

    /// The memory that the source holds and needs, if it buffers input.
    fn input(&self) -> Input {
        Input::default()
    }

    /// Whether messages beyond the checkpoint may have been sent before a crash or a rewind. A stop
    /// is then not saved as a clean one, although nothing is in flight.
    fn may_repeat(&self) -> bool {
        false
    }

    /// Gives up undelivered batches on an operator's request, see
    /// [`Abandon`](crate::status::admin_command::Abandon). Returns why not, or reports the outcome
    /// with [`Action::Abandoned`](super::io::Action::Abandoned).
    fn abandon(&mut self, _: &mut SourceCtx<'_>, _: u64, _: Option<u64>) -> Result<(), String> {
        Err("this kind of source cannot abandon a batch".into())
    }

    /// Queues a snapshot of a table on an operator's request, or returns why not. An accepted
    /// request is part of the next checkpoint, which the caller saves before it answers.
    fn snapshot(&mut self, _: &mut SourceCtx<'_>, _: SnapshotRequest) -> Result<(), String> {
        Err("only a source of kind postgres_cdc takes snapshots".into())
    }
}

/// Why [`Source::poll`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Polled {
    /// Nothing more can be appended now.
    Idle,
    /// The source yielded and may have more.
    More,
    /// As `More`, and the batch must end here.
    Seal,
}

/// Why the feed stops a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// The daemon is stopping. Sends finish and commits continue, then `Close` follows.
    Drain,
    /// The last checkpoint of an orderly stop is committed, or `commit_stop_grace` has passed.
    Close,
    /// A pause, a restart or an error that is retried.
    Suspend,
    /// An error that needs an operator.
    Fail,
}

/// Why a source cannot continue, with the reason and the detail that status shows.
#[derive(Debug)]
pub(crate) enum SourceError {
    /// The feed starts the source again after a back-off. Sealed batches are still delivered.
    Retry(Reason, String),
    /// The source stops until an operator restarts it. Batches that are not acked are discarded.
    Fatal(Reason, String),
    /// As `Fatal`, because of one message. The batches before that message are delivered first.
    BadMessage(Reason, String),
    /// One of the above, with advice that replaces that of its reason.
    Advised(Box<SourceError>, AdviceTemplate),
}

impl SourceError {
    /// The error for `problem`. `kind` is one of the first three variants.
    pub fn of(kind: fn(Reason, String) -> SourceError, problem: Problem) -> SourceError {
        let error = kind(problem.reason, problem.detail);
        match problem.advice {
            Some(advice) => SourceError::Advised(Box::new(error), advice),
            None => error,
        }
    }

    /// The error without its advice, which says how the feed reacts.
    pub fn kind(&self) -> &SourceError {
        if let SourceError::Advised(error, _) = self { error.kind() } else { self }
    }

    pub fn into_problem(self) -> Problem {
        match self {
            SourceError::Retry(reason, detail)
            | SourceError::Fatal(reason, detail)
            | SourceError::BadMessage(reason, detail) => (reason, detail).into(),
            SourceError::Advised(error, advice) => {
                Problem { advice: Some(advice), ..error.into_problem() }
            }
        }
    }
}

/// The batch under construction, as the source sees it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Unsealed {
    /// Sealing it would move the position, even if it has no messages.
    pub moves_position: bool,
    /// When upstream created the newest message, in microseconds since the Unix epoch.
    pub event_time: Option<u64>,
    /// Extra linger that costs nothing, because the source is draining a backlog.
    pub linger: Duration,
}

/// Input that is not in a batch yet. It counts against the shard's buffer budget.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Input {
    /// The source reads only on a credit. One that does not is blocked while the pending bytes
    /// fill the send window.
    pub uses_credits: bool,
    /// Credits are granted however many batches are in flight. The send window limits what a crash
    /// repeats, which is nothing for a source without a position.
    pub ignores_window: bool,
    /// The source has several reads in flight, which it chooses in [`Source::plan_read`]. The send
    /// window and the free memory then hold back its appends instead of its credits.
    pub reads_side_by_side: bool,
    /// The source has messages on the local disk, so it is also polled while it waits to connect
    /// again.
    pub has_local_backlog: bool,
    /// Bytes in the source's buffers.
    pub held: u64,
    /// Bytes of the next read, once all earlier input is appended. The feed reserves them and
    /// answers with [`SourceEvent::Credit`].
    pub wanted: Option<u64>,
    /// Bytes that the read in progress may bring.
    pub reading: Option<u64>,
    pub oversized: Oversized,
    /// Buffers are being written to a spill file.
    pub is_spilling: bool,
    /// Since when the source has waited for upstream before it can append, and for what.
    pub blocked: Option<(Millis, &'static str)>,
}

/// A message that is larger than an ordinary read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Oversized {
    #[default]
    None,
    /// It is next, and not read yet.
    Announced { size: u32, since: Millis },
    /// It has arrived in a buffer of this many bytes, and is not appended yet.
    Received(u64),
}

/// Why a source cannot restart from a saved checkpoint.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CheckpointError {
    #[error("the saved checkpoint is of kind {seen:?}, expected {expected:?}")]
    Kind { seen: String, expected: &'static str },
    #[error(
        "the saved checkpoint has version {seen}, expected {expected}; run the release of \
         tidegate that wrote it"
    )]
    Version { seen: u16, expected: u16 },
    #[error(
        "the saved position belongs to {seen}, and would skip rows of {expected}; restore those \
         settings, or reset the state to read from the start"
    )]
    Scope { seen: String, expected: String },
    #[error("the saved checkpoint cannot be decoded: {0}")]
    Damaged(#[from] DecodeError),
}

/// The name and layout version under which a kind of source saves its checkpoints.
pub(crate) struct CheckpointFormat {
    pub kind: &'static str,
    pub version: u16,
}

impl CheckpointFormat {
    /// Encodes `state`. `display` is the position that `tidegate state show` prints.
    pub fn encode(&self, state: &impl Serialize, display: String) -> Checkpoint {
        let bytes = postcard::to_vec(state).expect("a checkpoint is a plain value");
        let kind = self.kind.to_owned();
        let version = self.version;
        Checkpoint::Opaque(OpaqueCheckpoint { kind, version, bytes, display })
    }

    /// Decodes a checkpoint of this kind and version, and refuses any other.
    pub fn decode<T: DeserializeOwned>(&self, saved: &Checkpoint) -> Result<T, CheckpointError> {
        let other = |seen: &str| CheckpointError::Kind { seen: seen.into(), expected: self.kind };
        match saved {
            Checkpoint::Slot(..) => Err(other(SLOT_KIND)),
            Checkpoint::Opaque(saved) if saved.kind != self.kind => Err(other(&saved.kind)),
            Checkpoint::Opaque(saved) if saved.version != self.version => {
                Err(CheckpointError::Version { seen: saved.version, expected: self.version })
            }
            Checkpoint::Opaque(saved) => Ok(postcard::from_bytes(&saved.bytes)?),
        }
    }
}
