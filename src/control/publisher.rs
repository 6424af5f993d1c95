//! Limits how often the control thread publishes status. Each publication copies the reports of all
//! shards, which is too costly to do for every message from a shard.

use std::time::{Duration, Instant};

use crate::status::report::{ShardReport, SourceFinding};

/// Time between two publications while a shard fails to report. It is longer than the time between
/// a shard's reports, each round of which counts as a change.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(600);
/// The same after a change. A start changes the condition of every feed, one after the other.
pub(super) const MIN_PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a publication in multiples of its duration, and the longest such pause. With
/// thousands of feeds it can outlast the intervals, and would leave no time to provision topics.
const PAUSE_FACTOR: u32 = 9;
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Receives the latest status of every shard that has reported, and all current findings.
pub(crate) type Publish = Box<dyn FnMut(Vec<ShardReport>, Vec<SourceFinding>)>;

pub(super) struct Publisher {
    publish: Publish,
    published_at: Option<Instant>,
    paused_until: Option<Instant>,
    has_changes: bool,
}

impl Publisher {
    pub fn new(publish: Publish) -> Publisher {
        Publisher { publish, published_at: None, paused_until: None, has_changes: false }
    }

    pub fn mark_changed(&mut self) {
        self.has_changes = true;
    }

    pub fn has_changes(&self) -> bool {
        self.has_changes
    }

    /// Whether a publication is due. If so, the next interval starts now.
    pub fn poll_due(&mut self, now: Instant) -> bool {
        let interval = if self.has_changes { MIN_PUBLISH_INTERVAL } else { PUBLISH_INTERVAL };
        let is_due = self.published_at.is_none_or(|at| now >= at + interval)
            && self.paused_until.is_none_or(|until| now >= until);
        if is_due {
            self.published_at = Some(now);
            self.has_changes = false;
        }
        is_due
    }

    /// The publication that was due last has ended.
    pub fn handle_published(&mut self, now: Instant) {
        let pause = |at| (now.saturating_duration_since(at) * PAUSE_FACTOR).min(MAX_PAUSE);
        self.paused_until = self.published_at.map(|at| now + pause(at));
    }

    pub fn publish(&mut self, mut shards: Vec<ShardReport>, mut findings: Vec<SourceFinding>) {
        super::mirror::cut_over::show_alone(&mut shards, &mut findings);
        (self.publish)(shards, findings);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an `Instant` has no other origin")]
    fn a_slow_publication_is_followed_by_a_longer_pause() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        for (ended, next) in [(1, 100), (150, 1_500), (60_000, 62_000)] {
            let mut publisher = Publisher::new(Box::new(|_, _| {}));
            assert!(publisher.poll_due(start));
            publisher.handle_published(at(ended));
            publisher.mark_changed();
            assert!(!publisher.poll_due(at(next - 1)) && publisher.poll_due(at(next)), "{ended}");
        }
    }
}
