//! The fuzz targets. Both the unit tests and the fuzzing programs in `.fuzz/` run them.
//!
//! A target panics if an input violates a property that the parser must have. Otherwise it returns
//! whether the parser accepted the input. If a target needs the private items of a module, that
//! part of it is in a submodule named `fuzz` there.

mod gateway;
mod old_server;
pub(crate) mod payloads;
/// The targets whose seeds are recordings in `tests/golden`.
#[path = "../../tests/fuzz/targets/mod.rs"]
pub(crate) mod recorded;
#[cfg(test)]
#[path = "../../tests/fuzz/mod.rs"]
mod recorded_tests;
mod rules;
mod sources;
mod stored;
mod templates;
#[cfg(test)]
mod tests;

use crate::config::{Config, RoutedPlan, SystemSecrets};

/// The name, the function, and inputs that it accepts.
type Target = (&'static str, fn(&[u8]) -> bool, fn() -> Vec<Vec<u8>>);

/// The targets that generate their own seeds.
const TARGETS: [Target; 13] = [
    ("plugin_replies", sources::plugin, sources::plugin_seeds),
    ("poller_replies", sources::poller, sources::poller_seeds),
    ("etcd_records", stored::etcd, stored::etcd_seeds),
    ("log_files", sources::logs, sources::logs_seeds),
    ("mqtt_packets", sources::mqtt, sources::mqtt_seeds),
    ("mqtt_spool", stored::spool, stored::spool_seeds),
    ("dead_letters", stored::letters, stored::letters_seeds),
    ("webhooks", payloads::webhook, payloads::webhook_seeds),
    ("gateway_blocks", gateway::blocks, gateway::blocks_seeds),
    ("gateway_handshake", gateway::handshake, gateway::handshake_seeds),
    ("routing_rules", rules::rule, rules::rule_seeds),
    ("table_templates", templates::destination, templates::destination_seeds),
    ("iggy_0_8_replies", old_server::replies, old_server::replies_seeds),
];

/// Gives `data` to the target with this name.
pub fn run(name: &str, data: &[u8]) {
    if let Some((_, check)) = recorded::TARGETS.iter().find(|it| it.0 == name) {
        return check(data);
    }
    let (_, check, _) = target(name);
    check(data);
}

fn target(name: &str) -> Target {
    TARGETS.into_iter().find(|it| it.0 == name).expect("the name of a target")
}

/// The first routed source of a configuration.
fn first_source(text: &str) -> RoutedPlan {
    let config = Config::parse(text, "fuzz.toml", &SystemSecrets);
    config.unwrap_or_else(|errors| panic!("{errors}")).routed.remove(0)
}

/// A configuration whose only source, `x`, has these keys.
fn configuration(keys: &str) -> String {
    format!(
        "[daemon]\nstate_dir = '/s'\n[clusters.c]\naddress = '127.0.0.1:1'\ntoken = 't'\n\
         [sources.x]\nto = 'c'\n{keys}"
    )
}

/// A source with these keys.
fn source(keys: &str) -> RoutedPlan {
    first_source(&configuration(keys))
}

/// A source with these keys and a fixed destination.
fn bound_source(keys: &str) -> RoutedPlan {
    source(&format!("stream = 's'\ntopic = 't'\n{keys}"))
}

/// A source that routes by the field `e.type`.
fn routing_source() -> RoutedPlan {
    source(
        "kind = 'random'\n[sources.x.transforms.route]\ntopic_field = 'e.type'\n\
         default_stream = 's'\ndefault_topic = 'rest'\nmapping = { a = 'A' }",
    )
}

fn texts(all: &[&str]) -> Vec<Vec<u8>> {
    all.iter().map(|text| text.as_bytes().to_vec()).collect()
}
