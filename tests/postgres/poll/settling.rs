//! Rows ahead of the others, tables without proof, and changes to what a cursor means.

use super::*;
use crate::support::{Postgres, Stop};

/// The tests track columns of every type, and declare none of them NOT NULL.
const BY_AT: &str = "tracking_column = \"at\"\n\
                     accept_risks = ['nullable_tracking_column', 'unordered_tracking_column']\n";

fn table(column: &str) -> String {
    format!("create table orders (id serial primary key, note text, at {column})")
}

/// Waits for these rows in any order, and for no repeat.
#[track_caller]
fn expect_all(stage: &Stage, daemon: &mut Daemon, expected: impl IntoIterator<Item = i64>) {
    let expected: Vec<i64> = expected.into_iter().collect();
    stage.wait_for(daemon, "orders", expected.len());
    polls(stage, 6);
    let mut got = ids(&stage.got("orders"));
    got.sort_unstable();
    assert_eq!(got, expected);
}

#[test]
fn a_row_far_ahead_hides_no_later_one() {
    let ahead = "values (9999, 'ahead', localtimestamp + interval";
    for (column, keys, row, is_restricted) in [
        ("int", "", "values (9999)".to_owned(), false),
        ("int", "", "values (9999)".to_owned(), true),
        ("timestamp default now()", BY_AT, format!("{ahead} '1 year')"), false),
        ("timestamp(0) default now()", BY_AT, format!("{ahead} '9 hours')"), false),
        ("date default now()", BY_AT, format!("{ahead} '1 year')"), false),
    ] {
        let mut stage = stage(&table(column), &format!("{keys}look_back = \"0s\""));
        if is_restricted {
            restrict(&mut stage, "select on orders");
        }
        stage.pg.sql(&format!("insert into orders {row}"));
        insert(&stage, 200);
        let mut daemon = stage.start();
        expect_all(&stage, &mut daemon, (1..=200).chain([9999]));
        daemon.stop();
        insert(&stage, 1);
        let mut daemon = stage.start();
        stage.wait_for(&mut daemon, "orders", 202);
        insert(&stage, 1);
        expect_all(&stage, &mut daemon, (1..=202).chain([9999]));
    }
}

#[test]
fn each_update_within_one_unit_is_sent_and_a_widening_repeats_none() {
    for (column, wider) in [("date", "timestamp"), ("numeric(9, 1)", "numeric(12, 3)")] {
        let stage = stage(&table(column), BY_AT);
        let value = if column == "date" { "current_date" } else { "1.5" };
        stage.pg.sql(&format!("insert into orders (at) values ({value})"));
        let mut daemon = stage.start();
        for (sent, note) in [(1, "b"), (2, "a"), (3, "b")] {
            stage.wait_for(&mut daemon, "orders", sent);
            stage.pg.sql(&format!("update orders set note = '{note}'"));
        }
        let got = stage.wait_for(&mut daemon, "orders", 4);
        assert!(got[1].id != got[0].id && got[1].id != got[3].id);
        stage.pg.sql(&format!("alter table orders alter at type {wider}"));
        stage.pg.sql(&format!("insert into orders (at) values ({value})"));
        expect_all(&stage, &mut daemon, [1, 1, 1, 1, 2]);
    }
}

#[test]
fn another_order_of_the_tracking_column_starts_over() {
    for (column, value, changed) in [
        ("text collate \"C\"", "'a'", "text collate \"POSIX\""),
        ("timestamp", "'2020-01-01'", "timestamptz"),
        ("int", "9", "text"),
    ] {
        let stage = stage(&table(column), BY_AT);
        stage.pg.sql(&format!("insert into orders (at) values ({value})"));
        let mut daemon = stage.start();
        expect(&stage, &mut daemon, [1]);
        stage.pg.sql(&format!("alter table orders alter at type {changed}"));
        expect(&stage, &mut daemon, [1, 1]);
        daemon.says("another type or collation");
    }
}

#[test]
fn an_initial_offset_of_now_keeps_its_value_under_another_name_or_column() {
    let columns = table("timestamptz default now(), other timestamptz default now()");
    let mut stage = stage(&columns, &format!("{BY_AT}initial_offset = \"now\""));
    insert(&stage, 1);
    let mut daemon = stage.start();
    polls(&stage, 6);
    insert(&stage, 1);
    expect(&stage, &mut daemon, [2]);
    stage.pg.sql("alter table orders rename at to renamed");
    for (old, new, all) in [("at", "renamed", &[2, 3][..]), ("renamed", "other", &[2, 3, 2, 3, 4])]
    {
        daemon.stop();
        insert(&stage, 1);
        stage.source = stage.source.replace(&format!("\"{old}\""), &format!("\"{new}\""));
        daemon = stage.start();
        expect(&stage, &mut daemon, all.iter().copied());
    }
}

