//! Compares one partition with its copy.
//!
//! ```text
//! ends ─▶ messages ─▶ boundary ─▶ messages of the next span … ─▶ boundary ─▶ unsaved copies
//!           ▲   │ a side lacks the message
//!           │   ▼
//!          starts: has retention removed it?
//! ```
//!
//! Every step polls both sides. The polls for messages follow from the offsets alone, so several
//! are in flight while the replies to the earlier ones are compared.
//!
//! Messages that are missing at the start of the copy count as expired if its retention can have
//! removed them, or if upstream lacks them too and not only upstream's retention removes messages.
//! If upstream still holds some of them, that is a difference, but the comparison goes on.

mod earlier;
mod logs;
mod record_grid;
#[cfg(test)]
mod tests;

use std::ops::AddAssign;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use serde::Serialize;

use self::earlier::EarlierMessages;
use self::logs::{CheckedReply, LogReader, ReplyPair};
pub(super) use self::logs::{ComparedLogs, ReplyMemory};
use self::record_grid::RecordGrid;
use super::difference::{Aligned, DifferingField, MessageDifference};
use super::spans::{OffsetSpan, Sampler};
use crate::iggy_client::admin::AdminError;
use crate::iggy_wire::{PollFrom, Record};
use crate::ingest::iggy::fingerprint::fingerprint;
use crate::ingest::iggy::reader::COUNT_MOST;
use crate::statefile::FeedState;

/// The most polls of one partition that wait for their turn or their reply.
const MAX_READ_AHEAD: usize = 16;

/// What became of the upstream offsets of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct MessageTally {
    /// Messages that were read on both sides and are equal.
    pub compared: u64,
    /// Their payloads and headers.
    pub compared_bytes: u64,
    /// At or above the saved position.
    pub not_yet_copied: u64,
    /// Removed by retention on either side.
    pub expired: u64,
    pub sampled_out: u64,
    /// Below [`CompareOptions::from`].
    pub before_since: u64,
    /// Below the offset map: before the start of the copy, or of a rebuilt position.
    pub before_start: u64,
    /// The messages that upstream holds and that were not compared, for whatever reason.
    pub left_out: u64,
}

impl AddAssign for MessageTally {
    fn add_assign(&mut self, other: MessageTally) {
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
pub(super) struct CompareOptions {
    /// The first upstream offset to compare.
    pub from: u64,
    /// The share of the messages to compare, above 0 and at most 1.
    pub share: f64,
    pub seed: u64,
    /// The mean size of a message, for the first poll, or 0 if it is not known.
    pub message_bytes: u64,
    /// Whether the options of each topic let retention have removed messages.
    pub upstream_expires: bool,
    pub destination_expires: bool,
    /// Whether the destination's messages expire at any age, even one that none has reached.
    pub destination_has_expiry: bool,
}

/// Why a comparison ends early.
enum ComparisonEnd {
    Different(MessageDifference),
    Failed(AdminError),
}

impl From<AdminError> for ComparisonEnd {
    fn from(error: AdminError) -> ComparisonEnd {
        ComparisonEnd::Failed(error)
    }
}

/// Which sides have not returned the message at the cursor.
#[derive(Clone, Copy)]
struct Lacking {
    original: bool,
    copy: bool,
}

pub(super) struct PartitionComparison<'a, L> {
    logs: &'a ComparedLogs<'a, L>,
    entry: &'a FeedState,
    options: CompareOptions,
    /// The spans after the current one, the next one last.
    later: Vec<OffsetSpan>,
    span: OffsetSpan,
    sampler: Sampler,
    /// The next upstream offset to compare, and the end of its block.
    cursor: u64,
    block_end: u64,
    /// The expected size of the next messages, or 0 if it is not known.
    message_bytes: u64,
    record_grid: RecordGrid,
    /// The offset of a missing message. It is polled a second time before it is reported.
    missed: Option<u64>,
    /// The first message that upstream holds and that the destination's retention has removed.
    dropped: Option<MessageDifference>,
    /// The end of each log when the comparison began.
    upstream_end: u64,
    destination_end: u64,
    earlier: EarlierMessages,
    tally: MessageTally,
    /// The offsets that were reported as progress.
    reported: u64,
}

impl<'a, L: LogReader> PartitionComparison<'a, L> {
    /// `None` if the entry has no offset map.
    pub fn new(
        logs: &'a ComparedLogs<'a, L>,
        entry: &'a FeedState,
        options: CompareOptions,
    ) -> Option<Self> {
        let mut later = OffsetSpan::all(entry);
        later.reverse();
        let wanted = |span: &OffsetSpan| span.to.saturating_sub(span.from.max(options.from));
        let sampler = Sampler::new(options.share, later.iter().map(wanted).sum(), options.seed);
        let span = later.pop()?;
        Some(PartitionComparison {
            logs,
            entry,
            options,
            later,
            span,
            sampler,
            cursor: span.from,
            block_end: span.from,
            message_bytes: options.message_bytes,
            record_grid: RecordGrid::default(),
            missed: None,
            dropped: None,
            upstream_end: 0,
            destination_end: 0,
            earlier: EarlierMessages::default(),
            tally: MessageTally::default(),
            reported: 0,
        })
    }

