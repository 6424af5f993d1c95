//! Keeps the values of rows from a caller who has not shown the token.
//!
//! A routed source can quote a value in any text: in its position, in a detail or an error, and in
//! the name of a topic. Therefore every text about such a source is withheld, except in the fields
//! that this file lists. A mirror never decodes a message, so its reports are shown whole.

use axum::http::StatusCode;
use axum::response::Response;
use serde::Serialize;
use serde_json::Value;

use super::overview::Overview;
use super::routes::json;

/// A request with this header gets 401 in place of a reply from which texts are withheld. The
/// commands and the console send it, because they show the token only when they are asked for it.
pub(crate) const WANTS_VALUES_HEADER: &str = "tidegate-wants-values";

/// The replacement for a withheld text.
const WITHHELD: &str = "(needs the admin token)";

/// The fields whose texts are codes, times, WAL positions, or names from the configuration or the
/// catalog. The times whose names end in `_at` or `since` are not listed.
const PUBLIC_FIELDS: &[&str] = &[
    "action",
    "added",
    "breaker",
    "commands",
    "confirmed",
    "database",
    "first",
    "from",
    "guarantee",
    "health",
    "invalid",
    "key",
    "kind",
    "lag_as_of",
    "lag_unit",
    "last",
    "member",
    "needs_restart",
    "oldest",
    "outcome",
    "reason",
    "received",
    "removed",
    "slot",
    "source",
    "stage",
    "state",
    "status",
    "table",
    "timed_out",
    "to",
    "type",
    "unchanged",
    "upstream_end",
    "wal_status",
];

/// What the sender of a request may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    /// The caller has shown the token, or the daemon has no token or no routed source.
    SeesValues,
    Anonymous,
}

impl Caller {
    /// The caller of a request that is about one source.
    pub fn about(self, view: &Overview, source: &str) -> Caller {
        if is_mirror(view, source) { Caller::SeesValues } else { self }
    }

    /// Replies with `report`. For an anonymous caller, `edit` first removes the values from it.
    pub fn reply(
        self,
        status: StatusCode,
        report: &impl Serialize,
        edit: impl FnOnce(&mut Value),
    ) -> Response {
        if self == Caller::SeesValues {
            return json(status, report);
        }
        let mut body = serde_json::to_value(report).unwrap_or_default();
        edit(&mut body);
        json(status, &body)
    }
}

/// Withholds the texts of a body of `/status`.
pub(super) fn withhold_in_status(view: &Overview, status: &mut Value) {
    withhold_in_rows(view, &mut status["sources"], "key");
    withhold(&mut status["daemon"]["last_reload"]);
}

/// Withholds the texts of each row whose field `source_field` names a source other than a mirror.
pub(super) fn withhold_in_rows(view: &Overview, rows: &mut Value, source_field: &str) {
    for row in rows.as_array_mut().into_iter().flatten() {
        if row[source_field].as_str().is_some_and(|source| !is_mirror(view, source)) {
            withhold(row);
        }
    }
}

/// Withholds every text of `report` that is not in a public field.
pub(super) fn withhold(report: &mut Value) {
    withhold_in_field(Field { parent: "", name: "" }, report);
}

/// The field `name` of the object in the field `parent`.
#[derive(Clone, Copy)]
struct Field<'a> {
    parent: &'a str,
    name: &'a str,
}

/// `value` is that of `field`, or an element of it.
fn withhold_in_field(field: Field<'_>, value: &mut Value) {
    match value {
        Value::String(text) if !text.is_empty() && !is_public(field.parent, field.name) => {
            *text = WITHHELD.to_owned();
        }
        Value::Array(items) => {
            for item in items {
                withhold_in_field(field, item);
            }
        }
        Value::Object(members) => {
            for (key, member) in members.iter_mut() {
                withhold_in_field(Field { parent: field.name, name: key }, member);
            }
        }
        _ => {}
    }
}

fn is_public(parent: &str, name: &str) -> bool {
    match (parent, name) {
        // The keys of this object are the names of sources, and not those of fields.
        ("failed", _) => false,
        // The position of a capture is an LSN, whereas that of a poller has the key of a row.
        ("capture", "position" | "durable_position") => true,
        _ => PUBLIC_FIELDS.contains(&name) || name.ends_with("_at") || name.ends_with("since"),
    }
}

fn is_mirror(view: &Overview, source: &str) -> bool {
    view.info.sources.iter().any(|it| *it.key == *source && it.is_mirror())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::STATUS_SCHEMA;
    use super::super::derive::Aggregator;
    use super::super::fixture::{at, capture, condition, feed, info_of, shard};
    use super::super::report::status_report;
    use super::super::schema::violations;
    use super::*;
    use crate::status::Status;

    #[test]
    fn a_status_without_values_keeps_its_schema_its_codes_and_its_mirrors() {
        let mirror = feed("orders", 0, condition(Status::Error, "diverged", 1));
        let mut report = shard(0, 1, vec![mirror]);
        report.routed = vec![capture("shop", condition(Status::Degraded, "circuit_open", 1))];
        let mut aggregator = Aggregator::new(info_of(1, &["orders"], &["shop"]));
        let view = aggregator.derive(at(2), vec![report], Vec::new());
        let whole = serde_json::to_value(status_report(&view, at(2))).unwrap();
        let mut shown = whole.clone();
        withhold_in_status(&view, &mut shown);

        let schema: Value = serde_json::from_str(STATUS_SCHEMA).unwrap();
        assert_eq!(violations(&schema, &schema, &shown, "$"), Vec::<String>::new());
        assert_eq!(shown["sources"][0], whole["sources"][0]);
        let (shown, whole) = (&shown["sources"][1], &whole["sources"][1]);
        assert_eq!(shown["detail"], WITHHELD);
        for kept in ["/key", "/status", "/reason", "/since", "/totals", "/capture/position"] {
            assert_eq!(shown.pointer(kept), whole.pointer(kept), "{kept}");
        }
    }

    #[test]
    fn a_text_is_withheld_unless_its_field_is_listed() {
        let mut report = json!({
            "routed": { "position": "hush", "outcomes": [{ "last_cause": "hush", "count": 7 }] },
            "held_by": { "stream": "hush", "topic": "hush" },
            "failed": { "table": "hush" },
            "field_of_a_later_release": ["hush"],
        });
        withhold(&mut report);
        assert!(!report.to_string().contains("hush"), "{report}");
        assert_eq!(report["routed"]["outcomes"][0]["count"], 7);
    }
}
