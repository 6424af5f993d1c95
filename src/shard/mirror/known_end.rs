//! Remembers how far the upstream log that a feed copies is known to have reached, so that its
//! uncopied messages can be counted after upstream has removed them.
//!
//! A purge keeps the topic's creation time, so an end that a lookup shows may already be that of
//! the next history. A backlog therefore counts as purged only if the log was seen to shrink.

#[derive(Debug, Default)]
pub(super) struct KnownEnd {
    /// The latest end offset that certainly belongs to the copied topic. The end in a poll's reply
    /// may be that of a new topic with the same name.
    confirmed: u64,
    /// The highest confirmed end that a later lookup has not shown any more, or 0.
    before_shrinking: u64,
}

impl KnownEnd {
    pub fn highest(&self) -> u64 {
        self.confirmed.max(self.before_shrinking)
    }

    pub fn before_shrinking(&self) -> u64 {
        self.before_shrinking
    }

    /// Takes the end that came with records which continue the copied log.
    pub fn confirm_by_read(&mut self, end: u64) {
        (self.confirmed, self.before_shrinking) = (end, 0);
    }

    /// Takes the end from a lookup for a feed that does not poll.
    pub fn confirm_by_lookup(&mut self, end: u64) {
        self.check_for_shrinking(end);
        self.confirmed = end;
    }

    /// Compares the confirmed end with the `end` that a lookup of the same topic shows.
    pub fn check_for_shrinking(&mut self, end: u64) {
        if end < self.confirmed {
            self.before_shrinking = self.highest();
        }
    }
}
