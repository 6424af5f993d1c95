//! Checks, while a feed copies, that the destination returns the messages that it has acked.
//!
//! A server whose disk was full can restart with a damaged segment. It goes on acking and counting
//! messages, and returns the newest from memory. Once it has written them to that segment, which
//! may be hours later, no poll finds them. The feed therefore keeps the newest acked message of
//! each partition that it writes to as a *sample*, polls the samples after a while, and then takes
//! new ones. Whenever the server writes, it writes the current sample too.
//!
//! If the poll misses the sample, a lookup of the topic tells whether retention has removed it. If
//! the topic still counts it, the feed polls again, and finally stops. A sample that needs the
//! oversize permit is polled by a resume, because only then does the feed hold no other message.
//!
//! The pause between two rounds is short after a resume, which follows every restart of the
//! destination, and then grows. An idle feed has no sample and sends nothing.

use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use crate::config::budget::SHARD_RESERVE;
use crate::fanout::verdict::{Circumstances, Evidence, is_counted, judge};
use crate::iggy_client::event::Failure;
use crate::iggy_wire::{PollFrom, Polled, Record, Reply, TopicInfo, Verify};
use crate::ingest::iggy::fingerprint::end_of_empty_reply;
use crate::shard::mirror::copy_state::CopyState;
use crate::shard::mirror::destination::Destination;
use crate::shard::mirror::parts::{
    FeedTransition, Flow, MirrorFeedComponents, PartitionQuery, RESUME_RECHECK_DELAY,
};
use crate::shard::mirror::stop::fail_diverged;
use crate::shard::pipeline::conns::{MAX_TOPIC_REPLY_BYTES, topic_lookup_request};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::statefile::control::Divergence;
use crate::time::Millis;

/// The age at which the samples are polled. It doubles from the first to the longest.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// The feed stops when a sample that the destination counts was missing this many times in a row.
const MAX_MISSES: u32 = 3;
/// The bytes of a poll's reply apart from the message's payload and headers.
const REPLY_OVERHEAD_BYTES: u64 = 4096;
/// The largest sample that is polled with memory from the shard's reserve.
const MAX_BORROWED_BYTES: u64 = SHARD_RESERVE / 2;

#[derive(Debug, Default)]
pub(crate) struct ReadBack {
    /// The samples of this round. The last one is polled first.
    samples: Vec<AckedSample>,
    /// When the next request is to be sent.
    due: Millis,
    /// Whether the latest poll has missed its sample, so that the next request is a lookup.
    needs_lookup: bool,
    pause: Duration,
    /// Whether the current resume only polls a sample, so that the round continues after it.
    pub has_caused_resume: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct AckedSample {
    pub partition: u32,
    /// The message's offset at the destination.
    pub offset: u64,
    /// The bytes of its payload and headers.
    pub len: u64,
    pub misses: u32,
}

impl ReadBack {
    /// Starts afresh, unless the resume has only polled a sample.
    pub fn handle_resumed(&mut self, destination: &mut Destination) {
        if !std::mem::take(&mut self.has_caused_resume) {
            *self = ReadBack { pause: FIRST_PAUSE, ..ReadBack::default() };
            destination.next_samples.clear();
        }
    }

