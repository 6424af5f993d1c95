//! Examines copies whose originals were deleted, for `failback`, `prune`, `cutover` and `verify`.

use std::collections::BTreeSet;

use crate::batch::{Fingerprint, TopicName, target};
use crate::control::mirror::provision::mark::{self, Origin};
use crate::iggy_client::admin::{
    AdminClient, AdminError, ClusterAdmin, PartitionClient, or_refusal, side_by_side,
    try_side_by_side,
};
use crate::iggy_wire::v08::CreationTime;
use crate::iggy_wire::{PollFrom, Record, Reply, Request, TopicInfo};
use crate::ingest::iggy::fingerprint::fingerprint;
use crate::statefile::departures::Departures;
use crate::statefile::leftover::Leftover;
use crate::statefile::{FeedState, LastMessage};
use crate::time::UnixMicros;

/// The most copies that one line names.
const MAX_NAMED: usize = 20;
/// The most messages that one poll of a comparison requests.
const MAX_COMPARED: u32 = 1000;

/// What a partition holds just below the offset at which an old copy has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OldCopyEnd {
    /// The last message of that copy, and its append time.
    Intact(LastMessage, UnixMicros),
    /// The copy was empty, or retention has removed it.
    Empty,
    /// The partition was purged since, so any message in it is somebody else's.
    Replaced,
}

impl OldCopyEnd {
    /// `entry` has the fingerprint of its last copy, but none of an earlier history. Such a message
    /// counts as the mirror's unless it was appended after `written_until`.
    pub async fn read(
        log: &PartitionClient<'_>,
        entry: &FeedState,
        end: u64,
        written_until: UnixMicros,
    ) -> Result<OldCopyEnd, AdminError> {
        let Some(offset) = end.checked_sub(1) else { return Ok(OldCopyEnd::Empty) };
        let Some(record) = log.message_at(PollFrom::Offset(offset)).await? else {
            let is_short = log.log_end().await? < end;
            return Ok(if is_short { OldCopyEnd::Replaced } else { OldCopyEnd::Empty });
        };
        let Some(message) = record.messages().find(|message| message.offset == offset) else {
            return Ok(OldCopyEnd::Empty);
        };
        let last = LastMessage { offset, fingerprint: fingerprint(&message) };
        let saved = entry.last.filter(|saved| entry.map().downstream(saved.offset) == Some(offset));
        let is_copy = match saved {
            Some(saved) => saved.fingerprint == last.fingerprint,
            None => record.appended_at() <= written_until,
        };
        Ok(if is_copy {
            OldCopyEnd::Intact(last, record.appended_at())
        } else {
            OldCopyEnd::Replaced
        })
    }
}

/// The time since which `cluster` has certainly not lost all its data, or `None` if no copied topic
/// is left. `oldest_topic` is the creation time of the oldest one. Topics come and go while their
/// streams stay, so the streams of the `originals` can prove an earlier time.
pub(crate) async fn oldest_survivor(
    cluster: &AdminClient,
    oldest_topic: Option<u64>,
    originals: impl Iterator<Item = &TopicName>,
) -> Result<Option<u64>, AdminError> {
    let Some(oldest_topic) = oldest_topic else { return Ok(None) };
    let streams = BTreeSet::from_iter(originals.map(|name| name.stream.clone()));
    let creation_times = try_side_by_side(streams, async |stream| {
        Ok(match or_refusal(cluster.call(&Request::Stream { stream }).await)? {
            Ok(Reply::Stream(Some(info))) => info.created_at,
            _ => oldest_topic,
        })
    });
    Ok(creation_times.await?.into_iter().chain([oldest_topic]).min())
}

/// Whether a topic that existed at `alive_at` has done so beside the [`oldest_survivor`] of its
/// cluster. If not, the cluster may have lost all its data, and applications have only created some
/// anew. Iggy 0.8 never proves that, because the age of its topics is unknown.
pub(crate) fn was_outlived(alive_at: u64, oldest_survivor: Option<u64>) -> bool {
    oldest_survivor.is_some_and(|time| time <= alive_at && !CreationTime(time).is_stand_in())
}

/// The latest time at which the upstream topic of `entry` is known to have existed.
pub(crate) fn alive_at(entry: &FeedState) -> u64 {
    let written_at = entry.last.map_or(0, |last| last.fingerprint.origin_timestamp);
    entry.upstream_created_at.max(entry.downstream_created_at).max(written_at)
}

