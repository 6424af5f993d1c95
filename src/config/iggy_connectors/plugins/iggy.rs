//! Translates the settings of Iggy's `iggy` source into a mirror of one topic.

use super::{ConnectorInput, Payload, TranslatedSource, put_retries};
use crate::config::iggy_connectors::tree::{TreeItem, TreeValue};
use crate::config::iggy_connectors::upstream_cluster;
use crate::config::reader::words;

pub(super) fn translate(config: &mut ConnectorInput<'_>, source: &mut TranslatedSource) -> Payload {
    let table = &mut source.table;
    table.set("kind", "iggy");
    table.set("from", upstream_cluster(&source.name).as_str());
    let mut cluster = config.place().table();
    cluster.put("connection_string", config.require("connection_string", ConnectorInput::text));
    source.upstream = Some(cluster);
    let mut topic = config.place().table();
    topic.put("stream", config.require("upstream_stream", ConnectorInput::text));
    topic.put("topic", config.require("upstream_topic", ConnectorInput::text));
    match source.stream.as_ref() {
        Some(to) => {
            topic.put("to_stream", to.stream.clone());
            topic.put("to_topic", to.topic.clone());
        }
        None if config.findings.errors.borrow().is_empty() => {
            let said = words("no destination", "one [[streams]] entry", "add the entry");
            config.findings.fail(&table.place.child("streams"), said);
        }
        None => {}
    }
    table.put("include", config.place().item(TreeValue::List(vec![topic])));
    table.put("initial_offset", config.take("initial_offset").map(offset));
    let first = config.interval("retry_interval", "1s", "1s");
    put_retries(table, first, config.interval("max_retry_interval", "60s", "1s"));
    // Iggy's source sends to any partition of a topic that others may write to as well.
    table.set("partitions", "balanced");
    table.set("on_nonempty_destination", "append");
    table.set("on_missing_upstream", "create");
    let headers = config.typed_or("include_user_headers", true);
    if headers.literal::<bool>() != Some(true) {
        let seen = "a mirror cannot remove user headers, because it relays batches undecoded";
        config.findings.fail(&headers.place, words(seen, "true", "remove the key"));
    }
    config.skip(&["poll_interval", "batch_size"]);
    Payload::Mirrored
}

/// Iggy writes an offset as a string.
fn offset(item: TreeItem) -> TreeItem {
    match item.text().and_then(|text| text.trim().parse::<u64>().ok()) {
        Some(offset) => item.place.item(offset),
        None => item,
    }
}
