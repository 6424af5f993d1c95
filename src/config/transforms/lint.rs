//! Warns of transforms that name a field which the payload cannot have.

use super::Transform;
use super::fields::TextPattern;
use crate::config::reader::{Section, list, short, words};
use crate::config::{Dialect, EnvelopePlan, RoutedPlan};

/// The keys of the `record` envelope. The first three need `include_metadata`.
const RECORD_KEYS: [&str; 6] =
    ["table_name", "operation_type", "timestamp", "data", "old_data", "unchanged"];

const DEBEZIUM_KEYS: [&str; 8] =
    ["before", "after", "source", "transaction", "op", "ts_ms", "ts_us", "ts_ns"];

/// Every warning about the transforms of the source `section`.
pub(in crate::config) fn warn(section: &Section<'_>, plan: &RoutedPlan) {
    let Some(tables) = section.peek_table("transforms") else { return };
    let record = plan.rows().filter(|rows| matches!(rows.envelope, EnvelopePlan::Record));
    // The payload of a logical message has keys of its own.
    let has_messages = plan.capture_options().is_some_and(|it| !it.message_prefixes.is_empty());
    let is_debezium = plan.delivery.dialect == Dialect::Debezium;
    // The top-level keys that the next transform sees, while they are known.
    let mut keys = record.filter(|_| !has_messages).map(|rows| match rows.dialect {
        Dialect::Debezium => DEBEZIUM_KEYS.to_vec(),
        Dialect::Own if !rows.include_metadata => RECORD_KEYS[3..].to_vec(),
        Dialect::Own | Dialect::Iggy => RECORD_KEYS.to_vec(),
    });
    for transform in &plan.delivery.transforms {
        let Some(table) = tables.peek_table(transform.name()) else { continue };
        if let Transform::Route(route) = transform
            && (route.path[0] == "$" || route.path.iter().any(|key| key.contains('[')))
        {
            let seen = "\"$\" and \"[\" are taken as parts of keys, not as JSONPath";
            let advice = "write a path such as \"event.type\"; it cannot enter an array";
            table.warn("topic_field", words(seen, "object keys joined by dots", advice));
            continue;
        }
        let Some(known) = &mut keys else { continue };
        let (key, names) = named_fields(transform);
        if let Some(name) = names.iter().find(|name| !known.contains(name)) {
            let seen = format!("the record envelope has no key {:?}", short(name));
            let advice = match transform {
                _ if is_debezium => "the columns are under after and before",
                Transform::Route(_) => "the columns are under data: write \"data.<column>\"",
                _ => "the columns are under data: set envelope = \"flat\", or unwrap data first",
            };
            table.warn(key, words(seen, format!("one of {}", list(known)), advice));
        }
        match transform {
            Transform::AddFields(fields) | Transform::UpdateFields(fields) => {
                known.extend(fields.iter().map(|field| field.key.as_str()));
            }
            Transform::UnwrapEnvelope(_) => keys = None,
            _ => {}
        }
    }
}

/// The top-level fields that a transform expects to find, and the key that names them.
fn named_fields(transform: &Transform) -> (&'static str, Vec<&str>) {
    match transform {
        Transform::Route(route) => ("topic_field", vec![route.path[0].as_str()]),
        Transform::AddFields(_) => ("fields", Vec::new()),
        Transform::UpdateFields(fields) => ("fields", fields.iter().map(|it| &*it.key).collect()),
        Transform::DeleteFields(names) => ("fields", names.iter().map(String::as_str).collect()),
        Transform::UnwrapEnvelope(field) => ("field", vec![field.as_str()]),
        Transform::FilterFields(filter) => {
            let exact = filter.patterns.iter().filter_map(|pattern| match &pattern.key {
                Some(TextPattern::Exact(name)) => Some(name),
                _ => None,
            });
            let key = if filter.keep_fields.is_empty() { "patterns" } else { "keep_fields" };
            (key, filter.keep_fields.iter().chain(exact).map(String::as_str).collect())
        }
    }
}
