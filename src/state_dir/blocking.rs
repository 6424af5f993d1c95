//! Records which threads are inside a blocking call to the state directory.
//!
//! A disk that hangs returns no error, so the thread that waits for it cannot report anything.
//! Another thread can read here for how long it has been waiting.

use std::ops::Deref;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// How many calls can be recorded at once. If more are waiting, the recorded ones show the wait.
const SLOTS: usize = 32;
const FREE: u64 = u64::MAX;

/// The start times of the calls that have not returned yet. A shard must not lock, so each call
/// claims an atomic slot.
#[derive(Debug)]
pub(crate) struct BlockingCalls {
    origin: Instant,
    /// Milliseconds since `origin`, or [`FREE`].
    start_times: [AtomicU64; SLOTS],
}

impl Default for BlockingCalls {
    fn default() -> BlockingCalls {
        BlockingCalls { origin: Instant::now(), start_times: [FREE; SLOTS].map(AtomicU64::new) }
    }
}

impl BlockingCalls {
    /// Begins a call to the directory `dir`, which lasts until the result is dropped.
    pub fn begin<'a>(&'a self, dir: &'a Path) -> DirAccess<'a> {
        let now = self.now();
        let claim = |slot: &&AtomicU64| slot.compare_exchange(FREE, now, Relaxed, Relaxed).is_ok();
        DirAccess { dir, slot: self.start_times.iter().find(claim) }
    }

    /// How long the oldest call has lasted, or zero if there is none.
    pub fn longest_wait(&self) -> Duration {
        let oldest = self.start_times.iter().map(|slot| slot.load(Relaxed)).min().unwrap_or(FREE);
        Duration::from_millis(self.now().saturating_sub(oldest))
    }

    fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(FREE)
    }
}

/// The path of the state directory, for blocking calls. Do not hold it across an `await`, because
/// that time would count as a wait for the disk.
pub(crate) struct DirAccess<'a> {
    dir: &'a Path,
    slot: Option<&'a AtomicU64>,
}

impl Deref for DirAccess<'_> {
    type Target = Path;

    fn deref(&self) -> &Path {
        self.dir
    }
}

impl Drop for DirAccess<'_> {
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            slot.store(FREE, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_returns_does_not_hide_one_that_hangs() {
        let calls = BlockingCalls::default();
        let hanging = calls.begin(Path::new("/state"));
        std::thread::sleep(Duration::from_millis(20));
        drop(calls.begin(Path::new("/state")));
        assert!(calls.longest_wait() >= Duration::from_millis(20));
        drop(hanging);
        assert_eq!(calls.longest_wait(), Duration::ZERO);
    }
}
