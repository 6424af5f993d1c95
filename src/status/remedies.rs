//! The parts of advice that depend on the kind and the configuration of a routed source.

use super::advice::toml_text;
use crate::batch::TopicName;
use crate::config::{AdmissionMode, DeliveryPlan, LagUnit, RoutedPlan, SourcePlan};

const ADMISSION: &str = "[sources.<source>.routing.admission]";

/// Each placeholder with its template.
pub(super) type Remedies = [(&'static str, String); 6];

pub(super) fn of(plan: &RoutedPlan) -> Remedies {
    // A poller reads the present rows at a restart, whereas a log keeps what was written to it.
    let reads_again = plan.source.capabilities().lag_unit == Some(LagUnit::Rows);
    let at_origin = "; or correct the row where it is stored, and <restart>";
    let after_reset = match (plan.capture(), plan.http()) {
        (Some(_), _) => "the capture continues at its slot, and repeats some rows",
        (_, Some(_)) => "the source forgets its imported and revoked endpoints",
        _ => "the source starts as it did the first time, and may repeat or skip messages",
    };
    let while_paused = match &plan.source {
        SourcePlan::Mqtt(plan) => format!("; until you resume it, {}", plan.loss_of_unread()),
        _ => String::new(),
    };
    [
        ("<while-paused>", while_paused),
        ("<set-default>", set_default(&plan.delivery)),
        ("<set-dead-letter>", set_dead_letter(&plan.delivery)),
        ("<at-origin>", if reads_again { at_origin } else { "" }.to_owned()),
        ("<after-reset>", after_reset.to_owned()),
        ("<raise-size-limit>", raise_size_limit(plan.kind)),
    ]
}

/// Empty for a kind whose only limit is that of Iggy.
fn raise_size_limit(kind: &str) -> String {
    let key = match kind {
        "file" => "max_line_bytes",
        "mqtt" => "max_packet_bytes",
        _ => return String::new(),
    };
    format!("to deliver further such messages, raise {key} in [sources.<source>], and <reload>")
}

/// For a source whose configuration is not known.
pub(super) fn generic() -> Remedies {
    [
        ("<while-paused>", String::new()),
        ("<set-default>", "give the source a default destination".to_owned()),
        ("<set-dead-letter>", "give the source a dead-letter topic".to_owned()),
        ("<at-origin>", String::new()),
        ("<after-reset>", "the source may repeat or skip messages".to_owned()),
        ("<raise-size-limit>", String::new()),
    ]
}

fn set_default(plan: &DeliveryPlan) -> String {
    let policy = format!("`on_missing_destination = \"default\"` in {ADMISSION}");
    if plan.routing.default.is_some() {
        return format!("set {policy}");
    }
    let (table, stream) = match plan.route() {
        Some(route) => ("transforms.route", route.default_stream.as_deref()),
        None => ("routing", None),
    };
    let to = TopicName::new(stream.unwrap_or(&plan.key), "unmatched");
    let set =
        |key, name: &str| format!("`{key} = {}` in [sources.<source>.{table}]", toml_text(name));
    let mut steps = Vec::from_iter(stream.is_none().then(|| set("default_stream", &to.stream)));
    steps.extend([set("default_topic", &to.topic), policy]);
    steps.extend(admit(plan, &to).into_iter().chain(make_room(plan)));
    format!("set {}", steps.join(", "))
}

fn set_dead_letter(plan: &DeliveryPlan) -> String {
    let admission = &plan.routing.admission;
    let topic =
        admission.dead_letter.clone().unwrap_or_else(|| TopicName::new(&plan.key, "dead_letters"));
    let mut steps = vec![
        format!("`on_admission_failure = \"dead_letter\"` in {ADMISSION}"),
        format!("`dead_letter = {}` in {ADMISSION}", destination(&topic.stream, &topic.topic)),
    ];
    steps.extend(make_room(plan));
    format!("set {}", steps.join(", "))
}

/// The list that admits `to`, unless the present one does.
fn admit(plan: &DeliveryPlan, to: &TopicName) -> Option<String> {
    let admission = &plan.routing.admission;
    if admission.admits(&to.stream, &to.topic) {
        return None;
    }
    let others = admission.entries.iter().filter(|it| !it.covers(&to.stream, &to.topic));
    let mut entries: Vec<String> = others
        .map(|it| {
            destination(it.stream.as_deref().unwrap_or("*"), it.topic.as_deref().unwrap_or("*"))
        })
        .collect();
    if admission.mode != AdmissionMode::Allowlist {
        return Some(format!("a denylist that does not match {to}"));
    }
    entries.push(destination(&to.stream, &to.topic));
    Some(format!("`allowlist = [{}]` in {ADMISSION}", entries.join(", ")))
}

/// A `max_destinations` with room for one more destination than the file names.
fn make_room(plan: &DeliveryPlan) -> Option<String> {
    let needed = plan.literals().len() + 1;
    let is_full = needed > plan.routing.admission.max_destinations as usize;
    is_full.then(|| format!("`max_destinations = {needed}` in {ADMISSION}"))
}

pub(super) fn destination(stream: &str, topic: &str) -> String {
    format!("{{ stream = {}, topic = {} }}", toml_text(stream), toml_text(topic))
}
