//! Passes the changes that a watcher finds to the feeds of one mirror on one shard.
//!
//! The control thread normally runs one watcher for all shards, so that a stream is listed only
//! once. While its reports are absent, the shard runs a watcher of its own over the connections of
//! its feeds. That happens during a start, when the control thread's connection fails or leads to
//! another node, on Iggy 0.10, and in a program that runs a pipeline without a control thread.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::topic_proof::{TopicProof, TopicProofs};
use super::watch::{IDLE_REQUEST_RETRY_DELAY, IdleFeedView, IdleMonitorCtx};
use crate::batch::{FeedId, TopicName};
use crate::config::IdlePace;
use crate::iggy_client::event::Failure;
use crate::iggy_wire::Reply;
use crate::ingest::iggy::reader::ChangeHint;
use crate::ingest::iggy::watcher::{TopicChange, TopicWatcher, WatchFailure, WatchRequest};
use crate::shard::event::Wake;
use crate::shard::pipeline::conns::MAX_TOPIC_REPLY_BYTES;
use crate::shard::pipeline::waiter::{RequestOrigin, RequestPurpose};
use crate::time::Millis;

#[derive(Debug, Default)]
pub(crate) struct SourceWatch {
    pub announced_pace: Option<IdlePace>,
    feeds_by_topic: BTreeMap<TopicName, BTreeSet<FeedId>>,
    /// The time up to which the control thread's watcher has reported every change.
    pub watched_at: Option<Millis>,
    /// The shard leaves the watching to the control thread until this time.
    watched_by_control_until: Option<Millis>,
    pub proofs: TopicProofs,
    own_watcher: TopicWatcher,
    /// The requests of the shard's own watcher, each with the feed whose connection carries it.
    requests_in_flight: Vec<(FeedId, RequestPurpose, WatchRequest)>,
}

impl SourceWatch {
    pub fn pace(&self) -> IdlePace {
        self.announced_pace.unwrap_or_default()
    }

    pub fn set_pace(&mut self, pace: IdlePace) {
        self.announced_pace = Some(pace);
        self.own_watcher = TopicWatcher::new(pace);
    }

    pub fn topic_count(&self) -> usize {
        self.feeds_by_topic.len()
    }

    pub fn feeds_of(&self, topic: &TopicName) -> Vec<FeedId> {
        self.feeds_by_topic.get(topic).into_iter().flatten().copied().collect()
    }

    pub fn add_feed(&mut self, topic: &TopicName, id: FeedId) {
        self.feeds_by_topic.entry(topic.clone()).or_default().insert(id);
    }

    pub fn remove_feed(&mut self, id: FeedId) {
        self.feeds_by_topic.retain(|topic, feeds| {
            let was_last = feeds.remove(&id) && feeds.is_empty();
            if was_last {
                self.proofs.remove_topic(topic);
            }
            !was_last
        });
    }

    /// Returns when an idle feed has to poll even if no watcher reports a change.
    pub fn schedule_idle_poll(
        &mut self,
        now: Millis,
        feed: &mut IdleFeedView<'_>,
        can_wait: bool,
    ) -> Millis {
        match self.announced_pace.filter(|_| !can_wait) {
            Some(pace) => {
                let watch = (pace, self.watched_at.unwrap_or_default());
                self.proofs.schedule_poll(now, watch, &feed.parts.config, &mut feed.parts.upstream)
            }
            // Only the control thread passes proofs on, and it watches only servers of version 0.9.
            None => feed.parts.upstream.reader().replied_at() + self.pace().poll(),
        }
    }

    /// Gives a turn to the feeds that can put their polls off because of these proofs.
    pub fn handle_proofs(&mut self, cx: &mut IdleMonitorCtx<'_>, proofs: &[TopicProof]) {
        for proof in proofs {
            if let Some(feeds) = self.feeds_by_topic.get(&proof.topic)
                && self.proofs.handle_proof(cx.now, self.pace(), proof)
            {
                cx.ready_feeds.extend(feeds);
            }
        }
    }

    /// Makes sure that a watcher covers the topic of an idle feed.
    pub fn watch(&mut self, now: Millis, topic: &TopicName) {
        if self.watched_by_control_until.is_none_or(|until| until <= now) {
            self.own_watcher.watch(topic);
        }
    }

    pub fn handle_seen_by_control(&mut self, now: Millis, age: Duration) {
        let seen_at = now.before(age);
        self.watched_at = self.watched_at.max(Some(seen_at));
        let until = seen_at + self.pace().watch_timeout();
        if until > now {
            self.watched_by_control_until = Some(until);
        }
    }

