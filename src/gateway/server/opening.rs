//! Opens a connection through a gateway. This file has both sides of the handshake: the daemon
//! names an Iggy node, and the gateway connects to that node and reports the result.
//!
//! The gateway answers only after it has tried the node, so a daemon never mistakes a running
//! gateway for a running node.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use monoio::io::{AsyncReadRent, AsyncReadRentExt, AsyncWriteRentExt};
use monoio::net::TcpStream;
use socket2::TcpKeepalive;

use super::connection::Connection;
use super::{Accepted, STALL};
use crate::config::same_address;
use crate::gateway::codec::Format;
use crate::gateway::counters::ResetCause;
use crate::gateway::handshake::{Answer, HandshakeFault, Hello, PREFIX_LEN, Prefix, Refusal};
use crate::ingest::pg_io::TlsFault;
use crate::net::dial::Attempt;
use crate::net::probe::Probe;
use crate::net::socket::{SocketOptions, Target, with_socket};
use crate::net::tcp;
use crate::net::tls::{Session, TlsError};
use crate::net::transport::{HandshakeError, Transport};

/// The gateway drops a connection after this long if the daemon has vanished without a TCP reset,
/// for example in a power failure. It needs TCP keepalive for that: the daemon's pings let only the
/// daemon detect a dead peer, because only the daemon waits for their replies.
const DEAD_PEER: Duration = Duration::from_secs(120);
/// After a refusal, the gateway reads and discards the client's data at most this many times before
/// it closes the socket. Closing at once could destroy the refusal before the client has read it.
const READS_AFTER_REFUSAL: usize = 8;

/// The two sockets of a connection whose handshake has succeeded.
pub(super) struct Opened {
    pub daemon: Transport,
    pub node: Transport,
    /// The position of the node among the `--to` addresses.
    pub node_index: usize,
    pub format: Format,
}

/// Why a handshake did not end with a connection to the node.
enum Failure {
    Refused(Refusal, String),
    /// The connection itself has failed, so no refusal can be sent on it.
    Lost(String),
    /// As `Lost`, because one side does not accept the other's TLS.
    Tls(String),
}

impl Failure {
    fn is_node_tls(&self) -> bool {
        matches!(self, Failure::Refused(Refusal::NodeTls, _))
    }
}

impl From<HandshakeFault> for Failure {
    fn from(fault: HandshakeFault) -> Failure {
        Failure::Refused(Refusal::Protocol, fault.to_string())
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Lost(error.to_string())
    }
}

/// Performs the daemon's side of the handshake: sends the hello, and reads the gateway's answer.
pub(crate) async fn greet(transport: &mut Transport, hello: &Hello) -> Result<Answer, String> {
    let exchange = async {
        transport.write_all(hello.encode()).await.0?;
        let (prefix, body) = read_message(transport).await?;
        Ok(Answer::parse(prefix, &body)?)
    };
    exchange.await.map_err(|failure| match failure {
        Failure::Refused(_, why) | Failure::Tls(why) => why,
        Failure::Lost(why) => format!(
            "no answer to the handshake ({why}); see whether `tidegate gateway` listens there, \
             because Iggy's own port belongs in `address` and not in `gateway`"
        ),
    })
}

async fn read_message(transport: &mut Transport) -> Result<(Prefix, Box<[u8]>), Failure> {
    let (read, prefix) = transport.read_exact(Box::from([0; PREFIX_LEN].as_slice())).await;
    read?;
    let prefix = Prefix::parse(&prefix)?;
    let (read, body) = transport.read_exact(vec![0; prefix.body_len].into_boxed_slice()).await;
    read?;
    Ok((prefix, body))
}

