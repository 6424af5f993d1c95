//! Limits how long back-pressure may keep a polling query open.
//!
//! While the server waits to send rows, it keeps its snapshot and its lock on the table. A schema
//! migration would queue behind that lock, and the application behind the migration. The source
//! therefore abandons such a query, and starts no other until the feed has room for rows again.

use std::time::Duration;

use crate::time::Millis;

/// The total time for which the pages of one round may wait for credits.
const LIMIT: Duration = Duration::from_secs(1);
const MAX_DOUBLINGS: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct Stall {
    /// A page was given up, and no credit has come since.
    pub awaits_credit: bool,
    waited: Duration,
    waiting_since: Option<Millis>,
    /// The pages that were given up since the last message. Each doubles the limit, because a large
    /// row may have to wait longer for memory in every attempt.
    doublings: u32,
}

impl Stall {
    /// Takes the state of the page at the end of a turn. Returns when to give it up.
    pub fn deadline(&mut self, now: Millis, is_waiting: bool) -> Option<Millis> {
        self.waited += self.waiting_since.map_or(Duration::ZERO, |since| now.since(since));
        self.waiting_since = is_waiting.then_some(now);
        is_waiting.then(|| now + (LIMIT * (1 << self.doublings)).saturating_sub(self.waited))
    }

    pub fn give_up(&mut self) {
        let doublings = MAX_DOUBLINGS.min(self.doublings + 1);
        *self = Stall { awaits_credit: true, doublings, ..Stall::default() };
    }

    pub fn handle_messages(&mut self) {
        self.doublings = 0;
    }
}
