//! The thread of one listener: accepts connections, serves HTTP/1.1 on each, and passes the
//! replies of the sources to the requests that wait for them.

use std::cell::RefCell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::{spawn_local, yield_now};
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsAcceptor;

use super::connection::{ConnectionPhase, Observed, WebhookConnection};
use super::endpoint::WebhookEndpoint;
use super::exchange::PendingRequests;
use super::paths::{EndpointPaths, wait_while};
use super::pool::ConnectionPool;
use super::reply::{Rejection, Response};
use crate::batch::{FeedId, SourceKey};
use crate::config::http::listener::ListenerPlan;
use crate::ingest::http::{HttpReply, ListenerUpdate};
use crate::net::server_tls::log_failed_handshake;
use crate::os::clock::wall;

/// Connections beyond `max_connections` that are kept until they have been answered 503.
pub(super) const MAX_SURPLUS_CONNECTIONS: usize = 64;
/// Headers of a request; one with more is answered 431.
const MAX_HEADERS: usize = 100;
/// The smallest read buffer that hyper accepts.
const MIN_BUFFER_BYTES: usize = 8 << 10;
/// How long a closing connection discards input, so that its client can read the last reply.
const LINGER: Duration = Duration::from_secs(5);
/// How long a stop waits for clients that do not read their replies.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// The pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// What other threads send to a listener.
pub(super) enum ListenerMessage {
    Reply(u64, HttpReply),
    Update(SourceKey, ListenerUpdate),
    /// This feed has been removed, so every reply of it is in front of this message.
    Disconnect(FeedId),
    /// A reload is about to stop this source. Its requests wait until
    /// [`ListenerMessage::Reloaded`].
    Restart(SourceKey),
    Reloaded,
    /// From a reload, which is about to start the source.
    Add(Box<WebhookEndpoint>),
    Remove(SourceKey),
    /// The certificate for new connections.
    Tls(TlsAcceptor),
    /// Its sources have ended, so every reply is in front of this message.
    Stop,
}

/// The other end of a connection.
#[derive(Clone, Copy)]
struct RemotePeer {
    address: IpAddr,
    /// The local and the remote address.
    ends: [SocketAddr; 2],
    /// The connection is beyond `max_connections`.
    is_surplus: bool,
}

pub(super) struct WebhookServer {
    plan: ListenerPlan,
    tls: RefCell<Option<TlsAcceptor>>,
    paths: RefCell<EndpointPaths>,
    pending: PendingRequests,
    connections: Rc<ConnectionPool>,
}

impl WebhookServer {
    pub fn new(
        plan: ListenerPlan,
        tls: Option<TlsAcceptor>,
        paths: EndpointPaths,
    ) -> Rc<WebhookServer> {
        let paths = RefCell::new(paths);
        let pending = PendingRequests::default();
        let connections = ConnectionPool::new(plan.max_connections);
        Rc::new(WebhookServer { plan, tls: RefCell::new(tls), paths, pending, connections })
    }

    /// Serves until [`ListenerMessage::Stop`], and then until the replies are written.
    pub async fn run(
        self: Rc<Self>,
        socket: TcpListener,
        mut inbox: UnboundedReceiver<ListenerMessage>,
    ) {
        let accepting = spawn_local(self.clone().accept_all(socket));
        // A task, since the runtime polls for I/O before each turn of its main future.
        let server = self.clone();
        let dispatching = spawn_local(async move {
            while let Some(message) = inbox.recv().await {
                match message {
                    ListenerMessage::Reply(id, reply) => server.pending.handle_reply(id, reply),
                    ListenerMessage::Update(source, it) => {
                        server.paths.borrow_mut().update(&source, it)
                    }
                    ListenerMessage::Disconnect(feed) => server.pending.fail_feed(feed),
                    ListenerMessage::Restart(source) => {
                        server.paths.borrow_mut().begin_restart(&source)
                    }
                    ListenerMessage::Reloaded => server.paths.borrow_mut().end_restarts(),
                    ListenerMessage::Add(endpoint) => {
                        server.paths.borrow_mut().add(*endpoint, true)
                    }
                    ListenerMessage::Remove(source) => server.paths.borrow_mut().remove(&source),
                    ListenerMessage::Tls(tls) => *server.tls.borrow_mut() = Some(tls),
                    ListenerMessage::Stop => break,
                }
            }
        });
        let _ = dispatching.await;
        accepting.abort();
        self.pending.close();
        self.paths.borrow_mut().end_restarts();
        let deadline = Instant::now() + STOP_GRACE;
        while self.connections.owes_replies() && Instant::now() < deadline {
            sleep(Duration::from_millis(1)).await;
        }
    }

    async fn accept_all(self: Rc<Self>, socket: TcpListener) {
        let surplus = ConnectionPool::new(MAX_SURPLUS_CONNECTIONS);
        loop {
            let accepted = socket.accept().await;
            match accepted.and_then(|(stream, from)| Ok((stream.local_addr()?, from, stream))) {
                Ok((local, from, stream)) => {
                    let is_surplus = !self.connections.make_room() && surplus.make_room();
                    let pool = if is_surplus { &surplus } else { &self.connections };
                    let connection = Rc::new(WebhookConnection::new(&self.plan));
                    let peer = RemotePeer { address: from.ip(), ends: [local, from], is_surplus };
                    let serve = self.clone().serve(stream, connection.clone(), peer);
                    pool.spawn(connection, serve);
                }
                Err(error) => {
                    let address = &self.plan.address;
                    tracing::warn!(%address, %error, "a webhook listener cannot accept");
                    let is_out_of_files = error.raw_os_error() == Some(libc::EMFILE);
                    if !(is_out_of_files && self.connections.close_oldest()) {
                        sleep(ACCEPT_PAUSE).await;
                    }
                }
            }
            // Let the new connection be read before the next one can evict it.
            yield_now().await;
        }
    }

