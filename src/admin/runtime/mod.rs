//! Serves the routes and metrics of Iggy's connectors runtime in its formats, if `iggy_api` is set.
//! Scripts and dashboards that were written for that runtime then work with this daemon.
//!
//! No route returns or changes a configuration, because a configuration holds secrets.

mod host;
mod report;

use std::sync::{Arc, Mutex, PoisonError};

use axum::Router;
use axum::extract::{Extension, Path, State};
use axum::http::header::{ACCEPT, ALLOW};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any, get};
use serde_json::{Value, json};

use self::host::HostSampler;
pub(crate) use self::report::RuntimeApi;
pub(super) use self::report::encode_metrics;
use super::caller::{Caller, withhold};
use super::console;
use super::routes::{HandlerState, answer, json, send_command};
use crate::status::admin_command::Action;

type Api = State<Arc<HandlerState>>;

/// Who may make a request when `iggy_api` is set. The bearer token opens every route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApiAccess {
    Public,
    /// A route of the runtime: if there is an `api_key`, it is needed, also on loopback.
    NeedsKey,
    /// The usual rules apply, and the `api_key` can stand in for the token.
    TakesKey,
    /// The usual rules apply.
    IgnoresKey,
}

impl ApiAccess {
    pub fn of(method: &Method, path: &str) -> ApiAccess {
        let reads = matches!(*method, Method::GET | Method::HEAD);
        match path.split('/').skip(1).collect::<Vec<_>>()[..] {
            ["" | "health"] if reads => ApiAccess::Public,
            ["sources" | "sinks" | "stats"] | ["sources", _] if reads => ApiAccess::NeedsKey,
            ["sources", _, "configs" | "transforms", ..] => ApiAccess::NeedsKey,
            ["sources", _, "restart"] => ApiAccess::TakesKey,
            _ if reads => ApiAccess::TakesKey,
            _ => ApiAccess::IgnoresKey,
        }
    }
}

/// Whether the header `api-key` holds the configured key.
pub(super) fn has_key(shared: &HandlerState, headers: &HeaderMap) -> bool {
    let key = shared.runtime.as_ref().and_then(|api| api.key.as_ref());
    let shown = headers.get("api-key").and_then(|value| str::from_utf8(value.as_bytes()).ok());
    key.zip(shown).is_some_and(|(key, shown)| key.matches(shown))
}

pub(super) fn unauthorized() -> Response {
    let reason = "this needs the header api-key: <api_key of [admin]>";
    error(StatusCode::UNAUTHORIZED, "unauthorized", reason)
}

pub(super) fn routes() -> Router<Arc<HandlerState>> {
    let sampler = Arc::new(Mutex::new(HostSampler::new()));
    let stats = move |State(shared): Api| {
        let usage = sampler.lock().unwrap_or_else(PoisonError::into_inner).sample();
        let stats = report::stats(&shared.cache.overview(), shared.cache.now(), usage);
        std::future::ready(json(StatusCode::OK, &stats))
    };
    let health = async || json(StatusCode::OK, &json!({ "status": "healthy" }));
    let only = |route: MethodRouter<Arc<HandlerState>>| route.fallback(read_only);
    Router::new()
        .route("/", only(get(banner)))
        .route("/health", only(get(health)))
        .route("/stats", only(get(stats)))
        .route("/sinks", only(get(async || json(StatusCode::OK, &Value::Array(Vec::new())))))
        .route("/sources", only(get(sources)))
        .route("/sources/{key}", only(get(source)))
        .route("/sources/{key}/transforms", any(no_configuration))
        .route("/sources/{key}/configs", any(no_configuration))
        .route("/sources/{key}/configs/{*rest}", any(no_configuration))
}

/// A browser is led to the console. Any other client gets the text that the runtime has here.
async fn banner(headers: HeaderMap) -> Response {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if accept.starts_with("text/html") {
        return console::redirect_from_root();
    }
    answer(StatusCode::OK, "text/plain", "Connector Runtime API".into())
}

async fn sources(State(shared): Api, Extension(caller): Extension<Caller>) -> Response {
    let view = shared.cache.overview();
    let rows: Vec<Value> = report::connectors(&view).map(|it| it.info()).collect();
    caller.reply(StatusCode::OK, &rows, |rows| {
        rows.as_array_mut().into_iter().flatten().for_each(withhold_last_error);
    })
}

async fn source(
    State(shared): Api,
    Extension(caller): Extension<Caller>,
    Path(key): Path<String>,
) -> Response {
    let view = shared.cache.overview();
    let found = report::connectors(&view).find(|it| it.key() == key);
    let Some(found) = found else { return not_found(&key) };
    caller.reply(StatusCode::OK, &found.details(), withhold_last_error)
}

/// The other texts of a source in the runtime's format come from the configuration.
fn withhold_last_error(source: &mut Value) {
    if let Some(error) = source.get_mut("last_error") {
        withhold(error);
    }
}

/// Restarts the source that has `key` in Iggy.
pub(super) async fn restart(shared: &HandlerState, key: &str) -> Response {
    let view = shared.cache.overview();
    let found = report::connectors(&view).find(|it| it.key() == key);
    let Some(source) = found.map(|it| it.source.info.key.clone()) else { return not_found(key) };
    match send_command(shared, &source, Action::Restart).await {
        Ok(_) => StatusCode::NO_CONTENT.into_response(),
        Err((status, reason)) => error(status, "restart_failed", &reason),
    }
}

async fn no_configuration() -> Response {
    let reason = "configurations hold secrets, so this API neither returns nor changes them; use \
                  `tidegate config show`, or edit the file and run `tidegate reload`";
    error(StatusCode::FORBIDDEN, "configuration_not_served", reason)
}

async fn read_only() -> Response {
    let refusal = error(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", "use GET or HEAD");
    ([(ALLOW, "GET, HEAD")], refusal).into_response()
}

fn not_found(key: &str) -> Response {
    error(StatusCode::NOT_FOUND, "source_not_found", &format!("no source has the key {key:?}"))
}

fn error(status: StatusCode, code: &str, reason: &str) -> Response {
    json(status, &json!({ "code": code, "reason": reason }))
}
