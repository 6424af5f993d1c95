//! A simple blocking Iggy client for the benchmarks, which sends one request at a time. They use it
//! to produce at a steady rate, and to log in for the `copy` baseline in `relay::copy`.
#![allow(clippy::disallowed_methods)] // owns a socket

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use clap::Args;

use crate::clear_text::{self, CredentialGuard};
use crate::config::access::TlsPlan;
use crate::iggy_wire::build::{Message, build_record};
use crate::iggy_wire::frame::HEADER_LEN;
use crate::iggy_wire::session::{Credentials, Delivery, Outgoing, Session};
use crate::iggy_wire::{Reply, Request, SendTo, ServerError};
use crate::net::access::Tls;
use crate::net::tls;

/// A request that the server refuses for the moment is retried this often, after this delay.
const MAX_RETRIES: u32 = 500;
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A server that is silent for this long counts as failed.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A server's address and credentials. `Debug` does not show the password.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerLogin {
    /// `host:port`.
    pub address: String,
    pub username: String,
    pub password: String,
    /// `None` for plain TCP.
    pub(crate) tls: Option<TlsPlan>,
    /// The code of a risk that the command line accepts for this server.
    pub(crate) accepted_risk: Option<String>,
}

/// The flag that goes with `--up` and `--down`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RiskOption {
    /// Accept this risk: credentials travel in clear text to an address that is not private
    #[arg(long, value_name = "CODE", value_parser = [clear_text::CODE], requires = "up")]
    accept_risk: Option<String>,
}

impl RiskOption {
    /// The server of a flag, with the accepted risk.
    pub fn apply(&self, server: Option<&ServerLogin>) -> Option<ServerLogin> {
        Some(ServerLogin { accepted_risk: self.accept_risk.clone(), ..server?.clone() })
    }

    /// The servers of `--up` and `--down`, with the accepted risk.
    pub fn apply_to_both(
        &self,
        up: Option<&ServerLogin>,
        down: Option<&ServerLogin>,
    ) -> Option<(ServerLogin, ServerLogin)> {
        self.apply(up).zip(self.apply(down))
    }
}

/// A logged-in connection.
pub struct BenchClient {
    socket: BlockingSocket,
    session: Session,
}

/// A blocking socket, plain or with a TLS session.
pub struct BlockingSocket {
    pub tcp: TcpStream,
    pub tls: Option<tls::Session>,
}

impl BlockingSocket {
    pub(super) fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.tls {
            Some(tls) => tls.over(&mut self.tcp).write_all(bytes),
            None => self.tcp.write_all(bytes),
        }
    }

    pub(super) fn write_request(&mut self, request: &Outgoing) -> io::Result<()> {
        request.parts().try_for_each(|part| self.write_all(part))
    }

    pub(super) fn read_exact(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        match &mut self.tls {
            Some(tls) => tls.over(&mut self.tcp).read_exact(bytes),
            None => self.tcp.read_exact(bytes),
        }
    }
}

impl ServerLogin {
    /// A broker in this process.
    pub fn local(address: impl ToString) -> ServerLogin {
        let iggy = || "iggy".to_owned();
        ServerLogin {
            address: address.to_string(),
            username: iggy(),
            password: iggy(),
            tls: None,
            accepted_risk: None,
        }
    }

    /// `user:password@host:port`, the form that [`FromStr`] parses.
    pub fn shown(&self) -> String {
        let options =
            self.tls.as_ref().map(|tls| format!("?{}", tls.options())).unwrap_or_default();
        format!("{}:{}@{}{options}", self.username, self.password, self.address)
    }

    pub(super) fn credentials(&self) -> Credentials {
        let username = self.username.clone();
        let password = self.password.clone().into();
        Credentials::Password { username, password }
    }

    /// Fails if a login would expose the credentials. [`BenchClient`] does not judge that itself.
    pub(super) fn refuse_clear_text(&self) -> io::Result<()> {
        if self.tls.is_some() || self.accepted_risk.is_some() {
            return Ok(());
        }
        let code = clear_text::CODE;
        let advice = format!("add ?tls=true; or accept the risk with --accept-risk {code}");
        let found = Vec::from_iter(self.address.to_socket_addrs()?);
        CredentialGuard::PrivateOnly { advice }.check(&found).map_err(io::Error::other)
    }

    /// The table `[clusters.<key>]` of a daemon's configuration.
    pub(crate) fn config_table(&self, key: &str) -> String {
        let [address, user, password] =
            [&self.address, &self.username, &self.password].map(|text| toml::Value::from(&**text));
        let mut table = format!(
            "[clusters.{key}]\naddress = {address}\nusername = {user}\npassword = {password}\n"
        );
        if let Some(TlsPlan { ca_file, domain, .. }) = &self.tls {
            let keys = [("ca_file", ca_file), ("domain", domain)].into_iter();
            let keys =
                keys.filter_map(|(key, value)| Some((key.to_owned(), value.clone()?.into())));
            table += &format!("tls = {}\n", toml::Value::Table(keys.collect()));
        }
        if let Some(code) = &self.accepted_risk {
            table += &format!("accept_risks = [\"{code}\"]\n");
        }
        table
    }
}

