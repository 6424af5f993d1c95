//! Reads the ranges of one partition's backlog side by side, over the connections of a
//! [`ReadPool`](super::read_pool::ReadPool), and hands them to the reader in order.
//!
//! A range decides nothing. It begins one message early, and counts only if that message equals
//! the last one that the reader has accepted. Any other range is dropped, and the feed's own poll
//! reads that part again. Gaps, holes, bad records and other histories are therefore found as
//! they are without ranges.

use std::collections::VecDeque;
use std::time::Duration;

use super::parts::Parts;
use super::read_pool::{ConnectionDemand, ConnectionQuota};
use crate::config::MaxConnections;
use crate::iggy_wire::{PollFrom, Reply, Request, ServerError};
use crate::ingest::iggy::Fetched;
use crate::pacing::RANGE_BYTES;
use crate::shard::event::{ConnId, Failure, Ticket};
use crate::shard::pipeline::conns::{ConnOptions, Side, UPSTREAM_CONNECTIONS};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::Purpose;
use crate::status::bottleneck::LONG_PATH;
use crate::status::reason;
use crate::time::Millis;

/// One message of each range is read twice, so a range of large messages grows to hold the first
/// number, and is not worth reading below the second.
const USUAL_COUNT: u64 = 16;
const LEAST_COUNT: u32 = 4;
/// A connection is opened for every so many ranges of backlog, of [`RANGE_BYTES`] or less.
const RANGES_PER_LOGIN: u64 = 4;
/// No range is requested for this long after one was useless.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Range {
    /// The offsets that it is expected to add.
    offsets: std::ops::Range<u64>,
    asked_at: Millis,
    /// As booked in the shard's budget.
    bytes: u64,
    state: State,
}

impl Range {
    fn has_arrived(&self) -> bool {
        matches!(self.state, State::Arrived(_))
    }

    fn is_answered_by(&self, reply: Option<Ticket>) -> bool {
        matches!(self.state, State::InFlight(ticket) if Some(ticket) == reply)
    }
}

#[derive(Debug)]
enum State {
    InFlight(Ticket),
    Arrived(Box<Fetched>),
}

/// A range that is about to be requested.
#[derive(Debug)]
struct NextRange {
    /// Its place among the ranges.
    index: usize,
    offsets: std::ops::Range<u64>,
    /// The memory to reserve for it.
    bytes: u64,
    is_repeat: bool,
    /// The bytes that the path allows one request.
    allowance: u64,
    /// How many ranges of its size have not been requested yet.
    backlog: u64,
}

#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    pub max_connections: MaxConnections,
    /// In the order of their offsets. A late range is here twice, until one of its replies arrives.
    ranges: VecDeque<Range>,
    /// Dropped ranges whose replies are still due, with their booked bytes.
    dropped: Vec<(Ticket, u64)>,
    paused_until: Millis,
    /// The latest attempt to request a range found no room in the budget.
    pub lacks_memory: bool,
}

impl ReadAhead {
    /// Whether `max_upstream_connections` leaves none for ranges.
    pub fn is_off(&self) -> bool {
        self.max_connections.0 <= UPSTREAM_CONNECTIONS
    }

    /// Where the first range begins. The feed's own poll ends there.
    pub fn start(&self) -> Option<u64> {
        self.ranges.front().map(|range| range.offsets.start)
    }

    /// The feed leaves the copy phase, which abandons its requests and releases all its memory.
    pub fn stop(&mut self) {
        *self = ReadAhead { max_connections: self.max_connections, ..ReadAhead::default() };
    }

    /// Drops every range.
    pub fn clear(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) {
        while let Some(range) = self.ranges.pop_front() {
            self.drop_range(parts, ctx, range);
        }
    }

    fn drop_range(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, range: Range) {
        match range.state {
            State::InFlight(ticket) => self.dropped.push((ticket, range.bytes)),
            State::Arrived(_) => ctx.budget.release_ahead(&mut parts.buffers.polls, range.bytes),
        }
    }

