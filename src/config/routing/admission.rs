//! Reads three tables below `[sources.<key>.routing]`. `admission` limits the destinations to which
//! messages may be routed, `circuit_breaker` says when to suspend sends to a failing destination,
//! and `topic_defaults` gives the options of the topics that Tidegate creates.

use std::collections::BTreeSet;
use std::time::Duration;

use super::read_destination;
use crate::batch::TopicName;
use crate::config::capture_plan::SourceMode;
use crate::config::describe::Used;
use crate::config::reader::{Section, short, words};
use crate::config::routed::DeliveryPlan;
use crate::config::routing_plan::{
    AdmissionMode, AdmissionPlan, BreakerPlan, DestinationPattern, Durability, OnAdmissionFailure,
    OnMissingDestination, TopicDefaults,
};
use crate::config::sources::{checked_pattern, policy};
use crate::config::transforms::route_table;
use crate::config::{AcceptedRisks, Risk, rules, value};

/// A larger value exceeds what a daemon can serve and is taken for a typo.
const MAX_DESTINATIONS: u32 = 1 << 20;
const DEFAULT_MAX_DESTINATIONS: u32 = 256;
/// The default with a template, which asks for one topic for each table or value.
const DEFAULT_MAX_TEMPLATE_TOPICS: u32 = 4096;
const MAX_CONCURRENT: u32 = 1024;
/// Iggy's limit for the request that creates a topic. More partitions can be added later.
const MAX_PARTITIONS: u32 = 1000;
const ENTRY_EXAMPLE: &str = "write { stream = \"orders\", topic = \"*\" }";

impl DeliveryPlan {
    /// Whether a message can choose this destination, which the configuration does not name in
    /// full, and the lists admit it.
    pub(crate) fn can_choose(&self, to: &TopicName) -> bool {
        self.can_name(to) && self.routing.admission.admits(&to.stream, &to.topic)
    }

    fn can_name(&self, to: &TopicName) -> bool {
        let mut templates = self.rules.all().iter().filter_map(|it| it.destination.as_ref());
        self.names_destinations
            || templates.any(|it| it.values().next().is_some() && it.can_name(to))
    }
}

/// Whether a template of the `source` names its topics.
fn has_template(source: &Section<'_>, routing: &Section<'_>) -> bool {
    super::template::is_set(routing)
        || rules::read::has_template(routing)
        || route_table(source).is_some_and(|route| route.has("topic_template"))
}

/// Reads the admission table of a `source`. Without one, the mode is `open`.
pub(super) fn read_admission(source: &Section<'_>, routing: &Section<'_>) -> Option<AdmissionPlan> {
    let section = match routing.table("admission") {
        Some(section) => section,
        None if routing.has("admission") => return None,
        None => routing.empty_table("admission"),
    };
    section.refuse_unknown("admission");
    let modes = [
        ("open", AdmissionMode::Open),
        ("allowlist", AdmissionMode::Allowlist),
        ("denylist", AdmissionMode::Denylist),
    ];
    let mode = section.choice("mode", &modes);
    section.record_default("mode", "open");
    let mode_is_bad = section.has("mode") && mode.is_none();
    let mode = mode.unwrap_or(AdmissionMode::Open);
    let entries = read_lists(&section, mode);
    let number = |key, max, default| section.count_or(key, max, default);
    let failures = [
        ("error", OnAdmissionFailure::Error),
        ("drop", OnAdmissionFailure::Drop),
        ("dead_letter", OnAdmissionFailure::DeadLetter),
    ];
    let on_failure = section.choice("on_admission_failure", &failures);
    let on_failure = on_failure.unwrap_or(SourceMode::Cdc.usual_admission_failure());
    if let Some((word, _)) = failures.iter().find(|(_, it)| *it == on_failure)
        && !section.has("on_admission_failure")
    {
        let note = "\"dead_letter\" also applies at max_destinations and to an open breaker";
        section.record("on_admission_failure", Used::Implied((*word).into(), note));
    }
    let dead_letter = section.table("dead_letter").map(|entry| read_destination(&entry));
    check_dead_letter_is_used(routing, &section, on_failure);
    if mode_is_bad {
        return None;
    }
    let has_many_topics = has_template(source, routing);
    let usual_limit =
        if has_many_topics { DEFAULT_MAX_TEMPLATE_TOPICS } else { DEFAULT_MAX_DESTINATIONS };
    Some(AdmissionPlan {
        mode,
        entries: entries?,
        max_destinations: number("max_destinations", MAX_DESTINATIONS, usual_limit),
        max_concurrent_destinations: number("max_concurrent_destinations", MAX_CONCURRENT, 64),
        on_failure,
        written_by_operator: section.has("on_admission_failure"),
        accepts_numeric_names: AcceptedRisks::read(source).has(Risk::NumericName),
        dead_letter: dead_letter.flatten(),
        mirrored: Vec::new(),
    })
}

