//! Checks the tables in which an UPDATE of a routing column can move a row to another stream, topic
//! or partition. To send a delete to the row's old destination, the capture needs the old values of
//! those columns, so they must be part of the replica identity.

use std::sync::Arc;

use super::facts::{ColumnFact, Table};
use super::validate::{Identities, few};
use crate::config::rules::RuleSet;
use crate::config::{
    Decoder, NamedColumn, OnRowMoved, RoutedPlan, RoutingPlan, TableName, Transform, named_columns,
};
use crate::fanout::transform::hides_column;
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;

/// The settings that decide whether rows move, and what their old place is told.
#[derive(Clone, Debug)]
pub struct RowMoves {
    policy: OnRowMoved,
    /// `stream_column` and `topic_column`, which `by_table` overrides.
    name_columns: Vec<String>,
    key_column: Option<String>,
    rules: Arc<RuleSet>,
    /// The columns that routing reads in the payload or the headers, as those name them.
    route_columns: Vec<String>,
    routes_deletes_by_old_row: bool,
    pub(super) has_row_headers: bool,
    transforms: Vec<Transform>,
    /// The columns that routing reads and that transforms hide.
    pub(super) named_columns: Vec<NamedColumn>,
}

impl RowMoves {
    pub(crate) fn of(source: &RoutedPlan) -> RowMoves {
        let plan = &source.delivery;
        let RoutingPlan { stream_column, topic_column, partition_key_column, .. } = &plan.routing;
        RowMoves {
            policy: plan.on_row_moved,
            name_columns: stream_column.iter().chain(topic_column).cloned().collect(),
            key_column: partition_key_column.clone(),
            rules: plan.rules.clone(),
            route_columns: plan.changes.route_columns.clone(),
            routes_deletes_by_old_row: plan.routes_deletes_by_old_row(),
            has_row_headers: plan.changes.has_row_headers,
            transforms: plan.transforms.clone(),
            named_columns: named_columns(source),
        }
    }

    pub(crate) fn rules(&self) -> &RuleSet {
        &self.rules
    }

    pub(crate) fn deletes_old(&self) -> bool {
        self.policy == OnRowMoved::DeleteOld
    }

    pub(crate) fn names_columns(&self) -> bool {
        !self.named_columns.is_empty()
    }

    pub(super) fn validate(&self, catalog: Identities<'_>) -> Vec<Finding> {
        let mut findings = self.validate_updates(catalog);
        if catalog.options.operations.delete {
            let tables = catalog.columns.chunk_by(|one, other| one.table == other.table);
            findings.extend(tables.filter_map(|it| self.validate_deletes(catalog, it)).take(10));
        }
        findings
    }

    /// Reports why a DELETE in the table with these `columns` would not name its row.
    fn validate_deletes(&self, catalog: Identities<'_>, columns: &[ColumnFact]) -> Option<Finding> {
        let table = &columns[0].table;
        let mut unsent = columns.iter().filter(|column| !column.key && !column.full);
        let payload = catalog.options.payload_column.as_ref().filter(|_| catalog.options.check);
        if unsent.any(|column| payload == Some(&column.name)) {
            let found = format!("a DELETE of {table} lacks payload_column, and sends no message");
            let fix = "if consumers need it, use an envelope in place of payload_column";
            return Some(Finding::new(Level::Info, "delete_without_key", found, "", fix));
        }
        let has_key = columns.iter().any(|column| !column.key || !column.full);
        let is_hidden = |it: &&ColumnFact| it.key && hides_column(&self.transforms, &it.name);
        let name = &columns.iter().find(is_hidden).filter(|_| has_key)?.name;
        let found =
            format!("a transform hides {name:?}, so a DELETE of {table} does not name its row");
        let fix = "keep the key column, if consumers need the key";
        Some(Finding::new(Level::Warning, "delete_without_key", found, "a key that is sent", fix))
    }

    /// Names are compared without case and underscores, because a payload may use snake case.
    fn is_read_by_route(&self, column: &ColumnFact) -> bool {
        let letters = |name: &str| name.replace('_', "").to_lowercase();
        self.route_columns.iter().any(|name| letters(name) == letters(&column.name))
    }

    fn validate_updates(&self, catalog: Identities<'_>) -> Vec<Finding> {
        let options = catalog.options;
        if !(self.deletes_old() && options.operations.update && options.operations.delete) {
            return Vec::new();
        }
        let mut findings = Vec::new();
        for columns in catalog.columns.chunk_by(|one, other| one.table == other.table) {
            let table = &columns[0].table;
            let published = catalog.published.iter().find(|it| it.table == *table);
            let unlisted = published.map_or(&[][..], |it| &it.unlisted);
            let is_sent = |column: &&ColumnFact| {
                !unlisted.contains(&column.name)
                    && (!column.generated || options.decoder != Decoder::PgOutput)
            };
            let sent = || columns.iter().filter(is_sent);
            if !sent().any(|column| self.routes_by(column, catalog)) {
                continue;
            }
            let is_payload = |it: &ColumnFact| options.payload_column.as_ref() == Some(&it.name);
            let needed = sent().filter(|it| self.routes_by(it, catalog) || is_payload(it));
            let lacking = needed.filter(|column| !column.key);
            let lacking: Vec<String> = lacking.map(|column| column.name.clone()).collect();
            if !lacking.is_empty() {
                let level = catalog.refusal_level(table);
                findings
                    .extend(refusal(catalog, table, &lacking).map(|it| Finding { level, ..it }));
            }
        }
        findings
    }

    fn routes_by(&self, column: &ColumnFact, catalog: Identities<'_>) -> bool {
        let options = catalog.options;
        self.name_columns.contains(&column.name) && !options.routed.fixed.contains(&column.table)
            || self.key_column.as_ref() == Some(&column.name)
            || catalog.is_read_by_rule(&column.table, &column.name)
            || self.is_read_by_route(column) && self.routes_deletes_by_old_row
            || options.row_keys && column.key
    }
}

/// Refuses a table whose old rows are `lacking` these columns, unless it and all its partitions
/// have REPLICA IDENTITY FULL.
fn refusal(catalog: Identities<'_>, root: &TableName, lacking: &[String]) -> Option<Finding> {
    let is_partial =
        |it: &&Table| it.root == *root && it.identity != 'f' && (it.is_root || it.kind != 'p');
    let partial = catalog.tables.iter().filter(is_partial);
    let partial: Vec<String> = partial.map(|it| it.table.to_string()).collect();
    if partial.is_empty() {
        return None;
    }
    let setting = "set `on_row_moved = \"update_only\"` in [sources.<source>.routing]";
    let fix = catalog.old_values(root, lacking).or(Fix::setting(setting));
    let lacking: Vec<String> = lacking.iter().map(|name| format!("{name:?}")).collect();
    Some(Finding::refusal(
        "row_move_identity",
        format!(
            "on_row_moved = \"delete_old\" needs the old value of {}, which the replica identity \
             of {} lacks, so a row that moves would stay in its old topic or partition",
            few(&lacking),
            few(&partial)
        ),
        "a replica identity with the routing columns, and with payload_column if that is set",
        fix,
    ))
}
