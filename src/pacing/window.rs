//! Keeps the requests of one shard on one path within the shard's [`Grant`], and measures them for
//! the controller.
//!
//! A feed first calls [`InFlightWindow::admit_or_enqueue`], then limits the size of its request to
//! [`InFlightWindow::max_request_bytes`], and then calls [`InFlightWindow::begin_request`]. A feed
//! that is not admitted waits in a queue until [`InFlightWindow::pop_admitted_feed`] returns it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::sample::{FinishedTransfer, TransferReport, TransferSample};
use super::{Grant, MIN_REQUEST_BYTES, TcpRoundTrip, requests_fitting_budget};
use crate::batch::FeedId;
use crate::time::{Millis, Now};

/// The minimum time between two reports while the budget limits no request.
const IDLE_REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// A request of at least this size is a *bulk* request, which is assumed to be copying a backlog.
const MIN_BULK_REQUEST_BYTES: u64 = MIN_REQUEST_BYTES / 2;
/// The feeds that made the latest this many bulk requests count as competing for the grant, even if
/// they have no request in flight at the moment.
const RECENT_BULK_REQUEST_COUNT: usize = 12;
/// A ping is due each time that bulk polls have asked for this many bytes, so pings add less than
/// 1 % of traffic.
const POLLED_BYTES_PER_PING: u64 = 64 << 10;

/// A poll or a send that counts towards the budget.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacedTransfer {
    pub feed: FeedId,
    /// The bytes of the send, or the expected bytes of the poll's reply.
    pub bytes: u64,
    /// The result of [`InFlightWindow::max_request_bytes`] that the feed used as the request's size
    /// limit.
    pub allowed_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct RequestInFlight {
    bytes: u64,
    began_at: Now,
    began_in_round: u32,
    /// The shard's bytes in flight when this request began, including the request's own.
    bytes_in_flight_at_start: u64,
    packet_round_trip: Option<Duration>,
    kernel_round_trip: Option<Duration>,
    /// Whether the request had to wait, or was large enough that its allowance probably limited it.
    was_limited_by_budget: bool,
}

/// Admits the requests of one shard on one path, and queues the feeds for which there is no room.
#[derive(Debug)]
pub(crate) struct InFlightWindow {
    grant: Grant,
    /// The requests in flight, keyed by a number that rises with each, so the first is the oldest.
    requests: BTreeMap<u64, RequestInFlight>,
    bytes_in_flight: u64,
    /// How many of the requests have at least [`MIN_BULK_REQUEST_BYTES`].
    bulk_request_count: usize,
    /// The feeds that made the latest bulk requests, with one entry for each request.
    recent_bulk_feeds: VecDeque<FeedId>,
    /// The number of different feeds in `recent_bulk_feeds`.
    distinct_bulk_feed_count: usize,
    waiting_feeds: FeedQueue,
    /// The feed that has been taken from the queue, until it begins a request.
    dequeued_feed: Option<FeedId>,
    /// The bytes of its allowance that the previous request left unused, because requests consist
    /// of whole batches. The next request may use them, so that the mean size equals the allowance.
    unused_allowance_bytes: u64,
    /// The bytes of bulk polls that no ping has been sent for yet.
    polled_bytes_without_ping: u64,
    /// No request begins before this time. Requests are staggered, because otherwise they would all
    /// end together and leave the link idle.
    next_request_allowed_at: Option<Millis>,
    /// The number of the latest request permit that the shard has used or declined. When the budget
    /// is too small to divide, a shard needs such a permit for each request.
    last_used_permit: u32,
    /// The number of the latest request permit that the shard has reported as finished.
    last_finished_permit: u32,
    /// Whether the controller has already been told that the shard waits for a request permit.
    has_asked_for_permit: bool,
    /// The measurements, not yet reported, of the requests that began in the current round.
    begun_in_round: TransferSample,
    /// The measurements of all requests that have ended since the latest report.
    ended_since_report: TransferSample,
    /// For the requests in `ended_since_report`, the sum of each one's size multiplied by the bytes
    /// in flight when it began. `mean_bytes_in_flight` is computed from it.
    byte_weighted_in_flight_sum: f64,
    /// The mean number of bytes in flight that was last reported to the controller.
    mean_bytes_in_flight: u64,
    reported_at: Millis,
}

