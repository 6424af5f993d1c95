//! Checks, while a feed copies, that the destination returns the messages that it has acked.
//!
//! A server whose disk was full can restart with a damaged segment. It goes on acking and counting
//! messages, and returns the newest from memory. Once it has written them to that segment, which
//! may be hours later, no poll finds them. The feed therefore keeps one acked message as a
//! *sample*, polls it after a while, and then takes the newest one as the next sample. Whenever the
//! server writes, it writes the current sample too.
//!
//! If the poll misses the sample, a lookup of the topic tells whether retention has removed it. If
//! the topic still counts it, the feed polls again, and finally stops.
//!
//! The pause between two samples is short after a resume, which follows every restart of the
//! destination, and then grows. An idle feed has no sample and sends nothing.

use std::ops::ControlFlow::Continue;
use std::time::Duration;

use super::checkpoint::MirrorCheckpoint;
use super::compare::{MAX_COMPARED_BYTES, last_message_len};
use super::parts::{Flow, MirrorFeedComponents, RESUME_RECHECK_DELAY, fail_with_cause};
use crate::iggy_wire::{PollFrom, Polled, Record, Reply, TopicInfo, Verify};
use crate::ingest::history::end_of_empty_reply;
use crate::shard::event::Failure;
use crate::shard::pipeline::conns::{MAX_TOPIC_REPLY_BYTES, topic_lookup_request};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::statefile::control::StopCause;
use crate::statefile::markers::unreadable_copy;
use crate::status::reason;
use crate::time::Millis;

/// The age at which a sample is polled. It doubles from the first to the longest.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// The feed stops when a sample that the destination counts was missing this many times in a row.
const MAX_MISSES: u32 = 3;
/// The bytes of a poll's reply apart from the message's payload and headers.
const REPLY_OVERHEAD_BYTES: u64 = 4096;

#[derive(Debug, Default)]
pub(super) struct ReadBack {
    sample: Option<AckedSample>,
    /// The destination offset from which messages are newer than every earlier sample.
    next_offset: u64,
    pause: Duration,
}

#[derive(Clone, Copy, Debug)]
struct AckedSample {
    /// The message's offset at the destination.
    offset: u64,
    /// The bytes of its payload and headers.
    len: u64,
    /// When the next request about it is to be sent.
    due: Millis,
    /// Whether the latest poll has missed it, so that the next request is a lookup.
    needs_lookup: bool,
    misses: u32,
}

impl ReadBack {
    /// Starts afresh after a resume has found that the destination ends at `end`.
    pub fn starting_at(end: u64) -> ReadBack {
        ReadBack { sample: None, next_offset: end, pause: FIRST_PAUSE }
    }

    /// Takes a sample, or sends the request that is due. With balanced partitions the offsets of
    /// the copies are unknown, so nothing is read back.
    pub fn turn(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) {
        let now = ctx.now.mono;
        if self.sample.is_none() && !parts.config.server_picks_partition() {
            self.take_sample(&parts.checkpoint, now);
        }
        let Some(sample) = &self.sample else { return };
        if now < sample.due {
            return ctx.request_turn_at(Some(sample.due));
        }
        // The reply to either request gives the feed its next turn.
        if parts.destination.writer().is_waiting() || parts.buffers.is_checking_destination() {
            return;
        }
        let limit = match sample.needs_lookup {
            true => MAX_TOPIC_REPLY_BYTES,
            false => sample.len + REPLY_OVERHEAD_BYTES,
        };
        if !ctx.conns.is_up(parts.destination.conn())
            || !parts.buffers.begin_destination_check(ctx, limit)
        {
            ctx.request_turn_at(Some(now + RESUME_RECHECK_DELAY));
        } else if sample.needs_lookup {
            let lookup = topic_lookup_request(&parts.config.topic.downstream);
            parts.request(ctx, lookup, RequestPurpose::ReadBack, limit);
        } else {
            let from = PollFrom::Offset(sample.offset);
            parts.poll_with_limit(ctx, RequestPurpose::ReadBack, from, 1, limit);
        }
    }

    /// Whether a sample was missing, and is about to be polled again.
    pub fn has_missed_sample(&self) -> bool {
        self.sample.is_some_and(|sample| sample.misses > 0)
    }

    /// Takes the last acked message as the sample, if it is new and fits the memory for queries.
    fn take_sample(&mut self, checkpoint: &MirrorCheckpoint, now: Millis) {
        let last = checkpoint.state_entry().last;
        let Some(offset) = last.and_then(|last| checkpoint.map().downstream(last.offset)) else {
            return;
        };
        let len = last_message_len(checkpoint);
        if offset >= self.next_offset && len <= MAX_COMPARED_BYTES {
            let due = now + self.pause;
            self.sample = Some(AckedSample { offset, len, due, needs_lookup: false, misses: 0 });
            self.next_offset = offset + 1;
            self.pause = LONGEST_PAUSE.min(self.pause * 2);
        }
    }

    /// Handles the reply to the poll or the lookup. A failure proves nothing, and ends the sample.
    pub fn handle_reply(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        reply: &Result<Reply, Failure>,
    ) -> Flow {
        parts.buffers.end_destination_check(ctx);
        let Some(sample) = self.sample.take() else { return Continue(()) };
        match reply {
            Ok(Reply::Polled(polled)) if sample.is_missing_from(polled) => {
                self.sample = Some(AckedSample { needs_lookup: true, ..sample });
            }
            Ok(Reply::Topic(Some(info))) if sample.is_counted_in(info, parts, ctx) => {
                let misses = sample.misses + 1;
                if misses == MAX_MISSES {
                    let detail = sample.describe(info, parts);
                    return fail_with_cause(StopCause::Diverged, reason::UNREADABLE_COPY, detail);
                }
                let due = ctx.now.mono + RESUME_RECHECK_DELAY;
                self.sample = Some(AckedSample { due, needs_lookup: false, misses, ..sample });
            }
            _ => {}
        }
        Continue(())
    }
}

impl AckedSample {
    /// Whether the reply lacks the message although the log reaches that far. A shorter log has
    /// lost its tail or was purged, which the next ack or lookup shows. A reply that reports offset
    /// 0 proves nothing, because a server that is starting answers in the same way.
    fn is_missing_from(&self, polled: &Polled) -> bool {
        let Ok(records) = polled.scan(Verify::FramingOnly) else { return false };
        end_of_empty_reply(polled) > self.offset
            && records.first().map(Record::first_offset).is_none_or(|first| first > self.offset)
    }

    /// Whether the topic counts so many messages that this one must be among them. Retention
    /// removes the oldest messages, and lowers the count.
    fn is_counted_in(&self, info: &TopicInfo, parts: &MirrorFeedComponents, ctx: &Ctx<'_>) -> bool {
        let Some(row) = info.partition(parts.config.partition) else { return false };
        let may_count_removed = ctx.conns.may_topic_counts_lag(parts.destination.conn())
            && info.may_have_removed_any(ctx.now.wall);
        info.created_at == parts.checkpoint.state_entry().downstream_created_at
            && !may_count_removed
            && row.end() > self.offset
            && row.messages_count >= row.end() - self.offset
    }

    fn describe(&self, info: &TopicInfo, parts: &MirrorFeedComponents) -> String {
        let (name, partition) = (&parts.config.topic.downstream, parts.config.partition);
        let count = info.partition(partition).map_or(0, |row| row.messages_count);
        unreadable_copy(&format!(
            "{name} partition {partition} counts {count} messages, but a poll does not find the \
             one at offset {}",
            self.offset
        ))
    }
}
