//! Remembers the last ack of each destination partition, also across a restart of the daemon, and
//! decides when to check that the partition still has those messages ([`super::tail_check`]).
//!
//! A partition is checked whenever its server may have crashed: after a lost connection, and after
//! a start of the daemon. Its next ack is then read back too, because a damaged server can ack
//! messages that it does not return. A partition is also checked when a lookup shows that it has
//! shrunk, because a purge can be told from a crash only until the next lost connection. The checks
//! run one at a time, and never hold up a send.
//!
//! An ack is given up as soon as retention is seen to have removed its messages. A later check
//! could not tell, because the topic's retention limit may have been raised by then.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::notices::{MessageLoss, NoticeLog};
use super::tail_check::{LostTailCheck, LostTailVerdict, describe_other_cause};
use super::{DeliveryObstacle, DeliveryProblem, Notice, ProducerRequest, Token};
use crate::batch::TopicName;
use crate::fanout::Failure;
use crate::fanout::destinations::DestId;
use crate::fanout::queues::QueueId;
use crate::fanout::verdict::{Circumstances, Evidence, is_counted, judge};
use crate::iggy_wire::{Reply, TopicInfo};
use crate::time::{Millis, Now};

/// The token of a check's requests. No destination has this id. A check needs none, because after
/// a restart it may concern a topic to which no message has been routed yet.
pub(crate) const TAIL_CHECK_TOKEN: Token = Token::Ensure(DestId(u32::MAX));
/// The most partitions whose last ack is saved (I5). Those with the latest acks are chosen.
const MAX_SAVED_TAILS: usize = 2048;
/// The most checks that may wait (I5).
const MAX_WAITING_CHECKS: usize = 1 << 16;
/// A lookup may not count an ack that is younger than this.
const LOOKUP_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TopicPartition {
    pub topic: TopicName,
    pub partition: u32,
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "partition {} of {:#}", self.partition, self.topic)
    }
}

/// The last send that a partition has acked.
#[derive(Clone, Copy, Debug)]
pub(super) struct AckedTail {
    pub topic_created_at: u64,
    pub first_offset: u64,
    pub first_id: u128,
    pub last_offset: u64,
    /// The size of the send, which bounds the reply to a poll of one of its messages.
    pub send_bytes: u64,
    /// The queue that made the send, or `None` if an earlier run of the daemon did.
    pub queue: Option<QueueId>,
    /// The time of the ack. For an ack of an earlier run, it is the start of this run, and
    /// `earlier_age` is the age that the ack had by then.
    pub acked_at: Millis,
    pub earlier_age: Duration,
    pub acks_from_memory: bool,
    /// [`AckedTails::interruptions`] at the time of the ack.
    pub interruptions: u64,
    /// The same when a poll last returned the message, or else at the time of the ack.
    pub interruptions_when_seen: u64,
}

impl AckedTail {
    pub fn age(&self, now: Millis) -> Duration {
        self.earlier_age.saturating_add(now.since(self.acked_at))
    }

    fn is_same_ack(&self, other: &AckedTail) -> bool {
        (self.last_offset, self.interruptions) == (other.last_offset, other.interruptions)
    }
}

/// The last ack of one partition in the state file. This layout is a stored format.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedTail {
    /// A hash of the topic's name and creation time, both of which the source's own entry has.
    pub topic_hash: u64,
    pub partition: u32,
    pub first_offset: u64,
    pub first_id: u128,
    pub last_offset: u64,
    pub send_bytes: u64,
    /// In seconds since the Unix epoch.
    pub acked_at: u64,
}

#[derive(Debug)]
struct TrackedPartition {
    tail: AckedTail,
    has_pending_check: bool,
    /// Whether this tail has been reported as lost or removed.
    is_gone: bool,
    /// Whether lookups have shown an end before this tail since they last caused a check. In a
    /// cluster, a node without a replica always does.
    has_looked_short: bool,
    /// Whether the offsets have begun at 0 or gone back since the latest lookup. No ack identifies
    /// its topic, so this tail may belong to one that was recreated meanwhile.
    has_restarted: bool,
}

