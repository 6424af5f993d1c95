//! Turns the keys that choose a destination without `[[routing.rules]]` into rules: the source's
//! `stream` and `topic`, `by_table`, the templates for tables, the routing columns, and the `route`
//! transform. These rules follow the written ones.

use std::sync::Arc;

use super::value::numbered;
use super::{
    Condition, DestinationTemplate, NameTemplate, RoutingValue, Rule, RuleOrigin, RuleSet,
    RuleValue, TemplatePiece, ValueTest, Wildcard,
};
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, RouteTransform, RoutingPlan};

impl DeliveryPlan {
    /// Derives the rules from the keys again. Call it after changing one of them.
    pub fn update_rules(&mut self) {
        let mut rules = self.rules.written().to_vec();
        let mut values = self.rules.written_values().to_vec();
        match self.route() {
            Some(route) => rules.extend(of_transform(route, &mut values)),
            None => rules.extend(of_routing(self, &mut values)),
        }
        self.rules = Arc::new(RuleSet { rules, values, ..RuleSet::clone(&self.rules) });
    }

    /// This plan with only the rules that its keys give.
    pub fn without_written_rules(&self) -> DeliveryPlan {
        let mut plan = DeliveryPlan { rules: Arc::default(), ..self.clone() };
        plan.update_rules();
        plan
    }
}

fn send_to(origin: RuleOrigin, to: &TopicName) -> Rule {
    Rule::new(origin, Some(DestinationTemplate::of(to)))
}

fn matching(value: &RuleValue, pattern: Wildcard) -> Condition {
    Condition { value: value.clone(), tests: vec![ValueTest::Pattern(pattern)] }
}

fn of_routing(plan: &DeliveryPlan, values: &mut Vec<RuleValue>) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (table, to) in &plan.routing.by_table {
        let names = [(RoutingValue::Schema, &table.schema), (RoutingValue::Table, &table.name)];
        let is_named =
            |(value, name): (_, &String)| matching(&numbered(values, value), Wildcard::exact(name));
        let conditions = names.map(is_named).into();
        rules.push(Rule { conditions, ..send_to(RuleOrigin::ByTable, to) });
    }
    rules.extend(plan.routing.bound.iter().map(|to| send_to(RuleOrigin::Source, to)));
    if let Some(templates) = &plan.template {
        let [stream, topic] = templates.texts().map(|text| {
            let value_of = |name: &str| Ok(numbered(values, RoutingValue::parse(name)?));
            NameTemplate::parse(text, value_of).expect("the template was checked when it was read")
        });
        let destination = Some(DestinationTemplate { stream, topic });
        rules.push(Rule {
            accepts_blank: true,
            ..Rule::new(RuleOrigin::TableTemplates, destination)
        });
    }
    rules.extend(of_columns(&plan.routing, values));
    rules
}

/// Each name comes from its column, or else from the default. That gives one rule for each
/// combination, beginning with the one that uses the most columns.
fn of_columns(routing: &RoutingPlan, values: &mut Vec<RuleValue>) -> Vec<Rule> {
    let has_column = routing.stream_column.is_some() || routing.topic_column.is_some();
    let Some(default) = routing.default.as_ref().filter(|_| has_column) else { return Vec::new() };
    let mut choices = |column: &Option<String>, default: &str| {
        let value = column.clone().map(|name| numbered(values, RoutingValue::Column(name)));
        let own = value.map(|value| NameTemplate(vec![TemplatePiece::Value(value)]));
        Vec::from_iter(own.into_iter().chain([NameTemplate::literal(default)]))
    };
    let streams = choices(&routing.stream_column, &default.stream);
    let topics = choices(&routing.topic_column, &default.topic);
    let mut rules = Vec::new();
    for stream in &streams {
        for topic in &topics {
            let destination = DestinationTemplate { stream: stream.clone(), topic: topic.clone() };
            rules.push(Rule {
                accepts_blank: !routing.admission.takes_blank_as_null(),
                is_default: !rules.is_empty(),
                ..Rule::new(RuleOrigin::Columns, Some(destination))
            });
        }
    }
    rules
}

fn of_transform(route: &RouteTransform, values: &mut Vec<RuleValue>) -> Vec<Rule> {
    let default = route.default.as_ref().map(|to| send_to(RuleOrigin::TransformDefault, to));
    let Some(selector) = &route.topic else { return Vec::from_iter(default) };
    let value = numbered(values, RoutingValue::Part(selector.clone()));
    let when = |pattern, rule| Rule { conditions: vec![matching(&value, pattern)], ..rule };
    let mut rules = Vec::new();
    for (key, to) in &route.mapping {
        rules.push(when(Wildcard::exact(key), send_to(RuleOrigin::MappingKey, to)));
    }
    for (key, to) in route.patterns() {
        rules.push(when(Wildcard::new(key), send_to(RuleOrigin::MappingPattern, to)));
    }
    if let Some(template) = &route.template {
        let topic = NameTemplate::parse(&template.topic, |_| Ok(value.clone()));
        let topic = topic.expect("the template was checked when it was read");
        let destination =
            DestinationTemplate { stream: NameTemplate::literal(&template.stream), topic };
        rules.push(Rule::new(RuleOrigin::ValueTemplate, Some(destination)));
    }
    // A message without the value matches no rule, so `on_missing_destination` decides about it.
    rules.extend(default.map(|rule| when(Wildcard::new("*"), Rule { is_default: true, ..rule })));
    rules
}
