//! The state of one file that the source follows: how the file is recognized, how far it has been
//! read and acknowledged, and what the checkpoint stores about it.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::io::{Found, HEAD_BYTES, Inode, Packing, Position, is_too_long};
use super::lines::Cursor;
use super::rotation::{around_index, file_name, unpacked};
use crate::time::Millis;

/// A copy's modification time may be this much before the original's, in nanoseconds. Some
/// compressors and file systems round it.
const TIME_SLACK: u64 = 2_000_000_000;

/// What recognizes a file and the point to continue from. Its layout is part of the checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Record {
    pub inode: Inode,
    pub created: u64,
    /// 0 in a checkpoint of version 1.
    pub modified: u64,
    pub is_archive: bool,
    pub head_len: usize,
    pub head_hash: u64,
    /// The size at the last scan. A smaller size means that the file was truncated.
    pub size: u64,
    /// The end of the bytes that are known to have been written, and are not reported as lost.
    pub written: u64,
    pub acked: Position,
    /// In a container's log, the lines that end before this offset are acked. A partial line keeps
    /// `acked` behind it.
    pub sent: u64,
}

impl Record {
    pub fn new(inode: Inode, acked: Position) -> Record {
        let (created, modified, is_archive, head_len, head_hash, size, written, sent) =
            Default::default();
        Record {
            inode,
            created,
            modified,
            is_archive,
            head_len,
            head_hash,
            size,
            written,
            acked,
            sent,
        }
    }

    fn identity(&self) -> Identity {
        (self.inode, self.created, self.is_archive)
    }
}

/// An inode, with what tells a reuse of it: the creation time, and whether it is an archive.
type Identity = (Inode, u64, bool);

/// Part of the checkpoint. The last two keep a sibling from being taken for a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) enum Stage {
    Followed,
    /// The file is rotated, sent and closed.
    Retired,
    /// The file is not sent: it is older than the first start, a duplicate, or undecodable.
    Ignored,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// The file is idle, or waits for a descriptor.
    Closed,
    Open,
    Unreadable,
    /// The file is absent or has other content. The next scan searches its directory.
    Missing,
    /// The search has failed. The entry stays until the lines that were read are acked.
    Gone,
}

/// Whether a new file is the copy of a copy-and-truncate rotation that has not truncated yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The file has no bytes yet, or has not been compared with the others.
    Unknown,
    /// The file has repeated the files of these entries since this time.
    CopyOf(Vec<u64>, Millis),
    Distinct,
}

/// Where the last scan saw a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Place {
    /// A glob matches the file under its present name.
    pub is_matched: bool,
    /// The file has left the name that its writer opens.
    pub is_rotated: bool,
    pub is_sibling: bool,
    pub is_deleted: bool,
}

/// What an entry was before it moved to a copy that no read has verified.
struct Original {
    record: Record,
    path: Arc<Path>,
    head: Bytes,
    /// The original was truncated. Only in that case can the copy be shorter than it.
    is_truncated: bool,
}

pub(super) struct Entry {
    pub record: Record,
    pub stage: Stage,
    pub path: Arc<Path>,
    /// The path under which a glob first matched. Files of one name are read in order.
    pub name: Arc<Path>,
    /// The head at the last scan; empty before the first one.
    pub head: Bytes,
    pub packing: Packing,
    pub place: Place,
    pub presence: Presence,
    pub origin: Origin,
    pub cursor: Cursor,
    /// The acked offset on disk.
    pub durable: u64,
    /// A scan of this run has seen the file.
    pub is_listed: bool,
    /// False if the file must not be read after all.
    pub is_wanted: bool,
    /// Nothing will be appended, so the last line needs no newline.
    pub is_finished: bool,
    /// The file [had no line](Entry::has_no_line) when new files were last examined.
    pub was_empty: bool,
    /// The file was seen shorter than it had been, as it is while it is overwritten.
    pub was_cut: bool,
    /// The file that has taken this one's name, while the next scan compares the two.
    pub successor: Option<Inode>,
    /// The search takes so long that the later files of the name go ahead.
    pub is_overdue: bool,
    pub missing_since: Option<Millis>,
    /// When the file last changed or lost its name.
    pub changed_at: Millis,
    /// When it was last read.
    pub read_at: Millis,
    /// Files that turned out not to hold this entry's content.
    rejected: Vec<Identity>,
    original: Option<Box<Original>>,
    /// `written` and `modified` when a read last confirmed the position.
    verified: (u64, u64),
    /// The error of the last read.
    pub error: Option<String>,
    /// The last scan had no descriptor left for this plain file, so each read opens it. Waiting for
    /// a descriptor would cost a scan of all files for every [`super::io::MAX_OPEN`] that are read.
    pub is_read_by_path: bool,
    /// False from a failed read until the next scan.
    pub may_read: bool,
}

