//! Reads the settings for connecting to Postgres, in the formats of libpq: a connection string, as
//! a URI or as `key=value` pairs, and the password file.
//!
//! [`PostgresPlan::parse`] reads neither files nor the environment. Of libpq's environment
//! variables only `PGPASSFILE` is used, in [`PostgresPlan::with_passfile`]. No parameter is
//! silently ignored: each is either used or refused with advice. Errors never contain values, which
//! may hold a password.
//!
//! `conninfo` parses the two syntaxes, and `parameters` interprets the values. `passfile` reads the
//! password file, `roots` finds the default root certificate, and `login` carries further start-up
//! parameters. `rotation` reads the login again for each connection.

mod conninfo;
mod parameters;
mod passfile;
mod roots;
mod rotation;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::secret::MASK;
use crate::pg_wire::startup::ChannelBinding;
use crate::secret::Secret;

/// Server and login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostgresPlan {
    /// Tried in order; at least one.
    pub hosts: Vec<PostgresHost>,
    /// Role.
    pub user: String,
    /// Database; the role's name where none is given.
    pub database: String,
    /// The password for every host. [`PostgresPlan::password_of`] also consults the password file.
    pub password: Option<Secret>,
    /// The TLS mode, ignored for Unix sockets. Default `verify-full`, or `prefer` if every host is
    /// local.
    pub ssl_mode: SslMode,
    /// Start TLS without an SSLRequest (`sslnegotiation=direct`). Requires Postgres 17.
    pub direct_tls: bool,
    /// Certificate authorities. With a file the chain is checked whenever there is TLS; without,
    /// `verify-ca` and `verify-full` use the system's.
    pub root_cert: Option<RootCert>,
    /// The PEM files of the client certificate chain and of its unencrypted key.
    pub client_cert: Option<(PathBuf, PathBuf)>,
    /// Whether SCRAM is tied to the TLS channel. Default `prefer`.
    pub channel_binding: ChannelBinding,
    /// A password file to use instead of the default one.
    pub passfile: Option<PathBuf>,
    /// Shown in `pg_stat_activity`. Default `tidegate`.
    pub application_name: String,
    /// libpq's `options`; empty if there are none.
    pub options: String,
    /// Other clients may share the server's session, so the login must not change its settings.
    pub may_be_pooled: bool,
    /// The timeout for connecting, TLS and login, per host. Default 10 s.
    pub connect_timeout: Duration,
    /// TCP keepalives. Default on; for the next three, `None` leaves the choice to the driver.
    pub keepalives: bool,
    /// The idle time before the first probe.
    pub keepalives_idle: Option<Duration>,
    /// Time between probes.
    pub keepalives_interval: Option<Duration>,
    /// Probes without an answer until the connection counts as lost.
    pub keepalives_count: Option<u32>,
    /// How long written bytes may stay unacknowledged; zero is the system's choice, `None` the
    /// driver's.
    pub tcp_user_timeout: Option<Duration>,
    /// The acceptable kind of server. Default any.
    pub target: TargetSession,
    /// Send a cleartext password without TLS if the server requests it. This is not a parameter of
    /// the connection string.
    pub cleartext_allowed_without_tls: bool,
    /// Problems that do not prevent a connection.
    pub warnings: Vec<String>,
    /// From the password file, by host; used where `password` is absent.
    pub host_passwords: Vec<Option<Secret>>,
}

/// One host of a connection string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PostgresHost {
    /// Name or address, and port.
    Tcp {
        /// The host name or address, without brackets.
        host: String,
        /// Port.
        port: u16,
    },
    /// A Unix socket; its name in the directory follows from the port.
    Unix {
        /// The absolute path of the socket's directory.
        directory: PathBuf,
        /// Port.
        port: u16,
    },
}

impl PostgresHost {
    /// Whether the host is a Unix socket, a loopback address or `localhost`.
    pub fn is_local(&self) -> bool {
        match self {
            PostgresHost::Unix { .. } => true,
            PostgresHost::Tcp { host, .. } => {
                host.eq_ignore_ascii_case("localhost")
                    || host.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
            }
        }
    }

    /// Path of a Unix socket.
    pub fn socket(&self) -> Option<PathBuf> {
        match self {
            PostgresHost::Tcp { .. } => None,
            PostgresHost::Unix { directory, port } => {
                Some(directory.join(format!(".s.PGSQL.{port}")))
            }
        }
    }
}

