//! Edits a JSON payload for the transforms that add, update, delete, filter or unwrap fields.

use std::io::Write as _;
use std::mem;

use twox_hash::XxHash3_128;

use super::object::{JsonObjectBuffers, ValueChange, close_object};
use super::scan::{
    JsonDepthLimit, JsonMember, JsonScanner, MAX_NESTED_ARRAYS, MAX_PAYLOAD_GROWTH_BYTES,
    ScanError, is_json_in_string, json_type_of, json_type_of_payload,
};
use crate::batch::Uuid;
use crate::config::rules::ValueKind;
use crate::config::{
    Assignment, Computed, Edit, FieldCondition, FieldFilter, FieldPattern, FieldValue, JsonType,
    ObjectEdit, ValuePattern,
};
use crate::time::UnixMicros;

/// Applies one field transform to one payload. Its methods leave bytes in `out` only if they
/// replace a value. Their parameter `arrays` is the number of arrays that enclose the value.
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
        let start = out.len();
        // Growing in steps would leave several large buffers in memory.
        out.reserve(json.len());
        out.push(b'{');
        let change = self.write_members(edit, json, arrays, &mut buffers, out);
        match change {
            Ok(ValueChange::Replace) => close_object(out),
            _ => out.truncate(start),
        }
        self.spare_object_buffers.push(buffers);
        change
    }

    /// Appends the edited members of the object `json` and the added ones, each with a comma.
    fn write_members(
        &mut self,
        edit: &ObjectEdit,
        json: &[u8],
        arrays: usize,
        buffers: &mut JsonObjectBuffers,
        out: &mut Vec<u8>,
    ) -> Result<ValueChange, ScanError> {
        buffers.is_superseded.clear();
        if edit.filter.iter().flat_map(|filter| &filter.patterns).any(|it| it.value.is_some()) {
            // Only the last of several fields with one name is tested. Removing it must not uncover
            // an earlier one.
            buffers.find_superseded_members(json)?;
        }
        let JsonObjectBuffers { scanner, is_present, is_superseded, .. } = buffers;
        is_present.clear();
        is_present.resize(addable_keys(edit).count(), false);
        let mut is_superseded = is_superseded.iter();
        let mut whole = Ok(ValueChange::Keep);
        scanner.for_each_object_member(json, |member| {
            if whole.is_err() {
                return;
            }
            let start = out.len();
            let change = match is_superseded.next() {
                Some(true) => Ok(ValueChange::Remove),
                _ => self.write_member(edit, member, arrays, is_present, out),
            };
            end_member(change == Ok(ValueChange::Remove), start, out);
            if change != Ok(ValueChange::Keep) {
                whole = change.and(Ok(ValueChange::Replace));
            }
        })?;
        let mut whole = whole?;
        for (name, json_key) in addable_keys(edit) {
            if mark_present(edit, name, is_present) == Some(true) {
                continue;
            }
            let start = out.len();
            out.extend_from_slice(json_key.as_bytes());
            let value_start = out.len();
            if let Some(nested) = edit.nested.iter().find(|it| it.key == *name && it.edit.assigns())
            {
                self.edit_object(&nested.edit, b"{}", arrays, out)?;
            }
            self.assign(edit, name, value_start, out);
            let is_added = out.len() > value_start;
            end_member(!is_added, start, out);
            if is_added {
                whole = ValueChange::Replace;
            }
        }
        Ok(whole)
    }

    /// Appends a member's key and its edited value. The caller takes a removed member out again.
    fn write_member(
        &mut self,
        edit: &ObjectEdit,
        JsonMember { name, raw_key, value }: JsonMember<'_>,
        arrays: usize,
        is_present: &mut [bool],
        out: &mut Vec<u8>,
    ) -> Result<ValueChange, ScanError> {
        if edit.deleted.iter().any(|deleted| deleted == name) {
            return Ok(ValueChange::Remove);
        }
        out.extend_from_slice(raw_key);
        let value_start = out.len();
        let filter = edit.filter.as_ref();
        let is_kept = filter.is_some_and(|it| filter_keeps_member(it, name, value, self.scanner));
        let change = match edit.nested.iter().find(|nested| nested.key == name) {
            _ if is_kept => ValueChange::Keep,
            Some(nested) => self.edit_nested_value(&nested.edit, value, arrays, out)?,
            None => change_of_unnamed_field(edit),
        };
        match change {
            ValueChange::Remove => return Ok(change),
            ValueChange::Keep => out.extend_from_slice(value),
            ValueChange::Replace => {}
        }
        Ok(match mark_present(edit, name, is_present) {
            // A copy of the value in each member of that name could exceed the frame limit.
            Some(is_repeat) if self.assign(edit, name, value_start, out) => {
                if is_repeat {
                    ValueChange::Remove
                } else {
                    ValueChange::Replace
                }
            }
            _ => change,
        })
    }

    /// Carries out the assignments to `name` in order. `out` has the field's value from
    /// `value_start` on, or nothing there if the field is absent. Returns whether one applied.
    fn assign(&self, edit: &ObjectEdit, name: &str, value_start: usize, out: &mut Vec<u8>) -> bool {
        let (id, origin_us) = self.message_id_and_origin_us;
        let mut is_assigned = false;
        for Assignment { value, condition, .. } in
            edit.assignments.iter().filter(|it| it.key == name)
        {
            let applies = match condition {
                FieldCondition::Always => true,
                FieldCondition::KeyExists => out.len() > value_start,
                FieldCondition::KeyNotExists => out.len() == value_start,
            };
            if applies {
                is_assigned = true;
                out.truncate(value_start);
                match value {
                    FieldValue::Static(json) => out.extend_from_slice(json.as_bytes()),
                    FieldValue::Computed(it) => write_computed_value(out, *it, name, id, origin_us),
                }
            }
        }
        is_assigned
    }
}

/// The name of each member that the edit may add, and its key as JSON with the colon.
fn addable_keys(edit: &ObjectEdit) -> impl Iterator<Item = (&String, &String)> {
    let parents = edit.nested.iter().map(|it| (&it.key, &it.json_key));
    parents.chain(edit.assignments.iter().map(|it| (&it.key, &it.json_key)))
}

/// Notes that the output has a member `name`, and returns whether it had one before. Returns `None`
/// if that is not among the [`addable_keys`].
fn mark_present(edit: &ObjectEdit, name: &str, is_present: &mut [bool]) -> Option<bool> {
    let index = addable_keys(edit).position(|(key, _)| key == name)?;
    Some(mem::replace(&mut is_present[index], true))
}

/// Removes the member that `out` has from `start` on, or else appends its comma.
fn end_member(is_removed: bool, start: usize, out: &mut Vec<u8>) {
    if is_removed { out.truncate(start) } else { out.push(b',') }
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
