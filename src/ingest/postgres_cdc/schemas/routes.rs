//! Warns when a table that is captured as a member of a schema lacks a routing column. Such tables
//! can be created or replaced at any time, so the capture does not stop. It routes the rows as if
//! the column were NULL.

use crate::config::{CapturePlan, TableName, Tables};
use crate::fanout::producer::Producer;
use crate::ingest::postgres::relation::Relation;

/// Such a table may be replaced by another of the same name, so a routing column that it lacks is
/// a warning and not a stop.
pub(crate) struct SchemaRoutes {
    tables: Tables,
    /// `stream_column` and `topic_column`, which a table in `fixed` does not need.
    columns: Vec<String>,
    fixed: Vec<TableName>,
    key_column: Option<String>,
}

impl SchemaRoutes {
    pub fn new(plan: &CapturePlan) -> SchemaRoutes {
        let routing = &plan.routing;
        SchemaRoutes {
            tables: plan.tables.clone(),
            columns: routing.stream_column.iter().chain(&routing.topic_column).cloned().collect(),
            fixed: routing.by_table.iter().map(|(table, _)| table.clone()).collect(),
            key_column: routing.partition_key_column.clone(),
        }
    }

    /// Called before the route of a relation is bound.
    pub fn prepare(&self, producer: &mut Producer, relation: &Relation) {
        let (schema, name) = relation.configured();
        if !self.tables.by_pattern(schema, name) {
            return;
        }
        producer.forget_routing_columns(schema);
        if self.fixed.iter().any(|table| table.is(schema, name)) {
            return;
        }
        for column in self.columns.iter().chain(&self.key_column) {
            if relation.columns.iter().all(|it| it.name != *column) {
                producer.tell(format!(
                    "routing_column: {} has no column {column:?}, so its rows are routed as if \
                     that were NULL; add the column, or an entry in routing.by_table",
                    relation.table
                ));
            }
        }
    }
}
