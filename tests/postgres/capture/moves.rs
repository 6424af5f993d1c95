//! `on_row_moved`: the DELETE at the old place of a row that an UPDATE moves.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tidegate::batch::TopicName;

use super::names::arrived;
use crate::support::Home;
use crate::support::stage::{Got, Stage};

const BY_KIND: &str = r#"
tables = ["t", "fixed"]
[sources.$key.routing]
topic_column = "kind"
default_topic = "other"
default_stream = "$stream"
strip_routing_columns = true
on_row_moved = "delete_old"
by_table.fixed = { stream = "$stream", topic = "fixed" }
"#;
const BY_IDENTITY: &str = r#"
tables = ["t"]
stream = "$stream"
topic = "t"
[sources.$key.routing]
partition_by = "identity"
topic_defaults.partitions_count = 4
"#;
const DELETE_OLD: &str = "on_row_moved = \"delete_old\"\n";
const UPDATE_ONLY: &str = "on_row_moved = \"update_only\"\n";
const KINDS: &str = "create table t (id int primary key, kind text, note text); \
                     create table fixed (like t including all)";

fn add(stage: &mut Stage, key: &str, keys: &str) {
    stage.add_source(key, &keys.replace("$key", key));
}

/// The operations, with `d` for the DELETE of a moved row.
fn ops(got: &[Got]) -> String {
    let op = |got: &Got| match got.headers.contains_key("tidegate_moved") {
        true => got.text("op").to_lowercase(),
        false => got.text("op").to_owned(),
    };
    got.iter().map(op).collect()
}

/// The exit code and output of `tidegate check`.
fn check(stage: &Stage, more: &[&str]) -> (i32, String) {
    std::fs::write(stage.home.config_file(), stage.config()).expect("a configuration file");
    let file = stage.home.config_file().display().to_string();
    let (code, out, err) = stage.home.run(&[&["check", "--config", &file], more].concat());
    (code, out + &err)
}

#[test]
fn consumers_of_each_partition_end_with_the_rows_of_the_table() {
    let mut stage = Stage::new(KINDS, &(BY_IDENTITY.replace("$key", "shop") + UPDATE_ONLY));
    add(&mut stage, "moves", BY_IDENTITY);
    add(&mut stage, "lines", &format!("decoder = \"test_decoding\"{BY_IDENTITY}{DELETE_OLD}"));
    let no_delete = "capture_operations = [\"INSERT\", \"UPDATE\"]";
    add(&mut stage, "keeps", &format!("{no_delete}{BY_IDENTITY}{DELETE_OLD}"));
    let mut daemon = stage.all_streaming(4);
    // Some of the new keys fall on the partition of the old one.
    stage.pg.sql(
        "insert into t select generate_series(1, 20); update t set note = 'same place'; \
         update t set id = id + 100",
    );
    let ids = |got: &[Got]| got.iter().map(|got| got.id).collect::<BTreeSet<u128>>();
    let usual = stage.wait_for(&mut daemon, "t", 60);
    assert_eq!(ids(&arrived(&stage, &mut daemon, ("keeps", "t"), 60)), ids(&usual));
    for key in ["moves", "lines"] {
        assert_eq!(ids(&arrived(&stage, &mut daemon, (key, "t"), 80)).len(), 80);
        let mut rows = Vec::new();
        for partition in stage.got_in(&TopicName::new(&stage.stream_of(key), "t")) {
            let mut kept = BTreeSet::new();
            for got in &partition {
                match got.payload["data"]["id"].as_i64() {
                    Some(id) => _ = kept.insert(id),
                    None => assert!(kept.remove(&got.payload["old_data"]["id"].as_i64().unwrap())),
                }
            }
            rows.extend(kept);
        }
        rows.sort_unstable();
        assert_eq!(rows, Vec::from_iter(101..=120), "{key}");
    }
    let mut moves = stage.got_of("moves", "t");
    moves.retain(|got| !got.headers.contains_key("tidegate_moved"));
    assert_eq!(moves, usual, "the other messages are as with update_only");
    daemon.stop();
}

#[test]
fn the_old_topic_gets_a_delete_that_a_replay_repeats_with_its_id() {
    let sql = format!("{KINDS}; alter table t replica identity full");
    let mut stage = Stage::new(&sql, &BY_KIND.replace("$key", "shop"));
    let deny = "admission.mode = \"denylist\"\nadmission.on_admission_failure = \"dead_letter\"\n\
                admission.denylist = [{ stream = \"*\", topic = \"a\" }]\n\
                admission.dead_letter = { stream = \"$stream\", topic = \"dead\" }";
    add(&mut stage, "flat", &format!("envelope = \"flat\"\ndecoder = \"test_decoding\"{BY_KIND}"));
    add(&mut stage, "one", &format!("payload_column = \"id\"\npayload_format = \"raw\"{BY_KIND}"));
    add(&mut stage, "deny", &format!("{BY_KIND}{deny}"));
    let mut daemon = stage.all_streaming(4);
    stage.pg.sql("select pg_copy_logical_replication_slot('tidegate_shop', 'before')");
    stage.pg.sql(
        "insert into t values (1, 'a', 'x'); insert into fixed values (1, 'a', 'x'); \
         update fixed set kind = 'b', id = 2; update t set kind = 'b', note = 'y'; \
         update t set kind = null; update t set kind = 'other'; update t set kind = 'end'",
    );
    for (topic, expected) in [("a", "Id"), ("b", "Ud"), ("other", "UUd"), ("end", "U")] {
        assert_eq!(ops(&stage.wait_for(&mut daemon, topic, expected.len())), expected);
    }
    assert_eq!(ops(&stage.wait_for(&mut daemon, "fixed", 2)), "IU");
    let first = stage.got("a");
    assert_eq!(first[1].payload["operation_type"], "DELETE");
    assert_eq!(first[1].payload["data"], Value::Null);
    assert_eq!(first[1].payload["old_data"], json!({"id": 1, "note": "x"}));
    let mut old = |key| arrived(&stage, &mut daemon, (key, "a"), 2).remove(1).payload;
    assert_eq!((old("flat"), old("one")), (json!({"id": 1, "note": "x"}), json!(1)));
    stage.wait_confirmed_of(&mut daemon, "deny");
    assert_eq!(ops(&stage.got_of("deny", "dead")), "I", "the refused place had no row");
    assert_eq!(ops(&stage.got_of("deny", "b")), "Ud");
    daemon.kill();

    // A copy of the slot without any state replays everything.
    stage.home = Home::new();
    stage.source = format!("slot = \"before\"\npublication = \"tidegate_shop\"{BY_KIND}")
        .replace("$key", "shop")
        .replace("$stream", &stage.stream);
    assert_eq!(stage.wait_for(&mut stage.streaming(), "a", 4)[2..], first);
}

