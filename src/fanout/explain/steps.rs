//! Describes in words what the rules and the transforms have done with a sample message.

use crate::config::rules::{Rule, RuleOrigin, ValueTest};
use crate::config::{DeliveryPlan, OnMissingDestination, OnRowMoved, Selector, Transform};
use crate::fanout::naming::{is_blank, shortened};
use crate::fanout::route::BoundRoute;
use crate::fanout::rules::ValueReader;
use crate::fanout::rules::message::{FieldBuffers, MessageReader};
use crate::fanout::transform::{
    MessageParts, TransformOutcome, TransformedMessage, refusal_for_unreadable,
};
use crate::fanout::writer::{PayloadDefect, SourceMessage};

/// The step for what one transform, or the written rules, did.
pub(super) fn of_transform(
    plan: &DeliveryPlan,
    transform: &Transform,
    outcome: TransformOutcome<'_>,
) -> String {
    let words = match outcome {
        TransformOutcome::Routed(parts, rule) if matches!(transform, Transform::Rules) => {
            return of_written_rules(plan, parts, rule);
        }
        TransformOutcome::Routed(parts, rule) => {
            let [topic, key] = transform.selectors();
            let rule = rule.map(|index| &plan.rules.all()[index]);
            let topic = topic.map(|selector| of_mapping(plan, selector, parts, rule));
            let key = key.map(|key| match parts.value(key).ok().filter(|it| it.kind.is_scalar()) {
                Some(value) => format!("{key} is {value}, which is the partition key"),
                None => format!("{key} gives no partition key"),
            });
            Vec::from_iter(topic.into_iter().chain(key)).join("; ")
        }
        TransformOutcome::Split(count) => {
            format!("the array has {count} element(s), each a message")
        }
        TransformOutcome::Unreadable(why)
            if matches!(transform, Transform::Encode(_))
                || refusal_for_unreadable(plan, transform, why).is_some() =>
        {
            format!("{why}, and is refused")
        }
        TransformOutcome::Unreadable(why) => format!("{why}, and stays as it is"),
        TransformOutcome::Rewritten => "the payload is changed".to_owned(),
        TransformOutcome::Unchanged => "the payload stays as it is".to_owned(),
    };
    format!("transforms.{}: {words}", transform.name())
}

/// Names the written rule that has matched, and the fields and headers as the rules saw them.
fn of_written_rules(plan: &DeliveryPlan, parts: MessageParts<'_>, rule: Option<usize>) -> String {
    let set = &plan.rules;
    let selectors = set.written_values().iter().filter_map(|it| Some((it, it.name.selector()?)));
    let values = selectors.filter(|_| !parts.payload.is_empty());
    let values =
        values.map(|(it, selector)| format!("{} is {}; ", it.name, parts.any_depth(selector)));
    let result = match rule.and_then(|index| Some((index, set.written().get(index)?))) {
        Some((index, rule)) => {
            format!("rule {} is the first that matches: {}", index + 1, rule.action())
        }
        None => "no rule matches".to_owned(),
    };
    format!("routing.rules: {}{result}", String::from_iter(values))
}

/// What the `route` transform has made of its value. `rule` is the rule that has matched.
fn of_mapping(
    plan: &DeliveryPlan,
    selector: &Selector,
    parts: MessageParts<'_>,
    rule: Option<&Rule>,
) -> String {
    let missing = of_missing(plan);
    let value = match parts.value(selector) {
        _ if rule.is_some_and(|rule| rule.origin == RuleOrigin::Written) => {
            return "a rule has chosen the destination".to_owned();
        }
        Ok(value) if value.kind.is_scalar() => value,
        Ok(_) if selector.header().is_some() => return format!("{selector} is absent: {missing}"),
        Ok(_) => {
            return format!(
                "the payload has no string, number or boolean at {selector}: {missing}"
            );
        }
        Err(why) => return format!("{why}: {missing}"),
    };
    let test = rule.and_then(|rule| rule.conditions.first()?.tests.first());
    let result = match (rule.map(|rule| rule.origin), test) {
        (Some(RuleOrigin::MappingKey), _) => "which is in the mapping".to_owned(),
        (Some(RuleOrigin::MappingPattern), Some(ValueTest::Pattern(pattern))) => {
            format!("which matches {:?} in the mapping", pattern.to_string())
        }
        (Some(RuleOrigin::ValueTemplate), _) => {
            "after which topic_template names the topic".to_owned()
        }
        (Some(_), _) => "which is not in the mapping: it goes to the default".to_owned(),
        (None, _) => format!("which is not in the mapping: {missing}"),
    };
    format!("{selector} is {value}, {result}")
}

