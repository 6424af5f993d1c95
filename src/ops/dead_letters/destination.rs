//! Checks the topic that `replay --to` names. Admission does not apply to it, but a topic in which
//! a letter would do harm is refused. Also checks the topic that `reroute --from` names.

use super::DeadLetterTopic;
use crate::batch::TopicName;
use crate::config::{Config, iggy_name_problem};
use crate::control::dead_letters::letter_writers;
use crate::control::mirror::discovery::is_same_cluster;

pub(super) fn check(
    config: &Config,
    target: &DeadLetterTopic,
    written: &str,
) -> Result<TopicName, String> {
    let Some((stream, topic)) = written.split_once('/') else {
        return Err(format!("--to {written:?} has no '/'; write STREAM/TOPIC"));
    };
    if let Some((seen, advice)) = iggy_name_problem(stream).or(iggy_name_problem(topic)) {
        return Err(format!("--to {written:?} has {seen}, expected STREAM/TOPIC; {advice}"));
    }
    let to = TopicName::new(stream, topic);
    if to == target.topic || !letter_writers(config, &target.cluster, &to).is_empty() {
        return Err(format!("--to {to} is a dead-letter topic; name a topic that consumers read"));
    }
    if is_mirrored(config, target, &to) {
        return Err(format!(
            "--to {to} belongs to a mirror, which a further message there would stop or make \
             loop; name another topic"
        ));
    }
    Ok(to)
}

/// A reroute would send dead letters with their added headers, and without their transforms.
pub(super) fn check_origin(config: &Config, target: &DeadLetterTopic) -> Result<(), String> {
    let from = &target.topic;
    if letter_writers(config, &target.cluster, from).is_empty() {
        return Ok(());
    }
    Err(format!("--from {from} is a dead-letter topic; use `tidegate dead-letters replay`"))
}

/// Whether a mirror writes the topic, or would once a pattern finds its original. A pattern does
/// not take a topic that the source's own configuration names.
fn is_mirrored(config: &Config, target: &DeadLetterTopic, to: &TopicName) -> bool {
    let Some(plan) = &target.plan else { return false };
    let mut mirrors = config.mirrors.iter().filter(|it| is_same_cluster(&it.to, &target.cluster));
    let is_matched = mirrors.any(|it| it.selection.original_of(to).is_some());
    plan.routing.admission.is_mirrored(&to.stream, &to.topic)
        || is_matched && !plan.literals().contains(to)
}
