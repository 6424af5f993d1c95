//! Detects changes to the partitions of a table that is published through its root.
//!
//! Postgres sends nothing for the rows that appear or disappear when a partition is attached,
//! detached, dropped or truncated. This module finds those events by comparing the current
//! partitions with the previous ones, even across a restart. A partition that comes and goes
//! between two comparisons shows only in the replication stream, which describes it right after its
//! root, or in a chunk of a snapshot.
//!
//! Maintenance must not count as a loss of rows. So [`contents`] follows whether consumers have any
//! rows of a partition, and [`rewrite`] tells a TRUNCATE from commands such as VACUUM FULL.

mod contents;
mod rewrite;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use self::contents::{Contents, Occupancy};
use self::rewrite::Rewrite;
pub(super) use self::rewrite::RewriteVerdict;
use super::migrations::SentRows;
use super::setup::facts::{Record, records};
use super::setup::{WAL_END, few, published_tables, read_all, result_set};
use super::snapshot::window::Visibility;
use super::table_record::{self, PartitionRecord, TableRecord};
use crate::batch::KnownTable;
use crate::config::{TableName, TableSelection};
use crate::ingest::postgres::finding::Finding;
use crate::pg_wire::Lsn;
use crate::pg_wire::query::{Rows, quote_literal};

/// The partitions and roots that are remembered (I5).
pub(super) const MAX_PARTITIONS: usize = 4096;
/// The most removed partitions that are remembered in order to recognize their replacements.
const MAX_KEPT: usize = 256;
/// The `arrival` of a partition that no catalog query has shown yet. If the next query lacks it, it
/// becomes `MISSED`, because that query may have begun before the partition was created.
/// No transaction has these ids.
const DESCRIBED: u32 = 1;
const MISSED: u32 = 2;
/// The `arrival` of a removed partition whose rows the consumers keep.
const KEPT: u32 = 3;

/// Whether table `c` may have been attached or detached since it was created. Either rewrites the
/// catalog rows of all its columns, but not that of a system column.
pub(crate) const HAS_MOVED: &str = "NOT EXISTS (SELECT FROM pg_catalog.pg_attribute own \
    JOIN pg_catalog.pg_attribute sys ON sys.attrelid = own.attrelid AND sys.attnum = -1 \
    WHERE own.attrelid = c.oid AND own.attnum > 0 AND own.xmin = sys.xmin AND own.cmin = sys.cmin)";

/// The bounds of partition `c`, without their positions in the statement that has set them.
/// `pg_get_expr` would lock the partition.
const BOUNDS: &str =
    "pg_catalog.regexp_replace(c.relpartbound::pg_catalog.text, ':location [-0-9]+', '', 'g')";

/// A partition, or a root as its own partition.
#[derive(Clone, Debug, PartialEq, Eq)]
struct TablePartition {
    name: TableName,
    root: u32,
    /// The transaction that made it a partition.
    arrival: u32,
    /// Its `relfilenode`, which TRUNCATE replaces, or 0 while that is unknown.
    file: u32,
    /// A hash of its bounds and of those of its ancestors, or 0 while that is unknown.
    bounds: u32,
    contents: Contents,
}

impl TablePartition {
    /// A partition that no catalog query has shown yet.
    fn described(name: &TableName, root: u32) -> TablePartition {
        TablePartition {
            name: name.clone(),
            root,
            arrival: DESCRIBED,
            file: 0,
            bounds: 0,
            contents: Contents::default(),
        }
    }

    fn is_only_described(&self) -> bool {
        [DESCRIBED, MISSED].contains(&self.arrival)
    }
}

/// A partition as the query shows it.
#[derive(Clone, Debug)]
struct CatalogPartition {
    oid: u32,
    name: TableName,
    root: u32,
    arrival: u32,
    file: u32,
    bounds: u32,
    /// Whether it may have been a table of its own.
    has_moved: bool,
    /// `None` if a lock has kept the query from finding out.
    occupancy: Option<Occupancy>,
    /// The transaction that last wrote its catalog row.
    writer: u32,
    /// Whether the catalog proves that this transaction has truncated it.
    is_truncated: bool,
    /// Whether the role may read it under its own name, and not only through its root.
    is_readable: bool,
}