/// Performs the gateway's side of the handshake, which includes connecting to the node. If it
/// returns `None`, the handshake has failed and the sockets are closed.
pub(super) async fn open(connection: &Connection, accepted: Accepted) -> Option<Opened> {
    let Accepted { socket, peer, tls } = accepted;
    // The connection may have been reset to make room for a newer one before this task first ran.
    if connection.daemon.is_ending() {
        return None;
    }
    socket.set_nonblocking(monoio::utils::is_legacy()).ok()?;
    let socket = TcpStream::from_std(socket).ok()?;
    connection.daemon.adopt(&socket);
    let prepared = prepare(socket.as_raw_fd(), connection.shard.common.can_enlarge_send_buffer);
    let mut daemon = Transport::new(socket, None);
    let connect = async {
        prepared?;
        if let Some(config) = tls {
            let session = Session::accept(config).map_err(|error| Failure::Lost(error.why))?;
            daemon.shake_hands(session).await.map_err(no_tls_session)?;
        }
        let (prefix, body) = read_message(&mut daemon).await?;
        let hello = Hello::parse(prefix, &body)?;
        dial(connection, &hello).await.map(|dialed| (dialed, hello.format))
    };
    match connect.await {
        Ok(((node, node_index, reached), format)) => {
            // A failed write needs no handling here, because the relay will find the socket closed.
            let _ = daemon.write_all(Answer::Connected(reached, format).encode()).await;
            return Some(Opened { daemon, node, node_index, format });
        }
        Err(Failure::Refused(refusal, why)) => {
            connection.shard.counters().refusals(refusal).add(1);
            tracing::warn!(%peer, cause = refusal.as_str(), why, "a connection is refused");
            let _ = daemon.write_all(Answer::Refused(refusal, why).encode()).await;
            connection.close();
            for _ in 0..READS_AFTER_REFUSAL {
                if !matches!(daemon.read(Vec::with_capacity(4096)).await.0, Ok(1..)) {
                    break;
                }
            }
        }
        Err(Failure::Tls(why)) => connection.reset_for(ResetCause::LinkTls, &why),
        // This is logged only at debug level, because a health check of the port also ends here.
        Err(Failure::Lost(why)) => tracing::debug!(%peer, why, "a handshake was not completed"),
    }
    daemon.close(&connection.daemon);
    None
}

fn no_tls_session(error: HandshakeError) -> Failure {
    match error {
        HandshakeError::NotTls => {
            let why = "the gateway expects TLS; give the cluster a tls table, or start the gateway \
                       without --tls-cert and --tls-key";
            Failure::Refused(Refusal::NeedsTls, why.into())
        }
        HandshakeError::Refused(error) => Failure::Tls(format!(
            "the TLS handshake has failed; correct --tls-cert, or ca_file or domain in the \
             cluster's tls table: {}",
            error.why
        )),
        other => Failure::Lost(other.to_string()),
    }
}