/// The feeds that wait for room in the window. Feeds with a small request alternate with feeds that
/// copy a backlog, so a new message does not wait for every backlog, and neither kind can starve
/// the other.
#[derive(Debug, Default)]
struct FeedQueue {
    with_small_request: VecDeque<FeedId>,
    with_bulk_request: VecDeque<FeedId>,
    queued_feeds: BTreeSet<FeedId>,
    /// Whether the feed that was served last had a small request.
    was_last_served_small: bool,
}

impl FeedQueue {
    fn len(&self) -> usize {
        self.queued_feeds.len()
    }

    fn is_empty(&self) -> bool {
        self.queued_feeds.is_empty()
    }

    fn push(&mut self, feed: FeedId, wanted_bytes: u64) {
        let line = if wanted_bytes < MIN_BULK_REQUEST_BYTES {
            &mut self.with_small_request
        } else {
            &mut self.with_bulk_request
        };
        if self.queued_feeds.insert(feed) {
            line.push_back(feed);
        }
    }

    fn pop(&mut self) -> Option<FeedId> {
        self.was_last_served_small = !self.with_small_request.is_empty()
            && (!self.was_last_served_small || self.with_bulk_request.is_empty());
        let line = if self.was_last_served_small {
            &mut self.with_small_request
        } else {
            &mut self.with_bulk_request
        };
        line.pop_front().inspect(|feed| _ = self.queued_feeds.remove(feed))
    }
}

impl InFlightWindow {
    pub fn new(grant: Grant) -> InFlightWindow {
        InFlightWindow {
            grant,
            requests: BTreeMap::new(),
            bytes_in_flight: 0,
            bulk_request_count: 0,
            recent_bulk_feeds: VecDeque::new(),
            distinct_bulk_feed_count: 0,
            waiting_feeds: FeedQueue::default(),
            dequeued_feed: None,
            unused_allowance_bytes: 0,
            polled_bytes_without_ping: 0,
            next_request_allowed_at: None,
            last_used_permit: 0,
            last_finished_permit: 0,
            has_asked_for_permit: false,
            ended_since_report: TransferSample::default(),
            byte_weighted_in_flight_sum: 0.0,
            mean_bytes_in_flight: 0,
            begun_in_round: TransferSample::default(),
            reported_at: Millis(0),
        }
    }

    pub fn grant(&self) -> &Grant {
        &self.grant
    }

    pub fn handle_grant(&mut self, grant: Grant) {
        if grant.round_number != self.grant.round_number {
            self.begun_in_round = TransferSample::default();
        }
        self.has_asked_for_permit &=
            grant.request_permit_number == self.grant.request_permit_number;
        self.grant = grant;
    }

    /// Returns whether the feed may begin a request now. If it may not, it joins the queue. A
    /// request is always admitted if the bytes in flight, including its own, stay below
    /// `MIN_BULK_REQUEST_BYTES`.
    pub fn admit_or_enqueue(&mut self, feed: FeedId, wanted_bytes: u64) -> bool {
        let is_next = self.waiting_feeds.is_empty() || self.dequeued_feed == Some(feed);
        if (is_next && self.has_room())
            || self.bytes_in_flight.saturating_add(wanted_bytes) < MIN_BULK_REQUEST_BYTES
        {
            return true;
        }
        self.waiting_feeds.push(feed, wanted_bytes);
        false
    }

    pub fn is_queued(&self, feed: FeedId) -> bool {
        self.waiting_feeds.queued_feeds.contains(&feed)
    }

    /// Returns the size limit in bytes for the next request, which is an equal part of the grant
    /// for each competing request. `side_by_side` is the number of requests that the calling feed
    /// could make concurrently.
    pub fn max_request_bytes(&self, side_by_side: usize) -> u64 {
        let competitors = (self.bulk_request_count + self.waiting_feeds.len() + 1)
            .max(self.distinct_bulk_feed_count);
        let competitors = competitors.max(side_by_side) as u64;
        let requests = competitors.min(requests_fitting_budget(
            self.grant.max_bytes_in_flight,
            self.grant.efficient_request_bytes,
        ));
        let even_part = (self.grant.max_bytes_in_flight / requests).max(MIN_REQUEST_BYTES);
        even_part + self.unused_allowance_bytes.min(even_part / 2)
    }

    /// Whether another request may begin. The size of that request is not considered, so that a
    /// message of any size can pass. The grant may therefore be exceeded by up to one request.
    fn has_room(&self) -> bool {
        if let Some(turn) = self.grant.request_permit_number {
            return turn != self.last_used_permit;
        }
        let mean_size = self.bytes_in_flight / self.requests.len().max(1) as u64;
        self.next_request_allowed_at.is_none()
            && self.bytes_in_flight + mean_size.min(self.grant.max_bytes_in_flight) / 4
                < self.grant.max_bytes_in_flight
    }

