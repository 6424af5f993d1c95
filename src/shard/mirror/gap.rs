//! Decides whether offsets that a poll jumped over are a gap or a hole, and where the copy goes on.
//!
//! ```text
//! the log begins ─┬─ above the cursor ─▶ a gap, if a second connection shows the same
//!                 └─ below it ─▶ oldest message ─▶ last one read ─┬─ equal ─▶ jump again ─▶ a hole
//!                                                                 └─ gone ──▶ another history
//! ```
//!
//! The poll of the oldest message by its offset shows that the server heeds offsets at all.

use super::parts::{Flow, Parts, Transition, describe_offset, fail};
use super::poll::distrust;
use crate::batch::Fingerprint;
use crate::config::{InitialOffset, OnOffsetExpired};
use crate::iggy_wire::{PollFrom, Polled, Record, Verify, record};
use crate::ingest::history::{end_of_empty_reply, fingerprint};
use crate::ingest::holes::is_first_after_crash;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::Purpose;
use crate::status::reason;

/// The next poll that explains a jump.
#[derive(Clone, Copy, Debug, Default)]
enum Query {
    #[default]
    Earliest,
    /// The oldest message, at this offset.
    Oldest(u64),
    /// The last message that was read.
    Before(u64, Fingerprint),
    /// The cursor once more.
    Again,
}

/// The offset at which the copy continues.
#[derive(Clone, Copy, Debug)]
enum Skip {
    Gap(u64),
    Hole(u64),
}

#[derive(Debug, Default)]
pub(super) struct GapDetector {
    /// The offset that a poll jumped to, until the queries explain it.
    jump: Option<u64>,
    query: Query,
    is_querying: bool,
    /// Where the log begins, once a query has shown that.
    earliest: u64,
    /// The cursor at which one connection has shown a gap.
    seen_at: Option<u64>,
    /// Takes effect once everything before it is acked.
    skip: Option<Skip>,
}

impl GapDetector {
    pub fn has_jump(&self) -> bool {
        self.jump.is_some()
    }

    pub fn has_gap(&self) -> bool {
        self.skip.is_some()
    }

    pub fn set_jump(&mut self, jump: Option<u64>) {
        (self.jump, self.query, self.is_querying) = (jump, Query::Earliest, false);
    }

    pub fn forget_gap(&mut self) {
        self.skip = None;
    }

    pub fn query(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) {
        if !self.is_querying && parts.buffers.borrow_for_query(ctx) {
            self.is_querying = true;
            let from = match self.query {
                Query::Earliest => PollFrom::First,
                Query::Oldest(offset) | Query::Before(offset, _) => PollFrom::Offset(offset),
                Query::Again => PollFrom::Offset(parts.reader.cursor()),
            };
            parts.poll(ctx, Purpose::Earliest, from, 1);
        }
    }

    /// Returns a description of the loss if the jump hides that the last message read is gone.
    pub fn handle_reply(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
    ) -> Flow<Option<String>> {
        let Some(found) = self.jump.take() else { return Ok(None) };
        let records = match record::scan(&polled.records, Verify::FramingOnly) {
            Ok(records) => records,
            Err(error) => {
                distrust(parts, ctx, error.to_string());
                return Ok(None);
            }
        };
        let message = records.iter().flat_map(Record::messages).next();
        let first = message.map(|message| message.offset);
        let (cursor, end) = (parts.reader.cursor(), end_of_empty_reply(polled));
        let is_all_read = parts.history.messages() <= cursor.saturating_sub(self.earliest);
        match self.query {
            Query::Earliest if first == Some(found) && has_lost_everything(parts, found) => {
                return Ok(Some(format!(
                    "the log begins at offset {found} as after a crash, and retention cannot have \
                     removed the messages that were read below {cursor}"
                )));
            }
            Query::Earliest => self.handle_earliest(parts, ctx, found, (first, end))?,
            Query::Oldest(offset) if first == Some(offset) => {
                let saved = parts.ledger.entry().last.map(|it| (it.offset, it.fingerprint));
                let last = parts.reader.last_read().or(saved).filter(|(at, _)| *at >= offset);
                self.follow(found, last.map_or(Query::Again, |(at, it)| Query::Before(at, it)));
            }
            Query::Before(offset, expected)
                if first.unwrap_or(end) >= offset && polled.current_offset > 0 =>
            {
                if message.map(|it| (it.offset, fingerprint(&it))) != Some((offset, expected)) {
                    return Ok(Some(format!(
                        "the log skips to offset {found}, and the message that was read at offset \
                         {offset} is gone"
                    )));
                }
                self.follow(found, Query::Again);
            }
            Query::Again if first == Some(found) => self.skip = Some(Skip::Hole(found)),
            Query::Again if first.is_none() && end == found && is_all_read => {
                parts.reader.ignore_end(end);
            }
            _ => {
                let why = format!(
                    "asked for offset {cursor}, got {found}, but another poll does not confirm a \
                     hole: it got {} (end {end})",
                    describe_offset(first)
                );
                distrust(parts, ctx, why);
            }
        }
        Ok(None)
    }

