//! Warns about transforms that are valid but probably do not do what the user wants. Examples are a
//! transform that names a field which no message can have, and one that removes a field from a row
//! but leaves it in the row's old values.

use super::fields::{Edit, FieldTransform, TextPattern};
use super::route::Selector;
use super::{Transform, path};
use crate::config::reader::{Section, list, short, words};
use crate::config::{Dialect, EnvelopePlan, FileFormat, RoutedPlan, SourcePlan};

/// The keys of the `record` envelope. The first three need `include_metadata`.
const RECORD_KEYS: [&str; 6] =
    ["table_name", "operation_type", "timestamp", "data", "old_data", "unchanged"];

const DEBEZIUM_KEYS: [&str; 8] =
    ["before", "after", "source", "transaction", "op", "ts_ms", "ts_us", "ts_ns"];

/// Every warning about the transforms of the source `section`.
pub(in crate::config) fn warn(section: &Section<'_>, plan: &RoutedPlan) {
    let Some(tables) = section.peek_table("transforms") else { return };
    let has_messages = plan.capture().is_some_and(|it| !it.message_prefixes.is_empty());
    let is_debezium = plan.delivery.dialect == Dialect::Debezium;
    // The top-level keys that the next transform sees, while they are known.
    let mut keys = record_keys(plan);
    // Whether the next transform always sees a JSON object.
    let is_row = plan.rows().is_some_and(|it| !matches!(it.envelope, EnvelopePlan::Column { .. }));
    let mut is_object = is_row && !has_messages;
    let mut previous: Option<&Transform> = None;
    for transform in &plan.delivery.transforms {
        let Some(table) = tables.peek_table(transform.name()) else { continue };
        match transform {
            Transform::Fields(fields) if !is_object => warn_of_passing(&table, fields),
            Transform::Split(path) if path.is_empty() => warn_of_order(&table, previous),
            _ => warn_of_selectors(&table, transform, plan),
        }
        if keys.is_some() && plan.capture().is_some() {
            let images = if is_debezium { ["after", "before"] } else { ["data", "old_data"] };
            warn_of_old_row(&table, transform, images);
        }
        if let Some(known) = &keys
            && let (key, names) = named_fields(&table, transform)
            && let Some(name) = names.iter().find(|name| !known.contains(name))
        {
            let seen = format!("the record envelope has no key {:?}", short(name));
            let advice = match transform {
                _ if is_debezium => "the columns are under after and before",
                Transform::Fields(_) => {
                    "the columns are under data: write the path \"data.<column>\", set \
                     envelope = \"flat\", or unwrap data first"
                }
                _ => "the columns are under data: write \"data.<column>\"",
            };
            table.warn(key, words(seen, format!("one of {}", list(known)), advice));
        }
        match transform {
            Transform::Split(_)
            | Transform::Fields(FieldTransform { edit: Edit::Unwrap(_), .. }) => {
                // The row in an envelope is an object too.
                let is_of_row = matches!(named_fields(&table, transform).1[..], ["data" | "after"]);
                is_object &= keys.take().is_some() && is_of_row && table.has("field");
            }
            Transform::Fields(FieldTransform {
                edit: Edit::Object(edit) | Edit::Objects(edit),
                ..
            }) => {
                let nested = edit.nested.iter().filter(|it| it.edit.assigns()).map(|it| &*it.key);
                let set = edit.assignments.iter().map(|it| &*it.key).chain(nested);
                if let Some(known) = &mut keys {
                    known.extend(set);
                }
            }
            _ => {}
        }
        previous = Some(transform);
    }
}

/// The top-level keys of every payload of the source, if they are those of a record envelope.
pub(in crate::config) fn record_keys(plan: &RoutedPlan) -> Option<Vec<&'static str>> {
    let rows = plan.rows().filter(|rows| matches!(rows.envelope, EnvelopePlan::Record))?;
    // The payload of a logical message has keys of its own.
    let has_messages = plan.capture().is_some_and(|it| !it.message_prefixes.is_empty());
    (!has_messages).then(|| match rows.dialect {
        Dialect::Debezium => DEBEZIUM_KEYS.to_vec(),
        Dialect::Own if !rows.include_metadata => RECORD_KEYS[3..].to_vec(),
        Dialect::Own | Dialect::Iggy => RECORD_KEYS.to_vec(),
    })
}

fn warn_of_passing(table: &Section<'_>, transform: &FieldTransform) {
    if !transform.refuses && matches!(transform.name, "delete_fields" | "filter_fields") {
        let seen = "a payload that is not one JSON object passes with all its fields";
        let expected = "on_unreadable = \"refuse\", unless the fields may reach Iggy";
        let advice = "set it; put [transforms.split] first if the payloads are arrays";
        table.warn("on_unreadable", words(seen, expected, advice));
    }
}

