//! Keeps the requests of a routed mirror from their sending until their answers are used, and
//! limits their number and their bytes.
//!
//! On a long path, [`PacedLanes`] sets the limit on the bytes and chooses the connections, and
//! backlogs are [read ahead](super::read_ahead).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::io::{LinkAnswer, LinkRequest, MAX_CALLS};
use super::partition::MIN_POLL_BYTES;
use super::read_ahead::{Backlog, ReadAhead};
use super::upstream::{USUAL_REPLY, UpstreamRequest};
use crate::config::MaxConnections;
use crate::config::budget::USUAL_BATCH;
use crate::iggy_wire::Request;
use crate::ingest::iggy::watcher::WatchRequest;
use crate::pacing::{Delivery, PacedLanes};
use crate::status::bottleneck::LONG_PATH;
use crate::time::{Millis, Now};

/// On a short path, the limit on the bytes that are expected or wait to be used.
const NEARBY_WINDOW_BYTES: u64 = 2 << 20;

/// Who has made a request.
#[derive(Debug)]
pub(super) enum Purpose {
    Upstream(UpstreamRequest),
    /// A poll that this request is going to make.
    Range(UpstreamRequest),
    Watch(WatchRequest),
    Summary,
}

/// A request that is due.
pub(super) struct PlannedRequest {
    pub purpose: Purpose,
    pub call: Request,
    /// The memory to reserve for the reply.
    pub limit: u64,
    /// The bytes of messages that the reply is likely to have.
    pub expected_bytes: u64,
    /// Set for a poll that begins with the last message read. Any connection can carry that.
    pub backlog: Option<Backlog>,
}

impl PlannedRequest {
    /// A request whose reply has no messages.
    pub fn new(purpose: Purpose, call: Request, limit: u64) -> PlannedRequest {
        PlannedRequest { purpose, call, limit, expected_bytes: 0, backlog: None }
    }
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

pub(super) struct RequestWindow {
    in_flight: BTreeMap<u64, SentRequest>,
    last_ticket: u64,
    answers: VecDeque<QueuedAnswer>,
    pub read_ahead: ReadAhead,
    lanes: PacedLanes,
    /// The shortest time that a request of this session has taken.
    round_trip: Option<Duration>,
}

impl RequestWindow {
    pub fn new(max_connections: MaxConnections) -> RequestWindow {
        RequestWindow {
            in_flight: BTreeMap::new(),
            last_ticket: 0,
            answers: VecDeque::new(),
            read_ahead: ReadAhead::default(),
            // The first connection carries no backlog, so it is not one of the paced lanes.
            lanes: PacedLanes::new(max_connections.0 - 1),
            round_trip: None,
        }
    }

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
        let queued: u64 = self.answers.iter().map(|queued| queued.answer.polled_bytes()).sum();
        queued + self.read_ahead.held_bytes()
    }

    /// The most bytes that one poll should bring, if `due` requests wait and `room` bytes of memory
    /// are free.
    pub fn poll_bytes(&mut self, due: usize, room: u64) -> u64 {
        let side_by_side = if self.read_ahead.has_backlog() { usize::MAX } else { due };
        let share = match self.long_round_trip() {
            Some(_) => self.lanes.poll_bytes(side_by_side).min(USUAL_BATCH.into()),
            None => USUAL_REPLY / 2,
        };
        share.min(room / 8).max(MIN_POLL_BYTES)
    }

    /// Plans a poll that reads ahead, if `room` bytes of memory allow it.
    pub fn plan_range(&mut self, room: u64) -> Option<PlannedRequest> {
        self.long_round_trip()?;
        let range = self.read_ahead.plan(self.lanes.poll_bytes(usize::MAX).min(room / 8))?;
        self.fits_memory(&range, room, true).then_some(range)
    }

    /// Whether the replies would take at most half of the free memory, because their messages need
    /// room to be appended. If the request `can_wait`, the replies that have arrived count too.
    pub fn fits_memory(&self, request: &PlannedRequest, room: u64, can_wait: bool) -> bool {
        let queued = if can_wait && request.expected_bytes > 0 { self.queued_bytes() } else { 0 };
        request.limit == 0 || self.reserved_bytes() + queued + request.limit <= room
    }

    /// Whether the requests in flight leave room for this one on the path.
    pub fn is_path_free(&mut self, now: Now, request: &PlannedRequest) -> bool {
        let has_room = request.expected_bytes == 0
            || match self.long_round_trip() {
                Some(_) => self.lanes.has_room(now, request.expected_bytes),
                None => self.expected_bytes() + self.queued_bytes() < NEARBY_WINDOW_BYTES,
            };
        has_room && self.len() < MAX_CALLS
    }

    /// When the path may become free although no request has ended.
    pub fn poll_timeout(&self) -> Millis {
        self.lanes.poll_timeout().unwrap_or(Millis::NEVER)
    }

    /// Returns the call for the worker, unless a range has made it already.
    pub fn send(&mut self, now: Now, request: PlannedRequest) -> Option<LinkRequest> {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        match request.purpose {
            Purpose::Range(poll) => self.read_ahead.handle_sent(poll, ticket, &request),
            Purpose::Upstream(poll) if self.long_round_trip().is_some() => {
                if let Some(range) = self.read_ahead.handle_poll(poll, &request) {
                    self.answers.extend(range.answer);
                    if let Some(sent) = self.in_flight.get_mut(&range.ticket) {
                        sent.purpose = Some(request.purpose);
                    }
                    return None;
                }
            }
            _ => {}
        }
        let PlannedRequest { purpose, call, limit, expected_bytes, backlog } = request;
        let has_backlog = backlog.is_some_and(|backlog| backlog.message_count() > 0);
        let lanes = self.lanes.lanes_for(expected_bytes);
        let spare_lanes = if has_backlog && lanes > 1 { lanes } else { 0 };
        self.lanes.begin_poll(now, ticket, expected_bytes);
        let sent =
            SentRequest { purpose: Some(purpose), asked_at: now.mono, limit, expected_bytes };
        self.in_flight.insert(ticket, sent);
        Some(LinkRequest::Call { ticket, call, limit: limit as u32, spare_lanes })
    }

    /// Ends a request. Returns its purpose and the time of its sending, unless it was cancelled.
    pub fn end_request(
        &mut self,
        now: Now,
        ticket: u64,
        (answer, delivery): &(LinkAnswer, Delivery),
    ) -> Option<(Purpose, Millis)> {
        let SentRequest { purpose, asked_at, .. } = self.in_flight.remove(&ticket)?;
        let delivery = Delivery { reply_bytes: Some(answer.polled_bytes()), ..*delivery };
        let is_answered = !matches!(answer, LinkAnswer::Failed(..));
        self.lanes.end_poll(now, ticket, is_answered.then_some(delivery));
        let purpose = purpose?;
        let took = now.mono.since(asked_at);
        self.round_trip = Some(self.round_trip.map_or(took, |least| least.min(took)));
        if self.long_round_trip().is_none() {
            self.read_ahead = ReadAhead::default();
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
        self.read_ahead = ReadAhead::default();
        self.in_flight.values_mut().for_each(|sent| sent.purpose = None);
        self.round_trip = None;
    }
}
