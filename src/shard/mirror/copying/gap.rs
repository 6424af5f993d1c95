//! Explains a *jump*: a poll that returned a higher offset than it asked for. The offsets in
//! between are a *gap* if retention has removed their messages, and a *hole* if the server skipped
//! them after a crash and they never had any.
//!
//! ```text
//! the log begins ─┬─ above the cursor ─▶ a gap, if a second connection and a majority agree
//!                 └─ below it ─▶ oldest message ─▶ last one read ─┬─ equal ─▶ jump again ─▶ a hole
//!                                                                 └─ gone ──▶ another history
//! ```
//!
//! The oldest message is polled by its offset to check that the server honours the offset in a poll
//! at all.

use std::ops::ControlFlow::Continue;

use crate::batch::Fingerprint;
use crate::config::{InitialOffset, OnOffsetExpired};
use crate::iggy_wire::{PollFrom, Polled, Record, Verify, record};
use crate::ingest::iggy::fingerprint::{end_of_empty_reply, fingerprint};
use crate::ingest::iggy::holes::is_first_after_crash;
use crate::ingest::iggy::ledger::Passing;
use crate::ingest::iggy::log_identity::ShownLog;
use crate::shard::mirror::buffers::{FeedBuffers, MAX_QUERY_REPLY_BYTES};
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::history::shown_log;
use crate::shard::mirror::parts::{
    FeedConfig, Flow, MirrorFeedComponents, PartitionQuery, describe_offset, fail,
};
use crate::shard::mirror::upstream::Upstream;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::status::reason;
use crate::time::Millis;

/// The next poll to send in order to find out why upstream returned a higher offset than was
/// requested.
#[derive(Clone, Copy, Debug, Default)]
enum OffsetJumpQuery {
    /// The first message of the log.
    #[default]
    Earliest,
    /// The oldest message, at this offset.
    Oldest(u64),
    /// The last message that was read.
    Before(u64, Fingerprint),
    /// The reader's cursor again, to see whether the same jump repeats.
    Again,
}

/// The offset at which the copy continues after a jump, and whether the offsets before it are a gap
/// or a hole.
#[derive(Clone, Copy, Debug)]
enum ExplainedOffsetJump {
    Gap { resume_at: u64, log_start: u64 },
    Hole(u64),
}

/// What the reply to a query means for the poller.
pub(crate) enum JumpFinding {
    /// The poller has nothing to do. The detector has taken note of the reply.
    None,
    /// The reply lacks the last message that was read, and retention cannot explain that.
    LacksLastMessage(ShownLog),
    /// The reply contradicts an earlier one, as this detail says.
    Contradiction(String),
    /// The log begins at this offset, which is not below the reader's cursor.
    BeginsAt(u64),
}

#[derive(Debug, Default)]
pub(crate) struct GapDetector {
    /// The unexpectedly high offset that a poll returned, until further polls show whether the
    /// offsets before it are a gap or a hole.
    unexplained_jump_offset: Option<u64>,
    query: OffsetJumpQuery,
    is_querying: bool,
    /// Where the log begins, once a query has shown that.
    log_start_offset: u64,
    /// The cursor at which a gap was seen once. It is accepted only if a new connection shows it
    /// too.
    unconfirmed_gap_cursor: Option<u64>,
    /// The gap or hole that was found. The position moves past it only once every message before it
    /// has been acked.
    jump_to_skip: Option<ExplainedOffsetJump>,
}

impl GapDetector {
    pub fn has_unexplained_jump(&self) -> bool {
        self.unexplained_jump_offset.is_some()
    }

    pub fn has_offsets_to_skip(&self) -> bool {
        self.jump_to_skip.is_some()
    }

    pub fn set_unexplained_jump(&mut self, jump: Option<u64>) {
        self.unexplained_jump_offset = jump;
        self.query = OffsetJumpQuery::Earliest;
        self.is_querying = false;
    }

    pub fn forget_gap(&mut self) {
        self.jump_to_skip = None;
    }

