//! The state of the whole daemon at one moment, from which every admin request is answered.
//!
//! An [`Overview`] joins what the configuration says about each source with the latest status
//! reports of the shards, and with figures derived from them, such as rates and totals. It is never
//! changed after it was built.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use super::STUCK_AFTER;
use super::bottleneck::FullLink;
use super::group::Share;
use super::ledger::{Change, Rates, Totals};
use super::reloads::Reloads;
use super::runtime::RuntimeApi;
use super::traffic::ClusterTrafficReport;
use crate::batch::SourceKey;
use crate::config::{
    Capabilities, Config, MirrorPlan, Partitions, RefusedSource, RouteTransform, RoutedPlan,
};
use crate::status::advice::{Advice, AdviceNames, Advisor};
use crate::status::bottleneck::Bottleneck;
use crate::status::dead_letters::LetterCount;
use crate::status::failover::FailoverLoss;
use crate::status::group::GroupStatus;
use crate::status::lag::{LagFigures, UnstartedLag};
use crate::status::losses::LossLedger;
use crate::status::offsets::OffsetFigures;
use crate::status::readiness::ReadinessStatus;
use crate::status::report::{FeedReport, RoutedReport, ShardFigures, SourceFinding};
use crate::status::requests::RequestCounts;
use crate::status::{Condition, reason};
use crate::time::{Millis, Now, UnixMicros};

/// Facts that only a reload changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct DaemonFacts {
    pub version: &'static str,
    pub pid: u32,
    /// Start of the process, microseconds since the Unix epoch.
    pub started_at: u64,
    /// Shards 0 to `shards − 1` are expected to report.
    pub shards: u16,
    /// The mirrors, then the routed sources.
    pub sources: Vec<ConfiguredSource>,
    /// The counters that the webhook listeners write to.
    pub requests: RequestCounts,
    /// The sources that have a route transform.
    pub routes: BTreeMap<SourceKey, RouteTransform>,
    /// Set with `iggy_api`.
    pub runtime: Option<Arc<RuntimeApi>>,
    pub reloads: Arc<Reloads>,
    /// The keys of the clusters that have a gateway.
    pub gateway_clusters: Vec<String>,
}

impl DaemonFacts {
    /// Describes this process, started now.
    pub fn new(config: &Config, shards: u16) -> DaemonFacts {
        let mirrors = config.mirrors.iter().map(|plan| ConfiguredSource {
            lag_interval: Some(plan.idle_pace.poll()),
            topic_lag_metrics: plan.topic_lag_metrics,
            ..ConfiguredSource::from(&**plan)
        });
        let sources = mirrors.chain(config.routed.iter().map(ConfiguredSource::from));
        let sources = sources.chain(config.refused.iter().map(ConfiguredSource::from));
        let advisor = Arc::new(Advisor::new(config));
        let sources = sources.map(|it| ConfiguredSource {
            is_shared: it.capabilities.can_be_shared && config.is_shared(&it.key),
            advisor: advisor.clone(),
            ..it
        });
        let sources = sources.collect();
        let plans = config.routed.iter().map(|source| &source.delivery);
        let routes = plans.filter_map(|it| Some((it.key.clone(), it.route()?.clone()))).collect();
        let version = env!("CARGO_PKG_VERSION");
        let pid = std::process::id();
        let webhooks = config.routed.iter().filter_map(RoutedPlan::http);
        let requests = webhooks.map(|plan| (plan.key.clone(), Arc::default())).collect();
        let started_at = wall_clock().0;
        let runtime = RuntimeApi::new(config).map(Arc::new);
        let reloads = Arc::default();
        let packed = config.clusters.iter().filter(|(_, it)| !it.access.gateways.is_empty());
        let gateway_clusters = packed.map(|(key, _)| key.to_string()).collect();
        DaemonFacts {
            version,
            pid,
            started_at,
            shards,
            sources,
            requests,
            routes,
            runtime,
            reloads,
            gateway_clusters,
        }
    }

