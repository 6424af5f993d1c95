//! Reads `message_prefixes` of a capture, which selects by prefix the messages of
//! `pg_logical_emit_message` that are delivered. It also reads the destination of each prefix.

use super::{check_cap, read_destination};
use crate::batch::TopicName;
use crate::config::DeliveryPlan;
use crate::config::reader::{Section, short, words};
use crate::config::sources::name_problem;

const KEY: &str = "message_prefixes";
const MAX_PREFIXES: usize = 1024;
/// The limit of a header's value.
const LONGEST: usize = 255;
/// The start of the prefixes that Tidegate emits itself.
const RESERVED: &str = "tidegate.";

/// Whether the source lists a prefix.
pub(in crate::config) fn is_listed(section: &Section<'_>) -> bool {
    let list = section.value(KEY).and_then(|value| value.get_ref().as_array());
    list.is_some_and(|list| !list.is_empty())
}

pub(in crate::config) fn read(section: &Section<'_>) -> Vec<String> {
    section.record_default(KEY, Vec::<&str>::new());
    let texts = section.texts(KEY, "write message_prefixes = [\"outbox\"]").unwrap_or_default();
    if texts.len() > MAX_PREFIXES {
        let seen = format!("{} prefixes", texts.len());
        let expected = MAX_PREFIXES.to_string();
        let advice = "use fewer prefixes, and route by a field with transforms.route";
        section.fail(KEY, words(seen, expected + " at most", advice));
        return Vec::new();
    }
    let mut prefixes = Vec::new();
    for (at, text) in texts {
        let (problem, expected) = match &text.value {
            it if !(1..=LONGEST).contains(&it.len()) || it.contains('\0') => {
                ("is not a valid prefix", "1 to 255 bytes without NUL")
            }
            it if it.starts_with(RESERVED) => {
                ("is reserved for snapshots", "a prefix that does not begin with \"tidegate.\"")
            }
            it if it.contains('*') => ("is a pattern", "each prefix as the application writes it"),
            it if prefixes.contains(it) => ("is listed twice", "each prefix once"),
            _ => {
                prefixes.push(text.value);
                continue;
            }
        };
        let seen = format!("{:?} {problem}", short(&text.shown));
        section.fail_at(at, KEY, words(seen, expected, "correct or remove it"));
    }
    prefixes
}

/// Refuses `by_prefix` in a source that has no logical messages.
pub(in crate::config) fn refuse_unused(section: &Section<'_>, takes_prefixes: bool) {
    let routing = section.peek_table("routing").filter(|routing| routing.has("by_prefix"));
    if let Some(routing) = routing.filter(|_| !takes_prefixes || !is_listed(section)) {
        let seen = "by_prefix without message_prefixes";
        let advice = "list the prefixes in message_prefixes of the capture, or remove by_prefix";
        routing.fail("by_prefix", words(seen, "a capture of logical messages", advice));
    }
}

/// Adds the destination of each prefix to the plan, unless a route transform decides.
pub(in crate::config) fn route(section: &Section<'_>, plan: &mut DeliveryPlan, listed: &[String]) {
    if listed.is_empty() || plan.route().is_some() {
        return;
    }
    let routing = section.table_or_empty("routing");
    let entries = routing.table("by_prefix").map(|table| table.tables()).unwrap_or_default();
    for (prefix, entry) in entries.iter().filter(|(it, _)| !listed.iter().any(|name| name == it)) {
        let seen = format!("{:?} is not in message_prefixes", short(prefix));
        let advice = "add the prefix to message_prefixes, or remove its destination";
        entry.fail_here(words(seen, "a prefix that is delivered", advice));
    }
    let stream = routing.text("default_stream").map(|text| text.value);
    for prefix in listed {
        let entry = entries.iter().find(|(it, _)| it == prefix);
        let to = match (entry, &plan.routing.bound, &stream) {
            (Some((_, entry)), ..) => read_destination(entry),
            (None, Some(bound), _) => Some(bound.clone()),
            (None, None, Some(stream)) if name_problem(prefix).is_none() => {
                Some(TopicName::new(stream, prefix))
            }
            _ if !plan.rules.written().is_empty() => None,
            _ => {
                let seen = format!("the prefix {:?} has no destination", short(prefix));
                let expected = "routing.default_stream, and a prefix that is a topic's name";
                let advice = "add default_stream, or an entry in routing.by_prefix";
                section.fail(KEY, words(seen, expected, advice));
                None
            }
        };
        let Some(to) = to else { continue };
        if !plan.routing.admission.admits(&to.stream, &to.topic) {
            let seen = format!("admission refuses {to}: no message of that prefix gets there");
            let advice = "list it in the allowlist, take it off the denylist, or name another";
            section.warn(KEY, words(seen, "a destination that is admitted", advice));
        }
        plan.by_prefix.push((prefix.clone(), to));
    }
    check_cap(&routing, &plan.routing, plan.literals().len());
}

#[cfg(test)]
mod tests;
