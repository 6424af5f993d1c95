//! TLS to a Postgres server or an Iggy node: what is trusted, and a session driven by hand.
//!
//! The rules are libpq's. The name is checked against the alternative names or, where there are
//! none, the common name. A certificate that is itself in the root file is trusted as it is, as a
//! self-signed one usually is.
//!
//! The session moves bytes between buffers and never touches a socket. So reads go into the
//! connection's own buffer, and the server's certificate is available for channel binding.

mod certificate;

use std::io::{self, BufRead, IoSlice, Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, DigitallySignedStruct, Error,
    OtherError, RootCertStore, ServerConfig, ServerConnection, SignatureScheme,
};

use self::certificate::OldVersion;
use crate::ingest::pg_io::TlsFault;
use crate::pg_wire::end_point;
use crate::text_file::{self, TextFileError};
use crate::tls_errors::{self, TlsPeer};
use crate::tls_provider::crypto_provider;

/// The largest file of certificates or keys, in bytes.
const FILE_LIMIT: u64 = 16 << 20;

/// Certificates of the host, read once per process.
static HOST_ROOTS: OnceLock<Result<Vec<CertificateDer<'static>>, String>> = OnceLock::new();

/// How much of the server's identity is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// Nothing: encryption only.
    Nothing,
    /// The certificate chain.
    Chain,
    /// The certificate chain and the host name.
    ChainAndName,
}

/// The trusted root certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Roots<'a> {
    /// The system's roots.
    Host,
    /// The roots in this file.
    File(&'a Path),
    /// The roots in this PEM text, and its name in errors.
    Pem(&'a [u8], &'a str),
}

/// What a [`Trust`] is made from.
pub struct TlsOptions<'a> {
    /// How much is checked.
    pub check: Check,
    /// The trusted roots.
    pub roots: Roots<'a>,
    /// The client certificate and its key, if the server requests one.
    pub client: Option<(&'a Path, &'a Path)>,
    /// The protocol to offer (ALPN).
    pub protocol: Option<&'a [u8]>,
}

/// A TLS failure, with its kind and description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsError {
    /// Kind.
    pub fault: TlsFault,
    /// What was seen.
    pub why: String,
}

/// What sessions are made from, with its files read. Two are equal if they trust the same file.
#[derive(Clone)]
pub struct Trust {
    config: Arc<ClientConfig>,
    verifier: Arc<Verifier>,
}

/// One TLS session.
pub struct Session {
    tls: Connection,
    /// `None` on the server's side.
    verifier: Option<Arc<Verifier>>,
}

impl PartialEq for Trust {
    fn eq(&self, other: &Trust) -> bool {
        self.verifier.pinned == other.verifier.pinned
    }
}