    /// The same process with another configuration. Webhook sources keep their counters.
    pub fn reloaded(&self, config: &Config) -> DaemonFacts {
        let started_at = self.started_at;
        let reloads = self.reloads.clone();
        let mut next = DaemonFacts { started_at, reloads, ..DaemonFacts::new(config, self.shards) };
        for (source, counts) in &mut next.requests {
            *counts = self.requests.get(source).unwrap_or(counts).clone();
        }
        next
    }
}

/// A source as the configuration describes it. It holds no password.
#[derive(Clone, Debug)]
pub(crate) struct ConfiguredSource {
    pub key: SourceKey,
    pub kind: &'static str,
    pub capabilities: Capabilities,
    /// The key of the upstream cluster, or role, host and name of a database, or empty.
    pub from: Arc<str>,
    /// The key of the destination cluster.
    pub to: Arc<str>,
    /// `exactly_once` or `at_least_once`.
    pub guarantee: &'static str,
    /// The number of topics that a mirror includes.
    pub topics: usize,
    /// The members of a group share its units.
    pub is_shared: bool,
    pub advisor: Arc<Advisor>,
    /// How often an idle mirror renews its lag.
    pub lag_interval: Option<std::time::Duration>,
    /// The most topics of a mirror whose lag `/metrics` shows. `None` shows none.
    pub topic_lag_metrics: Option<usize>,
}

impl ConfiguredSource {
    /// A mirror of which only the key is known.
    pub fn new(key: SourceKey) -> ConfiguredSource {
        let kind = "iggy";
        let capabilities = Capabilities::MIRROR;
        let guarantee = "at_least_once";
        let (from, to, topics, is_shared, advisor, lag_interval) = Default::default();
        Self {
            key,
            kind,
            capabilities,
            from,
            to,
            guarantee,
            topics,
            is_shared,
            advisor,
            lag_interval,
            topic_lag_metrics: None,
        }
    }

    pub fn is_mirror(&self) -> bool {
        self.capabilities.mirrors_partitions
    }
}

impl From<&MirrorPlan> for ConfiguredSource {
    fn from(plan: &MirrorPlan) -> ConfiguredSource {
        let guarantee = match plan.partitions {
            Partitions::Preserve => "exactly_once",
            Partitions::Balanced => "at_least_once",
        };
        let from = plan.from.key.clone();
        let to = plan.to.key.clone();
        let topics = plan.topics.len();
        Self { from, to, guarantee, topics, ..Self::new(plan.key.clone()) }
    }
}

impl From<&RoutedPlan> for ConfiguredSource {
    fn from(plan: &RoutedPlan) -> ConfiguredSource {
        let from = plan.postgres().map(|it| it.redacted()).unwrap_or_default().into();
        let from = plan.mirror().map_or(from, |it| it.from.key.clone());
        let key = plan.delivery.key.clone();
        let to = plan.delivery.to.key.clone();
        let guarantee = plan.delivery.exactly_once.map_or("at_least_once", |_| "exactly_once");
        let capabilities = plan.source.capabilities();
        Self { kind: plan.kind, capabilities, from, to, guarantee, ..Self::new(key) }
    }
}

impl From<&RefusedSource> for ConfiguredSource {
    fn from(source: &RefusedSource) -> ConfiguredSource {
        let capabilities = Capabilities::default();
        Self { kind: "refused", capabilities, ..Self::new(source.key.clone()) }
    }
}

/// A consistent view of all data that a request may read.
#[derive(Clone, Debug)]
pub(crate) struct Overview {
    pub info: Arc<DaemonFacts>,
    /// The expected shards, by number.
    pub shards: Vec<ShardView>,
    /// The configured sources in their order, then any other that reported.
    pub sources: Vec<SourceOverview>,
    /// The clusters that the daemon has been connected to.
    pub clusters: Vec<ClusterTrafficReport>,
    /// Set with `[coordination]`.
    pub group: Option<Arc<GroupStatus>>,
    /// Set while a thread of the daemon is blocked by the state disk.
    pub disk_wait: Option<DiskWait>,
}

impl Overview {
    /// Whether the figures of every shard are current.
    pub fn is_live(&self, now: Millis) -> bool {
        self.shards.iter().all(|shard| shard.is_live(now))
    }

