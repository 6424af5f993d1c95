//! Loads the TLS certificate and the private key of an HTTP listener from their PEM files, and
//! logs the handshakes that fail.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use crate::config::http::listener::TlsFiles;
use crate::config::{Secrets as _, SystemSecrets};
use crate::secret::Secret;
use crate::tls_errors::{self, TlsPeer};

/// The TLS server of these files, or why they are unusable. No error quotes their content.
pub(crate) fn load(files: &TlsFiles) -> Result<TlsAcceptor, String> {
    let TlsFiles { cert_file, key_file } = files;
    let chain = read("cert_file", cert_file)?;
    let chain = CertificateDer::pem_slice_iter(chain.expose().as_bytes()).collect();
    let chain = Result::ok(chain).filter(|chain: &Vec<_>| !chain.is_empty());
    let chain = chain.ok_or_else(|| format!("cert_file {cert_file:?} holds no PEM certificate"))?;
    let key = PrivateKeyDer::from_pem_slice(read("key_file", key_file)?.expose().as_bytes())
        .map_err(|_| format!("key_file {key_file:?} holds no unencrypted PEM private key"))?;
    let provider = crate::tls_provider::crypto_provider();
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|error| {
            let why = tls_errors::describe_identity(&error, TlsPeer::Client);
            format!("{cert_file:?} and {key_file:?} are no usable pair: {why}")
        })?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config).into())
}

/// Logs why the handshake with a client has failed, unless the connection has merely ended. The log
/// limits how often it repeats this line, because any client can cause it.
pub(crate) fn log_failed_handshake(listener: &str, peer: Option<IpAddr>, error: &io::Error) {
    if let Some(cause) = tls_errors::find(error) {
        let why = tls_errors::describe(cause, TlsPeer::Client);
        let peer = peer.map(|address| tracing::field::display(address.to_canonical()));
        tracing::warn!(peer, why, "a TLS handshake with {listener} has failed");
    }
}

fn read(key: &str, path: &Path) -> Result<Secret, String> {
    let text = SystemSecrets.file(&path.to_string_lossy());
    text.map(Secret::from).map_err(|error| format!("{key} {path:?} {error}"))
}
