//! Splits the body of a webhook request into messages, and gives each its id. The body is either
//! one message, or has one message on each line that is not blank.

use std::convert::Infallible;

use twox_hash::XxHash3_128;

use super::{HttpReply, Submission};
use crate::fanout::route::Columns;
use crate::fanout::transform::max_messages_per_payload;
use crate::fanout::writer::SourceMessage;
use crate::iggy_wire::assemble::LeftOut;
use crate::time::UnixMicros;

const BOM: &[u8] = "\u{feff}".as_bytes();

/// The messages of a request; at least one.
pub(super) struct Messages<'a> {
    submission: &'a Submission,
    /// The id of the first message. Those of the others count up from it.
    first_id: u128,
    received_at: u64,
}

impl<'a> Messages<'a> {
    /// Counts the messages, or gives the reply to a body that has none or too many.
    pub fn of(
        submission: &'a Submission,
        id_seed: u64,
        now: UnixMicros,
        rng: &mut fastrand::Rng,
    ) -> Result<Messages<'a>, HttpReply> {
        let max = max_messages_per_payload(submission.headers.len());
        match payloads(submission).count() {
            0 => return Err(HttpReply::Empty),
            count if count > max => {
                let text = format!("the body has {count} lines; send at most {max} in a request");
                return Err(HttpReply::TooLarge(text));
            }
            _ => {}
        }
        let first_id = match &submission.delivery_id {
            Some(id) => XxHash3_128::oneshot_with_seed(id_seed, id),
            None => rng.u128(..),
        };
        Ok(Messages { submission, first_id, received_at: now.0 })
    }

    pub fn iter(&self) -> impl Iterator<Item = Webhook<'a>> {
        let Messages { submission, first_id, received_at } = *self;
        (0..).zip(payloads(submission)).map(move |(number, payload)| Webhook {
            // Iggy replaces the id 0 with one of its own.
            id: first_id.wrapping_add(number).max(1),
            received_at,
            payload,
            submission,
        })
    }
}

/// The whole body, or each of its lines that is not blank, without its line ending.
fn payloads(submission: &Submission) -> impl Iterator<Item = &[u8]> {
    let body = &submission.body[..];
    let is_lines = submission.is_lines;
    let text = if is_lines { body.strip_prefix(BOM).unwrap_or(body) } else { &[] };
    let mut start = 0;
    let lines = memchr::memchr_iter(b'\n', text).chain([text.len()]).map(move |end| {
        let line = &text[std::mem::replace(&mut start, end + 1)..end];
        line.strip_suffix(b"\r").unwrap_or(line)
    });
    let whole = (!is_lines && !body.is_empty()).then_some(body);
    lines.filter(|line| !line.trim_ascii().is_empty()).chain(whole)
}

/// One message.
pub(super) struct Webhook<'a> {
    id: u128,
    received_at: u64,
    payload: &'a [u8],
    submission: &'a Submission,
}

impl Columns for Webhook<'_> {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}

impl SourceMessage for Webhook<'_> {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (self.id, self.received_at)
    }

    fn payload(&self) -> Option<&[u8]> {
        Some(self.payload)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend_from_slice(self.payload);
        Ok(())
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.submission.headers);
    }

    fn request_headers(&self) -> &[u8] {
        &self.submission.routing_headers
    }

    fn describe(&self) -> String {
        format!("webhook message {:032x}", self.id)
    }
}
