//! The provisioner's state for one topic.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use super::checks::TopicChecks;
use super::loop_guard::LoopGuardStep;
use super::renames::NameBearers;
use super::start_time::StartQuery;
use super::uncopied::UncopiedLogs;
use super::{NewFeed, Output, Side, options};
use crate::batch::{FeedId, TopicName};
use crate::commit::policy::Backoff;
use crate::config::TopicPlan;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::v08::CreationTime;
use crate::iggy_wire::{PollFrom, Request, TopicInfo};
use crate::statefile::FeedState;
use crate::statefile::control::TopicStart;
use crate::status::reason::{self, Reason};
use crate::status::{Condition, Status, condition};
use crate::time::{Millis, Now, UnixMicros};

/// The most partitions that a server creates in one request. Later rounds add the rest.
const MAX_NEW_PARTITIONS: u32 = 1000;

/// How far upstream's clock may lag ours, in microseconds. A topic created within this time counts
/// as new, which copies too much rather than too little.
pub(super) const CLOCK_SLACK: u64 = 60_000_000;

pub(super) struct ProvisionedTopic {
    pub name: TopicPlan,
    /// The topic's place in the plan, for outputs and for the order of requests.
    pub index: usize,
    /// A pattern has added the topic.
    pub is_discovered: bool,
    /// A cutover has taken the topic out of the mirror, so it has no rounds.
    pub is_held: bool,
    pub step: ProvisionStep,
    pub due: Millis,
    /// When a round has last given each of its partitions a feed.
    pub found_at: Option<Millis>,
    /// When the latest round had its lookup of upstream.
    pub round_at: Millis,
    /// The time for which the watcher vouches, if the current round uses its lookup of upstream.
    pub watched_at: Option<Millis>,
    /// No request is made before this time, because a change may still take effect.
    pub quiet_until: Millis,
    /// No partitions are added before this time, because a lookup may still show the count from
    /// before the last addition.
    pub grow_at: Millis,
    pub upstream: Option<TopicInfo>,
    pub bearers: NameBearers,
    /// Whether the source has copied the upstream topic under another name.
    pub was_copied_before_rename: bool,
    pub uncopied: UncopiedLogs,
    /// The partitions in which a feed has a position, on whichever member.
    pub positioned: BTreeSet<u32>,
    /// Whether the next round must not reuse the watcher's lookup, which cannot show a purge.
    pub needs_own_lookup: bool,
    /// The creation time of each upstream partition when a round last found its destination.
    pub supplied: BTreeMap<u32, u64>,
    /// When the copy is looked up next, if the topic is retired.
    pub copy_check_at: Millis,
    /// Whether the latest of those lookups has not found the copy.
    pub has_missed_copy: bool,
    /// Whether the group had marked the topic as retired at the latest listing.
    pub is_retired_in_etcd: bool,
    /// This round's lookup of the destination while its checks run, and whether it may be stale.
    pub destination: Option<(TopicInfo, bool)>,
    /// The sum of the destination's end offsets at the latest lookup.
    pub destination_ends: u64,
    pub checks: TopicChecks,
    /// The creation time of the destination that the feeds belong to, or 0 without feeds.
    pub downstream_created_at: u64,
    /// The creation time at the latest lookup. Before the first, the newest saved one.
    pub seen_created_at: u64,
    /// The destination was absent at the latest lookup.
    is_gone: bool,
    pub added: BTreeSet<u32>,
    /// Those of them whose feeds are not on this daemon.
    pub remote: BTreeSet<u32>,
    /// The partitions that messages are known to have been copied to.
    pub copied: BTreeSet<u32>,
    /// Some feed has a position in the destination, saved or reported at its release.
    pub has_begun: bool,
    /// The partition count when the topic was first started. Later partitions ignore
    /// `initial_offset`.
    known_count: Option<u32>,
    /// The same count inferred from older entries that lack it.
    saved_count: Option<u32>,
    /// When upstream was first seen missing.
    pub missing_at: Option<UnixMicros>,
    /// Whether the latest lookup of upstream has not found the topic.
    pub is_missing: bool,
    /// The creation time of the upstream topic in the saved entries.
    pub saved_upstream: u64,
    /// Whether the topic was created or grown in this round. The next lookup must show the change.
    pub changed: bool,
    /// The user may not create streams, so a missing stream means a missing grant.
    pub is_stream_denied: bool,
    pub ensuring: Vec<FeedId>,
    /// The feeds that have released an absent destination.
    pub released: BTreeSet<FeedId>,
    /// When the destination may be created again, or the feeds are asked again.
    pub create_at: Millis,
    pub backoff: Backoff,
    pub condition: Condition,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProvisionStep {
    FindUpstream,
    CreateUpstreamStream,
    CreateUpstreamTopic,
    FindDownstream,
    AskOptions,
    CreateStream,
    CreateTopic,
    Grow { add: u32 },
    LoopGuard(LoopGuardStep),
    FindStart(StartQuery),
    DateStart { partition: u32, offset: u64 },
    PollHead { partition: u32 },
    UpdateOption,
    Ended,
}

impl ProvisionStep {
    pub fn side(self) -> Side {
        match self {
            ProvisionStep::FindUpstream
            | ProvisionStep::CreateUpstreamStream
            | ProvisionStep::CreateUpstreamTopic => Side::Upstream,
            ProvisionStep::LoopGuard(step) => step.side(),
            ProvisionStep::FindStart(_)
            | ProvisionStep::DateStart { .. }
            | ProvisionStep::PollHead { .. } => Side::Upstream,
            _ => Side::Downstream,
        }
    }

