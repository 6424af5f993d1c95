//! The client with which the control thread and the commands ask a cluster about its topics,
//! groups, offsets and messages.
//!
//! A sequence of requests is an `async fn` over [`ClusterAdmin`], which [`AdminClient`] implements
//! on real connections and the simulator on its own. Requests that do not depend on each other run
//! [`side_by_side`] on one connection, so the time for many objects is a few round trips, and not
//! one round trip for each.

mod authority;
mod error;
mod partition;
mod poll_window;
#[cfg(test)]
pub(crate) mod testing;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::sync::OnceCell;

use self::authority::AuthoritySearch;
pub(crate) use self::error::{AdminError, AdminErrorCause};
pub(crate) use self::partition::PartitionClient;
use self::poll_window::PollWindow;
use crate::batch::TopicName;
use crate::config::ClusterPlan;
use crate::iggy_wire::management::{Answer, Call, Consumer, GroupInfo};
use crate::iggy_wire::{Reply, Request, ServerError, TopicInfo};
use crate::shard::cluster::nodes::Nodes;
pub(crate) use crate::shard::driver::link::MAX_IN_FLIGHT;
use crate::shard::driver::link::{SharedLink, into_reply};
use crate::shard::driver::resolve::Resolver;
use crate::shard::event::RequestError;

/// The pauses before a request is repeated that a busy server has refused.
pub(crate) const BUSY_PAUSES: [Duration; 5] = [
    Duration::from_millis(20),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(300),
    Duration::from_millis(1000),
];
/// How often a command repeats a request that got no reply, and the pause before it does.
const COMMAND_RESENDS: usize = 2;
const RESEND_PAUSE: Duration = Duration::from_millis(250);

/// One cluster, to which any number of calls can be made at once.
pub(crate) trait ClusterAdmin {
    /// The cluster's key in the configuration.
    fn key(&self) -> &Arc<str>;

    /// Sends a call once, over a new connection if there is none.
    async fn attempt(&self, call: &Call) -> Result<Answer, RequestError>;

    async fn sleep(&self, time: Duration);

    /// Closes the connections, which ends the memberships in groups.
    async fn close(&self);

    /// Whether changes of metadata, such as joining a group, are sent one at a time.
    fn serializes_changes(&self) -> bool {
        false
    }

    /// How often a request is repeated that got no reply.
    fn resends(&self) -> usize {
        0
    }

    /// Makes attempts until one ends in a way that another would not change, or none is left.
    async fn repeat<T>(
        &self,
        attempt: impl AsyncFn() -> Result<T, RequestError>,
    ) -> Result<T, AdminError> {
        let mut busy_pauses = BUSY_PAUSES.into_iter();
        let mut resend_pauses = std::iter::repeat_n(RESEND_PAUSE, self.resends());
        loop {
            let error = match attempt().await {
                Ok(answer) => return Ok(answer),
                Err(cause) => AdminError::new(self.key(), cause),
            };
            let pause = match error.refusal() {
                _ if !error.is_unavailable() => None,
                Some(_) => busy_pauses.next(),
                None => resend_pauses.next(),
            };
            self.sleep(pause.ok_or(error)?).await;
        }
    }

    /// Makes a call that is safe to repeat.
    async fn call(&self, call: &Call) -> Result<Answer, AdminError> {
        self.repeat(async || self.attempt(call).await).await
    }

    /// Makes a plain request that is safe to repeat.
    async fn ask(&self, request: Request) -> Result<Reply, AdminError> {
        self.call(&Call::Plain(request)).await.map(into_reply)
    }

    /// `None` if the topic or its stream does not exist.
    async fn topic(&self, name: &TopicName) -> Result<Option<TopicInfo>, AdminError> {
        let TopicName { stream, topic } = name.clone();
        match self.ask(Request::Topic { stream, topic }).await {
            Ok(Reply::Topic(info)) => Ok(info),
            Ok(_) => Err(AdminError::unexpected_reply(self.key())),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// A missing topic has no groups, or is refused as not found.
    async fn groups(&self, name: &TopicName) -> Result<Vec<GroupInfo>, AdminError> {
        let TopicName { stream, topic } = name.clone();
        match self.call(&Call::Groups { stream, topic }).await? {
            Answer::Groups(groups) => Ok(groups),
            _ => Err(AdminError::unexpected_reply(self.key())),
        }
    }

    /// The offset that a consumer has stored in a partition, if any.
    async fn offset(
        &self,
        name: &TopicName,
        partition: u32,
        consumer: Consumer,
    ) -> Result<Option<u64>, AdminError> {
        let TopicName { stream, topic } = name.clone();
        match self.call(&Call::Offset { stream, topic, consumer, partition }).await? {
            Answer::Offset(offset) => Ok(offset),
            _ => Err(AdminError::unexpected_reply(self.key())),
        }
    }
}

/// The connections to one cluster, which are opened on demand.
pub(crate) struct AdminClient {
    plan: Arc<ClusterPlan>,
    resolver: Rc<Resolver>,
    resends: usize,
    /// To a configured address. Only those are trusted for a topic's identity.
    link: Rc<SharedLink>,
    other_links: RefCell<BTreeMap<LinkId, Rc<SharedLink>>>,
    nodes: OnceCell<Nodes>,
    /// The nodes that a search could not reach, with the cause. They are dialled again only after a
    /// search has failed.
    unreachable_nodes: RefCell<BTreeMap<Arc<str>, String>>,
    poll_window: PollWindow,
}

/// Names one connection of a client.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LinkId {
    /// `None` stands for any configured address.
    node: Option<Arc<str>>,
    /// Large polls use further connections to a node. Everything else uses the first.
    lane: usize,
}

impl AdminClient {
    /// A client that reports a lost connection at once, for callers that try again by themselves.
    pub fn new(plan: &Arc<ClusterPlan>, resolver: &Rc<Resolver>) -> AdminClient {
        AdminClient {
            plan: plan.clone(),
            resolver: resolver.clone(),
            resends: 0,
            link: SharedLink::new(plan.clone(), resolver.clone(), None),
            other_links: RefCell::default(),
            nodes: OnceCell::new(),
            unreachable_nodes: RefCell::default(),
            poll_window: PollWindow::new(),
        }
    }

