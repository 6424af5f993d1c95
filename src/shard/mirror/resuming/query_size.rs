//! Decides how much memory a resume borrows for the replies to its polls.
//!
//! The less each resume borrows, the more of them run at once, and the fewer round trips a restart
//! takes. A resume therefore assumes that the messages that it compares are like the last one that
//! was copied. If a reply is larger, the connection skips it, and the resume starts again with
//! enough memory. No comparison is shortened for that reason, unless it exceeds
//! [`MAX_QUERY_REPLY_BYTES`].

use super::compare::{
    MAX_COMPARED_BYTES, MAX_COMPARED_MESSAGES, MESSAGE_OVERHEAD_BYTES, last_message_len,
};
use crate::shard::mirror::buffers::MAX_QUERY_REPLY_BYTES;
use crate::shard::mirror::checkpoint::MirrorCheckpoint;

/// The reply size that a feed must allow for when it resumes, as seen in earlier attempts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QuerySize {
    /// The size of the largest reply that has not fitted.
    largest_reply_bytes: u64,
}

impl QuerySize {
    /// The bytes to borrow. They include a margin of a quarter, because the two sides may have
    /// stored the same messages in different records.
    pub fn bytes_to_borrow(self, checkpoint: &MirrorCheckpoint) -> u64 {
        let compared =
            MAX_COMPARED_MESSAGES * (largest_known_len(checkpoint) + MESSAGE_OVERHEAD_BYTES);
        let expected = compared.max(self.largest_reply_bytes);
        expected + expected / 4
    }

    /// Whether a reply was too large for any loan from the shard's reserve.
    pub fn exceeds_reserve(self) -> bool {
        self.largest_reply_bytes > MAX_QUERY_REPLY_BYTES
    }

    pub fn needs_permit(self, checkpoint: &MirrorCheckpoint) -> bool {
        self.exceeds_reserve() || largest_known_len(checkpoint) > MAX_COMPARED_BYTES
    }

    /// Lets the next resume try without the oversize permit, but keeps any smaller size. A driver
    /// may close a connection for a reply that is too large, which makes all of its feeds resume.
    /// If they had forgotten their sizes, they would close it for each other without end.
    pub fn handle_resumed(&mut self) {
        if self.exceeds_reserve() {
            *self = QuerySize::default();
        }
    }

    /// Records a reply of `bytes` that has not fitted. Returns whether a larger loan will hold it.
    pub fn handle_too_large(&mut self, bytes: u64) -> bool {
        self.largest_reply_bytes = self.largest_reply_bytes.max(bytes);
        !self.exceeds_reserve()
    }

    /// Records that a server of version 0.10 has cut a reply at `limit` bytes. It does not say how
    /// much is missing, so the loan grows in steps, of which the last is the largest loan.
    pub fn handle_truncated(&mut self, limit: u64) {
        let can_grow = limit < MAX_QUERY_REPLY_BYTES;
        self.handle_too_large(if can_grow {
            MAX_QUERY_REPLY_BYTES.min(4 * limit)
        } else {
            limit + 1
        });
    }
}

/// The bytes of the largest message that the resume is known to read.
fn largest_known_len(checkpoint: &MirrorCheckpoint) -> u64 {
    last_message_len(checkpoint).max(checkpoint.balanced_acks.largest_len())
}
