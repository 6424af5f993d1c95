//! The monotonic clock and the wall clock of a thread. The event loop reads them before each step
//! and passes the time to the pipeline, which never reads a clock itself.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

use rustix::time::{ClockId, clock_gettime};

use crate::time::{Millis, Now, UnixMicros};

/// A monotonic clock that counts from its creation, and the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: Instant,
}

impl Clock {
    /// Creates a clock whose monotonic time starts at zero.
    pub fn start() -> Clock {
        Clock { start: Instant::now() }
    }

    /// The clock that the shards, the control thread and status share, so that they can exchange
    /// monotonic times. It starts at its first use in the process.
    pub(crate) fn shared() -> Clock {
        static SHARED: LazyLock<Clock> = LazyLock::new(Clock::start);
        *SHARED
    }

    /// Reads both clocks.
    pub fn now(&self) -> Now {
        let mono = u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX);
        Now { mono: Millis(mono), wall: wall() }
    }

    /// Converts a time of this clock to an [`Instant`], which another thread can convert to its own
    /// clock.
    pub(crate) fn instant(&self, at: Millis) -> Instant {
        self.start + Duration::from_millis(at.0)
    }

    /// Converts an [`Instant`] to a time of this clock, rounded down. An instant before the clock's
    /// start becomes zero.
    pub(crate) fn millis(&self, at: Instant) -> Millis {
        Millis(0) + at.saturating_duration_since(self.start)
    }

    /// How long until `at`, rounded up; zero if it has passed.
    pub fn until(&self, at: Millis) -> Duration {
        Duration::from_millis(at.0).saturating_sub(self.start.elapsed())
    }
}

/// The wall clock.
pub fn wall() -> UnixMicros {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    UnixMicros(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
}

/// The CPU time that this thread has used.
pub(crate) fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}
