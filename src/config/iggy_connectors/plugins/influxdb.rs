//! Translates the settings of Iggy's `influxdb` source. Apart from those for retries, its keys are
//! the same as those of `kind = "influxdb"`.

use super::{ConnectorInput, Payload, TranslatedSource, put_retries};

/// A failed request is retried without end, and ties at the cursor need no larger batches.
const UNUSED_KEYS: &[&str] = &[
    "max_retries",
    "max_open_retries",
    "open_retry_max_delay",
    "circuit_breaker_threshold",
    "circuit_breaker_cool_down",
    "stuck_batch_cap_factor",
];

pub(super) fn translate(config: &mut ConnectorInput<'_>, source: &mut TranslatedSource) -> Payload {
    let table = &mut source.table;
    table.set("kind", "influxdb");
    let (version, place) = config.word("version", &["v2", "v3"]);
    table.put("version", place.item(version));
    for key in ["url", "token", if version == "v2" { "org" } else { "db" }, "query"] {
        table.put(key, config.require(key, ConnectorInput::text));
    }
    table.put("poll_interval", config.interval("poll_interval", "5s", "1s"));
    table.put("timeout", config.interval("timeout", "10s", "1s"));
    let size = config.typed_or("batch_size", 500_u64);
    let is_zero = size.literal::<u64>() == Some(0);
    table.put("batch_size", if is_zero { size.place.item(1_u64) } else { size });
    for key in ["cursor_field", "initial_offset"] {
        table.put(key, config.text(key));
    }
    table.put("include_metadata", config.typed("include_metadata"));
    let first = config.interval("retry_delay", "1s", "1s");
    put_retries(table, first, config.interval("retry_max_delay", "5s", "1s"));
    config.skip(UNUSED_KEYS);
    let (format, place) = config.word("payload_format", &["json", "text", "utf8", "raw", "base64"]);
    let Some(column) = config.text("payload_column") else { return Payload::Json };
    table.put("payload_column", column);
    table.put("payload_format", place.item(format));
    match format {
        "json" => Payload::Json,
        "text" | "utf8" => Payload::Text,
        _ => Payload::Raw,
    }
}
