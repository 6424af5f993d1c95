//! Builds an [`Overview`] from the status reports of the shards. The code is pure, and the status
//! cache supplies the lock and the clock.
//!
//! It reduces the feeds and findings of a source to one condition, and keeps the memory that
//! totals, rates and histories need. A source that is not configured is listed after the others.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::bottleneck::FullLink;
use super::group::Share;
use super::ledger::{
    ErrorTime, FeedKey, Outages, Peak, RateWindow, StatusHistory, StreamMemory, Totals, Waiting,
};
use super::overview::{
    ConfiguredSource, DaemonFacts, FeedView, Overview, RoutedView, ShardView, SourceOverview,
};
use super::snapshots::BlockedSince;
use super::traffic::{ClusterTrafficReport, TrafficRates};
use crate::batch::{SourceKey, TopicName};
use crate::status::delivery::DestinationReport;
use crate::status::failover::FailoverLoss;
use crate::status::group::GroupStatus;
use crate::status::lag::{LagFigures, UnstartedLag};
use crate::status::report::{
    FeedReport, LagTimes, RoutedReport, ShardFigures, ShardReport, SourceFinding,
};
use crate::status::{Condition, Status, reason};
use crate::time::{Millis, Now};

/// Changes of status kept per feed and per source.
const FEED_HISTORY: usize = 8;
/// See [`FEED_HISTORY`].
const SOURCE_HISTORY: usize = 32;

/// The most feeds that are remembered although no snapshot shows them, as for a deleted topic. The
/// counters of a forgotten feed are added to its source's totals again if it returns.
const MAX_ABSENT_FEEDS: usize = 4096;
/// A feed counts as absent only after this time, because a reload hides it for a while.
const ABSENT_AFTER: Duration = Duration::from_secs(600);

/// Turns snapshots into views, and keeps the history that rates and totals need.
#[derive(Debug, Default)]
pub(super) struct Aggregator {
    info: Arc<DaemonFacts>,
    shards: BTreeMap<u16, ShardMemory>,
    sources: HashMap<SourceKey, SourceMemory>,
    /// One small entry per partition, so that a feed that restarts under another id continues its
    /// counters. A partition of a shared source is forgotten when it leaves, and any other when too
    /// many have left.
    feeds: HashMap<FeedKey, FeedMemory>,
    routed: HashMap<SourceKey, RoutedMemory>,
    traffic: TrafficRates,
    group: Option<Arc<GroupStatus>>,
    /// By source.
    shares: BTreeMap<String, Share>,
}

#[derive(Debug, Default)]
struct ShardMemory {
    turns: u64,
    turned_at: Millis,
    saves: u64,
    save_failures: u64,
    peak: Peak,
}

#[derive(Debug)]
struct SourceMemory {
    totals: Totals,
    history: StatusHistory,
    outages: Outages,
}

#[derive(Debug, Default)]
struct RoutedMemory {
    high: Totals,
    rates: RateWindow,
    stream: StreamMemory,
    waiting: Waiting,
    blocked: BlockedSince,
    last_error: ErrorTime,
    /// Only the destinations that have had an error.
    destination_errors: HashMap<TopicName, ErrorTime>,
}

#[derive(Debug)]
struct FeedMemory {
    /// Of a shared source: whether the snapshots that are being read have shown it.
    is_here: Option<bool>,
    seen_at: Millis,
    high: Totals,
    rates: RateWindow,
    history: StatusHistory,
    last_error: ErrorTime,
}

impl Aggregator {
    pub(super) fn new(info: DaemonFacts) -> Aggregator {
        Aggregator { info: Arc::new(info), ..Aggregator::default() }
    }

