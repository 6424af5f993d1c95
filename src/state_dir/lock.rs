//! The lock of a state directory: one daemon at a time.
//!
//! The kernel releases the lock with the dead process's last descriptor, and descriptors used by
//! io_uring outlive their process by some milliseconds. So the daemon waits for a lock whose holder
//! is dead or exiting. It also waits briefly for a live holder, because a process that has just
//! been killed still looks alive.

use std::fs::{self, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use procfs::process::Process;
use procfs::{FromRead, Lock, LockType, Locks};

use super::open_lock_file;
use crate::statefile::names;

/// How long to wait for a lock without a live holder.
const WAIT: Duration = Duration::from_secs(2);
/// How long to wait for a lock whose holder seems alive.
const GRACE: Duration = Duration::from_millis(200);
/// Time between two tries.
const RETRY: Duration = Duration::from_millis(50);
/// `PF_EXITING` in the flags of `/proc/<pid>/stat`.
const EXITING: u32 = 0x4;
/// SIGKILL in the masks of `/proc/<pid>/status`.
const KILL_BIT: u64 = 1 << (libc::SIGKILL - 1);

/// The lock, held while the daemon owns the directory. The kernel releases it when the process
/// exits.
#[derive(Debug)]
pub struct DirLock {
    _file: fs::File,
}

/// Why the directory could not be locked.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another daemon holds the lock.
    #[error(
        "state_dir {dir} is in use by process {holder}: stop that daemon first, and then repeat \
         this command; a second daemon needs a state_dir of its own"
    )]
    Held {
        /// Directory.
        dir: String,
        /// The process id in the lock file, or `?` if the holder has not written it yet.
        holder: String,
    },
    /// The directory is unusable.
    #[error(
        "state_dir {dir} cannot be locked: {why}; expected an existing directory that this user \
         may write to"
    )]
    Unusable {
        /// Directory.
        dir: String,
        /// The operating system's error.
        why: String,
    },
}

/// The file that is locked.
pub fn lock_path(dir: &Path) -> PathBuf {
    dir.join(names::DIR_LOCK)
}

/// Locks the directory, or reports the holder. Blocks for at most [`WAIT`] while the holder may be
/// exiting.
pub fn lock(dir: &Path) -> Result<DirLock, LockError> {
    let named = || dir.display().to_string();
    let unusable = |e: io::Error| LockError::Unusable { dir: named(), why: e.to_string() };
    let mut file = open_lock_file(&lock_path(dir)).map_err(unusable)?;
    let started = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => break,
            Err(TryLockError::Error(e)) => return Err(unusable(e)),
            Err(TryLockError::WouldBlock) => {}
        }
        let written = written_holder(&mut file);
        if started.elapsed() >= wait_limit(dir, written) {
            let holder = written.map_or_else(|| "?".into(), |pid| pid.to_string());
            return Err(LockError::Held { dir: named(), holder });
        }
        thread::sleep(RETRY);
    }
    // The process id only serves error messages, so a full disk must not prevent the start.
    let _ = file
        .set_len(0)
        .and_then(|()| file.rewind())
        .and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(DirLock { _file: file })
}

/// How long to wait for a lock that is taken. `written` is the process id in the lock file.
fn wait_limit(dir: &Path, written: Option<u32>) -> Duration {
    // Prefer the kernel's lock table, because the process id in the file may have been reused.
    let lives = match holder(dir) {
        Some(pid) => is_alive(pid),
        None => written.is_some_and(|pid| pid != std::process::id() && is_alive(pid)),
    };
    if lives { GRACE } else { WAIT }
}

/// The process that holds the lock; `None` also if the kernel does not report it. The lock is not
/// taken, because that could fail a daemon that starts meanwhile.
pub fn holder(dir: &Path) -> Option<u32> {
    let lock = fs::metadata(lock_path(dir)).ok()?;
    let place = (libc::major(lock.dev()), libc::minor(lock.dev()), lock.ino());
    holder_in(&fs::read_to_string("/proc/locks").ok()?, place)
}

