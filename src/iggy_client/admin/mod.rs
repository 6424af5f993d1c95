//! The client with which the control thread and the subcommands query and change an Iggy cluster:
//! its topics, consumer groups, offsets and messages. It plays the role of Kafka's admin client.
//! The shards do not use it to move messages.
//!
//! Code that needs a sequence of requests is written as an `async fn` over [`ClusterAdmin`].
//! [`AdminClient`] implements that trait on real connections, and the simulator has its own
//! implementation. Independent requests run concurrently with [`side_by_side`].
//! Looking up many topics on a distant cluster therefore takes a few round trips, instead of one
//! for each topic.

mod error;
pub(crate) mod inspect;
mod majority;
mod partition;
mod poll_window;
mod replica;
mod similar_topics;
mod surveyor;
#[cfg(test)]
pub(crate) mod testing;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};

pub(crate) use self::error::{AdminError, AdminErrorCause};
use self::majority::MajorityCheck;
pub(crate) use self::majority::SoleNode;
pub(crate) use self::partition::PartitionClient;
use self::poll_window::PollWindow;
use self::replica::{ReplicaSearch, WantedLog};
pub(crate) use self::similar_topics::{MAX_SUGGESTIONS, similar_topics, topic_suggestion};
pub(crate) use self::surveyor::Surveyor;
use crate::batch::TopicName;
use crate::config::ClusterPlan;
pub(crate) use crate::iggy_client::client::MAX_IN_FLIGHT;
use crate::iggy_client::cluster::nodes::Nodes;
use crate::iggy_client::cluster::view::{ClusterView, Quorum};
use crate::iggy_client::event::{CallError, Failure};
pub(crate) use crate::iggy_client::link::MAX_CALLERS;
use crate::iggy_client::link::SharedLink;
use crate::iggy_wire::dialect::Dialect;
use crate::iggy_wire::management::{Consumer, GroupInfo};
use crate::iggy_wire::{Reply, Request, ServerError, TopicInfo};
use crate::ingest::iggy::evidence::TopicScope;
use crate::net::resolve::Resolver;

/// The back-off for a request that a busy server refuses: one pause before each retry. After the
/// last retry, the refusal is returned.
pub(crate) const BUSY_PAUSES: [Duration; 5] = [
    Duration::from_millis(20),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(300),
    Duration::from_millis(1000),
];
/// How many times a subcommand retries a request that got no reply, and how long it waits before
/// each retry.
const COMMAND_RESENDS: usize = 2;
const RESEND_PAUSE: Duration = Duration::from_millis(250);

/// The requests that can be made to one cluster. Any number of calls may be in progress at once.
pub(crate) trait ClusterAdmin {
    /// The cluster's key in the configuration.
    fn key(&self) -> &Arc<str>;

    /// Sends a call once, without retries. It connects first if there is no connection.
    async fn attempt(&self, call: &Request) -> Result<Reply, CallError>;

    async fn sleep(&self, time: Duration);

    /// Closes the connections. This also makes the client leave any consumer groups that it has
    /// joined.
    async fn close(&self);

    /// Whether this client sends changes of metadata, such as joining a group, one at a time
    /// instead of concurrently.
    fn serializes_changes(&self) -> bool {
        false
    }

    /// A number that identifies the current connection, while there is one.
    fn connection(&self) -> Option<u64> {
        None
    }

    /// How many times a request that got no reply is retried.
    fn resends(&self) -> usize {
        0
    }

    /// Why no request is to be made at the moment, if so.
    fn outage(&self) -> Option<AdminError> {
        None
    }

    /// Waits until the node that will answer is known to agree with a majority of its cluster.
    async fn await_majority(&self) -> Result<(), AdminError> {
        Ok(())
    }

    /// Has the nodes compared afresh before the next request.
    fn expire_view(&self) {}

