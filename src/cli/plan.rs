//! `tidegate plan`: the arguments and the output. [`crate::ops::plan`] does the work.

use std::cmp::Reverse;
use std::path::PathBuf;

use clap::Args;
use indicatif::{HumanBytes, HumanCount};
use serde::Serialize;
use serde_json::{Value, json};

use super::report;
use crate::batch::TopicName;
use crate::batch::escape_unprintable;
use crate::ops::check::online::dry_run::{MirrorDryRun, TopicAction, TopicDryRun};
use crate::ops::exit::Exit;
use crate::ops::finding::Finding;
use crate::ops::plan::plan;
use crate::status::readiness::CutoverReadiness;

/// The rows of each list that are printed without `--all`.
const MAX_ROWS: usize = 50;

#[derive(Debug, Args)]
pub(super) struct PlanArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Show only this mirror
    #[arg(long, value_name = "SOURCE")]
    source: Option<String>,
    /// Print every topic, not only the first 50 of each list
    #[arg(long)]
    all: bool,
    /// Print the whole plan as one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Default, Serialize)]
struct PlanTotals {
    topics: usize,
    create: usize,
    grow: usize,
    change_options: usize,
    blocked: usize,
    refused: usize,
    skipped: usize,
    excluded: usize,
    messages: u64,
    bytes: u64,
}

pub(super) fn run(args: &PlanArgs) -> Exit {
    let config = match crate::ops::state::saved::load_config(&args.config) {
        Ok(config) => crate::ops::state::saved::without_cut_over(config),
        Err(errors) => return report::fail_config(args.json, &errors),
    };
    let (mirrors, reports): (Vec<_>, Vec<_>) = match plan(&config, args.source.as_deref()) {
        Ok(both) => both.into_iter().unzip(),
        Err((exit, why)) => return report::fail(args.json, exit, &why),
    };
    let totals = PlanTotals::of(&mirrors);
    let each = mirrors.iter().zip(reports.iter().map(Option::as_ref));
    if args.json {
        let sources: Vec<Value> = each.map(|(it, ready)| source_json(it, ready)).collect();
        report::out(&json!({"sources": sources, "totals": totals}).to_string());
    } else {
        let most = if args.all { usize::MAX } else { MAX_ROWS };
        each.for_each(|(mirror, readiness)| report::out(&source_text(mirror, readiness, most)));
        if mirrors.len() > 1 {
            report::out(&format!("total: {}", totals.text()));
        }
    }
    if totals.blocked + totals.refused == 0 { Exit::Ok } else { Exit::Findings }
}

impl PlanTotals {
    fn of(mirrors: &[MirrorDryRun]) -> PlanTotals {
        let mut sum = PlanTotals::default();
        for MirrorDryRun { selected, topics } in mirrors {
            let count = |action| topics.iter().filter(|it| it.action == action).count();
            sum.topics += topics.len();
            sum.create += count(TopicAction::Create);
            sum.grow += count(TopicAction::Grow);
            sum.blocked += count(TopicAction::Blocked);
            sum.refused += selected.refused.len();
            sum.skipped += selected.skipped.len();
            sum.excluded += selected.excluded.len();
            for topic in topics {
                sum.change_options += usize::from(topic.options.iter().any(|it| it.changed));
                sum.messages = sum.messages.saturating_add(topic.messages);
                sum.bytes = sum.bytes.saturating_add(topic.bytes);
            }
        }
        sum
    }

    fn text(&self) -> String {
        let counts = [
            (self.create, "to create"),
            (self.grow, "to grow"),
            (self.change_options, "with options to change"),
            (self.blocked, "blocked"),
            (self.refused, "refused"),
            (self.skipped, "skipped"),
            (self.excluded, "excluded"),
        ];
        let mut parts = vec![format!("{} selected", self.topics)];
        parts.extend(counts.iter().filter(|it| it.0 > 0).map(|(n, what)| format!("{n} {what}")));
        let messages = HumanCount(self.messages);
        let bytes = HumanBytes(self.bytes);
        format!("{}; {messages} messages to copy, about {bytes}", parts.join(", "))
    }
}

fn action_name(action: TopicAction) -> &'static str {
    match action {
        TopicAction::Blocked => "blocked",
        TopicAction::Create => "create",
        TopicAction::Grow => "grow",
        TopicAction::Keep => "keep",
    }
}

