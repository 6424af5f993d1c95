//! Prints the rules that do what a user has tried to say with other keys, ready to be pasted.

use std::cmp::Reverse;

use serde_json::Value;

use crate::config::reader::{Section, words};
use crate::config::transforms::route_table;

/// The keys that name a value, each with the start of that value's name in a rule.
const TOPIC_KEYS: [(&str, &str); 3] =
    [("topic_column", "column"), ("topic_field", "field"), ("topic_header", "header")];
const PARTITION_KEYS: [(&str, &str); 3] = [
    ("partition_key_column", "column"),
    ("partition_key_field", "field"),
    ("partition_key_header", "header"),
];
const STREAM_KEYS: [(&str, &str); 1] = [("stream_column", "column")];
/// The transforms after which a field may have another path or value.
const MOVING_TRANSFORMS: [&str; 4] = ["split", "unwrap_envelope", "add_fields", "update_fields"];
/// The most rules that one piece of advice prints.
const MAX_PRINTED_RULES: usize = 50;

/// `text` as a TOML string, which understands the escapes of JSON.
fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

/// One rule of the source `section` as TOML, with these lines below its header.
fn rule_text(section: &Section<'_>, lines: impl IntoIterator<Item = String>) -> String {
    let header = format!("[[{}.routing.rules]]", section.path());
    Vec::from_iter([header].into_iter().chain(lines)).join("\n")
}

/// The tables in which the routing keys of a source may stand, rightly or not.
struct WrittenKeys<'t> {
    routing: Section<'t>,
    route: Section<'t>,
}

impl<'t> WrittenKeys<'t> {
    /// The text of `key` in either table as it is written, so that no secret is shown.
    fn text(&self, key: &str) -> Option<&'t str> {
        [&self.routing, &self.route].iter().find_map(|it| it.value(key)?.get_ref().as_str())
    }

    /// The name in a rule of the value that one of these keys names.
    fn value(&self, keys: &[(&str, &str)]) -> Option<String> {
        keys.iter().find_map(|(key, kind)| Some(format!("{kind}.{}", self.text(key)?)))
    }

    /// The first key that stands in the wrong table, or beside a table that excludes it.
    fn first_misplaced(&self, has_transform: bool) -> Option<(&Section<'t>, &'static str)> {
        let keys = TOPIC_KEYS.iter().chain(&PARTITION_KEYS).chain(&STREAM_KEYS);
        let by_kind = keys.into_iter().find_map(|(key, kind)| match *kind == "column" {
            true if self.route.is_text(key) => Some((&self.route, *key)),
            true if !has_transform => None,
            _ => self.routing.is_text(key).then_some((&self.routing, *key)),
        });
        let template = self.routing.value("topic_template").and_then(|it| it.get_ref().as_str());
        let has_value =
            |text: &str| ["{value}", "{column.", "{field."].iter().any(|it| text.contains(it));
        let mapping = self.routing.peek_table("mapping").map(|_| "mapping");
        let other = mapping.or(template.is_some_and(has_value).then_some("topic_template"));
        other.map(|key| (&self.routing, key)).or(by_kind)
    }

    /// The entries of a `mapping` as pattern, stream and topic, in the order in which they apply.
    fn mapping(&self) -> Vec<(&'t str, Option<&'t str>, &'t str)> {
        let tables = [&self.routing, &self.route];
        let Some(mapping) = tables.iter().find_map(|it| it.peek_table("mapping")) else {
            return Vec::new();
        };
        let text = |table: &Section<'t>, key: &str| table.value(key)?.get_ref().as_str();
        let entry = |key| match mapping.peek_table(key) {
            Some(target) => Some((key, text(&target, "stream"), text(&target, "topic")?)),
            None => Some((key, None, text(&mapping, key)?)),
        };
        let mut entries = Vec::from_iter(mapping.names().filter_map(entry));
        entries.sort_by_key(|(key, ..)| (key.contains('*'), Reverse(key.replace('*', "").len())));
        entries
    }

    /// The rules that say what all these keys were meant to say.
    fn as_rules(&self, section: &Section<'_>) -> Option<Vec<String>> {
        let template = self.text("topic_template");
        let names_itself = template.is_some_and(|it| !it.contains("{value}"));
        let value = self.value(&TOPIC_KEYS).or(names_itself.then(String::new))?;
        let of_column = self.value(&STREAM_KEYS).map(|name| format!("{{{name}}}"));
        let usual_stream = of_column.as_deref().or(self.text("stream_template"));
        let usual_stream = usual_stream.or(self.text("default_stream")).unwrap_or("events");
        let key = self.value(&PARTITION_KEYS).map(|it| format!("partition_key = {}", quoted(&it)));
        let rule = |when: Option<&str>, stream: Option<&str>, topic: &str| {
            let when = when.map(|it| format!("when = {{ {} = {} }}", quoted(&value), quoted(it)));
            let stream = format!("stream = {}", quoted(stream.unwrap_or(usual_stream)));
            let topic = format!("topic = {}", quoted(topic));
            rule_text(section, when.into_iter().chain([stream, topic]).chain(key.clone()))
        };
        let mapping = self.mapping();
        // A column names the topic by itself, as it does without the other keys.
        let is_column = self.text("topic_column").is_some();
        let rest = template.or((is_column || mapping.is_empty()).then_some("{value}"));
        let rest = rest.map(|it| rule(None, None, &it.replace("{value}", &format!("{{{value}}}"))));
        let mapped =
            mapping.into_iter().map(|(when, stream, topic)| rule(Some(when), stream, topic));
        Some(mapped.chain(rest).collect())
    }
}

