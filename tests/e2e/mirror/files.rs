//! Saving positions on file systems of every kind, on failing disks and on full ones.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::{Rig, limit, number, ready};
use crate::support::{Daemon, Home, Pair, eventually, preload, skipped, soak, throughout, when};

/// One copy, saved; a kill; one more copy; an orderly stop; and the files are read once more.
fn copies_with_state_in(dir: &Path) {
    let pair = Pair::start();
    let mut rig = Rig::new(&pair, 2);
    rig.home = Home::with_state_dir(dir);
    rig.write_all(0..100);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    durable(&mut daemon, &rig, 100);
    let lines = daemon.lines();
    let told = lines.iter().filter(|line| line.contains("O_DIRECT")).count();
    assert!(told <= 1, "{told} lines about O_DIRECT");
    daemon.kill();
    rig.write_all(100..120);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    ready(&mut daemon);
    daemon.stop();
    rig.assert_exact();
    let shown = show(&rig);
    for feed in shown["sources"][0]["feeds"].as_array().expect("feeds") {
        assert_eq!((number(&feed["position"]), &feed["clean_stop"]), (120, &true.into()));
    }
}

fn durable(daemon: &mut Daemon, rig: &Rig, position: u64) {
    eventually(limit(), &format!("position {position} on disk"), || {
        daemon.assert_running();
        when((0..rig.partitions).all(|partition| {
            let feed = daemon.feed(&rig.topic, partition);
            feed.is_some_and(|feed| feed["durable_position"] == position)
        }))
    });
}

fn show(rig: &Rig) -> Value {
    let file = rig.home.config_file().display().to_string();
    let (code, out, err) = rig.home.run(&["state", "show", "--json", "--config", &file]);
    assert_eq!(code, 0, "{out}{err}");
    serde_json::from_str(&out).expect("JSON")
}

/// A kill may leave a file that readers see and a power loss takes back.
#[test]
fn a_start_relies_on_no_state_that_it_could_not_sync() {
    let rig = Rig::new(&Pair::start(), 1).with(|config| config.daemon("shards", 1));
    let Some(library) = preload(rig.home.path(), "fsync") else { return };
    rig.write_all(0..100);
    let mut daemon = rig.start();
    durable(&mut daemon, &rig, 100);
    daemon.kill();
    rig.write_all(100..120);
    for failing in [rig.home.state_dir().join("mirror.0.state"), rig.home.state_dir()] {
        let environment = [("LD_PRELOAD", &library), ("TIDEGATE_TEST_FSYNC", &failing)];
        let environment = environment.map(|(key, path)| (key, path.to_str().expect("text")));
        let mut daemon = Daemon::start_with(&rig.home, &rig.config, &environment);
        let ended = eventually(limit(), "an end", || {
            assert_eq!(rig.down_end(0), 100, "it went on without a sync of {failing:?}");
            daemon.try_wait()
        });
        assert_eq!(ended.status.code(), Some(3));
        eventually(limit(), "its reason", || when(daemon.last_lines(5).contains("syncing")));
    }
}

#[test]
fn a_state_dir_on_tmpfs_works() {
    in_own_mounts("a state directory on tmpfs", |place| {
        mount("tmpfs", place, "tmpfs", "size=1m,mode=700")?;
        copies_with_state_in(place);
        Ok(())
    });
}

#[test]
fn a_state_dir_on_overlayfs_works() {
    in_own_mounts("a state directory on overlayfs", |place| {
        // On a tmpfs of its own: an overlay cannot lie on an overlay.
        mount("tmpfs", place, "tmpfs", "size=8m,mode=700")?;
        let at = |name: &str| -> Result<PathBuf, String> {
            let path = place.join(name);
            fs::create_dir(&path).map_err(|error| error.to_string())?;
            Ok(path)
        };
        let lower = at("lower")?;
        let upper = at("upper")?;
        let work = at("work")?;
        let merged = at("merged")?;
        let options = format!(
            "lowerdir={},upperdir={},workdir={}",
            lower.display(),
            upper.display(),
            work.display()
        );
        mount("overlay", &merged, "overlay", &options)?;
        copies_with_state_in(&merged);
        Ok(())
    });
}

#[test]
fn a_state_dir_on_ext4_with_blocks_of_1_kib_works() {
    in_own_mounts("a state directory on ext4 with blocks of 1 KiB", |place| {
        let image = place.join("image");
        let mounted = place.join("mounted");
        let file = fs::File::create(&image).map_err(|error| error.to_string())?;
        file.set_len(4 << 20).map_err(|error| error.to_string())?;
        fs::create_dir(&mounted).map_err(|error| error.to_string())?;
        let image = image.display().to_string();
        let at = mounted.display().to_string();
        run("mkfs.ext4", &["-q", "-F", "-b", "1024", &image])?;
        run("mount", &["-t", "ext4", "-o", "loop", &image, &at])?;
        copies_with_state_in(&mounted);
        Ok(())
    });
}

