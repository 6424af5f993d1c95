//! Produces the output of `tidegate config`: the effective configuration, the JSON Schema, and a
//! starter file for each kind of source.
//!
//! Defaults are defined only in the code that reads each table (the readers), which reports each
//! default to a [`RecordedKeys`] as it applies it. `keys.toml` lists the keys that the readers
//! accept, describes each, and says whether its value may be shown. Tests check that the types,
//! enumerated values and defaults in `keys.toml` agree with the readers.

mod effective;
pub(crate) mod keys;
mod misplaced;
mod node;
mod public_digest;
mod schema;
mod settings;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeMap;

pub(crate) use effective::effective;
pub(super) use effective::verbatim;
pub(super) use misplaced::TableMap;
pub(crate) use node::{ConfigNode, NodeEntry, ValueOrigin};
pub(super) use public_digest::public_digests;
pub(crate) use schema::schema;
pub(crate) use settings::SettingDigests;

use super::sources;
pub(crate) use super::sources::{KIND_SYNONYMS, kind_called};

/// How a plan uses a key.
#[derive(Clone, Debug)]
pub(super) enum Used {
    /// With this value. Stating it in the file gives the same plan.
    Value(ConfigNode),
    /// With this default, which the file cannot state without changing the plan, and the reason.
    Implied(ConfigNode, &'static str),
    /// As a credential.
    Secret,
    /// Not at all, because another key takes its place.
    Nothing,
}

/// What the readers have reported.
#[derive(Default)]
pub(super) struct RecordedKeys {
    /// The uses of keys, by the dotted path of the table.
    uses: RefCell<BTreeMap<String, Vec<(String, Used)>>>,
    /// The digest of each string after its references were replaced, by its offset in the file.
    expansions: RefCell<BTreeMap<usize, settings::Digest>>,
}

impl RecordedKeys {
    /// Replaces any earlier use of the key.
    pub fn set(&self, table: &str, key: &str, used: Used) {
        let mut tables = self.uses.borrow_mut();
        let uses = tables.entry(table.to_owned()).or_default();
        uses.retain(|(other, _)| other != key);
        uses.push((key.to_owned(), used));
    }

    pub fn set_expansion(&self, at: usize, text: &str) {
        self.expansions.borrow_mut().insert(at, settings::digest_of_text(text));
    }

    fn of(&self, table: &str) -> Vec<(String, Used)> {
        self.uses.borrow().get(table).cloned().unwrap_or_default()
    }
}

/// Every value of a source's `kind`.
pub(crate) fn kinds() -> impl Iterator<Item = &'static str> {
    sources::templates().map(|(kind, _)| kind)
}

/// Every value of `config init --kind`.
pub(crate) fn starter_names() -> impl Iterator<Item = &'static str> {
    kinds().chain(sources::USES.map(|(name, _)| name))
}

/// A commented configuration with one source. `kind` is one of [`starter_names`].
pub(crate) fn starter(kind: &str, state_dir: &str) -> Option<String> {
    let (_, source) = sources::templates().chain(sources::USES).find(|(name, _)| *name == kind)?;
    let common = include_str!("../sources/templates/common.toml");
    Some(format!(
        "{}\n{source}",
        common.replace("\"state\"", &ConfigNode::from(state_dir).inline())
    ))
}
