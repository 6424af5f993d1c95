//! Implements `exactly_once` for routed sources. After a restart or a send with an unknown outcome,
//! it reads the destination and skips the messages that are already there. If it cannot tell, it
//! sends the message and reports a possible duplicate.
//!
//! ```text
//! first send to a partition ─▶ look up its end ─▶ save it ─▶ send
//! start, rewind, unknown send ─▶ wait `settle` ─▶ read from the saved offset ─▶ send the rest
//! lost connection ─▶ find the last acked message again ─▶ send
//! ```
//!
//! Each save stores, for every partition in use, the offset of the first message that the
//! checkpoint does not cover. Messages are recognised by their [`crate::fanout::stamp`]. A topic's
//! sends are held while it is read, and other topics continue.

mod partition;
#[cfg(test)]
mod tests;
mod topic;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use self::partition::ReadBackPartition;
use self::topic::{NOT_REPLAYED, OffsetsSaveState, READ_BYTES, ReadBackShared, ReadBackTopic};
use super::refresh::TopicRefresh;
use super::topics::LookupCtx;
use super::{ProducerRequest, Token};
use crate::batch::TopicName;
use crate::fanout::Failure;
use crate::fanout::destinations::DestId;
use crate::fanout::queues::{QueueId, Send};
use crate::iggy_wire::frame::MAX_REQUEST;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::{Reply, ServerError, TopicInfo};
use crate::time::Millis;

/// The most messages that are read back and wait for their replay, at about 64 bytes each (I5).
const MAX_FOUND: usize = 1 << 20;
/// The most partitions whose offsets are saved (I5).
const MAX_SAVED: usize = 1 << 14;
/// The most outstanding requests.
const MAX_OUTSTANDING_LOOKUPS: usize = 4;
/// A partition without a send for this long is no longer tracked. Its saved offset would otherwise
/// fall behind other writers, and behind retention.
const IDLE: Duration = Duration::from_secs(60);
/// Found messages are given up after this many periods of [`IDLE`] with progress and no match.
const QUIET_PERIODS: u32 = 10;

/// What is saved with each checkpoint. This layout is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReadBackOffsets {
    pub tag: u64,
    /// The messages that the feed has counted as delivered, and that the checkpoint does not cover.
    pub counted: u64,
    /// The offset from which a replay reads each partition, by the hash of the topic's name.
    /// `None`: the replay skips nothing there.
    pub starts: BTreeMap<u64, BTreeMap<u32, Option<u64>>>,
}

/// An outstanding lookup or poll.
#[derive(Debug)]
struct Asked {
    partition: Option<u32>,
    /// The queue whose leader is asked.
    queue: Option<QueueId>,
    is_single: bool,
}

/// The state of one feed.
#[derive(Debug, Default)]
pub(crate) struct ExactlyOnce {
    shared: ReadBackShared,
    topics: BTreeMap<u64, ReadBackTopic>,
    /// The topics that need a request or a save before their next send.
    waiting: BTreeMap<DestId, u64>,
    asked: BTreeMap<DestId, Asked>,
    /// The topic and partition of each outstanding send.
    sending: BTreeMap<QueueId, (u64, u32)>,
    /// Batches below this one have messages with an earlier tag.
    retagged_below: Option<u64>,
    /// When the current period began, and the acked batches by then.
    period: (Millis, u64),
    /// The periods with progress since the last match, and all periods since the first of those.
    quiet_periods: u32,
    waited_periods: u32,
    /// A message of the current period has no stamp.
    has_unstamped: bool,
    skipped: u64,
    destinations_with_skips: Vec<DestId>,
}

impl ExactlyOnce {
    /// Continues from saved offsets. A send of the previous process may still be on its way.
    pub fn new(
        now: Millis,
        ReadBackOffsets { tag, counted, starts }: ReadBackOffsets,
    ) -> ExactlyOnce {
        let mut shared =
            ReadBackShared { tag, counted, room: MAX_FOUND, ..ReadBackShared::default() };
        let mut topics = BTreeMap::<u64, ReadBackTopic>::new();
        for (key, starts) in starts {
            let topic = topics.entry(key).or_default();
            let open = |(id, start)| (id, ReadBackPartition::new(now, start, None));
            topic.partitions = starts.into_iter().map(open).collect();
            topic.unsettled_at = Some(now);
            topic.rewind(&mut shared);
        }
        ExactlyOnce { shared, topics, period: (now, 0), ..ExactlyOnce::default() }
    }

    #[inline]
    pub fn tag(&self) -> u64 {
        self.shared.tag
    }

    pub fn set_settle(&mut self, settle: Duration) {
        self.shared.settle = settle;
    }

    /// A message is sent without a stamp, so no read will find it.
    pub fn handle_unstamped(&mut self) {
        if !std::mem::replace(&mut self.has_unstamped, true) {
            let why = "a message has encrypted or damaged user headers, and cannot be recognised";
            self.shared.doubts.push(why.to_owned());
        }
    }

