//! Reads the clusters of a mirror for commands: with retries, each partition at the node that shows
//! its true end, and many partitions at once.
#![allow(clippy::disallowed_methods, reason = "an operator's commands, no shard runs")]

use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::authority::{AuthoritySearch, NodeLinks};
use super::read_ahead::{Poll, ReadAhead};
use crate::batch::TopicName;
use crate::config::{ClusterPlan, Config, MirrorPlan};
use crate::fanout::Failure as Refusal;
use crate::iggy_wire::management::{Answer, Call};
use crate::iggy_wire::{
    PollFrom, Polled, Relay, Reply, Request, SendTo, ServerError, TopicInfo, Verify,
};
use crate::ingest::history::end_of_last_poll;
use crate::shard::cluster::nodes::Nodes;
use crate::shard::driver::link::Link;
use crate::shard::driver::resolve::{Resolver, ResolverThread};
use crate::shard::driver::runtime::{IoDriver, Runtimes};
use crate::shard::event::{Failure, RequestError};
use crate::shard::pipeline::conns::look_up;
use crate::shard::rebuild::LARGEST_REPLY;
use crate::status::bottleneck::LONG_PATH;

/// The most threads of [`in_parallel`]. Each has its own connections.
pub(super) const WORKERS: usize = 8;
/// The attempts at one request, and the pause between them.
pub(super) const TRIES: u32 = 3;
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// The limit on a reply to a poll of several messages.
const POLL_LIMIT: u64 = 16 << 20;

/// Why a request has no usable reply. Each text names the cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ReadError {
    /// The cluster does not answer, so no other request is worth trying.
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    TooLarge(String),
    #[error("{0}")]
    Refused(String),
}

/// The connections to one cluster, which are opened on demand.
pub(super) struct Cluster {
    plan: Arc<ClusterPlan>,
    /// To a configured address. Only those are trusted for a topic's identity.
    pub link: Link,
    links: NodeLinks,
    resolver: Rc<Resolver>,
    ahead: ReadAhead,
    nodes: Option<Nodes>,
    /// The node that is read for the current partition. A single server needs none.
    authority: Option<Arc<str>>,
    /// The last topic that was found, for its other partitions.
    described: Option<(TopicName, Rc<TopicInfo>)>,
}

impl Cluster {
    fn new(plan: &Arc<ClusterPlan>, resolver: &Rc<Resolver>) -> Cluster {
        Cluster {
            plan: plan.clone(),
            link: Link::new(plan.clone(), resolver.clone()),
            links: NodeLinks::new(plan.clone(), resolver.clone()),
            resolver: resolver.clone(),
            ahead: ReadAhead::default(),
            nodes: None,
            authority: None,
            described: None,
        }
    }

    pub async fn describe(&mut self, name: &TopicName) -> Result<Option<Rc<TopicInfo>>, ReadError> {
        if let Some((_, info)) = self.described.as_ref().filter(|(known, _)| known == name) {
            return Ok(Some(info.clone()));
        }
        self.authority = None;
        let info = match self.retry(async |link| link.ask(&look_up(name)).await).await {
            Ok(Reply::Topic(info)) => info.map(Rc::new),
            Err(ReadError::NotFound(_)) => None,
            Ok(_) => return Err(self.unexpected()),
            Err(error) => return Err(error),
        };
        self.described = info.clone().map(|info| (name.clone(), info));
        Ok(info)
    }

    /// From now on, reads at a node that shows the true end of this partition.
    pub async fn go_to(
        &mut self,
        topic: &TopicName,
        partition: u32,
        created_at: u64,
    ) -> Result<(), ReadError> {
        self.authority = None;
        self.ahead.forget().await;
        if self.nodes.is_none() {
            self.nodes = Some(self.read_nodes().await?);
        }
        if let Some(nodes) = self.nodes.as_ref().filter(|nodes| nodes.are_several()) {
            let start = self.link.place();
            let search = AuthoritySearch { nodes, start, topic, partition, created_at };
            let found = self.links.authority(search).await;
            let failed = |why| ReadError::Unreachable(format!("cluster {}: {why}", self.plan.key));
            self.authority = Some(found.map_err(failed)?);
            // Its links may lead to another node.
            self.ahead.close().await;
        }
        Ok(())
    }

