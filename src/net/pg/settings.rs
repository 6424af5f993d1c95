//! Derives the login, TLS and socket settings of a connection from its plan, by libpq's rules.

use std::time::Duration;

use socket2::TcpKeepalive;

use crate::config::postgres::TargetSession;
use crate::config::{PostgresHost, PostgresPlan, RootCert, SslMode};
use crate::ingest::postgres_cdc::coalesce::HOST_BUFFER;
use crate::net::socket::SocketOptions;
use crate::net::tls::{Check, Roots, TlsOptions};
use crate::pg_wire::startup::{ServerInfo, Startup, StartupConfig, StartupSslMode};

/// The default of `keepalives_idle`. With the kernel's default, a dead server would go unnoticed
/// for two hours.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_COUNT: u32 = 3;
/// The default of `tcp_user_timeout`.
const USER_TIMEOUT: Duration = Duration::from_secs(30);

/// The login at one of the plan's hosts, with the present content of its files. A unix socket has
/// no TLS and needs none.
pub fn startup(plan: &PostgresPlan, replication: bool, host: usize) -> Startup {
    let is_local = matches!(plan.hosts.get(host), Some(PostgresHost::Unix { .. }));
    let ssl = match plan.ssl_mode {
        _ if is_local => StartupSslMode::Disable,
        SslMode::Disable => StartupSslMode::Disable,
        SslMode::Allow => StartupSslMode::Allow,
        SslMode::Prefer => StartupSslMode::Prefer,
        _ if plan.direct_tls => StartupSslMode::Direct,
        SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => StartupSslMode::Require,
    };
    let (user, password) = plan.read_login(host).map(|now| (now.user, now.password)).unzip();
    let config = StartupConfig {
        user: user.flatten().unwrap_or_else(|| plan.user.clone()),
        database: plan.database.clone(),
        password,
        replication,
        application_name: plan.application_name.clone(),
        ssl,
        channel_binding: plan.channel_binding,
        cleartext_allowed_without_tls: is_local || plan.cleartext_allowed_without_tls,
        options: plan.options.clone(),
        may_be_pooled: plan.may_be_pooled,
    };
    Startup::new(config)
}

/// TLS settings. A root certificate makes every mode check the chain.
pub fn tls(plan: &PostgresPlan) -> TlsOptions<'_> {
    let check = match plan.ssl_mode {
        SslMode::VerifyFull => Check::ChainAndName,
        SslMode::VerifyCa => Check::Chain,
        _ if plan.root_cert.is_some() => Check::Chain,
        _ => Check::Nothing,
    };
    let roots = match &plan.root_cert {
        Some(RootCert::File(path)) => Roots::File(path),
        Some(RootCert::System) | None => Roots::Host,
    };
    let client = plan.client_cert.as_ref().map(|(cert, key)| (cert.as_path(), key.as_path()));
    TlsOptions { check, roots, client, protocol: plan.direct_tls.then_some(b"postgresql") }
}

/// Socket options. `paced`: a replication stream from this host, which is read with pauses.
pub fn socket(plan: &PostgresPlan, paced: bool) -> SocketOptions {
    let user_timeout = plan.tcp_user_timeout.unwrap_or(USER_TIMEOUT);
    let probes = TcpKeepalive::new()
        .with_time(plan.keepalives_idle.unwrap_or(KEEPALIVE_IDLE))
        .with_interval(plan.keepalives_interval.unwrap_or(KEEPALIVE_INTERVAL))
        .with_retries(plan.keepalives_count.unwrap_or(KEEPALIVE_COUNT));
    SocketOptions {
        // Nothing that is written to the database does harm when it arrives late.
        linger: None,
        keepalive: plan.keepalives.then_some(probes),
        user_timeout: (!user_timeout.is_zero()).then_some(user_timeout),
        recv_buffer: paced.then_some(HOST_BUFFER),
    }
}

/// Why the server does not satisfy `target_session_attrs`, if it does not.
pub fn unsuitable(plan: &PostgresPlan, server: &ServerInfo) -> Option<&'static str> {
    match plan.target {
        TargetSession::Primary if server.is_standby() == Some(true) => {
            Some("is a standby, and target_session_attrs asks for the primary")
        }
        TargetSession::ReadWrite if server.is_read_only() == Some(true) => {
            Some("is read-only, and target_session_attrs asks for a read-write server")
        }
        _ => None,
    }
}
