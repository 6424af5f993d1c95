//! Splits the bytes that were read into lines, and appends them to the batch.
//!
//! No bytes are carried from one read to the next. An unfinished line is read again, and a long one
//! is first searched for its end and then read in one piece, if `max_line_bytes` allows it.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use memchr::memchr;
use twox_hash::{XxHash3_128, XxHash32};

use super::container::{self, Partial, STREAMS, Streams};
use super::io::{Position, shown};
use crate::config::{FileFormat, FilePlan};
use crate::fanout::admission::Disposition;
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::writer::{BatchWriter, MessageOrigin, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::encode_header;

/// Bytes of an ordinary read, which fit into the buffer share that every feed has.
pub(super) const READ_BYTES: u64 = 128 << 10;
const BOM: &[u8] = b"\xef\xbb\xbf";
/// The most bytes of a line that are not payload: a byte order mark, CR and LF.
const FRAMING_BYTES: u64 = BOM.len() as u64 + 2;

/// How far a file is read.
#[derive(Clone, Debug)]
pub(super) struct Cursor {
    /// The start of the first line that is not in a batch.
    pub next: Position,
    /// The end of the bytes that were searched for that line's newline.
    searched: Position,
    /// The line ends at `searched`.
    is_complete: bool,
    /// A read has confirmed the position since the file last changed.
    pub is_verified: bool,
    /// The size of the next line, if it exceeds the limit and admission holds it.
    pub held: Option<u64>,
}

impl Cursor {
    pub fn at(next: Position) -> Cursor {
        Cursor { next, searched: next, is_complete: false, is_verified: false, held: None }
    }

    /// Whether a file of `size` bytes needs a read, if only to confirm the position.
    pub fn has_unread(&self, size: u64) -> bool {
        let is_pending = self.is_complete || (!self.is_verified && size > 0);
        size > self.searched.offset || (size == self.searched.offset && is_pending)
    }

    /// The start and the length of the next read of a file of `size` bytes.
    pub fn next_read(&self, size: u64) -> (Position, u64) {
        let begun = self.searched.offset - self.next.offset;
        if self.is_complete {
            return (self.next, begun);
        }
        let from = if begun <= READ_BYTES / 2 { self.next } else { self.searched };
        (from, size.saturating_sub(from.offset).min(READ_BYTES))
    }
}

/// Where the lines of a chunk go, and what they are labelled with.
pub(super) struct Output<'a, 'b> {
    pub batch: &'a mut BatchWriter<'b>,
    pub route: &'a BoundRoute,
    pub plan: &'a FilePlan,
    pub file: Stamp<'a>,
    pub serial: u64,
    /// The size of the file, if it is finished.
    pub end: Option<u64>,
    /// In a container's log: the partial lines, and the offset before which lines are acked.
    pub streams: &'a mut Streams,
    pub sent: u64,
    /// Counts the lines without a payload, which Iggy would refuse.
    pub empty_lines: &'a mut u64,
}

/// What the lines of one chunk share.
#[derive(Clone, Copy)]
pub(super) struct Stamp<'a> {
    pub path: &'a Arc<Path>,
    /// Differs between files, and is the same after a restart.
    pub salt: u128,
    pub read_at: u64,
    pub labels: &'a Labels,
}

/// The name of a log, and the encoded user headers and the partition key of its lines.
#[derive(Clone, Default)]
pub(super) struct Labels {
    /// The path under which the log is written, which a rotation does not change.
    name: Arc<[u8]>,
    headers: Vec<u8>,
    key: Option<String>,
}

impl Labels {
    pub fn new(plan: &FilePlan, name: &Path) -> Labels {
        let mut headers = Vec::new();
        if let Some(header) = &plan.path_header {
            let text = name.to_string_lossy();
            let cut = text.ceil_char_boundary(text.len().saturating_sub(u8::MAX.into()));
            encode_header(&mut headers, header, &text[cut..]);
        }
        let name = Arc::<[u8]>::from(name.as_os_str().as_encoded_bytes());
        let key = plan.is_keyed.then(|| XxHash32::oneshot(0, &name).to_string());
        Labels { name, headers, key }
    }
}

/// The bytes of one read.
pub(super) struct Chunk {
    /// They begin with the tail of the position that was read from.
    pub bytes: Vec<u8>,
    /// The file offset of the first byte.
    start: u64,
    /// The index of the first byte that is not examined.
    at: usize,
}

