//! Keeps the admin interface's types from earlier releases, which describe only mirrors and
//! Postgres captures, and converts them to and from an [`Overview`].

use std::sync::Arc;

use super::config::{Plan, routed};
use crate::admin::overview::{ConfiguredSource, DaemonFacts, Overview, RoutedView, SourceOverview};
use crate::admin::{
    Change, Exposition, FeedView, Liveness, ProcessUsage, Rates, Readiness, ShardView,
    SourceFinding, StatusCache, StatusReport, Totals, report,
};
use crate::batch::SourceKey;
use crate::config::{Capabilities, CapturePlan, MirrorPlan};
use crate::shard::snapshot::{CaptureSnapshot, Condition, ShardSnapshot};
use crate::time::Now;

/// Facts that are constant while the daemon runs.
#[derive(Clone, Debug)]
pub struct DaemonInfo {
    /// Version of this program.
    pub version: &'static str,
    /// Process id.
    pub pid: u32,
    /// Start of the process, microseconds since the Unix epoch.
    pub started_at: u64,
    /// Shards 0 to `shards − 1` are expected to report.
    pub shards: u16,
    /// Sources of the plan: mirrors, then captures, each in its order.
    pub sources: Vec<SourceInfo>,
}

impl DaemonInfo {
    /// Describes this process, started now.
    pub fn new(plan: &Plan, shards: u16) -> DaemonInfo {
        daemon_info(&DaemonFacts::new(&plan.into(), shards))
    }
}

/// A source as the plan describes it. Clusters are named by key, and a database by role, host and
/// name, so that no report contains a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceInfo {
    /// Key in `[sources.<key>]`.
    pub key: SourceKey,
    /// The kind of source.
    pub kind: SourceKind,
    /// The key of the upstream cluster; for a capture, the server and database.
    pub from: Arc<str>,
    /// Destination cluster.
    pub to: Arc<str>,
    /// `exactly_once` or `at_least_once`.
    pub guarantee: &'static str,
}

/// `kind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceKind {
    /// A mirror, made of feeds.
    Iggy,
    /// A capture.
    PostgresCdc,
}

impl SourceKind {
    /// The name in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            SourceKind::Iggy => "iggy",
            SourceKind::PostgresCdc => "postgres_cdc",
        }
    }
}

impl From<&MirrorPlan> for SourceInfo {
    fn from(plan: &MirrorPlan) -> SourceInfo {
        source_info(plan.into())
    }
}

impl From<&CapturePlan> for SourceInfo {
    fn from(plan: &CapturePlan) -> SourceInfo {
        source_info((&routed(plan.clone().into())).into())
    }
}

/// A consistent view of all data that a request may read.
#[derive(Clone, Debug)]
pub struct View {
    /// The daemon.
    pub info: Arc<DaemonInfo>,
    /// Expected shards by number.
    pub shards: Vec<ShardView>,
    /// Sources of the plan in its order, then any other that reported.
    pub sources: Vec<SourceView>,
}

/// A source with its feeds, or with its capture.
#[derive(Clone, Debug)]
pub struct SourceView {
    /// From the plan.
    pub info: SourceInfo,
    /// The worst of its parts and findings.
    pub condition: Condition,
    /// What `condition` is about: a partition, a topic, or empty for the source.
    pub subject: String,
    /// Findings of the control thread.
    pub findings: Vec<SourceFinding>,
    /// Feeds by topic and partition.
    pub feeds: Vec<FeedView>,
    /// The source's capture, once it has reported. Mirrors have none.
    pub capture: Option<CaptureView>,
    /// Counters that never fall while the process lives.
    pub totals: Totals,
    /// Latest changes, oldest first.
    pub history: Vec<Change>,
}

impl SourceView {
    /// Whether the counters are known. Before that, a mirror would appear to start at zero and then
    /// jump to its lifetime total.
    pub fn has_reported(&self) -> bool {
        !self.feeds.is_empty() || self.totals != Totals::default()
    }

    /// The upstream messages not yet copied, summed over the feeds that know their lag; `None` if
    /// none does.
    pub fn lag_messages(&self) -> Option<u64> {
        self.feeds.iter().filter_map(FeedView::lag_messages).reduce(u64::saturating_add)
    }
}

/// A capture with what was derived from its snapshots.
#[derive(Clone, Debug)]
pub struct CaptureView {
    /// The shard that runs the capture.
    pub shard: u16,
    /// Its latest snapshot, with counters that never fall while the process lives.
    pub snapshot: CaptureSnapshot,
    /// Rates over the last ten seconds.
    pub rates: Rates,
    /// When the oldest pending position was first seen as the oldest.
    pub waiting_since: Option<Now>,
}