#[test]
fn a_row_with_a_new_partition_key_survives_in_the_same_partition() {
    let keys = "tables = [\"t\"]\nstream = \"$stream\"\ntopic = \"t\"\n\
                routing.partition_key_column = \"kind\"\nrouting.";
    let sql = format!("{KINDS}; alter table t replica identity full");
    let stage = Stage::new(&sql, &format!("{keys}{DELETE_OLD}"));
    let mut daemon = stage.streaming();
    stage.pg.sql("insert into t values (1, 'a'); update t set kind = 'b'; update t set note = 'n'");
    assert_eq!(ops(&stage.wait_for(&mut daemon, "t", 4)), "IdUU");
    daemon.stop();
}

#[test]
fn a_replica_identity_without_the_routing_column_is_refused_with_advice_that_works() {
    let partitioned = "create table t (id int primary key, kind text) partition by range (id); \
        create table low partition of t for values from (0) to (10); \
        create table fixed (id int primary key)";
    let listed = "create table t (id int primary key, kind text, secret text); \
        create table fixed (id int primary key); \
        create publication tidegate_shop for table t (id, kind), fixed";
    for sql in [KINDS, partitioned, listed] {
        let stage = Stage::new("", &BY_KIND.replace("$key", "shop"));
        if sql == listed && stage.pg.major() < 15 {
            crate::support::skipped("a column list", "it needs Postgres 15");
            continue;
        }
        stage.pg.sql(sql);
        let (code, said) = check(&stage, &[]);
        assert!(code != 0 && said.contains("row_move_identity"), "{said}");
        let mut daemon = stage.start();
        let shown = stage.shows(&mut daemon, "shop", "refused", |it| it["status"] == "Error");
        let advice = crate::support::Advice::of(&shown);
        let mut daemon =
            advice.follow(&stage.home, Some(daemon), Some(&stage.pg)).expect("a daemon");
        stage.running(&mut daemon, "shop");
        stage.pg.sql("insert into t values (1, 'a'); update t set kind = 'b'");
        assert_eq!(ops(&stage.wait_for(&mut daemon, "a", 2)), "Id", "{sql}");
        daemon.stop();
    }
}

#[test]
fn the_advice_for_a_column_list_keeps_null_routing_values_and_long_payloads_writable() {
    let payload = "payload_column = \"body\"\npayload_format = \"jsonb\"";
    for keys in ["", payload] {
        let mut stage = Stage::new(KINDS, &BY_KIND.replace("$key", "shop"));
        if stage.pg.major() < 15 {
            return crate::support::skipped("a column list", "it needs Postgres 15");
        }
        stage.source.insert_str(0, keys);
        stage.pg.sql(
            "alter table t add body json; \
             create publication tidegate_shop for table t (id, kind, body), fixed",
        );
        let finding = stage.checked("row_move_identity").0.expect("a refusal");
        let advice = crate::support::Advice::of(&finding);
        let has_index = advice.contains("CREATE UNIQUE INDEX");
        assert_eq!(has_index, keys.is_empty(), "{finding}");
        assert_eq!(advice.contains("if the application writes no NULL"), has_index, "{finding}");
        advice.choose("every column").follow(&stage.home, None, Some(&stage.pg));
        assert_eq!(stage.checked("row_move_identity"), (None, 0), "{finding}");
        stage.pg.sql(
            "insert into t (id, body) select 1, json_agg(md5(n::text)) \
             from generate_series(1, 500) n; update t set kind = 'b'; delete from t",
        );
    }
}

#[test]
fn check_refuses_the_option_where_it_cannot_work() {
    let mut stage = Stage::new(KINDS, &BY_IDENTITY.replace("$key", "shop"));
    stage.source.push_str(DELETE_OLD);
    let (code, said) = check(&stage, &[]);
    assert!(code == 0 && !said.contains("row_move"), "{said}");
    stage.kind = "postgres_poll";
    let (code, said) = check(&stage, &[]);
    assert!(code == 2 && said.contains("never sees the old row"), "{said}");
    stage.kind = "postgres_cdc";
    stage.source = format!(
        "tables = [\"t\"]\nrouting.{DELETE_OLD}transforms.route.topic_field = \"data.kind\"\n\
         transforms.route.mapping.a = {{ stream = \"s\", topic = \"a\" }}\ntransforms.split = {{}}"
    );
    let (code, said) = check(&stage, &[]);
    assert!(code == 2 && said.contains("next to transforms.route"), "{said}");
}
