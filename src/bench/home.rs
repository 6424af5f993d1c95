//! The part that every test bed of the benchmarks and the demo shares: a temporary directory with a
//! daemon's configuration and state, from which that daemon is started.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::error::BenchError;
use super::process::Process;
use super::scratch::Scratch;

const CONFIG_FILE: &str = "tidegate.toml";

/// The files of one daemon. Dropping this removes them, so the daemon must be dropped first.
pub struct DaemonHome(Scratch);

impl DaemonHome {
    /// `what` becomes part of the directory's name.
    pub fn create(what: &str) -> Result<DaemonHome, BenchError> {
        Scratch::create(what).map(DaemonHome).map_err(BenchError::machine("a temporary directory"))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    pub fn state_dir(&self) -> PathBuf {
        self.0.state_dir()
    }

    pub fn config_file(&self) -> PathBuf {
        self.path().join(CONFIG_FILE)
    }

    /// Writes the configuration file, which can be done only once.
    pub fn configure(&self, text: &str) -> Result<(), BenchError> {
        let written = self.0.write_private(CONFIG_FILE, text);
        written.map(drop).map_err(BenchError::machine("a configuration file"))
    }

    /// `tidegate run` with the configuration file.
    pub fn command(&self) -> Result<Command, BenchError> {
        let program = std::env::current_exe().map_err(BenchError::machine("this program"))?;
        let mut command = Command::new(program);
        command.arg("run").arg("--config").arg(self.config_file());
        Ok(command)
    }

    pub fn start_daemon(&self) -> Result<Process, BenchError> {
        Process::spawn(self.command()?).map_err(BenchError::machine("cannot start the daemon"))
    }
}
