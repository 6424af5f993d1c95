//! Keeps the requests of one shard on one path within the shard's [`Grant`], and measures them for
//! the controller.
//!
//! A feed first calls [`InFlightWindow::admit`], then limits the size of its request to
//! [`InFlightWindow::allowance`], and then calls [`InFlightWindow::begin`]. A feed that is not
//! admitted waits in a queue until [`InFlightWindow::poll_turn`] returns it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::sample::{FinishedTransfer, TransferReport, TransferSample};
use super::{Grant, SMALLEST_REQUEST, TcpRoundTrip, requests_within};
use crate::batch::FeedId;
use crate::time::{Millis, Now};

/// The minimum time between two reports while the budget limits no request.
const IDLE_REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// A request of at least this size is a *bulk* request, which is assumed to be copying a backlog.
const BULK_BYTES: u64 = SMALLEST_REQUEST / 2;
/// The feeds that made the latest this many bulk requests count as competing for the grant, even if
/// they have no request in flight at the moment.
const RECENT_REQUESTS: usize = 12;

/// A poll or a send that counts towards the budget.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacedTransfer {
    pub feed: FeedId,
    /// The bytes of the send, or the expected bytes of the poll's reply.
    pub bytes: u64,
    /// The result of [`InFlightWindow::allowance`] that the feed used as the request's size limit.
    pub allowance: u64,
}

#[derive(Clone, Copy, Debug)]
struct RequestInFlight {
    bytes: u64,
    began_at: Now,
    round: u32,
    /// The shard's bytes in flight when this request began, including the request's own.
    in_flight: u64,
    delay: Option<Duration>,
    kernel_round_trip: Option<Duration>,
    /// Whether the request had to wait, or was large enough that its allowance probably limited it.
    is_limited: bool,
}

/// Admits the requests of one shard on one path, and queues the feeds for which there is no room.
#[derive(Debug)]
pub(crate) struct InFlightWindow {
    grant: Grant,
    /// The requests in flight, keyed by a number that rises with each, so the first is the oldest.
    requests: BTreeMap<u64, RequestInFlight>,
    in_flight: u64,
    /// How many of the requests have at least [`BULK_BYTES`].
    bulk_requests: usize,
    /// The feeds that made the latest bulk requests, with one entry for each request.
    recent_feeds: VecDeque<FeedId>,
    /// The number of different feeds in `recent_bulk_feeds`.
    distinct_feeds: usize,
    queue: FeedQueue,
    /// The feed that has been taken from the queue, until it begins a request.
    turn_of: Option<FeedId>,
    /// The bytes of its allowance that the previous request left unused, because requests consist
    /// of whole batches. The next request may use them, so that the mean size equals the allowance.
    remainder: u64,
    /// No request begins before this time. Requests are staggered, because otherwise they would all
    /// end together and leave the link idle.
    next_begin_at: Option<Millis>,
    /// The number of the latest request permit that the shard has used or declined. When the budget
    /// is too small to divide, a shard needs such a permit for each request.
    used_turn: u32,
    /// The number of the latest request permit that the shard has reported as finished.
    ended_turn: u32,
    /// Whether the controller has already been told that the shard waits for a request permit.
    has_asked_for_turn: bool,
    /// The measurements, not yet reported, of the requests that began in the current round.
    sample: TransferSample,
    /// The measurements of all requests that have ended since the latest report.
    finished: TransferSample,
    /// For the requests in `ended_since_report`, the sum of each one's size multiplied by the bytes
    /// in flight when it began. `mean_bytes_in_flight` is computed from it.
    weighted_in_flight: f64,
    /// The mean number of bytes in flight that was last reported to the controller.
    mean_in_flight: u64,
    reported_at: Millis,
}

/// The feeds that wait for room in the window. Feeds with a small request alternate with feeds that
/// copy a backlog, so a new message does not wait for every backlog, and neither kind can starve
/// the other.
#[derive(Debug, Default)]
struct FeedQueue {
    small: VecDeque<FeedId>,
    bulk: VecDeque<FeedId>,
    members: BTreeSet<FeedId>,
    /// Whether the feed that was served last had a small request.
    served_small: bool,
}

impl FeedQueue {
    fn len(&self) -> usize {
        self.members.len()
    }

    fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    fn push(&mut self, feed: FeedId, wanted_bytes: u64) {
        let line = if wanted_bytes < BULK_BYTES { &mut self.small } else { &mut self.bulk };
        if self.members.insert(feed) {
            line.push_back(feed);
        }
    }

    fn pop(&mut self) -> Option<FeedId> {
        self.served_small = !self.small.is_empty() && (!self.served_small || self.bulk.is_empty());
        let line = if self.served_small { &mut self.small } else { &mut self.bulk };
        line.pop_front().inspect(|feed| _ = self.members.remove(feed))
    }
}

