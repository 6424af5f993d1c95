//! Admits either all messages of a list or none. It serves sources such as a webhook, which can
//! reject a request instead of holding its messages.

use std::convert::Infallible;

use super::{BatchWriter, MessagePlacement, SourceMessage, count_doubts, count_rule};
use crate::config::Risk;
use crate::fanout::admission::{Disposition, LetterContent};
use crate::fanout::dead_letter::{LetterReason, letter_header_bytes};
use crate::fanout::destinations::{Claims, DestId};
use crate::fanout::producer::Written;
use crate::fanout::route::{BoundRoute, Routed};
use crate::fanout::transform::{
    MAX_INPUT_GROWTH_BYTES, ScanError, TransformedMessage, UnreadablePayload,
    max_messages_per_payload,
};
use crate::status::delivery::Reason;
use crate::status::outcomes::Outcomes;

/// The most messages that a list may have after the `split` transform.
const MAX_MESSAGES_PER_LIST: usize = max_messages_per_payload(0);
const TOO_MANY_MESSAGES_ERROR: UnreadablePayload = UnreadablePayload {
    transform_name: "split",
    cause: ScanError::TooManyElements(MAX_MESSAGES_PER_LIST),
    is_from_encode_transform: false,
};

const TOO_MUCH_OUTPUT_ERROR: UnreadablePayload =
    UnreadablePayload { cause: ScanError::TooMuchOutput, ..TOO_MANY_MESSAGES_ERROR };

/// Why [`BatchWriter::admit_all_or_none`] refuses a list of messages.
#[derive(Debug)]
pub(crate) struct MessageListRefusal {
    /// The index of the first message that would be held. Each element of a split counts as a
    /// message.
    pub refused_message_index: usize,
    /// Why admission refuses that message, or `None` if it has no destination or is `unreadable`.
    pub reason: Option<Reason>,
    pub unreadable: Option<UnreadablePayload>,
    /// Describes the values that chose the message's destination, for the error text.
    pub routing_field_description: Option<String>,
}

impl From<Infallible> for MessageListRefusal {
    fn from(never: Infallible) -> MessageListRefusal {
        match never {}
    }
}

/// The routing decisions for a list of messages that admission has accepted.
pub(crate) struct AdmittedMessageList {
    /// Where each message is written, or `None` for a message that is dropped.
    message_placements: Vec<Option<MessagePlacement>>,
    /// The dropped and unmatched messages. They are added to the producer's counts only when the
    /// list is appended.
    uncounted_outcomes: Outcomes,
    /// The entries and places that the messages need. They too count only when the list is
    /// appended, so that a list which is refused or put off takes none.
    claims: Claims,
    /// The bytes that transforms and dead-letter headers may still add to the list.
    room_for_growth: usize,
    /// The bytes that are counted for the headers of one dead letter.
    letter_bytes: usize,
}

impl AdmittedMessageList {
    pub(super) fn admit_all_or_none<M: SourceMessage<Error = Infallible>>(
        writer: &mut BatchWriter<'_>,
        route: &BoundRoute,
        messages: impl Iterator<Item = M>,
    ) -> Result<AdmittedMessageList, MessageListRefusal> {
        let mut list = AdmittedMessageList {
            message_placements: Vec::new(),
            uncounted_outcomes: writer.producer.outcomes.empty(),
            claims: Claims::default(),
            room_for_growth: MAX_INPUT_GROWTH_BYTES,
            letter_bytes: letter_header_bytes(&writer.producer.plan),
        };
        writer.producer.destinations.begin_claims();
        let placed = list.place_messages(writer, route, messages);
        list.claims = writer.producer.destinations.withdraw_claims();
        placed.map(|()| list)
    }

    fn place_messages<M: SourceMessage<Error = Infallible>>(
        &mut self,
        writer: &mut BatchWriter<'_>,
        route: &BoundRoute,
        messages: impl Iterator<Item = M>,
    ) -> Result<(), MessageListRefusal> {
        let edits = may_change_payload(route);
        for message in messages {
            if edits {
                self.room_for_growth += message.payload().map_or(0, <[u8]>::len);
            }
            writer.for_each_transformed::<M, MessageListRefusal>(
                route,
                message,
                |writer, message| {
                    let place = self.place_next_message(writer, message)?;
                    if edits && place.is_some() {
                        self.take_room(message.payload().map_or(0, <[u8]>::len))?;
                    }
                    // Forget what the transforms decided. They run again when the list is appended,
                    // and a message that they cannot read must be counted only then.
                    message.decisions = Default::default();
                    self.message_placements.push(place);
                    Ok(())
                },
            )?;
        }
        Ok(())
    }

