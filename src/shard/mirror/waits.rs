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

use super::watch::{IDLE_REQUEST_RETRY_DELAY, IdleFeedView, IdleMonitorCtx};
use crate::batch::{FeedId, TopicName};
use crate::config::IdlePace;
use crate::iggy_wire::ServerError;
use crate::ingest::iggy::Reader;
use crate::shard::event::{ConnId, Failure, Output, Wake};
use crate::shard::wait::{Finding, Wait, WaitCommand, WaitId, Waited};
use crate::time::Millis;

/// The most long polls on one connection. By default a server admits 64 concurrent reads of a
/// session, and ordinary polls need the rest.
const MAX_LONG_POLLS_PER_CONN: usize = 48;
/// A feed whose end offset no long poll confirms polls by itself every [`IdlePace::poll`]. If
/// another partition of the topic is busy, it polls this many times as often, because the replies
/// may name only the busy partition.
const BUSY_TOPIC_POLL_SPEEDUP: u32 = 5;
/// The minimum time between two long polls of a topic, for each partition in them, because a long
/// poll costs the server one read per partition. The total is capped at
/// [`IDLE_REQUEST_RETRY_DELAY`].
const LONG_POLL_PAUSE_PER_PARTITION: Duration = Duration::from_micros(50);
/// After this many failed long polls in a row, a topic uses none for [`LONG_POLL_SUSPENSION`].
const MAX_LONG_POLL_FAILURES: u32 = 3;
const LONG_POLL_SUSPENSION: Duration = Duration::from_secs(30);

type ConnAndTopic = (ConnId, TopicName);

#[derive(Debug, Default)]
pub(super) struct IdleLongPolls {
    long_polls_by_topic: BTreeMap<ConnAndTopic, TopicLongPoll>,
    /// The topics whose long poll is to be started or replaced, ordered by the earliest time for
    /// it.
    long_polls_by_start_time: BTreeSet<(Millis, ConnAndTopic)>,
    in_flight: BTreeMap<WaitId, ConnAndTopic>,
    /// For each connection, how many topics have a long poll in flight or due on it.
    long_poll_count_by_conn: BTreeMap<ConnId, usize>,
    last_wait_id: u64,
}

#[derive(Debug, Default)]
struct TopicLongPoll {
    /// The waiting feeds and the offsets that they wait for. Two feeds may copy one partition.
    awaited_offset_by_feed: BTreeMap<(u32, FeedId), u64>,
    /// Whether a long poll for these feeds is in flight or due.
    is_in_flight_or_due: bool,
    idle_check_intervals: IdlePace,
    wait_in_flight: Option<WaitId>,
    started_at: Millis,
    /// The earliest time at which the next long poll may start.
    next_start_at: Millis,
    /// The number of long polls started so far. It rotates the order of the partitions in the
    /// request.
    started_count: usize,
    consecutive_failures: u32,
    suspended_until: Millis,
}

impl IdleLongPolls {
    /// Adds an idle feed to the long poll of its topic. Returns false if the topic cannot use long
    /// polls at the moment.
    pub fn add_idle_feed(&mut self, now: Millis, feed: &IdleFeedView<'_>, pace: IdlePace) -> bool {
        let parts = &*feed.parts;
        let key = (parts.upstream.conn(), parts.config.topic.upstream.clone());
        let group = self.long_polls_by_topic.entry(key.clone()).or_default();
        if now < group.suspended_until {
            return false;
        }
        if !group.is_in_flight_or_due {
            let load = self.long_poll_count_by_conn.entry(parts.upstream.conn()).or_default();
            if *load >= MAX_LONG_POLLS_PER_CONN {
                return false;
            }
            *load += 1;
            group.is_in_flight_or_due = true;
        }
        group.idle_check_intervals = pace;
        let offset = parts.upstream.reader().awaited_offset();
        if group.awaited_offset_by_feed.insert((parts.config.partition, parts.config.id), offset)
            != Some(offset)
        {
            self.long_polls_by_start_time.insert((group.next_start_at, key));
        }
        true
    }

    /// Forgets a feed. A long poll in flight still includes its partition until it ends.
    pub fn remove_feed(&mut self, id: FeedId) {
        self.long_polls_by_topic.retain(|_, group| {
            group.awaited_offset_by_feed.retain(|(_, feed), _| *feed != id);
            group.is_in_flight_or_due
        });
    }

    /// Starts the long polls that are due, and returns when the next one is due.
    pub fn turn(&mut self, cx: &mut IdleMonitorCtx<'_>) -> Wake {
        while self.long_polls_by_start_time.first().is_some_and(|(at, _)| *at <= cx.now) {
            let (_, key) = self.long_polls_by_start_time.pop_first()?;
            self.start_long_poll(cx, key);
        }
        self.long_polls_by_start_time.first().map(|(at, _)| *at)
    }

