//! Detects changes to the partitions of a table that is published through its root.
//!
//! Postgres sends nothing for the rows that appear or disappear when a partition is attached,
//! detached, dropped or truncated. This module finds those events by comparing the current
//! partitions with the previous ones, even across a restart.

use std::collections::BTreeMap;

use super::setup::{few, read_all};
use crate::batch::{CaptureStatus, KnownTable};
use crate::config::{TableName, Tables};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::pg_wire::query::{Rows, quote_literal};

/// The partitions and roots that are remembered (I5).
const MAX_PARTITIONS: usize = 4096;
/// Marks an entry among the saved tables of a capture, as the upper half of an LSN that no log
/// reaches. The lower half is the entry's `arrival`.
const MARK: u64 = 0xFFFF_FFFD;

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

/// The partitions at the last query, by OID.
#[derive(Debug, Default)]
pub(crate) struct TablePartitions {
    known: BTreeMap<u32, TablePartition>,
    /// A table has found no room, which is reported once.
    is_full: bool,
}

impl TablePartitions {
    /// Takes the entries out of the saved tables.
    pub fn take(saved: &mut Vec<KnownTable>) -> TablePartitions {
        let arrival = |table: &KnownTable| match table.custody {
            CaptureStatus::Succeeded(at) if at >> 32 == MARK => Some(at as u32),
            _ => None,
        };
        let entry = |table: KnownTable| {
            let (arrival, root, file) = (arrival(&table)?, table.since >> 32, table.since);
            let name = TableName { schema: table.schema, name: table.name };
            Some((
                table.oid,
                TablePartition { name, root: root as u32, arrival, file: file as u32 },
            ))
        };
        let entries = saved.extract_if(.., |table| arrival(table).is_some());
        TablePartitions { known: entries.filter_map(entry).collect(), is_full: false }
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
             t.arrival, c.relfilenode AS file, {HAS_MOVED} AS has_moved \
             FROM tree t JOIN pg_catalog.pg_class c ON c.oid = t.id \
             JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
             ORDER BY t.root, c.oid <> t.root, c.oid",
            quote_literal(publication)
        )
    }

    /// Compares the partitions with an answer that includes the one to [`TablePartitions::sql`].
    /// Returns the warnings, or `None` if there is nothing new to save.
    pub fn review(
        &mut self,
        answer: &[Rows],
        tables: &Tables,
    ) -> Result<Option<Vec<Finding>>, Finding> {
        let is_ours = |rows: &Rows| rows.columns.first().is_some_and(|it| it == "partition_root");
        let Some(at) = answer.iter().position(is_ours) else { return Ok(None) };
        let found = read_all("the partitions", &answer[at..=at], |row| {
            let partition = TablePartition {
                name: row.table("schema", "name")?,
                root: row.parsed("partition_root")?,
                arrival: row.parsed("arrival")?,
                file: row.parsed("file")?,
            };
            Ok((row.parsed::<u32>("oid")?, partition, row.flag("has_moved")?))
        })?;
        let (mut known, mut warnings) = (BTreeMap::new(), Vec::new());
        let mut is_full = false;
        for tree in found.chunk_by(|one, other| one.1.root == other.1.root) {
            let root = &tree[0].1.name;
            if !tables.includes(&root.schema, &root.name) {
                continue;
            }
            warnings.extend(self.compare(tree));
            match known.len() + tree.len() <= MAX_PARTITIONS {
                true => known.extend(tree.iter().map(|(oid, it, _)| (*oid, it.clone()))),
                false => is_full = true,
            }
        }
        if is_full && !self.is_full {
            let found = format!("only {MAX_PARTITIONS} partitions are watched");
            warnings.push(warning("partition_limit", found, "divide the tables among sources"));
        }
        let has_changed = known != self.known || is_full != self.is_full;
        *self = TablePartitions { known, is_full };
        Ok(has_changed.then_some(warnings))
    }

    /// The warnings about one root, which is the first of its `tree`.
    fn compare(&self, tree: &[(u32, TablePartition, bool)]) -> Vec<Finding> {
        let (root, name) = (tree[0].0, &tree[0].1.name);
        let mut before: BTreeMap<_, _> = self.known.iter().filter(|it| it.1.root == root).collect();
        if before.remove(&root).is_none() {
            return Vec::new();
        }
        let [mut attached, mut emptied]: [Vec<String>; 2] = Default::default();
        for (oid, now, has_moved) in &tree[1..] {
            match before.remove(oid).filter(|was| was.arrival == now.arrival) {
                None if *has_moved => attached.push(now.name.to_string()),
                Some(was) if was.file != now.file => emptied.push(now.name.to_string()),
                _ => {}
            }
        }
        let removed: Vec<String> = before.values().map(|it| it.name.to_string()).collect();
        let resend =
            "request a snapshot of the table, with the bounds of these partitions in --where";
        let delete = "consumers that mirror the table must delete those rows themselves";
        let events = [
            (
                "partition_attached",
                attached,
                "were attached, and their existing rows were not sent",
                resend,
            ),
            ("partition_removed", removed, "were detached or dropped without a DELETE", delete),
            (
                "partition_truncated",
                emptied,
                "were rewritten or truncated, and only a TRUNCATE of the whole table is sent",
                delete,
            ),
        ];
        let events = events.into_iter().filter(|(_, names, ..)| !names.is_empty());
        let describe = |(code, names, what, fix): (_, Vec<String>, &str, &str)| {
            warning(code, format!("partitions of {name} {what}: {}", few(&names)), fix)
        };
        events.map(describe).collect()
    }
}

fn warning(code: &'static str, found: String, fix: &str) -> Finding {
    Finding::new(Level::Warning, code, found, "", fix)
}
