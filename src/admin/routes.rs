//! The routes of the admin interface and their authorization.
//!
//! Reads need no token on loopback or a Unix socket. Commands need the bearer token of `[admin]`.
//! On other addresses, every route but `/livez` and the console's files needs it. A refused request
//! changes nothing. [`ApiAccess`] has what `iggy_api` adds to these rules, and [`Caller`] what a
//! read without the token may show.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, Extension, Path, Request, State};
use axum::http::header::{
    ACCEPT, ALLOW, AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use serde::Serialize;
use tokio::sync::oneshot;

use super::caller::{Caller, WANTS_VALUES_HEADER, withhold, withhold_in_rows, withhold_in_status};
use super::connectors::{connector, connectors, destinations};
use super::history::{self, FlowHistory};
use super::metrics::{Exposition, TextFormat};
use super::overview::ConfiguredSource;
use super::process::ProcessUsage;
use super::report::{liveness, readiness, status_report};
use super::runtime::{self, ApiAccess, RuntimeApi};
use super::status_cache::StatusCache;
use super::{STATUS_SCHEMA, abandon, console, losses, snapshot_request};
use crate::config::{AdminToken, RouteTransform, value};
use crate::os::mailbox::ChannelSender;
use crate::status::admin_command::{Action, AdminCommand, Answer, Refused, Reopen, SourceCommand};

/// The paths that answer `GET`.
const PATHS: [&str; 13] = [
    "/livez",
    "/readyz",
    "/status",
    "/status/schema.json",
    "/metrics",
    "/history",
    "/history/{key}",
    "/connectors",
    "/connectors/{key}",
    "/connectors/{key}/destinations",
    "/sources/{key}/route-mapping",
    "/console",
    "/reload/{number}",
];
/// The commands, which are sent by POST.
const ORDERS: [&str; 10] = [
    "/sources/{key}/pause",
    "/sources/{key}/resume",
    "/sources/{key}/restart",
    "/sources/{key}/cdc/abandon-batch",
    "/reload",
    "/sources/{key}/snapshot",
    "/sources/{key}/accept-gap",
    "/sources/{key}/lock",
    "/sources/{key}/unlock",
    "/sources/{key}/acknowledge",
];
/// Largest body of a request, bytes.
pub(super) const MAX_BODY_BYTES: usize = 4096;
/// After this time a caller is told that its command is still running.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// State shared by the handlers.
#[derive(Clone)]
pub(super) struct HandlerState {
    pub cache: StatusCache,
    pub history: Arc<Mutex<FlowHistory>>,
    pub orders: ChannelSender<AdminCommand>,
    pub token: Option<AdminToken>,
    /// Callers may come from other machines.
    pub is_exposed: bool,
    pub runtime: Option<Arc<RuntimeApi>>,
}

/// Builds the router.
pub(super) fn router(shared: HandlerState) -> Router {
    let shared = Arc::new(shared);
    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/status", get(status))
        .route("/status/schema.json", get(schema))
        .route("/metrics", get(metrics))
        .route("/connectors", get(all_connectors))
        .route("/connectors/{key}", get(one_connector))
        .route("/connectors/{key}/destinations", get(its_destinations))
        .route("/sources/{key}/route-mapping", get(route_mapping))
        .route("/sources/{key}/pause", plain_command(Action::Pause))
        .route("/sources/{key}/resume", plain_command(Action::Resume))
        .route("/sources/{key}/restart", post(restart))
        .route("/sources/{key}/cdc/abandon-batch", post(abandon_batch))
        .route("/sources/{key}/snapshot", post(snapshot))
        .route("/sources/{key}/accept-gap", reopen(Reopen::AcceptGap))
        .route("/sources/{key}/lock", reopen(Reopen::Lock))
        .route("/sources/{key}/unlock", reopen(Reopen::Unlock))
        .route("/sources/{key}/acknowledge", post(acknowledge))
        .merge(console::routes())
        .merge(history::routes())
        .merge(super::reloads::routes())
        .merge(if shared.runtime.is_some() { runtime::routes() } else { console::root() })
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method)
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(middleware::from_fn_with_state(shared.clone(), authorise))
        .with_state(shared)
}

