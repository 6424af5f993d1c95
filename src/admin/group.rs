//! Works out which part of each shared source this daemon runs as a member of a group, and writes
//! the metrics of the group. A *unit* is what a member can own: one mirrored partition, or one
//! routed source.
//!
//! A partition brings its saved counters along when it moves here. So `/status` sums the counters
//! of the units that are here now, and the sums of all members add up to those of the source.
//! `/metrics` counts only what this process has seen happen, so that a move is no burst.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::metric_writer::MetricWriter;
use super::overview::{Overview, SourceOverview};
use crate::status::group::{GroupStatus, Owned};

/// The units of a shared source, as far as the group knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Share {
    pub total: usize,
    /// By this member.
    pub owned: usize,
    pub unowned: usize,
    /// The mirrored topics that have units.
    #[serde(skip)]
    pub topics: usize,
    /// This member's partitions, by upstream topic.
    #[serde(skip)]
    by_topic: BTreeMap<String, usize>,
}

impl Share {
    /// By source.
    pub(super) fn all(group: &GroupStatus) -> BTreeMap<String, Share> {
        let mut all: BTreeMap<String, Share> = BTreeMap::new();
        for member in &group.members {
            for units in &member.owns {
                all.entry(units.source.clone()).or_default().add(units, member.is_self);
            }
        }
        for units in &group.unowned {
            let share = all.entry(units.source.clone()).or_default();
            share.add(units, false);
            share.unowned += units.units();
        }
        all
    }

    fn add(&mut self, units: &Owned, is_own: bool) {
        self.total += units.units();
        self.topics += units.partitions.iter().filter(|partition| **partition == 0).count();
        if is_own {
            self.owned += units.units();
            if let Some(topic) = &units.topic {
                *self.by_topic.entry(topic.clone()).or_default() += units.units();
            }
        }
    }

    /// The source has units, and none of them is here.
    pub(super) fn is_elsewhere(&self) -> bool {
        self.owned == 0 && self.total > 0
    }

    /// Whether this member's partitions have their feeds. A finding, such as that of a deleted
    /// topic, stands for the partitions of its topic.
    pub(super) fn has_started(&self, source: &SourceOverview) -> bool {
        let topics = source.findings.iter().filter_map(|it| it.topic.as_ref());
        let mut missing: BTreeMap<_, usize> =
            topics.filter_map(|it| Some((it, *self.by_topic.get(&it.to_string())?))).collect();
        for feed in &source.feeds {
            if let Some(count) = missing.get_mut(&feed.report.upstream) {
                *count = count.saturating_sub(1);
            }
        }
        let feeds = source.feeds.len() + source.unstarted.retired_partitions;
        feeds + missing.values().sum::<usize>() >= self.by_topic.values().sum()
    }
}

/// A daemon without coordination has no series.
pub(super) fn encode(view: &Overview, out: &mut MetricWriter<'_>) -> fmt::Result {
    let Some(group) = &view.group else { return Ok(()) };
    let help = "1 while this member has its lease in etcd";
    out.plain_gauge("tidegate_group_lease_held", help, u64::from(group.has_lease))?;
    let help = "Members of the group; without a lease, as this member last saw them";
    out.plain_gauge("tidegate_group_members", help, group.members.len() as u64)?;
    let shared = || {
        let sources = view.sources.iter();
        sources.filter_map(|it| Some(([("source", &*it.info.key)], it, it.share.as_ref()?)))
    };
    let owned = shared().map(|(labels, _, share)| (labels, share.owned as u64));
    let help = "Units of a shared source that this member owns";
    out.gauge("tidegate_group_units_owned", help, owned)?;
    let unowned = shared().map(|(labels, _, share)| (labels, share.unowned as u64));
    let help = "Units that no member owns; all members report the same units";
    out.gauge("tidegate_group_units_unowned", help, unowned)?;
    let gaps = shared().map(|(labels, source, _)| (labels, last_gap(source) as f64 / 1e6));
    let help = "Unix time of the latest gap recorded for this member's units, or 0";
    out.gauge("tidegate_group_last_gap_timestamp_seconds", help, gaps)
}

