//! The marker files that make a pause or a cutover survive restarts.
//!
//! ```text
//! <state_dir>/<source>.paused    0600, empty; its modification time is the start of the pause
//! <state_dir>/<source>.cutover   holds the direction of a failback, or nothing; the pause cannot
//!                                be ended while it exists
//! ```
//! Any directory entry of such a name counts, even a dangling link. A marker is either durable or
//! absent: a step that fails undoes the steps before it.
//!
//! The control thread syncs the markers itself. A slow disk therefore delays provisioning, status
//! and the handling of SIGTERM, while the shards continue. That is accepted: an operator waits for
//! the answer, it takes two small syncs, and a separate thread would let a resume overtake the
//! pause before it.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::{FileFaults, create_new, has_entry, replace, sync_directory_of};
use crate::batch::Direction;
use crate::statefile::names::{CUTOVER, DIRECTION, PAUSED};

/// Markers of one state directory.
#[derive(Clone, Copy)]
pub struct Pauses<'a> {
    dir: &'a Path,
    faults: &'a FileFaults,
}

impl<'a> Pauses<'a> {
    /// The markers in the state directory `dir`.
    pub fn new(dir: &'a Path, faults: &'a FileFaults) -> Pauses<'a> {
        Pauses { dir, faults }
    }

    /// Whether the source is paused. The caller must not take an error for "no".
    pub fn is_paused(self, source: &str) -> io::Result<bool> {
        self.exists(&PAUSED.path(self.dir, source))
    }

    pub fn is_cut_over(self, source: &str) -> io::Result<bool> {
        self.exists(&CUTOVER.path(self.dir, source))
    }

    /// Only a failback, a migration or an operator removes this marker.
    pub fn set_cut_over(self, source: &str, failback: Option<&Direction>) -> io::Result<()> {
        let marker = CUTOVER.path(self.dir, source);
        self.mark(&marker)?;
        failback.map_or(Ok(()), |direction| replace(&marker, &direction.encode()))
    }

    /// Lets a source that was cut over copy again, in the same direction.
    pub fn undo_cutover(self, source: &str) -> io::Result<()> {
        self.unmark(&CUTOVER.path(self.dir, source))
    }

    /// Ends the pause and the cutover. One rename removes the marker and saves its direction, so
    /// the source never runs in the old one.
    pub fn fail_back(self, source: &str) -> io::Result<()> {
        let marker = CUTOVER.path(self.dir, source);
        self.set_paused(source, false)?;
        self.fault("mark_rename", &marker)?;
        fs::rename(&marker, DIRECTION.path(self.dir, source))?;
        self.sync_dir(&marker)
    }

    /// Saves the direction of a source, which `is_cut_over` or not.
    pub fn set_direction(self, source: &str, to: &Direction, is_cut_over: bool) -> io::Result<()> {
        if !is_cut_over {
            self.unmark(&CUTOVER.path(self.dir, source))?;
        }
        replace(&DIRECTION.path(self.dir, source), &to.encode())
    }

    fn exists(self, marker: &Path) -> io::Result<bool> {
        self.fault("mark_look", marker)?;
        has_entry(marker)
    }

    /// Creates or removes the marker durably. A failure is rolled back, and the error reports if
    /// the rollback failed too.
    pub fn set_paused(self, source: &str, paused: bool) -> io::Result<()> {
        let marker = PAUSED.path(self.dir, source);
        match paused {
            true => self.mark(&marker),
            false => self.unmark(&marker),
        }
    }

    fn mark(self, marker: &Path) -> io::Result<()> {
        let is_new = match self.make(marker) {
            Ok(()) => true,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => false,
            Err(error) => return Err(error),
        };
        self.sync(marker, "mark_sync").and_then(|()| self.sync_dir(marker)).map_err(|error| {
            if !is_new {
                return error;
            }
            match fs::remove_file(marker) {
                Ok(()) => error,
                Err(left) => undone(&error, "is still there and pauses the next start", &left),
            }
        })
    }

    fn unmark(self, marker: &Path) -> io::Result<()> {
        let removed = self.fault("mark_remove", marker).and_then(|()| fs::remove_file(marker));
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // The marker is absent, but an earlier removal may not be durable yet.
            Err(_) => return self.sync_dir(marker),
            Ok(()) => {}
        }
        self.sync_dir(marker).map_err(|error| match self.make(marker) {
            Ok(()) => error,
            Err(gone) => undone(&error, "is gone: the next start does not pause", &gone),
        })
    }

    fn make(self, marker: &Path) -> io::Result<()> {
        self.fault("mark", marker)?;
        create_new(marker).map(drop)
    }

    fn sync(self, path: &Path, step: &str) -> io::Result<()> {
        self.fault(step, path)?;
        match OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path) {
            Ok(file) => file.sync_all(),
            // A dangling link made by someone else; only the directory entry counts.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn sync_dir(self, marker: &Path) -> io::Result<()> {
        self.fault("mark_sync_dir", marker)?;
        sync_directory_of(marker)
    }

    fn fault(self, step: &str, marker: &Path) -> io::Result<()> {
        self.faults
            .errno(step, marker)
            .map_or(Ok(()), |errno| Err(io::Error::from_raw_os_error(errno)))
    }
}

