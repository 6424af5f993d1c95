//! Writes a mirror's control file, with the same atomic steps as a state file.
//!
//! The write blocks the control thread. That is acceptable because it is rare, and it ensures that
//! a start or a stop is on disk before status shows its effect.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::state_dir::keep_dir_owner;
use crate::statefile::control::{ControlState, file_name};
use crate::statefile::store::{MODE, SaveError};

/// Writes the file of `source` in `dir`, or removes it if `state` is empty.
pub(crate) fn write(dir: &Path, source: &str, state: &ControlState) -> Result<(), SaveError> {
    let image = (!state.is_empty()).then(|| state.encode());
    write_or_remove(&dir.join(file_name(source)), image.as_deref())
}

/// Durably replaces any file with `image`, or removes it if there is none.
pub(in crate::control) fn write_or_remove(
    file: &Path,
    image: Option<&[u8]>,
) -> Result<(), SaveError> {
    let written = image.map_or_else(|| remove(file), |image| replace(file, image));
    written.and_then(|()| sync_directory(file)).map_err(|error| write_error(file, &error))
}

pub(in crate::control) fn write_error(file: &Path, error: &io::Error) -> SaveError {
    let step = "write";
    let path = file.display().to_string();
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT) => SaveError::DiskFull { step, path },
        _ => SaveError::Io { step, path, why: error.to_string() },
    }
}

/// Replaces any file, and syncs its directory.
pub(crate) fn replace_durably(file: &Path, image: &[u8]) -> io::Result<()> {
    replace(file, image)?;
    sync_directory(file)
}

fn sync_directory(file: &Path) -> io::Result<()> {
    File::open(file.parent().unwrap_or(Path::new(".")))?.sync_all()
}

/// The new file is durable once its directory is synced.
pub(in crate::control) fn replace(file: &Path, image: &[u8]) -> io::Result<()> {
    let mut temp = file.to_owned();
    temp.as_mut_os_string().push(".tmp");
    remove(&temp)?;
    let mut open = OpenOptions::new().write(true).create_new(true).mode(MODE).open(&temp)?;
    keep_dir_owner(&open, &temp);
    open.write_all(image)?;
    open.sync_data()?;
    fs::rename(temp, file)
}

fn remove(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