impl InFlightWindow {
    pub fn new(grant: Grant) -> InFlightWindow {
        InFlightWindow {
            grant,
            requests: BTreeMap::new(),
            in_flight: 0,
            bulk_requests: 0,
            recent_feeds: VecDeque::new(),
            distinct_feeds: 0,
            queue: FeedQueue::default(),
            turn_of: None,
            remainder: 0,
            next_begin_at: None,
            used_turn: 0,
            ended_turn: 0,
            has_asked_for_turn: false,
            finished: TransferSample::default(),
            weighted_in_flight: 0.0,
            mean_in_flight: 0,
            sample: TransferSample::default(),
            reported_at: Millis(0),
        }
    }

    pub fn grant(&self) -> &Grant {
        &self.grant
    }

    pub fn handle_grant(&mut self, grant: Grant) {
        if grant.round != self.grant.round {
            self.sample = TransferSample::default();
        }
        self.has_asked_for_turn &= grant.turn == self.grant.turn;
        self.grant = grant;
    }

    /// Returns whether the feed may begin a request now. If it may not, it joins the queue. A
    /// request is always admitted if the bytes in flight, including its own, stay below
    /// `MIN_BULK_REQUEST_BYTES`.
    pub fn admit(&mut self, feed: FeedId, wanted_bytes: u64) -> bool {
        let is_next = self.queue.is_empty() || self.turn_of == Some(feed);
        if (is_next && self.has_room()) || self.in_flight.saturating_add(wanted_bytes) < BULK_BYTES
        {
            return true;
        }
        self.queue.push(feed, wanted_bytes);
        false
    }

    pub fn is_queued(&self, feed: FeedId) -> bool {
        self.queue.members.contains(&feed)
    }

    /// Returns the size limit in bytes for the next request, which is an equal part of the grant
    /// for each competing request. `side_by_side` is the number of requests that the calling feed
    /// could make concurrently.
    pub fn allowance(&self, side_by_side: usize) -> u64 {
        let competitors = (self.bulk_requests + self.queue.len() + 1).max(self.distinct_feeds);
        let competitors = competitors.max(side_by_side) as u64;
        let requests =
            competitors.min(requests_within(self.grant.bytes, self.grant.efficient_request));
        let even_part = (self.grant.bytes / requests).max(SMALLEST_REQUEST);
        even_part + self.remainder.min(even_part / 2)
    }

    /// Whether another request may begin. The size of that request is not considered, so that a
    /// message of any size can pass. The grant may therefore be exceeded by up to one request.
    fn has_room(&self) -> bool {
        if let Some(turn) = self.grant.turn {
            return turn != self.used_turn;
        }
        let mean_size = self.in_flight / self.requests.len().max(1) as u64;
        self.next_begin_at.is_none()
            && self.in_flight + mean_size.min(self.grant.bytes) / 4 < self.grant.bytes
    }

    /// Records that a request is being sent. `number` identifies it in later calls, and must be
    /// greater than the number of every earlier request.
    pub fn begin(&mut self, now: Now, number: u64, transfer: PacedTransfer) {
        let PacedTransfer { feed, bytes, allowance } = transfer;
        let fills_allowance = bytes >= allowance / 3;
        let has_waited = self.turn_of.take_if(|waiter| *waiter == feed).is_some();
        if fills_allowance {
            self.remainder = allowance.saturating_sub(bytes);
        }
        self.in_flight += bytes;
        if self.in_flight >= BULK_BYTES {
            self.used_turn = self.grant.turn.unwrap_or(self.used_turn);
        }
        if bytes >= BULK_BYTES {
            self.bulk_requests += 1;
            self.note_competitor(feed);
            // Delay the next request in proportion to this one's share of the grant.
            let part = (bytes as f64 / self.grant.bytes.max(1) as f64).min(0.5);
            let at = now.mono + self.grant.spread.mul_f64(part);
            self.next_begin_at = Some(at).filter(|at| *at > now.mono);
        }
        let request = RequestInFlight {
            bytes,
            began_at: now,
            round: self.grant.round,
            in_flight: self.in_flight,
            delay: None,
            kernel_round_trip: None,
            is_limited: has_waited || fills_allowance,
        };
        self.requests.insert(number, request);
    }

    fn note_competitor(&mut self, feed: FeedId) {
        self.distinct_feeds += usize::from(!self.recent_feeds.contains(&feed));
        self.recent_feeds.push_back(feed);
        if self.recent_feeds.len() > RECENT_REQUESTS
            && let Some(oldest) = self.recent_feeds.pop_front()
        {
            self.distinct_feeds -= usize::from(!self.recent_feeds.contains(&oldest));
        }
    }