/// Refuses a source that mixes the keys for columns with those of the `route` transform, and prints
/// the rules that replace both. Returns whether it did, in which case other errors would be noise.
pub(in crate::config) fn refuse_mixed_keys(section: &Section<'_>) -> bool {
    let route = route_table(section);
    let has_transform = route.is_some();
    let route = route.unwrap_or_else(|| section.empty_table("route"));
    let keys = WrittenKeys { routing: section.table_or_empty("routing"), route };
    let Some((table, key)) = keys.first_misplaced(has_transform) else { return false };
    // A rule reads a field before the transforms, where it may have another path or value.
    let reads_field =
        ["topic_field", "partition_key_field"].iter().any(|it| keys.text(it).is_some());
    let transforms = section.table_or_empty("transforms");
    if reads_field && MOVING_TRANSFORMS.iter().any(|name| transforms.has(name)) {
        return false;
    }
    let rules = keys.as_rules(section).filter(|rules| rules.len() <= MAX_PRINTED_RULES);
    let Some(rules) = rules else { return false };
    let all_keys = TOPIC_KEYS.iter().chain(&STREAM_KEYS).chain(&PARTITION_KEYS).map(|it| it.0);
    let all_keys = all_keys.chain(["mapping", "topic_template", "stream_template"]);
    let mut removed = Vec::from_iter(all_keys.filter(|key| keys.routing.has(key)));
    removed.extend(has_transform.then_some("the table transforms.route"));
    let default = match keys.route.has("default_topic") {
        true => "move default_stream and default_topic to the routing, ",
        false => "",
    };
    let seen = match has_transform && table.path() == keys.routing.path() {
        true => format!("transforms.route next to routing.{key}"),
        false => format!("{key} mixes the keys of routing with those of transforms.route"),
    };
    let expected = "one place that says where messages go: rules, which can read columns, fields \
                    and headers alike";
    let removed = removed.join(", ");
    let rules = rules.join("\n\n");
    let advice =
        format!("{default}remove {removed}, and add this at the end of the file:\n{rules}");
    table.fail(key, words(seen, expected, advice));
    true
}
