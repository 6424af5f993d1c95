//! Reads consecutive *ranges* of one partition's backlog at the same time, over the connections of
//! a [`ReadPool`], and hands them to the reader in order.
//!
//! Reading ahead only saves time, and never decides anything. A range begins one message early, and
//! is used only if that message equals the last one that the reader has accepted. Any other range
//! is dropped, and the feed's own poll reads those offsets again. Gaps, holes, bad records and
//! other histories are therefore found in the same way as without ranges.

use std::collections::VecDeque;
use std::time::Duration;

use super::read_pool::{ConnectionDemand, ConnectionQuota, ReadPool};
use crate::config::MaxConnections;
use crate::iggy_client::event::{ConnId, Failure, Ticket};
use crate::iggy_wire::{PollFrom, Reply, Run, ServerError};
use crate::ingest::iggy::reader::{DroppedReply, ReadAheadReply, Reader};
use crate::pacing::{MIN_REQUEST_BYTES, POLLS_PER_CONNECTION, READ_AHEAD_POLL_BYTES};
use crate::shard::mirror::buffers::FeedBuffers;
use crate::shard::mirror::parts::{MirrorFeedComponents, PartitionQuery};
use crate::shard::pipeline::conns::{ConnOptions, UPSTREAM_CONNECTIONS};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::status::bottleneck::LONG_PATH;
use crate::time::Millis;

/// A read-ahead poll of large messages is enlarged to hold this many, because each such poll reads
/// one message twice.
const TARGET_MESSAGES_PER_RANGE: u64 = 16;
/// A read-ahead poll of fewer messages than this is not worth sending.
const MIN_MESSAGES_PER_RANGE: u32 = 4;
/// One connection is opened for every this many read-ahead polls that the backlog needs, because a
/// login is expensive.
const BACKLOG_RANGES_PER_NEW_CONN: u64 = 4;
/// While there are new ranges to request, a range counts as late only if this many have overtaken
/// it. Fewer are usual among connections of different speeds. TCP waits for three packets too.
const MIN_OVERTAKING_RANGES: usize = 3;
/// After a read-ahead poll has failed or its reply was unusable, no new one is sent for this long.
const PAUSE_AFTER_FAILED_RANGE: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct RequestedRange {
    /// The offsets of the new messages that the range should bring.
    offsets: std::ops::Range<u64>,
    requested_at: Millis,
    conn: ConnId,
    /// The bytes that the shard's budget has booked for the range.
    reserved_bytes: u64,
    state: RangeState,
}

impl RequestedRange {
    fn has_arrived(&self) -> bool {
        matches!(self.state, RangeState::Arrived(_))
    }

    fn is_answered_by(&self, reply: Option<Ticket>) -> bool {
        matches!(self.state, RangeState::InFlight(ticket) if Some(ticket) == reply)
    }
}

#[derive(Debug)]
enum RangeState {
    InFlight(Ticket),
    Arrived(Box<ReadAheadReply>),
}

/// A range of offsets that is about to be requested with a read-ahead poll.
#[derive(Debug)]
struct NextRange {
    /// The index at which it will be inserted into [`ReadAhead::ranges`].
    insert_index: usize,
    offsets: std::ops::Range<u64>,
    /// The memory to reserve for it.
    bytes_to_reserve: u64,
    /// Whether this is a second request for a range that is late.
    is_retry_of_late_range: bool,
    /// The bytes that pacing allows for one request.
    max_request_bytes: u64,
    /// How many ranges of this size fit into the part of the backlog that has not been requested
    /// yet.
    unrequested_range_count: u64,
}

#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    pub max_connections: MaxConnections,
    /// The ranges that are in flight or have arrived, in the order of their offsets. A late range
    /// that was requested again is here twice, until one of its replies arrives.
    ranges: VecDeque<RequestedRange>,
    /// The read-ahead polls that are no longer needed but whose replies are still due, with the
    /// bytes reserved for each.
    dropped_ranges_in_flight: Vec<(Ticket, u64)>,
    paused_until: Millis,
    /// Whether the latest attempt to request a range found no room in the shard's budget.
    pub lacks_memory: bool,
}

impl ReadAhead {
    /// Whether `max_upstream_connections` is too low to leave a connection for reading ahead.
    pub fn is_disabled_by_conn_limit(&self) -> bool {
        self.max_connections.0 <= UPSTREAM_CONNECTIONS
    }

