//! The writing half of the copy: one send at a time (I2), and each ack moves the position (I1).

use std::time::Duration;

use super::bad_record::{self, Cause};
use super::parts::{Flow, Parts, Transition, fail, hold};
use crate::fanout::dispatch::{Ack, SendLimits};
use crate::iggy_wire::encode::send_frame_len;
use crate::iggy_wire::frame::MAX_REQUEST;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::{Batch, Reply, Request, SendTo, ServerError};
use crate::ingest::iggy::RESERVE_LEAST;
use crate::sabotage::{self, Sabotage};
use crate::shard::event::Failure;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::Purpose;
use crate::status::bottleneck::LONG_PATH;
use crate::status::reason;
use crate::time::Millis;

/// A feed with unacked messages may draw from the pool for this long after its latest ack.
const MOVING: Duration = Duration::from_secs(2);
/// From this backlog on, a TCP window of its own is worth a resume to a feed.
const BUSY_BYTES: u64 = 16 << 20;

/// Whether the feed may draw from the shard's pool.
pub(super) fn is_moving(parts: &Parts, now: Millis) -> bool {
    parts.writer.is_empty() || (parts.health.since_moved(now) < MOVING && !parts.poison.is_outage)
}

/// Sends the next batch, if there is one and none is in flight.
pub(super) fn turn(parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow {
    if ctx.lane.failing() || !ctx.conns.is_up(parts.down()) {
        return Ok(());
    }
    match parts.writer.next_upstream() {
        Some(next) => check_order(parts, next)?,
        None if sabotage::is(Sabotage::WindowOfTwo) => {}
        None => return Ok(()),
    }
    if is_busy_and_far(parts, ctx) {
        parts.leader.claim_conn(ctx)?;
    }
    let path = parts.path_for(ctx, Purpose::Send);
    if !ctx.conns.paths.admit(path, parts.id, parts.writer.next_bytes()) {
        return Ok(());
    }
    let allowance = ctx.conns.paths.allowance(path, 1);
    let to =
        if parts.is_balanced() { SendTo::Balanced } else { SendTo::Partition(parts.partition) };
    let name = &parts.topic.downstream;
    // On 0.10 the client names a partition in a balanced send too.
    let overhead = send_frame_len(&name.stream, &name.topic, SendTo::Partition(0), 0);
    let now = ctx.now.mono;
    // A reply may slightly exceed the send size. The margin avoids an extra send for the excess.
    let size = parts.rtt.send_size.bytes().saturating_mul(3) / 2;
    // A producer's batch above the allowance is cut only if it would lengthen a queue.
    let cut_at = if ctx.conns.paths.is_full(path) { allowance as usize } else { usize::MAX };
    let limits = SendLimits {
        bytes: cut_at.min(ctx.send_limit.poll(now) - overhead),
        merged: size.min(allowance).min(parts.plan.max_batch_bytes.into()) as usize,
        is_far: true,
    };
    let whole_frame = SendLimits { bytes: MAX_REQUEST - overhead, ..limits };
    let writer = &mut parts.writer;
    // No probe while feeds wait for memory: it would delay the acks that free buffers. On a full
    // path the allowance sets the size, so a probe would only leave the link idle.
    let may_probe = !ctx.budget.is_contended() && !ctx.conns.paths.is_full(path);
    let is_probe = parts.rtt.send_size.wants_probe() && may_probe;
    let next = match is_probe {
        true => writer.next_alone(now, whole_frame),
        false => writer.next(now, limits).or_else(|_| writer.next_alone(now, whole_frame)),
    };
    match next {
        Ok(None) => ctx.wake(parts.writer.next_at()),
        Ok(Some(record)) => {
            parts.rtt.is_probing = is_probe;
            parts.poison.acked_before = *ctx.acked_at;
            let frame_len = overhead + record.len();
            parts.oversize.sent = (frame_len, record.count());
            let (stream, topic) = (name.stream.clone(), name.topic.clone());
            let send = Request::Send { stream, topic, to, record };
            parts.request(ctx, send, Purpose::Send, RESERVE_LEAST);
            parts.begin_transfer(ctx, path, frame_len as u64, allowance);
        }
        Err(offset) => {
            let detail =
                format!("the message at upstream offset {offset} exceeds the maximum frame size");
            ctx.wake(Some(now));
            return bad_record::condemn(parts, offset, Cause::TooLarge, detail);
        }
    }
    Ok(())
}

fn is_busy_and_far(parts: &Parts, ctx: &Ctx<'_>) -> bool {
    let backlog = parts.reader.end().saturating_sub(parts.ledger.position());
    backlog.saturating_mul(parts.reader.message_size()) >= BUSY_BYTES
        && !ctx.conns.slot(parts.down()).is_near
        && parts.rtt.send_size.delay().is_some_and(|delay| delay >= LONG_PATH)
        && !parts.throttle.is_on
}

pub(super) fn handle_reply(
    parts: &mut Parts,
    ctx: &mut Ctx<'_>,
    reply: Result<Reply, Failure>,
) -> Flow {
    match reply {
        Ok(Reply::Sent { base_offset }) => handle_ack(parts, ctx, base_offset),
        Err(Failure::Refused(code)) => handle_refusal(parts, ctx, code),
        Err(Failure::TimedOut) => unanswered(parts, ctx, "no answer in time"),
        Err(Failure::Lost) => {
            parts.ledger.error("outcome of a send is unknown: the connection ended");
            parts.oversize.is_lost = true;
            Err(Transition::Restart)
        }
        Ok(_) | Err(Failure::TooLarge { .. } | Failure::Malformed(_)) => {
            unanswered(parts, ctx, "the answer cannot be read")
        }
    }
}

/// Gives up the send in flight, whose outcome stays unknown until resume has read the end.
pub(super) fn abandon(parts: &mut Parts, ctx: &mut Ctx<'_>, is_unanswered: bool) {
    parts.poison.set_lost(parts.writer.outstanding(), is_unanswered);
    parts.health.count_failure();
    parts.writer.lost();
    parts.ledger.unsettle(ctx.now.mono);
    ctx.conns.close_slot(parts.down(), ctx.out);
}

fn unanswered(parts: &mut Parts, ctx: &mut Ctx<'_>, why: &str) -> Flow {
    parts.ledger.error(format!("outcome of a send is unknown: {why}"));
    parts.rtt.send_size.restart();
    abandon(parts, ctx, true);
    Err(Transition::Restart)
}

fn handle_ack(parts: &mut Parts, ctx: &mut Ctx<'_>, base_offset: Option<u64>) -> Flow {
    let ack = match base_offset {
        _ if !parts.is_balanced() => parts.writer.confirmed(base_offset),
        None => Ack::Unknown,
        Some(_) if !parts.writer.is_waiting() => return Ok(()),
        Some(_) => parts.writer.confirmed_anywhere().map_or(Ack::Unknown, Ack::Done),
    };
    match ack {
        Ack::Done(batch) => advance(parts, ctx, &batch),
        Ack::Unknown => unanswered(parts, ctx, "an empty confirmation"),
        Ack::Diverged { expected: 0, confirmed: 1 } if parts.ledger.sole_message().is_some() => {
            parts.ledger.sole_message_had_expired();
            Err(Transition::Restart)
        }
        Ack::Diverged { expected, confirmed: 0 } => Err(Transition::Emptied(format!(
            "destination {} partition {} was purged: it assigned offset 0, expected {expected}",
            parts.topic.downstream, parts.partition
        ))),
        Ack::Diverged { expected, confirmed } => {
            let seen = format!("the destination assigned offset {confirmed}, expected {expected}");
            Err(if confirmed > expected {
                Transition::Skipped(format!("{seen}: another producer writes to it"))
            } else {
                Transition::Diverged(format!("{seen}: it lost messages that preceded this batch"))
            })
        }
    }
}

fn advance(parts: &mut Parts, ctx: &mut Ctx<'_>, batch: &Batch) -> Flow {
    check_order(parts, batch.first_offset())?;
    parts.ledger.advance(ctx, batch);
    parts.rtt.handle_ack(batch.records(), batch.len() as u64);
    parts.oversize.handle_ack(ctx, &parts.plan.key);
    parts.health.moved(ctx.now.mono);
    parts.health.clear_failures();
    parts.leader.handle_accepted();
    *ctx.acked_at = Some(ctx.now.mono);
    ctx.budget.acked(&mut parts.buffers.polls, batch.next_offset());
    parts.buffers.release_empty_slot(ctx, parts.reader.is_waiting());
    if parts.poison.end_outage() || parts.health.is(reason::NOT_ACCEPTED) {
        parts.report(ctx, reason::RUNNING, "");
    }
    Ok(())
}

/// A lookup has shown this end of the destination. With a send in flight, its ack tells instead.
pub(super) fn check_end(parts: &Parts, end: u64) -> Flow {
    match parts.ledger.known_end().filter(|_| parts.writer.is_empty()) {
        Some(known) if end > known && parts.ledger.sole_message().is_none() => {
            Err(Transition::Skipped(format!(
                "the destination ends at offset {end}, expected {known}: another producer writes \
                 to it, or a former owner sent after its lease expired"
            )))
        }
        _ => Ok(()),
    }
}

/// A batch must begin at the position (I1). Otherwise going on would leave messages out.
fn check_order(parts: &Parts, found: u64) -> Flow {
    let position = parts.ledger.position();
    if found == position {
        return Ok(());
    }
    let detail = format!("the next batch begins at upstream offset {found}, expected {position}");
    fail(reason::OUT_OF_ORDER, detail)
}

fn handle_refusal(parts: &mut Parts, ctx: &mut Ctx<'_>, code: u32) -> Flow {
    let error = ServerError { code };
    if error.is_unknown_outcome() && !sabotage::is(Sabotage::RetryOfUnknown) {
        return unanswered(parts, ctx, "the server could not confirm the commit (57)");
    }
    if error.is_not_accepted() || error.is_unknown_outcome() {
        return not_accepted(parts, ctx);
    }
    let (first, next, _) = parts.writer.outstanding().unwrap_or_default();
    parts.writer.put_back();
    match code {
        _ if error.is_unauthenticated() => {
            parts.ledger.error(format!("the session is gone ({code})"));
            ctx.conns.close_slot(parts.down(), ctx.out);
            Ok(())
        }
        ServerError::UNAUTHORIZED => {
            let name = &parts.topic.downstream;
            let lacking = Right::Send.lacking(&name.stream, &name.topic);
            hold(reason::UNAUTHORIZED, format!("sending to the destination: {lacking}"))
        }
        _ if error.needs_lookup() => hold(
            reason::WAITING_DESTINATION,
            format!("the destination was not found (code {code})"),
        ),
        _ => {
            let last = next.saturating_sub(1);
            let what = format!("upstream offsets {first} to {last} with {error}");
            let detail = format!("the destination refused {what}");
            match error.is_bad_record() {
                true if parts.bad.skips => {
                    bad_record::handle_refusal(parts, first..next, Cause::Refused, detail)
                }
                true => fail(reason::BAD_RECORD, detail),
                false if error.is_too_large() => {
                    parts.rtt.send_size.handle_too_large(parts.oversize.sent.0 as u64);
                    if parts.bad.skips {
                        let cause = Cause::TooLarge;
                        return bad_record::handle_refusal(parts, first..next, cause, detail);
                    }
                    hold(reason::BATCH_REFUSED, detail)
                }
                false => hold(reason::SEND_REFUSED, detail),
            }
        }
    }
}

/// The node does not lead the partition. In a cluster the send is never repeated blindly: the node
/// may become the primary with more messages than it showed, so the end is read again.
fn not_accepted(parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow {
    let now = ctx.now.mono;
    parts.ledger.error("the destination did not accept a send (58)");
    parts.health.count_failure();
    parts.writer.not_accepted(now);
    if ctx.conns.nodes(parts.down()).is_none_or(|nodes| nodes.to_try().len() < 2) {
        parts.report(ctx, reason::NOT_ACCEPTED, "code 58, not accepted");
        let blocks_others = !is_moving(parts, now) && parts.buffers.exceeds_share(ctx);
        return if blocks_others { Err(Transition::Yield) } else { Ok(()) };
    }
    let here = ctx.conns.slot(parts.down()).address();
    parts.report(ctx, reason::NOT_ACCEPTED, format!("code 58, not accepted by {here}"));
    if let Some(transition) = parts.leader.handle_refusal(ctx) {
        parts.poison.is_outage = true;
        return Err(transition);
    }
    if parts.is_balanced() { Ok(()) } else { Err(Transition::Recheck) }
}
