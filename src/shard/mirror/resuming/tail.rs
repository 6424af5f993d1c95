//! The step of resume that finds the destination's last message, and any *hole* before it that the
//! offset map does not have yet. A hole is a range of offsets that the server has skipped.
//!
//! After a crash a server may report an end whose messages it has lost, so the last message that is
//! stored decides. Its next append then skips offsets. A feed saves each hole before it sends
//! again, so only the last record can follow a hole that is not in the map.
//!
//! A partition without any message is assumed to have been emptied by retention, and to continue at
//! the end that it reports. If its next append skips offsets instead, a crash may have emptied it.
//! The copies then count as lost, unless the topic's retention explains their absence.

use std::ops::ControlFlow::Continue;

use crate::fanout::verdict::{Circumstances, Evidence, judge};
use crate::iggy_wire::{PollFrom, Polled, Record};
use crate::ingest::iggy::fingerprint::{end_of_empty_reply, end_of_last_poll};
use crate::ingest::iggy::holes::{LastBelow, is_first_after_crash};
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::parts::{Flow, PartitionQuery, records_of, retry_later};
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::status::reason;

#[derive(Clone, Copy, Debug)]
pub(crate) struct DestinationLogTail {
    /// The offset after the last message.
    pub end: u64,
    pub hole: Option<Hole>,
}

/// A hole before the destination's last record. That record begins at offset `to`, which is above
/// the expected end, and no message is right below it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Hole {
    /// The older messages end at offset `from`.
    Between { from: u64, to: u64 },
    /// The log has no older message, and no copy is missing between the expected end and the hole.
    First { to: u64 },
    /// The log has no older message, although copies were acked and retention cannot have removed
    /// them.
    Lost { to: u64 },
    /// The log has no older message. This may not be a hole at all: the offsets below may be copies
    /// that were acked after the last save, and that retention has removed.
    Possible { to: u64 },
}

impl Hole {
    /// Where the partition's messages begin, if none is before the hole.
    pub fn log_start_offset(self) -> Option<u64> {
        match self {
            Hole::Between { .. } => None,
            Hole::First { to } | Hole::Lost { to } | Hole::Possible { to } => Some(to),
        }
    }
}

/// What the feed expects of the destination's log before it reads the last messages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpectedTail {
    /// The offset at which the destination should end, or `None` for a new copy.
    pub end: Option<u64>,
    /// Whether `end` includes every ack. A position that was loaded from disk may be older than the
    /// last acks.
    pub includes_every_ack: bool,
    /// Whether retention can have removed messages from the destination.
    pub retention_may_have_removed: bool,
}

pub(crate) enum TailSearchStep {
    Poll(PartitionQuery),
    Found(DestinationLogTail),
}

#[derive(Debug)]
pub(crate) struct TailSearch {
    expected: ExpectedTail,
    end: u64,
    /// The first offset of the last record, if that is above the expected end, so that a hole may
    /// precede it.
    last_record_base_offset: Option<u64>,
    last_message_search: LastBelow,
    /// The first offset of the record that the latest successful poll returned.
    latest_polled_base_offset: Option<u64>,
}

impl TailSearch {
    /// Starts the search from the reply to a poll for the destination's last message.
    pub fn new(polled: &Polled, expected: ExpectedTail) -> Flow<TailSearch> {
        let records = records_of(polled)?;
        let end = end_of_last_poll(polled, &records);
        let limit = if records.is_empty() { end } else { 0 };
        let search = LastBelow::new(limit, expected.end.unwrap_or(0));
        let found = records.last().map(Record::base_offset);
        Continue(TailSearch {
            expected,
            end,
            last_record_base_offset: None,
            last_message_search: search,
            latest_polled_base_offset: found,
        })
    }

    /// The destination's end. Before the first [`TailSearch::advance`], it is the end that the
    /// server reported, which may be too high after a crash.
    pub fn end(&self) -> u64 {
        self.end
    }

    pub fn handle_reply(&mut self, polled: &Polled) -> Flow {
        let records = records_of(polled)?;
        let end = end_of_empty_reply(polled);
        if end < self.end {
            let detail = format!("the destination ended at offset {}, and now at {end}", self.end);
            return retry_later(reason::DESTINATION_NOT_READY, detail);
        }
        match self.last_message_search.handle_reply(records.first().map(Record::first_offset)) {
            Ok(true) => self.latest_polled_base_offset = records.first().map(Record::base_offset),
            Ok(false) => {}
            Err(detail) => return retry_later(reason::DESTINATION_NOT_READY, detail),
        }
        Continue(())
    }

    /// Returns the next poll to send, or the tail once it is known.
    pub fn advance(&mut self, checkpoint: &MirrorCheckpoint) -> TailSearchStep {
        let expected_end = self.expected.end.unwrap_or(u64::MAX);
        if self.last_record_base_offset.is_none() && self.last_message_search.probe().is_none() {
            self.end = self.last_message_search.end().unwrap_or(self.end);
            self.last_record_base_offset =
                self.latest_polled_base_offset.filter(|base| *base > expected_end);
            self.last_message_search =
                LastBelow::new(self.last_record_base_offset.unwrap_or(0), expected_end);
        }
        if let Some(from) = self.last_message_search.probe().map(PollFrom::Offset) {
            let query = PartitionQuery::single_message(RequestPurpose::Tail, from);
            return TailSearchStep::Poll(query);
        }
        let is_current = self.expected.includes_every_ack;
        let may_have_expired = self.expected.retention_may_have_removed;
        let lacks_copies = |first| {
            let is_skip = is_current || is_first_after_crash(first);
            let evidence = if is_skip { Evidence::BeginsAfterSkip } else { Evidence::BeginsLater };
            let circumstances = Circumstances { may_have_expired, ..Circumstances::NO_EXCUSE };
            checkpoint.has_copied_messages() && judge(evidence, circumstances).is_loss()
        };
        let hole =
            self.last_record_base_offset.and_then(|to| match self.last_message_search.end() {
                Some(from) => (from < to).then_some(Hole::Between { from, to }),
                None if lacks_copies(to) => Some(Hole::Lost { to }),
                // This is no hole: offset 0 held the only earlier message, and retention has
                // removed it.
                None if to == 1 && checkpoint.missing_only_message().is_some() => None,
                None if is_current || (expected_end == 0 && is_first_after_crash(to)) => {
                    Some(Hole::First { to })
                }
                None => Some(Hole::Possible { to }),
            });
        TailSearchStep::Found(DestinationLogTail { end: self.end, hole })
    }
}
