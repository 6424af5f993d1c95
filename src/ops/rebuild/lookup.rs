//! Reads both clusters for a rebuild. It performs the polls that each [`Search`] requests, for many
//! partitions side by side, and leaves every decision to that search.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

use crate::batch::TopicName;
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::control::mirror::provision::mark;
use crate::iggy_client::admin::{
    AdminError, ClusterAdmin, MAX_IN_FLIGHT, PartitionClient, try_side_by_side,
};
use crate::iggy_wire::{PollFrom, Polled, Record, Request, TopicInfo, Verify};
use crate::ingest::iggy::fingerprint::{end_of_last_poll, fingerprint, is_from_deleted_topic};
use crate::ingest::iggy::holes::LastBelow;
use crate::ops::clusters::{MirrorClusters, with_clusters};
use crate::ops::rebuild::search::agreement::{Agreement, PartitionEvidence, agreed};
use crate::ops::rebuild::search::entry::Identity;
use crate::ops::rebuild::search::reverse::reversed;
use crate::ops::rebuild::search::{Counted, ReadRequest, Refusal, Search, Side, Step, Verdict};
use crate::ops::state::forget::EntrySelection;
use crate::ops::{text, topics};
use crate::os::clock::wall;
use crate::statefile::{FeedState, LastMessage};
use crate::time::UnixMicros;

/// The pause before a request is retried.
const LOOK_AGAIN: Duration = Duration::from_millis(250);
/// The interval between progress lines of a long search.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// The largest reply with the message before a new position. A larger one may have been skipped.
pub(super) const ANCHOR_REPLY: u64 = 1 << 20;

/// The partitions to search, and what is known of them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LookupRequest<'a> {
    pub source: &'a MirrorPlan,
    /// `None` selects the whole source.
    pub selection: Option<EntrySelection<'a>>,
    /// The next upstream offset by partition, as given by the operator. If any is given, only these
    /// partitions are examined.
    pub accept: &'a BTreeMap<u32, u64>,
    /// The newest entry of every partition.
    pub saved: &'a [FeedState],
    /// A topic without a destination and without a saved position is left to the next start.
    pub skips_new: bool,
    /// Progress is not reported.
    pub quiet: bool,
}

/// The result for one partition, or for a topic of which no partition can be examined.
#[derive(Debug)]
pub(crate) struct PartitionLookup {
    /// Index into the source's topics.
    pub topic: usize,
    pub partition: Option<u32>,
    pub answer: LookupAnswer,
}

/// The result of querying the clusters.
#[derive(Debug)]
pub(crate) enum LookupAnswer {
    /// A topic or partition is missing. Holds the description and the advice.
    Missing(String, &'static str),
    /// Upstream does not have the topic. Holds the destination's partition count, if it has it.
    NoUpstreamTopic(Option<u32>),
    /// A former upstream no longer has the topic or the partition of this entry.
    Absent(Box<FeedState>),
    /// A former destination no longer has the discovered topic or the partition of this entry.
    Deleted(Box<FeedState>),
    Searched(Box<Searched>),
}

/// What came of the search in one partition.
#[derive(Debug)]
pub(crate) struct Searched {
    pub identity: Identity,
    pub verdict: Verdict,
    pub evidence: PartitionEvidence,
    /// The saved entry of the opposite direction, and that entry turned around.
    pub reversed: Option<(FeedState, FeedState)>,
    /// What `--accept-tail auto` accepts.
    pub agreement: Option<Agreement>,
    /// The upstream message before the offset that is named or agreed.
    pub before: Option<LastMessage>,
}

/// One partition to examine, with the lookups of its topics.
#[derive(Clone, Copy)]
struct PartitionPair<'a> {
    /// Index into the source's topics.
    topic: usize,
    partition: u32,
    up: &'a TopicInfo,
    down: &'a TopicInfo,
}

/// What there is to do for a partition, or for a whole topic.
enum Examination<'a> {
    /// The lookups alone have the result.
    Done(PartitionLookup),
    Search(PartitionPair<'a>),
}

/// The logs of one partition on both clusters.
struct PartitionLogs<'a> {
    up: PartitionClient<'a>,
    /// At a node that shows the true end.
    down: PartitionClient<'a>,
    pair: PartitionPair<'a>,
}

