//! The status report of a shard: the values that status and metrics show. The shard copies them
//! twice a second and sends the copy to the control thread, so that no memory is shared.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crate::batch::{FeedId, Gap, OffsetMap, Repeat, SourceKey, TopicName};
use crate::config::rules::RuleSet;
use crate::pg_wire::Lsn;
use crate::statefile::Counters;
use crate::statefile::control::StopCause;
use crate::statefile::routed::DeliveryCounters;
use crate::status::advice::{Advice, AdviceNames, Advisor, has_step};
use crate::status::bottleneck::Bottleneck;
use crate::status::dead_letters::LetterCount;
use crate::status::delivery::{DestinationReport, Latency, ProducerCounters};
use crate::status::failover::FailoverLoss;
use crate::status::files::FileStatus;
use crate::status::lag::{LagFigures, UnstartedLag};
use crate::status::losses::LossLedger;
use crate::status::nodes::ClusterNodes;
use crate::status::offsets::OffsetFigures;
use crate::status::outcomes::Outcomes;
use crate::status::readiness::ReadinessStatus;
use crate::status::reload::RESTART_REPEATS;
use crate::status::slot::SlotStatus;
use crate::status::template::{AdviceTemplate, ConditionAdvice};
use crate::status::traffic::TrafficByCluster;
use crate::status::{Condition, reason};
use crate::time::{Millis, Now};

/// The status report of one shard, with every kind of feed.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardReport {
    pub figures: ShardFigures,
    /// The mirror feeds.
    pub feeds: Vec<FeedReport>,
    pub offsets: OffsetStatus,
    pub routed: Vec<RoutedReport>,
    pub lag_times: LagTimes,
    /// The keys of the clusters that have shown several nodes, which are not compared yet.
    pub clusters_awaiting_views: Vec<Arc<str>>,
    /// The parts of what a failover would lose. The control thread derives them from the above.
    pub losses: Vec<(SourceKey, Option<FailoverLoss>)>,
    /// The lag of each mirror's partitions without feeds. The control thread adds it, and the
    /// latest of all reports counts.
    pub unstarted: HashMap<SourceKey, (Millis, UnstartedLag)>,
    pub bottlenecks: Vec<(SourceKey, Bottleneck)>,
    /// The traffic of the whole daemon. The control thread adds it to the first shard's status.
    pub traffic: TrafficByCluster,
    /// The unacknowledged losses of every source, which are added in the same way.
    pub ledgers: BTreeMap<SourceKey, LossLedger>,
    /// The counts of the sources that have a dead-letter topic, which are added in the same way.
    pub dead_letters: BTreeMap<SourceKey, LetterCount>,
    /// The clusters that have several nodes, by key. They are added in the same way.
    pub nodes: BTreeMap<Arc<str>, ClusterNodes>,
}

impl ShardReport {
    /// Records that the feeds of `source` may lack topics or partitions that were created after
    /// the time `at`.
    pub fn add_discovery_time(&mut self, source: &SourceKey, at: Option<Millis>, now: Now) {
        self.lag_times.add(source.clone(), at.map(|at| now.wall_time_of(at).0));
        self.losses.push((source.clone(), at.map(FailoverLoss::since)));
    }
}

/// Overrides a partition's loss in a failover, which is normally computed from its lag.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CopyVerdict {
    /// The loss is unknown, because the destination may lack acked messages, or upstream has
    /// another log than the one that was copied.
    InDoubt,
    /// Nothing would be lost, because upstream had no such partition at this time. That time must
    /// not date any message, since a server may have hidden the partition only for a while.
    CompleteAt(Millis),
    /// The lag applies, but the feed has no position yet, and so cannot record a gap.
    NotBegun,
}

/// What a report says about the sync of consumer offsets.
#[derive(Clone, Debug, Default)]
pub(crate) struct OffsetStatus {
    /// The figures of each mirror's offset sync, which the control thread adds for status.
    pub figures: Vec<(SourceKey, OffsetFigures)>,
    /// Whether each mirror's clients could move to the destination. The control thread adds these,
    /// each with the time of adding.
    pub readiness: Vec<(SourceKey, Millis, ReadinessStatus)>,
}

/// The offset map of a feed, at the moment of its [`FeedReport`].
#[derive(Clone, Debug)]
pub(crate) struct FeedMap {
    pub map: OffsetMap,
    /// The creation times of the upstream and the destination topic.
    pub created_at: (u64, u64),
    /// Why the map's epoch began, if that was in this run.
    pub epoch_cause: Option<Arc<str>>,
}

/// For each source, the time up to which the lag of all its feeds counts everything that upstream
/// held, in microseconds since the Unix epoch. `None` if a feed cannot tell.
#[derive(Clone, Debug, Default)]
pub(crate) struct LagTimes(BTreeMap<SourceKey, Option<u64>>);

