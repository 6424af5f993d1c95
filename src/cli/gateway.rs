//! `tidegate gateway`: its options, and the main thread, which accepts connections for the shards.
#![allow(clippy::disallowed_methods, reason = "the main thread owns the listener")]

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tokio::net::{TcpListener, TcpSocket, UnixStream};

use super::{Exit, report};
use crate::admin::gateway::GatewayView;
use crate::admin::tls::ServerCertificate;
use crate::clear_text::{self, CredentialGuard};
use crate::config::access::{TlsPlan, is_domain};
use crate::config::http::listener::TlsFiles;
use crate::config::{address_problem, with_default_port};
use crate::control::machine::Machine;
use crate::daemon::notify::{Notifier, ProcessHealth};
use crate::gateway::server::{Accepted, GatewayOptions, GatewayShards, MAX_STRANGERS};
use crate::net::access::Tls;
use crate::os::runtime::Runtimes;
use crate::os::{limits, pin, signals};
use crate::time::Millis;

/// The connections that the kernel keeps until they are accepted.
const BACKLOG: u32 = 1024;
/// The interval at which the shards are checked, and the pause after a failed accept.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct GatewayArgs {
    /// IP address and port on which daemons connect, such as 0.0.0.0:8091
    #[arg(long, value_name = "ADDRESS")]
    listen: SocketAddr,
    /// A node that daemons may reach, as host:port; repeat it for each node of the cluster
    #[arg(long, value_name = "NODE", required = true, value_parser = node_address)]
    to: Vec<String>,
    /// Serve /livez and /metrics on this IP address and port, in plain HTTP and without a token
    #[arg(long, value_name = "ADDRESS")]
    admin: Option<SocketAddr>,
    /// Serve TLS with the certificate chain in this PEM file
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The PEM file with the certificate's private key
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Connect to the nodes with TLS
    #[arg(long)]
    node_tls: bool,
    /// The PEM file with the CAs of the nodes' certificates, in place of the system's CAs
    #[arg(long, value_name = "FILE", requires = "node_tls")]
    node_ca_file: Option<String>,
    /// The name in the nodes' certificates, in place of the host in --to
    #[arg(long, value_name = "NAME", requires = "node_tls", value_parser = domain)]
    node_domain: Option<String>,
    /// Accept this risk: credentials travel in clear text to an address that is not private
    #[arg(long, value_name = "CODE", value_parser = [clear_text::CODE])]
    accept_risk: Option<String>,
    /// The number of threads; by default one for each CPU that the process may use
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    shards: Option<u16>,
    /// Limit on logged-in connections; each needs up to 2 MiB while it is busy
    #[arg(long, value_name = "N", default_value_t = 1024,
          value_parser = clap::value_parser!(u64).range(1..=65_536))]
    max_connections: u64,
    /// The time within which Iggy must accept the login of a new connection
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = timeout)]
    login_timeout: Duration,
}

fn node_address(text: &str) -> Result<String, String> {
    match address_problem(text) {
        Some(problem) => Err(format!("it {problem}; expected host:port, such as 10.0.0.1:8090")),
        None => Ok(with_default_port(text)),
    }
}

fn domain(text: &str) -> Result<String, &'static str> {
    is_domain(text).then(|| text.to_owned()).ok_or("expected a host name without a port")
}

fn timeout(text: &str) -> Result<Duration, &'static str> {
    let time = humantime::parse_duration(text).ok().filter(|time| !time.is_zero());
    time.ok_or("expected a duration above zero, such as 30s")
}

impl GatewayArgs {
    /// Serves until SIGTERM or SIGINT.
    pub fn run(&self) -> Exit {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let served = runtime.map_err(text).and_then(|runtime| runtime.block_on(self.serve()));
        served.unwrap_or_else(|why| report::fail(false, Exit::Usage, &why))
    }

    /// An error means that the gateway has not started.
    async fn serve(&self) -> Result<Exit, String> {
        // Passwords pass through this process.
        limits::refuse_core_dumps().map_err(text)?;
        limits::keep_free_memory();
        self.raise_open_files()?;
        let options = self.options()?;
        let certificate = self.certificate()?;
        let runtimes = Runtimes::from_environment().map_err(text)?;
        let stop = stop_requests().map_err(|error| format!("signals: {error}"))?;
        let listener = match bind(self.listen) {
            Ok(listener) => listener,
            Err(error) => return Ok(cannot_listen("--listen", &error)),
        };
        let address = listener.local_addr().map_err(text)?;
        let count = options.cpus.len();
        let pinned = options.is_pinned;
        let shards = match GatewayShards::start(options, &runtimes) {
            Ok(shards) => shards,
            // A shortage of threads or memory can pass. systemd tries again after this exit code.
            Err(error) => return Ok(report::fail(false, Exit::Findings, &text(error))),
        };
        let view = GatewayView { counters: shards.counters(), started: shards.started() };
        let admin = match self.admin.map(|address| view.clone().serve(address)).transpose() {
            Ok(admin) => admin,
            Err(error) => return Ok(cannot_listen("--admin", &error)),
        };
        let admin_address = admin.as_ref().map(|server| server.address().to_string());
        tracing::info!(
            version = env!("CARGO_PKG_VERSION"),
            %address,
            admin = admin_address,
            nodes = self.to.join(" "),
            shards = count,
            pinned,
            tls = certificate.is_some(),
            "started"
        );
        let notifier = Notifier::from_environment();
        Acceptor { listener, certificate, shards: &shards, view, notifier }.run(stop).await;
        if let Err(error) = shards.stop() {
            tracing::error!(%error, "stopped: a shard failed");
            return Ok(Exit::Findings);
        }
        tracing::info!("stopped cleanly");
        Ok(Exit::Ok)
    }

