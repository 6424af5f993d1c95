//! The daemon does not depend on the reader of its log.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;

use super::{BOUND, Rig};
use crate::support::stage::limit;
use crate::support::{Daemon, eventually, when};

/// Starts a daemon whose standard error is `log`, and has it deliver a webhook.
fn start_logging_to(rig: &Rig, log: &Path) -> Daemon {
    let mut command = Command::new("sh");
    command.args(["-c", "exec \"$@\" 2>\"$0\""]).arg(log).arg(env!("CARGO_BIN_EXE_tidegate"));
    let daemon = Daemon::start_command(command, &rig.home, &[]);
    eventually(limit(), "readiness", || when(daemon.get("/readyz").ok()?.0 == 200));
    rig.post("", "x").assert(200, "");
    daemon
}

#[test]
fn a_daemon_whose_log_is_not_read_delivers_and_stops() {
    let rig = Rig::new(BOUND);
    let path = rig.home.path().join("log");
    assert!(Command::new("mkfifo").arg(&path).status().expect("mkfifo").success());
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
    let mut pipe = options.open(&path).expect("a pipe");
    while pipe.write_all(&[b'.'; 4096]).is_ok() {}
    start_logging_to(&rig, &path).stop();
}

#[test]
fn log_lines_that_cannot_be_written_are_counted() {
    let rig = Rig::new(BOUND);
    let daemon = start_logging_to(&rig, Path::new("/dev/full"));
    eventually(limit(), "dropped lines", || {
        let (_, metrics) = daemon.get("/metrics").ok()?;
        let name = "tidegate_log_lines_dropped_total ";
        let count = metrics.lines().find_map(|line| line.strip_prefix(name))?;
        when(count.parse::<f64>().expect("a number") > 0.0)
    });
    daemon.stop();
}
