//! Tests of the keys of a mirror.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::batch::TopicName;
use crate::config::selection::NamePattern;
use crate::config::{Config, ConfigErrors, ConsumerId, OnBadRecord, SystemSecrets};
use crate::time::Timestamp;

const ALL: &str = "include = [{ stream = \"*\", topic = \"*\" }]";

fn parse(keys: &str) -> Result<Config, ConfigErrors> {
    let cluster =
        |name| format!("[clusters.{name}]\naddress = \"{name}.invalid\"\ntoken = \"t\"\n");
    let (a, b) = (cluster("a"), cluster("b"));
    let source = "[sources.m]\nkind = \"iggy\"\nfrom = \"a\"\nto = \"b\"";
    let text = format!("[daemon]\nstate_dir = \"/s\"\n{a}{b}{source}\n{keys}\n");
    Config::parse(&text, "t.toml", &SystemSecrets)
}

fn refuses(keys: &str, words: &str) {
    let errors = parse(keys).expect_err(keys).to_string();
    assert!(errors.contains(words), "{errors}");
}

#[test]
fn a_dead_letter_topic_that_a_mirror_writes_is_refused() {
    let policy = "on_bad_record = 'dead_letter'\ndead_letter = { stream = 'ops', topic = 'bad' }";
    let listed = "include = [{ stream = 'ops', topic = 'x', to_topic = 'bad' }]";
    refuses(&format!("{listed}\n{policy}"), "sources.m copies ops/x to ops/bad");
    refuses(&format!("{ALL}\n{policy}"), "add ops/bad to exclude");
    refuses(&format!("{ALL}\n{policy}\nstream_prefix = 'o'"), "copies ps/bad to ops/bad");
    for keys in ["stream_prefix = 'east.'", "exclude = [{ stream = 'ops', topic = 'bad' }]"] {
        parse(&format!("{ALL}\n{policy}\n{keys}")).unwrap();
    }
}

#[test]
fn a_longer_idle_interval_slows_discovery_unless_that_is_set() {
    let discovery = |keys: &str| {
        parse(&format!("{ALL}\n{keys}")).unwrap().mirrors[0].discovery_interval.as_secs()
    };
    let keys = ["", "idle_interval = '20ms'", "idle_interval = '10s'", "idle_interval = '1m'"];
    assert_eq!(keys.map(discovery), [5, 5, 250, 300]);
    assert_eq!(discovery("idle_interval = '10s'\ndiscovery_interval = '7s'"), 7);
    refuses(&format!("{ALL}\nidle_interval = '19ms'"), "20 ms to 1 minute");
    refuses(&format!("{ALL}\nidle_interval = '61s'"), "20 ms to 1 minute");
}

#[test]
fn patterns_match_whole_names_or_beginnings_and_exclude_wins() {
    let config = parse(
        r#"include = [
             { stream = "shop", topic = "ev*", to_stream = "store" },
             { stream = "s*", topic = "*" },
             { stream = "logs", topic = "app" },
             { stream = "logs", topic = "web", to_topic = "www" },
             { stream = "logs", topic = "tmp-1" },
           ]
           exclude = [{ stream = "*", topic = "tmp-*" }]
           stream_prefix = "east."
           topic_prefix = "c-""#,
    )
    .unwrap();
    let copy = |stream, topic| {
        let plan = config.mirrors[0].clone().selection.matching(&TopicName::new(stream, topic));
        plan.map(|plan| plan.downstream.to_string())
    };
    assert_eq!(copy("shop", "ev").as_deref(), Some("store/c-ev"));
    assert_eq!(copy("shop", "audit").as_deref(), Some("east.shop/c-audit"));
    assert_eq!((copy("shop", "tmp-2"), copy("Shop", "events")), (None, None));
    let listed = config.mirrors[0].topics.iter().map(|topic| topic.downstream.to_string());
    assert_eq!(listed.collect::<Vec<_>>(), ["east.logs/c-app", "east.logs/www"]);
    assert!(config.warnings[0].to_string().contains("leaves nothing of logs/tmp-1"));
}

