//! Applies `on_bad_record` to a message that cannot be copied.
//!
//! ```text
//! the message at the position is rejected ─▶ dead letter, if configured ─▶ gap saved ─▶ resume
//! ```
//!
//! Messages that are skipped with no copied message between them form a *series*, which has one gap
//! record. Nothing was appended since a series began, so its skips can be undone in a new epoch.
//! That happens when the series grows to [`MAX_CONSECUTIVE_SKIPS`]. It also happens when a message
//! was skipped because its sends got no reply, and the next message gets no reply either. In both
//! cases the fault is probably not in the messages.

use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;

use super::dead_letter::{DeadLetterProgress, DeadLetterWriter};
use crate::config::OnBadRecord;
use crate::ingest::iggy::ledger::Passing;
use crate::shard::event::Output;
use crate::shard::message::ShardMessage;
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::destination::Destination;
use crate::shard::mirror::history::UpstreamHistory;
use crate::shard::mirror::parts::{FeedConfig, FeedTransition, Flow, MirrorFeedComponents, fail};
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;

/// The most messages that are skipped in a row. If one more is bad, all these skips are undone, and
/// the feed stops at the first of the messages.
const MAX_CONSECUTIVE_SKIPS: u64 = 100;
/// A message counts as bad after the destination has refused it this many times in a send of its
/// own. It is read from upstream again for each attempt.
const REFUSALS_UNTIL_BAD_RECORD: u32 = 2;
/// A message counts as bad after the destination has reset the connection on it this many times.
/// Counting begins only after three earlier resets have suggested that the message is too large.
const CONN_RESETS_UNTIL_BAD_RECORD: u32 = 3;

/// Why a message cannot be copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadRecordCause {
    /// The message fails its checksum or its framing when it is read.
    Corrupt,
    /// The message fits no buffer or frame, or the destination refuses its size with an error code.
    TooLarge,
    /// The destination closes the connection when the message is sent, as it does for a frame above
    /// its limit.
    Reset,
    /// The destination refuses the message's content with an error code.
    Refused,
    /// The destination never answers a send of the message, although it acks other messages.
    Unanswered,
}

impl BadRecordCause {
    /// The value of the header `tidegate.reason` in a dead letter.
    pub fn code(self) -> &'static str {
        match self {
            BadRecordCause::Corrupt => "corrupt",
            BadRecordCause::TooLarge | BadRecordCause::Reset => "too_large",
            BadRecordCause::Refused => "refused",
            BadRecordCause::Unanswered => "unanswered",
        }
    }
}

/// The decision to skip one message. It applies only while the feed is at this epoch and offset.
#[derive(Clone, Debug)]
pub(crate) struct PendingSkip {
    epoch: u64,
    pub offset: u64,
    pub cause: BadRecordCause,
    pub detail: String,
}

/// Messages that were skipped with no copy between them.
#[derive(Clone, Debug)]
struct SkipSeries {
    epoch: u64,
    offsets: Range<u64>,
    /// Whether one of the messages was skipped only because of a connection reset or a missing
    /// reply, without an error that names it as the cause.
    has_skip_without_error_code: bool,
}

/// Counts how often something has happened at one offset. The count starts again at another offset.
#[derive(Clone, Copy, Debug, Default)]
struct CountAtOffset {
    offset: u64,
    count: u32,
}

impl CountAtOffset {
    fn add(&mut self, offset: u64) -> u32 {
        let before = if self.offset == offset { self.count } else { 0 };
        *self = CountAtOffset { offset, count: before.saturating_add(1) };
        self.count
    }
}

#[derive(Debug, Default)]
pub(crate) struct BadRecords {
    /// Whether `on_bad_record` allows skipping, that is, whether it is not `fail`.
    pub may_skip: bool,
    pub dead_letters: Option<Box<DeadLetterWriter>>,
    pending_skip: Option<Box<PendingSkip>>,
    consecutive_skips: Option<SkipSeries>,
    send_refusal_count: CountAtOffset,
    conn_reset_count: CountAtOffset,
    /// How often the skips that began at one offset were undone, because the destination turned out
    /// to be at fault.
    undone_series_count: CountAtOffset,
    /// How often, since skips were last undone, missing replies or connection resets have pointed
    /// to the message at that offset without making the feed skip it.
    disregarded_blame_count: CountAtOffset,
}

impl BadRecords {
    pub fn new(policy: &OnBadRecord) -> BadRecords {
        let dead_letters = match policy {
            OnBadRecord::DeadLetter(topic) => Some(Box::new(DeadLetterWriter::new(topic.clone()))),
            OnBadRecord::Fail | OnBadRecord::Skip => None,
        };
        BadRecords { may_skip: *policy != OnBadRecord::Fail, dead_letters, ..BadRecords::default() }
    }

