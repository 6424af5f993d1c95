//! The saved positions of sources, as commands read and change them.
//!
//! A source keeps its state either in `state_dir` ([`local_source`]) or, if a group of daemons
//! shares it, in etcd ([`shared_source`], [`records`]). [`saved`] reads both places without a lock,
//! and [`store`] changes either under the lock. [`reset`] and [`export`] are the commands of those
//! names, and [`recopy`] is the reset with `--append` or `--refill`.
#![allow(clippy::disallowed_methods, reason = "an operator's commands, no shard runs")]

pub(crate) mod control;
pub(crate) mod export;
pub(crate) mod forget;
mod forgotten;
pub(crate) mod local_source;
mod lost_copies;
pub(crate) mod recopy;
pub(crate) mod records;
pub(crate) mod reset;
pub(crate) mod saved;
pub(crate) mod shared_source;
pub(crate) mod store;

use std::io;
use std::path::Path;

use self::saved::SavedState;
use super::exit::{CommandError, Exit};
use crate::config::Config;
use crate::os::clock::wall;
use crate::state_dir;
use crate::statefile::inspect::FoundFile;

/// A key of etcd or a file, and the file that now has its content.
pub(crate) type SetAside = Vec<(String, String)>;

pub(crate) fn load(path: &Path) -> Result<Config, CommandError> {
    Config::load_without_credentials(path).map_err(CommandError::Config)
}

/// Checks that the source exists in the configuration or has state.
pub(crate) fn check_source(
    plan: &Config,
    saved: &SavedState,
    source: &str,
) -> Result<(), CommandError> {
    let mut known: Vec<&str> = plan.sources().map(|(key, _)| &**key).collect();
    known.extend(saved.files.iter().map(|file| &*file.source).chain(saved.files.controlled()));
    known.extend(saved.elsewhere.keys().map(|key| &**key));
    known.sort_unstable();
    known.dedup();
    if known.contains(&source) {
        return Ok(());
    }
    let message = format!("there is no source {source:?}; expected one of {}", known.join(", "));
    Err(CommandError::Other(Exit::Usage, message))
}

/// Renames the files so that the daemon ignores them.
pub(crate) fn set_aside(files: &[FoundFile]) -> Result<SetAside, (String, io::Error)> {
    // Microseconds keep the names of two resets within one second distinct.
    let stamp = wall().0;
    let aside = |file: &FoundFile| {
        let to = state_dir::set_aside(Path::new(&file.file), stamp);
        to.map(|to| (file.file.clone(), to.display().to_string()))
            .map_err(|error| (file.file.clone(), error))
    };
    files.iter().map(aside).collect()
}
