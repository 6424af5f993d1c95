//! The atomic write of a state file, as a state machine over file operations.
//!
//! ```text
//!   open temp ──▶ write … ──▶ sync ──▶ close ──▶ rename ──▶ sync_dir ──▶ Done
//!     │  ▲          │           │        │         │           │
//!     │  └─ unlink ◀┤ O_DIRECT  └────────┴─────────┤           └──────▶ Failed
//!     └─────────────┘ refused                      └─▶ (close, unlink) ─▶ Failed
//! ```
//! Each save creates a new temporary file with `O_EXCL`. One that a crash has left is removed, and
//! never read or written. A failed sync ends the save and is not retried, because the kernel may
//! have dropped the pages and would then report success. The old file is untouched until the
//! rename. The driver performs each operation and reports its result.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use super::format::BLOCK;
use super::names::{file_name, temporary};
use crate::sabotage::Sabotage;

/// Permissions of a state file.
pub const MODE: u32 = 0o600;
/// The most retries of interrupted operations in one save.
const MAX_INTERRUPTS: u32 = 16;

/// Why a save failed. Either the old file is still in place, or the new one is but may not survive
/// a power loss. Both hold a complete state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SaveError {
    /// ENOSPC or EDQUOT at any step.
    #[error("disk full at {step} of {path}")]
    DiskFull {
        /// The operation that failed, as [`Op::step`] names it.
        step: &'static str,
        /// The path that the operation was applied to.
        path: String,
    },
    /// Any other error. A failed fsync is never retried within its save.
    #[error("{step} of {path} failed: {why}")]
    Io {
        /// The operation that failed, as [`Op::step`] names it.
        step: &'static str,
        /// The path that the operation was applied to.
        path: String,
        /// The operating system's error.
        why: String,
    },
}

/// An error number of the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Errno(pub i32);

impl From<&io::Error> for Errno {
    fn from(error: &io::Error) -> Errno {
        Errno(error.raw_os_error().unwrap_or(libc::EIO))
    }
}

impl fmt::Display for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        io::Error::from_raw_os_error(self.0).fmt(f)
    }
}

/// The next file operation of a save.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Open for writing, `O_CREAT | O_EXCL`, and `O_DIRECT` if `direct`.
    Open {
        /// The temporary file.
        path: PathBuf,
        /// Whether to bypass the page cache.
        direct: bool,
        /// The permission bits of the new file.
        mode: u32,
    },
    /// Write these bytes of the image at the same offset. The result is the number of bytes
    /// written.
    Write {
        /// The byte range, which is the same in the image and in the file. With `O_DIRECT` it
        /// starts at a block boundary.
        range: Range<usize>,
    },
    /// `fdatasync` of the open file.
    Sync,
    /// Close the open file.
    Close,
    /// `rename`.
    Rename {
        /// The temporary file.
        from: PathBuf,
        /// The state file that it replaces.
        to: PathBuf,
    },
    /// `fsync` of the directory.
    SyncDir {
        /// The directory of the state file.
        path: PathBuf,
    },
    /// Remove the temp file.
    Unlink {
        /// The temporary file.
        path: PathBuf,
    },
    /// The new state is durable.
    Done,
    /// The save failed.
    Failed(SaveError),
}

impl Op {
    /// The operation's name in errors, logs and fault rules.
    pub fn step(&self) -> &'static str {
        match self {
            Op::Open { .. } => "open",
            Op::Write { .. } => "write",
            Op::Sync => "sync",
            Op::Close => "close",
            Op::Rename { .. } => "rename",
            Op::SyncDir { .. } => "sync_dir",
            Op::Unlink { .. } => "unlink",
            Op::Done => "done",
            Op::Failed(_) => "failed",
        }
    }
}

/// One save of a state file, from opening the temporary file to syncing the directory.
#[derive(Debug)]
pub struct Save {
    dir: PathBuf,
    temp: PathBuf,
    file: PathBuf,
    /// The complete content of the new file.
    image: Vec<u8>,
    direct: bool,
    refused_direct: bool,
    stale_removed: bool,
    interrupts: u32,
    step: SaveStep,
}

