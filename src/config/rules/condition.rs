//! Decides whether a value of a message passes the condition of a rule.

use serde_json::Value;

use super::RuleValue;
use crate::config::number::ComparedNumber;
use crate::config::{JsonType, TextPattern, ValuePattern};

/// A longer text is neither a number nor equal to a value of the configuration, and is not parsed.
const MAX_PARSED_BYTES: usize = 4 << 10;

/// What is known about the type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueKind {
    /// The text of a column or a header, which may also be read as a number.
    Text,
    /// A JSON value. An absent value and a NULL column count as null.
    Json(JsonType),
    /// A field of a payload that is not JSON. It passes no test.
    Unreadable,
}

impl ValueKind {
    pub const NULL: ValueKind = ValueKind::Json(JsonType::Null);

    /// Whether the value has a text that can match a pattern, name a topic or be a partition key.
    #[inline]
    pub fn is_scalar(self) -> bool {
        use JsonType::{Boolean, Number, String};
        matches!(self, ValueKind::Text | ValueKind::Json(String | Number | Boolean))
    }
}

/// A value passes if it passes one of the tests.
#[derive(Clone, Debug)]
pub(crate) struct Condition {
    pub value: RuleValue,
    pub tests: Vec<ValueTest>,
}

impl Condition {
    /// Whether a value with this text passes.
    pub fn holds_for(&self, text: &str) -> bool {
        self.tests.iter().any(|test| test.holds(ValueKind::Text, text.as_bytes()))
    }
}

/// One entry of a condition.
#[derive(Clone, Debug)]
pub(crate) enum ValueTest {
    Pattern(Wildcard),
    /// One of the forms of `value_pattern`.
    Form(ValuePattern),
}

impl ValueTest {
    /// `text` has no quotes and no escapes if the value is a JSON string.
    #[inline]
    pub fn holds(&self, kind: ValueKind, text: &[u8]) -> bool {
        match self {
            ValueTest::Pattern(pattern) => kind.is_scalar() && pattern.matches(text),
            ValueTest::Form(form @ (ValuePattern::Text(_) | ValuePattern::Is(_))) => {
                form.holds(kind, text)
            }
            ValueTest::Form(ValuePattern::IsNotNull) => ValuePattern::IsNotNull.holds(kind, text),
            ValueTest::Form(form) => text.len() <= MAX_PARSED_BYTES && form.holds(kind, text),
        }
    }

    /// Whether the test is `contains` or `regex`, each of which reads the whole value.
    pub fn searches(&self) -> bool {
        use TextPattern::{Contains, Regex};
        matches!(self, ValueTest::Form(ValuePattern::Text(Contains(_) | Regex(_))))
    }
}

impl ValuePattern {
    /// `text` is the value's JSON, except that a string has no quotes and no escapes.
    pub(crate) fn holds(&self, kind: ValueKind, text: &[u8]) -> bool {
        let may_be = |wanted| kind == ValueKind::Text || kind == ValueKind::Json(wanted);
        let text_as = |wanted| may_be(wanted).then(|| str::from_utf8(text).ok()).flatten();
        let number = || ComparedNumber::parse(text_as(JsonType::Number)?);
        match self {
            ValuePattern::Text(test) => {
                text_as(JsonType::String).is_some_and(|it| test.matches(it))
            }
            // The types are compared first, to avoid parsing a large value that cannot be equal.
            ValuePattern::Equals(expected) => {
                may_be(json_type(expected))
                    && serde_json::from_slice::<Value>(text).is_ok_and(|seen| seen == *expected)
            }
            ValuePattern::GreaterThan(bound) => number().is_some_and(|it| it > *bound),
            ValuePattern::LessThan(bound) => number().is_some_and(|it| it < *bound),
            ValuePattern::Between(low, high) => {
                number().is_some_and(|it| (*low..=*high).contains(&it))
            }
            ValuePattern::Is(wanted) => kind == ValueKind::Json(*wanted),
            ValuePattern::IsNotNull => kind != ValueKind::NULL && kind != ValueKind::Unreadable,
        }
    }
}

impl TextPattern {
    pub(crate) fn matches(&self, text: &str) -> bool {
        match self {
            TextPattern::Exact(whole) => text == whole,
            TextPattern::StartsWith(start) => text.starts_with(start),
            TextPattern::EndsWith(end) => text.ends_with(end),
            TextPattern::Contains(part) => text.contains(part),
            TextPattern::Regex(regex) => regex.is_match(text),
        }
    }
}

fn json_type(value: &Value) -> JsonType {
    match value {
        Value::Null => JsonType::Null,
        Value::Bool(_) => JsonType::Boolean,
        Value::Number(_) => JsonType::Number,
        Value::String(_) => JsonType::String,
        Value::Array(_) => JsonType::Array,
        Value::Object(_) => JsonType::Object,
    }
}

/// Text in which each `*` stands for any text, including none. It is split at the stars once, so
/// that a message pays only for the comparisons.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Wildcard {
    start: String,
    /// The texts between two stars, none of them empty.
    inner: Vec<String>,
    /// The text after the last star, or `None` if there is no star.
    end: Option<String>,
}

impl Wildcard {
    pub fn new(pattern: &str) -> Wildcard {
        let mut parts = pattern.split('*').map(str::to_owned);
        let start = parts.next().unwrap_or_default();
        let end = parts.next_back();
        Wildcard { start, inner: parts.filter(|part| !part.is_empty()).collect(), end }
    }

    /// Matches only this text, even if it contains a star.
    pub fn exact(text: &str) -> Wildcard {
        Wildcard { start: text.to_owned(), inner: Vec::new(), end: None }
    }

    /// The one text that matches, if there is no star.
    pub fn as_exact(&self) -> Option<&str> {
        self.end.is_none().then_some(&self.start)
    }

    /// The text before the first star.
    pub fn start(&self) -> &str {
        &self.start
    }

    /// The texts that must be searched for in a value, in their order.
    pub fn inner_parts(&self) -> &[String] {
        &self.inner
    }

    /// The part of `text` in which the inner parts must lie, if both of its ends match.
    #[inline]
    pub fn between_ends(&self, text: &[u8]) -> Option<std::ops::Range<usize>> {
        // Most patterns fail at the first byte, and that needs no call.
        if self.start.as_bytes().first().is_some_and(|first| text.first() != Some(first)) {
            return None;
        }
        let rest = text.strip_prefix(self.start.as_bytes())?;
        let middle = match self.end.as_deref() {
            Some("") => rest,
            Some(end) => rest.strip_suffix(end.as_bytes())?,
            None => rest.is_empty().then_some(rest)?,
        };
        Some(self.start.len()..self.start.len() + middle.len())
    }

    #[inline]
    pub fn matches(&self, text: &[u8]) -> bool {
        let Some(middle) = self.between_ends(text) else { return false };
        // The earliest place of each part leaves the most room for the following ones.
        let after_parts = self.inner.iter().try_fold(&text[middle], |rest, part| {
            Some(&rest[memchr::memmem::find(rest, part.as_bytes())? + part.len()..])
        });
        after_parts.is_some()
    }
}

impl std::fmt::Display for Wildcard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.start)?;
        self.inner.iter().chain(&self.end).try_for_each(|part| write!(f, "*{part}"))
    }
}