    /// Takes new samples, or sends the request that is due.
    pub fn turn(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Flow {
        let now = ctx.now.mono;
        if self.samples.is_empty() && !parts.destination.next_samples.is_empty() {
            self.samples.extend(std::mem::take(&mut parts.destination.next_samples).into_values());
            self.due = now + self.pause;
            self.pause = LONGEST_PAUSE.min(self.pause * 2);
        }
        let Some(&sample) = self.samples.last() else { return Continue(()) };
        if now < self.due {
            ctx.request_turn_at(Some(self.due));
            return Continue(());
        }
        // The reply to either request gives the feed its next turn.
        if parts.destination.writer().is_waiting() || parts.buffers.is_checking_destination() {
            return Continue(());
        }
        if sample.len > MAX_BORROWED_BYTES {
            self.samples.pop();
            self.has_caused_resume = true;
            ctx.request_turn_at(Some(now));
            return Break(FeedTransition::ReadBackOversize(sample));
        }
        let limit = match self.needs_lookup {
            true => MAX_TOPIC_REPLY_BYTES,
            false => sample.len + REPLY_OVERHEAD_BYTES,
        };
        if !ctx.conns.is_up(parts.destination.conn())
            || !parts.buffers.begin_destination_check(ctx, limit)
        {
            self.due = now + RESUME_RECHECK_DELAY;
            ctx.request_turn_at(Some(self.due));
        } else if self.needs_lookup {
            let lookup = topic_lookup_request(&parts.config.topic.downstream);
            parts.request(ctx, lookup, RequestPurpose::ReadBack, limit);
        } else {
            parts.poll_with_limit(ctx, sample.query(RequestPurpose::ReadBack), limit);
        }
        Continue(())
    }

    /// When the next request is due. A request that is overdue waits for a reply instead.
    pub fn due_after(&self, now: Millis) -> Option<Millis> {
        (!self.samples.is_empty() && self.due > now).then_some(self.due)
    }

    /// Handles the reply to the poll or the lookup. A failure proves nothing, and ends the sample.
    pub fn handle_reply(
        &mut self,
        copy: &CopyState<'_>,
        ctx: &Ctx<'_>,
        reply: &Result<Reply, Failure>,
    ) -> Flow {
        self.needs_lookup = false;
        let Some(sample) = self.samples.pop() else { return Continue(()) };
        match reply {
            Ok(Reply::Polled(polled)) if sample.is_missing_from(polled) => {
                self.needs_lookup = true;
                self.samples.push(sample);
            }
            Ok(Reply::Topic(Some(info))) => {
                if let Some(missed) = sample.judge_miss(info, copy, ctx)? {
                    self.due = ctx.now.mono + RESUME_RECHECK_DELAY;
                    self.samples.push(missed);
                }
            }
            _ => {}
        }
        Continue(())
    }
}

impl AckedSample {
    pub fn query(&self, purpose: RequestPurpose) -> PartitionQuery {
        PartitionQuery::single_message(purpose, PollFrom::Offset(self.offset))
            .in_partition(self.partition)
    }

    /// Whether the reply lacks the message although the log reaches that far. A shorter log has
    /// lost its tail or was purged, which the next ack or lookup shows. A reply that reports offset
    /// 0 proves nothing, because a server that is starting answers in the same way.
    pub fn is_missing_from(&self, polled: &Polled) -> bool {
        let Ok(records) = polled.scan(Verify::FramingOnly) else { return false };
        end_of_empty_reply(polled) > self.offset
            && records.first().map(Record::first_offset).is_none_or(|first| first > self.offset)
    }

    /// Judges a poll that has missed the sample. Stops the feed, or returns the sample if it is to
    /// be polled again.
    pub fn judge_miss(
        self,
        info: &TopicInfo,
        copy: &CopyState<'_>,
        ctx: &Ctx<'_>,
    ) -> Flow<Option<AckedSample>> {
        let AckedSample { partition, offset, .. } = self;
        let may_count_removed = ctx.conns.may_topic_counts_lag(copy.destination.conn())
            && info.may_have_removed_any(ctx.now.wall);
        let is_conclusive = !may_count_removed
            && info.created_at == copy.checkpoint.state_entry().downstream_created_at;
        let row = info.partition(partition).filter(|row| is_conclusive && is_counted(offset, row));
        let Some(row) = row else { return Continue(None) };
        let misses = self.misses + 1;
        let has_lasted = misses == MAX_MISSES;
        let circumstances = Circumstances { has_lasted, ..Circumstances::NO_EXCUSE };
        if !judge(Evidence::Unreadable, circumstances).is_loss() {
            return Continue(Some(AckedSample { misses, ..self }));
        }
        let detail = format!(
            "the destination acks messages that it does not return: {} partition {partition} \
             counts {} messages, but a poll does not find the one at offset {offset}",
            copy.config.topic.downstream, row.messages_count
        );
        fail_diverged(copy.config, Divergence::Unreadable, detail)
    }
}