    /// The lookup that shows the outcome of this step.
    pub fn look_up(self) -> ProvisionStep {
        match self.side() {
            Side::Downstream if !self.is_check() => ProvisionStep::FindDownstream,
            _ => ProvisionStep::FindUpstream,
        }
    }

    /// Whether the step belongs to [`super::checks`]. Each of those may be repeated at any time.
    pub fn is_check(self) -> bool {
        matches!(
            self,
            ProvisionStep::LoopGuard(_)
                | ProvisionStep::FindStart(_)
                | ProvisionStep::DateStart { .. }
                | ProvisionStep::PollHead { .. }
                | ProvisionStep::UpdateOption
        )
    }

    pub fn creates_stream(self) -> bool {
        matches!(self, ProvisionStep::CreateUpstreamStream | ProvisionStep::CreateStream)
    }

    /// The right that this step needs.
    pub fn right(self) -> Right {
        match self {
            ProvisionStep::CreateUpstreamStream | ProvisionStep::CreateStream => {
                Right::CreateStream
            }
            ProvisionStep::CreateUpstreamTopic | ProvisionStep::CreateTopic => Right::CreateTopic,
            ProvisionStep::Grow { .. } | ProvisionStep::UpdateOption => Right::ManageTopic,
            _ => Right::ReadTopic,
        }
    }

    pub fn changes_something(self) -> bool {
        !matches!(
            self,
            ProvisionStep::FindUpstream | ProvisionStep::FindDownstream | ProvisionStep::AskOptions
        ) && !self.is_check()
    }
}

impl ProvisionedTopic {
    pub fn new(name: TopicPlan, index: usize, backoff: Backoff, now: Now) -> ProvisionedTopic {
        ProvisionedTopic {
            name,
            index,
            is_discovered: false,
            is_held: false,
            step: ProvisionStep::FindUpstream,
            due: now.mono,
            found_at: None,
            round_at: Millis(0),
            watched_at: None,
            quiet_until: Millis(0),
            grow_at: Millis(0),
            upstream: None,
            bearers: NameBearers::default(),
            was_copied_before_rename: false,
            uncopied: UncopiedLogs::default(),
            positioned: BTreeSet::new(),
            needs_own_lookup: false,
            supplied: BTreeMap::new(),
            copy_check_at: Millis(0),
            has_missed_copy: false,
            is_retired_in_etcd: false,
            destination: None,
            destination_ends: 0,
            checks: TopicChecks::default(),
            downstream_created_at: 0,
            seen_created_at: 0,
            is_gone: false,
            added: BTreeSet::new(),
            remote: BTreeSet::new(),
            copied: BTreeSet::new(),
            has_begun: false,
            known_count: None,
            saved_count: None,
            missing_at: None,
            is_missing: false,
            saved_upstream: 0,
            changed: false,
            is_stream_denied: false,
            ensuring: Vec::new(),
            released: BTreeSet::new(),
            create_at: Millis(0),
            backoff,
            condition: condition(reason::CONNECTING, String::new(), now),
        }
    }

