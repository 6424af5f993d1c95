//! Handles the result of the periodic catalog query, which shows whether captured tables were
//! renamed or have left the publication.

use super::replication::CaptureStream;
use super::{CaptureResult, QueryResult};
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::postgres::errors::refused;
use crate::ingest::postgres_cdc::setup::Missed;
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::pg_wire::query::Rows;
use crate::status::reason;

#[derive(Default)]
pub(super) struct NameCheck {
    /// The position at which the table names were last verified. Nothing is read from the
    /// replication stream while it is `None`.
    pub checked_at: Option<Lsn>,
}

impl NameCheck {
    /// Stops the source if a captured table was renamed or has left the publication.
    pub fn handle_answer(
        &mut self,
        cx: &mut SourceCtx<'_>,
        capture: &mut CaptureStream,
        answer: QueryResult,
    ) -> CaptureResult {
        // The query timed out on a table that DDL has locked. The next periodic query will try
        // again.
        let is_locked = answer.as_ref().is_err_and(|error| error.code == "55P03");
        if is_locked && self.checked_at.is_some() {
            return Ok(());
        }
        let CaptureStream { slot, progress, reader, encoder, .. } = capture;
        let mut read = |rows: Vec<Rows>| {
            slot.review_members(cx, &rows)?;
            if slot.names().sql(&slot.entry.tables).is_none() {
                return Ok(None);
            }
            let mut holders = slot.tables_with_configured_name(&rows, progress.wal_end())?;
            if !holders.is_empty() {
                encoder.new_tables.append(&mut holders);
                slot.add_tables(&mut encoder.new_tables);
                cx.request(Action::Save);
                reader.stream.remember(&slot.entry.tables);
            }
            slot.names().missed(&rows)
        };
        let missed = answer.map_err(|error| error.to_string());
        let missed = match missed.and_then(|rows| read(rows).map_err(|odd| odd.to_string())) {
            Ok(missed) => missed,
            Err(why) => {
                let detail = format!("query_failed: querying the table names: {why}");
                if self.checked_at.is_none() {
                    return Err(SourceError::Retry(reason::CAPTURE_WAITING, detail));
                }
                cx.warn(detail);
                return Ok(());
            }
        };
        let position = slot.position().end_lsn;
        let checked_at = self.checked_at.replace(position);
        match missed {
            Some(Missed::Unpublished(finding)) => Err(refused(finding)),
            Some(Missed::Renamed { oid, was, now }) => {
                let mut detail =
                    format!("{was} was renamed to {now}, which `tables` does not name");
                if let Some(first) = checked_at.filter(|first| *first < position) {
                    detail += "; test_decoding does not report renames: copy by hand what was \
                        written to it until now";
                    slot.record_gap(cx, first, position, format!("rows of {now}, which was {was}"));
                }
                let (reason, detail) = slot.mark_disputed(oid, &now, &detail);
                Err(SourceError::Fatal(reason, detail))
            }
            None => slot.check_dropped(),
        }
    }
}
