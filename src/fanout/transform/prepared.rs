//! Holds a source's message after the transforms have been applied. If a transform splits the
//! message into several, it yields each of them in turn.

use std::ops::Range;

use twox_hash::XxHash3_128;

use super::split::element_id;
use super::{
    TransformBuffers, TransformDecisions, TransformInput, TransformOutcome, without_members,
};
use crate::config::Transform;
use crate::fanout::naming::{Named, Stripped, shortened};
use crate::fanout::route::{BoundRoute, CHOSEN_KEY, Columns};
use crate::fanout::stamp::MessagePosition;
use crate::fanout::writer::SourceMessage;
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::frame::MAX_REQUEST;

/// A transformed payload with a size in this range becomes the buffer of its record, which avoids a
/// copy. A larger one is copied, because it may be refused and is then needed to describe the
/// message.
const MOVED_PAYLOAD_SIZES: Range<usize> = (4 << 20)..MAX_REQUEST - HEADER_ROOM;
/// The bytes reserved for the user headers behind a payload that becomes its record's buffer.
const HEADER_ROOM: usize = 128 << 10;

/// A message with the route and the payload that the transforms gave it.
pub(crate) struct TransformedMessage<'r, M> {
    /// The route that applies after the transforms. It has no transforms of its own.
    pub route: &'r BoundRoute,
    /// Set if the payload was too large to render, and so was not transformed: a lower bound on its
    /// size.
    pub too_large: Option<usize>,
    /// What the transforms decided. If one that edits fields refused the message, the payload is
    /// replaced by the [`SourceMessage::key`].
    pub decisions: TransformDecisions<'r>,
    /// The route that the source passed in, which includes the transforms.
    source_route: &'r BoundRoute,
    message: Named<M>,
    stripped: Stripped,
    /// The rendered or transformed payload, or `None` if the source's message writes its own.
    payload: Option<Vec<u8>>,
    /// The encoded headers, if the transforms may read them.
    headers: Vec<u8>,
    split: Option<Box<SplitProgress<'r>>>,
}

