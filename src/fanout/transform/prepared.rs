//! Holds a source's message after the transforms have been applied. If a transform splits the
//! message into several, it yields each of them in turn.

use std::ops::Range;

use twox_hash::XxHash3_128;

use super::split::element_message_id;
use super::{
    TransformBuffers, TransformDecisions, TransformInput, TransformOutcome, json_without_members,
};
use crate::config::Transform;
use crate::fanout::dead_letter::UntransformedPart;
use crate::fanout::naming::{Named, Stripped, shortened};
use crate::fanout::route::{BoundRoute, Columns, TRANSFORM_KEY_COLUMN_INDEX};
use crate::fanout::stamp::MessagePosition;
use crate::fanout::writer::SourceMessage;
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::frame::MAX_REQUEST;

/// A transformed payload with a size in this range becomes the buffer of its record, which avoids a
/// copy. A larger one is copied, because it may be refused and is then needed to describe the
/// message.
const ZERO_COPY_PAYLOAD_SIZES: Range<usize> = (4 << 20)..MAX_REQUEST - USER_HEADER_ROOM_BYTES;
/// The bytes reserved for the user headers behind a payload that becomes its record's buffer.
const USER_HEADER_ROOM_BYTES: usize = 128 << 10;

/// A message with the route and the payload that the transforms gave it.
pub(crate) struct TransformedMessage<'r, M> {
    /// The route that applies after the transforms. It has no transforms of its own.
    pub route_after_transforms: &'r BoundRoute,
    /// Set if the payload was too large to render, and so was not transformed: a lower bound on its
    /// size.
    pub oversized_payload_len: Option<usize>,
    /// What the transforms decided. If one that edits fields refused the message, the payload is
    /// the original one, or the [`SourceMessage::key`] if that must not be stored.
    pub decisions: TransformDecisions<'r>,
    /// The route that the source passed in, which includes the transforms.
    route_before_transforms: &'r BoundRoute,
    source_message: Named<M>,
    stripped_columns: Stripped,
    /// The rendered or transformed payload, or `None` if the source's message writes its own.
    payload: Option<Vec<u8>>,
    /// The encoded headers, if the transforms may read them.
    encoded_headers: Vec<u8>,
    split_progress: Option<Box<SplitProgress<'r>>>,
}

/// The state of a message that `split` turns into one message for each element of an array.
struct SplitProgress<'r> {
    /// The payload that contains the array, or `None` if that is the source's own payload.
    array_payload: Option<Vec<u8>>,
    element_ranges: Vec<Range<usize>>,
    /// The number of elements taken so far, including the current one.
    elements_taken: usize,
    /// The id and origin time of the present element.
    element_id_and_origin_us: (u128, u64),
    /// The id and origin time of the message that was split.
    parent_id_and_origin_us: (u128, u64),
    /// What the transforms before the split have decided.
    decisions_before_split: TransformDecisions<'r>,
    /// The index of the transform after the split.
    next_transform_index: usize,
}

impl<'r, M: SourceMessage> TransformedMessage<'r, M> {
    /// Applies the transforms of `route`, if it has any, and tells `observe` what each one did.
    #[inline]
    pub fn new(
        route: &'r BoundRoute,
        message: M,
        scratch: &mut TransformBuffers,
        observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> Result<TransformedMessage<'r, M>, M::Error> {
        let mut prepared = TransformedMessage::untransformed(route, message);
        prepared.strip_and_transform(scratch, observe)?;
        Ok(prepared)
    }