/// The topics that are not copied, by kind, each with the explanation.
fn left_out(mirror: &MirrorDryRun) -> [(&'static str, Vec<(&TopicName, &str)>); 4] {
    let it = &mirror.selected;
    [
        ("refused", it.refused.iter().map(|it| (&it.upstream, &*it.why)).collect()),
        ("skipped", it.skipped.iter().map(|(name, why)| (name, &**why)).collect()),
        ("deleted", it.deleted.iter().map(|it| (&it.upstream, "its copy is kept")).collect()),
        ("excluded", it.excluded.iter().map(|name| (name, "exclude matches it")).collect()),
    ]
}

fn source_json(mirror: &MirrorDryRun, readiness: Option<&CutoverReadiness>) -> Value {
    let name = |it: &TopicName| json!({"stream": &*it.stream, "topic": &*it.topic});
    let topic = |it: &TopicDryRun| {
        json!({
            "upstream": name(&it.name.upstream),
            "downstream": name(&it.name.downstream),
            "action": action_name(it.action),
            "problem": it.problem,
            "new_partitions": it.new_partitions,
            "options": it.options,
            "messages": it.messages,
            "bytes": it.bytes,
        })
    };
    let plan = &mirror.selected.plan;
    let totals = PlanTotals::of(std::slice::from_ref(mirror));
    let mut object = json!({"key": &*plan.key, "from": &*plan.from.key, "to": &*plan.to.key});
    object["topics"] = mirror.topics.iter().map(topic).collect();
    for (kind, list) in left_out(mirror) {
        object[kind] = list.iter().map(|it| json!({"upstream": name(it.0), "why": it.1})).collect();
    }
    object["warnings"] = mirror.selected.second_copies.iter().map(Finding::json).collect();
    object["readiness"] = json!(readiness);
    object["totals"] = json!(totals);
    object
}

fn source_text(mirror: &MirrorDryRun, readiness: Option<&CutoverReadiness>, most: usize) -> String {
    let plan = &mirror.selected.plan;
    let mut text = format!("{}: {} -> {}\n", plan.key, plan.from.key, plan.to.key);
    let more = |count: usize, what: &str| match count.saturating_sub(most) {
        0 => String::new(),
        more => format!("{more} more {what}; --all shows them\n"),
    };
    let mut topics: Vec<_> = mirror.topics.iter().collect();
    topics.sort_by_key(|it| (it.action, it.options.is_empty(), Reverse(it.bytes)));
    let rows: Vec<_> = topics.iter().take(most).map(|it| row(it)).collect();
    if !rows.is_empty() {
        let head = ["ACTION", "UPSTREAM", "DESTINATION", "MESSAGES", "~SIZE", "DETAILS"];
        text += &(report::table(&head, &rows) + &more(topics.len(), "topics"));
    }
    for (kind, list) in left_out(mirror) {
        for (name, why) in list.iter().take(most) {
            text += &(escape_unprintable(&format!("{kind}: {name:#}: {why}")) + "\n");
        }
        text += &more(list.len(), kind);
    }
    if let Some(Finding { seen, advice, .. }) = &mirror.selected.second_copies {
        text += &(escape_unprintable(&format!("warning: {seen}; {advice}")) + "\n");
    }
    let lists = readiness.map(|it| [("obstacle", &it.obstacles), ("warning", &it.warnings)]);
    for (label, list) in lists.into_iter().flatten() {
        for it in list.iter().take(most) {
            text += &(escape_unprintable(&format!("cutover {label} ({}): {}", it.kind, it.detail))
                + "\n");
        }
        text += &more(list.len(), &format!("{label}s"));
    }
    text + &format!("{}: {}", plan.key, PlanTotals::of(std::slice::from_ref(mirror)).text())
}

fn row(topic: &TopicDryRun) -> Vec<String> {
    let mut details: Vec<String> = topic.problem.iter().cloned().collect();
    if topic.new_partitions > 0 {
        details.push(format!("partitions +{}", topic.new_partitions));
    }
    details.extend(topic.options.iter().map(|it| match it.changed {
        true => format!("{} {} -> {}", it.key, it.destination, it.upstream),
        false => format!("{} stays {} (upstream {})", it.key, it.destination, it.upstream),
    }));
    let cells = [
        action_name(topic.action).to_owned(),
        format!("{:#}", topic.name.upstream),
        format!("{:#}", topic.name.downstream),
        topic.messages.to_string(),
        HumanBytes(topic.bytes).to_string(),
        details.join(", "),
    ];
    // A name from a server must not start a line of its own.
    cells.iter().map(|cell| escape_unprintable(cell)).collect()
}
