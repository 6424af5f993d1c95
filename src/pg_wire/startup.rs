//! The state machine from a connected socket to the first ReadyForQuery. The driver performs its
//! I/O.
//!
//! ```text
//! begin ─▶ Send SSLRequest ─ 'S' ─▶ StartTls ─ tls_ready ─▶ Send StartupMessage ─▶ message …
//!    │                     └ 'N' ────────────────────────────────▲                      │
//!    └─ without TLS ─────────────────────────────────────────────┘   Ready ◀────────────┘
//! ```
//!
//! If the server refuses, `allow` and `prefer` retry once with the opposite TLS choice: the driver
//! reconnects and calls [`Startup::begin`] again. Extra bytes after the response to SSLRequest are
//! treated as an attack. Session settings that change the text of values or end a long session are
//! pinned, regardless of the role's defaults.

use std::collections::BTreeMap;
use std::fmt;

pub use super::auth::ChannelBinding;
use super::auth::{Auth, AuthCredentials, AuthStep};
use super::error::{PgWireError, ServerError};
use super::frame::Frame;
use super::reader::Reader;
pub use super::startup_error::StartupError;
use crate::secret::Secret;

/// Session settings that override the defaults of the role and the database.
pub const PINNED_SETTINGS: &[(&str, &str)] = &[
    ("client_encoding", "UTF8"),
    ("DateStyle", "ISO, MDY"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "UTC"),
    ("extra_float_digits", "3"),
    ("bytea_output", "hex"),
    // Names of types, tables and functions in values come out qualified.
    ("search_path", ""),
    ("quote_all_identifiers", "off"),
    ("standard_conforming_strings", "on"),
    // A warning may be the only sign that changes were left out.
    ("client_min_messages", "notice"),
    // The planner overestimates catalog queries, and would compile one for seconds.
    ("jit", "off"),
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    // This setting exists since 14, the oldest supported version.
    ("idle_session_timeout", "0"),
];

/// The TLS mode. The driver verifies certificates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartupSslMode {
    /// No TLS. Unix sockets always use this mode.
    #[default]
    Disable,
    /// TLS only if the server refuses a plain connection.
    Allow,
    /// TLS, unless the server lacks it or refuses the encrypted connection.
    Prefer,
    /// Fail without TLS.
    Require,
    /// Fail without TLS, and start it without an SSLRequest (17 and later).
    Direct,
}

/// The parameters of a new connection.
#[derive(Clone, Debug, Default)]
pub struct StartupConfig {
    /// Role.
    pub user: String,
    /// Database.
    pub database: String,
    /// Its password; an empty one counts as none.
    pub password: Option<Secret>,
    /// Logical replication (`replication=database`); SQL works as well.
    pub replication: bool,
    /// Shown in `pg_stat_activity`.
    pub application_name: String,
    /// TLS.
    pub ssl: StartupSslMode,
    /// Whether SCRAM is tied to the TLS channel.
    pub channel_binding: ChannelBinding,
    /// Send a cleartext password without TLS on request, which is safe on a Unix socket.
    pub cleartext_allowed_without_tls: bool,
    /// libpq's `options`. The server applies them first, so the pinned settings override them.
    pub options: String,
    /// Whether the session pins only its encoding, which a pooler keeps for each client.
    pub may_be_pooled: bool,
}

/// What the driver does next.
#[derive(Clone, PartialEq, Eq)]
pub enum Step {
    /// Write this, then read.
    Send(Vec<u8>),
    /// Do the handshake, then [`Startup::tls_ready`] or [`Startup::tls_failed`].
    StartTls,
    /// Continue reading.
    Continue,
    /// Close the socket, connect to the same host again, then [`Startup::begin`].
    Reconnect {
        /// Whether the next attempt uses TLS.
        with_tls: bool,
    },
    /// Logged in; queries may follow.
    Ready(ServerInfo),
}

