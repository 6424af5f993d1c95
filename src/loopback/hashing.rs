//! Simulates the time that a real server spends on hashing passwords, so that tests see the cost of
//! many logins at once.
//!
//! A real server hashes on the thread that serves its connections. Password logins therefore finish
//! one after the other, and every other request waits for the logins before it. Logins with a
//! token, and binds to an existing session, cost nothing.
#![allow(clippy::disallowed_methods)] // the broker's front owns sockets, threads and the clock

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Microseconds for one hash. A server takes 30 times as long, which would slow every test.
const DEFAULT_COST: u64 = 2_000;

#[derive(Debug)]
pub(super) struct Hashing {
    start: Instant,
    /// Microseconds for one hash.
    cost: AtomicU64,
    /// When the last hash ends, in microseconds since `start`.
    busy_until: AtomicU64,
}

impl Hashing {
    pub(super) fn new() -> Hashing {
        Hashing { start: Instant::now(), cost: DEFAULT_COST.into(), busy_until: 0.into() }
    }

    pub(super) fn set_cost(&self, cost: Duration) {
        self.cost.store(cost.as_micros() as u64, Relaxed);
    }

    /// Blocks until the earlier hashes have ended, and the request's own if it `has_password`.
    pub(super) fn wait(&self, has_password: bool) {
        let now = self.start.elapsed().as_micros() as u64;
        let until = if has_password {
            let cost = self.cost.load(Relaxed);
            self.busy_until.fetch_max(now, Relaxed);
            self.busy_until.fetch_add(cost, Relaxed) + cost
        } else {
            self.busy_until.load(Relaxed)
        };
        if until > now {
            std::thread::sleep(Duration::from_micros(until - now));
        }
    }
}
