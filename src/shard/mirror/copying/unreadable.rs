//! Decides whether an upstream record that fails its checks is corrupt, or was damaged in transit.

use crate::iggy_wire::RecordError;
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::upstream::Upstream;
use crate::shard::pipeline::context::Ctx;

/// An upstream record that has failed its checks.
#[derive(Debug)]
struct UnreadableRecord {
    offset: u64,
    error_detail: String,
    /// How many times the record has failed when it was the next one to read. After two, it counts
    /// as corrupt.
    failed_reads: u32,
    /// The reader's cursor when it was found.
    cursor_when_found: u64,
    /// Whether the latest poll asked for this message alone, without the one before it.
    was_polled_alone: bool,
}

/// The record that a feed cannot read at present, if there is one.
#[derive(Debug, Default)]
pub(super) struct UnreadableRecordCheck {
    record: Option<UnreadableRecord>,
}

impl UnreadableRecordCheck {
    pub fn is_active(&self) -> bool {
        self.record.is_some()
    }

    /// Forgets a record that was found at another position than the one where the feed begins to
    /// copy, because the messages before it must be read and copied first.
    pub fn start(&mut self, position: u64) {
        self.record.take_if(|record| record.cursor_when_found != position);
    }

    /// Records that the messages below `end` have been read.
    pub fn handle_read(&mut self, end: u64) {
        self.record.take_if(|record| record.offset < end);
    }

    /// Returns the offset before which a poll that begins at `from` must end.
    pub fn limit_poll(&mut self, from: u64) -> Option<u64> {
        let record = self.record.as_mut()?;
        record.was_polled_alone = from == record.offset;
        Some(record.offset)
    }

    /// The offset and the description of the record, once it counts as corrupt.
    pub fn corrupt_record(&self) -> Option<(u64, String)> {
        let record = self.record.as_ref().filter(|record| record.failed_reads > 1)?;
        Some((record.offset, format!("upstream offset {}: {}", record.offset, record.error_detail)))
    }

    /// Handles a reply whose record at `offset` has failed its checks. `may_skip` tells whether the
    /// source's policy skips a corrupt record.
    pub fn handle_bad_record(
        &mut self,
        upstream: &mut Upstream,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        RecordError { offset, why }: RecordError,
        may_skip: bool,
    ) {
        let cursor = upstream.reader().cursor();
        checkpoint.record_error(format!("upstream offset {offset}: {why}"));
        let earlier = self.record.take().filter(|record| record.cursor_when_found == cursor);
        let record = self.record.insert(UnreadableRecord {
            offset,
            error_detail: why,
            failed_reads: 0,
            cursor_when_found: cursor,
            was_polled_alone: false,
        });
        if offset > cursor && earlier.is_none() {
            // The messages before the unreadable record are copied first.
            return;
        }
        // The offset in a damaged header cannot be trusted, so the record at the cursor is taken to
        // be the damaged one.
        let earlier = earlier.filter(|record| record.offset == cursor);
        record.offset = cursor;
        record.failed_reads = 1 + earlier.as_ref().map_or(0, |record| record.failed_reads);
        if may_skip && earlier.is_some_and(|record| !record.was_polled_alone) {
            // The damage may be in the repeated previous message, which is already copied. Poll
            // again without it.
            upstream.forget_anchor();
            record.failed_reads = 1;
        }
        if record.failed_reads == 1 {
            // Reconnect and read again, to tell damage in transit from damage on disk.
            upstream.close(ctx);
        }
    }
}
