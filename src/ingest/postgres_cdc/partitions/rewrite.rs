//! Decides whether a table partition that has a new file has kept its rows.
//!
//! TRUNCATE replaces the file, but so do VACUUM FULL, CLUSTER, SET TABLESPACE and pg_repack. After
//! a TRUNCATE, every row has come through the replication stream, which has described the partition
//! first. A row that is older than that description is thus a *survivor*, and rules a TRUNCATE out.
//! Without a survivor or a proof in the catalog, the operator must decide.

use super::contents::Occupancy;
use super::{CatalogPartition, PartitionEvent, TablePartition};
use crate::config::TableName;
use crate::ingest::postgres_cdc::setup::LOCK_TIMEOUT;
use crate::pg_wire::Lsn;
use crate::pg_wire::query::quote_identifier;

/// Whether the last change of table `c` was a TRUNCATE, which shows until the next ANALYZE. No
/// other command rebuilds the indexes, alters no column, and leaves the number of rows unknown.
pub(super) const IS_TRUNCATED: &str = "c.reltuples < 0 AND c.relfilenode NOT IN (0, c.oid) \
    AND EXISTS (SELECT FROM pg_catalog.pg_index x JOIN pg_catalog.pg_class i \
    ON i.oid = x.indexrelid WHERE x.indrelid = c.oid AND i.xmin = c.xmin AND i.reltuples < 0 \
    AND i.relfilenode <> i.oid) AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute a \
    WHERE a.attrelid = c.oid AND a.xmin = c.xmin)";

/// A partition whose file has changed.
#[derive(Debug)]
pub(super) struct Rewrite {
    pub partition: CatalogPartition,
    pub root: TableName,
    /// The verdict waits for the stream to reach this LSN, which follows the change.
    pub wal_end: Lsn,
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::ingest::postgres_cdc) enum RewriteVerdict {
    /// Without an event, consumers have no row that the partition has lost.
    Known(Option<PartitionEvent>),
    /// The partition has kept its rows if this query returns one.
    DependsOn(String),
}

/// Whether transaction `xid` is older than `other`.
pub(super) fn precedes(xid: u32, other: u32) -> bool {
    xid.wrapping_sub(other).cast_signed() < 0
}

impl Rewrite {
    /// `root_truncated_by` is the latest transaction whose TRUNCATE of the whole table was sent.
    pub fn judge(&self, was: &TablePartition, root_truncated_by: Option<u32>) -> RewriteVerdict {
        let rewriter = self.partition.writer;
        let earlier_writer = was.contents.first_writer().filter(|xid| !precedes(rewriter, *xid));
        let was_empty = was.file == 0 || was.contents.occupancy == Occupancy::Empty;
        let is_sent = root_truncated_by.is_some_and(|xid| !precedes(xid, rewriter));
        if is_sent || was_empty && earlier_writer.is_none() {
            return RewriteVerdict::Known(None);
        }
        if self.partition.is_truncated {
            return RewriteVerdict::Known(Some(PartitionEvent::Truncated));
        }
        let newest = earlier_writer.map_or(rewriter, |xid| xid.wrapping_sub(1));
        RewriteVerdict::DependsOn(self.survivor_sql(newest))
    }

    /// The query for a row that transaction `newest` or an older one has written. A frozen row can
    /// be so old that its age is negative.
    fn survivor_sql(&self, newest: u32) -> String {
        let CatalogPartition { oid, name, is_readable, .. } = &self.partition;
        let table = if *is_readable { name } else { &self.root };
        format!(
            "{LOCK_TIMEOUT}; SET LOCAL statement_timeout = '3s'; SELECT 1 AS survivor FROM {}.{} \
             WHERE tableoid = '{oid}' AND pg_catalog.age(xmin) NOT BETWEEN 0 \
             AND pg_catalog.age('{newest}'::pg_catalog.xid) - 1 LIMIT 1",
            quote_identifier(&table.schema),
            quote_identifier(&table.name)
        )
    }
}
