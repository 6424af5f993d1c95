//! What the feeds of one source share on a shard. Above all that is the state file: one save writes
//! the positions of all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::budget::Budget;
use super::conns::{Conns, Side};
use super::context::Ctx;
use super::feeds::{AnyFeed, Feeds};
use crate::batch::{FeedId, SourceKey, TopicName};
use crate::commit::lane::Lane;
use crate::config::TopicPlan;
use crate::fanout::send_limit::SendLimit;
use crate::shard::event::{FeedSpec, Output};
use crate::shard::mirror::copying::bottleneck::{
    BottleneckDiagnosis, BottleneckSample, ShardResourceUsage,
};
use crate::shard::mirror::copying::read_pool::ReadPool;
use crate::shard::mirror::copying::send_claims::DestinationConnClaims;
use crate::shard::mirror::copying::throttle::ByteTokenBucket;
use crate::statefile::balanced_acks::{BalancedAcks, SavedAcks, SavedLog};
use crate::statefile::routed::RoutedState;
use crate::statefile::store::SaveError;
use crate::statefile::{FeedState, StateFile};
use crate::status::bottleneck::Bottleneck;
use crate::status::{Condition, condition, reason};
use crate::time::{Millis, Now};

/// The acks of a mirror feed, and its backlog.
type AcksAndLog = (BalancedAcks, SavedLog);

/// The state that the feeds of one source share on this shard.
pub(crate) struct ShardSource {
    /// Decides when the source's state file is saved.
    pub commit_lane: Lane,
    /// Why the latest save failed.
    pub save_error: Option<SaveError>,
    pub feeds: Vec<FeedId>,
    /// When the latest send of any of its feeds was acked.
    pub last_acked_at: Option<Millis>,
    send_limit: SendLimit,
    rate_limit_bucket: ByteTokenBucket,
    read_pool: ReadPool,
    send_claims: DestinationConnClaims,
    bottleneck_diagnosis: BottleneckDiagnosis,
    /// The state file's entries for partitions that have no running feed. Every save writes them
    /// unchanged, so that a topic which returns to the configuration keeps its position.
    mirror_entries_without_feed: BTreeMap<(TopicName, TopicName, u32), FeedState>,
    /// What removed feeds have left with those entries.
    acks_without_feed: BTreeMap<(TopicName, TopicName, u32), AcksAndLog>,
    /// The entries of a routed source that no running feed owns, such as that of a replication slot
    /// which the source used before. Every save writes them unchanged.
    pub routed_entries_without_feed: Vec<RoutedState>,
}

impl ShardSource {
    pub fn new(interval: Duration, generation: u64) -> ShardSource {
        ShardSource {
            commit_lane: Lane::new(interval, generation),
            save_error: None,
            feeds: Vec::new(),
            last_acked_at: None,
            send_limit: SendLimit::default(),
            mirror_entries_without_feed: BTreeMap::new(),
            acks_without_feed: BTreeMap::new(),
            rate_limit_bucket: ByteTokenBucket::default(),
            read_pool: ReadPool::default(),
            send_claims: DestinationConnClaims::default(),
            bottleneck_diagnosis: BottleneckDiagnosis::default(),
            routed_entries_without_feed: Vec::new(),
        }
    }