/// The state of a message that `split` turns into one message for each element of an array.
struct SplitProgress<'r> {
    /// The payload that contains the array, or `None` if that is the source's own payload.
    array_payload: Option<Vec<u8>>,
    elements: Vec<Range<usize>>,
    /// The number of elements taken so far, including the current one.
    elements_taken: usize,
    /// The id and origin time of the present element.
    identity: (u128, u64),
    /// The id and origin time of the message that was split.
    parent_identity: (u128, u64),
    /// What the transforms before the split have decided.
    decisions: TransformDecisions<'r>,
    /// The index of the transform after the split.
    next_transform: usize,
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
        prepared.prepare(scratch, observe)?;
        Ok(prepared)
    }

    /// Applies the transforms in place, to a message from [`TransformedMessage::untransformed`].
    #[inline]
    pub fn prepare(
        &mut self,
        scratch: &mut TransformBuffers,
        observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> Result<(), M::Error> {
        self.stripped = self.source_route.stripped_of(&self.message);
        self.transform(scratch, observe)
    }

    /// Restores the routing columns that `strip` removed. A dead letter needs them, because its
    /// topic's name does not carry their values.
    pub fn keep_all_columns(&mut self, scratch: &mut TransformBuffers) -> Result<(), M::Error> {
        if self.split.is_some() || std::mem::take(&mut self.stripped).as_slice().is_empty() {
            return Ok(());
        }
        scratch.recycle(self.payload.take().unwrap_or_default());
        self.transform(scratch, |_, _| {})
    }

    #[inline]
    fn transform(
        &mut self,
        scratch: &mut TransformBuffers,
        mut observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> Result<(), M::Error> {
        let Some((untransformed, transforms)) = self.source_route.transforms() else {
            return Ok(());
        };
        self.route = untransformed;
        let message = &mut self.message.row;
        if message.payload().is_none() {
            let mut rendered = scratch.take_buffer();
            match message.write_payload(&mut rendered, self.stripped.as_slice()) {
                Ok(()) => self.payload = Some(rendered),
                Err(LeftOut::TooLarge(size)) => {
                    self.too_large = Some(size);
                    return Ok(());
                }
                Err(LeftOut::Declined(why)) => {
                    scratch.recycle(rendered);
                    return Err(why);
                }
            }
        }
        let identity = message.identity();
        // A payload that is not a JSON object may be a web form. Only the content type can tell, so
        // the headers are needed.
        let first =
            self.payload.as_deref().or(message.payload()).and_then(|payload| payload.first());
        if (transforms.reads_headers || first != Some(&b'{')) && self.headers.is_empty() {
            self.headers = std::mem::take(&mut scratch.headers);
            self.headers.extend_from_slice(message.request_headers());
            message.write_headers(&mut self.headers);
        }
        let original = message.payload().unwrap_or_default();
        let input = TransformInput { original, headers: &self.headers, identity, first: 0 };
        match transforms.apply(input, &mut self.payload, &mut self.decisions, scratch, &mut observe)
        {
            None => self.finish(untransformed, scratch),
            Some((elements, next_transform)) => {
                self.split = Some(Box::new(SplitProgress {
                    array_payload: self.payload.take(),
                    elements,
                    elements_taken: 0,
                    identity,
                    parent_identity: identity,
                    decisions: std::mem::take(&mut self.decisions),
                    next_transform,
                }));
                self.next_element(scratch, observe);
            }
        }
        Ok(())
    }

    /// Whether `split` found an empty array, so that the source's message yields no message at all.
    #[inline]
    pub fn is_empty_split(&self) -> bool {
        self.split.as_ref().is_some_and(|split| split.elements.is_empty())
    }

    /// Moves on to the next element of a split, and applies the remaining transforms to it. Returns
    /// false if there is none.
    #[inline]
    pub fn next_element(
        &mut self,
        scratch: &mut TransformBuffers,
        observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> bool {
        let Some(split) = self.split.as_deref_mut() else { return false };
        let Some(range) = split.elements.get(split.elements_taken).cloned() else { return false };
        let Some((untransformed, transforms)) = self.source_route.transforms() else {
            return false;
        };
        let array_payload =
            split.array_payload.as_deref().or(self.message.row.payload()).unwrap_or_default();
        let original = &array_payload[range];
        split.identity.0 = element_id(
            split.parent_identity.0,
            split.parent_identity.1,
            split.elements_taken,
            original,
        );
        split.elements_taken += 1;
        self.decisions = split.decisions;
        // If a transform before the split could not read the payload, count that once, with the
        // first element, and not for every element.
        split.decisions.passed = None;
        scratch.recycle(self.payload.take().unwrap_or_default());
        let (identity, first) = (split.identity, split.next_transform);
        let input = TransformInput { original, headers: &self.headers, identity, first };
        transforms.apply(input, &mut self.payload, &mut self.decisions, scratch, observe);
        if self.payload.is_none() {
            self.payload.insert(scratch.take_buffer()).extend_from_slice(original);
        }
        self.finish(untransformed, scratch);
        true
    }

    /// Adopts the route that the transforms chose. If a transform refused the message, its payload
    /// is replaced by its key, because it may still contain fields that were to be removed.
    #[inline]
    fn finish(&mut self, untransformed: &'r BoundRoute, scratch: &mut TransformBuffers) {
        self.route = self.decisions.route.unwrap_or(untransformed);
        // The `encode` transform runs after all field edits. A payload that it refuses has already
        // lost the fields that were to be removed, so it need not be hidden.
        if self.decisions.refused.is_some_and(|refusal| !refusal.is_encoding) {
            // Keep only the key. A field that was to be removed must not reach any topic, not even
            // the dead-letter topic.
            let key = self.redacted_key();
            scratch.recycle(self.payload.replace(key).unwrap_or_default());
        }
        scratch.trim();
    }

    /// The row's key without the columns that the transforms remove, or `None` if they remove none.
    /// This matters with `REPLICA IDENTITY FULL`, where every column is in the key.
    fn key_without_removed_columns(&self) -> Option<String> {
        let (_, transforms) =
            self.source_route.transforms().filter(|(_, transforms)| transforms.plan.has_tables)?;
        let key = String::from_utf8_lossy(&self.message.row.key()).into_owned();
        let rest = without_members(&key, |name| transforms.removes(name));
        (rest != key).then_some(rest)
    }

    fn redacted_key(&self) -> Vec<u8> {
        self.key_without_removed_columns()
            .map_or_else(|| self.message.row.key(), String::into_bytes)
    }

    /// The text to show in place of a row's routing values, if the transforms remove one of those
    /// columns.
    fn redacted_routing_value(&self) -> Option<String> {
        let (_, transforms) = self.source_route.transforms()?;
        let (_, name) =
            self.source_route.columns_read().find(|(_, name)| transforms.removes(name))?;
        Some(format!("a value of {name} that a transform removes"))
    }

    /// Wraps a message without applying the transforms. [`TransformedMessage::prepare`] applies
    /// them.
    #[inline]
    pub fn untransformed(route: &'r BoundRoute, message: M) -> TransformedMessage<'r, M> {
        let (message, stripped) = (Named::new(route, message), Stripped::default());
        TransformedMessage {
            route,
            too_large: None,
            decisions: TransformDecisions::default(),
            source_route: route,
            message,
            stripped,
            payload: None,
            headers: Vec::new(),
            split: None,
        }
    }

    /// Returns the message's buffers to `scratch`, for the next message.
    #[inline]
    pub fn recycle(mut self, scratch: &mut TransformBuffers) {
        if let Some(buffer) = self.payload {
            scratch.recycle(buffer);
        }
        if self.headers.capacity() > 0 {
            self.headers.clear();
            scratch.headers = self.headers;
        }
    }
}

impl<M: SourceMessage> Columns for &mut TransformedMessage<'_, M> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        match index {
            CHOSEN_KEY => self.decisions.key.as_ref().map(|hash| &hash[..]),
            _ => self.message.text(index),
        }
    }
}

