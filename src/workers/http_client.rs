//! The settings of every HTTP client.

use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use ureq::Agent;
use ureq::config::Config;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// A client that talks to the named host alone: it follows no redirect and uses no proxy. The
/// host's certificate authorities are loaded only if it `may_use_tls`.
pub(crate) fn config(timeout: Duration, may_use_tls: bool) -> Config {
    let roots = may_use_tls.then(|| rustls_native_certs::load_native_certs().certs);
    config_with_roots(timeout, &roots.unwrap_or_default())
}

/// As [`config`], for a client that trusts these authorities only.
pub(super) fn config_with_roots(timeout: Duration, roots: &[CertificateDer<'_>]) -> Config {
    let roots = roots.iter().map(|der| Certificate::from_der(der).to_owned());
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::from(roots))
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
    Agent::config_builder()
        .tls_config(tls.build())
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(None)
        .accept("application/json")
        .user_agent(concat!("tidegate/", env!("CARGO_PKG_VERSION")))
        .build()
}