    fn raise_open_files(&self) -> Result<(), String> {
        let allowed = limits::raise_open_files().map_err(text)?;
        // A connection has two sockets, and a third descriptor while it waits for its node.
        let needed = 3 * self.max_connections + 2 * MAX_STRANGERS as u64;
        if allowed < needed {
            tracing::warn!(
                allowed,
                needed,
                "the limit of open files is too low for --max-connections; raise ulimit -Hn"
            );
        }
        Ok(())
    }

    fn options(&self) -> Result<GatewayOptions, String> {
        let mut cpus = pin::allowed_cpus().map_err(text)?;
        let machine = Machine::read();
        let is_pinned = machine.should_pin(&cpus);
        if let Some(wanted) = self.shards.filter(|wanted| usize::from(*wanted) > cpus.len()) {
            return Err(format!(
                "--shards is {wanted}, but the affinity mask allows only {} CPUs; lower --shards, \
                 or widen the mask (taskset, numactl, cpuset)",
                cpus.len()
            ));
        }
        cpus.truncate(usize::from(self.shards.unwrap_or(machine.cpus)));
        let ca_file = self.node_ca_file.clone();
        let domain = self.node_domain.clone();
        let plan = TlsPlan { ca_file, domain, insecure_skip_verify: false };
        let node_tls = self.node_tls.then(|| Tls::read(&plan));
        if let Some(error) = node_tls.as_ref().and_then(Tls::error) {
            return Err(format!("{}; name the nodes' authorities with --node-ca-file", error.why));
        }
        Ok(GatewayOptions {
            nodes: self.to.clone(),
            node_tls,
            guard: self.guard()?,
            login_timeout: self.login_timeout,
            max_connections: self.max_connections,
            cpus,
            is_pinned,
        })
    }

    /// Fails if a node has a literal address that must not get the credentials.
    fn guard(&self) -> Result<CredentialGuard, String> {
        if self.node_tls || self.accept_risk.is_some() {
            return Ok(CredentialGuard::AnyAddress);
        }
        let advice = format!(
            "enable TLS on the nodes, and start the gateway with --node-tls; or accept the risk \
             with the gateway's --accept-risk {}",
            clear_text::CODE
        );
        let guard = CredentialGuard::PrivateOnly { advice };
        self.to.iter().try_for_each(|node| guard.check_literal(node)).map_err(text)?;
        Ok(guard)
    }

    fn certificate(&self) -> Result<Option<ServerCertificate>, String> {
        let files = self.tls_cert.clone().zip(self.tls_key.clone());
        let files = files.map(|(cert_file, key_file)| TlsFiles { cert_file, key_file });
        let loaded = files.as_ref().map(ServerCertificate::load).transpose();
        loaded.map_err(|why| format!("{why}; correct --tls-cert and --tls-key"))
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Reports that the address of `option` cannot be bound, and returns the exit code.
fn cannot_listen(option: &str, error: &io::Error) -> Exit {
    let (exit, remedy) = match error.kind() {
        // At boot the address may not be up yet. systemd tries again after this exit code.
        io::ErrorKind::AddrNotAvailable => (Exit::Findings, "give this host that address"),
        io::ErrorKind::WouldBlock => (Exit::Findings, "raise the limit on threads"),
        _ => (Exit::Usage, "free it"),
    };
    let why =
        format!("cannot listen on the address of {option}: {error}; {remedy}, or choose another");
    report::fail(false, exit, &why)
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn stop_requests() -> io::Result<UnixStream> {
    let socket = signals::stop_signals()?;
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

/// The main thread of a running gateway.
struct Acceptor<'a> {
    listener: TcpListener,
    certificate: Option<ServerCertificate>,
    shards: &'a GatewayShards,
    view: GatewayView,
    notifier: Option<Notifier>,
}

impl Acceptor<'_> {
    /// Returns at a request to stop or at the failure of a shard, and closes the port.
    async fn run(mut self, mut stop: UnixStream) {
        use tokio::io::AsyncReadExt;
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        while !self.shards.has_failed() {
            tokio::select! {
                _ = stop.read_u8() => break,
                _ = checks.tick() => self.notify(false),
                accepted = self.listener.accept() => {
                    let socket = accepted.and_then(|(socket, peer)| Ok((socket.into_std()?, peer)));
                    match socket {
                        Ok((socket, peer)) => self.assign(socket, peer),
                        Err(error) => {
                            tracing::warn!(%error, "a connection cannot be accepted");
                            tokio::time::sleep(CHECK_INTERVAL).await;
                        }
                    }
                }
            }
        }
        self.notify(true);
    }

    fn assign(&mut self, socket: std::net::TcpStream, peer: SocketAddr) {
        let tls = self.certificate.as_mut().map(|current| current.acceptor().config().clone());
        self.shards.assign(Accepted { socket, peer, tls });
    }

    fn notify(&mut self, is_stopping: bool) {
        let Some(notifier) = &mut self.notifier else { return };
        let stuck = self.view.stuck_shard();
        let status = match stuck {
            Some(shard) => format!("shard {shard} is stuck"),
            None => format!("connections: {}", self.view.counters.logged_in.value()),
        };
        let health =
            ProcessHealth { status, is_ready: true, is_live: stuck.is_none(), is_stopping };
        notifier.report(health, Millis(0) + self.view.started.elapsed());
    }
}