/// `place` is the device and the inode of the file.
fn holder_in(table: &str, place: (u32, u32, u64)) -> Option<u32> {
    let is_ours =
        |it: &Lock| it.lock_type == LockType::FLock && (it.devmaj, it.devmin, it.inode) == place;
    // procfs refuses some lines, such as that of a broken lease, so each is parsed alone.
    let lines = table.lines().flat_map(|line| Locks::from_read(line.as_bytes()));
    lines.flat_map(|locks| locks.0).find(is_ours)?.pid?.try_into().ok()
}

/// The process id in the lock file.
fn written_holder(file: &mut fs::File) -> Option<u32> {
    let mut text = String::new();
    file.rewind().ok()?;
    file.take(32).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// Whether a process exists and is not exiting.
fn is_alive(pid: u32) -> bool {
    let Ok(process) = Process::new(pid.cast_signed()) else { return false };
    let (Ok(stat), Ok(status)) = (process.stat(), process.status()) else { return false };
    let is_dead = matches!(stat.state, 'Z' | 'X');
    let is_killed = (status.sigpnd | status.shdpnd) & KILL_BIT != 0;
    !(is_dead || is_killed || stat.flags & EXITING != 0)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_second_daemon_is_told_who_holds_the_directory() {
        let tmp = tempfile::tempdir().unwrap();
        let held = lock(tmp.path()).unwrap();
        let error = lock(tmp.path()).unwrap_err().to_string();
        let pid = std::process::id();
        assert_eq!(wait_limit(tmp.path(), Some(pid)), GRACE, "the holder is alive");
        assert!(error.contains(&format!("is in use by process {pid}:")), "{error}");
        drop(held);
        lock(tmp.path()).unwrap();
        let error = lock(&tmp.path().join("missing")).unwrap_err();
        assert!(matches!(error, LockError::Unusable { .. }), "{error}");
    }

    #[test]
    fn a_line_of_another_kind_does_not_hide_the_holder() {
        let table = "1: -> LEASE  BREAKER   WRITE 9 <none>:0 0 EOF\n\
                     2: FLOCK  ADVISORY  WRITE 4711 fd:01:1234 0 EOF\n";
        assert_eq!(holder_in(table, (0xfd, 1, 1234)), Some(4711));
        assert_eq!(holder_in(table, (0xfd, 1, 1235)), None);
    }

    /// Creates a lock whose holder has exited. This process keeps the descriptor open, as the
    /// kernel does briefly after a kill.
    fn left_behind(dir: &Path) -> fs::File {
        let file = fs::File::create(lock_path(dir)).unwrap();
        let fd = file.as_raw_fd();
        let mut child = Command::new("true");
        // SAFETY: one system call, which is allowed between fork and exec; `fd` is open there.
        unsafe {
            child.pre_exec(move || match libc::flock(fd, libc::LOCK_EX | libc::LOCK_NB) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            });
        }
        let mut child = child.spawn().unwrap();
        writeln!(&file, "{}", child.id()).unwrap();
        assert!(child.wait().unwrap().success());
        file
    }

    #[test]
    fn the_lock_of_a_process_that_is_gone_is_waited_for() {
        let tmp = tempfile::tempdir().unwrap();
        let left = left_behind(tmp.path());
        assert!(fs::File::open(lock_path(tmp.path())).unwrap().try_lock().is_err(), "held");
        let release = thread::spawn(move || {
            thread::sleep(Duration::from_millis(300));
            drop(left);
        });
        let started = Instant::now();
        lock(tmp.path()).unwrap();
        assert!(started.elapsed() >= Duration::from_millis(250));
        release.join().unwrap();
    }

    #[test]
    fn a_lock_that_nobody_lets_go_of_is_reported_in_the_end() {
        let tmp = tempfile::tempdir().unwrap();
        let _left = left_behind(tmp.path());
        let started = Instant::now();
        let error = lock(tmp.path()).unwrap_err();
        assert!(matches!(error, LockError::Held { .. }), "{error}");
        assert!(started.elapsed() >= WAIT);
    }

    #[test]
    fn a_process_is_alive_until_it_is_killed() {
        assert!(is_alive(std::process::id()));
        let mut child = Command::new("sleep").arg("60").stdout(Stdio::null()).spawn().unwrap();
        assert!(is_alive(child.id()));
        child.kill().unwrap();
        assert!(!is_alive(child.id()), "killed, perhaps not ended");
        child.wait().unwrap();
        assert!(!is_alive(child.id()));
    }
}
