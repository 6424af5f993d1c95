//! Follows each discovered topic from its deletion upstream until it returns or is forgotten.
//!
//! ```text
//! Closing ─ its feeds have no lag ─▶ Retired ─ no copy, or over the limit ─────▶ Forgotten
//!                                       └─ listed again ─▶ Returned ─ no copy ──▶ Forgotten
//! ```
//!
//! A retired topic has no rounds, and status does not show it. Only its saved positions remain,
//! so that `on_history_changed` applies if its name returns. A forgotten topic has no positions
//! either, and is discovered as a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::round::ProvisionRounds;
use super::topic::{ProvisionStep, ProvisionedTopic};
use super::{Notice, Output, Side};
use crate::config::TopicPlan;
use crate::iggy_wire::TopicInfo;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::mirror::history::describe_deleted;
use crate::status::reason;
use crate::time::{Millis, Now, UnixMicros};

/// The most partitions of retired topics whose positions a source keeps. Each takes about 200 bytes
/// in every save. Beyond this number, the topics that were retired first are forgotten.
pub(crate) const MAX_RETIRED_PARTITIONS: usize = 2048;
/// No topic is forgotten sooner, because upstream may only have been started with the wrong data.
const MIN_RETIRED_TIME: Duration = Duration::from_secs(3600);

/// The least time between two lookups of a retired topic's copy. With many such topics it is
/// longer, so that they cause one lookup a second on average.
const COPY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq, Eq)]
enum DeletionStage {
    /// The feeds record their backlogs as gaps. Those of these partitions are done.
    Closing(BTreeSet<u32>),
    /// The topic has been retired since this time.
    Retired(UnixMicros),
    /// Upstream has a topic of this name again, and rounds look for the old copy.
    Returned {
        retired_at: UnixMicros,
        /// The creation time of the upstream topic that was deleted.
        deleted_created_at: u64,
        copy_missing_since: Option<Millis>,
    },
    /// The shards are dropping the topic's feeds.
    Forgotten,
}

impl DeletionStage {
    fn has_returned(&self) -> bool {
        matches!(self, DeletionStage::Returned { .. })
    }
}

#[derive(Default)]
pub(super) struct DeletedTopics {
    stages: BTreeMap<TopicPlan, DeletionStage>,
}

impl DeletedTopics {
    pub fn len(&self) -> usize {
        self.stages.values().filter(|stage| !stage.has_returned()).count()
    }

    pub fn contains(&self, name: &TopicPlan) -> bool {
        self.stages.get(name).is_some_and(|stage| !stage.has_returned())
    }

    /// Whether the topic's feeds have been told that it is deleted, and not yet that it is back.
    pub fn has_dormant_feeds(&self, name: &TopicPlan) -> bool {
        self.stages.contains_key(name)
    }

    pub fn has_no_rounds(&self, name: &TopicPlan) -> bool {
        matches!(self.stages.get(name), Some(DeletionStage::Retired(_) | DeletionStage::Forgotten))
    }

    /// Whether upstream may have a topic whose messages no feed reports.
    pub fn may_hide_messages(&self) -> bool {
        self.stages.values().any(|it| it.has_returned() || *it == DeletionStage::Forgotten)
    }

    /// Since when this topic is retired, if it is.
    pub fn retired_at(&self, name: &TopicPlan) -> Option<UnixMicros> {
        match self.stages.get(name)? {
            DeletionStage::Retired(since) => Some(*since),
            _ => None,
        }
    }