    pub(super) fn derive(
        &mut self,
        now: Now,
        mut statuses: Vec<ShardReport>,
        findings: Vec<SourceFinding>,
    ) -> Overview {
        let clusters = self.cluster_reports(now, &mut statuses);
        let mut sources = SourceList::new(&self.info.sources);
        sources.take_ledgers(&mut statuses);
        let mut shards: BTreeMap<u16, ShardView> =
            (0..self.info.shards).map(|number| (number, self.silent_shard(number))).collect();
        let mut all_offsets = Vec::new();
        let mut all_readiness = Vec::new();
        let mut all_lag_times = LagTimes::default();
        let mut all_unstarted = Vec::new();
        let mut all_losses = Vec::new();
        for status in statuses {
            let ShardReport { figures, feeds, offsets, routed, lag_times, .. } = status;
            for (key, bottleneck) in status.bottlenecks {
                let shown = &mut sources.entry(&key).bottleneck;
                *shown = Some(shown.map_or(bottleneck, |other| other.min(bottleneck)));
            }
            all_unstarted.extend(status.unstarted);
            all_losses.extend(status.losses);
            all_lag_times.merge(lag_times);
            all_offsets.extend(offsets.figures);
            all_readiness.extend(offsets.readiness);
            let number = figures.shard;
            shards.insert(number, self.derive_shard(now, figures, feeds.len(), routed.len()));
            for feed in feeds {
                let source = sources.entry(&feed.source);
                source.feeds.push(self.derive_feed(now, number, feed, source.info.is_shared));
            }
            for feed in routed {
                let view = self.derive_routed(now, number, feed);
                let source = sources.entry(&view.report.source);
                source.routed = Some(view);
            }
        }
        for finding in findings {
            sources.entry(&finding.source.clone()).findings.push(finding);
        }
        self.forget_absent_feeds(now.mono);
        let mut sources = sources.list;
        for source in &mut sources {
            let offsets = all_offsets.iter().filter(|(key, _)| *key == source.info.key);
            source.offsets = offsets.map(|(_, it)| *it).max_by_key(|it| it.rounds);
            let readiness = all_readiness.iter().filter(|it| it.0 == source.info.key);
            source.readiness = readiness.max_by_key(|it| it.1).map(|it| it.2.clone());
            self.derive_source(now, source);
            source.full_link = FullLink::of(source, &clusters);
            let unstarted = all_unstarted.iter().filter(|(key, _)| *key == source.info.key);
            source.unstarted = UnstartedLag::of_all_shards(unstarted.map(|(_, it)| *it));
            let upstream = clusters.iter().find(|cluster| cluster.key == source.info.from);
            let nodes = upstream.and_then(|cluster| cluster.nodes.as_ref());
            source.lacks_majority = nodes.is_some_and(|nodes| nodes.majority.is_missing());
            derive_lags(source, &all_lag_times);
            source.failover_loss = failover_loss(source, &all_losses);
        }
        let info = self.info.clone();
        let group = self.group.clone();
        let shards = shards.into_values().collect();
        Overview { info, shards, sources, clusters, group, disk_wait: None }
    }

    fn forget_absent_feeds(&mut self, now: Millis) {
        let is_absent = |feed: &FeedMemory| now.since(feed.seen_at) >= ABSENT_AFTER;
        let has_room = self.feeds.values().filter(|it| is_absent(it)).count() <= MAX_ABSENT_FEEDS;
        self.feeds.retain(|_, feed| {
            let stays = has_room || !is_absent(feed);
            feed.is_here.as_mut().map_or(stays, std::mem::take)
        });
    }

    /// The first status carries the traffic of the whole daemon, and the nodes of its clusters.
    fn cluster_reports(
        &mut self,
        now: Now,
        statuses: &mut [ShardReport],
    ) -> Vec<ClusterTrafficReport> {
        let Some(first) = statuses.first_mut() else { return Vec::new() };
        let mut traffic = std::mem::take(&mut first.traffic);
        for key in first.nodes.keys() {
            traffic.entry(key.clone()).or_default();
        }
        let mut reports = self.traffic.reports(now.mono, traffic, &self.info.gateway_clusters);
        reports.iter_mut().for_each(|report| report.nodes = first.nodes.remove(&report.key));
        reports
    }

