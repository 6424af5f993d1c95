//! A streamed transaction with sub-transactions waits for the server's commit log.

use super::*;

const QUERY: PgConnId = PgConnId(0);

/// Transaction 7 is committed, with a row of its own and one of each of 8 and 9.
fn committed() -> World {
    let mut world = World::streaming(&plan("shop", "streaming = \"on\""));
    let table = wire::relation(Some(7), OID, "public", "orders", b'd', &[("id", 23, true)]);
    let rows = [7, 8, 9].map(|xid| wire::insert(Some(xid), OID, &[Column::Text(b"1")]));
    let end = [wire::stream_stop(), wire::stream_commit(7, Lsn(0x3800), Lsn(0x3820), NOON)];
    let messages = [wire::stream_start(7, true), table].into_iter().chain(rows).chain(end);
    world.bring(0, &messages.map(|message| wire::data(Lsn(0), &message)).collect::<Vec<_>>());
    world
}

fn tell(world: &mut World, event: PgEvent) {
    world.events.push(Input::Pg { conn: QUERY, event });
    world.run();
    world.pass(200);
}

fn aborted(xid: &str) -> PgEvent {
    PgEvent::Answer(Ok(rows(&["xid"], vec![vec![Some(xid.to_owned())]])))
}

fn taken(world: &World) -> u64 {
    world.cdc(0).capture_stream.wal_progress.unacked_messages_beyond(Lsn(0))
}

#[test]
fn no_row_goes_before_the_answer_and_the_question_outlives_its_session() {
    let mut world = committed();
    world.pass(61_000);
    assert_eq!((world.questions, taken(&world)), (1, 0));
    let shown = world.report(0, Now { mono: world.now, ..Now::default() }).condition;
    assert!(shown.reason == "stalled" && shown.detail.contains("rolled-back"), "{shown:?}");
    tell(&mut world, PgEvent::Down(PgConnError::Lost("reset".into())));
    world.pass(3_000);
    assert_eq!((world.questions, world.starts.len()), (2, 1), "the stream stays");
    tell(&mut world, aborted("8"));
    assert_eq!(taken(&world), 2);
}

#[test]
fn an_answer_that_fails_or_calls_the_transaction_itself_aborted_has_it_read_anew() {
    let failed = PgEvent::Answer(Err(fixture::error("57014", "canceled")));
    for answer in [failed, aborted("7"), aborted("eight")] {
        let mut world = committed();
        tell(&mut world, answer);
        world.pass(60_000);
        assert_eq!((taken(&world), world.starts.len()), (0, 2));
    }
}

#[test]
fn a_role_that_may_not_ask_is_told_so() {
    let mut world = committed();
    tell(&mut world, PgEvent::Answer(Err(fixture::error("42501", "permission denied"))));
    world.pass(60_000);
    assert_eq!((world.reason(0), taken(&world)), ("privilege_missing", 0));
}
