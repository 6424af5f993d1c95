//! Reads the end offset of every upstream partition that a mirror selects, and compares it with the
//! saved position. Two such readings tell a cutover whether upstream still grows, and whether the
//! copy has caught up.

use std::collections::BTreeMap;

use super::mistyped;
use crate::batch::TopicName;
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::iggy_client::admin::{AdminError, ClusterAdmin, PartitionClient, try_side_by_side};
use crate::iggy_wire::{PollFrom, Verify};
use crate::ingest::iggy::ledger::Ledger;
use crate::ingest::iggy::log_identity::{KnownLog, Observation};
use crate::ops::clusters::MirrorClusters;
use crate::ops::topics::{self, Refusal};
use crate::ops::verify::SavedEntries;
use crate::shard::mirror::history::shown_log;
use crate::statefile::balanced_acks::SavedAcks;
use crate::statefile::witness::Witness;
use crate::statefile::{FeedState, StateFiles};

/// One upstream partition.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CopyProgress {
    pub created_at: u64,
    pub end: u64,
    /// `None` if no position in the present log is saved.
    pub position: Option<u64>,
    /// Upstream has no message at or above the position.
    pub is_copied: bool,
    /// Whether the partition holds any message.
    pub has_messages: bool,
}

impl CopyProgress {
    /// Whether the mirror has yet to judge a log that is shorter than its position, or has yet to
    /// record that all messages above the position have expired. No message is left to copy then.
    pub fn awaits_verdict(&self) -> bool {
        match self.position {
            // A log whose only message has expired looks like an unused one.
            Some(position) if position > self.end => position > 1,
            Some(position) => position < self.end && !self.has_messages,
            None => false,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct UpstreamInventory {
    /// The listed topics and the matching ones.
    pub topics: Vec<TopicPlan>,
    /// The matching topics that are not copied.
    pub refused: Vec<Refusal>,
    /// Describes the entries of `include` that match no topic, and of which nothing was copied.
    pub unmatched: Vec<String>,
    /// The topics of a pattern that have saved positions, and that upstream has deleted.
    pub deleted: Vec<TopicPlan>,
    pub partitions: BTreeMap<(TopicName, u32), CopyProgress>,
    /// The node that leads upstream, if it has several.
    pub leader: Option<String>,
}

impl UpstreamInventory {
    /// Asks upstream itself, because the daemon's lag lacks the topics that it has not found yet.
    pub async fn read(
        config: &Config,
        source: &MirrorPlan,
        clusters: &MirrorClusters,
        saved: &SavedEntries,
        files: &StateFiles,
    ) -> Result<UpstreamInventory, AdminError> {
        let found = topics::discover(config, source, clusters).await?;
        let up = &clusters.up;
        let patterns = mistyped::patterns(up, &source.selection, &found).await;
        let deleted = found.routinely_deleted().to_vec();
        let topics = found.plan.topics;
        let infos =
            try_side_by_side(&topics, async |topic| up.topic(&topic.upstream).await).await?;
        let missing = topics
            .iter()
            .zip(&infos)
            .filter(|(topic, info)| info.is_none() && !saved.contains_key(*topic))
            .map(|(topic, _)| topic.upstream.clone());
        let mut unmatched = mistyped::topics(up, &missing.collect::<Vec<_>>()).await;
        unmatched.extend(patterns);
        let existing =
            topics.iter().zip(&infos).filter_map(|(topic, info)| Some((topic, info.as_ref()?)));
        let all = existing
            .flat_map(|(topic, info)| (0..info.partitions_count).map(move |id| (topic, info, id)));
        let logs = SavedAcks::read(files, &source.key).unwrap_or_default();
        let partitions = try_side_by_side(all, async |(topic, info, id)| {
            let log = up.partition(&topic.upstream, id, info).await?;
            let entry = saved.get(topic).and_then(|entries| entries.get(&id));
            let progress =
                read_progress(&log, info.created_at, entry, &logs, source.follows_history())
                    .await?;
            let has_messages = info.partition(id).is_some_and(|row| row.messages_count > 0);
            Ok(((topic.upstream.clone(), id), CopyProgress { has_messages, ..progress }))
        });
        let mut partitions = partitions.await?.into_iter().collect();
        let control = files.control(&source.key);
        let entries = saved.values().flat_map(BTreeMap::values);
        for entry in entries.filter(|entry| control.retired_at(&entry.upstream).is_none()) {
            add_owed(&mut partitions, entry, &logs);
        }
        let refused = found.refused;
        let leader = up.view().and_then(|view| view.leader_name.clone());
        Ok(UpstreamInventory { topics, refused, unmatched, deleted, partitions, leader })
    }

    /// Reads the nodes that still answer although upstream as a whole cannot be read, if any do.
    pub async fn read_remaining_nodes(
        config: &Config,
        source: &MirrorPlan,
        clusters: &MirrorClusters,
        saved: &SavedEntries,
        files: &StateFiles,
    ) -> Option<UpstreamInventory> {
        let up = &clusters.up;
        up.require_majority().and_then(|()| up.require_leader()).err()?;
        up.accept_minority(true);
        let inventory = UpstreamInventory::read(config, source, clusters, saved, files).await;
        up.accept_minority(false);
        inventory.ok()
    }

    /// A number that grows while the mirror copies.
    pub fn sum_of_positions(&self) -> u64 {
        self.partitions.values().filter_map(|it| it.position).fold(0, u64::saturating_add)
    }

    /// One line for each partition that is new or longer.
    pub fn growth_since(&self, before: &UpstreamInventory) -> Vec<String> {
        let grown = self.partitions.iter().filter_map(|(key @ (topic, partition), now)| {
            let change = match before.partitions.get(key) {
                Some(then) if then.created_at == now.created_at && then.end >= now.end => {
                    return None;
                }
                Some(then) if then.created_at == now.created_at => {
                    format!("grew from offset {} to {}", then.end, now.end)
                }
                _ => "is new".to_owned(),
            };
            Some(format!("{topic} partition {partition} {change}"))
        });
        grown.collect()
    }

    /// The partitions whose copy lacks messages that upstream had at the `first` inventory.
    pub fn behind<'a>(
        &'a self,
        first: &'a UpstreamInventory,
    ) -> impl Iterator<Item = (&'a (TopicName, u32), &'a CopyProgress)> {
        self.partitions.iter().filter(|(key, now)| {
            let then = first.partitions.get(*key);
            !now.is_copied && then.is_some_and(|then| now.position < Some(then.end))
        })
    }
}

/// Keeps a partition behind while its ledger owes messages that upstream no longer shows. They are
/// in doubt until the mirror has copied them or has recorded their loss.
fn add_owed(
    partitions: &mut BTreeMap<(TopicName, u32), CopyProgress>,
    entry: &FeedState,
    logs: &SavedAcks,
) {
    let Some(end) = Ledger::owed_end(entry, &logs.log_of(entry)) else { return };
    let created_at = entry.upstream_created_at;
    let absent = CopyProgress { created_at, ..CopyProgress::default() };
    let shown = partitions.entry((entry.upstream.clone(), entry.partition)).or_insert(absent);
    if shown.created_at == created_at && shown.end < end {
        *shown = CopyProgress { end, position: Some(entry.position), ..absent };
    }
}

async fn read_progress(
    log: &PartitionClient<'_>,
    created_at: u64,
    entry: Option<&FeedState>,
    logs: &SavedAcks,
    follows_history: bool,
) -> Result<CopyProgress, AdminError> {
    let end = log.log_end().await?;
    let entry = entry.filter(|entry| entry.upstream_created_at == created_at);
    // The command waits until the feed has begun an empty new history. A log that had only one
    // message looks the same after retention, so its feed stays where it is.
    let has_ended = |entry: &FeedState| end == 0 && entry.last.is_some_and(|last| last.offset > 0);
    let entry = entry.filter(|entry| !(follows_history && has_ended(entry)));
    let mut position = entry.map(|entry| entry.position);
    if let Some(entry) = entry.filter(|entry| end < entry.position)
        && is_other_log(log, logs.log_of(entry).witness).await?
    {
        position = None;
    }
    let is_copied = match position {
        // After a crash, a server may report an end whose messages it has lost.
        Some(position) if position < end => {
            log.poll(PollFrom::Offset(position), 1).await?.count == 0
        }
        _ => position.is_some(),
    };
    Ok(CopyProgress { created_at, end, position, is_copied, has_messages: true })
}

/// Whether the first message of a log that is too short contradicts the witness. If it does not,
/// the log may only have lost its tail, and the copy has all that is left.
async fn is_other_log(log: &PartitionClient<'_>, witness: Witness) -> Result<bool, AdminError> {
    let polled = log.poll(PollFrom::First, 1).await?;
    let shown = shown_log(0, 0, &polled, &polled.scan(Verify::Full).unwrap_or_default());
    Ok(KnownLog { witness, ..KnownLog::default() }.compare(&Observation::Poll(shown)).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each partition has a creation time, an end and a position.
    fn inventory(partitions: &[(u64, u64, Option<u64>)]) -> UpstreamInventory {
        let each = (0..).zip(partitions).map(|(id, &(created_at, end, position))| {
            let is_copied = position >= Some(end);
            let progress =
                CopyProgress { created_at, end, position, is_copied, has_messages: true };
            ((TopicName::new("s", "t"), id), progress)
        });
        UpstreamInventory { partitions: each.collect(), ..UpstreamInventory::default() }
    }

    #[test]
    fn a_longer_a_recreated_and_an_added_partition_are_growth() {
        let before = inventory(&[(1, 5, None), (1, 5, None), (1, 5, None), (1, 1, None)]);
        let now =
            inventory(&[(1, 5, None), (1, 6, None), (2, 5, None), (1, 0, None), (1, 0, None)]);
        let grown = ["1 grew from offset 5 to 6", "2 is new", "4 is new"];
        assert_eq!(now.growth_since(&before), grown.map(|it| format!("s/t partition {it}")));
    }

    #[test]
    fn a_partition_is_behind_until_it_passes_the_first_end_and_even_if_it_is_empty() {
        let first = inventory(&[(1, 5, None), (1, 5, None), (1, 0, None)]);
        let now = inventory(&[(1, 9, Some(5)), (1, 9, Some(4)), (1, 0, None), (1, 3, None)]);
        let behind = |first| now.behind(first).map(|((_, id), _)| *id).collect::<Vec<_>>();
        assert_eq!((behind(&first), behind(&now)), (vec![1, 2], vec![0, 1, 2, 3]));
    }
}
