//! Opens a [`Stream`] to one address of an Iggy cluster: resolves, connects, shakes hands where
//! the cluster has TLS, and runs the caller's login, all within `connect_timeout`. A password
//! login first waits for its turn at the node ([`crate::net::login_pacer`]), without a limit.
//!
//! The socket addresses of one name share the remaining time equally, so that an address that drops
//! packets does not hide the others. After a refused handshake or login the cluster's files are
//! read again ([`crate::net::access`]). If they have changed, the address gets a second try at
//! once, so a rotation that is complete on both sides causes no error. An address that gives no
//! answer is probed ([`crate::net::probe`]), for half of `connect_timeout` more at most.
//!
//! A cluster that has gateways is reached only through them. They are tried in order, each with a
//! `connect_timeout` of its own. The gateway dials the node, and its failure counts as this dial's.
//! A node or a gateway that has timed out is tried last by the next connections of this thread.

#![allow(clippy::disallowed_methods, reason = "a connection has a clock")]

use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use super::stream::Stream;
use crate::config::{ClusterPlan, Credentials};
use crate::gateway::codec::Format;
use crate::gateway::handshake::{Answer, Hello, Refusal};
use crate::gateway::server::greet;
use crate::ingest::pg_io::TlsFault;
use crate::net::access::Access;
use crate::net::dial::{Attempt, ConnTask};
use crate::net::error::{ConnFailure, Place};
use crate::net::login_pacer::PacedLoginOutcome;
use crate::net::probe::Probe;
use crate::net::resolve::{HeldTurn, Resolver};
use crate::net::socket::{SocketOptions, Target};
use crate::net::tcp;
use crate::net::tls::TlsError;
use crate::net::transport::{HandshakeError, Transport};

/// A connect that fails later than this had no answer from the node. For a host that is off, the
/// kernel gives up after 3 s, which is within `connect_timeout`.
const SLOW: Duration = Duration::from_secs(1);
/// The likely cause if a server accepts the connection and does not answer the login.
const SILENT_LOGIN: &str = "the server is stalled or overloaded";

/// Opens streams to the nodes of one cluster.
pub(crate) struct Connector<'a> {
    /// Of the task that runs the stream: one for each socket.
    pub task: &'a ConnTask<ConnFailure>,
    pub cluster: &'a ClusterPlan,
    pub resolver: &'a Resolver,
    /// Whether the next login with these credentials is paced.
    pub needs_turn: &'a dyn Fn(&Credentials) -> bool,
}

/// A stream, where it leads, and what its login returned.
pub(crate) type Opened<T> = (Stream, Place, T);

/// The way to one node.
#[derive(Clone, Copy)]
struct DialRoute<'a> {
    /// `host:port` of the node.
    address: &'a str,
    /// `host:port` of the gateway in between.
    gateway: Option<&'a str>,
    access: &'a Access,
}

impl DialRoute<'_> {
    /// `host:port` of what the socket connects to.
    fn first_hop(&self) -> &str {
        self.gateway.unwrap_or(self.address)
    }

    /// Adds the name of the gateway to a cause.
    fn explain(&self, why: &str) -> String {
        self.gateway.map_or_else(|| why.to_owned(), |gateway| format!("gateway {gateway}: {why}"))
    }

    fn unreachable(&self, why: &str) -> ConnFailure {
        unreachable(self.address, self.explain(why))
    }

    /// No socket could be connected. Behind a gateway, the cluster itself may be healthy.
    fn first_hop_unreachable(&self, why: &str) -> ConnFailure {
        match self.gateway {
            Some(_) => self.unreachable(&format!(
                "{why}; the cluster itself may be up, so first start `tidegate gateway` there, or \
                 correct the cluster's key `gateway`"
            )),
            None => self.unreachable(why),
        }
    }

    fn tls_error(&self, why: &str) -> ConnFailure {
        ConnFailure::Tls { address: self.address.into(), why: self.explain(why) }
    }
}

/// Why a socket address gave no stream.
struct Failed {
    error: ConnFailure,
    /// The port behaved as one does that differs from the cluster in its use of TLS.
    is_unanswered: bool,
}

impl From<ConnFailure> for Failed {
    fn from(error: ConnFailure) -> Failed {
        Failed { error, is_unanswered: false }
    }
}

