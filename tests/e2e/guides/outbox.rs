//! The guide to the transactional outbox.

use serde_json::json;

use super::{Page, Reader, arrived};
use crate::support::{Postgres, eventually, stage::limit, when};

#[test]
fn publish_through_each_kind_of_outbox() {
    let postgres = Postgres::start();
    postgres.set_hba(&["host all all 127.0.0.1/32 scram-sha-256"]);
    let Some(mut reader) = Reader::new("publish_through_each_kind_of_outbox", Some(postgres))
    else {
        return;
    };
    let mut page = Page::open("guides/outbox");
    reader.follow(&mut page, "Prepare", 2);
    reader.follow(&mut page, "By a captured table", 2);
    reader.follow(&mut page, "By logical message", 1);
    reader.follow(&mut page, "By polling", 2);
    reader.follow(&mut page, "Publish", 3);
    assert_eq!(arrived(&reader, "shop", "payments", 1)[0].raw, br#"{"order": 7, "due": 19.90}"#);
    for (topic, event_type) in [("orders", "placed"), ("mail", "confirmation")] {
        let event = arrived(&reader, "shop", topic, 1).remove(0);
        assert_eq!((&event.payload, event.text("event_type")), (&json!({"order": 7}), event_type));
        assert_eq!((event.id >> 76) & 15, 4, "the version of a random UUID");
    }
    eventually(limit(), "an empty outbox", || {
        when(reader.sql("TABLE mail_outbox").trim().is_empty())
    });
    reader.stop();
    page.assert_all_ran();
}
