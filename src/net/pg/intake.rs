//! Splits the bytes from the server into messages, without copying or I/O.
//!
//! Reads go into one growing buffer, and each chunk is split off it and shares its memory. During a
//! copy, a chunk is a run of CopyData messages, and other messages are returned one by one. The
//! buffer always starts at a message boundary, so a header is parsed at most once per read.
//!
//! The buffer has [`BUFFER`] bytes. It grows only for a single larger message, which takes that
//! memory with it.

use bytes::{Buf, Bytes, BytesMut};

use crate::pg_wire::frame::HEADER;
use crate::pg_wire::{PgWireError, data_row};

/// Bytes asked for with one read, and the usual size of the buffer.
pub const BUFFER: usize = 256 * 1024;
/// Before a read, the buffer is given at least this much free space, because smaller reads waste
/// system calls.
pub const LEAST_ROOM: usize = 64 * 1024;
/// Extra room after a large message for the following bytes in its last read. Growing the buffer
/// later would copy the whole message.
const SLACK: usize = BUFFER + LEAST_ROOM;
/// The size limit of messages other than CopyData during a copy.
const MAX_OTHER_MESSAGE: u32 = 1 << 20;
/// How many bytes at the start of a skipped message are kept. They suffice to name its schema and
/// table.
const SKIPPED_HEAD_LEN: usize = 1024;
/// The tag of a CopyData message.
const COPY_DATA_TAG: u8 = b'd';

/// The received bytes that are not consumed yet.
#[derive(Default)]
pub struct Intake {
    buffer: BytesMut,
    /// The size of the buffer's allocation, including the chunks that share it.
    allocated: usize,
    /// The remaining bytes of a message that is being skipped.
    bytes_to_skip: usize,
}

/// The content at the front of the buffer.
#[derive(Debug, PartialEq, Eq)]
pub enum Front {
    /// Whole CopyData messages, headers included.
    Chunk(Bytes),
    /// Another message: its tag and body.
    Message(u8, Bytes),
    /// An incomplete message, with its total size as far as it is known.
    Cut(usize),
    /// A message of this size exceeds the limit. It is not consumed.
    TooLarge(u32),
    /// The size of a skipped message, and the start of its body.
    Skipped(u32, Bytes),
}

impl Intake {
    /// Takes the next message of any type, if it has at most `largest` bytes.
    pub fn message(&mut self, largest: u32) -> Result<Front, PgWireError> {
        let size = match self.size_at(0)? {
            Ok(size) => size,
            Err(cut) => return Ok(cut),
        };
        if size > wide(largest) {
            return Ok(Front::TooLarge(narrow(size)));
        }
        Ok(self.take_message(size))
    }

    /// Takes consecutive CopyData messages of at most `most` bytes together, or a single one of at
    /// most `largest`. A message of another type is returned by itself.
    pub fn chunk(&mut self, most: u32, largest: u32) -> Result<Front, PgWireError> {
        self.take_consecutive(|tag| tag == COPY_DATA_TAG, most, largest)
    }

    /// Like [`Intake::chunk`], for the RowDescription and DataRow messages of a query result.
    pub fn rows(&mut self, most: u32, largest: u32) -> Result<Front, PgWireError> {
        self.take_consecutive(
            |tag| matches!(tag, data_row::ROW | data_row::DESCRIPTION),
            most,
            largest,
        )
    }

    fn take_consecutive(
        &mut self,
        is_data: impl Fn(u8) -> bool,
        most: u32,
        largest: u32,
    ) -> Result<Front, PgWireError> {
        let most = wide(most);
        let largest = wide(largest);
        let mut end = 0_usize;
        loop {
            let size = match self.size_at(end) {
                Ok(Ok(size)) => size,
                Ok(Err(cut)) if end == 0 => return Ok(cut),
                Err(error) if end == 0 => return Err(error),
                _ => break,
            };
            let tag = self.buffer.get(end).copied().unwrap_or_default();
            let is_data = is_data(tag);
            if end == 0 && !is_data {
                if size > wide(MAX_OTHER_MESSAGE) {
                    let size = u64::from(narrow(size));
                    let largest = MAX_OTHER_MESSAGE;
                    return Err(PgWireError::TooLarge { tag, size, largest });
                }
                return Ok(self.take_message(size));
            }
            if end == 0 && size > largest {
                return Ok(Front::TooLarge(narrow(size)));
            }
            let new_end = end.saturating_add(size);
            let fits = new_end <= most && size <= largest || end == 0;
            if !is_data || !fits || new_end > self.buffer.len() {
                break;
            }
            end = new_end;
        }
        if end == 0 {
            return Ok(Front::Cut(self.size_at(0)?.unwrap_or(HEADER)));
        }
        Ok(Front::Chunk(self.split(end)))
    }

