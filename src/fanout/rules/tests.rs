//! Tests of what the rules do with a message. `route::released_results` covers the other keys.

use std::convert::Infallible;
use std::sync::Arc;

use super::long_values::LongValueMatcher;
use crate::config::rules::ValueTest;
use crate::config::rules::tests::{CAPTURE, FILE, file_source, source};
use crate::config::{DeliveryPlan, RoutedPlan, Sample, TableName};
use crate::fanout::admission::Disposition;
use crate::fanout::dead_letter::{DeadLetterMessage, LetterRestorer};
use crate::fanout::ensure::TopicFacts;
use crate::fanout::explain::Explanation;
use crate::fanout::group::Content;
use crate::fanout::partition;
use crate::fanout::producer::Producer;
use crate::fanout::route::{Columns, KeyChoice, QuickResult, Routed};
use crate::fanout::transform::TransformedMessage;
use crate::fanout::writer::{BatchWriter, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::ingest::sample::explain;

const OUTBOX_RULES: &str = "
    [[rules]]
    when = { 'column.kind' = 'debug.*' }
    drop = true
    [[rules]]
    when = { 'column.kind' = ['order.*', 'refund.*'], 'field.total' = { greater_than = 1000 } }
    topic = 'large'
    [[rules]]
    stream = 'tenant-{column.tenant}'
    topic = 'events.{column.kind}'
    partition_key = 'column.user'
    [sources.x.routing.topic_defaults]
    partitions_count = 1000";
const DEAD_LETTERS: &str = "
    [sources.x.routing.admission]
    mode = 'denylist'
    denylist = [{ stream = 's', topic = 'no.*' }]
    on_admission_failure = 'dead_letter'
    dead_letter = { stream = 's', topic = 'dead' }";

fn outbox() -> String {
    format!("{CAPTURE}\npayload_column = 'body'\npayload_format = 'jsonb'")
}

/// Each message as its rule's number and its destination, or else its verdict.
fn shown(messages: &[Explanation]) -> String {
    let show = |it: &Explanation| {
        let to = it.destination.as_ref().filter(|_| it.verdict == "send");
        let to = to.map_or(it.verdict.to_owned(), ToString::to_string);
        format!("{} {to}", it.rule.unwrap_or(0))
    };
    Vec::from_iter(messages.iter().map(show)).join(", ")
}

fn of_row(plan: &RoutedPlan, table: &str, operation: &'static str, row: &str) -> Vec<Explanation> {
    let (table, row) = (TableName::parse(table).ok(), Some(row.to_owned()));
    explain(plan, &Sample { table, row, operation: Some(operation), ..Sample::default() }).unwrap()
}

fn of_payload(plan: &RoutedPlan, payload: &str) -> String {
    let headers = vec![("X-Kind".to_owned(), "7".to_owned())];
    let (payload, from) = (Some(payload.to_owned()), Some("/l".to_owned()));
    shown(&explain(plan, &Sample { payload, headers, from, ..Sample::default() }).unwrap())
}

#[test]
fn the_first_rule_that_matches_decides() {
    let plan = source(&outbox(), OUTBOX_RULES);
    let event = |kind: &str, tenant: &str, total: &str| {
        let row = format!(r#""kind": {kind}, "tenant": {tenant}, "body": {{"total": {total}}}"#);
        of_row(&plan, "events", "INSERT", &format!(r#"{{{row}, "user": "u7"}}"#))
    };
    for (kind, tenant, total, expected) in [
        (r#""debug.order""#, "7", "5000", "1 drop"),
        (r#""refund.made""#, "7", "1000.5", "2 s/large"),
        (r#""order.paid""#, "7", "1000", "3 tenant-7/events.order.paid"),
        (r#""order.paid""#, "true", r#""5000""#, "2 s/large"),
        (r#""order.paid""#, "true", r#""many""#, "3 tenant-true/events.order.paid"),
        (r#""login""#, "null", "5000", "0 s/other"),
        (r#"" ""#, "7", "5000", "0 s/other"),
    ] {
        assert_eq!(shown(&event(kind, tenant, total)), expected, "{kind} {tenant} {total}");
    }
    let partition = event(r#""login""#, "7", "1")[0].partition;
    assert_eq!(partition, Some(partition::hash(b"u7") % 1000));
}

#[test]
fn a_row_that_matches_no_rule_follows_the_other_keys() {
    let plan = source(
        CAPTURE,
        "topic_column = 'kind'\n[[rules]]\nwhen = { table = 'orders', op = ['d', 'Update'] }\n\
         topic = '{schema}.{table}.{op}'",
    );
    for (table, operation, expected) in [
        ("orders", "DELETE", "1 s/public.orders.DELETE"),
        ("orders", "UPDATE", "1 s/public.orders.UPDATE"),
        ("orders", "INSERT", "0 s/login"),
        ("events", "UPDATE", "0 s/login"),
    ] {
        assert_eq!(shown(&of_row(&plan, table, operation, r#"{"kind": "login"}"#)), expected);
    }
}

#[test]
fn each_form_of_a_condition_is_tried_on_each_kind_of_value() {
    let payloads = [r#"{"a":7}"#, r#"{"a":"\u0037"}"#, r#"{"a":[7]}"#, r#"{"a":null}"#, "{}", "7x"];
    for (when, expected) in [
        ("'field.a' = 7.0", "yyh..h"),
        ("'field.a' = '*'", "yyh..h"),
        ("'field.a' = { equals = 7 }", "yyh..h"),
        ("'field.a' = { between = [7, 8] }", "yyh..h"),
        ("'field.a' = { at_least = 7, less_than = 7.00000000000000000001 }", "yyh..h"),
        ("'field.a' = { at_most = 7, not = [7, 8] }", "..h..h"),
        ("'field.a' = { not = '8' }", "yyhyyh"),
        ("'field.a' = { regex = '^7$' }", "yyh..h"),
        ("'field.a' = { contains = 7 }", "yyy..h"),
        ("'field.a[0]' = 7", "..y..h"),
        ("'field.a.b' = 'is_null'", "yyhyyh"),
        ("'field.a' = ['is_array', 'is_null']", "..yyyh"),
        ("'field.a' = 'is_not_null'", "yyy..h"),
        ("'field.a' = 7, path = '/other'", "......"),
        ("'header.x-kind' = { greater_than = 6 }, path = '/*'", "yyyyyy"),
        ("'header.absent' = '*'", "......"),
    ] {
        let plan = source(FILE, &format!("[[rules]]\nwhen = {{ {when} }}\ndrop = true"));
        let mark = |payload| match of_payload(&plan, payload).as_str() {
            "1 drop" => 'y',
            "0 hold" => 'h',
            _ => '.',
        };
        assert_eq!(String::from_iter(payloads.map(mark)), expected, "{when}");
    }
}

#[test]
fn contains_tests_the_elements_of_a_column_with_an_array() {
    let plan = source(CAPTURE, "[[rules]]\nwhen.'column.tags' = { contains = 'vip' }\ndrop = true");
    for (tags, expected) in [
        (r#"["new", "vip"]"#, "1 drop"),
        (r#"["not-vip"]"#, "0 s/other"),
        (r#"[["vip"]]"#, "0 hold"),
        (r#""not-vip""#, "1 drop"),
    ] {
        let row = format!(r#"{{"tags": {tags}}}"#);
        assert_eq!(shown(&of_row(&plan, "events", "INSERT", &row)), expected, "{tags}");
    }
}

#[test]
fn rules_see_each_element_of_a_split_before_the_other_transforms() {
    let plan = source(
        FILE,
        "[[rules]]\nwhen = { 'field.kind' = 'debug' }\ndrop = true\n\
         [[rules]]\ntopic = '{field.kind}'\n\
         [sources.x.transforms.split]\n[sources.x.transforms.delete_fields]\nfields = ['kind']",
    );
    let payload = r#"[{"kind":"a"}, {"kind":"debug"}, {}, {"kind":"b"}]"#;
    assert_eq!(of_payload(&plan, payload), "2 s/a, 1 drop, 0 s/other, 2 s/b");
}

#[test]
fn one_pass_over_a_long_value_gives_the_result_of_each_pattern() {
    for seed in 0..300 {
        let rng = &mut fastrand::Rng::with_seed(seed);
        let mut text_of = |letters: &[u8], most: usize| {
            String::from_iter((0..rng.usize(..most)).map(|_| *rng.choice(letters).unwrap() as char))
        };
        let patterns = Vec::from_iter((0..8).map(|_| text_of(b"aab**", 9)));
        let plan = file_source(&format!("[[rules]]\nwhen.path = {patterns:?}\ndrop = true"));
        let matcher = LongValueMatcher::new(&plan.rules);
        for text in [(); 20].map(|()| text_of(b"ab", 14)) {
            let mut nanos_left = usize::MAX;
            let matches = matcher.matches(text.as_bytes(), &mut nanos_left).unwrap();
            for test in &plan.rules.written()[0].conditions[0].tests {
                let ValueTest::Pattern(pattern) = test else { panic!("{test:?}") };
                if !pattern.inner_parts().is_empty() {
                    let expected = pattern.matches(text.as_bytes());
                    assert_eq!(
                        matcher.has_matched(&matches, pattern),
                        expected,
                        "{pattern} {text}"
                    );
                }
            }
        }
    }
}

#[test]
fn the_limit_on_searches_follows_their_time() {
    let payload = format!(r#"{{"a":"{}"}}"#, "a".repeat(1 << 20));
    let overlapping = Vec::from_iter((1..100).map(|n| format!("*{}*b*", "a".repeat(n))));
    for (test, count, expected) in [
        ("{ contains = 'x' }".to_owned(), 100, "0 s/other"),
        ("{ regex = '[xy]{30}' }".to_owned(), 1, "0 hold"),
        ("{ regex = '^[xy]{30}' }".to_owned(), 100, "0 s/other"),
        (format!("{overlapping:?}"), 1, "0 hold"),
    ] {
        let rule = format!("[[rules]]\nwhen.'field.a' = {test}\ntopic = 't'\n");
        assert_eq!(of_payload(&source(FILE, &rule.repeat(count)), &payload), expected, "{test}");
    }
}

#[test]
fn an_undecided_rule_lets_a_message_reach_a_topic_but_no_drop() {
    let errors = "[[rules]]\nwhen.'field.level' = 'error'\ntopic = 'errors'\n";
    for (rest, expected) in [
        (String::new(), "0 s/other"),
        ("[[rules]]\ndrop = true".to_owned(), "0 hold"),
        (format!("[[rules]]\ndrop = true{DEAD_LETTERS}"), "0 dead_letter"),
        (format!("[[rules]]\ndead_letter = true{DEAD_LETTERS}"), "2 dead_letter"),
        ("[sources.x.routing.admission]\non_missing_destination = 'drop'".to_owned(), "0 hold"),
    ] {
        let plan = source(FILE, &format!("{errors}{rest}"));
        assert_eq!(of_payload(&plan, r#"{"level":"error","n":NaN}"#), expected, "{rest}");
    }
}

#[test]
fn the_index_finds_the_rule_that_trying_each_one_finds() {
    let tests = ["'a'", "'ab'", "'a*'", "'ab*'", "'*b'", "['b', 'ab*']", "7", "{ not = 'a' }"];
    let texts = ["a", "ab", "abb", "b", "7.0", "c"];
    for seed in 0..100 {
        let rng = &mut fastrand::Rng::with_seed(seed);
        let mut rules = String::new();
        for _ in 0..rng.usize(1..20) {
            rules += "[[rules]]\ntopic = 't'\n";
            for name in &["x", "y", "z"][rng.usize(..2)..rng.usize(2..4)] {
                rules += &format!("when.'field.{name}' = {}\n", rng.choice(tests).unwrap());
            }
        }
        let plan = source(FILE, &rules);
        for _ in 0..20 {
            let [x, y, z] = [(); 3].map(|()| rng.choice(texts).unwrap());
            let first = plan.delivery.rules.written().iter().position(|rule| {
                rule.conditions.iter().all(|it| match it.value.name.to_string().as_str() {
                    "field.x" => it.holds_for(x),
                    "field.y" => it.holds_for(y),
                    _ => it.holds_for(z),
                })
            });
            let expected = first.map_or("0 s/other".to_owned(), |at| format!("{} s/t", at + 1));
            let payload = format!(r#"{{"x":"{x}","y":"{y}","z":"{z}"}}"#);
            assert_eq!(of_payload(&plan, &payload), expected, "seed {seed}: {payload}");
        }
    }
}

#[test]
fn a_rule_reads_the_levels_of_an_mqtt_topic() {
    let plan = source(
        "kind = 'mqtt'\nbroker_url = 'mqtt://127.0.0.1'\nsubscriptions = [{ filter = 'a/#' }]",
        "[[rules]]\nwhen.'topic.2' = 'is_null'\ntopic = 'e.{topic.1}'",
    );
    for (topic, expected) in [("a/hall", "1 s/e.hall"), ("a/hall/door", "0 s/other")] {
        let (payload, from) = (Some("1".to_owned()), Some(topic.to_owned()));
        let explained = explain(&plan, &Sample { payload, from, ..Sample::default() }).unwrap();
        assert_eq!(shown(&explained), expected);
    }
}

/// A row with the columns `kind` and `user`, whose payload has neither.
struct OutboxRow([&'static str; 2]);

impl Columns for OutboxRow {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.0.get(index).map(|text| text.as_bytes())
    }
}

impl SourceMessage for OutboxRow {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (1, 0)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend_from_slice(br#"{"total":7}"#);
        Ok(())
    }

    fn describe(&self) -> String {
        "a row".to_owned()
    }
}

fn with_dead_letters(rules: &str) -> Arc<DeliveryPlan> {
    source(&outbox(), &format!("{rules}{DEAD_LETTERS}")).delivery
}

#[test]
fn a_dead_letter_has_the_values_that_a_replay_needs() {
    const GOLDEN: &str = include_str!("../../../tests/golden/rule_letter_headers.txt");
    let plan = with_dead_letters(
        "[[rules]]\nwhen = { 'column.kind' = 'debug' }\ndrop = true\n\
         [[rules]]\ntopic = 'no.{column.kind}'\npartition_key = 'column.user'",
    );
    let golden = GOLDEN.replace("2fb8091952a9dec7", &format!("{:016x}", plan.rules.fingerprint));
    let mut producer = Producer::new(plan);
    let mut writer = BatchWriter::new(&mut producer, usize::MAX, false);
    let route = writer.bind_table_route("public", "events", &[("kind", false), ("user", true)]);
    let route = route.unwrap();
    for kind in ["debug", "paid", "debug"] {
        let Ok(()) = writer.append(&route, OutboxRow([kind, "u7"]));
    }
    assert_eq!([0, 1].map(|rule| producer.outcomes.of_rule(rule)), [2, 1]);
    assert_eq!(producer.outcomes.entries().len(), 1, "a dropped message has no outcome");
    let groups = Vec::from_iter(producer.open_batch.close_batch());
    let [group] = &groups[..] else { panic!("one letter") };
    let Content::Batch(record) = &group.content else { panic!("a record") };
    let message = record.messages().next().unwrap();
    let headers = crate::iggy_wire::build::user_headers(message.user_headers());
    let headers =
        headers.map(|it| format!("{}: {}\n", it.key.escape_ascii(), it.value.escape_ascii()));
    assert_eq!(String::from_iter(headers), golden);

    let letter = DeadLetterMessage::parse(message.payload(), message.user_headers());
    for (rule, expected) in [
        ("topic = 'yes.{column.kind}'", Ok(vec!["s/yes.paid"])),
        ("topic = '{table}.{field.total}'", Ok(vec!["s/events.7"])),
        ("when = { 'column.user' = 'u*' }\ndrop = true", Err("dropped_by_rule")),
        ("when = { 'column.kind' = 'x' }\ntopic = 'x'", Ok(vec!["s/other"])),
        ("topic = 'no.{column.user}'", Err("denylist")),
        ("dead_letter = true", Err("set_aside")),
        ("topic = '{column.tenant}'", Err("value_not_recorded")),
        // The payload's field of that name is not the column.
        ("topic = '{column.total}'", Err("value_not_recorded")),
    ] {
        let mut restorer = LetterRestorer::new(&with_dead_letters(&format!("[[rules]]\n{rule}")));
        let restored = restorer.restore(&letter, 1, 0);
        let topics = restored.map(|all| Vec::from_iter(all.iter().map(|it| it.to.to_string())));
        assert_eq!(format!("{topics:?}"), format!("{expected:?}"), "{rule}");
    }
}

#[test]
fn the_quick_path_for_columns_agrees_with_the_general_one() {
    let plan = source(
        CAPTURE,
        "topic_column = 'kind'\n\
         [[rules]]\nwhen = { 'column.kind' = 'debug*' }\ndrop = true\n\
         [[rules]]\nwhen = { 'column.kind' = 'paid', 'field.total' = 7 }\ntopic = 'seven'\n\
         [[rules]]\nwhen = { 'column.user' = 'u*' }\ntopic = 'e.{column.kind}'\n\
         partition_key = 'column.user'",
    );
    let mut producer = Producer::new(plan.delivery);
    let routes = [["kind", "user"], ["user", "kind"]].map(|columns| {
        producer.bind("public", "events", &columns.map(|name| (name, false))).unwrap()
    });
    let values = ["debug.x", "paid", "u7", "u8", "login", " ", "a type of more than 16 bytes"];
    let rng = &mut fastrand::Rng::with_seed(1);
    let mut quick_rows = 0;
    for _ in 0..2000 {
        let route = rng.choice(&routes).unwrap();
        let row = OutboxRow([(); 2].map(|()| rng.choice(values).unwrap()));
        let Producer { router, destinations, transform_buffers, .. } = &mut producer;
        let quick = router.settled_by_rules(destinations, route, &row);
        let Ok(general) = TransformedMessage::new(route, row, transform_buffers, |_, _| {});
        let place = match router.admit(destinations, general.intent()) {
            Routed::Destination(dest, KeyChoice::Partition(id)) => Some((dest, id)),
            Routed::Destination(dest, KeyChoice::Later(_)) => {
                let facts = TopicFacts { partitions: 5, created_at: 1, not_durable: None };
                destinations.at_mut(dest).facts = Some(facts);
                None
            }
            _ => None,
        };
        let expected = QuickResult { rule: general.written_rule_index(), place };
        assert!(quick.is_none_or(|quick| quick == expected), "{quick:?}, not {expected:?}");
        quick_rows += usize::from(quick.is_some());
    }
    assert!(quick_rows > 1000, "{quick_rows}");
}

#[test]
fn a_truncate_that_a_rule_drops_reaches_the_topics_of_its_table_transformed() {
    let plan = source(
        CAPTURE,
        "[[rules]]\nwhen = { 'column.kind' = 'order' }\ntopic = 'orders'\n[[rules]]\ndrop = true\n\
         [sources.x.transforms.add_fields]\nfields = [{ key = 'n', value.static = 1 }]",
    );
    let mut producer = Producer::new(plan.delivery);
    let route = producer.bind("public", "events", &[("kind", false)]).unwrap();
    let mut writer = BatchWriter::new(&mut producer, usize::MAX, false);
    let Ok(()) = writer.append_to_every_partition(&route, OutboxRow(["", ""]));
    let groups = Vec::from_iter(producer.open_batch.close_batch());
    let [group] = &groups[..] else { panic!("one topic") };
    let Content::Batch(record) = &group.content else { panic!("a record") };
    assert_eq!(producer.destinations.at(group.dest).topic.to_string(), "s/orders");
    assert_eq!(record.messages().next().unwrap().payload(), br#"{"total":7,"n":1}"#);
}

#[test]
fn a_message_that_is_too_large_to_read_is_dropped_if_its_payload_does_not_matter() {
    for (when, expected) in [("path", Disposition::Drop), ("'field.a'", Disposition::Keep)] {
        let plan = file_source(&format!("[[rules]]\nwhen.{when} = 'is_null'\ndrop = true"));
        let mut producer = Producer::new(plan);
        let mut writer = BatchWriter::new(&mut producer, usize::MAX, false);
        let route = writer.bind_tableless_route();
        let fate = writer.refuse_oversized_unrouted(&route, OutboxRow(["", ""]), 1 << 30);
        assert_eq!(fate, expected, "{when}");
    }
}

/// A row that was too large to read.
struct UnreadRow;

impl Columns for UnreadRow {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }

    fn is_unsent(&self, _: usize) -> bool {
        true
    }
}

impl SourceMessage for UnreadRow {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (1, 0)
    }

    fn write_payload(&mut self, _: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        Ok(())
    }

    fn describe(&self) -> String {
        "a row".to_owned()
    }
}

#[test]
fn a_row_that_is_too_large_to_read_is_held_and_not_dropped_as_unmatched() {
    let routing = "topic_column = 'kind'\nadmission.on_missing_destination = 'drop'";
    let mut producer = Producer::new(source(CAPTURE, routing).delivery);
    let route = producer.bind("public", "events", &[("kind", false)]).unwrap();
    BatchWriter::new(&mut producer, usize::MAX, false).refuse_oversized(&route, UnreadRow, 1 << 30);
    let groups = Vec::from_iter(producer.open_batch.close_batch());
    let [held] = &groups[..] else { panic!("the row is dropped") };
    assert!(!matches!(held.content, Content::Batch(_)));
}