pub(super) fn dial(endpoint: &ServerLogin) -> io::Result<BlockingSocket> {
    let tls = endpoint.tls.as_ref().map(|plan| Tls::read(plan).begin(&endpoint.address));
    let tls = tls.transpose().map_err(|error| io::Error::other(error.why))?;
    let socket = BlockingSocket { tcp: TcpStream::connect(&endpoint.address)?, tls };
    socket.tcp.set_nodelay(true)?;
    socket.tcp.set_read_timeout(Some(READ_TIMEOUT))?;
    Ok(socket)
}

/// A send of one message for each of `numbers`, which also give the ids and origin timestamps.
pub fn send_request(
    (stream, topic, partition): (&str, &str, u32),
    numbers: Range<u64>,
    timestamp: impl Fn(u64) -> u64,
    payload: &[u8],
) -> io::Result<Request> {
    let message = |number: u64| Message {
        id: u128::from(number) + 1,
        origin_timestamp: timestamp(number),
        payload,
        user_headers: &[],
    };
    let record = build_record(&numbers.map(message).collect::<Vec<_>>());
    let stream = stream.into();
    let topic = topic.into();
    let to = SendTo::Partition(partition);
    Ok(Request::Send { stream, topic, to, record: record.map_err(io::Error::other)? })
}

impl FromStr for ServerLogin {
    type Err = String;

    /// `[user:password@]host[:port][?options]`, with the options of a connection string.
    fn from_str(text: &str) -> Result<ServerLogin, String> {
        let (who, address) = text.rsplit_once('@').unwrap_or(("iggy:iggy", text));
        let (username, password) = who.split_once(':').ok_or("expected user:password@host:port")?;
        let (address, options) = address.split_once('?').unwrap_or((address, ""));
        let tls = TlsPlan::from_options(options)?;
        let address = crate::config::with_default_port(address);
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        port.ok_or("expected host:port, or user:password@host:port")?;
        let username = username.to_owned();
        let password = password.to_owned();
        Ok(ServerLogin { address, username, password, tls, accepted_risk: None })
    }
}

impl fmt::Debug for ServerLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.username, self.address)
    }
}

impl BenchClient {
    /// Connects and logs in.
    pub fn connect(endpoint: &ServerLogin) -> io::Result<BenchClient> {
        let socket = dial(endpoint)?;
        let id = fastrand::u128(1 << 64..);
        let session = Session::new(id, fastrand::u64(1..1 << 60), endpoint.credentials());
        let mut client = BenchClient { socket, session };
        let login = client.session.login().map_err(io::Error::other)?;
        client.socket.write_request(&login)?;
        match client.read()? {
            Delivery::LoggedIn { .. } => Ok(client),
            _ => Err(io::Error::other("the server has not accepted the login")),
        }
    }

    /// One request and its answer.
    pub fn ask(&mut self, request: &Request) -> io::Result<Result<Reply, ServerError>> {
        let (number, outgoing) = self.session.request(request).map_err(io::Error::other)?;
        self.socket.write_request(&outgoing)?;
        loop {
            match self.read()? {
                Delivery::Reply { number: answered, result } if answered == number => {
                    return Ok(result);
                }
                Delivery::Stray { .. } => {}
                _ => {
                    return Err(io::Error::other(
                        "the server has ended the session during a request",
                    ));
                }
            }
        }
    }

    /// Like [`BenchClient::ask`], but a refusal is an error. A request that the server has not
    /// accepted for the moment is repeated.
    pub fn expect(&mut self, request: &Request) -> io::Result<Reply> {
        let mut answer = self.ask(request)?;
        for _ in 0..MAX_RETRIES {
            if !answer.as_ref().is_err_and(|error| error.is_not_accepted()) {
                break;
            }
            std::thread::sleep(RETRY_DELAY);
            answer = self.ask(request)?;
        }
        answer.map_err(|error| io::Error::other(format!("the server refused: {error}")))
    }

    /// The socket and the session on it.
    pub fn into_parts(self) -> (BlockingSocket, Session) {
        (self.socket, self.session)
    }

    fn read(&mut self) -> io::Result<Delivery> {
        let mut header = [0; HEADER_LEN];
        self.socket.read_exact(&mut header)?;
        let incoming = self.session.on_header(&header).map_err(io::Error::other)?;
        let mut body = vec![0; incoming.body_len];
        self.socket.read_exact(&mut body)?;
        self.session.on_reply(&incoming, body.into()).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_carry_who_logs_in() {
        let plain: ServerLogin = "host:8090".parse().unwrap();
        assert_eq!(plain, ServerLogin::local("host:8090"));
        let named: ServerLogin = "me:a@b:c@host:1".parse().unwrap();
        assert_eq!((named.username.as_str(), named.password.as_str()), ("me", "a@b:c"));
        assert_eq!(named.shown().parse::<ServerLogin>(), Ok(named.clone()));
        assert!(!format!("{named:?}").contains("a@b"));
        assert_eq!("host".parse(), Ok(plain));
        let secured = "a:b@host:1?tls=true&tls_domain=d&tls_ca_file=/ca";
        assert_eq!(secured.parse::<ServerLogin>().unwrap().shown(), secured);
        for wrong in ["host:1?tls_domain=d", "host:port", "me@host:1", ""] {
            assert!(wrong.parse::<ServerLogin>().is_err(), "{wrong}");
        }
    }
}
