//! Decides which columns of a change are sent, so that an excluded column stays excluded even when
//! tables and columns are renamed.
//!
//! The configured column lists use the current names, which set-up has verified in the catalog. The
//! WAL has the names from the time of each change, and does not say which column was renamed. The
//! treatment of a change therefore depends on whether the last set-up saw its table:
//!
//! | a change of | committed before set-up | committed after set-up |
//! |---|---|---|
//! | a known table | is matched by position ([`places`]) | repeats set-up if its columns differ |
//! | an unknown table | is sent without any column that a list may exclude | repeats set-up |

use std::sync::Arc;

use hashbrown::HashMap;

use super::history::{self, ColumnHistory};
use super::places::{self, ColumnVerdict};
use super::shapes::TableShape;
use crate::config::{ColumnFilter, ColumnRules, TableName};
use crate::ingest::postgres::relation::{MAX_RELATIONS, Relation};
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::status::reason;

/// A captured table in the catalog.
#[derive(Clone, Debug)]
pub(crate) struct TableColumns {
    pub oid: u32,
    pub name: TableName,
    /// The tables that it is or was a part of.
    pub ancestors: Vec<TableName>,
    /// With their OIDs.
    pub partitions: Vec<(u32, TableName)>,
    /// `None` if the source has no lists.
    pub shape: Option<TableShape>,
    pub filter: ColumnFilter,
    /// In the table's order, each with whether changes carry it.
    pub columns: Vec<(String, bool)>,
    /// The `attnum` of each column at set-up.
    pub numbers: Vec<u16>,
}

pub(super) struct Guard {
    rules: Arc<ColumnRules>,
    has_oids: bool,
    pub history: ColumnHistory,
    /// The tables of the last set-up, by OID, and the end of the WAL at that time.
    tables: HashMap<u32, TableColumns>,
    oids: HashMap<TableName, u32>,
    as_of: Lsn,
    /// The tables for which set-up was repeated, each with the columns that caused it. It is not
    /// repeated twice in a row for the same ones.
    looked_up: HashMap<(Option<u32>, TableName), String>,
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
        let oid = self.has_oids.then_some(relation.oid);
        let is_live = lsn > self.as_of;
        let known = oid.filter(|oid| self.tables.contains_key(oid));
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let is_new = known.is_none() && (self.has_oids || !self.oids.contains_key(&name));
        let known = known.or(self.oids.get(&name).copied());
        let has_other_columns = known.and_then(|oid| self.tables.get(&oid)).is_some_and(|table| {
            let carried = table.columns.iter().filter(|(_, is_carried)| *is_carried);
            !table.filter.is_empty() && !carried.map(|it| it.0.as_str()).eq(names.iter().copied())
        });
        if is_live && (is_new && !self.rules.lists.is_empty() || has_other_columns) {
            self.look_up(oid, &name, &names)?;
        }
        let own = self.rules.filter(std::slice::from_ref(&name));
        let (is_listed, is_sent): (Vec<bool>, Vec<bool>) = match known
            .and_then(|oid| self.tables.get(&oid))
        {
            Some(table) => {
                warnings.extend(lost_labels(&self.rules, table, &names, lsn));
                let verdicts = places::validate(table, &self.history.former(table.oid), &names);
                let decide = |(verdict, column): (ColumnVerdict<'_>, &&str)| match verdict {
                    ColumnVerdict::Renamed(now) => Err(changed(table, column, now)),
                    _ if name != table.name && !own.sends(column) => Ok((false, false)),
                    _ => Ok((verdict != ColumnVerdict::Excluded, verdict == ColumnVerdict::Sent)),
                };
                verdicts.into_iter().zip(&names).map(decide).collect::<Result<_, _>>()?
            }
            None => {
                let any = strictest(&self.rules, &names);
                let sent = self.history.sent_by_missing(oid, &name);
                let decide = |it: &&str| {
                    let was_sent = sent.as_ref().is_none_or(|sent| sent.contains(it));
                    (own.sends(it), own.sends(it) && any.sends(it) && was_sent)
                };
                names.iter().map(decide).unzip()
            }
        };
        let withheld = (0..names.len()).filter(|at| is_listed[*at] && !is_sent[*at]);
        let withheld: Vec<&str> = withheld.map(|at| names[at]).collect();
        if !withheld.is_empty() {
            warnings.push(format!(
                "columns_withheld: changes of {} from {lsn} on are sent without {withheld:?}: the \
                 catalog no longer has these names at the same positions, so they may be excluded \
                 columns",
                relation.table
            ));
        }
        Ok(is_sent)
    }

    /// Fails once for a table with these columns, so that set-up learns where they have come from.
    fn look_up(
        &mut self,
        oid: Option<u32>,
        name: &TableName,
        columns: &[&str],
    ) -> Result<(), SourceError> {
        if self.looked_up.len() >= MAX_RELATIONS {
            self.looked_up.clear();
        }
        let columns = columns.join("\0");
        if self.looked_up.insert((oid, name.clone()), columns.clone()) == Some(columns) {
            return Ok(());
        }
        let detail =
            format!("{name} is new or changed; the catalog is read again for its excluded columns");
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

fn changed(table: &TableColumns, was: &str, now: &str) -> SourceError {
    let finding = history::renamed((was, &table.name), "may now be", (now, &table.name));
    SourceError::of(SourceError::BadMessage, finding.problem(reason::COLUMNS_CHANGED))
}
