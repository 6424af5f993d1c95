//! Follows excluded columns from one set-up to the next, and across restarts.
//!
//! A table keeps its OID and a column its number under any name. A column that was excluded may be
//! sent only once the lists have ceased to exclude it under the names that it had.

use std::collections::BTreeMap;

use super::guard::TableColumns;
use crate::config::{ColumnRules, TableName};
use crate::ingest::postgres_cdc::setup::Finding;
use crate::pg_wire::Lsn;
use crate::statefile::guarded::{GuardedColumn, GuardedName, GuardedTable};
use crate::status::reason;

const FIX: &str = "exclude the column under its present names with exclude_columns or \
                   include_columns in [sources.<source>] (to send it, undo that once the capture \
                   has caught up)";

/// The tables to which a list applied, by OID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ColumnHistory {
    tables: BTreeMap<u32, GuardedTable>,
}

impl ColumnHistory {
    pub fn new(saved: Vec<GuardedTable>) -> ColumnHistory {
        ColumnHistory { tables: saved.into_iter().map(|table| (table.oid, table)).collect() }
    }

    pub fn checkpoint(&self) -> Vec<GuardedTable> {
        self.tables.values().cloned().collect()
    }

    /// Refuses a table of the catalog that would send a column which `rules` exclude under its
    /// earlier names.
    pub fn judge(&self, rules: &ColumnRules, now: &TableColumns) -> Option<Finding> {
        let was = self.tables.get(&now.oid)?;
        let lineage: Vec<TableName> = was.lineage.iter().map(table_name).collect();
        let filter = rules.filter(&lineage);
        let mut excluded = was.columns.iter().filter(|it| !it.is_sent && !filter.sends(&it.name));
        let (column, name) = excluded.find_map(|column| {
            let name = present_names(was, column, now).into_iter().find(|it| now.filter.sends(it));
            Some((column, name?))
        })?;
        let verb = if column.number == 0 { "may now be" } else { "is now" };
        let found = format!(
            "the excluded column {:?} of {} {verb} {name:?} of {}, which no list excludes",
            column.name,
            lineage.first()?,
            now.name
        );
        Some(Finding::refusal(reason::COLUMNS_CHANGED.code, found, "", FIX))
    }

    /// Takes the tables that a set-up has accepted when the WAL ended at `as_of`. A table that is
    /// gone is kept until `acked` has passed its last changes. Returns whether anything changed.
    pub fn learn(&mut self, tables: &[TableColumns], as_of: Lsn, acked: Lsn) -> bool {
        let before = self.tables.clone();
        self.tables.retain(|_, table| {
            if table.missing_at == 0 {
                table.missing_at = as_of.0;
            }
            table.missing_at > acked.0
        });
        for table in tables {
            if table.filter.is_empty() {
                self.tables.remove(&table.oid);
            } else {
                self.tables.insert(table.oid, guarded(table));
            }
        }
        self.tables != before
    }

    /// Adds the columns that a change after set-up shows for the first time.
    pub fn follow(&mut self, table: &TableColumns, names: &[&str]) {
        let Some(GuardedTable { columns, .. }) = self.tables.get_mut(&table.oid) else { return };
        for name in names {
            if columns.iter().all(|column| column.name != *name) {
                let is_sent = table.filter.sends(name);
                columns.push(GuardedColumn { name: (*name).to_owned(), number: 0, is_sent });
            }
        }
    }

    /// The columns that a table has sent, if the catalog no longer has it and it had an excluded
    /// one. Any other column of its last changes may be that one.
    pub fn sent_by_missing(&self, oid: Option<u32>, name: &TableName) -> Option<Vec<&str>> {
        let has_name = |it: &&GuardedTable| {
            it.lineage.first().is_some_and(|first| name.is(&first.schema, &first.name))
        };
        let table = match oid {
            Some(oid) => self.tables.get(&oid),
            None => self.tables.values().find(has_name),
        };
        let columns = &table.filter(|it| it.columns.iter().any(|column| !column.is_sent))?.columns;
        Some(columns.iter().filter(|it| it.is_sent).map(|it| it.name.as_str()).collect())
    }
}

/// The names that `column` may have now; none if it was dropped.
fn present_names<'n>(
    was: &GuardedTable,
    column: &GuardedColumn,
    now: &'n TableColumns,
) -> Vec<&'n str> {
    let numbered = now.numbers.iter().zip(&now.columns);
    if column.number != 0 {
        let same = numbered.filter(|(number, _)| **number == column.number);
        return same.map(|(_, (name, _))| name.as_str()).collect();
    }
    // New columns come last, so it is among the added ones, at its place or an earlier one.
    let place = was.columns.iter().filter(|it| it.number == 0).take_while(|it| *it != column);
    let is_added = |number: u16| was.columns.iter().all(|it| it.number != number);
    let added = numbered.filter(|(number, (_, is_carried))| *is_carried && is_added(**number));
    let mut names: Vec<&str> =
        added.take(place.count() + 1).map(|(_, (name, _))| name.as_str()).collect();
    if names.contains(&column.name.as_str()) {
        names.retain(|name| *name == column.name);
    } else {
        names.retain(|name| !was.columns.iter().any(|it| it.is_sent && it.name == *name));
    }
    names
}

fn guarded(table: &TableColumns) -> GuardedTable {
    let name = |it: &TableName| GuardedName { schema: it.schema.clone(), name: it.name.clone() };
    let lineage = std::iter::once(&table.name).chain(&table.ancestors).map(name).collect();
    let columns = table.numbers.iter().zip(&table.columns).map(|(number, (name, _))| {
        GuardedColumn { name: name.clone(), number: *number, is_sent: table.filter.sends(name) }
    });
    GuardedTable { oid: table.oid, lineage, columns: columns.collect(), missing_at: 0 }
}

fn table_name(saved: &GuardedName) -> TableName {
    TableName { schema: saved.schema.clone(), name: saved.name.clone() }
}
