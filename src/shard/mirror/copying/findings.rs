//! Acts on what the control thread's regular lookups show about a feed's topics.
//!
//! An idle feed sends nothing, so it would not notice by itself that its destination was purged or
//! that another producer writes to it. Where a lookup alone cannot be trusted, the feed checks with
//! a small poll whether the destination is really empty. A *balanced* copy is one whose batches go
//! to the destination's partitions in turn.

use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;

use super::send;
use crate::iggy_client::event::Failure;
use crate::iggy_wire::{PollFrom, Reply};
use crate::shard::mirror::parts::{
    FeedTransition, Flow, MirrorFeedComponents, PartitionQuery, RESUME_RECHECK_DELAY, fail,
};
use crate::shard::mirror::resuming::compare::{MAX_COMPARED_BYTES, last_message_len};
use crate::shard::mirror::stop::UnresolvedStop;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::status::template::ConditionAdvice;
use crate::status::{Condition, reason};
use crate::time::{Millis, Now};

/// The reply limit, in bytes, of a poll that checks whether the destination is empty. The size of a
/// message that the poll may return is added to it.
const EMPTINESS_CHECK_REPLY_BYTES: u64 = 4096;
/// A poll that checks whether the destination is empty starts this many offsets beyond the expected
/// end, so that it returns no message even if sends are appended meanwhile.
const POLL_OFFSETS_BEYOND_END: u64 = 1 << 32;
/// The offset to poll in order to learn a partition's end without reading a message, when no end is
/// known.
const OFFSET_BEYOND_ANY_END: u64 = 1 << 62;

#[derive(Debug, Default)]
pub(crate) struct TopicLookupFindings {
    /// The topic's number of partitions, if a lookup has shown the destination as empty.
    pub empty_topic_partition_count: Option<u32>,
    /// The destination's end offset, if a lookup has shown one.
    pub destination_end_offset: Option<u64>,
    /// Whether a lookup has shown that the destination of a balanced copy has shrunk.
    pub has_destination_shrunk: bool,
    /// The detail to stop with, if the upstream topic is itself a copy of the destination.
    pub mirror_loop_detail: Option<String>,
    /// Describes the mark that a mirror of another topic has left on the destination.
    pub other_mirror_detail: Option<String>,
    /// With balanced partitions, the destination partitions that are yet to be checked for
    /// messages.
    unchecked_partitions: Range<u32>,
    empty_destination_period: Option<EmptyDestinationPeriod>,
}

/// A period in which the destination topic has appeared empty, although messages were copied to it
/// with balanced partitions.
#[derive(Clone, Copy, Debug)]
struct EmptyDestinationPeriod {
    first_seen_empty_at: Millis,
    last_seen_empty_at: Millis,
    /// The feed's position, which has not moved during the period.
    position: u64,
}

impl TopicLookupFindings {
    /// Acts on the findings that have arrived since the feed's last turn, and clears them.
    pub fn apply(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        is_copying: bool,
    ) -> Flow {
        let empty = self.empty_topic_partition_count.take();
        let end = self.destination_end_offset.take();
        if let Some(detail) = self.mirror_loop_detail.take().filter(|_| !ctx.draining) {
            return fail(reason::ECHO, detail);
        }
        if !is_copying {
            return Continue(());
        }
        let is_idle = parts.destination.writer().is_empty()
            && parts.health.time_since_progress(ctx.now.mono) >= RESUME_RECHECK_DELAY;
        let expected_end =
            parts.checkpoint.expected_destination_end().filter(|end| is_idle && *end > 0);
        if let Some((expected_end, partitions)) = expected_end.zip(empty) {
            self.verify_destination_empty(parts, ctx, expected_end, partitions)?;
        }
        end.map_or(Continue(()), |end| send::check_destination_end(parts, end))
    }

    /// Replaces the advice for a destination that another mirror has filled, because appending to
    /// it would stop both mirrors.
    pub fn condition_beside_other_mirror(&self, own: Condition) -> Condition {
        match &self.other_mirror_detail {
            Some(mark) if own.reason == reason::OTHER_MIRROR.code => Condition {
                detail: format!("{}; {mark}", own.detail),
                advice: ConditionAdvice::OfReason(reason::OTHER_MIRROR.advice),
                ..own
            },
            _ => own,
        }
    }

    /// The detail of [`reason::DESTINATION_EMPTY`], as long as lookups keep showing an empty
    /// destination.
    pub fn empty_destination_detail(
        &self,
        parts: &MirrorFeedComponents,
        now: Now,
    ) -> Option<String> {
        let period = self.empty_destination_period(parts, now.mono)?;
        let name = &parts.config.topic.downstream;
        let copied = parts.checkpoint.expected_destination_end()?;
        // Require a second lookup, because a single one may not include a recent ack yet.
        (period.last_seen_empty_at > period.first_seen_empty_at).then(|| {
            format!("destination {name} shows none of the {copied} messages that were copied")
        })
    }

    fn empty_destination_period(
        &self,
        parts: &MirrorFeedComponents,
        now: Millis,
    ) -> Option<EmptyDestinationPeriod> {
        let longest =
            2 * parts.config.plan.discovery_interval + parts.config.plan.to.request_timeout;
        let is_current =
            |period: &EmptyDestinationPeriod| now.since(period.last_seen_empty_at) <= longest;
        self.empty_destination_period
            .filter(is_current)
            .filter(|period| period.position == parts.checkpoint.position())
    }