impl Chunk {
    /// `None` if the file has other bytes before `from` than it had.
    pub fn new(from: Position, bytes: Vec<u8>) -> Option<Chunk> {
        let at = from.tail_len();
        let is_same = Position::new(from.offset, bytes.get(..at)?) == from;
        is_same.then_some(Chunk { bytes, start: from.offset - at as u64, at })
    }

    /// Appends lines until the batch says to yield. Returns whether the chunk is used up.
    pub fn append(&mut self, cursor: &mut Cursor, out: &mut Output<'_, '_>) -> bool {
        if cursor.next.offset < self.start + self.at as u64 {
            self.search(cursor, out);
            return true;
        }
        self.skip_hole();
        let is_last = out.end == Some(self.start + self.bytes.len() as u64);
        let is_plain = out.plan.format == FileFormat::Lines;
        let file = out.file;
        let mut held = None;
        let is_used_up = loop {
            let rest = &self.bytes[self.at..];
            let (len, step) = match memchr(b'\n', rest) {
                Some(len) => (len, len + 1),
                None if is_last && !rest.is_empty() => (rest.len(), rest.len()),
                None => break true,
            };
            if out.batch.should_yield() {
                break false;
            }
            let offset = self.start + self.at as u64;
            let mut bytes = &rest[..len];
            if offset == 0 {
                bytes = bytes.strip_prefix(BOM).unwrap_or(bytes);
            }
            held = match is_plain {
                true => out.send(&file, offset, bytes),
                false => out.join(offset, bytes, &self.bytes[..self.at]),
            };
            if held.is_some() {
                break true;
            }
            self.at += step;
        };
        *cursor =
            Cursor { held, is_verified: cursor.is_verified, ..Cursor::at(self.position(self.at)) };
        if is_used_up && held.is_none() {
            cursor.searched = self.position(self.bytes.len());
        }
        is_used_up
    }

    /// Looks for the end of a line that began before this chunk.
    fn search(&self, cursor: &mut Cursor, out: &mut Output<'_, '_>) {
        let last = self.position(self.bytes.len());
        let (end, newline) = match memchr(b'\n', &self.bytes[self.at..]) {
            Some(len) => (self.position(self.at + len + 1), 1),
            None if out.end == Some(last.offset) => (last, 0),
            None => {
                cursor.searched = last;
                return;
            }
        };
        let size = end.offset - cursor.next.offset;
        let file = out.file;
        if size <= out.plan.max_record_bytes() + FRAMING_BYTES {
            cursor.searched = end;
            cursor.is_complete = true;
        } else if let Some(size) = out.refuse(&file, cursor.next.offset, size - newline) {
            cursor.held = Some(size);
        } else {
            *cursor = Cursor::at(end);
        }
    }

    /// Skips zeros at the start of a file. A writer without `O_APPEND` keeps its offset when the
    /// file is truncated, which leaves a hole before its next line.
    fn skip_hole(&mut self) {
        if self.at == 0 || self.bytes[self.at - 1] == 0 {
            self.at += self.bytes[self.at..].iter().take_while(|byte| **byte == 0).count();
        }
    }

    fn position(&self, at: usize) -> Position {
        Position::new(self.start + at as u64, &self.bytes[..at])
    }
}

/// Each method returns the size of the line if admission holds it, so that the file must wait.
impl Output<'_, '_> {
    #[inline(always)]
    fn send(&mut self, file: &Stamp<'_>, offset: u64, line: &[u8]) -> Option<u64> {
        let bytes = line.strip_suffix(b"\r").unwrap_or(line);
        if bytes.is_empty() {
            *self.empty_lines += 1;
        } else if bytes.len() <= self.plan.max_line_bytes {
            let Ok(()) = self.batch.append(self.route, Line { file, offset, bytes });
        } else {
            return self.refuse(file, offset, bytes.len() as u64);
        }
        None
    }

    /// Applies the admission policy to a line above the limit.
    #[cold]
    fn refuse(&mut self, file: &Stamp<'_>, offset: u64, size: u64) -> Option<u64> {
        let line = Line { file, offset, bytes: &[] };
        let len = usize::try_from(size).unwrap_or(usize::MAX);
        (self.batch.refuse_oversized_unrouted(self.route, line, len) == Disposition::Keep)
            .then_some(size)
    }