    /// The wait for the state disk, if the figures are out of date because of it.
    pub fn hung_disk(&self, now: Millis) -> Option<&DiskWait> {
        self.disk_wait.as_ref().filter(|_| !self.is_live(now))
    }

    /// Whether the figures of `shard` are out of date through its own fault. While the control
    /// thread waits for the disk, no news arrives even from a shard that is still copying.
    pub fn is_stuck(&self, shard: &ShardView, now: Millis) -> bool {
        !shard.is_live(now) && self.disk_wait.is_none()
    }
}

/// A call to the state directory that has not returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DiskWait {
    pub state_dir: Arc<str>,
    pub waited: std::time::Duration,
}

/// The published state of a shard.
#[derive(Clone, Debug)]
pub struct ShardView {
    /// Shard number.
    pub number: u16,
    /// The latest snapshot, without its feeds and captures, which are listed under their sources.
    /// `None` until the shard first reports.
    pub latest: Option<ShardFigures>,
    /// The number of feeds on the shard.
    pub feeds: usize,
    /// How many routed sources it runs.
    pub captures: usize,
    /// When the shard's loop was last seen to advance.
    pub turned_at: Millis,
    /// The longest recent loop iteration, in microseconds.
    pub loop_peak_us: u64,
}

impl ShardView {
    /// Whether the shard's loop is advancing.
    pub fn is_live(&self, now: Millis) -> bool {
        now.since(self.turned_at) <= STUCK_AFTER
    }
}

/// A mirror with its feeds, or a routed source.
#[derive(Clone, Debug)]
pub(crate) struct SourceOverview {
    pub info: ConfiguredSource,
    /// The worst condition among its feeds and findings.
    pub condition: Condition,
    /// What `condition` is about: a partition, a topic, or empty for the whole source.
    pub subject: String,
    pub findings: Vec<SourceFinding>,
    /// The unacknowledged losses, once they are known.
    pub ledger: Option<LossLedger>,
    /// This daemon's count, if the source has a dead-letter topic and that has been looked up.
    pub dead_letters: Option<LetterCount>,
    /// Set if the mirror syncs consumer offsets.
    pub offsets: Option<OffsetFigures>,
    /// Set if it syncs offsets or permissions.
    pub readiness: Option<ReadinessStatus>,
    /// The feeds of a mirror, by topic and partition.
    pub feeds: Vec<FeedView>,
    /// The feed of a routed source, once it has reported.
    pub routed: Option<RoutedView>,
    /// The lag counts everything that upstream held at this time, in Unix microseconds.
    pub lag_as_of: Option<u64>,
    /// The lag of a mirror, and of each of its `feeds` in their order.
    pub lag: LagFigures,
    pub feed_lags: Vec<LagFigures>,
    /// What a failover to a mirror's destination would lose, if that is known.
    pub failover_loss: Option<FailoverLoss>,
    /// Too few of upstream's nodes answer, so no feed knows that it has caught up.
    pub lacks_majority: bool,
    pub bottleneck: Option<Bottleneck>,
    /// Set if the bottleneck is a link.
    pub full_link: Option<FullLink>,
    pub unstarted: UnstartedLag,
    /// They never fall. See [`SourceOverview::reported_totals`].
    pub totals: Totals,
    /// Set for a shared source.
    pub share: Option<Share>,
    /// The latest changes, oldest first.
    pub history: Vec<Change>,
}

impl SourceOverview {
    /// The condition of each finding and feed.
    pub fn conditions(&self) -> impl Iterator<Item = &Condition> {
        let findings = self.findings.iter().map(|finding| &finding.condition);
        let feeds = self.feeds.iter().map(|feed| &feed.report.condition);
        findings.chain(feeds).chain(self.routed.iter().map(|feed| &feed.report.condition))
    }

    pub fn conditions_mut(&mut self) -> impl Iterator<Item = &mut Condition> {
        let findings = self.findings.iter_mut().map(|finding| &mut finding.condition);
        let feeds = self.feeds.iter_mut().map(|feed| &mut feed.report.condition);
        findings.chain(feeds).chain(self.routed.iter_mut().map(|feed| &mut feed.report.condition))
    }

