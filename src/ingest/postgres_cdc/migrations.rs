//! Reports the tables whose rows a migration has changed without messages.
//!
//! Postgres replicates no DDL. After `ADD COLUMN … DEFAULT` or `ALTER COLUMN … TYPE`, a consumer's
//! copy of the table is therefore *stale* until a snapshot has sent the rows again. The periodic
//! catalog query finds such tables by their [`fingerprint`]. The fingerprints are saved, so it also
//! finds a migration that ran while the daemon was stopped.
//!
//! A copy is also stale if a new table has taken the name of a former one, whose rows no message
//! removes. The fingerprints of dropped tables are kept in order to notice that.

mod fingerprint;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use self::fingerprint::{CatalogTable, Fingerprint};
use super::setup::{few, read_all};
use crate::batch::{CaptureStatus, KnownTable};
use crate::config::{ColumnFilter, TableName, Tables};
use crate::ingest::postgres::finding::Finding;
use crate::pg_wire::query::Rows;
use crate::status::Status;
use crate::status::advice::shell_word;
use crate::status::problem::Problem;
use crate::status::reason::{self, Reason};
use crate::status::template::AdviceTemplate;

/// The most tables that are watched (I5).
const MAX_WATCHED: usize = 4096;
/// The most commands in the advice. Status shows the next ones when these have been run.
const MAX_COMMANDS: usize = 10;
/// Marks an entry among the saved tables of a capture, with an LSN that no WAL reaches.
const MARK: CaptureStatus = CaptureStatus::Succeeded(0xFFFF_FFF0 << 32);
/// The bit of a saved entry's `since` that holds [`WatchedTable::is_replacement`].
const REPLACEMENT_BIT: u64 = 1 << 32;

#[derive(Clone, Debug, PartialEq, Eq)]
struct WatchedTable {
    fingerprint: Fingerprint,
    /// The table's name, as long as its copies are stale.
    stale_name: Option<String>,
    /// Whether the table has replaced another, and awaits its initial snapshot. That snapshot does
    /// not end the report, because consumers must first remove the former table's rows.
    is_replacement: bool,
}

/// The watched tables of one capture.
#[derive(Debug, Default)]
pub(crate) struct Migrations {
    tables: BTreeMap<u32, WatchedTable>,
    /// A hash of each table's catalog rows at the last query. The next query omits the columns of a
    /// table whose hash is among these.
    digests: Vec<i64>,
    /// Whether the configuration is meant for consumers that keep copies of the tables, which it is
    /// with `snapshot = "initial"` and `row_headers`. Other consumers may be interested in nothing
    /// but the changes, so a migration does not degrade their source.
    pub promises_copies: bool,
}

/// What one catalog query has shown.
#[derive(Debug, Default)]
pub(crate) struct MigrationOutcome {
    /// The OIDs of the tables whose rows have changed since the previous query.
    pub migrated: Vec<u32>,
    pub must_save: bool,
    /// Whether the query has left changed tables to the next one, which should follow at once.
    pub is_partial: bool,
}

impl Migrations {
    /// Takes the entries out of the saved tables.
    pub fn take(saved: &mut Vec<KnownTable>) -> Migrations {
        let entry = |KnownTable { schema, name, since, .. }| {
            let fingerprint = Fingerprint::from_saved(&name)?;
            let stale_name = Some(schema).filter(|it: &String| !it.is_empty());
            let (oid, is_replacement) = (since & !REPLACEMENT_BIT, since & REPLACEMENT_BIT != 0);
            Some((
                u32::try_from(oid).ok()?,
                WatchedTable { fingerprint, stale_name, is_replacement },
            ))
        };
        let tables = saved.extract_if(.., |it| it.custody == MARK).filter_map(entry).collect();
        Migrations { tables, ..Migrations::default() }
    }

    /// The entries as they are saved. Their field `oid` is 0, so that an older release does not
    /// take them for former names of these tables.
    pub fn saved(&self) -> impl Iterator<Item = KnownTable> {
        self.tables.iter().map(|(oid, table)| KnownTable {
            oid: 0,
            schema: table.stale_name.clone().unwrap_or_default(),
            name: table.fingerprint.to_saved(),
            since: u64::from(*oid) | if table.is_replacement { REPLACEMENT_BIT } else { 0 },
            custody: MARK,
        })
    }

    /// The query that reads the definitions of the `captured` tables, as far as `publication` has
    /// them. With `test_decoding` there is no publication.
    pub fn sql(&self, publication: Option<&str>, captured: &Tables) -> String {
        fingerprint::sql(publication, captured, &self.digests)
    }

