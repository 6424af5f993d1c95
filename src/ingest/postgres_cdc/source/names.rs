//! Handles the result of the periodic catalog query, which shows whether captured tables were
//! renamed or migrated, or have left the publication.

use super::replication::CaptureStream;
use super::sessions::CaptureQueryPurpose;
use super::{CaptureResult, QueryResult};
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::postgres::errors::refused;
use crate::ingest::postgres_cdc::setup::MissedTable;
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::pg_wire::query::Rows;
use crate::status::reason;

#[derive(Default)]
pub(super) struct TableNameCheck {
    /// The position at which the table names were last verified. Nothing is read from the
    /// replication stream while it is `None`.
    pub last_verified_lsn: Option<Lsn>,
    /// The snapshot queue's last id when the catalog was last queried for it.
    checked_snapshot_id: u64,
}

impl TableNameCheck {
    /// Queries the catalog ahead of its time if a snapshot was queued or a repair needs it. A
    /// snapshot waits for the answer, so every migration that it repairs is known before it begins.
    pub fn query_for_snapshots(&mut self, cx: &mut SourceCtx<'_>, capture: &mut CaptureStream) {
        let session = &mut capture.sessions.query_session;
        let id = capture.snapshots.queue.last_id();
        let needs_query = &mut capture.saved_slot_state.copies.needs_query;
        let is_due = *needs_query || self.checked_snapshot_id != id;
        // A query that is under way may be older than the reason for this one.
        if is_due && session.is_up() && session.outstanding().is_none() {
            *needs_query = false;
            self.checked_snapshot_id = id;
            if let Some(sql) = capture.saved_slot_state.catalog_sql() {
                session.query_once(cx, CaptureQueryPurpose::TableNames, sql);
            }
        }
    }

    /// Stops the source if a captured table was renamed or has left the publication.
    pub fn handle_catalog_result(
        &mut self,
        cx: &mut SourceCtx<'_>,
        capture: &mut CaptureStream,
        answer: QueryResult,
    ) -> CaptureResult {
        // The query timed out on a table that DDL has locked. The next periodic query will try
        // again.
        let is_locked = answer.as_ref().is_err_and(|error| error.code == "55P03");
        if is_locked && self.last_verified_lsn.is_some() {
            return Ok(());
        }
        let CaptureStream {
            saved_slot_state: slot,
            wal_progress: progress,
            reader,
            encoder,
            snapshots,
            ..
        } = capture;
        let mut read = |rows: Vec<Rows>| {
            slot.copies.check(cx, &rows, snapshots)?;
            slot.check_publication_members(cx, &rows)?;
            if slot.table_name_query().sql(&slot.capture_state.tables).is_none() {
                return Ok(None);
            }
            let mut holders = slot.tables_with_configured_name(&rows, progress.server_wal_end())?;
            if !holders.is_empty() {
                encoder.unsaved_new_tables.append(&mut holders);
                slot.add_known_tables(&mut encoder.unsaved_new_tables);
                cx.request(Action::Save);
                reader.stream_decoder.remember(&slot.capture_state.tables);
            }
            slot.table_name_query().first_missed(&rows)
        };
        let missed = answer.map_err(|error| error.to_string());
        let missed = match missed.and_then(|rows| read(rows).map_err(|odd| odd.to_string())) {
            Ok(missed) => missed,
            Err(why) => {
                let detail = format!("query_failed: querying the table names: {why}");
                if self.last_verified_lsn.is_none() {
                    return Err(SourceError::Retry(reason::CAPTURE_WAITING, detail));
                }
                cx.warn(detail);
                return Ok(());
            }
        };
        let position = slot.acked_position().end_lsn;
        let checked_at = self.last_verified_lsn.replace(position);
        match missed {
            Some(MissedTable::Unpublished(finding)) => Err(refused(finding)),
            Some(MissedTable::Renamed { oid, was, now }) => {
                let mut detail =
                    format!("{was} was renamed to {now}, which `tables` does not name");
                if let Some(first) = checked_at.filter(|first| *first < position) {
                    detail += "; test_decoding does not report renames: copy by hand what was \
                        written to it until now";
                    let why = format!("rows of {now}, which was {was}");
                    slot.record_gap_and_count_loss(cx, first, position, why);
                }
                let problem = slot.mark_renamed_out_of_config(oid, &now, &detail);
                Err(SourceError::of(SourceError::Fatal, problem))
            }
            None => slot.check_unresolved_renames(),
        }
    }
}
