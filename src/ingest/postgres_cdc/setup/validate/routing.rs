//! Checks that the columns which routing reads exist, and that every captured change carries them.
//!
//! A DELETE has only the columns of the replica identity. An UPDATE lacks an unchanged value that
//! is stored out of line, unless the old row has it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::super::RowMoves;
use super::super::facts::ColumnFact;
use super::identity::capture_only;
use super::{Identities, few};
use crate::config::{ColumnReader, Decoder, NamedColumn, Operations, Risk, TableName};
use crate::ingest::postgres::columns::named::{absent, is_column};
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres::fix::Fix;

/// The most findings about single tables.
const MAX_TABLES_ADVISED: usize = 10;

/// Reports a column that the configuration names and no table has. A rule that no table can reach
/// does not count, because it may be meant for a later table.
pub fn absent_column(catalog: Identities<'_>) -> Option<Finding> {
    let Identities { columns, options, .. } = catalog;
    let routing = options.moves.as_ref().filter(|_| !columns.is_empty())?;
    let mut named: BTreeMap<(&str, bool), &NamedColumn> = BTreeMap::new();
    for table in columns.chunk_by(|one, other| one.table == other.table) {
        let table = &table[0].table;
        named.extend(read_by_routing(routing, table, options.routed.fixed.contains(table), None));
    }
    // The stream stops at the first row that has lost such a column, after the earlier rows.
    named.retain(|(name, _), _| !options.former_routing_columns.iter().any(|it| it == name));
    let names = BTreeSet::from_iter(columns.iter().map(|it| it.name.as_str()));
    absent(named.into_values().chain(hidden_columns(routing)), &names, "captured")
}

fn hidden_columns(routing: &RowMoves) -> impl Iterator<Item = &NamedColumn> {
    routing.named_columns.iter().filter(|it| matches!(it.reader, ColumnReader::Hiding(_)))
}

/// The columns that the configuration names, and that no table has had so far. Set-up cannot check
/// those that only the later tables of a schema need, so the stream does.
pub(crate) struct UnseenColumns(RowMoves);

impl UnseenColumns {
    pub fn new(routing: RowMoves) -> UnseenColumns {
        UnseenColumns(routing)
    }

    /// Notes that a table has columns with these names.
    pub fn see<'n>(&mut self, names: impl Iterator<Item = &'n str>) {
        for name in names {
            self.0.named_columns.retain(|it| !is_column(it, name));
        }
    }

    /// Reports one that the rows of `table` need. `is_fixed` says that `by_table` names the table.
    pub fn needed_by(&self, table: &TableName, is_fixed: bool) -> Option<Finding> {
        let read = read_by_routing(&self.0, table, is_fixed, None).into_values();
        absent(read.chain(hidden_columns(&self.0)), &BTreeSet::new(), "captured")
    }
}

/// Reports the tables whose changes can lack a column that routing reads.
pub fn unsent_columns(catalog: Identities<'_>) -> Vec<Finding> {
    let Identities { columns, options, .. } = catalog;
    let Some(routing) = options.moves.as_ref().filter(|it| it.names_columns()) else {
        return Vec::new();
    };
    let finding = |columns: &[ColumnFact]| {
        let table = RoutedTable { catalog, routing, name: &columns[0].table, columns };
        let finding = table.unpublished_column().or_else(|| table.narrow_identity())?;
        Some(Finding { level: catalog.refusal_level(table.name), ..finding })
    };
    let mut tables = Vec::from_iter(columns.chunk_by(|one, other| one.table == other.table));
    // The limit must not cut off a refusal behind the warnings about other tables.
    tables.sort_by_cached_key(|columns| Reverse(catalog.refusal_level(&columns[0].table)));
    tables.into_iter().filter_map(finding).take(MAX_TABLES_ADVISED).collect()
}

/// The columns that routing can read in a change of `table` with this operation, or with any. The
/// keys leave each spelling only once.
fn read_by_routing<'r>(
    routing: &'r RowMoves,
    table: &TableName,
    is_fixed: bool,
    operation: Option<&str>,
) -> BTreeMap<(&'r str, bool), &'r NamedColumn> {
    let TableName { schema, name } = table;
    let written = routing.rules().written();
    let reachable = routing.rules().for_change(0..written.len(), schema, name, operation);
    let may_pass_rules = reachable
        .last()
        .is_none_or(|last| written[*last].matches_change(schema, name, operation) != Some(true));
    let uses_source_key = |index: &usize| {
        written[*index].destination.is_some() && written[*index].partition_key.is_none()
    };
    let is_read = |column: &&NamedColumn| match column.reader {
        ColumnReader::Rule(index) => reachable.binary_search(&index).is_ok(),
        ColumnReader::Destination => may_pass_rules && !is_fixed,
        ColumnReader::PartitionKey => may_pass_rules || reachable.iter().any(uses_source_key),
        ColumnReader::Hiding(_) => false,
    };
    let read = routing.named_columns.iter().filter(is_read);
    read.map(|it| ((it.name.as_str(), it.is_snake_case), it)).collect()
}

/// One captured table, with the settings that route its rows.
struct RoutedTable<'a> {
    catalog: Identities<'a>,
    routing: &'a RowMoves,
    name: &'a TableName,
    columns: &'a [ColumnFact],
}

