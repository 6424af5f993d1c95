//! Reads CPU time, memory use and a description of the host from `/proc`.
#![allow(clippy::disallowed_methods)] // reads procfs

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

/// `/proc` reports CPU time in hundredths of a second, regardless of the kernel's tick rate.
const TICKS_PER_SECOND: u64 = 100;

/// User and system time of a running process.
pub fn own_cpu(pid: u32) -> Duration {
    cpu(pid, 11)
}

/// User and system time of all children that a process has reaped.
pub fn reaped_cpu(pid: u32) -> Duration {
    cpu(pid, 13)
}

/// The sum of the `stat` field at `index` and the next one.
fn cpu(pid: u32, index: usize) -> Duration {
    let ticks = stat(pid).map_or(0, |stat| number(&stat, index) + number(&stat, index + 1));
    Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND)
}

/// How many children this process has.
pub fn children(pid: u32) -> usize {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|child| stat(*child).is_some_and(|stat| number(&stat, 1) == u64::from(pid))).count()
}

/// User and system time of this thread; zero if the kernel does not report it.
pub fn thread_cpu() -> Duration {
    ThreadTime::read(Path::new("/proc/thread-self")).running
}

/// The times of the process's thread with this name; zero if the kernel does not report them.
pub fn thread_time(pid: u32, name: &str) -> ThreadTime {
    threads_named(pid, name).next().map(|dir| ThreadTime::read(&dir)).unwrap_or_default()
}

/// The CPU time of each thread of this process that has this name, by its directory.
pub fn own_threads(name: &str) -> BTreeMap<PathBuf, Duration> {
    let threads = threads_named(std::process::id(), name);
    threads.map(|dir| (dir.clone(), ThreadTime::read(&dir).running)).collect()
}

fn threads_named(pid: u32, name: &str) -> impl Iterator<Item = PathBuf> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let is_named =
        move |dir: &PathBuf| fs::read_to_string(dir.join("comm")).is_ok_and(|it| it.trim() == name);
    threads.map(|entry| entry.path()).filter(is_named)
}

/// Whether this process ignores the signal, as it does SIGHUP under `nohup`.
pub fn ignores_signal(signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal - 1)) != 0)
}

/// The time that a thread has spent on a CPU, and waiting for one.
#[derive(Clone, Copy, Debug, Default)]
pub struct ThreadTime {
    pub running: Duration,
    pub waiting: Duration,
}

impl ThreadTime {
    fn read(thread: &Path) -> ThreadTime {
        let text = fs::read_to_string(thread.join("schedstat")).unwrap_or_default();
        let mut nanos = text.split_whitespace().map_while(|nanos| nanos.parse().ok());
        let mut next = || Duration::from_nanos(nanos.next().unwrap_or(0));
        ThreadTime { running: next(), waiting: next() }
    }

    pub fn since(self, earlier: ThreadTime) -> ThreadTime {
        ThreadTime {
            running: self.running.saturating_sub(earlier.running),
            waiting: self.waiting.saturating_sub(earlier.waiting),
        }
    }
}

/// Largest resident set so far, bytes; 0 for a process that has ended.
pub fn peak_memory(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kibibytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kibibytes.unwrap_or(0) << 10
}

/// A JSON object with the processor model, the number of usable CPUs and the kernel's release.
pub fn machine() -> Value {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or(std::env::consts::ARCH, |(_, name)| name);
    let count = std::thread::available_parallelism().map_or(1, usize::from);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    json!({ "cpu": model, "cpus": count, "kernel": kernel.trim() })
}

/// The fields of `/proc/<pid>/stat` after the command name, which may contain any character.
fn stat(pid: u32) -> Option<Vec<String>> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(text.rsplit_once(')')?.1.split_whitespace().map(str::to_owned).collect())
}

fn number(stat: &[String], index: usize) -> u64 {
    stat.get(index).and_then(|field| field.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn spin() -> std::process::Child {
        Command::new("/bin/sh").args(["-c", "while :; do :; done"]).spawn().expect("a shell")
    }

    #[test]
    fn children_are_counted_and_their_time_comes_with_their_end() {
        let me = std::process::id();
        let before = reaped_cpu(me);
        let mut child = spin();
        assert!(children(me) >= 1);
        assert!(peak_memory(child.id()) > 0);
        std::thread::sleep(Duration::from_millis(300));
        child.kill().expect("our child");
        child.wait().expect("our child");
        assert!(reaped_cpu(me) > before, "its time is ours now");
        assert_eq!(peak_memory(child.id()), 0);
    }
}
