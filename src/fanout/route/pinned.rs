//! Builds *pinned* routes, whose destination and partition are decided before the message is read.
//! They serve messages that lack the values by which their rows were routed: a DELETE, which has no
//! new row, and a TRUNCATE, which has no row at all.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{
    BoundRoute, Columns, DestinationRule, PartitionKeyRule, Router, find_or_admit_destination,
};
use crate::batch::TopicName;
use crate::fanout::dead_letter::RouteOrigin;
use crate::fanout::destinations::Destinations;
use crate::fanout::partition::PartitionRequest;

impl BoundRoute {
    pub(in crate::fanout) fn is_pinned(&self) -> bool {
        matches!(self.partition_key_rule, PartitionKeyRule::Pinned(_))
    }

    /// A route that applies this route's transforms, and then sends each message to the partition
    /// `request` of the destination of `place`, which must have no transforms itself.
    pub(in crate::fanout) fn pinned_to(
        &self,
        place: &BoundRoute,
        request: PartitionRequest,
    ) -> BoundRoute {
        let mut pinned = place.clone();
        pinned.partition_key_rule = PartitionKeyRule::Pinned(request);
        if let DestinationRule::Transformed(_, transforms) = &self.destination_rule {
            let inner = Box::new(pinned.clone());
            pinned.destination_rule = DestinationRule::Transformed(inner, transforms.clone());
        }
        pinned
    }
}

impl Router {
    /// A route that applies the transforms of `bound`, and then sends each message where `place`
    /// sends `model`. `unmapped` is the model's value, if that is no key of the mapping.
    pub(in crate::fanout) fn route_like(
        &self,
        destinations: &mut Destinations,
        bound: &BoundRoute,
        place: &BoundRoute,
        model: &impl Columns,
        unmapped: Option<&[u8]>,
    ) -> BoundRoute {
        let request = place.wish(model);
        let Some(value) = unmapped else { return bound.pinned_to(place, request) };
        let mut fixed = place.clone();
        if let Some(template) = place.value_template() {
            let (stream, topic) = self.meant(place, model);
            let admission = &self.plan.routing.admission;
            let verdict = find_or_admit_destination(admission, destinations, stream, topic);
            let to = TopicName::new(&template.stream, &String::from_utf8_lossy(topic));
            fixed = BoundRoute::to_fixed_destination(verdict, Some(&to));
        }
        fixed
            .dead_letter_origin
            .get_or_insert_with(|| Arc::new(RouteOrigin::OldValue(value.to_vec())));
        bound.pinned_to(&fixed, request)
    }

    /// One route without a key to each topic that can hold rows of the table of `bound`.
    /// `chosen` is the route that a transform has chosen without a row, for example by the table's
    /// name. `earlier_topics` are the topics that the source used before this start.
    pub(in crate::fanout) fn routes_to_every_partition(
        &self,
        destinations: &mut Destinations,
        bound: &BoundRoute,
        chosen: Option<&BoundRoute>,
        earlier_topics: &[TopicName],
    ) -> Vec<BoundRoute> {
        let routing = &self.plan.routing;
        let keyless = PartitionRequest::Balanced;
        let base = bound.base_route_and_transforms().map_or(bound, |(base, _)| base);
        let live = destinations.all().map(|(_, entry)| entry).filter(|it| it.is_live());
        let used: Vec<&TopicName> = live.map(|entry| &entry.topic).chain(earlier_topics).collect();
        let mut topics: BTreeSet<TopicName> = match (&base.destination_rule, &routing.default) {
            (DestinationRule::Columns { stream, topic }, Some(default))
                if stream.is_some() || topic.is_some() =>
            {
                let can_be_named = |to: &&TopicName| {
                    (stream.is_some() || to.stream == default.stream)
                        && (topic.is_some() || to.topic == default.topic)
                        && routing.admission.dead_letter.as_ref() != Some(*to)
                        && routing.by_table.iter().all(|(_, other)| other != *to)
                        && self.plan.by_prefix.iter().all(|(_, other)| other != *to)
                };
                used.into_iter().filter(can_be_named).cloned().collect()
            }
            _ if self.plan.route().is_some() && chosen.is_none() => {
                let named = used.into_iter().filter(|to| {
                    self.plan.can_name_after_value(to)
                        && routing.admission.dead_letter.as_ref() != Some(*to)
                });
                self.plan.targets().chain(named).cloned().collect()
            }
            _ => return vec![bound.pinned_to(chosen.unwrap_or(base), keyless)],
        };
        topics.extend(routing.default.clone());
        topics.retain(|to| routing.admission.admits(&to.stream, &to.topic));
        let route_to = |to: &TopicName| {
            let verdict = self.admit_destination(destinations, to);
            bound.pinned_to(&BoundRoute::to_fixed_destination(verdict, Some(to)), keyless)
        };
        topics.iter().map(route_to).collect()
    }
}