    /// Records that a request is being sent. `number` identifies it in later calls, and must be
    /// greater than the number of every earlier request.
    pub fn begin_request(&mut self, now: Now, number: u64, transfer: PacedTransfer) {
        let PacedTransfer { feed, bytes, allowed_bytes: allowance } = transfer;
        let fills_allowance = bytes >= allowance / 3;
        let has_waited = self.dequeued_feed.take_if(|waiter| *waiter == feed).is_some();
        if fills_allowance {
            self.unused_allowance_bytes = allowance.saturating_sub(bytes);
        }
        self.bytes_in_flight += bytes;
        if self.bytes_in_flight >= MIN_BULK_REQUEST_BYTES {
            self.last_used_permit =
                self.grant.request_permit_number.unwrap_or(self.last_used_permit);
        }
        if bytes >= MIN_BULK_REQUEST_BYTES {
            self.bulk_request_count += 1;
            self.record_bulk_feed(feed);
            // Delay the next request in proportion to this one's share of the grant.
            let part = (bytes as f64 / self.grant.max_bytes_in_flight.max(1) as f64).min(0.5);
            let at = now.mono + self.grant.stagger_period.mul_f64(part);
            self.next_request_allowed_at = Some(at).filter(|at| *at > now.mono);
        }
        let request = RequestInFlight {
            bytes,
            began_at: now,
            began_in_round: self.grant.round_number,
            bytes_in_flight_at_start: self.bytes_in_flight,
            packet_round_trip: None,
            kernel_round_trip: None,
            was_limited_by_budget: has_waited || fills_allowance,
        };
        self.requests.insert(number, request);
    }

    fn record_bulk_feed(&mut self, feed: FeedId) {
        self.distinct_bulk_feed_count += usize::from(!self.recent_bulk_feeds.contains(&feed));
        self.recent_bulk_feeds.push_back(feed);
        if self.recent_bulk_feeds.len() > RECENT_BULK_REQUEST_COUNT
            && let Some(oldest) = self.recent_bulk_feeds.pop_front()
        {
            self.distinct_bulk_feed_count -= usize::from(!self.recent_bulk_feeds.contains(&oldest));
        }
    }

    /// Counts a poll of `bytes`, and returns whether a ping should precede it to measure the delay
    /// of a long path.
    ///
    /// Polls of every bulk size need pings. A gateway delivers the first byte of a reply only with
    /// its whole block, and the controller would take that time for a queue. The budget would then
    /// stop growing, although the link is nearly idle.
    pub fn count_poll_towards_ping(&mut self, bytes: u64) -> bool {
        if !self.grant.has_long_round_trip || bytes < MIN_BULK_REQUEST_BYTES {
            return false;
        }
        let polled = self.polled_bytes_without_ping.saturating_add(bytes);
        self.polled_bytes_without_ping = polled % POLLED_BYTES_PER_PING;
        polled >= POLLED_BYTES_PER_PING
    }

    /// Records that the first byte of a poll's reply has arrived. The time until then is the poll's
    /// delay: one round trip, without the time to transfer the reply.
    pub fn handle_first_byte(&mut self, now: Now, number: u64) {
        if let Some(request) = self.requests.get_mut(&number) {
            request.packet_round_trip.get_or_insert(now.since(request.began_at));
        }
    }

    /// Records that a poll's reply is complete. A short reply arrives in one piece, so the time of
    /// its last byte also serves as the poll's delay.
    pub fn handle_last_byte(&mut self, now: Now, number: u64) {
        if self.requests.get(&number).is_some_and(|request| request.bytes < MIN_BULK_REQUEST_BYTES)
        {
            self.handle_first_byte(now, number);
        }
    }

    /// Records the time until the first byte of a poll's reply, which the caller has measured
    /// itself.
    pub fn handle_delay(&mut self, number: u64, delay: Duration) {
        self.requests.entry(number).and_modify(|request| request.packet_round_trip = Some(delay));
    }

    /// Records the round-trip time that TCP measured during a send, which serves as the send's
    /// delay.
    pub fn handle_round_trip(&mut self, number: u64, round_trip: TcpRoundTrip) {
        if let Some(request) = self.requests.get_mut(&number) {
            request.packet_round_trip = Some(round_trip.smoothed);
            request.kernel_round_trip = Some(round_trip.minimum);
        }
    }

