//! Holds the working state of the registry while it compares one directory listing with its
//! entries. It records which file belongs to which entry, and searches for the renamed file, copy
//! or archive that holds the content of a missing file.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};

use super::entry::{Entry, Origin, Stage};
use super::io::{Found, HEAD_BYTES, Inode, Listing, Packing, Skip};
use super::report::Changes;
use super::rotation;
use crate::time::Millis;

type Entries = BTreeMap<u64, Entry>;

pub(super) struct Round<'a> {
    pub now: Millis,
    pub listing: &'a Listing,
    /// The entry of which lines are still in memory.
    pub busy: Option<u64>,
    /// The entry that each file belongs to.
    pub claimed: HashMap<Inode, u64>,
    /// Archives of files that can still be read without them.
    pub reserved: HashSet<Inode>,
    pub changes: Changes,
    by_number: HashMap<u64, Vec<&'a Found>>,
    /// The files of which nothing is read: those that are unmatched or siblings, and all by name.
    rotated: Vec<&'a Found>,
    named: HashMap<Arc<Path>, Vec<&'a Found>>,
}

impl<'a> Round<'a> {
    pub fn new(listing: &'a Listing, now: Millis, busy: Option<u64>) -> Round<'a> {
        let changes = Changes { skipped: listing.skipped.clone(), ..Changes::default() };
        let (claimed, reserved, by_number, rotated, named) = Default::default();
        Round { now, listing, busy, claimed, reserved, changes, by_number, rotated, named }
    }

    pub fn is_free(&self, found: &Found) -> bool {
        !self.claimed.contains_key(&found.inode) && !self.reserved.contains(&found.inode)
    }

    /// Reserves each archive whose uncompressed file still lies beside it.
    pub fn reserve_unfinished_archives(&mut self) {
        let files = &self.listing.files;
        let archives: Vec<_> =
            files.iter().filter(|it| it.is_archive() && self.is_free(it)).collect();
        if archives.is_empty() {
            return;
        }
        let plain = files.iter().filter(|it| !it.is_archive() && !it.is_deleted);
        let heads: HashMap<&[u8], &[u8]> =
            plain.map(|it| (it.path.as_os_str().as_bytes(), &it.head[..])).collect();
        for archive in archives {
            let source = rotation::unpacked(archive.path.as_os_str().as_bytes());
            if source.and_then(|it| heads.get(it)).is_some_and(|it| it.starts_with(&archive.head)) {
                self.reserved.insert(archive.inode);
            }
        }
    }

    /// Reserves the new file of which `sibling` may be a copy, because that file may be about to be
    /// truncated. Returns whether there is one.
    pub fn hold_original(&mut self, sibling: &Found) -> bool {
        let is_original = |it: &&Found| {
            it.name == sibling.log && self.is_free(it) && it.head.starts_with(&sibling.head)
        };
        let original = self.listing.files.iter().find(is_original).map(|it| it.inode);
        let original = original.filter(|_| !sibling.is_archive());
        self.reserved.extend(original);
        original.is_some()
    }

    /// Prepares the searches below.
    pub fn index(&mut self, entries: &Entries) {
        let listing = self.listing;
        for found in &listing.files {
            self.by_number.entry(found.inode.number).or_default().push(found);
            let owner = self.claimed.get(&found.inode).and_then(|serial| entries.get(serial));
            if owner.is_some_and(|it| it.cursor.next.offset > 0) {
                continue;
            }
            if found.name.is_none() || found.log.is_some() {
                self.rotated.push(found);
            }
            let name = owner.filter(|_| found.is_deleted).map(|it| &it.name);
            if let Some(name) = found.name.as_ref().or(name) {
                self.named.entry(name.clone()).or_default().push(found);
            }
        }
    }

    fn with_inode(&self, entry: &Entry) -> impl Iterator<Item = &'a Found> {
        let files = self.by_number.get(&entry.record.inode.number).into_iter().flatten().copied();
        files.filter(move |found| entry.has_inode(found))
    }

    /// The entry's inode exists. As the entry is missing, it has other content.
    pub fn is_truncated(&self, entry: &Entry) -> bool {
        self.with_inode(entry).next().is_some()
    }

