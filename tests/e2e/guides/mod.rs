//! Runs the guides' own fenced blocks, in order, and checks what they achieve.

mod coordination;
mod gateway;
mod moves;
mod outbox;
mod page;
mod places;
mod postgres_failover;
mod reader;
mod snapshot;
mod sources;
mod topologies;

use std::fs;
use std::ops::Range;

use serde_json::{Value, json};
use tidegate::batch::TopicName;
use tidegate::loopback::Message;

use crate::support::stage::{Got, got_in, limit};
use crate::support::{Cluster, Postgres, compare, eventually, when};
use page::Page;
use reader::Reader;

/// The guides that no test follows, and why.
const UNTESTED: [(&str, &str); 2] = [
    ("install", "its commands change the host; scripts/package checks what they install"),
    ("managed-postgres", "it has no commands; the Postgres tests follow the advice of `check`"),
];
const PARTITIONS: u32 = 4;
const RUN: &str = "tidegate run --config tidegate.toml";

fn orders(topic: &str) -> TopicName {
    TopicName::new("orders", topic)
}

fn write(cluster: &dyn Cluster, topic: &str, partition: u32, numbers: Range<u64>) {
    let message = |number: u64| Message {
        id: (u128::from(partition + 1) << 64) + u128::from(number),
        origin_timestamp: 1_700_000_000_000_000,
        payload: number.to_string().into(),
        user_headers: Default::default(),
    };
    cluster.append(&orders(topic), partition, &numbers.map(message).collect::<Vec<_>>());
}

/// The topics that the guides expect upstream, with 250 messages in each partition.
fn fill_upstream(reader: &Reader) {
    let up = &*reader.brokers.pair.up;
    for (topic, partitions) in [("events", PARTITIONS), ("audit", 1)] {
        up.create_topic(&orders(topic), partitions);
        (0..partitions).for_each(|partition| write(up, topic, partition, 0..250));
    }
}

#[track_caller]
fn assert_copied(reader: &Reader, from: &str, to: &str, partitions: u32) {
    let (up, down) = (&*reader.brokers.pair.up, &*reader.brokers.pair.down);
    let (from, to) = (orders(from), orders(to));
    eventually(limit(), "the copy", || {
        when(down.total(&to, partitions) >= up.total(&from, partitions))
    });
    let report = compare(up, &from, down, &to, partitions);
    assert!(report.is_exact(), "{report}");
}

/// Waits for exactly `count` messages in a destination topic.
#[track_caller]
fn arrived(reader: &Reader, stream: &str, topic: &str, count: usize) -> Vec<Got> {
    let name = TopicName::new(stream, topic);
    let got = eventually(limit(), &format!("{count} messages in {name}"), || {
        Some(got_in(&*reader.brokers.pair.down, &name).concat()).filter(|got| got.len() >= count)
    });
    assert_eq!(got.len(), count, "{name}");
    got
}

fn is_running(source: &Value) -> bool {
    source["status"] == "Running"
}

/// A reader with a database that asks for passwords.
fn with_postgres(test: &str) -> Option<Reader> {
    let postgres = Postgres::start();
    postgres.set_hba(&["host all all 127.0.0.1/32 scram-sha-256"]);
    Reader::new(test, Some(postgres))
}

/// The blocks of a reference page from this section on, which continue a guide.
fn reference(name: &str, heading: &str) -> Page {
    Page::open(&format!("reference/{name}")).split(heading).1
}

/// A reader who has set up the mirror, and the rest of that guide.
fn with_mirror(test: &str) -> Option<(Reader, Page)> {
    let mut reader = Reader::new(test, None)?;
    let mut page = Page::open("guides/mirror");
    fill_upstream(&reader);
    reader.follow(&mut page, "Set up a mirror", 4);
    Some((reader, page))
}

/// A reader who has set up the capture, and the rest of that guide.
fn with_capture(test: &str) -> Option<(Reader, Page)> {
    let mut reader = with_postgres(test)?;
    let mut page = Page::open("guides/capture");
    let explained = reader.follow(&mut page, "Set up a capture", 4);
    assert!(explained.contains("signup"), "{explained}");
    reader.follow(&mut page, "Set up a capture", 4);
    Some((reader, page))
}