    /// `covered` gives the batch below which the checkpoint covers a destination's messages.
    pub fn cover(&mut self, covered: impl Fn(DestId) -> u64) {
        for topic in self.topics.values_mut() {
            let Some(below) = topic.dest.as_ref().map(|(dest, _)| covered(*dest)) else { continue };
            topic.partitions.values_mut().for_each(|partition| partition.cover(below));
        }
    }

    /// A save begins. After the last one of an orderly stop, idle partitions need no read.
    pub fn begin_save(&mut self, is_last: bool) -> ReadBackOffsets {
        let ReadBackShared { tag, counted, .. } = self.shared;
        let mut all = ReadBackOffsets { tag, counted, ..ReadBackOffsets::default() };
        let mut room = MAX_SAVED;
        for (key, topic) in &mut self.topics {
            if topic.save == OffsetsSaveState::Wanted {
                topic.save = OffsetsSaveState::Begun;
            }
            if is_last {
                topic.close_idle(Millis(u64::MAX));
            }
            let starts: BTreeMap<_, _> = topic.starts().into_iter().take(room).collect();
            room -= starts.len();
            all.counted += topic.partitions.values().map(ReadBackPartition::uncovered).sum::<u64>();
            all.starts.extend((!starts.is_empty()).then_some((*key, starts)));
        }
        all
    }

    /// The save that began last is on disk.
    pub fn handle_saved(&mut self) {
        let begun = self.topics.values_mut().filter(|topic| topic.save == OffsetsSaveState::Begun);
        begun.for_each(|topic| topic.save = OffsetsSaveState::Done);
    }

    /// Whether the offsets must be saved at once.
    pub fn take_save_request(&mut self) -> bool {
        std::mem::take(&mut self.shared.wants_save)
    }

    /// Why messages may be repeated, since the last call.
    pub fn take_doubts(&mut self) -> Vec<String> {
        std::mem::take(&mut self.shared.doubts)
    }

    /// `None` if no message was left out since the last call, or else how many of those were not
    /// counted as delivered before.
    pub fn take_skipped(&mut self) -> Option<u64> {
        let skipped = std::mem::take(&mut self.skipped);
        let counted = skipped.min(self.shared.counted);
        self.shared.counted -= counted;
        (skipped > 0).then_some(skipped - counted)
    }

    /// The source reads the messages again that its checkpoint does not cover.
    pub fn rewind(&mut self) {
        self.quiet_periods = 0;
        self.topics.values_mut().for_each(|topic| topic.rewind(&mut self.shared));
    }

    /// The source has started over, so a position may name another message. No batch from
    /// `batches` on has a message yet, and earlier ones are unacked if `is_pending`.
    pub fn renew(&mut self, tag: u64, batches: u64, is_pending: bool) {
        let why = "the source has started over";
        self.shared.tag = tag;
        self.retagged_below = is_pending.then_some(batches);
        self.shared.doubts.extend(is_pending.then(|| why.to_owned()));
        for topic in self.topics.values_mut() {
            topic.close_idle(Millis(u64::MAX));
            for id in topic.starts().into_keys() {
                topic.doubt(&mut self.shared, (id, batches), why);
            }
        }
        self.shared.wants_save = true;
    }

    /// Forgets idle partitions and unmatched messages. `acked` and `batches` are counts of batches.
    pub fn handle_timeout(&mut self, now: Millis, acked: u64, batches: u64) {
        let (began_at, acked_before) = self.period;
        if now.since(began_at) < IDLE {
            return;
        }
        self.period = (now, acked);
        self.has_unstamped = false;
        let has_unmatched = self.shared.room < MAX_FOUND;
        self.waited_periods = if self.quiet_periods == 0 { 0 } else { self.waited_periods + 1 };
        // A source with little traffic may still replay the messages, so they are kept.
        if has_unmatched && self.waited_periods == QUIET_PERIODS {
            self.shared.doubts.push(NOT_REPLAYED.to_owned());
        }
        self.quiet_periods += u32::from(has_unmatched && acked > acked_before);
        for topic in self.topics.values_mut() {
            if self.quiet_periods >= QUIET_PERIODS {
                topic.expire(&mut self.shared, batches);
            }
            self.shared.wants_save |= topic.close_idle(began_at);
        }
        self.quiet_periods %= QUIET_PERIODS;
    }

    /// When a pause ends. Replies and saves bring their own turns.
    pub fn wake_at(&self, now: Millis) -> Option<Millis> {
        let due = self.waiting.values().map(|key| self.topics[key].due_at(self.shared.settle));
        due.filter(|at| *at > now).min()
    }

