//! Shows in `/status` and `/metrics` how far a mirror has synced the offsets of consumer groups,
//! and whether its clients could move to the destination.

use std::fmt;

use serde::Serialize;

use super::metric_writer::MetricWriter;
use super::overview::Overview;
use super::report::rfc3339;
use crate::status::offsets::{OffsetCounts, OffsetFigures};
use crate::status::readiness::{CutoverReadiness, ReadinessStatus};

#[derive(Clone, Debug, Serialize)]
pub(super) struct OffsetsReport {
    groups_synced: u64,
    groups_behind: u64,
    groups_active: u64,
    groups_ahead: u64,
    groups_failed: u64,
    offsets_stored: u64,
    last_round: Option<String>,
}

impl From<OffsetFigures> for OffsetsReport {
    fn from(figures: OffsetFigures) -> OffsetsReport {
        OffsetsReport {
            groups_synced: figures.groups.synced,
            groups_behind: figures.groups.behind,
            groups_active: figures.groups.active,
            groups_ahead: figures.groups.ahead,
            groups_failed: figures.groups.failed,
            offsets_stored: figures.stored,
            last_round: figures.completed_at.map(rfc3339),
        }
    }
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct ReadinessReport {
    checked_at: Option<String>,
    #[serde(flatten)]
    report: CutoverReadiness,
}

impl From<&ReadinessStatus> for ReadinessReport {
    fn from(status: &ReadinessStatus) -> ReadinessReport {
        ReadinessReport {
            checked_at: status.checked_at.map(rfc3339),
            report: status.report.clone(),
        }
    }
}

/// A source that does not sync offsets has no series.
pub(super) fn encode(view: &Overview, out: &mut MetricWriter<'_>) -> fmt::Result {
    let sources = || view.sources.iter().filter_map(|it| Some((&*it.info.key, it.offsets?)));
    let groups = sources().flat_map(|(source, figures)| {
        let OffsetCounts { synced, behind, active, ahead, failed } = figures.groups;
        [
            ("synced", synced),
            ("behind", behind),
            ("active", active),
            ("ahead", ahead),
            ("failed", failed),
        ]
        .map(|(state, count)| ([("source", source), ("state", state)], count as f64))
    });
    let help = "Consumer groups by their state in the last offset sync: synced, behind, \
                active, ahead or failed";
    out.gauge("tidegate_mirror_consumer_groups", help, groups)?;
    out.counter(
        "tidegate_mirror_consumer_offsets_stored",
        "Consumer offsets stored at the destination",
        sources().map(|(source, it)| ([("source", source)], it.stored)),
    )?;
    let obstacles = view.sources.iter().filter_map(|it| {
        Some(([("source", &*it.info.key)], it.readiness.as_ref()?.report.obstacles.len() as f64))
    });
    let help = "Number of obstacles to a cutover";
    out.gauge("tidegate_mirror_cutover_obstacles", help, obstacles)?;
    let seconds = |(source, it): (_, OffsetFigures)| {
        Some(([("source", source)], it.completed_at? as f64 / 1e6))
    };
    out.gauge(
        "tidegate_mirror_consumer_offsets_round_timestamp_seconds",
        "Unix time at which the last complete sync of consumer offsets ended",
        sources().filter_map(seconds),
    )
}
