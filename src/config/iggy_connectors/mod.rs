//! Translates the configuration of Iggy's connectors runtime into a Tidegate configuration, so that
//! Tidegate can replace that runtime without any change to its files or environment variables.
//!
//! `runtime` reads the runtime's main file. `directory` or `provider` finds the connectors, and
//! `connector` and `plugins` turn each one into a source. The result is a `tree`, which `validate`
//! prints as TOML and loads like any other configuration file. Everything that this mode can do is
//! therefore also available through Tidegate's own keys. Only `load` does I/O.

mod connector;
mod directory;
mod environment;
mod input;
mod load;
mod plugins;
mod provider;
mod risks;
mod runtime;
#[cfg(test)]
mod tests;
mod transforms;
mod tree;
mod validate;

pub(crate) use load::{
    load, marked, read_admin_access, read_effective, risk_flags, risks_in, unmarked,
};
pub(crate) use validate::Validated;

use self::environment::Environment;
use self::input::TranslationFindings;
use self::runtime::Connectors;
use self::tree::{KeyPlace, TreeItem};
use super::reader::words;
use super::{ConfigError, ConfigErrors, IggyConnector, Risk};
use crate::batch::SourceKey;

/// The name of the runtime's own cluster, to which every source sends.
const DESTINATION: &str = "iggy";
/// Leaves room for the prefix of [`upstream_cluster`] in a name of 64 bytes.
const MAX_NAME_BYTES: usize = 59;

/// A connector that does not run, because its configuration has errors.
#[derive(Clone, Debug)]
pub(crate) struct RefusedSource {
    pub key: SourceKey,
    /// At least one.
    pub errors: Vec<ConfigError>,
    /// What the runtime's routes show of it, once it is left out of the translation.
    pub identity: Option<IggyConnector>,
}

struct Translation {
    /// The top-level table of a file of ours.
    root: TreeItem,
    refused: Vec<RefusedSource>,
    warnings: Vec<ConfigError>,
    /// The key that says where the connectors are.
    origin: KeyPlace,
}

/// Translates the runtime's file and its connectors. Errors are those that stop every source.
fn translate(
    file: TreeItem,
    risks: &[Risk],
    environment: &Environment<'_>,
    findings: TranslationFindings,
) -> Result<Translation, ConfigErrors> {
    let runtime = runtime::read(file, environment, &findings);
    let (files, origin) = match &runtime.connectors {
        Some(Connectors::Directory(path)) => {
            (directory::read(path, environment, &findings), path.place.clone())
        }
        Some(Connectors::Provider(provider)) if findings.errors.borrow().is_empty() => {
            let guard = provider.guard(risks)?;
            let files = provider.sources(environment, &guard, &findings);
            (files.map_err(ConfigErrors::remote)?, provider.base_url.place.clone())
        }
        _ => Default::default(),
    };
    let errors = findings.errors.take();
    if !errors.is_empty() {
        return Err(ConfigErrors::new(errors));
    }
    let runtime::RuntimeFile { mut root, state_path, mut native_sources, .. } = runtime;
    let mut sources = root.place.table();
    let mut clusters = root.place.table();
    let mut refused: Vec<RefusedSource> = Vec::new();
    for file in files {
        let name = source_name(&file.key);
        let own = TranslationFindings::default();
        let native = native_sources.remove(&name);
        let Some(mut source) = connector::read(file, &state_path, environment, &own) else {
            continue;
        };
        if let Some(other) = sources.get(&name) {
            let seen = format!("this key and that of {} give the name {name}", other.place.file);
            own.fail(&source.table.place, words(seen, "a name of its own", "change one key"));
        }
        clusters.put(&upstream_cluster(&name), source.upstream.take());
        sources.put(&name, source.table);
        sources.put(&name, native);
        findings.warnings.borrow_mut().extend(own.warnings.take());
        let errors = own.errors.take();
        if !errors.is_empty() {
            refused.push(RefusedSource { key: name.into(), errors, identity: None });
        }
    }
    environment.warn_of_unknown(&findings);
    root.put("clusters", clusters);
    root.put("sources", sources);
    root.put("sources", native_sources);
    Ok(Translation { root, refused, warnings: findings.warnings.take(), origin })
}

/// The key itself if it is a usable name, and else a readable part and a hash of it. The name
/// depends on no other key, because it names the source's state files.
fn source_name(key: &str) -> String {
    let is_usable = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '_' | '-');
    if key.len() <= MAX_NAME_BYTES && key.chars().all(is_usable) && !key.starts_with('-') {
        return key.to_owned();
    }
    let chars = key.trim_start_matches('-').chars().map(|c| c.to_ascii_lowercase());
    let readable = chars.map(|c| if is_usable(c) { c } else { '_' }).take(MAX_NAME_BYTES - 9);
    let hash = twox_hash::XxHash32::oneshot(0, key.as_bytes());
    format!("{}-{hash:08x}", readable.collect::<String>())
}

/// The name of the cluster that a mirror reads.
fn upstream_cluster(source: &str) -> String {
    format!("from_{source}")
}
