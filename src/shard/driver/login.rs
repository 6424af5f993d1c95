//! Opens an Iggy session: connects ([`super::connect`]), logs in and checks the server's version.
//!
//! It tries one named node, or the configured addresses in order, each within `connect_timeout`.
//! Every failure leads on to the next address. The reported error is the first permanent refusal
//! (wrong password, untested version), or else the last error.

use std::fmt::Display;

use super::conn::Shared;
use super::connect::{Connector, keep_error};
use super::intake::Intake;
use super::stream::Stream;
use super::traffic::write_frame;
use crate::config::{self, ClusterPlan};
use crate::iggy_wire::error::{eviction_is_final, eviction_words};
use crate::iggy_wire::session::{Credentials, Delivery, Session};
use crate::shard::event::{ConnError, Place};

/// Largest body of a login reply.
const LOGIN_LIMIT: usize = 64 * 1024;

/// A connection that is logged in.
pub struct Established {
    pub stream: Stream,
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

async fn try_address(shared: &Shared, address: &str) -> Result<Established, ConnError> {
    let (cluster, resolver) = (&*shared.dial.cluster, &*shared.dial.resolver);
    let connector = Connector { task: &shared.task, cluster, resolver };
    let opened = connector.open(address, async |stream, credentials| {
        log_in(stream, credentials, cluster, address).await
    });
    let (stream, place, (intake, session, server_version)) = opened.await?;
    Ok(Established { stream, intake, session, server_version, place })
}

/// Returns what arrived after the reply, the session and the server's version.
async fn log_in(
    stream: &mut Stream,
    credentials: &config::Credentials,
    cluster: &ClusterPlan,
    address: &str,
) -> Result<(Intake, Session, String), ConnError> {
    let (mut intake, mut session) = (Intake::default(), session(credentials));
    let lost = |error: std::io::Error| ConnError::Lost(format!("{address}: {error}"));
    let protocol = |error: &dyn Display| ConnError::Protocol(format!("{address}: {error}"));
    let refused = |why: String| ConnError::Login { address: address.into(), why };
    let bytes = session.login().map_err(|error| refused(error.to_string()))?;
    write_frame(stream, bytes).await.map_err(lost)?;
    loop {
        let header = intake.header(stream).await.map_err(lost)?;
        let incoming = session.on_header(&header).map_err(|e| protocol(&e))?;
        if incoming.body_len > LOGIN_LIMIT {
            return Err(protocol(&format!("login reply of {} bytes", incoming.frame_len())));
        }
        let body = intake.body(stream, incoming.body_len, |_| ()).await.map_err(lost)?;
        let delivery = session.on_reply(&incoming, body.into()).map_err(|e| protocol(&e))?;
        if let Some(outcome) = outcome(delivery, cluster, address) {
            return Ok((intake, session, outcome?));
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
pub(super) fn session(credentials: &config::Credentials) -> Session {
    let credentials = match credentials {
        config::Credentials::Password { username, password } => {
            Credentials::Password { username: username.clone(), password: password.clone() }
        }
        config::Credentials::Token(token) => Credentials::Token(token.clone()),
    };
    Session::new(fastrand::u128(..), fastrand::u64(1 << 32..1 << 61), credentials)
}