    pub async fn poll(
        &mut self,
        name: &TopicName,
        partition: u32,
        from: PollFrom,
        count: u32,
    ) -> Result<Polled, ReadError> {
        let TopicName { stream, topic } = name.clone();
        let poll = Request::Poll { stream, topic, partition, from, count };
        let limit = if count == 1 { LARGEST_REPLY } else { POLL_LIMIT };
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        match self.retry(async |link| link.ask_within(&poll, limit).await).await? {
            Reply::Polled(polled) => Ok(polled),
            _ => Err(self.unexpected()),
        }
    }

    /// Returns the reply to `polls[0]`. The other `polls` are those that the caller expects to make
    /// next. On a long path they are sent now, so that the next calls find their replies waiting.
    pub async fn poll_ahead(
        &mut self,
        name: &TopicName,
        partition: u32,
        polls: &[Poll],
    ) -> Result<Polled, ReadError> {
        let ((offset, count), later) = (polls[0], &polls[1..]);
        let (from, made) = (PollFrom::Offset(offset), self.ahead.take(polls[0]).await);
        if self.link.round_trip().is_some_and(|it| it >= LONG_PATH) {
            let TopicName { stream, topic } = name.clone();
            let poll = Request::Poll { stream, topic, partition, from, count };
            let link =
                || Link::to(self.plan.clone(), self.resolver.clone(), self.authority.clone());
            self.ahead.expect(later, (&poll, POLL_LIMIT as u32), link).await;
        }
        match made {
            Some(Reply::Polled(polled)) if polled.count > 0 => Ok(polled),
            _ => self.poll(name, partition, from, count).await,
        }
    }

    /// The offset of the next append.
    pub async fn end(&mut self, name: &TopicName, partition: u32) -> Result<u64, ReadError> {
        let last = self.poll(name, partition, PollFrom::Last, 1).await?;
        let damaged = |why| ReadError::Refused(format!("cluster {}: {why}", self.plan.key));
        Ok(end_of_last_poll(&last, &last.scan(Verify::FramingOnly).map_err(damaged)?))
    }

    pub async fn call(&mut self, call: &Call) -> Result<Answer, ReadError> {
        self.retry(async |link| link.call(call).await).await
    }

    /// One request at a configured node. A refusal is a reply, unless a retry may help.
    pub async fn ask(&mut self, request: &Request) -> Result<Result<Reply, Refusal>, ReadError> {
        self.authority = None;
        let ask = async |link: &mut Link| match link.ask(request).await {
            Err(RequestError::Failed(Failure::Refused(code)))
                if !(ServerError { code }).is_passing() =>
            {
                Ok(Err(Refusal::Refused(code)))
            }
            reply => reply.map(Ok),
        };
        self.retry(ask).await
    }

    /// Sends a batch to the current partition. Only a send that was not accepted is repeated.
    pub async fn send(
        &mut self,
        to: &TopicName,
        partition: u32,
        record: Relay,
    ) -> Result<(), ReadError> {
        let TopicName { stream, topic } = to.clone();
        let send = Request::Send { stream, topic, to: SendTo::Partition(partition), record };
        let ask = async |link: &mut Link| match link.ask(&send).await {
            Err(error @ RequestError::Failed(Failure::Refused(ServerError::NOT_ACCEPTED))) => {
                Err(error)
            }
            reply => Ok(reply),
        };
        match self.retry(ask).await?.map_err(|error| ReadError::new(&self.plan.key, error))? {
            Reply::Sent { base_offset: Some(_) } => Ok(()),
            _ => Err(self.unexpected()),
        }
    }

    /// If the server will never name its nodes, they are the configured addresses.
    async fn read_nodes(&mut self) -> Result<Nodes, ReadError> {
        let roster = match self.retry(async |link| link.ask(&Request::ClusterMetadata).await).await
        {
            Ok(Reply::Cluster(roster)) => roster,
            Ok(_) => return Err(self.unexpected()),
            Err(error @ ReadError::Unreachable(_)) => return Err(error),
            Err(_) => Vec::new(),
        };
        let place = self.link.place().ok_or_else(|| self.unexpected())?;
        Ok(Nodes::new(&self.plan.addresses, &roster, place))
    }

    async fn retry<T>(
        &mut self,
        request: impl AsyncFn(&mut Link) -> Result<T, RequestError>,
    ) -> Result<T, ReadError> {
        let link = match &self.authority {
            Some(node) => self.links.link(node),
            None => &mut self.link,
        };
        let mut tries = 0;
        loop {
            let error = match request(link).await {
                Ok(reply) => return Ok(reply),
                Err(error) => ReadError::new(&self.plan.key, error),
            };
            tries += 1;
            if matches!(error, ReadError::Unreachable(_) | ReadError::TooLarge(_)) {
                link.close().await;
            }
            if tries == TRIES || !matches!(error, ReadError::Unreachable(_)) {
                return Err(error);
            }
            monoio::time::sleep(RETRY_AFTER).await;
        }
    }

