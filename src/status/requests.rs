//! Counts the replies of each webhook source by HTTP status. The counters are shared, because a
//! listener thread writes them and the admin thread reads them for `/metrics`. In the other
//! direction, the control thread tells the listener whether the source is ready.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::status::outcomes::{MessageOutcome, Outcomes};
use crate::time::UnixMicros;

/// Every status that a source answers with.
const STATUSES: [u16; 9] = [200, 400, 401, 405, 408, 413, 415, 422, 503];

/// The counts of every webhook source, by its key.
pub(crate) type RequestCounts = BTreeMap<Arc<str>, Arc<StatusCounts>>;

/// The replies of one source.
#[derive(Debug, Default)]
pub(crate) struct StatusCounts {
    replies: [AtomicU64; STATUSES.len()],
    refusals: Mutex<Outcomes>,
    is_ready: AtomicBool,
}

impl StatusCounts {
    pub fn add(&self, status: u16) {
        let index = STATUSES.iter().position(|known| *known == status);
        self.replies[index.expect("a status of the list")].fetch_add(1, Ordering::Relaxed);
    }

    /// Records why a request was not answered 200.
    pub fn refuse(&self, now: UnixMicros, reason: &'static str, cause: impl FnOnce() -> String) {
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        refusals.set_time(now);
        refusals.record((MessageOutcome::Refused, reason), 1, cause);
    }

    pub fn refusals(&self) -> Outcomes {
        self.refusals.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether a load balancer should send this source's requests to this daemon.
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Relaxed)
    }

    pub fn set_ready(&self, is_ready: bool) {
        self.is_ready.store(is_ready, Ordering::Relaxed);
    }

    /// Each status with its count.
    pub fn read(&self) -> impl Iterator<Item = (u16, u64)> {
        STATUSES.into_iter().zip(self.replies.iter().map(|count| count.load(Ordering::Relaxed)))
    }
}
