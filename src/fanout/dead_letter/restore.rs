//! Turns a dead letter back into the messages that a replay sends. A letter that a transform
//! refused passes the transforms that it has missed, as they are configured now.

use std::borrow::Cow;
use std::sync::Arc;

use super::reroute::{KeyProof, LetterRouter, RereadValues};
use super::{DeadLetterMessage, UntransformedPart};
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, Transform};
use crate::fanout::destinations::Destinations;
use crate::fanout::partition::PartitionRequest;
use crate::fanout::route::{BoundRoute, Columns, Router};
use crate::fanout::transform::{TransformBuffers, TransformedMessage, UNREADABLE_PAYLOAD_REASON};
use crate::fanout::writer::SourceMessage;
use crate::iggy_wire::assemble::LeftOut;

/// Why a letter stays if a rule now drops its message.
pub(crate) const DROPPED_BY_RULE: &str = "dropped_by_rule";

/// One message that a dead letter stands for, with its place under the present configuration.
#[derive(Debug)]
pub(crate) struct RestoredMessage<'a> {
    pub id: u128,
    pub payload: Cow<'a, [u8]>,
    pub to: TopicName,
    pub partition: PartitionRequest,
}

/// Restores the dead letters of one source.
pub(crate) struct LetterRestorer {
    plan: Arc<DeliveryPlan>,
    router: LetterRouter,
    /// The route with all transforms.
    route_of_message: BoundRoute,
    /// The route with the transforms after `split`.
    route_of_element: BoundRoute,
    buffers: TransformBuffers,
    /// The topic for all letters, in place of the one that routing would choose.
    fixed_destination: Option<TopicName>,
}

impl LetterRestorer {
    pub fn new(plan: &Arc<DeliveryPlan>) -> LetterRestorer {
        let is_split = |transform: &Transform| matches!(transform, Transform::Split(_));
        let after_split = plan.transforms.iter().position(is_split).map_or(0, |index| index + 1);
        let transforms = plan.transforms[after_split..].to_vec();
        // The written rules need values that only the letter's headers have, so they run apart.
        let of_message = plan.without_written_rules();
        let of_element = DeliveryPlan { transforms, ..of_message.clone() };
        LetterRestorer {
            plan: plan.clone(),
            router: LetterRouter::new(plan),
            route_of_message: tableless_route(Arc::new(of_message)),
            route_of_element: tableless_route(Arc::new(of_element)),
            buffers: TransformBuffers::default(),
            fixed_destination: None,
        }
    }

    /// Sends every letter to `to`, whatever routing and admission say. `None` lets them decide.
    pub fn with_destination(self, to: Option<TopicName>) -> LetterRestorer {
        LetterRestorer { fixed_destination: to, ..self }
    }

    /// A message of an ordinary topic with its present place, or the reason why it must stay. It
    /// has passed the transforms already.
    pub fn reroute<'a>(
        &self,
        message: &DeadLetterMessage<'a>,
        id: u128,
    ) -> Result<(RestoredMessage<'a>, KeyProof), &'static str> {
        let (to, partition, key) = self.router.route_ordinary(message)?;
        Ok((RestoredMessage { id, payload: Cow::Borrowed(message.payload), to, partition }, key))
    }

    /// The names of the values that routing reads, and that an ordinary message does not prove.
    pub fn lacking_values(&self, message: &DeadLetterMessage<'_>) -> Vec<String> {
        self.router.lacking_values(message)
    }

    /// The messages of a letter with this id and origin time, or the reason why it must stay. They
    /// are several, or none, if `split` finds an array in the letter.
    pub fn restore<'a>(
        &mut self,
        letter: &DeadLetterMessage<'a>,
        id: u128,
        origin_us: u64,
    ) -> Result<Vec<RestoredMessage<'a>>, &'a str> {
        let place = |values: &RereadValues| match &self.fixed_destination {
            Some(to) => self.router.route_to(letter, to, values).map(Some),
            None => self.router.route(letter, values),
        };
        let route = match letter.untransformed_part() {
            Some(UntransformedPart::Message) => &self.route_of_message,
            Some(UntransformedPart::Element) => &self.route_of_element,
            None => {
                let payload = match letter.is_unencoded() {
                    true => letter.encoded(&self.plan, origin_us).map(Cow::Owned),
                    false => Some(Cow::Borrowed(letter.payload)),
                };
                let payload = payload.ok_or(UNREADABLE_PAYLOAD_REASON)?;
                let (to, partition) = place(&RereadValues::default())?.ok_or(DROPPED_BY_RULE)?;
                return Ok(vec![RestoredMessage { id, payload, to, partition }]);
            }
        };
        let input = LetterInput { letter, id, origin_us };
        let mut values = RereadValues::default();
        let Ok(mut message) =
            TransformedMessage::new(route, input, &mut self.buffers, |transform, outcome| {
                values.observe(transform, outcome);
            });
        let mut restored = Vec::new();
        let mut has_message = !message.is_empty_split();
        while has_message {
            let place = place(&values);
            // The daemon would not have transformed a message that a rule drops.
            if message.decisions.unreadable_and_refused.is_some() && place != Ok(None) {
                return Err(UNREADABLE_PAYLOAD_REASON);
            }
            if let Some((to, partition)) = place? {
                let payload = Cow::Owned(message.payload().unwrap_or_default().to_vec());
                restored.push(RestoredMessage { id: message.identity().0, payload, to, partition });
            }
            has_message =
                message.advance_to_next_element(&mut self.buffers, |transform, outcome| {
                    values.observe(transform, outcome);
                });
        }
        // Only an operator gives a letter up, because it may be the last copy of its message.
        if restored.is_empty() && !message.is_empty_split() {
            return Err(DROPPED_BY_RULE);
        }
        Ok(restored)
    }
}

fn tableless_route(plan: Arc<DeliveryPlan>) -> BoundRoute {
    let routing = &plan.routing;
    let mut destinations = Destinations::new(routing.admission.max_destinations, routing.breaker);
    let route = Router::new(plan, &mut destinations).bind(&mut destinations, "", "", &[]);
    route.expect("only a table that had columns can lose one")
}

/// Presents a letter to the transforms as the message that it was.
struct LetterInput<'l, 'a> {
    letter: &'l DeadLetterMessage<'a>,
    id: u128,
    origin_us: u64,
}

impl Columns for LetterInput<'_, '_> {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}

impl SourceMessage for LetterInput<'_, '_> {
    type Error = std::convert::Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (self.id, self.origin_us)
    }

    fn payload(&self) -> Option<&[u8]> {
        Some(self.letter.payload)
    }

    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        _: &[usize],
    ) -> Result<(), LeftOut<Self::Error>> {
        out.extend_from_slice(self.letter.payload);
        Ok(())
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.letter.own_headers);
    }

    fn describe(&self) -> String {
        "a dead letter".to_owned()
    }
}
