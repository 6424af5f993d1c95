//! Turns what is known of a cluster's nodes into findings about the sources that use the cluster.
//!
//! A feed sees one node, so it cannot tell that the cluster has lost its majority, or that the
//! cluster is healthy although that node is gone. A silent or lagging node beside a healthy
//! majority is no finding, because the source does not depend on it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::batch::{SourceKey, TopicName};
use crate::iggy_client::cluster::view::{ClusterView, NodeHealth, NodeView, Quorum};
use crate::status::reason::{self, Reason, SESSION_REFUSALS};
use crate::status::report::{ShardReport, SourceFinding};
use crate::status::template::{AdviceTemplate, ConditionAdvice};
use crate::status::{Condition, Status};
use crate::time::{Millis, Now};

#[cfg(test)]
mod tests;

/// The most foreign addresses that a finding lists.
const MAX_FOREIGN_NODES: usize = 3;
/// How long the node in use may be behind while the lag does not fall. It covers the comparisons
/// that it takes to move to a better node.
const BEHIND_GRACE: Duration = Duration::from_secs(15);
/// A source with one of these reasons is not meant to copy.
const HALTS: [Reason; 4] = [reason::PAUSED, reason::CUT_OVER, reason::DRAINING, reason::DRAINED];

/// A reason and its detail.
type NodeProblem = (Reason, String);

/// A source, and the views of those of its clusters that have several nodes.
pub(super) struct SourceClusters<'a> {
    pub key: SourceKey,
    pub upstream: Option<&'a ClusterView>,
    pub destination: Option<&'a ClusterView>,
    /// Whether the source reads this upstream topic.
    pub reads: Box<dyn Fn(&TopicName) -> bool + 'a>,
}

#[derive(Default)]
pub(super) struct NodeFindings {
    sources: BTreeMap<SourceKey, SourceMemory>,
    wants_comparison: bool,
}

#[derive(Default)]
struct SourceMemory {
    shown: Vec<Condition>,
    was_degraded: bool,
    /// While the node in use is behind: the source's lowest lag, and when it fell to that.
    lowest_lag: Option<(u64, Millis)>,
}

/// What the feeds and the other findings say of one source.
#[derive(Default)]
struct SourceReports<'a> {
    conditions: Vec<&'a mut Condition>,
    lag: u64,
    /// Why the feeds distrust each of these addresses.
    foreign_nodes: BTreeMap<&'a str, &'a str>,
}

impl NodeFindings {
    /// Adds to `findings`, and corrects the advice of the conditions that rest on one node.
    pub fn update(
        &mut self,
        sources: &[SourceClusters<'_>],
        shards: &mut [ShardReport],
        findings: &mut Vec<SourceFinding>,
        now: Now,
    ) {
        let mut earlier = std::mem::take(&mut self.sources);
        let mut all_reports = reports_by_source(shards, findings);
        for source in sources {
            // A notice alone would show a source as `Running` before it has started.
            let Some(reports) = all_reports.get_mut(&source.key) else { continue };
            let mut memory = earlier.remove(&source.key).unwrap_or_default();
            let is_degraded = reports.conditions.iter().any(|it| it.status == Status::Degraded);
            self.wants_comparison |= is_degraded && !memory.was_degraded;
            memory.was_degraded = is_degraded;
            if source.upstream.is_some_and(|view| view.quorum == Quorum::Reached) {
                reports.withdraw_failover_advice();
            }
            let problems = memory.find_problems(source, reports, now.mono);
            memory.show(&source.key, problems, now);
            self.sources.insert(source.key.clone(), memory);
        }
        for (source, memory) in &self.sources {
            for condition in memory.shown.iter().cloned() {
                findings.push(SourceFinding { source: source.clone(), topic: None, condition });
            }
        }
    }

    /// Whether a source has become `Degraded` since the last call. Idle nodes are compared rarely,
    /// so the views may not show the cause yet.
    pub fn take_wants_comparison(&mut self) -> bool {
        std::mem::take(&mut self.wants_comparison)
    }
}

fn reports_by_source<'a>(
    shards: &'a mut [ShardReport],
    findings: &'a mut [SourceFinding],
) -> BTreeMap<&'a SourceKey, SourceReports<'a>> {
    let mut all: BTreeMap<&SourceKey, SourceReports<'_>> = BTreeMap::new();
    for status in shards {
        for feed in &mut status.feeds {
            let reports = all.entry(&feed.source).or_default();
            reports.conditions.push(&mut feed.condition);
            reports.lag = reports.lag.saturating_add(feed.lag_messages);
            let foreign = feed.foreign_nodes.iter().map(|node| (&*node.address, &*node.why));
            reports.foreign_nodes.extend(foreign);
        }
        for feed in &mut status.routed {
            let reports = all.entry(&feed.source).or_default();
            reports.conditions.push(&mut feed.condition);
            reports.lag = feed.status.lag_messages.unwrap_or(u64::MAX);
        }
    }
    for finding in findings {
        all.entry(&finding.source).or_default().conditions.push(&mut finding.condition);
    }
    all
}

