//! Describes our sources as Iggy's connectors runtime describes its connectors: with its status
//! names, its JSON fields, and the names, types and labels of its metrics.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Value, json};

use super::host::HostUsage;
use crate::admin::metric_writer::{CounterFamily, MetricWriter};
use crate::admin::overview::{Overview, SourceOverview};
use crate::admin::routed_metrics::buckets;
use crate::batch::{SourceKey, TopicName};
use crate::config::{AdminToken, Config, IggyConnector};
use crate::status::Status;
use crate::time::Now;

/// What the configuration contributes to the runtime's routes.
#[derive(Clone, Debug)]
pub(crate) struct RuntimeApi {
    pub key: Option<AdminToken>,
    /// The identity of each source, and its configured destinations.
    sources: BTreeMap<SourceKey, (IggyConnector, Vec<TopicName>)>,
}

impl RuntimeApi {
    /// `None` without `iggy_api`.
    pub fn new(config: &Config) -> Option<RuntimeApi> {
        let api = config.iggy_api.as_ref()?;
        let mirrors = config.mirrors.iter().map(|plan| {
            (&plan.key, plan.topics.iter().map(|it| it.downstream.clone()).collect::<Vec<_>>())
        });
        let routed = config.routed.iter().map(|plan| {
            let routing = &plan.delivery.routing;
            let fixed = routing.bound.as_ref().or(routing.default.as_ref());
            (&plan.delivery.key, Vec::from_iter(fixed.cloned()))
        });
        let sources = mirrors.chain(routed).filter_map(|(key, topics)| {
            Some((key.clone(), (api.connectors.get(key)?.clone(), topics)))
        });
        let refused = config.refused.iter();
        let refused =
            refused.filter_map(|it| Some((it.key.clone(), (it.identity.clone()?, Vec::new()))));
        Some(RuntimeApi { key: api.api_key.clone(), sources: sources.chain(refused).collect() })
    }

    /// The key that `source` has in Iggy.
    pub fn key_of(&self, source: &str) -> Option<&str> {
        self.sources.get(source).map(|(identity, _)| identity.key.as_str())
    }
}

pub(super) struct RuntimeConnector<'v> {
    /// Its place in the list, from 1.
    id: usize,
    identity: &'v IggyConnector,
    topics: &'v [TopicName],
    pub source: &'v SourceOverview,
}

/// Every configured source; none without `iggy_api`.
pub(super) fn connectors(view: &Overview) -> impl Iterator<Item = RuntimeConnector<'_>> {
    view.sources.iter().enumerate().filter_map(move |(index, source)| {
        let (identity, topics) = view.info.runtime.as_ref()?.sources.get(&source.info.key)?;
        Some(RuntimeConnector { id: index + 1, identity, topics, source })
    })
}

impl<'v> RuntimeConnector<'v> {
    pub fn key(&self) -> &'v str {
        &self.identity.key
    }

    /// The runtime has no status for a source that retries: it stays `running`, and a client
    /// that parses the statuses as an enum would refuse a new one.
    fn status(&self) -> &'static str {
        match self.source.condition.status {
            Status::Starting => "starting",
            Status::Running | Status::Degraded => "running",
            Status::Stopping => "stopping",
            Status::Stopped => "stopped",
            Status::Error => "error",
        }
    }

    pub fn is_running(&self) -> bool {
        self.status() == "running"
    }

    /// Messages that Iggy has acked.
    pub fn sent(&self) -> u64 {
        self.source.totals.messages
    }

    /// Messages that were dropped for lack of a destination.
    pub fn filtered(&self) -> u64 {
        self.source.routed.as_ref().map_or(0, |it| it.report.outlet.rejected.unmatched_drop)
    }

    /// A message counts once it is sent or filtered.
    pub fn produced(&self) -> u64 {
        self.sent().saturating_add(self.filtered())
    }

    pub fn errors(&self) -> u64 {
        self.source.totals.errors
    }

    /// A row of `/sources`.
    pub fn info(&self) -> Value {
        let IggyConnector { key, name, path, version, .. } = self.identity;
        let mut info = json!({
            "id": self.id, "key": key, "name": name, "path": path, "enabled": true,
            "status": self.status(),
        });
        if let Some(version) = version {
            info["config_version"] = json!(version);
        }
        let condition = &self.source.condition;
        if condition.status == Status::Degraded {
            info["degraded"] = json!(true);
        }
        if matches!(condition.status, Status::Degraded | Status::Error) {
            let message = format!("{}: {}", condition.reason, condition.detail);
            info["last_error"] = json!({ "message": message, "timestamp": condition.since });
        }
        info
    }

    /// `/sources/{key}`.
    pub fn details(&self) -> Value {
        let schema = &self.identity.schema;
        let stream = |name: &TopicName| {
            let (stream, topic) = (&*name.stream, &*name.topic);
            json!({ "stream": stream, "topic": topic, "schema": schema })
        };
        let mut details = self.info();
        details["streams"] = self.topics.iter().map(stream).collect();
        details
    }
}

