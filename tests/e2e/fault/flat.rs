//! Checks that a process's memory and descriptors do not grow over time.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::eventually;

/// Descriptors may differ by this many between two moments of rest.
const DESCRIPTORS: usize = 5;
/// The most that median memory may grow from the second quarter to the last. A leak per message or
/// per fault would exceed it within an hour.
const GROWTH_KIB: u64 = 4 << 10;
/// Shorter runs end while the allocator still warms up: there the ceiling alone counts.
const SHORTEST_TREND: Duration = Duration::from_secs(600);
/// `max_buffered_bytes` and half as much for everything else.
const CEILING_KIB: u64 = 96 << 10;

/// The resource usage of a process at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    second: u64,
    /// Resident anonymous memory, without mapped files.
    memory_kib: u64,
    descriptors: usize,
}

/// Whether a run was flat, and by which figures.
pub struct Verdict {
    memory: Memory,
    /// At rest, before the first fault and after the last one.
    descriptors: [usize; 2],
}

struct Memory {
    highest_kib: u64,
    /// Medians of the second and the last quarter, where the run was long enough.
    medians_kib: Option<[u64; 2]>,
}

impl Sample {
    fn take(pid: u32, second: u64) -> Sample {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("a line");
        let memory_kib = line.trim().trim_end_matches(" kB").parse().expect("a number");
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).expect("its descriptors").count();
        Sample { second, memory_kib, descriptors }
    }

    /// As it stands in the result.
    pub fn row(&self) -> [u64; 3] {
        [self.second, self.memory_kib, self.descriptors as u64]
    }
}

/// About 360 samples, or one a second, until it is over.
pub fn samples(pid: u32, span: Duration, stop: &AtomicBool) -> Vec<Sample> {
    let begun = Instant::now();
    let every = span.as_secs().div_ceil(360).max(1);
    let mut samples = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let second = begun.elapsed().as_secs();
        if second >= samples.len() as u64 * every {
            samples.push(Sample::take(pid, second));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    samples
}

/// The resource usage once it has stabilized.
pub fn settled(pid: u32) -> Sample {
    let mut before = Sample::take(pid, 0);
    eventually(Duration::from_secs(60), "descriptors to stay as they are", || {
        std::thread::sleep(Duration::from_secs(1));
        let now = Sample::take(pid, 0);
        let same = now.descriptors == before.descriptors;
        before = now;
        same.then_some(now)
    })
}

/// Compares rest with rest, and the second quarter with the last one.
pub fn judge(samples: &[Sample], before: Sample, after: Sample) -> Verdict {
    let memory = |some: &[Sample]| -> Vec<u64> { some.iter().map(|it| it.memory_kib).collect() };
    let long = samples.last().is_some_and(|last| last.second + 30 >= SHORTEST_TREND.as_secs());
    let quarter = samples.len() / 4;
    let medians_kib = long.then(|| {
        [&samples[quarter..2 * quarter], &samples[3 * quarter..]].map(|some| {
            let mut memory = memory(some);
            memory.sort_unstable();
            memory[memory.len() / 2]
        })
    });
    let highest_kib = memory(samples).into_iter().max().expect("a sample");
    Verdict {
        memory: Memory { highest_kib, medians_kib },
        descriptors: [before.descriptors, after.descriptors],
    }
}

impl Verdict {
    /// True if it was flat.
    pub fn holds(&self) -> bool {
        let [before, after] = self.descriptors;
        let grown = self.memory.medians_kib.map_or(0, |[first, last]| last.saturating_sub(first));
        before.abs_diff(after) <= DESCRIPTORS
            && self.memory.highest_kib <= CEILING_KIB
            && grown <= GROWTH_KIB
    }

    /// The figures and their bounds.
    pub fn json(&self) -> Value {
        let medians = self.memory.medians_kib;
        json!({
            "flat": self.holds(),
            "descriptors": {
                "at_rest_before": self.descriptors[0],
                "at_rest_after": self.descriptors[1],
                "may_differ_by": DESCRIPTORS,
            },
            "memory_kib": {
                "median_of_second_quarter": medians.map(|it| it[0]),
                "median_of_last_quarter": medians.map(|it| it[1]),
                "may_grow_by": GROWTH_KIB,
                "highest": self.memory.highest_kib,
                "ceiling": CEILING_KIB,
            },
        })
    }
}

/// A description of the machine.
pub fn machine() -> Value {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    json!({
        "cpu": model.map(|(_, model)| model),
        "cpus": std::thread::available_parallelism().map_or(1, usize::from),
        "kernel": kernel.trim(),
    })
}
