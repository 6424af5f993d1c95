//! An exclusion follows its data through DDL, and DDL on other columns costs no value.

use serde_json::Value;

use super::*;

const PAYMENTS: &str = "create schema s; \
    create table s.pay (id int primary key, note text, card text) partition by list (id); \
    create table s.pay_1 partition of s.pay for values in (1, 11)";
const CARD: &str = "tables = ['s.*']\nexclude_columns.'s.pay' = ['card']\n";

/// Waits for the row with this id from this table.
#[track_caller]
fn row(stage: &Stage, table: &str, id: u8) -> Value {
    let is_it = |got: &Got| got.text("table") == table && got.payload["data"]["id"] == id;
    let got = eventually(limit(), "a row", || stage.got("all").into_iter().find(is_it));
    got.payload["data"].clone()
}

#[test]
fn a_detached_partition_keeps_the_lists_of_its_root_even_if_no_set_up_saw_it() {
    for decoder in ["pgoutput", "test_decoding"] {
        let keys = format!("{BOUND}{CARD}snapshot = 'initial'\ndecoder = '{decoder}'");
        let stage = stage("postgres_cdc", PAYMENTS, &keys);
        let daemon = start(&stage);
        stage.pg.sql(&format!(
            "insert into s.pay values (1, 'a', '{SECRET}'); \
             alter table s.pay detach partition s.pay_1; \
             create table s.pay_2 partition of s.pay for values in (2); \
             insert into s.pay_1 values (11, 'b', '{SECRET}')"
        ));
        assert_eq!(row(&stage, "s.pay_1", 11), json!({"id": 11, "note": "b"}));
        daemon.stop();
        stage.pg.sql(&format!(
            "create table s.pay_3 partition of s.pay for values in (3); \
             insert into s.pay values (3, 'c', '{SECRET}'); \
             alter table s.pay detach partition s.pay_3; \
             create table s.other (id int primary key, note text, card text); \
             insert into s.other values (4, 'd', 'public')"
        ));
        let daemon = start(&stage);
        assert_eq!(row(&stage, "s.pay_3", 3), json!({"id": 3, "note": "c"}));
        assert_eq!(row(&stage, "s.other", 4)["card"], "public");
        assert_no_secret(&stage, &daemon, &stage.got("all"));
    }
}

#[test]
fn ddl_that_no_change_shows_stops_a_running_capture() {
    let sql =
        format!("{PAYMENTS}; create table s.old (like s.pay including all) partition by list (id)");
    let detach = "alter table s.pay detach partition s.pay_1";
    for ddl in [
        "alter table s.pay drop note; alter table s.pay rename card to note; \
         alter table s.pay add card text; update s.pay set id = 11"
            .to_owned(),
        format!(
            "{detach}; alter table s.old attach partition s.pay_1 default; update s.old set id = 2"
        ),
        format!("{detach}; alter table s.pay_1 rename card to pan; update s.pay_1 set id = 2"),
    ] {
        let stage = stage("postgres_cdc", &sql, &format!("{BOUND}{CARD}"));
        let mut daemon = start(&stage);
        stage.pg.sql(&format!("insert into s.pay values (1, 'a', '{SECRET}')"));
        row(&stage, "s.pay", 1);
        stage.pg.sql(&ddl);
        stage.reason(&mut daemon, "columns_changed");
        assert_no_secret(&stage, &daemon, &stage.got("all"));
    }
}

#[test]
fn other_columns_are_dropped_added_and_renamed_without_a_stop_or_a_lost_value() {
    let sql = "create table users (id int primary key, name text, fax text, ssn text)";
    let stage = stage("postgres_cdc", sql, &format!("tables = ['users']\n{BOUND}{EXCLUDED}"));
    let insert =
        |id: u8| format!("insert into users (id, name, ssn) values ({id}, 'n', '{SECRET}')");
    let daemon = start(&stage);
    stage.pg.sql(&format!(
        "{}; alter table users drop fax, add tel text; {}",
        insert(1),
        insert(2)
    ));
    assert_eq!(row(&stage, "public.users", 1), json!({"id": 1, "name": "n", "fax": null}));
    assert_eq!(row(&stage, "public.users", 2), json!({"id": 2, "name": "n", "tel": null}));
    daemon.stop();
    stage.pg.sql(&format!("{}; alter table users rename name to full_name", insert(3)));
    let daemon = start(&stage);
    assert_eq!(row(&stage, "public.users", 3), json!({"id": 3, "name": "n", "tel": null}));
    assert_no_secret(&stage, &daemon, &stage.got("all"));
}

