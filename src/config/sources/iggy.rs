//! Reads the settings of a `kind = "iggy"` source, which mirrors topics from one Iggy cluster to
//! another: its topics, its timing and its policies for errors.

#[cfg(test)]
mod tests;
pub(crate) mod topics;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use toml::Spanned;
use toml::de::DeValue;

use super::{
    check_retry_order, policy, read_batch_bytes, read_cluster_key, read_on_corrupt_state,
    read_topic,
};
use crate::config::budget::LARGEST_BATCH;
use crate::config::clusters::DeclaredClusters;
use crate::config::idle_pace::IdlePace;
use crate::config::plan::{
    InitialOffset, MirrorPlan, OnDestinationLost, OnHistoryChanged, OnMissingUpstream,
    OnNonemptyDestination, OnOffsetExpired, Partitions, TopicPlan,
};
use crate::config::reader::{Section, short, words};
use crate::config::{ConsumerId, MaxConnections, OnBadRecord};
use crate::time::Timestamp;

const BYTES_PER_SECOND: RangeInclusive<u64> = 1 << 10..=1 << 40;
/// Each one costs a request for every partition in every round.
const MAX_STANDALONE_CONSUMERS: usize = 256;

// The first choice of each policy is its default.
pub(super) const OFFSET_EXPIRED: [(&str, OnOffsetExpired); 3] = [
    ("earliest_available", OnOffsetExpired::EarliestAvailable),
    ("initial_offset", OnOffsetExpired::InitialOffset),
    ("fail", OnOffsetExpired::Fail),
];
pub(super) const HISTORY_CHANGED: [(&str, OnHistoryChanged); 2] =
    [("fail", OnHistoryChanged::Fail), ("restart", OnHistoryChanged::Restart)];
const HISTORY_CHANGED_OR_FOLLOW: [(&str, OnHistoryChanged); 3] =
    [HISTORY_CHANGED[0], HISTORY_CHANGED[1], ("follow", OnHistoryChanged::Follow)];
const DESTINATION_LOST: [(&str, OnDestinationLost); 2] =
    [("fail", OnDestinationLost::Fail), ("refill", OnDestinationLost::Refill)];
const NONEMPTY_DESTINATION: [(&str, OnNonemptyDestination); 2] =
    [("fail", OnNonemptyDestination::Fail), ("append", OnNonemptyDestination::Append)];
pub(super) const MISSING_UPSTREAM: [(&str, OnMissingUpstream); 3] = [
    ("wait", OnMissingUpstream::Wait),
    ("create", OnMissingUpstream::Create),
    ("fail", OnMissingUpstream::Fail),
];

/// One mirrored topic, with its place in the file.
pub struct Edge {
    /// Dotted path of the entry.
    pub path: String,
    /// Byte offset of the entry.
    pub at: usize,
    /// Cluster keys.
    pub from: Arc<str>,
    pub to: Arc<str>,
    pub topic: TopicPlan,
}

