//! Each change names its row and reaches its row's place, so that a consumer can rebuild the table.

use std::collections::{BTreeMap, BTreeSet};

use tidegate::batch::TopicName;

use super::names::arrived;
use crate::support::stage::{Got, Stage, limit};
use crate::support::{eventually, when};

const IN_ORDER: &str = "row_headers = true\nrouting.on_row_moved = 'delete_old'\n\
    routing.on_truncate = 'every_partition'\nrouting.topic_defaults.partitions_count = 4\n";
const BY_KEY: &str = "stream = '$stream'\ntopic = 'a'\nrouting.partition_by = 'identity'\n";
const BY_COLUMN: &str = "routing.topic_column = 'kind'\nrouting.default_stream = '$stream'\n\
    routing.default_topic = 'other'\nrouting.partition_by = 'identity'\n";

fn by_field(row: &str) -> String {
    format!(
        "transforms.route = {{ topic_field = '{row}kind', partition_key_field = '{row}id', \
         default_stream = '$stream', default_topic = 'other', mapping = {{ a = 'a', b = 'b' }} }}\n"
    )
}

/// The keys that the consumers of the source's partitions end with. They drop repeated ids.
fn rebuilt(stage: &Stage, source: &str) -> Vec<String> {
    let mut keys = Vec::new();
    let mut ids = BTreeSet::new();
    for topic in ["a", "b", "other"] {
        for partition in stage.got_in(&TopicName::new(&stage.stream_of(source), topic)) {
            let mut rows = BTreeSet::new();
            for got in partition.iter().filter(|got| ids.insert(got.id)) {
                match got.text("op") {
                    "T" => rows.clear(),
                    "D" => assert!(rows.remove(got.text("tidegate_key")), "{source}: {got:?}"),
                    _ => _ = rows.insert(got.text("tidegate_key").to_owned()),
                }
            }
            keys.extend(rows);
        }
    }
    keys.sort();
    keys
}

#[test]
fn every_route_and_envelope_lets_a_consumer_rebuild_the_table() {
    let sql = "create table t (id int primary key, kind text); alter table t replica identity full";
    let mut stage = Stage::new(sql, &format!("tables = ['t']\n{BY_KEY}"));
    let all = "capture_operations = ['INSERT', 'UPDATE', 'DELETE', 'TRUNCATE']\n";
    let unwrap = "transforms.unwrap_envelope.field = 'data'\n";
    let sources = [
        ("key", format!("exactly_once = true\n{BY_KEY}")),
        ("column", BY_COLUMN.to_owned()),
        ("field", by_field("data.")),
        ("unwrapped", format!("{unwrap}{}", by_field(""))),
        ("debezium", format!("envelope = 'debezium'\n{all}{}", by_field("after."))),
    ];
    for (source, keys) in &sources {
        stage.add_source(source, &format!("tables = ['t']\n{IN_ORDER}{keys}"));
    }
    let expect = |ids: std::ops::RangeInclusive<i32>| {
        let keys = Vec::from_iter(ids.map(|id| format!("[{id}]")));
        for (source, _) in &sources {
            eventually(limit(), source, || when(rebuilt(&stage, source) == keys));
        }
    };
    let daemon = stage.all_streaming(6);
    stage.pg.sql(
        "insert into t select n, 'a' from generate_series(1, 9) n; truncate t; \
         insert into t select n, 'a' from generate_series(10, 39) n; \
         update t set kind = 'b' where id % 2 = 0; update t set id = id + 40; \
         delete from t where id < 60",
    );
    expect(60..=79);
    daemon.stop();
    // After the restart, only the state file knows the topics that the column has named.
    let daemon = stage.all_streaming(6);
    stage.pg.sql("truncate t; insert into t select n, null from generate_series(80, 89) n");
    expect(80..=89);
    daemon.stop();
}

