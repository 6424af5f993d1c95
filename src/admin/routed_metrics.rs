//! Writes the metrics of routed sources, such as captures and webhooks, for `/metrics`.
//!
//! The `iggy_connector_*` metrics have the label `connector_key`, as in Iggy's connector
//! runtime; the others have the label `source`. A destination is never a label.

use std::fmt;

use super::metric_writer::{CounterFamily, MetricWriter};
use super::overview::{Overview, RoutedView};
use super::routed_report::{RuleReport, unmatched};
use crate::status::delivery::{Latency, Reason as Rejection};
use crate::status::files::FileStatus;
use crate::status::outcomes::MessageOutcome;
use crate::status::report::{RoutedReport, Stages};
use crate::status::slot::{SlotStatus, Watch};
use crate::time::Now;

/// The `wal_status` values of Postgres. All their gauges are 0 while the slot retains no WAL.
const WAL_STATUSES: [&str; 4] = ["reserved", "extended", "unreserved", "lost"];

/// Every metric of routed sources. One that has not reported yet has no rows.
pub(super) fn encode_routed(view: &Overview, now: Now, out: &mut MetricWriter<'_>) -> fmt::Result {
    let feeds: Vec<KeyedFeed<'_>> = view
        .sources
        .iter()
        .filter_map(|source| Some((&*source.info.key, source.routed.as_ref()?)))
        .collect();
    let in_iggy = |source| view.info.runtime.as_ref()?.key_of(source);
    let connectors = feeds.iter().map(|&(key, feed)| (in_iggy(key).unwrap_or(key), feed));
    encode_routing(&connectors.collect::<Vec<_>>(), out)?;
    encode_progress(&feeds, now, out)?;
    encode_counters(&feeds, out)?;
    encode_requests(view, out)?;
    encode_files(&feeds, out)?;
    encode_slots(&feeds, out)
}

fn encode_requests(view: &Overview, out: &mut MetricWriter<'_>) -> fmt::Result {
    let replies = view.info.requests.iter().flat_map(|(key, counts)| {
        let labels = |status: u16| [("source", key.to_string()), ("status", status.to_string())];
        counts.read().map(move |(status, count)| (labels(status), count))
    });
    let help = "Requests to the path of a webhook source, by the HTTP status of the reply";
    out.counter("tidegate_http_requests", help, replies)
}

/// A routed feed and the key of its source.
type KeyedFeed<'v> = (&'v str, &'v RoutedView);

