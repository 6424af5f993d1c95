//! Gives the files that root creates in a state directory to the directory's owner.
//!
//! Only its owner can read such a file. A command that was run with `sudo` would otherwise leave
//! files that the service's user cannot open.

use std::fs::{self, File};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

/// The user and the group of a directory that root writes to, but does not own.
#[derive(Clone, Copy, Debug)]
pub(super) struct DirOwner {
    user: u32,
    group: u32,
}

impl DirOwner {
    /// `None` if new files need no other owner.
    pub fn of(dir: &Path) -> Option<DirOwner> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        let dir = fs::metadata(dir).ok().filter(|dir| dir.uid() != 0)?;
        Some(DirOwner { user: dir.uid(), group: dir.gid() })
    }

    /// A failure is ignored, because root in a container may lack the right to change owners, and
    /// can still use the file itself.
    pub fn take_over(self, file: BorrowedFd<'_>) {
        let _ = fchown(file, Some(self.user), Some(self.group));
    }
}

/// Gives `file` to the owner of its directory, if this process is root's. The file must have been
/// opened at `path` without following a symbolic link. A file with several hard links is left
/// alone, because it may also be one of root's own, outside the directory.
pub(super) fn keep_dir_owner(file: &File, path: &Path) {
    if let Some(owner) = path.parent().and_then(DirOwner::of)
        && file.metadata().is_ok_and(|meta| meta.is_file() && meta.nlink() == 1 && meta.uid() == 0)
    {
        owner.take_over(file.as_fd());
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::chown;

    use super::*;

    #[test]
    fn roots_files_go_to_the_owner_of_their_directory_unless_they_are_linked() {
        let dir = tempfile::tempdir().unwrap();
        // Only root may give the directory away. Any other user keeps it, and all files too.
        let _ = chown(dir.path(), Some(4711), Some(4712));
        let owner = |path: &Path| fs::metadata(path).map(|meta| (meta.uid(), meta.gid())).unwrap();
        let _lock = crate::state_dir::lock(dir.path()).unwrap();
        assert_eq!(owner(&dir.path().join("lock")), owner(dir.path()));

        let linked = dir.path().join("linked");
        let file = File::create(&linked).unwrap();
        fs::hard_link(&linked, dir.path().join("other")).unwrap();
        let creator = owner(&linked);
        keep_dir_owner(&file, &linked);
        assert_eq!(owner(&linked), creator);
    }
}
