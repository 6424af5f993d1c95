//! Opens a Postgres session: resolves, connects, negotiates TLS and logs in.
//!
//! Hosts are tried in order, each of their addresses within `connect_timeout`. An error that
//! another host cannot cure (a wrong password, an untrusted certificate) ends the search; otherwise
//! the last error is reported. [`Startup`] decides the exchange itself, and asks for a second
//! connection where `sslmode` allows a retry with or without TLS.

use std::os::fd::AsRawFd;

use monoio::io::AsyncWriteRentExt;
use monoio::net::TcpStream;

use super::conn::PgConnState;
use super::intake::{Front, Intake};
use super::traffic::{ReadError, SocketReader};
use super::{settings, transport};
use crate::config::{PostgresHost, SystemSecrets};
use crate::ingest::pg_io::{PgConnError, TlsFault};
use crate::net::dial::Attempt;
use crate::net::socket::{self, Target};
use crate::net::tls::{TlsError, Trust};
use crate::pg_wire::startup::{ChannelBinding, ServerInfo, Startup, StartupError, Step};

/// Largest message before the session is ready.
const LARGEST: u32 = 64 * 1024;
/// Size of SSLRequest; no other start-up message has this size.
const TLS_REQUEST: usize = 8;

/// A connection that is logged in.
pub(super) struct Established {
    pub(super) stream: TcpStream,
    /// Bytes that arrived after the login.
    pub(super) intake: Intake,
    pub(super) info: ServerInfo,
    /// The server is on this host and reached over TCP.
    pub(super) loopback_tcp: bool,
}

/// Tries the plan's hosts.
pub(super) async fn establish(shared: &PgConnState) -> Result<Established, PgConnError> {
    let mut last = PgConnError::Dial { address: "nothing".into(), why: "no host".into() };
    for index in 0..shared.dial.login.hosts.len() {
        match try_host(shared, index).await {
            Ok(established) => return Ok(established),
            Err(_) if shared.task.is_ending() => break,
            Err(error) if error.is_final() => return Err(error),
            Err(error) => last = error,
        }
    }
    Err(shared.task.cause().unwrap_or(last))
}

async fn try_host(shared: &PgConnState, index: usize) -> Result<Established, PgConnError> {
    let host = &shared.dial.login.hosts[index];
    let mut last = None;
    for target in targets(shared, host).await? {
        let attempt = Attempt::new(&shared.task);
        let startup = settings::startup(&shared.dial.login, shared.dial.replication, index);
        let run = log_in(shared, host, &attempt, &target, startup);
        let error = match attempt.within(shared.dial.login.connect_timeout, run).await {
            Ok(established) => return Ok(established),
            Err(error) => attempt.timeout().map_or(error, |why| unreachable(host, why)),
        };
        if error.is_final() || shared.task.is_ending() {
            return Err(error);
        }
        last = Some(error);
    }
    Err(last.unwrap_or_else(|| unreachable(host, "the name has no address".into())))
}

async fn targets(shared: &PgConnState, host: &PostgresHost) -> Result<Vec<Target>, PgConnError> {
    if let PostgresHost::Unix { directory, port } = host {
        return Ok(vec![transport::in_directory(directory, *port)]);
    }
    let address = host.to_string();
    let lookup = Attempt::new(&shared.task);
    let found =
        lookup.resolve(&shared.dial.resolver, &address, shared.dial.login.connect_timeout).await;
    let found = found.map_err(|why| PgConnError::Resolve { address, why })?;
    Ok(found.into_iter().map(Target::Tcp).collect())
}

fn unreachable(host: &PostgresHost, why: String) -> PgConnError {
    PgConnError::Dial { address: host.to_string(), why }
}

/// Logs in at one socket address, over as many connections as `startup` asks for.
async fn log_in(
    shared: &PgConnState,
    host: &PostgresHost,
    attempt: &Attempt<'_, PgConnError>,
    to: &Target,
    mut startup: Startup,
) -> Result<Established, PgConnError> {
    let loopback_tcp = matches!(to, Target::Tcp(address) if address.ip().is_loopback());
    let options = settings::socket(&shared.dial.login, shared.dial.replication && loopback_tcp);
    loop {
        let stream = attempt.connect(to, &options).await;
        let mut stream = stream.map_err(|error| unreachable(host, error.to_string()))?;
        if shared.dial.replication && !loopback_tcp {
            // Only an optimization, so an error is ignored.
            let _ = transport::bound_window(stream.as_raw_fd());
        }
        let source = SocketReader::new(&mut stream, Intake::default());
        let outcome = Login { shared, host, source, startup: &mut startup }.run().await;
        if let Ok(Some((intake, info))) = outcome {
            return Ok(Established { stream, intake, info, loopback_tcp });
        }
        shared.tls.replace(None);
        shared.task.close(stream);
        outcome?;
    }
}

/// The login on one connection.
struct Login<'a> {
    shared: &'a PgConnState,
    host: &'a PostgresHost,
    source: SocketReader<'a, TcpStream>,
    startup: &'a mut Startup,
}

