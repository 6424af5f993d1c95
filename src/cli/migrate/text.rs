//! Renders the plan and the result of a migration's pass, as text and as JSON.

use std::cmp::Reverse;

use indicatif::{HumanBytes, HumanCount};
use serde_json::{Value, json};

use crate::cli::report;
use crate::ops::check::online::dry_run::TopicDryRun;
use crate::ops::exit::Exit;
use crate::ops::migrate::MigrationGoal;
use crate::ops::migrate::directory::{MigrationDir, SOURCE};
use crate::ops::migrate::preview::{ClusterFacts, MigrationPreview};
use crate::ops::migrate::summary::PassSummary;
use crate::status::advice::{escape_unprintable, shell_word};
use crate::status::losses::Loss;
use crate::status::readiness::kind;

/// The largest topics are listed, and the others are counted.
const MAX_ROWS: usize = 20;

pub(super) fn preview(preview: &MigrationPreview) -> String {
    let mut text = String::new();
    for (label, cluster) in [("From:", &preview.old), ("To:  ", &preview.new)] {
        text += &format!("{label} {} at {}\n", cluster.dialect, cluster.address);
    }
    let mut topics = Vec::from_iter(&preview.plan.topics);
    topics.sort_by_key(|topic| Reverse(topic.stored_bytes));
    let row = |topic: &&TopicDryRun| {
        let name = escape_unprintable(&topic.name.upstream.to_string());
        let [size, to_copy] =
            [topic.stored_bytes, topic.bytes].map(|it| HumanBytes(it).to_string());
        vec![name, size, topic.messages.to_string(), to_copy]
    };
    let rows = Vec::from_iter(topics.iter().take(MAX_ROWS).map(row));
    text +=
        &format!("\n{}", report::table(&["TOPIC", "SIZE", "MESSAGES TO COPY", "TO COPY"], &rows));
    if topics.len() > MAX_ROWS {
        text += &format!("and {} smaller topics; --json lists all\n", topics.len() - MAX_ROWS);
    }
    let messages = counted(topics.iter().map(|it| it.messages).sum(), "message");
    let bytes = HumanBytes(topics.iter().map(|it| it.bytes).sum());
    text +=
        &format!("{}, with {messages} ({bytes}) to copy\n", counted(topics.len() as u64, "topic"));
    let lists = [
        ("These will not move:", &preview.not_moved),
        ("These must be fixed before --finish:", &preview.obstacles),
    ];
    for (title, lines) in lists.into_iter().filter(|(_, lines)| !lines.is_empty()) {
        text += &format!("\n{title}\n");
        text.extend(lines.iter().map(|line| format!("  - {}\n", escape_unprintable(line))));
    }
    text
}

pub(super) fn summary(
    preview: &MigrationPreview,
    summary: &PassSummary,
    dir: &MigrationDir,
) -> Vec<String> {
    let mut lines = Vec::new();
    if summary.is_dry_run {
        return vec!["This was a dry run, so nothing was changed.".to_owned()];
    }
    if !summary.copy_time.is_zero() {
        let copied = counted(summary.copied_messages, "message");
        let seconds = summary.copy_time.as_secs_f64();
        let equal = HumanCount(summary.compared.equal);
        lines.push(format!("Copied {copied} in {seconds:.1} s, and found {equal} equal."));
    }
    if summary.compared.expired > 0 {
        let expired = counted(summary.compared.expired, "copied message");
        lines.push(format!("Retention has removed {expired} before the comparison."));
    }
    for loss in &summary.losses {
        let count = if loss.count > 0 { counted(loss.count, "message") } else { "messages".into() };
        let verb = if loss.count > 0 { "Lost" } else { "Possibly lost" };
        lines.push(format!("{verb} {count} of {}: {}", loss.subject, loss.last_cause));
    }
    if summary.has_unaccepted_losses() {
        lines.push("To go on without them, repeat this command with --accept-loss.".to_owned());
    }
    lines.extend(warnings(preview, summary).iter().map(|it| format!("warning: {it}")));
    match (summary.goal, summary.exit()) {
        (MigrationGoal::Finish, Exit::Ok) => lines.extend(finished(preview, summary, dir)),
        (MigrationGoal::OnePass, Exit::Ok) => lines.push(
            "This pass is complete. Repeat the command at will. To move the clients, stop them and \
             add --finish."
                .to_owned(),
        ),
        _ => {}
    }
    lines
}

