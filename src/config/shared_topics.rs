//! Refuses two captures that can send tables of the same name to the same topic, as the shards of
//! one database do. A TRUNCATE names only its table, so it removes the rows of both at a consumer.

use super::reader::{Section, words};
use super::rules::DestinationTemplate;
use super::selection::NamePattern;
use super::sources::LocatedRouted;
use super::{AcceptedRisks, DeliveryPlan, EnvelopePlan, Risk, RoutedPlan, TableName};
use crate::batch::TopicName;

pub(super) fn check(root: &Section<'_>, sources: &[LocatedRouted]) {
    let plans = || sources.iter().map(|source| &source.plan);
    let is_accepted = |source: &RoutedPlan| source.delivery.accepted_risks.has(Risk::SharedTopic);
    for source in plans().filter(|source| repairs_with_truncate(source) && !is_accepted(source)) {
        let Some(seen) = plans().find_map(|other| harm(source, other)) else { continue };
        let all = root.table_or_empty("sources");
        let section = all.table_or_empty(&source.delivery.key);
        let remedy = "give each capture a stream of its own, or remove TRUNCATE from the \
                      capture_operations of both";
        let advice = AcceptedRisks::advice(Risk::SharedTopic, remedy, &section);
        section.fail_here(words(seen, "one capture for each table name in a topic", advice));
    }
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

fn harm(source: &RoutedPlan, other: &RoutedPlan) -> Option<String> {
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
    Some(format!(
        "a repair or a TRUNCATE of {table} would also remove the rows that sources.{} sends to \
         {topic:#}",
        other_plan.key
    ))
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
