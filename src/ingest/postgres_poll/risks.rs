//! Finds the set-ups in which a poller would pass over rows without an error: row security, NULL
//! in the cursor's key, and a tracking column whose values do not increase with time.

use super::catalog::{CatalogColumn, INCREASING, NO_CURSOR, PolledLayout};
use super::tracking::Scale;
use crate::config::{PollPlan, Risk, TableName};
use crate::ingest::postgres::finding::{Finding, Level, quoted};
use crate::ingest::postgres::fix::Fix;
use crate::pg_wire::ServerError;
use crate::status::advice::sql_name;

/// Calls in a default that gives UUIDs in the order of time.
const ORDERED_UUIDS: &[&str] = &["uuidv7()", "uuid_generate_v7()"];
/// The server routine that refuses a query under `row_security = off`.
const ROW_SECURITY_ROUTINE: &str = "check_enable_rls";

/// The first risk that the table's definition shows, and that the source does not accept.
pub(super) fn of_definition(plan: &PollPlan, layout: &PolledLayout) -> Option<Finding> {
    let table = &layout.table;
    let tracking = layout.tracking();
    let refuses = |risk| !plan.accepted_risks.has(risk);
    // A view cannot declare NOT NULL, so each probe looks for such rows instead.
    let is_nullable = tracking.is("is_table") && !tracking.is("attnotnull");
    let needs_order = !plan.is_destructive();
    let has_unordered_sequence = tracking.is("is_increasing") && !tracking.is("is_ascending");
    if tracking.is("has_row_security") && refuses(Risk::RowSecurity) {
        let found = format!(
            "row security of {table} applies to the role, so the rows that it hides would never \
             be sent"
        );
        Some(row_security(found))
    } else if is_nullable && refuses(Risk::NullableTrackingColumn) {
        Some(nullable(table, tracking))
    } else if needs_order && !is_ordered(layout) && refuses(Risk::UnorderedTrackingColumn) {
        Some(unordered(table, tracking))
    } else if needs_order && has_unordered_sequence && refuses(Risk::UnorderedSequence) {
        Some(unordered_sequence(table, tracking))
    } else {
        None
    }
}

/// Whether later rows can be expected to have greater tracking values. Numbers and times are
/// taken to increase, unless their default shows the opposite. Other types need such a default.
pub(super) fn is_ordered(layout: &PolledLayout) -> bool {
    let tracking = layout.tracking();
    let default = tracking.text("default_value");
    if layout.rule.is_time() {
        return true;
    }
    if layout.rule.scale == Scale::Other && tracking.text("typcategory") != "N" {
        return ORDERED_UUIDS.iter().any(|call| default.contains(call));
    }
    match layout.sequence() {
        Some(_) => tracking.is("is_increasing"),
        None => !default.contains("random("),
    }
}

/// The refusal for a query that has failed because a policy would have applied to it. The policy
/// may be new, or belong to another table that a view or a custom query reads.
pub(super) fn of_error(table: &TableName, error: &ServerError) -> Option<Finding> {
    (error.routine.as_deref() == Some(ROW_SECURITY_ROUTINE)).then(|| {
        row_security(format!(
            "row security would hide rows of {table}, which would never be sent: {error}"
        ))
    })
}

/// Describes the rows with NULL in their key that a probe has found. No cursor reaches them.
pub(super) fn null_keys(plan: &PollPlan, layout: &PolledLayout) -> Finding {
    let nullable = layout.key.iter().filter(|column| !column.is("attnotnull"));
    let names: Vec<String> = nullable.map(|column| format!("{:?}", column.name())).collect();
    let found =
        format!("rows of {} with NULL in {} are not sent", layout.table, names.join(" or "));
    let fix = "give them a value above the cursor, and make the column NOT NULL";
    match plan.accepted_risks.has(Risk::NullableTrackingColumn) {
        true => Finding::new(Level::Warning, "null_tracking_value", found, "", fix),
        false => refusal(Risk::NullableTrackingColumn, found, Fix::sql(fix)),
    }
}

fn row_security(found: String) -> Finding {
    let fix = "as an administrator, run `ALTER ROLE <role> BYPASSRLS`; a view needs that of its \
               owner instead";
    refusal(Risk::RowSecurity, found, Fix::sql(fix))
}

fn nullable(table: &TableName, tracking: &CatalogColumn) -> Finding {
    let name = tracking.name();
    let found = format!(
        "the tracking column {name:?} of {table} can be NULL, and such rows would never be sent"
    );
    let fix = Fix::sql(format!(
        "make the application always fill it, give the rows with NULL a value above the cursor, \
         and run `ALTER TABLE {} ALTER COLUMN {} SET NOT NULL`",
        quoted(table),
        sql_name(name)
    ));
    let fix = fix.or(Fix::setting("set tracking_column to a column that is NOT NULL"));
    refusal(Risk::NullableTrackingColumn, found, fix)
}

fn unordered(table: &TableName, tracking: &CatalogColumn) -> Finding {
    let found = format!(
        "the tracking column {:?} of {table} is {} without a default that gives it an order in \
         time, and new rows below the cursor would never be sent",
        tracking.name(),
        tracking.text("sql_type")
    );
    let fix = Fix::setting(INCREASING).or(Fix::setting(NO_CURSOR));
    refusal(Risk::UnorderedTrackingColumn, found, fix)
}

/// A session or an application can keep a reserved block of values for any time, so its rows can
/// arrive behind all those that the poller still counts.
fn unordered_sequence(table: &TableName, tracking: &CatalogColumn) -> Finding {
    let found = format!(
        "the sequence of {:?} of {table} caches or skips values, or cycles, so a new row can get \
         a value far below the cursor and would never be sent",
        tracking.name()
    );
    // An application that reserves blocks would give an id twice after a change of the increment.
    let fix = Fix::sql(format!(
        "if no writer relies on the sequence's increment or cycle, as an ORM that reserves ids \
         does, run `ALTER SEQUENCE {} CACHE 1 INCREMENT 1 NO CYCLE`",
        tracking.text("sequence")
    ));
    let fix = fix.or(Fix::setting(INCREASING)).or(Fix::setting(NO_CURSOR));
    refusal(Risk::UnorderedSequence, found, fix)
}

fn refusal(risk: Risk, found: String, remedies: Fix) -> Finding {
    Finding::refusal(risk.code(), found, "", remedies.or(Fix::setting(risk.acceptance())))
}
