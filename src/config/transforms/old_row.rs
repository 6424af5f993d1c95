//! Extends the transforms that hide a column of a capture to the old row.
//!
//! The record of an UPDATE or a DELETE repeats the columns in a second field. A transform that
//! names only the new row would therefore let the hidden value reach Iggy.

use std::sync::Arc;

use super::Transform;
use super::fields::{Assignment, Edit, NestedEdit, ObjectEdit};
use super::json::quote;
use crate::config::{Dialect, EnvelopePlan, RoutedPlan};

/// Makes each transform of `plan` hide in the old row what it hides in the new row.
pub(in crate::config) fn cover(plan: &mut RoutedPlan) {
    let capture = plan.capture().filter(|it| matches!(it.envelope, EnvelopePlan::Record));
    let Some(capture) = capture else { return };
    // Without metadata, Iggy's format has the new row in `data.data`, but the old row as usual.
    let is_wrapped = plan.delivery.dialect == Dialect::Iggy && !capture.include_metadata;
    let (new, old) = match plan.delivery.dialect {
        Dialect::Debezium => ("after", "before"),
        Dialect::Own | Dialect::Iggy => ("data", "old_data"),
    };
    // The path, within the record, of the payload that the next transform sees.
    let mut place: Vec<String> = Vec::new();
    for transform in &mut Arc::make_mut(&mut plan.delivery).transforms {
        let fields = match transform {
            Transform::Fields(fields) => fields,
            Transform::Split(path) => {
                place.extend_from_slice(path);
                continue;
            }
            _ => continue,
        };
        match &mut fields.edit {
            Edit::Unwrap(path) => place.extend_from_slice(path),
            Edit::Object(edit) | Edit::Objects(edit) if fields.hides => match place.as_slice() {
                [] if edit.filter.is_some() => filter_old_row(edit, new, old),
                [] => hide_in_old_row(edit, new, old, is_wrapped),
                // A DELETE has no such path in its new row, and so keeps its whole record.
                [row, inner @ ..] if row == new && !inner.is_empty() && edit.filter.is_none() => {
                    let model = edit.clone();
                    edit.at(&[old.to_owned()]).at(inner).hide_like(&model);
                }
                _ => {}
            },
            Edit::Object(_) | Edit::Objects(_) => {}
        }
    }
}

/// `edit` deletes or masks fields of the record. `is_wrapped` means that the field `new` has the
/// row in another field of the same name.
fn hide_in_old_row(edit: &mut ObjectEdit, new: &str, old: &str, is_wrapped: bool) {
    if edit.deleted.iter().any(|name| name == new) {
        edit.deleted.push(old.to_owned());
    }
    let masks = edit.assignments.iter().filter(|it| it.key == new && it.masks());
    let masks: Vec<Assignment> = masks.map(|it| it.mask_for(old)).collect();
    edit.assignments.extend(masks);
    let mut model = edit_of(edit, new);
    if is_wrapped {
        model = model.and_then(|wrapper| edit_of(&wrapper, new));
    }
    if let Some(model) = model {
        edit.at(&[old.to_owned()]).hide_like(&model);
    }
}

/// `edit` filters the record. If it keeps only some columns of the new row, then it must not keep
/// the old row whole.
fn filter_old_row(edit: &mut ObjectEdit, new: &str, old: &str) {
    let (Some(model), Some(filter)) = (edit_of(edit, new), &mut edit.filter) else { return };
    let keeps = |row: &str| filter.keep_fields.iter().any(|name| name == row);
    if keeps(new) || !keeps(old) {
        return;
    }
    filter.keep_fields.retain(|name| name != old);
    if edit_of(edit, old).is_none() {
        let json_key = quote(old) + ":";
        edit.nested.push(NestedEdit { key: old.to_owned(), json_key, edit: model });
    }
}

/// A copy of what `edit` does within its member `key`.
fn edit_of(edit: &ObjectEdit, key: &str) -> Option<ObjectEdit> {
    edit.nested.iter().find(|it| it.key == key).map(|it| it.edit.clone())
}
