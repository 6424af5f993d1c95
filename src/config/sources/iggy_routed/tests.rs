//! Tests the keys of a routed mirror, and that it is refused if its messages would return to a
//! topic that it reads.

use crate::batch::TopicName;
use crate::config::{Config, RoutedPlan, SystemSecrets};

const HEAD: &str = "[daemon]\nstate_dir = '/s'\n\
                    [clusters.a]\naddress = 'a.invalid:1'\ntoken = 't'\n\
                    [clusters.b]\naddress = 'b.invalid:1'\ntoken = 't'\n\
                    [clusters.same]\naddress = 'a.invalid:1'\ntoken = 't'\n\
                    [sources.split]\nkind = 'iggy'\nfrom = 'a'\n";
const ONE: &str = "include = [{ stream = 's', topic = 't' }]\n";
const ROUTE: &str =
    "transforms.route = { topic_field = 'k', default_stream = 's', mapping = { v = 'u' } }\n";

/// The source `split`, which reads cluster `a`, with these further keys.
pub(crate) fn parse(keys: &str) -> Result<RoutedPlan, String> {
    let config = Config::parse(&format!("{HEAD}{keys}"), "t.toml", &SystemSecrets);
    Ok(config.map_err(|errors| errors.to_string())?.routed.remove(0))
}

#[test]
fn without_a_route_the_destinations_are_those_of_a_plain_mirror() {
    let include = "include = [{ stream = 's', topic = 't' }, { stream = 's', topic = 'u', \
                   to_topic = 'v' }]";
    let plan =
        parse(&format!("to = 'b'\n{include}\nstream_prefix = 'x.'\nrouting = {{}}")).unwrap();
    assert_eq!(plan.delivery.literals(), [TopicName::new("x.s", "t"), TopicName::new("x.s", "v")]);
}

#[test]
fn each_key_without_a_meaning_is_refused_with_the_reason() {
    for (keys, expected) in [
        (format!("{ONE}partitions = 'preserve'"), "is the partition key"),
        (format!("{ONE}sync_consumer_offsets = true"), "no map of offsets"),
        (format!("{ONE}on_history_changed = 'follow'"), "needs an exact copy"),
        (format!("{ONE}topic_prefix = 'x'"), "topic_prefix next to transforms.route"),
        (ONE.replace("'t'", "'t', to_topic = 'x'"), "to_topic next to transforms.route"),
        (ONE.replace("'t'", "'*'"), "list the topics one by one"),
    ] {
        let error = parse(&format!("to = 'b'\n{ROUTE}{keys}")).unwrap_err();
        assert!(error.contains(expected) && error.lines().count() == 3, "{keys}: {error}");
    }
}

