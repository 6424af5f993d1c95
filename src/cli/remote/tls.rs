//! HTTPS to the admin interface. The HTTP client's own TLS cannot trust a single certificate, so
//! this uses the sessions and the rules of the connections to Iggy.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use ureq::config::Config;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, TcpConnector, Transport,
};
use ureq::{Agent, Error};

use crate::ingest::pg_io::TlsFault;
use crate::net::tls::{self, Check, Roots, Session, TlsError, TlsOptions, Trust};

const END_OF_CERTIFICATE: &str = "-----END CERTIFICATE-----";

/// What a daemon's certificate is checked against.
#[derive(Clone, Debug)]
pub(super) enum Trusted {
    /// The authorities of this host, and those in a file if it can be read.
    Host(Option<PathBuf>),
    /// `--ca-file`.
    Authorities(PathBuf),
    /// The first certificate in the daemon's own `cert_file`, whatever names it has.
    Certificate(PathBuf),
}

impl Trusted {
    fn load(&self) -> Result<Trust, TlsError> {
        let load = |check, roots: Roots<'_>, more: Option<&Path>| {
            Trust::new(&TlsOptions { check, roots, client: None, protocol: None }, more)
        };
        match self {
            Trusted::Host(more) => load(Check::ChainAndName, Roots::Host, more.as_deref()),
            Trusted::Authorities(path) => load(Check::ChainAndName, Roots::File(path), None),
            Trusted::Certificate(path) => {
                let chain = String::from_utf8_lossy(&tls::read(path)?).into_owned();
                let first = chain.split_inclusive(END_OF_CERTIFICATE).next().unwrap_or_default();
                load(Check::Chain, Roots::Pem(first.as_bytes(), &path.to_string_lossy()), None)
            }
        }
    }
}

/// A client of `https://` URLs. A failure of TLS is an I/O error of the kind `InvalidData`.
pub(super) fn agent(config: Config, trusted: &Trusted) -> Result<Agent, String> {
    let trust = trusted.load().map_err(|TlsError { why, .. }| {
        let advice = "pass the daemon's authority to --ca-file, or use the daemon's working \
                      directory if cert_file is relative";
        format!("no certificate to trust: {why}; {advice}")
    })?;
    let connector = ().chain(TcpConnector::default()).chain(TlsConnector(trust));
    Ok(Agent::with_parts(config, connector, DefaultResolver::default()))
}

struct TlsConnector(Trust);

impl<T: Transport> Connector<T> for TlsConnector {
    type Out = TlsTransport<T>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        socket: Option<T>,
    ) -> Result<Option<TlsTransport<T>>, Error> {
        let Some(socket) = socket else { return Ok(None) };
        let host = details.uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let session = self.0.begin(host).map_err(explain)?;
        let config = details.config;
        let buffers = LazyBuffers::new(config.input_buffer_size(), config.output_buffer_size());
        let mut transport = TlsTransport { socket, session, buffers, decrypted: Vec::new() };
        while transport.session.is_handshaking() {
            transport.flush(details.timeout)?;
            if !transport.receive(details.timeout)? {
                return Err(io::Error::other("the connection ended in the TLS handshake").into());
            }
        }
        Ok(Some(transport))
    }
}

struct TlsTransport<T> {
    socket: T,
    session: Session,
    buffers: LazyBuffers,
    /// What is not in `buffers` yet.
    decrypted: Vec<u8>,
}

impl<T: Transport> TlsTransport<T> {
    fn flush(&mut self, timeout: NextTimeout) -> Result<(), Error> {
        let mut records = Vec::new();
        self.session.take_output(&mut records);
        for part in records.chunks(self.socket.buffers().output().len()) {
            self.socket.buffers().output()[..part.len()].copy_from_slice(part);
            self.socket.transmit_output(part.len(), timeout)?;
        }
        Ok(())
    }

    /// Reads from the socket once. False at its end.
    fn receive(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        if !self.socket.await_input(timeout)? {
            return Ok(false);
        }
        let arrived = self.socket.buffers();
        let amount = arrived.input().len();
        let put = |plain: &[u8]| self.decrypted.extend_from_slice(plain);
        self.session.receive(arrived.input(), put).map_err(explain)?;
        arrived.input_consume(amount);
        Ok(true)
    }
}

impl<T: Transport> Transport for TlsTransport<T> {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.session.send(&self.buffers.output()[..amount]);
        self.flush(timeout)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        while self.decrypted.is_empty() && self.receive(timeout)? {}
        let room = self.buffers.input_append_buf();
        let amount = room.len().min(self.decrypted.len());
        room[..amount].copy_from_slice(self.decrypted.drain(..amount).as_slice());
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    /// The daemon serves one request per connection.
    fn is_open(&mut self) -> bool {
        false
    }

    fn is_tls(&self) -> bool {
        true
    }
}

fn explain(TlsError { fault, why }: TlsError) -> Error {
    let advice = match fault {
        TlsFault::WrongAuthority => "pass the authority of the daemon's certificate to --ca-file",
        TlsFault::WrongName => "or pass a name that the certificate has to --admin",
        TlsFault::WrongTime => "the certificate is the cert_file of [admin.tls]",
        TlsFault::BadCertificate => {
            "or if the daemon's certificate is self-signed, pass it to --ca-file"
        }
        _ => "if the daemon runs without [admin.tls], pass an http:// address to --admin",
    };
    io::Error::new(io::ErrorKind::InvalidData, format!("TLS fails: {why}; {advice}")).into()
}

impl fmt::Debug for TlsConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsConnector")
    }
}

impl<T> fmt::Debug for TlsTransport<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsTransport")
    }
}
