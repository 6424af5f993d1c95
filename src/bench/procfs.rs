//! Reads CPU time, memory use and a description of the host from `/proc`.
#![allow(clippy::disallowed_methods)] // reads procfs

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::process::{Process, Schedstat, Stat, all_processes};
use procfs::{CpuInfo, Current, FromRead, ticks_per_second};
use serde_json::{Value, json};

/// User and system time of a running process.
pub fn own_cpu(pid: u32) -> Duration {
    from_ticks(stat(pid).map_or(0, |stat| stat.utime + stat.stime))
}

/// User and system time of all children that a process has reaped.
pub fn reaped_cpu(pid: u32) -> Duration {
    from_ticks(stat(pid).map_or(0, |stat| (stat.cutime + stat.cstime).unsigned_abs()))
}

fn from_ticks(ticks: u64) -> Duration {
    Duration::from_millis(ticks * 1_000 / ticks_per_second())
}

/// How many children this process has.
pub fn children(pid: u32) -> usize {
    let all = all_processes().into_iter().flatten().flatten();
    all.filter(|it| it.stat().is_ok_and(|stat| stat.ppid == pid.cast_signed())).count()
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
    let status = Process::myself().and_then(|it| it.status());
    status.is_ok_and(|status| status.sigign & (1 << (signal - 1)) != 0)
}

/// The time that a thread has spent on a CPU, and waiting for one.
#[derive(Clone, Copy, Debug, Default)]
pub struct ThreadTime {
    pub running: Duration,
    pub waiting: Duration,
}

impl ThreadTime {
    fn read(thread: &Path) -> ThreadTime {
        let Ok(times) = Schedstat::from_file(thread.join("schedstat")) else {
            return ThreadTime::default();
        };
        ThreadTime {
            running: Duration::from_nanos(times.sum_exec_runtime),
            waiting: Duration::from_nanos(times.run_delay),
        }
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
    let status = Process::new(pid.cast_signed()).and_then(|it| it.status());
    status.ok().and_then(|status| status.vmhwm).unwrap_or(0) << 10
}

/// A JSON object with the processor model, the number of usable CPUs and the kernel's release.
pub fn machine() -> Value {
    let info = CpuInfo::current().ok();
    let model = info.as_ref().and_then(|it| it.model_name(0)).unwrap_or(std::env::consts::ARCH);
    let count = std::thread::available_parallelism().map_or(1, usize::from);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    json!({ "cpu": model, "cpus": count, "kernel": kernel.trim() })
}

fn stat(pid: u32) -> Option<Stat> {
    Process::new(pid.cast_signed()).ok()?.stat().ok()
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