impl TrackedPartition {
    fn new(tail: AckedTail) -> TrackedPartition {
        let (has_pending_check, is_gone, has_looked_short, has_restarted) = Default::default();
        TrackedPartition { tail, has_pending_check, is_gone, has_looked_short, has_restarted }
    }
}

/// The last acks of one feed, and the checks that wait or run.
#[derive(Debug, Default)]
pub(super) struct AckedTails {
    partitions: BTreeMap<TopicPartition, TrackedPartition>,
    /// How often the server may have crashed: the lost connections, and a restart of the daemon.
    pub interruptions: u64,
    due_checks: VecDeque<LostTailCheck>,
    /// The checks that wait for [`AckedTails::resume_postponed_checks`].
    postponed_checks: Vec<LostTailCheck>,
    /// The check whose request awaits its reply.
    running_check: Option<LostTailCheck>,
    /// Whether the running check has become needless, so that its reply must be ignored.
    is_running_check_cancelled: bool,
    /// Whether the state file has an ack whose messages have since been removed.
    pub needs_save: bool,
    /// Whether the latest ack may come from a recreated topic, which only a lookup can tell.
    pub needs_lookup: bool,
}

impl AckedTails {
    /// Continues from the acks of an earlier run. `topics` has the creation time of each topic.
    pub fn restore(&mut self, now: Now, saved: &[SavedTail], topics: &BTreeMap<TopicName, u64>) {
        let by_hash: BTreeMap<_, _> =
            topics.iter().map(|(name, at)| (topic_hash(name, *at), (name, *at))).collect();
        for saved in saved {
            let Some(&(topic, topic_created_at)) = by_hash.get(&saved.topic_hash) else { continue };
            let age = (now.wall.0 / 1_000_000).saturating_sub(saved.acked_at);
            let tail = AckedTail {
                topic_created_at,
                first_offset: saved.first_offset,
                first_id: saved.first_id,
                last_offset: saved.last_offset,
                send_bytes: saved.send_bytes,
                queue: None,
                acked_at: now.mono,
                earlier_age: Duration::from_secs(age),
                // An ack that was worth saving stays saved until the next one.
                acks_from_memory: true,
                interruptions: self.interruptions,
                interruptions_when_seen: self.interruptions,
            };
            let place = TopicPartition { topic: topic.clone(), partition: saved.partition };
            self.partitions.insert(place, TrackedPartition::new(tail));
        }
        self.handle_interruption();
    }

    /// The acks to save. An ack whose check is unfinished takes the place of later ones, so that
    /// another restart cannot hide its loss.
    pub fn to_saved(&self, now: Now, includes_durable_topics: bool) -> Vec<SavedTail> {
        let intact = self.partitions.iter().filter(|(_, tracked)| !tracked.is_gone);
        let mut tails: BTreeMap<_, _> =
            intact.map(|(place, tracked)| (place, &tracked.tail)).collect();
        for check in self.checks() {
            let tail = tails.entry(&check.place).or_insert(&check.tail);
            if check.tail.interruptions < tail.interruptions {
                *tail = &check.tail;
            }
        }
        tails.retain(|_, tail| includes_durable_topics || tail.acks_from_memory);
        let save = |(place, tail): (&TopicPartition, &AckedTail)| SavedTail {
            topic_hash: topic_hash(&place.topic, tail.topic_created_at),
            partition: place.partition,
            first_offset: tail.first_offset,
            first_id: tail.first_id,
            last_offset: tail.last_offset,
            send_bytes: tail.send_bytes,
            acked_at: (now.wall.0 / 1_000_000).saturating_sub(tail.age(now.mono).as_secs()),
        };
        let mut saved: Vec<SavedTail> = tails.into_iter().map(save).collect();
        if saved.len() > MAX_SAVED_TAILS {
            saved.sort_by_key(|tail| std::cmp::Reverse(tail.acked_at));
            saved.truncate(MAX_SAVED_TAILS);
        }
        saved
    }

