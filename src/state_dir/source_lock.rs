//! Implements the lock that lets a command edit the state of one source while the daemon keeps
//! running the others.
//!
//! ```text
//! command:  lock <source>.lock ─▶ POST lock ──────────▶ edit ─▶ unlock ─▶ POST unlock
//! daemon:                         stop the source       wait              read its state, start it
//! ```
//!
//! The daemon checks the lock before it reads the state of a source, and does not start a locked
//! source. If the command is killed, the kernel releases its lock, and the daemon starts the source
//! at its next retry. A group of daemons keeps the equivalent lock in etcd.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::open_lock_file;
use crate::statefile::names::SOURCE_LOCK;

/// A look at the lock holds it for a moment, so a command tries several times.
const ATTEMPTS: u32 = 10;
const RETRY: Duration = Duration::from_millis(20);

/// Held until it is dropped.
pub(crate) struct SourceLock {
    path: PathBuf,
    _file: File,
}

/// Whether a command holds the lock. One that cannot be looked at counts as held.
pub(crate) fn is_held(dir: &Path, source: &str) -> bool {
    let path = SOURCE_LOCK.path(dir, source);
    match OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(&path) {
        Ok(file) => file.try_lock_shared().is_err(),
        Err(_) => path.exists(),
    }
}

impl SourceLock {
    /// `None` if another command holds it.
    pub fn take(dir: &Path, source: &str) -> io::Result<Option<SourceLock>> {
        SourceLock::take_file(SOURCE_LOCK.path(dir, source))
    }

    /// Like [`SourceLock::take`], but for the lock file at `path`.
    pub fn take_file(path: PathBuf) -> io::Result<Option<SourceLock>> {
        for _ in 0..ATTEMPTS {
            let file = open_lock_file(&path)?;
            let inode = file.metadata()?.ino();
            match file.try_lock() {
                // The last holder may have removed the file after it was opened here.
                Ok(()) if fs::metadata(&path).is_ok_and(|it| it.ino() == inode) => {
                    return Ok(Some(SourceLock { path, _file: file }));
                }
                Ok(()) | Err(TryLockError::WouldBlock) => std::thread::sleep(RETRY),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Ok(None)
    }
}

impl Drop for SourceLock {
    fn drop(&mut self) {
        // A file that stays is not locked, which is all that counts.
        _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_command_at_a_time_holds_a_source_and_a_file_alone_holds_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::write(SOURCE_LOCK.path(dir, "orders"), "").unwrap();
        assert!(!is_held(dir, "orders"));
        let lock = SourceLock::take(dir, "orders").unwrap().unwrap();
        assert!(is_held(dir, "orders") && !is_held(dir, "audit"));
        assert!(SourceLock::take(dir, "orders").unwrap().is_none());
        drop(lock);
        assert!(!is_held(dir, "orders") && !SOURCE_LOCK.path(dir, "orders").exists());
    }
}
