//! Process-wide settings that are applied before a second thread starts: the open file limit, core
//! dumps, huge pages, and how long the allocator keeps free memory.
//!
//! A shard's sockets, ring and state files count towards the limit, and service managers start
//! processes with a soft one far below the hard one.

use std::io;

/// mimalloc's `purge_delay`, by its number in the C library.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
/// The milliseconds after which the heap's free memory is returned to the kernel, unless large
/// buffers need it earlier ([`super::allocator`]). With mimalloc's default of one second, a busy
/// shard maps and zeroes the same pages again and again.
const KEEP_FREE_MS: libc::c_long = 10_000;

/// A lower limit is refused, because running out of descriptors would look like unreachable
/// clusters.
pub const MIN_OPEN_FILES: u64 = 128;

/// Why the open file limit is insufficient.
#[derive(Debug, thiserror::Error)]
pub enum OpenFilesError {
    /// Even the hard limit is too low.
    #[error(
        "at most {limit} open files are allowed (RLIMIT_NOFILE), expected {MIN_OPEN_FILES} or \
         more; raise the hard limit: ulimit -Hn, LimitNOFILE= of the service, --ulimit nofile= of \
         the container"
    )]
    TooFew {
        /// The effective limit.
        limit: u64,
    },
    /// The limit could not be read.
    #[error("the limit of open files (RLIMIT_NOFILE) cannot be read: {0}")]
    Unknown(#[from] io::Error),
}

/// Keeps this process's memory, which holds passwords and rows, out of core dumps under any system
/// setting. Afterwards only root can trace the process.
pub fn refuse_core_dumps() -> io::Result<()> {
    // SAFETY: this option takes one integer and touches no memory of ours.
    match unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes the allocator keep free memory for `KEEP_FREE_MS`, so that later reads reuse it.
pub fn keep_free_memory() {
    // SAFETY: the option exists and the value fits it; no other thread runs yet, as is required.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, KEEP_FREE_MS) };
}

/// Disables transparent huge pages. A capture reuses a few megabytes, and huge pages would triple
/// that. A refusal by the kernel is ignored.
pub fn forgo_huge_pages() {
    let yes: libc::c_ulong = 1;
    let unused: libc::c_ulong = 0;
    // SAFETY: this option takes four integers and touches no memory of ours.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, yes, unused, unused, unused) };
}

/// Raises the soft limit of this process to the hard limit, and returns the effective limit.
pub fn raise_open_files() -> Result<u64, OpenFilesError> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel writes one `rlimit` to the address of a live, exclusive one.
    if unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } != 0 {
        return Err(io::Error::last_os_error().into());
    }
    let raised = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
    // SAFETY: the kernel reads one `rlimit` from the address of a live one.
    let allowed = match unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) } {
        0 => raised.rlim_cur,
        // A security module may refuse; the limit is then as it was.
        _ => limit.rlim_cur,
    };
    if allowed < MIN_OPEN_FILES {
        return Err(OpenFilesError::TooFew { limit: allowed });
    }
    Ok(allowed)
}