#[test]
fn a_file_system_that_is_full_or_read_only_is_waited_for() {
    in_own_mounts("a state directory that fills up and cannot be written", |place| {
        mount("tmpfs", place, "tmpfs", "size=1m,mode=700")?;
        let pair = Pair::start();
        let mut rig = Rig::new(&pair, 1).with(|config| config.daemon("shards", 1));
        rig.home = Home::with_state_dir(place);
        rig.write_all(0..100);
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        durable(&mut daemon, &rig, 100);
        let ballast = place.join("ballast");
        fs::write(&ballast, vec![1; 2 << 20]).expect_err("it holds one MiB");
        waits_and_goes_on(&mut daemon, &rig, 100, "disk_full", || fs::remove_file(&ballast));
        // A second mount in the same place: the first one has an open lock file, and stays.
        let at = place.display().to_string();
        run("mount", &["--bind", &at, &at])?;
        run("mount", &["-o", "remount,bind,ro", &at])?;
        let writable = || run("umount", &[&at]).map_err(io::Error::other);
        waits_and_goes_on(&mut daemon, &rig, 200, "save_failed", writable);
        daemon.stop();
        rig.assert_exact();
        Ok(())
    });
}

/// Nothing is lost while no position can be saved, and everything flows when that is over.
fn waits_and_goes_on(
    daemon: &mut Daemon,
    rig: &Rig,
    written: u64,
    reason: &str,
    mend: impl FnOnce() -> io::Result<()>,
) {
    rig.write_all(written..written + 50);
    rig.reason(daemon, 0, reason);
    assert_eq!(daemon.feed(&rig.topic, 0).expect("a feed")["durable_position"], written);
    rig.write_all(written + 50..written + 100);
    mend().expect("to be mended");
    rig.copied(daemon);
    durable(daemon, rig, written + 100);
    ready(daemon);
}

/// Runs a test that mounts something, on a thread that has mounts of its own: they go with it and
/// with the daemons it started.
fn in_own_mounts(what: &str, test: impl FnOnce(&Path) -> Result<(), String> + Send) {
    let place = tempfile::tempdir().expect("a directory");
    let mounted = std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            // SAFETY: no pointers; concerns the calling thread only.
            if unsafe { libc::unshare(libc::CLONE_FS | libc::CLONE_NEWNS) } != 0 {
                return Err(format!("unshare: {}", io::Error::last_os_error()));
            }
            run("mount", &["--make-rprivate", "/"])?;
            test(place.path())
        });
        match thread.join() {
            Ok(mounted) => mounted,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    });
    if let Err(why) = mounted {
        skipped(what, &why);
    }
}

fn mount(device: &str, at: &Path, kind: &str, options: &str) -> Result<(), String> {
    let text = |bytes: &[u8]| CString::new(bytes).map_err(|error| error.to_string());
    let device = text(device.as_bytes())?;
    let kind = text(kind.as_bytes())?;
    let at = text(at.as_os_str().as_bytes())?;
    let options = text(options.as_bytes())?;
    // SAFETY: every string ends in NUL and outlives the call.
    let result = unsafe {
        libc::mount(device.as_ptr(), at.as_ptr(), kind.as_ptr(), 0, options.as_ptr().cast())
    };
    match result {
        0 => Ok(()),
        _ => Err(format!("mount: {}", io::Error::last_os_error())),
    }
}

fn run(program: &str, arguments: &[&str]) -> Result<(), String> {
    let output = Command::new(program).args(arguments).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() { Ok(()) } else { Err(format!("{program}: {said}")) }
}

/// Steps of the saves of one file so far, with how each ended.
fn steps(log: &Path, file: &str) -> Vec<(String, String)> {
    let text = fs::read_to_string(log).unwrap_or_default();
    let split = |line: &str| {
        let mut parts = line.splitn(3, '\t').map(str::to_owned);
        Some((parts.next()?, parts.next()?, parts.next()?))
    };
    let lines = text.lines().filter_map(split);
    lines.filter(|(name, ..)| name == file).map(|(_, step, how)| (step, how)).collect()
}

fn start_with_faults(rig: &Rig, rules: &str) -> Daemon {
    Daemon::start_with(&rig.home, &rig.config, &[("TIDEGATE_FAULT_FILES", rules)])
}

