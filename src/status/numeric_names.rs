//! The warning about names of streams and topics that are all digits. Tidegate sends by name, but
//! Iggy's clients take such a name for a numeric id, and so read another stream or topic.

use super::advice::toml_text;
use super::problem::Problem;
use super::reason::NUMERIC_NAME;
use crate::batch::TopicName;
use crate::config::DeliveryPlan;

pub(crate) const EXPECTED: &str = "names that are not all digits";
pub(crate) const DANGER: &str = "Iggy's clients take a name of digits for a numeric id, so a \
                                 consumer can get the messages of another stream or topic";
const RENAMES: &str = "this renames the destinations: earlier messages stay where they are, and \
                       consumers must move to the new names";
/// Further destinations are only counted.
const NAMES_SHOWN: usize = 3;

/// Which names are numeric among those that messages choose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NumericParts {
    pub stream: bool,
    pub topic: bool,
}

/// Says what is wrong with these destinations, if there are any.
pub(crate) fn describe(names: &[&TopicName]) -> Option<String> {
    let mut shown = Vec::from_iter(names.iter().take(NAMES_SHOWN).map(|it| format!("{it:#}")));
    let more = names.len() - shown.len();
    shown.extend((more > 0).then(|| format!("and {more} more")));
    (!names.is_empty()).then(|| format!("{}: {DANGER}", shown.join(", ")))
}

/// The warning about these destinations of a source, if there are any.
pub(crate) fn problem(plan: &DeliveryPlan, names: &[&TopicName]) -> Option<Problem> {
    let detail = describe(names)?;
    let literals = plan.literals();
    let mut parts = NumericParts::default();
    for chosen in names.iter().filter(|name| !literals.contains(name)) {
        let [stream, topic] = chosen.are_numeric();
        parts.stream |= stream;
        parts.topic |= topic;
    }
    Some(Problem { reason: NUMERIC_NAME, detail, advice: Some(prefix_advice(plan, parts).into()) })
}

/// The advice to give these `parts` a prefix. Without any, it is about the names in the file.
pub(crate) fn prefix_advice(plan: &DeliveryPlan, parts: NumericParts) -> String {
    let routing = &plan.routing;
    let columns = [&routing.stream_column, &routing.topic_column];
    let has_numeric_column =
        parts.stream && columns[0].is_some() || parts.topic && columns[1].is_some();
    let change = match (&routing.default, &plan.template, plan.value_template()) {
        (Some(default), ..) if has_numeric_column => {
            let stream = name_template(columns[0], parts.stream, &default.stream);
            let topic = name_template(columns[1], parts.topic, &default.topic);
            let keys = ["stream_column", "topic_column"].into_iter().zip(columns);
            let keys = Vec::from_iter(keys.filter(|(_, it)| it.is_some()).map(|(key, _)| key));
            format!(
                "replace {} by a rule with a prefix: `stream = {stream}` and `topic = {topic}` in \
                 [[sources.<source>.routing.rules]]",
                keys.join(" and ")
            )
        }
        (_, Some(template), _) if parts != NumericParts::default() => {
            let names = template.destination("{schema}", "{table}");
            let (key, name) =
                if parts.stream { ("stream", names.stream) } else { ("topic", names.topic) };
            let name = toml_text(&format!("{key}-{name}"));
            format!("add a prefix: `{key}_template = {name}` in [sources.<source>.routing]")
        }
        (.., Some(template)) if parts.topic => {
            let name = toml_text(&format!("topic-{}", template.destination("{value}").topic));
            format!(
                "add a prefix: `topic_template = {name}` in [sources.<source>.transforms.route]"
            )
        }
        _ => "give each such name a prefix where it is chosen, as in \"tenant-7\"".to_owned(),
    };
    format!("{change}, and <reload>; {RENAMES}")
}

/// The template of a rule for the name that `column` gives, or else for the `default`, as TOML.
fn name_template(column: &Option<String>, needs_prefix: bool, default: &str) -> String {
    toml_text(&match column {
        Some(column) if needs_prefix => {
            let prefix = column.strip_suffix("_id").unwrap_or(column);
            format!("{prefix}-{{column.{column}}}")
        }
        Some(column) => format!("{{column.{column}}}"),
        None => default.to_owned(),
    })
}
