//! The figures that a capture publishes.

use std::sync::Arc;
use std::time::Duration;

use super::replication::Replication;
use crate::ingest::postgres_cdc::StreamCounters;
use crate::ingest::postgres_cdc::setup::Watch;
use crate::ingest::source::SourceStatus;
use crate::pg_wire::Lsn;
use crate::statefile::LsnGap;
use crate::status::snapshots::SnapshotStatus;
use crate::time::Millis;

/// The figures of a slot. Fields mean the same as in
/// [`CaptureSnapshot`](crate::shard::snapshot::CaptureSnapshot).
#[derive(Clone, Debug)]
pub(crate) struct SlotStatus {
    pub slot: Arc<str>,
    pub database: Arc<str>,
    pub position: u64,
    pub position_rows: u64,
    pub durable_position: u64,
    pub received: u64,
    pub confirmed: u64,
    pub upstream_end: u64,
    pub lag_bytes: u64,
    pub oldest_pending: Option<u64>,
    pub wal: Option<Watch>,
    /// The estimated time until the slot may be invalidated.
    pub wal_headroom: Option<Duration>,
    pub stream: StreamCounters,
    pub without_payload: u64,
    pub odd_values: u64,
    pub gaps: Vec<LsnGap>,
    /// Transactions delivered and gaps recorded since the first start.
    pub transactions: u64,
    pub gap_count: u64,
    /// The snapshots of the captured tables, in the order in which they are read.
    pub snapshots: Vec<SnapshotStatus>,
}

pub(super) fn of(inner: &Replication, now: Millis) -> SourceStatus {
    let Replication { sessions, slot, progress, reader, encoder, .. } = inner;
    let entry = &slot.entry;
    let figures = SlotStatus {
        slot: entry.slot.as_str().into(),
        database: entry.database.as_str().into(),
        position: entry.end_lsn,
        position_rows: entry.unfinished.map_or(0, |unfinished| unfinished.ordinal),
        durable_position: slot.durable().0,
        received: progress.received().0,
        confirmed: progress.confirmed().0,
        upstream_end: progress.wal_end().0,
        lag_bytes: progress.wal_end().0.saturating_sub(entry.end_lsn),
        oldest_pending: progress.oldest_pending().map(|lsn| lsn.0),
        wal: sessions.slot(now),
        wal_headroom: sessions.headroom(now),
        stream: reader.stream.counters(),
        without_payload: encoder.without_payload,
        odd_values: encoder.odd_values(),
        gaps: entry.gaps.clone(),
        transactions: entry.counters.transactions,
        gap_count: entry.counters.gaps,
        snapshots: inner.snapshots.status(now),
    };
    let (position, durable_position) = (Lsn(entry.end_lsn).to_string(), slot.durable().to_string());
    SourceStatus {
        position,
        durable_position,
        slot: Some(figures),
        can_abandon: true,
        ..SourceStatus::default()
    }
}
