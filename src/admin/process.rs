//! Resource usage of this process, read from `/proc/self`. A value that cannot be read is omitted
//! from the metrics, not reported as zero.

use std::fs;
use std::sync::atomic::AtomicU64;

use procfs::process::{Stat, StatM};
use procfs::{FromRead, page_size, ticks_per_second};
use rustix::process::{Resource, getrlimit};

/// The log lines that standard error did not take.
pub(crate) static DROPPED_LOG_LINES: AtomicU64 = AtomicU64::new(0);

/// Memory, descriptors and processor time of the daemon.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessUsage {
    /// Resident memory, bytes.
    pub resident_bytes: Option<u64>,
    /// Open file descriptors.
    pub open_fds: Option<u64>,
    /// The limit on open file descriptors.
    pub max_fds: Option<u64>,
    /// User and system time since the start, seconds.
    pub cpu_seconds: Option<f64>,
}

impl ProcessUsage {
    /// Reads the current values.
    pub fn read() -> ProcessUsage {
        let memory = StatM::from_file("/proc/self/statm").ok();
        ProcessUsage {
            resident_bytes: memory.map(|pages| pages.resident * page_size()),
            // The listing itself holds one descriptor open.
            open_fds: fs::read_dir("/proc/self/fd").ok().map(|fds| fds.count() as u64 - 1),
            max_fds: getrlimit(Resource::Nofile).current,
            cpu_seconds: Stat::from_file("/proc/self/stat").ok().as_ref().map(cpu_seconds),
        }
    }
}

fn cpu_seconds(stat: &Stat) -> f64 {
    (stat.utime + stat.stime) as f64 / ticks_per_second() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_name_with_spaces_and_brackets_shifts_no_field() {
        let seconds = |text: &str| Stat::from_read(text.as_bytes()).ok().as_ref().map(cpu_seconds);
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194560 900 0 0 0 150 50 0 0 20 0 1 0 8 9 10";
        assert_eq!(seconds(&format!("{stat}{}", " 0".repeat(28))), Some(2.0));
        assert_eq!(seconds("7 (a"), None);
    }

    #[test]
    fn this_process_has_memory_and_descriptors() {
        let usage = ProcessUsage::read();
        assert!(usage.resident_bytes.is_some_and(|bytes| bytes > 64 * 1024));
        assert!(usage.open_fds.is_some_and(|fds| fds >= 3));
        assert!(usage.max_fds >= usage.open_fds);
        assert!(usage.cpu_seconds.is_some());
    }
}
