//! `tidegate reroute`: sends the messages of an ordinary topic to where the current configuration
//! routes them, each once, and says what became of them.

use serde_json::json;

use super::reader::Period;
use super::resend::{self, ResendCounts, ResendJob};
use super::{DeadLetterOutput, DeadLetterTopic, count_table};
use crate::fanout::dead_letter::{DROPPED_BY_RULE, SET_ASIDE, VALUE_NOT_RECORDED};
use crate::iggy_client::admin::AdminClient;
use crate::ops::exit::{CommandFailure, Exit};
use crate::status::outcomes::excerpt;

const UNPROVEN_ADVICE: &str = "First run `tidegate check --config <config>`, which finds a \
                               misspelled column. A message stays unless its payload or headers \
                               prove its topic and partition; a column counts only if it was in \
                               header_columns. To send such messages, copy the configuration \
                               file, route by stored values such as field.NAME or header.NAME \
                               there, and try that copy with --config and --dry-run.";

pub(super) async fn run(
    cluster: &AdminClient,
    target: &DeadLetterTopic,
    period: Period,
    is_dry: bool,
) -> Result<DeadLetterOutput, CommandFailure> {
    let ResendCounts {
        completed,
        sent,
        kept: mut reasons,
        in_place,
        already_there,
        lacking_values,
        ..
    } = resend::run(cluster, target, ResendJob::Reroute(period), is_dry).await?;
    // No topic lacks such a message, so it is not a finding.
    let withheld: u64 =
        [DROPPED_BY_RULE, SET_ASIDE].into_iter().filter_map(|it| reasons.remove(it)).sum();
    let kept = reasons.values().sum::<u64>();
    let DeadLetterTopic { source, topic, .. } = target;
    let verb = if is_dry { "would be" } else { "were" };
    let mut text = count_table(["REROUTED", "DESTINATION"], &sent);
    text += &count_table(["KEPT", "REASON"], &reasons);
    text += &format!("{source}: {completed} messages of {topic} {verb} rerouted");
    for (count, what) in [
        (in_place, "are in the right topic"),
        (already_there, "have a copy in the right topic already"),
        (withheld, "match a rule that drops them or sets them aside, but remain readable"),
        (kept, "cannot be sent"),
    ] {
        text.extend((count > 0).then(|| format!("; {count} {what}")));
    }
    if !lacking_values.is_empty() {
        let names = Vec::from_iter(lacking_values.iter().map(String::as_str)).join(", ");
        text += &format!("\nRouting reads values that these messages lack: {}", excerpt(&names));
    }
    if reasons.contains_key(VALUE_NOT_RECORDED) {
        text += &format!("\n{}", target.advise(UNPROVEN_ADVICE, ""));
    }
    let json = json!({
        "source": &**source, "topic": topic.to_string(), "dry_run": is_dry,
        "rerouted": completed, "in_place": in_place, "already_there": already_there,
        "withheld": withheld, "kept": kept, "destinations": sent, "reasons": reasons,
        "lacking_values": lacking_values,
    });
    Ok(DeadLetterOutput { text, json, exit: if kept == 0 { Exit::Ok } else { Exit::Findings } })
}
