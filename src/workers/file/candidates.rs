//! Collects the files that one scan of a file source examines: those that match a glob, and those
//! that may be a followed log under a new name after rotation.

use std::cmp::Reverse;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};

use hashbrown::{HashMap, HashSet};

use super::{is_absent, nanoseconds, unreadable, walk};
use crate::config::FilePlan;
use crate::ingest::file::io::{Followed, Inode, MAX_LISTED, Scan, Skip, Skipped};
use crate::ingest::file::rotation::{self, Logs};

/// A path and the regular file that it led to.
pub(super) struct CandidateFile {
    pub path: PathBuf,
    pub metadata: Metadata,
    /// An archive would be decoded.
    pub decodes: bool,
}

/// Above [`MAX_LISTED`] it keeps the followed files and the newest others.
pub(super) struct Candidates<'a> {
    scan: &'a Scan,
    all: Vec<CandidateFile>,
    /// Inode numbers without their devices, which a reboot may renumber.
    followed: HashSet<u64>,
    pub skipped: Vec<Skipped>,
}

impl<'a> Candidates<'a> {
    pub fn new(scan: &'a Scan) -> Candidates<'a> {
        let followed = scan.followed.iter().map(|it| it.inode.number).collect();
        Candidates { scan, all: Vec::new(), followed, skipped: Vec::new() }
    }

    /// The files that a glob matches.
    pub fn matched(&mut self, plan: &FilePlan) -> Vec<CandidateFile> {
        for pattern in &plan.paths {
            walk::expand(Path::new(pattern.as_str()), &mut |path| {
                let skip = match path {
                    Ok(path) if plan.matches(&path) => self.add(path, u64::MAX),
                    Err((path, error)) if !is_absent(error) => Some(unreadable(path, None, error)),
                    _ => None,
                };
                let has_room = self.skipped.len() < MAX_LISTED;
                self.skipped.extend(skip.filter(|_| has_room));
            });
        }
        self.take()
    }

    /// The siblings of the `logs`, and the searched and followed files, unless they are `seen`.
    pub fn others(
        &mut self,
        logs: &Logs,
        plan: &FilePlan,
        seen: &HashSet<Inode>,
    ) -> Vec<CandidateFile> {
        let scan = self.scan;
        for (directory, since) in &scan.search {
            let why = match self.search(directory, scan.since.min(*since), seen) {
                Ok(()) => continue,
                Err(error) if is_absent(&error) => Skip::MissingDirectory,
                Err(error) => Skip::Unreadable(error.to_string()),
            };
            self.skipped.push(Skipped { path: directory.clone(), inode: None, why });
        }
        for directory in logs.directories() {
            for path in unseen(directory, seen).into_iter().flatten().map(|entry| entry.path()) {
                if logs.name_of(&path, plan).is_some() {
                    self.add(path, scan.since);
                }
            }
        }
        for file in scan.followed.iter().filter(|it| !seen.contains(&it.inode)) {
            self.add(file.path.to_path_buf(), scan.since);
        }
        self.take()
    }

    /// Adds a regular file, which is decoded if it is followed or was modified `since`. Returns why
    /// anything else that exists is left out.
    fn add(&mut self, path: PathBuf, since: u64) -> Option<Skipped> {
        let why = match fs::metadata(&path) {
            Ok(metadata) if metadata.is_file() => {
                let is_recent = nanoseconds(metadata.modified()) >= since;
                let decodes = is_recent || self.followed.contains(&metadata.ino());
                self.all.push(CandidateFile { path, metadata, decodes });
                if self.all.len() >= 2 * MAX_LISTED {
                    self.trim();
                }
                return None;
            }
            Ok(metadata) if metadata.is_dir() => Skip::Directory,
            Ok(_) => Skip::Special,
            Err(error) if is_absent(&error) => return None,
            Err(error) => Skip::Unreadable(error.to_string()),
        };
        Some(Skipped { path: path.into(), inode: None, why })
    }

    /// Adds the files of a directory. An empty one on a device without any followed file is taken
    /// for a mount point, and counts as absent.
    fn search(&mut self, directory: &Path, since: u64, seen: &HashSet<Inode>) -> io::Result<()> {
        // The dot fails if the directory can be listed but not entered.
        let device = fs::metadata(directory.join("."))?.dev();
        for entry in unseen(directory, seen)? {
            if self.add(entry.path(), since).is_some_and(|it| it.why == Skip::Directory) {
                self.search_below(&entry.path(), since, seen);
            }
        }
        let is_mounted = self.scan.followed.iter().any(|it| it.inode.device == device)
            || fs::read_dir(directory)?.next().is_some();
        is_mounted.then_some(()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Adds the files that were moved or rotated into a subdirectory, as by logrotate's `olddir`.
    fn search_below(&mut self, directory: &Path, since: u64, seen: &HashSet<Inode>) {
        for entry in unseen(directory, seen).into_iter().flatten() {
            let bases: Vec<_> = rotation::bases(entry.file_name().as_bytes()).collect();
            let has_log = |base: &Vec<u8>| directory.join(OsStr::from_bytes(base)).exists();
            let is_rotated = !bases.is_empty() && !bases.iter().any(has_log);
            if is_rotated || self.followed.contains(&entry.ino()) {
                self.add(entry.path(), since);
            }
        }
    }

    fn take(&mut self) -> Vec<CandidateFile> {
        self.trim();
        std::mem::take(&mut self.all)
    }

    fn trim(&mut self) {
        if self.all.len() > MAX_LISTED {
            let rank = |it: &Metadata| Reverse((self.followed.contains(&it.ino()), it.mtime()));
            self.all.sort_by_key(|candidate| rank(&candidate.metadata));
            self.all.truncate(MAX_LISTED);
        }
    }
}

/// Adds to `logs` the subdirectories into which a log that was empty has been rotated, as by
/// logrotate's `olddir`. For any other log, the search for its content leads there.
pub(super) fn add_subdirectories(scan: &Scan, logs: &mut Logs) {
    let empty = scan.followed.iter().filter(|it| it.was_empty);
    let empty: HashMap<PathBuf, &Followed> = empty.map(|it| (it.path.to_path_buf(), it)).collect();
    let parents: HashSet<&Path> = empty.keys().filter_map(|path| path.parent()).collect();
    for parent in parents {
        let below = entries(parent).filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir()));
        for path in below.flat_map(|it| entries(&it.path())).map(|it| it.path()) {
            let own = rotation::file_name(&path);
            for base in rotation::bases(own).filter(|base| own.starts_with(base)) {
                let base = OsStr::from_bytes(&base);
                if let Some(file) = empty.get(&parent.join(base))
                    && !path.with_file_name(base).exists()
                {
                    logs.add(&path, &file.name, true);
                }
            }
        }
    }
}

/// What can be listed of a directory.
fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

fn unseen<'a>(
    directory: &Path,
    seen: &'a HashSet<Inode>,
) -> io::Result<impl Iterator<Item = fs::DirEntry> + use<'a>> {
    let device = fs::metadata(directory)?.dev();
    let entries = fs::read_dir(directory)?.flatten();
    Ok(entries.filter(move |entry| !seen.contains(&Inode { device, number: entry.ino() })))
}