    /// Only a failure of TLS is logged. Other errors of a connection need nothing from an operator.
    async fn serve(
        self: Rc<Self>,
        mut stream: TcpStream,
        connection: Rc<WebhookConnection>,
        peer: RemotePeer,
    ) {
        let _ = stream.set_nodelay(true);
        let served = connection.supervise(async {
            let tls = self.tls.borrow().clone();
            let Some(tls) = tls else {
                return self.serve_http(&mut stream, &connection, peer).await;
            };
            // Boxed, so that a connection without TLS does not pay for the size of its state.
            Box::pin(async {
                match tls.accept(&mut stream).await {
                    Ok(stream) => {
                        connection.enter(ConnectionPhase::Head);
                        self.serve_http(stream, &connection, peer).await;
                    }
                    Err(error) => {
                        let listener = format!("the webhook listener {}", self.plan.address);
                        log_failed_handshake(&listener, Some(peer.address), &error);
                    }
                }
            })
            .await;
        });
        if served.await.is_some() {
            // To close a socket with unread input resets it, which can destroy the last reply.
            let deadline = connection.enter(ConnectionPhase::Idle) + LINGER;
            connection.until(deadline, discard_input(&mut stream)).await;
        }
    }

    async fn serve_http(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        connection: &WebhookConnection,
        peer: RemotePeer,
    ) {
        let service = service_fn(|request| self.answer(request, connection, peer));
        let _ = http1::Builder::new()
            .header_read_timeout(None)
            .max_header_size(self.plan.max_header_bytes)
            .max_buf_size(self.plan.max_header_bytes.max(MIN_BUFFER_BYTES))
            .max_headers(MAX_HEADERS)
            .keep_alive(!peer.is_surplus)
            .half_close(true)
            .serve_connection(TokioIo::new(Observed { stream, connection }), service)
            .await;
    }

    /// The endpoint of a path. A secret one may belong to a source that is about to report it.
    async fn find(
        &self,
        path: &str,
        connection: &WebhookConnection,
    ) -> Result<Arc<WebhookEndpoint>, Rejection> {
        let found = self.paths.borrow().find(path);
        let Err(Rejection::Unavailable(_)) = found else { return found };
        let Some(timeout) = self.paths.borrow().loading_timeout() else { return found };
        let loaded = wait_while(&self.paths, |paths| paths.loading_timeout().is_some());
        connection.until(connection.enter(ConnectionPhase::Body) + timeout, loaded).await;
        self.paths.borrow().find(path)
    }

    async fn answer(
        &self,
        request: Request<Incoming>,
        connection: &WebhookConnection,
        peer: RemotePeer,
    ) -> Result<Response, Infallible> {
        let (head, body) = request.into_parts();
        let mut unread = Some(body).filter(|body| !body.is_end_stream());
        let may_be_probe = matches!(head.method, Method::GET | Method::HEAD);
        let sends = !head.method.is_safe();
        let health = may_be_probe.then(|| self.paths.borrow().probe(head.uri.path())).flatten();
        let found = self.find(head.uri.path(), connection).await;
        let endpoint = found.as_ref().ok().filter(|_| health.is_none()).cloned();
        let outcome = match (health, found) {
            (Some(health), _) => Ok(health),
            (_, Err(rejection)) => Err(rejection),
            _ if peer.is_surplus => Err(Rejection::unavailable("max_connections is reached")),
            // Senders retry after a 503, so their messages arrive once the operator has decided.
            (_, Ok(endpoint)) if let Err(refusal) = endpoint.plan.guard.check(&peer.ends) => {
                Err(Rejection::Unavailable(refusal.to_string()))
            }
            (_, Ok(endpoint)) => {
                let listener = (&self.pending, &self.paths);
                endpoint.deliver((head, peer.address), &mut unread, connection, listener).await
            }
        };
        if let Some(rejection) = outcome.as_ref().err().filter(|_| sends) {
            self.record(endpoint.as_deref(), rejection, peer.address);
        }
        let mut response = outcome.unwrap_or_else(Rejection::into_response);
        if unread.is_some() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if let Some(endpoint) = endpoint {
            endpoint.counts.add(response.status().as_u16());
        }
        connection.enter(ConnectionPhase::Replying);
        Ok(response)
    }

    /// Makes a refusal visible. The path is left out, because it may be a secret.
    #[cold]
    fn record(&self, endpoint: Option<&WebhookEndpoint>, rejection: &Rejection, peer: IpAddr) {
        let address = &self.plan.address;
        let peer = peer.to_canonical();
        match endpoint {
            Some(endpoint) => endpoint.counts.refuse(wall(), rejection.reason(), || {
                format!("a request from {peer}: {rejection}")
            }),
            None => tracing::warn!(%address, %peer, "a webhook was refused: {rejection}"),
        }
    }
}

/// Ends the output, and reads until the client closes too.
async fn discard_input(stream: &mut TcpStream) {
    let mut stream = Pin::new(stream);
    let _ = poll_fn(|cx| stream.as_mut().poll_shutdown(cx)).await;
    let mut read = |cx: &mut std::task::Context<'_>| {
        let mut bytes = [0; MIN_BUFFER_BYTES];
        let mut buffer = ReadBuf::new(&mut bytes);
        stream.as_mut().poll_read(cx, &mut buffer).map_ok(|()| buffer.filled().len())
    };
    while let Ok(1..) = poll_fn(&mut read).await {}
}
