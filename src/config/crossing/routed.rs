//! Refuses a routed mirror whose messages can come back to the topic that they were read from.
//!
//! Each topic that the source reads is followed through the rules by itself, because its name can
//! decide a condition. A condition on the content of a message may always hold.

use std::collections::BTreeSet;

use super::{ClusterTopic, Graph};
use crate::batch::TopicName;
use crate::config::reader::{Document, FindingText, words};
use crate::config::rules::{RoutingValue, Rule, RuleOrigin};
use crate::config::sources::LocatedRouted;
use crate::config::sources::iggy_routed::RoutedMirrorPlan;
use crate::config::{DeliveryPlan, TopicPlan};

pub(super) fn refuse_loops(
    doc: &Document<'_>,
    mirrors: &Graph<'_>,
    routed: &[LocatedRouted],
    identity: &impl Fn(&str) -> usize,
) {
    let mut read_topics: BTreeSet<ClusterTopic<'_>> = mirrors.next.keys().copied().collect();
    for plan in routed.iter().filter_map(|source| source.plan.mirror()) {
        read_topics.extend(plan.topics.iter().map(|it| (identity(&plan.from.key), &it.upstream)));
    }
    let mut graph = Graph { next: mirrors.next.clone() };
    for source in routed {
        let Some(plan) = source.plan.mirror() else { continue };
        let delivery = &*source.plan.delivery;
        let (from, to) = (identity(&plan.from.key), identity(&delivery.to.key));
        let own = plan.topics.iter().filter(|_| from == to).map(|topic| &topic.upstream);
        let read_there = read_topics.iter().filter(|it| it.0 == to).map(|it| it.1);
        let routes = Routes::new(plan, delivery, read_there.collect(), own.collect());
        if let Err(said) = routes.add_to(&mut graph, from, to) {
            doc.fail(source.at, source.path.clone(), said);
        }
    }
}

/// The ways from the topics of one routed mirror to topics that a source reads. No other
/// destination can be part of a loop.
struct Routes<'e> {
    plan: &'e RoutedMirrorPlan,
    delivery: &'e DeliveryPlan,
    /// The topics of the destination cluster that any source reads.
    read_there: BTreeSet<&'e TopicName>,
    /// Those of them that this source reads.
    own: BTreeSet<&'e TopicName>,
    /// Each rule, with those of `read_there` that it can name.
    rules: Vec<(&'e Rule, Vec<&'e TopicName>)>,
}

impl<'e> Routes<'e> {
    fn new(
        plan: &'e RoutedMirrorPlan,
        delivery: &'e DeliveryPlan,
        read_there: BTreeSet<&'e TopicName>,
        own: BTreeSet<&'e TopicName>,
    ) -> Routes<'e> {
        let mut routes = Routes { plan, delivery, read_there, own, rules: Vec::new() };
        for rule in delivery.rules.all() {
            // That rule stands for the copy of each topic, but names only the first.
            if plan.keeps_topics && rule.origin == RuleOrigin::Source {
                continue;
            }
            let named = routes.named_by(rule);
            routes.rules.push((rule, named));
        }
        routes
    }

    fn named_by(&self, rule: &Rule) -> Vec<&'e TopicName> {
        let Some(destination) = &rule.destination else { return Vec::new() };
        if let Some(to) = destination.literal() {
            return Vec::from_iter(self.admitted(&to));
        }
        // Admission refuses a topic that the source reads, if a value names it.
        let others = self.read_there.difference(&self.own).copied();
        others.filter(|to| destination.can_name(to)).filter_map(|to| self.admitted(to)).collect()
    }

    /// This topic, if a source reads it and admission allows it.
    fn admitted(&self, to: &TopicName) -> Option<&'e TopicName> {
        let admission = &self.delivery.routing.admission;
        self.read_there.get(to).copied().filter(|to| admission.admits(&to.stream, &to.topic))
    }

    /// Adds an edge for each way, up to the first that is refused.
    fn add_to(&self, graph: &mut Graph<'e>, from: usize, to: usize) -> Result<(), FindingText> {
        for topic in &self.plan.topics {
            let read = &topic.upstream;
            for name in self.destinations_of(topic) {
                if graph.path((to, name), (from, read)).is_some() {
                    return Err(self.endless_loop(topic, name));
                }
                if self.own.contains(name) {
                    return Err(into_own_topic(read, name));
                }
                graph.add((from, read), (to, name), usize::MAX);
            }
        }
        Ok(())
    }

    /// Those of `read_there` to which a message of this topic can go.
    fn destinations_of(&self, topic: &TopicPlan) -> BTreeSet<&'e TopicName> {
        let routing = &self.delivery.routing;
        let dead_letter = routing.admission.dead_letter.iter();
        let mut names: BTreeSet<&'e TopicName> =
            dead_letter.filter_map(|to| self.read_there.get(to).copied()).collect();
        let text_of = |value: &RoutingValue| match value {
            RoutingValue::Stream => Some(&*topic.upstream.stream),
            RoutingValue::Topic => Some(&*topic.upstream.topic),
            _ => None,
        };
        for (rule, named) in &self.rules {
            let holds =
                rule.conditions.iter().map(|it| Some(it.holds_for(text_of(&it.value.name)?)));
            let holds: Vec<Option<bool>> = holds.collect();
            if holds.contains(&Some(false)) {
                continue;
            }
            let fixed = rule.destination.as_ref().and_then(|it| it.fill(text_of));
            let is_possible = |to: &&TopicName| fixed.as_ref().is_none_or(|it| it == *to);
            names.extend(named.iter().copied().filter(is_possible));
            let has_every_name = rule.destination.is_none() || fixed.is_some();
            if has_every_name && !holds.contains(&None) {
                return names;
            }
        }
        let copy = self.plan.keeps_topics.then_some(&topic.downstream);
        let unmatched = copy.into_iter().chain(&routing.default);
        names.extend(unmatched.filter_map(|to| self.admitted(to)));
        if self.delivery.route().is_some_and(|route| route.url.is_some()) {
            // A mapping that is fetched later can name each topic of the allowlist.
            names.extend(routing.literals().iter().filter_map(|to| self.admitted(to)));
        }
        names
    }

    fn endless_loop(&self, topic: &TopicPlan, to: &TopicName) -> FindingText {
        let read = &topic.upstream;
        let mut seen =
            format!("messages that go to {to} come back to {read}, which the source reads");
        let mut advice = "choose another cluster in to, or another destination";
        let has_rules = !self.delivery.rules.written().is_empty();
        if has_rules && self.plan.keeps_topics && topic.downstream == *to {
            seen += "; a message goes there if it matches no rule";
            advice = "give those messages another place with default_stream and default_topic in \
                      the routing, or choose another cluster in to";
        }
        let expected = "destinations from which no message returns: messages would be copied in \
                        an endless loop";
        words(seen, expected, advice)
    }
}

/// Admission cannot tell from which topic a message came, so it refuses all that the source reads.
fn into_own_topic(read: &TopicName, to: &TopicName) -> FindingText {
    words(
        format!("messages of {read} go to {to}, which the source reads too"),
        "destinations that the same source does not read",
        format!("read {to} with a source of its own, or choose another destination"),
    )
}
