//! Names the values of a message that routing can read, and fills them into the names of streams
//! and topics. A value has the same name in conditions, templates and partition keys.

use std::fmt;
use std::sync::Arc;

use crate::batch::TopicName;
use crate::config::Selector;
use crate::config::selection::NamePattern;
use crate::config::transforms::path::MAX_KEYS;

/// The values whose name is a single word.
const WORDS: [(&str, RoutingValue); 6] = [
    ("schema", RoutingValue::Schema),
    ("table", RoutingValue::Table),
    ("op", RoutingValue::Op),
    ("stream", RoutingValue::Stream),
    ("topic", RoutingValue::Topic),
    ("path", RoutingValue::Path),
];
/// The longest name of a value, in bytes. A dead letter has the name in the key of a header.
const MAX_NAME_BYTES: usize = 200;

/// A value of a message that routing can read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RoutingValue {
    Column(String),
    /// A field of the payload, or a header.
    Part(Selector),
    Schema,
    /// The name of the row's table, without its schema.
    Table,
    /// The row's operation, such as `INSERT`.
    Op,
    /// The upstream stream of a mirrored message.
    Stream,
    /// The upstream topic of a mirrored message, or the topic of an MQTT message.
    Topic,
    /// One level of an MQTT topic, counted from 0.
    TopicLevel(u16),
    /// The path of the file that a line came from.
    Path,
}

impl RoutingValue {
    /// Parses a name such as `column.kind`. The error completes a sentence about the name.
    pub fn parse(name: &str) -> Result<RoutingValue, &'static str> {
        if let Some((_, value)) = WORDS.iter().find(|(word, _)| *word == name) {
            return Ok(value.clone());
        }
        match name.split_once('.') {
            _ if name.len() > MAX_NAME_BYTES => Err("has more than 200 bytes"),
            Some(("column" | "field" | "header", "")) => Err("has nothing after the dot"),
            Some(("column", column)) => Ok(RoutingValue::Column(column.to_owned())),
            Some(("header", header)) => Ok(RoutingValue::Part(Selector::Header(header.to_owned()))),
            Some(("field", path)) => Ok(RoutingValue::Part(Selector::Field(parse_path(path)?))),
            Some(("topic", level)) if let Ok(level) = level.parse() => {
                Ok(RoutingValue::TopicLevel(level))
            }
            _ => Err("is not the name of a value"),
        }
    }

    pub fn column(&self) -> Option<&str> {
        let RoutingValue::Column(name) = self else { return None };
        Some(name)
    }

    pub fn selector(&self) -> Option<&Selector> {
        let RoutingValue::Part(selector) = self else { return None };
        Some(selector)
    }

    /// The keys that lead to a field of the payload.
    pub fn field_path(&self) -> Option<&[String]> {
        let RoutingValue::Part(Selector::Field(path)) = self else { return None };
        Some(path)
    }

    /// The value for every row of this table, if the table alone decides it.
    pub fn of_table<'n>(&self, schema: &'n str, table: &'n str) -> Option<&'n str> {
        match self {
            RoutingValue::Schema => Some(schema),
            RoutingValue::Table => Some(table),
            _ => None,
        }
    }
}

/// The first text in braces that a template would replace, such as `column.kind`.
pub(in crate::config) fn placeholder_in(text: &str) -> Option<&str> {
    let mut names = text.split('{').skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
    names.find(|name| *name == "value" || RoutingValue::parse(name).is_ok())
}

/// Splits a path at its dots. A key in double quotes may contain dots, and `a[0]` is `a.0`.
fn parse_path(path: &str) -> Result<Vec<String>, &'static str> {
    let mut keys = Vec::new();
    let mut rest = path;
    loop {
        let (key, mut after) = match rest.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').ok_or("has a quote that does not end")?,
            None => rest.split_at(rest.find(['.', '[']).unwrap_or(rest.len())),
        };
        if !rest.starts_with('"') && needs_quotes(key) {
            return Err("has an empty key or a wildcard");
        }
        keys.push(key.to_owned());
        while let Some(bracketed) = after.strip_prefix('[') {
            let index = bracketed.split_once(']').filter(|(it, _)| it.parse::<usize>().is_ok());
            let (index, next) = index.ok_or("has brackets without an index such as [0]")?;
            keys.push(index.to_owned());
            after = next;
        }
        match after.strip_prefix('.') {
            _ if keys.len() > MAX_KEYS => return Err("has too many keys"),
            Some(next) => rest = next,
            None if after.is_empty() => return Ok(keys),
            None => return Err("has text after a closing quote or bracket"),
        }
    }
}

/// Whether a key would otherwise be taken for several keys, or for a part of JSONPath.
fn needs_quotes(key: &str) -> bool {
    ["", "*", "$"].contains(&key) || key.contains(['.', '['])
}

impl fmt::Display for RoutingValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RoutingValue::Column(name) => write!(f, "column.{name}"),
            RoutingValue::TopicLevel(level) => write!(f, "topic.{level}"),
            RoutingValue::Part(Selector::Header(name)) => write!(f, "header.{name}"),
            RoutingValue::Part(Selector::Field(path)) => {
                f.write_str("field")?;
                path.iter().try_for_each(|key| match needs_quotes(key) {
                    true => write!(f, ".\"{key}\""),
                    false => write!(f, ".{key}"),
                })
            }
            _ => f.write_str(WORDS.iter().find(|(_, it)| it == self).map_or("", |(word, _)| word)),
        }
    }
}

