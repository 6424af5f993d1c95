//! Defines what a source tells the batch writer about each of its messages.

use crate::config::DeliveryPlan;
use crate::fanout::admission::{Disposition, LetterContent, disposition_of_unsendable};
use crate::fanout::route::Columns;
use crate::fanout::rules::message::MessageOrigin;
use crate::fanout::stamp::MessagePosition;
use crate::iggy_wire::assemble::LeftOut;

/// Why a source cannot make a payload of a message.
#[derive(Debug)]
pub(crate) enum PayloadDefect {
    /// The value that is to be the payload is NULL, empty or unknown.
    Missing,
    /// It has these bytes, which do not have the configured format.
    Invalid(Vec<u8>),
}

impl PayloadDefect {
    /// Whether the message becomes a dead letter. A letter that has only the row's key must not
    /// let a poller delete that row.
    pub fn becomes_letter(&self, plan: &DeliveryPlan) -> bool {
        let (letter, has_value) = match self {
            // There is no value that the letter could lose.
            PayloadDefect::Missing => (LetterContent::Whole, false),
            PayloadDefect::Invalid(_) if plan.hides_fields() => (LetterContent::KeyOnly, false),
            PayloadDefect::Invalid(_) => (LetterContent::Whole, true),
        };
        disposition_of_unsendable(plan, letter) == Disposition::DeadLetter
            && (has_value || !plan.removes_rows)
    }
}

/// A message as a source presents it to the [`super::BatchWriter`]. Routing reads its
/// [`Columns`], and the payload and headers are then written straight into the batch.
pub(crate) trait SourceMessage: Columns {
    /// The error with which the source declines to write a message, for example a row without a
    /// payload.
    type Error;

    /// The message id, which must be the same when the message is read again, and its origin time
    /// in microseconds since the Unix epoch.
    fn identity(&mut self) -> (u128, u64);

    /// The value by which `exactly_once` recognizes the message when it reads a destination back.
    /// The default, the message id, is right only if no other message of the source can have that
    /// id, not even another version of the same row. A type that wraps a message must forward this
    /// method.
    #[inline(always)]
    fn position(&mut self) -> MessagePosition {
        MessagePosition::stable(self.identity().0)
    }

    /// Whether the message's user headers cannot be parsed, so that appending another header would
    /// damage them.
    fn has_opaque_headers(&self) -> bool {
        false
    }

    /// The payload, if the source has it as bytes already.
    fn payload(&self) -> Option<&[u8]> {
        None
    }

    /// Appends the payload without the columns at the `stripped` indexes.
    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        stripped: &[usize],
    ) -> Result<(), LeftOut<Self::Error>>;

    /// Appends the encoded user headers.
    fn write_headers(&mut self, _: &mut Vec<u8>) {}

    /// Additional headers that the transforms may read but that are not sent, such as those of an
    /// HTTP request. They are encoded like user headers.
    fn request_headers(&self) -> &[u8] {
        &[]
    }

    /// The message's key as JSON. It becomes the payload of the dead letter if the message is too
    /// large, or if a transform cannot read it and the source hides fields.
    fn key(&self) -> Vec<u8> {
        b"null".to_vec()
    }

    /// Identifies the message in words, for logs and status.
    fn describe(&self) -> String;

    /// Identifies the message in words, showing `key` in place of its own key. It is used when a
    /// transform removes a key column, whose value must then not appear in logs.
    fn describe_with_key(&self, key: &str) -> String {
        format!("a row, key {key}")
    }

    /// Where the message came from, for the rules. A type that wraps a message must forward this
    /// method.
    fn origin(&self) -> MessageOrigin<'_> {
        MessageOrigin::Unknown
    }

    /// What is wrong with this one message, if that is why writing its payload gave `error`. With
    /// the policy `"dead_letter"`, the message can then become a letter, and the source sees no
    /// error.
    fn payload_defect(&self, _error: &Self::Error) -> Option<PayloadDefect> {
        None
    }

    /// Fails if the message has text that cannot be sent unchanged. Writing the payload finds that
    /// too, so this is called only where the message would be counted or quoted before then.
    fn check_text(&self) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Called when the message cannot be delivered and is held until an operator acts.
    fn mark_held(&mut self) {}
}