    /// Removes a finished request from the window. A failed request is not measured, because its
    /// timing says nothing about the path.
    pub fn end_request(&mut self, now: Now, number: u64, has_succeeded: bool) {
        if let Some(request) = self.remove(number).filter(|_| has_succeeded) {
            self.measure_request(now, request);
        }
    }

    fn remove(&mut self, number: u64) -> Option<RequestInFlight> {
        let request = self.requests.remove(&number)?;
        self.bytes_in_flight -= request.bytes;
        self.bulk_request_count -= usize::from(request.bytes >= MIN_BULK_REQUEST_BYTES);
        Some(request)
    }

    fn measure_request(&mut self, now: Now, request: RequestInFlight) {
        let RequestInFlight {
            bytes,
            bytes_in_flight_at_start: in_flight,
            packet_round_trip: delay,
            kernel_round_trip,
            was_limited_by_budget: is_limited,
            ..
        } = request;
        let latency = now.since(request.began_at);
        let transfer =
            FinishedTransfer { bytes, latency, packet_round_trip: delay, kernel_round_trip };
        self.ended_since_report.add_transfer(transfer);
        self.ended_since_report.was_limited_by_budget |= is_limited;
        self.byte_weighted_in_flight_sum += bytes as f64 * in_flight as f64;
        if request.began_in_round == self.grant.round_number {
            self.begun_in_round.add_transfer(transfer);
            self.begun_in_round.was_limited_by_budget |= is_limited;
        }
    }

    /// Returns the next waiting feed, if there is room for it. The feed must begin its request
    /// before the next call, or it loses its turn. Overdue requests are removed from the window
    /// first.
    pub fn pop_admitted_feed(&mut self, now: Now) -> Option<FeedId> {
        self.dequeued_feed = None;
        self.next_request_allowed_at.take_if(|at| *at <= now.mono);
        while self.oldest_request_overdue_at().is_some_and(|at| at <= now.mono)
            && let Some(&number) = self.requests.keys().next()
            && let Some(overdue) = self.remove(number)
        {
            self.measure_request(now, overdue);
        }
        if !self.waiting_feeds.is_empty() && self.has_room() {
            self.dequeued_feed = self.waiting_feeds.pop();
        }
        self.dequeued_feed
    }

    /// The time at which [`InFlightWindow::pop_admitted_feed`] should be called again, because it
    /// may find room then even if no request has ended.
    pub fn poll_timeout(&self) -> Option<Millis> {
        let next_begin_at = self.next_request_allowed_at.filter(|_| !self.waiting_feeds.is_empty());
        [next_begin_at, self.oldest_request_overdue_at()].into_iter().flatten().min()
    }

    /// The time at which the oldest request becomes overdue. Returns `None` unless a feed or
    /// another shard may be waiting for that request to end.
    fn oldest_request_overdue_at(&self) -> Option<Millis> {
        let is_awaited =
            !self.waiting_feeds.is_empty() || self.last_used_permit != self.last_finished_permit;
        let oldest = self.requests.values().next().filter(|_| is_awaited)?;
        // On a saturated path, a request that is many times larger than the grant takes that many
        // times longer, so its deadline is extended accordingly.
        let grants = if self.grant.is_path_saturated {
            oldest.bytes / self.grant.max_bytes_in_flight
        } else {
            1
        };
        Some(oldest.began_at.mono + self.grant.request_overdue_after * grants.clamp(1, 64) as u32)
    }

