//! A blocking etcd client for the subcommands that read or change the state of a group of daemons.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::endpoints::{EndpointUse, EtcdEndpoints};
use super::{Thread, requests, watch};
use crate::config::CoordinationPlan;
use crate::coordination::View;
use crate::coordination::store::{LeaseId, Revision, Txn};

/// The least time that a request of a command may take.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A command's access to etcd. Dropping it revokes its lease.
pub(crate) struct EtcdClient {
    thread: Thread,
    plan: Arc<CoordinationPlan>,
    endpoints: Arc<EtcdEndpoints>,
    lease: OnceLock<LeaseId>,
}

impl EtcdClient {
    /// Connects to the first endpoint that answers, and logs in.
    pub fn connect(plan: &Arc<CoordinationPlan>) -> Result<EtcdClient, String> {
        let thread = Thread::start().map_err(|it| format!("no thread for etcd: {it}"))?;
        let endpoints = Arc::new(EtcdEndpoints::new(plan, MIN_TIMEOUT));
        let client = EtcdClient { thread, plan: plan.clone(), endpoints, lease: OnceLock::new() };
        client.anywhere(|link| async move { link.client().await.map(drop) })?;
        Ok(client)
    }

    /// All keys of the group.
    pub fn read(&self) -> Result<View, String> {
        let mut view = View::default();
        view.apply(self.anywhere(|link| async move { watch::read(&link).await })?);
        Ok(view)
    }

    /// `None` if a condition did not hold. After an error the writes may have taken effect.
    pub fn commit(&self, txn: Txn) -> Result<Option<Revision>, String> {
        self.thread.runtime.block_on(requests::commit(&self.endpoints.current(), txn))
    }

    /// The client's lease, which is granted at the first call and renewed in the background.
    pub fn lease(&self) -> Result<LeaseId, String> {
        if let Some(id) = self.lease.get() {
            return Ok(*id);
        }
        let ttl = self.plan.lease;
        let endpoints = self.endpoints.clone();
        let id = self.anywhere(|link| async move { requests::grant(&link, ttl).await })?;
        self.thread.runtime.spawn(async move {
            loop {
                tokio::time::sleep(ttl / 4).await;
                let link = endpoints.current();
                if requests::renew(&link, id).await == Ok(false) {
                    return;
                }
            }
        });
        Ok(*self.lease.get_or_init(|| id))
    }

    /// Tries a request that is safe to repeat on each endpoint. The error has all causes.
    fn anywhere<T, F>(&self, request: impl Fn(Arc<EndpointUse>) -> F) -> Result<T, String>
    where
        F: Future<Output = Result<T, String>>,
    {
        let mut causes = Vec::new();
        for _ in &self.plan.endpoints {
            match self.thread.runtime.block_on(request(self.endpoints.current())) {
                Ok(answer) => return Ok(answer),
                Err(cause) => causes.push(cause),
            }
        }
        Err(causes.join("; "))
    }
}

impl Drop for EtcdClient {
    fn drop(&mut self) {
        if let Some(&id) = self.lease.get() {
            // Otherwise the lease expires.
            let _ = self.anywhere(|link| async move { requests::revoke(&link, id).await });
        }
    }
}
