//! The parts of advice that depend on the kind and the configuration of a source.

use super::advice::{shell_word, toml_text};
use super::cluster_names::ClusterNames;
use super::template::Audience;
use crate::batch::TopicName;
use crate::config::{
    AdmissionMode, Config, DeliveryPlan, LagUnit, MirrorPlan, OnAdmissionFailure, Partitions, Risk,
    RoutedPlan, SourcePlan, Transform,
};

const ADMISSION: &str = "[sources.<source>.routing.admission]";
const SET_DROP: &str =
    "set `on_admission_failure = \"drop\"` in [sources.<source>.routing.admission]";
const AFTER_REPLAY_OF_CHANGES: &str = "; a replayed change arrives after the newer changes of its \
    row and can undo them, so if consumers keep a copy of its table, then send that table again \
    with `tidegate snapshot --config <config> --source <source> --truncate --table SCHEMA.TABLE`";

/// What the advice for one source may offer.
#[derive(Clone, Debug, Default)]
pub(super) struct SourceRemedies {
    /// Placeholders with their templates. The first entry for a placeholder counts.
    templates: Vec<(&'static str, String)>,
    audiences: Vec<Audience>,
    /// Set for a mirror.
    pub clusters: Option<ClusterNames>,
}

impl SourceRemedies {
    pub fn is_in(&self, audience: Audience) -> bool {
        audience == Audience::Every || self.audiences.contains(&audience)
    }

    /// Replaces the placeholders of one text.
    pub fn expand(&self, text: &str) -> String {
        let replace = |text: String, (name, value): &(&str, String)| text.replace(name, value);
        self.templates.iter().fold(text.to_owned(), replace)
    }

    fn add(&mut self, placeholder: &'static str, template: impl Into<String>) {
        self.templates.push((placeholder, template.into()));
    }

    fn allow(&mut self, audience: Audience, holds: bool) {
        self.audiences.extend(holds.then_some(audience));
    }