impl CatalogPartition {
    fn read(row: Record<'_>) -> Result<CatalogPartition, Finding> {
        Ok(CatalogPartition {
            oid: row.parsed("oid")?,
            name: row.table("schema", "name")?,
            root: row.parsed("partition_root")?,
            arrival: row.parsed("arrival")?,
            file: row.parsed("file")?,
            bounds: row.optional::<i32>("bounds")?.unwrap_or(0).cast_unsigned(),
            has_moved: row.flag("has_moved")?,
            occupancy: row.optional("occupancy")?.map(Occupancy::from_number),
            writer: row.parsed("writer")?,
            is_truncated: row.flag("is_truncated")?,
            is_readable: row.value("is_readable") == Some("t"),
        })
    }
}

/// How rows have come or gone with a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PartitionEvent {
    Attached,
    Removed,
    /// It was removed but was probably empty, or it was attached again.
    PerhapsRemoved,
    /// It has taken the place of a removed partition whose rows the consumers keep.
    Replaced,
    Truncated,
    PerhapsTruncated,
}

/// What has happened to some partitions of one table.
#[derive(Debug)]
pub(super) struct PartitionChange {
    pub root: TableName,
    pub event: PartitionEvent,
    partitions: Vec<String>,
}

impl fmt::Display for PartitionChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (code, what) = match self.event {
            PartitionEvent::Attached => {
                ("partition_attached", "attached, and their existing rows were not sent")
            }
            PartitionEvent::Removed | PartitionEvent::PerhapsRemoved => {
                ("partition_removed", "detached or dropped without a DELETE")
            }
            PartitionEvent::Replaced => {
                ("partition_removed", "replaced, and may lack rows that consumers have kept")
            }
            PartitionEvent::Truncated => ("partition_truncated", "truncated without a message"),
            PartitionEvent::PerhapsTruncated => {
                ("partition_truncated", "rewritten, or truncated without a message")
            }
        };
        write!(f, "{code}: partitions of {} were {what}: {}", self.root, few(&self.partitions))
    }
}

/// What one catalog query has shown.
#[derive(Debug, Default)]
pub(super) struct PartitionReview {
    pub changes: Vec<PartitionChange>,
    pub must_save: bool,
    pub has_become_full: bool,
}

/// The partitions at the last query, by OID.
#[derive(Debug, Default)]
pub(crate) struct TablePartitions {
    known: BTreeMap<u32, TablePartition>,
    /// `on_partition_removed = "keep_rows"`.
    pub keeps_removed: bool,
    /// The newest of the removed partitions whose rows the consumers keep, by OID.
    kept: BTreeMap<u32, TablePartition>,
    /// The partitions whose new file awaits a verdict. Until then, `known` keeps the former file.
    rewrites: BTreeMap<u32, Rewrite>,
    /// Whether the caller passes on what the stream and the snapshots say about partitions.
    /// Otherwise any partition may have rows, and every new file is reported.
    pub follows_rows: bool,
    /// A table has found no room, which is reported once.
    is_full: bool,
    /// The latest transaction whose TRUNCATE of each root was sent, until its files are known.
    truncated_by: BTreeMap<u32, u32>,
    /// The table that the stream has described last, and the place of the row that followed.
    described: Option<(u32, (Lsn, u64))>,
}

impl TablePartitions {
    /// Takes the entries out of the saved tables.
    pub fn take(saved: &mut Vec<KnownTable>) -> TablePartitions {
        let entries = table_record::take(saved, |record| {
            let TableRecord::Partition(record) = record else { return None };
            let contents = Contents::from_saved(record.occupancy, record.first_writer);
            let PartitionRecord { oid, name, root, arrival, file, bounds, .. } = record;
            Some((oid, TablePartition { name, root, arrival, file, bounds, contents }))
        });
        let (kept, known) = entries.into_iter().partition(|(_, it)| it.arrival == KEPT);
        TablePartitions { known, kept, ..TablePartitions::default() }
    }

    /// The entries as they are saved.
    pub fn saved(&self) -> impl Iterator<Item = KnownTable> {
        self.known.iter().chain(&self.kept).map(|(oid, partition)| {
            let record = PartitionRecord {
                oid: *oid,
                name: partition.name.clone(),
                root: partition.root,
                arrival: partition.arrival,
                file: partition.file,
                bounds: partition.bounds,
                occupancy: partition.contents.occupancy as u8,
                first_writer: partition.contents.first_writer().unwrap_or(0),
            };
            TableRecord::Partition(record).encode()
        })
    }

