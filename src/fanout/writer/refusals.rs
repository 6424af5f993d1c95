//! Applies the admission policy, which holds, drops or dead-letters a message that is unreadable,
//! too large or refused by its destination.

use super::describe::{describe_row, describe_with_destination};
use super::{BatchWriter, MessagePlacement, SourceMessage, count_rule};
use crate::fanout::admission::{
    Disposition, LetterContent, disposition, disposition_of_unsendable,
};
use crate::fanout::dead_letter::{
    LetterReason, NO_DESTINATION, write_origin, write_unencoded, write_untransformed,
};
use crate::fanout::destinations::DestId;
use crate::fanout::group::Label;
use crate::fanout::partition::PartitionRequest;
use crate::fanout::producer::refused::UnverifiedPartitionRow;
use crate::fanout::producer::{Producer, Written};
use crate::fanout::route::{BoundRoute, KeyChoice, Routed};
use crate::fanout::transform::{TransformedMessage, UNREADABLE_PAYLOAD_REASON, UnreadablePayload};
use crate::iggy_wire::assemble::copy_of;
use crate::iggy_wire::build::encode_header;
use crate::status::delivery::Reason;
use crate::status::outcomes::{MessageOutcome, Outcomes};

impl BatchWriter<'_> {
    /// The policy for an unreadable message whose dead letter would have this content.
    pub(super) fn unreadable_policy(&self, letter: LetterContent) -> Disposition {
        disposition_of_unsendable(&self.producer.plan, letter)
    }

    /// The policy for a refused message, and the entry of the destination table under which it
    /// waits or becomes a dead letter.
    pub(super) fn unreadable_policy_and_dest(
        &mut self,
        why: UnreadablePayload,
    ) -> (Disposition, Option<DestId>) {
        let policy = why.disposition(&self.producer.plan);
        let dest = match policy {
            Disposition::Keep => Some(self.producer.destinations.unreadable_placeholder()),
            Disposition::DeadLetter => self.producer.router.dead_letter(),
            Disposition::Drop => None,
        };
        (policy, dest)
    }

    /// Holds, drops or dead-letters a message that routing or a transform refuses.
    #[cold]
    pub(super) fn refuse_unreadable<M: SourceMessage>(
        &mut self,
        message: &mut TransformedMessage<'_, M>,
        why: UnreadablePayload,
    ) -> Result<(), M::Error> {
        let (dest, headers) = match self.unreadable_policy_and_dest(why) {
            (Disposition::Keep, Some(dest)) => {
                self.hold_for_operator(dest, message);
                return self.write(message, dest, self.producer.any_partition(dest), &[]);
            }
            (_, Some(dest)) => {
                let mut headers =
                    self.count_and_label_dead_letter(message, UNREADABLE_PAYLOAD_REASON);
                if why.is_from_encode_transform {
                    write_unencoded(&mut headers);
                } else if let Some(part) = message.untransformed_part() {
                    write_untransformed(&mut headers, part);
                }
                (dest, headers)
            }
            (_, None) => {
                self.log_first_refusal(message, UNREADABLE_PAYLOAD_REASON, true);
                self.record_outcome((MessageOutcome::Dropped, UNREADABLE_PAYLOAD_REASON), message);
                return Ok(());
            }
        };
        let choice = self.dead_letter_partition(message, dest);
        self.write(message, dest, choice, &headers)
    }

    /// Applies the admission policy to a message of `size` bytes that was too large for the source
    /// to read.
    #[cold]
    pub fn refuse_oversized(
        &mut self,
        route: &BoundRoute,
        message: impl SourceMessage,
        size: usize,
    ) {
        self.admit_and_refuse_oversized(&mut TransformedMessage::unread(route, message), size);
    }

    pub(super) fn admit_and_refuse_oversized(
        &mut self,
        message: &mut TransformedMessage<'_, impl SourceMessage>,
        size: usize,
    ) {
        count_rule(&mut self.producer.outcomes, message);
        let Producer { plan, router, destinations, .. } = &mut *self.producer;
        // Rules that could not read the message might have given it a destination, so it does not
        // count as one that has none.
        let is_undecided = plan.route().is_some()
            || message.decisions.doubts.iter().any(|doubt| doubt.cause.hides_value())
            || message.route.has_written_rules() && message.intent().lacks_destination();
        let place = if message.is_dropped() {
            None
        } else if is_undecided {
            let dest = router.destination_for_unreadable(destinations);
            Some(MessagePlacement::without_dead_letter(dest, self.producer.any_partition(dest)))
        } else {
            self.admit(message)
        };
        if let Some(MessagePlacement { dest, partition_choice: choice, .. }) = place {
            let written = self.producer.refuse(dest, choice, size);
            self.handle_oversized(message, written);
        }
    }

    /// Like [`BatchWriter::refuse_oversized`], for a source that can hold the message itself, so
    /// that no destination is blocked. The source must hold it if the result is
    /// [`Disposition::Keep`].
    #[cold]
    pub fn refuse_oversized_unrouted(
        &mut self,
        route: &BoundRoute,
        message: impl SourceMessage,
        size: usize,
    ) -> Disposition {
        let message = &mut TransformedMessage::unread(route, message);
        if let Some(rule) = message.rule_that_drops_it_unread() {
            self.producer.outcomes.count_rule(rule);
            return Disposition::Drop;
        }
        let (disposition, dead_letter) = self.producer.refuse_oversized_unrouted();
        if let Some(dest) = dead_letter {
            self.handle_oversized(message, Written::DeadLetter(dest, size));
        } else if disposition == Disposition::Drop {
            self.handle_oversized(message, Written::Dropped);
        }
        disposition
    }

    /// Whether a rule drops this message whatever its payload is. If so, it is counted for that
    /// rule.
    #[cold]
    pub fn drop_unread_by_rule(&mut self, route: &BoundRoute, message: impl SourceMessage) -> bool {
        let rule = TransformedMessage::unread(route, message).rule_that_drops_it_unread();
        if let Some(index) = rule {
            self.producer.outcomes.count_rule(index);
        }
        rule.is_some()
    }

    /// Whether the operator has chosen to drop the messages that cannot be read.
    pub fn drops_unreadable(&self) -> bool {
        self.unreadable_policy(LetterContent::KeyOnly) == Disposition::Drop
    }

    /// Handles a message that exceeds the frame limit as `how` says: holds it, counts it as
    /// dropped, or writes a dead letter with its key.
    #[cold]
    pub(super) fn handle_oversized(
        &mut self,
        message: &mut TransformedMessage<'_, impl SourceMessage>,
        how: Written,
    ) {
        let reason = Reason::TooLarge.as_str();
        if let Written::Held(dest) = how {
            self.hold_for_operator(dest, message);
        }
        if how == Written::Dropped {
            self.log_first_refusal(message, reason, true);
            self.record_outcome((MessageOutcome::Dropped, reason), message);
        }
        if let Written::DeadLetter(dest, size) = how {
            let (id, origin_us) = message.identity();
            let choice = self.dead_letter_partition(message, dest);
            let label = Label { dest, choice, id, origin_us };
            let mut headers = Vec::new();
            message.write_headers(&mut headers);
            headers.extend(self.count_and_label_dead_letter(message, reason));
            encode_header(&mut headers, "tidegate_size", &size.to_string());
            if let Some(stamp) = self.exactly_once_stamp(message) {
                stamp.write(&mut headers, 0);
            }
            // The dead letter has only a key and a few kilobytes of headers, so it always fits a
            // frame.
            let Ok(_) = self.producer.add(label, copy_of(&message.key(), &headers));
        }
    }

    /// Applies admission to a message, and counts it if it is dropped or has no destination. The
    /// count goes to `pending` if that is given, and otherwise to the producer.
    #[inline]
    pub(super) fn admit_and_count(
        &mut self,
        message: &TransformedMessage<'_, impl SourceMessage>,
        pending: Option<&mut Outcomes>,
    ) -> Routed {
        let Producer { router, destinations, outcomes, .. } = &mut *self.producer;
        let defaults = router.counters.unmatched_default;
        let routed = router.admit(destinations, message.intent());
        let what = match routed {
            Routed::Dropped(why) => {
                (MessageOutcome::Dropped, why.map_or(NO_DESTINATION, Reason::as_str))
            }
            Routed::Unmatched(dest) if router.dead_letter() != Some(dest) => {
                (MessageOutcome::Unmatched, NO_DESTINATION)
            }
            Routed::Destination(..) if router.counters.unmatched_default != defaults => {
                (MessageOutcome::Unmatched, "default_destination")
            }
            _ => return routed,
        };
        pending.unwrap_or(outcomes).record(what, 1, || describe_with_destination(router, message));
        routed
    }

    /// Applies the admission policy to a message that no rule drops. Returns where to write it, or
    /// `None` if the policy drops it.
    pub(super) fn admit(
        &mut self,
        message: &mut TransformedMessage<'_, impl SourceMessage>,
    ) -> Option<MessagePlacement> {
        Some(match self.admit_and_count(message, None) {
            // An open circuit breaker closes by itself, so its messages wait without an operator's
            // decision.
            Routed::Destination(dest, choice) | Routed::Held(dest, choice, Reason::CircuitOpen) => {
                MessagePlacement::without_dead_letter(dest, choice)
            }
            Routed::Held(dest, choice, _) => {
                self.hold_for_operator(dest, message);
                MessagePlacement::without_dead_letter(dest, choice)
            }
            Routed::Unmatched(dest) if self.producer.router.dead_letter() == Some(dest) => {
                self.place_dead_letter(message, dest, LetterReason::NoDestination)
            }
            Routed::Unmatched(dest) => {
                self.hold_for_operator(dest, message);
                MessagePlacement::without_dead_letter(dest, self.producer.any_partition(dest))
            }
            Routed::SetAside(dest) => self.place_dead_letter(message, dest, LetterReason::SetAside),
            Routed::DeadLetter(dest, why) => {
                self.place_dead_letter(message, dest, LetterReason::Refused(why))
            }
            Routed::Dropped(why) => {
                self.log_first_refusal(message, why.map_or(NO_DESTINATION, Reason::as_str), true);
                return None;
            }
        })
    }

    /// Handles a message that asks for a partition by id before the topic's partition count is
    /// known. Its description is kept, so that it can be named if the partition turns out not to
    /// exist. Returns whether it is likely to become a dead letter.
    #[inline]
    pub(super) fn remember_unverified_partition(
        &mut self,
        message: &mut TransformedMessage<'_, impl SourceMessage>,
        MessagePlacement { dest, partition_choice: choice, .. }: MessagePlacement,
    ) -> bool {
        let KeyChoice::Later(PartitionRequest::Id(partition)) = choice else { return false };
        let routing = &self.producer.plan.routing;
        let is_likely = partition >= routing.topic_defaults.partitions_count;
        let policy = disposition(&routing.admission, Reason::PartitionIdOutOfRange);
        if self.producer.refused_rows.should_keep_description(dest, partition, is_likely) {
            let batch = self.producer.batches();
            let (id, _) = message.identity();
            let description = describe_row(message);
            let mut origin = Vec::new();
            write_origin(&mut origin, message);
            let row = UnverifiedPartitionRow {
                dest,
                requested_partition: partition,
                batch_number: batch,
                message_id: id,
                description,
                origin_headers: origin,
            };
            self.producer.refused_rows.push_unverified_row(row);
        }
        is_likely && policy == Disposition::DeadLetter
    }

    pub(super) fn hold_for_operator(
        &mut self,
        dest: DestId,
        message: &mut TransformedMessage<'_, impl SourceMessage>,
    ) {
        message.mark_held();
        self.producer.name_kept(dest, || describe_row(message).to_string());
    }
}
