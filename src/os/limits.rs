//! Process-wide settings that are applied before a second thread starts: the open file limit, core
//! dumps, huge pages, and how long the allocator keeps free memory.
//!
//! A shard's sockets, ring and state files count towards the limit, and service managers start
//! processes with a soft one far below the hard one.

use std::io;

use rustix::process::{
    DumpableBehavior, Resource, Rlimit, getrlimit, set_dumpable_behavior, setrlimit,
};

/// The milliseconds after which the heap's free memory is returned to the kernel, unless large
/// buffers need it earlier ([`super::allocator`]). With mimalloc's default of one second, a busy
/// shard maps and zeroes the same pages again and again.
const KEEP_FREE_MS: libc::c_long = 10_000;

/// A lower limit is refused, because running out of descriptors would look like unreachable
/// clusters.
pub const MIN_OPEN_FILES: u64 = 128;

/// Even the hard limit of open files is too low.
#[derive(Debug, thiserror::Error)]
#[error(
    "at most {limit} open files are allowed (RLIMIT_NOFILE), expected {MIN_OPEN_FILES} or more; \
     raise the hard limit: ulimit -Hn, LimitNOFILE= of the service, --ulimit nofile= of the \
     container"
)]
pub struct OpenFilesError {
    limit: u64,
}

/// Keeps this process's memory, which holds passwords and rows, out of core dumps under any system
/// setting. Afterwards only root can trace the process.
pub fn refuse_core_dumps() -> io::Result<()> {
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Makes the allocator keep free memory for `KEEP_FREE_MS`, so that later reads reuse it.
pub fn keep_free_memory() {
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, KEEP_FREE_MS);
}

/// Disables transparent huge pages. A capture reuses a few megabytes, and huge pages would triple
/// that. A refusal by the kernel is ignored.
pub fn forgo_huge_pages() {
    _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Raises the soft limit of this process to the hard limit, and returns the effective limit.
pub fn raise_open_files() -> Result<u64, OpenFilesError> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let allowed = match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum,
        // A security module may refuse; the limit is then as it was.
        Err(_) => current,
    };
    let allowed = allowed.unwrap_or(u64::MAX);
    if allowed < MIN_OPEN_FILES {
        return Err(OpenFilesError { limit: allowed });
    }
    Ok(allowed)
}
