//! The destination's last messages, which are read in stretches from its end back across holes.

use super::TAIL_MESSAGES;
use crate::batch::Fingerprint;
use crate::iggy_wire::Record;
use crate::ingest::history::fingerprint;

#[derive(Debug, Default)]
pub(super) struct Tail {
    /// Offsets and fingerprints, ascending.
    messages: Vec<(u64, Fingerprint)>,
    /// The consecutive messages that were read of the current stretch.
    stretch: Vec<(u64, Fingerprint)>,
    stretch_end: u64,
}

impl Tail {
    pub fn messages(&self) -> &[(u64, Fingerprint)] {
        &self.messages
    }

    /// The next stretch ends at `end`. Returns the offset to read from.
    pub fn begin_stretch(&mut self, end: u64) -> u64 {
        self.stretch_end = end;
        end.saturating_sub(TAIL_MESSAGES - self.messages.len() as u64)
    }

    /// Takes the reply to a poll at `from`. Returns the next offset, unless nothing was of use.
    pub fn read(&mut self, from: u64, records: &[Record]) -> Option<u64> {
        let mut next = from;
        for message in records.iter().flat_map(Record::messages) {
            if (next..self.stretch_end).contains(&message.offset) {
                if message.offset > next {
                    self.stretch.clear();
                }
                self.stretch.push((message.offset, fingerprint(&message)));
                next = message.offset + 1;
            }
        }
        if next == self.stretch_end {
            self.messages.splice(..0, self.stretch.drain(..));
        }
        (next > from).then_some(next)
    }

    pub fn is_reading(&self) -> bool {
        !self.stretch.is_empty()
    }

    /// The first offset, if the tail is short and there may be messages below it.
    pub fn wants_below(&self) -> Option<u64> {
        let (first, _) = *self.messages.first()?;
        (first > 0 && (self.messages.len() as u64) < TAIL_MESSAGES).then_some(first)
    }

    /// How many messages follow the last hole.
    pub fn unbroken(&self) -> u64 {
        let last = self.messages.chunk_by(|one, next| one.0 + 1 == next.0).next_back();
        last.map_or(0, |stretch| stretch.len() as u64)
    }
}
