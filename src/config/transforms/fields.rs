//! Reads the settings of the transforms that edit the fields of a JSON payload, such as
//! `add_fields`, `update_fields` and `filter_fields`.

use std::slice;

use serde_json::Value;
use serde_json::value::RawValue;

use super::{Transform, json, path, read_all};
use crate::config::bounded_regex::BoundedRegex;
use crate::config::describe::keys;
use crate::config::number::{ComparedNumber, bound};
use crate::config::reader::{Section, list, short, words};
use crate::config::wording::dotted;

/// A transform that changes the payload.
#[derive(Clone, Debug)]
pub(crate) struct FieldTransform {
    /// The name of its table.
    pub name: &'static str,
    pub edit: Edit,
    /// `on_unreadable = "refuse"`.
    pub refuses: bool,
    /// Whether it removes fields, or may mask one by overwriting it.
    pub hides: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum Edit {
    /// The payload must be an object.
    Object(ObjectEdit),
    /// Only paths name the fields, so the payload may also be an array.
    Objects(ObjectEdit),
    /// Replaces the payload with the value at this path.
    Unwrap(Vec<String>),
}

/// What is done to the members of one object.
#[derive(Clone, Debug, Default)]
pub(crate) struct ObjectEdit {
    pub assignments: Vec<Assignment>,
    pub deleted: Vec<String>,
    /// A member that it does not keep is removed, unless it is in `nested`.
    pub filter: Option<FieldFilter>,
    pub nested: Vec<NestedEdit>,
}

/// What is done to the value of a member: to an object, or to each object in an array.
#[derive(Clone, Debug)]
pub(crate) struct NestedEdit {
    pub key: String,
    /// The key as a JSON string, followed by the colon.
    pub json_key: String,
    pub edit: ObjectEdit,
}

impl ObjectEdit {
    /// Whether it sets a field at any depth.
    pub fn assigns(&self) -> bool {
        !self.assignments.is_empty() || self.nested.iter().any(|it| it.edit.assigns())
    }

    /// Whether it may overwrite a field, at any depth.
    pub fn masks(&self) -> bool {
        self.assignments.iter().any(Assignment::masks)
            || self.nested.iter().any(|nested| nested.edit.masks())
    }

    /// Also deletes and masks the fields that `model` does. This never adds a field to a payload.
    pub(super) fn hide_like(&mut self, model: &ObjectEdit) {
        self.deleted.extend_from_slice(&model.deleted);
        let masks = model.assignments.iter().filter(|it| it.masks());
        self.assignments.extend(masks.map(|it| it.mask_for(&it.key)));
        for nested in &model.nested {
            self.at(slice::from_ref(&nested.key)).hide_like(&nested.edit);
        }
    }

    /// A name such as `"customer.email"` may be meant as a path, so this hides the nested field as
    /// well as the top-level field with that name.
    fn hide_dotted_names(&mut self) {
        for name in self.deleted.clone() {
            if let Some((parents, key)) = split_dotted(&name) {
                self.at(&parents).deleted.push(key.to_owned());
            }
        }
        for assignment in self.assignments.clone().iter().filter(|it| it.masks()) {
            if let Some((parents, key)) = split_dotted(&assignment.key) {
                self.at(&parents).assignments.push(assignment.mask_for(key));
            }
        }
    }

    /// The edit of the object that these keys lead to, which is added if it is new.
    pub(super) fn at(&mut self, keys: &[String]) -> &mut ObjectEdit {
        let Some((key, rest)) = keys.split_first() else { return self };
        let known = self.nested.iter().position(|it| it.key == *key);
        let index = known.unwrap_or(self.nested.len());
        if known.is_none() {
            let filter = self.filter.as_ref().map(|_| FieldFilter::default());
            let edit = ObjectEdit { filter, ..ObjectEdit::default() };
            let json_key = json::quote(key) + ":";
            self.nested.push(NestedEdit { key: key.clone(), json_key, edit });
        }
        self.nested[index].edit.at(rest)
    }
}

/// One entry of `fields` in `add_fields` or `update_fields`.
#[derive(Clone, Debug)]
pub(crate) struct Assignment {
    pub key: String,
    /// The key as a JSON string, followed by the colon.
    pub json_key: String,
    pub value: FieldValue,
    pub condition: FieldCondition,
}

impl Assignment {
    /// Whether it may overwrite a field.
    pub(super) fn masks(&self) -> bool {
        self.condition != FieldCondition::KeyNotExists
    }

