//! Encodes and decodes the checkpoint of a file source, which has one entry for each followed file.
//! Each entry is stored as its difference from the previous one, so that more than 10,000 entries
//! fit within the size limit of a checkpoint.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::entry::{Entry, Record, Stage};
use super::io::{Inode, Position};
use crate::ingest::source::{CheckpointError, CheckpointFormat};
use crate::statefile::routed::Checkpoint;

const FORMAT: CheckpointFormat = CheckpointFormat { kind: "file", version: 2 };
const FORMAT_1: CheckpointFormat = CheckpointFormat { kind: "file", version: 1 };
/// The limit of a state file.
const MAX_BYTES: usize = 1 << 20;
/// New entries are admitted up to this size. The rest is for those that grow or are renamed.
pub(super) const ROOM: usize = 980 << 10;
/// The same for files older than the first start, which must leave room for new ones.
pub(super) const ROOM_FOR_OLD: usize = 900 << 10;

/// What the checkpoint holds beside the entries.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
pub(super) struct Header {
    /// Drawn at the first scan of the first start.
    pub seed: Option<u64>,
    pub next_serial: u64,
    pub lost_bytes: u64,
    pub history: History,
}

/// Which files without an entry are not sent, by their modification times in nanoseconds.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
pub(super) struct History {
    /// Siblings from before this time: the first start, or later if entries were forgotten.
    pub since: Option<u64>,
    /// Matched files from before this time, for which `"latest"` had no room at the first start.
    pub skipped_before: u64,
}

/// The number of bytes that a path shares with the previous one, and its other bytes.
type Suffix = (usize, Vec<u8>);

#[derive(Deserialize, Serialize)]
struct SavedEntry {
    serial: u64,
    record: Record,
    stage: Stage,
    path: Suffix,
    /// `None` if it equals `path`.
    name: Option<Suffix>,
}

/// The inode, creation time, length and hash of the head, size, written and acked bytes.
type Record1 = (Inode, u64, usize, u64, u64, u64, Position);
/// The serial number, the record, the path and the name.
type Entry1 = (u64, Record1, Vec<u8>, Option<Vec<u8>>);

pub(super) fn decode(
    saved: &Checkpoint,
) -> Result<(Header, BTreeMap<u64, Entry>), CheckpointError> {
    if matches!(saved, Checkpoint::Opaque(it) if it.version == FORMAT_1.version) {
        return decode_1(saved);
    }
    let (header, all): (Header, Vec<SavedEntry>) = FORMAT.decode(saved)?;
    let mut entries = BTreeMap::<u64, Entry>::new();
    for SavedEntry { serial, record, stage, path, name } in all {
        let last = entries.last_key_value();
        let expand = |(shared, rest): Suffix, previous: Option<&Arc<Path>>| {
            let previous = previous.map_or(&[][..], |it| bytes(it));
            path_of(&[&previous[..shared.min(previous.len())], &rest[..]].concat())
        };
        let path = expand(path, last.map(|it| &it.1.path));
        let name = name.map_or(path.clone(), |name| expand(name, last.map(|it| &it.1.name)));
        let entry = Entry::restore(difference(record, last.map(|it| it.1)), stage, path, name);
        entries.insert(serial ^ last.map_or(0, |it| *it.0), entry);
    }
    Ok((header, entries))
}

fn decode_1(saved: &Checkpoint) -> Result<(Header, BTreeMap<u64, Entry>), CheckpointError> {
    let (seed, next_serial, lost_bytes, all): (_, _, _, Vec<Entry1>) = FORMAT_1.decode(saved)?;
    let restore = |(serial, record, path, name): Entry1| {
        let (inode, created, head_len, head_hash, size, written, acked) = record;
        let known = Record { created, head_len, head_hash, ..Record::new(inode, acked) };
        let record = Record { size, written, ..known };
        let name = name.as_ref().unwrap_or(&path);
        (serial, Entry::restore(record, Stage::Followed, path_of(&path), path_of(name)))
    };
    let header = Header { seed, next_serial, lost_bytes, history: History::default() };
    Ok((header, all.into_iter().map(restore).collect()))
}

/// If renames have made the entries too large, the oldest are left out, those without a backlog
/// first. A restart then sends their files again.
pub(super) fn encode(header: Header, entries: &BTreeMap<u64, Entry>, shown: String) -> Checkpoint {
    let mut kept: Vec<(u64, &Entry)> = entries.iter().map(|(serial, it)| (*serial, it)).collect();
    loop {
        let previous = [None].into_iter().chain(kept.iter().copied().map(Some));
        let all: Vec<_> = kept.iter().zip(previous).map(|(it, last)| save(*it, last)).collect();
        let checkpoint = FORMAT.encode(&(header, all), shown.clone());
        if !matches!(&checkpoint, Checkpoint::Opaque(it) if it.bytes.len() > MAX_BYTES) {
            return checkpoint;
        }
        kept.sort_by_key(|(serial, entry)| (entry.backlog() > 0, *serial));
        kept.drain(..kept.len().div_ceil(50));
        kept.sort_by_key(|(serial, _)| *serial);
    }
}

/// The bytes that each of these consecutive entries takes.
pub(super) fn sizes<'a>(entries: impl Iterator<Item = &'a Entry>) -> Vec<usize> {
    let mut last = None;
    let size = |entry| {
        let saved = save((1, entry), last.replace((0, entry)));
        postcard::to_vec(&saved).map_or(0, |bytes| bytes.len())
    };
    entries.map(size).collect()
}

fn save((serial, entry): (u64, &Entry), last: Option<(u64, &Entry)>) -> SavedEntry {
    let suffix = |path: &Path, previous: Option<&Arc<Path>>| {
        let path = bytes(path);
        let previous = previous.map_or(&[][..], |it| bytes(it));
        let shared = path.iter().zip(previous).take_while(|(a, b)| a == b).count();
        (shared, path[shared..].to_vec())
    };
    let has_name = bytes(&entry.name) != bytes(&entry.path);
    SavedEntry {
        serial: serial ^ last.map_or(0, |it| it.0),
        record: difference(entry.record.clone(), last.map(|it| it.1)),
        stage: entry.stage,
        path: suffix(&entry.path, last.map(|it| &it.1.path)),
        name: has_name.then(|| suffix(&entry.name, last.map(|it| &it.1.name))),
    }
}

/// Clears the bits that neighbours tend to share. Applied twice, it restores them.
fn difference(mut record: Record, last: Option<&Entry>) -> Record {
    if let Some(Entry { record: last, .. }) = last {
        record.inode.device ^= last.inode.device;
        record.inode.number ^= last.inode.number;
        record.created ^= last.created;
        record.modified ^= last.modified;
    }
    record.written ^= record.size;
    record.acked.offset ^= record.size;
    record
}

fn bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

fn path_of(bytes: &[u8]) -> Arc<Path> {
    Path::new(OsStr::from_bytes(bytes)).into()
}
