//! A source's message after the transforms. After a split, it is each element in turn.

use std::ops::Range;

use twox_hash::XxHash3_128;

use super::split::element_id;
use super::{Decisions, Input, Outcome, Scratch, without};
use crate::config::Transform;
use crate::fanout::naming::{Named, Stripped, shortened};
use crate::fanout::route::{BoundRoute, CHOSEN_KEY, Columns};
use crate::fanout::stamp::Position;
use crate::fanout::writer::Message;
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::frame::MAX_REQUEST;

/// A transformed payload of this size becomes its record's buffer instead of being copied to it. A
/// larger one may be refused, and is then needed for the description.
const MOVED: Range<usize> = (4 << 20)..MAX_REQUEST - HEADERS;
/// Room for the user headers after such a payload.
const HEADERS: usize = 128 << 10;

/// A message with the route and the payload that the transforms gave it.
pub(crate) struct Prepared<'r, M> {
    /// It has no transforms.
    pub route: &'r BoundRoute,
    /// The least size of a payload that was too large to render, and so was not transformed.
    pub too_large: Option<usize>,
    /// If an edit refuses the message, its payload is only its [`Message::key`].
    pub decisions: Decisions<'r>,
    /// The route that the source gave.
    bound: &'r BoundRoute,
    message: Named<M>,
    stripped: Stripped,
    /// `None`: the message writes its own payload.
    payload: Option<Vec<u8>>,
    /// The encoded headers, if the transforms may read them.
    headers: Vec<u8>,
    split: Option<Box<Split<'r>>>,
}

/// The progress through the elements of an array.
struct Split<'r> {
    /// The payload with the array. `None`: that of the source's message.
    whole: Option<Vec<u8>>,
    elements: Vec<Range<usize>>,
    /// The number of elements so far, including the present one.
    taken: usize,
    /// The id and origin time of the present element.
    identity: (u128, u64),
    /// The id and origin time of the message that was split.
    parent: (u128, u64),
    /// What the transforms before the split have decided.
    decisions: Decisions<'r>,
    /// The index of the transform after the split.
    next_transform: usize,
}

impl<'r, M: Message> Prepared<'r, M> {
    /// Applies the transforms of `route`, if it has any, and tells `observe` what each one did.
    #[inline]
    pub fn new(
        route: &'r BoundRoute,
        message: M,
        scratch: &mut Scratch,
        observe: impl FnMut(&Transform, Outcome<'_>),
    ) -> Result<Prepared<'r, M>, M::Error> {
        let mut it = Prepared::unread(route, message);
        it.prepare(scratch, observe)?;
        Ok(it)
    }

