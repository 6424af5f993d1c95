//! Represents a configuration as a tree, and prints it as TOML or JSON.
//!
//! The tree keeps keys in their original order, because the order has a meaning: transforms are
//! applied in it, and the fields of a static value are sent in it.

use std::time::Duration;

use crate::config::value::show_duration;

/// A value of a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConfigNode {
    /// A string as a file has it: `${` begins a reference.
    Text(String),
    /// A number or a boolean, which TOML and JSON write alike.
    Literal(String),
    List(Vec<ConfigNode>),
    Table(Vec<NodeEntry>),
}

/// A key of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeEntry {
    pub key: String,
    pub value: ConfigNode,
    pub origin: ValueOrigin,
}

/// Where a value comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueOrigin {
    File,
    Default,
    /// See [`super::Used::Implied`]. It is a comment in TOML, and absent from JSON.
    Implied(&'static str),
}

impl ConfigNode {
    /// A table as a TOML document.
    pub fn toml(&self) -> String {
        let mut text = String::new();
        if let ConfigNode::Table(entries) = self {
            write_table(&mut text, "", entries);
        }
        text.trim().to_owned()
    }

    /// The value as JSON on one line.
    pub fn json(&self) -> String {
        match self {
            ConfigNode::Text(_) | ConfigNode::Literal(_) => self.inline(),
            ConfigNode::List(items) => {
                format!("[{}]", join(items.iter().map(ConfigNode::json), ","))
            }
            ConfigNode::Table(entries) => {
                let member = |it: &NodeEntry| format!("{}:{}", quote(&it.key), it.value.json());
                format!("{{{}}}", join(stated(entries).map(member), ","))
            }
        }
    }

    /// The value as TOML on one line.
    pub(in crate::config) fn inline(&self) -> String {
        match self {
            ConfigNode::Text(text) => quote(text),
            ConfigNode::Literal(text) => text.clone(),
            ConfigNode::List(items) => {
                format!("[{}]", join(items.iter().map(ConfigNode::inline), ", "))
            }
            ConfigNode::Table(entries) => {
                let member =
                    |it: &NodeEntry| format!("{} = {}", toml_key(&it.key), it.value.inline());
                format!("{{ {} }}", join(stated(entries).map(member), ", "))
            }
        }
    }
}

fn stated(entries: &[NodeEntry]) -> impl Iterator<Item = &NodeEntry> {
    entries.iter().filter(|entry| !matches!(entry.origin, ValueOrigin::Implied(_)))
}

fn join(parts: impl Iterator<Item = String>, separator: &str) -> String {
    parts.collect::<Vec<_>>().join(separator)
}

/// `prefix` is empty for the root, and else the table's dotted path and a dot.
fn write_table(text: &mut String, prefix: &str, entries: &[NodeEntry]) {
    let is_table = |entry: &&NodeEntry| matches!(entry.value, ConfigNode::Table(_));
    let (tables, values): (Vec<_>, Vec<_>) = entries.iter().partition(is_table);
    if let Some(path) = prefix.strip_suffix('.')
        && (!values.is_empty() || tables.is_empty())
    {
        text.push_str(&format!("\n[{path}]\n"));
    }
    for NodeEntry { key, value, origin } in values {
        let value = match value {
            ConfigNode::List(items) if matches!(items.first(), Some(ConfigNode::Table(_))) => {
                format!("[\n  {},\n]", join(items.iter().map(ConfigNode::inline), ",\n  "))
            }
            other => other.inline(),
        };
        let key = toml_key(key);
        text.push_str(&match origin {
            ValueOrigin::File => format!("{key} = {value}\n"),
            ValueOrigin::Default => format!("{key} = {value}  # default\n"),
            ValueOrigin::Implied(note) => format!("# {key} = {value}  # default; {note}\n"),
        });
    }
    for NodeEntry { key, value, .. } in tables {
        if let ConfigNode::Table(entries) = value {
            write_table(text, &format!("{prefix}{}.", toml_key(key)), entries);
        }
    }
}

fn toml_key(key: &str) -> String {
    let is_bare = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if !key.is_empty() && key.bytes().all(is_bare) { key.to_owned() } else { quote(key) }
}

/// A string of both TOML and JSON. It has no control characters, so it is safe on a terminal.
fn quote(text: &str) -> String {
    let json = serde_json::Value::from(text).to_string();
    let escape = |c: char| {
        if c.is_control() { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() }
    };
    json.chars().map(escape).collect()
}

/// The string that reads as `text`.
impl From<&str> for ConfigNode {
    fn from(text: &str) -> ConfigNode {
        ConfigNode::Text(text.replace("${", "$${"))
    }
}

impl From<String> for ConfigNode {
    fn from(text: String) -> ConfigNode {
        text.as_str().into()
    }
}

impl From<bool> for ConfigNode {
    fn from(value: bool) -> ConfigNode {
        ConfigNode::Literal(value.to_string())
    }
}

impl From<u32> for ConfigNode {
    fn from(value: u32) -> ConfigNode {
        ConfigNode::Literal(value.to_string())
    }
}

impl From<Duration> for ConfigNode {
    fn from(value: Duration) -> ConfigNode {
        ConfigNode::Text(show_duration(value))
    }
}

impl<T: Into<ConfigNode>> From<Vec<T>> for ConfigNode {
    fn from(items: Vec<T>) -> ConfigNode {
        ConfigNode::List(items.into_iter().map(Into::into).collect())
    }
}