/// Connects to the Iggy node that the daemon has named in its handshake. Returns the connection,
/// the node's position among the `--to` addresses, and its resolved address.
async fn dial(
    connection: &Connection,
    hello: &Hello,
) -> Result<(Transport, usize, SocketAddr), Failure> {
    let shard = &connection.shard;
    let wanted = &hello.node;
    let nodes = &shard.options().nodes;
    let Some(node_index) = nodes.iter().position(|node| same_address(node, wanted)) else {
        // Any client can choose the address that this message quotes, so the message must not
        // advise the operator to allow that address without checking it.
        let why = format!(
            "it may not dial {wanted}, which is not among its --to addresses; add that address \
             only if it is a node of this cluster"
        );
        return Err(Failure::Refused(Refusal::NotListed, why));
    };
    let counters = &shard.common.counters;
    if counters.logged_in.value() >= counters.max_connections {
        let most = counters.max_connections;
        let why = format!("it has reached --max-connections {most}; raise that limit");
        return Err(Failure::Refused(Refusal::Busy, why));
    }
    let node = &nodes[node_index];
    let started = Instant::now();
    let has_dropped_login = &shard.common.has_dropped_login[node_index];
    let lookup = Attempt::new(&connection.node);
    let found = lookup.resolve(&shard.resolver, node, hello.dial_timeout).await;
    let found = found.map_err(|why| unreachable(node, &why))?;
    if let Err(refusal) = shard.options().guard.check(&found) {
        return Err(Failure::Refused(Refusal::NodeTls, refusal.to_string()));
    }
    let mut failure = unreachable(node, "the name has no address");
    for (index, to) in found.iter().enumerate() {
        let left = u32::try_from(found.len() - index).unwrap_or(u32::MAX);
        let share = hello.dial_timeout.saturating_sub(started.elapsed()) / left;
        let may_expect_tls = has_dropped_login.load(Ordering::Relaxed);
        match connect_or_probe(connection, node, *to, share, may_expect_tls).await {
            Ok(transport) => {
                if may_expect_tls {
                    has_dropped_login.store(false, Ordering::Relaxed);
                }
                return Ok((transport, node_index, *to));
            }
            // A failure of TLS says more than another address of the same name that is down.
            Err(_) if failure.is_node_tls() => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Connects to one socket address of a node within `limit`. A node that differs from the gateway in
/// its use of TLS looks like one that is down, so a part of the time is kept for a [`Probe`].
async fn connect_or_probe(
    connection: &Connection,
    node: &str,
    to: SocketAddr,
    mut limit: Duration,
    may_expect_tls: bool,
) -> Result<Transport, Failure> {
    let has_tls = connection.shard.options().node_tls.is_some();
    let probe = Probe { task: &connection.node, to, limit: limit / 4 };
    if has_tls || may_expect_tls {
        limit -= probe.limit;
    }
    if !has_tls && may_expect_tls && probe.finds_tls(node).await {
        let why = format!("{node} expects TLS; start the gateway with --node-tls");
        return Err(Failure::Refused(Refusal::NodeTls, why));
    }
    let attempt = Attempt::new(&connection.node);
    let failure = match attempt.within(limit, connect(connection, &attempt, node, to)).await {
        Ok(transport) => return Ok(transport),
        Err(_) if attempt.timeout().is_some() => {
            unreachable(node, &format!("no answer within {limit:.1?}"))
        }
        Err(failure) => failure,
    };
    if has_tls && !failure.is_node_tls() && probe.finds_plain().await {
        return Err(plain_node(node));
    }
    Err(failure)
}

async fn connect(
    connection: &Connection,
    attempt: &Attempt<'_, ()>,
    node: &str,
    to: SocketAddr,
) -> Result<Transport, Failure> {
    if connection.node.is_ending() {
        return Err(Failure::Lost("the connection was reset".into()));
    }
    let session = connection.shard.options().node_tls.as_ref().map(|tls| tls.begin(node));
    let session = session.transpose().map_err(|error| tls_failure(node, &error))?;
    // A request that the daemon has abandoned must not reach the node later. With `SO_LINGER` set
    // to 0, the kernel discards unsent requests when the socket closes, even if the gateway is
    // killed. With `TCP_USER_TIMEOUT`, it also discards them if the node has not taken them within
    // `STALL`. That covers a network outage of this host, during which the daemon may have timed
    // out and its reset may have been lost.
    let options = SocketOptions {
        linger: Some(Duration::ZERO),
        user_timeout: Some(STALL),
        ..SocketOptions::default()
    };
    let socket = attempt.connect(&Target::Tcp(to), &options).await;
    let socket = socket.map_err(|error| unreachable(node, &error.to_string()))?;
    let mut transport = Transport::new(socket, None);
    if let Some(session) = session
        && let Err(error) = transport.shake_hands(session).await
    {
        transport.close(&connection.node);
        return Err(match error {
            HandshakeError::Refused(error) => tls_failure(node, &error),
            HandshakeError::NotTls => plain_node(node),
            lost => unreachable(node, &format!("TLS handshake: {lost}")),
        });
    }
    Ok(transport)
}

fn plain_node(node: &str) -> Failure {
    let why = format!(
        "{node} does not use TLS; enable TLS on that node, or start the gateway without --node-tls"
    );
    Failure::Refused(Refusal::NodeTls, why)
}

/// The remedy precedes the details, because a long answer is truncated.
fn tls_failure(node: &str, TlsError { fault, why }: &TlsError) -> Failure {
    let remedy = match fault {
        TlsFault::WrongAuthority => "set --node-ca-file to the certificate of the node's authority",
        TlsFault::WrongName | TlsFault::Setup => {
            "set --node-domain to a name that the certificate of every node has"
        }
        TlsFault::WrongTime => "renew the node's certificate, or correct the clock",
        TlsFault::BadCertificate => "correct the node's certificate or --node-ca-file",
        _ => "see the node's log, and whether --to names its TLS port",
    };
    let why = format!("its TLS handshake with {node} failed; {remedy}: {why}");
    Failure::Refused(Refusal::NodeTls, why)
}

fn unreachable(node: &str, why: &str) -> Failure {
    Failure::Refused(Refusal::NodeUnreachable, format!("it cannot reach {node}: {why}"))
}

/// Sets the options of a socket that was accepted from a daemon. Its TCP handshake has already
/// measured the round trip, from which the congestion control is chosen. The receive buffer is left
/// to the kernel's autotuning, because older kernels keep a small window if its size is set on an
/// established connection.
fn prepare(fd: RawFd, can_enlarge_send_buffer: bool) -> io::Result<()> {
    tcp::select_bbr_if_far(fd);
    if can_enlarge_send_buffer {
        tcp::enlarge_send_buffer(fd);
    }
    with_socket(fd, |socket| {
        socket.set_tcp_nodelay(true)?;
        socket.set_linger(Some(Duration::ZERO))?;
        let probes = TcpKeepalive::new().with_time(DEAD_PEER / 2).with_interval(DEAD_PEER / 8);
        socket.set_tcp_keepalive(&probes)?;
        socket.set_tcp_user_timeout(Some(DEAD_PEER))
    })
}
