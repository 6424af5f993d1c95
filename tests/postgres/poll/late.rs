//! Transactions that commit after rows with greater tracking values were read.

use super::*;

const BY_TIME: &str = "tracking_column = \"updated_at\"";
const INSERT: &str = "insert into orders (note) values ('late')";

/// Session 1 takes its tracking value in `begin`, row 2 is read, and `end` commits row 1.
fn late_row_arrives_once(keys: &str, begin: &str, end: &str) {
    let mut stage = stage(ORDERS, keys);
    restrict(&mut stage, "select on orders");
    let mut daemon = stage.start();
    daemon.says("a row that commits late is delivered");
    let mut session = stage.pg.session("postgres");
    session.sql(begin);
    insert(&stage, 1);
    expect(&stage, &mut daemon, [2]);
    polls(&stage, 3);
    session.sql(end);
    expect(&stage, &mut daemon, [2, 1]);
    insert(&stage, 1);
    expect(&stage, &mut daemon, [2, 1, 3]);
}

#[test]
fn a_lower_id_that_commits_late_is_delivered() {
    late_row_arrives_once("", &format!("begin; {INSERT}"), "commit");
}

#[test]
fn an_earlier_time_that_commits_late_is_delivered() {
    late_row_arrives_once(BY_TIME, &format!("begin; {INSERT}"), "commit");
}

#[test]
fn an_id_that_was_taken_before_the_transaction_wrote_is_delivered() {
    let begin = "begin; savepoint a; select nextval('orders_id_seq'); rollback to a";
    late_row_arrives_once("", begin, "savepoint b; insert into orders values (1); commit");
}

#[test]
fn a_time_that_was_taken_before_the_transaction_wrote_is_delivered() {
    let begin = "select nextval('orders_id_seq'); begin; select 1";
    late_row_arrives_once(BY_TIME, begin, "savepoint b; insert into orders values (1); commit");
}

#[test]
fn a_row_that_commits_while_the_daemon_is_down_is_delivered_without_repeats() {
    for keys in ["", BY_TIME] {
        let stage = stage(ORDERS, keys);
        let mut session = stage.pg.session("postgres");
        session.sql(&format!("begin; {INSERT}"));
        insert(&stage, 2);
        let mut daemon = stage.start();
        expect(&stage, &mut daemon, [2, 3]);
        daemon.stop();
        session.sql("commit");
        insert(&stage, 1);
        expect(&stage, &mut stage.start(), [2, 3, 1, 4]);
    }
}

#[test]
fn a_prepared_transaction_keeps_its_place() {
    let pg = crate::support::Postgres::start_with(&[("max_prepared_transactions", "2")]);
    let keys = format!("tables = [\"orders\"]\npoll_interval = \"20ms\"\n{BOUND}{BY_TIME}");
    let mut stage = Stage::on(pg, ORDERS, &keys);
    stage.kind = "postgres_poll";
    let mut session = stage.pg.session("postgres");
    session.sql(&format!("begin; {INSERT}"));
    insert(&stage, 1);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [2]);
    session.sql("prepare transaction 'late'");
    polls(&stage, 4);
    stage.pg.sql("commit prepared 'late'");
    expect(&stage, &mut daemon, [2, 1]);
}

#[test]
fn only_a_writer_of_the_table_makes_a_backlog_wait_and_status_names_it() {
    // With 100 tables each journal holds 656 rows.
    let others: Vec<String> = (1..100).map(|n| format!("t{n}")).collect();
    let create = |name: &String| format!("create table {name} (id serial primary key);");
    let sql = format!("{} {ORDERS}", others.iter().map(create).collect::<String>());
    let tables = [others, vec!["orders".into()]].concat();
    let stage =
        stage_with(&sql, &format!("tables = {tables:?}\n{BOUND}degraded_after = \"300ms\""));
    let mut unrelated = stage.pg.session("postgres");
    let mut writer = stage.pg.session("postgres");
    unrelated.sql("begin; select * from orders; insert into t1 default values");
    insert(&stage, 1000);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, 1..=1000);
    let pid = writer.sql("select pg_backend_pid()")[0][0].clone().expect("a pid");
    writer.sql(&format!("begin; {INSERT}"));
    insert(&stage, 1000);
    stage.reason(&mut daemon, "transaction_open");
    shows(&stage, &daemon, &format!("transaction of pid {pid}"));
    writer.sql("commit");
    expect(&stage, &mut daemon, (1..=1000).chain(1002..=1657).chain([1001]).chain(1658..=2001));
    stage.reason(&mut daemon, "");
}

#[test]
fn a_dump_and_another_database_do_not_hold_a_timestamp_cursor() {
    let stage = stage(ORDERS, BY_TIME);
    stage.pg.sql("create database other");
    let mut dump = stage.pg.session("postgres");
    let mut other = stage.pg.session("other");
    dump.sql("set application_name = pg_dump; begin; select * from orders");
    other.sql("begin; create table t ()");
    insert(&stage, 1);
    shows(&stage, &stage.start(), "+00, 1)\"");
}
