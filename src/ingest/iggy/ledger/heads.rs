//! Tells apart the logs of a partition that nobody is reading.
//!
//! A purge keeps the creation times, so a lookup cannot tell growth from a purge that more messages
//! have followed. Whenever a lookup shows another end, the ledger's owner therefore polls the log's
//! *head*, which is its first message. Within one log, a message keeps its append time.

use super::Ledger;
use crate::ingest::iggy::log_identity::{Ending, KnownLog, Observation, Observer, ShownLog};
use crate::statefile::witness::{AppendTime, Witness};
use crate::time::Millis;

impl Ledger {
    /// The head of the present log, if that is a later one.
    pub fn later_head(&self) -> Option<AppendTime> {
        self.later.last()?.head
    }

    pub fn with_later_head(mut self, head: Option<AppendTime>) -> Ledger {
        self.later.last_mut().into_iter().for_each(|log| log.head = head);
        self
    }

    /// Returns whether the head must be polled, once for each `end` that a lookup has shown.
    pub fn poll_head(&mut self, end: u64) -> bool {
        let read = self.read.as_mut().filter(|_| end != self.position);
        let present = self.later.last_mut().or(read);
        present.is_some_and(|log| std::mem::replace(&mut log.probed_end, end) != end && end > 0)
    }

    /// Takes the reply to a poll of the head. `witness` is that of the reader's position.
    pub fn observe_head(
        &mut self,
        shown: ShownLog,
        witness: Witness,
        by: &Observer<'_>,
        now: Millis,
    ) {
        let Some(first) = shown.first.filter(|_| !by.may_show_ended_log()) else { return };
        let head = first.append_time();
        if let Some(log) = self.later.last_mut() {
            return self.losses.extend(log.observe_head(head, shown.end, by.may_lag, now));
        }
        let Some(log) = self.read.as_mut().filter(|log| log.ending.is_none()) else { return };
        let known = KnownLog { witness, ..KnownLog::default() };
        if let Some(Ending::Rewritten(_)) = known.compare(&Observation::Poll(shown)) {
            return self.observe_other_log(shown.end);
        }
        let is_proven = witness.appended.is_some_and(|known| head.offset <= known.offset);
        if self.position == 0 {
            self.losses.extend(log.observe_head(head, shown.end, by.may_lag, now));
        }
        if shown.end < log.seen {
            return;
        }
        log.seen = shown.end;
        log.earlier = shown.end;
        if is_proven {
            self.observe_poll(shown.end, by, now);
        }
    }
}
