//! Chooses which etcd endpoint is in use. All requests and the watch go to one endpoint, and after
//! any failure they all move to the next.
//!
//! They must move together because a watch on an etcd member that has lost its quorum reports no
//! error, and just stays silent. Requests to that member do fail, and their failure also ends the
//! watch.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use etcdrs::Client;
use tokio::sync::{OnceCell, watch};

use super::connection::{self, within};
use crate::config::CoordinationPlan;

/// The URL that this process has last connected to. A command opens a client for each of its steps,
/// and would otherwise wait for a silent endpoint every time.
static LAST_CONNECTED: Mutex<String> = Mutex::new(String::new());

/// The endpoints of a plan, and the one in use.
pub(super) struct EtcdEndpoints(Mutex<Arc<EndpointUse>>);

/// The use of one endpoint, until its first failure.
pub(super) struct EndpointUse {
    plan: Arc<CoordinationPlan>,
    index: usize,
    /// The time that a request may take.
    pub timeout: Duration,
    client: OnceCell<Result<Client, String>>,
    failure: watch::Sender<Option<String>>,
}

impl EtcdEndpoints {
    /// A request may take a quarter of the lease, which leaves time to renew it elsewhere.
    pub fn new(plan: &Arc<CoordinationPlan>, min_timeout: Duration) -> EtcdEndpoints {
        let last = LAST_CONNECTED.lock().unwrap_or_else(PoisonError::into_inner);
        let first = plan.endpoints.iter().position(|url| *url == *last).unwrap_or(0);
        EtcdEndpoints(Mutex::new(EndpointUse::new(plan, first, min_timeout.max(plan.lease / 4))))
    }

    pub fn current(&self) -> Arc<EndpointUse> {
        let mut link = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let has_failed = link.failure.borrow().is_some();
        if has_failed {
            let next = (link.index + 1) % link.plan.endpoints.len();
            *link = EndpointUse::new(&link.plan, next, link.timeout);
        }
        Arc::clone(&link)
    }
}

impl EndpointUse {
    fn new(plan: &Arc<CoordinationPlan>, index: usize, timeout: Duration) -> Arc<EndpointUse> {
        let client = OnceCell::new();
        let failure = watch::Sender::new(None);
        Arc::new(EndpointUse { plan: plan.clone(), index, timeout, client, failure })
    }

    pub fn prefix(&self) -> String {
        self.plan.prefix()
    }

    /// Connects and logs in at the first call.
    pub async fn client(&self) -> Result<Client, String> {
        let url = &self.plan.endpoints[self.index];
        let open = || async move {
            let client = connection::open(&self.plan, url, self.timeout).await?;
            LAST_CONNECTED.lock().unwrap_or_else(PoisonError::into_inner).clone_from(url);
            Ok(client)
        };
        self.client.get_or_init(open).await.clone().map_err(|cause| self.fail(&cause))
    }

    /// Waits for the answer to a request, for at most [`EndpointUse::timeout`].
    pub async fn call<T>(
        &self,
        request: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        within(self.timeout, request).await.map_err(|cause| self.fail(&cause))
    }

    /// Ends the use of the endpoint, and returns the cause with its URL.
    pub fn fail(&self, cause: &str) -> String {
        let text = format!("etcd at {}: {cause}", self.plan.endpoints[self.index]);
        self.failure.send_modify(|first| _ = first.get_or_insert_with(|| text.clone()));
        text
    }

    /// Abandons `work` at the first failure of anything that uses the endpoint.
    pub async fn until_failure<T>(
        &self,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let mut failure = self.failure.subscribe();
        let failed = async move {
            let first = failure.wait_for(Option::is_some).await;
            first.ok().and_then(|it| Option::clone(&it)).unwrap_or_default()
        };
        tokio::select! {
            biased;
            why = failed => Err(why),
            outcome = work => outcome,
        }
    }
}
