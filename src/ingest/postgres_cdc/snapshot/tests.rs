//! The window and the queue, rule by rule. [`model`] runs them together.

mod model;

use super::catalog::{KeyColumn, LayoutColumn, SnapshotLayout};
use super::queue::Queue;
use super::sql::{self, Range};
use super::window::{Change, MAX_KEYS, Verdict, Window};
use crate::config::TableName;
use crate::pg_wire::data_row::put_value;
use crate::statefile::snapshots::{MAX_REREADS, Snapshots};
use crate::status::snapshots::{SnapshotRequest, SnapshotStage};
use crate::time::Millis;

fn key(id: usize) -> Vec<u8> {
    let mut key = Vec::new();
    put_value(&mut key, id.to_string().as_bytes());
    key
}

fn change(xid: u32, id: usize, is_partial: bool) -> Change {
    Change { xid, key: key(id), old_key: Vec::new(), is_partial }
}

fn window(snapshot: &str) -> Window {
    let mut window = Window::default();
    window.set_visibility(snapshot.parse().unwrap());
    window
}

fn table(name: &str) -> TableName {
    TableName { schema: "public".into(), name: name.into() }
}

/// Table `t` with these key columns, each with the schema of its operators, and a column `v`.
fn layout(key: &[(&str, &str)]) -> SnapshotLayout {
    let column = |name: &str| LayoutColumn {
        name: name.into(),
        type_oid: 25,
        modifier: -1,
        type_name: None,
        is_read: true,
    };
    let key_column = |(name, schema): &(&str, &str)| KeyColumn {
        name: (*name).into(),
        type_oid: 25,
        base_oid: 25,
        collation: None,
        operator_schema: (*schema).into(),
    };
    SnapshotLayout {
        table: table("t"),
        oid: 7,
        is_partitioned: false,
        identity: b'd',
        filter: None,
        order_by: None,
        files: None,
        may_lock: true,
        columns: ["v"].into_iter().chain(key.iter().map(|it| it.0)).map(column).collect(),
        key: key.iter().map(key_column).collect(),
    }
}

/// A queue that has begun to read table `t`, and that table's id.
fn begun() -> (Queue, u64) {
    let mut queue = Queue::new(Snapshots::default(), true, |_, _| true);
    queue.follow(&[(7, table("t"))]);
    let id = queue.next(Millis(0)).unwrap().id;
    queue.get(id).unwrap().adopt(&layout(&[("id", "pg_catalog")]));
    (queue, id)
}

fn request(queue: &mut Queue, name: &str, condition: Option<&str>) -> Result<(), String> {
    queue.request(SnapshotRequest {
        table: table(name),
        condition: condition.map(Into::into),
        order_by: None,
        truncates: false,
    })
}

#[test]
fn initial_snapshots_are_unknown_until_the_tables_are_listed() {
    let queue = |is_initial| Queue::new(Snapshots::default(), is_initial, |_, _| true);
    let mut initial = queue(true);
    assert!(initial.awaits_tables() && !queue(false).awaits_tables());
    initial.follow(&[]);
    assert!(!initial.awaits_tables());
}

#[test]
fn only_a_change_that_the_snapshot_does_not_see_removes_a_row() {
    // The ids wrap around between the running transaction and xmax.
    let mut window = window("4294967290:4294967298:4294967293");
    for (id, xid) in [u32::MAX - 5, u32::MAX - 2, 1, 2, 9].into_iter().enumerate() {
        window.record(&change(xid, id, false));
    }
    let sent =
        |window: &Window| [0, 1, 2, 3, 4].map(|id| window.validate(&key(id)) == Verdict::Send);
    assert_eq!(sent(&window), [true, false, true, false, false]);
    window.set_visibility("4294967299:4294967299:".parse().unwrap());
    assert_eq!(sent(&window), [true, true, true, true, false]);
}

