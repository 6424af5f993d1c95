//! Predicts the offsets at which upstream's records end, so that polls can end there too.
//!
//! A server passes a whole record on as it is stored, but has to walk through one that a poll cuts.
//! Producers mostly repeat their batch size, and a wrong prediction costs only that walk.

use crate::iggy_wire::Record;

/// A poll grows by at most this factor in order to end with a record.
const MAX_GROWTH: u64 = 4;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecordGrid {
    /// The end offset of the latest record whose end a reply has shown.
    end: u64,
    /// The number of messages in that record, or 0 before there is one.
    messages: u64,
}

impl RecordGrid {
    pub fn handle_reply(&mut self, records: &[Record]) {
        // The poll may have cut the last record.
        if let [.., record, _] = records {
            let end = record.next_offset();
            *self = RecordGrid { end, messages: end.saturating_sub(record.base_offset()) };
        }
    }

    /// Adjusts the `count` of a poll that starts at `from`, so that it probably ends with a record.
    pub fn round(self, from: u64, count: u64) -> u64 {
        let Some(read) = from.saturating_sub(self.end).checked_rem(self.messages) else {
            return count;
        };
        let whole = ((read + count) / self.messages).max(1) * self.messages - read;
        if whole <= MAX_GROWTH * count { whole } else { count }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_poll_ends_with_a_record_unless_that_makes_it_much_larger() {
        assert_eq!(RecordGrid::default().round(5, 77), 77);
        let grid = RecordGrid { end: 1_001, messages: 1_000 };
        for (from, count, rounded) in
            [(1_001, 2_500, 2_000), (1_058, 1_057, 943), (3_001, 300, 1_000), (3_001, 200, 200)]
        {
            assert_eq!(grid.round(from, count), rounded, "{count} from {from}");
        }
    }
}
