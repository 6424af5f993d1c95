//! The settings of every HTTP client of the command line.

use std::sync::Arc;
use std::time::Duration;

use ureq::Agent;
use ureq::config::Config;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// A client that talks to the named host alone: it follows no redirect and uses no proxy. The
/// host's certificate authorities are loaded only if it `may_use_tls`.
pub(super) fn config(timeout: Duration, may_use_tls: bool) -> Config {
    let roots = may_use_tls.then(|| rustls_native_certs::load_native_certs().certs);
    let roots = roots.iter().flatten().map(|der| Certificate::from_der(der).to_owned());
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