    /// Hands the range at the cursor to the writer. Returns false if none has arrived.
    pub fn join(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> bool {
        let (now, cursor) = (ctx.now.mono, parts.reader.cursor());
        while let Some(passed) = self.ranges.pop_front_if(|range| range.offsets.end <= cursor) {
            self.drop_range(parts, ctx, passed);
        }
        let is_due = |it: &mut Range| it.offsets.start <= cursor && it.has_arrived();
        let Some(Range { state: State::Arrived(fetched), bytes, .. }) =
            self.ranges.pop_front_if(is_due)
        else {
            return false;
        };
        let Some(run) = parts.reader.join(*fetched) else {
            ctx.budget.release_ahead(&mut parts.buffers.polls, bytes);
            self.paused_until = now + PAUSE;
            return true;
        };
        ctx.budget.joined(&mut parts.buffers.polls, bytes, run.next_offset());
        if parts.writer.is_empty() {
            parts.health.moved(now);
        }
        parts.writer.push(run);
        if parts.reach_primary(parts.up) {
            parts.report(ctx, reason::RUNNING, "");
        }
        ctx.wake(Some(now));
        true
    }

    /// Requests the late ranges again and then the next ones, as far as the path, the connections
    /// and the memory allow. Returns whether the feed reads over several connections.
    pub fn request(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> bool {
        self.lacks_memory = false;
        if !self.may_request(parts, ctx) {
            return false;
        }
        let path = parts.path_for(ctx, Purpose::Poll);
        let (now, connections) = (ctx.now.mono, ctx.conns.paths.connections(path));
        let mut quota = None;
        loop {
            let allowance = ctx.conns.paths.allowance(path, connections);
            let is_full = ctx.conns.paths.is_full(path);
            let Some(next) = self.next_range(parts, allowance, is_full) else { break };
            let most = self.max_connections.0;
            let quota =
                *quota.get_or_insert_with(|| ctx.read_pool.quota(now, parts.id, connections, most));
            if quota.pooled == 0 || !self.request_range(parts, ctx, next, quota) {
                break;
            }
        }
        let has_pool = || ctx.conns.pooled(&parts.plan.key).any(|conn| ctx.conns.is_up(conn));
        quota.is_none_or(|quota| quota.pooled > 0) && has_pool()
    }

    /// The first late range, or else the next one of the backlog. On a full path every range is
    /// late, and a second request would only take the place of a first.
    fn next_range(&self, parts: &Parts, allowance: u64, is_full: bool) -> Option<NextRange> {
        let most = parts.reader.count_within(allowance, is_full);
        if most < USUAL_COUNT / 2 {
            // The repeated message would take too much of a link that allows so little.
            return None;
        }
        let (count, bytes) = parts.reader.range_size(range_bytes(parts), most);
        let last = self.ranges.back().map_or(0, |range| range.offsets.end);
        let start = last.max(parts.reader.asked_until());
        let backlog = parts.reader.end().saturating_sub(start) / u64::from(count);
        let arrivals = self.ranges.iter().map(|range| (range.offsets.start, range.has_arrived()));
        if let Some(late) = first_late(arrivals).filter(|_| !is_full) {
            let Range { offsets, bytes, .. } = &self.ranges[late];
            let (index, offsets, bytes) = (late + 1, offsets.clone(), *bytes);
            return Some(NextRange { index, offsets, bytes, is_repeat: true, allowance, backlog });
        }
        let (index, offsets) = (self.ranges.len(), start..start + u64::from(count));
        (backlog > 0).then_some(NextRange {
            index,
            offsets,
            bytes,
            is_repeat: false,
            allowance,
            backlog,
        })
    }

    /// Returns false if the range has to wait.
    fn request_range(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        next: NextRange,
        quota: ConnectionQuota,
    ) -> bool {
        let NextRange { index, offsets, bytes, is_repeat, allowance, backlog } = next;
        let now = ctx.now.mono;
        if !is_repeat && !self.has_place(quota.per_feed) {
            ctx.read_pool.handle_shortage(now, quota);
            return false;
        }
        // A new range also leaves room for the second request of a late one.
        let room = if is_repeat { bytes } else { 2 * bytes };
        self.lacks_memory = !ctx.budget.has_room_ahead(&parts.buffers.polls, room);
        let count = offsets.end - offsets.start + 1;
        let expected = count.saturating_mul(parts.reader.likely_message_size());
        let path = parts.path_for(ctx, Purpose::Poll);
        if self.lacks_memory || !ctx.conns.paths.admit(path, parts.id, expected) {
            return false;
        }
        let (feed, source, cluster) = (parts.id, &parts.plan.key, &parts.plan.from);
        let demand = ConnectionDemand {
            options: ConnOptions { feed, source, side: Side::Upstream, cluster, node: None },
            backoff: &parts.backoff,
            own: parts.up,
            quota,
            worth: usize::try_from(backlog / RANGES_PER_LOGIN).unwrap_or(usize::MAX),
        };
        let Some(conn) = ctx.read_pool.take(now, ctx.conns, demand) else {
            ctx.read_pool.handle_shortage(now, quota);
            return false;
        };
        ctx.budget.reserve_ahead(&mut parts.buffers.polls, bytes);
        let name = parts.topic.upstream.clone();
        let poll = Request::Poll {
            stream: name.stream,
            topic: name.topic,
            partition: parts.partition,
            from: PollFrom::Offset(offsets.start - 1),
            count: u32::try_from(count).unwrap_or(u32::MAX),
        };
        parts.prepare_poll(ctx, conn, expected);
        parts.request_range(ctx, conn, poll, bytes);
        parts.begin_transfer(ctx, path, expected, allowance);
        let state = State::InFlight(parts.latest_ticket());
        self.ranges.insert(index, Range { offsets, asked_at: now, bytes, state });
        true
    }

    /// Ranges that have arrived wait for a slow one, while its neighbours read on.
    fn has_place(&self, share: usize) -> bool {
        let in_flight = self.ranges.iter().filter(|it| !it.has_arrived()).count();
        in_flight < share && self.ranges.len() < 2 * share
    }

    fn may_request(&self, parts: &Parts, ctx: &Ctx<'_>) -> bool {
        let is_far = parts.rtt.poll_size.delay().is_some_and(|delay| delay >= LONG_PATH);
        is_far
            && !ctx.conns.slot(parts.up).is_near
            && !self.is_off()
            && parts.reader.range_size(range_bytes(parts), u64::MAX).0 >= LEAST_COUNT
            && ctx.now.mono >= self.paused_until
    }

    /// Whether the reply that is being delivered belongs to a range, and not to the feed's poll.
    pub fn awaits_reply(&self, ctx: &Ctx<'_>) -> bool {
        let answered = ctx.conns.answered_ticket();
        self.dropped.iter().any(|(ticket, _)| Some(*ticket) == answered)
            || self.ranges.iter().any(|range| range.is_answered_by(answered))
    }

    /// Takes the reply to a range. After a failure, the feed's own poll meets and reports it.
    pub fn handle_reply(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        reply: Result<Reply, Failure>,
    ) {
        if let Err(Failure::Refused(code)) = reply
            && (ServerError { code }).is_unauthenticated()
        {
            ctx.conns.close_slot(conn, ctx.out);
        }
        let (polls, answered) = (&mut parts.buffers.polls, ctx.conns.answered_ticket());
        if let Some(index) = self.dropped.iter().position(|(ticket, _)| Some(*ticket) == answered) {
            return ctx.budget.release_ahead(polls, self.dropped.swap_remove(index).1);
        }
        let is_answered = |range: &Range| range.is_answered_by(answered);
        let index = self.ranges.iter().position(is_answered).expect("a reply has a request");
        let range = &mut self.ranges[index];
        let arrived = match reply {
            Ok(Reply::Polled(polled)) if polled.partition == parts.partition => {
                let (time, bytes) = (range.asked_at..ctx.now.mono, polled.body_len());
                let fetched = Fetched::new(&parts.reader, time, polled, ctx.reply_scan.take());
                fetched.map(|it| (range.bytes.min(bytes + it.overhead()), it))
            }
            _ => None,
        };
        let Some((bytes, fetched)) = arrived else {
            ctx.budget.release_ahead(polls, range.bytes);
            self.ranges.remove(index);
            self.paused_until = ctx.now.mono + PAUSE;
            return;
        };
        ctx.budget.release_ahead(polls, range.bytes - bytes);
        ctx.read_pool.handle_reply(conn, ctx.now.mono.since(range.asked_at));
        (range.bytes, range.state) = (bytes, State::Arrived(Box::new(fetched)));
        let offsets = range.offsets.clone();
        let repeated = self.ranges.iter().position(|it| it.offsets == offsets && !it.has_arrived());
        if let Some(range) = repeated.and_then(|index| self.ranges.remove(index)) {
            self.drop_range(parts, ctx, range);
        }
    }
}

/// The size of a range on a path that allows any size.
pub(super) fn range_bytes(parts: &Parts) -> u64 {
    let wanted = RANGE_BYTES.max(parts.reader.message_size().saturating_mul(USUAL_COUNT));
    wanted.min(parts.plan.max_batch_bytes.into())
}

/// The index of the first range that is worth a second request, given each range's start and
/// whether it has arrived. A loss can leave one connection a hundred times slower than the others,
/// and all of them would wait for it.
fn first_late(ranges: impl ExactSizeIterator<Item = (u64, bool)> + Clone) -> Option<usize> {
    let (count, mut arrived_after) = (ranges.len(), ranges.clone().filter(|it| it.1).count());
    for (index, (start, has_arrived)) in ranges.clone().enumerate() {
        // If the first range has arrived, the feed waits for the destination.
        if (index == 0 && has_arrived) || arrived_after * 3 < count {
            break;
        } else if has_arrived {
            arrived_after -= 1;
        } else if ranges.clone().filter(|it| it.0 == start).count() == 1 {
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
        let late = |text: &str| {
            first_late(text.bytes().map(|it| (it.to_ascii_lowercase().into(), it < b'a')))
        };
        assert_eq!(["aBCdef", "aabCDE", "aaBcDEF"].map(late), [Some(0), Some(2), Some(3)]);
        for text in ["", "abc", "aBcdef", "AbCDEF", "aaBCDE", "aaBCDef"] {
            assert_eq!(late(text), None, "{text}");
        }
    }
}
