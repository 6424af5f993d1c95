//! Turns an [`Overview`] into the JSON bodies of `/status`, `/readyz` and `/livez`.
//!
//! The reports are pure functions of a view and a time, so the command line can print the same
//! report that the admin interface serves. Field names are a published interface:
//! `docs/status.schema.json` describes them, and a test compares the two. Timestamps are RFC 3339
//! in UTC, positions are the next offset, and sizes are bytes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::bottleneck::BottleneckReport;
use super::dead_letters::DeadLetterReport;
use super::group::Share;
use super::lag::LagReport;
use super::ledger::{Change, Rates};
use super::losses::UnacknowledgedLossReport;
use super::member_report::group_view;
use super::offsets::{OffsetsReport, ReadinessReport};
use super::overview::{DiskWait, FeedView, Overview, ShardView, SourceOverview};
use super::problems::{Conditions, Problem};
use super::routed_report::{RoutedStatusReport, SlotStatusReport};
use super::traffic::ClusterTrafficReport;
use crate::batch::{Gap, Repeat, TopicName, shown_topic};
use crate::config::LagUnit;
use crate::status::advice::{Advice, AdviceNames, Advisor};
use crate::status::failover::LossReport;
use crate::status::group::GroupStatus;
use crate::status::problem::TO_DO;
use crate::status::reason::{DISK_HUNG, Reason, SHARD_STUCK};
use crate::status::reload::ReloadReport;
use crate::status::report::SourceFinding;
use crate::status::{Condition, Status};
use crate::time::{Now, UnixMicros};

/// Gap records shown per feed or capture; the state file keeps more, the counters count all.
pub(super) const GAPS_SHOWN: usize = 16;

/// Body of `/status`.
#[derive(Clone, Debug, Serialize)]
pub struct StatusReport {
    daemon: DaemonReport,
    shards: Vec<ShardJson>,
    sources: Vec<SourceStatusReport>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    clusters: Vec<ClusterTrafficReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<Arc<GroupStatus>>,
}

/// Body of `/readyz`.
#[derive(Clone, Debug, Serialize)]
pub struct Readiness {
    /// True when every source is running and no shard is stuck.
    pub ready: bool,
    /// The reasons why the daemon is not ready.
    reasons: Vec<UnreadyReport>,
}

/// Body of `/livez`.
#[derive(Clone, Debug, Serialize)]
pub struct Liveness {
    /// True unless a shard is stuck or the state disk hangs.
    pub live: bool,
    /// The shards whose loop does not advance.
    stuck_shards: Vec<StuckReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hung_disk: Option<HungDiskReport>,
}

#[derive(Clone, Debug, Serialize)]
struct HungDiskReport {
    state_dir: String,
    seconds: u64,
}

#[derive(Clone, Debug, Serialize)]
struct DaemonReport {
    version: &'static str,
    pid: u32,
    started_at: String,
    now: String,
    uptime_seconds: f64,
    live: bool,
    ready: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    hung_disk: Option<HungDiskReport>,
    last_reload: Option<ReloadReport>,
}