    fn follow(&mut self, found: u64, query: Query) {
        (self.jump, self.query, self.is_querying) = (Some(found), query, false);
    }

    fn handle_earliest(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        found: u64,
        (earliest, end): (Option<u64>, u64),
    ) -> Flow {
        let (cursor, counted) = (parts.reader.cursor(), parts.history.messages());
        let why = match earliest {
            Some(earliest) if earliest > cursor => return self.expired(parts, ctx, earliest),
            None if counted > 0 => {
                format!("a poll returned no message, but the partition reports {counted}")
            }
            // No message is left, so the log begins where it ends.
            None if found > cursor && end == found => return self.expired(parts, ctx, found),
            // Retention has removed only the message that proves the history.
            Some(earliest) if earliest == cursor && found == cursor => {
                parts.reader.seek(cursor, None);
                return Ok(());
            }
            Some(earliest) if earliest < cursor && found > cursor => {
                self.earliest = earliest;
                self.follow(found, Query::Oldest(earliest));
                return Ok(());
            }
            earliest => format!(
                "asked for offset {cursor}, got {found}, but a poll of the first message got {} \
                 (end {end})",
                describe_offset(earliest)
            ),
        };
        distrust(parts, ctx, why);
        Ok(())
    }

    fn expired(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, earliest: u64) -> Flow {
        let cursor = parts.reader.cursor();
        if self.seen_at.replace(cursor) != Some(cursor) {
            ctx.conns.close_slot(parts.up, ctx.out);
            return Ok(());
        }
        self.seen_at = None;
        if cursor == 0 && is_first_after_crash(earliest) {
            if parts.history.has_retention {
                parts.ledger.error(format!(
                    "the upstream log begins at offset {earliest}, as an unused one does after a \
                     crash; retention is assumed to have removed nothing"
                ));
            }
            self.skip = Some(Skip::Hole(earliest));
            return Ok(());
        }
        let to = match (parts.plan.on_offset_expired, parts.plan.initial_offset) {
            (OnOffsetExpired::Fail, _) => {
                let last = earliest - 1;
                let detail =
                    format!("retention removed offsets {cursor} to {last} before they were copied");
                return fail(reason::OFFSET_EXPIRED, detail);
            }
            (OnOffsetExpired::EarliestAvailable, _) | (_, InitialOffset::Earliest) => earliest,
            (_, InitialOffset::Latest) => parts.reader.reported_end().max(earliest),
            (_, InitialOffset::At(offset)) => offset.max(earliest),
        };
        self.skip = Some(Skip::Gap(to));
        Ok(())
    }

    /// Skips once everything before is acked. The new piece of the map is saved before any send.
    pub fn skip_when_acked(&mut self, parts: &mut Parts, ctx: &Ctx<'_>) -> Flow {
        let end = parts.writer.next_offset();
        match self.skip.take_if(|_| parts.writer.is_empty()) {
            Some(Skip::Gap(to)) => parts.ledger.skip(ctx, to, end),
            Some(Skip::Hole(to)) => parts.ledger.continue_at(to, end),
            None => return Ok(()),
        }
        parts.seek(None);
        Err(Transition::Save)
    }
}

/// Whether a log that begins at `earliest` has lost all copied messages in a crash. A partition
/// that keeps nothing has never been stopped in order, so its reservations are all regular.
fn has_lost_everything(parts: &Parts, earliest: u64) -> bool {
    let has_read = parts.reader.last_read().is_some() || parts.ledger.entry().last.is_some();
    has_read
        && earliest > parts.reader.cursor()
        && is_first_after_crash(earliest)
        && !parts.history.has_retention
}
