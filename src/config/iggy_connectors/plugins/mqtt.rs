//! Translates the settings of Iggy's `mqtt` source, which subscribes to a list of topic filters and
//! sends all messages to one destination.

use super::{ConnectorInput, Payload, TranslatedSource};
use crate::config::iggy_connectors::tree::{TreeItem, TreeValue};
use crate::config::reader::words;

/// Batches never wait, and acknowledgements need no retry.
const UNUSED_KEYS: &[&str] =
    &["poll_timeout", "request_capacity", "batch_size", "batch_timeout", "max_retries"];
/// The option of `broker_url` that limits the size of a packet.
const SIZE_OPTION: &str = "max_incoming_packet_size_bytes";
/// A year, which is the longest duration here. A longer expiry becomes "never".
const MAX_EXPIRY_SECONDS: u32 = 365 * 24 * 3600;

pub(super) fn translate(config: &mut ConnectorInput<'_>, source: &mut TranslatedSource) -> Payload {
    let table = &mut source.table;
    table.set("kind", "mqtt");
    if let Some(url) = config.require("broker_url", ConnectorInput::text) {
        put_url(config, table, url);
    }
    let (protocol, place) = config.word("protocol", &["mqtt5", "mqtt311"]);
    table.put("protocol", place.item(protocol));
    table.put("subscriptions", subscriptions(config));
    let clean_start = config.enabled("clean_start", false);
    let client_id = match clean_start {
        Some(_) => config.text("client_id").filter(|it| it.text() != Some("")),
        None => config.require("client_id", ConnectorInput::text),
    };
    match client_id {
        Some(client_id) => table.put("client_id", client_id),
        // A written id lets the source start although the broker has a session with that id.
        None => table.set("client_id", &*format!("tidegate-{}", source.name)),
    }
    table.put("clean_start", clean_start.map(|place| place.item(true)));
    let expiry = config.typed_or("session_expiry_interval", u64::from(u32::MAX));
    match expiry.literal::<u32>() {
        // Such a session ends with its connection.
        Some(0) if protocol == "mqtt5" => table.put("clean_start", expiry.place.item(true)),
        Some(0) => {}
        Some(seconds) if seconds > MAX_EXPIRY_SECONDS => {
            table.put("session_expiry_interval", expiry.place.item("never"));
        }
        Some(seconds) => {
            table.put("session_expiry_interval", expiry.place.item(&*format!("{seconds}s")));
        }
        None => {
            let said = words("not a number of seconds", "0 to 4294967295", "correct the value");
            config.findings.fail(&expiry.place, said);
        }
    }
    for key in ["username", "password"] {
        table.put(key, config.text(key));
    }
    // Without pings a dead connection would never be noticed.
    let keep_alive = config.text_or("keep_alive", "30s");
    let is_off = |text: &str| super::value::duration(text).is_ok_and(|it| it.is_zero());
    table.put("keep_alive", Some(keep_alive).filter(|it| !it.text().is_some_and(is_off)));
    let envelope = config.enabled("include_metadata", false);
    let payload = if envelope.is_some() { Payload::Json } else { Payload::Raw };
    table.put("include_metadata", envelope.map(|place| place.item(true)));
    // Iggy's source writes no header for a property.
    table.set("property_headers", false);
    table.put("tls", tls(config.table("tls")));
    config.skip(UNUSED_KEYS);
    payload
}

/// Moves the options out of the URL. A size limit below ours is ignored, because there it only
/// ends the connection.
fn put_url(config: &ConnectorInput<'_>, table: &mut TreeItem, url: TreeItem) {
    let Some((base, options)) = url.text().and_then(|text| text.split_once('?')) else {
        return table.put("broker_url", url);
    };
    table.put("broker_url", url.place.item(base));
    for option in options.split('&').filter(|option| !option.is_empty()) {
        let size = option.split_once('=').filter(|(name, _)| *name == SIZE_OPTION);
        match size.and_then(|(_, value)| value.parse::<u64>().ok()) {
            Some(bytes) => {
                table.put("max_packet_bytes", url.place.item(bytes.clamp(1 << 20, 60 << 20)));
            }
            None => {
                let said = words("an option without effect", SIZE_OPTION, "remove the option");
                config.findings.warn(&url.place, said);
            }
        }
    }
}

/// Each filter with its own QoS, or else that of the source.
fn subscriptions(config: &mut ConnectorInput<'_>) -> TreeItem {
    let usual = config.typed_or("qos", 1_u64);
    let mut own = config.table("subscription_qos").rest;
    let entry = |filter: TreeItem| {
        let qos = filter.text().and_then(|text| own.remove(text));
        let mut entry = filter.place.table();
        entry.put("filter", filter);
        entry.put("qos", qos.unwrap_or_else(|| usual.clone()));
        entry
    };
    let entries = config.list("subscriptions").into_iter().map(entry).collect();
    for (_, item) in own.entries() {
        let advice = "add the filter to subscriptions, or remove its QoS";
        config.findings.fail(&item.place, words("not in subscriptions", "a listed filter", advice));
    }
    config.place().child("subscriptions").item(TreeValue::List(entries))
}

fn tls(mut input: ConnectorInput<'_>) -> Option<TreeItem> {
    let mut table = input.place().table();
    for (theirs, ours) in
        [("ca_file", "ca_file"), ("client_cert_file", "cert_file"), ("client_key_file", "key_file")]
    {
        table.put(ours, input.text(theirs));
    }
    input.finish();
    Some(table).filter(|table| !table.entries().is_empty())
}
