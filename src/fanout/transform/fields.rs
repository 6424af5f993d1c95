//! What the field transforms do to a payload.

use std::io::Write as _;

use serde_json::Value;
use twox_hash::XxHash3_128;

use super::object::{Change, Object, ObjectBuffers};
use super::scan::{
    MAX_ARRAYS, MAX_GROWTH, Nesting, ScanError, Scanner, is_encoded, type_of, type_of_payload,
};
use crate::batch::Uuid;
use crate::config::{
    Assignment, Computed, Edit, FieldCondition, FieldFilter, FieldPattern, FieldValue, JsonType,
    ObjectEdit, TextPattern, ValuePattern,
};
use crate::time::UnixMicros;

/// Applies one field transform to one payload. Its methods append to `out` only what replaces a
/// value, and `arrays` counts the arrays around that value.
pub(super) struct Editor<'s> {
    pub scanner: &'s mut Scanner,
    /// Idle buffers. Each object that is being edited takes one.
    pub buffers: &'s mut Vec<ObjectBuffers>,
    /// The message's id and origin time.
    pub identity: (u128, u64),
    /// The size of the payload.
    pub size: usize,
}

impl Editor<'_> {
    pub fn edit(
        &mut self,
        edit: &Edit,
        json: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Change, ScanError> {
        let what = match (edit, type_of_payload(json)) {
            (Edit::Object(edit) | Edit::Objects(edit), JsonType::Object) => {
                return self.object(edit, json, 0, out);
            }
            (Edit::Objects(edit), JsonType::Array) => return self.array(edit, json, 0, out),
            (Edit::Unwrap(path), JsonType::Object) => {
                let inner = self.scanner.find(json, path, Nesting::Unlimited)?;
                out.extend_from_slice(inner.unwrap_or_default());
                return Ok(if inner.is_some() { Change::Replace } else { Change::Keep });
            }
            // A tombstone hides no field.
            _ if json.is_empty() => return Ok(Change::Keep),
            (_, JsonType::Null) => None,
            (_, JsonType::Array) => Some("an array"),
            (_, JsonType::String) => Some("a string"),
            (_, JsonType::Boolean) => Some("a boolean"),
            (_, JsonType::Number) => Some("a number"),
        };
        self.scanner.find(json, &[], Nesting::Unlimited)?;
        what.map_or(Ok(Change::Keep), |what| Err(ScanError::NoObject(what)))
    }

    /// Edits a nested value, which is well-formed.
    fn value(
        &mut self,
        edit: &ObjectEdit,
        json: &[u8],
        arrays: usize,
        out: &mut Vec<u8>,
    ) -> Result<Change, ScanError> {
        let change = match type_of(json) {
            JsonType::Object => self.object(edit, json, arrays, out),
            JsonType::Array => self.array(edit, json, arrays, out),
            // What is to be deleted may be in it.
            _ if is_encoded(json) && edit.filter.is_none() && !edit.assigns() => {
                Err(ScanError::Encoded)
            }
            _ => Ok(unnamed(edit)),
        };
        match change {
            Err(ScanError::Malformed(_)) => Err(ScanError::BadKey),
            Ok(_) if out.len() > self.size + MAX_GROWTH => Err(ScanError::TooMuchGrowth),
            other => other,
        }
    }

    fn array(
        &mut self,
        edit: &ObjectEdit,
        json: &[u8],
        arrays: usize,
        out: &mut Vec<u8>,
    ) -> Result<Change, ScanError> {
        if arrays == MAX_ARRAYS {
            return Err(ScanError::TooManyArrays);
        }
        let (start, mut whole) = (out.len(), Ok(Change::Keep));
        out.push(b'[');
        Scanner::default().elements(json, |element| {
            if whole.is_err() {
                return;
            }
            let (element, end) = (&json[element], out.len());
            if end > start + 1 {
                out.push(b',');
            }
            match self.value(edit, element, arrays + 1, out) {
                Ok(Change::Keep) => out.extend_from_slice(element),
                Ok(Change::Remove) => {
                    out.truncate(end);
                    whole = Ok(Change::Replace);
                }
                other => whole = other,
            }
        })?;
        match whole {
            Ok(Change::Replace) => out.push(b']'),
            _ => out.truncate(start),
        }
        whole
    }

    fn object(
        &mut self,
        edit: &ObjectEdit,
        json: &[u8],
        arrays: usize,
        out: &mut Vec<u8>,
    ) -> Result<Change, ScanError> {
        let mut buffers = self.buffers.pop().unwrap_or_default();
        let change = Object::parse(json, self.scanner, &mut buffers).and_then(|object| {
            let Some(mut object) = object else { return Ok(Change::Keep) };
            self.members(edit, &mut object, arrays)?;
            if !object.is_edited() {
                return Ok(Change::Keep);
            }
            object.write(out);
            Ok(Change::Replace)
        });
        self.buffers.push(buffers);
        change
    }

    fn members(
        &mut self,
        edit: &ObjectEdit,
        object: &mut Object<'_>,
        arrays: usize,
    ) -> Result<(), ScanError> {
        let filter = edit.filter.as_ref();
        if filter.is_some_and(|it| it.patterns.iter().any(|pattern| pattern.value.is_some())) {
            // Otherwise the removal of a field could uncover an earlier one of the same name.
            object.remove_duplicates();
        }
        object.rewrite(|name, value, out| {
            if edit.deleted.iter().any(|deleted| deleted == name) {
                return Ok(Change::Remove);
            }
            if filter.is_some_and(|filter| keeps(filter, name, value, self.scanner)) {
                return Ok(Change::Keep);
            }
            match edit.nested.iter().find(|nested| nested.key == name) {
                Some(nested) => self.value(&nested.edit, value, arrays, out),
                None => Ok(unnamed(edit)),
            }
        })?;
        for nested in edit.nested.iter().filter(|it| it.edit.assigns()) {
            let mut parent = Vec::new();
            if !object.contains(&nested.key)
                && self.object(&nested.edit, b"{}", arrays, &mut parent)? == Change::Replace
            {
                object.set(&nested.key, &nested.json_key, |out| out.append(&mut parent));
            }
        }
        assign(object, &edit.assignments, self.identity);
        Ok(())
    }
}

