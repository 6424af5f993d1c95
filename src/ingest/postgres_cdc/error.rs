//! Errors that end a replication stream.

use super::spill::SpillError;
use crate::ingest::postgres::columns::redact::WITHHELD_TEXT_NOTICE;
use crate::ingest::postgres::relation::RelationError;
use crate::pg_wire::pgoutput::DecodeError;
use crate::pg_wire::test_decoding::LineError;
use crate::pg_wire::{Lsn, PgWireError};

/// An error for which the client ends a replication connection. No data is lost, because the server
/// resends from the durable position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// A malformed replication message.
    #[error("replication message: {0}")]
    Wire(#[from] PgWireError),
    /// A malformed pgoutput message.
    #[error("at {start}: {error}")]
    Decode {
        /// The message's LSN, if the server reports one.
        start: Lsn,
        /// The cause.
        error: DecodeError,
    },
    /// A malformed test_decoding line.
    #[error("at {start}: {error}")]
    Line {
        /// Its position.
        start: Lsn,
        /// The cause.
        error: LineError,
    },
    /// A line without its transaction id.
    #[error("at {start}: BEGIN without a transaction id, expected option include-xids = on")]
    NoXid {
        /// Its position.
        start: Lsn,
    },
    /// A line without the time of the commit.
    #[error("at {start}: COMMIT without a time, expected option include-timestamp = on")]
    NoCommitTime {
        /// Its position.
        start: Lsn,
    },
    /// Messages in an order that no server sends.
    #[error("saw {seen} {during}, expected {expected}")]
    Misplaced {
        /// The message seen.
        seen: &'static str,
        /// The state in which it arrived.
        during: &'static str,
        /// The expected message.
        expected: &'static str,
    },
    /// A transaction whose Begin and Commit have different commit LSNs.
    #[error("a transaction that began with commit LSN {begun} ended with {ended}")]
    OtherCommit {
        /// The LSN in Begin.
        begun: Lsn,
        /// The LSN in Commit.
        ended: Lsn,
    },
    /// A row of a table that was not described.
    #[error(
        "a row of relation {oid} in the transaction at {lsn}, which the server has not described"
    )]
    UnknownRelation {
        /// The relation's OID.
        oid: u32,
        /// The transaction.
        lsn: Lsn,
    },
    /// A row that does not fit its table.
    #[error("a row of {table} in the transaction at {lsn} has {seen} columns, expected {expected}")]
    ColumnCount {
        /// The table.
        table: String,
        /// Columns of the row.
        seen: usize,
        /// Columns of the table.
        expected: usize,
        /// The transaction.
        lsn: Lsn,
    },
    /// More columns or bytes than a row can have.
    #[error("a row in the transaction at {lsn} has more columns or bytes than Postgres allows")]
    LongRow {
        /// The transaction.
        lsn: Lsn,
    },
    /// The slot decodes two-phase transactions at their PREPARE.
    #[error(
        "prepared transaction {gid:?} at {start}: slot has two_phase on, expected off; recreate \
         the slot without it (from Postgres 18: ALTER_REPLICATION_SLOT ... (TWO_PHASE false))"
    )]
    TwoPhase {
        /// Name of the transaction.
        gid: String,
        /// Its position.
        start: Lsn,
    },
    /// A table's description cannot be used.
    #[error(transparent)]
    Relation(#[from] RelationError),
    /// Open transactions cannot be kept.
    #[error(transparent)]
    Spill(#[from] SpillError),
}

impl StreamError {
    /// Removes the quoted test_decoding line, because it may contain the value of an excluded
    /// column.
    pub(crate) fn redacted(mut self) -> StreamError {
        if let StreamError::Line { error, .. } = &mut self {
            WITHHELD_TEXT_NOTICE.clone_into(&mut error.seen);
        }
        self
    }

    /// Whether a new connection may get past the error. Other errors recur until an operator acts.
    pub fn is_transient(&self) -> bool {
        match self {
            StreamError::TwoPhase { .. }
            | StreamError::Relation(RelationError::Renamed { .. })
            | StreamError::NoXid { .. }
            | StreamError::NoCommitTime { .. } => false,
            StreamError::Spill(error) => matches!(error, SpillError::Damaged { .. }),
            _ => true,
        }
    }
}
