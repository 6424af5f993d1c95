//! Runs the [`TopicWatcher`] of a cluster, and tells all shards what it finds.
//!
//! One watcher serves all mirrors that read from the cluster with the same `idle_interval`, because
//! a watcher for each mirror or shard would repeat every summary and listing. The shards are also
//! told regularly up to which time each mirror's topics have been seen. If those reports stop, each
//! shard begins to watch its own topics.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{self, Either};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::hedged_link::HedgedLink;
use super::links::ClusterLinks;
use super::provision::task::MirrorTask;
use crate::batch::TopicName;
use crate::commit::policy::Backoff;
use crate::config::MirrorPlan;
use crate::control::Control;
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_client::link::SharedLink;
use crate::iggy_wire::decode::stream_totals;
use crate::iggy_wire::grants::Query;
use crate::iggy_wire::{Reply, Request, ServerError};
use crate::ingest::iggy::watcher::{
    StreamSummary, TopicChange, TopicWatcher, WatchRequest, max_summary_bytes,
};
use crate::os::notify::Notify;
use crate::shard::event::Input;
use crate::shard::mirror::idling::topic_proof::TopicProof;
use crate::shard::mirror::idling::waits::MAX_LONG_POLLS_PER_CLUSTER;
use crate::shard::mirror::idling::watch::IdleEvent;
use crate::time::Millis;

/// The time before the watch begins, in which the sources find their topics and start the feeds.
const START_DELAY: Duration = Duration::from_secs(3);
/// How long the task waits before it looks again at a server that it cannot watch, summarize or
/// connect to twice.
const RETRY_UNSUITABLE: Duration = Duration::from_secs(600);

/// What the watcher knows of one of its mirrors.
#[derive(Default)]
pub(in crate::control) struct WatchedTopics {
    names: BTreeSet<TopicName>,
    /// The version of the feeds that have these topics, or `None` while the mirror is paused.
    feeds_version: Option<u64>,
    /// When the shards were last told up to which time the topics have been seen.
    reported_at: Option<Millis>,
}

impl WatchedTopics {
    fn are_covered_by(&self, request: &WatchRequest) -> bool {
        match request {
            WatchRequest::Lookup(name) => self.names.contains(name),
            WatchRequest::Listing { stream, .. } => {
                let first = self.names.range(TopicName::new(stream, "")..).next();
                first.is_some_and(|name| name.stream == *stream)
            }
        }
    }
}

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

/// Has the mirror's topics watched, by a new watcher if its cluster has none with its pace.
pub(in crate::control) fn start(
    control: &Rc<Control>,
    plan: &Arc<MirrorPlan>,
    links: &ClusterLinks,
) {
    let watch = run(control.clone(), plan.clone(), links.main.link().clone());
    links.start_watcher(plan.idle_pace, watch);
}

/// The running mirrors that have the cluster and the pace of `plan`. They must not be held during a
/// wait, because a reload waits until nothing refers to a stopped mirror.
fn mirrors_like(control: &Control, plan: &MirrorPlan) -> Vec<Rc<MirrorTask>> {
    let mut mirrors = control.mirrors.borrow().clone();
    mirrors.retain(|it| it.plan.from.key == plan.from.key && it.plan.idle_pace == plan.idle_pace);
    mirrors.retain(|it| !it.ending.is_set());
    mirrors
}

/// Watches the topics of all mirrors like that of `plan`, which need not last. Never returns.
async fn run(control: Rc<Control>, plan: Arc<MirrorPlan>, upstream: Rc<SharedLink>) {
    let mut backoff = Backoff::new(plan.retry_interval, plan.max_retry_interval);
    let mut pause = START_DELAY;
    loop {
        monoio::time::sleep(pause).await;
        pause = plan.idle_pace.interval();
        if mirrors_like(&control, &plan).iter().all(|it| it.is_paused() || it.feed_count() == 0) {
            continue;
        }
        pause = match upstream.call(&Request::Ping).await {
            // Only Iggy 0.10 has sessions that need a logout. Its feeds use long polls instead.
            Ok(_) if upstream.needs_logout() => RETRY_UNSUITABLE,
            Ok(_) => {
                let session = WatchSession::new(&control, &plan, &upstream);
                session.run().await;
                if session.has_reported.get() {
                    backoff.reset();
                }
                backoff.failed(&mut fastrand::Rng::new())
            }
            Err(_) => backoff.failed(&mut fastrand::Rng::new()),
        };
    }
}

/// One watcher, which lasts until its connection fails, or all its mirrors are paused or gone.
struct WatchSession<'a> {
    control: &'a Control,
    plan: &'a MirrorPlan,
    link: &'a SharedLink,
    /// The same link for the listings and lookups, which are repeated if they are overdue.
    hedged_link: HedgedLink<'a>,
    has_new_listing: Notify,
    watcher: RefCell<TopicWatcher>,
    has_new_summary: Notify,
    has_reported: Cell<bool>,
}

impl<'a> WatchSession<'a> {
    fn new(control: &'a Control, plan: &'a MirrorPlan, link: &'a SharedLink) -> Self {
        for mirror in mirrors_like(control, plan) {
            mirror.watched_topics.take();
        }
        WatchSession {
            control,
            plan,
            link,
            hedged_link: HedgedLink::new(link),
            has_new_listing: Notify::default(),
            watcher: RefCell::new(TopicWatcher::new(plan.idle_pace)),
            has_new_summary: Notify::default(),
            has_reported: Cell::default(),
        }
    }

