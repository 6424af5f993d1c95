//! Reads the keys that are common to the sources which poll a server over HTTP (Elasticsearch and
//! InfluxDB), such as the URL, the login and the polling interval.

pub(crate) mod elasticsearch;
pub(crate) mod influxdb;
mod query;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Uri;

use self::elasticsearch::SearchPlan;
use self::influxdb::InfluxPlan;
use super::{MAX_BATCH_BYTES, SourcePlan, SourceTable, delivery};
use crate::clear_text::CredentialGuard;
use crate::config::DeliveryPlan;
use crate::config::login_files::following_files;
use crate::config::reader::{Section, words};
use crate::config::risk::refuse_public_literals;
use crate::config::routing::read_payload_routing;
use crate::config::transforms::mapping::origin;
use crate::secret::{Login, Secret};

/// The most hits that Elasticsearch returns by default.
const MAX_BATCH_SIZE: u32 = 10_000;
const MIN_REPLY_BYTES: u64 = 4 << 10;
const MAX_NAME_BYTES: usize = 1024;

/// Which server a source polls, and how.
#[derive(Debug)]
pub(crate) struct PollerPlan {
    /// Without login, query and final slash.
    pub url: String,
    /// `None` for the system's authorities.
    pub ca_file: Option<PathBuf>,
    pub login: Option<PollerLogin>,
    pub guard: CredentialGuard,
    /// The limit for one request, from the name lookup to the end of the reply.
    pub timeout: Duration,
    /// The pause after a page that is not full.
    pub interval: Duration,
    pub batch_size: u32,
    /// A row is read once its timestamp is this old.
    pub lag: Duration,
    /// Rows are read again until one is seen that is this much newer. `None`: they are read once.
    pub look_back: Option<Duration>,
    pub max_reply_bytes: u64,
    pub upstream: PollerUpstream,
}

impl PollerPlan {
    /// The host of `url`.
    pub(crate) fn host(&self) -> Option<String> {
        origin(&self.url).map(|(_, host, _)| host)
    }
}

/// How a source logs in with each request.
#[derive(Debug)]
pub(crate) enum PollerLogin {
    Token {
        scheme: &'static str,
        token: Secret,
    },
    /// Elasticsearch shows such a key both encoded and as `id:api_key`, and either is accepted.
    ApiKey(Secret),
    Basic {
        username: String,
        password: Secret,
    },
}

/// The `Authorization` header of one request.
pub(crate) struct AuthorizationHeader {
    pub scheme: &'static str,
    /// What follows the scheme.
    pub credentials: Secret,
    /// The password or token as it was configured.
    pub secret: Secret,
}

impl PollerLogin {
    /// The header with the present content of the login's files, which blocks while they are read.
    pub fn read_header(&self) -> AuthorizationHeader {
        let encoded = |text: &Secret| Secret::from(STANDARD.encode(text.expose()));
        match self {
            PollerLogin::Token { scheme, token } => {
                let secret = token.read_login().password;
                AuthorizationHeader { scheme, credentials: secret.clone(), secret }
            }
            PollerLogin::ApiKey(key) => {
                let secret = key.read_login().password;
                let is_pair = secret.expose().contains(':');
                let credentials = if is_pair { encoded(&secret) } else { secret.clone() };
                AuthorizationHeader { scheme: "ApiKey", credentials, secret }
            }
            PollerLogin::Basic { username, password } => {
                let Login { user, password: secret } = password.read_login();
                let user = user.as_ref().unwrap_or(username);
                let credentials = encoded(&format!("{user}:{}", secret.expose()).into());
                AuthorizationHeader { scheme: "Basic", credentials, secret }
            }
        }
    }
}

/// Reads a password or token that follows its file.
fn read_secret(section: &Section<'_>, key: &str) -> Option<Secret> {
    section.credential(key).map(|secret| following_files(section, key, secret))
}

/// The settings that only one kind has.
#[derive(Debug)]
pub(crate) enum PollerUpstream {
    Elasticsearch(SearchPlan),
    Influx(InfluxPlan),
}

/// What the reader of one kind has found.
struct PollerKindKeys {
    interval: Duration,
    default_batch_size: u32,
    login: Option<PollerLogin>,
    /// `None` if it has errors.
    upstream: Option<PollerUpstream>,
}

