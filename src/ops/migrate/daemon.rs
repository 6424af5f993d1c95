//! Runs the daemon of a migration as a child process, which never outlives the command for long.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::directory::MigrationDir;
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::running_source::{ConnectToDaemon, RunningSource};
use crate::os::child;
use crate::statefile::store::MODE;

/// The pause between two attempts to reach a daemon that is starting.
const START_INTERVAL: Duration = Duration::from_millis(10);

/// A daemon that stops in order when this is dropped, and also when the command is killed.
pub(super) struct ChildDaemon {
    child: Child,
    log_file: PathBuf,
}

impl ChildDaemon {
    /// Returns when the daemon answers.
    pub fn start(
        dir: &MigrationDir,
        connect: ConnectToDaemon<'_>,
    ) -> Result<(ChildDaemon, Box<dyn RunningSource>), CommandFailure> {
        let child = spawn(dir).map_err(|error| dir.failed(error))?;
        let mut daemon = ChildDaemon { child, log_file: dir.log_file() };
        let source = connect()?;
        while source.status().is_err() {
            daemon.require_running()?;
            std::thread::sleep(START_INTERVAL);
        }
        Ok((daemon, source))
    }

    pub fn require_running(&mut self) -> Result<(), CommandFailure> {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            _ => Err(self.failure()),
        }
    }

    /// Returns when the daemon has saved its positions.
    pub fn stop(mut self) -> Result<(), CommandFailure> {
        if self.terminate() { Ok(()) } else { Err(self.failure()) }
    }

    /// Returns whether the daemon has ended without an error.
    fn terminate(&mut self) -> bool {
        if let Ok(None) = self.child.try_wait() {
            // This fails only if the process has just ended.
            let _ = child::send_signal(self.child.id(), libc::SIGTERM);
        }
        self.child.wait().is_ok_and(|status| status.success())
    }

    fn failure(&self) -> CommandFailure {
        let log = self.log_file.display();
        let why = format!("the copy has ended with an error; the end of {log} says why");
        (Exit::Findings, why)
    }
}

impl Drop for ChildDaemon {
    fn drop(&mut self) {
        self.terminate();
    }
}

fn spawn(dir: &MigrationDir) -> io::Result<Child> {
    let log = OpenOptions::new().append(true).create(true).mode(MODE).open(dir.log_file())?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("run").arg("--config").arg(dir.config_file());
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    // In the terminal's process group, Ctrl-C would be a second signal, which skips the drain.
    command.process_group(0);
    child::signal_when_parent_ends(&mut command, libc::SIGTERM);
    command.spawn()
}
