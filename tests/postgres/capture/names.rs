//! Values that must survive routing: stripped columns, names of topics, money and JSON in text.
//! Each test reads the same rows with both decoders and by polling.

use serde_json::{Value, json};
use tidegate::batch::TopicName;
use twox_hash::XxHash32;

use crate::support::stage::{Got, Stage, limit};
use crate::support::{Daemon, Postgres, eventually};

const READERS: [&str; 3] = ["pgoutput", "test_decoding", "poll"];

/// Adds the source `name` for each reader. `$key` stands for its key, `<name>-<reader>`.
fn add_readers(stage: &mut Stage, name: &str, keys: &str) {
    for reader in READERS {
        let key = format!("{name}-{reader}");
        let own = match reader {
            "poll" => "poll_interval = \"20ms\"".to_owned(),
            decoder => format!("decoder = {decoder:?}"),
        };
        let start = stage.source.len();
        stage.add_source(&key, &format!("{own}\n{}", keys.replace("$key", &key)));
        if reader == "poll" {
            let added = stage.source.split_off(start).replace("postgres_cdc", "postgres_poll");
            stage.source.push_str(&added);
        }
    }
}

/// A stage whose own source has nothing to do.
fn stage_on(pg: Postgres, sql: &str) -> Stage {
    let idle = "tables = [\"idle\"]\nstream = \"$stream\"\ntopic = \"idle\"\n";
    Stage::on(pg, &format!("create table idle (id int primary key); {sql}"), idle)
}

#[track_caller]
pub(super) fn arrived(stage: &Stage, daemon: &mut Daemon, to: (&str, &str), n: usize) -> Vec<Got> {
    eventually(limit(), &format!("{n} messages in {to:?}"), || {
        daemon.assert_running();
        Some(stage.got_of(to.0, to.1)).filter(|got| got.len() >= n)
    })
}

fn data(got: &[Got]) -> Value {
    got.iter().map(|message| message.payload["data"].clone()).collect()
}

const STRIPPING: &str = r#"
tables = ["events", "orders"]
accept_risks = ['routing_identity']
[sources.$key.routing]
topic_column = "kind"
on_row_moved = "update_only"
stream_column = "tenant"
default_topic = "other"
default_stream = "$stream"
strip_routing_columns = true
by_table.orders = { stream = "$stream", topic = "orders" }
admission.mode = "denylist"
admission.denylist = [{ stream = "*", topic = "bad" }]
admission.on_admission_failure = "dead_letter"
admission.dead_letter = { stream = "$stream", topic = "dead" }
"#;

#[test]
fn a_column_is_stripped_only_if_the_name_of_the_destination_has_its_value() {
    let mut stage = stage_on(
        Postgres::start(),
        "create table events (id serial primary key, kind text, tenant text); \
         alter table events replica identity full; create table orders (like events including all)",
    );
    add_readers(&mut stage, "plain", STRIPPING);
    let edit = "[sources.$key.transforms.delete_fields]\nfields = [\"timestamp\"]";
    add_readers(&mut stage, "edited", &format!("{STRIPPING}{edit}"));
    let keys = ["plain", "edited"].map(|name| READERS.map(|reader| format!("{name}-{reader}")));
    let mut daemon = stage.all_streaming(5);
    stage.pg.sql(
        "insert into events values (1, 'a', null), (2, null, null), (3, 'bad', null); \
         insert into orders values (4, 'a', 't')",
    );
    for key in keys.as_flattened() {
        let mut got = |topic| arrived(&stage, &mut daemon, (key, topic), 1);
        assert_eq!(data(&got("a")), json!([{"id": 1, "tenant": null}]), "{key}");
        assert_eq!(data(&got("other")), json!([{"id": 2, "kind": null, "tenant": null}]), "{key}");
        assert_eq!(data(&got("orders")), json!([{"id": 4, "kind": "a", "tenant": "t"}]), "{key}");
        let dead = got("dead");
        assert_eq!(data(&dead), json!([{"id": 3, "kind": "bad", "tenant": null}]), "{key}");
        assert!(dead[0].text("tidegate_row").contains("public.events"), "{dead:?}");
        assert!(dead[0].text("tidegate_value").ends_with("kind = \"bad\""), "{dead:?}");
    }
    stage
        .pg
        .sql("update events set kind = 'b' where id = 1; update events set id = id where id = 1");
    for key in keys.as_flattened().iter().filter(|key| !key.ends_with("poll")) {
        let got = arrived(&stage, &mut daemon, (key, "b"), 2);
        assert_eq!(got[0].payload["old_data"], json!({"id": 1, "kind": "a", "tenant": null}));
        assert_eq!(got[1].payload["old_data"], json!({"id": 1, "tenant": null}));
    }
    daemon.stop();
}

