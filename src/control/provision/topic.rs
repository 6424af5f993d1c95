//! The provisioner's state for each topic and for each of the two clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};

use super::{Side, options};
use crate::batch::{FeedId, TopicName};
use crate::commit::policy::Backoff;
use crate::config::{MirrorPlan, TopicPlan};
use crate::iggy_wire::{Request, ServerError, TopicInfo};
use crate::shard::event::Failure;
use crate::statefile::FeedState;
use crate::status::reason::{self, Reason};
use crate::status::{Condition, condition};
use crate::time::{Millis, Now, UnixMicros};

/// How far upstream's clock may lag ours, in microseconds. A topic created within this time counts
/// as new, which copies too much rather than too little.
const CLOCK_SLACK: u64 = 60_000_000;

/// The connection state of one cluster.
pub(super) struct Link {
    pub(super) backoff: Backoff,
    pub(super) retry_at: Millis,
    /// Whether the cluster says that it has several nodes, once asked.
    pub(super) several: Option<bool>,
    pub(super) condition: Option<Condition>,
}

/// The topics of one source, by their upstream and destination names.
pub(super) struct Topics(BTreeMap<TopicPlan, Topic>);

impl Topics {
    pub(super) fn new(names: &[TopicPlan], backoff: &Backoff, now: Now) -> Topics {
        let topic = |(index, name): (usize, &TopicPlan)| {
            (name.clone(), Topic::new(name.clone(), index, backoff.clone(), now))
        };
        Topics(names.iter().enumerate().map(topic).collect())
    }

    pub(super) fn find(&mut self, name: &TopicPlan) -> Option<&mut Topic> {
        self.0.get_mut(name)
    }

