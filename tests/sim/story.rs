//! The event log that is printed when a seed is replayed.

use std::collections::BTreeMap;

use crate::status::Condition;
use crate::status::template::AdviceTemplate;

use crate::sim::daemon::Daemon;

#[derive(Default)]
pub struct Story {
    is_told: bool,
    now: u64,
    /// The last status of every feed and capture.
    shown: BTreeMap<String, String>,
}

impl Story {
    pub fn new(is_told: bool) -> Story {
        Story { is_told, ..Story::default() }
    }

    pub fn pass_to(&mut self, now: u64) {
        self.now = now;
    }

    pub fn tell(&self, line: impl FnOnce() -> String) {
        if self.is_told {
            eprintln!("{:>9} ms  {}", self.now, line());
        }
    }

    /// Logs the feeds and captures whose status has changed.
    pub fn look(&mut self, daemon: &Daemon, clock: crate::time::Now) {
        if !self.is_told {
            return;
        }
        let words = |condition: &Condition| {
            let Condition { status, reason, detail, .. } = condition;
            format!("{status:?} {reason} {detail}")
        };
        for (number, shard) in daemon.shards.iter().enumerate() {
            let feeds = shard.pipeline.feed_reports(clock).into_iter().map(|feed| {
                let place = format!("to {}, delta {}", feed.position, feed.delta);
                (format!("{}/{}", feed.upstream, feed.partition), feed.condition, place)
            });
            let captures = shard.pipeline.routed_reports(clock).into_iter().map(|capture| {
                let place = format!("to {}", capture.status.position);
                (capture.source.to_string(), capture.condition, place)
            });
            for (name, condition, place) in feeds.chain(captures).collect::<Vec<_>>() {
                let words = words(&condition);
                if self.shown.get(&name) != Some(&words) {
                    self.tell(|| format!("    {name} on shard {number}: {words} ({place})"));
                    self.shown.insert(name, words);
                }
            }
        }
    }
}

/// The advice of a condition as one line, with its placeholders.
pub fn advice_of(condition: &Condition) -> String {
    AdviceTemplate::from(&condition.advice).to_string()
}
