//! `tidegate status`: the sources of a running daemon, and what to fix.

use std::time::Duration;

use clap::Args;
use serde_json::Value;

use super::client::DaemonClient;
use super::model::{Condition, Report, Source, Units};
use super::tables::{self, TextTable};
use super::target::TargetArgs;
use super::{Error, gaps, nodes, problems, snapshots, wait};
use crate::cli::{Exit, report};
use crate::config::value;
use crate::status::Status;
use crate::status::failover::LossReport;
use crate::status::readiness::ConcernKind;
use crate::status::reason::{CUT_OVER, UPSTREAM_ONE_NODE};

/// The partitions, destinations or snapshots that are printed.
const MAX_DETAILS: usize = 50;
/// The routing rules that are printed for each source, unless one source was asked for.
const MAX_RULES: usize = 10;

/// The arguments of `status`.
#[derive(Debug, Args)]
pub(in crate::cli) struct StatusArgs {
    /// Show only this source, with its partitions or destinations
    source: Option<String>,
    #[command(flatten)]
    target: TargetArgs,
    /// Wait until the lag is zero, snapshots are done, and everything now upstream has been
    /// delivered
    #[arg(long)]
    wait_caught_up: bool,
    /// Give up waiting after this time, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = value::duration)]
    #[arg(requires = "wait_caught_up")]
    timeout: Option<Duration>,
    /// Another member's admin interface, for a group with members of older releases; repeatable
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', requires = "wait_caught_up")]
    member: Vec<String>,
    /// Print the daemon's status as JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) fn run(args: &StatusArgs) -> Result<Exit, Error> {
    let client = DaemonClient::new(&args.target)?;
    let key = args.source.as_deref();
    let members = args.member.iter().map(|address| client.member(address));
    let members = members.collect::<Result<Vec<_>, _>>()?;
    let (status, body) = match args.wait_caught_up {
        true => wait::run(&client, &members, key, args.timeout)?,
        false => client.status(None)?,
    };
    let status = status.cover_group();
    let sources = status.select(key)?;
    if args.json {
        report::out(&json(&body, key));
    } else {
        let details = match (key, sources) {
            (Some(key), [source]) if source.feeds.is_empty() => {
                Some(tables::destinations(&status, &client.destinations(key)?))
            }
            (Some(_), [source]) => Some(tables::partitions(&status, source)),
            _ => None,
        };
        report::out(&text(&status, sources, details));
    }
    // The wait asks only about the owners, whatever a member without units reports.
    let has_caught_up = args.wait_caught_up
        && sources.iter().all(|it| it.whole.is_some() && it.condition.is(Status::Running));
    Ok(if has_caught_up { Exit::Ok } else { exit(&status, sources) })
}

/// A daemon that is not live keeps showing the state that its sources had.
fn exit(status: &Report, sources: &[Source]) -> Exit {
    let all_run = sources.iter().all(Source::is_healthy);
    if all_run && status.is_live() { Exit::Ok } else { Exit::Findings }
}

/// The body of `/status` with the selected sources, and with the fields that we do not know.
fn json(body: &[u8], key: Option<&str>) -> String {
    let mut status: Value = serde_json::from_slice(body).unwrap_or_default();
    if let (Some(key), Some(Value::Array(sources))) = (key, status.get_mut("sources")) {
        sources.retain(|source| source["key"] == key);
    }
    status.to_string()
}