    /// An assignment that overwrites the field `key` with the same value, if that field exists.
    pub(super) fn mask_for(&self, key: &str) -> Assignment {
        Assignment {
            key: key.to_owned(),
            json_key: json::quote(key) + ":",
            value: self.value.clone(),
            condition: FieldCondition::KeyExists,
        }
    }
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
#[derive(Clone, Debug, Default)]
pub(crate) struct FieldFilter {
    pub keep_fields: Vec<String>,
    pub patterns: Vec<FieldPattern>,
    /// The fields that match no pattern are kept, in place of those that match one.
    pub is_inverted: bool,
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
    Regex(BoundedRegex),
}

#[derive(Clone, Debug)]
pub(crate) enum ValuePattern {
    /// A string that matches.
    Text(TextPattern),
    /// A value other than a string.
    Equals(Value),
    GreaterThan(ComparedNumber<'static>),
    LessThan(ComparedNumber<'static>),
    /// Both ends are included.
    Between(ComparedNumber<'static>, ComparedNumber<'static>),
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
    read_assignments(table, "add_fields", "added_field")
}

pub(super) fn read_update(table: &Section<'_>) -> Option<Transform> {
    read_assignments(table, "update_fields", "updated_field")
}

pub(super) fn read_delete(table: &Section<'_>) -> Option<Transform> {
    if !table.has("paths") {
        let advice = "add fields = [\"password\"], or paths = [\"customer.email\"]";
        table.require("fields", "the names of the fields", advice)?;
    }
    let deleted = read_names(table, "fields");
    let paths = path::read_list(table, "paths");
    let mut edit = ObjectEdit { deleted, ..ObjectEdit::default() };
    let has_names = !edit.deleted.is_empty();
    edit.hide_dotted_names();
    for mut path in paths? {
        let name = path.pop()?;
        edit.at(&path).deleted.push(name);
    }
    Some(finish(table, ("delete_fields", "paths"), of_payload(edit, has_names)))
}

pub(super) fn read_unwrap(table: &Section<'_>) -> Option<Transform> {
    let expected = "the name of the field to promote";
    let advice = "write field = \"data\"";
    let path = if table.has("path") {
        if table.has("field") {
            table.fail("path", words("path next to field", "one of the two", "remove the other"));
        }
        path::read(table, "path")?
    } else {
        table.require("field", expected, advice)?;
        let field = table.text("field")?.value;
        if field.is_empty() {
            table.fail("field", words("an empty name", expected, advice));
            return None;
        }
        warn_of_dot(table, ("field", "path"), &field);
        vec![field]
    };
    Some(finish(table, ("unwrap_envelope", "path"), Edit::Unwrap(path)))
}

pub(super) fn read_filter(table: &Section<'_>) -> Option<Transform> {
    let example = "write patterns = [{ key_pattern = { starts_with = \"user_\" } }]";
    let patterns = table.table_array("patterns", example).unwrap_or_default();
    let paths = path::read_list(table, "keep_paths");
    let filter = FieldFilter {
        keep_fields: read_names(table, "keep_fields"),
        is_inverted: !table.boolean_or("include_matching", true),
        patterns: read_all(&patterns, read_pattern)?,
    };
    for name in &filter.keep_fields {
        warn_of_dot(table, ("keep_fields", "keep_paths"), name);
    }
    let has_names = !filter.keep_fields.is_empty() || !patterns.is_empty();
    let paths = paths?;
    let filter = (has_names || !paths.is_empty()).then_some(filter);
    let mut edit = ObjectEdit { filter, ..ObjectEdit::default() };
    for mut path in paths {
        let name = path.pop()?;
        edit.at(&path).filter.as_mut()?.keep_fields.push(name);
    }
    Some(finish(table, ("filter_fields", "keep_paths"), of_payload(edit, has_names)))
}

/// `has_names`: it names fields by other means than paths.
fn of_payload(edit: ObjectEdit, has_names: bool) -> Edit {
    if has_names { Edit::Object(edit) } else { Edit::Objects(edit) }
}

/// Reads `on_unreadable`. A transform refuses by default if it hides fields, or if its table has
/// the key `paths`.
fn finish(table: &Section<'_>, (name, paths): (&'static str, &str), edit: Edit) -> Transform {
    let hides = match (name, &edit) {
        ("update_fields", Edit::Object(edit) | Edit::Objects(edit)) => edit.masks(),
        _ => matches!(name, "delete_fields" | "filter_fields"),
    };
    let choices = [("pass", false), ("refuse", true)];
    let (word, usual) = choices[usize::from(hides || table.has(paths))];
    table.record_default("on_unreadable", word);
    let refuses = table.choice("on_unreadable", &choices).unwrap_or(usual);
    Transform::Fields(FieldTransform { name, edit, refuses, hides })
}

/// The literal names under `key`, which may be absent.
fn read_names(table: &Section<'_>, key: &str) -> Vec<String> {
    let names = table.texts(key, &format!("write {key} = [\"name\"]")).unwrap_or_default();
    names.into_iter().map(|(_, name)| name.value).collect()
}

/// The outer keys and the last key of `name`, if it can be read as the path of a nested field.
fn split_dotted(name: &str) -> Option<(Vec<String>, &str)> {
    let (parents, key) = name.rsplit_once('.')?;
    let parents: Vec<String> = parents.split('.').map(str::to_owned).collect();
    (parents.len() < path::MAX_KEYS).then_some((parents, key))
}

fn warn_of_dot(table: &Section<'_>, (key, paths): (&str, &str), name: &str) {
    if name.contains('.') {
        let seen = format!("{:?} names a top-level field with a dot in its name", short(name));
        let advice = format!(
            "for a nested field, move it to {paths}; there [{:?}] is the literal name",
            short(name)
        );
        table.warn(key, words(seen, "a name without a dot", advice));
    }
}

/// `described` is the table of `keys.toml` for each entry.
fn read_assignments(table: &Section<'_>, name: &'static str, described: &str) -> Option<Transform> {
    let example = "write fields = [{ key = \"region\", value.static = \"eu\" }]";
    if !table.has("paths") {
        table.require("fields", "the fields to set", example)?;
    }
    let is_update = name == "update_fields";
    let [fields, paths] = ["fields", "paths"].map(|list| {
        read_all(table.table_array(list, example).unwrap_or_default(), |entry| {
            entry.refuse_unknown(described);
            entry.require("key", "the name of the field", example);
            entry.require("value", "value.static or value.computed", example);
            if is_update {
                entry.record_default("condition", "always");
            }
            let condition = entry.choice("condition", CONDITIONS).unwrap_or(FieldCondition::Always);
            let path = match list {
                "paths" => path::read(&entry, "key"),
                _ => entry.text("key").map(|key| {
                    if !is_update || condition == FieldCondition::KeyNotExists {
                        warn_of_dot(&entry, ("key", "paths"), &key.value);
                    }
                    vec![key.value]
                }),
            };
            let value = read_value(&entry)?;
            let mut path = path?;
            let key = path.pop()?;
            Some((path, Assignment { json_key: json::quote(&key) + ":", key, value, condition }))
        })
    });
    let assignments = fields?.into_iter().map(|(_, assignment)| assignment).collect();
    let mut edit = ObjectEdit { assignments, ..ObjectEdit::default() };
    let has_names = !edit.assignments.is_empty();
    if is_update {
        edit.hide_dotted_names();
    }
    for (parents, assignment) in paths? {
        edit.at(&parents).assignments.push(assignment);
    }
    Some(finish(table, (name, "paths"), of_payload(edit, has_names)))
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
        let advice = format!("write {} = {{ {} = … }}", dotted("", key), variants[0]);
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
    let text = || table.text(test).map(|text| text.value);
    match test {
        "starts_with" => text().map(TextPattern::StartsWith),
        "ends_with" => text().map(TextPattern::EndsWith),
        "contains" => text().map(TextPattern::Contains),
        "regex" => BoundedRegex::read(table, test).map(TextPattern::Regex),
        _ => text().map(TextPattern::Exact),
    }
}

fn read_value_pattern(entry: &Section<'_>) -> Option<ValuePattern> {
    if entry.is_text("value_pattern") {
        return entry.choice("value_pattern", TYPE_TESTS).map(of_type_test);
    }
    let (table, test) = read_variant(entry, "value_pattern", "value_pattern")?;
    read_value_form(&table, test)
}

/// The test that a word such as `is_null` stands for.
pub(in crate::config) fn type_test(word: &str) -> Option<ValuePattern> {
    TYPE_TESTS.iter().find(|(known, _)| *known == word).map(|(_, wanted)| of_type_test(*wanted))
}

fn of_type_test(wanted: Option<JsonType>) -> ValuePattern {
    wanted.map_or(ValuePattern::IsNotNull, ValuePattern::Is)
}

/// Reads the key `test` of a table such as `{ less_than = 5 }`.
pub(in crate::config) fn read_value_form(table: &Section<'_>, test: &str) -> Option<ValuePattern> {
    if matches!(test, "contains" | "regex") {
        return read_text_pattern(table, test).map(ValuePattern::Text);
    }
    let json = json::read(table, test)?;
    let (pattern, expected) = match test {
        "equals" => {
            let pattern = serde_json::from_str(&json).map(|value| match value {
                Value::String(text) => ValuePattern::Text(TextPattern::Exact(text)),
                other => ValuePattern::Equals(other),
            });
            (pattern.ok(), "a value whose numbers fit a 64-bit float")
        }
        "greater_than" => (bound(&json).map(ValuePattern::GreaterThan), "a number"),
        "less_than" => (bound(&json).map(ValuePattern::LessThan), "a number"),
        _ => {
            let ends = serde_json::from_str::<[&RawValue; 2]>(&json).ok();
            let ends = ends.and_then(|[low, high]| bound(low.get()).zip(bound(high.get())));
            let ends = ends.filter(|(low, high)| low <= high);
            let pattern = ends.map(|(low, high)| ValuePattern::Between(low, high));
            (pattern, "[low, high], two numbers with low <= high")
        }
    };
    if pattern.is_none() {
        table.fail(test, words("a value that this test cannot use", expected, "correct the value"));
    }
    pattern
}
