//! The bytes on the wire for each cluster, in `/status` and `/metrics`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use super::ledger::RateWindow;
use super::metrics::Out;
use crate::status::traffic::TrafficByCluster;
use crate::time::Millis;

/// One entry of `clusters` in `/status`. See [`crate::status::traffic::ClusterTraffic`].
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ClusterTrafficReport {
    pub key: Arc<str>,
    sent_bytes: u64,
    received_bytes: u64,
    pub sent_bytes_per_second: f64,
    pub received_bytes_per_second: f64,
    uncompressed_bytes: u64,
}

/// Derives the rates from the totals.
#[derive(Debug, Default)]
pub(super) struct TrafficRates(BTreeMap<Arc<str>, [RateWindow; 2]>);

impl TrafficRates {
    pub fn reports(&mut self, now: Millis, totals: TrafficByCluster) -> Vec<ClusterTrafficReport> {
        let mut reports = Vec::new();
        for (key, traffic) in totals {
            let [sent, received] = self.0.entry(key.clone()).or_default();
            reports.push(ClusterTrafficReport {
                key,
                sent_bytes: traffic.sent,
                received_bytes: traffic.received,
                sent_bytes_per_second: sent.sample(now, 0, traffic.sent).bytes_per_second,
                received_bytes_per_second: received
                    .sample(now, 0, traffic.received)
                    .bytes_per_second,
                uncompressed_bytes: traffic.uncompressed,
            });
        }
        reports
    }
}

pub(super) fn encode(clusters: &[ClusterTrafficReport], out: &mut Out<'_>) -> fmt::Result {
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
