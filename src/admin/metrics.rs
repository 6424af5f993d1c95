//! `/metrics`: an [`Overview`] in the Prometheus and OpenMetrics text formats.
//!
//! Labels are `source` or `connector_key`, `cluster`, `shard`, `status`, `reason` and `action`
//! only, so the number of series follows the configuration and never the number of streams, topics
//! or partitions. The one exception is [`super::topic_lag`], which has a configured limit. Counters
//! are derived so that they never fall while the process lives. The help texts are also the tables
//! of `docs/reference/metrics.md`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, prometheus_text, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

use super::DROPPED_LOG_LINES;
use super::ledger::Totals;
use super::metric_writer::{CounterFamily, MetricWriter};
use super::overview::{FeedView, Overview, ShardView, SourceOverview};
use super::process::ProcessUsage;
use super::routed_metrics::encode_routed;
use crate::status::report::ShardFigures;
use crate::status::{Condition, Status};
use crate::time::Now;

const STATUSES: [Status; 6] = [
    Status::Starting,
    Status::Running,
    Status::Degraded,
    Status::Stopping,
    Status::Stopped,
    Status::Error,
];

/// The exposition format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TextFormat {
    /// Text format 0.0.4.
    Prometheus,
    /// OpenMetrics 1.0.0.
    OpenMetrics,
}

impl TextFormat {
    /// Chooses the format from the scraper's `Accept` header.
    pub fn negotiate(accept: &str) -> TextFormat {
        if accept.contains("application/openmetrics-text") {
            TextFormat::OpenMetrics
        } else {
            TextFormat::Prometheus
        }
    }

    /// Value of `Content-Type`.
    pub fn content_type(self) -> &'static str {
        match self {
            TextFormat::Prometheus => prometheus_text::CONTENT_TYPE,
            TextFormat::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// One scrape.
#[derive(Debug)]
pub struct Exposition {
    view: Arc<Overview>,
    now: Now,
    process: ProcessUsage,
}

impl Exposition {
    /// Captures `view` at the time `now`.
    pub(crate) fn new(view: Arc<Overview>, now: Now, process: ProcessUsage) -> Exposition {
        Exposition { view, now, process }
    }

    /// Renders the metrics as text.
    pub fn render(self, format: TextFormat) -> Result<String, fmt::Error> {
        render(self, format)
    }
}

/// Renders the metrics of `collector` as text.
pub(super) fn render(collector: impl Collector, format: TextFormat) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(collector));
    let mut body = String::new();
    match format {
        TextFormat::Prometheus => prometheus_text::encode(&mut body, &registry)?,
        TextFormat::OpenMetrics => text::encode(&mut body, &registry)?,
    }
    Ok(body)
}

impl Collector for Exposition {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = MetricWriter { encoder };
        self.encode_sources(&mut out)?;
        super::losses::encode(&self.view, &mut out)?;
        super::dead_letters::encode(&self.view, &mut out)?;
        self.encode_mirror(&mut out)?;
        super::lag::encode(&self.view, self.now, &mut out)?;
        super::topic_lag::encode(&self.view, &mut out)?;
        super::bottleneck::encode(&self.view, &mut out)?;
        super::traffic::encode(&self.view.clusters, &mut out)?;
        super::nodes::encode(&self.view.clusters, &mut out)?;
        encode_routed(&self.view, self.now, &mut out)?;
        super::runtime::encode_metrics(&self.view, &mut out)?;
        super::offsets::encode(&self.view, &mut out)?;
        super::group::encode(&self.view, &mut out)?;
        self.encode_shards(&mut out)?;
        self.view.info.reloads.encode(&mut out)?;
        self.encode_process(&mut out)
    }
}

impl Exposition {
    fn encode_sources(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        let sources = &self.view.sources;
        let status = sources.iter().flat_map(|source| {
            STATUSES.map(|status| {
                let is = source.condition.status == status;
                ([("source", &*source.info.key), ("status", status.as_str())], u64::from(is))
            })
        });
        out.gauge("tidegate_source_status", "1 for the current status, else 0", status)?;
        let feeds = self.mirrors().flat_map(|source| {
            STATUSES.map(|status| {
                let is = source.feeds.iter().filter(|f| f.report.condition.status == status);
                ([("source", &*source.info.key), ("status", status.as_str())], is.count() as u64)
            })
        });
        out.gauge("tidegate_feeds", "Feeds of a mirror by status", feeds)?;
        let reasons: Vec<_> = sources.iter().flat_map(reasons_of).collect();
        let help = "Number of feeds, captures and topics that report this reason";
        out.gauge("tidegate_conditions", help, reasons.into_iter())
    }

