//! The first lines of a text report, which show the `machine` object of the JSON report to people.

use serde_json::Value;

use crate::config::value::show_size;

const WIDTH: usize = 100;
const LABEL_WIDTH: usize = 10;

/// The JSON pointer of a member, and its phrase, in which `{}` stands for the value.
type Phrase = (&'static str, &'static str);

/// The label and the phrases of each line. A last line has the other plain members, by their names.
const LINES: &[(&str, &[Phrase])] = &[
    (
        "machine",
        &[
            ("/cpu", "{}"),
            ("/cpus", "{} CPUs"),
            ("/kernel", "Linux {}"),
            ("/version", "tidegate {}"),
            ("/build", "{} build"),
        ],
    ),
    (
        "workload",
        &[
            ("/workload", "{}"),
            ("/rows", "{} rows"),
            ("/rows_per_transaction", "{} per transaction"),
            ("/messages", "{} messages"),
            ("/duration_seconds", "{} s per run"),
            ("/seconds", "{} s per run"),
            ("/rate", "{} messages/s"),
            ("/sends", "{} sends/s"),
            ("/busy", "{} more messages/s to a busy partition"),
            ("/size", "{} B per message"),
            ("/payloads/kind", "payloads: {}"),
            ("/payloads/sizes", "{} B"),
            ("/payloads/lines", "{} lines"),
            ("/record", "{} messages per record"),
            ("/topics", "{} topics"),
            ("/partitions", "{} partitions per topic"),
            ("/route_topics", "routed to {} topics"),
            ("/latency_seconds", "latency run of {} s"),
        ],
    ),
    (
        "servers",
        &[
            ("/postgres", "Postgres {}"),
            ("/server", "{}"),
            ("/protocol", "{}"),
            ("/servers", "{}"),
            ("/server_version", "Iggy {}"),
            ("/from", "from {}"),
            ("/to", "to {}"),
            ("/round_trip_ms", "replies delayed by {} ms"),
            ("/tls", "TLS"),
            ("/gateway", "through a gateway"),
        ],
    ),
    (
        "link",
        &[
            ("/link/round_trip_ms", "{} ms round trip"),
            ("/link/measured_round_trip_ms", "measured {} ms"),
            ("/link/bits_per_second", "{}"),
            ("/link/queue_ms", "{} ms queue"),
            ("/link/loss_percent", "{} % loss"),
            ("/link/jitter_ms", "{} ms jitter"),
            ("/link/downloads", "{} downloads"),
            ("/link/far", "far side: {}"),
            ("/link/congestion_control", "{}"),
        ],
    ),
    (
        "buffers",
        &[
            ("/link/tcp_rmem", "tcp_rmem {}"),
            ("/link/tcp_wmem", "tcp_wmem {}"),
            ("/link/rmem_max", "rmem_max {}"),
            ("/link/wmem_max", "wmem_max {}"),
        ],
    ),
    (
        "peer",
        &[
            ("/peer", "{}"),
            ("/peer_server_version", "Iggy {}"),
            ("/peer_route_topics", "routed to {} topics"),
        ],
    ),
    (
        "file",
        &[
            ("/settings_of_file/idle_interval", "idle_interval {}"),
            ("/settings_of_file/max_bytes_per_second", "max_bytes_per_second {}"),
            ("/settings_of_file/max_upstream_connections", "max_upstream_connections {}"),
        ],
    ),
];

/// Describes `machine` in a few labelled lines, and leaves out whatever is unset or off.
pub(super) fn header(machine: &Value) -> String {
    let mut lines = Vec::new();
    for (label, phrases) in LINES {
        let filled = phrases
            .iter()
            .filter_map(|(pointer, phrase)| fill(phrase, pointer, machine.pointer(pointer)?));
        lines.extend(wrapped(label, filled));
    }
    lines.extend(wrapped("settings", other_settings(machine)));
    lines.join("\n")
}