impl Connector<'_> {
    /// `log_in` gets the current credentials, which replace those of the plan. It reports a refusal
    /// as [`ConnFailure::Login`], and a failed read or write as [`ConnFailure::Lost`].
    pub async fn open<T>(
        &self,
        address: &str,
        log_in: impl AsyncFn(&mut Stream, &Credentials) -> Result<T, ConnFailure>,
    ) -> Result<Opened<T>, ConnFailure> {
        let mut access = self.access(address).await?;
        let mut is_first = true;
        loop {
            let outcome =
                self.note_timeout(address, self.try_routes(address, &access, &log_in)).await;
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

    /// Awaits a dial of a node or a gateway, and records whether it has failed only after a wait.
    async fn note_timeout<T>(
        &self,
        address: &str,
        dial: impl Future<Output = Result<T, ConnFailure>>,
    ) -> Result<T, ConnFailure> {
        let started = Instant::now();
        let outcome = dial.await;
        if !self.task.is_ending() {
            let is_unreachable = matches!(outcome, Err(ConnFailure::Dial { .. }));
            let has_waited = started.elapsed() >= SLOW.min(self.cluster.connect_timeout / 2);
            let known = &mut self.resolver.timed_out.borrow_mut();
            known.handle_dial(Instant::now(), address, is_unreachable && has_waited);
        }
        outcome
    }

    async fn access(&self, address: &str) -> Result<Access, ConnFailure> {
        let access = Attempt::new(self.task).access(self.resolver, self.cluster).await;
        access.map_err(|why| unreachable(address, why))
    }

    /// If no gateway leads to the node, the error has the cause of each.
    async fn try_routes<T>(
        &self,
        address: &str,
        access: &Access,
        log_in: &impl AsyncFn(&mut Stream, &Credentials) -> Result<T, ConnFailure>,
    ) -> Result<Opened<T>, ConnFailure> {
        let gateways =
            self.resolver.timed_out.borrow().in_dial_order(Instant::now(), &access.gateways);
        let mut gateways = gateways.iter().map(String::as_str);
        let mut gateway = gateways.next();
        let mut causes = Vec::new();
        let mut refusal = None;
        loop {
            let route = DialRoute { address, gateway, access };
            let dial = self.try_name(route, log_in);
            let error = match self.note_timeout(route.first_hop(), dial).await {
                Err(error) if gateway.is_some() && !self.task.is_ending() => error,
                outcome => return outcome,
            };
            match error {
                error if error.is_tls() => refusal = refusal.or(Some(error)),
                ConnFailure::Dial { why, .. } => causes.push(why),
                // A gateway of an older release does not probe its nodes.
                ConnFailure::Lost(why) => {
                    let why =
                        format!("{why}; if the node expects TLS, the gateway needs --node-tls");
                    causes.push(route.explain(&why));
                }
                // The node has answered, and would answer the same through another gateway.
                error => return Err(error),
            }
            gateway = gateways.next();
            if gateway.is_none() {
                if let Some(ConnFailure::Tls { why, .. }) = &mut refusal {
                    causes.iter().for_each(|cause| *why += &format!("; {cause}"));
                }
                return Err(refusal.unwrap_or_else(|| unreachable(address, causes.join("; "))));
            }
        }
    }

    async fn try_name<T>(
        &self,
        route: DialRoute<'_>,
        log_in: &impl AsyncFn(&mut Stream, &Credentials) -> Result<T, ConnFailure>,
    ) -> Result<Opened<T>, ConnFailure> {
        let limit = self.cluster.connect_timeout;
        let mut started = Instant::now();
        let lookup = Attempt::new(self.task);
        let found = lookup.resolve(self.resolver, route.first_hop(), limit).await;
        let found = found.map_err(|why| match (lookup.timeout(), route.gateway) {
            (Some(timeout), _) => route.unreachable(&timeout),
            (None, Some(_)) => route.unreachable(&format!("the name does not resolve: {why}")),
            (None, None) => ConnFailure::Resolve { address: route.address.into(), why },
        })?;
        route.access.guard.check(&found).map_err(|refusal| ConnFailure::ClearText {
            address: route.address.into(),
            why: route.explain(&refusal.to_string()),
        })?;
        let mut last = route.unreachable("the name has no address");
        let mut unanswered = None;
        for (index, to) in found.iter().enumerate() {
            let left = u32::try_from(found.len() - index).unwrap_or(u32::MAX);
            match self.try_in_turn(route, *to, log_in, &mut started, left).await {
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
        // A gateway answers in either protocol, so only a lost login leaves a doubt behind one.
        if let Some(to) = unanswered.filter(|_| route.access.is_configured)
            && (route.gateway.is_none() || matches!(last, ConnFailure::Lost(_)))
            && let Some(mismatch) = self.find_mismatch(route, to).await
        {
            keep_error(&mut last, mismatch);
        }
        Err(last)
    }

    /// Tries one of the socket addresses that are `left`, within its share of the remaining time.
    /// The wait for the login's turn does not count, so it moves `started` forward.
    async fn try_in_turn<T>(
        &self,
        route: DialRoute<'_>,
        to: SocketAddr,
        log_in: &impl AsyncFn(&mut Stream, &Credentials) -> Result<T, ConnFailure>,
        started: &mut Instant,
        left: u32,
    ) -> Result<Opened<T>, Failed> {
        let queued = Instant::now();
        let turn = self.wait_for_turn(route, to).await;
        *started += queued.elapsed();
        let turn = turn?;
        let attempt = Attempt::new(self.task);
        let share = self.cluster.connect_timeout.saturating_sub(started.elapsed()) / left;
        let open = self.try_socket(&attempt, route, to, share, log_in);
        let outcome = attempt.within(share, open).await;
        if let Some(turn) = turn.filter(|_| !self.task.is_ending()) {
            let is_lost = matches!(
                outcome,
                Err(Failed { error: ConnFailure::Dial { .. } | ConnFailure::Tls { .. }, .. })
            );
            let is_silent = attempt.timeout().is_some() || (is_lost && attempt.elapsed() > SLOW);
            turn.end(if is_silent {
                PacedLoginOutcome::TimedOut
            } else {
                PacedLoginOutcome::Answered
            });
        }
        outcome
    }

    async fn wait_for_turn(
        &self,
        route: DialRoute<'_>,
        to: SocketAddr,
    ) -> Result<Option<HeldTurn>, Failed> {
        if !(self.needs_turn)(&route.access.credentials) {
            return Ok(None);
        }
        self.task.run_here().await;
        // A silent node must not end the waits for other nodes behind its gateway, nor a silent
        // gateway the waits for the same node through another.
        let node = match route.gateway {
            Some(_) => format!("{} through {to}", route.address),
            None => to.to_string(),
        };
        let turn = self.resolver.login_turn(node, || self.task.is_ending()).await;
        // A plain port is silent towards a TLS handshake.
        let is_unanswered = route.access.tls.is_some();
        turn.map(Some).map_err(|why| Failed { error: route.unreachable(&why), is_unanswered })
    }

    async fn try_socket<T>(
        &self,
        attempt: &Attempt<'_, ConnFailure>,
        route: DialRoute<'_>,
        to: SocketAddr,
        limit: Duration,
        log_in: &impl AsyncFn(&mut Stream, &Credentials) -> Result<T, ConnFailure>,
    ) -> Result<Opened<T>, Failed> {
        let access = route.access;
        let or_timeout = |error| attempt.timeout().map_or(error, |why| route.unreachable(&why));
        let session = access.tls.as_ref().map(|tls| tls.begin(route.first_hop())).transpose();
        let session = session.map_err(|error| self.refused(route, &error))?;
        // With `SO_LINGER` 0 the kernel resets the connection when the process dies, and the server
        // drops the requests it has not read yet. Keepalive stays off: pings detect a dead peer.
        let options = SocketOptions { linger: Some(Duration::ZERO), ..SocketOptions::default() };
        let socket = attempt.connect(&Target::Tcp(to), &options).await;
        let socket = socket.map_err(|error| {
            route.first_hop_unreachable(&attempt.timeout().unwrap_or_else(|| error.to_string()))
        })?;
        let fd = socket.as_raw_fd();
        let mut stream = Stream::new(socket);
        let exchange = async {
            stream.congestion = tcp::select_congestion_control(fd, &access.congestion_control);
            if access.can_enlarge_send_buffer {
                tcp::enlarge_send_buffer(fd);
            }
            if let Some(session) = session {
                let outcome = stream.transport().shake_hands(session).await;
                outcome.map_err(|error| self.no_handshake(route, error, attempt.timeout()))?;
            }
            let mut peer = to;
            if route.gateway.is_some() {
                let left = limit.saturating_sub(attempt.elapsed());
                let format;
                (peer, format) =
                    self.ask_gateway(route, stream.transport(), left).await.map_err(or_timeout)?;
                stream.begin_packing(format, fd);
            }
            let login = log_in(&mut stream, &access.credentials).await;
            let login = login.map_err(|error| match attempt.timeout() {
                Some(timeout) => route.unreachable(&format!("{timeout}; {SILENT_LOGIN}")),
                None => error,
            });
            login.map(|login| (peer, login)).map_err(|error| {
                let may_be_plain = access.tls.is_none() || route.gateway.is_some();
                let is_unanswered = may_be_plain && matches!(error, ConnFailure::Lost(_));
                Failed { error, is_unanswered }
            })
        };
        match exchange.await {
            Ok((peer, login)) => {
                let place = Place { address: route.address.into(), peer: peer.to_string().into() };
                Ok((stream, place, login))
            }
            Err(failed) => {
                stream.close(self.task);
                Err(failed)
            }
        }
    }

    /// Has the gateway dial the node, and returns the socket address that it has reached, and the
    /// format that it has chosen. A quorum tells nodes apart by that address, so it must never be
    /// the gateway's.
    async fn ask_gateway(
        &self,
        route: DialRoute<'_>,
        transport: &mut Transport,
        time_left: Duration,
    ) -> Result<(SocketAddr, Format), ConnFailure> {
        // The rest of the time lets the report of a silent node arrive.
        let dial_timeout = time_left * 3 / 4;
        let hello = Hello { node: route.address.to_owned(), dial_timeout, format: Format::V2 };
        match greet(transport, &hello).await.map_err(|why| route.unreachable(&why))? {
            Answer::Connected(peer, format) => Ok((peer, format)),
            Answer::Refused(Refusal::NeedsTls, _) => Err(self.tls_port(route)),
            Answer::Refused(Refusal::NodeTls, why) => Err(route.tls_error(&why)),
            Answer::Refused(_, why) => Err(route.unreachable(&why)),
        }
    }

    fn no_handshake(
        &self,
        route: DialRoute<'_>,
        error: HandshakeError,
        timeout: Option<String>,
    ) -> Failed {
        let is_unanswered = matches!(error, HandshakeError::Unanswered(_));
        let error = match error {
            HandshakeError::Refused(error) => self.refused(route, &error),
            HandshakeError::NotTls => self.plain_port(route),
            HandshakeError::Unanswered(error) => {
                let seen = timeout.unwrap_or_else(|| error.to_string());
                route.unreachable(&format!("no answer to the TLS handshake ({seen})"))
            }
            HandshakeError::Lost(error) => {
                route.unreachable(&timeout.unwrap_or_else(|| format!("TLS handshake: {error}")))
            }
        };
        Failed { error, is_unanswered }
    }

    /// The error for a port that answers in the protocol that the cluster is not set to.
    async fn find_mismatch(&self, route: DialRoute<'_>, to: SocketAddr) -> Option<ConnFailure> {
        let limit = self.cluster.connect_timeout / 2;
        if route.gateway.is_some() {
            // A gateway probes a node that has dropped a login, and answers the next hello with the
            // result.
            let attempt = Attempt::new(self.task);
            let no_login =
                async |_: &mut Stream, _: &Credentials| Err::<(), _>(ConnFailure::Closed);
            let ask = self.try_socket(&attempt, route, to, limit, &no_login);
            return Some(attempt.within(limit, ask).await.err()?.error).filter(ConnFailure::is_tls);
        }
        let probe = Probe { task: self.task, to, limit };
        if route.access.tls.is_some() {
            return probe.finds_plain().await.then(|| self.plain_port(route));
        }
        probe.finds_tls(route.address).await.then(|| self.tls_port(route))
    }

    fn tls_port(&self, route: DialRoute<'_>) -> ConnFailure {
        route.tls_error(&format!(
            "the port expects TLS, and this connection is plain; add [clusters.{}.tls], or \
             tls=true in connection_string",
            self.cluster.key
        ))
    }

    fn plain_port(&self, route: DialRoute<'_>) -> ConnFailure {
        let remedy = match route.gateway {
            Some(_) => "start the gateway with --tls-cert and --tls-key",
            None => "enable TLS on the server",
        };
        route.tls_error(&format!(
            "the port is plain, without TLS; {remedy}, or remove [clusters.{}.tls] and tls=true in \
             connection_string",
            self.cluster.key
        ))
    }

    /// Names the fault and the key that corrects it.
    fn refused(&self, route: DialRoute<'_>, TlsError { fault, why }: &TlsError) -> ConnFailure {
        let table = format!("[clusters.{}.tls]", self.cluster.key);
        let peer = if route.gateway.is_some() { "gateway" } else { "node" };
        let explanation = match fault {
            TlsFault::WrongAuthority => {
                format!("{why}; set ca_file in {table} to the certificate of its authority")
            }
            TlsFault::WrongName => format!(
                "{why}; or set domain in {table} to a name that the certificate of every {peer} has"
            ),
            TlsFault::WrongTime | TlsFault::BadCertificate if route.gateway.is_some() => {
                format!("{why}; the gateway reads its certificate from --tls-cert")
            }
            TlsFault::WrongTime | TlsFault::BadCertificate => why.clone(),
            TlsFault::Setup => format!("{why}; correct ca_file or domain in {table}"),
            _ => format!("the handshake failed: {why}; see the {peer}'s log"),
        };
        route.tls_error(&explanation)
    }
}

/// Keeps the more telling error: a permanent refusal, or else the newest.
fn keep_error(kept: &mut ConnFailure, newest: ConnFailure) {
    if !kept.is_permanent_refusal() {
        *kept = newest;
    }
}

/// Whether other credentials or authorities could cure the error.
fn may_be_cured(error: &ConnFailure) -> bool {
    matches!(error, ConnFailure::Login { .. } | ConnFailure::UnknownProtocol { .. })
        || error.is_tls()
}

fn unreachable(address: &str, why: String) -> ConnFailure {
    ConnFailure::Dial { address: address.into(), why }
}
