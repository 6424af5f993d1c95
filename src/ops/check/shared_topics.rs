//! Warns if two captures can send tables of the same name to the same topic, as the shards of one
//! database do. A TRUNCATE names only its table, so it removes the rows of both at a consumer.

use crate::batch::TopicName;
use crate::config::rules::DestinationTemplate;
use crate::config::selection::NamePattern;
use crate::config::{DeliveryPlan, EnvelopePlan, RoutedPlan, TableName};
use crate::ops::finding::{Class, Finding};

pub(super) fn warnings(sources: &[RoutedPlan]) -> Vec<Finding> {
    let first_warning = |source| sources.iter().find_map(|other| warning(source, other));
    sources
        .iter()
        .filter(|source| repairs_with_truncate(source))
        .filter_map(first_warning)
        .collect()
}

fn repairs_with_truncate(source: &RoutedPlan) -> bool {
    let Some(capture) = source.capture() else {
        return false;
    };
    capture.has_initial_snapshot
        && source.delivery.changes.has_row_headers
        && capture.operations.truncate
        && !matches!(capture.envelope, EnvelopePlan::Column { .. })
}

fn warning(source: &RoutedPlan, other: &RoutedPlan) -> Option<Finding> {
    let own_plan = &source.delivery;
    let other_plan = &other.delivery;
    let is_same_cluster =
        own_plan.to.addresses.iter().any(|it| other_plan.to.addresses.contains(it));
    if own_plan.key == other_plan.key || !is_same_cluster {
        return None;
    }
    let (table, topic) = common_tables(source, other).into_iter().find_map(|table| {
        let theirs = topics(other, &table);
        let is_shared = |topic: &TopicName| theirs.iter().any(|it| overlap(topic, it));
        let shared = topics(source, &table).into_iter().find(is_shared)?;
        Some((table, shared))
    })?;
    let subject = format!("sources.{}: shared_topic", own_plan.key);
    let seen = format!(
        "a repair or a TRUNCATE of {table} would also remove the rows that sources.{} sends to \
         {topic:#}",
        other_plan.key
    );
    let expected = "one capture for each table name in a topic";
    let advice = "give each capture a stream of its own, or remove TRUNCATE from the \
                  capture_operations of both";
    Some(Finding::new(Class::Warning, subject, seen, expected, advice))
}

/// The tables and patterns that both captures select. Each schema is tried with each name, because
/// `sales.*` and `*.orders` have `sales.orders` in common.
fn common_tables(source: &RoutedPlan, other: &RoutedPlan) -> Vec<TableName> {
    let Some((own, theirs)) = source.capture().zip(other.capture()) else { return Vec::new() };
    let mut tables = vec![TableName::of_schema("*")];
    for capture in [own, theirs] {
        tables.extend(capture.tables.entries().unwrap_or_default().iter().cloned());
        tables.extend(capture.routing.by_table.iter().map(|(table, _)| table.clone()));
    }
    let patterns = Vec::from_iter(tables.iter().filter(|it| it.schema.contains('*')).cloned());
    for schema in own.tables.schemas().chain(theirs.tables.schemas()) {
        let in_schema =
            |it: &TableName| TableName { schema: schema.to_owned(), name: it.name.clone() };
        tables.extend(patterns.iter().map(in_schema));
    }
    tables.retain(|table| {
        [own, theirs].iter().all(|it| it.tables.includes(&table.schema, &table.name))
    });
    tables
}

/// The topics that can get rows of `table`. A `*` stands for a name that the rows choose.
fn topics(source: &RoutedPlan, table: &TableName) -> Vec<TopicName> {
    let DeliveryPlan { rules, routing, .. } = &*source.delivery;
    let TableName { schema, name } = table;
    let default = routing.default.clone().filter(|_| rules.may_miss_table(schema, name));
    let of_rules = rules.destinations_of_table(schema, name);
    of_rules.iter().map(DestinationTemplate::pattern).chain(default).collect()
}

fn overlap(one: &TopicName, other: &TopicName) -> bool {
    let meet = |one: &str, other: &str| NamePattern::new(one).overlaps(&NamePattern::new(other));
    meet(&one.stream, &other.stream) && meet(&one.topic, &other.topic)
}
