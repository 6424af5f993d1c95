//! When a failed operation is retried, and what a failing commit does to a source of each mode.

use std::time::Duration;

use crate::config::{DeliveryPlan, SourceMode};
use crate::time::Millis;

/// The policy for a failing `Source::commit`. Failed sends and saves are retried in every mode.
///
/// | mode | after a failure | `Degraded` |
/// |---|---|---|
/// | `Cdc` | retries for ever, with back-off | at the threshold, or after `degraded_after` |
/// | `Polling` | retries at the next tick of `retry_interval` | after `degraded_after` |
/// | `Opaque` | the source stops with the error | |
#[derive(Debug)]
pub(crate) struct CommitPolicy {
    mode: SourceMode,
    degraded_after_failures: u32,
    degraded_after: Duration,
    backoff: Backoff,
    failing_commits: Option<FailingCommits>,
}

/// A series of failed commits.
#[derive(Debug)]
struct FailingCommits {
    first_failed_at: Millis,
    /// When to try the commit again, or `None` if the source has stopped.
    retry_at: Option<Millis>,
    last_error: String,
}

impl CommitPolicy {
    pub fn new(mode: SourceMode, plan: &DeliveryPlan) -> CommitPolicy {
        let threshold = plan.commit_failure_threshold;
        let degraded_after = plan.degraded_after;
        let backoff = Backoff::new(plan.retry_interval, plan.max_retry_interval);
        CommitPolicy {
            mode,
            degraded_after_failures: threshold,
            degraded_after,
            backoff,
            failing_commits: None,
        }
    }

    /// Changes the mode. A plug-in's mode is known only once the plug-in is loaded.
    pub fn set_mode(&mut self, mode: SourceMode) {
        self.mode = mode;
    }

    pub fn may_commit(&self, now: Millis) -> bool {
        self.failing_commits.is_none() || self.commit_retry_at().is_some_and(|at| at <= now)
    }

    pub fn commit_retry_at(&self) -> Option<Millis> {
        self.failing_commits.as_ref()?.retry_at
    }

    /// Returns whether the commit is retried. If not, the source must stop.
    pub fn handle_failure(&mut self, now: Millis, error: String, rng: &mut fastrand::Rng) -> bool {
        let retry_at = match self.mode {
            SourceMode::Cdc => Some(now + self.backoff.failed(rng)),
            SourceMode::Polling { .. } => Some(now + self.backoff.first_delay),
            SourceMode::Opaque => None,
        };
        let since = self.failing_commits.as_ref().map_or(now, |failing| failing.first_failed_at);
        self.failing_commits =
            Some(FailingCommits { first_failed_at: since, retry_at, last_error: error });
        retry_at.is_some()
    }

    /// Forgets the failures, after a successful commit or an operator's restart.
    pub fn reset(&mut self) {
        self.backoff.reset();
        self.failing_commits = None;
    }

    /// If the source counts as `Degraded`, returns since when its commits have failed, and the last
    /// error.
    pub fn degraded_since_and_error(&self, now: Millis) -> Option<(Millis, &str)> {
        let FailingCommits { first_failed_at: since, last_error: error, .. } =
            self.failing_commits.as_ref()?;
        let is_degraded = self.backoff.failures >= self.degraded_after_failures
            || now.since(*since) > self.degraded_after;
        is_degraded.then_some((*since, error))
    }
}

/// `first`, doubled `times` times and capped at `longest`.
pub(crate) fn exponential_delay(first: Duration, longest: Duration, times: u32) -> Duration {
    first.saturating_mul(1 << times.min(20)).min(longest)
}

/// Shortens `wait` by a random part of up to a quarter, so that operations that failed together do
/// not retry together.
pub(crate) fn shorten_by_jitter(wait: Duration, rng: &mut fastrand::Rng) -> Duration {
    wait - wait.mul_f64(rng.f64() / 4.0)
}

/// Exponential back-off with jitter between two bounds; any success resets it.
#[derive(Clone, Debug)]
pub struct Backoff {
    first_delay: Duration,
    max_delay: Duration,
    failures: u32,
}

impl Backoff {
    /// The delay starts at `first` and doubles up to `longest`.
    pub fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff { first_delay: first, max_delay: longest.max(first), failures: 0 }
    }

    /// Counts a failure and returns how long to wait.
    pub fn failed(&mut self, rng: &mut fastrand::Rng) -> Duration {
        let wait = exponential_delay(self.first_delay, self.max_delay, self.failures);
        self.failures = self.failures.saturating_add(1);
        shorten_by_jitter(wait, rng)
    }

    /// Resets the delay after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// Failures in a row.
    pub fn failures(&self) -> u32 {
        self.failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_the_bound_and_reset() {
        let mut rng = fastrand::Rng::with_seed(7);
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
        let mut expected = 1.0;
        for _ in 0..80 {
            let wait = backoff.failed(&mut rng).as_secs_f64();
            assert!(wait <= expected && wait >= expected * 0.75, "{wait} for {expected}");
            expected = f64::min(expected * 2.0, 60.0);
        }
        backoff.reset();
        assert!(backoff.failed(&mut rng) <= Duration::from_secs(1));
    }
}