impl Trust {
    /// Reads the files. The certificates in the file `further` count next to the host's, if it can
    /// be read.
    pub fn new(wish: &TlsOptions<'_>, further: Option<&Path>) -> Result<Trust, TlsError> {
        let provider = crypto_provider();
        let verifier = Arc::new(Verifier::new(wish, further, &provider)?);
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| setup(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone());
        let mut config = match wish.client {
            Some((certificate, key)) => {
                let key_der = PrivateKeyDer::from_pem_slice(&read(key)?).map_err(|_| {
                    setup(format!("{} holds no unencrypted PEM private key", key.display()))
                })?;
                let chain = certificates(certificate)?;
                if let Some(old) = chain.first().and_then(|leaf| OldVersion::of_client(leaf)) {
                    return Err(setup(format!("{}: {old}", certificate.display())));
                }
                builder.with_client_auth_cert(chain, key_der).map_err(|error| {
                    let why = tls_errors::describe_identity(&error, TlsPeer::Server);
                    setup(format!("{}: {why}", certificate.display()))
                })?
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols.extend(wish.protocol.map(<[u8]>::to_vec));
        // Every connection checks the certificate, and shards share no cache.
        config.resumption = Resumption::disabled();
        Ok(Trust { config: Arc::new(config), verifier })
    }

    /// The check of a server's certificate, for a library that makes its own sessions.
    pub(crate) fn verifier(&self) -> Arc<dyn ServerCertVerifier> {
        self.verifier.clone()
    }

    /// The whole configuration, for a library that makes its own sessions.
    pub(crate) fn config(&self) -> Arc<ClientConfig> {
        self.config.clone()
    }

    /// Begins a handshake with a host name or an IP address. Nothing is sent before
    /// [`Session::take_output`].
    pub fn begin(&self, host: &str) -> Result<Session, TlsError> {
        let name = match ServerName::try_from(host.to_owned()) {
            Ok(name) => name,
            Err(_) if self.verifier.check == Check::ChainAndName => {
                return Err(setup(format!("{host:?} cannot be the name of a host")));
            }
            // The name is not checked, and an address is not told to the server.
            Err(_) => ServerName::IpAddress(std::net::Ipv4Addr::UNSPECIFIED.into()),
        };
        let mut tls = ClientConnection::new(self.config.clone(), name)
            .map_err(|error| setup(error.to_string()))?;
        tls.set_buffer_limit(None);
        Ok(Session { tls: tls.into(), verifier: Some(self.verifier.clone()) })
    }
}

impl Session {
    /// The server's side of a session, for a gateway.
    pub fn accept(config: Arc<ServerConfig>) -> Result<Session, TlsError> {
        let mut tls = ServerConnection::new(config).map_err(|error| setup(error.to_string()))?;
        tls.set_buffer_limit(None);
        Ok(Session { tls: tls.into(), verifier: None })
    }

    /// True until both sides agree.
    pub fn is_handshaking(&self) -> bool {
        self.tls.is_handshaking()
    }

    /// True if the server chose [`TlsOptions::protocol`].
    pub fn agreed_on_protocol(&self) -> bool {
        self.tls.alpn_protocol().is_some()
    }

    /// Decrypts all that arrived, and passes it to `put`. False when the server has said that
    /// nothing follows.
    pub fn receive(
        &mut self,
        mut arrived: &[u8],
        mut put: impl FnMut(&[u8]),
    ) -> Result<bool, TlsError> {
        let mut goes_on = true;
        while !arrived.is_empty() && goes_on {
            goes_on = self.feed(&mut arrived)?;
            self.take_plain(usize::MAX, &mut put);
        }
        Ok(goes_on)
    }

    /// Takes bytes from the front of `arrived`, and decrypts the records that they complete. False
    /// when the server has said that nothing follows. Call [`Session::take_plain`] in between.
    pub fn feed(&mut self, arrived: &mut &[u8]) -> Result<bool, TlsError> {
        // It reads from memory.
        let taken = self.tls.read_tls(arrived).map_err(|error| handshake(&error))?;
        let peer = if self.verifier.is_some() { TlsPeer::Server } else { TlsPeer::Client };
        let state = self.tls.process_new_packets().map_err(|error| explain(&error, peer))?;
        Ok(taken > 0 && !state.peer_has_closed())
    }

    /// Passes up to `room` of the decrypted bytes to `put`.
    pub fn take_plain(&mut self, mut room: usize, mut put: impl FnMut(&[u8])) {
        let mut reader = self.tls.reader();
        while let (1.., Ok(chunk @ [_, ..])) = (room, reader.fill_buf()) {
            let len = chunk.len().min(room);
            put(&chunk[..len]);
            reader.consume(len);
            room -= len;
        }
    }

    /// Encrypts; the bytes are in [`Session::take_output`].
    pub fn send(&mut self, bytes: &[u8]) {
        self.send_parts(&[IoSlice::new(bytes)]);
    }

    /// Encrypts the parts as one run of records.
    pub fn send_parts(&mut self, parts: &[IoSlice<'_>]) {
        // Without a limit it takes everything.
        let _ = self.tls.writer().write_vectored(parts);
    }

    /// A client's session as a stream over a blocking socket, for tools. It shakes hands when it is
    /// first used.
    pub fn over<'a, S: Read + Write>(
        &'a mut self,
        socket: &'a mut S,
    ) -> rustls::Stream<'a, ClientConnection, S> {
        let Connection::Client(tls) = &mut self.tls else { panic!("not a client's session") };
        rustls::Stream::new(tls, socket)
    }

    /// Queues a close notification.
    pub fn send_close(&mut self) {
        self.tls.send_close_notify();
    }

    /// True when there is something to write.
    pub fn has_output(&self) -> bool {
        self.tls.wants_write()
    }

    /// Appends what is to be written to the socket.
    pub fn take_output(&mut self, out: &mut Vec<u8>) {
        // It writes into memory, all queued records at once.
        while self.tls.wants_write() && self.tls.write_tls(out).is_ok() {}
    }

    /// The channel binding data; `None` if the certificate has no hash algorithm, or the server did
    /// not prove that it owns the certificate.
    pub fn server_end_point(&self) -> Option<Vec<u8>> {
        if self.verifier.as_ref()?.unproven.load(Ordering::Relaxed) {
            return None;
        }
        end_point::server_end_point(self.tls.peer_certificates()?.first()?)
    }

    /// Fails if the server's certificate is too old to bind a login.
    pub(crate) fn require_version_3(&self) -> Result<(), TlsError> {
        let leaf = self.tls.peer_certificates().and_then(<[_]>::first);
        match leaf.and_then(|leaf| OldVersion::of_server(leaf)) {
            Some(old) => Err(TlsError { fault: TlsFault::BadCertificate, why: old.to_string() }),
            None => Ok(()),
        }
    }
}

/// Checks certificates as libpq does.
#[derive(Debug)]
struct Verifier {
    check: Check,
    roots: RootCertStore,
    /// The certificates of the root file, which are trusted without a chain.
    pinned: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
    /// Set if the certificate cannot be parsed far enough to verify the server's handshake
    /// signature.
    unproven: AtomicBool,
}

impl Verifier {
    fn new(
        wish: &TlsOptions<'_>,
        further: Option<&Path>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Verifier, TlsError> {
        let mut roots = RootCertStore::empty();
        let mut pinned = Vec::new();
        match (wish.check, wish.roots) {
            (Check::Nothing, _) => {}
            (_, Roots::Host) => {
                pinned = further.and_then(|path| certificates(path).ok()).unwrap_or_default();
                // The file will do on a host that trusts no authority.
                let host = host_roots();
                let host = if pinned.is_empty() { host? } else { host.unwrap_or_default() };
                roots.add_parsable_certificates(host.iter().cloned());
            }
            (_, Roots::File(path)) => pinned = certificates(path)?,
            (_, Roots::Pem(pem, name)) => pinned = certificates_in(pem, name)?,
        }
        // A certificate that is not a valid root is still pinned.
        roots.add_parsable_certificates(pinned.iter().cloned());
        Ok(Verifier {
            check: wish.check,
            roots,
            pinned,
            provider: provider.clone(),
            unproven: AtomicBool::new(false),
        })
    }

    fn check_chain(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let refuse = |old| Error::from(CertificateError::Other(OtherError(Arc::new(old))));
        if let Some(old) = OldVersion::of_server(leaf) {
            return Err(refuse(old));
        }
        if self.pinned.iter().any(|pinned| pinned == leaf) {
            return Ok(());
        }
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, others, now, algorithms)
            .map_err(|error| {
                others.iter().find_map(|it| OldVersion::of_intermediate(it)).map_or(error, refuse)
            })
    }

