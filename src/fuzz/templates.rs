//! The fuzz target for `stream_template` and `topic_template`. An input has up to four lines: the
//! two templates, a schema and a table.

use serde_json::json;

use super::{configuration, texts};
use crate::batch::TopicName;
use crate::config::{Config, SystemSecrets};

const CAPTURE: &str = "kind = 'postgres_cdc'\ntables = ['orders']\npassword = 'p'\n\
                       connection = 'postgresql://u@127.0.0.1:1/d?sslmode=disable'";
/// The most bytes of a name in Postgres.
const MAX_IDENTIFIER_BYTES: usize = 63;

/// Accepted templates have each placeholder replaced once, and give no table of Postgres a name
/// that is too long for Iggy.
pub(super) fn destination(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let mut lines = text.splitn(4, '\n');
    let [stream, topic, schema, table]: [&str; 4] =
        std::array::from_fn(|_| lines.next().unwrap_or_default());
    let Some(to) = configured_destination([stream, topic], schema, table) else { return false };
    for (template, name) in [(stream, &*to.stream), (topic, &*to.topic)] {
        assert_eq!(name, fill_from_the_left(template, schema, table));
        assert!(name.len() <= 255 || schema.len().max(table.len()) > MAX_IDENTIFIER_BYTES);
    }
    true
}

pub(super) fn destination_seeds() -> Vec<Vec<u8>> {
    texts(&[
        "shop\n{schema}.{table}\npublic\norders",
        "{schema}\n{table}\n{table}\n{schema}",
        "cdc-{schema}\n{table}_{table}_{schema}\nbücher\nOrder \"Lines\"",
    ])
}

/// The destination that a capture with these templates gives to a table, or `None` if its
/// configuration is refused.
fn configured_destination(templates: [&str; 2], schema: &str, table: &str) -> Option<TopicName> {
    // A `$` can begin a reference, which would read the environment or a file of this machine.
    if templates.iter().any(|template| template.contains('$')) {
        return None;
    }
    // TOML understands the escapes of JSON.
    let [stream, topic] = templates.map(|template| json!(template));
    let text = configuration(&format!(
        "{CAPTURE}\n[sources.x.routing]\nstream_template = {stream}\ntopic_template = {topic}\n"
    ));
    let config = Config::parse(&text, "fuzz.toml", &SystemSecrets).ok()?;
    let rule = &config.routed[0].delivery.rules.all()[0];
    let template = rule.destination.as_ref().expect("the accepted templates");
    Some(template.fill(|value| value.of_table(schema, table)).expect("only a schema and a table"))
}

/// Replaces the placeholders in one pass, and panics at any other brace.
fn fill_from_the_left(template: &str, schema: &str, table: &str) -> String {
    let mut name = String::new();
    let mut rest = template;
    while let Some(start) = rest.find(['{', '}']) {
        let (placeholder, value) = [("{schema}", schema), ("{table}", table)]
            .into_iter()
            .find(|(placeholder, _)| rest[start..].starts_with(placeholder))
            .expect("a known placeholder");
        name.extend([&rest[..start], value]);
        rest = &rest[start + placeholder.len()..];
    }
    name + rest
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const VALID_PIECES: [&str; 6] = ["{schema}", "{table}", "a", ".", "é", "\""];
    const INVALID_PIECES: [&str; 6] = ["{", "}", "{tabel}", "{Table}", "*", "\t"];

    fn valid_pieces() -> impl Strategy<Value = Vec<&'static str>> {
        proptest::collection::vec(proptest::sample::select(VALID_PIECES.to_vec()), 1..12)
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(7),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_template_is_filled_unless_its_longest_name_is_too_long(
            pieces in valid_pieces(),
            schema in "\\PC{1,15}|\\{table\\}",
            table in "\\PC{1,15}|\\{schema\\}",
        ) {
            let template = pieces.concat();
            let longest = "x".repeat(MAX_IDENTIFIER_BYTES);
            let fits = fill_from_the_left(&template, &longest, &longest).len() <= 255;
            let name = fill_from_the_left(&template, &schema, &table);
            let to = configured_destination(["s", template.as_str()], &schema, &table);
            prop_assert_eq!(to, fits.then(|| TopicName::new("s", &name)));
        }

        #[test]
        fn a_template_with_an_invalid_piece_is_refused(
            mut pieces in valid_pieces(),
            invalid in proptest::sample::select(INVALID_PIECES.to_vec()),
            at in 0..12_usize,
        ) {
            pieces.insert(at.min(pieces.len()), invalid);
            let template = pieces.concat();
            for templates in [[template.as_str(), "t"], ["s", template.as_str()]] {
                prop_assert_eq!(configured_destination(templates, "public", "orders"), None);
            }
        }
    }
}
