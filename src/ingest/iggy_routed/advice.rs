//! What a routed mirror reports when upstream refuses a read or has lost messages.

use crate::batch::TopicName;
use crate::iggy_wire::ServerError;
use crate::iggy_wire::grants::Right;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::source::SourceError;
use crate::status::advice::AdviceNames;
use crate::status::outcomes::MessageOutcome;
use crate::status::problem::Problem;
use crate::status::reason::{self, Reason};

pub(super) fn refusal(name: &TopicName, error: ServerError) -> SourceError {
    if !error.is_unauthorized() {
        return SourceError::Retry(reason::WAITING_UPSTREAM, format!("reading {name}: {error}"));
    }
    let [read, poll] =
        [Right::ReadTopic, Right::Poll].map(|it| it.grant(&name.stream, &name.topic));
    SourceError::Retry(reason::UNAUTHORIZED, format!("reading {name} needs {read}, and {poll}"))
}

/// A problem whose advice names the topic, and the partition if it concerns only one.
pub(super) fn problem_in(
    topic: &TopicName,
    partition: Option<u32>,
    reason: Reason,
    detail: String,
) -> Problem {
    let names = AdviceNames::default().with("topic", topic).with_some("partition", partition);
    Problem { reason, detail, advice: Some(names.fill_all(reason.advice)) }
}

pub(super) fn describe_hole(from: u64, to: u64) -> String {
    format!("the server has no messages at offsets {from} to {}, as after a crash", to - 1)
}

/// Logs and counts a loss that does not stop the source.
pub(super) fn report(cx: &mut SourceCtx<'_>, (reason, count): (&'static str, u64), text: String) {
    cx.record((MessageOutcome::Lost, reason), count, &text);
    cx.warn(text.clone());
    cx.request(Action::CountError(text));
}