fn read(table: &SourceTable<'_>, kind: PollerKindKeys) -> Option<(DeliveryPlan, SourcePlan)> {
    let section = table.section;
    let url = read_url(section);
    let ca_file = read_name(section, "ca_file").map(PathBuf::from);
    if ca_file.is_some() && url.as_ref().is_some_and(|url| !url.starts_with("https:")) {
        let advice = "write the url with https://, or remove ca_file";
        section.fail("ca_file", words("a ca_file for a url without TLS", "an https url", advice));
    }
    let timeout = section.interval_or("timeout", Duration::from_secs(10));
    let batch_size = section.count_or("batch_size", MAX_BATCH_SIZE, kind.default_batch_size);
    let (is_aggregate, bin) = match &kind.upstream {
        Some(PollerUpstream::Influx(plan)) => (plan.query.is_aggregate, plan.query.bin),
        _ => (false, Duration::ZERO),
    };
    let lag = section.duration_or("lag", Duration::from_secs(5)) + bin;
    let look_back = if is_aggregate { Duration::ZERO } else { Duration::from_secs(60) };
    let look_back = Some(section.duration_or("look_back", look_back));
    let bytes = section.size_in("max_reply_bytes", MIN_REPLY_BYTES..=MAX_BATCH_BYTES);
    let max_reply_bytes = section.bytes_or("max_reply_bytes", bytes, 8 << 20);
    let delivery = delivery::read(table, read_payload_routing(section))?;
    let url = url?;
    let (has_tls, host, _) = origin(&url).expect("read_url accepts only an HTTP URL");
    let remedy = "enable TLS on the server, and write url with https://";
    let sends_clear_text = kind.login.is_some() && !has_tls;
    let guard = delivery.accepted_risks.credential_guard(sends_clear_text, remedy, section);
    refuse_public_literals(section, "url", &guard, &[host]);
    let plan = PollerPlan {
        url,
        ca_file,
        login: kind.login,
        guard,
        timeout,
        interval: kind.interval,
        batch_size,
        lag,
        look_back: look_back.filter(|it| !(is_aggregate && it.is_zero())),
        max_reply_bytes,
        upstream: kind.upstream?,
    };
    Some((delivery, SourcePlan::Poller(Arc::new(plan))))
}

/// A finding never quotes the URL, which may hold a password.
fn read_url(section: &Section<'_>) -> Option<String> {
    let expected = "http:// or https://, a host, and optionally a port and a path";
    section.require("url", expected, "add the server's url")?;
    let text = section.text("url")?.value;
    let (seen, advice) = if text.contains('@') {
        ("a URL with a login", "move the credentials to their own keys")
    } else if text.contains(['?', '#']) {
        ("a URL with a query or a fragment", "remove what follows the path")
    } else if let Some(url) = parse_url(&text) {
        return Some(url);
    } else {
        ("not an HTTP URL", "write it like \"https://db.example.com:9200\"")
    };
    section.fail("url", words(seen, expected, advice));
    None
}

fn parse_url(text: &str) -> Option<String> {
    let uri: Uri = text.parse().ok()?;
    let scheme = uri.scheme_str().filter(|it| ["http", "https"].contains(it))?;
    let authority = uri.authority().filter(|it| !it.host().is_empty())?;
    let is_port_valid = authority.as_str() == authority.host() || authority.port().is_some();
    is_port_valid.then(|| format!("{scheme}://{authority}{}", uri.path().trim_end_matches('/')))
}

/// The name of an index, a field, a database or a file.
fn read_name(section: &Section<'_>, key: &str) -> Option<String> {
    let name = section.text(key)?.value;
    let seen = if name.trim_matches(['.', ' ']).is_empty() {
        "an empty name, or one of dots and blanks"
    } else if name.len() > MAX_NAME_BYTES {
        "a name that is too long"
    } else if name.contains(char::is_control) {
        "a name with control characters"
    } else {
        return Some(name);
    };
    section.fail(key, words(seen, format!("a name of 1 to {MAX_NAME_BYTES} bytes"), "correct it"));
    None
}

#[cfg(test)]
pub(crate) mod tests;
