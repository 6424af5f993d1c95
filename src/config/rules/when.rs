//! Reads what a key of `when` says about its value: a pattern, a list, or a table of tests. A
//! pattern in the notation of another tool gets a finding with the right spelling.

use std::ops::Bound::{Excluded, Included, Unbounded};

use serde_json::Value;
use toml::Spanned;
use toml::de::DeValue;

use super::read::{CONDITION_EXAMPLE, OPERATIONS};
use super::value::placeholder_in;
use super::{RoutingValue, ValueTest, Wildcard};
use crate::config::bounded_regex::BoundedRegex;
use crate::config::describe::keys;
use crate::config::number::bound;
use crate::config::reader::{ExpandedText, Section, dotted, list, short, words};
use crate::config::transforms::fields::{read_value_form, type_test};
use crate::config::transforms::{json, read_all};
use crate::config::{TextPattern, ValuePattern};

/// The table of `keys.toml` that has the names of the tests.
const DESCRIBED: &str = "condition";

/// Reads the tests of one value.
pub(super) struct TestReader<'v> {
    pub value: &'v RoutingValue,
    /// Whether the value is the topic of an MQTT message, or a level of it.
    pub is_mqtt_topic: bool,
}

impl TestReader<'_> {
    /// The tests under `key`, one of which must hold. There is at least one.
    pub fn any_of(&self, parent: &Section<'_>, key: &str) -> Option<Vec<ValueTest>> {
        let written = parent.value(key)?;
        match written.get_ref() {
            DeValue::Table(_) => Some(vec![self.all_of(parent, key)?]),
            DeValue::Array(items) if items.is_empty() => {
                let seen = "an empty list, which no value passes";
                parent.fail(key, words(seen, "at least one pattern", CONDITION_EXAMPLE));
                None
            }
            DeValue::Array(items) => read_all(items.iter(), |it| self.plain(parent, key, it)),
            _ => Some(vec![self.plain(parent, key, written)?]),
        }
    }

    /// Reads a table such as `{ at_least = 1, less_than = 5 }`.
    fn all_of(&self, parent: &Section<'_>, key: &str) -> Option<ValueTest> {
        let table = parent.table(key)?;
        let known = keys::names(DESCRIBED);
        if table.keys() == 0 {
            let expected = format!("a table with some of {}", list(known));
            let advice = format!("write {} = {{ equals = … }}", dotted("", key));
            parent.fail(key, words("an empty table", expected, advice));
            return None;
        }
        table.refuse_unknown(DESCRIBED);
        let present = known.iter().filter(|test| table.has(test));
        let mut tests = read_all(present, |test| self.named(&table, test))?;
        if tests.len() > 1 { Some(ValueTest::All(tests)) } else { tests.pop() }
    }

    fn named(&self, table: &Section<'_>, test: &str) -> Option<ValueTest> {
        let is_number =
            matches!(table.value(test)?.get_ref(), DeValue::Integer(_) | DeValue::Float(_));
        let number = || {
            let number = bound(&json::read(table, test)?);
            if number.is_none() {
                let advice = "write the number without quotes";
                table.fail(test, words("a value that this test cannot use", "a number", advice));
            }
            number
        };
        Some(match test {
            "not" => ValueTest::Not(self.any_of(table, test)?),
            "greater_than" => ValueTest::Range(Excluded(number()?), Unbounded),
            "at_least" => ValueTest::Range(Included(number()?), Unbounded),
            "less_than" => ValueTest::Range(Unbounded, Excluded(number()?)),
            "at_most" => ValueTest::Range(Unbounded, Included(number()?)),
            "regex" => ValueTest::Regex(BoundedRegex::read(table, test)?),
            "contains" if is_number => ValueTest::Contains(json::read(table, test)?),
            "contains" => ValueTest::Contains(table.text(test)?.value),
            "equals" if is_number => ValueTest::Number(number()?),
            _ => match read_value_form(table, test)? {
                ValuePattern::Between(low, high) => ValueTest::Range(Included(low), Included(high)),
                ValuePattern::Text(TextPattern::Exact(text)) => exactly(&text),
                ValuePattern::Equals(Value::Bool(truth)) => exactly(&truth.to_string()),
                other => ValueTest::Form(other),
            },
        })
    }

    /// Reads a pattern, a number, a boolean, or a word such as `"is_null"`.
    fn plain<'t>(
        &self,
        parent: &Section<'t>,
        key: &str,
        item: &Spanned<DeValue<'t>>,
    ) -> Option<ValueTest> {
        let json = || json::convert(parent, key, item);
        let text = match item.get_ref() {
            DeValue::String(_) => parent.text_of(key, item)?,
            DeValue::Boolean(_) => return Some(exactly(&json()?)),
            DeValue::Integer(_) | DeValue::Float(_) => {
                let text = json()?;
                return Some(bound(&text).map_or_else(|| exactly(&text), ValueTest::Number));
            }
            other => {
                let expected = "a pattern, a list of patterns, or a table such as { at_most = 5 }";
                parent.wrong_type(key, other, expected, CONDITION_EXAMPLE);
                return None;
            }
        };
        if let Some(form) = type_test(&text.value) {
            return Some(ValueTest::Form(form));
        }
        self.check_spelling(parent, key, &text)?;
        let is_it = |op: &&str| text.is(op) || text.is(&op[..1]);
        let is_op = *self.value == RoutingValue::Op;
        let operation = OPERATIONS.into_iter().find(is_it).filter(|_| is_op);
        Some(ValueTest::Pattern(Wildcard::new(operation.unwrap_or(&text.value))))
    }

    /// Refuses a pattern that can only be a mistake, and warns of one that probably is.
    fn check_spelling(&self, parent: &Section<'_>, key: &str, text: &ExpandedText) -> Option<()> {
        let finding = |(meaning, spelling): (&str, String)| {
            let seen = format!("{:?} is a pattern, in which {meaning}", short(&text.shown));
            let advice = format!("{spelling}; for that very text, write {{ equals = \"…\" }}");
            words(seen, "a pattern whose only special character is *", advice)
        };
        // The spelling is made of the text as written, because a reference may hold a secret.
        let is_written = text.shown == text.value;
        if let Some(mistake) = self.certain_mistake(&text.shown).filter(|_| is_written) {
            parent.fail(key, finding(mistake));
            return None;
        }
        if let Some(mistake) = probable_mistake(&text.shown).filter(|_| is_written) {
            parent.warn(key, finding(mistake));
        }
        Some(())
    }

    /// What the pattern does not mean, and how to write that.
    fn certain_mistake(&self, pattern: &str) -> Option<(&'static str, String)> {
        if let Some(rest) = pattern.strip_prefix('!').filter(|rest| !rest.is_empty()) {
            let rest = rest.trim_start_matches(['=', ' ']);
            return Some(("! does not negate", format!("write {{ not = {rest:?} }}")));
        }
        if pattern.contains('|') && pattern.contains(['(', '^', '$', '\\']) {
            return Some(("| is plain text", format!("write {{ regex = {pattern:?} }}")));
        }
        if pattern.contains('|') {
            let choices = Vec::from_iter(pattern.split('|').map(str::trim));
            return Some(("| is plain text", format!("write [{}]", list(&choices))));
        }
        if self.is_mqtt_topic && pattern.contains(['+', '#']) {
            let levels = pattern.split('/').enumerate().take_while(|(_, level)| *level != "#");
            let levels = levels.map(|(number, level)| match level {
                "+" => format!("\"topic.{number}\" = \"*\""),
                _ => format!("\"topic.{number}\" = {level:?}"),
            });
            let end = format!("\"topic.{}\" = \"is_null\"", pattern.split('/').count());
            let tests = Vec::from_iter(levels.chain((!pattern.ends_with('#')).then_some(end)));
            let spelling = format!("test the levels with when = {{ {} }}", tests.join(", "));
            return Some(("MQTT's + and # are plain text", spelling));
        }
        let spelling = "a condition cannot compare two values, so write the text itself";
        placeholder_in(pattern).map(|_| ("a placeholder is not expanded", spelling.to_owned()))
    }
}

fn probable_mistake(pattern: &str) -> Option<(&'static str, String)> {
    if pattern.eq_ignore_ascii_case("null") {
        return Some(("null is plain text", "write \"is_null\"".to_owned()));
    }
    if pattern.starts_with('^') || pattern.ends_with('$') {
        return Some(("^ and $ are plain text", format!("write {{ regex = {pattern:?} }}")));
    }
    let is_like = pattern.starts_with('%') || pattern.ends_with('%');
    is_like.then(|| ("% is plain text", format!("write {:?}", pattern.replace('%', "*"))))
}

fn exactly(text: &str) -> ValueTest {
    ValueTest::Pattern(Wildcard::exact(text))
}
