//! Performs the polls of the comparisons of one source, and identifies its topics.

use std::collections::BTreeMap;
use std::time::Duration;

use indicatif::ProgressBar;

use super::compare::{Comparison, Options, Polls, Tally};
use super::difference::{Aligned, Difference};
use super::outcome::{Outcome, Verdict};
use super::spans::Span;
use crate::batch::TopicName;
use crate::cli::clusters::{Cluster, Clusters, ReadError, TRIES, WORKERS, in_parallel};
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::iggy_wire::TopicInfo;
use crate::iggy_wire::management::{Answer, Call};
use crate::shard::driver::clock::wall;
use crate::statefile::FeedState;
use crate::time::UnixMicros;

/// The most polls in flight to one cluster, of all workers together.
const POLLS_AT_ONCE: usize = 16;

/// The part of each partition to compare.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct Scope {
    pub start: Start,
    /// Above 0 and at most 1.
    pub share: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum Start {
    First,
    /// The first message that upstream appended at or after this time.
    Since(UnixMicros),
    /// This many offsets below the saved position.
    Tail(u64),
}

/// The saved entries of each topic, by partition.
pub(in crate::cli) type Saved = BTreeMap<TopicPlan, BTreeMap<u32, FeedState>>;

/// What one worker does at a time.
#[derive(Clone, Copy)]
pub(super) enum Job<'a> {
    Compare(&'a FeedState),
    /// The partitions of a topic that have no entry.
    Unsaved(&'a TopicPlan, Option<&'a BTreeMap<u32, FeedState>>),
}

impl<'a> Job<'a> {
    pub fn all(topic: &'a TopicPlan, saved: &'a Saved) -> impl Iterator<Item = Job<'a>> {
        let entries = saved.get(topic);
        let compared = entries.into_iter().flat_map(BTreeMap::values).map(Job::Compare);
        compared.chain([Job::Unsaved(topic, entries)])
    }

    /// The offsets that it advances the progress bar by.
    fn offsets(&self) -> u64 {
        match self {
            Job::Compare(entry) => Span::all(entry).iter().map(Span::len).sum(),
            Job::Unsaved(..) => 0,
        }
    }

    fn outcome(&self, verdict: Verdict) -> Outcome {
        match self {
            Job::Compare(entry) => Outcome::of_entry(entry, verdict),
            Job::Unsaved(topic, _) => Outcome::new(topic, None, verdict),
        }
    }
}

pub(super) struct Reader<'a> {
    pub config: &'a Config,
    pub source: &'a MirrorPlan,
    pub scope: Scope,
    pub bar: &'a ProgressBar,
}

impl Reader<'_> {
    pub fn run(&self, jobs: &[Job<'_>]) -> Vec<Outcome> {
        self.bar.inc_length(jobs.iter().map(Job::offsets).fold(0, u64::saturating_add));
        let compared = jobs.iter().filter(|job| matches!(job, Job::Compare(_))).count();
        let depth = POLLS_AT_ONCE / compared.clamp(1, WORKERS);
        let results =
            in_parallel(self.config, self.source, jobs, async |clusters, job| match job {
                Job::Compare(entry) => Ok(vec![self.partition(clusters, entry, depth).await?]),
                Job::Unsaved(topic, entries) => unsaved(clusters, topic, *entries).await,
            });
        let outcomes = jobs.iter().zip(results).flat_map(|(job, result)| {
            result.unwrap_or_else(|error| vec![job.outcome(Verdict::Failed(error.to_string()))])
        });
        outcomes.collect()
    }

    async fn partition(
        &self,
        clusters: &mut Clusters,
        entry: &FeedState,
        depth: usize,
    ) -> Result<Outcome, ReadError> {
        let FeedState { upstream, downstream, partition, .. } = entry;
        let Clusters { up, down } = clusters;
        let (original, copy) = monoio::join!(up.describe(upstream), down.describe(downstream));
        let (original, copy) = (original?, copy?);
        let (original, copy) = match identify(entry, original.as_deref(), copy.as_deref()) {
            Ok(both) => both,
            Err(verdict) => return Ok(Outcome::of_entry(entry, verdict)),
        };
        let (there, here) = monoio::join!(
            up.go_to(upstream, *partition, original.created_at),
            down.go_to(downstream, *partition, copy.created_at)
        );
        there.and(here)?;
        let options = Options {
            from: self.first_offset(up, entry).await?,
            share: self.scope.share,
            seed: fastrand::u64(..),
            message_bytes: original.size.checked_div(original.messages_count).unwrap_or(u64::MAX),
            upstream_expires: original.may_have_trimmed(*partition, wall()),
            destination_expires: copy.may_have_trimmed(*partition, wall()),
            destination_has_expiry: copy.may_have_removed(Duration::MAX),
        };
        let Some(mut comparison) = Comparison::new(entry, options) else {
            return Ok(Outcome::of_entry(entry, Verdict::NoState));
        };
        self.compare(clusters, entry, &mut comparison, depth).await?;
        let (mut tally, difference) = comparison.finish();
        let held = original.partition(*partition).map_or(0, |row| row.messages_count);
        tally.left_out = held.saturating_sub(tally.compared);
        let verdict = match difference {
            Some(difference) => Verdict::Different(difference),
            None if tally.compared == 0 => Verdict::NothingToCompare,
            None => Verdict::Equal,
        };
        Ok(Outcome { tally, ..Outcome::of_entry(entry, verdict) })
    }

    async fn first_offset(&self, up: &mut Cluster, entry: &FeedState) -> Result<u64, ReadError> {
        match self.scope.start {
            Start::First => Ok(0),
            Start::Tail(offsets) => {
                let end = entry.last.map_or(entry.position, |last| last.offset + 1);
                Ok(end.saturating_sub(offsets))
            }
            Start::Since(time) => {
                let TopicName { stream, topic } = entry.upstream.clone();
                let call = Call::FirstSince { stream, topic, partition: entry.partition, time };
                match up.call(&call).await? {
                    Answer::Offset(Some(offset)) => Ok(offset),
                    _ => Ok(u64::MAX),
                }
            }
        }
    }

    /// Polls both sides at once, and meanwhile compares the replies before. A distant side has up
    /// to `depth` polls in flight.
    async fn compare(
        &self,
        Clusters { up, down }: &mut Clusters,
        entry: &FeedState,
        comparison: &mut Comparison<'_>,
        depth: usize,
    ) -> Result<(), ReadError> {
        let (mut waiting, mut shown, mut tries) = (None::<Aligned>, 0, 0);
        while let Some(Polls { upstream, destination, count }) = comparison.polls() {
            let earlier = waiting.take();
            let forecast = comparison.forecast().take(depth);
            let (ups, downs): (Vec<_>, Vec<_>) =
                forecast.map(|(up, down, count)| ((up, count), (down, count))).unzip();
            let poll = async |cluster: &mut Cluster, topic, from, polls: Vec<_>| match polls[..] {
                [] => cluster.poll(topic, entry.partition, from, count).await,
                _ => cluster.poll_ahead(topic, entry.partition, &polls).await,
            };
            let (originals, copies, compared) = monoio::join!(
                poll(up, &entry.upstream, upstream, ups),
                poll(down, &entry.downstream, destination, downs),
                async move {
                    // Tasks run in order, so the sockets have written both polls after this one.
                    monoio::spawn(async {}).await;
                    earlier.map(Aligned::compare).unwrap_or_default()
                }
            );
            comparison.handle_compared(compared);
            if comparison.polls().is_none() {
                break;
            }
            match originals.and_then(|originals| Ok((originals, copies?))) {
                Err(ReadError::TooLarge(_)) if count > 1 => comparison.handle_too_large(count),
                Err(error) => return Err(error),
                Ok((originals, copies)) => match comparison.handle_replies(&originals, &copies) {
                    Ok(aligned) => (waiting, tries) = (aligned, 0),
                    Err(why) if tries + 1 == TRIES => return Err(ReadError::Refused(why)),
                    Err(_) => tries += 1,
                },
            }
            let before = std::mem::replace(&mut shown, comparison.progress());
            self.bar.inc(shown - before);
        }
        assert!(waiting.is_none(), "a comparison ends after its last messages are compared");
        Ok(())
    }
}