    /// Calls `attempt` until it succeeds, fails with an error that a retry would not cure, or has
    /// used up its retries. A busy server is retried after each of `BUSY_PAUSES`, and a missing
    /// reply up to `resends` times.
    async fn repeat<T>(
        &self,
        attempt: impl AsyncFn() -> Result<T, CallError>,
    ) -> Result<T, AdminError> {
        let mut busy_pauses = BUSY_PAUSES.into_iter();
        let mut resend_pauses = std::iter::repeat_n(RESEND_PAUSE, self.resends());
        loop {
            self.outage().map_or(Ok(()), Err)?;
            let error = match self.await_majority().await {
                Ok(()) => match attempt().await {
                    Ok(answer) => return Ok(answer),
                    Err(cause) => AdminError::new(self.key(), cause),
                },
                // The comparison has made its own retries.
                Err(error) if matches!(error.cause, AdminErrorCause::NoMajority(_)) => {
                    return Err(error);
                }
                Err(error) => error,
            };
            let pause = match error.refusal() {
                _ if !error.is_unavailable() => None,
                Some(_) => busy_pauses.next(),
                None => {
                    self.expire_view();
                    resend_pauses.next()
                }
            };
            self.sleep(pause.ok_or(error)?).await;
        }
    }

    /// Makes a call, with retries. The call must be idempotent, because an attempt that got no
    /// reply may still have taken effect.
    async fn call(&self, call: &Request) -> Result<Reply, AdminError> {
        self.repeat(async || self.attempt(call).await).await
    }

    /// Looks up a topic. Returns `None` if the topic or its stream does not exist.
    async fn topic(&self, name: &TopicName) -> Result<Option<TopicInfo>, AdminError> {
        let TopicName { stream, topic } = name.clone();
        match self.call(&Request::Topic { stream, topic }).await {
            Ok(Reply::Topic(info)) => Ok(info),
            Ok(_) => Err(AdminError::unexpected_reply(self.key())),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Lists the consumer groups of a topic. For a topic that does not exist, the server returns
    /// either an empty list or a "not found" error, so callers must expect both.
    async fn groups(&self, name: &TopicName) -> Result<Vec<GroupInfo>, AdminError> {
        let TopicName { stream, topic } = name.clone();
        match self.call(&Request::Groups { stream, topic }).await? {
            Reply::Groups(groups) => Ok(groups),
            _ => Err(AdminError::unexpected_reply(self.key())),
        }
    }

    /// Returns the offset that a consumer or a consumer group has stored for a partition, if any.
    async fn offset(
        &self,
        name: &TopicName,
        partition: u32,
        consumer: Consumer,
    ) -> Result<Option<u64>, AdminError> {
        let TopicName { stream, topic } = name.clone();
        match self.call(&Request::Offset { stream, topic, consumer, partition }).await? {
            Reply::Offset(offset) => Ok(offset),
            _ => Err(AdminError::unexpected_reply(self.key())),
        }
    }
}

/// A client for one real cluster. It opens its connections when they are first needed.
pub(crate) struct AdminClient {
    plan: Arc<ClusterPlan>,
    resolver: Rc<Resolver>,
    resends: usize,
    /// The main connection, which goes to the node in use or else to a configured address.
    link: Rc<SharedLink>,
    other_links: RefCell<BTreeMap<LinkId, Rc<SharedLink>>>,
    nodes: OnceCell<Nodes>,
    /// Only a command's client compares the nodes. In the daemon, the control thread does that.
    majority: Option<MajorityCheck>,
    poll_window: PollWindow,
    outage: RefCell<Option<String>>,
}

/// Identifies one of a client's connections.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LinkId {
    /// The node's address, or `None` for a connection that follows the main one.
    node: Option<Arc<str>>,
    /// The index among the connections to this node. Large polls are spread over several
    /// connections, and all other requests use connection 0.
    lane: usize,
}

impl AdminClient {
    /// Creates a client that reports a lost connection at once, for callers that have their own
    /// retry loop.
    pub fn new(plan: &Arc<ClusterPlan>, resolver: &Rc<Resolver>) -> AdminClient {
        AdminClient {
            plan: plan.clone(),
            resolver: resolver.clone(),
            resends: 0,
            link: SharedLink::new(plan.clone(), resolver.clone(), None),
            other_links: RefCell::default(),
            nodes: OnceCell::new(),
            majority: None,
            poll_window: PollWindow::new(),
            outage: RefCell::default(),
        }
    }