    fn start_long_poll(&mut self, cx: &mut IdleMonitorCtx<'_>, key: ConnAndTopic) {
        let Some(group) = self.long_polls_by_topic.get_mut(&key) else { return };
        let conn = key.0;
        if let Some(id) = group.wait_in_flight.take() {
            self.in_flight.remove(&id);
            cx.out.push(Output::Wait(conn, WaitCommand::Cancel(id)));
        }
        let is_usable = cx.conns.is_up(conn) && !cx.draining;
        group.wake_feeds_unless(cx, |_, feed| is_usable && feed.is_caught_up_and_idle());
        if group.awaited_offset_by_feed.is_empty() {
            self.long_poll_count_by_conn.entry(conn).and_modify(|load| *load -= 1);
            group.is_in_flight_or_due = false;
            return;
        }
        self.last_wait_id += 1;
        let (id, targets) = (WaitId(self.last_wait_id), group.awaited_partition_offsets());
        let pause =
            LONG_POLL_PAUSE_PER_PARTITION * u32::try_from(targets.len()).unwrap_or(u32::MAX);
        group.next_start_at =
            cx.now + pause.clamp(Duration::from_millis(1), IDLE_REQUEST_RETRY_DELAY);
        group.wait_in_flight = Some(id);
        group.started_at = cx.now;
        group.started_count += 1;
        let wait =
            Wait { id, topic: key.1.clone(), targets, duration: group.idle_check_intervals.wait() };
        cx.out.push(Output::Wait(conn, WaitCommand::Start(wait)));
        self.in_flight.insert(id, key);
    }

    /// Handles the end of a long poll by waking the feeds that have new messages. If it failed, all
    /// its feeds poll to find out why. Returns the feeds that keep waiting although the reply may
    /// have left their messages out, so that the caller can look up their topic.
    pub fn handle_long_poll_reply(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        id: WaitId,
        waited: Waited,
    ) -> Vec<FeedId> {
        let Some(key) = self.in_flight.remove(&id) else { return Vec::new() };
        let Some(group) = self.long_polls_by_topic.get_mut(&key) else { return Vec::new() };
        let (is_answered, is_lost) = (waited.is_ok(), waited == Err(Failure::Lost));
        let lacks_room = waited == Err(Failure::Refused(ServerError::TOO_MANY_POLLS));
        let findings: BTreeMap<u32, Finding> = waited.into_iter().flatten().collect();
        let is_refused = findings.values().any(|finding| matches!(finding, Finding::Refused(_)));
        group.consecutive_failures = if (is_answered && !is_refused) || is_lost {
            0
        } else {
            group.consecutive_failures + 1
        };
        if group.consecutive_failures >= MAX_LONG_POLL_FAILURES || lacks_room {
            group.consecutive_failures = 0;
            group.suspended_until = cx.now + LONG_POLL_SUSPENSION;
        }
        let goes_on = is_answered && cx.now >= group.suspended_until;
        let (now, asked_at) = (cx.now, group.started_at);
        let has_messages = findings.values().any(|finding| *finding == Finding::Messages);
        let confirm_within = group.idle_check_intervals.poll()
            / if has_messages { BUSY_TOPIC_POLL_SPEEDUP } else { 1 };
        group.wake_feeds_unless(cx, |partition, feed| {
            let reader = feed.parts.upstream.reader_mut();
            let has_to_poll = match findings.get(&partition) {
                Some(finding) => apply_long_poll_result(reader, *finding, asked_at),
                None => reader.end_confirmed_at().is_none_or(|at| now.since(at) > confirm_within),
            };
            goes_on && !has_to_poll
        });
        self.long_polls_by_start_time.remove(&(group.next_start_at, key.clone()));
        if !has_messages {
            // Pause before the next long poll, in case the server answers each one at once.
            group.next_start_at = group.started_at + IDLE_REQUEST_RETRY_DELAY;
        }
        group.wait_in_flight = None;
        self.long_polls_by_start_time.insert((group.next_start_at, key));
        group.awaited_offset_by_feed.keys().filter(|_| has_messages).map(|(_, id)| *id).collect()
    }
}

impl TopicLongPoll {
    /// Removes the feeds for which `waits` returns false, and makes them poll again.
    fn wake_feeds_unless(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        mut waits: impl FnMut(u32, &mut IdleFeedView<'_>) -> bool,
    ) {
        self.awaited_offset_by_feed.retain(|&(partition, id), _| {
            let Some(mut feed) = cx.feed(id) else { return false };
            if !feed.parts.upstream.reader().is_polling_suspended() {
                return false;
            }
            let stays = waits(partition, &mut feed);
            if !stays {
                feed.parts.upstream.reader_mut().nudge();
                cx.ready_feeds.push_back(id);
            }
            stays
        });
    }

    /// The partitions to wait for, each once and with its offset. The order rotates, because a
    /// server may leave the last ones out of its answer.
    fn awaited_partition_offsets(&self) -> Vec<(u32, u64)> {
        let mut targets: Vec<_> =
            self.awaited_offset_by_feed.iter().map(|(key, offset)| (key.0, *offset)).collect();
        targets.sort_unstable();
        targets.dedup_by_key(|(partition, _)| *partition);
        let first = self.started_count % targets.len();
        targets.rotate_left(first);
        targets
    }
}

/// Applies what a long poll has reported about one partition to its reader, and returns whether the
/// reader has to poll.
fn apply_long_poll_result(reader: &mut Reader, finding: Finding, asked_at: Millis) -> bool {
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
