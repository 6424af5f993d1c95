//! The guides to the transactional outbox and to polling, which has the polled outbox.

use std::fs;

use serde_json::json;

use super::{Page, RUN, Reader, arrived, is_running, reference, with_postgres};
use crate::support::{eventually, stage::limit, when};

#[track_caller]
fn assert_event(reader: &Reader, topic: &str, event_type: &str) {
    let event = arrived(reader, "shop", topic, 1).remove(0);
    assert_eq!((&event.payload, event.text("event_type")), (&json!({"order": 7}), event_type));
    assert_eq!((event.id >> 76) & 15, 4, "the version of a random UUID");
}

#[test]
fn publish_by_a_captured_table_and_by_logical_message() {
    let Some(mut reader) = with_postgres("publish_by_a_captured_table") else { return };
    reader.follow_all(Page::open("guides/outbox"));
    assert_event(&reader, "orders", "placed");
    assert_eq!(arrived(&reader, "shop", "customers", 1)[0].payload, json!({"user": 3}));
    assert_eq!(arrived(&reader, "shop", "orders.large", 1)[0].payload, json!({"total": 5000}));
    assert_eq!(arrived(&reader, "shop", "dead", 1)[0].text("event_type"), "debug.trace");
    reader.stop();

    let heading = "An outbox of logical messages";
    let mut page = reference("postgres-messages", heading);
    reader.follow(&mut page, heading, 2);
    reader.shell(RUN);
    reader.shell("tidegate status emitted --config tidegate.toml --wait-caught-up --timeout 1m");
    reader.follow(&mut page, heading, 1);
    assert_eq!(arrived(&reader, "shop", "payments", 1)[0].raw, br#"{"order": 7, "due": 19.90}"#);
    reader.stop();
}

#[test]
fn the_starter_file_of_an_outbox_runs_without_accepting_a_risk() {
    let Some(mut reader) = with_postgres("the_starter_file_of_an_outbox") else { return };
    reader.follow(&mut Page::open("guides/outbox"), "Capture a table", 2);
    reader.sql("ALTER PUBLICATION tidegate_captured RENAME TO tidegate_outbox");
    let starter = reader.shell("tidegate config init --kind outbox --output -");
    assert!(!starter.contains("accept_risks"), "{starter}");
    // Its comments name addresses that are not the test's.
    let starter = starter.replace("# password = ", "password = ");
    let lines = starter.lines().filter(|line| !line.starts_with('#'));
    let file = Vec::from_iter(lines).join("\n").replace("\".\"", "\"state\"");
    fs::write(reader.home.config_file(), reader.localize(&file)).expect("a file");
    reader.shell(&format!(
        "install -d -m 0700 state\nexport SHOP_PASSWORD=secret\ntidegate check\n{RUN}"
    ));
    reader.source("a stream", is_running);
    reader.sql(
        "SET ROLE app; INSERT INTO outbox (aggregate, aggregate_id, event_type, payload) VALUES \
         (repeat('x', 300), '6', 'misnamed', '{}'), ('orders', '7', 'placed', '{\"order\": 7}'); \
         DELETE FROM outbox",
    );
    assert_event(&reader, "orders", "placed");
    assert_eq!(arrived(&reader, "shop", "dead", 1)[0].text("event_type"), "misnamed");
    reader.stop();
}

#[test]
fn repair_the_topics_of_an_outbox_after_a_wrong_rule() {
    let Some(mut reader) = with_postgres("repair_the_topics_of_an_outbox") else { return };
    reader.follow_all(Page::open("guides/outbox"));
    let file = reader.home.path().join("tidegate.toml");
    let right = fs::read_to_string(&file).expect("the guide's file");
    let rule = "[[sources.captured.routing.rules]]";
    let wrong = right.replacen(rule, &format!("{rule}\ntopic = 'other'\n{rule}"), 1);
    fs::write(&file, wrong).expect("written");
    reader.shell("tidegate reload");
    reader.sql(
        "INSERT INTO outbox (aggregate, aggregate_id, event_type, payload) VALUES \
         ('orders', '9', 'placed', '{}'), ('users', '4', 'joined', '{}')",
    );
    let misrouted = arrived(&reader, "shop", "other", 2);
    fs::write(&file, right).expect("written");

    reader.follow_all(Page::open("guides/reroute"));
    assert_eq!(arrived(&reader, "shop", "orders", 2)[1].id, misrouted[0].id);
    assert_eq!(arrived(&reader, "shop", "customers", 2)[1].id, misrouted[1].id);
    reader.stop();
}

#[test]
fn poll_a_table_and_an_outbox() {
    let Some(mut reader) = with_postgres("poll_a_table_and_an_outbox") else { return };
    reader.follow_all(Page::open("guides/postgres-poll"));
    assert_event(&reader, "mail", "confirmation");
    eventually(limit(), "an empty outbox", || {
        when(reader.sql("TABLE mail_outbox").trim().is_empty())
    });
    reader.stop();
    assert_eq!(
        arrived(&reader, "shop", "orders", 2)[1].payload["data"],
        json!({"id": 2, "total": 5})
    );
}
