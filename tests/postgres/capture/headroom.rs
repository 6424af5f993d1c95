//! The estimate of the time until `max_slot_wal_keep_size` invalidates the slot.

use super::servers::{BOUND, ORDERS};
use crate::support::stage::{Stage, limit};
use crate::support::{Postgres, eventually, when};

const METRIC: &str = "tidegate_capture_wal_headroom_seconds{source=\"shop\"}";

#[test]
fn a_paused_capture_shows_how_long_its_slot_will_last() {
    let pg = Postgres::start_with(&[("max_slot_wal_keep_size", "1GB")]);
    let stage = Stage::on(pg, ORDERS, BOUND);
    let mut daemon = stage.streaming();
    let source = stage.shows(&mut daemon, "shop", "watched", |it| it["capture"]["wal"].is_object());
    assert!(source["capture"]["wal"]["headroom_seconds"].is_null(), "{source:#}");
    let (code, body) = daemon.order("/sources/shop/pause").expect("an answer");
    assert_eq!(code, 200, "{body}");
    stage.released();
    let mut session = stage.pg.session("postgres");
    let source = stage.shows(&mut daemon, "shop", "with an estimate", |source| {
        session.sql("select pg_logical_emit_message(true, 'filler', repeat('x', 1000))");
        source["capture"]["wal"]["headroom_seconds"].is_u64()
    });
    assert!(source["capture"]["wal"]["headroom_seconds"].as_u64() > Some(0), "{source:#}");
    eventually(limit(), "the metric", || when(daemon.get("/metrics").ok()?.1.contains(METRIC)));
    let config = stage.home.config_file().display().to_string();
    let (_, out, err) = stage.home.run(&["status", "--config", &config]);
    let row = out.lines().skip_while(|line| !line.contains("~HEADROOM")).nth(1);
    assert!(row.is_some_and(|row| row.starts_with("shop") && !row.ends_with('-')), "{out}{err}");
    daemon.stop();
}
