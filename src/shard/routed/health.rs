//! Derives the condition that status shows for a routed feed from the state of its parts.

use std::time::Duration;

use super::routes::FailedWrite;
use crate::commit::barrier::Barrier;
use crate::commit::policy::CommitPolicy;
use crate::config::DeliveryPlan;
use crate::fanout::producer::{DeliveryObstacle, Producer};
use crate::ingest::source::{Input, Oversized};
use crate::net::error::ConnFailure;
use crate::shard::pipeline::source::stalled_save_condition;
use crate::status::delivery::Reason as Refusal;
use crate::status::reason::{self, Reason};
use crate::status::{Condition, Status};
use crate::time::{Millis, Now};

/// A healthy cluster has accepted a write within this time, even if all its nodes had to be tried.
const LEADER_SEARCH_TIME: Duration = Duration::from_secs(2);

/// A view of everything that can stall a feed, from which its condition is derived.
pub(super) struct RoutedHealth<'a> {
    pub plan: &'a DeliveryPlan,
    pub barrier: &'a Barrier,
    pub commit_policy: &'a CommitPolicy,
    pub producer: &'a Producer,
    pub source_input: Input,
    /// The time since which the source has been waiting for memory for its next read.
    pub waiting_for_memory_since: Option<Millis>,
    /// The time since which no connection to the destination has been up.
    pub destination_down_since: Option<Millis>,
    pub connection_error: Option<&'a ConnFailure>,
    pub failed_write: Option<&'a FailedWrite>,
    /// The reason why `exactly_once` may have repeated messages recently, if any.
    pub possible_repeats_reason: Option<&'a str>,
    pub last_error: &'a str,
}

impl RoutedHealth<'_> {
    /// The condition to show in status. It is the one that the feed `reported`, unless a save, a
    /// destination or the source has stalled since.
    pub fn current_condition(&self, reported: &Condition, now: Now) -> Condition {
        if matches!(reported.status, Status::Starting | Status::Running)
            && let Some(stalled) =
                stalled_save_condition(self.barrier.saving_since(), self.plan.degraded_after, now)
        {
            return stalled;
        }
        let stall = match reported.status {
            Status::Running => self
                .detect_delivery_stall(now.mono)
                .or_else(|| self.detect_source_stall(now.mono))
                .or_else(|| {
                    Some((self.destination_down_since?, reason::CONNECTING, String::new()))
                }),
            _ => None,
        };
        let Some((since, reason, detail)) = stall else {
            let limit = || self.producer.describe_send_limit(now.mono);
            let possible_repeats = || self.possible_repeats_reason.map(str::to_owned);
            return reported
                .clone()
                .or_note(reason::POSSIBLE_REPEATS, possible_repeats)
                .or_note(reason::SEND_LIMITED, limit);
        };
        let micros = u64::try_from(now.mono.since(since).as_micros()).unwrap_or(0);
        Condition::new((reason, detail), now.wall.0.saturating_sub(micros))
    }

    /// The time from `since` to `now`, if it exceeds `degraded_after`.
    fn elapsed_if_degraded(&self, since: Millis, now: Millis) -> Option<Duration> {
        Some(now.since(since)).filter(|waited| *waited > self.plan.degraded_after)
    }

    fn detect_delivery_stall(&self, now: Millis) -> Option<(Millis, Reason, String)> {
        let since = self.barrier.last_progress_at();
        let failures = self.barrier.failures_since_progress();
        let is_waiting = !self.producer.is_empty();
        let topic = self.producer.pinned_by().map(|it| format!("{it:#}")).unwrap_or_default();
        if let Some(detail) = self.producer.describe_refused_message() {
            return Some((since, reason::MESSAGE_TOO_LARGE, detail));
        }
        if let Some(cause) = self.connection_error {
            let reason = cause.status_reason(reason::DESTINATION_UNREACHABLE);
            if is_waiting {
                return Some((since, reason, format!("{cause}; waiting for {topic}")));
            }
            return Some((self.destination_down_since.unwrap_or(since), reason, cause.to_string()));
        }
        let failed_write = self.failed_write.filter(|failed| is_waiting && failed.at >= since);
        let not_accepted = |failed: &FailedWrite| {
            (since, reason::NOT_ACCEPTED, format!("{}; waiting for {topic}", failed.detail))
        };
        if let Some(error) = self.producer.delivery_problems(now).first() {
            let colon = if error.detail.is_empty() { "" } else { ": " };
            let is_named = !(error.topic.stream.is_empty() && error.topic.topic.is_empty());
            let place = if is_named { format!("{:#}: ", error.topic) } else { String::new() };
            let mut detail = format!("{place}{}{colon}{}", error.obstacle.as_str(), error.detail);
            if error.obstacle == DeliveryObstacle::Refused(Refusal::Cap) {
                detail = format!("{detail}; {}", self.producer.describe_places());
            }
            let reason = match error.obstacle {
                DeliveryObstacle::WaitingDestination
                | DeliveryObstacle::Refused(Refusal::CircuitOpen)
                    if self.producer.is_permission_denied(&error.topic) =>
                {
                    reason::UNAUTHORIZED
                }
                // Nobody could create the topic by hand either.
                DeliveryObstacle::WaitingDestination if failed_write.is_some() => {
                    return failed_write.map(not_accepted);
                }
                obstacle => reason_of(obstacle),
            };
            return Some((since, reason, detail));
        }
        if let Some(failed) = failed_write {
            return (now.since(since) > LEADER_SEARCH_TIME).then(|| not_accepted(failed));
        }
        let detail = if failures >= self.plan.commit_failure_threshold {
            let error = self.last_error;
            format!(
                "{failures} consecutive attempts made no progress, waiting for {topic}: {error}"
            )
        } else {
            let seconds = self.elapsed_if_degraded(since, now)?.as_secs();
            format!("nothing was acked for {seconds} s, waiting for {topic}")
        };
        is_waiting.then_some((since, reason::STALLED, detail))
    }

    fn detect_source_stall(&self, now: Millis) -> Option<(Millis, Reason, String)> {
        if let Some((since, error)) = self.commit_policy.degraded_since_and_error(now) {
            return Some((since, reason::COMMIT_FAILING, error.to_owned()));
        }
        if let Some((since, detail)) = self.source_input.blocked
            && self.elapsed_if_degraded(since, now).is_some()
        {
            return Some((since, reason::STALLED, detail.to_owned()));
        }
        let (since, what) = match (self.source_input.oversized, self.source_input.reading) {
            (Oversized::Announced { size, since }, None) => {
                (since, format!("a change of {size} bytes"))
            }
            _ => (self.waiting_for_memory_since?, "the next read".to_owned()),
        };
        let since = since.max(self.barrier.last_progress_at());
        let detail = format!(
            "{what} waits for room in max_buffered_bytes, or for the buffer for large messages: \
             see which source holds its rows"
        );
        self.elapsed_if_degraded(since, now).map(|_| (since, reason::STALLED, detail))
    }
}

