//! Runs the comparisons for all partitions of one mirror side by side. It first checks that each
//! topic is still the one to which the saved position belongs.

use std::collections::BTreeMap;
use std::time::Duration;

use indicatif::ProgressBar;
use tokio::sync::{OnceCell, Semaphore};

use super::compare::{
    CompareOptions, ComparedLogs, MessageTally, PartitionComparison, ReplyMemory,
};
use super::compared_ends::ComparedEnds;
use super::difference::MessageDifference;
use super::outcome::{VerifyOutcome, VerifyVerdict};
use super::spans::OffsetSpan;
use crate::batch::TopicName;
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::iggy_client::admin::{
    AdminError, ClusterAdmin, PartitionClient, each_side_by_side, try_side_by_side,
};
use crate::iggy_wire::TopicInfo;
use crate::iggy_wire::v08::CreationTime;
use crate::ops::clusters::MirrorClusters;
use crate::os::clock::wall;
use crate::statefile::FeedState;
use crate::time::UnixMicros;

/// Each comparison keeps a few single messages. The sizes of one message of each running comparison
/// add up to at most this, so that large messages are compared in fewer partitions at once.
const KEPT_MESSAGE_BYTES: u32 = 32 << 20;

/// The part of each partition to compare.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VerifyScope<'a> {
    pub start: VerifyStart<'a>,
    /// Above 0 and at most 1.
    pub share: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VerifyStart<'a> {
    First,
    /// The first message that upstream appended at or after this time.
    Since(UnixMicros),
    /// This many offsets below the saved position.
    Tail(u64),
    /// The last message that was compared before. Reading it again shows a purge of either side.
    After(&'a ComparedEnds),
}

/// The saved entries of each topic, by partition.
pub(crate) type SavedEntries = BTreeMap<TopicPlan, BTreeMap<u32, FeedState>>;

/// A part of the work that is independent of the others.
#[derive(Clone, Copy)]
pub(crate) enum VerifyJob<'a> {
    Compare(&'a FeedState),
    /// The partitions of a topic that have no entry.
    Unsaved(&'a TopicPlan, Option<&'a BTreeMap<u32, FeedState>>),
}

impl<'a> VerifyJob<'a> {
    pub fn all(
        topic: &'a TopicPlan,
        saved: &'a SavedEntries,
    ) -> impl Iterator<Item = VerifyJob<'a>> {
        let entries = saved.get(topic);
        let compared = entries.into_iter().flat_map(BTreeMap::values).map(VerifyJob::Compare);
        compared.chain([VerifyJob::Unsaved(topic, entries)])
    }

    /// The upstream topic and its copy.
    fn topics(&self) -> [&'a TopicName; 2] {
        match *self {
            VerifyJob::Compare(entry) => [&entry.upstream, &entry.downstream],
            VerifyJob::Unsaved(topic, _) => [&topic.upstream, &topic.downstream],
        }
    }

    /// The offsets that it advances the progress bar by.
    fn offsets(&self) -> u64 {
        match self {
            VerifyJob::Compare(entry) => OffsetSpan::all(entry).iter().map(OffsetSpan::len).sum(),
            VerifyJob::Unsaved(..) => 0,
        }
    }

    fn outcome(&self, verdict: VerifyVerdict) -> VerifyOutcome {
        match self {
            VerifyJob::Compare(entry) => VerifyOutcome::of_entry(entry, verdict),
            VerifyJob::Unsaved(topic, _) => VerifyOutcome::new(topic, None, verdict),
        }
    }
}

/// The lookups of a topic and its copy.
struct TopicInfos {
    original: Option<TopicInfo>,
    copy: Option<TopicInfo>,
}

impl TopicInfos {
    /// The mean size of an upstream message, or 0 if there is none.
    fn message_bytes(&self) -> u64 {
        self.original.as_ref().and_then(|it| it.size.checked_div(it.messages_count)).unwrap_or(0)
    }
}

pub(crate) struct SourceVerifier<'a> {
    pub config: &'a Config,
    pub source: &'a MirrorPlan,
    pub clusters: &'a MirrorClusters,
    pub scope: VerifyScope<'a>,
    pub bar: &'a ProgressBar,
}