impl fmt::Debug for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // May hold a password.
            Step::Send(bytes) => write!(f, "Send({} bytes)", bytes.len()),
            Step::StartTls => f.write_str("StartTls"),
            Step::Continue => f.write_str("Continue"),
            Step::Reconnect { with_tls } => write!(f, "Reconnect {{ with_tls: {with_tls} }}"),
            Step::Ready(info) => write!(f, "Ready({info:?})"),
        }
    }
}

/// Information about the connected server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerInfo {
    /// Settings the server reports.
    pub parameters: BTreeMap<String, String>,
    /// `150018` is 15.18; from `server_version`.
    pub version_num: u32,
    /// Process of this session.
    pub backend_pid: u32,
    /// Whether the connection is encrypted.
    pub tls: bool,
}

impl ServerInfo {
    /// Whether the server is a standby. Reported by 14 and later.
    pub fn is_standby(&self) -> Option<bool> {
        self.flag("in_hot_standby")
    }

    /// Whether transactions are read-only by default. Reported by 14 and later.
    pub fn is_read_only(&self) -> Option<bool> {
        Some(self.is_standby()? || self.flag("default_transaction_read_only")?)
    }

    fn flag(&self, name: &str) -> Option<bool> {
        self.parameters.get(name).map(|value| value == "on")
    }
}

/// The start-up state machine of one session. It is kept across a reconnect that it requests.
pub struct Startup {
    config: StartupConfig,
    phase: StartupPhase,
    /// Whether this is the second attempt, with the opposite TLS choice.
    second: bool,
    /// Why the first attempt failed.
    earlier: Option<String>,
    tls: bool,
    end_point: Option<Vec<u8>>,
    auth: Auth,
    info: ServerInfo,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartupPhase {
    Fresh,
    AskedForTls,
    Handshake,
    Authentication,
    Settling,
    Ended,
}

/// `3.0`.
const PROTOCOL: u32 = 3 << 16;
const SSL_REQUEST: u32 = 80_877_103;
/// The most settings that a server may report. Postgres 18 reports 15.
const MOST_PARAMETERS: usize = 256;

impl Startup {
    /// Creates the state machine for one session.
    pub fn new(config: StartupConfig) -> Startup {
        Startup {
            config,
            phase: StartupPhase::Fresh,
            second: false,
            earlier: None,
            tls: false,
            end_point: None,
            auth: Auth::default(),
            info: ServerInfo::default(),
        }
    }

    /// Starts on a connected socket. Call it again after [`Step::Reconnect`].
    pub fn begin(&mut self) -> Step {
        self.tls = false;
        self.end_point = None;
        self.auth = Auth::default();
        self.info = ServerInfo::default();
        match self.config.ssl {
            StartupSslMode::Direct => {
                self.phase = StartupPhase::Handshake;
                Step::StartTls
            }
            StartupSslMode::Disable => self.start_session(),
            StartupSslMode::Allow if !self.second => self.start_session(),
            StartupSslMode::Prefer if self.second => self.start_session(),
            StartupSslMode::Allow | StartupSslMode::Prefer | StartupSslMode::Require => {
                self.phase = StartupPhase::AskedForTls;
                Step::Send(Frame::untagged().u32(SSL_REQUEST).end())
            }
        }
    }

    /// Handles the one-byte response to SSLRequest. `extra_bytes` is true if more data came with
    /// it.
    pub fn ssl_answer(&mut self, byte: u8, extra_bytes: bool) -> Result<Step, StartupError> {
        if self.phase != StartupPhase::AskedForTls {
            return Err(StartupError::OutOfTurn("an answer to SSLRequest"));
        }
        self.phase = StartupPhase::Ended;
        match byte {
            b'S' | b'N' if extra_bytes => Err(StartupError::Injected),
            b'S' => {
                self.phase = StartupPhase::Handshake;
                Ok(Step::StartTls)
            }
            b'N' => match self.config.ssl {
                StartupSslMode::Prefer => Ok(self.start_session()),
                _ => Err(StartupError::TlsRefused { earlier: self.earlier.take() }),
            },
            // The error text is not shown, because the peer is not authenticated yet.
            b'E' => Err(StartupError::ErrorInsteadOfTls),
            seen => Err(StartupError::NotPostgres { seen }),
        }
    }