impl Entry {
    /// An entry for a file that a glob matches as `name`, or for a sibling of that file.
    pub fn new(found: &Found, name: Arc<Path>, now: Millis) -> Entry {
        let record = Record::new(found.inode, found.end);
        let mut entry = Entry::restore(record, Stage::Followed, found.path.clone(), name);
        entry.update(found, now);
        entry.was_empty = entry.has_no_line();
        entry.cursor.is_verified = true;
        entry
    }

    pub fn restore(record: Record, stage: Stage, path: Arc<Path>, name: Arc<Path>) -> Entry {
        let is_begun = record.acked.offset > 0 || record.sent > 0;
        let is_rotated = stage != Stage::Followed || record.is_archive;
        Entry {
            stage,
            path,
            name,
            head: Bytes::new(),
            packing: if record.is_archive { Packing::Unmeasured } else { Packing::Plain },
            place: Place { is_matched: !is_rotated, is_rotated, ..Place::default() },
            presence: Presence::Closed,
            origin: if is_begun { Origin::Distinct } else { Origin::Unknown },
            cursor: Cursor::at(record.acked),
            durable: record.acked.offset,
            is_listed: false,
            is_wanted: true,
            is_finished: false,
            was_empty: record.head_len == 0,
            was_cut: false,
            successor: None,
            is_overdue: false,
            missing_since: None,
            changed_at: Millis(0),
            read_at: Millis(0),
            rejected: Vec::new(),
            original: None,
            verified: (record.written, record.modified),
            error: None,
            is_read_by_path: false,
            may_read: true,
            record,
        }
    }

    /// Takes what a scan shows of the entry's file. Returns whether the checkpoint has changed.
    pub fn update(&mut self, found: &Found, now: Millis) -> bool {
        let record = &mut self.record;
        let size = if found.packing == Packing::Unmeasured { record.size } else { found.size };
        let mut is_renewed =
            (record.inode, record.head_len, record.size) != (found.inode, found.head.len(), size);
        if self.path.as_os_str() != found.path.as_os_str() && !is_too_long(&found.path) {
            self.path = found.path.clone();
            is_renewed = true;
        }
        if !self.is_listed {
            self.changed_at = now;
            self.cursor.is_verified = true;
        }
        if (record.size, record.modified) != (size, found.modified) {
            self.changed_at = now;
            self.cursor.is_verified = false;
            self.is_finished = false;
        }
        let has_name =
            found.name.as_ref().is_some_and(|it| it.as_os_str() == self.name.as_os_str());
        let place = Place {
            is_matched: found.name.is_some(),
            is_rotated: !has_name || found.log.is_some(),
            is_sibling: found.log.is_some(),
            is_deleted: found.is_deleted,
        };
        if (self.place.is_matched, self.place.is_rotated) != (place.is_matched, place.is_rotated) {
            self.changed_at = now;
        }
        if size != record.size {
            record.written = record.written.max(size);
        }
        record.inode = found.inode;
        record.created = found.created;
        record.size = size;
        record.modified = found.modified;
        record.is_archive = found.is_archive();
        if self.head.is_empty() || self.head != found.head {
            record.head_len = found.head.len();
            record.head_hash = XxHash3_64::oneshot(&found.head);
        }
        self.head = found.head.clone();
        self.packing = found.packing;
        self.place = place;
        self.is_listed = true;
        self.is_overdue = false;
        self.is_read_by_path = false;
        self.missing_since = None;
        self.presence = if found.is_open { Presence::Open } else { Presence::Closed };
        is_renewed
    }

