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
    /// An end that the position has not reached yet, and since when it is known.
    awaited: Option<(u64, Millis)>,
    /// Whether a lookup has confirmed the end since the last [`KnownEnd::update_saved`].
    is_from_lookup: bool,
    /// The end that was last chosen for the state file.
    saved: Option<u64>,
}

impl KnownEnd {
    /// Continues with the end of a backlog that was saved.
    pub fn restored(end: u64) -> KnownEnd {
        KnownEnd { confirmed: end, earlier: end, saved: Some(end), ..KnownEnd::default() }
    }

    /// Stands for a log whose account is closed. Lookups describe another log.
    pub fn closed() -> KnownEnd {
        KnownEnd { has_log_ended: true, ..KnownEnd::default() }
    }

    /// Records that a resume has found the copied log, or has begun to copy another.
    pub fn handle_resumed(&mut self) {
        self.has_log_ended = false;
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

    /// Records that the first message of the backlog was still there after the latest lookup.
    pub fn confirm_by_first_message(&mut self) {
        self.earlier = self.confirmed;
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

    /// The end of the backlog to save together with `position`, if there is one.
    pub fn saved_beyond(&self, position: u64) -> Option<u64> {
        Some(self.saved?.min(self.end_to_save())).filter(|end| *end > position)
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
        is_behind && self.saved.replace(end) != Some(end)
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
        let mut known = KnownEnd::restored(150);
        assert!(known.confirm_by_lookup(200));
        known.handle_other_log(200);
        assert!(!known.confirm_by_lookup(300));
        assert_eq!((known.before_purge(), known.suspected_before_purge()), (0, 150));
        assert_eq!(known.saved_beyond(100), Some(150));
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
        let ends = [99, 101].map(|position| known.saved_beyond(position));
        assert_eq!(ends, [Some(101), None]);
    }
}
