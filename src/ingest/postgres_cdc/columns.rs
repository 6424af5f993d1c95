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
use crate::ingest::postgres::columns::labels::HeaderAndIdColumns;
use crate::ingest::postgres::relation::{MAX_RELATIONS, Relation};
use crate::ingest::postgres::row::Row;
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{Tuple, TupleBuilder};
use crate::statefile::guarded::GuardedTable;
use crate::status::reason;

/// Removes the excluded columns from captured rows, and finds their header and id columns.
pub(crate) struct ColumnSelector {
    column_rules: Arc<ColumnRules>,
    exclusion_guard: Guard,
    /// The columns that are sent, cached for each version of a table's definition.
    sent_columns_by_version: HashMap<u32, SentColumns>,
    new_row_copy: TupleBuilder,
    old_row_copy: TupleBuilder,
    /// Warnings that are still to be logged.
    pending_warnings: Vec<String>,
}

/// The columns that are sent for one version of a relation.
struct SentColumns {
    /// The relation without the excluded columns.
    filtered_relation: Relation,
    /// For each column of the original relation, whether it is sent.
    is_sent_by_column: Vec<bool>,
    header_and_id_columns: HeaderAndIdColumns,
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
        ColumnSelector {
            column_rules: rules,
            exclusion_guard: guard,
            sent_columns_by_version: selections,
            new_row_copy: new,
            old_row_copy: old,
            pending_warnings: warnings,
        }
    }

    /// Records the table definitions that set-up read at the WAL position `as_of`. Returns whether
    /// the column information for the checkpoint ([`ColumnSelector::column_history_to_save`]) has
    /// changed.
    pub fn record_table_definitions(
        &mut self,
        tables: Vec<TableColumns>,
        as_of: Lsn,
        acked: Lsn,
    ) -> bool {
        self.sent_columns_by_version.clear();
        self.exclusion_guard.learn(tables, as_of, acked)
    }

    /// The column information to save for the tables that have `include_columns` or
    /// `exclude_columns`.
    pub fn column_history_to_save(&self) -> Vec<GuardedTable> {
        self.exclusion_guard.history.checkpoint()
    }

    /// Returns the row without its excluded columns, and its header and id columns. Call
    /// [`ColumnSelector::finish_row`] when done with the row.
    pub fn without_excluded_columns<'s>(
        &'s mut self,
        row: &Row<'s, 's>,
    ) -> Result<(Row<'s, 's>, &'s HeaderAndIdColumns), SourceError> {
        if !self.sent_columns_by_version.contains_key(&row.relation.version) {
            self.cache_sent_columns(row.relation, row.tx.final_lsn)?;
        }
        let SentColumns {
            filtered_relation: relation,
            is_sent_by_column: is_sent,
            header_and_id_columns: labels,
        } = &self.sent_columns_by_version[&row.relation.version];
        if relation.columns.len() == is_sent.len() {
            return Ok((*row, labels));
        }
        let (new, old) = (&mut self.new_row_copy, &mut self.old_row_copy);
        row.new.map_or(Ok(()), |tuple| copy_sent_columns(new, tuple, is_sent))?;
        row.old.map_or(Ok(()), |(_, tuple)| copy_sent_columns(old, tuple, is_sent))?;
        let new = row.new.and(Some(self.new_row_copy.tuple()));
        let old = row.old.map(|(kind, _)| kind).zip(Some(self.old_row_copy.tuple()));
        Ok((Row { relation, new, old, ..*row }, labels))
    }

    /// Frees the copy of a large row, and returns the warnings to log.
    pub fn finish_row(&mut self) -> Vec<String> {
        self.new_row_copy.clear();
        self.old_row_copy.clear();
        std::mem::take(&mut self.pending_warnings)
    }

    #[cold]
    fn cache_sent_columns(&mut self, original: &Relation, lsn: Lsn) -> Result<(), SourceError> {
        if self.sent_columns_by_version.len() >= MAX_RELATIONS {
            self.sent_columns_by_version.clear();
        }
        let is_sent =
            self.exclusion_guard.sent_columns(original, lsn, &mut self.pending_warnings)?;
        let mut relation = original.clone();
        let mut flags = is_sent.iter();
        relation.columns.retain(|_| flags.next() == Some(&true));
        // The table still has its key; only the message lacks it. Clear the replica identity, so
        // that no warning about a missing key is logged.
        if original.can_identify() && !relation.can_identify() {
            relation.identity = 0;
        }
        let labels = HeaderAndIdColumns::new(&self.column_rules, &relation);
        self.sent_columns_by_version.insert(
            original.version,
            SentColumns {
                filtered_relation: relation,
                is_sent_by_column: is_sent,
                header_and_id_columns: labels,
            },
        );
        Ok(())
    }
}

fn copy_sent_columns(
    to: &mut TupleBuilder,
    from: Tuple<'_>,
    is_sent: &[bool],
) -> Result<(), SourceError> {
    to.clear_and_reserve(from.wire().len());
    let mut sent = from.iter().zip(is_sent).filter(|(_, is_sent)| **is_sent);
    let copied = sent.try_for_each(|(value, _)| to.column(value));
    copied.map_err(|full| SourceError::Retry(reason::UPSTREAM_PROTOCOL, full.to_string()))
}