    /// The context for a call into a feed of this source.
    pub fn feed_context<'a>(
        &'a mut self,
        now: Now,
        out: &'a mut Vec<Output>,
        conns: &'a mut Conns,
        budget: &'a mut Budget,
        rng: &'a mut fastrand::Rng,
    ) -> Ctx<'a> {
        Ctx {
            now,
            outputs: out,
            conns,
            budget,
            commit_lane: &mut self.commit_lane,
            rng,
            source_last_acked_at: &mut self.last_acked_at,
            send_limit: &mut self.send_limit,
            rate_limit_bucket: &mut self.rate_limit_bucket,
            read_pool: &mut self.read_pool,
            send_claims: &mut self.send_claims,
            draining: false,
            paused: false,
            next_turn_at: None,
            reply_verification: None,
        }
    }

    /// Drops what the former feeds of a topic have left.
    pub fn forget_topic(&mut self, topic: &TopicPlan) {
        let is_kept = |(upstream, downstream, _): &(TopicName, TopicName, u32)| {
            *upstream != topic.upstream || *downstream != topic.downstream
        };
        self.mirror_entries_without_feed.retain(|key, _| is_kept(key));
        self.acks_without_feed.retain(|key, _| is_kept(key));
    }

    /// If a save is due, collects the entries of all feeds into one state file and asks the driver
    /// to write it.
    pub fn save_if_due(
        &mut self,
        now: Now,
        key: &SourceKey,
        shard: u16,
        feeds: &mut Feeds,
        out: &mut Vec<Output>,
    ) {
        let position =
            |id: &FeedId| Some((*id, feeds.scheduled_feed_mut(*id)?.feed.begin_save(now.mono)?));
        let positions = || self.feeds.iter().filter_map(position).collect();
        let Some(generation) = self.commit_lane.start(now.mono, positions) else { return };
        let mut mirrors = Vec::new();
        let mut routed = Vec::new();
        for id in &self.feeds {
            if let Some(scheduled) = feeds.scheduled_feed_mut(*id) {
                scheduled.feed.append_state_entry(&mut mirrors, &mut routed);
            }
        }
        mirrors.extend(self.mirror_entries_without_feed.values().cloned());
        routed.extend_from_slice(&self.routed_entries_without_feed);
        let running = self.feeds.iter().filter_map(|id| feeds.mirror(*id));
        let running = running.filter_map(|feed| {
            Some((feed.entry()?, feed.balanced_acks(), feed.saved_log(now.wall)))
        });
        let removed = self.acks_without_feed.iter().filter_map(|(key, (acks, log))| {
            Some((self.mirror_entries_without_feed.get(key)?, acks, log.clone()))
        });
        routed.extend(SavedAcks::encode(running.chain(removed)));
        let empty = StateFile::empty(key.clone(), shard, generation, now.wall.0);
        let state = StateFile { feeds: mirrors, ..empty };
        let image = state.with_routed(routed).encode();
        out.push(Output::Persist { source: key.clone(), generation, image });
    }

    /// Keeps the entries of a feed that was removed, so that later saves still hold them.
    pub fn keep_removed_feed_entries(&mut self, now: Now, id: FeedId, mut feed: AnyFeed) {
        self.feeds.retain(|other| *other != id);
        let mut entries = Vec::new();
        feed.append_state_entry(&mut entries, &mut self.routed_entries_without_feed);
        if let (AnyFeed::Mirror(feed), [entry]) = (&feed, &entries[..]) {
            let kept = (feed.balanced_acks().clone(), feed.saved_log(now.wall));
            self.acks_without_feed.insert(partition_key(entry), kept);
        }
        self.keep_entries_without_feed(entries);
    }

    pub fn keep_entries_without_feed(&mut self, entries: Vec<FeedState>) {
        let keyed = |entry: FeedState| (partition_key(&entry), entry);
        self.mirror_entries_without_feed.extend(entries.into_iter().map(keyed));
    }

    /// Hands the state file entry that was kept for a partition without a feed to that partition's
    /// new feed. If the partition had a feed on this shard before, the kept entry is newer than the
    /// one that the control thread read at start-up, and replaces it. The result is then the acks
    /// and the log that belong to the kept entry.
    pub fn move_kept_entry_to_spec(&mut self, spec: &mut FeedSpec) -> Option<AcksAndLog> {
        let topic = &spec.plan.topics[spec.topic];
        let key = (topic.upstream.clone(), topic.downstream.clone(), spec.partition);
        let acks = self.acks_without_feed.remove(&key);
        let entry = self.mirror_entries_without_feed.remove(&key)?;
        if spec.saved.as_ref().is_some_and(|saved| saved.version() >= entry.version()) {
            return None;
        }
        spec.saved = Some(entry);
        acks
    }

    /// Samples what the source's mirror feeds are waiting for, and returns what limits their
    /// throughput.
    pub fn diagnose_bottleneck(
        &mut self,
        now: Millis,
        key: &SourceKey,
        feeds: &Feeds,
        conns: &Conns,
        usage: &ShardResourceUsage,
    ) -> Option<Bottleneck> {
        let is_capped = self.read_pool.is_at_connection_limit(now);
        let is_growing = self.read_pool.is_adding_connections(now);
        let mut sample = BottleneckSample {
            cpu_fraction: usage.cpu_fraction,
            is_at_connection_limit: is_capped,
            is_adding_connections: is_growing,
            ..BottleneckSample::default()
        };
        for awaited in self.feeds.iter().filter_map(|id| feeds.mirror(*id)?.reporter().wait_cause())
        {
            sample.feed_counts_by_wait_cause[awaited as usize] += 1;
        }
        let counters =
            |side| conns.slots_of_source(key, side).filter_map(|conn| usage.tcp.get(&conn));
        counters(Side::Upstream).for_each(|counted| sample.upstream += *counted);
        counters(Side::Downstream).for_each(|counted| sample.downstream += *counted);
        let is_link_full = |side| {
            let first = conns.slots_of_source(key, side).next();
            first.is_some_and(|conn| {
                conns.paced_paths.is_link_saturated(conns.slot(conn).pacing_path)
            })
        };
        sample.is_upstream_link_full = is_link_full(Side::Upstream);
        sample.is_downstream_link_full = is_link_full(Side::Downstream);
        self.bottleneck_diagnosis.handle_sample(sample)
    }

    /// The condition that status shows for a feed whose own condition is `own`. If the state file
    /// cannot be written, that is shown instead.
    pub fn status_condition(&self, own: Condition, now: Now) -> Condition {
        let Some(save_error) = &self.save_error else {
            return own.or_note(reason::SEND_LIMITED, || self.send_limit.detail(now.mono));
        };
        Condition { since: own.since, ..save_failure_condition(save_error, now) }
    }
}

fn partition_key(entry: &FeedState) -> (TopicName, TopicName, u32) {
    (entry.upstream.clone(), entry.downstream.clone(), entry.partition)
}

/// The condition of a source whose running save has not finished within `degraded_after`. Its feeds
/// may still be copying, so nothing else would show that the disk hangs.
pub(crate) fn stalled_save_condition(
    saving_since: Option<Millis>,
    degraded_after: Duration,
    now: Now,
) -> Option<Condition> {
    let waited = Some(now.mono.since(saving_since?)).filter(|waited| *waited > degraded_after)?;
    let since = now.wall.0.saturating_sub(u64::try_from(waited.as_micros()).ok()?);
    let detail = format!(
        "waiting for state_dir, or in a group for etcd: a save has not finished in {} s",
        waited.as_secs()
    );
    Some(Condition::new((reason::STALLED, detail), since))
}

/// The condition of a source whose state file cannot be written.
pub(crate) fn save_failure_condition(error: &SaveError, now: Now) -> Condition {
    let is_full = matches!(error, SaveError::DiskFull { .. });
    condition(if is_full { reason::DISK_FULL } else { reason::SAVE_FAILED }, error.to_string(), now)
}