#[derive(Clone, Debug, Serialize)]
struct ShardJson {
    shard: u16,
    live: bool,
    cpu: Option<u16>,
    io_driver: Option<&'static str>,
    feeds: usize,
    captures: usize,
    loop_turns: u64,
    loop_max_seconds: f64,
    seconds_since_turn: f64,
    buffered_bytes: u64,
    buffer_limit_bytes: u64,
    state_saves: u64,
    state_save_failures: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ConditionReport {
    pub status: Cow<'static, str>,
    pub reason: Cow<'static, str>,
    pub since: String,
    pub detail: String,
    /// The detail for people, or empty if it is the same.
    seen: String,
    advice: String,
    cause: String,
    pub remedies: Vec<String>,
}

#[derive(Clone, Debug, Serialize)]
struct ChangeReport {
    status: &'static str,
    reason: &'static str,
    since: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct TopicNameReport {
    stream: String,
    topic: String,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct SourceStatusReport {
    key: String,
    kind: &'static str,
    from: String,
    to: String,
    guarantee: &'static str,
    lag_unit: Option<LagUnit>,
    lag_interval_seconds: Option<u64>,
    commands: Vec<&'static str>,
    #[serde(flatten)]
    condition: ConditionReport,
    subject: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    units: Option<Share>,
    totals: TotalsReport,
    feeds_by_status: BTreeMap<&'static str, usize>,
    problems: Vec<Problem>,
    findings: Vec<FindingReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    losses: Option<Vec<UnacknowledgedLossReport>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dead_letters: Option<DeadLetterReport>,
    history: Vec<ChangeReport>,
    feeds: Vec<FeedStatusReport>,
    capture: Option<SlotStatusReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    routed: Option<RoutedStatusReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer_offsets: Option<OffsetsReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    readiness: Option<ReadinessReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bottleneck: Option<BottleneckReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<serde_json::Value>,
}

#[derive(Clone, Debug, Serialize)]
struct TotalsReport {
    lag_messages: Option<u64>,
    #[serde(flatten)]
    lag: LagReport,
    lag_as_of: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pending_topics_since: Option<String>,
    #[serde(flatten)]
    loss: LossReport,
    messages: u64,
    bytes: u64,
    messages_per_second: f64,
    bytes_per_second: f64,
    errors: u64,
    gaps: u64,
    gap_messages: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gap_records: Option<usize>,
    resets: u64,
}

#[derive(Clone, Debug, Serialize)]
struct FindingReport {
    topic: Option<TopicNameReport>,
    #[serde(flatten)]
    condition: ConditionReport,
}

#[derive(Clone, Debug, Serialize)]
struct FeedStatusReport {
    upstream: TopicNameReport,
    downstream: TopicNameReport,
    partition: u32,
    shard: u16,
    #[serde(flatten)]
    condition: ConditionReport,
    upstream_end: Option<u64>,
    position: u64,
    durable_position: u64,
    delta: i64,
    lag_messages: Option<u64>,
    #[serde(flatten)]
    lag: LagReport,
    messages: u64,
    bytes: u64,
    messages_per_second: f64,
    bytes_per_second: f64,
    errors: u64,
    last_error: String,
    last_error_at: Option<String>,
    gaps: u64,
    gap_messages: u64,
    recent_gaps: Vec<GapStatusReport>,
    recent_repeats: Vec<GapStatusReport>,
    resets: u64,
    epoch: u64,
    upstream_node: Option<String>,
    downstream_node: Option<String>,
    history: Vec<ChangeReport>,
}

#[derive(Clone, Debug, Serialize)]
struct GapStatusReport {
    first: u64,
    last: u64,
    messages: u64,
    found_at: String,
}

#[derive(Clone, Debug, Serialize)]
struct UnreadyReport {
    source: Option<String>,
    subject: String,
    #[serde(flatten)]
    condition: ConditionReport,
}

#[derive(Clone, Debug, Serialize)]
struct StuckReport {
    shard: u16,
    seconds_since_turn: f64,
}

/// The whole state of the daemon.
pub(crate) fn status_report(view: &Overview, now: Now) -> StatusReport {
    let with_group = |source| {
        let mut report = source_report(source, now);
        report.add_group(view, group_view(view, source, now));
        report.add_dead_letters(DeadLetterReport::of(view, source));
        report
    };
    StatusReport {
        daemon: DaemonReport {
            version: view.info.version,
            pid: view.info.pid,
            started_at: rfc3339(view.info.started_at),
            now: now.wall.to_string(),
            uptime_seconds: now.mono.0 as f64 / 1e3,
            live: liveness(view, now).live,
            ready: readiness(view, now).ready,
            hung_disk: liveness(view, now).hung_disk,
            last_reload: view.info.reloads.last(),
        },
        shards: view.shards.iter().map(|shard| shard_report(view, shard, now)).collect(),
        sources: view.sources.iter().map(with_group).collect(),
        clusters: view.clusters.clone(),
        group: view.group.clone(),
    }
}

/// Reports whether every source is running. A stuck shard's last snapshot is not trusted.
pub(crate) fn readiness(view: &Overview, now: Now) -> Readiness {
    let of_daemon = |reason: Reason, detail, silence: Duration| {
        let since = now.wall.0.saturating_sub(u64::try_from(silence.as_micros()).unwrap_or(0));
        let condition = Condition::new((reason, detail), since);
        let advice = Advisor::default().advise(reason.advice, &AdviceNames::default());
        let condition = ConditionReport::new(&condition, advice);
        UnreadyReport { source: None, subject: String::new(), condition }
    };
    let stuck = view.shards.iter().filter(|shard| view.is_stuck(shard, now.mono)).map(|shard| {
        let silence = now.mono.since(shard.turned_at);
        let detail = format!("shard {} has not turned for {silence:.1?}", shard.number);
        of_daemon(SHARD_STUCK, detail, silence)
    });
    let disk = view.hung_disk(now.mono).map(|DiskWait { state_dir, waited }| {
        let detail = format!("{state_dir} has not answered for {} s", waited.as_secs());
        of_daemon(DISK_HUNG, detail, *waited)
    });
    let waiting = view.sources.iter().filter(|s| s.condition.status != Status::Running);
    let waiting = waiting.map(|source| UnreadyReport {
        source: Some(source.info.key.to_string()),
        subject: source.subject.clone(),
        condition: source.into(),
    });
    let reasons: Vec<UnreadyReport> = stuck.chain(disk).chain(waiting).collect();
    Readiness { ready: reasons.is_empty(), reasons }
}

/// Reports whether every shard's loop advances.
pub(crate) fn liveness(view: &Overview, now: Now) -> Liveness {
    let stuck = view.shards.iter().filter(|shard| view.is_stuck(shard, now.mono));
    let stuck_shards: Vec<StuckReport> = stuck
        .map(|shard| StuckReport {
            shard: shard.number,
            seconds_since_turn: now.mono.since(shard.turned_at).as_secs_f64(),
        })
        .collect();
    let hung_disk = view.hung_disk(now.mono).map(|wait| HungDiskReport {
        state_dir: wait.state_dir.to_string(),
        seconds: wait.waited.as_secs(),
    });
    Liveness { live: view.is_live(now.mono), stuck_shards, hung_disk }
}

fn shard_report(view: &Overview, shard: &ShardView, now: Now) -> ShardJson {
    let latest = shard.latest.as_ref();
    ShardJson {
        shard: shard.number,
        live: !view.is_stuck(shard, now.mono),
        cpu: latest.and_then(|s| s.cpu),
        io_driver: latest.map(|s| s.io_driver),
        feeds: shard.feeds,
        captures: shard.captures,
        loop_turns: latest.map_or(0, |s| s.loop_turns),
        loop_max_seconds: shard.loop_peak_us as f64 / 1e6,
        seconds_since_turn: now.mono.since(shard.turned_at).as_secs_f64(),
        buffered_bytes: latest.map_or(0, |s| s.buffered),
        buffer_limit_bytes: latest.map_or(0, |s| s.buffer_limit),
        state_saves: latest.map_or(0, |s| s.saves),
        state_save_failures: latest.map_or(0, |s| s.save_failures),
    }
}

pub(super) fn source_report(source: &SourceOverview, now: Now) -> SourceStatusReport {
    let report = source_report_with(source, now, 0..source.feeds.len());
    SourceStatusReport { problems: report.conditions().problems(), ..report }
}

impl SourceStatusReport {
    fn conditions(&self) -> Conditions {
        let of_finding = |it: &FindingReport| {
            let subject = it.topic.as_ref().map(ToString::to_string);
            Problem::new(&it.condition, subject.unwrap_or_default())
        };
        let of_feed = |it: &FeedStatusReport| {
            Problem::new(&it.condition, it.upstream.with_partition(it.partition))
        };
        let routed = self.capture.as_ref().map(|it| &it.routed).or(self.routed.as_ref());
        Conditions {
            worst: Problem::new(&self.condition, self.subject.clone()),
            findings: self.findings.iter().map(of_finding).collect(),
            feeds: self.feeds.iter().filter(|it| !it.condition.is_quiet()).map(of_feed).collect(),
            routed: routed.map(|it| Problem::new(&it.condition, String::new())),
        }
    }

    /// Adds the source as the `whole` group runs it, with the problems of all members.
    fn add_group(&mut self, view: &Overview, whole: Option<serde_json::Value>) {
        let Some((group, mut whole)) = view.group.as_ref().zip(whole) else { return };
        let problems = self.conditions().joined_with(&whole, &group.member).problems();
        whole["problems"] = serde_json::json!(problems);
        self.group = Some(whole);
    }

    /// Adds the count of the dead letters. Once all are settled, no outcome advises a replay.
    fn add_dead_letters(&mut self, letters: Option<DeadLetterReport>) {
        let routed = self.capture.as_mut().map(|it| &mut it.routed).or(self.routed.as_mut());
        if let Some(routed) = routed.filter(|_| letters.as_ref().is_some_and(|it| it.are_settled)) {
            routed.drop_advice_on_dead_letters();
        }
        self.dead_letters = letters;
    }
}

/// Lists only the feeds at these indexes, and no problems.
pub(super) fn source_report_with(
    source: &SourceOverview,
    now: Now,
    feeds: impl Iterator<Item = usize>,
) -> SourceStatusReport {
    let mut feeds_by_status: BTreeMap<&'static str, usize> = BTreeMap::new();
    for feed in &source.feeds {
        *feeds_by_status.entry(feed.report.condition.status.as_str()).or_default() += 1;
    }
    let advisor = &source.info.advisor;
    let feeds = feeds.map(|at| (at, &source.feeds[at]));
    let lag_at = |at: usize| source.feed_lags.get(at).copied().unwrap_or_default().into();
    let is_out_of_sight = source.is_out_of_sight();
    let losses = UnacknowledgedLossReport::all(source);
    let mut capabilities = source.info.capabilities;
    capabilities.can_abandon |=
        source.routed.as_ref().is_some_and(|it| it.report.status.can_abandon);
    SourceStatusReport {
        key: source.info.key.to_string(),
        kind: source.info.kind,
        from: source.info.from.to_string(),
        to: source.info.to.to_string(),
        guarantee: source.info.guarantee,
        lag_unit: capabilities.lag_unit,
        lag_interval_seconds: source.info.lag_interval.map(|interval| interval.as_secs()),
        commands: capabilities.commands(),
        condition: source.into(),
        subject: source.subject.clone(),
        units: source.share.clone(),
        totals: totals_report(source, now),
        consumer_offsets: source.offsets.map(OffsetsReport::from),
        readiness: source.readiness.as_ref().map(ReadinessReport::from),
        bottleneck: BottleneckReport::of(source),
        group: None,
        dead_letters: None,
        feeds_by_status,
        problems: Vec::new(),
        findings: source.findings.iter().map(|it| finding_report(it, advisor)).collect(),
        history: source.history.iter().map(ChangeReport::from).collect(),
        feeds: feeds.map(|(at, it)| feed_report(it, lag_at(at), source, is_out_of_sight)).collect(),
        capture: source
            .routed
            .as_ref()
            .and_then(|it| SlotStatusReport::of(it, losses.as_deref(), advisor)),
        routed: source
            .routed
            .as_ref()
            .filter(|it| it.report.status.slot.is_none())
            .map(|it| RoutedStatusReport::of(it, losses.as_deref(), advisor)),
        losses,
    }
}

fn totals_report(source: &SourceOverview, now: Now) -> TotalsReport {
    let feeds = source.feeds.iter().map(|feed| feed.rates);
    let rates: Vec<Rates> = feeds.chain(source.routed.iter().map(|c| c.rates)).collect();
    let per_second = |rate: fn(&Rates) -> f64| rates.iter().map(rate).sum::<f64>();
    let is_mirror = source.info.is_mirror();
    let slot = source.routed.as_ref().and_then(|it| it.report.status.slot.as_ref());
    let mut lag = LagReport::from(source.lag);
    lag.lag_bytes = lag.lag_bytes.or(slot.map(|it| it.lag_bytes));
    let totals = source.reported_totals();
    TotalsReport {
        lag_messages: source.lag_messages(),
        lag,
        lag_as_of: source.lag_as_of.map(rfc3339),
        pending_topics_since: source.unstarted.pending_since.map(|since| rfc3339(since.0)),
        loss: LossReport::of(source.failover_loss, now.mono),
        messages: totals.messages,
        bytes: totals.bytes,
        messages_per_second: tenths(per_second(|rates| rates.messages_per_second)),
        bytes_per_second: tenths(per_second(|rates| rates.bytes_per_second)),
        errors: totals.errors,
        gaps: totals.gaps,
        gap_messages: is_mirror.then_some(totals.gap_messages),
        gap_records: is_mirror.then(|| source.feeds.iter().map(|it| it.report.gaps.len()).sum()),
        resets: totals.resets,
    }
}

fn feed_report(
    feed: &FeedView,
    lag: LagReport,
    source: &SourceOverview,
    is_out_of_sight: bool,
) -> FeedStatusReport {
    let shown = &feed.report;
    let older = shown.gaps.len().saturating_sub(GAPS_SHOWN);
    let older_repeats = shown.repeats.len().saturating_sub(GAPS_SHOWN);
    let advice = source.info.advisor.advise(&shown.condition.advice, &shown.names());
    FeedStatusReport {
        upstream: (&shown.upstream).into(),
        downstream: (&shown.downstream).into(),
        partition: shown.partition,
        shard: feed.shard,
        condition: ConditionReport::new(&shown.condition, advice),
        upstream_end: shown.knows_end.then_some(shown.upstream_end),
        position: shown.position,
        durable_position: shown.durable_position,
        delta: shown.delta,
        lag_messages: feed.lag_messages().filter(|lag| *lag > 0 || !is_out_of_sight),
        lag,
        messages: shown.counters.messages,
        bytes: shown.counters.bytes,
        messages_per_second: tenths(feed.rates.messages_per_second),
        bytes_per_second: tenths(feed.rates.bytes_per_second),
        errors: shown.counters.errors,
        last_error: shown.last_error.to_string(),
        last_error_at: feed.last_error_at.map(|at| at.to_string()),
        gaps: shown.counters.gaps,
        gap_messages: shown.counters.gap_messages,
        recent_gaps: shown.gaps.iter().skip(older).map(GapStatusReport::from).collect(),
        recent_repeats: shown
            .repeats
            .iter()
            .skip(older_repeats)
            .map(GapStatusReport::from)
            .collect(),
        resets: shown.counters.resets,
        epoch: shown.epoch,
        upstream_node: shown.upstream_node.as_deref().map(str::to_owned),
        downstream_node: shown.downstream_node.as_deref().map(str::to_owned),
        history: feed.history.iter().map(ChangeReport::from).collect(),
    }
}

impl From<&SourceOverview> for ConditionReport {
    fn from(source: &SourceOverview) -> ConditionReport {
        ConditionReport::new(&source.condition, source.advice())
    }
}

impl ConditionReport {
    pub(super) fn new(condition: &Condition, advice: Advice) -> ConditionReport {
        let detail = match advice.is_for_case {
            true => format!("{}{TO_DO}{advice}", condition.detail),
            false => condition.detail.clone(),
        };
        let seen = advice.seen(&condition.detail);
        ConditionReport {
            status: condition.status.as_str().into(),
            reason: condition.reason.into(),
            since: rfc3339(condition.since),
            seen: if seen == detail { String::new() } else { seen },
            detail,
            advice: advice.to_string(),
            cause: advice.cause,
            remedies: advice.remedies,
        }
    }

    /// Whether all is well, and there is nothing to say.
    pub(super) fn is_quiet(&self) -> bool {
        let is_running = self.status == Status::Running.as_str() || self.status.is_empty();
        is_running && self.reason.is_empty() && self.detail.is_empty()
    }
}

impl From<&Change> for ChangeReport {
    fn from(change: &Change) -> ChangeReport {
        let Change { status, reason, since } = *change;
        ChangeReport { status: status.as_str(), reason, since: rfc3339(since) }
    }
}

fn finding_report(finding: &SourceFinding, advisor: &Advisor) -> FindingReport {
    let topic = finding.topic.as_ref().map(TopicNameReport::from);
    let advice = advisor.advise(&finding.condition.advice, &finding.names());
    FindingReport { topic, condition: ConditionReport::new(&finding.condition, advice) }
}

impl TopicNameReport {
    pub(super) fn with_partition(&self, partition: impl fmt::Display) -> String {
        format!("{self} partition {partition}")
    }
}

impl fmt::Display for TopicNameReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&shown_topic(&self.stream, &self.topic))
    }
}

