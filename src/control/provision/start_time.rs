//! Turns an `initial_offset` that is a time into the start of each partition.
//!
//! A server that is starting returns no message to any poll. That would look like "no message since
//! that time", and the whole log would be skipped. A partition whose message count is above 0 must
//! therefore first return its oldest message.

use crate::iggy_wire::PartitionInfo;
use crate::time::{Timestamp, UnixMicros};

/// The query for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StartQuery {
    pub partition: u32,
    /// The start if no message is as young: the end of the log before the query.
    end: u64,
    start_time: UnixMicros,
    /// The oldest message is asked for first.
    is_probe: bool,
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
        let is_probe = row.messages_count > 0;
        StartQuery { partition: row.id, end: row.end(), start_time, is_probe }
    }

    /// The time to ask for.
    pub fn time(self) -> UnixMicros {
        if self.is_probe { UnixMicros(1) } else { self.start_time }
    }

    pub fn handle_answer(self, first: Option<u64>) -> StartTimeProgress {
        match (self.is_probe, first) {
            (true, Some(_)) => StartTimeProgress::Ask(StartQuery { is_probe: false, ..self }),
            (true, None) => StartTimeProgress::NotReady,
            (false, first) => StartTimeProgress::Found(first.unwrap_or(self.end)),
        }
    }
}
