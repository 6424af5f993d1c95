//! Admits either all messages of a list or none. It serves sources such as a webhook, which can
//! reject a request instead of holding its messages.

use std::convert::Infallible;

use super::{BatchWriter, MessagePlacement, SourceMessage};
use crate::fanout::admission::{Disposition, Reason};
use crate::fanout::destinations::DestId;
use crate::fanout::route::{BoundRoute, Routed};
use crate::fanout::transform::{ScanError, TransformedMessage, Unreadable, max_messages};
use crate::status::outcomes::Outcomes;

/// The most messages that a list may have after the `split` transform.
const MAX_MESSAGES: usize = max_messages(0);
const TOO_MANY: Unreadable = Unreadable {
    transform: "split",
    cause: ScanError::TooManyElements(MAX_MESSAGES),
    is_encoding: false,
};

/// Why [`BatchWriter::admit_all`] refuses a list of messages.
#[derive(Debug)]
pub(crate) struct ListRefusal {
    /// The index of the first message that would be held. Each element of a split counts as a
    /// message.
    pub index: usize,
    /// Why admission refuses that message, or `None` if it has no destination or is `unreadable`.
    pub reason: Option<Reason>,
    pub unreadable: Option<Unreadable>,
    /// Describes the payload field that chose the message's destination, with its value, for the
    /// error text.
    pub field: Option<String>,
}

impl From<Infallible> for ListRefusal {
    fn from(never: Infallible) -> ListRefusal {
        match never {}
    }
}

/// The routing decisions for a list of messages that admission has accepted.
pub(crate) struct AdmittedList {
    /// Where each message is written, or `None` for a message that is dropped.
    places: Vec<Option<MessagePlacement>>,
    /// The dropped and unmatched messages. They are added to the producer's counts only when the
    /// list is appended.
    outcomes: Outcomes,
}

impl AdmittedList {
    pub(super) fn of<M: SourceMessage<Error = Infallible>>(
        writer: &mut BatchWriter<'_>,
        route: &BoundRoute,
        messages: impl Iterator<Item = M>,
    ) -> Result<AdmittedList, ListRefusal> {
        let mut list =
            AdmittedList { places: Vec::new(), outcomes: writer.producer.outcomes.empty() };
        for message in messages {
            writer.for_each_transformed::<M, ListRefusal>(
                route,
                message,
                |writer, route, message| {
                    let place = list.place_next(writer, route, message)?;
                    // Forget what the transforms decided. They run again when the list is appended,
                    // and a message that they cannot read must be counted only then.
                    message.decisions = Default::default();
                    list.places.push(place);
                    Ok(())
                },
            )?;
        }
        Ok(list)
    }

    fn place_next<M: SourceMessage>(
        &mut self,
        writer: &mut BatchWriter<'_>,
        route: &BoundRoute,
        message: &mut TransformedMessage<'_, M>,
    ) -> Result<Option<MessagePlacement>, ListRefusal> {
        let index = self.places.len();
        message.decisions.passed = None;
        if let Some(why) = message.decisions.refused.or((index == MAX_MESSAGES).then_some(TOO_MANY))
        {
            let (policy, dest) = writer.unreadable_policy();
            if policy == Disposition::Keep || matches!(why.cause, ScanError::TooManyElements(_)) {
                return Err(ListRefusal {
                    index,
                    reason: None,
                    unreadable: Some(why),
                    field: None,
                });
            }
            return Ok(
                dest.map(|dest| MessagePlacement::at(dest, writer.producer.any_partition(dest)))
            );
        }
        let reason = match writer.route(route, &message, Some(&mut self.outcomes)) {
            Routed::Destination(dest, choice) => {
                return Ok(Some(MessagePlacement::at(dest, choice)));
            }
            Routed::DeadLetter(dest, why) => {
                let choice = writer.producer.any_partition(dest);
                return Ok(Some(MessagePlacement { dest, choice, dead_letter: Some(why) }));
            }
            Routed::Dropped(_) => return Ok(None),
            Routed::Held(.., reason) => Some(reason),
            Routed::Unmatched(_) => None,
        };
        Err(ListRefusal { index, reason, unreadable: None, field: message.routed_field() })
    }

    /// The number of messages, counting each element of a split.
    pub fn messages(&self) -> usize {
        self.places.len()
    }

    /// The distinct destinations of the messages.
    pub fn destinations(&self) -> Vec<DestId> {
        let mut all: Vec<DestId> = self.places.iter().flatten().map(|place| place.dest).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    pub(super) fn append<M: SourceMessage>(
        self,
        writer: &mut BatchWriter<'_>,
        route: &BoundRoute,
        messages: impl Iterator<Item = M>,
    ) -> Result<(), M::Error> {
        let edits = route.transforms().is_some_and(|(_, transforms)| transforms.edits());
        writer.producer.outcomes.merge(self.outcomes);
        let mut places = self.places.into_iter();
        for message in messages {
            if let (false, Some(&Some(MessagePlacement { dest, choice, dead_letter: None }))) =
                (edits, places.as_slice().first())
            {
                places.next();
                writer.write(route, message, dest, choice, &[])?;
                continue;
            }
            // Run the transforms a second time, because keeping every transformed payload of the
            // list would take more memory.
            writer.for_each_transformed::<M, M::Error>(
                route,
                message,
                |writer, route, message| match (places.next().flatten(), message.decisions.refused)
                {
                    (_, Some(_)) => writer.refuse_unreadable(route, message),
                    (Some(place), None) => writer.write_admitted(route, message, place),
                    (None, None) => {
                        message.decisions.passed = None;
                        Ok(())
                    }
                },
            )?;
        }
        Ok(())
    }
}
