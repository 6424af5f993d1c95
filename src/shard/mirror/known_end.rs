//! Remembers how far the upstream log that a feed copies is known to have reached, so that its
//! uncopied messages can be counted after upstream has removed them.
//!
//! A purge keeps the topic's creation time, so an end that a lookup shows may already be that of
//! the next history. Such an end counts as purged if the log was seen to shrink, and is otherwise
//! only suspected. An end that came with a message of the copied log always counts.
//!
//! A backlog is saved with the position, because upstream may remove its messages while the daemon
//! is down. A feed that keeps up saves none.

use std::time::Duration;

use crate::iggy_wire::{MessageView, Polled, Record, Verify};
use crate::ingest::history::fingerprint;
use crate::statefile::balanced_acks::{Backlog, BacklogHead, short_fingerprint};
use crate::time::Millis;

/// A feed keeps up if its position reaches each confirmed end within this time.
const MAX_CATCH_UP_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct KnownEnd {
    /// The latest end offset that certainly belongs to the copied topic. The end in a poll's reply
    /// may be that of a new topic with the same name.
    confirmed: u64,
    /// The highest confirmed end that a later lookup has not shown any more, or 0.
    before_shrinking: u64,
    /// The latest end that came with a message of the copied log.
    read: u64,
    /// The end that was saved, or that was confirmed before the latest lookup raised it.
    earlier: u64,
    /// Whether a poll has shown that lookups describe another log by now.
    has_log_ended: bool,
    /// For a feed that has no anchor: the first message of its backlog, and the end at that time.
    backlog_head: Option<(BacklogHead, u64)>,
    /// The number of such messages that a purge has taken, until the feed reports them.
    purged_without_anchor: u64,
    /// Whether that purge has left the position in the middle of the next log.
    pub is_position_in_other_log: bool,
    /// An end that the position has not reached yet, and since when it is known.
    awaited: Option<(u64, Millis)>,
    /// Whether a lookup has confirmed the end since the last [`KnownEnd::update_saved`].
    is_from_lookup: bool,
    /// The backlog that was last chosen for the state file.
    saved: Option<Backlog>,
}

impl KnownEnd {
    /// Continues with a backlog that was saved.
    pub fn restored(backlog @ Backlog { end, head }: Backlog) -> KnownEnd {
        let backlog_head = head.map(|head| (head, end));
        let saved = Some(backlog);
        KnownEnd { confirmed: end, earlier: end, backlog_head, saved, ..KnownEnd::default() }
    }

    /// Stands for a log whose account is closed. Lookups describe another log.
    pub fn closed() -> KnownEnd {
        KnownEnd { has_log_ended: true, ..KnownEnd::default() }
    }

    /// Records that a resume has found the copied log, or has begun to copy another.
    pub fn handle_resumed(&mut self) {
        self.has_log_ended = false;
    }

    /// Remembers the first message in `polled` as the head of the backlog, because the feed has
    /// copied no earlier one that could show a purge.
    pub fn set_backlog_head(&mut self, polled: &Polled) {
        let records = polled.scan(Verify::Full).unwrap_or_default();
        let Some(first) = records.iter().flat_map(Record::messages).next() else { return };
        self.check_backlog_head(&first);
        let fingerprint = short_fingerprint(&fingerprint(&first));
        self.backlog_head =
            Some((BacklogHead { offset: first.offset, fingerprint }, self.confirmed));
    }

    /// Compares that message with the one that upstream has returned now, and forgets it.
    pub fn check_backlog_head(&mut self, seen: &MessageView<'_>) {
        if let Some((head, end)) = self.backlog_head.take()
            && head.offset == seen.offset
            && head.fingerprint != short_fingerprint(&fingerprint(seen))
        {
            self.purged_without_anchor += end.saturating_sub(head.offset);
            self.before_shrinking = 0;
            self.is_position_in_other_log = head.offset > 0;
        }
    }

    /// Returns once how many messages of a backlog without an anchor were purged. A log that has
    /// shrunk counts too if `is_shrinking_a_purge`.
    pub fn take_purged_without_anchor(&mut self, is_shrinking_a_purge: bool) -> u64 {
        if is_shrinking_a_purge && self.before_shrinking > 0 {
            return std::mem::take(self).before_shrinking;
        }
        std::mem::take(&mut self.purged_without_anchor)
    }

    pub fn has_log_ended(&self) -> bool {
        self.has_log_ended
    }

    /// Whether the log has ended, and its uncopied messages have been counted.
    pub fn is_closed(&self) -> bool {
        self.has_log_ended && self.highest() == 0
    }

    pub fn has_shrunk(&self) -> bool {
        self.before_shrinking > 0
    }