    /// Skips the next message. Only its start is kept, and the rest is dropped as it arrives.
    pub fn skip(&mut self) -> Result<Front, PgWireError> {
        let size = match self.size_at(0)? {
            Ok(size) => size,
            Err(cut) => return Ok(cut),
        };
        let kept = size.min(SKIPPED_HEAD_LEN);
        let Some(head) = self.buffer.get(HEADER..kept) else { return Ok(Front::Cut(kept)) };
        let head = Bytes::copy_from_slice(head);
        self.bytes_to_skip = size;
        self.drop_skipped_bytes();
        Ok(Front::Skipped(narrow(size), head))
    }

    /// Empties the buffer. Returns its first byte, or zero, and whether more bytes followed.
    pub fn take_first(&mut self) -> (u8, bool) {
        let first = self.buffer.first().copied().unwrap_or_default();
        let more = self.buffer.len() > 1;
        self.buffer.clear();
        (first, more)
    }

    /// Whether the buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// True when the last read left no room in the buffer: more may wait at the socket.
    pub fn is_filled(&self) -> bool {
        self.buffer.len() == self.buffer.capacity()
    }

    /// Hands out the buffer for a read, with enough room to complete a first message of `need`
    /// bytes. Return it with [`Intake::put_back`].
    pub fn lend(&mut self, need: usize) -> BytesMut {
        let filled = self.buffer.len();
        let room = need.saturating_sub(filled).max(LEAST_ROOM);
        if self.buffer.capacity() - filled < room {
            let slack = if need > BUFFER { SLACK } else { 0 };
            let capacity = (need + slack).max(filled + LEAST_ROOM).max(BUFFER);
            // The memory is reused if no chunk shares it.
            if !self.buffer.try_reclaim(capacity - filled) {
                self.reallocate(capacity);
            }
        }
        std::mem::take(&mut self.buffer)
    }

    /// Takes the buffer back.
    pub fn put_back(&mut self, buffer: BytesMut) {
        self.buffer = buffer;
        self.drop_skipped_bytes();
    }

    /// Appends decrypted bytes, with room for a message of `need` bytes in front.
    pub fn append(&mut self, bytes: &[u8], need: usize) {
        let new_end = self.buffer.len() + bytes.len();
        if self.buffer.capacity() < new_end {
            self.buffer = self.lend(need.max(new_end));
        }
        self.buffer.extend_from_slice(bytes);
        self.drop_skipped_bytes();
    }

    fn drop_skipped_bytes(&mut self) {
        let here = self.bytes_to_skip.min(self.buffer.len());
        self.buffer.advance(here);
        self.bytes_to_skip -= here;
    }

    /// Takes the first `len` bytes. If the buffer had grown for a large message, a new one of the
    /// usual size replaces it. The large allocation is then freed with the message, as the buffer
    /// budget assumes.
    fn split(&mut self, len: usize) -> Bytes {
        let front = self.buffer.split_to(len).freeze();
        if self.allocated > 2 * BUFFER + SLACK {
            self.reallocate(self.buffer.len().max(BUFFER));
        }
        front
    }

    /// Moves the content to a new buffer.
    fn reallocate(&mut self, capacity: usize) {
        let mut fresh = BytesMut::with_capacity(capacity);
        fresh.extend_from_slice(&self.buffer);
        self.buffer = fresh;
        self.allocated = capacity;
    }

    /// The size of the message at `at`, or a [`Front::Cut`] if it is incomplete.
    fn size_at(&self, at: usize) -> Result<Result<usize, Front>, PgWireError> {
        let header = self.buffer.get(at..).and_then(|rest| rest.first_chunk::<HEADER>());
        match header {
            Some(header) => Ok(Ok(message_size(*header)?)),
            None => Ok(Err(Front::Cut(HEADER))),
        }
    }

