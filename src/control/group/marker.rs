//! The marker file `<state_dir>/<source>.shared`. It says that the source's state is kept in etcd,
//! and that the local state files are only a cache.

use std::io;
use std::path::Path;

use crate::state_dir;
use crate::statefile::names::SHARED;

pub(crate) fn exists(dir: &Path, source: &str) -> io::Result<bool> {
    state_dir::has_entry(&SHARED.path(dir, source))
}

/// A source must not run from the cache, which lacks what other members have done.
pub(in crate::control) fn refuse(dir: &Path, source: &str) -> Result<(), String> {
    let path = SHARED.path(dir, source);
    match exists(dir, source) {
        Ok(false) => Ok(()),
        Ok(true) => Err(format!(
            "the state of {source:?} is in etcd ({} exists), and this daemon does not share it: \
             put [coordination] back, and to leave the group run `tidegate state export` first",
            path.display()
        )),
        Err(error) => Err(format!("{} cannot be looked up: {error}", path.display())),
    }
}
