//! The round trips that a source of many tables takes.

use std::time::Duration;

use super::*;
use crate::support::{Pooler, Proxy};

/// A source of tables with two rows each. Returns the ids that it must send, sorted.
fn many_tables(count: i64, keys: &str) -> (Stage, Vec<i64>) {
    let tables = Vec::from_iter((0..count).map(|number| format!("t{number}")));
    let create = |(table, number): (&String, i64)| {
        format!(
            "create table {table} (id serial primary key); \
             select setval('{table}_id_seq', 2 * {number} + 1, false); \
             insert into {table} select from generate_series(1, 2);"
        )
    };
    let sql: String = tables.iter().zip(0..).map(create).collect();
    let source = format!("poll_interval = \"60s\"\ntables = {tables:?}\n{BOUND}{keys}");
    let mut stage = Stage::new(&sql, &source);
    stage.kind = "postgres_poll";
    (stage, (1..=2 * count).collect())
}

/// Lets the source reach `url` through a proxy with this delay.
fn connect_through_proxy(stage: &mut Stage, url: &str, address: &str, delay_ms: u64) -> Proxy {
    let proxy = Proxy::start(address);
    proxy.delay(Duration::from_millis(delay_ms));
    stage.connection = url.replace(address, &proxy.address().to_string());
    proxy
}

#[track_caller]
fn expect_in_any_order(stage: &Stage, daemon: &mut Daemon, expected: &[i64]) {
    let mut got = ids(&stage.wait_for(daemon, "orders", expected.len()));
    got.sort_unstable();
    assert_eq!(got, expected);
}

/// A source that waited for each answer would send at least three pieces for each table.
#[test]
fn descriptions_probes_and_pages_share_their_round_trips() {
    let (mut stage, expected) = many_tables(100, "");
    let url = stage.pg.url();
    let address = stage.pg.address();
    let proxy = connect_through_proxy(&mut stage, &url, &address, 20);
    expect_in_any_order(&stage, &mut stage.start(), &expected);
    assert!(proxy.pieces_sent() < 100, "{} pieces", proxy.pieces_sent());
}

#[test]
fn the_deletes_of_many_tables_share_their_round_trips() {
    let (mut stage, expected) = many_tables(100, "delete_after_read = true");
    let url = stage.pg.url();
    let address = stage.pg.address();
    // A busy server answers slowly, and the deletes that follow its answers must still coalesce.
    let proxy = connect_through_proxy(&mut stage, &url, &address, 100);
    let mut daemon = stage.start();
    expect_in_any_order(&stage, &mut daemon, &expected);
    let counts = Vec::from_iter((0..100).map(|number| format!("(select count(*) from t{number})")));
    until(&stage, &format!("select {}", counts.join(" + ")), "0");
    let pieces = proxy.pieces_of_latest_connection();
    assert!(pieces < 100, "{pieces} pieces");
}

/// A pooler may give its server away between two parts of a request that follows another closely.
#[test]
fn a_pooler_gets_one_request_at_a_time() {
    let (mut stage, expected) = many_tables(20, "");
    let test = "a_pooler_gets_one_request_at_a_time";
    let Some(pooler) = Pooler::start(&stage.pg, test) else { return };
    let proxy = connect_through_proxy(&mut stage, &pooler.url(), &pooler.address(), 2);
    expect_in_any_order(&stage, &mut stage.start(), &expected);
    assert!(proxy.pieces_sent() >= 3 * 20, "{} pieces", proxy.pieces_sent());
}
