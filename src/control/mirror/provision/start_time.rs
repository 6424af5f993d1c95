//! Turns an `initial_offset` that is a time into the start of each partition.
//!
//! A server that is starting returns no message to any poll. That would look like "no message since
//! that time", and the whole log would be skipped. A partition whose message count is above 0 must
//! therefore first return its oldest message. A new, empty partition must first return a message
//! that is not older than itself, because a deleted topic may still be answering in its place.

use crate::iggy_wire::PartitionInfo;
use crate::time::{Timestamp, UnixMicros};

/// The query for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StartQuery {
    pub partition: u32,
    /// The start if no message is as young: the end of the log before the query.
    end: u64,
    start_time: UnixMicros,
    /// The time to ask for first, to find out whether the partition's answers can be believed.
    probe_time: Option<UnixMicros>,
}

pub(super) enum StartTimeProgress {
    Ask(StartQuery),
    Found(u64),
    /// The log has shown no message although it counts some.
    NotReady,
}

/// The first append time that is not before `time`.
pub(super) fn micros(time: Timestamp) -> UnixMicros {
    UnixMicros(u64::try_from(time.0).unwrap_or(0).div_ceil(1000))
}

impl StartQuery {
    pub fn new(row: &PartitionInfo, start_time: UnixMicros) -> StartQuery {
        let probe_time = if row.is_empty_and_newer_than(start_time) {
            Some(UnixMicros(row.created_at))
        } else {
            (row.messages_count > 0).then_some(UnixMicros(1))
        };
        StartQuery { partition: row.id, end: row.end(), start_time, probe_time }
    }

    /// The time to ask for.
    pub fn time(self) -> UnixMicros {
        self.probe_time.unwrap_or(self.start_time)
    }

    pub fn handle_answer(self, first: Option<u64>) -> StartTimeProgress {
        match (self.probe_time, first) {
            (Some(_), Some(_)) => StartTimeProgress::Ask(StartQuery { probe_time: None, ..self }),
            (Some(_), None) if self.end > 0 => StartTimeProgress::NotReady,
            (_, first) => StartTimeProgress::Found(first.unwrap_or(self.end)),
        }
    }
}
