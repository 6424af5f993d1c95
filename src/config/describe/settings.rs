//! The meaning of a configuration's keys, as a reload compares it.
//!
//! Each key has a digest of its value, with references replaced and defaults applied. So layout,
//! comments, the order of keys and a default that is written out make no difference, and a new
//! secret does. A key that is added to the readers needs no code here.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use sha2::{Digest as _, Sha256};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::effective::verbatim;
use super::{Node, Record, Used};
use crate::config::wording::dotted;
use crate::secret::Secret;

pub(super) type Digest = [u8; 32];

/// The digest of every key's value, by its dotted path. `Debug` shows none of them.
#[derive(Clone, Default)]
pub(crate) struct Settings(BTreeMap<String, Digest>);

impl Settings {
    /// Of a document that the readers have accepted, and have described in `record`.
    pub(in crate::config) fn of(root: &DeTable<'_>, record: &Record) -> Settings {
        let mut settings = Settings::default();
        settings.add_table("", root, record);
        for (table, uses) in record.uses.borrow().iter() {
            for (key, used) in uses {
                if let Used::Value(value) = used {
                    settings.0.insert(dotted(table, key), digest(value));
                }
            }
        }
        settings
    }

    /// The keys of `[<table>]` or `[<table>.<name>]` that differ, or that only one side has.
    pub fn differences(&self, other: &Settings, table: &str, name: Option<&str>) -> Vec<String> {
        let prefix = name.map_or_else(|| table.to_owned(), |name| dotted(table, name));
        let keys: BTreeSet<&String> = self.below(&prefix).chain(other.below(&prefix)).collect();
        keys.into_iter().filter(|key| self.0.get(*key) != other.0.get(*key)).cloned().collect()
    }

    /// Whether `source` reads from `cluster` or writes to it.
    pub fn uses(&self, source: &str, cluster: &str) -> bool {
        let (table, cluster) = (dotted("sources", source), digest(&cluster.into()));
        ["from", "to"].iter().any(|key| self.0.get(&dotted(&table, key)) == Some(&cluster))
    }

    fn below<'s>(&'s self, table: &str) -> impl Iterator<Item = &'s String> + use<'s> {
        // `/` follows `.` in ASCII.
        self.0.range(format!("{table}.")..format!("{table}/")).map(|(key, _)| key)
    }

    fn add_table(&mut self, path: &str, table: &DeTable<'_>, record: &Record) {
        // Transforms apply in the order of the file, and a static value is sent in it. An empty
        // table can be a switch, as `tls = {}` is.
        if table.is_empty() || path.ends_with(".transforms") || path.contains(".static") {
            let mut names: Vec<_> = table.keys().collect();
            names.sort_by_key(|name| name.span().start);
            let names = names.into_iter().map(|name| Node::Text(name.get_ref().to_string()));
            self.0.insert(path.to_owned(), digest(&Node::List(names.collect())));
        }
        for (key, value) in table {
            self.add(dotted(path, key.get_ref()), value, record);
        }
    }

    /// The TOML parser limits the nesting.
    fn add(&mut self, path: String, value: &Spanned<DeValue<'_>>, record: &Record) {
        let digest = match value.get_ref() {
            DeValue::Table(table) => return self.add_table(&path, table, record),
            DeValue::Array(items) if items.iter().any(|item| item.get_ref().is_table()) => {
                for (index, item) in items.iter().enumerate() {
                    self.add(format!("{path}[{index}]"), item, record);
                }
                return;
            }
            _ => digest(&resolved(value, record)),
        };
        let whole = record.expansions.borrow().get(&value.span().start).copied();
        self.0.insert(path, whole.unwrap_or(digest));
    }
}

/// The value, with the digest of each list item in place of its references.
fn resolved(value: &Spanned<DeValue<'_>>, record: &Record) -> Node {
    let DeValue::Array(items) = value.get_ref() else { return verbatim(value.get_ref()) };
    let item =
        |item: &Spanned<DeValue<'_>>| match record.expansions.borrow().get(&item.span().start) {
            Some(digest) => Node::Literal(format!("{digest:?}")),
            None => resolved(item, record),
        };
    Node::List(items.iter().map(item).collect())
}

fn digest(value: &Node) -> Digest {
    match value {
        Node::Text(text) => digest_of_text(&text.replace("$${", "${")),
        other => Sha256::digest(Secret::from(other.inline()).expose()).into(),
    }
}

/// It makes no copy of the text, which may be a secret.
pub(super) fn digest_of_text(text: &str) -> Digest {
    Sha256::new().chain_update("\"").chain_update(text).finalize().into()
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}
