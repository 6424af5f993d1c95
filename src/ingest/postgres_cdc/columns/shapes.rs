//! Checks a table against the catalog each time that the server describes it again in the stream.
//!
//! The server's description identifies columns only by name, and a partition's rows carry the name
//! of its root table. It therefore does not reveal that a name now belongs to another column, or
//! that a partition has come from another table. Either could expose an excluded column, so the
//! following rows wait until a catalog query has shown that the table is as set-up saw it.

use hashbrown::HashMap;

use super::guard::TableColumns;
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres_cdc::setup::facts::Record;
use crate::ingest::postgres_cdc::setup::read_all;
use crate::ingest::source::SourceError;
use crate::pg_wire::ServerError;
use crate::pg_wire::query::Rows;
use crate::status::reason;

/// The select list for the [`TableShape`] of table `c`.
pub(crate) const SHAPE: &str = "c.oid, pg_catalog.hashtextextended(ARRAY(SELECT (attnum, attname) \
    FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped \
    ORDER BY attnum)::pg_catalog.text, 0) AS columns, \
    pg_catalog.hashtextextended(ARRAY(WITH RECURSIVE below (id) AS (SELECT c.oid UNION \
    SELECT h.inhrelid FROM below JOIN pg_catalog.pg_inherits h ON h.inhparent = id) \
    SELECT id FROM below UNION SELECT inhparent FROM pg_catalog.pg_inherits \
    WHERE inhrelid = c.oid ORDER BY 1)::pg_catalog.text, 0) AS relatives";

/// Hashes of a table's numbered columns, and of its parents and partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TableShape {
    columns: i64,
    relatives: i64,
}

impl TableShape {
    /// Reads the values of [`SHAPE`].
    pub fn read(row: Record<'_>) -> Result<(u32, TableShape), Finding> {
        let columns = row.parsed("columns")?;
        let relatives = row.parsed("relatives")?;
        Ok((row.parsed("oid")?, TableShape { columns, relatives }))
    }
}

/// Empty for a capture without lists.
#[derive(Debug, Default)]
pub(crate) struct Shapes {
    /// By OID, each with whether a list applies, without which its columns do not matter.
    known: HashMap<u32, (TableShape, bool)>,
    /// The tables whose rows wait.
    unverified: Vec<u32>,
}

impl Shapes {
    /// Takes the tables that a set-up has found.
    pub fn new(tables: &[TableColumns]) -> Shapes {
        let entry = |it: &TableColumns| Some((it.oid, (it.shape?, !it.filter.is_empty())));
        Shapes { known: tables.iter().filter_map(entry).collect(), unverified: Vec::new() }
    }

    #[cold]
    pub fn handle_described(&mut self, oid: u32) {
        self.unverified.extend(self.known.contains_key(&oid).then_some(oid));
    }

    /// The query that must be answered before another row is sent.
    #[inline]
    pub fn question(&self) -> Option<String> {
        let oid = self.unverified.first()?;
        Some(format!(
            "SELECT {SHAPE} FROM pg_catalog.pg_class c WHERE c.oid = {oid}::pg_catalog.oid"
        ))
    }

    /// Takes the answer to [`Shapes::question`]. An error makes set-up run again.
    pub fn handle_answer(
        &mut self,
        answer: Result<Vec<Rows>, ServerError>,
    ) -> Result<(), SourceError> {
        let retry = |detail: String| SourceError::Retry(reason::CAPTURE_WAITING, detail);
        let failed =
            |why: String| retry(format!("query_failed: querying a table's definition: {why}"));
        let rows = answer.map_err(|error| failed(error.to_string()))?;
        let found =
            read_all("a table", &rows, TableShape::read).map_err(|it| failed(it.to_string()))?;
        let Some(asked) = self.unverified.first().copied() else { return Ok(()) };
        let is_same = |(oid, now): &(u32, TableShape)| {
            self.known.get(&asked).filter(|_| *oid == asked).is_some_and(|(was, has_list)| {
                was.relatives == now.relatives && (was.columns == now.columns || !has_list)
            })
        };
        if !found.first().is_some_and(is_same) {
            let detail = "a table has changed; the catalog is read again for its excluded columns";
            return Err(retry(detail.to_owned()));
        }
        self.unverified.retain(|oid| *oid != asked);
        Ok(())
    }
}
