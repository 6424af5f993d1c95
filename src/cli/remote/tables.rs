//! The tables and the list of problems that `status` and `top` both show, as plain strings.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use indicatif::{HumanBytes, HumanCount};

use super::lag::{Lag, Unit};
use super::model::{
    Backlog, Condition, Destination, Feed, Finding, Outcome, Report, Source, Text, Units,
};
use crate::status::Status;
use crate::status::advice::TO_DO;
use crate::status::reason::STANDBY;

/// Further findings of a source with the same reason are only counted.
const FINDINGS_PER_REASON: usize = 3;

pub(super) struct TextTable {
    pub head: &'static [&'static str],
    pub rows: Vec<Vec<String>>,
}

/// A condition that an operator should know of.
pub(super) struct ShownProblem {
    pub title: String,
    pub seen: String,
    pub advice: String,
}

pub(super) fn sources(report: &Report, sources: &[Source]) -> TextTable {
    let row = |source: &Source| {
        let is_here = source.whole.is_some() || !source.units.is_some_and(Units::is_elsewhere);
        let figure = |text: String| if is_here { text } else { "-".to_owned() };
        let state = &source.condition;
        let mut row = vec![
            source.key.to_string(),
            source.kind.to_string(),
            if is_standby(state) { state.to_string() } else { state.status.to_string() },
            figure(rate(source.totals.messages_per_second)),
            figure(Lag::of(report, source).to_string()),
            source.totals.messages.to_string(),
            source.totals.gaps.to_string(),
        ];
        row.extend(report.group.as_ref().map(|_| match source.units {
            Some(Units { owned, total, .. }) => format!("{owned} of {total}"),
            None => "local".to_owned(),
        }));
        row
    };
    let head: &[&str] = match report.group {
        Some(_) => &["SOURCE", "KIND", "STATE", "RATE", "LAG", "MESSAGES", "GAPS", "OWNED"],
        None => &["SOURCE", "KIND", "STATE", "RATE", "LAG", "MESSAGES", "GAPS"],
    };
    TextTable { head, rows: sources.iter().map(row).collect() }
}

/// The mirrors that are behind, and the captures whose slot nears its limit. The columns with a `~`
/// are estimates.
pub(super) fn backlogs(sources: &[Source]) -> TextTable {
    let behind = sources.iter().filter(|it| it.totals.lag_messages > Some(0));
    let behind = behind.filter(|it| it.totals.backlog.lag_seconds.is_some());
    let slots = sources.iter().filter_map(|it| {
        let retention_headroom_seconds = Some(it.capture.as_ref()?.wal.as_ref()?.headroom_seconds?);
        Some((it, cells(&Backlog { retention_headroom_seconds, ..it.totals.backlog })))
    });
    let rows = behind.map(|it| (it, cells(&it.totals.backlog))).chain(slots);
    let rows = rows.map(|(it, cells)| [it.key.to_string()].into_iter().chain(cells));
    let head = &["BEHIND", "AGE", "~SIZE", "~ETA", "~HEADROOM"];
    TextTable { head, rows: rows.map(Iterator::collect).collect() }
}

/// The bytes on the wire since the daemon started, their current rates, and what gateways save.
pub(super) fn traffic(report: &Report) -> TextTable {
    let per_second = |bytes: f64| format!("{}/s", HumanBytes(bytes as u64));
    let has_gateway = report.has_gateway();
    let rows = report.clusters.iter().map(|cluster| {
        let mut row = vec![
            cluster.key.to_string(),
            HumanBytes(cluster.sent_bytes).to_string(),
            HumanBytes(cluster.received_bytes).to_string(),
            per_second(cluster.sent_bytes_per_second),
            per_second(cluster.received_bytes_per_second),
        ];
        match cluster.compression {
            Some(gain) => {
                row.extend([
                    format!("{:.1}x", gain.ratio),
                    HumanBytes(gain.saved_bytes).to_string(),
                ]);
            }
            None if has_gateway => row.extend(["-", "-"].map(str::to_owned)),
            None => {}
        }
        row
    });
    let head: &[&str] = match has_gateway {
        true => &["CLUSTER", "SENT", "RECEIVED", "SENDING", "RECEIVING", "RATIO", "SAVED"],
        false => &["CLUSTER", "SENT", "RECEIVED", "SENDING", "RECEIVING"],
    };
    TextTable { head, rows: rows.collect() }
}