    /// Takes the record of a container's log that follows the bytes `before`. Anything else is sent
    /// as it is.
    #[inline(never)]
    fn join(&mut self, offset: u64, record: &[u8], before: &[u8]) -> Option<u64> {
        let file = self.file;
        let is_sent = offset < self.sent;
        let max = self.plan.max_line_bytes;
        let Some(fragment) = container::parse(self.plan.format, record) else {
            return if is_sent { None } else { self.send(&file, offset, record) };
        };
        let mut line = self.streams[fragment.stream].take().unwrap_or_else(|| Partial {
            path: file.path.clone(),
            salt: file.salt,
            offset,
            time: fragment.time.to_owned(),
            text: Vec::new(),
            size: 0,
            holds: vec![(self.serial, Position::new(offset, before))],
        });
        line.push(&fragment.text, max);
        if fragment.is_partial {
            self.streams[fragment.stream] = Some(line);
            return None;
        }
        let held = if is_sent { None } else { self.send_joined(fragment.stream, &line) };
        if held.is_some() {
            // The last record will be read again.
            line.size -= fragment.text.len() as u64;
            line.text.truncate(line.size as usize);
            self.streams[fragment.stream] = Some(line);
        }
        held
    }

    /// Sends the partial lines as they are, because their log has ended.
    pub fn flush(&mut self) -> Option<u64> {
        for stream in 0..STREAMS.len() {
            let Some(line) = self.streams[stream].take() else { continue };
            if let Some(size) = self.send_joined(stream, &line) {
                self.streams[stream] = Some(line);
                return Some(size);
            }
        }
        None
    }

    fn send_joined(&mut self, stream: usize, line: &Partial) -> Option<u64> {
        let mut labels = self.file.labels.clone();
        encode_header(&mut labels.headers, "stream", STREAMS[stream]);
        encode_header(&mut labels.headers, "time", &line.time);
        let file = Stamp { path: &line.path, salt: line.salt, labels: &labels, ..self.file };
        match line.text.len() as u64 == line.size {
            true => self.send(&file, line.offset, &line.text),
            false => self.refuse(&file, line.offset, line.size),
        }
    }
}

struct Line<'a> {
    file: &'a Stamp<'a>,
    offset: u64,
    bytes: &'a [u8],
}

impl Columns for Line<'_> {
    fn text(&self, _: usize) -> Option<&[u8]> {
        self.file.labels.key.as_deref().map(str::as_bytes)
    }
}

impl SourceMessage for Line<'_> {
    type Error = Infallible;

    #[inline]
    fn identity(&mut self) -> (u128, u64) {
        (line_id(self.file.salt, self.offset, self.bytes), self.file.read_at)
    }

    #[inline]
    fn payload(&self) -> Option<&[u8]> {
        Some(self.bytes)
    }

    #[inline]
    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend_from_slice(self.bytes);
        Ok(())
    }

    #[inline]
    fn write_headers(&mut self, out: &mut Vec<u8>) {
        if !self.file.labels.headers.is_empty() {
            out.extend_from_slice(&self.file.labels.headers);
        }
    }

    fn key(&self) -> Vec<u8> {
        let path = self.file.path.to_string_lossy();
        serde_json::json!({ "path": path, "offset": self.offset }).to_string().into_bytes()
    }

    fn origin(&self) -> MessageOrigin<'_> {
        MessageOrigin::File(&self.file.labels.name)
    }

    fn describe(&self) -> String {
        format!("the line at offset {} of {}", self.offset, shown(self.file.path))
    }
}

/// The id covers the payload, so two different lines differ in it even if a rewrite of the file
/// went unnoticed. It is never 0, for which the server would choose an id.
#[inline]
fn line_id(salt: u128, offset: u64, payload: &[u8]) -> u128 {
    const ODD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let place = u128::from(offset).wrapping_mul(ODD).wrapping_add(salt);
    (XxHash3_128::oneshot(payload) ^ place).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_frozen_and_differ_by_file_offset_and_payload() {
        assert_eq!(line_id(7, 300, b"line"), 0x35bab26fdc7333cf5d0855990e0f5da3);
        let others = [line_id(8, 300, b"line"), line_id(7, 301, b"line"), line_id(7, 300, b"lime")];
        assert!(!others.contains(&line_id(7, 300, b"line")));
    }
}