    /// Continues after the handshake. `server_end_point` is the result of
    /// [`super::end_point::server_end_point`] for the server's certificate.
    pub fn tls_ready(&mut self, server_end_point: Option<Vec<u8>>) -> Step {
        self.tls = true;
        self.end_point = server_end_point;
        self.start_session()
    }

    /// The handshake failed for a reason other than a lost connection.
    pub fn tls_failed(&mut self, reason: &str) -> Result<Step, StartupError> {
        self.phase = StartupPhase::Ended;
        if self.config.ssl == StartupSslMode::Prefer && !self.second {
            return Ok(self.other_way(format!("TLS failed: {reason}")));
        }
        Err(StartupError::Tls { reason: reason.to_owned(), earlier: self.earlier.take() })
    }

    /// The next message of the server.
    pub fn message(&mut self, tag: u8, body: &[u8]) -> Result<Step, StartupError> {
        let step = match self.phase {
            StartupPhase::Authentication => self.authenticating(tag, body),
            StartupPhase::Settling => self.settling(tag, body),
            StartupPhase::Fresh
            | StartupPhase::AskedForTls
            | StartupPhase::Handshake
            | StartupPhase::Ended => Err(StartupError::OutOfTurn("a message")),
        };
        if step.is_err() {
            self.phase = StartupPhase::Ended;
        }
        step
    }

    fn start_session(&mut self) -> Step {
        self.phase = StartupPhase::Authentication;
        let config = &self.config;
        let mut settings = vec![("user", config.user.as_str()), ("database", &config.database)];
        if config.replication {
            settings.push(("replication", "database"));
        }
        settings.push(("application_name", &config.application_name));
        if !config.options.is_empty() {
            settings.push(("options", &config.options));
        }
        settings.extend(if config.may_be_pooled {
            &[("client_encoding", "UTF8")]
        } else {
            PINNED_SETTINGS
        });
        let frame =
            settings.iter().fold(Frame::untagged().u32(PROTOCOL), |frame, (name, value)| {
                frame.text(name).text(value)
            });
        Step::Send(frame.u8(0).end())
    }

    fn authenticating(&mut self, tag: u8, body: &[u8]) -> Result<Step, StartupError> {
        match tag {
            b'R' => {
                let proof = AuthCredentials {
                    user: &self.config.user,
                    password: self.config.password.as_ref().map(Secret::expose),
                    tls: self.tls,
                    end_point: self.end_point.as_deref(),
                    binding: self.config.channel_binding,
                    cleartext_allowed_without_tls: self.config.cleartext_allowed_without_tls,
                };
                Ok(match self.auth.request(&proof, body)? {
                    AuthStep::Send(bytes) => Step::Send(bytes),
                    AuthStep::Continue => Step::Continue,
                    AuthStep::Accepted => {
                        self.phase = StartupPhase::Settling;
                        Step::Continue
                    }
                })
            }
            b'E' => self.refused(ServerError::parse(body)?),
            other => self.aside(other, body, "during authentication"),
        }
    }

    fn settling(&mut self, tag: u8, body: &[u8]) -> Result<Step, StartupError> {
        match tag {
            b'S' => self.parameter(body)?,
            // The key that follows is for cancel requests, which this client never sends.
            b'K' => self.info.backend_pid = Reader::new(body).u32("process of a session")?,
            b'Z' => {
                self.phase = StartupPhase::Ended;
                self.info.tls = self.tls;
                let version = self.info.parameters.get("server_version").map(String::as_str);
                self.info.version_num = version_number(version.unwrap_or_default())?;
                return Ok(Step::Ready(self.info.clone()));
            }
            b'E' => {
                let error = ServerError::parse(body)?;
                return Err(StartupError::Refused { error, earlier: self.earlier.take() });
            }
            other => return self.aside(other, body, "before the session was ready"),
        }
        Ok(Step::Continue)
    }

