//! Detects changes to the partitions of a table that is published through its root.
//!
//! Postgres sends nothing for the rows that appear or disappear when a partition is attached,
//! detached, dropped or truncated. This module finds those events by comparing the current
//! partitions with the previous ones, even across a restart. A partition that comes and goes
//! between two comparisons shows only in the replication stream, which describes it right after its
//! root, or in a chunk of a snapshot.

use std::collections::BTreeMap;

use super::migrations::{LOCKED, SentRows};
use super::setup::{few, read_all, result_set};
use crate::batch::{CaptureStatus, KnownTable};
use crate::config::{TableName, Tables};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::pg_wire::Lsn;
use crate::pg_wire::query::{Rows, quote_literal};

/// The partitions and roots that are remembered (I5).
const MAX_PARTITIONS: usize = 4096;
/// Marks an entry among the saved tables of a capture, as the upper half of an LSN that no log
/// reaches. The lower half is the entry's `arrival`.
const MARK: u64 = 0xFFFF_FFFD;
/// The `arrival` of a partition that no catalog query has shown yet. If the next query lacks it, it
/// becomes `MISSED`, because that query may have begun before the partition was created.
/// No transaction has these ids.
const DESCRIBED: u32 = 1;
const MISSED: u32 = 2;

/// A warning, after the root whose rows have changed, if there is one.
type PartitionWarning = (Option<TableName>, Finding);

/// Whether table `c` may have been attached or detached since it was created. Either rewrites the
/// catalog rows of all its columns, but not that of a system column.
pub(crate) const HAS_MOVED: &str = "NOT EXISTS (SELECT FROM pg_catalog.pg_attribute own \
    JOIN pg_catalog.pg_attribute sys ON sys.attrelid = own.attrelid AND sys.attnum = -1 \
    WHERE own.attrelid = c.oid AND own.attnum > 0 AND own.xmin = sys.xmin AND own.cmin = sys.cmin)";

/// A partition, or a root as its own partition.
#[derive(Clone, Debug, PartialEq, Eq)]
struct TablePartition {
    name: TableName,
    root: u32,
    /// The transaction that made it a partition.
    arrival: u32,
    /// Its `relfilenode`, which TRUNCATE replaces.
    file: u32,
}

/// A partition as the query shows it.
struct CatalogPartition {
    oid: u32,
    partition: TablePartition,
    /// Whether it may have been attached with rows.
    has_brought_rows: bool,
    /// The transaction that last wrote its catalog row.
    writer: u32,
}

/// The partitions at the last query, by OID.
#[derive(Debug, Default)]
pub(crate) struct TablePartitions {
    known: BTreeMap<u32, TablePartition>,
    /// A table has found no room, which is reported once.
    is_full: bool,
    /// The latest transaction whose TRUNCATE of each root was sent since the last query.
    truncated_by: BTreeMap<u32, u32>,
    /// The table that the stream has described last, and the place of the row that followed.
    described: Option<(u32, (Lsn, u64))>,
}

impl TablePartitions {
    /// Takes the entries out of the saved tables.
    pub fn take(saved: &mut Vec<KnownTable>) -> TablePartitions {
        let arrival = |table: &KnownTable| match table.custody {
            CaptureStatus::Succeeded(at) if at >> 32 == MARK => Some(at as u32),
            _ => None,
        };
        let entry = |table: KnownTable| {
            let (arrival, root, file) =
                (arrival(&table)?, (table.since >> 32) as u32, table.since as u32);
            let name = TableName { schema: table.schema, name: table.name };
            Some((table.oid, TablePartition { name, root, arrival, file }))
        };
        let entries = saved.extract_if(.., |table| arrival(table).is_some());
        TablePartitions { known: entries.filter_map(entry).collect(), ..TablePartitions::default() }
    }

    /// The entries as they are saved.
    pub fn saved(&self) -> impl Iterator<Item = KnownTable> {
        self.known.iter().map(|(oid, TablePartition { name, root, arrival, file })| KnownTable {
            oid: *oid,
            schema: name.schema.clone(),
            name: name.name.clone(),
            since: (u64::from(*root) << 32) | u64::from(*file),
            custody: CaptureStatus::Succeeded((MARK << 32) | u64::from(*arrival)),
        })
    }