#[derive(Clone, Debug)]
enum SaveStep {
    Open,
    Write {
        done: usize,
    },
    Sync,
    Close,
    Rename,
    SyncDir,
    /// Close, then [`SaveStep::Remove`].
    Abandon(AfterRemoval),
    /// Unlink the temp file, then continue as given.
    Remove(AfterRemoval),
    Done,
    Failed(SaveError),
}

/// The step after the temp file is removed.
#[derive(Clone, Debug)]
enum AfterRemoval {
    Reopen,
    Fail(SaveError),
}

impl Save {
    /// Starts a save of `image` as the file of `source` on `shard`. `direct` bypasses the page
    /// cache.
    pub fn new(dir: &Path, source: &str, shard: u16, image: Vec<u8>, direct: bool) -> Save {
        let file = dir.join(file_name(source, shard));
        debug_assert_eq!(image.len() % BLOCK, 0, "format::encode pads to whole blocks");
        Save {
            dir: dir.to_owned(),
            temp: temporary(&file),
            file,
            image,
            direct,
            refused_direct: false,
            stale_removed: false,
            interrupts: 0,
            step: SaveStep::Open,
        }
    }

    /// The bytes that [`Op::Write`] refers to.
    pub fn image(&self) -> &[u8] {
        &self.image
    }

    /// The state file, for logs.
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// True once `O_DIRECT` was refused: later saves into this directory need not try it.
    pub fn refused_direct(&self) -> bool {
        self.refused_direct
    }

    /// The operation to perform now. Its result goes to [`Save::on_result`]; `Done` and `Failed`
    /// are final and have none.
    pub fn next_op(&self) -> Op {
        match &self.step {
            SaveStep::Open => Op::Open { path: self.temp.clone(), direct: self.direct, mode: MODE },
            SaveStep::Write { done } => Op::Write { range: *done..self.image.len() },
            SaveStep::Sync => Op::Sync,
            SaveStep::Close | SaveStep::Abandon(_) => Op::Close,
            SaveStep::Rename => Op::Rename { from: self.temp.clone(), to: self.file.clone() },
            SaveStep::SyncDir => Op::SyncDir { path: self.dir.clone() },
            SaveStep::Remove(_) => Op::Unlink { path: self.temp.clone() },
            SaveStep::Done => Op::Done,
            SaveStep::Failed(error) => Op::Failed(error.clone()),
        }
    }

    /// Handles the result of [`Save::next_op`]: the byte count for a write, and any number for
    /// other operations.
    pub fn on_result(&mut self, result: Result<usize, Errno>) {
        let result = match result {
            Err(Errno(libc::EINTR)) if self.may_repeat() => return,
            other => other,
        };
        self.step = match (self.step.clone(), result) {
            (SaveStep::Open, result) => self.opened(result),
            (SaveStep::Write { done }, result) => self.written(done, result),
            (SaveStep::Sync, Ok(_)) => SaveStep::Close,
            (SaveStep::Sync, Err(_)) if Sabotage::FsyncRetried.is_on() => SaveStep::Sync,
            (SaveStep::Sync, Err(e)) => SaveStep::Abandon(AfterRemoval::Fail(self.error(e))),
            // Linux closes the file even on EINTR, and the data is already synced.
            (SaveStep::Close, Ok(_) | Err(Errno(libc::EINTR))) => SaveStep::Rename,
            (SaveStep::Close | SaveStep::Rename, Err(e)) => {
                SaveStep::Remove(AfterRemoval::Fail(self.error(e)))
            }
            (SaveStep::Rename, Ok(_)) => SaveStep::SyncDir,
            (SaveStep::SyncDir, Ok(_)) => SaveStep::Done,
            (SaveStep::SyncDir, Err(e)) => SaveStep::Failed(self.error(e)),
            (SaveStep::Abandon(after), _) => SaveStep::Remove(after),
            (SaveStep::Remove(after), result) => self.removed(after, result),
            (last @ (SaveStep::Done | SaveStep::Failed(_)), _) => last,
        };
    }

