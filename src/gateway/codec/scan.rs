//! Finds the frames, records and messages in an Iggy stream, and decides where each block ends.
//!
//! The scanner recognizes a record by a plausible header, and verifies no checksum. A wrong guess,
//! such as a body that only looks like a record, makes the compression worse but cannot corrupt
//! data, because [`split`](super::split) verifies every field that it omits.

use super::block::MAX_BLOCK_LEN;
use super::record::{RECORD_HEADER_LEN, RecordHeader, message_len, record_len, whole_message};
use super::tracker::{COMMAND_REPLY, COMMAND_REQUEST, Direction, Frame, FrameTracker};
use crate::iggy_wire::frame::{HEADER_LEN, OP_NON_REPLICATED, OP_SEND};

/// The operations on a partition, none of which contains credentials: sending messages, storing a
/// consumer offset, and deleting one.
const PARTITION_OPERATIONS: [u8; 3] = [OP_SEND, 161, 162];
/// The command codes of the read requests that are known to contain no credentials, and may
/// therefore be compressed. They are the ping, the polls, and the lookups of nodes, poll routes,
/// offsets, streams, topics and consumer groups.
const READ_CODES: [u32; 18] =
    [1, 12, 100, 103, 104, 105, 106, 108, 109, 120, 123, 200, 201, 300, 301, 600, 601, 606];

/// The offset of the first record in the body of a poll's reply, on Iggy 0.9 and on Iggy 0.10.
const POLLED_RECORDS_AT: [usize; 2] = [16, 40];
/// The reply to a fetch, which polls several partitions, begins with a count and one entry of this
/// length for each partition. The records follow those entries.
const FETCH_ENTRY_LEN: usize = 56;
/// A body without records is treated as framing up to this length. A longer one is treated as
/// content, because removing its zero bytes would only make zstd less effective.
const MAX_FRAMING_BODY: usize = 1024;
/// More than this many bytes of records compress well enough by themselves, so that using the
/// history would only slow a backlog down.
const MAX_SMALL_BLOCK_LEN: usize = 8 << 10;

/// A stretch of the stream within one block, classified by how it is best encoded.
#[derive(Clone, Copy, Debug)]
pub(super) enum Piece<'a> {
    /// Headers of the protocol, which consist mostly of zero bytes.
    Framing(&'a [u8]),
    /// Bytes without a known structure, such as a part of a message that is larger than a block.
    Content(&'a [u8]),
    /// Consecutive messages of one record. `header` is the record's header if that directly
    /// precedes them, and its reserved bytes are known to be zero.
    ///
    /// The last message may be incomplete, and the consumer of the piece must then leave it. The
    /// consumer has to walk through the messages anyway, so letting it find the end saves a pass.
    Messages { header: Option<&'a RecordHeader>, messages: &'a [u8] },
}

/// What the packer should do with the next bytes of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextBlock {
    /// The bytes are only the start of a frame and do not fill a block, so the packer waits for
    /// more.
    Incomplete,
    /// The bytes must not be compressed. [`Scanner::take_plain`] says how many bytes that applies
    /// to.
    Plain,
    /// The bytes may be compressed. [`Scanner::take_pieces`] divides them into pieces.
    Pieces,
}

/// Remembers where the previous block ended within the current frame and record, so that the next
/// block can continue from there.
#[derive(Debug)]
pub(super) struct Scanner {
    direction: Direction,
    frames: FrameTracker,
    /// Whether the current frame may be compressed.
    is_packable: bool,
    /// Whether the body of the current frame contains records.
    has_records: bool,
    /// The bytes of the current record that are still to come.
    record_left: usize,
    /// The number of upcoming bytes that have no known structure, and are passed on as content.
    content_left: usize,
}

impl Scanner {
    pub(super) fn new(direction: Direction) -> Scanner {
        let frames = FrameTracker::new(direction);
        Scanner {
            direction,
            frames,
            is_packable: false,
            has_records: false,
            record_left: 0,
            content_left: 0,
        }
    }

