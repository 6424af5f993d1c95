//! Sends one HTTP request to the admin interface, over TCP, TLS or a Unix socket. The daemon serves
//! one request per connection, so no connection is kept.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{panic, thread};

use http::header::HOST;
use http::{Request, Uri};
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio::time;

use super::target::AdminAddress;
use super::tls;
use crate::net::tls::Trust;

/// A partition with full histories of gaps and changes takes about 10 KiB of the status.
pub(super) const MAX_REPLY_BYTES: usize = 128 << 20;
/// The pause between attempts to connect to a Unix socket whose backlog is full.
const BACKLOG_RETRY: Duration = Duration::from_millis(10);

/// The status code and the body.
pub(super) type Reply = (u16, Vec<u8>);

/// Why a request has no reply.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("the token or the address has a character that HTTP forbids")]
    BadRequest(#[from] http::Error),
    #[error("the reply is not HTTP")]
    NotHttp,
    #[error("the reply exceeds {} MiB", MAX_REPLY_BYTES >> 20)]
    TooLarge,
    #[error("no complete reply within {0:.0?}")]
    Timeout(Duration),
    #[error("{0}")]
    Tls(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Failure {
    fn of_io(error: &io::Error) -> Failure {
        match tls::explain(error) {
            Some(text) => Failure::Tls(text),
            None => io::Error::new(error.kind(), error.to_string()).into(),
        }
    }

    fn of_hyper(error: &hyper::Error) -> Failure {
        let source = error.source();
        if let Some(cause) = source.and_then(|it| it.downcast_ref::<hyper::Error>()) {
            Failure::of_hyper(cause)
        } else if let Some(cause) = source.and_then(|it| it.downcast_ref::<io::Error>()) {
            Failure::of_io(cause)
        } else if error.is_incomplete_message() || error.is_canceled() || error.is_closed() {
            io::Error::other("the connection ended before the reply was complete").into()
        } else {
            Failure::NotHttp
        }
    }
}

/// Sends `request`, whose URL is absolute, and blocks for `timeout` at most. The connection uses
/// TLS if there is a `trust`.
pub(super) fn send(
    address: &AdminAddress,
    trust: Option<&Trust>,
    request: Request<String>,
    timeout: Duration,
) -> Result<Reply, Failure> {
    let run = move || -> Result<Reply, Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let reply = connect_and_exchange(address, trust, request, timeout);
        let reply = runtime.block_on(async { time::timeout(timeout, reply).await });
        // Dropping the runtime would wait for a name lookup that hangs.
        runtime.shutdown_background();
        reply.unwrap_or(Err(Failure::Timeout(timeout)))
    };
    // The caller's thread may already be inside a runtime, where tokio refuses to run another.
    thread::scope(|scope| {
        let worker = thread::Builder::new().spawn_scoped(scope, run)?;
        worker.join().unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}

async fn connect_and_exchange(
    address: &AdminAddress,
    trust: Option<&Trust>,
    request: Request<String>,
    timeout: Duration,
) -> Result<Reply, Failure> {
    if let AdminAddress::Unix(path) = address {
        let (reader, writer) = connect_unix(path).await?.into_split();
        return exchange(tokio::io::join(reader, UnixWriter(writer)), request).await;
    }
    let url = request.uri();
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let port = url.port_u16().unwrap_or(if trust.is_some() { 443 } else { 80 });
    let socket = connect_tcp(host, port, timeout).await?;
    let Some(trust) = trust else { return exchange(socket, request).await };
    let handshake = tls::connect(trust, host, socket).map_err(Failure::Tls)?;
    let stream = handshake.await.map_err(|error| Failure::of_io(&error))?;
    exchange(stream, request).await
}

/// Each address of the host gets a share of `timeout`, so that a silent one does not hide the rest.
async fn connect_tcp(host: &str, port: u16, timeout: Duration) -> Result<TcpStream, Failure> {
    let addresses: Vec<_> = lookup_host((host, port)).await?.collect();
    let mut failure = Failure::Io(io::Error::other("the host has no address"));
    for address in &addresses {
        match time::timeout(timeout / addresses.len() as u32, TcpStream::connect(address)).await {
            Ok(Ok(socket)) => {
                socket.set_nodelay(true)?;
                return Ok(socket);
            }
            Ok(Err(error)) => failure = Failure::Io(error),
            Err(_) => failure = Failure::Timeout(timeout),
        }
    }
    Err(failure)
}

async fn connect_unix(path: &Path) -> io::Result<UnixStream> {
    loop {
        match UnixStream::connect(path).await {
            Err(error) if error.kind() == ErrorKind::WouldBlock => time::sleep(BACKLOG_RETRY).await,
            connected => return connected,
        }
    }
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    mut request: Request<String>,
) -> Result<Reply, Failure> {
    // hyper sends the URL as it is, but a server expects the host in a header and only the path.
    let url = std::mem::take(request.uri_mut());
    let host = url.authority().map_or("", |it| it.as_str());
    request.headers_mut().insert(HOST, host.parse().map_err(http::Error::from)?);
    *request.uri_mut() = url.path_and_query().cloned().map(Uri::from).unwrap_or_default();

    let failed = |error: hyper::Error| Failure::of_hyper(&error);
    let (mut sender, connection) =
        http1::handshake::<_, String>(TokioIo::new(stream)).await.map_err(failed)?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await.map_err(failed)?.into_parts();
    let body = Limited::new(body, MAX_REPLY_BYTES).collect().await.map_err(|error| {
        error.downcast_ref::<hyper::Error>().map_or(Failure::TooLarge, Failure::of_hyper)
    })?;
    Ok((head.status.as_u16(), body.to_bytes().into()))
}

/// Ignores a broken pipe. The daemon can refuse a request by its head and close the socket, and
/// its reply is then still readable.
struct UnixWriter(OwnedWriteHalf);

impl AsyncWrite for UnixWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(match ready!(Pin::new(&mut self.0).poll_write(cx, bytes)) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(bytes.len()),
            written => written,
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn an_early_refusal_is_read_even_by_a_caller_inside_a_runtime() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin");
        let listener = UnixListener::bind(&path).unwrap();
        let server = thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let mut start = [0; 8];
            socket.read_exact(&mut start).unwrap();
            socket.write_all(b"HTTP/1.1 413 Too Large\r\ncontent-length: 2\r\n\r\nno").unwrap();
            start
        });
        let address = AdminAddress::Unix(path);
        let request = Request::post("http://localhost/a").body("x".repeat(4 << 20)).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let timeout = Duration::from_secs(30);
        let reply = runtime.block_on(async { send(&address, None, request, timeout) });
        assert_eq!(reply.unwrap(), (413, b"no".to_vec()));
        assert_eq!(&server.join().unwrap(), b"POST /a ");
    }
}
