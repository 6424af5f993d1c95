//! Gives a benchmark or a demo a temporary directory, which is removed afterwards, and a free TCP
//! port.
#![allow(clippy::disallowed_methods)] // files and ports

use std::fs;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// A private directory with a subdirectory for state files, removed on drop.
#[derive(Debug)]
pub struct Scratch(TempDir);

impl Scratch {
    /// Creates `tidegate-<what>-…` in the system's temporary directory.
    pub fn create(what: &str) -> io::Result<Scratch> {
        Scratch::create_in(&std::env::temp_dir(), what)
    }

    /// Like [`Scratch::create`], in `place`.
    pub fn create_in(place: &Path, what: &str) -> io::Result<Scratch> {
        let dir = tempfile::Builder::new()
            .prefix(&format!("tidegate-{what}-"))
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir_in(place)
            .map(Scratch)?;
        fs::DirBuilder::new().mode(0o700).create(dir.state_dir())?;
        Ok(dir)
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// The directory for state files.
    pub fn state_dir(&self) -> PathBuf {
        self.path().join("state")
    }

    /// Creates a file that only its owner can read, for text that holds a password.
    pub(crate) fn write_private(&self, name: &str, text: &str) -> io::Result<PathBuf> {
        let path = self.path().join(name);
        let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        file.write_all(text.as_bytes())?;
        Ok(path)
    }
}

/// A loopback address that is free now. Another process may bind it first, and the intended user
/// then reports that.
pub fn free_port() -> io::Result<SocketAddr> {
    TcpListener::bind("127.0.0.1:0")?.local_addr()
}
