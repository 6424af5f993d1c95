//! The processor and memory figures of `/stats`, read from `/proc`.

use std::time::{Duration, Instant};

use procfs::{CpuTime, CurrentSI, KernelStats};

use crate::admin::process::ProcessUsage;
use crate::os::meminfo;

/// The kernel counts processor time in steps of 10 ms, so a shorter period would be mostly noise.
const MIN_PERIOD: Duration = Duration::from_millis(200);

/// A figure that cannot be read is `None`.
pub(super) struct HostUsage {
    /// In percent of one CPU.
    pub process_cpu: Option<f64>,
    /// In percent of all CPUs.
    pub host_cpu: Option<f64>,
    pub resident_bytes: Option<u64>,
    pub total_bytes: Option<u64>,
    pub available_bytes: Option<u64>,
}

/// Measures processor use from an earlier sample on.
pub(super) struct HostSampler {
    /// The start of the period that is reported.
    older: CpuTimes,
    /// Replaces `older` once it is [`MIN_PERIOD`] old.
    newer: CpuTimes,
}

#[derive(Clone, Copy)]
struct CpuTimes {
    at: Instant,
    process_seconds: Option<f64>,
    /// The host's busy and total ticks.
    host: Option<(u64, u64)>,
}

impl CpuTimes {
    fn read(process: &ProcessUsage) -> CpuTimes {
        let host = KernelStats::current().ok().map(|stats| host_ticks(&stats.total));
        CpuTimes { at: Instant::now(), process_seconds: process.cpu_seconds, host }
    }
}

impl HostSampler {
    pub fn new() -> HostSampler {
        let now = CpuTimes::read(&ProcessUsage::read());
        HostSampler { older: now, newer: now }
    }

    pub fn sample(&mut self) -> HostUsage {
        let process = ProcessUsage::read();
        let now = CpuTimes::read(&process);
        if now.at - self.newer.at >= MIN_PERIOD {
            self.older = std::mem::replace(&mut self.newer, now);
        }
        let seconds = (now.at - self.older.at).as_secs_f64();
        let used = now.process_seconds.zip(self.older.process_seconds);
        let host_cpu = now.host.zip(self.older.host).map(|(now, before)| {
            let busy = now.0.saturating_sub(before.0);
            let total = now.1.saturating_sub(before.1);
            100.0 * busy as f64 / total.max(1) as f64
        });
        HostUsage {
            process_cpu: used.map(|(now, before)| 100.0 * (now - before) / seconds),
            host_cpu,
            resident_bytes: process.resident_bytes,
            total_bytes: meminfo::bytes("MemTotal:"),
            available_bytes: meminfo::bytes("MemAvailable:"),
        }
    }
}

/// The busy and total ticks. Guest time is part of user time.
fn host_ticks(cpu: &CpuTime) -> (u64, u64) {
    let interrupted: u64 = [cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum();
    let busy = cpu.user + cpu.nice + cpu.system + interrupted;
    (busy, busy + cpu.idle + cpu.iowait.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use procfs::{FromReadSI, KernelStats, current_system_info};

    #[test]
    fn idle_and_iowait_are_not_busy() {
        let ticks = |cpu: &str| {
            let text = format!("{cpu}\nctxt 1\nbtime 1\nprocesses 1\n");
            let stats = KernelStats::from_read(text.as_bytes(), current_system_info());
            stats.ok().map(|stats| super::host_ticks(&stats.total))
        };
        assert_eq!(ticks("cpu  1 2 3 40 50 6 7 8 9 9"), Some((27, 117)));
        assert_eq!(ticks("cpu  1 2"), None);
    }
}
