//! Tests that an abandon discards exactly the requested changes.

use super::*;

fn line(at: u64, text: &str) -> Vec<u8> {
    wire::data(Lsn(at), text.as_bytes())
}

/// Like [`transaction`], in test_decoding's format, which reports only the end of the commit
/// record.
fn lines(xid: u32, end: u64, rows: usize) -> Vec<Vec<u8>> {
    let text = "table public.orders: INSERT: id[integer]:1 note[text]:'a'";
    let mut all = vec![line(0, &format!("BEGIN {xid}"))];
    all.extend((0..rows).map(|_| line(0, text)));
    all.push(line(end, &format!("COMMIT {xid} (at 2024-03-01 00:00:00+00)")));
    all
}

#[test]
fn giving_up_a_transaction_of_lines_ends_with_it() {
    let mut db = Fake::set_up();
    db.slot.as_mut().expect("a slot")[0].1 = Some("test_decoding".into());
    db.columns.retain(|_| true);
    let plan = plan("shop", "decoder = \"test_decoding\"\n");
    let mut world = World::new(db, std::slice::from_ref(&plan));
    assert!(world.cdc(0).is_streaming(), "{}", world.reason(0));
    // So long that the batch is closed in the middle of it, with no room for the rest.
    let final_lsn = Lsn(0x4000);
    world.cdc_mut().capture_stream.encoder.abandoned_commit_lsn = Some(final_lsn);
    world.capture_mut().set_abandon_command(1);
    world.bring(0, &lines(7, 0x4000, 3));
    let Some(Ok(words)) = world.answers.pop() else { panic!("{:?}", world.answers) };
    assert!(words.contains("0/4000"), "{words}");
    world.bring(0, &lines(8, 0x4100, 1));
    assert_eq!(
        world.cdc(0).capture_stream.wal_progress.oldest_unacked_lsn(),
        Some(Lsn(0x4100)),
        "the next one waits"
    );
    assert_eq!(world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn, 0x4000);
}

#[test]
fn never_more_is_given_up_than_was_asked() {
    let mut world = World::streaming(&plan("shop", ""));
    let commits: Vec<u64> = (0..50).map(|n| 0x3800 + n * 0x40).collect();
    world.bring(0, &transactions(&commits));
    let (first, last) = (commits[0], commits[49] + 0x20);
    for through in [first, first + 0x20, commits[48] + 0x20] {
        let answer = world.abandon(0, Some(through)).expect("an answer");
        let Err(crate::status::admin_command::Refused::Conflict(why)) = answer else {
            panic!("{answer:?}")
        };
        assert!(why.contains(&Lsn(last).to_string()), "{why}");
    }
    assert_eq!(
        (
            world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn,
            world.cdc(0).capture_stream.saved_slot_state.capture_state.gaps.len()
        ),
        (0x3000, 0)
    );
    world.abandon(0, Some(last)).expect("an answer").expect("the end that was named");
    assert_eq!(world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn, last);
}

#[test]
fn a_transaction_of_several_batches_is_given_up_without_those_behind_it() {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &[table(), begin(0x4000), row(b"a")]);
    world.pass(1_000);
    assert_eq!(
        world.cdc(0).capture_stream.wal_progress.oldest_unacked_lsn(),
        Some(Lsn(0x4000)),
        "one of its batches"
    );
    let mut rest = vec![row(b"b"), commit(0x4000, 0x4020)];
    rest.extend([0x4100, 0x4200].into_iter().flat_map(transaction));
    world.bring(0, &rest);
    world.pass(1_000);
    world.abandon(0, Some(0x4000)).expect("an answer").expect("given up");
    assert_eq!(world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn, 0x4020);
    assert_eq!(
        world.cdc(0).capture_stream.wal_progress.oldest_unacked_lsn(),
        Some(Lsn(0x4220)),
        "the others still wait"
    );
}

#[test]
fn an_order_to_give_up_ends_with_its_session_and_loses_nothing() {
    let mut world = World::streaming(&plan("shop", ""));
    let mut bodies = transactions(&[0x3800]);
    bodies.extend([begin(0x4000), row(b"b")]);
    world.bring(0, &bodies);
    assert_eq!(world.abandon(0, None), None, "its end is not read yet");
    world.lose(0);
    let answer = world.answers.pop().expect("an answer");
    assert!(
        matches!(answer, Err(crate::status::admin_command::Refused::Conflict(_))),
        "{answer:?}"
    );
    world.pass(60_000);
    assert_eq!(
        world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn,
        0x3000,
        "nothing was given up"
    );
    world.bring(0, &transactions(&[0x3800, 0x4000, 0x4100]));
    assert_eq!(
        world.cdc(0).capture_stream.wal_progress.last_sealed_position().end_lsn,
        Lsn(0x4120)
    );
    assert!(world.cdc(0).capture_stream.wal_progress.unacked_batch_count() > 0);
}

/// A capture that has read the transaction at 0x4000, with an oversized change, and one after it.
fn behind_a_change_too_large() -> World {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &[table(), begin(0x4000)]);
    world.granted.clear();
    let event = PgEvent::TooLarge { size: OVERSIZED };
    world.events.push(Input::Pg { conn: PgConnId(1), event });
    world.run();
    world.bring(0, &[vec![commit(0x4000, 0x4020)], transaction(0x4100)].concat());
    world.pass(1_000);
    assert_eq!(world.cdc(0).capture_stream.wal_progress.oldest_unacked_lsn(), Some(Lsn(0x4000)));
    world
}

