//! Long polls for idle partitions. A *long poll* (a `Wait` in the code) is one request for several
//! partitions of a topic, which the server answers when one has new messages or the time is up.
//!
//! The idle feeds of a topic that share a connection also share one long poll at a time. Such a
//! feed does not poll by itself and holds no memory. The reply names the feeds that have to poll,
//! and the others wait again. When a feed joins, the long poll is replaced. If the server has no
//! room for a topic's long poll, or it keeps failing, the lookups of [`super::watch`] take over.
//!
//! A reply may name only one of several partitions that have new messages, so a topic lookup
//! follows it. The end offsets of the other partitions count as confirmed only by a long poll that
//! has waited for a while without messages. A feed whose end is not confirmed in that way polls now
//! and then.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::watch::{RETRY, WatchCtx, Watched};
use crate::batch::{FeedId, TopicName};
use crate::config::IdlePace;
use crate::iggy_wire::ServerError;
use crate::ingest::iggy::Reader;
use crate::shard::event::{ConnId, Failure, Output, Wake};
use crate::shard::wait::{Finding, Wait, WaitCommand, WaitId, Waited};
use crate::time::Millis;

/// The most long polls on one connection. By default a server admits 64 concurrent reads of a
/// session, and ordinary polls need the rest.
const GROUPS_PER_CONNECTION: usize = 48;
/// A feed whose end offset no long poll confirms polls by itself every [`IdlePace::poll`]. If
/// another partition of the topic is busy, it polls this many times as often, because the replies
/// may name only the busy partition.
const POLL_FACTOR_BESIDE_BUSY: u32 = 5;
/// The minimum time between two long polls of a topic, for each partition in them, because a long
/// poll costs the server one read per partition. The total is capped at [`RETRY`].
const PAUSE_PER_PARTITION: Duration = Duration::from_micros(50);
/// After this many failed long polls in a row, a topic uses none for [`SUSPENSION`].
const MOST_FAILURES: u32 = 3;
const SUSPENSION: Duration = Duration::from_secs(30);

type GroupKey = (ConnId, TopicName);

#[derive(Debug, Default)]
pub(super) struct Waits {
    groups: BTreeMap<GroupKey, WaitGroup>,
    /// The topics whose long poll is to be started or replaced, ordered by the earliest time for
    /// it.
    due: BTreeSet<(Millis, GroupKey)>,
    in_flight: BTreeMap<WaitId, GroupKey>,
    /// For each connection, how many topics have a long poll in flight or due on it.
    load: BTreeMap<ConnId, usize>,
    last_id: u64,
}

#[derive(Debug, Default)]
struct WaitGroup {
    /// The waiting feeds and the offsets that they wait for. Two feeds may copy one partition.
    feeds: BTreeMap<(u32, FeedId), u64>,
    /// Whether a long poll for these feeds is in flight or due.
    is_active: bool,
    pace: IdlePace,
    wait: Option<WaitId>,
    started_at: Millis,
    /// The earliest time at which the next long poll may start.
    next_at: Millis,
    /// The number of long polls started so far. It rotates the order of the partitions in the
    /// request.
    started: usize,
    failures: u32,
    suspended_until: Millis,
}

impl Waits {
    /// Adds an idle feed to the long poll of its topic. Returns false if the topic cannot use long
    /// polls at the moment.
    pub fn join(&mut self, now: Millis, feed: &Watched<'_>, pace: IdlePace) -> bool {
        let parts = &*feed.parts;
        let key = (parts.upstream.conn(), parts.config.topic.upstream.clone());
        let group = self.groups.entry(key.clone()).or_default();
        if now < group.suspended_until {
            return false;
        }
        if !group.is_active {
            let load = self.load.entry(parts.upstream.conn()).or_default();
            if *load >= GROUPS_PER_CONNECTION {
                return false;
            }
            *load += 1;
            group.is_active = true;
        }
        group.pace = pace;
        let offset = parts.upstream.reader().awaited_offset();
        if group.feeds.insert((parts.config.partition, parts.config.id), offset) != Some(offset) {
            self.due.insert((group.next_at, key));
        }
        true
    }

    /// Forgets a feed. A long poll in flight still includes its partition until it ends.
    pub fn remove_feed(&mut self, id: FeedId) {
        self.groups.retain(|_, group| {
            group.feeds.retain(|(_, feed), _| *feed != id);
            group.is_active
        });
    }

    /// Starts the long polls that are due, and returns when the next one is due.
    pub fn turn(&mut self, cx: &mut WatchCtx<'_>) -> Wake {
        while self.due.first().is_some_and(|(at, _)| *at <= cx.now) {
            let (_, key) = self.due.pop_first()?;
            self.start(cx, key);
        }
        self.due.first().map(|(at, _)| *at)
    }

