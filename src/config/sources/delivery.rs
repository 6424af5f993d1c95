//! Reads the keys that all routed sources have in common, which say how messages are delivered to
//! Iggy: the destination cluster, batching, retries and transforms.

use std::sync::Arc;
use std::time::Duration;

use twox_hash::XxHash3_64;

use super::{
    SourceTable, check_retry_order, read_batch_bytes, read_cluster_key, read_on_corrupt_state,
};
use crate::config::budget::LARGEST_ROUTED_SEND;
use crate::config::describe::keys;
use crate::config::reader::{Section, words};
use crate::config::route_assertions::read_tests;
use crate::config::routed::Dialect;
use crate::config::routing_plan::Durability;
use crate::config::value::show_duration;
use crate::config::{
    DeliveryPlan, OnRowMoved, RequireDurable, RoutingPlan, column_rules, routing, rules, transforms,
};

/// More batches than any buffer budget holds would be a typing error.
const MAX_IN_FLIGHT_BATCHES: u32 = 4096;
const USUAL_IN_FLIGHT_BATCHES: u32 = 8;
const REQUIRE_DURABLE: [(&str, RequireDurable); 3] = [
    ("warn", RequireDurable::Warn),
    ("refuse", RequireDurable::Refuse),
    ("off", RequireDurable::Off),
];
/// The kinds that read the same messages again after a crash, and can tell any two apart.
const REPLAYABLE: [&str; 6] =
    ["postgres_cdc", "postgres_poll", "file", super::iggy_routed::KIND, "plugin", "random"];
/// The keys that decide how the rows of a transaction are numbered.
const NUMBERING: [&str; 9] = [
    "slot",
    "streaming",
    "binary",
    "publication",
    "decoder",
    "tables",
    "exclude_tables",
    "capture_operations",
    "message_prefixes",
];

/// Reads the shared keys, and refuses any key that the source's kind does not have.
pub(super) fn read(table: &SourceTable<'_>, routing: Option<RoutingPlan>) -> Option<DeliveryPlan> {
    let SourceTable { section, kind, .. } = *table;
    section.refuse_unknown(kind);
    let takes = |key| keys::names(kind).contains(&key);
    let has_tables = takes("tables");
    let rules = rules::read::read(section, kind);
    let columns = match has_tables {
        true => Arc::new(column_rules::read(section, routing.as_ref(), rules.as_ref())),
        false => Arc::default(),
    };
    let transforms = transforms::read(section);
    let plan = read_settings(table, routing).zip(rules).map(|(plan, rules)| {
        let rules = Arc::new(rules);
        let mut plan = DeliveryPlan { rules, transforms, has_tables, columns, ..plan };
        routing::complete(section, &mut plan);
        refuse_volatile_topic_defaults(section, &plan);
        routing::admission::warn_of_drops(section, &plan);
        plan.on_row_moved = routing::moves::read(section, &plan, takes("capture_operations"));
        plan
    });
    routing::prefixes::refuse_unused(section, takes("message_prefixes"));
    let tests = read_tests(section, plan.as_ref());
    Some(DeliveryPlan { tests, ..plan? })
}

