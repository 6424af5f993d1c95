//! `envelope = "debezium"`.

use serde_json::{Value, json};

use crate::support::stage::{Got, Stage};

const SOURCE: &str = "tables = \"*\"\npublication = \"p\"\nenvelope = \"debezium\"\n";
const BOUND: &str = "stream = \"$stream\"\ntopic = \"all\"\n";

fn stage(tables: &str, keys: &str) -> Stage {
    let sql = format!("{tables}; create publication p for all tables");
    Stage::new(&sql, &format!("{SOURCE}{keys}"))
}

fn events(stage: &Stage, sql: &str) -> Vec<Got> {
    let mut daemon = stage.streaming();
    stage.pg.sql(sql);
    stage.wait_confirmed(&mut daemon);
    daemon.stop();
    stage.got("all")
}

fn changes(got: &[Got]) -> Value {
    got.iter().map(|it| json!(["op", "before", "after"].map(|key| &it.payload[key]))).collect()
}

#[test]
fn each_operation_has_its_event_under_each_replica_identity() {
    let stage = stage(
        "create table a (id int primary key, n int, long text); \
         create table b (like a including all); alter table b replica identity full; \
         alter table a alter long set storage external; \
         alter table b alter long set storage external",
        &format!(
            "{BOUND}message_prefixes = [\"audit\"]\n\
             capture_operations = [\"INSERT\", \"UPDATE\", \"DELETE\", \"TRUNCATE\"]"
        ),
    );
    let sql = ["a", "b"].map(|t| {
        format!(
            "insert into {t} values (1, 1, repeat('x', 3000)); update {t} set n = 2; \
             update {t} set id = 2; delete from {t};"
        )
    });
    let more = "truncate a; select pg_logical_emit_message(true, 'audit', 'bar')";
    let got = events(&stage, &(sql.concat() + more));
    let row = |id: u32, n: u32| json!({"id": id, "n": n, "long": "x".repeat(3000)});
    let partial = |id: u32| json!({"id": id, "n": 2, "long": "__debezium_unavailable_value"});
    let key = |id: u32| json!({"id": id, "n": null, "long": null});
    let expected = json!([
        ["c", null, row(1, 1)],
        ["u", null, partial(1)],
        ["d", key(1), null],
        ["c", null, partial(2)],
        ["d", key(2), null],
        ["c", null, row(1, 1)],
        ["u", row(1, 1), row(1, 2)],
        ["d", row(1, 2), null],
        ["c", null, row(2, 2)],
        ["d", row(2, 2), null],
        ["t", null, null],
        ["m", null, null],
    ]);
    assert_eq!(changes(&got), expected);
    assert_eq!(got[11].payload["message"], json!({"prefix": "audit", "content": "YmFy"}));
    let ids: std::collections::HashSet<u128> = got.iter().map(|it| it.id).collect();
    assert_eq!(ids.len(), got.len());
    let source = &got[0].payload["source"];
    let texts = ["connector", "name", "snapshot", "db", "schema", "table"].map(|key| &source[key]);
    assert_eq!(texts, ["postgresql", "shop", "false", "postgres", "public", "a"]);
    assert_eq!(source["txId"], got[0].number("xid"));
    assert_eq!(source["ts_ms"], got[0].number("commit_ts") / 1000);
    let mut lsns: Vec<_> = got.iter().map(|it| it.payload["source"]["lsn"].as_u64()).collect();
    lsns.dedup();
    assert!(lsns.is_sorted() && lsns.len() == got.len() - 2, "one for each change: {lsns:?}");
}