    /// Compares up to the first difference. `progress` gets the numbers of offsets below the saved
    /// position that are dealt with.
    pub async fn run(
        mut self,
        progress: &dyn Fn(u64),
    ) -> Result<(MessageTally, Option<MessageDifference>), AdminError> {
        let ended = self.compare(progress).await;
        self.report(progress);
        match ended {
            Ok(()) => Ok((self.tally, self.dropped)),
            Err(ComparisonEnd::Different(difference)) => Ok((self.tally, Some(difference))),
            Err(ComparisonEnd::Failed(error)) => Err(error),
        }
    }

    async fn compare(&mut self, progress: &dyn Fn(u64)) -> Result<(), ComparisonEnd> {
        let ReplyPair { originals, copies } = self.read_one(PollFrom::Last, PollFrom::Last).await?;
        self.upstream_end = originals.end;
        self.destination_end = copies.end;
        self.tally.not_yet_copied = originals.end.saturating_sub(self.entry.position);
        if self.span.from > 0 {
            let first = self.read_one(PollFrom::First, PollFrom::First).await?;
            self.tally.before_start = self.span.from.saturating_sub(first.originals.start());
        }
        self.earlier =
            EarlierMessages::read(self.logs, self.span, self.entry, self.message_bytes).await?;
        loop {
            let from = self.options.from.clamp(self.span.from, self.span.to);
            self.tally.before_since += from - self.span.from;
            self.begin_block(from);
            while self.cursor < self.span.to {
                if let Some(lacking) = self.compare_block(progress).await? {
                    self.explain(lacking).await?;
                }
            }
            let after = [self.after_gaps(), self.span.downstream(self.span.to)];
            let boundary = self.read_one(PollFrom::Offset(after[0]), PollFrom::Offset(after[1]));
            let boundary = boundary.await?;
            let Some(next) = self.later.pop() else {
                return self.check_unsaved(boundary.copies.first()).await;
            };
            self.check_boundary(&boundary, next)?;
            self.span = next;
        }
    }

    async fn read_one(&self, original: PollFrom, copy: PollFrom) -> Result<ReplyPair, AdminError> {
        self.logs.read([original, copy], 1, self.message_bytes).await
    }

    fn report(&mut self, progress: &dyn Fn(u64)) {
        let MessageTally { compared, expired, sampled_out, before_since, .. } = self.tally;
        let done = compared + expired + sampled_out + before_since;
        progress(done - std::mem::replace(&mut self.reported, done));
    }

    fn differ_at_cursor(&self, field: DifferingField, detail: String) -> ComparisonEnd {
        let copy = self.span.downstream(self.cursor);
        ComparisonEnd::Different(MessageDifference::at(self.cursor, copy, field, detail))
    }

    fn begin_block(&mut self, from: u64) {
        self.cursor = from;
        self.block_end = self.sampler.block_end(from, self.span.to);
    }

