//! Computes a digest of each key's value, so that a reload can tell which keys have changed.
//!
//! The digest is taken after references are resolved and defaults are applied. Reformatting the
//! file, reordering its keys or writing out a default is therefore not a change, but a new password
//! in a referenced file is. A new configuration key needs no code here.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use sha2::{Digest as _, Sha256};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::effective::verbatim;
use super::{ConfigNode, RecordedKeys, Used};
use crate::config::wording::dotted;

pub(super) type Digest = [u8; 32];

/// Digests of a configuration. `Debug` shows none of them.
#[derive(Clone, Default)]
pub(crate) struct SettingDigests {
    /// The digest of every key's value, by its dotted path.
    keys: BTreeMap<String, Digest>,
    /// What [`super::public_digests`] returns, if the daemon belongs to a group.
    pub(in crate::config) public_digests: BTreeMap<String, String>,
}

impl SettingDigests {
    /// Of a document that the readers have accepted, and have described in `record`.
    pub(in crate::config) fn of(root: &DeTable<'_>, record: &RecordedKeys) -> SettingDigests {
        let mut settings = SettingDigests::default();
        settings.add_table("", root, record);
        for (table, uses) in record.uses.borrow().iter() {
            for (key, used) in uses {
                if let Used::Value(value) = used {
                    settings.keys.insert(dotted(table, key), digest(value));
                }
            }
        }
        settings
    }

    /// The keys of `[<table>]` or `[<table>.<name>]` that differ, or that only one side has.
    pub fn differences(
        &self,
        other: &SettingDigests,
        table: &str,
        name: Option<&str>,
    ) -> Vec<String> {
        let prefix = name.map_or_else(|| table.to_owned(), |name| dotted(table, name));
        let keys: BTreeSet<&String> = self.below(&prefix).chain(other.below(&prefix)).collect();
        keys.into_iter()
            .filter(|key| self.keys.get(*key) != other.keys.get(*key))
            .cloned()
            .collect()
    }

    /// Whether `source` reads from `cluster` or writes to it.
    pub fn uses(&self, source: &str, cluster: &str) -> bool {
        let table = dotted("sources", source);
        let cluster = digest(&cluster.into());
        ["from", "to"].iter().any(|key| self.keys.get(&dotted(&table, key)) == Some(&cluster))
    }

    fn below<'s>(&'s self, table: &str) -> impl Iterator<Item = &'s String> + use<'s> {
        // `/` follows `.` in ASCII.
        self.keys.range(format!("{table}.")..format!("{table}/")).map(|(key, _)| key)
    }

    fn add_table(&mut self, path: &str, table: &DeTable<'_>, record: &RecordedKeys) {
        // Transforms apply in the order of the file, and a static value is sent in it. An empty
        // table can be a switch, as `tls = {}` is.
        if table.is_empty() || path.ends_with(".transforms") || path.contains(".static") {
            let mut names: Vec<_> = table.keys().collect();
            names.sort_by_key(|name| name.span().start);
            let names = names.into_iter().map(|name| ConfigNode::Text(name.get_ref().to_string()));
            self.keys.insert(path.to_owned(), digest(&ConfigNode::List(names.collect())));
        }
        for (key, value) in table {
            self.add(dotted(path, key.get_ref()), value, record);
        }
    }

    /// The TOML parser limits the nesting.
    fn add(&mut self, path: String, value: &Spanned<DeValue<'_>>, record: &RecordedKeys) {
        match value.get_ref() {
            DeValue::Table(table) => self.add_table(&path, table, record),
            DeValue::Array(items) if items.iter().any(|item| item.get_ref().is_table()) => {
                for (index, item) in items.iter().enumerate() {
                    self.add(format!("{path}[{index}]"), item, record);
                }
            }
            _ => _ = self.keys.insert(path, digest_of_written(value, record)),
        }
    }
}

/// Equals [`digest`] of the value with its references replaced, and copies no string.
fn digest_of_written(value: &Spanned<DeValue<'_>>, record: &RecordedKeys) -> Digest {
    let expansion = record.expansions.borrow().get(&value.span().start).copied();
    expansion.unwrap_or_else(|| match value.get_ref() {
        DeValue::String(text) => digest_of_text(text),
        DeValue::Array(items) => {
            digest_of_list(items.iter().map(|item| digest_of_written(item, record)))
        }
        other => digest(&verbatim(other)),
    })
}

/// For values that hold no secret.
fn digest(value: &ConfigNode) -> Digest {
    match value {
        ConfigNode::Text(text) => digest_of_text(&text.replace("$${", "${")),
        ConfigNode::List(items) => digest_of_list(items.iter().map(digest)),
        other => Sha256::digest(other.inline()).into(),
    }
}

fn digest_of_list(items: impl Iterator<Item = Digest>) -> Digest {
    items.fold(Sha256::new().chain_update("["), Sha256::chain_update).finalize().into()
}

/// It makes no copy of the text, which may be a secret.
pub(super) fn digest_of_text(text: &str) -> Digest {
    Sha256::new().chain_update("\"").chain_update(text).finalize().into()
}

impl fmt::Debug for SettingDigests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}