    pub(super) fn set_group(&mut self, group: Arc<GroupStatus>) {
        self.shares = Share::all(&group);
        self.group = Some(group);
    }

    /// Forgets the sources that `info` lacks.
    pub(super) fn reconfigure(&mut self, info: DaemonFacts) {
        let kept: BTreeSet<&SourceKey> = info.sources.iter().map(|source| &source.key).collect();
        self.sources.retain(|source, _| kept.contains(source));
        self.routed.retain(|source, _| kept.contains(source));
        self.feeds.retain(|feed, _| kept.contains(&feed.source));
        self.info = Arc::new(info);
    }

    fn silent_shard(&self, number: u16) -> ShardView {
        let turned_at = self.shards.get(&number).map_or(Millis(0), |memory| memory.turned_at);
        ShardView { number, latest: None, feeds: 0, captures: 0, turned_at, loop_peak_us: 0 }
    }

    fn derive_shard(
        &mut self,
        now: Now,
        mut latest: ShardFigures,
        feeds: usize,
        captures: usize,
    ) -> ShardView {
        let memory = self.shards.entry(latest.shard).or_default();
        if latest.loop_turns > memory.turns {
            memory.turns = latest.loop_turns;
            memory.turned_at = now.mono;
        }
        memory.saves = memory.saves.max(latest.saves);
        memory.save_failures = memory.save_failures.max(latest.save_failures);
        latest.loop_turns = memory.turns;
        latest.saves = memory.saves;
        latest.save_failures = memory.save_failures;
        ShardView {
            number: latest.shard,
            feeds,
            captures,
            turned_at: memory.turned_at,
            loop_peak_us: memory.peak.note(now.mono, latest.loop_max_us),
            latest: Some(latest),
        }
    }

    fn derive_feed(
        &mut self,
        now: Now,
        shard: u16,
        report: FeedReport,
        is_shared: bool,
    ) -> FeedView {
        let source = self.sources.entry(report.source.clone()).or_insert_with(SourceMemory::new);
        let feed = self.feeds.entry(FeedKey::of(&report)).or_insert_with(FeedMemory::new);
        // The counters with which a partition arrives are the work of its former owners.
        if is_shared && feed.is_here.replace(true).is_none() {
            feed.high = Totals::of(&report);
        }
        source.totals.grow(&mut feed.high, Totals::of(&report));
        feed.seen_at = now.mono;
        feed.history.note(&report.condition);
        let counters = report.counters;
        let rates = feed.rates.sample(now.mono, counters.messages, counters.bytes);
        let last_error_at = feed.last_error.note(now, counters.errors, &report.last_error);
        FeedView { shard, rates, last_error_at, history: feed.history.to_vec(), report }
    }

    fn derive_routed(&mut self, now: Now, shard: u16, mut report: RoutedReport) -> RoutedView {
        let source = self.sources.entry(report.source.clone()).or_insert_with(SourceMemory::new);
        let feed = self.routed.entry(report.source.clone()).or_default();
        source.totals.grow(&mut feed.high, Totals::of_routed(&report));
        if let Some(slot) = &mut report.status.slot {
            slot.stream = feed.stream.note(slot.stream);
        }
        feed.blocked.apply(now, &mut report);
        let counters = report.counters;
        let rates = feed.rates.sample(now.mono, counters.messages, counters.bytes);
        let waiting_since = feed.waiting.note(now, &report);
        let last_error_at = feed.last_error.note(now, counters.errors, &report.last_error);
        let mut earlier = std::mem::take(&mut feed.destination_errors);
        let date_error = |destination: &DestinationReport| {
            let text = destination.last_error.as_ref()?;
            let mut time = earlier.remove(&destination.topic).unwrap_or_default();
            let at = time.note(now, destination.counters.errors, text);
            feed.destination_errors.insert(destination.topic.clone(), time);
            at
        };
        let destination_errors_at = report.destinations.iter().map(date_error).collect();
        RoutedView { shard, rates, waiting_since, last_error_at, destination_errors_at, report }
    }

