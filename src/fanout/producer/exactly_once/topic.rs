//! Tracks one destination topic for a source with `exactly_once`: the partitions in use, and the
//! source's own messages that were found by reading them back. Messages are matched across the
//! whole topic, because a replay may assign a message to another partition.

use std::collections::BTreeMap;
use std::time::Duration;

use super::partition::{ReadBackPartition, ReadBackPurpose, ReadBackVerdict};
use crate::batch::TopicName;
use crate::fanout::Failure;
use crate::fanout::destinations::DestId;
use crate::fanout::queues::{QueueId, Send};
use crate::fanout::stamp::{MessagePosition, MessageStamp};
use crate::iggy_wire::{PartitionInfo, PollFrom, Polled, Reply, Request, ServerError};
use crate::time::{Millis, UnixMicros};

/// The largest reply to a poll for several messages.
pub(super) const READ_BYTES: u64 = 1 << 20;
/// The messages of a topic's first poll. Later counts follow from the size of the replies.
const FIRST_COUNT: u32 = 256;
/// The pause after a request without a usable answer.
const PAUSE: Duration = Duration::from_millis(250);
/// How long a log may appear too short, as while its server starts, in multiples of `settle`.
const SETTLES_OF_GRACE: u32 = 5;
pub(super) const NOT_REPLAYED: &str = "the source has not replayed its messages unchanged";

/// Whether the saved offsets allow a send.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OffsetsSaveState {
    #[default]
    Done,
    Wanted,
    Begun,
}

/// What the topics of a feed share.
#[derive(Debug, Default)]
pub(super) struct ReadBackShared {
    pub tag: u64,
    pub settle: Duration,
    /// How many more messages may be found.
    pub room: usize,
    /// The number of messages that a replay will skip and that already count as delivered.
    pub counted: u64,
    pub wants_save: bool,
    /// The reasons for possible repeats that the feed has not taken yet.
    pub doubts: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct ReadBackTopic {
    /// Known from the first send on.
    pub dest: Option<(DestId, TopicName)>,
    pub partitions: BTreeMap<u32, ReadBackPartition>,
    /// The partition and offset of each own message that was read back and not matched yet.
    found: BTreeMap<MessagePosition, (u32, u64)>,
    /// The partitions according to the latest lookup.
    pub looked_up_rows: Vec<PartitionInfo>,
    pub save: OffsetsSaveState,
    /// The partition and the queue of the send that was held last.
    pub wanted: Option<(u32, QueueId)>,
    /// When a request was lost that may still be appended.
    pub unsettled_at: Option<Millis>,
    not_before: Millis,
    behind_since: Option<Millis>,
    /// The count of the next poll, after the first.
    count: Option<u32>,
}

impl ReadBackTopic {
    /// The offset from which a replay must read each partition.
    pub fn starts(&self) -> BTreeMap<u32, Option<u64>> {
        let all = self.partitions.iter();
        let mut starts: BTreeMap<_, _> = all.map(|(id, it)| (*id, it.start())).collect();
        for (id, offset) in self.found.values() {
            starts.entry(*id).and_modify(|start| *start = start.map(|it| it.min(*offset)));
        }
        starts
    }

    pub fn is_ready(&self, partition: u32) -> bool {
        self.save == OffsetsSaveState::Done
            && self.partitions.contains_key(&partition)
            && !self.partitions.values().any(ReadBackPartition::must_read)
    }

    pub fn has_found(&self) -> bool {
        !self.found.is_empty()
    }

    /// Stops tracking the idle partitions that were last used at `used_until` or before. Returns
    /// whether there were any.
    pub fn close_idle(&mut self, used_until: Millis) -> bool {
        let before = self.partitions.len();
        if self.found.is_empty() {
            self.partitions.retain(|_, it| !it.is_idle() || it.used_at > used_until);
        }
        self.partitions.len() < before
    }

