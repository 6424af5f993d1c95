//! Chooses the options of a destination topic. A new topic gets those options of the upstream topic
//! that the destination cluster supports. The options of an existing topic are compared with
//! upstream's.

use std::collections::BTreeSet;
use std::fmt;

use crate::config::{MirrorPlan, OnNonemptyDestination, Partitions};
use crate::iggy_wire::{TopicInfo, TopicOption};
use crate::time::UnixMicros;

/// The keys that are copied, in the order they are sent. Preallocation is left to the server, and
/// the partition count is an argument.
const COPIED: [&str; 9] = [
    "compression_algorithm",
    "message_expiry",
    "max_topic_size",
    "segment_size",
    "durability",
    "consumer_offset_durability",
    "enforce_fsync",
    "messages_required_to_save",
    "size_of_messages_required_to_save",
];

/// The segment size of a new topic by default, and the least one that a server accepts.
const DEFAULT_SEGMENT: u64 = 1 << 30;
const MIN_SEGMENT: u64 = 1 << 20;
/// The segments into which a partition's share of a small size limit is divided. Retention removes
/// whole segments, so with fewer the copy would keep much less than its limit allows.
const SEGMENTS_PER_LIMIT: u64 = 8;

/// The options for creating the topic, and the keys of those that the destination does not support.
pub fn options_for(
    upstream: &TopicInfo,
    catalogue: &BTreeSet<String>,
) -> (Vec<TopicOption>, Vec<&'static str>) {
    let mut kept = Vec::new();
    let mut left_out = Vec::new();
    for key in COPIED {
        match value_of(upstream, key) {
            Some(value) if catalogue.contains(key) => {
                kept.push(TopicOption { key: key.into(), value });
            }
            Some(_) => left_out.push(key),
            None => {}
        }
    }
    (kept, left_out)
}

/// The value in the server's text form; `None` where the server's default is meant.
fn value_of(topic: &TopicInfo, key: &str) -> Option<String> {
    let number = |value: u64| (value != 0).then(|| value.to_string());
    let listed = topic.options.iter().find(|option| option.key == key);
    match (listed, key) {
        // An edge server reports this value when the option is not set.
        (Some(option), "enforce_fsync") if option.value == "false" => None,
        (Some(option), _) => Some(option.value.clone()),
        (None, "compression_algorithm") => match topic.compression {
            1 => Some("none".into()),
            2 => Some("gzip".into()),
            _ => None,
        },
        (None, "message_expiry") => number(topic.message_expiry),
        // Iggy 0.8 has no segment size per topic, and later servers refuse a limit below theirs.
        (None, "max_topic_size") if topic.max_size != 0 => number(topic.max_size.max(MIN_SEGMENT)),
        (None, "segment_size") if (1..DEFAULT_SEGMENT).contains(&topic.max_size) => {
            let share = topic.max_size / u64::from(topic.partitions_count.max(1));
            number((share / SEGMENTS_PER_LIMIT / MIN_SEGMENT).max(1) * MIN_SEGMENT)
        }
        _ => None,
    }
}

/// An option whose effective value differs between a topic and its copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Difference {
    pub key: &'static str,
    /// In the server's text form, like `destination`.
    pub upstream: String,
    pub destination: String,
}

/// The differences in the copied options that both servers report. A topic from a listing reports
/// only the three that can be updated.
pub(crate) fn differences(upstream: &TopicInfo, destination: &TopicInfo) -> Vec<Difference> {
    let compare = |key| {
        let upstream = effective(upstream, key)?;
        let destination = effective(destination, key)?;
        (upstream != destination).then_some(Difference { key, upstream, destination })
    };
    COPIED.into_iter().filter_map(compare).collect()
}

/// Whether the destination would keep all its messages for now, if it had upstream's limits.
pub(super) fn fits_limits(upstream: &TopicInfo, destination: &TopicInfo, now: UnixMicros) -> bool {
    let TopicInfo { message_expiry, max_size, .. } = *upstream;
    let limited = TopicInfo { message_expiry, max_size, ..destination.clone() };
    destination.is_unwritten() || !limited.may_have_removed_any(now)
}

/// Whether the mirror starts a copy in a partition that holds messages.
pub(super) fn accepts_other_messages(plan: &MirrorPlan) -> bool {
    plan.on_nonempty_destination != OnNonemptyDestination::Fail
        || plan.partitions == Partitions::Balanced
}

/// A server reports the value that its default stands for. A limit of 0 is therefore no limit.
fn effective(topic: &TopicInfo, key: &str) -> Option<String> {
    let limit = |value: u64| Some(if value == 0 { u64::MAX } else { value }.to_string());
    match key {
        "compression_algorithm" => {
            Some(if topic.compression == 2 { "gzip" } else { "none" }.into())
        }
        "message_expiry" => limit(topic.message_expiry),
        "max_topic_size" => limit(topic.max_size),
        _ => topic.options.iter().find(|option| option.key == key).map(|it| it.value.clone()),
    }
}

impl Difference {
    /// Whether a server lets the option change. 0.10 refuses that for the compression.
    pub fn is_updatable(&self) -> bool {
        matches!(self.key, "compression_algorithm" | "message_expiry" | "max_topic_size")
    }

    /// Whether upstream's value would make the destination delete messages sooner.
    pub fn lowers_a_limit(&self) -> bool {
        let values = self.upstream.parse::<u64>().ok().zip(self.destination.parse::<u64>().ok());
        self.is_updatable() && values.is_some_and(|(new, old)| new < old)
    }

