//! A worst-case model of a disk, for the tests of a save.
//!
//! Until a sync, written sectors persist in any order, torn, or not at all. A failed sync drops
//! them: the next sync succeeds without writing them. A crash keeps any subset of the directory
//! changes since the last directory sync.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::store::{Errno, Op};

const SECTOR: usize = 512;

/// A fault injected into one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The operation fails. A failed sync drops its dirty sectors.
    Fails(i32),
    /// Performed and reported as failed.
    HappensAndFails(i32),
    /// Only this many bytes are written.
    Short(usize),
    /// Not performed and reported as done.
    Lies,
}

/// The content of an unsynced sector after a crash.
#[derive(Clone, Copy, Debug)]
pub enum Survival {
    /// The old content.
    Old,
    /// The new content.
    New,
    /// Half of the new content.
    Torn,
}

#[derive(Clone, Debug, Default)]
struct Inode {
    data: Vec<u8>,
    platter: Vec<u8>,
    dirty: BTreeSet<usize>,
}

#[derive(Clone, Debug)]
enum Change {
    Link(PathBuf, usize),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf, usize),
}

/// Where O_DIRECT is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direct {
    /// Nowhere.
    Works,
    /// By `open`.
    RefusedAtOpen,
    /// By the first write.
    RefusedAtWrite,
}

/// Files and directory entries, each with its volatile and its durable state.
#[derive(Clone, Debug)]
pub struct Disk {
    inodes: BTreeMap<usize, Inode>,
    last_inode: usize,
    names: BTreeMap<PathBuf, usize>,
    platter_names: BTreeMap<PathBuf, usize>,
    pending: Vec<Change>,
    /// The open files, by save number.
    open: BTreeMap<u64, (usize, bool)>,
    direct: Direct,
}

impl Disk {
    /// An empty disk.
    pub fn new(direct: Direct) -> Disk {
        Disk {
            inodes: BTreeMap::new(),
            last_inode: 0,
            names: BTreeMap::new(),
            platter_names: BTreeMap::new(),
            pending: Vec::new(),
            open: BTreeMap::new(),
            direct,
        }
    }

    /// Adds a durable file, and makes all directory entries durable.
    pub fn put(&mut self, path: &Path, bytes: &[u8]) {
        let inode = Inode { data: bytes.to_vec(), platter: bytes.to_vec(), dirty: BTreeSet::new() };
        let inode = self.add(inode);
        self.names.insert(path.to_owned(), inode);
        self.sync_names();
    }

    /// The content that a reader sees before any crash.
    pub fn read(&self, path: &Path) -> Option<&[u8]> {
        self.names.get(path).map(|inode| &*self.inodes[inode].data)
    }

    /// Every name, in order.
    pub fn names(&self) -> impl Iterator<Item = &Path> {
        self.names.keys().map(PathBuf::as_path)
    }

    /// The number of directory changes that a crash may lose.
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Simulates a process exit, which closes files and loses nothing.
    pub fn close_all(&mut self) {
        self.open.clear();
    }

    /// One operation of the save with this number.
    pub fn perform(
        &mut self,
        save: u64,
        op: &Op,
        image: &[u8],
        fault: Option<Fault>,
    ) -> Result<usize, Errno> {
        match fault {
            Some(Fault::Fails(errno)) => {
                if let (Op::Sync, Some((inode, _))) = (op, self.open.get(&save)) {
                    self.inodes.entry(*inode).or_default().dirty.clear();
                }
                if matches!(op, Op::Close) {
                    self.open.remove(&save);
                }
                Err(Errno(errno))
            }
            Some(Fault::HappensAndFails(errno)) => {
                let _ = self.apply(save, op, image, usize::MAX);
                Err(Errno(errno))
            }
            Some(Fault::Lies) => Ok(0),
            Some(Fault::Short(bytes)) => self.apply(save, op, image, bytes),
            None => self.apply(save, op, image, usize::MAX),
        }
    }

    /// The disk after a power loss. `kept` selects the directory changes that persist, in order,
    /// and `survival` decides each unsynced sector.
    pub fn crash(
        &self,
        mut kept: impl FnMut(usize) -> bool,
        mut survival: impl FnMut(usize) -> Survival,
    ) -> Disk {
        let mut names = self.platter_names.clone();
        let kept = self.pending.iter().enumerate().filter(|(n, _)| kept(*n));
        kept.for_each(|(_, change)| change.apply(&mut names));
        let after = |(n, inode): (&usize, &Inode)| (*n, inode.after_crash(&mut survival));
        let inodes = self.inodes.iter().map(after).collect();
        let mut disk = Disk {
            inodes,
            last_inode: self.last_inode,
            platter_names: names.clone(),
            names,
            pending: Vec::new(),
            open: BTreeMap::new(),
            direct: self.direct,
        };
        disk.drop_unnamed();
        disk
    }

