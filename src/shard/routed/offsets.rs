//! Saves the destination offsets of `exactly_once` as a second entry next to the source's own.
//!
//! Both entries are written together: to one state file, or to one etcd record in a group of
//! daemons. The offsets are valid only if they carry the same epoch and sequence number as the
//! source's entry. This detects stale offsets: a release that does not know `exactly_once` copies
//! their entry unchanged into each save, while the source moves on.

use crate::fanout::producer::exactly_once::ReadBackOffsets;
use crate::ingest::source::CheckpointFormat;
use crate::statefile::routed::{DeliveryState, OFFSETS_KIND, RoutedState};

const OFFSETS_CHECKPOINT_FORMAT: CheckpointFormat =
    CheckpointFormat { kind: OFFSETS_KIND, version: 1 };

/// Encodes the offsets as an entry that belongs to the source's entry `owner`. `scope` is the value
/// of the plan's `exactly_once`, which identifies the settings that the offsets are valid for.
pub(super) fn encode_offsets_entry(
    scope: u64,
    offsets: &ReadBackOffsets,
    owner: &DeliveryState,
) -> RoutedState {
    let DeliveryState { epoch, sequence, clean_stop, .. } = *owner;
    let partitions: usize = offsets.starts.values().map(|starts| starts.len()).sum();
    RoutedState {
        delivery: DeliveryState { epoch, sequence, clean_stop, ..DeliveryState::default() },
        checkpoint: OFFSETS_CHECKPOINT_FORMAT
            .encode(&(scope, offsets), format!("partitions to read back: {partitions}")),
    }
}

/// Decodes the scope and the offsets. Returns `None` if `entry` is unreadable, or was not saved
/// together with the source's entry `owner`.
pub(super) fn decode_offsets_entry(
    entry: &RoutedState,
    owner: &DeliveryState,
) -> Option<(u64, ReadBackOffsets)> {
    let version = |state: &DeliveryState| (state.epoch, state.sequence);
    OFFSETS_CHECKPOINT_FORMAT
        .decode(&entry.checkpoint)
        .ok()
        .filter(|_| version(&entry.delivery) == version(owner))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordination::Unit;
    use crate::coordination::record::Record;
    use crate::statefile::StateFile;
    use crate::statefile::routed::Checkpoint;

    const GOLDEN: &[u8] = include_bytes!("../../../tests/golden/state/v1.exactly_once");

    fn offsets() -> ReadBackOffsets {
        let starts = [(5, [(0, Some(300)), (2, None)].into()), (6, [(1, Some(0))].into())].into();
        ReadBackOffsets { tag: 1 << 14, counted: 7, starts }
    }

    fn owner(epoch: u64, sequence: u64) -> DeliveryState {
        DeliveryState { epoch, sequence, ..DeliveryState::default() }
    }

    #[test]
    fn the_format_is_frozen_and_offsets_of_another_save_are_ignored() {
        let entry = encode_offsets_entry(1, &offsets(), &owner(2, 9));
        let Checkpoint::Opaque(saved) = &entry.checkpoint else { panic!("{entry:?}") };
        assert_eq!((&*saved.kind, saved.version, &*saved.bytes), ("exactly_once", 1, GOLDEN));
        assert_eq!(decode_offsets_entry(&entry, &owner(2, 9)), Some((1, offsets())));
        assert_eq!(decode_offsets_entry(&entry, &owner(2, 10)), None);
        assert_eq!(decode_offsets_entry(&entry, &owner(3, 9)), None);
    }

    #[test]
    fn the_offsets_travel_in_the_record_of_a_group() {
        let source = "shop".into();
        let feeds = Vec::new();
        let captures = Vec::new();
        let state = StateFile { feeds, captures, ..StateFile::empty(source, 0, 1, 1) };
        let unit = Unit::of_source(&state.source);
        let file = Some(state.with_routed([encode_offsets_entry(1, &offsets(), &owner(0, 1))]));
        let record = Record { file, ..Record::default() };
        assert_eq!(Record::decode(&unit, &record.encode()), Ok(record));
    }
}
