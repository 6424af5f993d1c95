//! Admits a list of messages whole or not at all, for a source that can refuse their sender.

use std::convert::Infallible;

use super::{BatchWriter, Message, Placement};
use crate::fanout::admission::{Disposition, Reason};
use crate::fanout::destinations::DestId;
use crate::fanout::route::{BoundRoute, Routed};
use crate::fanout::transform::{Prepared, ScanError, Unreadable, max_messages};
use crate::status::outcomes::Outcomes;

/// The most messages of a list, after a split.
const MAX_MESSAGES: usize = max_messages(0);
const TOO_MANY: Unreadable =
    Unreadable { transform: "split", cause: ScanError::TooManyElements(MAX_MESSAGES) };

/// Why [`BatchWriter::admit_all`] refuses a list of messages.
#[derive(Debug)]
pub(crate) struct Refusal {
    /// The position of the first message that would be held, counted after a split.
    pub index: usize,
    /// `None`: that message has no destination, or is `unreadable`.
    pub reason: Option<Reason>,
    pub unreadable: Option<Unreadable>,
    /// See [`Message::routed_field`].
    pub field: Option<String>,
}

impl From<Infallible> for Refusal {
    fn from(never: Infallible) -> Refusal {
        match never {}
    }
}

/// A list of messages that may be written.
pub(crate) struct Admitted {
    /// Where each message is written. `None`: it is dropped.
    places: Vec<Option<Placement>>,
    /// What is counted when they are.
    outcomes: Outcomes,
}

impl Admitted {
    pub(super) fn of<M: Message<Error = Infallible>>(
        writer: &mut BatchWriter<'_>,
        route: &BoundRoute,
        messages: impl Iterator<Item = M>,
    ) -> Result<Admitted, Refusal> {
        let mut list = Admitted { places: Vec::new(), outcomes: writer.producer.outcomes.empty() };
        for message in messages {
            writer.transformed::<M, Refusal>(route, message, |writer, route, message| {
                let place = list.place_next(writer, route, message)?;
                // The message is counted when it is appended.
                message.decisions = Default::default();
                list.places.push(place);
                Ok(())
            })?;
        }
        Ok(list)
    }

    fn place_next<M: Message>(
        &mut self,
        writer: &mut BatchWriter<'_>,
        route: &BoundRoute,
        message: &mut Prepared<'_, M>,
    ) -> Result<Option<Placement>, Refusal> {
        let index = self.places.len();
        message.decisions.passed = None;
        if let Some(why) = message.decisions.refused.or((index == MAX_MESSAGES).then_some(TOO_MANY))
        {
            let (policy, dest) = writer.unreadable_policy();
            if policy == Disposition::Keep || matches!(why.cause, ScanError::TooManyElements(_)) {
                return Err(Refusal { index, reason: None, unreadable: Some(why), field: None });
            }
            return Ok(dest.map(|dest| (dest, writer.producer.any_partition(dest), None)));
        }
        let reason = match writer.route(route, &message, Some(&mut self.outcomes)) {
            Routed::Destination(dest, choice) => return Ok(Some((dest, choice, None))),
            Routed::DeadLetter(dest, why) => {
                return Ok(Some((dest, writer.producer.any_partition(dest), Some(why))));
            }
            Routed::Dropped(_) => return Ok(None),
            Routed::Held(.., reason) => Some(reason),
            Routed::Unmatched(_) => None,
        };
        Err(Refusal { index, reason, unreadable: None, field: message.routed_field() })
    }

    /// The number of messages after a split.
    pub fn messages(&self) -> usize {
        self.places.len()
    }

    /// The destinations that get a message, each once.
    pub fn destinations(&self) -> Vec<DestId> {
        let mut all: Vec<DestId> = self.places.iter().flatten().map(|(dest, ..)| *dest).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    pub(super) fn append<M: Message>(
        self,
        writer: &mut BatchWriter<'_>,
        route: &BoundRoute,
        messages: impl Iterator<Item = M>,
    ) -> Result<(), M::Error> {
        let edits = route.transforms().is_some_and(|(_, transforms)| transforms.edits());
        writer.producer.outcomes.merge(self.outcomes);
        let mut places = self.places.into_iter();
        for message in messages {
            if let (false, Some(&Some((dest, choice, None)))) = (edits, places.as_slice().first()) {
                places.next();
                writer.write(route, message, dest, choice, &[])?;
                continue;
            }
            // Transforming again costs less memory than keeping every payload of the list.
            writer.transformed::<M, M::Error>(route, message, |writer, route, message| {
                match (places.next().flatten(), message.decisions.refused) {
                    (_, Some(_)) => writer.refuse_unreadable(route, message),
                    (Some(place), None) => writer.write_admitted(route, message, place),
                    (None, None) => {
                        message.decisions.passed = None;
                        Ok(())
                    }
                }
            })?;
        }
        Ok(())
    }
}