#[test]
fn every_guide_has_a_test_or_a_reason() {
    let files = |dir| fs::read_dir(dir).expect("a directory").map(|it| it.expect("a file").path());
    let code = files("tests/e2e/guides").map(|path| fs::read_to_string(path).expect("code"));
    let code: String = code.collect();
    let names = files("docs/guides").filter_map(|it| Some(it.file_stem()?.to_str()?.to_owned()));
    let mut untested: Vec<_> =
        names.filter(|it| !code.contains(&format!("\"guides/{it}\""))).collect();
    untested.sort();
    assert_eq!(untested, UNTESTED.map(|it| it.0), "follow a new guide in a test");
}

#[test]
fn mirror_a_cluster() {
    let Some((mut reader, page)) = with_mirror("mirror_a_cluster") else { return };
    assert_copied(&reader, "events", "events", PARTITIONS);
    assert_copied(&reader, "audit", "audit-copy", 1);
    reader.stop();
    page.assert_all_ran();
}

#[test]
fn route_a_postgres_table() {
    let Some((mut reader, mut page)) = with_capture("route_a_postgres_table") else { return };
    let signup = arrived(&reader, "shop", "signup", 1).remove(0).payload;
    let row = json!({"id": 1, "event_type": "signup", "user_id": "u7", "body": {"plan": "free"}});
    assert_eq!(signup["data"], row);
    let mut login = arrived(&reader, "shop", "login", 1).remove(0).payload;
    reader.shell("tidegate status --config tidegate.toml --wait-caught-up --timeout 2m");
    let example: Value = serde_json::from_str(&page.take("Messages").text).expect("JSON");
    login["timestamp"] = example["timestamp"].clone();
    assert_eq!(login, example);
    reader.stop();
    let heading = "An example of admission";
    reader.follow(&mut reference("captures", heading), heading, 1);
    reader.shell(&format!("tidegate check --config tidegate.toml\n{RUN}"));
    reader.sql("SET ROLE app; INSERT INTO events VALUES (3, 'logout', 'u7', '{}')");
    arrived(&reader, "shop", "logout", 1);
    assert_eq!(got_in(&*reader.brokers.pair.down, &TopicName::new("shop", "logout")).len(), 4);
    reader.stop();
    page.assert_all_ran();
}

