//! The database's environment: a promoted standby, a connection pooler, a disk that turns read-only
//! under the daemon, and rows that no server can send.

use std::fs;
use std::time::Duration;

use tidegate::pg_wire::Lsn;

use super::servers::{BOUND, ORDERS, SLOT, ends_with, insert};
use super::switches::{once, row_ids};
use crate::support::stage::Stage;
use crate::support::{Pooler, Postgres, skipped, soak, throughout};

#[test]
fn a_standby_that_takes_over_with_everything_is_followed_while_the_daemon_runs() {
    let stage = Stage::new(ORDERS, BOUND);
    let mut daemon = stage.streaming();
    let timeline = "select timeline_id from pg_control_checkpoint()";
    for turn in 0..2 {
        let first = turn * 10 + 1;
        insert(&stage.pg, first..=first + 4);
        stage.pg.promote();
        insert(&stage.pg, first + 5..=first + 9);
        let count = usize::try_from(first + 9).expect("small");
        let got = once(stage.wait_for(&mut daemon, "orders", count));
        assert_eq!(row_ids(&got), (1..=first + 9).collect::<Vec<_>>());
        stage.wait_confirmed_of(&mut daemon, "shop");
        stage.pg.sql("checkpoint");
        assert_eq!(stage.pg.value(timeline), (turn + 2).to_string());
    }
    daemon.stop();
    let daemon = stage.streaming();
    assert!(!daemon.lines().iter().any(|line| line.contains("timeline_forked")));
    daemon.stop();
}

#[test]
fn a_standby_that_lacks_rows_that_arrived_is_refused_until_the_gap_is_accepted() {
    let stage = Stage::new(ORDERS, BOUND);
    let standby = stage.backup_after_three();
    let mut daemon = stage.streaming();
    insert(&stage.pg, 4..=2_000);
    stage.wait_for(&mut daemon, "orders", 2_000);
    stage.wait_confirmed_of(&mut daemon, "shop");
    daemon.stop();
    stage.pg.restore(&standby);
    stage.pg.promote();
    insert(&stage.pg, 5_000..=5_001);
    let mut daemon = stage.start();
    let words = ["timeline 1 ended at", "timeline 2 began", "--accept-gap"];
    ends_with(&stage, &mut daemon, "timeline_forked", &words);
    assert_eq!(stage.got("orders").len(), 2_000, "nothing of the new branch before that");
    daemon.stop();
    let mut daemon = stage.start_accepting();
    let got = stage.wait_for(&mut daemon, "orders", 2_002);
    assert_eq!(row_ids(&got[2_000..]), [5_000, 5_001]);
    stage.wait_confirmed_of(&mut daemon, "shop");
    daemon.stop();
}

#[test]
fn a_pooler_in_front_is_named_as_what_is_in_the_way() {
    let test = "a_pooler_in_front_is_named_as_what_is_in_the_way";
    let mut stage = Stage::new(ORDERS, BOUND);
    let Some(pooler) = Pooler::start(&stage.pg, test) else { return };
    stage.connection = pooler.url();
    let mut daemon = stage.start();
    let shown = stage.shows(&mut daemon, "shop", "told about the pooler", |source| {
        let said = format!("{} {} {}", source["detail"], source["advice"], source["last_error"]);
        said.contains("pooler")
    });
    assert_ne!(shown["status"], "Running", "{shown:#}");
    assert_eq!(stage.pg.value("select count(*) from pg_replication_slots"), "0");
    daemon.stop();
}

