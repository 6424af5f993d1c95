//! Decides which columns of a relation are sent, while tables and columns change their names.
//!
//! The lists hold the names of the catalog, which set-up has verified. The WAL holds the names at
//! the time of each change, and does not say which column was renamed. So:
//!
//! | a change of | committed before set-up | committed after set-up |
//! |---|---|---|
//! | a known table | lacks columns that the catalog lacks | stops if a listed column has moved |
//! | another table | lacks what any list may exclude | repeats set-up |

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};

use super::history::ColumnHistory;
use crate::config::{ColumnFilter, ColumnRules, TableName};
use crate::ingest::postgres_cdc::Relation;
use crate::ingest::postgres_cdc::relation::MAX_RELATIONS;
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::status::reason;

/// A captured table in the catalog.
#[derive(Clone, Debug)]
pub(crate) struct TableColumns {
    pub oid: u32,
    pub name: TableName,
    /// The tables that it is a part of.
    pub ancestors: Vec<TableName>,
    pub filter: ColumnFilter,
    /// In the table's order, each with whether changes carry it.
    pub columns: Vec<(String, bool)>,
    /// The `attnum` of each column at set-up.
    pub numbers: Vec<u16>,
}

impl TableColumns {
    fn has(&self, column: &str) -> bool {
        self.columns.iter().any(|(name, _)| name == column)
    }

    /// A listed column whose name is gone from the columns of `now`, or is another column's. New
    /// columns come last, so a column never moves back, and never changes places with another.
    fn displaced(&self, now: &[&str]) -> Option<&str> {
        let is_displaced = |at: usize, name: &str, is_carried: bool| {
            let Some(place) = now.iter().position(|it| *it == name) else { return is_carried };
            let share_a_name = |before: &[(String, bool)], now: &[&str]| {
                before.iter().any(|(name, _)| now.contains(&name.as_str()))
            };
            place > at
                || share_a_name(&self.columns[at..], &now[..place])
                || share_a_name(&self.columns[..at], &now[place..])
        };
        self.columns.iter().enumerate().find_map(|(at, (name, is_carried))| {
            (self.filter.names(name) && is_displaced(at, name, *is_carried)).then_some(&**name)
        })
    }

    /// Takes the columns of a change after set-up, so that the next description is compared with
    /// the table as it is now. A column that changes do not carry keeps its place among them.
    fn follow(&mut self, names: &[&str]) -> Result<(), SourceError> {
        if let Some(column) = self.displaced(names) {
            return Err(changed(&self.name, column));
        }
        let carried = |name: &&str| ((*name).to_owned(), true);
        let (mut columns, mut rest) = (Vec::new(), names);
        for (name, is_carried) in &self.columns {
            if let Some(place) = rest.iter().position(|it| *it == name.as_str()) {
                columns.extend(rest[..place].iter().map(carried));
                columns.push((name.clone(), *is_carried));
                rest = &rest[place + 1..];
            } else if !is_carried && !names.contains(&name.as_str()) {
                columns.push((name.clone(), false));
            } else if let Some(renamed) = rest.first().filter(|it| !self.has(it)) {
                columns.push(carried(renamed));
                rest = &rest[1..];
            }
        }
        columns.extend(rest.iter().map(carried));
        self.columns = columns;
        Ok(())
    }
}

pub(super) struct Guard {
    rules: Arc<ColumnRules>,
    has_oids: bool,
    pub history: ColumnHistory,
    /// The tables of the last set-up, by OID, and the end of the WAL at that time.
    tables: HashMap<u32, TableColumns>,
    oids: HashMap<TableName, u32>,
    as_of: Lsn,
    /// The tables for which set-up was repeated. It is not repeated twice for one table.
    looked_up: HashSet<(Option<u32>, TableName)>,
}

impl Guard {
    pub fn new(rules: Arc<ColumnRules>, has_oids: bool, history: ColumnHistory) -> Guard {
        let (tables, oids, looked_up) = Default::default();
        Guard { rules, has_oids, history, tables, oids, as_of: Lsn::INVALID, looked_up }
    }

    pub fn learn(&mut self, tables: Vec<TableColumns>, as_of: Lsn, acked: Lsn) -> bool {
        let has_changed = self.history.learn(&tables, as_of, acked);
        self.oids = tables.iter().map(|table| (table.name.clone(), table.oid)).collect();
        self.tables = tables.into_iter().map(|table| (table.oid, table)).collect();
        self.as_of = as_of;
        has_changed
    }