    /// Compares from the cursor on, until the block ends or a reply is shorter than its poll. Each
    /// whole reply allows one more poll in flight, so polls in vain at most double the traffic.
    async fn compare_block(
        &mut self,
        progress: &dyn Fn(u64),
    ) -> Result<Option<Lacking>, ComparisonEnd> {
        let logs = self.logs;
        let mut polls = FuturesOrdered::new();
        let mut requested = self.cursor;
        let mut depth = 1;
        loop {
            while polls.len() < depth && requested < self.block_end {
                let poll_bytes = logs.poll_bytes();
                let message_bytes = self.message_bytes;
                let fitting = poll_bytes.checked_div(message_bytes).unwrap_or(1);
                let count = self.record_grid.round(requested, fitting.max(1));
                let count = count.min(COUNT_MOST.into()).min(self.block_end - requested);
                let from = [requested, self.span.downstream(requested)].map(PollFrom::Offset);
                polls.push_back(async move {
                    let bytes = count.saturating_mul(message_bytes);
                    let memory = logs.memory.reserve(bytes, poll_bytes).await;
                    (count, logs.read(from, count as u32, message_bytes).await, memory)
                });
                requested += count;
            }
            let Some((count, pages, memory)) = polls.next().await else { break };
            let expected = self.cursor + count;
            let lacking = self.compare_pages(pages?, count)?;
            self.report(progress);
            if self.cursor < expected {
                // The later replies do not continue at the cursor. They still occupy the link, and
                // those that are not sent yet may be waiting for this memory.
                drop(memory);
                while polls.next().await.is_some() {}
                return Ok(lacking);
            }
            depth = MAX_READ_AHEAD.min(depth + 1);
        }
        let next = self.sampler.next_block(self.cursor, self.span.to);
        self.tally.sampled_out += next - self.cursor;
        self.begin_block(next);
        Ok(None)
    }

    /// Compares up to `most` messages at the cursor, and moves it past them.
    fn compare_pages(
        &mut self,
        pages: ReplyPair,
        most: u64,
    ) -> Result<Option<Lacking>, ComparisonEnd> {
        let ReplyPair { originals, copies } = pages;
        let up = originals.run_from(self.cursor);
        let down = copies.run_from(self.span.downstream(self.cursor));
        let count = up.min(down).min(most);
        if count == 0 {
            // The saved fingerprint stands in for a last message that upstream no longer has.
            let saved =
                self.entry.last.filter(|last| last.offset == self.cursor && up == 0 && down > 0);
            let both = saved.map(|last| last.fingerprint).zip(copies.message());
            if let Some((saved, copy)) = both.filter(|(saved, copy)| *saved != fingerprint(copy)) {
                let why = format!("it has {}, and the last copy had {saved}", fingerprint(&copy));
                return Err(ComparisonEnd::Different(MessageDifference::foreign(
                    copy.offset,
                    &why,
                )));
            }
            return Ok(Some(Lacking { original: up == 0, copy: down == 0 }));
        }
        self.record_grid.handle_reply(&originals.records);
        // A few small messages must not make the next poll very large.
        let seen = originals.message_bytes.max(copies.message_bytes);
        self.message_bytes = seen.max(self.message_bytes / 2);
        let copied = copies.records.iter().flat_map(Record::messages).take(count as usize);
        let duplicate = self.earlier.find_duplicate(copied, self.span, self.entry);
        let compared =
            Aligned { originals: originals.records, copies: copies.records, count }.compare();
        self.tally.compared += compared.messages;
        self.tally.compared_bytes += compared.bytes;
        self.cursor += count;
        compared
            .difference
            .or(duplicate)
            .map_or(Ok(None), |found| Err(ComparisonEnd::Different(found)))
    }