/// The steps for the choice of the destination, apart from those of [`of_transform`].
pub(super) fn of_rules(message: &TransformedMessage<'_, impl SourceMessage>) -> Vec<String> {
    let route = message.route;
    let plan = &route.rules.plan;
    let table = route.table.name.as_ref().map(ToString::to_string).unwrap_or_default();
    let Some(rule) = message.rule() else {
        let step = match route.own_destination() {
            Some(to) => format!("its own destination is {to}"),
            None if plan.route().is_some() => return Vec::new(),
            None if plan.rules.written().is_empty() => {
                format!("by_table does not name {table}: {}", of_missing(plan))
            }
            None => of_missing(plan),
        };
        return vec![step];
    };
    let to = route.own_destination().filter(|_| message.decisions.choice.is_none());
    let to = to.map_or_else(|| rule.action(), ToString::to_string);
    match rule.origin {
        RuleOrigin::Written => {
            // A rule that matches every row of the table was chosen before the message was seen.
            let number = message.written_rule_index().unwrap_or_default() + 1;
            let is_certain = message.decisions.choice.is_none();
            let certain = format!("routing.rules: rule {number} is the first that matches: {to}");
            let key =
                rule.partition_key.iter().map(|it| format!("its partition key is {}", it.name));
            is_certain.then_some(certain).into_iter().chain(key).collect()
        }
        RuleOrigin::Source => vec![format!("everything of the source goes to {to}")],
        RuleOrigin::ByTable => vec![format!("by_table sends {table} to {to}")],
        RuleOrigin::TableTemplates => vec![format!("the templates send {table} to {to}")],
        RuleOrigin::Columns => of_columns(message),
        _ => Vec::new(),
    }
}

fn of_columns(message: &TransformedMessage<'_, impl SourceMessage>) -> Vec<String> {
    let plan = &message.route.rules.plan;
    let routing = &plan.routing;
    let Some(default) = &routing.default else { return Vec::new() };
    let buffers = &mut FieldBuffers::default();
    let mut reader = MessageReader::new(message.context(), None, &[], buffers);
    let mut steps = Vec::new();
    for (key, column, default) in [
        ("stream", &routing.stream_column, &default.stream),
        ("topic", &routing.topic_column, &default.topic),
    ] {
        let Some(column) = column else {
            steps.push(format!("default_{key} is {default:?}, and no column says otherwise"));
            continue;
        };
        let value = plan.rules.values().iter().find(|it| it.name.column() == Some(column));
        let value = value.and_then(|it| reader.read(it).ok()).filter(|(kind, _)| kind.is_scalar());
        let is_null =
            |(_, text): &(_, &[u8])| routing.admission.takes_blank_as_null() && is_blank(text);
        steps.extend(value.filter(is_null).map(|_| "a blank value counts as NULL".to_owned()));
        steps.push(match value.filter(|it| !is_null(it)) {
            Some((_, text)) => format!("{key}_column {column:?} is {:?}", shortened(text)),
            None => {
                format!("{key}_column {column:?} is NULL or missing: default_{key} {default:?}")
            }
        });
    }
    steps
}

fn of_missing(plan: &DeliveryPlan) -> String {
    let words = match plan.routing.on_missing_destination {
        OnMissingDestination::DeadLetter => "becomes a dead letter",
        OnMissingDestination::Default => "goes to the default",
        OnMissingDestination::Drop => "is dropped",
        OnMissingDestination::Error => "waits",
    };
    format!("by on_missing_destination it {words}")
}

pub(super) fn of_moves(plan: &DeliveryPlan, route: &BoundRoute) -> Option<String> {
    let columns: Vec<String> =
        route.columns_read_by_routing().map(|(_, name)| format!("{name:?}")).collect();
    (plan.on_row_moved == OnRowMoved::DeleteOld && !columns.is_empty()).then(|| {
        let columns = columns.join(" or ");
        format!("on_row_moved: an UPDATE that changes {columns} sends a DELETE to this place")
    })
}

/// The step for a row without a valid payload, in a source that makes no dead letter of it.
pub(super) fn of_defect(defect: PayloadDefect) -> String {
    match defect {
        PayloadDefect::Missing => "payload_column is NULL or empty: such a row is skipped",
        PayloadDefect::Invalid(_) => {
            "payload_column is not JSON: in a text column, that stops the source"
        }
    }
    .to_owned()
}
