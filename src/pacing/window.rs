//! Keeps the requests of one shard on one path within the shard's [`Grant`], and measures them for
//! the controller.
//!
//! A feed first calls [`InFlightWindow::admit_or_enqueue`], then limits the size of its request to
//! [`InFlightWindow::max_request_bytes`], and then calls [`InFlightWindow::begin_request`]. A feed
//! that is not admitted waits in a queue until [`InFlightWindow::pop_admitted_feed`] returns it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::feed_queue::FeedQueue;
use super::sample::{Delivery, TransferReport};
use super::{Grant, MIN_RATE_PERIOD, MIN_REQUEST_BYTES, REQUESTS_PER_BUDGET, is_bulk};
use crate::batch::FeedId;
use crate::time::{Millis, Now};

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
    /// The window's `delivered_bytes` when the request began.
    delivered_before: u64,
    drain_number: Option<u32>,
    was_limited_by_budget: bool,
}

/// Admits the requests of one shard on one path, and queues the feeds for which there is no room.
#[derive(Debug, Default)]
pub(crate) struct InFlightWindow {
    grant: Grant,
    /// The most requests in flight, however small they are.
    max_requests: usize,
    /// The requests in flight, keyed by a number that rises with each, so the first is the oldest.
    requests: BTreeMap<u64, RequestInFlight>,
    bytes_in_flight: u64,
    /// The part of them that belongs to bulk requests.
    bulk_bytes_in_flight: u64,
    /// The bytes of all requests that have been answered.
    delivered_bytes: u64,
    /// How many of the requests are bulk requests.
    bulk_request_count: usize,
    /// The feeds that made the latest bulk requests, with one entry for each request. They count
    /// as competing for the grant, even if they have no request in flight at the moment.
    recent_bulk_feeds: VecDeque<FeedId>,
    /// The number of different feeds in `recent_bulk_feeds`.
    distinct_bulk_feed_count: usize,
    /// For each connection in use, when it has last finished a bulk request.
    used_connections: BTreeMap<usize, Millis>,
    /// The number of requests among which the grant was last divided.
    request_slots: u64,
    waiting_feeds: FeedQueue,
    /// The feed that has been taken from the queue, until it begins a request.
    dequeued_feed: Option<FeedId>,
    /// The bytes of its allowance that the previous request left unused, because requests consist
    /// of whole batches. The next request may use them, so that the mean size equals the allowance.
    unused_allowance_bytes: u64,
    /// No request begins before this time, so that requests are spread over a round trip.
    next_request_allowed_at: Option<Millis>,
    /// The number of the latest permit that the shard has used or declined.
    used_permit: u32,
    /// The number of the latest permit that the shard has reported as finished.
    finished_permit: u32,
    /// Whether the controller has already been told that the shard waits for a permit.
    has_asked_for_permit: bool,
    /// The measurements that have not been reported yet.
    report: TransferReport,
    reported_at: Option<Millis>,
}

impl InFlightWindow {
    pub fn new(grant: Grant) -> InFlightWindow {
        InFlightWindow {
            grant,
            max_requests: usize::MAX,
            request_slots: 1,
            ..InFlightWindow::default()
        }
    }

    /// Limits the number of requests in flight, besides their bytes.
    pub fn with_max_requests(self, max_requests: usize) -> InFlightWindow {
        InFlightWindow { max_requests, ..self }
    }

    pub fn grant(&self) -> &Grant {
        &self.grant
    }

    pub fn handle_grant(&mut self, grant: Grant) {
        self.has_asked_for_permit &= grant.permit == self.grant.permit;
        self.grant = grant;
    }

    /// Returns whether the feed may begin a request now. If it may not, it joins the queue. A
    /// request is always admitted if the bytes in flight, including its own, are fewer than those
    /// of a bulk request.
    pub fn admit_or_enqueue(&mut self, feed: FeedId, wanted_bytes: u64) -> bool {
        let is_next = self.waiting_feeds.is_empty() || self.dequeued_feed == Some(feed);
        if (is_next && self.has_room())
            || !is_bulk(self.bytes_in_flight.saturating_add(wanted_bytes))
        {
            return true;
        }
        self.waiting_feeds.push(feed, wanted_bytes);
        false
    }

    pub fn is_queued(&self, feed: FeedId) -> bool {
        self.waiting_feeds.contains(feed)
    }

