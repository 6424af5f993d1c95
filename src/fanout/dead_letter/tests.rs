//! The routing of dead letters under a changed configuration.

use std::convert::Infallible;

use super::*;
use crate::config::{Config, SystemSecrets, describe};
use crate::fanout::admission::write_reason_headers;
use crate::fanout::producer::Producer;
use crate::fanout::route::Columns;
use crate::iggy_wire::assemble::LeftOut;

const ROW: &str = r#"{"data":{"kind":"login","tenant":"acme","part":3,"none":null}}"#;

/// Routes a letter of `postgres_poll` with these headers, under a `[routing]` with these keys.
fn route(routing: &str, headers: &[(&str, &str)]) -> Result<String, String> {
    let text = describe::starter("postgres_poll", "/s").unwrap();
    let text = text.replace("stream = \"shop\"\ntopic = \"outbox\"\n", "");
    let text = format!(
        "{text}\n[sources.poll.routing]\ndefault_stream = 's'\ndefault_topic = 't'\n{routing}"
    );
    let config = Config::parse(&text, "t.toml", &SystemSecrets).unwrap_or_else(|it| panic!("{it}"));
    let usual = [
        ("tidegate_stream", "old"),
        ("tidegate_topic", "stripped"),
        (SOURCE, "poll"),
        (TABLE, "public.outbox"),
        (ROUTED_BY, "topic_column=gone"),
        (PARTITION, "any"),
    ];
    let reason = headers.iter().find(|(key, _)| *key == REASON).unwrap_or(&(REASON, "unknown"));
    let others = headers.iter().filter(|(key, _)| *key != REASON);
    let mut encoded = Vec::new();
    for (key, value) in [reason].into_iter().chain(others).chain(&usual) {
        encode_header(&mut encoded, key, value);
    }
    let row =
        [("kind", Some("login")), ("tenant", Some("acme")), ("part", Some("3")), ("none", None)];
    let hashes =
        row.map(|(name, text)| proof::hash(name, text.map(str::as_bytes), proof::Spelling::Same));
    encode_header(&mut encoded, "tidegate_columns.0", &hashes.concat());
    let routed =
        DeadLetterMessage::parse(ROW.as_bytes(), &encoded).route(&config.routed[0].delivery);
    routed.map(|(to, request)| format!("{to} {request:?}")).map_err(str::to_owned)
}

#[test]
fn an_ordinary_row_is_routed_only_by_what_its_headers_prove() {
    let text = describe::starter("postgres_poll", "/s").unwrap();
    let text = text
        .replace("stream = \"shop\"\ntopic = \"outbox\"\n", "header_columns = ['kind', 'key']\n");
    let text = format!(
        "{text}\n[sources.poll.routing]\ndefault_stream = 's'\ndefault_topic = 't'\n\
         topic_column = 'kind'\npartition_key_column = 'key'"
    );
    let config = Config::parse(&text, "t.toml", &SystemSecrets).unwrap_or_else(|it| panic!("{it}"));
    let restorer = LetterRestorer::new(&config.routed[0].delivery);
    let cases: [(&[(&str, &str)], _); 6] = [
        (&[("kind", "paid"), ("key", "7")], Ok("s/paid Proven")),
        (&[("kind", "paid")], Ok("s/paid Missing")),
        // The payload has the column, but nothing proves that its text is the server's.
        (&[], Err(VALUE_NOT_RECORDED)),
        (&[("kind", "t")], Err(VALUE_NOT_RECORDED)),
        (&[("kind", "eu  ")], Err(VALUE_NOT_RECORDED)),
        (&[("kind", "paid"), ("op", "T")], Err("tied_to_topic")),
    ];
    for (headers, expected) in cases {
        let mut encoded = Vec::new();
        for (key, value) in headers {
            encode_header(&mut encoded, key, value);
        }
        let routed = restorer.reroute(&DeadLetterMessage::ordinary(ROW.as_bytes(), &encoded), 1);
        let routed = routed.map(|(message, key)| format!("{} {key:?}", message.to));
        assert_eq!(routed, expected.map(str::to_owned), "{headers:?}");
    }
}

