//! Reads the connector files in the runtime's `config_dir`. A source may have several versions
//! there, and this chooses the one that is marked active, or else the highest.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::environment::{Environment, PREFIX};
use super::input::{ConnectorInput, TranslationFindings};
use super::tree::{KeyPlace, TreeItem};
use crate::config::ConfigError;
use crate::config::reader::{short, words};

pub(super) const MAX_CONNECTORS: usize = 1024;
const ACTIVE_VERSIONS: &str = ".active_versions.toml";

/// One version of a source.
pub(super) struct ConnectorFile {
    pub key: String,
    pub version: u64,
    /// The file without `type`, `key` and `version`.
    pub table: TreeItem,
    /// Begins its variables. A source from the HTTP provider has none.
    pub prefix: Option<String>,
    /// Why this version cannot count as the active one.
    pub problem: Option<ConfigError>,
}

/// The active version of each source, by key. As in Iggy, a file that is no connector is an error.
pub(super) fn read(
    config_dir: &TreeItem,
    environment: &Environment<'_>,
    findings: &TranslationFindings,
) -> Vec<ConnectorFile> {
    let directory = Path::new(config_dir.text().unwrap_or_default());
    let names = connector_files(directory, environment).unwrap_or_else(|why| {
        let seen = format!("{:?} {why}", environment.absolute(directory));
        let advice = "correct the path; a relative one starts at the working directory";
        findings.fail(&config_dir.place, words(seen, "a directory of connector files", advice));
        Vec::new()
    });
    let mut sources: BTreeMap<String, Vec<ConnectorFile>> = BTreeMap::new();
    let mut sinks = BTreeSet::new();
    for name in names {
        let Some(table) = parse(&directory.join(name), environment, findings) else { continue };
        let mut input = ConnectorInput::new(environment, findings, table, None);
        let kind = input.require("type", ConnectorInput::text);
        let key = input.require("key", ConnectorInput::filled);
        let Some((kind, key)) = kind.zip(key.as_ref().and_then(TreeItem::text)) else { continue };
        match kind.text() {
            Some("source") => {
                input.prefix = Some(format!("{PREFIX}SOURCE_{}_", key.to_uppercase()));
                let Some(file) = source(input, key) else { continue };
                sources.entry(file.key.clone()).or_default().push(file);
            }
            Some("sink") => {
                environment.take_prefix(&format!("{PREFIX}SINK_{}_", key.to_uppercase()));
                sinks.insert(key.to_owned());
            }
            _ => {
                let said = words("an unknown type", "\"source\" or \"sink\"", "write one of them");
                findings.fail(&kind.place, said);
            }
        }
    }
    warn_of_sinks(sinks.iter().map(String::as_str), &config_dir.place, findings);
    let active = parse(&directory.join(ACTIVE_VERSIONS), environment, findings);
    let active = active.as_ref().and_then(|file| file.get("sources"));
    let chosen =
        sources.into_iter().map(|(key, all)| choose(all, active.and_then(|it| it.get(&key))));
    chosen.flatten().collect()
}

pub(super) fn warn_of_sinks<'k>(
    keys: impl Iterator<Item = &'k str>,
    at: &KeyPlace,
    all: &TranslationFindings,
) {
    let sinks: Vec<String> = keys.map(|key| format!("{:?}", short(key))).collect();
    if !sinks.is_empty() {
        let seen = format!("sinks do not run here: {}", sinks.join(", "));
        let advice = "keep Iggy's runtime for the sinks, with its sources disabled";
        all.warn(at, words(seen, "sources", advice));
    }
}

fn connector_files(directory: &Path, environment: &Environment<'_>) -> Result<Vec<String>, String> {
    let mut names = environment.disk.list(&environment.absolute(directory))?;
    names.retain(|name| {
        name.ends_with(".toml") && !name.starts_with('.') && name.to_lowercase() != "cargo.toml"
    });
    if names.len() > MAX_CONNECTORS {
        return Err(format!("has more than {MAX_CONNECTORS} connector files"));
    }
    names.sort();
    Ok(names)
}

/// `None` if the file is absent, or has errors.
pub(super) fn parse(
    path: &Path,
    environment: &Environment,
    findings: &TranslationFindings,
) -> Option<TreeItem> {
    let name = path.display().to_string();
    let text = environment.disk.read(&environment.absolute(path)).unwrap_or_else(|why| {
        let said = words(format!("the file {why}"), "a readable TOML file", "correct the file");
        findings.fail(&KeyPlace::of_file(&name), said);
        None
    });
    let parsed = TreeItem::parse(text?.expose(), &name);
    parsed.map_err(|it| findings.errors.borrow_mut().extend_from_slice(it.findings())).ok()
}

pub(super) fn source(mut input: ConnectorInput<'_>, written_key: &str) -> Option<ConnectorFile> {
    let key = input.text_or("key", written_key).text()?.to_owned();
    let item = input.require("version", ConnectorInput::take)?;
    let Some(version) = item.literal() else {
        let said = words("not a version", "a whole number of 0 or more", "write it without quotes");
        input.findings.fail(&item.place, said);
        return None;
    };
    Some(ConnectorFile { key, version, table: input.rest, prefix: input.prefix, problem: None })
}

/// The version that is named `active`, or else the highest.
fn choose(mut all: Vec<ConnectorFile>, active: Option<&TreeItem>) -> Option<ConnectorFile> {
    let wanted = active.and_then(TreeItem::literal::<u64>);
    all.sort_by_key(|file| (Some(file.version) == wanted, file.version));
    let mut chosen = all.pop()?;
    if let Some(active) = active.filter(|_| wanted != Some(chosen.version)) {
        let expected = format!("the version of a file with this key, such as {}", chosen.version);
        let said = words("no file has this version", expected, "correct or remove the line");
        chosen.problem = Some(active.place.finding(said));
    } else if let Some(other) = all.last().filter(|other| other.version == chosen.version) {
        let seen = format!("{} has the same key and version", other.table.place.file);
        let advice = "remove one file, or raise its version; Iggy would take either";
        let said = words(seen, "one file for each version", advice);
        chosen.problem = Some(chosen.table.place.child("version").finding(said));
    }
    Some(chosen)
}
