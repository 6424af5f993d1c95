//! The connections of a command to its clusters. They last for the whole command, because each
//! login costs the server a password hash and the command several round trips.

use std::rc::Rc;
use std::sync::Arc;

use serde_json::Value;

use crate::config::selection::Selection;
use crate::config::{ClusterPlan, Config, MirrorPlan};
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin, SoleNode};
use crate::ingest::iggy::evidence::TopicScope;
use crate::net::resolve::{Resolver, ResolverThread};
use crate::os::runtime::{IoDriver, Runtime, Runtimes};
pub(crate) use crate::status::cluster_names::ClusterNames;
use crate::status::reason::UPSTREAM_NO_MAJORITY;

/// Both clusters of a mirror.
pub(crate) struct MirrorClusters {
    pub up: AdminClient,
    pub down: AdminClient,
}

impl MirrorClusters {
    pub fn new(source: &MirrorPlan, resolver: &Rc<Resolver>) -> MirrorClusters {
        let selection = &source.selection;
        let originals = TopicScope {
            names: source.topics.iter().map(|topic| topic.upstream.clone()).collect(),
            selections: vec![Selection::clone(selection)],
        };
        let copies = TopicScope {
            names: source.topics.iter().map(|topic| topic.downstream.clone()).collect(),
            selections: vec![selection.reversed()],
        };
        MirrorClusters {
            up: AdminClient::for_command(&source.from, resolver, originals),
            down: AdminClient::for_command(&source.to, resolver, copies),
        }
    }

    /// The nodes that have answered in place of a majority.
    pub fn sole_nodes(&self) -> Vec<SoleNode> {
        self.up.sole_node().into_iter().chain(self.down.sole_node()).collect()
    }

    /// Fails unless upstream's answers count for the whole cluster.
    ///
    /// If only one node answers, a command cannot tell whether the others are down or have never
    /// been in reach. A running daemon can, so the source's `status` is requested then.
    pub fn confirm_upstream(
        &self,
        status: impl FnOnce() -> Option<Value>,
    ) -> Result<(), AdminError> {
        if self.up.sole_node().is_some()
            && status().is_some_and(|it| has_had_majority(&it, self.up.key()))
        {
            self.up.expect_majority();
        }
        self.up.require_majority()?;
        self.up.require_leader()
    }

    pub async fn close(&self) {
        monoio::join!(self.up.close(), self.down.close());
    }
}

/// Whether the daemon of this source reaches a majority of `upstream`, or has lost it. The members
/// of a group report only the source's reason.
fn has_had_majority(source: &Value, upstream: &str) -> bool {
    let mut clusters = source["clusters"].as_array().into_iter().flatten();
    let cluster = clusters.find(|cluster| cluster["key"] == upstream);
    let majority = cluster.and_then(|cluster| cluster["majority"].as_str());
    matches!(majority, Some("answers" | "lost")) || source["reason"] == UPSTREAM_NO_MAJORITY.code
}

/// The clusters of a mirror for a command that blocks between its requests. The connections are
/// opened on demand, and closed when this is dropped.
pub(crate) struct MirrorConnections {
    runtime: Runtime,
    /// `None` only while this is dropped.
    clusters: Option<MirrorClusters>,
}

impl MirrorConnections {
    pub fn new(config: &Config, source: &MirrorPlan) -> Result<MirrorConnections, AdminError> {
        let (runtime, resolver) = start_runtime(config, &source.from)?;
        let clusters = Some(MirrorClusters::new(source, &resolver));
        Ok(MirrorConnections { runtime, clusters })
    }

    /// Runs `work` on this thread. The connections are served only meanwhile.
    pub fn run<T>(&mut self, work: impl AsyncFnOnce(&MirrorClusters) -> T) -> T {
        let clusters = self.clusters.as_ref().expect("the clusters stay until the drop");
        self.runtime.block_on(work(clusters))
    }
}

impl Drop for MirrorConnections {
    fn drop(&mut self) {
        if let Some(clusters) = self.clusters.take().filter(|_| !std::thread::panicking()) {
            self.runtime.block_on(async move { clusters.close().await });
        }
    }
}

/// Runs `work` on this thread, and closes the connections that it has opened.
pub(crate) fn with_clusters<T>(
    config: &Config,
    source: &MirrorPlan,
    work: impl AsyncFnOnce(&MirrorClusters) -> Result<T, AdminError>,
) -> Result<T, AdminError> {
    MirrorConnections::new(config, source)?.run(work)
}

/// The same for one cluster, of which the command reads the topics in `scope`.
pub(crate) fn with_cluster<T>(
    config: &Config,
    plan: &Arc<ClusterPlan>,
    scope: TopicScope,
    work: impl AsyncFnOnce(&AdminClient) -> T,
) -> Result<T, AdminError> {
    let (mut runtime, resolver) = start_runtime(config, plan)?;
    Ok(runtime.block_on(async move {
        let cluster = AdminClient::for_command(plan, &resolver, scope);
        let done = work(&cluster).await;
        cluster.close().await;
        done
    }))
}

fn start_runtime(
    config: &Config,
    cluster: &ClusterPlan,
) -> Result<(Runtime, Rc<Resolver>), AdminError> {
    let start = || {
        let (mut runtime, _) = Runtimes::new(IoDriver::Epoll).build()?;
        let thread = ResolverThread::for_clusters(&config.clusters)?;
        let resolver = runtime.block_on(async { Resolver::new(thread) })?;
        std::io::Result::Ok((runtime, resolver))
    };
    start().map_err(|error| {
        AdminError::unavailable(&cluster.key, format!("no connection can be opened: {error}"))
    })
}