    fn mirrors(&self) -> impl Iterator<Item = &SourceOverview> {
        self.view.sources.iter().filter(|source| source.info.is_mirror())
    }

    fn encode_mirror(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        let lag = self.mirrors().filter_map(|s| Some((of_source(s), s.lag_messages()?)));
        let help = "Uncopied messages of all feeds";
        out.gauge("tidegate_mirror_lag_messages", help, lag)?;
        let largest = self.mirrors().filter_map(|source| {
            let feeds = source.feeds.iter().filter_map(FeedView::lag_messages);
            let largest = feeds.chain(source.unstarted.largest).max();
            Some((of_source(source), source.lag_messages().and(largest)?))
        });
        let help = "Uncopied messages of the feed that lags most";
        out.gauge("tidegate_mirror_lag_messages_max", help, largest)?;
        let trips = self.mirrors().filter_map(|source| {
            let feeds = source.feeds.iter().filter_map(|feed| feed.report.round_trip);
            Some((of_source(source), feeds.max()?))
        });
        let trips: Vec<_> = trips.collect();
        let seconds = trips.iter().map(|(source, trip)| (*source, trip.as_secs_f64()));
        let help = "Minimum round trip to the destination, for the slowest feed; 0 below 1 ms";
        out.gauge("tidegate_mirror_round_trip_seconds", help, seconds)?;
        let millis = trips
            .iter()
            .map(|(source, trip)| (*source, u64::try_from(trip.as_millis()).unwrap_or(u64::MAX)));
        let help = "The round trip in milliseconds; prefer the metric in seconds";
        out.gauge("tidegate_mirror_round_trip_milliseconds", help, millis)?;
        let counters: [CounterFamily<Totals>; 8] = [
            (
                "tidegate_mirror_messages",
                "Acked messages; those resent after a lost tail count once, but a partition \
                 copied anew counts again",
                |t| t.messages,
            ),
            ("tidegate_mirror_bytes", "Bytes of the acked messages", |t| t.bytes),
            ("tidegate_mirror_errors", "Failed operations", |t| t.errors),
            (
                "tidegate_mirror_gaps",
                "Gaps, which are ranges of upstream messages that were never copied",
                |t| t.gaps,
            ),
            ("tidegate_mirror_gap_messages", "Upstream offsets in all gaps", |t| t.gap_messages),
            (
                "tidegate_mirror_resets",
                "Times that a partition was copied anew, lost its tail, or had its position \
                 rebuilt",
                |t| t.resets,
            ),
            ("tidegate_mirror_sends", "Acked sends since the process started", |t| t.sends),
            (
                "tidegate_mirror_sent_records",
                "Upstream batches in the acked sends, whole or in part",
                |t| t.sent_records,
            ),
        ];
        for (name, help, of) in counters {
            // Before its first report a mirror would seem to start at zero and then to jump.
            let known =
                self.mirrors().filter(|it| !it.feeds.is_empty() || it.totals != Totals::default());
            let rows = known.map(|source| (of_source(source), of(&source.totals)));
            out.counter(name, help, rows)?;
        }
        Ok(())
    }

    fn encode_shards(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        let shards: Vec<(String, &ShardView)> =
            self.view.shards.iter().map(|shard| (shard.number.to_string(), shard)).collect();
        let live = shards.iter().map(|(label, shard)| {
            ([("shard", label.as_str())], u64::from(!self.view.is_stuck(shard, self.now.mono)))
        });
        out.gauge("tidegate_shard_live", "1 while the shard's event loop runs", live)?;
        let is_hung = u64::from(self.view.hung_disk(self.now.mono).is_some());
        let help = "1 while the daemon is blocked, because the disk of state_dir does not answer";
        out.plain_gauge("tidegate_state_disk_hung", help, is_hung)?;
        let peaks = shards
            .iter()
            .map(|(label, shard)| ([("shard", label.as_str())], shard.loop_peak_us as f64 / 1e6));
        let help = "Longest iteration of the event loop in the last minute";
        out.gauge("tidegate_shard_loop_max_seconds", help, peaks)?;
        let rows = |of: fn(&ShardFigures) -> u64| {
            shards.iter().map(move |(n, it)| ([("shard", &**n)], it.latest.as_ref().map_or(0, of)))
        };
        let gauges: [CounterFamily<ShardFigures>; 2] = [
            ("tidegate_buffered_bytes", "Buffer memory reserved for messages", |s| s.buffered),
            (
                "tidegate_buffer_limit_bytes",
                "Limit on buffer memory; one large message may exceed it by 64 MiB",
                |s| s.buffer_limit,
            ),
        ];
        for (name, help, of) in gauges {
            out.gauge(name, help, rows(of))?;
        }
        let counters: [CounterFamily<ShardFigures>; 3] = [
            ("tidegate_shard_loop_turns", "Iterations of the event loop", |s| s.loop_turns),
            ("tidegate_state_saves", "State files written", |s| s.saves),
            ("tidegate_state_save_failures", "Failed state file saves", |s| s.save_failures),
        ];
        for (name, help, of) in counters {
            out.counter(name, help, rows(of))?;
        }
        Ok(())
    }

