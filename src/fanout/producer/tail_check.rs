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
use crate::fanout::queues::Jump;
use crate::iggy_wire::{PollFrom, Polled, Record, Reply, Request, Verify, record};
use crate::time::Millis;

/// A check is given up after this many requests without a usable answer (I5).
const MAX_FAILURES: u32 = 10;

/// The check of one jump.
#[derive(Debug)]
pub(super) struct TailCheck {
    pub jump: Jump,
    step: Step,
    failures: u32,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    LastAcked,
    First,
    Retention,
}

/// The effect of a reply.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Send the next request.
    Next,
    /// Repeat the request later.
    Retry,
    Intact,
    Lost,
    /// It cannot be told, for this reason.
    Unknown(String),
}

impl TailCheck {
    pub fn new(jump: Jump) -> TailCheck {
        TailCheck { jump, step: Step::LastAcked, failures: 0 }
    }

    pub fn request(&self, name: &TopicName) -> Request {
        let TopicName { stream, topic } = name.clone();
        let from = match self.step {
            Step::LastAcked => PollFrom::Offset(self.jump.last_acked),
            Step::First => PollFrom::First,
            Step::Retention => return Request::Topic { stream, topic },
        };
        Request::Poll { stream, topic, partition: self.jump.partition, from, count: 1 }
    }

    pub fn handle_reply(&mut self, now: Millis, reply: Result<Reply, Failure>) -> Verdict {
        let polled = match (self.step, reply) {
            (Step::LastAcked | Step::First, Ok(Reply::Polled(polled))) => polled,
            (Step::Retention, Ok(Reply::Topic(Some(info)))) => {
                return match info.may_have_removed(now.since(self.jump.acked_at)) {
                    true => Verdict::Unknown("retention may have removed them".to_owned()),
                    false => Verdict::Lost,
                };
            }
            // A reply that is too large costs a connection each time.
            (_, Err(Failure::Malformed(why))) => return Verdict::Unknown(why),
            (_, Err(failure)) => return self.failed(failure.to_string()),
            (_, Ok(_)) => return self.failed("the topic was not found".to_owned()),
        };
        // A later send is acked, so an empty reply comes from a node that lags or is starting.
        let Some(found) = first_offset(&polled) else {
            return self.failed("polls return nothing".to_owned());
        };
        let last = self.jump.last_acked;
        self.step = match self.step {
            _ if found == last => return Verdict::Intact,
            Step::LastAcked if found > last => Step::First,
            Step::LastAcked => return self.failed("a poll returns other offsets".to_owned()),
            // Retention removes the oldest messages first.
            _ if found < last => return Verdict::Lost,
            _ => Step::Retention,
        };
        Verdict::Next
    }

    /// The jump in words.
    pub fn describe(&self, topic: &TopicName) -> String {
        let Jump { partition, last_acked, next, .. } = self.jump;
        format!("partition {partition} of {topic} went from offset {last_acked} to {next}")
    }

    fn failed(&mut self, why: String) -> Verdict {
        self.failures += 1;
        if self.failures < MAX_FAILURES { Verdict::Retry } else { Verdict::Unknown(why) }
    }
}

fn first_offset(polled: &Polled) -> Option<u64> {
    record::scan(&polled.records, Verify::FramingOnly).ok()?.first().map(Record::first_offset)
}