    /// The latest lookup of the new topic that has taken the name of a retired one, as long as no
    /// feed reports its messages.
    pub fn successor<'a>(&self, topic: &'a ProvisionedTopic) -> Option<&'a TopicInfo> {
        let deleted_created_at = self.predecessor(&topic.name)?;
        topic.upstream.as_ref().filter(|info| info.created_at != deleted_created_at)
    }

    /// The creation time of the retired topic, if its name has returned and its feeds are dormant.
    pub fn predecessor(&self, name: &TopicPlan) -> Option<u64> {
        match self.stages.get(name)? {
            DeletionStage::Returned { deleted_created_at, .. } => Some(*deleted_created_at),
            _ => None,
        }
    }

    pub fn is_forgotten(&self, name: &TopicPlan) -> bool {
        self.stages.get(name) == Some(&DeletionStage::Forgotten)
    }

    /// Continues with a topic that an earlier run has retired.
    pub fn resume(&mut self, name: &TopicPlan, retired_at: UnixMicros) {
        self.stages.insert(name.clone(), DeletionStage::Retired(retired_at));
    }

    /// Handles a topic that upstream's listings have lacked for `reset_grace`.
    pub fn handle_deleted(
        &mut self,
        now: Now,
        topic: &mut ProvisionedTopic,
        rounds: &mut ProvisionRounds,
    ) {
        topic.has_missed_copy = false;
        if let Some(stage) = self.stages.get_mut(&topic.name) {
            if let DeletionStage::Returned { retired_at, .. } = *stage {
                *stage = DeletionStage::Retired(retired_at);
            }
            return;
        }
        topic.copy_check_at = now.mono + COPY_CHECK_INTERVAL;
        let detail = describe_deleted(&topic.name.upstream);
        let text = format!("{detail}; the destination keeps {}", topic.name.downstream);
        rounds.outputs.push(Output::Notice(Notice::Unusual(text)));
        rounds.tell_feeds(topic, &MirrorEvent::UpstreamDeleted(true));
        self.stages.insert(topic.name.clone(), DeletionStage::Closing(BTreeSet::new()));
        topic.condition.update((reason::UPSTREAM_DELETED, detail).into(), now);
        if topic.added.is_empty() && !topic.is_held {
            self.forget(topic, rounds);
        }
    }

    /// Takes the lookup of a retired topic's copy, or `None` if it has failed. A server that is
    /// starting may lack the copy, so the topic is forgotten only after a second lookup.
    pub fn handle_copy_check(
        &mut self,
        now: Now,
        topic: &mut ProvisionedTopic,
        lookup: Option<Option<&TopicInfo>>,
        rounds: &mut ProvisionRounds,
    ) {
        let is_other = |copy: &TopicInfo| copy.created_at != topic.downstream_created_at;
        let is_gone = lookup.is_some_and(|copy| copy.is_none_or(is_other)) && !topic.is_held;
        let pause = match is_gone {
            true => rounds.plan.reset_grace.max(rounds.link(Side::Downstream).settle()),
            false => COPY_CHECK_INTERVAL.max(Duration::from_secs(self.stages.len() as u64)),
        };
        topic.step = ProvisionStep::FindUpstream;
        topic.copy_check_at = now.mono + pause;
        if std::mem::replace(&mut topic.has_missed_copy, is_gone) && is_gone {
            self.forget(topic, rounds);
        }
    }

    /// Handles a deleted topic that upstream lists again.
    pub fn handle_returned(&mut self, topic: &mut ProvisionedTopic, rounds: &mut ProvisionRounds) {
        if let Some(retired_at) = self.retired_at(&topic.name) {
            let deleted_created_at =
                topic.upstream.as_ref().map_or(topic.saved_upstream, |it| it.created_at);
            let stage = DeletionStage::Returned {
                retired_at,
                deleted_created_at,
                copy_missing_since: None,
            };
            self.stages.insert(topic.name.clone(), stage);
        } else if matches!(self.stages.get(&topic.name), Some(DeletionStage::Closing(_))) {
            self.revive(topic, rounds);
        }
    }

    /// Takes a round's lookup of the destination, and returns whether the round may go on. A topic
    /// that has returned is forgotten if its copy was replaced, or is missing for the settle time.
    pub fn handle_destination(
        &mut self,
        now: Now,
        topic: &mut ProvisionedTopic,
        copy: Option<&TopicInfo>,
        rounds: &mut ProvisionRounds,
    ) -> bool {
        let is_kept = copy.is_some_and(|it| it.created_at == topic.downstream_created_at);
        let keeps_positions = is_kept || topic.is_reversed() || topic.is_held;
        let Some(DeletionStage::Returned { copy_missing_since, .. }) =
            self.stages.get_mut(&topic.name)
        else {
            return true;
        };
        let settle = rounds.link(Side::Downstream).settle();
        let settles_at = *copy_missing_since.get_or_insert(now.mono) + settle;
        if keeps_positions {
            self.revive(topic, rounds);
        } else if copy.is_none() && now.mono < settles_at {
            topic.go(ProvisionStep::FindUpstream, settles_at);
        } else {
            self.forget(topic, rounds);
        }
        keeps_positions
    }

    /// Retires a feed that has reported the deletion, and has no lag.
    pub fn handle_closed(
        &mut self,
        topic: &ProvisionedTopic,
        partition: u32,
        rounds: &mut ProvisionRounds,
    ) {
        match self.stages.get_mut(&topic.name) {
            Some(DeletionStage::Closing(closed)) => _ = closed.insert(partition),
            Some(DeletionStage::Retired(_)) => {}
            _ => return,
        }
        rounds.events.push(((topic.index, partition), MirrorEvent::Retire));
    }

    /// Retires the topics whose feeds are done, and forgets those beyond the limit.
    pub fn retire(
        &mut self,
        now: Now,
        topics: &BTreeMap<TopicPlan, ProvisionedTopic>,
        rounds: &mut ProvisionRounds,
    ) {
        let mut retired = Vec::new();
        for (name, stage) in &mut self.stages {
            let topic = &topics[name];
            if let DeletionStage::Closing(closed) = stage
                && !topic.added.is_empty()
                && topic.added.iter().all(|id| closed.contains(id) || topic.remote.contains(id))
            {
                *stage = DeletionStage::Retired(now.wall);
                rounds.records.set_retired(&name.upstream, Some(now.wall));
                // The feeds may have found the deletion before any round did, and none follows.
                rounds.checks.handle_missing(name);
            }
            if let DeletionStage::Retired(since) = *stage {
                retired.push((since, topic));
            }
        }
        retired.sort_by_key(|(since, _)| *since);
        // A server that has lost all its topics is more likely to be repaired than to stay so.
        let has_other_topics = retired.len() < topics.len();
        let mut partitions = 0;
        for (since, topic) in retired.into_iter().rev().filter(|_| has_other_topics) {
            partitions += topic.added.len();
            let is_old =
                Duration::from_micros(now.wall.0.saturating_sub(since.0)) >= MIN_RETIRED_TIME;
            if partitions > MAX_RETIRED_PARTITIONS && is_old && !topic.is_held {
                self.forget(topic, rounds);
            }
        }
    }

    /// Returns the forgotten topics that `is_unused`, and drops what is known of them.
    pub fn take_forgotten(&mut self, is_unused: impl Fn(&TopicPlan) -> bool) -> Vec<TopicPlan> {
        let is_gone =
            |name: &TopicPlan, stage: &mut _| *stage == DeletionStage::Forgotten && is_unused(name);
        self.stages.extract_if(.., is_gone).map(|(name, _)| name).collect()
    }

    pub fn forget(&mut self, topic: &ProvisionedTopic, rounds: &mut ProvisionRounds) {
        if self.is_forgotten(&topic.name) {
            return;
        }
        self.stages.insert(topic.name.clone(), DeletionStage::Forgotten);
        rounds.tell_feeds(topic, &MirrorEvent::Forget);
        if let Some(sharing) = &mut rounds.sharing {
            sharing.forgotten.push(topic.name.clone());
            sharing.discarding.insert(topic.name.clone());
        }
    }

    fn revive(&mut self, topic: &mut ProvisionedTopic, rounds: &mut ProvisionRounds) {
        // A feed that still took its topic for deleted would close the logs that it is given.
        rounds.tell_feeds(topic, &MirrorEvent::UpstreamDeleted(false));
        for partition in topic.added.difference(&topic.remote) {
            let event = topic.uncopied.hand_over(*partition);
            rounds.events.extend(event.map(|event| ((topic.index, *partition), event)));
        }
        topic.uncopied.ledgers.retain(|partition, _| !topic.positioned.contains(partition));
        self.stages.remove(&topic.name);
        rounds.records.set_retired(&topic.name.upstream, None);
    }
}