    /// Handles messages that do not change the state.
    fn aside(&mut self, tag: u8, body: &[u8], during: &'static str) -> Result<Step, StartupError> {
        match tag {
            b'N' => Ok(Step::Continue),
            b'v' => {
                // The client requests 3.0 without extensions, so there is nothing lower to
                // negotiate.
                let mut reader = Reader::new(body);
                let version = reader.u32("version of a server")?;
                if version >> 16 == PROTOCOL >> 16 || version < 1 << 16 {
                    return Ok(Step::Continue);
                }
                let seen = format!("{}.{}", version >> 16, version & 0xffff);
                Err(invalid("protocol version", seen, "3.0"))
            }
            tag => Err(PgWireError::UnexpectedTag { tag, during }.into()),
        }
    }

    fn parameter(&mut self, body: &[u8]) -> Result<(), StartupError> {
        let mut reader = Reader::new(body);
        let name = reader.text("name of a setting")?.to_owned();
        let value = reader.text("value of a setting")?.to_owned();
        self.info.parameters.insert(name, value);
        if self.info.parameters.len() > MOST_PARAMETERS {
            let seen = format!("more than {MOST_PARAMETERS}");
            return Err(invalid("settings of a server", seen, "a few"));
        }
        Ok(())
    }

    /// Handles an error before authentication succeeded. The opposite TLS choice may be accepted,
    /// unless the server is out of connections or not ready.
    fn refused(&mut self, error: ServerError) -> Result<Step, StartupError> {
        let other_way = match self.config.ssl {
            StartupSslMode::Allow => !self.tls,
            StartupSslMode::Prefer => self.tls,
            StartupSslMode::Disable | StartupSslMode::Require | StartupSslMode::Direct => false,
        };
        let busy = error.code.starts_with("53") || error.code.starts_with("57");
        if other_way && !self.second && !busy {
            return Ok(self.other_way(error.to_string()));
        }
        Err(StartupError::Refused { error, earlier: self.earlier.take() })
    }

    fn other_way(&mut self, reason: String) -> Step {
        let with_tls = self.config.ssl == StartupSslMode::Allow;
        let tried = if with_tls { "without TLS" } else { "with TLS" };
        self.earlier = Some(format!("{tried}: {reason}"));
        self.second = true;
        self.phase = StartupPhase::Ended;
        Step::Reconnect { with_tls }
    }
}

impl fmt::Debug for Startup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Startup")
            .field("config", &self.config)
            .field("phase", &self.phase)
            .field("second", &self.second)
            .field("tls", &self.tls)
            .field("auth", &self.auth)
            .finish_non_exhaustive()
    }
}

/// `15.18 (Debian …)` is 150018, `9.6.24` 90624, `18beta1` 180000.
fn version_number(text: &str) -> Result<u32, StartupError> {
    let numbers = text.split(|c: char| !c.is_ascii_digit() && c != '.').next().unwrap_or_default();
    let mut parts = numbers.split('.').map(|part| part.parse::<u32>().ok().filter(|n| *n < 100));
    let major = parts.next().flatten();
    let minor = parts.next().flatten().unwrap_or(0);
    let patch = parts.next().flatten().unwrap_or(0);
    match major {
        Some(major @ 10..) => Ok(major * 10_000 + minor),
        Some(major @ 1..) => Ok(major * 10_000 + minor * 100 + patch),
        _ => {
            let seen = format!("{:?}", text.chars().take(40).collect::<String>());
            Err(invalid("server_version", seen, "a version number such as 15.4"))
        }
    }
}

fn invalid(what: &'static str, seen: String, expected: &'static str) -> StartupError {
    PgWireError::Invalid { what, seen, expected }.into()
}

#[cfg(test)]
mod tests;
