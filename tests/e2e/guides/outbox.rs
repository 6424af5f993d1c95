//! The guides to the transactional outbox and to polling, which has the polled outbox.

use serde_json::json;

use super::{Page, RUN, Reader, arrived, reference, with_postgres};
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
fn repair_the_topics_of_an_outbox_after_a_wrong_rule() {
    let Some(mut reader) = with_postgres("repair_the_topics_of_an_outbox") else { return };
    reader.follow_all(Page::open("guides/outbox"));
    let file = reader.home.path().join("tidegate.toml");
    let right = std::fs::read_to_string(&file).expect("the guide's file");
    let rule = "[[sources.captured.routing.rules]]";
    let wrong = right.replacen(rule, &format!("{rule}\ntopic = 'other'\n{rule}"), 1);
    std::fs::write(&file, wrong).expect("written");
    reader.shell("tidegate reload");
    reader.sql(
        "INSERT INTO outbox (aggregate, aggregate_id, event_type, payload) VALUES \
         ('orders', '9', 'placed', '{}'), ('users', '4', 'joined', '{}')",
    );
    let misrouted = arrived(&reader, "shop", "other", 2);
    std::fs::write(&file, right).expect("written");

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