    /// Applies the transforms in place, to a message from [`Prepared::unread`].
    #[inline]
    pub fn prepare(
        &mut self,
        scratch: &mut Scratch,
        observe: impl FnMut(&Transform, Outcome<'_>),
    ) -> Result<(), M::Error> {
        self.stripped = self.bound.stripped_of(&self.message);
        self.transform(scratch, observe)
    }

    /// Puts the stripped columns back, for a message that does not reach the name that has them.
    pub fn keep_all_columns(&mut self, scratch: &mut Scratch) -> Result<(), M::Error> {
        if self.split.is_some() || std::mem::take(&mut self.stripped).as_slice().is_empty() {
            return Ok(());
        }
        scratch.recycle(self.payload.take().unwrap_or_default());
        self.transform(scratch, |_, _| {})
    }

    #[inline]
    fn transform(
        &mut self,
        scratch: &mut Scratch,
        mut observe: impl FnMut(&Transform, Outcome<'_>),
    ) -> Result<(), M::Error> {
        let Some((untransformed, transforms)) = self.bound.transforms() else { return Ok(()) };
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
        // A payload that is no object may be a form, which its content type tells.
        let first = self.payload.as_deref().or(message.payload()).and_then(|it| it.first());
        if (transforms.reads_headers || first != Some(&b'{')) && self.headers.is_empty() {
            self.headers = std::mem::take(&mut scratch.headers);
            self.headers.extend_from_slice(message.request_headers());
            message.write_headers(&mut self.headers);
        }
        let original = message.payload().unwrap_or_default();
        let input = Input { original, headers: &self.headers, identity, first: 0 };
        let results = (&mut self.payload, &mut self.decisions);
        match transforms.apply(input, results, scratch, &mut observe) {
            None => self.finish(untransformed, scratch),
            Some((elements, next_transform)) => {
                self.split = Some(Box::new(Split {
                    whole: self.payload.take(),
                    elements,
                    taken: 0,
                    identity,
                    parent: identity,
                    decisions: std::mem::take(&mut self.decisions),
                    next_transform,
                }));
                self.next_element(scratch, observe);
            }
        }
        Ok(())
    }

    /// Whether the source's message had an empty array, so that nothing is left of it.
    #[inline]
    pub fn is_nothing(&self) -> bool {
        self.split.as_ref().is_some_and(|split| split.elements.is_empty())
    }

    /// Becomes the next element of a split, if there is one.
    #[inline]
    pub fn next_element(
        &mut self,
        scratch: &mut Scratch,
        observe: impl FnMut(&Transform, Outcome<'_>),
    ) -> bool {
        let Some(split) = self.split.as_deref_mut() else { return false };
        let Some(range) = split.elements.get(split.taken).cloned() else { return false };
        let Some((untransformed, transforms)) = self.bound.transforms() else { return false };
        let whole = split.whole.as_deref().or(self.message.row.payload()).unwrap_or_default();
        let original = &whole[range];
        split.identity.0 = element_id(split.parent, split.taken, original);
        split.taken += 1;
        self.decisions = split.decisions;
        // The source's message counts once.
        split.decisions.passed = None;
        scratch.recycle(self.payload.take().unwrap_or_default());
        let (identity, first) = (split.identity, split.next_transform);
        let input = Input { original, headers: &self.headers, identity, first };
        transforms.apply(input, (&mut self.payload, &mut self.decisions), scratch, observe);
        if self.payload.is_none() {
            self.payload.insert(scratch.take_buffer()).extend_from_slice(original);
        }
        self.finish(untransformed, scratch);
        true
    }

    /// Acts on the decisions of the transforms.
    #[inline]
    fn finish(&mut self, untransformed: &'r BoundRoute, scratch: &mut Scratch) {
        self.route = self.decisions.route.unwrap_or(untransformed);
        // Every edit precedes an encoding.
        if self.decisions.refused.is_some_and(|it| it.transform != "encode") {
            // No topic may get a field that was to be removed, not even that of the dead letters.
            let key = self.shown_key();
            scratch.recycle(self.payload.replace(key).unwrap_or_default());
        }
        scratch.trim();
    }

    /// What is left of a row's key, if the transforms remove a column of it. With `REPLICA IDENTITY
    /// FULL`, every column is in the key.
    fn reduced_key(&self) -> Option<String> {
        let (_, transforms) = self.bound.transforms().filter(|it| it.1.plan.has_tables)?;
        let key = String::from_utf8_lossy(&self.message.row.key()).into_owned();
        let rest = without(&key, |name| transforms.removes(name));
        (rest != key).then_some(rest)
    }

    fn shown_key(&self) -> Vec<u8> {
        self.reduced_key().map_or_else(|| self.message.row.key(), String::into_bytes)
    }

    /// Stands for the values that routed a row, if the transforms remove one of them.
    fn removed_value(&self) -> Option<String> {
        let (_, transforms) = self.bound.transforms()?;
        let (_, name) = self.bound.columns_read().find(|it| transforms.removes(it.1))?;
        Some(format!("a value of {name} that a transform removes"))
    }

    /// The message without its transforms.
    #[inline]
    pub fn unread(route: &'r BoundRoute, message: M) -> Prepared<'r, M> {
        let (message, stripped) = (Named::new(route, message), Stripped::default());
        Prepared {
            route,
            too_large: None,
            decisions: Decisions::default(),
            bound: route,
            message,
            stripped,
            payload: None,
            headers: Vec::new(),
            split: None,
        }
    }

    /// Returns the buffers for the next message.
    #[inline]
    pub fn recycle(mut self, scratch: &mut Scratch) {
        if let Some(buffer) = self.payload {
            scratch.recycle(buffer);
        }
        if self.headers.capacity() > 0 {
            self.headers.clear();
            scratch.headers = self.headers;
        }
    }
}

impl<M: Message> Columns for &mut Prepared<'_, M> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        match index {
            CHOSEN_KEY => self.decisions.key.as_ref().map(|hash| &hash[..]),
            _ => self.message.text(index),
        }
    }
}

impl<M: Message> Message for &mut Prepared<'_, M> {
    type Error = M::Error;

    fn identity(&mut self) -> (u128, u64) {
        match &self.split {
            Some(split) => split.identity,
            None => self.message.row.identity(),
        }
    }

    /// An element's position covers its bytes, because a replay may split another array.
    fn position(&mut self) -> Position {
        let position = self.message.row.position();
        let Some(split) = self.split.as_deref() else { return position };
        let whole = split.whole.as_deref().or(self.message.row.payload()).unwrap_or_default();
        let range = split.elements[..split.taken].last().cloned().unwrap_or_default();
        position.mixed(XxHash3_128::oneshot_with_seed(split.taken as u64, &whole[range]))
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
        if MOVED.contains(&payload.len()) {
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
        self.shown_key()
    }

    fn describe(&self) -> String {
        let element = self.split.as_ref().map(|split| format!("element {} of ", split.taken));
        let row = match self.reduced_key() {
            Some(key) => self.message.row.describe_with_key(&shortened(key.as_bytes())),
            None => self.message.row.describe(),
        };
        element.unwrap_or_default() + &row
    }

    fn routed_field(&self) -> Option<String> {
        match self.decisions.refused {
            Some(why) => Some(format!("a payload that {} refuses: {}", why.transform, why.cause)),
            None => {
                let (_, transforms) = self.bound.transforms()?;
                let field =
                    self.payload().and_then(|it| transforms.describe_field(it, &self.headers));
                field.or_else(|| self.removed_value())
            }
        }
    }

    fn mark_held(&mut self) {
        self.message.row.mark_held();
    }
}

/// Appends `payload` to `out` in the payload's own buffer.
#[cold]
fn append_in_place(out: &mut Vec<u8>, mut payload: Vec<u8>) {
    let len = payload.len();
    payload.reserve_exact(out.len() + HEADERS);
    payload.extend_from_slice(out);
    payload.copy_within(..len, out.len());
    payload[..out.len()].copy_from_slice(out);
    payload.shrink_to(payload.len() + HEADERS);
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