    fn derive_source(&mut self, now: Now, view: &mut SourceOverview) {
        view.feeds.sort_by(|a, b| {
            let (a, b) = (&a.report, &b.report);
            a.upstream.cmp(&b.upstream).then(a.partition.cmp(&b.partition))
        });
        let memory = self.sources.entry(view.info.key.clone()).or_insert_with(SourceMemory::new);
        memory.outages.date(view.conditions_mut().collect());
        if let Some((condition, subject)) = worst(view) {
            view.condition = condition;
            view.subject = subject;
        } else {
            view.condition.since = self.info.started_at;
        }
        view.condition.since = memory.since(now, &view.condition);
        memory.history.note(&view.condition);
        view.history = memory.history.to_vec();
        view.totals = memory.totals;
        let share = || self.shares.get(&*view.info.key).cloned().unwrap_or_default();
        view.share = view.info.is_shared.then(share);
    }
}

impl SourceMemory {
    fn new() -> SourceMemory {
        let history = StatusHistory::new(SOURCE_HISTORY);
        SourceMemory { totals: Totals::default(), history, outages: Outages::default() }
    }

    /// The start of a source's condition. It does not change while different feeds pass through the
    /// same condition, and only that of an outage moves back.
    fn since(&self, now: Now, condition: &Condition) -> u64 {
        match self.history.last() {
            None => condition.since,
            Some(_) if reason::is_outage(condition.reason) => condition.since,
            Some(last) if last.status == condition.status && last.reason == condition.reason => {
                last.since
            }
            Some(last) if condition.since > last.since => condition.since,
            Some(_) => now.wall.0,
        }
    }
}

impl FeedMemory {
    fn new() -> FeedMemory {
        FeedMemory {
            is_here: None,
            seen_at: Millis(0),
            high: Totals::default(),
            rates: RateWindow::default(),
            history: StatusHistory::new(FEED_HISTORY),
            last_error: ErrorTime::default(),
        }
    }
}

/// Sources in the order of the plan. A source that is not in the plan is appended.
struct SourceList {
    list: Vec<SourceOverview>,
    index: HashMap<SourceKey, usize>,
}

impl SourceList {
    fn new(planned: &[ConfiguredSource]) -> SourceList {
        let mut sources = SourceList { list: Vec::new(), index: HashMap::new() };
        for info in planned {
            sources.add(info.clone());
        }
        sources
    }

    /// The first status carries the ledgers and the counts of dead letters of all sources.
    fn take_ledgers(&mut self, statuses: &mut [ShardReport]) {
        let Some(first) = statuses.first_mut() else { return };
        for source in &mut self.list {
            source.ledger = first.ledgers.remove(&source.info.key);
            source.dead_letters = first.dead_letters.remove(&source.info.key);
        }
    }

    fn add(&mut self, info: ConfiguredSource) -> usize {
        let place = self.list.len();
        self.index.insert(info.key.clone(), place);
        self.list.push(SourceOverview {
            condition: not_reported(&info),
            info,
            subject: String::new(),
            findings: Vec::new(),
            ledger: None,
            dead_letters: None,
            offsets: None,
            readiness: None,
            feeds: Vec::new(),
            routed: None,
            lag_as_of: None,
            lag: LagFigures::default(),
            feed_lags: Vec::new(),
            failover_loss: None,
            lacks_majority: false,
            bottleneck: None,
            full_link: None,
            unstarted: UnstartedLag::default(),
            totals: Totals::default(),
            share: None,
            history: Vec::new(),
        });
        place
    }

    fn entry(&mut self, key: &SourceKey) -> &mut SourceOverview {
        let known = self.index.get(key).copied();
        let place = known.unwrap_or_else(|| self.add(ConfiguredSource::new(key.clone())));
        &mut self.list[place]
    }
}

