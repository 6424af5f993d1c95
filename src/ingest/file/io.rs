//! The requests that a file source sends to its worker thread, which does the blocking I/O, and the
//! worker's replies. At most one request is outstanding at a time.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

/// The first bytes of a file, which are part of its identity.
pub(crate) const HEAD_BYTES: usize = 1024;
/// The bytes before a position that must be unchanged for reading to continue there.
pub(crate) const TAIL_BYTES: usize = 256;
/// Files that one source keeps open.
pub(crate) const MAX_OPEN: usize = 1000;
/// The longest path of a file, and of a link through which it is found.
pub(crate) const MAX_PATH_BYTES: usize = 448;
/// Matched files in one [`Listing`], and other files in it. More than a checkpoint holds.
pub(crate) const MAX_LISTED: usize = 25_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize)]
pub(crate) struct Inode {
    pub device: u64,
    pub number: u64,
}

/// An offset in a file, with a hash of the [`TAIL_BYTES`] before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Position {
    pub offset: u64,
    tail: u64,
}

impl Position {
    /// `before` ends at `offset`, and has [`TAIL_BYTES`] or more unless it begins the file.
    pub fn new(offset: u64, before: &[u8]) -> Position {
        let tail = &before[before.len().saturating_sub(TAIL_BYTES)..];
        Position { offset, tail: if offset == 0 { 0 } else { XxHash3_64::oneshot(tail) } }
    }

    /// The number of bytes that the hash covers.
    pub fn tail_len(&self) -> usize {
        self.offset.min(TAIL_BYTES as u64) as usize
    }
}

#[derive(Debug)]
pub(crate) enum FileRequest {
    /// Answered by [`FileEvent::Listed`].
    Scan(Scan),
    /// Fills `buffer` with `len` bytes of a listed file. Answered by [`FileEvent::Read`].
    Read { inode: Inode, offset: u64, len: usize, buffer: Vec<u8> },
}

/// Lists the matched and the followed files, their siblings, and the `search` directories.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// The worker keeps as many of these open as it may, from the first on, and closes all others.
    pub keep: Vec<Inode>,
    pub followed: Vec<Followed>,
    /// Directories, each with the modification time from which its archives are decoded.
    pub search: Vec<(Arc<Path>, u64)>,
    /// The same time for siblings.
    pub since: u64,
    /// For [`Listing::differing`]. They are carried out before anything is listed.
    pub compare: Vec<Comparison>,
    /// Fill in [`Found::end`].
    pub find_ends: bool,
    /// No scan of this run has seen every file yet.
    pub is_starting: bool,
}

/// A file that has an entry.
#[derive(Debug)]
pub(crate) struct Followed {
    pub inode: Inode,
    pub path: Arc<Path>,
    pub name: Arc<Path>,
    pub is_rotated: bool,
    /// It had no line by which a search could find its copy.
    pub was_empty: bool,
}

/// Two files, of which the first may be a copy of the second. They differ if the original
/// lacks the copy's last [`HEAD_BYTES`] at the same offset, and not because it was rewritten.
#[derive(Debug)]
pub(crate) struct Comparison {
    pub copy: Inode,
    pub original: Inode,
    /// A position that the original has unless it was rewritten.
    pub position: Position,
}

#[derive(Debug)]
pub(crate) enum FileEvent {
    Listed(Listing),
    Read(Result<Data, String>),
}

#[derive(Debug)]
pub(crate) struct Data {
    /// Shorter than requested if the file ends earlier.
    pub bytes: Vec<u8>,
    /// The file's head, read after `bytes`, so that it reveals a truncation during the read.
    pub head: Bytes,
}

#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// Each inode once.
    pub files: Vec<Found>,
    pub skipped: Vec<Skipped>,
    /// Copy and original of each [`Comparison`] whose files differ.
    pub differing: Vec<(Inode, Inode)>,
}

/// Whether a file is an archive that the worker decodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Packing {
    Plain,
    /// Only the head is decoded, and the size is not known.
    Unmeasured,
    Whole,
    /// The archive is still being written, or damaged. The size is that of its readable part.
    Partial,
}