    /// The entry's file under a new device number.
    pub fn find_renumbered(&self, entry: &Entry) -> Option<&'a Found> {
        self.with_inode(entry).find(|found| self.is_free(found) && entry.is_continued_by(found))
    }

    /// The entry `serial` may take `found`: it has no entry, or one of which nothing is sent.
    fn is_available(&self, entries: &Entries, serial: u64, found: &Found) -> bool {
        let Some(&owner) = self.claimed.get(&found.inode) else { return self.is_free(found) };
        let (Some(other), Some(entry)) = (entries.get(&owner), entries.get(&serial)) else {
            return false;
        };
        let is_unread = other.cursor.next.offset == 0 && other.record.sent == 0;
        let has_waited = other.origin != Origin::Distinct || other.name == entry.name;
        match other.stage {
            Stage::Ignored => entry.stage == Stage::Followed,
            _ => owner > serial && is_unread && has_waited && self.busy != Some(owner),
        }
    }

    /// The file that is most likely a copy or an archive of the entry's. The first read confirms
    /// or rejects it.
    pub fn find_copy(&self, entries: &Entries, serial: u64) -> Option<&'a Found> {
        let entry = entries.get(&serial)?;
        let read = entry.cursor.next.offset;
        let modified = entry.record.modified;
        let is_truncated = !entry.is_present() && self.is_truncated(entry);
        let least = if is_truncated { read } else { read.max(entry.record.size) };
        let is_long = |found: &Found| {
            found.size >= least || matches!(found.packing, Packing::Unmeasured | Packing::Partial)
        };
        let is_plausible = |found: &Found| match entry.stage {
            _ if entry.is_present() => found.is_archive() && self.is_free(found),
            // A copy ends before the position only if a scan saw the original grow past it, and
            // that scan gave a matched copy an entry.
            Stage::Followed if is_truncated => {
                let had_entry = !self.is_free(found) && entry.missing_since.is_none();
                is_long(found) || found.name.is_none() || had_entry
            }
            Stage::Followed => is_long(found) && (found.is_archive() || found.log.is_some()),
            _ if found.modified == modified => true,
            _ if entry.record.is_archive || !found.is_archive() => false,
            Stage::Retired => is_long(found),
            // No read can verify this one, so no other file may have its head.
            Stage::Ignored => entries.values().filter(|it| it.resembles(&found.head)).count() == 1,
        };
        let is_candidate = |found: &&Found| {
            // logrotate gives the archive of a copy the older time of the original.
            let is_recent = found.modified >= entry.earliest_copy()
                || (found.is_archive() && self.is_free(found));
            let is_related = || is_recent && entry.is_namesake(&found.path);
            entry.resembles(&found.head)
                && (found.name.is_some() || is_related())
                && !entry.has_inode(found)
                && !entry.has_rejected(found)
                && found.unsuited().is_none()
                && self.is_available(entries, serial, found)
                && is_plausible(found)
        };
        let matched = is_truncated.then(|| self.named.values().flatten()).into_iter().flatten();
        let candidates = self.rotated.iter().chain(matched).copied().filter(is_candidate);
        // Of several files with one head, it is the first that was written after the last scan.
        candidates.max_by_key(|&found| {
            let is_later = modified > 0 && found.modified >= modified;
            let age = rotation::age(&found.path, found.modified);
            (is_long(found), is_later.then_some(Reverse(age)), age)
        })
    }

    /// The file that has the entry's name and head, and at least its size.
    pub fn find_replacement(&self, entries: &Entries, serial: u64) -> Option<&'a Found> {
        let entry = entries.get(&serial).filter(|it| it.stage == Stage::Followed)?;
        let size = entry.record.size.max(entry.cursor.next.offset);
        // A short file that is truncated and written again is more likely a repeated event.
        let is_overwritten = entry.was_cut && entry.record.head_len == HEAD_BYTES;
        let is_candidate = |found: &&Found| {
            entry.record.head_len > 0
                && entry.has_head(&found.head)
                && found.size >= size
                && if entry.has_inode(found) { is_overwritten } else { !entry.has_rejected(found) }
                && self.is_available(entries, serial, found)
        };
        let candidates = self.named.get(&entry.name)?.iter().copied().filter(is_candidate);
        candidates.min_by_key(|found| self.claimed.get(&found.inode).copied().unwrap_or(u64::MAX))
    }

    /// The entry's directory cannot be searched now. One that is missing may never return, so its
    /// entry gives way to a file that takes its name, or if the checkpoint `is_full`.
    pub fn awaits_directory(&self, entry: &Entry, is_full: bool) -> bool {
        let has_rival = entry.stage == Stage::Followed && self.named.contains_key(&entry.name);
        let gives_way = is_full || has_rival || entry.place.is_deleted;
        let directory = entry.directory().as_os_str();
        let mut skipped = self.listing.skipped.iter().filter(|it| it.path.as_os_str() == directory);
        skipped.any(|it| it.why != Skip::MissingDirectory || !gives_way)
    }

    /// A file that cannot be read yet may turn out to be the entry's copy.
    pub fn awaits_copy(&self, entry: &Entry) -> bool {
        let is_blank = |it: &&&Found| it.is_blank() && it.log.is_some() && self.is_free(it);
        let blank = self.rotated.iter().filter(is_blank).map(|it| &it.path);
        let unreadable = self.listing.skipped.iter().filter(|it| it.inode.is_some());
        blank.chain(unreadable.map(|it| &it.path)).any(|path| entry.is_namesake(path))
    }
}