    /// Returns the report for the controller, if one is due. Call it after
    /// [`InFlightWindow::pop_admitted_feed`] has returned `None`. While the budget limits nothing,
    /// no report is sent until `MIN_REQUEST_BYTES` bytes have been transferred.
    pub fn poll_report(&mut self, now: Millis) -> Option<TransferReport> {
        // The controller sends grants only in response to reports, and those stop when a backlog
        // has been copied. The window must therefore clear the outdated saturation flags itself.
        if now.since(self.reported_at) > 2 * self.grant.request_overdue_after {
            self.grant.is_link_saturated = false;
            self.grant.is_path_saturated &=
                self.bulk_request_count > 0 || !self.waiting_feeds.is_empty();
        }
        // A request permit that no feed has taken counts as used, so that it passes to the next
        // shard.
        self.last_used_permit = self.grant.request_permit_number.unwrap_or(self.last_used_permit);
        let is_between_turns = self.bytes_in_flight < MIN_BULK_REQUEST_BYTES
            || self.last_used_permit == self.last_finished_permit;
        let ends_turn = is_between_turns && self.last_used_permit != self.last_finished_permit;
        let wants_turn = is_between_turns
            && self.grant.request_permit_number.is_some()
            && !self.waiting_feeds.is_empty();
        let (least_bytes, interval) = match self.ended_since_report.was_limited_by_budget {
            true => (1, self.grant.report_interval),
            false => (MIN_REQUEST_BYTES, IDLE_REPORT_INTERVAL),
        };
        let has_news = self.ended_since_report.bytes >= least_bytes as f64
            && now.since(self.reported_at) >= interval;
        if !(has_news || ends_turn || (wants_turn && !self.has_asked_for_permit)) {
            return None;
        }
        let finished = std::mem::take(&mut self.ended_since_report);
        if finished.bytes > 0.0 {
            let weighted = std::mem::take(&mut self.byte_weighted_in_flight_sum);
            self.mean_bytes_in_flight = (weighted / finished.bytes) as u64;
        }
        if ends_turn {
            self.last_finished_permit = self.last_used_permit;
        }
        // Ask for a request permit only once, because the controller remembers which shards are
        // waiting.
        let is_new_wish = wants_turn && !std::mem::replace(&mut self.has_asked_for_permit, true);
        self.reported_at = now;
        Some(TransferReport {
            round_number: self.grant.round_number,
            begun_in_round: std::mem::take(&mut self.begun_in_round),
            mean_bytes_in_flight: self.mean_bytes_in_flight,
            ended_since_report: finished,
            last_finished_permit: self.last_finished_permit,
            wants_request_permit: is_new_wish,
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
        InFlightWindow::new(Grant { max_bytes_in_flight: bytes, ..first })
    }

    fn begin(window: &mut InFlightWindow, number: u64, bytes: u64) {
        let transfer =
            PacedTransfer { feed: FeedId(0), bytes, allowed_bytes: window.max_request_bytes(4) };
        window.begin_request(at(0), number, transfer);
    }

    #[test]
    fn a_message_above_the_budget_goes_alone_and_a_small_request_is_served_first() {
        let mut window = window_of(100_000);
        assert!(window.admit_or_enqueue(FeedId(0), 5_000_000));
        begin(&mut window, 1, 5_000_000);
        assert!(!window.admit_or_enqueue(FeedId(1), 1_000_000));
        assert!(!window.admit_or_enqueue(FeedId(2), 100));
        assert_eq!(window.pop_admitted_feed(at(10)), None);

        window.end_request(at(20), 1, true);
        assert!(!window.admit_or_enqueue(FeedId(0), 5_000_000), "others have waited longer");
        let order: Vec<_> = std::iter::from_fn(|| window.pop_admitted_feed(at(20))).collect();
        assert_eq!(order, [FeedId(2), FeedId(1), FeedId(0)]);
    }

    #[test]
    fn bulk_polls_of_any_size_get_pings_on_a_long_path() {
        let pings_in_64_polls = |bytes, has_long_round_trip| {
            let grant = Grant { has_long_round_trip, ..*window_of(100_000).grant() };
            let mut window = InFlightWindow::new(grant);
            (0..64).filter(|_| window.count_poll_towards_ping(bytes)).count()
        };
        assert_eq!(pings_in_64_polls(1 << 20, true), 64);
        assert_eq!(pings_in_64_polls(44 << 10, true), 44);
        assert_eq!(pings_in_64_polls(MIN_REQUEST_BYTES, true), 16);
        assert_eq!(pings_in_64_polls(2_000, true), 0, "the polls of a quiet topic");
        assert_eq!(pings_in_64_polls(1 << 20, false), 0, "a short path");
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
        assert!(!window.admit_or_enqueue(FeedId(1), 100_000));
        let overdue_at = window.poll_timeout().unwrap();
        assert_eq!(window.pop_admitted_feed(at(overdue_at.0 - 1)), None);
        assert_eq!(window.pop_admitted_feed(at(overdue_at.0)), Some(FeedId(1)));
        window.end_request(at(10_000), 1, false);
        assert_eq!((window.bytes_in_flight, window.bulk_request_count), (0, 0));
    }

    #[test]
    fn requests_that_end_with_whole_batches_use_their_allowance_on_average() {
        let (mut window, batch) = (window_of(1_500_000), 139_000);
        let mut total = 0;
        for number in 0..100 {
            let allowance = window.max_request_bytes(4);
            begin(&mut window, number, allowance / batch * batch);
            window.end_request(at(1), number, true);
            total += allowance / batch * batch;
        }
        assert!(total.abs_diff(100 * 375_000) < batch, "{total}");
    }
}