    fn add_cluster(&mut self, config: &Config, key: &str, (name, gateway, audience): ClusterRole) {
        let gateways = config.clusters.get(key).into_iter().flat_map(|it| &it.access.gateways);
        let gateways: Vec<String> = gateways.map(|address| shell_word(address)).collect();
        self.add(name, shell_word(key));
        self.add(gateway, gateways.join(" or "));
        self.allow(audience, !gateways.is_empty());
    }
}

/// The placeholders for a cluster's name and its gateways, and the audience that has gateways.
type ClusterRole = (&'static str, &'static str, Audience);
const FROM: ClusterRole = ("<from>", "<from-gateway>", Audience::FromGateway);
const TO: ClusterRole = ("<to>", "<to-gateway>", Audience::ToGateway);

pub(super) fn of_mirror(config: &Config, plan: &MirrorPlan) -> SourceRemedies {
    let mut all = SourceRemedies::default();
    all.add_cluster(config, &plan.from.key, FROM);
    all.add_cluster(config, &plan.to.key, TO);
    all.allow(Audience::Mirror, true);
    all.allow(Audience::Standby, matches!(plan.partitions, Partitions::Preserve));
    all.allow(Audience::ExactCopy, plan.partitions == Partitions::Preserve);
    all.allow(Audience::InexactCopy, plan.partitions == Partitions::Balanced);
    all.templates.extend(generic().templates);
    all.clusters = Some(ClusterNames::of(plan));
    all
}

pub(super) fn of_routed(config: &Config, plan: &RoutedPlan) -> SourceRemedies {
    let mut all = SourceRemedies::default();
    match (plan.mirror(), plan.postgres()) {
        (Some(mirror), _) => all.add_cluster(config, &mirror.from.key, FROM),
        (_, Some(_)) => all.add("<from>", "the database"),
        _ => all.add("<from>", "the source's server"),
    }
    all.add_cluster(config, &plan.delivery.to.key, TO);
    all.allow(Audience::Routed, true);
    all.allow(Audience::InexactCopy, plan.mirror().is_some());
    all.allow(Audience::Polled, plan.source.capabilities().lag_unit == Some(LagUnit::Rows));
    all.allow(Audience::Capture, plan.capture().is_some());
    let transforms = || plan.delivery.transforms.iter();
    all.allow(Audience::Transforming, transforms().any(|it| !matches!(it, Transform::Rules)));
    all.allow(Audience::EditingFields, transforms().any(|it| matches!(it, Transform::Fields(_))));
    all.allow(Audience::HidingFields, plan.delivery.hides_fields());
    all.allow(Audience::Encoding, transforms().any(|it| matches!(it, Transform::Encode(_))));
    let after_reset = match (plan.capture(), plan.http()) {
        (Some(_), _) => "the capture continues at its slot, and repeats some rows",
        (_, Some(_)) => "the source forgets its imported and revoked endpoints",
        _ => "the source starts as it did the first time, and may repeat or skip messages",
    };
    let while_paused = match &plan.source {
        SourcePlan::Mqtt(plan) => format!("; until you resume it, {}", plan.loss_of_unread()),
        _ => String::new(),
    };
    all.add("<while-paused>", while_paused);
    all.add("<set-default>", set_default(&plan.delivery));
    all.add("<set-dead-letter>", set_dead_letter(&plan.delivery));
    all.add("<accept-bare-letters>", accept_bare_letters(&plan.delivery));
    all.add("<set-drop>", set_drop(&plan.delivery));
    all.add("<after-reset>", after_reset);
    all.add("<after-replay>", plan.capture().map_or("", |_| AFTER_REPLAY_OF_CHANGES));
    all.add("<raise-size-limit>", raise_size_limit(plan.kind));
    all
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
pub(super) fn generic() -> SourceRemedies {
    let all = [
        ("<from>", "the upstream cluster"),
        ("<to>", "the destination cluster"),
        ("<while-paused>", ""),
        ("<set-default>", "give the source a default destination"),
        ("<set-dead-letter>", "give the source a dead-letter topic"),
        ("<accept-bare-letters>", "accept the risk letter_without_payload"),
        ("<set-drop>", SET_DROP),
        ("<after-reset>", "the source may repeat or skip messages"),
        ("<after-replay>", ""),
        ("<raise-size-limit>", ""),
    ];
    let templates = all.map(|(placeholder, template)| (placeholder, template.to_owned())).into();
    SourceRemedies {
        templates,
        audiences: vec![Audience::Mirror, Audience::ExactCopy],
        clusters: None,
    }
}

fn set_default(plan: &DeliveryPlan) -> String {
    let policy = format!("`on_missing_destination = \"default\"` in {ADMISSION}");
    if plan.routing.default.is_some() {
        return format!("set {policy}");
    }
    let (table, stream) = match plan.route() {
        Some(route) => ("transforms.route", route.default_stream.as_deref()),
        // The rules that name no stream share the default stream, so it must stay as it is.
        None => ("routing", plan.rules.default_stream.as_deref()),
    };
    let to = TopicName::new(stream.unwrap_or(&plan.key), "unmatched");
    let set =
        |key, name: &str| format!("`{key} = {}` in [sources.<source>.{table}]", toml_text(name));
    let mut steps = Vec::from_iter(stream.is_none().then(|| set("default_stream", &to.stream)));
    steps.extend([set("default_topic", &to.topic), policy]);
    steps.extend(admit(plan, &to).into_iter().chain(make_room(plan)));
    format!("set {}", steps.join(", "))
}

/// The configuration may not keep a dead-letter topic that no policy uses.
fn set_drop(plan: &DeliveryPlan) -> String {
    let removal = "and remove dead_letter there, unless on_missing_destination names that policy";
    match plan.routing.admission.on_failure {
        OnAdmissionFailure::DeadLetter => format!("{SET_DROP} ({removal})"),
        _ => SET_DROP.to_owned(),
    }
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

/// The steps that allow dead letters without a payload. The new list repeats the risks that the
/// source accepts already, because it replaces the present one.
fn accept_bare_letters(plan: &DeliveryPlan) -> String {
    let line = plan.accepted_risks.line_with(Risk::LetterWithoutPayload);
    let accept = format!("accept the risk with `{line}` in [sources.<source>]");
    match plan.routing.admission.on_failure {
        OnAdmissionFailure::DeadLetter => accept,
        _ => format!("{}, {accept}", set_dead_letter(plan)),
    }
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
