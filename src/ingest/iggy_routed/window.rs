//! Keeps the requests of a routed mirror from their sending until their answers are used, and
//! limits their number and their bytes.
//!
//! On a long path, the limit on the bytes grows while replies take little longer than a round trip,
//! and shrinks when they queue.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::io::{LinkAnswer, LinkRequest, MAX_CALLS};
use super::partition::MIN_POLL_BYTES;
use super::upstream::{USUAL_REPLY, UpstreamRequest};
use crate::config::budget::USUAL_BATCH;
use crate::iggy_wire::management::Call;
use crate::ingest::watcher::WatchRequest;
use crate::status::bottleneck::LONG_PATH;
use crate::time::Millis;

/// The range of the limit on the bytes that are expected or wait to be used.
const MIN_WINDOW_BYTES: u64 = 2 << 20;
const MAX_WINDOW_BYTES: u64 = 32 << 20;

/// A reply that takes more round trips than this has waited in a queue.
const MAX_ROUND_TRIPS: u32 = 4;

/// Who has made a request.
#[derive(Debug)]
pub(super) enum Purpose {
    Upstream(UpstreamRequest),
    Watch(WatchRequest),
    Summary,
}

/// A request that is due.
pub(super) struct PlannedRequest {
    pub purpose: Purpose,
    pub call: Call,
    /// The memory to reserve for the reply.
    pub limit: u64,
    /// The bytes of messages that the reply is likely to have.
    pub expected_bytes: u64,
}

struct SentRequest {
    /// `None` if the answer will not be used.
    purpose: Option<Purpose>,
    asked_at: Millis,
    limit: u64,
    expected_bytes: u64,
}

/// An answer that waits until the messages of the earlier ones are appended.
pub(super) struct QueuedAnswer {
    pub request: UpstreamRequest,
    pub asked_at: Millis,
    pub answer: LinkAnswer,
}

#[derive(Default)]
pub(super) struct RequestWindow {
    in_flight: BTreeMap<u64, SentRequest>,
    last_ticket: u64,
    answers: VecDeque<QueuedAnswer>,
    /// By how many bytes the window exceeds [`MIN_WINDOW_BYTES`].
    growth: u64,
    /// The shortest time that a request of this session has taken.
    round_trip: Option<Duration>,
}

impl RequestWindow {
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn len(&self) -> usize {
        self.in_flight.len() + self.answers.len()
    }

    /// The round-trip time to upstream, or `None` if it is short.
    pub fn long_round_trip(&self) -> Option<Duration> {
        self.round_trip.filter(|time| *time >= LONG_PATH)
    }

    /// The memory that the requests in flight may need.
    pub fn reserved_bytes(&self) -> u64 {
        self.in_flight.values().map(|sent| sent.limit).sum()
    }

    fn expected_bytes(&self) -> u64 {
        self.in_flight.values().map(|sent| sent.expected_bytes).sum()
    }

    pub fn queued_bytes(&self) -> u64 {
        self.answers.iter().map(|queued| polled_bytes(&queued.answer)).sum()
    }

    /// The most bytes that one poll should bring, if `due` requests wait and `room` bytes of memory
    /// are free.
    pub fn poll_bytes(&self, due: usize, room: u64) -> u64 {
        let polls = self.in_flight.values().filter(|sent| sent.expected_bytes > 0).count();
        let sharers = (due + polls + self.answers.len()).max(1) as u64;
        let share = (USUAL_REPLY / 2 + self.growth / sharers).min(USUAL_BATCH.into());
        share.min(room / 8).max(MIN_POLL_BYTES)
    }

    /// Whether the request may be sent beside the others. Together they take at most half of the
    /// free memory, because their messages need room to be appended.
    pub fn admits(&self, request: &PlannedRequest, room: u64) -> bool {
        let is_full = self.expected_bytes() + self.queued_bytes() >= MIN_WINDOW_BYTES + self.growth;
        self.len() < MAX_CALLS
            && self.reserved_bytes() + request.limit <= room
            && (!is_full || request.expected_bytes == 0)
    }

    pub fn send(&mut self, now: Millis, request: PlannedRequest) -> LinkRequest {
        let PlannedRequest { purpose, call, limit, expected_bytes } = request;
        self.last_ticket += 1;
        let sent = SentRequest { purpose: Some(purpose), asked_at: now, limit, expected_bytes };
        self.in_flight.insert(self.last_ticket, sent);
        LinkRequest::Call { ticket: self.last_ticket, call, limit: limit as u32 }
    }

    /// Ends a request. Returns its purpose and the time of its sending, unless it was cancelled.
    pub fn end_request(
        &mut self,
        now: Millis,
        ticket: u64,
        answer: &LinkAnswer,
    ) -> Option<(Purpose, Millis)> {
        let SentRequest { purpose, asked_at, .. } = self.in_flight.remove(&ticket)?;
        let purpose = purpose?;
        let took = now.since(asked_at);
        self.round_trip = Some(self.round_trip.map_or(took, |least| least.min(took)));
        let bytes = polled_bytes(answer);
        if self.long_round_trip().is_none_or(|time| took > time * MAX_ROUND_TRIPS) {
            self.growth = self.growth.saturating_sub(bytes / 4);
        } else if bytes + self.expected_bytes() >= MIN_WINDOW_BYTES / 8 {
            self.growth = (self.growth + 2 * bytes).min(MAX_WINDOW_BYTES - MIN_WINDOW_BYTES);
        }
        Some((purpose, asked_at))
    }

    pub fn queue_answer(&mut self, answer: QueuedAnswer) {
        self.answers.push_back(answer);
    }

    pub fn take_answer(&mut self) -> Option<QueuedAnswer> {
        self.answers.pop_front()
    }

    /// Drops all answers, including those to come. Their memory stays reserved until they do.
    pub fn cancel_all(&mut self) {
        self.answers.clear();
        self.in_flight.values_mut().for_each(|sent| sent.purpose = None);
        self.growth = 0;
        self.round_trip = None;
    }
}

fn polled_bytes(answer: &LinkAnswer) -> u64 {
    if let LinkAnswer::Polled(polled, _) = answer { polled.body_len() } else { 0 }
}
