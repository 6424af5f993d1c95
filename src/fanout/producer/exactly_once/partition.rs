//! Tracks one destination partition for a source with `exactly_once`. It records how far the source
//! has seen the partition's log, and the offset of the first message that the checkpoint does not
//! cover, which is where reading back begins after a crash.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::fanout::queues::QueueId;
use crate::fanout::stamp::MessageStamp;
use crate::fanout::verdict::{Circumstances, Evidence, Verdict, judge};
use crate::iggy_wire::{Polled, Record, Relay, Verify, record};
use crate::sabotage::Sabotage;
use crate::time::Millis;

/// Beyond this many uncovered batches, the newest ones share an offset (I5).
const MAX_UNCOVERED: usize = 1024;

/// Why a partition is read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReadBackPurpose {
    /// The server may have crashed, or an earlier read may have ended too early.
    Verify,
    /// The outcome of a send is unknown.
    Unknown,
    /// The source reads its uncovered messages again.
    Replay,
    /// The leader gave these offsets to a send, so the read before it had not seen everything.
    Audit(Range<u64>),
}

#[derive(Debug)]
struct ReadBack {
    purpose: ReadBackPurpose,
    /// Where the read ends, once the first reply has joined the log to what was seen before.
    until: Option<u64>,
    /// The next reply answers a poll of this read.
    is_asked: bool,
}

/// The effect of a reply to a poll.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReadBackVerdict {
    Next,
    /// The node shows less than is known to exist. It may lag, or be starting.
    Behind,
    /// Messages may repeat, for this reason.
    Doubt(&'static str),
}

/// An outstanding send.
#[derive(Debug)]
struct StampedSend {
    /// The batch and the message count of each group.
    parts: Vec<(u64, u32)>,
    /// The source has gone back since, so a read will find these messages.
    is_rewound: bool,
    last: Option<u128>,
}

#[derive(Debug, Default)]
pub(super) struct ReadBackPartition {
    /// Every own message below this offset was acked or read. `None` from a doubt to the next ack.
    next: Option<u64>,
    /// The message before `next`, by [`identity`].
    last: Option<u128>,
    /// The lowest offset and the message count of each batch that the checkpoint does not cover.
    uncovered: BTreeMap<u64, (u64, u64)>,
    /// A message of a batch below this one may be missing before later ones, or be there twice. A
    /// replay must then skip nothing, or an old value of a key could come last.
    unsafe_below: Option<u64>,
    read: Option<ReadBack>,
    /// `next` comes from a read, and no ack has shown that the leader's log ends there.
    is_unconfirmed: bool,
    sending: Option<StampedSend>,
    /// The queue of the latest send, which knows the leader.
    pub queue: Option<QueueId>,
    pub used_at: Millis,
}

impl ReadBackPartition {
    pub fn new(now: Millis, next: Option<u64>, unsafe_below: Option<u64>) -> ReadBackPartition {
        ReadBackPartition { next, unsafe_below, used_at: now, ..ReadBackPartition::default() }
    }

    /// Where a replay must read from. `None`: it must skip nothing.
    pub fn start(&self) -> Option<u64> {
        let next = self.next.filter(|_| self.unsafe_below.is_none())?;
        if Sabotage::LatestEndSaved.is_on() {
            return Some(next);
        }
        Some(self.uncovered.values().map(|(offset, _)| *offset).fold(next, u64::min))
    }

    /// The number of delivered messages that a replay would bring again.
    pub fn uncovered(&self) -> u64 {
        self.uncovered.values().map(|(_, count)| count).sum()
    }

    /// The checkpoint covers the batches below this one.
    pub fn cover(&mut self, below: u64) {
        self.uncovered = self.uncovered.split_off(&below);
        self.unsafe_below.take_if(|batch| *batch <= below);
    }

    /// The partition has `count` messages of this batch, from `offset` on.
    pub fn record(&mut self, batch: u64, offset: u64, count: u64) {
        let (batch, earlier) = match self.uncovered.len() < MAX_UNCOVERED {
            true => (batch, self.uncovered.remove(&batch)),
            false => {
                self.uncovered.pop_last().map_or((batch, None), |it| (batch.max(it.0), Some(it.1)))
            }
        };
        let (lowest, before) = earlier.unwrap_or((offset, 0));
        self.uncovered.insert(batch, (lowest.min(offset), before + count));
    }

    /// The partition holds no message that a replay would bring.
    pub fn is_idle(&self) -> bool {
        self.uncovered.is_empty()
            && self.unsafe_below.is_none()
            && self.sending.is_none()
            && self.read.as_ref().is_none_or(|read| read.purpose == ReadBackPurpose::Verify)
    }

    pub fn must_read(&self) -> bool {
        self.read.is_some()
    }

    pub fn is_unconfirmed(&self) -> bool {
        self.is_unconfirmed
    }

    /// Begins a read, or begins the current one again at the same offset.
    pub fn read_again(&mut self, purpose: ReadBackPurpose) {
        let purpose = match self.read.take() {
            Some(read)
                if purpose == ReadBackPurpose::Verify
                    || read.purpose == ReadBackPurpose::Replay =>
            {
                read.purpose
            }
            None if purpose == ReadBackPurpose::Verify && self.next.is_none() => return,
            _ => purpose,
        };
        self.read = Some(ReadBack { purpose, until: None, is_asked: false });
    }

    /// The source goes back to its checkpoint, and has to find its messages from `start` on.
    pub fn rewind(&mut self, start: Option<u64>) {
        self.next = start;
        self.last = None;
        self.unsafe_below = None;
        self.uncovered.clear();
        self.sending.iter_mut().for_each(|sending| sending.is_rewound = true);
        self.read_again(ReadBackPurpose::Replay);
    }

