//! Derives the condition that status shows for a routed feed from the state of its parts.

use std::time::Duration;

use crate::commit::barrier::Barrier;
use crate::commit::policy::CommitPolicy;
use crate::config::DeliveryPlan;
use crate::fanout::producer::Producer;
use crate::ingest::source::{Input, Oversized};
use crate::shard::event::ConnFailure;
use crate::status::reason::{self, Reason};
use crate::status::{Condition, Status, condition};
use crate::time::{Millis, Now};

/// The parts of a feed that can stall it.
pub(super) struct Health<'a> {
    pub plan: &'a DeliveryPlan,
    pub barrier: &'a Barrier,
    pub policy: &'a CommitPolicy,
    pub producer: &'a Producer,
    pub input: Input,
    /// Since when the next read has found no room.
    pub starved_since: Option<Millis>,
    /// Since when no connection to the destination is up.
    pub down_since: Option<Millis>,
    pub unreachable: Option<&'a ConnFailure>,
    /// Why `exactly_once` may have repeated messages lately.
    pub doubt: Option<&'a str>,
    pub last_error: &'a str,
}

impl Health<'_> {
    /// The condition that the feed `reported`, unless something has stalled it since.
    pub fn condition(&self, reported: &Condition, now: Now) -> Condition {
        let stall = match reported.status {
            Status::Starting => self.slow_save(now.mono),
            Status::Running => self
                .slow_save(now.mono)
                .or_else(|| self.slow_delivery(now.mono))
                .or_else(|| self.slow_source(now.mono))
                .or_else(|| Some((self.down_since?, reason::CONNECTING, String::new()))),
            _ => None,
        };
        let Some((since, reason, detail)) = stall else {
            let limit = || self.producer.send_limit(now.mono);
            let doubt = || self.doubt.map(str::to_owned);
            return reported
                .clone()
                .or_note(reason::POSSIBLE_REPEATS, doubt)
                .or_note(reason::SEND_LIMITED, limit);
        };
        let micros = u64::try_from(now.mono.since(since).as_micros()).unwrap_or(0);
        Condition { since: now.wall.0.saturating_sub(micros), ..condition(reason, detail, now) }
    }

    /// The time from `since` to `now`, if it exceeds `degraded_after`.
    fn overdue(&self, since: Millis, now: Millis) -> Option<Duration> {
        Some(now.since(since)).filter(|waited| *waited > self.plan.degraded_after)
    }

    fn slow_save(&self, now: Millis) -> Option<(Millis, Reason, String)> {
        let since = self.barrier.saving_since()?;
        let seconds = self.overdue(since, now)?.as_secs();
        let detail = format!("waiting for state_dir: a save has not finished in {seconds} s");
        Some((since, reason::STALLED, detail))
    }

    fn slow_delivery(&self, now: Millis) -> Option<(Millis, Reason, String)> {
        let (since, failures) = (self.barrier.moved_at(), self.barrier.failures());
        let is_waiting = !self.producer.is_empty();
        let topic = self.producer.pinned_by().map(ToString::to_string).unwrap_or_default();
        if let Some(detail) = self.producer.refused_message() {
            return Some((since, reason::MESSAGE_TOO_LARGE, detail));
        }
        if let Some(cause) = self.unreachable {
            let reason = cause.reason(reason::DESTINATION_UNREACHABLE);
            if is_waiting {
                return Some((since, reason, format!("{cause}; waiting for {topic}")));
            }
            return Some((self.down_since.unwrap_or(since), reason, cause.to_string()));
        }
        if let Some(error) = self.producer.troubles(now).first() {
            let colon = if error.detail.is_empty() { "" } else { ": " };
            let is_named = !(error.topic.stream.is_empty() && error.topic.topic.is_empty());
            let place = if is_named { format!("{}: ", error.topic) } else { String::new() };
            let detail = format!("{place}{}{colon}{}", error.reason, error.detail);
            let reason = match reason::of_destination(error.reason) {
                held if is_failing(held) && self.producer.is_denied(&error.topic) => {
                    reason::UNAUTHORIZED
                }
                held => held,
            };
            return Some((since, reason, detail));
        }
        let detail = if failures >= self.plan.commit_failure_threshold {
            let error = self.last_error;
            format!(
                "{failures} consecutive attempts made no progress, waiting for {topic}: {error}"
            )
        } else {
            let seconds = self.overdue(since, now)?.as_secs();
            format!("nothing was acked for {seconds} s, waiting for {topic}")
        };
        is_waiting.then_some((since, reason::STALLED, detail))
    }

    fn slow_source(&self, now: Millis) -> Option<(Millis, Reason, String)> {
        if let Some((since, error)) = self.policy.degraded(now) {
            return Some((since, reason::COMMIT_FAILING, error.to_owned()));
        }
        if let Some((since, detail)) = self.input.blocked
            && self.overdue(since, now).is_some()
        {
            return Some((since, reason::STALLED, detail.to_owned()));
        }
        let (since, what) = match (self.input.oversized, self.input.reading) {
            (Oversized::Announced { size, since }, None) => {
                (since, format!("a change of {size} bytes"))
            }
            _ => (self.starved_since?, "the next read".to_owned()),
        };
        let since = since.max(self.barrier.moved_at());
        let detail = format!(
            "{what} waits for room in max_buffered_bytes, or for the buffer for large messages: \
             see which source holds its rows"
        );
        self.overdue(since, now).map(|_| (since, reason::STALLED, detail))
    }
}

/// Whether a destination is `held` by failing requests.
fn is_failing(held: Reason) -> bool {
    [reason::WAITING_DESTINATION.code, reason::CIRCUIT_OPEN.code].contains(&held.code)
}
