//! A capture beside one whose rows wait and fill the shard's pool.

use super::*;

const OTHER: FeedId = FeedId(1);
/// The second capture's replication session.
const STREAM: PgConnId = PgConnId(3);

/// The second capture has met a row of 4 MiB, and asked for the slot.
fn crowded() -> World {
    let mut world = World::new(Fake::set_up(), &[plan("shop", ""), plan("other", "")]);
    world.bring(0, &[table(), begin(0x3800)]);
    let row = row(&vec![b'x'; 100_000]);
    while world.chunks[0].is_empty() {
        world.bring(0, std::slice::from_ref(&row));
    }
    world.bring(1, &[table(), begin(0x3900)]);
    announce(&mut world, 4 << 20);
    assert_eq!(world.slots, [(OTHER, true)]);
    world
}

fn announce(world: &mut World, size: u32) {
    world.granted.retain(|granted| *granted != STREAM);
    world.events.push(Input::Pg { conn: STREAM, event: PgEvent::TooLarge { size } });
    world.run();
}

#[test]
fn a_large_row_passes_a_stuck_neighbour_by_the_slot_and_is_a_stall_without_it() {
    let mut world = crowded();
    let shown =
        |world: &World| world.report(1, Now { mono: world.now, ..Now::default() }).condition;
    world.pass(61_000);
    assert!(shown(&world).reason == "stalled" && shown(&world).detail.contains("4194304 bytes"));
    world.tell(Input::OversizePermitGranted { feed: OTHER });
    assert!(world.granted.contains(&STREAM) && shown(&world).reason != "stalled");
}

#[test]
fn a_row_in_the_slot_is_let_go_while_the_pool_is_full() {
    let ends: [fn(&mut World); 3] = [
        |world| world.tell(Input::Pause { source: "other".into(), paused: true }),
        |world| world.tell(Input::Drain),
        |world| {
            world.db.slot = None;
            world.lose(1);
            world.pass(60_000);
        },
    ];
    for end in ends {
        let mut world = crowded();
        world.tell(Input::OversizePermitGranted { feed: OTHER });
        world.bring(1, &[row(&vec![b'x'; 4_000_000])]);
        end(&mut world);
        world.pass(100);
        assert_eq!(world.slots.last(), Some(&(OTHER, false)));
    }
}

#[test]
fn a_slot_that_comes_after_the_pool_had_room_is_given_back() {
    let mut world = crowded();
    world.chunks[0].clear();
    world.restart(0);
    world.pass(100);
    assert!(world.granted.contains(&STREAM), "it is read out of the pool");
    world.tell(Input::OversizePermitGranted { feed: OTHER });
    assert_eq!(world.slots.last(), Some(&(OTHER, false)));
}

#[test]
fn a_large_row_out_of_the_pool_leaves_the_one_in_the_slot_where_it_is() {
    let mut world = crowded();
    world.tell(Input::OversizePermitGranted { feed: OTHER });
    world.bring(1, &[row(&vec![b'x'; 4_000_000])]);
    world.chunks[0].clear();
    world.restart(0);
    world.pass(100);
    let room =
        |world: &World| world.pipeline.budget().available(world.capture(0).reservation(), true);
    let before = room(&world);
    announce(&mut world, 300_100);
    world.bring(1, &[row(&vec![b'x'; 300_000])]);
    assert!(room(&world) + 2_000_000 > before);
}