fn text(status: &Report, sources: &[Source], mut details: Option<TextTable>) -> String {
    let only = sources.first().filter(|_| details.is_some()).map(|source| &source.key);
    let more = details.as_ref().map_or(0, |it| it.rows.len().saturating_sub(MAX_DETAILS));
    details.iter_mut().for_each(|it| it.rows.truncate(MAX_DETAILS));
    let snapshots = match details {
        Some(_) => snapshots::table(sources, MAX_DETAILS),
        None => snapshots::overview(sources),
    };
    let rules =
        tables::rules(status, sources, if details.is_some() { MAX_DETAILS } else { MAX_RULES });
    let shown = [with_directions(status, sources), tables::backlogs(sources), snapshots, rules];
    let block = |it: TextTable| {
        (!it.rows.is_empty()).then(|| report::table(it.head, &it.rows).trim_end().to_owned())
    };
    let mut blocks =
        Vec::from_iter(status.group.as_ref().map(|it| it.heading(status.is_partial())));
    blocks.extend(shown.into_iter().chain(details).filter_map(block));
    blocks.extend((more > 0).then(|| format!("{more} more rows; --json shows all")));
    let omitted = only.and(sources.first()).and_then(|it| Some(it.whole.as_ref()?.feeds_omitted));
    let omitted = omitted.filter(|count| *count > 0);
    blocks
        .extend(omitted.map(|it| format!("{it} more partitions are listed only by their owners")));
    let losses: Vec<_> = sources.iter().filter_map(failover_loss).collect();
    blocks.extend((!losses.is_empty()).then(|| losses.join("\n")));
    blocks.extend(block(tables::traffic(status)));
    blocks.extend(nodes::blocks(status));
    let group = status.group.iter().flat_map(|it| [it.members(), it.owners(only)]);
    blocks.extend(group.filter_map(block));
    let problems = problems::daemon_problems(status).chain(problems::of_all(status, sources));
    blocks.extend(problems.map(|problem| problem.text()));
    blocks.extend(sources.iter().filter_map(|source| {
        let Condition { reason, detail, advice, .. } = source.bottleneck.as_ref()?;
        Some(format!("{} is limited by {reason}: {detail}\n  to do: {advice}", source.key))
    }));
    blocks.extend(sources.iter().flat_map(|source| gaps::blocks(status, source)));
    blocks.extend(sources.iter().filter_map(durability_warning));
    blocks.extend(sources.iter().filter_map(readiness));
    blocks.extend(super::reload::refusal(status.daemon.last_reload.as_ref()));
    blocks.join("\n\n")
}

/// The table of sources. If one is a mirror, a last column says which way it copies.
fn with_directions(status: &Report, sources: &[Source]) -> TextTable {
    const HEAD: [&str; 8] =
        ["SOURCE", "KIND", "STATE", "RATE", "LAG", "MESSAGES", "GAPS", "DIRECTION"];
    const GROUP_HEAD: [&str; 9] =
        ["SOURCE", "KIND", "STATE", "RATE", "LAG", "MESSAGES", "GAPS", "OWNED", "DIRECTION"];
    let is_mirror = |source: &Source| *source.kind == *"iggy" && !source.from.is_empty();
    let mut table = tables::sources(status, sources);
    if sources.iter().any(is_mirror) {
        table.head = if status.group.is_some() { &GROUP_HEAD } else { &HEAD };
        for (row, source) in table.rows.iter_mut().zip(sources) {
            let from = if source.kind.starts_with("iggy") { &*source.from } else { "" };
            row.push(format!("{from} → {}", source.to).trim_start().to_owned());
        }
    }
    table
}

/// Says what a failover to the destination of a mirror would lose, until it is cut over.
fn failover_loss(source: &Source) -> Option<String> {
    let is_here = source.whole.is_some() || !source.units.is_some_and(Units::is_elsewhere);
    let is_standby = *source.kind == *"iggy" && *source.condition.reason != *CUT_OVER.code;
    let loss = LossReport {
        failover_loss_seconds: source.totals.failover_loss_seconds?,
        failover_loss_messages: source.totals.failover_loss_messages,
    };
    let mut line = format!("{}: {}", source.key, loss.text());
    if source.findings.iter().any(|it| *it.condition.reason == *UPSTREAM_ONE_NODE.code) {
        line += &format!("; this rests on one node of {}", source.from);
    }
    if source.consumer_offsets.is_none() && !source.feeds.is_empty() {
        line += &format!(
            "\n{}: consumer groups would start over on {}, because their offsets are not synced \
             (sync_consumer_offsets is off)",
            source.key, source.to
        );
    }
    (is_here && is_standby).then_some(line)
}

/// Names the destinations of a routed source that can lose acked messages in a crash.
fn durability_warning(source: &Source) -> Option<String> {
    let topics = Some(&source.routed()?.routing.not_durable).filter(|all| !all.is_empty())?;
    let mut names: Vec<_> = topics.iter().take(MAX_DETAILS).map(ToString::to_string).collect();
    let more = topics.len() - names.len();
    names.extend((more > 0).then(|| format!("and {more} more")));
    Some(format!(
        "{}: warning (not_durable), {}\n  seen:  Iggy acks these topics from memory, so a crash of \
         the server can lose acked messages\n  to do: send to a new topic with durability = \
         \"persisted\"\n     or: accept that risk with require_durable = \"off\"",
        source.key,
        names.join(", ")
    ))
}

