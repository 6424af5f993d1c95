//! Applies `on_history_changed` and `on_offset_expired` for a routed mirror, and reports losses.

use super::advice::report;
use super::position::Basis;
use crate::config::{InitialOffset, OnHistoryChanged, OnOffsetExpired, RoutedMirrorPlan};
use crate::ingest::iggy::ledger::{Ledger, Move, POSSIBLE_GAP, Passing};
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::source::SourceError;
use crate::status::problem::Problem;
use crate::status::reason;

/// Stops the source, or lets it read the next log from its first message. The ledger has reported
/// `unread` messages of the ended log. Without such a report, a loss of unknown size is suspected.
pub(super) fn apply_on_history_changed(
    plan: &RoutedMirrorPlan,
    cx: &mut SourceCtx<'_>,
    mut problem: Problem,
    unread: Option<u64>,
) -> Result<(), SourceError> {
    if let Some(unread @ 1..) = unread {
        problem.detail += &format!("; {unread} messages that it had before were not read");
    }
    if plan.on_history_changed == OnHistoryChanged::Fail {
        return Err(SourceError::of(SourceError::BadMessage, problem));
    }
    let Problem { reason, detail, .. } = problem;
    let text = format!("{}: {detail}; the copy restarts at the first message", reason.code);
    match unread {
        Some(_) => cx.warn(text),
        None => report(cx, (POSSIBLE_GAP, 1), text),
    }
    cx.request(Action::NewEpoch);
    Ok(())
}

/// Stops the source, or returns the cursor's move in a log that has the offsets `log` left.
/// `subject` names the partition, whose cursor was at `next`. `has_had_ending` says that an earlier
/// log of its topic has ended.
pub(super) fn apply_on_offset_expired(
    plan: &RoutedMirrorPlan,
    cx: &mut SourceCtx<'_>,
    (subject, ledger): (&str, &mut Ledger),
    next: u64,
    log: std::ops::Range<u64>,
    has_had_ending: bool,
) -> Result<(Move, Basis), SourceError> {
    let last = log.start - 1;
    let detail =
        format!("{subject}: retention removed offsets {next} to {last} before they were copied");
    let (to, basis) = match (plan.on_offset_expired, plan.initial_offset) {
        (OnOffsetExpired::Fail, _) => {
            return Err(SourceError::BadMessage(reason::OFFSET_EXPIRED, detail));
        }
        // A log that is owed from offset 0 is read from its first remaining message.
        _ if next == 0 => (log.start, Basis::LogStart),
        (OnOffsetExpired::InitialOffset, InitialOffset::Latest) if log.end > log.start => {
            (log.end, Basis::Reached)
        }
        (OnOffsetExpired::InitialOffset, InitialOffset::At(at)) if at > log.start => {
            (at, Basis::Configured)
        }
        _ => (log.start, Basis::LogStart),
    };
    let text = format!("offset_expired: {detail}; the copy continues at {to}");
    // What seems to be the next log may be the former one without its tail, whose first messages
    // were copied before they expired.
    let may_be_copied = next == 0 && has_had_ending;
    let code = if may_be_copied { POSSIBLE_GAP } else { reason::OFFSET_EXPIRED.code };
    let step = ledger.pass(to, Passing::Expired, cx.now.mono);
    match step.lost() {
        0 => cx.warn(text),
        count => report(cx, (code, count), text),
    }
    Ok((step, basis))
}
