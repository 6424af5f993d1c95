//! Decides whether a partition that skipped offsets has lost acked messages.
//!
//! A server that crashed continues far above its old end, whether it lost messages or not, and
//! another producer also makes offsets jump. Only the last acked message itself can tell:
//!
//! ```text
//! poll its offset ─▶ gone: poll the first message ─▶ none is older: look up the topic's retention
//!    └▶ there: intact        └▶ older: lost              └▶ lost, unless retention can explain it
//! ```

use crate::batch::TopicName;
use crate::fanout::Failure;
use crate::fanout::queues::DestinationOffsetJump;
use crate::iggy_wire::{PollFrom, Polled, Record, Reply, Request, Verify, record};
use crate::time::Millis;

/// A check is given up after this many requests without a usable answer (I5).
const MAX_TAIL_CHECK_FAILURES: u32 = 10;

/// Finds out whether one jump in a partition's offsets has lost acked messages.
#[derive(Debug)]
pub(super) struct LostTailCheck {
    pub offset_jump: DestinationOffsetJump,
    step: LostTailCheckStep,
    failed_requests: u32,
}

#[derive(Clone, Copy, Debug)]
enum LostTailCheckStep {
    LastAcked,
    First,
    Retention,
}

/// What a reply means for a [`LostTailCheck`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LostTailVerdict {
    /// Send the next request.
    Next,
    /// Repeat the request later.
    Retry,
    Intact,
    Lost,
    /// The check cannot tell whether messages were lost, for this reason.
    Unknown(String),
}

impl LostTailCheck {
    pub fn new(jump: DestinationOffsetJump) -> LostTailCheck {
        LostTailCheck { offset_jump: jump, step: LostTailCheckStep::LastAcked, failed_requests: 0 }
    }

    pub fn next_request(&self, name: &TopicName) -> Request {
        let TopicName { stream, topic } = name.clone();
        let from = match self.step {
            LostTailCheckStep::LastAcked => PollFrom::Offset(self.offset_jump.last_acked_offset),
            LostTailCheckStep::First => PollFrom::First,
            LostTailCheckStep::Retention => return Request::Topic { stream, topic },
        };
        Request::Poll { stream, topic, partition: self.offset_jump.partition, from, count: 1 }
    }

    pub fn handle_reply(&mut self, now: Millis, reply: Result<Reply, Failure>) -> LostTailVerdict {
        let polled = match (self.step, reply) {
            (
                LostTailCheckStep::LastAcked | LostTailCheckStep::First,
                Ok(Reply::Polled(polled)),
            ) => polled,
            (LostTailCheckStep::Retention, Ok(Reply::Topic(Some(info)))) => {
                return match info.may_have_removed(now.since(self.offset_jump.acked_at)) {
                    true => LostTailVerdict::Unknown("retention may have removed them".to_owned()),
                    false => LostTailVerdict::Lost,
                };
            }
            // Do not retry, because a reply that is too large would close a connection each time.
            (_, Err(Failure::Malformed(why))) => return LostTailVerdict::Unknown(why),
            (_, Err(failure)) => return self.retry_or_give_up(failure.to_string()),
            (_, Ok(_)) => return self.retry_or_give_up("the topic was not found".to_owned()),
        };
        // A send after the jump in offsets has been acked, so the partition is not empty. An empty
        // reply therefore comes from a node that lags or is starting, and the poll is retried.
        let Some(found) = first_offset(&polled) else {
            return self.retry_or_give_up("polls return nothing".to_owned());
        };
        let last = self.offset_jump.last_acked_offset;
        self.step = match self.step {
            _ if found == last => return LostTailVerdict::Intact,
            LostTailCheckStep::LastAcked if found > last => LostTailCheckStep::First,
            LostTailCheckStep::LastAcked => {
                return self.retry_or_give_up("a poll returns other offsets".to_owned());
            }
            // An older message still exists. Retention removes the oldest messages first, so it
            // cannot explain the missing one.
            _ if found < last => return LostTailVerdict::Lost,
            _ => LostTailCheckStep::Retention,
        };
        LostTailVerdict::Next
    }

    /// Describes the jump in offsets for the log.
    pub fn describe_offset_jump(&self, topic: &TopicName) -> String {
        let DestinationOffsetJump {
            partition,
            last_acked_offset: last_acked,
            offset_after_jump: next,
            ..
        } = self.offset_jump;
        format!("partition {partition} of {topic} went from offset {last_acked} to {next}")
    }

    fn retry_or_give_up(&mut self, why: String) -> LostTailVerdict {
        self.failed_requests += 1;
        if self.failed_requests < MAX_TAIL_CHECK_FAILURES {
            LostTailVerdict::Retry
        } else {
            LostTailVerdict::Unknown(why)
        }
    }
}

fn first_offset(polled: &Polled) -> Option<u64> {
    record::scan(&polled.records, Verify::FramingOnly).ok()?.first().map(Record::first_offset)
}