    /// Records that the first byte of a poll's reply has arrived. The time until then is the poll's
    /// delay: one round trip, without the time to transfer the reply.
    pub fn handle_first_byte(&mut self, now: Now, number: u64) {
        if let Some(request) = self.requests.get_mut(&number) {
            request.delay.get_or_insert(now.since(request.began_at));
        }
    }

    /// Records that a poll's reply is complete. A short reply arrives in one piece, so the time of
    /// its last byte also serves as the poll's delay.
    pub fn handle_last_byte(&mut self, now: Now, number: u64) {
        if self.requests.get(&number).is_some_and(|request| request.bytes < BULK_BYTES) {
            self.handle_first_byte(now, number);
        }
    }

    /// Records the time until the first byte of a poll's reply, which the caller has measured
    /// itself.
    pub fn handle_delay(&mut self, number: u64, delay: Duration) {
        self.requests.entry(number).and_modify(|request| request.delay = Some(delay));
    }

    /// Records the round-trip time that TCP measured during a send, which serves as the send's
    /// delay.
    pub fn handle_round_trip(&mut self, number: u64, round_trip: TcpRoundTrip) {
        if let Some(request) = self.requests.get_mut(&number) {
            request.delay = Some(round_trip.smoothed);
            request.kernel_round_trip = Some(round_trip.least);
        }
    }

    /// Removes a finished request from the window. A failed request is not measured, because its
    /// timing says nothing about the path.
    pub fn end(&mut self, now: Now, number: u64, has_succeeded: bool) {
        if let Some(request) = self.remove(number).filter(|_| has_succeeded) {
            self.record(now, request);
        }
    }

    fn remove(&mut self, number: u64) -> Option<RequestInFlight> {
        let request = self.requests.remove(&number)?;
        self.in_flight -= request.bytes;
        self.bulk_requests -= usize::from(request.bytes >= BULK_BYTES);
        Some(request)
    }

    fn record(&mut self, now: Now, request: RequestInFlight) {
        let RequestInFlight { bytes, in_flight, delay, kernel_round_trip, is_limited, .. } =
            request;
        let latency = now.since(request.began_at);
        let transfer = FinishedTransfer { bytes, latency, delay, kernel_round_trip };
        self.finished.record(transfer);
        self.finished.was_limited |= is_limited;
        self.weighted_in_flight += bytes as f64 * in_flight as f64;
        if request.round == self.grant.round {
            self.sample.record(transfer);
            self.sample.was_limited |= is_limited;
        }
    }

    /// Returns the next waiting feed, if there is room for it. The feed must begin its request
    /// before the next call, or it loses its turn. Overdue requests are removed from the window
    /// first.
    pub fn poll_turn(&mut self, now: Now) -> Option<FeedId> {
        self.turn_of = None;
        self.next_begin_at.take_if(|at| *at <= now.mono);
        while self.overdue_at().is_some_and(|at| at <= now.mono)
            && let Some(&number) = self.requests.keys().next()
            && let Some(overdue) = self.remove(number)
        {
            self.record(now, overdue);
        }
        if !self.queue.is_empty() && self.has_room() {
            self.turn_of = self.queue.pop();
        }
        self.turn_of
    }

    /// The time at which [`InFlightWindow::poll_turn`] should be called again, because it may find
    /// room then even if no request has ended.
    pub fn poll_timeout(&self) -> Option<Millis> {
        let next_begin_at = self.next_begin_at.filter(|_| !self.queue.is_empty());
        [next_begin_at, self.overdue_at()].into_iter().flatten().min()
    }

    /// The time at which the oldest request becomes overdue. Returns `None` unless a feed or
    /// another shard may be waiting for that request to end.
    fn overdue_at(&self) -> Option<Millis> {
        let is_awaited = !self.queue.is_empty() || self.used_turn != self.ended_turn;
        let oldest = self.requests.values().next().filter(|_| is_awaited)?;
        // On a saturated path, a request that is many times larger than the grant takes that many
        // times longer, so its deadline is extended accordingly.
        let grants = if self.grant.is_full { oldest.bytes / self.grant.bytes } else { 1 };
        Some(oldest.began_at.mono + self.grant.overdue_after * grants.clamp(1, 64) as u32)
    }

