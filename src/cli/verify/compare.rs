//! Compares one partition with its copy. It decides which polls to make and does no I/O.
//!
//! ```text
//! Ends ─▶ Messages ─▶ Boundary ─▶ Messages of the next span … ─▶ Boundary ─▶ Unsaved
//!           ▲   │ a side lacks the message
//!           │   ▼
//!          Starts: has retention removed it?
//! ```
//!
//! Every step polls both sides. The next polls follow from the offsets in the replies alone, so
//! they can be in flight while the content of those replies is compared.

#[cfg(test)]
mod tests;

use std::ops::AddAssign;

use serde::Serialize;

use super::difference::{Aligned, Compared, Difference, Field};
use super::spans::{Sampler, Span};
use crate::iggy_wire::{MessageView, PollFrom, Polled, Record, Verify};
use crate::ingest::history::{end_of_last_poll, fingerprint};
use crate::ingest::iggy::COUNT_MOST;
use crate::statefile::FeedState;

/// The size that a reply should have.
pub(super) const POLL_BYTES: u64 = 4 << 20;

/// What became of the upstream offsets of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct Tally {
    /// Messages that were read on both sides and are equal.
    pub compared: u64,
    /// Their payloads and headers.
    pub compared_bytes: u64,
    /// At or above the saved position.
    pub not_yet_copied: u64,
    /// Removed by retention on either side.
    pub expired: u64,
    pub sampled_out: u64,
    /// Below [`Options::from`].
    pub before_since: u64,
    /// Below the offset map: before the start of the copy, or of a rebuilt position.
    pub before_start: u64,
    /// The messages that upstream holds and that were not compared, for whatever reason.
    pub left_out: u64,
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Tally) {
        let add = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
        add(&mut self.compared, other.compared);
        add(&mut self.compared_bytes, other.compared_bytes);
        add(&mut self.not_yet_copied, other.not_yet_copied);
        add(&mut self.expired, other.expired);
        add(&mut self.sampled_out, other.sampled_out);
        add(&mut self.before_since, other.before_since);
        add(&mut self.before_start, other.before_start);
        add(&mut self.left_out, other.left_out);
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Options {
    /// The first upstream offset to compare.
    pub from: u64,
    /// The share of the messages to compare, above 0 and at most 1.
    pub share: f64,
    pub seed: u64,
    /// The mean size of a message, for the first poll.
    pub message_bytes: u64,
    /// Whether the options of each topic let retention have removed messages.
    pub upstream_expires: bool,
    pub destination_expires: bool,
    /// Whether the destination's messages expire at any age, even one that none has reached.
    pub destination_has_expiry: bool,
}

/// One poll of each side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Polls {
    pub upstream: PollFrom,
    pub destination: PollFrom,
    pub count: u32,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Ends,
    /// Where upstream begins, for [`Tally::before_start`].
    FirstMessage,
    Messages,
    /// Where the logs begin, because a side has not returned the message at the cursor.
    Starts {
        has_original: bool,
        has_copy: bool,
    },
    /// The offsets after a span, which must be unused or recorded as a gap.
    Boundary,
    /// The destination's last message, which lies above the saved position. Any foreign message
    /// before it would have shifted it.
    Unsaved {
        upstream: u64,
    },
    Done,
}

/// A reply whose framing is checked.
struct Page {
    records: Vec<Record>,
    /// The offset after the last message, or the end of the log if there is none.
    end: u64,
}

impl Page {
    fn new(side: &str, from: PollFrom, polled: &Polled) -> Result<Page, String> {
        let records = polled.scan(Verify::FramingOnly).map_err(|why| format!("{side}: {why}"))?;
        let page = Page { end: end_of_last_poll(polled, &records), records };
        match (from, page.first()) {
            (PollFrom::Offset(asked), Some(got)) if got < asked => {
                Err(format!("{side}: asked for offset {asked}, got {got}"))
            }
            _ => Ok(page),
        }
    }

    fn first(&self) -> Option<u64> {
        self.records.first().map(Record::first_offset)
    }

    fn message(&self) -> Option<MessageView<'_>> {
        self.records.first()?.messages().next()
    }

    /// In a poll of the first message, where the log begins.
    fn start(&self) -> u64 {
        self.first().unwrap_or(self.end)
    }

    /// The number of consecutive messages from `from` on.
    fn run_from(&self, from: u64) -> u64 {
        let mut next = from;
        for record in &self.records {
            if record.first_offset() != next {
                break;
            }
            next = record.next_offset();
        }
        next - from
    }
}