    /// Follows a retired file again if `found` has more, or if a glob matches it again.
    pub fn resume_if_changed(&mut self, found: &Found) {
        let has_more = match found.is_archive() {
            true => found.modified != self.record.modified,
            false => found.size > self.record.size,
        };
        if self.stage == Stage::Retired && (has_more || found.name.is_some()) {
            self.stage = Stage::Followed;
        }
    }

    /// Continues in a file that may be a copy of the entry's.
    pub fn move_to_copy(&mut self, found: &Found, is_truncated: bool, now: Millis) {
        self.resume_if_changed(found);
        if self.stage == Stage::Followed && self.original.is_none() {
            let record = self.record.clone();
            let path = self.path.clone();
            let head = self.head.clone();
            self.original = Some(Box::new(Original { record, path, head, is_truncated }));
        }
        self.rejected.retain(|it| *it != identity(found));
        self.update(found, now);
        self.cursor = Cursor::at(self.cursor.next);
        self.error = None;
        self.changed_at = now;
        self.is_finished = false;
    }

    /// `found` is the entry's inode, on any device: a reboot may renumber devices.
    pub fn has_inode(&self, found: &Found) -> bool {
        let created = [self.record.created, found.created];
        self.record.inode.number == found.inode.number
            && self.record.is_archive == found.is_archive()
            && (created[0] == created[1] || created.contains(&0))
    }

    /// The file is empty, or has only the beginning of its first line. So few bytes may well be
    /// written again after a truncation.
    pub fn has_no_line(&self) -> bool {
        let is_whole_file = self.head.len() == self.record.head_len && self.head.len() < HEAD_BYTES;
        is_whole_file && self.record.sent == 0 && !self.head.contains(&b'\n')
    }

    /// `head` begins with the bytes that the file began with.
    pub fn has_head(&self, head: &[u8]) -> bool {
        let Record { head_len, head_hash, .. } = self.record;
        match self.head.is_empty() {
            true => head.get(..head_len).is_some_and(|it| XxHash3_64::oneshot(it) == head_hash),
            false => head.starts_with(&self.head),
        }
    }

    /// `found` is the entry's file, and has only been appended to.
    pub fn is_continued_by(&self, found: &Found) -> bool {
        let size = self.record.size;
        let read = self.cursor.next.offset;
        let has_size = match found.packing {
            // No read can verify a copy that ends before the position. If it grows, it is no copy.
            Packing::Plain => found.size == size || (size >= read && found.size > size),
            Packing::Whole => self
                .original
                .as_ref()
                .is_none_or(|it| it.is_truncated || found.size >= it.record.size),
            Packing::Unmeasured | Packing::Partial => true,
        };
        has_size && self.has_inode(found) && self.has_head(&found.head) && !self.has_rejected(found)
    }

    /// `found` has the entry's name, and other content.
    pub fn reject_successor(&mut self, found: &Found) {
        self.rejected.push(identity(found));
    }

    pub fn has_rejected(&self, found: &Found) -> bool {
        self.rejected.contains(&identity(found))
    }

    /// `head` could belong to a copy of the file, made when the file was shorter or longer.
    pub fn resembles(&self, head: &[u8]) -> bool {
        let is_comparable = self.record.head_len > 0 && !head.is_empty();
        is_comparable && (self.head.starts_with(head) || self.has_head(head))
    }