    /// Returns the size limit in bytes for the next request, which is an equal part of the grant
    /// for each competing request. `side_by_side` is the number of requests that the calling feed
    /// could make concurrently.
    pub fn max_request_bytes(&mut self, side_by_side: usize) -> u64 {
        if self.grant.drain_number.is_some() {
            return MIN_REQUEST_BYTES;
        }
        let competitors = (self.bulk_request_count + self.waiting_feeds.len() + 1)
            .max(self.distinct_bulk_feed_count)
            .max(side_by_side);
        let Grant { max_bytes_in_flight: share, efficient_request_bytes: efficient, .. } =
            self.grant;
        self.request_slots = share.div_ceil(efficient).min(competitors as u64);
        let even_part = (share / self.request_slots).max(MIN_REQUEST_BYTES);
        even_part + self.unused_allowance_bytes.min(even_part / 2)
    }

    /// Whether another request may begin. The size of that request is not considered, so that a
    /// message of any size can pass. The grant may therefore be exceeded by up to one request.
    fn has_room(&self) -> bool {
        if let Some(permit) = self.grant.permit {
            return permit != self.used_permit;
        }
        let mean_size = self.bytes_in_flight / self.requests.len().max(1) as u64;
        self.next_request_allowed_at.is_none()
            && self.requests.len() < self.max_requests
            && self.bytes_in_flight + mean_size / 2 < self.grant.max_bytes_in_flight
    }

    /// Records that a request is being sent. `number` identifies it in later calls, and must be
    /// greater than the number of every earlier request.
    pub fn begin_request(&mut self, now: Now, number: u64, transfer: PacedTransfer) {
        let PacedTransfer { feed, bytes, allowed_bytes: allowance } = transfer;
        self.dequeued_feed.take_if(|waiter| *waiter == feed);
        if bytes >= allowance / 2 {
            self.unused_allowance_bytes = allowance.saturating_sub(bytes);
        }
        self.bytes_in_flight += bytes;
        if is_bulk(self.bytes_in_flight) {
            self.used_permit = self.grant.permit.unwrap_or(self.used_permit);
        }
        if is_bulk(bytes) {
            self.bulk_request_count += 1;
            self.bulk_bytes_in_flight += bytes;
            self.record_bulk_feed(feed);
            // Requests that begin together also end together, and then leave the link idle for a
            // round trip. So the next one waits in proportion to this one's part of the grant.
            let part = (bytes as f64 / self.grant.max_bytes_in_flight as f64).min(0.5);
            let at = now.mono + self.grant.stagger_period.mul_f64(part);
            self.next_request_allowed_at = Some(at).filter(|at| *at > now.mono);
        }
        // A backlog that uses half of the share could use more. Small requests count only when they
        // fill it, so that the bursts of a mirror that has caught up cause no drains.
        let demand = self.bytes_in_flight + self.bulk_bytes_in_flight.max(bytes);
        let request = RequestInFlight {
            bytes,
            began_at: now,
            delivered_before: self.delivered_bytes,
            drain_number: self.grant.drain_number,
            was_limited_by_budget: demand >= self.grant.max_bytes_in_flight,
        };
        self.requests.insert(number, request);
    }

    fn record_bulk_feed(&mut self, feed: FeedId) {
        self.distinct_bulk_feed_count += usize::from(!self.recent_bulk_feeds.contains(&feed));
        self.recent_bulk_feeds.push_back(feed);
        if self.recent_bulk_feeds.len() > REQUESTS_PER_BUDGET
            && let Some(oldest) = self.recent_bulk_feeds.pop_front()
        {
            self.distinct_bulk_feed_count -= usize::from(!self.recent_bulk_feeds.contains(&oldest));
        }
    }

