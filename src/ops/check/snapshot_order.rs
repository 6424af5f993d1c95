//! Warns if a capture writes to several partitions without a partition key, which loses the order
//! of a row's messages. Also warns if a snapshot runs without UPDATE, because it can then miss a
//! row.

use crate::config::RoutedPlan;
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
    source.capture().filter(|options| options.has_initial_snapshot)?;
    let finding = missed_moves(source.capture()?.operations, "a table")?;
    let subject = format!("sources.{}: {}", source.delivery.key, finding.code);
    let advice = finding.fix.for_check();
    Some(Finding::new(Class::Warning, subject, finding.found, finding.wanted, advice))
}

fn unordered(source: &RoutedPlan, topics: &str, partitions: u32) -> Option<Finding> {
    let plan = &source.delivery;
    let capture = source.capture().filter(|_| partitions > 1)?;
    let has_key = plan.has_partition_key();
    let advice = plan.partition_key_advice();
    let (code, problem) = if !has_key && capture.has_initial_snapshot {
        let problem = "rows have no partition key, so a consumer may read a snapshot row after a \
                       newer change of its key";
        ("snapshot_unordered", problem)
    } else if plan.changes.lacks_partition_key {
        ("unordered", "rows have no partition key, so a row's changes may be read out of order")
    } else {
        return None;
    };
    let subject = format!("sources.{}: {code}", plan.key);
    let seen = format!("{topics} {partitions} partitions and {problem}");
    let expected = "all changes of a row in one partition";
    Some(Finding::new(Class::Warning, subject, seen, expected, advice))
}
