//! Finds the tables whose copies a migration has made wrong, and decides how they are repaired.
//!
//! Postgres replicates no DDL. After `ADD COLUMN … DEFAULT` or `DROP TABLE`, a consumer's copy of
//! the table is therefore *stale*. The periodic catalog query finds such tables by their
//! [`fingerprint`], and the rows that were [sent](SentRows) reveal what has happened between two
//! queries. Tables are watched by name, because the name chooses the topic. All of this is saved,
//! so a migration is also found if it ran while the daemon was stopped.
//!
//! ```text
//! Staleness::Rows ── a TRUNCATE is acked ─▶ Staleness::Values ── a snapshot is acked ─▶ current
//! ```
//!
//! A repair takes these steps once it is *requested*, by an operator or because the table is small.
//! If it is unknown whether rows are gone, or the configuration forbids removing rows, the copies
//! are *in doubt*. They are then only reported, because a stale copy is better than an emptied one.

mod fingerprint;
mod repair;
mod report;
#[cfg(test)]
mod tests;
mod watched;

use std::collections::{BTreeMap, BTreeSet};

pub(super) use self::fingerprint::LOCKED;
use self::fingerprint::{CatalogTable, name_hash};
pub(crate) use self::watched::Staleness;
use self::watched::{TruncateStage, WatchedTable};
use super::setup::{read_all, result_set};
use super::snapshot::queue::RepairStep;
use super::table_record::{self, TableRecord};
use crate::batch::KnownTable;
use crate::config::{ColumnFilter, TableName, TableSelection};
use crate::ingest::postgres::finding::Finding;
use crate::pg_wire::Lsn;
use crate::pg_wire::query::Rows;

/// The most tables that are watched (I5).
pub(crate) const MAX_WATCHED: usize = 4096;

/// What a message for a table says about the table's copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SentRows {
    /// Rows follow of the table with this OID, which is 0 if the decoder has none. `key` is a hash
    /// of the names of those `columns` that are their key. `xid` is the transaction of the first
    /// row, or 0 in a snapshot.
    Described { oid: u32, xid: u32, key: u32, columns: Vec<String> },
    /// The replication stream has named this table before the row at `place`, of transaction `xid`.
    /// That is the only trace of a partition, whose rows are sent as those of its root.
    Announced { oid: u32, xid: u32, place: (Lsn, u64) },
    /// A snapshot is about to read this table from `file`, as a partition of `root`.
    Scanned { oid: u32, root: u32, file: u32 },
    /// A row has moved to another key without its TOASTed values.
    Incomplete,
    /// The transaction `xid` has truncated the table as a whole.
    Truncated { oid: u32, xid: u32 },
}

/// The watched tables of one capture.
#[derive(Debug, Default)]
pub(crate) struct Migrations {
    tables: BTreeMap<TableName, WatchedTable>,
    /// The tables that release 0.5.0 has saved with only a hash of their name, by that hash.
    unnamed: BTreeMap<u32, WatchedTable>,
    /// The tables that the configuration has left out since rows of them were sent.
    excluded: BTreeSet<TableName>,
    /// The OIDs of the tables with an incomplete row that their unacked snapshot has not read.
    incomplete_after_snapshot: BTreeSet<u32>,
    /// Whether the tables of the next query are in doubt, because a reset has left a gap.
    pub follows_gap: bool,
    /// Whether `capture_operations` has both DELETE and TRUNCATE. Otherwise consumers may keep rows
    /// on purpose, or may not understand a TRUNCATE.
    pub may_remove_rows: bool,
    /// A hash of each table's catalog rows at the last query. The next query omits the columns of a
    /// table whose hash is among these.
    digests: Vec<i64>,
    /// Whether the configuration is meant for consumers that keep copies of the tables, which it is
    /// with `snapshot = "initial"` and `row_headers`. Other consumers may be interested in nothing
    /// but the changes, so a migration does not degrade their source.
    pub promises_copies: bool,
    /// `max_repair_bytes`, up to which a table is repaired without an operator.
    pub max_repair_bytes: Option<u64>,
}

