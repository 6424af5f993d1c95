//! Decides how much a feed polls, by the size of its next send and by its rate limit.

use super::throttle::PollByteDemand;
use crate::iggy_wire::run::PARTS_MOST;
use crate::ingest::iggy::reader::PollRequest;
use crate::shard::mirror::buffers::FeedBuffers;
use crate::shard::mirror::parts::MirrorFeedComponents;
use crate::shard::mirror::upstream::Upstream;
use crate::shard::pipeline::context::Ctx;

/// The number of bytes to poll for. It grows with the delay to upstream. It is also at least a
/// quarter of the size of a send, so that a few polls fill the next one.
pub(super) fn target_poll_bytes(parts: &MirrorFeedComponents) -> u64 {
    let most = u64::from(parts.config.plan.max_batch_bytes);
    let part = parts.rtt.send_size.bytes().min(most) / 4;
    parts.rtt.poll_size.bytes().max(part).min(most)
}

/// Lowers the message `count` of a poll to what `max_bytes_per_second` allows, or returns `None` if
/// the feed must wait. A feed with the oversize permit never waits here, because it would keep the
/// permit from others.
pub(super) fn rate_limited_message_count(
    upstream: &mut Upstream,
    buffers: &FeedBuffers,
    ctx: &mut Ctx<'_>,
    poll: PollRequest,
    count: u64,
) -> Option<u64> {
    if !upstream.is_throttled() || buffers.has_oversize_permit() {
        return Some(count);
    }
    let reader = upstream.reader();
    let message = upstream.reader().message_size();
    let most = count.min(poll.count.into()).saturating_mul(message).min(poll.reserve);
    let backlog = if reader.knows_end() { reader.end() - reader.cursor() } else { 1 };
    let demand = PollByteDemand {
        max_reply_bytes: most,
        known_backlog_bytes: backlog.saturating_mul(message),
        bytes_per_message: message,
    };
    let admitted = upstream.throttle.admit_poll(ctx.rate_limit_bucket, ctx.now.mono, demand);
    admitted.map(|allowed| allowed.min(count)).map_err(|at| ctx.request_turn_at(Some(at))).ok()
}

/// Charges a reply of `bytes` to `max_bytes_per_second`. One that only confirms the end of the log
/// is not counted, or an idle source could use up its rate limit.
pub(super) fn count_toward_rate_limit(
    upstream: &mut Upstream,
    ctx: &mut Ctx<'_>,
    bytes: u64,
    has_news: bool,
) {
    if upstream.is_throttled() {
        let counted = if has_news { bytes } else { 0 };
        upstream.throttle.handle_reply(ctx.rate_limit_bucket, ctx.now.mono, counted);
    }
}

/// Whether the feed has read enough for its next send, or has a poll in flight.
pub(crate) fn has_read_enough(parts: &MirrorFeedComponents) -> bool {
    // A reply that ends with a whole record may have as little as half of the requested size.
    let size = parts.rtt.send_size.bytes().min(parts.config.plan.max_batch_bytes.into());
    let expected = parts.destination.writer().waiting() + target_poll_bytes(parts).min(size) / 2;
    let most = match expected > size {
        _ if parts.buffers.has_oversize_permit() => 1,
        // Two replies are enough: one that is being sent, and one that is ready for the next send.
        true => 2,
        false => PARTS_MOST,
    };
    parts.upstream.reader().is_waiting() || parts.buffers.poll_reservation.replies() >= most
}
