//! Opens an Iggy session: resolves, connects, logs in and checks the server's version.
//!
//! It tries one named node, or the configured addresses in order, each within `connect_timeout`.
//! The socket addresses of one name share the remaining time equally, so that an address that drops
//! packets does not hide the others. Every failure leads on to the next address. The reported error
//! is the first permanent refusal (wrong password, untested version), or else the last error.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use monoio::net::TcpStream;

use super::conn::Shared;
use super::dial::Attempt;
use super::intake::Intake;
use super::socket::{SocketOptions, Target};
use super::traffic::write_frame;
use crate::config::{self, ClusterPlan};
use crate::iggy_wire::error::{eviction_is_final, eviction_words};
use crate::iggy_wire::session::{Credentials, Delivery, Session};
use crate::shard::event::{ConnError, Place};

/// Largest body of a login reply.
const LOGIN_LIMIT: usize = 64 * 1024;

/// A connection that is logged in.
pub struct Established {
    pub stream: TcpStream,
    /// Bytes that arrived after the login reply.
    pub intake: Intake,
    pub session: Session,
    pub server_version: String,
    pub place: Place,
}

/// Tries the cluster's addresses.
pub(super) async fn establish(shared: &Shared) -> Result<Established, ConnError> {
    let mut last =
        ConnError::Dial { address: shared.dial.cluster.key.to_string(), why: "no address".into() };
    let configured = shared.dial.cluster.addresses.iter().map(String::as_str);
    let named = shared.dial.node.as_deref();
    let configured = configured.filter(|_| named.is_none());
    for address in named.into_iter().chain(configured) {
        match try_address(shared, address).await {
            Ok(established) => return Ok(established),
            Err(_) if shared.task.is_ending() => break,
            Err(error) => keep_error(&mut last, error),
        }
    }
    Err(shared.task.cause().unwrap_or(last))
}

/// Keeps the more telling error: a permanent refusal, or else the newest.
fn keep_error(kept: &mut ConnError, newest: ConnError) {
    if !matches!(kept, ConnError::Login { .. } | ConnError::UntestedServer { .. }) {
        *kept = newest;
    }
}

async fn try_address(shared: &Shared, address: &str) -> Result<Established, ConnError> {
    let (limit, started) = (shared.dial.cluster.connect_timeout, Instant::now());
    let unreachable = |why: String| ConnError::Dial { address: address.into(), why };
    let lookup = Attempt::new(&shared.task);
    let found = lookup.resolve(&shared.dial.resolver, address, limit).await.map_err(|why| {
        lookup.timeout().map_or(ConnError::Resolve { address: address.into(), why }, unreachable)
    })?;
    // With `SO_LINGER` 0 the kernel resets the connection when the process dies, and the server
    // drops the requests it has not read yet. Keepalive stays off: pings detect a dead peer.
    let options = SocketOptions { linger: Some(Duration::ZERO), ..SocketOptions::default() };
    let mut last = unreachable("the name has no address".into());
    for (index, to) in found.iter().enumerate() {
        let left = u32::try_from(found.len() - index).unwrap_or(u32::MAX);
        let attempt = Attempt::new(&shared.task);
        let open = async {
            let stream = attempt.connect(&Target::Tcp(*to), &options).await;
            let stream = stream.map_err(|error| unreachable(error.to_string()))?;
            log_in(shared, stream, address, *to).await
        };
        match attempt.within(limit.saturating_sub(started.elapsed()) / left, open).await {
            Ok(established) => return Ok(established),
            Err(error) => keep_error(&mut last, attempt.timeout().map_or(error, unreachable)),
        }
        if shared.task.is_ending() {
            break;
        }
    }
    Err(last)
}

async fn log_in(
    shared: &Shared,
    mut stream: TcpStream,
    address: &str,
    to: SocketAddr,
) -> Result<Established, ConnError> {
    let (mut intake, mut session) = (Intake::default(), session(&shared.dial.cluster));
    let lost = |error: std::io::Error| ConnError::Lost(format!("{address}: {error}"));
    let protocol = |error: &dyn Display| ConnError::Protocol(format!("{address}: {error}"));
    let refused = |why: String| ConnError::Login { address: address.into(), why };
    let exchange = async {
        let bytes = session.login().map_err(|error| refused(error.to_string()))?;
        write_frame(&mut stream, bytes).await.map_err(lost)?;
        loop {
            let header = intake.header(&mut stream).await.map_err(lost)?;
            let incoming = session.on_header(&header).map_err(|e| protocol(&e))?;
            if incoming.body_len > LOGIN_LIMIT {
                return Err(protocol(&format!("login reply of {} bytes", incoming.frame_len())));
            }
            let body = intake.body(&mut stream, incoming.body_len, |_| ()).await.map_err(lost)?;
            let delivery = session.on_reply(&incoming, body.into()).map_err(|e| protocol(&e))?;
            if let Some(outcome) = outcome(delivery, &shared.dial.cluster, address) {
                return outcome;
            }
        }
    };
    match exchange.await {
        Ok(server_version) => {
            let place = Place { address: address.into(), peer: to.to_string().as_str().into() };
            Ok(Established { stream, intake, session, server_version, place })
        }
        Err(error) => {
            shared.task.close(stream);
            Err(error)
        }
    }
}

/// The server's version if `delivery` accepts the login, the error if it refuses it, and `None` if
/// it answers something else.
pub(super) fn outcome(
    delivery: Delivery,
    cluster: &ClusterPlan,
    address: &str,
) -> Option<Result<String, ConnError>> {
    let refused = |why: String| ConnError::Login { address: address.into(), why };
    Some(match delivery {
        Delivery::LoggedIn { server_version: seen, .. } => {
            match cluster.allow_untested_server || seen.starts_with("0.9.") {
                true => Ok(seen),
                false => Err(ConnError::UntestedServer { address: address.into(), seen }),
            }
        }
        Delivery::LoginRefused { error, transient: true } => {
            let why = error.map_or_else(|| "not ready".into(), |e| e.to_string());
            let why = format!("login not possible now: {why}");
            Err(ConnError::Dial { address: address.into(), why })
        }
        Delivery::LoginRefused { error, .. } => {
            Err(refused(error.map_or_else(|| "empty reply".into(), |e| e.to_string())))
        }
        Delivery::Evicted { reason } if eviction_is_final(reason) => {
            Err(refused(eviction_words(reason).into()))
        }
        Delivery::Evicted { reason } => Err(ConnError::Evicted(reason)),
        Delivery::Stray { .. } | Delivery::Reply { .. } => return None,
    })
}

/// A session that has not logged in yet, with a random client id and first request number.
pub(super) fn session(cluster: &ClusterPlan) -> Session {
    let credentials = match &cluster.credentials {
        config::Credentials::Password { username, password } => {
            Credentials::Password { username: username.clone(), password: password.clone() }
        }
        config::Credentials::Token(token) => Credentials::Token(token.clone()),
    };
    Session::new(fastrand::u128(..), fastrand::u64(1 << 32..1 << 61), credentials)
}
