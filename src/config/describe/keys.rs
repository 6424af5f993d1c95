//! Reads `keys.toml`, the description of every key. The file explains its own notation.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::Deserialize;

/// The keys of one table, by name.
pub(super) type Keys = BTreeMap<String, Key>;

/// The name of the top-level table.
pub(super) const ROOT: &str = "root";

/// Every described table with the keys that it inherits, by name.
pub(super) static TABLES: LazyLock<BTreeMap<String, Keys>> = LazyLock::new(|| {
    let tables: BTreeMap<String, Table> =
        toml::from_str(include_str!("keys.toml")).expect("the tests read keys.toml");
    let all_keys = |table: &Table| -> Keys {
        let inherited = table.extends.iter().flat_map(|name| tables[name].keys.clone());
        inherited.chain(table.keys.clone()).collect()
    };
    tables.iter().map(|(name, table)| (name.clone(), all_keys(table))).collect()
});

#[derive(Deserialize)]
struct Table {
    #[serde(default)]
    extends: Vec<String>,
    #[serde(flatten)]
    keys: Keys,
}

/// The description of one key.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Key {
    pub is: Types,
    pub about: String,
    /// `None` also for a default that depends on other keys.
    pub default: Option<serde_json::Value>,
    #[serde(default)]
    pub required: bool,
}

/// The alternatives that a value may be.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(try_from = "String")]
pub(super) struct Types(pub Vec<Type>);

/// See `keys.toml`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Type {
    Text(Shown),
    Word(String),
    Boolean,
    Integer(u64, Option<u64>),
    /// Any TOML number.
    Number,
    Any,
    List(Types),
    Map(Types),
    Table(String),
}

/// How `config show` prints a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shown {
    Resolved,
    AsWritten,
    Masked,
    IggyConnection,
    PostgresConnection,
    Url,
}

impl Types {
    /// The enumerated values among them.
    pub fn words(&self) -> Vec<&str> {
        let words = self.0.iter().filter_map(|it| match it {
            Type::Word(word) => Some(word.as_str()),
            _ => None,
        });
        words.collect()
    }
}

impl TryFrom<String> for Types {
    type Error = String;

    fn try_from(text: String) -> Result<Types, String> {
        parse(&text).ok_or_else(|| format!("{text:?} is not a type"))
    }
}

fn parse(text: &str) -> Option<Types> {
    let between = |open: char, close: char| text.strip_prefix(open)?.strip_suffix(close);
    let one = if let Some(items) = between('[', ']') {
        Type::List(parse(items)?)
    } else if let Some(values) = between('{', '}') {
        Type::Map(parse(values)?)
    } else if let Some((first, rest)) = text.split_once(" | ") {
        return Some(Types([parse(first)?.0, parse(rest)?.0].concat()));
    } else if let Some(word) = between('\'', '\'') {
        Type::Word(word.to_owned())
    } else if let Some(name) = text.strip_prefix('@') {
        Type::Table(name.to_owned())
    } else if let Some((low, high)) = text.split_once("..") {
        let high = if high.is_empty() { None } else { Some(high.parse().ok()?) };
        Type::Integer(low.parse().ok()?, high)
    } else {
        match text {
            "public" | "duration" => Type::Text(Shown::Resolved),
            "size" => return parse("public | 0.."),
            "verbatim" => Type::Text(Shown::AsWritten),
            "secret" => Type::Text(Shown::Masked),
            "iggy_connection" => Type::Text(Shown::IggyConnection),
            "postgres_connection" => Type::Text(Shown::PostgresConnection),
            "url" => Type::Text(Shown::Url),
            "boolean" => Type::Boolean,
            "number" => Type::Number,
            "any" => Type::Any,
            _ => return None,
        }
    };
    Some(Types(vec![one]))
}
