//! The two Postgres sources, against a real server.

use serde_json::{Value, json};

use super::write_state;
use crate::support::stage::{Got, Stage};

const BOUND: &str = "stream = \"$stream\"\ntopic = \"rows\"\nenvelope = \"iggy\"";

fn import(stage: &mut Stage, offsets: &[(&str, &str)]) {
    let offsets = offsets.iter().map(|(table, offset)| ((*table).into(), (*offset).into()));
    let fields = vec!["2026-01-02T03:04:05Z".into(), rmpv::Value::Map(offsets.collect()), 2.into()];
    stage.source += &format!("\nimport_state = {:?}", write_state(&stage.home, fields));
}

fn polling(sql: &str, keys: &str) -> Stage {
    let mut stage = Stage::new(sql, &format!("{BOUND}\npoll_interval = \"50ms\"\n{keys}"));
    stage.kind = "postgres_poll";
    // A send that times out is repeated, and these tests count messages.
    stage.cluster.clear();
    stage
}

/// Runs the daemon until `count` messages have arrived.
fn deliver(stage: &Stage, count: usize) -> Vec<Got> {
    let mut daemon = stage.start();
    stage.wait_for(&mut daemon, "rows", count);
    daemon.stop();
    stage.got("rows")
}

/// The table and id of each message, sorted.
fn rows(got: &[Got]) -> Vec<String> {
    let row = |it: &Got| format!("{} {}", it.payload["table_name"], it.payload["data"]["id"]);
    let mut rows: Vec<String> = got.iter().map(|it| row(it).replace('"', "")).collect();
    rows.sort();
    rows
}

fn without_time(got: &Got) -> Value {
    let mut payload = got.payload.clone();
    let time = payload.as_object_mut().and_then(|it| it.remove("timestamp"));
    assert!(time.is_some_and(|it| it.as_str().is_some_and(|it| it.ends_with('Z'))), "{payload}");
    payload
}

#[test]
fn polling_continues_after_each_offset_and_repeats_only_rows_that_may_tie() {
    let sql = "create table a (id int primary key, n int not null); \
               create table b (id int primary key, n int not null unique); \
               create table c (like a including all); \
               insert into a values (1, 1), (2, 2), (3, 2), (4, 3); \
               insert into b values (1, 1), (2, 2), (3, 3); insert into c values (1, 1)";
    let keys = "tables = [\"a\", \"public.b\", \"c\"]\ntracking_column = \"n\"\nbatch_size = 1";
    let mut stage = polling(sql, keys);
    import(&mut stage, &[("a", "2"), ("public.b", "2"), ("gone", "9")]);
    assert_eq!(rows(&deliver(&stage, 5)), ["a 2", "a 3", "a 4", "c 1", "public.b 3"]);
    stage.pg.sql("insert into a values (5, 4)");
    assert_eq!(rows(&deliver(&stage, 6)), ["a 2", "a 3", "a 4", "a 5", "c 1", "public.b 3"]);

    // An outbox also sends the rows that were left behind below the offset.
    stage.home = crate::support::Home::new();
    stage.source = format!(
        "{}\ntables = [\"b\"]\ndelete_after_read = true",
        BOUND.replace("$stream", &stage.stream)
    );
    import(&mut stage, &[("b", "2")]);
    assert_eq!(rows(&deliver(&stage, 9)[6..]), ["b 1", "b 2", "b 3"]);
}

#[test]
fn polled_rows_have_the_payload_of_iggys_source() {
    let sql = "create table t (id int primary key, \"userID\" text, ok bool, r real, nan float8, \
               n numeric, tz timestamptz, ts timestamp, d date, tt timetz, iv interval, b bytea, \
               j jsonb, times timestamptz[], ints int[], \
               twice int generated always as (id * 2) stored); \
               insert into t values (1, 'x', true, 0.1, 'NaN', 12.50, '2024-01-15 12:30:00.12+02', \
               '2024-01-15 10:30:00', '2024-01-15', '10:30:00.1234+02', \
               '-1 year 3 days 04:05:06.5', 'hi', '{\"a\": [1]}', \
               '{\"2024-01-15 10:30:00+00\",NULL}', '{1,NULL}')";
    let keys = "tables = [\"t\"]\ninclude_metadata = false\nsnake_case_columns = true";
    let row = json!({
        "id": 1, "user_id": "x", "ok": true, "r": f64::from(0.1_f32), "nan": "NaN", "n": 12.5,
        "tz": "2024-01-15T10:30:00.120+00:00", "ts": "2024-01-15 10:30:00", "d": "2024-01-15",
        "tt": "10:30:00.123400+02:00", "iv": "-1 year 3 days 04:05:06.500000", "b": "aGk=",
        "j": {"a": [1]}, "times": ["2024-01-15T10:30:00+00:00", null], "ints": [1, null],
        "twice": 2,
    });
    assert_eq!(
        without_time(&deliver(&polling(sql, keys), 1)[0]),
        json!({
            "table_name": "t", "operation_type": "SELECT", "data": {"data": row}, "old_data": null,
        })
    );
}

