//! Makes a dead letter of a message: chooses its partition and builds its headers.

use std::convert::Infallible;

use super::describe::describe_row;
use super::{BatchWriter, MessagePlacement, PayloadDefect, SourceMessage};
use crate::fanout::admission::write_reason_headers;
use crate::fanout::dead_letter::{
    self, INVALID_PAYLOAD, LetterReason, NO_DESTINATION, UntransformedPart, WITHOUT_PAYLOAD,
    write_routing, write_untransformed,
};
use crate::fanout::destinations::DestId;
use crate::fanout::route::{BoundRoute, KeyChoice, choose};
use crate::fanout::transform::TransformedMessage;
use crate::status::outcomes::MessageOutcome;

impl BatchWriter<'_> {
    /// Makes a dead letter of a message whose payload the source could not write, if the fault lies
    /// with this one message and [`PayloadDefect::becomes_letter`]. Otherwise it returns `error`.
    #[cold]
    pub(super) fn dead_letter_if_defective<M: SourceMessage>(
        &mut self,
        message: &mut TransformedMessage<'_, M>,
        error: M::Error,
    ) -> Result<(), M::Error> {
        let defect =
            message.payload_defect(&error).filter(|it| it.becomes_letter(&self.producer.plan));
        match (self.producer.router.dead_letter(), defect) {
            (Some(dest), Some(defect)) => self.write_defective(message, dest, defect),
            _ => Err(error),
        }
    }

    /// Makes a dead letter of a message in which its source has found a defect. Returns false
    /// unless [`PayloadDefect::becomes_letter`].
    #[cold]
    pub fn dead_letter_defective(
        &mut self,
        route: &BoundRoute,
        message: impl SourceMessage<Error = Infallible>,
        defect: PayloadDefect,
    ) -> bool {
        let becomes_letter = defect.becomes_letter(&self.producer.plan);
        let dead_letter = self.producer.router.dead_letter().filter(|_| becomes_letter);
        let Some(dest) = dead_letter else { return false };
        self.write_defective(&mut TransformedMessage::unread(route, message), dest, defect).is_ok()
    }

    fn write_defective<M: SourceMessage>(
        &mut self,
        message: &mut TransformedMessage<'_, M>,
        dest: DestId,
        defect: PayloadDefect,
    ) -> Result<(), M::Error> {
        let (reason, value) = match defect {
            PayloadDefect::Missing => (WITHOUT_PAYLOAD, None),
            PayloadDefect::Invalid(value) => (INVALID_PAYLOAD, Some(value)),
        };
        let mut headers = self.count_and_label_dead_letter(message, reason);
        if message.replace_payload_for_defect(value) {
            write_untransformed(&mut headers, UntransformedPart::Message);
        }
        let choice = self.dead_letter_partition(message, dest);
        self.write(message, dest, choice, &headers)
    }

    /// The partition of the dead-letter topic `dest` for this message. The letters of one key share
    /// a partition, so that they keep their order.
    pub(super) fn dead_letter_partition(
        &self,
        message: &TransformedMessage<'_, impl SourceMessage>,
        dest: DestId,
    ) -> KeyChoice {
        let entry = self.producer.destinations.at(dest);
        let request = dead_letter::partition_of_letter(message.intent().partition);
        choose(request, entry.partitions(), entry.turn)
    }

    /// The placement of a message that goes to the dead-letter topic `dest`.
    #[cold]
    pub(super) fn place_dead_letter(
        &self,
        message: &TransformedMessage<'_, impl SourceMessage>,
        dest: DestId,
        reason: LetterReason,
    ) -> MessagePlacement {
        let partition_choice = self.dead_letter_partition(message, dest);
        MessagePlacement { dest, partition_choice, dead_letter_reason: Some(reason) }
    }

    /// Counts and logs a dead letter, and returns its user headers: the reason, the intended
    /// destination, the row's description and the values that routed it.
    pub(super) fn count_and_label_dead_letter(
        &mut self,
        message: &TransformedMessage<'_, impl SourceMessage>,
        reason: &'static str,
    ) -> Vec<u8> {
        self.log_first_refusal(message, reason, false);
        self.record_outcome((MessageOutcome::DeadLettered, reason), message);
        let (stream, topic) = match reason {
            NO_DESTINATION => (&[][..], &[][..]),
            _ => self.producer.router.names(message.intent()),
        };
        let mut headers = Vec::new();
        write_reason_headers(&mut headers, reason, stream, topic);
        describe_row(message).write_dead_letter_headers(&mut headers);
        write_routing(&mut headers, message, reason);
        headers
    }
}
