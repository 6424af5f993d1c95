//! Edits a JSON payload for the transforms that add, update, delete, filter or unwrap fields.

use std::io::Write as _;

use twox_hash::XxHash3_128;

use super::object::{JsonObject, JsonObjectBuffers, ValueChange};
use super::scan::{
    JsonDepthLimit, JsonScanner, MAX_NESTED_ARRAYS, MAX_PAYLOAD_GROWTH_BYTES, ScanError,
    is_json_in_string, json_type_of, json_type_of_payload,
};
use crate::batch::Uuid;
use crate::config::rules::ValueKind;
use crate::config::{
    Assignment, Computed, Edit, FieldCondition, FieldFilter, FieldPattern, FieldValue, JsonType,
    ObjectEdit, ValuePattern,
};
use crate::time::UnixMicros;

/// Applies one field transform to one payload. Its methods write to `out` only if they replace a
/// value. Their parameter `arrays` is the number of arrays that enclose the value.
pub(super) struct FieldEditor<'s> {
    pub scanner: &'s mut JsonScanner,
    /// Spare buffers. Each nested object takes one while it is edited.
    pub spare_object_buffers: &'s mut Vec<JsonObjectBuffers>,
    /// The message's id and origin time.
    pub message_id_and_origin_us: (u128, u64),
    /// The size of the original payload, in bytes, against which growth is limited.
    pub original_payload_len: usize,
    /// Whether the transform removes or masks fields, and refuses what it cannot read. Only then
    /// is JSON in a string an error, because under `"pass"` an error would leave every field.
    pub hides: bool,
}

impl FieldEditor<'_> {
    pub fn edit_payload(
        &mut self,
        edit: &Edit,
        json: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<ValueChange, ScanError> {
        let what = match (edit, json_type_of_payload(json)) {
            (Edit::Object(edit) | Edit::Objects(edit), JsonType::Object) => {
                return self.edit_object(edit, json, 0, out);
            }
            (Edit::Objects(edit), JsonType::Array) => return self.edit_array(edit, json, 0, out),
            (Edit::Unwrap(path), JsonType::Object) => {
                let inner = self.scanner.value_at_path(json, path, JsonDepthLimit::Unlimited)?;
                out.extend_from_slice(inner.unwrap_or_default());
                return Ok(if inner.is_some() { ValueChange::Replace } else { ValueChange::Keep });
            }
            // An empty payload, such as a tombstone, has no field to remove and is not an error.
            _ if json.is_empty() => return Ok(ValueChange::Keep),
            (_, JsonType::Null) => None,
            (_, JsonType::Array) => Some("an array"),
            (_, JsonType::String) => Some("a string"),
            (_, JsonType::Boolean) => Some("a boolean"),
            (_, JsonType::Number) => Some("a number"),
        };
        self.scanner.value_at_path(json, &[], JsonDepthLimit::Unlimited)?;
        what.map_or(Ok(ValueChange::Keep), |what| Err(ScanError::NoObject(what)))
    }

    /// Applies an edit to a nested value, which is known to be well-formed JSON.
    fn edit_nested_value(
        &mut self,
        edit: &ObjectEdit,
        json: &[u8],
        arrays: usize,
        out: &mut Vec<u8>,
    ) -> Result<ValueChange, ScanError> {
        let change = match json_type_of(json) {
            JsonType::Object => self.edit_object(edit, json, arrays, out),
            JsonType::Array => self.edit_array(edit, json, arrays, out),
            // The string contains JSON, which may include a field that must be hidden. Report it
            // instead of letting it pass.
            _ if self.hides && edit.filter.is_none() && is_json_in_string(json) => {
                Err(ScanError::Encoded)
            }
            _ => Ok(change_of_unnamed_field(edit)),
        };
        match change {
            Err(ScanError::Malformed(_)) => Err(ScanError::BadKey),
            Ok(_) if out.len() > self.original_payload_len + MAX_PAYLOAD_GROWTH_BYTES => {
                Err(ScanError::TooMuchGrowth)
            }
            other => other,
        }
    }

    fn edit_array(
        &mut self,
        edit: &ObjectEdit,
        json: &[u8],
        arrays: usize,
        out: &mut Vec<u8>,
    ) -> Result<ValueChange, ScanError> {
        if arrays == MAX_NESTED_ARRAYS {
            return Err(ScanError::TooManyArrays);
        }
        let start = out.len();
        let mut whole = Ok(ValueChange::Keep);
        out.push(b'[');
        JsonScanner::default().for_each_array_element(json, |element| {
            if whole.is_err() {
                return;
            }
            let element = &json[element];
            let end = out.len();
            if end > start + 1 {
                out.push(b',');
            }
            match self.edit_nested_value(edit, element, arrays + 1, out) {
                Ok(ValueChange::Keep) => out.extend_from_slice(element),
                Ok(ValueChange::Remove) => {
                    out.truncate(end);
                    whole = Ok(ValueChange::Replace);
                }
                other => whole = other,
            }
        })?;
        match whole {
            Ok(ValueChange::Replace) => out.push(b']'),
            _ => out.truncate(start),
        }
        whole
    }

    fn edit_object(
        &mut self,
        edit: &ObjectEdit,
        json: &[u8],
        arrays: usize,
        out: &mut Vec<u8>,
    ) -> Result<ValueChange, ScanError> {
        let mut buffers = self.spare_object_buffers.pop().unwrap_or_default();
        let change = JsonObject::parse(json, self.scanner, &mut buffers).and_then(|object| {
            let Some(mut object) = object else { return Ok(ValueChange::Keep) };
            self.edit_members(edit, &mut object, arrays)?;
            if !object.is_edited() {
                return Ok(ValueChange::Keep);
            }
            object.write(out);
            Ok(ValueChange::Replace)
        });
        self.spare_object_buffers.push(buffers);
        change
    }

    fn edit_members(
        &mut self,
        edit: &ObjectEdit,
        object: &mut JsonObject<'_>,
        arrays: usize,
    ) -> Result<(), ScanError> {
        let filter = edit.filter.as_ref();
        if filter
            .is_some_and(|filter| filter.patterns.iter().any(|pattern| pattern.value.is_some()))
        {
            // Only the last of several fields with one name is tested. Removing it must not uncover
            // an earlier one.
            object.remove_duplicate_members();
        }
        object.rewrite_members(|name, value, out| {
            if edit.deleted.iter().any(|deleted| deleted == name) {
                return Ok(ValueChange::Remove);
            }
            if filter.is_some_and(|filter| filter_keeps_member(filter, name, value, self.scanner)) {
                return Ok(ValueChange::Keep);
            }
            match edit.nested.iter().find(|nested| nested.key == name) {
                Some(nested) => self.edit_nested_value(&nested.edit, value, arrays, out),
                None => Ok(change_of_unnamed_field(edit)),
            }
        })?;
        for nested in edit.nested.iter().filter(|nested| nested.edit.assigns()) {
            let mut parent = Vec::new();
            if !object.has_member(&nested.key)
                && self.edit_object(&nested.edit, b"{}", arrays, &mut parent)?
                    == ValueChange::Replace
            {
                object.set_member(&nested.key, &nested.json_key, |out| out.append(&mut parent));
            }
        }
        apply_assignments(object, &edit.assignments, self.message_id_and_origin_us);
        Ok(())
    }
}