    fn mirrors(&self) -> Vec<Rc<MirrorTask>> {
        mirrors_like(self.control, self.plan)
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
        let mut mirror_count = 0;
        let mut in_flight = FuturesUnordered::new();
        while !self.link.needs_logout() {
            let due_at = {
                let watcher = &mut *self.watcher.borrow_mut();
                let mirrors = self.mirrors();
                if mirrors.iter().all(|it| it.is_paused()) {
                    return;
                }
                let mut has_changed =
                    std::mem::replace(&mut mirror_count, mirrors.len()) != mirrors.len();
                for mirror in &mirrors {
                    has_changed |= self.follow_feeds(watcher, mirror);
                }
                if has_changed {
                    let names =
                        mirrors.iter().flat_map(|it| it.watched_topics.borrow().names.clone());
                    topics = names.collect();
                }
                watcher.handle_timeout(self.now(), |topic| topics.contains(topic));
                while let Some(request) = watcher.pop_request() {
                    let call = request.to_request();
                    let at = self.control.clock.now();
                    in_flight
                        .push(async move { (request, at, self.hedged_link.call(&call).await) });
                }
                let changes = watcher.take_changes();
                mirrors.iter().for_each(|mirror| self.report(watcher, mirror, &changes));
                watcher.poll_timeout().unwrap_or(Millis::NEVER)
            };
            // New feeds and the end of a mirror are noticed at the latest after this wait.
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
                for mirror in self.mirrors() {
                    if mirror.watched_topics.borrow().are_covered_by(&request) {
                        mirror.with_watched_replies(|replies| {
                            replies.handle_reply(asked_at, &request, reply.as_ref().ok());
                        });
                    }
                }
                self.watcher.borrow_mut().handle_reply(self.now(), &request, reply);
                ended = in_flight.next().now_or_never().flatten();
            }
        }
    }

    /// Watches the topics of a mirror's new feeds. Returns whether its topics may have changed.
    fn follow_feeds(&self, watcher: &mut TopicWatcher, mirror: &MirrorTask) -> bool {
        let watched = &mut *mirror.watched_topics.borrow_mut();
        let version = (!mirror.is_paused()).then(|| mirror.feeds_version());
        if std::mem::replace(&mut watched.feeds_version, version) == version {
            return false;
        }
        let names = version.map(|_| mirror.upstream_topics()).unwrap_or_default();
        let mut missed = Vec::new();
        for name in names.difference(&watched.names) {
            missed.extend(watcher.restate(name));
            watcher.watch(name);
        }
        self.pass_on(mirror, missed);
        watched.names = names;
        true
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

    fn pass_on(&self, mirror: &MirrorTask, changes: Vec<TopicChange>) {
        if changes.iter().any(|change| mirror.shows_unfound_partition(change)) {
            mirror.partition_search.borrow_mut().handle_unfound(self.now());
        }
        if !changes.is_empty() {
            tell_shards(self.control, mirror, &IdleEvent::Changed(changes.into()));
        }
    }

    /// Sends a mirror's changes to the shards, and now and then the time up to which they are
    /// complete. The topics of other mirrors do not count for that time.
    fn report(&self, watcher: &TopicWatcher, mirror: &MirrorTask, changes: &[TopicChange]) {
        let now = self.now();
        let WatchedTopics { names, reported_at, .. } = &mut *mirror.watched_topics.borrow_mut();
        let own = changes.iter().filter(|change| names.contains(&change.topic));
        self.pass_on(mirror, own.cloned().collect());
        if reported_at.is_none_or(|at| now.since(at) >= self.plan.idle_pace.watch_pause())
            && let Some(seen_at) = watcher.seen_at(|name| names.contains(name))
            && let Some(node) = self.link.place()
        {
            *reported_at = Some(now);
            self.has_reported.set(true);
            let age = now.since(seen_at);
            mirror.partition_search.borrow_mut().handle_watched(now, age);
            tell_shards(self.control, mirror, &IdleEvent::Seen(node, age));
        }
    }

    /// Requests a summary every `idle_interval` while the watcher wants one. Returns if the
    /// connection fails.
    async fn summarize(&self) {
        let mut due_at = self.now();
        loop {
            monoio::time::sleep(self.control.clock.until(due_at)).await;
            let asked = self.control.clock.now();
            let asked_at = asked.mono;
            due_at = asked_at + self.plan.idle_pace.interval();
            if !self.watcher.borrow().wants_summary() {
                continue;
            }
            let Ok(summary) = self.request_summary().await else { return };
            if summary.is_none() {
                due_at = asked_at + RETRY_UNSUITABLE;
            }
            for mirror in self.mirrors() {
                mirror.with_watched_replies(|replies| {
                    replies.handle_summary(asked, self.now(), summary.as_ref());
                });
            }
            self.watcher.borrow_mut().handle_summary(asked_at, summary);
            self.has_new_summary.notify();
        }
    }

    /// Returns `None` if the user may not list streams, or if the list is too long.
    async fn request_summary(&self) -> Result<Option<StreamSummary>, CallError> {
        let max_bytes = max_summary_bytes(self.mirrors().iter().map(|it| it.feed_count()).sum());
        match self.link.query(&Query::Streams).await {
            Ok(body) => Ok(stream_totals(&body).ok().filter(|_| body.len() <= max_bytes)),
            Err(CallError::Failed(Failure::Refused(ServerError::UNAUTHORIZED))) => Ok(None),
            Err(CallError::Failed(Failure::TooLarge { .. })) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
