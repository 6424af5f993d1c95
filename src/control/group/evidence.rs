//! Finds the units that may be failing because of this member, for example because of its network,
//! secrets or disk, so that another member can take them over.

use std::collections::{BTreeMap, BTreeSet};

use crate::batch::SourceKey;
use crate::coordination::{EligibilityEvidence, Member, Unit};
use crate::status::reason::{self, Reason};
use crate::status::report::{ShardReport, SourceFinding};
use crate::status::{Condition, Status};

/// Another member may not have these faults, and starting a unit again overrules no operator.
const LOCAL_FAULTS: [Reason; 13] = [
    reason::UPSTREAM_UNREACHABLE,
    reason::DESTINATION_UNREACHABLE,
    reason::LOGIN_REFUSED,
    reason::CLUSTER_TLS_FAILED,
    reason::TLS_FAILED,
    reason::UNTESTED_SERVER,
    reason::UNKNOWN_PROTOCOL,
    reason::UNAUTHORIZED,
    reason::UNANSWERED,
    reason::SPILL_FAILED,
    reason::INCOMPATIBLE_ABI,
    reason::PLUGIN_FAILED,
    reason::PLUGIN_RETRYING,
];

pub(super) fn is_local_fault(condition: &Condition) -> bool {
    LOCAL_FAULTS.iter().any(|it| it.code == condition.reason)
}

/// By source, without the results of the probes.
pub(super) fn gather(
    member: &Member,
    shards: &[ShardReport],
    findings: &[SourceFinding],
) -> BTreeMap<SourceKey, EligibilityEvidence> {
    let units = || {
        let feeds = shards.iter().flat_map(|status| &status.feeds).map(|feed| {
            let topic = (feed.upstream.clone(), feed.downstream.clone());
            (Unit::of_topic(&feed.source, topic, Some(feed.partition)), &feed.condition)
        });
        let routed = shards.iter().flat_map(|status| &status.routed);
        feeds.chain(routed.map(|feed| (Unit::of_source(&feed.source), &feed.condition)))
    };
    let mut all: BTreeMap<SourceKey, EligibilityEvidence> = BTreeMap::new();
    for (unit, condition) in units() {
        if is_local_fault(condition) {
            all.entry(unit.source.clone()).or_default().failing.push(unit);
        } else if condition.status == Status::Starting {
            all.entry(unit.source.clone()).or_default().starting.push(unit);
        }
    }
    let mut with_feeds: Option<BTreeSet<Unit>> = None;
    for finding in findings.iter().filter(|it| is_local_fault(&it.condition)) {
        let evidence = all.entry(finding.source.clone()).or_default();
        evidence.is_denied |= finding.condition.reason == reason::UNAUTHORIZED.code;
        // A partition gets no feed while the lookups of its topic fail.
        let with_feeds = with_feeds.get_or_insert_with(|| units().map(|it| it.0).collect());
        let is_meant = |unit: &&Unit| {
            let topic = unit.topic.as_ref().map(|(upstream, _)| upstream);
            (finding.topic.is_none() || finding.topic.as_ref() == topic)
                && !with_feeds.contains(unit)
        };
        evidence.failing.extend(member.owned(&finding.source).filter(is_meant).cloned());
    }
    all
}
