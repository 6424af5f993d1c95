//! Generates the manual's tables of metrics from a scrape in which every metric has a series.
//!
//! A marker such as `<!-- metrics: tidegate_mirror_ -->` names prefixes. The longest one wins.

use std::sync::Arc;
use std::time::Duration;

use regex::Regex;

use super::ProcessUsage;
use super::derive::Aggregator;
use super::fixture::{at, capture, cluster_nodes, condition, info_of, running, shard};
use super::metrics::{Exposition, TextFormat};
use crate::config::TableName;
use crate::manual;
use crate::status::Status;
use crate::status::files::FileStatus;
use crate::status::lag::LagFigures;
use crate::status::nodes::Majority;
use crate::status::offsets::OffsetFigures;
use crate::status::snapshots::{SnapshotStage, SnapshotStatus};

/// Without `iggy_api`, whose metrics are those of Iggy's connectors runtime.
fn full_scrape() -> String {
    let mut daemon = info_of(1, &["orders"], &["shop"]);
    daemon.requests.insert("hooks".into(), Arc::default());
    let mut snapshot = shard(0, 3, vec![running("orders", 0, 1)]);
    snapshot.routed.push(capture("shop", condition(Status::Degraded, "circuit_open", 3)));
    let mut status = snapshot;
    status.traffic.insert("east".into(), Default::default());
    status.nodes.insert("east".into(), cluster_nodes(Majority::Answers));
    let mut view = Aggregator::new(daemon).derive(at(6), vec![status], Vec::new());
    view.group = Some(Arc::default());

    let mirror = &mut view.sources[0];
    let time = Some(Duration::ZERO);
    mirror.lag = LagFigures { age: time, bytes: Some(0), catch_up: time, headroom: time };
    mirror.feed_lags = vec![mirror.lag];
    mirror.failover_loss = Some(Default::default());
    mirror.ledger = Some(Default::default());
    mirror.info.topic_lag_metrics = Some(1);
    mirror.offsets = Some(OffsetFigures { completed_at: Some(0), ..Default::default() });
    mirror.readiness = Some(Default::default());
    mirror.share = Some(Default::default());

    view.sources[1].dead_letters = Some(Default::default());
    let routed = &mut view.sources[1].routed.as_mut().unwrap().report;
    routed.rules = crate::config::rules::tests::file_source("[[rules]]\ndrop = true").rules.clone();
    let status = &mut routed.status;
    status.files =
        Some(FileStatus { followed: 0, backlog_bytes: 0, lost_bytes: 0, empty_lines: 0 });
    let slot = status.slot.as_mut().unwrap();
    slot.wal_headroom = time;
    slot.snapshots.push(SnapshotStatus {
        table: TableName { schema: "public".into(), name: "orders".into() },
        condition: None,
        stage: SnapshotStage::Reading,
        rows_done: 0,
        rows_estimate: Some(1),
        rows_per_second: Some(1.0),
        eta: time,
    });
    let scrape = Exposition::new(Arc::new(view), at(6), ProcessUsage::read());
    scrape.render(TextFormat::Prometheus).unwrap()
}

#[test]
fn the_manual_has_every_metric() {
    let scrape = full_scrape();
    let page = manual::read("metrics.md");
    let prefixes = Vec::from_iter(page.lines().flat_map(|line| manual::marker(line, "metrics")));
    let family = Regex::new(r"^(\w+) (.+)\n# TYPE \w+ (\w+)\n(.+)").unwrap();
    let label = Regex::new(r#"(\w+)=""#).unwrap();
    let mut rows = Vec::new();
    for text in scrape.split("# HELP ").skip(1) {
        let found = family.captures(text);
        let found = found.unwrap_or_else(|| panic!("no help, or no series in full_scrape: {text}"));
        let (_, [name, help, kind, series]) = found.extract();
        let prefix = prefixes.iter().filter(|it| name.starts_with(**it)).max_by_key(|it| it.len());
        let prefix = *prefix.unwrap_or_else(|| panic!("add {name} to a marker of metrics.md"));
        let labels = Vec::from_iter(label.captures_iter(series).map(|it| format!("`{}`", &it[1])));
        rows.push((prefix, manual::row(&[&format!("`{name}`"), kind, &labels.join(", "), help])));
    }
    manual::check("metrics.md", "metrics", &["metric", "type", "labels", "meaning"], |prefix| {
        rows.iter().filter(|it| it.0 == prefix).map(|it| it.1.clone()).collect()
    });
}