    /// Returns the next query to send, unless one is in flight or there is no memory for its reply.
    pub fn next_query(
        &mut self,
        cursor: u64,
        buffers: &mut FeedBuffers,
        ctx: &mut Ctx<'_>,
    ) -> Option<PartitionQuery> {
        if self.is_querying || !buffers.borrow_for_query(ctx, MAX_QUERY_REPLY_BYTES) {
            return None;
        }
        self.is_querying = true;
        let from = match self.query {
            OffsetJumpQuery::Earliest => PollFrom::First,
            OffsetJumpQuery::Oldest(offset) | OffsetJumpQuery::Before(offset, _) => {
                PollFrom::Offset(offset)
            }
            OffsetJumpQuery::Again => PollFrom::Offset(cursor),
        };
        Some(PartitionQuery::single_message(RequestPurpose::Earliest, from))
    }

    /// Handles the reply to a query.
    pub fn handle_reply(
        &mut self,
        upstream: &mut Upstream,
        checkpoint: &MirrorCheckpoint,
        polled: &Polled,
        now: Millis,
    ) -> JumpFinding {
        let Some(found) = self.unexplained_jump_offset.take() else { return JumpFinding::None };
        let records = match record::scan(&polled.records, Verify::FramingOnly) {
            Ok(records) => records,
            Err(error) => return JumpFinding::Contradiction(error.to_string()),
        };
        let message = records.iter().flat_map(Record::messages).next();
        let first = message.map(|message| message.offset);
        let cursor = upstream.reader().cursor();
        let end = end_of_empty_reply(polled);
        let is_all_read =
            upstream.history().message_count() <= cursor.saturating_sub(self.log_start_offset);
        let without_expiry = |from| ShownLog {
            may_have_expired: false,
            ..shown_log(from, cursor, polled, &records)
        };
        match self.query {
            OffsetJumpQuery::Earliest if is_other_log(upstream, checkpoint, first, found) => {
                return JumpFinding::LacksLastMessage(without_expiry(0));
            }
            OffsetJumpQuery::Earliest => return self.handle_log_start(upstream, found, first, end),
            OffsetJumpQuery::Oldest(offset) if first == Some(offset) => {
                let saved =
                    checkpoint.state_entry().last.map(|last| (last.offset, last.fingerprint));
                let last = upstream.reader().last_read().or(saved).filter(|(at, _)| *at >= offset);
                let before = last.map(|(at, message)| OffsetJumpQuery::Before(at, message));
                self.schedule_next_query(found, before.unwrap_or(OffsetJumpQuery::Again));
            }
            OffsetJumpQuery::Before(offset, expected)
                if first.unwrap_or(end) >= offset && polled.current_offset > 0 =>
            {
                if message.map(|message| (message.offset, fingerprint(&message)))
                    != Some((offset, expected))
                {
                    return JumpFinding::LacksLastMessage(without_expiry(offset));
                }
                self.schedule_next_query(found, OffsetJumpQuery::Again);
            }
            OffsetJumpQuery::Again if first == Some(found) => {
                self.jump_to_skip = Some(ExplainedOffsetJump::Hole(found))
            }
            OffsetJumpQuery::Again if first.is_none() && end == found && is_all_read => {
                upstream.reader_mut().ignore_stale_end_offset(end);
                upstream.history_mut().ledger_at(checkpoint).observe_hole(cursor..end, now);
            }
            _ => {
                let why = format!(
                    "asked for offset {cursor}, got {found}, but another poll does not confirm a \
                     hole: it got {} (end {end})",
                    describe_offset(first)
                );
                return JumpFinding::Contradiction(why);
            }
        }
        JumpFinding::None
    }

    fn schedule_next_query(&mut self, found: u64, query: OffsetJumpQuery) {
        self.unexplained_jump_offset = Some(found);
        self.query = query;
        self.is_querying = false;
    }

    fn handle_log_start(
        &mut self,
        upstream: &Upstream,
        found: u64,
        earliest: Option<u64>,
        end: u64,
    ) -> JumpFinding {
        let cursor = upstream.reader().cursor();
        let counted = upstream.history().message_count();
        let why = match earliest {
            Some(earliest) if earliest > cursor => return JumpFinding::BeginsAt(earliest),
            None if counted > 0 => {
                format!("a poll returned no message, but the partition reports {counted}")
            }
            // No message is left, so the log begins where it ends.
            None if found > cursor && end == found => return JumpFinding::BeginsAt(found),
            // Retention has removed only the previous message, which the poll wanted to compare.
            Some(earliest) if earliest == cursor && found == cursor => {
                return JumpFinding::BeginsAt(cursor);
            }
            Some(earliest) if earliest < cursor && found > cursor => {
                self.log_start_offset = earliest;
                self.schedule_next_query(found, OffsetJumpQuery::Oldest(earliest));
                return JumpFinding::None;
            }
            earliest => format!(
                "asked for offset {cursor}, got {found}, but a poll of the first message got {} \
                 (end {end})",
                describe_offset(earliest)
            ),
        };
        JumpFinding::Contradiction(why)
    }

