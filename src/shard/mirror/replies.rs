//! Dispatch of a reply to the step that requested it.

use super::feed::Feed;
use crate::iggy_wire::Reply;
use crate::shard::event::{ConnId, Failure};
use crate::shard::pipeline::conns::Purpose;
use crate::shard::pipeline::context::Ctx;

/// Hands a reply to the step of the feed that waits for it.
pub(crate) fn answer(
    feed: &mut Feed,
    ctx: &mut Ctx<'_>,
    conn: ConnId,
    purpose: Purpose,
    result: Result<Reply, Failure>,
) {
    if result.is_ok() {
        ctx.conns.proven(conn);
        if feed.trip.heard(purpose, ctx.now.mono) {
            ctx.conns.near(conn);
        }
    }
    match (purpose, result) {
        (Purpose::UpstreamTopic, Ok(Reply::Topic(info))) => feed.upstream_topic(ctx, info),
        (Purpose::DownstreamTopic, Ok(Reply::Topic(info))) => feed.downstream_topic(ctx, info),
        (Purpose::Identity, Ok(Reply::Topic(info))) => feed.identity(ctx, info),
        (Purpose::Primary, Ok(Reply::Primary(node))) => feed.primary(ctx, &node),
        (Purpose::Primary, Err(failure)) => feed.no_primary(ctx, &failure),
        (Purpose::Vote, result) => feed.voted(ctx, conn, &result),
        (Purpose::Tail, Ok(Reply::Polled(polled))) => feed.tail(ctx, &polled),
        (Purpose::Locate, Ok(Reply::Polled(polled))) => feed.located(ctx, &polled),
        (Purpose::CompareDownstream, Ok(Reply::Polled(polled))) => {
            feed.compare_downstream(ctx, &polled);
        }
        (Purpose::CompareUpstream, Ok(Reply::Polled(polled))) => {
            feed.compare_upstream(ctx, &polled);
        }
        (Purpose::CompareSaved, Ok(Reply::Polled(polled))) => feed.compare_saved(ctx, &polled),
        (Purpose::Earliest, Ok(Reply::Polled(polled))) => feed.earliest(ctx, &polled),
        (Purpose::Poll, Ok(Reply::Polled(polled))) => feed.polled(ctx, polled),
        (Purpose::Send, Ok(Reply::Sent { base_offset })) => feed.sent(ctx, base_offset),
        (Purpose::Send, Ok(_)) => {
            feed.send_failed(ctx, &Failure::Malformed("another kind of reply".into()));
        }
        (Purpose::Send, Err(failure)) => feed.send_failed(ctx, &failure),
        (Purpose::Poll | Purpose::Identity | Purpose::Earliest, Err(failure)) => {
            feed.read_failed(ctx, purpose, &failure);
        }
        (purpose, Err(failure)) => feed.resume_failed(ctx, purpose, &failure),
        (purpose, Ok(_)) => {
            let failure = Failure::Malformed("another kind of reply".into());
            feed.resume_failed(ctx, purpose, &failure);
        }
    }
}