    /// The offset at which the first range begins. The feed's own poll must end there.
    pub fn first_range_offset(&self) -> Option<u64> {
        self.ranges.front().map(|range| range.offsets.start)
    }

    /// Forgets all ranges when the feed leaves the copy phase. The feed itself abandons their
    /// requests and releases their memory.
    pub fn stop(&mut self) {
        *self = ReadAhead { max_connections: self.max_connections, ..ReadAhead::default() };
    }

    /// Discards all read-ahead polls. The memory of one that is in flight is released when its
    /// reply arrives.
    pub fn clear(&mut self, buffers: &mut FeedBuffers, ctx: &mut Ctx<'_>) {
        while let Some(range) = self.ranges.pop_front() {
            self.drop_range(buffers, ctx, range);
        }
    }

    fn drop_range(&mut self, buffers: &mut FeedBuffers, ctx: &mut Ctx<'_>, range: RequestedRange) {
        match range.state {
            RangeState::InFlight(ticket) => {
                self.dropped_ranges_in_flight.push((ticket, range.reserved_bytes))
            }
            RangeState::Arrived(_) => {
                ctx.budget.release_read_ahead(&mut buffers.poll_reservation, range.reserved_bytes)
            }
        }
    }

    /// Moves the reader past the range at its cursor, if that has arrived, and returns its new
    /// messages. A range that does not continue the log is dropped.
    pub fn take_next_run(
        &mut self,
        reader: &mut Reader,
        buffers: &mut FeedBuffers,
        ctx: &mut Ctx<'_>,
    ) -> Option<Run> {
        let cursor = reader.cursor();
        while let Some(passed) = self.ranges.pop_front_if(|range| range.offsets.end <= cursor) {
            self.drop_range(buffers, ctx, passed);
        }
        let is_due =
            |range: &mut RequestedRange| range.offsets.start <= cursor && range.has_arrived();
        let RequestedRange { state, reserved_bytes: bytes, .. } =
            self.ranges.pop_front_if(is_due)?;
        let RangeState::Arrived(fetched) = state else { return None };
        let Some(run) = reader.accept_read_ahead_reply(*fetched) else {
            ctx.budget.release_read_ahead(&mut buffers.poll_reservation, bytes);
            self.paused_until = ctx.now.mono + PAUSE_AFTER_FAILED_RANGE;
            return self.take_next_run(reader, buffers, ctx);
        };
        ctx.budget.buffer_read_ahead_reply(&mut buffers.poll_reservation, bytes, run.next_offset());
        Some(run)
    }

