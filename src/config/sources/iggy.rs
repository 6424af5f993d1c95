//! `[sources.<key>]` of `kind = "iggy"`: the topics of a mirror, its timing and its policies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::{
    check_retry_order, checked_name, policy, read_batch_bytes, read_cluster_key,
    read_on_corrupt_state, read_topic,
};
use crate::batch::TopicName;
use crate::config::clusters::Clusters;
use crate::config::plan::{
    InitialOffset, MirrorPlan, OnBadRecord, OnDestinationLost, OnHistoryChanged, OnMissingUpstream,
    OnNonemptyDestination, OnOffsetExpired, Partitions, TopicPlan,
};
use crate::config::reader::{Section, short, words};

pub const KEYS: &[&str] = &[
    "kind",
    "from",
    "to",
    "include",
    "initial_offset",
    "import_state",
    "partitions",
    "auto_create",
    "retry_interval",
    "max_retry_interval",
    "reset_grace",
    "state_interval",
    "discovery_interval",
    "degraded_after",
    "commit_failure_threshold",
    "iggy_connector",
    "verify_checksums",
    "max_batch_bytes",
    "on_offset_expired",
    "on_history_changed",
    "on_destination_lost",
    "on_nonempty_destination",
    "on_missing_upstream",
    "on_bad_record",
    "on_corrupt_state",
];
pub const INCLUDE_KEYS: &[&str] = &["stream", "topic", "to_stream", "to_topic"];

const LATER: &[&str] = &["exclude", "rename", "sync_consumer_offsets", "routing", "transforms"];
const INCLUDE_EXAMPLE: &str = "write include = [{ stream = \"orders\", topic = \"events\" }]";

// The first choice of each policy is its default.
const OFFSET_EXPIRED: [(&str, OnOffsetExpired); 3] = [
    ("earliest_available", OnOffsetExpired::EarliestAvailable),
    ("initial_offset", OnOffsetExpired::InitialOffset),
    ("fail", OnOffsetExpired::Fail),
];
const HISTORY_CHANGED: [(&str, OnHistoryChanged); 2] =
    [("fail", OnHistoryChanged::Fail), ("restart", OnHistoryChanged::Restart)];
const DESTINATION_LOST: [(&str, OnDestinationLost); 2] =
    [("fail", OnDestinationLost::Fail), ("refill", OnDestinationLost::Refill)];
const NONEMPTY_DESTINATION: [(&str, OnNonemptyDestination); 2] =
    [("fail", OnNonemptyDestination::Fail), ("append", OnNonemptyDestination::Append)];
const MISSING_UPSTREAM: [(&str, OnMissingUpstream); 3] = [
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
    clusters: &Clusters,
    auto_batch_bytes: u32,
    edges: &mut Vec<Edge>,
) -> Option<MirrorPlan> {
    section.refuse_unknown(KEYS, LATER);
    let from = read_cluster_key(section, "from", clusters);
    let to = read_cluster_key(section, "to", clusters);
    let topics = read_include(section);
    if let (Some((from, _)), Some((to, _))) = (&from, &to) {
        edges.extend(topics.iter().flatten().map(|(at, path, topic)| Edge {
            path: path.clone(),
            at: *at,
            from: from.clone(),
            to: to.clone(),
            topic: topic.clone(),
        }));
    }
    let partitions = [("preserve", Partitions::Preserve), ("balanced", Partitions::Balanced)];
    let interval = |key, seconds| section.interval_or(key, Duration::from_secs(seconds));
    let retry_interval = interval("retry_interval", 1);
    let max_retry_interval = interval("max_retry_interval", 60);
    check_retry_order(section, retry_interval, max_retry_interval);
    section.record_default("on_bad_record", "fail");
    section.choice("on_bad_record", &[("fail", OnBadRecord::Fail)], &["skip", "dead_letter"]);
    // The fields that may return early come last, so that every key is checked.
    Some(MirrorPlan {
        initial_offset: read_initial_offset(section).unwrap_or(InitialOffset::Earliest),
        partitions: policy(section, "partitions", &partitions),
        auto_create: section.boolean_or("auto_create", true),
        retry_interval,
        max_retry_interval,
        reset_grace: interval("reset_grace", 60),
        state_interval: section.duration_or("state_interval", Duration::from_secs(1)),
        discovery_interval: interval("discovery_interval", 5),
        degraded_after: interval("degraded_after", 60),
        commit_failure_threshold: section.count_or("commit_failure_threshold", u32::MAX, 16),
        verify_checksums: section.boolean_or("verify_checksums", true),
        max_batch_bytes: read_batch_bytes(section).unwrap_or(auto_batch_bytes),
        on_offset_expired: policy(section, "on_offset_expired", &OFFSET_EXPIRED),
        on_history_changed: policy(section, "on_history_changed", &HISTORY_CHANGED),
        on_destination_lost: policy(section, "on_destination_lost", &DESTINATION_LOST),
        on_nonempty_destination: policy(section, "on_nonempty_destination", &NONEMPTY_DESTINATION),
        on_missing_upstream: policy(section, "on_missing_upstream", &MISSING_UPSTREAM),
        on_bad_record: OnBadRecord::Fail,
        on_corrupt_state: read_on_corrupt_state(section),
        key: key.into(),
        from: from?.1?,
        to: to?.1?,
        topics: topics?.into_iter().map(|(_, _, topic)| topic).collect(),
    })
}

