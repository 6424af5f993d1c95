//! Keeps the *loose ends*: the end offsets in replies that nothing has tied to a log yet.
//!
//! A poll names no topic, and a reader may never use its reply. The end in it still counts once the
//! reply's first message is known to be older than the log that upstream has now.

use serde::{Deserialize, Serialize};

use super::{Ledger, MAX_ITEMS};
use crate::iggy_wire::{PartitionInfo, Polled};
use crate::statefile::witness::AppendTime;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct LooseEnd {
    /// The first message of the reply.
    pub message: AppendTime,
    pub end: u64,
}

impl Ledger {
    /// Takes the reply to a poll when it arrives.
    pub fn observe_arrival(&mut self, polled: &Polled) {
        if let Some((offset, micros)) = polled.first_record_offset_and_time() {
            let end = polled.current_offset.saturating_add(1);
            self.add_loose_end(AppendTime { offset, micros }, end);
        }
    }

    pub(super) fn add_loose_end(&mut self, message: AppendTime, end: u64) {
        if self.loose_ends.iter().all(|known| known.end != end) {
            self.loose_ends.drain(..self.loose_ends.len().saturating_sub(MAX_ITEMS - 1));
            self.loose_ends.push(LooseEnd { message, end });
        }
    }

    pub(super) fn highest_loose_end(&self) -> u64 {
        self.loose_ends.iter().map(|loose| loose.end).max().unwrap_or(0)
    }

    /// Files the loose ends that cannot be of the log which has this `message`.
    pub(super) fn file_ends_before(&mut self, message: AppendTime) {
        self.file_ends(|loose| loose.message.rules_out(message.offset, message.micros));
    }

    /// Files the loose ends that cannot be of the log which has this `row` in a lookup.
    pub(super) fn file_ends_outside(&mut self, row: Option<&PartitionInfo>) {
        let present = self.later.last().or(self.read.as_ref());
        let known = present.and_then(|log| log.partition);
        match row {
            Some(row) if known.is_some_and(|known| known < row.created_at) => {
                self.file_ends(|loose| loose.message.micros < row.created_at)
            }
            Some(row) => self.file_ends(|loose| loose.end > row.end()),
            None => self.file_ends(|_| true),
        }
    }

    /// Gives each of the selected ends to the newest log that is as old as its message.
    fn file_ends(&mut self, is_selected: impl Fn(&LooseEnd) -> bool) {
        for LooseEnd { message, end } in self.loose_ends.extract_if(.., |it| is_selected(it)) {
            let mut logs = self.read.iter_mut().chain(&mut self.later).rev();
            let log = logs.find(|log| match log.landmarks {
                Some(known) => message.micros >= known.first.micros && !known.precede(message),
                None => message.micros > self.ended_until.max(log.partition.unwrap_or(0)),
            });
            if let Some(log) = log.filter(|log| !log.is_closed) {
                log.earlier = log.earlier.max(end);
            }
        }
    }
}