/// The source with the topics that its patterns match. A skipped copy counts only if it is `named`,
/// because a rebuild turns it around.
pub(crate) fn with_discovered(
    config: &Config,
    source: &MirrorPlan,
    named: Option<&str>,
) -> Result<MirrorPlan, String> {
    let mut found = discover(config, source)?;
    let copies = found.copies.into_iter().map(|(topic, _)| topic);
    found.plan.topics.extend(copies.filter(|it| named == Some(&*it.upstream.to_string())));
    Ok(found.plan)
}

pub(crate) fn discover(
    config: &Config,
    source: &MirrorPlan,
) -> Result<topics::DiscoveredTopics, String> {
    with_both(config, source, async |clusters| topics::discover(config, source, clusters).await)
}

/// Examines the selected partitions. Fails on a cluster error.
pub(crate) fn look_up(
    config: &Config,
    wanted: LookupRequest<'_>,
) -> Result<Vec<PartitionLookup>, String> {
    with_both(config, wanted.source, async |clusters| {
        let MirrorClusters { up, down } = clusters;
        // A send of a daemon that has just died may still be appended.
        let several = down.nodes().await?.are_several();
        monoio::time::sleep(wanted.source.to.settle.among(several)).await;
        let selected = wanted.source.topics.iter().enumerate().filter(|(_, topic)| {
            wanted.selection.is_none_or(|selection| selection.names(&topic.upstream))
        });
        let lookups = try_side_by_side(selected, async |(index, topic)| {
            let both = monoio::join!(up.topic(&topic.upstream), down.topic(&topic.downstream));
            Ok((index, both.0?, both.1?))
        });
        let lookups = lookups.await?;
        let all = lookups
            .iter()
            .flat_map(|(index, up, down)| examinations(wanted, *index, up.as_ref(), down.as_ref()));
        let reported_at = Cell::new(Instant::now());
        // A search keeps whole replies, so only some run at once.
        let searches = Semaphore::new(MAX_IN_FLIGHT);
        try_side_by_side(all, async |examination| match examination {
            Examination::Done(looked) => Ok(looked),
            Examination::Search(pair) => {
                let _turn = searches.acquire().await;
                let answer = search_partition(clusters, wanted, pair, &reported_at).await?;
                Ok(PartitionLookup { topic: pair.topic, partition: Some(pair.partition), answer })
            }
        })
        .await
    })
}

/// The current end offsets of these destination partitions.
pub(crate) fn ends(
    config: &Config,
    source: &MirrorPlan,
    of: &[(TopicName, u32)],
) -> Result<Vec<u64>, String> {
    with_both(config, source, async |MirrorClusters { down, .. }: &MirrorClusters| {
        let names: BTreeSet<&TopicName> = of.iter().map(|(name, _)| name).collect();
        let infos = try_side_by_side(names, async |name| Ok((name, down.topic(name).await?)));
        let infos: BTreeMap<_, _> = infos.await?.into_iter().collect();
        try_side_by_side(of, async |(name, partition)| {
            let log = match &infos[name] {
                Some(info) => down
                    .partition_to_continue(name, *partition, info.created_at)
                    .await?
                    .with_sizes_of(info),
                None => down.partition_at_any_node(name, *partition),
            };
            stored_end(&log).await
        })
        .await
    })
}

/// Removes the marks by which these upstream topics are copies of their destinations. A rebuild
/// confirms the direction, so that a failback is not refused as an echo.
pub(crate) fn turn_around(
    config: &Config,
    source: &MirrorPlan,
    topics: &BTreeSet<(&TopicName, &TopicName)>,
) -> Result<(), String> {
    let remove = async |MirrorClusters { up, .. }: &MirrorClusters| {
        try_side_by_side(topics, async |(upstream, downstream)| {
            let groups = match up.groups(upstream).await {
                Err(error) if error.is_unavailable() => return Err(error),
                // Marks that cannot be listed do not stop the daemon either.
                groups => groups.unwrap_or_default(),
            };
            let origins = mark::origins(groups.iter().map(|group| &*group.name));
            for origin in origins.iter().filter(|origin| origin.has_name(downstream)) {
                let TopicName { stream, topic } = (*upstream).clone();
                let delete = Request::DeleteGroup { stream, topic, group: origin.group().into() };
                up.call(&delete).await.map_err(|AdminError { cluster, cause }| {
                    let why = format!(
                        "it did not delete the consumer group {:?}, which marks {upstream} as a \
                         copy ({cause})",
                        origin.group()
                    );
                    AdminError::unavailable(&cluster, why)
                })?;
            }
            Ok(())
        })
        .await
    };
    let removed = with_both(config, source, remove).map(drop);
    removed.map_err(|why| format!("{why}; no position was changed; run the command again"))
}