/// Whether the table `admission` has `on_missing_destination = "dead_letter"`.
fn dead_letters_unmatched(admission: &Section<'_>) -> bool {
    admission.is_text("on_missing_destination")
        && admission.text("on_missing_destination").is_some_and(|text| text.is("dead_letter"))
}

/// A dead-letter topic must be named if a policy or a rule sends messages there, and only then.
fn check_dead_letter_is_used(
    routing: &Section<'_>,
    admission: &Section<'_>,
    on_failure: OnAdmissionFailure,
) {
    let user = match on_failure {
        OnAdmissionFailure::DeadLetter => Some("on_admission_failure = \"dead_letter\""),
        _ if dead_letters_unmatched(admission) => Some("on_missing_destination = \"dead_letter\""),
        _ => rules::read::sets_messages_aside(routing).then_some("a rule with dead_letter = true"),
    };
    match (user, admission.has("dead_letter")) {
        (Some(user), false) => {
            let expected = "the topic that takes what is not admitted";
            let advice = "add dead_letter = { stream = \"…\", topic = \"…\" }";
            let seen = format!("{user} without a dead_letter topic");
            admission.fail("dead_letter", words(seen, expected, advice));
        }
        (None, true) => {
            let seen = "a dead-letter topic that is never used";
            let expected = "on_admission_failure = \"dead_letter\"";
            let advice = "set it, or remove dead_letter: nothing goes there";
            admission.fail("dead_letter", words(seen, expected, advice));
        }
        _ => {}
    }
}

/// Warns if the source `section` has a dead-letter topic, and a policy still drops messages.
pub(in crate::config) fn warn_of_drops(section: &Section<'_>, plan: &DeliveryPlan) {
    let routing = &plan.routing;
    let has_column = routing.topic_column.is_some() || routing.stream_column.is_some();
    let drops_unmatched = routing.on_missing_destination == OnMissingDestination::Drop
        && routing.bound.is_none()
        && !has_column;
    let drops_refused = routing.admission.on_failure == OnAdmissionFailure::Drop;
    let (key, what) = match (drops_unmatched, drops_refused) {
        _ if routing.admission.dead_letter.is_none() => return,
        (true, _) => ("on_missing_destination", "a message without a destination"),
        (_, true) => ("on_admission_failure", "a message that is refused"),
        _ => return,
    };
    let seen = format!("{what} is dropped, although the source has a dead-letter topic");
    let advice = format!("set {key} = \"dead_letter\" to keep such messages for a replay");
    let admission = section.table_or_empty("routing").table_or_empty("admission");
    admission.warn(key, words(seen, "a policy that loses no message", advice));
}

/// Refuses the source `section` if the file gives a stream or topic a numeric name.
pub(in crate::config) fn refuse_numeric_names(section: &Section<'_>, plan: &DeliveryPlan) {
    let admission = &plan.routing.admission;
    // A template can have a literal stream beside a topic that a value names, or the reverse.
    let templates = plan.rules.all().iter().filter_map(|rule| rule.destination.as_ref());
    let of_rules =
        templates.map(|it| TopicName::new(&it.stream.to_string(), &it.topic.to_string()));
    let mut named = plan.literals().into_iter().chain(of_rules);
    let Some(to) = named.find(|to| admission.refuses_as_numeric(&to.stream, &to.topic)) else {
        return;
    };
    let seen = format!(
        "{to:#} has a name that Iggy's clients take for a numeric id, so a consumer can get the \
         messages of another stream or topic"
    );
    let remedy = "give the name a prefix, as in \"tenant-7\", and move the consumers to it";
    let advice = AcceptedRisks::advice(Risk::NumericName, remedy, section);
    section.fail_here(words(seen, "names that are not numbers", advice));
}

/// The entries of the mode's list; a list of another mode is a finding.
fn read_lists(section: &Section<'_>, mode: AdmissionMode) -> Option<Vec<DestinationPattern>> {
    let lists = [("allowlist", AdmissionMode::Allowlist), ("denylist", AdmissionMode::Denylist)];
    let mut found = Some(Vec::new());
    for (key, of) in lists {
        if mode != of {
            if section.has(key) {
                let seen = format!("{key} in another mode");
                let expected = format!("mode = \"{key}\", which reads it");
                section.fail(key, words(seen, expected, "set the mode, or remove the list"));
            }
            continue;
        }
        if !section.has(key) {
            let seen = format!("mode = \"{key}\" without it");
            let advice = format!("add {key} = [{}]", ENTRY_EXAMPLE.trim_start_matches("write "));
            section.fail(key, words(seen, "at least one entry", advice));
            found = None;
            continue;
        }
        found = read_entries(section, key);
    }
    found
}

