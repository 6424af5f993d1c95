//! The files of a source's spool, whose format is in [`crate::statefile::spool`]. Every function
//! blocks.
//!
//! The files together hold one sequence of entries, and a position counts its bytes. The entries
//! that [`SpoolFiles::open`] finds begin at position 0. A process appends only to files that it has
//! created, so whatever a crash has cut short stays at the end of its file.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::durable::{create_new, open_lock_file, remove, sync_directory_of};
use crate::statefile::names;
use crate::statefile::spool::{self, FILE_HEADER_BYTES, Span};

/// A file of this size gets no further entries. Space is freed one file at a time.
const FULL_FILE_BYTES: u64 = 16 << 20;
/// The most bytes of one read, unless a single entry is larger.
const READ_BYTES: u64 = 256 << 10;

/// One file, with the entries from position `start` to `end`.
struct SpoolFile {
    path: PathBuf,
    start: u64,
    end: u64,
    /// The bytes of entries before `start`, which an earlier process has delivered.
    skipped: u64,
}

impl SpoolFile {
    /// The file at `path`, whose undelivered entries begin at position `start`.
    fn open(path: &Path, start: u64) -> io::Result<SpoolFile> {
        let mut file = File::open(path)?;
        let size = file.metadata()?.len().saturating_sub(FILE_HEADER_BYTES as u64);
        let mut header = [0; FILE_HEADER_BYTES];
        if size > 0 {
            file.read_exact(&mut header)?;
        }
        let skipped = spool::delivered_bytes(&header).map_err(io::Error::other)?.min(size);
        Ok(SpoolFile { path: path.to_owned(), start, end: start + size - skipped, skipped })
    }

    fn entry_bytes_before(&self, position: u64) -> u64 {
        self.skipped + position - self.start
    }

    fn read(&self, position: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length as usize];
        let offset = FILE_HEADER_BYTES as u64 + self.entry_bytes_before(position);
        let read = File::open(&self.path).and_then(|file| file.read_exact_at(&mut bytes, offset));
        read.map_err(naming(&self.path))?;
        Ok(bytes)
    }
}

/// The result of a read.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SpoolPiece {
    /// Intact entries. There are none if the read has skipped a torn or damaged part.
    pub entries: Vec<u8>,
    /// The position at which the next read begins.
    pub end: u64,
    /// The file, if the skipped part was damaged.
    pub damaged_file: Option<PathBuf>,
}

pub(crate) struct SpoolFiles {
    dir: PathBuf,
    source: String,
    /// Oldest first.
    files: VecDeque<SpoolFile>,
    /// The last of `files`, as long as entries may be appended to it.
    writer: Option<File>,
    next_number: u64,
    _lock: File,
}

impl SpoolFiles {
    /// Opens the spool of `source`. After a reload, it first waits until the source's former worker
    /// has finished.
    pub fn open(dir: &Path, source: &str) -> io::Result<SpoolFiles> {
        let lock_path = names::spool_lock(dir, source);
        let lock = open_lock_file(&lock_path).map_err(naming(&lock_path))?;
        lock.lock().map_err(naming(&lock_path))?;
        let mut spool = SpoolFiles {
            dir: dir.to_owned(),
            source: source.to_owned(),
            files: VecDeque::new(),
            writer: None,
            next_number: 0,
            _lock: lock,
        };
        for (owner, number) in list_spool_files(dir).map_err(naming(dir))? {
            if owner != source {
                continue;
            }
            let path = dir.join(names::spool(source, number));
            let file = SpoolFile::open(&path, spool.end()).map_err(naming(&path))?;
            spool.next_number = number.saturating_add(1);
            if file.start < file.end {
                spool.files.push_back(file);
            } else {
                remove(&path).map_err(naming(&path))?;
            }
        }
        Ok(spool)
    }

    /// The position after the last entry, or 0 if there is no file.
    pub fn end(&self) -> u64 {
        self.files.back().map_or(0, |file| file.end)
    }

    /// Durably stores sealed `entries` at `position`, which must not lie before the end. After an
    /// error, the spool has none of them.
    pub fn append(&mut self, position: u64, entries: &[u8]) -> io::Result<()> {
        let has_room =
            |last: &&mut SpoolFile| last.end == position && last.end - last.start < FULL_FILE_BYTES;
        let Some((writer, last)) = self.writer.take().zip(self.files.back_mut().filter(has_room))
        else {
            return self.append_file(position, entries);
        };
        let offset = FILE_HEADER_BYTES as u64 + last.entry_bytes_before(position);
        if let Err(error) = writer.write_all_at(entries, offset).and_then(|()| writer.sync_data()) {
            // If this fails too, the next start delivers some of these messages a second time.
            let _ = writer.set_len(offset);
            return Err(naming(&last.path)(error));
        }
        last.end += entries.len() as u64;
        self.writer = Some(writer);
        Ok(())
    }

    fn append_file(&mut self, start: u64, entries: &[u8]) -> io::Result<()> {
        let path = self.dir.join(names::spool(&self.source, self.next_number));
        self.next_number = self.next_number.saturating_add(1);
        let writer = create_new(&path).map_err(naming(&path))?;
        let stored = writer
            .write_all_at(&spool::file_header(0), 0)
            .and_then(|()| writer.write_all_at(entries, FILE_HEADER_BYTES as u64))
            .and_then(|()| writer.sync_data())
            .and_then(|()| sync_directory_of(&path));
        if let Err(error) = stored {
            let _ = remove(&path);
            return Err(naming(&path)(error));
        }
        let end = start + entries.len() as u64;
        self.files.push_back(SpoolFile { path, start, end, skipped: 0 });
        self.writer = Some(writer);
        Ok(())
    }