fn finished(preview: &MigrationPreview, summary: &PassSummary, dir: &MigrationDir) -> Vec<String> {
    let mut lines = Vec::new();
    let topics = counted(summary.topics as u64, "topic");
    let messages = counted(summary.messages, "message");
    if let Some(groups) = groups(summary) {
        let groups = counted(groups as u64, "consumer group");
        lines.push(format!("Moved {topics}, {messages} and {groups}."));
        lines.push(format!("Now start the clients on {}.", preview.new.address));
    } else {
        lines.push(format!("An earlier run has moved {topics} and {messages}."));
        let again = dir.how_to_finish_again();
        lines.push(format!("This run has copied nothing, not even permissions. {again}"));
    }
    lines.push(way_back(preview, dir));
    lines
}

/// Leaves out the cutover's warning about consumers outside groups, which the plan has shown.
fn warnings(preview: &MigrationPreview, summary: &PassSummary) -> Vec<String> {
    let exclusions = preview.plan.selected.unmatched_exclusions.iter().map(|it| it.0.clone());
    let mut all = Vec::from_iter(exclusions.chain(summary.warnings.iter().cloned()));
    if let Some(cutover) = &summary.cutover {
        let shown =
            cutover.readiness.warnings.iter().find(|it| it.kind == kind::STANDALONE_CONSUMERS);
        let is_new = |warning: &String| shown.is_none_or(|it| it.detail != *warning);
        all.extend(cutover.all_warnings().into_iter().filter(is_new));
    }
    all
}

fn groups(summary: &PassSummary) -> Option<usize> {
    summary.cutover.as_ref()?.synced_groups()
}

fn way_back(preview: &MigrationPreview, dir: &MigrationDir) -> String {
    let unchanged = "To go back, start the clients on the old cluster, which was not changed.";
    let file = shell_word(&dir.config_file().to_string_lossy());
    match preview.old.dialect.is_translated() {
        false => format!(
            "{unchanged} If they have written to the new one, first copy their messages back: run \
             `tidegate failback {SOURCE} --config {file}` and `tidegate run --config {file}`, and \
             in another terminal `tidegate cutover {SOURCE} --config {file}`."
        ),
        true => format!(
            "{unchanged} What they write to the new one cannot be copied back, because Tidegate \
             does not write to {}.",
            preview.old.dialect
        ),
    }
}

pub(super) fn json(preview: &MigrationPreview, summary: &PassSummary, dir: &MigrationDir) -> Value {
    let cluster =
        |it: &ClusterFacts| json!({"address": it.address, "version": it.dialect.to_string()});
    let topic = |it: &TopicDryRun| {
        let name = &it.name.upstream;
        json!({
            "stream": *name.stream, "topic": *name.topic, "bytes": it.stored_bytes,
            "messages_to_copy": it.messages, "bytes_to_copy": it.bytes,
        })
    };
    let losses = summary.losses.iter().map(|it| {
        let Loss { reason, subject, count, last_cause, .. } = it;
        json!({"reason": reason, "subject": subject, "count": count, "cause": last_cause})
    });
    let is_finished = summary.result() == "cut_over";
    json!({
        "result": summary.result(),
        "dry_run": summary.is_dry_run,
        "config": dir.config_file(),
        "from": cluster(&preview.old),
        "to": cluster(&preview.new),
        "plan": Vec::from_iter(preview.plan.topics.iter().map(topic)),
        "not_moved": preview.not_moved,
        "obstacles": preview.obstacles,
        "pass": {
            "copied_messages": summary.copied_messages,
            "copy_seconds": summary.copy_time.as_secs_f64(),
            "equal_messages": summary.compared.equal,
            "expired_messages": summary.compared.expired,
        },
        "moved": {
            "topics": summary.topics,
            "messages": summary.messages,
            "groups": groups(summary),
        },
        "losses": Vec::from_iter(losses),
        "warnings": warnings(preview, summary),
        "way_back": is_finished.then(|| way_back(preview, dir)),
        "failure": summary.failure.as_ref().map(|(_, why)| why),
    })
}

/// For example "1 topic" or "1,200 topics".
fn counted(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", HumanCount(count), if count == 1 { "" } else { "s" })
}