    /// Creates a client that retries a request which got no reply, so that a subcommand survives a
    /// short outage. The nodes of a cluster are compared by the topics in `scope`, and requests
    /// fail while the majority is lost.
    pub fn for_command(
        plan: &Arc<ClusterPlan>,
        resolver: &Rc<Resolver>,
        scope: TopicScope,
    ) -> AdminClient {
        let majority = Some(MajorityCheck::new(scope));
        AdminClient { resends: COMMAND_RESENDS, majority, ..AdminClient::new(plan, resolver) }
    }

    /// Creates a client that asks only this node.
    fn for_node(plan: &Arc<ClusterPlan>, resolver: &Rc<Resolver>, node: &Arc<str>) -> AdminClient {
        let link = SharedLink::new(plan.clone(), resolver.clone(), Some(node.clone()));
        AdminClient { link, ..AdminClient::new(plan, resolver) }
    }

    /// Creates another client on the same main connection, which [`ClusterAdmin::close`] ends for
    /// both.
    pub fn share(&self) -> AdminClient {
        AdminClient { link: self.link.clone(), ..AdminClient::new(&self.plan, &self.resolver) }
    }

    /// Makes every call fail for this reason, or with `None` lets the calls through again.
    pub fn set_outage(&self, why: Option<String>) {
        self.outage.replace(why);
    }

    /// The main connection, which goes to the node in use or else to a configured address.
    pub fn link(&self) -> &Rc<SharedLink> {
        &self.link
    }

    /// Whether a session would be left behind on the server if the process ended without calling
    /// [`ClusterAdmin::close`].
    pub fn needs_logout(&self) -> bool {
        self.link.needs_logout()
    }

    /// Returns the server's release, which prints as "Iggy 0.8", for example. It logs in if it has
    /// not done so before.
    pub async fn dialect(&self) -> Result<Dialect, AdminError> {
        if self.link.server_dialect().is_none() {
            self.call(&Request::Ping).await?;
        }
        Ok(self.link.server_dialect().unwrap_or_default())
    }

    /// Fails if the cluster can only be read, as Iggy 0.8 can.
    pub async fn require_writable(&self) -> Result<(), AdminError> {
        if !self.dialect().await?.is_translated() {
            return Ok(());
        }
        let refusal = Failure::Refused(ServerError::READ_ONLY);
        Err(AdminError::new(self.key(), CallError::Failed(refusal)))
    }

    /// Returns the cluster's nodes, which are requested once and then cached. If the server refuses
    /// permanently to list them, the configured addresses are taken as the nodes.
    pub async fn nodes(&self) -> Result<&Nodes, AdminError> {
        match self.nodes.get() {
            Some(nodes) => Ok(nodes),
            None => self.remember_nodes(self.call(&Request::ClusterMetadata).await),
        }
    }

    fn remember_nodes(&self, reply: Result<Reply, AdminError>) -> Result<&Nodes, AdminError> {
        let roster = match reply {
            Ok(Reply::Cluster(roster)) => roster,
            Ok(_) => return Err(AdminError::unexpected_reply(self.key())),
            Err(error) if error.is_unavailable() => return Err(error),
            Err(_) => Vec::new(),
        };
        let place = self.link.place().expect("a link that has answered has a peer");
        Ok(self.nodes.get_or_init(|| Nodes::new(&self.plan.addresses, &roster, &place)))
    }

    /// Returns a client for one partition, at a node that has the partition's true end offset and
    /// is not a lagging replica. `info` is the result of looking up the topic.
    pub async fn partition(
        &self,
        topic: &TopicName,
        partition: u32,
        info: &TopicInfo,
    ) -> Result<PartitionClient<'_>, AdminError> {
        let client = self.partition_created_at(topic, partition, info.created_at).await?;
        Ok(client.with_sizes_of(info))
    }