#[test]
fn no_message_may_return_to_a_topic_that_the_source_reads() {
    let back = "[sources.back]\nkind = 'iggy'\nfrom = 'b'\nto = 'a'\n\
                include = [{ stream = 's', topic = 'u', to_topic = 't' }]\n";
    for keys in [
        format!("to = 'same'\n{ONE}routing = {{}}"),
        format!("to = 'a'\n{ONE}{}", ROUTE.replace("'u'", "'t'")),
        format!("to = 'b'\n{ONE}{ROUTE}{back}"),
        format!("to = 'b'\n{ONE}{ROUTE}{back}routing = {{}}"),
    ] {
        let error = parse(&keys).unwrap_err();
        assert!(error.contains("which the source reads"), "{keys}: {error}");
    }
    let mut delivery = (*parse(&format!("to = 'a'\n{ONE}{ROUTE}")).unwrap().delivery).clone();
    assert!(delivery.extend_mapping(br#"{"w": "t"}"#).unwrap_err().contains("s/t"));
}

/// A plain mirror that copies `b`'s topic `s/<topic>` to `a`'s topic `s/t`.
fn back_from(topic: &str) -> String {
    format!(
        "[sources.back]\nkind = 'iggy'\nfrom = 'b'\nto = 'a'\n\
         include = [{{ stream = 's', topic = '{topic}', to_topic = 't' }}]\n"
    )
}

#[test]
fn inside_one_cluster_a_rule_for_every_message_replaces_the_copy() {
    for keys in [
        "routing.rules = [{ stream = 'o', topic = '{header.type}' }]",
        "routing.rules = [{ stream = 's', topic = '{header.type}' }]",
        "routing.rules = [{ stream = 'o', topic = 'x' }]",
        "routing.rules = [{ when = { 'field.k' = 'v' }, stream = 'o', topic = 'x' }]\n\
         routing.admission.on_missing_destination = 'drop'",
    ] {
        let plan = parse(&format!("to = 'same'\n{ONE}{keys}")).unwrap();
        assert!(!plan.mirror().unwrap().keeps_topics, "{keys}");
        assert!(!plan.delivery.routing.admission.admits("s", "t"), "{keys}");
        let plan = parse(&format!("to = 'b'\n{ONE}{keys}")).unwrap();
        assert!(plan.mirror().unwrap().keeps_topics, "{keys}");
    }
}

#[test]
fn a_way_back_that_no_message_can_take_is_no_loop() {
    let two = "include = [{ stream = 's', topic = 't' }, { stream = 's', topic = 'u' }]\n";
    let rules = |rules: &str| format!("routing.rules = [{rules}]\n");
    for keys in [
        format!("to = 'a'\n{ONE}{}", rules("{ when.topic = 't', stream = 'o', topic = 'x' }")),
        format!("to = 'b'\n{ONE}{}{}", rules("{ stream = 'o', topic = 'x' }"), back_from("t")),
        format!(
            "to = 'b'\n{ONE}{}{}",
            rules("{ stream = 's', topic = '{topic}2' }"),
            back_from("u2")
        ),
        format!("to = 'b'\n{two}routing = {{}}\n{}", back_from("u")),
        format!(
            "to = 'a'\n{ONE}{ROUTE}routing.admission = {{ mode = 'allowlist', allowlist = \
             [{{ stream = 's', topic = 't' }}, {{ stream = 's', topic = 'u' }}] }}"
        ),
    ] {
        assert_eq!(parse(&keys).err(), None, "{keys}");
    }
}

#[test]
fn a_loop_through_rules_is_refused_with_its_remedy() {
    let (unmatched, named) = ("default_stream and default_topic", "or another destination");
    let letters = "routing.admission = { on_admission_failure = 'dead_letter', dead_letter = \
                   { stream = 's', topic = 't' } }";
    for (to, rule, rest, remedy) in [
        ("a", "when = { 'field.k' = 'v' }, stream = 'o', topic = 'x'", String::new(), unmatched),
        ("a", "when.topic = 'u', stream = 'o', topic = 'x'", String::new(), unmatched),
        ("a", "stream = 's', topic = 't'", String::new(), named),
        ("a", "stream = 'o', topic = 'x'", letters.to_owned(), named),
        ("b", "stream = 'o', topic = '{header.type}'", back_from("t"), unmatched),
        ("b", "stream = 's', topic = '{header.type}'", back_from("u"), named),
        ("b", "stream = 's', topic = '{topic}2'", back_from("t2"), named),
    ] {
        let keys = format!("to = '{to}'\n{ONE}routing.rules = [{{ {rule} }}]\n{rest}");
        let error = parse(&keys).unwrap_err();
        assert!(error.contains("endless loop") && error.contains(remedy), "{keys}: {error}");
    }
}

#[test]
fn a_source_does_not_feed_its_own_other_topic() {
    let include = "include = [{ stream = 's', topic = 't', to_topic = 'u' }, { stream = 's', \
                   topic = 'u', to_topic = 'v' }]";
    let error = parse(&format!("to = 'a'\n{include}\nrouting = {{}}")).unwrap_err();
    assert!(error.contains("read s/u with a source of its own"), "{error}");
    assert!(!error.contains("endless loop"), "{error}");
}
