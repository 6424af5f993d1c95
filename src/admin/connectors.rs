//! `/connectors`: the sources, in the response format of Iggy's connector runtime.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use super::overview::{Overview, RoutedView, SourceOverview};
use super::report::{ConditionReport, SourceStatusReport, TopicNameReport, source_report};
use crate::batch::TopicName;
use crate::status::delivery::DestinationReport;
use crate::status::{Condition, Status, reason};
use crate::time::{Now, UnixMicros};

/// One row of `/connectors`.
#[derive(Clone, Debug, Serialize)]
pub(super) struct ConnectorReport {
    key: String,
    r#type: &'static str,
    kind: &'static str,
    to: String,
    guarantee: &'static str,
    #[serde(flatten)]
    condition: ConditionReport,
    feeds: usize,
    destinations: usize,
    messages: u64,
    errors: u64,
}

/// One row of `/connectors/{key}/destinations`.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub(super) enum ConnectorDestination {
    Mirror(MirrorDestination),
    Routed(RoutedDestination),
}

/// The feeds that write to one topic, added up.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct MirrorDestination {
    #[serde(flatten)]
    topic: TopicNameReport,
    partitions: usize,
    messages: u64,
    bytes: u64,
    errors: u64,
    last_error: String,
    last_error_at: Option<String>,
    /// That of the worst status among its feeds.
    #[serde(skip)]
    severity: usize,
}

/// How a destination of a routed source fares, from the worst to the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Health {
    /// The source cannot go on until this destination acks.
    Blocking,
    Failing,
    Refused,
    /// It has messages to send, and the source does not run.
    Waiting,
    /// Nothing has failed, but the source cannot use its cluster.
    Unknown,
    Preparing,
    Ready,
    Idle,
    Deleted,
}

/// A destination that a routed source has sent to or refused.
#[derive(Clone, Debug, Serialize)]
pub(super) struct RoutedDestination {
    #[serde(flatten)]
    topic: TopicNameReport,
    health: Health,
    state: &'static str,
    breaker: &'static str,
    partitions: Option<u32>,
    messages: u64,
    bytes: u64,
    sends: u64,
    errors: u64,
    failures: u32,
    trips: u64,
    lost_tails: u64,
    waiting_groups: u64,
    waiting_bytes: u64,
    last_error: String,
    last_error_at: Option<String>,
    not_durable: Option<String>,
}

/// Every source of the plan.
pub(super) fn connectors(view: &Overview) -> Vec<ConnectorReport> {
    view.sources.iter().map(connector_row).collect()
}

/// One source in full; `None` if there is none of that key.
pub(super) fn connector(view: &Overview, key: &str, now: Now) -> Option<SourceStatusReport> {
    find(view, key).map(|source| source_report(source, now))
}

/// The destinations of a source, worst first; `None` if there is no such source.
pub(super) fn destinations(view: &Overview, key: &str) -> Option<Vec<ConnectorDestination>> {
    find(view, key).map(destination_rows)
}

fn find<'v>(view: &'v Overview, key: &str) -> Option<&'v SourceOverview> {
    view.sources.iter().find(|source| &*source.info.key == key)
}

fn connector_row(source: &SourceOverview) -> ConnectorReport {
    let totals = source.reported_totals();
    ConnectorReport {
        key: source.info.key.to_string(),
        r#type: "source",
        kind: source.info.kind,
        to: source.info.to.to_string(),
        guarantee: source.info.guarantee,
        condition: source.into(),
        feeds: source.feeds.len(),
        destinations: destination_rows(source).len(),
        messages: totals.messages,
        errors: totals.errors,
    }
}

fn destination_rows(source: &SourceOverview) -> Vec<ConnectorDestination> {
    let routed = source.routed.iter().flat_map(|feed| routed_rows(source, feed));
    let routed = routed.map(ConnectorDestination::Routed);
    let mirrored = mirror_rows(source).into_iter().map(ConnectorDestination::Mirror);
    mirrored.chain(routed).collect()
}

fn routed_rows(source: &SourceOverview, feed: &RoutedView) -> Vec<RoutedDestination> {
    let of_upstream = [reason::UPSTREAM_UNREACHABLE.code, reason::UPSTREAM_NO_MAJORITY.code];
    let is_outage =
        |it: &Condition| reason::is_outage(it.reason) && !of_upstream.contains(&it.reason);
    let has_outage = source.conditions().any(is_outage);
    let status = source.condition.status;
    let has_fault = matches!(status, Status::Degraded | Status::Error);
    let blocker = feed.report.held_by.as_ref().filter(|_| has_fault);
    let health = |it: &DestinationReport| {
        let unheld = match it.state {
            "ready" => Some(Health::Ready),
            "preparing" => Some(Health::Preparing),
            "idle" => Some(Health::Idle),
            "deleted" => Some(Health::Deleted),
            _ => None,
        };
        // A destination can block its source without failing.
        match unheld {
            _ if blocker == Some(&it.topic) => Health::Blocking,
            None if it.held_groups > 0 => Health::Blocking,
            _ if it.failures > 0 || it.breaker != "closed" => Health::Failing,
            None => Health::Refused,
            Some(Health::Ready) if it.held_groups > 0 && status != Status::Running => {
                Health::Waiting
            }
            Some(Health::Ready) if has_outage => Health::Unknown,
            Some(health) => health,
        }
    };
    let mut rows = Vec::from_iter(feed.report.destinations.iter().zip(&feed.destination_errors_at));
    rows.sort_by_cached_key(|(it, _)| (health(it), it.last_error.is_none(), &it.topic));
    rows.into_iter().map(|(it, at)| RoutedDestination::new(it, health(it), *at)).collect()
}

