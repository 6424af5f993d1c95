//! Rows that were committed long before they are sent.

use super::*;
use crate::ingest::postgres_cdc::stream::POSTGRES_EPOCH_US;

#[test]
fn late_rows_gather_only_while_no_queue_builds_up_p12() {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &[table(), begin(0x3800)]);
    let mut at = NOON - POSTGRES_EPOCH_US + 60_000_000;
    for (bytes, patience) in [(10, 32), (20_000, 0)] {
        for _ in 0..300 {
            let mut row = row(&vec![b'x'; bytes]);
            at += 1_000;
            row[17..25].copy_from_slice(&at.to_be_bytes());
            world.bring(0, &[row]);
        }
        assert_eq!(world.capture(0).patience().as_millis(), patience);
    }
}
