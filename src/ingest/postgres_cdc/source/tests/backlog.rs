//! Rows that were committed long before they are sent.

use super::*;
use crate::ingest::postgres_cdc::stream::POSTGRES_EPOCH_US;

/// The row of this number, sent a minute after its commit; they are 3 ms apart.
fn sent_late(number: i64, bytes: usize) -> Vec<u8> {
    let at = NOON - POSTGRES_EPOCH_US + 60_000_000 + number * 3_000;
    let mut row = row(&vec![b'x'; bytes]);
    row[17..25].copy_from_slice(&at.to_be_bytes());
    row
}

fn bring_late(world: &mut World, first: i64, bytes: usize) {
    (first..first + 300).for_each(|number| world.bring(0, &[sent_late(number, bytes)]));
}

#[test]
fn late_rows_gather_only_while_no_queue_builds_up() {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &[table(), begin(0x3800)]);
    for (first, bytes, patience) in [(0, 10, 100), (300, 20_000, 0)] {
        bring_late(&mut world, first, bytes);
        assert_eq!(world.capture(0).extra_linger().as_millis(), patience);
    }
}

#[test]
fn late_rows_share_a_save_until_as_much_is_at_stake_as_may_be_in_flight() {
    let mut world = World::streaming(&plan("shop", ""));
    let saved_at = world.now.0;
    world.bring(0, &[table(), begin(0x3800)]);
    let due_after = |world: &mut World| {
        world.run();
        let lane = world.pipeline.lane_mut("shop").unwrap();
        lane.mark();
        lane.due_at().unwrap().0 - saved_at
    };
    assert!(due_after(&mut world) <= 50, "nothing is late");
    bring_late(&mut world, 0, 10);
    assert_eq!(due_after(&mut world), 400);
    world.capture_mut().state_mut().counters.bytes += 8 << 20;
    world.pass(50);
    world.bring(0, &[sent_late(300, 10)]);
    assert_eq!(world.saved.as_ref().unwrap().captures[0].counters.bytes, 8 << 20, "at once");
}