/// `None` if `include` is absent, empty or not an array. Entries with errors are left out.
fn read_include(section: &Section<'_>) -> Option<Vec<(usize, String, TopicPlan)>> {
    let expected = "at least one { stream = …, topic = … }";
    section.require("include", expected, INCLUDE_EXAMPLE)?;
    let entries = section.table_array("include", INCLUDE_EXAMPLE)?;
    if entries.is_empty() {
        section.fail("include", words("an empty list", expected, INCLUDE_EXAMPLE));
        return None;
    }
    let mut topics = Vec::new();
    let mut first_lines = BTreeMap::new();
    for entry in &entries {
        let Some(topic) = read_entry(entry) else { continue };
        if let Some(line) = first_lines.get(&topic.upstream) {
            entry.fail_here(words(
                format!("{} is already included on line {line}", topic.upstream),
                "each upstream topic once per source",
                "remove the entry; to copy a topic to a second place, add a second source",
            ));
            continue;
        }
        first_lines.insert(topic.upstream.clone(), entry.line());
        topics.push((entry.at(), entry.path().to_owned(), topic));
    }
    Some(topics)
}

fn read_entry(entry: &Section<'_>) -> Option<TopicPlan> {
    entry.refuse_unknown(INCLUDE_KEYS, &[]);
    let upstream = read_topic(entry);
    let [to_stream, to_topic] = ["to_stream", "to_topic"].map(|key| checked_name(entry, key));
    let upstream = upstream?;
    // An invalid rename falls back to the upstream name; its error keeps the plan from being used.
    let downstream = TopicName::new(
        entry.or("to_stream", to_stream.as_deref(), &*upstream.stream),
        entry.or("to_topic", to_topic.as_deref(), &*upstream.topic),
    );
    Some(TopicPlan { upstream, downstream })
}

fn read_initial_offset(section: &Section<'_>) -> Option<InitialOffset> {
    section.record_default("initial_offset", "earliest");
    if section.is_integer("initial_offset") {
        return section.number("initial_offset", 0..=u64::MAX).map(InitialOffset::At);
    }
    let text = section.text("initial_offset")?;
    match text.value.to_ascii_lowercase().as_str() {
        "earliest" => Some(InitialOffset::Earliest),
        "latest" => Some(InitialOffset::Latest),
        _ => {
            let allowed = ["earliest", "latest"];
            if text.value.trim().parse::<u64>().is_ok() {
                let seen = format!("{:?}", short(&text.shown));
                let expected = "\"earliest\", \"latest\" or a number";
                let advice = "write the number without quotes";
                section.fail("initial_offset", words(seen, expected, advice));
            } else {
                section.refuse_word("initial_offset", &text, &allowed, &[]);
            }
            None
        }
    }
}