#[test]
fn a_star_stands_anywhere_in_a_name_and_in_both_directions() {
    let keys = "include = [{ stream = \"eu-*-shop\", topic = \"orders*\" }]\n\
                exclude = [{ stream = \"*\", topic = \"*-dlq\" }]\ntopic_prefix = \"c.\"";
    let forward = parse(keys).unwrap().mirrors[0].clone().selection.clone();
    let back = forward.reversed();
    for (stream, topic, is_copied) in [
        ("eu-1-shop", "orders", true),
        ("eu--shop", "orders-dlq-2", true),
        ("eu-shop", "orders", false),
        ("eu-1-shop", "orders-dlq", false),
        ("eu-1-shop", "orders.new-dlq", false),
    ] {
        let original = TopicName::new(stream, topic);
        let copy = TopicName::new(stream, &format!("c.{topic}"));
        assert_eq!(forward.matching(&original).is_some(), is_copied, "{original}");
        assert_eq!(back.reversed().matching(&original).is_some(), is_copied, "{original}");
        let returned = back.matching(&copy).map(|plan| plan.downstream);
        assert_eq!(returned, is_copied.then_some(original));
    }
}

#[test]
fn patterns_that_cannot_work_are_refused() {
    refuses("include = [{ stream = \"*\", topic = \"t\", to_stream = \"s\" }]", "stream_prefix");
    refuses(&format!("{ALL}\n{}", ALL.replace("include", "exclude")), "every entry of include");
    let prefix = format!("topic_prefix = \"{}\"", "p".repeat(255));
    refuses(&format!("include = [{{ stream = \"s\", topic = \"t\" }}]\n{prefix}"), "255 bytes");
    let back = "[sources.back]\nkind = \"iggy\"\nfrom = \"b\"\nto = \"a\"";
    refuses(&format!("{ALL}\n{back}\n{ALL}"), "one direction");
}

#[test]
fn policies_are_read_and_a_dead_letter_topic_goes_with_its_policy() {
    let letters = "dead_letter = { stream = \"ops\", topic = \"bad\" }";
    let keys = "on_bad_record = \"dead_letter\"\nmax_bytes_per_second = \"2MiB\"\n\
                topic_prefix = \"c-\"\n\
                initial_offset = \"1970-01-01T01:00:01+01:00\"\nsync_consumer_offsets = true";
    let options = parse(&format!("{ALL}\n{keys}\n{letters}")).unwrap().mirrors[0].clone();
    assert_eq!(options.on_bad_record, OnBadRecord::DeadLetter(TopicName::new("ops", "bad")));
    assert_eq!(options.max_bytes_per_second, Some(2 << 20));
    assert_eq!(options.start_time, Some(Timestamp(1_000_000_000)));
    assert_eq!(options.sync_consumer_offsets.map(|every| every.as_secs()), Some(10));
    let balanced = "sync_consumer_offsets = true\npartitions = \"balanced\"";
    refuses(&format!("{ALL}\n{balanced}"), "balanced offsets do not correspond");
    refuses(&format!("{ALL}\n{keys}"), "add dead_letter");
    refuses(&format!("{ALL}\n{letters}"), "nothing goes there");
    refuses(&format!("{ALL}\ninitial_offset = \"2026-02-30T00:00:00Z\""), "RFC 3339");
    refuses(&format!("{ALL}\ninitial_offset = \"2026-02-03T00:00:00\""), "time zone");
}

#[test]
fn standalone_consumers_are_names_or_ids() {
    let with = |value: &str| format!("{ALL}\nstandalone_consumers = {value}");
    let options = parse(&with("[\"7\", 7, 7]")).unwrap().mirrors[0].clone();
    assert_eq!(
        *options.standalone_consumers,
        [ConsumerId::Name("7".into()), ConsumerId::Number(7)]
    );
    for value in ["\"mailer\"", "[\"\"]", "[-1]", "[4294967296]", "[true]"] {
        refuses(&with(value), "names of 1 to 255 bytes");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(8), ..ProptestConfig::default() })]

    #[test]
    fn a_pattern_matches_what_its_regex_does(pattern in "[aé*]{0,6}", name in "[aé]{0,6}") {
        let expected = regex::Regex::new(&format!("^{}$", pattern.replace('*', ".*"))).unwrap();
        prop_assert_eq!(NamePattern::new(&pattern).matches(&name), expected.is_match(&name));
    }
}
