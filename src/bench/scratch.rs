//! Gives a benchmark or a demo a temporary directory, which is removed afterwards, and a free TCP
//! port.
#![allow(clippy::disallowed_methods)] // files and ports

use std::fs;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// A private directory with a subdirectory for state files, removed on drop.
#[derive(Debug)]
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates `tidegate-<what>-…` in the system's temporary directory.
    pub fn create(what: &str) -> io::Result<Scratch> {
        Scratch::create_in(&std::env::temp_dir(), what)
    }

    /// Like [`Scratch::create`], in `place`.
    pub fn create_in(place: &Path, what: &str) -> io::Result<Scratch> {
        let name = format!("tidegate-{what}-{}-{:08x}", std::process::id(), fastrand::u32(..));
        let dir = Scratch(place.join(name));
        for path in [dir.path(), &dir.state_dir()] {
            fs::DirBuilder::new().mode(0o700).create(path)?;
        }
        Ok(dir)
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The directory for state files.
    pub fn state_dir(&self) -> PathBuf {
        self.0.join("state")
    }

    /// Creates a file that only its owner can read, for text that holds a password.
    pub(crate) fn write_private(&self, name: &str, text: &str) -> io::Result<PathBuf> {
        let path = self.0.join(name);
        let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        file.write_all(text.as_bytes())?;
        Ok(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // A leftover in a temporary directory does no harm.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A loopback address that is free now. Another process may bind it first, and the intended user
/// then reports that.
pub fn free_port() -> io::Result<SocketAddr> {
    TcpListener::bind("127.0.0.1:0")?.local_addr()
}
