//! A settable wall clock for a single process.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::preload;

/// A clock offset in a file, seen by processes that are started with its environment.
pub struct Clock {
    library: PathBuf,
    ahead: PathBuf,
}

impl Clock {
    /// Returns `None`, with the reason printed, if no library can be preloaded.
    pub fn new(dir: &Path) -> Option<Clock> {
        let clock = Clock { library: preload(dir, "clock")?, ahead: dir.join("clock") };
        clock.step_to(0);
        Some(clock)
    }

    /// What a process needs to see it.
    pub fn environment(&self) -> [(&str, &str); 2] {
        [
            ("LD_PRELOAD", self.library.to_str().expect("text")),
            ("TIDEGATE_TEST_CLOCK", self.ahead.to_str().expect("text")),
        ]
    }

    /// From now on it is this many seconds ahead of the machine's, or behind.
    pub fn step_to(&self, seconds: i64) {
        let file = File::options().create(true).truncate(false).write(true).open(&self.ahead);
        // Always of one length, so that nothing has to be cut off.
        let text = format!("{seconds:+020}");
        file.and_then(|file| file.write_all_at(text.as_bytes(), 0)).expect("a file");
    }
}
