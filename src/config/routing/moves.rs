//! Reads `routing.on_row_moved`. An UPDATE can change the columns that choose a row's topic or
//! partition. This key decides whether the old topic or partition then gets a DELETE, so that its
//! consumers do not keep a stale row.

use crate::config::reader::{Section, words};
use crate::config::{DeliveryPlan, Operations, PartitionBy};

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
pub(in crate::config) fn read(
    section: &Section<'_>,
    plan: &DeliveryPlan,
    sees_updates: bool,
) -> OnRowMoved {
    let routing = section.table_or_empty("routing");
    if sees_updates {
        routing.record_default(KEY, "update_only");
    } else if routing.has("on_truncate") {
        let seen = "on_truncate for a source that never sees a TRUNCATE";
        routing.fail("on_truncate", words(seen, "kind = \"postgres_cdc\"", "remove the key"));
    }
    let choices = [("update_only", OnRowMoved::UpdateOnly), ("delete_old", OnRowMoved::DeleteOld)];
    if routing.choice(KEY, &choices) != Some(OnRowMoved::DeleteOld) {
        return OnRowMoved::UpdateOnly;
    }
    let has_rules = !plan.rules.written().is_empty();
    let rules = &plan.routing;
    let columns = [&rules.topic_column, &rules.stream_column, &rules.partition_key_column];
    if !sees_updates {
        let seen = "\"delete_old\" for a source that never sees the old row of an UPDATE";
        let advice = "remove the key, or capture the table with that kind";
        routing.fail(KEY, words(seen, "kind = \"postgres_cdc\"", advice));
    } else if (plan.route().is_some() || has_rules) && plan.splits() {
        let chooser = if has_rules { "rules" } else { "transforms.route" };
        let seen = format!("\"delete_old\" next to {chooser} and split, which divides a row");
        let advice = "remove split, or remove the key";
        routing.fail(KEY, words(seen, "one place for each row", advice));
    } else if columns.iter().all(|it| it.is_none())
        && rules.partition_by != PartitionBy::Identity
        && !has_rules
        && plan.route().is_none()
        && plan.partition_key().is_none()
        && !section.has("row_headers")
    {
        let seen = "never applies: no column decides where a row goes";
        let expected = "a routing column, or partition_by = \"identity\"";
        routing.warn(KEY, words(seen, expected, "remove the key"));
    }
    OnRowMoved::DeleteOld
}

/// Warns if `capture_operations` leaves `delete_old` without effect.
pub(in crate::config) fn check_operations(
    section: &Section<'_>,
    plan: &DeliveryPlan,
    operations: Operations,
) {
    if plan.on_row_moved == OnRowMoved::DeleteOld
        && !(operations.delete && (operations.update || plan.routes_deletes_by_old_row()))
        && let Some(routing) = section.peek_table("routing")
    {
        let seen = "never applies: capture_operations lacks UPDATE or DELETE";
        routing.warn(KEY, words(seen, "both operations", "add them, or remove the key"));
    }
}