fn encode_routing(feeds: &[KeyedFeed<'_>], out: &mut MetricWriter<'_>) -> fmt::Result {
    let routed = feeds.iter().map(|(key, c)| (connector(key), c.report.outlet.routed));
    let help = "Messages acked by the destination they were routed to";
    out.counter("iggy_connector_messages_routed", help, routed)?;
    let gauges: [CounterFamily<RoutedReport>; 2] = [
        ("iggy_connector_destinations_active", "Destination topics that passed admission", |s| {
            u64::from(s.outlet.destinations)
        }),
        (
            "iggy_connector_destination_circuit_open",
            "Destinations whose circuit breaker is not closed",
            |s| u64::from(s.outlet.circuits_open),
        ),
    ];
    for (name, help, of) in gauges {
        out.gauge(name, help, feeds.iter().map(|(key, c)| (connector(key), of(&c.report))))?;
    }
    let rejected = feeds.iter().flat_map(|(key, feed)| {
        let counts = Rejection::ALL.iter().zip(feed.report.outlet.rejected.rejected);
        counts.map(|(reason, n)| ([("connector_key", *key), ("reason", reason.as_str())], n))
    });
    let help = "Refused messages: cap, denylist, unknown (not on the allowlist), invalid_name, \
                circuit_open, partition_id_out_of_range, too_large or numeric_name";
    out.counter("iggy_connector_destinations_rejected", help, rejected)?;
    let without = feeds.iter().flat_map(|(key, feed)| {
        let counts = unmatched(&feed.report).into_iter();
        counts.map(|(action, n)| ([("connector_key", *key), ("action", action)], n))
    });
    let help = "Messages without a destination, by action: default, drop or error";
    out.counter("iggy_connector_routing_unmatched", help, without)?;
    let created = feeds.iter().map(|(key, feed)| {
        let latency = &feed.report.outlet.created;
        (connector(key), latency.sum.as_secs_f64(), buckets(latency))
    });
    let help = "Time to create a stream and topic";
    out.histogram("iggy_connector_destination_create_latency_seconds", help, created)
}

fn encode_progress(feeds: &[KeyedFeed<'_>], now: Now, out: &mut MetricWriter<'_>) -> fmt::Result {
    let gauges: [CounterFamily<RoutedReport>; 3] = [
        ("tidegate_capture_pending_batches", "Batches that are not fully acked", |s| {
            u64::try_from(s.pending_batches).unwrap_or(u64::MAX)
        }),
        ("tidegate_capture_pending_bytes", "Bytes of unacked batches", |s| s.pending_bytes),
        ("tidegate_capture_failures", "Consecutive attempts that made no progress", |s| {
            u64::from(s.failures)
        }),
    ];
    for (name, help, of) in gauges {
        out.gauge(name, help, feeds.iter().map(|(key, c)| (source(key), of(&c.report))))?;
    }
    let stages = feeds.iter().flat_map(|(key, feed)| {
        let Stages { read, send, save } = &feed.report.stages;
        [("read", read), ("send", send), ("save", save)].map(|(stage, latency)| {
            ([("source", *key), ("stage", stage)], latency.sum.as_secs_f64(), buckets(latency))
        })
    });
    let help = "Time per stage. read: from the commit of a batch's last row (by the \
                database's clock) until the batch is complete. send: from then until the \
                position passes the batch. save: one save of the position";
    out.histogram("tidegate_capture_stage_seconds", help, stages)?;
    let waits = feeds.iter().map(|(key, feed)| {
        let since = feed.waiting_since.map(|since| now.mono.since(since.mono));
        (source(key), since.unwrap_or_default().as_secs_f64())
    });
    let help = "How long the oldest batch has waited for its acks; 0 while nothing waits";
    out.gauge("tidegate_capture_oldest_pending_seconds", help, waits)
}

fn encode_counters(feeds: &[KeyedFeed<'_>], out: &mut MetricWriter<'_>) -> fmt::Result {
    let counters: [CounterFamily<RoutedReport>; 6] = [
        ("tidegate_capture_messages", "Messages acked", |s| s.counters.messages),
        ("tidegate_capture_bytes", "Bytes acked", |s| s.counters.bytes),
        ("tidegate_capture_errors", "Failed operations", |s| s.counters.errors),
        ("tidegate_capture_resets", "Positions discarded by a reset or an accepted gap", |s| {
            s.counters.resets
        }),
        ("tidegate_capture_lost_tails", "Times that a destination lost acked messages", |s| {
            s.outlet.lost_tails
        }),
        ("tidegate_capture_destination_trips", "Times that a circuit breaker opened", |s| {
            s.destinations.iter().map(|destination| destination.trips).sum()
        }),
    ];
    for (name, help, of) in counters {
        out.counter(name, help, feeds.iter().map(|(key, c)| (source(key), of(&c.report))))?;
    }
    let gaps =
        feeds.iter().filter_map(|(key, c)| Some((source(key), c.report.status.gap_count()?)));
    let help = "Gaps in the delivered messages, including lost MQTT sessions";
    out.counter("tidegate_capture_gaps", help, gaps)?;
    let outcomes = feeds.iter().flat_map(|(key, feed)| {
        let count = |outcome| feed.report.outcomes.count(outcome);
        MessageOutcome::ALL.map(|it| ([("source", *key), ("outcome", it.as_str())], count(it)))
    });
    let help = "Messages that did not reach their destination as configured, by outcome";
    out.counter("tidegate_message_outcomes", help, outcomes)?;
    let rules = feeds.iter().flat_map(|(key, feed)| {
        let labels = |number: usize| [("source", key.to_string()), ("rule", number.to_string())];
        RuleReport::all(&feed.report).map(move |it| (labels(it.rule), it.messages))
    });
    out.counter("tidegate_rule_messages", "Messages that a routing rule has matched", rules)
}

/// The metrics that only a file source has.
fn encode_files(feeds: &[KeyedFeed<'_>], out: &mut MetricWriter<'_>) -> fmt::Result {
    let files = feeds.iter().filter_map(|(key, c)| Some((*key, c.report.status.files?)));
    let rows =
        |of: fn(FileStatus) -> u64| files.clone().map(move |(key, it)| (source(key), of(it)));
    let help = "Files that a file source follows";
    out.gauge("tidegate_file_followed", help, rows(|it| it.followed))?;
    let help = "Bytes of followed files that are not acked";
    out.gauge("tidegate_file_backlog_bytes", help, rows(|it| it.backlog_bytes))?;
    let help = "Bytes that were seen in a file and could not be sent";
    out.counter("tidegate_file_lost_bytes", help, rows(|it| it.lost_bytes))?;
    out.counter("tidegate_file_empty_lines", "Empty lines skipped", rows(|it| it.empty_lines))
}

/// The metrics that only a source with a replication slot has.
fn encode_slots(feeds: &[KeyedFeed<'_>], out: &mut MetricWriter<'_>) -> fmt::Result {
    let slots = feeds.iter().filter_map(|(key, c)| Some((*key, c.report.status.slot.as_ref()?)));
    super::snapshots::encode(slots.clone(), out)?;
    let lag = slots.clone().map(|(key, slot)| (source(key), slot.lag_bytes));
    let help = "WAL that the server has written after the capture's position";
    out.gauge("tidegate_capture_lag_bytes", help, lag)?;
    let counters: [CounterFamily<SlotStatus>; 7] = [
        ("tidegate_capture_transactions", "Fully acked transactions", |s| s.transactions),
        (
            "tidegate_capture_repeated_transactions",
            "Already delivered transactions that Postgres sent again",
            |s| s.stream.repeated_transactions,
        ),
        (
            "tidegate_capture_repeated_rows",
            "Already delivered rows that Postgres sent again",
            |s| s.stream.repeated_rows,
        ),
        (
            "tidegate_capture_filtered_rows",
            "Rows skipped because their table or operation is not captured",
            |s| s.stream.filtered_rows,
        ),
        ("tidegate_capture_logical_messages", "Skipped logical messages", |s| {
            s.stream.logical_messages
        }),
        ("tidegate_capture_rows_without_payload", "Rows with no payload in payload_column", |s| {
            s.without_payload
        }),
        (
            "tidegate_capture_odd_values",
            "Values sent as the server's text because they did not parse as their type",
            |s| s.odd_values,
        ),
    ];
    for (name, help, of) in counters {
        out.counter(name, help, slots.clone().map(|(key, slot)| (source(key), of(slot))))?;
    }
    let left =
        slots.clone().filter_map(|(key, slot)| Some((source(key), slot.wal_headroom?.as_secs())));
    let help = "Estimated time until the slot may be lost; absent without a limit and while the \
                slot keeps up";
    out.gauge("tidegate_capture_wal_headroom_seconds", help, left)?;
    // The log that a slot retains is unknown until the server has been queried.
    let watched: Vec<(&str, &Watch)> =
        slots.filter_map(|(key, slot)| Some((key, slot.wal.as_ref()?))).collect();
    let retained = watched.iter().map(|(key, wal)| (source(key), wal.retained));
    let help = "WAL that the slot retains";
    out.gauge("tidegate_capture_wal_retained_bytes", help, retained)?;
    let unconfirmed = watched.iter().map(|(key, wal)| (source(key), wal.unconfirmed));
    let help = "WAL after the slot's confirmed position";
    out.gauge("tidegate_capture_wal_unconfirmed_bytes", help, unconfirmed)?;
    let safe = watched.iter().filter_map(|(key, wal)| Some((source(key), wal.safe_wal_size?)));
    let help = "WAL that can be written before the slot may be lost; absent without a WAL limit";
    out.gauge("tidegate_capture_wal_safe_bytes", help, safe)?;
    let status = watched.iter().flat_map(|(key, wal)| {
        WAL_STATUSES.map(|status| {
            ([("source", *key), ("status", status)], u64::from(wal.wal_status == status))
        })
    });
    let help = "1 for the slot's status: reserved, extended, unreserved or lost";
    out.gauge("tidegate_capture_wal_status", help, status)
}

fn connector(key: &str) -> [(&'static str, &str); 1] {
    [("connector_key", key)]
}

fn source(key: &str) -> [(&'static str, &str); 1] {
    [("source", key)]
}

/// Each bucket's upper bound in seconds and its non-cumulative count.
pub(super) fn buckets(latency: &Latency) -> Vec<(f64, u64)> {
    let bounds = Latency::BOUNDS_MS.iter().map(|millis| *millis as f64 / 1e3);
    bounds.chain([f64::INFINITY]).zip(latency.counts).collect()
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{at, capture, condition, info_of, running, scrape, shard, slot};
    use super::super::metrics::TextFormat;
    use super::*;
    use crate::admin::derive::Aggregator;
    use crate::admin::overview::Overview;
    use crate::status::Status;
    use crate::status::report::RoutedReport;

    fn view_of(captures: Vec<RoutedReport>) -> Overview {
        let mut aggregator = Aggregator::new(info_of(1, &["orders"], &["shop", "late"]));
        let mut snapshot = shard(0, 3, vec![running("orders", 0, 1)]);
        snapshot.routed = captures;
        aggregator.derive(at(6), vec![snapshot], Vec::new())
    }

    fn busy() -> RoutedReport {
        capture("shop", condition(Status::Degraded, "circuit_open", 3))
    }

    #[test]
    fn every_promised_series_of_a_capture_is_there() {
        let text = scrape(view_of(vec![busy()]), 8, TextFormat::Prometheus);
        for line in [
            "tidegate_source_status{source=\"shop\",status=\"Degraded\"} 1",
            "tidegate_source_status{source=\"late\",status=\"Starting\"} 1",
            "tidegate_conditions{source=\"shop\",reason=\"circuit_open\"} 1",
            "iggy_connector_messages_routed_total{connector_key=\"shop\"} 498",
            "iggy_connector_destinations_active{connector_key=\"shop\"} 2",
            "iggy_connector_destination_circuit_open{connector_key=\"shop\"} 1",
            "iggy_connector_routing_unmatched_total{connector_key=\"shop\",action=\"drop\"} 6",
            "iggy_connector_routing_unmatched_total{connector_key=\"shop\",action=\"default\"} 0",
            "iggy_connector_routing_unmatched_total{connector_key=\"shop\",action=\"error\"} 0",
            "tidegate_capture_lag_bytes{source=\"shop\"} 4294975488",
            "tidegate_capture_pending_batches{source=\"shop\"} 4",
            "tidegate_capture_pending_bytes{source=\"shop\"} 4000",
            "tidegate_capture_oldest_pending_seconds{source=\"shop\"} 2.0",
            "tidegate_capture_failures{source=\"shop\"} 9",
            "tidegate_capture_messages_total{source=\"shop\"} 500",
            "tidegate_capture_bytes_total{source=\"shop\"} 50000",
            "tidegate_capture_transactions_total{source=\"shop\"} 40",
            "tidegate_capture_errors_total{source=\"shop\"} 3",
            "tidegate_capture_gaps_total{source=\"shop\"} 1",
            "tidegate_capture_resets_total{source=\"shop\"} 2",
            "tidegate_capture_repeated_transactions_total{source=\"shop\"} 14",
            "tidegate_capture_repeated_rows_total{source=\"shop\"} 13",
            "tidegate_capture_filtered_rows_total{source=\"shop\"} 12",
            "tidegate_capture_logical_messages_total{source=\"shop\"} 11",
            "tidegate_capture_rows_without_payload_total{source=\"shop\"} 17",
            "tidegate_capture_odd_values_total{source=\"shop\"} 18",
            "tidegate_capture_lost_tails_total{source=\"shop\"} 1",
            "tidegate_capture_destination_trips_total{source=\"shop\"} 1",
            "tidegate_capture_wal_retained_bytes{source=\"shop\"} 9000",
            "tidegate_capture_wal_unconfirmed_bytes{source=\"shop\"} 8000",
            "tidegate_capture_wal_safe_bytes{source=\"shop\"} -70",
            "tidegate_capture_wal_status{source=\"shop\",status=\"extended\"} 1",
            "tidegate_capture_wal_status{source=\"shop\",status=\"lost\"} 0",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is missing in\n{text}");
        }
        for reason in Rejection::ALL {
            let count = if reason == Rejection::Denylist { 2 } else { 0 };
            let labels = format!("{{connector_key=\"shop\",reason=\"{}\"}}", reason.as_str());
            let line = format!("iggy_connector_destinations_rejected_total{labels} {count}\n");
            assert!(text.contains(&line), "{line} is missing in\n{text}");
        }
    }

    #[test]
    fn creations_are_a_histogram_in_seconds() {
        let name = "iggy_connector_destination_create_latency_seconds";
        for format in [TextFormat::Prometheus, TextFormat::OpenMetrics] {
            let text = scrape(view_of(vec![busy()]), 8, format);
            let opening = format!("{name}_bucket{{");
            let buckets = text.lines().filter_map(|line| {
                let (labels, count) = line.strip_prefix(&opening)?.split_once("} ")?;
                assert!(labels.contains("connector_key=\"shop\""), "{labels}");
                let bound = labels.split("le=\"").nth(1)?.split('"').next()?.parse().ok()?;
                Some((bound, count.parse().ok()?))
            });
            let buckets: Vec<(f64, u64)> = buckets.collect();
            let expected = [
                (0.005, 0),
                (0.01, 1),
                (0.025, 1),
                (0.05, 3),
                (0.1, 3),
                (0.25, 3),
                (1.0, 3),
                (5.0, 3),
                (30.0, 3),
                (f64::INFINITY, 4),
            ];
            assert_eq!(buckets, expected, "{format:?}");
            for line in [
                format!("# TYPE {name} histogram\n"),
                format!("{name}_sum{{connector_key=\"shop\"}} 40.25\n"),
                format!("{name}_count{{connector_key=\"shop\"}} 4\n"),
            ] {
                assert!(text.contains(&line), "{line} is missing in\n{text}");
            }
        }
    }

    #[test]
    fn a_capture_has_no_series_of_a_mirror_and_the_other_way_round() {
        let text = scrape(view_of(vec![busy()]), 8, TextFormat::Prometheus);
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let of_mirrors =
                line.starts_with("tidegate_mirror") || line.starts_with("tidegate_feeds");
            let of_captures =
                line.starts_with("tidegate_capture") || line.starts_with("iggy_connector");
            assert!(!(of_mirrors && line.contains("\"shop\"")), "{line}");
            assert!(!(of_captures && line.contains("\"orders\"")), "{line}");
        }
    }

    #[test]
    fn more_destinations_make_no_more_series() {
        let few = scrape(view_of(vec![busy()]), 8, TextFormat::Prometheus);
        let mut many = busy();
        many.destinations = many.destinations.iter().cycle().take(300).cloned().collect();
        let many = scrape(view_of(vec![many]), 8, TextFormat::Prometheus);
        assert_eq!(few.lines().count(), many.lines().count());
        assert!(!many.contains("commerce") && !many.contains("audit"), "{many}");
    }

    #[test]
    fn the_log_has_no_series_until_the_server_was_asked() {
        let mut fresh = busy();
        slot(&mut fresh).wal = None;
        let text = scrape(view_of(vec![fresh]), 8, TextFormat::Prometheus);
        assert!(!text.contains("tidegate_capture_wal_status{"), "{text}");
        let mut unlimited = busy();
        slot(&mut unlimited).wal.as_mut().unwrap().safe_wal_size = None;
        let text = scrape(view_of(vec![unlimited]), 8, TextFormat::Prometheus);
        assert!(text.contains("tidegate_capture_wal_retained_bytes{"), "{text}");
        assert!(!text.contains("tidegate_capture_wal_safe_bytes{"), "{text}");
    }
}
