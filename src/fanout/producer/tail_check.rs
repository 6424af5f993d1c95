//! Decides whether a partition still has the last messages that it acked.
//!
//! A server that crashed continues far above its old end, whether it lost messages or not, and
//! another producer also makes offsets jump. Only the acked messages themselves can tell:
//!
//! ```text
//! poll the last acked offset
//!   ├▶ it is there ─▶ compare a message id, in case the offset was given out again
//!   ├▶ a later one is there ─▶ poll the first message ─▶ look up the topic's retention
//!   └▶ nothing is there ─▶ look up the topic ─▶ wait, because the server may be starting
//! ```

use std::time::Duration;

use super::acked_tails::{AckedTail, TopicPartition};
use crate::fanout::Failure;
use crate::fanout::ensure::durability_problem;
use crate::fanout::verdict::{Circumstances, Evidence, Verdict, judge};
use crate::iggy_wire::{PollFrom, Polled, Reply, Request, TopicInfo, Verify, record};
use crate::time::Millis;

/// A check is given up after this many requests without a usable answer (I5).
const MAX_FAILED_REQUESTS: u32 = 10;
/// Status names a partition that has not returned its acked message for this long.
const SHOW_MISSING_AFTER: Duration = Duration::from_secs(3);
/// The message counts as lost after this long. Until then, a starting server may explain it.
const LOST_IF_MISSING_FOR: Duration = Duration::from_secs(60);

/// Finds out whether one partition has lost the messages of one ack.
#[derive(Debug)]
pub(super) struct LostTailCheck {
    pub place: TopicPartition,
    pub tail: AckedTail,
    /// The offset of the next ack, if that skipped offsets after a lost connection.
    pub offset_after_jump: Option<u64>,
    /// The time since which the partition has answered polls without the message or a later one.
    pub missing_since: Option<Millis>,
    /// Whether the latest poll may have gone to a follower, which can lag for any length of time.
    /// This is assumed until the cluster's nodes are known.
    pub may_poll_follower: bool,
    /// The verdict that the latest evidence gets if it lasts.
    verdict_if_lasting: Verdict,
    /// The partition's last offset according to the latest poll.
    polled_last_offset: Option<u64>,
    step: LostTailCheckStep,
    failed_requests: u32,
}

#[derive(Clone, Debug)]
enum LostTailCheckStep {
    PollLastAcked,
    CompareId,
    PollOldest,
    LookUpTopic(PollEvidence),
}

/// What the polls have shown about the last acked message.
#[derive(Clone, Debug)]
enum PollEvidence {
    /// Another message has its offset.
    OffsetReused,
    /// A later message is returned in its place, and the partition begins at this offset.
    LaterMessage { oldest: u64 },
    /// The partition returns neither it nor a later message.
    NothingReturned,
    /// The partition cannot be polled, for this reason.
    CannotPoll(String),
}

/// What a reply means for a [`LostTailCheck`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LostTailVerdict {
    /// Send the next request.
    Next,
    /// Continue the check later.
    Retry,
    Intact,
    Lost,
    /// An operator has removed the messages.
    Removed,
    /// The messages are gone, and retention can have removed them.
    Expired,
    /// The check cannot tell whether messages were lost, for this reason.
    Unknown(String),
    /// The requests keep failing, for this reason.
    GivenUp(String),
    /// The topic was created again, or no longer has the partition.
    Obsolete,
}

impl LostTailCheck {
    pub fn new(place: TopicPartition, tail: AckedTail) -> LostTailCheck {
        LostTailCheck {
            place,
            tail,
            offset_after_jump: None,
            missing_since: None,
            may_poll_follower: true,
            verdict_if_lasting: Verdict::Unknown,
            polled_last_offset: None,
            step: LostTailCheckStep::PollLastAcked,
            failed_requests: 0,
        }
    }

    pub fn next_request(&self) -> Request {
        let (stream, topic) = (self.place.topic.stream.clone(), self.place.topic.topic.clone());
        let from = match self.step {
            LostTailCheckStep::PollLastAcked => PollFrom::Offset(self.tail.last_offset),
            LostTailCheckStep::CompareId => PollFrom::Offset(self.tail.first_offset),
            LostTailCheckStep::PollOldest => PollFrom::First,
            LostTailCheckStep::LookUpTopic(_) => return Request::Topic { stream, topic },
        };
        Request::Poll { stream, topic, partition: self.place.partition, from, count: 1 }
    }