#[test]
fn a_row_is_read_again_unless_a_change_had_all_its_values() {
    let mut window = window("5:5:");
    for (id, is_partial) in [(1, true), (2, true), (2, false), (3, false), (3, true), (4, false)] {
        window.record(&change(6, id, is_partial));
    }
    window.record(&Change { old_key: key(5), ..change(7, 4, true) });
    let skip = Verdict::Skip;
    let reread = Verdict::Reread;
    let verdicts = [1, 2, 3, 4, 5].map(|id| window.validate(&key(id)));
    assert_eq!(verdicts, [reread, skip, skip, reread, skip]);
    // The snapshot has no row 4, because it does not see the move.
    let mut rereads = [1, 2, 4, 7, 8].map(key).to_vec();
    assert!(window.settle(&mut rereads, 4, &[key(1), key(7)]));
    assert_eq!(rereads, [8, 4].map(key));
}

#[test]
fn an_unseen_change_without_a_key_or_without_room_breaks_the_window() {
    let mut truncated = window("5:5:");
    truncated.record(&Change { xid: 4, ..Change::default() });
    assert!(!truncated.is_broken());
    truncated.record(&Change { xid: 5, ..Change::default() });
    assert!(truncated.is_broken());
    let mut full = window("5:5:");
    (0..MAX_KEYS).for_each(|id| full.record(&change(6, id, false)));
    assert!(!full.is_broken());
    full.record(&change(6, MAX_KEYS, false));
    assert!(full.is_broken());
}

#[test]
fn the_saved_cursor_follows_acks_and_an_abandon_rewinds_to_its_batch() {
    let (mut queue, id) = begun();
    for batch in 0..3 {
        queue.get(id).unwrap().advance().after = key(batch);
        queue.sealed(batch as u64);
    }
    let saved = |queue: &Queue| queue.checkpoint().tables[0].cursor.after.clone();
    assert!(saved(&queue).is_empty());
    queue.acked(1);
    assert_eq!(saved(&queue), key(0));
    queue.reread(id, &key(8));
    queue.sealed(3);
    queue.abandon(1);
    queue.acked(4);
    assert_eq!(queue.checkpoint().tables[0].cursor.rereads, [key(8)], "a later change is kept");
    assert_eq!((saved(&queue), &queue.get(id).unwrap().cursor().after), (key(1), &key(1)));
}

#[test]
fn another_key_a_gap_and_too_many_moved_rows_start_a_snapshot_over() {
    let causes: [fn(&mut Queue, u64); 3] = [
        |queue, id| assert!(queue.get(id).unwrap().adopt(&layout(&[("other", "pg_catalog")]))),
        |queue, _| queue.start_over(),
        |queue, id| assert!(!(0..=MAX_REREADS).all(|number| queue.reread(id, &key(number)))),
    ];
    for cause in causes {
        let (mut queue, id) = begun();
        for batch in 0..2 {
            queue.get(id).unwrap().advance().after = key(1);
            queue.sealed(batch);
        }
        queue.acked(1);
        queue.get(id).unwrap().saved.reading.id_seed = 5;
        queue.rewind();
        assert_eq!(queue.checkpoint().tables[0].reading.id_seed, 5, "a repeat keeps its id");
        queue.get(id).unwrap().advance().after = key(2);
        queue.sealed(1);
        cause(&mut queue, id);
        queue.acked(2);
        assert_eq!(queue.checkpoint().tables[0].reading.id_seed, 0);
        assert_eq!(queue.checkpoint().tables[0].cursor, Default::default());
    }
}

