//! Says how far the node that has given a reply can be believed.
//!
//! A single server speaks for itself. A node of a cluster may lag, may have missed a purge, and
//! trims its logs at its own pace, so the majority must support what it claims.

use std::time::Duration;

use super::{KnownLog, ShownLog};
use crate::batch::TopicName;
use crate::ingest::iggy::evidence::{AgreedStart, AgreedTopic, Evidence};
use crate::sabotage::Sabotage;
use crate::time::Millis;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Observer<'a> {
    pub topic: &'a TopicName,
    pub evidence: &'a Evidence,
    /// Whether the node is one of several. Behind a load balancer it is, although the evidence
    /// rests on it alone.
    pub may_lag: bool,
    /// Whether the counts in its lookups may stay behind its polls, as in a cluster of Iggy 0.10.
    pub may_counts_lag: bool,
    /// Whether it is the node that the comparison has chosen, or the partition's primary.
    pub is_chosen_node: bool,
    /// How long a server that is starting may show too little.
    pub grace: Duration,
}

impl<'a> Observer<'a> {
    /// A reader that always asks the chosen node.
    pub fn new(topic: &'a TopicName, evidence: &'a Evidence, grace: Duration) -> Observer<'a> {
        let may_lag = !matches!(evidence, Evidence::OneNode);
        Observer { topic, evidence, may_lag, may_counts_lag: false, is_chosen_node: true, grace }
    }

    /// Whether the node has the same logs of the topic as the majority. Any other node may have
    /// kept a log that the cluster has replaced.
    pub fn is_vouched_for(&self) -> bool {
        let is_agreed = |topic: &AgreedTopic| !topic.is_disputed && topic.has_majority_in_step;
        self.is_alone()
            || (self.is_chosen_node && self.led_topic().is_some_and(is_agreed))
            || Sabotage::MinorityShowsFork.is_on()
    }

    /// Whether the node may show a log that is older than one which was seen before.
    pub fn may_be_behind(&self) -> bool {
        self.may_lag && (self.is_alone() || !self.is_vouched_for())
    }

    /// Whether the first messages of a log must wait, because the node may have missed a purge and
    /// would then return the old log. If a majority has never answered, the other nodes may be out
    /// of reach for good, so the node that the comparison has chosen is believed.
    pub fn may_show_ended_log(&self) -> bool {
        match self.evidence {
            Evidence::Pending => !self.is_chosen_node,
            Evidence::OneNode | Evidence::Majority(_) => !self.is_vouched_for(),
        }
    }

    /// Whether the cluster may have replaced the topic that the node shows as created at that time.
    pub fn may_show_replaced_topic(&self, created_at: u64) -> bool {
        match self.evidence {
            Evidence::Pending => !self.is_chosen_node,
            _ => self.evidence.topic(self.topic).is_some_and(|it| it.created_at > created_at),
        }
    }

    /// Whether the cluster has no message below `start`, as the node claims. If it has, another
    /// node must be read, or those messages would be skipped.
    pub fn confirms_start(&self, known: &KnownLog, start: u64) -> bool {
        let is_confirmed = match self.agreed_start(known) {
            Some(AgreedStart::Counted { lacks_below, .. }) => lacks_below >= start,
            Some(AgreedStart::AtPrimary) => true,
            None => false,
        };
        start == 0 || self.is_alone() || is_confirmed || Sabotage::MinorityShowsStart.is_on()
    }

    /// Whether the cluster lacks the messages that a poll of this `partition` has skipped. A node
    /// that lacks the first messages of a new log would otherwise hide a purge.
    pub fn confirms_head(&self, partition: u32, shown: ShownLog) -> bool {
        let topic_created_at = self.evidence.topic(self.topic).map_or(0, |it| it.created_at);
        let known = KnownLog { topic_created_at, partition, ..KnownLog::default() };
        let start = shown.first.map_or(shown.end, |first| first.offset);
        start <= shown.from || self.confirms_start(&known, start)
    }

    /// Whether the cluster has messages below the known start.
    pub fn shows_fall(&self, known: &KnownLog) -> bool {
        self.is_alone()
            || matches!(
                self.agreed_start(known),
                Some(AgreedStart::Counted { holds_from, .. }) if holds_from < known.witness.start
            )
    }

    /// Whether a message below the known start shows only that this node trims later than others.
    pub(super) fn refutes_fall(&self, known: &KnownLog, since: Millis) -> bool {
        self.is_newer_than(since) && self.confirms_start(known, known.witness.start)
    }

    pub(super) fn shows_short_log(&self, known: &KnownLog, since: Millis) -> bool {
        let agreed = self.led_topic().filter(|_| self.is_newer_than(since));
        self.is_alone() || agreed.is_some_and(|topic| is_short(topic, known))
    }

    pub(super) fn proves_short_log(&self, known: &KnownLog, since: Millis) -> bool {
        let agreed = self.evidence.settled_topic(self.topic, since, self.grace);
        let is_short = !self.may_lag || agreed.is_some_and(|topic| is_short(topic, known));
        (is_short && self.is_vouched_for()) || Sabotage::MinorityConfirmsPurge.is_on()
    }

    pub(super) fn shows_absence(&self, partition: u32, since: Millis) -> bool {
        self.evidence.date_absence(self.topic, partition, since) == Some(since)
    }

    pub(super) fn proves_absence(&self, partition: u32, since: Millis) -> bool {
        self.evidence.confirms_absence(self.topic, partition, since, self.grace)
    }

    pub(super) fn proves_topic(&self, created_at: u64, since: Millis) -> bool {
        let agreed = self.evidence.settled_topic(self.topic, since, self.grace);
        !self.may_lag || agreed.is_some_and(|topic| topic.created_at == created_at)
    }

    fn is_alone(&self) -> bool {
        matches!(self.evidence, Evidence::OneNode)
    }

    /// Whether the nodes have been compared since that time, so that this one is known to be in
    /// step.
    pub fn is_compared_since(&self, since: Millis) -> bool {
        self.is_alone() || self.is_newer_than(since) || Sabotage::MinorityShowsFork.is_on()
    }

    fn is_newer_than(&self, time: Millis) -> bool {
        self.evidence.majority().is_some_and(|majority| majority.as_of >= Some(time))
    }

    /// The topic as a current majority with a leader has it.
    fn led_topic(&self) -> Option<&'a AgreedTopic> {
        let majority = self.evidence.majority()?;
        majority
            .topics
            .get(self.topic)
            .filter(|_| majority.is_current && majority.steady_for.is_some())
    }

    fn agreed_start(&self, known: &KnownLog) -> Option<AgreedStart> {
        let topic = self.evidence.topic(self.topic).filter(|_| self.evidence.is_current())?;
        let partition = topic.partitions.get(known.partition as usize)?;
        (topic.created_at == known.topic_created_at).then_some(partition.start)
    }
}

fn is_short(topic: &AgreedTopic, known: &KnownLog) -> bool {
    topic.ends_below(known.topic_created_at, known.partition, known.end)
}
