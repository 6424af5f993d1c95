//! The step of resume in which a feed with balanced partitions finds the copies that a crash has
//! taken.
//!
//! Such a feed shares the destination's partitions with other writers, so their ends prove nothing.
//! It polls the last message of its newest span ([`AckedSpan`]) in each partition
//! instead. If that message is lost, it tries the span before. Finally the feed's position goes
//! back to the oldest lost span, which may repeat messages that other partitions have kept.
//!
//! [`super::kept_copy`] runs the same check for an exact copy, whose only span is its last message.

use std::ops::ControlFlow::Continue;

use crate::fanout::ensure::durability_problem;
use crate::fanout::verdict::{Circumstances, Evidence, Verdict, judge};
use crate::iggy_wire::{PollFrom, Polled, Record, TopicInfo};
use crate::ingest::iggy::fingerprint::{end_of_empty_reply, fingerprint};
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::copy_state::CopyState;
use crate::shard::mirror::parts::{Flow, PartitionQuery, records_of, report_and_recheck};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::statefile::balanced_acks::{AckedSpan, short_fingerprint};
use crate::status::reason;
use crate::time::{Millis, UnixMicros};

/// The progress of the check. It outlasts the attempts of a resume, but not their connection.
#[derive(Debug, Default)]
pub(crate) struct AckCheck {
    /// The partitions below this one are done, and so are its spans from this offset on.
    done_until: Option<(u32, u64)>,
    /// Whether the next poll, or the one in flight, asks for the partition's oldest message.
    is_polling_oldest: bool,
    /// Since when a message has been missing that a starting server may still return.
    missing_since: Option<Millis>,
    /// The lowest upstream offset in a lost span, with the verdict on that span.
    oldest_loss: Option<(u64, Verdict)>,
    /// Whether a follower's reply must not count as a loss. A resume leaves this unset, because a
    /// false loss then causes only duplicates, which a balanced copy allows.
    pub may_lag: bool,
    /// The partition and offset of a missing message that only a lagging follower would excuse. Its
    /// span has been forgotten, so the caller must take this and report it.
    pub suspected_loss: Option<(u32, u64)>,
}

impl AckCheck {
    /// The poll for the next span, or `None` if no span is left.
    pub fn next_query(&self, checkpoint: &MirrorCheckpoint) -> Option<PartitionQuery> {
        let (partition, AckedSpan { last_offset, .. }) = self.next_span(checkpoint)?;
        let from =
            if self.is_polling_oldest { PollFrom::First } else { PollFrom::Offset(last_offset) };
        let query = PartitionQuery::single_message(RequestPurpose::CompareSaved, from);
        Some(query.in_partition(partition))
    }

    /// Ends the check. Returns the lowest upstream offset in a lost span, and the cause.
    pub fn finish(&mut self) -> Option<(u64, &'static str)> {
        let (position, verdict) = std::mem::take(self).oldest_loss?;
        let cause = match verdict {
            Verdict::Lost => "the destination lost its tail",
            _ => "the destination lost its tail, or an operator removed its messages",
        };
        Some((position, cause))
    }

    /// Handles the reply to the latest poll.
    pub fn handle_reply(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        info: &TopicInfo,
        polled: &Polled,
        may_have_crashed: bool,
    ) -> Flow {
        let Some((partition, span)) = self.next_span(copy.checkpoint) else { return Continue(()) };
        let was_oldest = std::mem::take(&mut self.is_polling_oldest);
        let offset = span.last_offset;
        let row = info.partition(partition);
        let acked_at = UnixMicros(span.acked_at.saturating_mul(1_000_000));
        let may_have_expired = info.may_have_removed_since(acked_at, ctx.now.wall);
        let records = records_of(polled)?;
        let evidence = match records.iter().flat_map(Record::messages).next() {
            None => {
                Evidence::of_empty_poll(offset, end_of_empty_reply(polled), row, may_have_expired)
            }
            Some(message) if message.offset == offset => {
                let is_same = short_fingerprint(&fingerprint(&message)) == span.fingerprint;
                if is_same { Evidence::Returned } else { Evidence::OffsetReused }
            }
            Some(oldest) if was_oldest => Evidence::of_later_message(offset, oldest.offset, row),
            Some(_) => {
                self.is_polling_oldest = true;
                return Continue(());
            }
        };
        let patience = match evidence {
            Evidence::Unwritten => copy.config.plan.reset_grace,
            _ if self.may_lag => {
                copy.config.plan.reset_grace.max(copy.destination.settle_time(ctx))
            }
            _ => copy.destination.settle_time(ctx),
        };
        let circumstances = Circumstances {
            may_have_crashed,
            may_have_expired,
            is_durable: durability_problem(info).is_none(),
            has_lasted: self.missing_since.is_some_and(|at| ctx.now.mono.since(at) >= patience),
            may_lag: self.may_lag,
        };
        let verdict = judge(evidence, circumstances);
        let without_lag = judge(evidence, Circumstances { may_lag: false, ..circumstances });
        if verdict == Verdict::Unknown && without_lag.is_loss() {
            self.suspected_loss = Some((partition, offset));
        }
        self.apply(copy.checkpoint, ctx, (partition, span), verdict)
    }

    fn apply(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        (partition, span): (u32, AckedSpan),
        verdict: Verdict,
    ) -> Flow {
        let AckedSpan { first_upstream_offset: first, last_offset: offset, .. } = span;
        match verdict {
            Verdict::Intact => {}
            Verdict::Pending => {
                self.missing_since.get_or_insert(ctx.now.mono);
                let detail = format!(
                    "partition {partition} of the destination does not return the message that it \
                     acked at offset {offset}"
                );
                return report_and_recheck(reason::DESTINATION_NOT_READY, detail);
            }
            Verdict::Expired | Verdict::Removed | Verdict::Unknown => {
                checkpoint.retain_acks(|id, span| id != partition || span.last_offset > offset);
                checkpoint.mark_changed(ctx);
            }
            Verdict::Lost | Verdict::LostOrRemoved => {
                if self.oldest_loss.is_none_or(|(oldest, _)| first < oldest) {
                    self.oldest_loss = Some((first, verdict));
                }
            }
        }
        self.done_until = Some((partition, if verdict.is_loss() { offset } else { 0 }));
        Continue(())
    }

    fn next_span(&self, checkpoint: &MirrorCheckpoint) -> Option<(u32, AckedSpan)> {
        let (partition, offset) = self.done_until.unwrap_or((0, u64::MAX));
        checkpoint.newest_ack_below(partition, offset)
    }
}