#[test]
fn a_row_within_the_look_back_arrives_and_an_older_one_is_reread() {
    let stage = stage(&table("timestamptz"), &format!("{BY_AT}look_back = \"10m\""));
    let write = |age: &str| {
        stage.pg.sql(&format!("insert into orders (at) values (now() - interval '{age}')"))
    };
    // The writer is a day behind the clock.
    write("30 hours");
    write("24 hours");
    let mut daemon = stage.start();
    shows(&stage, &daemon, ", 1) + 1 rows");
    write("24 hours 5 minutes");
    expect(&stage, &mut daemon, 1..=3);
    write("31 hours");
    // Only the row behind the cursor repeats, because the journal has the other two.
    expect(&stage, &mut daemon, [1, 2, 3, 4, 1]);
    let got = stage.got("orders");
    assert_eq!(got[4].id, got[0].id);
    daemon.says("1 rows of public.orders appeared behind the cursor");
}

#[test]
fn rows_behind_a_random_uuid_bring_the_advice_to_track_another_column() {
    let sql = "create table orders (id int primary key, at text); \
               insert into orders select n, 'f0000000-0000-4000-8000-000000000' || 100 + n \
               from generate_series(1, 110) n";
    let stage = stage(sql, &format!("{BY_AT}look_back = \"0s\""));
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, 1..=110);
    // The cursor passes only the rows that lie below about a hundred greater ones.
    shows(&stage, &daemon, ", 9) + 101 rows");
    stage.pg.sql("insert into orders values (0, '10000000-0000-4000-8000-000000000000')");
    let advice = stage.reason(&mut daemon, "rows_missed")["advice"].to_string();
    assert!(advice.contains("track another column") && !advice.contains("look_back"), "{advice}");
}

/// A source with 100 tables, so that the journal of `orders` holds 656 rows, or 328 with versions.
fn crowded(columns: &str, keys: &str) -> Stage {
    let tables: Vec<String> = (1..100).map(|n| format!("t{n}")).chain(["orders".into()]).collect();
    let sql: String = tables.iter().map(|it| format!("create table {it} ({columns});")).collect();
    stage_with(&sql, &format!("tables = {tables:?}\n{BOUND}{keys}"))
}

#[test]
fn an_idle_transaction_does_not_hold_older_rows() {
    let stage = crowded("id serial primary key, at timestamptz default now()", BY_AT);
    stage.pg.sql(
        "insert into orders (at) select now() - interval '1 year' from generate_series(1, 1000)",
    );
    let mut idle = stage.pg.session("postgres");
    idle.sql("begin; select 1");
    stage.pg.sql("insert into orders default values");
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, 1..=1001);
    idle.sql("insert into orders default values; commit");
    expect(&stage, &mut daemon, 1..=1002);
}

#[test]
fn a_full_journal_drains_after_the_look_back_for_every_type() {
    for (kind, value) in [
        ("int", "n"),
        ("text", "to_char(n, '0000')"),
        ("timestamp(0)", "localtimestamp"),
        ("timestamptz", "now()"),
        ("date", "current_date - 2"),
    ] {
        let keys = format!("{BY_AT}look_back = \"300ms\"");
        let stage = crowded(&format!("id int primary key, at {kind}"), &keys);
        let mut daemon = stage.start();
        stage.reason(&mut daemon, "");
        stage
            .pg
            .sql(&format!("insert into orders select n, {value} from generate_series(1, 999) n"));
        expect_all(&stage, &mut daemon, 1..=999);
    }
}

#[test]
fn a_journal_that_is_full_of_rows_ahead_is_reported_and_freed_when_they_are_deleted() {
    let keys = format!("{BY_AT}look_back = \"0s\"\ndegraded_after = \"100ms\"");
    let stage = crowded("id int primary key, at timestamp", &keys);
    stage.pg.sql("insert into orders select n, '2999-01-01' from generate_series(1, 400) n");
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "journal_full");
    stage.pg.sql("delete from orders; insert into orders values (0, now())");
    expect(&stage, &mut daemon, (1..=328).chain([0]));
}

#[test]
fn updates_of_a_small_table_do_not_wait_for_the_look_back() {
    let keys = format!("{BY_AT}look_back = \"1h\"");
    let stage = crowded("id int primary key, at timestamp default now()", &keys);
    stage.pg.sql("insert into orders select generate_series(1, 100)");
    let mut daemon = stage.start();
    // The fourth version of the rows fills the journal.
    for version in 1..=4 {
        stage.wait_for(&mut daemon, "orders", 100 * version);
        stage.pg.sql("update orders set at = now()");
    }
    stage.wait_for(&mut daemon, "orders", 428);
}