    fn take_message(&mut self, size: usize) -> Front {
        if size > self.buffer.len() {
            return Front::Cut(size);
        }
        let mut message = self.split(size);
        let header = message.split_to(HEADER);
        Front::Message(header.first().copied().unwrap_or_default(), message)
    }
}

fn message_size(header: [u8; HEADER]) -> Result<usize, PgWireError> {
    let [_, length @ ..] = header;
    let length = u32::from_be_bytes(length);
    if length < 4 {
        return Err(PgWireError::Invalid {
            what: "length of a message",
            seen: length.to_string(),
            expected: "4 or more, because it counts itself",
        });
    }
    Ok(wide(length).saturating_add(1))
}

fn wide(size: u32) -> usize {
    usize::try_from(size).unwrap_or(usize::MAX)
}

fn narrow(size: usize) -> u32 {
    u32::try_from(size).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(tag: u8, body: usize) -> Vec<u8> {
        let mut bytes = vec![tag];
        bytes.extend_from_slice(&u32::try_from(body + 4).unwrap().to_be_bytes());
        bytes.resize(HEADER + body, tag);
        bytes
    }

    fn arrives(intake: &mut Intake, bytes: &[u8]) {
        let mut buffer = intake.lend(bytes.len());
        assert!(buffer.capacity() - buffer.len() >= bytes.len().min(LEAST_ROOM));
        buffer.extend_from_slice(bytes);
        intake.put_back(buffer);
    }

    fn chunk_len(front: &Front) -> usize {
        match front {
            Front::Chunk(bytes) => bytes.len(),
            other => panic!("not a chunk: {other:?}"),
        }
    }

    #[test]
    fn a_message_that_is_passed_over_takes_no_memory_however_it_arrives() {
        let bytes = [message(COPY_DATA_TAG, 4 * BUFFER), message(COPY_DATA_TAG, 9)].concat();
        for (step, is_decrypted) in [(3, false), (3, true), (50_000, false), (50_000, true)] {
            let mut intake = Intake::default();
            let mut skipped = None;
            for piece in bytes.chunks(step) {
                match is_decrypted {
                    true => intake.append(piece, HEADER),
                    false => arrives(&mut intake, piece),
                }
                if matches!(skipped, None | Some(Front::Cut(_))) {
                    skipped = intake.skip().ok();
                }
                assert!(intake.allocated <= BUFFER);
            }
            let head = vec![COPY_DATA_TAG; SKIPPED_HEAD_LEN - HEADER].into();
            assert_eq!(skipped, Some(Front::Skipped(narrow(HEADER + 4 * BUFFER), head)));
            assert_eq!(
                intake.chunk(99, 99).unwrap(),
                Front::Chunk(message(COPY_DATA_TAG, 9).into())
            );
        }
    }

    #[test]
    fn a_chunk_is_a_run_of_data_and_ends_at_anything_else() {
        let mut intake = Intake::default();
        let run = [message(b'd', 10), message(b'd', 20), message(b'N', 3), message(b'd', 1)];
        arrives(&mut intake, &run.concat());
        assert_eq!(chunk_len(&intake.chunk(1000, 1000).unwrap()), 15 + 25);
        assert_eq!(intake.chunk(1000, 1000), Ok(Front::Message(b'N', Bytes::from_static(b"NNN"))));
        assert_eq!(chunk_len(&intake.chunk(1000, 1000).unwrap()), 6);
        assert_eq!(intake.chunk(1000, 1000), Ok(Front::Cut(HEADER)));
        assert!(intake.is_empty());
    }

    #[test]
    fn most_bounds_a_chunk_but_not_a_single_message() {
        let mut intake = Intake::default();
        arrives(&mut intake, &[message(b'd', 95), message(b'd', 95), message(b'd', 295)].concat());
        assert_eq!(chunk_len(&intake.chunk(199, 300).unwrap()), 100);
        assert_eq!(chunk_len(&intake.chunk(199, 300).unwrap()), 100);
        assert_eq!(intake.chunk(199, 299), Ok(Front::TooLarge(300)));
        assert_eq!(intake.chunk(199, 299), Ok(Front::TooLarge(300)), "it stays in front");
        assert_eq!(chunk_len(&intake.chunk(199, 300).unwrap()), 300);
    }

    #[test]
    fn every_cut_is_noticed_and_nothing_is_lost() {
        let run = [message(b'd', 7), message(b'd', 300), message(b'C', 2)].concat();
        for cut in 0..run.len() {
            let mut intake = Intake::default();
            let mut seen = Vec::new();
            for part in [&run[..cut], &run[cut..]] {
                arrives(&mut intake, part);
                loop {
                    match intake.chunk(1 << 20, 1 << 20).unwrap() {
                        Front::Chunk(bytes) => seen.extend_from_slice(&bytes),
                        Front::Message(tag, body) => seen.extend(message(tag, body.len())),
                        Front::Cut(need) => {
                            assert!(need > intake.buffer.len(), "cut at {cut}");
                            break;
                        }
                        Front::TooLarge(_) | Front::Skipped(..) => panic!("cut at {cut}"),
                    }
                }
            }
            assert_eq!(seen, run, "cut at {cut}");
        }
    }

    #[test]
    fn a_large_message_has_its_room_and_the_buffer_shrinks_behind_it() {
        let mut intake = Intake::default();
        let large = message(b'd', 5 << 20);
        arrives(&mut intake, &large[..1000]);
        let Ok(Front::Cut(need)) = intake.chunk(1 << 20, 8 << 20) else { panic!("whole") };
        assert_eq!(need, large.len());
        let mut buffer = intake.lend(need);
        assert!(buffer.capacity() >= need);
        buffer.extend_from_slice(&large[1000..]);
        intake.put_back(buffer);
        let Ok(Front::Chunk(chunk)) = intake.chunk(1 << 20, 8 << 20) else { panic!("cut") };
        assert!(chunk.len() == large.len() && chunk.is_unique(), "it alone keeps its memory");
        let buffer = intake.lend(HEADER);
        assert!((BUFFER..=2 * BUFFER).contains(&buffer.capacity()), "{}", buffer.capacity());
    }

    #[test]
    fn a_large_message_is_not_moved_for_its_last_bytes() {
        let mut intake = Intake::default();
        let large = message(b'd', 5 << 20);
        intake.append(&large[..large.len() - 1], large.len());
        let place = intake.buffer.as_ptr();
        let buffer = intake.lend(large.len());
        intake.put_back(buffer);
        intake.append(&vec![0; BUFFER], large.len());
        assert_eq!(intake.buffer.as_ptr(), place);
    }

    #[test]
    fn decrypted_pieces_grow_the_buffer_no_further_than_their_message() {
        let mut intake = Intake::default();
        let large = message(b'd', 5 << 20);
        for piece in large.chunks(16_384) {
            intake.append(piece, large.len());
        }
        assert!(intake.buffer.capacity() <= large.len() + SLACK, "{}", intake.buffer.capacity());
        assert_eq!(chunk_len(&intake.chunk(1 << 20, 8 << 20).unwrap()), large.len());
        intake.append(&message(b'd', 10), 0);
        assert_eq!(intake.lend(0).capacity(), BUFFER);
    }

    #[test]
    fn memory_is_reused_when_no_chunk_shares_it() {
        let mut intake = Intake::default();
        arrives(&mut intake, &message(b'd', 200_000));
        let chunk = intake.chunk(1 << 20, 1 << 20).unwrap();
        let kept = intake.lend(0);
        intake.put_back(kept);
        assert_eq!(chunk_len(&chunk), 200_005, "a chunk keeps its bytes while the buffer goes on");
        drop(chunk);
        arrives(&mut intake, &message(b'd', 200_000));
        let before = intake.buffer.as_ptr();
        drop(intake.chunk(1 << 20, 1 << 20).unwrap());
        let after = intake.lend(0);
        assert_eq!((after.as_ptr(), after.capacity()), (before, BUFFER));
    }

    #[test]
    fn lengths_that_no_server_sends_are_refused() {
        let mut intake = Intake::default();
        arrives(&mut intake, b"d\0\0\0\x03");
        assert!(matches!(intake.chunk(100, 100), Err(PgWireError::Invalid { .. })));
        let mut intake = Intake::default();
        arrives(&mut intake, b"E\x7f\xff\xff\xff");
        assert!(matches!(intake.chunk(100, 100), Err(PgWireError::TooLarge { tag: b'E', .. })));
        assert_eq!(intake.message(100), Ok(Front::TooLarge(1 << 31)));
    }
}
