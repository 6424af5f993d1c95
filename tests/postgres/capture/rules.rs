//! Routing rules on real rows: snapshots, moves, TRUNCATEs, restarts and dead letters.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::support::stage::{Stage, limit};
use crate::support::{Daemon, eventually, when};

const EVENTS: &str = "create table t (id int primary key, kind text, total int, body text)";
const UPDATE_ONLY: &str = "on_row_moved = 'update_only'";
const RULES: &str = r#"
[[sources.shop.routing.rules]]
when = { "column.kind" = "debug.*" }
drop = true
[[sources.shop.routing.rules]]
when = { "column.kind" = "order.*", "column.total" = { greater_than = 1000 } }
topic = "large"
[[sources.shop.routing.rules]]
topic = "e.{column.kind}"
"#;

/// A capture of `t` with these keys in the source and in its routing, followed by [`RULES`].
fn stage(sql: &str, keys: &str, routing: &str) -> Stage {
    let source = format!(
        "tables = ['t']\n{keys}\n[sources.shop.routing]\ndefault_stream = '$stream'\n\
         default_topic = 'other'\n{routing}\n{RULES}"
    );
    Stage::new(&format!("{EVENTS}; {sql}"), &source)
}

/// The operations in a topic once it has `count`, with `d` for the DELETE of a moved row.
#[track_caller]
fn operations(stage: &Stage, daemon: &mut Daemon, topic: &str, count: usize) -> String {
    let got = stage.wait_for(daemon, topic, count).into_iter();
    got.map(|it| {
        if it.headers.contains_key("tidegate_moved") {
            "d".into()
        } else {
            it.text("op").to_owned()
        }
    })
    .collect()
}

fn command(stage: &Stage, arguments: &[&str]) -> (i32, String) {
    std::fs::write(stage.home.config_file(), stage.config()).expect("a configuration file");
    let file = stage.home.config_file().display().to_string();
    let (code, out, err) = stage.home.run(&[arguments, &["--config", &file]].concat());
    (code, out + &err)
}

#[test]
fn a_row_follows_the_rules_from_its_snapshot_to_its_truncate() {
    let stage = stage(
        "alter table t replica identity full; \
         insert into t values (1, 'order.paid', 5), (2, 'debug.x', 5), (3, null, 5)",
        "snapshot = 'initial'\nexactly_once = true",
        "",
    );
    let mut daemon = stage.streaming();
    assert_eq!(operations(&stage, &mut daemon, "other", 1), "S");
    stage.pg.sql(
        "update t set total = 5000 where id = 1; update t set kind = 'debug.y' where id = 1; \
         update t set kind = 'login' where id = 2; delete from t where id = 2",
    );
    assert_eq!(operations(&stage, &mut daemon, "e.login", 2), "UD");
    // After a restart, only the saved state knows the topics that the template has named.
    stage.wait_confirmed(&mut daemon);
    daemon.stop();
    stage.pg.sql("truncate t");
    let mut daemon = stage.streaming();
    for (topic, expected) in
        [("e.order.paid", "SdT"), ("large", "UdT"), ("e.login", "UDT"), ("other", "ST")]
    {
        assert_eq!(operations(&stage, &mut daemon, topic, expected.len()), expected, "{topic}");
    }
    assert!(stage.got("e.debug.x").is_empty() && stage.got("e.debug.y").is_empty());
    daemon.stop();
}

#[test]
fn check_asks_for_the_columns_of_the_rules_in_the_replica_identity() {
    let (code, said) = command(&stage("", "", UPDATE_ONLY), &["check"]);
    assert!(
        code == 1 && said.contains("\"total\", which is not in the replica identity"),
        "{said}"
    );
    let (code, said) = command(&stage("", "", ""), &["check"]);
    assert!(code != 0 && said.contains("needs the old value of \"kind\", \"total\""), "{said}");
}

