//! Rows that admission refuses: corrected in their table, or replayed as dead letters.

use super::*;
use crate::support::Advice;

const ROUTED: &str = r#"tables = ["orders"]
[sources.shop.routing]
topic_column = "note"
strip_routing_columns = true
default_stream = "$stream"
default_topic = "other"
[sources.shop.routing.admission]
mode = "denylist"
denylist = [{ stream = "*", topic = "denied" }]
"#;

#[test]
fn a_held_row_is_delivered_after_its_correction_in_the_table() {
    let stage = stage_with(&format!("{ORDERS}; insert into orders values (1, 'denied')"), ROUTED);
    let mut daemon = stage.start();
    let source = stage.reason(&mut daemon, "destination_refused");
    stage.pg.sql("update orders set note = 'orders'");
    let advice = Advice::of(&source).choose("correct the row");
    let mut daemon = advice.follow(&stage.home, Some(daemon), None).expect("a daemon");
    expect(&stage, &mut daemon, [1]);
    stage.reason(&mut daemon, "");
}

#[test]
fn a_dead_letter_is_replayed_to_the_topic_in_its_column() {
    let dead = r#"on_admission_failure = "dead_letter"
                  dead_letter = { stream = "$stream", topic = "dead" }"#;
    let sql = format!("{ORDERS}; insert into orders values (1, 'orders')");
    let stage = stage_with(&sql, &(ROUTED.replace("denied", "orders") + dead));
    let mut daemon = stage.start();
    stage.wait_for(&mut daemon, "dead", 1);
    let file = stage.home.config_file();
    let text = std::fs::read_to_string(&file).expect("the configuration");
    std::fs::write(&file, text.replace("topic = \"orders\"", "topic = \"denied\""))
        .expect("written");
    let (code, out, err) =
        stage.home.run(&["dead-letters", "replay", "--config", &file.to_string_lossy()]);
    assert_eq!(code, 0, "{out}{err}");
    expect(&stage, &mut daemon, [1]);
}

#[test]
fn a_row_without_a_payload_is_shown_as_dropped() {
    let keys = "tables = ['orders']\nstream = '$stream'\ntopic = 'orders'\n\
                payload_column = 'note'\npayload_format = 'text'";
    let stage = stage_with(&format!("{ORDERS}; insert into orders values (1, '')"), keys);
    let daemon = stage.start();
    daemon.says("messages dropped (without_payload)");
}