#[test]
fn a_late_row_with_the_value_of_the_cursor_is_sent_once() {
    let stage = stage(&table("timestamptz default now()"), BY_AT);
    let mut late = stage.pg.session("postgres");
    late.sql("begin; select 1");
    stage.pg.sql("insert into orders (at) values ('2020-01-01')");
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [1]);
    stage.pg.sql("insert into orders default values");
    expect(&stage, &mut daemon, [1, 2]);
    polls(&stage, 6);
    stage.pg.sql("insert into orders (at) select at from orders where id = 2");
    expect(&stage, &mut daemon, 1..=3);
    late.sql("commit");
    shows(&stage, &daemon, ", 3)");
    expect_all(&stage, &mut daemon, 1..=3);
}

#[test]
fn rows_that_bring_their_own_ids_are_loaded_and_the_sequence_is_still_followed() {
    let stage = crowded("id serial primary key", "");
    stage.pg.sql("insert into orders select generate_series(5001, 7000)");
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, 5001..=7000);
    stage.pg.sql("insert into orders default values");
    daemon.says("its sequence gives values below the cursor");
    assert_eq!(ids(&stage.wait_for(&mut daemon, "orders", 2001))[2000], 1);
}

#[test]
fn a_standby_delivers_a_late_commit_and_its_promotion_repeats_nothing() {
    let mut stage = stage(ORDERS, "look_back = \"1ms\"");
    let standby = Postgres::start();
    standby.follow(&stage.pg);
    stage.connection = standby.url();
    let mut late = stage.pg.session("postgres");
    late.sql("begin; insert into orders default values");
    let mut daemon = stage.start();
    for last in 2..=4 {
        insert(&stage, 1);
        expect(&stage, &mut daemon, 2..=last);
    }
    late.sql("commit");
    expect(&stage, &mut daemon, [2, 3, 4, 1]);
    standby.sql("select pg_promote()");
    standby.sql("insert into orders default values");
    assert!(ids(&stage.wait_for(&mut daemon, "orders", 5))[4] > 4);
}

#[test]
fn a_standby_that_stops_following_says_so_to_a_role_without_privileges() {
    let mut stage = stage(ORDERS, "degraded_after = \"100ms\"");
    restrict(&mut stage, "select on orders");
    let standby = Postgres::start();
    standby.follow(&stage.pg);
    stage.connection = standby.url_of("reader", Some("r"), "postgres");
    let mut daemon = stage.start();
    let stays_quiet = |daemon: &mut Daemon| {
        let is_quiet = |it: serde_json::Value| it["reason"] == "" && it["detail"] == "";
        eventually(limit(), "no finding", || when(is_quiet(stage.source(daemon)?)));
        let began = standby.value("select now()");
        let polled = format!(
            "select bool_or(query_start > '{began}'::timestamptz + '500 ms') \
             from pg_stat_activity where usename = 'reader'"
        );
        eventually(limit(), "later polls", || when(standby.value(&polled) == "t"));
        assert_eq!(stage.source(daemon).map(is_quiet), Some(true));
    };
    stays_quiet(&mut daemon);
    standby.sql("select pg_wal_replay_pause()");
    stage.reason(&mut daemon, "upstream_ended_stream");
    shows(&stage, &daemon, "replay is paused");
    standby.sql("select pg_wal_replay_resume()");
    stays_quiet(&mut daemon);
    stage.pg.stop(Stop::Immediate);
    stage.reason(&mut daemon, "upstream_ended_stream");
    shows(&stage, &daemon, "not connected to its primary");
    standby.set("restore_command", "false");
    shows(&stage, &daemon, "only from its archive");
    stage.reason(&mut daemon, "");
    standby.set("primary_conninfo", "");
    standby.restart();
    stays_quiet(&mut daemon);
}

#[test]
fn ids_that_a_promoted_standby_uses_again_are_sent() {
    let mut stage = stage(ORDERS, "");
    let backup = stage.pg.backup();
    insert(&stage, 3);
    restrict(&mut stage, "select on orders");
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, 1..=3);
    daemon.stop();
    stage.pg.restore(&backup);
    stage.pg.promote();
    restrict(&mut stage, "select on orders");
    insert(&stage, 4);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, (1..=3).chain(1..=4));
    daemon.says("the server has lost rows that were read");
    let got = stage.got("orders");
    assert_ne!(got[0].id, got[3].id);
}
