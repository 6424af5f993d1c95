//! Tests of reading rules, and of the findings about them. `fanout::rules` tests what they do.

use std::sync::Arc;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::{RoutingValue, Wildcard};
use crate::config::selection::NamePattern;
use crate::config::{Config, ConfigError, DeliveryPlan, RoutedPlan, Selector, SystemSecrets};

pub(crate) const FILE: &str = "kind = 'file'\npaths = ['/l']";
pub(crate) const CAPTURE: &str = "kind = 'postgres_cdc'\nconnection = 'postgresql://u@h/d'\n\
                                  tables = ['events', 'orders']";
const DEFAULTS: &str = "default_stream = 's'\ndefault_topic = 'other'";

/// A file whose source `x` has these `keys`. `routing` continues its table of that name, and may
/// say `[[rules]]` for short.
fn text_of(keys: &str, routing: &str) -> String {
    let routing = routing.replace("[[rules]]", "[[sources.x.routing.rules]]");
    format!(
        "[daemon]\nstate_dir = '/s'\n[clusters.c]\naddress = '127.0.0.1:1'\ntoken = 't'\n\
         [sources.x]\nto = 'c'\n{keys}\n[sources.x.routing]\n{routing}\n"
    )
}

fn parse(text: &str) -> Config {
    Config::parse(text, "t.toml", &SystemSecrets).unwrap_or_else(|it| panic!("{it}\n{text}"))
}

/// A source whose default destination is `s/other`.
pub(crate) fn source(keys: &str, routing: &str) -> RoutedPlan {
    parse(&text_of(keys, &format!("{DEFAULTS}\n{routing}"))).routed.remove(0)
}

pub(crate) fn file_source(routing: &str) -> Arc<DeliveryPlan> {
    source(FILE, routing).delivery
}

fn only_error(text: &str) -> ConfigError {
    let errors = Config::parse(text, "t.toml", &SystemSecrets).expect_err(text);
    let [error] = errors.findings() else { panic!("{errors}") };
    error.clone()
}

fn warnings(keys: &str, routing: &str) -> Vec<ConfigError> {
    parse(&text_of(keys, &format!("{DEFAULTS}\n{routing}"))).warnings
}

fn actions(text: &str) -> Vec<String> {
    parse(text).routed[0].delivery.rules.written().iter().map(|rule| rule.action()).collect()
}

#[test]
fn a_faulty_rule_is_refused_with_its_fault() {
    for (rule, seen) in [
        ("", "topic"),
        ("topic = 'a'\ndrop = true", "topic next to drop = true"),
        ("topic = 'a.{field.type'", "a brace has no partner"),
        ("topic = '{type}'", "is not the name of a value"),
        ("topic = '{column.type}'", "this kind of source does not have"),
        ("topic = '{field.a[*]}'", "brackets without an index"),
        ("dead_letter = true", "without a dead_letter topic"),
        ("drop = true\nwhen.path = '!a.*'", "write { not = \"a.*\" }"),
        ("drop = true\nwhen.path.not = 'a|b'", "write [\"a\", \"b\"]"),
        ("drop = true\nwhen.path.at_least = '5'", "without quotes"),
        ("topic = 'a'\npartition_key = '{field.id}'", "is not the name of a value"),
        ("topic = 'a'\nwhen = { field.type = 'a' }", "\"field\" is not the name of a value"),
        ("drop = true\n'field.type' = 'a'", "move the condition there"),
        ("drop = true\nif = { path = 'a' }", "move the condition there"),
        ("drop = true\nwhen.'field.n' = {}", "write \"field.n\" = {"),
        ("topic = 'a'\nwhen = { 'field.type' = [] }", "an empty list"),
        ("topic = 'a'\nwhen = { path = 'is_number' }", "which only a field has"),
    ] {
        let error = only_error(&text_of(FILE, &format!("{DEFAULTS}\n[[rules]]\n{rule}")));
        assert!(error.to_string().contains(seen), "{rule}: {error}");
    }
}

