//! The position of a table: ties, restarts, kills, lost connections and changed definitions.

use std::collections::BTreeMap;

use super::*;

#[test]
fn an_orderly_restart_sends_nothing_again() {
    let stage = stage(ORDERS, "batch_size = 7");
    insert(&stage, 100);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, 1..=100);
    for _ in 0..3 {
        daemon.stop();
        daemon = stage.start();
        stage.reason(&mut daemon, "");
        polls(&stage, 2);
    }
    insert(&stage, 1);
    expect(&stage, &mut daemon, 1..=101);
    shows(&stage, &daemon, "public.orders (101)");
}

#[test]
fn full_pages_follow_at_once_and_lose_no_tie_of_a_composite_key() {
    let sql = r#"create schema "My s"; create table "My s"."Or'd""ers" (id int, "Re gion" text,
                 "Seen At" timestamptz not null default '2020-01-01', primary key ("Re gion", id));
                 insert into "My s"."Or'd""ers" select n, 'a''"\' from generate_series(1, 10) n"#;
    let keys = format!(
        "tables = ['''\"My s\".\"Or'd\"\"ers\"''']\ntracking_column = \"Seen At\"\nbatch_size = 3\n\
         {BOUND}"
    );
    let mut stage = stage_with(sql, &keys);
    stage.source = stage.source.replace("20ms", "1h");
    expect(&stage, &mut stage.start(), 1..=10);
}

#[test]
fn kills_lose_nothing_and_a_repeat_has_the_same_id() {
    let stage = stage(ORDERS, "batch_size = 50\nmax_batch_bytes = \"4KiB\"");
    for _ in 0..4 {
        let mut daemon = stage.start();
        let before = stage.got("orders").len();
        insert(&stage, 500);
        stage.wait_for(&mut daemon, "orders", before + 1);
        daemon.kill();
    }
    let daemon = stage.start();
    shows(&stage, &daemon, "public.orders (2000)");
    let got = stage.got("orders");
    let mut first = BTreeMap::new();
    for (row, message) in ids(&got).into_iter().zip(&got) {
        assert_eq!(*first.entry(row).or_insert(message.id), message.id);
    }
    assert!(first.keys().copied().eq(1..=2000));
}

#[test]
fn a_lost_connection_repeats_nothing() {
    let stage = stage(ORDERS, "initial_offset = \"2\"");
    insert(&stage, 4);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, 3..=4);
    stage.pg.restart();
    insert(&stage, 1);
    expect(&stage, &mut daemon, 3..=5);
}

#[test]
fn another_tracking_column_or_a_new_table_starts_over() {
    let mut stage = stage(ORDERS, "");
    insert(&stage, 2);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [1, 2]);
    stage.pg.sql(&format!("drop table orders; {ORDERS}"));
    insert(&stage, 1);
    expect(&stage, &mut daemon, [1, 2, 1]);
    daemon.says("position_reset");
    daemon.stop();
    stage.source += "tracking_column = \"updated_at\"";
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [1, 2, 1, 1]);
    daemon.says("position_reset");
}

#[test]
fn a_poll_that_waits_for_the_table_holds_no_lock_on_its_sequence() {
    let stage = stage(ORDERS, "");
    insert(&stage, 1);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [1]);
    let mut application = stage.pg.session("postgres");
    application.sql("begin; lock table orders");
    let waits_and_holds = "select count(*) filter (where not granted), \
         count(*) filter (where relation = 'orders_id_seq'::regclass) from pg_locks";
    until(&stage, &format!("select it::text from ({waits_and_holds}) it"), "(1,0)");
    application.sql("truncate orders restart identity; commit");
    insert(&stage, 1);
    expect(&stage, &mut daemon, [1, 1]);
}

#[test]
fn a_missing_table_stops_no_other_and_a_backlog_starves_none() {
    let sql =
        format!("{ORDERS}; create table small (id int primary key); insert into small values (0)");
    let keys = format!("tables = [\"later\", \"orders\", \"small\"]\nbatch_size = 10\n{BOUND}");
    let stage = stage_with(&sql, &keys);
    insert(&stage, 200);
    let mut daemon = stage.start();
    let got = ids(&stage.wait_for(&mut daemon, "orders", 201));
    assert!(got[..30].contains(&0), "{got:?}");
    stage.reason(&mut daemon, "table_unreadable");
    shows(&stage, &daemon, "public.later does not exist");
    stage.pg.sql("create table later (id int primary key); insert into later values (-1)");
    assert_eq!(ids(&stage.wait_for(&mut daemon, "orders", 202))[201], -1);
    stage.reason(&mut daemon, "");
}

#[test]
fn null_and_infinite_tracking_values_do_not_move_the_cursor() {
    let sql = "create table orders (id int primary key, at timestamptz default now()); \
               insert into orders values (1, null), (2, 'infinity'), (3, default)";
    let stage = stage(sql, "tracking_column = \"at\"\naccept_risks = ['nullable_tracking_column']");
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [3]);
    shows(&stage, &daemon, "null_tracking_value");
    stage.pg.sql("update orders set at = now() where id = 1");
    expect(&stage, &mut daemon, [3, 1]);
}

#[test]
fn a_custom_query_resolves_names_as_its_role_does() {
    let sql = format!(
        "{ORDERS}; create schema \"A b\"; create view \"A b\".wanted as select 2 as id; \
         alter database postgres set search_path = public; \
         alter role postgres set search_path = public, \"A b\""
    );
    let stage = stage(&sql, "custom_query = \"SELECT * FROM orders JOIN wanted USING (id)\"");
    insert(&stage, 3);
    expect(&stage, &mut stage.start(), [2]);
}

