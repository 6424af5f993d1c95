//! The lag of a mirror by topic in `/metrics`, so that an alert can name the topic.
//!
//! These are the only metrics with a stream or topic as a label. A mirror has them only if it sets
//! `topic_lag_metrics`, and for at most that many topics: those that are furthest behind.

use std::cmp::Reverse;
use std::fmt;
use std::time::Duration;

use super::metric_writer::MetricWriter;
use super::overview::{Overview, SourceOverview};
use crate::batch::TopicName;
use crate::status::lag::LagFigures;

/// The lag of all partitions of one upstream topic.
struct TopicLag<'a> {
    topic: &'a TopicName,
    messages: u64,
    /// The age of the oldest uncopied message, if it is known.
    age: Option<Duration>,
}

/// The topics whose lag is known, the one with the oldest uncopied message first.
fn topic_lags(source: &SourceOverview) -> Vec<TopicLag<'_>> {
    // A backlog in a partition without a feed could belong to any topic, so then no zero is known.
    let has_all_feeds = source.unstarted.messages.unwrap_or(0) == 0;
    let feeds = Vec::from_iter(source.feeds.iter().zip(&source.feed_lags));
    let topics = feeds.chunk_by(|a, b| a.0.report.upstream == b.0.report.upstream);
    let mut lags = Vec::new();
    for partitions in topics {
        let figures = Vec::from_iter(partitions.iter().map(|(_, figures)| **figures));
        let age = LagFigures::total(&figures, has_all_feeds).age;
        let known = partitions.iter().filter_map(|(feed, _)| feed.lag_messages());
        let messages = known.fold(0, u64::saturating_add);
        if messages > 0 || age.is_some() {
            let feed = partitions[0].0;
            lags.push(TopicLag { topic: &feed.report.upstream, messages, age });
        }
    }
    lags.sort_by_key(|lag| Reverse((lag.messages > 0, lag.age, lag.messages)));
    lags
}

pub(super) fn encode(view: &Overview, out: &mut MetricWriter<'_>) -> fmt::Result {
    let mut rows = Vec::new();
    let mut omitted = Vec::new();
    for source in &view.sources {
        let Some(limit) = source.info.topic_lag_metrics else { continue };
        let lags = topic_lags(source);
        omitted.push(([("source", &*source.info.key)], lags.len().saturating_sub(limit) as u64));
        for lag in lags.into_iter().take(limit) {
            let topic = lag.topic;
            let labels = [
                ("source", &*source.info.key),
                ("stream", &*topic.stream),
                ("topic", &*topic.topic),
            ];
            rows.push((labels, lag));
        }
    }
    let messages = rows.iter().map(|(labels, lag)| (*labels, lag.messages));
    let help = "Uncopied messages of an upstream topic";
    out.gauge("tidegate_mirror_topic_lag_messages", help, messages)?;
    let ages = rows.iter().filter_map(|(labels, lag)| Some((*labels, lag.age?.as_secs_f64())));
    let help = "Age of the oldest uncopied message of an upstream topic";
    out.gauge("tidegate_mirror_topic_lag_seconds", help, ages)?;
    let help = "Topics omitted because of the limit topic_lag_metrics";
    out.gauge("tidegate_mirror_topic_lag_omitted", help, omitted.into_iter())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::ProcessUsage;
    use super::super::derive::Aggregator;
    use super::super::fixture::{at, info, running, shard};
    use super::super::metrics::{Exposition, TextFormat};
    use super::*;

    /// A partition of `topic`, with its lag in messages and in seconds.
    struct Partition(&'static str, u64, Option<u64>);

    fn series(limit: Option<usize>, format: TextFormat, partitions: &[Partition]) -> Vec<String> {
        let mut daemon = info(1, &["dr"]);
        daemon.sources[0].topic_lag_metrics = limit;
        let mut status = shard(0, 1, Vec::new());
        for (number, Partition(topic, messages, seconds)) in (0..).zip(partitions) {
            let mut feed = running("dr", number, 0);
            feed.upstream = TopicName::new("shop", topic);
            feed.lag_messages = *messages;
            let age = seconds.map(Duration::from_secs);
            feed.lag = Some(LagFigures { age, ..LagFigures::default() });
            status.feeds.push(feed);
        }
        let view = Aggregator::new(daemon).derive(at(1), vec![status], Vec::new());
        let scrape = Exposition::new(Arc::new(view), at(1), ProcessUsage::default());
        let text = scrape.render(format).unwrap();
        let lines = text.lines().filter_map(|line| line.strip_prefix("tidegate_mirror_topic_lag_"));
        lines.map(str::to_owned).collect()
    }

    #[test]
    fn the_topics_that_are_furthest_behind_have_series_up_to_the_limit() {
        let partitions = [
            Partition("idle", 0, Some(0)),
            Partition("orders", 5, Some(2)),
            Partition("stuck", 1, Some(900)),
            Partition("orders", 7, Some(3)),
            Partition("unknown", 0, Some(0)),
            Partition("unknown", 0, None),
        ];
        assert!(series(None, TextFormat::Prometheus, &partitions).is_empty());
        let expected = [
            r#"messages{source="dr",stream="shop",topic="stuck"} 1"#,
            r#"messages{source="dr",stream="shop",topic="orders"} 12"#,
            r#"seconds{source="dr",stream="shop",topic="stuck"} 900.0"#,
            r#"seconds{source="dr",stream="shop",topic="orders"} 3.0"#,
            r#"omitted{source="dr"} 1"#,
        ];
        assert_eq!(series(Some(2), TextFormat::Prometheus, &partitions), expected);
        let all = series(Some(9), TextFormat::Prometheus, &partitions).join("\n");
        assert!(all.contains(r#"topic="idle"} 0"#) && !all.contains("unknown"), "{all}");
    }

    #[test]
    fn a_name_stays_within_its_label_in_both_formats() {
        for format in [TextFormat::Prometheus, TextFormat::OpenMetrics] {
            let lines = series(Some(1), format, &[Partition("a\"} 1\nb\\", 4, None)]);
            let expected = r#"messages{source="dr",stream="shop",topic="a\"} 1\nb\\"} 4"#;
            assert_eq!(lines, [expected, r#"omitted{source="dr"} 0"#], "{format:?}");
        }
    }
}
