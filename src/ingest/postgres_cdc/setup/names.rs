//! Checks that the captured tables are still those that set-up found. The server does not report a
//! table that leaves the publication: its rows just stop.

use super::facts::{Record, Table, read_all};
use super::fixes::ACCEPT;
use super::{SetupSettings, sql, validate};
use crate::batch::{CaptureStatus, KnownTable};
use crate::config::{Decoder, TableName, TableSelection};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::pg_wire::Lsn;
use crate::pg_wire::query::Rows;

/// The configured tables, and the plugin and publication that deliver their changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableNameQuery<'a> {
    /// The configured tables.
    pub tables: &'a TableSelection,
    /// Output plugin.
    pub decoder: Decoder,
    /// Publication; not used by test_decoding.
    pub publication: &'a str,
}

/// A table whose rows no longer arrive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MissedTable {
    /// The server does not send the rows, or sends them under the names of partitions.
    Unpublished(Finding),
    /// The server sends the rows under a name that is not configured.
    Renamed { oid: u32, was: TableName, now: TableName },
}

impl TableNameQuery<'_> {
    /// The query for the tables of `known` that are still captured; `None` if there are none.
    pub fn sql(&self, known: &[KnownTable]) -> Option<String> {
        let publication = (self.decoder == Decoder::PgOutput).then_some(self.publication);
        let is_owed = |table: &&KnownTable| {
            matches!(table.custody, CaptureStatus::Captured | CaptureStatus::Disputed)
                && !self.tables.by_pattern(&table.schema, &table.name)
        };
        let owed: Vec<&KnownTable> = known.iter().filter(is_owed).collect();
        (!owed.is_empty()).then(|| sql::names(&owed, publication))
    }

    /// The first table whose rows no longer arrive.
    pub(crate) fn first_missed(&self, answer: &[Rows]) -> Result<Option<MissedTable>, Finding> {
        let found = read_all("captured tables", answer, |row| self.validate(row))?;
        Ok(found.into_iter().flatten().next())
    }

    /// The tables that have the configured names now, in a log that ends at `as_of`.
    pub(crate) fn read_holders(answer: &[Rows], as_of: Lsn) -> Result<Vec<KnownTable>, Finding> {
        let found = read_all("captured tables", answer, |row| {
            let TableName { schema, name } = row.table("schema", "name")?;
            let since = as_of.0;
            let custody = CaptureStatus::Captured;
            Ok(row.optional("holder")?.map(|oid| KnownTable { oid, schema, name, since, custody }))
        })?;
        Ok(found.into_iter().flatten().collect())
    }

    fn validate(&self, row: Record<'_>) -> Result<Option<MissedTable>, Finding> {
        let table = row.table("schema", "name")?;
        let now = row.value("now_name").map(|_| row.table("now_schema", "now_name")).transpose()?;
        let now = now.filter(|now| !self.tables.includes(&now.schema, &now.name));
        let is_published = row.flag("is_published")?;
        let comes_as_root = is_published && self.decoder == Decoder::PgOutput;
        if row.value("is_partitioned") == Some("t") && !comes_as_root {
            return Ok(Some(MissedTable::Unpublished(partitioned(&table))));
        }
        // A dropped table has no rows to miss.
        if row.value("holder").is_some() && !is_published {
            let mut finding = self.unpublished(&table, now.as_ref());
            // The table was dropped and created again. Set-up publishes it, or else refuses.
            if row.value("now_name").is_none() {
                finding.level = Level::Wait;
            }
            return Ok(Some(MissedTable::Unpublished(finding)));
        }
        // A table that was replaced earlier may have left the publication on purpose.
        let is_latest = row.value("is_latest") == Some("t");
        if let Some(now) = now.as_ref().filter(|_| is_latest && !is_published) {
            let mut finding = self.unpublished(now, None);
            finding.found.push_str(&format!("; it was captured as {table}"));
            return Ok(Some(MissedTable::Unpublished(finding)));
        }
        // pgoutput reports a new name with the first row under it.
        let now = now.filter(|_| self.decoder == Decoder::TestDecoding);
        now.map(|now| Ok(MissedTable::Renamed { oid: row.parsed("id")?, was: table, now }))
            .transpose()
    }

    fn unpublished(&self, table: &TableName, now: Option<&TableName>) -> Finding {
        let mut finding = validate::unpublished(table, self.publication);
        if let Some(now) = now {
            finding.found.push_str(&format!("; the table that had this name is {now} now"));
        }
        finding.fix.append(", and copy by hand what was written to it in between");
        finding
    }
}

fn partitioned(table: &TableName) -> Finding {
    Finding::refusal(
        "partition_root",
        format!("{table} is partitioned, and its changes are not sent under its name"),
        "pgoutput and a publication that has it, with publish_via_partition_root = true",
        "configure that, or name the partitions in `tables`, and copy by hand what was written to \
         it in between",
    )
}

/// Reports a configured name that no table has. If no table ever had it, the capture waits for the
/// application's migrations. Otherwise the table was dropped or renamed, and the capture continues
/// with its last rows and with the other tables.
pub(super) fn missing(
    name: &TableName,
    found: &[Table],
    is_published: bool,
    options: &SetupSettings,
) -> Finding {
    let expected = "every table in `tables`";
    let known = options.known.iter().rfind(|known| name.covers(&known.schema, &known.name));
    let known = known.filter(|known| found.iter().all(|table| table.oid != known.oid));
    let Some(KnownTable { oid, custody, .. }) = known else {
        let fix = "create it, correct its name (it is case-sensitive, and special characters need \
            \"quotes\"), or leave it out";
        let kind = if name.is_in_any_schema() { "logged, unpartitioned table" } else { "table" };
        let found = format!("there is no {kind} {name}");
        return Finding::new(Level::Wait, "table_missing", found, expected, fix);
    };
    // A name is watched only while a captured table is recorded under it.
    let is_owed = *custody == CaptureStatus::Captured
        || *custody == CaptureStatus::Disputed && !options.accept_gap;
    let is_same = options.known_by.as_ref() == Some(&options.publication);
    let goes_on = is_owed && is_same && (is_published || options.decoder == Decoder::TestDecoding);
    let level = if goes_on { Level::Warning } else { Level::Refusal };
    let dropped = if goes_on {
        "leave it out"
    } else {
        "create and publish an empty table of that name, and leave it out"
    };
    let fix = format!(
        "if it was renamed, list it under its current name (SELECT {oid}::regclass); else \
         {dropped} once the capture has caught up: its last rows may not be delivered yet"
    );
    let found = format!("there is no table {name} any more");
    Finding::new(level, "table_missing", found, expected, fix)
}

/// For `tidegate check`: the renamed tables that stopped the capture and are still not configured.
pub(super) fn disputes(tables: &[Table], options: &SetupSettings) -> Vec<Finding> {
    let is_open = |known: &&KnownTable| {
        known.custody == CaptureStatus::Disputed
            && options.tables.lists(&known.schema, &known.name)
            && tables.iter().all(|table| table.oid != known.oid)
    };
    let finding = |KnownTable { oid, schema, name, .. }: &KnownTable| {
        Finding::refusal(
            "table_renamed",
            format!("the capture has stopped for the table that was {schema}.{name}"),
            "its present name in `tables`",
            format!(
                "name it (SELECT {oid}::regclass), or leave its rows out: by taking the old name \
                 out of `tables`, or where another table has that name, {ACCEPT}"
            ),
        )
    };
    options.known.iter().filter(is_open).map(finding).collect()
}