    /// Reads where the logs begin, and passes over the messages that retention has removed.
    async fn explain(&mut self, lacking: Lacking) -> Result<(), ComparisonEnd> {
        let CompareOptions { upstream_expires, destination_expires, .. } = self.options;
        let span = self.span;
        let cursor = self.cursor;
        let ReplyPair { originals, copies } =
            self.read_one(PollFrom::First, PollFrom::First).await?;
        // A log whose only message has expired cannot be told from an unused one.
        let start = |page: &CheckedReply, end: u64, expires: bool| match (page.start(), end) {
            (0, 1) if expires => 1,
            (start, _) => start,
        };
        // A feed takes the purge of a sole message for retention, whatever the topic's options are.
        let is_sole = self.entry.position == 1;
        let up = lacking.original.then(|| start(&originals, span.to, upstream_expires || is_sole));
        let down =
            lacking.copy.then(|| start(&copies, span.downstream(span.to), destination_expires));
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
            let held = originals.start().max(up.unwrap_or(cursor));
            if held < removed.unwrap_or(0).min(span.to) {
                self.record_dropped(held);
            }
            let next = up.max(removed).unwrap_or(cursor);
            let next = next.min(span.to - 1).max(cursor + 1);
            self.tally.expired += next - cursor;
            self.begin_block(next);
            return Ok(());
        }
        if self.missed.replace(cursor) != Some(cursor) {
            Ok(())
        } else if lacks_copy {
            let why = why_missing(span.downstream(cursor), down, self.destination_end);
            let detail = format!("{} lacks the copy: {why}", self.logs.copies.cluster());
            Err(self.differ_at_cursor(DifferingField::MissingCopy, detail))
        } else {
            let why = why_missing(cursor, up, self.upstream_end);
            let from = self.logs.originals.cluster();
            let detail = format!("{from} lacks the message that was copied: {why}");
            Err(self.differ_at_cursor(DifferingField::MissingOriginal, detail))
        }
    }

    fn record_dropped(&mut self, offset: u64) {
        let detail = format!(
            "the retention of {} has removed the copies from this message on, which {} still holds",
            self.logs.copies.cluster(),
            self.logs.originals.cluster()
        );
        let copy = self.span.downstream(offset);
        self.dropped.get_or_insert(MessageDifference::at(
            offset,
            copy,
            DifferingField::MissingCopy,
            detail,
        ));
    }

    /// The offsets between the current span and the `next` must be unused or recorded as a gap.
    fn check_boundary(&self, boundary: &ReplyPair, next: OffsetSpan) -> Result<(), ComparisonEnd> {
        let original = boundary.originals.first();
        if let Some(at) = original.filter(|at| *at < next.from && !self.is_gap(*at)) {
            let detail = "the message was not copied, and no gap is recorded".to_owned();
            let difference = MessageDifference::at(at, 0, DifferingField::MissingCopy, detail);
            let difference = MessageDifference { destination_offset: None, ..difference };
            return Err(ComparisonEnd::Different(difference));
        }
        let is_known = |at: &u64| self.entry.map().unshared().any(|only| only.contains(at));
        let skipped = boundary.copies.first().filter(|at| *at < next.downstream(next.from));
        if let Some(at) = skipped.filter(|at| !is_known(at)) {
            let why = "it lies among offsets that were skipped";
            return Err(ComparisonEnd::Different(MessageDifference::foreign(at, why)));
        }
        Ok(())
    }

    /// The first offset after the span that no gap record covers, or else the next span's first. A
    /// message that the mirror has skipped may be unreadable.
    fn after_gaps(&self) -> u64 {
        let mut at = self.span.to;
        let next = self.later.last().map_or(0, |span| span.from);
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

    /// Compares the destination's last message if it lies above the saved position. Any foreign
    /// message before it would have shifted it. `first` is the destination's first message above
    /// the saved copy; a hole may lie between.
    async fn check_unsaved(&self, first: Option<u64>) -> Result<(), ComparisonEnd> {
        let end = self.span.downstream(self.span.to);
        let above = first.and_then(|first| self.destination_end.checked_sub(first + 1));
        let upstream = above.and_then(|above| self.entry.map().upstream(end.saturating_add(above)));
        let Some(upstream) = upstream else { return Ok(()) };
        let last = self.destination_end - 1;
        let ReplyPair { originals, copies } =
            self.read_one(PollFrom::Offset(upstream), PollFrom::Offset(last)).await?;
        let Some(copy) = copies.message().filter(|copy| copy.offset == last) else { return Ok(()) };
        let why = match originals.message() {
            Some(original) if original.offset == upstream => {
                MessageDifference::between(&original, &copy).map(|difference| difference.detail)
            }
            None if originals.end <= upstream => {
                Some(format!("{} has no message for it", self.logs.originals.cluster()))
            }
            _ => None,
        };
        let Some(why) = why else { return Ok(()) };
        let why = format!("the saved copy ends before offset {end}, and {why}");
        let difference = MessageDifference::foreign(copy.offset, &why);
        Err(ComparisonEnd::Different(MessageDifference {
            upstream_offset: Some(upstream),
            ..difference
        }))
    }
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