/// Sets the lag of each feed and of the whole source.
fn derive_lags(source: &mut SourceOverview, times: &LagTimes) {
    let is_complete = has_all_topics(source, 0);
    source.lag_as_of = times.of(&source.info.key).filter(|_| is_complete);
    let is_out_of_sight = source.is_out_of_sight();
    let is_supported = |lag: &LagFigures| !is_out_of_sight || *lag != LagFigures::CAUGHT_UP;
    let lags = source.feeds.iter().map(|it| it.report.lag);
    source.feed_lags = lags.map(|lag| lag.filter(is_supported).unwrap_or_default()).collect();
    let mut feeds = source.feeds.iter().zip(&source.feed_lags);
    source.unstarted.is_partial |= feeds.any(|(it, lag)| !it.report.knows_end && lag.age.is_none());
    let parts: Vec<_> = source.feed_lags.iter().copied().chain(source.unstarted.figures).collect();
    source.lag = LagFigures::total(&parts, is_complete && source.counts_everything());
}

/// Whether all topics of a mirror have feeds, apart from `excused` ones. Otherwise its lag leaves a
/// topic out. In a group, each topic must have units, and this member's units must have feeds.
fn has_all_topics(source: &SourceOverview, excused: usize) -> bool {
    let topics = source.feeds.iter().map(|it| (&it.report.upstream, &it.report.downstream));
    let topics: BTreeSet<_> = topics.collect();
    let copied: BTreeSet<_> = topics.iter().map(|(upstream, _)| *upstream).collect();
    // A topic that a pattern matches is known only by its feeds or by a finding.
    let lacks_a_topic = |finding: &SourceFinding| match &finding.topic {
        _ if matches!(finding.condition.status, Status::Running | Status::Stopped) => false,
        Some(topic) => !copied.contains(topic),
        None => finding.condition.reason == reason::TOO_MANY_TOPICS.code,
    };
    let is_cut_over = |it: &&SourceFinding| it.condition.reason == reason::TOPIC_CUT_OVER.code;
    let cut_over = source.findings.iter().filter(is_cut_over).count();
    let has_feeds = match &source.share {
        Some(share) if share.is_elsewhere() => false,
        Some(share) => share.topics + excused >= source.info.topics && share.has_started(source),
        None => topics.len() + cut_over + excused >= source.info.topics,
    };
    has_feeds && source.findings.iter().filter(|it| lacks_a_topic(it)).count() <= excused
}

/// Adds up the `parts` of a mirror's loss. It is unknown while a partition has no feed, or while
/// the destination lacks messages that it has acked. After a cutover, nothing is left to lose.
fn failover_loss(
    source: &SourceOverview,
    parts: &[(SourceKey, Option<FailoverLoss>)],
) -> Option<FailoverLoss> {
    let reasons = [reason::DESTINATION_NOT_READY.code, reason::CUT_OVER.code];
    let is_measured = has_all_topics(source, source.unstarted.awaited_topics)
        && !source.unstarted.is_partial
        && source.unstarted.messages.is_none()
        && !source.conditions().any(|condition| reasons.contains(&condition.reason));
    let parts = parts.iter().filter(|(key, _)| *key == source.info.key);
    FailoverLoss::total(parts.map(|(_, loss)| *loss)).filter(|_| is_measured)
}

/// The condition of a source before its first report.
fn not_reported(source: &ConfiguredSource) -> Condition {
    let detail = match source.is_mirror() {
        true => "no partition has been found yet",
        false => "the source has not reported yet",
    };
    Condition::new((reason::DISCOVERING, detail.into()), 0)
}