impl SourceVerifier<'_> {
    pub async fn run(&self, jobs: &[VerifyJob<'_>]) -> Vec<VerifyOutcome> {
        self.bar.inc_length(jobs.iter().map(VerifyJob::offsets).fold(0, u64::saturating_add));
        let memory = ReplyMemory::new();
        let kept_bytes = Semaphore::new(KEPT_MESSAGE_BYTES as usize);
        // The first job of a topic looks it up for all of them.
        let lookups: BTreeMap<_, _> =
            jobs.iter().map(|job| (job.topics(), OnceCell::new())).collect();
        let results = each_side_by_side(jobs, async |job| {
            let lookup = lookups[&job.topics()].get_or_init(|| self.look_up(job.topics())).await;
            let infos = lookup.as_ref().map_err(AdminError::clone)?;
            match job {
                VerifyJob::Compare(entry) => {
                    let bytes = infos.message_bytes().min(KEPT_MESSAGE_BYTES.into());
                    let _room = kept_bytes.acquire_many(bytes as u32).await;
                    Ok(vec![self.partition(entry, infos, &memory).await?])
                }
                VerifyJob::Unsaved(topic, entries) => self.unsaved(topic, *entries, infos).await,
            }
        });
        let results = results.await;
        let outcomes = jobs.iter().zip(results).flat_map(|(job, result)| {
            result
                .unwrap_or_else(|error| vec![job.outcome(VerifyVerdict::Failed(error.to_string()))])
        });
        outcomes.collect()
    }

    async fn look_up(&self, [original, copy]: [&TopicName; 2]) -> Result<TopicInfos, AdminError> {
        let MirrorClusters { up, down } = self.clusters;
        let (original, copy) = monoio::join!(up.topic(original), down.topic(copy));
        Ok(TopicInfos { original: original?, copy: copy? })
    }

    async fn partition(
        &self,
        entry: &FeedState,
        infos: &TopicInfos,
        memory: &ReplyMemory,
    ) -> Result<VerifyOutcome, AdminError> {
        let FeedState { upstream, downstream, partition, .. } = entry;
        let MirrorClusters { up, down } = self.clusters;
        let is_removed =
            infos.original.as_ref().is_some_and(|it| *partition >= it.partitions_count);
        if is_removed && self.source.follows_history() {
            return Ok(VerifyOutcome::of_entry(entry, VerifyVerdict::NothingToCompare));
        }
        let (original, copy) = match identify(entry, infos, self.source) {
            Ok(both) => both,
            Err(verdict) => return Ok(VerifyOutcome::of_entry(entry, verdict)),
        };
        let (originals, copies) = monoio::join!(
            up.partition(upstream, *partition, original),
            down.partition(downstream, *partition, copy)
        );
        let logs = ComparedLogs { originals: &originals?, copies: &copies?, memory };
        let options = CompareOptions {
            from: self.first_offset(logs.originals, entry).await?,
            share: self.scope.share,
            seed: fastrand::u64(..),
            message_bytes: infos.message_bytes(),
            upstream_expires: original.may_have_trimmed(*partition, wall()),
            destination_expires: copy.may_have_trimmed(*partition, wall()),
            destination_has_expiry: copy.may_have_removed(Duration::MAX),
        };
        let Some(comparison) = PartitionComparison::new(&logs, entry, options) else {
            return Ok(VerifyOutcome::of_entry(entry, VerifyVerdict::NoState));
        };
        let (mut tally, difference) = comparison.run(&|offsets| self.bar.inc(offsets)).await?;
        let held = original.partition(*partition).map_or(0, |row| row.messages_count);
        tally.left_out = held.saturating_sub(tally.compared);
        let verdict = match difference {
            Some(difference) => VerifyVerdict::Different(difference),
            None if tally.compared == 0 => VerifyVerdict::NothingToCompare,
            None => VerifyVerdict::Equal,
        };
        Ok(VerifyOutcome { tally, ..VerifyOutcome::of_entry(entry, verdict) })
    }

    async fn first_offset(
        &self,
        originals: &PartitionClient<'_>,
        entry: &FeedState,
    ) -> Result<u64, AdminError> {
        match self.scope.start {
            VerifyStart::First => Ok(0),
            VerifyStart::Tail(offsets) => {
                let end = entry.last.map_or(entry.position, |last| last.offset + 1);
                Ok(end.saturating_sub(offsets))
            }
            VerifyStart::After(ends) => Ok(ends.end_of(entry).saturating_sub(1)),
            VerifyStart::Since(time) => Ok(originals.first_since(time).await?.unwrap_or(u64::MAX)),
        }
    }

    /// The upstream partitions without an entry. Their copy has not begun, or its state is lost.
    async fn unsaved(
        &self,
        topic: &TopicPlan,
        entries: Option<&BTreeMap<u32, FeedState>>,
        infos: &TopicInfos,
    ) -> Result<Vec<VerifyOutcome>, AdminError> {
        let Some(original) = &infos.original else {
            let missing = || VerifyOutcome::new(topic, None, VerifyVerdict::UpstreamDeleted);
            return Ok(entries.is_none().then(missing).into_iter().collect());
        };
        let is_unsaved = |id: &u32| entries.is_none_or(|entries| !entries.contains_key(id));
        try_side_by_side((0..original.partitions_count).filter(is_unsaved), async |partition| {
            let mut end = 0;
            if let Some(copy) = infos.copy.as_ref().filter(|copy| partition < copy.partitions_count)
            {
                let copies = self.clusters.down.partition(&topic.downstream, partition, copy);
                end = copies.await?.log_end().await?;
            }
            let not_yet_copied = original.partition(partition).map_or(0, |row| row.messages_count);
            Ok(match end {
                0 => VerifyOutcome {
                    tally: MessageTally {
                        not_yet_copied,
                        left_out: not_yet_copied,
                        ..MessageTally::default()
                    },
                    ..VerifyOutcome::new(topic, Some(partition), VerifyVerdict::NotStarted)
                },
                _ => VerifyOutcome::new(topic, Some(partition), VerifyVerdict::NoState),
            })
        })
        .await
    }
}

/// Both topics, if they are the ones that the entry belongs to.
fn identify<'a>(
    entry: &FeedState,
    infos: &'a TopicInfos,
    source: &MirrorPlan,
) -> Result<(&'a TopicInfo, &'a TopicInfo), VerifyVerdict> {
    let original = infos.original.as_ref();
    let copy = infos.copy.as_ref();
    let check = |cluster: &str, info: Option<&'a TopicInfo>, created_at: u64| {
        let why = match info {
            None => "does not exist".to_owned(),
            Some(info) if info.created_at != created_at => {
                let [now, then] = [info.created_at, created_at].map(CreationTime);
                format!("was created {now}, and the position belongs to one created {then}")
            }
            Some(info) if entry.partition >= info.partitions_count => {
                format!("has only {} partitions", info.partitions_count)
            }
            Some(info) => return Ok(info),
        };
        Err(VerifyVerdict::Different(MessageDifference::of_topic(format!(
            "the topic on {cluster} {why}"
        ))))
    };
    if original.is_none() {
        return Err(VerifyVerdict::UpstreamDeleted);
    }
    let original = check(&source.from.key, original, entry.upstream_created_at)?;
    Ok((original, check(&source.to.key, copy, entry.downstream_created_at)?))
}
