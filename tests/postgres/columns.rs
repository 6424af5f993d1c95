//! Excluded columns, and the headers and ids that columns give, in captures and in polling.

mod migrations;

use serde_json::json;

use crate::support::stage::{Got, Stage, limit};
use crate::support::{Daemon, eventually, when};

const SECRET: &str = "s3cr3t";
const USERS: &str = "create table users (id int primary key, ssn text, name text)";
const BOUND: &str = "stream = \"$stream\"\ntopic = \"all\"\n";
const EXCLUDED: &str = "exclude_columns = { \"public.users\" = [\"ssn\"] }\n";

fn stage(kind: &'static str, sql: &str, keys: &str) -> Stage {
    let interval = if kind == "postgres_poll" { "poll_interval = \"20ms\"\n" } else { "" };
    let mut stage = Stage::new(sql, &format!("{interval}{keys}"));
    stage.kind = kind;
    stage
}

fn start(stage: &Stage) -> Daemon {
    if stage.kind == "postgres_poll" { stage.start() } else { stage.streaming() }
}

/// The exit code and the output of a subcommand.
fn run(stage: &Stage, arguments: &[&str]) -> (i32, String) {
    let file = stage.home.config_file();
    std::fs::write(&file, stage.config()).expect("a configuration file");
    let file = file.display().to_string();
    let (code, out, errors) = stage.home.run(&[arguments, &["--config", &file][..]].concat());
    (code, out + &errors)
}

#[track_caller]
fn shows(stage: &Stage, daemon: &Daemon, words: &str) {
    let shown = || when(stage.source(daemon)?.to_string().contains(words));
    eventually(limit(), &format!("a status with {words:?}"), shown);
}

/// Searches messages, log, status, metrics and state files.
#[track_caller]
fn assert_no_secret(stage: &Stage, daemon: &Daemon, messages: &[Got]) {
    let mut all: Vec<Vec<u8>> = daemon.lines().iter().map(|it| it.as_bytes().to_vec()).collect();
    all.push(daemon.status().expect("a status").to_string().into_bytes());
    all.push(daemon.get("/metrics").expect("metrics").1.into_bytes());
    let files = std::fs::read_dir(stage.home.state_dir()).expect("the state directory");
    all.extend(files.flatten().filter_map(|file| std::fs::read(file.path()).ok()));
    for message in messages {
        all.push(message.raw.clone());
        all.extend(message.headers.values().map(|(_, value)| value.clone()));
    }
    for bytes in all {
        let text = String::from_utf8_lossy(&bytes);
        assert!(!text.contains(SECRET), "{text}");
    }
}

