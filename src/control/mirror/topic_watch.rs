//! Runs the [`TopicWatcher`] of one mirror, and tells all shards what it finds.
//!
//! A topic's partitions are spread over the shards, so a watcher on each shard would repeat every
//! listing. The shards are also told regularly up to which time upstream has been seen. If those
//! reports stop, each shard begins to watch its own topics.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{self, Either};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::hedged_link::HedgedLink;
use super::provision::task::MirrorTask;
use crate::commit::policy::Backoff;
use crate::control::Control;
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_client::link::SharedLink;
use crate::iggy_wire::decode::stream_totals;
use crate::iggy_wire::grants::Query;
use crate::iggy_wire::{Reply, Request, ServerError};
use crate::ingest::iggy::watcher::{StreamSummary, TopicWatcher, max_summary_bytes};
use crate::os::notify::Notify;
use crate::shard::event::Input;
use crate::shard::mirror::idling::topic_proof::TopicProof;
use crate::shard::mirror::idling::waits::MAX_LONG_POLLS_PER_CLUSTER;
use crate::shard::mirror::idling::watch::IdleEvent;
use crate::time::Millis;

/// The time before the watch begins, in which the source finds its topics and starts their feeds.
const START_DELAY: Duration = Duration::from_secs(3);
/// How long the task waits before it looks again at a server that it cannot watch, summarize or
/// connect to twice.
const RETRY_UNSUITABLE: Duration = Duration::from_secs(600);
/// Tells the shards the source's pace, which must precede its feeds.
pub(in crate::control) fn announce_pace(control: &Control, source: &MirrorTask) {
    tell_shards(control, source, &IdleEvent::Pace(source.plan.idle_pace));
    divide_long_poll_places(control, source);
}

/// Tells the shards their part of the long polls that a cluster can spare, if it has changed.
pub(in crate::control) fn divide_long_poll_places(control: &Control, source: &MirrorTask) {
    let daemons = control.group.as_ref().map_or(1, |group| group.status().members.len().max(1));
    let places = MAX_LONG_POLLS_PER_CLUSTER / (daemons * usize::from(control.shards.count()));
    if source.long_poll_places.replace(Some(places)) != Some(places) {
        tell_shards(control, source, &IdleEvent::LongPollPlaces(places));
    }
}

/// Passes the proofs of one shard's feeds on to all shards.
pub(in crate::control) fn share_proofs(control: &Control, source: &str, proofs: Arc<[TopicProof]>) {
    if let Some(source) = control.mirror(source) {
        tell_shards(control, &source, &IdleEvent::Proven(proofs));
    }
}

/// Makes every mirror ask upstream again for the ends, topics and partitions that it last saw
/// longer ago than `max_age`.
pub(in crate::control) fn renew_lags(control: &Control, max_age: Duration) {
    control.clusters.hurry();
    for source in control.mirrors.borrow().iter().filter(|source| !source.ending.is_set()) {
        tell_shards(control, source, &IdleEvent::RenewEnds(max_age));
        source.renew_topics(control.clock.now(), max_age);
    }
}

fn tell_shards(control: &Control, source: &MirrorTask, event: &IdleEvent) {
    // The shards may have removed an ending source already.
    if !source.ending.is_set() {
        control.shards.broadcast(|| Input::Idle(source.plan.key.clone(), event.clone()));
        control.wake.notify();
    }
}

/// Watches the source's topics over `upstream` until the source is ending.
pub(in crate::control) async fn run(control: &Control, source: &MirrorTask, upstream: &SharedLink) {
    let mut backoff = Backoff::new(source.plan.retry_interval, source.plan.max_retry_interval);
    let mut pause = START_DELAY;
    loop {
        source.ending.wait(pause).await;
        pause = source.plan.idle_pace.interval();
        if source.ending.is_set() {
            return;
        } else if source.is_paused() || source.feed_count() == 0 {
            continue;
        }
        pause = match upstream.call(&Request::Ping).await {
            // Only Iggy 0.10 has sessions that need a logout. Its feeds use long polls instead.
            Ok(_) if upstream.needs_logout() => RETRY_UNSUITABLE,
            Ok(_) => {
                let session = WatchSession::new(control, source, upstream);
                session.run().await;
                if session.reported.get().is_some() {
                    backoff.reset();
                }
                backoff.failed(&mut fastrand::Rng::new())
            }
            Err(_) => backoff.failed(&mut fastrand::Rng::new()),
        };
    }
}

/// One watcher, which lasts until its connection fails, or the source is paused or ends.
struct WatchSession<'a> {
    control: &'a Control,
    source: &'a MirrorTask,
    link: &'a SharedLink,
    /// The same link for the listings and lookups, which are repeated if they are overdue.
    hedged_link: HedgedLink<'a>,
    has_new_listing: Notify,
    watcher: RefCell<TopicWatcher>,
    has_new_summary: Notify,
    /// When the shards were last told up to which time upstream has been seen.
    reported: Cell<Option<Millis>>,
}

impl<'a> WatchSession<'a> {
    fn new(control: &'a Control, source: &'a MirrorTask, link: &'a SharedLink) -> Self {
        let watcher = RefCell::new(TopicWatcher::new(source.plan.idle_pace));
        WatchSession {
            control,
            source,
            link,
            hedged_link: HedgedLink::new(link),
            has_new_listing: Notify::default(),
            watcher,
            has_new_summary: Notify::default(),
            reported: Cell::default(),
        }
    }