    /// One statement. Each root comes before its partitions, and says when the catalog was read.
    pub fn sql(publication: &str) -> String {
        format!(
            "WITH RECURSIVE tree (root, id, arrival, bounds) AS \
             (SELECT c.oid, c.oid, '0'::pg_catalog.text, 0 FROM pg_catalog.pg_class c \
             WHERE CASE WHEN c.relkind = 'p' THEN c.oid IN (SELECT relid FROM {published} t) END \
             UNION ALL SELECT t.root, h.inhrelid, h.xmin::pg_catalog.text, \
             (SELECT pg_catalog.hashtext(t.bounds || {BOUNDS}) FROM pg_catalog.pg_class c \
             WHERE c.oid = h.inhrelid) FROM tree t \
             JOIN pg_catalog.pg_inherits h ON h.inhparent = t.id AND NOT h.inhdetachpending) \
             SELECT t.root AS partition_root, c.oid, n.nspname AS schema, c.relname AS name, \
             t.arrival, t.bounds, c.relfilenode AS file, {HAS_MOVED} AS has_moved, \
             c.xmin AS writer, {occupancy} AS occupancy, {is_truncated} AS is_truncated, \
             pg_catalog.has_table_privilege(c.oid, 'SELECT') \
             AND pg_catalog.has_schema_privilege(n.oid, 'USAGE') AS is_readable, \
             CASE WHEN c.oid = t.root THEN pg_catalog.pg_current_snapshot() END AS snapshot, \
             CASE WHEN c.oid = t.root THEN {WAL_END} END AS wal_end \
             FROM tree t JOIN pg_catalog.pg_class c ON c.oid = t.id \
             JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
             ORDER BY t.root, c.oid <> t.root, c.oid",
            published = published_tables(&quote_literal(publication)),
            occupancy = Occupancy::sql(),
            is_truncated = rewrite::IS_TRUNCATED,
        )
    }

    /// Takes a description from the replication stream, which precedes the row at `place`.
    pub fn handle_described(&mut self, oid: u32, name: &TableName, xid: u32, place: (Lsn, u64)) {
        if let Some((root, earlier)) = self.described.replace((oid, place))
            && earlier == place
            && let Some(partition) = self.entry(oid, name, root)
        {
            partition.contents.record_writer(xid);
        }
    }

    /// Records that a snapshot is reading a partition. Returns whether that must be saved.
    pub fn handle_scanned(&mut self, oid: u32, name: &TableName, root: u32, file: u32) -> bool {
        let entry = self.entry(oid, name, root);
        let Some(partition) = entry.filter(|it| it.is_only_described() && it.file == 0) else {
            return false;
        };
        partition.file = file;
        partition.contents.occupancy = Occupancy::Occupied;
        true
    }

    /// The entry of a partition, which is added if there is room.
    fn entry(&mut self, oid: u32, name: &TableName, root: u32) -> Option<&mut TablePartition> {
        if self.known.len() < MAX_PARTITIONS {
            self.known.entry(oid).or_insert_with(|| TablePartition::described(name, root));
        }
        self.known.get_mut(&oid)
    }

    /// Records that Postgres has sent a TRUNCATE of `root`, which gives each partition a new file.
    ///
    /// The partitions that only the stream has shown are forgotten, because their rows are gone and
    /// Postgres describes them again before their next row. It does not do so after the TRUNCATE of
    /// a repair, so a repair keeps them.
    pub fn handle_truncated(&mut self, root: u32, xid: u32) {
        self.known.retain(|_, it| it.root != root || !it.is_only_described());
        self.kept.retain(|_, it| it.root != root);
        for (oid, partition) in &mut self.known {
            // If the stream lags, the catalog may have shown a partition that was attached later.
            if partition.root == root && *oid != root && !rewrite::precedes(xid, partition.arrival)
            {
                partition.contents = Contents::default();
            }
        }
        self.truncated_by.extend(self.known.contains_key(&root).then_some((root, xid)));
    }

