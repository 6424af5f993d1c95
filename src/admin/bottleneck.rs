//! Shows what limits a mirror that has a backlog, such as the CPU or a full link, in
//! `/status` and `/metrics`. [`crate::status::bottleneck`] defines the causes.

use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use super::metric_writer::MetricWriter;
use super::overview::{ConfiguredSource, Overview, SourceOverview};
use super::traffic::ClusterTrafficReport;
use crate::status::bottleneck::Bottleneck;

#[derive(Clone, Debug, Serialize)]
pub(super) struct BottleneckReport {
    reason: &'static str,
    detail: String,
    advice: String,
    /// For a full link: the measured bytes on the wire, of all sources that use the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    link_bytes_per_second: Option<f64>,
}

impl BottleneckReport {
    pub fn of(source: &SourceOverview) -> Option<BottleneckReport> {
        let bottleneck = source.bottleneck?;
        let (seen, advice) = bottleneck.words();
        let ConfiguredSource { from, to, .. } = &source.info;
        let named = |text: &str| text.replace("<from>", from).replace("<to>", to);
        let seen = named(seen);
        let detail = match &source.full_link {
            Some(FullLink { cluster, bytes_per_second }) => {
                let megabits = bytes_per_second * 8e-6;
                format!("{seen}: it carries {megabits:.1} Mbit/s for the cluster {cluster}")
            }
            None => seen,
        };
        let link_bytes_per_second = source.full_link.as_ref().map(|link| link.bytes_per_second);
        Some(BottleneckReport {
            reason: bottleneck.reason(),
            detail,
            advice: named(advice),
            link_bytes_per_second,
        })
    }
}

/// The link that is a source's bottleneck, and its measured rate.
#[derive(Clone, Debug)]
pub(crate) struct FullLink {
    cluster: Arc<str>,
    bytes_per_second: f64,
}

impl FullLink {
    pub(super) fn of(
        source: &SourceOverview,
        clusters: &[ClusterTrafficReport],
    ) -> Option<FullLink> {
        let traffic = |key: &str| clusters.iter().find(|cluster| *cluster.key == *key);
        let ConfiguredSource { from, to, .. } = &source.info;
        let (cluster, bytes_per_second) = match source.bottleneck? {
            Bottleneck::LinkFromUpstream => (from, traffic(from)?.received_bytes_per_second),
            Bottleneck::LinkToDestination => (to, traffic(to)?.sent_bytes_per_second),
            _ => return None,
        };
        Some(FullLink { cluster: cluster.clone(), bytes_per_second })
    }
}

pub(super) fn encode(view: &Overview, out: &mut MetricWriter<'_>) -> fmt::Result {
    let rows = view.sources.iter().filter(|it| it.info.is_mirror()).flat_map(|source| {
        Bottleneck::REASONS.map(|reason| {
            let is = source.bottleneck.map(Bottleneck::reason) == Some(reason);
            ([("source", &*source.info.key), ("reason", reason)], u64::from(is))
        })
    });
    let help = "1 for the reason that limits a lagging mirror's speed, else 0";
    out.gauge("tidegate_mirror_bottleneck", help, rows)
}