    /// Schedules a check of every partition, because the server may have crashed.
    pub fn handle_interruption(&mut self) {
        self.interruptions += 1;
        // The time of an outage does not count as time in which a message was missing.
        let waiting = self.due_checks.iter_mut().chain(&mut self.postponed_checks);
        waiting.chain(&mut self.running_check).for_each(|check| check.missing_since = None);
        for (place, tracked) in &mut self.partitions {
            let has_room = self.due_checks.len() + self.postponed_checks.len() < MAX_WAITING_CHECKS;
            if has_room && !tracked.has_pending_check && !tracked.is_gone {
                tracked.has_pending_check = true;
                self.postponed_checks.push(LostTailCheck::new(place.clone(), tracked.tail));
            }
        }
    }

    /// Schedules a check of the partitions that end before their last ack according to a lookup.
    /// Returns whether some acks have proved to come from a recreated topic.
    pub fn handle_lookup(&mut self, now: Millis, topic: &TopicName, info: &TopicInfo) -> bool {
        let place = |partition| TopicPartition { topic: topic.clone(), partition };
        let mut has_new_acks = false;
        for (place, tracked) in self.partitions.range_mut(place(0)..=place(u32::MAX)) {
            if std::mem::take(&mut tracked.has_restarted)
                && tracked.tail.topic_created_at != info.created_at
            {
                tracked.tail.topic_created_at = info.created_at;
                tracked.has_pending_check = false;
                has_new_acks = true;
            }
            let tail = tracked.tail;
            let row = info.partition(place.partition).filter(|_| {
                tail.topic_created_at == info.created_at && tail.age(now) >= LOOKUP_DELAY
            });
            let is_short = row.is_some_and(|row| row.end() <= tail.last_offset);
            let has_room = self.due_checks.len() + self.postponed_checks.len() < MAX_WAITING_CHECKS;
            if tracked.has_pending_check || tracked.is_gone || !has_room {
                continue;
            }
            // Without a crash, only the removal of old segments lowers the count but keeps the end.
            let is_trimmed = !is_short && row.is_some_and(|row| !is_counted(tail.last_offset, row));
            if is_trimmed && tail.interruptions_when_seen == self.interruptions {
                tracked.is_gone = true;
                self.needs_save = true;
            }
            if !std::mem::replace(&mut tracked.has_looked_short, is_short) && is_short {
                tracked.has_pending_check = true;
                let mut check = LostTailCheck::new(place.clone(), tail);
                check.missing_since = Some(now);
                self.due_checks.push_back(check);
            }
        }
        has_new_acks
    }

    /// Forgets the acks of a deleted topic. `successor` is the creation time of the topic that has
    /// its name now, if there is one.
    pub fn forget_deleted_topic(&mut self, topic: &TopicName, successor: Option<u64>) {
        let is_deleted = |place: &TopicPartition, tail: &AckedTail| {
            place.topic == *topic && Some(tail.topic_created_at) != successor
        };
        self.partitions.retain(|place, tracked| !is_deleted(place, &tracked.tail));
        self.cancel_checks(|check| is_deleted(&check.place, &check.tail));
    }

    /// Records an ack. `expected_offset` is set if the queue saw an offset for the second time, and
    /// is then the lowest offset that it expected.
    pub fn handle_ack(
        &mut self,
        place: TopicPartition,
        tail: AckedTail,
        expected_offset: Option<u64>,
        notice_log: &mut NoticeLog,
    ) -> Option<MessageLoss> {
        let tracked = self.partitions.get_mut(&place);
        self.needs_lookup =
            tail.first_offset <= tracked.as_ref().map_or(0, |it| it.tail.last_offset);
        let has_restarted =
            self.needs_lookup || tracked.as_ref().is_some_and(|it| it.has_restarted);
        let new = TrackedPartition { has_restarted, ..TrackedPartition::new(tail) };
        let before = match tracked {
            Some(tracked) => Some(std::mem::replace(tracked, new)),
            None => self.partitions.insert(place.clone(), new),
        };
        let before = before.filter(|before| before.tail.topic_created_at == tail.topic_created_at);
        let follows_interruption =
            before.as_ref().map_or(0, |before| before.tail.interruptions) < tail.interruptions;
        if !follows_interruption
            && expected_offset.is_none()
            && before.as_ref().is_none_or(|before| !before.is_gone)
        {
            return None;
        }
        let loss = match &before {
            Some(before) if before.is_gone => None,
            _ => self.compare_acks(
                &place,
                before.map(|old| old.tail),
                &tail,
                expected_offset,
                notice_log,
            ),
        };
        // A damaged partition takes a minute to judge, and one check at a time is enough for it.
        let is_being_read_back = |check: &LostTailCheck| {
            check.place == place && check.tail.interruptions == tail.interruptions
        };
        if !self.checks().any(is_being_read_back) && self.has_room() {
            self.postponed_checks.push(LostTailCheck::new(place, tail));
        }
        loss
    }

