//! The figures that a Postgres capture publishes about its replication slot.

use std::sync::Arc;
use std::time::Duration;

use super::snapshots::SnapshotStatus;
use crate::pg_wire::Lsn;
use crate::statefile::LsnGap;

/// The figures of a slot. Its positions are LSNs.
#[derive(Clone, Debug)]
pub(crate) struct SlotStatus {
    pub slot: Arc<str>,
    pub database: Arc<str>,
    /// How many rows of the first incomplete transaction are acked.
    pub position_rows: u64,
    /// The end of the last transaction that was read.
    pub received: u64,
    /// The LSN last confirmed to the server; 0 while no stream is open.
    pub confirmed: u64,
    /// The end of the server's WAL, as last reported.
    pub upstream_end: u64,
    /// The bytes of WAL from the acked position to `upstream_end`, or 0 if the capture is ahead.
    pub lag_bytes: u64,
    /// The oldest position that waits for an ack.
    pub oldest_pending: Option<u64>,
    /// The WAL that the slot retains, as last queried.
    pub wal: Option<Watch>,
    /// The estimated time until the slot may be invalidated.
    pub wal_headroom: Option<Duration>,
    pub stream: StreamCounters,
    /// Rows whose `payload_column` gave no payload, since this start.
    pub without_payload: u64,
    /// Values that are sent as text because they do not match their type, since this start.
    pub odd_values: u64,
    pub gaps: Vec<LsnGap>,
    /// Transactions delivered and gaps recorded since the first start.
    pub transactions: u64,
    pub gap_count: u64,
    /// The snapshots of the captured tables, in the order in which they are read.
    pub snapshots: Vec<SnapshotStatus>,
}

/// The slot's WAL retention, as the server reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    /// End of the server's log.
    pub wal_end: Lsn,
    /// Bytes of log that cannot be removed because of the slot.
    pub retained: u64,
    /// Bytes that were not confirmed yet.
    pub unconfirmed: u64,
    /// `reserved`, `extended`, `unreserved`, `lost`.
    pub wal_status: String,
    /// The bytes of WAL that can be written before the slot may be lost; `None` without a limit.
    pub safe_wal_size: Option<i64>,
    /// Why the slot was invalidated.
    pub invalid: Option<String>,
    /// The server's oldest open transaction. WAL is retained from its start, whatever is confirmed.
    pub oldest: Option<String>,
}

/// Counts of transactions, and of input that produced no item.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamCounters {
    /// Transactions that came to their end, repeats not counted.
    pub transactions: u64,
    /// Transactions that were already delivered.
    pub repeated_transactions: u64,
    /// Already delivered rows of the transaction in which the last run ended.
    pub repeated_rows: u64,
    /// Rows of tables and operations that are not captured.
    pub filtered_rows: u64,
    /// Logical messages whose prefix is not listed.
    pub logical_messages: u64,
}