    /// Removes a finished request from the window. A failed request has no `delivery` and is not
    /// measured, because its timing says nothing about the path.
    pub fn end_request(&mut self, now: Now, number: u64, delivery: Option<Delivery>) {
        let Some(request) = self.requests.remove(&number) else { return };
        self.bytes_in_flight -= request.bytes;
        if is_bulk(request.bytes) {
            self.bulk_request_count -= 1;
            self.bulk_bytes_in_flight -= request.bytes;
        }
        let Some(delivery) = delivery else { return };
        let bytes = delivery.reply_bytes.unwrap_or(request.bytes).max(1);
        // A short reply has taken as much of the budget as was expected. While feeds wait for the
        // budget, the rate counts that size, or it would give a budget too small to sustain it.
        let was_awaited = request.was_limited_by_budget && !self.waiting_feeds.is_empty();
        let charged = if was_awaited { request.bytes } else { 0 };
        self.delivered_bytes += bytes.max(charged);
        let report = &mut self.report;
        let latency = now.since(request.began_at).as_secs_f64();
        report.latency.add(latency, bytes);
        report.min_latency = Some(report.min_latency.map_or(latency, |least| least.min(latency)));
        let delivered = self.delivered_bytes - request.delivered_before;
        report.delivered_meanwhile.add(delivered as f64, bytes);
        if let Some(round_trip) = delivery.tcp_round_trip.filter(|_| is_bulk(bytes)) {
            report.tcp_round_trip.add(round_trip.smoothed.as_secs_f64(), bytes);
            report.tcp_min_round_trip.add(round_trip.minimum.as_secs_f64(), bytes);
        }
        if is_bulk(bytes) {
            self.used_connections.insert(delivery.connection, now.mono);
        }
        if let Some(number) = request.drain_number {
            report.drained_latency = Some((number, latency));
        }
        report.request_slots = report.request_slots.max(self.request_slots);
        report.was_limited_by_budget |= request.was_limited_by_budget;
    }

    /// Returns the next waiting feed, if there is room for it. The feed must begin its request
    /// before the next call, or it loses its turn. Overdue requests are measured as if they had
    /// ended, so that the budget follows a link whose rate has collapsed.
    pub fn pop_admitted_feed(&mut self, now: Now) -> Option<FeedId> {
        self.dequeued_feed = None;
        while self.oldest_request_overdue_at().is_some_and(|at| at <= now.mono)
            && let Some(&number) = self.requests.keys().next()
        {
            self.end_request(now, number, Some(Delivery::default()));
        }
        self.next_request_allowed_at.take_if(|at| *at <= now.mono);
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
        let is_awaited = !self.waiting_feeds.is_empty() || self.used_permit != self.finished_permit;
        let oldest = self.requests.values().next().filter(|_| is_awaited)?;
        // On a saturated path, a request that is many times larger than the grant takes that many
        // times longer, so its deadline is extended accordingly.
        let grants = match self.grant.is_path_saturated {
            true => oldest.bytes / self.grant.max_bytes_in_flight,
            false => 1,
        };
        Some(oldest.began_at.mono + self.grant.request_overdue_after * grants.max(1) as u32)
    }

    /// Returns the report for the controller, if one is due. Call it after
    /// [`InFlightWindow::pop_admitted_feed`] has returned `None`.
    pub fn poll_report(&mut self, now: Millis) -> Option<TransferReport> {
        let age = self.reported_at.map_or(Duration::MAX, |at| now.since(at));
        // The controller sends grants only in response to reports, and those stop when a backlog
        // has been copied. The window must therefore clear the outdated saturation flags itself.
        if age > self.grant.request_overdue_after && self.waiting_feeds.is_empty() {
            self.grant.is_link_saturated = false;
            self.grant.is_path_saturated &= self.bulk_request_count > 0;
        }
        // A permit that no feed has taken counts as used, so that it passes to the next shard.
        self.used_permit = self.grant.permit.unwrap_or(self.used_permit);
        let ends_turn = self.used_permit != self.finished_permit && !is_bulk(self.bytes_in_flight);
        if ends_turn {
            self.finished_permit = self.used_permit;
        }
        // The shard asks only once, because the controller remembers which shards are waiting.
        let wants_permit = self.grant.permit == Some(self.finished_permit)
            && !self.waiting_feeds.is_empty()
            && !std::mem::replace(&mut self.has_asked_for_permit, true);
        if !(ends_turn || wants_permit || self.are_measurements_due(age)) {
            return None;
        }
        self.reported_at = Some(now);
        let finished_permit = self.finished_permit;
        let latency = Duration::from_secs_f64(self.report.latency.get());
        let max_age = (self.grant.request_overdue_after / 2).max(2 * latency);
        self.used_connections.retain(|_, at| now.since(*at) <= max_age);
        let open_connections = self.used_connections.len();
        let measured = std::mem::take(&mut self.report);
        Some(TransferReport { finished_permit, wants_permit, open_connections, ..measured })
    }