    fn check_name(&self, leaf: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
        match verify_server_name(&ParsedCertificate::try_from(leaf)?, name) {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if certificate::common_name_matches(leaf, &name.to_str()) => Ok(()),
            outcome => outcome,
        }
    }

    /// Without verification, a certificate of an old version is accepted, but cannot be used for
    /// channel binding.
    fn judge(
        &self,
        outcome: Result<HandshakeSignatureValid, Error>,
        leaf: &CertificateDer<'_>,
    ) -> Result<HandshakeSignatureValid, Error> {
        if outcome.is_err()
            && self.check == Check::Nothing
            && ParsedCertificate::try_from(leaf).is_err()
        {
            self.unproven.store(true, Ordering::Relaxed);
            return Ok(HandshakeSignatureValid::assertion());
        }
        outcome
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.check != Check::Nothing {
            self.check_chain(end_entity, intermediates, now)?;
        }
        if self.check == Check::ChainAndName {
            self.check_name(end_entity, server_name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        self.judge(verify_tls12_signature(message, cert, dss, algorithms), cert)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        self.judge(verify_tls13_signature(message, cert, dss, algorithms), cert)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

fn host_roots() -> Result<&'static [CertificateDer<'static>], TlsError> {
    let found = HOST_ROOTS.get_or_init(|| {
        let found = rustls_native_certs::load_native_certs();
        match (found.certs.is_empty(), found.errors.first()) {
            (true, Some(error)) => Err(format!("the host's authorities cannot be read: {error}")),
            (true, None) => {
                Err("this host trusts no authority; name one in sslrootcert (Postgres) \
                                 or ca_file (Iggy)"
                    .to_owned())
            }
            (false, _) => Ok(found.certs),
        }
    });
    found.as_deref().map_err(|why| setup(why.clone()))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    certificates_in(&read(path)?, &path.display().to_string())
}

/// Parses PEM text, which errors call `name`. It must hold at least one certificate.
pub(crate) fn certificates_in(
    pem: &[u8],
    name: &str,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(setup(format!("{name} holds no certificate in PEM form"))),
        // The parser's error quotes the text, which may be a key.
        Err(_) => Err(setup(format!(
            "{name} holds damaged PEM text: expected base64 between a BEGIN line and an END line"
        ))),
    }
}

/// Reads a PEM file.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    read_named(path, &path.display().to_string())
}

/// Reads a PEM file, which errors call `name`.
pub(crate) fn read_named(path: &Path, name: &str) -> Result<Vec<u8>, TlsError> {
    match text_file::read(path, FILE_LIMIT) {
        // A bundle is joined from files, so it may have further byte order marks, and remarks in
        // other encodings. Its blocks are ASCII.
        Ok(text) | Err(TextFileError::Malformed { lossy: text }) => {
            Ok(text.expose().replace('\u{feff}', "").into_bytes())
        }
        Err(TextFileError::Unreadable(error)) => Err(setup(format!("{name}: {error}"))),
        Err(error) => Err(setup(format!("{name} {error}; expected a PEM file"))),
    }
}

fn setup(why: String) -> TlsError {
    TlsError { fault: TlsFault::Setup, why }
}

fn handshake(error: &io::Error) -> TlsError {
    TlsError { fault: TlsFault::Handshake, why: error.to_string() }
}

/// Classifies and describes an error of a session with `peer`.
pub(crate) fn explain(error: &Error, peer: TlsPeer) -> TlsError {
    use CertificateError as C;
    let fault = match error {
        Error::InvalidCertificate(C::UnknownIssuer | C::BadSignature) => TlsFault::WrongAuthority,
        Error::InvalidCertificate(C::NotValidForName | C::NotValidForNameContext { .. }) => {
            TlsFault::WrongName
        }
        Error::InvalidCertificate(
            C::Expired | C::ExpiredContext { .. } | C::NotValidYet | C::NotValidYetContext { .. },
        ) => TlsFault::WrongTime,
        Error::InvalidCertificate(_) => TlsFault::BadCertificate,
        Error::AlertReceived(_) => TlsFault::RefusedByServer,
        _ => TlsFault::Handshake,
    };
    TlsError { fault, why: tls_errors::describe(error, peer) }
}

#[cfg(test)]
mod tests;