impl LagTimes {
    pub fn of(&self, source: &str) -> Option<u64> {
        *self.0.get(source)?
    }

    pub fn merge(&mut self, other: LagTimes) {
        other.0.into_iter().for_each(|(source, at)| self.add(source, at));
    }

    /// Keeps the oldest time for each source. `None`, which means never, counts as the oldest.
    pub fn add(&mut self, source: SourceKey, at: Option<u64>) {
        self.0.entry(source).and_modify(|oldest| *oldest = at.min(*oldest)).or_insert(at);
    }
}

/// The figures of a shard's thread.
#[derive(Clone, Copy, Debug, Default)]
pub struct ShardFigures {
    /// Shard number.
    pub shard: u16,
    /// Turns of the shard's loop since start: a shard that does not turn is stuck.
    pub loop_turns: u64,
    /// The longest iteration of the event loop since the previous report, in microseconds.
    pub loop_max_us: u64,
    /// `io_uring` or `epoll`.
    pub io_driver: &'static str,
    /// CPU the shard is pinned to, if it is.
    pub cpu: Option<u16>,
    /// The bytes of `buffer_limit` that are in use or reserved.
    pub buffered: u64,
    /// This shard's part of `max_buffered_bytes`.
    pub buffer_limit: u64,
    /// The number of successful saves since the start.
    pub saves: u64,
    /// The number of failed saves since the start.
    pub save_failures: u64,
}

/// How long the stages of a capture took, since this start.
#[derive(Clone, Debug, Default)]
pub struct Stages {
    /// From the commit of a batch's last row, by the server's clock, until the batch is closed.
    pub read: Latency,
    /// From the close of the batch until the position passes it.
    pub send: Latency,
    /// One save of the position.
    pub save: Latency,
}

/// The part of a routed feed's status that its source supplies.
#[derive(Clone, Debug, Default)]
pub(crate) struct SourceStatus {
    /// The acked position, as text.
    pub position: String,
    /// The position on disk, as text.
    pub durable_position: String,
    /// The figures of a replication slot, if the source reads one.
    pub slot: Option<SlotStatus>,
    /// The figures of a source that reads files.
    pub files: Option<FileStatus>,
    /// The recorded gaps of a source without a slot, if it can have any.
    pub gaps: Option<u64>,
    /// The upstream messages that are not acked, if the source counts them.
    pub lag_messages: Option<u64>,
    /// The source in its present mode lets an operator give up a batch.
    pub can_abandon: bool,
    /// What upstream loses for as long as the source is stopped or stalled, as a clause.
    pub loss_meanwhile: Option<&'static str>,
}

impl SourceStatus {
    /// The recorded gaps, if the source can have any.
    pub fn gap_count(&self) -> Option<u64> {
        self.slot.as_ref().map(|slot| slot.gap_count).or(self.gaps)
    }
}

/// The status of one routed feed.
#[derive(Clone, Debug)]
pub(crate) struct RoutedReport {
    pub id: FeedId,
    pub source: SourceKey,
    pub condition: Condition,
    pub status: SourceStatus,
    /// The destination whose ack the oldest pending batch is waiting for.
    pub held_by: Option<TopicName>,
    /// Whether a restart may send the messages again that have passed a held one.
    pub restart_may_repeat: bool,
    /// The number of batches that still have unacked messages.
    pub pending_batches: usize,
    pub pending_bytes: u64,
    /// Counters since the first start.
    pub counters: DeliveryCounters,
    pub stages: Stages,
    /// Messages by routing outcome, since this start.
    pub outlet: ProducerCounters,
    pub outcomes: Outcomes,
    /// The rules whose messages `outcomes` counts.
    pub rules: Arc<RuleSet>,
    /// Every destination, refused ones included.
    pub destinations: Vec<DestinationReport>,
    pub topics_acking_from_memory: Vec<TopicName>,
    /// Last error of any kind, empty if none.
    pub last_error: Arc<str>,
    /// Consecutive attempts without progress.
    pub failures: u32,
    /// When a batch was last abandoned, in microseconds since the Unix epoch; 0 for never.
    pub last_abandon_at: u64,
    /// The epoch of the feed's entry in the state file.
    pub epoch: u64,
}

/// An advertised address that is not trusted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignNode {
    /// `host:port`.
    pub address: Arc<str>,
    /// Why the address seems to lead to another cluster.
    pub why: String,
}