fn read_entries(section: &Section<'_>, key: &str) -> Option<Vec<DestinationPattern>> {
    let sections = section.table_array(key, ENTRY_EXAMPLE)?;
    if sections.is_empty() {
        section.fail(key, words("an empty list", "at least one entry", ENTRY_EXAMPLE));
        return None;
    }
    let mut entries = BTreeSet::new();
    let mut good = true;
    for entry in &sections {
        entry.refuse_unknown("destination");
        let Some(pattern) = read_pattern(entry) else {
            good = false;
            continue;
        };
        if pattern.stream.is_none() && pattern.topic.is_none() {
            let advice = match key {
                "allowlist" => "write mode = \"open\" to admit every destination",
                _ => {
                    "it would refuse every message; write mode = \"allowlist\" and list what \
                     is wanted"
                }
            };
            let seen = "{ stream = \"*\", topic = \"*\" } covers everything";
            entry.fail_here(words(seen, "an entry that matches only some destinations", advice));
            good = false;
            continue;
        }
        if !entries.insert(pattern) {
            let advice = "remove one of the two";
            entry.warn_here(words("listed twice", "each entry once", advice));
        }
    }
    let mut entries = Vec::from_iter(entries);
    entries.sort_by(|a, b| a.literal_names().cmp(&b.literal_names()));
    good.then_some(entries)
}

/// Reads one entry of the allowlist or the denylist.
pub(super) fn read_pattern(entry: &Section<'_>) -> Option<DestinationPattern> {
    let (stream, topic) = segment(entry, "stream").zip(segment(entry, "topic"))?;
    Some(DestinationPattern { stream, topic })
}

/// `Some(None)` is `*`.
fn segment(entry: &Section<'_>, key: &str) -> Option<Option<String>> {
    let advice = format!("add {key} = \"…\", or \"*\" for any");
    entry.require(key, "a name, in which * stands for any text", &advice)?;
    let pattern = checked_pattern(entry, key)?;
    let matches_every_name = pattern.bytes().all(|byte| byte == b'*');
    Some((!matches_every_name).then_some(pattern))
}

/// The time limit for creating the known destinations at start.
pub(super) fn read_prewarm(routing: &Section<'_>) -> Duration {
    let admission = routing.table_or_empty("admission");
    admission.interval_or("startup_prewarm_deadline", Duration::from_secs(60))
}

pub(super) fn read_breaker(routing: &Section<'_>) -> BreakerPlan {
    let section = routing.table("circuit_breaker");
    let section = section.unwrap_or_else(|| routing.empty_table("circuit_breaker"));
    section.refuse_unknown("circuit_breaker");
    BreakerPlan {
        failure_threshold: section.count_or("failure_threshold", u32::MAX, 5),
        cool_down: section.interval_or("cool_down", Duration::from_secs(30)),
    }
}

pub fn read_topic_defaults(routing: &Section<'_>) -> TopicDefaults {
    let section = routing.table("topic_defaults");
    let section = section.unwrap_or_else(|| routing.empty_table("topic_defaults"));
    section.refuse_unknown("topic_defaults");
    let count = section.count_or("partitions_count", MAX_PARTITIONS, 1);
    for key in ["message_expiry", "max_topic_size", "segment_size"] {
        section.record_default(key, "server_default");
    }
    let compression = [("none", "none"), ("gzip", "gzip")];
    let factor = section.number("replication_factor", 1..=255);
    let durability = [("persisted", Durability::Persisted), ("replicated", Durability::Replicated)];
    TopicDefaults {
        partitions_count: count,
        compression_algorithm: section
            .choice("compression_algorithm", &compression)
            .map(str::to_owned),
        replication_factor: factor.and_then(|n| u8::try_from(n).ok()),
        message_expiry: quantity(&section, "message_expiry", "never", |text| {
            let micros = value::duration(text)?.as_micros();
            u64::try_from(micros).map_err(|_| "at most 365d")
        }),
        max_topic_size: if section.is_integer("max_topic_size") {
            section.number("max_topic_size", 1..=u64::MAX)
        } else {
            quantity(&section, "max_topic_size", "unlimited", value::size)
        },
        durability: policy(&section, "durability", &durability),
    }
}

/// A quantity, `most` for the largest value, or "server_default".
fn quantity(
    section: &Section<'_>,
    key: &str,
    most: &str,
    parse: fn(&str) -> Result<u64, &'static str>,
) -> Option<u64> {
    let text = section.text(key)?;
    if text.is("server_default") {
        return None;
    }
    // Iggy has these words for no limit.
    if [most, "unlimited", "none"].iter().any(|word| text.is(word)) {
        return Some(u64::MAX);
    }
    match parse(&text.value) {
        // 0 would mean the server's default on the wire.
        Ok(0) => {
            let seen = format!("{:?}", short(&text.shown));
            let advice = format!("write {most:?} or \"server_default\"");
            section.fail(key, words(seen, "more than zero", advice));
            None
        }
        Ok(value) => Some(value),
        Err(needed) => {
            let seen = format!("{:?}", short(&text.shown));
            let expected = format!("a quantity with its unit, {most:?} or \"server_default\"");
            section.fail(key, words(seen, expected, format!("write {needed}")));
            None
        }
    }
}
