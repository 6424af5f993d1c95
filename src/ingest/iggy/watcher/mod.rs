//! Finds out which upstream partitions have new messages, so that idle partitions need not be
//! polled. Iggy 0.9 has no long poll, but three requests show its message counts:
//!
//! ```text
//! summary of all streams ─▶ listing of one stream's topics ─▶ lookup of one topic's partitions
//! ```
//!
//! Each step to the right costs a round trip, and repeating a step costs traffic. The watcher
//! therefore repeats only the request for what has changed lately, and leaves the rest to the step
//! before it. For example, a quiet stream is covered by the summary. A stream that changes all the
//! time is listed again and again, and its busiest topics are looked up after each listing.
//!
//! The result is only a hint that makes a feed poll. The watcher performs no I/O. The control
//! thread runs one for all mirrors of a cluster, and a shard runs its own while that one is silent.
//! A routed mirror has one too.

mod stream;
#[cfg(test)]
mod tests;
mod topic;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use self::stream::WatchedStream;
pub(crate) use self::stream::totals_of;
pub(crate) use self::topic::TopicChange;
use crate::batch::TopicName;
use crate::config::IdlePace;
use crate::iggy_wire::decode::StreamTotals;
use crate::iggy_wire::{Reply, Request, ServerError, TopicInfo};
use crate::time::Millis;

/// A request that the server does not allow, or whose reply is too long, is tried again after this
/// time.
pub(crate) const UNSUITABLE_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The counters of every stream of a server, by name.
pub(crate) type StreamSummary = BTreeMap<Arc<str>, StreamTotals>;

/// A listing or a lookup that the watcher wants to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WatchRequest {
    Listing { stream: Arc<str>, max_reply_bytes: u64 },
    Lookup(TopicName),
}

impl WatchRequest {
    pub fn to_request(&self) -> Request {
        match self.clone() {
            WatchRequest::Listing { stream, .. } => Request::Topics { stream },
            WatchRequest::Lookup(TopicName { stream, topic }) => Request::Topic { stream, topic },
        }
    }
}

/// Why a [`WatchRequest`] has no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WatchFailure {
    /// The connection has failed.
    Lost,
    Refused(u32),
    TooLarge {
        size: u32,
    },
    /// The reply has not come in time, or cannot be read.
    Unusable,
}

/// The requests and the changes that the watcher's owner has not taken yet.
#[derive(Debug, Default)]
struct WatcherOutputs {
    requests: VecDeque<WatchRequest>,
    changes: Vec<TopicChange>,
}

/// Watches topics of one cluster.
#[derive(Debug, Default)]
pub(crate) struct TopicWatcher {
    pace: IdlePace,
    streams: BTreeMap<Arc<str>, WatchedStream>,
    /// No stream is due to be checked before this time.
    next_check_at: Millis,
    /// The latest summary. While there is none, every stream is checked each `idle_interval`.
    summary: Option<StreamSummary>,
    outputs: WatcherOutputs,
}

impl TopicWatcher {
    pub fn new(pace: IdlePace) -> TopicWatcher {
        TopicWatcher { pace, ..TopicWatcher::default() }
    }

    /// Begins to watch a topic, unless it is watched already. The first change of a new topic names
    /// the end offsets of all its partitions.
    pub fn watch(&mut self, name: &TopicName) {
        let new_stream = || WatchedStream::new(name.stream.clone(), self.pace);
        let stream = self.streams.entry(name.stream.clone()).or_insert_with(new_stream);
        stream.watch(name);
        self.next_check_at = self.next_check_at.min(stream.next_round_at());
    }

    /// Returns a change that stands for all that were reported of a topic, if there are any. It is
    /// for a mirror that begins to listen later than another.
    pub fn restate(&mut self, name: &TopicName) -> Option<TopicChange> {
        self.streams.get_mut(&name.stream)?.topics.get_mut(&name.topic)?.restate()
    }

    /// When [`TopicWatcher::handle_timeout`] should be called next.
    pub fn poll_timeout(&self) -> Option<Millis> {
        Some(self.next_check_at).filter(|at| *at != Millis::NEVER && !self.streams.is_empty())
    }

