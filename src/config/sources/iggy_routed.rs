//! Reads the settings of a routed mirror, which is a `kind = "iggy"` source that has `transforms`
//! or `routing`. Such a source must decode each message, so it runs as a routed source, and the
//! keys that only the exactly-once mirror supports are refused.

#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;
use std::time::Duration;

use super::iggy::{
    HISTORY_CHANGED, MISSING_UPSTREAM, OFFSET_EXPIRED, read_max_connections, read_start, topics,
};
use super::{SourcePlan, SourceTable, delivery, policy, read_cluster_key};
use crate::config::MaxConnections;
use crate::config::describe::Used;
use crate::config::reader::{Section, words};
use crate::config::routing::{DESTINATION_KEYS, read_plugin_routing};
use crate::config::rules::read::has_rules;
use crate::config::transforms::route_table;
use crate::config::{
    ClusterPlan, DeliveryPlan, InitialOffset, KeyEncoding, OnHistoryChanged, OnMissingUpstream,
    OnOffsetExpired, TopicPlan, same_address,
};

/// The kind that status and the state files show, which tells it from an exactly-once mirror.
pub(crate) const KIND: &str = "iggy_routed";

/// The keys of the exactly-once mirror that have no meaning here, each with the reason.
const MIRROR_KEYS: [(&[&str], &str); 12] = [
    (&["exclude", "max_topics"], "it reads only the topics that include lists by name"),
    (&["partitions"], "the number of the upstream partition is the partition key"),
    (&["state_interval"], "it saves its position after each acked batch"),
    (&["on_destination_lost", "on_nonempty_destination"], "it appends to any destination"),
    (&["on_bad_record", "dead_letter"], "routing.admission has the policy for refused messages"),
    (&["sync_topic_options"], "routing.topic_defaults has the options of its topics"),
    (&["sync_consumer_offsets", "consumer_offsets_interval"], "it keeps no map of offsets"),
    (&["standalone_consumers"], "it keeps no map of offsets"),
    (&["sync_permissions", "mark_copies"], "its topics are no copies of upstream's"),
    (&["max_bytes_per_second"], "it has no bandwidth limit"),
    (&["idle_interval"], "poll_interval sets how often it polls an idle partition"),
    (&["topic_lag_metrics"], "it reports only the lag of the whole source"),
];

/// The topics of one source, whose names must fit a state file.
const MAX_TOPICS: usize = 1000;

/// What a routed mirror reads.
#[derive(Clone, Debug)]
pub(crate) struct RoutedMirrorPlan {
    pub from: Arc<ClusterPlan>,
    pub topics: Vec<TopicPlan>,
    /// Each topic goes to its `downstream`, because nothing else names a destination.
    pub keeps_topics: bool,
    pub initial_offset: InitialOffset,
    /// `initial_offset` as a time, in microseconds since the Unix epoch.
    pub start_time: Option<u64>,
    /// The pause after a poll without new messages.
    pub poll_interval: Duration,
    /// The pause after a poll of a log that is too short.
    pub retry_interval: Duration,
    pub discovery_interval: Duration,
    pub reset_grace: Duration,
    pub verify_checksums: bool,
    pub max_upstream_connections: MaxConnections,
    pub on_offset_expired: OnOffsetExpired,
    pub on_history_changed: OnHistoryChanged,
    pub on_missing_upstream: OnMissingUpstream,
}

/// Whether a source of `kind = "iggy"` runs on the routed path.
pub(super) fn is_routed(section: &Section<'_>) -> bool {
    section.has("transforms") || section.has("routing")
}

pub(super) fn read(table: &SourceTable<'_>) -> Option<(DeliveryPlan, SourcePlan)> {
    let section = table.section;
    refuse_mirror_keys(section)?;
    let from = read_cluster_key(section, "from", table.clusters);
    let has_default = has_rules(section) && section.table_or_empty("routing").has("default_stream");
    let keeps_topics = route_table(section).is_none()
        && !has_default
        && !DESTINATION_KEYS.iter().any(|key| section.has(key));
    let topics = read_topics(section, keeps_topics);
    let (initial_offset, time) = read_start(section).unwrap_or((InitialOffset::Earliest, None));
    let poll_interval = section.interval_or("poll_interval", Duration::from_millis(50));
    let discovery_interval = section.interval_or("discovery_interval", Duration::from_secs(5));
    let reset_grace = section.interval_or("reset_grace", Duration::from_secs(60));
    let verify_checksums = section.boolean_or("verify_checksums", true);
    let max_upstream_connections = read_max_connections(section);
    let on_offset_expired = policy(section, "on_offset_expired", &OFFSET_EXPIRED);
    let on_history_changed = read_history_policy(section);
    let on_missing_upstream = policy(section, "on_missing_upstream", &MISSING_UPSTREAM);
    let mut delivery = delivery::read(table, read_plugin_routing(section))?;
    let from = from?.1?;
    let topics = topics?;
    delivery.own_key = Some(KeyEncoding::KeyU32);
    let keeps_topics = keeps_topics && !routes_in_place(section, &from, &delivery, &topics);
    if keeps_topics {
        add_destinations(section, &mut delivery, &topics);
    }
    let plan = RoutedMirrorPlan {
        from,
        topics,
        keeps_topics,
        initial_offset,
        start_time: time.map(|time| u64::try_from(time.0).unwrap_or(0).div_ceil(1000)),
        poll_interval,
        retry_interval: delivery.retry_interval,
        discovery_interval,
        reset_grace,
        verify_checksums,
        max_upstream_connections,
        on_offset_expired,
        on_history_changed,
        on_missing_upstream,
    };
    Some((delivery, SourcePlan::RoutedMirror(Arc::new(plan))))
}