    /// One statement. Each root comes before its partitions.
    pub fn sql(publication: &str) -> String {
        format!(
            "WITH RECURSIVE tree (root, id, arrival) AS (SELECT c.oid, c.oid, '0'::pg_catalog.text \
             FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
             WHERE CASE WHEN c.relkind = 'p' THEN (n.nspname, c.relname) IN (SELECT schemaname, \
             tablename FROM pg_catalog.pg_publication_tables WHERE pubname = {}) END \
             UNION ALL SELECT t.root, h.inhrelid, h.xmin::pg_catalog.text FROM tree t \
             JOIN pg_catalog.pg_inherits h ON h.inhparent = t.id) \
             SELECT t.root AS partition_root, c.oid, n.nspname AS schema, c.relname AS name, \
             t.arrival, c.relfilenode AS file, {HAS_MOVED} AS has_moved, c.xmin AS writer, \
             CASE WHEN c.relkind = 'r' AND c.relpages = 0 AND {HAS_MOVED} \
             AND c.oid NOT IN ({LOCKED}) THEN pg_catalog.pg_relation_size(c.oid) = 0 END \
             AS is_empty \
             FROM tree t JOIN pg_catalog.pg_class c ON c.oid = t.id \
             JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
             ORDER BY t.root, c.oid <> t.root, c.oid",
            quote_literal(publication)
        )
    }

    /// Takes a description from the replication stream, which precedes the row at `place`.
    pub fn handle_described(&mut self, oid: u32, name: &TableName, place: (Lsn, u64)) {
        if let Some((root, earlier)) = self.described.replace((oid, place))
            && earlier == place
        {
            self.remember(oid, name, root);
        }
    }

    /// Records that rows of a partition are being sent. Returns whether the partition was added.
    pub fn remember(&mut self, oid: u32, name: &TableName, root: u32) -> bool {
        let is_added = self.known.len() < MAX_PARTITIONS && !self.known.contains_key(&oid);
        if is_added {
            let partition =
                TablePartition { name: name.clone(), root, arrival: DESCRIBED, file: 0 };
            self.known.insert(oid, partition);
        }
        is_added
    }

    /// Records that Postgres has sent a TRUNCATE of `root`, which gives each partition a new file.
    ///
    /// The partitions that only the stream has shown are forgotten, because their rows are gone and
    /// Postgres describes them again before their next row. It does not do so after the TRUNCATE of
    /// a repair, so a repair keeps them.
    pub fn handle_truncated(&mut self, root: u32, xid: u32) {
        self.known.retain(|_, it| it.root != root || ![DESCRIBED, MISSED].contains(&it.arrival));
        self.truncated_by.extend(self.known.contains_key(&root).then_some((root, xid)));
    }

    /// Compares the partitions with an answer that includes the one to [`TablePartitions::sql`].
    /// Tables above `newest_oid` were created since the last query. Returns the warnings, or `None`
    /// if there is nothing new to save.
    pub fn review(
        &mut self,
        answer: &[Rows],
        tables: &Tables,
        newest_oid: Option<u32>,
    ) -> Result<Option<Vec<PartitionWarning>>, Finding> {
        let Some(rows) = result_set(answer, "partition_root") else { return Ok(None) };
        let found = read_all("the partitions", rows, |row| {
            let partition = TablePartition {
                name: row.table("schema", "name")?,
                root: row.parsed("partition_root")?,
                arrival: row.parsed("arrival")?,
                file: row.parsed("file")?,
            };
            let (oid, writer) = (row.parsed("oid")?, row.parsed("writer")?);
            let has_brought_rows = row.flag("has_moved")? && row.value("is_empty") != Some("t");
            Ok(CatalogPartition { oid, partition, has_brought_rows, writer })
        })?;
        let (mut known, mut warnings) = (BTreeMap::new(), Vec::new());
        let mut is_full = false;
        for tree in found.chunk_by(|one, other| one.partition.root == other.partition.root) {
            let (root, name) = (tree[0].oid, &tree[0].partition.name);
            if !tables.includes(&name.schema, &name.name) {
                continue;
            }
            if self.known.contains_key(&root) || newest_oid.is_some_and(|newest| root > newest) {
                warnings.extend(self.compare(tree).into_iter().map(|it| (Some(name.clone()), it)));
            }
            if known.len() + tree.len() > MAX_PARTITIONS {
                is_full = true;
                continue;
            }
            known.extend(tree.iter().map(|it| (it.oid, it.partition.clone())));
        }
        // The query may have begun before a `DESCRIBED` partition, or even its root, was created.
        let described = self.known.iter().filter(|(_, it)| it.arrival == DESCRIBED);
        for (oid, partition) in described {
            if known.len() < MAX_PARTITIONS {
                known
                    .entry(*oid)
                    .or_insert(TablePartition { arrival: MISSED, ..partition.clone() });
            }
        }
        if is_full && !self.is_full {
            let found = format!("only {MAX_PARTITIONS} partitions are watched");
            warnings
                .push((None, warning("partition_limit", found, "divide the tables among sources")));
        }
        let has_changed = known != self.known || is_full != self.is_full;
        *self = TablePartitions { known, is_full, described: self.described, ..Default::default() };
        Ok(has_changed.then_some(warnings))
    }

    /// The warnings about one root, which is the first of its `tree`.
    fn compare(&self, tree: &[CatalogPartition]) -> Vec<Finding> {
        let (root, name) = (tree[0].oid, &tree[0].partition.name);
        let is_below = |(oid, it): &(&u32, &TablePartition)| {
            it.root == root && **oid != root && it.arrival != DESCRIBED
        };
        let mut before: BTreeMap<_, _> = self.known.iter().filter(is_below).collect();
        let [mut attached, mut emptied]: [Vec<String>; 2] = Default::default();
        for CatalogPartition { oid, partition: now, has_brought_rows, writer } in &tree[1..] {
            match before.remove(oid).filter(|was| was.arrival == now.arrival) {
                None if *has_brought_rows => attached.push(now.name.to_string()),
                _ if self.truncated_by.get(&root) == Some(writer) => {}
                // A table's first file has the number of the table.
                was if now.file != 0 && now.file != was.map_or(*oid, |was| was.file) => {
                    emptied.push(now.name.to_string())
                }
                _ => {}
            }
        }
        let removed: Vec<String> = before.values().map(|it| it.name.to_string()).collect();
        let events = [
            (
                "partition_attached",
                attached,
                "were attached, and their existing rows were not sent",
            ),
            ("partition_removed", removed, "were detached or dropped without a DELETE"),
            ("partition_truncated", emptied, "were rewritten or truncated without a message"),
        ];
        let fix = "if consumers keep a copy of the table, repair it with tidegate snapshot \
                   --truncate, unless max_repair_bytes lets the capture do so";
        let events = events.into_iter().filter(|(_, names, _)| !names.is_empty());
        let describe = |(code, names, what): (_, Vec<String>, &str)| {
            warning(code, format!("partitions of {name} {what}: {}", few(&names)), fix)
        };
        events.map(describe).collect()
    }
}

