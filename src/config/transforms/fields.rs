//! The transforms that edit the top-level fields of a JSON object.

use regex::Regex;
use serde_json::Value;

use super::{Transform, json, read_all};
use crate::config::describe::keys;
use crate::config::reader::{Section, list, short, words};

/// One entry of `fields` in `add_fields` or `update_fields`.
#[derive(Clone, Debug)]
pub(crate) struct Assignment {
    pub key: String,
    /// The key as a JSON string, followed by the colon.
    pub json_key: String,
    pub value: FieldValue,
    pub condition: FieldCondition,
}

#[derive(Clone, Debug)]
pub(crate) enum FieldValue {
    /// JSON text.
    Static(String),
    Computed(Computed),
}

/// A value that is derived from the id and the origin time of each message.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Computed {
    DateTime,
    Seconds,
    Millis,
    Micros,
    Nanos,
    UuidV4,
    UuidV7,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldCondition {
    Always,
    KeyExists,
    KeyNotExists,
}

/// `filter_fields`.
#[derive(Clone, Debug)]
pub(crate) struct FieldFilter {
    pub keep_fields: Vec<String>,
    pub patterns: Vec<FieldPattern>,
    /// Whether the fields that match a pattern are kept, or the others.
    pub include_matching: bool,
}

/// Matches a field if each part that is present does.
#[derive(Clone, Debug)]
pub(crate) struct FieldPattern {
    pub key: Option<TextPattern>,
    pub value: Option<ValuePattern>,
}

#[derive(Clone, Debug)]
pub(crate) enum TextPattern {
    Exact(String),
    StartsWith(String),
    EndsWith(String),
    Contains(String),
    Regex(Regex),
}

#[derive(Clone, Debug)]
pub(crate) enum ValuePattern {
    /// A string that matches.
    Text(TextPattern),
    /// A value other than a string.
    Equals(Value),
    GreaterThan(f64),
    LessThan(f64),
    /// Both ends are included.
    Between(f64, f64),
    Is(JsonType),
    IsNotNull,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JsonType {
    Null,
    String,
    Number,
    Boolean,
    Object,
    Array,
}

const COMPUTED: &[(&str, Computed)] = &[
    ("date_time", Computed::DateTime),
    ("timestamp_seconds", Computed::Seconds),
    ("timestamp_millis", Computed::Millis),
    ("timestamp_micros", Computed::Micros),
    ("timestamp_nanos", Computed::Nanos),
    ("uuid_v4", Computed::UuidV4),
    ("uuid_v7", Computed::UuidV7),
];
const CONDITIONS: &[(&str, FieldCondition)] = &[
    ("always", FieldCondition::Always),
    ("key_exists", FieldCondition::KeyExists),
    ("key_not_exists", FieldCondition::KeyNotExists),
];
/// `None` stands for every type but null.
const TYPE_TESTS: &[(&str, Option<JsonType>)] = &[
    ("is_null", Some(JsonType::Null)),
    ("is_not_null", None),
    ("is_string", Some(JsonType::String)),
    ("is_number", Some(JsonType::Number)),
    ("is_boolean", Some(JsonType::Boolean)),
    ("is_object", Some(JsonType::Object)),
    ("is_array", Some(JsonType::Array)),
];

pub(super) fn read_add(table: &Section<'_>) -> Option<Transform> {
    read_assignments(table, "added_field").map(Transform::AddFields)
}

pub(super) fn read_update(table: &Section<'_>) -> Option<Transform> {
    read_assignments(table, "updated_field").map(Transform::UpdateFields)
}

pub(super) fn read_delete(table: &Section<'_>) -> Option<Transform> {
    table.require("fields", "the names of the fields", "add fields = [\"password\"]")?;
    read_names(table, "fields").map(Transform::DeleteFields)
}

pub(super) fn read_unwrap(table: &Section<'_>) -> Option<Transform> {
    let (expected, advice) = ("the name of the field to promote", "write field = \"data\"");
    table.require("field", expected, advice)?;
    let field = table.text("field")?.value;
    if field.is_empty() {
        table.fail("field", words("an empty name", expected, advice));
        return None;
    }
    Some(Transform::UnwrapEnvelope(field))
}

pub(super) fn read_filter(table: &Section<'_>) -> Option<Transform> {
    let example = "write patterns = [{ key_pattern = { starts_with = \"user_\" } }]";
    let patterns = table.table_array("patterns", example).unwrap_or_default();
    Some(Transform::FilterFields(FieldFilter {
        keep_fields: read_names(table, "keep_fields").unwrap_or_default(),
        include_matching: table.boolean_or("include_matching", true),
        patterns: read_all(&patterns, read_pattern)?,
    }))
}

fn read_names(table: &Section<'_>, key: &str) -> Option<Vec<String>> {
    let names = table.texts(key, &format!("write {key} = [\"name\"]"))?;
    Some(names.into_iter().map(|(_, name)| name.value).collect())
}

/// `described` is the table of `keys.toml` for each entry.
fn read_assignments(table: &Section<'_>, described: &str) -> Option<Vec<Assignment>> {
    let example = "write fields = [{ key = \"region\", value.static = \"eu\" }]";
    table.require("fields", "the fields to set", example)?;
    read_all(table.table_array("fields", example)?, |entry| {
        entry.refuse_unknown(described);
        entry.require("key", "the name of the field", example);
        entry.require("value", "value.static or value.computed", example);
        if described == "updated_field" {
            entry.record_default("condition", "always");
        }
        let condition = entry.choice("condition", CONDITIONS);
        let (key, value) = (entry.text("key"), read_value(&entry));
        let key = key?.value;
        Some(Assignment {
            json_key: json::quote(&key) + ":",
            key,
            value: value?,
            condition: condition.unwrap_or(FieldCondition::Always),
        })
    })
}

fn read_value(entry: &Section<'_>) -> Option<FieldValue> {
    match read_variant(entry, "value", "field_value")? {
        (value, "static") => json::read(&value, "static").map(FieldValue::Static),
        (value, key) => value.choice(key, COMPUTED).map(FieldValue::Computed),
    }
}

/// The table under `key`, which must have exactly one key of the table `described` in
/// `keys.toml`, and which one that is.
fn read_variant<'t>(
    entry: &Section<'t>,
    key: &str,
    described: &str,
) -> Option<(Section<'t>, &'static str)> {
    entry.value(key)?;
    let variants = keys::names(described);
    let Some(table) = entry.peek_table(key).filter(|table| table.keys() == 1) else {
        let expected = format!("a table with one of {}", list(variants));
        let advice = format!("write {key} = {{ {} = … }}", variants[0]);
        entry.fail(key, words("not a table with one key", expected, advice));
        return None;
    };
    table.refuse_unknown(described);
    let variant = variants.iter().find(|variant| table.has(variant))?;
    Some((table, variant))
}

