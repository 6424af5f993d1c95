//! Reads `[[sources.<key>.routing.rules]]`.

use twox_hash::XxHash3_64;

use super::value::numbered;
use super::when::TestReader;
use super::{
    Condition, DestinationTemplate, NameTemplate, RoutingValue, Rule, RuleOrigin, RuleSet,
    RuleValue, ValueTest,
};
use crate::config::describe;
use crate::config::reader::{FindingText, Section, short, words};
use crate::config::sources::{checked_name, iggy_routed, name_problem};
use crate::config::transforms::{read_all, route_table};
use crate::config::{JsonType, ValuePattern};

pub(in crate::config) const KEY: &str = "rules";
const MQTT: &str = "mqtt";
const MAX_RULES: usize = 1000;
/// The most patterns and other tests in all conditions of a source.
const MAX_TESTS: usize = 4096;
/// The most different values that the rules of a source read.
const MAX_VALUES: usize = 32;
const EXAMPLE: &str = "write [[sources.<name>.routing.rules]] with two brackets above each rule";
pub(super) const CONDITION_EXAMPLE: &str = "write when = { \"field.type\" = \"order.*\" }";
/// The keys of a rule that sends its messages.
const SENDING_KEYS: [&str; 3] = ["topic", "stream", "partition_key"];
/// The keys under which a user may write a condition, in place of `when`.
const WORDS_FOR_WHEN: [&str; 9] =
    ["column", "field", "header", "if", "where", "match", "filter", "condition", "conditions"];
/// The values of `op`. The header of that name has their first letters.
pub(crate) const OPERATIONS: [&str; 6] =
    ["INSERT", "UPDATE", "DELETE", "SELECT", "TRUNCATE", "MESSAGE"];

/// Whether the source `section` has a rule.
pub(in crate::config) fn has_rules(section: &Section<'_>) -> bool {
    let rules = section.peek_table("routing").and_then(|routing| routing.value(KEY));
    rules.is_some_and(|rules| rules.get_ref().as_array().is_none_or(|all| !all.is_empty()))
}

/// Whether a rule in the table `routing` has a value in the name of its stream or topic.
pub(in crate::config) fn has_template(routing: &Section<'_>) -> bool {
    let rules = routing.value(KEY).and_then(|rules| rules.get_ref().as_array());
    let tables = rules.into_iter().flatten().filter_map(|rule| rule.get_ref().as_table());
    let mut names =
        tables.flat_map(|table| ["stream", "topic"].map(|key| table.get(key))).flatten();
    names.any(|name| name.get_ref().as_str().is_some_and(|text| text.contains('{')))
}

/// Whether a rule in the table `routing` has `dead_letter = true`.
pub(in crate::config) fn sets_messages_aside(routing: &Section<'_>) -> bool {
    let rules = routing.value(KEY).and_then(|rules| rules.get_ref().as_array());
    let tables = rules.into_iter().flatten().filter_map(|rule| rule.get_ref().as_table());
    let mut values = tables.filter_map(|table| table.get("dead_letter"));
    values.any(|value| value.get_ref().as_bool() == Some(true))
}

/// The table of each rule of the source `section`, for a finding about a rule that has been read.
pub(in crate::config) fn rule_tables<'t>(section: &Section<'t>) -> Vec<Section<'t>> {
    section.table_or_empty("routing").table_array(KEY, EXAMPLE).unwrap_or_default()
}

/// The rules of the source `section`, whose table in `keys.toml` is `kind`. `None`: it has errors.
pub(in crate::config) fn read(section: &Section<'_>, kind: &str) -> Option<RuleSet> {
    let routing = section.table_or_empty("routing");
    if !routing.has(KEY) {
        return Some(RuleSet::default());
    }
    let tables = routing.table_array(KEY, EXAMPLE)?;
    let mut reader = RuleReader { kind, default_stream: default_stream(section), values: vec![] };
    let rules = read_all(&tables, |table| reader.rule(table))?;
    let RuleReader { values, default_stream, .. } = reader;
    let conditions = rules.iter().flat_map(|rule| &rule.conditions);
    let tests = conditions.map(|condition| condition.simple_tests().len()).sum();
    for (count, limit, what) in [
        (rules.len(), MAX_RULES, "rules"),
        (tests, MAX_TESTS, "patterns and other tests"),
        (values.len(), MAX_VALUES, "different values"),
    ] {
        if count > limit {
            let advice = "replace similar rules by a pattern or a template, or divide the source";
            routing.fail(KEY, words(format!("{count} {what}"), format!("{limit} at most"), advice));
            return None;
        }
    }
    Some(RuleSet {
        written_rules: rules.len(),
        written_values: values.len(),
        written_conditions: tables.iter().map(written_condition).collect(),
        fingerprint: XxHash3_64::oneshot(format!("{rules:?}").as_bytes()),
        default_stream,
        rules,
        values,
    })
}

