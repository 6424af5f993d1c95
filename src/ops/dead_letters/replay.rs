//! `tidegate dead-letters replay`: sends the dead letters that the current configuration accepts to
//! their destinations, each once, and says what became of them.

use serde_json::json;

use super::resend::{self, ResendJob};
use super::{DeadLetterOutput, DeadLetterTopic, count_table};
use crate::batch::TopicName;
use crate::iggy_client::admin::AdminClient;
use crate::ops::exit::{CommandFailure, Exit};
use crate::status::dead_letters::{DISCARD, REPLAY, REPLAY_TO};

pub(super) async fn run(
    cluster: &AdminClient,
    target: &DeadLetterTopic,
    to: Option<&TopicName>,
    is_dry: bool,
) -> Result<DeadLetterOutput, CommandFailure> {
    let counts = resend::run(cluster, target, ResendJob::Replay { to }, is_dry).await?;
    let DeadLetterTopic { source, topic, .. } = target;
    let sent = counts.completed;
    let kept = counts.kept.values().sum::<u64>();
    let (verb, stay) = if is_dry { ("would be", "would stay") } else { ("were", "stay") };
    let mut text = count_table(["REPLAYED", "DESTINATION"], &counts.sent);
    text += &count_table(["KEPT", "REASON"], &counts.kept);
    let chosen = if target.filter.is_set() { " of the chosen ones" } else { "" };
    text += &format!(
        "{source}: {sent} dead letters {verb} replayed, and {kept}{chosen} {stay} in {topic}"
    );
    let templates: &[&str] = match to {
        _ if kept == 0 => &[],
        // Another topic would get no payload or readable message either.
        Some(_) => &[REPLAY, DISCARD],
        None => &[REPLAY, REPLAY_TO, DISCARD],
    };
    let flags = target.filter.flags();
    let remedies: Vec<String> = templates.iter().map(|it| target.advise(it, &flags)).collect();
    if !remedies.is_empty() {
        text += "\nFor those that stay, do one of these:";
        text.extend(remedies.iter().map(|remedy| format!("\n  - {remedy}")));
    }
    text += &target.expiry_note(counts.expired);
    let json = json!({
        "source": &**source, "topic": topic.to_string(), "dry_run": is_dry,
        "replayed": sent, "kept": kept, "destinations": counts.sent, "reasons": counts.kept,
        "expired": counts.expired, "remedies": remedies,
    });
    Ok(DeadLetterOutput { text, json, exit: if kept == 0 { Exit::Ok } else { Exit::Findings } })
}
