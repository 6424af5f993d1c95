//! Checks the table and column names in a source's column settings against its actual tables. A
//! misspelled name could otherwise publish a column that was meant to be excluded. Captures and
//! polling sources both use these checks.

use crate::config::{ColumnFilter, ColumnList, ColumnRules, TableName};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;

const CORRECT: &str = "correct the name in [sources.<source>]; write it as the database has it, \
                       also with snake_case_columns";

/// A table of the source.
#[derive(Clone, Copy)]
pub(crate) struct Described<'t> {
    /// Its name, followed by those of the tables that it is a part of.
    pub names: &'t [TableName],
    pub columns: &'t [String],
}

/// Refuses a list that covers none of the `tables`, or names a column that none of them has.
pub(crate) fn unmatched(list: &ColumnList, tables: &[Described<'_>]) -> Option<Finding> {
    let is_covered = |table: &&Described<'_>| table.names.iter().any(|name| list.covers(name));
    let covered = || tables.iter().filter(is_covered);
    if covered().next().is_none() {
        let found = format!("{list} names no table of the source");
        let wanted = "the name under which the table's rows are sent";
        return Some(refusal(found, wanted, Fix::setting(CORRECT)));
    }
    let is_absent = |name: &&String| !covered().any(|table| table.columns.contains(name));
    let found =
        format!("{list} names {:?}, which is not a column", list.columns.iter().find(is_absent)?);
    let fix = format!("{CORRECT}; if the column was dropped, remove its name and keep the entry");
    let wanted = "existing columns, since a renamed one is not recognized";
    Some(refusal(found, wanted, Fix::setting(fix)))
}

/// Refuses a table in which another key reads a column that the `filter` excludes.
pub(crate) fn revealed(
    rules: &ColumnRules,
    filter: &ColumnFilter,
    table: Described<'_>,
) -> Option<Finding> {
    let is_hidden = |name: &String| table.columns.contains(name) && !filter.sends(name);
    let (key, column) = rules.used.iter().find(|(_, name)| is_hidden(name))?;
    Some(reveals(key, table.names.first()?, column))
}

/// The finding for an excluded column that `reader` needs.
pub(crate) fn reveals(reader: &str, table: &TableName, column: &str) -> Finding {
    let found = format!("{column:?} of {table} is excluded, and {reader} would reveal it");
    let fix = "add it to include_columns, take it out of exclude_columns, or use another column";
    refusal(found, "a column that is sent", fix)
}

/// Reports a header or id column that no table has. A daemon runs without a header, but not with
/// ids other than those that consumers expect.
pub(crate) fn absent_labels(
    rules: &ColumnRules,
    has_column: impl Fn(&String) -> bool,
    is_check: bool,
) -> Option<Finding> {
    let id = rules.id.iter().map(|name| ("id_column", name, true));
    let headers = rules.headers.iter().map(|name| ("header_columns", name, is_check));
    let (key, name, refuses) = id.chain(headers).find(|(_, name, _)| !has_column(name))?;
    let level = if refuses { Level::Refusal } else { Level::Warning };
    let found = format!("{key} names {name:?}, which is not a column of any table");
    Some(Finding {
        level,
        ..refusal(found, "a column of at least one table", Fix::setting(CORRECT))
    })
}

pub(crate) fn refusal(found: String, wanted: &str, fix: impl Into<Fix>) -> Finding {
    Finding::new(Level::Refusal, "column_rule", found, wanted, fix)
}
