//! Translates the keys that all of Iggy's connector files have in common: the connector's identity,
//! destination, routing and transforms. `plugins` translates the keys of each particular plug-in.

use std::path::Path;

use super::directory::ConnectorFile;
use super::environment::Environment;
use super::input::{ConnectorInput, TranslationFindings};
use super::plugins::{self, Payload};
use super::tree::{KeyPlace, TreeItem, TreeValue};
use super::{DESTINATION, source_name, transforms};
use crate::config::reader::words;
use crate::config::routing::NAMING_KEYS;
use crate::config::sources::background_refused;

/// The keys of a `[[streams]]` entry that have no effect: batches are sized and timed by load.
const UNUSED_STREAM_KEYS: &[&str] = &["batch_length", "linger_time"];
/// Keys of the runtime that a file may have at its top or in `plugin_config`.
pub(super) const COMMIT_KEYS: [&str; 2] = ["commit_failure_threshold", "commit_stop_grace"];
const SCHEMAS: &[&str] = &["json", "raw", "text", "avro", "proto", "flat_buffer"];

/// A source of ours, as a plug-in's translation completes it.
pub(super) struct TranslatedSource {
    /// The key in Iggy.
    pub key: String,
    pub name: String,
    /// `[sources.<name>]`.
    pub table: TreeItem,
    /// The cluster that a mirror reads.
    pub upstream: Option<TreeItem>,
    /// The plug-in's `path`.
    pub path: TreeItem,
    /// The `[[streams]]` entry.
    pub stream: Option<ConnectorStream>,
}

