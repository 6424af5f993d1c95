//! The steps of a cutover that need only the destination, and so also work when upstream is lost:
//! comparing the last copied messages with the saved state, and removing the marks that identify a
//! topic as a mirror's copy.

use std::collections::BTreeSet;

use crate::batch::TopicName;
use crate::config::{MirrorPlan, TopicPlan};
use crate::control::mirror::offsets::is_receipt;
use crate::control::mirror::provision::mark::{Origin, is_mark};
use crate::iggy_client::admin::{
    AdminClient, AdminError, ClusterAdmin, PartitionClient, each_side_by_side, try_side_by_side,
};
use crate::iggy_wire::{PollFrom, Record, Request};
use crate::ingest::iggy::fingerprint::{end_of_empty_reply, fingerprint};
use crate::ops::clusters::ClusterNames;
use crate::ops::verify::SavedEntries;
use crate::ops::verify::difference::{DifferingField, MessageDifference};
use crate::ops::verify::outcome::{Verified, VerifyOutcome, VerifyVerdict};
use crate::os::clock::wall;
use crate::statefile::FeedState;

/// The number of destination topics that are marked as copies.
pub(super) async fn count_marked(
    down: &AdminClient,
    topics: &BTreeSet<TopicPlan>,
) -> Result<usize, AdminError> {
    let marks = try_side_by_side(topics, async |topic| marks(down, &topic.downstream).await);
    Ok(marks.await?.iter().filter(|marks| !marks.is_empty()).count())
}

/// Marks the copies of these topics, each of which comes with its creation time if that is known.
pub(super) async fn add_marks(
    down: &AdminClient,
    topics: &[(TopicPlan, Option<u64>)],
) -> Result<(), AdminError> {
    let added = try_side_by_side(topics, async |(name, created_at)| {
        let group = Origin::of(&name.upstream, created_at.unwrap_or(0)).group().into();
        let TopicName { stream, topic } = name.downstream.clone();
        match down.call(&Request::CreateGroup { stream, topic, group }).await {
            Err(error) if error.is_not_found() => Ok(()),
            Err(error) if error.refusal().is_some_and(|it| it.is_exists()) => Ok(()),
            created => created.map(drop),
        }
    });
    added.await.map(drop)
}

/// Makes originals of the destination topics. Returns how many had marks.
pub(super) async fn remove_marks(
    down: &AdminClient,
    topics: &BTreeSet<TopicPlan>,
) -> Result<usize, AdminError> {
    let marked = try_side_by_side(topics, async |TopicPlan { downstream: name, .. }| {
        let found = marks(down, name).await?;
        for group in &found {
            let TopicName { stream, topic } = name.clone();
            let call = Request::DeleteGroup { stream, topic, group: group.as_str().into() };
            // An attempt whose reply was lost may have removed it.
            if let Err(error) = down.call(&call).await
                && marks(down, name).await?.contains(group)
            {
                return Err(error);
            }
        }
        Ok(found.len().min(1))
    });
    Ok(marked.await?.into_iter().sum())
}

/// The marks of a topic, and the receipts of its offset sync.
async fn marks(down: &AdminClient, name: &TopicName) -> Result<Vec<String>, AdminError> {
    let groups = match down.groups(name).await {
        Err(error) if error.is_not_found() => Vec::new(),
        groups => groups?,
    };
    Ok(groups
        .into_iter()
        .map(|group| group.name)
        .filter(|name| is_mark(name) || is_receipt(name))
        .collect())
}

/// Without upstream, compares the last copy in each partition with its saved fingerprint, and
/// looks for messages after it.
pub(super) async fn compare_last(
    down: &AdminClient,
    source: &MirrorPlan,
    saved: &SavedEntries,
) -> Verified {
    let topics = source.topics.iter().filter_map(|topic| saved.get(topic));
    let entries: Vec<&FeedState> = topics.flat_map(|entries| entries.values()).collect();
    let verdicts = each_side_by_side(&entries, async |entry| last_copy(down, entry).await).await;
    let outcomes = entries.iter().zip(verdicts).map(|(entry, verdict)| {
        let verdict = verdict.unwrap_or_else(|error| VerifyVerdict::Failed(error.to_string()));
        VerifyOutcome::of_entry(entry, verdict)
    });
    Verified {
        source: source.key.clone(),
        clusters: ClusterNames::of(source),
        outcomes: outcomes.collect(),
        ..Verified::default()
    }
}

async fn last_copy(down: &AdminClient, entry: &FeedState) -> Result<VerifyVerdict, AdminError> {
    let FeedState { downstream: name, partition, .. } = entry;
    let info = down.topic(name).await?;
    let Some(info) = info.filter(|info| info.created_at == entry.downstream_created_at) else {
        let why = format!("the topic on {} was deleted or recreated", down.key());
        return Ok(VerifyVerdict::Different(MessageDifference::of_topic(why)));
    };
    if *partition >= info.partitions_count && entry.position == 0 {
        // The partition was removed on both clusters.
        return Ok(VerifyVerdict::NothingToCompare);
    }
    let log = down.partition(name, *partition, &info).await?;
    if let Some(surplus) = surplus(&log, entry).await? {
        return Ok(VerifyVerdict::Different(surplus));
    }
    let place = entry.last.and_then(|last| Some((last, entry.map().downstream(last.offset)?)));
    let Some((last, at)) = place else { return Ok(VerifyVerdict::NothingToCompare) };
    let polled = log.poll(PollFrom::Offset(at), 1).await?;
    let records = log.records(&polled)?;
    let differ = |field, why: &str| {
        VerifyVerdict::Different(MessageDifference::at(
            last.offset,
            at,
            field,
            format!("{} {why}", down.key()),
        ))
    };
    let is_passed =
        end_of_empty_reply(&polled).max(1) > at && info.may_have_trimmed(*partition, wall());
    let copy = records.iter().flat_map(Record::messages).find(|copy| copy.offset == at);
    Ok(match copy {
        Some(copy) if fingerprint(&copy) == last.fingerprint => VerifyVerdict::LastCopyIntact,
        Some(_) => differ(DifferingField::Foreign, "has another message than the last copy"),
        None if is_passed => VerifyVerdict::NothingToCompare,
        None => differ(DifferingField::MissingCopy, "lacks the last copy"),
    })
}

/// The messages that follow the saved copy, if there are any.
async fn surplus(
    log: &PartitionClient<'_>,
    entry: &FeedState,
) -> Result<Option<MessageDifference>, AdminError> {
    let Some(next) = entry.map().downstream(entry.position) else { return Ok(None) };
    let polled = log.poll(PollFrom::Offset(next), 1).await?;
    let records = log.records(&polled)?;
    let mut offsets = records.iter().flat_map(Record::messages).map(|message| message.offset);
    let Some(first) = offsets.find(|offset| *offset >= next) else { return Ok(None) };
    let last = log.log_end().await?.saturating_sub(1).max(first);
    let detail = format!(
        "the messages up to offset {last} follow the saved copy: they are another writer's, or \
         copies whose position was not saved"
    );
    Ok(Some(MessageDifference { detail, ..MessageDifference::foreign(first, "") }))
}
