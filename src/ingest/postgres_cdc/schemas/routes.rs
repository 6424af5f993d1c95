//! Warns when a table that is captured as a member of a schema lacks a routing column. Such tables
//! can be created or replaced at any time, so the capture does not stop. It routes the rows as if
//! the column were NULL. A name that no table has had may be misspelled, so its rows wait.

use std::sync::Arc;

use crate::config::rules::RuleSet;
use crate::config::{CaptureSettings, TableName, TableSelection};
use crate::fanout::producer::Producer;
use crate::fanout::route::{BoundRoute, RouteError};
use crate::ingest::postgres::errors::refused;
use crate::ingest::postgres::relation::Relation;
use crate::ingest::postgres_cdc::setup::UnseenColumns;
use crate::ingest::source::SourceError;

/// Such a table may be replaced by another of the same name, so a routing column that it lacks is
/// a warning and not a stop.
pub(crate) struct SchemaRoutes {
    tables: TableSelection,
    /// `stream_column` and `topic_column`, which a table in `fixed` does not need.
    columns: Vec<String>,
    fixed: Vec<TableName>,
    key_column: Option<String>,
    rules: Arc<RuleSet>,
    pub unseen_columns: Option<UnseenColumns>,
}

impl SchemaRoutes {
    pub fn new(plan: &CaptureSettings) -> SchemaRoutes {
        let routing = &plan.routing;
        SchemaRoutes {
            tables: plan.tables.clone(),
            columns: routing.stream_column.iter().chain(&routing.topic_column).cloned().collect(),
            fixed: routing.by_table.iter().map(|(table, _)| table.clone()).collect(),
            key_column: routing.partition_key_column.clone(),
            rules: Arc::default(),
            unseen_columns: None,
        }
    }

    pub fn use_rules(&mut self, rules: Arc<RuleSet>) {
        self.rules = rules;
    }

    /// Computes a route that reaches all rows of a table, whose columns are unknown. In the schema
    /// of a pattern, any table may have had the routing columns, because they are not remembered.
    pub fn bind_without_columns(
        &self,
        producer: &mut Producer,
        schema: &str,
        name: &str,
    ) -> Result<BoundRoute, RouteError> {
        let known = producer.routed().find(|(table, _)| table.0 == schema && table.1 == name);
        let mut names = known.map(|(_, columns)| columns).unwrap_or_default();
        let may_be_forgotten = self.tables.has_schema(schema);
        if may_be_forgotten {
            names.extend_from_slice(&self.columns);
        }
        let columns: Vec<_> = names.iter().map(|it| (it.as_str(), false)).collect();
        let route = producer.bind(schema, name, &columns);
        if may_be_forgotten {
            producer.forget_routing_columns(schema);
        }
        route
    }

    /// Called before the route of a relation is bound. The error makes the capture set up again,
    /// which waits unless another table has the column.
    pub fn prepare(
        &mut self,
        producer: &mut Producer,
        relation: &Relation,
    ) -> Result<(), SourceError> {
        if let Some(unseen) = &mut self.unseen_columns {
            unseen.see(relation.columns.iter().map(|it| it.name.as_str()));
        }
        let (schema, name) = relation.configured();
        if !self.tables.by_pattern(schema, name) {
            return Ok(());
        }
        producer.forget_routing_columns(schema);
        let is_fixed = self.fixed.iter().any(|table| table.is(schema, name));
        let table = TableName { schema: schema.into(), name: name.into() };
        let unseen = self.unseen_columns.as_ref();
        if let Some(finding) = unseen.and_then(|it| it.needed_by(&table, is_fixed)) {
            return Err(refused(finding));
        }
        let of_keys = self.columns.iter().chain(&self.key_column).filter(|_| !is_fixed);
        for column in of_keys.map(String::as_str).chain(self.rules.written_columns_of(schema, name))
        {
            if relation.columns.iter().all(|it| it.name != column) {
                producer.tell(format!(
                    "routing_column: {} has no column {column:?}, so its rows are routed as if \
                     that were NULL; add the column, or give the table a destination of its own",
                    relation.table
                ));
            }
        }
        Ok(())
    }
}
