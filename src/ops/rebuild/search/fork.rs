//! Finds the last offset at which both sides agree, after upstream lost and rewrote its tail.
//!
//! ```text
//! destination  a b c d e f │ x y z        copied before upstream lost them
//! upstream     a b c d e f │ g h i j …    written since
//! ```
//!
//! Every message before the fork equals its counterpart, and none after it does. The search goes
//! back from the destination's end in doubling steps until a message is equal, and then bisects.

/// The search, in destination offsets.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fork {
    /// All messages below this offset are equal or expired.
    low: u64,
    /// All messages from this offset on differ.
    high: u64,
    step: u64,
    equal: Option<u64>,
}

impl Fork {
    /// The fork lies in a copy that begins at `first` and ends at `end`.
    pub fn between(first: u64, end: u64) -> Fork {
        Fork { low: first, high: end, step: 1, equal: None }
    }

    /// The message to compare next; `None` once the fork is known.
    pub fn at(&self) -> Option<u64> {
        let left = self.high.checked_sub(self.low).filter(|left| *left > 0)?;
        Some(self.high - self.step.min(left.div_ceil(2)))
    }

    /// Takes the result of comparing [`Fork::at`], or `None` if a side no longer has that message.
    /// Retention removes the oldest first, so the fork then lies above it.
    pub fn saw(&mut self, is_equal: Option<bool>) {
        let Some(at) = self.at() else { return };
        if is_equal == Some(false) {
            self.high = at;
            self.step = self.step.saturating_mul(2);
            return;
        }
        self.low = at + 1;
        self.equal = is_equal.map(|_| at);
    }

    /// The destination offset from which no message equals its upstream counterpart.
    pub fn parted(&self) -> u64 {
        self.high
    }

    /// The destination offset after the newest common message, or `None` if the message before it
    /// could not be compared.
    pub fn found(&self) -> Option<u64> {
        self.equal.map(|at| at + 1)
    }
}
