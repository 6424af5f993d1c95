//! A *leftover* is the part of a former copy that the old primary had deleted before a failback:
//! the whole topic, removed partitions, or earlier histories.
//!
//! The old primary lacks those partitions, so no position in them can be saved. A record in the
//! control file tells the reversed mirror where their copies start instead. A deleted topic is not
//! created at all, until a client writes to its leftover.

use std::collections::BTreeMap;

use crate::time::UnixMicros;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeftoverKind {
    /// The topic is in use, and only some of its messages were deleted.
    Messages,
    /// The topic was deleted, and its copy holds nothing but the mirror's messages.
    Topic,
    /// The topic was deleted, and others may have written to its copy before the cutover.
    MixedTopic,
}

impl LeftoverKind {
    pub(super) const ALL: [LeftoverKind; 3] = [Self::Messages, Self::Topic, Self::MixedTopic];
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leftover {
    pub kind: LeftoverKind,
    /// The creation time of the former copy.
    pub created_at: u64,
    /// The offset at which the deleted messages end, by partition.
    pub ends: BTreeMap<u32, u64>,
    /// All deleted messages were appended before this time, by the clock of the copy's server.
    pub appended_before: UnixMicros,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::TopicName;
    use crate::statefile::control::ControlState;

    #[test]
    fn the_records_are_frozen_and_need_no_position() {
        let golden = include_bytes!("../../tests/golden/state/v1.control_leftovers");
        let mut state = ControlState::default();
        let mut all = BTreeMap::new();
        for (kind, topic) in LeftoverKind::ALL.into_iter().zip(["a", "b", "c"]) {
            let ends = [(0, 20), (2, 5)].into();
            let leftover = Leftover { kind, created_at: 7, ends, appended_before: UnixMicros(9) };
            state.set_leftover(&TopicName::new("s", topic), Some(leftover.clone()));
            all.insert(TopicName::new("s", topic), leftover);
        }
        assert!(state.encode() == golden, "{:?}", state.encode());
        let read = ControlState::decode(golden, "x").unwrap().without_superseded(&[]);
        assert_eq!(read.leftovers(), all);
        assert_eq!(read.topics().count(), 0);
    }
}