impl<M: SourceMessage> SourceMessage for &mut TransformedMessage<'_, M> {
    type Error = M::Error;

    fn identity(&mut self) -> (u128, u64) {
        match &self.split {
            Some(split) => split.identity,
            None => self.message.row.identity(),
        }
    }

    /// The value by which `exactly_once` recognizes the message. For an element of a split array it
    /// includes a hash of the element's bytes, because reading the same source position again may
    /// yield a different array.
    fn position(&mut self) -> MessagePosition {
        let position = self.message.row.position();
        let Some(split) = self.split.as_deref() else { return position };
        let array_payload =
            split.array_payload.as_deref().or(self.message.row.payload()).unwrap_or_default();
        let range = split.elements[..split.elements_taken].last().cloned().unwrap_or_default();
        position.mixed(XxHash3_128::oneshot_with_seed(
            split.elements_taken as u64,
            &array_payload[range],
        ))
    }

    fn has_opaque_headers(&self) -> bool {
        self.message.row.has_opaque_headers()
    }

    fn payload(&self) -> Option<&[u8]> {
        self.payload.as_deref().or_else(|| self.message.row.payload())
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<M::Error>> {
        let Some(payload) = &self.payload else {
            return self.message.row.write_payload(out, self.stripped.as_slice());
        };
        if MOVED_PAYLOAD_SIZES.contains(&payload.len()) {
            append_in_place(out, self.payload.take().unwrap_or_default());
        } else {
            out.extend_from_slice(payload);
        }
        Ok(())
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        self.message.row.write_headers(out);
    }

    fn request_headers(&self) -> &[u8] {
        self.message.row.request_headers()
    }

    fn key(&self) -> Vec<u8> {
        self.redacted_key()
    }

    fn describe(&self) -> String {
        let element =
            self.split.as_ref().map(|split| format!("element {} of ", split.elements_taken));
        let row = match self.key_without_removed_columns() {
            Some(key) => self.message.row.describe_with_key(&shortened(key.as_bytes())),
            None => self.message.row.describe(),
        };
        element.unwrap_or_default() + &row
    }

    fn routed_field(&self) -> Option<String> {
        match self.decisions.refused {
            Some(why) => Some(format!("a payload that {} refuses: {}", why.transform, why.cause)),
            None => {
                let (_, transforms) = self.source_route.transforms()?;
                let field = self
                    .payload()
                    .and_then(|payload| transforms.describe_field(payload, &self.headers));
                field.or_else(|| self.redacted_routing_value())
            }
        }
    }

    fn mark_held(&mut self) {
        self.message.row.mark_held();
    }
}

/// Appends `payload` to `out` by moving the short `out` into the payload's buffer, so that no
/// second large buffer is needed.
#[cold]
fn append_in_place(out: &mut Vec<u8>, mut payload: Vec<u8>) {
    let len = payload.len();
    payload.reserve_exact(out.len() + HEADER_ROOM);
    payload.extend_from_slice(out);
    payload.copy_within(..len, out.len());
    payload[..out.len()].copy_from_slice(out);
    payload.shrink_to(payload.len() + HEADER_ROOM);
    *out = payload;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_follows_what_the_record_has_whichever_is_longer() {
        for (record, payload) in [("", "abc"), ("12", "abcde"), ("12345", "ab")] {
            let mut out = record.as_bytes().to_vec();
            append_in_place(&mut out, payload.into());
            assert_eq!(out, format!("{record}{payload}").into_bytes());
        }
    }
}