    /// Applies `on_offset_expired` to a log that begins at `earliest`, above the reader's cursor.
    pub fn handle_expired_offsets(
        &mut self,
        config: &FeedConfig,
        upstream: &Upstream,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        earliest: u64,
    ) -> Flow {
        let cursor = upstream.reader().cursor();
        if self.unconfirmed_gap_cursor.replace(cursor) != Some(cursor) {
            upstream.close(ctx);
            return Continue(());
        }
        self.unconfirmed_gap_cursor = None;
        let has_retention = upstream.history().topic().retention_may_have_removed();
        if (cursor == 0 || !has_retention) && is_first_after_crash(earliest) {
            if has_retention {
                checkpoint.record_error(format!(
                    "the upstream log begins at offset {earliest}, as an unused one does after a \
                     crash; retention is assumed to have removed nothing"
                ));
            }
            self.jump_to_skip = Some(ExplainedOffsetJump::Hole(earliest));
            return Continue(());
        }
        let to = match (config.plan.on_offset_expired, config.plan.initial_offset) {
            (OnOffsetExpired::Fail, _) => {
                let last = earliest - 1;
                let detail =
                    format!("retention removed offsets {cursor} to {last} before they were copied");
                return fail(reason::OFFSET_EXPIRED, detail);
            }
            (OnOffsetExpired::EarliestAvailable, _) | (_, InitialOffset::Earliest) => earliest,
            (_, InitialOffset::Latest) => upstream.reader().reported_end().max(earliest),
            (_, InitialOffset::At(offset)) => offset.max(earliest),
        };
        self.jump_to_skip = Some(ExplainedOffsetJump::Gap { resume_at: to, log_start: earliest });
        Continue(())
    }

    /// Moves the position over the gap or hole that was found, once every message before it has
    /// been acked. Returns whether it has done so, and thereby changed the offset map.
    pub fn skip_when_acked(&mut self, parts: &mut MirrorFeedComponents, ctx: &Ctx<'_>) -> bool {
        let MirrorFeedComponents { upstream, destination, checkpoint, .. } = parts;
        let writer = destination.writer();
        let end = writer.next_offset();
        match self.jump_to_skip.take_if(|_| writer.is_empty()) {
            Some(ExplainedOffsetJump::Gap { resume_at: to, log_start }) => {
                let step = upstream.history_mut().pass(checkpoint, ctx, to, Passing::Expired);
                checkpoint.skip_as_gap(ctx, step, end);
                upstream.history_mut().handle_log_start(log_start);
            }
            Some(ExplainedOffsetJump::Hole(to)) => {
                let step = upstream.history_mut().pass(checkpoint, ctx, to, Passing::Hole);
                checkpoint.skip_hole(step, end);
            }
            None => return false,
        }
        true
    }
}

/// Whether the `first` offset of a log that has jumped to `found` suggests another log.
fn is_other_log(
    upstream: &Upstream,
    checkpoint: &MirrorCheckpoint,
    first: Option<u64>,
    found: u64,
) -> bool {
    let cursor = upstream.reader().cursor();
    let is_below_start =
        upstream.history().begins_at(cursor) && first.is_some_and(|it| it < cursor);
    is_below_start || (first == Some(found) && crash_lost_all_messages(upstream, checkpoint, found))
}

/// Whether a log that begins at `earliest` has lost all copied messages in a crash. A server
/// reserves offsets in blocks, and after a crash it continues at the end of the reserved block.
/// Only a clean shutdown shifts the block boundaries, and it would have stored the messages. A log
/// that has lost everything therefore begins exactly at a regular block boundary.
fn crash_lost_all_messages(
    upstream: &Upstream,
    checkpoint: &MirrorCheckpoint,
    earliest: u64,
) -> bool {
    let has_read =
        upstream.reader().last_read().is_some() || checkpoint.state_entry().last.is_some();
    has_read
        && earliest > upstream.reader().cursor()
        && is_first_after_crash(earliest)
        && !upstream.history().topic().retention_may_have_removed()
}
