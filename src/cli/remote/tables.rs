//! The tables that `status` and `top` both show, as plain strings.

use std::cmp::Reverse;
use std::time::Duration;

use indicatif::{HumanBytes, HumanCount};

use super::gaps;
use super::lag::{Lag, Unit};
use super::model::{Backlog, Destination, Feed, Report, Routing, Source, Units};
use super::problems::is_standby;
pub(super) use super::problems::{daemon_problems, outcomes, problems};
use crate::status::Status;

pub(super) struct TextTable {
    pub head: &'static [&'static str],
    pub rows: Vec<Vec<String>>,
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
            gaps::count(source).to_string(),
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

/// The daemon lists the worst destinations first. Of many, only a few of those keep their places
/// and the busiest follow, so that a table which is cut short shows both.
fn by_relevance(destinations: &[Destination]) -> Vec<&Destination> {
    const FEW: usize = 10;
    let mut all = Vec::from_iter(destinations);
    if all.len() > 2 * FEW {
        let is_troubled = |it: &&Destination| it.waiting_bytes > 0 || !it.last_error.is_empty();
        let first = all[..FEW].iter().rposition(is_troubled).map_or(0, |last| last + 1);
        all[first..].sort_by_key(|it| Reverse(it.messages));
    }
    all
}

pub(super) fn destinations(report: &Report, destinations: &[Destination]) -> TextTable {
    let row = |it: &Destination| {
        let state = match (&*it.health, &*it.state) {
            (health, state) if health == state || health.is_empty() => state.to_owned(),
            (health, "ready") => health.to_owned(),
            (health, state) => format!("{health} ({state})"),
        };
        let age = it.last_error_at.as_ref().and_then(|at| report.age(at));
        let age = age.map(|age| format!("{} ago: ", span(age))).unwrap_or_default();
        vec![
            it.topic.to_string(),
            state,
            it.breaker.to_string(),
            it.messages.to_string(),
            HumanBytes(it.waiting_bytes).to_string(),
            format!("{age}{}", it.last_error),
        ]
    };
    let head = &["DESTINATION", "STATE", "BREAKER", "MESSAGES", "WAITING", "LAST ERROR"];
    TextTable { head, rows: by_relevance(destinations).into_iter().map(row).collect() }
}

/// The routing rules of these sources, up to `max_rows` of each.
pub(super) fn rules(report: &Report, sources: &[Source], max_rows: usize) -> TextTable {
    let mut rows = Vec::new();
    for source in sources {
        let Some(Routing { rules, counting_since, .. }) = source.routed().map(|it| &it.routing)
        else {
            continue;
        };
        let period = report.age(counting_since).map(span).unwrap_or_default();
        let key = source.key.to_string();
        rows.extend(rules.iter().take(max_rows).map(|it| {
            let undecided =
                it.undecided.iter().map(|(cause, n)| format!(", {n} undecided ({cause})"));
            let counts = format!("{}{}", it.messages, String::from_iter(undecided));
            vec![
                key.clone(),
                it.rule.to_string(),
                it.action.to_string(),
                counts,
                period.clone(),
                it.when.to_string(),
            ]
        }));
        if rules.len() > max_rows {
            let more = format!("{} more rules; --json shows all", rules.len() - max_rows);
            rows.push(vec![key, String::new(), more, String::new()]);
        }
    }
    TextTable { head: &["SOURCE", "RULE", "ACTION", "MATCHED", "IN THE LAST", "WHEN"], rows }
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
