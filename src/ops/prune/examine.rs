//! Decides whether the copy of a deleted topic may be removed, and removes it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::renames::{LiveTopic, are_renames_confirmed, has_incomplete_successor};
use super::users;
use crate::batch::{SourceKey, TopicName};
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::iggy_client::admin::{
    AdminClient, AdminError, ClusterAdmin, PartitionClient, try_side_by_side,
};
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::{Request, TopicInfo};
use crate::ops::clusters::MirrorClusters;
use crate::ops::old_copies::{self, OldCopyEnd, copy_end, has_only_copies};
use crate::ops::verify::SavedEntries;
use crate::statefile::departures::{Departures, UNKNOWN_CREATION};
use crate::statefile::leftover::{Leftover, LeftoverKind};
use crate::statefile::{FeedState, StateFiles};
use crate::time::UnixMicros;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PruneVerdict {
    Removable,
    Removed,
    OriginalExists,
    /// A message was appended after the mirror had stopped writing to the copy.
    OtherMessages,
    /// Nothing shows who has written some of the messages.
    UnknownWriter,
    RenameIncomplete,
    /// The original may have been lost, or may be on another cluster.
    DeletionUnproven,
    /// With what shows that mirror.
    OtherMirror(String),
    /// These groups are connected to the copy.
    InUse(Vec<String>),
    /// The server refuses to list the copy's groups, with this error.
    GroupsUnknown(String),
    AllVanished,
}

/// A copy whose original was deleted, according to the saved state.
#[derive(Clone)]
pub(super) struct Candidate {
    pub original: TopicName,
    pub copy: TopicName,
    record: CopyRecord,
    /// The topics that have left the original's name.
    departures: Departures,
    /// Another mirror of the configuration that writes to the copy.
    other_source: Option<SourceKey>,
}

/// What the mirror has written to a copy.
#[derive(Clone)]
enum CopyRecord {
    Retired {
        since: UnixMicros,
        entries: BTreeMap<u32, FeedState>,
    },
    /// Since a failback, the copy is upstream.
    Leftover(Leftover),
}

pub(super) struct ExaminedCopy {
    pub candidate: Candidate,
    pub cluster: Arc<str>,
    pub info: TopicInfo,
    pub verdict: PruneVerdict,
}

impl Candidate {
    pub fn all(
        config: &Config,
        source: &MirrorPlan,
        files: &StateFiles,
        saved: &SavedEntries,
    ) -> Vec<Self> {
        let selection = &source.selection;
        let control = files.control(&source.key);
        let candidate = |original: TopicName, copy: TopicName, record: CopyRecord| {
            let holder = match record {
                CopyRecord::Retired { .. } => &*source.to,
                CopyRecord::Leftover(_) => &*source.from,
            };
            let other_source = users::other_source(config, files, &source.key, (holder, &copy));
            let departures = control.departures(&original);
            Candidate { original, copy, record, departures, other_source }
        };
        let retired = saved.iter().filter_map(|(topic, entries)| {
            let since = UnixMicros(control.retired_at(&topic.upstream)?);
            // The nodes of a cluster are compared only by the topics that the source selects.
            selection.matching(&topic.upstream)?;
            let record = CopyRecord::Retired { since, entries: entries.clone() };
            Some(candidate(topic.upstream.clone(), topic.downstream.clone(), record))
        });
        let leftovers = control.leftovers().into_iter().filter_map(|(copy, leftover)| {
            let topic = selection.matching(&copy).filter(|topic| !saved.contains_key(topic))?;
            let is_deleted = leftover.kind != LeftoverKind::Messages;
            let record = CopyRecord::Leftover(leftover);
            is_deleted.then(|| candidate(topic.downstream, copy, record))
        });
        retired.chain(leftovers).collect()
    }

    pub fn is_among(&self, topics: &[TopicPlan]) -> bool {
        let upstream = match self.record {
            CopyRecord::Retired { .. } => &self.original,
            CopyRecord::Leftover(_) => &self.copy,
        };
        topics.iter().any(|topic| topic.upstream == *upstream)
    }

    /// Whether the copy is at the destination, where its topic may have another copy by now.
    pub fn is_retired(&self) -> bool {
        matches!(self.record, CopyRecord::Retired { .. })
    }

