//! What `check` says of streams and topics with numeric names. Tidegate sends by name, but Iggy's
//! clients take such a name for a numeric id, and so read another stream or topic.

use super::advice::toml_text;
use crate::batch::TopicName;
use crate::config::rules::{DestinationTemplate, NameTemplate, RuleOrigin};
use crate::config::{DeliveryPlan, Risk};

pub(crate) const EXPECTED: &str = "names that are not numbers";
pub(crate) const DANGER: &str = "Iggy's clients take such a name for a numeric id, so a \
                                 consumer can get the messages of another stream or topic";
const RENAMES: &str = "this renames the destinations: earlier messages stay where they are, and \
                       consumers must move to the new names";
/// Further destinations are only counted.
const NAMES_SHOWN: usize = 3;

/// Says what is wrong with these destinations, if there are any.
pub(crate) fn describe(names: &[&TopicName]) -> Option<String> {
    let mut shown = Vec::from_iter(names.iter().take(NAMES_SHOWN).map(|it| format!("{it:#}")));
    let more = names.len() - shown.len();
    shown.extend((more > 0).then(|| format!("and {more} more")));
    (!names.is_empty()).then(|| format!("{}: {DANGER}", shown.join(", ")))
}

/// The advice for these destinations, which values of messages have named.
pub(crate) fn advice_for(plan: &DeliveryPlan, names: &[&TopicName]) -> String {
    prefix_advice(plan, |template| {
        let own = names.iter().filter(|name| template.can_name(name));
        own.map(|name| name.are_numeric()).fold([false; 2], |[a, b], [c, d]| [a || c, b || d])
    })
}

/// The advice for the first rule that gives a numeric name. `numeric_parts` says whether a rule's
/// stream and its topic are numeric. Without such a rule, the advice is general.
pub(crate) fn prefix_advice(
    plan: &DeliveryPlan,
    numeric_parts: impl Fn(&DestinationTemplate) -> [bool; 2],
) -> String {
    let change = plan.rules.all().iter().enumerate().find_map(|(index, rule)| {
        let template = rule.destination.as_ref()?;
        let [stream, topic] = numeric_parts(template);
        let stream = with_prefix(&template.stream, stream, "stream");
        let topic = with_prefix(&template.topic, topic, "topic");
        (stream.is_some() || topic.is_some())
            .then(|| change_of_rule(plan, (index + 1, rule.origin), template, [stream, topic]))
    });
    let general = "give each such name a prefix where it is chosen, as in \"tenant-7\"";
    let change = change.as_deref().unwrap_or(general);
    format!("{change}, and <reload>; {RENAMES}; or {}", Risk::NumericName.acceptance())
}

/// The template `name` with a prefix, if it gives numeric names. For a column, the prefix is the
/// column's name, so `{column.tenant_id}` becomes `tenant-{column.tenant_id}`.
fn with_prefix(name: &NameTemplate, is_numeric: bool, usual_prefix: &str) -> Option<String> {
    let value = name.values().next().filter(|_| is_numeric)?;
    let column = value.name.column().map(|column| column.strip_suffix("_id").unwrap_or(column));
    Some(format!("{}-{name}", column.unwrap_or(usual_prefix)))
}

/// The edit that gives the rule with this number and origin a new stream or topic.
fn change_of_rule(
    plan: &DeliveryPlan,
    (number, origin): (usize, RuleOrigin),
    template: &DestinationTemplate,
    [new_stream, new_topic]: [Option<String>; 2],
) -> String {
    let key = if new_stream.is_some() { "stream" } else { "topic" };
    let stream = toml_text(&new_stream.unwrap_or_else(|| template.stream.to_string()));
    let topic = toml_text(&new_topic.unwrap_or_else(|| template.topic.to_string()));
    let both = format!("`stream = {stream}` and `topic = {topic}`");
    let of_transform = plan.route().and_then(|route| route.template.as_ref());
    match (origin, of_transform) {
        (RuleOrigin::TableTemplates, _) => {
            let name = if key == "stream" { stream } else { topic };
            format!("add a prefix: `{key}_template = {name}` in [sources.<source>.routing]")
        }
        (RuleOrigin::ValueTemplate, Some(written)) => {
            let name = toml_text(&format!("topic-{}", written.topic));
            format!(
                "add a prefix: `topic_template = {name}` in [sources.<source>.transforms.route]"
            )
        }
        (RuleOrigin::Columns, _) => {
            let columns = [&plan.routing.stream_column, &plan.routing.topic_column];
            let keys = ["stream_column", "topic_column"].into_iter().zip(columns);
            let keys = Vec::from_iter(keys.filter(|(_, it)| it.is_some()).map(|(key, _)| key));
            let keys = keys.join(" and ");
            format!(
                "replace {keys} by a rule with a prefix: {both} in \
                 [[sources.<source>.routing.rules]]"
            )
        }
        _ => format!("add a prefix: write {both} in rule {number}"),
    }
}
