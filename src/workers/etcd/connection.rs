//! Opens a connection to one etcd endpoint, including TLS and login. It also turns the errors of
//! the etcd client crate into messages that tell the operator what to do.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use etcdrs::{Client, OperationError};
use tokio::net::lookup_host;
use tonic::ConnectError;
use tonic::transport::{ClientTlsConfig, Endpoint, Identity};

use super::requests;
use crate::clear_text::CredentialGuard;
use crate::config::value::show_duration;
use crate::config::{ClientTls, CoordinationPlan, SystemSecrets};
use crate::coordination::store::LeaseId;
use crate::net::{access, tls};
use crate::tls_errors::{self, TlsPeer};

/// The least time that a page of a read or a login may take. etcd hashes passwords slowly.
pub(super) const SLOW_TIMEOUT: Duration = Duration::from_secs(15);
/// etcd chooses positive ids.
const UNUSED_LEASE: LeaseId = LeaseId(-1);
/// The most characters of a server's message that an error quotes.
const MAX_MESSAGE: usize = 300;

/// What to do about an error that contains a text.
const ADVICE: &[(&str, &str)] = &[
    ("authentication failed", "check username and password in [coordination]"),
    ("authentication is not enabled", "enable it, or remove username and password"),
    ("user name is empty", "etcd requires a login; set username and password in [coordination]"),
    ("permission denied", "grant the user's role readwrite on the prefix /tidegate/<group>/"),
    ("database space exceeded", "compact and defragment etcd, then run `etcdctl alarm disarm`"),
];

/// Returns a client whose endpoint has answered. The password and the files of TLS are read each
/// time, so new ones need no restart.
pub(super) async fn open(
    plan: &CoordinationPlan,
    url: &str,
    timeout: Duration,
) -> Result<Client, String> {
    within(timeout, refuse_clear_text(&plan.guard, url)).await?;
    let endpoint = endpoint(plan, url)?;
    let anonymous = client(&endpoint, None)?;
    // Streams retry a refused connection without a pause and hide the cause, so a plain request
    // goes first. It also finds a silent endpoint sooner than a login may take.
    let answer = within(timeout, async { Ok(anonymous.get(plan.prefix()).await) }).await?;
    if let Some(error) = answer.as_ref().err().filter(|it| is_closed_by_peer(*it)) {
        // In TLS 1.3 a refused client learns of it after the handshake, and the alert can be lost.
        let advice = match plan.tls {
            Some(_) => "check cert_file and key_file in [coordination.tls]",
            None => "check that this is etcd's client port, and whether it needs https://",
        };
        return Err(format!("{}; {advice}", cause(error)));
    }
    let Some(login) = &plan.login else {
        return answer.map(|_| anonymous).map_err(|it| cause(&it));
    };
    let password = login.password(&SystemSecrets)?;
    let user = client(&endpoint, Some((login.username.as_str(), password.expose())))?;
    let log_in = async {
        // Only this call reports a refused login, and only a stream makes the client keep a token
        // before etcd asks for one, which it does not if there is a client certificate.
        user.authenticate().await.map_err(|it| cause(&it))?;
        requests::keep_alive(&user, UNUSED_LEASE).await
    };
    within(timeout.max(SLOW_TIMEOUT), log_in).await?;
    Ok(user)
}

/// Judges the addresses of the endpoint. The client crate takes no resolver, so it looks the name
/// up again.
async fn refuse_clear_text(guard: &CredentialGuard, url: &str) -> Result<(), String> {
    if *guard == CredentialGuard::AnyAddress {
        return Ok(());
    }
    let address = url.trim_start_matches("http://").to_owned();
    let found = Vec::from_iter(lookup_host(address).await.map_err(|error| error.to_string())?);
    guard.check(&found).map_err(|refusal| refusal.to_string())
}

