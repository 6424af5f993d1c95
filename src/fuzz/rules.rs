//! The fuzz target for a routing rule. An input has up to four lines: the name of a value, its
//! pattern, the template of the topic, and a payload.

use serde_json::json;

use super::{configuration, texts};
use crate::config::rules::RoutingValue;
use crate::config::{Config, Sample, SystemSecrets};
use crate::ingest::sample::explain;

/// An accepted name keeps its meaning when it is printed, and a message that matches the rule goes
/// to a topic that its template can give.
pub(super) fn rule(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let mut lines = text.splitn(4, '\n');
    let [name, pattern, topic, payload]: [&str; 4] =
        std::array::from_fn(|_| lines.next().unwrap_or_default());
    // A `$` can begin a reference, which would read the environment or a file of this machine.
    if [name, pattern, topic].iter().any(|text| text.contains('$')) {
        return false;
    }
    // TOML understands the escapes of JSON.
    let [name, pattern, topic] = [name, pattern, topic].map(|text| json!(text));
    let text = configuration(&format!(
        "kind = 'file'\npaths = ['/l']\n[[sources.x.routing.rules]]\n\
         when = {{ {name} = {pattern} }}\nstream = 's'\ntopic = {topic}\n"
    ));
    let Ok(config) = Config::parse(&text, "fuzz.toml", &SystemSecrets) else { return false };
    let source = &config.routed[0];
    let rule = &source.delivery.rules.written()[0];
    for value in rule.values() {
        assert_eq!(RoutingValue::parse(&value.name.to_string()).as_ref(), Ok(&*value.name));
    }
    let sample = Sample { payload: Some(payload.to_owned()), ..Sample::default() };
    let explained = explain(source, &sample).expect("any payload is a sample").remove(0);
    if explained.verdict == "send" {
        let to = explained.destination.expect("a destination");
        assert!(rule.destination.as_ref().is_some_and(|template| template.can_name(&to)), "{to}");
    }
    true
}

pub(super) fn rule_seeds() -> Vec<Vec<u8>> {
    texts(&[
        "field.a.b\no*.*d\ne.{field.a.b}-{field.c}\n{\"a\":{\"b\":\"order.paid\"},\"c\":7}",
        "field.\"log.level\"\nis_not_null\n{field.\"log.level\"}\n{\"log.level\":true}",
        "header.X-Kind\nis_null\nrest\ntext",
    ])
}
