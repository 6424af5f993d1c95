//! The common settings of Tidegate's outgoing HTTP clients, and a blocking download of one
//! document. A client follows no redirect and uses no proxy, so it talks only to the host that the
//! configuration names.

use std::time::Duration;

use http::Uri;
use rustls::pki_types::CertificateDer;
use ureq::config::Config;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};
use ureq::{Agent, Error};

use crate::clear_text::CredentialGuard;
use crate::secret::Secret;
use crate::tls_errors::{self, TlsPeer};

pub(crate) const USER_AGENT: &str = concat!("tidegate/", env!("CARGO_PKG_VERSION"));

/// The largest document, in bytes.
const MAX_DOCUMENT_BYTES: u64 = 4 << 20;

/// Why a download has failed. The text quotes neither the URL nor a header.
pub(crate) struct Failure {
    pub cause: String,
    /// The same request may succeed later.
    pub is_transient: bool,
}

/// The body of the reply to a GET, whose status must be 200. Blocks for `timeout` at most.
pub(crate) fn download(
    url: &Secret,
    headers: &[(String, Secret)],
    timeout: Duration,
    guard: &CredentialGuard,
) -> Result<Vec<u8>, Failure> {
    let describe = |error| {
        let (cause, is_transient) = match error {
            Error::Timeout(_) => (format!("no complete reply within {timeout:?}"), true),
            Error::BodyExceedsLimit(_) => {
                (format!("the body has more than {MAX_DOCUMENT_BYTES} bytes"), false)
            }
            // Its text would quote the URL.
            Error::BadUri(_) => ("the URL is not valid".to_owned(), false),
            refusal @ Error::Other(_) => (describe_error(&refusal), false),
            other => (describe_error(&other), true),
        };
        Failure { cause, is_transient }
    };
    let mut request = guarded_agent(config(timeout, true), guard).get(url.expose());
    for (name, value) in headers {
        request = request.header(name, value.expose());
    }
    let mut response = request.call().map_err(describe)?;
    let status = response.status();
    if status != 200 {
        let is_transient = matches!(status.as_u16(), 408 | 429 | 500..);
        return Err(Failure { cause: format!("the server answered {status}"), is_transient });
    }
    // The reader fails on reaching its limit, before it sees whether the body ends there.
    response.body_mut().with_config().limit(MAX_DOCUMENT_BYTES + 1).read_to_vec().map_err(describe)
}

/// The text of a failed request. The library's own text for a failure of TLS shows Rust's names.
pub(crate) fn describe_error(error: &Error) -> String {
    let tls = match error {
        // Only the guard's refusal has this form, to which the library would add "other: ".
        Error::Other(refusal) => return refusal.to_string(),
        Error::Rustls(cause) => Some(cause),
        Error::Io(cause) => tls_errors::find(cause),
        _ => None,
    };
    tls.map_or_else(|| error.to_string(), |cause| tls_errors::describe(cause, TlsPeer::Server))
}

/// A client that connects only to the addresses that `guard` allows.
pub(crate) fn guarded_agent(config: Config, guard: &CredentialGuard) -> Agent {
    Agent::with_parts(config, DefaultConnector::default(), GuardedResolver(guard.clone()))
}

/// Judges the very addresses that are dialled. A separate lookup could get other ones.
#[derive(Debug)]
struct GuardedResolver(CredentialGuard);

impl Resolver for GuardedResolver {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, Error> {
        let found = DefaultResolver::default().resolve(uri, config, timeout)?;
        self.0.check(&found).map_err(|refusal| Error::Other(Box::new(refusal)))?;
        Ok(found)
    }
}

/// A client that talks to the named host alone: it follows no redirect and uses no proxy. The
/// host's certificate authorities are loaded only if it `may_use_tls`.
pub(crate) fn config(timeout: Duration, may_use_tls: bool) -> Config {
    let roots = may_use_tls.then(|| rustls_native_certs::load_native_certs().certs);
    config_with_roots(timeout, &roots.unwrap_or_default())
}

/// As [`config`], for a client that trusts these authorities only.
pub(crate) fn config_with_roots(timeout: Duration, roots: &[CertificateDer<'_>]) -> Config {
    let roots = roots.iter().map(|der| Certificate::from_der(der).to_owned());
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::from(roots))
        .unversioned_rustls_crypto_provider(crate::tls_provider::crypto_provider());
    Agent::config_builder()
        .tls_config(tls.build())
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(None)
        .accept("application/json")
        .user_agent(USER_AGENT)
        .build()
}