    fn opened(&mut self, result: Result<usize, Errno>) -> SaveStep {
        match result {
            Ok(_) => SaveStep::Write { done: 0 },
            // Remove a stale file only once. If it reappears, a second daemon is running.
            Err(Errno(libc::EEXIST)) if !self.stale_removed => {
                self.stale_removed = true;
                SaveStep::Remove(AfterRemoval::Reopen)
            }
            // The kernel may have created the file before it refused `O_DIRECT`, so remove it
            // first.
            Err(e) if self.refuses_direct(e) => SaveStep::Remove(AfterRemoval::Reopen),
            Err(e) => SaveStep::Failed(self.error(e)),
        }
    }

    fn written(&mut self, done: usize, result: Result<usize, Errno>) -> SaveStep {
        match result {
            Ok(n) if n >= self.image.len() - done => SaveStep::Sync,
            Ok(n) => {
                let taken = done + n;
                // A direct write must start at a block boundary, so a partial block is written
                // again.
                let next = if self.direct { taken - taken % BLOCK } else { taken };
                if next > done {
                    return SaveStep::Write { done: next };
                }
                if self.refuses_direct(Errno(libc::EINVAL)) {
                    return SaveStep::Abandon(AfterRemoval::Reopen);
                }
                let why = format!("nothing written at {done} of {} bytes", self.image.len());
                SaveStep::Abandon(AfterRemoval::Fail(self.io_error(why)))
            }
            Err(e) if self.refuses_direct(e) => SaveStep::Abandon(AfterRemoval::Reopen),
            Err(e) => SaveStep::Abandon(AfterRemoval::Fail(self.error(e))),
        }
    }

    fn removed(&mut self, after: AfterRemoval, result: Result<usize, Errno>) -> SaveStep {
        match (after, result) {
            // The save has already failed. The next save removes any leftover file.
            (AfterRemoval::Fail(error), _) => SaveStep::Failed(error),
            (AfterRemoval::Reopen, Ok(_) | Err(Errno(libc::ENOENT))) => SaveStep::Open,
            (AfterRemoval::Reopen, Err(e)) => SaveStep::Failed(self.error(e)),
        }
    }

    /// Falls back to buffered writes if this error means that the file system has no O_DIRECT.
    fn refuses_direct(&mut self, errno: Errno) -> bool {
        // EOPNOTSUPP and ENOTSUP are one number on Linux.
        let refused = self.direct && matches!(errno.0, libc::EINVAL | libc::EOPNOTSUPP);
        if refused {
            self.direct = false;
            self.refused_direct = true;
        }
        refused
    }

    fn may_repeat(&mut self) -> bool {
        // An interrupted sync may have lost pages, and an interrupted close has taken effect, so
        // neither is retried.
        let repeatable = !matches!(
            self.step,
            SaveStep::Sync | SaveStep::SyncDir | SaveStep::Close | SaveStep::Abandon(_)
        );
        self.interrupts += u32::from(repeatable);
        repeatable && self.interrupts <= MAX_INTERRUPTS
    }

    fn error(&self, errno: Errno) -> SaveError {
        match errno.0 {
            libc::ENOSPC | libc::EDQUOT => {
                SaveError::DiskFull { step: self.next_op().step(), path: self.path() }
            }
            _ => self.io_error(errno.to_string()),
        }
    }

    fn io_error(&self, why: String) -> SaveError {
        SaveError::Io { step: self.next_op().step(), path: self.path(), why }
    }