    /// Whether a message is waiting to be skipped. The feed copies nothing until [`turn`] has
    /// skipped it.
    pub fn has_pending_skip(&self) -> bool {
        self.pending_skip.is_some()
    }

    /// Abandons the requests for a dead letter when the feed leaves the copy phase.
    pub fn abandon_dead_letter(&mut self) {
        self.dead_letters.iter_mut().for_each(|dead_letters| dead_letters.abandon());
    }

    /// Forgets the connection resets that were counted against a message. The destination accepts
    /// no connections at all, so the message was probably not their cause.
    pub fn handle_outage(&mut self) {
        self.conn_reset_count = CountAtOffset::default();
    }

    /// Whether to keep retrying the message at `offset`, although missing replies or connection
    /// resets suggest that it is bad. Each time a skip of it was undone, twice as much evidence is
    /// needed, so that a good message is rarely skipped just as an outage ends.
    pub fn should_disregard_blame(&mut self, offset: u64) -> bool {
        let CountAtOffset { offset: at, count } = self.undone_series_count;
        at == offset && count > 0 && self.disregarded_blame_count.add(offset) <= 2 << count.min(20)
    }

    /// Applies `on_bad_record` to the message at `offset`: stops the feed, or makes its next turn
    /// skip the message.
    pub fn reject_message(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        offset: u64,
        cause: BadRecordCause,
        detail: String,
    ) -> Flow {
        if !self.may_skip {
            return fail(reason::BAD_RECORD, detail);
        }
        let epoch = checkpoint.state_entry().epoch;
        self.pending_skip = Some(Box::new(PendingSkip { epoch, offset, cause, detail }));
        Continue(())
    }

    /// Handles a batch that the destination refused for its content or size, when the policy allows
    /// skipping.
    pub fn handle_refusal(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        Range { start, end }: Range<u64>,
        cause: BadRecordCause,
        detail: String,
    ) -> Flow {
        checkpoint.record_error(detail.clone());
        if end - start == 1 && self.send_refusal_count.add(start) >= REFUSALS_UNTIL_BAD_RECORD {
            self.reject_message(checkpoint, start, cause, detail)?;
        }
        Break(FeedTransition::ResumeAgain)
    }

    /// Counts one more connection reset on the next message. If that decides to skip the message,
    /// the skip takes effect only after a resume has found that it was not appended.
    pub fn handle_conn_reset(&mut self, checkpoint: &MirrorCheckpoint, detail: String) {
        let offset = checkpoint.position();
        if self.may_skip
            && self.conn_reset_count.add(offset) >= CONN_RESETS_UNTIL_BAD_RECORD
            && !self.should_disregard_blame(offset)
        {
            _ = self.reject_message(checkpoint, offset, BadRecordCause::Reset, detail);
        }
    }

    /// The series of skipped messages that ends right before the position, if there is one.
    fn skips_ending_at_position(&self, checkpoint: &MirrorCheckpoint) -> Option<SkipSeries> {
        let here = (checkpoint.state_entry().epoch, checkpoint.position());
        self.consecutive_skips.clone().filter(|series| (series.epoch, series.offsets.end) == here)
    }

    /// Skips the pending message, and returns the warning to log.
    fn skip_pending_message(
        &mut self,
        history: &mut UpstreamHistory,
        checkpoint: &mut MirrorCheckpoint,
        destination: &mut Destination,
        ctx: &mut Ctx<'_>,
    ) -> Option<String> {
        let PendingSkip { epoch, offset, cause, detail } = *self.pending_skip.take()?;
        let fresh =
            SkipSeries { epoch, offsets: offset..offset, has_skip_without_error_code: false };
        let mut series = self.skips_ending_at_position(checkpoint).unwrap_or(fresh);
        let next = history.pass(checkpoint, ctx, checkpoint.position() + 1, Passing::Recorded);
        checkpoint.skip_message(ctx, next);
        series.offsets.end += 1;
        series.has_skip_without_error_code |=
            matches!(cause, BadRecordCause::Reset | BadRecordCause::Unanswered);
        // If a message was skipped only because of a connection reset or a missing reply, the next
        // message is sent alone. If that send fails in the same way, the skip is undone.
        destination.handle_skipped(offset, series.has_skip_without_error_code);
        self.consecutive_skips = Some(series);
        self.send_refusal_count = CountAtOffset::default();
        self.conn_reset_count = CountAtOffset::default();
        self.disregarded_blame_count = CountAtOffset::default();
        Some(format!("skipped upstream offset {offset} ({}): {detail}", cause.code()))
    }

