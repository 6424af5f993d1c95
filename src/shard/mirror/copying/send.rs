//! The writing half of the copy phase. It sends one batch at a time (I2), and moves the position
//! when the destination acks the batch at the expected offset (I1).

use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use super::bad_record::{BadRecordCause, BadRecords};
use super::read_back::AckedSample;
use super::staging;
use crate::fanout::dispatch::{Ack, SendLimits};
use crate::iggy_client::event::Failure;
use crate::iggy_wire::encode::send_frame_len;
use crate::iggy_wire::frame::MAX_REQUEST;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::{Batch, Relay, Reply, Request, SendTo, ServerError};
use crate::ingest::iggy::reader::RESERVE_LEAST;
use crate::pacing::is_bulk;
use crate::sabotage::Sabotage;
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::parts::{FeedTransition, Flow, MirrorFeedComponents, fail, retry_later};
use crate::shard::mirror::resuming::compare::last_message_len;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::status::bottleneck::LONG_PATH;
use crate::status::reason;
use crate::time::Millis;

/// A feed with unacked messages counts as making progress for this long after its latest ack.
const MAX_ACK_AGE_FOR_PROGRESS: Duration = Duration::from_secs(2);
/// A feed with at least this backlog moves to a connection that no other busy feed uses. The move
/// costs a resume, but gives the feed a TCP window of its own.
const BACKLOG_BYTES_FOR_OWN_CONN: u64 = 16 << 20;

/// Whether the destination keeps acking the feed's messages. Only such a feed may take more than
/// its own share of the shard's buffers.
pub(crate) fn is_making_progress(parts: &MirrorFeedComponents, now: Millis) -> bool {
    parts.destination.writer().is_empty()
        || (parts.health.time_since_progress(now) < MAX_ACK_AGE_FOR_PROGRESS
            && !parts.destination.is_in_outage())
}