/// Unlike a counter, this time tells a new gap from one that has moved here with its unit.
fn last_gap(source: &SourceOverview) -> u64 {
    let feeds = source.feeds.iter().flat_map(|feed| &feed.report.gaps).map(|gap| gap.found_at);
    let slot = source.routed.iter().filter_map(|feed| feed.report.status.slot.as_ref());
    feeds.chain(slot.flat_map(|slot| &slot.gaps).map(|gap| gap.found_at)).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::super::derive::Aggregator;
    use super::super::fixture::{START, at, condition, finding, info, running, shard};
    use super::super::metrics::{Exposition, TextFormat};
    use super::super::report::status_report;
    use super::super::schema::violations;
    use super::super::{ProcessUsage, STATUS_SCHEMA};
    use super::*;
    use crate::status::Status;
    use crate::status::group::MemberStatus;
    use crate::status::report::{FeedReport, SourceFinding};

    /// A member that mirrors `orders/events` and `orders/audit`.
    struct Rig(Aggregator, u64);

    impl Rig {
        fn new() -> Rig {
            let mut daemon = info(1, &["orders"]);
            daemon.sources[0].is_shared = true;
            daemon.sources[0].topics = 2;
            Rig(Aggregator::new(daemon), 0)
        }

        /// The partitions of `events` that this member owns, the other one, and nobody. The other
        /// member also owns `audit`.
        fn own(&mut self, [own, other, nobody]: [&[u32]; 3]) {
            let units = |topic: &str, partitions: &[u32]| {
                let source = "orders".to_owned();
                let topic = Some(format!("orders/{topic}"));
                let units = Owned { source, topic, partitions: partitions.to_vec() };
                Vec::from_iter((!partitions.is_empty()).then_some(units))
            };
            let member = |is_self, owns| MemberStatus { is_self, owns, ..MemberStatus::default() };
            let others = [units("audit", &[0]), units("events", other)].concat();
            let members = vec![member(true, units("events", own)), member(false, others)];
            let unowned = units("events", nobody);
            let group = GroupStatus { has_lease: true, members, unowned, ..Default::default() };
            self.0.set_group(Arc::new(group));
        }

        /// `/status` and `/metrics` a second later.
        fn show(&mut self, feeds: Vec<FeedReport>, found: &[SourceFinding]) -> (Value, String) {
            self.1 += 1;
            let mut status = shard(0, self.1, feeds);
            status.lag_times.add("orders".into(), Some(START));
            let view = self.0.derive(at(self.1), vec![status], found.to_vec());
            let status = serde_json::to_value(status_report(&view, at(self.1))).unwrap();
            let schema: Value = serde_json::from_str(STATUS_SCHEMA).unwrap();
            assert_eq!(violations(&schema, &schema, &status, "$"), Vec::<String>::new());
            let scrape = Exposition::new(Arc::new(view), at(self.1), ProcessUsage::default());
            (status, scrape.render(TextFormat::Prometheus).unwrap())
        }
    }

    fn value(metrics: &str, name: &str) -> Option<f64> {
        let line = metrics.lines().find(|it| it.split(['{', ' ']).next() == Some(name))?;
        line.rsplit(' ').next()?.parse().ok()
    }

    #[test]
    fn a_member_shows_its_part_of_a_source() {
        let mut rig = Rig::new();
        let (status, metrics) = rig.show(Vec::new(), &[]);
        assert!(status.get("group").is_none() && !metrics.contains("tidegate_group"));
        rig.own([&[1], &[0, 2], &[3, 4]]);
        let (status, metrics) = rig.show(vec![running("orders", 1, 7)], &[]);
        assert_eq!(status["sources"][0]["units"], json!({"total": 6, "owned": 1, "unowned": 2}));
        assert_eq!(status["group"]["unowned"][0]["partitions"], json!([3, 4]));
        for (name, expected) in [
            ("lease_held", 1.0),
            ("members", 2.0),
            ("units_owned", 1.0),
            ("units_unowned", 2.0),
            ("last_gap_timestamp_seconds", START as f64 / 1e6),
        ] {
            assert_eq!(
                value(&metrics, &format!("tidegate_group_{name}")),
                Some(expected),
                "{name}"
            );
        }
    }

    #[test]
    fn a_partition_that_moves_takes_its_totals_along_and_is_no_burst() {
        let mut rig = Rig::new();
        rig.own([&[0, 1], &[], &[]]);
        let feed = |partition, messages| running("orders", partition, messages);
        for (feeds, totals, counter) in [
            (vec![feed(0, 1_000)], 1_000, 0.0),
            (vec![feed(0, 1_010), feed(1, 5_000)], 6_010, 10.0),
            (vec![feed(1, 5_005)], 5_005, 15.0),
            (vec![feed(0, 9_000), feed(1, 5_005)], 14_005, 15.0),
        ] {
            let (status, metrics) = rig.show(feeds, &[]);
            assert_eq!(status["sources"][0]["totals"]["messages"], totals);
            assert!(status["sources"][0]["totals"]["messages_per_second"].as_f64() <= Some(15.0));
            assert_eq!(value(&metrics, "tidegate_mirror_messages_total"), Some(counter));
        }
    }

    #[test]
    fn a_lag_is_dated_once_the_members_own_partitions_run() {
        let mut rig = Rig::new();
        rig.own([&[0, 1], &[2], &[]]);
        let mut deleted = finding("orders", Some("events"), "upstream_deleted");
        deleted.condition.status = Status::Running;
        let mut is_dated = |feeds: u32, found: &[SourceFinding]| {
            let feeds = (0..feeds).map(|partition| running("orders", partition, 0)).collect();
            rig.show(feeds, found).0["sources"][0]["totals"]["lag_as_of"].is_string()
        };
        assert!(is_dated(2, &[]), "the other topic is elsewhere");
        assert!(!is_dated(1, &[]));
        assert!(is_dated(0, &[deleted]));
    }

    #[test]
    fn a_source_on_standby_is_ready_and_has_no_lag() {
        let mut rig = Rig::new();
        rig.own([&[], &[0], &[]]);
        let condition = condition(Status::Running, "standby", 1);
        let standby = SourceFinding { source: "orders".into(), topic: None, condition };
        let (status, metrics) = rig.show(Vec::new(), &[standby]);
        assert_eq!(status["daemon"]["ready"], true);
        assert_eq!(status["sources"][0]["totals"]["lag_messages"], Value::Null);
        assert_eq!(value(&metrics, "tidegate_mirror_lag_messages"), None);
    }
}
