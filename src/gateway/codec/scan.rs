//! Decides where a block ends, and finds the frames, records and messages in it.
//!
//! The scanner verifies no checksum. A wrong guess, such as a body that only looks like a record,
//! costs bytes and loses nothing, because [`split`](super::split) verifies what it leaves out.

use super::block::MAX_BLOCK_LEN;
use super::record::{RECORD_HEADER_LEN, RecordHeader, message_len, record_len, whole_message};
use super::tracker::{COMMAND_REPLY, COMMAND_REQUEST, Direction, Frame, FrameTracker};
use crate::iggy_wire::frame::{HEADER_LEN, OP_NON_REPLICATED, OP_SEND};

/// The operations on a partition: a send, and storing and deleting a consumer's offset.
const PARTITION_OPERATIONS: [u8; 3] = [OP_SEND, 161, 162];
/// The command codes of the reads whose requests are known to contain no credentials: ping, the
/// cluster's nodes, polls and their routes, offsets, streams, topics and consumer groups.
const READ_CODES: [u32; 18] =
    [1, 12, 100, 103, 104, 105, 106, 108, 109, 120, 123, 200, 201, 300, 301, 600, 601, 606];

/// Where the records begin in the body of a poll's reply, on Iggy 0.9 and on 0.10.
const POLLED_RECORDS_AT: [usize; 2] = [16, 40];
/// The records of a fetch's reply follow a count, and one entry of this length for each partition.
const FETCH_ENTRY_LEN: usize = 56;
/// A longer body without records is content: dropping its zero bytes would only hinder zstd.
const MAX_FRAMING_BODY: usize = 1024;

/// A part of a block.
#[derive(Clone, Copy, Debug)]
pub(super) enum Piece<'a> {
    /// Headers of the protocol, which are mostly zero.
    Framing(&'a [u8]),
    /// Bytes without a known structure, such as a part of a message that is larger than a block.
    Content(&'a [u8]),
    /// Consecutive messages of one record, with its header if that comes right before them. The
    /// reserved bytes of that header are zero. The last message may be incomplete, and is then not
    /// taken: whoever reads the messages finds that end, which saves a pass over them.
    Messages { header: Option<&'a RecordHeader>, messages: &'a [u8] },
}

/// What can be done with the next bytes of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextBlock {
    /// They are the start of a frame, and too few for a block.
    Incomplete,
    /// They must not be compressed: [`Scanner::take_plain`] says how many.
    Plain,
    /// [`Scanner::take_pieces`] divides them.
    Pieces,
}

/// The position in a stream up to which blocks have been made.
#[derive(Debug)]
pub(super) struct Scanner {
    direction: Direction,
    frames: FrameTracker,
    /// Whether the current frame may be compressed.
    is_packable: bool,
    /// The bytes of the current record that are still to come.
    record_left: usize,
    /// The bytes that come next and have no known structure.
    content_left: usize,
}

impl Scanner {
    pub(super) fn new(direction: Direction) -> Scanner {
        let frames = FrameTracker::new(direction);
        Scanner { direction, frames, is_packable: false, record_left: 0, content_left: 0 }
    }

    /// Classifies `window`, which holds the next bytes of the stream, and at most a block of them.
    /// With `is_flush`, no frame is waited for.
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

    /// Passes over as much of the current frame as `window` has, and returns that length.
    pub(super) fn take_plain(&mut self, window: &[u8]) -> usize {
        self.is_packable = false;
        let mut taken = self.frames.advance(window);
        while taken < window.len() && !self.frames.is_between_frames() {
            taken += self.frames.advance(&window[taken..]);
        }
        taken
    }

    /// Gives the pieces of one block to `take`, which returns the [`Piece::whole_len`] of each.
    /// Returns their total length, which is not 0.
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

    /// Takes the piece at the start of `rest`, or returns `None` if it is better left for the next
    /// block. There is always a piece if it `is_first` in its block.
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

    /// The frame that begins `bytes`, if it is of a kind that is known to carry no credentials.
    fn packable_frame(&self, bytes: &[u8]) -> Option<Frame> {
        let frame = Frame::parse(bytes.first_chunk()?, self.direction)?;
        let (command, is_known_read) = match self.direction {
            Direction::Requests => (COMMAND_REQUEST, READ_CODES.contains(&frame.code)),
            // A reply does not name its read. New tokens are the result of a replicated operation.
            Direction::Replies => (COMMAND_REPLY, true),
        };
        let is_known = PARTITION_OPERATIONS.contains(&frame.operation)
            || frame.operation == OP_NON_REPLICATED && is_known_read;
        (frame.command == command && is_known).then_some(frame)
    }

    /// Takes the header of a frame, and the part of its body that precedes the records.
    fn begin_frame<'a>(&mut self, frame: Frame, rest: &'a [u8]) -> Piece<'a> {
        let body_len = frame.size - HEADER_LEN;
        let body = &rest[HEADER_LEN..rest.len().min(frame.size)];
        let records_at = self.first_record(body, body_len);
        let is_small = body_len <= MAX_FRAMING_BODY;
        let prefix_len = records_at.unwrap_or(if is_small { body.len() } else { 0 });
        self.is_packable = true;
        self.record_left = 0;
        self.content_left = if records_at.is_some() { 0 } else { body_len - prefix_len };
        Piece::Framing(&rest[..HEADER_LEN + prefix_len])
    }

    /// The position of the first record in a body of `body_len` bytes, which `body` begins.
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

    /// A record's header if one is next, and as much of the record's messages as `rest` holds.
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

    /// How many bytes to carry as content where no whole message is next. `None` ends the block,
    /// because the next block will have room for all of the message or the record's header.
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
    /// The length without an incomplete last message.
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