/// The topics that this one is marked as a copy of. A refusal to list them counts as no marks.
pub(crate) async fn marks_of(
    cluster: &AdminClient,
    copy: &TopicName,
) -> Result<BTreeSet<Origin>, AdminError> {
    let groups = or_refusal(cluster.groups(copy).await)?.unwrap_or_default();
    Ok(mark::origins(groups.iter().map(|group| &*group.name)))
}

/// The destination offset after the last copy.
pub(crate) fn copy_end(entry: &FeedState) -> u64 {
    entry.map().downstream(entry.position).unwrap_or(0)
}

/// Whether the mirror has written every message below [`copy_end`]. The offset map leaves out
/// earlier histories, but the count of messages includes them.
pub(crate) fn has_only_copies(entry: &FeedState) -> bool {
    let map = entry.map();
    let is_all_counted = map.count(0, copy_end(entry)) <= entry.counters.messages;
    let has_unshared = map.unshared().next().is_some();
    !has_unshared && (is_all_mapped(entry) || is_all_counted)
}

/// Whether the copy holds nothing before the messages of the current history.
fn is_all_mapped(entry: &FeedState) -> bool {
    entry.map().pieces().first().is_some_and(|first| target(first) == 0)
}

/// Whether the mirror has seen the deletion or the rename of every topic whose messages the copy
/// with these `entries` may hold.
pub(crate) fn is_departure_proven<'a>(
    departures: &Departures,
    mut entries: impl Iterator<Item = &'a FeedState>,
) -> bool {
    entries.all(|entry| {
        let has_earlier_history = !is_all_mapped(entry) && copy_end(entry) > 0;
        departures.explains(entry.upstream_created_at)
            && !(has_earlier_history && departures.has_unexplained())
    })
}

/// Whether the messages of `copy` from [`copy_end`] up to `end` are those that follow the position
/// in `original`. A kill leaves such copies, and a renamed original can still prove them.
pub(crate) async fn is_tail_copied(
    copy: &PartitionClient<'_>,
    original: &PartitionClient<'_>,
    entry: &FeedState,
    end: u64,
) -> Result<bool, AdminError> {
    let mut offset = copy_end(entry);
    let mut position = entry.position;
    while offset < end {
        let count = u32::try_from(end - offset).unwrap_or(u32::MAX).min(MAX_COMPARED);
        let copies = read_fingerprints(copy, offset, count).await?;
        let originals = read_fingerprints(original, position, count).await?;
        let common = copies.len().min(originals.len());
        if common == 0 || copies[..common] != originals[..common] {
            return Ok(false);
        }
        offset += common as u64;
        position += common as u64;
    }
    Ok(true)
}

/// The fingerprints of up to `count` messages with consecutive offsets, beginning at `from`.
async fn read_fingerprints(
    log: &PartitionClient<'_>,
    from: u64,
    count: u32,
) -> Result<Vec<Fingerprint>, AdminError> {
    let records = log.read_from(from, count).await?;
    let messages = records.iter().flat_map(Record::messages).zip(from..from + u64::from(count));
    let consecutive = messages.take_while(|(message, offset)| message.offset == *offset);
    Ok(consecutive.map(|(message, _)| fingerprint(&message)).collect())
}

/// Whether `info` is the topic of this leftover, and the reversed mirror leaves all of it out.
pub(crate) async fn is_unused(
    cluster: &AdminClient,
    name: &TopicName,
    info: &TopicInfo,
    mut leftover: Leftover,
) -> Result<bool, AdminError> {
    if info.created_at != leftover.created_at {
        return Ok(false);
    }
    if let Some(row) = leftover.partition_to_probe(info) {
        let log = cluster.partition(name, row.id, info).await?;
        let first_newer = log.first_since(leftover.appended_before).await?;
        leftover.handle_probe(row.id, first_newer.unwrap_or(row.end()));
    }
    Ok(leftover.is_unused_topic(info))
}

/// A line that names these copies of deleted topics, without those that are known to be gone.
pub(crate) async fn describe(cluster: &AdminClient, copies: Vec<&TopicName>) -> Option<String> {
    let names = side_by_side(copies, async |name| {
        let is_gone = matches!(cluster.topic(name).await, Ok(None));
        (!is_gone).then(|| name.to_string())
    });
    let mut names: Vec<String> = names.await.into_iter().flatten().collect();
    let count = names.len();
    if count > MAX_NAMED {
        names.truncate(MAX_NAMED);
        names.push(format!("and {} more", count - MAX_NAMED));
    }
    (count > 0).then(|| {
        format!(
            "{} still has the copies of {count} deleted topics ({}); `tidegate prune` lists and \
             removes such copies",
            cluster.key(),
            names.join(", ")
        )
    })
}