    /// The topic that the current step is about.
    pub fn subject(&self) -> &TopicName {
        match self.step.side() {
            Side::Upstream => &self.name.upstream,
            Side::Downstream => &self.name.downstream,
        }
    }

    pub fn call(&self, catalogue: Option<&BTreeSet<String>>) -> Request {
        let TopicName { stream, topic } = self.subject().clone();
        match self.step {
            ProvisionStep::LoopGuard(step) => self.checks.loop_guard.call(step, &self.name),
            ProvisionStep::FindStart(query) => {
                let partition = query.partition;
                let time = query.time();
                Request::FirstSince { stream, topic, partition, time }
            }
            ProvisionStep::DateStart { partition, offset } => {
                Request::Poll { stream, topic, partition, from: PollFrom::Offset(offset), count: 1 }
            }
            ProvisionStep::PollHead { partition } => {
                Request::Poll { stream, topic, partition, from: PollFrom::First, count: 1 }
            }
            ProvisionStep::UpdateOption => {
                Request::UpdateTopic { stream, topic, options: self.checks.options.update() }
            }
            ProvisionStep::FindUpstream | ProvisionStep::FindDownstream | ProvisionStep::Ended => {
                Request::Topic { stream, topic }
            }
            ProvisionStep::AskOptions => Request::DescribeTopicOptions,
            ProvisionStep::CreateUpstreamStream | ProvisionStep::CreateStream => {
                Request::CreateStream { stream }
            }
            ProvisionStep::CreateUpstreamTopic => {
                Request::CreateTopic { stream, topic, partitions: 1, options: Vec::new() }
            }
            ProvisionStep::CreateTopic => {
                let partitions = self.upstream.as_ref().map_or(1, |it| it.partitions_count.max(1));
                let options = self.upstream.as_ref().zip(catalogue);
                let options = options.map(|(info, known)| options::options_for(info, known).0);
                let options = options.unwrap_or_default();
                let partitions = partitions.min(MAX_NEW_PARTITIONS);
                Request::CreateTopic { stream, topic, partitions, options }
            }
            ProvisionStep::Grow { add } => {
                Request::CreatePartitions { stream, topic, add: add.min(MAX_NEW_PARTITIONS) }
            }
        }
    }

    /// The status detail for a failure of the current step.
    pub fn describe(&self, why: impl Display) -> String {
        let TopicPlan { upstream, downstream } = &self.name;
        let step = match self.step {
            ProvisionStep::FindUpstream | ProvisionStep::Ended => {
                format!("looking up upstream topic {upstream}")
            }
            ProvisionStep::CreateUpstreamStream | ProvisionStep::CreateUpstreamTopic => {
                format!("creating upstream topic {upstream}")
            }
            ProvisionStep::FindDownstream => format!("looking up destination topic {downstream}"),
            ProvisionStep::AskOptions => format!("asking which options {downstream} may have"),
            ProvisionStep::CreateStream | ProvisionStep::CreateTopic => {
                format!("creating destination topic {downstream}")
            }
            ProvisionStep::Grow { add } => {
                format!("adding {add} partitions to destination topic {downstream}")
            }
            ProvisionStep::LoopGuard(step) => self.checks.loop_guard.describe(step, &self.name),
            ProvisionStep::FindStart(StartQuery { partition, .. })
            | ProvisionStep::DateStart { partition, .. } => {
                format!("finding initial_offset in {upstream} partition {partition}")
            }
            ProvisionStep::PollHead { partition } => {
                format!("reading the first message of {upstream} partition {partition}")
            }
            ProvisionStep::UpdateOption => format!("updating destination topic {downstream}"),
        };
        format!("{step}: {why}")
    }