    fn undo_skips(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        destination: &mut Destination,
        ctx: &mut Ctx<'_>,
    ) {
        let Some(series) = self.consecutive_skips.take() else { return };
        checkpoint.undo_skips(ctx, series.offsets.start);
        destination.writer_mut().limit_messages_per_send(series.offsets, 1);
    }
}

/// Handles a send that got no reply and was not appended. If the messages just before it were
/// skipped for the same kind of failure, the fault lies with the destination and not with those
/// messages, so the skips are undone.
pub(crate) fn undo_skips_if_unanswered(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
) -> Flow {
    let series = parts.bad_records.skips_ending_at_position(&parts.checkpoint);
    let Some(series) = series.filter(|series| series.has_skip_without_error_code) else {
        return Continue(());
    };
    let first = series.offsets.start;
    parts.bad_records.undo_skips(&mut parts.checkpoint, &mut parts.destination, ctx);
    parts.bad_records.undone_series_count.add(first);
    parts.bad_records.disregarded_blame_count = CountAtOffset::default();
    let detail = format!(
        "the destination acks neither the message at upstream offset {first} nor the one after the \
         gap, so nothing is skipped"
    );
    warn(&parts.config, &mut parts.checkpoint, ctx, &detail);
    parts.set_status(ctx, reason::UNANSWERED, detail);
    Break(FeedTransition::BackOffForOutage)
}

/// Carries out the pending skip, after writing a dead letter if that is configured. Returns true if
/// the message must first be read for the dead letter.
pub(crate) fn turn(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Flow<bool> {
    let here = (parts.checkpoint.state_entry().epoch, parts.checkpoint.position());
    let Some(pending_skip) =
        parts.bad_records.pending_skip.clone().filter(|skip| (skip.epoch, skip.offset) == here)
    else {
        parts.bad_records.pending_skip = None;
        ctx.request_turn_at(Some(ctx.now.mono));
        return Continue(false);
    };
    let is_full =
        |series: &SkipSeries| series.offsets.end - series.offsets.start >= MAX_CONSECUTIVE_SKIPS;
    if let Some(series) =
        parts.bad_records.skips_ending_at_position(&parts.checkpoint).filter(is_full)
    {
        let detail = format!(
            "more than {MAX_CONSECUTIVE_SKIPS} messages in a row cannot be copied, from upstream \
             offset {} on, so none of them is skipped; the last one: {}",
            series.offsets.start, pending_skip.detail
        );
        parts.bad_records.undo_skips(&mut parts.checkpoint, &mut parts.destination, ctx);
        parts.bad_records.pending_skip = None;
        return fail(reason::BAD_RECORDS, detail);
    }
    let progress = match parts.bad_records.dead_letters.take() {
        Some(mut dead_letters) => {
            let progress = dead_letters.turn(parts, ctx, &pending_skip);
            parts.bad_records.dead_letters = Some(dead_letters);
            progress
        }
        None => DeadLetterProgress::Stored,
    };
    apply_letter_progress(parts, ctx, progress)
}

/// Acts on the progress of the dead letter. Returns true if the message must first be read for it.
pub(crate) fn apply_letter_progress(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    progress: DeadLetterProgress,
) -> Flow<bool> {
    let MirrorFeedComponents { config, bad_records, checkpoint, destination, upstream, .. } = parts;
    let history = upstream.history_mut();
    match progress {
        DeadLetterProgress::Pending => Continue(false),
        DeadLetterProgress::NeedsMessage => Continue(true),
        DeadLetterProgress::Stored => {
            let Some(text) =
                bad_records.skip_pending_message(history, checkpoint, destination, ctx)
            else {
                return Continue(false);
            };
            warn(config, checkpoint, ctx, &text);
            parts.health.clear_failures();
            Break(FeedTransition::ResumeAgain)
        }
        DeadLetterProgress::Failed(detail) => {
            parts.report_error(ctx, reason::DEAD_LETTER_UNAVAILABLE, detail);
            ctx.request_turn_at(Some(ctx.now.mono));
            // Back off, so that other feeds can use the buffers meanwhile.
            Break(FeedTransition::BackOffForOutage)
        }
    }
}

/// Logs a warning, which is also the feed's last error.
fn warn(config: &FeedConfig, checkpoint: &mut MirrorCheckpoint, ctx: &mut Ctx<'_>, text: &str) {
    checkpoint.record_error(text);
    let text = format!("{} partition {}: {text}", config.topic.upstream, config.partition);
    let source = config.plan.key.clone();
    ctx.outputs.push(Output::ToControl(ShardMessage::Note { source, unusual: true, text }));
}