/// The plain members that have no phrase, so that a new setting is shown without one.
fn other_settings(machine: &Value) -> impl Iterator<Item = String> {
    let members = machine.as_object().into_iter().flatten();
    members.filter_map(|(key, value)| {
        let pointer = format!("/{key}");
        let mut phrases = LINES.iter().flat_map(|(_, phrases)| *phrases);
        if value.is_array() || phrases.any(|(known, _)| *known == pointer) {
            return None;
        }
        Some(format!("{key} {}", shown(&pointer, value)?))
    })
}

/// Puts the value into its phrase, and makes the noun after a 1 singular.
fn fill(phrase: &str, pointer: &str, value: &Value) -> Option<String> {
    let value = shown(pointer, value)?;
    let noun = phrase.strip_prefix("{} ").and_then(|rest| rest.split([' ', '/']).next());
    let phrase = match noun {
        Some(noun) if value == "1" && noun.len() > "ms".len() => {
            phrase.replacen(noun, noun.trim_end_matches('s'), 1)
        }
        _ => phrase.to_owned(),
    };
    Some(phrase.replace("{}", &value))
}

/// A value as text, or `None` if it is unset or off.
fn shown(pointer: &str, value: &Value) -> Option<String> {
    match value {
        Value::Null | Value::Bool(false) | Value::Object(_) => None,
        Value::Bool(true) => Some("on".to_owned()),
        Value::String(text) => Some(text.clone()),
        Value::Array(range) => {
            let ends = Vec::from_iter(range.iter().filter_map(|end| shown(pointer, end)));
            Some(ends.join(" to "))
        }
        Value::Number(number) => shown_number(pointer, number.as_f64()?),
    }
}

fn shown_number(pointer: &str, number: f64) -> Option<String> {
    // Zero turns a setting off, but a payload may be empty.
    if number == 0.0 && pointer != "/size" {
        None
    } else if pointer.ends_with("_bytes") {
        Some(show_size(number as u64))
    } else if pointer.ends_with("bits_per_second") {
        Some(format!("{} Mbit/s", number / 1e6))
    } else {
        Some(number.to_string())
    }
}

/// Lists the phrases after the label, in as many lines as they need.
fn wrapped(label: &str, phrases: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for phrase in phrases {
        match lines.last_mut() {
            None => lines.push(format!("{:LABEL_WIDTH$}{phrase}", format!("{label}:"))),
            Some(line) if line.len() + ", ".len() + phrase.len() < WIDTH => {
                line.extend([", ", phrase.as_str()]);
            }
            Some(line) => {
                line.push(',');
                lines.push(format!("{:LABEL_WIDTH$}{phrase}", ""));
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_unset_or_off_is_left_out() {
        let machine = json!({
            "cpu": "AMD EPYC", "cpus": 2, "kernel": "6.18", "version": "1.0.0", "build": "release",
            "messages": 20_000, "duration_seconds": null, "size": 0, "payloads": null, "topics": 1,
            "servers": "loopback", "tls": true, "gateway": false, "round_trip_ms": 0, "link": null,
            "left_at_default": ["shards"], "max_batch_bytes": 40 << 20, "shards": 1,
        });
        let expected = [
            "machine:  AMD EPYC, 2 CPUs, Linux 6.18, tidegate 1.0.0, release build",
            "workload: 20000 messages, 0 B per message, 1 topic",
            "servers:  loopback, TLS",
            "settings: max_batch_bytes 40MiB, shards 1",
        ];
        assert_eq!(header(&machine), expected.join("\n"));
    }

    #[test]
    fn nested_members_become_phrases() {
        let machine = json!({
            "payloads": { "kind": "random", "sizes": [100, 2_000] },
            "link": { "round_trip_ms": 1, "bits_per_second": 64_000, "loss_percent": 0.0 },
        });
        let expected = [
            "workload: payloads: random, 100 to 2000 B",
            "link:     1 ms round trip, 0.064 Mbit/s",
        ];
        assert_eq!(header(&machine), expected.join("\n"));
    }

    #[test]
    fn members_without_a_phrase_are_all_shown_in_short_lines() {
        let machine = Value::from_iter((1..=30).map(|at| (format!("setting_{at}"), at)));
        let text = header(&machine);
        assert_eq!(text.matches("setting_").count(), 30, "{text}");
        assert!(text.lines().all(|line| line.len() <= WIDTH), "{text}");
    }
}
