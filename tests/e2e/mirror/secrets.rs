//! Checks that no secret leaks into the daemon's files, or from its memory when it dies.

use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::{fs, io};

use tidegate::internals::Process;

use super::{Rig, limit, ready};
use crate::support::{ADMIN_TOKEN, Daemon, Pair, eventually, require_program, skipped, when};

#[test]
fn what_the_daemon_writes_is_its_users_alone() {
    let rig = Rig::new(&Pair::start(), 2);
    rig.write_all(0..50);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    ready(&mut daemon);
    assert_eq!(daemon.order("/sources/mirror/pause").expect("an answer").0, 200);
    rig.reason(&mut daemon, 0, "paused");
    let mut kinds = Vec::new();
    for entry in fs::read_dir(rig.home.state_dir()).expect("a directory") {
        let entry = entry.expect("an entry");
        let mode = entry.metadata().expect("a file").permissions().mode() & 0o7777;
        let name = entry.file_name().into_string().expect("text");
        assert_eq!(mode, 0o600, "{name}");
        kinds.push(name.rsplit('.').next().expect("a word").to_owned());
    }
    for kind in ["lock", "state", "paused"] {
        assert!(kinds.iter().any(|found| found == kind), "no {kind} among {kinds:?}");
    }
    daemon.stop();
}

/// How often these bytes occur in the process's writable memory.
fn occurrences(pid: u32, bytes: &[u8]) -> io::Result<usize> {
    const PIECE: u64 = 1 << 20;
    let memory = fs::File::open(format!("/proc/{pid}/mem"))?;
    let zeros = vec![0; PIECE as usize + bytes.len() - 1];
    let mut found = 0;
    let mut piece = zeros.clone();
    for line in fs::read_to_string(format!("/proc/{pid}/maps"))?.lines() {
        let (range, rest) = line.split_once(' ').expect("a range");
        let (from, to) = range.split_once('-').expect("two addresses");
        let [from, to] = [from, to].map(|it| u64::from_str_radix(it, 16).expect("an address"));
        for at in (from..to).step_by(PIECE as usize).filter(|_| rest.starts_with("rw")) {
            // A match may span two pieces. Regions without pages hold nothing.
            let most = piece.len().min((to - at) as usize);
            let length = memory.read_at(&mut piece[..most], at).unwrap_or(0);
            if piece[..length] != zeros[..length] {
                found += piece[..length].windows(bytes.len()).filter(|it| *it == bytes).count();
            }
        }
    }
    Ok(found)
}

#[test]
fn a_token_is_in_no_memory_and_a_password_only_where_a_login_needs_it() {
    let rig = Rig::new(&Pair::start(), 1).with(|config| config.daemon("core_dumps", true));
    let [token, password] = ["token", "password"].map(|kind| {
        let text = format!("{kind}-{:032x}", fastrand::u128(..));
        fs::write(rig.home.path().join(kind), &text).expect("a file");
        text
    });
    let from = |kind: &str| format!("\"${{file:{}}}\"", rig.home.path().join(kind).display());
    let text = rig.config.text(&rig.home);
    let text = text.replace(&format!("{ADMIN_TOKEN:?}"), &from("token"));
    let text = text.replace("password = \"iggy\"", &format!("password = {}", from("password")));
    fs::write(rig.home.config_file(), text).expect("a configuration file");
    let mut daemon = Daemon::start_written(&rig.home, &[]);
    rig.source_reason(&mut daemon, "login_refused");
    // The allocator writes over the first word of what is freed.
    let count = |text: &str| occurrences(daemon.id(), &text.as_bytes()[8..]);
    match (count(&token), count(&password)) {
        (Ok(tokens), Ok(passwords)) => {
            assert_eq!(tokens, 0, "the digest is enough");
            assert!(passwords >= 2, "{passwords} copies of the password of two clusters");
            // A login that is on its way holds one more, for a moment.
            eventually(limit(), "one copy of the password for each cluster", || {
                when(count(&password).expect("another look") == 2)
            });
        }
        (Err(error), _) | (_, Err(error)) => skipped("a look at memory", &error.to_string()),
    }
    daemon.stop();
}

/// Whether a daemon that may dump as much as it likes dumps its memory when it is aborted.
fn dumps(rig: &Rig) -> bool {
    fs::write(rig.home.config_file(), rig.config.text(&rig.home)).expect("a configuration file");
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -c unlimited; exec \"$@\"", "sh", env!("CARGO_BIN_EXE_tidegate")]);
    command.arg("run").arg("--config").arg(rig.home.config_file());
    command.current_dir(rig.home.path());
    let mut process = Process::spawn(command).expect("the binary");
    eventually(limit(), "a start", || {
        when(process.lines().iter().any(|line| line.contains("\"message\":\"started\"")))
    });
    let aborted =
        Command::new(require_program("kill")).args(["-ABRT", &process.id().to_string()]).status();
    assert!(aborted.expect("kill").success());
    let ended = process.wait(limit()).expect("an end");
    assert_eq!(ended.status.signal(), Some(6), "{}", ended.status);
    ended.status.core_dumped()
}

#[test]
fn a_daemon_that_crashes_leaves_no_core_unless_told_so() {
    let rig = Rig::new(&Pair::start(), 1);
    assert!(!dumps(&rig));
    let rig = rig.with(|config| config.daemon("core_dumps", true));
    let pattern = fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap_or_default();
    if !dumps(&rig) {
        skipped("a core that is asked for", &format!("none is made here ({})", pattern.trim()));
    }
}