/// A regular file. The size, the head and all offsets of an archive are those of its content.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub inode: Inode,
    /// Creation time in nanoseconds, or 0 if the file system records none.
    pub created: u64,
    /// Modification time in nanoseconds.
    pub modified: u64,
    pub size: u64,
    /// Up to [`HEAD_BYTES`].
    pub head: Bytes,
    /// The absolute path without symbolic links; the last known one if the file is deleted.
    pub path: Arc<Path>,
    /// The first path under which a glob matches the file.
    pub name: Option<Arc<Path>>,
    /// The name of the log of which the file is a rotated sibling.
    pub log: Option<Arc<Path>>,
    pub packing: Packing,
    pub is_deleted: bool,
    pub is_open: bool,
    /// The position after the last newline.
    pub end: Position,
}

/// A path that is not read.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Skipped {
    pub path: Arc<Path>,
    pub inode: Option<Inode>,
    pub why: Skip,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Skip {
    #[error("cannot be read: {0}")]
    Unreadable(String),
    #[error("waits, because the source's checkpoint has no room for another file")]
    TooMany,
    #[error("has a path of more than {MAX_PATH_BYTES} bytes")]
    LongPath,
    #[error("is UTF-16 text, expected UTF-8")]
    Utf16,
    #[error("is compressed, and is not text in gzip, zstd, bzip2 or xz")]
    Compressed,
    #[error("is missing or not mounted; the positions of its files are kept")]
    MissingDirectory,
    #[error("is a directory")]
    Directory,
    #[error("is not a regular file")]
    Special,
}

impl Skip {
    /// The path has lines that the operator expects to be sent.
    pub fn is_error(&self) -> bool {
        !matches!(self, Skip::Compressed | Skip::MissingDirectory | Skip::Directory | Skip::Special)
    }
}

impl Found {
    pub fn is_archive(&self) -> bool {
        self.packing != Packing::Plain
    }

    /// An archive of which too little can be decoded to recognize it.
    pub fn is_blank(&self) -> bool {
        self.packing == Packing::Partial && self.head.is_empty()
    }

    /// Why the file is not followed, if its head or its path rules that out.
    pub fn unsuited(&self) -> Option<Skip> {
        let is_long = self.name.iter().chain([&self.path]).any(|path| is_too_long(path));
        match self.head[..] {
            // gzip, zstd, xz, bzip2, lz4 and zip.
            [0x1f, 0x8b, 8, ..]
            | [0x28, 0xb5, 0x2f, 0xfd, ..]
            | [0xfd, b'7', b'z', b'X', b'Z', 0, ..]
            | [b'B', b'Z', b'h', _, b'1', b'A', b'Y', b'&', b'S', b'Y', ..]
            | [4, 0x22, 0x4d, 0x18, ..]
            | [b'P', b'K', 3, 4, ..] => Some(Skip::Compressed),
            [0xff, 0xfe, 1..=0x7f, 0, ..] | [0xfe, 0xff, 0, 1..=0x7f, ..] => Some(Skip::Utf16),
            _ if self.is_archive() && is_binary(&self.head) => Some(Skip::Compressed),
            _ => is_long.then_some(Skip::LongPath),
        }
    }
}

/// Several runs of zeros, as in a tar file. One run may be a hole that a truncation or crash left.
fn is_binary(head: &[u8]) -> bool {
    head.split(|byte| *byte != 0).skip(1).filter(|zeros| zeros.len() >= 8).count() > 1
}

pub(super) fn is_too_long(path: &Path) -> bool {
    path.as_os_str().len() > MAX_PATH_BYTES
}

/// A path as text for logs and status, with control characters escaped.
pub(crate) fn shown(path: &Path) -> String {
    let escape =
        |c: char| if c.is_control() { c.escape_default().collect() } else { c.to_string() };
    path.to_string_lossy().chars().map(escape).collect()
}