    /// Whether the next request may close its connection, by a timeout or by a reply of unknown
    /// size, and should therefore get a connection of its own.
    pub fn needs_own_connection(&self) -> bool {
        self.failed_requests > 0 || matches!(self.step, LostTailCheckStep::PollOldest)
    }

    /// Whether the verdict may depend on the number of the cluster's nodes.
    pub fn has_missed_message(&self) -> bool {
        self.missing_since.is_some() || matches!(self.step, LostTailCheckStep::LookUpTopic(_))
    }

    pub fn handle_reply(
        &mut self,
        now: Millis,
        reply: Result<Reply, Failure>,
        may_have_crashed: bool,
    ) -> LostTailVerdict {
        match (self.step.clone(), reply) {
            (LostTailCheckStep::LookUpTopic(evidence), Ok(Reply::Topic(Some(info)))) => {
                self.handle_topic(now, evidence, &info, may_have_crashed)
            }
            (LostTailCheckStep::LookUpTopic(_), Err(failure)) => {
                self.retry_or_give_up(failure.to_string())
            }
            (_, Ok(Reply::Polled(polled))) => self.handle_poll(&polled),
            // Neither failure passes by itself, and a reply that is too large would close a
            // connection at each attempt.
            (_, Err(failure))
                if failure.is_denied() || matches!(failure, Failure::Malformed(_)) =>
            {
                let evidence = PollEvidence::CannotPoll(failure.to_string());
                self.step = LostTailCheckStep::LookUpTopic(evidence);
                LostTailVerdict::Next
            }
            (_, Err(failure)) => self.retry_or_give_up(failure.to_string()),
            (_, Ok(_)) => self.retry_or_give_up("the topic was not found".to_owned()),
        }
    }

    fn handle_poll(&mut self, polled: &Polled) -> LostTailVerdict {
        use LostTailCheckStep::{CompareId, LookUpTopic, PollLastAcked, PollOldest};
        let AckedTail { first_offset, first_id, last_offset, .. } = self.tail;
        self.polled_last_offset = Some(polled.current_offset);
        self.step = match (&self.step, first_offset_and_id(polled)) {
            // The server replaces the id 0 by one of its own.
            (_, Some((offset, id))) if offset == first_offset && ![0, id].contains(&first_id) => {
                LookUpTopic(PollEvidence::OffsetReused)
            }
            (CompareId, _) => return LostTailVerdict::Intact,
            (_, Some((offset, _))) if offset == last_offset && offset == first_offset => {
                return LostTailVerdict::Intact;
            }
            (_, Some((offset, _))) if offset == last_offset => CompareId,
            (PollLastAcked, Some((offset, _))) if offset > last_offset => PollOldest,
            (PollLastAcked, _) | (_, None) => LookUpTopic(PollEvidence::NothingReturned),
            (_, Some((oldest, _))) => LookUpTopic(PollEvidence::LaterMessage { oldest }),
        };
        LostTailVerdict::Next
    }

