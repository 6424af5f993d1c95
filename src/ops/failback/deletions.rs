//! Finds what the old primary had deleted and the new primary still holds, and keeps it from being
//! copied back.
//!
//! A partition that both clusters have gets a position after the deleted messages. For any other,
//! a [`Leftover`] is saved. At the next failback, the leftover of a deleted topic is at the
//! destination again, and gets positions like any retired topic.
//!
//! Only what the mirror has seen deleted counts, because the old primary must get back whatever it
//! has lost in a disaster. If a copy has no saved position, the mark that the cutover has left on
//! it is the only record of that.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::batch::{OffsetMap, TopicName, target};
use crate::config::TopicPlan;
use crate::config::selection::Selection;
use crate::iggy_client::admin::{AdminError, ClusterAdmin, try_side_by_side};
use crate::iggy_wire::TopicInfo;
use crate::ops::clusters::MirrorClusters;
use crate::ops::old_copies::{self, OldCopyEnd, copy_end, has_only_copies};
use crate::ops::rebuild::outcome::RebuildOutcome;
use crate::statefile::control::{ControlState, FactKind};
use crate::statefile::departures::{Departure, UNKNOWN_CREATION};
use crate::statefile::leftover::{Leftover, LeftoverKind};
use crate::statefile::{FeedState, LastMessage, StateFiles};
use crate::time::UnixMicros;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeletionKind {
    Topic,
    Partition,
    /// The partition was purged or recreated.
    History,
}

impl DeletionKind {
    pub fn as_str(self) -> &'static str {
        match self {
            DeletionKind::Topic => "topic",
            DeletionKind::Partition => "partition",
            DeletionKind::History => "history",
        }
    }
}

/// The deleted messages that one partition of the new primary holds.
pub(crate) struct Deletion {
    pub kind: DeletionKind,
    pub topic: TopicName,
    pub partition: u32,
    pub offsets: Range<u64>,
    /// The last of these messages, and its append time.
    pub last: Option<(LastMessage, UnixMicros)>,
    /// The number of offsets that follow them.
    pub later: u64,
}

impl Deletion {
    /// What was deleted on the `old` primary, and what the reversed mirror does about it.
    pub fn describe(&self, old: &str, is_restored: bool) -> String {
        let Range { start, end } = self.offsets;
        let cause = match self.kind {
            DeletionKind::Topic => "the topic was deleted or renamed",
            DeletionKind::Partition => "the partition was removed",
            DeletionKind::History => "the partition was purged or recreated",
        };
        let messages = match end - start {
            0 => "no old messages".to_owned(),
            count => format!("{count} old messages (offsets {start} to {})", end - 1),
        };
        let effect = match (is_restored, self.kind, self.later) {
            (true, DeletionKind::History, _) => format!("{old} gets them again"),
            (true, ..) => format!("the mirror creates it again on {old}, and copies all of it"),
            (false, DeletionKind::Topic, 0) => {
                "it is not copied back, unless a client writes new ones".to_owned()
            }
            (false, _, 0) => "only new ones are copied back".to_owned(),
            (false, _, later) => format!("only the {later} later ones are copied back"),
        };
        format!("{cause} on {old}, and its copy has {messages}; {effect}")
    }
}

/// What a failback saves so that the deletions last.
pub(super) struct Deletions {
    pub partitions: Vec<Deletion>,
    /// The control file of the new direction.
    pub control: ControlState,
    /// The positions of the leftovers that are at the destination again.
    pub entries: Vec<FeedState>,
}

pub(super) struct DeletionSearch<'a> {
    /// In the new direction, like `selection`, `listed`, `topics` and `outcomes`.
    pub clusters: &'a MirrorClusters,
    pub selection: &'a Selection,
    pub listed: &'a [TopicPlan],
    /// The listed topics and the matching ones.
    pub topics: &'a [TopicPlan],
    /// The state of all sources.
    pub files: &'a StateFiles,
    pub outcomes: &'a [RebuildOutcome],
    pub control: &'a ControlState,
    /// The old direction has copied nothing after this time.
    pub cut_over_at: UnixMicros,
    /// The deleted messages are copied back, so they are only reported.
    pub restores: bool,
}

