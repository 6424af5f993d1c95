//! The messages of polled rows: their JSON, their columns over time, and their size.

use super::*;

#[test]
fn a_row_has_the_json_of_a_capture_whatever_the_roles_settings() {
    let sql = "create type mood as enum ('ok'); create domain small as int; \
               create table orders (id int primary key, a numeric, b float8, c bytea, \
               d timestamptz, e date, f interval, g jsonb, h int[], i mood[], j small, k text, \
               m bool); \
               alter role postgres set datestyle = 'German'; \
               alter role postgres set timezone = 'Asia/Tokyo'; \
               alter role postgres set bytea_output = 'escape'";
    let mut stage = Stage::new(sql, &format!("tables = [\"orders\"]\n{BOUND}"));
    let mut daemon = stage.streaming();
    stage.pg.sql(
        r#"insert into orders values (1, 1.10, 'NaN', '\x00ff', '2024-01-02 03:04:05.678+00',
           'infinity', '1 day', '{"a": [1]}', '{1,NULL}', '{ok}', 7, E'"\n', null)"#,
    );
    stage.wait_for(&mut daemon, "orders", 1);
    daemon.stop();
    stage.kind = "postgres_poll";
    let got = stage.wait_for(&mut stage.start(), "orders", 2);
    let data = |got: &Got| {
        let text = String::from_utf8_lossy(&got.raw).into_owned();
        text.split_once("\"data\":").expect("a record").1.to_owned()
    };
    assert_eq!(data(&got[1]), data(&got[0]));
    assert_eq!(got[1].payload["operation_type"], "SELECT");
    assert_eq!((got[1].text("table"), got[1].text("op")), ("public.orders", "S"));
}

#[test]
fn columns_follow_the_schema_and_a_lost_tracking_column_is_reported() {
    let stage = stage(ORDERS, "");
    insert(&stage, 1);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [1]);
    stage.pg.sql("alter table orders add extra int default 5, drop updated_at");
    insert(&stage, 1);
    let got = stage.wait_for(&mut daemon, "orders", 2);
    assert_eq!(got[1].payload["data"], serde_json::json!({"id": 2, "note": "n", "extra": 5}));
    stage.pg.sql("alter table orders rename id to number");
    shows(&stage, &daemon, "column_missing");
    stage.pg.sql("alter table orders rename number to id");
    insert(&stage, 1);
    expect(&stage, &mut daemon, 1..=3);
}

#[test]
fn a_large_row_is_sent_and_one_that_fits_no_frame_is_held_and_named() {
    let stage = stage(ORDERS, "");
    stage.pg.sql("insert into orders (note) values (repeat('x', 1 << 20)), ('small')");
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [1, 2]);
    assert!(stage.got("orders")[0].raw.len() > 1 << 20);
    stage.pg.sql("insert into orders (note) values (repeat('x', 65 << 20))");
    stage.reason(&mut daemon, "destination_refused");
    shows(&stage, &daemon, r#"row [\"3\"] of public.orders"#);
}

#[test]
fn rows_larger_than_the_buffers_arrive_whole_within_the_promised_memory() {
    let mut stage = stage(ORDERS, "");
    stage.daemon = "shards = 1\nmax_buffered_bytes = \"14MiB\"".to_owned();
    // The usual request_timeout: a large send that takes its time is not repeated.
    stage.cluster.clear();
    stage.pg.sql(
        "insert into orders (note) values (repeat('x', 40 << 20)), ('y'), (repeat('z', 1 << 20))",
    );
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, [1, 2, 3]);
    daemon.assert_promised_memory(14 << 20, 40 << 20);
    let notes = ["x".repeat(40 << 20), "y".to_owned(), "z".repeat(1 << 20)];
    for (got, note) in stage.got("orders").iter().zip(notes) {
        assert!(got.payload["data"]["note"] == note.as_str(), "a note of {} bytes", note.len());
    }
}
