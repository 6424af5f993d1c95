//! Asks whether a column that names streams or topics has an integer type, so that the source
//! would refuse its names as numeric.

use std::rc::Rc;

use super::database::{Database, answer};
use crate::config::RoutedPlan;
use crate::config::rules::{DestinationTemplate, NameTemplate, TemplatePiece};
use crate::ingest::pg_io::PgCommand;
use crate::ingest::postgres::finding::{Finding, Level};
use crate::net::pg::link::PgLink;
use crate::net::resolve::Resolver;
use crate::pg_wire::query::quote_literal;
use crate::status::numeric_names::{DANGER, EXPECTED, prefix_advice};
use crate::status::reason::NUMERIC_NAME;

/// Adds to the findings of a database that has answered. A failure is left to the other checks.
pub(super) async fn ask(source: &RoutedPlan, database: &mut Database, resolver: Rc<Resolver>) {
    let destinations = source.delivery.rules.open_destinations();
    let names = destinations.flat_map(|(_, it)| [&it.stream, &it.topic]);
    let columns = Vec::from_iter(names.filter_map(only_column));
    let (Some(login), Database::Judged(findings)) = (source.postgres(), database) else { return };
    if columns.is_empty() || source.delivery.routing.admission.accepts_numeric_names {
        return;
    }
    let Ok(mut link) = PgLink::open(login.clone(), false, resolver).await else { return };
    let results = answer(&mut link, PgCommand::Query(integer_columns_sql(&columns))).await;
    link.close().await;
    if let Ok(Ok(results)) = results {
        findings.extend(refusal(source, results.iter().flat_map(|it| &it.rows)));
    }
}

/// The column that is the whole name, if one is.
fn only_column(name: &NameTemplate) -> Option<&str> {
    let TemplatePiece::Value(value) = name.as_single_piece()? else { return None };
    value.name.column()
}

/// Lists the schema, table, name and type of each of these columns that has an integer type, or a
/// domain over one.
fn integer_columns_sql(columns: &[&str]) -> String {
    let names = Vec::from_iter(columns.iter().map(|name| quote_literal(name))).join(", ");
    format!(
        "SELECT n.nspname, c.relname, a.attname, pg_catalog.format_type(a.atttypid, a.atttypmod) \
         FROM pg_catalog.pg_attribute a \
         JOIN pg_catalog.pg_class c ON c.oid = a.attrelid \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         JOIN pg_catalog.pg_type t ON t.oid = a.atttypid \
         WHERE a.attname = ANY (ARRAY[{names}]::pg_catalog.name[]) \
         AND c.relkind IN ('r', 'p', 'v', 'm', 'f') \
         AND n.nspname NOT IN ('pg_catalog', 'information_schema') \
         AND t.typoutput::pg_catalog.text IN ('int2out', 'int4out', 'int8out', 'oidout') \
         ORDER BY 1, 2, 3"
    )
}

/// The finding about those `rows` of the query whose columns name destinations.
fn refusal<'r>(
    source: &RoutedPlan,
    rows: impl Iterator<Item = &'r Vec<Option<String>>>,
) -> Option<Finding> {
    let plan = &source.delivery;
    let tables = source.rows()?.tables;
    let mut numeric = Vec::new();
    let mut first = None;
    for row in rows {
        let [Some(schema), Some(table), Some(name), Some(kind)] = row.as_slice() else {
            continue;
        };
        let names_it = |it: &DestinationTemplate| {
            [&it.stream, &it.topic].into_iter().any(|part| only_column(part) == Some(name))
        };
        let destinations = plan.rules.destinations_of_table(schema, table);
        if tables.includes(schema, table) && destinations.iter().any(names_it) {
            numeric.push(name.as_str());
            first.get_or_insert_with(|| format!("column {name:?} of {schema}.{table} is {kind}"));
        }
    }
    let found = format!("{}, and names destinations: {DANGER}", first?);
    let is_numeric =
        |name: &NameTemplate| only_column(name).is_some_and(|it| numeric.contains(&it));
    let fix = prefix_advice(plan, |it| [is_numeric(&it.stream), is_numeric(&it.topic)]);
    Some(Finding::new(Level::Refusal, NUMERIC_NAME.code, found, EXPECTED, fix))
}