fn with_both<T>(
    config: &Config,
    source: &MirrorPlan,
    work: impl AsyncFnOnce(&MirrorClusters) -> Result<T, AdminError>,
) -> Result<T, String> {
    with_clusters(config, source, work).map_err(|error| error.to_string())
}

/// Lists what a rebuild must examine for the source's topic number `index`. `up` and `down`
/// describe that topic on each cluster, and are `None` where it does not exist.
fn examinations<'a>(
    wanted: LookupRequest<'_>,
    index: usize,
    up: Option<&'a TopicInfo>,
    down: Option<&'a TopicInfo>,
) -> Vec<Examination<'a>> {
    let source = wanted.source;
    let topic = &wanted.source.topics[index];
    let only = wanted.selection.and_then(|selection| selection.partition);
    let whole_topic =
        |answer| Examination::Done(PartitionLookup { topic: index, partition: only, answer });
    let Some(up) = up else {
        let partitions = down.map(|down| down.partitions_count);
        return vec![whole_topic(LookupAnswer::NoUpstreamTopic(partitions))];
    };
    let count = down.map_or(0, |down| down.partitions_count);
    let is_absent = |old: &&FeedState| {
        (&old.downstream, &old.upstream) == (&topic.upstream, &topic.downstream)
            && old.is_reversed(up.created_at)
            && old.partition >= count.min(up.partitions_count)
            && only.is_none_or(|only| only == old.partition)
            && wanted.accept.is_empty()
    };
    let absent: Vec<&FeedState> = wanted.saved.iter().filter(is_absent).collect();
    let mut all = Vec::from_iter(absent.iter().map(|&old| {
        Examination::Done(PartitionLookup {
            topic: index,
            partition: Some(old.partition),
            answer: match old.partition < up.partitions_count {
                true => LookupAnswer::Absent(Box::new(old.clone())),
                false => LookupAnswer::Deleted(Box::new(old.clone())),
            },
        })
    }));
    let Some(down) = down else {
        let is_new = wanted.saved.iter().all(|it| it.upstream != topic.upstream);
        if (wanted.skips_new && is_new) || !absent.is_empty() {
            return all;
        }
        let to_do = "restore it; or forget the positions with `tidegate state reset` and let \
                the copy start over";
        let why = format!("{} does not exist on cluster {}", topic.downstream, source.to.key);
        all.push(whole_topic(LookupAnswer::Missing(why, to_do)));
        return all;
    };
    let partitions: Vec<u32> = match only {
        _ if !wanted.accept.is_empty() => wanted.accept.keys().copied().collect(),
        Some(only) => vec![only],
        None => (0..up.partitions_count).collect(),
    };
    let is_there = |id: &u32| absent.iter().all(|old| old.partition != *id);
    for partition in partitions.into_iter().filter(is_there) {
        all.push(if partition >= up.partitions_count {
            let name = &topic.upstream;
            let has = up.partitions_count;
            let why =
                format!("{name} on {} has {has} partitions, numbered from 0", source.from.key);
            let answer = LookupAnswer::Missing(why, "name one of those");
            Examination::Done(PartitionLookup { topic: index, partition: Some(partition), answer })
        } else {
            Examination::Search(PartitionPair { topic: index, partition, up, down })
        });
    }
    all
}

