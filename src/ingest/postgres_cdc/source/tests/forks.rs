//! Tests a WAL that differs from the one that was read: another timeline, or an older state.

use super::*;

#[test]
fn what_was_read_behind_a_fork_is_read_anew_on_the_branch_that_was_promoted() {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &transactions(&[0x3800, 0x3900, 0x4100]));
    assert_eq!(
        world.cdc(0).capture_stream.wal_progress.last_sealed_position().end_lsn,
        Lsn(0x4120)
    );
    assert_eq!(
        world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn,
        0x3000,
        "the destination is away"
    );
    // The standby had not heard of the last commit.
    world.db.timeline = 2;
    world.db.history = Ok("1\t0/4000\tpromoted".to_owned());
    world.lose(0);
    world.pass(60_000);
    assert!(world.cdc(0).is_streaming());
    assert_eq!(world.cdc(0).capture_stream.saved_slot_state.capture_state.timeline, 2);
    assert_eq!(
        world.cdc(0).capture_stream.wal_progress.last_sealed_position(),
        position_at(0x3000)
    );
    assert_eq!(
        world.cdc(0).capture_stream.wal_progress.unacked_batch_count(),
        0,
        "no ack of it moves the position"
    );
    let told = world.notes.iter().find(|note| note.starts_with("timeline_left")).expect("a note");
    assert!(told.contains("0/4000") && told.contains("3 messages"), "{told}");
    // Another commit at a place that had one on the branch that is gone.
    world.bring(0, &transactions(&[0x3800, 0x3900, 0x4080]));
    let capture = &world.cdc(0).capture_stream;
    assert_eq!(capture.reader.stream_decoder.counters().transactions, 6);
    assert_eq!(capture.wal_progress.last_sealed_position().end_lsn, Lsn(0x40a0));
}

#[test]
fn what_was_read_before_a_fork_is_not_read_again() {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &transactions(&[0x3800, 0x3900]));
    world.db.timeline = 2;
    world.db.history = Ok("1\t0/4000\tpromoted".to_owned());
    world.lose(0);
    world.pass(60_000);
    assert_eq!(
        world.cdc(0).capture_stream.wal_progress.last_sealed_position().end_lsn,
        Lsn(0x3920)
    );
    assert!(
        world.cdc(0).capture_stream.wal_progress.unacked_batch_count() > 0
            && world.cdc(0).capture_stream.saved_slot_state.capture_state.timeline == 2
    );
    assert!(!world.notes.iter().any(|note| note.starts_with("timeline_left")));
}

#[test]
fn a_restored_log_that_ends_before_what_was_read_has_it_read_anew() {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &transactions(&[0x3800, 0x4100]));
    world.db.wal_end = Lsn(0x4000);
    world.lose(0);
    world.pass(60_000);
    assert!(world.cdc(0).is_streaming());
    assert_eq!(
        world.cdc(0).capture_stream.wal_progress.last_sealed_position(),
        position_at(0x3000)
    );
}

#[test]
fn an_ack_that_moves_the_position_behind_the_fork_has_set_up_look_again() {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &transactions(&[0x4100]));
    world.db.timeline = 2;
    world.db.history = Ok("1\t0/4000\tpromoted".to_owned());
    world.lose(0);
    // Set-up has begun with the position before the fork.
    world.acked = Some(0x4120);
    world.pass(60_000);
    assert_eq!(world.reason(0), "capture_waiting", "{}", world.capture(0).reported().detail);
    world.pass(60_000);
    assert_eq!(world.reason(0), "timeline_forked");
    assert!(world.capture(0).is_ended());
}

fn position_at(end: u64) -> crate::ingest::postgres_cdc::Position {
    crate::ingest::postgres_cdc::Position::at(Lsn(end))
}

#[test]
fn a_transaction_of_lines_that_ends_with_the_log_is_part_of_it() {
    for (wal_end, is_kept) in [(0x4000, true), (0x3ff8, false)] {
        let mut db = Fake::set_up();
        db.slot.as_mut().expect("a slot")[0].1 = Some("test_decoding".into());
        db.wal_end = Lsn(wal_end);
        let mut world = World::new(db, &[plan("shop", "decoder = \"test_decoding\"")]);
        // As JSON they are more than there is room for.
        let table = format!("table public.orders: INSERT: n[text]:'{}'", "\x02".repeat(100_000));
        let rows = std::iter::repeat_n(table, 150);
        let commit = "COMMIT 7 (at 2024-03-01 00:00:00+00)".to_owned();
        for line in ["BEGIN 7".to_owned()].into_iter().chain(rows).chain([commit]) {
            world.bring(0, &[wire::data(Lsn(0x4000), line.as_bytes())]);
        }
        world.pass(200);
        let read = world.cdc(0).capture_stream.wal_progress.last_sealed_position();
        assert!(read.unfinished.is_some(), "{read:?}, {:?}", world.notes);
        world.lose(0);
        world.pass(60_000);
        assert_eq!(
            world.cdc(0).capture_stream.wal_progress.last_sealed_position().unfinished.is_some(),
            is_kept
        );
        assert_eq!(world.notes.iter().any(|note| note.starts_with("timeline_left")), !is_kept);
    }
}