    /// For each message of a send, whether the topic has it. Each found message matches once.
    pub fn take_found(
        &mut self,
        shared: &mut ReadBackShared,
        send: &Send,
        parts: &[(u64, u32)],
    ) -> Vec<bool> {
        let batches = parts.iter().flat_map(|(batch, n)| std::iter::repeat_n(*batch, *n as usize));
        let is_found = |((_, headers), batch): ((u128, &[u8]), u64)| {
            let stamp = MessageStamp::read(headers).filter(|stamp| stamp.tag == shared.tag);
            let place = stamp.and_then(|stamp| self.found.remove(&stamp.position));
            let Some((id, offset)) = place else { return false };
            shared.room += 1;
            self.partitions.entry(id).and_modify(|it| it.record(batch, offset, 1));
            true
        };
        send.relay.frames().zip(batches).map(is_found).collect()
    }

    /// The source goes back to its checkpoint.
    pub fn rewind(&mut self, shared: &mut ReadBackShared) {
        for (start, partition) in self.starts().into_values().zip(self.partitions.values_mut()) {
            shared.counted += partition.uncovered();
            partition.rewind(start);
        }
        shared.room += std::mem::take(&mut self.found).len();
    }

    /// Checks the partitions that `is_due` selects before the next send.
    pub fn verify(&mut self, is_due: impl Fn(&ReadBackPartition) -> bool) {
        self.behind_since = None;
        let due = self.partitions.values_mut().filter(|it| is_due(it));
        due.for_each(|partition| partition.read_again(ReadBackPurpose::Verify));
    }

    /// Gives up a partition, so that its messages are all sent again, and in order.
    pub fn doubt(&mut self, shared: &mut ReadBackShared, (id, batches): (u32, u64), why: &str) {
        let before = self.found.len();
        self.found.retain(|_, (partition, _)| *partition != id);
        shared.room += before - self.found.len();
        self.partitions.entry(id).and_modify(|partition| partition.forget(batches));
        self.report(shared, id, why);
        self.request_save(shared);
    }

    /// Gives up the partitions with found messages, which the source has not read again.
    pub fn expire(&mut self, shared: &mut ReadBackShared, batches: u64) {
        while let Some(&(id, _)) = self.found.values().next() {
            self.doubt(shared, (id, batches), NOT_REPLAYED);
        }
    }

    pub fn request_save(&mut self, shared: &mut ReadBackShared) {
        self.save = OffsetsSaveState::Wanted;
        shared.wants_save = true;
    }

    /// When the next request may be made.
    pub fn due_at(&self, settle: Duration) -> Millis {
        self.unsettled_at.map_or(self.not_before, |at| self.not_before.max(at + settle))
    }

    /// Whether the next poll is for one message, which may fill a frame.
    pub fn polls_singly(&self) -> bool {
        self.count == Some(1)
    }

    /// The next request, with its partition if it is a poll.
    pub fn poll_request(
        &mut self,
        shared: &mut ReadBackShared,
        batches: u64,
    ) -> Option<(Request, Option<u32>)> {
        let TopicName { stream, topic } = self.dest.as_ref()?.1.clone();
        while let Some((&id, partition)) = self.partitions.iter_mut().find(|(_, it)| it.can_read())
        {
            if let Some(from) = partition.begin_poll().map(PollFrom::Offset) {
                let count = self.count.unwrap_or(FIRST_COUNT);
                let request = Request::Poll { stream, topic, partition: id, from, count };
                return Some((request, Some(id)));
            }
            self.doubt(shared, (id, batches), "an earlier fault left no offset to read from");
        }
        let is_new = self.wanted.is_some_and(|(id, _)| !self.partitions.contains_key(&id));
        is_new.then_some((Request::Topic { stream, topic }, None))
    }

