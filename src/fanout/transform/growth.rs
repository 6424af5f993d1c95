//! Limits how much the messages that one input becomes may exceed that input.
//!
//! A source appends all messages of one input at once, and the memory budget can stop it only
//! between inputs. A short array of many elements, each of which gains a field or becomes a dead
//! letter, would otherwise take any amount of memory.

use std::ops::Range;

use super::scan::ScanError;
use super::{TransformBuffers, TransformDecisions, TransformInput, Transforms};
use crate::config::{Edit, FieldValue, ObjectEdit, OnMissingDestination, Transform};
use crate::fanout::dead_letter::letter_header_bytes;
use crate::fanout::route::{BoundRoute, NoColumns};

/// The most bytes that transforms and dead-letter headers may add to the messages of one input.
pub(crate) const MAX_INPUT_GROWTH_BYTES: usize = 24 << 20;
/// The length of the longest computed value, rounded up.
const COMPUTED_VALUE_BYTES: usize = 48;
/// The most bytes that `encode` can make of one byte. In Avro, `{}` takes a byte for each optional
/// field of its record, and a schema has room for fewer than 2,000 of those.
const MAX_ENCODED_BYTES_PER_BYTE: usize = 1024;

impl Transforms {
    /// Refuses a split whose `elements` would grow by more than [`MAX_INPUT_GROWTH_BYTES`]. `array`
    /// has the payload that was split, and the index of the transform after the split.
    pub(super) fn check_growth_of_split(
        &self,
        array: TransformInput<'_>,
        elements: &[Range<usize>],
        decisions: &TransformDecisions,
        scratch: &mut TransformBuffers,
    ) -> Result<(), ScanError> {
        let later = &self.plan.transforms[array.first_transform_index..];
        let has_dead_letters = self.plan.routing.admission.dead_letter.is_some();
        let letter_bytes = if has_dead_letters { letter_header_bytes(&self.plan) } else { 0 };
        let input_bytes = array.original_payload.len();
        let max_bytes = input_bytes + MAX_INPUT_GROWTH_BYTES;
        let worst_case = later.iter().fold(input_bytes, largest_output);
        if worst_case.saturating_add(elements.len() * letter_bytes) <= max_bytes {
            return Ok(());
        }
        // Only a trial run can tell. It keeps one element at a time.
        let mut output_bytes = 0;
        for range in elements {
            let original_payload = &array.original_payload[range.clone()];
            let mut rewritten = None;
            let mut decisions = decisions.clone();
            let element = TransformInput { original_payload, ..array };
            self.apply(element, &mut rewritten, &mut decisions, scratch, |_, _| {});
            output_bytes += rewritten.as_ref().map_or(range.len(), Vec::len);
            scratch.recycle_payload_buffer(rewritten.unwrap_or_default());
            if self.may_become_dead_letter(array.route, &decisions) {
                output_bytes += letter_bytes;
            }
            if output_bytes > max_bytes {
                return Err(ScanError::TooMuchOutput);
            }
        }
        Ok(())
    }

    fn may_become_dead_letter(&self, route: &BoundRoute, decisions: &TransformDecisions) -> bool {
        let intent = route.intent(decisions.choice.as_ref(), None, &NoColumns);
        decisions.unreadable_and_refused.is_some()
            || match decisions.choice {
                Some(_) => intent.may_be_refused(),
                None => {
                    self.plan.routing.on_missing_destination == OnMissingDestination::DeadLetter
                }
            }
    }
}

/// An upper bound on what `transform` makes of payloads that have `bytes` in all.
fn largest_output(bytes: usize, transform: &Transform) -> usize {
    match transform {
        Transform::Fields(fields) => match &fields.edit {
            // An object takes at least two bytes.
            Edit::Object(edit) | Edit::Objects(edit) => {
                bytes.saturating_add((bytes / 2).saturating_mul(bytes_added_to_object(edit)))
            }
            Edit::Unwrap(_) => bytes,
        },
        Transform::Encode(_) => bytes.saturating_mul(MAX_ENCODED_BYTES_PER_BYTE),
        Transform::Rules
        | Transform::Route(_)
        | Transform::PartitionKey(_)
        | Transform::Split(_) => bytes,
    }
}

/// The most bytes that `edit` adds to one object, including the parents that it creates.
fn bytes_added_to_object(edit: &ObjectEdit) -> usize {
    let own = edit.assignments.iter().map(|assignment| {
        let value = match &assignment.value {
            FieldValue::Static(json) => json.len(),
            FieldValue::Computed(_) => COMPUTED_VALUE_BYTES,
        };
        assignment.json_key.len() + value + ",".len()
    });
    let parents = edit.nested.iter().filter(|nested| nested.edit.assigns());
    let nested = parents
        .map(|nested| nested.json_key.len() + "{},".len() + bytes_added_to_object(&nested.edit));
    own.chain(nested).sum()
}