    /// The totals in `/status`. Those of a shared source are of the units that are here now.
    pub fn reported_totals(&self) -> Totals {
        if self.share.is_none() {
            return self.totals;
        }
        let feeds = self.feeds.iter().map(|feed| Totals::of(&feed.report));
        let routed = self.routed.iter().map(|feed| Totals::of_routed(&feed.report));
        feeds.chain(routed).fold(Totals::default(), Totals::plus)
    }

    /// The completed advice of the feed or finding that `condition` is about.
    pub fn advice(&self) -> Advice {
        let is_worst = |condition: &Condition, subject: String| {
            condition.reason == self.condition.reason
                && (subject == self.subject || self.subject.is_empty())
        };
        let mut feeds = self.feeds.iter().map(|feed| &feed.report);
        let feed = feeds.find(|it| is_worst(&it.condition, it.subject()));
        let routed = self.routed.as_ref().map(|feed| &feed.report);
        let finding = self.findings.iter().find(|it| is_worst(&it.condition, it.subject()));
        if let (None, Some(routed)) = (finding, routed) {
            return routed.advice(&self.info.advisor);
        }
        let names = (finding.map(SourceFinding::names))
            .or_else(|| feed.map(FeedReport::names))
            .unwrap_or_else(|| AdviceNames::of(&self.info.key));
        self.info.advisor.advise(&self.condition.advice, &names)
    }

    /// The lag summed over the partitions that know theirs. A zero needs all of them.
    pub fn lag_messages(&self) -> Option<u64> {
        let feeds = self.feeds.iter().filter_map(FeedView::lag_messages);
        let sum = feeds.chain(self.unstarted.messages).reduce(u64::saturating_add);
        let sum = sum.or(self.routed.as_ref().and_then(|feed| feed.report.status.lag_messages));
        // Patterns may match nothing, or only deleted topics.
        let sum = sum.or(self.lag_as_of.filter(|_| self.info.is_mirror()).map(|_| 0));
        sum.filter(|sum| *sum > 0 || self.counts_everything())
    }

    /// Whether upstream is known to have no messages beyond those that the lag counts.
    pub fn counts_everything(&self) -> bool {
        let UnstartedLag { is_partial, is_unconfirmed, has_copies_at_minority, .. } =
            self.unstarted;
        !(is_partial || is_unconfirmed || has_copies_at_minority || self.is_out_of_sight())
    }

    /// Whether a mirror's upstream may be taking writes that no reply shows.
    pub fn is_out_of_sight(&self) -> bool {
        let feeds = self.feeds.iter().map(|feed| &feed.report.condition);
        let mut conditions = feeds.chain([&self.condition]);
        let is_unreachable = |it: &Condition| it.reason == reason::UPSTREAM_UNREACHABLE.code;
        self.lacks_majority || conditions.any(is_unreachable)
    }
}

/// A feed with the figures derived from its snapshots.
#[derive(Clone, Debug)]
pub struct FeedView {
    /// The shard that runs the feed.
    pub shard: u16,
    /// Its latest snapshot.
    pub report: FeedReport,
    /// Rates over the last ten seconds.
    pub rates: Rates,
    /// When its last error appeared.
    pub last_error_at: Option<UnixMicros>,
    /// Latest changes, oldest first.
    pub history: Vec<Change>,
}

impl FeedView {
    /// The number of upstream messages not yet copied; `None` until upstream has been reached.
    pub fn lag_messages(&self) -> Option<u64> {
        self.report.knows_end.then_some(self.report.lag_messages)
    }
}

/// A routed feed, with the figures derived from its snapshots.
#[derive(Clone, Debug)]
pub(crate) struct RoutedView {
    pub shard: u16,
    /// Its counters never fall while the process lives.
    pub report: RoutedReport,
    pub rates: Rates,
    /// Since when batches have been pending without the position moving.
    pub waiting_since: Option<Now>,
    /// When the last error appeared, and that of each of the report's destinations in their order.
    pub last_error_at: Option<UnixMicros>,
    pub destination_errors_at: Vec<Option<UnixMicros>>,
}

pub(super) fn wall_clock() -> UnixMicros {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMicros(u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX))
}