    /// A report is due twice in each request's lifetime if the budget may have to change soon. On a
    /// short path with room to spare they are rare, and an idle shard sends none.
    fn are_measurements_due(&self, since_report: Duration) -> bool {
        let TransferReport { latency, drained_latency, was_limited_by_budget, .. } = self.report;
        let is_urgent =
            was_limited_by_budget || (self.bulk_request_count > 0 && self.grant.is_path_long());
        let interval = match is_urgent {
            true => Duration::from_secs_f64(latency.get() / 2.0),
            false => MIN_RATE_PERIOD,
        };
        let has_news = was_limited_by_budget || latency.bytes >= MIN_REQUEST_BYTES;
        drained_latency.is_some() || (has_news && since_report >= interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pacing::PathController;
    use crate::time::UnixMicros;

    fn at(millis: u64) -> Now {
        Now { mono: Millis(millis), wall: UnixMicros(millis * 1000) }
    }

    fn window_of(bytes: u64) -> InFlightWindow {
        let first = PathController::new(1, crate::pacing::Direction::Read).grant(Millis(0), 0);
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

        window.end_request(at(20), 1, Some(Delivery::default()));
        assert!(!window.admit_or_enqueue(FeedId(0), 5_000_000), "others have waited longer");
        let order: Vec<_> = std::iter::from_fn(|| window.pop_admitted_feed(at(20))).collect();
        assert_eq!(order, [FeedId(2), FeedId(1), FeedId(0)]);
    }

    #[test]
    fn small_requests_count_as_limited_only_when_they_fill_the_share() {
        for (count, bytes, is_limited) in [(90, 1_000, false), (99, 1_000, true), (5, 10_000, true)]
        {
            let mut window = window_of(100_000);
            (0..count).for_each(|number| begin(&mut window, number, bytes));
            (0..count).for_each(|it| window.end_request(at(1), it, Some(Delivery::default())));
            assert_eq!(window.report.was_limited_by_budget, is_limited, "{count} of {bytes}");
        }
    }

    #[test]
    fn a_short_reply_counts_for_the_rate_as_expected_only_while_feeds_wait() {
        for (is_awaited, counted) in [(true, 100_000.0), (false, 272.0)] {
            let mut window = window_of(100_000);
            begin(&mut window, 1, 100_000);
            assert!(!is_awaited || !window.admit_or_enqueue(FeedId(1), 100));
            let short = Delivery { reply_bytes: Some(272), ..Delivery::default() };
            window.end_request(at(1_000), 1, Some(short));
            assert_eq!(window.report.bytes_per_second().round(), counted);
        }
    }

    #[test]
    fn tiny_requests_are_limited_by_their_number() {
        let mut window = window_of(1_000_000).with_max_requests(20);
        let admitted = (0..50).take_while(|number| {
            let is_admitted = window.admit_or_enqueue(FeedId(1), 1_000);
            is_admitted.then(|| begin(&mut window, *number, 1_000)).is_some()
        });
        assert_eq!(admitted.count(), 20);
        window.end_request(at(1), 0, Some(Delivery::default()));
        assert_eq!(window.pop_admitted_feed(at(1)), Some(FeedId(1)));
    }

    #[test]
    fn a_request_without_an_answer_stops_holding_up_the_others() {
        let mut window = window_of(100_000);
        begin(&mut window, 1, 100_000);
        assert!(!window.admit_or_enqueue(FeedId(1), 100_000));
        let overdue_at = window.poll_timeout().unwrap();
        assert_eq!(window.pop_admitted_feed(at(overdue_at.0 - 1)), None);
        assert_eq!(window.pop_admitted_feed(at(overdue_at.0)), Some(FeedId(1)));
        window.end_request(at(10_000), 1, None);
        assert_eq!((window.bytes_in_flight, window.bulk_request_count), (0, 0));
    }

    #[test]
    fn requests_that_end_with_whole_batches_use_their_allowance_on_average() {
        let mut window = window_of(1_500_000);
        let batch = 139_000;
        let mut total = 0;
        for number in 0..100 {
            let allowance = window.max_request_bytes(4);
            begin(&mut window, number, allowance / batch * batch);
            window.end_request(at(1), number, Some(Delivery::default()));
            total += allowance / batch * batch;
        }
        assert!(total.abs_diff(100 * 375_000) < batch, "{total}");
    }
}