    /// Requests the late ranges again and then the next ones, as far as the path, the connections
    /// and the memory allow. Returns whether the feed has any ranges.
    pub fn request_ranges(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> bool {
        self.lacks_memory = false;
        if !self.may_request(parts, ctx) {
            return false;
        }
        let path = parts.path_for(ctx, RequestPurpose::Poll);
        let now = ctx.now.mono;
        let connections = ctx.conns.paced_paths.max_read_connections(path);
        let polls = parallel_polls(parts, ctx);
        let may_cut = ctx.conns.paced_paths.is_path_saturated(path);
        let is_link_full = ctx.conns.paced_paths.is_link_saturated(path);
        // One message of each reply belongs to the range before.
        let poll_limit = ctx.conns.slot(parts.upstream.conn()).capabilities.max_poll_messages;
        let longest = poll_limit.map_or(u64::MAX, |limit| u64::from(limit) - 1);
        let mut quota = None;
        loop {
            let allowance = ctx.conns.paced_paths.max_request_bytes(path, polls);
            let fitting = parts.upstream.reader().messages_fitting_bytes(allowance, may_cut);
            let fitting = fitting.min(longest);
            if fitting < TARGET_MESSAGES_PER_RANGE / 2 {
                // Each range reads one message twice. With so few messages in a range, that would
                // waste too much bandwidth.
                break;
            }
            let Some(next) = self.next_range(parts, allowance, fitting, is_link_full) else {
                if quota.is_none() {
                    ctx.read_pool.withdraw(now, ctx.conns, parts.config.id, parts.upstream.conn());
                }
                break;
            };
            // A feed that has a backlog again takes its connection back from the pool.
            ctx.conns.remove_from_read_pool(parts.upstream.conn());
            let for_long_polls = ctx.conns.extra_slots_with_feeds(&parts.config.plan.key);
            let most = self.max_connections.0.saturating_sub(for_long_polls);
            let quota = *quota.get_or_insert_with(|| {
                ctx.read_pool.register_and_compute_quota(now, parts.config.id, connections, most)
            });
            if !quota.allows_ranges() || !self.request_range(parts, ctx, next, quota) {
                break;
            }
        }
        if let Some(quota) = quota {
            ReadPool::cancel_surplus_logins(ctx.conns, &parts.config.plan.key, quota, ctx.outputs);
        }
        !self.ranges.is_empty()
    }

    /// Chooses the range of offsets to request: the first one whose reply is late, or else the next
    /// `most` messages of the backlog. While the link is fully used, no range is requested twice,
    /// because all are late and the second request would only displace another.
    fn next_range(
        &self,
        parts: &MirrorFeedComponents,
        allowance: u64,
        most: u64,
        is_link_full: bool,
    ) -> Option<NextRange> {
        let (count, bytes) = parts.upstream.reader().size_read_ahead_poll(range_bytes(parts), most);
        let last = self.ranges.back().map_or(0, |range| range.offsets.end);
        // The messages of a dropped reply are left to the feed's own poll, which has room for them.
        let start = last
            .max(parts.upstream.reader().requested_end_offset())
            .max(parts.upstream.reader().dropped_reply().end_offset);
        let backlog = parts.upstream.reader().end().saturating_sub(start) / u64::from(count);
        let arrivals = self.ranges.iter().map(|range| (range.offsets.start, range.has_arrived()));
        let least = if backlog > 0 { MIN_OVERTAKING_RANGES } else { 1 };
        let late = first_late_range_index(arrivals, least).filter(|_| !is_link_full);
        let (insert_index, offsets, bytes_to_reserve) = match late {
            Some(at) => (at + 1, self.ranges[at].offsets.clone(), self.ranges[at].reserved_bytes),
            None if backlog > 0 => (self.ranges.len(), start..start + u64::from(count), bytes),
            None => return None,
        };
        Some(NextRange {
            insert_index,
            offsets,
            bytes_to_reserve,
            is_retry_of_late_range: late.is_some(),
            max_request_bytes: allowance,
            unrequested_range_count: backlog,
        })
    }

    /// Requests one range. Returns false if it has to wait for memory, for pacing or for a
    /// connection.
    fn request_range(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        next: NextRange,
        quota: ConnectionQuota,
    ) -> bool {
        let NextRange { insert_index: index, offsets, bytes_to_reserve: bytes, .. } = next;
        let is_repeat = next.is_retry_of_late_range;
        let backlog = next.unrequested_range_count;
        let now = ctx.now.mono;
        if !is_repeat && !self.has_room_for_range(quota.max_ranges_per_feed) {
            ctx.read_pool.record_conn_shortage(now, quota);
            return false;
        }
        // A new range is requested only if memory remains for requesting a late range a second
        // time.
        let room = if is_repeat { bytes } else { 2 * bytes };
        self.lacks_memory =
            !ctx.budget.has_room_to_read_ahead(&parts.buffers.poll_reservation, room);
        let count = offsets.end - offsets.start + 1;
        let expected = count.saturating_mul(parts.upstream.reader().likely_message_size());
        let path = parts.path_for(ctx, RequestPurpose::Poll);
        if self.lacks_memory
            || !ctx.conns.paced_paths.admit_or_enqueue(path, parts.config.id, expected)
        {
            return false;
        }
        let demand = ConnectionDemand {
            options: ConnOptions::upstream(parts.config.id, &parts.config.plan),
            backoff: &parts.backoff,
            feed_conn: parts.upstream.conn(),
            // A second request would wait behind the first one on the same connection.
            stalled_conn: is_repeat.then(|| self.ranges[index - 1].conn),
            is_feed_stalled: self.ranges.is_empty() && !parts.upstream.reader().is_waiting(),
            can_split_polls: next.max_request_bytes >= 2 * MIN_REQUEST_BYTES,
            quota,
            max_conns_worth_opening: usize::try_from(backlog / BACKLOG_RANGES_PER_NEW_CONN)
                .unwrap_or(usize::MAX),
        };
        let Some(conn) = ctx.read_pool.take_free_conn(now, ctx.conns, demand) else {
            ctx.read_pool.record_conn_shortage(now, quota);
            return false;
        };
        ctx.budget.reserve_read_ahead(&mut parts.buffers.poll_reservation, bytes);
        let from = PollFrom::Offset(offsets.start - 1);
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let query = PartitionQuery::new(RequestPurpose::Poll, from, count);
        parts.request_untimed(ctx, conn, parts.config.poll_request(query), query.purpose, bytes);
        parts.begin_paced_transfer(ctx, path, expected, next.max_request_bytes);
        let state = RangeState::InFlight(parts.latest_request_ticket);
        let range =
            RequestedRange { offsets, requested_at: now, conn, reserved_bytes: bytes, state };
        self.ranges.insert(index, range);
        true
    }

    /// Whether another range may be requested. The feed may have its `share` of ranges in flight,
    /// and one more for a connection that another feed leaves unused. The same number may have
    /// arrived and wait for an earlier range, so that the other connections keep reading while one
    /// is slow.
    fn has_room_for_range(&self, share: usize) -> bool {
        let in_flight = self.ranges.iter().filter(|range| !range.has_arrived()).count();
        in_flight <= share && self.ranges.len() < 2 * (share + 1)
    }

    /// The size to which the feed's own poll is limited while its backlog is read in ranges. Larger
    /// polls of many feeds would take the memory that the ranges need.
    pub fn own_poll_bytes(&self, parts: &MirrorFeedComponents, ctx: &Ctx<'_>) -> Option<u64> {
        let reader = parts.upstream.reader();
        let bytes = range_bytes(parts);
        let backlog = (reader.end() - reader.cursor()).saturating_mul(reader.message_size());
        let reads_ranges = backlog > bytes && self.may_request(parts, ctx);
        (reads_ranges || !self.ranges.is_empty()).then_some(bytes)
    }

    fn may_request(&self, parts: &MirrorFeedComponents, ctx: &Ctx<'_>) -> bool {
        let is_far = parts.rtt.poll_size.delay().is_some_and(|delay| delay >= LONG_PATH);
        is_far
            && !ctx.conns.slot(parts.upstream.conn()).is_near
            && !self.is_disabled_by_conn_limit()
            && parts.upstream.reader().size_read_ahead_poll(range_bytes(parts), u64::MAX).0
                >= MIN_MESSAGES_PER_RANGE
            && ctx.now.mono >= self.paused_until
    }

    /// Whether the reply that is being delivered belongs to a range, and not to the feed's poll.
    pub fn is_reply_for_range(&self, ctx: &Ctx<'_>) -> bool {
        let answered = ctx.conns.ticket_being_delivered();
        self.dropped_ranges_in_flight.iter().any(|(ticket, _)| Some(*ticket) == answered)
            || self.ranges.iter().any(|range| range.is_answered_by(answered))
    }

    /// Handles the reply to a range. A failed range is dropped silently: the feed's own poll reads
    /// the same offsets, and reports the failure if it recurs.
    pub fn handle_reply(
        &mut self,
        (partition, reader): (u32, &mut Reader),
        buffers: &mut FeedBuffers,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        reply: Result<Reply, Failure>,
    ) {
        match reply {
            Ok(_) => ctx.conns.proven(conn),
            Err(Failure::Refused(code)) if (ServerError { code }).is_unauthenticated() => {
                ctx.conns.close_slot(conn, ctx.outputs);
            }
            Err(_) => {}
        }
        let polls = &mut buffers.poll_reservation;
        let answered = ctx.conns.ticket_being_delivered();
        if let Some(index) =
            self.dropped_ranges_in_flight.iter().position(|(ticket, _)| Some(*ticket) == answered)
        {
            let (_, bytes) = self.dropped_ranges_in_flight.swap_remove(index);
            return ctx.budget.release_read_ahead(polls, bytes);
        }
        let is_answered = |range: &RequestedRange| range.is_answered_by(answered);
        let index = self.ranges.iter().position(is_answered).expect("a reply has a request");
        let range = &mut self.ranges[index];
        let arrived = match reply {
            Ok(Reply::Polled(polled)) if polled.partition == partition => {
                let time = range.requested_at..ctx.now.mono;
                let bytes = polled.body_len();
                let fetched =
                    ReadAheadReply::new(reader, time, polled, ctx.reply_verification.take());
                fetched.map(|fetched| {
                    (range.reserved_bytes.min(bytes + fetched.memory_overhead_bytes()), fetched)
                })
            }
            Err(Failure::TooLarge { size }) => {
                let dropped = DroppedReply { end_offset: range.offsets.end, bytes: size.into() };
                reader.expect_reply(dropped);
                None
            }
            _ => None,
        };
        let Some((bytes, fetched)) = arrived else {
            ctx.budget.release_read_ahead(polls, range.reserved_bytes);
            self.ranges.remove(index);
            self.paused_until = ctx.now.mono + PAUSE_AFTER_FAILED_RANGE;
            return;
        };
        ctx.budget.release_read_ahead(polls, range.reserved_bytes - bytes);
        ctx.read_pool.handle_reply(conn, ctx.now.mono.since(range.requested_at));
        range.reserved_bytes = bytes;
        range.state = RangeState::Arrived(Box::new(fetched));
        let offsets = range.offsets.clone();
        let repeated =
            self.ranges.iter().position(|other| other.offsets == offsets && !other.has_arrived());
        if let Some(range) = repeated.and_then(|index| self.ranges.remove(index)) {
            self.drop_range(buffers, ctx, range);
        }
    }
}

/// The number of polls that the feed's own connection and the read pool can carry at once. The
/// connections of other feeds, and one that cannot log in, must not count: the feed could not use
/// their part of the pacing budget, which would stay unused when it has the last backlog.
pub(crate) fn parallel_polls(parts: &MirrorFeedComponents, ctx: &Ctx<'_>) -> usize {
    let path = parts.path_for(ctx, RequestPurpose::Poll);
    let own = parts.upstream.conn();
    let pooled = ctx.conns.read_pool_slots(&parts.config.plan.key);
    let connections = 1 + pooled.filter(|conn| *conn != own && ctx.conns.is_up(*conn)).count();
    connections.min(ctx.conns.paced_paths.max_read_connections(path)) * POLLS_PER_CONNECTION
}

/// The bytes that one read-ahead poll asks for, before pacing limits them. Half a record is added,
/// because the poll is then rounded down to whole records. Otherwise a range would have only one
/// record of just over 1 MiB, and the server would read two to answer it, because of the overlap.
fn range_bytes(parts: &MirrorFeedComponents) -> u64 {
    let reader = parts.upstream.reader();
    let wanted = (READ_AHEAD_POLL_BYTES + reader.record_bytes().min(READ_AHEAD_POLL_BYTES) / 2)
        .max(reader.message_size().saturating_mul(TARGET_MESSAGES_PER_RANGE));
    wanted.min(parts.config.plan.max_batch_bytes.into())
}

/// The index of the first range that is worth a second request, given each range's start and
/// whether it has arrived. Packet loss can leave one connection a hundred times slower than the
/// others, and all of them would wait for it. At least `min_overtaking` later ranges must have
/// arrived.
fn first_late_range_index(
    ranges: impl ExactSizeIterator<Item = (u64, bool)> + Clone,
    min_overtaking: usize,
) -> Option<usize> {
    let count = ranges.len();
    let mut arrived_after = ranges.clone().filter(|(_, has_arrived)| *has_arrived).count();
    for (index, (start, has_arrived)) in ranges.clone().enumerate() {
        // If the first range has arrived, the destination is the limit, and a second request would
        // not help.
        if (index == 0 && has_arrived) || arrived_after < min_overtaking.max(count.div_ceil(3)) {
            break;
        } else if has_arrived {
            arrived_after -= 1;
        } else if ranges.clone().filter(|(other, _)| *other == start).count() == 1 {
            return Some(index);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_requested_twice_when_a_third_of_the_ranges_have_overtaken_it() {
        // A letter names a range, and a capital one has arrived.
        let late_behind = |text: &str, least| {
            let range = |letter: u8| (letter.to_ascii_lowercase().into(), letter < b'a');
            first_late_range_index(text.bytes().map(range), least)
        };
        assert_eq!(["aB", "aBCd", "aBCD"].map(|text| late_behind(text, 3)), [None, None, Some(0)]);
        let late = |text| late_behind(text, 1);
        assert_eq!(["aBCdef", "aabCDE", "aaBcDEF"].map(late), [Some(0), Some(2), Some(3)]);
        for text in ["", "abc", "aBcdef", "AbCDEF", "aaBCDE", "aaBCDef"] {
            assert_eq!(late(text), None, "{text}");
        }
    }
}
