//! Reads the settings of a `kind = "postgres_poll"` source, which finds new rows by querying tables
//! repeatedly. They name the tables, the column that orders their rows, and what happens to a row
//! after it is delivered. The keys for the connection, the payload and the routing are the same as
//! for `postgres_cdc`.

pub(crate) mod custom_query;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use self::custom_query::QueryToken;
use super::postgres_cdc::{
    column, is_bare, parse_table, read_connection, read_envelope, read_numeric_as_string,
    read_table_list,
};
use super::{SourcePlan, SourceTable, delivery};
use crate::config::column_rules::ColumnRules;
use crate::config::reader::{Section, words};
use crate::config::routed::Dialect;
use crate::config::routing::{read_routing, template};
use crate::config::{
    AcceptedRisks, DeliveryPlan, EnvelopePlan, NamedColumn, PostgresPlan, RoutedPlan, TableName,
    TableSelection, named_columns,
};

/// Tables of one source. Their positions share one checkpoint.
pub(crate) const MAX_POLLED_TABLES: usize = 100;
const MAX_BATCH_SIZE: u32 = 1_000_000;
const MAX_OFFSET_BYTES: usize = 1024;
const TABLES_EXAMPLE: &str = "write tables = [\"public.orders\"]";

/// Which rows are read, and how they become messages.
#[derive(Clone, Debug)]
pub(crate) struct PollPlan {
    pub postgres: Arc<PostgresPlan>,
    pub tables: Vec<TableName>,
    /// Their spelling in the file, by which Iggy's source names them in payloads and in its state.
    pub written_tables: Vec<String>,
    /// Those that are written without a schema, if the role's `search_path` is to find them.
    pub searched_tables: Vec<TableName>,
    pub tracking_column: String,
    /// Breaks ties of the tracking column. `None`: the table's primary key does.
    pub primary_key_column: Option<String>,
    /// The wait after all rows of a table are read.
    pub poll_interval: Duration,
    /// How late a row may be. `None`: a default applies where the server gives no proof.
    pub look_back: Option<Duration>,
    /// Rows of one page.
    pub batch_size: u32,
    /// Rows up to and including this tracking value are not read.
    pub initial_offset: Option<String>,
    pub custom_query: Option<Vec<QueryToken>>,
    pub delete_after_read: bool,
    /// Only rows in which this column is not true are read. It is set unless they are deleted.
    pub processed_column: Option<String>,
    pub envelope: EnvelopePlan,
    pub has_iggy_envelope: bool,
    pub include_metadata: bool,
    pub snake_case_columns: bool,
    pub numeric_as_string: bool,
    /// The columns that the routing reads.
    pub routing_columns: Vec<String>,
    /// All columns that the routing and the transforms name. It is filled when the plan is whole.
    pub named_columns: Vec<NamedColumn>,
    pub columns: Arc<ColumnRules>,
    /// The wait before a table is tried again after an error.
    pub retry_interval: Duration,
    /// A wait for a transaction that takes this long is `Degraded`.
    pub degraded_after: Duration,
    pub accepted_risks: AcceptedRisks,
}

impl PollPlan {
    /// Delivered rows are deleted or marked.
    pub fn is_destructive(&self) -> bool {
        self.delete_after_read || self.processed_column.is_some()
    }

    /// The custom query limits its own rows, so that more may follow a short page.
    pub fn has_short_pages(&self) -> bool {
        self.custom_query.as_deref().is_some_and(custom_query::may_page)
    }
}

