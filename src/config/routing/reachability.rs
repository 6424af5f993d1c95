//! Warns about destinations that the routing names but that no message can reach, for example an
//! allowlist entry that no row can match.

use std::collections::BTreeSet;

use super::TableEntry;
use super::admission::read_pattern;
use crate::config::DeliveryPlan;
use crate::config::capture_plan::TableSelection;
use crate::config::reader::{Section, words};
use crate::config::routing_plan::{
    AdmissionMode, DestinationPattern, OnMissingDestination, RoutingPlan,
};
use crate::config::selection::NamePattern;

/// Records all warnings about destinations.
pub(super) fn warn(
    routing: &Section<'_>,
    plan: &RoutingPlan,
    by_table: &[TableEntry<'_>],
    tables: Option<&TableSelection>,
    is_open_ended: bool,
) {
    warn_tables(plan, by_table, tables);
    // Rules, logical messages and templates reach further destinations, which are not known yet.
    if !is_open_ended {
        warn_default(routing, plan, tables);
        warn_entries(routing, plan, |entry| is_reachable(plan, entry));
    }
    let has_column = plan.topic_column.is_some() || plan.stream_column.is_some();
    if let Some(admission) = routing.peek_table("admission")
        && admission.has("on_missing_destination")
        && plan.on_missing_destination != OnMissingDestination::Default
        && (has_column || plan.bound.is_some())
    {
        let seen = "never applies: every message has a destination, its own or the default";
        let advice = "remove the key; a NULL or missing value goes to the default";
        admission.warn("on_missing_destination", words(seen, "no such key", advice));
    }
}

/// Every warning about the destinations of a route transform, whose table is `table`.
pub(super) fn warn_route(routing: &Section<'_>, table: &Section<'_>, plan: &DeliveryPlan) {
    let Some(route) = plan.route() else { return };
    let mapping = table.table_or_empty("mapping");
    for (value, to) in &route.mapping {
        if !plan.routing.admission.admits(&to.stream, &to.topic) {
            let seen = format!("admission refuses {to}: no message gets there");
            let advice = "list it in the allowlist, take it off the denylist, or name another";
            mapping.warn(value, words(seen, "a destination that is admitted", advice));
        }
    }
    // The entries of a mapping that is not fetched yet may reach anything.
    if route.url.is_none() {
        let destinations = plan.rules.all().iter().filter_map(|rule| rule.destination.as_ref());
        let named = BTreeSet::from_iter(destinations.map(|destination| destination.pattern()));
        warn_entries(routing, &plan.routing, |entry| {
            let meets = |listed: &Option<String>, name: &str| {
                NamePattern::new(listed.as_deref().unwrap_or("*")).overlaps(&NamePattern::new(name))
            };
            entry.literal().is_some_and(|to| named.contains(&to))
                || named
                    .iter()
                    .any(|to| meets(&entry.stream, &to.stream) && meets(&entry.topic, &to.topic))
        });
    }
}

fn warn_tables(plan: &RoutingPlan, by_table: &[TableEntry<'_>], tables: Option<&TableSelection>) {
    for entry in by_table {
        let table = &entry.table;
        if tables.is_some_and(|tables| !tables.includes(&table.schema, &table.name)) {
            let seen = format!("{table} is not in tables: nothing goes to {}", entry.to);
            let advice = "add the table to tables, or remove its destination";
            entry.entry.warn_here(words(seen, "a table that is captured", advice));
        }
        if !plan.admission.admits(&entry.to.stream, &entry.to.topic) {
            let seen = format!("admission refuses {}: nothing of {table} gets there", entry.to);
            let advice = "list it in the allowlist, take it off the denylist, or name another";
            entry.entry.warn_here(words(seen, "a destination that is admitted", advice));
        }
    }
}

fn warn_default(routing: &Section<'_>, plan: &RoutingPlan, tables: Option<&TableSelection>) {
    let Some(default) = &plan.default else { return };
    if plan.topic_column.is_some() || plan.stream_column.is_some() {
        return;
    }
    let has_own = |table| plan.by_table.iter().any(|(other, _)| other == table);
    let covered =
        tables.and_then(TableSelection::entries).is_some_and(|all| all.iter().all(has_own));
    let unused = plan.on_missing_destination != OnMissingDestination::Default;
    if covered || unused {
        let why = if covered {
            "every table has a destination of its own"
        } else {
            "on_missing_destination is not \"default\""
        };
        let seen = format!("nothing can reach {default}: {why}");
        let advice = "remove default_stream and default_topic";
        routing.warn("default_topic", words(seen, "a destination that is used", advice));
    }
}

/// Warns of allowlist entries that no row can match. Unmatched denylist entries are normal.
fn warn_entries(
    routing: &Section<'_>,
    plan: &RoutingPlan,
    is_reachable: impl Fn(&DestinationPattern) -> bool,
) {
    if plan.admission.mode != AdmissionMode::Allowlist {
        return;
    }
    let Some(admission) = routing.peek_table("admission") else { return };
    let sections = admission.table_array("allowlist", "").unwrap_or_default();
    let mut seen_before = BTreeSet::new();
    for section in &sections {
        let Some(entry) = read_pattern(section) else { continue };
        if !is_reachable(&entry) && seen_before.insert(entry) {
            let advice = "remove the entry, or route something there";
            let seen = "nothing can reach it: no table, column or default names it";
            section.warn_here(words(seen, "an entry that a message can match", advice));
        }
    }
}

fn is_reachable(plan: &RoutingPlan, entry: &DestinationPattern) -> bool {
    let fixed = plan.bound.iter().chain(plan.by_table.iter().map(|(_, to)| to));
    if fixed.chain(&plan.default).any(|to| entry.covers(&to.stream, &to.topic)) {
        return true;
    }
    let Some(default) = &plan.default else { return false };
    let open = |column: &Option<String>, segment: &Option<String>, usual: &str| {
        column.is_some() || segment.as_deref().is_none_or(|it| NamePattern::text_matches(it, usual))
    };
    (plan.topic_column.is_some() || plan.stream_column.is_some())
        && open(&plan.stream_column, &entry.stream, &default.stream)
        && open(&plan.topic_column, &entry.topic, &default.topic)
}