/// What stands between the clients and a move. It no longer matters after a cutover.
fn readiness(source: &Source) -> Option<String> {
    let lists =
        [("obstacle", &source.readiness.obstacles), ("warning", &source.readiness.warnings)];
    // Every mirror has the first warning, and the other two only repeat an outage, unless they are
    // about particular groups.
    let hidden: &[ConcernKind] = match problems::has_outage(source) {
        true => &[ConcernKind::StandaloneConsumers, ConcernKind::Offsets, ConcernKind::CheckFailed],
        false => &[ConcernKind::StandaloneConsumers],
    };
    let lines = lists.into_iter().flat_map(|(label, list)| {
        let is_hidden = move |code: &str| hidden.iter().any(|kind| kind.to_string() == code);
        let shown = list.iter().filter(move |it| it.groups > 0 || !is_hidden(&it.kind));
        shown.map(move |concern| format!("\n  {label} ({}): {}", concern.kind, concern.detail))
    });
    let lines: String = lines.collect();
    let is_shown = !lines.is_empty() && *source.condition.reason != *CUT_OVER.code;
    is_shown.then(|| format!("{}: before a cutover{lines}", source.key))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::fixture::{capture, gateway_report, member_report, mirror, report, set};
    use super::*;

    #[test]
    fn each_reason_is_shown_once_with_its_fix() {
        let mut orders = mirror(&[Some(0), Some(5), Some(7)], Some(1));
        set(&mut orders, "Error", "diverged");
        set(&mut orders["feeds"][1], "Error", "diverged");
        set(&mut orders["feeds"][2], "Error", "diverged");
        orders["findings"] = json!([{"topic": {"stream": "a", "topic": "b\n\u{1b}[2J"}}]);
        set(&mut orders["findings"][0], "Degraded", "waiting_upstream");
        orders["findings"][0]["detail"] = "gone; to do: fix waiting_upstream".into();
        orders["findings"][0]["seen"] = "gone".into();
        let status = report([orders, capture(16, 16, Some(2))]);
        let expected = r"SOURCE  KIND          STATE    RATE         LAG         MESSAGES  GAPS
orders  iggy          Error    1,235 msg/s  12 msg             0     0
shop    postgres_cdc  Running  1,235 msg/s  0 B of WAL         0     0

orders: Error (diverged) for 1m 30s, shop/events partition 1 and 1 more
  seen:  the facts
  to do: fix diverged

orders: Degraded (waiting_upstream), a/b\n\u{1b}[2J
  seen:  gone
  to do: fix waiting_upstream";
        assert_eq!(text(&status, &status.sources, None), expected);
        assert_eq!(exit(&status, &status.sources), Exit::Findings);
        assert_eq!(exit(&status, &status.sources[1..]), Exit::Ok);
    }

    #[test]
    fn an_outage_is_shown_once_for_all_that_it_stops() {
        let standby = |key: &str| {
            let mut source = mirror(&[Some(0), Some(0)], Some(1));
            source["key"] = key.into();
            source["from"] = "east".into();
            source["to"] = "west".into();
            source["findings"] = json!([{}, {"topic": {"stream": "a", "topic": "b"}}, {}]);
            for part in ["", "/feeds/0", "/feeds/1", "/findings/0", "/findings/1"] {
                let condition = source.pointer_mut(part).unwrap();
                set(condition, "Degraded", "upstream_unreachable");
                condition["detail"] = format!("{part}: refused").into();
                condition["cause"] = "the daemon cannot reach east".into();
                condition["remedies"] = json!(["start east", format!("cut {key} over")]);
            }
            set(&mut source["findings"][2], "Running", "offsets_not_synced");
            source["readiness"] = json!({
                "obstacles": [{"kind": "offsets", "detail": "refused"}],
                "warnings": [{"kind": "standalone_consumers", "detail": "always"}],
            });
            source
        };
        let status = report([standby("dr"), standby("logs")]);
        let shown = text(&status, &status.sources, None);
        let expected = "east → west

dr, logs: Degraded (upstream_unreachable)
  cause: the daemon cannot reach east
  seen:  /findings/0: refused
  to do: start east
     or: cut dr over
     or: cut logs over";
        assert!(shown.ends_with(expected), "{shown}");
    }

    #[test]
    fn a_thousand_topics_are_shown_worst_first_on_one_page() {
        let mut orders = mirror(&[Some(1); 1000], Some(1));
        for part in ["/totals", "/feeds/700"] {
            let part = orders.pointer_mut(part).unwrap();
            part["lag_seconds"] = 7300.5.into();
            part["lag_bytes"] = 2048.into();
            part["retention_headroom_seconds"] = 90.into();
        }
        let topic = json!({"stream": "a", "topic": "b"});
        let finding = json!({"status": "Degraded", "reason": "waiting_upstream", "topic": topic});
        orders["findings"] = vec![finding; 500].into();
        let status = report([orders]);
        let partitions = tables::partitions(&status, &status.sources[0]);
        assert_eq!(partitions.rows[0][1], "700");
        let text = text(&status, &status.sources, Some(partitions));
        for words in ["orders  2h 1m  2.00 KiB  -     1m 30s", "950 more rows", "and 499 more"] {
            assert!(text.contains(words), "{words}: {text}");
        }
        assert!(text.lines().count() < 70, "{text}");
    }

    #[test]
    fn a_member_shows_its_group_and_says_whose_figures_these_are() {
        let owners: &[&[u32]] = &[&[0, 1, 2, 5], &[3], &[]];
        let status = member_report(mirror(&[Some(7)], Some(1)), 1, owners, &[4]);
        let expected = "\
member m1 of group dr: states and figures count only the units that it owns

SOURCE  KIND  STATE    RATE         LAG    MESSAGES  GAPS  OWNED
orders  iggy  Running  1,235 msg/s  7 msg         0     0  1 of 6

MEMBER  UNITS  VERSION  ADMIN          HOME          NOTE
m0          4  9.0.0    10.0.0.0:8099  host0:/state
m1          1  9.0.0    10.0.0.1:8099  host1:/state  this member
m2          0  9.0.0    10.0.0.2:8099  host2:/state

OWNER   SOURCE  PARTITIONS
(none)  orders  shop/events: 4
m0      orders  shop/events: 0-2, 5
m1      orders  shop/events: 3";
        assert_eq!(text(&status, &status.sources, None), expected);

        let mut standby = mirror(&[], None);
        set(&mut standby, "Running", "standby");
        let status = member_report(standby, 2, owners, &[]);
        let text = text(&status, &status.sources, None);
        assert!(text.contains("orders  iggy  Running (standby)  -     - "), "{text}");
        assert!(!text.contains("to do"), "{text}");
        assert_eq!(exit(&status, &status.sources), Exit::Ok);
    }

    #[test]
    fn the_ratio_and_the_bytes_saved_are_shown_only_with_a_gateway() {
        let mut status = gateway_report();
        let expected = "
CLUSTER  SENT      RECEIVED  SENDING  RECEIVING  RATIO  SAVED
east     1.00 KiB  5.00 GiB  0 B/s    0 B/s      -      -
west     1.00 GiB  1.00 KiB  0 B/s    0 B/s      5.0x   4.00 GiB";
        let shown = text(&status, &status.sources, None);
        assert!(shown.ends_with(expected), "{shown}");
        status.clusters.pop();
        let shown = text(&status, &status.sources, None);
        assert!(shown.contains("RECEIVING\neast") && shown.ends_with("0 B/s"), "{shown}");
    }

    #[test]
    fn a_mirror_without_the_offset_sync_says_that_groups_would_start_over() {
        for syncs in [false, true] {
            let mut orders = mirror(&[Some(0)], Some(1));
            orders["totals"]["failover_loss_seconds"] = json!(0.5);
            orders["consumer_offsets"] = if syncs { json!({}) } else { Value::Null };
            let status = report([orders]);
            assert_eq!(text(&status, &status.sources, None).contains("start over"), !syncs);
        }
    }

    #[test]
    fn a_stuck_shard_is_a_problem_although_its_sources_show_running() {
        let mut status = report([mirror(&[Some(0)], Some(1))]);
        status.shards[0].live = false;
        assert!(text(&status, &status.sources, None).contains("shard 0: Error (shard_stuck)"));
        assert_eq!(exit(&status, &status.sources), Exit::Findings);
    }

    #[test]
    fn json_keeps_unknown_fields_and_every_name() {
        let kept = json!({"key": "a", "newer": "\u{9b}\u{7f}\u{202e}\n"});
        let body = json!({"sources": [kept, {"key": "b"}]}).to_string();
        let printed = crate::ops::text::printable(&json(body.as_bytes(), Some("a")));
        assert!(printed.is_ascii() && !printed.contains(char::is_control), "{printed}");
        assert_eq!(printed.parse::<Value>().unwrap(), json!({"sources": [kept]}));
    }
}