/// Passes a request on, or refuses it and names the missing credential.
async fn authorise(
    State(shared): State<Arc<HandlerState>>,
    mut request: Request,
    next: Next,
) -> Response {
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    let path = request.uri().path();
    // Only command paths change anything. Other writes are refused without a token check.
    let orders = !reads && is_command(path);
    let is_public = reads && (path == "/livez" || console::serves(path));
    let is_open = if shared.is_exposed { is_public } else { !orders };
    let access = shared.runtime.as_ref().map(|_| ApiAccess::of(request.method(), path));
    let key = shared.runtime.as_ref().and_then(|api| api.key.as_ref());
    let key = key.filter(|_| access != Some(ApiAccess::IgnoresKey));
    let takes_key = key.is_some();
    let needs_key = takes_key && access == Some(ApiAccess::NeedsKey);
    let shown = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let bearer = shown.and_then(|value| value.split_once(' '));
    let bearer = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    // The commands and the console send the key as a bearer token.
    let has_token =
        bearer.is_some_and(|(_, shown)| shared.token.iter().chain(key).any(|it| it.matches(shown)));
    let is_trusted = has_token || (takes_key && runtime::has_key(&shared, request.headers()));
    let has_secret = shared.token.is_some() || takes_key;
    let has_rows = shared.cache.overview().info.sources.iter().any(|it| !it.is_mirror());
    let withholds = !is_trusted && has_secret && has_rows;
    let lacks_values = withholds && request.headers().contains_key(WANTS_VALUES_HEADER);
    if is_trusted || access == Some(ApiAccess::Public) || (is_open && !needs_key && !lacks_values) {
        let caller = if withholds { Caller::Anonymous } else { Caller::SeesValues };
        request.extensions_mut().insert(caller);
        return next.run(request).await;
    }
    if !has_secret {
        let text = "nothing can be changed here: set token in [admin] and restart".to_owned();
        return refusal(StatusCode::FORBIDDEN, text);
    }
    if needs_key || (shared.token.is_none() && request.headers().contains_key("api-key")) {
        return runtime::unauthorized();
    }
    let text = "this needs the header authorization: Bearer <token of [admin]>".to_owned();
    let mut response = refusal(StatusCode::UNAUTHORIZED, text);
    response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    response
}

fn is_command(path: &str) -> bool {
    path == "/reload" || (path.starts_with("/sources/") && !path.ends_with("/route-mapping"))
}

