//! Commands of an operator to a running source, and their answers.
//!
//! ```text
//! admin thread ── AdminCommand ──▶ control thread ── ShardCommand ──▶ shards
//!              ◀───── reply ──────┘
//! ```
//!
//! A refused command has changed nothing.

use std::fmt;
use std::time::Duration;

use crate::batch::{FeedId, SourceKey};
use crate::pg_wire::Lsn;
use crate::status::snapshots::SnapshotRequest;

/// What the admin interface asks of the control thread.
#[derive(Debug)]
pub(crate) enum AdminCommand {
    Source(SourceCommand),
    /// Every mirror asks upstream again for what it last saw longer ago than this.
    RenewLags(Duration),
}

/// What an operator can do to one source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Stop reading and sending once the outstanding requests have ended. A pause survives
    /// restarts.
    Pause,
    /// Continue after a pause.
    Resume,
    /// Restart from the saved positions, stopped feeds included.
    Restart,
    /// Abandon what a capture cannot deliver.
    Abandon(Abandon),
    /// Start or cancel the copy of a table.
    Snapshot(SnapshotRequest),
    /// Stop the source, and start it from its saved state unless a command has locked that.
    Reopen(Reopen),
    /// End the report of the losses up to the one with this number, or of all with `None`.
    Acknowledge { through: Option<u64> },
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Pause => f.write_str("pause"),
            Action::Resume => f.write_str("resume"),
            Action::Restart => f.write_str("restart"),
            Action::Abandon(Abandon { oldest, through: None }) => {
                write!(f, "abandon-batch from {} on", Lsn(*oldest))
            }
            Action::Abandon(Abandon { oldest, through: Some(through) }) => {
                write!(f, "abandon-batch from {} through {}", Lsn(*oldest), Lsn(*through))
            }
            Action::Snapshot(_) => f.write_str("snapshot"),
            Action::Reopen(purpose) => f.write_str(purpose.as_str()),
            Action::Acknowledge { .. } => f.write_str("acknowledge"),
        }
    }
}

/// The range to abandon, in log positions of the upstream. The operator accepts its loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Abandon {
    /// The stuck position that the operator saw. The request is refused if another position is
    /// stuck by now.
    pub oldest: u64,
    /// Abandon everything up to the end of the transaction that holds this position; `None`:
    /// everything read so far.
    pub through: Option<u64>,
}

/// Why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// No such source in the configuration.
    #[error("there is no source {0:?}")]
    Unknown(String),
    /// The action conflicts with the source's current state.
    #[error("{0}")]
    Conflict(String),
    /// This kind of source has no such action.
    #[error("{0}")]
    Unsuited(String),
    /// The action could not be made durable, and nothing has changed.
    #[error("{0}")]
    Failed(String),
}

/// A description of what was done, or the refusal.
pub type Answer = Result<String, Refused>;

pub(crate) type AnswerCallback = Box<dyn FnOnce(Answer) + Send>;

/// A command for one source, with the callback for its answer.
pub struct SourceCommand {
    /// Which source.
    pub source: SourceKey,
    /// The command.
    pub action: Action,
    /// Called once with the answer, even if the caller has disconnected.
    pub reply: AnswerCallback,
}

impl fmt::Debug for SourceCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.action, self.source)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reopen {
    /// A command has taken the source's lock.
    Lock,
    /// The command that held the lock has ended. A source that is already running again is left
    /// alone.
    Unlock,
    /// A capture continues after the changes that the database no longer has.
    AcceptGap,
    /// The group has given a mirror another direction.
    Reverse,
}

impl Reopen {
    pub fn as_str(self) -> &'static str {
        match self {
            Reopen::Lock => "lock",
            Reopen::Unlock => "unlock",
            Reopen::AcceptGap => "accept-gap",
            Reopen::Reverse => "reverse",
        }
    }
}

/// A request for a table's snapshot on its way to the shard, which answers it under `number`.
#[derive(Debug)]
pub(crate) struct SnapshotOrder {
    pub feed: FeedId,
    pub number: u64,
    pub request: SnapshotRequest,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_logged_as_operators_write_them() {
        let order = |through| Action::Abandon(Abandon { oldest: 0x1_0000_00a0, through });
        assert_eq!(order(None).to_string(), "abandon-batch from 1/A0 on");
        assert_eq!(order(Some(0x1_0000_00b0)).to_string(), "abandon-batch from 1/A0 through 1/B0");
    }
}