impl fmt::Display for PostgresHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PostgresHost::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            PostgresHost::Tcp { host, port } => write!(f, "{host}:{port}"),
            PostgresHost::Unix { directory, port } => write!(f, "{}:{port}", directory.display()),
        }
    }
}

/// `sslmode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    /// No TLS.
    Disable,
    /// TLS only if the server refuses a plain connection.
    Allow,
    /// TLS, unless the server lacks it or refuses the encrypted connection.
    Prefer,
    /// TLS, without requiring a trusted certificate.
    Require,
    /// TLS, with a certificate of a known authority.
    VerifyCa,
    /// TLS, with a certificate of a known authority that names this host.
    VerifyFull,
}

/// `sslrootcert`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RootCert {
    /// The system's trusted authorities.
    System,
    /// The authorities in this PEM file.
    File(PathBuf),
}

/// `target_session_attrs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetSession {
    /// Any server.
    Any,
    /// A server that allows write transactions.
    ReadWrite,
    /// A server that is not a standby.
    Primary,
}

/// An error in a connection string. It never quotes a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{seen}; expected {expected}; {advice}")]
pub struct ConnInfoError {
    /// What was seen.
    pub seen: String,
    /// What would have been right.
    pub expected: String,
    /// What to do.
    pub advice: String,
}

impl PostgresPlan {
    /// Parses a connection string. `password` is the separate configuration key, and overrides a
    /// password in the string.
    pub fn parse(connection: &str, password: Option<&str>) -> Result<PostgresPlan, ConnInfoError> {
        let mut plan = parameters::interpret(conninfo::read(connection)?)?;
        let usable = password.filter(|password| !password.is_empty());
        if usable.is_some_and(|password| password.contains('\0')) {
            return Err(error("a password with a NUL in it", "text", "correct the password"));
        }
        plan.password = usable.map(Secret::from).or(plan.password);
        Ok(plan)
    }

    /// The plan of a client that keeps its settings local to each transaction.
    pub(crate) fn into_pooled(self) -> PostgresPlan {
        PostgresPlan { may_be_pooled: true, ..self }
    }

    /// The password for a host, by its index.
    pub fn password_of(&self, host: usize) -> Option<&str> {
        let found = self.host_passwords.get(host).and_then(Option::as_ref);
        self.password.as_ref().or(found).map(Secret::expose)
    }

    /// Server and database in one line, without the password, for logs and status.
    pub fn redacted(&self) -> String {
        let hosts: Vec<String> = self.hosts.iter().map(PostgresHost::to_string).collect();
        let user = conninfo::encode(&self.user);
        let database = conninfo::encode(&self.database);
        format!("postgresql://{user}@{}/{database}", hosts.join(","))
    }

    /// Whether both plans name the same server. Only the text is compared, so two names of one host
    /// are not detected.
    pub fn same_server(&self, other: &PostgresPlan) -> bool {
        self.hosts.iter().any(|host| {
            let host = canonical(host);
            other.hosts.iter().any(|other| canonical(other) == host)
        })
    }
}

/// The parameters of a valid connection string as `name=value` pairs, with the password masked.
pub(super) fn masked(connection: &str) -> Option<String> {
    let pair = |name: &str, value: &str| {
        let is_bare = |c: char| !c.is_whitespace() && !matches!(c, '\'' | '\\');
        if name.contains("password") {
            format!("{name}={MASK}")
        } else if !value.is_empty() && value.chars().all(is_bare) {
            format!("{name}={value}")
        } else {
            format!("{name}='{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
        }
    };
    let raw = conninfo::read(connection).ok()?;
    Some(raw.iter().map(|(it, value)| pair(it.name, value)).collect::<Vec<_>>().join(" "))
}

/// Normalizes a host name without a DNS lookup.
fn canonical(host: &PostgresHost) -> String {
    let text = host.to_string().to_ascii_lowercase();
    let tail = |name: &str| text.strip_prefix(name).filter(|rest| rest.starts_with(':'));
    match ["localhost", "127.0.0.1", "[::1]"].iter().find_map(|name| tail(name)) {
        Some(port) => format!("localhost{port}"),
        None => text,
    }
}

fn error(
    seen: impl Into<String>,
    expected: impl Into<String>,
    advice: impl Into<String>,
) -> ConnInfoError {
    ConnInfoError { seen: seen.into(), expected: expected.into(), advice: advice.into() }
}