#[test]
fn a_change_that_no_message_holds_is_given_up_with_its_transaction_alone() {
    let mut world = behind_a_change_too_large();
    world.abandon(0, Some(0x4000)).expect("an answer").expect("given up");
    let saved = &world.saved.as_ref().expect("a save").captures[0];
    let gap = saved.gaps.last().expect("a gap");
    assert_eq!((saved.end_lsn, gap.first, gap.last), (0x4020, 0x3000, 0x4020));
    assert_eq!(world.cdc(0).capture_stream.wal_progress.oldest_unacked_lsn(), Some(Lsn(0x4120)));
}

#[test]
fn a_restart_after_a_change_too_large_tries_it_again_and_gives_nothing_up() {
    let mut world = behind_a_change_too_large();
    world.restart(0);
    assert!(world.cdc(0).is_streaming());
    assert_eq!(
        world.cdc(0).capture_stream.wal_progress.oldest_unacked_lsn(),
        None,
        "it has not been read again"
    );
    assert_eq!(
        (
            world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn,
            world.cdc(0).capture_stream.saved_slot_state.capture_state.gaps.len()
        ),
        (0x3000, 0)
    );
}

#[test]
fn what_follows_the_end_of_a_session_in_its_last_read_moves_nothing() {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &[transactions(&[0x3800]), vec![begin(0x4000), row(b"a")]].concat());
    assert_eq!(world.abandon(0, None), None, "its end is not read yet");
    let now = world.now;
    world
        .cdc_mut()
        .capture_stream
        .wal_progress
        .status_updates
        .as_mut()
        .expect("a stream")
        .server_stops(now);
    world.now = Millis(world.now.0 + 20_000);
    world.bring(0, &[wire::keepalive(Lsn(0x4020), true), commit(0x4000, 0x4020)]);
    assert_eq!(world.reason(0), "upstream_stopping");
    world.pass(100);
    assert_eq!(
        world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn,
        0x3000,
        "its rows come again"
    );
}

#[test]
fn a_piece_of_a_spill_file_that_comes_late_changes_nothing() {
    let mut world = World::streaming(&plan("shop", ""));
    for reason in ["", "table_not_published"] {
        world.events.push(Input::Spilled { feed: FeedId(0), result: Ok(vec![7; 64]) });
        world.run();
        assert_eq!(world.reason(0), reason);
        world.db.published.clear();
        world.pass(10_000);
    }
}

#[test]
fn a_transaction_with_a_row_that_is_kept_is_given_up_without_those_behind_it() {
    let routing = "routing = { topic_column = 'note', default_stream = 's', default_topic = 't', \
                   on_truncate = 'one_partition', on_row_moved = 'update_only' }\n\
                   accept_risks = ['routing_identity']";
    let mut world = World::streaming(&plan_without_destination("shop", routing));
    let kept = vec![table(), begin(0x3800), row(b"\x07"), commit(0x3800, 0x3820)];
    world.bring(0, &[kept, transaction(0x3900), transaction(0x3a00)].concat());
    assert_eq!(world.cdc(0).capture_stream.wal_progress.oldest_unacked_lsn(), Some(Lsn(0x3820)));
    assert!(matches!(world.abandon(0, Some(0x3820)), Some(Ok(_))));
    assert_eq!(world.cdc(0).capture_stream.saved_slot_state.capture_state.end_lsn, 0x3820);
}

#[test]
fn an_abandon_that_waits_for_its_transaction_is_refused_on_another_log() {
    let changes: [fn(&mut Fake); 3] = [
        |db| (db.timeline, db.history) = (2, Ok("1\t0/3F00\tpromoted".to_owned())),
        |db| db.wal_end = Lsn(0x3f00),
        |_| {},
    ];
    for (change, is_refused) in changes.into_iter().zip([true, true, false]) {
        let mut world = World::streaming(&plan("shop", ""));
        world.bring(0, &[table(), begin(0x4000), row(b"a")]);
        world.tell(Input::Pause { source: "shop".into(), paused: true });
        assert_eq!(world.abandon(0, None), None, "its end is not read yet");
        change(&mut world.db);
        world.tell(Input::Pause { source: "shop".into(), paused: false });
        world.bring(0, &transactions(&[0x4000]));
        let answer = world.answers.pop().expect("an answer");
        let entry = &world.cdc(0).capture_stream.saved_slot_state.capture_state;
        let expected = if is_refused { (true, 0x3000, 0) } else { (false, 0x4020, 1) };
        assert_eq!((answer.is_err(), entry.end_lsn, entry.gaps.len()), expected);
    }
}

#[test]
fn an_empty_transaction_just_before_a_stop_leaves_the_stop_clean() {
    let mut world = World::streaming(&plan("shop", ""));
    world.bring(0, &[begin(0x3800), commit(0x3800, 0x3820)]);
    world.now = Millis(world.now.0 + 10);
    world.tell(Input::Drain);
    world.pass(1_000);
    let saved = &world.saved.as_ref().expect("a save").captures[0];
    assert_eq!((saved.clean_stop, saved.end_lsn), (true, 0x3820));
}
