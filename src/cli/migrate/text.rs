//! Renders the plan and the result of a migration's pass, as text and as JSON.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use indicatif::{HumanBytes, HumanCount};
use serde_json::{Value, json};

use crate::batch::escape_unprintable;
use crate::cli::report;
use crate::ops::check::online::dry_run::TopicDryRun;
use crate::ops::exit::Exit;
use crate::ops::migrate::MigrationGoal;
use crate::ops::migrate::directory::{MigrationDir, SOURCE};
use crate::ops::migrate::preview::{ClusterFacts, MigrationPreview};
use crate::ops::migrate::summary::PassSummary;
use crate::status::advice::shell_word;
use crate::status::losses::Loss;
use crate::status::readiness::{ConcernKind, CutoverReadiness};

/// The largest topics are listed, and the others are counted.
const MAX_ROWS: usize = 20;

pub(super) fn preview(preview: &MigrationPreview, remembered: &[String]) -> String {
    let mut text = String::new();
    for (label, cluster) in [("From:", &preview.old), ("To:  ", &preview.new)] {
        text += &format!("{label} {} at {}\n", cluster.dialect, cluster.address);
    }
    if !remembered.is_empty() {
        text += &format!("Remembered from an earlier run: {}\n", remembered.join(" "));
    }
    let mut topics = Vec::from_iter(&preview.plan.topics);
    topics.sort_by_key(|topic| Reverse(topic.stored_bytes));
    let row = |topic: &&TopicDryRun| {
        let name = format!("{:#}", topic.name.upstream);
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
    let users = Vec::from_iter(preview.users.missing.iter().map(|(name, _)| format!("{name:?}")));
    if !users.is_empty() {
        text += &format!("Users to create: {}\n", users.join(", "));
    }
    if !preview.to_adopt.is_empty() {
        let topics = counted(preview.to_adopt.len() as u64, "topic");
        text += &format!("The copy of {topics} has begun, and a pass will find where it ends.\n");
    }
    text += "\nThese will not move:\n";
    text.extend(preview.limits().iter().map(|line| format!("  - {}\n", escape_unprintable(line))));
    text
}

/// One line for each difference, and then one for the remedy of each kind that is not accepted.
pub(super) fn differences(report: &CutoverReadiness) -> Vec<String> {
    let mut lines = Vec::from_iter(report.entries().map(|(is_obstacle, it)| {
        let accepted = if is_obstacle { "" } else { " (accepted)" };
        format!("  {}{accepted}: {}", it.kind, escape_unprintable(&it.seen))
    }));
    if !lines.is_empty() {
        let title = "Differences between the old cluster (upstream) and the new one (destination):";
        lines.insert(0, title.to_owned());
    }
    let open = report.obstacles.iter().filter(|it| !it.is_failure());
    let kinds = BTreeSet::from_iter(open.map(|it| it.kind));
    if !kinds.is_empty() {
        lines.push("--finish refuses until each kind is removed or accepted:".to_owned());
        lines.extend(kinds.iter().map(|kind| format!("  --accept-risk {kind}, {}", remedy(*kind))));
    }
    lines
}

/// Follows the option that accepts the difference.
fn remedy(kind: ConcernKind) -> &'static str {
    use ConcernKind::*;
    match kind {
        ConsumerUnknown => "or forget all names with --consumer '', and give the right ones",
        CopiesDropped => {
            "if nobody needs those messages; or raise the topic's limits on the old cluster, and \
             migrate to an empty one"
        }
        GroupAhead | GroupOnlyAtDestination | Offsets => {
            "or, if only a test has used that consumer on the new cluster, stop it and delete its \
             offsets there; a group that is deleted loses its id"
        }
        IdsDiffer => "if all clients use names; or migrate to an empty cluster",
        OffsetsShift => "if no client keeps offsets outside Iggy; the stored ones are translated",
        OptionsDiffer => {
            "or set the option on the new cluster; if that is refused, delete the topic there \
             while it is empty"
        }
        PartitionCount => "once the consumers have read to the end on the old cluster",
        UnreadMissing => "or let the consumer read those messages on the old cluster",
        PasswordDiffers => {
            "if no client needs the old password; or correct it in --users or on the new cluster"
        }
        Permissions | UsersOnlyAtDestination => "or correct that user's grants on the new cluster",
        PermissionsUnchecked | TopicsUnchecked | StreamsMissing => {
            "or name users in --from and --to who have the global permissions that are missing"
        }
        TokensMissing => "or create a token of that name on the new cluster, for its client",
        TopicsLeftBehind => "or copy all topics, with --include '*' --exclude ''",
        UsersMissing => "or put user:password into --users FILE, and keep that user active",
        _ => "if that does no harm to the clients",
    }
}

pub(super) fn summary(
    preview: &MigrationPreview,
    summary: &PassSummary,
    dir: &MigrationDir,
) -> Vec<String> {
    let mut lines = Vec::new();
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
    if summary.goal == MigrationGoal::Finish {
        lines.extend(differences(&summary.differences));
    }
    match (summary.goal, summary.exit()) {
        _ if summary.is_dry_run => lines.push("This was a dry run, so nothing was changed.".into()),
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
        lines.push("Nothing was left to copy, and new users have their permissions.".to_owned());
    }
    lines.push(way_back(preview, dir));
    lines
}

fn warnings(preview: &MigrationPreview, summary: &PassSummary) -> Vec<String> {
    let exclusions = preview.plan.selected.unmatched_exclusions.iter();
    let exclusions = exclusions.map(|(seen, advice)| format!("--exclude: {seen}; to do: {advice}"));
    let of_cutover = summary.cutover.iter().flat_map(|it| it.own_warnings());
    exclusions.chain(summary.warnings.iter().cloned()).chain(of_cutover).collect()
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
    let seen = summary.differences.entries().map(|(_, it)| it.seen.clone());
    let differences = summary.differences.entries().map(
        |(is_obstacle, it)| json!({"kind": it.kind, "detail": it.seen, "accepted": !is_obstacle}),
    );
    let is_finished = summary.result() == "cut_over";
    json!({
        "result": summary.result(),
        "dry_run": summary.is_dry_run,
        "config": dir.config_file(),
        "from": cluster(&preview.old),
        "to": cluster(&preview.new),
        "plan": Vec::from_iter(preview.plan.topics.iter().map(topic)),
        "not_moved": Vec::from_iter(seen.chain(preview.limits())),
        "obstacles": Vec::from_iter(summary.differences.obstacles.iter().map(|it| &it.seen)),
        "differences": Vec::from_iter(differences),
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