/// What happens to a field that the edit does not name: a filter removes it, and other edits keep
/// it.
fn change_of_unnamed_field(edit: &ObjectEdit) -> ValueChange {
    if edit.filter.is_some() { ValueChange::Remove } else { ValueChange::Keep }
}

/// Whether the edit may remove this column of a row, in any envelope.
pub(super) fn may_remove_column(edit: &ObjectEdit, column: &str) -> bool {
    let keeps_column = |filter: &FieldFilter| {
        filter.keep_fields.iter().any(|kept| kept == "data" || kept == "after")
            || filter_keeps_member(filter, column, b"null", &mut JsonScanner::default())
    };
    let levels = || edit.nested.iter().map(|nested| &nested.edit).chain([edit]);
    match edit.filter {
        Some(_) => !levels().filter_map(|level| level.filter.as_ref()).any(keeps_column),
        None => levels().any(|level| level.deleted.iter().any(|name| name == column)),
    }
}

/// Carries out the assignments in order, for the message with this id and origin time.
fn apply_assignments(object: &mut JsonObject<'_>, fields: &[Assignment], identity: (u128, u64)) {
    let (id, origin_us) = identity;
    for Assignment { key, json_key, value, condition } in fields {
        let applies = match condition {
            FieldCondition::Always => true,
            FieldCondition::KeyExists => object.has_member(key),
            FieldCondition::KeyNotExists => !object.has_member(key),
        };
        if applies {
            object.set_member(key, json_key, |out| match value {
                FieldValue::Static(json) => out.extend_from_slice(json.as_bytes()),
                FieldValue::Computed(computed) => {
                    write_computed_value(out, *computed, key, id, origin_us)
                }
            });
        }
    }
}

/// Appends a computed value, such as a UUID or a time. It depends only on the message, so a replay
/// gets the same value.
fn write_computed_value(out: &mut Vec<u8>, computed: Computed, key: &str, id: u128, micros: u64) {
    let random = || {
        let seed = XxHash3_128::oneshot(key.as_bytes()) as u64;
        XxHash3_128::oneshot_with_seed(seed, &id.to_le_bytes())
    };
    // Writing to a vector cannot fail.
    let _ = match computed {
        Computed::DateTime => {
            let _ = write!(out, "\"{}", UnixMicros(micros));
            // Replace the final `Z` by `+00:00`, as Iggy's connectors write it.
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

/// Whether the filter keeps this member of an object, with everything nested in it.
fn filter_keeps_member(
    filter: &FieldFilter,
    name: &str,
    value: &[u8],
    scanner: &mut JsonScanner,
) -> bool {
    let matches = |pattern: &FieldPattern| {
        pattern.key.as_ref().is_none_or(|pattern| pattern.matches(name))
            && pattern.value.as_ref().is_none_or(|expected| value_matches(expected, value, scanner))
    };
    filter.keep_fields.iter().any(|kept| kept == name)
        || filter.patterns.iter().any(matches) != filter.is_inverted
}

fn value_matches(pattern: &ValuePattern, value: &[u8], scanner: &mut JsonScanner) -> bool {
    match pattern {
        ValuePattern::Text(pattern) => {
            scanner.with_unescaped_string(value, |text| pattern.matches(text)) == Some(true)
        }
        // The other forms do not read the text of a string, so that may keep its quotes.
        _ => pattern.holds(ValueKind::Json(json_type_of(value)), value),
    }
}
