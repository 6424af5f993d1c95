//! Reads the keys that choose which topics an `iggy` source mirrors and what their copies are
//! called: `include`, `exclude`, the name prefixes and `max_topics`.

use std::collections::BTreeMap;

use crate::config::plan::TopicPlan;
use crate::config::reader::{Section, short, words};
use crate::config::selection::{
    DEFAULT_MAX_TOPICS, Include, NamePattern, Rename, Selection, TopicPattern,
};
use crate::config::sources::{checked_name, checked_pattern, name_problem};

pub const INCLUDE_EXAMPLE: &str = "write include = [{ stream = \"orders\", topic = \"events\" }]";
const EXCLUDE_EXAMPLE: &str = "write exclude = [{ stream = \"*\", topic = \"tmp-*\" }]";
const MOST_TOPICS: u32 = 100_000;

/// The topics of a source. Entries with errors are left out.
pub(in crate::config) struct Topics {
    /// The entries without a `*` that `exclude` leaves.
    pub listed: Vec<TopicPlan>,
    pub selection: Selection,
    /// The byte offset, dotted path and names of each entry. A pattern stands for itself.
    pub entries: Vec<(usize, String, TopicPlan)>,
}

/// `None` if `include` is absent, empty or not an array.
pub(in crate::config) fn read(section: &Section<'_>, allows_patterns: bool) -> Option<Topics> {
    let prefixes = ["stream_prefix", "topic_prefix"].map(|key| checked_name(section, key));
    let exclude = section.table_array("exclude", EXCLUDE_EXAMPLE).unwrap_or_default();
    let exclude = exclude.iter().filter_map(|entry| {
        entry.refuse_unknown("excluded_topic");
        read_pattern(entry, true)
    });
    let max_topics = section.count_or("max_topics", MOST_TOPICS, DEFAULT_MAX_TOPICS);
    let selection = Selection { exclude: exclude.collect(), max_topics, ..Selection::default() };
    let expected = "at least one { stream = …, topic = … }";
    section.require("include", expected, INCLUDE_EXAMPLE)?;
    let entries = section.table_array("include", INCLUDE_EXAMPLE)?;
    if entries.is_empty() {
        section.fail("include", words("an empty list", expected, INCLUDE_EXAMPLE));
        return None;
    }
    let mut topics = Topics { listed: Vec::new(), selection, entries: Vec::new() };
    let mut first_lines = BTreeMap::new();
    let mut excluded = 0;
    for entry in &entries {
        let Some(include) = read_include(entry, &prefixes, allows_patterns) else { continue };
        let plan = include.plan(&include.pattern.text());
        if let Some(line) = first_lines.get(&plan.upstream) {
            entry.fail_here(words(
                format!("{} is already included on line {line}", plan.upstream),
                "each upstream topic once per source",
                "remove the entry; to copy a topic to a second place, add a second source",
            ));
            continue;
        }
        first_lines.insert(plan.upstream.clone(), entry.line());
        // Only a pattern that covers all of another matches that one's text.
        if topics.selection.excludes(&plan.upstream) {
            let seen = format!("exclude leaves nothing of {}", plan.upstream);
            entry.warn_here(words(seen, "an entry that copies something", "remove one of the two"));
            excluded += 1;
            continue;
        }
        topics.entries.push((entry.at(), entry.path().to_owned(), plan.clone()));
        match include.pattern.is_literal() {
            true => topics.listed.push(plan),
            false => topics.selection.patterns.push(include),
        }
    }
    if excluded == entries.len() {
        let seen = "it removes every entry of include";
        section.fail("exclude", words(seen, "at least one topic to copy", "narrow exclude"));
    }
    Some(topics)
}

fn read_include(
    entry: &Section<'_>,
    prefixes: &[Option<String>; 2],
    allows_patterns: bool,
) -> Option<Include> {
    entry.refuse_unknown("mirrored_topic");
    let pattern = read_pattern(entry, allows_patterns);
    let [to_stream, to_topic] = ["to_stream", "to_topic"].map(|key| checked_name(entry, key));
    let pattern = pattern?;
    let stream = rename(entry, "stream", &pattern.stream, to_stream, prefixes[0].as_deref());
    let topic = rename(entry, "topic", &pattern.topic, to_topic, prefixes[1].as_deref());
    Some(Include { pattern, stream, topic })
}

/// An invalid rename falls back to the prefix; its error keeps the plan from being used.
fn rename(
    entry: &Section<'_>,
    part: &str,
    pattern: &NamePattern,
    to: Option<String>,
    prefix: Option<&str>,
) -> Rename {
    let key = format!("to_{part}");
    let prefixed = Rename::Prefix(prefix.unwrap_or("").to_owned());
    let Some(name) = pattern.literal() else {
        if to.is_some() {
            let seen = format!("one name for every {part} that the pattern matches");
            let advice = format!("remove {key}, and rename with {part}_prefix");
            entry.fail(&key, words(seen, format!("a {part} without *"), advice));
        }
        return prefixed;
    };
    let default = prefixed.apply(name);
    if let (None, Some((problem, _))) = (&to, name_problem(&default)) {
        let seen = format!("{:?} is {problem}", short(&default));
        let advice = format!("shorten {part}_prefix, or set {key}");
        entry.fail(part, words(seen, "a name of 1 to 255 bytes with its prefix", advice));
    }
    Rename::To(entry.or(&key, to, default))
}

/// The required keys `stream` and `topic`.
fn read_pattern(entry: &Section<'_>, allows_patterns: bool) -> Option<TopicPattern> {
    let [stream, topic] = ["stream", "topic"].map(|key| {
        entry.require(key, &format!("the {key}'s name"), &format!("add {key} = \"…\""));
        let text = entry.text(key)?;
        if !allows_patterns || !text.value.contains('*') {
            return Some(NamePattern::new(&checked_name(entry, key)?));
        }
        Some(NamePattern::new(&checked_pattern(entry, key)?))
    });
    Some(TopicPattern { stream: stream?, topic: topic? })
}