    /// Decides what to do with `window`, which holds the next bytes of the stream and is at most
    /// one block long. If `is_flush` is set, it never asks to wait for the rest of a frame.
    pub(super) fn next_block(&self, window: &[u8], is_flush: bool) -> NextBlock {
        let frame_left = if !self.frames.is_between_frames() {
            self.is_packable.then(|| self.frames.remaining())
        } else if window.len() < HEADER_LEN && !is_flush {
            return NextBlock::Incomplete;
        } else {
            self.packable_frame(window).map(|frame| frame.size)
        };
        match frame_left {
            None => NextBlock::Plain,
            Some(left) if is_flush || window.len() >= left.min(MAX_BLOCK_LEN) => NextBlock::Pieces,
            Some(_) => NextBlock::Incomplete,
        }
    }

    /// Returns how many bytes at the start of `window` gain from the history, or `None` if the next
    /// block should stand alone. A small block gains from it, and so does a frame of any size that
    /// has no records, such as a listing of topics.
    pub(super) fn len_for_history(&self, window: &[u8]) -> Option<usize> {
        if window.len() <= MAX_SMALL_BLOCK_LEN {
            return Some(window.len());
        }
        let (has_records, frame_left) = if self.frames.is_between_frames() {
            let size = self.packable_frame(window)?.size;
            let body = &window[HEADER_LEN..size.min(window.len())];
            (self.first_record(body, size - HEADER_LEN).is_some(), size)
        } else {
            (self.has_records, self.frames.remaining())
        };
        (!has_records).then(|| frame_left.clamp(MAX_SMALL_BLOCK_LEN, window.len()))
    }

    /// Consumes the bytes of `window` that belong to the current frame, for an uncompressed block.
    /// Returns their number.
    pub(super) fn take_plain(&mut self, window: &[u8]) -> usize {
        self.is_packable = false;
        let mut taken = self.frames.advance(window);
        while taken < window.len() && !self.frames.is_between_frames() {
            taken += self.frames.advance(&window[taken..]);
        }
        taken
    }

    /// Divides the start of `window` into the pieces of one block, and calls `take` with each.
    /// `take` must return the piece's [`Piece::whole_len`]. Returns the total length of the pieces,
    /// which is never 0.
    pub(super) fn take_pieces(
        &mut self,
        window: &[u8],
        mut take: impl FnMut(Piece) -> usize,
    ) -> usize {
        let mut taken = 0;
        while taken < window.len() {
            let Some(len) = self.take_piece(&window[taken..], taken == 0, &mut take) else { break };
            let end = taken + len;
            while taken < end {
                taken += self.frames.advance(&window[taken..end]);
            }
        }
        taken
    }

    /// Passes the piece at the start of `rest` to `take`, and returns its length. Returns `None` if
    /// the piece is better left for the next block. That never happens if `is_first` is set,
    /// because a block must not be empty.
    fn take_piece(
        &mut self,
        rest: &[u8],
        is_first: bool,
        take: &mut impl FnMut(Piece) -> usize,
    ) -> Option<usize> {
        if self.frames.is_between_frames() {
            let frame = self.packable_frame(rest)?;
            let fits = is_first || frame.size <= rest.len();
            return fits.then(|| take(self.begin_frame(frame, rest)));
        }
        if self.content_left == 0 {
            let len = self.next_messages(rest).map_or(0, &mut *take);
            if len > 0 {
                self.record_left -= len;
                return Some(len);
            }
            self.content_left = self.unstructured_len(rest, is_first)?;
        }
        let len = self.content_left.min(rest.len());
        self.content_left -= len;
        self.record_left = self.record_left.saturating_sub(len);
        Some(take(Piece::Content(&rest[..len])))
    }

