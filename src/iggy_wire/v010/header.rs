//! The fields that protocol 0.12.2 adds to the headers.
//!
//! ```text
//! request header  144 stamp:16, random | 200 incarnation:8 | 216 least metadata op:8
//! reply header    220 mark:1           | 224 incarnation:8
//! ```
//!
//! The workspace `sdk-0.10` compiles this file too, and compares it with the SDK's headers.

use crate::iggy_wire::layout::{get, put};

/// Identifies the incarnation of the partition that a send or a poll is meant for, so that it
/// cannot reach a recreated topic. It is zero in every other request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Context {
    pub incarnation: u64,
    pub metadata_op: u64,
}

/// The claim of a reply header that it carries the final, committed result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    pub incarnation: u64,
}

impl Context {
    pub fn write(self, header: &mut [u8; 256]) {
        put::<200, 8, 256>(header, self.incarnation.to_le_bytes());
        put::<216, 8, 256>(header, self.metadata_op.to_le_bytes());
    }
}

impl Mark {
    /// Reads the mark from a reply's header, if it has one. A reply with an error in its status is
    /// never committed.
    pub fn of(header: &[u8; 256]) -> Option<Mark> {
        let is_marked = get::<220, 1, 256>(header) == [1] && get::<216, 4, 256>(header) == [0; 4];
        is_marked.then(|| Mark { incarnation: u64::from_le_bytes(get::<224, 8, 256>(header)) })
    }
}
