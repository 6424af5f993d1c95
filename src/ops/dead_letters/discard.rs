//! Records that dead letters are given up. They stay in their topic, but no longer wait.
//!
//! The letters are marked in memory while they are counted, and the marks are saved once the
//! operator has agreed. A letter that arrives meanwhile therefore keeps waiting.

use std::collections::BTreeMap;

use serde_json::json;

use super::reader::LetterReader;
use super::{DeadLetterOutput, DeadLetterTopic, peer, reason_text, state, stored_reason};
use crate::control::dead_letters::progress::digest;
use crate::iggy_client::admin::AdminClient;
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::operator::{Declined, Operator};

pub(super) async fn run(
    cluster: &AdminClient,
    target: &DeadLetterTopic,
    operator: &dyn Operator,
) -> Result<DeadLetterOutput, CommandFailure> {
    let _lock = target.lock()?;
    let mut progress = target.file.read().map_err(state)?;
    let reader = LetterReader::open(cluster, &target.topic, &mut progress);
    let mut reader = reader.await.map_err(peer)?;
    let mut expired = 0;
    for (partition, offsets) in reader.expired(&progress, &target.filter) {
        expired += offsets.end - offsets.start;
        progress.discard_expired(partition, offsets);
    }
    let mut reasons = BTreeMap::<String, u64>::new();
    while let Some(letter) = reader.next(&progress).await.map_err(peer)? {
        let message = letter.message();
        if target.takes(&letter) {
            let reason = stored_reason(&message).unwrap_or("not_a_dead_letter");
            *reasons.entry(reason.to_owned()).or_default() += 1;
            progress.discard(letter.partition, message.offset, digest(&message));
        }
    }

    let DeadLetterTopic { source, topic, .. } = target;
    let discarded: u64 = reasons.values().sum();
    let mut letters = format!("{discarded} dead letters");
    letters.extend((expired > 0).then(|| format!(" and {expired} expired ones")));
    let mut text = format!("{source}: {letters} were discarded; nothing was deleted in {topic}");
    if discarded + expired > 0 {
        let line = |(code, count): (&String, &u64)| format!("{count} {}", reason_text(code));
        let question = format!(
            "Discard {letters} of {source}? They stay in {topic}, but no replay will send them."
        );
        let agreed = operator.confirm(&question, &Vec::from_iter(reasons.iter().map(line)));
        agreed
            .map_err(|Declined(why)| (Exit::Usage, format!("{letters} are chosen, but {why}")))?;
        target.file.save(&mut progress).map_err(state)?;
    } else if target.filter.is_set() {
        text += "\nno waiting letter matches; `tidegate dead-letters list` shows them all";
    }
    let json = json!({
        "source": &**source, "topic": topic.to_string(),
        "discarded": discarded, "expired": expired, "reasons": reasons,
    });
    Ok(DeadLetterOutput { text, json, exit: Exit::Ok })
}
