//! Keeps the requests of one shard on one path within the shard's [`Grant`], and times them.
//!
//! A feed first calls [`InFlightWindow::admit`], then sizes its request by
//! [`InFlightWindow::allowance`], and then calls [`InFlightWindow::begin`]. A feed that is not
//! admitted waits in a queue, and gets its turn through [`InFlightWindow::poll_turn`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::sample::{FinishedTransfer, TransferReport, TransferSample};
use super::{Grant, SMALLEST_REQUEST, TcpRoundTrip, requests_within};
use crate::batch::FeedId;
use crate::time::{Millis, Now};

/// The time between two reports while the budget limits no request.
const IDLE_REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// A request from this size on is taken to copy a backlog.
const BULK_BYTES: u64 = SMALLEST_REQUEST / 2;
/// The feeds of this many such requests count as competing for the grant.
const RECENT_REQUESTS: usize = 12;

/// A poll or a send that counts towards the budget.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacedTransfer {
    pub feed: FeedId,
    /// The bytes of the send, or the expected bytes of the poll's reply.
    pub bytes: u64,
    /// The [`InFlightWindow::allowance`] by which the request was sized.
    pub allowance: u64,
}

#[derive(Clone, Copy, Debug)]
struct RequestInFlight {
    bytes: u64,
    began_at: Now,
    round: u32,
    /// The bytes in flight when it began, its own included.
    in_flight: u64,
    delay: Option<Duration>,
    kernel_round_trip: Option<Duration>,
    is_limited: bool,
}

#[derive(Debug)]
pub(crate) struct InFlightWindow {
    grant: Grant,
    /// By a number that rises with each request, so the first is the oldest.
    requests: BTreeMap<u64, RequestInFlight>,
    in_flight: u64,
    /// How many of the requests have at least [`BULK_BYTES`].
    bulk_requests: usize,
    /// The feeds of the latest such requests, and how many of them differ.
    recent_feeds: VecDeque<FeedId>,
    distinct_feeds: usize,
    queue: FeedQueue,
    /// The feed that has been taken from the queue, until it begins a request.
    turn_of: Option<FeedId>,
    /// What the previous request left of its allowance, because it ended with a whole batch. The
    /// next one may use it, so that the mean size equals the allowance.
    remainder: u64,
    /// No request begins before this time. See [`Grant::spread`].
    next_begin_at: Option<Millis>,
    /// The latest [`Grant::turn`] that was used or declined, and the latest reported as over.
    used_turn: u32,
    ended_turn: u32,
    /// The controller knows that the shard waits for a turn.
    has_asked_for_turn: bool,
    /// Of the requests that began in the current round.
    sample: TransferSample,
    /// Of all requests since the latest report, and the sum of their bytes times those in flight.
    finished: TransferSample,
    weighted_in_flight: f64,
    /// See [`TransferReport`].
    mean_in_flight: u64,
    reported_at: Millis,
}

/// The feeds that wait for room. Those with a small request and those with a backlog alternate, so
/// a new message does not wait for every backlog, and neither kind can starve the other.
#[derive(Debug, Default)]
struct FeedQueue {
    small: VecDeque<FeedId>,
    bulk: VecDeque<FeedId>,
    members: BTreeSet<FeedId>,
    /// The latest turn went to a small request.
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

    /// Whether the feed may begin a request now. If not, it joins the queue.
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

    /// The most bytes for the next request. The feed could make `side_by_side` requests at once.
    pub fn allowance(&self, side_by_side: usize) -> u64 {
        let competitors = (self.bulk_requests + self.queue.len() + 1).max(self.distinct_feeds);
        let competitors = competitors.max(side_by_side) as u64;
        let requests =
            competitors.min(requests_within(self.grant.bytes, self.grant.efficient_request));
        let even_part = (self.grant.bytes / requests).max(SMALLEST_REQUEST);
        even_part + self.remainder.min(even_part / 2)
    }

    /// The grant may be exceeded by up to one request, so a message of any size can pass.
    fn has_room(&self) -> bool {
        if let Some(turn) = self.grant.turn {
            return turn != self.used_turn;
        }
        let mean_size = self.in_flight / self.requests.len().max(1) as u64;
        self.next_begin_at.is_none()
            && self.in_flight + mean_size.min(self.grant.bytes) / 4 < self.grant.bytes
    }

    /// A request goes out. `number` must exceed that of every earlier one.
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

    /// The first byte of the reply to a poll has arrived. Its delay is one round trip.
    pub fn handle_first_byte(&mut self, now: Now, number: u64) {
        if let Some(request) = self.requests.get_mut(&number) {
            request.delay.get_or_insert(now.since(request.began_at));
        }
    }

    /// The reply to a poll is complete. If it was short, it has arrived in one piece.
    pub fn handle_last_byte(&mut self, now: Now, number: u64) {
        if self.requests.get(&number).is_some_and(|request| request.bytes < BULK_BYTES) {
            self.handle_first_byte(now, number);
        }
    }

    /// Like [`InFlightWindow::handle_first_byte`], for a caller that has measured the delay.
    pub fn handle_delay(&mut self, number: u64, delay: Duration) {
        self.requests.entry(number).and_modify(|request| request.delay = Some(delay));
    }

    /// TCP has measured this round trip while it carried a send.
    pub fn handle_round_trip(&mut self, number: u64, round_trip: TcpRoundTrip) {
        if let Some(request) = self.requests.get_mut(&number) {
            request.delay = Some(round_trip.smoothed);
            request.kernel_round_trip = Some(round_trip.least);
        }
    }

    /// A request has ended. One that has failed says nothing about the path.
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

    /// The next waiting feed, if there is room for it. It must take its turn before the next call.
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

    /// When [`InFlightWindow::poll_turn`] may find room although no request has ended.
    pub fn poll_timeout(&self) -> Option<Millis> {
        let next_begin_at = self.next_begin_at.filter(|_| !self.queue.is_empty());
        [next_begin_at, self.overdue_at()].into_iter().flatten().min()
    }

    /// When the oldest request is overdue, if a feed or another shard may be waiting for it.
    fn overdue_at(&self) -> Option<Millis> {
        let is_awaited = !self.queue.is_empty() || self.used_turn != self.ended_turn;
        let oldest = self.requests.values().next().filter(|_| is_awaited)?;
        // On a full path, a message of many times the grant takes that many times as long.
        let grants = if self.grant.is_full { oldest.bytes / self.grant.bytes } else { 1 };
        Some(oldest.began_at.mono + self.grant.overdue_after * grants.clamp(1, 64) as u32)
    }

    /// The report for the controller, if one is due. Call it after [`InFlightWindow::poll_turn`]
    /// has returned `None`. A trickle of messages is not worth a report.
    pub fn poll_report(&mut self, now: Millis) -> Option<TransferReport> {
        // The controller has no cause to send a new grant after a backlog has ended.
        if now.since(self.reported_at) > 2 * self.grant.overdue_after {
            self.grant.is_link_full = false;
            self.grant.is_full &= self.bulk_requests > 0 || !self.queue.is_empty();
        }
        // A turn that no feed has taken is passed on.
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
        // The controller already has a request that was reported before.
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
