//! Polling end to end: a real Postgres, the real binary and a destination cluster.

mod advice;
mod application;
mod bench;
mod check;
mod cursor;
mod destructive;
mod distance;
mod exactly_once;
mod late;
mod risks;
mod rows;
mod settling;

use crate::support::stage::{Got, Stage, limit};
use crate::support::{Daemon, eventually, when};

const ORDERS: &str = "create table orders (id bigserial primary key, note text, \
                      updated_at timestamptz not null default now())";
const BOUND: &str = "stream = \"$stream\"\ntopic = \"orders\"\n";

/// A source that polls `orders` with these further keys.
fn stage(sql: &str, keys: &str) -> Stage {
    stage_with(sql, &format!("tables = [\"orders\"]\n{BOUND}{keys}"))
}

fn stage_with(sql: &str, keys: &str) -> Stage {
    let mut stage = Stage::new(sql, &format!("poll_interval = \"20ms\"\n{keys}"));
    stage.kind = "postgres_poll";
    stage
}

/// Connects as a role that has no other right than these.
fn restrict(stage: &mut Stage, rights: &str) {
    stage.pg.sql(&format!("create role reader login password 'r'; grant {rights} to reader"));
    stage.connection = stage.pg.url_of("reader", Some("r"), "postgres");
}

fn insert(stage: &Stage, count: u32) {
    stage.pg.sql(&format!("insert into orders (note) select 'n' from generate_series(1, {count})"));
}

fn ids(got: &[Got]) -> Vec<i64> {
    got.iter().map(|message| message.payload["data"]["id"].as_i64().expect("an id")).collect()
}

/// Waits for as many messages as `expected` has, and compares them.
#[track_caller]
fn expect(stage: &Stage, daemon: &mut Daemon, expected: impl IntoIterator<Item = i64>) {
    let expected: Vec<i64> = expected.into_iter().collect();
    assert_eq!(ids(&stage.wait_for(daemon, "orders", expected.len())), expected);
}

/// Waits until the source's status contains `words`.
#[track_caller]
fn shows(stage: &Stage, daemon: &Daemon, words: &str) {
    let shown = || when(stage.source(daemon)?.to_string().contains(words));
    eventually(limit(), &format!("a status with {words:?}"), shown);
}

#[track_caller]
fn until(stage: &Stage, query: &str, value: &str) {
    eventually(limit(), &format!("{value} of {query}"), || when(stage.pg.value(query) == value));
}

/// Waits until the source has begun this many more statements.
fn polls(stage: &Stage, count: usize) {
    let last = || {
        stage.pg.value(
            "select max(query_start) from pg_stat_activity where application_name like 'tidegate%'",
        )
    };
    for _ in 0..count {
        let before = last();
        eventually(limit(), "a poll", || when(last() != before));
    }
}

/// The rows that scans of `orders` have read, once the server's statistics show at least `least`.
fn rows_read(stage: &Stage, least: u64) -> u64 {
    until(stage, "select count(*) from pg_stat_activity where application_name ~ '^tidegate'", "0");
    let query = "select seq_tup_read + idx_tup_fetch from pg_stat_user_tables \
                 where relname = 'orders'";
    let read = || stage.pg.value(query).parse().ok().filter(|read| *read >= least);
    eventually(limit(), "the statistics of the table", read)
}
