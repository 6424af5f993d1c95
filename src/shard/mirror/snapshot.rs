//! How a feed is, for status and metrics.

use std::time::Duration;

use super::feed::Feed;
use crate::shard::pipeline::conns::Conns;
use crate::shard::snapshot::FeedSnapshot;
use crate::statefile::Counters;
use crate::status::{Condition, Status, condition, reason};
use crate::time::Now;

impl Feed {
    /// For status.
    pub fn snapshot(&self, now: Now, conns: &Conns) -> FeedSnapshot {
        let node = |conn| conns.is_up(conn).then(|| conns.slot(conn).address().into());
        let position = self.entry.position;
        let end = self.reader.reported_end();
        FeedSnapshot {
            id: self.spec.id,
            source: self.spec.plan.key.clone(),
            upstream: self.topic().upstream.clone(),
            downstream: self.topic().downstream.clone(),
            partition: self.spec.partition,
            condition: self.shown_condition(now),
            knows_end: self.reader.knows_end(),
            upstream_end: end,
            position,
            // A new epoch may begin below what the disk still says of the old one.
            durable_position: self.durable_position.min(position),
            delta: self.map.delta(position),
            lag_messages: end.saturating_sub(position),
            counters: self.counters(),
            gaps: self.entry.gaps.clone(),
            repeats: self.entry.repeats.clone(),
            last_error: self.last_error.as_str().into(),
            epoch: self.entry.epoch,
            upstream_node: node(self.up),
            downstream_node: node(self.down),
            foreign_nodes: self.strangers.shown(),
            sends: self.trip.sends,
            sent_records: self.trip.records,
            round_trip: self.trip.least(),
        }
    }

    fn shown_condition(&self, now: Now) -> Condition {
        if self.condition.status == Status::Running {
            let pending = !self.writer.is_empty();
            let quiet = now.mono.since(self.moved_at);
            let failures = self.commit_failures;
            if failures >= self.spec.plan.commit_failure_threshold {
                let detail =
                    format!("{failures} tries in a row moved nothing: {}", self.last_error);
                return condition(reason::STALLED, detail, now);
            }
            if pending && quiet > self.spec.plan.degraded_after {
                let since = now.wall.0.saturating_sub(micros(quiet));
                let detail = format!("pending work has not moved for {} s", quiet.as_secs());
                return Condition { since, ..condition(reason::STALLED, detail, now) };
            }
        }
        self.condition.clone()
    }

    /// What status shows: it never falls while the daemon runs.
    fn counters(&self) -> Counters {
        let Counters { messages, .. } = self.entry.counters;
        Counters { messages: messages + self.missed, ..self.entry.counters }
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