/// A topic whose positions the failback turns around.
struct ReversedTopic<'a> {
    /// Each with the entry of the old direction.
    outcomes: Vec<(&'a RebuildOutcome, &'a FeedState)>,
    copy: TopicInfo,
    original: Option<TopicInfo>,
}

impl ReversedTopic<'_> {
    /// Whether the old primary still has the topic that was copied last.
    fn has_survived(&self) -> bool {
        let created_at = self.original.as_ref().map(|info| info.created_at);
        self.outcomes.iter().any(|(_, old)| Some(old.upstream_created_at) == created_at)
    }

    /// Whether the old primary lacks copied messages, as after a restore from a backup. It may then
    /// have lost a partition in the same way.
    fn is_behind_copy(&self) -> bool {
        self.outcomes.iter().any(|(_, old)| {
            let row = self.original.as_ref().and_then(|info| info.partition(old.partition));
            old.position > 1 && row.is_some_and(|row| row.end() < old.position)
        })
    }

    /// How a partition of a topic that was not deleted has lost messages, and where those end in
    /// the copy.
    fn deleted_part(&self, old: &FeedState) -> (DeletionKind, u64) {
        let survivor = self.original.as_ref().filter(|_| self.has_survived());
        match survivor.map(|info| info.partition(old.partition)) {
            Some(None) if !self.is_behind_copy() => (DeletionKind::Partition, copy_end(old)),
            // A feed cannot tell the purge of a sole message from retention.
            Some(Some(row)) if row.end() == 0 && old.position == 1 => {
                (DeletionKind::History, copy_end(old))
            }
            _ => {
                let first = old.deltas.first().filter(|piece| piece.from_upstream == 0);
                (DeletionKind::History, first.map_or(0, target))
            }
        }
    }

    /// Whether the mirror has seen the original deleted or renamed, by the proof of `prune`.
    fn is_departure_proven(&self, control: &ControlState) -> bool {
        let departures = control.departures(&self.outcomes[0].1.upstream);
        old_copies::is_departure_proven(&departures, self.outcomes.iter().map(|(_, old)| *old))
    }

    /// Keeps the proof of the original's deletion for `prune`, if the copy becomes the leftover of
    /// a whole topic. The positions that name the original are about to go.
    fn pass_on_departure(&self, control: &mut ControlState, is_leftover: bool) {
        let (_, old) = self.outcomes[0];
        let mut departures = control.departures(&old.upstream);
        if is_leftover && self.is_departure_proven(control) {
            departures.insert(UNKNOWN_CREATION, Departure::Deleted);
        } else {
            departures.remove(UNKNOWN_CREATION);
        }
        control.set_departures(&old.upstream, departures);
    }

    /// The record for the partitions that get no position, if they need one.
    fn leftover(&self, deletions: &[Deletion], kind: LeftoverKind) -> Option<Leftover> {
        let count = self.original.as_ref().map_or(0, |info| info.partitions_count);
        let absent = || deletions.iter().filter(|it| it.partition >= count);
        let newest = absent().filter_map(|it| it.last).map(|(_, time)| time.0).max();
        if kind == LeftoverKind::Messages && newest.is_none() {
            return None;
        }
        Some(Leftover {
            kind,
            created_at: self.copy.created_at,
            ends: absent().map(|it| (it.partition, it.offsets.end)).collect(),
            appended_before: UnixMicros(newest.unwrap_or(0) + 1),
        })
    }
}

