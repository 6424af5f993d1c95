//! Creates the self-signed TLS certificate that the loopback brokers use in `bench relay --tls`.

use std::io;

use super::link::FAR;
use crate::bench::scratch::Scratch;
use crate::config::access::TlsPlan;
use crate::loopback::Server;

/// A certificate for 127.0.0.1 and the far end of a link, whose file is removed on drop.
pub(super) struct BenchCertificate {
    pem: String,
    key: String,
    /// The settings of a client that trusts it.
    pub trusted: TlsPlan,
    _dir: Scratch,
}

impl BenchCertificate {
    pub fn generate() -> io::Result<BenchCertificate> {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned(), FAR.to_string()]);
        let made = made.map_err(io::Error::other)?;
        let pem = made.cert.pem();
        let key = made.signing_key.serialize_pem();
        let dir = Scratch::create("bench-tls")?;
        let ca_file = Some(dir.write_private("ca.pem", &pem)?.display().to_string());
        let trusted = TlsPlan { ca_file, ..TlsPlan::default() };
        Ok(BenchCertificate { pem, key, trusted, _dir: dir })
    }

    /// Makes the broker serve TLS.
    pub fn install(&self, broker: &Server) -> io::Result<()> {
        broker.control().serve_tls(&self.pem, &self.key)
    }
}