    pub fn highest(&self) -> u64 {
        self.confirmed.max(self.before_shrinking)
    }

    /// The end that the copied history had certainly reached before a purge.
    pub fn before_purge(&self) -> u64 {
        self.before_shrinking.max(self.read)
    }

    /// The end that the copied history had probably reached before a purge.
    pub fn suspected_before_purge(&self) -> u64 {
        if self.before_shrinking > 0 { self.before_purge() } else { self.earlier.max(self.read) }
    }

    /// Takes the end that came with a message of the copied log.
    pub fn confirm_by_read(&mut self, end: u64) {
        self.confirmed = end;
        self.read = end;
        self.before_shrinking = 0;
        self.earlier = 0;
        self.has_log_ended = false;
    }

    /// Takes the end from a lookup for a feed that does not poll. Returns whether it has risen.
    pub fn confirm_by_lookup(&mut self, end: u64) -> bool {
        if self.has_log_ended {
            return false;
        }
        self.check_for_shrinking(end);
        let before = std::mem::replace(&mut self.confirmed, end);
        if end > before {
            self.earlier = before;
        }
        self.is_from_lookup = true;
        end > before
    }

    /// Ignores further lookups, because a poll has found another log, which ends at `end`.
    pub fn handle_other_log(&mut self, end: u64) {
        self.check_for_shrinking(end);
        self.has_log_ended = true;
    }

    /// Compares the confirmed end with the `end` that a lookup of the same topic shows.
    pub fn check_for_shrinking(&mut self, end: u64) {
        if end < self.confirmed {
            self.before_shrinking = self.highest();
        }
    }

    /// The highest known end offset. After a purge was detected, the latest lookup is left out,
    /// because it has probably counted the messages of the refill.
    fn end_to_save(&self) -> u64 {
        if self.has_log_ended { self.suspected_before_purge() } else { self.highest() }
    }

    /// The backlog to save together with `position`, if there is one.
    pub fn saved_beyond(&self, position: u64) -> Option<Backlog> {
        let end = self.saved?.end.min(self.end_to_save());
        (end > position).then_some(Backlog { end, head: self.backlog_head.map(|(head, _)| head) })
    }

    /// Chooses the current end for the state file if the feed does not keep up, or if it stops with
    /// a backlog. Returns whether that has changed the backlog to save.
    pub fn update_saved(&mut self, now: Millis, position: u64, is_stopping: bool) -> bool {
        let end = self.end_to_save();
        let is_from_lookup = std::mem::take(&mut self.is_from_lookup);
        self.awaited.take_if(|(awaited, _)| end.min(*awaited) <= position);
        if end <= position {
            return false;
        }
        let (_, since) = *self.awaited.get_or_insert((end, now));
        let is_behind = is_from_lookup || is_stopping || now.since(since) >= MAX_CATCH_UP_TIME;
        let backlog = Backlog { end, head: self.backlog_head.map(|(head, _)| head) };
        let has_new_head = self.saved.is_some_and(|saved| saved.head != backlog.head);
        (is_behind || has_new_head) && self.saved.replace(backlog) != Some(backlog)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_takes_the_end_that_was_read_even_if_the_log_is_never_seen_to_shrink() {
        for (later_ends, before_purge) in [([60, 100], 50), ([60, 3], 60), ([3, 100], 50)] {
            let mut known = KnownEnd::default();
            known.confirm_by_read(50);
            later_ends.into_iter().for_each(|end| _ = known.confirm_by_lookup(end));
            assert_eq!(known.before_purge(), before_purge, "{later_ends:?}");
        }
    }

    #[test]
    fn a_saved_end_is_suspected_and_the_ends_of_the_next_log_are_not() {
        let mut known = KnownEnd::restored(Backlog { end: 150, head: None });
        assert!(known.confirm_by_lookup(200));
        known.handle_other_log(200);
        assert!(!known.confirm_by_lookup(300));
        assert_eq!((known.before_purge(), known.suspected_before_purge()), (0, 150));
        assert_eq!(known.saved_beyond(100).map(|it| it.end), Some(150));
    }

    #[test]
    fn only_a_feed_that_falls_behind_saves_its_end() {
        let mut known = KnownEnd::default();
        for position in 0..100 {
            known.confirm_by_read(position + 2);
            assert!(!known.update_saved(Millis(100 * position), position, false));
            assert_eq!(known.saved_beyond(position), None);
        }
        assert!(known.update_saved(Millis(11_000), 99, false));
        assert!(!known.update_saved(Millis(12_000), 99, false));
        let ends = [99, 101].map(|position| known.saved_beyond(position).map(|it| it.end));
        assert_eq!(ends, [Some(101), None]);
    }
}