    fn encode_process(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        encode_build(self.view.info.version, out)?;
        let started = self.view.info.started_at as f64 / 1e6;
        out.plain_gauge(
            "process_start_time_seconds",
            "Unix time at which the process started",
            started,
        )?;
        encode_usage(&self.process, out)
    }
}

/// Writes `tidegate_build_info`, by which the dashboard finds daemons and gateways.
pub(super) fn encode_build(version: &'static str, out: &mut MetricWriter<'_>) -> fmt::Result {
    let build = Info::new([("version", version)]);
    let help = "Always 1, with the version of the running program";
    let metric = out.encoder.encode_descriptor("tidegate_build", help, None, MetricType::Info)?;
    build.encode(metric)
}

fn of_source(source: &SourceOverview) -> [(&'static str, &str); 1] {
    [("source", &*source.info.key)]
}

/// Counts a source's feeds, captures and findings by reason, skipping the empty reason.
fn reasons_of(source: &SourceOverview) -> Vec<([(&'static str, &str); 2], u64)> {
    let mut counts = std::collections::BTreeMap::new();
    for Condition { reason, .. } in source.conditions() {
        if !reason.is_empty() {
            *counts.entry(*reason).or_insert(0_u64) += 1;
        }
    }
    let key = &*source.info.key;
    counts.into_iter().map(|(reason, n)| ([("source", key), ("reason", reason)], n)).collect()
}

pub(super) fn encode_usage(process: &ProcessUsage, out: &mut MetricWriter<'_>) -> fmt::Result {
    let dropped = DROPPED_LOG_LINES.load(Ordering::Relaxed) as f64;
    let help = "Log lines dropped because standard error was blocked or failed";
    out.plain_counter("tidegate_log_lines_dropped", help, dropped)?;
    if let Some(bytes) = process.resident_bytes {
        out.plain_gauge("process_resident_memory_bytes", "Resident memory", bytes)?;
    }
    if let Some(fds) = process.open_fds {
        out.plain_gauge("process_open_fds", "Open file descriptors", fds)?;
    }
    if let Some(fds) = process.max_fds {
        out.plain_gauge("process_max_fds", "Limit on file descriptors", fds)?;
    }
    if let Some(seconds) = process.cpu_seconds {
        out.plain_counter("process_cpu_seconds", "User and system CPU time", seconds)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::fixture::{at, condition, feed, finding, info, running, scrape, shard};
    use super::*;
    use crate::admin::derive::Aggregator;
    use crate::admin::overview::Overview;

    fn busy_view(partitions: u32) -> Overview {
        let mut aggregator = Aggregator::new(info(2, &["orders", "idle"]));
        let mut feeds: Vec<_> = (0..partitions).map(|p| running("orders", p, 100)).collect();
        feeds.push(feed("orders", partitions, condition(Status::Error, "diverged", 4)));
        let findings = vec![finding("idle", Some("audit"), "missing_upstream")];
        aggregator.derive(at(6), vec![shard(0, 3, feeds), shard(1, 4, Vec::new())], findings)
    }

    #[test]
    fn every_promised_series_is_there() {
        let text = scrape(busy_view(2), 6, TextFormat::Prometheus);
        for line in [
            "tidegate_source_status{source=\"orders\",status=\"Error\"} 1",
            "tidegate_source_status{source=\"orders\",status=\"Running\"} 0",
            "tidegate_source_status{source=\"idle\",status=\"Degraded\"} 1",
            "tidegate_feeds{source=\"orders\",status=\"Running\"} 2",
            "tidegate_conditions{source=\"idle\",reason=\"missing_upstream\"} 1",
            "tidegate_conditions{source=\"orders\",reason=\"diverged\"} 1",
            "tidegate_mirror_lag_messages{source=\"orders\"} 300",
            "tidegate_mirror_lag_messages_max{source=\"orders\"} 100",
            "tidegate_mirror_messages_total{source=\"orders\"} 200",
            "tidegate_mirror_bytes_total{source=\"orders\"} 20000",
            "tidegate_mirror_gaps_total{source=\"orders\"} 0",
            "tidegate_mirror_gap_messages_total{source=\"orders\"} 0",
            "tidegate_mirror_resets_total{source=\"orders\"} 0",
            "tidegate_mirror_sends_total{source=\"orders\"} 3",
            "tidegate_mirror_sent_records_total{source=\"orders\"} 21",
            "tidegate_mirror_round_trip_milliseconds{source=\"orders\"} 80",
            "tidegate_mirror_round_trip_seconds{source=\"orders\"} 0.08",
            "tidegate_state_saves_total{shard=\"1\"} 2",
            "tidegate_state_save_failures_total{shard=\"0\"} 1",
            "tidegate_shard_loop_turns_total{shard=\"0\"} 3",
            "tidegate_shard_loop_max_seconds{shard=\"0\"} 0.0015",
            "tidegate_shard_live{shard=\"0\"} 1",
            "tidegate_buffered_bytes{shard=\"0\"} 4096",
            "tidegate_buffer_limit_bytes{shard=\"0\"} 65536",
            "tidegate_build_info{version=\"1.2.3\"} 1",
            "process_start_time_seconds 1750000000.0",
            "process_resident_memory_bytes 7",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is missing in\n{text}");
        }
        assert!(!text.contains("process_open_fds"), "what cannot be read is absent");
        let errors = |source| format!("tidegate_mirror_errors_total{{source=\"{source}\"}}");
        assert!(text.contains(&errors("orders")));
        assert!(!text.contains(&errors("idle")), "zero would be its first value, and not true");
    }

    #[test]
    fn every_name_has_a_base_unit_or_is_released_and_has_a_twin() {
        let text = scrape(busy_view(1), 6, TextFormat::Prometheus);
        let families = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        let names: Vec<_> = families.filter_map(|line| line.split(' ').next()).collect();
        let is_scaled = |word: &str| {
            let short = "ns us ms nanos micros millis secs minutes hours days kb mb gb kib mib gib";
            ["seconds", "bytes"].iter().any(|base| word.ends_with(base) && word != *base)
                || short.split(' ').chain(["bits", "percent"]).any(|unit| unit == word)
        };
        let scaled: Vec<_> = names.iter().filter(|name| name.split('_').any(is_scaled)).collect();
        assert_eq!(scaled, [&"tidegate_mirror_round_trip_milliseconds"]);
        assert!(names.contains(&"tidegate_mirror_round_trip_seconds"));
        assert!(names.contains(&"tidegate_file_backlog_bytes"), "families without series count");
    }

    #[test]
    fn more_partitions_make_no_more_series_and_no_topic_is_a_label() {
        let few = scrape(busy_view(2), 6, TextFormat::Prometheus);
        let many = scrape(busy_view(500), 6, TextFormat::Prometheus);
        assert_eq!(few.lines().count(), many.lines().count());
        assert!(!many.contains("orders/events") && !many.contains("audit"));
    }

    #[test]
    fn counters_never_fall_within_a_process() {
        let counters = |text: &str| -> BTreeMap<String, f64> {
            let samples = text.lines().filter(|line| !line.starts_with('#'));
            let samples = samples.filter_map(|line| line.rsplit_once(' '));
            let counters = samples.filter(|(name, _)| name.contains("_total"));
            counters.map(|(name, value)| (name.to_owned(), value.parse().unwrap())).collect()
        };
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let mut before = BTreeMap::new();
        for (turns, feeds) in [
            (9, vec![running("orders", 0, 50), running("orders", 1, 70)]),
            (8, vec![running("orders", 0, 60)]),
            (12, vec![running("orders", 0, 10), running("orders", 1, 71)]),
        ] {
            let view = aggregator.derive(at(turns), vec![shard(0, turns, feeds)], Vec::new());
            let now = counters(&scrape(view, turns, TextFormat::Prometheus));
            for (name, value) in &before {
                assert!(now.get(name).is_some_and(|now| now >= value), "{name} fell below {value}");
            }
            before = now;
        }
        assert_eq!(before.get("tidegate_mirror_messages_total{source=\"orders\"}"), Some(&131.0));
    }

    #[test]
    fn scrapers_get_the_format_they_ask_for() {
        let asked = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;q=0.3";
        assert_eq!(TextFormat::negotiate(asked), TextFormat::OpenMetrics);
        assert_eq!(TextFormat::negotiate("*/*"), TextFormat::Prometheus);
        let open = scrape(busy_view(1), 6, TextFormat::OpenMetrics);
        assert!(open.ends_with("# EOF\n"));
        let plain = scrape(busy_view(1), 6, TextFormat::Prometheus);
        assert!(!plain.contains("# EOF"));
        assert!(plain.contains("# TYPE tidegate_mirror_messages_total counter\n"), "{plain}");
    }
}