    /// The name of `path` begins with the stem of the file's, as `app.log.1` and `app-1.log` do.
    /// Also true for an archive under another index, as `app.2.log.gz` is for `app.1.log`.
    pub fn is_namesake(&self, path: &Path) -> bool {
        let mut stems = [&self.path, &self.name].into_iter().filter_map(|it| it.file_stem());
        let other = file_name(path);
        let parts = unpacked(other).and_then(around_index);
        stems.any(|stem| other.starts_with(stem.as_bytes()))
            || (parts.is_some() && parts == around_index(file_name(&self.path)))
    }

    /// The earliest modification time that a copy can have.
    pub fn earliest_copy(&self) -> u64 {
        self.record.modified.saturating_sub(TIME_SLACK)
    }

    /// The file is open, and was deleted or became an editor's backup.
    pub fn may_be_replaced(&self) -> bool {
        let is_unmatched = self.presence == Presence::Open && !self.place.is_matched;
        is_unmatched && (self.place.is_deleted || file_name(&self.path).ends_with(b"~"))
    }

    /// A read has found the expected bytes before the position.
    pub fn verify(&mut self) {
        self.cursor.is_verified = true;
        self.original = None;
        self.was_cut = false;
        self.verified = (self.record.written, self.record.modified);
        if !self.may_be_replaced() {
            self.rejected.clear();
        }
    }

    /// The file was wrongly taken for a copy, or has other content now. Unless it `is_cut`, it was
    /// rewritten unseen, so the scans since the last read have measured the new content.
    pub fn reject(&mut self, is_cut: bool) {
        self.rejected.push(self.record.identity());
        self.was_cut = is_cut && self.original.is_none();
        if let Some(original) = self.original.take() {
            let Original { record, path, head, .. } = *original;
            self.packing = if record.is_archive { Packing::Unmeasured } else { Packing::Plain };
            self.record = Record { acked: self.record.acked, sent: self.record.sent, ..record };
            self.path = path;
            self.head = head;
        } else if !is_cut {
            (self.record.written, self.record.modified) = self.verified;
        }
        self.presence = Presence::Missing;
        self.is_finished = false;
        self.cursor = Cursor::at(self.cursor.next);
    }

    /// The directory in which a missing file is searched.
    pub fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// The worker can read the file, and its size is known.
    pub fn is_readable(&self) -> bool {
        match self.presence {
            Presence::Open => self.packing != Packing::Unmeasured,
            Presence::Closed => self.is_read_by_path,
            Presence::Unreadable | Presence::Missing | Presence::Gone => false,
        }
    }

    pub fn is_present(&self) -> bool {
        matches!(self.presence, Presence::Open | Presence::Closed)
    }

    /// The file has bytes that are not examined, or may have them once it is found.
    pub fn has_unread(&self) -> bool {
        self.stage == Stage::Followed
            && match self.presence {
                Presence::Open | Presence::Closed => {
                    self.cursor.has_unread(self.record.size)
                        || self.packing == Packing::Unmeasured
                        || (self.is_finished && self.cursor.next.offset < self.record.size)
                }
                Presence::Missing => !self.is_overdue,
                Presence::Unreadable | Presence::Gone => false,
            }
    }

    pub fn is_read(&self) -> bool {
        self.stage == Stage::Followed && self.is_present() && !self.has_unread()
    }

    /// The file is read to its end, and its last line has no newline.
    pub fn ends_within_line(&self) -> bool {
        self.is_read() && self.cursor.next.offset < self.record.size
    }

    /// The file has something to read, and nothing of the entry's own prevents that.
    pub fn is_ready(&self) -> bool {
        let is_sound = self.may_read && self.cursor.held.is_none();
        self.is_readable() && self.origin == Origin::Distinct && is_sound && self.has_unread()
    }

    /// Bytes that are written and not acked. An archive of unknown size has at least one.
    pub fn backlog(&self) -> u64 {
        let bytes = self.record.size.saturating_sub(self.record.acked.offset);
        let least = u64::from(self.packing == Packing::Unmeasured);
        if self.stage == Stage::Followed { bytes.max(least) } else { 0 }
    }
}

fn identity(found: &Found) -> Identity {
    (found.inode, found.created, found.is_archive())
}
