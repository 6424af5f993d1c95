//! Reads `routing.on_row_moved`. An UPDATE can change the columns that choose a row's topic or
//! partition. This key decides whether the old topic or partition then gets a DELETE, so that its
//! consumers do not keep a stale row.

use super::changes::tells_changes_apart;
use crate::config::reader::{Section, words};
use crate::config::{DeliveryPlan, EnvelopePlan, Operations};

const KEY: &str = "on_row_moved";

/// What an UPDATE produces that changes a row's stream, topic or partition key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum OnRowMoved {
    /// The UPDATE, at the new place.
    #[default]
    UpdateOnly,
    /// Also a DELETE, at the old place.
    DeleteOld,
}

/// Reads the key of the source `section`. `sees_updates`: its kind knows the old row of an UPDATE.
/// The default of such a source depends on its other keys, so [`complete`] applies it.
pub(in crate::config) fn read(
    section: &Section<'_>,
    plan: &DeliveryPlan,
    sees_updates: bool,
) -> OnRowMoved {
    let routing = section.table_or_empty("routing");
    if !sees_updates && routing.has("on_truncate") {
        let seen = "on_truncate for a source that never sees a TRUNCATE";
        routing.fail("on_truncate", words(seen, "kind = \"postgres_cdc\"", "remove the key"));
    }
    let choices = [("update_only", OnRowMoved::UpdateOnly), ("delete_old", OnRowMoved::DeleteOld)];
    if routing.choice(KEY, &choices) != Some(OnRowMoved::DeleteOld) {
        return OnRowMoved::UpdateOnly;
    }
    let has_rules = !plan.rules.written().is_empty();
    if !sees_updates {
        let seen = "\"delete_old\" for a source that never sees the old row of an UPDATE";
        let advice = "remove the key, or capture the table with that kind";
        routing.fail(KEY, words(seen, "kind = \"postgres_cdc\"", advice));
    } else if routes_parts_of_rows(plan) {
        let chooser = if has_rules { "rules" } else { "transforms.route" };
        let seen = format!("\"delete_old\" next to {chooser} and split, which divides a row");
        let advice = "remove split, or remove the key";
        routing.fail(KEY, words(seen, "one place for each row", advice));
    }
    OnRowMoved::DeleteOld
}

/// Whether `split` divides a row, and each of the parts is routed by itself.
fn routes_parts_of_rows(plan: &DeliveryPlan) -> bool {
    (plan.route().is_some() || !plan.rules.written().is_empty()) && plan.splits()
}

/// Applies the default of a capture, which is `delete_old` unless its rows are events. Also warns
/// if `capture_operations` leaves a written `delete_old` without effect.
pub(in crate::config) fn complete(
    section: &Section<'_>,
    plan: &mut DeliveryPlan,
    envelope: &EnvelopePlan,
    operations: Operations,
) {
    let routing = section.table_or_empty("routing");
    let is_written = routing.has(KEY);
    if !is_written {
        plan.on_row_moved = OnRowMoved::DeleteOld;
    }
    let has_effect = operations.delete && (operations.update || plan.routes_deletes_by_old_row());
    if is_written {
        if plan.on_row_moved == OnRowMoved::DeleteOld && !has_effect {
            let seen = "never applies: capture_operations lacks UPDATE or DELETE";
            routing.warn(KEY, words(seen, "both operations", "add them, or remove the key"));
        }
        return;
    }
    let rows_are_events = matches!(envelope, EnvelopePlan::Column { .. })
        || routes_parts_of_rows(plan)
        || tells_changes_apart(plan, envelope);
    if has_effect && !rows_are_events {
        routing.record_default(KEY, "delete_old");
    } else {
        routing.record_default(KEY, "update_only");
        plan.on_row_moved = OnRowMoved::UpdateOnly;
    }
}

#[cfg(test)]
mod tests {
    use super::OnRowMoved::{DeleteOld, UpdateOnly};
    use crate::config::rules::tests::{CAPTURE, source};

    #[test]
    fn moves_and_truncates_reach_the_old_rows_unless_rows_are_events() {
        let by_column = "topic_column = 'kind'";
        for (keys, routing, expected) in [
            ("", by_column, (DeleteOld, true)),
            ("", "[[rules]]\ntopic = '{field.data.kind}'", (DeleteOld, true)),
            ("payload_column = 'body'\npayload_format = 'text'", by_column, (UpdateOnly, false)),
            ("capture_operations = ['INSERT', 'UPDATE']", by_column, (UpdateOnly, false)),
            ("", "[[rules]]\nwhen.op = 'DELETE'\ndrop = true", (UpdateOnly, true)),
            ("", "[[rules]]\ntopic = '{field.operation_type}'", (UpdateOnly, true)),
        ] {
            let plan = source(&format!("{CAPTURE}\n{keys}"), routing).delivery;
            let found = (plan.on_row_moved, plan.changes.truncates_every_partition);
            assert_eq!(found, expected, "{keys} {routing}");
        }
    }
}
