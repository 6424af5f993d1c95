//! Translates the settings of Iggy's `http` source, which accepts webhooks on a named path and on
//! secret endpoints.

use super::{ConnectorInput, Payload, TranslatedSource, numeric_address};
use crate::config::iggy_connectors::tree::{TreeItem, TreeValue};
use crate::config::reader::words;

/// Nothing is queued: a reply follows Iggy's ack.
const UNUSED_KEYS: &[&str] = &["buffer_capacity", "max_batch_size", "max_consecutive_nacks"];

pub(super) fn translate(config: &mut ConnectorInput<'_>, source: &mut TranslatedSource) -> Payload {
    let table = &mut source.table;
    table.set("kind", "http");
    table.set("iggy_api", true);
    let listen = config.require("listen_addr", ConnectorInput::text).map(numeric_address);
    table.put("listen", listen);
    let token = config.text("auth_bearer_token");
    if let Some(name) = config.text("topic_path") {
        table.put("path", name.prefixed("/topics/"));
        table.put("token", token);
    }
    table.put("max_body_bytes", config.typed_or("max_body_size_bytes", 1_u64 << 20));
    table.put("include_http_metadata", config.typed_or("include_http_metadata", true));
    table.put("instance_name", config.text_or("instance_name", &source.key));
    table.put("forward_headers", config.typed("forward_headers"));
    let endpoints = config.list("endpoints").into_iter().map(|it| endpoint(config.nested(it)));
    let endpoints: Vec<TreeItem> = endpoints.collect();
    if !endpoints.is_empty() {
        table.put("endpoints", config.place().child("endpoints").item(TreeValue::List(endpoints)));
    }
    for (key, seen, advice) in [
        ("admin_listen_addr", "/admin/health and /admin/metrics", "use /readyz and /metrics"),
        ("management_token", "/admin/endpoints", "add and revoke endpoints in this file"),
    ] {
        if let Some(item) = config.take(key) {
            let said = words(format!("not served: {seen}"), "no admin listener", advice);
            config.findings.warn(&item.place, said);
        }
    }
    config.skip(UNUSED_KEYS);
    Payload::Raw
}

fn endpoint(mut input: ConnectorInput<'_>) -> TreeItem {
    let mut endpoint = input.place().table();
    for key in ["endpoint_id", "auth_type", "auth_secret", "hmac_header", "hmac_prefix"] {
        endpoint.put(key, input.text(key));
    }
    for key in ["expires_at", "revoked"] {
        endpoint.put(key, input.take(key));
    }
    input.finish();
    endpoint
}
