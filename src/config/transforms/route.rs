//! Reads `[sources.<key>.transforms.route]`. This transform chooses each message's destination from
//! one of its fields or headers, and can take the partition key from another.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use super::mapping::MappingUrl;
use super::value_template::{self, ValueTemplate};
use super::{Transform, path, read_all};
use crate::batch::TopicName;
use crate::config::reader::{Section, short, words};
use crate::config::sources::checked_name;

const TOPIC_KEYS: [&str; 2] = ["topic_field", "topic_header"];
const PARTITION_KEYS: [&str; 2] = ["partition_key_field", "partition_key_header"];

/// The part of a message that routing reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Selector {
    /// Object keys, outermost first.
    Field(Vec<String>),
    /// A header of the request, or a user header.
    Header(String),
}

impl Selector {
    pub fn header(&self) -> Option<&str> {
        let Selector::Header(name) = self else { return None };
        Some(name)
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Selector::Field(path) if path.iter().any(|key| key.contains('.')) => {
                write!(f, "{path:?}")
            }
            Selector::Field(path) => f.write_str(&path.join(".")),
            Selector::Header(name) => write!(f, "the header {name}"),
        }
    }
}

/// The settings of the route transform.
#[derive(Clone, Debug)]
pub(crate) struct RouteTransform {
    /// `None`: every message goes to the default destination.
    pub topic: Option<Selector>,
    /// The partition key.
    pub key: Option<Selector>,
    /// The destination for each value of the field. A key with `*` is also a pattern.
    pub mapping: BTreeMap<String, TopicName>,
    /// Where the rest of the mapping has yet to be fetched from.
    pub url: Option<MappingUrl>,
    /// The stream of an entry that names only a topic.
    pub default_stream: Option<String>,
    /// Names the topic of a value that the mapping lacks, unless the value is blank.
    pub template: Option<ValueTemplate>,
    /// The destination of a value that gets none from the mapping or the template.
    pub default: Option<TopicName>,
}

impl RouteTransform {
    /// The entries whose keys are patterns, in the order in which they are tried: the one with the
    /// most literal characters first. The order of the file cannot decide, because a fetched
    /// mapping has none.
    pub fn patterns(&self) -> Vec<(&String, &TopicName)> {
        let mut patterns: Vec<_> =
            self.mapping.iter().filter(|(key, _)| key.contains('*')).collect();
        patterns.sort_by_key(|(key, _)| Reverse(key.chars().filter(|it| *it != '*').count()));
        patterns
    }
}

pub(super) fn read(table: &Section<'_>) -> Option<Transform> {
    let key = read_selector(table, PARTITION_KEYS);
    if has_only_key(table) {
        return key?.map(Transform::PartitionKey);
    }
    let topic = read_selector(table, TOPIC_KEYS);
    let url = MappingUrl::read(table);
    let has_any = |keys: &[&str]| keys.iter().any(|key| table.has(key));
    let is_fixed = has_any(&PARTITION_KEYS)
        && table.has("default_topic")
        && !has_any(&[
            "topic_field",
            "topic_header",
            "mapping",
            "mapping_url",
            value_template::KEY,
        ]);
    if !is_fixed && !has_any(&TOPIC_KEYS) {
        let advice = "write topic_field = \"event.type\", or topic_header = \"X-Event\"";
        table.require("topic_field", "the field or header that chooses the destination", advice);
    }
    let default_stream = checked_name(table, "default_stream");
    let default = table.has("default_topic").then(|| {
        let topic = checked_name(table, "default_topic");
        require_default_stream(table, "default_topic");
        Some(TopicName::new(default_stream.as_deref()?, &topic?))
    });
    let mapping = match is_fixed {
        true => Some(BTreeMap::new()),
        false => read_mapping(table, default_stream.as_deref()),
    };
    let template = ValueTemplate::read(table, default_stream.as_deref());
    if template.is_none() && table.has(value_template::KEY) {
        if !table.has("default_topic") {
            require_default_stream(table, value_template::KEY);
        }
        return None;
    }
    if url.is_none() && table.has("mapping_url") || default == Some(None) {
        return None;
    }
    let topic = topic.filter(|topic| topic.is_some() || is_fixed)?;
    let key = key?;
    let mapping = mapping?;
    let default = default.flatten();
    let route = RouteTransform { topic, key, mapping, url, default_stream, template, default };
    warn_of_unused_names(table, &route);
    Some(Transform::Route(route))
}

