//! Applies `on_bad_record` to a message that cannot be copied.
//!
//! ```text
//! a verdict on the message at the position ─▶ dead letter, if configured ─▶ gap saved ─▶ resume
//! ```
//!
//! Messages that are skipped with no copy between them form a *series*, which has one gap record.
//! Nothing was appended since a series began, so it can be taken back in a new epoch. That happens
//! when it grows to [`MOST_IN_A_ROW`], and when a message was skipped for the destination's silence
//! and the next one gets no answer either. In both cases the fault is not in the messages.

use std::ops::Range;

use super::dead_letter::{DeadLetters, Progress};
use super::parts::{Flow, Parts, Transition, fail};
use crate::config::BadRecordPolicy;
use crate::iggy_wire::Reply;
use crate::shard::event::{Failure, Output};
use crate::shard::mailbox::ShardMessage;
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;

/// The longest series. One more bad message stops the feed at the first of them.
const MOST_IN_A_ROW: u64 = 100;
/// How often a message is refused by itself before it counts as bad. It is read anew each time.
const REFUSALS: u32 = 2;
/// The same for resets, after the three that show a message to be too large.
const RESETS: u32 = 3;

/// Why a message cannot be copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// It fails its checks when it is read.
    Corrupt,
    /// It fits no buffer or frame, or the destination refuses its size with a code.
    TooLarge,
    /// The destination closes the connection on it, as on a frame above its limit.
    Reset,
    /// The destination refuses its content with a code.
    Refused,
    /// The destination never answers it, and takes other messages.
    Unanswered,
}

impl Cause {
    /// The value of a dead letter's header.
    pub fn code(self) -> &'static str {
        match self {
            Cause::Corrupt => "corrupt",
            Cause::TooLarge | Cause::Reset => "too_large",
            Cause::Refused => "refused",
            Cause::Unanswered => "unanswered",
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Verdict {
    epoch: u64,
    pub offset: u64,
    pub cause: Cause,
    pub detail: String,
}

#[derive(Clone, Debug)]
struct Series {
    epoch: u64,
    offsets: Range<u64>,
    /// One of them was skipped although no server had blamed it.
    is_inferred: bool,
}

/// How often something has happened at one offset.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    offset: u64,
    count: u32,
}

impl Tally {
    fn add(&mut self, offset: u64) -> u32 {
        let before = if self.offset == offset { self.count } else { 0 };
        *self = Tally { offset, count: before.saturating_add(1) };
        self.count
    }
}

#[derive(Debug, Default)]
pub(super) struct BadRecords {
    /// The policy is not `fail`.
    pub skips: bool,
    letters: Option<Box<DeadLetters>>,
    verdict: Option<Box<Verdict>>,
    series: Option<Series>,
    refusals: Tally,
    resets: Tally,
    /// The series that were taken back to an offset, and the verdicts on it since.
    retractions: Tally,
    ignored: Tally,
}

impl BadRecords {
    pub fn set_policy(&mut self, policy: BadRecordPolicy) {
        self.skips = policy != BadRecordPolicy::Fail;
        self.letters = match policy {
            BadRecordPolicy::DeadLetter(topic) => Some(Box::new(DeadLetters::new(topic))),
            BadRecordPolicy::Fail | BadRecordPolicy::Skip => None,
        };
    }

    /// The feed sends no copy until [`turn`] has carried the verdict out.
    pub fn has_verdict(&self) -> bool {
        self.verdict.is_some()
    }

    /// The feed leaves the copy phase.
    pub fn stop(&mut self) {
        self.letters.iter_mut().for_each(|letters| letters.abandon());
    }

    /// The destination accepts no connections, which explains its resets.
    pub fn handle_outage(&mut self) {
        self.resets = Tally::default();
    }

