//! Performs the requests of the rebuild searches on both clusters. It decides nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::batch::TopicName;
use crate::cli::authority::{AuthoritySearch, NodeLinks};
use crate::cli::state::forget::Selection;
use crate::cli::{report, topics};
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::control::provision::mark;
use crate::iggy_wire::management::{self, Call};
use crate::iggy_wire::{PollFrom, Polled, Record, Reply, Request, ServerError, TopicInfo, Verify};
use crate::ingest::history::{end_of_empty_reply, end_of_last_poll, fingerprint};
use crate::ingest::holes::LastBelow;
use crate::shard::cluster::nodes::Nodes;
use crate::shard::driver::clock::wall;
use crate::shard::driver::link::Link;
use crate::shard::driver::resolve::{Resolver, ResolverThread};
use crate::shard::driver::runtime::{IoDriver, Runtimes};
use crate::shard::event::{Failure, RequestError};
use crate::shard::pipeline::conns::look_up;
use crate::shard::rebuild::agreement::{Agreement, Evidence, agreed};
use crate::shard::rebuild::entry::Identity;
use crate::shard::rebuild::reverse::reversed;
use crate::shard::rebuild::{
    Counted, LARGEST_REPLY, ReadRequest, Refusal, Search, Side, Step, Verdict,
};
use crate::statefile::{FeedState, LastMessage};
use crate::time::UnixMicros;

/// The pause before a request is retried.
const LOOK_AGAIN: Duration = Duration::from_millis(250);
/// The interval between progress lines of a long search.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// The largest reply with the message before a new position. A larger one may have been skipped.
const ANCHOR_REPLY: u64 = 1 << 20;

/// The partitions to search, and what is known of them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted<'a> {
    pub source: &'a MirrorPlan,
    /// `None` selects the whole source.
    pub selection: Option<Selection<'a>>,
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
pub(super) struct Looked {
    /// Index into the source's topics.
    pub topic: usize,
    pub partition: Option<u32>,
    pub answer: Answer,
}

/// The result of querying the clusters.
#[derive(Debug)]
pub(super) enum Answer {
    /// A topic or partition is missing. Holds the description and the advice.
    Missing(String, &'static str),
    /// A former upstream no longer has the topic or the partition of this entry.
    Absent(Box<FeedState>),
    /// A former destination no longer has the discovered topic of this entry.
    Deleted(Box<FeedState>),
    Searched(Box<Searched>),
}

/// What came of the search in one partition.
#[derive(Debug)]
pub(super) struct Searched {
    pub identity: Identity,
    pub verdict: Verdict,
    pub evidence: Evidence,
    /// The saved entry of the opposite direction, and that entry turned around.
    pub reversed: Option<(FeedState, FeedState)>,
    /// What `--accept-tail auto` accepts.
    pub agreement: Option<Agreement>,
    /// The upstream message before the offset that is named or agreed.
    pub before: Option<LastMessage>,
}

/// The connections to both clusters of a source.
struct Links<'a> {
    source: &'a MirrorPlan,
    up: Link,
    down: Link,
    /// The destination node that is read for the current partition. A single server needs none.
    authority: Option<Arc<str>>,
    nodes: NodeLinks,
}

/// The source with the topics that its patterns match. A skipped copy counts only if it is `named`,
/// because a rebuild turns it around.
pub(super) fn with_discovered(
    config: &Config,
    source: &MirrorPlan,
    named: Option<&str>,
) -> Result<MirrorPlan, String> {
    let mut found = discover(config, source)?;
    let copies = found.copies.into_iter().map(|(topic, _)| topic);
    found.plan.topics.extend(copies.filter(|it| named == Some(&*it.upstream.to_string())));
    Ok(found.plan)
}

pub(super) fn discover(config: &Config, source: &MirrorPlan) -> Result<topics::Topics, String> {
    with_links(config, source, async |links| {
        topics::discover(config, source, &mut links.up, &mut links.down).await
    })
}

/// Examines the selected partitions one by one. Fails on a cluster error.
pub(super) fn look(config: &Config, wanted: Wanted<'_>) -> Result<Vec<Looked>, String> {
    with_links(config, wanted.source, async |links| {
        // A send of a daemon that has just died may still be appended.
        let several = links.nodes().await?.are_several();
        monoio::time::sleep(wanted.source.to.settle.among(several)).await;
        let mut looked = Vec::new();
        for (index, topic) in wanted.source.topics.iter().enumerate() {
            if wanted.selection.is_none_or(|selection| selection.names(&topic.upstream)) {
                links.topic(wanted, index, topic, &mut looked).await?;
            }
        }
        Ok(looked)
    })
}

