//! Finds the last message before a *hole*: a range of offsets that a server never assigned, or
//! whose messages it lost in a crash.
//!
//! A partition with one replica reserves offsets ahead, and after a crash it continues above the
//! reservation. A poll from inside a hole returns the first message after it. No poll reads
//! backwards, so the message before a hole takes a search.

use std::ops::Range;

/// The offsets that a server reserves at a time, unless it is configured otherwise.
const RESERVATION: u64 = 65_536;

/// Whether a partition begins at this offset if its server crashed before the first append.
pub(crate) fn is_first_after_crash(offset: u64) -> bool {
    offset > 1 && offset % RESERVATION == 1
}

/// Whether a crash can have made the server skip some of these offsets.
pub(crate) fn may_span_hole(offsets: Range<u64>) -> bool {
    offsets.start.saturating_sub(1) / RESERVATION < offsets.end.saturating_sub(1) / RESERVATION
}

/// Finds the last message below a limit by polls of one message, 68 at most (I5).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastBelow {
    limit: u64,
    guess: u64,
    /// The offset after the latest message that was found, or 0.
    low: u64,
    /// No message lies from here to the limit.
    high: u64,
}

impl LastBelow {
    /// `guess` is the likely result of [`LastBelow::end`] if the offset below `limit` is unused.
    pub fn new(limit: u64, guess: u64) -> LastBelow {
        LastBelow { limit, guess, low: 0, high: limit }
    }

    /// The offset to poll next; `None` once the search has ended.
    pub fn probe(&self) -> Option<u64> {
        let open = self.low..self.high;
        let middle = self.low.midpoint(self.high);
        let offsets =
            [self.limit.wrapping_sub(1), self.guess, self.guess.wrapping_sub(1), 0, middle];
        offsets.into_iter().find(|offset| open.contains(offset))
    }

    /// Takes the first offset in the reply to the probe. Returns whether it lies below the limit.
    pub fn handle_reply(&mut self, first: Option<u64>) -> Result<bool, String> {
        let Some(asked) = self.probe() else { return Ok(false) };
        let Some(first) = first.filter(|first| *first < self.limit) else {
            self.high = asked;
            return Ok(false);
        };
        if !(asked..self.high).contains(&first) {
            return Err(format!("asked for offset {asked}, got {first}"));
        }
        self.low = first + 1;
        Ok(true)
    }

    /// The offset after the last message below the limit, if there is one.
    pub fn end(&self) -> Option<u64> {
        (self.low > 0).then_some(self.low)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_message_below_any_limit_is_found_whatever_the_guess() {
        let log = [3, 4, 5, 9, 10, 30, 65_537, 65_538, u64::MAX / 2];
        let limits = (0..33).chain([65_537, 65_538, 70_000, u64::MAX / 2, u64::MAX]);
        for (limit, guess) in limits.flat_map(|limit| [0, 1, 6, 20, 31].map(|it| (limit, it))) {
            let mut search = LastBelow::new(limit, guess);
            let mut polls = 0;
            while let Some(from) = search.probe() {
                search.handle_reply(log.into_iter().find(|offset| *offset >= from)).unwrap();
                polls += 1;
            }
            let last = log.into_iter().rfind(|offset| *offset < limit);
            assert_eq!(search.end(), last.map(|last| last + 1), "limit {limit}, guess {guess}");
            assert!(polls <= if last.is_some_and(|it| it + 1 == limit) { 1 } else { 68 });
        }
    }

    #[test]
    fn a_reply_from_below_the_probe_is_refused() {
        assert!(LastBelow::new(10, 0).handle_reply(Some(3)).is_err());
    }
}
