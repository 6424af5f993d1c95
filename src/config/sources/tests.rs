//! Tests the rules for the names of sources, and the keys of a `random` source.

use super::random::RandomPlan;
use super::*;
use crate::config::{Config, SystemSecrets};

const CLUSTERS: &str = "[daemon]\nstate_dir = \"/s\"\n\
    [clusters.a]\naddress = \"10.0.0.1:1\"\ntoken = \"t\"\n\
    [clusters.b]\naddress = \"10.0.0.2:1\"\ntoken = \"t\"\n";
const RANDOM: &str = "[sources.load]\nkind = \"random\"\nto = \"b\"\n";
const BOUND: &str = "stream = \"s\"\ntopic = \"t\"\n";

fn parse(keys: &str) -> Result<Config, String> {
    let text = format!("{CLUSTERS}{RANDOM}{keys}");
    Config::parse(&text, "t.toml", &SystemSecrets).map_err(|errors| errors.to_string())
}

fn random(keys: &str) -> (Arc<DeliveryPlan>, RandomPlan) {
    let plan = parse(&format!("{BOUND}{keys}")).unwrap().routed.remove(0);
    let SourcePlan::Random(random) = plan.source else { panic!("kind {}", plan.kind) };
    (plan.delivery, random)
}

#[test]
fn source_keys_are_safe_in_file_names() {
    for good in ["a", "orders-2_x", &"z".repeat(64)] {
        assert!(is_source_key(good), "{good}");
    }
    for bad in ["", "..", "a/b", "a.b", "A", "ö", "a b", "a\0", &"z".repeat(65)] {
        assert!(!is_source_key(bad), "{bad:?}");
    }
}

#[test]
fn a_random_source_has_defaults_and_the_delivery_keys() {
    let (delivery, plan) = random("");
    let interval = Duration::from_secs(1);
    assert_eq!(plan, RandomPlan { interval, messages: 10..50, payload_size: 100, max_count: None });
    assert_eq!(delivery.routing.literals(), [TopicName::new("s", "t")]);

    let (delivery, plan) = random(
        "interval = \"0s\"\nmessages_range = [5, 5]\npayload_size = 0\nmax_count = 7\n\
         max_in_flight_batches = 3\ntopic_defaults = { partitions_count = 4 }",
    );
    let interval = Duration::ZERO;
    assert_eq!(plan, RandomPlan { interval, messages: 5..6, payload_size: 0, max_count: Some(7) });
    assert_eq!(delivery.max_in_flight_batches, 3);
    assert_eq!(delivery.routing.topic_defaults.partitions_count, 4);
}

#[test]
fn a_segment_must_fit_the_server_and_the_size_limit() {
    let keys = |table: &str, size: &str| {
        format!("{table} = {{ max_topic_size = \"64MiB\", segment_size = {size} }}")
    };
    for table in ["topic_defaults", "routing.topic_defaults"] {
        assert_eq!(random(&keys(table, "\"64MiB\"")).0.segment_size, Some(64 << 20));
        assert_eq!(random(&keys(table, "1048576")).0.segment_size, Some(1 << 20));
    }
    let read = |size| parse(&format!("{BOUND}{}", keys("topic_defaults", size)));
    assert_eq!(read("\"server_default\"").unwrap().warnings.len(), 1);
    for (size, expected) in [
        ("\"128MiB\"", "max_topic_size is 64MiB, segment_size is 128MiB"),
        ("\"10MB\"", "a multiple of 512"),
        ("\"512KiB\"", "1MiB to 1GiB"),
        ("true", "segment_size"),
    ] {
        let error = read(size).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn each_bad_key_of_a_random_source_is_one_error() {
    for (keys, expected) in [
        ("messages_range = [9, 3]", "messages_range: [9, 3] is reversed"),
        ("messages_range = [1, 1000001]", "is too large"),
        ("messages_range = [0, 0]", "never gives a message"),
        ("messages_range = [0, 1]", "never gives a message"),
        ("messages_range = [1]", "is not two numbers"),
        ("messages_range = [1, 2, 3]", "is not two numbers"),
        ("messages_range = [-1, 3]", "the integer -1"),
        ("messages_range = [1, \"3\"]", "a string"),
        ("messages_range = 5", "the integer 5"),
        ("payload_size = 131073", "from 0 to 131072"),
        ("max_count = 0", "of 1 or more"),
        ("interval = 5", "add a unit"),
        ("intervall = \"1s\"", "did you mean \"interval\"?"),
        ("routing = { topic_column = \"c\" }", "topic_column: the source has no columns"),
    ] {
        let error = parse(&format!("{BOUND}{keys}")).unwrap_err();
        assert!(error.contains(expected) && error.lines().count() == 3, "{keys}: {error}");
    }
    let error = parse("stream = \"s\"").unwrap_err();
    assert!(error.contains("sources.load.topic: stream without topic"), "{error}");
}

#[test]
fn a_random_source_may_not_write_to_the_topic_of_a_mirror() {
    let mirror = "[sources.m]\nkind = \"iggy\"\nfrom = \"a\"\nto = \"b\"\n\
                  include = [{ stream = \"s\", topic = \"t\" }]";
    let error = parse(&format!("{BOUND}{mirror}")).unwrap_err();
    assert!(error.contains("sources.load: ") && error.contains("already writes to s/t"), "{error}");
}

#[test]
fn exactly_once_is_off_by_default_and_refused_where_it_cannot_hold() {
    assert_eq!(random("").0.exactly_once, None);
    assert!(random("exactly_once = true").0.exactly_once.is_some());
    let scope = |keys: &str| {
        let source = "[sources.c]\nkind = 'postgres_cdc'\nto = 'b'\nexactly_once = true\n\
                      connection = 'postgresql://u@db/shop'\ntables = ['public.t']";
        let config = parse(&format!("{BOUND}{source}\nstream = 'c'\ntopic = 'c'\n{keys}")).unwrap();
        config.routed.iter().find_map(|it| it.delivery.exactly_once).unwrap()
    };
    assert_eq!(scope(""), scope("retry_interval = '2s'"));
    assert_ne!(scope(""), scope("publication = 'other'"));
    let hooks =
        format!("{BOUND}[sources.h]\nkind = 'http'\nto = 'b'\nexactly_once = true\n{BOUND}");
    let error = parse(&hooks).unwrap_err();
    assert!(error.contains("\"http\" cannot tell a repeat from a new message"), "{error}");
}