/// A value with its number among those that a source's rules read. The router finds a column or a
/// field by that number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RuleValue {
    pub number: usize,
    pub name: Arc<RoutingValue>,
}

/// Returns the entry of `name` in `known`, and adds one if the value is new.
pub(super) fn numbered(known: &mut Vec<RuleValue>, name: RoutingValue) -> RuleValue {
    let number = known.iter().position(|value| *value.name == name).unwrap_or(known.len());
    if number == known.len() {
        known.push(RuleValue { number, name: Arc::new(name) });
    }
    known[number].clone()
}

/// A part of a [`NameTemplate`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TemplatePiece {
    Text(String),
    Value(RuleValue),
}

/// The name of a stream or topic, which may contain values of the message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NameTemplate(pub Vec<TemplatePiece>);

impl NameTemplate {
    pub(super) fn literal(name: &str) -> NameTemplate {
        NameTemplate(vec![TemplatePiece::Text(name.to_owned())])
    }

    /// Parses text such as `events.{column.kind}`. `value_of` resolves the text between braces.
    pub(super) fn parse(
        text: &str,
        mut value_of: impl FnMut(&str) -> Result<RuleValue, String>,
    ) -> Result<NameTemplate, String> {
        let mut pieces = Vec::new();
        let mut rest = text;
        while !rest.is_empty() {
            let end = rest.find(['{', '}']).unwrap_or(rest.len());
            if end > 0 {
                pieces.push(TemplatePiece::Text(rest[..end].to_owned()));
                rest = &rest[end..];
                continue;
            }
            let braces = rest.strip_prefix('{').and_then(|inner| inner.split_once('}'));
            let (name, after) = braces.ok_or("a brace has no partner")?;
            pieces.push(TemplatePiece::Value(value_of(name)?));
            rest = after;
        }
        Ok(NameTemplate(pieces))
    }

    pub fn values(&self) -> impl Iterator<Item = &RuleValue> {
        self.0.iter().filter_map(|piece| match piece {
            TemplatePiece::Text(_) => None,
            TemplatePiece::Value(value) => Some(value),
        })
    }

    /// The literal text or the value that is the whole name. `None` if the name has several parts.
    pub fn as_single_piece(&self) -> Option<&TemplatePiece> {
        let [piece] = &self.0[..] else { return None };
        Some(piece)
    }

    /// The name with each value replaced by what `text_of` gives, unless that is `None` for one.
    pub fn fill<'t>(&self, text_of: impl Fn(&RoutingValue) -> Option<&'t str>) -> Option<String> {
        let mut name = String::new();
        for piece in &self.0 {
            name += match piece {
                TemplatePiece::Text(text) => text,
                TemplatePiece::Value(value) => text_of(&value.name)?,
            };
        }
        Some(name)
    }

    /// Whether some values give this name. A value is never empty.
    fn can_give(&self, name: &str) -> bool {
        let pattern = self.fill(|_| Some("*")).unwrap_or_default();
        match self.values().count() {
            0 => pattern == name,
            _ => name.len() >= pattern.len() && NamePattern::text_matches(&pattern, name),
        }
    }
}

impl fmt::Display for NameTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|piece| match piece {
            TemplatePiece::Text(text) => f.write_str(text),
            TemplatePiece::Value(value) => write!(f, "{{{}}}", value.name),
        })
    }
}

/// The stream and topic to which a rule sends a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DestinationTemplate {
    pub stream: NameTemplate,
    pub topic: NameTemplate,
}

impl DestinationTemplate {
    pub(super) fn of(to: &TopicName) -> DestinationTemplate {
        let [stream, topic] = [&to.stream, &to.topic].map(|name| NameTemplate::literal(name));
        DestinationTemplate { stream, topic }
    }

    pub fn values(&self) -> impl Iterator<Item = &RuleValue> {
        self.stream.values().chain(self.topic.values())
    }

    /// Like [`NameTemplate::fill`], for both names.
    pub fn fill<'t>(
        &self,
        text_of: impl Fn(&RoutingValue) -> Option<&'t str>,
    ) -> Option<TopicName> {
        Some(TopicName::new(&self.stream.fill(&text_of)?, &self.topic.fill(&text_of)?))
    }

    /// The template for the rows of one table, which has that table's names in place of `{schema}`
    /// and `{table}`.
    pub fn for_table(&self, schema: &str, table: &str) -> DestinationTemplate {
        let fill = |piece: &TemplatePiece| match piece {
            TemplatePiece::Value(value) if let Some(text) = value.name.of_table(schema, table) => {
                TemplatePiece::Text(text.to_owned())
            }
            other => other.clone(),
        };
        let [stream, topic] =
            [&self.stream, &self.topic].map(|it| NameTemplate(it.0.iter().map(fill).collect()));
        DestinationTemplate { stream, topic }
    }

    /// The one destination, if the names contain no value.
    pub fn literal(&self) -> Option<TopicName> {
        self.fill(|_| None)
    }

    /// Both names, with a `*` for each value.
    pub fn pattern(&self) -> TopicName {
        self.fill(|_| Some("*")).expect("every value has a text")
    }

    /// Whether some values give this destination.
    pub fn can_name(&self, to: &TopicName) -> bool {
        self.stream.can_give(&to.stream) && self.topic.can_give(&to.topic)
    }
}

impl fmt::Display for DestinationTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.stream, self.topic)
    }
}
