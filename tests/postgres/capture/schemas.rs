//! Whole schemas in `tables`: tables that are created later, and tables that come and go.

use serde_json::Value;

use super::publications::{end_query_session, has_gap_at};
use super::servers::SLOT;
use super::switches::{once, row_ids};
use super::tape::tables;
use crate::support::stage::{Got, Stage, limit};
use crate::support::{Advice, Daemon, Postgres, eventually, when};

const SALES: &str = "create schema sales; create schema attic; \
                     create table sales.a (id int primary key); \
                     create table listed (id int primary key)";
const ENTRIES: &str = "tables = [\"sales.*\", \"public.listed\"]";
const TEXT: &str = "decoder = \"test_decoding\"";

fn source(more: &str) -> String {
    format!("{ENTRIES}\nstream = \"$stream\"\ntopic = \"all\"\n{more}\n")
}

fn of_all_tables() -> String {
    format!("create publication {SLOT} for all tables with (publish_via_partition_root = true)")
}

/// Waits for the last of these rows, and expects exactly them.
#[track_caller]
fn arrive(stage: &Stage, daemon: &mut Daemon, ids: &[i64]) -> Vec<Got> {
    let got = eventually(limit(), "the last row", || {
        daemon.assert_running();
        let got = once(stage.got("all"));
        (row_ids(&got).last() == ids.last()).then_some(got)
    });
    assert_eq!(row_ids(&got), ids);
    got
}

/// Waits until the source has surveyed the schemas as they are now.
pub(super) fn await_survey(stage: &Stage) {
    let since = stage.pg.value("select now()");
    end_query_session(stage);
    let sql = format!(
        "select count(*) from pg_stat_activity where application_name = 'tidegate' \
         and backend_start > '{since}' and state = 'idle' and query like 'SET LOCAL%'"
    );
    eventually(limit(), "a survey", || when(stage.pg.value(&sql) == "1"));
}

/// A daemon that streams and knows the schemas' tables.
fn watching(stage: &Stage) -> Daemon {
    let daemon = stage.streaming();
    await_survey(stage);
    daemon
}

fn stop(stage: &Stage, mut daemon: Daemon) {
    stage.wait_confirmed_of(&mut daemon, "shop");
    daemon.stop();
    stage.released();
}

#[track_caller]
pub(super) fn logs(daemon: &Daemon, code: &str, table: &str) {
    let is_it = |line: &String| line.contains(code) && line.contains(table);
    eventually(limit(), &format!("{code} of {table}"), || when(daemon.lines().iter().any(is_it)));
}

fn later_tables_arrive(pg: Postgres, more: &str) {
    let stage = Stage::on(pg, SALES, &source(more));
    let mut daemon = watching(&stage);
    stage.pg.sql(
        "insert into sales.a values (1); insert into listed values (2); \
         create table attic.x as select -1 id; create temporary table t as select -2 id; \
         create unlogged table sales.scratch as select -3 id; \
         create table sales.b as select 3 id; \
         alter table sales.a rename to c; insert into sales.c values (4)",
    );
    arrive(&stage, &mut daemon, &[1, 2, 3, 4]);
    await_survey(&stage);
    logs(&daemon, "table_kind", "sales.scratch");
    logs(&daemon, "replica_identity", "sales.b");
    daemon.kill();
    stage.pg.sql(
        "create table sales.brief as select 5 id; drop table sales.brief, sales.b; \
         create table sales.b as select 6 id; \
         alter table sales.c rename to d; insert into sales.d values (7)",
    );
    let mut daemon = watching(&stage);
    let got = arrive(&stage, &mut daemon, &[1, 2, 3, 4, 5, 6, 7]);
    assert_eq!(tables(&got)[2..], ["sales.b", "sales.c", "sales.brief", "sales.b", "sales.d"]);
    assert_eq!(stage.reason(&mut daemon, "")["capture"]["gaps"], 0);
    // Rows that are written outside the schema never arrive, even if no survey sees that.
    stop(&stage, daemon);
    stage.pg.sql("alter table sales.d set schema attic; insert into attic.d values (-4)");
    let lost_at = stage.wal_end();
    stage.pg.sql("alter table attic.d set schema sales; insert into sales.d values (8)");
    let mut daemon = stage.streaming();
    has_gap_at(&stage, &mut daemon, lost_at);
    arrive(&stage, &mut daemon, &[1, 2, 3, 4, 5, 6, 7, 8]);
}

#[test]
fn tables_that_are_created_later_arrive_from_their_first_row() {
    later_tables_arrive(Postgres::start(), "");
}

#[test]
fn later_tables_arrive_with_test_decoding() {
    later_tables_arrive(Postgres::start(), TEXT);
}

#[test]
fn later_tables_arrive_from_version_18() {
    let Some(pg) = Postgres::start_second(&[]) else { return };
    later_tables_arrive(pg, "streaming = \"on\"");
}