/// The statement with which a chunk of a snapshot lists the attached partitions of `root`. The
/// stream does not show such a partition unless its rows change.
pub(super) fn scanned_sql(root: u32) -> String {
    format!(
        "SELECT {root} AS scanned_root, c.oid, n.nspname AS schema, c.relname AS name \
         FROM pg_catalog.pg_partition_tree({root}::pg_catalog.oid) t \
         JOIN pg_catalog.pg_class c ON c.oid = t.relid \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         WHERE t.level > 0 AND {HAS_MOVED} LIMIT {MAX_PARTITIONS}"
    )
}

/// Reads the partitions from an answer that may include the one to [`scanned_sql`].
pub(super) fn read_scanned(answer: &[Rows]) -> Result<Vec<(TableName, SentRows)>, Finding> {
    let rows = result_set(answer, "scanned_root").unwrap_or_default();
    read_all("the partitions of a snapshot", rows, |row| {
        let (oid, root) = (row.parsed("oid")?, row.parsed("scanned_root")?);
        Ok((row.table("schema", "name")?, SentRows::Scanned { oid, root }))
    })
}

fn warning(code: &'static str, found: String, fix: &str) -> Finding {
    Finding::new(Level::Warning, code, found, "", fix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ingest::postgres_cdc::setup::fixture::{rows, table};

    fn answer(records: &[&str]) -> Vec<Rows> {
        let columns = "partition_root oid schema name arrival file has_moved writer is_empty";
        let values = |record: &&str| record.split(' ').map(|it| Some(it.to_owned())).collect();
        rows(&Vec::from_iter(columns.split(' ')), records.iter().map(values).collect())
    }

    #[test]
    fn a_described_partition_outlasts_an_answer_that_is_older_than_its_root() {
        let mut partitions = TablePartitions::default();
        partitions.handle_described(20, &table("events"), (Lsn(7), 0));
        partitions.handle_described(21, &table("brief"), (Lsn(7), 0));
        let mut warnings = |records: &[&str]| {
            let found = partitions.review(&answer(records), &Tables::All, Some(10)).unwrap();
            Vec::from_iter(found.into_iter().flatten().map(|(_, warning)| warning.code))
        };
        let root = ["20 20 public events 0 0 f 700 f"];
        assert!(warnings(&[]).is_empty());
        assert_eq!(warnings(&root), ["partition_removed"]);
        assert!(warnings(&root).is_empty());
    }
}