    /// Judges the previous ack if `tail` has reused its offsets, and schedules a check of it if
    /// `tail` has skipped some.
    #[cold]
    fn compare_acks(
        &mut self,
        place: &TopicPartition,
        before: Option<AckedTail>,
        tail: &AckedTail,
        expected_offset: Option<u64>,
        notice_log: &mut NoticeLog,
    ) -> Option<MessageLoss> {
        let confirmed = tail.first_offset;
        let end = |before: &AckedTail| before.last_offset.saturating_add(1);
        let saved_end = before.as_ref().filter(|before| before.queue.is_none()).map(end);
        if let Some(expected) = expected_offset.or(saved_end.filter(|end| confirmed < *end)) {
            self.cancel_checks(|check| check.place == *place);
            let evidence =
                if confirmed == 0 { Evidence::Unwritten } else { Evidence::OffsetReused };
            let circumstances = Circumstances {
                may_have_crashed: before.is_none_or(|before| self.may_have_crashed_since(&before)),
                is_durable: !tail.acks_from_memory,
                ..Circumstances::NO_EXCUSE
            };
            let verdict = judge(evidence, circumstances);
            if !verdict.is_loss() {
                notice_log.log_removal(&place.topic);
                return None;
            }
            let text = format!(
                "{place} gave out offset {confirmed}, at least {expected} was expected: it lost \
                 its tail{}",
                describe_other_cause(verdict)
            );
            let messages = expected.saturating_sub(confirmed).max(1);
            return Some(MessageLoss { topic: place.topic.clone(), messages, text });
        }
        let before = before.filter(|before| confirmed > end(before) && self.has_room())?;
        self.cancel_checks(|check| check.place == *place && check.tail.is_same_ack(&before));
        let mut check =
            LostTailCheck::new(place.clone(), AckedTail { queue: tail.queue, ..before });
        check.offset_after_jump = Some(confirmed);
        self.due_checks.push_back(check);
        None
    }

    fn may_have_crashed_since(&self, tail: &AckedTail) -> bool {
        tail.interruptions_when_seen != self.interruptions
    }

    /// Makes the postponed checks due. The caller does this every few seconds.
    pub fn resume_postponed_checks(&mut self) {
        self.due_checks.extend(self.postponed_checks.drain(..));
    }

    #[inline]
    pub fn poll_request(&mut self) -> Option<ProducerRequest> {
        if self.due_checks.is_empty() || self.running_check.is_some() {
            return None;
        }
        let check = self.running_check.insert(self.due_checks.pop_front()?);
        let request = check.next_request();
        let suspect = check.needs_own_connection();
        Some(ProducerRequest { token: TAIL_CHECK_TOKEN, request, suspect })
    }

    /// The ack that the outstanding request looks for.
    pub fn tail_under_check(&self) -> Option<&AckedTail> {
        self.running_check.as_ref().map(|check| &check.tail)
    }

    /// Asks `has_followers` about the cluster if the running check has missed its message. Its
    /// polls can reach a follower, for example after a restart, when no leader is known yet.
    pub fn allow_for_followers(&mut self, has_followers: impl FnOnce() -> bool) {
        if let Some(check) = &mut self.running_check
            && check.has_missed_message()
        {
            check.may_poll_follower = has_followers();
        }
    }