    fn apply(&mut self, save: u64, op: &Op, image: &[u8], limit: usize) -> Result<usize, Errno> {
        match op {
            Op::Open { path, direct, .. } => {
                assert!(!self.open.contains_key(&save), "one file at a time");
                if self.names.contains_key(path) {
                    return Err(Errno(libc::EEXIST));
                }
                let inode = self.add(Inode::default());
                self.change(Change::Link(path.clone(), inode));
                if *direct && self.direct == Direct::RefusedAtOpen {
                    return Err(Errno(libc::EINVAL));
                }
                self.open.insert(save, (inode, *direct));
            }
            Op::Write { range } => {
                let (inode, direct) = self.open[&save];
                if direct {
                    assert!(range.start % 4096 == 0 && range.len() % 4096 == 0, "whole blocks");
                    if self.direct == Direct::RefusedAtWrite {
                        return Err(Errno(libc::EINVAL));
                    }
                }
                let taken = range.len().min(limit);
                let bytes = &image[range.start..range.start + taken];
                self.inodes.entry(inode).or_default().write(range.start, bytes);
                return Ok(taken);
            }
            Op::Sync => {
                let (inode, _) = self.open[&save];
                self.inodes.entry(inode).or_default().sync();
            }
            Op::Close => {
                self.open.remove(&save).expect("an open file");
            }
            Op::Rename { from, to } => {
                let inode = *self.names.get(from).ok_or(Errno(libc::ENOENT))?;
                self.change(Change::Rename(from.clone(), to.clone(), inode));
            }
            Op::SyncDir { .. } => self.sync_names(),
            Op::Unlink { path } => {
                if !self.names.contains_key(path) {
                    return Err(Errno(libc::ENOENT));
                }
                self.change(Change::Unlink(path.clone()));
            }
            Op::Done | Op::Failed(_) => unreachable!("not an operation"),
        }
        Ok(0)
    }

    fn add(&mut self, inode: Inode) -> usize {
        self.last_inode += 1;
        self.inodes.insert(self.last_inode, inode);
        self.last_inode
    }

    fn change(&mut self, change: Change) {
        change.apply(&mut self.names);
        self.pending.push(change);
    }

    fn sync_names(&mut self) {
        self.platter_names = self.names.clone();
        self.pending.clear();
        self.drop_unnamed();
    }

    /// Drops unlinked files that are no longer open.
    fn drop_unnamed(&mut self) {
        let names = &self.names;
        let open = &self.open;
        let is_open = |inode: &usize| open.values().any(|(held, _)| held == inode);
        self.inodes.retain(|inode, _| names.values().any(|n| n == inode) || is_open(inode));
    }
}

impl Change {
    fn apply(&self, names: &mut BTreeMap<PathBuf, usize>) {
        match self {
            Change::Link(path, inode) => {
                names.insert(path.clone(), *inode);
            }
            Change::Unlink(path) => {
                names.remove(path);
            }
            // This applies even if the crash lost the file's previous name.
            Change::Rename(from, to, inode) => {
                names.remove(from);
                names.insert(to.clone(), *inode);
            }
        }
    }
}

impl Inode {
    fn write(&mut self, at: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let end = at + bytes.len();
        self.data.resize(self.data.len().max(end), 0);
        self.data[at..end].copy_from_slice(bytes);
        self.dirty.extend(at / SECTOR..end.div_ceil(SECTOR));
    }

    fn sync(&mut self) {
        for sector in std::mem::take(&mut self.dirty) {
            self.settle(sector, Survival::New);
        }
    }

    fn after_crash(&self, survival: &mut impl FnMut(usize) -> Survival) -> Inode {
        let mut after = self.clone();
        for sector in std::mem::take(&mut after.dirty) {
            after.settle(sector, survival(sector));
        }
        after.data = after.platter.clone();
        after
    }

    fn settle(&mut self, sector: usize, survival: Survival) {
        let start = sector * SECTOR;
        let end = (start + SECTOR).min(self.data.len());
        let end = match survival {
            Survival::Old => return,
            Survival::New => end,
            Survival::Torn => start + (end - start) / 2,
        };
        self.platter.resize(self.platter.len().max(end), 0);
        self.platter[start..end].copy_from_slice(&self.data[start..end]);
    }
}