fn written_condition(rule: &Section<'_>) -> String {
    let when = rule.value("when").map(|when| describe::verbatim(when.get_ref()).inline());
    when.unwrap_or_default()
}

/// The stream of a rule that names none.
fn default_stream(section: &Section<'_>) -> Option<String> {
    let routing = section.table_or_empty("routing");
    let places = [(Some(routing), "default_stream"), (route_table(section), "default_stream")];
    let mut places = places.into_iter().chain([(Some(section.clone()), "stream")]);
    // The key's own reader reports a value of another type.
    places.find_map(|(table, key)| Some(table.filter(|it| it.is_text(key))?.text(key)?.value))
}

/// Reads the rules of one source, and numbers the values that they name.
struct RuleReader<'k> {
    kind: &'k str,
    default_stream: Option<String>,
    values: Vec<RuleValue>,
}

impl RuleReader<'_> {
    fn rule(&mut self, table: &Section<'_>) -> Option<Rule> {
        refuse_stray_condition(table)?;
        table.refuse_unknown("rule");
        let conditions = self.conditions(table);
        let partition_key = match table.has("partition_key") {
            true => self.partition_key(table).map(Some),
            false => Some(None),
        };
        let sets_aside = table.boolean_or("dead_letter", false);
        let destination = match (table.boolean_or("drop", false), sets_aside) {
            (true, true) => refuse_second_action(table, "drop", &["dead_letter"]).map(|()| None),
            (true, false) => refuse_second_action(table, "drop", &SENDING_KEYS).map(|()| None),
            (false, true) => {
                refuse_second_action(table, "dead_letter", &SENDING_KEYS).map(|()| None)
            }
            (false, false) => self.destination(table).map(Some),
        };
        Some(Rule {
            conditions: conditions?,
            partition_key: partition_key?,
            sets_aside,
            ..Rule::new(RuleOrigin::Written, destination?)
        })
    }

    fn partition_key(&mut self, table: &Section<'_>) -> Option<RuleValue> {
        let text = table.text("partition_key")?;
        let fail = |problem| {
            let seen = format!("{:?} {problem}", short(&text.shown));
            table.fail("partition_key", self.about_names(seen, "write the name without braces"));
        };
        let name = self.name(&text.value).map_err(fail).ok()?;
        Some(numbered(&mut self.values, name))
    }

    fn destination(&mut self, table: &Section<'_>) -> Option<DestinationTemplate> {
        let expected = "the topic of the messages that match, or drop = true";
        let has_topic = table.require("topic", expected, "add topic = \"…\", or drop = true");
        let stream = match &self.default_stream {
            _ if table.has("stream") => self.template(table, "stream"),
            Some(stream) => Some(NameTemplate::literal(stream)),
            None => {
                let advice = "add stream = \"…\" to the rule, or default_stream to the routing";
                table.require("stream", "the stream of the rule's topic", advice);
                None
            }
        };
        has_topic?;
        let topic = self.template(table, "topic")?;
        Some(DestinationTemplate { stream: stream?, topic })
    }

    fn template(&mut self, table: &Section<'_>, key: &str) -> Option<NameTemplate> {
        let text = table.text(key)?;
        if !text.value.contains(['{', '}']) {
            return Some(NameTemplate::literal(&checked_name(table, key)?));
        }
        let parsed = NameTemplate::parse(&text.value, |name| {
            let named = self.name(name).map_err(|problem| format!("a name in braces {problem}"))?;
            Ok(numbered(&mut self.values, named))
        });
        let checked = parsed.and_then(|template| {
            match name_problem(&template.fill(|_| Some("x")).unwrap_or_default()) {
                Some((problem, _)) => Err(format!("the result is {problem}")),
                None => Ok(template),
            }
        });
        let fail = |problem| {
            let seen = format!("in {:?}, {problem}", short(&text.shown));
            table.fail(key, self.about_names(seen, "put the name in braces"));
        };
        checked.map_err(fail).ok()
    }

    fn conditions(&mut self, table: &Section<'_>) -> Option<Vec<Condition>> {
        if !table.has("when") {
            return Some(Vec::new());
        }
        let when = table.table("when")?;
        let mut conditions = read_all(when.names(), |name| self.condition(&when, name))?;
        // A field is tested last, because reading it takes a pass over the payload.
        conditions.sort_by_key(|condition| condition.value.name.field_path().is_some());
        Some(conditions)
    }

    fn condition(&mut self, when: &Section<'_>, name: &str) -> Option<Condition> {
        let fail = |problem| {
            let seen = format!("{:?} {problem}", short(name));
            when.fail(name, self.about_names(seen, "put the whole name in quotes"));
        };
        let value = self.name(name).map_err(fail).ok()?;
        let is_topic = matches!(value, RoutingValue::Topic | RoutingValue::TopicLevel(_));
        let reader = TestReader { value: &value, is_mqtt_topic: is_topic && self.kind == MQTT };
        let tests = reader.any_of(when, name)?;
        let condition = Condition { value: numbered(&mut self.values, value), tests };
        let tests_type = |test: &ValueTest| match test {
            ValueTest::Form(ValuePattern::Is(wanted)) => *wanted != JsonType::Null,
            _ => false,
        };
        let is_field = condition.value.name.field_path().is_some();
        if !is_field && condition.simple_tests().into_iter().any(tests_type) {
            let seen = "a test of the JSON type, which only a field has";
            when.fail(name, words(seen, "a test of the value's text", CONDITION_EXAMPLE));
            return None;
        }
        Some(condition)
    }

    /// The value with this name, if the messages of the source can have it.
    fn name(&self, name: &str) -> Result<RoutingValue, &'static str> {
        let value = RoutingValue::parse(name)?;
        let first_word = name.split('.').next().unwrap_or_default();
        let is_own = self.own_names().iter().any(|it| it.split('.').next() == Some(first_word));
        let is_foreign_level = matches!(value, RoutingValue::TopicLevel(_)) && self.kind != MQTT;
        match is_own && !is_foreign_level || value.selector().is_some() {
            true => Ok(value),
            false => Err("is a value that this kind of source does not have"),
        }
    }

    /// The names that this kind of source has besides fields and headers.
    fn own_names(&self) -> &'static [&'static str] {
        match self.kind {
            "postgres_cdc" | "postgres_poll" => &["column.NAME", "schema", "table", "op"],
            iggy_routed::KIND => &["stream", "topic"],
            MQTT => &["topic", "topic.LEVEL"],
            "file" => &["path"],
            _ => &[],
        }
    }

    fn about_names(&self, seen: String, how: &str) -> FindingText {
        let names = [self.own_names(), &["field.PATH", "header.NAME"]].concat();
        let advice = format!("name one of these values, and {how}");
        words(seen, format!("one of {}", names.join(", ")), advice)
    }
}

/// Refuses a condition outside `when`. The usual advice for an unknown key is to remove it, after
/// which the rule would match every message.
fn refuse_stray_condition(table: &Section<'_>) -> Option<()> {
    let is_stray = |key: &&str| {
        let is_value = RoutingValue::parse(key).is_ok() && !["stream", "topic"].contains(key);
        is_value || key.contains('.') || WORDS_FOR_WHEN.contains(key)
    };
    let Some(key) = table.names().find(is_stray) else { return Some(()) };
    let advice = format!("move the condition there: {CONDITION_EXAMPLE}");
    table.fail(key, words("a condition outside when", "all conditions in the table when", advice));
    None
}

/// Refuses a rule that has `action = true` and one of the `others`.
fn refuse_second_action(table: &Section<'_>, action: &str, others: &[&str]) -> Option<()> {
    let Some(key) = others.iter().find(|key| table.has(key)) else { return Some(()) };
    let seen = format!("{key} next to {action} = true");
    let expected = "a rule that sends its messages, drops them or makes dead letters of them";
    table.fail(key, words(seen, expected, "remove one of the two"));
    None
}
