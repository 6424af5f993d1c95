//! Logs an outage once at its start and once at its end, however many partitions it affects and
//! however their reasons change meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::batch::{FeedId, SourceKey};
use crate::status::advice::{AdviceNames, Advisor};
use crate::status::{Condition, Status, reason};

/// The module that log lines name. Operators select it in `log_level`, so it must not change.
const LOG_TARGET: &str = "tidegate::cli::outages";

/// Reasons that concern a whole cluster or disk. Any other one is an outage of its own topic.
const SHARED: [&str; 10] = [
    reason::UPSTREAM_UNREACHABLE.code,
    reason::DESTINATION_UNREACHABLE.code,
    reason::LOGIN_REFUSED.code,
    reason::CLUSTER_TLS_FAILED.code,
    reason::UNTESTED_SERVER.code,
    reason::UNKNOWN_PROTOCOL.code,
    reason::NOT_ACCEPTED.code,
    reason::STALLED.code,
    reason::DISK_FULL.code,
    reason::SAVE_FAILED.code,
];

/// A part of a source that has a condition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AffectedPart {
    Feed(FeedId),
    /// The finding about this topic, or about the whole source.
    Finding(SourceKey, String),
}

/// Where a condition was seen. The topic is empty if it concerns no single one.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutagePlace<'a> {
    pub source: &'a SourceKey,
    pub topic: &'a str,
    pub partition: Option<u32>,
    /// The condition's advice with the names of this place.
    pub advice: &'a str,
}

#[derive(Debug)]
struct Outage {
    source: SourceKey,
    topic: String,
    /// The reasons that were logged, the first one first.
    reasons: Vec<&'static str>,
    began: Instant,
    affected: BTreeSet<AffectedPart>,
    /// How many of them have not recovered.
    remaining: usize,
    /// One of them has stopped instead.
    has_stop: bool,
}

#[derive(Debug, Default)]
pub(super) struct Outages {
    open: BTreeMap<u64, Outage>,
    of_part: BTreeMap<AffectedPart, u64>,
    last_number: u64,
}

impl Outages {
    /// A part is degraded, for the first time or for a new reason.
    pub fn handle_degraded(
        &mut self,
        now: Instant,
        part: AffectedPart,
        at: OutagePlace<'_>,
        seen: &Condition,
    ) {
        let OutagePlace { source, topic, partition, advice } = at;
        let source_key = at.source.clone();
        let source = &**source;
        let status = seen.status.as_str();
        let Condition { reason, detail, .. } = seen;
        let is_same = |outage: &Outage| {
            let is_near = outage.topic == topic || SHARED.contains(reason);
            outage.source == source_key && outage.reasons[0] == *reason && is_near
        };
        let joined = || self.open.iter().find(|(_, it)| is_same(it)).map(|(number, _)| *number);
        let number = self.of_part.get(&part).copied().or_else(joined).unwrap_or_else(|| {
            tracing::warn!(
                target: LOG_TARGET,
                source, topic, partition, status, reason, detail, advice, "degraded"
            );
            self.last_number += 1;
            self.last_number
        });
        let outage = self.open.entry(number).or_insert_with(|| Outage {
            source: source_key.clone(),
            topic: topic.to_owned(),
            reasons: vec![*reason],
            began: now,
            affected: BTreeSet::new(),
            remaining: 0,
            has_stop: false,
        });
        if !outage.reasons.contains(reason) {
            outage.reasons.push(reason);
            tracing::info!(
                target: LOG_TARGET,
                source, topic, partition, reason, detail, advice, "still degraded"
            );
        }
        outage.affected.insert(part.clone());
        outage.remaining += usize::from(self.of_part.insert(part, number).is_none());
    }

    /// A part runs or has stopped. Returns whether it was in an outage.
    pub fn handle_end(&mut self, part: &AffectedPart, status: Status) -> bool {
        let outage = self.of_part.remove(part).and_then(|number| self.open.get_mut(&number));
        let Some(outage) = outage else { return false };
        outage.remaining -= 1;
        outage.has_stop |= status != Status::Running;
        true
    }

    /// The daemon stops, so no open outage will be seen to end.
    pub fn handle_drain(&mut self) {
        self.open.values_mut().for_each(|outage| outage.has_stop = true);
    }

    /// Logs the outages whose parts all run again.
    pub fn log_recoveries(&mut self, now: Instant, advisor: &Advisor) {
        self.open.retain(|_, outage| {
            if outage.remaining == 0 && !outage.has_stop {
                outage.log_recovery(now - outage.began, advisor);
            }
            outage.remaining > 0
        });
    }
}

impl Outage {
    fn log_recovery(&self, took: Duration, advisor: &Advisor) {
        let source = &*self.source;
        let reason = self.reasons[0];
        let topic = (!SHARED.contains(&reason)).then_some(&*self.topic).filter(|it| !it.is_empty());
        let feeds =
            self.affected.iter().filter(|part| matches!(part, AffectedPart::Feed(_))).count();
        let after = format!("{:.1} s", took.as_secs_f64());
        let has = |cause: reason::Reason| self.reasons.contains(&cause.code);
        let what = match (has(reason::UPSTREAM_UNREACHABLE), has(reason::DESTINATION_UNREACHABLE)) {
            (true, true) => "<from> and <to> are reachable again",
            (true, false) => "<from> is reachable again",
            (false, true) => "<to> is reachable again",
            (false, false) => "running again",
        };
        let what = advisor.fill(what, &AdviceNames::of(source));
        tracing::info!(
            target: LOG_TARGET,
            source, topic, reason, feeds, after, "recovered: {what}"
        );
    }
}
