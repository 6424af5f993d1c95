//! Holds the messages of a poll without a tie (`Tie::Later`) until later requests have tied it.
//!
//! Such a poll, for example the first one of a partition, could bring the messages of a topic that
//! is not mirrored at all. A later lookup must therefore show that the name still belongs to the
//! same topic. A purge does not show there, so the feed then polls the last message that it has
//! copied, if it has one. A purged log does not return, so finding that message proves the reply.

use crate::sabotage::UnitSabotage;

/// The request that the held records wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AwaitedProof {
    Lookup,
    Anchor,
}

#[derive(Debug, Default)]
pub(crate) struct LaterTie {
    /// Whether the latest poll has no tie.
    is_poll_untied: bool,
    /// Whether a poll without a tie was sent after the latest lookup.
    is_lookup_too_early: bool,
    awaited: Option<AwaitedProof>,
    pub is_anchor_poll_in_flight: bool,
}

impl LaterTie {
    /// Whether the queued records must not be sent yet.
    pub fn holds_records(&self) -> bool {
        self.awaited.is_some()
    }

    pub fn awaited(&self) -> Option<AwaitedProof> {
        self.awaited
    }

    pub fn handle_poll_sent(&mut self, is_tied: bool) {
        self.is_poll_untied = !is_tied;
        self.is_lookup_too_early |= !is_tied;
    }

    /// The reply to the latest poll has brought records.
    pub fn handle_records(&mut self) {
        if self.is_poll_untied && !UnitSabotage::LaterTieSkipped.is_on() {
            self.awaited = Some(AwaitedProof::Lookup);
        }
    }

    pub fn is_lookup_too_early(&self) -> bool {
        self.is_lookup_too_early
    }

    pub fn handle_lookup_sent(&mut self) {
        self.is_lookup_too_early = false;
    }

    /// The latest lookup has shown the expected topic.
    pub fn handle_same_topic(&mut self, can_poll_anchor: bool) {
        if self.holds_records() && !self.is_lookup_too_early {
            self.awaited = can_poll_anchor.then_some(AwaitedProof::Anchor);
        }
    }

    /// The poll of the anchor has shown no other message in its place.
    pub fn handle_anchor(&mut self) {
        self.is_anchor_poll_in_flight = false;
        self.awaited.take_if(|awaited| *awaited == AwaitedProof::Anchor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lookup_that_follows_the_poll_and_then_the_anchor_release_its_records() {
        let mut tie = LaterTie::default();
        tie.handle_lookup_sent();
        tie.handle_poll_sent(false);
        tie.handle_records();
        tie.handle_same_topic(true);
        tie.handle_anchor();
        assert_eq!(tie.awaited(), Some(AwaitedProof::Lookup));

        tie.handle_lookup_sent();
        tie.handle_poll_sent(true);
        tie.handle_same_topic(true);
        tie.handle_records();
        assert_eq!(tie.awaited(), Some(AwaitedProof::Anchor));
        tie.handle_anchor();
        assert!(!tie.holds_records());
    }
}
