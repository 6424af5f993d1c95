//! Remembers which columns were excluded, from one set-up to the next and across restarts, so that
//! renaming a column or a table cannot expose its values.
//!
//! Tables are tracked by OID and columns by `attnum`, which a rename does not change. A column that
//! was excluded may be sent only after the operator has changed the column lists so that they no
//! longer exclude it under its earlier names.

use std::collections::BTreeMap;

use super::guard::TableColumns;
use crate::config::{ColumnRules, TableName};
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres::fix::Fix;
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

    /// The tables that this one was a part of.
    pub fn ancestors(&self, oid: u32) -> Vec<TableName> {
        let table = self.tables.get(&oid);
        table.iter().flat_map(|it| it.lineage.iter().skip(1)).map(table_name).collect()
    }

    pub fn has_columns(&self, oid: u32) -> bool {
        self.tables.get(&oid).is_some_and(|table| !table.columns.is_empty())
    }

    /// The names and columns that a table no longer has, and its unread changes may.
    pub fn former(&self, oid: u32) -> Vec<&GuardedColumn> {
        let columns = self.tables.get(&oid).map_or(&[][..], |table| &table.columns);
        columns.iter().filter(|it| it.is_former()).collect()
    }

    /// Refuses a table of the catalog that would send a column which `rules` exclude under its
    /// earlier names, or under those of one of its partitions.
    pub fn validate(&self, rules: &ColumnRules, now: &TableColumns) -> Option<Finding> {
        let earlier = |oid: u32| {
            let was = self.tables.get(&oid)?;
            let lineage: Vec<TableName> = was.lineage.iter().map(table_name).collect();
            Some((was, rules.filter(&lineage), lineage.into_iter().next()?))
        };
        let of_own = earlier(now.oid).and_then(|(was, filter, table)| {
            let is_excluded = |it: &&GuardedColumn| !it.is_sent && !filter.sends(&it.name);
            was.columns.iter().filter(|it| !it.is_former()).filter(is_excluded).find_map(|column| {
                let mut names = present_names(was, column, now).into_iter();
                let name = names.find(|it| now.filter.sends(it))?;
                let verb = if column.number == 0 { "may now be" } else { "is now" };
                Some(renamed((&column.name, &table), verb, (name, &now.name)))
            })
        });
        let of_partition = |(oid, _): &(u32, TableName)| {
            let (_, filter, table) = earlier(*oid)?;
            let mut names = now.columns.iter().map(|(name, _)| name);
            let name = names.find(|it| !filter.sends(it) && now.filter.sends(it))?;
            Some(renamed((name, &table), "is now", (name, &now.name)))
        };
        of_own.or_else(|| now.partitions.iter().find_map(of_partition))
    }

    /// Takes the tables that a set-up has accepted when the WAL ended at `as_of`. A table or column
    /// that is gone is kept until `acked` has passed its last changes. Returns whether anything
    /// changed.
    pub fn learn(&mut self, tables: &[TableColumns], as_of: Lsn, acked: Lsn) -> bool {
        let before = self.tables.clone();
        self.tables.retain(|_, table| {
            let has_former = table.columns.iter().any(GuardedColumn::is_former);
            if table.missing_at == 0 || has_former {
                table.columns.retain(|column| !column.is_former());
                table.missing_at = as_of.0;
            }
            table.missing_at > acked.0
        });
        for table in tables {
            for (oid, name) in &table.partitions {
                let lineage = [name, &table.name].into_iter().chain(&table.ancestors);
                let lineage = lineage.map(saved_name).collect();
                let columns = Vec::new();
                let partition = GuardedTable { oid: *oid, lineage, columns, missing_at: 0 };
                self.set(*oid, (!table.filter.is_empty()).then_some(partition));
            }
        }
        for table in tables {
            let entry = || guarded(table, before.get(&table.oid), as_of, acked);
            self.set(table.oid, (!table.filter.is_empty()).then(entry));
        }
        self.tables != before
    }

    fn set(&mut self, oid: u32, table: Option<GuardedTable>) {
        self.tables.remove(&oid);
        self.tables.extend(table.map(|table| (oid, table)));
    }

    /// For a dropped table that had excluded columns, returns the columns that are not excluded.
    /// Its remaining changes may send only those, because any other may be an excluded column under
    /// a new name.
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

/// The refusal of a column that was excluded under one name and table, and is not under another.
pub(crate) fn renamed(was: (&str, &TableName), verb: &str, now: (&str, &TableName)) -> Finding {
    let found = format!(
        "the excluded column {:?} of {} {verb} {:?} of {}, which no list excludes",
        was.0, was.1, now.0, now.1
    );
    Finding::refusal(reason::COLUMNS_CHANGED.code, found, "", Fix::setting(FIX))
}

/// The entry of a table that `was` saved like this before.
fn guarded(
    table: &TableColumns,
    was: Option<&GuardedTable>,
    as_of: Lsn,
    acked: Lsn,
) -> GuardedTable {
    let lineage = std::iter::once(&table.name).chain(&table.ancestors).map(saved_name).collect();
    let present = table.numbers.iter().zip(&table.columns).map(|(number, (name, _))| {
        GuardedColumn { name: name.clone(), number: *number, is_sent: table.filter.sends(name) }
    });
    let mut columns: Vec<GuardedColumn> = present.collect();
    let (earlier, until) = was.map_or((&[][..], 0), |was| (&was.columns[..], was.missing_at));
    let is_gone = |it: &&GuardedColumn| {
        let is_it = |now: &GuardedColumn| now.number == it.number && now.name == it.name;
        it.number != 0 && !it.is_former() && !columns.iter().any(is_it)
    };
    let mut gone: Vec<GuardedColumn> = earlier.iter().filter(is_gone).cloned().collect();
    // A number that no set-up has seen belongs to a dropped column, which may have been excluded.
    let first_new = earlier.iter().map(GuardedColumn::attnum).max().unwrap_or(0) + 1;
    let unseen = first_new..table.numbers.last().copied().unwrap_or(0);
    let unseen = unseen.filter(|number| !table.numbers.contains(number));
    gone.extend(unseen.map(|number| GuardedColumn { name: String::new(), number, is_sent: false }));
    let present = columns.len();
    columns.extend(earlier.iter().filter(|it| it.is_former() && until > acked.0).cloned());
    let missing_at = match gone.is_empty() {
        false => as_of.0,
        true if columns.len() > present => until,
        true => 0,
    };
    columns.extend(gone.into_iter().map(GuardedColumn::into_former));
    GuardedTable { oid: table.oid, lineage, columns, missing_at }
}

fn saved_name(table: &TableName) -> GuardedName {
    GuardedName { schema: table.schema.clone(), name: table.name.clone() }
}

fn table_name(saved: &GuardedName) -> TableName {
    TableName { schema: saved.schema.clone(), name: saved.name.clone() }
}
