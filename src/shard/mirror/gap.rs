//! Messages that are missing upstream: what makes them a gap, and what becomes of it (M5).

use super::feed::{Feed, Jump};
use crate::batch::Gap;
use crate::config::{InitialOffset, OnOffsetExpired};
use crate::iggy_wire::{PollFrom, Polled, Record, Verify, record};
use crate::ingest::history::end_of_empty_reply;
use crate::shard::pipeline::conns::Purpose;
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;

/// What one connection showed. It would be for ever, so a second one must show the same.
#[derive(Debug, Default)]
pub(crate) struct SeenOnce {
    /// The log begins above this cursor.
    pub gap: Option<u64>,
    /// Before this cursor stands another message than was read there.
    pub other: Option<u64>,
    /// The two sides differ.
    pub differs: bool,
}

impl Feed {
    pub(crate) fn jumped(&mut self, ctx: &mut Ctx<'_>, found: u64) {
        self.jump = Some(Jump { found, asked: false });
        self.ask_earliest(ctx);
    }

    /// One question at a time: an identity that is being asked for comes first.
    pub(crate) fn ask_earliest(&mut self, ctx: &mut Ctx<'_>) {
        let Some(jump) = self.jump.filter(|jump| !jump.asked) else { return };
        if self.identity_asked || !self.borrow_for_resume(ctx) {
            return;
        }
        self.jump = Some(Jump { asked: true, ..jump });
        let poll = self.poll(&self.topic().upstream, PollFrom::First, 1);
        self.request(ctx, poll, Purpose::Earliest, self.compare_limit());
    }

    /// Where the upstream log begins: only this makes a jump a gap.
    pub(crate) fn earliest(&mut self, ctx: &mut Ctx<'_>, polled: &Polled) {
        let Some(Jump { found, .. }) = self.jump.take() else { return };
        self.release_slot(ctx);
        self.wide = false;
        let cursor = self.cursor();
        let earliest = match record::scan(&polled.records, Verify::FramingOnly) {
            Ok(records) => records.first().map(Record::first_offset),
            Err(error) => return self.distrust(ctx, error.to_string()),
        };
        match earliest {
            Some(earliest) if earliest > cursor => self.expired(ctx, cursor, earliest),
            None if self.upstream_messages > 0 => {
                let counted = self.upstream_messages;
                self.distrust(ctx, format!("no message in a partition that counts {counted}"));
            }
            // Nothing is left: the log begins where it ends.
            None if found > cursor && end_of_empty_reply(polled) == found => {
                self.expired(ctx, cursor, found);
            }
            // Retention took the message that proves the history, and nothing else.
            Some(earliest) if earliest == cursor && found == cursor => {
                self.reader.seek(cursor, None);
            }
            _ => {
                let end = end_of_empty_reply(polled);
                self.distrust(
                    ctx,
                    format!(
                        "asked for offset {cursor}, got {found}, but the log begins at \
                         {earliest:?} (end {end})"
                    ),
                );
            }
        }
    }

    fn expired(&mut self, ctx: &mut Ctx<'_>, cursor: u64, earliest: u64) {
        if self.once.gap != Some(cursor) {
            // A gap is for ever: a second connection must see the same.
            self.once.gap = Some(cursor);
            ctx.conns.close(self.up, ctx.out);
            return;
        }
        self.once.gap = None;
        let plan = &self.spec.plan;
        let target = match plan.on_offset_expired {
            OnOffsetExpired::EarliestAvailable => earliest,
            OnOffsetExpired::InitialOffset => match plan.initial_offset {
                InitialOffset::Earliest => earliest,
                InitialOffset::Latest => self.reader.reported_end().max(earliest),
                InitialOffset::At(offset) => offset.max(earliest),
            },
            OnOffsetExpired::Fail => {
                let detail = format!(
                    "retention removed offsets {cursor} to {} before they were copied",
                    earliest - 1
                );
                return self.fail(ctx, reason::OFFSET_EXPIRED, detail);
            }
        };
        // What was read before the gap is sent first; see `open_gap`.
        self.gap_to = Some(target);
    }

    /// Everything before the gap is acked: the gap record is saved before anything behind it is
    /// sent.
    pub(crate) fn open_gap(&mut self, ctx: &mut Ctx<'_>) {
        let Some(to) = self.gap_to.take() else { return };
        let from = self.entry.position;
        if to > from && !self.lacks_only_message(to) {
            let gap = Gap { first: from, last: to - 1, found_at: ctx.now.wall.0 };
            self.record_gap(gap, self.map.newly_missing(&gap));
        }
        self.map.push(to, self.writer.next_offset());
        self.entry.position = to;
        self.reader.seek(to, None);
        self.wait_for_start();
        self.save_first(ctx);
    }

    /// `missing` of its offsets are in no earlier gap.
    pub(crate) fn record_gap(&mut self, gap: Gap, missing: u64) {
        self.error(format!("offsets {} to {} are missing upstream", gap.first, gap.last));
        self.entry.record_gap(gap, missing);
        self.count_gone(missing);
    }
}
