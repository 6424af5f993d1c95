//! Tests `message_prefixes`, the destination of each prefix, and the keys that conflict with them.

use crate::config::{Config, RoutedPlan, SystemSecrets};

const LISTED: &str = "message_prefixes = [\"outbox\", \"audit\"]\n";
const BOUND: &str = "stream = \"s\"\ntopic = \"t\"\n";

fn parse(kind: &str, keys: &str) -> Result<RoutedPlan, String> {
    let text = format!(
        "[daemon]\nstate_dir = \"/s\"\n[clusters.b]\naddress = \"10.0.0.2:1\"\ntoken = \"t\"\n\
         [sources.shop]\nkind = \"postgres_{kind}\"\nto = \"b\"\n\
         connection = \"postgresql://u:p@db/shop?sslmode=disable\"\n{keys}"
    );
    let config = Config::parse(&text, "t.toml", &SystemSecrets);
    config.map(|mut config| config.routed.remove(0)).map_err(|errors| errors.to_string())
}

#[test]
fn each_prefix_has_a_destination() {
    let entry = "routing.by_prefix.audit = { stream = \"a\", topic = \"log\" }";
    for (keys, expected) in [
        (format!("{BOUND}tables = []"), ["s/t", "s/t"]),
        ("routing.default_stream = \"d\"".to_owned(), ["d/outbox", "d/audit"]),
        (format!("routing.default_stream = \"d\"\n{entry}"), ["d/outbox", "a/log"]),
    ] {
        let plan = parse("cdc", &format!("{LISTED}{keys}")).unwrap().delivery;
        let found: Vec<String> = plan.by_prefix.iter().map(|(_, to)| to.to_string()).collect();
        assert_eq!(found, expected);
        assert!(plan.by_prefix.iter().all(|(_, to)| plan.literals().contains(to)));
    }
}

#[test]
fn streaming_is_off_for_messages_and_for_debezium() {
    for (keys, is_on) in [("", true), (LISTED, false), ("envelope = \"debezium\"", false)] {
        let plan = parse("cdc", &format!("{BOUND}tables = [\"a\"]\nstreaming = \"on\"\n{keys}"));
        assert_eq!(plan.unwrap().capture().unwrap().streaming, is_on, "{keys}");
    }
}

#[test]
fn mistakes_are_refused_by_name() {
    let entry =
        |prefix| format!("routing.by_prefix.{prefix} = {{ stream = \"a\", topic = \"b\" }}\n");
    let listing = |list: &str| format!("{BOUND}message_prefixes = [{list}]");
    let table = "tables = [\"a\"]\n";
    let lines = "decoder = \"test_decoding\"\n";
    let debezium = format!("{BOUND}{table}envelope = \"debezium\"\n");
    for (kind, keys, words) in [
        ("cdc", listing("\"tidegate.x\""), "is reserved"),
        ("cdc", listing("\"a\", \"a\""), "is listed twice"),
        ("cdc", listing("\"a*\""), "is a pattern"),
        ("cdc", listing("\"\""), "is not a valid prefix"),
        ("cdc", listing(&format!("{:?}", "x".repeat(256))), "is not a valid prefix"),
        ("cdc", listing(&"\"a\",".repeat(1025)), "1025 prefixes"),
        ("cdc", listing(""), "the tables to capture"),
        ("cdc", format!("{LISTED}{BOUND}{lines}"), "set for test_decoding"),
        ("cdc", format!("{debezium}{lines}"), "set for test_decoding"),
        ("cdc", format!("{LISTED}{}", entry("audit")), "\"outbox\" has no destination"),
        ("cdc", format!("{LISTED}{}", entry("x")), "is not in message_prefixes"),
        ("cdc", format!("{LISTED}{BOUND}{}", entry("audit")), "next to routing.by_prefix"),
        ("poll", format!("{table}{}", entry("x")), "by_prefix without message_prefixes"),
        ("poll", debezium.clone(), "debezium"),
    ] {
        let error = parse(kind, &keys).unwrap_err();
        assert!(error.contains(words), "{keys}: {error}");
    }
}
