//! Watches all idle topics of a mirror with one small request, whatever their streams and shards.
//!
//! Upstream's list of streams shows the number of messages and bytes in each. A task requests this
//! *summary* every `idle_interval`, and tells the shards which streams have changed. The summary is
//! only a hint that makes the shards look sooner. Idle feeds still poll now and then, and without a
//! summary the shards look up their topics every `idle_interval`.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::Control;
use super::provision::task::MirrorTask;
use crate::commit::policy::Backoff;
use crate::iggy_wire::decode::{StreamTotals, stream_totals};
use crate::iggy_wire::grants::Query;
use crate::iggy_wire::management::Call;
use crate::iggy_wire::{Request, ServerError};
use crate::shard::driver::link::SharedLink;
use crate::shard::event::{CallError, Failure, Input};
use crate::shard::mirror::watch::IdleEvent;

/// The time before the first summary, in which the source finds its topics and starts their feeds.
const START_DELAY: Duration = Duration::from_secs(3);
/// If a summary takes this long beyond a few round trips, the shards look their topics up again.
const LATE_AFTER: Duration = Duration::from_millis(500);
/// How long after [`NoSummary::Unsuitable`] the task tries again.
const RETRY_UNSUITABLE: Duration = Duration::from_secs(600);
/// A summary has every stream of the server. It saves traffic only while it is smaller than the
/// lookups that it replaces, which take about this much for a topic and for each partition.
const LOOKUP_BYTES: usize = 1024;
const LOOKUP_BYTES_PER_PARTITION: usize = 128;

/// Why a request has brought no summary.
enum NoSummary {
    /// The connection or the request has failed, and the next attempt may succeed.
    Failed,
    /// The user may not list streams, the list is too long, or the server is of release 0.10.
    /// There the feeds wait for messages, and the counters of a stream may lag.
    Unsuitable,
}

impl From<CallError> for NoSummary {
    fn from(error: CallError) -> NoSummary {
        match error {
            CallError::Failed(
                Failure::Refused(ServerError::UNAUTHORIZED) | Failure::TooLarge { .. },
            ) => NoSummary::Unsuitable,
            _ => NoSummary::Failed,
        }
    }
}

type StreamSummary = BTreeMap<Arc<str>, StreamTotals>;

/// Tells the shards the source's pace, which must precede its feeds.
pub(super) fn announce_pace(control: &Control, source: &MirrorTask) {
    tell_shards(control, source, &IdleEvent::Pace(source.options.idle_pace));
}

/// Makes every mirror ask upstream again for the ends, topics and partitions that it last saw
/// longer ago than `max_age`.
pub(super) fn renew_lags(control: &Control, max_age: Duration) {
    for source in control.mirrors.borrow().iter().filter(|source| !source.ending.is_set()) {
        tell_shards(control, source, &IdleEvent::RenewEnds(max_age));
        source.renew_topics(control.clock.now(), max_age);
    }
}

fn tell_shards(control: &Control, source: &MirrorTask, event: &IdleEvent) {
    control.shards.broadcast(|| Input::Idle(source.plan.key.clone(), event.clone()));
    control.wake.notify();
}

/// Requests summaries over `upstream` until the source is ending.
pub(super) async fn run(control: &Control, source: &MirrorTask, upstream: &SharedLink) {
    let (plan, pace) = (&source.plan, source.options.idle_pace);
    let mut backoff = Backoff::new(plan.retry_interval, plan.max_retry_interval);
    let mut latest: Option<StreamSummary> = None;
    let mut due_at = control.clock.now().mono + START_DELAY;
    loop {
        source.ending.wait(control.clock.until(due_at)).await;
        if source.ending.is_set() {
            break;
        }
        due_at = control.clock.now().mono + pace.interval();
        if source.is_paused() || source.feed_count() == 0 {
            continue;
        }
        let mut request = pin!(request_summary(upstream, source, latest.is_none()));
        let patience = LATE_AFTER + upstream.round_trip().unwrap_or_default() * 4;
        let summary = match monoio::time::timeout(patience, &mut request).await {
            Ok(summary) => summary,
            Err(_) => {
                // The shards' own connections may still work.
                if latest.take().is_some() {
                    tell_shards(control, source, &IdleEvent::SummaryLost);
                }
                request.await
            }
        };
        match summary {
            // The shards may have removed the source by now.
            _ if source.ending.is_set() => break,
            Ok(summary) => {
                backoff.reset();
                let changed = changed_streams(latest.as_ref(), &summary, |name| source.reads(name));
                if latest.replace(summary).is_none() || !changed.is_empty() {
                    tell_shards(control, source, &IdleEvent::StreamsChanged(changed));
                }
            }
            Err(cause) => {
                if latest.take().is_some() {
                    tell_shards(control, source, &IdleEvent::SummaryLost);
                }
                let pause = match cause {
                    NoSummary::Failed => backoff.failed(&mut fastrand::Rng::new()),
                    NoSummary::Unsuitable => RETRY_UNSUITABLE,
                };
                due_at = control.clock.now().mono + pause;
            }
        }
    }
}

async fn request_summary(
    link: &SharedLink,
    source: &MirrorTask,
    must_connect: bool,
) -> Result<StreamSummary, NoSummary> {
    if must_connect {
        // A query does not dial.
        link.call(&Call::Plain(Request::Ping)).await?;
    }
    // Only release 0.10 has sessions that outlive their connection.
    if link.needs_logout() {
        return Err(NoSummary::Unsuitable);
    }
    let body = link.query(&Query::Streams).await?;
    if body.len() > LOOKUP_BYTES + source.feed_count() * LOOKUP_BYTES_PER_PARTITION {
        return Err(NoSummary::Unsuitable);
    }
    stream_totals(&body).map_err(|_| NoSummary::Unsuitable)
}

/// The streams of interest that have appeared, vanished or changed.
fn changed_streams(
    before: Option<&StreamSummary>,
    after: &StreamSummary,
    is_of_interest: impl Fn(&str) -> bool,
) -> Arc<[Arc<str>]> {
    let vanished = before.into_iter().flat_map(StreamSummary::keys);
    let vanished = vanished.filter(|name| !after.contains_key(*name));
    let differs = |name: &&Arc<str>| before.and_then(|all| all.get(*name)) != after.get(*name);
    let changed = after.keys().filter(differs).chain(vanished);
    changed.filter(|name| is_of_interest(name)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_has_changed_if_it_is_new_or_gone_or_any_total_differs() {
        let totals = StreamTotals { created_at: 1, topics: 2, messages: 3, bytes: 4 };
        let before = ["same", "gone", "resized", "foreign"].map(|name| (name.into(), totals));
        let before = StreamSummary::from(before);
        let resized = StreamTotals { bytes: 5, ..totals };
        let after = [("same", totals), ("new", totals), ("resized", resized), ("foreign", resized)];
        let after = StreamSummary::from(after.map(|(name, totals)| (name.into(), totals)));
        let changed = |before| changed_streams(before, &after, |name| name != "foreign").join(" ");
        assert_eq!(changed(Some(&before)), "new resized gone");
        assert_eq!(changed(None), "new resized same");
    }
}