/// The age, the size, the ETA and the retention headroom.
fn cells(it: &Backlog) -> [String; 4] {
    let time = |seconds: Option<f64>| Duration::try_from_secs_f64(seconds?.ceil()).ok().map(span);
    let size = it.lag_bytes.map(|bytes| HumanBytes(bytes).to_string());
    [time(it.lag_seconds), size, time(it.catch_up_eta_seconds), time(it.retention_headroom_seconds)]
        .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

/// The partitions of a mirror: first those that do not run, then those nearest to a loss, then
/// those furthest behind.
pub(super) fn partitions(report: &Report, source: &Source) -> TextTable {
    let age = Lag::of(report, source).age;
    let mut feeds: Vec<_> = source.feeds.iter().collect();
    let rank = |feed: &&Feed| {
        let Backlog { lag_seconds, retention_headroom_seconds: headroom, .. } = feed.backlog;
        let behind = (lag_seconds.map(|it| it as u64), feed.lag_messages.unwrap_or(u64::MAX));
        let state = (feed.condition.is(Status::Running), !feed.condition.is(Status::Error));
        (state, headroom.map_or(u64::MAX, |it| it as u64), Reverse(behind))
    };
    feeds.sort_by_cached_key(rank);
    let stale_after = Lag::stale_after(source);
    let all_run = source.condition.is(Status::Running);
    let rows = feeds.into_iter().map(|feed| {
        // The source's age is that of its oldest feed. A feed that has stopped explains it.
        let is_current = !all_run && feed.condition.is(Status::Running);
        let age = if is_current { Some(Duration::ZERO) } else { age };
        let mut row = vec![
            feed.upstream.to_string(),
            feed.partition.to_string(),
            feed.condition.to_string(),
            rate(feed.messages_per_second),
            Lag { unit: Some(Unit::Messages), amount: feed.lag_messages, age, stale_after }
                .to_string(),
            feed.position.to_string(),
        ];
        row.extend(cells(&feed.backlog));
        row
    });
    let head = &[
        "TOPIC",
        "PARTITION",
        "STATE",
        "RATE",
        "LAG",
        "POSITION",
        "AGE",
        "~SIZE",
        "~ETA",
        "~HEADROOM",
    ];
    TextTable { head, rows: rows.collect() }
}

pub(super) fn destinations(destinations: &[Destination]) -> TextTable {
    let row = |it: &Destination| {
        vec![
            it.topic.to_string(),
            it.state.to_string(),
            it.breaker.to_string(),
            it.messages.to_string(),
            HumanBytes(it.waiting_bytes).to_string(),
            it.last_error.to_string(),
        ]
    };
    let head = &["DESTINATION", "STATE", "BREAKER", "MESSAGES", "WAITING", "LAST ERROR"];
    TextTable { head, rows: destinations.iter().map(row).collect() }
}

pub(super) fn shards(report: &Report) -> TextTable {
    let rows = report.shards.iter().map(|it| {
        vec![
            it.shard.to_string(),
            if it.live { "live" } else { "STUCK" }.to_owned(),
            it.cpu.map_or("-".to_owned(), |cpu| cpu.to_string()),
            it.io_driver.as_deref().unwrap_or("-").to_owned(),
            it.feeds.saturating_add(it.captures).to_string(),
            format!("{} / {}", HumanBytes(it.buffered_bytes), HumanBytes(it.buffer_limit_bytes)),
            format!("{:.1} ms", it.loop_max_seconds * 1e3),
            it.state_save_failures.to_string(),
        ]
    });
    let head = &["SHARD", "STATE", "CPU", "I/O", "FEEDS", "BUFFERS", "MAX TURN", "FAILED SAVES"];
    TextTable { head, rows: rows.collect() }
}

/// The stuck shards, whose sources show out-of-date figures.
pub(super) fn shard_problems(report: &Report) -> impl Iterator<Item = ShownProblem> {
    report.stuck_shards().map(|it| ShownProblem {
        title: format!("shard {}: Error (shard_stuck)", it.shard),
        seen: format!(
            "its event loop has not run for {:.0} s, so the figures of its sources are out of date",
            it.seconds_since_turn
        ),
        advice: "restart the daemon and report the stuck shard with the log".to_owned(),
    })
}

/// The source's own condition, its findings, and the first partition for each other reason.
pub(super) fn problems(report: &Report, source: &Source) -> Vec<ShownProblem> {
    let mut feeds: BTreeMap<&str, (String, &Condition, usize)> = BTreeMap::new();
    for feed in &source.feeds {
        let subject =
            || on(format!("{} partition {}", feed.upstream, feed.partition), feed.member.as_ref());
        feeds.entry(&feed.condition.reason).or_insert_with(|| (subject(), &feed.condition, 0)).2 +=
            1;
    }
    let mut findings: Vec<(String, &Condition, usize)> = Vec::new();
    for Finding { topic, member, condition } in &source.findings {
        let mut same = findings.iter_mut().filter(|it| it.1.reason == condition.reason);
        match same.nth(FINDINGS_PER_REASON - 1) {
            Some(last) => last.2 += 1,
            None => {
                let subject = topic.as_ref().map(ToString::to_string).unwrap_or_default();
                findings.push((on(subject, member.as_ref()), condition, 1));
            }
        }
    }
    let is_other = |member: &&Text| report.group.as_ref().is_some_and(|it| it.member != **member);
    let member = source.whole.as_ref().map(|whole| &whole.member).filter(is_other);
    let routed = source.routed().map(|it| (on(String::new(), member), &it.condition, 1));
    let mut parts: Vec<_> = findings.into_iter().chain(feeds.into_values()).chain(routed).collect();
    let own = &source.condition;
    if !parts.iter().any(|(_, it, _)| it.reason == own.reason && it.status == own.status) {
        parts.push((on(source.subject.to_string(), member), own, 1));
    }
    parts.retain(|(_, it, _)| {
        let is_quiet = it.is(Status::Running) || it.status.is_empty();
        !is_standby(it) && (!is_quiet || !it.reason.is_empty() || !it.detail.is_empty())
    });
    parts.sort_by_key(|(_, it, _)| it.reason != own.reason);
    let problem = |(subject, it, count): (String, &Condition, usize)| {
        let mut title = format!("{}: {it}", source.key);
        title.extend(report.age(&it.since).map(|age| format!(" for {}", span(age))));
        title.extend((!subject.is_empty()).then(|| format!(", {subject}")));
        title.extend((count > 1).then(|| format!(" and {} more", count - 1)));
        let seen = it.detail.strip_suffix(&format!("{TO_DO}{}", it.advice)).unwrap_or(&it.detail);
        ShownProblem { title, seen: seen.to_owned(), advice: it.advice.to_string() }
    };
    parts.into_iter().map(problem).chain(outcomes(report, source)).collect()
}

/// The messages that did not reach their destination as configured.
pub(super) fn outcomes(report: &Report, source: &Source) -> Vec<ShownProblem> {
    let problem = |Outcome { name, reason, count, last_at, last_cause, advice }: &Outcome| {
        let mut title = format!("{}: {count} {} ({reason})", source.key, name.replace('_', "-"));
        title.extend(report.age(last_at).map(|age| format!(", the last {} ago", span(age))));
        ShownProblem { title, seen: last_cause.to_string(), advice: advice.to_string() }
    };
    source.routed().into_iter().flat_map(|it| &it.outcomes).map(problem).collect()
}

/// Adds the member to a subject, if it is not the one that was asked.
fn on(subject: String, member: Option<&Text>) -> String {
    let Some(member) = member else { return subject };
    format!("{subject} on member {member}").trim_start().to_owned()
}

/// Other members run the source, which is no problem.
fn is_standby(condition: &Condition) -> bool {
    *condition.reason == *STANDBY.code
}

impl ShownProblem {
    /// The lines below the title.
    pub fn details(&self) -> impl Iterator<Item = String> {
        let parts = [("seen: ", &self.seen), ("to do:", &self.advice)];
        parts.into_iter().filter(|it| !it.1.is_empty()).map(|it| format!("  {} {}", it.0, it.1))
    }
}

pub(super) fn rate(per_second: f64) -> String {
    match per_second > 0.0 && per_second < 10.0 {
        true => format!("{per_second:.1} msg/s"),
        false => format!("{} msg/s", HumanCount(per_second.round() as u64)),
    }
}

/// A duration in its two largest units.
pub(super) fn span(duration: Duration) -> String {
    match duration.as_secs() {
        s @ 0..60 => format!("{s}s"),
        s @ 60..3600 => format!("{}m {}s", s / 60, s % 60),
        s @ 3600..86_400 => format!("{}h {}m", s / 3600, s / 60 % 60),
        s => format!("{}d {}h", s / 86_400, s / 3600 % 24),
    }
}