    /// Gives up what is known. `batches` have been closed so far.
    pub fn forget(&mut self, batches: u64) {
        self.next = None;
        self.last = None;
        self.unsafe_below = Some(batches);
        self.read = None;
        self.is_unconfirmed = false;
        self.uncovered.clear();
    }

    /// A read is due, and no send would show up in it.
    pub fn can_read(&self) -> bool {
        self.read.is_some() && self.sending.is_none()
    }

    /// The offset to poll from. A read begins one message early: if that one is there, neither
    /// retention nor a crash has removed a message before those that follow.
    pub fn begin_poll(&mut self) -> Option<u64> {
        let next = self.next?;
        let read = self.read.as_mut()?;
        read.is_asked = true;
        Some(if read.until.is_some() { next } else { next.saturating_sub(1) })
    }

    /// Whether the reply that has arrived still counts.
    pub fn end_poll(&mut self) -> bool {
        self.read.as_mut().is_some_and(|read| std::mem::take(&mut read.is_asked))
    }

    /// Passes each stamp in the reply to `found`, with its offset.
    pub fn handle_polled(
        &mut self,
        polled: &Polled,
        mut found: impl FnMut(&ReadBackPurpose, MessageStamp, u64) -> Result<(), &'static str>,
    ) -> ReadBackVerdict {
        let (Some(before), Some(read)) = (self.next, &mut self.read) else {
            return ReadBackVerdict::Next;
        };
        let Ok(records) = record::scan(&polled.records, Verify::FramingOnly) else {
            return ReadBackVerdict::Behind;
        };
        let is_unwritten = polled.current_offset == 0 && polled.count == 0;
        let end = if is_unwritten { 0 } else { polled.current_offset.saturating_add(1) };
        let all = records.iter().flat_map(Record::messages);
        let mut messages = all.filter(|it| it.offset.saturating_add(1) >= before).peekable();
        let known = messages.next_if(|it| it.offset < before);
        let is_first = read.until.is_none();
        if is_first {
            let known = known.map(|it| identity(it.id, it.user_headers));
            let evidence = match (known, messages.peek().map(|it| it.offset)) {
                (Some(seen), _) if self.last.is_none_or(|last| last == seen) => Evidence::Returned,
                (Some(_), _) => Evidence::OffsetReused,
                // No own message is known to be there, so the log only has to continue at `before`.
                (None, first) if self.last.is_none() && first.unwrap_or(end) == before => {
                    Evidence::Returned
                }
                (None, Some(_)) => Evidence::BeginsLater,
                (None, None) => Evidence::EndsEarlier,
            };
            // The topic limits the wait, and a removal leaves the same doubt as a loss.
            match judge(evidence, Circumstances { has_lasted: false, ..Circumstances::NO_EXCUSE }) {
                Verdict::Intact => {}
                Verdict::Pending => return ReadBackVerdict::Behind,
                _ => {
                    return ReadBackVerdict::Doubt(
                        "retention, a purge or a crash has removed messages there",
                    );
                }
            }
        }
        let acked =
            if let ReadBackPurpose::Audit(acked) = &read.purpose { acked.clone() } else { 0..0 };
        let until = *read.until.get_or_insert(end.max(acked.end));
        let mut next = before;
        for message in messages {
            next = message.offset.saturating_add(1);
            self.next = Some(next);
            self.last = Some(identity(message.id, message.user_headers));
            if let Some(stamp) = MessageStamp::read(message.user_headers)
                && !acked.contains(&message.offset)
                && let Err(why) = found(&read.purpose, stamp, message.offset)
            {
                return ReadBackVerdict::Doubt(why);
            }
        }
        if next < until && (is_first || next > before) {
            return ReadBackVerdict::Next;
        }
        if next < acked.end {
            return ReadBackVerdict::Behind;
        }
        // Offsets that a crashed server has skipped may end the read below `until`.
        self.read = None;
        self.is_unconfirmed = acked.is_empty();
        ReadBackVerdict::Next
    }

    pub fn handle_send(&mut self, queue: QueueId, parts: Vec<(u64, u32)>, relay: &Relay) {
        let last = relay.frames().last().map(|(id, headers)| identity(id, headers));
        self.sending = Some(StampedSend { parts, last, is_rewound: false });
        self.queue = Some(queue);
    }

    pub fn handle_failure(&mut self, is_unknown: bool) {
        self.sending = None;
        if is_unknown {
            self.read_again(ReadBackPurpose::Unknown);
        }
    }

    /// Whether an ack with this offset shows that the partition has lost its tail.
    pub fn is_reused(&self, offset: u64) -> bool {
        self.next.is_some_and(|next| offset < next)
    }

    /// Returns how many of the acked messages a replay is bringing again.
    pub fn handle_ack(&mut self, base: u64) -> u64 {
        let Some(StampedSend { parts, last, is_rewound }) = self.sending.take() else { return 0 };
        if is_rewound {
            return parts.iter().map(|(_, count)| u64::from(*count)).sum();
        }
        let mut end = base;
        for (batch, count) in parts {
            self.record(batch, end, count.into());
            end = end.saturating_add(count.into());
        }
        if self.is_unconfirmed && self.next.is_some_and(|next| next < base) {
            self.read_again(ReadBackPurpose::Audit(base..end));
        } else {
            self.next = Some(end);
            self.last = last;
            self.is_unconfirmed = false;
        }
        0
    }
}

/// Tells a message from one that has taken its offset.
fn identity(id: u128, headers: &[u8]) -> u128 {
    MessageStamp::read(headers).map_or(id, |stamp| stamp.position.0)
}
