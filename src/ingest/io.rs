//! What a source may ask of its feed and of the driver, and the events that answer it.

use std::sync::Arc;
use std::time::Duration;

use super::pg_io::{PgCommand, PgConnId, PgEvent};
use super::postgres::row::Spill;
use super::source::BatchId;
use super::worker_io::{WorkerEvent, WorkerRequest};
use crate::fanout::writer::BatchWriter;
use crate::status::outcomes::MessageOutcome;
use crate::status::problem::Problem;
use crate::status::reason::Reason;
use crate::time::{Millis, Now};

/// What the feed lends to its source for one call.
pub(crate) struct SourceCtx<'a> {
    pub now: Now,
    pub rng: &'a mut fastrand::Rng,
    /// The batch under construction.
    pub batch: BatchWriter<'a>,
    /// The source is paused or has failed, and waits for an operator.
    pub is_idle: bool,
    /// The feed carries these out in order when the call returns.
    pub actions: &'a mut Vec<Action>,
}

impl SourceCtx<'_> {
    pub fn request(&mut self, action: Action) {
        self.actions.push(action);
    }

    /// Counts messages that do not reach their destination: see `Outcomes::record`.
    pub fn record(&mut self, what: (MessageOutcome, &'static str), count: u64, cause: &str) {
        self.batch.producer().outcomes.record(what, count, || cause.to_owned());
    }

    pub fn info(&mut self, text: String) {
        self.request(Action::Log { is_warning: false, text });
    }

    pub fn warn(&mut self, text: String) {
        self.request(Action::Log { is_warning: true, text });
    }
}

/// A request of a source.
#[derive(Debug)]
pub(crate) enum Action {
    /// The Iggy cluster with this key has several nodes, which must be compared.
    CompareNodes(Arc<str>),
    /// The node that is read lacks the first messages of this partition. Another one may have them.
    CompareStarts { cluster: Arc<str>, topic: crate::batch::TopicName, partition: u32 },
    /// Work on a Postgres connection, answered by [`SourceEvent::Pg`].
    Pg(PgConnId, PgCommand),
    /// Work on a spill file, answered by [`SourceEvent::Spilled`].
    Spill(Spill),
    /// A message to the source's worker thread, which sends [`SourceEvent::Worker`].
    Worker(WorkerRequest),
    /// Run a turn at this time. Counts only in `poll` and `handle_timeout`, until the next turn.
    Wake(Millis),
    /// Show this reason and detail in status.
    Report(Reason, String),
    /// As `Report`, for a problem that may have advice of its own.
    ReportProblem(Problem),
    /// Write a line to the log.
    Log { is_warning: bool, text: String },
    /// Count an error that does not stop the source, and show it as the last one.
    CountError(String),
    /// The checkpoint has changed: include it in the next save.
    Save,
    /// Save the checkpoint at once, answered by [`SourceEvent::Saved`].
    SaveNow,
    /// Save the checkpoint at once, and send nothing until it is on disk. This is for facts about
    /// the appended messages that the source could not find out again after a crash.
    SaveBeforeSending,
    /// The outcome of `Source::commit`.
    Committed(Result<(), String>),
    /// The position has moved without a batch, which ends a series of failures.
    Moved,
    /// The position may move back from here on.
    NewEpoch,
    /// Discard every batch that is not acked. The source has rewound itself.
    Discard,
    /// Treat the batches up to and including this one as acked.
    Abandon(BatchId),
    /// The outcome of `Source::abandon`. A success is saved before the operator sees it.
    Abandoned(Result<String, String>),
}

/// The answer to an [`Action`], or a credit.
#[derive(Debug)]
pub(crate) enum SourceEvent {
    Pg(PgConnId, PgEvent),
    /// The bytes that were read, which are none for other operations, or the error.
    Spilled(Result<Vec<u8>, String>),
    Worker(WorkerEvent),
    Saved,
    /// The bytes of `Input::wanted` are reserved. The read may wait `linger` for more data.
    Credit {
        linger: Duration,
    },
}