impl From<&TopicName> for TopicNameReport {
    fn from(name: &TopicName) -> TopicNameReport {
        TopicNameReport { stream: name.stream.to_string(), topic: name.topic.to_string() }
    }
}

impl From<&Gap> for GapStatusReport {
    fn from(gap: &Gap) -> GapStatusReport {
        let Gap { first, last, found_at } = *gap;
        GapStatusReport { first, last, messages: gap.len(), found_at: rfc3339(found_at) }
    }
}

impl From<&Repeat> for GapStatusReport {
    fn from(repeat: &Repeat) -> GapStatusReport {
        let Repeat { first, last, found_at } = *repeat;
        GapStatusReport { first, last, messages: repeat.len(), found_at: rfc3339(found_at) }
    }
}

pub(super) fn rfc3339(micros: u64) -> String {
    UnixMicros(micros).to_string()
}

/// Rounds to one decimal. Rates are averages over seconds, so more digits would be noise.
pub(super) fn tenths(rate: f64) -> f64 {
    // The sum of no rates is -0.0, which would be printed with its sign.
    (rate * 10.0).round().abs() / 10.0
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::super::STATUS_SCHEMA;
    use super::super::fixture::{
        at, capture, condition, feed, finding, info, info_of, running, shard, slot,
    };
    use super::super::schema::violations;
    use super::*;
    use crate::admin::derive::Aggregator;
    use crate::admin::overview::Overview;
    use crate::admin::report::{liveness, readiness, status_report};

    fn busy_view() -> Overview {
        let mut aggregator = Aggregator::new(info_of(2, &["orders", "idle"], &["shop", "late"]));
        let bad = feed("orders", 1, condition(Status::Error, "diverged", 4));
        let mut first = shard(0, 3, vec![running("orders", 0, 100), bad]);
        first.routed = vec![capture("shop", condition(Status::Degraded, "circuit_open", 3))];
        let findings = vec![
            finding("orders", Some("audit"), "missing_upstream"),
            finding("idle", None, "unreachable"),
        ];
        aggregator.derive(at(6), vec![first], findings)
    }

    fn status_json(view: &Overview, now: Now) -> Value {
        serde_json::to_value(status_report(view, now)).expect("a report is always JSON")
    }

    #[test]
    fn status_follows_its_published_schema() {
        let schema: Value = serde_json::from_str(STATUS_SCHEMA).expect("the schema is JSON");
        for (view, second) in
            [(busy_view(), 6), (Aggregator::new(info(1, &["a"])).derive(at(0), vec![], vec![]), 0)]
        {
            let status = status_json(&view, at(second));
            assert_eq!(violations(&schema, &schema, &status, "$"), Vec::<String>::new());
        }
        let mut wrong = status_json(&busy_view(), at(6));
        wrong["sources"][0]["feeds"][0]["position"] = Value::from("900");
        wrong["daemon"]["surprise"] = Value::from(1);
        wrong["shards"][0].as_object_mut().map(|shard| shard.remove("cpu"));
        wrong["sources"][2]["capture"]["wal"]["retained_bytes"] = Value::from(-1);
        assert_eq!(violations(&schema, &schema, &wrong, "$").len(), 4, "the check can fail");
    }

    #[test]
    fn status_says_where_each_feed_stands() {
        let status = status_json(&busy_view(), at(6));
        let source = &status["sources"][0];
        assert_eq!(source["status"], "Error");
        assert_eq!(source["reason"], "diverged");
        assert_eq!(source["subject"], "orders/events partition 1");
        assert_eq!(source["since"], "2025-06-15T15:06:44.000000Z");
        assert_eq!(source["feeds_by_status"], serde_json::json!({"Error": 1, "Running": 1}));
        assert_eq!(source["findings"][0]["topic"]["topic"], "audit");
        assert_eq!(source["totals"]["lag_messages"], 200);
        let feed = &source["feeds"][1];
        assert_eq!(feed["upstream_end"], 1_000);
        assert_eq!((&feed["position"], &feed["durable_position"]), (&900.into(), &850.into()));
        assert_eq!(feed["delta"], -3);
        assert_eq!(feed["advice"], "look at it");
        assert_eq!(feed["remedies"], serde_json::json!(["look at it"]));
        assert_eq!(feed["recent_gaps"][0]["messages"], 10);
        assert_eq!(feed["recent_repeats"][0]["messages"], 5);
        assert_eq!(status["sources"][1]["reason"], "unreachable");
        assert_eq!(status["daemon"]["ready"], false);
    }

    #[test]
    fn status_says_where_a_capture_stands_and_what_holds_it() {
        let status = status_json(&busy_view(), at(6));
        let source = &status["sources"][2];
        let capture = &source["capture"];
        assert_eq!((&source["key"], &source["kind"]), (&"shop".into(), &"postgres_cdc".into()));
        assert_eq!(
            (&source["from"], &source["guarantee"]),
            (&"postgresql://tidegate@db1:5432/shop_db".into(), &"at_least_once".into())
        );
        for shown in [source, capture] {
            assert_eq!(
                (&shown["status"], &shown["reason"]),
                (&"Degraded".into(), &"circuit_open".into())
            );
        }
        for (field, value) in [
            ("slot", "tidegate_shop"),
            ("database", "shop_db"),
            ("position", "0/1000"),
            ("durable_position", "0/F00"),
            ("received", "1/2000"),
            ("confirmed", "0/E00"),
            ("upstream_end", "1/3000"),
            ("last_error", "no answer"),
        ] {
            assert_eq!(capture[field], value, "{field}");
        }
        assert_eq!(capture["lag_bytes"], 0x1_0000_2000_u64);
        let expected = serde_json::json!({
            "oldest": "0/1800",
            "since": "2025-06-15T15:06:46.000000Z",
            "held_by": {"stream": "commerce", "topic": "orders"},
            "batches": 4,
            "bytes": 4_000,
        });
        assert_eq!(capture["pending"], expected);
        let expected = serde_json::json!({
            "retained_bytes": 9_000,
            "unconfirmed_bytes": 8_000,
            "wal_status": "extended",
            "safe_wal_size": -70,
            "headroom_seconds": null,
            "invalid": null,
        });
        assert_eq!(capture["wal"], expected);
        assert_eq!(capture["recent_gaps"][0]["first"], "0/10");
        assert_eq!(capture["recent_gaps"][0]["bytes"], 16);
        assert_eq!(capture["last_abandon_at"], "2025-06-15T15:06:40.000000Z");
        assert_eq!(capture["routing"]["rejected"]["denylist"], 2);
        assert_eq!(capture["routing"]["unmatched"]["drop"], 6);
        assert_eq!(capture["stream"]["filtered_rows"], 12);
        assert_eq!(source["totals"]["lag_bytes"], capture["lag_bytes"]);
        assert_eq!(source["totals"]["lag_messages"], Value::Null);
        assert_eq!(status["sources"][3]["capture"], Value::Null);
        assert_eq!(
            (&status["shards"][0]["captures"], &status["shards"][0]["feeds"]),
            (&1.into(), &2.into())
        );
    }

    #[test]
    fn what_a_capture_does_not_know_is_null() {
        let mut fresh = capture("shop", condition(Status::Starting, "connecting", 1));
        slot(&mut fresh).confirmed = 0;
        slot(&mut fresh).oldest_pending = None;
        fresh.held_by = None;
        slot(&mut fresh).wal = None;
        fresh.last_abandon_at = 0;
        let mut snapshot = shard(0, 1, Vec::new());
        snapshot.routed = vec![fresh];
        let view =
            Aggregator::new(info_of(1, &[], &["shop"])).derive(at(1), vec![snapshot], vec![]);
        let status = status_json(&view, at(1));
        let schema: Value = serde_json::from_str(STATUS_SCHEMA).expect("the schema is JSON");
        assert_eq!(violations(&schema, &schema, &status, "$"), Vec::<String>::new());
        let shown = &status["sources"][0]["capture"];
        for field in ["confirmed", "wal", "last_abandon_at"] {
            assert_eq!(shown[field], Value::Null, "{field}");
        }
        for field in ["oldest", "since", "held_by"] {
            assert_eq!(shown["pending"][field], Value::Null, "{field}");
        }
    }

    #[test]
    fn only_the_latest_gaps_are_listed() {
        let mut many = running("orders", 0, 1);
        many.gaps = (0..200).map(|n| Gap { first: n, last: n, found_at: 0 }).collect();
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let view = aggregator.derive(at(1), vec![shard(0, 1, vec![many])], Vec::new());
        let gaps = status_json(&view, at(1))["sources"][0]["feeds"][0]["recent_gaps"].clone();
        let gaps = gaps.as_array().expect("a list");
        assert_eq!(gaps.len(), GAPS_SHOWN);
        assert_eq!(gaps.last().map(|gap| &gap["first"]), Some(&199.into()));
    }

    #[test]
    fn ready_means_every_source_runs_on_a_shard_that_turns() {
        let mut aggregator = Aggregator::new(info(1, &["orders"]));
        let good = |turns| vec![shard(0, turns, vec![running("orders", 0, 1)])];
        assert!(readiness(&aggregator.derive(at(1), good(1), vec![]), at(1)).ready);

        let outage = vec![finding("orders", None, "unreachable")];
        let view = aggregator.derive(at(2), good(2), outage);
        let report = readiness(&view, at(2));
        assert!(!report.ready);
        assert_eq!(report.reasons.first().map(|r| &*r.condition.reason), Some("unreachable"));

        let view = aggregator.derive(at(3), good(3), vec![]);
        assert!(readiness(&view, at(8)).ready);
        let report = readiness(&view, at(9));
        assert_eq!(report.reasons.first().map(|r| &*r.condition.reason), Some("shard_stuck"));
    }

    #[test]
    fn liveness_names_the_stuck_shard() {
        let view = busy_view();
        let report = liveness(&view, at(6));
        assert!(!report.live);
        let stuck: Vec<u16> = report.stuck_shards.iter().map(|shard| shard.shard).collect();
        assert_eq!(stuck, [1], "shard 1 never reported");
    }
}
