//! The metrics of the clusters that have several nodes. A single server has no series.

use std::fmt;

use super::metric_writer::MetricWriter;
use super::traffic::ClusterTrafficReport;
use crate::status::nodes::{Majority, NodeState};

pub(super) fn encode(clusters: &[ClusterTrafficReport], out: &mut MetricWriter<'_>) -> fmt::Result {
    let compared = || clusters.iter().filter_map(|it| Some((&*it.key, it.nodes.as_ref()?)));
    let counts = compared().flat_map(|(key, cluster)| {
        NodeState::ALL.map(|state| {
            let count = cluster.nodes.iter().filter(|node| node.state == state).count();
            let label: &'static str = state.into();
            ([("cluster", key), ("state", label)], count as u64)
        })
    });
    let help =
        "Nodes of a multi-node cluster by state: current, unconfirmed, behind, silent or foreign";
    out.gauge("tidegate_cluster_nodes", help, counts)?;
    let majorities = compared().filter_map(|(key, cluster)| match cluster.majority {
        Majority::Answers => Some(([("cluster", key)], 1_u64)),
        Majority::Lost => Some(([("cluster", key)], 0)),
        Majority::Unknown | Majority::OutOfReach => None,
    });
    let help = "1 if a majority of nodes answers; absent if the addresses lead to too few nodes";
    out.gauge("tidegate_cluster_majority", help, majorities)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::STATUS_SCHEMA;
    use super::super::derive::Aggregator;
    use super::super::fixture::{at, cluster_nodes, info, running, shard};
    use super::super::report::status_report;
    use super::super::schema::violations;
    use super::*;
    use crate::status::failover::FailoverLoss;
    use crate::status::lag::LagFigures;

    /// The status of a mirror that has all messages of its node. The last evidence is 60 s old.
    fn status_with(majority: Majority) -> Value {
        let mut feed = running("orders", 0, 0);
        feed.lag_messages = 0;
        let mut status = shard(0, 1, vec![feed.clone()]);
        status.feeds[0].lag = Some(LagFigures::CAUGHT_UP);
        status.losses.push((feed.source, Some(FailoverLoss::since(at(0).mono))));
        status.nodes.insert("east".into(), cluster_nodes(majority));
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let view = aggregator.derive(at(60), vec![status], Vec::new());
        json!(status_report(&view, at(60)))
    }

    #[test]
    fn without_a_majority_no_lag_is_zero_and_the_bound_grows() {
        let schema: Value = serde_json::from_str(STATUS_SCHEMA).unwrap();
        for (majority, lag) in [
            (Majority::Answers, Some(0.0)),
            (Majority::OutOfReach, Some(0.0)),
            (Majority::Lost, None),
            (Majority::Unknown, None),
        ] {
            let status = status_with(majority);
            assert_eq!(violations(&schema, &schema, &status, "$"), Vec::<String>::new());
            assert_eq!(status["clusters"][0]["nodes"][0]["state"], "current");
            let source = &status["sources"][0];
            for field in ["lag_messages", "lag_seconds", "lag_bytes", "catch_up_eta_seconds"] {
                assert_eq!(source["totals"][field].as_f64(), lag, "{majority:?} {field}");
                assert_eq!(source["feeds"][0][field].as_f64(), lag, "{majority:?} {field}");
            }
            assert_eq!(source["totals"]["failover_loss_seconds"], 60.0);
        }
    }
}