    /// Queues the requests for the streams that are due. A topic that has been looked up is no
    /// longer watched if `is_wanted` returns false for it.
    pub fn handle_timeout(&mut self, now: Millis, mut is_wanted: impl FnMut(&TopicName) -> bool) {
        if now < self.next_check_at {
            return;
        }
        self.streams.retain(|_, stream| {
            stream.next_round_at() > now
                || stream.begin_round(now, &mut is_wanted, &mut self.outputs)
        });
        let next = self.streams.values().map(WatchedStream::next_round_at).min();
        self.next_check_at = next.unwrap_or(Millis::NEVER);
    }

    /// The oldest request that has not been taken yet.
    pub fn peek_request(&self) -> Option<&WatchRequest> {
        self.outputs.requests.front()
    }

    /// Takes the oldest request. Its end must be passed to [`TopicWatcher::handle_reply`].
    pub fn pop_request(&mut self) -> Option<WatchRequest> {
        self.outputs.requests.pop_front()
    }

    pub fn take_changes(&mut self) -> Vec<TopicChange> {
        std::mem::take(&mut self.outputs.changes)
    }

    /// Handles the end of a request.
    pub fn handle_reply(
        &mut self,
        now: Millis,
        request: &WatchRequest,
        reply: Result<Reply, WatchFailure>,
    ) {
        let (WatchRequest::Listing { stream: name, .. }
        | WatchRequest::Lookup(TopicName { stream: name, .. })) = request;
        let Some(stream) = self.streams.get_mut(name) else { return };
        match request {
            WatchRequest::Listing { .. } => {
                stream.handle_listing(now, listed_topics(reply), &mut self.outputs);
            }
            WatchRequest::Lookup(name) => {
                stream.handle_lookup(now, name, found_topic(reply), &mut self.outputs);
            }
        }
        stream.end_round_if_answered(now, self.summary.as_mut());
        self.next_check_at = self.next_check_at.min(stream.next_round_at());
    }

    /// Whether a summary would be of use, because some stream is not checked all the time anyway.
    pub fn wants_summary(&self) -> bool {
        self.streams.values().any(|stream| !stream.is_busy())
    }

    /// Handles the summary that was requested at `asked_at`, or its failure. Only an owner that can
    /// request summaries calls this.
    pub fn handle_summary(&mut self, asked_at: Millis, summary: Option<StreamSummary>) {
        let before = std::mem::replace(&mut self.summary, summary);
        for (name, stream) in &mut self.streams {
            match (&before, &self.summary) {
                (Some(before), Some(after)) if before.get(name) == after.get(name) => {
                    stream.handle_unchanged(asked_at);
                }
                (None, None) => {}
                _ => stream.request_full_round(),
            }
            self.next_check_at = self.next_check_at.min(stream.next_round_at());
        }
    }

    /// The time up to which every change of the wanted topics has been reported. It is `None` while
    /// one of them has never been seen, or none is watched.
    pub fn seen_at(&self, is_wanted: impl Fn(&TopicName) -> bool) -> Option<Millis> {
        let mut oldest = Some(Millis::NEVER);
        for (name, seen_at) in self.streams.values().flat_map(WatchedStream::seen_times) {
            if seen_at < oldest && is_wanted(name) {
                oldest = seen_at;
            }
        }
        oldest.filter(|at| *at != Millis::NEVER)
    }
}

/// The size up to which a summary is of use to a mirror of this many partitions. It has every
/// stream of the server, and saves traffic only while it is smaller than the lookups that it
/// replaces.
pub(crate) fn max_summary_bytes(partition_count: usize) -> usize {
    1024 + partition_count * 128
}

fn listed_topics(reply: Result<Reply, WatchFailure>) -> Result<Vec<TopicInfo>, WatchFailure> {
    match reply? {
        Reply::Topics(topics) => Ok(topics),
        _ => Err(WatchFailure::Unusable),
    }
}

fn found_topic(reply: Result<Reply, WatchFailure>) -> Result<Option<TopicInfo>, WatchFailure> {
    match reply {
        Ok(Reply::Topic(info)) => Ok(info),
        Ok(_) => Err(WatchFailure::Unusable),
        Err(WatchFailure::Refused(code)) if ServerError { code }.is_not_found() => Ok(None),
        Err(failure) => Err(failure),
    }
}