#[test]
fn a_join_that_repeats_a_key_stops_the_table_and_skips_no_row() {
    let sql = format!("{ORDERS}; create table items as select unnest('{{1,2,2,3}}'::int[]) id");
    let query = "SELECT * FROM $table JOIN items USING (id)";
    let stage = stage(&sql, &format!("batch_size = 2\ncustom_query = {query:?}"));
    insert(&stage, 3);
    let mut daemon = stage.start();
    shows(&stage, &daemon, "key_not_unique: several rows of public.orders");
    expect(&stage, &mut daemon, [1]);
    stage.pg.sql("delete from items where ctid = '(0,2)'");
    expect(&stage, &mut daemon, 1..=3);
}

#[test]
fn a_custom_query_binds_its_values_and_keeps_ties() {
    let sql = "create table orders (id int primary key, tag text not null); \
               insert into orders select n, 'x''; --' from generate_series(1, 9) n";
    let query = "SELECT id, tag, $now_unix > 0 AS sane FROM $table WHERE tag > '$offset' \
                 AND id <> 5 AND $now > '2020-01-01' ORDER BY tag LIMIT $limit";
    let keys = "tracking_column = \"tag\"\naccept_risks = ['unordered_tracking_column']";
    let stage = stage(sql, &format!("{keys}\nbatch_size = 2\ncustom_query = {query:?}"));
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [1, 2, 3, 4, 6, 7, 8, 9]);
    assert_eq!(stage.got("orders")[0].payload["data"]["sane"], true);
    daemon.says("can be missed: custom_query");
}

#[test]
fn limits_inside_a_custom_query_choose_values_and_hold_no_row_back() {
    let query = "SELECT id, ARRAY(SELECT n FROM generate_series(1, 9) n WHERE o.id > $offset \
                 ORDER BY n DESC LIMIT 2)::text AS top FROM (SELECT * FROM $table \
                 WHERE id > $offset ORDER BY id FETCH FIRST 5 ROWS ONLY) o";
    let mut stage = stage(ORDERS, &format!("custom_query = {query:?}"));
    // One pass has to read every row.
    stage.source = stage.source.replace("20ms", "10m");
    insert(&stage, 30);
    expect(&stage, &mut stage.start(), 1..=30);
    assert_eq!(stage.got("orders")[0].payload["data"]["top"], "{9,8}");
}

#[test]
fn a_pause_and_a_restart_continue_at_the_cursor() {
    let stage = stage(ORDERS, "");
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "");
    for (round, command) in [(1, "resume"), (2, "restart")] {
        if command == "resume" {
            assert!(daemon.order("/sources/shop/pause").expect("a reply").0 < 300);
            stage.reason(&mut daemon, "paused");
        }
        assert!(daemon.order(&format!("/sources/shop/{command}")).expect("a reply").0 < 300);
        insert(&stage, 1);
        shows(&stage, &daemon, &format!("public.orders ({round})"));
        expect(&stage, &mut daemon, 1..=round);
    }
}

#[test]
fn initial_offset_now_is_resolved_once_and_saved_at_once() {
    for mode in ["", "delete_after_read = true"] {
        let keys = format!("tracking_column = \"updated_at\"\ninitial_offset = \"now\"\n{mode}");
        let stage = stage(ORDERS, &keys);
        insert(&stage, 2);
        let daemon = stage.start();
        let state = stage.home.state_dir().join("shop.0.state");
        eventually(limit(), "a state file", || when(state.exists()));
        daemon.kill();
        insert(&stage, 1);
        expect(&stage, &mut stage.start(), [3]);
    }
}

#[test]
fn a_sequence_that_is_set_back_starts_the_table_over_with_new_ids() {
    let stage = stage(ORDERS, "initial_offset = 1");
    insert(&stage, 3);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [2, 3]);
    daemon.stop();
    stage.pg.sql("truncate orders restart identity");
    insert(&stage, 4);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [2, 3, 1, 2, 3, 4]);
    daemon.says("position_reset");
    polls(&stage, 2);
    stage.pg.sql("delete from orders");
    stage.pg.sql("select setval('orders_id_seq', 1)");
    insert(&stage, 1);
    expect(&stage, &mut daemon, [2, 3, 1, 2, 3, 4, 2]);
    // A value above the sequence is no reset.
    stage.pg.sql("insert into orders (id) values (100)");
    polls(&stage, 3);
    expect(&stage, &mut daemon, [2, 3, 1, 2, 3, 4, 2, 100]);
    let distinct: BTreeMap<_, _> = stage.got("orders").iter().map(|it| (it.id, ())).collect();
    assert_eq!(distinct.len(), 8);
}

#[test]
fn the_same_table_in_another_database_starts_over() {
    let mut stage = stage("create database one", "");
    stage.pg.sql("create role reader superuser login password 'r'");
    stage.pg.sql_in("one", ORDERS);
    stage.pg.sql("create database two template one");
    for (database, expected) in [("one", &[1][..]), ("two", &[1, 1])] {
        stage.pg.sql_in(database, "insert into orders default values");
        stage.connection = stage.pg.url_of("reader", Some("r"), database);
        let mut daemon = stage.start();
        expect(&stage, &mut daemon, expected.iter().copied());
        daemon.stop();
    }
}

#[test]
fn a_backlog_without_statistics_is_not_read_again_for_each_page() {
    let sql = format!("{ORDERS} with (autovacuum_enabled = false)");
    let stage = stage(&sql, "batch_size = 100");
    insert(&stage, 5000);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, 1..=5000);
    daemon.stop();
    let read = rows_read(&stage, 5000);
    assert!(read < 15_000, "{read} rows were read");
}
