//! The steps of a cutover that need only the destination.

use crate::batch::TopicName;
use crate::cli::clusters::{Cluster, ReadError, in_parallel};
use crate::cli::verify::Saved;
use crate::cli::verify::difference::{Difference, Field};
use crate::cli::verify::outcome::{Outcome, Verdict, Verified};
use crate::config::{Config, MirrorPlan};
use crate::control::provision::mark::is_mark;
use crate::iggy_wire::management::{Answer, Call};
use crate::iggy_wire::{PollFrom, Record, Verify};
use crate::ingest::history::{end_of_empty_reply, fingerprint};
use crate::shard::driver::clock::wall;
use crate::statefile::FeedState;

/// The number of destination topics that are marked as copies.
pub(super) fn count_marked(config: &Config, source: &MirrorPlan) -> Result<usize, ReadError> {
    let marked = in_parallel(config, source, &source.topics, async |clusters, topic| {
        Ok(marks(&mut clusters.down, &topic.downstream).await?.len().min(1))
    });
    marked.into_iter().sum()
}

/// Makes originals of the destination topics. Returns how many had marks.
pub(super) fn remove_marks(config: &Config, source: &MirrorPlan) -> Result<usize, ReadError> {
    let marked = in_parallel(config, source, &source.topics, async |clusters, plan| {
        let (down, name) = (&mut clusters.down, &plan.downstream);
        let found = marks(down, name).await?;
        for group in &found {
            let TopicName { stream, topic } = name.clone();
            let call = Call::DeleteGroup { stream, topic, group: group.as_str().into() };
            // An attempt whose reply was lost may have removed it.
            if let Err(error) = down.call(&call).await
                && marks(down, name).await?.contains(group)
            {
                return Err(error);
            }
        }
        Ok(found.len().min(1))
    });
    marked.into_iter().sum()
}

async fn marks(down: &mut Cluster, name: &TopicName) -> Result<Vec<String>, ReadError> {
    let TopicName { stream, topic } = name.clone();
    let groups = match down.call(&Call::Groups { stream, topic }).await {
        Ok(Answer::Groups(groups)) => groups,
        Ok(_) | Err(ReadError::NotFound(_)) => Vec::new(),
        Err(error) => return Err(error),
    };
    Ok(groups.into_iter().map(|group| group.name).filter(|name| is_mark(name)).collect())
}

/// Without upstream, compares the last copy in each partition with its saved fingerprint, and
/// looks for messages after it.
pub(super) fn compare_last(config: &Config, source: &MirrorPlan, saved: &Saved) -> Verified {
    let topics = source.topics.iter().filter_map(|topic| saved.get(topic));
    let entries: Vec<&FeedState> = topics.flat_map(|entries| entries.values()).collect();
    let verdicts = in_parallel(config, source, &entries, async |clusters, entry| {
        last_copy(&mut clusters.down, entry).await
    });
    let outcomes = entries.iter().zip(verdicts).map(|(entry, verdict)| {
        let verdict = verdict.unwrap_or_else(|error| Verdict::Failed(error.to_string()));
        Outcome::of_entry(entry, verdict)
    });
    Verified {
        source: source.key.clone(),
        outcomes: outcomes.collect(),
        problems: Vec::new(),
        refused_messages: 0,
    }
}

async fn last_copy(down: &mut Cluster, entry: &FeedState) -> Result<Verdict, ReadError> {
    let FeedState { downstream: name, partition, .. } = entry;
    let info = down.describe(name).await?;
    let Some(info) = info.filter(|info| info.created_at == entry.downstream_created_at) else {
        let why = "the destination topic was deleted or recreated".to_owned();
        return Ok(Verdict::Different(Difference::of_topic(why)));
    };
    down.go_to(name, *partition, info.created_at).await?;
    if let Some(surplus) = surplus(down, entry).await? {
        return Ok(Verdict::Different(surplus));
    }
    let place = entry.last.and_then(|last| Some((last, entry.map().downstream(last.offset)?)));
    let Some((last, at)) = place else { return Ok(Verdict::NothingToCompare) };
    let polled = down.poll(name, *partition, PollFrom::Offset(at), 1).await?;
    let records = polled.scan(Verify::FramingOnly);
    let records = records.map_err(|why| ReadError::Refused(why.to_string()))?;
    let differ = |field, why: &str| {
        Verdict::Different(Difference::at(last.offset, at, field, format!("the destination {why}")))
    };
    let is_passed =
        end_of_empty_reply(&polled).max(1) > at && info.may_have_trimmed(*partition, wall());
    let copy = records.iter().flat_map(Record::messages).find(|copy| copy.offset == at);
    Ok(match copy {
        Some(copy) if fingerprint(&copy) == last.fingerprint => Verdict::LastCopyIntact,
        Some(_) => differ(Field::Foreign, "has another message than the last copy"),
        None if is_passed => Verdict::NothingToCompare,
        None => differ(Field::MissingCopy, "lacks the last copy"),
    })
}

/// The messages that follow the saved copy, if there are any.
async fn surplus(down: &mut Cluster, entry: &FeedState) -> Result<Option<Difference>, ReadError> {
    let FeedState { downstream: name, partition, position, .. } = entry;
    let Some(next) = entry.map().downstream(*position) else { return Ok(None) };
    let polled = down.poll(name, *partition, PollFrom::Offset(next), 1).await?;
    let records = polled.scan(Verify::FramingOnly);
    let records = records.map_err(|why| ReadError::Refused(why.to_string()))?;
    let mut offsets = records.iter().flat_map(Record::messages).map(|message| message.offset);
    let Some(first) = offsets.find(|offset| *offset >= next) else { return Ok(None) };
    let last = down.end(name, *partition).await?.saturating_sub(1).max(first);
    let detail = format!(
        "the messages up to offset {last} follow the saved copy: they are another writer's, or \
         copies whose position was not saved"
    );
    Ok(Some(Difference { detail, ..Difference::foreign(first, "") }))
}