impl Login<'_> {
    /// `None` asks for another connection.
    async fn run(mut self) -> Result<Option<(Intake, ServerInfo)>, PgConnError> {
        let mut step = self.startup.begin();
        loop {
            step = match step {
                Step::Send(bytes) if bytes.len() == TLS_REQUEST => {
                    self.write(bytes).await?;
                    self.tls_answer().await?
                }
                Step::Send(bytes) => {
                    self.write(self.shared.seal(bytes)).await?;
                    self.message().await?
                }
                Step::Continue => self.message().await?,
                Step::StartTls => self.handshake().await?,
                Step::Reconnect { .. } => return Ok(None),
                Step::Ready(info) => {
                    let address = self.address();
                    if let Some(why) = settings::unsuitable(&self.shared.dial.login, &info) {
                        return Err(PgConnError::Unsuitable { address, why });
                    }
                    return Ok(Some((self.source.receive_buffer, info)));
                }
            };
        }
    }

    /// Reads the one-byte response to SSLRequest. No other bytes may follow it.
    async fn tls_answer(&mut self) -> Result<Step, PgConnError> {
        while self.source.receive_buffer.is_empty() {
            self.read(1).await?;
        }
        let (first, more) = self.source.receive_buffer.take_first();
        self.startup.ssl_answer(first, more).map_err(|error| self.refused(error))
    }

    async fn handshake(&mut self) -> Result<Step, PgConnError> {
        let options = settings::tls(&self.shared.dial.login);
        let host = match self.host {
            PostgresHost::Tcp { host, .. } => host,
            PostgresHost::Unix { .. } => "localhost",
        };
        let further = self.shared.dial.login.further_roots(&SystemSecrets);
        let session = Trust::new(&options, further.as_deref())
            .and_then(|trust| trust.begin(host))
            .map_err(|error| self.tls_failed(error))?;
        self.shared.tls.replace(Some(session));
        match self.shake_hands(options.protocol.is_some()).await {
            Ok(binding) => Ok(self.startup.tls_ready(binding)),
            Err(ReadError::Lost(why)) => Err(self.lost(&why)),
            Err(ReadError::Tls(error)) => {
                // Sends the TLS alert, so that the server's log names the cause too.
                if let Some(fd) = self.shared.task.fd() {
                    socket::send_now(fd, &self.shared.take_output());
                }
                self.startup.tls_failed(&error.why).map_err(|_| self.tls_failed(error))
            }
        }
    }

    async fn shake_hands(&mut self, direct: bool) -> Result<Option<Vec<u8>>, ReadError> {
        loop {
            let bytes = self.shared.take_output();
            if !bytes.is_empty() {
                let (written, _) = self.source.stream.write_all(bytes).await;
                written.map_err(|error| ReadError::Lost(error.to_string()))?;
            }
            if let Some(tls) = self.shared.tls.borrow().as_ref().filter(|t| !t.is_handshaking()) {
                if direct && !tls.agreed_on_protocol() {
                    let why = "the server did not choose the protocol postgresql".to_owned();
                    return Err(ReadError::Tls(TlsError { fault: TlsFault::Handshake, why }));
                }
                if self.shared.dial.login.channel_binding == ChannelBinding::Require {
                    tls.require_version_3().map_err(ReadError::Tls)?;
                }
                return Ok(tls.server_end_point());
            }
            self.source.read(&self.shared.tls, 1).await?;
        }
    }

    async fn message(&mut self) -> Result<Step, PgConnError> {
        loop {
            let front = self
                .source
                .receive_buffer
                .message(LARGEST)
                .map_err(|error| self.protocol(&error))?;
            match front {
                Front::Message(tag, body) => {
                    return self.startup.message(tag, &body).map_err(|error| self.refused(error));
                }
                Front::Cut(need) => self.read(need).await?,
                Front::TooLarge(size) | Front::Skipped(size, _) => {
                    return Err(self.protocol(&format!("a message of {size} bytes at login")));
                }
                Front::Chunk(_) => return Err(self.protocol(&"data at login")),
            }
        }
    }

    async fn read(&mut self, need: usize) -> Result<(), PgConnError> {
        match self.source.read(&self.shared.tls, need).await {
            Ok(_) => Ok(()),
            Err(ReadError::Lost(why)) => Err(self.lost(&why)),
            // With TLS 1.3, the server's refusal of a client certificate arrives only after the
            // handshake.
            Err(ReadError::Tls(error)) => Err(self.tls_failed(error)),
        }
    }

    async fn write(&mut self, bytes: Vec<u8>) -> Result<(), PgConnError> {
        let (written, _) = self.source.stream.write_all(bytes).await;
        written.map(drop).map_err(|error| self.lost(&error.to_string()))
    }

    fn address(&self) -> String {
        self.host.to_string()
    }

    fn refused(&self, error: StartupError) -> PgConnError {
        let address = self.address();
        match error {
            StartupError::TlsRefused { .. } => {
                PgConnError::Tls { address, fault: TlsFault::NotOffered, why: error.to_string() }
            }
            error => PgConnError::Login { address, error },
        }
    }

    fn tls_failed(&self, error: TlsError) -> PgConnError {
        let TlsError { fault, why } = error;
        PgConnError::Tls { address: self.address(), fault, why }
    }

    fn lost(&self, why: &str) -> PgConnError {
        PgConnError::Lost(format!("{} at login: {why}", self.host))
    }

    fn protocol(&self, seen: &dyn std::fmt::Display) -> PgConnError {
        PgConnError::Protocol(format!("{}: {seen}", self.host))
    }
}