#[test]
fn a_row_follows_the_present_routing_or_stays() {
    let by_id = "partition_key_column = 'part'\npartition_key_encoding = 'partition_id'\n\
                 topic_defaults.partitions_count = 4";
    let denied = "topic_column = 'kind'\n[sources.poll.routing.admission]\nmode = 'denylist'\n\
                  denylist = [{ stream = '*', topic = 'login' }]";
    let identity = [(KEYED_BY, "partition_by=identity"), (PARTITION, "hash 7")];
    for (routing, headers, expected) in [
        ("topic_column = 'gone'", &[][..], Ok("s/stripped Balanced")),
        ("topic_column = 'kind'\nstream_column = 'tenant'", &[], Ok("acme/login Balanced")),
        ("topic_column = 'none'", &[], Ok("s/t Balanced")),
        ("by_table.outbox = { stream = 'a', topic = 'b' }", &[], Ok("a/b Balanced")),
        (by_id, &[], Ok("s/t Id(3)")),
        ("partition_by = 'identity'", &identity, Ok("s/t Hash(7)")),
        ("", &identity, Ok("s/t Balanced")),
        ("topic_column = 'absent'", &[], Err("no_destination")),
        ("partition_key_column = 'absent'", &[], Err("value_not_recorded")),
        (
            "topic_column = 'gone'",
            &[("tidegate_of.column.gone", "unsent")],
            Err("value_not_recorded"),
        ),
        (denied, &[], Err("denylist")),
        ("", &[(REASON, "too_large")], Err("too_large")),
        ("", &[(REASON, "of_a_later_release")], Err("of_a_later_release")),
        (
            "topic_column = 'gone'",
            &[(REASON, "invalid_name"), ("tidegate_stream", "s")],
            Err("invalid_name"),
        ),
    ] {
        let expected = expected.map(str::to_owned).map_err(str::to_owned);
        assert_eq!(route(routing, headers), expected, "{routing} {headers:?}");
    }
}

#[test]
fn an_mqtt_message_follows_its_subscription_before_its_source() {
    let text = describe::starter("mqtt", "/s").unwrap();
    let (source, _) = text.split_once("subscriptions = [").unwrap();
    let text = format!(
        "{source}stream = 's'\ntopic = 't'\n\
         subscriptions = [{{ filter = 'alarms/#', stream = 'sensors', topic = 'alarms' }}]"
    );
    let config = Config::parse(&text, "t.toml", &SystemSecrets).unwrap_or_else(|it| panic!("{it}"));
    for (topic, expected) in [("alarms/door", "sensors/alarms"), ("other", "s/t")] {
        let mut headers = Vec::new();
        for (key, value) in [("mqtt.topic", topic), (REASON, "circuit_open")] {
            encode_header(&mut headers, key, value);
        }
        let (to, _) =
            DeadLetterMessage::parse(b"1", &headers).route(&config.routed[0].delivery).unwrap();
        assert_eq!(to.to_string(), expected);
    }
}

/// A request with these headers, whose payload no transform has read yet.
struct Request(Vec<u8>);

impl Columns for Request {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}

impl SourceMessage for Request {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (1, 0)
    }

    fn write_payload(&mut self, _: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        Ok(())
    }

    fn request_headers(&self) -> &[u8] {
        &self.0
    }

    fn describe(&self) -> String {
        "a request".to_owned()
    }
}

#[test]
fn an_element_or_a_request_follows_a_mapping_that_was_added_since() {
    for selector in ["topic_field = 'kind'", "topic_header = 'X-Kind'"] {
        let text = format!(
            "[daemon]\nstate_dir = 's'\n[clusters.w]\naddress = 'w:1'\ntoken = 't'\n[sources.x]\n\
             kind = 'http'\nto = 'w'\nlisten = '127.0.0.1:1'\ntoken = 't'\n\
             [sources.x.transforms.split]\n\
             [sources.x.transforms.route]\n{selector}\ndefault_stream = 's'\n\
             default_topic = 'rest'\nmapping.login = 'logins'\n\
             [sources.x.transforms.delete_fields]\npaths = ['email']"
        );
        let config = Config::parse(&text, "t.toml", &SystemSecrets).unwrap();
        let plan = &config.routed[0].delivery;
        let route = Producer::new(plan.clone()).bind("", "", &[]).unwrap();
        let mut request = Vec::new();
        let mut headers = Vec::new();
        encode_header(&mut request, "x-kind", "login");
        write_reason_headers(&mut headers, "unknown", b"s", b"rest");
        write_source(&mut headers, plan, "unknown");
        write_unmapped(&mut headers, &TransformedMessage::untransformed(&route, Request(request)));
        let (to, _) =
            DeadLetterMessage::parse(br#"{"kind":"login"}"#, &headers).route(plan).unwrap();
        assert_eq!(to.to_string(), "s/logins", "{selector}");
    }
}

#[test]
fn damaged_headers_yield_a_prefix_of_themselves() {
    let mut rng = fastrand::Rng::with_seed(35);
    let mut headers = Vec::new();
    for key in ["own", REASON, "also own", REASON, SOURCE] {
        encode_header(&mut headers, key, "value");
    }
    let own = DeadLetterMessage::parse(b"", &headers).own_headers;
    assert_eq!(user_headers(own).count(), 3);
    for _ in 0..10_000 {
        let mut damaged = headers[..rng.usize(1..=headers.len())].to_vec();
        let at = rng.usize(..damaged.len());
        damaged[at] = rng.u8(..);
        assert!(damaged.starts_with(DeadLetterMessage::parse(b"", &damaged).own_headers));
    }
}