    /// Applies the transforms in place, to a message from [`TransformedMessage::untransformed`].
    #[inline]
    pub fn strip_and_transform(
        &mut self,
        scratch: &mut TransformBuffers,
        observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> Result<(), M::Error> {
        self.stripped_columns =
            self.route_before_transforms.stripped_columns_of_row(&self.source_message);
        self.apply_transforms(scratch, observe)
    }

    /// Restores the routing columns that `strip` removed. A dead letter needs them, because its
    /// topic's name does not carry their values.
    pub fn restore_stripped_columns(
        &mut self,
        scratch: &mut TransformBuffers,
    ) -> Result<(), M::Error> {
        if self.split_progress.is_some()
            || std::mem::take(&mut self.stripped_columns).as_slice().is_empty()
        {
            return Ok(());
        }
        scratch.recycle_payload_buffer(self.payload.take().unwrap_or_default());
        self.apply_transforms(scratch, |_, _| {})
    }

    #[inline]
    fn apply_transforms(
        &mut self,
        scratch: &mut TransformBuffers,
        mut observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> Result<(), M::Error> {
        let Some((untransformed, transforms)) =
            self.route_before_transforms.base_route_and_transforms()
        else {
            return Ok(());
        };
        self.route_after_transforms = untransformed;
        let message = &mut self.source_message.row;
        if message.payload().is_none() {
            let mut rendered = scratch.take_payload_buffer();
            match message.write_payload(&mut rendered, self.stripped_columns.as_slice()) {
                Ok(()) => self.payload = Some(rendered),
                Err(LeftOut::TooLarge(size)) => {
                    self.oversized_payload_len = Some(size);
                    return Ok(());
                }
                Err(LeftOut::Declined(why)) => {
                    scratch.recycle_payload_buffer(rendered);
                    return Err(why);
                }
            }
        }
        let identity = message.identity();
        // A payload that is not a JSON object may be a web form. Only the content type can tell, so
        // the headers are needed.
        let first =
            self.payload.as_deref().or(message.payload()).and_then(|payload| payload.first());
        if (transforms.reads_headers || first != Some(&b'{')) && self.encoded_headers.is_empty() {
            self.encoded_headers = std::mem::take(&mut scratch.spare_header_buffer);
            self.encoded_headers.extend_from_slice(message.request_headers());
            message.write_headers(&mut self.encoded_headers);
        }
        let original = message.payload().unwrap_or_default();
        let input = TransformInput {
            original_payload: original,
            headers: &self.encoded_headers,
            message_id_and_origin_us: identity,
            first_transform_index: 0,
        };
        match transforms.apply(input, &mut self.payload, &mut self.decisions, scratch, &mut observe)
        {
            None => self.choose_route_and_redact(untransformed, scratch),
            Some((elements, next_transform)) => {
                self.split_progress = Some(Box::new(SplitProgress {
                    array_payload: self.payload.take(),
                    element_ranges: elements,
                    elements_taken: 0,
                    element_id_and_origin_us: identity,
                    parent_id_and_origin_us: identity,
                    decisions_before_split: std::mem::take(&mut self.decisions),
                    next_transform_index: next_transform,
                }));
                self.advance_to_next_element(scratch, observe);
            }
        }
        Ok(())
    }

    /// Whether `split` found an empty array, so that the source's message yields no message at all.
    #[inline]
    pub fn is_empty_split(&self) -> bool {
        self.split_progress.as_ref().is_some_and(|split| split.element_ranges.is_empty())
    }

    /// Moves on to the next element of a split, and applies the remaining transforms to it. Returns
    /// false if there is none.
    #[inline]
    pub fn advance_to_next_element(
        &mut self,
        scratch: &mut TransformBuffers,
        observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> bool {
        let Some(split) = self.split_progress.as_deref_mut() else { return false };
        let Some(range) = split.element_ranges.get(split.elements_taken).cloned() else {
            return false;
        };
        let Some((untransformed, transforms)) =
            self.route_before_transforms.base_route_and_transforms()
        else {
            return false;
        };
        let array_payload = split
            .array_payload
            .as_deref()
            .or(self.source_message.row.payload())
            .unwrap_or_default();
        let original = &array_payload[range];
        split.element_id_and_origin_us.0 = element_message_id(
            split.parent_id_and_origin_us.0,
            split.parent_id_and_origin_us.1,
            split.elements_taken,
            original,
        );
        split.elements_taken += 1;
        self.decisions = split.decisions_before_split;
        // If a transform before the split could not read the payload, count that once, with the
        // first element, and not for every element.
        split.decisions_before_split.unreadable_but_passed = None;
        scratch.recycle_payload_buffer(self.payload.take().unwrap_or_default());
        let identity = split.element_id_and_origin_us;
        let first = split.next_transform_index;
        let input = TransformInput {
            original_payload: original,
            headers: &self.encoded_headers,
            message_id_and_origin_us: identity,
            first_transform_index: first,
        };
        transforms.apply(input, &mut self.payload, &mut self.decisions, scratch, observe);
        if self.payload.is_none() {
            self.payload.insert(scratch.take_payload_buffer()).extend_from_slice(original);
        }
        self.choose_route_and_redact(untransformed, scratch);
        true
    }

    /// Adopts the route that the transforms chose, and sets the payload of a refused message.
    #[inline]
    fn choose_route_and_redact(
        &mut self,
        untransformed: &'r BoundRoute,
        scratch: &mut TransformBuffers,
    ) {
        let chosen = self.decisions.chosen_route.filter(|_| !untransformed.is_pinned());
        self.route_after_transforms = chosen.unwrap_or(untransformed);
        if let Some(template) = self.route_after_transforms.value_template() {
            self.source_message.set_topic_of_value(template.topic(&scratch.unmapped_value));
        }
        // The `encode` transform runs after all field edits. A payload that it refuses has already
        // lost the fields that were to be removed, so it stays as it is.
        if self
            .decisions
            .unreadable_and_refused
            .is_some_and(|refusal| !refusal.is_from_encode_transform)
        {
            self.replace_refused_payload(scratch);
        }
        scratch.free_oversized_buffers();
    }

    /// Returns to the original payload, so that a replay can transform it again. If the source
    /// hides fields, only the key is kept, because those must not reach even the dead-letter topic.
    #[cold]
    fn replace_refused_payload(&mut self, scratch: &mut TransformBuffers) {
        let payload = match self.untransformed_part() {
            None => Some(self.redacted_key()),
            Some(UntransformedPart::Element) => Some(self.current_element().to_vec()),
            Some(UntransformedPart::Message) => {
                // The source's message writes its payload again, with its routing columns.
                self.stripped_columns = Stripped::default();
                None
            }
        };
        let replaced = std::mem::replace(&mut self.payload, payload);
        scratch.recycle_payload_buffer(replaced.unwrap_or_default());
    }

    /// What the dead letter holds if `split` or a field transform refuses this message, or `None`
    /// if it holds only the key.
    pub fn untransformed_part(&self) -> Option<UntransformedPart> {
        let (_, transforms) = self.route_before_transforms.base_route_and_transforms()?;
        transforms.keeps_refused_payload.then_some(match self.split_progress {
            Some(_) => UntransformedPart::Element,
            None => UntransformedPart::Message,
        })
    }

    /// The present element of a split, as the array has it.
    fn current_element(&self) -> &[u8] {
        let Some(split) = self.split_progress.as_deref() else { return &[] };
        let array_payload = split.array_payload.as_deref().or(self.source_message.row.payload());
        let range = split.element_ranges[..split.elements_taken].last().cloned();
        &array_payload.unwrap_or_default()[range.unwrap_or_default()]
    }

    /// The row's key without the columns that the transforms remove, or `None` if they remove none.
    /// This matters with `REPLICA IDENTITY FULL`, where every column is in the key.
    fn key_without_removed_columns(&self) -> Option<String> {
        let (_, transforms) = self
            .route_before_transforms
            .base_route_and_transforms()
            .filter(|(_, transforms)| transforms.plan.has_tables)?;
        let key = String::from_utf8_lossy(&self.source_message.row.key()).into_owned();
        let rest = json_without_members(&key, |name| transforms.may_remove_column(name));
        (rest != key).then_some(rest)
    }

    fn redacted_key(&self) -> Vec<u8> {
        self.key_without_removed_columns()
            .map_or_else(|| self.source_message.row.key(), String::into_bytes)
    }

    /// The text to show in place of a row's routing values, if the transforms remove one of those
    /// columns.
    fn redacted_routing_value(&self) -> Option<String> {
        let (_, transforms) = self.route_before_transforms.base_route_and_transforms()?;
        let (_, name) = self
            .route_before_transforms
            .columns_read_by_routing()
            .find(|(_, name)| transforms.may_remove_column(name))?;
        Some(format!("a value of {name} that a transform removes"))
    }

    /// Wraps a message without applying the transforms. [`TransformedMessage::strip_and_transform`]
    /// applies them.
    #[inline]
    pub fn untransformed(route: &'r BoundRoute, message: M) -> TransformedMessage<'r, M> {
        let message = Named::new(route, message);
        let stripped = Stripped::default();
        TransformedMessage {
            route_after_transforms: route,
            oversized_payload_len: None,
            decisions: TransformDecisions::default(),
            route_before_transforms: route,
            source_message: message,
            stripped_columns: stripped,
            payload: None,
            encoded_headers: Vec::new(),
            split_progress: None,
        }
    }

    /// Returns the message's buffers to `scratch`, for the next message.
    #[inline]
    pub fn recycle_buffers(mut self, scratch: &mut TransformBuffers) {
        if let Some(buffer) = self.payload {
            scratch.recycle_payload_buffer(buffer);
        }
        if self.encoded_headers.capacity() > 0 {
            self.encoded_headers.clear();
            scratch.spare_header_buffer = self.encoded_headers;
        }
    }
}

impl<M: SourceMessage> Columns for &mut TransformedMessage<'_, M> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        match index {
            TRANSFORM_KEY_COLUMN_INDEX => {
                self.decisions.partition_key_hash.as_ref().map(|hash| &hash[..])
            }
            _ => self.source_message.text(index),
        }
    }
}

impl<M: SourceMessage> SourceMessage for &mut TransformedMessage<'_, M> {
    type Error = M::Error;