/// The envelope of an update or a delete has the row's earlier values too.
fn warn_of_old_row(table: &Section<'_>, transform: &Transform, [new, old]: [&str; 2]) {
    let Transform::Fields(FieldTransform { edit, .. }) = transform else { return };
    let (Edit::Object(edit) | Edit::Objects(edit)) = edit else { return };
    let [of_new, of_old] = [new, old].map(|key| {
        let nested = edit.nested.iter().find(|it| it.key == key);
        nested.map(|it| it.edit.deleted.clone()).unwrap_or_default()
    });
    if !edit.deleted.iter().any(|it| it == old)
        && let Some(name) = of_new.into_iter().find(|name| !of_old.contains(name))
    {
        let seen = format!("an update or a delete can still have {:?} in {old}", short(&name));
        let advice = format!("add the path \"{old}.{}\"", short(&name));
        table.warn("paths", words(seen, "the column in both rows", advice));
    }
}

/// `table` splits a top-level array, in which the `previous` transform may have sought a field.
fn warn_of_order(table: &Section<'_>, previous: Option<&Transform>) {
    let needs_object = |it: &&Transform| match it {
        Transform::Fields(fields) => matches!(fields.edit, Edit::Object(_)),
        other => other.selectors().into_iter().flatten().any(|it| it.header().is_none()),
    };
    if let Some(name) = previous.filter(needs_object).map(Transform::name) {
        let seen = format!("split follows {name}, which so sees the whole array");
        let advice = format!("move this table above that of {name}");
        table.warn_here(words(seen, "split before the transforms of each element", advice));
    }
}

fn warn_of_selectors(table: &Section<'_>, transform: &Transform, plan: &RoutedPlan) {
    if let [Some(Selector::Field(path)), _] = transform.selectors()
        && table.is_text("topic_field")
        && path::is_query(path)
    {
        let seen = "\"$\" and \"[\" are taken as parts of keys, not as JSONPath";
        let advice = "write a path such as \"event.type\"; it cannot enter an array";
        table.warn("topic_field", words(seen, "object keys joined by dots", advice));
    }
    let has_no_headers = matches!(plan.source, SourcePlan::Poller(_) | SourcePlan::Random(_));
    for key in ["topic_header", "partition_key_header"] {
        if has_no_headers && table.has(key) {
            let seen = format!("the messages of kind {:?} have no headers", plan.kind);
            table.warn(key, words(seen, "a field", "name a field of the payload instead"));
        }
        if let SourcePlan::File(file) = &plan.source
            && table.has(key)
            && file.path_header.is_none()
            && file.format == FileFormat::Lines
        {
            let advice = "set path_header to the same name";
            table.warn(key, words("the lines have no headers", "a header that they have", advice));
        }
    }
}

/// The top-level fields that a transform expects to find, and the key that names them.
fn named_fields<'a>(table: &Section<'_>, transform: &'a Transform) -> (&'static str, Vec<&'a str>) {
    let first = |path: &'a [String]| path.first().map(String::as_str);
    let names = match transform {
        Transform::Route(_) | Transform::PartitionKey(_) => {
            let path = |selector: &'a Selector| match selector {
                Selector::Field(path) if !path::is_query(path) => first(path),
                _ => None,
            };
            transform.selectors().into_iter().flatten().filter_map(path).collect()
        }
        Transform::Split(path)
        | Transform::Fields(FieldTransform { edit: Edit::Unwrap(path), .. }) => {
            Vec::from_iter(first(path))
        }
        Transform::Fields(FieldTransform { name: "add_fields", .. })
        | Transform::Encode(_)
        | Transform::Rules => Vec::new(),
        Transform::Fields(FieldTransform {
            edit: Edit::Object(it) | Edit::Objects(it), ..
        }) => {
            let patterns = it.filter.iter().flat_map(|filter| &filter.patterns);
            let exact = patterns.filter_map(|pattern| match &pattern.key {
                Some(TextPattern::Exact(name)) => Some(name),
                _ => None,
            });
            let kept = it.filter.iter().flat_map(|filter| &filter.keep_fields);
            let set = it.assignments.iter().map(|it| &it.key);
            let nested = it.nested.iter().map(|it| &it.key);
            let all = set.chain(&it.deleted).chain(kept).chain(exact).chain(nested);
            all.map(String::as_str).collect()
        }
    };
    let keys = ["topic_field", "partition_key_field", "fields", "field", "keep_fields", "patterns"];
    let key = keys.into_iter().chain(["paths", "keep_paths"]).find(|key| table.has(key));
    (key.unwrap_or("path"), names)
}
