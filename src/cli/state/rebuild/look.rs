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
use crate::ingest::history::{end_of_empty_reply, end_of_last_poll};
use crate::ingest::holes::LastBelow;
use crate::shard::cluster::nodes::Nodes;
use crate::shard::driver::link::Link;
use crate::shard::driver::resolve::{Resolver, ResolverThread};
use crate::shard::driver::runtime::{IoDriver, Runtimes};
use crate::shard::event::{Failure, RequestError};
use crate::shard::pipeline::conns::look_up;
use crate::shard::rebuild::entry::Identity;
use crate::shard::rebuild::{Counted, LARGEST_REPLY, ReadRequest, Search, Side, Step, Verdict};
use crate::statefile::FeedState;

/// The pause before a request is retried.
const LOOK_AGAIN: Duration = Duration::from_millis(250);
/// The interval between progress lines of a long search.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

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
    /// What came of the search.
    Verdict(Identity, Verdict, Upstream),
}

/// What the search has shown of the upstream log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Upstream {
    /// The offset at which it begins, if that was read.
    pub earliest: Option<u64>,
    /// See [`Search::unmapped`].
    pub unmapped: u64,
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
    with_links(config, source, async |links| {
        let mut found = topics::discover(config, source, &mut links.up, &mut links.down).await?;
        let copies = found.copies.into_iter().map(|(topic, _)| topic);
        found.plan.topics.extend(copies.filter(|it| named == Some(&*it.upstream.to_string())));
        Ok(found.plan)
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
    let failed = |error: io::Error| format!("no way to the clusters: {error}");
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
        let Some(down) = down else {
            if wanted.skips_new && wanted.saved.iter().all(|it| it.upstream != topic.upstream) {
                return Ok(());
            }
            let to_do = "restore it; or forget the positions with `tidegate state reset` and let \
                         the copy begin anew";
            looked.push(missing(&topic.downstream, &source.to.key, to_do));
            return Ok(());
        };
        let partitions: Vec<u32> = match only {
            _ if !wanted.accept.is_empty() => wanted.accept.keys().copied().collect(),
            Some(only) => vec![only],
            None => (0..up.partitions_count).collect(),
        };
        for partition in partitions {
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
        if partition >= down.partitions_count {
            // The daemon creates the partition when it starts.
            return Ok(Answer::Verdict(identity, Verdict::Empty, Upstream::default()));
        }
        let counted =
            Counted { upstream: messages(up, partition), destination: messages(down, partition) };
        self.go_to_authority(&topic.downstream, partition, down.created_at).await?;
        let saved = wanted.saved.iter().find(|saved| identity.is_of(saved));
        let mut search = Search::new(accept, counted, saved.map(FeedState::map));
        let verdict = self.search(wanted, topic, partition, &mut search).await?;
        let earliest = match verdict {
            Verdict::Empty | Verdict::Found { .. } => None,
            _ => self.earliest(&topic.upstream, partition).await,
        };
        Ok(Answer::Verdict(identity, verdict, Upstream { earliest, unmapped: search.unmapped() }))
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

    /// Where the upstream log begins. Only the report depends on it, so a failure is no error.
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
            _ => Err(RequestError::Failed(Failure::Malformed("another kind of reply".into()))),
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
            Ok(_) => return Err(format!("cluster {}: another kind of reply", to.key)),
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

fn refusal(error: &RequestError) -> Option<ServerError> {
    let RequestError::Failed(Failure::Refused(code)) = *error else { return None };
    Some(ServerError { code })
}

fn messages(info: &TopicInfo, partition: u32) -> u64 {
    info.partition(partition).map_or(0, |row| row.messages_count)
}