#[test]
fn status_counts_each_rule_and_a_bad_row_stops_nothing() {
    let mut stage = stage(
        "",
        "capture_operations = ['INSERT']\npayload_column = 'body'\npayload_format = 'jsonb'",
        "admission = { on_admission_failure = 'dead_letter', mode = 'denylist', \
         denylist = [{ stream = '*', topic = 'e.new' }], \
         dead_letter = { stream = '$stream', topic = 'dead' } }",
    );
    let mut daemon = stage.streaming();
    stage.pg.sql(
        "insert into t values (1, 'debug.a', 0, 'no JSON'), (2, 'login', 0, '{oops'), \
         (3, 'new', 0, '3'), (4, 'login', 0, ''), (5, 'login', 0, '5')",
    );
    assert_eq!(stage.wait_for(&mut daemon, "e.login", 1)[0].raw, b"5");
    let letters = stage.wait_for(&mut daemon, "dead", 3);
    let letters = letters.iter().map(|it| (it.text("tidegate_reason"), &it.raw[..]));
    let expected: [(_, &[u8]); 3] =
        [("invalid_payload", b"{oops"), ("denylist", b"3"), ("without_payload", br#"{"id":4}"#)];
    assert_eq!(Vec::from_iter(letters), expected);
    eventually(limit(), "the counts", || {
        let source = stage.source(&daemon)?;
        let rules = source["capture"]["routing"]["rules"].as_array()?.iter();
        when(Value::from_iter(rules.map(|it| it["messages"].clone())) == json!([1, 0, 4]))
    });

    // The payload lacks the column, so the replay finds it in the letter's headers.
    stage.source = stage.source.replace("e.{column.kind}", "f.{column.kind}");
    let (code, said) = command(&stage, &["dead-letters", "replay"]);
    assert!(code == 1 && said.contains("1 dead letters were replayed, and 2 stay"), "{said}");
    assert_eq!(stage.got("f.new")[0].raw, b"3");
    let to = format!("{}/repair", stage.stream);
    let arguments = ["dead-letters", "replay", "--reason", "invalid_payload", "--to", &to];
    let (code, said) = command(&stage, &arguments);
    assert_eq!((code, &stage.got("repair")[0].raw[..]), (0, &b"{oops"[..]), "{said}");
    daemon.stop();
}

/// A random condition on the column `v` of this type, for a rule and for `WHERE`.
fn number_test(rng: &mut fastrand::Rng, kind: &str, numbers: &[&str]) -> (String, String) {
    let mut ends = [rng.usize(..numbers.len()), rng.usize(..numbers.len())];
    ends.sort_unstable();
    let [low, high] = ends.map(|at| numbers[at]);
    let [a, b] = [low, high].map(|number| format!("'{number}'::{kind}"));
    let tests = [
        (low.to_owned(), format!("v = {a}")),
        (format!("[{low}, {high}]"), format!("v in ({a}, {b})")),
        (format!("{{ greater_than = {low} }}"), format!("v > {a}")),
        (format!("{{ at_most = {high} }}"), format!("v <= {b}")),
        (format!("{{ between = [{low}, {high}] }}"), format!("v between {a} and {b}")),
        (format!("{{ at_least = {low}, less_than = {high} }}"), format!("v >= {a} and v < {b}")),
    ];
    let (rule, sql) = rng.choice(tests).expect("a test");
    match rng.bool() {
        true => (format!("{{ not = {rule} }}"), format!("({sql}) is not true")),
        false => (rule, sql),
    }
}

#[test]
fn a_rule_selects_the_rows_that_postgres_selects() {
    const TESTS_OF_A_TYPE: usize = 20;
    let cents = ["-1234.5", "-0.01", "0", "19.9", "20", "999.99", "1000", "1000.01"];
    let ids = ["-9007199254740993", "0", "1790000000000000000", "1790000000000000001"];
    let long = ["-1e-30", "0.0", "0.1", "0.10000000000000000001", "1e3", "1e30"];
    let types: [(&str, &[&str], &str); 5] = [
        ("numeric(10,2)", &cents, ""),
        ("money", &cents, ""),
        ("float8", &cents, ", ('Infinity'), ('NaN')"),
        ("bigint", &ids, ""),
        ("numeric", &long, ", ('NaN')"),
    ];
    let rng = &mut fastrand::Rng::with_seed(12);
    let (mut tables, mut rules, mut rows, mut queries) =
        (String::new(), String::new(), String::new(), Vec::new());
    for (table, (kind, numbers, special)) in types.into_iter().enumerate() {
        tables += &format!("create table n{table} (id serial primary key, test int, v {kind});");
        let values = String::from_iter(numbers.iter().map(|number| format!(", ('{number}')")));
        rows += &format!(
            "insert into n{table} (test, v) select test, x::{kind} from \
             generate_series(1, {TESTS_OF_A_TYPE}) test, (values (null){values}{special}) it(x);"
        );
        for test in 1..=TESTS_OF_A_TYPE {
            let (rule, sql) = number_test(rng, kind, numbers);
            rules += &format!(
                "[[sources.shop.routing.rules]]\ntopic = 'hit'\n\
                 when = {{ table = 'n{table}', 'column.test' = {test}, 'column.v' = {rule} }}\n"
            );
            let query = format!("select id from n{table} where test = {test} and ({sql})");
            queries.push((format!("public.n{table}"), query));
        }
    }
    let source = format!(
        "tables = ['n0', 'n1', 'n2', 'n3', 'n4']\ncapture_operations = ['INSERT']\n\
         [sources.shop.routing]\ndefault_stream = '$stream'\ndefault_topic = 'other'\n{rules}"
    );
    let stage = Stage::new(&tables, &source);
    let mut daemon = stage.streaming();
    stage.pg.sql(&rows);
    let mut expected = BTreeMap::new();
    for (table, query) in &queries {
        for id in stage.pg.sql(query).into_iter().flatten().flatten() {
            expected.insert((table.clone(), id), query);
        }
    }
    stage.wait_confirmed(&mut daemon);
    for hit in stage.got("hit") {
        let row = (hit.text("table").to_owned(), hit.payload["data"]["id"].to_string());
        assert!(expected.remove(&row).is_some(), "Postgres does not select {}", hit.payload);
    }
    assert!(expected.is_empty(), "only Postgres selects {expected:?}");
    daemon.stop();
}

#[test]
fn a_row_without_its_routing_column_becomes_a_dead_letter_and_stays_one() {
    let stage = stage(
        "alter table t replica identity full",
        "",
        "admission = { on_admission_failure = 'dead_letter', \
         dead_letter = { stream = '$stream', topic = 'dead' } }",
    );
    let mut daemon = stage.streaming();
    stage.pg.sql("insert into t values (1, 'login', 5)");
    stage.pg.sql("alter table t replica identity default; delete from t");
    let letters = stage.wait_for(&mut daemon, "dead", 1);
    assert_eq!(letters[0].text("tidegate_of.column.kind"), "unsent");
    let (code, said) = command(&stage, &["dead-letters", "replay"]);
    assert!(code == 1 && said.contains("value_not_recorded"), "{said}");
    assert!(said.contains("--truncate --table SCHEMA.TABLE"), "{said}");
    assert!(stage.got("other").is_empty());
    daemon.stop();
}
