//! Makes the coming polls of a backlog early, so that one partition can use many connections.
//!
//! Each such poll is a *range*, and begins with the last message of the one before. When the
//! partition's reader wants that very poll, it gets the range's answer instead, and checks the
//! repeated message as always. Reading ahead therefore only saves time, and decides nothing.

use std::collections::{BTreeMap, VecDeque};

use super::io::LinkAnswer;
use super::partition::MIN_POLL_BYTES;
use super::upstream::UpstreamRequest;
use super::window::{PlannedRequest, Purpose, QueuedAnswer};
use crate::iggy_wire::{PollFrom, Request};
use crate::ingest::iggy::reader::COUNT_MOST;
use crate::pacing::READ_AHEAD_POLL_BYTES;

/// A range has at least this many new messages, because it reads one message twice.
const MIN_RANGE_MESSAGES: u64 = 16;
/// Larger messages are not read ahead.
const MAX_MESSAGE_BYTES: u64 = 512 << 10;

/// What a reader knows of its log, when it polls from the last message that it has read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backlog {
    /// The offset of that message.
    pub from: u64,
    pub end: u64,
    pub message_bytes: u64,
}

pub(super) struct Range {
    from: u64,
    pub ticket: u64,
    pub answer: Option<QueuedAnswer>,
}

struct PartitionRanges {
    /// The reader's latest poll, which names the partition.
    poll: Request,
    /// The backlog after the last range.
    unrequested: Backlog,
    ranges: VecDeque<Range>,
    /// The start of a range that has failed. None is planned until the reader has passed it,
    /// because the next ones would probably be too large as well.
    failed_at: Option<u64>,
}

#[derive(Default)]
pub(super) struct ReadAhead {
    /// The partitions with a backlog, each by the request for its own poll.
    partitions: BTreeMap<UpstreamRequest, PartitionRanges>,
}

impl Backlog {
    /// The number of messages after the one that was read.
    pub fn message_count(self) -> u64 {
        self.end.saturating_sub(self.from + 1)
    }
}

impl ReadAhead {
    pub fn has_backlog(&self) -> bool {
        !self.partitions.is_empty()
    }

    /// The bytes of the answers that wait for their turn.
    pub fn held_bytes(&self) -> u64 {
        let ranges = self.partitions.values().flat_map(|partition| &partition.ranges);
        ranges.flat_map(|range| &range.answer).map(|it| it.answer.polled_bytes()).sum()
    }

    /// Ends a reader's poll where the next range begins. If that range is the same poll, the
    /// request needs no memory and no room on the path.
    pub fn fit_poll(&self, poll: UpstreamRequest, request: &mut PlannedRequest) {
        let Some((backlog, partition)) = request.backlog.zip(self.partitions.get(&poll)) else {
            return;
        };
        let Some(next) = partition.ranges.iter().find(|it| it.from >= backlog.from) else { return };
        let count = count_of(&request.call).min(next.from - backlog.from + 1);
        set_offsets(&mut request.call, backlog.from, count);
        request.expected_bytes = request.expected_bytes.min((count - 1) * backlog.message_bytes);
        if next.from == backlog.from {
            request.limit = 0;
        }
    }

    /// Notes a reader's poll. Returns the range that replaces it, if there is one.
    pub fn handle_poll(
        &mut self,
        poll: UpstreamRequest,
        request: &PlannedRequest,
    ) -> Option<Range> {
        let earlier = self.partitions.remove(&poll);
        let backlog = request.backlog?;
        let (mut ranges, requested, failed_at) =
            earlier.map(|it| (it.ranges, it.unrequested.from, it.failed_at)).unwrap_or_default();
        ranges.retain(|range| range.from >= backlog.from);
        let polled = backlog.from + count_of(&request.call) - 1;
        let from = if ranges.is_empty() { polled } else { requested };
        let range = ranges.pop_front_if(|range| range.from == backlog.from);
        let unrequested = Backlog { from, ..backlog };
        if unrequested.message_count() > 0 || !ranges.is_empty() {
            let failed_at = failed_at.filter(|offset| *offset >= backlog.from);
            let partition =
                PartitionRanges { poll: request.call.clone(), unrequested, ranges, failed_at };
            self.partitions.insert(poll, partition);
        }
        range
    }

    /// Plans a range of about `bytes`, for the partition that has the fewest.
    pub fn plan(&self, bytes: u64) -> Option<PlannedRequest> {
        let partitions = self.partitions.iter().filter(|(_, partition)| {
            partition.failed_at.is_none()
                && partition.unrequested.message_count() >= MIN_RANGE_MESSAGES
                && partition.unrequested.message_bytes <= MAX_MESSAGE_BYTES
        });
        let (poll, partition) = partitions.min_by_key(|(_, it)| it.ranges.len())?;
        let backlog = partition.unrequested;
        let fitting = bytes.min(READ_AHEAD_POLL_BYTES) / backlog.message_bytes;
        let count = fitting.clamp(MIN_RANGE_MESSAGES, COUNT_MOST.into());
        let count = count.min(backlog.message_count()) + 1;
        let mut call = partition.poll.clone();
        set_offsets(&mut call, backlog.from, count);
        let expected_bytes = count * backlog.message_bytes;
        Some(PlannedRequest {
            purpose: Purpose::Range(*poll),
            call,
            limit: 2 * expected_bytes.max(MIN_POLL_BYTES),
            expected_bytes,
            backlog: Some(backlog),
        })
    }

    pub fn handle_sent(&mut self, poll: UpstreamRequest, ticket: u64, request: &PlannedRequest) {
        let Some(PartitionRanges { unrequested, ranges, .. }) = self.partitions.get_mut(&poll)
        else {
            return;
        };
        ranges.push_back(Range { from: unrequested.from, ticket, answer: None });
        unrequested.from += count_of(&request.call) - 1;
    }

    /// Keeps the answer to a range. If that has failed, the reader makes the poll itself.
    pub fn handle_answer(&mut self, ticket: u64, answer: QueuedAnswer) {
        let Some(partition) = self.partitions.get_mut(&answer.request) else { return };
        let Some(index) = partition.ranges.iter().position(|it| it.ticket == ticket) else {
            return;
        };
        if matches!(answer.answer, LinkAnswer::Polled(..)) {
            partition.ranges[index].answer = Some(answer);
        } else {
            let failed_at = partition.ranges.remove(index).map(|range| range.from);
            partition.failed_at = partition.failed_at.max(failed_at);
        }
    }

    /// Keeps only the ranges of the polls that are wanted.
    pub fn retain(&mut self, is_wanted: impl Fn(UpstreamRequest) -> bool) {
        self.partitions.retain(|poll, _| is_wanted(*poll));
    }
}

fn count_of(poll: &Request) -> u64 {
    if let Request::Poll { count, .. } = poll { u64::from(*count) } else { 1 }
}

fn set_offsets(poll: &mut Request, first: u64, message_count: u64) {
    if let Request::Poll { from, count, .. } = poll {
        *from = PollFrom::Offset(first);
        *count = u32::try_from(message_count).unwrap_or(u32::MAX);
    }
}
