//! The lag of mirrors in time and bytes, in `/status` and `/metrics`.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use super::metric_writer::MetricWriter;
use super::overview::Overview;
use crate::status::failover::LossReport;
use crate::status::lag::LagFigures;
use crate::time::Now;

/// The fields of a feed and of a source's totals.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct LagReport {
    lag_seconds: Option<f64>,
    pub lag_bytes: Option<u64>,
    catch_up_eta_seconds: Option<f64>,
    retention_headroom_seconds: Option<f64>,
}

impl From<LagFigures> for LagReport {
    fn from(lag: LagFigures) -> LagReport {
        // Rounding up keeps a short time apart from zero.
        let seconds =
            |time: Option<Duration>| time.map(|it| (it.as_secs_f64() * 10.0).ceil() / 10.0);
        LagReport {
            lag_seconds: seconds(lag.age),
            lag_bytes: lag.bytes,
            catch_up_eta_seconds: seconds(lag.catch_up),
            retention_headroom_seconds: seconds(lag.headroom),
        }
    }
}

type Gauge = (&'static str, &'static str, fn(LagReport) -> Option<f64>);

const GAUGES: [Gauge; 4] = [
    ("tidegate_mirror_lag_seconds", "Age of the oldest uncopied message", |it| it.lag_seconds),
    ("tidegate_mirror_lag_bytes", "Estimated size of the uncopied messages", |it| {
        it.lag_bytes.map(|bytes| bytes as f64)
    }),
    ("tidegate_mirror_catch_up_eta_seconds", "Estimated time until the lag is zero", |it| {
        it.catch_up_eta_seconds
    }),
    (
        "tidegate_mirror_retention_headroom_seconds",
        "Estimated time until upstream retention may remove an uncopied message",
        |it| it.retention_headroom_seconds,
    ),
];

/// A figure that is unknown or does not apply has no series.
pub(super) fn encode(view: &Overview, now: Now, out: &mut MetricWriter<'_>) -> fmt::Result {
    let losses = view.sources.iter().filter_map(|source| {
        let seconds = LossReport::of(source.failover_loss, now.mono).failover_loss_seconds?;
        Some(([("source", &*source.info.key)], seconds))
    });
    let help = "The destination has every message that upstream appended longer ago than this";
    out.gauge("tidegate_mirror_failover_loss_seconds", help, losses)?;
    GAUGES.into_iter().try_for_each(|(name, help, of)| {
        let sources = view.sources.iter();
        let rows = sources.filter_map(|it| Some(([("source", &*it.info.key)], of(it.lag.into())?)));
        out.gauge(name, help, rows)
    })
}
