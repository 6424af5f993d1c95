//! Builds the report that this daemon publishes for the other members of its group, and joins the
//! reports of all members so that `/status` can show a source as the whole group runs it.

use serde_json::Value;

use super::overview::{DiskWait, Overview, SourceOverview};
use super::report::source_report_with;
use crate::status::group::GroupStatus;
use crate::status::member_report::{MemberPart, MemberReport, combine, condition_with};
use crate::status::{Status, reason};
use crate::time::Now;

/// The feeds that the reports of a group list in all, and at least for each part of a source.
const GROUP_FEEDS: usize = 2_000;
const MIN_FEEDS: usize = 10;
/// Feeds that run and have caught up only fill a part up to this many.
const QUIET_FEEDS: usize = 50;
const MAX_FINDINGS: usize = 50;
const SOURCE_FIELDS: [&str; 10] = [
    "subject",
    "units",
    "totals",
    "findings",
    "feeds",
    "capture",
    "routed",
    "consumer_offsets",
    "readiness",
    "bottleneck",
];
const FEED_FIELDS: [&str; 12] = [
    "upstream",
    "partition",
    "upstream_end",
    "position",
    "lag_messages",
    "lag_seconds",
    "lag_bytes",
    "catch_up_eta_seconds",
    "retention_headroom_seconds",
    "messages_per_second",
    "last_error",
    "last_error_at",
];

/// The report, and whether every shard turns. `None` until the view shows the group.
pub(super) fn member_report(view: &Overview, now: Now) -> Option<(MemberReport, bool)> {
    let group = view.group.as_ref()?;
    let is_live = view.is_live(now.mono);
    let mirrors = view.sources.iter().filter(|source| !source.feeds.is_empty()).count();
    let most_feeds = MIN_FEEDS.max(GROUP_FEEDS / (group.members.len() * mirrors).max(1));
    let parts = view.sources.iter().map(|source| {
        let mut part = part(group, source, now, most_feeds);
        if part.units_digest.is_none() {
            part.status = condition_with(&part.status, &[]);
            part.lag_as_of = None;
            part.failover_loss = None;
        }
        if let Some(DiskWait { state_dir, .. }) = view.hung_disk(now.mono) {
            let detail = format!("{state_dir} does not answer, so its figures are out of date");
            mark_out_of_date(&mut part.status, "disk_hung", &detail, "check that member's disk");
        } else if !is_live {
            let detail = "a shard does not turn, so its figures are out of date";
            let remedy = "restart that member and report it with the log";
            mark_out_of_date(&mut part.status, "shard_stuck", detail, remedy);
        }
        (source.info.key.to_string(), part)
    });
    Some((MemberReport::new(parts.collect(), now), is_live))
}

fn mark_out_of_date(status: &mut Value, reason: &str, detail: &str, remedy: &str) {
    status["status"] = Status::Degraded.as_str().into();
    status["reason"] = reason.into();
    status["detail"] = detail.into();
    status["advice"] = remedy.into();
    status["cause"] = "".into();
    status["remedies"] = vec![remedy].into();
}

/// `None` unless the daemon is a member, and so knows the others.
pub(crate) fn group_view(view: &Overview, source: &SourceOverview, now: Now) -> Option<Value> {
    let group = view.group.as_ref().filter(|it| it.members.iter().any(|it| it.is_self))?;
    combine(group, &source.info.key, Some(&part(group, source, now, 1)), now)
}

/// Only the newest gap and the newest repeat are reported, which keeps the report small.
fn feed_excerpt(feed: &Value) -> Value {
    let mut excerpt = condition_with(feed, &FEED_FIELDS);
    for name in ["recent_gaps", "recent_repeats"] {
        if let Some(newest) = feed[name].as_array().and_then(|records| records.last()) {
            excerpt[name] = vec![newest.clone()].into();
        }
    }
    excerpt
}

fn part(group: &GroupStatus, source: &SourceOverview, now: Now, most_feeds: usize) -> MemberPart {
    let urgency = |at: &usize| {
        let feed = &source.feeds[*at];
        let status = source.feeds[*at].report.condition.status;
        (
            status == Status::Error,
            status != Status::Running,
            feed.lag_messages().unwrap_or(u64::MAX),
        )
    };
    let mut feeds: Vec<usize> = (0..source.feeds.len()).collect();
    feeds.sort_by_cached_key(|at| {
        let feed = &source.feeds[*at].report;
        std::cmp::Reverse((urgency(at), feed.gaps.len() + feed.repeats.len()))
    });
    let behind = feeds.iter().take_while(|at| urgency(at) != (false, false, 0)).count();
    feeds.truncate(behind.max(QUIET_FEEDS).min(most_feeds));
    let all = serde_json::to_value(source_report_with(source, now, feeds.iter().copied()));
    let mut status = condition_with(&all.unwrap_or_default(), &SOURCE_FIELDS);
    for feed in status["feeds"].as_array_mut().into_iter().flatten() {
        *feed = feed_excerpt(feed);
    }
    status["findings"].as_array_mut().into_iter().for_each(|it| it.truncate(MAX_FINDINGS));
    let own = group.members.iter().find(|member| member.is_self);
    let pauses = [reason::PAUSED.code, reason::CUT_OVER.code];
    MemberPart {
        units_digest: own.and_then(|member| member.units_digest(&source.info.key)),
        is_paused: source.conditions().any(|it| pauses.contains(&it.reason)),
        lag_as_of: source.lag_as_of,
        failover_loss: source.failover_loss,
        dead_letters: source.dead_letters.clone(),
        omitted: source.feeds.len() - feeds.len(),
        omitted_behind: behind.saturating_sub(feeds.len()),
        status,
    }
}