/// What one catalog query has shown.
#[derive(Debug, Default)]
pub(crate) struct MigrationOutcome {
    /// The tables whose copies have become stale, with their OIDs, which are 0 for dropped ones.
    pub migrated: Vec<(TableName, u32)>,
    /// The tables whose repair needs a snapshot now.
    pub to_send: Vec<TableName>,
    pub must_save: bool,
    /// Whether a table has found no room among the watched ones.
    pub is_full: bool,
    /// Whether the query has left something to the next one, which should follow at once.
    pub is_partial: bool,
}

impl Migrations {
    /// Takes the entries out of the saved tables.
    pub fn take(saved: &mut Vec<KnownTable>) -> Migrations {
        let mut migrations = Migrations::default();
        let entries = table_record::take(saved, |record| match record {
            TableRecord::Watched(record) => Some(WatchedTable::from_saved(&record)),
            _ => None,
        });
        for (name, table) in entries {
            match name {
                Some(name) if table.is_excluded => _ = migrations.excluded.insert(name),
                Some(name) => _ = migrations.tables.insert(name, table),
                None if table.is_in_doubt => migrations.follows_gap = true,
                None => {
                    migrations.unnamed.insert(table.fingerprint.unwrap_or_default().name, table);
                }
            }
        }
        migrations
    }

    /// The entries as they are saved.
    pub fn saved(&self) -> impl Iterator<Item = KnownTable> {
        let named = self.tables.iter().map(|(name, table)| table.to_saved(Some(name)));
        let left_out = WatchedTable { is_excluded: true, ..WatchedTable::default() };
        let excluded = self.excluded.iter().map(move |name| left_out.to_saved(Some(name)));
        let unnamed = self.unnamed.values().map(|table| table.to_saved(None));
        // A gap that no catalog query has followed yet is saved as a doubt without a name.
        let doubted = WatchedTable { is_in_doubt: true, ..WatchedTable::default() };
        let gap = (self.follows_gap && self.promises_copies).then(|| doubted.to_saved(None));
        named.chain(unnamed).chain(excluded).chain(gap)
    }

    pub fn saved_entry(&self, name: &TableName) -> Option<KnownTable> {
        self.tables.get(name).map(|table| table.to_saved(Some(name)))
    }

    /// The query that reads the definitions of the `captured` tables, as far as `publication` has
    /// them, and the sizes of the stale ones. With `test_decoding` there is no publication.
    pub fn sql(&self, publication: Option<&str>, captured: &TableSelection) -> String {
        let definitions =
            fingerprint::sql(publication, captured, self.tables.keys(), &self.digests);
        let stale = self.tables.iter().filter(|(_, it)| self.awaits_size(it)).map(|it| it.0);
        match stale.collect::<Vec<_>>() {
            stale if stale.is_empty() => definitions,
            stale => format!("{definitions}; {}", fingerprint::sizes_sql(publication, &stale)),
        }
    }

    fn awaits_size(&self, table: &WatchedTable) -> bool {
        let is_open = table.staleness.is_some() && !table.repair.is_requested();
        self.max_repair_bytes.is_some() && is_open && !table.has_incomplete_rows
    }

    /// Returns the state of a watched table. A table that is not watched yet is added if `may_add`
    /// is set and fewer than [`MAX_WATCHED`] tables are watched.
    fn entry(&mut self, name: &TableName, may_add: bool) -> Option<&mut WatchedTable> {
        if !self.tables.contains_key(name) {
            let has_room = may_add && self.tables.len() < MAX_WATCHED;
            let new = has_room.then(WatchedTable::default);
            self.tables.insert(name.clone(), self.unnamed.remove(&name_hash(name)).or(new)?);
        }
        self.tables.get_mut(name)
    }