pub(super) fn read(table: &SourceTable<'_>) -> Option<(DeliveryPlan, SourcePlan)> {
    let section = table.section;
    let postgres = read_connection(section);
    let tables = read_tables(section);
    let envelope = read_envelope(section, false);
    let routing = read_routing(section, tables.clone().map(TableSelection::of).as_ref());
    let tracking_column = column(section, "tracking_column");
    let tracking_column = section.or("tracking_column", tracking_column, "id".to_owned());
    let primary_key_column = column(section, "primary_key_column");
    let processed_column = column(section, "processed_column");
    let poll_interval = section.interval_or("poll_interval", Duration::from_secs(1));
    let look_back = section.duration("look_back");
    let batch_size = section.count_or("batch_size", MAX_BATCH_SIZE, 20_000);
    let initial_offset = read_initial_offset(section);
    let delete_after_read = section.boolean_or("delete_after_read", false);
    let is_destructive = delete_after_read || processed_column.is_some();
    let listed = tables.as_deref().unwrap_or_default();
    let custom_query = read_custom_query(section, listed, is_destructive);
    let include_metadata = section.boolean_or("include_metadata", true);
    let snake_case_columns = section.boolean_or("snake_case_columns", false);
    let numeric_as_string = read_numeric_as_string(section);
    let follows_path = section.boolean_or("follow_search_path", false);
    let delivery = delivery::read(table, routing)?;
    let (envelope, dialect) = envelope?;
    let tables = tables?;
    let template = template::read(section, &TableSelection::of(tables.clone()));
    let delivery = DeliveryPlan {
        dialect,
        template,
        has_columns_in_payload: !matches!(envelope, EnvelopePlan::Column { .. }),
        removes_rows: is_destructive,
        ..delivery
    };
    let written = section.texts("tables", TABLES_EXAMPLE)?;
    let searched = tables.iter().zip(&written).filter(|(_, (_, text))| is_bare(&text.value));
    let searched_tables = searched.filter(|_| follows_path).map(|it| it.0.clone()).collect();
    let plan = PollPlan {
        postgres: Arc::new(postgres?.into_pooled()),
        tables,
        written_tables: written.into_iter().map(|(_, text)| text.value).collect(),
        searched_tables,
        tracking_column,
        primary_key_column,
        poll_interval,
        look_back,
        batch_size,
        initial_offset,
        custom_query,
        delete_after_read,
        processed_column,
        envelope,
        has_iggy_envelope: dialect == Dialect::Iggy,
        include_metadata,
        snake_case_columns,
        numeric_as_string,
        routing_columns: delivery.routing_columns().map(str::to_owned).collect(),
        named_columns: Vec::new(),
        columns: delivery.columns.clone(),
        retry_interval: delivery.retry_interval,
        degraded_after: delivery.degraded_after,
        accepted_risks: delivery.accepted_risks.clone(),
    };
    Some((delivery, SourcePlan::PostgresPoll(Arc::new(plan))))
}

/// Completes a polling source's `plan` with the columns that it names.
pub(super) fn list_named_columns(plan: &mut RoutedPlan) {
    let columns = named_columns(plan);
    if let SourcePlan::PostgresPoll(poll) = &mut plan.source {
        Arc::make_mut(poll).named_columns = columns;
    }
}

fn read_tables(section: &Section<'_>) -> Option<Vec<TableName>> {
    let expected = &format!("1 to {MAX_POLLED_TABLES} tables to poll, as \"schema.table\"");
    section.require("tables", expected, TABLES_EXAMPLE)?;
    let tables = read_table_list(section, expected, TABLES_EXAMPLE, parse_table)?;
    if tables.len() > MAX_POLLED_TABLES {
        let seen = format!("{} tables", tables.len());
        section.fail("tables", words(seen, expected, "divide them among several sources"));
        return None;
    }
    Some(tables)
}

fn read_initial_offset(section: &Section<'_>) -> Option<String> {
    const KEY: &str = "initial_offset";
    if section.is_integer(KEY) {
        return section.number(KEY, 0..=u64::MAX).map(|number| number.to_string());
    }
    let text = section.text(KEY)?.value;
    if text.len() > MAX_OFFSET_BYTES || text.contains('\0') {
        let expected = format!("a tracking value of at most {MAX_OFFSET_BYTES} bytes, without NUL");
        section.fail(KEY, words(format!("{} bytes", text.len()), expected, "correct the value"));
        return None;
    }
    Some(text)
}

fn read_custom_query(
    section: &Section<'_>,
    tables: &[TableName],
    is_destructive: bool,
) -> Option<Vec<QueryToken>> {
    let text = section.text("custom_query")?;
    let tokens =
        custom_query::parse(&text.value).map_err(|said| section.fail("custom_query", said)).ok()?;
    // A table would send the rows of another, and delete or mark its own rows with their keys.
    let seen = match tables {
        _ if tokens.contains(&QueryToken::Table) => return Some(tokens),
        [_, _, ..] => format!("a query without $table for {} tables", tables.len()),
        [table] if is_destructive && !custom_query::reads(&text.value, table) => {
            format!("a query that does not read {table}, whose rows would be deleted or marked")
        }
        _ => return Some(tokens),
    };
    let advice = "write FROM $table, or list only the table that the query reads";
    section.fail("custom_query", words(seen, "a query that reads each table", advice));
    None
}
