//! Opens a connection through a gateway. This file has both sides of the handshake: the daemon
//! names an Iggy node, and the gateway connects to that node and reports the result.
//!
//! The gateway answers only after it has tried the node, so a daemon never mistakes a running
//! gateway for a running node.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::time::{Duration, Instant};

use monoio::io::{AsyncReadRent, AsyncReadRentExt, AsyncWriteRentExt};
use monoio::net::TcpStream;
use socket2::TcpKeepalive;

use super::connection::Connection;
use super::{Accepted, STALL};
use crate::config::access::CongestionControl;
use crate::config::same_address;
use crate::gateway::handshake::{Answer, HandshakeFault, Hello, PREFIX_LEN, Prefix, Refusal};
use crate::shard::driver::dial::Attempt;
use crate::shard::driver::socket::{SocketOptions, Target, with_socket};
use crate::shard::driver::tcp;
use crate::shard::driver::tls::Session;
use crate::shard::driver::transport::{HandshakeError, Transport};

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
}

/// Why a handshake did not end with a connection to the node.
enum Failure {
    Refused(Refusal, String),
    /// The connection itself has failed, so no refusal can be sent on it.
    Lost(String),
    /// As `Lost`, because one side does not accept the other's TLS.
    Tls(String),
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
pub(in crate::shard::driver) async fn greet(
    transport: &mut Transport,
    hello: &Hello,
) -> Result<Answer, String> {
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
        dial(connection, &Hello::parse(prefix, &body)?).await
    };
    match connect.await {
        Ok((node, reached)) => {
            // A failed write needs no handling here, because the relay will find the socket closed.
            let _ = daemon.write_all(Answer::Connected(reached).encode()).await;
            return Some(Opened { daemon, node });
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
        Err(Failure::Tls(why)) => tracing::warn!(%peer, why, "a TLS handshake has failed"),
        // This is logged only at debug level, because a health check of the port also ends here.
        Err(Failure::Lost(why)) => tracing::debug!(%peer, why, "a handshake was not completed"),
    }
    daemon.close(&connection.daemon);
    None
}

fn no_tls_session(error: HandshakeError) -> Failure {
    match error {
        HandshakeError::NotTls => {
            Failure::Refused(Refusal::NeedsTls, "the gateway expects TLS".into())
        }
        HandshakeError::Refused(error) => Failure::Tls(error.why),
        other => Failure::Lost(other.to_string()),
    }
}

/// Connects to the Iggy node that the daemon has named in its handshake. Returns the connection and
/// the node's resolved address.
async fn dial(connection: &Connection, hello: &Hello) -> Result<(Transport, SocketAddr), Failure> {
    let (shard, wanted) = (&connection.shard, &hello.node);
    let Some(node) = shard.options().nodes.iter().find(|node| same_address(node, wanted)) else {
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
    let started = Instant::now();
    let lookup = Attempt::new(&connection.node);
    let found = lookup.resolve(&shard.resolver, node, hello.dial_timeout).await;
    let found = found.map_err(|why| unreachable(node, &why))?;
    let mut failure = unreachable(node, "the name has no address");
    for (index, to) in found.iter().enumerate() {
        let left = u32::try_from(found.len() - index).unwrap_or(u32::MAX);
        let share = hello.dial_timeout.saturating_sub(started.elapsed()) / left;
        let attempt = Attempt::new(&connection.node);
        match attempt.within(share, connect(connection, &attempt, node, *to)).await {
            Ok(transport) => return Ok((transport, *to)),
            Err(_) if attempt.timeout().is_some() => {
                failure = unreachable(node, &format!("no answer within {share:.1?}"));
            }
            Err(error) => failure = error,
        }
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
    let tls_failure = |why: &str| {
        let why = format!(
            "its TLS connection to {node} failed ({why}); correct --node-tls, --node-ca-file or \
             --node-domain"
        );
        Failure::Refused(Refusal::NodeTls, why)
    };
    let session = connection.shard.options().node_tls.as_ref().map(|tls| tls.begin(node));
    let session = session.transpose().map_err(|error| tls_failure(&error.why))?;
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
            HandshakeError::Refused(_) | HandshakeError::NotTls => tls_failure(&error.to_string()),
            lost => unreachable(node, &format!("TLS handshake: {lost}")),
        });
    }
    Ok(transport)
}

fn unreachable(node: &str, why: &str) -> Failure {
    Failure::Refused(Refusal::NodeUnreachable, format!("it cannot reach {node}: {why}"))
}

/// Sets the options of a socket that was accepted from a daemon. Its TCP handshake has already
/// measured the round trip, from which the congestion control is chosen. The receive buffer is left
/// to the kernel's autotuning, because older kernels keep a small window if its size is set on an
/// established connection.
fn prepare(fd: RawFd, can_enlarge_send_buffer: bool) -> io::Result<()> {
    tcp::select_congestion_control(fd, &CongestionControl::Auto);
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
