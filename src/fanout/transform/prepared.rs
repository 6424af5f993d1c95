//! A source's message after the transforms.

use std::ops::Range;

use super::scan::ScanError;
use super::{Outcome, Scratch};
use crate::config::Transform;
use crate::fanout::naming::{Named, Stripped};
use crate::fanout::route::{BoundRoute, Columns};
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
    /// The first field transform that could not parse the payload, and why.
    pub unparsed: Option<(&'static str, ScanError)>,
    /// The route that the source gave.
    bound: &'r BoundRoute,
    message: Named<M>,
    stripped: Stripped,
    /// `None`: the message writes its own payload.
    payload: Option<Vec<u8>>,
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
        it.stripped = route.stripped_of(&it.message);
        it.transform(scratch, observe)?;
        Ok(it)
    }

    /// Puts the stripped columns back, for a message that does not reach the name that has them.
    pub fn keep_all_columns(&mut self, scratch: &mut Scratch) -> Result<(), M::Error> {
        if std::mem::take(&mut self.stripped).as_slice().is_empty() {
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
        let original = message.payload().unwrap_or_default();
        let observe = |transform: &Transform, outcome: Outcome<'_>| {
            if let Outcome::Unreadable(error) = outcome
                && !matches!(transform, Transform::Route(_))
            {
                self.unparsed.get_or_insert((transform.name(), error));
            }
            observe(transform, outcome);
        };
        let chosen = transforms.apply(original, &mut self.payload, identity, scratch, observe);
        self.route = chosen.unwrap_or(untransformed);
        Ok(())
    }

    /// The message without its transforms, for one that is too large to render.
    #[inline]
    pub fn unread(route: &'r BoundRoute, message: M) -> Prepared<'r, M> {
        let (message, stripped) = (Named::new(route, message), Stripped::default());
        Prepared {
            route,
            too_large: None,
            unparsed: None,
            bound: route,
            message,
            stripped,
            payload: None,
        }
    }

    /// Returns the payload's buffer for the next message.
    #[inline]
    pub fn recycle(self, scratch: &mut Scratch) {
        if let Some(buffer) = self.payload {
            scratch.recycle(buffer);
        }
    }
}

impl<M: Message> Columns for &mut Prepared<'_, M> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.message.text(index)
    }
}

impl<M: Message> Message for &mut Prepared<'_, M> {
    type Error = M::Error;

    fn identity(&mut self) -> (u128, u64) {
        self.message.row.identity()
    }

    /// Messages that the transforms make of one differ in their ids, and so in their positions.
    fn position(&mut self) -> Position {
        let difference = self.identity().0 ^ self.message.row.identity().0;
        self.message.row.position().mixed(difference)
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

    fn key(&self) -> Vec<u8> {
        self.message.row.key()
    }

    fn describe(&self) -> String {
        self.message.row.describe()
    }

    fn routed_field(&self) -> Option<String> {
        self.bound.transforms()?.1.describe_field(self.payload()?)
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