/// The worst condition of a source, and its subject. The oldest wins a tie, except that a source
/// counts as running only since its last part started to run.
fn worst(source: &SourceOverview) -> Option<(Condition, String)> {
    let rank = |condition: &Condition| {
        let running = condition.status == Status::Running;
        let age = if running { condition.since } else { u64::MAX - condition.since };
        (
            Status::severity_of(condition.status.as_str()),
            running && !condition.reason.is_empty(),
            age,
        )
    };
    let (place, condition) = source.conditions().enumerate().max_by_key(|(_, it)| rank(it))?;
    let subject = match place.checked_sub(source.findings.len()) {
        _ if condition.status == Status::Running => None,
        None => Some(source.findings[place].subject()),
        Some(place) => source.feeds.get(place).map(|feed| feed.report.subject()),
    };
    Some((condition.clone(), subject.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{
        at, capture, condition, feed, finding, info, info_of, running, shard,
    };
    use super::super::ledger::Rates;
    use super::*;
    use crate::admin::derive::Aggregator;
    use crate::admin::overview::{Overview, SourceOverview};
    use crate::batch::FeedId;

    fn source_of(view: &Overview) -> &SourceOverview {
        view.sources.first().expect("one source is planned")
    }

    #[test]
    fn a_source_without_feeds_is_starting_not_running() {
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let view = aggregator.derive(at(0), Vec::new(), Vec::new());
        let source = source_of(&view);
        assert_eq!(source.condition.status, Status::Starting);
        assert_eq!(source.condition.reason, "discovering");
        assert_eq!(source.condition.since, view.info.started_at);
    }

    #[test]
    fn the_worst_part_names_the_source_and_the_longest_standing_wins() {
        let mut aggregator = Aggregator::new(info(2, &["orders"]));
        let bad = |partition, since| {
            feed("orders", partition, condition(Status::Error, "diverged", since))
        };
        let first = shard(0, 1, vec![running("orders", 0, 1), bad(2, 9), bad(1, 8)]);
        let waiting = feed("orders", 3, condition(Status::Degraded, "waiting_upstream", 2));
        let second = shard(1, 1, vec![waiting]);
        let findings = vec![finding("orders", Some("audit"), "missing_upstream")];
        let view = aggregator.derive(at(10), vec![first, second], findings);
        let source = source_of(&view);
        assert_eq!((source.condition.status, source.condition.reason), (Status::Error, "diverged"));
        assert_eq!(source.subject, "orders/events partition 1");
        let partitions: Vec<u32> = source.feeds.iter().map(|f| f.report.partition).collect();
        assert_eq!(partitions, [0, 1, 2, 3], "feeds of all shards, in order");
        assert_eq!(source.feeds.last().map(|feed| feed.shard), Some(1));
        assert_eq!(source.lag_messages(), Some(400));
    }

    #[test]
    fn a_lag_is_known_once_upstream_was_reached() {
        let unheard = |partition| {
            let mut feed = running("orders", partition, 0);
            feed.knows_end = false;
            feed.upstream_end = 0;
            feed.lag_messages = 0;
            feed
        };
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let view = aggregator.derive(at(10), vec![shard(0, 1, vec![unheard(0)])], Vec::new());
        assert_eq!(source_of(&view).lag_messages(), None, "not 0, as if it were caught up");
        let feeds = vec![unheard(0), running("orders", 1, 0)];
        let view = aggregator.derive(at(11), vec![shard(0, 2, feeds)], Vec::new());
        assert_eq!(source_of(&view).lag_messages(), Some(100));
    }

    #[test]
    fn a_lag_is_as_old_as_its_oldest_part_and_undated_while_a_part_is_missing() {
        let as_of = |topics, times: [Option<u64>; 2]| {
            let mut daemon = info(2, &["orders"]);
            daemon.sources[0].topics = topics;
            let statuses = [0, 1].map(|n: u16| {
                let mut status = shard(n, 1, vec![running("orders", n.into(), 0)]);
                status.lag_times.add("orders".into(), times[usize::from(n)]);
                status
            });
            Aggregator::new(daemon).derive(at(1), statuses.into(), vec![]).sources[0].lag_as_of
        };
        assert_eq!(as_of(1, [Some(7), Some(5)]), Some(5));
        assert_eq!(as_of(1, [None, Some(5)]), None);
        assert_eq!(as_of(2, [Some(7), Some(5)]), None, "a topic has no feeds yet");
    }

    #[test]
    fn a_discovered_topic_without_feeds_makes_a_zero_lag_unknown() {
        let is_zero = |topic, reason| {
            let feed = running("orders", 0, 0);
            let mut status = shard(0, 1, vec![feed.clone()]);
            status.feeds[0].lag = Some(LagFigures::CAUGHT_UP);
            let mut aggregator = Aggregator::new(info(1, &["orders"]));
            let view =
                aggregator.derive(at(1), vec![status], vec![finding("orders", topic, reason)]);
            view.sources[0].lag == LagFigures::CAUGHT_UP
        };
        assert!(is_zero(Some("events"), "create_refused") && is_zero(None, "not_accepted"));
        assert!(!is_zero(Some("audit"), "create_refused") && !is_zero(None, "too_many_topics"));
    }

    #[test]
    fn a_finding_alone_keeps_a_source_from_running() {
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let feeds = vec![running("orders", 0, 1)];
        let findings = vec![finding("orders", Some("audit"), "missing_upstream")];
        let view = aggregator.derive(at(3), vec![shard(0, 1, feeds)], findings);
        assert_eq!(source_of(&view).condition.status, Status::Degraded);
        assert_eq!(source_of(&view).subject, "orders/audit");
    }

    #[test]
    fn feeds_taking_turns_in_an_outage_do_not_restart_its_clock() {
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let down = |p, since| feed("orders", p, condition(Status::Degraded, "unreachable", since));
        let mut since = Vec::new();
        for (second, feeds) in [
            (5, vec![down(0, 5), running("orders", 1, 1)]),
            (8, vec![down(0, 5), down(1, 8)]),
            (9, vec![running("orders", 0, 1), down(1, 8)]),
            (
                20,
                vec![
                    running("orders", 0, 1),
                    feed("orders", 1, condition(Status::Running, "", 19)),
                ],
            ),
        ] {
            let view = aggregator.derive(at(second), vec![shard(0, second, feeds)], Vec::new());
            let condition = &source_of(&view).condition;
            since.push((condition.status, (condition.since - view.info.started_at) / 1_000_000));
            assert!(source_of(&view).history.len() <= SOURCE_HISTORY);
        }
        let degraded = (Status::Degraded, 5);
        assert_eq!(since, [degraded, degraded, degraded, (Status::Running, 19)]);
    }

    #[test]
    fn an_outage_keeps_its_age_while_the_feeds_try_to_connect() {
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let down = (Status::Degraded, reason::UPSTREAM_UNREACHABLE.code);
        let connecting = (Status::Starting, reason::CONNECTING.code);
        let steps = [down, connecting, down, (Status::Running, ""), down];
        let shown = (1..).zip(steps).map(|(second, (status, reason))| {
            let feeds = vec![feed("orders", 0, condition(status, reason, second))];
            let view = aggregator.derive(at(second), vec![shard(0, second, feeds)], Vec::new());
            let source = source_of(&view);
            assert_eq!(source.condition.since, source.feeds[0].report.condition.since);
            (source.condition.since - view.info.started_at) / 1_000_000
        });
        assert_eq!(Vec::from_iter(shown), [1, 2, 1, 4, 5]);
    }

    #[test]
    fn totals_survive_a_feed_that_leaves_and_returns_under_another_id() {
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let mut totals = Vec::new();
        let mut returned = running("orders", 0, 120);
        returned.id = FeedId(99);
        for (second, feeds) in
            [(1, vec![running("orders", 0, 100)]), (2, Vec::new()), (3, vec![returned])]
        {
            let view = aggregator.derive(at(second), vec![shard(0, second, feeds)], Vec::new());
            totals.push(source_of(&view).totals.messages);
        }
        assert_eq!(totals, [100, 100, 120]);
    }

    #[test]
    fn feed_rates_come_from_successive_snapshots() {
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let mut rate = 0.0;
        for second in 0..=20 {
            let feeds = vec![running("orders", 0, 1_000_000 + second * 50)];
            let view = aggregator.derive(at(second), vec![shard(0, second, feeds)], Vec::new());
            rate = source_of(&view).feeds.first().map_or(0.0, |f| f.rates.messages_per_second);
        }
        assert!((rate - 50.0).abs() < 1e-9, "{rate}");
    }

    #[test]
    fn a_shard_whose_turns_stand_still_is_not_live() {
        let mut aggregator = Aggregator::new(info(2, &["orders"]));
        let mut live = |second, turns: [u64; 2]| -> Vec<bool> {
            let shards = vec![shard(0, turns[0], Vec::new()), shard(1, turns[1], Vec::new())];
            let view = aggregator.derive(at(second), shards, Vec::new());
            view.shards.iter().map(|shard| shard.is_live(at(second).mono)).collect()
        };
        assert_eq!(live(1, [10, 10]), [true, true]);
        assert_eq!(live(6, [11, 10]), [true, true]);
        assert_eq!(
            live(7, [12, 10]),
            [true, false],
            "fresh snapshots of a dead loop prove nothing"
        );
        assert_eq!(live(8, [13, 11]), [true, true]);
    }

    #[test]
    fn a_capture_is_its_source() {
        let mut aggregator = Aggregator::new(info_of(1, &["orders"], &["shop", "late"]));
        let down = condition(Status::Degraded, "upstream_unreachable", 2);
        let mut snapshot = shard(0, 1, vec![running("orders", 0, 1)]);
        snapshot.routed = vec![capture("shop", down.clone())];
        let view = aggregator.derive(at(3), vec![snapshot], Vec::new());
        let [orders, shop, late] = &view.sources[..] else { panic!("{:?}", view.sources) };
        assert_eq!(orders.condition.status, Status::Running);
        assert_eq!((&shop.condition, shop.subject.as_str()), (&down, ""));
        assert_eq!((shop.totals.messages, shop.totals.errors), (500, 3));
        assert_eq!(shop.history.len(), 1);
        assert_eq!((late.condition.status, late.routed.is_some()), (Status::Starting, false));
        assert!(late.condition.detail.contains("has not reported"), "{}", late.condition.detail);
        let shard = view.shards.first();
        assert!(shard.is_some_and(|shard| shard.captures == 1 && shard.latest.is_some()));
    }

    #[test]
    fn a_finding_about_a_capture_outweighs_what_it_says_itself() {
        let mut aggregator = Aggregator::new(info_of(1, &[], &["shop"]));
        let mut snapshot = shard(0, 1, Vec::new());
        snapshot.routed = vec![capture("shop", condition(Status::Running, "", 1))];
        let findings = vec![finding("shop", None, "buffers_short")];
        let view = aggregator.derive(at(3), vec![snapshot], findings);
        assert_eq!(source_of(&view).condition.reason, "buffers_short");
    }

    #[test]
    fn rates_of_a_capture_come_from_successive_snapshots() {
        let mut aggregator = Aggregator::new(info_of(1, &[], &["shop"]));
        let mut rates = Default::default();
        for second in 0..=20 {
            let mut shop = capture("shop", condition(Status::Running, "", 1));
            shop.counters.messages = 1_000 + second * 30;
            shop.counters.bytes = second * 600;
            let mut snapshot = shard(0, second, Vec::new());
            snapshot.routed = vec![shop];
            let view = aggregator.derive(at(second), vec![snapshot], Vec::new());
            rates = source_of(&view).routed.as_ref().map(|c| c.rates).unwrap_or_default();
        }
        let expected = Rates { messages_per_second: 30.0, bytes_per_second: 600.0 };
        assert_eq!(rates, expected);
    }

    #[test]
    fn a_source_outside_the_plan_is_shown_not_dropped() {
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let feeds = vec![running("extra", 0, 5)];
        let view = aggregator.derive(at(1), vec![shard(0, 1, feeds)], Vec::new());
        let keys: Vec<&str> = view.sources.iter().map(|source| &*source.info.key).collect();
        assert_eq!(keys, ["orders", "extra"]);
        assert_eq!(view.sources.last().map(|source| source.totals.messages), Some(5));
    }
}
