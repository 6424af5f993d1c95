//! Positions around logical messages.

use super::*;
use crate::ingest::postgres_cdc::Position;

fn message(prefix: &str, is_transactional: bool, end: u64) -> Vec<u8> {
    let head = [b'M', u8::from(is_transactional)];
    let parts = [&head[..], &end.to_be_bytes(), prefix.as_bytes(), b"\0\0\0\0\x02hi"];
    wire::data(Lsn(end), &parts.concat())
}

/// Each message of the server, and whether it is delivered. Records that touch share an LSN.
fn script() -> Vec<(Vec<u8>, bool)> {
    vec![
        (table(), false),
        (message("outbox", false, 0x7000), true),
        (message("outbox", false, 0x7040), true),
        (begin(0x7040), false),
        (message("outbox", true, 0x6f00), true),
        (message("other", true, 0x6f40), false),
        (row(b"a"), true),
        (message("outbox", true, 0x6f80), true),
        (message("outbox", true, 0x6fc0), true),
        (row(b"b"), true),
        (commit(0x7040, 0x7060), false),
        (message("outbox", false, 0x70a0), true),
        (message("other", false, 0x70e0), false),
        (begin(0x7200), false),
        (row(b"c"), true),
        (message("outbox", true, 0x7180), true),
        (commit(0x7200, 0x7220), false),
    ]
}

/// Reads these messages, and returns how many are sent and the position after them.
fn read(world: &mut World, script: &[(Vec<u8>, bool)]) -> (usize, Position) {
    let sealed = |world: &World| {
        world.cdc(0).capture_stream.wal_progress.unacked_messages_beyond(Lsn::INVALID)
    };
    let before = sealed(world);
    let bodies: Vec<Vec<u8>> = script.iter().map(|(body, _)| body.clone()).collect();
    world.bring(0, &bodies);
    world.pass(100);
    (
        (sealed(world) - before) as usize,
        world.cdc(0).capture_stream.wal_progress.last_sealed_position(),
    )
}

fn reconnect(world: &mut World) {
    let starts = world.starts.len();
    world.lose(0);
    world.pass(100);
    assert_eq!(world.starts.len(), starts + 1);
}

#[test]
fn a_restart_at_every_position_sends_exactly_the_rest() {
    // A feed stops reading once its destination has not acked for two seconds.
    let plan = plan("shop", "retry_interval = \"10ms\"\nmax_retry_interval = \"50ms\"");
    let script = script();
    let count = |part: &[(Vec<u8>, bool)]| part.iter().filter(|(_, is_sent)| *is_sent).count();
    for cut in 1..=script.len() {
        let mut world = World::streaming(&plan);
        world.db.wal_end = Lsn(0x8000);
        let plain = world.cdc(0).last_setup_result.as_ref().unwrap().config_hash;
        world.cdc_mut().use_envelope_and_prefixes(&plan.delivery, &["outbox".to_owned()]);
        reconnect(&mut world);
        assert_ne!(world.cdc(0).last_setup_result.as_ref().unwrap().config_hash, plain);
        let (sent, position) = read(&mut world, &script[..cut]);
        assert_eq!(sent, count(&script[..cut]), "cut at {cut}");
        if cut == 2 {
            assert_eq!(position, Position::at(Lsn(0x7000)));
        }
        // Nothing is acked, so the server sends everything again.
        reconnect(&mut world);
        let rest = (count(&script[cut..]), Position::at(Lsn(0x7220)));
        assert_eq!(read(&mut world, &script), rest, "cut at {cut}: {position:?}");
    }
}

#[test]
fn no_prefix_leaves_the_hash_as_it_is() {
    assert_eq!(LogicalMessageRouter::new(&[], &[]).mix_into_config_hash(77), 77);
}
