//! Maps the URL paths of one listener to sources. Each source has its configured `path`, and may
//! have secret paths of the form `/e/<id>`.
//!
//! A source reports its secret paths only after it has read its checkpoint, because the checkpoint
//! may revoke some of them. While a reload restarts a source, the requests for it wait here.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use tokio::sync::Notify;

use super::endpoint::WebhookEndpoint;
use super::reply::{self, Rejection, Response};
use crate::batch::SourceKey;
use crate::ingest::http::ListenerUpdate;

const SECRET_PREFIX: &str = "/e/";

#[derive(Default)]
pub(super) struct EndpointPaths {
    named: HashMap<String, Arc<WebhookEndpoint>>,
    /// By id. The standard hasher is keyed, so the time of a lookup reveals no part of an id.
    secret: std::collections::HashMap<String, Arc<WebhookEndpoint>>,
    sources: HashMap<SourceKey, EndpointState>,
    /// Wakes the requests in [`wait_while`].
    changed: Arc<Notify>,
}

struct EndpointState {
    endpoint: Arc<WebhookEndpoint>,
    /// It will report secret paths, and has not yet.
    is_loading: bool,
    is_serving: bool,
    /// A reload is about to stop or to start it.
    is_restarting: bool,
}

impl EndpointPaths {
    /// Adds a source, in place of an earlier one with its key.
    pub fn add(&mut self, endpoint: WebhookEndpoint, is_restarting: bool) {
        let key = endpoint.plan.key.clone();
        self.remove(&key);
        let endpoint = Arc::new(endpoint);
        self.named.extend(endpoint.plan.path.clone().map(|path| (path, endpoint.clone())));
        let is_loading = endpoint.plan.has_endpoints();
        let state = EndpointState { endpoint, is_loading, is_serving: false, is_restarting };
        self.sources.insert(key, state);
    }

    pub fn begin_restart(&mut self, source: &SourceKey) {
        if let Some(state) = self.sources.get_mut(source) {
            state.is_restarting = true;
        }
    }

    pub fn end_restarts(&mut self) {
        self.sources.values_mut().for_each(|state| state.is_restarting = false);
        self.changed.notify_waiters();
    }

    pub fn is_restarting(&self, source: &SourceKey) -> bool {
        self.sources.get(source).is_some_and(|state| state.is_restarting)
    }

    /// The endpoint of the source's present configuration.
    pub fn of_source(&self, source: &SourceKey) -> Option<Arc<WebhookEndpoint>> {
        self.sources.get(source).map(|state| state.endpoint.clone())
    }

    /// How long a request may wait for secret paths, if some are about to be reported.
    pub fn loading_timeout(&self) -> Option<Duration> {
        let starts = |it: &&EndpointState| it.is_restarting || it.endpoint.port().is_some();
        let loading = self.sources.values().filter(|it| it.is_loading).filter(starts);
        loading.map(|it| it.endpoint.plan.ack_timeout).max()
    }

    pub fn remove(&mut self, source: &SourceKey) {
        self.named.retain(|_, endpoint| endpoint.plan.key != *source);
        self.secret.retain(|_, endpoint| endpoint.plan.key != *source);
        self.sources.remove(source);
        self.changed.notify_waiters();
    }

    pub fn update(&mut self, source: &SourceKey, update: ListenerUpdate) {
        let Some(state) = self.sources.get_mut(source) else { return };
        let plans = match update {
            ListenerUpdate::Serving(is_serving) => return state.is_serving = is_serving,
            ListenerUpdate::Endpoints(plans) => plans,
        };
        state.is_loading = false;
        self.changed.notify_waiters();
        for plan in plans {
            let mut endpoint = Arc::new(state.endpoint.for_secret_path(&plan));
            // The choice must not depend on which source starts first.
            if let Some(other) = self.secret.get(plan.id.expose()) {
                let one = endpoint.plan.key.clone();
                let two = &other.plan.key;
                tracing::warn!(%one, %two, "two sources have one endpoint; the first by name wins");
                if *two < one {
                    endpoint = other.clone();
                }
            }
            self.secret.insert(plan.id.expose().to_owned(), endpoint);
        }
    }

    /// An unknown, a revoked and an expired endpoint get the same rejection.
    pub fn find(&self, path: &str) -> Result<Arc<WebhookEndpoint>, Rejection> {
        if let Some(endpoint) = self.named.get(path) {
            return Ok(endpoint.clone());
        }
        let id = path.strip_prefix(SECRET_PREFIX).ok_or(Rejection::Path)?;
        match self.secret.get(id).filter(|endpoint| !endpoint.has_expired()) {
            Some(endpoint) => Ok(endpoint.clone()),
            // A sender retries after 503, but may give up after 404.
            None if self.sources.values().any(|source| source.is_loading) => {
                Err(Rejection::unavailable("a source has not loaded its endpoints"))
            }
            None => Err(Rejection::Path),
        }
    }

    /// The reply to a GET or HEAD of `path`, if that is the path of a probe.
    pub fn probe(&self, path: &str) -> Option<Response> {
        let is_ready = match path {
            "/health" => return self.health(),
            "/readyz" => self.sources.values().all(|source| source.endpoint.counts.is_ready()),
            _ => self.sources.get(path.strip_prefix("/readyz/")?)?.endpoint.counts.is_ready(),
        };
        Some(match is_ready {
            true => reply::healthy(),
            false => Rejection::unavailable("a source cannot deliver").into_response(),
        })
    }

    /// The reply to `GET /health`, which exists if a source has `iggy_api`.
    fn health(&self) -> Option<Response> {
        let mut sources = self.sources.values().filter(|it| it.endpoint.plan.iggy_api).peekable();
        sources.peek()?;
        Some(match sources.any(|source| source.is_serving) {
            true => reply::healthy(),
            false => Rejection::unavailable("no source takes requests").into_response(),
        })
    }
}

/// Waits until `holds` is false. Only the listener's thread changes the paths.
pub(super) async fn wait_while(
    paths: &RefCell<EndpointPaths>,
    holds: impl Fn(&EndpointPaths) -> bool,
) {
    let changed = paths.borrow().changed.clone();
    while holds(&paths.borrow()) {
        changed.notified().await;
    }
}
