//! `[sources.<key>.transforms.route]`: a field of the payload chooses the destination.

use std::collections::BTreeMap;

use super::mapping::MappingUrl;
use super::{Transform, read_all};
use crate::batch::TopicName;
use crate::config::reader::{Section, short, words};
use crate::config::sources::checked_name;

/// The most keys in `topic_field`. The scanner recurses once for each.
const MAX_PATH_KEYS: usize = 32;

/// The settings of the route transform.
#[derive(Clone, Debug)]
pub(crate) struct RouteTransform {
    /// The keys of `topic_field`, outermost first.
    pub path: Vec<String>,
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
    let (path, url) = (read_path(table), MappingUrl::read(table));
    let default_stream = checked_name(table, "default_stream");
    let default = table.has("default_topic").then(|| {
        let topic = checked_name(table, "default_topic");
        require_default_stream(table, "default_topic");
        Some(TopicName::new(default_stream.as_deref()?, &topic?))
    });
    let mapping = read_mapping(table, default_stream.as_deref());
    if url.is_none() && table.has("mapping_url") || default == Some(None) {
        return None;
    }
    let (path, mapping, default) = (path?, mapping?, default.flatten());
    Some(Transform::Route(RouteTransform { path, mapping, url, default_stream, default }))
}

fn read_path(table: &Section<'_>) -> Option<Vec<String>> {
    let expected = format!("1 to {MAX_PATH_KEYS} object keys joined by dots");
    let advice = "write topic_field = \"event.type\"";
    table.require("topic_field", &expected, advice)?;
    let text = table.text("topic_field")?;
    let path: Vec<String> = text.value.split('.').map(str::to_owned).collect();
    let problem = match path.len() {
        _ if path.iter().any(String::is_empty) => "has an empty key",
        ..=MAX_PATH_KEYS => return Some(path),
        _ => "has too many keys",
    };
    let seen = format!("{:?} {problem}", short(&text.shown));
    table.fail("topic_field", words(seen, expected, advice));
    None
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