#[test]
fn a_save_that_hangs_is_named_although_the_mirror_still_copies() {
    let pair = Pair::start();
    let rig = Rig::new(&pair, 1).with(|config| config.source("degraded_after", "2s"));
    let switch = rig.home.path().join("slow");
    let rules = format!("sync:pause=8000:times=1:while={}", switch.display());
    let mut daemon =
        Daemon::start_with(&rig.home, &rig.config, &[("TIDEGATE_FAULT_FILES", &rules)]);
    rig.write(0, 0..10);
    durable(&mut daemon, &rig, 10);
    fs::write(&switch, "").expect("a file");
    rig.write(0, 10..20);
    let source = rig.source_reason(&mut daemon, "stalled");
    assert!(source["detail"].to_string().contains("waiting for state_dir"), "{source:#}");
    durable(&mut daemon, &rig, 20);
    ready(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

/// A FIFO stands in for the disk: a read of it blocks until somebody writes.
#[test]
fn a_disk_that_blocks_the_control_thread_is_named_instead_of_a_shard() {
    let pair = Pair::start();
    let rig = Rig::new(&pair, 1);
    let mut daemon = rig.start();
    ready(&mut daemon);
    let state_dir = rig.home.state_dir().display().to_string();
    let fifo = rig.home.state_dir().join("mirror.topics");
    assert!(Command::new("mkfifo").arg(&fifo).status().expect("mkfifo").success());
    let config = rig.home.config_file().display().to_string();
    std::thread::scope(|scope| {
        scope.spawn(|| rig.home.run(&["resume", "mirror", "--config", &config]));
        assert!(daemon.says("the disk of state_dir has not answered").contains(&state_dir));
        let body = eventually(limit(), "a failing probe", || {
            daemon.get("/livez").ok().filter(|(code, _)| *code == 503).map(|(_, body)| body)
        });
        let probe: Value = serde_json::from_str(&body).expect("JSON");
        assert_eq!(probe["hung_disk"]["state_dir"], state_dir, "{probe}");
        assert_eq!(probe["stuck_shards"], Value::Array(Vec::new()));
        let (_, metrics) = daemon.get("/metrics").expect("metrics");
        assert!(metrics.contains("tidegate_state_disk_hung 1"), "{metrics}");
        assert!(metrics.contains("tidegate_shard_live{shard=\"0\"} 1"), "{metrics}");
        assert!(daemon.get("/readyz").expect("a probe").1.contains("disk_hung"));
        let (code, out, _) = rig.home.run(&["status", "--config", &config]);
        assert!(code == 1 && out.contains("disk_hung") && out.contains(&state_dir), "{out}");
        assert!(!out.contains("shard_stuck"), "{out}");
        rig.write(0, 0..10);
        eventually(limit(), "the copy", || when(rig.down_end(0) == 10));

        let writer = fs::OpenOptions::new().write(true).open(&fifo).expect("a FIFO");
        fs::remove_file(&fifo).expect("a FIFO");
        drop(writer);
    });
    daemon.says("the disk of state_dir answers again");
    ready(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn variables_that_change_the_daemon_are_logged_at_its_start() {
    let pair = Pair::start();
    let rig = Rig::new(&pair, 1);
    let environment = [
        ("TIDEGATE_FAULT_FILES", "sync:eio:source=another"),
        ("MIMALLOC_ARENA_RESERVE", "65536"),
        ("SSL_CERT_FILE", "/nonexistent/authorities.pem"),
    ];
    let daemon = Daemon::start_with(&rig.home, &rig.config, &environment);
    let log = daemon.says("TIDEGATE_FAULT_FILES is set");
    let line = |words| log.lines().find(|line| line.contains(words)).expect(words);
    assert!(line("sync:eio:source=another").contains("WARN"), "{log}");
    assert!(line("MIMALLOC_ARENA_RESERVE").contains("WARN"), "{log}");
    assert!(line("SSL_CERT_FILE").contains("/nonexistent/authorities.pem"), "{log}");
    daemon.stop();
}

#[test]
fn a_save_writes_syncs_renames_and_syncs_the_directory_in_this_order() {
    let pair = Pair::start();
    let rig = Rig::new(&pair, 1).with(|config| config.daemon("shards", 1));
    let log = rig.home.path().join("steps");
    rig.write_all(0..100);
    let mut daemon = start_with_faults(&rig, &format!("log={}", log.display()));
    rig.copied(&mut daemon);
    daemon.stop();
    let steps = steps(&log, "mirror.0.state");
    assert!(steps.len() >= 12, "{steps:?}");
    for save in steps.split_inclusive(|(step, _)| step == "sync_dir") {
        let order: Vec<&str> = save.iter().map(|(step, _)| step.as_str()).collect();
        assert_eq!(order, ["open", "write", "sync", "close", "rename", "sync_dir"]);
        assert!(save.iter().all(|(_, how)| how.starts_with("ok")), "{save:?}");
    }
}

#[test]
fn a_failed_fsync_fails_its_save_and_a_new_file_is_written() {
    let pair = Pair::start();
    let rig = Rig::new(&pair, 1).with(|config| config.daemon("shards", 1));
    let log = rig.home.path().join("steps");
    rig.write_all(0..100);
    // The first save goes well, so that there is something to lose.
    let rules = format!("log={};sync:eio:skip=1:times=1", log.display());
    let mut daemon = start_with_faults(&rig, &rules);
    rig.copied(&mut daemon);
    durable(&mut daemon, &rig, 100);
    let failed = daemon.status().expect("status")["shards"][0]["state_save_failures"].clone();
    assert_eq!(number(&failed), 1);
    daemon.kill();
    let steps = steps(&log, "mirror.0.state");
    let at = steps.iter().position(|(step, how)| step == "sync" && !how.starts_with("ok"));
    let after = &steps[at.expect("the injected error") + 1..];
    // Neither renamed nor synced again: the next thing that counts is a new file.
    let next =
        after.iter().map(|(step, _)| step.as_str()).find(|s| *s != "close" && *s != "unlink");
    assert_eq!(next, Some("open"), "{after:?}");
    rig.write_all(100..120);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn a_disk_that_keeps_failing_stops_the_flow_and_says_so() {
    let pair = Pair::start();
    let rig = Rig::new(&pair, 1).with(|config| config.daemon("shards", 1));
    let flag = rig.home.path().join("flag");
    rig.write_all(0..100);
    let rules = format!("sync:eio:while={}", flag.display());
    let mut daemon = start_with_faults(&rig, &rules);
    rig.copied(&mut daemon);
    durable(&mut daemon, &rig, 100);
    fs::write(&flag, "").expect("a flag");
    rig.write_all(100..110);
    rig.reason(&mut daemon, 0, "save_failed");
    // Sends may have gone out before the first failure was known, none after it.
    rig.write_all(110..120);
    let stood_at = rig.down_end(0);
    throughout(Duration::from_millis(500), "nothing flows", || rig.down_end(0) == stood_at);
    assert_eq!(daemon.feed(&rig.topic, 0).expect("a feed")["durable_position"], 100);
    fs::remove_file(&flag).expect("a flag");
    rig.copied(&mut daemon);
    durable(&mut daemon, &rig, 120);
    ready(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn a_full_disk_pauses_the_flow_and_ends_by_itself() {
    let pair = Pair::start();
    let rig = Rig::new(&pair, 2).with(|config| config.daemon("shards", 1));
    let flag = rig.home.path().join("flag");
    rig.write_all(0..100);
    let rules = format!("any:enospc:while={}", flag.display());
    let mut daemon = start_with_faults(&rig, &rules);
    rig.copied(&mut daemon);
    durable(&mut daemon, &rig, 100);
    let before = fs::read(rig.home.state_dir().join("mirror.0.state")).expect("a state file");
    fs::write(&flag, "").expect("a flag");
    rig.write_all(100..110);
    for partition in 0..2 {
        let feed = rig.reason(&mut daemon, partition, "disk_full");
        assert_eq!(feed["status"], "Degraded");
    }
    rig.write_all(110..200);
    std::thread::sleep(Duration::from_secs(if soak() { 60 } else { 1 }));
    assert!(rig.down_end(0) < 200 && rig.down_end(1) < 200, "the flow pauses");
    let after = fs::read(rig.home.state_dir().join("mirror.0.state")).expect("a state file");
    assert_eq!(before, after, "the old file stands");
    let shown = show(&rig);
    assert_eq!(number(&shown["sources"][0]["feeds"][0]["position"]), 100, "{shown:#}");
    fs::remove_file(&flag).expect("a flag");
    rig.copied(&mut daemon);
    ready(&mut daemon);
    durable(&mut daemon, &rig, 200);
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn a_kill_on_a_full_disk_loses_and_repeats_nothing() {
    let pair = Pair::start();
    let rig = Rig::new(&pair, 1).with(|config| config.daemon("shards", 1));
    let flag = rig.home.path().join("flag");
    rig.write_all(0..100);
    let mut daemon = start_with_faults(&rig, &format!("any:enospc:while={}", flag.display()));
    rig.copied(&mut daemon);
    durable(&mut daemon, &rig, 100);
    fs::write(&flag, "").expect("a flag");
    rig.write_all(100..150);
    rig.reason(&mut daemon, 0, "disk_full");
    daemon.kill();
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}