    fn identity(&mut self) -> (u128, u64) {
        match &self.split_progress {
            Some(split) => split.element_id_and_origin_us,
            None => self.source_message.row.identity(),
        }
    }

    /// The value by which `exactly_once` recognizes the message. For an element of a split array it
    /// includes a hash of the element's bytes, because reading the same source position again may
    /// yield a different array.
    fn position(&mut self) -> MessagePosition {
        let position = self.source_message.row.position();
        let Some(split) = self.split_progress.as_deref() else { return position };
        let seed = split.elements_taken as u64;
        position.mixed(XxHash3_128::oneshot_with_seed(seed, self.current_element()))
    }

    fn has_opaque_headers(&self) -> bool {
        self.source_message.row.has_opaque_headers()
    }

    fn payload(&self) -> Option<&[u8]> {
        self.payload.as_deref().or_else(|| self.source_message.row.payload())
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<M::Error>> {
        let Some(payload) = &self.payload else {
            return self.source_message.row.write_payload(out, self.stripped_columns.as_slice());
        };
        if ZERO_COPY_PAYLOAD_SIZES.contains(&payload.len()) {
            append_reusing_payload_buffer(out, self.payload.take().unwrap_or_default());
        } else {
            out.extend_from_slice(payload);
        }
        Ok(())
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        self.source_message.row.write_headers(out);
    }

    fn request_headers(&self) -> &[u8] {
        self.source_message.row.request_headers()
    }

    fn key(&self) -> Vec<u8> {
        self.redacted_key()
    }

    fn describe(&self) -> String {
        let element = self
            .split_progress
            .as_ref()
            .map(|split| format!("element {} of ", split.elements_taken));
        let row = match self.key_without_removed_columns() {
            Some(key) => self.source_message.row.describe_with_key(&shortened(key.as_bytes())),
            None => self.source_message.row.describe(),
        };
        element.unwrap_or_default() + &row
    }

    fn routed_field(&self) -> Option<String> {
        match self.decisions.unreadable_and_refused {
            Some(why) => {
                Some(format!("a payload that {} refuses: {}", why.transform_name, why.cause))
            }
            None => {
                let (_, transforms) = self.route_before_transforms.base_route_and_transforms()?;
                let field = self.payload().and_then(|payload| {
                    transforms.describe_routing_field(payload, &self.encoded_headers)
                });
                field.or_else(|| self.redacted_routing_value())
            }
        }
    }

    fn has_unmapped_value(&self) -> bool {
        self.decisions.has_unmapped_value
    }

    fn mark_held(&mut self) {
        self.source_message.row.mark_held();
    }
}

/// Appends `payload` to `out` by moving the short `out` into the payload's buffer, so that no
/// second large buffer is needed.
#[cold]
fn append_reusing_payload_buffer(out: &mut Vec<u8>, mut payload: Vec<u8>) {
    let len = payload.len();
    payload.reserve_exact(out.len() + USER_HEADER_ROOM_BYTES);
    payload.extend_from_slice(out);
    payload.copy_within(..len, out.len());
    payload[..out.len()].copy_from_slice(out);
    payload.shrink_to(payload.len() + USER_HEADER_ROOM_BYTES);
    *out = payload;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_follows_what_the_record_has_whichever_is_longer() {
        for (record, payload) in [("", "abc"), ("12", "abcde"), ("12345", "ab")] {
            let mut out = record.as_bytes().to_vec();
            append_reusing_payload_buffer(&mut out, payload.into());
            assert_eq!(out, format!("{record}{payload}").into_bytes());
        }
    }
}
