//! Shows how many bytes the daemon has sent to each Iggy cluster and received from it, in `/status`
//! and `/metrics`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use super::ledger::RateWindow;
use super::metric_writer::MetricWriter;
use crate::status::nodes::ClusterNodes;
use crate::status::traffic::{ClusterTraffic, TrafficByCluster};
use crate::time::Millis;

/// One entry of `clusters` in `/status`. See [`ClusterTraffic`].
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ClusterTrafficReport {
    pub key: Arc<str>,
    sent_bytes: u64,
    received_bytes: u64,
    pub sent_bytes_per_second: f64,
    pub received_bytes_per_second: f64,
    uncompressed_bytes: u64,
    /// Only for a cluster with a gateway. A request counts as uncompressed bytes before the kernel
    /// has sent it, so a direct connection would seem to save whatever waits in its socket.
    #[serde(skip_serializing_if = "Option::is_none")]
    compression: Option<CompressionReport>,
    /// Only for a cluster of several nodes.
    #[serde(flatten)]
    pub nodes: Option<ClusterNodes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct CompressionReport {
    /// The uncompressed bytes, divided by those on the wire in both directions.
    ratio: f64,
    saved_bytes: u64,
}

impl CompressionReport {
    /// `None` until a byte has crossed the link.
    fn of(traffic: ClusterTraffic) -> Option<CompressionReport> {
        let on_wire = traffic.sent + traffic.received;
        (on_wire > 0).then(|| CompressionReport {
            ratio: traffic.uncompressed as f64 / on_wire as f64,
            saved_bytes: traffic.uncompressed.saturating_sub(on_wire),
        })
    }
}

/// Derives the rates from the totals.
#[derive(Debug, Default)]
pub(super) struct TrafficRates(BTreeMap<Arc<str>, [RateWindow; 2]>);

impl TrafficRates {
    pub fn reports(
        &mut self,
        now: Millis,
        totals: TrafficByCluster,
        gateway_clusters: &[String],
    ) -> Vec<ClusterTrafficReport> {
        let mut reports = Vec::new();
        for (key, traffic) in totals {
            let [sent, received] = self.0.entry(key.clone()).or_default();
            let has_gateway = gateway_clusters.iter().any(|cluster| **cluster == *key);
            reports.push(ClusterTrafficReport {
                key,
                sent_bytes: traffic.sent,
                received_bytes: traffic.received,
                sent_bytes_per_second: sent.sample(now, 0, traffic.sent).bytes_per_second,
                received_bytes_per_second: received
                    .sample(now, 0, traffic.received)
                    .bytes_per_second,
                uncompressed_bytes: traffic.uncompressed,
                compression: CompressionReport::of(traffic).filter(|_| has_gateway),
                nodes: None,
            });
        }
        reports
    }
}

pub(super) fn encode(clusters: &[ClusterTrafficReport], out: &mut MetricWriter<'_>) -> fmt::Result {
    let rows = |value: fn(&ClusterTrafficReport) -> u64| {
        clusters.iter().map(move |cluster| ([("cluster", &*cluster.key)], value(cluster)))
    };
    let help = "Bytes sent to the cluster over TCP, without packet headers";
    out.counter("tidegate_cluster_sent_bytes", help, rows(|cluster| cluster.sent_bytes))?;
    let help = "Bytes received from the cluster over TCP, without packet headers";
    out.counter("tidegate_cluster_received_bytes", help, rows(|cluster| cluster.received_bytes))?;
    let help = "Bytes of all requests and replies, before TLS and a gateway's compression";
    let uncompressed = rows(|cluster| cluster.uncompressed_bytes);
    out.counter("tidegate_cluster_uncompressed_bytes", help, uncompressed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_with_a_gateway_and_with_traffic_has_a_ratio() {
        let traffic =
            |sent, received, uncompressed| ClusterTraffic { sent, received, uncompressed };
        let totals = TrafficByCluster::from([
            ("direct".into(), traffic(10, 10, 500)),
            ("packed".into(), traffic(90, 10, 500)),
            ("random".into(), traffic(90, 10, 50)),
            ("silent".into(), traffic(0, 0, 500)),
        ]);
        let gateway_clusters = ["packed", "random", "silent"].map(str::to_owned);
        let reports = TrafficRates::default().reports(Millis(0), totals, &gateway_clusters);
        let gain = |ratio, saved_bytes| Some(CompressionReport { ratio, saved_bytes });
        let gains: Vec<_> = reports.iter().map(|report| report.compression).collect();
        assert_eq!(gains, [None, gain(5.0, 400), gain(0.5, 0), None]);
    }
}