    /// Returns the frame at the start of `bytes` if it may be compressed, which requires that its
    /// kind is known to contain no credentials. The compressed size could otherwise reveal
    /// something about a password.
    fn packable_frame(&self, bytes: &[u8]) -> Option<Frame> {
        let frame = Frame::parse(bytes.first_chunk()?, self.direction)?;
        let (command, is_known_read) = match self.direction {
            Direction::Requests => (COMMAND_REQUEST, READ_CODES.contains(&frame.code)),
            // A reply does not say which read it answers, so all replies to reads are compressed.
            // That is safe because a new access token is returned only by a replicated operation,
            // and never by a read.
            Direction::Replies => (COMMAND_REPLY, true),
        };
        let is_known = PARTITION_OPERATIONS.contains(&frame.operation)
            || frame.operation == OP_NON_REPLICATED && is_known_read;
        (frame.command == command && is_known).then_some(frame)
    }

    /// Starts a new frame, and returns its framing: the header, and the part of the body that
    /// precedes the records.
    fn begin_frame<'a>(&mut self, frame: Frame, rest: &'a [u8]) -> Piece<'a> {
        let body_len = frame.size - HEADER_LEN;
        let body = &rest[HEADER_LEN..rest.len().min(frame.size)];
        let records_at = self.first_record(body, body_len);
        let is_small = body_len <= MAX_FRAMING_BODY;
        let prefix_len = records_at.unwrap_or(if is_small { body.len() } else { 0 });
        self.is_packable = true;
        self.has_records = records_at.is_some();
        self.record_left = 0;
        self.content_left = if records_at.is_some() { 0 } else { body_len - prefix_len };
        Piece::Framing(&rest[..HEADER_LEN + prefix_len])
    }

    /// Returns the offset of the first record in a frame's body, if it has one. The whole body has
    /// `body_len` bytes, of which `body` holds those that are available.
    fn first_record(&self, body: &[u8], body_len: usize) -> Option<usize> {
        let first_word = u32::from_le_bytes(*body.first_chunk()?) as usize;
        let is_record = |at: &usize| {
            body.get(*at..).is_some_and(|bytes| record_len(bytes, body_len - at).is_some())
        };
        match self.direction {
            Direction::Requests => first_word.checked_add(4).filter(is_record),
            Direction::Replies => {
                let fetched_at = first_word.saturating_mul(FETCH_ENTRY_LEN).saturating_add(4);
                POLLED_RECORDS_AT.into_iter().chain([fetched_at]).find(is_record)
            }
        }
    }

    /// Returns as much of the current record's messages as `rest` contains. If a new record begins
    /// here, the piece includes its header.
    fn next_messages<'a>(&mut self, rest: &'a [u8]) -> Option<Piece<'a>> {
        let is_new = self.record_left == 0;
        if is_new {
            self.record_left = record_len(rest, self.frames.remaining())?;
        }
        let bytes = &rest[..rest.len().min(self.record_left)];
        Some(match bytes.split_first_chunk().filter(|_| is_new) {
            Some((header, messages)) => Piece::Messages { header: Some(header), messages },
            None => Piece::Messages { header: None, messages: bytes },
        })
    }

    /// Returns how many bytes to pass on as content when `rest` does not begin with a complete
    /// message. Returns `None` to end the block instead, if the next block will have room for the
    /// whole message or record header.
    fn unstructured_len(&self, rest: &[u8], is_first: bool) -> Option<usize> {
        if self.record_left == 0 {
            let left = self.frames.remaining();
            return (is_first || rest.len() >= left.min(RECORD_HEADER_LEN)).then_some(left);
        }
        match message_len(rest) {
            Some(len) if is_first || len > MAX_BLOCK_LEN => Some(len.min(self.record_left)),
            _ => (is_first || self.record_left <= rest.len()).then_some(self.record_left),
        }
    }
}

impl Piece<'_> {
    /// The length of this piece in bytes, not counting an incomplete last message.
    pub(super) fn whole_len(&self) -> usize {
        match self {
            Piece::Framing(bytes) | Piece::Content(bytes) => bytes.len(),
            Piece::Messages { header, messages } => {
                let mut rest = *messages;
                while let Some(message) = whole_message(rest) {
                    rest = &rest[message.len()..];
                }
                header.map_or(0, |header| header.len()) + messages.len() - rest.len()
            }
        }
    }
}