#[test]
fn a_table_that_leaves_or_joins_is_reported_and_stops_nothing() {
    for (sql, more) in [(String::new(), ""), (of_all_tables(), ""), (String::new(), TEXT)] {
        let stage = Stage::new(&format!("{SALES}; {sql}"), &source(more));
        let mut daemon = watching(&stage);
        stage.pg.sql(
            "create table sales.b as select 1 id; alter table sales.b set schema attic; \
             insert into attic.b values (-1); alter table sales.a set schema attic; \
             insert into attic.a values (-2); create table attic.filled as select -3 id; \
             alter table attic.filled set schema sales; insert into sales.filled values (2)",
        );
        let lost_at = stage.wal_end();
        arrive(&stage, &mut daemon, &[1, 2]);
        await_survey(&stage);
        logs(&daemon, "table_left", "attic.a");
        logs(&daemon, "table_joined", "sales.filled");
        assert_eq!(stage.reason(&mut daemon, "")["capture"]["gaps"], 0);
        stage.pg.sql("alter table attic.a set schema sales; insert into sales.a values (3)");
        end_query_session(&stage);
        has_gap_at(&stage, &mut daemon, lost_at);
        arrive(&stage, &mut daemon, &[1, 2, 3]);
    }
}

#[test]
fn the_rows_of_a_renamed_schema_are_held_until_it_is_named() {
    // Postgres 15 keeps the old name for a table that it has described on this connection.
    for (first, words) in [("listed", "tables = "), ("sales.a", "rename it back")] {
        let stage = Stage::new(SALES, &source(""));
        let daemon = watching(&stage);
        stage.pg.sql(&format!(
            "insert into {first} values (1); alter schema sales rename to sold; \
             insert into sold.a values (2)"
        ));
        end_query_session(&stage);
        let mut daemon = stage.recover(daemon, "schema_missing", words);
        stage.pg.sql("insert into listed values (3)");
        arrive(&stage, &mut daemon, &[1, 2, 3]);
    }
}

#[test]
fn a_schema_that_is_created_again_must_be_published_again() {
    let stage = Stage::new(SALES, &source(""));
    let mut daemon = watching(&stage);
    stage.pg.sql("insert into sales.a values (1); drop schema sales cascade");
    end_query_session(&stage);
    stage.degraded(&mut daemon, "shop", &["schema_missing"]);
    stage.pg.sql("create schema sales; create table sales.a as select -1 id");
    end_query_session(&stage);
    let source = stage.degraded(&mut daemon, "shop", &["table_not_published", "sales.a fail"]);
    assert!(!source["advice"].to_string().contains("PUBLICATION"), "{source:#}");
    stage.pg.sql("alter table sales.a add primary key (id)");
    let lost_at = stage.wal_end();
    end_query_session(&stage);
    let source = eventually(limit(), "the advice to publish", || {
        stage.source(&daemon).filter(|it| it["advice"].to_string().contains("PUBLICATION"))
    });
    Advice::of(&source).follow(&stage.home, None, Some(&stage.pg));
    end_query_session(&stage);
    has_gap_at(&stage, &mut daemon, lost_at);
    stage.pg.sql("insert into sales.a values (2)");
    arrive(&stage, &mut daemon, &[1, 2]);
    stage.reason(&mut daemon, "");
}

#[test]
fn the_advice_of_each_refusal_leads_to_a_publication_of_later_tables() {
    let publish = |members| format!("create publication {SLOT} for table listed, {members}");
    for (sql, code) in [
        ("create table sales.keyless (id int)".to_owned(), "replica_identity"),
        ("alter role shop nosuperuser".to_owned(), "publication_privileges"),
        (publish("sales.a"), "table_not_published"),
        (publish("tables in schema sales"), "partition_root"),
    ] {
        let role = "create role shop login replication superuser";
        let mut stage = Stage::new(&format!("{SALES}; {role}; {sql}"), &source(""));
        stage.connection = stage.connection.replace("//postgres", "//shop");
        assert!(matches!(stage.checked(code), (Some(_), 1)), "{code}");
        let mut daemon = stage.recover(stage.start(), code, "");
        stage.pg.sql(
            "create table sales.p (id int primary key) partition by range (id); \
             create table attic.p1 partition of sales.p default; insert into sales.p values (1)",
        );
        assert_eq!(tables(&arrive(&stage, &mut daemon, &[1])), ["sales.p"], "{code}");
    }
}

#[test]
fn a_schema_can_be_added_and_removed() {
    let mut stage = Stage::new(SALES, &source("").replace("\"sales.*\", ", ""));
    let listed = stage.source.clone();
    stop(&stage, watching(&stage));
    stage.source = listed.replace("[\"public", "[\"sales.*\", \"public");
    let mut daemon = stage.recover(stage.start(), "table_not_published", "");
    await_survey(&stage);
    stage.pg.sql("insert into sales.a values (1)");
    arrive(&stage, &mut daemon, &[1]);
    stop(&stage, daemon);
    stage.source = listed;
    let mut daemon = watching(&stage);
    stage.pg.sql("insert into sales.a values (-1); insert into listed values (2)");
    arrive(&stage, &mut daemon, &[1, 2]);
    assert_eq!(stage.reason(&mut daemon, "")["capture"]["gaps"], 0);
}

