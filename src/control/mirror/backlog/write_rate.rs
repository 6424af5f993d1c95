//! Measures how fast upstream appends to one partition, from the growth of its end offset.
//!
//! The rate is taken over the times at which the end was seen. It therefore keeps its last value
//! while upstream is unreachable, which is when it is needed to estimate the unseen writes.

use std::time::Duration;

use crate::time::Millis;

/// The rate covers between one and two of these periods.
const PERIOD: Duration = Duration::from_secs(5);
/// A shorter measurement counts as this long, so that one early batch does not give a high rate.
const MIN_SPAN: Duration = Duration::from_secs(1);

/// Each field is an end offset with the time at which upstream had it.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteRate {
    previous_period: (Millis, u64),
    current_period: (Millis, u64),
    latest: (Millis, u64),
}

impl WriteRate {
    pub fn new(at: Millis, end: u64) -> WriteRate {
        WriteRate { previous_period: (at, end), current_period: (at, end), latest: (at, end) }
    }

    pub fn handle_end(&mut self, at: Millis, end: u64) {
        self.latest = (at.max(self.latest.0), end);
        if at.since(self.current_period.0) >= PERIOD {
            self.previous_period = std::mem::replace(&mut self.current_period, self.latest);
        }
    }

    /// When the end was last seen.
    pub fn seen_at(self) -> Millis {
        self.latest.0
    }

    pub fn messages_per_hour(self) -> u64 {
        let (from, first) = self.previous_period;
        let (to, last) = self.latest;
        let seconds = to.since(from).max(MIN_SPAN).as_secs_f64();
        (last.saturating_sub(first) as f64 * 3600.0 / seconds).round() as u64
    }
}