#[test]
fn a_wildcard_of_mqtt_and_a_misplaced_placeholder_get_their_spelling() {
    let mqtt =
        "kind = 'mqtt'\nbroker_url = 'mqtt://127.0.0.1'\nsubscriptions = [{ filter = 'a/#' }]";
    let rule = format!("{DEFAULTS}\n[[rules]]\nwhen.topic = 'a/+/#'\ntopic = 't'");
    let advice = only_error(&text_of(mqtt, &rule)).advice;
    assert!(advice.contains(r#"{ "topic.0" = "a", "topic.1" = "*" }"#), "{advice}");
    let text = text_of(CAPTURE, "default_stream = 't-{column.id}'\ndefault_topic = 'x'");
    let errors = Config::parse(&text, "t.toml", &SystemSecrets).unwrap_err().to_string();
    assert!(errors.contains("default_stream does not expand {column.id}"), "{errors}");
}

#[test]
fn the_regular_expressions_of_a_file_share_a_limit_on_their_memory() {
    let rules = |class: &str| {
        let rule =
            |n| format!("[[rules]]\nwhen.path.regex = '^{class}{{1,64}}@{n}$'\ndrop = true\n");
        text_of(FILE, &format!("{DEFAULTS}\n{}", String::from_iter((0..200).map(rule))))
    };
    assert!(only_error(&rules(r"\w")).seen.contains("needs more memory"));
    assert_eq!(actions(&rules("[A-Za-z0-9_]")).len(), 200);
}

#[test]
fn the_limits_hold_exactly() {
    let rules = |count: usize, when: &dyn Fn(usize) -> String| {
        let rule = |number| format!("[[rules]]\nwhen = {{ {} }}\ndrop = true\n", when(number));
        text_of(FILE, &format!("{DEFAULTS}\n{}", String::from_iter((0..count).map(rule))))
    };
    let of_one_value = |number| format!("path = 'p{number}'");
    let of_own_value = |number| format!("'field.f{number}' = 'a'");
    let of_many_tests = |number| format!("path = [{}]", format!("'p{number}',").repeat(512));
    let cases = [
        (1000, &of_one_value as &dyn Fn(usize) -> String, "1001 rules"),
        (32, &of_own_value, "33 different values"),
        (8, &of_many_tests, "4608 patterns"),
    ];
    for (most, when, seen) in cases {
        assert_eq!(actions(&rules(most, when)).len(), most);
        let error = only_error(&rules(most + 1, when));
        assert!(error.seen.contains(seen), "{error}");
    }
}

#[test]
fn a_rule_that_can_never_match_is_named() {
    let rule = |when: &str| format!("[[rules]]\nwhen = {{ {when} }}\ntopic = 't'\n");
    let inserts = format!("{CAPTURE}\ncapture_operations = ['INSERT']");
    for (first, second, seen) in [
        ("'column.a' = 'order.*'", "'column.a' = 'order.paid'", Some("rule 1 takes all")),
        ("'column.a' = 'order.paid'", "'column.a' = 'order.*'", None),
        ("'column.a' = 'x'", "'column.a' = 'x', 'column.b' = 'y'", Some("rule 1 takes all")),
        ("'column.a' = 'x', 'column.b' = 'y'", "'column.a' = 'x'", None),
        ("'column.a' = { less_than = 9 }", "'column.a' = { between = [1, 5] }", Some("rule 1")),
        ("'column.a' = { less_than = 5 }", "'column.a' = { between = [1, 5] }", None),
        ("'column.a' = 'x'", "table = 'public.orders'", Some("no table of the source")),
        ("'column.a' = 'x'", "op = 'delete'", Some("no such operation")),
        ("'column.a' = 'x'", "'field.total' = 'x'", Some("no message of the source has")),
        ("'column.a' = 'x'", "'header.total' = 'x'", Some("no message of the source has")),
        ("'column.a' = 'x'", "'field.data.total' = 'x', op = 'insert'", None),
    ] {
        let warnings = warnings(&inserts, &(rule(first) + &rule(second)));
        let warning = warnings.iter().find(|it| it.seen.starts_with("rule 2 can never match"));
        assert_eq!(warning.is_some(), seen.is_some(), "{first}; {second}: {warnings:?}");
        assert!(warning.zip(seen).is_none_or(|(it, seen)| it.seen.contains(seen)), "{warning:?}");
    }
}

#[test]
fn the_rules_that_replace_misplaced_keys_can_be_pasted() {
    for (keys, expected) in [
        ("topic_field = 'type'", &["s/{field.type}"][..]),
        (
            "topic_column = 'kind'\n[sources.x.transforms.route]\n\
             topic_field = 'k'\nmapping.a = 'b'",
            &["s/b", "s/{column.kind}"],
        ),
        ("topic_column = 'kind'\ntopic_template = 'e.{value}'", &["s/e.{column.kind}"]),
        (
            "topic_column = 'kind'\nmapping = { 'o*' = 'all', order = 'orders' }",
            &["s/orders", "s/all", "s/{column.kind}"],
        ),
    ] {
        let advice = only_error(&text_of(CAPTURE, &format!("{DEFAULTS}\n{keys}"))).advice;
        let (_, rules) = advice.split_once('\n').expect(&advice);
        assert_eq!(actions(&text_of(CAPTURE, &format!("{DEFAULTS}\n{rules}"))), expected);
    }
}

#[test]
fn a_filter_by_admission_gets_no_warning() {
    let filter = "topic_column = 'kind'\n[[rules]]\nwhen.'column.kind' = 'a'\ntopic = 'b'\n\
                  [sources.x.routing.admission]\nmode = 'denylist'\n\
                  denylist = [{ stream = 's', topic = 'debug.*' }]\non_admission_failure = 'drop'";
    let warnings = warnings(CAPTURE, filter);
    assert!(!warnings.iter().any(|it| it.key.ends_with("on_admission_failure")));
}

#[test]
fn a_comparison_in_quotes_and_a_truncate_without_a_topic_get_warnings() {
    let rule = "on_truncate = 'one_partition'\n\
                default_stream = 's'\n[[rules]]\nwhen.'column.n' = '>= 5'\ntopic = '{column.kind}'";
    let seen = |text: String| Vec::from_iter(parse(&text).warnings.into_iter().map(|it| it.seen));
    let all = seen(text_of(CAPTURE, rule)).join("\n");
    assert!(all.contains("matches only that text") && all.contains("a TRUNCATE has no"), "{all}");
    let mended = format!("{rule}\n[[rules]]\nwhen.op = 'TRUNCATE'\ndrop = true");
    assert!(!seen(text_of(CAPTURE, &mended)).join("\n").contains("TRUNCATE"));
}

#[test]
fn a_template_raises_the_default_limit_of_destinations() {
    let limit = |topic: &str| {
        file_source(&format!("[[rules]]\ntopic = '{topic}'")).routing.admission.max_destinations
    };
    assert_eq!([limit("all"), limit("{field.type}")], [256, 4096]);
    let drops = "admission.on_admission_failure = 'drop'\n[[rules]]\ntopic = '{field.type}'";
    assert_eq!(file_source(drops).routing.admission.max_destinations, 4096);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn the_name_of_a_field_gives_its_path_again(
        path in proptest::collection::vec("[a.*$\\[é ]{0,4}", 1..5),
    ) {
        let value = RoutingValue::Part(Selector::Field(path));
        prop_assert_eq!(RoutingValue::parse(&value.to_string()), Ok(value));
    }

    #[test]
    fn a_pattern_matches_as_those_of_topic_names_do(pattern in "[ab*]{0,7}", text in "[ab]{0,9}") {
        let matches = Wildcard::new(&pattern).matches(text.as_bytes());
        prop_assert_eq!(matches, NamePattern::text_matches(&pattern, &text));
    }
}
