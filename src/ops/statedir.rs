//! Access to the state directory: locked by one process at a time, or read without the lock.
//!
//! ```text
//! <state_dir>/lock                     flock, 0600, the holder's process id
//! <state_dir>/<source>.<shard>.state   see `statefile`
//! ```
//! Opening creates nothing but the lock file: a missing directory is more often a wrong path or a
//! missing mount than a first start. The files themselves are read by [`state_dir`].
#![allow(clippy::disallowed_methods)] // start-up and operator commands, before any shard exists

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

pub use crate::state_dir::holder;
use crate::state_dir::{self, DirLock, LockError};
use crate::statefile::inspect::StateError;
use crate::statefile::{StateFiles, names};

/// A state directory held by this process until dropped.
#[derive(Debug)]
pub struct StateDir {
    path: PathBuf,
    _lock: DirLock,
}

/// Why a state directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateDirError {
    /// The directory does not exist.
    #[error(
        "state_dir {0:?} does not exist; if this is a first start, create it for the user that \
         runs tidegate: mkdir -p -m 0700 {0:?}"
    )]
    Missing(PathBuf),
    /// The path is not a directory.
    #[error("state_dir {0:?} is not a directory; name a directory")]
    NotADirectory(PathBuf),
    /// Another process holds it, or it cannot be locked.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// It cannot be listed.
    #[error(transparent)]
    Unreadable(#[from] StateError),
    /// A system call failed.
    #[error(
        "{step} state_dir {path:?} failed: {why}; the user that runs tidegate needs to read, \
         write and enter it"
    )]
    Io {
        /// The operation that failed.
        step: &'static str,
        /// The path of the operation.
        path: PathBuf,
        /// The operating system's error.
        why: io::Error,
    },
}

impl StateDir {
    /// Locks the directory. If it is locked already, the error names the holder.
    pub fn open(path: &Path) -> Result<StateDir, StateDirError> {
        check_directory(path)?;
        Ok(StateDir { path: path.to_owned(), _lock: state_dir::lock(path)? })
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads every state file. The contents are durable when this returns.
    pub(crate) fn read(&self) -> Result<StateFiles, StateDirError> {
        let found = read(&self.path)?;
        settle(&self.path, &found)?;
        Ok(found)
    }
}

/// Makes these files durable.
pub(crate) fn settle(dir: &Path, found: &StateFiles) -> Result<(), StateDirError> {
    let failed = |why| StateDirError::Io { step: "syncing", path: dir.to_owned(), why };
    state_dir::settle(dir, found).map_err(failed)
}

/// Reads every state file, in name order, without the lock. Saves are atomic, so each file is
/// complete even while a daemon runs.
pub(crate) fn read(dir: &Path) -> Result<StateFiles, StateDirError> {
    check_directory(dir)?;
    Ok(state_dir::read_state_files(dir)?)
}

/// Creates the directory and its parents, so that they outlast a crash. Only a translated
/// configuration does so, because Iggy's runtime creates its state directory too.
pub(crate) fn create(dir: &Path) -> Result<(), StateDirError> {
    let failed = |why| StateDirError::Io { step: "creating", path: dir.to_owned(), why };
    let missing: Vec<&Path> = dir.ancestors().take_while(|it| !it.exists()).collect();
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
    missing.into_iter().try_for_each(state_dir::sync_directory_of).map_err(failed)
}

/// Checks that this user can create files in the directory, by creating and removing one.
pub fn probe_writable(dir: &Path) -> Result<(), StateDirError> {
    let path = dir.join(names::write_probe(std::process::id()));
    let failed = |why| StateDirError::Io { step: "creating a file in", path: dir.to_owned(), why };
    state_dir::create_new(&path).map_err(failed)?;
    std::fs::remove_file(&path).map_err(failed)
}

pub(crate) fn check_directory(path: &Path) -> Result<(), StateDirError> {
    match std::fs::metadata(path) {
        Ok(meta) if meta.is_dir() => Ok(()),
        Ok(_) => Err(StateDirError::NotADirectory(path.to_owned())),
        Err(why) if why.kind() == io::ErrorKind::NotFound => {
            Err(StateDirError::Missing(path.to_owned()))
        }
        Err(why) => Err(StateDirError::Io { step: "inspecting", path: path.to_owned(), why }),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const LOCK: &str = "lock";

    #[test]
    fn a_missing_directory_is_not_created() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("state");
        let error = StateDir::open(&missing).unwrap_err();
        assert!(matches!(&error, StateDirError::Missing(path) if *path == missing));
        assert!(error.to_string().contains("mkdir -p -m 0700"), "{error}");
        assert!(!missing.exists());
    }

    #[test]
    fn a_held_directory_names_its_holder_and_is_free_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let held = StateDir::open(dir.path()).unwrap();
        let mode = std::fs::metadata(dir.path().join(LOCK)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let error = StateDir::open(dir.path()).unwrap_err();
        let this = std::process::id();
        assert!(matches!(error, StateDirError::Lock(LockError::Held { .. })), "{error}");
        assert!(error.to_string().contains(&format!("process {this}")), "{error}");
        assert_eq!(holder(dir.path()), Some(this));
        drop(held);
        assert_eq!(holder(dir.path()), None);
        StateDir::open(dir.path()).unwrap();
    }

    #[test]
    fn a_shorter_process_id_leaves_no_digits_of_a_longer_one() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(LOCK), "99999999999999\nrest").unwrap();
        let _held = StateDir::open(dir.path()).unwrap();
        let text = std::fs::read_to_string(dir.path().join(LOCK)).unwrap();
        assert_eq!(text, format!("{}\n", std::process::id()));
    }

    #[test]
    fn the_lock_file_is_not_followed_elsewhere() {
        let dir = tempfile::tempdir().unwrap();
        let victim = dir.path().join("victim");
        std::fs::write(&victim, "keep").unwrap();
        std::os::unix::fs::symlink(&victim, dir.path().join(LOCK)).unwrap();
        let error = StateDir::open(dir.path()).unwrap_err();
        assert!(matches!(error, StateDirError::Lock(LockError::Unusable { .. })), "{error}");
        assert_eq!(std::fs::read_to_string(victim).unwrap(), "keep");
    }

    #[test]
    fn only_state_files_are_read_and_unreadable_ones_are_kept_in_the_picture() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["lock", "orders.0.state.tmp", "orders.0.state.aside-1", "notes.txt"] {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }
        std::fs::create_dir(dir.path().join("orders.1.state")).unwrap();
        std::fs::write(dir.path().join("audit.0.state"), "").unwrap();
        let files = read(dir.path()).unwrap();
        let names: Vec<_> = files.iter().map(|file| (&*file.source, file.shard)).collect();
        assert_eq!(names, [("audit", 0), ("orders", 1)]);
        assert!(matches!(files[0].state, Err(StateError::Format(_))));
        let error = files[1].state.as_ref().unwrap_err();
        assert!(error.to_string().contains("not a regular file"), "{error}");
    }

    #[test]
    fn a_file_is_no_directory() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(matches!(StateDir::open(file.path()), Err(StateDirError::NotADirectory(_))));
    }
}
