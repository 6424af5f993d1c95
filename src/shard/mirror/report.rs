//! What a mirror feed contributes to the status report of its shard.

use super::copying::bottleneck::FeedWaitCause;
use super::copying::findings::TopicLookupFindings;
use super::copying::poll::FeedPoller;
use super::history::describe_deleted;
use super::idling::watch::IdleTopicMonitors;
use super::parts::{FeedConfig, MirrorFeedComponents};
use crate::batch::SourceKey;
use crate::ingest::iggy::evidence::Evidence;
use crate::shard::pipeline::clusters::KnownClusters;
use crate::shard::pipeline::conns::Conns;
use crate::status::report::{CopyVerdict, FeedReport};
use crate::status::{Condition, Status, reason};
use crate::time::{Millis, Now};

/// The parts of a feed that status reads.
#[derive(Clone, Copy)]
pub(crate) struct FeedReporter<'a> {
    pub(super) parts: &'a MirrorFeedComponents,
    pub(super) poller: &'a FeedPoller,
    pub(super) control_findings: &'a TopicLookupFindings,
    pub(super) durable_position: u64,
    pub(super) is_copying: bool,
    pub(super) is_cut_over: bool,
    /// Whether the destination may have lost acked messages, or upstream's log was purged or
    /// replaced. A small lag then does not mean that a failover would lose little.
    pub(super) is_copy_in_doubt: bool,
}

impl<'a> FeedReporter<'a> {
    /// Returns what a failover would lose of this partition, if its lag does not show that.
    fn copy_verdict(self, clusters: &KnownClusters) -> Option<CopyVerdict> {
        let checkpoint = &self.parts.checkpoint;
        if self.is_copy_in_doubt {
            return Some(CopyVerdict::InDoubt);
        }
        let absent_at = self.absent_at(clusters);
        match absent_at.filter(|_| self.known_end(clusters) == Some(checkpoint.position())) {
            Some(at) => Some(CopyVerdict::CompleteAt(at)),
            None if checkpoint.entry_with_position().is_some() => None,
            None => Some(CopyVerdict::NotBegun),
        }
    }

    /// The end offset that status shows. The backlog of a log that has ended is lag only until it
    /// is recorded as a gap. The lag of another log is unknown, because it has no position yet.
    fn known_end(self, clusters: &KnownClusters) -> Option<u64> {
        let MirrorFeedComponents { upstream, checkpoint, .. } = self.parts;
        let reader = upstream.reader();
        let history = upstream.history();
        let majority_end = self.majority_end(clusters);
        let end = upstream.highest_known_end().max(majority_end);
        let is_absent = self.absent_at(clusters).is_some();
        let has_other_log = !self.is_copying && history.has_other_log(checkpoint);
        let gap = checkpoint.deleted_backlog().filter(|_| !self.is_copying);
        let is_removed = history
            .followed_removal_at()
            .is_some_and(|at| history.topic().is_missing_for_grace(at));
        let balance = history.balance();
        if history.awaits_count_of_copies(checkpoint) && is_absent {
            Some(balance.end)
        } else if (history.topic().is_deleted() || is_removed)
            && checkpoint.entry_with_position().is_none()
        {
            // The ledger reports the backlog of a copy that has not begun.
            Some(checkpoint.position())
        } else if has_other_log {
            is_absent.then(|| checkpoint.position())
        } else if gap.is_some_and(|gap| end <= gap.last + 1) {
            Some(checkpoint.position())
        } else if is_absent {
            Some(end.max(checkpoint.position()))
        } else {
            let end = reader.reported_end().max(majority_end);
            let is_short = (1..checkpoint.position()).contains(&end)
                && !checkpoint.is_at_initial_offset(self.parts.config.plan.initial_offset);
            // The messages of a log that is too short may all be new.
            let has_later_log = history.ledger().is_reading() && balance.later_waiting > 0;
            let is_doubted = history.is_contradicted() || (!self.is_copying && has_later_log);
            let is_known = reader.knows_end() && !is_short && !is_doubted;
            // What upstream has shown waits until it is copied or reported.
            is_known.then_some(end.max(balance.end))
        }
    }

    fn evidence(self, clusters: &KnownClusters) -> &Evidence {
        self.parts.upstream.history().node().evidence(clusters)
    }

    /// The partition's end offset at a majority of the nodes, or 0 if that is not known.
    fn majority_end(self, clusters: &KnownClusters) -> u64 {
        let FeedConfig { topic, partition, .. } = &self.parts.config;
        let created_at = self.parts.upstream.history().topic_created_at();
        self.evidence(clusters).end(&topic.upstream, created_at, *partition)
    }

    /// See [`Evidence::date_end`].
    fn date_end(self, clusters: &KnownClusters, seen_at: Option<Millis>) -> Option<Millis> {
        let created_at = self.parts.upstream.history().topic_created_at();
        self.evidence(clusters).date_end(&self.parts.config.topic.upstream, created_at, seen_at?)
    }

    fn absent_at(self, clusters: &KnownClusters) -> Option<Millis> {
        self.parts.upstream.history().absent_at(self.parts.config.partition, clusters)
    }