#[test]
fn a_disk_that_turns_read_only_pauses_the_flow_and_confirms_nothing() {
    let stage = Stage::new(ORDERS, BOUND);
    let flag = stage.home.path().join("flag");
    let fault = format!("any:erofs:while={}", flag.display());
    let mut daemon = stage.streaming_with(1, &[("TIDEGATE_FAULT_FILES", &fault)]);
    insert(&stage.pg, 1..=3);
    stage.wait_for(&mut daemon, "orders", 3);
    stage.wait_confirmed_of(&mut daemon, "shop");
    fs::write(&flag, "").expect("a flag");
    let held = stage.wal_end();
    insert(&stage.pg, 4..=4);
    stage.degraded(&mut daemon, "shop", &["save"]);
    insert(&stage.pg, 5..=40);
    throughout(Duration::from_secs(1), "nothing is confirmed", || stage.confirmed() <= held);
    fs::remove_file(&flag).expect("a flag");
    stage.wait_for(&mut daemon, "orders", 40);
    stage.wait_confirmed_of(&mut daemon, "shop");
    stage.running(&mut daemon, "shop");
    assert_eq!(row_ids(&stage.got("orders")), (1..=40).collect::<Vec<_>>(), "once, in order");
    daemon.stop();
}

#[test]
fn a_row_of_more_than_a_gigabyte_stops_the_loop_and_can_be_passed() {
    let test = "a_row_of_more_than_a_gigabyte_stops_the_loop_and_can_be_passed";
    if !soak() {
        return skipped(test, "it takes 3 GB of memory; the soak switch runs it");
    }
    let table = "create table orders (id bigint primary key, a text, b text)";
    let stage = Stage::new(table, BOUND);
    let mut daemon = stage.streaming();
    stage.pg.sql("insert into orders values (1, '', '')");
    stage.wait_for(&mut daemon, "orders", 1);
    stage.pg.sql("insert into orders values (2, repeat('a', 600000000), repeat('b', 600000000))");
    stage.pg.sql("insert into orders values (3, '', '')");
    ends_with(&stage, &mut daemon, "poison_row", &[SLOT, "pg_replication_slot_advance"]);
    daemon.stop();
    stage.pg.sql(&format!(
        "select pg_replication_slot_advance('{SLOT}', pg_current_wal_lsn()); \
         insert into orders values (4, '', '')"
    ));
    let mut daemon = stage.start_accepting();
    assert_eq!(row_ids(&stage.wait_for(&mut daemon, "orders", 2)), [1, 4]);
    daemon.stop();
}

#[test]
fn a_row_that_the_filter_of_the_publication_fails_on_stops_the_loop_and_can_be_passed() {
    let filter = "create publication tidegate_shop for table orders where (1 / (id - 2) > -9)";
    let stage = Stage::new(&format!("{ORDERS}; {filter}"), BOUND);
    let mut daemon = stage.streaming();
    insert(&stage.pg, 1..=1);
    stage.wait_for(&mut daemon, "orders", 1);
    insert(&stage.pg, 2..=2);
    let behind = stage.wal_end();
    insert(&stage.pg, 3..=3);
    stage.reason(&mut daemon, "poison_row");
    let words = ["division by zero", "pg_replication_slot_advance"];
    ends_with(&stage, &mut daemon, "poison_row", &words);
    daemon.stop();
    assert!(stage.confirmed() < behind && stage.got("orders").len() == 1, "nothing is passed over");
    stage.pg.sql(&format!("select pg_replication_slot_advance('{SLOT}', '{}')", Lsn(behind)));
    let mut daemon = stage.start_accepting();
    assert_eq!(row_ids(&stage.wait_for(&mut daemon, "orders", 2)), [1, 3]);
    daemon.stop();
}

#[test]
fn what_would_hold_the_application_up_or_never_come_is_warned_of() {
    let settings = [("synchronous_commit", "local"), ("synchronous_standby_names", "ANY 1 (a, *)")];
    let stage = Stage::on(
        Postgres::start_with(&settings),
        "create table orders (id int primary key) partition by range (id); \
         create unlogged table fast partition of orders for values from (0) to (9)",
        "accept_risks = ['synchronous_standby', 'unlogged_partition']\n\
         tables = ['public.orders']\nstream = '$stream'\ntopic = 'orders'",
    );
    let daemon = stage.streaming();
    let lines = daemon.lines();
    for (code, words) in
        [("synchronous_standby:", "may wait"), ("unlogged_partition:", "public.fast")]
    {
        assert!(lines.iter().any(|line| line.contains(code) && line.contains(words)), "{code}");
    }
    daemon.stop();
}
