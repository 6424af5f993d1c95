//! Finds the frame boundaries in one direction of an Iggy connection. A frame is one request or
//! reply. Only its header and the first bytes of its body are kept, so frames of any size can be
//! followed in constant memory.

use super::record::{u32_at, u64_at};
use crate::iggy_wire::frame::{HEADER_LEN, OP_NON_REPLICATED, OP_REGISTER};
use crate::iggy_wire::v010::request::BIND_CODE;

pub(super) const COMMAND_REQUEST: u8 = 5;
pub(super) const COMMAND_REPLY: u8 = 8;

/// The size of the count at the start of a reply's result section. A count of 0 means success.
const RESULT_COUNT_LEN: usize = 4;
/// The minimum size of the body of a reply that accepts a login. Such a reply contains at least a
/// user id, a session number and a protocol version.
const MIN_IDENTITY_LEN: usize = 16;

/// Which side of a connection wrote a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From the client to the server.
    Requests,
    /// From the server to the client.
    Replies,
}

/// The fields of a frame's header that the gateway needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    /// The total length of the frame, including its header.
    pub(crate) size: usize,
    /// The kind of frame: 5 for a request, 8 for a reply, and 13 for an eviction, with which the
    /// server ends a session.
    pub(crate) command: u8,
    pub(crate) operation: u8,
    /// The request number, which the server repeats in its reply.
    pub(crate) request: u64,
    /// In a request that is not replicated, such as a read, this is the command code. In a reply it
    /// is the status.
    pub(crate) code: u32,
    /// Whether the body begins with four zero bytes, which mean success. This is `false` until the
    /// tracker has seen those bytes.
    has_empty_result: bool,
}

impl Frame {
    /// Parses a frame's header. Returns `None` if it announces a size that is less than the header
    /// itself, which shows that the stream is not Iggy's protocol.
    pub(super) fn parse(header: &[u8; HEADER_LEN], direction: Direction) -> Option<Frame> {
        let (request_at, operation_at, code_at) = match direction {
            Direction::Requests => (168, 176, 196),
            Direction::Replies => (200, 208, 216),
        };
        let frame = Frame {
            size: u32_at(header, 48) as usize,
            command: header[60],
            operation: header[operation_at],
            request: u64_at(header, request_at),
            code: u32_at(header, code_at),
            has_empty_result: false,
        };
        (frame.size >= HEADER_LEN).then_some(frame)
    }

    /// Whether this request is a login or a bind. A bind attaches the connection to an existing
    /// session on Iggy 0.10.
    pub(crate) fn is_login(&self) -> bool {
        let is_bind = self.operation == OP_NON_REPLICATED && self.code == BIND_CODE;
        self.command == COMMAND_REQUEST && (self.operation == OP_REGISTER || is_bind)
    }

    /// Whether this complete reply says that the request `login` has succeeded. The reply to a bind
    /// looks like the reply to any read, so only the request number identifies it.
    pub(crate) fn accepts(&self, login: &Frame) -> bool {
        let is_answer = self.command == COMMAND_REPLY
            && self.operation == login.operation
            && self.request == login.request;
        let has_identity = self.size >= HEADER_LEN + MIN_IDENTITY_LEN
            && (self.operation != OP_REGISTER || self.has_empty_result);
        login.is_login() && is_answer && self.code == 0 && has_identity
    }
}

/// Tracks which frame a byte stream is in, and how much of that frame has passed.
#[derive(Debug)]
pub(crate) struct FrameTracker {
    direction: Direction,
    /// The header of the current frame, and the first bytes of its body.
    head: [u8; HEADER_LEN + RESULT_COUNT_LEN],
    /// How many bytes of the current frame have passed.
    seen: usize,
    frame: Option<Frame>,
    is_lost: bool,
}

impl FrameTracker {
    pub(crate) fn new(direction: Direction) -> FrameTracker {
        FrameTracker { direction, head: [0; _], seen: 0, frame: None, is_lost: false }
    }

    /// Consumes bytes from the start of `input`, and returns how many. That is at least one, unless
    /// `input` is empty. It stops at the end of each header and at the end of each frame, so that
    /// the caller can act at both points.
    pub(crate) fn advance(&mut self, input: &[u8]) -> usize {
        if self.is_lost || input.is_empty() {
            return input.len();
        }
        if self.is_between_frames() {
            self.seen = 0;
            self.frame = None;
        }
        let taken = input.len().min(self.remaining());
        if let Some(room) = self.head.get_mut(self.seen..) {
            let kept = taken.min(room.len());
            room[..kept].copy_from_slice(&input[..kept]);
        }
        self.seen += taken;
        if let Some(frame) = &mut self.frame {
            frame.has_empty_result =
                self.seen >= self.head.len() && u32_at(&self.head, HEADER_LEN) == 0;
        } else if self.seen == HEADER_LEN {
            self.frame =
                self.head.first_chunk().and_then(|head| Frame::parse(head, self.direction));
            self.is_lost = self.frame.is_none();
        }
        taken
    }

    /// The frame to which the last consumed byte belongs, or `None` while its header is incomplete.
    pub(crate) fn frame(&self) -> Option<Frame> {
        self.frame
    }

    /// The number of bytes that remain in the current frame, or in its header if the frame's size
    /// is not known yet. It is 0 after the last byte of a frame, and `usize::MAX` once the tracker
    /// has lost the frame boundaries.
    pub(crate) fn remaining(&self) -> usize {
        match self.frame {
            Some(frame) => frame.size - self.seen,
            None if self.is_lost => usize::MAX,
            None => HEADER_LEN - self.seen,
        }
    }

    /// Whether the next byte is the first of a frame.
    pub(crate) fn is_between_frames(&self) -> bool {
        self.seen == self.frame.map_or(0, |frame| frame.size)
    }

    /// Whether the tracker has lost the frame boundaries, because a header announced an impossible
    /// size. It cannot find any later frame in this stream.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_lost
    }
}
