//! The figures that a file source publishes for status and metrics.

use serde::Serialize;

/// The figures of a file source.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct FileStatus {
    /// Files that are followed.
    pub followed: u64,
    /// Bytes of those files that are not acked.
    pub backlog_bytes: u64,
    /// Bytes that were seen in a file and could not be sent, since the first start.
    pub lost_bytes: u64,
    /// Empty lines that were skipped, since the daemon started.
    pub empty_lines: u64,
}