    /// Like [`AdminClient::partition`], for a caller that knows only the topic's creation time.
    pub async fn partition_created_at(
        &self,
        topic: &TopicName,
        partition: u32,
        created_at: u64,
    ) -> Result<PartitionClient<'_>, AdminError> {
        let wanted = WantedLog::Agreed;
        self.find_replica(ReplicaSearch { client: self, topic, partition, created_at, wanted })
            .await
    }

    /// Like [`AdminClient::partition_created_at`], for a caller that sends whatever the partition
    /// lacks. Too low an end would cause duplicates, so the longest log counts, and a sole node is
    /// believed only if it is the primary.
    pub async fn partition_to_continue(
        &self,
        topic: &TopicName,
        partition: u32,
        created_at: u64,
    ) -> Result<PartitionClient<'_>, AdminError> {
        let wanted = WantedLog::Longest;
        self.find_replica(ReplicaSearch { client: self, topic, partition, created_at, wanted })
            .await
    }

    async fn find_replica(
        &self,
        search: ReplicaSearch<'_>,
    ) -> Result<PartitionClient<'_>, AdminError> {
        let attempt = async || match self.view() {
            Some(view) => Box::pin(search.run(&view)).await,
            None => Ok(None),
        };
        let node = self.repeat(attempt).await?;
        if let Some(view) = self.view().filter(|_| node.is_none()) {
            return Err(self.too_few_nodes(&view));
        }
        Ok(PartitionClient::new(self, node, search.topic, search.partition))
    }

    /// Returns a client for one partition at the main connection's node. That node may be a
    /// follower, whose end offset is a moment behind the true one.
    pub fn partition_at_any_node(&self, topic: &TopicName, partition: u32) -> PartitionClient<'_> {
        PartitionClient::new(self, None, topic, partition)
    }

    /// The latest comparison of the nodes. A single server has none.
    pub fn view(&self) -> Option<Rc<ClusterView>> {
        self.majority.as_ref()?.view()
    }

    /// Sets whether the remaining nodes are asked when the majority is lost. A caller that allows
    /// it must call [`AdminClient::require_majority`] before it claims that there is nothing more.
    pub fn accept_minority(&self, is_accepted: bool) {
        self.majority.iter().for_each(|check| check.accept_minority(is_accepted));
    }

    /// Records that this configuration has reached a majority before, so that nodes which do not
    /// answer are down and not merely out of reach.
    pub fn expect_majority(&self) {
        self.majority.iter().for_each(MajorityCheck::expect_majority);
    }

    /// Fails if the latest comparison has found the majority lost.
    pub fn require_majority(&self) -> Result<(), AdminError> {
        let Some(view) = self.view() else { return Ok(()) };
        if view.quorum == Quorum::Reached || self.sole_node().is_some() {
            return Ok(());
        }
        Err(self.too_few_nodes(&view))
    }

    /// Fails if the latest comparison has found a majority without a leader.
    pub fn require_leader(&self) -> Result<(), AdminError> {
        let Some(view) = self.view().filter(|view| view.is_electing()) else {
            return Ok(());
        };
        let why = "its nodes name no leader that answers, as during an election";
        Err(AdminError::no_majority(self.key(), view.with_silent_nodes(why.to_owned())))
    }

    pub fn sole_node(&self) -> Option<SoleNode> {
        self.majority.as_ref()?.sole_node(self.key())
    }

    fn too_few_nodes(&self, view: &ClusterView) -> AdminError {
        let count = view.node_count;
        let mut why =
            format!("too few nodes answer: a majority needs {} of {count}", count / 2 + 1);
        if self.sole_node().is_some() {
            why.push_str(", so name every node in addresses");
        }
        AdminError::no_majority(self.key(), view.with_silent_nodes(why))
    }

    /// Asks for the roster without retries, which the waiting request makes.
    async fn has_several_nodes(&self) -> Result<bool, AdminError> {
        let answer = self.attempt(&Request::ClusterMetadata).await;
        let answer = answer.map_err(|cause| AdminError::new(self.key(), cause));
        Ok(self.remember_nodes(answer)?.are_several())
    }

    /// Reads the partitions over the survey's connections, which saves a login at each node.
    fn share_links_of(&self, surveyor: &Surveyor) {
        let mut links = self.other_links.borrow_mut();
        for (node, link) in surveyor.links() {
            let id = LinkId { node: Some(Arc::clone(node)), lane: 0 };
            links.entry(id).or_insert_with(|| link.clone());
        }
    }

    /// Returns the connection to this particular node, which never fails over to another address.
    pub fn node_link(&self, node: &Arc<str>) -> Rc<SharedLink> {
        self.link_by_id(&LinkId { node: Some(node.clone()), lane: 0 })
    }

    fn link_by_id(&self, id: &LinkId) -> Rc<SharedLink> {
        if *id == LinkId::default() {
            return self.link.clone();
        }
        let new = || SharedLink::new(self.plan.clone(), self.resolver.clone(), id.node.clone());
        self.other_links.borrow_mut().entry(id.clone()).or_insert_with(new).clone()
    }
}