    /// Replaces the feed's `own` condition if it is only waiting for a topic that was deleted.
    fn condition_if_topic_deleted(
        self,
        own: Condition,
        lag: u64,
        clusters: &KnownClusters,
    ) -> Condition {
        let FeedConfig { topic, partition, .. } = &self.parts.config;
        let history = self.parts.upstream.history();
        let is_waiting = matches!(own.status, Status::Starting | Status::Degraded);
        // Without a majority, the node may be one that has returned with an empty disk.
        let is_credible = history.topic().is_deleted() || self.evidence(clusters).is_current();
        let is_removed = history.followed_removal_at().is_some();
        if !is_waiting || !is_credible || !(is_removed || history.topic().is_routinely_missing()) {
            return own;
        }
        let detail = match is_removed {
            true => format!("partition {partition} of upstream {} was removed", topic.upstream),
            false => describe_deleted(&topic.upstream),
        };
        let (reason, detail) = match lag {
            0 if is_removed => (reason::RUNNING, String::new()),
            0 => (reason::UPSTREAM_DELETED, detail),
            _ => (reason::DELETED_UNCOPIED, format!("{detail} with {lag} messages not copied")),
        };
        Condition::new((reason, detail), own.since)
    }

    /// Returns the feed's source, and the time at which its lag was last confirmed: the lag
    /// includes every message that upstream had then.
    pub fn source_and_lag_confirmed_at(
        self,
        clusters: &KnownClusters,
    ) -> (&'a SourceKey, Option<Millis>) {
        let MirrorFeedComponents { config, upstream, .. } = self.parts;
        let ended_at = self.cut_over_at().or(self.absent_at(clusters));
        let polled_at = self.date_end(clusters, upstream.reader().end_confirmed_at());
        let polled_at = polled_at.filter(|at| self.evidence(clusters).is_of_node_in_use(*at));
        (&config.plan.key, ended_at.or(polled_at))
    }

    /// Returns the last time at which upstream had no message beyond the feed's end offset. This
    /// relies on the watcher of the source too, which `watched_at` dates. A feed that is not
    /// copying returns `None`, because upstream may have another log by now.
    fn end_seen_at(self, watched_at: Option<Millis>, clusters: &KnownClusters) -> Option<Millis> {
        let reader = self.parts.upstream.reader();
        let is_following = self.is_copying
            && reader.not_ready_since().is_none()
            && !self.parts.health.has_reason(reason::WAITING_UPSTREAM);
        let seen_at = reader.end_seen_at(watched_at).filter(|_| is_following);
        let seen_at = self.date_end(clusters, seen_at);
        self.cut_over_at().or(seen_at)
    }

    /// After a cutover, nothing more is to be copied at any time.
    fn cut_over_at(self) -> Option<Millis> {
        self.is_cut_over.then_some(Millis::NEVER)
    }

    /// What limits the feed's speed at this moment, or `None` unless it is copying a backlog.
    pub fn wait_cause(self) -> Option<FeedWaitCause> {
        self.poller.wait_cause(self.parts).filter(|_| self.is_copying)
    }

    pub fn report(self, now: Now, conns: &Conns, watches: &IdleTopicMonitors) -> FeedReport {
        let MirrorFeedComponents { upstream, checkpoint, health, rtt, .. } = self.parts;
        let FeedConfig { plan, topic, .. } = &self.parts.config;
        let node = |conn| conns.is_up(conn).then(|| conns.slot(conn).address().into());
        let entry = checkpoint.state_entry();
        let position = checkpoint.position();
        let known_end = self.known_end(&conns.clusters);
        let end = known_end.unwrap_or(0);
        let lag_messages = end.saturating_sub(position);
        let awaited_memory = self.poller.awaited_memory_name();
        let own = health.current_condition(now, plan, awaited_memory, checkpoint.last_error());
        let own = self.condition_if_topic_deleted(own, lag_messages, &conns.clusters);
        let has_backlog = end > position || known_end.is_none();
        let is_throttled = has_backlog && upstream.throttle.has_delayed_recently(now.mono);
        let own = own.or_note(reason::THROTTLED, || {
            is_throttled.then(|| "max_bytes_per_second holds the next poll back".into())
        });
        let own = own.or_note(reason::DESTINATION_EMPTY, || {
            self.control_findings.empty_destination_detail(self.parts, now)
        });
        let own = self.control_findings.condition_beside_other_mirror(own);
        FeedReport {
            id: self.parts.config.id,
            source: plan.key.clone(),
            upstream: topic.upstream.clone(),
            downstream: topic.downstream.clone(),
            partition: self.parts.config.partition,
            condition: self.parts.destination.condition_for_conn_resets(conns, position, own),
            knows_end: known_end.is_some(),
            upstream_end: end,
            position,
            // A new epoch may begin below the saved position of the old one.
            durable_position: self.durable_position.min(position),
            delta: checkpoint.map().delta(position),
            lag_messages,
            counters: checkpoint.counters(),
            gaps: entry.gaps.clone(),
            repeats: entry.repeats.clone(),
            last_error: checkpoint.last_error().into(),
            epoch: entry.epoch,
            upstream_node: node(self.parts.upstream.conn()),
            downstream_node: node(self.parts.destination.conn()),
            foreign_nodes: self.parts.destination.leader().quarantine.shown(),
            sends: rtt.acked_send_count,
            sent_records: rtt.acked_record_count,
            round_trip: rtt.min_round_trip(),
            offset_map: checkpoint.feed_map(),
            stop_cause: health.stop_cause,
            end_seen_at: self.end_seen_at(watches.watched_at(&plan.key), &conns.clusters),
            copy_verdict: self.copy_verdict(&conns.clusters),
            lag: None,
        }
    }
}