impl RoutedDestination {
    fn new(shown: &DestinationReport, health: Health, error_at: Option<UnixMicros>) -> Self {
        let counters = shown.counters;
        RoutedDestination {
            topic: (&shown.topic).into(),
            health,
            state: shown.state,
            breaker: shown.breaker,
            partitions: shown.partitions,
            messages: counters.messages,
            bytes: counters.bytes,
            sends: counters.sends,
            errors: counters.errors,
            failures: shown.failures,
            trips: shown.trips,
            lost_tails: counters.lost_tails,
            waiting_groups: shown.held_groups,
            waiting_bytes: shown.held_bytes,
            last_error: shown.last_error.as_deref().unwrap_or_default().to_owned(),
            last_error_at: error_at.map(|at| at.to_string()),
            not_durable: shown.not_durable.clone(),
        }
    }
}

/// The feeds of a mirror, added up by their destination topic.
fn mirror_rows(source: &SourceOverview) -> Vec<MirrorDestination> {
    let mut rows: BTreeMap<&TopicName, MirrorDestination> = BTreeMap::new();
    for feed in &source.feeds {
        let shown = &feed.report;
        let row = rows.entry(&shown.downstream).or_insert_with(|| MirrorDestination {
            topic: (&shown.downstream).into(),
            ..MirrorDestination::default()
        });
        row.partitions += 1;
        row.messages += shown.counters.messages;
        row.bytes += shown.counters.bytes;
        row.errors += shown.counters.errors;
        row.severity = row.severity.max(Status::severity_of(shown.condition.status.as_str()));
        let error_at = feed.last_error_at.map(|at| at.to_string());
        if error_at > row.last_error_at {
            row.last_error = shown.last_error.to_string();
            row.last_error_at = error_at;
        }
    }
    let mut rows = Vec::from_iter(rows.into_values());
    rows.sort_by_key(|row| (Reverse(row.severity), row.last_error.is_empty()));
    rows
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{at, capture, condition, info, info_of, running, shard};
    use super::*;
    use crate::admin::derive::Aggregator;

    #[test]
    fn a_source_is_listed_with_the_topics_it_writes_to() {
        let mut aggregator = Aggregator::new(info(1, &["orders", "audit"]));
        let feeds = vec![running("orders", 0, 7), running("orders", 1, 5)];
        let view = aggregator.derive(at(1), vec![shard(0, 1, feeds)], Vec::new());
        let rows = serde_json::to_value(connectors(&view)).unwrap();
        assert_eq!((&rows[0]["key"], &rows[0]["messages"]), (&"orders".into(), &12.into()));
        assert_eq!((&rows[0]["destinations"], &rows[1]["destinations"]), (&1.into(), &0.into()));
        let topics = serde_json::to_value(destinations(&view, "orders")).unwrap();
        assert_eq!(topics[0]["stream"], "orders");
        assert_eq!((&topics[0]["partitions"], &topics[0]["messages"]), (&2.into(), &12.into()));
        assert!(
            connector(&view, "nobody", Now::default()).is_none()
                && destinations(&view, "nobody").is_none()
        );
        let one = serde_json::to_value(connector(&view, "orders", Now::default())).unwrap();
        assert_eq!(one["feeds"].as_array().map(Vec::len), Some(2));
    }
    #[test]
    fn a_capture_lists_its_destinations_with_what_keeps_them() {
        let mut aggregator = Aggregator::new(info_of(1, &[], &["shop"]));
        let mut snapshot = shard(0, 1, Vec::new());
        snapshot.routed = vec![capture("shop", condition(Status::Running, "", 1))];
        let view = aggregator.derive(at(1), vec![snapshot], Vec::new());
        let rows = serde_json::to_value(connectors(&view)).unwrap();
        assert_eq!(
            (&rows[0]["kind"], &rows[0]["type"]),
            (&"postgres_cdc".into(), &"source".into())
        );
        assert_eq!((&rows[0]["destinations"], &rows[0]["messages"]), (&2.into(), &500.into()));
        let rows = serde_json::to_value(destinations(&view, "shop")).unwrap();
        let expected = serde_json::json!([
            {
                "stream": "commerce", "topic": "orders", "state": "circuit_open",
                "breaker": "open", "partitions": 4, "messages": 300, "bytes": 3_000, "sends": 30,
                "errors": 5, "failures": 5, "trips": 1, "lost_tails": 0, "waiting_groups": 2,
                "waiting_bytes": 2_048, "last_error": "timed out", "not_durable": null,
                "health": "blocking", "last_error_at": at(1).wall.to_string(),
            },
            {
                "stream": "commerce", "topic": "audit", "state": "ready", "breaker": "closed",
                "partitions": null, "messages": 200, "bytes": 2_000, "sends": 20, "errors": 0,
                "failures": 0, "trips": 0, "lost_tails": 1, "waiting_groups": 0,
                "waiting_bytes": 0, "last_error": "", "not_durable": "messages stay in memory",
                "health": "ready", "last_error_at": null,
            },
        ]);
        assert_eq!(rows, expected);
    }
}