    /// Whether to disregard a verdict that rests on silence. Each retraction doubles the number of
    /// verdicts that the next attempt waits for, so that the end of an outage rarely meets one.
    pub fn doubts(&mut self, offset: u64) -> bool {
        let Tally { offset: at, count } = self.retractions;
        at == offset && count > 0 && self.ignored.add(offset) <= 2 << count.min(20)
    }
}

/// The message at `offset` cannot be copied. Stops the feed, or has its next turn skip the message.
pub(super) fn condemn(parts: &mut Parts, offset: u64, cause: Cause, detail: String) -> Flow {
    if !parts.bad.skips {
        return fail(reason::BAD_RECORD, detail);
    }
    let epoch = parts.ledger.entry().epoch;
    parts.bad.verdict = Some(Box::new(Verdict { epoch, offset, cause, detail }));
    Ok(())
}

/// The destination has refused these offsets for their content or size, and the policy skips. A
/// batch is halved until one message is left.
pub(super) fn handle_refusal(
    parts: &mut Parts,
    offsets: Range<u64>,
    cause: Cause,
    detail: String,
) -> Flow {
    parts.ledger.error(detail.clone());
    let (first, count) = (offsets.start, offsets.end - offsets.start);
    parts.writer.isolate(offsets, u32::try_from(count / 2).unwrap_or(u32::MAX));
    if count == 1 && parts.bad.refusals.add(first) >= REFUSALS {
        condemn(parts, first, cause, detail)?;
    }
    Err(Transition::Restart)
}

/// The destination has closed the connection on the next message once more. The verdict takes
/// effect only if resume finds that the message was not appended.
pub(super) fn handle_reset(parts: &mut Parts, detail: String) {
    let (epoch, offset) = (parts.ledger.entry().epoch, parts.ledger.position());
    if parts.bad.skips && parts.bad.resets.add(offset) >= RESETS && !parts.bad.doubts(offset) {
        parts.bad.verdict = Some(Box::new(Verdict { epoch, offset, cause: Cause::Reset, detail }));
    }
}

/// A send from the position on has got no answer and was not appended. Takes the series before it
/// back if silence was its evidence.
pub(super) fn handle_silence(parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow {
    let Some(series) = open_series(parts).filter(|series| series.is_inferred) else {
        return Ok(());
    };
    let first = series.offsets.start;
    retract(parts, ctx, series);
    parts.bad.retractions.add(first);
    parts.bad.ignored = Tally::default();
    let detail = format!(
        "the destination acks neither the message at upstream offset {first} nor the one after the \
         gap, so nothing is skipped"
    );
    note(parts, ctx, &detail);
    parts.report(ctx, reason::UNANSWERED, detail);
    Err(Transition::Yield)
}

/// Carries the verdict out. Returns whether the message has to be read for that.
pub(super) fn turn(parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow<bool> {
    let here = (parts.ledger.entry().epoch, parts.ledger.position());
    let Some(verdict) = parts.bad.verdict.clone().filter(|it| (it.epoch, it.offset) == here) else {
        parts.bad.verdict = None;
        ctx.wake(Some(ctx.now.mono));
        return Ok(false);
    };
    let is_full = |series: &Series| series.offsets.end - series.offsets.start >= MOST_IN_A_ROW;
    if let Some(series) = open_series(parts).filter(is_full) {
        let detail = format!(
            "more than {MOST_IN_A_ROW} messages in a row cannot be copied, from upstream offset {} \
             on, so none of them is skipped; the last one: {}",
            series.offsets.start, verdict.detail
        );
        retract(parts, ctx, series);
        parts.bad.verdict = None;
        return fail(reason::BAD_RECORDS, detail);
    }
    match with_letters(parts, |letters, parts| letters.turn(parts, ctx, &verdict)) {
        None => skip(parts, ctx).map(|()| false),
        Some(progress) => proceed(parts, ctx, progress),
    }
}

/// Takes the reply to a request for the dead letter.
pub(super) fn handle_reply(
    parts: &mut Parts,
    ctx: &mut Ctx<'_>,
    reply: Result<Reply, Failure>,
) -> Flow {
    let progress = with_letters(parts, |letters, parts| letters.handle_reply(parts, ctx, reply));
    progress.map_or(Ok(()), |progress| proceed(parts, ctx, progress).map(drop))
}

fn with_letters(
    parts: &mut Parts,
    act: impl FnOnce(&mut DeadLetters, &mut Parts) -> Progress,
) -> Option<Progress> {
    let mut letters = parts.bad.letters.take()?;
    let progress = act(&mut letters, parts);
    parts.bad.letters = Some(letters);
    Some(progress)
}

fn proceed(parts: &mut Parts, ctx: &mut Ctx<'_>, progress: Progress) -> Flow<bool> {
    match progress {
        Progress::Pending => Ok(false),
        Progress::NeedsMessage => Ok(true),
        Progress::Stored => skip(parts, ctx).map(|()| false),
        Progress::Failed(detail) => {
            parts.ledger.error(detail.clone());
            parts.report(ctx, reason::DEAD_LETTER_UNAVAILABLE, detail);
            ctx.wake(Some(ctx.now.mono));
            // Other feeds get the buffers meanwhile.
            Err(Transition::Yield)
        }
    }
}

/// The series that ends at the position.
fn open_series(parts: &Parts) -> Option<Series> {
    let here = (parts.ledger.entry().epoch, parts.ledger.position());
    parts.bad.series.clone().filter(|series| (series.epoch, series.offsets.end) == here)
}

fn skip(parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow {
    let Some(verdict) = parts.bad.verdict.take() else { return Ok(()) };
    let Verdict { epoch, offset, cause, detail } = *verdict;
    let fresh = Series { epoch, offsets: offset..offset, is_inferred: false };
    let mut series = open_series(parts).unwrap_or(fresh);
    parts.ledger.skip_message(ctx);
    series.offsets.end += 1;
    series.is_inferred |= matches!(cause, Cause::Reset | Cause::Unanswered);
    // The next message goes alone if its outcome decides whether the series stands.
    let alone = u64::from(series.is_inferred);
    parts.writer.isolate(offset + 1..offset + 1 + alone, 1);
    parts.bad.series = Some(series);
    (parts.bad.refusals, parts.bad.resets, parts.bad.ignored) = Default::default();
    parts.oversize.resets = Default::default();
    parts.poison.end_outage();
    parts.health.clear_failures();
    note(parts, ctx, &format!("skipped upstream offset {offset} ({}): {detail}", cause.code()));
    Err(Transition::Restart)
}

fn retract(parts: &mut Parts, ctx: &mut Ctx<'_>, series: Series) {
    parts.ledger.take_back(ctx, series.offsets.start);
    parts.writer.isolate(series.offsets, 1);
    parts.bad.series = None;
}

/// Logs a warning, which is also the feed's last error.
fn note(parts: &mut Parts, ctx: &mut Ctx<'_>, text: &str) {
    parts.ledger.error(text);
    let text = format!("{} partition {}: {text}", parts.topic.upstream, parts.partition);
    let source = parts.plan.key.clone();
    ctx.out.push(Output::ToControl(ShardMessage::Note { source, unusual: true, text }));
}