#[test]
fn check_lists_the_tables_and_what_is_not_captured() {
    let sql = format!(
        "{SALES}; create unlogged table sales.scratch (); create view sales.v as select 1; \
         create table sales.p (id int primary key) partition by list (id); \
         create table sales.p1 partition of sales.p for values in (1); \
         create table attic.p2 partition of sales.p for values in (2); \
         create table attic.q (id int primary key) partition by list (id); \
         create table sales.q1 partition of attic.q default"
    );
    for (publication, more, captured, misnamed) in [
        (String::new(), "", "sales.a, sales.p, sales.q1, and", None),
        (of_all_tables(), "", "sales.a, sales.p, and", Some("sales.q1")),
        (String::new(), TEXT, "sales.a, sales.p1, sales.q1, and", Some("attic.p2")),
    ] {
        let stage = Stage::new(&format!("{sql}; {publication}"), &source(more));
        let file = stage.home.config_file().display().to_string();
        std::fs::write(&file, stage.config()).expect("a configuration file");
        let (exit, out, _) = stage.home.run(&["check", "--json", "--config", &file]);
        let report: Value = serde_json::from_str(&out).expect("JSON");
        let note = |code: &str| {
            let mut notes = report["notes"].as_array().expect("notes").iter();
            notes.find(|it| it["subject"] == format!("sources.shop: {code}")).map(Value::to_string)
        };
        let has = |code: &str, words: &str| note(code).is_some_and(|it| it.contains(words));
        assert!(exit == 0 && has("schema_tables", captured), "{out}");
        assert!(has("table_kind", "sales.scratch"), "{out}");
        assert_eq!(has("partition_root", misnamed.unwrap_or("")), misnamed.is_some(), "{out}");
        assert_eq!(has("schema_identity", "DELETE fail"), more != TEXT, "{out}");
    }
}

#[test]
fn later_tables_are_routed_by_name_by_column_or_to_the_default() {
    let source = format!(
        "{ENTRIES}\n[sources.shop.routing]\ntopic_column = \"kind\"\ndefault_topic = \"other\"\n\
         default_stream = \"$stream\"\non_row_moved = \"delete_old\"\n\
         by_table.\"sales.fixed\" = {{ stream = \"$stream\", topic = \"fixed\" }}\n"
    );
    let sql = format!("{SALES}; alter table sales.a add kind text, replica identity full");
    let stage = Stage::new(&sql, &source);
    let mut daemon = stage.streaming();
    stage.pg.sql(
        "create table sales.fixed as select 1 id; create table sales.b as select 2 id, 'b' kind; \
         drop table sales.b; create table sales.b as select 3 id; \
         create table sales.c (id int primary key, kind text)",
    );
    for (topic, id) in [("fixed", 1), ("b", 2), ("other", 3)] {
        assert_eq!(row_ids(&stage.wait_for(&mut daemon, topic, 1)), [id]);
    }
    logs(&daemon, "routing_column", "sales.b");
    stop(&stage, daemon);
    assert!(matches!(stage.checked("row_move_identity"), (Some(_), 1)));
    assert!(stage.checked("routing_column").0.is_some());
    logs(&stage.streaming(), "row_move_identity", "sales.c");
    let file = stage.home.config_file().display().to_string();
    for (table, is_captured) in [("sales.later", true), ("attic.later", false)] {
        let explain = ["route", "explain", "--config", &file, "--source", "shop", "--row", "{}"];
        let (_, out, err) = stage.home.run(&[&explain[..], &["--table", table]].concat());
        assert!(
            out.contains("other") && out.contains("not in tables") != is_captured,
            "{out}{err}"
        );
    }
}

#[test]
fn other_patterns_are_refused() {
    let mut stage = Stage::new("", "");
    let file = stage.home.config_file().display().to_string();
    for (kind, entries, words) in [
        ("postgres_cdc", r#""*""#, "has no schema"),
        ("postgres_cdc", r#""pg_temp.*""#, "system schema"),
        ("postgres_cdc", r#""sales.a", "sales.*""#, "overlap"),
        ("postgres_poll", r#""sales.*""#, "one by one"),
    ] {
        stage.kind = kind;
        stage.source = format!("tables = [{entries}]\nstream = \"s\"\ntopic = \"t\"");
        std::fs::write(&file, stage.config()).expect("a configuration file");
        let (exit, out, err) = stage.home.run(&["check", "--config", &file]);
        assert!(exit != 0 && format!("{out}{err}").contains(words), "{entries}: {out}{err}");
    }
}

#[test]
fn a_filled_table_that_is_moved_into_the_schema_gets_a_snapshot() {
    let sql = format!(
        "{SALES}; insert into sales.a values (1); \
         create table attic.filled (id int primary key); insert into attic.filled values (2), (3)"
    );
    let stage = Stage::new(&sql, &source("snapshot = \"initial\""));
    let mut daemon = stage.streaming();
    arrive(&stage, &mut daemon, &[1]);
    stage.pg.sql("alter table attic.filled set schema sales");
    end_query_session(&stage);
    let got = arrive(&stage, &mut daemon, &[1, 2, 3]);
    assert_eq!(got[2].payload["operation_type"], "SELECT");
    assert_eq!(got[2].text("table"), "sales.filled");
}