/// `reported_at` is the time of the latest progress line of any search.
async fn search_partition(
    clusters: &MirrorClusters,
    wanted: LookupRequest<'_>,
    pair: PartitionPair<'_>,
    reported_at: &Cell<Instant>,
) -> Result<LookupAnswer, AdminError> {
    let PartitionPair { partition, up, down, .. } = pair;
    let topic: &TopicPlan = &wanted.source.topics[pair.topic];
    let identity = identity_of(topic, &pair);
    let accept = wanted.accept.get(&partition).copied();
    if partition >= down.partitions_count && accept.is_some() {
        let name = &topic.downstream;
        let to = &wanted.source.to.key;
        let why = format!("{name} on {to} has {} partitions", down.partitions_count);
        return Ok(LookupAnswer::Missing(why, "add the partition there first"));
    }
    let verdict = Verdict::Empty;
    let evidence = PartitionEvidence::default();
    let mut it =
        Searched { identity, verdict, evidence, reversed: None, agreement: None, before: None };
    if partition >= down.partitions_count {
        // The daemon creates the partition when it starts.
        return Ok(LookupAnswer::Searched(Box::new(it)));
    }
    let counted =
        Counted { upstream: messages(up, partition), destination: messages(down, partition) };
    let copies = clusters.down.partition_to_continue(&topic.downstream, partition, down.created_at);
    let logs = PartitionLogs {
        up: clusters.up.partition(&topic.upstream, partition, up).await?,
        down: copies.await?.with_sizes_of(down),
        pair,
    };
    let own = wanted.saved.iter().find(|saved| it.identity.is_of(saved));
    let old = wanted.saved.iter().find(|old| own.is_none() && it.identity.reverses(old));
    let turned = old.map(|old| reversed(old, wall().0));
    let saved = turned.as_ref().or(own);
    let map = saved.filter(|saved| it.identity.is_of(saved)).map(FeedState::map);
    let mut search = Search::new(accept, counted, map);
    let progress = |read, end| {
        if !wanted.quiet && reported_at.get().elapsed() >= PROGRESS_EVERY {
            reported_at.set(Instant::now());
            let name = &topic.upstream;
            text::complain(&format!("{name} partition {partition}: read {read} of {end}"));
        }
    };
    it.verdict = logs.search(&mut search, &progress).await?;
    // If the destination is ahead of a new upstream, its last messages are not there. Two copies of
    // one topic often have the same offsets, so the old map may still show where they part.
    let former =
        wanted.saved.iter().find(|old| saved.is_none() && it.identity.had_other_upstream(old));
    if let (Some(former), Verdict::Refused(Refusal::Nowhere { .. })) = (former, &it.verdict) {
        let mut second = Search::new(accept, counted, Some(former.map()));
        let verdict = logs.search(&mut second, &progress).await?;
        if matches!(verdict, Verdict::Refused(Refusal::Forked { .. } | Refusal::Mingled { .. })) {
            it.verdict = verdict;
            search = second;
        }
    }
    it.evidence.is_reversed = turned.is_some();
    it.evidence.unmapped = search.unmapped();
    it.evidence.common_end = search.common_end();
    if !matches!(it.verdict, Verdict::Found { .. }) {
        logs.gather(&mut it, saved.or(former), down).await?;
    }
    it.reversed = old.cloned().zip(turned);
    Ok(LookupAnswer::Searched(Box::new(it)))
}

fn identity_of(topic: &TopicPlan, pair: &PartitionPair<'_>) -> Identity {
    Identity {
        upstream: topic.upstream.clone(),
        downstream: topic.downstream.clone(),
        partition: pair.partition,
        upstream_created_at: pair.up.created_at,
        downstream_created_at: pair.down.created_at,
    }
}