impl SourceReports<'_> {
    fn has_any(&self, reasons: &[Reason]) -> bool {
        self.conditions.iter().any(|shown| reasons.iter().any(|it| it.code == shown.reason))
    }

    fn withdraw_failover_advice(&mut self) {
        for condition in &mut self.conditions {
            if condition.reason == reason::UPSTREAM_UNREACHABLE.code {
                condition.advice = ConditionAdvice::OfReason(reason::NODE_UNREACHABLE.advice);
            }
        }
    }

    /// Names the silent nodes of a cluster without a majority. If all are silent, the source's own
    /// report of that outage says more.
    fn missing_majority(&self, view: Option<&ClusterView>, unreachable: Reason) -> Option<String> {
        let view = view.filter(|view| view.quorum == Quorum::Lost)?;
        let has_outage = self.has_any(&[unreachable]) || self.has_any(&SESSION_REFUSALS);
        let is_explained = has_outage && !view.nodes.iter().any(NodeView::answers);
        (!is_explained).then(|| view.describe_missing_majority())
    }
}

impl SourceMemory {
    fn find_problems(
        &mut self,
        source: &SourceClusters<'_>,
        reports: &SourceReports<'_>,
        now: Millis,
    ) -> Vec<NodeProblem> {
        let lowest_lag = self.lowest_lag.take();
        let mut problems = Vec::new();
        // The members that run the source report how they see its clusters.
        if reports.has_any(&[reason::STANDBY]) {
            return problems;
        }
        problems.extend(foreign_nodes(source, reports));
        problems.extend(source.upstream.and_then(majority_out_of_reach));
        if reports.has_any(&HALTS) {
            return problems;
        }
        let silent = reports.missing_majority(source.upstream, reason::UPSTREAM_UNREACHABLE);
        problems.extend(silent.map(|it| (reason::UPSTREAM_NO_MAJORITY, format!("upstream: {it}"))));
        let silent = reports.missing_majority(source.destination, reason::DESTINATION_UNREACHABLE);
        let detail = silent.map(|nodes| format!("the destination: {nodes}"));
        problems.extend(detail.map(|detail| (reason::DESTINATION_NO_MAJORITY, detail)));
        if let Some(detail) = describe_lagging_node(source, reports.lag) {
            let unbeaten = lowest_lag.filter(|(lowest, _)| reports.lag >= *lowest);
            let (_, since) = *self.lowest_lag.insert(unbeaten.unwrap_or((reports.lag, now)));
            if now.since(since) >= BEHIND_GRACE {
                problems.push((reason::BEST_NODE_BEHIND, detail));
            }
        }
        problems
    }

    /// Replaces the conditions. Each keeps its start for as long as its reason lasts.
    fn show(&mut self, source: &SourceKey, problems: Vec<NodeProblem>, now: Now) {
        let earlier = std::mem::take(&mut self.shown);
        for (reason, detail) in problems {
            let known = earlier.iter().find(|known| known.reason == reason.code);
            if known.is_none_or(|known| known.detail != detail) {
                log_notice(source, reason, &detail);
            }
            let since = known.map_or(now.wall.0, |known| known.since);
            self.shown.push(Condition::new((reason, detail), since));
        }
    }
}

/// The daemon logs only those findings by itself that are not `Running`.
fn log_notice(source: &str, notice: Reason, detail: &str) {
    /// Operators select this name in `log_level`, so it must not change.
    const TARGET: &str = "tidegate::control::foreign_nodes";
    if notice == reason::FOREIGN_NODE {
        let advice = AdviceTemplate::from(notice.advice).to_string();
        let text = "an advertised node address is ignored";
        tracing::warn!(target: TARGET, %source, detail, advice, "{text}");
    } else if notice == reason::UPSTREAM_ONE_NODE {
        tracing::warn!(%source, detail, "a majority of upstream's nodes is out of reach");
    }
}

fn foreign_nodes(source: &SourceClusters<'_>, reports: &SourceReports<'_>) -> Option<NodeProblem> {
    let mut foreign = reports.foreign_nodes.clone();
    for node in source.upstream.into_iter().chain(source.destination).flat_map(|it| &it.nodes) {
        if let NodeHealth::Foreign(why) = node.health {
            foreign.entry(&*node.address).or_insert(why);
        }
    }
    let named = foreign.iter().take(MAX_FOREIGN_NODES);
    let clauses = Vec::from_iter(named.map(|(address, why)| format!("{address} {why}")));
    (!clauses.is_empty()).then(|| (reason::FOREIGN_NODE, clauses.join("; ")))
}

fn majority_out_of_reach(view: &ClusterView) -> Option<NodeProblem> {
    let count = view.node_count;
    let node = view.in_use.as_deref().unwrap_or("one of them");
    let detail = format!("upstream has {count} nodes, and the figures rest on {node} alone");
    (view.quorum == Quorum::OutOfReach).then_some((reason::UPSTREAM_ONE_NODE, detail))
}

/// Says how the node in use is behind the majority, if that can keep messages from this source.
fn describe_lagging_node(source: &SourceClusters<'_>, lag: u64) -> Option<String> {
    let node = source.upstream.filter(|view| view.quorum == Quorum::Reached)?.node_in_use()?;
    let NodeHealth::Behind(deviation) = &node.health else { return None };
    // The lag counts the messages that the node lacks, but not those of a log that it has missed.
    let short = deviation.short_topics.iter().filter(|_| lag > 0);
    let mut topics = short.chain(&deviation.outdated_topics).chain(&deviation.surplus_topics);
    let topic = topics.find(|topic| (source.reads)(topic))?;
    Some(format!("{} is behind the majority in {topic}, and the lag does not fall", node.address))
}
