//! Checks a polling source's column settings against its tables, so that an excluded column is not
//! exposed by a rename or as part of the cursor. No rows are read before these checks have passed.

use std::slice;

use super::catalog::PolledLayout;
use crate::config::{ColumnRules, PollPlan, TableName};
use crate::ingest::postgres::columns::names::{self, Described};
use crate::ingest::postgres::finding::Finding;

/// Refuses an excluded column in the cursor, which status, the state file and the ids show.
pub(super) fn excluded_key(layout: &PolledLayout) -> Option<Finding> {
    let column = layout.key.iter().find(|column| !layout.filter.sends(column.name()))?;
    Some(names::reveals("the cursor", &layout.table, column.name()))
}

/// The numbers and names of a table's excluded columns, which the checkpoint holds.
pub(super) fn excluded(layout: &PolledLayout) -> Vec<(u32, String)> {
    let hidden = layout.columns.iter().filter(|it| !layout.filter.sends(it.name()));
    hidden.filter_map(|it| Some((it.number("attnum")?, it.name().to_owned()))).collect()
}

/// Refuses a table in which a column is sent that the lists exclude under its earlier name, or
/// under that of the table.
pub(super) fn renamed(
    rules: &ColumnRules,
    (former_name, excluded): (&TableName, &[(u32, String)]),
    now: &PolledLayout,
) -> Option<Finding> {
    let has_own_list = rules.lists.iter().any(|list| list.is_for(&now.table));
    let former = rules.filter(slice::from_ref(if has_own_list { &now.table } else { former_name }));
    let hidden = excluded.iter().filter(|(_, name)| !now.filter.sends(name) || !former.sends(name));
    let mut pairs = hidden.filter_map(|(number, old)| {
        Some((old, now.columns.iter().find(|it| it.number("attnum") == Some(*number))?))
    });
    let (old, new) = pairs.find(|(_, new)| now.filter.sends(new.name()))?;
    let new = new.name();
    let table = &now.table;
    let found =
        format!("the excluded column {old:?} of {former_name} was renamed to {new:?} of {table}");
    let fix = format!("exclude {new:?} of {table} too in [sources.<source>], and <reload>");
    Some(names::refusal(found, "a name that is excluded", fix))
}

/// What is wrong with the names in the rules. `tables`: those whose columns are known. With `only`,
/// the findings are those that concern this table.
pub(crate) fn findings(
    plan: &PollPlan,
    tables: &[(&TableName, &[String])],
    only: Option<&TableName>,
) -> Vec<Finding> {
    let rules: &ColumnRules = &plan.columns;
    let mut described = Vec::new();
    let mut findings = Vec::new();
    for (name, columns) in tables {
        let table = Described { names: slice::from_ref(*name), columns };
        if only.is_none_or(|only| only == *name) {
            findings.extend(names::revealed(rules, &rules.filter(table.names), table));
        }
        described.push(table);
    }
    for list in &rules.lists {
        let is_misspelled = !plan.tables.iter().any(|name| list.covers(name));
        let applies = |name: &TableName| list.covers(name) && only.is_none_or(|it| it == name);
        if is_misspelled || tables.iter().any(|(name, _)| applies(name)) {
            findings.extend(names::unmatched(list, &described));
        }
    }
    let has = |name: &String| described.iter().any(|table| table.columns.contains(name));
    if !tables.is_empty() {
        findings.extend(names::absent_labels(rules, has, only.is_none()));
    }
    findings
}