    /// Compares the partitions with an answer that includes the one to [`TablePartitions::sql`].
    pub(super) fn review(
        &mut self,
        answer: &[Rows],
        tables: &TableSelection,
    ) -> Result<PartitionReview, Finding> {
        let mut review = PartitionReview::default();
        let Some(rows) = result_set(answer, "partition_root") else { return Ok(review) };
        let found = read_all("the partitions", rows, CatalogPartition::read)?;
        let moment = CatalogMoment::read(rows)?;
        let mut known = BTreeMap::new();
        let mut is_full = false;
        for tree in found.chunk_by(|one, other| one.root == other.root) {
            let name = &tree[0].name;
            let is_captured = tables.includes(&name.schema, &name.name);
            let Some(moment) = moment.as_ref().filter(|_| is_captured) else { continue };
            review.changes.extend(self.compare(tree));
            if known.len() + tree.len() > MAX_PARTITIONS {
                is_full = true;
                continue;
            }
            known.extend(tree.iter().map(|it| (it.oid, self.follow(it, name, moment))));
        }
        self.rewrites.retain(|oid, _| known.contains_key(oid));
        if self.rewrites.is_empty() {
            self.truncated_by
                .retain(|_, xid| moment.as_ref().is_some_and(|it| !it.visibility.sees(*xid)));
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
        self.kept.retain(|_, it| known.contains_key(&it.root));
        while self.kept.len() > MAX_KEPT {
            self.kept.pop_first();
        }
        review.must_save = known != self.known;
        review.has_become_full = is_full && !self.is_full;
        self.known = known;
        self.is_full = is_full;
        Ok(review)
    }

    /// The changes of one root, which is the first of its `tree`.
    fn compare(&mut self, tree: &[CatalogPartition]) -> Vec<PartitionChange> {
        let root = &tree[0];
        let is_root_known = self.known.contains_key(&root.oid);
        let is_below = |(oid, it): &(&u32, &TablePartition)| {
            it.root == root.oid && **oid != root.oid && it.arrival != DESCRIBED
        };
        let mut removed: BTreeMap<_, _> = self.known.iter().filter(is_below).collect();
        let mut arrived = Vec::new();
        let mut events = BTreeMap::<PartitionEvent, Vec<String>>::new();
        let mut record =
            |event, name: &TableName| events.entry(event).or_default().push(name.to_string());
        for now in &tree[1..] {
            let was = removed.remove(&now.oid).filter(|was| !was.is_only_described());
            let has_arrived = is_root_known && was.is_none_or(|was| was.arrival != now.arrival);
            if has_arrived {
                arrived.push(now);
                removed.extend(was.map(|was| (&now.oid, was)));
            }
            // A table's first file has the number of the table.
            let has_new_file = now.file != 0 && now.file != was.map_or(now.oid, |was| was.file);
            let is_explained = self.truncated_by.get(&root.oid) == Some(&now.writer);
            if has_arrived && now.has_moved && now.occupancy != Some(Occupancy::Empty) {
                record(PartitionEvent::Attached, &now.name);
            } else if is_root_known && has_new_file && !is_explained && !self.follows_rows {
                record(PartitionEvent::PerhapsTruncated, &now.name);
            }
        }
        for (&oid, was) in removed.into_iter().filter(|(_, was)| was.contents.may_have_rows()) {
            let has_returned = arrived.iter().any(|now| now.oid == oid);
            let is_certain = was.contents.probably_has_rows() && !has_returned;
            let event =
                if is_certain { PartitionEvent::Removed } else { PartitionEvent::PerhapsRemoved };
            record(event, &was.name);
            if self.keeps_removed {
                self.kept.insert(oid, TablePartition { arrival: KEPT, ..was.clone() });
            }
        }
        for now in arrived {
            let is_replaced = |oid: &u32, was: &mut TablePartition| {
                was.root == now.root && (*oid == now.oid || was.bounds == now.bounds)
            };
            if self.kept.extract_if(.., is_replaced).count() > 0 {
                record(PartitionEvent::Replaced, &now.name);
            }
        }
        let change =
            |(event, partitions)| PartitionChange { root: root.name.clone(), event, partitions };
        events.into_iter().map(change).collect()
    }

    /// Returns the new entry of a partition, and begins to examine it if it has a new file.
    fn follow(
        &mut self,
        now: &CatalogPartition,
        root: &TableName,
        moment: &CatalogMoment,
    ) -> TablePartition {
        let was = self.known.get(&now.oid).filter(|was| was.root == now.root);
        let mut file = was.map_or(0, |was| was.file);
        let mut contents = was.map(|was| was.contents).unwrap_or_default();
        if was.is_none_or(|was| was.arrival != now.arrival) {
            // The stream shows all rows of a partition that is created in a known table.
            let is_created = !now.has_moved && self.known.contains_key(&now.root);
            let assumed = if is_created { Occupancy::Empty } else { Occupancy::Occupied };
            contents.occupancy = contents.occupancy.max(now.occupancy.unwrap_or(assumed));
        }
        if !self.follows_rows {
            file = now.file;
            contents = Contents::OCCUPIED;
        } else if now.file == file || now.file == now.oid {
            file = now.file;
            contents.settle(now.occupancy, &moment.visibility);
        } else {
            self.rewrites.entry(now.oid).or_insert_with(|| Rewrite {
                partition: now.clone(),
                root: root.clone(),
                wal_end: moment.wal_end,
            });
        }
        TablePartition {
            name: now.name.clone(),
            root: now.root,
            arrival: now.arrival,
            file,
            bounds: now.bounds,
            contents,
        }
    }

    pub fn has_rewrites(&self) -> bool {
        !self.rewrites.is_empty()
    }

    /// The next partition with a new file, once the stream has `reached` the change of its file.
    pub(super) fn examine(&self, reached: Lsn) -> Option<(u32, RewriteVerdict)> {
        let (oid, rewrite) =
            self.rewrites.first_key_value().filter(|(_, it)| it.wal_end <= reached)?;
        let was = self.known.get(oid)?;
        Some((*oid, rewrite.judge(was, self.truncated_by.get(&was.root).copied())))
    }

    /// Leaves the verdict on a partition until after the next catalog query.
    pub fn postpone(&mut self, oid: u32) {
        self.rewrites.remove(&oid);
    }

    /// Adopts the new file of a partition. `event` says what has become of its rows.
    pub(super) fn conclude(
        &mut self,
        oid: u32,
        event: Option<PartitionEvent>,
    ) -> Option<PartitionChange> {
        let Rewrite { partition, root, .. } = self.rewrites.remove(&oid)?;
        self.known.get_mut(&oid)?.file = partition.file;
        Some(PartitionChange { root, event: event?, partitions: vec![partition.name.to_string()] })
    }
}

/// When a query has read the catalog.
struct CatalogMoment {
    visibility: Visibility,
    wal_end: Lsn,
}

impl CatalogMoment {
    fn read(rows: &[Rows]) -> Result<Option<CatalogMoment>, Finding> {
        let Some(root) = records("the partitions", rows).next() else { return Ok(None) };
        Ok(Some(CatalogMoment {
            visibility: root.parsed("snapshot")?,
            wal_end: root.parsed("wal_end")?,
        }))
    }
}

/// The statement with which a chunk of a snapshot lists the attached partitions of `root`. The
/// stream does not show such a partition unless its rows change.
pub(super) fn scanned_sql(root: u32) -> String {
    format!(
        "SELECT {root} AS scanned_root, c.oid, n.nspname AS schema, c.relname AS name, \
         c.relfilenode AS file \
         FROM pg_catalog.pg_partition_tree({root}::pg_catalog.oid) t \
         JOIN pg_catalog.pg_class c ON c.oid = t.relid \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         WHERE t.isleaf AND {HAS_MOVED} LIMIT {MAX_PARTITIONS}"
    )
}

/// Reads the partitions from an answer that may include the one to [`scanned_sql`].
pub(super) fn read_scanned(answer: &[Rows]) -> Result<Vec<(TableName, SentRows)>, Finding> {
    let rows = result_set(answer, "scanned_root").unwrap_or_default();
    read_all("the partitions of a snapshot", rows, |row| {
        let oid = row.parsed("oid")?;
        let root = row.parsed("scanned_root")?;
        Ok((
            row.table("schema", "name")?,
            SentRows::Scanned { oid, root, file: row.parsed("file")? },
        ))
    })
}