/// Warns of a placeholder in a literal name, and of a template that no value reaches.
fn warn_of_unused_names(table: &Section<'_>, route: &RouteTransform) {
    let mut literals = route.mapping.values().chain(&route.default);
    if let Some(to) = literals.find(|to| to.topic.contains(value_template::PLACEHOLDER)) {
        let seen = format!("{:?} is a literal name, the same for every value", short(&to.topic));
        let advice = "to name topics after the values, write topic_template instead";
        table.warn_here(words(seen, "a name without placeholders", advice));
    }
    if route.template.is_some() && route.mapping.contains_key("*") {
        let seen = "never applies: the key \"*\" of the mapping matches every value";
        table.warn(value_template::KEY, words(seen, "one of the two", "remove the other"));
    }
}

/// Whether the table sets a partition key and nothing else.
pub(super) fn has_only_key(table: &Section<'_>) -> bool {
    PARTITION_KEYS.iter().any(|key| table.has(key))
        && table.names().all(|key| key == "enabled" || PARTITION_KEYS.contains(&key))
}

/// `Some(None)`: the table has neither key.
fn read_selector(table: &Section<'_>, [field, header]: [&str; 2]) -> Option<Option<Selector>> {
    match (table.has(field), table.has(header)) {
        (false, false) => Some(None),
        (true, false) => path::read(table, field).map(|path| Some(Selector::Field(path))),
        (false, true) => {
            let name = table.text(header)?.value;
            if (1..=255).contains(&name.len()) {
                return Some(Some(Selector::Header(name)));
            }
            let seen = format!("a name of {} bytes", name.len());
            table.fail(header, words(seen, "1 to 255 bytes", "write the name of the header"));
            None
        }
        (true, true) => {
            let seen = format!("{header} next to {field}");
            table.fail(header, words(seen, "one of the two", "remove the other"));
            None
        }
    }
}

fn require_default_stream(table: &Section<'_>, needed_by: &str) {
    let expected = format!("the stream of {needed_by}");
    table.require("default_stream", &expected, "add default_stream = \"…\"");
}

fn read_mapping(
    table: &Section<'_>,
    default_stream: Option<&str>,
) -> Option<BTreeMap<String, TopicName>> {
    let mapping = match table.table("mapping") {
        Some(mapping) => mapping,
        None if table.has("mapping") => return None,
        None => table.empty_table("mapping"),
    };
    if mapping.keys() == 0 && !table.has("mapping_url") && !table.has(value_template::KEY) {
        let expected = "at least one entry, or mapping_url, or topic_template";
        let advice = "add mapping = { \"user.created\" = \"users\" }, or name each topic after \
                      its value with topic_template = \"{value}\"";
        table.fail("mapping", words("no value has a destination", expected, advice));
        return None;
    }
    let mut lacks_stream = None;
    let entries = read_all(mapping.names(), |value| {
        let (stream, topic) = read_target(&mapping, value)?;
        let Some(stream) = stream.as_deref().or(default_stream) else {
            lacks_stream.get_or_insert(value);
            return None;
        };
        Some((value.to_owned(), TopicName::new(stream, &topic)))
    });
    if let Some(value) = lacks_stream.filter(|_| !table.has("default_topic")) {
        require_default_stream(table, &format!("the mapping entry {:?}", short(value)));
    }
    Some(entries?.into_iter().collect())
}

/// The stream, if the entry names one, and the topic.
fn read_target(mapping: &Section<'_>, value: &str) -> Option<(Option<String>, String)> {
    let Some(entry) = mapping.peek_table(value) else {
        return Some((None, checked_name(mapping, value)?));
    };
    if !entry.has("topic") {
        let expected = "a topic, or { stream = \"…\", topic = \"…\" }";
        let advice = "add the topic; put a value that contains a dot in quotes";
        entry.fail_here(words("a table without a topic", expected, advice));
        return None;
    }
    entry.refuse_unknown("route_target");
    let [stream, topic] = ["stream", "topic"].map(|key| checked_name(&entry, key));
    (stream.is_some() || !entry.has("stream")).then_some((stream, topic?))
}