/// Both topics, if they are the ones that the entry belongs to.
fn identify<'a>(
    entry: &FeedState,
    original: Option<&'a TopicInfo>,
    copy: Option<&'a TopicInfo>,
) -> Result<(&'a TopicInfo, &'a TopicInfo), Verdict> {
    let check = |side: &str, info: Option<&'a TopicInfo>, created_at: u64| {
        let why = match info {
            None => "does not exist".to_owned(),
            Some(info) if info.created_at != created_at => {
                let [now, then] = [info.created_at, created_at].map(UnixMicros);
                format!("was created {now}, and the position belongs to one created {then}")
            }
            Some(info) if entry.partition >= info.partitions_count => {
                format!("has only {} partitions", info.partitions_count)
            }
            Some(info) => return Ok(info),
        };
        Err(Verdict::Different(Difference::of_topic(format!("the {side} topic {why}"))))
    };
    if original.is_none() {
        return Err(Verdict::UpstreamDeleted);
    }
    let original = check("upstream", original, entry.upstream_created_at)?;
    Ok((original, check("destination", copy, entry.downstream_created_at)?))
}

/// The upstream partitions without an entry. Their copy has not begun, or its state is lost.
async fn unsaved(
    Clusters { up, down }: &mut Clusters,
    topic: &TopicPlan,
    entries: Option<&BTreeMap<u32, FeedState>>,
) -> Result<Vec<Outcome>, ReadError> {
    let Some(original) = up.describe(&topic.upstream).await? else {
        let missing = || Outcome::new(topic, None, Verdict::UpstreamDeleted);
        return Ok(entries.is_none().then(missing).into_iter().collect());
    };
    let mut outcomes = Vec::new();
    let is_unsaved = |id: &u32| entries.is_none_or(|entries| !entries.contains_key(id));
    for partition in (0..original.partitions_count).filter(is_unsaved) {
        let mut end = 0;
        let copy = down.describe(&topic.downstream).await?;
        if let Some(copy) = copy.filter(|copy| partition < copy.partitions_count) {
            down.go_to(&topic.downstream, partition, copy.created_at).await?;
            end = down.end(&topic.downstream, partition).await?;
        }
        let not_yet_copied = original.partition(partition).map_or(0, |row| row.messages_count);
        outcomes.push(match end {
            0 => Outcome {
                tally: Tally { not_yet_copied, left_out: not_yet_copied, ..Tally::default() },
                ..Outcome::new(topic, Some(partition), Verdict::NotStarted)
            },
            _ => Outcome::new(topic, Some(partition), Verdict::NoState),
        });
    }
    Ok(outcomes)
}
