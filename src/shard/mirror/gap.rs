//! Decides whether offsets that a poll jumped over are a gap, and where the copy continues.
//!
//! A jump is a gap only if the log's earliest message lies above the cursor. A gap is permanent, so
//! a second connection must show the same.

use super::parts::{Flow, Parts, Transition, fail};
use super::poll::distrust;
use crate::config::{InitialOffset, OnOffsetExpired};
use crate::iggy_wire::{PollFrom, Polled, Record, Verify, record};
use crate::ingest::history::end_of_empty_reply;
use crate::shard::pipeline::conns::Purpose;
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;

#[derive(Debug, Default)]
pub(super) struct GapDetector {
    /// The offset that a poll jumped to, until the earliest message explains it.
    jump: Option<u64>,
    is_querying: bool,
    /// The cursor at which one connection has shown a gap.
    seen_at: Option<u64>,
    /// The offset at which the copy continues, once everything before the gap is acked.
    skip_to: Option<u64>,
}

impl GapDetector {
    pub fn has_jump(&self) -> bool {
        self.jump.is_some()
    }

    pub fn has_gap(&self) -> bool {
        self.skip_to.is_some()
    }

    pub fn set_jump(&mut self, jump: Option<u64>) {
        (self.jump, self.is_querying) = (jump, false);
    }

    pub fn forget_gap(&mut self) {
        self.skip_to = None;
    }

    pub fn query_earliest(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) {
        if !self.is_querying && parts.buffers.borrow_for_query(ctx) {
            self.is_querying = true;
            parts.poll(ctx, Purpose::Earliest, PollFrom::First, 1);
        }
    }

    pub fn handle_earliest(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
    ) -> Flow {
        let Some(found) = self.jump.take() else { return Ok(()) };
        let (cursor, counted) = (parts.reader.cursor(), parts.history.messages());
        let end = end_of_empty_reply(polled);
        let records = record::scan(&polled.records, Verify::FramingOnly);
        let why = match records.map(|records| records.first().map(Record::first_offset)) {
            Err(error) => error.to_string(),
            Ok(Some(earliest)) if earliest > cursor => return self.expired(parts, ctx, earliest),
            Ok(None) if counted > 0 => format!("no message in a partition that counts {counted}"),
            // No message is left, so the log begins where it ends.
            Ok(None) if found > cursor && end == found => return self.expired(parts, ctx, found),
            // Retention has removed only the message that proves the history.
            Ok(Some(earliest)) if earliest == cursor && found == cursor => {
                parts.reader.seek(cursor, None);
                return Ok(());
            }
            Ok(earliest) => format!(
                "asked for offset {cursor}, got {found}, but the log begins at {earliest:?} (end \
                 {end})"
            ),
        };
        distrust(parts, ctx, why);
        Ok(())
    }

    fn expired(&mut self, parts: &Parts, ctx: &mut Ctx<'_>, earliest: u64) -> Flow {
        let cursor = parts.reader.cursor();
        if self.seen_at.replace(cursor) != Some(cursor) {
            ctx.conns.close(parts.up, ctx.out);
            return Ok(());
        }
        self.seen_at = None;
        self.skip_to = Some(match (parts.plan.on_offset_expired, parts.plan.initial_offset) {
            (OnOffsetExpired::Fail, _) => {
                let last = earliest - 1;
                let detail =
                    format!("retention removed offsets {cursor} to {last} before they were copied");
                return fail(reason::OFFSET_EXPIRED, detail);
            }
            (OnOffsetExpired::EarliestAvailable, _) | (_, InitialOffset::Earliest) => earliest,
            (_, InitialOffset::Latest) => parts.reader.reported_end().max(earliest),
            (_, InitialOffset::At(offset)) => offset.max(earliest),
        });
        Ok(())
    }

    /// Records the gap once everything before it is acked. The record is saved before any send.
    pub fn skip_when_acked(&mut self, parts: &mut Parts, ctx: &Ctx<'_>) -> Flow {
        let Some(to) = self.skip_to.take_if(|_| parts.writer.is_empty()) else { return Ok(()) };
        parts.ledger.skip(ctx, to, parts.writer.next_offset());
        parts.seek(None);
        Err(Transition::Save)
    }
}