    /// Records that the destination of a balanced copy shows no message, and returns since when it
    /// has shown none.
    fn record_empty_destination(&mut self, parts: &MirrorFeedComponents, now: Millis) -> Millis {
        let earlier = self.empty_destination_period(parts, now);
        let since = earlier.map_or(now, |period| period.first_seen_empty_at);
        self.empty_destination_period = Some(EmptyDestinationPeriod {
            first_seen_empty_at: since,
            last_seen_empty_at: now,
            position: parts.checkpoint.position(),
        });
        since
    }

    /// Handles a lookup that shows an empty destination. The lookup may not include a recent ack,
    /// so only a resume decides whether the copies are gone. A 0.10 node that has no replica of the
    /// partition always shows it as empty. There the feed first polls the partition's primary for
    /// its end offset, and goes on copying meanwhile.
    fn verify_destination_empty(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        expected_end: u64,
        partitions: u32,
    ) -> Flow {
        if !ctx.conns.may_topic_counts_lag(parts.destination.conn()) {
            if parts.config.is_balanced() {
                self.record_empty_destination(parts, ctx.now.mono);
            }
            return Break(FeedTransition::ResumeAgain);
        }
        if !ctx.conns.is_up(parts.destination.conn()) {
            return Continue(());
        }
        // With balanced partitions the feed writes to all of them, so it checks one after the
        // other.
        if parts.config.is_balanced() {
            if !parts.buffers.is_checking_destination() {
                self.unchecked_partitions = 0..partitions;
                self.check_next_partition(parts, ctx);
            }
            return Continue(());
        }
        // A poll beyond the end returns only the last offset. That is 0 both for an empty log and
        // for a single message, so a single message is read instead.
        let (from, message) = match parts.checkpoint.state_entry().last {
            _ if expected_end > 1 => {
                (PollFrom::Offset(expected_end.saturating_add(POLL_OFFSETS_BEYOND_END)), 0)
            }
            Some(_) => (PollFrom::First, last_message_len(&parts.checkpoint)),
            None => (PollFrom::First, MAX_COMPARED_BYTES),
        };
        if message > MAX_COMPARED_BYTES {
            // Only a resume can get the oversize permit that this message needs.
            return Break(FeedTransition::ResumeAgain);
        }
        if parts.buffers.begin_destination_check(ctx, message + EMPTINESS_CHECK_REPLY_BYTES) {
            let query = PartitionQuery::single_message(RequestPurpose::Tail, from);
            parts.poll_with_limit(ctx, query, message + EMPTINESS_CHECK_REPLY_BYTES);
        } else {
            self.empty_topic_partition_count = Some(partitions);
            ctx.request_turn_at(Some(ctx.now.mono + RESUME_RECHECK_DELAY));
        }
        Continue(())
    }

    /// Polls the next destination partition of a balanced copy to see whether it is empty. If there
    /// is no memory for the reply, the next lookup starts the checks again from the first
    /// partition.
    fn check_next_partition(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) {
        if let Some(partition) = self.unchecked_partitions.next()
            && parts.buffers.begin_destination_check(ctx, EMPTINESS_CHECK_REPLY_BYTES)
        {
            let from = PollFrom::Offset(OFFSET_BEYOND_ANY_END);
            let query = PartitionQuery::single_message(RequestPurpose::Tail, from);
            parts.poll_with_limit(ctx, query.in_partition(partition), EMPTINESS_CHECK_REPLY_BYTES);
        }
    }

    /// Handles the reply to a poll that checks whether the destination is empty. Nothing more is
    /// done if the partition has had messages, or if a send is pending, because its ack will show
    /// the end offset. Otherwise the feed resumes or, with balanced partitions, checks the next
    /// partition.
    pub fn handle_emptiness_check_reply(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        reply: &Result<Reply, Failure>,
    ) -> Flow {
        parts.buffers.end_destination_check(ctx);
        let has_end = match reply {
            Ok(Reply::Polled(polled)) => polled.count > 0 || polled.current_offset > 0,
            _ => false,
        };
        match has_end || !parts.destination.writer().is_empty() {
            true => self.empty_destination_period = None,
            false if !parts.config.is_balanced() => {
                return Break(FeedTransition::ResumeAgain);
            }
            false if reply.is_err() => {}
            false if !self.unchecked_partitions.is_empty() => self.check_next_partition(parts, ctx),
            false => return self.handle_all_partitions_empty(parts, ctx.now.mono),
        }
        Continue(())
    }

    /// Handles a balanced copy whose partitions all report offset 0, and so have had at most one
    /// message each. A server that is starting reports the same, so the copies count as lost only
    /// after `reset_grace`.
    fn handle_all_partitions_empty(&mut self, parts: &MirrorFeedComponents, now: Millis) -> Flow {
        let since = self.record_empty_destination(parts, now);
        let copied = parts.checkpoint.expected_destination_end();
        let lost = copied.filter(|copied| *copied > u64::from(self.unchecked_partitions.end));
        match lost.filter(|_| now.since(since) >= parts.config.plan.reset_grace) {
            Some(copied) => Break(FeedTransition::DestinationEmptied(
                UnresolvedStop::for_purged_destination(&parts.config, copied).detail,
            )),
            None => Continue(()),
        }
    }
}