    async fn run(&self) {
        let summarize = pin!(self.summarize());
        let connect = pin!(self.keep_second_connection());
        future::select(pin!(self.send_requests()), future::select(summarize, connect)).await;
    }

    fn now(&self) -> Millis {
        self.control.clock.now().mono
    }

    /// Sends the watcher's listings and lookups side by side, and reports the results.
    async fn send_requests(&self) {
        let mut topics = BTreeSet::new();
        let mut feeds_version = None;
        let mut in_flight = FuturesUnordered::new();
        while !(self.source.ending.is_set() || self.source.is_paused() || self.link.needs_logout())
        {
            let due_at = {
                let watcher = &mut *self.watcher.borrow_mut();
                let version = self.source.feeds_version();
                if feeds_version.replace(version) != Some(version) {
                    topics = self.source.upstream_topics();
                    topics.iter().for_each(|topic| watcher.watch(topic));
                }
                watcher.handle_timeout(self.now(), |topic| topics.contains(topic));
                while let Some(request) = watcher.pop_request() {
                    let call = request.to_request();
                    let at = self.control.clock.now();
                    in_flight
                        .push(async move { (request, at, self.hedged_link.call(&call).await) });
                }
                self.report(watcher);
                watcher.poll_timeout().unwrap_or(Millis::NEVER)
            };
            // New feeds and the end of the source are noticed at the latest after this wait.
            let due_at = due_at.min(self.now() + Duration::from_millis(250));
            let timer = pin!(self.has_new_summary.wait(self.control.clock.until(due_at)));
            let mut ended = None;
            if in_flight.is_empty() {
                timer.await;
            } else if let Either::Left((first, _)) = future::select(in_flight.next(), timer).await {
                ended = first;
            }
            while let Some((request, asked_at, answer)) = ended {
                let reply = match answer {
                    Ok(reply) => Ok(reply),
                    Err(CallError::Failed(failure @ Failure::Refused(_))) => Err(failure.into()),
                    Err(_) => return,
                };
                if let Ok(Reply::Topics(topics)) = &reply {
                    self.hedged_link.handle_listing(topics.len(), self.now().since(asked_at.mono));
                    self.has_new_listing.notify();
                }
                self.source.with_watched_replies(|replies| {
                    replies.handle_reply(asked_at, &request, reply.as_ref().ok());
                });
                self.watcher.borrow_mut().handle_reply(self.now(), &request, reply);
                ended = in_flight.next().now_or_never().flatten();
            }
        }
    }

    /// Opens the second connection whenever it is wanted and missing. Never returns.
    async fn keep_second_connection(&self) {
        loop {
            self.has_new_listing.wait(RETRY_UNSUITABLE).await;
            if self.hedged_link.wants_second() && !self.hedged_link.open_second().await {
                monoio::time::sleep(RETRY_UNSUITABLE).await;
            }
        }
    }

    /// Sends the changes to the shards, and now and then the time up to which they are complete.
    fn report(&self, watcher: &mut TopicWatcher) {
        let now = self.now();
        let changes = watcher.take_changes();
        if changes.iter().any(|change| self.source.shows_unfound_partition(change)) {
            self.source.partition_search.borrow_mut().handle_unfound(self.control.clock.now().mono);
        }
        if !changes.is_empty() {
            tell_shards(self.control, self.source, &IdleEvent::Changed(changes.into()));
        }
        let pause = self.source.plan.idle_pace.watch_pause();
        if self.reported.get().is_none_or(|at| now.since(at) >= pause)
            && let Some(seen_at) = watcher.seen_at()
            && let Some(node) = self.link.place()
        {
            self.reported.set(Some(now));
            let age = now.since(seen_at);
            self.source
                .partition_search
                .borrow_mut()
                .handle_watched(self.control.clock.now().mono, age);
            tell_shards(self.control, self.source, &IdleEvent::Seen(node, age));
        }
    }

    /// Requests a summary every `idle_interval` while the watcher wants one. Returns if the
    /// connection fails.
    async fn summarize(&self) {
        let mut due_at = self.now();
        loop {
            self.source.ending.wait(self.control.clock.until(due_at)).await;
            if self.source.ending.is_set() {
                return;
            }
            let asked = self.control.clock.now();
            let asked_at = asked.mono;
            due_at = asked_at + self.source.plan.idle_pace.interval();
            if !self.watcher.borrow().wants_summary() {
                continue;
            }
            let Ok(summary) = self.request_summary().await else { return };
            if summary.is_none() {
                due_at = asked_at + RETRY_UNSUITABLE;
            }
            self.source.with_watched_replies(|replies| {
                replies.handle_summary(asked, self.now(), summary.as_ref());
            });
            self.watcher.borrow_mut().handle_summary(asked_at, summary);
            self.has_new_summary.notify();
        }
    }

    /// Returns `None` if the user may not list streams, or if the list is too long.
    async fn request_summary(&self) -> Result<Option<StreamSummary>, CallError> {
        let max_bytes = max_summary_bytes(self.source.feed_count());
        match self.link.query(&Query::Streams).await {
            Ok(body) => Ok(stream_totals(&body).ok().filter(|_| body.len() <= max_bytes)),
            Err(CallError::Failed(Failure::Refused(ServerError::UNAUTHORIZED))) => Ok(None),
            Err(CallError::Failed(Failure::TooLarge { .. })) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