impl<'a> RoutedTable<'a> {
    /// The columns that routing can read in a change with this operation, or with any.
    fn read_in(&self, operation: Option<&str>) -> Vec<&'a ColumnFact> {
        let is_fixed = self.catalog.options.routed.fixed.contains(self.name);
        let read = read_by_routing(self.routing, self.name, is_fixed, operation);
        let is_read = |column: &&ColumnFact| read.values().any(|it| is_column(it, &column.name));
        self.columns.iter().filter(is_read).collect()
    }

    /// Refuses a routing column that no change has.
    fn unpublished_column(&self) -> Option<Finding> {
        if self.catalog.options.decoder != Decoder::PgOutput {
            return None;
        }
        let table = self.name;
        let published = self.catalog.published.iter().find(|it| it.table == *table);
        let is_unsent = |column: &&ColumnFact| match column.generated {
            true => !published.is_some_and(|it| it.sent_generated.contains(&column.name)),
            false => published.is_some_and(|it| it.unlisted.contains(&column.name)),
        };
        let ColumnFact { name, generated, .. } = self.read_in(None).into_iter().find(is_unsent)?;
        let (found, fix) = match *generated {
            true => (
                format!("rows are routed by {table}.{name}, which is generated"),
                Fix::from("fill it by a trigger")
                    .or("from Postgres 18 on, publish_generated_columns = stored"),
            ),
            false => (
                format!(
                    "rows are routed by column {name:?}, which is not in the publication's column \
                     list of {table}"
                ),
                Fix::sql("in one transaction, remove the table and publish it with that column"),
            ),
        };
        let wanted = "a replicated column: otherwise every row would be routed as if it were NULL";
        Some(Finding::refusal("routing_column", found, wanted, fix))
    }

    /// Refuses a replica identity with which a DELETE or an UPDATE can lack a routing column.
    fn narrow_identity(&self) -> Option<Finding> {
        let Identities { options, publications, .. } = self.catalog;
        if options.accepted_risks.has(Risk::RoutingIdentity) {
            return None;
        }
        let captured = options.operations;
        let is_published = |operation: usize| {
            publications.is_empty() || publications.iter().any(|it| it.operations[operation])
        };
        // A DELETE without the `payload_column` has no message to route.
        let has_payload = |name: &String| self.columns.iter().any(|it| it.key && it.name == *name);
        let routes_deletes = options.payload_column.as_ref().is_none_or(has_payload);
        let mut in_delete = self.read_in(Some("DELETE"));
        in_delete.retain(|it| captured.delete && is_published(2) && routes_deletes && !it.key);
        let mut in_update = self.read_in(Some("UPDATE"));
        in_update.retain(|it| captured.update && is_published(1) && it.long && !it.key);
        let is_lacking = |it: &&ColumnFact| in_delete.contains(it) || in_update.contains(it);
        let lacking = self.columns.iter().filter(is_lacking).map(|it| it.name.clone());
        let lacking = Vec::from_iter(lacking);
        if lacking.is_empty() || self.has_full_identity() {
            return None;
        }
        let (changes, skipped) = match (in_delete.is_empty(), in_update.is_empty()) {
            (false, true) => ("a DELETE", "DELETE"),
            (true, _) => ("an UPDATE that leaves a long value unchanged", "UPDATE"),
            (false, false) => {
                ("a DELETE, or an UPDATE that leaves a long value unchanged,", "UPDATE and DELETE")
            }
        };
        let quoted = Vec::from_iter(lacking.iter().map(|name| format!("{name:?}")));
        let found = format!(
            "rows are routed by column {}, which is not in the replica identity of {}, so \
             {changes} lacks it and cannot follow its row (with the risk accepted, such a \
             change is held or becomes a dead letter)",
            few(&quoted),
            self.name
        );
        let kept = Operations {
            update: captured.update && in_update.is_empty(),
            delete: captured.delete && in_delete.is_empty(),
            ..captured
        };
        let skip = match kept.insert || kept.update || kept.delete {
            true => Fix::setting(format!("{}, which skips every {skipped}", capture_only(kept))),
            false => Fix::default(),
        };
        // The rows of an outbox are events, whose later changes few consumers need.
        let fix = match options.payload_column {
            Some(_) => skip.or(self.catalog.widen(self.name, &lacking)),
            None => self.catalog.old_values(self.name, &lacking).or(skip),
        };
        let wanted = "a replica identity with every routing column";
        Some(options.risk(Risk::RoutingIdentity, found, wanted, fix))
    }

    /// Whether the table and all its partitions have REPLICA IDENTITY FULL.
    fn has_full_identity(&self) -> bool {
        self.columns[0].full && self.catalog.holders(self.name).all(|it| it.identity == 'f')
    }
}