    /// The clusters of the original and of the copy.
    fn sides<'a>(&self, clusters: &'a MirrorClusters) -> (&'a AdminClient, &'a AdminClient) {
        match self.record {
            CopyRecord::Retired { .. } => (&clusters.up, &clusters.down),
            CopyRecord::Leftover(_) => (&clusters.down, &clusters.up),
        }
    }

    /// Returns `None` if the copy is gone, even if another topic has its name.
    pub async fn examine(
        &self,
        both: &MirrorClusters,
        live: &[LiveTopic],
    ) -> Result<Option<ExaminedCopy>, AdminError> {
        let (origin, holder) = self.sides(both);
        let has_original = has_topic(origin, &self.original).await?;
        let info = holder.topic(&self.copy).await?;
        let Some(info) = info.filter(|info| self.is_copy(info)) else { return Ok(None) };
        let verdict = if has_original {
            PruneVerdict::OriginalExists
        } else {
            self.judge(both, live, &info).await?
        };
        Ok(Some(ExaminedCopy {
            candidate: self.clone(),
            cluster: holder.key().clone(),
            info,
            verdict,
        }))
    }

    /// The verdict on a copy whose original is gone.
    async fn judge(
        &self,
        both: &MirrorClusters,
        live: &[LiveTopic],
        info: &TopicInfo,
    ) -> Result<PruneVerdict, AdminError> {
        if let Some(source) = &self.other_source {
            return Ok(PruneVerdict::OtherMirror(format!("source {source} copies to it")));
        }
        if self.awaits_new_copy(both, live).await? {
            return Ok(PruneVerdict::RenameIncomplete);
        }
        let verdict = self.judge_messages(both, live, info).await?;
        if verdict != PruneVerdict::Removable {
            return Ok(verdict);
        }
        if !self.is_deletion_proven(both, live).await? {
            return Ok(PruneVerdict::DeletionUnproven);
        }
        let (_, holder) = self.sides(both);
        let obstacle = users::judge_groups(holder, &self.copy, &self.departures).await?;
        Ok(obstacle.unwrap_or(PruneVerdict::Removable))
    }

    async fn is_deletion_proven(
        &self,
        both: &MirrorClusters,
        live: &[LiveTopic],
    ) -> Result<bool, AdminError> {
        match &self.record {
            CopyRecord::Retired { entries, .. } => {
                Ok(old_copies::is_departure_proven(&self.departures, entries.values())
                    && are_renames_confirmed(both, live, &self.departures, entries).await?)
            }
            // A leftover that has never had a message is the only copy of nothing.
            CopyRecord::Leftover(leftover) => Ok(self.departures.explains(UNKNOWN_CREATION)
                || leftover.ends.values().all(|end| *end == 0)),
        }
    }

    fn is_copy(&self, info: &TopicInfo) -> bool {
        match &self.record {
            CopyRecord::Retired { entries, .. } => {
                entries.values().all(|entry| entry.downstream_created_at == info.created_at)
            }
            CopyRecord::Leftover(leftover) => leftover.created_at == info.created_at,
        }
    }

    /// Whether the original was renamed, and its new copy cannot replace this one yet.
    async fn awaits_new_copy(
        &self,
        both: &MirrorClusters,
        live: &[LiveTopic],
    ) -> Result<bool, AdminError> {
        let CopyRecord::Retired { since, entries } = &self.record else { return Ok(false) };
        let retired = TopicPlan { upstream: self.original.clone(), downstream: self.copy.clone() };
        has_incomplete_successor(both, live, &retired, entries, *since).await
    }

    /// The copy is removable if the mirror is proven to have written every message of it.
    async fn judge_messages(
        &self,
        both: &MirrorClusters,
        live: &[LiveTopic],
        info: &TopicInfo,
    ) -> Result<PruneVerdict, AdminError> {
        let (_, holder) = self.sides(both);
        if let CopyRecord::Leftover(leftover) = &self.record
            && !old_copies::is_unused(holder, &self.copy, info, leftover.clone()).await?
        {
            return Ok(PruneVerdict::OtherMessages);
        }
        let partitions = try_side_by_side(0..info.partitions_count, async |id| {
            // The counts of a lookup trail the appends, so the longest log is polled.
            let log = holder.partition_to_continue(&self.copy, id, info.created_at).await?;
            let end = log.log_end().await?;
            if end == 0 && info.partition(id).is_none_or(|row| row.messages_count == 0) {
                return Ok(PruneVerdict::Removable);
            }
            let (since, entries) = match &self.record {
                CopyRecord::Leftover(leftover) => return Ok(judge_leftover(leftover, id, end)),
                CopyRecord::Retired { since, entries } => (*since, entries),
            };
            if let Some(entry) = entries.get(&id)
                && is_all_copied(&both.up, live, &log, entry, end, since).await?
            {
                return Ok(PruneVerdict::Removable);
            }
            Ok(match log.first_since(since).await? {
                Some(_) => PruneVerdict::OtherMessages,
                None => PruneVerdict::UnknownWriter,
            })
        });
        let verdicts = partitions.await?;
        let mut obstacles = [PruneVerdict::OtherMessages, PruneVerdict::UnknownWriter].into_iter();
        Ok(obstacles.find(|it| verdicts.contains(it)).unwrap_or(PruneVerdict::Removable))
    }

    /// Deletes the copy, if it is still removable.
    pub async fn remove(
        &self,
        both: &MirrorClusters,
        live: &[LiveTopic],
    ) -> Result<PruneVerdict, AdminError> {
        let examined = self.examine(both, live).await?;
        let verdict = examined.map_or(PruneVerdict::Removed, |it| it.verdict);
        if verdict != PruneVerdict::Removable {
            return Ok(verdict);
        }
        let (_, holder) = self.sides(both);
        let TopicName { stream, topic } = self.copy.clone();
        // A retry could delete a new topic of this name, so it must follow another examination.
        let Err(cause) = holder.attempt(&Request::DeleteTopic { stream, topic }).await else {
            return Ok(PruneVerdict::Removed);
        };
        if holder.topic(&self.copy).await?.is_none() {
            return Ok(PruneVerdict::Removed);
        }
        let error = AdminError::new(holder.key(), cause);
        if !error.refusal().is_some_and(|refusal| refusal.is_unauthorized()) {
            return Err(error);
        }
        let TopicName { stream, topic } = &self.copy;
        let (grant, detail) =
            (Right::ManageTopic.grant(stream, topic), Right::ManageTopic.lacking(stream, topic));
        Err(AdminError::missing_grant(holder.key(), &grant, &detail))
    }
}

