//! `tidegate snapshot`, and snapshots in status and metrics.

use super::*;
use crate::support::stage::limit;
use crate::support::{eventually, when};

const TABLES: &str = "create table a (id int primary key); create table b (id int primary key); \
                      insert into a select generate_series(1, 20); insert into b values (1)";
const WAIT: [&str; 5] = ["status", "shop", "--wait-caught-up", "--timeout", "2m"];

fn snapshot<'a>(source: &'a str, table: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    [&["snapshot", "--source", source, "--table", table], more].concat()
}

#[test]
fn the_command_sends_the_rows_that_it_names_and_refuses_what_cannot_be_done() {
    let other = "[sources.dice]\nkind = \"postgres_poll\"\nto = \"west\"\ntables = [\"b\"]\n\
                 stream = \"$stream\"\ntopic = \"polled\"\n";
    let mut stage = Stage::new(TABLES, &format!("tables = [\"a\"]\n{BOUND}{other}"));
    stage.source += &format!("connection = {:?}\n", stage.connection);
    let mut daemon = stage.streaming();
    let some = snapshot("shop", "public.a", &["--where", "id > 17"]);
    expect(&stage, &some, 0, &["shop: the snapshot of public.a is queued"]);
    let got = stage.wait_for(&mut daemon, "rows", 3);
    assert_eq!(Vec::from_iter(got.iter().map(|it| it.payload["data"]["id"].clone())), [18, 19, 20]);

    let long = "a".repeat(5000);
    for (arguments, code, words) in [
        (snapshot("shpo", "a", &[]), 2, "did you mean \"shop\""),
        (snapshot("dice", "b", &[]), 2, "only a capture can take a snapshot"),
        (snapshot("shop", "b", &[]), 1, "public.b"),
        (snapshot("shop", "a.b.c", &[]), 2, "more than schema and table"),
        (snapshot("shop", "a", &["--where", "id > 1;"]), 2, "expected one expression"),
        (snapshot("shop", "a", &["--where", &long]), 2, "bytes"),
    ] {
        expect(&stage, &arguments, code, &[words]);
    }
    let path = "/sources/shop/snapshot";
    assert_eq!(daemon.ask("POST", path).expect("a reply").0, 401);
    for (path, body, code) in [
        (path, r#"{"table": "a", "where": "(id > 1"}"#, 400),
        ("/sources/none/snapshot", r#"{"table": "a"}"#, 404),
    ] {
        assert_eq!(daemon.post(path, body).expect("a reply").0, code, "{body}");
    }
    expect(&stage, &["pause", "shop"], 0, &[]);
    expect(&stage, &snapshot("shop", "a", &[]), 1, &["is paused"]);
    expect(&stage, &["resume", "shop"], 0, &[]);
    expect(&stage, &WAIT, 0, &[]);
    assert_eq!(stage.got("rows").len(), 3, "a refused request sends nothing");
}

#[test]
fn an_accepted_request_survives_a_kill() {
    let mut stage = Stage::new(TABLES, &format!("tables = [\"a\"]\n{BOUND}"));
    restrict(&mut stage, "a");
    let daemon = stage.streaming();
    let (code, reply) =
        daemon.post("/sources/shop/snapshot", r#"{"table": "a"}"#).expect("a reply");
    assert_eq!(code, 200, "{reply}");
    daemon.kill();
    stage.pg.sql("grant select on a to reader");
    stage.released();
    assert_eq!(stage.wait_for(&mut stage.start(), "rows", 20).len(), 20);
}

#[test]
fn a_blocked_table_shows_everywhere_until_its_advice_is_followed() {
    let keys = format!("tables = [\"a\", \"b\"]\nsnapshot = \"initial\"\n{BOUND}");
    let mut stage = Stage::new(TABLES, &keys);
    restrict(&mut stage, "a, b");
    stage.pg.sql("grant select on a to reader");
    let mut daemon = stage.start();
    let advice = stage.reason(&mut daemon, "snapshot_blocked")["advice"].clone();
    eventually(limit(), "the other table", || {
        when(stage.source(&daemon)?["capture"]["snapshots"]["done"] == 1)
    });
    let shown = ["Degraded (snapshot_blocked)", "all 2 tables", "public.b", "to do:", "GRANT"];
    expect(&stage, &["status"], 1, &shown);
    expect(&stage, &["status", "--wait-caught-up", "--timeout", "1s"], 1, &["not caught up"]);
    let (_, metrics) = daemon.get("/metrics").expect("a reply");
    for line in [
        "tidegate_capture_snapshot_tables{source=\"shop\",stage=\"blocked\"} 1\n",
        "tidegate_capture_snapshot_rows_done{source=\"shop\"} 20",
    ] {
        assert!(metrics.contains(line), "{line} is missing in\n{metrics}");
    }

    stage.pg.sql(advice.as_str().and_then(|it| it.split('`').nth(1)).expect("a statement"));
    expect(&stage, &WAIT, 0, &["2 done"]);
    assert_eq!(stage.got("rows").len(), 21);
}