    /// Records a saved entry, which shows that the topic was started before.
    pub fn resume(&mut self, entry: &FeedState) {
        let saved = entry.partition.saturating_add(1);
        self.saved_count = self.saved_count.max(Some(saved));
        self.known_count = self.known_count.max(entry.first_count);
        self.downstream_created_at = self.downstream_created_at.max(entry.downstream_created_at);
        self.seen_created_at = self.downstream_created_at;
        self.has_begun = true;
        self.saved_upstream = self.saved_upstream.max(entry.upstream_created_at);
        self.bearers.insert(entry.upstream_created_at);
        self.positioned.insert(entry.partition);
        self.added.insert(entry.partition);
        self.bearers.set_position(entry.upstream_created_at, entry.partition, entry.position);
        if entry.last.is_some() || entry.counters.messages > 0 {
            self.copied.insert(entry.partition);
        }
    }

    /// An earlier run has looked this topic up.
    pub fn recall(&mut self, start: &TopicStart) {
        match start.found {
            Some((created_at, count)) => {
                self.bearers.insert(created_at);
                self.known_count = self.known_count.or(Some(count));
            }
            None => self.missing_at = Some(UnixMicros(start.seen_at)),
        }
    }

    /// The topic that was first seen at `seen_at` was replaced before it had feeds.
    pub fn forget_first_sight(&mut self, seen_at: UnixMicros) {
        self.known_count = None;
        self.missing_at = Some(seen_at);
    }

    /// `initial_offset` applies to none of the partitions.
    pub fn start_at_earliest(&mut self) {
        self.known_count = Some(0);
    }

    /// How many partitions `initial_offset` applies to.
    pub fn first_count(&self) -> u32 {
        self.known_count.or(self.saved_count).unwrap_or(u32::MAX)
    }

    /// The output that starts the feed of a partition.
    pub fn add(
        &self,
        partition: u32,
        saved: Option<FeedState>,
        upstream_created_at: u64,
        downstream_created_at: u64,
    ) -> Output {
        Output::Add(Box::new(NewFeed {
            topic: self.index,
            partition,
            saved,
            first_count: self.first_count(),
            upstream_created_at,
            downstream_created_at,
        }))
    }

    /// Upstream was found. `initial_offset` applies to the partitions that exist at the first
    /// start. A topic created after it was seen missing has no such partitions, but an older one
    /// existed all along. A topic of Iggy 0.8 has no age, and counts as new so that none of its
    /// messages is skipped.
    pub fn found_upstream(&mut self, info: &TopicInfo) {
        let is_new = |at: UnixMicros| {
            info.created_at.saturating_add(CLOCK_SLACK) > at.0
                || CreationTime(info.created_at).is_stand_in()
        };
        let count = if self.missing_at.is_some_and(is_new) { 0 } else { info.partitions_count };
        if self.saved_count.is_none() {
            self.known_count.get_or_insert(count);
        }
        self.bearers.insert(info.created_at);
        self.upstream = Some(info.clone());
        self.changed = false;
        self.is_stream_denied = false;
        self.destination = None;
        self.watched_at = None;
        self.is_missing = false;
    }

    /// Whether the next step is the first of a round that nothing but the time has made due.
    pub fn awaits_periodic_round(&self) -> bool {
        self.step == ProvisionStep::FindUpstream
            && self.condition.status == Status::Running
            && !self.is_missing
            && self.ensuring.is_empty()
    }

    /// Makes the next round begin with a lookup of its own, and at once if it is periodic.
    pub fn request_own_lookup(&mut self) {
        self.needs_own_lookup = true;
        if self.awaits_periodic_round() {
            self.due = self.due.min(self.round_at);
        }
    }

    /// Whether the topic is listed by name, and is being waited for because it has never existed.
    pub fn is_awaited(&self) -> bool {
        self.is_missing
            && !self.is_discovered
            && !self.is_held
            && self.added.is_empty()
            && self.step != ProvisionStep::Ended
    }

    pub fn go(&mut self, step: ProvisionStep, due: Millis) {
        self.step = step;
        self.due = due;
    }

    /// The end of a hold begins a new round, which marks the copy again.
    pub fn set_held(&mut self, now: Millis, is_held: bool, is_asked: bool) {
        if std::mem::replace(&mut self.is_held, is_held) && !is_held && !is_asked {
            self.begin_again(now);
        }
    }

