//! The checked reply to a poll beyond the reader's cursor.

use std::ops::Range;

use super::Reader;
use crate::batch::Fingerprint;
use crate::iggy_wire::run::Scanned;
use crate::iggy_wire::{Polled, Run};
use crate::ingest::history::fingerprint;
use crate::sabotage::UnitSabotage;
use crate::time::Millis;

#[derive(Debug)]
pub(crate) struct Fetched {
    run: Run,
    /// The end of the log that it reports.
    pub(super) end: u64,
    /// From its request to its arrival.
    pub(super) time: Range<Millis>,
    /// Its messages and bytes.
    pub(super) size: (u32, u64),
}

impl Fetched {
    /// Checks a reply as `reader` checks its own. `None` if it has no messages, or bad ones.
    pub fn new(
        reader: &Reader,
        time: Range<Millis>,
        mut polled: Polled,
        scanned: Option<Box<Scanned>>,
    ) -> Option<Fetched> {
        let size = (polled.count, polled.records.len() as u64);
        let run = polled.take_scanned(reader.verify, scanned).ok()??;
        let end = polled.current_offset.saturating_add(1).max(run.next_offset());
        Some(Fetched { run, end, time, size })
    }

    /// See [`Run::overhead`].
    pub fn overhead(&self) -> u64 {
        self.run.overhead()
    }

    /// The messages after this one. `None` if there are none, or if the reply lacks it.
    pub(super) fn after(self, (offset, message): (u64, Fingerprint)) -> Option<Run> {
        let run = self.run.from_offset(offset).filter(|run| run.first_offset() == offset)?;
        (fingerprint(&run.first()?) == message).then_some(())?;
        run.from_offset(offset + u64::from(!UnitSabotage::OverlapKept.is_on()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iggy_wire::build::{Message, build_record};
    use crate::iggy_wire::{PollFrom, Verify};
    use crate::ingest::iggy::{Outcome, PollRequest, RESERVE_LEAST};

    /// A reply with these offsets of a log that ends at `end`. Each history has other payloads.
    fn reply(offsets: Range<u64>, end: u64, history: &[u8]) -> Polled {
        let message =
            |offset: u64| Message { id: offset.into(), payload: history, ..Message::default() };
        let batch = build_record(&offsets.clone().map(message).collect::<Vec<_>>());
        let batch = batch.unwrap();
        let (count, records) = (batch.count(), batch.stored(0, offsets.start, 0));
        Polled { partition: 0, current_offset: end - 1, count, records }
    }

    /// A reader that has read 10 of 100 messages at 1,000 ms.
    fn reader() -> Reader {
        let mut reader = Reader::new(Verify::Full);
        let poll = PollRequest { from: PollFrom::Offset(0), count: 10, reserve: RESERVE_LEAST };
        reader.asked_at(Millis(1000), poll);
        let outcome = reader.replied(Millis(1001), reply(0..10, 100, b"a"));
        assert!(matches!(outcome, Outcome::Records(_)));
        reader
    }

    fn join(reader: &mut Reader, asked_at: u64, polled: Polled) -> Option<Range<u64>> {
        let fetched = Fetched::new(reader, Millis(asked_at)..Millis(asked_at + 1), polled, None)?;
        reader.join(fetched).map(|run| run.first_offset()..run.next_offset())
    }

    #[test]
    fn a_range_counts_only_if_it_overlaps_the_last_message_and_goes_on() {
        for (offsets, history, expected) in [
            (9..20, b"a", Some(10..20)),
            (4..20, b"a", Some(10..20)),
            (9..20, b"b", None),
            (10..20, b"a", None),
            (15..20, b"a", None),
            (4..10, b"a", None),
            (2..6, b"a", None),
        ] {
            let mut reader = reader();
            let joined = join(&mut reader, 1002, reply(offsets.clone(), 100, history));
            assert_eq!(reader.cursor(), joined.as_ref().map_or(10, |it| it.end));
            assert_eq!(joined, expected, "{offsets:?}");
        }
    }

    #[test]
    fn an_old_range_lowers_neither_the_end_nor_its_date_and_the_next_poll_proves_the_history() {
        let mut reader = reader();
        assert!(join(&mut reader, 500, reply(9..20, 20, b"a")).is_some());
        assert_eq!((reader.reported_end(), reader.end_as_of()), (100, Some(Millis(1000))));
        assert!(join(&mut reader, 1200, reply(19..30, 120, b"a")).is_some());
        assert_eq!((reader.reported_end(), reader.end_as_of()), (120, Some(Millis(1200))));
        assert_eq!(reader.ask(Millis(1300), 1 << 20).unwrap().from, PollFrom::Offset(29));
    }
}