#[test]
fn values_of_a_real_server_are_converted() {
    let columns = [
        ("date", "2016-11-04", json!(17_109)),
        ("time", "00:00:01.5", json!(1_500_000)),
        ("timestamp", "1970-01-01 00:00:01.000001", json!(1_000_001)),
        ("timestamp(3)", "1970-01-01 00:00:01.5", json!(1_500)),
        ("timestamptz", "2024-02-29 23:00:00.5-02", json!("2024-03-01T01:00:00.500000Z")),
        ("timetz", "12:00:00+05:30", json!("06:30:00Z")),
        ("interval", "1 mon -1 day 1 second", json!(2_543_401_000_000_i64)),
        ("jsonb", "[1]", json!("[1]")),
        ("bytea", "abc", json!("YWJj")),
        ("numeric(5,2)", "1.5", json!("1.50")),
        ("money", "1234.5", json!("1234.50")),
        ("bit", "1", json!(true)),
        ("date[]", "{1970-01-02,NULL}", json!([1, null])),
        ("mood[]", "{ok}", json!(["ok"])),
        ("birthday", "1970-01-03", json!(2)),
        ("hstore", "a=>1", json!(r#"{"a":"1"}"#)),
    ];
    let list = |part: &dyn Fn(usize) -> String| (0..columns.len()).map(part).collect::<Vec<_>>();
    let tables = format!(
        "create type mood as enum ('ok'); create domain birthday as date; \
         create extension hstore; create table t ({})",
        list(&|at| format!("c{at} {}", columns[at].0)).join(", ")
    );
    let stage = stage(&tables, &format!("{BOUND}numeric_as = \"string\"\nbinary = true"));
    let values = list(&|at| format!("'{}'", columns[at].1)).join(", ");
    let got = events(&stage, &format!("insert into t values ({values})"));
    for (at, (name, _, expected)) in columns.iter().enumerate() {
        assert_eq!(&got[0].payload["after"][format!("c{at}")], expected, "{name}");
    }
}

#[test]
fn route_explain_shows_the_event_without_its_stripped_and_excluded_columns() {
    let stage = stage(
        "create table t (id int primary key, kind text, secret text)",
        "exclude_columns = { t = [\"secret\"] }\n\
         accept_risks = ['routing_identity']\n\
         [sources.shop.routing]\ntopic_column = \"kind\"\nstrip_routing_columns = true\n\
         on_row_moved = 'update_only'\n\
         default_stream = \"$stream\"\ndefault_topic = \"other\"",
    );
    let mut sent = events(&stage, "insert into t values (1, 'all', 'x')").remove(0).payload;
    assert_eq!(sent["after"], json!({"id": 1}));
    let row = r#"{"id":1,"kind":"all","secret":"x"}"#;
    let config = stage.home.config_file().display().to_string();
    let explain = ["route", "explain", "--source", "shop", "--table", "t", "--json", "--row", row];
    let (_, out, errors) = stage.home.run(&[&explain[..], &["--config", config.as_str()]].concat());
    let shown: Value = serde_json::from_str(&out).expect(&errors);
    for key in ["ts_ms", "ts_us", "ts_ns"] {
        sent[key] = json!(0);
        sent["source"][key] = json!(0);
    }
    sent["source"]["txId"] = json!(0);
    sent["source"]["lsn"] = json!(0);
    sent["source"]["sequence"] = json!(r#"["0","0"]"#);
    let shown: Value = serde_json::from_str(shown["payload"].as_str().expect(&out)).expect(&out);
    assert_eq!(shown, sent);
}

#[test]
fn a_snapshot_keeps_the_precision_of_columns_and_lets_messages_pass() {
    let stage = stage(
        "create table t (id int primary key, at timestamp(3)); \
         insert into t select n, '1970-01-01 00:00:01' from generate_series(1, 2000) n",
        &format!("{BOUND}snapshot = \"initial\"\nmessage_prefixes = [\"audit\"]"),
    );
    let mut daemon = stage.streaming();
    stage.pg.sql("select pg_logical_emit_message(n > 1, 'audit', '') from generate_series(1, 2) n");
    let got = stage.wait_for(&mut daemon, "all", 2_002);
    let (rows, messages): (Vec<_>, Vec<_>) = got.iter().partition(|it| it.payload["op"] == "r");
    assert_eq!((rows.len(), messages.len()), (2_000, 2));
    let Got { payload, .. } = rows[0];
    assert_eq!(payload["after"], json!({"id": 1, "at": 1_000}));
    assert_eq!(payload["source"]["snapshot"], "incremental");
    daemon.stop();
}