    /// Compares the tables with an answer that includes the one to [`Migrations::sql`]. `watch`
    /// returns the columns that are sent of a table, or `None` if the table is not to be watched.
    pub fn compare(
        &mut self,
        answer: &[Rows],
        watch: impl Fn(&TableName) -> Option<ColumnFilter>,
    ) -> Result<MigrationOutcome, Finding> {
        let mut outcome = MigrationOutcome::default();
        let Some(rows) = result_set(answer, "digest") else { return Ok(outcome) };
        let found = read_all("the definitions of the tables", rows, CatalogTable::read)?;
        let before = self.tables.clone();
        self.follow_exclusions(|name| watch(name).is_some());
        self.request_small_repairs(answer)?;
        self.compare_absent(&found, &mut outcome);
        let known: BTreeSet<u32> =
            before.values().chain(self.unnamed.values()).map(|it| it.oid).collect();
        let promises_copies = self.promises_copies;
        self.digests.clear();
        for mut table in found {
            let filter = watch(&table.name);
            outcome.is_full |= filter.is_some() && self.entry(&table.name, true).is_none();
            let Some((filter, watched)) =
                filter.and_then(|it| Some((it, self.entry(&table.name, true)?)))
            else {
                self.digests.extend(table.digest);
                continue;
            };
            table.columns.iter_mut().flatten().for_each(|it| it.is_sent &= filter.sends(&it.name));
            let is_renamed =
                watched.oid != table.oid && known.contains(&table.oid) && !table.is_empty;
            let is_replaced = watched.hand_over(table.oid) && promises_copies;
            let staleness = watched.compare(&table).max(is_renamed.then_some(Staleness::Values));
            if let Some(staleness) = staleness.max(is_replaced.then_some(Staleness::Rows)) {
                watched.mark(staleness);
                outcome.migrated.push((table.name.clone(), table.oid));
            }
            let is_due = watched.repair.is_requested() && watched.staleness.is_some();
            let digest = table.digest.filter(|_| !watched.awaits_definition());
            outcome.to_send.extend(is_due.then_some(table.name));
            outcome.is_partial |= digest.is_none();
            self.digests.extend(digest);
        }
        let follows_gap = std::mem::take(&mut self.follows_gap);
        if follows_gap {
            self.doubt(|_| true);
        }
        self.forgo_forbidden_truncates();
        outcome.is_partial |=
            self.tables.values().any(|it| self.awaits_size(it) && !it.repair.needs_operator());
        outcome.must_save = self.tables != before || follows_gap;
        Ok(outcome)
    }

    /// Sets aside the tables that are no longer watched. One that returns is in doubt, because its
    /// new snapshot does not remove the rows that were deleted in between.
    fn follow_exclusions(&mut self, is_watched: impl Fn(&TableName) -> bool) {
        self.tables.retain(|name, table| {
            let stays = is_watched(name);
            let has_copies = table.sent_key.is_some() || table.is_in_doubt;
            if !stays && has_copies && self.promises_copies && self.excluded.len() < MAX_WATCHED {
                self.excluded.insert(name.clone());
            }
            stays
        });
        let returned = Vec::from_iter(self.excluded.iter().filter(|it| is_watched(it)).cloned());
        for name in returned {
            if let Some(table) = self.entry(&name, true) {
                table.doubt();
                self.excluded.remove(&name);
            }
        }
    }

    /// Whether a repair of this table may begin with a TRUNCATE that no operator has asked for.
    pub fn may_empty(&self, name: &TableName) -> bool {
        self.tables.get(name).is_some_and(|table| table.may_be_emptied(self.may_remove_rows))
    }

    fn forgo_forbidden_truncates(&mut self) {
        for table in self.tables.values_mut() {
            if !table.may_be_emptied(self.may_remove_rows) {
                table.forgo_truncate();
            }
        }
    }

    /// Handles the names that no published table has any more.
    fn compare_absent(&mut self, found: &[CatalogTable], outcome: &mut MigrationOutcome) {
        let names: BTreeSet<&TableName> = found.iter().map(|table| &table.name).collect();

        self.tables.retain(|name, table| {
            if names.contains(name) {
                return true;
            }
            // Rows may have shown a table that is newer than the answer.
            if table.fingerprint.is_none() && !std::mem::replace(&mut table.was_missed, true) {
                outcome.is_partial = true;
                return true;
            }
            table.hand_over(0);
            let has_rows = self.promises_copies && table.sent_key.is_some();
            if has_rows && table.staleness != Some(Staleness::Rows) {
                table.mark(Staleness::Rows);
                outcome.migrated.push((name.clone(), 0));
            }
            if table.staleness == Some(Staleness::Values) {
                table.forget_staleness();
            }
            table.staleness.is_some() || table.is_in_doubt
        });
    }

