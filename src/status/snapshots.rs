//! A table snapshot sends the existing rows of a captured table. This module has an operator's
//! request for one, and the progress that status shows.

use std::time::Duration;

use super::problem::Problem;
use crate::config::TableName;

/// `tidegate snapshot`: send the existing rows of a table again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotRequest {
    pub table: TableName,
    /// An SQL condition on the rows, as the operator wrote it.
    pub condition: Option<String>,
    /// The column in whose order the rows are sent, in place of the key's.
    pub order_by: Option<String>,
    /// Whether a TRUNCATE is sent before the rows.
    pub truncates: bool,
}

impl SnapshotRequest {
    pub fn of_all_rows(table: TableName) -> SnapshotRequest {
        SnapshotRequest { table, condition: None, order_by: None, truncates: false }
    }
}

/// How far the snapshot of one table is.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SnapshotStatus {
    pub table: TableName,
    pub condition: Option<String>,
    pub stage: SnapshotStage,
    /// Rows that the destinations have acked.
    pub rows_done: u64,
    /// The server's estimate of all rows, if it has one.
    pub rows_estimate: Option<u64>,
    /// The recent rate, while the table is being read.
    pub rows_per_second: Option<f64>,
    /// The time until the estimated rows are done at that rate.
    pub eta: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotStage {
    /// Another table is being read.
    Queued,
    Reading,
    /// The table cannot be read now, and is tried again.
    Blocked(Problem),
    Done,
}
