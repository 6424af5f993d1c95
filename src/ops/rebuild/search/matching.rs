//! Finds the destination's last messages in the upstream log.
//!
//! ```text
//! destination  … e f g h│              the tail: its last messages, up to 16
//! upstream     a b c d e f g h i j …   one place: the tail ends at `h`
//! upstream           │g h i j …        the log begins inside the tail: two are compared
//! ```
//!
//! Upstream is read once. The state is one number per message of the tail and at most two places. A
//! message that equals the tail's last one is a place if all earlier messages of the tail match
//! too, except those that would lie below the log's start or in a hole.

use crate::batch::Fingerprint;

/// The upstream location of the tail's last message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// Upstream offset of that message.
    pub offset: u64,
    /// The upstream offset of the earliest message that is known to have the same delta.
    pub from: u64,
    /// Messages that are equal on both sides.
    pub compared: u64,
}

/// The longest run of the tail that occurs upstream, preferably one at the tail's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    /// Index in the tail of its last message.
    pub index: usize,
    /// Upstream offset of that message.
    pub offset: u64,
    /// Messages that are equal.
    pub len: u64,
}

impl Stretch {
    /// A match at the tail's end ranks above one in its middle.
    fn rank(&self, all: u64) -> (bool, u64, usize) {
        (self.index as u64 + 1 == all, self.len, self.index)
    }
}

/// Compares the tail with a log that is read in order.
#[derive(Debug)]
pub struct Matcher {
    tail: Vec<Fingerprint>,
    /// For each message of the tail, the length of the match that ends with it and with the last
    /// upstream message read.
    runs: Vec<u64>,
    /// The messages read since the start of the log or its last hole.
    unbroken: u64,
    /// The offsets missing before those messages.
    missing: u64,
    places: Vec<Place>,
    nearest: Option<Stretch>,
}

impl Matcher {
    /// A matcher of `tail`, oldest message first.
    pub fn new(tail: Vec<Fingerprint>) -> Matcher {
        let runs = vec![0; tail.len()];
        let places = Vec::new();
        let nearest = None;
        Matcher { tail, runs, unbroken: 0, missing: u64::MAX, places, nearest }
    }

    /// The offsets that come next are missing upstream.
    pub fn hole(&mut self, missing: u64) {
        self.unbroken = 0;
        self.missing = missing;
    }

    /// The next message of the log.
    pub fn message(&mut self, offset: u64, seen: &Fingerprint) {
        self.unbroken += 1;
        let all = self.tail.len() as u64;
        let mut before = 0;
        for (index, (wanted, run)) in self.tail.iter().zip(&mut self.runs).enumerate() {
            let len = if wanted == seen { before + 1 } else { 0 };
            before = std::mem::replace(run, len);
            let stretch = Stretch { index, offset, len };
            if len > 0 && self.nearest.is_none_or(|kept| stretch.rank(all) > kept.rank(all)) {
                self.nearest = Some(stretch);
            }
        }
        let run = self.runs.last().copied().unwrap_or(0);
        let is_rest_missing = run >= self.unbroken && self.missing >= all - self.unbroken;
        if run > 0 && (run == all || is_rest_missing) && self.places.len() < 2 {
            let unbroken = run.min(self.unbroken);
            let compared = if run == all { all } else { unbroken };
            self.places.push(Place { offset, from: offset + 1 - unbroken, compared });
        }
    }

    /// The matches so far. At most two are kept, because a second one already makes the position
    /// ambiguous.
    pub fn places(&self) -> &[Place] {
        &self.places
    }

    /// The closest partial match, for when there is no full one.
    pub fn nearest(&self) -> Option<Stretch> {
        self.nearest
    }
}
