//! Builds *pinned* routes, whose destination and partition are decided before the message is read.
//! They serve messages that lack the values by which their rows were routed: a DELETE, which has no
//! new row, and a TRUNCATE, which has no row at all.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::bound::{Place, Shortcut, Target};
use super::key::PartitionKeyRule;
use super::{BoundRoute, Intent, admit_destination, find_or_admit_destination};
use crate::batch::TopicName;
use crate::config::DeliveryPlan;
use crate::config::rules::{RoutingValue, Rule, RuleOrigin};
use crate::fanout::dead_letter::KeptValues;
use crate::fanout::destinations::Destinations;
use crate::fanout::partition::PartitionRequest;
use crate::fanout::rules::lossy_name;
use crate::fanout::transform::TransformedMessage;
use crate::fanout::writer::SourceMessage;

/// Pins the routes of one source.
pub(in crate::fanout) struct PinnedRoutes<'a> {
    pub plan: &'a DeliveryPlan,
    pub destinations: &'a mut Destinations,
}

impl PinnedRoutes<'_> {
    /// A route that applies the same transforms as that of `model`, and then sends each message to
    /// the destination and partition of `model`.
    pub fn like(&mut self, model: &TransformedMessage<'_, impl SourceMessage>) -> BoundRoute {
        let Intent { target, partition, .. } = model.intent();
        let place = match target {
            Target::Fixed(place) => place.clone(),
            Target::Named(stream, topic) => {
                let admission = &self.plan.routing.admission;
                let verdict =
                    find_or_admit_destination(admission, self.destinations, stream, topic);
                Place::Topic(lossy_name((stream, topic)), verdict)
            }
        };
        BoundRoute {
            certain_rule: model.rule_index(),
            pinned_values: Some(model.decisions.kept_values.clone()),
            pinned_refusal: model.decisions.unreadable_and_refused.and_then(|it| it.undecided()),
            ..pinned(model.route, place, partition)
        }
    }

    /// One route without a key to each topic that can hold rows of the table that `truncate`
    /// empties. `earlier_topics` are the topics that the source used before this start.
    pub fn for_truncate(
        &mut self,
        truncate: &TransformedMessage<'_, impl SourceMessage>,
        earlier_topics: &[TopicName],
    ) -> Vec<BoundRoute> {
        let route = truncate.route;
        let keyless = PartitionRequest::Balanced;
        if !route.depends_on_message() || truncate.rule().is_some_and(is_meant_for_truncate) {
            let partition_key_rule = PartitionKeyRule::Pinned(keyless);
            return vec![BoundRoute { partition_key_rule, ..self.like(truncate) }];
        }
        let topics = self.topics_of_table(route, earlier_topics);
        let admission = &self.plan.routing.admission;
        let admitted = topics.into_iter().filter(|to| admission.admits(&to.stream, &to.topic));
        let route_to = |to: TopicName| {
            let verdict = admit_destination(admission, self.destinations, &to);
            // Without a table, a dead letter keeps this destination when it is replayed.
            BoundRoute {
                table: Arc::default(),
                ..pinned(route, Place::Topic(to, verdict), keyless)
            }
        };
        admitted.map(route_to).collect()
    }

    /// The topics that the rules name for rows of the table, or may have named after their values.
    fn topics_of_table(&self, route: &BoundRoute, earlier: &[TopicName]) -> BTreeSet<TopicName> {
        let DeliveryPlan { rules: set, routing, by_prefix, .. } = self.plan;
        let table = route.table.name.as_ref();
        let (schema, name) = table.map_or(("", ""), |table| (&table.schema, &table.name));
        let live = self.destinations.all().map(|(_, entry)| entry).filter(|it| it.is_live());
        let mut used = Vec::from_iter(live.map(|entry| &entry.topic).chain(earlier));
        used.retain(|to| routing.admission.dead_letter.as_ref() != Some(*to));
        let is_of_other_messages = |to: &TopicName| {
            routing.by_table.iter().any(|(_, other)| other == to)
                || by_prefix.iter().any(|(_, other)| other == to)
        };
        let mut topics = BTreeSet::new();
        for index in set.for_table(0..set.all().len(), schema, name) {
            let rule = &set.all()[index];
            let Some(destination) = &rule.destination else { continue };
            let destination = destination.for_table(schema, name);
            let is_of_columns = rule.origin == RuleOrigin::Columns;
            if is_of_columns && rule.name_values().any(|it| route.table.column(it).is_none()) {
                continue;
            }
            if let Some(to) = destination.literal() {
                topics.insert(to);
                continue;
            }
            let named = used.iter().copied().filter(|to| destination.can_name(to));
            topics.extend(named.filter(|to| !(is_of_columns && is_of_other_messages(to))).cloned());
        }
        topics.extend(routing.default.clone().filter(|_| set.may_miss_table(schema, name)));
        topics
    }
}

/// Whether a TRUNCATE that has matched this rule goes only where the rule says. It does if the
/// `route` transform has found its value, such as the table's name, or if the rule singles it out
/// by `op`.
fn is_meant_for_truncate(rule: &Rule) -> bool {
    let op = rule.conditions.iter().find(|condition| *condition.value.name == RoutingValue::Op);
    rule.origin.is_transform() || op.is_some_and(|condition| !condition.holds_for("INSERT"))
}

/// `route` without its rules, which sends each message to this place and partition.
fn pinned(route: &BoundRoute, place: Place, partition: PartitionRequest) -> BoundRoute {
    BoundRoute {
        shortcut: Shortcut::None,
        shortcut_after_rules: None,
        partition_key_rule: PartitionKeyRule::Pinned(partition),
        written: Arc::default(),
        of_keys: Arc::default(),
        otherwise: place,
        certain_rule: None,
        pinned_values: Some(KeptValues::default()),
        ..route.clone()
    }
}
