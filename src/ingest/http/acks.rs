//! Tracks which destinations have yet to acknowledge the messages of each webhook request, so that
//! a request can be answered as soon as all of its own messages are in Iggy.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::RequestId;
use crate::fanout::destinations::DestId;
use crate::ingest::source::BatchId;
use crate::time::Millis;

/// A destination is stalled while one of its messages has waited this long for its ack.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// The appended requests that have no reply yet.
#[derive(Default)]
pub(super) struct AckTracker {
    requests: BTreeMap<RequestId, Request>,
    /// In the order of their batches. An entry stays when its request is cancelled, because its
    /// messages do.
    by_destination: BTreeMap<DestId, VecDeque<Entry>>,
}

struct Request {
    messages: u32,
    /// Destinations that have not acked their part.
    remaining: usize,
}

struct Entry {
    request: RequestId,
    batch: BatchId,
    appended_at: Millis,
}

impl Entry {
    fn is_overdue(&self, now: Millis) -> bool {
        now.since(self.appended_at) >= STALLED_AFTER
    }
}

impl AckTracker {
    /// The `messages` of a request are in `batch`, for these distinct destinations.
    pub fn insert(
        &mut self,
        now: Millis,
        request: RequestId,
        messages: u32,
        batch: BatchId,
        destinations: &[DestId],
    ) {
        self.requests.insert(request, Request { messages, remaining: destinations.len() });
        for dest in destinations {
            let entry = Entry { request, batch, appended_at: now };
            self.by_destination.entry(*dest).or_default().push_back(entry);
        }
    }

    pub fn cancel(&mut self, request: RequestId) {
        self.requests.remove(&request);
    }

    pub fn is_stalled(&self, now: Millis, dest: DestId) -> bool {
        let oldest = self.by_destination.get(&dest).and_then(VecDeque::front);
        oldest.is_some_and(|entry| entry.is_overdue(now))
    }

    /// When every destination that owes an ack is stalled, unless one arrives. `None`: they are.
    pub fn all_stalled_at(&self, now: Millis) -> Option<Millis> {
        let oldest = self.by_destination.values().filter_map(VecDeque::front);
        oldest.map(|entry| entry.appended_at + STALLED_AFTER).max().filter(|at| *at > now)
    }

    /// Reports each request that is now acked whole, with its number of messages. Returns whether a
    /// stalled destination has made progress.
    pub fn advance(
        &mut self,
        now: Millis,
        delivered_below: impl Fn(DestId) -> BatchId,
        mut acked: impl FnMut(RequestId, u32),
    ) -> bool {
        let mut has_recovered = false;
        self.by_destination.retain(|dest, entries| {
            let below = delivered_below(*dest);
            while let Some(entry) = entries.pop_front_if(|entry| entry.batch < below) {
                has_recovered |= entry.is_overdue(now);
                let Some(request) = self.requests.get_mut(&entry.request) else { continue };
                request.remaining -= 1;
                if request.remaining == 0 {
                    acked(entry.request, request.messages);
                    self.requests.remove(&entry.request);
                }
            }
            !entries.is_empty()
        });
        has_recovered
    }

    /// Forgets the requests that wait for a refused destination, and returns them.
    pub fn take_refused(&mut self, is_refused: impl Fn(DestId) -> bool) -> Vec<RequestId> {
        let refused = self.by_destination.iter().filter(|(dest, _)| is_refused(**dest));
        let requests = refused.flat_map(|(_, entries)| entries).map(|entry| entry.request);
        requests.filter(|request| self.requests.remove(request).is_some()).collect()
    }

    /// Forgets every request, and returns those that still waited.
    pub fn clear(&mut self) -> Vec<RequestId> {
        std::mem::take(self).requests.into_keys().collect()
    }
}