    /// For the outstanding poll of a destination: the queue whose leader gets it, and the largest
    /// reply.
    pub fn polled(&self, dest: DestId) -> Option<(Option<QueueId>, u64)> {
        let asked = self.asked.get(&dest)?;
        Some((asked.queue, READ_BYTES + if asked.is_single { MAX_REQUEST as u64 } else { 0 }))
    }

    /// The server may have crashed and lost messages. A send must not follow such a loss before it
    /// is saved, because a replay would put the lost messages behind that send.
    pub(super) fn handle_disconnect(&mut self) {
        self.topics.values_mut().for_each(|topic| topic.verify(|_| true));
    }

    /// The next send, or else a request that a held topic needs.
    pub(super) fn poll_request(
        &mut self,
        cx: &mut LookupCtx<'_>,
        tokens: &mut TopicRefresh,
    ) -> Option<ProducerRequest> {
        self.release(cx);
        match self.poll_send(cx) {
            Some(send) => Some(ProducerRequest::from_send(send, cx.destinations)),
            None if cx.queues.is_draining()
                && !cx.queues.has_batches_to_finish(cx.now, cx.destinations) =>
            {
                None
            }
            None => self.poll_read(cx, tokens),
        }
    }

    /// Sees every reply. Returns whether it answers a request of [`ExactlyOnce::poll_read`].
    pub(super) fn handle_reply(
        &mut self,
        cx: &mut LookupCtx<'_>,
        tokens: &mut TopicRefresh,
        token: Token,
        reply: &Result<Reply, Failure>,
    ) -> bool {
        let dest = match token {
            Token::Ensure(dest) => dest,
            Token::Send(queue) => {
                self.handle_outcome(cx, queue, reply);
                return false;
            }
        };
        if let Ok(Reply::Topic(Some(info))) = reply
            && let Some(topic) = self.topics.get_mut(&key_of(&cx.destinations.at(dest).topic))
        {
            topic.looked_up_rows.clone_from(&info.partitions);
        }
        let Some(Asked { partition, .. }) = self.asked.remove(&dest) else { return false };
        tokens.release_request_token(dest);
        let record = cx.destinations.at_mut(dest);
        if let Some(failure) = reply.as_ref().err().filter(|it| it.counts()) {
            let right = if partition.is_some() { Right::Poll } else { Right::ReadTopic };
            let text = format!("exactly_once: {}", failure.describe(right, &record.topic));
            record.count_failure(&text, failure.is_denied());
        }
        let key = key_of(&record.topic);
        let topic = self.topics.entry(key).or_default();
        let room = self.shared.room;
        match (partition, reply) {
            (Some(id), _) => {
                topic.handle_poll(&mut self.shared, (cx.now, cx.queues.batches()), id, reply);
            }
            (None, Ok(Reply::Topic(info))) => self.open(cx.now, key, info.as_ref()),
            (None, _) => topic.pause(cx.now),
        }
        if self.shared.room < room {
            self.quiet_periods = 0;
        }
        true
    }

    /// Tracks the partitions of a topic from their ends on. An end that trails does no harm.
    fn open(&mut self, now: Millis, key: u64, info: Option<&TopicInfo>) {
        let used: usize = self.topics.values().map(|topic| topic.partitions.len()).sum();
        let topic = self.topics.entry(key).or_default();
        let Some((wanted, _)) = topic.wanted else { return };
        if used >= MAX_SAVED {
            self.shared.doubts.push(format!("more than {MAX_SAVED} partitions are in use"));
        }
        // One save then serves all the partitions.
        let rows = info.filter(|_| used < MAX_SAVED / 2).into_iter().flat_map(|it| &it.partitions);
        for id in rows.map(|row| row.id).chain([wanted]) {
            let end = info.and_then(|info| info.partition(id)).map_or(0, |row| row.end());
            let new = || ReadBackPartition::new(now, Some(end), self.retagged_below);
            topic.partitions.entry(id).or_insert_with(new);
        }
        topic.request_save(&mut self.shared);
    }

    /// Lets the topics send again that are read and saved.
    fn release(&mut self, cx: &mut LookupCtx<'_>) {
        self.waiting.retain(|dest, key| {
            let topic = self.topics.entry(*key).or_default();
            let is_done = match topic.wanted {
                Some((id, _)) => topic.is_ready(id),
                None => !topic.partitions.values().any(ReadBackPartition::must_read),
            };
            if is_done {
                topic.release();
                cx.destinations.at_mut(*dest).is_held_by_exactly_once = false;
                cx.queues.refresh(cx.now, cx.destinations, *dest);
            }
            !is_done
        });
    }

    /// The destinations at which messages were found since the last call. They get no ack.
    pub(super) fn take_destinations_with_skips(&mut self) -> Vec<DestId> {
        std::mem::take(&mut self.destinations_with_skips)
    }

