//! Translates a connector for which Tidegate has no built-in source. It becomes a `kind = "plugin"`
//! source, which loads the connector's own library and passes it `plugin_config` unchanged.

use std::path::{Path, PathBuf};

use super::{ConnectorInput, Payload, TranslatedSource};
use crate::config::iggy_connectors::environment::Environment;

/// Where Iggy looks for the file name of a relative path.
const DIRECTORIES: &[&str] =
    &[".", "/usr/lib", "/usr/lib64", "/lib", "/lib64", "/usr/local/lib", "/usr/local/lib64"];

pub(super) fn translate(config: ConnectorInput<'_>, source: &mut TranslatedSource) -> Payload {
    let library = library(source.path.text().unwrap_or_default(), config.environment);
    source.table.set("kind", "plugin");
    source.table.set("abi", "iggy");
    source.table.put("path", source.path.place.item(&*library.to_string_lossy()));
    let mut table = config.place().table();
    config.rest.entries().iter().for_each(|(key, item)| table.put(key, item.clone().typed()));
    // A plug-in can tell an absent table from an empty one.
    if table.place.at.is_some() || !table.entries().is_empty() {
        source.table.put("plugin_config", table);
    }
    Payload::Json
}

/// The first file that Iggy would find, or else the one that `path` names.
fn library(path: &str, environment: &Environment<'_>) -> PathBuf {
    let has_extension = [".so", ".dylib", ".dll"].iter().any(|it| path.ends_with(it));
    let path = PathBuf::from(if has_extension { path.to_owned() } else { format!("{path}.so") });
    let name = path.file_name().filter(|_| path.is_relative());
    let elsewhere = DIRECTORIES.iter().filter_map(|it| Some(Path::new(it).join(name?)));
    let mut files = [path.clone()].into_iter().chain(elsewhere).map(|it| environment.absolute(it));
    files.find(|it| environment.disk.is_file(it)).unwrap_or_else(|| environment.absolute(&path))
}