/// The status of one mirror feed.
#[derive(Clone, Debug)]
pub struct FeedReport {
    /// The feed's id in this process.
    pub id: FeedId,
    /// The key of the feed's source.
    pub source: SourceKey,
    /// Upstream topic.
    pub upstream: TopicName,
    /// Destination topic.
    pub downstream: TopicName,
    /// The id of the partition, which is the same upstream and in the destination.
    pub partition: u32,
    /// The feed's status and the reason for it.
    pub condition: Condition,
    /// Whether upstream has reported its end offset since the process started. Until then,
    /// `upstream_end` and `lag_messages` are 0 and meaningless.
    pub knows_end: bool,
    /// Next offset upstream will give out, as last seen; 0 when empty or unknown.
    pub upstream_end: u64,
    /// Next upstream offset to copy; everything below is acked.
    pub position: u64,
    /// The position on disk.
    pub durable_position: u64,
    /// The destination offset minus the upstream offset of the message at `position`.
    pub delta: i64,
    /// The number of messages between `position` and `upstream_end`, or 0 if the feed is ahead.
    pub lag_messages: u64,
    /// Counters since the feed's first start.
    pub counters: Counters,
    /// Latest gap records.
    pub gaps: Vec<Gap>,
    /// Latest repeat records.
    pub repeats: Vec<Repeat>,
    /// Last error of any kind, empty if none.
    pub last_error: Arc<str>,
    /// Epoch and sequence of the saved entry.
    pub epoch: u64,
    /// The `host:port` of the upstream connection, while it is up.
    pub upstream_node: Option<Arc<str>>,
    /// The `host:port` of the destination connection, while it is up.
    pub downstream_node: Option<Arc<str>>,
    /// Addresses that the destination's nodes name and that lead to another cluster.
    pub foreign_nodes: Vec<ForeignNode>,
    /// Sends that were acked, since this start.
    pub sends: u64,
    /// The number of upstream records that those sends carried, wholly or in part.
    pub sent_records: u64,
    /// The minimum round trip to the destination on the current connection, in whole milliseconds.
    pub round_trip: Option<Duration>,
    /// For the sync of consumer offsets. It is `None` until the feed has a position.
    pub offset_map: Option<FeedMap>,
    /// Why the feed has stopped, if a later resume must rule that out. The control thread saves it.
    pub stop_cause: Option<StopCause>,
    /// While the feed is copying, the last time at which upstream had nothing beyond
    /// `upstream_end`.
    pub end_seen_at: Option<Millis>,
    /// Set if the lag does not show what a failover would lose.
    pub copy_verdict: Option<CopyVerdict>,
    /// The lag in time and bytes, if the feed knows its end. The control thread adds it.
    pub lag: Option<LagFigures>,
}

/// A problem of a source or topic that the control thread found and no feed can report: an
/// unreachable upstream, a missing topic, an unreadable state file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceFinding {
    /// Which source.
    pub source: SourceKey,
    /// The topic's upstream name; `None` for the whole source.
    pub topic: Option<TopicName>,
    /// Status with reason.
    pub condition: Condition,
}

impl FeedReport {
    /// The feed's name within its source.
    pub(crate) fn subject(&self) -> String {
        format!("{} partition {}", self.upstream, self.partition)
    }

    /// The values for the placeholders in this feed's advice.
    pub(crate) fn names(&self) -> AdviceNames {
        AdviceNames::of(&self.source)
            .with("topic", &self.upstream)
            .with("destination", &self.downstream)
            .with("partition", self.partition)
            .with("position", self.position)
            .with("position+1", self.position.saturating_add(1))
    }
}

impl RoutedReport {
    /// The completed advice. A capture can also give up the rows that it cannot deliver.
    pub fn advice(&self, advisor: &Advisor) -> Advice {
        let mut template = AdviceTemplate::from(&self.condition.advice);
        let slot = self.status.slot.as_ref();
        let oldest = slot.and_then(|it| it.oldest_pending).map(Lsn);
        let is_held = [reason::DESTINATION_REFUSED, reason::NO_DESTINATION, reason::UNREADABLE];
        if oldest.is_some() && is_held.iter().any(|it| it.code == self.condition.reason) {
            let abandon = "lose the oldest batch for good with `tidegate abandon-batch --config \
                           <config> <source> --oldest <oldest>`<needs-admin>";
            template.remedies.push(abandon.to_owned().into());
        }
        if self.restart_may_repeat && template.remedies.iter().any(|it| has_step(&it.text)) {
            let separator = if template.cause.is_empty() { "" } else { "; " };
            template.cause = format!("{}{separator}{RESTART_REPEATS}", template.cause);
        }
        let names = AdviceNames::of(&self.source).with_some("oldest", oldest);
        let mut advice = advisor.advise(template, &names);
        advice.is_for_case = matches!(self.condition.advice, ConditionAdvice::ForCase(_));
        advice
    }
}

impl SourceFinding {
    /// The topic, or empty for the whole source.
    pub(crate) fn subject(&self) -> String {
        self.topic.as_ref().map_or_else(String::new, TopicName::to_string)
    }

    /// The values for the placeholders in this finding's advice.
    pub(crate) fn names(&self) -> AdviceNames {
        AdviceNames::of(&self.source).with_some("topic", self.topic.as_ref())
    }
}
