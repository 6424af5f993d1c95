//! Holds the messages of a poll without a tie (`Tie::Later`) until later requests have tied it.
//!
//! Such a poll, for example the first one of a partition, could bring the messages of a topic that
//! is not mirrored at all. A later lookup must therefore show that the name still belongs to the
//! same topic. A purge does not show there, so the feed then polls the last message that it has
//! copied, if it has one. A purged log does not return, so finding that message proves the reply.
//!
//! If that message does not fit beside the reply, the feed drops the reply and resumes, which
//! compares the message too. The reply is proven when the next poll brings the same first message.

use std::ops::ControlFlow::{Break, Continue};

use crate::batch::Fingerprint;
use crate::ingest::iggy::log_identity::KnownLog;
use crate::sabotage::Sabotage;
use crate::shard::mirror::buffers::FeedBuffers;
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::parts::{FeedTransition, Flow};
use crate::shard::mirror::resuming::compare::{MAX_COMPARED_BYTES, last_message_len};

/// Whether the last copied message can be polled while records are held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnchorSize {
    /// The feed knows no message before its position.
    None,
    Fits,
    TooLarge,
}

impl AnchorSize {
    pub fn of(
        known: &KnownLog,
        checkpoint: &MirrorCheckpoint,
        buffers: &FeedBuffers,
    ) -> AnchorSize {
        match known.witness.message.filter(|message| message.offset < known.end) {
            None => AnchorSize::None,
            // The oversize permit has room for one message only.
            Some(_) if buffers.has_oversize_permit() => AnchorSize::TooLarge,
            Some(_) if last_message_len(checkpoint) > MAX_COMPARED_BYTES => AnchorSize::TooLarge,
            Some(_) => AnchorSize::Fits,
        }
    }
}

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
    /// The first message of the reply that was dropped for a resume.
    dropped_head: Option<Fingerprint>,
}

impl LaterTie {
    /// Forgets the held records, because the feed leaves the copy phase.
    pub fn stop(&mut self) {
        *self = LaterTie { dropped_head: self.dropped_head, ..LaterTie::default() };
    }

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
        if self.is_poll_untied && !Sabotage::LaterTieSkipped.is_on() {
            self.awaited = Some(AwaitedProof::Lookup);
        }
    }

    pub fn is_lookup_too_early(&self) -> bool {
        self.is_lookup_too_early
    }

    pub fn handle_lookup_sent(&mut self) {
        self.is_lookup_too_early = false;
    }

    /// The latest lookup has shown the expected topic. `head` is the first queued message.
    pub fn handle_same_topic(&mut self, anchor: AnchorSize, head: Option<Fingerprint>) -> Flow {
        if !self.holds_records() || self.is_lookup_too_early {
            return Continue(());
        }
        if anchor == AnchorSize::TooLarge && std::mem::replace(&mut self.dropped_head, head) != head
        {
            return Break(FeedTransition::ResumeAgain);
        }
        self.awaited = (anchor == AnchorSize::Fits).then_some(AwaitedProof::Anchor);
        Continue(())
    }

    /// The held records are in doubt, so their proof begins again with a lookup.
    pub fn restart_proof(&mut self) {
        self.awaited = self.awaited.and(Some(AwaitedProof::Lookup));
    }

    /// The poll of the anchor has shown no other message in its place.
    pub fn handle_anchor(&mut self) {
        self.awaited.take_if(|awaited| *awaited == AwaitedProof::Anchor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(id: u128) -> Fingerprint {
        Fingerprint { id, origin_timestamp: 0, payload_len: 0, headers_len: 0, hash: 0 }
    }

    #[test]
    fn beside_a_large_anchor_only_a_message_that_returns_after_a_resume_is_released() {
        let mut tie = LaterTie::default();
        for (id, is_released) in [(1, false), (2, false), (2, true), (3, false)] {
            tie.handle_poll_sent(false);
            tie.handle_records();
            tie.handle_lookup_sent();
            let flow = tie.handle_same_topic(AnchorSize::TooLarge, Some(message(id)));
            assert_eq!((flow.is_continue(), tie.holds_records()), (is_released, !is_released));
            tie.stop();
        }
    }

    #[test]
    fn only_a_lookup_that_follows_the_poll_and_then_the_anchor_release_its_records() {
        let mut tie = LaterTie::default();
        tie.handle_lookup_sent();
        tie.handle_poll_sent(false);
        tie.handle_records();
        assert!(tie.handle_same_topic(AnchorSize::Fits, Some(message(1))).is_continue());
        tie.handle_anchor();
        assert_eq!(tie.awaited(), Some(AwaitedProof::Lookup));

        tie.handle_lookup_sent();
        tie.handle_poll_sent(true);
        assert!(tie.handle_same_topic(AnchorSize::Fits, Some(message(1))).is_continue());
        tie.handle_records();
        assert_eq!(tie.awaited(), Some(AwaitedProof::Anchor));
        tie.handle_anchor();
        assert!(!tie.holds_records());
    }
}