/// The current end offsets of these destination partitions.
pub(super) fn ends(
    config: &Config,
    source: &MirrorPlan,
    of: &[(TopicName, u32)],
) -> Result<Vec<u64>, String> {
    with_links(config, source, async |links| {
        let mut ends = Vec::new();
        for (topic, partition) in of {
            if let Some(down) = links.describe(Side::Destination, topic).await? {
                links.go_to_authority(topic, *partition, down.created_at).await?;
            }
            ends.push(links.destination_end(topic, *partition).await?);
        }
        Ok(ends)
    })
}

/// Removes the marks by which these upstream topics are copies of their destinations. A rebuild
/// confirms the direction, so that a failback is not refused as an echo.
pub(super) fn turn_around(
    config: &Config,
    source: &MirrorPlan,
    topics: &BTreeSet<(&TopicName, &TopicName)>,
) -> Result<(), String> {
    with_links(config, source, async |links| {
        for (upstream, downstream) in topics {
            let (stream, topic) = (&upstream.stream, &upstream.topic);
            let list = Call::Groups { stream: stream.clone(), topic: topic.clone() };
            // Marks that cannot be listed do not stop the daemon either.
            let Ok(management::Answer::Groups(groups)) = links.up.call(&list).await else {
                continue;
            };
            let origins = mark::origins(groups.iter().map(|group| &*group.name));
            for origin in origins.iter().filter(|origin| origin.has_name(downstream)) {
                let (stream, topic, group) = (stream.clone(), topic.clone(), origin.group().into());
                let delete = Call::DeleteGroup { stream, topic, group };
                // A follower refuses the first attempt, and the link moves to the leader.
                if links.up.call(&delete).await.is_err() && links.up.call(&delete).await.is_err() {
                    return Err(format!(
                        "cluster {} did not delete the consumer group {:?}, which marks {upstream} \
                         as a copy; no position was changed; run the command again",
                        source.from.key,
                        origin.group()
                    ));
                }
            }
        }
        Ok(())
    })
}