impl StatusCache {
    /// An empty status cache, on which every source is `Starting`.
    pub fn new(info: DaemonInfo) -> StatusCache {
        StatusCache::of((&info).into(), None)
    }

    /// Replaces what readers see with the latest snapshot of every shard and all findings.
    pub fn publish(&self, shards: Vec<ShardSnapshot>, findings: Vec<SourceFinding>) {
        self.update(shards.into_iter().map(Into::into).collect(), findings);
    }

    /// The latest view.
    pub fn view(&self) -> Arc<View> {
        Arc::new((&*self.overview()).into())
    }
}

impl Exposition {
    /// A scrape of this view at this moment.
    pub fn new(view: Arc<View>, now: Now, process: ProcessUsage) -> Exposition {
        Exposition::of(Arc::new((&*view).into()), now, process)
    }
}

/// The whole state of the daemon.
pub fn status_report(view: &View, now: Now) -> StatusReport {
    report::status_report(&view.into(), now)
}

/// Whether every source is running.
pub fn readiness(view: &View, now: Now) -> Readiness {
    report::readiness(&view.into(), now)
}

/// Reports whether every shard's loop advances.
pub fn liveness(view: &View, now: Now) -> Liveness {
    report::liveness(&view.into(), now)
}

fn source_info(source: ConfiguredSource) -> SourceInfo {
    let kind = if source.is_mirror() { SourceKind::Iggy } else { SourceKind::PostgresCdc };
    let ConfiguredSource { key, from, to, guarantee, .. } = source;
    SourceInfo { key, kind, from, to, guarantee }
}

fn configured(SourceInfo { key, kind, from, to, guarantee }: SourceInfo) -> ConfiguredSource {
    let capabilities = match kind {
        SourceKind::Iggy => Capabilities::MIRROR,
        SourceKind::PostgresCdc => Capabilities::CAPTURE,
    };
    let kind = kind.as_str();
    ConfiguredSource { kind, capabilities, from, to, guarantee, ..ConfiguredSource::new(key) }
}

fn daemon_info(daemon: &DaemonFacts) -> DaemonInfo {
    let DaemonFacts { version, pid, started_at, shards, sources, .. } = daemon.clone();
    let sources = sources.into_iter().map(source_info).collect();
    DaemonInfo { version, pid, started_at, shards, sources }
}

impl From<&DaemonInfo> for DaemonFacts {
    fn from(info: &DaemonInfo) -> DaemonFacts {
        let DaemonInfo { version, pid, started_at, shards, sources } = info.clone();
        let sources = sources.into_iter().map(configured).collect();
        let (requests, routes, runtime, reloads, gateway_clusters) = Default::default();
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
}

impl From<&Overview> for View {
    fn from(view: &Overview) -> View {
        let sources = view.sources.iter().cloned().map(|source| {
            let SourceOverview { condition, subject, findings, feeds, totals, history, .. } =
                source;
            let capture =
                source.routed.and_then(|RoutedView { shard, snapshot, rates, waiting_since }| {
                    Some(CaptureView {
                        shard,
                        snapshot: snapshot.into_capture()?,
                        rates,
                        waiting_since,
                    })
                });
            let info = source_info(source.info);
            SourceView { info, condition, subject, findings, feeds, capture, totals, history }
        });
        let info = Arc::new(daemon_info(&view.info));
        View { info, shards: view.shards.clone(), sources: sources.collect() }
    }
}

impl From<&View> for Overview {
    fn from(view: &View) -> Overview {
        let sources = view.sources.iter().cloned().map(|source| {
            let SourceView { condition, subject, findings, feeds, totals, history, .. } = source;
            let routed =
                source.capture.map(|CaptureView { shard, snapshot, rates, waiting_since }| {
                    RoutedView { shard, snapshot: snapshot.into(), rates, waiting_since }
                });
            let info = configured(source.info);
            SourceOverview {
                info,
                condition,
                subject,
                findings,
                ledger: None,
                dead_letters: None,
                offsets: None,
                readiness: None,
                feeds,
                routed,
                lag_as_of: None,
                lag: Default::default(),
                unstarted: Default::default(),
                feed_lags: Default::default(),
                failover_loss: None,
                lacks_majority: false,
                bottleneck: None,
                full_link: None,
                totals,
                share: None,
                history,
            }
        });
        let info = Arc::new((&*view.info).into());
        let shards = view.shards.clone();
        let sources = sources.collect();
        Overview { info, shards, sources, clusters: Vec::new(), group: None, disk_wait: None }
    }
}
