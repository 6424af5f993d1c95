//! Saves the last ack of each destination partition as a further entry next to the source's own, so
//! that a lost tail is found after a restart of the daemon too.
//!
//! An entry that an older release has copied unchanged stays valid: it names messages that were
//! acked once, and its hashes match no topic that has been created again since.

use crate::fanout::producer::SavedTail;
use crate::ingest::source::CheckpointFormat;
use crate::statefile::routed::{DeliveryState, RoutedState, TAILS_KIND};

const TAILS_CHECKPOINT_FORMAT: CheckpointFormat = CheckpointFormat { kind: TAILS_KIND, version: 1 };

/// Encodes the acks as an entry that belongs to the source's entry `owner`.
pub(super) fn encode_tails_entry(tails: &[SavedTail], owner: &DeliveryState) -> RoutedState {
    let DeliveryState { epoch, sequence, clean_stop, .. } = *owner;
    let display = format!("partitions to check for a lost tail: {}", tails.len());
    RoutedState {
        delivery: DeliveryState { epoch, sequence, clean_stop, ..DeliveryState::default() },
        checkpoint: TAILS_CHECKPOINT_FORMAT.encode(&tails, display),
    }
}

/// Returns `None` if `entry` is unreadable.
pub(super) fn decode_tails_entry(entry: &RoutedState) -> Option<Vec<SavedTail>> {
    TAILS_CHECKPOINT_FORMAT.decode(&entry.checkpoint).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statefile::routed::Checkpoint;

    const GOLDEN: &[u8] = include_bytes!("../../../tests/golden/state/v1.tails");

    #[test]
    fn the_format_is_frozen() {
        let tails = vec![SavedTail {
            topic_hash: 5,
            partition: 2,
            first_offset: 300,
            first_id: 7,
            last_offset: 309,
            send_bytes: 100,
            acked_at: 1 << 14,
        }];
        let entry = encode_tails_entry(&tails, &DeliveryState::default());
        let Checkpoint::Opaque(saved) = &entry.checkpoint else { panic!("{entry:?}") };
        assert_eq!((&*saved.kind, saved.version, &*saved.bytes), ("tails", 1, GOLDEN));
        assert_eq!(decode_tails_entry(&entry), Some(tails));
    }
}
