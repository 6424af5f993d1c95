//! The released forms of set-up's findings, whose advice is one sentence.
//!
//! They are built from the findings that the daemon uses, which have a list of remedies. Nothing is
//! ever converted back.

use std::fmt;

use super::trouble;
use crate::config::TableName;
use crate::ingest::postgres::errors;
use crate::ingest::postgres::finding::{self, Level, write_sentence};
use crate::pg_wire::{Notice, ServerError};

/// One finding of set-up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// A stable code for programs, such as `slot_lost`.
    pub code: &'static str,
    /// The severity.
    pub level: Level,
    /// The state that was found.
    pub found: String,
    /// The expected state.
    pub wanted: String,
    /// What to do. Reports fill in placeholders such as `<source>`.
    pub fix: String,
}

impl From<finding::Finding> for Finding {
    fn from(finding::Finding { code, level, found, wanted, fix }: finding::Finding) -> Finding {
        Finding { code, level, found, wanted, fix: fix.to_string() }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_sentence(f, [&self.found, &self.wanted, &self.fix])
    }
}

impl Finding {
    /// A query that failed while `doing`.
    pub fn of_error(doing: &str, error: &ServerError) -> Finding {
        finding::Finding::of_error(doing, error).into()
    }
}

/// The finding that prevents a start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub Box<Finding>);

impl Refusal {
    /// Whether to try again after a while.
    pub fn is_transient(&self) -> bool {
        self.0.level == Level::Wait
    }

    /// Its code.
    pub fn code(&self) -> &'static str {
        self.0.code
    }
}

/// The reaction to a stream that the server ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamFailure {
    /// Connect again after a pause.
    Retry(Finding),
    /// An operator has to act first.
    Stop(Finding),
}

/// Classifies the error that ended a stream of `slot`.
pub fn of_stream_error(slot: &str, error: &ServerError) -> StreamFailure {
    match trouble::of_lasting_error(slot, error) {
        Some(finding) => StreamFailure::Stop(finding.into()),
        None => StreamFailure::Retry(Finding::of_error(&format!("slot {slot:?}"), error)),
    }
}

/// The finding for a notice which says that the server has skipped changes.
pub fn of_notice(slot: &str, notice: &Notice) -> Option<Finding> {
    trouble::of_skipped_changes(slot, notice).map(Finding::from)
}

/// The finding for a login that was refused because the server is full, starting or stopping.
pub fn of_passing_login(address: &str, error: &ServerError) -> Finding {
    errors::of_passing_login(address, error).into()
}

/// A table whose rows no longer arrive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Missed {
    /// The server does not send the rows, or sends them under the names of partitions.
    Unpublished(Finding),
    /// The server sends the rows under a name that is not configured.
    Renamed {
        /// The table's OID.
        oid: u32,
        /// Its configured name.
        was: TableName,
        /// Its name now.
        now: TableName,
    },
}
