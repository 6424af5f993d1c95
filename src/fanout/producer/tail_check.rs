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
use crate::fanout::queues::DestinationJump;
use crate::iggy_wire::{PollFrom, Polled, Record, Reply, Request, Verify, record};
use crate::time::Millis;

/// A check is given up after this many requests without a usable answer (I5).
const MAX_FAILURES: u32 = 10;

/// Finds out whether one jump in a partition's offsets has lost acked messages.
#[derive(Debug)]
pub(super) struct TailCheck {
    pub jump: DestinationJump,
    step: TailCheckStep,
    failures: u32,
}

#[derive(Clone, Copy, Debug)]
enum TailCheckStep {
    LastAcked,
    First,
    Retention,
}

/// What a reply means for a [`TailCheck`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TailVerdict {
    /// Send the next request.
    Next,
    /// Repeat the request later.
    Retry,
    Intact,
    Lost,
    /// The check cannot tell whether messages were lost, for this reason.
    Unknown(String),
}

impl TailCheck {
    pub fn new(jump: DestinationJump) -> TailCheck {
        TailCheck { jump, step: TailCheckStep::LastAcked, failures: 0 }
    }

    pub fn request(&self, name: &TopicName) -> Request {
        let TopicName { stream, topic } = name.clone();
        let from = match self.step {
            TailCheckStep::LastAcked => PollFrom::Offset(self.jump.last_acked),
            TailCheckStep::First => PollFrom::First,
            TailCheckStep::Retention => return Request::Topic { stream, topic },
        };
        Request::Poll { stream, topic, partition: self.jump.partition, from, count: 1 }
    }

    pub fn handle_reply(&mut self, now: Millis, reply: Result<Reply, Failure>) -> TailVerdict {
        let polled = match (self.step, reply) {
            (TailCheckStep::LastAcked | TailCheckStep::First, Ok(Reply::Polled(polled))) => polled,
            (TailCheckStep::Retention, Ok(Reply::Topic(Some(info)))) => {
                return match info.may_have_removed(now.since(self.jump.acked_at)) {
                    true => TailVerdict::Unknown("retention may have removed them".to_owned()),
                    false => TailVerdict::Lost,
                };
            }
            // Do not retry, because a reply that is too large would close a connection each time.
            (_, Err(Failure::Malformed(why))) => return TailVerdict::Unknown(why),
            (_, Err(failure)) => return self.failed(failure.to_string()),
            (_, Ok(_)) => return self.failed("the topic was not found".to_owned()),
        };
        // A send after the jump in offsets has been acked, so the partition is not empty. An empty
        // reply therefore comes from a node that lags or is starting, and the poll is retried.
        let Some(found) = first_offset(&polled) else {
            return self.failed("polls return nothing".to_owned());
        };
        let last = self.jump.last_acked;
        self.step = match self.step {
            _ if found == last => return TailVerdict::Intact,
            TailCheckStep::LastAcked if found > last => TailCheckStep::First,
            TailCheckStep::LastAcked => {
                return self.failed("a poll returns other offsets".to_owned());
            }
            // An older message still exists. Retention removes the oldest messages first, so it
            // cannot explain the missing one.
            _ if found < last => return TailVerdict::Lost,
            _ => TailCheckStep::Retention,
        };
        TailVerdict::Next
    }

    /// Describes the jump in offsets for the log.
    pub fn describe(&self, topic: &TopicName) -> String {
        let DestinationJump { partition, last_acked, next, .. } = self.jump;
        format!("partition {partition} of {topic} went from offset {last_acked} to {next}")
    }

    fn failed(&mut self, why: String) -> TailVerdict {
        self.failures += 1;
        if self.failures < MAX_FAILURES { TailVerdict::Retry } else { TailVerdict::Unknown(why) }
    }
}

fn first_offset(polled: &Polled) -> Option<u64> {
    record::scan(&polled.records, Verify::FramingOnly).ok()?.first().map(Record::first_offset)
}