/// The plan of a mirror, unless it has errors. Its topics are added to `edges` in either case.
pub(super) fn read(
    key: &str,
    section: &Section<'_>,
    clusters: &DeclaredClusters,
    edges: &mut Vec<Edge>,
) -> Option<MirrorPlan> {
    section.refuse_unknown("iggy");
    let from = read_cluster_key(section, "from", clusters);
    let to = read_cluster_key(section, "to", clusters);
    let topics = topics::read(section, true);
    if let (Some((from, _)), Some((to, _))) = (&from, &to) {
        edges.extend(topics.iter().flat_map(|it| &it.entries).map(|(at, path, topic)| Edge {
            path: path.clone(),
            at: *at,
            from: from.clone(),
            to: to.clone(),
            topic: topic.clone(),
        }));
    }
    let interval = |key, seconds| section.interval_or(key, Duration::from_secs(seconds));
    let retry_interval = interval("retry_interval", 1);
    let max_retry_interval = interval("max_retry_interval", 60);
    check_retry_order(section, retry_interval, max_retry_interval);
    let (initial_offset, start_time) = read_start(section).unzip();
    let (topics, selection) = topics.map(|it| (it.listed, it.selection)).unzip();
    let on_history_changed = policy(section, "on_history_changed", &HISTORY_CHANGED_OR_FOLLOW);
    let syncs_offsets = section.boolean_or("sync_consumer_offsets", false);
    let offsets_interval = interval("consumer_offsets_interval", 10);
    let idle_pace = IdlePace::read(section);
    let partitions = read_partitions(section, syncs_offsets);
    // The fields that may return early come last, so that every key is checked.
    Some(MirrorPlan {
        initial_offset: initial_offset.unwrap_or(InitialOffset::Earliest),
        partitions,
        auto_create: section.boolean_or("auto_create", true),
        retry_interval,
        max_retry_interval,
        reset_grace: interval("reset_grace", 60),
        state_interval: section.duration_or("state_interval", Duration::from_secs(1)),
        discovery_interval: section.interval_or("discovery_interval", idle_pace.discovery()),
        degraded_after: interval("degraded_after", 60),
        commit_failure_threshold: section.count_or("commit_failure_threshold", u32::MAX, 16),
        verify_checksums: section.boolean_or("verify_checksums", true),
        max_batch_bytes: read_batch_bytes(section).unwrap_or(LARGEST_BATCH),
        on_offset_expired: policy(section, "on_offset_expired", &OFFSET_EXPIRED),
        on_history_changed,
        on_destination_lost: policy(section, "on_destination_lost", &DESTINATION_LOST),
        on_nonempty_destination: policy(section, "on_nonempty_destination", &NONEMPTY_DESTINATION),
        on_missing_upstream: policy(section, "on_missing_upstream", &MISSING_UPSTREAM),
        on_bad_record: read_on_bad_record(section),
        selection: Arc::new(selection.unwrap_or_default()),
        max_upstream_connections: read_max_connections(section),
        mark_copies: section.boolean_or("mark_copies", true),
        sync_topic_options: section.boolean("sync_topic_options"),
        sync_consumer_offsets: syncs_offsets.then_some(offsets_interval),
        standalone_consumers: read_standalone_consumers(section).into(),
        sync_permissions: section.boolean_or("sync_permissions", false),
        max_bytes_per_second: section.size_in("max_bytes_per_second", BYTES_PER_SECOND),
        idle_pace,
        topic_lag_metrics: section.count("topic_lag_metrics", 10_000).map(|limit| limit as usize),
        start_time: start_time.flatten(),
        import_state: None,
        on_corrupt_state: read_on_corrupt_state(section),
        key: key.into(),
        from: from?.1?,
        to: to?.1?,
        topics: topics?,
    })
}

fn read_partitions(section: &Section<'_>, syncs_offsets: bool) -> Partitions {
    let choices = [("preserve", Partitions::Preserve), ("balanced", Partitions::Balanced)];
    let partitions = policy(section, "partitions", &choices);
    if partitions == Partitions::Balanced && syncs_offsets {
        let seen = "sync_consumer_offsets = true with partitions = \"balanced\"";
        let advice = "remove one of them: balanced offsets do not correspond to upstream's";
        section.fail("sync_consumer_offsets", words(seen, "partitions = \"preserve\"", advice));
    }
    partitions
}

pub(super) fn read_max_connections(section: &Section<'_>) -> MaxConnections {
    let key = "max_upstream_connections";
    let connections = section.number(key, 4..=256).and_then(|it| u32::try_from(it).ok());
    MaxConnections(section.or(key, connections, MaxConnections::default().0 as u32) as usize)
}

