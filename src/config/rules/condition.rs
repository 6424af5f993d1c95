//! Decides whether a value of a message passes the condition of a rule. A test holds, fails, or is
//! undecided because it cannot read the value.

use std::cmp::Ordering;
use std::ops::Bound;

use jiter::{Jiter, JiterError, Peek};
use serde_json::Value;

use super::RuleValue;
use crate::config::bounded_regex::BoundedRegex;
use crate::config::number::ComparedNumber;
use crate::config::{JsonType, TextPattern, ValuePattern};

/// A longer text is neither a number nor equal to a value of the configuration, and is not parsed.
const MAX_PARSED_BYTES: usize = 4 << 10;
/// The estimated speeds of `contains`, in a text and in an array.
const TEXT_BYTES_PER_NANO: usize = 8;
const NANOS_PER_ARRAY_BYTE: usize = 3;

/// Why a test cannot read its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Cause {
    #[error(
        "Postgres did not send the column, which is an unchanged TOAST value or is not in the \
         replica identity"
    )]
    NotSent,
    #[error("the payload is not JSON")]
    NotJson,
    #[error("the value is an array, or lies in one and its name has no index")]
    Array,
    #[error("the value is an object")]
    Object,
    #[error("the value is not a number")]
    NotNumber,
    #[error("searching the value would take too long")]
    TooCostly,
}

impl Cause {
    /// In the order of their discriminants.
    pub const ALL: [Cause; 6] = [
        Cause::NotSent,
        Cause::NotJson,
        Cause::Array,
        Cause::Object,
        Cause::NotNumber,
        Cause::TooCostly,
    ];

    /// The label in status.
    pub fn as_str(self) -> &'static str {
        match self {
            Cause::NotSent => "not_sent",
            Cause::NotJson => "not_json",
            Cause::Array => "array",
            Cause::Object => "object",
            Cause::NotNumber => "not_a_number",
            Cause::TooCostly => "too_costly",
        }
    }

    /// Whether the message may well have a value that passes, so that no later rule may take it.
    pub fn hides_value(self) -> bool {
        matches!(self, Cause::NotSent | Cause::TooCostly)
    }
}

/// Whether a test holds, or why that is undecided.
pub(crate) type Truth = Result<bool, Cause>;

/// What is known about the type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueKind {
    /// The text of a column or a header.
    Text,
    /// A JSON value. An absent value and a NULL column count as null.
    Json(JsonType),
    /// The message may or may not have the value.
    Unknown(Cause),
}

impl ValueKind {
    pub const NULL: ValueKind = ValueKind::Json(JsonType::Null);

    /// Whether the value has a text that can match a pattern, name a topic or be a partition key.
    #[inline]
    pub fn is_scalar(self) -> bool {
        use JsonType::{Boolean, Number, String};
        matches!(self, ValueKind::Text | ValueKind::Json(String | Number | Boolean))
    }

    /// Like [`ValueKind::is_scalar`], except that only NULL certainly has no text.
    #[inline]
    pub fn has_text(self) -> Truth {
        match self {
            _ if self.is_scalar() => Ok(true),
            ValueKind::Unknown(cause) => Err(cause),
            ValueKind::Json(JsonType::Array) => Err(Cause::Array),
            ValueKind::Json(JsonType::Object) => Err(Cause::Object),
            _ => Ok(false),
        }
    }

    /// The number that a scalar value with this text is. Only Postgres gives NaN an order.
    pub fn number(self, text: &[u8]) -> Option<ComparedNumber<'_>> {
        let number = ComparedNumber::parse(Some(text).filter(|it| it.len() <= MAX_PARSED_BYTES)?);
        number.filter(|it| self == ValueKind::Text || !it.is_nan())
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
        self.truth(ValueKind::Text, text.as_bytes()) == Ok(true)
    }

    pub fn truth(&self, kind: ValueKind, text: &[u8]) -> Truth {
        self.truth_by(&mut |test: &ValueTest| test.truth(kind, text))
    }

    /// Combines the results that `simple` gives for the tests that contain no others.
    pub fn truth_by(&self, simple: &mut impl FnMut(&ValueTest) -> Truth) -> Truth {
        any_is(true, &self.tests, simple)
    }

    /// The tests that contain no others, at any depth.
    pub fn simple_tests(&self) -> Vec<&ValueTest> {
        let mut pending = Vec::from_iter(&self.tests);
        let mut simple = Vec::new();
        while let Some(test) = pending.pop() {
            match test {
                ValueTest::Not(tests) | ValueTest::All(tests) => pending.extend(tests),
                _ => simple.push(test),
            }
        }
        simple
    }
}

/// Whether one of `tests` has this result. One that has it decides even if another is undecided.
fn any_is(
    wanted: bool,
    tests: &[ValueTest],
    simple: &mut impl FnMut(&ValueTest) -> Truth,
) -> Truth {
    let mut result = Ok(false);
    for test in tests {
        let truth = match test {
            ValueTest::Not(tests) => any_is(true, tests, simple).map(|any| !any),
            ValueTest::All(tests) => any_is(false, tests, simple).map(|any| !any),
            _ => simple(test),
        };
        match truth {
            Ok(holds) if holds == wanted => return Ok(true),
            Ok(_) => {}
            Err(cause) => result = result.and(Err(cause)),
        }
    }
    result
}

