//! Warns if a capture with `snapshot = "initial"` spreads its rows over several partitions without
//! a key. A consumer could then read a snapshot row after a newer change of the same row. Also
//! warns if it leaves out UPDATE, without which a snapshot can miss a row.

use crate::config::{PartitionBy, RoutedPlan};
use crate::ingest::postgres::released_fix;
use crate::ingest::postgres_cdc::snapshot::catalog::missed_moves;
use crate::ops::finding::{Class, Finding};

/// The offline check, which knows only the topics that the capture would create.
pub(super) fn created_topics(source: &RoutedPlan) -> Option<Finding> {
    let count = source.delivery.routing.topic_defaults.partitions_count;
    unordered(source, "new topics get", count)
}

/// The online check of a topic that exists, unless the offline check has warned already.
pub(super) fn existing_topic(source: &RoutedPlan, topic: &str, partitions: u32) -> Option<Finding> {
    unordered(source, &format!("{topic} has"), partitions)
        .filter(|_| created_topics(source).is_none())
}

/// The offline check of `capture_operations`.
pub(super) fn without_updates(source: &RoutedPlan) -> Option<Finding> {
    source.capture_options().filter(|options| options.has_initial_snapshot)?;
    let finding = missed_moves(source.capture()?.operations, "a table")?;
    Some(Finding {
        class: Class::Warning,
        subject: format!("sources.{}: {}", source.delivery.key, finding.code),
        seen: finding.found,
        expected: finding.wanted,
        advice: released_fix::remedies(&finding.fix),
    })
}

fn unordered(source: &RoutedPlan, topics: &str, partitions: u32) -> Option<Finding> {
    let (key, routing) = (&source.delivery.key, &source.delivery.routing);
    let has_key =
        routing.partition_key_column.is_some() || routing.partition_by == PartitionBy::Identity;
    let has_snapshot = source.capture_options()?.has_initial_snapshot;
    (has_snapshot && !has_key && partitions > 1).then(|| Finding {
        class: Class::Warning,
        subject: format!("sources.{key}: snapshot_unordered"),
        seen: format!(
            "{topics} {partitions} partitions and rows have no partition key, so a consumer may \
             read a snapshot row after a newer change of its key"
        ),
        expected: "one partition or a partition key, for order per key".to_owned(),
        advice: format!("set `partition_by = \"identity\"` in [sources.{key}.routing]").into(),
    })
}
