//! Decides which partitions `tidegate state reset --refill` copies again.
//!
//! Only a partition whose copy is lost gives up its position, so the command can be repeated. A
//! saved stop proves the loss. A partition without one may not have noticed it yet, so the
//! destination is asked.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::batch::TopicName;
use crate::config::{Config, MirrorPlan, Partitions};
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin, try_side_by_side};
use crate::iggy_wire::PartitionInfo;
use crate::ingest::iggy::evidence::TopicScope;
use crate::ops::clusters::with_cluster;
use crate::ops::exit::CommandError;
use crate::ops::old_copies::copy_end;
use crate::ops::rebuild::peer;
use crate::statefile::FeedState;
use crate::statefile::control::{ControlState, Recopy, StopCause, TopicPair};

/// What is saved about the selected partitions of a topic.
pub(super) struct LostCopySearch<'a> {
    pub mirror: &'a MirrorPlan,
    pub topic: &'a TopicPair,
    pub partitions: Vec<u32>,
    pub entries: &'a [FeedState],
    pub state: &'a ControlState,
}

/// The topic that has the copy's name at the destination.
struct PresentCopy {
    created_at: u64,
    /// The partitions that end above offset 0, including those that retention has emptied.
    written: BTreeSet<u32>,
}

impl LostCopySearch<'_> {
    /// Returns an order for each partition whose copy is lost. `config` was loaded from `path`.
    pub fn run(&self, config: &Config, path: &Path) -> Result<BTreeMap<u32, Recopy>, CommandError> {
        let is_proven = self.partitions.iter().all(|id| self.has_stopped_for_loss(*id));
        let copy = if is_proven { None } else { self.ask_destination(config, path)? };
        let is_lost = |id: &u32| copy.as_ref().is_none_or(|copy| self.is_lost(*id, copy));
        let is_due = |id: &u32| self.state.recopy(&self.topic.0, *id).is_none() && is_lost(id);
        let lost = self.partitions.iter().copied().filter(is_due);
        Ok(lost.map(|id| (id, self.order(id))).collect())
    }

    fn is_lost(&self, partition: u32, copy: &PresentCopy) -> bool {
        let entry = self.entry(partition);
        let is_replaced = entry.is_some_and(|it| it.downstream_created_at != copy.created_at);
        if is_replaced || self.has_stopped_for_loss(partition) {
            return true;
        }
        if self.mirror.partitions == Partitions::Preserve {
            return !copy.written.contains(&partition) && entry.is_none_or(|it| copy_end(it) > 0);
        }
        // The partitions of a balanced copy share the whole topic, so a purge affects all of them.
        let has_seen_purge = |it: &FeedState| {
            it.downstream_created_at == copy.created_at && self.has_stopped_for_loss(it.partition)
        };
        copy.written.is_empty() || self.entries.iter().any(has_seen_purge)
    }

    /// A refill may follow only the other partitions of a balanced copy, or the messages that a
    /// crash of the destination has left of a lost one.
    fn order(&self, partition: u32) -> Recopy {
        if self.mirror.partitions != Partitions::Preserve {
            return Recopy::AfterAnything;
        }
        let stopped = self.entry(partition).filter(|_| self.has_stopped_for_loss(partition));
        stopped.map_or(Recopy::IntoEmpty, |it| Recopy::AfterRemains(it.downstream_created_at))
    }

    fn entry(&self, partition: u32) -> Option<&FeedState> {
        self.entries.iter().find(|entry| entry.partition == partition)
    }

    fn has_stopped_for_loss(&self, partition: u32) -> bool {
        let stop = self.state.stops.get(&(self.topic.clone(), Some(partition)));
        stop.is_some_and(|stop| stop.cause == Some(StopCause::DestinationLost))
    }

    fn ask_destination(
        &self,
        config: &Config,
        path: &Path,
    ) -> Result<Option<PresentCopy>, CommandError> {
        let key = &*self.mirror.to.key;
        let mut config = config.clone();
        config.load_credentials_of(path, key).map_err(CommandError::Config)?;
        config.clusters.retain(|other, _| **other == *key);
        let name = &self.topic.1;
        let scope = TopicScope { names: [name.clone()].into(), selections: Vec::new() };
        let read = with_cluster(&config, &config.clusters[key], scope, async |destination| {
            read_copy(destination, name).await
        });
        read.and_then(|copy| copy).map_err(|error| peer(error.to_string()))
    }
}

async fn read_copy(
    destination: &AdminClient,
    name: &TopicName,
) -> Result<Option<PresentCopy>, AdminError> {
    let Some(info) = destination.topic(name).await? else { return Ok(None) };
    let written = try_side_by_side(&info.partitions, async |row: &PartitionInfo| {
        // The counts of a lookup trail the appends, so a poll confirms that a partition is empty.
        let mut end = row.end();
        if end == 0 {
            end = destination.partition(name, row.id, &info).await?.log_end().await?;
        }
        Ok((end > 0).then_some(row.id))
    });
    let written = written.await?.into_iter().flatten().collect();
    Ok(Some(PresentCopy { created_at: info.created_at, written }))
}