/// The verdict on a partition of a leftover that is not empty, and ends at `end`.
fn judge_leftover(leftover: &Leftover, partition: u32, end: u64) -> PruneVerdict {
    let known_end = leftover.ends.get(&partition).copied().unwrap_or(0);
    if end > known_end {
        PruneVerdict::OtherMessages
    } else if end == known_end && leftover.kind == LeftoverKind::Topic {
        PruneVerdict::Removable
    } else {
        PruneVerdict::UnknownWriter
    }
}

/// Whether all messages of `log`, which ends at `end`, are the copies that `entry` accounts for or
/// later ones of the same topic.
async fn is_all_copied(
    upstream: &AdminClient,
    live: &[LiveTopic],
    log: &PartitionClient<'_>,
    entry: &FeedState,
    end: u64,
    retired_at: UnixMicros,
) -> Result<bool, AdminError> {
    let saved_end = copy_end(entry);
    if end < saved_end
        || !has_only_copies(entry)
        || OldCopyEnd::read(log, entry, saved_end, retired_at).await? == OldCopyEnd::Replaced
    {
        return Ok(false);
    }
    if end == saved_end {
        return Ok(true);
    }
    let renamed = live.iter().find(|it| it.info.created_at == entry.upstream_created_at);
    let Some(renamed) = renamed.filter(|it| entry.partition < it.info.partitions_count) else {
        return Ok(false);
    };
    let original = upstream.partition(&renamed.name.upstream, entry.partition, &renamed.info);
    old_copies::is_tail_copied(log, &original.await?, entry, end).await
}

/// Fails without a majority, because a node that is cut off may have lost the topic with its disk.
async fn has_topic(cluster: &AdminClient, name: &TopicName) -> Result<bool, AdminError> {
    cluster.expect_majority();
    let is_shown = cluster.topic(name).await?.is_some();
    cluster.require_majority()?;
    cluster.require_leader()?;
    Ok(is_shown || cluster.view().is_some_and(|view| view.evidence.topic(name).is_some()))
}
