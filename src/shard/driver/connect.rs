//! Opens a [`Stream`] to one address of an Iggy cluster: resolves, connects, shakes hands where
//! the cluster has TLS, and runs the caller's login, all within `connect_timeout`. A password
//! login first waits for its turn at the node ([`crate::shard::client::pacer`]), without a limit.
//!
//! The socket addresses of one name share the remaining time equally, so that an address that drops
//! packets does not hide the others. After a refused handshake or login the cluster's files are
//! read again ([`super::access`]). If they have changed, the address gets a second try at once, so
//! a rotation that is complete on both sides causes no error. An address that gives
//! no answer is probed ([`super::probe`]), for half of `connect_timeout` more at most.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::access::Access;
use super::dial::{Attempt, ConnTask};
use super::probe::Probe;
use super::resolve::{HeldTurn, Resolver};
use super::socket::{SocketOptions, Target};
use super::stream::{HandshakeError, Stream};
use super::tcp;
use super::tls::TlsError;
use crate::config::{ClusterPlan, Credentials};
use crate::shard::client::pacer::End;
use crate::shard::event::{ConnError, Place, TlsFault};

/// A connect that fails later than this had no answer from the node. For a host that is off, the
/// kernel gives up after 3 s, which is within `connect_timeout`.
const SLOW: Duration = Duration::from_secs(1);

/// Opens streams to the nodes of one cluster.
pub(super) struct Connector<'a> {
    /// Of the task that runs the stream: one for each socket.
    pub task: &'a ConnTask<ConnError>,
    pub cluster: &'a ClusterPlan,
    pub resolver: &'a Resolver,
    /// Whether the next login with these credentials is paced.
    pub needs_turn: &'a dyn Fn(&Credentials) -> bool,
}

/// A stream, where it leads, and what its login returned.
pub(super) type Opened<T> = (Stream, Place, T);

/// Why a socket address gave no stream.
struct Failed {
    error: ConnError,
    /// The port behaved as one does that differs from the cluster in its use of TLS.
    is_unanswered: bool,
}

impl From<ConnError> for Failed {
    fn from(error: ConnError) -> Failed {
        Failed { error, is_unanswered: false }
    }
}

