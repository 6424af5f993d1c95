//! Decides whether unanswered sends are the fault of one message or of the destination.
//!
//! ```text
//! no answer, end unmoved, three times ─▶ halved ─▶ … ─▶ one message ─┬─ others are acked ─▶ stop
//!                                                                   └─ none is ─▶ retry, slower
//! ```
//!
//! A destination may answer reads but no sends for hours. A message is therefore blamed only if it
//! was sent three times without a reply, and each time another feed of the same source and shard
//! had been acked in between. Without such acks the feed retries for ever, reports an outage, and
//! keeps no more than its share of the buffers. It never sends later messages first, because that
//! would change the order.

use std::ops::ControlFlow::{Break, Continue};

use crate::fanout::dispatch::{Lookup, Suspicion, UNKNOWNS_UNTIL_HALVED};
use crate::shard::mirror::copying::bad_record::{self, BadRecordCause};
use crate::shard::mirror::destination::UnansweredSend;
use crate::shard::mirror::parts::{FeedTransition, Flow, MirrorFeedComponents};
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;

/// Decides what follows from a send that got no reply, now that a resume has found the
/// destination's end at upstream offset `position`.
pub(crate) fn assess_lost_send(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    position: u64,
) -> Flow {
    let Some(UnansweredSend { batch: lost, previous_source_ack_at: acked_before }) =
        parts.destination.resolve_lost_send(position)
    else {
        return Continue(());
    };
    let at = Lookup { now: ctx.now.mono, behind: acked_before };
    let was_appended = position != lost.0;
    if !was_appended {
        bad_record::undo_skips_if_unanswered(parts, ctx)?;
    }
    let suspicion = match parts.destination.writer_mut().looked(position, lost, at) {
        Suspicion::Message(offset) if parts.bad_records.should_disregard_blame(offset) => {
            Suspicion::Outage(offset)
        }
        suspicion => suspicion,
    };
    match suspicion {
        Suspicion::None if was_appended => {
            parts.destination.end_outage();
            Continue(())
        }
        Suspicion::None | Suspicion::Halved(_) => Continue(()),
        Suspicion::Message(offset) => {
            let detail = format!(
                "the destination does not ack the message at upstream offset {offset}: it was sent \
                 {UNKNOWNS_UNTIL_HALVED} times without a reply, while other messages were acked"
            );
            let cause = BadRecordCause::Unanswered;
            parts.bad_records.reject_message(&parts.checkpoint, offset, cause, detail)
        }
        Suspicion::Outage(offset) => {
            let detail = format!(
                "the destination answers reads, but has not acked the message at upstream offset \
                 {offset} or any other message since"
            );
            parts.report_error(ctx, reason::UNANSWERED, detail);
            Break(FeedTransition::BackOffForOutage)
        }
    }
}