    /// Reads the entries from `position` on.
    pub fn read(&self, position: u64) -> io::Result<SpoolPiece> {
        let Some(file) = self.files.iter().find(|file| (file.start..file.end).contains(&position))
        else {
            return Err(io::Error::other(format!("no file has the position {position}")));
        };
        let rest = file.end - position;
        let mut length = rest.min(READ_BYTES);
        loop {
            let mut entries = file.read(position, length)?;
            match spool::first_span(&entries) {
                Span::Intact(size) => {
                    entries.truncate(size);
                    let end = position + size as u64;
                    return Ok(SpoolPiece { entries, end, damaged_file: None });
                }
                Span::Damaged(size) => {
                    let end = position + size as u64;
                    let damaged_file = Some(file.path.clone());
                    return Ok(SpoolPiece { entries: Vec::new(), end, damaged_file });
                }
                Span::Cut(size) if size as u64 <= rest => length = size as u64,
                // The write was never synced, so its messages were not acknowledged.
                Span::Cut(_) => return Ok(SpoolPiece { end: file.end, ..SpoolPiece::default() }),
            }
        }
    }

    /// Forgets the entries before `position`. Progress within a file is not synced, because losing
    /// it only repeats messages.
    pub fn release(&mut self, position: u64) -> io::Result<()> {
        while let Some(first) = self.files.front().filter(|first| first.end <= position) {
            remove(&first.path).map_err(naming(&first.path))?;
            self.files.pop_front();
            // An open file would keep its space.
            if self.files.is_empty() {
                self.writer = None;
            }
        }
        let Some(first) = self.files.front().filter(|first| first.start < position) else {
            return Ok(());
        };
        let header = spool::file_header(first.entry_bytes_before(position));
        let file = OpenOptions::new().write(true).open(&first.path);
        file.and_then(|file| file.write_all_at(&header, 0)).map_err(naming(&first.path))
    }
}

/// The source and the number of every spool file in `dir`, in that order.
pub(crate) fn list_spool_files(dir: &Path) -> io::Result<Vec<(String, u64)>> {
    let mut listed = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let parsed = name.to_str().and_then(names::parse_spool);
        listed.extend(parsed.map(|(source, number)| (source.to_owned(), number)));
    }
    listed.sort();
    Ok(listed)
}

/// Adds `path` to an error.
fn naming(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statefile::spool::{Content, Entry};

    fn entry(payload: &[u8]) -> Vec<u8> {
        let entry = Entry {
            id: 1,
            arrived_at: 2,
            qos: 1,
            is_duplicate: false,
            is_retained: false,
            is_mqtt_5: true,
            topic: b"t",
            property_headers: b"",
            content: Content::Payload(payload),
        };
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        spool::seal(&mut bytes);
        bytes
    }

    /// The intact entries of the whole spool, and the number of its damaged parts.
    fn read_all(spool: &SpoolFiles) -> (Vec<u8>, usize) {
        let (mut all, mut damaged, mut position) = (Vec::new(), 0, 0);
        while position < spool.end() {
            let piece = spool.read(position).unwrap();
            all.extend(piece.entries);
            damaged += usize::from(piece.damaged_file.is_some());
            position = piece.end;
        }
        (all, damaged)
    }

    #[test]
    fn a_spool_continues_after_what_was_released_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let [first, large, last] = [entry(b"a"), entry(&vec![7; 17 << 20]), entry(b"c")];
        let mut spool = SpoolFiles::open(dir.path(), "m").unwrap();
        spool.append(500, &first).unwrap();
        spool.append(spool.end(), &large).unwrap();
        spool.append(spool.end(), &last).unwrap();
        spool.release(500 + first.len() as u64).unwrap();
        drop(spool);
        assert_eq!(list_spool_files(dir.path()).unwrap().len(), 2);
        assert_eq!(SpoolFiles::open(dir.path(), "other").unwrap().end(), 0);
        let mut spool = SpoolFiles::open(dir.path(), "m").unwrap();
        assert!(read_all(&spool) == ([large, last].concat(), 0));
        spool.release(spool.end()).unwrap();
        assert!(list_spool_files(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn a_torn_tail_is_skipped_silently_and_damage_is_reported() {
        let [first, torn, later] = [b"a", b"b", b"c"].map(|payload| entry(payload));
        let whole = [spool::file_header(0), first.clone(), torn].concat();
        let mut flipped = whole.clone();
        *flipped.last_mut().unwrap() ^= 1;
        let both = [first, later.clone()].concat();
        for (image, expected) in [
            (&whole[..5], (later.clone(), 0)),
            (&whole[..whole.len() - 1], (both.clone(), 0)),
            (&flipped[..], (both, 1)),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join(names::spool("m", 9)), image).unwrap();
            let mut spool = SpoolFiles::open(dir.path(), "m").unwrap();
            spool.append(spool.end(), &later).unwrap();
            drop(spool);
            assert_eq!(read_all(&SpoolFiles::open(dir.path(), "m").unwrap()), expected);
        }
    }
}
