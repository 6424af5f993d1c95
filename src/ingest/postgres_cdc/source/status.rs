//! The figures that a capture publishes.

use super::replication::Replication;
use crate::ingest::source::SourceStatus;
use crate::pg_wire::Lsn;
use crate::status::slot::SlotStatus;
use crate::time::Millis;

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
