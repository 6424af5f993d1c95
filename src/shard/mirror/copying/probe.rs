//! Settles a doubt about the upstream log during the copy phase. It shows unexpected replies to the
//! judge, and sends the small polls, the *probes*, that the judge asks for.

use std::ops::ControlFlow::{Break, Continue};

use crate::batch::Fingerprint;
use crate::iggy_client::event::Failure;
use crate::iggy_wire::{PollFrom, Polled, Verify};
use crate::ingest::iggy::log_identity::{Ending, KnownLog, Probe, ShownLog, ShownMessage, Verdict};
use crate::shard::mirror::buffers::MAX_QUERY_REPLY_BYTES;
use crate::shard::mirror::history::{known_message, shown_log};
use crate::shard::mirror::parts::{
    FeedTransition, Flow, MirrorFeedComponents, PartitionQuery, describe_failure, retry_later,
};
use crate::shard::mirror::upstream::Upstream;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::status::reason;
use crate::time::UnixMicros;

/// What the poller does after a verdict that leaves the feed in the copy phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeOutcome {
    SameLog,
    /// The log is too short, which is not conclusive yet.
    Short,
    /// The topic is being looked up, and then the same poll must be repeated.
    AskAgain,
}

#[derive(Debug, Default)]
pub(crate) struct LogProbe {
    /// Where the probe in flight starts.
    in_flight: Option<PollFrom>,
    wants_first_message: bool,
    /// Whether that message is too large for a probe, so that only the grace period can decide.
    is_first_too_large: bool,
}

impl LogProbe {
    pub fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    pub fn wants_first_message(&self) -> bool {
        self.wants_first_message
    }

    /// Forgets the probe in flight, whose reply will not be used.
    pub fn forget_request(&mut self) {
        self.in_flight = None;
    }

    /// Ends the doubt, because a reply has continued the log.
    pub fn handle_same_log(&mut self) {
        self.wants_first_message = false;
        self.is_first_too_large = false;
    }

    /// Sends a probe, unless one is in flight or has to wait for memory.
    pub fn send(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>, from: PollFrom) {
        if self.in_flight.is_none() && parts.buffers.borrow_for_query(ctx, MAX_QUERY_REPLY_BYTES) {
            self.in_flight = Some(from);
            parts.send_query(ctx, PartitionQuery::single_message(RequestPurpose::Earliest, from));
        }
    }

    /// Handles the reply to a probe. Returns the outcome if it was the probe of the witness.
    pub fn handle_reply(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
    ) -> Flow<Option<ProbeOutcome>> {
        let offset = match self.in_flight.take() {
            Some(PollFrom::Offset(offset)) => Some(offset),
            _ => None,
        };
        let known = parts.upstream.history().known_log(&parts.checkpoint);
        let records = polled.scan(Verify::Full).unwrap_or_default();
        let shown = shown_log(offset.unwrap_or(0), known.end, polled, &records);
        let outcome = judge(parts, ctx, &known, shown)?;
        self.wants_first_message &= outcome == ProbeOutcome::AskAgain;
        if offset.is_some() && outcome == ProbeOutcome::Short {
            // The records that wait for this probe may be those of another log.
            return Break(FeedTransition::Recheck);
        }
        Continue(offset.map(|_| outcome))
    }

    /// Handles a failed probe. Returns whether the witness counts as checked.
    pub fn handle_failure(&mut self, failure: &Failure) -> Flow<bool> {
        if !matches!(failure, Failure::TooLarge { .. }) {
            let detail = describe_failure(RequestPurpose::Earliest, failure);
            return retry_later(reason::WAITING_UPSTREAM, detail);
        }
        // The witness fits a probe, so this is a later message, and retention has removed it.
        let is_witness = self.in_flight.take() != Some(PollFrom::First);
        self.is_first_too_large |= !is_witness;
        self.wants_first_message = false;
        Continue(is_witness)
    }

    /// Handles a reply without messages from a log that ends below the reader's cursor.
    pub fn handle_short_log(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
    ) -> Flow {
        let known = log_read(parts);
        let end = parts.upstream.reader().reported_end();
        judge(parts, ctx, &known, ShownLog::new(known.end, None, end))?;
        let has_messages = end > 0 || parts.upstream.history().message_count() > 0;
        self.wants_first_message = has_messages && !self.is_first_too_large;
        Continue(())
    }
}

/// The log up to the reader's cursor, which may be ahead of the position.
pub(crate) fn log_read(parts: &MirrorFeedComponents) -> KnownLog {
    let mut known = parts.upstream.history().known_log(&parts.checkpoint);
    let last = parts.upstream.reader().last_read();
    known.end = parts.upstream.reader().cursor();
    known.witness.message = last.map(|(at, it)| known_message(at, &it)).or(known.witness.message);
    known
}

/// Shows a reply to the judge, and carries out the verdict.
pub(crate) fn judge(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    known: &KnownLog,
    shown: ShownLog,
) -> Flow<ProbeOutcome> {
    let history = parts.upstream.history_mut();
    let describe = |ending: Ending| ending.describe(known, &shown);
    let doubt = match history.judge_poll(ctx, known, shown) {
        Verdict::Continue => return Continue(ProbeOutcome::SameLog),
        Verdict::Ended(ending) => {
            return history.end_log(&mut parts.checkpoint, ctx, describe(ending));
        }
        Verdict::Doubted(doubt) => doubt,
    };
    match doubt.probe() {
        Some(Probe::FirstMessage) => Continue(ProbeOutcome::Short),
        Some(Probe::Lookup) => {
            parts.checkpoint.record_error(describe(doubt.ending));
            parts.upstream.require_topic_lookup();
            Continue(ProbeOutcome::AskAgain)
        }
        None => history.node().await_majority(ctx, doubt.since, describe(doubt.ending)),
    }
}

/// Handles a poll that contradicts what was read. It is repeated on a new connection, to rule out
/// damage in transit.
pub(crate) fn handle_contradiction(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    shown: ShownLog,
) -> Flow {
    let known = log_read(parts);
    match judge(parts, ctx, &known, shown)? {
        ProbeOutcome::SameLog => parts.upstream.forget_anchor(),
        ProbeOutcome::Short | ProbeOutcome::AskAgain => parts.upstream.close(ctx),
    }
    Continue(())
}

/// A reply that begins with the message that has this offset, fingerprint and append time.
pub(crate) fn shown_message((offset, (message, at)): (u64, (Fingerprint, UnixMicros))) -> ShownLog {
    let hash = known_message(offset, &message).hash;
    ShownLog::new(offset, Some(ShownMessage { offset, hash, appended_at: at.0 }), offset + 1)
}

/// A reader at the log's start has no anchor, so it polls from the offset before. The same log has
/// no message there, and a new one would have.
pub(crate) fn offset_below_start(upstream: &Upstream) -> Option<u64> {
    let cursor = upstream.reader().cursor();
    (upstream.history().begins_at(cursor) && upstream.reader().last_read().is_none())
        .then(|| cursor - 1)
}

/// What the reply to such a poll shows, if it has that message.
pub(crate) fn message_below_start(upstream: &Upstream, polled: &Polled) -> Option<ShownLog> {
    let from = offset_below_start(upstream)?;
    let shown = shown_log(from, from, polled, &polled.scan(Verify::FramingOnly).ok()?);
    shown.first.is_some_and(|first| first.offset == from).then_some(shown)
}