    fn handle_topic(
        &mut self,
        now: Millis,
        polled: PollEvidence,
        info: &TopicInfo,
        may_have_crashed: bool,
    ) -> LostTailVerdict {
        let partition = self.place.partition;
        if info.created_at != self.tail.topic_created_at || partition >= info.partitions_count {
            return LostTailVerdict::Obsolete;
        }
        let row = info.partition(partition);
        let offset = self.tail.last_offset;
        let may_have_expired = info.may_have_removed(self.tail.age(now));
        let evidence = match polled {
            PollEvidence::OffsetReused => Evidence::OffsetReused,
            PollEvidence::LaterMessage { oldest } => {
                match Evidence::of_later_message(offset, oldest, row) {
                    // The server has skipped these offsets, however few they are.
                    Evidence::BeginsLater if self.offset_after_jump == Some(oldest) => {
                        Evidence::BeginsAfterSkip
                    }
                    evidence => evidence,
                }
            }
            PollEvidence::CannotPoll(why)
                if row.is_some_and(|row| row.current_offset >= offset) =>
            {
                return LostTailVerdict::Unknown(why);
            }
            PollEvidence::NothingReturned | PollEvidence::CannotPoll(_) => {
                let end = self.polled_last_offset.filter(|last| *last > 0);
                let end = end.map_or(0, |last| last.saturating_add(1));
                Evidence::of_empty_poll(offset, end, row, may_have_expired)
            }
        };
        let lasting = Circumstances {
            may_have_crashed,
            may_have_expired,
            is_durable: durability_problem(info).is_none(),
            may_lag: self.may_poll_follower,
            has_lasted: true,
        };
        self.verdict_if_lasting = judge(evidence, lasting);
        let has_lasted = now.since(*self.missing_since.get_or_insert(now)) >= LOST_IF_MISSING_FOR;
        let unknown = |why: &str| LostTailVerdict::Unknown(why.to_owned());
        // Retention empties a partition in this way, and its limit may have been raised since. A
        // crash rarely does, and then shows at the next ack, which skips offsets.
        let awaits_ack = evidence == Evidence::Trimmed && self.offset_after_jump.is_none();
        if awaits_ack && self.verdict_if_lasting.is_loss() {
            return unknown("an earlier retention limit may have removed them");
        }
        match judge(evidence, Circumstances { has_lasted, ..lasting }) {
            Verdict::Intact => LostTailVerdict::Intact,
            Verdict::Pending => {
                self.step = LostTailCheckStep::PollLastAcked;
                LostTailVerdict::Retry
            }
            Verdict::Unknown => unknown("a lagging node may have answered"),
            Verdict::Expired => LostTailVerdict::Expired,
            Verdict::Removed => LostTailVerdict::Removed,
            Verdict::Lost | Verdict::LostOrRemoved => LostTailVerdict::Lost,
        }
    }

    /// Describes the jump in offsets that caused the check, if one did.
    pub fn describe_offset_jump(&self) -> Option<String> {
        let last = self.tail.last_offset;
        let next = self.offset_after_jump?;
        Some(format!("{} went from offset {last} to {next}", self.place))
    }

    /// The number of acked messages that are certainly gone: those above the partition's end, or
    /// else the one that was looked for.
    pub fn lost_messages(&self) -> u64 {
        self.polled_last_offset.map_or(0, |end| self.tail.last_offset.saturating_sub(end)).max(1)
    }

    pub fn describe_loss(&self) -> String {
        let place = &self.place;
        let last = self.tail.last_offset;
        let seen = match self.describe_offset_jump() {
            Some(jump) => format!("{jump}, and the last acked message is gone"),
            None => format!("{place} does not return the message that it acked at offset {last}"),
        };
        let extent = match self.lost_messages() {
            1 => "which may be longer than this one message".to_owned(),
            count => format!("at least the offsets {} to {last}", last - (count - 1)),
        };
        format!(
            "{seen}: it lost its tail, {extent}{}",
            describe_other_cause(self.verdict_if_lasting)
        )
    }

    /// Describes a message that has been missing for a while, but does not count as lost yet.
    pub fn describe_missing_message(&self, now: Millis) -> Option<String> {
        let since = self.missing_since.filter(|_| self.verdict_if_lasting.is_loss());
        since.filter(|since| now.since(*since) >= SHOW_MISSING_AFTER)?;
        let place = &self.place;
        let last = self.tail.last_offset;
        Some(format!(
            "{place} does not return the message that it acked at offset {last}; it is lost \
             unless the server is still starting, so wait {} s before you send it again{}",
            LOST_IF_MISSING_FOR.as_secs(),
            describe_other_cause(self.verdict_if_lasting)
        ))
    }

    fn retry_or_give_up(&mut self, why: String) -> LostTailVerdict {
        self.failed_requests += 1;
        self.step = LostTailCheckStep::PollLastAcked;
        match self.failed_requests < MAX_FAILED_REQUESTS {
            true => LostTailVerdict::Retry,
            false => LostTailVerdict::GivenUp(why),
        }
    }
}

/// The end of a loss's description, if an operator may have removed the messages instead.
pub(super) fn describe_other_cause(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::LostOrRemoved => {
            "; if an operator has purged the topic, deleted its segments or raised its retention \
             limit, which looks the same as a crash, nothing needs to be sent again"
        }
        _ => "",
    }
}

/// The offset and the id of the first message in a reply.
fn first_offset_and_id(polled: &Polled) -> Option<(u64, u128)> {
    let records = record::scan(&polled.records, Verify::FramingOnly).ok()?;
    records.first()?.messages().next().map(|message| (message.offset, message.id))
}
