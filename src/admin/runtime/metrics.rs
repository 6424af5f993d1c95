//! The metrics of Iggy's connectors runtime, with its names, types and labels.

use std::fmt;

use super::report::{Connector, connectors};
use crate::admin::board::Overview;
use crate::admin::metrics::{Family, Out};
use crate::admin::routed_metrics::buckets;

/// Writes nothing without `iggy_api`.
pub(in crate::admin) fn encode(view: &Overview, out: &mut Out<'_>) -> fmt::Result {
    if view.info.runtime.is_none() {
        return Ok(());
    }
    let all: Vec<Connector<'_>> = connectors(view).collect();
    let running = all.iter().filter(|it| it.is_running()).count();
    for (name, help, count) in [
        ("iggy_connectors_sources_total", "Configured sources", all.len()),
        ("iggy_connectors_sources_running", "Sources that run or retry", running),
        ("iggy_connectors_sinks_total", "Always 0: this process has no sinks", 0),
        ("iggy_connectors_sinks_running", "Always 0: this process has no sinks", 0),
    ] {
        out.plain_gauge(name, help, count as u64)?;
    }
    let counters: [Family<Connector<'_>>; 4] = [
        ("iggy_connector_messages_produced", "Messages sent or filtered", Connector::produced),
        ("iggy_connector_messages_sent", "Messages acked by Iggy", Connector::sent),
        ("iggy_connector_messages_filtered", "Messages dropped by routing", Connector::filtered),
        ("iggy_connector_errors", "Failed operations", Connector::errors),
    ];
    // Before its first report a source would seem to start at zero and then to jump.
    let has_reported = |it: &&Connector<'_>| {
        it.source.routed.is_some() || !it.source.feeds.is_empty() || it.errors() > 0
    };
    for (name, help, of) in counters {
        let rows = all.iter().filter(has_reported);
        let rows = rows.map(|it| ([("connector_key", it.key()), SOURCE], of(it)));
        out.counter(name, help, rows)?;
    }
    let routed = all.iter().filter_map(|it| Some((it.key(), it.source.routed.as_ref()?)));
    let stages = routed.flat_map(|(key, feed)| {
        let stages = &feed.snapshot.stages;
        [("iggy_send", &stages.send), ("state_save", &stages.save)].map(|(stage, latency)| {
            let labels = [("connector_key", key), SOURCE, ("stage", stage)];
            (labels, latency.sum.as_secs_f64(), buckets(latency))
        })
    });
    let help = "From a batch to its acks (iggy_send), and of a save (state_save)";
    out.histogram("iggy_connector_stage_duration_seconds", help, stages)
}

const SOURCE: (&str, &str) = ("connector_type", "source");