#[test]
fn a_table_keeps_its_snapshot_through_a_rename_and_gets_another_when_it_returns() {
    let (mut queue, id) = begun();
    assert!(request(&mut queue, "t", Some("v = 1")).is_err(), "all rows are still owed");
    queue.get(id).unwrap().advance().is_at_end = true;
    queue.sealed(0);
    queue.acked(1);
    let mut stages_after = |tables: &[(u32, TableName)]| {
        queue.follow(tables);
        queue.status(Millis(0), None).into_iter().map(|it| it.stage).collect::<Vec<_>>()
    };
    let stages = stages_after(&[(8, table("t")), (7, table("renamed"))]);
    assert_eq!(stages, [SnapshotStage::Done, SnapshotStage::Queued]);
    assert!(stages_after(&[]).is_empty());
    assert_eq!(stages_after(&[(7, table("renamed"))]), [SnapshotStage::Queued]);
}

#[test]
fn without_initial_only_unfinished_requests_are_saved() {
    let (mut queue, _) = begun();
    request(&mut queue, "u", None).unwrap();
    let mut queue = Queue::new(queue.checkpoint(), false, |_, _| true);
    let names: Vec<String> = queue.checkpoint().tables.into_iter().map(|it| it.name).collect();
    assert_eq!(names, ["u"]);
    let id = queue.next(Millis(0)).unwrap().id;
    queue.get(id).unwrap().advance().is_at_end = true;
    queue.sealed(0);
    queue.acked(1);
    assert_eq!(queue.checkpoint(), Snapshots::default());
    for condition in ["wrong(", "wrong()", "v = 1"] {
        assert_eq!(request(&mut queue, "u", Some(condition)).is_ok(), condition != "wrong(");
    }
    assert_eq!(queue.checkpoint().tables.len(), 1, "a request replaces the one before it");
}

#[test]
fn key_columns_with_operators_in_two_schemas_are_compared_one_by_one() {
    let layout = layout(&[("a\"", "pg_catalog"), ("b", "ext")]);
    let (text, _) = sql::select(&layout, Some("v > 1"), Range::After(Some(b""), 9));
    let expected = r#"SELECT "a""", "b", "v" FROM ONLY "public"."t" WHERE (true) AND ("a""" ~>=) $1
        AND ("a""" ~>) $1 OR "a""" ~=) $1 AND "b" OPERATOR("ext".>) $2)) AND (v > 1)
        ORDER BY "a""", "b" LIMIT 9"#;
    let expected = expected.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(text, expected.replace('~', r#"OPERATOR("pg_catalog"."#));
}

#[test]
fn an_ordered_chunk_continues_after_a_value_and_among_the_nulls() {
    let mut layout = layout(&[("at", "pg_catalog"), ("id", "pg_catalog")]);
    layout.order_by = Some(layout.key.remove(0));
    let cursor = [key(5), key(7)].concat();
    let (text, parameters) = sql::select(&layout, None, Range::After(Some(&cursor), 9));
    assert!(text.starts_with(r#"(SELECT "at", "id", "v", "at" FROM"#), "{text}");
    assert!(text.contains(r#"($1, $2)) ORDER BY "at", "id" LIMIT 9) UNION ALL"#), "{text}");
    assert_eq!(parameters, [(25, Some(&b"5"[..])), (25, Some(&b"7"[..]))]);
    let cursor = [vec![255; 4], key(7)].concat();
    let (text, parameters) = sql::select(&layout, None, Range::After(Some(&cursor), 9));
    assert!(text.contains(r#"FROM NULL AND ("id")"#) && !text.contains("UNION"), "{text}");
    assert_eq!(parameters, [(25, Some(&b"7"[..]))]);
}

#[test]
fn only_an_ordered_snapshot_can_pass_over_a_row_that_keeps_its_key() {
    let (mut queue, id) = begun();
    assert!(!queue.get(id).unwrap().may_pass_over(&key(1)));
    queue.get(id).unwrap().saved.reading.order_by = Some("at".into());
    queue.reread(id, &key(2));
    let entry = queue.get(id).unwrap();
    assert!(entry.may_pass_over(&key(1)) && !entry.may_pass_over(&key(2)));
    entry.advance().is_at_end = true;
    assert!(!entry.may_pass_over(&key(1)));
}
