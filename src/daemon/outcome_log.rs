//! Logs the messages that a source has refused, dropped or lost. The first message with a given
//! reason is logged at once, and further ones are counted in one line a minute.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::batch::SourceKey;
use crate::status::outcomes::{MessageOutcome, OutcomeCount};
use crate::status::report::ShardReport;
use crate::time::Millis;

/// The module that log lines name. Operators select it in `log_level`, so it must not change.
const LOG_TARGET: &str = "tidegate::cli::outcome_log";

const INTERVAL: Duration = Duration::from_secs(60);

/// The count and the time of the last line, for each entry of each source.
#[derive(Default)]
pub(super) struct OutcomeLog(BTreeMap<(SourceKey, MessageOutcome, &'static str), (u64, Millis)>);

impl OutcomeLog {
    /// `is_last`: the daemon is stopping, so no line can wait.
    pub fn log(&mut self, shards: &[ShardReport], now: Millis, is_last: bool) {
        let before = std::mem::take(&mut self.0);
        for feed in shards.iter().flat_map(|shard| &shard.routed) {
            for entry in feed.outcomes.entries() {
                let key = (feed.source.clone(), entry.outcome, entry.reason);
                // A reload starts the counts of a changed source again.
                let last = before.get(&key).copied().filter(|(count, _)| *count <= entry.count);
                let is_quiet = |(count, at): &(u64, Millis)| {
                    *count == entry.count || (now.since(*at) < INTERVAL && !is_last)
                };
                let logged = last.filter(is_quiet).unwrap_or_else(|| {
                    write(&feed.source, entry, entry.count - last.map_or(0, |(count, _)| count));
                    (entry.count, now)
                });
                self.0.insert(key, logged);
            }
        }
    }
}

fn write(source: &str, entry: &OutcomeCount, new: u64) {
    let outcome = entry.outcome.as_str();
    let reason = entry.reason;
    let total = entry.count;
    let last_cause = entry.last_cause.as_str();
    if entry.outcome == MessageOutcome::Unmatched {
        tracing::info!(
            target: LOG_TARGET,
            source, new, total, last_cause, "messages {outcome} ({reason})"
        );
    } else {
        tracing::warn!(
            target: LOG_TARGET,
            source, new, total, last_cause, "messages {outcome} ({reason})"
        );
    }
}
