//! Tracks an upstream partition that lookups no longer show, and counts its uncopied messages once.
//!
//! Topics that a pattern matches come and go, so a missing one is no fault if all its known
//! messages were copied. Discovery reports the case in which a server shows no topics at all. Any
//! other partition counts as deleted only after `reset_grace`, because its server may be starting.

use std::time::Duration;

use super::parts::MirrorFeedComponents;
use crate::iggy_wire::TopicInfo;
use crate::shard::pipeline::context::Ctx;
use crate::time::Millis;

/// What a lookup lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MissingPart {
    Topic,
    /// The topic has fewer partitions than before.
    Partition,
    /// The topic counts the partition, but the lookup does not describe it.
    Description,
}

impl MissingPart {
    pub fn of(info: Option<&TopicInfo>, partition: u32) -> Option<MissingPart> {
        match info {
            None => Some(MissingPart::Topic),
            Some(info) if info.partition(partition).is_some() => None,
            Some(info) if info.partitions_count <= partition => Some(MissingPart::Partition),
            Some(_) => Some(MissingPart::Description),
        }
    }
}

/// An unbroken series of lookups that have not shown the partition.
#[derive(Clone, Copy, Debug)]
struct MissingPeriod {
    part: MissingPart,
    since: Millis,
    /// When the latest of these lookups was requested.
    until: Millis,
}

#[derive(Debug, Default)]
pub(super) struct UpstreamAbsence {
    /// Whether a pattern has added the topic.
    pub is_discovered: bool,
    /// Whether discovery has missed the topic for `reset_grace`. It also reports its return.
    pub is_topic_deleted: bool,
    /// When the feed has last requested a lookup of the upstream topic.
    pub looked_up_at: Millis,
    missing: Option<MissingPeriod>,
}

impl UpstreamAbsence {
    pub fn handle_lookup(&mut self, now: Millis, part: Option<MissingPart>) {
        let (since, until) = (self.missing.map_or(now, |it| it.since), self.looked_up_at);
        self.missing = part.map(|part| MissingPeriod { part, since, until });
    }

    /// Forgets the lookups, because the feed could not see upstream for a while.
    pub fn restart(&mut self) {
        self.missing = None;
    }

    /// Whether upstream has lacked the partition for the time `grace`.
    pub fn has_lasted(&self, now: Millis, grace: Duration) -> bool {
        self.is_topic_deleted || self.missing.is_some_and(|it| now.since(it.since) >= grace)
    }

    /// Whether the missing topic is one of a pattern, so that its deletion needs no operator.
    pub fn is_routine(&self) -> bool {
        let lacks_topic = self.missing.is_some_and(|it| it.part == MissingPart::Topic);
        self.is_topic_deleted || (self.is_discovered && lacks_topic)
    }

    /// The time up to which upstream is taken to have had no such partition, and so no new message.
    pub fn confirmed_at(&self, grace: Duration) -> Option<Millis> {
        if self.is_topic_deleted {
            return Some(Millis::NEVER);
        }
        let missing = self.missing.filter(|it| it.part != MissingPart::Description)?;
        (self.is_routine() || self.has_lasted(missing.until, grace)).then_some(missing.until)
    }
}

/// Records the uncopied messages of a deleted partition as a gap. The feed must have no more of
/// them to send. While it `is_resuming`, a lookup in flight may yet show the partition.
pub(super) fn record_deleted_backlog(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    is_resuming: bool,
) {
    let MirrorFeedComponents { upstream, checkpoint, .. } = parts;
    let (history, now) = (upstream.history(), ctx.now.wall.0);
    let (created_at, known_end) = (history.topic_created_at(), history.known_end.highest());
    let entry = checkpoint.state_entry();
    if created_at > entry.upstream_created_at {
        // After `from` and `to` were swapped, the newer topic is the copy, and none is deleted.
        if !entry.is_reversed(created_at) {
            // The gap is dated before the new topic, so that it never counts as one of its own.
            checkpoint.record_deleted_backlog(ctx, known_end, now.min(created_at - 1));
        }
    } else if history.is_partition_deleted(ctx.now.mono) && !is_resuming {
        if known_end > upstream.reader().reported_end().max(entry.position) {
            upstream.reader_mut().saw_end(known_end);
        }
        checkpoint.record_deleted_backlog(ctx, upstream.reader().reported_end(), now);
    }
}

/// The end offset that status shows for a partition that upstream no longer has. Its backlog is lag
/// only until it is recorded as a gap.
pub(super) fn end_of_absent_log(parts: &MirrorFeedComponents) -> Option<u64> {
    let MirrorFeedComponents { upstream, checkpoint, .. } = parts;
    upstream.history().absent_at()?;
    let known_end = upstream.reader().reported_end().max(upstream.history().known_end.highest());
    let uncounted_end = if checkpoint.deleted_backlog().is_some() { 0 } else { known_end };
    Some(uncounted_end.max(checkpoint.position()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_topic_of_a_pattern_counts_as_absent_before_the_grace_period_has_passed() {
        for case @ (is_discovered, part, first_second) in [
            (true, MissingPart::Topic, Some(0)),
            (true, MissingPart::Partition, Some(60)),
            (false, MissingPart::Topic, Some(60)),
            (true, MissingPart::Description, None),
        ] {
            let mut absence = UpstreamAbsence { is_discovered, ..UpstreamAbsence::default() };
            let confirmed_at = (0..100).find_map(|second| {
                absence.looked_up_at = Millis(second * 1000);
                absence.handle_lookup(absence.looked_up_at, Some(part));
                absence.confirmed_at(Duration::from_secs(60))
            });
            assert_eq!(confirmed_at, first_second.map(|it| Millis(it * 1000)), "{case:?}");
            absence.handle_lookup(Millis(100_000), None);
            assert_eq!(absence.confirmed_at(Duration::ZERO), None);
        }
    }
}
