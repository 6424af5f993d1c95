//! Computes the message id of a captured row. A row that is sent again gets the same id, so
//! consumers can drop duplicates.
//!
//! ```text
//! XXH3-128, seed 0, of 28 bytes, all little endian:
//! system identifier:8 | timeline:4 | commit LSN:8 | ordinal:8
//! ```
//!
//! The timeline is the one on which the commit was written, so that following a promoted standby
//! does not change the id of an old row. This formula must never change, because consumers
//! deduplicate by id across our releases.
//!
//! A row of a snapshot has no place in the WAL, so its id comes from [`snapshot_row_id`].

use twox_hash::XxHash3_128;

use super::position::Timelines;
use crate::pg_wire::Lsn;

/// The offset of the ordinal in the hashed bytes.
const ORDINAL: usize = 20;

/// Computes row ids for one database history. The part that a transaction's rows share is built
/// once.
#[derive(Clone, Debug)]
pub struct RowIds {
    system_id: u64,
    timelines: Timelines,
    /// The last transaction, for which the hash input is prepared.
    last: Option<Lsn>,
    fields: [u8; 28],
    /// Overrides the formula while a row of a snapshot is appended.
    fixed: Option<u128>,
}

impl RowIds {
    /// For the cluster with this identifier and history.
    pub fn new(system_id: u64, timelines: Timelines) -> RowIds {
        RowIds { system_id, timelines, last: None, fields: [0; 28], fixed: None }
    }

    /// The id of the row with number `ordinal` in the transaction committed at `commit_lsn`. Never
    /// 0, which servers take as "none".
    #[inline]
    pub fn id(&mut self, commit_lsn: Lsn, ordinal: u64) -> u128 {
        if self.last != Some(commit_lsn) {
            if let Some(id) = self.fixed {
                return id;
            }
            self.turn_to(commit_lsn);
        }
        self.fields[ORDINAL..].copy_from_slice(&ordinal.to_le_bytes());
        XxHash3_128::oneshot(&self.fields).max(1)
    }

    /// Gives the following rows this id, or with `None` the id of the formula again.
    pub fn set_fixed(&mut self, id: Option<u128>) {
        self.fixed = id;
        // `RowIds::id` tests `fixed` only when the transaction changes, not for every row.
        self.last = None;
    }

    fn turn_to(&mut self, commit_lsn: Lsn) {
        let timeline = self.timelines.of(commit_lsn);
        self.fields[..8].copy_from_slice(&self.system_id.to_le_bytes());
        self.fields[8..12].copy_from_slice(&timeline.to_le_bytes());
        self.fields[12..ORDINAL].copy_from_slice(&commit_lsn.0.to_le_bytes());
        self.last = Some(commit_lsn);
    }
}

/// The id of one row of a transaction that was committed on `timeline`: see [`RowIds::id`].
pub fn cdc_id(system_id: u64, timeline: u32, commit_lsn: Lsn, ordinal: u64) -> u128 {
    RowIds::new(system_id, Timelines::only(timeline)).id(commit_lsn, ordinal)
}

/// The id of a row of a snapshot, whose `values` are as a DataRow has them. They include the key,
/// or else the row's place in the table's file, so equal rows have different ids. Each snapshot has
/// its own `seed`, so that consumers do not drop a later one.
#[inline]
pub fn snapshot_row_id(seed: u64, values: &[u8]) -> u128 {
    XxHash3_128::oneshot_with_seed(seed, values).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg_wire::replication::Fork;

    #[test]
    fn ids_are_frozen() {
        let vectors: [(u64, u32, u64, u64, u128); 5] = [
            (0, 0, 0, 0, 0x68ea_838a_2dee_7fef_ce61_ca9d_7b6f_0bb2),
            (
                7_523_190_467_211_098_765,
                1,
                0x16_b374_d848,
                0,
                0xe0f6_8e52_e1ba_bc42_80f1_9aaf_1096_a737,
            ),
            (
                7_523_190_467_211_098_765,
                1,
                0x16_b374_d848,
                1,
                0xc487_5674_c6ee_8022_5af8_a433_b02f_7b0e,
            ),
            (
                7_523_190_467_211_098_765,
                2,
                0x16_b374_d848,
                0,
                0xba02_4dfb_494d_8582_047e_167f_9ecf_bcb6,
            ),
            (u64::MAX, u32::MAX, u64::MAX, u64::MAX, 0x223a_3726_5e0b_7a87_c6be_d968_d982_b75e),
        ];
        for (system, timeline, lsn, ordinal, id) in vectors {
            let seen = cdc_id(system, timeline, Lsn(lsn), ordinal);
            assert_eq!(seen, id, "{system} {timeline} {lsn:#x} {ordinal}: {seen:#034x}");
        }
    }

    #[test]
    fn rows_that_follow_each_other_have_the_ids_that_they_have_alone() {
        let forks = [Fork { timeline: 1, at: Lsn(50) }];
        let mut ids = RowIds::new(7, Timelines::new(2, &forks).unwrap());
        for (lsn, ordinal) in [(40, 0), (40, 1), (60, 1), (60, u64::MAX), (40, 1)] {
            let timeline = if lsn < 50 { 1 } else { 2 };
            assert_eq!(ids.id(Lsn(lsn), ordinal), cdc_id(7, timeline, Lsn(lsn), ordinal));
        }
    }

    #[test]
    fn every_field_counts_and_none_bleeds_into_its_neighbour() {
        let ids = [
            cdc_id(1, 1, Lsn(1), 1),
            cdc_id(2, 1, Lsn(1), 1),
            cdc_id(1, 2, Lsn(1), 1),
            cdc_id(1, 1, Lsn(2), 1),
            cdc_id(1, 1, Lsn(1), 2),
            cdc_id(1 << 32, 0, Lsn(1), 1),
            cdc_id(0, 1, Lsn(1), 1),
            cdc_id(0, 0, Lsn(1 << 32), 1),
        ];
        let distinct: std::collections::HashSet<u128> = ids.into_iter().collect();
        assert_eq!(distinct.len(), ids.len());
    }
}