fn read_standalone_consumers(section: &Section<'_>) -> Vec<ConsumerId> {
    const KEY: &str = "standalone_consumers";
    let expected = "an array of names of 1 to 255 bytes, or of ids up to 4294967295";
    let advice = "write it as [\"mailer\", 7]";
    section.record_default(KEY, Vec::<String>::new());
    let Some(value) = section.value(KEY).map(Spanned::get_ref) else { return Vec::new() };
    let Some(items) = value.as_array() else {
        section.wrong_type(KEY, value, expected, advice);
        return Vec::new();
    };
    if items.len() > MAX_STANDALONE_CONSUMERS {
        let seen = format!("{} consumers", items.len());
        let most = MAX_STANDALONE_CONSUMERS;
        section.fail(KEY, words(seen, format!("at most {most}"), "move some into groups"));
    }
    let mut consumers = Vec::new();
    for item in items.iter() {
        let consumer = match item.get_ref() {
            DeValue::String(_) => {
                let Some(name) = section.text_of(KEY, item).map(|it| it.value) else { continue };
                (1..=255).contains(&name.len()).then(|| ConsumerId::Name(name.into()))
            }
            DeValue::Integer(id) => {
                u32::from_str_radix(id.as_str(), id.radix()).ok().map(ConsumerId::Number)
            }
            _ => None,
        };
        match consumer {
            Some(consumer) if consumers.contains(&consumer) => {}
            Some(consumer) => consumers.push(consumer),
            None => section.wrong_type(KEY, item.get_ref(), expected, advice),
        }
    }
    consumers
}

fn read_on_bad_record(section: &Section<'_>) -> OnBadRecord {
    let word =
        policy(section, "on_bad_record", &["fail", "skip", "dead_letter"].map(|it| (it, it)));
    let topic = section.table("dead_letter").and_then(|entry| {
        entry.refuse_unknown("dead_letter_topic");
        read_topic(&entry)
    });
    if word == "dead_letter" {
        let advice = "add dead_letter = { stream = \"…\", topic = \"…\" }";
        section.require("dead_letter", "the topic for on_bad_record = \"dead_letter\"", advice);
    } else if topic.is_some() {
        let advice = "set it, or remove dead_letter: nothing goes there";
        let expected = "on_bad_record = \"dead_letter\"";
        section
            .fail("dead_letter", words("a dead-letter topic that is never used", expected, advice));
    }
    match (word, topic) {
        ("dead_letter", Some(topic)) => OnBadRecord::DeadLetter(topic),
        ("skip", _) => OnBadRecord::Skip,
        _ => OnBadRecord::Fail,
    }
}

/// `initial_offset`. A time comes with `InitialOffset::Earliest`.
pub(super) fn read_start(section: &Section<'_>) -> Option<(InitialOffset, Option<Timestamp>)> {
    const KEY: &str = "initial_offset";
    section.record_default(KEY, "earliest");
    if section.is_integer(KEY) {
        return Some((InitialOffset::At(section.number(KEY, 0..=u64::MAX)?), None));
    }
    let text = section.text(KEY)?;
    let value = text.value.to_ascii_lowercase();
    let (expected, advice) = match value.as_str() {
        "earliest" => return Some((InitialOffset::Earliest, None)),
        "latest" => return Some((InitialOffset::Latest, None)),
        _ if value.trim().parse::<u64>().is_ok() => {
            ("\"earliest\", \"latest\" or a number", "write the number without quotes")
        }
        _ if value.starts_with(|c: char| c.is_ascii_digit()) => {
            // The zone is required, because a wrong guess would skip hours of messages.
            let has_zone = value.ends_with('z') || value.contains('+') || is_west(&value);
            match Timestamp::parse(&value) {
                Some(time) if has_zone => return Some((InitialOffset::Earliest, Some(time))),
                Some(_) => ("a time with its time zone", "add Z for UTC, or the like of +01:00"),
                None => (Timestamp::EXPECTED, "write it as \"2026-01-31T08:00:00Z\""),
            }
        }
        _ => {
            section.refuse_word(KEY, &text, &["earliest", "latest"]);
            return None;
        }
    };
    section.fail(KEY, words(format!("{:?}", short(&text.shown)), expected, advice));
    None
}

/// Whether a time has a `-` after the two of its date.
fn is_west(time: &str) -> bool {
    time.matches('-').count() > 2
}
