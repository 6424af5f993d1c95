//! A change that stops the capture while earlier rows wait for an unreachable destination.

use super::*;

fn failing() -> World {
    let mut world = World::streaming(&plan("shop", ""));
    let renamed =
        [wire::relation(None, OID, "public", "old", b'd', &[]), wire::insert(None, OID, &[])];
    let mut read = transactions(&[0x3800]);
    read.push(begin(0x5800));
    read.extend(renamed.map(|body| wire::data(Lsn(0), &body)));
    world.bring(0, &read);
    assert_eq!(world.reason(0), "table_renamed");
    assert_eq!(world.cdc(0).capture_stream.wal_progress.unacked_batch_count(), 1);
    world
}

#[test]
fn what_was_read_before_is_kept_until_the_grace_is_over_or_somebody_says_stop() {
    let ends: [fn(&mut World); 3] = [
        |world| world.pass(30_000),
        |world| world.tell(Input::Drain),
        |world| {
            let source = world.cdc(0).plan.key.clone();
            world.tell(Input::Pause { source, paused: true });
        },
    ];
    for end in ends {
        let mut world = failing();
        assert!(matches!(world.abandon(0, None), Some(Err(_))));
        end(&mut world);
        let capture = world.capture(0);
        assert!(capture.is_ended() && capture.producer().is_empty());
        assert_eq!(
            (world.reason(0), world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn),
            ("table_renamed", 0x3000)
        );
    }
}

#[test]
fn a_restart_meanwhile_reads_it_again() {
    let mut world = failing();
    world.restart(0);
    assert_eq!(world.starts[1], world.starts[0]);
    assert_eq!(world.cdc(0).capture_stream.wal_progress.unacked_batch_count(), 0);
}