impl ClusterAdmin for AdminClient {
    fn key(&self) -> &Arc<str> {
        &self.plan.key
    }

    async fn attempt(&self, call: &Request) -> Result<Reply, CallError> {
        self.link.call(call).await
    }

    async fn sleep(&self, time: Duration) {
        monoio::time::sleep(time).await;
    }

    async fn close(&self) {
        if let Some(check) = &self.majority {
            check.close().await;
        }
        let links = self.other_links.take().into_values().chain([self.link.clone()]);
        side_by_side(links, async |link| link.close().await).await;
    }

    fn serializes_changes(&self) -> bool {
        self.needs_logout()
    }

    fn connection(&self) -> Option<u64> {
        self.link.is_connected().then(|| self.link.dial_count())
    }

    fn resends(&self) -> usize {
        self.resends
    }

    async fn await_majority(&self) -> Result<(), AdminError> {
        let Some(check) = &self.majority else { return Ok(()) };
        check.admit(self).await
    }

    fn expire_view(&self) {
        self.majority.iter().for_each(MajorityCheck::expire);
    }

    fn outage(&self) -> Option<AdminError> {
        Some(AdminError::unavailable(self.key(), self.outage.borrow().as_ref()?))
    }
}

/// Moves a server's refusal into the inner `Result`, for a caller that expects refusals and handles
/// them. All other errors, such as a lost connection, stay in the outer `Result`.
pub(crate) fn or_refusal<T>(
    result: Result<T, AdminError>,
) -> Result<Result<T, ServerError>, AdminError> {
    result.map(Ok).or_else(|error| error.refusal().map(Err).ok_or(error))
}

/// Runs `work` for each item concurrently, up to [`MAX_CALLERS`] at a time, and returns the
/// results in the order of the items.
pub(crate) async fn side_by_side<I, T>(
    items: impl IntoIterator<Item = I>,
    work: impl AsyncFn(I) -> T,
) -> Vec<T> {
    side_by_side_at_most(MAX_CALLERS, items, work).await
}

/// Like [`side_by_side`], but runs at most `limit` items at a time. The next item starts as soon as
/// any other finishes, so a slow item does not hold up the rest.
pub(crate) async fn side_by_side_at_most<I, T>(
    limit: usize,
    items: impl IntoIterator<Item = I>,
    work: impl AsyncFn(I) -> T,
) -> Vec<T> {
    let work = &work;
    let numbered = items.into_iter().enumerate();
    let running = numbered.map(|(index, item)| async move { (index, work(item).await) });
    let mut results: Vec<_> = stream::iter(running).buffer_unordered(limit).collect().await;
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Like [`side_by_side`], for work that can fail. Once an item finds a cluster unavailable, the
/// items that have not started fail with the same error, instead of each waiting for its own
/// timeout.
pub(crate) async fn each_side_by_side<I, T>(
    items: impl IntoIterator<Item = I>,
    work: impl AsyncFn(I) -> Result<T, AdminError>,
) -> Vec<Result<T, AdminError>> {
    let outage = OnceCell::<AdminError>::new();
    side_by_side(items, async |item| {
        if let Some(error) = outage.get() {
            return Err(error.clone());
        }
        let result = work(item).await;
        if let Some(error) = result.as_ref().err().filter(|error| error.is_unavailable()) {
            outage.get_or_init(|| error.clone());
        }
        result
    })
    .await
}

/// Like [`each_side_by_side`], but returns the first error in the order of the items, if there is
/// one. It waits for all started items even then, so no request is in flight when it returns.
pub(crate) async fn try_side_by_side<I, T>(
    items: impl IntoIterator<Item = I>,
    work: impl AsyncFn(I) -> Result<T, AdminError>,
) -> Result<Vec<T>, AdminError> {
    each_side_by_side(items, work).await.into_iter().collect()
}