/// A type, a value as SQL, the server's text of it, and the name that it gives.
const TYPES: [(&str, &str, &str, &str); 19] = [
    ("bool", "true", "t", "true"),
    ("flag", "false", "f", "false"),
    ("int8", "-7", "-7", "-7"),
    ("numeric", "1.50", "1.50", "1.50"),
    ("char(6)", "'eu'", "eu    ", "eu"),
    ("code", "'us'", "us  ", "us"),
    ("varchar", "'a '", "a ", "a "),
    ("mood", "'ok'", "ok", "ok"),
    ("uuid", "repeat('A', 32)::uuid", UUID, UUID),
    ("date", "'2024-02-29'", "2024-02-29", "2024-02-29"),
    ("timestamptz", "'2024-02-29 03:00+02'", "2024-02-29 01:00:00+00", "2024-02-29 01:00:00+00"),
    ("json", r#"'"caf\u00e9"'"#, r#""caf\u00e9""#, "café"),
    ("jsonb", "'\"login\"'", "\"login\"", "login"),
    ("jsonb", "'null'", "null", "other"),
    ("jsonb", "'12'", "12", "12"),
    ("bytea", "'raw'", "\\x726177", "raw"),
    ("bytea", "'\\x00ff'", "\\x00ff", "\\x00ff"),
    ("citext", "'Mixed'", "Mixed", "Mixed"),
    ("text[]", "'{a,b}'", "{a,b}", "{a,b}"),
];
const UUID: &str = "aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa";

#[test]
fn every_type_gives_the_expected_name_and_keeps_the_partition_of_its_text() {
    let each = |sql: fn(usize, &str, &str) -> String| -> Vec<String> {
        TYPES.iter().enumerate().map(|(n, (name, value, ..))| sql(n, name, value)).collect()
    };
    let tables = each(|n, name, _| format!("create table t{n} (id serial primary key, v {name})"));
    let mut stage = stage_on(
        Postgres::start(),
        &format!(
            "create extension citext; create type mood as enum ('ok'); create domain flag as bool; \
             create domain padded as char(4); create domain code as padded; {}",
            tables.join(";")
        ),
    );
    let keys = format!(
        "tables = {:?}\naccept_risks = [\"numeric_name\", \"routing_identity\"]\n\
         [sources.$key.routing]\ntopic_column = \"v\"\n\
         on_row_moved = 'update_only'\n\
         partition_key_column = \"v\"\ndefault_topic = \"other\"\ndefault_stream = \"$stream\"\n\
         topic_defaults.partitions_count = 5",
        each(|n, _, _| format!("t{n}"))
    );
    add_readers(&mut stage, "s", &keys);
    let mut daemon = stage.all_streaming(3);
    stage.pg.sql(&each(|n, _, value| format!("insert into t{n} (v) values ({value})")).join(";"));
    for key in READERS.map(|reader| format!("s-{reader}")) {
        for (n, (_, _, text, name)) in TYPES.iter().enumerate() {
            let got = arrived(&stage, &mut daemon, (&key, name), 1);
            assert_eq!(got[0].text("table"), format!("public.t{n}"));
            let partitions = stage.got_in(&TopicName::new(&stage.stream_of(&key), name));
            let partition = XxHash32::oneshot(0, text.as_bytes()) % 5;
            assert_eq!(partitions[partition as usize], got, "{key} {name}");
        }
    }
    daemon.stop();
}

#[test]
fn money_keeps_the_scale_of_the_database() {
    let pg = Postgres::start();
    if !pg.add_locales(&["ja_JP", "ar_KW", "de_DE"]) {
        return;
    }
    let mut stage = stage_on(pg, "");
    // The last encoding has no euro sign, so its database cannot use that locale.
    let cases = [
        ("yen", "UTF8", "ja_JP", "1500", "￥1,500"),
        ("dinar", "UTF8", "ar_KW", "1.234", "د.ك. 1.234"),
        ("euro", "UTF8", "de_DE", "1234.5", "$1,234.50"),
        ("latin", "LATIN1", "de_DE", "1234.5", "$1,234.50"),
    ];
    for (name, encoding, locale, ..) in cases {
        stage.pg.sql(&format!("create database {name} template template0 encoding {encoding}"));
        stage.pg.sql(&format!("alter database {name} set lc_monetary = '{locale}.UTF-8'"));
        let table = "create domain price as money; \
                     create table t (id serial primary key, m money, l money[], p price)";
        stage.pg.sql_in(name, table);
        stage.connection = stage.pg.url_of("postgres", None, name);
        add_readers(&mut stage, name, "tables = [\"t\"]\nstream = \"$stream\"\ntopic = \"t\"");
    }
    stage.connection = stage.pg.url();
    let mut daemon = stage.all_streaming(8);
    for (name, encoding, _, amount, text) in cases {
        let locale = if encoding == "UTF8" { "" } else { "set lc_monetary = 'C';" };
        let row = format!("select 1, m, array[m], m from cast({amount} as money) m");
        stage.pg.sql_in(name, &format!("{locale} insert into t {row}"));
        // test_decoding takes only UTF8.
        for reader in READERS.iter().filter(|it| encoding == "UTF8" || **it != "test_decoding") {
            let key = format!("{name}-{reader}");
            let got = arrived(&stage, &mut daemon, (&key, "t"), 1);
            assert_eq!(data(&got), json!([{"id": 1, "m": text, "l": [text], "p": text}]), "{key}");
        }
    }
    daemon.stop();
}

#[test]
fn a_json_format_sends_the_document_in_a_column_of_text_or_refuses_it() {
    let types = ["text", "varchar", "bytea", "citext", "doc", "blob"];
    let tables = types.map(|it| format!("create table of_{it} (id serial primary key, v {it})"));
    let sql = "create extension citext; create domain doc as jsonb; create domain blob as bytea";
    let mut stage = stage_on(Postgres::start(), &format!("{sql}; {}", tables.join(";")));
    let keys = format!(
        "tables = {:?}\nstream = \"$stream\"\ntopic = \"t\"\npayload_column = \"v\"\n\
         payload_format = \"jsonb\"",
        types.map(|it| format!("of_{it}"))
    );
    add_readers(&mut stage, "s", &keys);
    let keys = READERS.map(|reader| format!("s-{reader}"));
    let mut daemon = stage.all_streaming(3);
    let rows = types.map(|it| format!("insert into of_{it} (v) values ('{{\"n\": 10}}')"));
    stage.pg.sql(&rows.join(";"));
    for key in &keys {
        for got in arrived(&stage, &mut daemon, (key, "t"), types.len()) {
            assert_eq!(got.raw, b"{\"n\": 10}", "{key} {}", got.text("table"));
        }
    }
    stage.pg.sql("insert into of_text (v) values ('{n: 10}')");
    for key in &keys {
        let shown = stage.shows(&mut daemon, key, "stopped", |it| it["reason"] == "payload_column");
        let detail = shown["detail"].as_str().expect("text");
        for word in ["public.of_text", "{n: 10}", "a JSON document"] {
            assert!(detail.contains(word), "{detail}");
        }
        assert_eq!(stage.got_of(key, "t").len(), types.len());
    }
}

#[test]
fn a_refused_row_is_named_by_table_position_and_value() {
    let table = "create table events (id int primary key, kind text, part int)";
    let mut stage = stage_on(Postgres::start(), table);
    let policies = ["error", "drop", "dead_letter"];
    for policy in policies {
        let dead = "admission.dead_letter = { stream = \"$stream\", topic = \"dead\" }";
        let keys = format!(
            "tables = [\"events\"]\n\
             accept_risks = ['routing_identity']\n\
             [sources.{policy}.routing]\ntopic_column = \"kind\"\n\
             on_row_moved = 'update_only'\n\
             default_topic = \"other\"\ndefault_stream = \"$stream\"\n\
             strip_routing_columns = true\n\
             partition_key_column = \"part\"\npartition_key_encoding = \"partition_id\"\n\
             topic_defaults.partitions_count = 2\nadmission.on_admission_failure = {policy:?}\n{}",
            if policy == "dead_letter" { dead } else { "" }
        );
        stage.add_source(policy, &keys);
    }
    let mut daemon = stage.all_streaming(4);
    // The partitions of this topic are not known yet when the rows are routed.
    stage.pg.sql("insert into events values (1, 'new', 0), (2, 'new', 9)");
    let row = "row 2 (INSERT in public.events) of transaction";
    stage.degraded(&mut daemon, "error", &[row, "committed at", r#"part = \"9\""#]);
    stage.pg.sql("insert into events values (3, ' ', 1)");
    let dead = arrived(&stage, &mut daemon, ("dead_letter", "dead"), 2);
    let late = dead.iter().find(|got| got.payload["data"]["id"] == 2).expect("row 2");
    assert_eq!(late.payload["data"], json!({"id": 2, "kind": "new", "part": 9}));
    assert_eq!(late.text("tidegate_value"), "kind = \"new\", part = \"9\"");
    let named = format!("committed at {}, key {{\"id\":2}}", late.text("lsn"));
    assert!(late.text("tidegate_row").ends_with(&named), "{late:?}");
    for fate in ["is dropped", "goes to the dead-letter topic"] {
        for reason in ["partition_id_out_of_range: row 2", "invalid_name: row 1"] {
            let words = [fate, reason, "public.events", "committed at", "kind = "];
            let is_it = |line: &String| words.iter().all(|word| line.contains(word));
            eventually(limit(), &format!("{words:?}"), || daemon.lines().into_iter().find(is_it));
        }
    }
}

#[test]
fn logical_messages_are_counted_with_both_decoders() {
    let mut stage = stage_on(Postgres::start(), "");
    add_readers(&mut stage, "s", "tables = [\"idle\"]\nstream = \"$stream\"\ntopic = \"t\"");
    let mut daemon = stage.all_streaming(3);
    stage.pg.sql("select pg_logical_emit_message(false, 'p', 'outside')");
    stage
        .pg
        .sql("select pg_logical_emit_message(true, 'p', 'inside'); insert into idle values (1)");
    for key in ["s-pgoutput", "s-test_decoding"] {
        stage
            .shows(&mut daemon, key, "at 2", |it| it["capture"]["stream"]["logical_messages"] == 2);
        assert_eq!(data(&arrived(&stage, &mut daemon, (key, "t"), 1)), json!([{"id": 1}]));
    }
    daemon.stop();
}