pub(super) struct ConnectorStream {
    pub stream: TreeItem,
    pub topic: TreeItem,
    pub schema: (&'static str, KeyPlace),
    pub avro_schema: Option<TreeItem>,
}

/// `None` if the connector is disabled. With errors in `findings`, the source is incomplete.
pub(super) fn read(
    file: ConnectorFile,
    state_path: &Path,
    environment: &Environment<'_>,
    findings: &TranslationFindings,
) -> Option<TranslatedSource> {
    let ConnectorFile { key, version, table, prefix, problem } = file;
    let place = table.place.clone();
    let mut input = ConnectorInput::new(environment, findings, table, prefix.clone());
    findings.errors.borrow_mut().extend(problem);
    let enabled = input.require("enabled", ConnectorInput::typed);
    input.rest.put("enabled", enabled);
    if input.enabled("enabled", true).is_none() && findings.errors.borrow().is_empty() {
        prefix.iter().for_each(|prefix| drop(environment.take_prefix(prefix)));
        return None;
    }
    let path = input.require("path", ConnectorInput::filled).unwrap_or_else(|| place.item(""));
    let mut identity = place.table();
    identity.set("key", key.as_str());
    identity.put("name", input.require("name", ConnectorInput::text));
    identity.put("path", path.clone());
    identity.set("version", version);
    let mut config = input.table("plugin_config");
    config.prefix = None;
    let variables = prefix.map(|it| environment.take_prefix(&format!("{it}PLUGIN_CONFIG_")));
    for (key, item) in variables.unwrap_or_default() {
        config.rest.put(&key, item);
    }
    [&mut input, &mut config].into_iter().for_each(refuse_background);
    let stream = read_streams(&mut input);
    identity.put("schema", stream.as_ref().map(|it| it.schema.1.item(it.schema.0)));
    let name = source_name(&key);
    let table = place.table();
    let mut source =
        TranslatedSource { key: key.clone(), name, table, upstream: None, path, stream };
    let routing = config.take("routing");
    // A hosted plug-in still gets these keys.
    let [threshold, grace] =
        COMMIT_KEYS.map(|key| input.take(key).or(config.rest.get(key).cloned()));
    let payload = plugins::translate(config, &mut source);
    source.table.put("commit_failure_threshold", threshold.map(TreeItem::typed));
    source.table.set("to", DESTINATION);
    source.table.put("iggy_connector", identity);
    let state = state_path.join(format!("source_{key}.state"));
    if source.table.get("import_state").is_none() {
        source.table.set("import_state", &*state.to_string_lossy());
    }
    let transforms = transforms::read(&input.table("transforms"));
    let transforms = applied(transforms, encoding(&source, payload, findings), payload, findings);
    // A mirror that is not routed copies exactly once without the key.
    let exactly_once = input.enabled("exactly_once", false).map(|place| place.item(true));
    if payload != Payload::Mirrored || routing.is_some() || !transforms.is_empty() {
        if payload == Payload::Mirrored {
            to_routed_mirror(&mut source.table);
        }
        source.table.put("commit_stop_grace", grace);
        source.table.put("exactly_once", exactly_once);
        add_routing(&mut source, routing, transforms);
    } else if let Some(TreeItem { place, .. }) = grace {
        let seen = "no effect, because a mirror commits nothing upstream";
        let advice = "remove the key; drain_timeout in [tidegate.daemon] limits a stop";
        findings.warn(&place, words(seen, "a source that is routed", advice));
    }
    input.skip(&["plugin_config_format", "verbose", "benchmark"]);
    input.finish();
    Some(source)
}

/// Takes `send_mode` and `background` where they say how messages are sent.
fn refuse_background(input: &mut ConnectorInput<'_>) {
    for key in ["send_mode", "background"] {
        let Some(item) = input.rest.get(key) else { continue };
        let is_asked = matches!(item.value, TreeValue::Table(_))
            || item.literal::<bool>() == Some(true)
            || item.text().is_some_and(|text| text.eq_ignore_ascii_case("background"));
        if is_asked {
            input.findings.fail(&item.place, background_refused());
            input.rest.remove(key);
        }
    }
}

/// The one entry of `[[streams]]`. As in Iggy, variables decide the length of the list.
fn read_streams(input: &mut ConnectorInput<'_>) -> Option<ConnectorStream> {
    let environment = input.environment;
    let findings = input.findings;
    let mut entries = input.list("streams");
    let prefix = input.prefix.as_ref().map(|prefix| format!("{prefix}STREAMS_"));
    let mut variables = prefix.as_ref().map(|it| environment.with_prefix(it)).unwrap_or_default();
    variables.retain(|(_, item)| item.text() != Some(""));
    if !variables.is_empty() {
        entries.resize(1, input.place().child("streams").table());
    }
    let is_later = |name: &str| name.starts_with(|c: char| ('1'..='9').contains(&c));
    let later = variables.iter().find(|(name, _)| is_later(name)).map(|(_, item)| item);
    if let Some(second) = entries.get(1).or(later) {
        let advice = "keep only the last entry, which is the one that Iggy sends to";
        findings.fail(&second.place, words("several [[streams]]", "one", advice));
        return None;
    }
    let prefix = prefix.map(|prefix| format!("{prefix}0_"));
    let mut entry = ConnectorInput::new(environment, findings, entries.pop()?, prefix);
    refuse_background(&mut entry);
    let [stream, topic] = ["stream", "topic"].map(|key| entry.require(key, ConnectorInput::text));
    let schema = entry.word("schema", SCHEMAS);
    if let Some(item) = entry.take("partition_id") {
        let advice = "remove the key; messages are then balanced over the partitions";
        findings.fail(&item.place, words("a fixed partition is not available", "none", advice));
    }
    let file = entry.text("avro_schema_path").map(|path| environment.file_item(&path));
    let avro_schema = entry.text("avro_schema_json").or(file);
    entry.skip(UNUSED_STREAM_KEYS);
    entry.finish();
    Some(ConnectorStream { stream: stream?, topic: topic?, schema, avro_schema })
}

/// The `encode` transform for the stream's `schema`. An unsupported schema is refused.
fn encoding(
    source: &TranslatedSource,
    payload: Payload,
    findings: &TranslationFindings,
) -> Option<TreeItem> {
    let ConnectorStream { schema: (schema, place), avro_schema, .. } = source.stream.as_ref()?;
    let refuse = |seen: &str, expected: &str, advice: &str| {
        findings.fail(place, words(seen, expected, advice));
        None
    };
    let format = match (*schema, payload) {
        ("json", Payload::Text) => refuse(
            "the schema \"json\" for a text payload, which Iggy would send as a quoted string",
            "\"text\"",
            "set \"text\", and have the consumers read the text without quotes",
        ),
        ("flat_buffer", _) => refuse(
            "the schema \"flat_buffer\" is not available",
            "any other schema",
            "leave this source to Iggy's runtime, or have the consumers read JSON",
        ),
        ("avro", Payload::Json | Payload::Text) if avro_schema.is_none() => refuse(
            "the schema \"avro\" alone, with which Iggy rejects every message",
            "avro_schema_json or avro_schema_path",
            "add one of them",
        ),
        ("avro", Payload::Json | Payload::Text) => Some("avro"),
        ("proto", Payload::Json) => Some("proto_json"),
        ("proto", Payload::Text) => Some("proto_text"),
        ("proto", _) => Some("proto_bytes"),
        _ => None,
    }?;
    if source.table.get("kind").and_then(TreeItem::text) == Some("plugin") {
        let seen = "the payloads are encoded as JSON, whatever format the plug-in declares";
        let advice = format!("else change [tidegate.sources.{}.transforms.encode]", source.name);
        findings.warn(place, words(seen, "a plug-in of JSON", advice));
    }
    let mut encode = place.table();
    encode.set("format", format);
    encode.put("schema", avro_schema.clone().filter(|_| format == "avro"));
    Some(encode)
}

/// Removes the keys that only a mirror without transforms and routing has.
fn to_routed_mirror(table: &mut TreeItem) {
    table.remove("partitions");
    table.remove("on_nonempty_destination");
    let Some(mut include) = table.remove("include") else { return };
    if let TreeValue::List(entries) = &mut include.value {
        for entry in entries {
            entry.remove("to_stream");
            entry.remove("to_topic");
        }
    }
    table.put("include", include);
}

/// Iggy edits only the payloads that their source declares as JSON. It encodes them last.
fn applied(
    mut transforms: Vec<(String, TreeItem)>,
    encode: Option<TreeItem>,
    payload: Payload,
    findings: &TranslationFindings,
) -> Vec<(String, TreeItem)> {
    transforms.retain(|(name, item)| {
        let is_applied = name == "route" || payload == Payload::Json;
        if !is_applied {
            let seen = "no effect, as in Iggy, because the payload is not declared as JSON";
            let advice = "remove it; to apply it, move it to a file from `tidegate config convert`";
            findings.warn(&item.place, words(seen, "a source of JSON", advice));
        }
        is_applied
    });
    if let Some(encode) = encode {
        transforms.retain(|(name, _)| name != "encode");
        transforms.push(("encode".to_owned(), encode));
    }
    transforms
}

/// The `[[streams]]` entry is the single destination, or the default of the routing.
fn add_routing(
    source: &mut TranslatedSource,
    mut routing: Option<TreeItem>,
    mut all: Vec<(String, TreeItem)>,
) {
    let route = all.iter_mut().find(|(name, _)| name == "route").map(|(_, route)| route);
    let naming = routing.as_mut().filter(|it| NAMING_KEYS.iter().any(|key| it.get(key).is_some()));
    if let Some(ConnectorStream { stream, topic, .. }) = source.stream.take() {
        let (table, keys) = match (route, naming) {
            // A default topic would overrule `on_missing_destination`.
            (Some(route), _) => (route, &["default_stream"][..]),
            (None, Some(routing)) => (routing, &["default_stream", "default_topic"][..]),
            (None, None) => (&mut source.table, &["stream", "topic"][..]),
        };
        for (key, item) in keys.iter().zip([stream, topic]) {
            if table.get(key).is_none() {
                table.put(key, item);
            }
        }
    }
    source.table.put("routing", routing);
    if !all.is_empty() {
        let place = KeyPlace { key: "transforms".to_owned(), ..all[0].1.place.clone() };
        source.table.put("transforms", place.item(TreeValue::Table(all)));
    }
}