    /// Sends the requests of the shard's own watcher. Returns when it needs the next turn.
    pub fn turn(&mut self, cx: &mut IdleMonitorCtx<'_>) -> Wake {
        if cx.draining {
            return None;
        }
        if self.watched_by_control_until.take_if(|until| *until <= cx.now).is_some() {
            self.feeds_by_topic.keys().for_each(|topic| self.own_watcher.watch(topic));
        }
        let now = cx.now;
        let is_on_duty = self.watched_by_control_until.is_none();
        self.own_watcher.handle_timeout(now, |topic| {
            let mut feeds = self.feeds_by_topic.get(topic).into_iter().flatten();
            is_on_duty && feeds.any(|id| cx.feed(*id).is_some_and(|feed| needs_watcher(&feed)))
        });
        while self.send_next_request(cx) {}
        let retry = self.own_watcher.peek_request().map(|_| now + IDLE_REQUEST_RETRY_DELAY);
        let wakes = [self.own_watcher.poll_timeout(), retry, self.watched_by_control_until];
        wakes.into_iter().flatten().min()
    }

    /// Returns false if no request is due, or if the shard's reserve has no room for its reply.
    fn send_next_request(&mut self, cx: &mut IdleMonitorCtx<'_>) -> bool {
        let Some(request) = self.own_watcher.peek_request().cloned() else { return false };
        let (first_topic, purpose, limit) = match &request {
            WatchRequest::Listing { stream, max_reply_bytes } => {
                (TopicName::new(stream, ""), RequestPurpose::ListTopics, *max_reply_bytes)
            }
            WatchRequest::Lookup(topic) => {
                (topic.clone(), RequestPurpose::Watch, MAX_TOPIC_REPLY_BYTES)
            }
        };
        let of_stream = self.feeds_by_topic.range(&first_topic..);
        let of_stream = of_stream.take_while(|(topic, _)| topic.stream == first_topic.stream);
        let carrier = of_stream.flat_map(|(_, feeds)| feeds).find(|id| cx.is_connected(**id));
        match carrier.copied() {
            Some(feed) if cx.request(feed, request.to_request(), purpose, limit) => {
                self.requests_in_flight.push((feed, purpose, request));
            }
            Some(_) => return false,
            None => self.own_watcher.handle_reply(cx.now, &request, Err(WatchFailure::Lost)),
        }
        self.own_watcher.pop_request().is_some()
    }

    pub fn handle_reply(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        to: RequestOrigin,
        reply: Result<Reply, Failure>,
    ) {
        let mut requests = self.requests_in_flight.iter();
        let Some(index) = requests.position(|it| (it.0, it.1) == (to.feed, to.purpose)) else {
            return;
        };
        let (.., request) = self.requests_in_flight.swap_remove(index);
        self.own_watcher.handle_reply(cx.now, &request, reply.map_err(WatchFailure::from));
        let changes = self.own_watcher.take_changes();
        self.wake_feeds(cx, &changes);
    }

    /// Makes the feeds of the changed partitions poll, unless they have read the new messages.
    pub fn wake_feeds(&self, cx: &mut IdleMonitorCtx<'_>, changes: &[TopicChange]) {
        for change in changes {
            for id in self.feeds_by_topic.get(&change.topic).into_iter().flatten() {
                if self.pass_change_to_feed(cx, *id, change) {
                    cx.ready_feeds.push_back(*id);
                }
            }
        }
    }

    /// Returns whether the feed has to poll.
    fn pass_change_to_feed(
        &self,
        cx: &mut IdleMonitorCtx<'_>,
        id: FeedId,
        change: &TopicChange,
    ) -> bool {
        let Some(feed) = cx.feeds.mirror_mut(id) else { return false };
        let IdleFeedView { parts, is_copying, .. } = feed.as_idle_feed_view();
        let known = parts.checkpoint.entry_with_position().map(|entry| entry.upstream_created_at);
        let is_replaced = is_copying && change.created_at.is_some_and(|at| Some(at) != known);
        let hint = if is_replaced {
            Some(ChangeHint::default())
        } else {
            change.hint_for(parts.config.partition)
        };
        let Some(hint) = hint else { return false };
        let reader = parts.upstream.reader();
        let may_lag = cx.conns.may_topic_counts_lag(parts.upstream.conn());
        let is_read = |end| end == reader.awaited_offset() || (may_lag && end < reader.cursor());
        // A long poll brings the messages by itself, and fails if the topic is replaced.
        if hint.end.is_some_and(is_read) || reader.is_in_long_poll() {
            return false;
        }
        if is_replaced {
            parts.upstream.require_topic_lookup();
        }
        parts.upstream.throttle.expects_message = true;
        parts
            .upstream
            .reader_mut()
            .handle_hint(ChangeHint { unseen_since: self.watched_at, ..hint });
        true
    }
}

impl From<Failure> for WatchFailure {
    fn from(failure: Failure) -> WatchFailure {
        match failure {
            Failure::Lost => WatchFailure::Lost,
            Failure::Refused(code) => WatchFailure::Refused(code),
            Failure::TooLarge { size } => WatchFailure::TooLarge { size },
            Failure::TimedOut | Failure::Malformed(_) => WatchFailure::Unusable,
        }
    }
}

/// Whether the feed depends on a watcher, because it is copying and takes part in no long poll.
fn needs_watcher(feed: &IdleFeedView<'_>) -> bool {
    feed.is_copying && !feed.parts.upstream.reader().is_polling_suspended()
}