    /// Returns the report for the controller, if one is due. Call it after
    /// [`InFlightWindow::poll_turn`] has returned `None`. While the budget limits nothing, no
    /// report is sent until `MIN_REQUEST_BYTES` bytes have been transferred.
    pub fn poll_report(&mut self, now: Millis) -> Option<TransferReport> {
        // The controller sends grants only in response to reports, and those stop when a backlog
        // has been copied. The window must therefore clear the outdated saturation flags itself.
        if now.since(self.reported_at) > 2 * self.grant.overdue_after {
            self.grant.is_link_full = false;
            self.grant.is_full &= self.bulk_requests > 0 || !self.queue.is_empty();
        }
        // A request permit that no feed has taken counts as used, so that it passes to the next
        // shard.
        self.used_turn = self.grant.turn.unwrap_or(self.used_turn);
        let is_between_turns = self.in_flight < BULK_BYTES || self.used_turn == self.ended_turn;
        let ends_turn = is_between_turns && self.used_turn != self.ended_turn;
        let wants_turn = is_between_turns && self.grant.turn.is_some() && !self.queue.is_empty();
        let (least_bytes, interval) = match self.finished.was_limited {
            true => (1, self.grant.report_interval),
            false => (SMALLEST_REQUEST, IDLE_REPORT_INTERVAL),
        };
        let has_news =
            self.finished.bytes >= least_bytes as f64 && now.since(self.reported_at) >= interval;
        if !(has_news || ends_turn || (wants_turn && !self.has_asked_for_turn)) {
            return None;
        }
        let finished = std::mem::take(&mut self.finished);
        if finished.bytes > 0.0 {
            let weighted = std::mem::take(&mut self.weighted_in_flight);
            self.mean_in_flight = (weighted / finished.bytes) as u64;
        }
        if ends_turn {
            self.ended_turn = self.used_turn;
        }
        // Ask for a request permit only once, because the controller remembers which shards are
        // waiting.
        let is_new_wish = wants_turn && !std::mem::replace(&mut self.has_asked_for_turn, true);
        self.reported_at = now;
        Some(TransferReport {
            round: self.grant.round,
            sample: std::mem::take(&mut self.sample),
            in_flight: self.mean_in_flight,
            finished,
            ended_turn: self.ended_turn,
            wants_turn: is_new_wish,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pacing::{Direction, PathController};
    use crate::time::UnixMicros;

    fn at(millis: u64) -> Now {
        Now { mono: Millis(millis), wall: UnixMicros(millis * 1000) }
    }

    fn window_of(bytes: u64) -> InFlightWindow {
        let first = PathController::new(Direction::Write, 1).grant(Millis(0), 0);
        InFlightWindow::new(Grant { bytes, ..first })
    }

    fn begin(window: &mut InFlightWindow, number: u64, bytes: u64) {
        let transfer = PacedTransfer { feed: FeedId(0), bytes, allowance: window.allowance(4) };
        window.begin(at(0), number, transfer);
    }

    #[test]
    fn a_message_above_the_budget_goes_alone_and_a_small_request_is_served_first() {
        let mut window = window_of(100_000);
        assert!(window.admit(FeedId(0), 5_000_000));
        begin(&mut window, 1, 5_000_000);
        assert!(!window.admit(FeedId(1), 1_000_000));
        assert!(!window.admit(FeedId(2), 100));
        assert_eq!(window.poll_turn(at(10)), None);

        window.end(at(20), 1, true);
        assert!(!window.admit(FeedId(0), 5_000_000), "others have waited longer");
        let order: Vec<_> = std::iter::from_fn(|| window.poll_turn(at(20))).collect();
        assert_eq!(order, [FeedId(2), FeedId(1), FeedId(0)]);
    }

    #[test]
    fn small_requests_that_always_return_starve_neither_each_other_nor_a_backlog() {
        let mut queue = FeedQueue::default();
        let wanted = |feed: FeedId| if feed.0 == 0 { 1_000_000 } else { 100 };
        (0..4).map(FeedId).for_each(|feed| queue.push(feed, wanted(feed)));
        let turns =
            std::iter::from_fn(|| queue.pop().inspect(|feed| queue.push(*feed, wanted(*feed))));
        assert_eq!(turns.take(6).map(|feed| feed.0).collect::<Vec<_>>(), [1, 0, 2, 0, 3, 0]);
    }

    #[test]
    fn a_request_without_an_answer_stops_holding_up_the_others() {
        let mut window = window_of(100_000);
        begin(&mut window, 1, 100_000);
        assert!(!window.admit(FeedId(1), 100_000));
        let overdue_at = window.poll_timeout().unwrap();
        assert_eq!(window.poll_turn(at(overdue_at.0 - 1)), None);
        assert_eq!(window.poll_turn(at(overdue_at.0)), Some(FeedId(1)));
        window.end(at(10_000), 1, false);
        assert_eq!((window.in_flight, window.bulk_requests), (0, 0));
    }

    #[test]
    fn requests_that_end_with_whole_batches_use_their_allowance_on_average() {
        let (mut window, batch) = (window_of(1_500_000), 139_000);
        let mut total = 0;
        for number in 0..100 {
            let allowance = window.allowance(4);
            begin(&mut window, number, allowance / batch * batch);
            window.end(at(1), number, true);
            total += allowance / batch * batch;
        }
        assert!(total.abs_diff(100 * 375_000) < batch, "{total}");
    }
}
