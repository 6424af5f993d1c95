//! Represents a configuration as a tree, and prints it as TOML or JSON.
//!
//! The tree keeps keys in their original order, because the order has a meaning: transforms are
//! applied in it, and the fields of a static value are sent in it.

use std::time::Duration;

use crate::config::value::show_duration;

/// A value of a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Node {
    /// A string as a file has it: `${` begins a reference.
    Text(String),
    /// A number or a boolean, which TOML and JSON write alike.
    Literal(String),
    List(Vec<Node>),
    Table(Vec<Entry>),
}

/// A key of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub key: String,
    pub value: Node,
    pub origin: Origin,
}

/// Where a value comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    File,
    Default,
    /// See [`super::Used::Implied`]. It is a comment in TOML, and absent from JSON.
    Implied(&'static str),
}

impl Node {
    /// A table as a TOML document.
    pub fn toml(&self) -> String {
        let mut text = String::new();
        if let Node::Table(entries) = self {
            write_table(&mut text, "", entries);
        }
        text.trim().to_owned()
    }

    /// The value as JSON on one line.
    pub fn json(&self) -> String {
        match self {
            Node::Text(_) | Node::Literal(_) => self.inline(),
            Node::List(items) => format!("[{}]", join(items.iter().map(Node::json), ",")),
            Node::Table(entries) => {
                let member = |it: &Entry| format!("{}:{}", quote(&it.key), it.value.json());
                format!("{{{}}}", join(stated(entries).map(member), ","))
            }
        }
    }

    /// The value as TOML on one line.
    pub(super) fn inline(&self) -> String {
        match self {
            Node::Text(text) => quote(text),
            Node::Literal(text) => text.clone(),
            Node::List(items) => format!("[{}]", join(items.iter().map(Node::inline), ", ")),
            Node::Table(entries) => {
                let member = |it: &Entry| format!("{} = {}", toml_key(&it.key), it.value.inline());
                format!("{{ {} }}", join(stated(entries).map(member), ", "))
            }
        }
    }
}

fn stated(entries: &[Entry]) -> impl Iterator<Item = &Entry> {
    entries.iter().filter(|entry| !matches!(entry.origin, Origin::Implied(_)))
}

fn join(parts: impl Iterator<Item = String>, separator: &str) -> String {
    parts.collect::<Vec<_>>().join(separator)
}

/// `prefix` is empty for the root, and else the table's dotted path and a dot.
fn write_table(text: &mut String, prefix: &str, entries: &[Entry]) {
    let is_table = |entry: &&Entry| matches!(entry.value, Node::Table(_));
    let (tables, values): (Vec<_>, Vec<_>) = entries.iter().partition(is_table);
    if let Some(path) = prefix.strip_suffix('.')
        && (!values.is_empty() || tables.is_empty())
    {
        text.push_str(&format!("\n[{path}]\n"));
    }
    for Entry { key, value, origin } in values {
        let value = match value {
            Node::List(items) if matches!(items.first(), Some(Node::Table(_))) => {
                format!("[\n  {},\n]", join(items.iter().map(Node::inline), ",\n  "))
            }
            other => other.inline(),
        };
        let key = toml_key(key);
        text.push_str(&match origin {
            Origin::File => format!("{key} = {value}\n"),
            Origin::Default => format!("{key} = {value}  # default\n"),
            Origin::Implied(note) => format!("# {key} = {value}  # default; {note}\n"),
        });
    }
    for Entry { key, value, .. } in tables {
        if let Node::Table(entries) = value {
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
impl From<&str> for Node {
    fn from(text: &str) -> Node {
        Node::Text(text.replace("${", "$${"))
    }
}

impl From<String> for Node {
    fn from(text: String) -> Node {
        text.as_str().into()
    }
}

impl From<bool> for Node {
    fn from(value: bool) -> Node {
        Node::Literal(value.to_string())
    }
}

impl From<u32> for Node {
    fn from(value: u32) -> Node {
        Node::Literal(value.to_string())
    }
}

impl From<Duration> for Node {
    fn from(value: Duration) -> Node {
        Node::Text(show_duration(value))
    }
}

impl<T: Into<Node>> From<Vec<T>> for Node {
    fn from(items: Vec<T>) -> Node {
        Node::List(items.into_iter().map(Into::into).collect())
    }
}
