//! The connections of a command to its clusters. They last for the whole command, because each
//! login costs the server a password hash and the command several round trips.

use std::rc::Rc;
use std::sync::Arc;

use crate::admin_client::{AdminClient, AdminError, ClusterAdmin};
use crate::config::{ClusterPlan, Config, MirrorPlan};
use crate::shard::driver::resolve::{Resolver, ResolverThread};
use crate::shard::driver::runtime::{IoDriver, Runtime, Runtimes};
pub(crate) use crate::status::cluster_names::ClusterNames;

/// Both clusters of a mirror.
pub(crate) struct MirrorClusters {
    pub up: AdminClient,
    pub down: AdminClient,
}

impl MirrorClusters {
    pub fn new(source: &MirrorPlan, resolver: &Rc<Resolver>) -> MirrorClusters {
        let up = AdminClient::for_command(&source.from, resolver);
        MirrorClusters { up, down: AdminClient::for_command(&source.to, resolver) }
    }

    pub async fn close(&self) {
        monoio::join!(self.up.close(), self.down.close());
    }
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
        Ok(MirrorConnections { runtime, clusters: Some(MirrorClusters::new(source, &resolver)) })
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

/// The same for one cluster.
pub(crate) fn with_cluster<T>(
    config: &Config,
    plan: &Arc<ClusterPlan>,
    work: impl AsyncFnOnce(&AdminClient) -> T,
) -> Result<T, AdminError> {
    let (mut runtime, resolver) = start_runtime(config, plan)?;
    Ok(runtime.block_on(async move {
        let cluster = AdminClient::for_command(plan, &resolver);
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
        let thread = ResolverThread::for_clusters(&config.access)?;
        let resolver = runtime.block_on(async { Resolver::new(thread) })?;
        std::io::Result::Ok((runtime, resolver))
    };
    start().map_err(|error| {
        AdminError::unavailable(&cluster.key, format!("no connection can be opened: {error}"))
    })
}
