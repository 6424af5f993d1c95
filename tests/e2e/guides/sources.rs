//! The guides that start one kind of source without a database.

use std::any::Any;
use std::os::unix::fs::symlink;
use std::{fs, thread};

use tidegate::batch::TopicName;
use tidegate::loopback::Message;

use super::reader::matches;
use super::{Page, Reader, arrived, is_running};
use crate::mqtt::broker::Broker;
use crate::plugin::EXAMPLES;
use crate::pollers::{self, mock::Mock};
use crate::support::stage::limit;
use crate::support::{Authority, eventually, run_skippable, when};

/// Provides what a page presumes, and returns the server that must outlive the daemon.
type Prepare = fn(&mut Reader, &mut Page) -> Box<dyn Any>;
/// A stream, a topic, the number of its messages, and its last payload, where `…` is any text.
type Topic = (&'static str, &'static str, usize, &'static str);

const GUIDES: [(&str, Prepare, &[Topic]); 8] = [
    ("guides/random", nothing, &[("trial", "messages", 500, "{…}")]),
    ("guides/file", nothing, &[("logs", "app", 2, "ready")]),
    ("guides/iggy-connectors", nothing, &[("shop", "orders", 50, r#"{…"title":"Hello"…}"#)]),
    (
        "guides/mqtt",
        mosquitto,
        &[("sensors", "temperature", 1, "21.5"), ("sensors", "alarms", 1, "open")],
    ),
    ("guides/elasticsearch", elasticsearch, &[("logs", "errors", 3, r#"{…"value":2…}"#)]),
    (
        "guides/influxdb",
        influxdb,
        &[("metrics", "cpu", 3, r#"{"time":…}"#), ("metrics", "all", 3, r#"{…"row":…}"#)],
    ),
    (
        "guides/plugins",
        counter,
        &[
            ("numbers", "even", 500, r#"{"number":998}"#),
            ("numbers", "odd", 500, r#"{"number":999}"#),
        ],
    ),
    (
        "guides/routed-mirror",
        events,
        &[
            ("shop", "payments", 2, "…order.paid…"),
            ("shop", "shipments", 1, "…order.shipped…"),
            ("shop", "other", 1, "…user.created…"),
        ],
    ),
];

fn nothing(_: &mut Reader, _: &mut Page) -> Box<dyn Any> {
    Box::new(())
}

fn mosquitto(reader: &mut Reader, _: &mut Page) -> Box<dyn Any> {
    let mut broker = Broker::new();
    broker.start("allow_anonymous true");
    reader.replace_address("localhost:1883", broker.port.address());
    Box::new(broker)
}

fn elasticsearch(reader: &mut Reader, _: &mut Page) -> Box<dyn Any> {
    let authority = Authority::new("search");
    fs::write(reader.home.path().join("http_ca.crt"), authority.certificate_pem()).expect("a file");
    let mock = Mock::start(Some(&authority.issue(&["127.0.0.1"])), |request| {
        assert_eq!(request.authorization, "Basic dGlkZWdhdGU6c2VjcmV0", "tidegate:secret");
        pollers::search(&request, 3, 0)
    });
    reader.replace_address("localhost:9200", mock.address);
    Box::new(mock)
}

fn influxdb(reader: &mut Reader, _: &mut Page) -> Box<dyn Any> {
    fs::write(reader.home.path().join("influx.token"), pollers::SECRET).expect("a file");
    let mock = Mock::start(None, |request| pollers::influx(&request, 3));
    reader.replace_address("localhost:8086", mock.address);
    reader.replace_address("localhost:8181", mock.address);
    Box::new(mock)
}

fn counter(reader: &mut Reader, page: &mut Page) -> Box<dyn Any> {
    let example = fs::read_to_string("tidegate-source/examples/counter.rs").expect("the example");
    assert_eq!(page.extract("rust"), [example]);
    let release = reader.home.path().join("target/release");
    fs::create_dir_all(&release).expect("a directory");
    symlink(EXAMPLES.canonicalize().expect("the examples"), release.join("examples"))
        .expect("a link");
    Box::new(())
}

fn events(reader: &mut Reader, _: &mut Page) -> Box<dyn Any> {
    let types = ["order.paid", "order.shipped", "user.created", "order.paid"];
    let messages = types.iter().zip(1..).map(|(name, id)| Message {
        id,
        origin_timestamp: 1_700_000_000_000_000,
        payload: format!(r#"{{"event":{{"type":"{name}"}}}}"#).into(),
        user_headers: Default::default(),
    });
    let up = &reader.brokers.pair.up;
    let topic = TopicName::new("shop", "events");
    up.create_topic(&topic, 1);
    up.append(&topic, 0, &messages.collect::<Vec<_>>());
    Box::new(())
}

/// A `json` block of the page must match a last payload.
fn follow(name: &str, prepare: Prepare, topics: &[Topic]) {
    let Some(mut reader) = Reader::new(name, None) else { return };
    let mut page = Page::open(name);
    let _server = prepare(&mut reader, &mut page);
    let mut examples = page.extract("json");
    reader.follow_all(page);
    reader.source("a source that runs", is_running);
    for &(stream, topic, count, _) in topics {
        arrived(&reader, stream, topic, count);
    }
    // A repeat would have arrived by the end of the stop.
    reader.stop();
    for &(stream, topic, count, shown) in topics {
        let last = arrived(&reader, stream, topic, count).remove(count - 1).raw;
        let last = String::from_utf8(last).expect("text");
        assert!(matches(&last, shown), "{stream}/{topic} ends with {last}");
        examples.retain(|example| !matches(&last, example.trim_end()));
    }
    assert!(examples.is_empty(), "no payload is like {examples:?}");
}

#[test]
fn each_source_delivers_as_its_guide_shows() {
    // The name of a thread that panics is that of its guide.
    thread::scope(|scope| {
        for (name, prepare, topics) in GUIDES {
            let thread = thread::Builder::new().name(name.to_owned());
            let body = move || run_skippable(|| follow(name, prepare, topics));
            thread.spawn_scoped(scope, body).expect("a thread");
        }
    });
}

#[test]
fn exactly_once_across_a_kill() {
    let Some(mut reader) = Reader::new("exactly_once_across_a_kill", None) else { return };
    let mut page = Page::open("guides/exactly-once");
    reader.follow(&mut page, "Try it", 2);
    let down = &reader.brokers.pair.down;
    let orders = TopicName::new("shop", "orders");
    eventually(limit(), "a send", || {
        when(down.topic(&orders).is_some() && down.end(&orders, 0) > 0)
    });
    reader.kill();
    reader.follow_all(page);
    reader.stop();
    for (topic, first) in [("orders", 1), ("refunds", 2)] {
        let got = arrived(&reader, "shop", topic, 10_000);
        let numbers = got.iter().map(|it| it.payload["n"].as_u64());
        assert!(numbers.eq((first..=20_000).step_by(2).map(Some)), "{topic}");
        assert!(got.iter().all(|it| it.headers.contains_key("tidegate_once")));
    }
}