    /// A client that repeats a request which got no reply, so that a command outlasts a short
    /// outage.
    pub fn for_command(plan: &Arc<ClusterPlan>, resolver: &Rc<Resolver>) -> AdminClient {
        AdminClient { resends: COMMAND_RESENDS, ..AdminClient::new(plan, resolver) }
    }

    /// The connection to a configured address.
    pub fn link(&self) -> &Rc<SharedLink> {
        &self.link
    }

    /// Whether a session stays on the server if the process ends without [`ClusterAdmin::close`].
    pub fn needs_logout(&self) -> bool {
        self.link.needs_logout()
    }

    /// The cluster's nodes. If the server will never name them, they are the configured addresses.
    pub async fn nodes(&self) -> Result<&Nodes, AdminError> {
        let read = async || {
            let roster = match self.ask(Request::ClusterMetadata).await {
                Ok(Reply::Cluster(roster)) => roster,
                Ok(_) => return Err(AdminError::unexpected_reply(self.key())),
                Err(error) if error.is_unavailable() => return Err(error),
                Err(_) => Vec::new(),
            };
            let place = self.link.place().expect("a link that has answered has a peer");
            Ok(Nodes::new(&self.plan.addresses, &roster, &place))
        };
        self.nodes.get_or_try_init(read).await
    }

    /// A partition at a node that shows its true end. `info` is the result of the topic's lookup.
    pub async fn partition(
        &self,
        topic: &TopicName,
        partition: u32,
        info: &TopicInfo,
    ) -> Result<PartitionClient<'_>, AdminError> {
        let client = self.partition_created_at(topic, partition, info.created_at).await?;
        Ok(client.with_sizes_of(info))
    }

    /// Like [`AdminClient::partition`], for a topic of which only the creation time is known.
    pub async fn partition_created_at(
        &self,
        topic: &TopicName,
        partition: u32,
        created_at: u64,
    ) -> Result<PartitionClient<'_>, AdminError> {
        let nodes = self.nodes().await?;
        let mut node = None;
        if nodes.are_several() {
            let search = AuthoritySearch { client: self, nodes, topic, partition, created_at };
            node = Some(search.run().await?);
        }
        Ok(PartitionClient::new(self, node, topic, partition))
    }

    /// A partition at a configured address, whose end may lag behind the true one.
    pub fn partition_at_any_node(&self, topic: &TopicName, partition: u32) -> PartitionClient<'_> {
        PartitionClient::new(self, None, topic, partition)
    }

    /// The connection that goes only to this node.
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

    async fn attempt(&self, call: &Call) -> Result<Answer, RequestError> {
        self.link.call(call).await
    }

    async fn sleep(&self, time: Duration) {
        monoio::time::sleep(time).await;
    }

    async fn close(&self) {
        let links = self.other_links.take().into_values().chain([self.link.clone()]);
        side_by_side(links, async |link| link.close().await).await;
    }

    fn serializes_changes(&self) -> bool {
        self.needs_logout()
    }

    fn resends(&self) -> usize {
        self.resends
    }
}

/// Turns a server's refusal into a value, for a caller to which it is an answer like any other.
pub(crate) fn or_refusal<T>(
    result: Result<T, AdminError>,
) -> Result<Result<T, ServerError>, AdminError> {
    result.map(Ok).or_else(|error| error.refusal().map(Err).ok_or(error))
}

/// The result of `work` for each item, in their order. Up to [`MAX_IN_FLIGHT`] run at once.
pub(crate) async fn side_by_side<I, T>(
    items: impl IntoIterator<Item = I>,
    work: impl AsyncFn(I) -> T,
) -> Vec<T> {
    side_by_side_at_most(MAX_IN_FLIGHT, items, work).await
}

/// Like [`side_by_side`], with another limit. A slow item holds up no other.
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

/// Like [`side_by_side`], for work that can fail. Once a cluster is unavailable, the items that
/// have not begun fail with the same error, so that each does not wait for a timeout of its own.
pub(crate) async fn each_side_by_side<I, T>(
    items: impl IntoIterator<Item = I>,
    work: impl AsyncFn(I) -> Result<T, AdminError>,
) -> Vec<Result<T, AdminError>> {
    let outage = std::cell::OnceCell::<AdminError>::new();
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

/// Like [`each_side_by_side`], but fails with the error of the first item that has one. No request
/// is in flight when it returns.
pub(crate) async fn try_side_by_side<I, T>(
    items: impl IntoIterator<Item = I>,
    work: impl AsyncFn(I) -> Result<T, AdminError>,
) -> Result<Vec<T>, AdminError> {
    each_side_by_side(items, work).await.into_iter().collect()
}
