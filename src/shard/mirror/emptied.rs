//! A destination that says it is empty where one message was acked (M6): it lost that message and
//! gives out offset 0 again, or retention took it and offset 1 is next. Only an append tells.
//!
//! ```text
//!                      upstream has it: sent again     upstream has it no more
//! lands at 0: lost     nothing to record               a gap record
//! lands at 1           a repeat record                 nothing to record
//! ```
//!
//! Until then the doubt is on disk, as a repeat record of that one message beside a position that
//! belongs at offset 0. The record is taken back where nothing was repeated.

use super::feed::Feed;
use crate::batch::{Gap, Repeat};
use crate::iggy_wire::{PollFrom, Polled, Record};
use crate::ingest::history::end_of_empty_reply;
use crate::shard::pipeline::conns::Purpose;
use crate::shard::pipeline::context::Ctx;
use crate::statefile::{FeedState, MAX_GAPS};
use crate::status::reason;

/// A copy begins anew at destination offset `end`: no older record may be taken for a doubt.
pub fn forget_doubt(entry: &mut FeedState, end: u64) {
    while entry.repeats.pop_if(|repeat| end == 0 && repeat.len() == 1).is_some() {}
}

impl Feed {
    /// The message at upstream offset `offset` was the destination's only one.
    pub(crate) fn doubt_only_message(&mut self, ctx: &Ctx<'_>, offset: u64) {
        let repeats = &mut self.entry.repeats;
        repeats.push(Repeat { first: offset, last: offset, found_at: ctx.now.wall.0 });
        repeats.drain(..repeats.len().saturating_sub(MAX_GAPS));
    }

    /// Upstream offset of the message in doubt.
    pub(crate) fn only_message(&self) -> Option<u64> {
        let repeat = self.entry.repeats.last().filter(|repeat| repeat.len() == 1)?;
        let is_empty = self.map.downstream(self.entry.position) == Some(0);
        (is_empty && !self.is_balanced()).then_some(repeat.first)
    }

    /// Nothing else is newly missing upstream below offset `to`.
    pub(crate) fn lacks_only_message(&self, to: u64) -> bool {
        self.only_message() == Some(self.entry.position) && self.map.downstream(to) == Some(1)
    }

    /// Something was appended and its ack is not known: where the destination begins tells.
    pub(crate) fn ask_beginning(&mut self, ctx: &mut Ctx<'_>) {
        let poll = self.poll(&self.topic().downstream, PollFrom::First, 1);
        self.request(ctx, poll, Purpose::CompareSaved, self.compare_limit());
    }

    /// The answer; the comparison that follows checks what is made of it.
    pub(crate) fn beginning(
        &mut self,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
        records: &[Record],
        end: u64,
    ) {
        match records.first().map(Record::first_offset) {
            Some(0) => self.only_message_was_lost(ctx),
            None if end_of_empty_reply(polled) != end => {
                let detail = format!("the destination returned nothing below its end {end}");
                return self.hold(ctx, reason::DESTINATION_NOT_READY, detail);
            }
            _ => self.only_message_had_expired(),
        }
        self.compare(ctx, end);
    }

    /// Offset 0 was given out again; nothing to do where there is no doubt.
    pub(crate) fn only_message_was_lost(&mut self, ctx: &Ctx<'_>) {
        let Some(offset) = self.only_message() else { return };
        forget_doubt(&mut self.entry, 0);
        if self.was_passed_over(offset) {
            self.record_gap(Gap { first: offset, last: offset, found_at: ctx.now.wall.0 }, 1);
        }
    }

    /// The destination went on at offset 1.
    pub(crate) fn only_message_had_expired(&mut self) {
        let Some(offset) = self.only_message() else { return };
        if offset < self.entry.position {
            self.entry.repeats.pop();
        }
        self.count(u64::from(self.was_passed_over(offset)));
        self.map.push(self.entry.position, 1);
        self.entry.deltas = self.map.pieces().to_vec();
        self.barrier_owed = true;
    }

    /// Neither sent again nor part of a gap.
    fn was_passed_over(&self, offset: u64) -> bool {
        let is_told = |gap: &Gap| (gap.first..=gap.last).contains(&offset);
        offset < self.entry.position && !self.entry.gaps.iter().any(is_told)
    }
}