/// Adds to the condition of a feed that is stopped or stalled what upstream loses meanwhile.
pub(super) fn with_loss(condition: Condition, loss: Option<&str>) -> Condition {
    let is_held_up = !matches!(condition.status, Status::Running | Status::Starting);
    let Some(loss) = loss.filter(|_| is_held_up) else { return condition };
    let seen = &condition.detail;
    let separator = if seen.is_empty() { "" } else { "; " };
    let detail = format!("{seen}{separator}while the source does not read, {loss}");
    Condition { detail, ..condition }
}

/// The reason that status gives for an obstacle, with the remedies that can work for it.
fn reason_of(obstacle: DeliveryObstacle) -> Reason {
    match obstacle {
        DeliveryObstacle::Refused(refusal) => match refusal {
            Refusal::Denylist | Refusal::Unknown => reason::DESTINATION_REFUSED,
            Refusal::InvalidName => reason::INVALID_NAME,
            Refusal::NumericName => reason::NUMERIC_NAME,
            Refusal::Cap => reason::TOO_MANY_DESTINATIONS,
            Refusal::PartitionIdOutOfRange => reason::NO_SUCH_PARTITION,
            Refusal::TooLarge => reason::HELD_TOO_LARGE,
            Refusal::CircuitOpen => reason::CIRCUIT_OPEN,
        },
        DeliveryObstacle::NoDestination => reason::NO_DESTINATION,
        DeliveryObstacle::Unreadable => reason::UNREADABLE,
        DeliveryObstacle::NotDurable => reason::NOT_DURABLE,
        DeliveryObstacle::WaitingDestination => reason::WAITING_DESTINATION,
        DeliveryObstacle::LostTail => reason::DESTINATION_LOST_TAIL,
    }
}
