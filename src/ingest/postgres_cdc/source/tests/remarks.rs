//! Tests which lines a capture logs, and how often.

use super::*;

#[test]
fn a_remark_of_set_up_is_made_once_and_again_when_it_is_news() {
    let remarks = |world: &World| {
        world.notes.iter().filter(|note| note.starts_with("wal_sender_timeout")).count()
    };
    let set = |db: &mut Fake, timeout: &str| {
        let field = db.server.iter_mut().find(|(name, _)| *name == "sender_timeout");
        field.expect("a setting").1 = timeout.into();
    };
    let mut db = Fake::set_up();
    set(&mut db, "1000");
    fixture::set(&mut db.server, "keep_size", "-1");
    let mut world = World::new(db, &[plan("shop", "")]);
    assert_eq!(remarks(&world), 1, "{:?}", world.notes);
    let is_plain = |code| world.plain_notes.iter().any(|note| note.starts_with(code));
    assert!(is_plain("max_slot_wal_keep_size") && !is_plain("wal_sender_timeout"));
    let again = |world: &mut World, timeout: &str| {
        set(&mut world.db, timeout);
        world.lose(0);
        world.pass(60_000);
        assert!(world.cdc(0).is_streaming(), "{}", world.reason(0));
        remarks(world)
    };
    assert_eq!(again(&mut world, "1000"), 1, "the same at every reconnect");
    assert_eq!(again(&mut world, "60000"), 1);
    assert_eq!(again(&mut world, "1000"), 2, "it was mended and is back");
}

#[test]
fn a_table_without_columns_has_lost_no_identity_if_its_rows_are_named_whole() {
    for (identity, is_told) in [(b'd', true), (b'f', false)] {
        let mut world = World::streaming(&plan("shop", "routing.partition_by = 'balanced'"));
        let table =
            wire::data(Lsn(0), &wire::relation(None, OID, "public", "orders", identity, &[]));
        let row = wire::data(Lsn(0), &wire::insert(None, OID, &[]));
        world.bring(0, &[begin(0x3a00), table, row, commit(0x3a00, 0x3a20)]);
        let told = world.notes.iter().any(|note| note.starts_with("replica_identity"));
        assert_eq!(told, is_told, "{:?}", world.notes);
    }
}