    /// Requests the repair of each stale table that the `answer` shows to be small enough.
    fn request_small_repairs(&mut self, answer: &[Rows]) -> Result<(), Finding> {
        let rows = result_set(answer, "stale_schema").unwrap_or_default();
        for row in read_all("the sizes of the tables", rows, Ok)? {
            let name = row.table("stale_schema", "name")?;
            let bytes = row.optional("bytes")?;
            let is_small = bytes.is_some() && bytes <= self.max_repair_bytes;
            if let Some(table) = self.tables.get_mut(&name).filter(|it| it.staleness.is_some()) {
                table.repair.decide_by_size(is_small);
            }
        }
        Ok(())
    }

    /// Takes what a message for the watched table `name` has shown. Returns the table's OID if an
    /// unfinished snapshot of it must start over.
    pub fn observe(&mut self, name: &TableName, sent: SentRows) -> Option<u32> {
        let table = self.entry(name, true)?;
        let SentRows::Described { oid, xid, key, columns } = sent else {
            if sent == SentRows::Incomplete {
                table.mark_incomplete();
            }
            return None;
        };
        let is_new = oid != 0 && oid != table.oid;
        let is_replaced = is_new && table.hand_over(oid);
        table.sent_columns.extend(columns);
        if xid != 0 && (table.sent_key.is_none() || table.fingerprint.is_none()) {
            table.first_xid.get_or_insert(xid);
        }
        let mut staleness = (table.adopt_key(key) || is_replaced).then_some(Staleness::Rows);
        let has_oid =
            |(other, it): &(&TableName, &mut WatchedTable)| it.oid == oid && *other != name;
        if is_new && let Some((_, former)) = self.tables.iter_mut().find(has_oid) {
            // The table was renamed. Its former name stays stale even if the table returns to it.
            if former.hand_over(0) {
                former.mark(Staleness::Rows);
            }
            staleness = staleness.max(Some(Staleness::Values));
        }
        Some(self.tables.get_mut(name)?.mark(staleness?))
    }

    /// Records that the table's incomplete row has followed the last row of a snapshot, whose ack
    /// therefore does not repair it.
    pub fn handle_incomplete_after_snapshot(&mut self, name: &TableName) {
        self.incomplete_after_snapshot.extend(self.tables.get(name).map(|table| table.oid));
    }

    /// Records that Postgres has sent the TRUNCATE with which transaction `xid` rewrote this table.
    pub fn handle_truncated(&mut self, name: &TableName, xid: u32) {
        if let Some(table) = self.entry(name, false) {
            table.first_xid = table.first_xid.map(|_| xid.wrapping_add(1));
            table.has_kept_rows = false;
        }
    }

    /// Records that consumers keep the rows of a partition that has left this table.
    pub fn handle_rows_kept(&mut self, name: &TableName) {
        if let Some(table) = self.entry(name, false) {
            table.has_kept_rows = true;
        }
    }

    /// Records that rows have come or gone with a partition of this table. Returns the table's OID
    /// if an unfinished snapshot of it must start over.
    pub fn handle_partitions_changed(
        &mut self,
        name: &TableName,
        staleness: Staleness,
    ) -> Option<u32> {
        let may_remove_rows = self.may_remove_rows;
        let table = self.entry(name, false)?;
        if staleness == Staleness::Rows && !table.may_be_emptied(may_remove_rows) {
            table.doubt();
            return None;
        }
        Some(table.mark(staleness))
    }

    /// Puts the copies of some tables in doubt, for example because their changes have a gap.
    pub fn doubt(&mut self, is_affected: impl Fn(&TableName) -> bool) {
        for (name, table) in &mut self.tables {
            if self.promises_copies && is_affected(name) {
                table.doubt();
            }
        }
    }

