//! Lets the blocking code of a benchmark use the client of the other commands, which knows about
//! leaders, tokens, TLS and gateways. That client runs on a thread of its own, so that requests to
//! a distant cluster can overlap, and the connections stay alive between the phases of a run.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;

use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;

use super::Cluster;
use crate::bench::error::BenchError;
use crate::bench::wait::ConditionWaiter;
use crate::iggy_client::admin::{AdminClient, AdminError};
use crate::iggy_client::link::SharedLink;
use crate::ingest::iggy::evidence::TopicScope;
use crate::ops::clusters::with_cluster;

/// A caller waits while this many jobs have not been started.
const MAX_QUEUED_JOBS: usize = 256;

type Job = Box<dyn for<'a> FnOnce(&'a AdminClient) -> LocalBoxFuture<'a, ()> + Send>;

/// A handle to the client of one cluster. The last handle closes the connections.
#[derive(Clone)]
pub(crate) struct ClusterClient {
    pub key: Arc<str>,
    waiter: Option<ConditionWaiter>,
    // Dropped before the thread is joined, because that ends it.
    jobs: mpsc::Sender<Job>,
    _thread: Arc<JoinOnDrop>,
}

struct JoinOnDrop(Option<JoinHandle<()>>);

/// The result of a job that has been started. Dropping it waits for the job, so that no request is
/// in flight when a stream is removed.
pub(crate) struct Pending<T>(crossbeam_channel::Receiver<Result<T, AdminError>>);

impl ClusterClient {
    /// The connections are made from the network namespace of the calling thread.
    pub(in crate::bench::relay) fn open(
        cluster: &Cluster,
        waiter: Option<&ConditionWaiter>,
    ) -> Result<ClusterClient, BenchError> {
        let (jobs, mut queue) = mpsc::channel::<Job>(MAX_QUEUED_JOBS);
        let Cluster { key, config } = cluster.clone();
        let plan = config.clusters[key.as_str()].clone();
        let serve = move || {
            let served = with_cluster(&config, &plan, TopicScope::default(), async |client| {
                let queue = stream::poll_fn(|context| queue.poll_recv(context));
                queue.for_each_concurrent(None, |job| job(client)).await;
            });
            served.unwrap_or_else(|error| tracing::error!("{error}"));
        };
        let thread = std::thread::Builder::new().name("bench-client".to_owned()).spawn(serve);
        let thread = thread.map_err(BenchError::machine("a thread"))?;
        let _thread = Arc::new(JoinOnDrop(Some(thread)));
        Ok(ClusterClient { key: key.into(), waiter: waiter.cloned(), jobs, _thread })
    }

    /// A handle that still works after Ctrl-C.
    pub fn for_cleanup(&self) -> ClusterClient {
        ClusterClient { waiter: None, ..self.clone() }
    }

    /// Starts `work` beside the other jobs. Fails after Ctrl-C.
    pub fn start<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&AdminClient) -> Result<T, AdminError> + Send + 'static,
    ) -> Result<Pending<T>, BenchError> {
        self.waiter.iter().try_for_each(|waiter| waiter.check_interrupt(&self.key))?;
        let (result, pending) = crossbeam_channel::bounded(1);
        let job: Job = Box::new(move |client| {
            Box::pin(async move {
                // `Pending` waits for this even when it is dropped.
                let _ = result.send(work(client).await);
            })
        });
        self.jobs.blocking_send(job).map_err(|_| thread_ended())?;
        Ok(Pending(pending))
    }

    pub fn run<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&AdminClient) -> Result<T, AdminError> + Send + 'static,
    ) -> Result<T, BenchError> {
        self.start(work)?.wait()
    }

    /// The connection to each node that answers.
    pub fn node_links(client: &AdminClient) -> Vec<Rc<SharedLink>> {
        let view = client.view();
        let nodes = view.iter().flat_map(|view| &view.nodes).filter(|node| node.answers());
        let links: Vec<_> = nodes.map(|node| client.node_link(&node.address)).collect();
        if links.is_empty() { vec![client.link().clone()] } else { links }
    }
}

impl<T> Pending<T> {
    pub fn wait(self) -> Result<T, BenchError> {
        let result = self.0.recv().map_err(|_| thread_ended())?;
        result.map_err(|error| BenchError::Machine {
            what: "a request has failed",
            why: io::Error::other(error.to_string()),
        })
    }
}

impl<T> Drop for Pending<T> {
    fn drop(&mut self) {
        // The caller already has the result, or another error.
        let _ = self.0.recv();
    }
}

impl Drop for JoinOnDrop {
    fn drop(&mut self) {
        // A panic of that thread has already been printed.
        let _ = self.0.take().map(JoinHandle::join);
    }
}

fn thread_ended() -> BenchError {
    BenchError::machine("the client of a cluster")(io::Error::other("its thread has ended"))
}
