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