    fn start(&mut self, cx: &mut WatchCtx<'_>, key: GroupKey) {
        let Some(group) = self.groups.get_mut(&key) else { return };
        let conn = key.0;
        if let Some(id) = group.wait.take() {
            self.in_flight.remove(&id);
            cx.out.push(Output::Wait(conn, WaitCommand::Cancel(id)));
        }
        let is_usable = cx.conns.is_up(conn) && !cx.draining;
        group.wake_unless(cx, |_, feed| is_usable && feed.is_quiet());
        if group.feeds.is_empty() {
            self.load.entry(conn).and_modify(|load| *load -= 1);
            group.is_active = false;
            return;
        }
        self.last_id += 1;
        let (id, targets) = (WaitId(self.last_id), group.targets());
        let pause = PAUSE_PER_PARTITION * u32::try_from(targets.len()).unwrap_or(u32::MAX);
        group.next_at = cx.now + pause.clamp(Duration::from_millis(1), RETRY);
        group.wait = Some(id);
        group.started_at = cx.now;
        group.started += 1;
        let wait = Wait { id, topic: key.1.clone(), targets, duration: group.pace.wait() };
        cx.out.push(Output::Wait(conn, WaitCommand::Start(wait)));
        self.in_flight.insert(id, key);
    }

    /// Handles the end of a long poll by waking the feeds that have new messages. If it failed, all
    /// its feeds poll to find out why. Returns the feeds that keep waiting although the reply may
    /// have left their messages out, so that the caller can look up their topic.
    pub fn handle_waited(
        &mut self,
        cx: &mut WatchCtx<'_>,
        id: WaitId,
        waited: Waited,
    ) -> Vec<FeedId> {
        let Some(key) = self.in_flight.remove(&id) else { return Vec::new() };
        let Some(group) = self.groups.get_mut(&key) else { return Vec::new() };
        let (is_answered, is_lost) = (waited.is_ok(), waited == Err(Failure::Lost));
        let lacks_room = waited == Err(Failure::Refused(ServerError::TOO_MANY_POLLS));
        let findings: BTreeMap<u32, Finding> = waited.into_iter().flatten().collect();
        let is_refused = findings.values().any(|finding| matches!(finding, Finding::Refused(_)));
        group.failures =
            if (is_answered && !is_refused) || is_lost { 0 } else { group.failures + 1 };
        if group.failures >= MOST_FAILURES || lacks_room {
            group.failures = 0;
            group.suspended_until = cx.now + SUSPENSION;
        }
        let goes_on = is_answered && cx.now >= group.suspended_until;
        let (now, asked_at) = (cx.now, group.started_at);
        let has_messages = findings.values().any(|finding| *finding == Finding::Messages);
        let confirm_within =
            group.pace.poll() / if has_messages { POLL_FACTOR_BESIDE_BUSY } else { 1 };
        group.wake_unless(cx, |partition, feed| {
            let reader = feed.parts.upstream.reader_mut();
            let has_to_poll = match findings.get(&partition) {
                Some(finding) => take_finding(reader, *finding, asked_at),
                None => reader.end_as_of().is_none_or(|at| now.since(at) > confirm_within),
            };
            goes_on && !has_to_poll
        });
        self.due.remove(&(group.next_at, key.clone()));
        if !has_messages {
            // Pause before the next long poll, in case the server answers each one at once.
            group.next_at = group.started_at + RETRY;
        }
        group.wait = None;
        self.due.insert((group.next_at, key));
        group.feeds.keys().filter(|_| has_messages).map(|(_, id)| *id).collect()
    }
}

impl WaitGroup {
    /// Removes the feeds for which `waits` returns false, and makes them poll again.
    fn wake_unless(
        &mut self,
        cx: &mut WatchCtx<'_>,
        mut waits: impl FnMut(u32, &mut Watched<'_>) -> bool,
    ) {
        self.feeds.retain(|&(partition, id), _| {
            let Some(mut feed) = cx.feed(id) else { return false };
            if !feed.parts.upstream.reader().is_parked() {
                return false;
            }
            let stays = waits(partition, &mut feed);
            if !stays {
                feed.parts.upstream.reader_mut().nudge();
                cx.ready.push_back(id);
            }
            stays
        });
    }

    /// The partitions to wait for, each once and with its offset. The order rotates, because a
    /// server may leave the last ones out of its answer.
    fn targets(&self) -> Vec<(u32, u64)> {
        let mut targets: Vec<_> = self.feeds.iter().map(|(key, offset)| (key.0, *offset)).collect();
        targets.sort_unstable();
        targets.dedup_by_key(|(partition, _)| *partition);
        let first = self.started % targets.len();
        targets.rotate_left(first);
        targets
    }
}

/// Applies what a long poll has reported about one partition to its reader, and returns whether the
/// reader has to poll.
fn take_finding(reader: &mut Reader, finding: Finding, asked_at: Millis) -> bool {
    match finding {
        Finding::Messages => {
            // Record that new messages exist, so that the feed polls before it waits again.
            reader.saw_end(reader.cursor().saturating_add(1));
            true
        }
        Finding::Refused(_) => true,
        Finding::CurrentOffset(last) if last != reader.reported_end().saturating_sub(1) => true,
        Finding::CurrentOffset(_) | Finding::Idle => {
            reader.confirm_end(asked_at);
            false
        }
    }
}
