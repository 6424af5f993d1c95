//! Predicts where the upstream server's batch records end, so that a mirror's polls can end at the
//! same boundaries.
//!
//! A poll that ends inside a record makes the server read that record twice, and makes the mirror
//! renumber the remaining messages. The prediction relies on producers mostly repeating their batch
//! size. A wrong prediction costs only that extra work.

use crate::iggy_wire::Run;

/// The number of messages in upstream's records, as far as the replies have shown it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecordSize {
    /// The number of messages in the latest record, or in the one before it if that had more. It is
    /// 0 before the first reply.
    messages: u64,
    /// How many messages of the latest record have been read.
    read: u64,
}

impl RecordSize {
    pub fn handle_reply(&mut self, run: &Run) {
        let (before, last) = run.last_two_message_counts();
        self.read = last.into();
        self.messages = before.map_or(self.messages, u64::from).max(self.read);
    }

    /// The usual number of messages in a record.
    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// Rounds a message count down to a record boundary, or up to the next one if none lies below.
    pub fn round(&self, wanted: u64) -> u64 {
        let messages = self.messages.max(1);
        let read = self.read % messages;
        (wanted.saturating_add(read) / messages).max(1) * messages - read
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_ends_with_a_record() {
        for (messages, read, wanted, count) in [
            (0, 0, 77, 77),
            (1_000, 1_000, 3_999, 3_000),
            (1_000, 1, 3_999, 3_999),
            (1_000, 400, 3_000, 2_600),
            (1_000, 1_000, 10, 1_000),
            (1_000, 999, 0, 1),
        ] {
            assert_eq!(RecordSize { messages, read }.round(wanted), count, "{read} {wanted}");
        }
    }
}
