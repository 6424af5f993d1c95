//! Tables whose rows a poller would pass over without an error, and which it therefore refuses.

use super::check::check;
use super::*;

const HIDE_ODD_ROWS: &str = "alter table orders enable row level security; \
                             create policy even on orders using (id % 2 = 0)";

#[test]
fn check_and_the_start_refuse_each_risk_until_it_is_accepted() {
    let nullable = "create table orders (id int unique); insert into orders values (2)";
    let with_id = |column: &str, value: &str| {
        format!(
            "create table orders (id int, at {column} primary key); \
             insert into orders values (2, {value})"
        )
    };
    let identity = |options: &str| format!("int generated always as identity ({options})");
    let by_at = "tracking_column = 'at'\n";
    let hidden = format!("{ORDERS}; insert into orders values (1), (2); {HIDE_ODD_ROWS}");
    for (risk, sql, keys) in [
        ("row_security", hidden, ""),
        ("nullable_tracking_column", nullable.to_owned(), ""),
        ("unordered_tracking_column", with_id("uuid", "gen_random_uuid()"), by_at),
        ("unordered_tracking_column", with_id("text", "'a'"), by_at),
        ("unordered_sequence", with_id(&identity("cache 20"), "default"), by_at),
        ("unordered_sequence", with_id(&identity("increment 50"), "default"), by_at),
    ] {
        let mut stage = stage(&sql, keys);
        restrict(&mut stage, "select on orders");
        let (code, said) = check(&stage);
        assert!(code != 0 && said.contains(risk), "{risk}: {said}");
        let mut daemon = stage.start();
        stage.reason(&mut daemon, "table_unreadable");
        shows(&stage, &daemon, risk);
        daemon.stop();
        assert!(stage.got("orders").is_empty());
        stage.source += &format!("accept_risks = ['{risk}']");
        expect(&stage, &mut stage.start(), [2]);
    }
}

#[test]
fn a_plain_table_needs_only_select_and_gets_no_warning_of_lost_rows() {
    for column in ["serial", "timestamp not null default now()"] {
        let sql = format!(
            "create table orders (id int, at {column} primary key); insert into orders values (2)"
        );
        let mut stage = stage(&sql, "tracking_column = 'at'");
        restrict(&mut stage, "select on orders");
        let (code, said) = check(&stage);
        assert!(code == 0 && !said.contains("warning: sources.shop: "), "{column}: {said}");
        expect(&stage, &mut stage.start(), [2]);
    }
}

#[test]
fn row_security_that_is_turned_on_later_holds_the_table_and_skips_no_row() {
    let joined = "custom_query = 'SELECT o.* FROM $table t JOIN orders o USING (id)'";
    let sql = format!("{ORDERS}; create table ids (id int primary key)");
    for (table, keys) in [("orders", ""), ("ids", joined)] {
        let mut stage = stage_with(&sql, &format!("tables = ['{table}']\n{BOUND}{keys}"));
        restrict(&mut stage, "select on orders, ids");
        let mut daemon = stage.start();
        stage.pg.sql("insert into orders values (1); insert into ids values (1)");
        expect(&stage, &mut daemon, [1]);
        stage.pg.sql(HIDE_ODD_ROWS);
        stage.pg.sql("insert into orders values (3), (4); insert into ids values (3), (4)");
        shows(&stage, &daemon, "row_security");
        stage.pg.sql("alter role reader bypassrls");
        expect(&stage, &mut daemon, [1, 3, 4]);
    }
}

#[test]
fn a_tracking_column_that_becomes_nullable_holds_the_table() {
    let stage = stage(ORDERS, "tracking_column = 'updated_at'");
    insert(&stage, 1);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [1]);
    stage.pg.sql("alter table orders alter updated_at drop not null");
    shows(&stage, &daemon, "nullable_tracking_column");
    insert(&stage, 1);
    stage.pg.sql("alter table orders alter updated_at set not null");
    expect(&stage, &mut daemon, [1, 2]);
}

#[test]
fn a_view_is_held_while_a_row_has_no_tracking_value() {
    let sql = "create table base (id int); insert into base values (null), (2); \
               create view orders as table base";
    let stage = stage(sql, "primary_key_column = 'id'");
    let mut daemon = stage.start();
    shows(&stage, &daemon, "nullable_tracking_column");
    stage.pg.sql("update base set id = 1 where id is null");
    expect(&stage, &mut daemon, [1, 2]);
}

#[test]
fn a_source_that_deletes_its_rows_needs_no_order() {
    let sql = "create table orders (id int, at uuid primary key); \
               insert into orders values (1, gen_random_uuid())";
    let stage = stage(sql, "tracking_column = 'at'\ndelete_after_read = true");
    expect(&stage, &mut stage.start(), [1]);
}
