//! Holds the reply to a poll that has read ahead, until the reader's cursor reaches it.

use std::ops::Range;

use super::Reader;
use crate::batch::Fingerprint;
use crate::iggy_wire::run::Scanned;
use crate::iggy_wire::{Polled, Run};
use crate::ingest::iggy::fingerprint::fingerprint;
use crate::sabotage::Sabotage;
use crate::statefile::witness::AppendTime;
use crate::time::Millis;

/// The reply to a read-ahead poll. Its records are checked, and it waits for the reader's cursor to
/// reach it.
#[derive(Debug)]
pub(crate) struct ReadAheadReply {
    run: Run,
    /// When the first message was appended. An equal message of another log is a newer one.
    pub(super) first_append_time: Option<AppendTime>,
    /// The end offset of the log, as this reply reports it.
    pub(super) log_end_offset: u64,
    /// The time from the request to the arrival of the reply.
    pub(super) request_period: Range<Millis>,
    /// The number of messages in the reply, and their bytes.
    pub(super) message_count_and_bytes: (u32, u64),
}

impl ReadAheadReply {
    /// Checks a reply in the same way as `reader` checks its own. Returns `None` if the reply has
    /// no messages or a damaged record.
    pub fn new(
        reader: &Reader,
        request_period: Range<Millis>,
        mut polled: Polled,
        scanned: Option<Box<Scanned>>,
    ) -> Option<ReadAheadReply> {
        let message_count_and_bytes = (polled.count, polled.records.len() as u64);
        let appended_at = polled.first_appended_at();
        let run = polled.take_scanned(reader.record_verification, scanned).ok()??;
        let offset = run.first_offset();
        let log_end_offset = polled.current_offset.saturating_add(1).max(run.next_offset());
        Some(ReadAheadReply {
            run,
            first_append_time: appended_at.map(|micros| AppendTime { offset, micros }),
            log_end_offset,
            request_period,
            message_count_and_bytes,
        })
    }

    /// The memory that the reply needs in addition to its bytes on the wire; see
    /// [`Run::index_memory_bytes`].
    pub fn memory_overhead_bytes(&self) -> u64 {
        self.run.index_memory_bytes()
    }

    /// Returns the messages that follow `message` at `offset`. Returns `None` if the reply lacks
    /// that message, or has none after it.
    pub(super) fn messages_after(self, offset: u64, message: Fingerprint) -> Option<Run> {
        let run = self.run.from_offset(offset).filter(|run| run.first_offset() == offset)?;
        (fingerprint(&run.first()?) == message).then_some(())?;
        run.from_offset(offset + u64::from(!Sabotage::OverlapKept.is_on()))
    }
}