/// `/stats`.
pub(super) fn stats(view: &Overview, now: Now, usage: HostUsage) -> Value {
    let daemon = &view.info;
    let row = |it: RuntimeConnector<'_>| {
        json!({
            "key": it.key(), "name": it.identity.name, "connector_type": "source",
            "version": daemon.version, "status": it.status(), "enabled": true,
            "messages_produced": it.produced(), "messages_sent": it.sent(),
            "messages_filtered": it.filtered(), "errors": it.errors(),
        })
    };
    let rows: Vec<Value> = connectors(view).map(row).collect();
    json!({
        "connectors_runtime_version": daemon.version,
        "process_id": daemon.pid,
        "cpu_usage": usage.process_cpu,
        "total_cpu_usage": usage.host_cpu,
        "memory_usage": usage.resident_bytes,
        "total_memory": usage.total_bytes,
        "available_memory": usage.available_bytes,
        "run_time": now.wall.0.saturating_sub(daemon.started_at),
        "start_time": daemon.started_at,
        "sources_total": rows.len(),
        "sources_running": connectors(view).filter(RuntimeConnector::is_running).count(),
        "sinks_total": 0,
        "sinks_running": 0,
        "connectors": rows,
    })
}

/// Writes nothing without `iggy_api`.
pub(in crate::admin) fn encode_metrics(view: &Overview, out: &mut MetricWriter<'_>) -> fmt::Result {
    if view.info.runtime.is_none() {
        return Ok(());
    }
    let all: Vec<RuntimeConnector<'_>> = connectors(view).collect();
    let running = all.iter().filter(|it| it.is_running()).count();
    for (name, help, count) in [
        ("iggy_connectors_sources_total", "Configured sources", all.len()),
        ("iggy_connectors_sources_running", "Sources that run or retry", running),
        ("iggy_connectors_sinks_total", "Always 0: this process has no sinks", 0),
        ("iggy_connectors_sinks_running", "Always 0: this process has no sinks", 0),
    ] {
        out.plain_gauge(name, help, count as u64)?;
    }
    let counters: [CounterFamily<RuntimeConnector<'_>>; 4] = [
        (
            "iggy_connector_messages_produced",
            "Messages sent or filtered",
            RuntimeConnector::produced,
        ),
        ("iggy_connector_messages_sent", "Messages acked by Iggy", RuntimeConnector::sent),
        (
            "iggy_connector_messages_filtered",
            "Messages dropped by routing",
            RuntimeConnector::filtered,
        ),
        ("iggy_connector_errors", "Failed operations", RuntimeConnector::errors),
    ];
    // Before its first report a source would seem to start at zero and then to jump.
    let has_reported = |it: &&RuntimeConnector<'_>| {
        it.source.routed.is_some() || !it.source.feeds.is_empty() || it.errors() > 0
    };
    for (name, help, of) in counters {
        let rows = all.iter().filter(has_reported);
        let rows = rows.map(|it| ([("connector_key", it.key()), SOURCE], of(it)));
        out.counter(name, help, rows)?;
    }
    let routed = all.iter().filter_map(|it| Some((it.key(), it.source.routed.as_ref()?)));
    let stages = routed.flat_map(|(key, feed)| {
        let stages = &feed.report.stages;
        [("iggy_send", &stages.send), ("state_save", &stages.save)].map(|(stage, latency)| {
            let labels = [("connector_key", key), SOURCE, ("stage", stage)];
            (labels, latency.sum.as_secs_f64(), buckets(latency))
        })
    });
    let help = "From a batch to its acks (iggy_send), and of a save (state_save)";
    out.histogram("iggy_connector_stage_duration_seconds", help, stages)
}

const SOURCE: (&str, &str) = ("connector_type", "source");
