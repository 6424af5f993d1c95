//! Translates the settings of Iggy's `postgres` source. Depending on its `mode`, it becomes a
//! `postgres_poll` or a `postgres_cdc` source.

use super::{ConnectorInput, Payload, TranslatedSource, put_retries};
use crate::config::iggy_connectors::tree::{TreeItem, TreeValue};
use crate::config::reader::words;
use crate::config::sources::postgres_cdc::is_bare;

const POLLING_KEYS: &[&str] = &[
    "poll_interval",
    "batch_size",
    "tracking_column",
    "primary_key_column",
    "initial_offset",
    "custom_query",
    "delete_after_read",
    "processed_column",
    "payload_column",
    "payload_format",
    "include_metadata",
    "snake_case_columns",
];
const CAPTURE_KEYS: &[&str] = &["replication_slot", "cdc_backend", "capture_operations"];
/// One connection is used and retried without end, and Iggy itself ignores the last two.
const UNUSED_KEYS: &[&str] =
    &["max_connections", "max_retries", "enable_wal_cdc", "publication_name"];

pub(super) fn translate(config: &mut ConnectorInput<'_>, source: &mut TranslatedSource) -> Payload {
    let mode = config.require("mode", ConnectorInput::text);
    config.rest.put("mode", mode);
    let is_capture = config.word("mode", &["polling", "cdc"]).0 == "cdc";
    let table = &mut source.table;
    table.set("kind", if is_capture { "postgres_cdc" } else { "postgres_poll" });
    table.put("connection", config.require("connection_string", ConnectorInput::text));
    table.put("tables", config.require("tables", ConnectorInput::typed));
    let payload = if is_capture { capture(config, table) } else { polling(config, table) };
    config.skip(if is_capture { POLLING_KEYS } else { CAPTURE_KEYS });
    put_retries(table, config.interval("retry_delay", "1s", "1s"), config.place().item("30s"));
    config.skip(UNUSED_KEYS);
    payload
}

fn set_envelope(table: &mut TreeItem) {
    table.put("envelope", table.place.child("envelope").item("iggy"));
}

fn capture(config: &mut ConnectorInput<'_>, table: &mut TreeItem) -> Payload {
    if let ("pg_replicate", place) = config.word("cdc_backend", &["builtin", "pg_replicate"]) {
        let said = words("pg_replicate is not available", "\"builtin\"", "remove the key");
        config.findings.fail(&place, said);
    }
    if let Some(TreeItem { value: TreeValue::List(tables), place }) = table.get("tables").cloned() {
        let all =
            if tables.is_empty() { "*".into() } else { TreeValue::List(in_any_schema(&tables)) };
        table.put("tables", place.item(all));
    }
    table.put("slot", config.text_or("replication_slot", "iggy_slot"));
    table.set("decoder", "test_decoding");
    set_envelope(table);
    let operations = ["INSERT", "UPDATE", "DELETE"].map(|it| config.place().item(it));
    let operations = TreeValue::List(operations.into());
    table.put("capture_operations", config.typed_or("capture_operations", operations));
    Payload::Json
}

/// In a capture, a name without a schema selects every table that has it. An entry that names one
/// of those is redundant.
fn in_any_schema(tables: &[TreeItem]) -> Vec<TreeItem> {
    let bare: Vec<&str> =
        tables.iter().filter_map(TreeItem::text).filter(|it| is_bare(it)).collect();
    let entry = |item: &TreeItem| match item.text() {
        Some(name) if bare.contains(&name) => Some(item.clone().prefixed("*.")),
        Some(name) if name.split_once('.').is_some_and(|it| bare.contains(&it.1)) => None,
        _ => Some(item.clone()),
    };
    tables.iter().filter_map(entry).collect()
}

fn polling(config: &mut ConnectorInput<'_>, table: &mut TreeItem) -> Payload {
    table.set("follow_search_path", true);
    table.put("poll_interval", config.interval("poll_interval", "10s", "10s"));
    table.put("batch_size", config.typed_or("batch_size", 1000_u64));
    table.put("tracking_column", config.text_or("tracking_column", "id"));
    // Iggy's default is the tracking column. Ours is the table's key, which also breaks ties.
    table.put("primary_key_column", config.text("primary_key_column"));
    for key in ["initial_offset", "custom_query", "processed_column"] {
        table.put(key, config.take(key));
    }
    for key in ["delete_after_read", "include_metadata", "snake_case_columns"] {
        table.put(key, config.typed(key));
    }
    let Some(column) = config.filled("payload_column") else {
        config.skip(&["payload_format"]);
        set_envelope(table);
        return Payload::Json;
    };
    table.put("payload_column", column);
    let formats = ["json", "json_direct", "jsonb", "jsonb_direct", "bytea", "raw", "text"];
    let (format, place) = config.word("payload_format", &formats);
    let (format, payload) = match format {
        "bytea" | "raw" => ("bytea", Payload::Raw),
        "text" => ("text", Payload::Text),
        _ => ("json_direct", Payload::Json),
    };
    table.put("payload_format", place.item(format));
    payload
}
