//! Finds the messages that a changed log still has at the offsets from which they were copied.
//!
//! Such messages form the start of the log. Two polls show whether there are any, and a bisection
//! finds where the logs part.

use std::ops::Range;

use super::stored::StoredMessage;
use crate::batch::OffsetMap;
use crate::iggy_wire::PollFrom;
use crate::shard::mirror::parts::PartitionQuery;
use crate::shard::pipeline::waiter::RequestPurpose::{CompareDownstream, CompareUpstream};
use crate::statefile::LastMessage;

#[derive(Debug)]
pub(super) struct SameOffsets {
    /// Upstream's first message.
    first: LastMessage,
    map: OffsetMap,
    /// The upstream offsets that are known to be in both logs.
    shared: Range<u64>,
    /// From this upstream offset on, the logs have no equal messages.
    unshared_from: u64,
    /// The logs are being compared at the first copied offset from this one on.
    probe: u64,
    /// The copy that was found there, with its upstream offset, while the original is being read.
    copied: Option<LastMessage>,
}

impl SameOffsets {
    /// `map` leads to the copies of the upstream offsets below `copied_end`.
    pub fn new(first: StoredMessage, map: OffsetMap, copied_end: u64) -> SameOffsets {
        let first = first.identity();
        SameOffsets { first, map, shared: 0..0, unshared_from: copied_end, probe: 0, copied: None }
    }

    /// The upstream offsets in both logs, once no further poll is needed.
    pub fn shared(&self) -> Range<u64> {
        self.shared.clone()
    }

    pub fn first_query(&mut self) -> Option<PartitionQuery> {
        self.read_copy(self.first.offset)
    }

    /// Takes the first message of a reply, and returns the next poll if one is needed.
    pub fn handle_message(&mut self, message: Option<StoredMessage>) -> Option<PartitionQuery> {
        let message = message.map(StoredMessage::identity);
        match self.copied.take() {
            None => self.handle_copy(message),
            Some(copied) if message == Some(copied) || self.first == copied => {
                let start = if self.shared.is_empty() { copied.offset } else { self.shared.start };
                self.shared = start..copied.offset + 1;
                self.bisect()
            }
            Some(_) => self.handle_difference(),
        }
    }

    fn read_copy(&mut self, from: u64) -> Option<PartitionQuery> {
        self.probe = from;
        let range = self.map.shared(self.unshared_from).find(|it| it.upstream + it.len > from);
        let Some(range) = range else { return self.handle_difference() };
        let offset = range.downstream + from.saturating_sub(range.upstream);
        Some(PartitionQuery::single_message(CompareDownstream, PollFrom::Offset(offset)))
    }

    fn handle_copy(&mut self, copy: Option<LastMessage>) -> Option<PartitionQuery> {
        let copy =
            copy.and_then(|it| Some(LastMessage { offset: self.map.upstream(it.offset)?, ..it }));
        self.copied = copy.filter(|it| (self.probe..self.unshared_from).contains(&it.offset));
        let Some(copied) = self.copied else { return self.handle_difference() };
        Some(PartitionQuery::single_message(CompareUpstream, PollFrom::Offset(copied.offset)))
    }

    fn handle_difference(&mut self) -> Option<PartitionQuery> {
        self.unshared_from = self.probe;
        self.bisect()
    }

    fn bisect(&mut self) -> Option<PartitionQuery> {
        if self.shared.is_empty() || self.shared.end >= self.unshared_from {
            return None;
        }
        self.read_copy(self.shared.end.midpoint(self.unshared_from))
    }
}