/// Whether the copy of each topic would be that topic itself, and the file gives every message
/// another place: it has a rule without a condition, or a policy for messages that match no rule.
/// Such a source has no copies, so `on_missing_destination` applies to what its rules leave over.
fn routes_in_place(
    section: &Section<'_>,
    from: &ClusterPlan,
    delivery: &DeliveryPlan,
    topics: &[TopicPlan],
) -> bool {
    let is_target =
        |address: &String| delivery.to.addresses.iter().any(|it| same_address(it, address));
    let is_one_cluster = from.addresses.iter().any(is_target);
    let admission = section.table_or_empty("routing").table_or_empty("admission");
    let has_policy = has_rules(section) && admission.has("on_missing_destination");
    let has_last_rule = delivery.rules.written().iter().any(|rule| rule.conditions.is_empty());
    is_one_cluster
        && topics.iter().all(|topic| topic.upstream == topic.downstream)
        && (has_last_rule || has_policy)
}

/// `None` if there is such a key. The others are not read then, or it would be unknown as well.
fn refuse_mirror_keys(section: &Section<'_>) -> Option<()> {
    let mut result = Some(());
    for (keys, why) in MIRROR_KEYS {
        for key in keys.iter().filter(|key| section.has(key)) {
            let seen = format!("not a key of a mirror with transforms or routing: {why}");
            let advice = "remove the key, or remove transforms and routing for an exact copy";
            section.fail(key, words(seen, "the keys of a routed mirror", advice));
            result = None;
        }
    }
    result
}

fn read_history_policy(section: &Section<'_>) -> OnHistoryChanged {
    let key = "on_history_changed";
    let written = section.value(key).and_then(|value| value.get_ref().as_str());
    if !written.is_some_and(|word| word.eq_ignore_ascii_case("follow")) {
        return policy(section, key, &HISTORY_CHANGED);
    }
    let seen = "\"follow\" needs an exact copy to compare with, which a mirror with transforms or \
                routing does not make";
    let advice = "remove the key; status then gives a command for each topic that changes";
    section.fail(key, words(seen, "\"fail\" or \"restart\"", advice));
    OnHistoryChanged::Fail
}

fn read_topics(section: &Section<'_>, keeps_topics: bool) -> Option<Vec<TopicPlan>> {
    let listed = topics::read(section, false)?.listed;
    section.record("max_topics", Used::Nothing);
    if listed.len() > MAX_TOPICS {
        let seen = format!("{} topics", listed.len());
        let expected = format!("{MAX_TOPICS} at most");
        section.fail("include", words(seen, expected, "divide them among several sources"));
    }
    if !keeps_topics {
        refuse_renames(section, ["stream_prefix", "topic_prefix"]);
        for entry in section.table_array("include", "").unwrap_or_default() {
            refuse_renames(&entry, ["to_stream", "to_topic"]);
        }
    }
    Some(listed)
}

fn refuse_renames(section: &Section<'_>, keys: [&str; 2]) {
    for key in keys {
        section.record(key, Used::Nothing);
        if section.has(key) {
            let seen =
                format!("{key} next to transforms.route, default_stream or the source's stream");
            let expected = "one place that says where messages go";
            section.fail(key, words(seen, expected, "remove the key"));
        }
    }
}

/// Makes the copy of each topic a destination that the configuration names.
fn add_destinations(section: &Section<'_>, delivery: &mut DeliveryPlan, topics: &[TopicPlan]) {
    delivery.copies = topics.iter().map(|topic| topic.downstream.clone()).collect();
    // A sample of `route explain` has no topic, and counts as a message of the first one.
    delivery.routing.bound = delivery.copies.first().cloned();
    let admission = &delivery.routing.admission;
    if let Some(to) = delivery.copies.iter().find(|to| !admission.admits(&to.stream, &to.topic)) {
        let advice = "list it in the allowlist, take it off the denylist, or rename the copy";
        let seen = format!("admission refuses {to}");
        section.fail("include", words(seen, "destinations that are admitted", advice));
    }
    let named = delivery.literals().len();
    let limit = admission.max_destinations;
    if named > limit as usize {
        let seen = format!("{named} destinations, and max_destinations is {limit}");
        let advice = "raise max_destinations in routing.admission";
        section.fail("include", words(seen, "a place for each destination", advice));
    }
}
