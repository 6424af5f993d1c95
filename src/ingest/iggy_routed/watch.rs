//! Runs the [`TopicWatcher`] of a routed mirror over the connection of its polls.

use std::time::Duration;

use super::io::LinkAnswer;
use super::upstream::USUAL_REPLY;
use super::window::{PlannedRequest, Purpose};
use crate::config::{IdlePace, TopicPlan};
use crate::iggy_wire::Request;
use crate::ingest::iggy::watcher::{
    TopicChange, TopicWatcher, UNSUITABLE_RETRY_DELAY, WatchFailure, WatchRequest,
    max_summary_bytes,
};
use crate::time::Millis;

/// The reply limit of a lookup has this many bytes for each partition, and for a thousand more.
const LOOKUP_BYTES_PER_PARTITION: u64 = 128;

pub(super) struct UpstreamWatch {
    watcher: TopicWatcher,
    poll_interval: Duration,
    /// When the next summary is due, which is never while one is in flight.
    summary_at: Millis,
    partition_count: usize,
}

impl UpstreamWatch {
    pub fn new(poll_interval: Duration) -> UpstreamWatch {
        let watcher = TopicWatcher::new(IdlePace::of_routed_mirror(poll_interval));
        UpstreamWatch { watcher, poll_interval, summary_at: Millis(0), partition_count: 0 }
    }

    /// Watches the topics, which together have `partition_count` partitions.
    pub fn watch(&mut self, topics: &[TopicPlan], partition_count: usize) {
        if std::mem::replace(&mut self.partition_count, partition_count) == 0 {
            topics.iter().for_each(|topic| self.watcher.watch(&topic.upstream));
        }
    }

    pub fn poll_timeout(&self) -> Millis {
        let summary_at = if self.watcher.wants_summary() { self.summary_at } else { Millis::NEVER };
        self.watcher.poll_timeout().unwrap_or(Millis::NEVER).min(summary_at)
    }

    /// The next request that is due. It stays due until [`UpstreamWatch::handle_sent`].
    pub fn plan(&mut self, now: Millis) -> Option<PlannedRequest> {
        self.watcher.handle_timeout(now, |_| true);
        let Some(request) = self.watcher.peek_request() else {
            let limit = max_summary_bytes(self.partition_count) as u64;
            let is_due = now >= self.summary_at && self.watcher.wants_summary();
            return is_due
                .then(|| PlannedRequest::new(Purpose::Summary, Request::StreamTotals, limit));
        };
        let limit = match request {
            WatchRequest::Listing { max_reply_bytes, .. } => *max_reply_bytes,
            WatchRequest::Lookup(_) => {
                USUAL_REPLY.min((self.partition_count as u64 + 1000) * LOOKUP_BYTES_PER_PARTITION)
            }
        };
        Some(PlannedRequest::new(Purpose::Watch(request.clone()), request.to_request(), limit))
    }

    pub fn handle_sent(&mut self) {
        if self.watcher.pop_request().is_none() {
            self.summary_at = Millis::NEVER;
        }
    }

    /// Takes the answer to a listing or a lookup, and returns the changes that it shows.
    pub fn handle_answer(
        &mut self,
        now: Millis,
        request: &WatchRequest,
        answer: LinkAnswer,
    ) -> Vec<TopicChange> {
        let reply = match answer {
            LinkAnswer::Reply(reply) => Ok(reply),
            LinkAnswer::Refused(error) => Err(WatchFailure::Refused(error.code)),
            LinkAnswer::TooLarge(size) => Err(WatchFailure::TooLarge { size }),
            _ => Err(WatchFailure::Unusable),
        };
        self.watcher.handle_reply(now, request, reply);
        self.watcher.take_changes()
    }

    /// Takes the answer to a summary, which the user may not be allowed or which may be too long.
    pub fn handle_summary(&mut self, asked_at: Millis, answer: LinkAnswer) {
        let summary = if let LinkAnswer::Summary(summary) = answer { Some(summary) } else { None };
        let pause = if summary.is_some() { self.poll_interval } else { UNSUITABLE_RETRY_DELAY };
        self.summary_at = asked_at + pause;
        self.watcher.handle_summary(asked_at, summary);
    }
}