    /// Takes sends from the queues until one has messages that its topic lacks, and may go.
    fn poll_send(&mut self, cx: &mut LookupCtx<'_>) -> Option<Send> {
        loop {
            let send = cx.queues.next(cx.now, cx.destinations)?;
            let record = cx.destinations.at_mut(send.dest);
            let queue = send.lane;
            let id = send.partition;
            let key = key_of(&record.topic);
            let topic = self.topics.entry(key).or_default();
            topic.dest.get_or_insert_with(|| (send.dest, record.topic.clone()));
            if !topic.is_ready(id) {
                topic.wanted = Some((id, queue));
                record.is_held_by_exactly_once = true;
                self.waiting.insert(send.dest, key);
                cx.queues.requeue_undelivered(cx.now, cx.destinations, queue, &[]);
                continue;
            }
            let parts = cx.queues.outstanding_batch_counts(queue);
            let found =
                topic.has_found().then(|| topic.take_found(&mut self.shared, &send, &parts));
            if let Some(found) = found.filter(|found| found.contains(&true)) {
                self.skipped += found.iter().filter(|is_found| **is_found).count() as u64;
                self.quiet_periods = 0;
                self.destinations_with_skips.push(send.dest);
                cx.queues.requeue_undelivered(cx.now, cx.destinations, queue, &found);
                continue;
            }
            let partition = topic.partitions.get_mut(&id)?;
            partition.used_at = cx.now;
            partition.handle_send(queue, parts, &send.relay);
            self.sending.insert(queue, (key, id));
            return Some(send);
        }
    }

    fn poll_read(
        &mut self,
        cx: &mut LookupCtx<'_>,
        tokens: &mut TopicRefresh,
    ) -> Option<ProducerRequest> {
        if self.asked.len() >= MAX_OUTSTANDING_LOOKUPS {
            return None;
        }
        let has_single = self.asked.values().any(|asked| asked.is_single);
        for (&dest, key) in &self.waiting {
            let topic = self.topics.get_mut(key)?;
            let is_single = topic.polls_singly();
            // A topic without facts is being looked up, with the same token.
            let is_free =
                cx.destinations.at(dest).facts.is_some() && !tokens.has_outstanding_request(dest);
            if !is_free || cx.now < topic.due_at(self.shared.settle) || is_single && has_single {
                continue;
            }
            let next = topic.poll_request(&mut self.shared, cx.queues.batches());
            let Some((request, partition)) = next else { continue };
            let own = partition.and_then(|id| topic.partitions.get(&id)?.queue);
            let queue = own.or(topic.wanted.map(|(_, queue)| queue));
            self.asked.insert(dest, Asked { partition, queue, is_single });
            tokens.reserve_request_token(dest);
            // A reply above the limit closes its connection.
            let suspect = partition.is_some() || cx.destinations.at(dest).is_suspect();
            return Some(ProducerRequest { token: Token::Ensure(dest), request, suspect });
        }
        None
    }

    fn handle_outcome(
        &mut self,
        cx: &LookupCtx<'_>,
        queue: QueueId,
        reply: &Result<Reply, Failure>,
    ) {
        let Some((key, id)) = self.sending.remove(&queue) else { return };
        let topic = self.topics.entry(key).or_default();
        if let Ok(Reply::Sent { base_offset: Some(base) }) = *reply {
            if topic.partitions.get(&id).is_some_and(|partition| partition.is_reused(base)) {
                let why = "it was purged or has lost its tail";
                topic.doubt(&mut self.shared, (id, cx.queues.batches()), why);
            }
            let Some(partition) = topic.partitions.get_mut(&id) else { return };
            self.shared.counted += partition.handle_ack(base);
            if let Some((dest, _)) = topic.dest.as_ref().filter(|_| partition.must_read()) {
                self.waiting.insert(*dest, key);
            }
            return;
        }
        let is_unknown = !matches!(reply, Err(Failure::Refused(code)) if is_rejection(*code));
        topic.partitions.entry(id).and_modify(|partition| partition.handle_failure(is_unknown));
        topic.unsettled_at = is_unknown.then_some(cx.now).or(topic.unsettled_at);
        // A follower or a starting server refuses sends, and may have answered the reads.
        topic.verify(ReadBackPartition::is_unconfirmed);
    }
}

/// Whether a send that was refused with this code is certain not to be appended.
fn is_rejection(code: u32) -> bool {
    let error = ServerError { code };
    error.is_not_accepted()
        || error.needs_lookup()
        || error.is_unauthenticated()
        || error.is_unauthorized()
        || error.is_bad_record()
        || error.is_too_large()
}

/// Saved names could exceed the size of a checkpoint.
fn key_of(name: &TopicName) -> u64 {
    let seed = XxHash3_64::oneshot(name.stream.as_bytes());
    XxHash3_64::oneshot_with_seed(seed, name.topic.as_bytes())
}
