//! Tests the keys of an MQTT source, and the parsing and matching of topic filters.

use super::*;
use crate::config::{Config, SystemSecrets};

const BOUND: &str = "stream = \"s\"\ntopic = \"t\"\n";

/// The plans of a source with these keys, and with a `broker_url` unless they have one.
pub(crate) fn parse(keys: &str) -> Result<(Arc<MqttPlan>, Arc<DeliveryPlan>), String> {
    let url = if keys.starts_with("broker_url") { "" } else { "broker_url = \"mqtt://b.invalid\"" };
    let text = format!(
        "[daemon]\nstate_dir = \"/s\"\n[clusters.c]\naddress = \"127.0.0.1:1\"\ntoken = \"t\"\n\
         [sources.m]\nkind = \"mqtt\"\nto = \"c\"\n{url}\n{keys}"
    );
    let config = Config::parse(&text, "test", &SystemSecrets).map_err(|e| e.to_string())?;
    let SourcePlan::Mqtt(plan) = &config.routed[0].source else { panic!("another kind") };
    Ok((plan.clone(), config.routed[0].delivery.clone()))
}

#[test]
fn filters_match_and_overlap_as_the_standard_says() {
    let filter = |text: &str| TopicFilter::parse(text).unwrap();
    for (text, topic, matches) in [
        ("a/#", "a", true),
        ("a/+", "a/", true),
        ("a/+", "a", false),
        ("a/+", "a/b/c", false),
        ("#", "$SYS/x", false),
        ("$SYS/#", "$SYS/x", true),
        ("$share/g/+/b", "a/b", true),
    ] {
        assert_eq!(filter(text).matches(topic.as_bytes()), matches, "{text} {topic}");
    }
    let longer = |names: &[String], levels: &[&str]| -> Vec<String> {
        let each = |name| levels.iter().map(move |level| format!("{name}/{level}"));
        names.iter().flat_map(each).chain(levels.iter().map(|it| (*it).to_owned())).collect()
    };
    let all = |levels: &[&str]| longer(&longer(&longer(&[], levels), levels), levels);
    let topics = all(&["a", "$b"]);
    let filters = all(&["a", "$b", "+", "#"]);
    let filters: Vec<TopicFilter> =
        filters.iter().filter_map(|it| TopicFilter::parse(it).ok()).collect();
    for (a, b) in filters.iter().flat_map(|a| filters.iter().map(move |b| (a, b))) {
        let is_common = |it: &String| a.matches(it.as_bytes()) && b.matches(it.as_bytes());
        assert_eq!(a.overlaps(b), topics.iter().any(is_common), "{a:?} {b:?}");
    }
}

#[test]
fn urls_have_a_scheme_a_host_and_perhaps_a_port() {
    assert_eq!(parse_url("mqtts://b.invalid/"), Some((true, "b.invalid".into(), 8883)));
    assert_eq!(parse_url("tcp://[::1]:7"), Some((false, "::1".into(), 7)));
    assert_eq!(parse_url("mqtt://[::1]"), Some((false, "::1".into(), 1883)));
    for bad in ["b:1", "ws://b", "mqtt://", "mqtt://u:p@b", "mqtt://b:0", "mqtt://b/x", "ssl://::1"]
    {
        assert_eq!(parse_url(bad), None, "{bad}");
    }
}

#[test]
fn subscriptions_name_destinations_and_nothing_is_dropped_or_expires_by_default() {
    let keys = r#"subscriptions = [{ filter = "a/+", stream = "s", topic = "a" }]"#;
    let (plan, delivery) = parse(keys).unwrap();
    assert_eq!((&*plan.client_id, plan.session_expiry), ("tidegate-m", u32::MAX));
    assert_eq!(delivery.literals(), [TopicName::new("s", "a")]);
    assert_eq!(delivery.routing.admission.on_failure, OnAdmissionFailure::Error);
    assert_eq!(delivery.routing.on_missing_destination, OnMissingDestination::Error);
    for (value, seconds) in [("never", u32::MAX), ("24h", 86_400)] {
        let (plan, _) = parse(&format!("{keys}\nsession_expiry_interval = '{value}'")).unwrap();
        assert_eq!(plan.session_expiry, seconds);
    }
}

#[test]
fn a_topic_with_slashes_for_dots_belongs_to_its_subscription_unless_another_matches() {
    let filters = "{ filter = '$share/g.1/spBv1.0/#' }, { filter = 'a.b' }, { filter = 'a/+' }";
    let (plan, _) = parse(&format!("subscriptions = [{filters}]\n{BOUND}")).unwrap();
    for (topic, expected) in [("spBv1.0/x", 0), ("spBv1/0/x", 0), ("a.b", 1), ("a/b", 2)] {
        let found = plan.subscriptions.iter().position(|it| it.matches(topic.as_bytes()));
        assert_eq!(found, Some(expected), "{topic}");
    }
}

#[test]
fn a_password_may_be_a_long_token() {
    let token = "x".repeat(2000);
    let login = format!("username = 'u'\npassword = '{token}'");
    let (plan, _) =
        parse(&format!("subscriptions = [{{ filter = 'a' }}]\n{BOUND}{login}")).unwrap();
    assert_eq!(plan.password.as_ref().map(Secret::expose), Some(token.as_str()));
}

#[test]
fn bad_keys_are_refused_with_their_cause() {
    let list = |entries: &str| format!("subscriptions = [{entries}]\n{BOUND}");
    let good = list("{ filter = 'a' }");
    let second = "[sources.n]\nkind = 'mqtt'\nto = 'c'\nbroker_url = 'tcp://B.invalid:1883'\n";
    for (keys, cause) in [
        (list(""), "0 subscriptions"),
        (list("{ filter = 'a/#/b' }"), "has # before its last level"),
        (list("{ filter = '$share/a' }"), "$share/GROUP/FILTER"),
        (list("{ filter = 'a/#' }, { filter = '$share/g/+/b' }"), "overlaps \"a/#\""),
        (list("{ filter = 'a', stream = 's' }"), "the topic's name"),
        ("subscriptions = [{ filter = 'a' }]".to_owned(), "nothing says where"),
        (format!("broker_url = 'mqtt://u:secret@b'\n{good}"), "a login goes into username"),
        (format!("{good}tls = {{}}"), "without TLS"),
        (format!("{good}password = 'secret'"), "the user of the password"),
        (format!("{good}username = 'u'\npassword = \"secret\\n\""), "65535 bytes on one line"),
        (format!("{good}keep_alive = '500ms'"), "1s to 65535s"),
        (format!("{good}protocol = 'mqtt311'\ninclude_metadata = true"), "has no properties"),
        (format!("{good}{second}client_id = 'tidegate-m'\n{good}"), "same broker and client_id"),
    ] {
        let error = parse(&keys).expect_err(&keys);
        assert!(error.contains(cause) && !error.contains("secret"), "{keys}: {error}");
    }
}