    /// Handles the reply to the request with [`TAIL_CHECK_TOKEN`].
    pub fn handle_reply(
        &mut self,
        now: Millis,
        reply: Result<Reply, Failure>,
        notice_log: &mut NoticeLog,
    ) -> Option<MessageLoss> {
        let mut check = self.running_check.take()?;
        if std::mem::take(&mut self.is_running_check_cancelled) {
            return None;
        }
        let may_have_crashed = self.may_have_crashed_since(&check.tail);
        let verdict = check.handle_reply(now, reply, may_have_crashed);
        match (&verdict, check.describe_offset_jump()) {
            (LostTailVerdict::Next, _) => {
                self.due_checks.push_front(check);
                return None;
            }
            (LostTailVerdict::Retry, _) => {
                self.postponed_checks.push(check);
                return None;
            }
            (LostTailVerdict::Lost, _) => return Some(self.handle_loss(&check)),
            (LostTailVerdict::Removed, _) => notice_log.log_removal(&check.place.topic),
            (LostTailVerdict::Expired, Some(jump)) => {
                let text = format!("{jump}, and retention may have removed the acked messages");
                notice_log.push(Notice::Remark(text));
            }
            (LostTailVerdict::Unknown(why) | LostTailVerdict::GivenUp(why), Some(jump)) => {
                let text = format!("{jump}, and acked messages could not be found again: {why}");
                notice_log.push(Notice::Remark(text));
            }
            _ => {}
        }
        let tracked = self.partitions.get_mut(&check.place)?;
        if tracked.tail.is_same_ack(&check.tail) {
            tracked.has_pending_check = false;
            match verdict {
                LostTailVerdict::Intact => {
                    tracked.tail.interruptions_when_seen = self.interruptions
                }
                LostTailVerdict::Removed | LostTailVerdict::Expired => {
                    (tracked.is_gone, self.needs_save) = (true, true)
                }
                // A request that times out closes its connection, which would schedule it again.
                LostTailVerdict::GivenUp(_) | LostTailVerdict::Obsolete => {
                    self.partitions.remove(&check.place);
                }
                _ => {}
            }
        }
        None
    }

    /// Reports the loss that `check` has found. Other acks of the partition from before the latest
    /// interruption are not checked, because that would report the same crash again.
    fn handle_loss(&mut self, check: &LostTailCheck) -> MessageLoss {
        let latest = self.interruptions;
        let is_explained =
            |tail: &AckedTail| tail.interruptions < latest || check.tail.interruptions == latest;
        self.cancel_checks(|other| other.place == check.place && is_explained(&other.tail));
        if let Some(tracked) = self.partitions.get_mut(&check.place) {
            tracked.is_gone |= is_explained(&tracked.tail);
        }
        let topic = check.place.topic.clone();
        MessageLoss { topic, messages: check.lost_messages(), text: check.describe_loss() }
    }

    /// The acked messages that their partitions do not return, but that do not count as lost yet.
    pub fn missing_messages(&self, now: Millis) -> impl Iterator<Item = DeliveryProblem> {
        self.checks().filter_map(move |check| {
            let detail = check.describe_missing_message(now)?;
            let topic = check.place.topic.clone();
            Some(DeliveryProblem { obstacle: DeliveryObstacle::LostTail, topic, detail })
        })
    }

    fn checks(&self) -> impl Iterator<Item = &LostTailCheck> {
        let running = self.running_check.iter().filter(|_| !self.is_running_check_cancelled);
        running.chain(&self.due_checks).chain(&self.postponed_checks)
    }

    fn has_room(&self) -> bool {
        self.due_checks.len() + self.postponed_checks.len() < MAX_WAITING_CHECKS
    }

    fn cancel_checks(&mut self, is_needless: impl Fn(&LostTailCheck) -> bool) {
        self.due_checks.retain(|check| !is_needless(check));
        self.postponed_checks.retain(|check| !is_needless(check));
        self.is_running_check_cancelled |= self.running_check.as_ref().is_some_and(is_needless);
    }
}

fn topic_hash(name: &TopicName, created_at: u64) -> u64 {
    let seed = XxHash3_64::oneshot_with_seed(created_at, name.stream.as_bytes());
    XxHash3_64::oneshot_with_seed(seed, name.topic.as_bytes())
}