#[test]
fn a_slot_that_iggys_source_has_read_is_not_created_unasked() {
    let keys = format!("{BOUND}\ndecoder = \"test_decoding\"\ntables = \"*\"");
    let mut stage = Stage::new("create table t (id int primary key)", &keys);
    import(&mut stage, &[]);
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "slot_missing");
    daemon.stop();
    let (code, said) = super::run(&stage.home, &["check"]);
    assert!(code != 0 && said.contains("the slot of the connector in import_state"), "{said}");
    let mut daemon = stage.start_accepting();
    stage.reason(&mut daemon, "");
    daemon.says("slot_missing");
    daemon.stop();
}

#[test]
fn check_names_the_tables_of_other_schemas_that_iggys_source_would_send() {
    let sql = "create schema a; create schema b; create table t (id int primary key); \
               create table a.t (like t including all); create table b.t (like t including all)";
    let keys = format!("{BOUND}\ndecoder = \"test_decoding\"\ntables = [\"t\", \"b.t\"]");
    let stage = Stage::new(sql, &keys);
    stage.streaming().stop();
    let (code, said) = super::run(&stage.home, &["check"]);
    assert!(code == 0 && said.contains("not captured: a.t; Iggy's source"), "{said}");
}

#[test]
fn a_capture_sends_a_name_from_every_schema_also_from_a_new_one() {
    let sql = "create schema a; create table a.t (id int primary key); create schema v; \
               create view v.t as select 1; create table u (like a.t including all)";
    let mut stage =
        Stage::new(sql, &format!("{BOUND}\ndecoder = \"test_decoding\"\ntables = [\"*.t\"]"));
    stage.cluster.clear();
    let mut daemon = stage.streaming();
    stage.pg.sql("insert into a.t values (1); insert into u values (2)");
    stage.pg.sql(
        "create schema b; create table b.t (like u including all); insert into b.t values (3)",
    );
    stage.wait_for(&mut daemon, "rows", 2);
    daemon.stop();
    let (code, said) = super::run(&stage.home, &["check"]);
    assert_eq!(code, 0, "{said}");
    stage.pg.sql("insert into b.t values (4); drop schema b cascade");
    stage.pg.sql("create table t (like u including all); insert into t values (5)");
    assert_eq!(rows(&deliver(&stage, 4)), ["t 1", "t 3", "t 4", "t 5"]);
}

#[test]
fn polling_can_follow_the_search_path() {
    let sql = "create schema a; create table a.t (id int primary key); \
               create table t (like a.t including all); create table u (like t including all); \
               insert into a.t values (1), (2); insert into t values (9); \
               insert into u values (3); \
               do $$ begin execute format('alter database %I set search_path = a, public', \
               current_database()); end $$";
    let mut stage = polling(sql, "tables = [\"t\", \"u\"]\nfollow_search_path = true");
    import(&mut stage, &[("t", "1")]);
    assert_eq!(rows(&deliver(&stage, 2)), ["t 2", "u 3"]);
    assert!(super::run(&stage.home, &["state", "show"]).1.contains("a.t "));
    stage.pg.sql("drop table public.u");
    let (code, said) = super::run(&stage.home, &["check"]);
    assert!(code != 0 && said.contains("search_path has \"u\""), "{said}");
}

#[test]
fn a_slot_of_iggys_source_is_continued_with_its_payload() {
    let sql = "create schema s; create table s.t (id int primary key, ok bool, n numeric, \
               j jsonb, a int[], tz timestamptz, b bytea, bits bit(3), big text); \
               alter table s.t alter big set storage external";
    let keys =
        format!("{BOUND}\ndecoder = \"test_decoding\"\nslot = \"iggy_slot\"\ntables = \"*\"");
    let mut stage = Stage::new(sql, &keys);
    stage.cluster.clear();
    import(&mut stage, &[]);
    for statement in [
        "select pg_create_logical_replication_slot('iggy_slot', 'test_decoding')",
        "insert into s.t (id) values (7)",
        "select count(*) from pg_logical_slot_get_changes('iggy_slot', null, null)",
        "insert into s.t values (1, true, 12.50, '{\"a\": 1}', '{1,2}', '2024-01-15 10:30:00+00', \
         'hi', '101', repeat('x', 9000))",
        "update s.t set id = 2 where id = 1",
        "delete from s.t where id = 2",
        "truncate s.t",
        "insert into s.t (id, n) values (3, 'NaN')",
    ] {
        stage.pg.sql(statement);
    }
    let row = |id: u32, big: Value| {
        json!({
            "id": id, "ok": true, "n": 12.5, "j": "{\"a\": 1}", "a": "{1,2}",
            "tz": "2024-01-15 10:30:00+00", "b": "\\x6869", "bits": "B'101'", "big": big,
        })
    };
    let last = json!({
        "id": 3, "ok": null, "n": "NaN", "j": null, "a": null, "tz": null, "b": null,
        "bits": null, "big": null,
    });
    let expected = [
        ("INSERT", row(1, "x".repeat(9000).into()), Value::Null),
        ("UPDATE", row(2, Value::Null), json!({"id": 1})),
        ("DELETE", json!({"id": 2}), Value::Null),
        ("INSERT", last, Value::Null),
    ];
    let expected = expected.map(|(operation, data, old)| {
        json!({"table_name": "t", "operation_type": operation, "data": data, "old_data": old})
    });
    assert_eq!(deliver(&stage, 4).iter().map(without_time).collect::<Vec<_>>(), expected);
}
