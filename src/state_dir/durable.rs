//! Creates, replaces and removes whole files so that a crash leaves the old file or the new one.
//!
//! Every function blocks. The control thread accepts that, because such changes are rare and must
//! be on disk before status shows their effect. Shards use [`super::save`] instead.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::owner::keep_dir_owner;
use crate::statefile::control::ControlState;
use crate::statefile::names;
use crate::statefile::store::{MODE, SaveError};

/// Durably replaces any `file` with `image`.
pub(crate) fn replace(file: &Path, image: &[u8]) -> io::Result<()> {
    let temp = names::temporary(file);
    write_temporary(&temp, image)?.sync_all()?;
    fs::rename(temp, file)?;
    sync_directory_of(file)
}

/// Like [`replace`], but a power loss may undo the change or leave the file damaged.
pub(crate) fn replace_unsynced(file: &Path, image: &[u8]) -> io::Result<()> {
    let temp = names::temporary(file);
    write_temporary(&temp, image)?;
    fs::rename(temp, file)
}

/// Durably creates an empty file, unless `marker` exists.
pub(crate) fn create_marker(marker: &Path) -> io::Result<()> {
    if marker.try_exists()? { sync_directory_of(marker) } else { replace(marker, b"") }
}

/// Durably removes `file`. The directory is synced even if the file is absent, because an earlier
/// removal may not be durable yet.
pub(crate) fn remove(file: &Path) -> io::Result<()> {
    unlink(file)?;
    sync_directory_of(file)
}

/// Durably replaces any `file` with `image`, or removes it if there is no image.
pub(crate) fn replace_or_remove(file: &Path, image: Option<&[u8]>) -> Result<(), SaveError> {
    let written = image.map_or_else(|| remove(file), |image| replace(file, image));
    written.map_err(|error| write_error(file, &error))
}

/// Writes the control file of `source`, or removes it if `state` is empty.
pub(crate) fn write_control(
    dir: &Path,
    source: &str,
    state: &ControlState,
) -> Result<(), SaveError> {
    let image = (!state.is_empty()).then(|| state.encode());
    replace_or_remove(&names::CONTROL.path(dir, source), image.as_deref())
}

pub(crate) fn write_error(file: &Path, error: &io::Error) -> SaveError {
    let step = "write";
    let path = file.display().to_string();
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT) => SaveError::DiskFull { step, path },
        _ => SaveError::Io { step, path, why: error.to_string() },
    }
}

/// Whether the directory has an entry at `path`. A dangling link counts as one.
pub(crate) fn has_entry(path: &Path) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Creates a file that only the directory's owner can read. It fails if the file exists.
pub(crate) fn create_new(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create_new(true).mode(MODE).open(path);
    file.inspect(|file| keep_dir_owner(file, path))
}

/// Opens or creates a file that is to be locked. A symbolic link is refused, because the holder
/// would otherwise change a file elsewhere.
pub(crate) fn open_lock_file(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    options.mode(MODE).custom_flags(libc::O_NOFOLLOW);
    options.open(path).inspect(|file| keep_dir_owner(file, path))
}

/// Makes the creation, renaming or removal of `path` durable.
pub(crate) fn sync_directory_of(path: &Path) -> io::Result<()> {
    File::open(path.with_file_name("."))?.sync_all()
}

fn write_temporary(temp: &Path, image: &[u8]) -> io::Result<File> {
    unlink(temp)?;
    let mut file = create_new(temp)?;
    file.write_all(image)?;
    Ok(file)
}

fn unlink(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_file_is_replaced_despite_what_a_crash_has_left_and_then_removed() {
        let dir = tempfile::tempdir().unwrap();
        let file = names::LOSSES.path(dir.path(), "orders");
        fs::write(names::temporary(&file), "left by a crash").unwrap();
        create_marker(&file).unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"");
        replace(&file, b"new").unwrap();
        create_marker(&file).unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"new");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        for _ in 0..2 {
            remove(&file).unwrap();
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        }
    }
}
