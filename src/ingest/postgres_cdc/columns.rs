//! `exclude_columns`, `include_columns`, `header_columns` and `id_column`.
//!
//! A row is copied without its excluded columns before it is routed, encoded or described, so no
//! later step can reveal them. [`guard`] decides which columns those are while tables change,
//! [`history`] follows them across restarts, [`places`] finds them in old changes, and [`shapes`]
//! notices the DDL that no change shows. The parts that a polling source needs too are in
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
use crate::ingest::postgres::columns::labels::Labels;
use crate::ingest::postgres::relation::{MAX_RELATIONS, Relation};
use crate::ingest::postgres::row::Row;
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{Tuple, TupleBuilder};
use crate::statefile::guarded::GuardedTable;
use crate::status::reason;

/// Applies the rules to the rows of a capture.
pub(crate) struct ColumnSelector {
    rules: Arc<ColumnRules>,
    guard: Guard,
    /// By the version of the relation.
    selections: HashMap<u32, Selection>,
    new: TupleBuilder,
    old: TupleBuilder,
    /// Warnings that are still to be logged.
    warnings: Vec<String>,
}

/// What is sent of one version of a relation.
struct Selection {
    /// The relation without the excluded columns.
    relation: Relation,
    /// For each column of the original.
    is_sent: Vec<bool>,
    labels: Labels,
}

impl ColumnSelector {
    /// `has_oids`: the decoder reports the OIDs of tables.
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

    /// Takes the tables that a set-up has found when the WAL ended at `as_of`. Returns whether
    /// [`ColumnSelector::guarded`] has changed.
    pub fn learn(&mut self, tables: Vec<TableColumns>, as_of: Lsn, acked: Lsn) -> bool {
        self.selections.clear();
        self.guard.learn(tables, as_of, acked)
    }

    /// What is saved of the tables with a list.
    pub fn guarded(&self) -> Vec<GuardedTable> {
        self.guard.history.checkpoint()
    }

    /// The row without its excluded columns. Call [`ColumnSelector::finish`] after its use.
    pub fn select<'s>(
        &'s mut self,
        row: &Row<'s, 's>,
    ) -> Result<(Row<'s, 's>, &'s Labels), SourceError> {
        if !self.selections.contains_key(&row.relation.version) {
            self.bind(row.relation, row.tx.final_lsn)?;
        }
        let Selection { relation, is_sent, labels } = &self.selections[&row.relation.version];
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
        // A table whose key is excluded has not lost it.
        if original.can_identify() && !relation.can_identify() {
            relation.identity = 0;
        }
        let labels = Labels::new(&self.rules, &relation);
        self.selections.insert(original.version, Selection { relation, is_sent, labels });
        Ok(())
    }
}

fn copy(to: &mut TupleBuilder, from: Tuple<'_>, is_sent: &[bool]) -> Result<(), SourceError> {
    to.clear_for(from.wire().len());
    let mut sent = from.iter().zip(is_sent).filter(|(_, is_sent)| **is_sent);
    let copied = sent.try_for_each(|(value, _)| to.column(value));
    copied.map_err(|full| SourceError::Retry(reason::UPSTREAM_PROTOCOL, full.to_string()))
}