/// It repeats a request only if etcd has refused its token, after a new login.
fn client(endpoint: &Endpoint, login: Option<(&str, &str)>) -> Result<Client, String> {
    let mut builder = Client::builder().add_endpoint(endpoint.clone()).retry_never();
    if let Some((username, password)) = login {
        builder = builder.credentials(username, password);
    }
    builder.build().map_err(|error| root_cause(&error))
}

/// Reads the certificates and the key as a connection does, and connects to nothing.
pub(crate) fn check_tls_files(plan: &CoordinationPlan) -> Result<(), String> {
    endpoint(plan, &plan.endpoints[0]).map(drop)
}

fn endpoint(plan: &CoordinationPlan, url: &str) -> Result<Endpoint, String> {
    let endpoint = Endpoint::from_shared(url.to_owned()).map_err(|error| root_cause(&error))?;
    match &plan.tls {
        Some(tls) => with_tls(endpoint, tls),
        None => Ok(endpoint),
    }
}

fn with_tls(endpoint: Endpoint, plan: &ClientTls) -> Result<Endpoint, String> {
    let verifier = access::read_trust(&plan.server).map_err(|error| error.why)?.verifier();
    let host = endpoint.uri().host().unwrap_or_default().trim_matches(['[', ']']);
    let name = plan.server.domain.as_deref().unwrap_or(host);
    let mut config = ClientTlsConfig::new().domain_name(name);
    if let Some((certificate, key)) = &plan.identity {
        let read = |path: &Path| tls::read(path).map_err(|error| error.why);
        config = config.identity(Identity::from_pem(read(certificate)?, read(key)?));
    }
    endpoint.tls_config_with_verifier(config, verifier).map_err(|error| {
        let why = tls_errors::find(&error).map_or_else(
            || root_cause(&error),
            |cause| tls_errors::describe_identity(cause, TlsPeer::Server),
        );
        format!("cert_file and key_file are not a certificate and its key: {why}")
    })
}

pub(super) async fn within<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let outcome = tokio::time::timeout(timeout, work).await;
    outcome.unwrap_or_else(|_| Err(format!("no answer within {}", show_duration(timeout))))
}

/// What etcd or the network has said, and what to do about it.
pub(super) fn cause(error: &impl OperationError) -> String {
    let source = error.grpc_status().and_then(|status| status.source());
    if let Some(cause) = source.and_then(tls_errors::find) {
        return describe_tls(cause);
    }
    let said = match error.grpc_status() {
        Some(status) => status.source().map_or_else(|| status.message().to_owned(), root_cause),
        None => {
            // The client crate puts the name of a Rust variant in front, as in `Canceled: …`.
            let text = error.to_string();
            text.split_once(": ").map_or(text.as_str(), |(_, message)| message).to_owned()
        }
    };
    // The HTTP/2 library keeps only the text of an error that follows the handshake.
    if let Some(alert) = tls_errors::alert_in_text(&said) {
        return describe_tls(&alert);
    }
    let said: String = said.chars().filter(|c| !c.is_control()).take(MAX_MESSAGE).collect();
    match ADVICE.iter().find(|(text, _)| said.contains(text)) {
        Some((_, advice)) => format!("{said}; {advice}"),
        None => said,
    }
}

fn describe_tls(error: &rustls::Error) -> String {
    let keys = match error {
        rustls::Error::InvalidCertificate(_) => "ca_file and domain in [coordination.tls]",
        rustls::Error::AlertReceived(_) => "cert_file and key_file in [coordination.tls]",
        _ => "the scheme and the port of the endpoint",
    };
    format!("{}; check {keys}", tls_errors::describe(error, TlsPeer::Server))
}

/// Whether a connection was made, and ended without an answer.
fn is_closed_by_peer(error: &impl OperationError) -> bool {
    let first = error.grpc_status().and_then(|status| status.source());
    let mut chain = std::iter::successors(first, |&error| error.source());
    first.is_some() && !chain.any(|error| error.is::<ConnectError>())
}

/// The outer errors say only "transport error".
fn root_cause(mut error: &(dyn Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