    /// Ends the doubt about a table, on an operator's word. Returns whether there was one.
    pub fn end_doubt(&mut self, name: &TableName) -> bool {
        self.tables.get_mut(name).is_some_and(|table| std::mem::take(&mut table.is_in_doubt))
    }

    /// Requests a TRUNCATE and then a snapshot of a table, as `snapshot --truncate` does.
    pub fn request_repair(&mut self, name: &TableName) -> Result<(), String> {
        let table = self.entry(name, false).ok_or_else(|| {
            format!(
                "{name} is not watched for migrations; expected a published table that is not in \
                 snapshot_exclude, or a dropped one that status names; if the table has just been \
                 created, repeat the request in 10 s"
            )
        })?;
        table.mark(Staleness::Rows);
        table.repair.request_with_consent();
        Ok(())
    }

    /// Ends the report about a table of which no consumer keeps a copy. Returns whether there was
    /// one.
    pub fn dismiss(&mut self, name: &TableName) -> bool {
        let table = self.tables.get_mut(name).filter(|table| table.staleness.is_some());
        let was_stale = table.map(WatchedTable::forget_staleness).is_some();
        self.end_doubt(name) || was_stale
    }

    /// What a repair needs of each table's snapshot.
    pub fn repair_steps(&mut self) -> BTreeMap<&TableName, RepairStep> {
        self.forgo_forbidden_truncates();
        self.tables.iter().filter_map(|(name, it)| Some((name, it.repair_step()?))).collect()
    }

    /// Forgets the TRUNCATEs that are not acked, so that they are sent again.
    pub fn rewind_truncates(&mut self) {
        self.tables.values_mut().for_each(|table| table.truncate = None);
    }

    /// The tables whose TRUNCATE is due, for which the caller must now write a watermark. These are
    /// the tables that are gone, and the one whose snapshot is `ready` to send rows.
    pub fn begin_truncates(&mut self, ready: Option<&TableName>) -> Vec<TableName> {
        let begin = |(name, table): (&TableName, &mut WatchedTable)| {
            let is_due = table.awaits_truncate() && (table.oid == 0 || ready == Some(name));
            table.truncate = is_due.then_some(TruncateStage::AwaitsWatermark);
            is_due.then(|| name.clone())
        };
        self.tables.iter_mut().filter_map(begin).collect()
    }

    /// Withdraws the requests of those tables, because no TRUNCATE can be sent. Status names them.
    pub fn cancel_truncates(&mut self) {
        for table in self.tables.values_mut().filter(|table| table.truncate.is_some()) {
            table.truncate = None;
            table.repair.cancel();
        }
    }

    /// Returns whether the TRUNCATE of one of those tables is still due, now that the stream has
    /// reached the watermark. If so, the caller must append it.
    pub fn confirm_truncate(&mut self, name: &TableName, ready: Option<&TableName>) -> bool {
        let Some(table) = self.tables.get_mut(name) else { return false };
        let is_due = table.truncate.take().is_some() && (table.oid == 0 || ready == Some(name));
        if is_due {
            table.handle_truncate_appended();
        }
        is_due
    }

    /// Records that the appended TRUNCATEs are acked.
    pub fn finish_truncates(&mut self) {
        let tables = self.tables.values_mut();
        let acked = tables.filter(|table| table.truncate == Some(TruncateStage::AwaitsAck));
        acked.for_each(WatchedTable::finish_truncate);
    }

    /// Records that a snapshot has sent the rows of this table. Returns whether that has repaired
    /// copies that status reports.
    pub fn repair(&mut self, oid: u32) -> bool {
        let stays_incomplete = self.incomplete_after_snapshot.remove(&oid);
        let is_repaired =
            |it: &&mut WatchedTable| it.oid == oid && it.staleness == Some(Staleness::Values);
        let Some(table) = self.tables.values_mut().find(is_repaired) else { return false };
        let is_reported = table.repair.needs_operator() || self.max_repair_bytes.is_none();
        table.forget_staleness();
        if stays_incomplete {
            table.mark_incomplete();
        }
        is_reported && !stays_incomplete
    }
}