#[test]
fn the_key_header_is_the_same_in_every_message_of_a_row() {
    let sql = "create table pair (b text, n int, a int, primary key (a, b)); \
        create table long (id text primary key, n int); \
        create table indexed (id int primary key, code text not null unique, n int); \
        alter table indexed replica identity using index indexed_code_key; \
        create table parted (id int primary key, n int) partition by range (id); \
        create table low partition of parted default; \
        create table hidden (id int, ssn text, n int, primary key (id, ssn)); \
        insert into pair values ('x', 0, 7); insert into long values (repeat('k', 300), 0); \
        insert into indexed values (1, 'c', 0); insert into parted values (3, 0); \
        insert into hidden values (1, 'secret', 0)";
    let tables = ["pair", "long", "indexed", "parted", "hidden"];
    let stage = Stage::new(
        sql,
        &format!(
            "tables = {tables:?}\nsnapshot = 'initial'\nrow_headers = true\nstream = '$stream'\n\
             topic = 'a'\nexclude_columns = {{ 'public.hidden' = ['ssn'] }}"
        ),
    );
    let mut daemon = stage.streaming();
    stage.wait_for(&mut daemon, "a", 5);
    let changes = tables.map(|it| format!("update {it} set n = 1; delete from {it};")).concat();
    stage.pg.sql(&format!("begin; {changes} commit"));
    let got = stage.wait_for(&mut daemon, "a", 15);
    assert!(got[..5].iter().all(|got| !got.headers.contains_key("tidegate_seq")));
    assert!(got[5..].iter().map(|got| got.number("tidegate_seq")).eq(0..10));
    let long = stage.pg.value(
        "select 'sha256:' || encode(sha256(('[\"' || repeat('k', 300) || '\"]')::bytea), 'hex')",
    );
    let keys = [r#"["x",7]"#, long.as_str(), r#"["c"]"#, "[3]", "excluded"];
    for (table, key) in tables.into_iter().zip(keys) {
        let header = if table == "hidden" { "tidegate_no_key" } else { "tidegate_key" };
        let own = got.iter().filter(|got| got.text("table") == format!("public.{table}"));
        assert_eq!(Vec::from_iter(own.map(|got| got.text(header))), [key; 3]);
    }
    daemon.stop();
}

#[test]
fn a_new_table_with_a_full_identity_has_its_primary_key_at_once() {
    let sql = "create table t (id int primary key); create publication every for all tables";
    let mut stage = Stage::new(sql, &format!("tables = ['t']\n{BY_KEY}"));
    stage.add_source("new", &format!("tables = '*'\npublication = 'every'\n{IN_ORDER}{BY_KEY}"));
    let mut daemon = stage.all_streaming(2);
    stage.pg.sql(
        "begin; create table fresh (n int, id int primary key); \
         alter table fresh replica identity full; \
         insert into fresh select 0, generate_series(1, 20); update fresh set n = 1; \
         delete from fresh; commit",
    );
    let mut ops: BTreeMap<&str, String> = BTreeMap::new();
    let got: Vec<Got> = arrived(&stage, &mut daemon, ("new", "a"), 60);
    for got in &got {
        ops.entry(got.text("tidegate_key")).or_default().push_str(got.text("op"));
    }
    assert!(ops.len() == 20 && ops.values().all(|ops| ops == "IUD"), "{ops:?}");
    assert_eq!(rebuilt(&stage, "new"), Vec::<String>::new());
    daemon.stop();
}

#[test]
fn check_says_what_a_consumer_would_miss() {
    let sql = "create table t (id int primary key, kind text)";
    let routed = format!("tables = ['t']\n{}", by_field("data."));
    assert!(Stage::new(sql, &routed).checked("row_move_identity").0.is_some());
    let unfollowed = "routing.on_row_moved = 'update_only'\naccept_risks = ['unrouted_delete']";
    let stage = Stage::new(sql, &format!("{routed}{unfollowed}"));
    assert!(stage.checked("routing_identity").0.is_some());
    // Without `row_headers`, the key is ignored when a row moves.
    let released = "tables = ['t']\nstream = '$stream'\ntopic = 'a'\n\
                    routing.on_row_moved = 'delete_old'\naccept_risks = ['unrouted_delete']\n\
                    transforms.route.partition_key_field = 'data.kind'";
    assert!(Stage::new(sql, released).checked("row_move_identity").0.is_none());
    let with_headers = format!("{released}\nrow_headers = true");
    assert!(Stage::new(sql, &with_headers).checked("row_move_identity").0.is_some());
}

#[test]
fn a_row_stays_in_one_partition_of_an_existing_topic_by_default() {
    let sql = "create table t (id int primary key, n int); alter table t replica identity full";
    let stage = Stage::new(sql, "tables = ['t']\nstream = '$stream'\ntopic = 'a'");
    stage.pair.down.create_durable_topic(&stage.topic("a"), 3);
    let mut daemon = stage.streaming();
    stage.pg.sql("insert into t values (1, 0)");
    for count in 2..=6 {
        stage.pg.sql("update t set n = n + 1");
        stage.wait_for(&mut daemon, "a", count);
    }
    assert_eq!(stage.got_in(&stage.topic("a")).iter().map(Vec::len).max(), Some(6));
    daemon.stop();
}
