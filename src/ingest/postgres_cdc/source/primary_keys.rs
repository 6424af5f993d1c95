//! Looks up the primary key of a table with REPLICA IDENTITY FULL. The server marks every column of
//! such a table as its key, and set-up knows only the tables that existed when it ran. Whenever the
//! server describes such a table, its rows therefore wait for a query of the catalog.

use super::{CaptureResult, QueryResult};
use crate::ingest::postgres::catalog::FactColumn;
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres_cdc::Stream;
use crate::ingest::postgres_cdc::setup::facts::{Record, records};
use crate::ingest::postgres_cdc::snapshot::window::Visibility;
use crate::ingest::source::SourceError;
use crate::status::reason;

const WHAT: &str = "a table's primary key";
/// The most repeats of the query, 50 ms apart, while it cannot see the table's transaction yet. The
/// server can stream a commit before other sessions see it. The wait has a limit, because with
/// synchronous replication that commit may itself be waiting for the capture.
const MAX_REPEATS: u32 = 100;

#[derive(Default)]
pub(super) struct PrimaryKeyLookup {
    /// Whether a setting of the capture depends on the keys of rows.
    pub is_enabled: bool,
    repeats: u32,
}

impl PrimaryKeyLookup {
    /// The query that must be answered before another row is read.
    #[inline]
    pub fn question(&self, stream: &mut Stream) -> Option<String> {
        let oid = stream.relations_and_xid().0.awaits_primary_key.filter(|_| self.is_enabled)?;
        let pause = if self.repeats > 0 { "SELECT pg_catalog.pg_sleep(0.05); " } else { "" };
        Some(format!(
            "{pause}SELECT s.snapshot, a.attname AS name, \
             pg_catalog.format_type(a.atttypid, NULL) AS type_name, \
             EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = a.attrelid \
             AND i.indisprimary AND a.attnum = ANY \
             ((i.indkey::pg_catalog.int2[])[:i.indnkeyatts - 1])) AS is_in_primary_key \
             FROM (SELECT pg_catalog.pg_current_snapshot() AS snapshot) s \
             LEFT JOIN pg_catalog.pg_attribute a ON a.attrelid = {oid}::pg_catalog.oid \
             AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum"
        ))
    }

    /// Takes the answer to [`PrimaryKeyLookup::question`]. An error makes the capture reconnect.
    pub fn handle_answer(&mut self, stream: &mut Stream, answer: QueryResult) -> CaptureResult {
        let failed = |why: String| {
            let detail = format!("query_failed: querying {WHAT}: {why}");
            SourceError::Retry(reason::CAPTURE_WAITING, detail)
        };
        let rows = answer.map_err(|error| failed(error.to_string()))?;
        let (relations, xid) = stream.relations_and_xid();
        let snapshot = records(WHAT, &rows).next().and_then(|row| row.value("snapshot"));
        let snapshot = snapshot.and_then(|text| text.parse::<Visibility>().ok());
        if snapshot.zip(xid).is_some_and(|(it, xid)| !it.sees(xid)) && self.repeats < MAX_REPEATS {
            self.repeats += 1;
            return Ok(());
        }
        self.repeats = 0;
        let columns = records(WHAT, &rows).filter(|row| row.value("name").is_some());
        let columns: Result<Vec<FactColumn>, Finding> = columns.map(read_column).collect();
        relations.set_primary_key(columns.map_err(|finding| failed(finding.to_string()))?);
        Ok(())
    }
}

fn read_column(row: Record<'_>) -> Result<FactColumn, Finding> {
    let name = row.text("name")?;
    let type_name = row.text("type_name")?;
    Ok(FactColumn { name, type_name, key: row.flag("is_in_primary_key")? })
}