fn undone(error: &io::Error, what: &str, why: &io::Error) -> io::Error {
    io::Error::new(
        error.kind(),
        format!("{error}; the rollback failed, and the marker {what}: {why}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(rules: &str, test: impl Fn(Pauses<'_>)) {
        let dir = tempfile::tempdir().unwrap();
        test(Pauses::new(dir.path(), &FileFaults::parse(rules).unwrap()));
    }

    #[test]
    fn a_pause_is_there_until_it_is_taken_back() {
        with("", |pauses| {
            let is = |source: &str| pauses.is_paused(source).unwrap();
            assert!(!is("orders"));
            pauses.set_paused("orders", true).unwrap();
            pauses.set_paused("orders", true).unwrap();
            assert!(is("orders") && !is("audit"));
            for _ in 0..2 {
                pauses.set_paused("orders", false).unwrap();
                assert!(!is("orders"));
            }
        });
    }

    #[test]
    fn an_order_that_fails_at_any_step_leaves_what_was_there() {
        for step in ["mark", "mark_sync", "mark_sync_dir"] {
            with(&format!("{step}:enospc:times=1"), |pauses| {
                assert!(pauses.set_paused("orders", true).is_err(), "{step}");
                assert!(!pauses.is_paused("orders").unwrap(), "{step}: not refused and paused");
                pauses.set_paused("orders", true).unwrap();
                assert!(pauses.is_paused("orders").unwrap(), "{step}");
            });
        }
        for step in ["mark_remove", "mark_sync_dir"] {
            with(
                &format!("{step}:eio:times=1:skip={}", u8::from(step == "mark_sync_dir")),
                |pauses| {
                    pauses.set_paused("orders", true).unwrap();
                    assert!(pauses.set_paused("orders", false).is_err(), "{step}");
                    assert!(pauses.is_paused("orders").unwrap(), "{step}: not refused and running");
                },
            );
        }
    }

    #[test]
    fn a_failed_second_pause_does_not_end_the_first() {
        with("mark_sync_dir:eio:skip=1:times=1", |pauses| {
            pauses.set_paused("orders", true).unwrap();
            assert!(pauses.set_paused("orders", true).is_err());
            assert!(pauses.is_paused("orders").unwrap());
        });
    }

    #[test]
    fn what_cannot_be_seen_is_an_error_and_never_no() {
        with("mark_look:eacces", |pauses| assert!(pauses.is_paused("orders").is_err()));
        with("", |pauses| {
            std::os::unix::fs::symlink("nowhere", PAUSED.path(pauses.dir, "orders")).unwrap();
            assert!(pauses.is_paused("orders").unwrap(), "a link to nowhere");
            pauses.set_paused("orders", true).unwrap();
            pauses.set_paused("orders", false).unwrap();
            assert!(!pauses.is_paused("orders").unwrap());
        });
    }

    #[test]
    fn a_directory_that_is_gone_is_an_error_and_no_pause() {
        let dir = tempfile::tempdir().unwrap().keep();
        fs::remove_dir(&dir).unwrap();
        let faults = FileFaults::default();
        let pauses = Pauses::new(&dir, &faults);
        assert!(pauses.set_paused("orders", true).is_err());
        assert!(!pauses.is_paused("orders").unwrap());
    }
}