    /// The path that the current step operates on.
    fn path(&self) -> String {
        let path = match self.step {
            SaveStep::SyncDir => &self.dir,
            SaveStep::Rename => &self.file,
            _ => &self.temp,
        };
        path.display().to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::super::StateFile;
    use super::super::format::decode;
    use super::super::model_disk::{Direct, Disk, Fault, Survival};
    use super::super::samples::full_state;
    use super::*;
    use std::sync::LazyLock;

    const DIR: &str = "/state";
    const FILE: &str = "/state/orders.5.state";
    const TEMP: &str = "/state/orders.5.state.tmp";
    const ERRNOS: [i32; 5] = [libc::EIO, libc::ENOSPC, libc::EDQUOT, libc::EROFS, libc::EACCES];
    const DIRECTS: [Direct; 3] = [Direct::Works, Direct::RefusedAtOpen, Direct::RefusedAtWrite];

    /// A state whose length in blocks changes from one generation to the next.
    fn state(generation: u64) -> StateFile {
        let mut state = StateFile { generation, ..full_state() };
        let feed = state.feeds[0].clone();
        for partition in 0..(generation % 3) as u32 * 10 {
            let mut more = feed.clone();
            more.partition = 100 + partition;
            state.feeds.push(more);
        }
        state
    }

    /// By generation, as many as the tests use.
    static IMAGES: LazyLock<Vec<Vec<u8>>> =
        LazyLock::new(|| (0..40).map(|generation| state(generation).encode()).collect());

    fn save(generation: u64) -> Save {
        Save::new(Path::new(DIR), "orders", 5, IMAGES[generation as usize].clone(), true)
    }

    /// Runs one save to completion. `fault` gets each operation's number, and `after` gets the disk
    /// after each operation.
    fn run(
        disk: &mut Disk,
        save: &mut Save,
        mut fault: impl FnMut(usize, &Op) -> Option<Fault>,
        mut after: impl FnMut(&Disk),
    ) -> (Result<(), SaveError>, Vec<Op>) {
        let mut ops = Vec::new();
        loop {
            let op = save.next_op();
            match &op {
                Op::Done => return (Ok(()), ops),
                Op::Failed(error) => return (Err(error.clone()), ops),
                _ => {}
            }
            assert!(ops.len() < 50, "bounded: {ops:?}");
            let result = disk.perform(0, &op, save.image(), fault(ops.len(), &op));
            ops.push(op);
            save.on_result(result);
            after(disk);
        }
    }

    /// The generations that a reader may find after a power loss right now. `Err` names a file
    /// that does not decode.
    fn generations_after_crash(disk: &Disk) -> Result<Vec<Option<u64>>, String> {
        let mut found = Vec::new();
        for kept in 0..1 << disk.pending() {
            for seed in 0..5 {
                let mut rng = fastrand::Rng::with_seed(seed);
                let after = disk.crash(
                    |n| kept >> n & 1 == 1,
                    |_| match seed {
                        0 => Survival::Old,
                        1 => Survival::New,
                        2 => Survival::Torn,
                        _ => *rng
                            .choice([Survival::Old, Survival::New, Survival::Torn].iter())
                            .unwrap(),
                    },
                );
                found.push(generation(&after)?);
            }
        }
        found.sort_unstable();
        found.dedup();
        Ok(found)
    }

    fn generation(disk: &Disk) -> Result<Option<u64>, String> {
        let Some(bytes) = disk.read(Path::new(FILE)) else { return Ok(None) };
        // Skip decoding for a known image, because this runs about 100,000 times.
        if let Some(known) = IMAGES.iter().position(|image| image == bytes) {
            return Ok(Some(known as u64));
        }
        let read = decode(bytes, FILE).map_err(|e| e.to_string())?;
        assert_eq!(read, state(read.generation), "whole, whatever generation it is");
        Ok(Some(read.generation))
    }

    fn disk(direct: Direct, old: Option<u64>, stale_temp: bool) -> Disk {
        let mut disk = Disk::new(direct);
        if let Some(old) = old {
            disk.put(Path::new(FILE), &state(old).encode());
        }
        if stale_temp {
            disk.put(Path::new(TEMP), &state(99).encode()[..1000]);
        }
        disk
    }

    #[test]
    fn order_of_one_save_is_write_sync_rename_syncdir() {
        let mut disk = disk(Direct::Works, Some(1), false);
        let (result, ops) = run(&mut disk, &mut save(2), |_, _| None, |_| ());
        let image = state(2).encode().len();
        let temp = PathBuf::from(TEMP);
        let file = PathBuf::from(FILE);
        assert_eq!(result, Ok(()));
        assert_eq!(
            ops,
            [
                Op::Open { path: temp.clone(), direct: true, mode: 0o600 },
                Op::Write { range: 0..image },
                Op::Sync,
                Op::Close,
                Op::Rename { from: temp, to: file },
                Op::SyncDir { path: DIR.into() },
            ]
        );
    }

    #[test]
    fn a_crash_after_any_step_leaves_the_old_or_the_new_state() {
        for direct in DIRECTS {
            for (old, stale) in [(None, false), (None, true), (Some(1), false), (Some(4), true)] {
                let mut disk = disk(direct, old, stale);
                let mut save = save(5);
                let (result, _) = run(
                    &mut disk,
                    &mut save,
                    |_, _| None,
                    |disk| {
                        let found = generations_after_crash(disk).unwrap();
                        assert!(found.iter().all(|g| *g == old || *g == Some(5)), "{found:?}");
                        assert!(generation(disk).unwrap().max(old) >= old, "running reader");
                    },
                );
                assert_eq!(result, Ok(()));
                assert_eq!(save.refused_direct(), direct != Direct::Works);
                assert_eq!(generations_after_crash(&disk).unwrap(), [Some(5)], "durable");
            }
        }
    }

    #[test]
    fn torn_temp_file_never_wins() {
        let mut disk = disk(Direct::Works, Some(1), true);
        let eio = |_: usize, op: &Op| matches!(op, Op::Sync).then_some(Fault::Fails(libc::EIO));
        assert!(run(&mut disk, &mut save(2), eio, |_| ()).0.is_err());
        let after = disk.crash(|_| true, |_| Survival::Torn);
        assert_eq!(generation(&after), Ok(Some(1)));
        let mut after = after;
        assert_eq!(run(&mut after, &mut save(3), |_, _| None, |_| ()).0, Ok(()));
        assert_eq!(generations_after_crash(&after).unwrap(), [Some(3)]);
    }

    /// Injects every kind of fault at every step, with and without a second fault directly after
    /// it.
    #[test]
    fn an_error_at_any_step_keeps_a_whole_state_and_the_next_save_succeeds() {
        for case in 0..3 * 2 * 2 * 2 * 2 {
            let direct = DIRECTS[case / 16];
            let bit = |n: usize| case >> n & 1 == 1;
            let errno = if bit(0) { libc::ENOSPC } else { libc::EIO };
            for step in 0..10 {
                one_fault(direct, bit(1), errno, bit(2), step..=step + usize::from(bit(3)));
            }
        }
    }

    fn one_fault(
        direct: Direct,
        stale: bool,
        errno: i32,
        happens: bool,
        steps: std::ops::RangeInclusive<usize>,
    ) {
        let mut disk = disk(direct, Some(1), stale);
        let fault = |n: usize, op: &Op| {
            // An open or a sync that fails never takes effect.
            let happens = happens && !matches!(op, Op::Open { .. } | Op::Sync);
            let fault = if happens { Fault::HappensAndFails(errno) } else { Fault::Fails(errno) };
            steps.contains(&n).then_some(fault)
        };
        let (result, ops) = run(&mut disk, &mut save(2), fault, |disk| {
            let found = generations_after_crash(disk).unwrap();
            assert!(found.iter().all(|g| matches!(g, Some(1 | 2))), "{found:?}");
        });
        match (&result, ops.get(*steps.start())) {
            (Err(error), Some(_)) => {
                let full = matches!(error, SaveError::DiskFull { .. });
                assert_eq!(full, errno == libc::ENOSPC, "{error}");
                let failed = &ops[*steps.start()..ops.len().min(steps.end() + 1)];
                let named = failed.iter().any(|op| error.to_string().contains(op.step()));
                assert!(named, "{error} at {failed:?}");
            }
            // A failed close is harmless when the save falls back to buffered writes.
            (Ok(()), Some(Op::Close)) if direct == Direct::RefusedAtWrite => {}
            (Ok(()), Some(op)) => panic!("{op:?} failed and the save succeeded: {ops:?}"),
            (result, None) => assert_eq!(*result, Ok(()), "the save ended before the fault"),
        }
        let syncs = ops.iter().filter(|op| matches!(op, Op::Sync)).count();
        assert!(syncs <= 1, "{ops:?}");

        let (result, _) = run(&mut disk, &mut save(3), |_, _| None, |_| ());
        assert_eq!(result, Ok(()), "after {ops:?}");
        assert_eq!(generations_after_crash(&disk).unwrap(), [Some(3)]);
        assert!(disk.read(Path::new(TEMP)).is_none());
    }

    #[test]
    fn a_full_disk_or_quota_is_told_from_other_errors() {
        for errno in ERRNOS {
            let fault = |n: usize, _: &Op| (n == 1).then_some(Fault::Fails(errno));
            let error = run(&mut disk(Direct::Works, None, false), &mut save(2), fault, |_| ()).0;
            let full = matches!(error, Err(SaveError::DiskFull { .. }));
            assert_eq!(full, [libc::ENOSPC, libc::EDQUOT].contains(&errno), "{error:?}");
        }
    }

    #[test]
    fn a_failed_sync_is_never_followed_by_another_of_the_same_file() {
        let fails = |_: usize, op: &Op| matches!(op, Op::Sync).then_some(Fault::Fails(libc::EIO));
        let mut disk = disk(Direct::Works, Some(1), false);
        let (result, ops) = run(&mut disk, &mut save(2), fails, |_| ());
        let steps: Vec<_> = ops.iter().map(Op::step).collect();
        assert_eq!(steps, ["open", "write", "sync", "close", "unlink"]);
        let error = result.unwrap_err().to_string();
        assert_eq!(
            error,
            "sync of /state/orders.5.state.tmp failed: Input/output error (os error 5)"
        );
        assert_eq!(generation(&disk), Ok(Some(1)));

        // Even when the temp file could not be removed, the next save makes a new one.
        let mut again = disk.clone();
        again.put(Path::new(TEMP), b"left behind");
        let (result, ops) = run(&mut again, &mut save(3), |_, _| None, |_| ());
        let steps: Vec<_> = ops.iter().map(Op::step).collect();
        assert_eq!(steps[..3], ["open", "unlink", "open"]);
        assert_eq!(result, Ok(()));
    }

    #[test]
    fn short_writes_go_on_at_whole_blocks() {
        let image = state(2).encode().len();
        assert!(image >= 2 * BLOCK);
        let short = |n: usize, _: &Op| (n == 1).then_some(Fault::Short(BLOCK + 700));
        let mut disk = disk(Direct::Works, None, false);
        let (result, ops) = run(&mut disk, &mut save(2), short, |_| ());
        assert_eq!(result, Ok(()));
        assert_eq!(ops[2], Op::Write { range: BLOCK..image });
        assert_eq!(generation(&disk), Ok(Some(2)));
    }

    #[test]
    fn direct_writes_that_take_nothing_fall_back_and_buffered_ones_fail() {
        let stuck = |_: usize, op: &Op| matches!(op, Op::Write { .. }).then_some(Fault::Short(100));
        let mut disk = disk(Direct::Works, None, false);
        let mut save_2 = save(2);
        let (result, _) = run(&mut disk, &mut save_2, stuck_until_buffered(), |_| ());
        assert_eq!((result, save_2.refused_direct()), (Ok(()), true));
        assert_eq!(generation(&disk), Ok(Some(2)));

        // Buffered writes may advance by any number of bytes except zero.
        let mut save_4 = Save::new(Path::new(DIR), "orders", 5, vec![0; BLOCK], false);
        let (result, ops) = run(&mut disk, &mut save_4, stuck, |_| ());
        assert_eq!((result, ops.len()), (Ok(()), 1 + BLOCK.div_ceil(100) + 4));
        let none = |_: usize, op: &Op| matches!(op, Op::Write { .. }).then_some(Fault::Short(0));
        let mut save_5 = Save::new(Path::new(DIR), "orders", 5, vec![0; BLOCK], false);
        let error = run(&mut disk, &mut save_5, none, |_| ()).0.unwrap_err();
        assert!(error.to_string().contains("nothing written at 0 of 4096 bytes"), "{error}");
    }

    fn stuck_until_buffered() -> impl FnMut(usize, &Op) -> Option<Fault> {
        let mut direct = false;
        move |_, op| {
            if let Op::Open { direct: d, .. } = op {
                direct = *d;
            }
            (direct && matches!(op, Op::Write { .. })).then_some(Fault::Short(100))
        }
    }

    #[test]
    fn interrupted_operations_start_again_and_not_for_ever() {
        let once =
            |n: usize, _: &Op| (n.is_multiple_of(2) && n < 4).then_some(Fault::Fails(libc::EINTR));
        let mut on_disk = disk(Direct::Works, Some(1), false);
        assert_eq!(run(&mut on_disk, &mut save(2), once, |_| ()).0, Ok(()));

        let always = |_: usize, _: &Op| Some(Fault::Fails(libc::EINTR));
        let (result, ops) = run(&mut on_disk, &mut save(3), always, |_| ());
        assert!(result.is_err() && ops.len() <= 1 + MAX_INTERRUPTS as usize, "{ops:?}");

        let sync = |_: usize, op: &Op| matches!(op, Op::Sync).then_some(Fault::Fails(libc::EINTR));
        assert!(run(&mut on_disk, &mut save(4), sync, |_| ()).0.is_err());
        assert_eq!(generation(&on_disk), Ok(Some(2)));
    }

    /// Checks I4 over long histories: a generation reported as durable survives any fault.
    #[test]
    fn generations_only_grow_through_faults_and_crashes() {
        for seed in 0..300 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut disk = disk(DIRECTS[rng.usize(..3)], None, false);
            let mut durable = None;
            for next in 1..=30 {
                let fault = |rng: &mut fastrand::Rng, op: &Op| match (rng.u8(..20), op) {
                    (0, Op::Open { .. } | Op::Sync) => {
                        Some(Fault::Fails(*rng.choice(&ERRNOS).unwrap()))
                    }
                    (0, _) => Some(Fault::HappensAndFails(*rng.choice(&ERRNOS).unwrap())),
                    (1, _) => Some(Fault::Fails(*rng.choice(&ERRNOS).unwrap())),
                    (2, Op::Write { .. }) => Some(Fault::Short(rng.usize(..20_000))),
                    (3, _) => Some(Fault::Fails(libc::EINTR)),
                    _ => None,
                };
                let cut = rng.usize(..12);
                let mut crashed = None;
                let mut faults = rng.fork();
                let mut n = 0;
                let (result, _) = run(
                    &mut disk,
                    &mut save(next),
                    |_, op| fault(&mut faults, op),
                    |disk| {
                        n += 1;
                        if n == cut {
                            crashed = Some(disk.clone());
                        }
                    },
                );
                if let Some(before) = crashed {
                    let kept = rng.u32(..);
                    disk = before.crash(
                        |n| kept >> n & 1 == 1,
                        |_| {
                            *rng.choice([Survival::Old, Survival::New, Survival::Torn].iter())
                                .unwrap()
                        },
                    );
                } else if result.is_ok() {
                    durable = Some(next);
                }
                let found = generation(&disk).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
                assert!(found >= durable, "seed {seed}: {found:?} after {durable:?}");
            }
        }
    }

    /// The model must detect a wrong order of operations.
    #[test]
    fn the_model_finds_a_save_that_skips_a_sync() {
        for lie in ["sync", "sync_dir"] {
            let lies = |_: usize, op: &Op| (op.step() == lie).then_some(Fault::Lies);
            let mut disk = disk(Direct::Works, Some(1), false);
            assert_eq!(run(&mut disk, &mut save(2), lies, |_| ()).0, Ok(()));
            assert_ne!(generations_after_crash(&disk), Ok(vec![Some(2)]), "{lie}");
        }
    }
}
