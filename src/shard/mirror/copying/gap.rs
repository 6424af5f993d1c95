//! Explains a *jump*: a poll that returned a higher offset than it asked for. The offsets in
//! between are a *gap* if retention has removed their messages, and a *hole* if the server skipped
//! them after a crash and they never had any.
//!
//! ```text
//! the log begins ─┬─ above the cursor ─▶ a gap, if a second connection shows the same
//!                 └─ below it ─▶ oldest message ─▶ last one read ─┬─ equal ─▶ jump again ─▶ a hole
//!                                                                 └─ gone ──▶ another history
//! ```
//!
//! The oldest message is polled by its offset to check that the server honours the offset in a poll
//! at all.

use std::ops::ControlFlow::{Break, Continue};

use super::poll::reject_reply;
use crate::batch::Fingerprint;
use crate::config::{InitialOffset, OnOffsetExpired};
use crate::iggy_wire::{PollFrom, Polled, Record, Verify, record};
use crate::ingest::history::{end_of_empty_reply, fingerprint};
use crate::ingest::holes::is_first_after_crash;
use crate::shard::mirror::buffers::MAX_QUERY_REPLY_BYTES;
use crate::shard::mirror::parts::{
    FeedTransition, Flow, MirrorFeedComponents, PartitionQuery, describe_offset, fail,
};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::status::reason;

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
    Gap(u64),
    Hole(u64),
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

    /// Sends the next query, unless one is in flight or there is no memory for its reply.
    pub fn query(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) {
        if !self.is_querying && parts.buffers.borrow_for_query(ctx, MAX_QUERY_REPLY_BYTES) {
            self.is_querying = true;
            let from = match self.query {
                OffsetJumpQuery::Earliest => PollFrom::First,
                OffsetJumpQuery::Oldest(offset) | OffsetJumpQuery::Before(offset, _) => {
                    PollFrom::Offset(offset)
                }
                OffsetJumpQuery::Again => PollFrom::Offset(parts.upstream.reader().cursor()),
            };
            parts.send_query(ctx, PartitionQuery::single_message(RequestPurpose::Earliest, from));
        }
    }

    /// Handles the reply to a query. Returns a detail for the operator if upstream has lost the
    /// last message that was read, which means another history.
    pub fn handle_reply(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
    ) -> Flow<Option<String>> {
        let Some(found) = self.unexplained_jump_offset.take() else { return Continue(None) };
        let records = match record::scan(&polled.records, Verify::FramingOnly) {
            Ok(records) => records,
            Err(error) => {
                reject_reply(parts, ctx, error.to_string());
                return Continue(None);
            }
        };
        let message = records.iter().flat_map(Record::messages).next();
        let first = message.map(|message| message.offset);
        let (cursor, end) = (parts.upstream.reader().cursor(), end_of_empty_reply(polled));
        let is_all_read = parts.upstream.history().message_count()
            <= cursor.saturating_sub(self.log_start_offset);
        match self.query {
            OffsetJumpQuery::Earliest
                if first == Some(found) && crash_lost_all_messages(parts, found) =>
            {
                return Continue(Some(format!(
                    "the log begins at offset {found} as after a crash, and retention cannot have \
                     removed the messages that were read below {cursor}"
                )));
            }
            OffsetJumpQuery::Earliest => self.handle_log_start(parts, ctx, found, first, end)?,
            OffsetJumpQuery::Oldest(offset) if first == Some(offset) => {
                let saved =
                    parts.checkpoint.state_entry().last.map(|last| (last.offset, last.fingerprint));
                let last =
                    parts.upstream.reader().last_read().or(saved).filter(|(at, _)| *at >= offset);
                let before = last.map(|(at, message)| OffsetJumpQuery::Before(at, message));
                self.schedule_next_query(found, before.unwrap_or(OffsetJumpQuery::Again));
            }
            OffsetJumpQuery::Before(offset, expected)
                if first.unwrap_or(end) >= offset && polled.current_offset > 0 =>
            {
                if message.map(|message| (message.offset, fingerprint(&message)))
                    != Some((offset, expected))
                {
                    return Continue(Some(format!(
                        "the log skips to offset {found}, and the message that was read at offset \
                         {offset} is gone"
                    )));
                }
                self.schedule_next_query(found, OffsetJumpQuery::Again);
            }
            OffsetJumpQuery::Again if first == Some(found) => {
                self.jump_to_skip = Some(ExplainedOffsetJump::Hole(found))
            }
            OffsetJumpQuery::Again if first.is_none() && end == found && is_all_read => {
                parts.upstream.reader_mut().ignore_stale_end_offset(end);
            }
            _ => {
                let why = format!(
                    "asked for offset {cursor}, got {found}, but another poll does not confirm a \
                     hole: it got {} (end {end})",
                    describe_offset(first)
                );
                reject_reply(parts, ctx, why);
            }
        }
        Continue(None)
    }

    fn schedule_next_query(&mut self, found: u64, query: OffsetJumpQuery) {
        self.unexplained_jump_offset = Some(found);
        self.query = query;
        self.is_querying = false;
    }

    fn handle_log_start(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        found: u64,
        earliest: Option<u64>,
        end: u64,
    ) -> Flow {
        let (cursor, counted) =
            (parts.upstream.reader().cursor(), parts.upstream.history().message_count());
        let why = match earliest {
            Some(earliest) if earliest > cursor => {
                return self.handle_expired_offsets(parts, ctx, earliest);
            }
            None if counted > 0 => {
                format!("a poll returned no message, but the partition reports {counted}")
            }
            // No message is left, so the log begins where it ends.
            None if found > cursor && end == found => {
                return self.handle_expired_offsets(parts, ctx, found);
            }
            // Retention has removed only the previous message, which the poll wanted to compare. Go
            // on without it.
            Some(earliest) if earliest == cursor && found == cursor => {
                parts.upstream.reader_mut().seek(cursor, None);
                return Continue(());
            }
            Some(earliest) if earliest < cursor && found > cursor => {
                self.log_start_offset = earliest;
                self.schedule_next_query(found, OffsetJumpQuery::Oldest(earliest));
                return Continue(());
            }
            earliest => format!(
                "asked for offset {cursor}, got {found}, but a poll of the first message got {} \
                 (end {end})",
                describe_offset(earliest)
            ),
        };
        reject_reply(parts, ctx, why);
        Continue(())
    }

    /// Applies `on_offset_expired` to a log that begins at `earliest`, above the reader's cursor.
    fn handle_expired_offsets(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        earliest: u64,
    ) -> Flow {
        let cursor = parts.upstream.reader().cursor();
        if self.unconfirmed_gap_cursor.replace(cursor) != Some(cursor) {
            parts.upstream.close(ctx);
            return Continue(());
        }
        self.unconfirmed_gap_cursor = None;
        if cursor == 0 && is_first_after_crash(earliest) {
            if parts.upstream.history().retention_may_have_removed {
                parts.checkpoint.record_error(format!(
                    "the upstream log begins at offset {earliest}, as an unused one does after a \
                     crash; retention is assumed to have removed nothing"
                ));
            }
            self.jump_to_skip = Some(ExplainedOffsetJump::Hole(earliest));
            return Continue(());
        }
        let to = match (parts.config.plan.on_offset_expired, parts.config.plan.initial_offset) {
            (OnOffsetExpired::Fail, _) => {
                let last = earliest - 1;
                let detail =
                    format!("retention removed offsets {cursor} to {last} before they were copied");
                return fail(reason::OFFSET_EXPIRED, detail);
            }
            (OnOffsetExpired::EarliestAvailable, _) | (_, InitialOffset::Earliest) => earliest,
            (_, InitialOffset::Latest) => parts.upstream.reader().reported_end().max(earliest),
            (_, InitialOffset::At(offset)) => offset.max(earliest),
        };
        self.jump_to_skip = Some(ExplainedOffsetJump::Gap(to));
        Continue(())
    }

    /// Moves the position over the gap or hole that was found, once every message before it has
    /// been acked. The changed offset map is saved before the next send.
    pub fn skip_when_acked(&mut self, parts: &mut MirrorFeedComponents, ctx: &Ctx<'_>) -> Flow {
        let end = parts.destination.writer().next_offset();
        match self.jump_to_skip.take_if(|_| parts.destination.writer().is_empty()) {
            Some(ExplainedOffsetJump::Gap(to)) => parts.checkpoint.skip_as_gap(ctx, to, end),
            Some(ExplainedOffsetJump::Hole(to)) => parts.checkpoint.continue_at(to, end),
            None => return Continue(()),
        }
        parts.seek_reader_to_position(None);
        Break(FeedTransition::SaveBeforeSend)
    }
}

/// Whether a log that begins at `earliest` has lost all copied messages in a crash. A server
/// reserves offsets in blocks, and after a crash it continues at the end of the reserved block.
/// Only a clean shutdown shifts the block boundaries, and it would have stored the messages. A log
/// that has lost everything therefore begins exactly at a regular block boundary.
fn crash_lost_all_messages(parts: &MirrorFeedComponents, earliest: u64) -> bool {
    let has_read = parts.upstream.reader().last_read().is_some()
        || parts.checkpoint.state_entry().last.is_some();
    has_read
        && earliest > parts.upstream.reader().cursor()
        && is_first_after_crash(earliest)
        && !parts.upstream.history().retention_may_have_removed
}
