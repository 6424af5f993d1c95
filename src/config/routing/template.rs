//! Reads `stream_template` and `topic_template`, which derive the destination of a table's rows
//! from the name of the table.

use crate::batch::TopicName;
use crate::config::reader::{Section, short, words};
use crate::config::sources::{checked_template, name_problem};
use crate::config::{MAX_IDENTIFIER_BYTES, TableName, TableSelection};

const KEYS: [&str; 2] = ["stream_template", "topic_template"];
const SCHEMA: &str = "{schema}";
const TABLE: &str = "{table}";

/// The names of a stream and a topic, with placeholders for a table's schema and name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableTemplate {
    stream: String,
    topic: String,
}

impl TableTemplate {
    /// The destination of this table. Admission decides whether it is valid and allowed.
    pub fn destination(&self, schema: &str, table: &str) -> TopicName {
        TopicName::new(&fill(&self.stream, schema, table), &fill(&self.topic, schema, table))
    }

    /// The templates of the stream and of the topic.
    pub fn texts(&self) -> [&str; 2] {
        [&self.stream, &self.topic]
    }

    fn has(&self, placeholder: &str) -> bool {
        self.stream.contains(placeholder) || self.topic.contains(placeholder)
    }
}

/// Replaces the placeholders. A name that itself looks like a placeholder stays as it is.
fn fill(template: &str, schema: &str, table: &str) -> String {
    let parts: Vec<String> = template.split(SCHEMA).map(|it| it.replace(TABLE, table)).collect();
    parts.join(schema)
}

/// Whether the table `routing` has one of the two keys.
pub(super) fn is_set(routing: &Section<'_>) -> bool {
    KEYS.iter().any(|key| routing.has(key))
}

/// Reads the templates of the source `section`, and checks them against its `tables`.
pub(in crate::config) fn read(
    section: &Section<'_>,
    tables: &TableSelection,
) -> Option<TableTemplate> {
    let routing = section.peek_table("routing").filter(is_set)?;
    let is_rival = |key: &&str| routing.has(key);
    for key in ["topic_column", "stream_column", "default_topic"].into_iter().filter(is_rival) {
        let seen = format!("{key} next to a template, which gives every table a destination");
        routing.fail(key, words(seen, "one of the two", "remove the key, or the templates"));
    }
    let [stream, topic] = KEYS.map(|key| read_one(&routing, key));
    let template = TableTemplate { stream: stream?, topic: topic? };
    check_tables(&routing, &template, tables);
    Some(template)
}

fn read_one(routing: &Section<'_>, key: &str) -> Option<String> {
    let advice = format!("add {key}, which may be a plain name");
    routing.require(key, "both stream_template and topic_template", &advice)?;
    let template = checked_template(routing, key)?;
    if let Some(word) = ["table", "schema"].iter().find(|it| template.contains(&format!("${it}"))) {
        let seen = format!("${word} is literal text, the same for every table");
        routing.warn(key, words(seen, "a placeholder in braces", format!("write {{{word}}}")));
    }
    let longest = "x".repeat(MAX_IDENTIFIER_BYTES);
    let filled = fill(&template, &longest, &longest);
    let problem = match name_problem(&filled) {
        _ if filled.contains(['{', '}']) => "has an unknown placeholder",
        Some(_) => "can give a name of more than 255 bytes",
        None => return Some(template),
    };
    let expected = "text with {schema} and {table}, each of which stands for up to 63 bytes";
    routing.fail(key, words(format!("the template {problem}"), expected, "correct it"));
    None
}

/// Refuses a listed table that gets an invalid name, and warns if two tables can share a topic
/// although the template has their names.
fn check_tables(routing: &Section<'_>, template: &TableTemplate, tables: &TableSelection) {
    let by_table = routing.peek_table("by_table");
    let fixed = by_table.iter().flat_map(Section::names).filter_map(|it| TableName::parse(it).ok());
    let fixed: Vec<TableName> = fixed.collect();
    let entries = tables.entries().unwrap_or_default();
    let mut earlier: Vec<(&TableName, TopicName)> = Vec::new();
    let mut shared = None;
    for entry in entries.iter().filter(|entry| !fixed.contains(entry)) {
        let to = template.destination(&entry.schema, &entry.name);
        let problem = [&to.stream, &to.topic].map(|name| name_problem(&name.replace('*', "x")));
        if let Some((problem, _)) = problem[0].or(problem[1]) {
            let seen = format!("{:?} gets {problem}", short(&entry.to_string()));
            let advice = "give the table a destination in by_table";
            routing.fail(KEYS[1], words(seen, "a name that Iggy accepts", advice));
        }
        let meets = |(other, theirs): &&(&TableName, TopicName)| {
            let is_alike = other.covers(&other.schema, &entry.name)
                || entry.covers(&entry.schema, &other.name);
            *theirs == to || is_alike && !template.has(SCHEMA)
        };
        if let Some((other, _)) = earlier.iter().find(meets) {
            shared = Some(format!("{other} and {entry}"));
        }
        earlier.push((entry, to));
    }
    let spans_schemas =
        tables.entries().is_none() || entries.iter().any(|it| it.schema.contains('*'));
    if spans_schemas && !template.has(SCHEMA) {
        shared = Some("tables of the same name in different schemas".to_owned());
    }
    if let Some(shared) = shared.filter(|_| template.has(TABLE)) {
        let advice = "write \"{schema}.{table}\", or let consumers read the header `table`";
        let seen = format!("{shared} can share a topic");
        routing.warn(KEYS[1], words(seen, "one topic for each table", advice));
    }
}