    /// Resolves an index of the public interface.
    pub(super) fn at(&mut self, plan: &MirrorPlan, index: usize) -> Option<&mut Topic> {
        self.find(plan.topics.get(index)?)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Topic> {
        self.0.values()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Topic> {
        self.0.values_mut()
    }
}

impl Index<&TopicPlan> for Topics {
    type Output = Topic;

    fn index(&self, name: &TopicPlan) -> &Topic {
        &self.0[name]
    }
}

impl IndexMut<&TopicPlan> for Topics {
    fn index_mut(&mut self, name: &TopicPlan) -> &mut Topic {
        self.find(name).unwrap_or_else(|| unreachable!("{name:?} is not provisioned"))
    }
}

pub(super) struct Topic {
    pub(super) name: TopicPlan,
    /// The topic's place in the plan, for outputs and for the order of requests.
    pub(super) index: usize,
    pub(super) step: Step,
    pub(super) due: Millis,
    /// No request is made before this time, because a change may still take effect.
    pub(super) quiet_until: Millis,
    /// No growth before this: a look-up may still show the count from before the last one.
    pub(super) grow_at: Millis,
    pub(super) upstream: Option<TopicInfo>,
    /// The creation time of the destination that the feeds belong to, or 0 without feeds.
    pub(super) downstream_created_at: u64,
    /// The creation time at the latest lookup. Before the first, the newest saved one.
    pub(super) seen_created_at: u64,
    /// The destination was absent at the latest lookup.
    is_gone: bool,
    pub(super) added: BTreeSet<u32>,
    /// The partitions that messages are known to have been copied to.
    pub(super) copied: BTreeSet<u32>,
    /// Some feed has a position in the destination, saved or reported at its release.
    pub(super) has_begun: bool,
    /// The partition count when the topic was first started. Later partitions ignore
    /// `initial_offset`.
    known_count: Option<u32>,
    /// The same count inferred from older entries that lack it.
    saved_count: Option<u32>,
    /// When upstream was first seen missing.
    pub(super) missing_at: Option<UnixMicros>,
    /// Created or grown in this round: the look-up that follows must show it.
    pub(super) changed: bool,
    pub(super) ensuring: Vec<FeedId>,
    /// The feeds that have released an absent destination.
    pub(super) released: BTreeSet<FeedId>,
    /// When the destination may be created again, or the feeds are asked again.
    pub(super) create_at: Millis,
    pub(super) backoff: Backoff,
    pub(super) condition: Condition,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    FindUpstream,
    CreateUpstreamStream,
    CreateUpstreamTopic,
    FindDownstream,
    AskOptions,
    CreateStream,
    CreateTopic,
    Grow { add: u32 },
    Ended,
}

impl Step {
    pub(super) fn side(self) -> Side {
        match self {
            Step::FindUpstream | Step::CreateUpstreamStream | Step::CreateUpstreamTopic => {
                Side::Upstream
            }
            _ => Side::Downstream,
        }
    }

    /// The lookup that shows the outcome of this step.
    pub(super) fn look_up(self) -> Step {
        match self.side() {
            Side::Upstream => Step::FindUpstream,
            Side::Downstream => Step::FindDownstream,
        }
    }

    /// In words, for errors.
    pub(super) fn describe(self, plan: &TopicPlan) -> String {
        let TopicPlan { upstream, downstream } = plan;
        match self {
            Step::FindUpstream | Step::Ended => format!("looking up upstream topic {upstream}"),
            Step::CreateUpstreamStream | Step::CreateUpstreamTopic => {
                format!("creating upstream topic {upstream}")
            }
            Step::FindDownstream => format!("looking up destination topic {downstream}"),
            Step::AskOptions => format!("asking which options {downstream} may have"),
            Step::CreateStream | Step::CreateTopic => {
                format!("creating destination topic {downstream}")
            }
            Step::Grow { add } => {
                format!("adding {add} partitions to destination topic {downstream}")
            }
        }
    }

    pub(super) fn changes_something(self) -> bool {
        !matches!(self, Step::FindUpstream | Step::FindDownstream | Step::AskOptions)
    }
}

impl Link {
    pub(super) fn new(backoff: Backoff) -> Link {
        Link { backoff, retry_at: Millis(0), several: None, condition: None }
    }

    pub(super) fn report(&mut self, reason: Reason, detail: String, now: Now) {
        let since = self.condition.take().filter(|old| old.reason == reason.code);
        let since = since.map_or(now.wall.0, |old| old.since);
        self.condition = Some(Condition { since, ..condition(reason, detail, now) });
    }
}

impl Topic {
    pub(super) fn new(name: TopicPlan, index: usize, backoff: Backoff, now: Now) -> Topic {
        Topic {
            name,
            index,
            step: Step::FindUpstream,
            due: now.mono,
            quiet_until: Millis(0),
            grow_at: Millis(0),
            upstream: None,
            downstream_created_at: 0,
            seen_created_at: 0,
            is_gone: false,
            added: BTreeSet::new(),
            copied: BTreeSet::new(),
            has_begun: false,
            known_count: None,
            saved_count: None,
            missing_at: None,
            changed: false,
            ensuring: Vec::new(),
            released: BTreeSet::new(),
            create_at: Millis(0),
            backoff,
            condition: condition(reason::CONNECTING, String::new(), now),
        }
    }

    pub(super) fn request(&self, catalogue: Option<&BTreeSet<String>>) -> Request {
        let TopicPlan { upstream, downstream } = &self.name;
        let name = |name: &TopicName| (name.stream.clone(), name.topic.clone());
        let ((up_stream, up_topic), (stream, topic)) = (name(upstream), name(downstream));
        match self.step {
            Step::FindUpstream | Step::Ended => {
                Request::Topic { stream: up_stream, topic: up_topic }
            }
            Step::CreateUpstreamStream => Request::CreateStream { stream: up_stream },
            Step::CreateUpstreamTopic => Request::CreateTopic {
                stream: up_stream,
                topic: up_topic,
                partitions: 1,
                options: Vec::new(),
            },
            Step::FindDownstream => Request::Topic { stream, topic },
            Step::AskOptions => Request::DescribeTopicOptions,
            Step::CreateStream => Request::CreateStream { stream },
            Step::CreateTopic => {
                let none = BTreeSet::new();
                let known = catalogue.unwrap_or(&none);
                let partitions = self.upstream.as_ref().map_or(1, |info| info.partitions_count);
                let options = self.upstream.as_ref();
                let options = options.map(|info| options::options_for(info, known).0);
                let options = options.unwrap_or_default();
                Request::CreateTopic { stream, topic, partitions: partitions.max(1), options }
            }
            Step::Grow { add } => Request::CreatePartitions { stream, topic, add },
        }
    }

    /// When the next request may leave.
    pub(super) fn ready_at(&self) -> Millis {
        self.due.max(self.quiet_until)
    }

    /// An entry of this topic was saved: it was started before.
    pub(super) fn resume(&mut self, entry: &FeedState) {
        let saved = entry.partition.saturating_add(1);
        self.saved_count = self.saved_count.max(Some(saved));
        self.known_count = self.known_count.max(entry.first_count);
        self.downstream_created_at = self.downstream_created_at.max(entry.downstream_created_at);
        self.seen_created_at = self.downstream_created_at;
        self.has_begun = true;
        self.added.insert(entry.partition);
        if entry.last.is_some() || entry.counters.messages > 0 {
            self.copied.insert(entry.partition);
        }
    }

    /// How many partitions were there at the first start; all of them before it.
    pub(super) fn first_count(&self) -> u32 {
        self.known_count.or(self.saved_count).unwrap_or(u32::MAX)
    }

    /// Upstream was found. `initial_offset` applies to the partitions that exist at the first
    /// start. A topic created after it was seen missing has no such partitions, but an older one
    /// existed all along.
    pub(super) fn started(&mut self, info: &TopicInfo) {
        let is_new = |at: UnixMicros| info.created_at.saturating_add(CLOCK_SLACK) > at.0;
        let count = if self.missing_at.is_some_and(is_new) { 0 } else { info.partitions_count };
        if self.saved_count.is_none() {
            self.known_count.get_or_insert(count);
        }
    }

    pub(super) fn go(&mut self, step: Step, now: Now) {
        self.step = step;
        self.due = now.mono;
    }

    pub(super) fn report(&mut self, reason: Reason, detail: String, now: Now) {
        let since =
            if self.condition.reason == reason.code && self.condition.status == reason.status {
                self.condition.since
            } else {
                now.wall.0
            };
        self.condition = Condition { since, ..condition(reason, detail, now) };
    }

    /// Whether `info` describes the upstream topic itself.
    pub(super) fn is_upstream(&self, info: &TopicInfo) -> bool {
        let at = self.upstream.as_ref().map_or(0, |upstream| upstream.created_at);
        at != 0 && at == info.created_at
    }

    /// A feed has released the destination. The oldest topic that any feed began in counts.
    pub(super) fn release(&mut self, feed: FeedId, began_in: Option<u64>) {
        self.released.insert(feed);
        let known = self.has_begun.then_some(self.downstream_created_at);
        match known.into_iter().chain(began_in).min() {
            Some(oldest) => (self.has_begun, self.downstream_created_at) = (true, oldest),
            None if self.is_released() => self.downstream_created_at = 0,
            None => {}
        }
    }

    /// Whether every feed must identify the destination again before it sends.
    pub(super) fn is_released(&self) -> bool {
        self.released.len() >= self.added.len()
    }

    /// A destination that never had feeds may be created at once.
    pub(super) fn may_create(&self, now: Millis) -> bool {
        self.added.is_empty() || (self.is_released() && now >= self.create_at)
    }

    /// Returns true once each time the destination of running feeds is replaced.
    pub(super) fn is_another(&mut self, created_at: u64) -> bool {
        self.is_gone = false;
        let before = std::mem::replace(&mut self.seen_created_at, created_at);
        before != 0 && before != created_at && !self.added.is_empty()
    }

    /// Whether no feed has a position in the destination. This is certain once it is released.
    pub(super) fn is_untouched(&self) -> bool {
        self.added.is_empty() || !self.has_begun && self.copied.is_empty()
    }

    /// Returns true once when the destination of running feeds disappears.
    pub(super) fn becomes_absent(&mut self) -> bool {
        !std::mem::replace(&mut self.is_gone, true) && !self.added.is_empty()
    }

    /// Describes what the destination has lost, if anything. `counts` tells whether its partition
    /// count is current and relevant.
    pub(super) fn lost(&self, name: &TopicName, info: &TopicInfo, counts: bool) -> Option<String> {
        let (now_at, known) = (info.created_at, self.downstream_created_at);
        if known != 0 && known != now_at {
            return Some(format!(
                "destination topic {name} was created at {now_at} us, messages were copied to \
                 the one created at {known} us"
            ));
        }
        let have = info.partitions_count;
        let gone: Vec<String> = self.copied.range(have..).map(u32::to_string).collect();
        (counts && !gone.is_empty()).then(|| {
            let gone = gone.join(", ");
            format!(
                "destination topic {name} has {have} partitions, messages were copied to \
                 partitions {gone} that are not there any more"
            )
        })
    }
}

pub(super) fn describe_failure(failure: &Failure) -> String {
    match failure {
        Failure::Refused(code) => ServerError { code: *code }.to_string(),
        Failure::TimedOut => "no answer in time".into(),
        Failure::Lost => "the connection was lost".into(),
        Failure::TooLarge { size } => format!("a reply of {size} bytes is too large"),
        Failure::Malformed(why) => why.clone(),
    }
}