/// Sends the next batch if none is in flight, and stages a later one.
pub(crate) fn turn(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Flow {
    if ctx.commit_lane.failing() || !ctx.conns.is_up(parts.destination.conn()) {
        return Continue(());
    }
    if let Some(next) = parts.destination.writer().next_upstream() {
        check_batch_at_position(&parts.checkpoint, next)?;
        if !staging::complete_next(parts, ctx) {
            send_next(parts, ctx)?;
        }
    } else if Sabotage::WindowOfTwo.is_on() {
        send_next(parts, ctx)?;
    }
    staging::turn(parts, ctx);
    Continue(())
}

/// Sends the next batch over the feed's own connection, as far as pacing allows.
fn send_next(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Flow {
    if has_large_distant_backlog(parts, ctx) {
        parts.destination.leader_mut().claim_conn_for_backlog(ctx)?;
    }
    if awaits_fuller_first_send(parts, ctx.now.mono) {
        ctx.request_turn_at(Some(ctx.now.mono + LONG_PATH));
        return Continue(());
    }
    let path = parts.path_for(ctx, RequestPurpose::Send);
    let unsent_bytes = parts.destination.writer().unsent_bytes();
    if !ctx.conns.paced_paths.admit_or_enqueue(path, parts.config.id, unsent_bytes) {
        return Continue(());
    }
    let allowance = ctx.conns.paced_paths.max_request_bytes(path, 1);
    let overhead = frame_overhead(parts);
    let now = ctx.now.mono;
    // A record that is larger than pacing allows is split only while the link is fully used.
    // Otherwise it is relayed as the producer wrote it.
    let is_saturated = ctx.conns.paced_paths.is_path_saturated(path);
    let cut_at = if is_saturated { allowance as usize } else { usize::MAX };
    let limits = send_limits(parts, ctx, allowance, cut_at);
    let whole_frame = SendLimits { bytes: MAX_REQUEST - overhead, ..limits };
    let writer = parts.destination.writer_mut();
    // Now and then a send has only one message, to measure the network delay. That is not done
    // while feeds wait for memory, because it would delay the acks that free buffers. Nor is it
    // done while the link is fully used, because pacing then decides the size anyway.
    let may_probe = !ctx.budget.has_feeds_awaiting_memory() && !is_saturated;
    let is_probe = parts.rtt.send_size.wants_probe() && may_probe;
    let next = match is_probe {
        true => writer.next_single_message(now, whole_frame),
        false => writer.next(now, limits).or_else(|_| writer.next_single_message(now, whole_frame)),
    };
    match next {
        Ok(None) => ctx.request_turn_at(parts.destination.writer().next_at()),
        Ok(Some(record)) => {
            parts.rtt.send_measures_delay = is_probe || is_first_distant_send(parts);
            let frame_len = overhead + record.len();
            let count = record.count();
            let acked_at = *ctx.source_last_acked_at;
            let partition = parts.destination.begin_send(&parts.config, frame_len, count, acked_at);
            let send = send_request(parts, partition, record);
            parts.request(ctx, send, RequestPurpose::Send, RESERVE_LEAST);
            parts.begin_paced_transfer(ctx, path, frame_len as u64, allowance);
            staging::handle_send(parts, ctx);
        }
        Err(offset) => {
            ctx.request_turn_at(Some(now));
            return reject_oversize_message(&mut parts.bad_records, &parts.checkpoint, offset);
        }
    }
    Continue(())
}

/// The bytes of a send's frame apart from its batch.
pub(super) fn frame_overhead(parts: &MirrorFeedComponents) -> usize {
    let name = &parts.config.topic.downstream;
    send_frame_len(&name.stream, &name.topic, SendTo::Partition(0), 0)
}

/// The limits of a send that merges records up to `allowance`, and splits a record at `cut_at`.
pub(super) fn send_limits(
    parts: &MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    allowance: u64,
    cut_at: usize,
) -> SendLimits {
    // A poll's reply may be slightly larger than the wanted size of a send. The margin avoids a
    // second send for the excess.
    let size = parts.rtt.send_size.bytes().saturating_mul(3) / 2;
    SendLimits {
        bytes: cut_at.min(ctx.send_limit.poll(ctx.now.mono) - frame_overhead(parts)),
        merged: size.min(allowance).min(parts.config.plan.max_batch_bytes.into()) as usize,
        is_far: true,
    }
}

pub(super) fn send_request(parts: &MirrorFeedComponents, partition: u32, record: Relay) -> Request {
    let name = parts.config.topic.downstream.clone();
    Request::Send {
        stream: name.stream,
        topic: name.topic,
        to: SendTo::Partition(partition),
        record,
    }
}

fn reject_oversize_message(
    bad_records: &mut BadRecords,
    checkpoint: &MirrorCheckpoint,
    offset: u64,
) -> Flow {
    let detail = format!("the message at upstream offset {offset} exceeds the maximum frame size");
    bad_records.reject_message(checkpoint, offset, BadRecordCause::TooLarge, detail)
}

fn is_first_distant_send(parts: &MirrorFeedComponents) -> bool {
    parts.rtt.acked_send_count == 0
        && parts.rtt.min_round_trip().is_some_and(|time| time >= LONG_PATH)
}

/// Whether the first send of a backlog to a distant destination waits a moment for more messages.
///
/// The first poll brings a single message, and a nearby upstream answers the second long before the
/// destination could ack. Linux also derives a receiver's largest window from the memory that its
/// first full packet takes, and a lone packet can halve that window for the connection's lifetime.
fn awaits_fuller_first_send(parts: &MirrorFeedComponents, now: Millis) -> bool {
    let reader = parts.upstream.reader();
    is_first_distant_send(parts)
        && !is_bulk(parts.destination.writer().unsent_bytes())
        && reader.reported_end() > reader.cursor()
        && parts.health.time_since_progress(now) < LONG_PATH
}

/// Whether the feed has a large backlog for a distant destination; see
/// [`BACKLOG_BYTES_FOR_OWN_CONN`].
fn has_large_distant_backlog(parts: &MirrorFeedComponents, ctx: &Ctx<'_>) -> bool {
    let backlog = parts.upstream.reader().end().saturating_sub(parts.checkpoint.position());
    backlog.saturating_mul(parts.upstream.reader().message_size()) >= BACKLOG_BYTES_FOR_OWN_CONN
        && !ctx.conns.slot(parts.destination.conn()).is_near
        && parts.rtt.send_size.delay().is_some_and(|delay| delay >= LONG_PATH)
        && !parts.upstream.is_throttled()
}

/// Handles the reply to the send in flight, or its failure.
pub(crate) fn handle_reply(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    reply: Result<Reply, Failure>,
) -> Flow {
    // An ack at an unexpected offset leaves the copy phase, which ends staging too.
    staging::handle_outcome(parts, ctx, matches!(reply, Ok(Reply::Sent { .. })));
    match reply {
        Ok(Reply::Sent { base_offset }) => handle_ack(parts, ctx, base_offset),
        Err(Failure::Refused(code)) => handle_refusal(parts, ctx, code),
        Err(Failure::TimedOut) => Break(FeedTransition::SendUnanswered("no answer in time")),
        Err(Failure::Lost) => {
            parts.checkpoint.record_error("outcome of a send is unknown: the connection ended");
            parts.destination.handle_lost_reply();
            Break(FeedTransition::ResumeAgain)
        }
        Ok(_) | Err(Failure::TooLarge { .. } | Failure::Malformed(_)) => {
            Break(FeedTransition::SendUnanswered("the answer cannot be read"))
        }
    }
}

fn handle_ack(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    base_offset: Option<u64>,
) -> Flow {
    let ack = match base_offset {
        _ if !parts.config.is_balanced() => parts.destination.writer_mut().confirmed(base_offset),
        None => Ack::Unknown,
        Some(_) if !parts.destination.writer().is_waiting() => return Continue(()),
        Some(_) => {
            parts.destination.writer_mut().confirmed_anywhere().map_or(Ack::Unknown, Ack::Done)
        }
    };
    match ack {
        Ack::Done(batch) => record_acked_batch(parts, ctx, &batch, base_offset.unwrap_or(0)),
        Ack::Unknown => Break(FeedTransition::SendUnanswered("an empty confirmation")),
        Ack::Diverged { expected: 0, confirmed: 1 }
            if parts.checkpoint.missing_only_message().is_some() =>
        {
            parts.checkpoint.record_only_message_expired();
            Break(FeedTransition::ResumeAgain)
        }
        Ack::Diverged { expected, confirmed: 0 } => {
            Break(FeedTransition::DestinationEmptied(format!(
                "destination {} partition {} was purged: it assigned offset 0, expected {expected}",
                parts.config.topic.downstream, parts.config.partition
            )))
        }
        Ack::Diverged { expected, confirmed } => {
            let seen = format!("the destination assigned offset {confirmed}, expected {expected}");
            Break(if confirmed > expected {
                FeedTransition::DestinationAhead(format!("{seen}: another producer writes to it"))
            } else {
                FeedTransition::DestinationBehind(format!(
                    "{seen}: it lost messages that preceded this batch"
                ))
            })
        }
    }
}

/// Records that the destination has acked `batch` at `base_offset`, and frees its memory.
fn record_acked_batch(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    batch: &Batch,
    base_offset: u64,
) -> Flow {
    check_batch_at_position(&parts.checkpoint, batch.first_offset())?;
    parts.checkpoint.advance(ctx, batch);
    let partition = parts.destination.latest_partition();
    let len = last_message_len(&parts.checkpoint);
    let offset = base_offset.saturating_add(u64::from(batch.count()).saturating_sub(1));
    let sample = AckedSample { partition, offset, len, misses: 0 };
    parts.destination.next_samples.insert(partition, sample);
    parts.checkpoint.record_balanced_ack(ctx, batch.first_offset(), partition, offset);
    parts.rtt.handle_ack(batch.records(), batch.len() as u64);
    // A refusal has kept the status from becoming `Running`, and no further poll may follow.
    let was_refusing = parts.destination.is_refusing();
    parts.destination.handle_ack(ctx, &parts.config.plan.key);
    parts.health.record_progress(ctx.now.mono);
    parts.health.clear_failures();
    *ctx.source_last_acked_at = Some(ctx.now.mono);
    ctx.budget.acked(&mut parts.buffers.poll_reservation, batch.next_offset());
    parts.buffers.release_unused_permit(ctx, parts.upstream.reader().is_waiting());
    let was_in_outage = parts.destination.end_outage();
    if was_in_outage || was_refusing || parts.health.has_reason(reason::NOT_ACCEPTED) {
        parts.set_status(ctx, reason::RUNNING, "");
    }
    Continue(())
}

/// Checks the destination's `end` from a topic lookup against the position, to notice another
/// producer. The check is left out while messages are queued or in flight, because the offset in
/// their ack reveals another producer too.
pub(crate) fn check_destination_end(parts: &MirrorFeedComponents, end: u64) -> Flow {
    let is_conclusive =
        parts.destination.writer().is_empty() && parts.checkpoint.missing_only_message().is_none();
    match parts.checkpoint.expected_destination_end() {
        Some(expected_end) if is_conclusive && end > expected_end => {
            Break(FeedTransition::DestinationAhead(format!(
                "the destination ends at offset {end}, expected {expected_end}: another producer \
                 writes to it, or a former owner sent after its lease expired"
            )))
        }
        _ => Continue(()),
    }
}

/// Stops the feed unless the batch at upstream offset `found` begins at the position (I1). Going on
/// would leave messages out or repeat them.
fn check_batch_at_position(checkpoint: &MirrorCheckpoint, found: u64) -> Flow {
    let position = checkpoint.position();
    if found == position {
        return Continue(());
    }
    let detail = format!("the next batch begins at upstream offset {found}, expected {position}");
    fail(reason::OUT_OF_ORDER, detail)
}

fn handle_refusal(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>, code: u32) -> Flow {
    let error = ServerError { code };
    if error.is_unknown_outcome() && !Sabotage::RetryOfUnknown.is_on() {
        return Break(FeedTransition::SendUnanswered(
            "the server could not confirm the commit (57)",
        ));
    }
    if error.is_not_accepted() || error.is_unknown_outcome() {
        return handle_not_accepted(parts, ctx);
    }
    let (first, next, _) = parts.destination.writer().outstanding().unwrap_or_default();
    parts.destination.writer_mut().put_back();
    match code {
        _ if error.is_unauthenticated() => {
            parts.checkpoint.record_error(format!("the session is gone ({code})"));
            parts.destination.close(ctx);
            Continue(())
        }
        ServerError::UNAUTHORIZED => {
            let name = &parts.config.topic.downstream;
            let lacking = Right::Send.lacking(&name.stream, &name.topic);
            retry_later(reason::UNAUTHORIZED, format!("sending to the destination: {lacking}"))
        }
        _ if error.needs_lookup() => retry_later(
            reason::WAITING_DESTINATION,
            format!("the destination was not found (code {code})"),
        ),
        _ => {
            let last = next.saturating_sub(1);
            let what = format!("upstream offsets {first} to {last} with {error}");
            let detail = format!("the destination refused {what}");
            let (cause, flow) = match (error.is_bad_record(), error.is_too_large()) {
                (true, _) => (BadRecordCause::Refused, fail(reason::BAD_RECORD, detail.clone())),
                (_, true) => {
                    let frame_len = parts.destination.latest_frame_len() as u64;
                    parts.rtt.send_size.handle_too_large(frame_len);
                    (BadRecordCause::TooLarge, retry_later(reason::BATCH_REFUSED, detail.clone()))
                }
                _ => return retry_later(reason::SEND_REFUSED, detail),
            };
            if !parts.bad_records.may_skip {
                return flow;
            }
            // The batch is sent again in halves until the bad message is found.
            let half = u32::try_from((next - first) / 2).unwrap_or(u32::MAX);
            parts.destination.writer_mut().limit_messages_per_send(first..next, half);
            parts.bad_records.handle_refusal(&mut parts.checkpoint, first..next, cause, detail)
        }
    }
}

/// Handles a send that the node refused because it is not the partition's primary. In a cluster the
/// feed resumes instead of repeating the send: the node may become the primary with more messages
/// than it showed before, so its end must be read again.
fn handle_not_accepted(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Flow {
    let now = ctx.now.mono;
    parts.checkpoint.record_error("the destination did not accept a send (58)");
    parts.health.count_failure();
    parts.destination.writer_mut().not_accepted(now);
    if ctx.conns.nodes(parts.destination.conn()).is_none_or(|nodes| nodes.to_try().len() < 2) {
        parts.set_status(ctx, reason::NOT_ACCEPTED, "code 58, not accepted");
        let blocks_others =
            !is_making_progress(parts, now) && parts.buffers.exceeds_fair_share(ctx);
        return if blocks_others { Break(FeedTransition::BackOffForOutage) } else { Continue(()) };
    }
    let here = ctx.conns.slot(parts.destination.conn()).address();
    let detail = format!("code 58, not accepted by {here}");
    let is_balanced = parts.config.is_balanced();
    // A refusal is no fault as long as another node may be the primary.
    parts.set_status(ctx, reason::RESUMING, detail.clone());
    let transition = parts.destination.handle_not_accepted(ctx, is_balanced);
    if !parts.destination.leader().is_in_first_lap() {
        parts.set_status(ctx, reason::NOT_ACCEPTED, detail);
    }
    match transition {
        Some(transition) => Break(transition),
        None if is_balanced => Continue(()),
        None => Break(FeedTransition::Recheck),
    }
}
