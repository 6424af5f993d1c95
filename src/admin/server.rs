//! The HTTP server: one thread, one request per connection, and a limit on every resource.
//!
//! A connection has [`HEADER_TIMEOUT`] to send its headers and [`CONNECTION_TIMEOUT`] in total. At
//! most [`MAX_CONNECTIONS`] are open, so that the data path keeps its file descriptors. At the
//! limit, a new connection evicts the oldest one that has not sent its headers, so idle connections
//! cannot block a liveness probe. If all connections await responses, the new one gets 503.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixSocket};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio_rustls::TlsAcceptor;

use super::history::{FlowHistory, keep_sampling};
use super::routes::{HandlerState, router};
use super::status_cache::StatusCache;
use super::tls::ServerCertificate;
use crate::clear_text::CredentialGuard;
use crate::config::{AdminPlan, Listen};
use crate::net::server_tls::log_failed_handshake;
use crate::os::mailbox::ChannelSender;
use crate::status::admin_command::AdminCommand;

/// Connections served at the same time.
const MAX_CONNECTIONS: usize = 16;
/// The listen backlog.
const BACKLOG: u32 = 128;
/// The limit for the TLS handshake, and for the request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// From accept to the last byte of the answer.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Request line and headers; a larger request is answered 431.
const MAX_REQUEST_BYTES: usize = 16 * 1024;
/// Headers of a request; one with more is answered 431.
const MAX_HEADERS: usize = 64;
/// The pause after a failed accept, usually from a lack of file descriptors. It prevents a busy
/// loop.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
/// Failed accepts in a row per log line.
const ACCEPT_FAILURES_PER_LINE: u64 = 30;

/// The first byte that a client of TLS sends.
const TLS_HANDSHAKE: u8 = 0x16;
const NEEDS_TLS: &str = "the admin interface on this port expects TLS; use an https:// address";

