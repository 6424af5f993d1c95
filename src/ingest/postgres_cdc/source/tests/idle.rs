//! The slot of a capture that does not read.

use super::*;

#[test]
fn the_log_is_watched_while_a_capture_waits_for_an_operator() {
    for pause in [true, false] {
        let plan = plan("shop", "");
        let mut world = World::streaming(&plan);
        match pause {
            true => world.tell(Input::Pause { source: plan.delivery.key.clone(), paused: true }),
            false => world.db.published.clear(),
        }
        world.pass(10_000);
        let shown = |world: &World, later: u64| {
            let now = Now { mono: Millis(world.now.0 + later), ..Now::default() };
            world.slot(0, now).wal.map(|wal| wal.wal_end.0)
        };
        for end in [0xa000, 0xb000] {
            let logins = world.logins;
            world.db.wal_end = Lsn(end);
            world.pass(10_000);
            assert_eq!((shown(&world, 0), world.logins), (Some(end), logins + 1));
        }
        assert_eq!(shown(&world, 61_000), None);
        assert_eq!(world.reason(0), if pause { "paused" } else { "table_not_published" });
    }
}