/// What becomes of a value that the edit does not name.
fn unnamed(edit: &ObjectEdit) -> Change {
    if edit.filter.is_some() { Change::Remove } else { Change::Keep }
}

/// Whether the edit may remove this column of a row, in any envelope.
pub(super) fn removes(edit: &ObjectEdit, column: &str) -> bool {
    let keeps_column = |filter: &FieldFilter| {
        filter.keep_fields.iter().any(|kept| kept == "data" || kept == "after")
            || keeps(filter, column, b"null", &mut Scanner::default())
    };
    let levels = || edit.nested.iter().map(|it| &it.edit).chain([edit]);
    match edit.filter {
        Some(_) => !levels().filter_map(|it| it.filter.as_ref()).any(keeps_column),
        None => levels().any(|it| it.deleted.iter().any(|name| name == column)),
    }
}

/// Carries out the assignments in order, for the message with this id and origin time.
fn assign(object: &mut Object<'_>, fields: &[Assignment], identity: (u128, u64)) {
    for Assignment { key, json_key, value, condition } in fields {
        let applies = match condition {
            FieldCondition::Always => true,
            FieldCondition::KeyExists => object.contains(key),
            FieldCondition::KeyNotExists => !object.contains(key),
        };
        if applies {
            object.set(key, json_key, |out| match value {
                FieldValue::Static(json) => out.extend_from_slice(json.as_bytes()),
                FieldValue::Computed(computed) => compute(out, *computed, key, identity),
            });
        }
    }
}

/// Appends a computed value. It depends on the message alone, so a replay gets the same one.
fn compute(out: &mut Vec<u8>, computed: Computed, key: &str, (id, micros): (u128, u64)) {
    let random = || {
        let seed = XxHash3_128::oneshot(key.as_bytes()) as u64;
        XxHash3_128::oneshot_with_seed(seed, &id.to_le_bytes())
    };
    // Writing to a vector cannot fail.
    let _ = match computed {
        Computed::DateTime => {
            let _ = write!(out, "\"{}", UnixMicros(micros));
            // Iggy's connectors write the offset in place of the `Z`.
            out.pop();
            write!(out, "+00:00\"")
        }
        Computed::Seconds => write!(out, "{}", micros / 1_000_000),
        Computed::Millis => write!(out, "{}", micros / 1_000),
        Computed::Micros => write!(out, "{micros}"),
        Computed::Nanos => write!(out, "{}", u128::from(micros) * 1_000),
        Computed::UuidV4 => write!(out, "\"{}\"", Uuid::new(4, random())),
        Computed::UuidV7 => {
            let bits = u128::from(micros / 1_000) << 80 | random() >> 48;
            write!(out, "\"{}\"", Uuid::new(7, bits))
        }
    };
}

/// Whether the filter keeps the whole of this member.
fn keeps(filter: &FieldFilter, name: &str, value: &[u8], scanner: &mut Scanner) -> bool {
    let matches = |pattern: &FieldPattern| {
        pattern.key.as_ref().is_none_or(|pattern| text_matches(pattern, name))
            && pattern.value.as_ref().is_none_or(|it| value_matches(it, value, scanner))
    };
    filter.keep_fields.iter().any(|kept| kept == name)
        || filter.patterns.iter().any(matches) != filter.is_inverted
}

fn text_matches(pattern: &TextPattern, text: &str) -> bool {
    match pattern {
        TextPattern::Exact(whole) => text == whole,
        TextPattern::StartsWith(start) => text.starts_with(start),
        TextPattern::EndsWith(end) => text.ends_with(end),
        TextPattern::Contains(part) => text.contains(part),
        TextPattern::Regex(regex) => regex.is_match(text),
    }
}

fn value_matches(pattern: &ValuePattern, value: &[u8], scanner: &mut Scanner) -> bool {
    // Of JSON's values only a number parses as a float.
    let number = || str::from_utf8(value).ok()?.parse::<f64>().ok();
    match pattern {
        ValuePattern::Text(pattern) => {
            scanner.with_string(value, |text| text_matches(pattern, text)) == Some(true)
        }
        ValuePattern::Equals(expected) => {
            // The test of the type avoids building a tree that cannot be equal.
            let expected_type = match expected {
                Value::Null => JsonType::Null,
                Value::Bool(_) => JsonType::Boolean,
                Value::Number(_) => JsonType::Number,
                Value::String(_) => JsonType::String,
                Value::Array(_) => JsonType::Array,
                Value::Object(_) => JsonType::Object,
            };
            type_of(value) == expected_type
                && serde_json::from_slice::<Value>(value).is_ok_and(|seen| seen == *expected)
        }
        ValuePattern::GreaterThan(bound) => number().is_some_and(|number| number > *bound),
        ValuePattern::LessThan(bound) => number().is_some_and(|number| number < *bound),
        ValuePattern::Between(low, high) => number().is_some_and(|n| (*low..=*high).contains(&n)),
        ValuePattern::Is(expected) => type_of(value) == *expected,
        ValuePattern::IsNotNull => type_of(value) != JsonType::Null,
    }
}