impl PartitionLogs<'_> {
    /// `progress` gets how much of the log is read, and its end.
    async fn search(
        &self,
        search: &mut Search,
        progress: impl Fn(u64, u64),
    ) -> Result<Verdict, AdminError> {
        let mut ask = search.ask();
        loop {
            let ReadRequest { side, from, count, limit } = ask;
            let log = if side == Side::Upstream { &self.up } else { &self.down };
            let step = match log.poll_once(from, count, limit).await {
                Ok(polled)
                    if from == PollFrom::Last && self.has_deleted_messages(side, &polled) =>
                {
                    search.again("the server still returns the messages of a deleted topic".into())
                }
                Ok(polled) => search.polled(&polled),
                Err(error) => search.failed(error.failure().ok_or_else(|| error.clone())?),
            };
            ask = match step {
                Step::Ask(next) => next,
                Step::AskAgain(next) => {
                    monoio::time::sleep(LOOK_AGAIN).await;
                    next
                }
                Step::Done(verdict) => return Ok(verdict),
            };
            if let Some((read, end)) = search.progress() {
                progress(read, end);
            }
        }
    }

    fn has_deleted_messages(&self, side: Side, polled: &Polled) -> bool {
        let topic = if side == Side::Upstream { self.pair.up } else { self.pair.down };
        let row = topic.partition(self.pair.partition);
        polled.count > 0 && row.is_some_and(|row| is_from_deleted_topic(polled, row))
    }

    /// Reads what else can tell the position, where the search has found no single place.
    async fn gather(
        &self,
        it: &mut Searched,
        saved: Option<&FeedState>,
        down: &TopicInfo,
    ) -> Result<(), AdminError> {
        let Searched { identity, verdict, evidence: seen, .. } = it;
        if matches!(verdict, Verdict::Refused(Refusal::NoAnswer { .. })) {
            return Ok(());
        }
        // Without the start of the log, what depends on it is refused or left unsaid.
        seen.earliest = self.up.log_start().await.ok();
        let same = saved.filter(|it| it.upstream_created_at == identity.upstream_created_at);
        let is_named = matches!(verdict, Verdict::Accepted { .. });
        if let Some((same, last)) = same.filter(|_| !is_named).and_then(|it| Some((it, it.last?))) {
            let original = message(&self.up, last.offset).await?;
            let is_expired = seen.earliest.is_some_and(|earliest| earliest > last.offset);
            seen.has_changed = original != Some(last) && !is_expired;
            let at = same.map().downstream(last.offset).filter(|_| identity.is_of(same));
            let is_repeated = same.map().unshared().next().is_some();
            if let Some(at) = at.filter(|_| seen.is_reversed || is_repeated) {
                let copy = message(&self.down, at).await?;
                let first = message(&self.down, 0).await?;
                let produced = UnixMicros(last.fingerprint.origin_timestamp);
                seen.has_last =
                    original == Some(last) && copy == Some(LastMessage { offset: at, ..last });
                seen.is_trimmed = down.may_have_removed_since(produced, wall())
                    && first.is_none_or(|first| first.offset > at)
                    && stored_end(&self.down).await? > at;
            }
        }
        it.agreement = agreed(verdict, identity, saved, seen);
        let position = match *verdict {
            Verdict::Accepted { position, .. } => Some(position),
            _ => it.agreement.map(|agreement| agreement.position),
        };
        if let Some(offset) = position.and_then(|position| position.checked_sub(1)) {
            it.before = self.anchor(offset).await;
        }
        Ok(())
    }

    /// The upstream message at `offset`, if it is sound and small enough to be read at each start.
    async fn anchor(&self, offset: u64) -> Option<LastMessage> {
        let polled = self.up.poll_once(PollFrom::Offset(offset), 1, ANCHOR_REPLY).await.ok()?;
        first_message(&polled.scan(Verify::Full).ok()?).filter(|message| message.offset == offset)
    }
}

/// The first message of a partition from `offset` on.
async fn message(
    log: &PartitionClient<'_>,
    offset: u64,
) -> Result<Option<LastMessage>, AdminError> {
    let from = if offset == 0 { PollFrom::First } else { PollFrom::Offset(offset) };
    Ok(first_message(log.message_at(from).await?.as_slice()))
}

/// The offset after the last message. After a crash the server may report a higher end.
async fn stored_end(log: &PartitionClient<'_>) -> Result<u64, AdminError> {
    let last = log.poll(PollFrom::Last, 1).await?;
    let records = log.records(&last)?;
    let end = end_of_last_poll(&last, &records);
    let mut search = LastBelow::new(if records.is_empty() { end } else { 0 }, 0);
    while let Some(offset) = search.probe() {
        let found = log.message_at(PollFrom::Offset(offset)).await?;
        let handled = search.handle_reply(found.as_ref().map(Record::first_offset));
        handled.map_err(|why| AdminError::malformed(log.cluster(), why))?;
    }
    Ok(search.end().unwrap_or(end))
}

fn first_message(records: &[Record]) -> Option<LastMessage> {
    let message = records.iter().flat_map(Record::messages).next()?;
    Some(LastMessage { offset: message.offset, fingerprint: fingerprint(&message) })
}

fn messages(info: &TopicInfo, partition: u32) -> u64 {
    info.partition(partition).map_or(0, |row| row.messages_count)
}
