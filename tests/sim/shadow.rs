//! The expected state of every mirrored partition: the messages written, and the faults that
//! justify a stop, a repeat or a gap.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::status::reason;

use crate::sim::cluster::Found;
use crate::sim::scenario::Topic;

/// One mirrored partition.
#[derive(Clone, Debug)]
pub struct Line {
    pub topic: usize,
    pub partition: u32,
    /// Number of the next message. As long as nothing `repeats`, it is its upstream offset less the
    /// holes below it.
    pub next: u64,
    /// Offsets that upstream has skipped.
    pub holes: Vec<Range<u64>>,
    /// Upstream had retention. A hole that it has reached cannot be told from a gap.
    pub has_expired: bool,
    /// How often a fault justified copying everything again, after the existing messages.
    pub repeats: u32,
    /// Reasons that a feed may stop for.
    pub excuses: BTreeSet<&'static str>,
    /// What the destination's retention took.
    pub expired: Vec<Found>,
    /// The destination had retention.
    pub has_expiry: bool,
    /// Retention has emptied the destination above its saved end, so no message shows whether the
    /// offsets in between held copies of what upstream has now.
    pub hides_changes: bool,
    /// Somebody else wrote to the destination.
    is_shared: bool,
    /// Upstream may show later messages than those that a resume wants to compare.
    is_blurred: bool,
    /// The destination lacks older messages, and its topic has no retention.
    is_trimmed_by_hand: bool,
}

/// The lines of these topics.
pub fn lines(topics: &[Topic]) -> Vec<Line> {
    let of = |(topic, t): (usize, &Topic)| (0..t.partitions).map(move |p| Line::new(topic, p));
    topics.iter().enumerate().flat_map(of).collect()
}

impl Line {
    pub fn new(topic: usize, partition: u32) -> Line {
        Line {
            topic,
            partition,
            next: 0,
            holes: Vec::new(),
            has_expired: false,
            repeats: 0,
            excuses: BTreeSet::new(),
            expired: Vec::new(),
            has_expiry: false,
            hides_changes: false,
            is_shared: false,
            is_blurred: false,
            is_trimmed_by_hand: false,
        }
    }

    /// Upstream is another log now, from some message on.
    pub fn upstream_changed(&mut self) {
        self.repeats += 1;
        // After an unknown outcome, it is impossible to tell which side changed.
        self.excuses.extend([reason::HISTORY_CHANGED.code, reason::DIVERGED.code]);
    }

    /// Whether upstream still has the log that was first copied.
    pub fn has_first_log(&self) -> bool {
        !self.excuses.contains(reason::HISTORY_CHANGED.code)
    }

    /// The number of the first message at or above an upstream offset.
    pub fn number_at(&self, offset: u64) -> u64 {
        let below = |hole: &Range<u64>| hole.end.min(offset).saturating_sub(hole.start);
        offset - self.holes.iter().map(below).sum::<u64>()
    }

    /// A message may have been seen damaged on two connections.
    pub fn damaged_twice(&mut self) {
        self.excuses.insert(reason::BAD_RECORD.code);
    }

    /// The destination is another topic now: what was on its way may come to stand there first.
    pub fn destination_replaced(&mut self) {
        self.expired.clear();
        self.repeats += 1;
        self.excuses.extend([reason::DESTINATION_LOST.code, reason::NONEMPTY_DESTINATION.code]);
    }

    /// Somebody else wrote to the destination.
    pub fn shared(&mut self) {
        self.excuses.extend([reason::DIVERGED.code, reason::NONEMPTY_DESTINATION.code]);
        self.is_shared = true;
        self.may_be_mistaken();
    }

    /// Upstream lacks older messages, or answered as if it did.
    pub fn blurred(&mut self) {
        self.is_blurred = true;
        self.may_be_mistaken();
    }

    /// Somebody deleted segments of the destination.
    pub fn trimmed_by_hand(&mut self) {
        self.is_trimmed_by_hand = true;
        self.may_be_mistaken();
    }

    /// Exactly-once delivery assumes one writer per partition. If no message can be compared, the
    /// mirror resumes by offset delta alone and mistakes foreign messages for copies.
    fn may_be_mistaken(&mut self) {
        if self.is_shared && self.is_blurred {
            self.upstream_changed();
        }
        if self.is_shared && self.is_trimmed_by_hand {
            // A foreign message that was deleted looks like offsets that a crash has skipped.
            self.repeats += 1;
            self.excuses.insert(reason::DESTINATION_LOST.code);
        }
    }

    /// Whether the mirror may take other messages for copies, without a way to notice.
    pub fn is_unverifiable(&self) -> bool {
        self.hides_changes
            && (self.is_shared || self.excuses.contains(reason::HISTORY_CHANGED.code))
    }

    /// The destination's log is empty again, which `on_destination_lost` may decide.
    pub fn destination_emptied(&mut self) {
        self.expired.clear();
        self.repeats += 1;
        self.excuses.insert(reason::DESTINATION_LOST.code);
    }

    /// The destination lost its last messages.
    pub fn destination_lost_tail(&mut self) {
        if self.repeats > 0 {
            // Perhaps also some that stood there before this copy began: nobody can fill them in.
            self.excuses.insert(reason::DIVERGED.code);
        }
    }
}