#[test]
fn no_decoder_or_envelope_sends_an_excluded_value() {
    let sql = "create table users (id int primary key, ssn text, \"fullName\" text); \
               alter table users alter ssn set storage external, replica identity full; \
               alter system set logical_decoding_work_mem = '64kB'";
    let (create, setting) = sql.rsplit_once(';').expect("two parts");
    let common = format!("tables = [\"users\"]\n{BOUND}");
    let mut stage = stage("postgres_cdc", create, &format!("{common}{EXCLUDED}"));
    stage.pg.sql(setting);
    stage.pg.sql("select pg_reload_conf()");
    let included = "include_columns.'public.*' = ['id', 'fullName']\nsnake_case_columns = true";
    let variants = [
        format!("{EXCLUDED}decoder = 'test_decoding'"),
        format!("{EXCLUDED}binary = true\nstreaming = 'on'"),
        format!("{EXCLUDED}envelope = 'iggy'"),
        format!("{included}\nenvelope = 'flat'"),
    ];
    for (n, keys) in variants.iter().enumerate() {
        stage.add_source(&format!("s{n}"), &format!("{common}{keys}"));
    }
    let mut daemon = stage.all_streaming(variants.len() + 1);
    stage.pg.sql(&format!(
        "insert into users values (1, repeat('{SECRET}', 20000), 'a'); \
         update users set \"fullName\" = 'b'; delete from users"
    ));
    let mut all = stage.wait_for(&mut daemon, "all", 3);
    assert_eq!(all[1].payload["data"], json!({"id": 1, "fullName": "b"}));
    assert_eq!(all[1].payload["old_data"], json!({"id": 1, "fullName": "a"}));
    for n in 0..variants.len() {
        let got = || Some(stage.got_of(&format!("s{n}"), "all")).filter(|got| got.len() == 3);
        all.extend(eventually(limit(), "three changes", got));
    }
    assert_eq!(all[12].payload, json!({"id": 1, "full_name": "a"}));
    assert!(all.iter().all(|got| !got.payload.to_string().contains("ssn")), "{all:?}");
    assert_no_secret(&stage, &daemon, &all);
    let streamed = "select sum(stream_txns) > 0 from pg_stat_replication_slots";
    eventually(limit(), "a streamed transaction", || when(stage.pg.value(streamed) == "t"));

    let row = format!(r#"{{"id":1,"ssn":"{SECRET}","fullName":"a"}}"#);
    let explain = ["route", "explain", "--source", "shop", "--table", "users", "--row", &row];
    let (code, said) = run(&stage, &explain);
    assert!(code == 0 && said.contains(r#""data":{"id":1,"fullName":"a"}"#), "{said}");
    assert!(!said.contains(SECRET), "{said}");
}

#[test]
fn the_debezium_envelope_lacks_excluded_columns_and_a_changed_key_repeats_no_id() {
    let keys =
        format!("tables = ['users']\n{BOUND}{EXCLUDED}envelope = 'debezium'\nid_column = 'name'");
    let sql = format!("{USERS}; alter table users replica identity full");
    let stage = stage("postgres_cdc", &sql, &keys);
    let mut daemon = start(&stage);
    stage
        .pg
        .sql(&format!("insert into users values (1, '{SECRET}', 'a'); update users set id = 2"));
    let got = stage.wait_for(&mut daemon, "all", 3);
    assert_eq!(got[1].payload["before"], json!({"id": 1, "name": "a"}));
    assert_eq!(got[2].payload["after"], json!({"id": 2, "name": "a"}));
    assert!(got[0].id != got[1].id && got[0].id != got[2].id);
    assert_no_secret(&stage, &daemon, &got);
}

#[test]
fn an_excluded_key_is_in_no_dead_letter_moved_row_or_log_line() {
    let sql = "create table users (id int, ssn text, kind text, body text, primary key (id, ssn)); \
               alter table users replica identity full";
    let keys = format!(
        "tables = ['users']\n{EXCLUDED}id_column = 'id'\nheader_columns = ['kind']\n\
         accept_risks = ['letter_without_payload']\n\
         [sources.shop.routing]\ntopic_column = 'kind'\non_row_moved = 'delete_old'\n\
         default_stream = '$stream'\ndefault_topic = 'rest'\n\
         [sources.shop.routing.admission]\nmode = 'denylist'\n\
         denylist = [{{ stream = '$stream', topic = 'denied' }}]\n\
         on_admission_failure = 'dead_letter'\n\
         dead_letter = {{ stream = '$stream', topic = 'dead' }}"
    );
    let stage = stage("postgres_cdc", sql, &keys);
    let mut daemon = start(&stage);
    // A control character takes six bytes in JSON, so the last row fits no message.
    stage.pg.sql(&format!(
        "insert into users values (1, '{SECRET}', 'a', ''); update users set kind = 'denied'; \
         insert into users values (2, '{SECRET}', 'a', repeat(chr(1), 12 << 20))"
    ));
    let dead = stage.wait_for(&mut daemon, "dead", 2);
    assert!(dead[0].text("tidegate_row").ends_with(r#"key {"id":1}"#), "{dead:?}");
    assert_eq!((&dead[1].payload, dead[1].id), (&json!({"id": 2}), 2));
    let sent = stage.wait_for(&mut daemon, "a", 2);
    assert_eq!((sent[1].text("tidegate_moved"), sent[1].text("kind")), ("true", "a"));
    assert!(sent[0].id == 1 && sent[1].id != 1 && dead[0].id != 1 && sent[1].id != dead[0].id);
    daemon.says("part of its key");
    assert_no_secret(&stage, &daemon, &[dead, sent].concat());
}

#[test]
fn a_renamed_column_stops_a_source_until_it_is_excluded_again() {
    for (kind, reason) in [("postgres_cdc", "columns_changed"), ("postgres_poll", "column_rule")] {
        let mut stage = stage(kind, USERS, &format!("tables = ['users']\n{BOUND}{EXCLUDED}"));
        let mut daemon = start(&stage);
        stage.pg.sql(&format!("insert into users values (1, '{SECRET}', 'a')"));
        stage.wait_for(&mut daemon, "all", 1);
        stage.pg.sql("alter table users add extra int default 5");
        stage.pg.sql(&format!("insert into users values (2, '{SECRET}', 'b')"));
        let got = stage.wait_for(&mut daemon, "all", 2);
        assert_eq!(got[1].payload["data"], json!({"id": 2, "name": "b", "extra": 5}));
        stage.pg.sql(&format!(
            "alter table users rename ssn to tax; alter table users add ssn text; \
             insert into users values (3, '{SECRET}', 'c')"
        ));
        shows(&stage, &daemon, reason);
        assert_no_secret(&stage, &daemon, &stage.got("all"));
        daemon.stop();
        stage.reset();
        let daemon = stage.start();
        shows(&stage, &daemon, reason);
        assert_no_secret(&stage, &daemon, &stage.got("all"));
        daemon.stop();
        stage.source = stage.source.replace("\"ssn\"", "\"ssn\", \"tax\"");
        let daemon = start(&stage);
        let has_third = |got: &Vec<Got>| got.iter().any(|it| it.payload["data"]["id"] == 3);
        let got = eventually(limit(), "the third row", || Some(stage.got("all")).filter(has_third));
        assert_no_secret(&stage, &daemon, &got);
    }
}

/// `s.b` keeps a column `ssn`, so the list matches throughout.
#[test]
fn no_restart_sends_a_renamed_column_until_the_lists_say_so() {
    let sql = "create schema s; create table s.a (id int primary key, ssn text); \
               create table s.b (id int primary key, ssn text); \
               create table s.c (id int primary key)";
    let keys = |names: &str| format!("tables = ['s.*']\nexclude_columns.'s.*' = [{names}]\n");
    let mut stage = stage("postgres_cdc", sql, &format!("{BOUND}{}", keys("'ssn'")));
    let first = stage.source.clone();
    stage.source = first.replace("['s.*']", "'s.*'");
    let (code, said) = run(&stage, &["check"]);
    assert!(code != 0 && said.contains(r#"write tables = ["s.*"]"#), "{said}");
    stage.source = first.clone();
    let list =
        |stage: &mut Stage, names| stage.source = first.replace(&keys("'ssn'"), &keys(names));
    let refuses = |stage: &Stage, words: &str| {
        let (code, said) = run(stage, &["check"]);
        assert!(code != 0 && said.contains("columns_changed") && said.contains(words), "{said}");
        let mut daemon = stage.start();
        stage.reason(&mut daemon, "columns_changed");
        assert_no_secret(stage, &daemon, &stage.got("all"));
        daemon.stop();
    };
    let row = |stage: &Stage, id: u8| {
        let is_it = |got: &Got| got.payload["data"]["id"] == id;
        let got = eventually(limit(), "a row", || stage.got("all").into_iter().find(is_it));
        got.payload["data"].clone()
    };

    let mut daemon = start(&stage);
    stage.pg.sql(&format!("insert into s.a values (1, '{SECRET}')"));
    row(&stage, 1);
    stage
        .pg
        .sql(&format!("alter table s.a rename ssn to tax; insert into s.a values (2, '{SECRET}')"));
    stage.reason(&mut daemon, "columns_changed");
    daemon.stop();
    refuses(&stage, "is now");
    list(&mut stage, "'ssn', 'tax'");
    let mut daemon = start(&stage);
    assert_eq!(row(&stage, 2), json!({"id": 2}));

    // No set-up sees this column under its first name.
    stage.pg.sql(&format!(
        "alter table s.c add ssn text; insert into s.c values (3, '{SECRET}'); \
         alter table s.c rename ssn to pin; insert into s.c values (4, '{SECRET}')"
    ));
    stage.reason(&mut daemon, "columns_changed");
    daemon.stop();
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "columns_changed");
    assert_no_secret(&stage, &daemon, &stage.got("all"));
    daemon.stop();
    list(&mut stage, "'ssn', 'tax', 'pin'");
    let mut daemon = start(&stage);
    assert_eq!(row(&stage, 4), json!({"id": 4}));
    stage.wait_confirmed(&mut daemon);
    daemon.stop();

    stage.pg.sql("alter table s.a rename tax to vat; alter table s.b add tax text");
    refuses(&stage, "vat");
    list(&mut stage, "'ssn', 'vat', 'pin'");
    start(&stage).stop();
    list(&mut stage, "'ssn', 'pin'");
    let daemon = start(&stage);
    stage.pg.sql("insert into s.a values (5, 'public')");
    assert_eq!(row(&stage, 5), json!({"id": 5, "vat": "public"}));
    assert_no_secret(&stage, &daemon, &stage.got("all"));
}

#[test]
fn a_table_that_is_published_before_it_is_listed_gets_its_snapshot_without_a_stop() {
    let sql =
        format!("{USERS}; create table orders (id int primary key); insert into orders values (1)");
    let keys = format!("tables = ['users']\nsnapshot = 'initial'\n{BOUND}");
    let mut stage = stage("postgres_cdc", &sql, &keys);
    let mut daemon = start(&stage);
    stage.pg.sql("alter publication tidegate_shop add table orders");
    stage.pg.sql("insert into orders values (2); insert into users values (3)");
    assert_eq!(stage.wait_for(&mut daemon, "all", 1)[0].payload["data"]["id"], 3);
    stage.source = stage.source.replace("['users']", "['users', 'orders']");
    let (code, said) = run(&stage, &["check"]);
    assert_eq!(code, 0, "{said}");
    std::fs::write(stage.home.config_file(), stage.config()).expect("a configuration file");
    assert_eq!(daemon.order("/reload").expect("an answer").0 / 100, 2);
    stage.pg.sql("insert into users values (4)");
    let has = |id: u8| stage.got("all").iter().any(|got| got.payload["data"]["id"] == id);
    eventually(limit(), "both tables' rows", || when((1..=4).all(has)));
    assert!(!daemon.lines().iter().any(|line| line.contains("table_not_published")));
}

#[test]
fn a_new_partition_has_the_lists_of_its_root_and_a_renamed_root_stops_the_capture() {
    let sql = "create table users (id int primary key, ssn text) partition by list (id); \
               create table users_1 partition of users for values in (1); \
               create publication tidegate_shop for all tables";
    for decoder in ["pgoutput", "test_decoding"] {
        let keys = format!("tables = '*'\ndecoder = '{decoder}'\n{BOUND}{EXCLUDED}");
        let stage = stage("postgres_cdc", sql, &keys);
        let mut daemon = start(&stage);
        stage.pg.sql(&format!(
            "create table late partition of users for values in (2); \
             create table other (id int primary key, ssn text); \
             insert into users values (1, '{SECRET}'), (2, '{SECRET}'); \
             insert into other values (3, 'public')"
        ));
        let got = stage.wait_for(&mut daemon, "all", 3);
        let rows: Vec<_> = got.iter().map(|got| got.payload["data"].clone()).collect();
        assert_eq!(rows, [json!({"id": 1}), json!({"id": 2}), json!({"id": 3, "ssn": "public"})]);
        stage.pg.sql(&format!(
            "alter table users rename to people; \
             create table last partition of people for values in (4); \
             insert into people values (4, '{SECRET}')"
        ));
        shows(&stage, &daemon, "which no list excludes");
        assert_no_secret(&stage, &daemon, &stage.got("all"));
    }
}

#[test]
fn a_schemas_list_covers_snapshots_later_tables_and_a_dropped_one() {
    let sql = format!(
        "create schema sales; create table sales.plain (id int primary key); \
         create table sales.users (id int primary key, ssn text) partition by list (id); \
         create table users_1 partition of sales.users default; \
         insert into sales.users values (1, '{SECRET}')"
    );
    let keys = "tables = ['sales.*']\nsnapshot = 'initial'\nexclude_columns.'sales.*' = ['ssn']\n\
                envelope = 'debezium'\nid_column = 'id'\nheader_columns = ['id']";
    let stage = stage("postgres_cdc", &sql, &format!("{BOUND}{keys}"));
    let arrives = |id: u8| {
        let is_it = |got: &Got| got.id == u128::from(id);
        let got = eventually(limit(), "a row", || stage.got("all").into_iter().find(is_it));
        assert_eq!(got.payload["after"], json!({"id": id}));
        assert_eq!(got.text("id"), id.to_string());
    };
    let daemon = start(&stage);
    arrives(1);
    stage.pg.sql(&format!(
        "create table sales.later (id int primary key, ssn text); \
         insert into sales.later values (2, '{SECRET}')"
    ));
    arrives(2);
    assert_no_secret(&stage, &daemon, &stage.got("all"));
    daemon.stop();

    stage.pg.sql(&format!(
        "insert into sales.later values (3, '{SECRET}'); drop table sales.users, sales.later"
    ));
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "column_rule");
    stage.pg.sql("create table sales.later (id int primary key, ssn text)");
    let daemon = stage.recover(daemon, "column_rule", "create the table again");
    arrives(3);
    assert_no_secret(&stage, &daemon, &stage.got("all"));
}

#[test]
fn check_and_the_start_refuse_a_name_that_is_wrong() {
    for kind in ["postgres_cdc", "postgres_poll"] {
        let mut stage = stage(kind, USERS, &format!("tables = ['users']\n{BOUND}"));
        stage.pg.sql(&format!("insert into users values (1, '{SECRET}', 'a')"));
        let common = stage.source.clone();
        let key = match kind {
            "postgres_poll" => "exclude_columns.users = ['id']",
            _ => "exclude_columns.users = ['id']\nrouting.partition_by = 'identity'",
        };
        for (keys, words) in [
            ("exclude_columns.user = ['ssn']", "names no table"),
            ("exclude_columns.'pubic.*' = ['ssn']", "names no table"),
            ("include_columns.users = ['id', 'nam']", "\"nam\", which is not a column"),
            ("include_columns.users = ['id']\nid_column = 'ssn'", "id_column would reveal"),
            (key, "would reveal"),
            ("header_columns = ['trace']", "not a column of any table"),
            ("id_column = 'uuid'", "not a column of any table"),
            ("exclude_columns.'public.*' = ['SSN']", "\"SSN\", which is not a column"),
        ] {
            stage.source = format!("{common}{keys}");
            let (code, said) = run(&stage, &["check"]);
            assert!(code != 0 && said.contains(words), "{kind}, {keys}: {said}");
        }
        let daemon = stage.start();
        shows(&stage, &daemon, "which is not a column");
        assert!(stage.got("all").is_empty());
    }
}

#[test]
fn columns_give_headers_and_ids() {
    let sql = "create domain event_id as uuid; \
               create table outbox (id int primary key, event event_id, trace text); \
               create table plain (id int primary key, event bigint)";
    let keys =
        "tables = ['outbox', 'plain']\nid_column = 'event'\nheader_columns = ['trace', 'id']";
    for kind in ["postgres_cdc", "postgres_poll"] {
        let stage = stage(kind, sql, &format!("{BOUND}{keys}"));
        let mut daemon = start(&stage);
        stage.pg.sql(
            "insert into outbox values (1, '00000000-0000-0001-0000-00000000002a', 't1'), \
             (2, null, repeat('x', 256))",
        );
        stage.wait_for(&mut daemon, "all", 2);
        stage.pg.sql("insert into plain values (3, -2); delete from outbox where id = 1");
        let got = stage.wait_for(&mut daemon, "all", if kind == "postgres_cdc" { 4 } else { 3 });
        assert_eq!(
            (got[0].id, got[0].text("trace"), got[0].text("id")),
            ((1 << 64) + 42, "t1", "1")
        );
        assert_eq!(got[1].text("tidegate_omitted_trace"), "too_long");
        assert!(got[1].id != 0 && !got[1].headers.contains_key("trace"));
        assert_eq!((got[2].id, got[2].text("id")), (u128::MAX - 1, "3"));
        if let Some(deleted) = got.get(3) {
            assert_eq!(deleted.text("tidegate_omitted_trace"), "unknown");
            assert_ne!(deleted.id, got[0].id);
        }
        daemon.says("exceeds the 255 bytes");
        daemon.says("keep their usual id");
    }
}

#[test]
fn polling_selects_no_excluded_column_and_shows_no_error_that_quotes_it() {
    let sql = format!(
        "create table users (id int primary key, ssn text, done bool check (done is not true)); \
         insert into users values (1, '{SECRET}')"
    );
    let keys = format!("tables = ['users']\n{BOUND}{EXCLUDED}processed_column = 'done'\n");
    let mut stage = stage("postgres_poll", &sql, &keys);
    stage.pg.sql("alter role postgres set log_statement = 'all'");
    let daemon = start(&stage);
    shows(&stage, &daemon, "23514");
    assert_no_secret(&stage, &daemon, &stage.got("all"));
    assert!(stage.pg.log().contains(r#"t.xmin, t."id", t."done" FROM"#));
    daemon.stop();

    stage.pg.sql(&format!(
        "alter table users drop constraint users_done_check; \
         insert into users values (2, '{SECRET}')"
    ));
    stage.source += "custom_query = 'SELECT * FROM $table'";
    let mut daemon = start(&stage);
    let got = stage.wait_for(&mut daemon, "all", 2);
    assert_eq!(got[1].payload["data"], json!({"id": 2, "done": null}));
    assert_no_secret(&stage, &daemon, &got);
}
