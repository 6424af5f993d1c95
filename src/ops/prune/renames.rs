//! Finds the renamed topics whose messages an old copy holds.
//!
//! A topic keeps its creation time when it is renamed, and is copied anew under its new name. Until
//! that copy has caught up, the old one is the only copy of some messages that upstream still has.

use std::collections::BTreeMap;

use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::iggy_client::admin::{AdminError, ClusterAdmin, try_side_by_side};
use crate::iggy_wire::{PollFrom, Record, TopicInfo};
use crate::ingest::iggy::fingerprint::fingerprint;
use crate::ops::clusters::MirrorClusters;
use crate::ops::old_copies::{copy_end, marks_of};
use crate::ops::topics;
use crate::ops::verify::SavedEntries;
use crate::statefile::FeedState;
use crate::statefile::departures::{Departure, Departures};
use crate::time::UnixMicros;

/// A topic that upstream has, and that the source selects.
pub(super) struct LiveTopic {
    pub name: TopicPlan,
    pub info: TopicInfo,
    /// The saved positions of its copy, by partition.
    entries: BTreeMap<u32, FeedState>,
}

impl LiveTopic {
    /// Includes the topics that match and are refused, because they have no other copy.
    pub async fn all(
        config: &Config,
        source: &MirrorPlan,
        clusters: &MirrorClusters,
        saved: &SavedEntries,
    ) -> Result<Vec<LiveTopic>, AdminError> {
        let found = topics::discover(config, source, clusters).await?;
        let refused = found.refused.iter().map(|refusal| &refusal.upstream);
        let refused = refused.filter_map(|name| source.selection.matching(name));
        let names = found.plan.topics.iter().cloned().chain(refused);
        let topics = try_side_by_side(names, async |name| {
            let Some(info) = clusters.up.topic(&name.upstream).await? else { return Ok(None) };
            let mut entries = saved.get(&name).cloned().unwrap_or_default();
            entries.retain(|_, entry| entry.upstream_created_at == info.created_at);
            Ok(Some(LiveTopic { name, info, entries }))
        });
        Ok(topics.await?.into_iter().flatten().collect())
    }

    /// Whether this topic has had the last message that `entry` has copied.
    async fn has_reached(
        &self,
        clusters: &MirrorClusters,
        entry: &FeedState,
    ) -> Result<bool, AdminError> {
        let Some(last) = entry.last else { return Ok(true) };
        if entry.partition >= self.info.partitions_count {
            return Ok(false);
        }
        let log = clusters.up.partition(&self.name.upstream, entry.partition, &self.info).await?;
        let record = log.message_at(PollFrom::Offset(last.offset)).await?;
        let mut messages = record.iter().flat_map(Record::messages);
        let found = messages.find(|it| it.offset == last.offset).map(|it| fingerprint(&it));
        match found {
            Some(found) => Ok(found == last.fingerprint),
            // Retention may have removed it.
            None => Ok(log.log_end().await? > last.offset),
        }
    }

    /// Whether this topic's own copy holds all that upstream still has of the time before
    /// `retired_at`. The `old` positions are those of the copy that was retired then.
    async fn is_copied(
        &self,
        clusters: &MirrorClusters,
        old: &BTreeMap<u32, FeedState>,
        retired_at: UnixMicros,
    ) -> Result<bool, AdminError> {
        let MirrorClusters { up, down } = clusters;
        let copy = down.topic(&self.name.downstream).await?;
        let partitions = try_side_by_side(0..self.info.partitions_count, async |id| {
            let old = old.get(&id).filter(|it| it.upstream_created_at == self.info.created_at);
            let log = up.partition(&self.name.upstream, id, &self.info).await?;
            let start = log.log_start().await?.max(old.map_or(0, first_copied));
            let log_end = log.log_end().await?;
            let first_later = log.first_since(retired_at).await?.unwrap_or(log_end);
            let end = first_later.max(old.map_or(0, |it| it.position)).min(log_end);
            if start >= end {
                return Ok(true);
            }
            let Some((entry, copy)) = self.entries.get(&id).zip(copy.as_ref()) else {
                return Ok(false);
            };
            let is_covered = first_copied(entry) <= start && entry.position >= end;
            let is_there =
                entry.downstream_created_at == copy.created_at && id < copy.partitions_count;
            if !is_covered || !is_there {
                return Ok(false);
            }
            let copies = down.partition(&self.name.downstream, id, copy).await?;
            Ok(copies.log_end().await? >= copy_end(entry))
        });
        Ok(!partitions.await?.contains(&false))
    }
}

/// Whether one of the `live` topics was copied under the `retired` names, and its new copy cannot
/// replace that one yet. `entries` name only the last such topic, but each has left its mark.
pub(super) async fn has_incomplete_successor(
    clusters: &MirrorClusters,
    live: &[LiveTopic],
    retired: &TopicPlan,
    entries: &BTreeMap<u32, FeedState>,
    retired_at: UnixMicros,
) -> Result<bool, AdminError> {
    let marks = marks_of(&clusters.down, &retired.downstream).await?;
    for topic in live {
        let created_at = topic.info.created_at;
        let is_renamed = entries.values().any(|entry| entry.upstream_created_at == created_at)
            || marks.iter().any(|origin| origin.is(&retired.upstream, created_at));
        if is_renamed && !topic.is_copied(clusters, entries, retired_at).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether each topic that the mirror has seen renamed is still among the `live` ones. One that was
/// renamed unwatched must also have the last copied messages, which an older backup would lack.
pub(super) async fn are_renames_confirmed(
    clusters: &MirrorClusters,
    live: &[LiveTopic],
    departures: &Departures,
    entries: &BTreeMap<u32, FeedState>,
) -> Result<bool, AdminError> {
    let confirmations = try_side_by_side(entries.values(), async |entry| {
        let created_at = entry.upstream_created_at;
        let Some(departure) = departures.of(created_at).filter(|it| it.is_rename()) else {
            return Ok(true);
        };
        let Some(topic) = live.iter().find(|it| it.info.created_at == created_at) else {
            return Ok(false);
        };
        Ok(departure == Departure::Renamed || topic.has_reached(clusters, entry).await?)
    });
    Ok(!confirmations.await?.contains(&false))
}

/// The upstream offset at which the copy of the current history begins.
fn first_copied(entry: &FeedState) -> u64 {
    entry.deltas.first().map_or(entry.position, |piece| piece.from_upstream)
}
