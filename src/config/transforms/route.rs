//! Reads `[sources.<key>.transforms.route]`. This transform chooses each message's destination from
//! one of its fields or headers, and can take the partition key from another.

use std::collections::BTreeMap;
use std::fmt;

use super::mapping::MappingUrl;
use super::{Transform, path, read_all};
use crate::batch::TopicName;
use crate::config::reader::{Section, short, words};
use crate::config::sources::checked_name;

const TOPIC_KEYS: [&str; 2] = ["topic_field", "topic_header"];
const PARTITION_KEYS: [&str; 2] = ["partition_key_field", "partition_key_header"];

/// The part of a message that routing reads.
#[derive(Clone, Debug)]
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
    /// The destination for each value of the field.
    pub mapping: BTreeMap<String, TopicName>,
    /// Where the rest of the mapping has yet to be fetched from.
    pub url: Option<MappingUrl>,
    /// The stream of an entry that names only a topic.
    pub default_stream: Option<String>,
    /// The destination of a value that the mapping lacks.
    pub default: Option<TopicName>,
}

pub(super) fn read(table: &Section<'_>) -> Option<Transform> {
    let key = read_selector(table, PARTITION_KEYS);
    if has_only_key(table) {
        return key?.map(Transform::PartitionKey);
    }
    let (topic, url) = (read_selector(table, TOPIC_KEYS), MappingUrl::read(table));
    let has_any = |keys: &[&str]| keys.iter().any(|key| table.has(key));
    let is_fixed = has_any(&PARTITION_KEYS)
        && table.has("default_topic")
        && !has_any(&["topic_field", "topic_header", "mapping", "mapping_url"]);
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
    if url.is_none() && table.has("mapping_url") || default == Some(None) {
        return None;
    }
    let topic = topic.filter(|topic| topic.is_some() || is_fixed)?;
    let (key, mapping, default) = (key?, mapping?, default.flatten());
    Some(Transform::Route(RouteTransform { topic, key, mapping, url, default_stream, default }))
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
    if mapping.keys() == 0 && !table.has("mapping_url") {
        let expected = "at least one entry, or mapping_url";
        let advice = "add mapping = { \"user.created\" = \"users\" }";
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
