//! HTTPS to the admin interface. Certificates are checked by the rules of the connections to Iggy,
//! which can also trust a single certificate.

use std::io;
use std::path::{Path, PathBuf};

use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::{Connect, TlsConnector};

use crate::ingest::pg_io::TlsFault;
use crate::net::tls::{self, Check, Roots, TlsError, TlsOptions, Trust};
use crate::tls_errors::{self, TlsPeer};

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

/// Reads the trusted certificates. The error names its fix.
pub(super) fn trust(trusted: &Trusted) -> Result<Trust, String> {
    trusted.load().map_err(|TlsError { why, .. }| {
        let advice = "pass the daemon's authority to --ca-file, or use the daemon's working \
                      directory if cert_file is relative";
        format!("no certificate to trust: {why}; {advice}")
    })
}

/// Starts the handshake with `host`, which is a name or an IP address.
pub(super) fn connect(
    trust: &Trust,
    host: &str,
    socket: TcpStream,
) -> Result<Connect<TcpStream>, String> {
    // A certificate does not name the zone of an IPv6 address.
    let name = host.split_once('%').map_or(host, |(address, _zone)| address);
    let name = ServerName::try_from(name.to_owned())
        .map_err(|_| format!("TLS fails: {host:?} cannot be the name of a host"))?;
    Ok(TlsConnector::from(trust.config()).connect(name, socket))
}

/// The cause and the fix of a failure of TLS; `None` for any other error.
pub(super) fn explain(error: &io::Error) -> Option<String> {
    let TlsError { fault, why } = tls::explain(tls_errors::find(error)?, TlsPeer::Server);
    let advice = match fault {
        TlsFault::WrongAuthority => "pass the authority of the daemon's certificate to --ca-file",
        TlsFault::WrongName => "or pass a name that the certificate has to --admin",
        TlsFault::WrongTime => "the certificate is the cert_file of [admin.tls]",
        TlsFault::BadCertificate => {
            "or if the daemon's certificate is self-signed, pass it to --ca-file"
        }
        _ => "if the daemon runs without [admin.tls], pass an http:// address to --admin",
    };
    Some(format!("TLS fails: {why}; {advice}"))
}