const BUSY: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\n\
    retry-after: 1\r\nconnection: close\r\ncontent-length: 32\r\n\r\n\
    {\"error\":\"too many connections\"}";

/// The running admin interface; dropping it closes the socket and ends the thread.
#[derive(Debug)]
pub struct AdminServer {
    address: Listen,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl AdminServer {
    /// The listening address, with the assigned port if 0 was configured.
    pub fn address(&self) -> &Listen {
        &self.address
    }
}

impl Drop for AdminServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // A panic there was already reported by the panic hook.
            let _ = thread.join();
        }
        if let Listen::Unix(path) = &self.address {
            // Best effort: the next start removes a socket that nobody listens on.
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Serves `cache` on a new thread, and forwards the commands of authorized callers. The server
/// accepts requests when this returns.
pub fn start(
    plan: &AdminPlan,
    cache: StatusCache,
    orders: ChannelSender<AdminCommand>,
) -> io::Result<AdminServer> {
    let explain = |error: io::Error| {
        let text = format!(
            "the admin interface cannot listen on {}: {error}; free that address or set another \
             `listen` in [admin]",
            plan.listen
        );
        io::Error::new(error.kind(), text)
    };
    let certificate =
        plan.tls.as_ref().map(ServerCertificate::load).transpose().map_err(|why| {
            io::Error::other(format!(
                "the admin interface cannot serve TLS: {why}; correct admin.tls"
            ))
        })?;
    let bound = BoundSocket::bind(&plan.listen).map_err(explain)?;
    let is_exposed = !bound.address()?.is_local();
    let runtime = cache.overview().info.runtime.clone();
    let history = Arc::new(Mutex::new(FlowHistory::default()));
    let sampling = keep_sampling(cache.clone(), history.clone());
    let shared =
        HandlerState { cache, history, orders, token: plan.token.clone(), is_exposed, runtime };
    serve(bound, certificate, plan.guard.clone(), router(shared), sampling)
}

/// Serves other routes than a daemon's, in plain HTTP and within the same limits.
pub(super) fn start_routes(listen: &Listen, routes: Router) -> io::Result<AdminServer> {
    serve(BoundSocket::bind(listen)?, None, CredentialGuard::AnyAddress, routes, async {})
}

/// `background` runs on the same thread, for as long as the server does.
fn serve(
    bound: BoundSocket,
    certificate: Option<ServerCertificate>,
    guard: CredentialGuard,
    routes: Router,
    background: impl Future<Output = ()> + Send + 'static,
) -> io::Result<AdminServer> {
    let address = bound.address()?;
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
    let listener = {
        let _inside = runtime.enter();
        bound.into_listener()?
    };
    let (stop, stopped) = oneshot::channel::<()>();
    let serve = move || {
        runtime.block_on(async move {
            tokio::spawn(background);
            tokio::spawn(accept_all(listener, certificate, guard, routes));
            // Ends when the sender is dropped; the runtime then drops every connection.
            let _ = stopped.await;
        });
    };
    let thread = std::thread::Builder::new().name("tidegate-admin".into()).spawn(serve)?;
    Ok(AdminServer { address, stop: Some(stop), thread: Some(thread) })
}

/// A listening socket that is not yet registered with a runtime.
enum BoundSocket {
    Tcp(std::net::TcpListener),
    Unix(UnixSocket, PathBuf),
}

impl BoundSocket {
    fn bind(listen: &Listen) -> io::Result<BoundSocket> {
        match listen {
            Listen::Tcp(address) => {
                let listener = std::net::TcpListener::bind(address)?;
                listener.set_nonblocking(true)?;
                Ok(BoundSocket::Tcp(listener))
            }
            Listen::Unix(path) => {
                remove_stale(path)?;
                let socket = UnixSocket::new_stream()?;
                // The socket file inherits the socket's mode, less the umask, so other users can
                // never connect, not even briefly.
                let owned = std::fs::File::from(socket.as_fd().try_clone_to_owned()?);
                owned.set_permissions(std::fs::Permissions::from_mode(0o600))?;
                socket.bind(path)?;
                Ok(BoundSocket::Unix(socket, path.clone()))
            }
        }
    }

    fn address(&self) -> io::Result<Listen> {
        match self {
            BoundSocket::Tcp(listener) => listener.local_addr().map(Listen::Tcp),
            BoundSocket::Unix(_, path) => Ok(Listen::Unix(path.clone())),
        }
    }

    fn into_listener(self) -> io::Result<AdminListener> {
        match self {
            BoundSocket::Tcp(listener) => TcpListener::from_std(listener).map(AdminListener::Tcp),
            BoundSocket::Unix(socket, _) => socket.listen(BACKLOG).map(AdminListener::Unix),
        }
    }
}

/// Removes the socket file of a killed daemon. Any other file at that path is kept.
fn remove_stale(path: &Path) -> io::Result<()> {
    match std::fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() => {
            if std::os::unix::net::UnixStream::connect(path).is_ok() {
                return Err(io::Error::new(io::ErrorKind::AddrInUse, "somebody listens there"));
            }
            std::fs::remove_file(path)
        }
        Ok(_) => Err(io::Error::new(io::ErrorKind::AlreadyExists, "a file that is no socket")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

enum AdminListener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

type RouterService = TowerToHyperService<Router>;

async fn accept_all(
    listener: AdminListener,
    mut certificate: Option<ServerCertificate>,
    guard: CredentialGuard,
    router: Router,
) {
    let service = TowerToHyperService::new(router);
    let mut places = OpenConnections::default();
    let mut failures: u64 = 0;
    loop {
        let accepted = match &listener {
            AdminListener::Tcp(listener) => listener.accept().await.and_then(|(socket, peer)| {
                let service = guarded(&service, &guard, socket.local_addr()?, peer);
                match (places.make_room(), certificate.as_mut().map(ServerCertificate::acceptor)) {
                    (true, Some(tls)) => {
                        places.take(|asked| serve_tls(socket, tls, service, asked))
                    }
                    (true, None) => places.take(|asked| serve_one(socket, service, asked)),
                    // A reply would need a handshake.
                    (false, Some(_)) => {}
                    (false, None) => refuse(socket.into_std()),
                }
                Ok(())
            }),
            AdminListener::Unix(listener) => {
                listener.accept().await.map(|(socket, _)| match places.make_room() {
                    true => places.take(|asked| serve_one(socket, service.clone(), asked)),
                    false => refuse(socket.into_std()),
                })
            }
        };
        match accepted {
            Ok(()) => {
                failures = 0;
                // Let the new connection be read before the next one can evict it.
                tokio::task::yield_now().await;
            }
            Err(error) => {
                if failures.is_multiple_of(ACCEPT_FAILURES_PER_LINE) {
                    tracing::warn!(%error, "the admin interface cannot accept a connection");
                }
                failures += 1;
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// The service for one connection. If `guard` refuses either end, no request reaches a route.
fn guarded(
    service: &RouterService,
    guard: &CredentialGuard,
    local: SocketAddr,
    peer: SocketAddr,
) -> RouterService {
    let Err(refusal) = guard.check(&[local, peer]) else { return service.clone() };
    tracing::warn!(peer = %peer.ip(), "the admin interface refused a connection: {refusal}");
    refusing(StatusCode::FORBIDDEN, &refusal.to_string())
}

/// Answers every request with this error.
fn refusing(status: StatusCode, error: &str) -> RouterService {
    let reply = (status, axum::Json(serde_json::json!({ "error": error })));
    TowerToHyperService::new(Router::new().fallback(move || std::future::ready(reply.clone())))
}

/// The open connections, in order of arrival.
#[derive(Default)]
struct OpenConnections(Vec<OpenConnection>);

struct OpenConnection {
    /// Whether the request's headers have arrived.
    asked: Arc<AtomicBool>,
    task: AbortHandle,
}

impl OpenConnections {
    /// Returns whether a slot is free. If necessary, evicts the oldest connection without a
    /// request.
    fn make_room(&mut self) -> bool {
        self.0.retain(|place| !place.task.is_finished());
        if self.0.len() < MAX_CONNECTIONS {
            return true;
        }
        let is_silent = |place: &OpenConnection| !place.asked.load(Ordering::Relaxed);
        let Some(silent) = self.0.iter().position(is_silent) else { return false };
        self.0.remove(silent).task.abort();
        true
    }

    fn take<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        serve: impl FnOnce(Arc<AtomicBool>) -> F,
    ) {
        let asked = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn(serve(asked.clone())).abort_handle();
        self.0.push(OpenConnection { asked, task });
    }
}

/// Serves a connection of a TLS port. A plain request reaches no route, and is told why.
async fn serve_tls(
    socket: TcpStream,
    tls: TlsAcceptor,
    service: RouterService,
    asked: Arc<AtomicBool>,
) {
    let deadline = tokio::time::Instant::now() + HEADER_TIMEOUT;
    let mut first = [0];
    let Ok(Ok(1)) = tokio::time::timeout_at(deadline, socket.peek(&mut first)).await else {
        return;
    };
    if first != [TLS_HANDSHAKE] {
        let service = refusing(StatusCode::BAD_REQUEST, NEEDS_TLS);
        return serve_one(socket, service, asked).await;
    }
    let peer = socket.peer_addr().ok().map(|address| address.ip());
    match tokio::time::timeout_at(deadline, tls.accept(socket)).await {
        Ok(Ok(stream)) => serve_one(stream, service, asked).await,
        Ok(Err(error)) => log_failed_handshake("the admin interface", peer, &error),
        Err(_) => {}
    }
}

async fn serve_one(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    service: RouterService,
    asked: Arc<AtomicBool>,
) {
    let service = service_fn(|request| {
        asked.store(true, Ordering::Relaxed);
        service.call(request)
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_REQUEST_BYTES)
        .max_headers(MAX_HEADERS)
        .keep_alive(false)
        .half_close(true)
        .serve_connection(TokioIo::new(socket), service);
    // Broken and timed-out connections are not logged: they change nothing, and any client could
    // flood the log with them.
    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
}

/// Tries once to write the refusal, then closes the socket, so a client that does not read costs
/// nothing.
fn refuse<S: Write>(socket: io::Result<S>) {
    if let Ok(mut socket) = socket {
        let _ = socket.write(BUSY);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::time::Instant;

    use super::super::fixture::{capture, condition, finding, info, info_of, running, shard};
    use super::super::routes::MAX_BODY_BYTES;
    use super::*;
    use crate::config::AdminToken;
    use crate::os::mailbox::{Inbox, mailbox};
    use crate::status::Status;
    use crate::status::admin_command::{Abandon, Action, Answer, Refused};

    fn plan(listen: &str, token: Option<&str>) -> AdminPlan {
        let listen = Listen::Tcp(listen.parse().unwrap());
        AdminPlan {
            listen,
            token: token.map(AdminToken::new),
            tls: None,
            guard: CredentialGuard::AnyAddress,
        }
    }

    #[test]
    fn a_connection_with_a_public_end_reaches_no_route() {
        let routes = refusing(StatusCode::NOT_FOUND, "no such route");
        let guard = CredentialGuard::PrivateOnly { advice: "use TLS".to_owned() };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        for (local, peer, status) in [
            ("10.0.0.1:1", "10.0.0.2:1", StatusCode::NOT_FOUND),
            ("192.0.2.1:1", "10.0.0.2:1", StatusCode::FORBIDDEN),
            ("10.0.0.1:1", "192.0.2.1:1", StatusCode::FORBIDDEN),
        ] {
            let service = guarded(&routes, &guard, local.parse().unwrap(), peer.parse().unwrap());
            let request = http::Request::new(axum::body::Body::empty());
            let reply = runtime.block_on(hyper::service::Service::call(&service, request));
            assert_eq!(reply.unwrap().status(), status, "{local} {peer}");
        }
    }

    fn serve() -> (AdminServer, StatusCache) {
        let (server, cache, _orders) = serve_with(&plan("127.0.0.1:0", None));
        (server, cache)
    }

    fn serve_with(plan: &AdminPlan) -> (AdminServer, StatusCache, Inbox<AdminCommand>) {
        let cache = StatusCache::new(info(1, &["orders"]), None);
        cache.update(vec![shard(0, 1, vec![running("orders", 0, 1)])], Vec::new());
        let (post, inbox, heard) = mailbox(4).unwrap();
        // The wake-up channel must stay open while the server runs.
        std::mem::forget(heard);
        (start(plan, cache.clone(), post).unwrap(), cache, inbox)
    }

    fn tcp(server: &AdminServer) -> SocketAddr {
        match server.address() {
            Listen::Tcp(address) => *address,
            Listen::Unix(path) => panic!("listens on {path:?}"),
        }
    }

    fn dial(server: &AdminServer) -> std::net::TcpStream {
        let socket = std::net::TcpStream::connect(tcp(server)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        socket
    }

    /// Sends the request and reads until the server closes. A reset truncates the response.
    fn talk(server: &AdminServer, request: &str) -> String {
        let mut socket = dial(server);
        let _ = socket.write_all(request.as_bytes());
        let mut answer = Vec::new();
        let _ = socket.read_to_end(&mut answer);
        String::from_utf8(answer).unwrap()
    }

    fn ask(server: &AdminServer, method: &str, path: &str) -> (u16, String, String) {
        ask_with(server, method, path, "")
    }

    fn ask_with(
        server: &AdminServer,
        method: &str,
        path: &str,
        headers: &str,
    ) -> (u16, String, String) {
        let request = format!("{method} {path} HTTP/1.1\r\nhost: x\r\n{headers}\r\n");
        parts(&talk(server, &request))
    }

    fn parts(answer: &str) -> (u16, String, String) {
        let (head, body) = answer.split_once("\r\n\r\n").expect("a complete head");
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
        (status.expect("a status code"), head.to_lowercase(), body.to_owned())
    }

    #[test]
    fn every_path_answers_in_its_format() {
        let (server, _board) = serve();
        for (path, format) in [
            ("/livez", "application/json"),
            ("/readyz", "application/json"),
            ("/status", "application/json"),
            ("/history", "application/json"),
            ("/history/orders", "application/json"),
            ("/status/schema.json", "application/schema+json"),
            ("/metrics", "text/plain; version=0.0.4; charset=utf-8"),
        ] {
            let (status, head, body) = ask(&server, "GET", path);
            assert_eq!(status, 200, "{path}: {body}");
            assert!(head.contains(&format!("content-type: {format}")), "{path}: {head}");
            assert!(head.contains("cache-control: no-store") && head.contains("connection: close"));
            if format.contains("json") {
                serde_json::from_str::<serde_json::Value>(&body).expect("JSON");
            }
            let (status, head_only, nothing) = ask(&server, "HEAD", path);
            assert_eq!((status, nothing.as_str()), (200, ""), "HEAD {path}");
            assert!(head_only.contains("content-length: "));
        }
        let (_, _, metrics) = ask(&server, "GET", "/metrics");
        assert!(metrics.contains("process_resident_memory_bytes "));
    }

    #[test]
    fn an_outage_turns_readiness_and_not_liveness() {
        let (server, cache) = serve();
        assert_eq!(ask(&server, "GET", "/readyz").0, 200);
        let shards = || vec![shard(0, 2, vec![running("orders", 0, 1)])];
        cache.update(shards(), vec![finding("orders", None, "unreachable")]);
        let (status, _, body) = ask(&server, "GET", "/readyz");
        assert_eq!(status, 503);
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!(body["reasons"][0]["source"], "orders");
        assert_eq!(body["reasons"][0]["reason"], "unreachable");
        assert_eq!(ask(&server, "GET", "/livez").0, 200);
        cache.update(shards(), Vec::new());
        assert_eq!(ask(&server, "GET", "/readyz").0, 200);
    }

    #[test]
    fn what_is_not_offered_is_refused_with_what_is() {
        let (server, _board) = serve();
        let (status, _, body) = ask(&server, "GET", "/nothing/here");
        assert_eq!(status, 404);
        assert!(body.contains("/nothing/here") && body.contains("/connectors/{key}"), "{body}");
        assert_eq!(ask(&server, "GET", "/history/nobody").0, 404);
        let (server, _, _orders) = serve_with(&plan("127.0.0.1:0", Some("secret")));
        for method in ["POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE"] {
            let (status, head, body) = ask_with(&server, method, "/status", TOKEN);
            assert_eq!(status, 405, "{method}");
            assert!(head.contains("allow: get, head") && body.contains(method), "{head}\n{body}");
            assert_eq!(ask_with(&server, method, "/status", "").0, 405, "{method} without a token");
            assert_eq!(ask_with(&server, method, "/nowhere", "").0, 404, "{method}");
        }
    }

    const TOKEN: &str = "authorization: Bearer secret\r\n";

    #[test]
    fn nothing_changes_without_the_token() {
        let (server, _, orders) = serve_with(&plan("127.0.0.1:0", Some("secret")));
        let wrong = ["", "authorization: Bearer secre\r\n", "authorization: Basic secret\r\n"];
        for header in wrong.into_iter().chain(["authorization: Bearer  secret\r\n"]) {
            let (status, head, body) = ask_with(&server, "POST", "/sources/orders/pause", header);
            assert_eq!(status, 401, "{header}");
            assert!(body.contains("/sources/{key}/pause"), "{body}");
            assert!(head.contains("www-authenticate: bearer"), "{head}");
        }
        let (untold, _, none) = serve_with(&plan("127.0.0.1:0", None));
        let (status, _, body) = ask_with(&untold, "POST", "/sources/orders/pause", TOKEN);
        assert_eq!(status, 403);
        assert!(body.contains("[admin]"), "{body}");
        assert!(orders.take().is_none() && none.take().is_none(), "no order came through");
    }

    #[test]
    fn an_order_reaches_the_control_thread_and_its_answer_the_caller() {
        let (server, _, orders) = serve_with(&plan("127.0.0.1:0", Some("secret")));
        let answers: [(Answer, u16, &str); 4] = [
            (Ok("paused".into()), 200, "paused"),
            (Err(Refused::Unknown("orders".into())), 404, "no source"),
            (Err(Refused::Conflict("another one".into())), 409, "another one"),
            (Err(Refused::Failed("disk".into())), 500, "disk"),
        ];
        for (answer, status, words) in answers {
            let caller = std::thread::scope(|scope| {
                let call =
                    scope.spawn(|| ask_with(&server, "POST", "/sources/orders/pause", TOKEN));
                let asked = loop {
                    match orders.take() {
                        Some(AdminCommand::Source(asked)) => break asked,
                        _ => std::thread::sleep(Duration::from_millis(1)),
                    }
                };
                assert_eq!((&*asked.source, asked.action), ("orders", Action::Pause));
                (asked.reply)(answer);
                call.join().unwrap()
            });
            assert_eq!(caller.0, status);
            assert!(caller.2.contains(words), "{}", caller.2);
        }
        let body = "POST /sources/orders/restart HTTP/1.1\r\nhost: x\r\ncontent-length: 8\r\n";
        let (status, ..) = parts(&talk(&server, &format!("{body}{TOKEN}\r\n{{\"a\":1}}\n")));
        assert_eq!(status, 400, "a body that means nothing is refused");
        assert!(orders.take().is_none());
    }

    fn post_json(server: &AdminServer, path: &str, headers: &str, body: &str) -> (u16, String) {
        let length = body.len();
        let head = format!("POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n");
        let (status, _, answer) = parts(&talk(server, &format!("{head}{headers}\r\n{body}")));
        (status, answer)
    }

    const ABANDON: &str = "/sources/shop/cdc/abandon-batch";

    #[test]
    fn a_confirmed_abandonment_reaches_the_control_thread() {
        let (server, _, orders) = serve_with(&plan("127.0.0.1:0", Some("secret")));
        let body = r#"{"oldest": "1/A0", "through": "1/B0", "confirm": "shop"}"#;
        let answers: [(Answer, u16, &str); 3] = [
            (Ok("gave up 1/90 to 1/B0".into()), 200, "gave up 1/90 to 1/B0"),
            (Err(Refused::Conflict("it is 1/A8 by now".into())), 409, "it is 1/A8 by now"),
            (Err(Refused::Unsuited("it is a mirror".into())), 422, "it is a mirror"),
        ];
        for (answer, status, words) in answers {
            let (got, text) = std::thread::scope(|scope| {
                let call = scope.spawn(|| post_json(&server, ABANDON, TOKEN, body));
                let asked = loop {
                    match orders.take() {
                        Some(AdminCommand::Source(asked)) => break asked,
                        _ => std::thread::sleep(Duration::from_millis(1)),
                    }
                };
                let range = Abandon { oldest: 0x1_0000_00a0, through: Some(0x1_0000_00b0) };
                assert_eq!((&*asked.source, asked.action), ("shop", Action::Abandon(range)));
                (asked.reply)(answer);
                call.join().unwrap()
            });
            assert_eq!(got, status);
            assert!(text.contains(words), "{text}");
        }
    }

    #[test]
    fn nothing_is_abandoned_without_token_form_and_confirmation() {
        let (server, _, orders) = serve_with(&plan("127.0.0.1:0", Some("secret")));
        let good = r#"{"oldest": "1/A0", "through": "current", "confirm": "shop"}"#;
        let long = format!("{good}{}", " ".repeat(MAX_BODY_BYTES));
        for (headers, body, status, words) in [
            ("", good, 401, "authorization"),
            (TOKEN, "", 400, "oldest"),
            (TOKEN, r#"{"oldest": "1/A0", "through": "current"}"#, 400, "confirm"),
            (TOKEN, &good.replace("shop", "ship"), 400, "set it to"),
            (TOKEN, &long, 413, "nothing was changed"),
        ] {
            let (got, text) = post_json(&server, ABANDON, headers, body);
            assert_eq!(got, status, "{body}: {text}");
            assert!(text.contains(words), "{text}");
        }
        let (status, head, _) = ask_with(&server, "GET", ABANDON, TOKEN);
        assert_eq!(status, 405);
        assert!(head.contains("allow: post"), "{head}");
        assert!(orders.take().is_none(), "no order came through");
    }

    #[test]
    fn no_route_shows_a_value_of_a_row_without_the_token() {
        let (server, cache, _orders) = serve_with(&plan("127.0.0.1:0", Some("secret")));
        let wants_values = format!("{}: 1\r\n", crate::admin::WANTS_VALUES_HEADER);
        assert_eq!(ask_with(&server, "GET", "/status", &wants_values).0, 200, "it has no rows");
        let mut held = condition(Status::Degraded, "circuit_open", 1);
        held.detail = "hush".to_owned();
        let mut routed = capture("shop", held);
        routed.destinations[0].topic = crate::batch::TopicName::new("customers", "hush");
        let mut report = shard(0, 2, Vec::new());
        report.routed = vec![routed];
        cache.reconfigure(info_of(1, &[], &["shop"]));
        cache.update(vec![report], Vec::new());
        let destinations = "/connectors/shop/destinations";
        for path in ["/status", "/readyz", "/connectors", "/connectors/shop", destinations] {
            let (status, _, whole) = ask_with(&server, "GET", path, TOKEN);
            assert!(whole.contains("hush"), "{path}: {whole}");
            for header in ["", "authorization: Bearer wrong\r\n"] {
                let (anonymous_status, _, body) = ask_with(&server, "GET", path, header);
                assert_eq!(anonymous_status, status, "{path}");
                assert!(body.contains("circuit_open") && !body.contains("hush"), "{path}: {body}");
            }
            assert_eq!(ask_with(&server, "GET", path, &wants_values).0, 401, "{path}");
        }
        for path in ["/metrics", "/history", "/history/shop", "/livez"] {
            assert!(!ask(&server, "GET", path).2.contains("hush"), "{path}");
        }
    }

    #[test]
    fn off_loopback_only_liveness_is_open() {
        let (server, ..) = serve_with(&plan("0.0.0.0:0", Some("secret")));
        for path in ["/status", "/metrics", "/readyz", "/connectors", "/nowhere"] {
            assert_eq!(ask(&server, "GET", path).0, 401, "{path}");
        }
        assert_eq!(ask(&server, "GET", "/livez").0, 200);
        for scheme in ["Bearer", "bearer", "BEARER"] {
            let header = format!("authorization: {scheme} secret\r\n");
            assert_eq!(ask_with(&server, "GET", "/status", &header).0, 200, "{scheme}");
        }
    }

    #[test]
    fn the_files_of_the_console_are_open_and_carry_a_strict_policy() {
        let (server, ..) = serve_with(&plan("0.0.0.0:0", Some("secret")));
        for (path, format) in [("/console", "text/html"), ("/console/main.js", "text/javascript")] {
            let (status, head, body) = ask(&server, "GET", path);
            assert_eq!(status, 200, "{path}");
            assert!(!body.contains("orders") && !head.contains("unsafe-"), "{path}: {head}");
            for expected in [
                format,
                "content-security-policy: default-src 'none'; script-src 'self';",
                "frame-ancestors 'none'",
                "require-trusted-types-for 'script'; trusted-types 'none'",
                "x-content-type-options: nosniff",
                "referrer-policy: no-referrer",
            ] {
                assert!(head.contains(expected), "{path}: no {expected:?} in {head}");
            }
            assert_eq!(ask(&server, "POST", path).0, 401, "{path}");
            assert_eq!(ask_with(&server, "POST", path, TOKEN).0, 405, "{path}");
        }
        let (status, head, _) = ask(&server, "GET", "/console/");
        assert!(status == 303 && head.contains("location: ../console"), "{head}");
        let (status, head, _) = ask(&server, "GET", "/");
        assert!(status == 303 && head.contains("location: console"), "{head}");
        for path in ["/console/../status", "/console/status", "/consoles", "/history"] {
            assert_eq!(ask(&server, "GET", path).0, 401, "{path}");
        }
    }

    #[test]
    fn a_socket_file_serves_its_owner_and_replaces_only_a_dead_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.sock");
        let plan = AdminPlan {
            listen: Listen::Unix(path.clone()),
            token: None,
            tls: None,
            guard: CredentialGuard::AnyAddress,
        };
        let dead = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let in_use = BoundSocket::bind(&plan.listen).err().expect("somebody listens there");
        assert_eq!(in_use.kind(), io::ErrorKind::AddrInUse);
        drop(dead);
        let (server, ..) = serve_with(&plan);
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let mut socket = std::os::unix::net::UnixStream::connect(&path).unwrap();
        socket.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        drop(server);
        assert!(!path.exists());
        std::fs::write(&path, "precious").unwrap();
        assert!(BoundSocket::bind(&plan.listen).is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
    }

    #[test]
    fn oversized_and_broken_requests_are_refused() {
        let (server, _board) = serve();
        let large = format!("GET /status HTTP/1.1\r\nx: {}\r\n\r\n", "y".repeat(64 * 1024));
        let answer = talk(&server, &large);
        assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 431"), "{answer}");
        for (headers, status) in [(MAX_HEADERS - 1, "200"), (MAX_HEADERS, "431")] {
            let many: String = (0..headers).map(|n| format!("x-{n}: y\r\n")).collect();
            let answer = talk(&server, &format!("GET /livez HTTP/1.1\r\nhost: x\r\n{many}\r\n"));
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{headers}: {answer}");
        }
        let answer = talk(&server, "\u{1}\u{2}\u{3} not http\r\n\r\n");
        assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 400"), "{answer}");
        assert_eq!(ask(&server, "GET", "/livez").0, 200, "and the next caller is served");
    }

    #[test]
    fn silent_callers_keep_nobody_from_asking_whether_it_lives() {
        let (server, ..) = serve_with(&plan("0.0.0.0:0", Some("secret")));
        let mut silent = Vec::new();
        for number in 0..4 * MAX_CONNECTIONS {
            let mut socket = dial(&server);
            if number % 2 == 0 {
                socket.write_all(b"GET /livez HT").unwrap();
            }
            silent.push(socket);
            let begun = Instant::now();
            assert_eq!(ask(&server, "GET", "/livez").0, 200, "{number} silent callers");
            assert!(begun.elapsed() < HEADER_TIMEOUT / 2, "{:?}", begun.elapsed());
        }
    }

    #[test]
    fn callers_that_wait_for_their_answers_keep_their_places() {
        let cache = StatusCache::new(info(1, &["orders"]), None);
        let (post, orders, _heard) = mailbox(MAX_CONNECTIONS).unwrap();
        let server = start(&plan("127.0.0.1:0", Some("secret")), cache, post).unwrap();
        let head = format!("POST /sources/orders/pause HTTP/1.1\r\nhost: x\r\n{TOKEN}\r\n");
        let mut asking: Vec<_> = (0..MAX_CONNECTIONS).map(|_| dial(&server)).collect();
        for socket in &mut asking {
            socket.write_all(head.as_bytes()).unwrap();
        }
        let mut asked = Vec::new();
        let begun = Instant::now();
        while asked.len() < MAX_CONNECTIONS && begun.elapsed() < HEADER_TIMEOUT {
            asked.extend(orders.take());
        }
        assert_eq!(asked.len(), MAX_CONNECTIONS, "all were read");
        let busy = talk(&server, "");
        assert!(busy.starts_with("HTTP/1.1 503"), "the caller too many hears why: {busy:?}");
        for asked in asked {
            let AdminCommand::Source(asked) = asked else { panic!("{asked:?}") };
            (asked.reply)(Ok("paused".into()));
        }
        for mut socket in asking {
            let mut answer = String::new();
            let _ = socket.read_to_string(&mut answer);
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        }
    }

    #[test]
    fn a_socket_file_is_never_open_to_others_while_it_is_made() {
        let dir = tempfile::tempdir().unwrap();
        let listen = Listen::Unix(dir.path().join("admin.sock"));
        let Listen::Unix(path) = &listen else { unreachable!() };
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let watcher = scope.spawn(|| {
                let mut seen = std::collections::BTreeSet::new();
                while !stop.load(Ordering::Relaxed) {
                    if let Ok(meta) = std::fs::symlink_metadata(path) {
                        seen.insert(meta.permissions().mode() & 0o777);
                    }
                }
                seen
            });
            for _ in 0..2_000 {
                drop(BoundSocket::bind(&listen).unwrap());
            }
            stop.store(true, Ordering::Relaxed);
            assert_eq!(watcher.join().unwrap().into_iter().collect::<Vec<_>>(), [0o600]);
        });
    }

    #[test]
    fn silent_callers_are_bounded_and_let_go() {
        let (server, _board) = serve();
        let begun = Instant::now();
        let mut silent: Vec<_> = (0..MAX_CONNECTIONS).map(|_| dial(&server)).collect();
        // A partial request does not extend the timeout.
        silent[1].write_all(b"GET /livez HT").unwrap();
        // Another connection evicts the oldest.
        silent.push(dial(&server));
        assert_eq!(silent.remove(0).read(&mut [0; 16]).unwrap_or(0), 0, "the oldest is let go");
        assert!(begun.elapsed() < HEADER_TIMEOUT, "{:?}", begun.elapsed());
        for mut socket in silent {
            let mut rest = Vec::new();
            let _ = socket.read_to_end(&mut rest);
        }
        let waited = begun.elapsed();
        assert!(waited >= HEADER_TIMEOUT - Duration::from_millis(500), "{waited:?}");
        assert!(waited < HEADER_TIMEOUT * 3, "{waited:?}");
        assert_eq!(ask(&server, "GET", "/status").0, 200);
    }

    #[test]
    fn dropping_the_server_frees_the_address_at_once() {
        let (server, cache) = serve();
        let again = AdminPlan {
            listen: server.address().clone(),
            token: None,
            tls: None,
            guard: CredentialGuard::AnyAddress,
        };
        let _held_open = dial(&server);
        drop(server);
        let (post, ..) = mailbox(1).unwrap();
        let next = start(&again, cache, post).expect("the address is free again");
        assert_eq!(*next.address(), again.listen);
    }

    #[test]
    fn a_taken_address_is_explained() {
        let (server, cache) = serve();
        let taken = AdminPlan {
            listen: server.address().clone(),
            token: None,
            tls: None,
            guard: CredentialGuard::AnyAddress,
        };
        let (post, ..) = mailbox(1).unwrap();
        let error = start(&taken, cache, post).expect_err("two cannot listen");
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        let text = error.to_string();
        assert!(text.contains(&taken.listen.to_string()) && text.contains("[admin]"), "{text}");
    }
}
