//! Counts the messages that the broker has acknowledged, for the benchmarks. To measure latency, it
//! can also record each message's origin timestamp and the time at which its ack was written.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::frame::Acks;
use super::outbox::lock;

/// The most messages recorded individually. Later ones are only counted.
const MOST: usize = 1 << 20;

/// One acked message. Both times are microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// The message's origin timestamp.
    pub origin: u64,
    /// When its ack had been written.
    pub acked: u64,
}

/// Messages acked so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Acked {
    /// The number of messages.
    pub messages: u64,
    /// The number of sends.
    pub sends: u64,
    /// When the last ack had been written, microseconds since the Unix epoch; 0 for never.
    pub last: u64,
}

/// The acks of a broker so far. Clones share the counts, and any thread may read them.
#[derive(Clone, Debug, Default)]
pub struct Tally(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    messages: AtomicU64,
    sends: AtomicU64,
    last: AtomicU64,
    watching: AtomicBool,
    seen: Mutex<Vec<Arrival>>,
}

impl Tally {
    /// Turns the recording of each message's latency on or off.
    pub fn watch(&self, on: bool) {
        self.0.watching.store(on, Ordering::Release);
    }

    /// How many messages, in how many sends, and when the last was.
    pub fn acked(&self) -> Acked {
        let messages = self.0.messages.load(Ordering::Acquire);
        let sends = self.0.sends.load(Ordering::Acquire);
        Acked { messages, sends, last: self.0.last.load(Ordering::Acquire) }
    }

    /// Takes the recorded messages.
    pub fn take(&self) -> Vec<Arrival> {
        std::mem::take(&mut *lock(&self.0.seen))
    }

    pub(super) fn is_watching(&self) -> bool {
        self.0.watching.load(Ordering::Acquire)
    }

    /// Counts a confirmation that was written at `now`.
    pub(super) fn record(&self, acks: &Acks, now: u64) {
        if !acks.origins.is_empty() {
            let mut seen = lock(&self.0.seen);
            let origins = acks.origins.iter().take(MOST.saturating_sub(seen.len()));
            seen.extend(origins.map(|&origin| Arrival { origin, acked: now }));
        }
        // The count comes last, so that a reader that sees it sees the rest.
        self.0.last.fetch_max(now, Ordering::AcqRel);
        self.0.sends.fetch_add(1, Ordering::AcqRel);
        self.0.messages.fetch_add(u64::from(acks.count), Ordering::AcqRel);
    }
}
