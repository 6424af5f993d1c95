//! Reads `keys.toml`, the built-in file that describes every configuration key. That file explains
//! its own notation.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::Deserialize;
use toml::{Spanned, Value};

/// The keys of one table, by name.
pub(super) type Keys = BTreeMap<String, KeyDescription>;

/// The name of the top-level table.
pub(crate) const ROOT: &str = "root";

/// A table as it is written. The spans give the order of its keys.
type WrittenTable = BTreeMap<Spanned<String>, Value>;

static FILE: LazyLock<BTreeMap<String, WrittenTable>> =
    LazyLock::new(|| toml::from_str(include_str!("keys.toml")).expect("keys.toml is valid"));

/// A table with the keys that it inherits.
#[derive(Default)]
pub(super) struct Outline {
    /// Its keys in the order of the file, the inherited ones first.
    names: Vec<&'static str>,
    unavailable: Vec<&'static str>,
    /// For each key, the table in which it is written, and its value there.
    pub entries: BTreeMap<&'static str, (&'static str, &'static Value)>,
}

pub(super) static OUTLINES: LazyLock<BTreeMap<&str, Outline>> =
    LazyLock::new(|| FILE.keys().map(|name| (name.as_str(), outline(name))).collect());

fn outline(name: &'static str) -> Outline {
    let mut written: Vec<_> = FILE[name].iter().collect();
    written.sort_by_key(|(key, _)| key.span().start);
    let mut table = Outline::default();
    for (key, value) in written {
        let listed = value.as_array().into_iter().flatten().filter_map(Value::as_str);
        match key.get_ref().as_str() {
            "extends" => listed.map(outline).for_each(|base| {
                table.names.extend(base.names);
                table.entries.extend(base.entries);
            }),
            "unavailable" => table.unavailable.extend(listed),
            key if table.entries.insert(key, (name, value)).is_none() => table.names.push(key),
            _ => {}
        }
    }
    table
}

/// Whether a value only reserves its key's place in the order.
pub(super) fn is_placeholder(value: &Value) -> bool {
    value.as_table().is_some_and(|table| table.is_empty())
}

/// Every described table with the keys that it inherits, by name.
pub(super) static TABLES: LazyLock<BTreeMap<String, Keys>> = LazyLock::new(|| {
    let describe = |key: &str, value: &'static Value| {
        let value = value.as_str().map_or(value, |lender| OUTLINES[lender].entries[key].1);
        let parsed = value.clone().try_into::<KeyDescription>();
        (key.to_owned(), parsed.unwrap_or_else(|error| panic!("{key} in keys.toml: {error}")))
    };
    let keys = |table: &Outline| -> Keys {
        let entries = table.entries.iter().filter(|(_, (_, value))| !is_placeholder(value));
        entries.map(|(key, &(_, value))| describe(key, value)).collect()
    };
    OUTLINES.iter().map(|(name, table)| ((*name).to_owned(), keys(table))).collect()
});

/// The keys of a table, in the order in which an error lists them.
pub(crate) fn names(table: &str) -> &'static [&'static str] {
    &OUTLINES[table].names
}

/// The keys that a table refuses as not available, instead of unknown.
pub(crate) fn unavailable(table: &str) -> &'static [&'static str] {
    &OUTLINES[table].unavailable
}

/// The description of one key.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KeyDescription {
    pub is: ValueTypes,
    /// Markdown.
    pub about: String,
    /// `None` also for a default that depends on other keys.
    pub default: Option<serde_json::Value>,
    /// What applies without the key, in Markdown, if that is no fixed value.
    pub otherwise: Option<String>,
    #[serde(default)]
    pub required: bool,
}

/// The alternatives that a value may be.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(try_from = "String")]
pub(super) struct ValueTypes(pub Vec<ValueType>);

/// See `keys.toml`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ValueType {
    Text(StringDisplay),
    Word(String),
    Boolean,
    Integer(u64, Option<u64>),
    /// Any TOML number.
    Number,
    Any,
    List(ValueTypes),
    Map(ValueTypes),
    Table(String),
}

/// How `config show` prints a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StringDisplay {
    Resolved,
    AsWritten,
    Masked,
    IggyConnection,
    PostgresConnection,
    Url,
}

impl ValueTypes {
    /// The enumerated values among them.
    pub fn words(&self) -> Vec<&str> {
        let words = self.0.iter().filter_map(|it| match it {
            ValueType::Word(word) => Some(word.as_str()),
            _ => None,
        });
        words.collect()
    }
}

impl TryFrom<String> for ValueTypes {
    type Error = String;

    fn try_from(text: String) -> Result<ValueTypes, String> {
        parse(&text).ok_or_else(|| format!("{text:?} is not a type"))
    }
}

fn parse(text: &str) -> Option<ValueTypes> {
    let between = |open: char, close: char| text.strip_prefix(open)?.strip_suffix(close);
    let one = if let Some(items) = between('[', ']') {
        ValueType::List(parse(items)?)
    } else if let Some(values) = between('{', '}') {
        ValueType::Map(parse(values)?)
    } else if let Some((first, rest)) = text.split_once(" | ") {
        return Some(ValueTypes([parse(first)?.0, parse(rest)?.0].concat()));
    } else if let Some(word) = between('\'', '\'') {
        ValueType::Word(word.to_owned())
    } else if let Some(name) = text.strip_prefix('@') {
        ValueType::Table(name.to_owned())
    } else if let Some((low, high)) = text.split_once("..") {
        let high = if high.is_empty() { None } else { Some(high.parse().ok()?) };
        ValueType::Integer(low.parse().ok()?, high)
    } else {
        match text {
            "public" | "duration" => ValueType::Text(StringDisplay::Resolved),
            "size" => return parse("public | 0.."),
            "verbatim" => ValueType::Text(StringDisplay::AsWritten),
            "secret" => ValueType::Text(StringDisplay::Masked),
            "iggy_connection" => ValueType::Text(StringDisplay::IggyConnection),
            "postgres_connection" => ValueType::Text(StringDisplay::PostgresConnection),
            "url" => ValueType::Text(StringDisplay::Url),
            "boolean" => ValueType::Boolean,
            "number" => ValueType::Number,
            "any" => ValueType::Any,
            _ => return None,
        }
    };
    Some(ValueTypes(vec![one]))
}
