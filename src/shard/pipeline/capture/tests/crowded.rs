//! A capture beside one whose rows wait and fill the shard's pool.

use super::*;

#[test]
fn a_large_row_passes_a_stuck_neighbour_by_the_slot_and_is_a_stall_without_it_g6() {
    let mut world = World::new(Fake::set_up(), &[plan("shop", ""), plan("other", "")]);
    world.bring(0, &[table(), begin(0x3800)]);
    let row_of_100_kb = row(&vec![b'x'; 100_000]);
    while world.chunks[0].is_empty() {
        world.bring(0, std::slice::from_ref(&row_of_100_kb));
    }
    world.bring(1, &[table(), begin(0x3900)]);
    let conn = PgConnId(3);
    world.granted.retain(|granted| *granted != conn);
    world.events.push(Event::Pg { conn, event: PgEvent::TooLarge { size: 4 << 20 } });
    world.run();
    assert_eq!(world.slots, [(FeedId(1), true)]);
    let shown = |world: &World| {
        world.capture(1).snapshot(Now { mono: world.now, ..Now::default() }).condition
    };
    world.pass(61_000);
    assert!(shown(&world).reason == "stalled" && shown(&world).detail.contains("4194304 bytes"));
    world.tell(FromControl::LargeSlotGranted { feed: FeedId(1) });
    assert!(world.granted.contains(&conn) && shown(&world).reason != "stalled");
}