    /// For each column of a relation whose first row was committed at `lsn`, whether it is sent.
    pub fn sent_columns(
        &mut self,
        relation: &Relation,
        lsn: Lsn,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<bool>, SourceError> {
        let names: Vec<&str> = relation.columns.iter().map(|column| &*column.name).collect();
        let (schema, name) = relation.configured();
        let name = TableName { schema: schema.into(), name: name.into() };
        let (oid, is_live) = (self.has_oids.then_some(relation.oid), lsn > self.as_of);
        let known = oid.filter(|oid| self.tables.contains_key(oid));
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let is_new = known.is_none() && (self.has_oids || !self.oids.contains_key(&name));
        if is_new && is_live && !self.rules.lists.is_empty() {
            self.look_up(oid, &name)?;
        }
        let own = self.rules.filter(std::slice::from_ref(&name));
        let known = known.or(self.oids.get(&name).copied());
        let (is_listed, is_sent): (Vec<bool>, Vec<bool>) =
            match known.and_then(|oid| self.tables.get_mut(&oid)) {
                Some(table) => {
                    let lost = lost_labels(&self.rules, table, &names, lsn);
                    if is_live {
                        table.follow(&names)?;
                        self.history.follow(table, &names);
                    }
                    warnings.extend(lost);
                    let judge = |name: &&str| {
                        let is_listed = own.sends(name) && table.filter.sends(name);
                        let may_be_excluded = table.filter.has_exclusions() && !table.has(name);
                        (is_listed, is_listed && !may_be_excluded)
                    };
                    names.iter().map(judge).unzip()
                }
                None => {
                    let any = strictest(&self.rules, &names);
                    let sent = self.history.sent_by_missing(oid, &name);
                    let judge = |it: &&str| {
                        let was_sent = sent.as_ref().is_none_or(|sent| sent.contains(it));
                        (own.sends(it), own.sends(it) && any.sends(it) && was_sent)
                    };
                    names.iter().map(judge).unzip()
                }
            };
        let withheld = (0..names.len()).filter(|at| is_listed[*at] && !is_sent[*at]);
        let withheld: Vec<&str> = withheld.map(|at| names[at]).collect();
        if !withheld.is_empty() {
            warnings.push(format!(
                "columns_withheld: changes of {} from {lsn} on are sent without {withheld:?}: the \
                 catalog no longer has them under these names, so they may be excluded columns",
                relation.table
            ));
        }
        Ok(is_sent)
    }

    /// Fails once for each table, so that set-up learns whether it is a partition or was renamed.
    fn look_up(&mut self, oid: Option<u32>, name: &TableName) -> Result<(), SourceError> {
        if self.looked_up.len() >= MAX_RELATIONS {
            self.looked_up.clear();
        }
        if !self.looked_up.insert((oid, name.clone())) {
            return Ok(());
        }
        let detail = format!("{name} is new; the catalog is read again for its excluded columns");
        Err(SourceError::Retry(reason::CAPTURE_WAITING, detail))
    }
}

/// The filter of a table that may have been a partition, or a former name, of any listed one.
fn strictest(rules: &ColumnRules, names: &[&str]) -> ColumnFilter {
    let mut filter = ColumnFilter::default();
    for list in &rules.lists {
        if !list.is_include || list.columns.iter().any(|it| names.contains(&it.as_str())) {
            filter.add(list);
        }
    }
    filter
}

/// The warning for a header or id column that the catalog has and a change lacks.
fn lost_labels(
    rules: &ColumnRules,
    table: &TableColumns,
    names: &[&str],
    lsn: Lsn,
) -> Option<String> {
    let (column, _) = table.columns.iter().find(|(name, is_carried)| {
        *is_carried && rules.is_label(name) && !names.contains(&name.as_str())
    })?;
    Some(format!(
        "column_missing: changes of {} from {lsn} on lack {column:?}, so it gives them no header \
         or id",
        table.name
    ))
}

fn changed(table: &TableName, column: &str) -> SourceError {
    let detail =
        format!("the listed column {column:?} of {table} was renamed, dropped or replaced");
    SourceError::BadMessage(reason::COLUMNS_CHANGED, detail)
}