    fn unexpected(&self) -> ReadError {
        ReadError::Refused(format!("cluster {}: unexpected reply type", self.plan.key))
    }

    async fn close(&mut self) {
        self.ahead.close().await;
        self.links.close().await;
        self.link.close().await;
    }
}

impl ReadError {
    fn new(cluster: &str, error: RequestError) -> ReadError {
        let failure = match error {
            RequestError::Failed(failure) => failure,
            RequestError::Unreachable(why) => {
                return ReadError::Unreachable(format!("cluster {cluster}: {why}"));
            }
        };
        let text = format!("cluster {cluster}: {failure}");
        match failure {
            Failure::TooLarge { .. } => ReadError::TooLarge(text),
            Failure::Refused(code) => match (ServerError { code }) {
                error if error.is_too_large() => ReadError::TooLarge(text),
                error if error.is_not_found() => ReadError::NotFound(text),
                error if error.is_passing() => ReadError::Unreachable(text),
                _ => ReadError::Refused(text),
            },
            _ => ReadError::Unreachable(text),
        }
    }
}

/// Both clusters of a mirror.
pub(super) struct Clusters {
    pub up: Cluster,
    pub down: Cluster,
}

/// Runs `work` on this thread, and closes the connections that it has opened.
pub(super) fn with_clusters<T>(
    config: &Config,
    source: &MirrorPlan,
    work: impl AsyncFnOnce(&mut Clusters) -> Result<T, ReadError>,
) -> Result<T, ReadError> {
    with_resolver(config, async |resolver| {
        let [up, down] = [&source.from, &source.to].map(|plan| Cluster::new(plan, &resolver));
        let mut clusters = Clusters { up, down };
        let done = work(&mut clusters).await;
        clusters.up.close().await;
        clusters.down.close().await;
        done
    })?
}

/// The same for one cluster.
pub(super) fn with_cluster<T>(
    config: &Config,
    plan: &Arc<ClusterPlan>,
    work: impl AsyncFnOnce(&mut Cluster) -> T,
) -> Result<T, ReadError> {
    with_resolver(config, async |resolver| {
        let mut cluster = Cluster::new(plan, &resolver);
        let done = work(&mut cluster).await;
        cluster.close().await;
        done
    })
}

fn with_resolver<T>(
    config: &Config,
    work: impl AsyncFnOnce(Rc<Resolver>) -> T,
) -> Result<T, ReadError> {
    let failed = |error| ReadError::Refused(format!("no connection can be opened: {error}"));
    let (mut runtime, _) = Runtimes::new(IoDriver::Epoll).build().map_err(failed)?;
    runtime.block_on(async {
        let resolver = ResolverThread::for_clusters(&config.access);
        Ok(work(resolver.and_then(Resolver::new).map_err(failed)?).await)
    })
}

/// The result of `work` for each job, in their order. Once a cluster is unreachable, the jobs that
/// have not begun fail with the same error.
pub(super) fn in_parallel<J: Sync, T: Send + Sync>(
    config: &Config,
    source: &MirrorPlan,
    jobs: &[J],
    work: impl AsyncFn(&mut Clusters, &J) -> Result<T, ReadError> + Sync,
) -> Vec<Result<T, ReadError>> {
    let results: Vec<OnceLock<_>> = jobs.iter().map(|_| OnceLock::new()).collect();
    let (next, fatal) = (AtomicUsize::new(0), OnceLock::new());
    let worker = || {
        let ended = with_clusters(config, source, async |clusters| {
            while fatal.get().is_none() {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(job) = jobs.get(index) else { break };
                let result = work(clusters, job).await;
                if let Err(error @ ReadError::Unreachable(_)) = &result {
                    fatal.get_or_init(|| error.clone());
                }
                results[index].get_or_init(|| result);
            }
            Ok(())
        });
        if let Err(error) = ended {
            fatal.get_or_init(|| error);
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..WORKERS.min(jobs.len()) {
            // Without a further thread the others do its share.
            let _ = std::thread::Builder::new().spawn_scoped(scope, worker);
        }
        worker();
    });
    let fatal = || Err(fatal.get().cloned().expect("only an error leaves a job undone"));
    results.into_iter().map(|result| result.into_inner().unwrap_or_else(fatal)).collect()
}