#[derive(Debug)]
pub(super) struct Comparison<'a> {
    entry: &'a FeedState,
    options: Options,
    /// The spans after the current one, the next one last.
    later: Vec<Span>,
    span: Span,
    sampler: Sampler,
    stage: Stage,
    /// The next upstream offset to compare, and the end of its block.
    cursor: u64,
    block_end: u64,
    count: u64,
    /// The offset of a missing message. It is polled a second time before it is reported.
    missed: Option<u64>,
    /// The end of each log when the comparison began.
    ends: (u64, u64),
    tally: Tally,
    difference: Option<Difference>,
}

impl<'a> Comparison<'a> {
    /// `None` if the entry has no offset map.
    pub fn new(entry: &'a FeedState, options: Options) -> Option<Comparison<'a>> {
        let mut later = Span::all(entry);
        later.reverse();
        let wanted = |span: &Span| span.to.saturating_sub(span.from.max(options.from));
        let sampler = Sampler::new(options.share, later.iter().map(wanted).sum(), options.seed);
        let span = later.pop()?;
        Some(Comparison {
            entry,
            options,
            later,
            span,
            sampler,
            stage: Stage::Ends,
            cursor: span.from,
            block_end: span.from,
            count: fitting(1, options.message_bytes),
            missed: None,
            ends: (0, 0),
            tally: Tally::default(),
            difference: None,
        })
    }

    /// The polls to make next; `None` once the comparison has ended.
    pub fn polls(&self) -> Option<Polls> {
        let both = |from| (from, from);
        let pair = |up, down| (PollFrom::Offset(up), PollFrom::Offset(down));
        let ((upstream, destination), count) = match self.stage {
            Stage::Ends => (both(PollFrom::Last), 1),
            Stage::FirstMessage | Stage::Starts { .. } => (both(PollFrom::First), 1),
            Stage::Messages => (
                pair(self.cursor, self.span.downstream(self.cursor)),
                self.count.min(self.block_end - self.cursor),
            ),
            Stage::Boundary => (pair(self.after_gaps(), self.span.downstream(self.span.to)), 1),
            Stage::Unsaved { upstream } => (pair(upstream, self.ends.1 - 1), 1),
            Stage::Done => return None,
        };
        Some(Polls { upstream, destination, count: u32::try_from(count).unwrap_or(COUNT_MOST) })
    }

    /// The upstream offset, the destination offset and the count of [`Comparison::polls`] and of
    /// the polls that follow if every reply is whole. Empty unless messages are being compared.
    pub fn forecast(&self) -> impl Iterator<Item = (u64, u64, u32)> + use<> {
        let (count, cursor, copy) = (self.count, self.cursor, self.span.downstream(self.cursor));
        let left = if matches!(self.stage, Stage::Messages) { self.block_end - cursor } else { 0 };
        (0..left.div_ceil(count)).map(move |number| {
            let done = number * count;
            (
                cursor + done,
                copy + done,
                u32::try_from(count.min(left - done)).unwrap_or(COUNT_MOST),
            )
        })
    }

    /// Takes the replies to [`Comparison::polls`]. After an error the same polls are due again.
    /// The result of comparing what is returned must be handled before the next replies.
    pub fn handle_replies(
        &mut self,
        up: &Polled,
        down: &Polled,
    ) -> Result<Option<Aligned>, String> {
        let Some(polls) = self.polls() else { return Ok(None) };
        let originals = Page::new("upstream", polls.upstream, up)?;
        let copies = Page::new("the destination", polls.destination, down)?;
        match self.stage {
            Stage::Ends => self.handle_ends(&originals, &copies),
            Stage::FirstMessage => {
                self.tally.before_start = self.span.from.saturating_sub(originals.start());
                self.enter_span();
            }
            Stage::Messages => {
                let fits = [up, down].map(|it| fitting(it.count.into(), it.body_len()));
                return Ok(self.handle_messages(originals, copies, fits[0].min(fits[1])));
            }
            Stage::Starts { has_original, has_copy } => {
                let starts = [(has_original, &originals), (has_copy, &copies)];
                self.handle_starts(starts.map(|(has, page)| (!has).then(|| page.start())));
            }
            Stage::Boundary => self.handle_boundary(&originals, &copies),
            Stage::Unsaved { upstream } => self.handle_unsaved(upstream, &originals, &copies),
            Stage::Done => {}
        }
        Ok(None)
    }

    pub fn handle_compared(&mut self, compared: Compared) {
        self.tally.compared += compared.messages;
        self.tally.compared_bytes += compared.bytes;
        if let Some(difference) = compared.difference {
            self.differ(difference);
        }
    }

    /// A reply to a poll of `count` messages was too large.
    pub fn handle_too_large(&mut self, count: u32) {
        self.count = u64::from(count / 4).max(1);
    }

    /// The offsets below the saved position that are dealt with.
    pub fn progress(&self) -> u64 {
        let Tally { compared, expired, sampled_out, before_since, .. } = self.tally;
        compared + expired + sampled_out + before_since
    }

    pub fn finish(self) -> (Tally, Option<Difference>) {
        (self.tally, self.difference)
    }

    fn differ(&mut self, difference: Difference) {
        (self.stage, self.difference) = (Stage::Done, Some(difference));
    }

    fn differ_at_cursor(&mut self, field: Field, detail: String) {
        self.differ(Difference::at(self.cursor, self.span.downstream(self.cursor), field, detail));
    }

    fn handle_ends(&mut self, originals: &Page, copies: &Page) {
        self.ends = (originals.end, copies.end);
        self.tally.not_yet_copied = originals.end.saturating_sub(self.entry.position);
        match self.span.from {
            0 => self.enter_span(),
            _ => self.stage = Stage::FirstMessage,
        }
    }

    fn enter_span(&mut self) {
        let from = self.options.from.clamp(self.span.from, self.span.to);
        self.tally.before_since += from - self.span.from;
        self.begin_block(from);
    }

    fn begin_block(&mut self, from: u64) {
        (self.cursor, self.block_end) = (from, self.sampler.block_end(from, self.span.to));
        self.stage = if from < self.span.to { Stage::Messages } else { Stage::Boundary };
    }

    /// `fits` is the number of messages like these that make a reply of the right size.
    fn handle_messages(&mut self, originals: Page, copies: Page, fits: u64) -> Option<Aligned> {
        let up = originals.run_from(self.cursor);
        let down = copies.run_from(self.span.downstream(self.cursor));
        let count = up.min(down).min(self.block_end - self.cursor);
        if count == 0 {
            self.stage = Stage::Starts { has_original: up > 0, has_copy: down > 0 };
            // The saved fingerprint stands in for a last message that upstream no longer has.
            let saved =
                self.entry.last.filter(|it| it.offset == self.cursor && up == 0 && down > 0);
            let both = saved.map(|it| it.fingerprint).zip(copies.message());
            if let Some((saved, copy)) = both.filter(|(saved, copy)| *saved != fingerprint(copy)) {
                let why = format!("it has {}, and the last copy had {saved}", fingerprint(&copy));
                self.differ(Difference::foreign(copy.offset, &why));
            }
            return None;
        }
        // A steady count lets the next polls be made in advance.
        if !(self.count - self.count / 4..=self.count + self.count / 2).contains(&fits) {
            self.count = fits.min(self.count.saturating_mul(2));
        }
        self.cursor += count;
        if self.cursor == self.block_end {
            let next = self.sampler.next_block(self.cursor, self.span.to);
            self.tally.sampled_out += next - self.cursor;
            self.begin_block(next);
        }
        Some(Aligned { originals: originals.records, copies: copies.records, count })
    }

    /// Each side that lacks the message at the cursor comes with the offset at which it begins.
    fn handle_starts(&mut self, [up, down]: [Option<u64>; 2]) {
        let Options { upstream_expires, destination_expires, .. } = self.options;
        let (span, cursor) = (self.span, self.cursor);
        // A log whose only message has expired cannot be told from an unused one.
        let start = |start: u64, end: u64, expires: bool| match (start, end) {
            (0, 1) if expires => 1,
            _ => start,
        };
        let up = up.map(|it| start(it, span.to, upstream_expires));
        let down = down.map(|it| start(it, span.downstream(span.to), destination_expires));
        // A retention that was raised since may have removed the message on both sides. That does
        // not explain it at a destination that keeps for ever what upstream lets expire.
        let was_raised = up.is_some_and(|start| start > cursor)
            && (self.options.destination_has_expiry || !upstream_expires);
        let lacks_copy = down.is_some_and(|start| {
            start <= span.downstream(cursor) || !(destination_expires || was_raised)
        });
        if !lacks_copy && up.is_none_or(|start| start > cursor) {
            // The last message of a span is always polled, which shows a short destination.
            let removed = down.filter(|_| destination_expires).map(|it| span.upstream(it));
            let next = up.max(removed).unwrap_or(cursor);
            let next = next.min(span.to - 1).max(cursor + 1);
            self.tally.expired += next - cursor;
            return self.begin_block(next);
        }
        if self.missed.replace(cursor) != Some(cursor) {
            self.stage = Stage::Messages;
        } else if lacks_copy {
            let why = why_missing(span.downstream(cursor), down, self.ends.1);
            let detail = format!("the destination lacks the copy: {why}");
            self.differ_at_cursor(Field::MissingCopy, detail);
        } else {
            let why = why_missing(cursor, up, self.ends.0);
            let detail = format!("upstream lacks the message that was copied: {why}");
            self.differ_at_cursor(Field::MissingOriginal, detail);
        }
    }

    fn handle_boundary(&mut self, originals: &Page, copies: &Page) {
        let Some(next) = self.later.pop() else { return self.look_above(copies.first()) };
        if let Some(at) = originals.first().filter(|at| *at < next.from && !self.is_gap(*at)) {
            let detail = "the message was not copied, and no gap is recorded".to_owned();
            let difference = Difference::at(at, 0, Field::MissingCopy, detail);
            return self.differ(Difference { destination_offset: None, ..difference });
        }
        let is_known = |at: &u64| self.entry.map().unshared().any(|only| only.contains(at));
        let skipped = copies.first().filter(|at| *at < next.downstream(next.from));
        if let Some(at) = skipped.filter(|at| !is_known(at)) {
            return self.differ(Difference::foreign(at, "it lies among offsets that were skipped"));
        }
        self.span = next;
        self.enter_span();
    }

    /// The first offset after the span that no gap record covers, or else the next span's first. A
    /// message that the mirror has skipped may be unreadable.
    fn after_gaps(&self) -> u64 {
        let (mut at, next) = (self.span.to, self.later.last().map_or(0, |span| span.from));
        while let Some(gap) = self.entry.gaps.iter().find(|it| (it.first..=it.last).contains(&at))
            && at < next
        {
            at = gap.last.saturating_add(1).min(next);
        }
        at
    }

    /// Whether a gap record covers the offset, or one that is no longer kept may have.
    fn is_gap(&self, offset: u64) -> bool {
        let gaps = &self.entry.gaps;
        let has_older = self.entry.counters.gaps > gaps.len() as u64;
        gaps.iter().any(|gap| (gap.first..=gap.last).contains(&offset))
            || (has_older && gaps.first().is_some_and(|oldest| offset < oldest.first))
    }

    /// `first` is the destination's first message above the saved copy. A hole may lie between.
    fn look_above(&mut self, first: Option<u64>) {
        let end = self.span.downstream(self.span.to);
        let above = first.and_then(|first| self.ends.1.checked_sub(first + 1));
        let upstream = above.and_then(|above| self.entry.map().upstream(end.saturating_add(above)));
        self.stage = upstream.map_or(Stage::Done, |upstream| Stage::Unsaved { upstream });
    }

    fn handle_unsaved(&mut self, upstream: u64, originals: &Page, copies: &Page) {
        self.stage = Stage::Done;
        let Some(copy) = copies.message().filter(|it| it.offset + 1 == self.ends.1) else { return };
        let why = match originals.message() {
            Some(original) if original.offset == upstream => {
                Difference::between(&original, &copy).map(|it| it.detail)
            }
            None if originals.end <= upstream => Some("upstream has no message for it".to_owned()),
            _ => None,
        };
        if let Some(why) = why {
            let end = self.span.downstream(self.span.to);
            let why = format!("the saved copy ends before offset {end}, and {why}");
            let difference = Difference::foreign(copy.offset, &why);
            self.differ(Difference { upstream_offset: Some(upstream), ..difference });
        }
    }
}

/// How many messages fit a poll, if `messages` of them take `bytes`.
fn fitting(messages: u64, bytes: u64) -> u64 {
    (POLL_BYTES.saturating_mul(messages) / bytes.max(1)).clamp(1, COUNT_MOST.into())
}

fn why_missing(offset: u64, start: Option<u64>, end: u64) -> String {
    match start {
        Some(start) if start > offset => {
            format!("its log begins at offset {start}, and retention cannot have removed messages")
        }
        _ if end <= offset => format!("its log ends before offset {end}"),
        _ => "its log skips that offset".to_owned(),
    }
}