    fn place_next_message<M: SourceMessage>(
        &mut self,
        writer: &mut BatchWriter<'_>,
        message: &mut TransformedMessage<'_, M>,
    ) -> Result<Option<MessagePlacement>, MessageListRefusal> {
        let index = self.message_placements.len();
        message.decisions.unreadable_but_passed = None;
        count_rule(&mut self.uncounted_outcomes, message);
        if let Some(why) = message
            .decisions
            .unreadable_and_refused
            .or((index == MAX_MESSAGES_PER_LIST).then_some(TOO_MANY_MESSAGES_ERROR))
        {
            let plan = &writer.producer.plan;
            let (policy, letter) = (why.disposition(plan), why.letter_content(plan));
            let has_letters =
                writer.unreadable_policy(LetterContent::Whole) == Disposition::DeadLetter;
            if policy == Disposition::Keep && letter == LetterContent::KeyOnly && has_letters {
                writer.producer.tell(why_no_letter_is_written(why));
            }
            if policy == Disposition::Keep || why.cause.is_too_much_at_once() {
                count_doubts(&mut writer.producer.outcomes, message);
                return Err(MessageListRefusal {
                    refused_message_index: index,
                    reason: None,
                    unreadable: Some(why),
                    routing_field_description: None,
                });
            }
            let dest = writer.producer.router.dead_letter();
            let Some(dest) = dest.filter(|_| policy == Disposition::DeadLetter) else {
                return Ok(None);
            };
            return self.place_letter(writer, message, dest, LetterReason::Unreadable);
        }
        if message.is_dropped() {
            return Ok(None);
        }
        let reason = match writer.admit_and_count(message, Some(&mut self.uncounted_outcomes)) {
            Routed::Destination(dest, choice) => {
                return Ok(Some(MessagePlacement::without_dead_letter(dest, choice)));
            }
            Routed::DeadLetter(dest, why) => {
                return self.place_letter(writer, message, dest, LetterReason::Refused(why));
            }
            Routed::SetAside(dest) => {
                return self.place_letter(writer, message, dest, LetterReason::SetAside);
            }
            Routed::Unmatched(dest) if writer.producer.router.dead_letter() == Some(dest) => {
                return self.place_letter(writer, message, dest, LetterReason::NoDestination);
            }
            Routed::Dropped(_) => return Ok(None),
            Routed::Held(.., reason) => Some(reason),
            Routed::Unmatched(_) => None,
        };
        Err(MessageListRefusal {
            refused_message_index: index,
            reason,
            unreadable: None,
            routing_field_description: Some(message.describe_routing_values())
                .filter(|it| !it.is_empty()),
        })
    }

    fn place_letter(
        &mut self,
        writer: &BatchWriter<'_>,
        message: &TransformedMessage<'_, impl SourceMessage>,
        dest: DestId,
        reason: LetterReason,
    ) -> Result<Option<MessagePlacement>, MessageListRefusal> {
        self.take_room(self.letter_bytes)?;
        Ok(Some(writer.place_dead_letter(message, dest, reason)))
    }

    /// Refuses the list if the next message, with `bytes` more, makes it grow too much.
    fn take_room(&mut self, bytes: usize) -> Result<(), MessageListRefusal> {
        let room = self.room_for_growth.checked_sub(bytes);
        self.room_for_growth = room.ok_or(MessageListRefusal {
            refused_message_index: self.message_placements.len(),
            reason: None,
            unreadable: Some(TOO_MUCH_OUTPUT_ERROR),
            routing_field_description: None,
        })?;
        Ok(())
    }

    /// The number of messages, counting each element of a split.
    pub fn message_count(&self) -> usize {
        self.message_placements.len()
    }

    /// The distinct destinations of the messages.
    pub fn destinations(&self) -> Vec<DestId> {
        let mut all: Vec<DestId> =
            self.message_placements.iter().flatten().map(|place| place.dest).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    pub(super) fn append_to_batch<M: SourceMessage>(
        self,
        writer: &mut BatchWriter<'_>,
        route: &BoundRoute,
        messages: impl Iterator<Item = M>,
    ) -> Result<(), M::Error> {
        let edits = may_change_payload(route);
        writer.producer.destinations.grant(self.claims);
        writer.producer.outcomes.merge(self.uncounted_outcomes);
        let mut places = self.message_placements.into_iter();
        for mut message in messages {
            if let (
                false,
                Some(&Some(MessagePlacement {
                    dest,
                    partition_choice: choice,
                    dead_letter_reason: None,
                })),
            ) = (edits, places.as_slice().first())
            {
                places.next();
                let written = writer.write_to_record(&mut message, &[], dest, choice, &[]);
                if !matches!(written, Ok(Written::Added)) {
                    writer.handle_unwritten(route, message, written)?;
                }
                continue;
            }
            // Run the transforms a second time, because keeping every transformed payload of the
            // list would take more memory.
            writer.for_each_transformed::<M, M::Error>(
                route,
                message,
                |writer, message| match (
                    places.next().flatten(),
                    message.decisions.unreadable_and_refused,
                ) {
                    (_, Some(why)) => writer.refuse_unreadable(message, why),
                    (Some(place), None) => writer.write_admitted(message, place),
                    (None, None) => {
                        message.decisions.unreadable_but_passed = None;
                        Ok(())
                    }
                },
            )?;
        }
        Ok(())
    }
}

/// The log line for a list that is refused although the policy is `"dead_letter"`. No message is
/// held, so status has no condition that could give this advice.
fn why_no_letter_is_written(why: UnreadablePayload) -> String {
    let transform = why.transform_name;
    let code = Risk::LetterWithoutPayload.code();
    format!(
        "unreadable: a request is refused, because {transform} cannot read its payload, and a \
         dead letter may not store a payload that can have hidden fields; correct the sender or \
         the transforms; or accept the loss of such payloads with accept_risks = [\"{code}\"] in \
         the source"
    )
}

fn may_change_payload(route: &BoundRoute) -> bool {
    route.transforms.as_ref().is_some_and(|transforms| transforms.may_change_payload())
}