impl Connector<'_> {
    /// `log_in` gets the current credentials, which replace those of the plan. It reports a refusal
    /// as [`ConnError::Login`], and a failed read or write as [`ConnError::Lost`].
    pub async fn open<T>(
        &self,
        address: &str,
        log_in: impl AsyncFn(&mut Stream, &Credentials) -> Result<T, ConnError>,
    ) -> Result<Opened<T>, ConnError> {
        let mut access = self.access(address).await?;
        let mut is_first = true;
        loop {
            let outcome = self.try_name(address, &access, &log_in).await;
            let is_refused = access.has_files && outcome.as_ref().is_err_and(may_be_cured);
            if !(is_refused && std::mem::take(&mut is_first)) {
                return outcome;
            }
            let limit = self.cluster.connect_timeout;
            Attempt::new(self.task).read_again(self.resolver, &self.cluster.key, limit).await;
            match self.access(address).await {
                Ok(read) if read.version != access.version && !self.task.is_ending() => {
                    access = read;
                }
                _ => return outcome,
            }
        }
    }

    async fn access(&self, address: &str) -> Result<Access, ConnError> {
        let access = Attempt::new(self.task).access(self.resolver, self.cluster).await;
        access.map_err(|why| unreachable(address, why))
    }

    async fn try_name<T>(
        &self,
        address: &str,
        access: &Access,
        log_in: &impl AsyncFn(&mut Stream, &Credentials) -> Result<T, ConnError>,
    ) -> Result<Opened<T>, ConnError> {
        let (limit, mut started) = (self.cluster.connect_timeout, Instant::now());
        let lookup = Attempt::new(self.task);
        let found = lookup.resolve(self.resolver, address, limit).await.map_err(|why| {
            let unresolved = ConnError::Resolve { address: address.into(), why };
            lookup.timeout().map_or(unresolved, |why| unreachable(address, why))
        })?;
        let mut last = unreachable(address, "the name has no address".into());
        let mut unanswered = None;
        for (index, to) in found.iter().enumerate() {
            let left = u32::try_from(found.len() - index).unwrap_or(u32::MAX);
            match self.try_in_turn((address, *to), access, log_in, (&mut started, left)).await {
                Ok(opened) => return Ok(opened),
                Err(Failed { error, is_unanswered }) => {
                    keep_error(&mut last, error);
                    unanswered = unanswered.or(is_unanswered.then_some(*to));
                }
            }
            if self.task.is_ending() {
                return Err(last);
            }
        }
        if let Some(to) = unanswered.filter(|_| access.is_configured)
            && let Some(mismatch) = self.find_mismatch(address, to, access).await
        {
            keep_error(&mut last, mismatch);
        }
        Err(last)
    }

    /// Tries one of the socket addresses that are `left`, within its share of the remaining time.
    /// The wait for the login's turn does not count, so it moves `started` forward.
    async fn try_in_turn<T>(
        &self,
        (address, to): (&str, SocketAddr),
        access: &Access,
        log_in: &impl AsyncFn(&mut Stream, &Credentials) -> Result<T, ConnError>,
        (started, left): (&mut Instant, u32),
    ) -> Result<Opened<T>, Failed> {
        let queued = Instant::now();
        let turn = self.wait_for_turn(address, to, access).await;
        *started += queued.elapsed();
        let turn = turn?;
        let attempt = Attempt::new(self.task);
        let share = self.cluster.connect_timeout.saturating_sub(started.elapsed()) / left;
        let open = self.try_socket(&attempt, address, to, access, log_in);
        let outcome = attempt.within(share, open).await;
        if let Some(turn) = turn.filter(|_| !self.task.is_ending()) {
            let is_lost = matches!(outcome, Err(Failed { error: ConnError::Dial { .. }, .. }));
            let is_silent = attempt.timeout().is_some() || (is_lost && attempt.elapsed() > SLOW);
            turn.end(if is_silent { End::TimedOut } else { End::Answered });
        }
        outcome
    }

    async fn wait_for_turn(
        &self,
        address: &str,
        to: SocketAddr,
        access: &Access,
    ) -> Result<Option<HeldTurn>, Failed> {
        if !(self.needs_turn)(&access.credentials) {
            return Ok(None);
        }
        self.task.run_here().await;
        let turn = self.resolver.login_turn(to, || self.task.is_ending()).await;
        // A plain port is silent towards a TLS handshake.
        let is_unanswered = access.tls.is_some();
        turn.map(Some).map_err(|why| Failed { error: unreachable(address, why), is_unanswered })
    }

    async fn try_socket<T>(
        &self,
        attempt: &Attempt<'_, ConnError>,
        address: &str,
        to: SocketAddr,
        access: &Access,
        log_in: &impl AsyncFn(&mut Stream, &Credentials) -> Result<T, ConnError>,
    ) -> Result<Opened<T>, Failed> {
        let or_timeout = |error| attempt.timeout().map_or(error, |why| unreachable(address, why));
        let session = access.tls.as_ref().map(|tls| tls.begin(address)).transpose();
        let session = session.map_err(|error| self.refused(address, &error))?;
        // With `SO_LINGER` 0 the kernel resets the connection when the process dies, and the server
        // drops the requests it has not read yet. Keepalive stays off: pings detect a dead peer.
        let options = SocketOptions { linger: Some(Duration::ZERO), ..SocketOptions::default() };
        let socket = attempt.connect(&Target::Tcp(to), &options).await;
        let socket = socket.map_err(|error| or_timeout(unreachable(address, error.to_string())))?;
        let mut stream = Stream::new(socket);
        let exchange = async {
            if let Some(fd) = self.task.fd() {
                tcp::select_congestion_control(fd, &access.congestion_control);
                if access.can_enlarge_send_buffer {
                    tcp::enlarge_send_buffer(fd);
                }
            }
            if let Some(session) = session {
                let outcome = stream.shake_hands(session).await;
                outcome.map_err(|error| self.no_handshake(address, error, attempt.timeout()))?;
            }
            log_in(&mut stream, &access.credentials).await.map_err(or_timeout).map_err(|error| {
                let is_unanswered = access.tls.is_none() && matches!(error, ConnError::Lost(_));
                Failed { error, is_unanswered }
            })
        };
        match exchange.await {
            Ok(login) => {
                let place = Place { address: address.into(), peer: to.to_string().as_str().into() };
                Ok((stream, place, login))
            }
            Err(failed) => {
                stream.close(self.task);
                Err(failed)
            }
        }
    }

    fn no_handshake(
        &self,
        address: &str,
        error: HandshakeError,
        timeout: Option<String>,
    ) -> Failed {
        let is_unanswered = matches!(error, HandshakeError::Unanswered(_));
        let error = match error {
            HandshakeError::Refused(error) => self.refused(address, &error),
            HandshakeError::NotTls => self.plain_port(address),
            HandshakeError::Unanswered(error) => {
                let seen = timeout.unwrap_or_else(|| error.to_string());
                unreachable(address, format!("no answer to the TLS handshake ({seen})"))
            }
            HandshakeError::Lost(error) => {
                unreachable(address, timeout.unwrap_or_else(|| format!("TLS handshake: {error}")))
            }
        };
        Failed { error, is_unanswered }
    }

    /// The error for a port that answers in the protocol that the cluster is not set to.
    async fn find_mismatch(
        &self,
        address: &str,
        to: SocketAddr,
        access: &Access,
    ) -> Option<ConnError> {
        let probe = Probe { task: self.task, to, limit: self.cluster.connect_timeout / 2 };
        if access.tls.is_some() {
            return probe.finds_plain().await.then(|| self.plain_port(address));
        }
        let why = format!(
            "the port expects TLS, and this connection is plain; add [clusters.{}.tls], or \
             tls=true in connection_string",
            self.cluster.key
        );
        probe.finds_tls(address).await.then(|| ConnError::tls(address, &why))
    }

    fn plain_port(&self, address: &str) -> ConnError {
        let why = format!(
            "the port is plain, without TLS; enable TLS on the server, or remove \
             [clusters.{}.tls] and tls=true in connection_string",
            self.cluster.key
        );
        ConnError::tls(address, &why)
    }

    /// Names the fault and the key that corrects it.
    fn refused(&self, address: &str, TlsError { fault, why }: &TlsError) -> ConnError {
        let table = format!("[clusters.{}.tls]", self.cluster.key);
        let said = match fault {
            TlsFault::WrongAuthority => format!(
                "the server's certificate is not signed by a trusted authority ({why}); set \
                 ca_file in {table} to the certificate of its authority"
            ),
            TlsFault::WrongName => format!(
                "the server's certificate is for another name ({why}); set domain in {table} to a \
                 name in the certificate, or issue a certificate that names every node"
            ),
            TlsFault::WrongTime => format!(
                "the server's certificate is not valid now ({why}); renew it, or correct the \
                 clock of this host"
            ),
            TlsFault::BadCertificate => {
                format!("the server's certificate is not usable ({why}); issue a new one")
            }
            TlsFault::Setup => format!("{why}; correct ca_file or domain in {table}"),
            _ => format!("the handshake failed ({why}); see the server's log"),
        };
        ConnError::tls(address, &said)
    }
}

/// Keeps the more telling error: a permanent refusal, or else the newest.
fn keep_error(kept: &mut ConnError, newest: ConnError) {
    if !kept.is_refusal() {
        *kept = newest;
    }
}

/// Whether other credentials or authorities could cure the error.
fn may_be_cured(error: &ConnError) -> bool {
    matches!(error, ConnError::Login { .. }) || error.is_tls()
}

fn unreachable(address: &str, why: String) -> ConnError {
    ConnError::Dial { address: address.into(), why }
}