/// The plan without transforms and tests.
fn read_settings(table: &SourceTable<'_>, routing: Option<RoutingPlan>) -> Option<DeliveryPlan> {
    let SourceTable { key, section, clusters, drain_timeout, .. } = *table;
    let to = read_cluster_key(section, "to", clusters);
    let interval = |key, seconds| section.interval_or(key, Duration::from_secs(seconds));
    let retry_interval = interval("retry_interval", 1);
    let max_retry_interval = interval("max_retry_interval", 30);
    check_retry_order(section, retry_interval, max_retry_interval);
    let default_grace = Duration::from_secs(30);
    let drain = drain_timeout.unwrap_or(default_grace);
    let grace = section.interval_or("commit_stop_grace", default_grace.min(drain));
    if grace > drain {
        let grace = show_duration(grace);
        let drain = show_duration(drain);
        let seen = format!("commit_stop_grace is {grace}, daemon.drain_timeout is {drain}");
        let expected = "a grace no longer than drain_timeout, which bounds every stop";
        let advice = "lower commit_stop_grace or raise drain_timeout";
        section.fail("commit_stop_grace", words(seen, expected, advice));
    }
    let batch_bytes = read_batch_bytes(section);
    let batches =
        section.count_or("max_in_flight_batches", MAX_IN_FLIGHT_BATCHES, USUAL_IN_FLIGHT_BATCHES);
    // The fields that may return early come last, so that every key is checked.
    Some(DeliveryPlan {
        accepted_risks: crate::config::AcceptedRisks::read(section),
        auto_create: section.boolean_or("auto_create", true),
        require_durable: read_require_durable(table),
        max_batch_bytes: batch_bytes.unwrap_or(1 << 20),
        max_send_bytes: batch_bytes.unwrap_or(LARGEST_ROUTED_SEND),
        max_in_flight_batches: batches,
        has_fixed_window: batch_bytes.is_some() || batches != USUAL_IN_FLIGHT_BATCHES,
        retry_interval,
        max_retry_interval,
        commit_failure_threshold: section.count_or("commit_failure_threshold", u32::MAX, 16),
        degraded_after: interval("degraded_after", 60),
        commit_stop_grace: grace,
        on_corrupt_state: read_on_corrupt_state(section),
        segment_size: routing
            .as_ref()
            .and_then(|it| routing::segment_size::read(section, &it.topic_defaults)),
        on_row_moved: OnRowMoved::UpdateOnly,
        changes: Default::default(),
        columns: Arc::default(),
        rules: Arc::default(),
        transforms: Vec::new(),
        has_tables: false,
        has_columns_in_payload: false,
        removes_rows: false,
        names_destinations: false,
        has_forms: false,
        template: None,
        own_key: None,
        copies: Vec::new(),
        by_prefix: Vec::new(),
        dialect: Dialect::Own,
        has_imported_slot: false,
        exactly_once: read_exactly_once(table),
        tests: Vec::new(),
        key: key.into(),
        to: to?.1?,
        routing: routing?,
    })
}

/// No routed source sends a message again that its topic has acked and then lost. Only generated
/// messages are therefore safe in a topic that acks from memory.
fn read_require_durable(table: &SourceTable<'_>) -> RequireDurable {
    let (word, default) = match table.kind {
        "random" => ("off", RequireDurable::Off),
        _ => ("refuse", RequireDurable::Refuse),
    };
    table.section.record_default("require_durable", word);
    table.section.choice("require_durable", &REQUIRE_DURABLE).unwrap_or(default)
}

/// Refuses a source that would create topics to which it may not send.
fn refuse_volatile_topic_defaults(section: &Section<'_>, plan: &DeliveryPlan) {
    let is_volatile = plan.routing.topic_defaults.durability == Durability::Replicated;
    if is_volatile && plan.require_durable == RequireDurable::Refuse {
        let seen = "durability = \"replicated\" creates topics that ack from memory, so a crash of \
                    Iggy can lose messages";
        let advice = format!(
            "remove durability from topic_defaults; or accept the risk with require_durable = \
             \"warn\" in [{}]",
            section.path()
        );
        section.fail("require_durable", words(seen, "topics that are durable", advice));
    }
}

/// See [`DeliveryPlan::exactly_once`].
fn read_exactly_once(table: &SourceTable<'_>) -> Option<u64> {
    let SourceTable { section, kind, .. } = *table;
    if !section.boolean_or("exactly_once", false) {
        return None;
    }
    if !REPLAYABLE.contains(&kind) {
        let seen = format!("a source of kind {kind:?} cannot tell a repeat from a new message");
        let expected = "a capture, a Postgres poller, files, a routed mirror or a plug-in";
        let advice = "remove the key, and have consumers drop repeats";
        section.fail("exactly_once", words(seen, expected, advice));
    }
    let mut scope = XxHash3_64::oneshot(kind.as_bytes());
    for value in NUMBERING.iter().filter_map(|key| section.value(key)).map(|it| it.get_ref()) {
        let items = value.as_array().into_iter().flat_map(|all| all.iter().map(|it| it.get_ref()));
        let flag = value.as_bool().map(|is_on| if is_on { "true" } else { "false" });
        for text in items.chain([value]).filter_map(|it| it.as_str()).chain(flag) {
            scope = XxHash3_64::oneshot_with_seed(scope, text.as_bytes());
        }
    }
    Some(scope)
}
