//! `kind = "elasticsearch"` against a real OpenSearch, which `scripts/opensearch` starts.

use std::ops::Range;

use serde_json::{Value, json};

use super::{Rig, wait_for_words};
use crate::support::unique;

fn put(url: &str, content_type: &str, body: &str) {
    let agent = ureq::Agent::from(ureq::Agent::config_builder().proxy(None).build());
    let mut reply = agent.put(url).content_type(content_type).send(body).expect("a reply");
    let reply = reply.body_mut().read_to_string().expect("a body");
    assert!(!reply.contains("\"errors\":true"), "{reply}");
}

/// Writes each document under its index and id.
fn write(url: &str, documents: impl IntoIterator<Item = (String, u64, Value)>) {
    let lines = documents.into_iter().map(|(index, id, document)| {
        format!("{}\n{document}\n", json!({ "index": { "_index": index, "_id": id.to_string() } }))
    });
    put(&format!("{url}/_bulk?refresh=true"), "application/x-ndjson", &lines.collect::<String>());
}

#[test]
#[ignore = "needs a server: run scripts/opensearch"]
fn ties_across_shards_and_indices_are_delivered_once() {
    let url = std::env::var("TIDEGATE_TEST_OPENSEARCH").expect("the server's URL");
    for kind in ["date", "date_nanos"] {
        let rig = Rig::new();
        let name = unique("events").to_lowercase();
        let index = |number: u64| format!("{name}-{}", number % 2);
        let mappings = json!({ "properties": { "event.at": { "type": kind } } });
        let settings = json!({ "number_of_shards": 2, "number_of_replicas": 0 });
        let body = json!({ "settings": settings, "mappings": mappings }).to_string();
        (0..2).for_each(|it| put(&format!("{url}/{}", index(it)), "application/json", &body));
        put(&format!("{url}/{name}-empty"), "application/json", "{}");
        // Both indices have the same ids, and 20 documents have each timestamp.
        let wanted = |numbers: Range<u64>| {
            numbers.map(|n| {
                let at = format!("2020-01-01T00:00:{:02}.123456789Z", n / 20);
                (index(n), n / 2, json!({ "event": { "at": at }, "value": n, "level": 1 }))
            })
        };
        write(&url, wanted(0..60));
        let others = [
            json!({ "level": 1 }),
            json!({ "level": 1, "event": { "at": "2200-01-01T00:00:00Z" } }),
            json!({ "level": 2, "event": { "at": "2020-01-01T00:00:00Z" } }),
        ];
        write(&url, others.into_iter().zip(1_000..).map(|(it, id)| (index(0), id, it)));
        let keys = format!(
            "kind = 'elasticsearch'\nurl = '{url}'\nindex = '{name}-*'\nbatch_size = 7\n\
             lag = '1s'\npolling_interval = '200ms'\ntimeout = '1m'\n\
             query = {{ term = {{ level = 1 }} }}\n"
        );
        rig.configure(&keys);
        let (code, said) = rig.check();
        assert!(code != 0 && said.contains("must map timestamp_field"), "{said}");
        rig.configure(&format!("{keys}timestamp_field = 'event.at'"));
        let daemon = rig.start();
        rig.assert_delivered(&daemon, 60);
        daemon.stop();
        write(&url, wanted(60..100));
        rig.assert_delivered(&rig.start(), 100);
    }
}

#[test]
#[ignore = "needs a server: run scripts/opensearch"]
fn a_late_document_is_read_within_the_look_back_and_reported_beyond_it() {
    let url = std::env::var("TIDEGATE_TEST_OPENSEARCH").expect("the server's URL");
    let rig = Rig::new();
    let name = unique("late").to_lowercase();
    let document = |n: u64, at: &str| {
        let at = format!("2020-01-01T00:{at}Z");
        (name.clone(), n, json!({ "@timestamp": at, "value": n, "rank": 1 }))
    };
    write(&url, (0..).zip(["01:00", "03:00", "05:00", "07:00"]).map(|(n, at)| document(n, at)));
    put(&format!("{url}/{name}-empty"), "application/json", "{}");
    rig.configure(&format!(
        "kind = 'elasticsearch'\nurl = '{url}'\nindex = '{name}*'\nbatch_size = 3\n\
         polling_interval = '200ms'\ntimeout = '1m'\ntiebreaker_field = 'rank'"
    ));
    let daemon = rig.start();
    rig.assert_delivered(&daemon, 4);
    write(&url, [document(4, "06:30")]);
    rig.assert_delivered(&daemon, 5);
    write(&url, [document(5, "02:00")]);
    wait_for_words(&daemon, &["rows_missed", "1 rows appeared behind"]);
}

#[test]
#[ignore = "needs a server: run scripts/opensearch"]
fn indices_with_both_types_of_timestamp_skip_nothing() {
    let url = std::env::var("TIDEGATE_TEST_OPENSEARCH").expect("the server's URL");
    let rig = Rig::new();
    let name = unique("mixed").to_lowercase();
    let index = |number: u64| format!("{name}-{}", number % 2);
    for (number, kind) in (0..).zip(["date_nanos", "date"]) {
        let body = json!({ "mappings": { "properties": { "@timestamp": { "type": kind } } } });
        put(&format!("{url}/{}", index(number)), "application/json", &body.to_string());
    }
    let document = |n: u64| {
        let at = format!("2020-01-01T00:00:{:02}.123Z", n / 4);
        (index(n), n, json!({ "@timestamp": at, "value": n }))
    };
    write(&url, [document(0)]);
    rig.configure(&format!(
        "kind = 'elasticsearch'\nurl = '{url}'\nindex = '{name}-*'\nbatch_size = 3\n\
         polling_interval = '200ms'\ntimeout = '1m'"
    ));
    let daemon = rig.start();
    rig.assert_delivered(&daemon, 1);
    daemon.stop();
    write(&url, (1..30).map(document));
    rig.assert_delivered(&rig.start(), 30);
}
