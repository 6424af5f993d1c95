//! Keeps applying a parent table's column lists to a table that has left it by DETACH PARTITION or
//! NO INHERIT, so that its excluded columns stay excluded.
//!
//! Such a table is usually known from an earlier set-up. A table that was attached and detached
//! between two set-ups is recognized by the trace that this leaves in the catalog, and by having
//! most of the parent's columns.

use crate::config::{ColumnRules, TableName};
use crate::ingest::postgres::columns::names;
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;
use crate::ingest::postgres_cdc::columns::history::{self, ColumnHistory};

/// A table that may have had partitions or children.
pub(super) struct Parent {
    /// Its name, followed by those of the tables that it is a part of.
    pub lineage: Vec<TableName>,
    pub columns: Vec<String>,
}

/// A table without a parent.
pub(super) struct Orphan<'a> {
    pub oid: u32,
    pub name: &'a TableName,
    pub columns: &'a [String],
    /// The catalog shows that it may have had one.
    pub has_moved: bool,
}

impl Orphan<'_> {
    /// The former ancestors whose lists still apply, and the finding about them.
    pub fn ancestors(
        &self,
        rules: &ColumnRules,
        history: &ColumnHistory,
        parents: &[Parent],
    ) -> (Vec<TableName>, Option<Finding>) {
        let name = self.name;
        if rules.lists.iter().any(|list| list.is_for(name)) {
            return (Vec::new(), None);
        }
        let mut ancestors = history.ancestors(self.oid);
        let mut refusal = None;
        for parent in parents.iter().filter(|it| !it.lineage.contains(name)) {
            let shared = parent.columns.iter().filter(|it| self.columns.contains(it)).count();
            let is_alike = self.has_moved && shared * 2 > parent.columns.len();
            if is_alike || ancestors.contains(&parent.lineage[0]) {
                let is_numbered = history.has_columns(self.oid);
                refusal = refusal.or(self.renamed(rules, parent).filter(|_| !is_numbered));
                let new = parent.lineage.iter().filter(|it| !ancestors.contains(it)).cloned();
                ancestors.extend(new.collect::<Vec<_>>());
            }
        }
        let own = rules.filter(std::slice::from_ref(name));
        let kept = rules.filter(&ancestors);
        let hidden: Vec<_> =
            self.columns.iter().filter(|it| own.sends(it) && !kept.sends(it)).collect();
        let note = ancestors.first().filter(|_| !hidden.is_empty()).map(|parent| {
            let found = format!(
                "{name} appears to have been detached from {parent}, so {hidden:?} stay excluded"
            );
            let fix = Fix::from("nothing").or("give the table its own column list");
            Finding { level: Level::Info, ..names::refusal(found, "", fix) }
        });
        (ancestors, refusal.or(note))
    }

    /// Refuses a table that lacks an excluded column of the parent, and has another instead.
    fn renamed(&self, rules: &ColumnRules, parent: &Parent) -> Option<Finding> {
        let filter = rules.filter(&parent.lineage);
        let is_lacking = |it: &&String| !filter.sends(it) && !self.columns.contains(it);
        let excluded = parent.columns.iter().find(is_lacking)?;
        let is_new = |it: &&String| filter.sends(it) && !parent.columns.contains(it);
        let now = (self.columns.iter().find(is_new)?.as_str(), self.name);
        Some(history::renamed((excluded, &parent.lineage[0]), "may now be", now))
    }
}
