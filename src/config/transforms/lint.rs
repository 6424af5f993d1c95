//! Finds transforms that probably do not do what the user wants, such as one that names a field
//! which no message can have. That is an error if the transform hides fields, because the values
//! would reach Iggy, and otherwise a warning.

use super::fields::{Edit, FieldTransform, ObjectEdit};
use super::route::Selector;
use super::{Transform, path};
use crate::config::reader::{Section, list, short, words};
use crate::config::{Dialect, EnvelopePlan, FileFormat, RoutedPlan, SourcePlan};

/// The keys of the `record` envelope. The first three need `include_metadata`.
pub(in crate::config) const RECORD_KEYS: [&str; 6] =
    ["table_name", "operation_type", "timestamp", "data", "old_data", "unchanged"];

pub(in crate::config) const DEBEZIUM_KEYS: [&str; 8] =
    ["before", "after", "source", "transaction", "op", "ts_ms", "ts_us", "ts_ns"];

/// Every finding about the transforms of the source `section`.
pub(in crate::config) fn check(section: &Section<'_>, plan: &RoutedPlan) {
    let Some(tables) = section.peek_table("transforms") else { return };
    // The top-level keys that the next transform sees, while they are known.
    let mut keys = record_keys(plan);
    // The keys within `data`, if that field only wraps the row.
    let mut wrapper_keys = wraps_row(plan).then(|| vec!["data"]);
    let mut previous: Option<&Transform> = None;
    for transform in &plan.delivery.transforms {
        let Some(table) = tables.peek_table(transform.name()) else { continue };
        match transform {
            Transform::Split(path) if path.is_empty() => warn_of_order(&table, previous),
            _ => warn_of_selectors(&table, transform, plan),
        }
        if let Some(known) = &keys {
            check_record_keys(
                &table,
                transform,
                known,
                wrapper_keys.as_deref(),
                plan.delivery.dialect,
            );
        }
        match transform {
            Transform::Split(_)
            | Transform::Fields(FieldTransform { edit: Edit::Unwrap(_), .. }) => keys = None,
            Transform::Fields(FieldTransform {
                edit: Edit::Object(edit) | Edit::Objects(edit),
                ..
            }) => {
                if let Some(known) = &mut keys {
                    known.extend(assigned_keys(edit));
                }
                if let (Some(known), Some(inner)) = (&mut wrapper_keys, edit_of_data(edit)) {
                    known.extend(assigned_keys(inner));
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

/// Without metadata, Iggy's format has the row in `data.data`.
fn wraps_row(plan: &RoutedPlan) -> bool {
    plan.rows().is_some_and(|rows| rows.dialect == Dialect::Iggy && !rows.include_metadata)
}

/// The keys that `edit` may add to its object.
fn assigned_keys(edit: &ObjectEdit) -> impl Iterator<Item = &str> {
    let nested = edit.nested.iter().filter(|it| it.edit.assigns()).map(|it| it.key.as_str());
    edit.assignments.iter().map(|it| it.key.as_str()).chain(nested)
}

/// What `edit` does within the field `data` of the record.
fn edit_of_data(edit: &ObjectEdit) -> Option<&ObjectEdit> {
    edit.nested.iter().find(|it| it.key == "data").map(|it| &it.edit)
}

/// Reports a transform that looks for a field which is not among the `known` keys of the record,
/// or which hides a field of `data` that is not among the `wrapper_keys`.
fn check_record_keys(
    table: &Section<'_>,
    transform: &Transform,
    known: &[&str],
    wrapper_keys: Option<&[&str]>,
    dialect: Dialect,
) {
    let advice = match transform {
        _ if dialect == Dialect::Debezium => "the columns are under after and before",
        _ if wrapper_keys.is_some() => {
            "the columns are under data.data: write the path \"data.data.<column>\""
        }
        Transform::Fields(_) => {
            "the columns are under data: write the path \"data.<column>\", set \
             envelope = \"flat\", or unwrap data first"
        }
        _ => "the columns are under data: write \"data.<column>\"",
    };
    let (key, names) = named_fields(table, transform);
    let refuse_missing = |object: &str, edit: Option<&ObjectEdit>, keys: &[&str]| {
        let is_removal = transform.is_removal();
        let Some(missing) = edit.and_then(|it| missing_hidden_key(it, is_removal, keys)) else {
            return false;
        };
        let seen = format!("it can never match, because {object} has no key {missing}");
        let or_add = if is_removal { "" } else { "; to append a field, use add_fields" };
        table.fail(key, words(seen, format!("one of {}", list(keys)), format!("{advice}{or_add}")));
        true
    };
    let edit = hiding_edit(transform);
    let in_data = edit.and_then(edit_of_data);
    let is_refused = refuse_missing("the record envelope", edit, known)
        || wrapper_keys.is_some_and(|keys| refuse_missing("the field data", in_data, keys));
    if !is_refused && let Some(name) = names.iter().find(|name| !known.contains(name)) {
        let seen = format!("the record envelope has no key {:?}", short(name));
        table.warn(key, words(seen, format!("one of {}", list(known)), advice));
    }
}

/// The edit of `transform`, if it hides fields.
fn hiding_edit(transform: &Transform) -> Option<&ObjectEdit> {
    let Transform::Fields(FieldTransform { edit, hides: true, .. }) = transform else {
        return None;
    };
    let (Edit::Object(edit) | Edit::Objects(edit)) = edit else { return None };
    Some(edit)
}

/// Whether `edit` also applies `name` as a path, whose first key is then among its nested edits.
pub(in crate::config) fn is_also_path(edit: &ObjectEdit, name: &str) -> bool {
    name.split_once('.').is_some_and(|(first, _)| edit.nested.iter().any(|it| it.key == first))
}

/// Describes the first key by which `edit` hides fields of its object, and which is not `known`.
fn missing_hidden_key(edit: &ObjectEdit, is_removal: bool, known: &[&str]) -> Option<String> {
    let masked = edit.assignments.iter().filter(|it| it.masks()).map(|it| &it.key);
    let literal = masked.chain(&edit.deleted).filter(|name| !is_also_path(edit, name));
    let nested = edit.nested.iter().filter(|it| is_removal || it.edit.masks());
    let kept = edit.filter.iter().flat_map(|filter| &filter.keep_fields);
    let mut names = literal.chain(kept).chain(nested.map(|it| &it.key));
    if let Some(name) = names.find(|name| !known.contains(&name.as_str())) {
        return Some(format!("{:?}", short(name)));
    }
    let patterns = edit.filter.iter().flat_map(|filter| &filter.patterns);
    let mut key_patterns = patterns.filter_map(|pattern| pattern.key.as_ref());
    let is_unmatched = key_patterns.any(|pattern| !known.iter().any(|key| pattern.matches(key)));
    is_unmatched.then(|| "that fits one of its key patterns".to_owned())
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

/// The top-level fields that a transform reads or sets, and the key that names its fields.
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
            let set = it.assignments.iter().map(|it| &it.key);
            let nested = it.nested.iter().map(|it| &it.key);
            set.chain(nested).map(String::as_str).collect()
        }
    };
    let keys = ["topic_field", "partition_key_field", "fields", "field", "keep_fields", "patterns"];
    let key = keys.into_iter().chain(["paths", "keep_paths"]).find(|key| table.has(key));
    (key.unwrap_or("path"), names)
}