async fn livez(State(shared): State<Arc<HandlerState>>) -> Response {
    let report = liveness(&shared.cache.overview(), shared.cache.now());
    json(if report.live { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, &report)
}

async fn readyz(
    State(shared): State<Arc<HandlerState>>,
    Extension(caller): Extension<Caller>,
) -> Response {
    let view = shared.cache.overview();
    let report = readiness(&view, shared.cache.now());
    let code = if report.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    caller.reply(code, &report, |body| withhold_in_rows(&view, &mut body["reasons"], "source"))
}

/// With `?max_lag_age=2s`, the mirrors also renew older lags, which a later reply then shows.
async fn status(
    State(shared): State<Arc<HandlerState>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    if let Some(text) = parameters.find_map(|parameter| parameter.strip_prefix("max_lag_age=")) {
        let Ok(max_age) = value::duration(text) else {
            let why = "max_lag_age is no duration of up to a year; write it as 2s or 500ms";
            return refusal(StatusCode::BAD_REQUEST, why.to_owned());
        };
        // If the channel is full, the lag stays visibly old, and the caller asks again.
        _ = shared.orders.send(AdminCommand::RenewLags(max_age));
    }
    let view = shared.cache.overview();
    let report = status_report(&view, shared.cache.now());
    caller.reply(StatusCode::OK, &report, |body| withhold_in_status(&view, body))
}

async fn schema() -> Response {
    answer(StatusCode::OK, "application/schema+json", STATUS_SCHEMA.to_owned())
}

async fn metrics(State(shared): State<Arc<HandlerState>>, headers: HeaderMap) -> Response {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let format = TextFormat::negotiate(accept);
    let scrape = Exposition::new(shared.cache.overview(), shared.cache.now(), ProcessUsage::read());
    match scrape.render(format) {
        Ok(body) => answer(StatusCode::OK, format.content_type(), body),
        Err(error) => refusal(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

async fn all_connectors(
    State(shared): State<Arc<HandlerState>>,
    Extension(caller): Extension<Caller>,
) -> Response {
    let view = shared.cache.overview();
    caller.reply(StatusCode::OK, &connectors(&view), |rows| withhold_in_rows(&view, rows, "key"))
}

async fn one_connector(
    State(shared): State<Arc<HandlerState>>,
    Extension(caller): Extension<Caller>,
    Path(key): Path<String>,
) -> Response {
    let view = shared.cache.overview();
    found(caller.about(&view, &key), &key, connector(&view, &key, shared.cache.now()))
}

async fn its_destinations(
    State(shared): State<Arc<HandlerState>>,
    Extension(caller): Extension<Caller>,
    Path(key): Path<String>,
) -> Response {
    let view = shared.cache.overview();
    found(caller.about(&view, &key), &key, destinations(&view, &key))
}

async fn route_mapping(
    State(shared): State<Arc<HandlerState>>,
    Path(key): Path<String>,
) -> Response {
    let info = shared.cache.overview().info.clone();
    let route = info.routes.get(key.as_str());
    if route.is_none() && info.sources.iter().any(|source| *source.key == key) {
        return refusal(StatusCode::NOT_FOUND, format!("source {key:?} has no route transform"));
    }
    // Another daemon would take the entries of the file for the whole mapping.
    if route.is_some_and(|route| route.url.is_some()) {
        let why = format!("source {key:?} has not fetched its mapping yet; see its status");
        return refusal(StatusCode::SERVICE_UNAVAILABLE, why);
    }
    // The mapping is part of the configuration, and no row has contributed to it.
    found(Caller::SeesValues, &key, route.map(RouteTransform::document))
}

fn found(caller: Caller, key: &str, report: Option<impl Serialize>) -> Response {
    match report {
        Some(report) => caller.reply(StatusCode::OK, &report, withhold),
        None => refusal(StatusCode::NOT_FOUND, Refused::Unknown(key.to_owned()).to_string()),
    }
}

/// A request body, or the reason why it could not be read.
pub(super) type RequestBody = Result<Bytes, BytesRejection>;

async fn abandon_batch(
    State(shared): State<Arc<HandlerState>>,
    Path(key): Path<String>,
    body: RequestBody,
) -> Response {
    match body.map(|body| abandon::read(&key, &body)) {
        Ok(Ok(range)) => command(&shared, &key, Action::Abandon(range)).await,
        Ok(Err(text)) => refusal(StatusCode::BAD_REQUEST, text),
        Err(rejection) => unread(&rejection),
    }
}

async fn snapshot(
    State(shared): State<Arc<HandlerState>>,
    Path(key): Path<String>,
    body: RequestBody,
) -> Response {
    let request = match body.map(|body| snapshot_request::read(&body)) {
        Ok(Ok(request)) => request,
        Ok(Err(text)) => return refusal(StatusCode::BAD_REQUEST, text),
        Err(rejection) => return unread(&rejection),
    };
    command(&shared, &key, Action::Snapshot(request)).await
}

async fn acknowledge(
    State(shared): State<Arc<HandlerState>>,
    Path(key): Path<String>,
    body: RequestBody,
) -> Response {
    let through = match body.map(|body| losses::read_request(&body)) {
        Ok(Ok(through)) => through,
        Ok(Err(text)) => return refusal(StatusCode::BAD_REQUEST, text),
        Err(rejection) => return unread(&rejection),
    };
    command(&shared, &key, Action::Acknowledge { through }).await
}

fn reopen(purpose: Reopen) -> MethodRouter<Arc<HandlerState>> {
    post(
        async move |State(shared): State<Arc<HandlerState>>,
                    Path(key): Path<String>,
                    body: RequestBody| {
            match refuse_body(body) {
                Some(refusal) => refusal,
                None => command(&shared, &key, Action::Reopen(purpose)).await,
            }
        },
    )
}

/// A caller with the `api_key` names the source by its key in Iggy, and gets the runtime's reply.
async fn restart(
    State(shared): State<Arc<HandlerState>>,
    Path(key): Path<String>,
    headers: HeaderMap,
    body: RequestBody,
) -> Response {
    if runtime::has_key(&shared, &headers) {
        return runtime::restart(&shared, &key).await;
    }
    without_body(&shared, &key, Action::Restart, body).await
}

fn plain_command(action: Action) -> MethodRouter<Arc<HandlerState>> {
    post(
        async move |State(shared): State<Arc<HandlerState>>,
                    Path(key): Path<String>,
                    body: RequestBody| { without_body(&shared, &key, action, body).await },
    )
}

async fn without_body(
    shared: &HandlerState,
    key: &str,
    action: Action,
    body: RequestBody,
) -> Response {
    match refuse_body(body) {
        Some(refusal) => refusal,
        None => command(shared, key, action).await,
    }
}

/// For a command without parameters, where a body would be a misunderstanding.
pub(super) fn refuse_body(body: RequestBody) -> Option<Response> {
    let text = "this takes no body; nothing was changed";
    match body {
        Err(rejection) => Some(unread(&rejection)),
        Ok(body) if body.is_empty() || body == "{}" => None,
        Ok(_) => Some(refusal(StatusCode::BAD_REQUEST, text.into())),
    }
}

fn unread(rejection: &BytesRejection) -> Response {
    let text = format!("the body cannot be read: {}; nothing was changed", rejection.body_text());
    refusal(rejection.status(), text)
}

async fn command(shared: &HandlerState, key: &str, action: Action) -> Response {
    respond(key, send_command(shared, key, action).await)
}

fn respond(key: &str, outcome: CommandOutcome) -> Response {
    match outcome {
        Ok(done) => json(StatusCode::OK, &DoneBody { source: key, done }),
        Err((status, text)) => refusal(status, text),
    }
}

/// What was done, or the status and the text of the refusal.
type CommandOutcome = Result<String, (StatusCode, String)>;

pub(super) async fn send_command(
    shared: &HandlerState,
    key: &str,
    action: Action,
) -> CommandOutcome {
    let is_refused = |it: &ConfiguredSource| *it.key == *key && !it.capabilities.runs;
    if shared.cache.overview().info.sources.iter().any(is_refused) {
        let text = format!("the file of {key:?} is refused; correct it and run `tidegate reload`");
        return Err((StatusCode::CONFLICT, text));
    }
    let (reply, answered) = oneshot::channel::<Answer>();
    let reply = Box::new(move |answer: Answer| drop(reply.send(answer)));
    let command = SourceCommand { source: key.into(), action, reply };
    if shared.orders.send(AdminCommand::Source(command)).is_err() {
        let text = "too many commands are pending; nothing was changed, try again".to_owned();
        return Err((StatusCode::SERVICE_UNAVAILABLE, text));
    }
    match tokio::time::timeout(COMMAND_TIMEOUT, answered).await {
        Ok(Ok(Ok(done))) => Ok(done),
        Ok(Ok(Err(refused))) => {
            let status = match refused {
                Refused::Unknown(_) => StatusCode::NOT_FOUND,
                Refused::Conflict(_) => StatusCode::CONFLICT,
                Refused::Unsuited(_) => StatusCode::UNPROCESSABLE_ENTITY,
                Refused::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
            };
            Err((status, refused.to_string()))
        }
        Ok(Err(_)) => Err((StatusCode::SERVICE_UNAVAILABLE, "the daemon is stopping".into())),
        Err(_) => {
            let text = "no answer yet: the order is under way; see /status".to_owned();
            Err((StatusCode::GATEWAY_TIMEOUT, text))
        }
    }
}

#[derive(Serialize)]
struct DoneBody<'a> {
    source: &'a str,
    done: String,
}

async fn no_such_path(uri: Uri) -> Response {
    refusal(StatusCode::NOT_FOUND, format!("there is nothing at {}", uri.path()))
}

async fn no_such_method(method: Method, uri: Uri) -> Response {
    let offered = if is_command(uri.path()) { "POST" } else { "GET, HEAD" };
    let text = format!("{method} is not offered here, only {offered}");
    let mut response = refusal(StatusCode::METHOD_NOT_ALLOWED, text);
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(offered));
    response
}

#[derive(Serialize)]
struct UnknownRouteBody {
    error: String,
    paths: [&'static str; 13],
    orders: [&'static str; 10],
}

pub(super) fn refusal(status: StatusCode, error: String) -> Response {
    json(status, &UnknownRouteBody { error, paths: PATHS, orders: ORDERS })
}

pub(super) fn json(status: StatusCode, body: &impl Serialize) -> Response {
    match serde_json::to_string_pretty(body) {
        Ok(text) => answer(status, "application/json", text + "\n"),
        Err(error) => answer(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", format!("{error}\n")),
    }
}

pub(super) fn answer(status: StatusCode, content_type: &'static str, body: String) -> Response {
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store")];
    (status, headers, [(X_CONTENT_TYPE_OPTIONS, "nosniff")], body).into_response()
}