    /// Why the mirror does not apply upstream's value, or `None` if it does. `syncs` is the topic's
    /// `sync_topic_options`. A higher limit is applied regardless of it, because the copy would
    /// otherwise drop messages that upstream keeps.
    pub fn why_kept(&self, plan: &MirrorPlan, syncs: bool) -> Option<&'static str> {
        let is_limit = matches!(self.key, "message_expiry" | "max_topic_size");
        if !self.is_updatable() {
            Some("it is fixed when a topic is created")
        } else if is_limit && !self.lowers_a_limit() {
            None
        } else if !syncs {
            Some("sync_topic_options is off")
        } else if is_limit && accepts_other_messages(plan) {
            Some("a lower limit could delete other writers' messages")
        } else {
            None
        }
    }

    /// A value of this option as a configuration file would have it.
    pub fn readable(&self, value: &str) -> String {
        const SECOND: u64 = 1_000_000;
        let units = match self.key {
            "message_expiry" => {
                [(3600 * SECOND, "h"), (60 * SECOND, "m"), (SECOND, "s"), (1, "us")]
            }
            "max_topic_size" => [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")],
            _ => return value.to_owned(),
        };
        let number = value.parse().unwrap_or(u64::MAX);
        match units.into_iter().find(|(size, _)| number.is_multiple_of(*size)) {
            Some((size, unit)) if number != u64::MAX => format!("{}{unit}", number / size),
            _ => "unlimited".to_owned(),
        }
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (up, down) = (self.readable(&self.upstream), self.readable(&self.destination));
        write!(f, "{} is {up} upstream and {down} at the destination", self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(options: &[(&str, &str)]) -> TopicInfo {
        let option = |(key, value): &(&str, &str)| TopicOption {
            key: (*key).into(),
            value: (*value).into(),
        };
        TopicInfo {
            name: "t".into(),
            created_at: 1,
            partitions_count: 1,
            message_expiry: 3_600_000_000,
            compression: 2,
            max_size: 0,
            size: 0,
            messages_count: 0,
            options: options.iter().map(option).collect(),
            partitions: Vec::new(),
        }
    }

    fn keys(keys: &[&str]) -> BTreeSet<String> {
        keys.iter().map(|key| (*key).to_owned()).collect()
    }

    #[test]
    fn what_the_destination_knows_is_copied_and_the_rest_is_named() {
        let upstream = topic(&[("durability", "persisted"), ("segment_size", "1048576")]);
        let known = keys(&["compression_algorithm", "message_expiry", "segment_size"]);
        let (kept, left_out) = options_for(&upstream, &known);
        let kept: Vec<_> = kept.iter().map(|o| (o.key.as_str(), o.value.as_str())).collect();
        assert_eq!(
            kept,
            [
                ("compression_algorithm", "gzip"),
                ("message_expiry", "3600000000"),
                ("segment_size", "1048576"),
            ]
        );
        assert_eq!(left_out, ["durability"]);
    }

    #[test]
    fn only_effective_values_that_both_sides_report_differ() {
        let up = topic(&[("segment_size", "1048576"), ("durability", "persisted")]);
        let mut down = TopicInfo { max_size: u64::MAX, ..topic(&[("segment_size", "1048576")]) };
        assert_eq!(differences(&up, &down), []);
        down.message_expiry = 0;
        down.max_size = 3 << 30;
        down.options[0].value = "512".into();
        let found = differences(&up, &down);
        let facts = |it: &Difference| (it.to_string(), it.is_updatable(), it.lowers_a_limit());
        let expected = [
            ("message_expiry is 1h upstream and unlimited at the destination", true, true),
            ("max_topic_size is unlimited upstream and 3GiB at the destination", true, false),
            ("segment_size is 1048576 upstream and 512 at the destination", false, false),
        ];
        let expected =
            expected.map(|(text, updatable, lowers)| (text.to_owned(), updatable, lowers));
        assert_eq!(found.iter().map(facts).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_small_size_limit_without_a_segment_size_gets_one_that_fits() {
        const MIB: u64 = 1 << 20;
        let created = |upstream: &TopicInfo| -> Vec<u64> {
            let (kept, _) = options_for(upstream, &keys(&["max_topic_size", "segment_size"]));
            kept.iter().map(|option| option.value.parse().unwrap()).collect()
        };
        for (max_size, partitions_count, expected) in [
            (256 * MIB, 1, &[256 * MIB, 32 * MIB][..]),
            (100_000_000, 3, &[100_000_000, 3 * MIB]),
            (1000, 1, &[MIB, MIB]),
            (1024 * MIB, 1, &[1024 * MIB]),
            (u64::MAX, 1, &[u64::MAX]),
            (0, 1, &[]),
        ] {
            assert_eq!(created(&TopicInfo { max_size, partitions_count, ..topic(&[]) }), expected);
        }
        let own = TopicInfo { max_size: 256 * MIB, ..topic(&[("segment_size", "2097152")]) };
        assert_eq!(created(&own), [256 * MIB, 2 * MIB]);
    }

    #[test]
    fn a_server_default_is_neither_copied_nor_missed() {
        let upstream = topic(&[("enforce_fsync", "false")]);
        let (kept, left_out) = options_for(&upstream, &keys(&[]));
        assert_eq!(kept, []);
        assert_eq!(left_out, ["compression_algorithm", "message_expiry"]);
    }

    #[test]
    fn an_explicit_option_wins_over_the_field_and_the_derived_one() {
        let upstream = topic(&[("message_expiry", "5"), ("message_expiry", "9")]);
        let (kept, _) = options_for(&upstream, &keys(&["message_expiry"]));
        assert_eq!(kept, [TopicOption { key: "message_expiry".into(), value: "5".into() }]);
    }
}
