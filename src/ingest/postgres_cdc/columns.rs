//! Applies `exclude_columns`, `include_columns`, `header_columns` and `id_column` to captured rows.
//!
//! A row is copied without its excluded columns before it is routed, encoded or described, so no
//! later step can reveal them.
//!
//! Columns can be renamed or dropped while a capture runs. [`guard`] decides which columns are
//! excluded in each version of a table, and [`history`] follows them across restarts. [`places`]
//! identifies them in changes that were written before the DDL, and [`shapes`] detects DDL that the
//! stream does not show. The parts that a polling source also needs are in
//! [`crate::ingest::postgres::columns`].

pub(crate) mod guard;
pub(crate) mod history;
mod places;
pub(crate) mod shapes;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use hashbrown::HashMap;

use self::guard::{Guard, TableColumns};
use self::history::ColumnHistory;
use crate::config::ColumnRules;
use crate::ingest::postgres::columns::labels::ColumnLabels;
use crate::ingest::postgres::relation::{MAX_RELATIONS, Relation};
use crate::ingest::postgres::row::Row;
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{Tuple, TupleBuilder};
use crate::statefile::guarded::GuardedTable;
use crate::status::reason;

/// Removes the excluded columns from captured rows, and finds their header and id columns.
pub(crate) struct ColumnSelector {
    rules: Arc<ColumnRules>,
    guard: Guard,
    /// The columns that are sent, cached for each version of a table's definition.
    selections: HashMap<u32, SentColumns>,
    new: TupleBuilder,
    old: TupleBuilder,
    /// Warnings that are still to be logged.
    warnings: Vec<String>,
}

/// The columns that are sent for one version of a relation.
struct SentColumns {
    /// The relation without the excluded columns.
    relation: Relation,
    /// For each column of the original relation, whether it is sent.
    is_sent: Vec<bool>,
    labels: ColumnLabels,
}

impl ColumnSelector {
    /// Creates a selector. `has_oids` says whether the decoder reports table OIDs, and `saved` is
    /// the column information from the checkpoint.
    pub fn new(
        rules: Arc<ColumnRules>,
        has_oids: bool,
        saved: Vec<GuardedTable>,
    ) -> ColumnSelector {
        let (selections, new, old, warnings) = Default::default();
        let saved = if rules.lists.is_empty() { Vec::new() } else { saved };
        let guard = Guard::new(rules.clone(), has_oids, ColumnHistory::new(saved));
        ColumnSelector { rules, guard, selections, new, old, warnings }
    }

    /// Records the table definitions that set-up read at the WAL position `as_of`. Returns whether
    /// the column information for the checkpoint ([`ColumnSelector::guarded`]) has changed.
    pub fn learn(&mut self, tables: Vec<TableColumns>, as_of: Lsn, acked: Lsn) -> bool {
        self.selections.clear();
        self.guard.learn(tables, as_of, acked)
    }

    /// The column information to save for the tables that have `include_columns` or
    /// `exclude_columns`.
    pub fn guarded(&self) -> Vec<GuardedTable> {
        self.guard.history.checkpoint()
    }

    /// Returns the row without its excluded columns, and its header and id columns. Call
    /// [`ColumnSelector::finish`] when done with the row.
    pub fn select<'s>(
        &'s mut self,
        row: &Row<'s, 's>,
    ) -> Result<(Row<'s, 's>, &'s ColumnLabels), SourceError> {
        if !self.selections.contains_key(&row.relation.version) {
            self.bind(row.relation, row.tx.final_lsn)?;
        }
        let SentColumns { relation, is_sent, labels } = &self.selections[&row.relation.version];
        if relation.columns.len() == is_sent.len() {
            return Ok((*row, labels));
        }
        let (new, old) = (&mut self.new, &mut self.old);
        row.new.map_or(Ok(()), |tuple| copy(new, tuple, is_sent))?;
        row.old.map_or(Ok(()), |(_, tuple)| copy(old, tuple, is_sent))?;
        let new = row.new.and(Some(self.new.tuple()));
        let old = row.old.map(|(kind, _)| kind).zip(Some(self.old.tuple()));
        Ok((Row { relation, new, old, ..*row }, labels))
    }

    /// Frees the copy of a large row, and returns the warnings to log.
    pub fn finish(&mut self) -> Vec<String> {
        self.new.clear();
        self.old.clear();
        std::mem::take(&mut self.warnings)
    }

    #[cold]
    fn bind(&mut self, original: &Relation, lsn: Lsn) -> Result<(), SourceError> {
        if self.selections.len() >= MAX_RELATIONS {
            self.selections.clear();
        }
        let is_sent = self.guard.sent_columns(original, lsn, &mut self.warnings)?;
        let mut relation = original.clone();
        let mut flags = is_sent.iter();
        relation.columns.retain(|_| flags.next() == Some(&true));
        // The table still has its key; only the message lacks it. Clear the replica identity, so
        // that no warning about a missing key is logged.
        if original.can_identify() && !relation.can_identify() {
            relation.identity = 0;
        }
        let labels = ColumnLabels::new(&self.rules, &relation);
        self.selections.insert(original.version, SentColumns { relation, is_sent, labels });
        Ok(())
    }
}

fn copy(to: &mut TupleBuilder, from: Tuple<'_>, is_sent: &[bool]) -> Result<(), SourceError> {
    to.clear_for(from.wire().len());
    let mut sent = from.iter().zip(is_sent).filter(|(_, is_sent)| **is_sent);
    let copied = sent.try_for_each(|(value, _)| to.column(value));
    copied.map_err(|full| SourceError::Retry(reason::UPSTREAM_PROTOCOL, full.to_string()))
}