    /// Takes the reply to a poll of partition `id`.
    pub fn handle_poll(
        &mut self,
        shared: &mut ReadBackShared,
        (now, batches): (Millis, u64),
        id: u32,
        reply: &Result<Reply, Failure>,
    ) {
        if !self.partitions.get_mut(&id).is_some_and(ReadBackPartition::end_poll) {
            return;
        }
        let error = |code: &u32| ServerError { code: *code };
        let is_too_large = matches!(reply, Err(Failure::Malformed(_)))
            || matches!(reply, Err(Failure::Refused(code)) if error(code).is_too_large());
        let verdict = match reply {
            Ok(Reply::Polled(polled)) if self.is_from_deleted_topic(id, polled) => {
                ReadBackVerdict::Behind
            }
            Ok(Reply::Polled(polled)) => self.handle_polled(shared, id, polled),
            _ if is_too_large && self.count.replace(1) != Some(1) => return,
            _ if is_too_large => ReadBackVerdict::Behind,
            Err(Failure::Refused(code)) if error(code).needs_lookup() => ReadBackVerdict::Behind,
            _ => return self.pause(now),
        };
        match verdict {
            ReadBackVerdict::Next => {}
            ReadBackVerdict::Doubt(why) => self.doubt(shared, (id, batches), why),
            ReadBackVerdict::Behind => {
                let waited = now.since(*self.behind_since.get_or_insert(now));
                if waited < shared.settle * SETTLES_OF_GRACE {
                    return self.pause(now);
                }
                self.doubt(shared, (id, batches), "the server does not show what it had there");
            }
        }
    }

    /// The topic takes sends again.
    pub fn release(&mut self) {
        self.behind_since = None;
        self.wanted = None;
    }

    pub fn pause(&mut self, now: Millis) {
        self.not_before = now + PAUSE;
    }

    /// Whether a deleted topic has answered in place of this one, as Iggy 0.9 lets it while it
    /// removes the files. The replay must not skip those messages, because this topic lacks them.
    fn is_from_deleted_topic(&self, id: u32, polled: &Polled) -> bool {
        let row = self.looked_up_rows.iter().find(|row| row.id == id);
        let appended_at = polled.first_appended_at().map(UnixMicros);
        row.zip(appended_at).is_some_and(|(row, time)| row.is_empty_and_newer_than(time))
    }

    fn handle_polled(
        &mut self,
        shared: &mut ReadBackShared,
        id: u32,
        polled: &Polled,
    ) -> ReadBackVerdict {
        let Some(partition) = self.partitions.get_mut(&id) else { return ReadBackVerdict::Next };
        let found = &mut self.found;
        let mut has_unstable = false;
        let verdict = partition.handle_polled(polled, |purpose, stamp, offset| {
            match purpose {
                _ if stamp.tag != shared.tag => {}
                ReadBackPurpose::Audit(_) => {
                    return Err("messages have appeared after the read-back");
                }
                ReadBackPurpose::Replay if !stamp.position.is_stable() => has_unstable = true,
                _ if shared.room == 0 => return Err("more messages were sent than are matched"),
                _ if found.contains_key(&stamp.position) => return Err("a message is there twice"),
                _ => {
                    found.insert(stamp.position, (id, offset));
                    shared.room -= 1;
                }
            }
            Ok(())
        });
        if has_unstable {
            self.report(shared, id, "rows of a snapshot, or polled without xmin, are read again");
        }
        if let Some(each) = polled.body_len().checked_div(polled.count.into()) {
            let most = u64::from(self.count.unwrap_or(FIRST_COUNT)) * 4;
            self.count = Some((READ_BYTES / 2 / each.max(1)).clamp(1, most) as u32);
        }
        verdict
    }

    fn report(&self, shared: &mut ReadBackShared, id: u32, why: &str) {
        let place = |(_, name): &(DestId, TopicName)| format!("partition {id} of {name:#}: {why}");
        shared.counted = 0;
        shared.doubts.push(self.dest.as_ref().map_or_else(|| why.to_owned(), place));
    }
}
