//! Rejects the configuration keys and values that `Plan`, the type from earlier releases, cannot
//! hold.
//!
//! The lists here name the accepted keys and never grow. A key that is added to the configuration
//! later is therefore rejected instead of being silently ignored. This matters most for TLS: a
//! `Plan` has no TLS settings, so it would connect in plain text.

use crate::config::describe::keys;
use crate::config::reader::{Section, list, short, words};
use crate::config::sources::iggy::topics::INCLUDE_EXAMPLE;
use crate::config::sources::postgres_cdc::parse_table;
use crate::config::sources::{background_key, checked_name, require_kind};
use crate::config::{Config, ConfigError, ConfigErrors, Document, check_budget};

const ROOT: &str = "daemon admin clusters sources";
const DAEMON: &str =
    "state_dir shards max_buffered_bytes drain_timeout core_dumps log_format log_level";
const ADMIN: &str = "listen token iggy_api api_key";
const CLUSTER: &str = "address addresses username password token connect_timeout request_timeout \
    settle allow_untested_server";
const MIRROR: &str = "kind from to include initial_offset import_state partitions auto_create \
    retry_interval max_retry_interval reset_grace state_interval discovery_interval degraded_after \
    commit_failure_threshold iggy_connector verify_checksums max_batch_bytes on_offset_expired \
    on_history_changed on_destination_lost on_nonempty_destination on_missing_upstream \
    on_bad_record on_corrupt_state";
const CAPTURE: &str = "kind to stream topic auto_create iggy_connector commit_failure_threshold \
    commit_stop_grace degraded_after retry_interval max_retry_interval max_in_flight_batches \
    max_batch_bytes import_state require_durable on_corrupt_state routing tests connection \
    password allow_cleartext_password slot publication tables decoder streaming binary envelope \
    payload_column payload_format include_metadata snake_case_columns numeric_as \
    capture_operations";
const KINDS: [&str; 2] = ["iggy", "postgres_cdc"];

/// Adds the refusals to what the reader has made of `doc`. A refusal replaces the reader's findings
/// about the same key, and about the keys within it.
pub(super) fn apply(
    doc: &Document<'_>,
    root: &Section<'_>,
    read: Result<Config, ConfigErrors>,
) -> Result<Config, ConfigErrors> {
    let other_kinds = check_root(root);
    // A `DaemonPlan` cannot say "auto", so its default size must be enough for the shards.
    if let Some(config) = read.as_ref().ok().filter(|config| config.has_auto_buffers) {
        check_budget(root, &config.daemon);
    }
    if !doc.has_findings() {
        return read;
    }
    let mut found = read.err().map(|errors| errors.findings().to_vec()).unwrap_or_default();
    let mut refusals = doc.take_errors().findings().to_vec();
    refusals.retain(|refusal| !found.contains(refusal));
    let is_within = |finding: &ConfigError, path: &str| {
        finding.key.strip_prefix(path).is_some_and(|rest| rest.starts_with(['.', '[']))
    };
    found.retain(|it| !refusals.iter().any(|by| it.key == by.key || is_within(it, &by.key)));
    found.retain(|it| it.key.ends_with(".kind") || !other_kinds.iter().any(|by| is_within(it, by)));
    Err(ConfigErrors::new([refusals, found].concat()))
}

/// Returns the paths of the sources of other kinds.
fn check_root(root: &Section<'_>) -> Vec<String> {
    check_keys(root, keys::ROOT, ROOT);
    check_keys(&root.table_or_empty("daemon"), "daemon", DAEMON);
    let admin = root.table_or_empty("admin");
    check_keys(&admin, "admin", ADMIN);
    if admin.boolean("iggy_api") == Some(true) {
        let said = words("not available through this interface", "false", "use `tidegate run`");
        admin.fail("iggy_api", said);
    }
    for (_, cluster) in root.table_or_empty("clusters").tables() {
        check_keys(&cluster, "cluster", CLUSTER);
    }
    let mut other_kinds = Vec::new();
    // The reader refuses a source that sends in the background, and reads none of its keys.
    let sources = root.table_or_empty("sources").tables();
    for (_, source) in sources.iter().filter(|(_, source)| background_key(source).is_none()) {
        require_kind(source, KINDS.into_iter());
        match check_word(source, "kind", &KINDS, crate::config::describe::kinds()) {
            Some("postgres_cdc") => check_capture(source),
            None if source.has("kind") => other_kinds.push(source.path().to_owned()),
            _ => check_mirror(source),
        }
        if source.text("import_state").is_some() {
            let seen = "not available through this interface";
            source.fail("import_state", words(seen, "no such key", "use the tidegate program"));
        }
    }
    other_kinds
}

fn check_mirror(source: &Section<'_>) {
    check_keys(source, "iggy", MIRROR);
    check_word(source, "on_bad_record", &["fail"], ["skip", "dead_letter"]);
    // A start at a time. The reader has its own advice for a number in quotes.
    if source.is_text("initial_offset")
        && source.text("initial_offset").is_some_and(|it| it.value.trim().parse::<u64>().is_err())
    {
        check_word(source, "initial_offset", &["earliest", "latest"], []);
    }
    // Patterns.
    for entry in source.table_array("include", INCLUDE_EXAMPLE).unwrap_or_default() {
        checked_name(&entry, "stream");
        checked_name(&entry, "topic");
    }
}

fn check_capture(source: &Section<'_>) {
    check_keys(source, "postgres_cdc", CAPTURE);
    check_word(source, "envelope", &["record", "flat"], ["iggy", "debezium"]);
    let routing = source.table_or_empty("routing");
    for key in ["stream_template", "topic_template"].into_iter().filter(|key| routing.has(key)) {
        let seen = "not available through this interface";
        routing.fail(key, words(seen, "no such key", "use the tidegate program"));
    }
    // Whole schemas.
    if source.value("tables").is_some_and(|tables| tables.get_ref().is_array()) {
        for (at, text) in source.texts("tables", "").unwrap_or_default() {
            _ = parse_table(&text).map_err(|said| source.fail_at(at, "tables", said));
        }
    }
}

/// Refuses all keys but the `accepted` ones. `described` is the table of `keys.toml`.
fn check_keys(section: &Section<'_>, described: &str, accepted: &str) {
    let accepted: Vec<&str> = accepted.split(' ').collect();
    let unavailable = [keys::names(described), keys::unavailable(described)].concat();
    section.refuse_all_but(&accepted, &unavailable);
}

/// The word under `key`, which must be an `accepted` one. The reader also knows the `others`.
fn check_word(
    section: &Section<'_>,
    key: &str,
    accepted: &[&'static str],
    others: impl IntoIterator<Item = &'static str>,
) -> Option<&'static str> {
    let mut unavailable = others.into_iter().filter(|word| !accepted.contains(word));
    let text = if section.is_text(key) { Some(section.text(key)?) } else { None };
    if let Some(text) = text.filter(|text| unavailable.any(|word| text.is(word))) {
        let seen = format!("{:?} is not available in this version", short(&text.shown));
        let expected = format!("one of {}", list(accepted));
        section.fail(key, words(seen, expected, "choose an available one"));
        return None;
    }
    section.choice(key, &accepted.iter().map(|word| (*word, *word)).collect::<Vec<_>>())
}