impl DeletionSearch<'_> {
    pub async fn run(&self) -> Result<Deletions, AdminError> {
        let mut all = self.review_leftovers().await?;
        all.control.remove_facts_of_kind(FactKind::Retired);
        let topics = self.reversed_topics().await?;
        // A cluster that has none of its topics left has lost its data.
        let survivors = topics.iter().filter(|topic| topic.has_survived());
        let oldest = survivors.filter_map(|topic| Some(topic.original.as_ref()?.created_at)).min();
        let originals = self.outcomes.iter().map(|outcome| &outcome.downstream);
        let oldest = old_copies::oldest_survivor(&self.clusters.down, oldest, originals).await?;
        let examined = try_side_by_side(&topics, async |topic| {
            let mut times = topic.outcomes.iter().map(|(_, old)| old_copies::alive_at(old));
            let is_outlived = times.any(|time| old_copies::was_outlived(time, oldest));
            let is_deleted = is_outlived && self.was_deleted(topic).await?;
            let deletions = self.read_deletions(topic, is_deleted).await?;
            let kind = if !is_deleted {
                LeftoverKind::Messages
            } else if self.is_all_copied(topic, &deletions, &topics).await? {
                LeftoverKind::Topic
            } else {
                LeftoverKind::MixedTopic
            };
            Ok((topic.leftover(&deletions, kind), deletions))
        });
        for (topic, (leftover, deletions)) in topics.iter().zip(examined.await?) {
            let (_, old) = topic.outcomes[0];
            let is_kept_out = !self.restores
                && leftover.as_ref().is_some_and(|it| it.kind != LeftoverKind::Messages);
            topic.pass_on_departure(&mut all.control, is_kept_out);
            all.control.set_leftover(&old.upstream, None);
            all.control.set_leftover(&old.downstream, leftover.filter(|_| !self.restores));
            let matters = |it: &Deletion| it.kind != DeletionKind::History || it.last.is_some();
            all.partitions.extend(deletions.into_iter().filter(matters));
        }
        let unpositioned = self.unpositioned_topics();
        let examined = try_side_by_side(&unpositioned, async |topic| {
            self.examine_unpositioned(topic, oldest).await
        });
        for (topic, found) in unpositioned.iter().zip(examined.await?) {
            let Some((leftover, deletions)) = found else { continue };
            // What was proven of an earlier leftover under this name does not hold for this one.
            all.control.remove_fact(&FactKind::Departures.of(&topic.downstream));
            all.control.set_leftover(&topic.upstream, (!self.restores).then_some(leftover));
            all.partitions.extend(deletions);
        }
        Ok(all)
    }

    /// The topics of the new primary that match a pattern, and for which no source has saved a
    /// position.
    fn unpositioned_topics(&self) -> Vec<&TopicPlan> {
        let entries = self.files.usable().flat_map(|file| &file.feeds);
        let copies: BTreeSet<_> = entries.map(|entry| &entry.downstream).collect();
        let outcomes = self.outcomes.iter();
        let compared: BTreeSet<_> = outcomes.map(|outcome| &outcome.upstream).collect();
        let matching = self.topics.iter().filter(|topic| !self.listed.contains(topic));
        matching
            .filter(|it| !copies.contains(&it.upstream) && !compared.contains(&it.upstream))
            .collect()
    }

    /// Returns what was deleted, if the topic is still marked as the copy of one that is gone. Its
    /// original was then deleted before the first position was saved, or so long ago that the
    /// positions were discarded. `oldest` is the [`old_copies::oldest_survivor`].
    async fn examine_unpositioned(
        &self,
        topic: &TopicPlan,
        oldest: Option<u64>,
    ) -> Result<Option<(Leftover, Vec<Deletion>)>, AdminError> {
        let MirrorClusters { up, down } = self.clusters;
        let TopicPlan { upstream: name, downstream: original } = topic;
        let Some(copy) = up.topic(name).await? else { return Ok(None) };
        // An interrupted failback has already recorded where the old messages end.
        let is_recorded =
            self.control.leftover(name).is_some_and(|it| it.created_at == copy.created_at);
        if is_recorded
            || self.control.departures(original).has_unexplained()
            || !old_copies::was_outlived(copy.created_at, oldest)
            || !self.is_marked(name, original).await?
            || down.topic(original).await?.is_some()
        {
            return Ok(None);
        }
        let deletions = try_side_by_side(0..copy.partitions_count, async |partition| {
            let log = up.partition(name, partition, &copy).await?;
            let start = log.log_start().await?;
            let log_end = log.log_end().await?;
            let end = log.first_since(self.cut_over_at).await?.unwrap_or(log_end).max(start);
            Ok(Deletion {
                kind: DeletionKind::Topic,
                topic: name.clone(),
                partition,
                offsets: start..end,
                last: None,
                later: log_end.saturating_sub(end),
            })
        });
        let deletions = deletions.await?;
        let is_empty = deletions.iter().all(|it| it.offsets.end == 0);
        let leftover = Leftover {
            kind: if is_empty { LeftoverKind::Topic } else { LeftoverKind::MixedTopic },
            created_at: copy.created_at,
            ends: deletions.iter().map(|it| (it.partition, it.offsets.end)).collect(),
            appended_before: self.cut_over_at,
        };
        Ok(Some((leftover, deletions)))
    }

    /// Drops the saved leftovers whose topics are gone, and gives positions to those that are at
    /// the destination from now on.
    async fn review_leftovers(&self) -> Result<Deletions, AdminError> {
        let MirrorClusters { up, down } = self.clusters;
        let leftovers = self.control.leftovers();
        let old_selection = self.selection.reversed();
        let positioned = self.outcomes.iter().filter(|outcome| outcome.partition.is_some());
        let positioned: BTreeSet<_> = positioned.map(|outcome| &outcome.downstream).collect();
        let reviews = try_side_by_side(&leftovers, async |(name, leftover)| {
            let is_its_topic = |info: &TopicInfo| info.created_at == leftover.created_at;
            let Some(info) = down.topic(name).await?.filter(is_its_topic) else {
                let exists = up.topic(name).await?.as_ref().is_some_and(is_its_topic);
                return Ok((exists && !self.restores, Vec::new()));
            };
            let is_unused = !positioned.contains(name)
                && old_copies::is_unused(down, name, &info, leftover.clone()).await?;
            let old = old_selection.matching(name).filter(|_| is_unused);
            Ok((true, old.map(|old| entries_of(leftover, &old, &info)).unwrap_or_default()))
        });
        let mut all = Deletions {
            partitions: Vec::new(),
            control: self.control.clone(),
            entries: Vec::new(),
        };
        for (name, (is_kept, entries)) in leftovers.keys().zip(reviews.await?) {
            if !is_kept {
                all.control.set_leftover(name, None);
            }
            all.entries.extend(entries);
        }
        Ok(all)
    }

    async fn reversed_topics(&self) -> Result<Vec<ReversedTopic<'_>>, AdminError> {
        let mut by_name: BTreeMap<_, Vec<(&RebuildOutcome, &FeedState)>> = BTreeMap::new();
        for outcome in self.outcomes {
            if let Some(old) = &outcome.replaced {
                let names = (&outcome.upstream, &outcome.downstream);
                by_name.entry(names).or_default().push((outcome, old));
            }
        }
        let MirrorClusters { up, down } = self.clusters;
        let topics = try_side_by_side(by_name, async |((copy, original), mut outcomes)| {
            let Some(copy) = up.topic(copy).await? else { return Ok(None) };
            let original = down.topic(original).await?;
            outcomes.retain(|(_, old)| {
                old.downstream_created_at == copy.created_at
                    && old.partition < copy.partitions_count
            });
            Ok((!outcomes.is_empty()).then_some(ReversedTopic { outcomes, copy, original }))
        });
        Ok(topics.await?.into_iter().flatten().collect())
    }

    /// Whether the topic was deleted before the cutover. If it was not retired by then, the cutover
    /// has left the mark on its copy. An interrupted failback has replaced both by a leftover.
    async fn was_deleted(&self, topic: &ReversedTopic<'_>) -> Result<bool, AdminError> {
        let (_, old) = topic.outcomes[0];
        if topic.original.is_some() || self.listed.iter().any(|it| it.upstream == old.downstream) {
            return Ok(false);
        }
        let is_recorded = self.control.leftover(&old.downstream).is_some_and(|leftover| {
            let is_covered =
                |old: &FeedState| leftover.ends.get(&old.partition) >= Some(&copy_end(old));
            leftover.kind != LeftoverKind::Messages
                && leftover.created_at == topic.copy.created_at
                && topic.outcomes.iter().all(|(_, old)| is_covered(old))
        });
        if is_recorded || !topic.is_departure_proven(self.control) {
            return Ok(is_recorded);
        }
        let is_retired = self.control.retired_at(&old.upstream).is_some();
        Ok(is_retired || self.is_marked(&old.downstream, &old.upstream).await?)
    }

    /// Whether a topic of the new primary is marked as a copy of a topic with this name.
    async fn is_marked(&self, copy: &TopicName, original: &TopicName) -> Result<bool, AdminError> {
        let marks = old_copies::marks_of(&self.clusters.up, copy).await?;
        Ok(marks.iter().any(|origin| origin.has_name(original)))
    }

    /// Whether the mirror is proven to have written all the deleted messages of `topic`. If it was
    /// renamed, it is among `all` under its new name.
    async fn is_all_copied(
        &self,
        topic: &ReversedTopic<'_>,
        deletions: &[Deletion],
        all: &[ReversedTopic<'_>],
    ) -> Result<bool, AdminError> {
        let MirrorClusters { up, down } = self.clusters;
        for &(_, old) in &topic.outcomes {
            if !has_only_copies(old) {
                return Ok(false);
            }
            let own = deletions.iter().find(|it| it.partition == old.partition);
            let end = own.map_or(0, |it| it.offsets.end);
            if end <= copy_end(old) {
                continue;
            }
            let renamed = all.iter().find_map(|other| {
                let (outcome, _) = other.outcomes[0];
                let info = other.original.as_ref()?;
                let is_same = info.created_at == old.upstream_created_at;
                (is_same && old.partition < info.partitions_count).then_some((outcome, info))
            });
            let Some((outcome, info)) = renamed else { return Ok(false) };
            let copy = up.partition(&old.downstream, old.partition, &topic.copy).await?;
            let original = down.partition(&outcome.downstream, old.partition, info).await?;
            if !old_copies::is_tail_copied(&copy, &original, old, end).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads each partition whose copy would otherwise begin before the end of deleted messages.
    async fn read_deletions(
        &self,
        topic: &ReversedTopic<'_>,
        is_deleted: bool,
    ) -> Result<Vec<Deletion>, AdminError> {
        let deletions = try_side_by_side(&topic.outcomes, async |&(outcome, old)| {
            let (kind, mut end) = if is_deleted {
                (DeletionKind::Topic, copy_end(old))
            } else {
                topic.deleted_part(old)
            };
            if outcome.entry.as_ref().is_some_and(|entry| entry.position >= end) {
                return Ok(None);
            }
            let log =
                self.clusters.up.partition(&old.downstream, old.partition, &topic.copy).await?;
            // After a kill, the copy can be longer than its saved position. If the topic was
            // deleted before the next start, no feed has found that out.
            let log_end = log.log_end().await?;
            let retired_at = self.control.retired_at(&old.upstream);
            if let Some(retired_at) = retired_at.filter(|_| is_deleted && log_end > end) {
                end = end.max(log.first_since(UnixMicros(retired_at)).await?.unwrap_or(log_end));
            }
            let last = match OldCopyEnd::read(&log, old, end, self.cut_over_at).await? {
                OldCopyEnd::Intact(message, appended_at) => Some((message, appended_at)),
                OldCopyEnd::Empty | OldCopyEnd::Replaced => None,
            };
            let start = log.log_start().await?;
            let end = if last.is_some() { end.max(start) } else { start };
            Ok(Some(Deletion {
                kind,
                topic: old.downstream.clone(),
                partition: old.partition,
                offsets: start..end,
                last,
                later: log_end.saturating_sub(end),
            }))
        });
        Ok(deletions.await?.into_iter().flatten().collect())
    }
}

/// The positions of an empty history that follows the leftover. `old` has the old direction.
fn entries_of(leftover: &Leftover, old: &TopicPlan, copy: &TopicInfo) -> Vec<FeedState> {
    let entry = |(partition, end): (u32, u64)| {
        let mut entry = FeedState {
            deltas: OffsetMap::starting(0, end).pieces().to_vec(),
            upstream_created_at: UNKNOWN_CREATION,
            downstream_created_at: copy.created_at,
            first_count: Some(0),
            ..FeedState::fresh(old.downstream.clone(), old.upstream.clone(), partition)
        };
        if leftover.kind == LeftoverKind::Topic {
            entry.counters.messages = end;
        }
        entry
    };
    leftover.starts(copy).into_iter().map(entry).collect()
}
