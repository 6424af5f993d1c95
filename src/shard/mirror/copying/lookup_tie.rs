//! Keeps a feed from sending messages that may belong to another topic.
//!
//! Iggy 0.9 reuses the id of a deleted topic at once, and for a moment answers polls of the new
//! topic with the deleted messages. A poll that proves nothing about the log, such as the first one
//! of a partition, could therefore bring the messages of a topic that is not mirrored at all. They
//! are held until a later lookup has shown that the name still belongs to the same topic.

#[derive(Debug, Default)]
pub(crate) struct LookupTie {
    /// Whether the latest poll has no proof.
    is_poll_unproven: bool,
    /// Whether a poll without a proof was sent after the latest lookup.
    is_lookup_too_early: bool,
    holds_records: bool,
}

impl LookupTie {
    /// Whether the queued records must not be sent yet, and a lookup is needed.
    pub fn holds_records(&self) -> bool {
        self.holds_records
    }

    pub fn handle_poll_sent(&mut self, has_proof: bool) {
        self.is_poll_unproven = !has_proof;
        self.is_lookup_too_early |= !has_proof;
    }

    /// The reply to the latest poll has brought records.
    pub fn handle_records(&mut self) {
        self.holds_records |= self.is_poll_unproven;
    }

    pub fn handle_lookup_sent(&mut self) {
        self.is_lookup_too_early = false;
    }

    /// The latest lookup has shown the expected topic.
    pub fn handle_same_topic(&mut self) {
        self.holds_records &= self.is_lookup_too_early;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lookup_that_follows_the_poll_releases_its_records() {
        let mut tie = LookupTie::default();
        tie.handle_lookup_sent();
        tie.handle_poll_sent(false);
        tie.handle_records();
        tie.handle_same_topic();
        assert!(tie.holds_records());

        tie.handle_lookup_sent();
        tie.handle_poll_sent(true);
        tie.handle_same_topic();
        tie.handle_records();
        assert!(!tie.holds_records());
    }
}