    /// Compares the tables with an answer that includes the one to [`Migrations::sql`]. `watch`
    /// returns the columns that are sent of a table, or `None` if the table is not to be watched.
    pub fn compare(
        &mut self,
        answer: &[Rows],
        watch: impl Fn(&TableName) -> Option<ColumnFilter>,
    ) -> Result<MigrationOutcome, Finding> {
        let is_ours = |rows: &Rows| rows.columns.first().is_some_and(|it| it == "digest");
        let mut outcome = MigrationOutcome::default();
        let Some(at) = answer.iter().position(is_ours) else { return Ok(outcome) };
        let found = read_all("the definitions of the tables", &answer[at..=at], |row| {
            let is_deferred = row.value("is_deferred") == Some("t");
            Ok(((!is_deferred).then_some(row.parsed::<i64>("digest")?), CatalogTable::read(row)?))
        })?;
        self.digests = found.iter().filter_map(|(digest, _)| *digest).collect();
        outcome.is_partial = self.digests.len() < found.len();
        let watched = found.into_iter().filter_map(|(_, table)| Some((watch(&table.name)?, table)));
        let (mut tables, former_names) = (BTreeMap::new(), name_hashes(&self.tables));
        for (filter, mut table) in watched.take(MAX_WATCHED) {
            let before = self.tables.get(&table.oid);
            let Some(columns) = &mut table.columns else {
                tables.extend(before.map(|it| (table.oid, it.clone())));
                continue;
            };
            columns.iter_mut().for_each(|it| it.is_sent &= filter.sends(&it.name));
            let fingerprint = table.fingerprint();
            let has_taken_name = self.promises_copies && former_names.contains(&fingerprint.name);
            let has_migrated =
                before.map_or(has_taken_name, |it| table.has_migrated_since(&it.fingerprint));
            outcome.migrated.extend(has_migrated.then_some(table.oid));
            let is_stale = has_migrated || before.is_some_and(|it| it.stale_name.is_some());
            let stale_name = is_stale.then(|| table.name.to_string());
            let is_replacement = before.map_or(has_taken_name, |it| it.is_replacement);
            tables.insert(table.oid, WatchedTable { fingerprint, stale_name, is_replacement });
        }
        if self.promises_copies {
            self.keep_dropped_tables(&mut tables);
        }
        outcome.must_save = tables != self.tables;
        self.tables = tables;
        Ok(outcome)
    }

    /// Adds to `tables` the newest former tables whose names are free, as far as there is room.
    fn keep_dropped_tables(&self, tables: &mut BTreeMap<u32, WatchedTable>) {
        let names = name_hashes(tables);
        for (oid, WatchedTable { fingerprint, .. }) in self.tables.iter().rev() {
            if tables.len() < MAX_WATCHED && !names.contains(&fingerprint.name) {
                let (fingerprint, stale_name) = (*fingerprint, None);
                let dropped = WatchedTable { fingerprint, stale_name, is_replacement: false };
                tables.entry(*oid).or_insert(dropped);
            }
        }
    }

    /// Records that a snapshot has sent the rows of this table. Returns whether that has
    /// repaired stale copies.
    pub fn repair(&mut self, oid: u32) -> bool {
        let Some(table) = self.tables.get_mut(&oid) else { return false };
        !std::mem::take(&mut table.is_replacement) && table.stale_name.take().is_some()
    }

    /// The report about the stale tables.
    pub fn problem(&self) -> Option<Problem> {
        let names = self.tables.values().filter_map(|table| table.stale_name.clone());
        let names: Vec<String> = names.collect();
        let commands = names.iter().take(MAX_COMMANDS).map(|name| snapshot_command(name));
        let commands: Vec<String> = commands.collect();
        let remedies = [
            format!(
                "empty the copies of a table that was replaced or whose key was converted, and in \
                 any case send the rows again with {}<needs-admin>",
                commands.join(" and ")
            ),
            "if no consumer keeps a copy, add --where false to each command, which sends no rows"
                .to_owned(),
        ];
        let status = if self.promises_copies { Status::Degraded } else { Status::Running };
        (!names.is_empty()).then(|| Problem {
            reason: Reason { status, ..reason::ROWS_MIGRATED },
            detail: format!("a migration has changed the rows of {} without messages", few(&names)),
            advice: Some(AdviceTemplate::from_iter(remedies)),
        })
    }
}

/// The command that sends the rows of a table again, as advice.
pub(crate) fn snapshot_command(table: &str) -> String {
    let table = shell_word(table);
    format!("`tidegate snapshot --config <config> --source <source> --table {table}`")
}

fn name_hashes(tables: &BTreeMap<u32, WatchedTable>) -> BTreeSet<u32> {
    tables.values().map(|table| table.fingerprint.name).collect()
}
