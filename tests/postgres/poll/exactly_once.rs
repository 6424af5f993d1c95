//! What `exactly_once` leaves out of a poller's replay.

use std::fs;

use super::*;

#[test]
fn a_row_that_returns_to_earlier_values_across_a_crash_is_sent() {
    let table =
        "create table orders (id int primary key, note text, at date not null default now())";
    for (children, expected) in [
        ("", &["A", "B", "other", "A"][..]),
        ("create table child () inherits (orders)", &["A", "B", "other", "A", "other"]),
    ] {
        let keys = "tracking_column = \"at\"\nexactly_once = true";
        let mut stage = stage(&format!("{table}; {children}"), keys);
        stage.cluster += "\nsettle = \"100ms\"";
        stage.pg.sql("insert into orders values (1, 'first')");
        let mut daemon = stage.start();
        let notes = || {
            let got = stage.got("orders").into_iter().map(|it| it.payload["data"]["note"].clone());
            got.filter(|note| note != "first").collect::<Vec<_>>()
        };
        let write = |id: u32, note: &str, count: usize| {
            stage.pg.sql(&format!(
                "insert into orders values ({id}, '{note}') \
                 on conflict (id) do update set note = excluded.note"
            ));
            eventually(limit(), note, || when(notes().len() >= count));
        };
        stage.wait_for(&mut daemon, "orders", 1);
        daemon.kill();
        // The second crash goes back to this checkpoint, which covers none of the rows below.
        let state = stage.home.state_dir().join("shop.0.state");
        let saved = fs::read(&state).expect("a state file");
        let daemon = stage.start();
        write(2, "A", 1);
        write(2, "B", 2);
        write(3, "other", 3);
        daemon.kill();
        fs::write(&state, saved).expect("a state file");
        write(2, "A", 3);
        let daemon = stage.start();
        eventually(limit(), "the replay", || when(notes().len() >= expected.len()));
        polls(&stage, 6);
        assert_eq!(notes(), expected);
        if !children.is_empty() {
            shows(&stage, &daemon, "possible_repeats");
        }
    }
}