fn read_pattern(entry: &Section<'_>) -> Option<FieldPattern> {
    entry.refuse_unknown("field_pattern");
    let key = read_variant(entry, "key_pattern", "key_pattern");
    let key = key.and_then(|(table, test)| read_text_pattern(&table, test));
    Some(FieldPattern { key, value: read_value_pattern(entry) })
}

fn read_text_pattern(table: &Section<'_>, test: &str) -> Option<TextPattern> {
    let text = table.text(test)?;
    match test {
        "starts_with" => Some(TextPattern::StartsWith(text.value)),
        "ends_with" => Some(TextPattern::EndsWith(text.value)),
        "contains" => Some(TextPattern::Contains(text.value)),
        "regex" => match Regex::new(&text.value) {
            Ok(regex) => Some(TextPattern::Regex(regex)),
            Err(error) => {
                // The lines before the last quote the pattern, which may come from a reference.
                let error = error.to_string();
                let cause = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
                let seen = format!("{:?} does not compile: {cause}", short(&text.shown));
                let expected = "a regular expression without look-around or backreferences";
                table.fail(test, words(seen, expected, "correct the expression"));
                None
            }
        },
        _ => Some(TextPattern::Exact(text.value)),
    }
}

fn read_value_pattern(entry: &Section<'_>) -> Option<ValuePattern> {
    if entry.is_text("value_pattern") {
        let wanted = entry.choice("value_pattern", TYPE_TESTS)?;
        return Some(wanted.map_or(ValuePattern::IsNotNull, ValuePattern::Is));
    }
    let (table, test) = read_variant(entry, "value_pattern", "value_pattern")?;
    if matches!(test, "contains" | "regex") {
        return read_text_pattern(&table, test).map(ValuePattern::Text);
    }
    let json = json::read(&table, test)?;
    let (pattern, expected) = match test {
        "equals" => {
            let pattern = serde_json::from_str(&json).map(|value| match value {
                Value::String(text) => ValuePattern::Text(TextPattern::Exact(text)),
                other => ValuePattern::Equals(other),
            });
            (pattern.ok(), "a value whose numbers fit a 64-bit float")
        }
        "greater_than" => (json.parse().ok().map(ValuePattern::GreaterThan), "a number"),
        "less_than" => (json.parse().ok().map(ValuePattern::LessThan), "a number"),
        _ => {
            let ends = serde_json::from_str::<[f64; 2]>(&json).ok();
            let ends = ends.filter(|[low, high]| low <= high);
            let pattern = ends.map(|[low, high]| ValuePattern::Between(low, high));
            (pattern, "[low, high], two numbers with low <= high")
        }
    };
    if pattern.is_none() {
        table.fail(test, words("a value that this test cannot use", expected, "correct the value"));
    }
    pattern
}
