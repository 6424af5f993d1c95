//! The marker file `<state_dir>/<source>.shared`. It says that the source's state is kept in etcd,
//! and that the local state files are only a cache.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::control::mirror::control_file;

pub(crate) fn path(dir: &Path, source: &str) -> PathBuf {
    dir.join(format!("{source}.shared"))
}

pub(crate) fn exists(dir: &Path, source: &str) -> io::Result<bool> {
    match fs::symlink_metadata(path(dir, source)) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

pub(crate) fn create(dir: &Path, source: &str) -> io::Result<()> {
    if !exists(dir, source)? {
        control_file::replace(&path(dir, source), b"")?;
    }
    File::open(dir)?.sync_all()
}

pub(crate) fn remove(dir: &Path, source: &str) -> io::Result<()> {
    if exists(dir, source)? {
        fs::remove_file(path(dir, source))?;
    }
    File::open(dir)?.sync_all()
}

/// A source must not run from the cache, which lacks what other members have done.
pub(in crate::control) fn refuse(dir: &Path, source: &str) -> Result<(), String> {
    let path = path(dir, source);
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