fn with_links<T>(
    config: &Config,
    source: &MirrorPlan,
    work: impl AsyncFnOnce(&mut Links<'_>) -> Result<T, String>,
) -> Result<T, String> {
    let failed = |error: io::Error| format!("cannot connect to the clusters: {error}");
    let (mut runtime, _) = Runtimes::new(IoDriver::Epoll).build().map_err(failed)?;
    runtime.block_on(async {
        let resolver = ResolverThread::for_clusters(&config.access);
        let resolver = resolver.and_then(Resolver::new).map_err(failed)?;
        let up = Link::new(source.from.clone(), resolver.clone());
        let down = Link::new(source.to.clone(), resolver.clone());
        let nodes = NodeLinks::new(source.to.clone(), resolver);
        let mut links = Links { source, up, down, authority: None, nodes };
        let done = work(&mut links).await;
        links.nodes.close().await;
        links.up.close().await;
        links.down.close().await;
        done
    })
}

impl Links<'_> {
    async fn topic(
        &mut self,
        wanted: Wanted<'_>,
        index: usize,
        topic: &TopicPlan,
        looked: &mut Vec<Looked>,
    ) -> Result<(), String> {
        let source = wanted.source;
        let up = self.describe(Side::Upstream, &topic.upstream).await?;
        let down = self.describe(Side::Destination, &topic.downstream).await?;
        let only = wanted.selection.and_then(|selection| selection.partition);
        let missing = |name: &TopicName, key: &str, to_do| Looked {
            topic: index,
            partition: only,
            answer: Answer::Missing(format!("{name} does not exist on cluster {key}"), to_do),
        };
        let Some(up) = up else {
            let to_do = "restore it, or correct include";
            looked.push(missing(&topic.upstream, &source.from.key, to_do));
            return Ok(());
        };
        let count = down.as_ref().map_or(0, |down| down.partitions_count);
        let is_absent = |old: &&FeedState| {
            (&old.downstream, &old.upstream) == (&topic.upstream, &topic.downstream)
                && old.is_reversed(up.created_at)
                && old.partition >= count
                && only.is_none_or(|only| only == old.partition)
                && wanted.accept.is_empty()
        };
        let absent: Vec<&FeedState> = wanted.saved.iter().filter(is_absent).collect();
        looked.extend(absent.iter().map(|&old| Looked {
            topic: index,
            partition: Some(old.partition),
            answer: Answer::Absent(Box::new(old.clone())),
        }));
        let Some(down) = down else {
            let is_new = wanted.saved.iter().all(|it| it.upstream != topic.upstream);
            if (wanted.skips_new && is_new) || !absent.is_empty() {
                return Ok(());
            }
            let to_do = "restore it; or forget the positions with `tidegate state reset` and let \
                the copy start over";
            looked.push(missing(&topic.downstream, &source.to.key, to_do));
            return Ok(());
        };
        let partitions: Vec<u32> = match only {
            _ if !wanted.accept.is_empty() => wanted.accept.keys().copied().collect(),
            Some(only) => vec![only],
            None => (0..up.partitions_count).collect(),
        };
        let is_there = |id: &u32| absent.iter().all(|old| old.partition != *id);
        for partition in partitions.into_iter().filter(is_there) {
            let answer = if partition >= up.partitions_count {
                let (name, has) = (&topic.upstream, up.partitions_count);
                let why = format!("upstream {name} has {has} partitions, numbered from 0");
                Answer::Missing(why, "name one of those")
            } else {
                self.partition(wanted, topic, partition, &up, &down).await?
            };
            looked.push(Looked { topic: index, partition: Some(partition), answer });
        }
        Ok(())
    }

    async fn partition(
        &mut self,
        wanted: Wanted<'_>,
        topic: &TopicPlan,
        partition: u32,
        up: &TopicInfo,
        down: &TopicInfo,
    ) -> Result<Answer, String> {
        let identity = Identity {
            upstream: topic.upstream.clone(),
            downstream: topic.downstream.clone(),
            partition,
            upstream_created_at: up.created_at,
            downstream_created_at: down.created_at,
        };
        let accept = wanted.accept.get(&partition).copied();
        if partition >= down.partitions_count && accept.is_some() {
            let why = format!("{} has {} partitions", topic.downstream, down.partitions_count);
            return Ok(Answer::Missing(why, "add the partition to the destination first"));
        }
        let (verdict, evidence) = (Verdict::Empty, Evidence::default());
        let mut it =
            Searched { identity, verdict, evidence, reversed: None, agreement: None, before: None };
        if partition >= down.partitions_count {
            // The daemon creates the partition when it starts.
            return Ok(Answer::Searched(Box::new(it)));
        }
        let counted =
            Counted { upstream: messages(up, partition), destination: messages(down, partition) };
        self.go_to_authority(&topic.downstream, partition, down.created_at).await?;
        let own = wanted.saved.iter().find(|saved| it.identity.is_of(saved));
        let old = wanted.saved.iter().find(|old| own.is_none() && it.identity.reverses(old));
        let turned = old.map(|old| reversed(old, wall().0));
        let saved = turned.as_ref().or(own);
        let map = saved.filter(|saved| it.identity.is_of(saved)).map(FeedState::map);
        let mut search = Search::new(accept, counted, map);
        it.verdict = self.search(wanted, topic, partition, &mut search).await?;
        it.evidence.is_reversed = turned.is_some();
        (it.evidence.unmapped, it.evidence.common_end) = (search.unmapped(), search.common_end());
        if !matches!(it.verdict, Verdict::Found { .. }) {
            self.gather(&mut it, saved, down).await?;
        }
        it.reversed = old.cloned().zip(turned);
        Ok(Answer::Searched(Box::new(it)))
    }

    /// Reads what else can tell the position, where the search has found no single place.
    async fn gather(
        &mut self,
        it: &mut Searched,
        saved: Option<&FeedState>,
        down: &TopicInfo,
    ) -> Result<(), String> {
        let Searched { identity, verdict, evidence: seen, .. } = it;
        if matches!(verdict, Verdict::Refused(Refusal::NoAnswer { .. })) {
            return Ok(());
        }
        let Identity { upstream, downstream, partition, .. } = &*identity;
        seen.earliest = self.earliest(upstream, *partition).await;
        let same = saved.filter(|it| it.upstream_created_at == identity.upstream_created_at);
        let is_named = matches!(verdict, Verdict::Accepted { .. });
        if let Some((same, last)) = same.filter(|_| !is_named).and_then(|it| Some((it, it.last?))) {
            let original =
                self.message(Side::Upstream, (upstream, *partition), last.offset).await?;
            let is_expired = seen.earliest.is_some_and(|earliest| earliest > last.offset);
            seen.has_changed = original != Some(last) && !is_expired;
            let at = same.map().downstream(last.offset).filter(|_| identity.is_of(same));
            let is_repeated = same.map().unshared().next().is_some();
            if let Some(at) = at.filter(|_| seen.is_reversed || is_repeated) {
                let place = (downstream, *partition);
                let copy = self.message(Side::Destination, place, at).await?;
                let first = self.message(Side::Destination, place, 0).await?;
                let produced = UnixMicros(last.fingerprint.origin_timestamp);
                seen.has_last =
                    original == Some(last) && copy == Some(LastMessage { offset: at, ..last });
                seen.is_trimmed = down.may_have_removed_since(produced, wall())
                    && first.is_none_or(|first| first.offset > at)
                    && self.destination_end(downstream, *partition).await? > at;
            }
        }
        it.agreement = agreed(verdict, identity, saved, seen);
        let position = match *verdict {
            Verdict::Accepted { position, .. } => Some(position),
            _ => it.agreement.map(|agreement| agreement.position),
        };
        if let Some(offset) = position.and_then(|position| position.checked_sub(1)) {
            it.before = self.anchor(upstream, *partition, offset).await;
        }
        Ok(())
    }

    /// The first message of a partition from `offset` on.
    async fn message(
        &mut self,
        side: Side,
        (name, partition): (&TopicName, u32),
        offset: u64,
    ) -> Result<Option<LastMessage>, String> {
        let from = if offset == 0 { PollFrom::First } else { PollFrom::Offset(offset) };
        let ask = ReadRequest { side, from, count: 1, limit: LARGEST_REPLY };
        let polled = self.poll(ask, name, partition).await;
        let polled = polled.map_err(|error| self.explain(side, error))?;
        let records = polled.scan(Verify::FramingOnly).map_err(|error| error.to_string())?;
        Ok(first_message(&records))
    }

    /// The upstream message at `offset`, if it is sound and small enough to be read at each start.
    async fn anchor(
        &mut self,
        name: &TopicName,
        partition: u32,
        offset: u64,
    ) -> Option<LastMessage> {
        let (side, from) = (Side::Upstream, PollFrom::Offset(offset));
        let ask = ReadRequest { side, from, count: 1, limit: ANCHOR_REPLY };
        let records = self.poll(ask, name, partition).await.ok()?.scan(Verify::Full).ok()?;
        first_message(&records).filter(|message| message.offset == offset)
    }

    /// The offset after the last message. After a crash the server may report a higher end.
    async fn destination_end(&mut self, name: &TopicName, partition: u32) -> Result<u64, String> {
        let mut poll = async |from| {
            let side = Side::Destination;
            let ask = ReadRequest { side, from, count: 1, limit: LARGEST_REPLY };
            let polled = self.poll(ask, name, partition).await;
            let polled = polled.map_err(|error| self.explain(side, error))?;
            let records = polled.scan(Verify::FramingOnly).map_err(|error| error.to_string())?;
            let first = records.first().map(Record::first_offset);
            Ok::<_, String>((first, end_of_last_poll(&polled, &records)))
        };
        let (last, end) = poll(PollFrom::Last).await?;
        let mut search = LastBelow::new(if last.is_none() { end } else { 0 }, 0);
        while let Some(offset) = search.probe() {
            search.handle_reply(poll(PollFrom::Offset(offset)).await?.0)?;
        }
        Ok(search.end().unwrap_or(end))
    }

    /// Where the upstream log begins. Without it, what depends on it is refused or left unsaid.
    async fn earliest(&mut self, name: &TopicName, partition: u32) -> Option<u64> {
        let (side, from) = (Side::Upstream, PollFrom::First);
        let ask = ReadRequest { side, from, count: 1, limit: LARGEST_REPLY };
        let polled = self.poll(ask, name, partition).await.ok()?;
        let records = polled.scan(Verify::FramingOnly).ok()?;
        Some(records.first().map_or_else(|| end_of_empty_reply(&polled), Record::first_offset))
    }

    async fn search(
        &mut self,
        wanted: Wanted<'_>,
        topic: &TopicPlan,
        partition: u32,
        search: &mut Search,
    ) -> Result<Verdict, String> {
        let mut reported_at = Instant::now();
        let mut ask = search.ask();
        loop {
            let name = if ask.side == Side::Upstream { &topic.upstream } else { &topic.downstream };
            let step = match self.poll(ask, name, partition).await {
                Ok(polled) => search.polled(&polled),
                Err(RequestError::Failed(failure)) => search.failed(&failure),
                Err(unreachable) => return Err(self.explain(ask.side, unreachable)),
            };
            ask = match step {
                Step::Ask(next) => next,
                Step::AskAgain(next) => {
                    self.side(next.side).close().await;
                    monoio::time::sleep(LOOK_AGAIN).await;
                    next
                }
                Step::Done(verdict) => return Ok(verdict),
            };
            if let Some((read, end)) = search.progress()
                && !wanted.quiet
                && reported_at.elapsed() >= PROGRESS_EVERY
            {
                reported_at = Instant::now();
                let name = &topic.upstream;
                report::complain(&format!("{name} partition {partition}: read {read} of {end}"));
            }
        }
    }

    async fn poll(
        &mut self,
        ask: ReadRequest,
        name: &TopicName,
        partition: u32,
    ) -> Result<Polled, RequestError> {
        let ReadRequest { side, from, count, limit } = ask;
        let (stream, topic) = (name.stream.clone(), name.topic.clone());
        let poll = Request::Poll { stream, topic, partition, from, count };
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        match self.side(side).ask_within(&poll, limit).await? {
            Reply::Polled(polled) => Ok(polled),
            _ => Err(RequestError::Failed(Failure::Malformed("unexpected reply type".into()))),
        }
    }

    fn side(&mut self, side: Side) -> &mut Link {
        match (side, &self.authority) {
            (Side::Upstream, _) => &mut self.up,
            (Side::Destination, Some(node)) => self.nodes.link(node),
            (Side::Destination, None) => &mut self.down,
        }
    }

    /// Looks up a topic at a configured address.
    async fn describe(
        &mut self,
        side: Side,
        name: &TopicName,
    ) -> Result<Option<TopicInfo>, String> {
        let link = if side == Side::Upstream { &mut self.up } else { &mut self.down };
        match link.ask(&look_up(name)).await {
            Ok(Reply::Topic(info)) => Ok(info),
            Ok(_) => Ok(None),
            Err(error) if refusal(&error).is_some_and(ServerError::is_not_found) => Ok(None),
            Err(error) => Err(self.explain(side, error)),
        }
    }

    /// The destination's nodes. If its server will never tell, they are the configured addresses.
    async fn nodes(&mut self) -> Result<Nodes, String> {
        let to = &self.source.to;
        let roster = match self.down.ask(&Request::ClusterMetadata).await {
            Ok(Reply::Cluster(roster)) => roster,
            Ok(_) => return Err(format!("cluster {}: unexpected reply type", to.key)),
            Err(error) if refusal(&error).is_some_and(|it| !it.is_passing()) => Vec::new(),
            Err(error) => return Err(self.explain(Side::Destination, error)),
        };
        let place =
            self.down.place().ok_or_else(|| format!("cluster {}: not connected", to.key))?;
        Ok(Nodes::new(&to.addresses, &roster, place))
    }

    /// From now on, reads the destination at a node that shows the true end of this partition.
    async fn go_to_authority(
        &mut self,
        topic: &TopicName,
        partition: u32,
        created_at: u64,
    ) -> Result<(), String> {
        self.authority = None;
        let nodes = &self.nodes().await?;
        if nodes.are_several() {
            let start = self.down.place();
            let search = AuthoritySearch { nodes, start, topic, partition, created_at };
            self.authority = Some(self.nodes.authority(search).await?);
        }
        Ok(())
    }

    fn explain(&self, side: Side, error: RequestError) -> String {
        let cluster = if side == Side::Upstream { &self.source.from } else { &self.source.to };
        let why = match error {
            RequestError::Unreachable(error) => error.to_string(),
            RequestError::Failed(failure) => failure.to_string(),
        };
        format!("cluster {}: {why}", cluster.key)
    }
}

fn first_message(records: &[Record]) -> Option<LastMessage> {
    let message = records.iter().flat_map(Record::messages).next()?;
    Some(LastMessage { offset: message.offset, fingerprint: fingerprint(&message) })
}

fn refusal(error: &RequestError) -> Option<ServerError> {
    let RequestError::Failed(Failure::Refused(code)) = *error else { return None };
    Some(ServerError { code })
}

fn messages(info: &TopicInfo, partition: u32) -> u64 {
    info.partition(partition).map_or(0, |row| row.messages_count)
}