#[test]
fn a_snapshot_needs_no_grant_on_an_excluded_column() {
    let sql = format!(
        "{USERS}; insert into users values (1, '{SECRET}', 'a'); \
         create role reader login replication password 'r'; \
         grant select (id, name) on users to reader; \
         create publication tidegate_shop for table users"
    );
    let keys = format!("tables = ['users']\nsnapshot = 'initial'\n{BOUND}{EXCLUDED}");
    let mut stage = stage("postgres_cdc", &sql, &keys);
    stage.connection = stage.pg.url_of("reader", Some("r"), "postgres");
    let (code, said) = run(&stage, &["check"]);
    assert_eq!(code, 0, "{said}");
    let _daemon = start(&stage);
    assert_eq!(row(&stage, "public.users", 1), json!({"id": 1, "name": "a"}));
}

#[test]
fn polling_sends_a_generated_column() {
    let sql = "create table t (id int primary key, twice int generated always as (id * 2) stored); \
               insert into t values (1)";
    let stage = stage("postgres_poll", sql, &format!("tables = ['t']\n{BOUND}"));
    let _daemon = start(&stage);
    assert_eq!(row(&stage, "public.t", 1), json!({"id": 1, "twice": 2}));
}

#[test]
fn polling_leaves_out_the_generated_columns_of_a_table_with_an_excluded_column() {
    let sql = format!(
        "{USERS}; alter table users add derived text generated always as (ssn) stored; \
         insert into users values (1, '{SECRET}', 'a')"
    );
    let stage = stage("postgres_poll", &sql, &format!("tables = ['users']\n{BOUND}{EXCLUDED}"));
    let _daemon = start(&stage);
    assert_eq!(row(&stage, "public.users", 1), json!({"id": 1, "name": "a"}));
}

#[test]
fn polling_notices_a_rename_while_it_was_stopped() {
    let sql = format!("{USERS}; insert into users values (1, '{SECRET}', 'a')");
    let stage = stage("postgres_poll", &sql, &format!("tables = ['users']\n{BOUND}{EXCLUDED}"));
    let daemon = start(&stage);
    row(&stage, "public.users", 1);
    daemon.stop();
    stage.pg.sql(&format!(
        "alter table users rename ssn to tax; alter table users add ssn text; \
         insert into users values (2, '{SECRET}', 'b')"
    ));
    let daemon = start(&stage);
    shows(&stage, &daemon, "was renamed to");
    assert_no_secret(&stage, &daemon, &stage.got("all"));
}

#[test]
fn polling_follows_a_table_to_another_name_with_its_position_and_its_exclusions() {
    let sql = format!(
        "{USERS}; create table others (like users including all); create schema hr; \
         insert into users values (1, '{SECRET}', 'a')"
    );
    let lists = "exclude_columns = { 'public.*' = ['ssn'] }";
    let keys = format!("tables = ['users', 'others']\n{BOUND}{lists}");
    let mut stage = stage("postgres_poll", &sql, &keys);
    let daemon = start(&stage);
    row(&stage, "public.users", 1);
    daemon.stop();
    stage.pg.sql(&format!(
        "alter table users set schema hr; insert into hr.users values (2, '{SECRET}', 'b')"
    ));
    stage.source = stage.source.replace("'users'", "'hr.users'");
    let daemon = start(&stage);
    shows(&stage, &daemon, "was renamed to");
    daemon.stop();
    stage.source = stage.source.replace(" }", ", 'hr.users' = ['ssn'] }");
    let daemon = start(&stage);
    row(&stage, "hr.users", 2);
    assert_no_secret(&stage, &daemon, &stage.got("all"));
}