#[test]
fn receive_webhooks() {
    let Some(mut reader) = Reader::new("receive_webhooks", None) else { return };
    let mut page = Page::open("guides/webhooks");
    reader.follow(&mut page, "Set up a listener", 4);
    assert_eq!(arrived(&reader, "webhooks", "events", 1)[0].raw, br#"{"hello":1}"#);
    reader.stop();
    reader.follow(&mut page, "GitHub", 3);
    reader.stop();
    let mut others = reference("webhooks", "Stripe and Slack");
    reader.follow(&mut others, "Stripe and Slack", 1);
    reader.shell(RUN);
    let replies = reader.follow(&mut others, "Stripe and Slack", 1);
    assert!(replies.ends_with(r#"{"challenge":"abc"}"#), "{replies}");
    for (stream, topic, payload) in [
        ("github", "push", r#"{"repository":{"id":1}}"#),
        ("stripe", "invoices", r#"{"type":"invoice.paid","data":{"object":{}}}"#),
        ("slack", "messages", r#"{"event":{"type":"message"}}"#),
    ] {
        assert_eq!(arrived(&reader, stream, topic, 1)[0].raw, payload.as_bytes());
    }
    reader.stop();
    page.assert_all_ran();
}

#[test]
fn run_in_production() {
    let Some(mut reader) = Reader::new("run_in_production", Some(Postgres::start())) else {
        return;
    };
    let mut page = Page::open("guides/production");
    fill_upstream(&reader);
    // The block that needs root creates these.
    for dir in ["etc/tidegate", "var/lib/tidegate"] {
        fs::create_dir_all(reader.home.path().join(dir)).expect("a directory");
    }
    reader.follow(&mut page, "Install and start", 3);
    assert_copied(&reader, "events", "events", PARTITIONS);
    reader.follow(&mut page, "Probes", 1);
    reader.stop();

    // The slot comes first, because its creation waits for open transactions.
    reader.sql("SELECT pg_create_logical_replication_slot('tidegate_shop', 'pgoutput')");
    reader.sql("BEGIN; CREATE TABLE a (); PREPARE TRANSACTION 'forgotten'");
    let mut session = reader.postgres().session("postgres");
    session.sql("BEGIN; CREATE TABLE b ()");
    let heading = "WAL held by a transaction";
    let found = reader.follow(&mut reference("captures", heading), heading, 1);
    assert!(found.contains("|idle in transaction|") && found.contains("forgotten|"), "{found}");
    reader.follow(&mut page, "Planned changes", 1);
    assert_eq!(reader.sql("SELECT count(*) FROM pg_replication_slots"), "0\n");
    page.assert_all_ran();
}

#[test]
fn recover_a_mirror() {
    let Some((mut reader, _)) = with_mirror("recover_a_mirror") else { return };
    let mut page = Page::open("guides/recovery");
    let pair = reader.brokers.pair.clone();
    write(&*pair.up, "events", 0, 250..3300);
    write(&*pair.up, "events", 3, 250..4711);
    assert_copied(&reader, "events", "events", PARTITIONS);
    reader.stop();

    fs::remove_dir_all(reader.home.state_dir()).expect("the state");
    fs::create_dir(reader.home.state_dir()).expect("a directory");
    reader.shell(RUN);
    let advice = reader.follow(&mut page, "Find and end a stop", 1);
    assert!(advice.contains("tidegate state rebuild"), "{advice}");
    reader.stop();
    reader.follow(&mut page, "Find and end a stop", 2);
    write(&*pair.up, "events", 1, 250..260);
    assert_copied(&reader, "events", "events", PARTITIONS);
    reader.stop();

    let report = reader.follow(&mut page, "Rebuild a mirror's position", 1);
    assert!(report.contains("unchanged"), "{report}");

    for (partition, end) in [(0, 3300), (3, 4711)] {
        write(&*pair.down, "events", partition, 9000..9005);
        write(&*pair.up, "events", partition, end..end + 10);
    }
    reader.follow(&mut page, "Name the position", 1);
    reader.shell(RUN);
    arrived(&reader, "orders", "events", 3315 + 260 + 250 + 4726);
    reader.stop();

    reader.follow(&mut page, "Reset a position", 1);
    reader.shell(RUN);
    reader.source("a stop of the reset partition alone", |source| {
        let feeds = source["feeds"].as_array().into_iter().flatten();
        let others: Vec<_> = feeds.filter(|feed| !is_running(feed)).collect();
        matches!(others[..], [it] if it["partition"] == 3 && it["reason"] == "nonempty_destination")
    });
    reader.stop();
    page.assert_all_ran();
}

#[test]
fn recover_a_capture() {
    let Some((mut reader, _)) = with_capture("recover_a_capture") else { return };
    let mut page = Page::open("guides/recover-capture");
    let insert = |reader: &mut Reader, id: u32, topic: &str| {
        reader.sql(&format!(
            "SET ROLE app; INSERT INTO events VALUES ({id}, '{topic}', 'u7', '{{}}')"
        ));
    };
    reader.stop();
    eventually(limit(), "the slot's release", || {
        let drop = "SELECT pg_drop_replication_slot('tidegate_shop')";
        reader.postgres().try_sql_in("shop", drop).ok()
    });
    insert(&mut reader, 3, "later");
    reader.follow(&mut page, "Accept a gap", 1);
    reader.source("a gap record", |it| is_running(it) && it["capture"]["gaps"] == 1);
    insert(&mut reader, 4, "later");
    arrived(&reader, "shop", "later", 1);

    insert(&mut reader, 5, &"no topic has so long a name ".repeat(10));
    reader.source("a held row", |source| source["reason"] == "destination_refused");
    let asked = reader.follow(&mut page, "Abandon a batch", 1);
    // The server's own transactions can add batches without rows.
    assert!(asked.contains("key {\"id\":5}") && asked.contains("[y/N]"), "{asked}");
    reader.source("a gap record", |it| is_running(it) && it["capture"]["gaps"] == 2);

    reader.follow(&mut page, "Replace a table", 1);
    insert(&mut reader, 6, "later");
    reader.sql("SET ROLE app; DELETE FROM events");
    let rows = arrived(&reader, "shop", "later", 3);
    let ids: Vec<_> = rows.iter().map(|row| row.payload["data"]["id"].as_u64()).collect();
    assert_eq!(ids, [Some(4), Some(6), None]);
    reader.stop();
    page.assert_all_ran();
}
