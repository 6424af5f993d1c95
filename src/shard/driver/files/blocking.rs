//! Records which threads are inside a blocking call to the state directory.
//!
//! A disk that hangs returns no error, so the thread that waits for it cannot report anything.
//! Another thread can read here for how long it has been waiting.

use std::ops::Deref;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The start times of the calls that have not returned yet.
#[derive(Debug, Default)]
pub(crate) struct BlockingCalls(Mutex<Vec<Instant>>);

impl BlockingCalls {
    /// Begins a call to the directory `dir`, which lasts until the result is dropped.
    pub fn begin<'a>(&'a self, dir: &'a Path) -> DirAccess<'a> {
        let began_at = Instant::now();
        self.start_times().push(began_at);
        DirAccess { calls: self, dir, began_at }
    }

    /// How long the oldest call has lasted, or zero if there is none.
    pub fn longest_wait(&self) -> Duration {
        self.start_times().iter().min().map_or(Duration::ZERO, Instant::elapsed)
    }

    /// No thread holds the lock during a call, so a hung disk never blocks another thread here.
    fn start_times(&self) -> MutexGuard<'_, Vec<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The path of the state directory, for blocking calls. Do not hold it across an `await`, because
/// that time would count as a wait for the disk.
pub(crate) struct DirAccess<'a> {
    calls: &'a BlockingCalls,
    dir: &'a Path,
    began_at: Instant,
}

impl Deref for DirAccess<'_> {
    type Target = Path;

    fn deref(&self) -> &Path {
        self.dir
    }
}

impl Drop for DirAccess<'_> {
    fn drop(&mut self) {
        let mut start_times = self.calls.start_times();
        if let Some(index) = start_times.iter().position(|at| *at == self.began_at) {
            start_times.swap_remove(index);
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