    pub fn begin_again(&mut self, now: Millis) {
        self.changed = false;
        self.checks.forget();
        self.backoff.reset();
        self.go(ProvisionStep::FindUpstream, now);
    }

    /// Stops provisioning the topic until the operator restarts the source.
    pub fn end(&mut self, reason: Reason, detail: String, now: Now) {
        self.step = ProvisionStep::Ended;
        self.condition.update((reason, detail).into(), now);
    }

    /// Whether `info` describes the upstream topic itself.
    pub fn is_upstream(&self, info: &TopicInfo) -> bool {
        let at = self.upstream.as_ref().map_or(0, |upstream| upstream.created_at);
        at != 0 && at == info.created_at
    }

    /// Whether upstream is the topic that the saved entries were copied to.
    pub fn is_reversed(&self) -> bool {
        let seen = self.upstream.as_ref().map_or(0, |upstream| upstream.created_at);
        self.saved_upstream != 0
            && seen != self.saved_upstream
            && seen == self.downstream_created_at
    }

    /// A feed has released the destination. The oldest topic that any feed began in counts.
    pub fn release(&mut self, feed: FeedId, began_in: Option<u64>) {
        self.released.insert(feed);
        let known = self.has_begun.then_some(self.downstream_created_at);
        match known.into_iter().chain(began_in).min() {
            Some(oldest) => (self.has_begun, self.downstream_created_at) = (true, oldest),
            None if self.is_released() => self.downstream_created_at = 0,
            None => {}
        }
    }

    /// Whether every feed must identify the destination again before it sends.
    pub fn is_released(&self) -> bool {
        self.released.len() + self.remote.len() >= self.added.len()
    }

    /// A destination that never had feeds may be created at once.
    pub fn may_create(&self, now: Millis) -> bool {
        self.added.is_empty() || (self.is_released() && now >= self.create_at)
    }

    /// Returns true once each time the destination of running feeds is replaced.
    pub fn is_another(&mut self, created_at: u64) -> bool {
        self.is_gone = false;
        let before = std::mem::replace(&mut self.seen_created_at, created_at);
        before != 0 && before != created_at && !self.added.is_empty()
    }

    /// Whether no feed has a position in the destination. This is certain once it is released.
    pub fn is_untouched(&self) -> bool {
        self.added.is_empty() || !self.has_begun && self.copied.is_empty() && self.remote.is_empty()
    }

    /// Returns true once when the destination of running feeds disappears.
    pub fn becomes_absent(&mut self) -> bool {
        !std::mem::replace(&mut self.is_gone, true) && !self.added.is_empty()
    }

    /// Whether upstream is known to have the very partition that was copied. Before the first
    /// round, that is known only of the partitions that were created with the topic.
    fn has_original(&self, partition: u32) -> bool {
        let Some(info) = &self.upstream else { return false };
        let first = info.partition(0).filter(|_| info.created_at == self.saved_upstream);
        let copied = self.supplied.get(&partition).copied().or(first.map(|row| row.created_at));
        info.partition(partition).is_some_and(|row| Some(row.created_at) == copied)
    }

    /// Describes what the destination has lost, if anything. `counts` tells whether its partition
    /// count is current and relevant. If the source `follows_history`, an operator may delete the
    /// copy of a partition that upstream has removed.
    pub fn lost(&self, info: &TopicInfo, counts: bool, follows_history: bool) -> Option<String> {
        let name = &self.name.downstream;
        let now_at = info.created_at;
        let known = self.downstream_created_at;
        if known != 0 && known != now_at {
            return Some(format!(
                "destination topic {name} was created at {}, messages were copied to \
                 the one created at {}",
                UnixMicros(now_at),
                UnixMicros(known)
            ));
        }
        let have = info.partitions_count;
        let gone =
            self.copied.range(have..).filter(|id| !follows_history || self.has_original(**id));
        let gone: Vec<String> = gone.map(u32::to_string).collect();
        (counts && !gone.is_empty()).then(|| {
            let gone = gone.join(", ");
            format!(
                "destination topic {name} has {have} partitions, messages were copied to \
                 partitions {gone} that are not there any more"
            )
        })
    }
}