/// One entry of a condition.
#[derive(Clone, Debug)]
pub(crate) enum ValueTest {
    Pattern(Wildcard),
    /// The value is this number, however it is spelled.
    Number(ComparedNumber<'static>),
    /// The value is a number between these ends.
    Range(Bound<ComparedNumber<'static>>, Bound<ComparedNumber<'static>>),
    /// A text has this part, or an array has this element.
    Contains(String),
    Regex(BoundedRegex),
    /// A test of the JSON type, or equality with an array or an object.
    Form(ValuePattern),
    /// None of these tests holds.
    Not(Vec<ValueTest>),
    All(Vec<ValueTest>),
}

impl ValueTest {
    /// Whether the value certainly passes.
    pub fn holds(&self, kind: ValueKind, text: &[u8]) -> bool {
        self.truth(kind, text) == Ok(true)
    }

    /// `text` has no quotes and no escapes if the value is a JSON string.
    pub fn truth(&self, kind: ValueKind, text: &[u8]) -> Truth {
        if let ValueKind::Unknown(cause) = kind {
            return Err(cause);
        }
        let simple = &mut |test: &ValueTest| test.truth(kind, text);
        Ok(match self {
            ValueTest::Pattern(pattern) => kind.has_text()? && pattern.matches(text),
            ValueTest::Number(number) => {
                kind.has_text()? && kind.number(text).is_some_and(|it| it == *number)
            }
            ValueTest::Range(low, high) => {
                kind.has_text()?
                    && is_between(&kind.number(text).ok_or(Cause::NotNumber)?, low, high)
            }
            ValueTest::Contains(element) if kind == ValueKind::Json(JsonType::Array) => {
                has_element(text, element).map_err(|_| Cause::Array)?
            }
            ValueTest::Contains(part) => {
                kind.has_text()? && memchr::memmem::find(text, part.as_bytes()).is_some()
            }
            ValueTest::Regex(regex) => kind.has_text()? && regex.is_match(text),
            ValueTest::Form(ValuePattern::Equals(_)) if text.len() > MAX_PARSED_BYTES => false,
            ValueTest::Form(form) => form.holds(kind, text),
            ValueTest::Not(tests) => !any_is(true, tests, simple)?,
            ValueTest::All(tests) => !any_is(false, tests, simple)?,
        })
    }

    /// The estimated time for which `contains` or `regex` searches a value of this length.
    pub fn search_nanos(&self, kind: ValueKind, len: usize) -> usize {
        match self {
            ValueTest::Contains(_) if kind == ValueKind::Json(JsonType::Array) => {
                len * NANOS_PER_ARRAY_BYTE
            }
            ValueTest::Contains(_) if kind.is_scalar() => len / TEXT_BYTES_PER_NANO,
            ValueTest::Regex(regex) if kind.is_scalar() => regex.search_nanos(len),
            _ => 0,
        }
    }
}

fn is_between<'t>(
    number: &ComparedNumber<'t>,
    low: &Bound<ComparedNumber<'t>>,
    high: &Bound<ComparedNumber<'t>>,
) -> bool {
    let is_inside = |end: &Bound<ComparedNumber<'t>>, inward: Ordering| match end {
        Bound::Included(end) => number == end || number.cmp(end) == inward,
        Bound::Excluded(end) => number.cmp(end) == inward,
        Bound::Unbounded => true,
    };
    is_inside(low, Ordering::Greater) && is_inside(high, Ordering::Less)
}

/// Whether the JSON `array` has an element with this text. Numbers are compared by their value.
fn has_element(array: &[u8], wanted: &str) -> Result<bool, JiterError> {
    let number = ComparedNumber::parse(wanted.as_bytes());
    let mut jiter = Jiter::new(array);
    let mut next = jiter.next_array()?;
    while let Some(peek) = next {
        let is_it = if peek == Peek::String {
            jiter.known_str()? == wanted
        } else {
            let start = jiter.current_index();
            jiter.known_skip(peek)?;
            let json = &array[start..jiter.current_index()];
            json == wanted.as_bytes() || number.is_some() && ComparedNumber::parse(json) == number
        };
        if is_it {
            return Ok(true);
        }
        next = jiter.array_step()?;
    }
    Ok(false)
}

impl ValuePattern {
    /// `text` is the value's JSON, except that a string has no quotes and no escapes.
    pub(crate) fn holds(&self, kind: ValueKind, text: &[u8]) -> bool {
        let may_be = |wanted| kind == ValueKind::Text || kind == ValueKind::Json(wanted);
        let text_as = |wanted| may_be(wanted).then(|| str::from_utf8(text).ok()).flatten();
        let number = || ComparedNumber::parse(text_as(JsonType::Number)?.as_bytes());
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
                number().is_some_and(|it| it >= *low && it <= *high)
            }
            ValuePattern::Is(wanted) => kind == ValueKind::Json(*wanted),
            ValuePattern::IsNotNull => kind != ValueKind::NULL,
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
            TextPattern::Regex(regex) => regex.is_match(text.as_bytes()),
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
